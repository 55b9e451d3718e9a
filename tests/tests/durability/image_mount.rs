//! Mounts disk images without running a program. The matrix of a volume mounts about 600 images,
//! and starting a process is slow in an emulated guest.

use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_flag,
    fsconfig_set_string, fsmount, fsopen,
};
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use tests::engine::{DEFAULT_TIMEOUT, poll_until_some};

/// A mount that belongs to no namespace. Dropping it unmounts it and frees its loop device.
pub struct ImageMount(OwnedFd);

impl ImageMount {
    /// Mounts a disposable `image`, which replays its journal.
    pub fn new(image: &Path, fs_type: &str) -> io::Result<ImageMount> {
        let image = open_writable(image)?;
        // Another process may take or remove the free device first.
        let attached = poll_until_some(DEFAULT_TIMEOUT, || attach_loop_device(&image).ok());
        let (device_path, _device) = attached.map_or_else(|| attach_loop_device(&image), Ok)?;
        let context = fsopen(fs_type, FsOpenFlags::FSOPEN_CLOEXEC)?;
        fsconfig_set_string(&context, "source", device_path)?;
        // XFS refuses the UUID of the mounted original, and cannot omit its flushes.
        let option = if fs_type == "xfs" {
            "nouuid"
        } else {
            "nobarrier"
        };
        fsconfig_set_flag(&context, option)?;
        fsconfig_create(&context)?;
        let mount = fsmount(
            &context,
            FsMountFlags::FSMOUNT_CLOEXEC,
            MountAttrFlags::empty(),
        )?;
        Ok(ImageMount(mount))
    }

    /// Returns the path of the root directory, which is also valid in child processes.
    pub fn root(&self) -> PathBuf {
        format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd()).into()
    }
}

fn open_writable(path: impl AsRef<Path>) -> io::Result<File> {
    File::options().read(true).write(true).open(path)
}

/// Attaches `image` to a free loop device until that is closed for the last time.
#[expect(unsafe_code, reason = "these ioctls have no safe wrapper")]
fn attach_loop_device(image: &File) -> io::Result<(String, File)> {
    const LOOP_CTL_GET_FREE: libc::Ioctl = 0x4c82;
    const LOOP_CONFIGURE: libc::Ioctl = 0x4c0a;
    const LO_FLAGS_AUTOCLEAR: i32 = 4;
    let check = |result: i32| u32::try_from(result).map_err(|_| io::Error::last_os_error());

    let control = open_writable("/dev/loop-control")?;
    // SAFETY: the request ignores its argument.
    let index = check(unsafe { libc::ioctl(control.as_raw_fd(), LOOP_CTL_GET_FREE, 0) })?;
    let path = format!("/dev/loop{index}");
    let device = open_writable(&path)?;
    // A `struct loop_config`, of which only `fd` and `info.lo_flags` are set.
    let mut config = [0; 76];
    (config[0], config[15]) = (image.as_raw_fd(), LO_FLAGS_AUTOCLEAR);
    // SAFETY: `config` has the 304 bytes that the kernel reads.
    check(unsafe { libc::ioctl(device.as_raw_fd(), LOOP_CONFIGURE, config.as_ptr()) })?;
    Ok((path, device))
}
