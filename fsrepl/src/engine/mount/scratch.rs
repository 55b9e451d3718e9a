//! A temporary writable layer over a write-protected replica, for package scripts.
//!
//! The layer is an overlay whose lower directory is the read-only cover, so no write reaches the
//! replica. The cover stays in place below it, and protects the directory once it is unmounted.
//! Like a cover, a layer is recognised from the mount table. A starting engine removes it.

mod salvage;

pub use salvage::{Salvage, Writers, salvage_layer};

use super::mountinfo::{self, Mount};
use crate::limits::STALE_MOUNTS;
use crate::os::resolved_dir::ResolvedDir;
use crate::os::selinux::Label;
use crate::os::sys::{enter_new_mount_namespace, run_in_disposable_thread};
use rustix::fs::{StatVfsMountFlags, XattrFlags, fremovexattr, fsetxattr, fstatvfs, getxattr};
use rustix::io::Errno;
use rustix::mount::{
    FsPickFlags, MountFlags, fsconfig_reconfigure, fsconfig_set_flag, fspick, mount,
};
use std::ffi::CString;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, fchown, symlink};
use std::path::{Path, PathBuf};

/// The mount source that identifies a scratch layer.
const SOURCE: &str = "understudy-scratch";
/// The directory in a layer's storage that receives the changes.
const UPPER: &str = "upper";
/// The symbolic link in a layer's storage that names the directory below the layer.
const DIRECTORY_LINK: &str = "directory";
/// With this option, `chown -R` does not copy the content of the files. Some kernels reject it.
const METADATA_ONLY_COPIES: &str = ",metacopy=on,redirect_dir=on";
/// The kernel's limit for the value of an extended attribute.
const MAX_ACL_BYTES: usize = 64 << 10;

pub(super) fn is_scratch_layer(mount: &Mount) -> bool {
    mount.fs_type == "overlay" && mount.source == Path::new(SOURCE)
}

/// Resolves `dir`, and returns it with the ID of its topmost mount, if that is a scratch layer.
fn find(dir: &Path) -> Option<(ResolvedDir, u64)> {
    let dir = ResolvedDir::resolve(dir).ok()?;
    let table = mountinfo::list_mounts().ok()?;
    let top = *mountinfo::mounts_stacked_on(&table, dir.path())
        .ok()?
        .last()?;
    is_scratch_layer(top).then_some((dir, top.id))
}

/// Returns true if the topmost mount on `dir` is a scratch layer.
pub fn is_mounted(dir: &Path) -> bool {
    find(dir).is_some()
}

/// Mounts a scratch layer on `dir`. Its changes are stored in the new directory `storage`.
///
/// # Errors
/// `dir` is not write-protected, or the file system of `storage` cannot hold an overlay or the
/// ACLs of `dir`.
pub fn attach(dir: &Path, storage: &Path) -> io::Result<()> {
    // Descriptors need no escaping in the options, and cannot be redirected after the check.
    let lower = ResolvedDir::resolve(dir)?.open_for_mount()?;
    if !fstatvfs(&lower)?.f_flag.contains(StatVfsMountFlags::RDONLY) {
        return Err(io::Error::other("the directory is not write-protected"));
    }
    let create = |name: &str| {
        let path = storage.join(name);
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&path)?;
        File::open(path)
    };
    let upper = create(UPPER)?;
    let work = create("work")?;
    symlink(std::path::absolute(dir)?, storage.join(DIRECTORY_LINK))?;
    let path_of = |fd: &OwnedFd| format!("/proc/self/fd/{}", fd.as_raw_fd());
    // The root of an overlay has the permissions of the upper directory.
    copy_permissions(&path_of(&lower), &upper)?;
    if let Some(label) = Label::read(&lower) {
        label.apply_to(&upper)?;
    }
    let (upper, work) = (OwnedFd::from(upper), OwnedFd::from(work));
    let [lower_path, upper_path, work_path] = [&lower, &upper, &work].map(path_of);
    let mount_with = |extra: &str| -> io::Result<()> {
        let options = CString::new(format!(
            "lowerdir={lower_path},upperdir={upper_path},workdir={work_path},index=off{extra}"
        ))?;
        let flags = MountFlags::NOSUID | MountFlags::NODEV;
        Ok(mount(SOURCE, &lower_path, "overlay", flags, &*options)?)
    };
    mount_with(METADATA_ONLY_COPIES).or_else(|_| mount_with(""))
}

