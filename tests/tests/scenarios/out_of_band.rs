//! A replica is modified while no engine holds it. Its generation is then no evidence that it is
//! the better copy, so the peer's files must survive the resync.

use crate::LIMIT;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use tests::disk::{Disk, configured_fs_type};
use tests::engine::{DEFAULT_TIMEOUT, OutputEvent, command, wait_for};
use tests::lab::{Lab, scenario};
use tests::pair::Pair;
use tests::survivors::{Versions, conflict_copies, write_files};
use tests::tree::{Ignore, differences};

const FILES: &[&str] = &["top", "base/one", "base/two", "base/deep/three"];

/// Starts the pair with `FILES`, and returns them.
fn populate(pair: &mut Pair) -> Versions {
    pair.start();
    write_files(&pair.mounted(), "good", FILES);
    pair.sync();
    Versions::read(&pair.replica())
}

fn stop(pair: &mut Pair) {
    pair.primary.take().expect("the primary is running").stop();
    pair.secondary
        .take()
        .expect("the secondary is running")
        .stop();
    wait_for_clock(&pair.a.dir);
}

/// Waits until the file system's clock has advanced, so that ctimes order what follows.
pub fn wait_for_clock(scratch: &Path) {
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

/// Starts the pair and waits until the scan's findings have been replicated.
fn converge(pair: &mut Pair) {
    pair.start();
    wait_for(DEFAULT_TIMEOUT, || {
        let found = differences(&pair.mounted(), &pair.replica(), &Ignore::default());
        found.is_empty().then_some(())
    });
    pair.wait_in_sync();
}

#[test]
fn an_emptied_primary_does_not_destroy_the_secondary() {
    scenario("oob-emptied", LIMIT, |lab| {
        let mut pair = Pair::prepare(lab);
        let good = populate(&mut pair);
        stop(&mut pair);
        remove_files(&pair.dir_a);
        converge(&mut pair);
        good.assert_preserved(&pair.replica());
        pair.finish();
    });
}

#[test]
fn a_primary_emptied_after_a_crash_does_not_destroy_the_secondary() {
    scenario("oob-crashed", LIMIT, |lab| {
        let mut pair = Pair::prepare(lab);
        let good = populate(&mut pair);
        pair.primary.take().expect("the primary is running").kill();
        pair.secondary
            .take()
            .expect("the secondary is running")
            .stop();
        // The dead mount exists only in the host's mount namespace.
        remove_files(&pair.dir_a);
        converge(&mut pair);
        good.assert_preserved(&pair.replica());
        pair.finish();
    });
}

#[test]
fn only_the_modified_files_are_copied() {
    scenario("oob-edited", LIMIT, |lab| {
        let mut pair = Pair::prepare(lab);
        let good = populate(&mut pair);
        stop(&mut pair);
        write_files(&pair.dir_a, "edited", &["base/one", "base/new"]);
        fs::remove_file(pair.dir_a.join("base/deep/three")).expect("remove");
        converge(&mut pair);
        good.assert_preserved(&pair.replica());
        let copies = conflict_copies(&pair.replica());
        assert_eq!(copies.len(), 1);
        let mut not_copied = good.missing_from(&copies);
        not_copied.sort();
        assert_eq!(not_copied, [Path::new("base/two"), Path::new("top")]);

        // A restart without modifications makes no further copy.
        stop(&mut pair);
        pair.start();
        assert_eq!(conflict_copies(&pair.replica()), copies);
        pair.finish();
    });
}

/// A cluster starts every node as a secondary and elects the primary afterwards.
#[test]
fn the_modification_is_remembered_across_a_change_of_role() {
    scenario("oob-promoted", LIMIT, |lab| {
        let mut pair = Pair::prepare(lab);
        let good = populate(&mut pair);
        stop(&mut pair);
        remove_files(&pair.dir_b);
        let mut emptied = pair.receive().spawn();
        emptied.wait_ready();
        emptied.stop();
        pair.exchange_hosts();
        converge(&mut pair);
        good.assert_preserved(&pair.replica());
        pair.finish();
    });
}

/// The resync of the root directory would remove the new files before the scan has reached them.
#[test]
fn files_added_to_a_stopped_secondary_are_preserved_before_the_resync() {
    scenario("oob-secondary", LIMIT, |lab| {
        let mut pair = Pair::prepare(lab);
        populate(&mut pair);
        let mark = pair.primary().mark();
        pair.secondary
            .take()
            .expect("the secondary is running")
            .stop();
        pair.wait_alone_since(mark);
        write_files(&pair.mounted(), "primary", &["another"]);
        wait_for_clock(&pair.b.dir);
        let paths: Vec<String> = (0..1500).map(|n| format!("new/{n}")).collect();
        let paths: Vec<&str> = paths.iter().map(String::as_str).collect();
        write_files(&pair.dir_b, "local", &paths);
        let edited = Versions::read(&pair.dir_b);
        pair.restart_secondary();
        edited.assert_preserved(&pair.dir_b);
        pair.finish();
    });
}

/// Longer than the time for which a resync waits for a scan that has found nothing.
const SLOW_SCAN: (&str, &str) = ("UNDERSTUDY_TEST_SCAN_DELAY", "3s");

/// Returns a stopped pair in which `top` is dirty on the primary, so that any resync sends it.
fn stopped_with_dirty_file(lab: &Arc<Lab>) -> Pair {
    let mut pair = Pair::prepare(lab);
    populate(&mut pair);
    let mark = pair.primary().mark();
    pair.secondary
        .take()
        .expect("the secondary is running")
        .stop();
    pair.wait_alone_since(mark);
    write_files(&pair.mounted(), "degraded", &["top"]);
    pair.primary.take().expect("the primary is running").stop();
    wait_for_clock(&pair.a.dir);
    pair
}

fn resync_with_slow_scans(pair: &mut Pair) {
    pair.secondary = Some(pair.receive().env(SLOW_SCAN.0, SLOW_SCAN.1).spawn());
    pair.secondary().wait_ready();
    pair.primary = Some(pair.mount().env(SLOW_SCAN.0, SLOW_SCAN.1).spawn());
    pair.primary().wait_ready();
    pair.wait_in_sync();
}

#[test]
fn a_slow_scan_protects_the_secondary_from_an_edited_dirty_file() {
    scenario("oob-slow-primary", LIMIT, |lab| {
        let mut pair = stopped_with_dirty_file(lab);
        let good = Versions::read(&pair.dir_b);
        write_files(&pair.dir_a, "edited", &["top"]);
        resync_with_slow_scans(&mut pair);
        good.assert_preserved(&pair.replica());
    });
}

#[test]
fn a_slow_scan_preserves_an_edit_that_the_resync_reverts() {
    scenario("oob-slow-secondary", LIMIT, |lab| {
        let mut pair = stopped_with_dirty_file(lab);
        write_files(&pair.dir_b, "edited", &["top"]);
        let edited = Versions::read(&pair.dir_b);
        resync_with_slow_scans(&mut pair);
        edited.assert_preserved(&pair.replica());
    });
}

/// Returns a pair whose secondary has no space for a copy of the files that the primary has lost.
fn with_blocked_resync(lab: &Arc<Lab>) -> Pair {
    let (a, b) = (lab.host("a"), lab.host("b"));
    let (dir_a, dir_b) = (a.dir.join("data"), b.small_disk("disk", "ext4", 64));
    let mut pair = Pair::on_hosts(lab, a, b, dir_a, dir_b.join("data"));
    populate(&mut pair);
    fs::write(pair.mounted().join("base/big"), vec![7; 24 << 20]).expect("write");
    pair.sync();
    let good = Versions::read(&pair.replica());
    stop(&mut pair);
    remove_files(&pair.dir_a);
    pair.secondary = Some(pair.receive().spawn());
    pair.secondary().wait_ready();
    for _ in 0..2 {
        let mut primary = pair.mount().spawn();
        primary.wait_since(0, "the failed conflict copy", DEFAULT_TIMEOUT, |event| {
                matches!(event, OutputEvent::State { reason, .. } if reason.contains("not enough free space"))
            });
        primary.kill();
        good.assert_in(&pair.replica());
    }

    pair
}

#[test]
fn without_space_for_the_copy_nothing_is_replaced() {
    scenario("oob-no-space", LIMIT, |lab| {
        let mut pair = with_blocked_resync(lab);
        // Deleting what is not needed on the secondary makes the copy fit.
        pair.secondary
            .take()
            .expect("the secondary is running")
            .stop();
        fs::remove_file(pair.replica().join("base/big")).expect("remove");
        let rest = Versions::read(&pair.replica());
        converge(&mut pair);
        rest.assert_preserved(&pair.replica());
        pair.finish();
    });
}

#[test]
fn a_copy_that_does_not_fit_can_be_waived() {
    scenario("oob-waive", LIMIT, |lab| {
        let mut pair = with_blocked_resync(lab);
        let waive = command(&pair.b).args(["kept", "pair", "waive"]).output();
        assert!(waive.expect("run nsenter").status.success());
        pair.primary = Some(pair.mount().spawn());
        pair.wait_in_sync();
        assert!(conflict_copies(&pair.replica()).is_empty());
        pair.finish();
    });
}

#[test]
fn a_primary_restored_from_an_image_does_not_destroy_the_secondary() {
    scenario("oob-image", LIMIT, |lab| {
        let (a, b) = (lab.host("a"), lab.host("b"));
        let mut disk = Disk::new(&a, &configured_fs_type(), 256);
        let (dir_a, dir_b) = (disk.mount_point().join("data"), b.dir.join("data"));
        let mut pair = Pair::on_hosts(lab, a, b, dir_a, dir_b);
        populate(&mut pair);
        stop(&mut pair);
        let image = disk.snapshot(&pair.a);
        pair.start();
        write_files(&pair.mounted(), "newer", &["top", "later"]);
        stop(&mut pair);
        let newer = Versions::read(&pair.replica());
        disk.restore(&pair.a, &image);
        pair.start();
        newer.assert_preserved(&pair.replica());
        pair.finish();
    });
}

#[test]
fn removing_an_exclude_pattern_keeps_the_local_files_and_converges() {
    scenario("oob-exclude", LIMIT, |lab| {
        let mut pair = Pair::prepare(lab);
        let exclude = ["--exclude", "/logs/**"];
        write_files(&pair.dir_a, "primary", &["top", "logs/both", "logs/a"]);
        pair.start_with(&exclude);
        // Written through the backing directory, as in an earlier period as the primary.
        write_files(&pair.dir_b, "secondary", &["logs/both", "logs/b"]);
        let local = Versions::read(&pair.replica());
        stop(&mut pair);
        pair.start();
        local.assert_preserved(&pair.replica());
        pair.finish();
    });
}
