//! A panic in any thread must terminate the engine immediately, so that the peer reacts.
//!
//! Regression tests: the process kept running without that thread, writes hung, and both nodes
//! reported that they were in sync.

use crate::LIMIT;
use std::fs;
use tests::engine::{DEFAULT_TIMEOUT, Engine};
use tests::lab::run_scenario;
use tests::pair::Pair;

fn assert_exits_after_panic(mut engine: Engine) {
    let status = engine.wait_exit(DEFAULT_TIMEOUT);
    assert_eq!(status.code(), Some(1), "{status}");
    let stderr = engine.stderr();
    assert!(
        stderr
            .lines()
            .any(|line| line.starts_with("understudy: internal error")),
        "{stderr}"
    );
}

#[test]
fn panic_terminates_secondary() {
    run_scenario("panic-secondary", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        // Panic at the third flush, which is the `sync` below. The first two are at the end of the
        // resync and at the following checkpoint.
        pair.secondary = Some(
            pair.secondary_engine_command()
                .env("UNDERSTUDY_TEST_PANIC", "flushed-all:3")
                .spawn(),
        );
        pair.secondary().wait_ready();
        pair.primary = Some(pair.primary_engine_command().spawn());
        pair.primary().wait_ready();
        pair.wait_in_sync();
        let mark = pair.primary().event_count();
        let _ = tests::engine::understudy_command(&pair.a)
            .args(["sync", "pair", "--timeout", "60s"])
            .output()
            .expect("run nsenter");
        assert_exits_after_panic(pair.secondary.take().expect("the engine was started"));
        pair.wait_degraded_since(mark);
        fs::write(pair.mount_path().join("file"), "alone")
            .expect("the application can still write");
        pair.restart_secondary();
        pair.stop_and_compare();
    });
}

#[test]
fn panic_terminates_primary() {
    run_scenario("panic-primary", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        pair.secondary = Some(pair.secondary_engine_command().spawn());
        pair.secondary().wait_ready();
        pair.primary = Some(
            pair.primary_engine_command()
                .env("UNDERSTUDY_TEST_PANIC", "write:1")
                .spawn(),
        );
        pair.primary().wait_ready();
        pair.wait_in_sync();
        let mark = pair.secondary().event_count();
        fs::write(pair.mount_path().join("file"), "never acknowledged")
            .expect_err("the engine dies before it replies");
        assert_exits_after_panic(pair.primary.take().expect("the engine was started"));
        pair.secondary()
            .wait_for_event_since(mark, "WAIT", DEFAULT_TIMEOUT, |event| {
                event.is_state("WAIT")
            });
        pair.primary = Some(pair.primary_engine_command().spawn());
        pair.primary().wait_ready();
        pair.wait_in_sync();
        pair.stop_and_compare();
    });
}
