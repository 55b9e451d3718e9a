//! A replica is modified while no engine is running on it. Its data generation is then no evidence
//! that it is the better copy, so the peer's files must survive the resync.

use crate::LIMIT;
use std::fs;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tests::disk::{Disk, configured_fs_type};
use tests::engine::{
    DEFAULT_TIMEOUT, Engine, EngineBuilder, OutputEvent, poll_until_some, understudy_command,
};
use tests::lab::{Lab, run_scenario};
use tests::pair::Pair;
use tests::survivors::{Versions, list_conflict_copies, write_files_with_unique_content};
use tests::tree::{Ignore, list_tree_differences};

const FILES: &[&str] = &["top", "base/one", "base/two", "base/deep/three"];

/// Starts the pair with `FILES`, and returns them.
fn start_and_write_files(pair: &mut Pair) -> Versions {
    pair.start();
    write_files_with_unique_content(&pair.mount_path(), "good", FILES);
    pair.flush_both_nodes();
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

/// Waits until the file system's clock has advanced, so that later changes get a newer ctime than
/// earlier ones.
pub fn wait_for_fs_clock_tick(scratch: &Path) {
    let now = || {
        let probe = scratch.join("clock");
        fs::write(&probe, "x").expect("write");
        fs::metadata(&probe)
            .and_then(|meta| meta.modified())
            .expect("stat")
    };
    let start = now();
    poll_until_some(DEFAULT_TIMEOUT, || (now() > start).then_some(())).expect("the clock advances");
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
    wait_until_equal(pair);
}

fn wait_until_equal(pair: &Pair) {
    poll_until_some(DEFAULT_TIMEOUT, || {
        let found =
            list_tree_differences(&pair.mount_path(), &pair.replica_path(), &Ignore::default());
        found.is_empty().then_some(())
    });
    pair.wait_in_sync();
}

#[test]
fn emptied_primary_does_not_destroy_secondarys_files() {
    run_scenario("oob-emptied", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        let good = start_and_write_files(&mut pair);
        stop_both_engines(&mut pair);
        remove_files(&pair.dir_a);
        start_and_wait_until_equal(&mut pair);
        good.assert_in_replica_or_conflict_copy(&pair.replica_path());
        pair.stop_and_compare();
    });
}

#[test]
fn a_primary_emptied_after_a_crash_does_not_destroy_the_secondary() {
    run_scenario("oob-crashed", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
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
        good.assert_in_replica_or_conflict_copy(&pair.replica_path());
        pair.stop_and_compare();
    });
}

#[test]
fn conflict_copy_contains_only_modified_files() {
    run_scenario("oob-edited", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        let good = start_and_write_files(&mut pair);
        stop_both_engines(&mut pair);
        write_files_with_unique_content(&pair.dir_a, "edited", &["base/one", "base/new"]);
        fs::remove_file(pair.dir_a.join("base/deep/three")).expect("remove");
        start_and_wait_until_equal(&mut pair);
        good.assert_in_replica_or_conflict_copy(&pair.replica_path());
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

/// A cluster starts every node as a secondary and elects the primary afterwards, so a modification
/// that a secondary detected must still be known after its promotion.
#[test]
fn out_of_band_modification_is_remembered_across_role_change() {
    run_scenario("oob-promoted", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        let good = start_and_write_files(&mut pair);
        stop_both_engines(&mut pair);
        remove_files(&pair.dir_b);
        let mut emptied = pair.secondary_engine_command().spawn();
        emptied.wait_ready();
        emptied.stop();
        pair.swap_primary_and_secondary_hosts();
        start_and_wait_until_equal(&mut pair);
        good.assert_in_replica_or_conflict_copy(&pair.replica_path());
        pair.stop_and_compare();
    });
}

/// Resynchronising the root directory would remove the new files before the scan for out-of-band
/// modifications has reached them.
#[test]
fn files_added_to_a_stopped_secondary_are_preserved_before_the_resync() {
    run_scenario("oob-secondary", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        start_and_write_files(&mut pair);
        let mark = pair.primary().event_count();
        pair.secondary
            .take()
            .expect("the secondary is running")
            .stop();
        pair.wait_degraded_since(mark);
        write_files_with_unique_content(&pair.mount_path(), "primary", &["another"]);
        wait_for_fs_clock_tick(&pair.b.dir);
        let paths: Vec<String> = (0..1500).map(|n| format!("new/{n}")).collect();
        let paths: Vec<&str> = paths.iter().map(String::as_str).collect();
        write_files_with_unique_content(&pair.dir_b, "local", &paths);
        let edited = Versions::read_from_tree(&pair.dir_b);
        pair.restart_secondary();
        edited.assert_in_replica_or_conflict_copy(&pair.dir_b);
        pair.stop_and_compare();
    });
}

