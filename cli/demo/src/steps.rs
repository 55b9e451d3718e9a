//! The steps of the demo.

use crate::acknowledged::{Histogram, Latencies, Recorder};
use crate::app::{App, STEP_TIMEOUT, WORKERS, Workload};
use crate::environment::{DemoEnv, guarantee_violation_error};
use crate::hosts::{self, Links};
use crate::node::{CHECK_LOGS_HINT, default_module_command, is_in_sync};
use crate::show::{DemoOutput, format_milliseconds, format_thousands, latencies_to_json};
use crate::tree::TreeSize;
use crate::{ensure_no_data_loss, io_error_mapper, run_and_parse_json, tree};
use cluster_api::events::{Entry, EventKind};
use cluster_api::status::ModuleStatus;
use cluster_api::{CommandResponse, ModuleCommand, Request};
use cluster_core::failover::{Accept, FailedComponent, Readiness, ReasonCode, State};
use fsrepl::engine::control::api;
use fsrepl::engine::control::api::SyncResponse;
use fsrepl::engine::control::estimate::Estimate;
use fsrepl::engine::options::EngineResult;
use fsrepl_types::report::format_bytes;
use fsrepl_types::report::to_single_line;
use fsrepl_types::report::{Failure, FailureKind};
use serde_json::json;
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// The timeout for the initial sync.
const INITIAL_SYNC_TIMEOUT: Duration = Duration::from_secs(1800);

/// Describes the hosts and networks.
pub fn print_hosts_and_networks(env: &DemoEnv, out: &DemoOutput) {
    out.print_title("1  Two nodes, a witness and clients");
    for node in &env.nodes {
        let (first, second) = (
            hosts::node_address(0, node.number),
            hosts::node_address(1, node.number),
        );
        out.print_step(
            node.name(),
            format!("{first} and {second}: two networks between the nodes"),
        );
    }
    out.print_step(
        "outside",
        format!(
            "{}: a third network, with the witness and the clients",
            hosts::OUTSIDE_IP
        ),
    );
    if !env.nodes.iter().all(|node| node.has_own_disk) {
        out.print_step(
            "",
            "loop devices are unavailable, so both nodes use this machine's file system",
        );
    }
}

/// Writes a tree of files next to the application's data.
pub fn write_sample_file_tree(env: &DemoEnv, files: u32, out: &mut DemoOutput) -> EngineResult {
    let start = Instant::now();
    out.print_progress(
        "tree",
        &format!("writing {} files", format_thousands(files.into())),
    );
    let mut command = env.build_demo_subprocess_command(&env.nodes[0].host, "tree");
    command
        .arg(env.paths.data.join("tree"))
        .args(["--files", &files.to_string()])
        .arg("--manifest")
        .arg(env.path("manifest"));
    let built: TreeSize = run_and_parse_json(&mut command, "cannot generate the sample files")?;
    let seconds = start.elapsed().as_secs_f64();
    out.clear_progress();
    out.print_step(
        "tree",
        format!(
            "{} files, {}, in {seconds:.1} s on node1",
            format_thousands(built.files),
            format_bytes(built.bytes)
        ),
    );
    out.add_result("files", built.files);
    out.add_result("bytes", built.bytes);
    env.interrupt.fail_if_interrupted()
}

