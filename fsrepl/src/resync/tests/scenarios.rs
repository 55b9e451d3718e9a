//! Hand-written resync scenarios, each covering one behaviour.

use super::pair::{Pair, SessionStats};
use super::workload::{
    DEFAULT_ACL, NO_CHANGES, create_file, create_file_with_content, create_object, encode_acl,
    fallocate, link, lookup_path, mkdir, remove, rename, set_inode_flags, set_or_remove_xattr,
    setattr, write,
};
use crate::apply::SetAttrRequest;
use crate::op::kind;
use crate::resync::Plan;
use crate::resync::source::ResyncError;
use std::cell::Cell;
use std::fs;
use std::os::unix::fs::MetadataExt;

const SLOTS: usize = 1024;

fn run_resync_with_idle_application(pair: &mut Pair, plan: Plan) -> SessionStats {
    let stats = pair.run_session(plan, &|| (), None).unwrap();
    assert_eq!(stats.mismatches, 0);
    pair.disconnect_replicas();
    stats
}

/// Returns two equal replicas that have just been disconnected.
fn create_disconnected_pair(prepare: impl FnOnce(&Pair)) -> Pair {
    let mut pair = Pair::new(SLOTS);
    prepare(&pair);
    run_resync_with_idle_application(&mut pair, Plan::compare_everything());
    pair.assert_equal("after the first session");
    pair
}

/// Runs an incremental resync and asserts that the trees are equal.
fn resync_and_compare(pair: &mut Pair) -> SessionStats {
    let plan = pair.build_resync_plan();
    assert!(!plan.dirty.is_everything());
    let stats = run_resync_with_idle_application(pair, plan);
    pair.assert_equal("after the second session");
    stats
}

#[test]
fn rename_resends_no_content_or_entries() {
    let mut pair = create_disconnected_pair(|pair| {
        let v = &pair.primary;
        ["from", "to", "from/many", "a"]
            .iter()
            .for_each(|dir| mkdir(v, dir).unwrap());
        (0..600).for_each(|n| {
            create_file_with_content(v, &format!("from/many/file {n}"), b"something").unwrap()
        });
        create_file_with_content(v, "from/large", &vec![7; 20 << 20]).unwrap();
    });
    rename(&pair.primary, "from/many", "to/many", 0).unwrap();
    rename(&pair.primary, "from/large", "to/large", 0).unwrap();
    let stats = resync_and_compare(&mut pair);
    assert!(stats.content == 0 && stats.sent < 4096, "{stats:?}");
}

/// Without dirty directories, the resync sends no operation before its first query, so the
/// secondary must answer that query without waiting for an operation.
#[test]
fn resync_completes_when_only_file_content_is_dirty() {
    let mut pair = create_disconnected_pair(|pair| {
        create_file_with_content(&pair.primary, "slot", b"before").unwrap()
    });
    write(&pair.primary, "slot", 0, b"behind").unwrap();
    let stats = resync_and_compare(&mut pair);
    assert!(
        !stats.kinds.contains_key(&kind::SYNC_NAMES) && stats.queries > 0,
        "{stats:?}"
    );
}

#[test]
fn resync_sends_only_changed_blocks() {
    let mut pair = create_disconnected_pair(|pair| {
        create_file_with_content(&pair.primary, "large", &vec![7; 24 << 20]).unwrap();
        create_file_with_content(&pair.primary, "other", &vec![8; 1 << 20]).unwrap();
    });
    for at in [0, 100_000, 9 << 20, (9 << 20) + 70_000, (24 << 20) - 3] {
        write(&pair.primary, "large", at, b"new").unwrap();
    }
    let stats = resync_and_compare(&mut pair);
    assert_eq!(stats.content, 5 * 4096, "{stats:?}");
    // Appended data is sent too.
    write(&pair.primary, "large", 24 << 20, &[9; 5000]).unwrap();
    let stats = resync_and_compare(&mut pair);
    assert_eq!(stats.content, 5000, "{stats:?}");
}

