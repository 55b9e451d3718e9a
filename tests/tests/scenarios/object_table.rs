//! A corrupt page of the object table may end one run of the engine, but not the next, and hides no
//! change from a resync.
//!
//! Regression test: some corruption made the engine abort or fail at every start, or allocate
//! gigabytes.

use crate::LIMIT;
use crate::step_faults::write_as_second_primary;
use crate::volume_image::{run_json, wait_for_reason};
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::os::unix::fs::MetadataExt;
use tests::engine::{DEFAULT_TIMEOUT, OutputEvent, poll_until_some};
use tests::lab::run_scenario;
use tests::pair::Pair;
use tests::survivors::{Versions, list_conflict_copies, write_files_with_unique_content};

/// The file begins with a magic number, and a checksum precedes each page.
const MAGIC: usize = 8;
const CHECKSUM: usize = 8;
const FRAME: usize = CHECKSUM + 4096;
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

#[test]
fn corrupt_page_ends_at_most_one_run_of_the_engine() {
    run_scenario("object-table", 3 * LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        fs::write(pair.dir_a.join("file"), "content").expect("write a file");
        for _ in 0..2 {
            run_primary(&pair).expect("run with an intact table");
        }
        let path = pair.dir_a.join(TABLE);
        let intact = fs::read(&path).expect("read the table");
        for (index, frame) in intact[MAGIC..].chunks(FRAME).enumerate() {
            if frame.iter().all(|byte| *byte == 0) {
                continue;
            }
            // In redb's own tables, these bytes hold the number and the size of a page.
            let mut table = intact.clone();
            let page = &mut table[MAGIC + index * FRAME + CHECKSUM..];
            page[0x31..0x33].copy_from_slice(&[0x38, 0x04]);
            page[0x86] = 0x98;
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

/// The manual's remedy for a table that is outdated as a whole, which no checksum reveals.
#[test]
fn deleted_table_causes_a_full_comparison() {
    run_scenario("object-deleted", 3 * LIMIT, |lab| {
        let mut pair = Pair::start_in_sync(lab);
        for (index, dir) in [pair.dir_a.clone(), pair.dir_b.clone()].iter().enumerate() {
            let name = index.to_string();
            fs::write(pair.mount_path().join(&name), "old").expect("write a file");
            pair.primary.take().expect("the primary runs").stop();
            pair.secondary.take().expect("the secondary runs").stop();
            let mut alone = pair.primary_engine_command().args(["--alone"]).spawn();
            alone.wait_ready();
            fs::write(pair.mount_path().join(&name), "new").expect("change a file");
            alone.stop();
            fs::remove_file(dir.join(TABLE)).expect("delete the table");
            pair.start();
            let copy = fs::read(pair.replica_path().join(&name)).expect("read the copy");
            assert_eq!(copy, b"new");
        }
        pair.stop_and_compare();
    });
}

/// Causes a split brain, and rejoins the loser, whose first `failures` attempts to discard its IDs
/// fail. Returns once both nodes report that, with the files that only the loser had.
fn rejoin_with_failing_table(pair: &mut Pair, failures: u32) -> Versions {
    pair.secondary.take().expect("the secondary runs").kill();
    write_as_second_primary(pair, &["both", "only/file"]);
    write_files_with_unique_content(&pair.mount_path(), "kept", &["both", "new/file"]);
    let discarded = Versions::read_from_tree(&pair.dir_b);

    let steps = Vec::from_iter((1..=failures).map(|step| step.to_string())).join(",");
    let fault = format!("table-discard:{steps}:enospc");
    let receive = pair.secondary_engine_command().args(["--discard-local"]);
    pair.secondary = Some(receive.env("UNDERSTUDY_TEST_STEP", &fault).spawn());
    pair.secondary().wait_ready();
    for engine in [pair.secondary(), pair.primary()] {
        wait_for_reason(engine, "cannot make a conflict copy");
    }
    discarded
}

/// Regression test: after a split brain, a node kept its own IDs if the winner had not restarted,
/// although that could have assigned them too. A failure to discard them emptied the table, so that
/// the conflict copy needed space for all files, and the primary was not told of it.
#[test]
fn loser_of_a_split_brain_discards_its_ids_and_reports_a_failure_to_do_so() {
    run_scenario("object-split", LIMIT, |lab| {
        let mut pair = Pair::start_in_sync(lab);
        let discarded = rejoin_with_failing_table(&mut pair, 1);
        pair.wait_in_sync();
        discarded.assert_in_replica_or_conflict_copy(&pair.dir_b);
        pair.stop_and_compare();
    });
}

#[test]
fn conflict_copy_can_be_waived_while_the_ids_cannot_be_discarded() {
    run_scenario("object-waived", LIMIT, |lab| {
        let mut pair = Pair::start_in_sync(lab);
        rejoin_with_failing_table(&mut pair, 1000);
        run_json(&pair.b, &["conflicts", "pair", "waive"]);
        pair.wait_in_sync();
        assert!(list_conflict_copies(&pair.dir_b).is_empty());
        pair.stop_and_compare();
    });
}
