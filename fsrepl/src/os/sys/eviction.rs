//! Kills the processes of other users that obstruct the access to a replica (ADR 119).

use super::{Sys, reopen_once, to_errno};
use crate::limits::{
    EVICTION_INTERVAL, EVICTION_TIMEOUT, HOLDER_DESCRIPTORS, LEASE_HOLDER_SEARCHES,
};
use rustix::fd::{AsFd, OwnedFd};
use rustix::fs::{Stat, fstat, stat};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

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
/// lease only after 45 s. Returns `EWOULDBLOCK` after [`EVICTION_TIMEOUT`].
pub(super) fn open_leased_file(file: OwnedFd, flags: libc::c_int) -> Sys<OwnedFd> {
    let (leased, began) = (fstat(&file)?, Instant::now());
    let (sender, opened) = std::sync::mpsc::channel();
    let (file, flags) = (Arc::new(file), flags & !libc::O_NOFOLLOW);
    let shared_file = file.clone();
    // Only a blocking call keeps the owner from taking a new lease. It cannot be cancelled.
    let open = move || {
        let _ = sender.send(reopen_once(shared_file.as_fd(), flags & !libc::O_NONBLOCK));
    };
    std::thread::Builder::new()
        .name("lease".into())
        .spawn(open)
        .map_err(|err| to_errno(&err))?;
    let mut searches = 0;
    loop {
        match opened.recv_timeout(EVICTION_INTERVAL) {
            Ok(result) => return result,
            // Slow searches must not use up the time before the owner's processes are killed.
            Err(_) if began.elapsed() > EVICTION_TIMEOUT && searches > LEASE_HOLDER_SEARCHES => {
                return Err(Errno::WOULDBLOCK);
            }
            Err(_) => searches += 1,
        }
        let mut holders: Vec<u32> = list_other_pids()
            .filter(|pid| holds_lease(*pid, &leased))
            .collect();
        if searches > LEASE_HOLDER_SEARCHES && !holders.iter().copied().any(is_root_process) {
            holders.extend(list_suspects_of_hidden_lease(&leased));
        }
        // The search takes time. If the lease has ended meanwhile,
        // its absence is no sign of hiding.
        match reopen_once(file.as_fd(), flags | libc::O_NONBLOCK) {
            Err(Errno::WOULDBLOCK) => {}
            result => return result,
        }
        for pid in holders.into_iter().filter(|pid| kill_unless_root(*pid)) {
            tracing::warn!(
                pid,
                inode = leased.st_ino,
                "killed a process whose user kept a file lease"
            );
        }
    }
}

/// Returns the processes that may hold a lease to which no descriptor leads, for example because
/// the file is only mapped, or is in an unread socket message. Only root and the file's owner can
/// take a lease, so these are all processes of the owner, unless the kernel attributes it to
/// another user. [`super::break_leases`] keeps a lease from outliving a change of the owner.
fn list_suspects_of_hidden_lease(leased: &Stat) -> Vec<u32> {
    let locks = fs::read_to_string("/proc/locks").unwrap_or_default();
    // The NFS server holds its delegations without descriptors.
    let is_other_user = |pid: u32| read_real_uid(pid).is_some_and(|uid| uid != leased.st_uid);
    if leased.st_uid == 0 || list_lease_takers(&locks, leased.st_ino).any(is_other_user) {
        return Vec::new();
    }
    list_other_pids()
        .filter(|pid| read_real_uid(*pid) == Some(leased.st_uid))
        .collect()
}

/// Returns the processes that took the leases on `inode` that are being broken, according to the
/// text of `/proc/locks`. The device is ignored, because Btrfs reports another one to stat(2).
fn list_lease_takers(locks: &str, inode: u64) -> impl Iterator<Item = u32> {
    locks.lines().filter_map(
        move |line| match line.split_whitespace().collect::<Vec<_>>()[..] {
            [_, _, "BREAKING", _, pid, file, ..] if file.ends_with(&format!(":{inode}")) => {
                pid.parse().ok()
            }
            _ => None,
        },
    )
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_takers_of_breaking_leases_are_listed() {
        let locks = "1: LEASE  BREAKING  UNLCK 17 fe:00:42 0 EOF\n\
                     1: -> LEASE  BREAKER   WRITE 18 <none>:0 0 EOF\n\
                     2: DELEG  BREAKING  UNLCK 19 fe:00:42 0 EOF\n\
                     3: LEASE  BREAKING  UNLCK 20 fe:00:142 0 EOF\n\
                     4: POSIX  ADVISORY  WRITE 21 fe:00:42 0 EOF\n";
        assert_eq!(list_lease_takers(locks, 42).collect::<Vec<_>>(), [17, 19]);
    }
}
