//! A corrupt page of the object table may end one run of the engine, but not the next.
//!
//! Regression test: some corruption made the engine abort or fail at every start.

use crate::LIMIT;
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use tests::engine::{DEFAULT_TIMEOUT, OutputEvent, poll_until_some};
use tests::lab::run_scenario;
use tests::pair::Pair;

const PAGE: usize = 4096;
/// An offset that holds a page number in several of redb's internal tables.
const OFFSET: usize = 0x31;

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

#[test]
fn corrupt_page_ends_at_most_one_run_of_the_engine() {
    run_scenario("object-table", 3 * LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        fs::write(pair.dir_a.join("file"), "content").expect("write a file");
        for _ in 0..2 {
            run_primary(&pair).expect("run with an intact table");
        }
        let path = pair.dir_a.join(".understudy/objects.redb");
        let intact = fs::read(&path).expect("read the table");
        for (index, page) in intact.chunks(PAGE).enumerate() {
            if page.iter().all(|byte| *byte == 0) {
                continue;
            }
            let mut table = intact.clone();
            table[index * PAGE + OFFSET..][..2].copy_from_slice(&[0x38, 0x04]);
            fs::write(&path, table).expect("damage the table");
            if run_primary(&pair).is_err() {
                eprintln!("page {index} ended a run");
                run_primary(&pair).unwrap_or_else(|log| panic!("page {index}: {log}"));
            }
        }
        pair.start();
        pair.stop_and_compare();
    });
}
