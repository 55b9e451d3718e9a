//! After an initial sync, the whole tree stays marked as dirty until both disks are known to have
//! it. The checkpoint that follows immediately must clear it, even under load, so that a later
//! failure of the primary resyncs only the changes.

use crate::{LIMIT, THREADS};
use serde_json::Value;
use std::fs;
use tests::engine::{DEFAULT_TIMEOUT, OutputEvent, poll_until_some, understudy_command};
use tests::files::create_varied_tree;
use tests::lab::run_scenario;
use tests::ledger::Workload;
use tests::pair::Pair;
use tests::rng::choose_and_print_seed;

/// Waits until the checkpoint that follows the initial sync has cleared the dirty regions.
pub fn wait_for_first_checkpoint(pair: &Pair) {
    let cleared = poll_until_some(DEFAULT_TIMEOUT, || {
        (!would_resync_compare_all_files(pair)).then_some(())
    });
    assert!(
        cleared.is_some(),
        "the whole tree is still dirty: {}",
        pair.primary().stderr()
    );
}

/// Regression test: an operation was always in flight when the checkpoint started, so the tree
/// stayed dirty for further checkpoints.
#[test]
fn first_checkpoint_clears_dirty_regions_of_initial_sync() {
    run_scenario("first-checkpoint", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        create_varied_tree(&pair.dir_a.join("tree"));
        pair.secondary = Some(pair.secondary_engine_command().spawn());
        pair.secondary().wait_ready();
        // Disable periodic checkpoints, leaving only the one that runs when the pair gets in sync.
        pair.primary = Some(
            pair.primary_engine_command()
                .env("UNDERSTUDY_TEST_CHECKPOINT", "1h")
                .spawn(),
        );
        pair.primary().wait_ready();
        let workload = Workload::start(
            &pair.mount_path(),
            THREADS,
            choose_and_print_seed("first-checkpoint"),
            false,
        );
        pair.wait_in_sync();
        wait_for_first_checkpoint(&pair);
        workload.stop();
        pair.stop_and_compare();
    });
}

/// Regression test: the first checkpoint was discarded if the secondary left while it was waiting
/// for a disk, so the next resync examined every file.
#[test]
fn resync_is_incremental_if_secondary_leaves_before_first_checkpoint() {
    const FILES: u64 = 600;
    const CHANGED: u64 = 5;
    run_scenario("first-checkpoint-held", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        for number in 0..FILES {
            fs::write(pair.dir_a.join(number.to_string()), "old").expect("create a file");
        }
        pair.secondary = Some(pair.secondary_engine_command().spawn());
        pair.secondary().wait_ready();
        pair.primary = Some(
            pair.primary_engine_command()
                .env("UNDERSTUDY_TEST_HANG", "checkpoint:1")
                .env("UNDERSTUDY_LOG", "info")
                .spawn(),
        );
        pair.primary().wait_ready();
        pair.wait_in_sync();
        assert!(count_objects_in_last_resync(&pair) >= FILES);

        pair.kill_secondary_and_wait_degraded();
        for number in 0..CHANGED {
            fs::write(pair.mount_path().join(number.to_string()), "new").expect("change a file");
        }
        pair.restart_secondary();
        // The log may mark some neighbours of the changed files too.
        let examined = count_objects_in_last_resync(&pair);
        assert!(
            (CHANGED..FILES / 2).contains(&examined),
            "{examined} objects were examined: {}",
            pair.primary().stderr()
        );
        pair.stop_and_compare();
    });
}

/// Returns the number of objects that the last resync examined, from the primary's log.
fn count_objects_in_last_resync(pair: &Pair) -> u64 {
    let log = pair.primary().stderr();
    let parse = |line: &str| -> Option<u64> {
        let (_, rest) = line.split_once("objects=")?;
        rest.split(' ').next()?.parse().ok()
    };
    let line = log.lines().rfind(|line| line.contains("resync done"));
    line.and_then(parse)
        .unwrap_or_else(|| panic!("no completed resync in the log: {log}"))
}

/// Regression test: if the primary died before the first checkpoint had completed, the next resync
/// compared everything while the status claimed that only the changes were compared.
#[test]
fn full_comparison_before_first_checkpoint_states_its_reason() {
    run_scenario("first-checkpoint-missed", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        create_varied_tree(&pair.dir_a.join("tree"));
        pair.secondary = Some(pair.secondary_engine_command().spawn());
        pair.secondary().wait_ready();
        pair.primary = Some(
            pair.primary_engine_command()
                .env("UNDERSTUDY_TEST_HANG", "checkpoint:1")
                .spawn(),
        );
        pair.primary().wait_ready();
        pair.wait_in_sync();
        pair.primary.take().expect("the primary is running").kill();
        pair.secondary().wait_state("WAIT", "uptodate");
        pair.primary = Some(pair.primary_engine_command().spawn());
        let expected = "everything is compared, because the primary's activity log";
        pair.primary().wait_for_event_since(
            0,
            "the reason",
            DEFAULT_TIMEOUT,
            |event| matches!(event, OutputEvent::State { reason, .. } if reason.contains(expected)),
        );
        pair.primary().wait_ready();
        pair.wait_in_sync();
    });
}

/// Returns true if a resync would compare all files.
fn would_resync_compare_all_files(pair: &Pair) -> bool {
    let output = understudy_command(&pair.a)
        .args(["resync", "pair", "--estimate", "--json"])
        .output()
        .expect("run nsenter");
    assert!(
        output.status.success(),
        "resync --estimate: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    let estimate: Value =
        serde_json::from_slice(&output.stdout).expect("resync --estimate --json prints JSON");
    estimate["everything"]
        .as_bool()
        .unwrap_or_else(|| panic!("no `everything` in {estimate}"))
}
