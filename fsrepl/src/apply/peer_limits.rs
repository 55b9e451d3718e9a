//! Rejects operations whose result the secondary's file system could not store, with the error that
//! such a file system returns. Otherwise any user could make every resync fail.
//!
//! The limits also apply to excluded and unnamed files, which can get a replicated name later.

use crate::limits::{MAX_FILE_SIZE, XATTR_NAMES_BYTES, XATTR_TOTAL_BYTES};
use crate::os::fs_limits::{FsLimits, count_xattr_bytes};
use crate::os::inode_flags;
use crate::os::sys::{self, Sys};
use parking_lot::RwLock;
use rustix::fd::BorrowedFd;
use rustix::fs::{AtFlags, StatxFlags, Timespec, UTIME_NOW, UTIME_OMIT};
use rustix::io::Errno;
use std::ffi::{CStr, CString, OsStr};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The limits that a primary enforces on behalf of its secondary.
pub struct PeerLimits {
    limits: RwLock<FsLimits>,
    /// The effective [`FsLimits::file_bytes`], kept here so that a write takes no lock.
    file_bytes: AtomicU64,
}

impl Default for PeerLimits {
    fn default() -> PeerLimits {
        PeerLimits {
            limits: RwLock::new(FsLimits::UNLIMITED),
            file_bytes: AtomicU64::new(MAX_FILE_SIZE),
        }
    }
}

impl PeerLimits {
    /// Enforces those limits of `peer` that are stricter than the `local` ones.
    pub fn set(&self, local: Option<FsLimits>, peer: FsLimits) {
        let limits = FsLimits::select_stricter(local, peer);
        *self.limits.write() = limits;
        self.file_bytes
            .store(limits.file_bytes.min(MAX_FILE_SIZE), Relaxed);
    }

    fn current(&self) -> FsLimits {
        *self.limits.read()
    }

    /// Checks a new name, and the target if it names a new symbolic link.
    pub(super) fn check_name(&self, name: &OsStr, target: Option<&OsStr>) -> Sys<()> {
        let limits = self.current();
        if name.len() as u64 > limits.name_bytes
            || target.is_some_and(|target| target.len() as u64 > limits.symlink_bytes)
        {
            return Err(Errno::NAMETOOLONG);
        }
        Ok(())
    }

    /// Checks that `object` can have one more hard link.
    pub(super) fn check_new_link(&self, object: BorrowedFd<'_>) -> Sys<()> {
        let max = self.current().links;
        if max == u64::MAX {
            return Ok(());
        }
        let stat = rustix::fs::statx(object, c"", AtFlags::EMPTY_PATH, StatxFlags::NLINK)?;
        if u64::from(stat.stx_nlink) >= max {
            return Err(Errno::MLINK);
        }
        Ok(())
    }

    pub(super) fn check_file_size(&self, size: u64) -> Sys<()> {
        if size > self.file_bytes.load(Relaxed) {
            return Err(Errno::FBIG);
        }
        Ok(())
    }

    /// Returns how many of `length` bytes may be written at `offset`. As in the kernel, a write
    /// that crosses the limit is shortened, and one that starts there fails.
    pub(super) fn limit_write(&self, offset: u64, length: usize) -> Sys<usize> {
        match self.file_bytes.load(Relaxed).saturating_sub(offset) {
            0 if length > 0 => Err(Errno::FBIG),
            available => Ok(available.min(length as u64) as usize),
        }
    }

    /// Clamps an argument of utimensat(2). Like the kernel, drops the nanoseconds at either bound.
    pub(super) fn clamp_time(&self, time: Timespec) -> Timespec {
        let limits = self.current();
        let is_special = time.tv_nsec == UTIME_NOW || time.tv_nsec == UTIME_OMIT;
        if is_special || (limits.min_time < time.tv_sec && time.tv_sec < limits.max_time) {
            return time;
        }
        Timespec {
            tv_sec: time.tv_sec.clamp(limits.min_time, limits.max_time),
            tv_nsec: 0,
        }
    }

    /// Checks that an object can get the inode flags `added`.
    pub(super) fn check_inode_flags(&self, added: u32) -> Sys<()> {
        if added & inode_flags::DIRSYNC != 0 && self.current().lacks_dirsync {
            return Err(Errno::OPNOTSUPP);
        }
        Ok(())
    }

    /// Checks that attribute `name` of `object` can get a value of `length` bytes. `list_names`
    /// returns the object's attribute names. The caller holds the object's lock.
    pub(super) fn check_xattr(
        &self,
        object: BorrowedFd<'_>,
        (name, length): (&CStr, usize),
        list_names: impl FnOnce() -> Sys<Vec<CString>>,
    ) -> Sys<()> {
        let limits = self.current();
        if (name.to_bytes().len() + length) as u64 > limits.xattr_bytes {
            return Err(Errno::NOSPC);
        }
        // XFS and Btrfs store more names than listxattr(2) can return to a resync.
        let mut names_bytes = name.to_bytes_with_nul().len();
        let mut total = count_stored_bytes(name, length);
        for other in list_names()? {
            let other_length = sys::get_xattr(object, &other, &mut [])?;
            if other.as_c_str() != name {
                names_bytes += other.as_bytes_with_nul().len();
                total += count_stored_bytes(&other, other_length);
            } else if length <= other_length {
                // An object that is already above the limit must be able to shrink.
                return Ok(());
            }
        }
        if total > limits.xattr_total_bytes.min(XATTR_TOTAL_BYTES)
            || names_bytes > XATTR_NAMES_BYTES
        {
            return Err(Errno::NOSPC);
        }
        Ok(())
    }
}

/// Returns true if every supported file system stores this attribute, with the same effect. Others,
/// such as `btrfs.compression`, are storage options.
pub(super) fn is_portable_xattr(name: &CStr) -> bool {
    ["user.", "trusted.", "security.", "system.posix_acl_"]
        .iter()
        .any(|prefix| name.to_bytes().starts_with(prefix.as_bytes()))
}

fn count_stored_bytes(name: &CStr, length: usize) -> u64 {
    let bytes = count_xattr_bytes(name.to_bytes().len(), length);
    match name.to_bytes() {
        // A new subdirectory inherits this both as its default ACL and as its access ACL.
        b"system.posix_acl_default" => 2 * bytes,
        _ => bytes,
    }
}
