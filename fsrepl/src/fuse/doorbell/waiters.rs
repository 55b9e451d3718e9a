//! Keeps the callers of `syncfs` from taking a failed ring for a success.
//!
//! The kernel reports a failed write to only one of the callers that wait for it. The others would
//! acknowledge data that a failover may be about to discard, so they must never return. Which one
//! gets the error cannot be known, and the writeback helper may be among them.

use crate::os::helper_command::WRITEBACK_HELPER_NAME;
use rustix::fs::{AtFlags, CWD, Dev, StatxFlags, makedev, statx};
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// A thread that is inside `syncfs`.
struct Waiter {
    process: Pid,
    name: Vec<u8>,
}

/// Kills the processes that are in `syncfs` on the file system of `device`, unless only one thread
/// is. The working directory must be `/proc`.
pub(super) fn kill_if_several(device: Dev) -> io::Result<()> {
    let waiters = list_waiters(device)?;
    if waiters.len() < 2 {
        return Ok(());
    }

    for waiter in waiters {
        let name = waiter.name.trim_ascii_end();
        if name != WRITEBACK_HELPER_NAME.to_bytes()
            && kill_process(waiter.process, Signal::KILL).is_ok()
        {
            let _ = writeln!(
                io::stderr(),
                "killed process {} ({}), because the failure of its `syncfs` cannot be reported \
                 to it",
                waiter.process,
                name.escape_ascii()
            );
        }
    }
    Ok(())
}

fn list_waiters(device: Dev) -> io::Result<Vec<Waiter>> {
    let mut waiters = Vec::new();
    for entry in fs::read_dir(".")? {
        let dir = PathBuf::from(entry?.file_name());
        let pid = dir.to_str().and_then(|name| name.parse().ok());
        let Some(process) = pid.and_then(Pid::from_raw) else {
            continue;
        };

        // A waiting thread cannot exit, so one that has vanished does not matter.
        for thread in fs::read_dir(dir.join("task"))
            .into_iter()
            .flatten()
            .flatten()
        {
            if find_device_of_syncfs(&thread.path()) == Some(device) {
                let name = fs::read(dir.join("comm")).unwrap_or_default();
                waiters.push(Waiter { process, name });
            }
        }
    }
    Ok(waiters)
}

/// Returns the file system for whose `syncfs` the thread with the directory `thread` is waiting.
fn find_device_of_syncfs(thread: &Path) -> Option<Dev> {
    let call = fs::read_to_string(thread.join("syscall")).ok()?;
    let mut fields = call.split(' ');
    if fields.next()?.parse() != Ok(libc::SYS_syncfs) {
        return None;
    }

    let fd = u32::from_str_radix(fields.next()?.strip_prefix("0x")?, 16).ok()?;
    let file = thread.join(format!("fd/{fd}"));
    // This sends no request to the engine, which may be dead or frozen.
    let found = statx(CWD, file, AtFlags::STATX_DONT_SYNC, StatxFlags::empty()).ok()?;
    Some(makedev(found.stx_dev_major, found.stx_dev_minor))
}
