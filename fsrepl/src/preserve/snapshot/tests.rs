//! Checks that a rollback restores the tree after a resync that was interrupted at any point. The
//! comparison shares no code with the rollback.

use super::{
    Consistency, Snapshot, Stage, UndoHeader, delete_discarded_snapshot, discard_snapshot,
    prepare_snapshot, read_header, roll_back,
};
use crate::apply::META_DIR;
use crate::objects::SnapshotWriter;
use crate::resync::Plan;
use crate::resync::tests::compare::{
    clear_inode_flags_recursively, copy_inode_flags_recursively, diff_trees,
};
use crate::resync::tests::pair::Pair;
use crate::resync::tests::workload::{Rng, Workload};
use rustix::fd::{AsFd, OwnedFd};
use rustix::fs::{Mode, OFlags};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use uuid::Uuid;

const BOOT: &str = "this boot";

pub fn open_directory(path: &Path) -> OwnedFd {
    rustix::fs::open(path, OFlags::RDONLY | OFlags::DIRECTORY, Mode::empty()).unwrap()
}

fn build_undo_header(budget: u64) -> UndoHeader {
    UndoHeader {
        id: Uuid::new_v4(),
        stage: Stage::Prepared,
        generation: Uuid::new_v4(),
        source_generation: Uuid::new_v4(),
        since: "2026-11-27T00:00:00Z".into(),
        boot: BOOT.into(),
        budget,
        consistency: Consistency::Full,
    }
}

/// Takes a pre-resync snapshot on the secondary.
fn take_snapshot(pair: &Pair, budget: u64) -> Arc<Snapshot> {
    let meta_dir = open_directory(&pair.secondary_root.join(META_DIR));
    pair.secondary.objects.write_pending_mtimes(0);
    prepare_snapshot(&meta_dir, build_undo_header(budget)).unwrap();
    let snapshot = Snapshot::open(&meta_dir, BOOT, || Ok(()))
        .unwrap()
        .expect("the snapshot was just prepared");
    pair.secondary
        .objects
        .set_snapshot_writer(Some(snapshot.clone()));
    snapshot
}

/// Copies the tree with `cp`, independently of the engine.
fn copy_tree_to_temp_dir(root: &Path) -> tempfile::TempDir {
    let temp = tempfile::tempdir().unwrap();
    let copied = Command::new("cp")
        .args(["-a", "--sparse=always"])
        .arg(root.join("."))
        .arg(temp.path())
        .status()
        .unwrap();
    assert!(copied.success());
    // `cp` does not copy inode flags.
    copy_inode_flags_recursively(root, temp.path());
    temp
}

pub fn select_seeds(default_count: u64) -> Vec<u64> {
    let number = |name: &str| {
        std::env::var(name)
            .ok()
            .map(|text| text.parse::<u64>().expect("a number"))
    };
    match number("UNDERSTUDY_SEED") {
        Some(seed) => vec![seed],
        None => (0..number("UNDERSTUDY_SEEDS")
            .unwrap_or(testbed::scale_case_count_to_test_tier(default_count)))
            .collect(),
    }
}

/// The result of one random sequence of changes, interrupted resyncs and a rollback.
struct Outcome {
    differences: Vec<String>,
    /// The number of times that the snapshot attempted to save previous state.
    saves: u64,
}

