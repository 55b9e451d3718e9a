//! A replica is modified while no engine holds it. Its generation is then no evidence that it is
//! the better copy, so the peer's files must survive the resync.

use crate::LIMIT;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use tests::disk::{Disk, configured_fs_type};
use tests::engine::{DEFAULT_TIMEOUT, OutputEvent, understudy_command, wait_for};
use tests::lab::{Lab, run_scenario};
use tests::pair::Pair;
use tests::survivors::{Versions, list_conflict_copies, write_labelled_files};
use tests::tree::{Ignore, list_tree_differences};

const FILES: &[&str] = &["top", "base/one", "base/two", "base/deep/three"];

/// Starts the pair with `FILES`, and returns them.
fn start_and_write_files(pair: &mut Pair) -> Versions {
    pair.start();
    write_labelled_files(&pair.mount_path(), "good", FILES);
    pair.sync();
    Versions::read_from_tree(&pair.replica_path())
}

fn stop_both_engines(pair: &mut Pair) {
    pair.primary.take().expect("the primary is running").stop();
    pair.secondary
        .take()
        .expect("the secondary is running")
        .stop();
    wait_for_fs_clock_tick(&pair.a.dir);
}

/// Waits until the file system's clock has advanced, so that ctimes order what follows.
pub fn wait_for_fs_clock_tick(scratch: &Path) {
    let now = || {
        let probe = scratch.join("clock");
        fs::write(&probe, "x").expect("write");
        fs::metadata(&probe)
            .and_then(|meta| meta.modified())
            .expect("stat")
    };
    let start = now();
    wait_for(DEFAULT_TIMEOUT, || (now() > start).then_some(())).expect("the clock advances");
}

/// Like `rm -rf DIR/*`, which leaves `.understudy`.
fn remove_files(root: &Path) {
    fs::remove_file(root.join("top")).expect("remove");
    fs::remove_dir_all(root.join("base")).expect("remove");
}

/// Starts the pair and waits until the changes found by the startup scan for out-of-band
/// modifications have been replicated.
fn start_and_wait_until_equal(pair: &mut Pair) {
    pair.start();
    wait_for(DEFAULT_TIMEOUT, || {
        let found =
            list_tree_differences(&pair.mount_path(), &pair.replica_path(), &Ignore::default());
        found.is_empty().then_some(())
    });
    pair.wait_in_sync();
}

#[test]
fn an_emptied_primary_does_not_destroy_the_secondary() {
    run_scenario("oob-emptied", LIMIT, |lab| {
        let mut pair = Pair::prepare(lab);
        let good = start_and_write_files(&mut pair);
        stop_both_engines(&mut pair);
        remove_files(&pair.dir_a);
        start_and_wait_until_equal(&mut pair);
        good.assert_preserved(&pair.replica_path());
        pair.stop_and_compare();
    });
}

#[test]
fn a_primary_emptied_after_a_crash_does_not_destroy_the_secondary() {
    run_scenario("oob-crashed", LIMIT, |lab| {
        let mut pair = Pair::prepare(lab);
        let good = start_and_write_files(&mut pair);
        pair.primary.take().expect("the primary is running").kill();
        pair.secondary
            .take()
            .expect("the secondary is running")
            .stop();
        // The killed engine's mount exists only in the simulated host's mount namespace, so this
        // path reaches the backing directory.
        remove_files(&pair.dir_a);
        start_and_wait_until_equal(&mut pair);
        good.assert_preserved(&pair.replica_path());
        pair.stop_and_compare();
    });
}

#[test]
fn conflict_copy_contains_only_modified_files() {
    run_scenario("oob-edited", LIMIT, |lab| {
        let mut pair = Pair::prepare(lab);
        let good = start_and_write_files(&mut pair);
        stop_both_engines(&mut pair);
        write_labelled_files(&pair.dir_a, "edited", &["base/one", "base/new"]);
        fs::remove_file(pair.dir_a.join("base/deep/three")).expect("remove");
        start_and_wait_until_equal(&mut pair);
        good.assert_preserved(&pair.replica_path());
        let copies = list_conflict_copies(&pair.replica_path());
        assert_eq!(copies.len(), 1);
        let mut not_copied = good.find_missing_from(&copies);
        not_copied.sort();
        assert_eq!(not_copied, [Path::new("base/two"), Path::new("top")]);

        // A restart without modifications creates no further conflict copy.
        stop_both_engines(&mut pair);
        pair.start();
        assert_eq!(list_conflict_copies(&pair.replica_path()), copies);
        pair.stop_and_compare();
    });
}

