//! Negative controls for the ledger's checkers. The checkers must pass on an intact tree and fail
//! on each kind of data loss.

#![allow(clippy::unwrap_used)] // Tests fail by panicking.

use super::work::OpHistory;
use super::*;
use crate::lab::Lab;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const THREADS: usize = 3;
const LIMIT: Duration = Duration::from_secs(20);

/// Runs the workload on a plain directory. Returns the lab, the directory and the recorded
/// operations.
fn run_on_unreplicated_directory(name: &str) -> (Arc<Lab>, PathBuf, OpHistory) {
    let lab = Lab::new(name);
    let root = lab.dir.join("plain");
    fs::create_dir(&root).unwrap();
    let run = Workload::start(
        &root,
        THREADS,
        crate::rng::choose_and_print_seed(name),
        false,
    );
    run.wait_acknowledged(3000, LIMIT);
    (lab, root, run.stop())
}

#[test]
fn write_checker_accepts_plain_directory_after_workload() {
    let (_lab, root, history) = run_on_unreplicated_directory("ledger-plain");
    let result = check_final_state(&history, &read_all_registers(&root, THREADS));
    result.assert_no_problems();
    assert!(result.acknowledged >= 3000, "{}", result.acknowledged);
}

#[test]
fn write_checker_accepts_plain_directory_during_workload() {
    let lab = Lab::new("ledger-live");
    let run = Workload::start(
        &lab.dir,
        THREADS,
        crate::rng::choose_and_print_seed("live"),
        false,
    );
    for n in 1..50 {
        run.wait_acknowledged(n * 50, LIMIT);
        let seen = read_all_registers(&lab.dir, THREADS);
        check_tree_read_during_writes(&run.history(), &seen).assert_no_problems();
    }
    run.stop();
}

fn assert_damage_detected(name: &str, damage: impl Fn(&Path, &OpHistory)) {
    let (_lab, root, history) = run_on_unreplicated_directory(name);
    damage(&root, &history);
    let result = check_final_state(&history, &read_all_registers(&root, THREADS));
    assert!(
        !result.lost.is_empty() || !result.violations.is_empty(),
        "the damage was not detected"
    );
}

fn overwrite_block_with_version(root: &Path, register: Register, version: u64) {
    use std::os::unix::fs::FileExt;
    let Register::Slot(_, slot) = register else {
        unreachable!()
    };
    let file = fs::File::options()
        .write(true)
        .open(state::path_of_write_target(root, register))
        .unwrap();
    file.write_all_at(
        &state::encode_version(register, version, SLOT),
        (slot * SLOT) as u64,
    )
    .unwrap();
}

#[test]
fn lost_in_place_overwrite_is_detected() {
    assert_damage_detected("ledger-slot", |root, history| {
        let register = Register::Slot(0, 3);
        overwrite_block_with_version(root, register, history[&register].len() as u64 - 1);
    });
}

#[test]
fn data_that_was_never_written_is_detected() {
    assert_damage_detected("ledger-future", |root, history| {
        let register = Register::Slot(0, 3);
        overwrite_block_with_version(root, register, history[&register].len() as u64 + 1);
    });
}

#[test]
fn truncated_log_is_detected() {
    assert_damage_detected("ledger-log", |root, _| {
        let file = fs::File::options()
            .write(true)
            .open(state::path_of_write_target(root, Register::Log(1)))
            .unwrap();
        file.set_len(file.metadata().unwrap().len() - 1).unwrap();
    });
}

#[test]
fn missing_or_partial_renamed_file_is_detected() {
    let published = |root: &Path| {
        (0..NAMES)
            .map(|n| state::path_of_write_target(root, Register::Name(2, n)))
            .find(|p| p.exists())
            .unwrap()
    };
    assert_damage_detected("ledger-name", |root, _| {
        fs::remove_file(published(root)).unwrap()
    });
    assert_damage_detected("ledger-torn", |root, _| {
        fs::File::options()
            .write(true)
            .open(published(root))
            .unwrap()
            .set_len(4096)
            .unwrap();
    });
}

#[test]
fn later_write_surviving_without_earlier_one_is_detected() {
    // Slot B was written after slot A had been acknowledged, so B without A violates prefix
    // consistency.
    let (a, b) = (Register::Slot(0, 0), Register::Slot(1, 0));
    let acked_op = |issued| Op {
        issued,
        acknowledged: issued + 1,
        removes: false,
        flushed: false,
    };
    let history = OpHistory::from([(a, vec![acked_op(1), acked_op(3)]), (b, vec![acked_op(5)])]);
    let gap = [(a, Observed::Version(1)), (b, Observed::Version(1))];
    let prefix = [(a, Observed::Version(1)), (b, Observed::Version(0))];
    // A stale A is no violation in a changing tree: A was read first, so it may have been updated
    // by the time B was read.
    assert!(
        check_tree_read_during_writes(&history, &gap)
            .violations
            .is_empty()
    );
    assert!(
        check_tree_read_during_writes(&history, &prefix)
            .violations
            .is_empty()
    );
    let gap = [(b, Observed::Version(1)), (a, Observed::Version(1))];
    assert_eq!(
        check_tree_read_during_writes(&history, &gap)
            .violations
            .len(),
        1
    );
    assert_eq!(check_final_state(&history, &gap).violations.len(), 1);
}

#[test]
fn check_permits_losing_only_latest_unflushed_writes() {
    let (a, b) = (Register::Slot(0, 0), Register::Slot(1, 0));
    let acked_op = |issued, flushed| Op {
        issued,
        acknowledged: issued + 1,
        removes: false,
        flushed,
    };
    let history = OpHistory::from([
        (a, vec![acked_op(1, false), acked_op(7, false)]),
        (b, vec![acked_op(3, true), acked_op(5, false)]),
    ]);
    let check_versions = |first, second| {
        check_state_allowing_write_behind_loss(
            &history,
            &[
                (a, Observed::Version(first)),
                (b, Observed::Version(second)),
            ],
        )
    };
    for (first, second) in [(1, 1), (1, 2), (2, 2)] {
        check_versions(first, second).assert_no_problems();
    }
    assert_eq!(
        check_versions(1, 0).lost.len(),
        1,
        "the missing write was flushed"
    );
    assert_eq!(
        check_versions(0, 1).lost.len(),
        1,
        "the missing write was acknowledged before another thread's flush"
    );
    assert_eq!(
        check_versions(2, 1).violations.len(),
        1,
        "a write is missing although a later one is present"
    );
}