/// Runs one random sequence of changes and resyncs, and rolls back to the pre-resync snapshot.
///
/// The replicas disconnect and one or both change. The resync is then interrupted one or more
/// times, with optional restarts of the secondary. Save number `skipped_save` is omitted, unless it
/// is 0.
fn run_random_changes_and_roll_back(seed: u64, skipped_save: u64) -> Outcome {
    let mut rng = Rng(seed);
    let mut pair = Pair::new(1024);
    let primary = Workload::new(&pair.primary_root, rng.next_u64());
    let secondary = Workload {
        history: primary.history.clone(),
        ..Workload::new(&pair.secondary_root, rng.next_u64())
    };
    (0..20 + rng.next_below(60)).for_each(|_| primary.run_random_op(&pair.primary));
    pair.run_session(Plan::compare_everything(), &|| (), None)
        .unwrap();
    pair.disconnect_replicas();
    (0..1 + rng.next_below(40)).for_each(|_| primary.run_random_op(&pair.primary));
    if rng.one_in(2) {
        (0..rng.next_below(25)).for_each(|_| secondary.run_random_op(&pair.secondary));
        pair.forget_secondary_ids();
    }
    let mut snapshot = take_snapshot(&pair, u64::MAX);
    snapshot.skip_save.store(skipped_save, SeqCst);
    let before = copy_tree_to_temp_dir(&pair.secondary_root);
    // Operations that are applied together are staged together.
    pair.pipe.lag.store(seed % 3 * 8, SeqCst);
    let mut plan = pair.build_resync_plan();
    let mut saves = 0;
    for _ in 0..1 + rng.next_below(3) {
        if rng.one_in(3) {
            plan = Plan::compare_everything();
        }
        let max_ops = if rng.one_in(2) { 20 } else { 80 };
        let cut = Some(1 + rng.next_below(max_ops));
        let replicated_dir = pair.primary.clone();
        let live = std::cell::RefCell::new(Rng(rng.next_u64()));
        let between = || {
            if live.borrow_mut().one_in(3) {
                primary.run_random_op(&replicated_dir);
            }
        };
        let result = pair.run_session(plan, &between, cut);
        drop(replicated_dir);
        saves = snapshot.saves.load(SeqCst);
        if result.is_ok() {
            break;
        }
        plan = pair.build_resync_plan();
        if rng.one_in(2) && skipped_save == 0 {
            // Simulate a killed engine, which keeps only its on-disk state.
            let reopened = Snapshot::open(
                &open_directory(&pair.secondary_root.join(META_DIR)),
                BOOT,
                || Ok(()),
            )
            .unwrap()
            .expect("the snapshot exists");
            pair.secondary
                .objects
                .set_snapshot_writer(Some(reopened.clone()));
            snapshot = reopened;
        }
    }
    pair.secondary.objects.write_pending_mtimes(0);
    pair.secondary.objects.set_snapshot_writer(None);
    drop(snapshot);
    // A second rollback must change nothing.
    for _ in 0..1 + rng.next_below(2) {
        let root = open_directory(&pair.secondary_root);
        if let Err(err) = roll_back(
            root.as_fd(),
            &open_directory(&pair.secondary_root.join(META_DIR)),
        ) {
            return Outcome {
                differences: vec![format!("rollback failed: {err}")],
                saves,
            };
        }
    }
    let differences = diff_trees(before.path(), &pair.secondary_root);
    clear_inode_flags_recursively(before.path());
    if !differences.is_empty() && skipped_save == 0 {
        eprintln!("{}", primary.history.borrow().join("\n"));
    }
    Outcome { differences, saves }
}

#[test]
fn rollback_restores_the_original_tree() {
    for seed in select_seeds(120) {
        let found = run_random_changes_and_roll_back(seed, 0).differences;
        assert!(
            found.is_empty(),
            "repeat with UNDERSTUDY_SEED={seed}:\n{}",
            found.join("\n")
        );
    }
}

/// A large file that is rewritten in batches is restored after an interruption.
#[test]
fn interrupted_rewrite_of_a_large_file_is_rolled_back() {
    use crate::resync::tests::workload::{create_file, fallocate, write};
    const MIB: u64 = 1 << 20;
    let mut pair = Pair::new(1024);
    create_file(&pair.primary, "large").unwrap();
    let fill = |pair: &Pair, byte| {
        (0..24).for_each(|at| {
            write(&pair.primary, "large", at * MIB, &vec![byte; MIB as usize]).unwrap()
        })
    };
    fill(&pair, 1);
    fallocate(
        &pair.primary,
        "large",
        libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE,
        9 * MIB,
        2 * MIB,
    )
    .unwrap();
    pair.run_session(Plan::compare_everything(), &|| (), None)
        .unwrap();
    pair.disconnect_replicas();
    fill(&pair, 2);
    let snapshot = take_snapshot(&pair, u64::MAX);
    let before = copy_tree_to_temp_dir(&pair.secondary_root);
    pair.pipe.lag.store(4, SeqCst);
    let plan = pair.build_resync_plan();
    pair.run_session(plan, &|| (), Some(16)).unwrap_err();
    assert!(
        !diff_trees(before.path(), &pair.secondary_root).is_empty(),
        "the resync was interrupted before it changed anything"
    );
    pair.secondary.objects.set_snapshot_writer(None);
    drop(snapshot);
    roll_back(
        open_directory(&pair.secondary_root).as_fd(),
        &open_directory(&pair.secondary_root.join(META_DIR)),
    )
    .unwrap();
    let found = diff_trees(before.path(), &pair.secondary_root);
    assert!(found.is_empty(), "{found:?}");
}

