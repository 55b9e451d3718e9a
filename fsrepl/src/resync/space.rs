//! Estimates whether the primary's data fits on the secondary.
//!
//! After a resync, the secondary holds the primary's tree instead of its own. Comparing the sizes
//! of both trees therefore accounts for every deletion, truncation and hole. It costs a walk of
//! each tree, so it is done only after the secondary has run out of space.

use crate::apply::{Exclude, META_DIR};
use crate::limits::{RESYNC_SPACE_MARGIN, RESYNC_SPACE_MARGIN_DIVISOR, RESYNC_SPARE_INODES};
use crate::objects::trees::walk_tree;
use crate::objects::{Kind, credentials};
use crate::os::free_space::count_free_bytes;
use fsrepl_types::report::format_bytes;
use rustc_hash::FxHashSet;
use rustix::fd::BorrowedFd;
use rustix::fs::{AtFlags, fstatfs, fstatvfs, statat};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// An amount of storage on a file system.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Space {
    pub bytes: u64,
    pub inodes: u64,
}

impl Space {
    #[must_use]
    pub fn saturating_add(self, other: Space) -> Space {
        Space {
            bytes: self.bytes.saturating_add(other.bytes),
            inodes: self.inodes.saturating_add(other.inodes),
        }
    }
}

/// Returns the space that is allocated to the replicated files below `root`, and to the paths in
/// the metadata directory that `includes_metadata` selects by path and inode number. Fails as soon
/// as `stop` is set.
pub fn measure_tree(
    root: BorrowedFd<'_>,
    exclude: &Exclude,
    includes_metadata: impl Fn(&Path, u64) -> bool,
    stop: &AtomicBool,
) -> io::Result<Space> {
    credentials::switch_to_root();
    let (mut total, mut linked) = (Space::default(), FxHashSet::default());
    walk_tree(root, |dir, name, path| {
        if stop.load(Relaxed) {
            return Err(Errno::CANCELED);
        }
        if !path.starts_with(META_DIR) && exclude.matches_path(path) {
            return Ok(false);
        }
        let stat = match statat(dir, name, AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT) => return Ok(false),
            other => other?,
        };
        match path.strip_prefix(META_DIR) {
            Ok(inner) if inner.as_os_str().is_empty() => return Ok(true),
            Ok(inner) if !includes_metadata(inner, stat.st_ino) => return Ok(false),
            _ => {}
        }
        let is_directory = Kind::from_mode(stat.st_mode) == Kind::Directory;
        if is_directory || stat.st_nlink <= 1 || linked.insert(stat.st_ino) {
            let bytes = (stat.st_blocks as u64).saturating_mul(512);
            total = total.saturating_add(Space { bytes, inodes: 1 });
        }
        Ok(is_directory)
    })?;
    Ok(total)
}

/// Returns the capacity of the file system of `root` for a tree of size `needed` that replaces
/// `reclaimable`.
pub fn measure_capacity(
    root: BorrowedFd<'_>,
    needed: Space,
    mut reclaimable: Space,
) -> io::Result<Space> {
    const BTRFS_MAX_EXTENT_BYTES: u64 = 128 << 20;
    let (usage, fs_type) = (fstatvfs(root)?, fstatfs(root)?.f_type);
    if fs_type == libc::BTRFS_SUPER_MAGIC {
        // Btrfs frees an extent only when all of it has been overwritten.
        let retained = needed.bytes.min(BTRFS_MAX_EXTENT_BYTES);
        reclaimable.bytes = reclaimable.bytes.saturating_sub(retained);
    }
    // Files that are compressed or share blocks can add up to more than the file system holds.
    let used_bytes = usage
        .f_blocks
        .saturating_sub(usage.f_bfree)
        .saturating_mul(usage.f_frsize);
    Ok(Space {
        bytes: count_free_bytes(&usage).saturating_add(reclaimable.bytes.min(used_bytes)),
        // XFS and Btrfs allocate inodes from the free blocks.
        inodes: if fs_type == libc::EXT4_SUPER_MAGIC {
            usage.f_favail.saturating_add(reclaimable.inodes)
        } else {
            u64::MAX
        },
    })
}

/// The step that an estimate must justify.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResyncStep {
    /// The resync begins with a snapshot. This needs twice the margin, so that a marginal resync is
    /// not started and rolled back again and again.
    Start,
    /// The resync continues without its snapshot.
    AbandonSnapshot,
}

/// The amount by which a file system is too small.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Shortfall {
    #[error("{} more free space", format_bytes(*.0))]
    Bytes(u64),
    #[error("space for {0} more inodes")]
    Inodes(u64),
}

/// Decides whether a tree of size `needed` is expected to fit into `capacity`.
pub fn check_fit(needed: Space, capacity: Space, step: ResyncStep) -> Result<(), Shortfall> {
    let factor = match step {
        ResyncStep::Start => 2,
        ResyncStep::AbandonSnapshot => 1,
    };
    let margin = (needed.bytes / RESYNC_SPACE_MARGIN_DIVISOR)
        .clamp(*RESYNC_SPACE_MARGIN.start(), *RESYNC_SPACE_MARGIN.end());
    let needed = needed.saturating_add(Space {
        bytes: margin * factor,
        inodes: RESYNC_SPARE_INODES * factor,
    });
    if needed.bytes > capacity.bytes {
        // Rounding keeps the message stable, so that it is not logged at every attempt.
        let mebibytes = (needed.bytes - capacity.bytes).div_ceil(1 << 20);
        Err(Shortfall::Bytes(mebibytes.saturating_mul(1 << 20)))
    } else if needed.inodes > capacity.inodes {
        Err(Shortfall::Inodes(needed.inodes - capacity.inodes))
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::ResyncStep::{AbandonSnapshot, Start};
    use super::*;
    use rustix::fd::AsFd;
    use std::fs;

    #[test]
    fn tree_fits_only_with_a_margin_of_bytes_and_inodes() {
        let space = |mebibytes: u64, inodes| Space {
            bytes: mebibytes.saturating_mul(1 << 20),
            inodes,
        };
        let check = |needed, step| check_fit(needed, space(100, 1000), step);
        assert_eq!(check(space(96, 10), Start), Ok(()));
        assert_eq!(check(space(97, 10), Start), Err(Shortfall::Bytes(1 << 20)));
        assert_eq!(check(space(97, 10), AbandonSnapshot), Ok(()));
        assert!(check(space(100, 10), AbandonSnapshot).is_err());
        assert_eq!(check(space(1, 1000), Start), Err(Shortfall::Inodes(32)));
        assert!(check(space(u64::MAX, u64::MAX), Start).is_err());
    }

    #[test]
    fn links_holes_exclusions_and_metadata_add_no_bytes() {
        testbed::require_root();
        let temp = tempfile::tempdir().unwrap();
        let path = |name: &str| temp.path().join(name);
        fs::create_dir(path(META_DIR)).unwrap();
        for name in ["file", "excluded", ".understudy/table"] {
            fs::write(path(name), vec![1; 1 << 20]).unwrap();
        }
        fs::hard_link(path("file"), path("link")).unwrap();
        let sparse = fs::File::create(path("sparse")).unwrap();
        sparse.set_len(1 << 30).unwrap();
        let exclude = Exclude::new(&["/excluded".into()]).unwrap();
        let root = fs::File::open(temp.path()).unwrap();
        let found = measure_tree(root.as_fd(), &exclude, |_, _| false, &false.into()).unwrap();
        assert_eq!((found.bytes >> 20, found.inodes), (1, 2));
    }
}
