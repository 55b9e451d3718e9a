//! Fails each step of a destructive procedure with a crash, ENOSPC and EIO.
//! `docs/internals/design-resync.md` lists those procedures.
//!
//! A run without faults lists the steps that each process takes (`faults::inject_disk_fault_at`).
//! Each case then repeats the procedure in new directories with one fault, restarts whatever exits,
//! and checks that no file version was lost and that the pair converges. The default tier runs a
//! sample, which `UNDERSTUDY_SEED` selects. `UNDERSTUDY_STEP=TEXT` runs only the cases that contain
//! TEXT.

use crate::out_of_band::wait_for_fs_clock_tick;
use rustix::process::Signal;
use serde_json::json;
use std::collections::HashMap;
use std::fs;
use std::path::Path;
use std::time::Duration;
use testbed::SlowSuite;
use tests::cluster::control::send_control_request;
use tests::engine::{
    DEFAULT_TIMEOUT, Engine, EngineBuilder, OutputEvent, poll_until_some, understudy_command,
};
use tests::hosts::send_signal;
use tests::lab::run_scenario;
use tests::pair::{PORT, Pair};
use tests::rng::{Rng, choose_and_print_seed};
use tests::survivors::{Versions, list_conflict_copies, write_files_with_unique_content};
use tests::tree::{Ignore, list_tree_differences};

const VARIABLE: &str = "UNDERSTUDY_TEST_STEP";
const FULL_SWEEP: SlowSuite = SlowSuite {
    name: "every step fault",
    files: &[],
};
/// The number of fault cases that the default test tier runs for each procedure.
const SAMPLE: usize = 5;
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
const BASE: &[&str] = &["same", "changed", "gone/file", "moved/file"];

/// One string each for hosts `a` and `b`: either the fault to inject (the value of the environment
/// variable [`VARIABLE`]), or the output of the processes on that host.
type PerHost = [String; 2];

/// Runs a procedure with these faults, checks the outcome and returns the output.
type Procedure = fn(&mut Pair, &PerHost) -> PerHost;

/// The engines of a pair, which are restarted without faults whenever they exit.
struct Supervised<'a> {
    pair: &'a Pair,
    options: [&'a [&'a str]; 2],
    engines: [Engine; 2],
}

