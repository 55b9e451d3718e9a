//! Traces the files of applications with fanotify, which never makes them wait. See
//! `docs/internals/design-applications.md`.

pub mod ledger;
pub mod start;
pub mod writes;

use nix::sys::fanotify::{EventFFlags, Fanotify, InitFlags};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::{io, time::Duration};

fn open_group(flags: u32) -> io::Result<Fanotify> {
    let flags = InitFlags::from_bits_retain(flags | libc::FAN_CLOEXEC | libc::FAN_NONBLOCK);
    let file_flags = EventFFlags::O_CLOEXEC | EventFFlags::O_NONBLOCK;
    Ok(Fanotify::init(flags, file_flags)?)
}

/// Returns true if `group` has an event within half a second.
fn wait_for_events(group: &Fanotify) -> io::Result<bool> {
    let timeout = Timespec::try_from(Duration::from_millis(500)).map_err(io::Error::other)?;
    let wait = || poll(&mut [PollFd::new(group, PollFlags::IN)], Some(&timeout));
    Ok(rustix::io::retry_on_intr(wait)? > 0)
}

/// Starts a thread whose faults must not affect failover.
pub fn spawn_nonfatal(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let run = || {
        fsrepl::panics::make_thread_panics_nonfatal();
        work();
    };
    let thread = std::thread::Builder::new().name(name.into());
    thread.spawn(run).map(drop)
}