/// Delays the scan for out-of-band modifications, so that the resync begins first.
const SLOW_SCAN: (&str, &str) = ("UNDERSTUDY_TEST_SCAN_DELAY", "3s");

/// Returns a stopped pair in which `top` is dirty on the primary, so that any resync sends it.
fn create_stopped_pair_with_dirty_file(lab: &Arc<Lab>) -> Pair {
    let mut pair = Pair::create_without_starting(lab);
    start_and_write_files(&mut pair);
    let mark = pair.primary().event_count();
    pair.secondary
        .take()
        .expect("the secondary is running")
        .stop();
    pair.wait_degraded_since(mark);
    write_files_with_unique_content(&pair.mount_path(), "degraded", &["top"]);
    pair.primary.take().expect("the primary is running").stop();
    wait_for_fs_clock_tick(&pair.a.dir);
    pair
}

fn resync_with_delayed_out_of_band_scans(pair: &mut Pair) {
    pair.secondary = Some(
        pair.secondary_engine_command()
            .env(SLOW_SCAN.0, SLOW_SCAN.1)
            .spawn(),
    );
    pair.secondary().wait_ready();
    pair.primary = Some(
        pair.primary_engine_command()
            .env(SLOW_SCAN.0, SLOW_SCAN.1)
            .spawn(),
    );
    pair.primary().wait_ready();
    pair.wait_in_sync();
}

#[test]
fn out_of_band_edit_of_dirty_file_is_detected_despite_slow_scan() {
    run_scenario("oob-slow-primary", LIMIT, |lab| {
        let mut pair = create_stopped_pair_with_dirty_file(lab);
        let good = Versions::read_from_tree(&pair.dir_b);
        write_files_with_unique_content(&pair.dir_a, "edited", &["top"]);
        resync_with_delayed_out_of_band_scans(&mut pair);
        good.assert_in_replica_or_conflict_copy(&pair.replica_path());
    });
}

#[test]
fn resync_saves_secondarys_out_of_band_edit_despite_slow_scan() {
    run_scenario("oob-slow-secondary", LIMIT, |lab| {
        let mut pair = create_stopped_pair_with_dirty_file(lab);
        write_files_with_unique_content(&pair.dir_b, "edited", &["top"]);
        let edited = Versions::read_from_tree(&pair.dir_b);
        resync_with_delayed_out_of_band_scans(&mut pair);
        edited.assert_in_replica_or_conflict_copy(&pair.replica_path());
    });
}

/// Pauses both engines' scans for out-of-band modifications after they have listed the root
/// directory.
struct ScanHold(PathBuf);

impl ScanHold {
    const VARIABLE: &str = "UNDERSTUDY_TEST_SCAN_HOLD";

    fn new(pair: &Pair) -> ScanHold {
        let path = pair.a.dir.join("hold-scan");
        fs::write(&path, "").expect("write");
        ScanHold(path)
    }

    fn spawn(&self, command: EngineBuilder) -> Option<Engine> {
        let path = self.0.to_str().expect("a UTF-8 path");
        let engine = command.env(Self::VARIABLE, path).spawn();
        engine.wait_ready();
        let is_held = || engine.stderr().contains(Self::VARIABLE).then_some(());
        poll_until_some(DEFAULT_TIMEOUT, is_held).expect("the scan is held");
        Some(engine)
    }

    /// Starts both engines. The pair gets in sync although neither has finished its scan for
    /// out-of-band modifications.
    fn start_pair(&self, pair: &mut Pair) {
        wait_for_fs_clock_tick(&pair.a.dir);
        pair.secondary = self.spawn(pair.secondary_engine_command());
        pair.primary = self.spawn(pair.primary_engine_command());
        pair.wait_in_sync();
    }

