//! The traces of a block volume outside its directory: the device node, the mount point, and the
//! copies of its mount in other mount namespaces.

use super::guard::ReadOnlyCover;
use super::{attachments, holders, mountinfo, volume_users};
use crate::engine::options::DirectoryOptions;
use crate::os::block_device::format_device_number;
use crate::os::resolved_dir::ResolvedDir;
use crate::os::sys;
use fsrepl_types::report::{Failure, FailureKind};
use rustix::fd::AsFd;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Returns the `major:minor` number of the device `node`, or `None` if it does not exist.
pub fn read_device_number(node: &Path) -> Option<String> {
    Some(format_device_number(fs::metadata(node).ok()?.rdev()))
}

/// Returns the mount points of `device` (`major:minor`) in this namespace, newest first.
pub fn list_mount_points(device: &str) -> Vec<PathBuf> {
    list_mount_points_of_process(Path::new("/proc/thread-self"), &[device.to_owned()])
}

fn list_mount_points_of_process(process: &Path, devices: &[String]) -> Vec<PathBuf> {
    let table = mountinfo::read_mountinfo(&process.join("mountinfo")).unwrap_or_default();
    table
        .into_iter()
        .rev()
        .filter(|mount| devices.contains(&mount.device))
        .map(|mount| mount.mount_point)
        .collect()
}

/// Lazily unmounts `device` (`major:minor`) and its overlays in every mount namespace that has a
/// process.
///
/// Each container or sandboxed service that started while the volume was mounted has a copy of the
/// mount. An unused copy would keep the file system from being unmounted, and the loop device
/// attached. Removing the last mount blocks until the file system has been flushed.
pub fn unmount_everywhere(device: &str) {
    let mut devices = volume_users::list_overlays(device);
    devices.push(device.to_owned());
    for process in holders::list_mount_namespaces() {
        let mount_points = list_mount_points_of_process(&process, &devices);
        if !mount_points.is_empty()
            && let Err(err) = unmount_in_namespace_of(&process, &devices, &mount_points)
        {
            // This includes the mounts of a user namespace, which the kernel locks in place.
            tracing::warn!(%err, process = %process.display(), "failed to unmount a volume");
        }
    }
}

fn unmount_in_namespace_of(
    process: &Path,
    devices: &[String],
    paths: &[PathBuf],
) -> io::Result<()> {
    let namespace = File::open(process.join("ns/mnt"))?;
    let root = File::open(process.join("root"))?;
    let proc = File::open("/proc")?;
    sys::run_in_disposable_thread(|| {
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Mount))?;
        rustix::process::fchdir(&root)?;
        rustix::process::chroot(".")?;
        for path in paths {
            // The namespace may have no /proc in which this thread is visible.
            rustix::process::fchdir(&proc)?;
            // Only the mount table is consulted, because a failed XFS rejects even stat(2).
            let table = mountinfo::read_mountinfo(Path::new("thread-self/mountinfo"))?;
            let stack = mountinfo::mounts_stacked_on(&table, path).unwrap_or_default();
            if stack
                .last()
                .is_some_and(|top| devices.contains(&top.device))
            {
                ResolvedDir::resolve(path)?.enter_parent_and_detach()?;
            }
        }
        Ok(())
    })
}

/// Unmounts the devices that earlier engines left attached, if `directory` holds a volume. The
/// caller must have established that no engine is running. The mount point stays write-protected.
pub fn remove_stale_mount(directory: &DirectoryOptions) {
    for device in attachments::list_devices(directory) {
        unmount_everywhere(&device);
    }
}

/// Removes the device `node` of a volume. The caller must have established that no engine is
/// running. The number of a detached loop device can be assigned again, so the node must not
/// outlive it.
pub fn remove_stale_node(node: &Path) {
    if read_device_number(node).is_some_and(|device| !attachments::belongs_to_another_node(&device))
    {
        let _ = fs::remove_file(node);
    }
}

/// Makes the mount point of an inactive volume read-only, if `directory` has one. An application
/// that is started by mistake then cannot write to the unreplicated directory below the mount.
pub fn protect_mount_point(directory: &DirectoryOptions) -> Result<(), Failure> {
    let Some(path) = directory.volume_mount_point() else {
        return Ok(());
    };
    let is_covered = super::has_protective_read_only_mount(path);
    if is_covered || attachments::find_mounted_volume(path).is_some() {
        return Ok(());
    }
    ReadOnlyCover::attach_missing(&create_mount_point(path)?)
}

/// Repeats [`protect_mount_point`] if the mount point has been moved or removed.
pub fn restore_mount_point(directory: &DirectoryOptions) -> Result<(), Failure> {
    let is_intact =
        |path| ResolvedDir::resolve(path).is_ok_and(|dir| dir.is_mount_point() != Ok(false));
    if directory.volume_mount_point().is_none_or(is_intact) {
        return Ok(());
    }
    protect_mount_point(directory)
}

/// Creates the directory `path` if it is missing, and resolves it.
///
/// # Errors
/// It cannot be created, or a user other than root could redirect it.
pub fn create_mount_point(path: &Path) -> Result<ResolvedDir, Failure> {
    ResolvedDir::create(path).map_err(|err| {
        let operation = format!("cannot use {} as a mount point", path.display());
        let hint = "if a parent was moved, move it back; otherwise create the parents, \
                    correct their owners, or choose another `mount`";
        Failure::new(FailureKind::Failed, operation, err.to_string(), hint)
    })
}
