//! Renames and links between excluded and replicated names.

use super::pair::Pair;
use super::workload::{
    create_file, create_file_with_content, link, lookup_path, mkdir, remove, rename,
    set_inode_flags, set_or_remove_xattr, write,
};
use crate::limits::MAX_STAGED_RENAME_BYTES;
use crate::op::kind;
use crate::resync::Plan;

/// Returns an in-sync pair that excludes temporary files and the contents of `cache`.
fn create_in_sync_pair(prepare: impl FnOnce(&Pair)) -> Pair {
    let mut pair = Pair::with_exclusions(1024, &["/**/*.tmp", "/cache/**"]);
    prepare(&pair);
    pair.run_session(Plan::compare_everything(), &|| (), None)
        .unwrap();
    pair
}

/// Asserts that the trees are equal and that no resync was needed.
fn assert_equal_without_resync(pair: &Pair, context: &str) {
    assert!(
        !pair.take_secondary_disconnected_flag(),
        "{context}: a resync was needed"
    );
    pair.disconnect_replicas();
    pair.assert_equal(context);
}

/// Asserts that the secondary was disconnected and that an incremental resync makes the trees
/// equal.
fn assert_equal_after_resync(pair: &mut Pair, context: &str) {
    assert!(
        pair.take_secondary_disconnected_flag(),
        "{context}: the secondary was not disconnected"
    );
    let plan = pair.build_resync_plan();
    assert!(!plan.dirty.is_everything(), "{context}");
    pair.run_session(plan, &|| (), None).unwrap();
    pair.disconnect_replicas();
    pair.assert_equal(context);
}

/// Regression test: a rename from an excluded name to a replicated one failed with `EXDEV`, which
/// no program expects within one directory.
#[test]
fn rename_from_excluded_name_replicates_the_file() {
    let pair =
        create_in_sync_pair(|pair| create_file_with_content(&pair.primary, "x", b"old").unwrap());
    let v = &pair.primary;
    create_file_with_content(v, "x.tmp", &vec![7; 3 << 20]).unwrap();
    set_or_remove_xattr(v, "x.tmp", "user.one", Some(b"value")).unwrap();
    set_inode_flags(v, "x.tmp", 0x40).unwrap();
    rename(v, "x.tmp", "x", 0).unwrap();
    write(v, "x", 5, b"and then").unwrap();
    // A target name that does not exist yet, and an object that is not a regular file.
    create_file_with_content(v, "new.tmp", b"new").unwrap();
    rename(v, "new.tmp", "new", libc::RENAME_NOREPLACE).unwrap();
    super::workload::create_object(v, "link.tmp", libc::S_IFLNK | 0o777, Some("x")).unwrap();
    rename(v, "link.tmp", "link", 0).unwrap();
    assert_equal_without_resync(&pair, "saved");
}

#[test]
fn rename_exchange_with_excluded_name_is_replicated() {
    let pair =
        create_in_sync_pair(|pair| create_file_with_content(&pair.primary, "x", b"old").unwrap());
    let v = &pair.primary;
    create_file_with_content(v, "x.tmp", b"new").unwrap();
    rename(v, "x.tmp", "x", libc::RENAME_EXCHANGE).unwrap();
    write(v, "x.tmp", 0, b"excluded file data").unwrap();
    rename(v, "x", "x.tmp", libc::RENAME_EXCHANGE).unwrap();
    write(v, "x", 0, b"here").unwrap();
    assert_equal_without_resync(&pair, "exchanged");
}

/// Mimics mail delivery: write a temporary file, link it, and remove the first name.
#[test]
fn hard_linked_file_is_replicated_while_any_of_its_names_is_not_excluded() {
    let pair = create_in_sync_pair(|_| ());
    let v = &pair.primary;
    create_file_with_content(v, "mail.tmp", b"mail").unwrap();
    link(v, "mail.tmp", "mail").unwrap();
    remove(v, "mail.tmp").unwrap();
    write(v, "mail", 4, b" arrived").unwrap();
    link(v, "mail", "copy.tmp").unwrap();
    write(v, "copy.tmp", 0, b"MAIL").unwrap();
    remove(v, "mail").unwrap();
    write(v, "copy.tmp", 0, b"excluded file data").unwrap();
    link(v, "copy.tmp", "again").unwrap();
    rename(v, "copy.tmp", "third", 0).unwrap();
    write(v, "third", 0, b"both").unwrap();
    assert_equal_without_resync(&pair, "linked");
}

#[test]
fn rename_to_excluded_name_removes_file_on_secondary() {
    let pair = create_in_sync_pair(|pair| {
        create_file_with_content(&pair.primary, "x", b"old").unwrap();
        mkdir(&pair.primary, "cache").unwrap();
    });
    rename(&pair.primary, "x", "cache/x", 0).unwrap();
    write(&pair.primary, "cache/x", 0, b"excluded file data").unwrap();
    assert_equal_without_resync(&pair, "left");
    assert!(
        !pair.secondary_root.join("x").exists() && !pair.secondary_root.join("cache/x").exists()
    );
}