    fn release(self) {
        fs::remove_file(self.0).expect("remove");
    }
}

/// Overwrites a part of a file without changing its size.
fn overwrite(path: PathBuf, offset: u64, data: &[u8]) {
    let file = fs::OpenOptions::new().write(true).open(path).expect("open");
    file.write_all_at(data, offset).expect("write");
}

fn edit_test_file_out_of_band(root: &Path) {
    overwrite(root.join("base/one"), 0, b"edited");
}

fn simulate_application_write_to_test_file(root: &Path) {
    overwrite(root.join("base/one"), 100, b"application");
}

fn create_one_file_and_remove_another(root: &Path) {
    write_files_with_unique_content(root, "edited", &["base/new"]);
    // Only the directory's ctime reveals a removal.
    fs::remove_file(root.join("base/two")).expect("remove");
}

fn rename(root: &Path, from: &str, to: &str) {
    fs::rename(root.join(from), root.join(to)).expect("rename");
}

type TreeChange = fn(&Path);

/// Pairs of an out-of-band modification and a change by the application that hides it from the
/// engine's startup scan for such modifications.
const HIDING_CHANGES: &[(&str, TreeChange, TreeChange)] = &[
    (
        "write",
        edit_test_file_out_of_band,
        simulate_application_write_to_test_file,
    ),
    ("chmod", edit_test_file_out_of_band, |root| {
        let mode = fs::Permissions::from_mode(0o600);
        fs::set_permissions(root.join("base/one"), mode).expect("chmod");
    }),
    ("link", edit_test_file_out_of_band, |root| {
        fs::hard_link(root.join("base/one"), root.join("link")).expect("link");
    }),
    ("unlink", edit_test_file_out_of_band, |root| {
        fs::remove_file(root.join("base/one")).expect("remove");
    }),
    ("rename", edit_test_file_out_of_band, |root| {
        rename(root, "base/one", "moved")
    }),
    ("replace", edit_test_file_out_of_band, |root| {
        rename(root, "top", "base/one")
    }),
    ("move-dir", edit_test_file_out_of_band, |root| {
        rename(root, "base", "moved")
    }),
    ("create", create_one_file_and_remove_another, |root| {
        write_files_with_unique_content(root, "application", &["base/other"]);
    }),
];

/// Waits until the trees are equal, and checks that the secondary still has the content of `path`
/// in a conflict copy. The file may have been renamed.
fn assert_converged_and_file_in_conflict_copy(pair: Pair, path: &str, content: &[u8]) {
    let is_preserved = || {
        let copies = list_conflict_copies(&pair.replica_path());
        let paths = [path.to_owned(), path.replace("base/", "moved/")];
        let mut files = copies
            .iter()
            .flat_map(|copy| paths.iter().map(|path| copy.join(path)));
        files.find(|file| fs::read(file).is_ok_and(|found| found == content))
    };
    poll_until_some(DEFAULT_TIMEOUT, is_preserved).expect("a conflict copy has the file");
    wait_until_equal(&pair);
    pair.stop_and_compare();
}

#[test]
fn early_application_write_does_not_hide_out_of_band_edit_on_primary() {
    for (name, edit, change) in HIDING_CHANGES {
        run_scenario(&format!("oob-hide-a-{name}"), LIMIT, move |lab| {
            let mut pair = Pair::create_without_starting(lab);
            start_and_write_files(&mut pair);
            stop_both_engines(&mut pair);
            let path = if *name == "create" {
                "base/two"
            } else {
                "base/one"
            };
            let good = fs::read(pair.dir_b.join(path)).expect("read");
            edit(&pair.dir_a);
            let hold = ScanHold::new(&pair);
            hold.start_pair(&mut pair);
            change(&pair.mount_path());
            hold.release();
            assert_converged_and_file_in_conflict_copy(pair, path, &good);
        });
    }
}

#[test]
fn early_application_write_does_not_lose_out_of_band_edit_on_secondary() {
    for (name, edit, change) in HIDING_CHANGES {
        run_scenario(&format!("oob-hide-b-{name}"), LIMIT, move |lab| {
            let mut pair = Pair::create_without_starting(lab);
            start_and_write_files(&mut pair);
            stop_both_engines(&mut pair);
            edit(&pair.dir_b);
            let path = if *name == "create" {
                "base/new"
            } else {
                "base/one"
            };
            let edited = fs::read(pair.dir_b.join(path)).expect("read");
            let hold = ScanHold::new(&pair);
            hold.start_pair(&mut pair);
            change(&pair.mount_path());
            hold.release();
            assert_converged_and_file_in_conflict_copy(pair, path, &edited);
        });
    }
}