#[test]
fn resync_cost_is_independent_of_tree_size() {
    let stats = [100, 2000].map(|files| {
        let mut pair = create_disconnected_pair(|pair| {
            (0..files / 50).for_each(|dir| mkdir(&pair.primary, &format!("dir {dir}")).unwrap());
            (0..files).for_each(|n| {
                create_file_with_content(
                    &pair.primary,
                    &format!("dir {}/file {n}", n / 50),
                    &[1; 3000],
                )
                .unwrap()
            });
        });
        write(&pair.primary, "dir 1/file 60", 100, b"new").unwrap();
        create_file_with_content(&pair.primary, "dir 0/born", b"new").unwrap();
        resync_and_compare(&mut pair)
    });
    assert_eq!(stats[0].kinds, stats[1].kinds);
    assert_eq!(stats[0].queries, stats[1].queries);
    // Larger IDs take a few more bytes to encode.
    assert!(stats[0].sent.abs_diff(stats[1].sent) < 64, "{stats:?}");
}

#[test]
fn swapped_and_cyclic_renames_are_resynced() {
    let mut pair = create_disconnected_pair(|pair| {
        let v = &pair.primary;
        for dir in ["a", "b", "c", "a/in a", "b/in b", "c/in c"] {
            mkdir(v, dir).unwrap();
        }
        create_file_with_content(v, "a/one", b"one").unwrap();
        create_file_with_content(v, "a/two", b"two").unwrap();
        create_file_with_content(v, "becomes a directory", b"").unwrap();
        mkdir(v, "becomes a file").unwrap();
        create_file_with_content(v, "becomes a file/gone", b"").unwrap();
        create_file_with_content(v, "shared", b"shared").unwrap();
        link(v, "shared", "a/shared").unwrap();
    });
    let v = pair.primary.clone();
    rename(&v, "a/one", "a/two", libc::RENAME_EXCHANGE).unwrap();
    // Rotate a → b → c → a, then nest the directories in one another.
    rename(&v, "a", "x", 0).unwrap();
    rename(&v, "c", "a", 0).unwrap();
    rename(&v, "b", "c", 0).unwrap();
    rename(&v, "x", "c/in b/b", 0).unwrap();
    rename(&v, "a", "c/in b/b/in a/a", 0).unwrap();
    remove(&v, "becomes a directory").unwrap();
    mkdir(&v, "becomes a directory").unwrap();
    create_file_with_content(&v, "becomes a directory/new", b"new").unwrap();
    remove(&v, "becomes a file/gone").unwrap();
    remove(&v, "becomes a file").unwrap();
    create_object(&v, "becomes a file", libc::S_IFIFO | 0o600, None).unwrap();
    remove(&v, "shared").unwrap();
    link(&v, "c/in b/b/shared", "becomes a directory/shared").unwrap();
    link(&v, "becomes a directory/new", "new").unwrap();
    drop(v);
    let stats = resync_and_compare(&mut pair);
    assert_eq!(stats.content, 3, "only new content is sent: {stats:?}");
}

#[test]
fn inverted_directory_nesting_is_resynced() {
    // Each directory must leave its ancestor before it can become that ancestor's parent.
    let mut pair = create_disconnected_pair(|pair| {
        ["a", "a/b", "a/b/c"]
            .iter()
            .for_each(|dir| mkdir(&pair.primary, dir).unwrap());
        create_file_with_content(&pair.primary, "a/b/c/file", b"file").unwrap();
    });
    rename(&pair.primary, "a/b/c", "c", 0).unwrap();
    rename(&pair.primary, "a/b", "c/b", 0).unwrap();
    rename(&pair.primary, "a", "c/b/a", 0).unwrap();
    assert_eq!(resync_and_compare(&mut pair).content, 0);
}

#[test]
fn directory_moves_into_its_former_child_during_resync() {
    // During the resync, `x` is moved from the root into `y`. Both the root and `y` are in sync,
    // but on the secondary `y` is still inside `x`.
    let mut pair = create_disconnected_pair(|pair| {
        ["first", "x", "x/y", "z"]
            .iter()
            .for_each(|dir| mkdir(&pair.primary, dir).unwrap());
    });
    rename(&pair.primary, "x/y", "z/y", 0).unwrap();
    create_file(&pair.primary, "first/file").unwrap();
    let (plan, volume, moved) = (
        pair.build_resync_plan(),
        pair.primary.clone(),
        Cell::new(false),
    );
    let between = || {
        if !moved.replace(true) {
            rename(&volume, "x", "z/y/x", 0).unwrap();
        }
    };
    let stats = pair.run_session(plan, &between, None).unwrap();
    pair.disconnect_replicas();
    assert!(
        moved.get() && stats.mismatches == 0 && stats.kinds.contains_key(&kind::RENAME),
        "{stats:?}"
    );
    pair.assert_equal("after the session");
}