/// Starts the daemons and the module, promotes node1 and waits for the initial sync.
pub fn start_cluster(env: &mut DemoEnv, files: u32, out: &mut DemoOutput) -> EngineResult {
    let started = Instant::now();
    for node in &mut env.nodes {
        node.start_daemon()?;
    }
    let first = &env.nodes[0];
    let all_reachable = |status: &ModuleStatus| {
        !status.nodes.is_empty() && status.nodes.iter().all(|on| on.reachable)
    };
    first.wait_for_status(
        "connected to node2",
        STEP_TIMEOUT,
        &env.interrupt,
        all_reachable,
        |_| Ok(()),
    )?;
    first.call_daemon::<CommandResponse>(&Request::Start(default_module_command()))?;
    promote_first_node(env)?;
    let serving = |status: &ModuleStatus| {
        matches!(status.local.state.known(), Some(State::Alone | State::Prim))
            && status.local.readiness == Readiness::Ready
    };
    first.wait_for_status("primary", STEP_TIMEOUT, &env.interrupt, serving, |status| {
        check_first_start(env, status)
    })?;
    let served = started.elapsed().as_secs_f64();
    first.wait_for_status(
        "in sync",
        INITIAL_SYNC_TIMEOUT,
        &env.interrupt,
        is_in_sync,
        |status| {
            if let Some(resync) = &status.resync {
                out.print_progress(
                    "copy",
                    &format!(
                        "{} of {} files",
                        format_thousands(resync.files_done),
                        format_thousands(files.into())
                    ),
                );
            }
            check_first_start(env, status)
        },
    )?;
    let seconds = started.elapsed().as_secs_f64();
    out.clear_progress();
    out.print_step(
        "start",
        format!(
            "node1 serves {} after {served:.1} s (chosen by the operator: promote --accept first)",
            hosts::VIRTUAL_IP
        ),
    );
    out.print_step(
        "copy",
        format!("in sync after {seconds:.1} s over an encrypted link: node1 PRIM, node2 SECOND"),
    );
    out.add_result("serve_seconds", served);
    out.add_result("copy_seconds", seconds);
    Ok(())
}

/// Fails if an error keeps a node from starting the module. Its daemon would retry forever, but no
/// fault has been injected yet, so the cause lies in this machine and will not disappear.
fn check_first_start(env: &DemoEnv, status: &ModuleStatus) -> EngineResult {
    let failed = status
        .nodes
        .iter()
        .filter(|node| matches!(node.state.known(), Some(State::Wait | State::Stop)))
        .find_map(|node| Some((&node.node, node.last_failure.as_ref()?)));
    let Some((name, failure)) = failed else {
        return Ok(());
    };
    let uses_tmpdir = env.nodes.iter().any(|node| !node.has_own_disk);
    let hint = if uses_tmpdir && failure.component == FailedComponent::Copy {
        "set TMPDIR to a directory on ext4, XFS or Btrfs; in Docker, use `--volume /var/tmp` and \
         the other options under \"Running the demo\" in the manual"
    } else {
        CHECK_LOGS_HINT
    };
    Err(Failure::new(
        FailureKind::Failed,
        format!("the demo cannot start {name}"),
        failure.reason.clone(),
        hint,
    ))
}

/// Promotes node1. The command is retried, because it is refused while the module is starting.
fn promote_first_node(env: &DemoEnv) -> EngineResult {
    let deadline = Instant::now() + STEP_TIMEOUT;
    loop {
        env.interrupt.fail_if_interrupted()?;
        let command = ModuleCommand {
            node: Some("node1".to_owned()),
            accept: Some(Accept::First),
            ..default_module_command()
        };
        let promoted = env.nodes[0].call_daemon::<CommandResponse>(&Request::Promote(command));
        match promoted {
            Err(err) if err.kind == FailureKind::Refused && Instant::now() < deadline => {
                std::thread::sleep(std::time::Duration::from_millis(50))
            }
            promoted => return promoted.map(drop),
        }
    }
}

/// The duration in seconds of the baseline measurement on an unreplicated directory.
const BASELINE_SECONDS: u64 = 2;

/// Measures the ledger application on an unreplicated directory of the same disk.
pub fn measure_unreplicated_latency(env: &DemoEnv, out: &mut DemoOutput) -> EngineResult {
    out.print_line("");
    out.print_latency_heading();
    let mut command: Command = env.build_demo_subprocess_command(&env.nodes[0].host, "ledger");
    command.arg(env.paths.disk.join("plain")).args([
        "--seconds",
        &BASELINE_SECONDS.to_string(),
        "--workers",
        &WORKERS.to_string(),
    ]);
    let to_failure = io_error_mapper("cannot run the ledger application");
    let mut child = command
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .map_err(to_failure)?;
    let stdout = child
        .stdout
        .take()
        .ok_or_else(|| to_failure(io::ErrorKind::BrokenPipe.into()))?;
    let latencies = Recorder::start(stdout, &env.path("plain.record"))?.finish()?;
    let _ = child.wait();
    let count = latencies.values().map(Histogram::total).sum();
    out.print_latency_row(
        "plain",
        &latencies,
        Duration::from_secs(BASELINE_SECONDS),
        count,
    );
    out.add_result("plain", latencies_to_json(&latencies));
    env.interrupt.fail_if_interrupted()
}

