//! Kills the processes of other users that obstruct the access to a replica (ADR 119).

use super::{Sys, reopen_once, to_errno};
use crate::limits::{EVICTION_INTERVAL, HOLDER_DESCRIPTORS, LEASE_HOLDER_SEARCHES};
use rustix::fd::{AsFd, OwnedFd};
use rustix::fs::{Stat, fstat, stat};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use std::fs;
use std::path::PathBuf;

/// Returns the IDs of all processes but this one.
pub(crate) fn list_other_pids() -> impl Iterator<Item = u32> {
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    processes
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .filter(|pid| *pid != std::process::id())
}

/// Returns the real user ID of `pid`, or `None` if the process has exited.
pub(crate) fn read_real_uid(pid: u32) -> Option<u32> {
    let status = fs::read(format!("/proc/{pid}/status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    let (_, ids) = status.split_once("\nUid:\t")?;
    ids.split_whitespace().next()?.parse().ok()
}

/// Returns true if `pid` is running with the real user ID of root.
pub(crate) fn is_root_process(pid: u32) -> bool {
    read_real_uid(pid) == Some(0)
}

/// Sends SIGKILL to `pid`. Returns false instead if it is a process of root.
pub(crate) fn kill_unless_root(pid: u32) -> bool {
    // Open the process first, so that the user is not that of a predecessor with the same ID.
    let process = Pid::from_raw(pid.cast_signed()).map(|pid| pidfd_open(pid, PidfdFlags::empty()));
    let is_root = is_root_process(pid);
    if let (Some(Ok(process)), false) = (process, is_root) {
        let _ = pidfd_send_signal(process, Signal::KILL);
    }
    !is_root
}

/// Reopens `file`, on which another process holds a lease, and kills that process unless it yields.
///
/// The owner of a file can lease it even through a read-only mount, and the kernel revokes the
/// lease only after 45 s. Returns `EWOULDBLOCK` if the lease outlasts [`LEASE_HOLDER_SEARCHES`],
/// because root holds it or no descriptor leads to it.
pub(super) fn open_leased_file(file: OwnedFd, flags: libc::c_int) -> Sys<OwnedFd> {
    let leased = fstat(&file)?;
    let (sender, opened) = std::sync::mpsc::channel();
    let flags = flags & !(libc::O_NOFOLLOW | libc::O_NONBLOCK);
    // Only a blocking call keeps the owner from taking a new lease. It cannot be cancelled.
    let open = move || {
        let _ = sender.send(reopen_once(file.as_fd(), flags));
    };
    std::thread::Builder::new()
        .name("lease".into())
        .spawn(open)
        .map_err(|err| to_errno(&err))?;
    for _ in 0..LEASE_HOLDER_SEARCHES {
        if let Ok(result) = opened.recv_timeout(EVICTION_INTERVAL) {
            return result;
        }
        for pid in list_other_pids() {
            if holds_lease(pid, &leased) && kill_unless_root(pid) {
                tracing::warn!(
                    pid,
                    inode = leased.st_ino,
                    "killed a process that kept a file lease"
                );
            }
        }
    }
    opened
        .recv_timeout(EVICTION_INTERVAL)
        .unwrap_or(Err(Errno::WOULDBLOCK))
}

/// `/proc/locks` would name only the process that took the lease, and not those that inherited it.
fn holds_lease(pid: u32, leased: &Stat) -> bool {
    let process = PathBuf::from(format!("/proc/{pid}"));
    let inode = format!(":{} ", leased.st_ino);
    let is_lease = |line: &str| line.contains(" BREAKING ") && line.contains(&inode);
    let descriptors = fs::read_dir(process.join("fdinfo"))
        .into_iter()
        .flatten()
        .flatten();
    descriptors.take(HOLDER_DESCRIPTORS).any(|entry| {
        fs::read_to_string(entry.path()).is_ok_and(|info| info.lines().any(is_lease))
            && stat(process.join("fd").join(entry.file_name()))
                .is_ok_and(|file| file.st_dev == leased.st_dev)
    })
}
