//! Opens a file on which the process of another user keeps a lease. The kernel would wait 45 s for
//! that process. Only a proven holder is killed, because unrelated services may share its account.

use super::{Sys, reopen_once, to_errno};
use crate::limits::{EVICTION_INTERVAL, HOLDER_DESCRIPTORS, LEASE_HOLDER_SEARCHES};
use crate::os::process::{find_proc_dir, kill_unless_root, list_other_pids};
use rustix::fd::{AsFd, OwnedFd};
use rustix::fs::{Stat, fstat, stat};
use rustix::io::Errno;
use std::fs;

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
                let inode = leased.st_ino;
                crate::log::report_kill(&format!(
                    "process {pid}: it kept a lease on inode {inode}"
                ));
            }
        }
    }
    opened
        .recv_timeout(EVICTION_INTERVAL)
        .unwrap_or(Err(Errno::WOULDBLOCK))
}

/// `/proc/locks` would name only the process that took the lease, and not those that inherited it.
fn holds_lease(pid: u32, leased: &Stat) -> bool {
    let process = find_proc_dir(pid);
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
