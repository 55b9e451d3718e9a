//! Keeps a frozen or dying engine from blocking the host's `sync` indefinitely.
//!
//! The kernel waits for the reply to SYNCFS or to a writeback without a limit, and only the end of
//! the connection releases the caller. The engine therefore sends heartbeats to the periodic
//! helper, from a thread that waits for neither a disk nor the peer. A slow engine is thus never
//! taken for a frozen one.

use crate::fuse::limits::{WATCHDOG_PERIOD, WATCHDOG_SILENT_PERIODS};
use crate::fuse::{ConnectionControl, needs_doorbell};
use crate::os::kernel::SYNCHRONOUS_WRITEBACK;
use crate::os::process::ProcessStat;
use crate::os::resolved_dir::MountedInode;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fd::BorrowedFd;
use rustix::io::retry_on_intr;
use std::io;
use std::os::unix::process::parent_id;

/// The major number of every file system without a block device.
const ANONYMOUS_MAJOR: u32 = 0;

/// Reads heartbeats from `lifeline` until the engine closes it.
///
/// # Errors
/// The connection of `mount` had to be aborted, or a system call has failed.
pub(super) fn watch_engine(lifeline: BorrowedFd<'_>, mount: BorrowedFd<'_>) -> io::Result<()> {
    let device = MountedInode::look_up(mount, "")?.device;
    // On older kernels, `sync` waits only for the doorbell, whose helper releases it.
    let can_block_sync = device.0 != ANONYMOUS_MAJOR && SYNCHRONOUS_WRITEBACK.is_reached();
    // Without a doorbell, one request is this helper's SYNCFS.
    let own_requests = u64::from(!needs_doorbell());
    let control = ConnectionControl::open(device);
    let period = Timespec::try_from(WATCHDOG_PERIOD).map_err(io::Error::other)?;

    // Periods are counted instead of time, so that a pause of the whole host counts only once.
    let mut silent_periods = 0u32;
    loop {
        let mut events = [PollFd::new(&lifeline, PollFlags::IN)];
        if retry_on_intr(|| poll(&mut events, Some(&period)))? != 0 {
            if retry_on_intr(|| rustix::io::read(lifeline, &mut [0u8; 64]))? == 0 {
                return Ok(());
            }
            silent_periods = 0;
            continue;
        }

        // A killed engine keeps the connection open while one of its threads waits in the kernel:
        // for a disk, or for a writeback that the other threads would have served.
        if ProcessStat::read(parent_id()).is_some_and(|engine| engine.state == 'Z') {
            return Ok(control.abort()?);
        }

        silent_periods = silent_periods.saturating_add(1);
        if can_block_sync
            && silent_periods >= WATCHDOG_SILENT_PERIODS
            && control.count_pending_requests()? > own_requests
        {
            control.abort()?;
            return Err(io::Error::other(format!(
                "the engine was frozen for {:?} while processes waited for it, so the directory \
                 has been disconnected",
                WATCHDOG_PERIOD * silent_periods
            )));
        }
    }
}
