//! The directory that receives an export. It may belong to an untrusted user, who is locked out
//! until the export is complete.

use crate::objects::trees::{list_names, open_directory, remove_tree};
use crate::os::resolved_dir::open_configured_dir;
use crate::os::sys::{Sys, to_cstring};
use crate::preserve::copy::LOST_FOUND;
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{Gid, Mode, Stat, Uid, fchmod, fchown, fstat, mkdirat};
use rustix::io::Errno;
use rustix::process::geteuid;
use std::ffi::CString;
use std::io;
use std::path::Path;
use std::sync::atomic::AtomicBool;

/// An empty directory that only root can access.
pub struct ExportTarget {
    dir: OwnedFd,
    /// The owner and mode that [`ExportTarget::release`] sets.
    original: Stat,
    /// The entries that the directory had before, which is at most `lost+found`.
    existing: Vec<CString>,
}

impl ExportTarget {
    /// Creates the directory `path`, or takes over an empty one.
    pub fn claim(path: &Path) -> io::Result<ExportTarget> {
        let (parent, name) = path.parent().zip(path.file_name()).ok_or(Errno::INVAL)?;
        let parent = open_configured_dir(parent)?;
        let is_created = match mkdirat(&parent, name, Mode::RWXU) {
            Err(Errno::EXIST) => false,
            other => other.map(|()| true)?,
        };
        let dir = open_directory(parent, &to_cstring(name)?)?;
        let mut target = ExportTarget {
            original: fstat(&dir)?,
            existing: list_names(&dir)?,
            dir,
        };
        if is_created {
            // The application's user must be able to reach the exported subdirectories.
            target.original.st_mode = 0o755;
        }
        if target
            .existing
            .iter()
            .all(|name| name.as_c_str() == LOST_FOUND)
        {
            target.make_private()?;
            // Until now, the owner could add entries.
            if list_names(&target.dir)? == target.existing {
                return Ok(target);
            }
            target.release()?;
        }
        Err(io::Error::other("the target directory is not empty"))
    }

    pub fn dir(&self) -> BorrowedFd<'_> {
        self.dir.as_fd()
    }

    /// Returns the directory to its owner.
    pub fn release(&self) -> Sys<()> {
        self.set_access(self.original.st_uid, self.original.st_mode)
    }

    /// Removes an incomplete export, and returns the directory to its owner.
    pub fn discard(&self) -> Sys<()> {
        self.make_private()?;
        for name in list_names(&self.dir)? {
            if !self.existing.contains(&name) {
                remove_tree(&self.dir, &name, &AtomicBool::new(false))?;
            }
        }
        self.release()
    }

    /// Locks other users out. The mode also masks the entries of an ACL.
    fn make_private(&self) -> Sys<()> {
        self.set_access(geteuid().as_raw(), 0o700)
    }

    /// Sets both unconditionally, because the previous owner can change the mode at any time.
    fn set_access(&self, uid: u32, mode: u32) -> Sys<()> {
        let (uid, gid) = (Uid::from_raw(uid), Gid::from_raw(self.original.st_gid));
        fchown(&self.dir, Some(uid), Some(gid))?;
        fchmod(&self.dir, Mode::from_raw_mode(mode))
    }
}
