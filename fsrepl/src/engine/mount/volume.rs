//! The traces of a block volume outside its directory: the device node, the mount point, and the
//! copies of its mount in other mount namespaces.

use super::guard::ReadOnlyCover;
use super::holders::{self, Holder};
use super::mountinfo;
use crate::block_device::format_device_number;
use crate::engine::options::DirectoryOptions;
use crate::sys;
use fsrepl_types::report::Failure;
use fsrepl_types::volume::IMAGE_FILE;
use rustix::fd::AsFd;
use rustix::mount::{UnmountFlags, unmount};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::collections::HashSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Returns the `major:minor` number of the volume in `directory` if it is on its mount point.
///
/// The volume is recognised by the file of its loop device, so that no other disk or volume is
/// mistaken for it. No request is sent to the file system.
pub fn find_mounted_device(directory: &DirectoryOptions) -> Option<String> {
    let mount_point = directory.volume_mount_point()?;
    mountinfo::reject_untrusted_symlink(mount_point).ok()?;
    let mount_point = mountinfo::canonicalize_mount_point(mount_point).ok()?;
    let table = mountinfo::list_mounts().ok()?;
    let device = &mountinfo::mounts_stacked_on(&table, &mount_point)
        .ok()?
        .pop()?
        .device;
    let file = fs::read_to_string(format!("/sys/dev/block/{device}/loop/backing_file")).ok()?;
    let file = Path::new(file.trim_end().trim_end_matches(" (deleted)"));
    // Once the engine's mount has been detached, the kernel shows the path within that mount.
    let parents = [
        mountinfo::canonicalize_mount_point(&directory.path).ok()?,
        "/".into(),
    ];
    (parents.iter().any(|parent| file == parent.join(IMAGE_FILE))).then(|| device.clone())
}

/// Returns the `major:minor` number of the device `node`, or `None` if it does not exist.
pub fn read_device_number(node: &Path) -> Option<String> {
    Some(format_device_number(fs::metadata(node).ok()?.rdev()))
}

/// Returns the mount points of `device` (`major:minor`) in this namespace, newest first.
pub fn list_mount_points(device: &str) -> Vec<PathBuf> {
    list_mount_points_of_process(Path::new("/proc/thread-self"), device)
}

fn list_mount_points_of_process(process: &Path, device: &str) -> Vec<PathBuf> {
    let table = mountinfo::read_mountinfo(&process.join("mountinfo")).unwrap_or_default();
    (table.into_iter().rev())
        .filter(|mount| mount.device == device)
        .map(|mount| mount.mount_point)
        .collect()
}

/// Returns the processes that have opened `node`, or use the file system on `device` through any
/// mount.
pub fn find_users(device: &str, node: &Path) -> Vec<Holder> {
    let mut users = holders::find_processes_using_mounts_of_device(device);
    users.extend(holders::find_processes_using_dir(node));
    users
}

/// Lazily unmounts `device` (`major:minor`) in every mount namespace that has a process.
///
/// Each container or sandboxed service that started while the volume was mounted has a copy of the
/// mount. An unused copy would keep the file system from being unmounted, and the loop device
/// attached. Removing the last mount blocks until the file system has been flushed.
pub fn unmount_everywhere(device: &str) {
    let others = holders::list_other_pids().map(|pid| PathBuf::from(format!("/proc/{pid}")));
    let mut visited = HashSet::new();
    for process in std::iter::once("/proc/thread-self".into()).chain(others) {
        let link = process.join("ns/mnt");
        if !fs::read_link(&link).is_ok_and(|id| visited.insert(id)) {
            continue;
        }
        let mount_points = list_mount_points_of_process(&process, device);
        if !mount_points.is_empty()
            && let Err(err) = unmount_in_namespace_of(&process, device, &mount_points)
        {
            tracing::warn!(%err, namespace = %link.display(), "failed to unmount a volume");
        }
    }
}

fn unmount_in_namespace_of(process: &Path, device: &str, paths: &[PathBuf]) -> io::Result<()> {
    let namespace = File::open(process.join("ns/mnt"))?;
    let root = File::open(process.join("root"))?;
    let proc = File::open("/proc")?;
    sys::run_in_disposable_thread(|| {
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Mount))?;
        rustix::process::fchdir(&root)?;
        rustix::process::chroot(".")?;
        // The namespace may have no /proc in which this thread is visible.
        rustix::process::fchdir(&proc)?;
        for path in paths {
            // Only the mount table is consulted, because a failed XFS rejects even stat(2).
            let table = mountinfo::read_mountinfo(Path::new("thread-self/mountinfo"))?;
            let stack = mountinfo::mounts_stacked_on(&table, path).unwrap_or_default();
            if stack.last().is_some_and(|top| top.device == device) {
                unmount(path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?;
            }
        }
        Ok(())
    })
}

/// Unmounts the volume that a killed engine left mounted, if `directory` holds one. The caller must
/// have established that the engine is dead. The mount point stays write-protected.
pub fn remove_stale_mount(directory: &DirectoryOptions) {
    if let Some(device) = find_mounted_device(directory) {
        unmount_everywhere(&device);
    }
}

/// Removes the device `node` if the process that created it was killed. The number of a detached
/// loop device can be assigned again, so the node must not outlive it.
pub fn remove_stale_node(node: &Path) {
    let is_detached = |device| !Path::new(&format!("/sys/dev/block/{device}/loop")).exists();
    if read_device_number(node).is_some_and(is_detached) {
        let _ = fs::remove_file(node);
    }
}

/// Makes the mount point of an inactive volume read-only, if `directory` has one. An application
/// that is started by mistake then cannot write to the unreplicated directory below the mount.
pub fn protect_mount_point(directory: &DirectoryOptions) -> Result<(), Failure> {
    let Some(path) = directory.volume_mount_point() else {
        return Ok(());
    };
    let is_covered = mountinfo::find_untrusted_symlink(path).is_none()
        && super::has_protective_read_only_mount(path);
    if is_covered || find_mounted_device(directory).is_some() {
        return Ok(());
    }
    ReadOnlyCover::attach(&create_mount_point(path)?).map(drop)
}

/// Creates the directory `path` if it is missing, and returns its canonical path.
///
/// # Errors
/// It cannot be created, or a user other than root could redirect it with a symbolic link.
pub fn create_mount_point(path: &Path) -> Result<PathBuf, Failure> {
    let create = || {
        mountinfo::reject_untrusted_symlink(path)?;
        fs::create_dir_all(path)?;
        path.canonicalize()
    };
    create().map_err(|err| {
        let operation = format!("cannot use {} as a mount point", path.display());
        Failure::from_io(operation, &err, "specify a directory")
    })
}
