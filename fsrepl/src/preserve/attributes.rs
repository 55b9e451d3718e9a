//! Copies the attributes of an object, through descriptors only.

use crate::objects::attributes::{read_xattrs, update_owner_and_mode};
use crate::op::Bytes;
use crate::os::sys::{self, Sys};
use rustix::fd::{AsFd, BorrowedFd};
use rustix::fs::{AtFlags, Stat, Timespec, Timestamps, fstat, utimensat};
use rustix::io::Errno;
use std::ffi::CString;

/// The owner, mode, times and extended attributes of an object, which include its ACLs.
pub struct Attributes {
    pub stat: Stat,
    pub xattrs: Vec<(Bytes, Bytes)>,
}

/// Returns true if an extended attribute is part of the data. The others, such as an SELinux label
/// or `system.nfs4_acl`, are assigned by a host or a type of file system, which may refuse them.
fn is_portable(name: &[u8]) -> bool {
    [
        "user.",
        "trusted.",
        "system.posix_acl_",
        "security.capability",
        "security.NTACL",
    ]
    .iter()
    .any(|prefix| name.starts_with(prefix.as_bytes()))
}

impl Attributes {
    pub fn read(source: BorrowedFd<'_>) -> Sys<Attributes> {
        Ok(Attributes {
            stat: fstat(source)?,
            xattrs: read_xattrs(source)?,
        })
    }

    /// Returns true if both have the same owner, group, mode and access ACL.
    pub fn has_same_access(&self, other: &Attributes) -> bool {
        let [ours, theirs] = [self, other].map(|Attributes { stat, xattrs }| {
            let acl = xattrs
                .iter()
                .find(|(name, _)| name[..] == *b"system.posix_acl_access");
            (stat.st_uid, stat.st_gid, stat.st_mode, acl)
        });
        ours == theirs
    }

    /// Replaces the attributes of `target`, including the ACLs that it has inherited.
    pub fn apply_to(&self, target: BorrowedFd<'_>) -> Sys<()> {
        let (stat, present) = (&self.stat, fstat(target)?);
        let to_name = |name: &Bytes| CString::new(name.to_vec()).map_err(|_| Errno::INVAL);
        // The owner comes first, because changing it clears capabilities and set-ID bits. The mode
        // follows the ACLs, because it would activate the entries of an inherited one.
        update_owner_and_mode(target, &present, stat.st_uid, stat.st_gid, present.st_mode)?;
        let present = read_xattrs(target)?;
        for (name, _) in &present {
            if is_portable(name) && self.xattrs.iter().all(|(wanted, _)| wanted != name) {
                sys::remove_xattr(target, &to_name(name)?)?;
            }
        }
        for (name, value) in self.xattrs.iter().filter(|xattr| !present.contains(xattr)) {
            match sys::set_xattr(target, &to_name(name)?, value, 0) {
                Err(Errno::OPNOTSUPP | Errno::PERM | Errno::ACCESS | Errno::INVAL)
                    if !is_portable(name) => {}
                other => other?,
            }
        }
        update_owner_and_mode(
            target,
            &fstat(target)?,
            stat.st_uid,
            stat.st_gid,
            stat.st_mode,
        )?;
        let times = Timestamps {
            last_access: Timespec {
                tv_sec: stat.st_atime,
                tv_nsec: stat.st_atime_nsec as _,
            },
            last_modification: Timespec {
                tv_sec: stat.st_mtime,
                tv_nsec: stat.st_mtime_nsec as _,
            },
        };
        utimensat(target, c"", &times, AtFlags::EMPTY_PATH)
    }
}

/// Gives `target` the [`Attributes`] of `source`.
pub fn copy_attributes(source: impl AsFd, target: impl AsFd) -> Sys<()> {
    Attributes::read(source.as_fd())?.apply_to(target.as_fd())
}
