//! The engines cannot write their logs, because the disk is full or the pipe's reader has exited.
//! The primary must still continue degraded when the secondary dies.
//!
//! Regression test: a failed log write killed the thread that handles the loss, and all writes
//! hung.

use crate::{LIMIT, THREADS, WORK};
use std::process::Stdio;
use tests::engine::{open_dev_full, open_pipe_without_reader};
use tests::lab::run_scenario;
use tests::ledger::Workload;
use tests::pair::Pair;
use tests::rng::choose_and_print_seed;

fn assert_writes_continue_with_unwritable_log(name: &'static str, make_stderr: fn() -> Stdio) {
    run_scenario(name, LIMIT, move |lab| {
        let mut pair = Pair::create_without_starting(lab);
        let start_secondary = |pair: &mut Pair| {
            pair.secondary = Some(
                pair.secondary_engine_command()
                    .redirect_stderr(make_stderr())
                    .spawn(),
            );
            pair.secondary().wait_ready();
        };
        start_secondary(&mut pair);
        pair.primary = Some(
            pair.primary_engine_command()
                .redirect_stderr(make_stderr())
                .spawn(),
        );
        pair.primary().wait_ready();
        pair.wait_in_sync();
        let workload = Workload::start(
            &pair.mount_path(),
            THREADS,
            choose_and_print_seed(name),
            true,
        );
        workload.wait_acknowledged(300, WORK);
        pair.kill_secondary_and_wait_degraded();
        workload.wait_acknowledged(workload.acknowledged_count() + 300, WORK);
        start_secondary(&mut pair);
        pair.wait_in_sync();
        workload.wait_acknowledged(workload.acknowledged_count() + 300, WORK);
        workload.stop();
        pair.stop_and_compare();
    });
}

#[test]
fn primary_degrades_with_log_on_full_disk() {
    assert_writes_continue_with_unwritable_log("log-full", open_dev_full);
}

#[test]
fn primary_degrades_with_log_in_closed_pipe() {
    assert_writes_continue_with_unwritable_log("log-closed", open_pipe_without_reader);
}
