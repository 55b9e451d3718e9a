//! Evidence that the backing file system has kept its page cache.
//!
//! The boot ID reveals a reboot, but not a file system that failed and was mounted again. Nothing
//! on disk can reveal that either, so the evidence must be as volatile as the cache: the marker is
//! the write lifetime hint (`F_SET_RW_HINT`) of the replicated directory's inode. The kernel keeps
//! the hint in memory only, for every file system type, and a directory's hint affects no I/O.
//!
//! The marker outlives the engine and disappears when the file system is unmounted. It also
//! disappears if the inode is evicted, which requires that no process has the directory open and
//! nothing is mounted on it. Such a false alarm is safe: the replica is treated as if the host had
//! lost power.

use crate::os::sys;
use std::os::fd::BorrowedFd;

/// No engine has recorded an intact cache since the file system was mounted.
const ABSENT: u64 = 0; // RWH_WRITE_LIFE_NOT_SET
const PRESENT: u64 = 1; // RWH_WRITE_LIFE_NONE
/// The cache was lost, or a flush has failed, since the file system was mounted.
const REVOKED: u64 = 2; // RWH_WRITE_LIFE_SHORT

/// Sets or revokes the page cache marker, an in-memory write hint, on the directory `root`. This
/// does not touch the disk.
pub(super) fn set(root: BorrowedFd<'_>, is_present: bool) {
    if !is_present && was_never_set(root) {
        return;
    }
    write_hint(root, if is_present { PRESENT } else { REVOKED });
}

/// Records that a flush has failed, even if the marker has never been set.
pub(super) fn revoke(root: BorrowedFd<'_>) {
    write_hint(root, REVOKED);
}

/// Returns true if the page cache may hold pages that look clean, but are not on disk.
pub(crate) fn is_revoked(root: BorrowedFd<'_>) -> bool {
    sys::get_write_hint(root) == Ok(REVOKED)
}

fn write_hint(root: BorrowedFd<'_>, hint: u64) {
    if let Err(err) = sys::set_write_hint(root, hint) {
        tracing::debug!(
            %err,
            "failed to update the in-memory inode marker that shows whether the page cache was \
             lost"
        );
    }
}

/// Returns true if the page cache marker is missing from `root`, so that unflushed writes may have
/// been lost. On a kernel without write hints this returns false, and only the boot ID detects the
/// loss of the cache.
pub(super) fn is_missing(root: BorrowedFd<'_>) -> bool {
    sys::get_write_hint(root).is_ok_and(|hint| hint != PRESENT)
}

/// Returns true if the marker of `root` has not been set since the file system was mounted.
pub(crate) fn was_never_set(root: BorrowedFd<'_>) -> bool {
    sys::get_write_hint(root) == Ok(ABSENT)
}