/// Shows the application's throughput and latency for `seconds` seconds.
pub fn measure_replicated_latency(
    env: &DemoEnv,
    work: &mut Workload,
    seconds: u64,
    out: &mut DemoOutput,
) -> EngineResult {
    work.wait_until(
        "the application does not respond to its clients",
        env,
        |served| !served.host.is_empty(),
    )?;
    work.recorder.take_recent_latencies();
    let (since, mut total) = (Instant::now(), Latencies::new());
    for second in 1..=seconds {
        let window_start = Instant::now();
        env.interrupt
            .sleep_until(since + Duration::from_secs(second))?;
        let window = work.recorder.take_recent_latencies();
        out.print_latency_row(
            &format!("both  {second:>3} s"),
            &window,
            window_start.elapsed(),
            work.recorder.ack_count(),
        );
        for (kind, latencies) in &window {
            total.entry(kind.clone()).or_default().merge(latencies);
        }
    }
    out.add_result("replicated", latencies_to_json(&total));
    Ok(())
}

/// Performs a switchover to node `to`.
pub fn switch_over(
    env: &DemoEnv,
    work: &mut Workload,
    to: usize,
    out: &mut DemoOutput,
) -> EngineResult {
    let name = env.nodes[to].name();
    out.print_title(format!("4  Switchover under load: back to {name}"));
    work.recorder.reset_counters();
    let deadline = Instant::now() + STEP_TIMEOUT;
    loop {
        env.interrupt.fail_if_interrupted()?;
        match env.nodes[0].call_daemon::<CommandResponse>(&Request::Swap(default_module_command()))
        {
            // Retry, because the switchover is refused until each node has learned that the other
            // is ready.
            Err(err) if err.kind == FailureKind::Refused && Instant::now() < deadline => {
                std::thread::sleep(Duration::from_millis(50))
            }
            result => break result.map(drop)?,
        }
    }
    let served = work.wait_until("the other node did not take over", env, |served| {
        served.host == name
    })?;
    out.print_step(
        "outage",
        format!(
            "{} from the old primary's last response to the new primary's first",
            format_milliseconds(served.gap)
        ),
    );
    out.add_result("swap_seconds", served.gap.as_secs_f64());
    env.nodes[to].wait_for_status("in sync", STEP_TIMEOUT, &env.interrupt, is_in_sync, |_| {
        Ok(())
    })?;
    out.print_step(
        "roles",
        format!("{name} PRIM, {} SECOND, in sync", env.nodes[1 - to].name()),
    );
    Ok(())
}

/// Kills the primary, and checks that the new primary has all acknowledged operations.
pub fn kill_primary_and_check_data(
    env: &mut DemoEnv,
    work: &mut Workload,
    app: App,
    out: &mut DemoOutput,
) -> EngineResult {
    out.print_title("2  node1 fails: it loses all its links and processes at once");
    work.recorder.reset_counters();
    hosts::set_links_up_or_down(&env.outside, 0, Links::All, false)?;
    env.nodes[0].kill();
    let served = work.wait_until("node2 did not take over", env, |served| {
        served.host == "node2"
    })?;
    out.print_step(
        "outage",
        format!(
            "{} from node1's last response to node2's first",
            format_milliseconds(served.gap)
        ),
    );
    out.add_result("outage_seconds", served.gap.as_secs_f64());
    // Give every client time to abandon its connection to node1, whether or not it has found node2.
    env.interrupt.sleep(std::time::Duration::from_millis(300))?;
    let findings = app.check_acknowledged_data(env, 1)?;
    out.print_data_check_result(app.plural_noun_for_writes(), &findings);
    out.add_result("after_loss", serde_json::json!(findings));
    ensure_no_data_loss(&findings)
}

