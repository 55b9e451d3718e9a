//! The part of a conflict copy that preserves the image of a volume, or a large file of a
//! directory. In this module, *image* stands for either.
//!
//! Blocks are saved just before the secondary overwrites them, in one of two stores:
//!
//! - `changed` holds blocks in the *protected* ranges, where this node may have unique data. They
//!   are durable before they are overwritten, and a failure to save them stops the resync.
//! - `base` holds all other overwritten blocks. It is not flushed during a session, and it is
//!   dropped if it cannot be maintained.
//!
//! The live image with both stores applied is *exact* only if every change since the copy has been
//! intercepted. There are two proofs of that, and a crash or a failure leaves neither: the lock
//! that a [`Tracker`] holds on `base`, or a recorded [`Stamp`] that the image still matches.

mod store;
#[cfg(test)]
mod tests;
mod tracker;

pub use crate::ranges::Range;
pub use tracker::{CopyUsage, ImageChange, ImageTrackers, LiveFile, SpaceDemand, Subject, Tracker};

use crate::limits::IMAGE_COPY_STATE_BYTES;
use crate::os::durable;
use crate::os::sys::{Sys, to_errno};
use rustix::fd::{AsFd, OwnedFd};
use rustix::fs::{AtFlags, FlockOperation, Mode, OFlags, Stat, flock, openat, statat};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::ffi::{CStr, CString};
use std::fs::File;
use std::io::Write;
use store::{BlockStore, MAP_EXTENSION};

const CHANGED_STORE: &str = "changed";
const BASE_STORE: &str = "base";
/// The file that lists the protected ranges until the resync has completed.
const PROTECTED_FILE: &str = "protected.json";
/// The file that holds the [`Stamp`] between two sessions.
const STAMP_FILE: &str = "stamp.json";
/// A link to a large file that was removed from the tree while it had protected ranges.
pub(crate) const RETAINED_FILE: &CStr = c"removed";

/// Returns the name of a file that every directory with saved blocks has.
pub(crate) fn format_marker_name() -> CString {
    CString::new(format!("{CHANGED_STORE}.{MAP_EXTENSION}")).expect("a name without a NUL byte")
}

/// The inode number and the ctime of an image, which any modification changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Stamp {
    inode: u64,
    ctime: (i64, u32),
}

impl Stamp {
    fn from_stat(image: &Stat) -> Stamp {
        Stamp {
            inode: image.st_ino,
            ctime: (image.st_ctime, image.st_ctime_nsec as u32),
        }
    }

    fn load(copy_dir: &OwnedFd) -> Option<Stamp> {
        durable::read_json_at(copy_dir, STAMP_FILE, IMAGE_COPY_STATE_BYTES).ok()
    }
}

fn store_json(copy_dir: impl AsFd, name: &str, value: &impl Serialize) -> Sys<()> {
    let content = serde_json::to_vec(value).map_err(|_| Errno::INVAL)?;
    durable::replace_file_at(copy_dir, name, &content, 0o600).map_err(|err| to_errno(&err))
}

/// Writes a file without flushing it, so it may be missing or invalid after a power cut.
pub(crate) fn write_json(copy_dir: impl AsFd, name: &str, value: &impl Serialize) -> Sys<()> {
    let content = serde_json::to_vec(value).map_err(|_| Errno::INVAL)?;
    let flags =
        OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut file = File::from(openat(copy_dir, name, flags, Mode::RUSR | Mode::WUSR)?);
    file.write_all(&content).map_err(|err| to_errno(&err))
}

/// Returns true unless the image is known to hold no more unique data.
pub(crate) fn has_protected_ranges(copy_dir: &OwnedFd) -> bool {
    statat(copy_dir, PROTECTED_FILE, AtFlags::SYMLINK_NOFOLLOW).err() != Some(Errno::NOENT)
}

/// Returns the attributes of the removed file that the copy retains, if any.
pub(crate) fn stat_retained_file(copy_dir: &OwnedFd) -> Option<Stat> {
    statat(copy_dir, RETAINED_FILE, AtFlags::SYMLINK_NOFOLLOW).ok()
}

/// The saved blocks of a conflict copy, opened for reading.
pub struct SavedBlocks {
    changed: BlockStore,
    /// `None` if the store was dropped or may be damaged.
    base: Option<BlockStore>,
    /// True if every change of the image until the stores were opened has been intercepted.
    pub is_exact: bool,
    /// The disk space that the stores and a retained file occupy, in bytes.
    pub bytes: u64,
}

impl SavedBlocks {
    /// Opens the stores in `copy_dir`. `image` holds the current attributes of the live image.
    pub fn open(copy_dir: &OwnedFd, image: Option<&Stat>) -> Sys<SavedBlocks> {
        let changed = BlockStore::open(copy_dir, CHANGED_STORE, OFlags::RDONLY)?;
        let base = match BlockStore::open(copy_dir, BASE_STORE, OFlags::RDONLY) {
            Err(Errno::NOENT) => None,
            other => Some(other?),
        };
        let has_tracker = || {
            base.as_ref().is_some_and(|base| {
                let probe = flock(base.lock_file(), FlockOperation::NonBlockingLockShared);
                let _ = flock(base.lock_file(), FlockOperation::Unlock);
                probe == Err(Errno::WOULDBLOCK)
            })
        };
        // A session may begin or end meanwhile, which replaces one proof with the other.
        let was_tracked = has_tracker();
        let stamp = Stamp::load(copy_dir);
        let is_tracked = was_tracked || has_tracker();
        let bytes = changed.measure_bytes()?
            + base.as_ref().map_or(Ok(0), BlockStore::measure_bytes)?
            + stat_retained_file(copy_dir).map_or(0, |stat| stat.st_blocks as u64 * 512);
        let base = base.filter(|_| is_tracked || stamp.is_some());
        let is_exact = base.is_some()
            && image.is_some()
            && (is_tracked || stamp == image.map(Stamp::from_stat));
        Ok(SavedBlocks {
            changed,
            base,
            is_exact,
            bytes,
        })
    }

    /// Writes the saved blocks over `target`, which is a copy of the first `size` bytes of the live
    /// image. That copy must have been made before the stores were opened: any block that changed
    /// while it was read is then in a store.
    pub fn apply_to(&self, target: &File, size: u64) -> Sys<()> {
        self.base
            .iter()
            .chain([&self.changed])
            .try_for_each(|store| store.apply_to(target, size))
    }
}
