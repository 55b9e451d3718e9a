//! A loop device with direct I/O that the kernel detaches at its last close.
//!
//! `losetup` cannot attach a file that is in no mount table, and a device that it attaches remains
//! if the caller is killed before marking it for removal.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

pub(super) const LOOP_MAJOR: u32 = 7;
const LOOP_CONFIGURE: libc::Ioctl = 0x4c0a;
const LO_FLAGS_AUTOCLEAR: u32 = 4;
const LO_FLAGS_DIRECT_IO: u32 = 16;
/// Another process can take or remove a free device before it is attached.
const MAX_ATTEMPTS: usize = 100;
/// The index of the number of flushes in `/sys/block/DEVICE/stat`.
const FLUSHES_FIELD: usize = 15;

/// `struct loop_config`, in which the fields that stay zero are merged.
#[repr(C, align(8))]
struct LoopConfig {
    fd: i32,
    block_size: u32,
    before_flags: [u8; 52],
    flags: u32,
    after_flags: [u8; 240],
}
const _: () = assert!(size_of::<LoopConfig>() == 304);

#[derive(Debug)]
pub(super) struct LoopDevice {
    path: PathBuf,
    /// Keeps the device attached, so that `path` cannot come to name another one.
    handle: File,
}

impl LoopDevice {
    /// Attaches `image` to a free device.
    pub fn attach(image: &File) -> io::Result<LoopDevice> {
        let mut result = LoopDevice::try_attach(image);
        for _ in 1..MAX_ATTEMPTS {
            result = result.or_else(|_| LoopDevice::try_attach(image));
        }
        result
    }

    #[expect(unsafe_code, reason = "this ioctl has no safe wrapper")]
    fn try_attach(image: &File) -> io::Result<LoopDevice> {
        let free = testbed::run_checked(std::process::Command::new("losetup").arg("--find"), "")?;
        let path = PathBuf::from(free.trim());
        let handle = File::options().read(true).write(true).open(&path)?;
        let metadata = handle.metadata()?;
        if !metadata.file_type().is_block_device()
            || rustix::fs::major(metadata.rdev()) != LOOP_MAJOR
        {
            return Err(io::Error::other(format!(
                "{} is not a loop device",
                path.display()
            )));
        }
        let config = LoopConfig {
            fd: image.as_raw_fd(),
            block_size: 512,
            before_flags: [0; 52],
            flags: LO_FLAGS_AUTOCLEAR | LO_FLAGS_DIRECT_IO,
            after_flags: [0; 240],
        };
        // SAFETY: `config` has the layout that the request expects, and the kernel only reads it.
        // The request fails without an effect if the device is in use.
        if unsafe { libc::ioctl(handle.as_raw_fd(), LOOP_CONFIGURE, &raw const config) } != 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(LoopDevice { path, handle })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns false if the kernel has fallen back to buffered I/O, which would hide the latency.
    pub fn uses_direct_io(&self) -> io::Result<bool> {
        Ok(self.read_attribute("loop/dio")?.trim() == "1")
    }

    /// Returns the number of flushes, including those of earlier attachments of this device.
    pub fn count_flushes(&self) -> io::Result<u64> {
        let statistics = self.read_attribute("stat")?;
        let field = statistics.split_whitespace().nth(FLUSHES_FIELD);
        field.and_then(|field| field.parse().ok()).ok_or_else(|| {
            io::Error::other(format!(
                "cannot parse the statistics of a loop device: {statistics}"
            ))
        })
    }

    fn read_attribute(&self, name: &str) -> io::Result<String> {
        let minor = rustix::fs::minor(self.handle.metadata()?.rdev());
        fs::read_to_string(format!("/sys/dev/block/{LOOP_MAJOR}:{minor}/{name}"))
    }
}
