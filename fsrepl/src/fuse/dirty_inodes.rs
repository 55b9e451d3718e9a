//! Whether any file of a `fuseblk` mount has pages that were modified through a shared mapping.
//!
//! Only `debugfs` reports that. Its format is no stable interface, so this is used only on the
//! kernels that need a doorbell, and anything unexpected counts as dirty.

use crate::os::sys::{self, Sys};
use rustix::fd::OwnedFd;
use rustix::fs::{Mode, OFlags, openat};
use std::fs::File;
use std::io::{self, Seek};

/// The kernel's lists of inodes that await writeback, or whose writeback is being started.
const LISTS: &[&str] = &["b_dirty:", "b_io:", "b_more_io:"];

/// The writeback statistics of one mount. Reading them sends no request to the file system.
pub(crate) struct DirtyInodes(Option<File>);

impl DirtyInodes {
    /// Opens the statistics of the file system with this major and minor number.
    pub fn open(device: (u32, u32)) -> DirtyInodes {
        DirtyInodes(open_statistics(device).ok().map(File::from))
    }

    /// Returns true if no inode is dirty, and false if one is or the kernel does not tell.
    pub fn check_for_none(&self) -> bool {
        let Some(mut file) = self.0.as_ref() else {
            return false;
        };
        let statistics = file.rewind().and_then(|()| io::read_to_string(file));
        statistics.is_ok_and(|text| are_lists_empty(&text))
    }
}

fn open_statistics((major, minor): (u32, u32)) -> Sys<OwnedFd> {
    let root = sys::mount_detached("debugfs", &[])?;
    let path = format!("bdi/{major}:{minor}-fuseblk/stats");
    openat(root, path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())
}

fn are_lists_empty(statistics: &str) -> bool {
    LISTS.iter().all(|list| {
        let length = statistics.lines().find_map(|line| line.strip_prefix(list));
        length.is_some_and(|length| length.trim() == "0")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_three_empty_lists_count_as_clean() {
        let clean = "BdiWriteback:  0 kB\nb_dirty:      0\nb_io:     0\nb_more_io:     0\n";
        assert!(are_lists_empty(clean));
        assert!(!are_lists_empty(&clean.replace("b_io:     0", "b_io: 10")));
        assert!(!are_lists_empty(&clean.replace("b_dirty:", "renamed:")));
        assert!(!are_lists_empty(""));
    }
}