/// A cluster starts every node as a secondary and elects the primary afterwards.
#[test]
fn out_of_band_modification_is_remembered_across_role_change() {
    run_scenario("oob-promoted", LIMIT, |lab| {
        let mut pair = Pair::prepare(lab);
        let good = start_and_write_files(&mut pair);
        stop_both_engines(&mut pair);
        remove_files(&pair.dir_b);
        let mut emptied = pair.receive_command().spawn();
        emptied.wait_ready();
        emptied.stop();
        pair.exchange_hosts();
        start_and_wait_until_equal(&mut pair);
        good.assert_preserved(&pair.replica_path());
        pair.stop_and_compare();
    });
}

/// Resynchronising the root directory would remove the new files before the scan for out-of-band
/// modifications has reached them.
#[test]
fn files_added_to_a_stopped_secondary_are_preserved_before_the_resync() {
    run_scenario("oob-secondary", LIMIT, |lab| {
        let mut pair = Pair::prepare(lab);
        start_and_write_files(&mut pair);
        let mark = pair.primary().event_count();
        pair.secondary
            .take()
            .expect("the secondary is running")
            .stop();
        pair.wait_alone_since(mark);
        write_labelled_files(&pair.mount_path(), "primary", &["another"]);
        wait_for_fs_clock_tick(&pair.b.dir);
        let paths: Vec<String> = (0..1500).map(|n| format!("new/{n}")).collect();
        let paths: Vec<&str> = paths.iter().map(String::as_str).collect();
        write_labelled_files(&pair.dir_b, "local", &paths);
        let edited = Versions::read_from_tree(&pair.dir_b);
        pair.restart_secondary();
        edited.assert_preserved(&pair.dir_b);
        pair.stop_and_compare();
    });
}

/// Delays the scan for out-of-band modifications for longer than a resync waits for a scan that has
/// found nothing.
const SLOW_SCAN: (&str, &str) = ("UNDERSTUDY_TEST_SCAN_DELAY", "3s");

/// Returns a stopped pair in which `top` is dirty on the primary, so that any resync sends it.
fn create_stopped_pair_with_dirty_file(lab: &Arc<Lab>) -> Pair {
    let mut pair = Pair::prepare(lab);
    start_and_write_files(&mut pair);
    let mark = pair.primary().event_count();
    pair.secondary
        .take()
        .expect("the secondary is running")
        .stop();
    pair.wait_alone_since(mark);
    write_labelled_files(&pair.mount_path(), "degraded", &["top"]);
    pair.primary.take().expect("the primary is running").stop();
    wait_for_fs_clock_tick(&pair.a.dir);
    pair
}

fn resync_with_slow_scans(pair: &mut Pair) {
    pair.secondary = Some(pair.receive_command().env(SLOW_SCAN.0, SLOW_SCAN.1).spawn());
    pair.secondary().wait_ready();
    pair.primary = Some(pair.mount_command().env(SLOW_SCAN.0, SLOW_SCAN.1).spawn());
    pair.primary().wait_ready();
    pair.wait_in_sync();
}

#[test]
fn a_slow_scan_protects_the_secondary_from_an_edited_dirty_file() {
    run_scenario("oob-slow-primary", LIMIT, |lab| {
        let mut pair = create_stopped_pair_with_dirty_file(lab);
        let good = Versions::read_from_tree(&pair.dir_b);
        write_labelled_files(&pair.dir_a, "edited", &["top"]);
        resync_with_slow_scans(&mut pair);
        good.assert_preserved(&pair.replica_path());
    });
}

#[test]
fn a_slow_scan_preserves_an_edit_that_the_resync_reverts() {
    run_scenario("oob-slow-secondary", LIMIT, |lab| {
        let mut pair = create_stopped_pair_with_dirty_file(lab);
        write_labelled_files(&pair.dir_b, "edited", &["top"]);
        let edited = Versions::read_from_tree(&pair.dir_b);
        resync_with_slow_scans(&mut pair);
        edited.assert_preserved(&pair.replica_path());
    });
}