/// Regression test: a file was removed during a resync while the snapshot held another link to it.
/// Its content stayed pending forever, and the session failed.
#[test]
fn file_removed_during_resync_is_not_left_pending() {
    use crate::resync::tests::workload::{create_file_with_content, mkdir, remove};
    let mut pair = Pair::new(1024);
    let old = pair.secondary_root.join("old");
    for dir in [&old, &pair.secondary_root.join("dir")] {
        std::fs::create_dir(dir).unwrap();
    }
    std::fs::write(old.join("file"), "old").unwrap();
    std::fs::hard_link(old.join("file"), pair.secondary_root.join("dir/file")).unwrap();
    mkdir(&pair.primary, "dir").unwrap();
    create_file_with_content(&pair.primary, "dir/file", b"new").unwrap();
    let _snapshot = take_snapshot(&pair, u64::MAX);
    let (replicated_dir, calls) = (pair.primary.clone(), std::cell::Cell::new(0));
    // The resync calls this after it has sent the entries of the root, and again after those of
    // the subdirectory.
    let between = || {
        calls.set(calls.get() + 1);
        if calls.get() == 2 {
            remove(&replicated_dir, "dir/file").unwrap();
        }
    };
    pair.run_session(Plan::compare_everything(), &between, None)
        .unwrap();
    pair.secondary.objects.set_snapshot_writer(None);
    assert!(calls.get() >= 2 && pair.diff_replicas().is_empty());
}

/// Regression test: a file that was changed under an excluded name kept its old content on the
/// secondary, if the resync had already compared or sent it.
#[test]
fn file_that_is_briefly_excluded_during_a_resync_is_sent_again() {
    use crate::resync::tests::workload::{create_file_with_content, rename, write};
    for (is_full, point) in [false, true]
        .into_iter()
        .flat_map(|is_full| (1..10).map(move |point| (is_full, point)))
    {
        let mut pair = Pair::with_exclusions(1024, &["/*.tmp"]);
        for name in ["first", "second"] {
            create_file_with_content(&pair.primary, name, &vec![1; 3 << 20]).unwrap();
        }
        pair.run_session(Plan::compare_everything(), &|| (), None)
            .unwrap();
        pair.disconnect_replicas();
        for name in ["first", "second"] {
            write(&pair.primary, name, 1 << 20, &vec![2; 2 << 20]).unwrap();
        }
        let _snapshot = take_snapshot(&pair, u64::MAX);
        let (replicated_dir, calls) = (pair.primary.clone(), std::cell::Cell::new(0));
        let between = || {
            if calls.replace(calls.get() + 1) == point {
                rename(&replicated_dir, "first", "first.tmp", 0).unwrap();
                write(&replicated_dir, "first.tmp", 0, b"changed").unwrap();
                rename(&replicated_dir, "first.tmp", "first", 0).unwrap();
            }
        };
        let plan = if is_full {
            Plan::compare_everything()
        } else {
            pair.build_resync_plan()
        };
        pair.run_session(plan, &between, None).unwrap();
        pair.secondary.objects.set_snapshot_writer(None);
        assert_eq!(pair.diff_replicas(), [""; 0], "{is_full}, {point}");
    }
}

/// Negative control: if the snapshot skips saving one object's old state, the rollback must differ
/// from the original tree in some random runs. Not in all, because that object may never change.
#[test]
fn checker_detects_skipped_snapshot_save() {
    let (mut tried, mut found) = (0, 0);
    for seed in 0..12 {
        let saves = run_random_changes_and_roll_back(seed, 0).saves;
        for number in [1, 2, 3, saves / 3, saves / 2, saves.saturating_sub(1)] {
            if number > 0 {
                tried += 1;
                found += usize::from(
                    !run_random_changes_and_roll_back(seed, number)
                        .differences
                        .is_empty(),
                );
            }
        }
    }
    assert!(
        found * 4 > tried,
        "only {found} of {tried} skipped saves were detected"
    );
}