/// A file on the primary is edited out of band. The application writes to it before the startup
/// scan has found the edit, and the primary crashes. The next scan cannot find the edit, because
/// the write has changed the file's ctime. The secondary's version must still be saved.
#[test]
fn primary_crash_during_startup_scan_does_not_hide_out_of_band_edit() {
    run_scenario("oob-hide-crash", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        start_and_write_files(&mut pair);
        stop_both_engines(&mut pair);
        let good = fs::read(pair.dir_b.join("base/one")).expect("read");
        edit_test_file_out_of_band(&pair.dir_a);
        let hold = ScanHold::new(&pair);
        hold.start_pair(&mut pair);
        simulate_application_write_to_test_file(&pair.mount_path());
        pair.primary.take().expect("the primary is running").kill();
        pair.primary = Some(pair.primary_engine_command().spawn());
        pair.primary().wait_ready();
        hold.release();
        assert_converged_and_file_in_conflict_copy(pair, "base/one", &good);
    });
}

#[test]
fn out_of_band_edit_survives_secondary_crash_during_startup_scan() {
    run_scenario("oob-refused-crash", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        start_and_write_files(&mut pair);
        stop_both_engines(&mut pair);
        edit_test_file_out_of_band(&pair.dir_b);
        let edited = fs::read(pair.dir_b.join("base/one")).expect("read");
        let hold = ScanHold::new(&pair);
        hold.start_pair(&mut pair);
        simulate_application_write_to_test_file(&pair.mount_path());
        let mut secondary = pair.secondary.take().expect("the secondary is running");
        secondary.kill();
        pair.secondary = Some(pair.secondary_engine_command().spawn());
        hold.release();
        assert_converged_and_file_in_conflict_copy(pair, "base/one", &edited);
    });
}

/// The resync removes the directory as a whole, without changing the edited file itself.
#[test]
fn resync_during_startup_scan_preserves_edit_in_removed_directory() {
    run_scenario("oob-removed-dir", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        start_and_write_files(&mut pair);
        let mark = pair.primary().event_count();
        let mut secondary = pair.secondary.take().expect("the secondary is running");
        secondary.stop();
        pair.wait_degraded_since(mark);
        fs::remove_dir_all(pair.mount_path().join("base")).expect("remove");
        wait_for_fs_clock_tick(&pair.b.dir);
        overwrite(pair.dir_b.join("base/deep/three"), 0, b"edited");
        let edited = fs::read(pair.dir_b.join("base/deep/three")).expect("read");
        wait_for_fs_clock_tick(&pair.b.dir);
        let hold = ScanHold::new(&pair);
        pair.secondary = hold.spawn(pair.secondary_engine_command());
        pair.secondary()
            .wait_for_event_since(0, "the refusal", DEFAULT_TIMEOUT, |event| {
                matches!(
                    event,
                    OutputEvent::State { reason, .. } if reason.contains("was modified")
                )
            });
        hold.release();
        assert_converged_and_file_in_conflict_copy(pair, "base/deep/three", &edited);
    });
}

