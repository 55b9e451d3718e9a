//! The engines cannot write their logs, because the disk is full or the pipe's reader has exited.
//! The primary must still continue degraded when the secondary dies.
//!
//! Regression test: a failed log write killed the thread that handles the loss, and all writes
//! hung.

use crate::{LIMIT, THREADS, WORK};
use std::process::Stdio;
use tests::engine::{closed_pipe, full_disk};
use tests::lab::scenario;
use tests::ledger::Workload;
use tests::pair::Pair;
use tests::rng::seed;

fn assert_application_continues(name: &'static str, make_stderr: fn() -> Stdio) {
    scenario(name, LIMIT, move |lab| {
        let mut pair = Pair::prepare(lab);
        let start_secondary = |pair: &mut Pair| {
            pair.secondary = Some(pair.receive().redirect_stderr(make_stderr()).spawn());
            pair.secondary().wait_ready();
        };
        start_secondary(&mut pair);
        pair.primary = Some(pair.mount().redirect_stderr(make_stderr()).spawn());
        pair.primary().wait_ready();
        pair.wait_in_sync();
        let workload = Workload::start(&pair.mounted(), THREADS, seed(name), true);
        workload.wait_acknowledged(300, WORK);
        pair.lose_secondary();
        workload.wait_acknowledged(workload.acknowledged() + 300, WORK);
        start_secondary(&mut pair);
        pair.wait_in_sync();
        workload.wait_acknowledged(workload.acknowledged() + 300, WORK);
        workload.stop();
        pair.finish();
    });
}

#[test]
fn primary_degrades_with_log_on_full_disk() {
    assert_application_continues("log-full", full_disk);
}

#[test]
fn primary_degrades_with_log_in_closed_pipe() {
    assert_application_continues("log-closed", closed_pipe);
}
