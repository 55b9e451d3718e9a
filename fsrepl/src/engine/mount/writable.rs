//! Detects and reverts a read-only remount of the replica. Nothing here sends a request to the FUSE
//! file system, so a hung disk does not block the caller.

use super::mountinfo::{self, Mount};
use crate::os::block_device::format_device_of_file;
use crate::os::resolved_dir::ResolvedDir;
use crate::os::sys;
use rustix::fs::{AtFlags, StatxFlags, statx};
use rustix::mount::{FsPickFlags, fsconfig_reconfigure, fsconfig_set_flag, fspick};
use std::io;
use std::os::fd::AsFd;

/// Requests the mount ID that statmount(2) takes.
const STATX_MNT_ID_UNIQUE: u32 = 0x4000;

/// Returns true if the mount of `root` is known to be writable, without reading the
/// mount table. Always returns false before Linux 6.8.
pub(super) fn is_known_writable(root: impl AsFd) -> bool {
    let mask = StatxFlags::from_bits_retain(STATX_MNT_ID_UNIQUE);
    statx(
        root,
        "",
        AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC,
        mask,
    )
    .is_ok_and(|found| {
        found.stx_mask & STATX_MNT_ID_UNIQUE != 0
            && sys::is_mount_read_only(found.stx_mnt_id) == Ok(false)
    })
}

/// Clears the read-only flags of `replica` and of its superblock. Does nothing if `dir` no longer
/// resolves to that mount.
///
/// Remounting by path could race with an unmount, and make the read-only cover below writable.
pub(super) fn make_writable_if_topmost(dir: &ResolvedDir, replica: &Mount) -> io::Result<()> {
    let Some(root) = mountinfo::open_mount_if_topmost(dir, replica.id)? else {
        return Ok(());
    };
    // Mount IDs are reused, so also check the file system.
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
    let found = statx(&root, "", flags, StatxFlags::TYPE)?;
    if format_device_of_file(&found) != replica.device {
        return Ok(());
    }
    if replica.superblock_read_only {
        set_superblock_flag(&root, "rw")?;
    }
    let attributes = sys::MountAttributes {
        clear: libc::MOUNT_ATTR_RDONLY,
        ..Default::default()
    };
    sys::set_mount_attributes(root.as_fd(), attributes)
}

/// Sets the mount option `flag` of the file system whose root directory is `root`, which affects
/// all its mounts.
pub(crate) fn set_superblock_flag(root: impl AsFd, flag: &str) -> sys::Sys<()> {
    let flags = FsPickFlags::FSPICK_EMPTY_PATH | FsPickFlags::FSPICK_CLOEXEC;
    let superblock = fspick(root, "", flags)?;
    fsconfig_set_flag(&superblock, flag)?;
    fsconfig_reconfigure(&superblock)
}
