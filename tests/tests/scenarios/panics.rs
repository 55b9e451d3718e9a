//! A thread panics: its process ends at once, so that the other side acts. It used to live on without that thread: writes
//! waited for ever, and both sides said that they were in sync.

use crate::LIMIT;
use std::fs;
use tests::engine::{Engine, PATIENCE};
use tests::lab::scenario;
use tests::pair::Pair;

fn must_end(mut engine: Engine) {
    let status = engine.wait_exit(PATIENCE);
    assert_eq!(status.code(), Some(1), "{status}");
    let told = engine.stderr();
    assert!(
        told.lines()
            .any(|line| line.starts_with("understudy: a fault of the program")),
        "{told}"
    );
}

#[test]
fn a_secondary_that_panics_is_gone() {
    scenario("panic-secondary", LIMIT, |lab| {
        let mut pair = Pair::prepare(lab);
        // The end of the resync, the checkpoint after it, and the flush that is asked for below.
        pair.secondary = Some(
            pair.receive()
                .env("UNDERSTUDY_TEST_PANIC", "flushed-all:3")
                .spawn(),
        );
        pair.secondary().wait_ready();
        pair.primary = Some(pair.mount().spawn());
        pair.primary().wait_ready();
        pair.wait_in_sync();
        let mark = pair.primary().mark();
        let _ = tests::engine::command(&pair.a)
            .args(["sync", "pair", "--timeout", "60s"])
            .output()
            .expect("run nsenter");
        must_end(pair.secondary.take().expect("it was started"));
        pair.wait_alone_since(mark);
        fs::write(pair.mounted().join("file"), "alone").expect("the application goes on");
        pair.secondary_returns();
        pair.finish();
    });
}

#[test]
fn a_primary_that_panics_is_gone() {
    scenario("panic-primary", LIMIT, |lab| {
        let mut pair = Pair::prepare(lab);
        pair.secondary = Some(pair.receive().spawn());
        pair.secondary().wait_ready();
        pair.primary = Some(pair.mount().env("UNDERSTUDY_TEST_PANIC", "write:1").spawn());
        pair.primary().wait_ready();
        pair.wait_in_sync();
        let mark = pair.secondary().mark();
        fs::write(pair.mounted().join("file"), "never acknowledged")
            .expect_err("nobody is there to answer");
        must_end(pair.primary.take().expect("it was started"));
        pair.secondary()
            .wait_since(mark, "WAIT", PATIENCE, |said| said.is_state("WAIT"));
        pair.primary = Some(pair.mount().spawn());
        pair.primary().wait_ready();
        pair.wait_in_sync();
        pair.finish();
    });
}