/// Returns a pair whose secondary has no space for a conflict copy of the files that the primary
/// has lost.
fn create_pair_with_blocked_resync(lab: &Arc<Lab>) -> Pair {
    let (a, b) = (lab.start_host("a"), lab.start_host("b"));
    let (dir_a, dir_b) = (a.dir.join("data"), b.create_small_disk("disk", "ext4", 64));
    let mut pair = Pair::create_on_hosts(lab, a, b, dir_a, dir_b.join("data"));
    start_and_write_files(&mut pair);
    fs::write(pair.mount_path().join("base/big"), vec![7; 24 << 20]).expect("write");
    pair.flush_both_nodes();
    let good = Versions::read_from_tree(&pair.replica_path());
    stop_both_engines(&mut pair);
    remove_files(&pair.dir_a);
    pair.secondary = Some(pair.secondary_engine_command().spawn());
    pair.secondary().wait_ready();
    for _ in 0..2 {
        let mut primary = pair.primary_engine_command().spawn();
        primary.wait_for_event_since(0, "the failed conflict copy", DEFAULT_TIMEOUT, |event| {
            matches!(
                event,
                OutputEvent::State { reason, .. } if reason.contains("not enough free space")
            )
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
        rest.assert_in_replica_or_conflict_copy(&pair.replica_path());
        pair.stop_and_compare();
    });
}

#[test]
fn operator_can_skip_conflict_copy_that_does_not_fit() {
    run_scenario("oob-waive", LIMIT, |lab| {
        let mut pair = create_pair_with_blocked_resync(lab);
        let waive = understudy_command(&pair.b)
            .args(["conflicts", "pair", "waive"])
            .output();
        assert!(waive.expect("run nsenter").status.success());
        pair.primary = Some(pair.primary_engine_command().spawn());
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
        let mut pair = Pair::create_on_hosts(lab, a, b, dir_a, dir_b);
        start_and_write_files(&mut pair);
        stop_both_engines(&mut pair);
        let image = disk.take_power_cut_image(&pair.a);
        pair.start();
        write_files_with_unique_content(&pair.mount_path(), "newer", &["top", "later"]);
        stop_both_engines(&mut pair);
        let newer = Versions::read_from_tree(&pair.replica_path());
        disk.restore(&pair.a, &image);

        // Regression test: the image served, and the newer files were only in a conflict copy.
        pair.secondary = Some(pair.secondary_engine_command().spawn());
        pair.secondary().wait_ready();
        let mut older = pair.primary_engine_command().spawn();
        assert_eq!(older.wait_exit(DEFAULT_TIMEOUT).code(), Some(3));
        assert!(older.stderr().contains("older image"), "{}", older.stderr());
        pair.secondary.take().expect("it is running").stop();

        pair.swap_primary_and_secondary_hosts();
        pair.start();
        assert!(newer.find_missing_from(&[pair.mount_path()]).is_empty());
        pair.stop_and_compare();
    });
}

#[test]
fn removing_an_exclude_pattern_keeps_the_local_files_and_converges() {
    run_scenario("oob-exclude", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        let exclude = ["--exclude", "/logs/**"];
        write_files_with_unique_content(&pair.dir_a, "primary", &["top", "logs/both", "logs/a"]);
        pair.start_with_mount_options(&exclude);
        // Write to the backing directory, to simulate excluded files that remain from a time when
        // this node was the primary.
        write_files_with_unique_content(&pair.dir_b, "secondary", &["logs/both", "logs/b"]);
        let local = Versions::read_from_tree(&pair.replica_path());
        stop_both_engines(&mut pair);
        pair.start();
        local.assert_in_replica_or_conflict_copy(&pair.replica_path());
        pair.stop_and_compare();
    });
}

#[test]
fn initial_sync_preserves_files_in_lost_and_found() {
    run_scenario("oob-fsck-first", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        write_files_with_unique_content(&pair.dir_b, "recovered", &["lost+found/#12"]);
        let recovered = Versions::read_from_tree(&pair.dir_b);
        pair.secondary = Some(
            pair.secondary_engine_command()
                .args(["--discard-local"])
                .spawn(),
        );
        pair.secondary().wait_ready();
        pair.primary = Some(pair.primary_engine_command().spawn());
        pair.wait_in_sync();
        recovered.assert_in_replica_or_conflict_copy(&pair.replica_path());
        pair.stop_and_compare();
    });
}

/// The secondary has crashed, so no scan for out-of-band modifications runs.
#[test]
fn resync_preserves_files_in_lost_and_found() {
    run_scenario("oob-fsck-resync", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        start_and_write_files(&mut pair);
        pair.kill_secondary_and_wait_degraded();
        write_files_with_unique_content(&pair.mount_path(), "primary", &["another"]);
        write_files_with_unique_content(&pair.dir_b, "recovered", &["lost+found/#12"]);
        let recovered = Versions::read_from_tree(&pair.dir_b);
        pair.restart_secondary();
        recovered.assert_in_replica_or_conflict_copy(&pair.replica_path());
        pair.stop_and_compare();
    });
}