/// An expendable snapshot that exceeds its size limit is abandoned permanently and its space is
/// freed. The resync still completes.
#[test]
fn resync_completes_after_snapshot_exceeds_size_limit() {
    let mut pair = Pair::new(1024);
    let primary = Workload::new(&pair.primary_root, 3);
    (0..60).for_each(|_| primary.run_random_op(&pair.primary));
    pair.run_session(Plan::compare_everything(), &|| (), None)
        .unwrap();
    pair.disconnect_replicas();
    (0..60).for_each(|_| primary.run_random_op(&pair.primary));
    let snapshot = take_snapshot(&pair, 2000);
    assert!(snapshot.make_expendable());
    let plan = pair.build_resync_plan();
    pair.run_session(plan, &|| (), None).unwrap();
    pair.disconnect_replicas();
    pair.assert_equal("after a resync that exceeded the snapshot budget");
    assert!(!snapshot.is_active());
    let meta_dir = open_directory(&pair.secondary_root.join(META_DIR));
    assert!(matches!(
        read_header(&meta_dir).unwrap().unwrap().stage,
        Stage::Abandoned(_)
    ));
    assert!(
        Snapshot::open(&meta_dir, BOOT, || Ok(()))
            .unwrap()
            .is_none()
    );
    let root = open_directory(&pair.secondary_root);
    assert!(roll_back(root.as_fd(), &meta_dir).is_err());
    assert!(
        std::fs::metadata(pair.secondary_root.join(META_DIR).join("consistent/log"))
            .unwrap()
            .len()
            <= 4096
    );
    discard_snapshot(&meta_dir).unwrap();
    delete_discarded_snapshot(&meta_dir).unwrap();
    assert!(read_header(&meta_dir).unwrap().is_none());
}

/// A snapshot that reaches its limit at any point stops the resync and can still be restored.
#[test]
fn snapshot_at_its_size_limit_remains_restorable() {
    let mut failures = 0;
    for seed in select_seeds(60) {
        let mut pair = Pair::new(1024);
        let primary = Workload::new(&pair.primary_root, seed);
        (0..60).for_each(|_| primary.run_random_op(&pair.primary));
        pair.run_session(Plan::compare_everything(), &|| (), None)
            .unwrap();
        pair.disconnect_replicas();
        (0..60).for_each(|_| primary.run_random_op(&pair.primary));
        let snapshot = take_snapshot(&pair, 4096 + Rng(seed).next_below(6000));
        let before = copy_tree_to_temp_dir(&pair.secondary_root);
        let plan = pair.build_resync_plan();
        // The simulated session panics if an operation fails.
        let session = std::panic::AssertUnwindSafe(|| pair.run_session(plan, &|| (), None));
        if std::panic::catch_unwind(session).is_err() {
            assert!(snapshot.failure().is_some(), "seed {seed}");
            failures += 1;
        }
        pair.secondary.objects.write_pending_mtimes(0);
        assert!(snapshot.is_active(), "seed {seed}");
        let meta_dir = open_directory(&pair.secondary_root.join(META_DIR));
        roll_back(open_directory(&pair.secondary_root).as_fd(), &meta_dir).unwrap();
        let differences = diff_trees(before.path(), &pair.secondary_root);
        clear_inode_flags_recursively(before.path());
        assert_eq!(differences, [""; 0], "seed {seed}");
    }
    assert!(failures > 0, "no snapshot reached its limit");
}

/// Regression test: the file counted as removed, and kept the changes of the resync.
#[test]
fn rollback_fails_until_an_unreadable_inode_is_repaired() {
    let temp = tempfile::tempdir().unwrap();
    let run = |script: &str| {
        let mut shell = Command::new("sh");
        shell.args(["-ec", script]).current_dir(temp.path());
        let output = shell.output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    let open = |path: &str| OwnedFd::from(std::fs::File::open(temp.path().join(path)).unwrap());
    crate::os::sys::run_in_private_mount_namespace(|| {
        run("mkdir mnt; mkfs.ext4 -q -b 4096 -e continue -O metadata_csum image 256M");
        run("mount -o loop image mnt; mkdir mnt/meta; touch mnt/file");
        prepare_snapshot(&open("mnt/meta"), build_undo_header(1 << 20)).unwrap();
        let snapshot = Snapshot::open(&open("mnt/meta"), BOOT, || Ok(()))
            .unwrap()
            .unwrap();
        SnapshotWriter::save_attributes(&*snapshot, open("mnt/file").as_fd()).unwrap();
        drop(snapshot);
        run("echo new > mnt/file; fsfreeze -f mnt; cp image bad || :; fsfreeze -u mnt");
        run("debugfs -w -R 'set_inode_field file checksum 1' bad; mount -o loop bad mnt");
        roll_back(open("mnt").as_fd(), &open("mnt/meta")).unwrap_err();
        run("fsfreeze -f mnt; cp bad repaired || :; fsfreeze -u mnt");
        run("e2fsck -fy repaired || :; mount -o loop repaired mnt; test -s mnt/file");
        roll_back(open("mnt").as_fd(), &open("mnt/meta")).unwrap();
        run("cmp mnt/file /dev/null");
    });
}