/// The time for which the surviving node runs degraded before its peer returns.
const DEGRADED_DURATION: Duration = Duration::from_secs(2);

/// Boots node `returning` and waits until it is in sync.
pub fn rejoin_node(
    env: &mut DemoEnv,
    work: &mut Workload,
    returning: usize,
    files: Option<u32>,
    out: &mut DemoOutput,
) -> EngineResult {
    out.print_title(format!(
        "3  {} returns while {} keeps serving",
        env.nodes[returning].name(),
        env.nodes[1 - returning].name()
    ));
    env.interrupt.sleep(DEGRADED_DURATION)?;
    let estimate: Estimate = env.nodes[1 - returning]
        .call_engine(api::Request::Estimate {})
        .unwrap_or_default();
    work.recorder.reset_counters();
    let started = Instant::now();
    let DemoEnv { nodes, outside, .. } = env;
    nodes[returning].boot(outside)?;
    let booted = started.elapsed();
    let survivor = &env.nodes[1 - returning];
    survivor.wait_for_status("in sync", STEP_TIMEOUT, &env.interrupt, is_in_sync, |_| {
        Ok(())
    })?;
    let elapsed = started.elapsed().saturating_sub(booted);
    let (examined, sent) = survivor.read_last_resync_totals().unwrap_or_default();
    let everything = estimate.everything;
    let served = work.recorder.service_stats();
    out.print_step(
        "resync",
        format!(
            "{}, sent {} of the {} marked as changed, in {:.1} s",
            describe_files_scanned_by_resync(everything, files),
            format_bytes(sent),
            format_bytes(estimate.bytes_at_most.max(sent)),
            elapsed.as_secs_f64()
        ),
    );
    out.print_step(
        "",
        format!(
            "{} objects {}",
            format_thousands(examined),
            match everything {
                true => "were examined",
                false => "had changed; no others were examined",
            }
        ),
    );
    out.print_step(
        "application",
        format!(
            "never stopped: {} operations acknowledged meanwhile, longest pause {}",
            format_thousands(served.ack_count),
            format_milliseconds(served.gap)
        ),
    );
    out.add_result(
        "comeback",
        json!({
            "everything_scanned": everything,
            "objects": examined,
            "bytes_sent": sent,
            "bytes_changed": estimate.bytes_at_most,
            "seconds": elapsed.as_secs_f64(),
            "longest_pause_seconds": served.gap.as_secs_f64(),
        }),
    );
    env.interrupt.fail_if_interrupted()
}

/// Describes how many unchanged files the resync scanned.
fn describe_files_scanned_by_resync(everything: bool, files: Option<u32>) -> String {
    match (everything, files) {
        (true, _) => "scanned everything".into(),
        (false, Some(files)) => format!("scanned 0 of {} files", format_thousands(files.into())),
        (false, None) => "scanned nothing".into(),
    }
}

/// The reason codes that a node logs when it stops serving or yields the primary role to its peer.
const REFUSALS: [ReasonCode; 6] = [
    ReasonCode::Fenced,
    ReasonCode::Superseded,
    ReasonCode::SplitLost,
    ReasonCode::SuspendTimeout,
    ReasonCode::EngineDied,
    ReasonCode::EngineExited,
];
/// The time for which both nodes run while partitioned.
const PARTITION_DURATION: Duration = Duration::from_secs(1);

