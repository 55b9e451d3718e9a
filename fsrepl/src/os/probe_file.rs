//! The file that probes write to. The application cannot see it, and it is neither replicated nor
//! tracked in the activity log.

use super::media::{Page, is_transfer_error, write_page};
use rustix::fs::{Mode, OFlags, fdatasync, openat, renameat};
use rustix::io::Errno;
use std::os::fd::OwnedFd;

const PROBE_FILE: &str = "probe";
/// A probe file whose sector has failed. It keeps that sector from being allocated again.
const FAILED_PROBE_FILE: &str = "probe.bad";

/// Overwrites and flushes one page of the probe file in a `.understudy` directory. Blocks for as
/// long as the disk hangs. After an error, the next call uses a new file, so that one bad sector
/// does not count as a failed disk.
pub(crate) fn write_probe_file(meta_dir: &OwnedFd) -> Result<(), Errno> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = openat(meta_dir, PROBE_FILE, flags, Mode::RUSR | Mode::WUSR)?;
    crate::os::reserve::disable_copy_on_write(&file);
    let result = write_page(&file, 0, &Page([0; _])).and_then(|()| fdatasync(&file));
    if result.is_err_and(is_transfer_error) {
        // If this fails too, so does the next probe.
        let _ = renameat(meta_dir, PROBE_FILE, meta_dir, FAILED_PROBE_FILE);
    }
    result
}
