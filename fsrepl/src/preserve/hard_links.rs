//! Preserves hard links within a copy.
//!
//! An earlier copy is found by its path, because not every file system has file handles, and a
//! descriptor for each would be unbounded. Paths share their prefixes.

use crate::objects::trees::open_directory;
use crate::os::sys::Sys;
use rustc_hash::FxHashMap;
use rustix::fd::BorrowedFd;
use rustix::fs::{AtFlags, Stat, linkat};
use std::ffi::{CStr, CString};

/// The device, inode number and ctime of an original. The ctime distinguishes an object that has
/// changed, or that has reused the inode number, while the copy was made.
type Version = (u64, u64, i64, u64);

fn version(stat: &Stat) -> Version {
    (stat.st_dev, stat.st_ino, stat.st_ctime, stat.st_ctime_nsec)
}

/// A directory on the current path in the copy.
pub(super) struct Component {
    pub name: CString,
    /// The index in [`HardLinks::names`], once a recorded path leads through the directory.
    index: Option<usize>,
}

impl Component {
    pub(super) fn new(name: &CStr) -> Component {
        Component {
            name: name.to_owned(),
            index: None,
        }
    }
}

/// The paths of the copies of objects that have several links.
#[derive(Default)]
pub(super) struct HardLinks {
    /// Each name with the index of its parent, which is `None` for the root of the copy.
    names: Vec<(Option<usize>, CString)>,
    copies: FxHashMap<Version, usize>,
}

impl HardLinks {
    /// Records that `name` in the directory at `path` is the complete copy of `original`.
    pub(super) fn record_copy(&mut self, original: &Stat, path: &mut [Component], name: &CStr) {
        if original.st_nlink <= 1 {
            return;
        }
        let mut add = |parent, name: &CStr| {
            self.names.push((parent, name.to_owned()));
            self.names.len() - 1
        };
        let parent = path.iter_mut().fold(None, |parent, dir| {
            Some(*dir.index.get_or_insert_with(|| add(parent, &dir.name)))
        });
        self.copies.insert(version(original), add(parent, name));
    }

    /// Creates `name` in `dir` as a link to the earlier copy of `original` below `root`. Returns
    /// false if there is none.
    pub(super) fn try_link(
        &self,
        original: &Stat,
        root: BorrowedFd<'_>,
        dir: BorrowedFd<'_>,
        name: &CStr,
    ) -> Sys<bool> {
        let Some(&index) = self.copies.get(&version(original)) else {
            return Ok(false);
        };
        let (parent, first_name) = &self.names[index];
        let ancestors: Vec<_> =
            std::iter::successors(*parent, |index| self.names[*index].0).collect();
        let mut first_dir = open_directory(root, c".")?;
        for index in ancestors.into_iter().rev() {
            first_dir = open_directory(first_dir, &self.names[index].1)?;
        }
        linkat(first_dir, first_name, dir, name, AtFlags::empty()).map(|()| true)
    }
}