/// Partitions the nodes and pauses the primary. node1 is the primary before this step, and node2
/// after it.
pub fn partition_nodes(env: &DemoEnv, work: &mut Workload, out: &mut DemoOutput) -> EngineResult {
    out.print_title("5  Both links between the nodes are cut and the primary is paused");
    let [first, second] = &env.nodes;
    let after_seq = last_event_seq(&first.read_module_log());
    work.recorder.reset_counters();
    hosts::set_links_up_or_down(&env.outside, 0, Links::BetweenNodes, false)?;
    first.host.pause();
    let served = work.wait_until("node2 did not take over", env, |served| {
        served.host == "node2"
    })?;
    out.print_step(
        "outage",
        format!(
            "{}, then node2 serves with the witness's permission",
            format_milliseconds(served.gap)
        ),
    );
    first.host.resume();
    let idle = |status: &ModuleStatus| {
        status
            .local
            .state
            .known()
            .is_some_and(|state| !state.is_primary())
    };
    first.wait_for_status(
        "a non-primary node after node2 took over",
        STEP_TIMEOUT,
        &env.interrupt,
        idle,
        |_| Ok(()),
    )?;
    env.interrupt.sleep(PARTITION_DURATION)?;
    let reason = find_logged_step_down_reason(&first.read_module_log(), after_seq);
    out.print_step(
        "node1 resumes",
        format!("and reports: {}", to_single_line(&reason)),
    );
    let turns = work.recorder.service_stats().host_changes;
    if turns != 1 {
        return Err(guarantee_violation_error(
            "split brain was not prevented",
            format!("the node that acknowledges writes changed {turns} times instead of once"),
        ));
    }
    out.print_step(
        "one writer",
        "node1 has acknowledged nothing since node2 took over",
    );
    hosts::set_links_up_or_down(&env.outside, 0, Links::BetweenNodes, true)?;
    second.wait_for_status("in sync", STEP_TIMEOUT, &env.interrupt, is_in_sync, |_| {
        Ok(())
    })?;
    out.print_step(
        "recovered",
        "links restored; resynced automatically: node2 PRIM, node1 SECOND",
    );
    out.add_result(
        "cut",
        json!({ "outage_seconds": served.gap.as_secs_f64(), "refusal": reason, "writers": 1 }),
    );
    Ok(())
}

fn last_event_seq(events: &[Entry]) -> u64 {
    events.iter().map(|event| event.seq).max().unwrap_or(0)
}

/// Returns the reason of the first state change after event `after_seq` whose code is in
/// [`REFUSALS`]. If there is none, returns the reason of the first state change after that event.
fn find_logged_step_down_reason(events: &[Entry], after_seq: u64) -> String {
    let new = || {
        events
            .iter()
            .filter(|event| event.kind == EventKind::State && event.seq > after_seq)
    };
    let refused = |event: &&Entry| REFUSALS.iter().any(|code| event.reason_code == *code);
    let found = new().find(refused).or_else(|| new().next());
    found.map_or_else(|| "nothing".to_owned(), |event| event.reason.clone())
}

/// The maximum number of differences that are shown.
const MAX_SHOWN_DIFFERENCES: usize = 5;

/// Stops the clients and makes three comparisons: the clients' record with the data, the two trees
/// with each other, and the generated files with their manifest.
pub fn verify_results(
    env: &DemoEnv,
    work: Workload,
    app: App,
    out: &mut DemoOutput,
) -> EngineResult {
    out.print_title("6  Verification by code that is independent of the product");
    let latencies = work.stop()?;
    out.add_result("all", latencies_to_json(&latencies));
    let findings = app.check_acknowledged_data(env, 1)?;
    out.print_data_check_result(app.plural_noun_for_writes(), &findings);
    out.add_result("result", json!(findings));
    ensure_no_data_loss(&findings)?;
    let text = list_file_trees_on_both_nodes(env, app)?;
    let excluded = env.read_exclude_patterns()?;
    let [first, second] = text.map(|text| tree::remove_excluded_paths(&text, &excluded));
    let differing = tree::find_differing_paths(&first, &second, MAX_SHOWN_DIFFERENCES);
    let count = first.lines().count();
    out.add_result(
        "compared",
        json!({ "paths": count, "equal": differing.is_empty(), "differing": differing }),
    );
    if !differing.is_empty() {
        return Err(guarantee_violation_error(
            "the replicated directory differs between the nodes",
            differing.join(", "),
        ));
    }
    out.print_step(
        "trees",
        format!(
            "all {} paths are equal on node1 and node2",
            format_thousands(count as u64)
        ),
    );
    out.print_step(
        "",
        "compared: names, types, content, modes, owners, times (ns), links, attributes",
    );
    if app == App::Ledger {
        check_tree_matches_manifest(env, out)
    } else {
        Ok(())
    }
}

