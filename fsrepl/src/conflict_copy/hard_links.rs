//! Preserves hard links within a copy.

use crate::sys::{self, Handle};
use rustc_hash::FxHashMap;
use rustix::fd::BorrowedFd;
use rustix::fs::{AtFlags, Stat, linkat};
use std::ffi::CStr;

/// The device, inode number and ctime of an original. The ctime distinguishes an object that has
/// changed, or that has reused the inode number, while the copy was made.
type Version = (u64, u64, i64, u64);

/// The hard-linked source files seen so far, each with the file handle of its copy if it has been
/// copied.
#[derive(Clone, Debug, Default)]
pub(super) struct HardLinks(FxHashMap<Version, Option<Handle>>);

fn version(stat: &Stat) -> Version {
    (stat.st_dev, stat.st_ino, stat.st_ctime, stat.st_ctime_nsec)
}

impl HardLinks {
    /// Returns true the first time that it is called for any link to an object.
    pub(super) fn is_first_link(&mut self, original: &Stat) -> bool {
        original.st_nlink <= 1 || self.0.insert(version(original), None).is_none()
    }

    /// Records that `name` in `dir` is the complete copy of `original`.
    pub(super) fn record_copy(&mut self, original: &Stat, dir: BorrowedFd<'_>, name: &CStr) {
        if original.st_nlink > 1 {
            let handle = sys::name_to_handle(dir, name).ok();
            self.0.insert(version(original), handle);
        }
    }

    /// Creates `name` in `dir` as a link to an earlier copy of `original`. Returns false if the
    /// caller must copy the object instead: there is no earlier copy, or it cannot be linked, as on
    /// a file system without file handles.
    pub(super) fn try_link(&self, original: &Stat, dir: BorrowedFd<'_>, name: &CStr) -> bool {
        let Some(Some(handle)) = self.0.get(&version(original)) else {
            return false;
        };
        sys::open_by_handle(dir, handle, libc::O_PATH | libc::O_NOFOLLOW)
            .and_then(|copy| linkat(copy, c"", dir, name, AtFlags::EMPTY_PATH))
            .is_ok()
    }
}
