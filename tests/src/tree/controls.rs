//! Negative controls for the tree comparison. It must detect every kind of difference, and none in
//! an exact copy.

#![allow(clippy::unwrap_used)] // Tests fail by panicking.

use super::{Ignore, list_tree_differences};
use crate::files::create_varied_tree;
use crate::lab::Lab;
use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, chown, lchown, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

fn create_identical_trees(name: &str) -> (std::sync::Arc<Lab>, PathBuf, PathBuf) {
    testbed::require_root();
    let lab = Lab::new(name);
    let (left, right) = (lab.dir.join("left"), lab.dir.join("right"));
    fs::create_dir(&left).unwrap();
    create_varied_tree(&left);
    assert_command_succeeds(Command::new("cp").arg("-a").arg(&left).arg(&right));
    (lab, left, right)
}

fn assert_command_succeeds(command: &mut Command) {
    assert!(command.status().unwrap().success(), "{command:?}");
}

#[test]
fn exact_copy_has_no_differences() {
    let (_lab, left, right) = create_identical_trees("equal");
    fs::create_dir(right.join(".understudy")).unwrap();
    copy_mtime(&left, &right);
    assert_eq!(
        list_tree_differences(&left, &right, &Ignore::default()),
        [""; 0]
    );
}

fn copy_mtime(from: &Path, to: &Path) {
    let time = fs::metadata(from).unwrap().modified().unwrap();
    fs::File::open(to).unwrap().set_modified(time).unwrap();
}

/// Applies `change` to the copy, and asserts that a difference for `name` contains `expected`.
fn assert_difference_detected(name: &str, expected: &str, change: impl Fn(&Path)) {
    let (_lab, left, right) =
        create_identical_trees(&format!("control-{}", expected.replace(' ', "-")));
    change(&right);
    let diffs = list_tree_differences(&left, &right, &Ignore::default());
    let hit = diffs
        .iter()
        .any(|line| line.starts_with(&format!("{name}: ")) && line.contains(expected));
    assert!(hit, "`{expected}` of {name} was not found in {diffs:?}");
}

#[test]
fn differing_file_names_are_detected() {
    assert_difference_detected("new", "only on the right", |root| {
        fs::write(root.join("new"), "").unwrap()
    });
    assert_difference_detected("deep/er/file", "only on the left", |root| {
        fs::remove_file(root.join("deep/er/file")).unwrap()
    });
    assert_difference_detected(".understudy-not", "only on the right", |root| {
        fs::write(root.join(".understudy-not"), "").unwrap()
    });
    assert_difference_detected("deep/.understudy", "only on the right", |root| {
        fs::write(root.join("deep/.understudy"), "").unwrap()
    });
}

#[test]
fn types_and_devices_are_compared() {
    assert_difference_detected("fifo", "type", |root| {
        fs::remove_file(root.join("fifo")).unwrap();
        fs::write(root.join("fifo"), "").unwrap();
    });
    assert_difference_detected("null", "device", |root| {
        fs::remove_file(root.join("null")).unwrap();
        assert_command_succeeds(
            Command::new("mknod")
                .arg(root.join("null"))
                .args(["c", "1", "5"]),
        );
    });
    assert_difference_detected("symlink", "target", |root| {
        fs::remove_file(root.join("symlink")).unwrap();
        symlink("elsewhere", root.join("symlink")).unwrap();
    });
}

#[test]
fn attributes_are_compared() {
    assert_difference_detected("plain", "mode", |root| {
        fs::set_permissions(root.join("plain"), PermissionsExt::from_mode(0o600)).unwrap()
    });
    assert_difference_detected(".", "mode", |root| {
        fs::set_permissions(root, PermissionsExt::from_mode(0o700)).unwrap()
    });
    assert_difference_detected("plain", "owner", |root| {
        chown(root.join("plain"), Some(12), None).unwrap()
    });
    assert_difference_detected("symlink", "owner", |root| {
        lchown(root.join("symlink"), None, Some(12)).unwrap()
    });
    assert_difference_detected("plain", "mtime", |root| {
        set_mtime_one_ns_later(&root.join("plain"))
    });
    assert_difference_detected("deep", "mtime", |root| {
        set_mtime_one_ns_later(&root.join("deep"))
    });
    assert_difference_detected("plain", "flags", |root| {
        assert_command_succeeds(Command::new("chattr").arg("+d").arg(root.join("plain")))
    });
}

fn set_mtime_one_ns_later(path: &Path) {
    let meta = fs::metadata(path).unwrap();
    let time = UNIX_EPOCH + Duration::new(meta.mtime() as u64, meta.mtime_nsec() as u32 + 1);
    fs::File::open(path).unwrap().set_modified(time).unwrap();
}

#[test]
fn xattrs_and_acls_are_compared() {
    assert_difference_detected("plain", "xattrs", |root| {
        assert_command_succeeds(
            Command::new("setfattr")
                .args(["-n", "user.more", "-v", "1"])
                .arg(root.join("plain")),
        )
    });
    assert_difference_detected("xattr", "xattrs", |root| {
        assert_command_succeeds(
            Command::new("setfattr")
                .args(["-n", "user.one", "-v", "2"])
                .arg(root.join("xattr")),
        )
    });
    assert_difference_detected("acl", "xattrs", |root| {
        assert_command_succeeds(
            Command::new("setfacl")
                .args(["-m", "u:77:rwx"])
                .arg(root.join("acl")),
        )
    });
    assert_difference_detected("deep", "xattrs", |root| {
        assert_command_succeeds(
            Command::new("setfacl")
                .args(["-d", "-m", "u:78:r"])
                .arg(root.join("deep")),
        )
    });
}

#[test]
fn hard_links_are_compared() {
    assert_difference_detected("link-b", "hard link of link-a", |root| {
        let content = fs::read(root.join("link-b")).unwrap();
        fs::remove_file(root.join("link-b")).unwrap();
        fs::write(root.join("link-b"), content).unwrap();
    });
    assert_difference_detected("link-a", "links", |root| {
        fs::hard_link(root.join("link-a"), root.join("third")).unwrap()
    });
}

#[test]
fn contents_and_holes_are_compared() {
    assert_difference_detected("plain", "size", |root| {
        fs::write(root.join("plain"), "longer").unwrap()
    });
    assert_difference_detected("big", "content at byte 300001", |root| {
        write_at(&root.join("big"), 300_001, b"!")
    });
    assert_difference_detected("sparse", "content at byte 700000", |root| {
        write_at(&root.join("sparse"), 700_000, b"!")
    });
    assert_difference_detected("sparse", "a hole at 131072 on the left only", |root| {
        write_at(&root.join("sparse"), 131_072, &[0; 65536])
    });
}

fn write_at(path: &Path, offset: u64, bytes: &[u8]) {
    fs::File::options()
        .write(true)
        .open(path)
        .unwrap()
        .write_all_at(bytes, offset)
        .unwrap();
}
