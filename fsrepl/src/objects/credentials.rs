//! The credentials with which the current thread accesses the backing file system.
//!
//! Creating a file as the caller sets its owner, inherited group and default ACLs in one system
//! call. Writing as the caller lets the kernel clear set-ID bits and enforce reserved blocks and
//! quotas. Switching credentials costs more than a write, so a thread keeps them until it needs
//! different ones. Only root can open file handles.

use super::OpenObject;
use crate::os::sys::{self, Sys};
use rustix::thread::{CapabilitySet, capabilities, set_capabilities};
use std::cell::Cell;

#[derive(Clone, Copy, PartialEq, Eq)]
struct FsIds {
    uid: u32,
    gid: u32,
}

const ROOT: FsIds = FsIds { uid: 0, gid: 0 };
/// The UID and GID of a user without privileges.
pub const UNPRIVILEGED: (u32, u32) = (65534, 65534);
/// The UID of a request that has no caller, such as writeback and other requests from the kernel.
const NO_CALLER: u32 = u32::MAX;

thread_local! {
    static CURRENT_IDS: Cell<FsIds> = const { Cell::new(ROOT) };
    static UMASK: Cell<Option<u32>> = const { Cell::new(None) };
}

fn switch_fs_ids(ids: FsIds) {
    CURRENT_IDS.with(|current| {
        if current.get() != ids {
            sys::set_fs_ids(ids.uid, ids.gid);
            current.set(ids);
        }
    });
}

/// Switches this thread to root's file system credentials.
pub fn switch_to_root() {
    switch_fs_ids(ROOT);
}

/// Switches this thread to the file system credentials of a request's caller, or to root if the
/// request has no caller.
pub fn switch_to_caller(uid: u32, gid: u32) {
    if uid == NO_CALLER {
        return switch_to_root();
    }
    switch_fs_ids(FsIds { uid, gid });
}

/// Sets the umask of this thread only.
pub fn set_umask(mask: u32) {
    UMASK.with(|current| {
        if current.get() == Some(mask) {
            return;
        }
        if current.get().is_none()
            && let Err(err) = sys::unshare_fs_attributes()
        {
            // Without a private umask, this thread changes the umask of the whole process and files
            // get wrong modes.
            tracing::error!(
                %err,
                "failed to give a worker thread its own umask with unshare(CLONE_FS); new files \
                 may get wrong permissions"
            );
        }
        sys::umask(mask);
        current.set(Some(mask));
    });
}

/// Runs `action` with the caller's credentials, including supplementary groups. A FUSE request does
/// not carry them, so they are read from `/proc`. Use this only for the rare requests whose outcome
/// depends on them.
pub fn with_caller_groups<T>(uid: u32, gid: u32, pid: u32, action: impl FnOnce() -> T) -> T {
    switch_to_root();
    let [groups] = read_proc_status(pid, ["Groups:"]);
    if let Err(err) = sys::set_thread_groups(&groups) {
        tracing::debug!(pid, %err, "failed to set the caller's supplementary groups");
    }
    switch_to_caller(uid, gid);
    let result = action();
    switch_to_root();
    let _ = sys::set_thread_groups(&[]);
    result
}

/// Runs `action`, which modifies the content of `file`, with the caller's credentials, so that the
/// backing file system clears set-ID bits correctly.
///
/// Supplementary groups are set only if the file has a set-GID bit without group execute
/// permission, because they decide whether that bit survives.
pub fn with_caller_credentials<T>(
    uid: u32,
    gid: u32,
    pid: u32,
    file: &OpenObject,
    action: impl FnOnce() -> T,
) -> T {
    if uid != 0
        && uid != NO_CALLER
        && file.has_set_id_bits()
        && rustix::fs::fstat(file).is_ok_and(|stat| stat.st_mode & 0o2010 == 0o2000)
    {
        return with_caller_groups(uid, gid, pid, action);
    }
    switch_to_caller(uid, gid);
    action()
}

/// Runs `action`, which writes back pages of a shared mapping of `file`.
///
/// The kernel does not report who modified the pages, so root's reserved blocks are available only
/// if no other user may write to the file. As on a local file system, set-ID bits are not cleared.
pub fn with_writeback_credentials<T>(file: &OpenObject, action: impl FnOnce() -> Sys<T>) -> Sys<T> {
    let stat = rustix::fs::fstat(file)?;
    // The group bits are also the upper bound for the entries of an ACL.
    let (uid, gid) = match stat.st_uid {
        0 if stat.st_mode & 0o022 != 0 => UNPRIVILEGED,
        owner => (owner, stat.st_gid),
    };
    switch_to_caller(uid, gid);
    if stat.st_mode & 0o6000 == 0 {
        return action();
    }
    let mut sets = capabilities(None)?;
    sets.effective |= sets.permitted & CapabilitySet::FSETID;
    set_capabilities(None, sets)?;
    let result = action();
    // The next switch to a user drops the capability again.
    switch_to_root();
    result
}

/// Returns the file system UID and GID of a thread. Returns `None` if they cannot be read, and for
/// kernel threads, which act on behalf of others (as the NFS server does).
pub fn read_thread_fs_ids(pid: u32) -> Option<(u32, u32)> {
    let [uids, gids, kthread] = read_proc_status(pid, ["Uid:", "Gid:", "Kthread:"]);
    (kthread != [1]).then_some((*uids.get(3)?, *gids.get(3)?))
}

/// Parses the numbers in the given lines of `/proc/PID/status`. The lists are empty if the thread
/// is not visible to this process.
fn read_proc_status<const N: usize>(pid: u32, keys: [&str; N]) -> [Vec<u32>; N] {
    switch_to_root();
    let status = std::fs::read(format!("/proc/{pid}/status")).unwrap_or_default();
    // The thread's name can contain arbitrary bytes.
    let status = String::from_utf8_lossy(&status);
    keys.map(|key| {
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix(key))
            .unwrap_or("");
        line.split_whitespace()
            .filter_map(|number| number.parse().ok())
            .collect()
    })
}
