//! The primary rejects operations that exceed the limits of the secondary's file system.

use super::pair::Pair;
use super::workload::{
    NO_CHANGES, create_file, create_object, fallocate, link, rename, set_or_remove_xattr, setattr,
    write,
};
use crate::apply::SetAttrRequest;
use crate::os::fs_limits::FsLimits;
use rustix::fs::Timespec;
use rustix::io::Errno;
use std::os::unix::fs::MetadataExt;

const PEER: FsLimits = FsLimits {
    name_bytes: 200,
    symlink_bytes: 1023,
    file_bytes: 16 << 30,
    links: 32_000,
    xattr_bytes: 1000,
    xattr_total_bytes: 1500,
    min_time: 0,
    max_time: 0x7fff_ffff,
    lacks_dirsync: false,
};

fn create_limited_pair() -> Pair {
    let pair = Pair::new(1024);
    pair.primary.peer_limits.set(None, PEER);
    create_file(&pair.primary, "file").unwrap();
    pair
}

#[test]
fn long_names_and_symlink_targets_are_rejected() {
    let pair = create_limited_pair();
    let (volume, long) = (&*pair.primary, "n".repeat(201));
    assert_eq!(create_file(volume, &long), Err(Errno::NAMETOOLONG));
    assert_eq!(link(volume, "file", &long), Err(Errno::NAMETOOLONG));
    assert_eq!(rename(volume, "file", &long, 0), Err(Errno::NAMETOOLONG));
    create_file(volume, &long[1..]).unwrap();
    let symlink = |length: usize| {
        let target = "x".repeat(length);
        create_object(volume, "link", libc::S_IFLNK | 0o777, Some(target.as_str()))
    };
    assert_eq!(symlink(1024), Err(Errno::NAMETOOLONG));
    symlink(1023).unwrap();
}

#[test]
fn file_cannot_grow_beyond_the_limit() {
    let pair = create_limited_pair();
    let (volume, max) = (&*pair.primary, PEER.file_bytes);
    let resize = |size| SetAttrRequest {
        size: Some(size),
        ..NO_CHANGES
    };
    assert_eq!(write(volume, "file", max, b"x"), Err(Errno::FBIG));
    assert_eq!(fallocate(volume, "file", 0, max, 1), Err(Errno::FBIG));
    assert_eq!(setattr(volume, "file", resize(max + 1)), Err(Errno::FBIG));
    setattr(volume, "file", resize(max)).unwrap();
    write(volume, "file", max - 1, b"x").unwrap();
}

#[test]
fn extended_attributes_are_limited_singly_and_in_total() {
    let pair = create_limited_pair();
    let set = |name: &str, length: usize| {
        let value = vec![1_u8; length];
        set_or_remove_xattr(&pair.primary, "file", name, Some(value.as_slice()))
    };
    assert_eq!(set("user.a", 1000), Err(Errno::NOSPC));
    set("user.a", 800).unwrap();
    set("user.a", 900).unwrap();
    assert_eq!(set("user.b", 800), Err(Errno::NOSPC));
    set("user.b", 100).unwrap();
}

#[test]
fn timestamps_are_clamped() {
    let pair = create_limited_pair();
    for (tv_sec, expected) in [(1 << 32, (PEER.max_time, 0)), (-5, (0, 0)), (7, (7, 9))] {
        let time = Timespec { tv_sec, tv_nsec: 9 };
        let request = SetAttrRequest {
            times: Some((time, time)),
            sets_mtime: true,
            ..NO_CHANGES
        };
        setattr(&pair.primary, "file", request).unwrap();
        let stored = std::fs::metadata(pair.primary_root.join("file")).unwrap();
        assert_eq!((stored.mtime(), stored.mtime_nsec()), expected);
    }
}