/// Returns a pair whose secondary has lost a directory that neither activity log marks as dirty.
fn create_pair_with_dir_missing_on_secondary() -> Pair {
    let pair = create_disconnected_pair(|pair| {
        ["known", "known/below", "known/below/deep"]
            .iter()
            .for_each(|dir| mkdir(&pair.primary, dir).unwrap());
        for name in ["known/a", "known/below/b", "known/below/deep/c"] {
            create_file_with_content(&pair.primary, name, &[3; 10_000]).unwrap();
        }
        create_file_with_content(&pair.primary, "file", b"file").unwrap();
    });
    fs::remove_dir_all(pair.secondary_root.join("known")).unwrap();
    create_file(&pair.primary, "new").unwrap();
    pair
}

#[test]
fn files_lost_on_secondary_are_resent_in_full() {
    let mut pair = create_pair_with_dir_missing_on_secondary();
    let stats = resync_and_compare(&mut pair);
    assert_eq!(stats.content, 30_000, "{stats:?}");
}

#[test]
fn changing_files_lost_on_secondary_does_not_abort_resync() {
    let mut pair = create_pair_with_dir_missing_on_secondary();
    let (plan, volume, step) = (pair.build_resync_plan(), pair.primary.clone(), Cell::new(0));
    let between = || {
        step.set(step.get() + 1);
        if step.get() == 1 {
            remove(&volume, "known/a").unwrap();
            rename(&volume, "known/below/b", "b", 0).unwrap();
            write(&volume, "known/below/deep/c", 5000, b"live").unwrap();
            set_or_remove_xattr(&volume, "known/below", "user.one", Some(b"live")).unwrap();
            create_file_with_content(&volume, "known/below/new", b"live").unwrap();
            link(&volume, "known/below/deep/c", "known/c").unwrap();
        }
    };
    let stats = pair.run_session(plan, &between, None).unwrap();
    pair.disconnect_replicas();
    assert!(step.get() > 0 && stats.mismatches > 0, "{stats:?}");
    pair.assert_equal("after the session");
}

#[test]
fn files_lost_on_secondary_are_resent_after_interrupted_resync() {
    for cut in 2..12 {
        let mut pair = create_pair_with_dir_missing_on_secondary();
        let plan = pair.build_resync_plan();
        let outcome = pair.run_session(plan, &|| (), Some(cut));
        assert!(
            matches!(outcome, Err(ResyncError::Connection | ResyncError::Bulk(_))),
            "{cut}"
        );
        resync_and_compare(&mut pair);
    }
}

#[test]
fn changes_on_the_secondary_are_reverted() {
    let mut pair = create_disconnected_pair(|pair| {
        ["a", "b", "a/inner"]
            .iter()
            .for_each(|dir| mkdir(&pair.primary, dir).unwrap());
        create_file_with_content(&pair.primary, "a/file", &[1; 50_000]).unwrap();
        create_file_with_content(&pair.primary, "a/inner/moved", &[2; 50_000]).unwrap();
        create_file_with_content(&pair.primary, "b/removed", &[3; 50_000]).unwrap();
    });
    let secondary = pair.secondary.clone();
    mkdir(&secondary, "a/surplus").unwrap();
    create_file_with_content(&secondary, "a/surplus/file", b"surplus").unwrap();
    rename(&secondary, "a/inner/moved", "a/surplus/moved", 0).unwrap();
    rename(&secondary, "a/inner", "a/surplus/inner", 0).unwrap();
    remove(&secondary, "b/removed").unwrap();
    write(&secondary, "a/file", 20_000, b"surplus").unwrap();
    setattr(
        &secondary,
        "a/file",
        SetAttrRequest {
            size: Some(30_000),
            ..NO_CHANGES
        },
    )
    .unwrap();
    drop(secondary);
    pair.forget_secondary_ids();
    let stats = resync_and_compare(&mut pair);
    // One 4 KiB block, the tail of the file, and the removed file.
    assert_eq!(
        stats.content,
        4096 + (50_000 - 30_000 / 4096 * 4096) + 50_000,
        "{stats:?}"
    );
}

