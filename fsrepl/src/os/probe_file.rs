//! The file that probes write to. The application cannot see it, and it is neither replicated nor
//! tracked in the activity log.

use rustix::fs::{Mode, OFlags, fdatasync, openat};
use rustix::io::{Errno, pwrite};
use std::os::fd::OwnedFd;

const PROBE_FILE: &str = "probe";

/// Overwrites and flushes one sector of the probe file in a `.understudy` directory. Blocks for as
/// long as the disk hangs.
pub(crate) fn write_probe_file(meta_dir: &OwnedFd) -> Result<(), Errno> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = openat(meta_dir, PROBE_FILE, flags, Mode::RUSR | Mode::WUSR)?;
    crate::os::reserve::disable_copy_on_write(&file);
    pwrite(&file, &[0; 512], 0)?;
    fdatasync(&file)
}