/// Returns a pair whose secondary has no space for a conflict copy of the files that the primary
/// has lost.
fn create_pair_with_blocked_resync(lab: &Arc<Lab>) -> Pair {
    let (a, b) = (lab.start_host("a"), lab.start_host("b"));
    let (dir_a, dir_b) = (a.dir.join("data"), b.create_small_disk("disk", "ext4", 64));
    let mut pair = Pair::on_hosts(lab, a, b, dir_a, dir_b.join("data"));
    start_and_write_files(&mut pair);
    fs::write(pair.mount_path().join("base/big"), vec![7; 24 << 20]).expect("write");
    pair.sync();
    let good = Versions::read_from_tree(&pair.replica_path());
    stop_both_engines(&mut pair);
    remove_files(&pair.dir_a);
    pair.secondary = Some(pair.receive_command().spawn());
    pair.secondary().wait_ready();
    for _ in 0..2 {
        let mut primary = pair.mount_command().spawn();
        primary.wait_for_event_since(0, "the failed conflict copy", DEFAULT_TIMEOUT, |event| {
                matches!(event, OutputEvent::State { reason, .. } if reason.contains("not enough free space"))
            });
        primary.kill();
        good.assert_all_in_tree(&pair.replica_path());
    }

    pair
}

#[test]
fn resync_replaces_nothing_without_space_for_conflict_copy() {
    run_scenario("oob-no-space", LIMIT, |lab| {
        let mut pair = create_pair_with_blocked_resync(lab);
        // After an unneeded file is deleted on the secondary, there is enough space for the
        // conflict copy.
        pair.secondary
            .take()
            .expect("the secondary is running")
            .stop();
        fs::remove_file(pair.replica_path().join("base/big")).expect("remove");
        let rest = Versions::read_from_tree(&pair.replica_path());
        start_and_wait_until_equal(&mut pair);
        rest.assert_preserved(&pair.replica_path());
        pair.stop_and_compare();
    });
}

#[test]
fn conflict_copy_that_does_not_fit_can_be_waived() {
    run_scenario("oob-waive", LIMIT, |lab| {
        let mut pair = create_pair_with_blocked_resync(lab);
        let waive = understudy_command(&pair.b)
            .args(["kept", "pair", "waive"])
            .output();
        assert!(waive.expect("run nsenter").status.success());
        pair.primary = Some(pair.mount_command().spawn());
        pair.wait_in_sync();
        assert!(list_conflict_copies(&pair.replica_path()).is_empty());
        pair.stop_and_compare();
    });
}

#[test]
fn a_primary_restored_from_an_image_does_not_destroy_the_secondary() {
    run_scenario("oob-image", LIMIT, |lab| {
        let (a, b) = (lab.start_host("a"), lab.start_host("b"));
        let mut disk = Disk::new(&a, &configured_fs_type(), 256);
        let (dir_a, dir_b) = (disk.mount_point().join("data"), b.dir.join("data"));
        let mut pair = Pair::on_hosts(lab, a, b, dir_a, dir_b);
        start_and_write_files(&mut pair);
        stop_both_engines(&mut pair);
        let image = disk.snapshot(&pair.a);
        pair.start();
        write_labelled_files(&pair.mount_path(), "newer", &["top", "later"]);
        stop_both_engines(&mut pair);
        let newer = Versions::read_from_tree(&pair.replica_path());
        disk.restore(&pair.a, &image);
        pair.start();
        newer.assert_preserved(&pair.replica_path());
        pair.stop_and_compare();
    });
}

#[test]
fn removing_an_exclude_pattern_keeps_the_local_files_and_converges() {
    run_scenario("oob-exclude", LIMIT, |lab| {
        let mut pair = Pair::prepare(lab);
        let exclude = ["--exclude", "/logs/**"];
        write_labelled_files(&pair.dir_a, "primary", &["top", "logs/both", "logs/a"]);
        pair.start_with(&exclude);
        // Written through the backing directory, as in an earlier period as the primary.
        write_labelled_files(&pair.dir_b, "secondary", &["logs/both", "logs/b"]);
        let local = Versions::read_from_tree(&pair.replica_path());
        stop_both_engines(&mut pair);
        pair.start();
        local.assert_preserved(&pair.replica_path());
        pair.stop_and_compare();
    });
}