#[test]
fn untracked_change_needs_a_full_comparison() {
    let mut pair = create_disconnected_pair(|pair| {
        create_file_with_content(&pair.primary, "file", &[1; 10_000]).unwrap();
        create_file_with_content(&pair.primary, "other", b"other").unwrap();
    });
    let path = pair.primary_root.join("file");
    let before = fs::metadata(&path).unwrap().modified().unwrap();
    fs::write(&path, [2; 10_000]).unwrap();
    fs::File::options()
        .write(true)
        .open(&path)
        .unwrap()
        .set_modified(before)
        .unwrap();
    create_file(&pair.primary, "new").unwrap();
    let plan = pair.build_resync_plan();
    run_resync_with_idle_application(&mut pair, plan);
    assert_eq!(pair.diff_replicas().len(), 1, "{:?}", pair.diff_replicas());
    // Size and modification time are equal, so only a content comparison finds the change.
    let mut plan = Plan::compare_everything();
    plan.hash = false;
    assert_eq!(run_resync_with_idle_application(&mut pair, plan).content, 0);
    assert_eq!(pair.diff_replicas().len(), 1);
    assert_eq!(
        run_resync_with_idle_application(&mut pair, Plan::compare_everything()).content,
        10_000
    );
    pair.assert_equal("after a full comparison");
}

#[test]
fn resync_preserves_holes() {
    let sparse = 64 << 20;
    let mut pair = create_disconnected_pair(|pair| {
        create_file(&pair.primary, "sparse").unwrap();
        setattr(
            &pair.primary,
            "sparse",
            SetAttrRequest {
                size: Some(sparse),
                ..NO_CHANGES
            },
        )
        .unwrap();
        write(&pair.primary, "sparse", 30 << 20, &[1; 100_000]).unwrap();
        create_file_with_content(&pair.primary, "dense", &vec![5; 3 << 20]).unwrap();
    });
    let same = |pair: &Pair| {
        for name in ["sparse", "dense"] {
            let blocks = [&pair.primary_root, &pair.secondary_root]
                .map(|root| fs::metadata(root.join(name)).unwrap().blocks());
            assert_eq!(blocks[0], blocks[1], "{name}");
        }
    };
    pair.assert_equal("first");
    same(&pair);
    fallocate(
        &pair.primary,
        "dense",
        libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE,
        1 << 20,
        1 << 20,
    )
    .unwrap();
    write(&pair.primary, "sparse", 50 << 20, b"here").unwrap();
    let stats = resync_and_compare(&mut pair);
    assert!(stats.content <= 4096, "{stats:?}");
    same(&pair);
}

/// After a long run of differing blocks, data is sent without comparison. Equal blocks and holes in
/// that range must still come out right.
#[test]
fn mostly_changed_file_needs_few_queries() {
    const MIB: usize = 1 << 20;
    let (size, changed) = (160 * MIB, 120 * MIB);
    let mut pair = create_disconnected_pair(|pair| {
        create_file(&pair.primary, "dense").unwrap();
        (0..size / MIB).for_each(|number| {
            write(&pair.primary, "dense", (number * MIB) as u64, &vec![1; MIB]).unwrap()
        });
    });
    (0..changed / MIB).for_each(|number| {
        write(&pair.primary, "dense", (number * MIB) as u64, &vec![2; MIB]).unwrap()
    });
    let punch = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
    for at in [50, 75, 118, 140] {
        fallocate(&pair.primary, "dense", punch, (at * MIB) as u64, MIB as u64).unwrap();
    }
    // Mark the rest of the file as dirty too.
    (changed / MIB..size / MIB)
        .step_by(4)
        .for_each(|number| write(&pair.primary, "dense", (number * MIB) as u64, b"\x01").unwrap());
    let stats = resync_and_compare(&mut pair);
    assert!(stats.content <= size as u64, "{stats:?}");
    assert!(stats.queries < 40, "{stats:?}");
}

