//! While `verify` has found the copies to differ, a resync preserves what it overwrites.
//! Regression tests: it copied damage over the only good version, without a conflict copy.

use crate::LIMIT;
use crate::conflict_blocks::{MIB, fill};
use crate::first_checkpoint::wait_for_first_checkpoint;
use crate::repair::{bind_mount_backing_dir, run_understudy, start_pair_with_files};
use crate::verify::run_verify;
use serde_json::Value;
use std::fs;
use std::path::PathBuf;
use tests::engine::{DEFAULT_TIMEOUT, poll_until_some};
use tests::files::corrupt_file_preserving_mtime;
use tests::lab::run_scenario;
use tests::pair::Pair;

const DAMAGE: usize = 70_000;

/// Damages the file `name` on the primary. Returns the good content.
fn damage_primary(pair: &Pair, name: &str) -> Vec<u8> {
    let path = bind_mount_backing_dir(&pair.a, &pair.dir_a).join(name);
    let good = fs::read(&path).expect("read");
    corrupt_file_preserving_mtime(&path, DAMAGE);
    good
}

/// Writes to `name` while the secondary is down, and kills the primary, so that the next resync
/// compares the surrounding region too.
fn write_alone_and_crash(pair: &mut Pair, name: &str) {
    pair.kill_secondary_and_wait_degraded();
    fill(&pair.mount_path().join(name), 0, 1, 0xff);
    pair.primary.take().expect("a primary").kill();
    pair.start();
}

/// Exports all conflict copies of the secondary, oldest first.
fn export_conflict_copies(pair: &Pair) -> Vec<PathBuf> {
    let (_, text) = run_understudy(&pair.b, &["conflicts", "pair", "--json"]);
    let listed: Value = serde_json::from_str(&text).expect("JSON");
    let export = |copy: &Value| {
        let id = copy["id"].as_str().expect("an ID");
        let to = pair.b.dir.join(id);
        let exported = pair.b.path_from_test_process(&to);
        if !exported.exists() {
            let arguments = ["conflicts", "pair", "export", id, &to.to_string_lossy()];
            let (code, text) = run_understudy(&pair.b, &arguments);
            assert_eq!(code, Some(0), "{text}");
        }
        exported
    };
    let copies = listed["conflict_copies"].as_array().expect("a list");
    copies.iter().map(export).collect()
}

#[track_caller]
fn assert_preserved_once(pair: &Pair, name: &str, expected: &[u8]) {
    let copies = export_conflict_copies(pair);
    assert_eq!(copies.len(), 1, "{copies:?}");
    assert!(fs::read(copies[0].join(name)).expect("read") == expected);
}

#[test]
fn good_version_is_saved_once_and_only_if_a_resync_threatens_it() {
    run_scenario("differ-once", LIMIT, |lab| {
        let mut pair = start_pair_with_files(lab, &["victim", "other"]);
        let good = damage_primary(&pair, "victim");
        assert_eq!(run_verify(&pair.a, &[]).0, Some(5));

        write_alone_and_crash(&mut pair, "other");
        assert!(export_conflict_copies(&pair).is_empty());
        for _ in 0..2 {
            write_alone_and_crash(&mut pair, "victim");
            assert_preserved_once(&pair, "victim", &good);
        }
        pair.stop_and_compare();
    });
}

#[test]
fn good_block_of_a_large_file_is_saved() {
    run_scenario("differ-large", LIMIT, |lab| {
        let mut pair = start_pair_with_files(lab, &["other"]);
        fill(&pair.mount_path().join("large"), 0, 20 * MIB, 1);
        pair.flush_both_nodes();
        let good = damage_primary(&pair, "large");
        assert_eq!(run_verify(&pair.a, &[]).0, Some(5));

        write_alone_and_crash(&mut pair, "large");
        assert_preserved_once(&pair, "large", &good);
        pair.stop_and_compare();
    });
}

#[test]
fn findings_of_an_interrupted_verify_are_preserved() {
    run_scenario("differ-interrupted", LIMIT, |lab| {
        let mut pair = start_pair_with_files(lab, &["victim"]);
        fill(&pair.mount_path().join("large"), 0, 40 * MIB, 1);
        let good = damage_primary(&pair, "victim");
        let arguments = ["verify", "pair", "--no-wait", "--max-rate", "10KiB/s"];
        assert_eq!(run_understudy(&pair.a, &arguments).0, Some(0));
        let record = bind_mount_backing_dir(&pair.a, &pair.dir_a).join(".understudy/differences");
        poll_until_some(DEFAULT_TIMEOUT, || record.exists().then_some(())).expect("a finding");

        write_alone_and_crash(&mut pair, "victim");
        assert_preserved_once(&pair, "victim", &good);
        pair.stop_and_compare();
    });
}

#[test]
fn nothing_is_saved_after_the_copies_have_been_found_equal() {
    run_scenario("differ-resolved", LIMIT, |lab| {
        let mut pair = start_pair_with_files(lab, &["victim"]);
        let good = damage_primary(&pair, "victim");
        assert_eq!(run_verify(&pair.a, &[]).0, Some(5));
        fs::write(pair.mount_path().join("victim"), good).expect("write");
        assert_eq!(run_verify(&pair.a, &[]).0, Some(0));

        write_alone_and_crash(&mut pair, "victim");
        assert!(export_conflict_copies(&pair).is_empty());
        pair.stop_and_compare();
    });
}

/// Regression test: each round with a new finding flushed both file systems.
#[test]
fn findings_in_old_files_cause_no_checkpoint() {
    run_scenario("differ-no-checkpoint", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        pair.wrapper = vec!["env".into(), "UNDERSTUDY_TEST_CHECKPOINT=1h".into()];
        let dir = pair.a.path_from_test_process(&pair.dir_a);
        fs::write(dir.join("victim"), vec![1; MIB as usize]).expect("write");
        pair.start();
        wait_for_first_checkpoint(&pair);
        damage_primary(&pair, "victim");

        // On an idle pair, only a checkpoint takes a sequence number.
        let before = pair.read_counter("sequence");
        for _ in 0..3 {
            assert_eq!(run_verify(&pair.a, &[]).0, Some(5));
        }
        assert_eq!(pair.read_counter("sequence"), before);
    });
}
