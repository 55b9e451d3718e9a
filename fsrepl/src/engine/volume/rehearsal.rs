//! Performs those steps of a volume's activation that need no access to its image.

use super::filesystem;
use super::loop_device::{self, LoopDevice};
use crate::engine::mount::volume::create_mount_point;
use crate::engine::mount::{attachments, mountinfo};
use crate::engine::options::EngineResult;
use crate::os::access::{build_write_failure, check_creatable, check_misc_device};
use crate::os::sys::{self, LOOP_CONTROL_DEVICE};
use fsrepl_types::report::{Failure, FailureKind};
use fsrepl_types::volume::{VolumeOptions, device_path};
use rustix::fs::{MemfdFlags, makedev, memfd_create};
use std::fs::File;
use std::io;
use std::path::Path;

/// The major number of loop devices.
const LOOP_MAJOR: u32 = 7;

/// Checks that this process could attach and mount the volume `name` of `module`.
pub(in crate::engine) fn rehearse_activation(
    module: &str,
    name: &str,
    volume: &VolumeOptions,
) -> EngineResult {
    let failure = |reason: String, hint: &str| {
        let operation = format!("cannot use volume {name}");
        Failure::new(FailureKind::Failed, operation, reason, hint)
    };
    let node = device_path(module, name);

    check_misc_device(LOOP_CONTROL_DEVICE, loop_device::CONTROL_MINOR).map_err(|err| {
        failure(
            format!("{LOOP_CONTROL_DEVICE}: {err}"),
            "run `modprobe loop`",
        )
    })?;
    attach_empty_file(&node).map_err(|err| {
        let reason = format!("failed to attach a loop device: {err}");
        failure(reason, "in a container, share the host's /dev")
    })?;

    for dir in node
        .parent()
        .into_iter()
        .chain([Path::new(attachments::RECORDS)])
    {
        check_creatable(dir).map_err(|err| build_write_failure(dir, &err))?;
    }
    create_private_node().map_err(|err| {
        let reason = format!("failed to create a device node: {err}");
        failure(reason, "run the daemon with CAP_MKNOD")
    })?;

    let (Some(kind), Some(mount)) = (volume.filesystem, &volume.mount) else {
        return Ok(());
    };
    filesystem::check_mount_tools(kind)
        .map_err(|err| failure(err.to_string(), "install that program"))?;
    // The secondary's engine keeps the mount point in existence, so this creates nothing new.
    create_mount_point(mount).map(drop)
}

/// Attaches and removes a device beside that of the volume `node`, unless `/dev` is a devtmpfs.
/// There the device is certain to appear, and each attempt would wake udev and its listeners.
fn attach_empty_file(node: &Path) -> io::Result<()> {
    let table = mountinfo::list_mounts()?;
    let dev = mountinfo::find_containing_mount(&table, Path::new("/dev"));
    if dev.is_some_and(|mount| mount.fs_type == "devtmpfs") {
        return Ok(());
    }

    let image = File::from(memfd_create("rehearsal", MemfdFlags::CLOEXEC)?);
    LoopDevice::attach(&image, &node.join("rehearsal"))?.remove();
    Ok(())
}

/// Creates a device node in a file system that no other process sees.
fn create_private_node() -> io::Result<()> {
    let dir = sys::mount_detached("tmpfs", &[])?;
    loop_device::create_node(&sys::fd_path(&dir).join("node"), makedev(LOOP_MAJOR, 0))
}