#[test]
fn file_immutable_only_on_secondary_is_resynced() {
    use crate::os::inode_flags;
    let mut pair = create_disconnected_pair(|pair| {
        mkdir(&pair.primary, "dir").unwrap();
        create_file_with_content(&pair.primary, "dir/file", &[1; 10_000]).unwrap();
        create_file_with_content(&pair.primary, "dir/other", &[1; 10_000]).unwrap();
    });
    for name in ["dir/file", "dir/other", "dir"] {
        let id = lookup_path(&pair.secondary, name).unwrap();
        let live = pair.secondary.objects.get_or_open(id).unwrap();
        let mut data = vec![0; 8];
        data[..4].copy_from_slice(&inode_flags::LOCKING.to_ne_bytes());
        pair.secondary.get_or_set_inode_flags(
            super::workload::ROOT,
            id,
            crate::os::sys::SET_FLAGS,
            data,
            |result| drop(result.unwrap()),
        );
        drop(live);
    }
    write(&pair.primary, "dir/file", 5000, b"new").unwrap();
    rename(&pair.primary, "dir/other", "other", 0).unwrap();
    resync_and_compare(&mut pair);
}

/// An entry that is immutable only on the secondary, and whose attributes have not been sent, must
/// still be removed. Otherwise its replacement and everything below it would be missing.
#[test]
fn unlink_during_resync_removes_entry_immutable_on_secondary() {
    use crate::os::inode_flags;
    let mut pair = create_disconnected_pair(|pair| {
        ["dir", "dir/inner"]
            .iter()
            .for_each(|dir| mkdir(&pair.primary, dir).unwrap());
        create_file_with_content(&pair.primary, "dir/file", b"file").unwrap();
        create_file_with_content(&pair.primary, "other", b"other").unwrap();
    });
    for plan in [None, Some(Plan::compare_everything())] {
        for name in ["dir/file", "dir/inner"] {
            // Set the flags out of band, so that nothing is marked as dirty.
            let live = pair
                .secondary
                .objects
                .get_or_open(lookup_path(&pair.secondary, name).unwrap())
                .unwrap();
            assert!(inode_flags::set_flags(&live, inode_flags::LOCKING));
            pair.secondary.objects.close_cached_descriptor(live.id);
        }
        write(&pair.primary, "other", 0, b"OTHER").unwrap();
        let (plan, volume, step) = (
            plan.unwrap_or_else(|| pair.build_resync_plan()),
            pair.primary.clone(),
            Cell::new(0),
        );
        let session = |id| {
            volume
                .objects
                .table
                .with_entry(id, |entry| entry.names_epoch)
        };
        let dir = lookup_path(&volume, "dir").unwrap();
        let between = || {
            if session(dir) == session(crate::id::ObjectId::ROOT) && step.replace(1) == 0 {
                remove(&volume, "dir/file").unwrap();
                remove(&volume, "dir/inner").unwrap();
                mkdir(&volume, "dir/inner").unwrap();
                create_file_with_content(&volume, "dir/inner/new", b"new").unwrap();
                remove(&volume, "dir/inner/new").unwrap();
                create_file_with_content(&volume, "dir/file", b"again").unwrap();
            }
        };
        let stats = pair.run_session(plan, &between, None).unwrap();
        pair.disconnect_replicas();
        assert!(step.get() > 0 && stats.mismatches == 0, "{stats:?}");
        pair.assert_equal("after the session");
    }
}

/// Regression test from the power-cut tests: a directory's entries are in sync from the start, but
/// its default ACL is not. Objects created in it during the resync inherit a different ACL on the
/// secondary.
#[test]
fn resync_corrects_acl_inherited_from_outdated_directory() {
    let mut pair = create_disconnected_pair(|pair| {
        // This file is resynced first, so the directory's default ACL is still outdated on the
        // secondary when the application continues.
        create_file_with_content(&pair.primary, "other", b"other").unwrap();
        mkdir(&pair.primary, "dir").unwrap();
        set_or_remove_xattr(&pair.primary, "dir", DEFAULT_ACL, Some(&encode_acl(1))).unwrap();
    });
    set_or_remove_xattr(&pair.secondary, "dir", DEFAULT_ACL, Some(&encode_acl(2))).unwrap();
    write(&pair.primary, "other", 0, b"OTHER").unwrap();
    let (plan, volume, step) = (pair.build_resync_plan(), pair.primary.clone(), Cell::new(0));
    let between = || {
        if step.replace(1) == 0 {
            mkdir(&volume, "dir/inner").unwrap();
            create_file_with_content(&volume, "dir/inner/deep", b"deep").unwrap();
            create_file_with_content(&volume, "dir/file", b"file").unwrap();
        }
    };
    let stats = pair.run_session(plan, &between, None).unwrap();
    pair.disconnect_replicas();
    assert!(
        step.get() > 0 && stats.mismatches == 0 && !stats.kinds.contains_key(&kind::SYNC_NAMES),
        "{stats:?}"
    );
    pair.assert_equal("after the session");
}

