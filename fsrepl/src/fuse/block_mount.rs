//! Mounts a directory as `fuseblk`, the only type of FUSE mount that receives `sync` and `syncfs`.
//!
//! That type needs a block device, which stores nothing. It is a loop device over one page of
//! memory, or over the file of a [`Doorbell`] if the kernel is too old to send those calls. The
//! kernel detaches it when the file system ends.
//!
//! Cron jobs and unit guards look for the type `fuse.understudy` with `findmnt`, which also lists
//! hidden mounts. A [`Marker`] of that type therefore lies directly below the replica.

use super::doorbell::Doorbell;
use super::limits::{BLOCK_BYTES, LOOP_ATTACH_ATTEMPTS};
use crate::os::kernel::KernelVersion;
use crate::os::resolved_dir::{MountedInode, ResolvedDir};
use crate::os::sys::{self, Sys};
use rustix::fd::{AsFd, OwnedFd};
use rustix::fs::{FileType, MemfdFlags, Mode, OFlags, memfd_create, mknodat, openat};
use rustix::io::Errno;
use rustix::mount::UnmountFlags;
use std::fs::File;
use std::io;

/// The type of a replica that has a block device, as the mount table shows it.
pub const BLOCK_FS_TYPE: &str = "fuseblk.understudy";
/// The source of a marker in the mount table.
pub const MARKER_SOURCE: &str = "understudy-marker";
/// The source of a replica in the mount table. With a path in `/dev`, systemd would make the mount
/// depend on that device.
pub(super) const SOURCE: &str = "understudy";

/// The first kernel that sends SYNCFS to a `fuseblk` mount.
const SYNCFS_FOR_FUSEBLK: KernelVersion = KernelVersion(6, 18);

/// An attached loop device that holds no data.
pub(super) struct PlaceholderDevice {
    /// A private directory in which the device's node has the name [`SOURCE`].
    node_dir: OwnedFd,
    /// Keeps the device attached until it is mounted.
    pub file: File,
    pub doorbell: Option<Doorbell>,
}

/// Returns true unless this kernel sends SYNCFS to a mount with a block device.
pub(crate) fn needs_doorbell() -> bool {
    !SYNCFS_FOR_FUSEBLK.is_reached() || crate::faults::is_doorbell_forced()
}

impl PlaceholderDevice {
    pub fn attach() -> io::Result<PlaceholderDevice> {
        let control = File::open(sys::LOOP_CONTROL_DEVICE)?;
        if needs_doorbell() {
            let (doorbell, image) = Doorbell::start()?;
            let mut device = PlaceholderDevice::attach_image(&control, &image)?;
            Doorbell::test(&device.file)?;
            device.doorbell = Some(doorbell);
            return Ok(device);
        }

        let memory = File::from(memfd_create(SOURCE, MemfdFlags::CLOEXEC)?);
        memory.set_len(BLOCK_BYTES)?;
        let mut device = PlaceholderDevice::attach_image(&control, &memory)?;
        // A kernel without `CONFIG_BLK_DEV_WRITE_MOUNTED` mounts no device that has a writer.
        device.file = open_node(&device.node_dir, OFlags::RDONLY)?;
        Ok(device)
    }

    fn attach_image(control: &File, image: &File) -> io::Result<PlaceholderDevice> {
        for _ in 0..LOOP_ATTACH_ATTEMPTS {
            let index = sys::find_free_loop_device(control.as_fd())?;
            match PlaceholderDevice::attach_at(index, image) {
                // Another process has taken or removed the device.
                Err(Errno::BUSY | Errno::NXIO) => {}
                result => return Ok(result?),
            }
        }
        Err(io::Error::other("other processes take every free device"))
    }

    fn attach_at(index: u32, image: &File) -> Sys<PlaceholderDevice> {
        // The minor number differs from the index if the driver reserves numbers for partitions.
        let number = rustix::fs::stat(format!("/dev/loop{index}"))?.st_rdev;

        let node_dir = sys::mount_detached("tmpfs", &[])?;
        let mode = Mode::RUSR | Mode::WUSR;
        mknodat(&node_dir, SOURCE, FileType::BlockDevice, mode, number)?;

        let file = open_node(&node_dir, OFlags::RDWR)?;
        sys::attach_loop_device(file.as_fd(), image.as_fd())?;
        Ok(PlaceholderDevice {
            node_dir,
            file,
            doorbell: None,
        })
    }

    /// Calls `mount` in a thread in which the relative path [`SOURCE`] names this device.
    pub fn run_beside_node<T: Send>(
        &self,
        mount: impl FnOnce() -> io::Result<T> + Send,
    ) -> io::Result<T> {
        sys::run_in_disposable_thread(|| {
            rustix::process::fchdir(&self.node_dir)?;
            mount()
        })
    }
}

fn open_node(node_dir: &OwnedFd, access: OFlags) -> Sys<File> {
    openat(node_dir, SOURCE, access | OFlags::CLOEXEC, Mode::empty()).map(File::from)
}

/// A FUSE mount without a server, on which every access fails. Dropping this unmounts it if it is
/// the topmost mount.
pub(super) struct Marker {
    dir: ResolvedDir,
    root: MountedInode,
}

impl Marker {
    /// Takes over the mount that has just been made on `dir`.
    pub fn adopt(dir: &ResolvedDir) -> Sys<Marker> {
        Ok(Marker {
            dir: dir.clone(),
            root: dir.look_up()?,
        })
    }

    fn unmount_if_topmost(&self) -> io::Result<()> {
        let top = self.dir.open_for_mount()?;
        // The marker may be gone, and another mount may have received its numbers.
        if MountedInode::look_up(&top, "")? == self.root
            && rustix::fs::fstatfs(&top).err() == Some(Errno::NOTCONN)
        {
            rustix::mount::unmount(sys::fd_path(&top), UnmountFlags::DETACH)?;
        }
        Ok(())
    }
}

impl Drop for Marker {
    fn drop(&mut self) {
        if let Err(err) = self.unmount_if_topmost() {
            tracing::debug!(%err, "cannot remove the marker mount; the next start does");
        }
    }
}
