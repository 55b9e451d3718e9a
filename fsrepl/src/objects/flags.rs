//! Inode flags, as chattr(1) sets them, and acting on what they lock.

use super::OpenObject;
use crate::sys::{self, Sys};
use parking_lot::{ReentrantMutex, ReentrantMutexGuard};
use rustix::fd::{AsFd, BorrowedFd};
use rustix::io::Errno;

/// Flags that matter to applications and can be set: immutable, append-only, nodump, noatime, sync, dirsync.
const KEPT: u32 = 0x10 | 0x20 | 0x40 | 0x80 | 0x8 | 0x1_0000;

/// Of those, what keeps an object from being moved, linked and given times: immutable, append-only.
pub const LOCKING: u32 = 0x10 | 0x20;

/// Held while flags are off an inode for a moment.
static STILL: ReentrantMutex<()> = ReentrantMutex::new(());

/// Until this is dropped nobody else takes flags off for a moment, to act on what is locked: who read or set them in
/// between would take for lasting what is not, or lose it again. Only system calls may be made meanwhile.
pub fn still() -> ReentrantMutexGuard<'static, ()> {
    STILL.lock()
}

fn all(fd: BorrowedFd<'_>) -> Option<[u8; 8]> {
    let mut data = [0; 8];
    sys::inode_flags(fd, sys::GET_FLAGS, &mut data).ok()?;
    Some(data)
}

fn number(data: [u8; 8]) -> u32 {
    u32::from_ne_bytes([data[0], data[1], data[2], data[3]])
}

/// The flags of an object, where its file system has them.
pub fn get(live: &OpenObject) -> Option<u32> {
    of(live.as_fd())
}

/// The same of anything that is open, but not by its path only.
pub fn of(fd: BorrowedFd<'_>) -> Option<u32> {
    let _still = still();
    all(fd).map(|data| number(data) & KEPT)
}

/// Sets the flags if they differ; true if something was changed.
pub fn set(live: &OpenObject, wanted: u32) -> bool {
    change(live.as_fd(), wanted)
}

/// The same of anything that is open, but not by its path only.
pub fn change(fd: BorrowedFd<'_>, wanted: u32) -> bool {
    let _still = still();
    let Some(mut data) = all(fd) else {
        return false;
    };
    let present = number(data);
    let next = present & !KEPT | wanted & KEPT;
    if next == present {
        return false;
    }
    data[..4].copy_from_slice(&next.to_ne_bytes());
    sys::inode_flags(fd, sys::SET_FLAGS, &mut data).is_ok()
}

/// Gives `file` the project ID of `dir`, as if it had been created there.
pub fn inherit_project(file: BorrowedFd<'_>, dir: BorrowedFd<'_>) -> Sys<()> {
    /// The position of `fsx_projid` in `struct fsxattr`.
    const PROJECT_ID: std::ops::Range<usize> = 12..16;
    let _still = still();
    let (mut of_file, mut of_dir) = ([0; 28], [0; 28]);
    sys::inode_flags(dir, sys::GET_FSXATTR, &mut of_dir)?;
    sys::inode_flags(file, sys::GET_FSXATTR, &mut of_file)?;
    of_file[PROJECT_ID].copy_from_slice(&of_dir[PROJECT_ID]);
    sys::inode_flags(file, sys::SET_FSXATTR, &mut of_file)
}

/// Does what an immutable or append-only object does not allow, and locks it again.
pub fn unlocked<T>(live: &OpenObject, act: impl FnOnce() -> T) -> T {
    let _still = still();
    let flags = get(live).unwrap_or(0);
    set(live, flags & !LOCKING);
    let outcome = act();
    set(live, flags);
    outcome
}

/// Something immutable or append-only that was unlocked, until this is dropped.
pub struct Unlocked<'a> {
    fd: BorrowedFd<'a>,
    flags: [u8; 8],
    _still: ReentrantMutexGuard<'static, ()>,
}

impl<'a> Unlocked<'a> {
    /// None if it is not locked.
    fn new(fd: BorrowedFd<'a>) -> Sys<Option<Unlocked<'a>>> {
        let still = still();
        let mut data = [0; 8];
        match sys::inode_flags(fd, sys::GET_FLAGS, &mut data) {
            // A file system without flags.
            Err(Errno::NOTTY | Errno::OPNOTSUPP | Errno::NOSYS) => return Ok(None),
            other => other?,
        }
        let before = data;
        let present = u32::from_ne_bytes([data[0], data[1], data[2], data[3]]);
        if present & LOCKING == 0 {
            return Ok(None);
        }
        data[..4].copy_from_slice(&(present & !LOCKING).to_ne_bytes());
        sys::inode_flags(fd, sys::SET_FLAGS, &mut data)?;
        Ok(Some(Unlocked {
            fd,
            flags: before,
            _still: still,
        }))
    }
}

impl Drop for Unlocked<'_> {
    fn drop(&mut self) {
        // What is gone for good needs no flags.
        let _ = sys::inode_flags(self.fd, sys::SET_FLAGS, &mut self.flags);
    }
}

/// Unlocks all of `fds`.
pub fn unlock_all<'a>(fds: &[BorrowedFd<'a>]) -> Sys<Vec<Unlocked<'a>>> {
    fds.iter()
        .filter_map(|fd| Unlocked::new(*fd).transpose())
        .collect()
}

/// Acts; where an immutable or append-only object forbids it, with all of `fds` unlocked meanwhile.
pub fn freely<T>(fds: &[BorrowedFd<'_>], act: impl Fn() -> Sys<T>) -> Sys<T> {
    match act() {
        Err(Errno::PERM) => {}
        other => return other,
    }
    let _unlocked = unlock_all(fds)?;
    act()
}