/// Regression test for a case that caused a full comparison in the power-cut tests.
///
/// A resync cleared the previous primary's dirty regions, and the new primary lost power before its
/// first checkpoint raised the ID high-water mark. The secondary lacks the IDs above that mark, so
/// such files can be matched only by name. Their directory must therefore be listed although it is
/// not dirty.
#[test]
fn resync_lists_unchanged_directory_if_secondary_lacks_a_file_id() {
    let mut pair = create_disconnected_pair(|pair| {
        mkdir(&pair.primary, "dir").unwrap();
        create_file_with_content(&pair.primary, "dir/file", b"file").unwrap();
    });
    pair.id_high_water = lookup_path(&pair.primary, "dir").unwrap();
    pair.forget_secondary_ids();
    write(&pair.primary, "dir/file", 0, b"FILE").unwrap();
    resync_and_compare(&mut pair);
}

/// A file cannot be created in a directory that is immutable on the secondary, and is then renamed
/// over another file. A second rename must not move the secondary's old file in its place.
#[test]
fn rename_during_resync_does_not_move_secondarys_outdated_file() {
    use crate::os::inode_flags::LOCKING;
    let mut pair = create_disconnected_pair(|pair| {
        create_file_with_content(&pair.primary, "other", b"other").unwrap();
        ["from", "to"]
            .iter()
            .for_each(|dir| mkdir(&pair.primary, dir).unwrap());
        create_file_with_content(&pair.primary, "from/name", b"old").unwrap();
    });
    set_inode_flags(&pair.secondary, "from", LOCKING).unwrap();
    write(&pair.primary, "other", 0, b"OTHER").unwrap();
    let (plan, volume, step) = (pair.build_resync_plan(), pair.primary.clone(), Cell::new(0));
    let between = || {
        if step.replace(1) == 0 {
            create_file(&volume, "from/new").unwrap();
            rename(&volume, "from/new", "from/name", 0).unwrap();
            rename(&volume, "from/name", "to/name", 0).unwrap();
        }
    };
    pair.run_session(plan, &between, None).unwrap();
    pair.disconnect_replicas();
    assert!(step.get() > 0);
    pair.assert_equal("after the session");
}

/// Regression test: a file with several links is queued once per link. Its data was shifted during
/// the first pass, which then completed the second pass prematurely, so that a range was never
/// sent.
#[test]
fn hard_linked_file_converges_if_data_shifts_during_resync() {
    const BLOCK: u64 = 4096;
    for (at, shifts) in (0..80).map(|n| (n / 2, n % 2 == 0)) {
        let mut pair = create_disconnected_pair(|pair| {
            create_file_with_content(&pair.primary, "a", &[1; 100]).unwrap();
            write(&pair.primary, "a", 632 * BLOCK, &vec![2; 160_000]).unwrap();
            ["b", "c"]
                .iter()
                .for_each(|name| link(&pair.primary, "a", name).unwrap());
        });
        fallocate(
            &pair.primary,
            "a",
            libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE,
            632 * BLOCK,
            8 * BLOCK,
        )
        .unwrap();
        write(&pair.primary, "a", 650 * BLOCK, &[3; 9000]).unwrap();
        let volume = pair.primary.clone();
        let step = Cell::new(0);
        let between = || match step.replace(step.get() + 1) == at {
            true if shifts => fallocate(
                &volume,
                "a",
                libc::FALLOC_FL_COLLAPSE_RANGE,
                24 * BLOCK,
                5 * BLOCK,
            )
            .unwrap(),
            true => write(&volume, "a", 645 * BLOCK, &[4; 5000]).unwrap(),
            false => {}
        };
        let plan = Plan {
            hash: true,
            ..Plan::compare_everything()
        };
        pair.run_session(plan, &between, None).unwrap();
        pair.disconnect_replicas();
        pair.assert_equal(&format!("changed at step {at}, shifted: {shifts}"));
    }
}