/// Regression test: the directory's files were never replicated, although both nodes reported
/// `uptodate`.
#[test]
fn renaming_excluded_directory_replicates_its_contents() {
    let mut pair = create_in_sync_pair(|pair| {
        let v = &pair.primary;
        ["cache", "cache/deep"]
            .iter()
            .for_each(|dir| mkdir(v, dir).unwrap());
        create_file_with_content(v, "cache/deep/file", b"content").unwrap();
        create_file_with_content(v, "cache/large", &vec![7; 5 << 20]).unwrap();
    });
    let v = pair.primary.clone();
    rename(&v, "cache", "data", 0).unwrap();
    write(&v, "data/deep/file", 0, b"CON").unwrap();
    create_file(&v, "data/deep/new").unwrap();
    assert_equal_after_resync(&mut pair, "cache became data");
    assert!(pair.secondary_root.join("data/deep/new").exists());
    // Rename it back, after a resync has brought the pair in sync again.
    pair.run_session(pair.build_resync_plan(), &|| (), None)
        .unwrap();
    rename(&v, "data", "cache", 0).unwrap();
    write(&v, "cache/deep/file", 0, b"excluded file data").unwrap();
    assert_equal_after_resync(&mut pair, "data became cache");
    // The secondary's old copy of the directory is still there, but it is stale.
    pair.run_session(pair.build_resync_plan(), &|| (), None)
        .unwrap();
    rename(&v, "cache", "data", 0).unwrap();
    assert_equal_after_resync(&mut pair, "cache became data again");
}

/// Regression test: the directory was not empty on the secondary, which closed the session and
/// caused a full comparison.
#[test]
fn directory_with_excluded_entries_can_be_removed_and_replaced() {
    let mut pair = create_in_sync_pair(|pair| {
        ["data", "other", "new"]
            .iter()
            .for_each(|dir| mkdir(&pair.primary, dir).unwrap());
        create_file_with_content(&pair.primary, "data/file", b"content").unwrap();
    });
    std::fs::write(
        pair.secondary_root.join("other/mine.tmp"),
        "of the time when this node led",
    )
    .unwrap();
    std::fs::write(pair.secondary_root.join("new/mine.tmp"), "the same").unwrap();
    let v = pair.primary.clone();
    remove(&v, "other").unwrap();
    mkdir(&v, "empty").unwrap();
    rename(&v, "empty", "new", 0).unwrap();
    rename(&v, "data", "cache", 0).unwrap();
    assert!(pair.take_secondary_disconnected_flag());
    pair.run_session(pair.build_resync_plan(), &|| (), None)
        .unwrap();
    remove(&v, "cache/file").unwrap();
    remove(&v, "cache").unwrap();
    assert_equal_without_resync(&pair, "removed");
}

#[test]
fn renaming_excluded_tree_or_large_file_to_replicated_name_needs_resync() {
    let mut pair = create_in_sync_pair(|_| ());
    let v = pair.primary.clone();
    mkdir(&v, "tree.tmp").unwrap();
    create_file_with_content(&v, "tree.tmp/file", b"content").unwrap();
    rename(&v, "tree.tmp", "tree", 0).unwrap();
    assert_equal_after_resync(&mut pair, "a tree");
    pair.run_session(pair.build_resync_plan(), &|| (), None)
        .unwrap();
    let large = create_file(&v, "large.tmp").unwrap();
    super::workload::setattr(
        &v,
        "large.tmp",
        crate::apply::SetAttrRequest {
            size: Some(MAX_STAGED_RENAME_BYTES + 1),
            ..super::workload::NO_CHANGES
        },
    )
    .unwrap();
    write(&v, "large.tmp", 9 << 20, b"content").unwrap();
    rename(&v, "large.tmp", "large", 0).unwrap();
    assert_eq!(lookup_path(&v, "large"), Ok(large));
    assert_equal_after_resync(&mut pair, "a large file");
}

/// The resync has already passed the directory and considers it in sync.
#[test]
fn rename_from_excluded_name_during_resync_is_replicated() {
    let mut pair = create_in_sync_pair(|pair| {
        create_file_with_content(&pair.primary, "x", b"old").unwrap();
        create_file_with_content(&pair.primary, "y", b"other").unwrap();
        create_file_with_content(&pair.primary, "x.tmp", &vec![7; 300_000]).unwrap();
    });
    pair.disconnect_replicas();
    write(&pair.primary, "y", 0, b"behind").unwrap();
    let v = pair.primary.clone();
    let saved = std::cell::Cell::new(false);
    let between = || {
        if !saved.replace(true) {
            rename(&v, "x.tmp", "x", 0).unwrap();
        }
    };
    let stats = pair
        .run_session(pair.build_resync_plan(), &between, None)
        .unwrap();
    assert!(
        saved.get() && stats.kinds.contains_key(&kind::PLACE),
        "{stats:?}"
    );
    assert_equal_without_resync(&pair, "saved during a resync");
}