/// Copies the owner, mode and ACLs of a directory. With an ACL, the group bits of the mode are its
/// mask, so the mode alone could give the owning group more access.
fn copy_permissions(from: &str, to: &File) -> io::Result<()> {
    let metadata = fs::metadata(from)?;
    fchown(to, Some(metadata.uid()), Some(metadata.gid()))?;
    let mut acl = vec![0_u8; MAX_ACL_BYTES];
    for name in ["system.posix_acl_access", "system.posix_acl_default"] {
        match getxattr(from, name, &mut acl[..]) {
            Ok(len) => fsetxattr(to, name, &acl[..len], XattrFlags::empty())?,
            // `to` may have inherited an ACL from its parent.
            Err(Errno::NODATA | Errno::OPNOTSUPP) => match fremovexattr(to, name) {
                Ok(()) | Err(Errno::NODATA | Errno::OPNOTSUPP) => {}
                Err(err) => return Err(err.into()),
            },
            Err(err) => return Err(err.into()),
        }
    }
    to.set_permissions(metadata.permissions())
}

/// Makes the scratch layer on `dir` read-only, if there is one, so that a process which stays in it
/// after [`detach`] cannot begin another write. The kernel refuses that while a file is open for
/// writing.
pub fn seal(dir: &Path) -> Writers {
    let Some((dir, id)) = find(dir) else {
        return Writers::None;
    };
    let Ok(Some(layer)) = mountinfo::open_mount_if_topmost(&dir, id) else {
        return Writers::Remaining;
    };

    match make_superblock_read_only(&layer) {
        Ok(()) => Writers::None,
        Err(_) => Writers::Remaining,
    }
}

/// Unlike an attribute of the mount, this includes its copies in the namespaces of other services.
fn make_superblock_read_only(mount: &OwnedFd) -> Result<(), Errno> {
    let flags = FsPickFlags::FSPICK_EMPTY_PATH | FsPickFlags::FSPICK_CLOEXEC;
    let superblock = fspick(mount, "", flags)?;
    fsconfig_set_flag(&superblock, "ro")?;
    fsconfig_reconfigure(&superblock)
}

/// Unmounts the scratch layers on top of `dir`. A process that still uses one keeps its files, and
/// remains unable to modify the replica.
///
/// # Errors
/// A layer could not be unmounted.
pub fn detach(dir: &Path) -> io::Result<()> {
    for _ in 0..STALE_MOUNTS {
        let Some((dir, id)) = find(dir) else {
            return Ok(());
        };
        mountinfo::lazy_unmount_if_topmost(&dir, id)?;
    }
    Err(io::Error::other(
        "the directory has too many scratch layers",
    ))
}

/// Runs `operation` such that it reaches the replicas in `dirs` instead of their scratch layers.
///
/// If there is a layer, it runs in a private mount namespace. Its changes to the mounts therefore
/// never expose a replica to a package script.
///
/// # Errors
/// The namespace could not be prepared.
pub fn run_below<T: Send>(dirs: &[PathBuf], operation: impl FnOnce() -> T + Send) -> io::Result<T> {
    if !dirs.iter().any(|dir| is_mounted(dir)) {
        return Ok(operation());
    }
    run_in_disposable_thread(|| {
        enter_new_mount_namespace()?;
        dirs.iter().try_for_each(|dir| detach(dir))?;
        Ok(operation())
    })
}
