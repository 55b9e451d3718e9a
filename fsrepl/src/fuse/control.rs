//! A FUSE connection's directory in `fusectl`. Nothing here sends a request to the file system.

use super::limits::{QUEUED_WRITEBACK_POLL_INTERVAL, QUEUED_WRITEBACK_TIMEOUT};
use crate::os::sys::{self, Sys};
use rustix::fd::OwnedFd;
use rustix::fs::{Mode, OFlags, openat};
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::time::Instant;

/// The number of bits of the minor number in the kernel's internal form of a device number.
const MINOR_BITS: u32 = 20;

/// Inspects and aborts one connection. If `fusectl` is unavailable, every method fails.
pub struct ConnectionControl {
    directory: Sys<OwnedFd>,
    abort: Sys<OwnedFd>,
}

impl ConnectionControl {
    /// Opens the connection of the file system with this major and minor number. Its mount must
    /// still exist, because the number is reused afterwards.
    pub fn open((major, minor): (u32, u32)) -> ConnectionControl {
        let directory = open_directory(major << MINOR_BITS | minor);
        let abort = open_file(&directory, "abort", OFlags::WRONLY);
        ConnectionControl { directory, abort }
    }

    /// Returns the number of queued and unanswered requests.
    pub fn count_pending_requests(&self) -> io::Result<u64> {
        // The kernel computes the number only once for each open file.
        let waiting = open_file(&self.directory, "waiting", OFlags::RDONLY)?;
        match io::read_to_string(File::from(waiting))?.trim() {
            // The connection has ended.
            "" => Ok(0),
            count => count.parse().map_err(io::Error::other),
        }
    }

    /// Waits for a moment at which exactly `count` requests are pending. Returns false if there is
    /// none within [`QUEUED_WRITEBACK_TIMEOUT`].
    pub(super) fn wait_for_request_count(&self, count: u64) -> bool {
        let deadline = Instant::now() + QUEUED_WRITEBACK_TIMEOUT;
        while self.count_pending_requests().ok() != Some(count) {
            if Instant::now() >= deadline {
                return false;
            }
            std::thread::sleep(QUEUED_WRITEBACK_POLL_INTERVAL);
        }
        true
    }

    /// Makes all pending and future requests fail.
    pub fn abort(&self) -> Sys<()> {
        rustix::io::write(self.abort.as_ref().map_err(|err| *err)?, b"1").map(drop)
    }
}

/// Aborts the FUSE connection of the mount with the device number `device` (`major:minor`). This
/// needs no help from the process that serves the mount.
pub fn abort_connection(device: &str) -> Sys<()> {
    let numbers = device
        .split_once(':')
        .and_then(|(major, minor)| Some((major.parse().ok()?, minor.parse().ok()?)));
    ConnectionControl::open(numbers.ok_or(Errno::INVAL)?).abort()
}

fn open_directory(connection: u32) -> Sys<OwnedFd> {
    let control = sys::mount_detached("fusectl", &[])?;
    openat(
        &control,
        connection.to_string(),
        OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC,
        Mode::empty(),
    )
}

fn open_file(directory: &Sys<OwnedFd>, name: &str, access: OFlags) -> Sys<OwnedFd> {
    let directory = directory.as_ref().map_err(|err| *err)?;
    openat(directory, name, access | OFlags::CLOEXEC, Mode::empty())
}
