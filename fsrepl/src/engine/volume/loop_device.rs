//! The loop device of a volume.
//!
//! Queue settings outlive an attachment, so a volume creates a device of its own instead of taking
//! a free one, and removes it afterwards.

use crate::limits::{LOOP_DETACH_POLL_INTERVAL, LOOP_DETACH_TIMEOUT};
use crate::os::block_device::format_device_number;
use crate::os::sys::{self, LoopControl};
use rustix::fd::AsFd;
use rustix::fs::{CWD, FileType, Mode, mknodat};
use rustix::io::Errno;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Instant;

pub(super) const CONTROL_MINOR: u32 = 237;
/// The indexes for volumes. They are far above those that `losetup` assigns, and valid with any
/// `max_part` parameter of the driver.
const INDEXES: Range<u32> = 1024..4096;
/// The number of indexes that are tried.
const ATTACH_ATTEMPTS: u32 = 256;

/// An attached loop device. The kernel detaches it once it is neither open nor mounted, even if
/// this process is killed.
pub(super) struct LoopDevice {
    index: u32,
    file: File,
    number: u64,
}

impl LoopDevice {
    /// Attaches `image` with direct I/O. The index is derived from `name`, so that a volume
    /// normally has the same device number on both nodes and at every start.
    pub fn attach(image: &File, name: &Path) -> io::Result<LoopDevice> {
        let control = File::open(sys::LOOP_CONTROL_DEVICE)?;
        let [low, high, ..] = *blake3::hash(name.as_os_str().as_bytes()).as_bytes();
        let first = u32::from(u16::from_le_bytes([low, high]));
        for offset in first..first + ATTACH_ATTEMPTS {
            let index = INDEXES.start + offset % (INDEXES.end - INDEXES.start);
            // This removes a device that a killed process left. It fails if the device is in use.
            let _ = sys::control_loop_device(control.as_fd(), LoopControl::Remove, index);
            match LoopDevice::add(&control, index, image) {
                // Another process has taken or removed the device.
                Err(Errno::EXIST | Errno::BUSY | Errno::NXIO) => {}
                Err(Errno::NOENT) => {
                    let _ = sys::control_loop_device(control.as_fd(), LoopControl::Remove, index);
                    let reason = format!(
                        "{} has not appeared; /dev must be a devtmpfs",
                        path_of(index).display()
                    );
                    return Err(io::Error::new(io::ErrorKind::NotFound, reason));
                }
                result => return Ok(result?),
            }
        }
        Err(io::Error::other("no loop device is free"))
    }

    fn add(control: &File, index: u32, image: &File) -> sys::Sys<LoopDevice> {
        sys::control_loop_device(control.as_fd(), LoopControl::Add, index)?;
        let opened = File::options().read(true).write(true).open(path_of(index));
        let file = opened.map_err(|err| sys::to_errno(&err))?;
        sys::attach_loop_device(file.as_fd(), image.as_fd())?;
        let number = rustix::fs::fstat(&file)?.st_rdev;
        Ok(LoopDevice {
            index,
            file,
            number,
        })
    }

    /// Returns the kernel's name of the device, such as `loop1234`.
    pub fn name(&self) -> String {
        format!("loop{}", self.index)
    }

    pub fn path(&self) -> PathBuf {
        path_of(self.index)
    }

    pub fn file(&self) -> &File {
        &self.file
    }

    /// Returns the device number as `major:minor`.
    pub fn number(&self) -> String {
        format_device_number(self.number)
    }

    /// Returns the size in bytes.
    pub fn size(&self) -> io::Result<u64> {
        Ok(rustix::fs::seek(&self.file, rustix::fs::SeekFrom::End(0))?)
    }

    pub fn is_read_only(&self) -> bool {
        fs::read(format!("/sys/block/{}/ro", self.name())).is_ok_and(|flag| flag == b"1\n")
    }

    /// Returns true if a file system or a stacked device has opened the device exclusively.
    pub fn is_claimed(&self) -> bool {
        let opened = File::options()
            .read(true)
            .custom_flags(libc::O_EXCL)
            .open(self.path());
        opened.is_err_and(|err| err.kind() == io::ErrorKind::ResourceBusy)
    }

    /// Writes the device's sysfs attribute `name`.
    pub fn set_attribute(&self, name: &str, value: &str) -> io::Result<()> {
        fs::write(format!("/sys/block/{}/{name}", self.name()), value)
    }

    /// Makes writers wait while the device has `bytes` of dirty data in the page cache. This has no
    /// effect before Linux 6.2, or if /sys is read-only.
    pub fn limit_dirty_bytes(&self, bytes: u64) {
        // The kernel refuses a value above its global limit, which then applies instead.
        let is_set = self
            .set_attribute("bdi/max_bytes", &bytes.to_string())
            .is_ok();
        let _ = self.set_attribute("bdi/strict_limit", if is_set { "1" } else { "0" });
    }

    /// Creates or replaces the device node `path`, which only root can open.
    pub fn create_node(&self, path: &Path) -> io::Result<()> {
        create_node(path, self.number)
    }

    /// Removes the node `path` if it refers to this device.
    pub fn remove_node(&self, path: &Path) {
        if fs::metadata(path).is_ok_and(|node| node.rdev() == self.number) {
            let _ = fs::remove_file(path);
        }
    }

    /// Closes the device, and removes it if its other users close it within
    /// [`LOOP_DETACH_TIMEOUT`]. udev opens a device briefly after every change.
    pub fn remove(self) {
        drop(self.file);
        let Ok(control) = File::open(sys::LOOP_CONTROL_DEVICE) else {
            return;
        };
        let deadline = Instant::now() + LOOP_DETACH_TIMEOUT;
        while sys::control_loop_device(control.as_fd(), LoopControl::Remove, self.index)
            == Err(Errno::BUSY)
            && Instant::now() < deadline
        {
            std::thread::sleep(LOOP_DETACH_POLL_INTERVAL);
        }
    }

    /// Fails unless `dir` is in the file system on this device.
    pub fn ensure_holds(&self, dir: impl AsFd) -> io::Result<()> {
        if rustix::fs::fstat(dir)?.st_dev != self.number {
            return Err(io::Error::other("another process has unmounted it"));
        }
        Ok(())
    }
}

/// Creates or replaces the node `path` of the block device `number`.
pub(super) fn create_node(path: &Path, number: u64) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    let _ = fs::remove_file(path);
    let mode = Mode::RUSR | Mode::WUSR;
    Ok(mknodat(CWD, path, FileType::BlockDevice, mode, number)?)
}

fn path_of(index: u32) -> PathBuf {
    PathBuf::from(format!("/dev/loop{index}"))
}