impl<'a> Supervised<'a> {
    /// Starts both engines. `options` holds the arguments of `understudy mount` and of `understudy
    /// receive`, in that order.
    fn start(pair: &'a Pair, options: [&'a [&'a str]; 2], faults: &PerHost) -> Supervised<'a> {
        let spawn = |host: usize| {
            let start = Self::engine_builder_for_host(pair, host).args(options[host]);
            start.env(VARIABLE, &faults[host]).spawn()
        };
        let mut secondary = spawn(1);
        poll_until_some(DEFAULT_TIMEOUT, || {
            (secondary.events_since(0).contains(&OutputEvent::Ready) || !secondary.is_running())
                .then_some(())
        });
        Supervised {
            pair,
            options,
            engines: [spawn(0), secondary],
        }
    }

    fn engine_builder_for_host(pair: &Pair, host: usize) -> EngineBuilder {
        if host == 0 {
            pair.primary_engine_command()
        } else {
            pair.secondary_engine_command()
        }
    }

    /// Restarts engines until `is_done` returns true.
    fn restart_engines_until(&mut self, goal: &str, is_done: impl Fn(&[Engine; 2]) -> bool) {
        let done = poll_until_some(RECOVERY_TIMEOUT, || {
            for (host, engine) in self.engines.iter_mut().enumerate() {
                if !engine.is_running() {
                    engine.wait_exit(DEFAULT_TIMEOUT);
                    *engine = Self::engine_builder_for_host(self.pair, host)
                        .args(self.options[host])
                        .spawn();
                }
            }
            is_done(&self.engines).then_some(())
        });
        assert!(done.is_some(), "timed out waiting for {goal}");
    }

    /// Waits until both engines have been in sync, and stops them. The fault may still strike
    /// during the stop, so the exit status is ignored.
    fn synchronise_and_stop(mut self) -> PerHost {
        self.restart_engines_until("the resync", |[primary, secondary]| {
            is_up_to_date(primary, "PRIM") && is_up_to_date(secondary, "SECOND")
        });
        self.engines.map(|mut engine| {
            if engine.is_running() {
                send_signal(engine.pid(), Signal::TERM);
            }
            engine.wait_exit(DEFAULT_TIMEOUT);
            engine.stderr()
        })
    }
}

fn is_up_to_date(engine: &Engine, expected: &str) -> bool {
    let output = engine.events_since(0);
    let last = output
        .iter()
        .rfind(|line| matches!(line, OutputEvent::State { .. }));
    output.contains(&OutputEvent::Ready)
        && matches!(
            last,
            Some(OutputEvent::State { state, data, .. }) if state == expected && data == "uptodate"
        )
}

fn stop_both_engines(pair: &mut Pair) {
    pair.primary.take().expect("the primary is running").stop();
    pair.secondary
        .take()
        .expect("the secondary is running")
        .stop();
}

/// Leaves a stopped pair that has `BASE` on both nodes.
fn prepare_stopped_pair_in_sync(pair: &mut Pair) {
    write_files_with_unique_content(&pair.dir_a, "base", BASE);
    pair.start();
    stop_both_engines(pair);
}

/// Checks that a restart without faults finds a converged pair with the primary's versions.
fn assert_converged(pair: &mut Pair, options: &[&str], primary: &Versions) {
    // After a failed flush, the primary is refused until its peer has resynchronised it.
    let identity = fs::read_to_string(pair.dir_a.join(".understudy/identity"));
    if identity.is_ok_and(|text| text.contains(r#""lost""#)) {
        pair.swap_primary_and_secondary_hosts();
        pair.start_with_mount_options(options);
        stop_both_engines(pair);
        pair.swap_primary_and_secondary_hosts();
    }
    pair.start_with_mount_options(options);
    stop_both_engines(pair);
    primary.assert_all_in_tree(&pair.dir_a);
    let mut found = list_tree_differences(&pair.dir_a, &pair.dir_b, &Ignore::default());
    found.retain(|line| !line.contains(".log"));
    assert!(found.is_empty(), "the replicas differ: {found:#?}");
}

/// Makes changes that a resync replicates by overwriting, truncating, moving and deleting.
fn overwrite_move_and_delete_files(root: &Path) {
    write_files_with_unique_content(root, "v2", &["changed", "new/file"]);
    fs::remove_dir_all(root.join("gone")).expect("remove");
    fs::rename(root.join("moved"), root.join("new/moved")).expect("rename");
}

/// An outdated secondary catches up.
fn run_resync_with_faults(pair: &mut Pair, faults: &PerHost) -> PerHost {
    prepare_stopped_pair_in_sync(pair);
    let mut primary = pair.primary_engine_command().args(["--alone"]).spawn();
    primary.wait_ready();
    overwrite_move_and_delete_files(&pair.mount_path());
    primary.stop();
    let latest = Versions::read_from_tree(&pair.dir_a);
    let output = Supervised::start(pair, [&[], &[]], faults).synchronise_and_stop();
    assert_converged(pair, &[], &latest);
    output
}

/// The primary was modified out of band, so the secondary's versions must survive too.
fn run_resync_after_out_of_band_edit_with_faults(pair: &mut Pair, faults: &PerHost) -> PerHost {
    prepare_stopped_pair_in_sync(pair);
    wait_for_fs_clock_tick(&pair.a.dir);
    overwrite_move_and_delete_files(&pair.dir_a);
    let (edited, earlier) = (
        Versions::read_from_tree(&pair.dir_a),
        Versions::read_from_tree(&pair.dir_b),
    );
    let output = Supervised::start(pair, [&[], &[]], faults).synchronise_and_stop();
    assert_converged(pair, &[], &edited);
    // Only `moved/file` may be missing under its old path: its directory was renamed, so the
    // unmodified file was checked under its new path as part of `edited`.
    let missing = earlier
        .find_missing_from(&[list_conflict_copies(&pair.dir_b), vec![pair.dir_b.clone()]].concat());
    assert!(
        missing.iter().all(|path| *path == Path::new("moved/file")),
        "lost: {missing:?}"
    );
    output
}

/// Runs a primary alone on the secondary's host, writes `paths` there, and stops it.
pub fn write_as_second_primary(pair: &Pair, paths: &[&str]) {
    let unreachable = pair.link.first_host_socket_addr(PORT).to_string();
    let mut loser = EngineBuilder::new(&pair.b, "mount", &pair.dir_b)
        .args(["--alone", "--to", &unreachable, "--name", "pair", "--key"])
        .args([&pair.key])
        .spawn();
    loser.wait_ready();
    write_files_with_unique_content(&pair.b.path_from_test_process(&pair.dir_b), "lost", paths);
    loser.stop();
}

/// Both nodes continued degraded, and the secondary's history is discarded.
fn run_split_brain_recovery_with_faults(pair: &mut Pair, faults: &PerHost) -> PerHost {
    prepare_stopped_pair_in_sync(pair);
    let mut winner = pair.primary_engine_command().args(["--alone"]).spawn();
    winner.wait_ready();
    overwrite_move_and_delete_files(&pair.mount_path());
    winner.stop();
    write_as_second_primary(pair, &["changed", "only/file"]);
    let (latest, discarded) = (
        Versions::read_from_tree(&pair.dir_a),
        Versions::read_from_tree(&pair.dir_b),
    );
    let options = [&[][..], &["--discard-local"]];
    let output = Supervised::start(pair, options, faults).synchronise_and_stop();
    assert_converged(pair, &[], &latest);
    discarded.assert_in_replica_or_conflict_copy(&pair.dir_b);
    output
}

/// The secondary has unrelated data, some of it excluded and in a directory that the primary lacks.
fn run_initial_sync_with_faults(pair: &mut Pair, faults: &PerHost) -> PerHost {
    let exclude = ["--exclude", "/**/*.log"];
    write_files_with_unique_content(&pair.dir_a, "primary", &["same", "dir/file"]);
    write_files_with_unique_content(
        &pair.dir_b,
        "local",
        &["same", "top.log", "only/file", "only/x.log"],
    );
    let (primary, local) = (
        Versions::read_from_tree(&pair.dir_a),
        Versions::read_from_tree(&pair.dir_b),
    );
    let options = [&exclude[..], &["--discard-local"]];
    let output = Supervised::start(pair, options, faults).synchronise_and_stop();
    assert_converged(pair, &exclude, &primary);
    local.assert_in_replica_or_conflict_copy(&pair.dir_b);
    assert!(pair.dir_b.join("top.log").exists());
    output
}

/// The secondary's disk is replaced by one with unrelated data. The old disk then returns.
fn run_node_replacement_with_faults(pair: &mut Pair, faults: &PerHost) -> PerHost {
    prepare_stopped_pair_in_sync(pair);
    let primary = Versions::read_from_tree(&pair.dir_a);
    let new_disk = pair.dir_b.with_extension("new");
    let old_disk = std::mem::replace(&mut pair.dir_b, new_disk);
    write_files_with_unique_content(&pair.dir_b, "local", &["same", "only/file"]);
    let local = Versions::read_from_tree(&pair.dir_b);

    // This is the request that the daemon sends for `node replace`. It precedes the first
    // replication session with the new disk, so it needs a separate engine run whose disk steps are
    // counted separately.
    let change = json!({ "change": "replace_peer" });
    let mut engine = pair
        .primary_engine_command()
        .args(["--alone"])
        .env(VARIABLE, &faults[0])
        .spawn();
    let recorded = poll_until_some(RECOVERY_TIMEOUT, || {
        if !engine.is_running() {
            engine.wait_exit(DEFAULT_TIMEOUT);
            engine = pair.primary_engine_command().args(["--alone"]).spawn();
        }
        engine
            .events_since(0)
            .contains(&OutputEvent::Ready)
            .then_some(())?;
        let run = pair.a.dir.join("run");
        send_control_request(&run, "pair", "record", &change, DEFAULT_TIMEOUT).ok()
    });
    assert!(recorded.is_some(), "the replacement was never recorded");
    engine.kill();
    let replacing = engine.stderr();

    let faults = [String::new(), faults[1].clone()];
    let options = [&[][..], &["--discard-local"]];
    let [_, joining] = Supervised::start(pair, options, &faults).synchronise_and_stop();
    assert_converged(pair, &[], &primary);
    local.assert_in_replica_or_conflict_copy(&pair.dir_b);

    pair.dir_b = old_disk;
    let returned = pair
        .secondary_engine_command()
        .args(["--discard-local"])
        .spawn();
    returned.wait_ready();
    pair.primary_engine_command()
        .spawn()
        .assert_refuses_to_start(&["replaced"]);
    primary.assert_all_in_tree(&pair.dir_b);
    [replacing, joining]
}

/// Runs `understudy release` on a secondary that has a conflict copy.
fn run_release_command_with_faults(pair: &mut Pair, faults: &PerHost) -> PerHost {
    write_files_with_unique_content(&pair.dir_a, "base", BASE);
    write_files_with_unique_content(&pair.dir_b, "local", &["one", "dir/two"]);
    let (primary, local) = (
        Versions::read_from_tree(&pair.dir_a),
        Versions::read_from_tree(&pair.dir_b),
    );
    let options = [&[][..], &["--discard-local"]];
    Supervised::start(pair, options, &PerHost::default()).synchronise_and_stop();
    let run = |fault: &str| {
        let mut release = understudy_command(&pair.b);
        release
            .args(["release", "--accept", "conflicts"])
            .env(VARIABLE, fault);
        release.output().expect("run nsenter")
    };
    let output = String::from_utf8_lossy(&run(&faults[1]).stderr).into_owned();
    primary.assert_all_in_tree(&pair.dir_b);
    let meta_dir = pair.dir_b.join(".understudy");
    // Nothing is removed until the replica's metadata file (`identity`) is gone, and a listed
    // conflict copy is always complete.
    if meta_dir.join("identity").exists() || !list_conflict_copies(&pair.dir_b).is_empty() {
        local.assert_in_replica_or_conflict_copy(&pair.dir_b);
    }
    assert!(run("").status.success(), "the repeated release fails");
    let mut leftovers = fs::read_dir(&meta_dir).into_iter().flatten().flatten();
    assert!(leftovers.all(|entry| entry.file_name() == "released"));

    // Files that are written to the released directory survive if it becomes a replica again.
    write_files_with_unique_content(&pair.dir_b, "plain", &["changed", "later"]);
    let plain = Versions::read_from_tree(&pair.dir_b);
    Supervised::start(pair, options, &PerHost::default()).synchronise_and_stop();
    plain.assert_in_replica_or_conflict_copy(&pair.dir_b);
    assert_converged(pair, &[], &primary);
    [String::new(), output]
}

/// Runs `procedure` in new directories, without the records and logs of earlier runs.
fn run_fault_case(
    pair: &mut Pair,
    number: usize,
    procedure: Procedure,
    faults: &PerHost,
) -> PerHost {
    for (host, dir, subcommand) in [
        (&pair.a, &mut pair.dir_a, "mount"),
        (&pair.b, &mut pair.dir_b, "receive"),
    ] {
        *dir = host.dir.join(format!("data{number}"));
        fs::create_dir(&dir).expect("create the directory");
        let _ = fs::remove_dir_all(host.dir.join("state"));
        let _ = fs::remove_file(
            host.dir
                .with_file_name(format!("{}-{subcommand}.log", host.name)),
        );
    }
    procedure(pair, faults)
}

/// Returns one case for each fault at each step that `trace` lists.
fn build_fault_cases(trace: &PerHost) -> Vec<PerHost> {
    let mut cases = Vec::new();
    for (host, output) in trace.iter().enumerate() {
        let mut counts = HashMap::new();
        for step in output
            .lines()
            .filter_map(|line| line.strip_prefix("test step: "))
        {
            let count = counts.entry(step).or_insert(0);
            *count += 1;
            for fault in ["crash", "enospc", "eio"] {
                let mut case = PerHost::default();
                case[host] = format!("{step}:{count}:{fault}");
                cases.push(case);
            }
        }
    }
    cases
}

/// Runs `sample` random cases of `procedure`, or all of them.
fn run_fault_cases(name: &'static str, procedure: Procedure, sample: Option<usize>) {
    // A sweep has up to 400 cases, each of which takes 2 to 6 s beside other tests.
    let limit = Duration::from_secs(if sample.is_some() { 300 } else { 3400 });
    run_scenario(name, limit, move |lab| {
        let mut pair = Pair::create_without_starting(lab);
        let trace = run_fault_case(
            &mut pair,
            0,
            procedure,
            &["trace", "trace"].map(String::from),
        );
        let mut cases = build_fault_cases(&trace);
        let filter = std::env::var("UNDERSTUDY_STEP").unwrap_or_default();
        cases.retain(|case| case.concat().contains(&filter));
        if let Some(sample) = sample {
            let mut rng = Rng::new(choose_and_print_seed(name));
            while cases.len() > sample {
                cases.swap_remove(rng.random_below(cases.len() as u64) as usize);
            }
        }
        let mut injected = 0;
        for (index, case) in cases.iter().enumerate() {
            eprintln!("{name}: case {} of {}: {case:?}", index + 1, cases.len());
            let output = run_fault_case(&mut pair, index + 1, procedure, case);
            injected += usize::from(output.concat().contains("test fault: "));
        }
        eprintln!(
            "{name}: {injected} faults injected in {} cases",
            cases.len()
        );
        // Some faults are never injected, because a few steps depend on timing. For example, a stop
        // may cut a checkpoint short.
        assert!(injected * 2 > cases.len(), "most faults were not injected");
    });
}

macro_rules! sweeps {
    ($($name:ident => $procedure:ident),*) => {$(
        mod $name {
            #[test]
            fn survives_faults_at_randomly_chosen_steps() {
                super::run_fault_cases(stringify!($name), super::$procedure, Some(super::SAMPLE));
            }

            #[test]
            fn survives_faults_at_every_step() {
                if super::FULL_SWEEP.should_run() {
                    super::run_fault_cases(stringify!($name), super::$procedure, None);
                }
            }
        }
    )*};
}

sweeps!(
    resync => run_resync_with_faults,
    resync_out_of_band => run_resync_after_out_of_band_edit_with_faults,
    split_brain => run_split_brain_recovery_with_faults,
    first_start => run_initial_sync_with_faults,
    node_replacement => run_node_replacement_with_faults,
    release => run_release_command_with_faults
);