/// Regression test: a large file is truncated at the resync's position and then grows beyond the
/// queried range. The cursor skipped the gap, so data written into it was never sent.
#[test]
fn file_truncated_and_extended_during_resync_converges() {
    const MIB: u64 = 1 << 20;
    let mut pair = create_disconnected_pair(|pair| {
        create_file(&pair.primary, "large").unwrap();
        (0..24).for_each(|at| {
            write(
                &pair.primary,
                "large",
                at * MIB,
                &vec![at as u8 + 1; MIB as usize],
            )
            .unwrap()
        });
    });
    let (volume, step) = (pair.primary.clone(), Cell::new(0));
    let id = lookup_path(&volume, "large").unwrap();
    let size = |mib: u64| {
        setattr(
            &volume,
            "large",
            SetAttrRequest {
                size: Some(mib * MIB),
                ..NO_CHANGES
            },
        )
        .unwrap()
    };
    let between = || match (
        step.get(),
        volume.cursors.get(id).unwrap_or_default().offset / MIB,
    ) {
        (0, 9) => {
            size(10);
            step.set(1);
        }
        (1, 10) => {
            write(&volume, "large", 12 * MIB, b"new").unwrap();
            size(24);
            step.set(2);
        }
        _ => {}
    };
    pair.run_session(Plan::compare_everything(), &between, None)
        .unwrap();
    pair.disconnect_replicas();
    assert_eq!(step.get(), 2);
    pair.assert_equal("after the session");
}

/// Regression test: a file that had grown was sent before others released their space.
#[test]
fn space_is_released_before_any_content_is_sent() {
    for is_full_comparison in [false, true] {
        let mut pair = create_disconnected_pair(|pair| {
            create_file(&pair.primary, "grown").unwrap();
            for name in ["truncated", "punched"] {
                create_file_with_content(&pair.primary, name, &vec![7; 2 << 20]).unwrap();
            }
        });
        write(&pair.primary, "grown", 0, &vec![8; 1 << 20]).unwrap();
        write(&pair.primary, "truncated", 0, b"new").unwrap();
        let shrink = SetAttrRequest {
            size: Some(10),
            ..NO_CHANGES
        };
        setattr(&pair.primary, "truncated", shrink).unwrap();
        let punch = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
        fallocate(&pair.primary, "punched", punch, 4096, (2 << 20) - 8192).unwrap();

        let mut plan = pair.build_resync_plan();
        if is_full_comparison {
            plan = Plan::compare_everything();
            plan.hash = false;
        }
        let root = pair.secondary_root.clone();
        let stat = |name: &str| fs::metadata(root.join(name)).unwrap();
        let check = || {
            if stat("grown").len() > 0 {
                assert_eq!(stat("truncated").len(), 10);
                assert!(stat("punched").blocks() * 512 < 1 << 20);
            }
        };
        pair.releases_space_first = true;
        let stats = pair.run_session(plan, &check, None).unwrap();
        assert_eq!(stats.kinds[&kind::SYNC_TRIM], 3);
        pair.disconnect_replicas();
        pair.assert_equal("after trimming");
    }
}

/// Regression test: on ext4, a value that had grown did not fit next to the old value of one that
/// had shrunk, so every resync failed.
#[test]
fn extended_attributes_that_traded_their_space_are_resynced() {
    // One file for each order in which the file system may list the attributes.
    const FILES: [(&str, &str, &str); 2] = [("x", "user.a", "user.b"), ("y", "user.b", "user.a")];
    fn set(pair: &Pair, file: &str, name: &str, length: usize) {
        let value = vec![1_u8; length];
        set_or_remove_xattr(&pair.primary, file, name, Some(value.as_slice())).unwrap();
    }
    let mut pair = create_disconnected_pair(|pair| {
        for (file, shrinking, growing) in FILES {
            create_file(&pair.primary, file).unwrap();
            set(pair, file, shrinking, 3000);
            set(pair, file, growing, 200);
        }
    });
    for (file, shrinking, growing) in FILES {
        set(&pair, file, shrinking, 200);
        set(&pair, file, growing, 3000);
    }
    resync_and_compare(&mut pair);
}
