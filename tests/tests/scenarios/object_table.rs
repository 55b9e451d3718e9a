//! A corrupt page of the object table may end one run of the engine, but not the next, and hides no
//! change from a resync.
//!
//! Regression test: some corruption made the engine abort or fail at every start, or allocate
//! gigabytes.

use crate::LIMIT;
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::os::unix::fs::MetadataExt;
use tests::engine::{DEFAULT_TIMEOUT, OutputEvent, poll_until_some};
use tests::hostile::exhaust_metadata;
use tests::lab::run_scenario;
use tests::pair::Pair;

const PAGE: usize = 4096;
const TABLE: &str = ".understudy/objects.redb";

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

/// Writes `bytes` at `offset` into each page in turn. Returns each table that ended a run, with the
/// engine's standard error up to then.
fn corrupt_each_page(pair: &Pair, offset: usize, bytes: &[u8]) -> Vec<(Vec<u8>, String)> {
    let dir = pair.a.path_from_test_process(&pair.dir_a);
    fs::write(dir.join("file"), "content").expect("write a file");
    for _ in 0..2 {
        run_primary(pair).expect("run with an intact table");
    }
    let path = dir.join(TABLE);
    let intact = fs::read(&path).expect("read the table");
    let mut failures = Vec::new();
    for (index, page) in intact.chunks(PAGE).enumerate() {
        if page.iter().all(|byte| *byte == 0) {
            continue;
        }
        let mut table = intact.clone();
        table[index * PAGE + offset..][..bytes.len()].copy_from_slice(bytes);
        fs::write(&path, &table).expect("damage the table");
        if let Err(log) = run_primary(pair) {
            eprintln!("page {index} ended a run");
            failures.push((table, log));
            run_primary(pair).unwrap_or_else(|log| panic!("page {index}: {log}"));
        }
    }
    failures
}

#[test]
fn corrupt_page_ends_at_most_one_run_of_the_engine() {
    run_scenario("object-table", 3 * LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        // This offset holds a page number in several of redb's internal tables.
        corrupt_each_page(&pair, 0x31, &[0x38, 0x04]);
        pair.start();
        pair.stop_and_compare();
    });
}

#[test]
fn corrupt_page_size_is_not_allocated_even_without_a_free_inode() {
    run_scenario("object-size", 3 * LIMIT, |lab| {
        let pair = Pair::create_on_small_disks(lab, ["ext4"; 2], 128);
        // In a list of tables, this byte holds the size of a root page. The value means 2 GiB.
        let (table, _) = corrupt_each_page(&pair, 0x86, &[0x98])
            .into_iter()
            .find(|(_, log)| log.contains("requires 2147483664 bytes of memory"))
            .expect("the engine refuses an allocation");

        let dir = pair.a.path_from_test_process(&pair.dir_a);
        fs::write(dir.join(TABLE), table).expect("damage the table");
        // A start would free the inodes of these files, which a crash does not leave.
        for name in [".understudy/stopped", ".understudy/dirty-blocks"] {
            fs::remove_file(dir.join(name)).expect("remove a file of the clean stop");
        }
        let other = dir.with_file_name("other");
        fs::create_dir(&other).expect("create a directory");
        fs::write(other.join("filler"), "").expect("create a file");
        exhaust_metadata(&other);
        run_primary(&pair).expect_err("the damage ends a run");
        run_primary(&pair).expect("replace the table");
    });
}

/// Regression test: the resync took the file for removed, and the pair was in sync without it.
#[test]
fn changed_file_with_a_corrupt_record_is_resynced() {
    run_scenario("object-hidden", 3 * LIMIT, |lab| {
        let mut pair = Pair::start_in_sync(lab);
        for index in 0..200 {
            fs::write(pair.mount_path().join(index.to_string()), "old").expect("write a file");
        }
        pair.primary.take().expect("the primary runs").stop();
        pair.secondary.take().expect("the secondary runs").stop();
        let mut alone = pair.primary_engine_command().args(["--alone"]).spawn();
        alone.wait_ready();
        fs::write(pair.mount_path().join("70"), "new").expect("change a file");
        alone.stop();

        // A record has the inode number, the type of the handle, and then the handle.
        let inode = fs::metadata(pair.dir_a.join("70")).expect("stat").ino();
        let mut table = fs::read(pair.dir_a.join(TABLE)).expect("read the table");
        let is_match = |at: &usize| table[*at..].starts_with(&inode.to_le_bytes());
        let matches: Vec<_> = (0..table.len() - 12).filter(is_match).collect();
        assert!(!matches.is_empty());
        for at in matches {
            table[at + 12] ^= 1;
        }
        fs::write(pair.dir_a.join(TABLE), table).expect("damage the table");
        pair.start();
        let copy = fs::read(pair.replica_path().join("70")).expect("read the copy");
        assert_eq!(copy, b"new");
        pair.stop_and_compare();
    });
}
