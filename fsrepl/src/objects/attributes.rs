//! Reads and sets the owner, the mode and the extended attributes of any local object.

use super::Kind;
use crate::limits::XATTR_LIST;
use crate::op::Bytes;
use crate::os::selinux;
use crate::os::sys::{self, Sys, to_cstring};
use rustix::fd::BorrowedFd;
use rustix::fs::{AtFlags, Gid, Stat, Uid};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::ffi::{CString, OsStr};
use std::os::unix::ffi::OsStrExt;

/// Returns the names of all extended attributes of an object, except the XFS ACL aliases (see
/// [`sys::is_xfs_acl_alias`]).
pub fn list_xattr_names(fd: BorrowedFd<'_>) -> Sys<Vec<CString>> {
    // Most objects have none, so try a small buffer first. Zeroing a 64 KiB buffer for each object
    // would dominate the cost.
    let mut small_buffer = [0; 512];
    let mut large_buffer = Vec::new();
    let (names, length): (&[u8], usize) = match sys::list_xattr(fd, &mut small_buffer) {
        Err(Errno::OPNOTSUPP) => (&small_buffer, 0),
        Err(Errno::RANGE) => {
            large_buffer.resize(XATTR_LIST, 0);
            let length = sys::list_xattr(fd, &mut large_buffer)?;
            (&large_buffer, length)
        }
        other => (&small_buffer, other?),
    };
    Ok(names[..length]
        .split(|byte| *byte == 0)
        .filter(|name| !name.is_empty() && !sys::is_xfs_acl_alias(name))
        .filter_map(|name| CString::new(name).ok())
        .collect())
}

/// Returns the names and values of all extended attributes of an object.
pub fn read_xattrs(fd: BorrowedFd<'_>) -> Sys<Vec<(Bytes, Bytes)>> {
    let names = list_xattr_names(fd)?;
    if names.is_empty() {
        return Ok(Vec::new());
    }
    let mut value = vec![0; 64 * 1024];
    let mut xattrs = Vec::with_capacity(names.len());
    for name in names {
        let length = match sys::get_xattr(fd, &name, &mut value) {
            Err(Errno::NODATA) => continue,
            other => other?,
        };
        xattrs.push((
            Bytes::from(name.as_bytes().to_vec()),
            Bytes::from(value[..length].to_vec()),
        ));
    }
    Ok(xattrs)
}

/// Sets an extended attribute that the primary has accepted.
///
/// Btrfs enlarges a value only within its current tree node, whose free space differs between the
/// nodes. The attribute is then removed and created again.
pub(super) fn replace_xattr(fd: BorrowedFd<'_>, name: &CString, value: &[u8]) -> Sys<()> {
    let set = |value: &[u8]| sys::set_xattr(fd, name, value, 0);
    match set(value) {
        Err(Errno::NOSPC) => {}
        other => return other,
    }
    let mut old = vec![0; crate::os::fs_limits::XATTR_VALUE_MAX];
    let length = sys::get_xattr(fd, name, &mut old).map_err(|_| Errno::NOSPC)?;
    sys::remove_xattr(fd, name)?;
    // If the disk is really full, the outdated replica should keep its old value.
    set(value).or_else(|err| set(&old[..length]).and(Err(err)))
}

/// Makes the extended attributes equal to `expected`. Returns true if any changed.
pub(crate) fn update_xattrs(fd: BorrowedFd<'_>, expected: &[(Bytes, Bytes)]) -> Sys<bool> {
    let to_name = |name: &[u8]| to_cstring(OsStr::from_bytes(name));
    let mut actual = BTreeMap::from_iter(read_xattrs(fd)?);
    let mut changes = Vec::new();
    for (name, value) in expected {
        let old = actual.remove(name);
        if old.as_ref() != Some(value) {
            // A new attribute needs space for its name, even if its value is empty.
            let grows = old.is_none_or(|old| value.len() > old.len());
            changes.push((grows, to_name(name)?, value));
        }
    }
    // SELinux forbids the removal of a label, which a primary without SELinux would request.
    if selinux::Label::read(fd).is_some() {
        actual.retain(|name, _| name[..] != *selinux::ATTRIBUTE.to_bytes());
    }
    for name in actual.keys() {
        sys::remove_xattr(fd, &to_name(name)?)?;
    }
    // Values that shrink come first. On ext4, all attributes share one block, so a value that has
    // grown may fit only after another has released its space.
    changes.sort_by_key(|(grows, ..)| *grows);
    for (_, name, value) in &changes {
        replace_xattr(fd, name, value)?;
    }
    Ok(!actual.is_empty() || !changes.is_empty())
}

/// Sets the IDs that are not `None`.
pub(super) fn chown(fd: BorrowedFd<'_>, uid: Option<u32>, gid: Option<u32>) -> Sys<()> {
    let uid = uid.map(Uid::from_raw);
    let gid = gid.map(Gid::from_raw);
    rustix::fs::chownat(fd, c"", uid, gid, AtFlags::EMPTY_PATH)
}

/// Sets the owner and the permission bits, skipping those that already match, because each system
/// call costs a file system journal entry. Returns true if anything was changed.
pub(crate) fn update_owner_and_mode(
    fd: BorrowedFd<'_>,
    stat: &Stat,
    uid: u32,
    gid: u32,
    mode: u32,
) -> Sys<bool> {
    let mut current_mode = stat.st_mode & 0o7777;
    let owner_differs = (stat.st_uid, stat.st_gid) != (uid, gid);
    if owner_differs {
        chown(fd, Some(uid), Some(gid))?;
        current_mode &= 0o1777; // chown may have cleared the set-ID bits.
    }
    let mode_differs =
        Kind::from_mode(stat.st_mode) != Kind::Symlink && current_mode != mode & 0o7777;
    if mode_differs {
        sys::chmod(fd, mode & 0o7777)?;
    }
    Ok(owner_differs || mode_differs)
}
