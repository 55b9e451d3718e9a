//! Commands that act on a replica: `sync` flushes it, which `sync(2)` cannot do on every kernel;
//! `resync` starts a resync immediately or estimates its cost; `release` turns it back into a plain
//! directory.

use super::declines::ResyncDeclineTracker;
use super::released_volumes::ReleasedVolume;
use crate::args::{Global, ReleaseArgs, ReleaseLoss, ResyncArgs, ResyncLoss, SyncArgs};
use crate::engine::Request;
use crate::engine::api::{Confirmed, PeerPagesResponse, Status, SyncResponse, UnreadableRange};
use crate::replica::Replica;
use crate::{engine, node, output, render};
use cluster::module::jobs;
use cluster::module::unit_guard::{DropIns, describe_detached_instance};
use cluster_api::status::ModuleStatus;
use cluster_config::jobs::to_parked_path;
use fsrepl::engine::control::conflict_commands;
use fsrepl::engine::control::estimate::Estimate;
use fsrepl::engine::mount::has_engine_mount;
use fsrepl::engine::offline::ReleasableDirectory;
use fsrepl::engine::options::EngineResult;
use fsrepl::engine::records::registry::{Registry, ReplicaRecord};
use fsrepl::identity::Location;
use fsrepl_types::report::{DataState, Failure, FailureKind, State};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;
use std::path::Path;
use std::time::{Duration, Instant};

pub fn run_sync_command(args: &SyncArgs, global: &Global) -> EngineResult {
    let replica = Replica::resolve_target(&args.name, args.directory.as_deref(), global)?;
    let start = Instant::now();
    let SyncResponse { nodes, .. } =
        replica.send_request(Request::Sync {}, args.timeout, global)?;
    if global.json {
        output::print_json(&json!({
            "name": replica.name(),
            "synced": true,
            "nodes": nodes,
            "seconds": start.elapsed().as_secs_f64(),
        }));
    } else if nodes < 2 {
        crate::stream::write_log_line(
            "understudy: warning: only this node was flushed, because no secondary is in sync; \
             see `understudy status`",
        );
    } else {
        output::print_line(&format!(
            "{} is flushed to disk on both nodes",
            replica.name()
        ));
    }
    Ok(())
}

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub fn run_resync(args: &ResyncArgs, global: &Global) -> EngineResult {
    let replica = Replica::resolve_target(&args.name, args.directory.as_deref(), global)?;
    let name = replica.name();
    let accepted = match args.accept {
        Some(ResyncLoss::PeerPages) => accept_peer_pages(&replica, args.dry_run, global)?,
        None => Vec::new(),
    };
    if args.accept.is_some() && args.dry_run {
        if global.json {
            output::print_json(&json!({ "name": name, "unreadable": accepted }));
        }
        return Ok(());
    }
    if args.estimate || args.dry_run {
        let estimate: Estimate =
            replica.send_request(Request::Estimate {}, RESPONSE_TIMEOUT, global)?;
        if global.json {
            let mut value = json!(estimate);
            value["name"] = name.into();
            output::print_json(&value);
        } else {
            output::print_line(&render::format_resync_estimate(&estimate));
        }
        return Ok(());
    }
    let start = Instant::now();
    let mut conflict_copies = Vec::new();
    if args.full {
        conflict_copies = super::verify::run_full_resync(&replica, args, global)?;
    } else if args.accept.is_none() {
        replica.send_request::<Confirmed>(
            Request::Resync { full: false },
            RESPONSE_TIMEOUT,
            global,
        )?;
    }
    if !args.no_wait {
        wait_until_in_sync(&replica, args, global, start)?;
    }
    if global.json {
        let seconds = start.elapsed().as_secs_f64();
        let mut value = json!({ "name": name, "in_sync": !args.no_wait, "seconds": seconds,
            "conflict_copies": conflict_copies });
        if args.accept.is_some() {
            value["unreadable"] = json!(accepted);
        }
        output::print_json(&value);
    } else {
        let operation = if args.full { "full resync" } else { "resync" };
        let outcome = if args.no_wait {
            "was requested; `understudy status` shows its progress"
        } else {
            "is complete; both nodes are in sync"
        };
        output::print_line(&format!("the {operation} of {name} {outcome}"));
    }
    Ok(())
}

