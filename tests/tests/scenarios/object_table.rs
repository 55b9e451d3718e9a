//! A corrupt page of the object table may end one run of the engine, but not the next.
//!
//! Regression test: some corruption made the engine abort or fail at every start, or allocate
//! gigabytes.

use crate::LIMIT;
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::sync::Arc;
use tests::engine::{DEFAULT_TIMEOUT, OutputEvent, poll_until_some};
use tests::lab::{Lab, run_scenario};
use tests::pair::Pair;

const PAGE: usize = 4096;

/// Starts the primary alone and stops it. Returns its standard error if it fails.
fn run_primary(pair: &Pair) -> Result<(), String> {
    let mut engine = pair.primary_engine_command().args(["--alone"]).spawn();
    let is_ready = poll_until_some(DEFAULT_TIMEOUT, || {
        let is_ready = engine.events_since(0).contains(&OutputEvent::Ready);
        (is_ready || !engine.is_running()).then_some(is_ready)
    });
    if is_ready.expect("the engine starts or fails") {
        // The engine may have failed meanwhile.
        let _ = kill_process(Pid::from_raw(engine.pid()).expect("a PID"), Signal::TERM);
    }
    let status = engine.wait_exit(DEFAULT_TIMEOUT);
    assert!(status.code().is_some(), "{status}: {}", engine.stderr());
    status.success().then_some(()).ok_or(engine.stderr())
}

/// Writes `bytes` at `offset` into each page in turn. Returns the standard error of the failed runs.
fn corrupt_each_page(lab: &Arc<Lab>, offset: usize, bytes: &[u8]) -> Vec<String> {
    let mut pair = Pair::create_without_starting(lab);
    fs::write(pair.dir_a.join("file"), "content").expect("write a file");
    for _ in 0..2 {
        run_primary(&pair).expect("run with an intact table");
    }
    let path = pair.dir_a.join(".understudy/objects.redb");
    let intact = fs::read(&path).expect("read the table");
    let mut failures = Vec::new();
    for (index, page) in intact.chunks(PAGE).enumerate() {
        if page.iter().all(|byte| *byte == 0) {
            continue;
        }
        let mut table = intact.clone();
        table[index * PAGE + offset..][..bytes.len()].copy_from_slice(bytes);
        fs::write(&path, table).expect("damage the table");
        if let Err(log) = run_primary(&pair) {
            eprintln!("page {index} ended a run");
            failures.push(log);
            run_primary(&pair).unwrap_or_else(|log| panic!("page {index}: {log}"));
        }
    }
    pair.start();
    pair.stop_and_compare();
    failures
}

#[test]
fn corrupt_page_ends_at_most_one_run_of_the_engine() {
    run_scenario("object-table", 3 * LIMIT, |lab| {
        // This offset holds a page number in several of redb's internal tables.
        corrupt_each_page(lab, 0x31, &[0x38, 0x04]);
    });
}

#[test]
fn corrupt_page_size_is_not_allocated() {
    run_scenario("object-size", 3 * LIMIT, |lab| {
        // In a list of tables, this byte holds the size of a root page. The value means 2 GiB.
        let failures = corrupt_each_page(lab, 0x86, &[0x98]);
        let is_refusal = |log: &String| log.contains("requires 2147483664 bytes of memory");
        assert!(failures.iter().any(is_refusal), "{failures:?}");
    });
}