/// Returns the listings of both nodes' trees, taken with no writes in flight.
fn list_file_trees_on_both_nodes(env: &DemoEnv, app: App) -> Result<[String; 2], Failure> {
    if app == App::Ledger {
        env.nodes[1].call_engine::<SyncResponse>(api::Request::Sync {})?;
    } else {
        // A database writes even without clients, so stop it.
        env.nodes[1].call_daemon::<CommandResponse>(&Request::Stop(default_module_command()))?;
        for node in &env.nodes {
            node.wait_for_status(
                "stopped",
                STEP_TIMEOUT,
                &env.interrupt,
                |status| status.local.state == State::Stop,
                |_| Ok(()),
            )?;
        }
    }
    let [first, second] = [spawn_tree_listing(env, 0)?, spawn_tree_listing(env, 1)?]
        .map(|(child, path)| read_tree_listing(child, path));
    Ok([first?, second?])
}

fn spawn_tree_listing(env: &DemoEnv, index: usize) -> Result<(Child, PathBuf), Failure> {
    let to_failure = io_error_mapper("cannot list the replicated files");
    let path = env.path(&format!("listing{}", index + 1));
    let mut command = env.build_demo_subprocess_command(&env.nodes[index].host, "list");
    command
        .arg(&env.paths.data)
        .stdout(File::create(&path).map_err(to_failure)?)
        .stderr(Stdio::null());
    Ok((command.spawn().map_err(to_failure)?, path))
}

fn read_tree_listing(mut child: Child, path: PathBuf) -> Result<String, Failure> {
    let to_failure = io_error_mapper("cannot list the replicated files");
    if !child.wait().map_err(to_failure)?.success() {
        return Err(to_failure(std::io::Error::other(
            "a file could not be read",
        )));
    }
    fs::read_to_string(path).map_err(to_failure)
}

/// Checks that the generated tree still matches its manifest.
fn check_tree_matches_manifest(env: &DemoEnv, out: &mut DemoOutput) -> EngineResult {
    let mut command = env.build_demo_subprocess_command(&env.nodes[1].host, "check-tree");
    command
        .arg(env.paths.data.join("tree"))
        .arg("--manifest")
        .arg(env.path("manifest"));
    let findings: crate::check::Findings = crate::run_and_parse_json(
        &mut command,
        "the check of the sample files did not complete",
    )?;
    out.print_step(
        "files",
        format!(
            "{} of {} files match the data written in step 1",
            format_thousands(findings.files_equal),
            format_thousands(findings.files)
        ),
    );
    if findings.tree_matches_manifest() {
        Ok(())
    } else {
        Err(guarantee_violation_error(
            "the sample files on node2 differ from those written on node1",
            findings.problems.join(", "),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fsrepl_types::report::OpenEnum;

    #[test]
    fn finds_first_logged_reason_for_stepping_down() {
        let event = |seq: u64, code: ReasonCode| Entry {
            schema: 1,
            seq,
            time: String::new(),
            node: String::new(),
            module: String::new(),
            kind: EventKind::State,
            state: OpenEnum::default(),
            reason: format!("{code} {seq}"),
            reason_code: code.into(),
            consequence: String::new(),
        };
        let events = [
            event(1, ReasonCode::Fenced),
            event(2, ReasonCode::Suspended),
            event(3, ReasonCode::Fenced),
            event(4, ReasonCode::PeerServing),
        ];
        assert_eq!(find_logged_step_down_reason(&events, 1), "fenced 3");
        assert_eq!(find_logged_step_down_reason(&events, 3), "peer_serving 4");
        assert_eq!(
            find_logged_step_down_reason(&events, last_event_seq(&events)),
            "nothing"
        );
    }
}