/// Starts a resync that takes the secondary's version of unreadable pages, unless this is a
/// `dry_run`. Returns those pages, and prints them unless the output is JSON.
fn accept_peer_pages(
    replica: &Replica,
    dry_run: bool,
    global: &Global,
) -> Result<Vec<UnreadableRange>, Failure> {
    let request = Request::AcceptPeerPages { dry_run };
    let PeerPagesResponse { ranges, .. } =
        replica.send_request(request, RESPONSE_TIMEOUT, global)?;
    if ranges.is_empty() {
        return Err(Failure::new(
            FailureKind::Refused,
            format!("cannot accept the secondary's pages of {}", replica.name()),
            "no resync is waiting for unreadable pages",
            "see `understudy status`",
        ));
    }

    if !global.json {
        for range in &ranges {
            output::print_line(&format!(
                "{}: {} bytes at offset {} are unreadable on the primary, and {}",
                range.path.as_deref().unwrap_or("a removed file"),
                range.length,
                range.offset,
                range.peer_version.describe()
            ));
        }
    }
    Ok(ranges)
}

/// Waits until the pair is in sync again. The engine still reports `PRIM` (in sync) briefly after
/// it has accepted the resync request, so `PRIM` is trusted only after another state has been seen
/// or 2 s have passed.
fn wait_until_in_sync(
    replica: &Replica,
    args: &ResyncArgs,
    global: &Global,
    start: Instant,
) -> EngineResult {
    let bar = new_progress_bar();
    // With `--full`, the caller has already waited for the resync to end, so the state `PRIM` (in
    // sync) can be trusted immediately.
    let mut has_started = args.full;
    let mut declines = ResyncDeclineTracker::default();
    loop {
        let status: Status = replica.send_request(Request::Status {}, RESPONSE_TIMEOUT, global)?;
        has_started |= status.state != State::Prim || start.elapsed() > Duration::from_secs(2);
        if has_started && status.state == State::Prim {
            bar.finish_and_clear();
            return Ok(());
        }
        declines.fail_if_resync_blocked(replica.name(), &status)?;
        update_progress_bar(&bar, &status);
        if start.elapsed() > args.timeout {
            let summary = format!("{} is not in sync yet", replica.name());
            return Err(Failure::new(
                FailureKind::TimedOut,
                summary,
                status.reason,
                "start the secondary if it is stopped; `understudy status` shows the progress",
            ));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns a bar that is drawn only if standard error is a terminal.
fn new_progress_bar() -> ProgressBar {
    let style = ProgressStyle::with_template("{bar:30} {msg}")
        .unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar::new(0)
        .with_style(style)
        .with_message("connecting")
}

/// Updates the progress bar. Progress is measured in bytes, which dominate the duration, or in
/// files if there are no bytes to transfer.
fn update_progress_bar(bar: &ProgressBar, status: &Status) {
    let Some(resync) = &status.resync else {
        return bar.set_message(status.reason.clone());
    };
    let (total, done) = if resync.bytes_total > 0 {
        (resync.bytes_total, resync.bytes_done)
    } else {
        (resync.files_total, resync.files_done)
    };
    bar.set_length(total);
    bar.set_position(done.min(total));
    bar.set_message(render::format_resync_progress(resync));
}

/// Runs `understudy-guard.service`.
pub fn guard_at_boot(global: &Global) -> EngineResult {
    cluster::boot_guard::run(&global.state).map_err(|err| {
        let hint = "they stay writable until the daemon starts; see `journalctl -u \
                    understudy-guard`";
        Failure::from_io("cannot protect the replicated directories", &err, hint)
    })
}

// `understudy release` turns the replicated directories of this node back into plain ones. The
// package runs it before removal, so it refuses, with an explanation, whenever data could be lost.

/// The suffix of the files in which the daemon records a running application.
const APPLICATION_RECORD_SUFFIX: &str = ".app.json";

pub fn run_release_command(args: &ReleaseArgs, global: &Global) -> EngineResult {
    let is_selected =
        |name: &str| args.names.is_empty() || args.names.iter().any(|wanted| wanted == name);
    let managed_module = ensure_selected_replicas_stopped(&is_selected, global)?;
    let records: Vec<ReplicaRecord> = Registry::new(&global.state)
        .list()?
        .into_iter()
        .filter(|record| is_selected(&record.name))
        .collect();
    if let Some(argument) = args
        .names
        .iter()
        .find(|argument| !records.iter().any(|record| record.name == **argument))
    {
        let hint = "run `understudy release --dry-run` to list the replicas";
        return Err(Failure::new(
            FailureKind::Usage,
            format!("cannot release {argument}"),
            "this node has no replica of that name",
            hint,
        ));
    }
    // Opening a replica removes its write protection, so refuse before that if possible.
    for record in &records {
        if let Some(state) = read_data_state(record) {
            refuse_unaccepted_losses(record, Some(state), args)?;
        }
    }
    if args.dry_run {
        records.iter().for_each(|record| {
            print_release_result(
                "dry_run",
                "would become a plain directory again",
                record,
                global,
            )
        });
        return Ok(());
    }
    if let Some(name) = managed_module.filter(|_| !records.is_empty()) {
        let reason =
            format!("the daemon is running, and module {name} is still in its configuration");
        let hint = format!(
            "first remove it from all nodes with `understudy module remove {name}`, or take only \
             this node out with `systemctl stop understudy`"
        );
        return Err(Failure::new(
            FailureKind::Refused,
            "cannot release the directories",
            reason,
            hint,
        ));
    }
    let volumes = ReleasedVolume::list(&records, global);
    // Validate every replica before changing any.
    let opened = records
        .iter()
        .map(|record| open_replica_for_release(record, args, global))
        .collect::<Result<Vec<_>, _>>()?;

    let drop_ins =
        DropIns::for_system_wide_installation(&global.config, &global.state, &global.run);
    if let Some(drop_ins) = &drop_ins {
        let detached = drop_ins
            .detach_outdated_instances(&global.state, is_selected)
            .map_err(|err| {
                let operation = "cannot keep systemd from starting an instance on an outdated copy";
                Failure::from_io(operation, &err, "check systemd, and repeat the command")
            })?;
        for unit in detached {
            let text = describe_detached_instance(&unit);
            crate::stream::write_log_line(&format!("understudy: {text}"));
        }
    }

    // The records of the volumes' paths end with the first replica.
    for volume in &volumes {
        volume.release(global)?;
    }
    for (record, offline) in records.iter().zip(opened) {
        let is_outdated = data_state(&offline) == Some(DataState::Outdated);
        offline.convert_to_ordinary_directory(&global.state)?;
        let message = if is_outdated {
            "is a plain directory again; its data is older than the other node's"
        } else {
            "is a plain directory again"
        };
        print_release_result("released", message, record, global);
    }
    report_parked_jobs(&global.state, is_selected);

    let Some(drop_ins) = drop_ins else {
        return Ok(());
    };
    drop_ins.remove(is_selected).map_err(|err| {
        Failure::new(
            FailureKind::Failed,
            "failed to remove the systemd drop-ins of the released modules",
            err.to_string(),
            "remove /etc/systemd/system/*.d/understudy-guard-MODULE.conf manually",
        )
    })
}

/// Names the cron jobs that stay inactive. Only the operator knows which node will run them.
fn report_parked_jobs(state: &Path, is_selected: impl Fn(&str) -> bool) {
    let warn = |text: String| crate::stream::write_log_line(&format!("understudy: {text}"));
    match jobs::list_parked(state, is_selected) {
        Ok(jobs) => {
            for job in jobs {
                warn(format!(
                    "a cron job stays inactive; if this node is to run it, rename {} to {}",
                    to_parked_path(&job).display(),
                    job.display()
                ));
            }
        }
        Err(err) => warn(format!(
            "cannot list the inactive cron jobs: {err}; look for files named .NAME.understudy in \
             cron's directories"
        )),
    }
}

/// Fails if a selected module or engine is running on this node. Otherwise returns the name of a
/// selected module that is stopped but still managed by the daemon, if there is one.
fn ensure_selected_replicas_stopped(
    is_selected: &dyn Fn(&str) -> bool,
    global: &Global,
) -> Result<Option<String>, Failure> {
    let refuse = |name: &str, hint: String| {
        Err(Failure::new(
            FailureKind::Refused,
            "cannot release this node's directories",
            format!("{name} is running on this node"),
            hint,
        ))
    };
    let mut managed_module = None;
    let mut running = engine::list_running_engines(&global.run)?;
    match node::fetch_cluster_status(global, None) {
        Ok(cluster) => {
            let is_running_here = |module: &ModuleStatus| {
                module
                    .state_on_node(&cluster.node)
                    .is_some_and(|node_status| {
                        node_status.state != cluster_core::failover::State::Stop
                    })
            };
            for module in cluster
                .modules
                .iter()
                .filter(|module| is_selected(&module.name))
            {
                if is_running_here(module) {
                    let (name, node) = (&module.name, &cluster.node);
                    let hint = format!(
                        "run `understudy stop {name} --node {node}` (the other node takes over \
                         if it can), or `understudy stop {name}` to stop it on all nodes; then \
                         stop the daemon"
                    );
                    return refuse(name, hint);
                }
                managed_module = Some(module.name.clone());
            }
        }
        Err(failure) if node::is_daemon_down(&failure) => {
            let files = std::fs::read_dir(&global.run)
                .into_iter()
                .flatten()
                .flatten();
            running.extend(files.filter_map(|file| {
                Some(
                    file.file_name()
                        .to_str()?
                        .strip_suffix(APPLICATION_RECORD_SUFFIX)?
                        .to_owned(),
                )
            }));
        }
        Err(failure) => return Err(failure),
    }
    match running.iter().find(|name| is_selected(name)) {
        None => Ok(managed_module),
        Some(name) => {
            let hint = "if it is a module, run `systemctl start understudy` and then `understudy \
                stop MODULE`; otherwise, terminate its `understudy mount` or `understudy \
                receive` process";
            refuse(name, hint.into())
        }
    }
}

fn open_replica_for_release(
    record: &ReplicaRecord,
    args: &ReleaseArgs,
    global: &Global,
) -> Result<ReleasableDirectory, Failure> {
    let dir = Path::new(&record.dir);
    let offline =
        ReleasableDirectory::open(dir, &global.state).map_err(|failure| match dir.exists() {
            true => failure,
            false => {
                let file = Registry::new(&global.state).record_file_path(dir);
                let hint = format!(
                    "mount the disk that holds the directory; if the directory was \
                        deleted on purpose, unregister it by deleting {}",
                    file.display()
                );
                Failure { hint, ..failure }
            }
        })?;
    refuse_unaccepted_losses(record, data_state(&offline), args).map(|()| offline)
}

/// Returns the data state of a replica without changing its mounts, or `None` if that fails.
fn read_data_state(record: &ReplicaRecord) -> Option<DataState> {
    let dir = Path::new(&record.dir);
    let root = (!has_engine_mount(dir))
        .then(|| fsrepl::os::resolved_dir::open_configured_dir(dir).ok())??;
    let location = Location::read("", dir.to_owned(), root.into()).ok()?;
    Some(location.record?.identity.data_state())
}

fn refuse_unaccepted_losses(
    record: &ReplicaRecord,
    state: Option<DataState>,
    args: &ReleaseArgs,
) -> EngineResult {
    let dir = Path::new(&record.dir);
    let refuse = |reason: &str, accept_value: &str| {
        // Repeat the names in the hint: without them, `--accept` would apply to all modules.
        let retry_command = match args.names.as_slice() {
            [] => "systemctl stop understudy; understudy release".to_owned(),
            names => format!("understudy release {}", names.join(" ")),
        };
        let hint = format!("to release it anyway, run `{retry_command} --accept {accept_value}`");
        Err(Failure::new(
            FailureKind::Refused,
            format!("cannot release {}", record.dir),
            reason,
            &hint,
        ))
    };
    if state == Some(DataState::Inconsistent) && !args.accept.contains(&ReleaseLoss::Inconsistent) {
        return refuse(
            "its resync never completed, so its files are from different points in time",
            "inconsistent",
        );
    }
    if !args.accept.contains(&ReleaseLoss::Conflicts) && conflict_commands::has_conflict_copy(dir)?
    {
        return refuse(
            "it holds conflict copies that would be lost; `understudy conflicts` lists and exports \
             them, except those that were set aside in .understudy/conflicts.*",
            "conflicts",
        );
    }
    Ok(())
}

fn data_state(offline: &ReleasableDirectory) -> Option<DataState> {
    offline.identity().map(|identity| identity.data_state())
}

fn print_release_result(event: &str, message: &str, record: &ReplicaRecord, global: &Global) {
    output::print_line(&if global.json {
        json!({
            "schema": output::SCHEMA,
            "event": event,
            "name": record.name,
            "directory": record.dir,
        })
        .to_string()
    } else {
        output::to_single_line(&format!("{} {message}", record.dir))
    });
}
