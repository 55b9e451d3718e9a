//! Inode flags as set by chattr(1), and operations on immutable or append-only objects.

use crate::os::sys::{self, Sys};
use parking_lot::{ReentrantMutex, ReentrantMutexGuard};
use rustix::fd::{AsFd, BorrowedFd};
use rustix::io::Errno;

/// The flags that are replicated: immutable, append-only, nodump, noatime, sync and dirsync. They
/// are settable and visible to applications.
const REPLICATED_FLAGS: u32 = 0x10 | 0x20 | 0x40 | 0x80 | 0x8 | DIRSYNC;
pub const DIRSYNC: u32 = 0x1_0000;
/// The flags that report how an object is stored: encrypted, indexed, huge, extents, verity and
/// inline data. Clearing `extents` would make ext4 convert the file to a format with lower limits.
const STATUS_FLAGS: u32 = 0x800 | 0x1000 | 0x4_0000 | 0x8_0000 | 0x10_0000 | 0x1000_0000;

/// The replicated flags in `fsx_xflags`, which has no dirsync.
const REPLICATED_XFLAGS: u32 = 0x8 | 0x10 | 0x20 | 0x40 | 0x80;
/// The read-only flags in `fsx_xflags`: preallocated, verity, and has attributes.
const STATUS_XFLAGS: u32 = 0x2 | 0x2_0000 | 0x8000_0000;

/// The immutable and append-only flags. They prevent renaming, linking and setting timestamps.
pub const LOCKING: u32 = 0x10 | 0x20;

/// Held while the flags of any inode are temporarily cleared.
static FLAGS_LOCK: ReentrantMutex<()> = ReentrantMutex::new(());

/// Prevents other threads from temporarily clearing inode flags until the guard is dropped.
///
/// Without it, a reader could mistake the temporary flags for the real ones, and a concurrent
/// update could be lost. The holder may only make system calls and must not take other locks.
pub fn lock_inode_flag_changes() -> ReentrantMutexGuard<'static, ()> {
    FLAGS_LOCK.lock()
}

fn read_raw_flags(fd: BorrowedFd<'_>) -> Option<[u8; 8]> {
    let mut data = [0; 8];
    sys::inode_flags_ioctl(fd, sys::GET_FLAGS, &mut data).ok()?;
    Some(data)
}

fn decode_flags(data: [u8; 8]) -> u32 {
    u32::from_ne_bytes([data[0], data[1], data[2], data[3]])
}

/// Returns the replicated flags of an object, or `None` if its file system does not support flags.
pub fn get_flags(fd: impl AsFd) -> Option<u32> {
    let _guard = lock_inode_flag_changes();
    read_raw_flags(fd.as_fd()).map(|data| decode_flags(data) & REPLICATED_FLAGS)
}

/// Sets the replicated flags if they differ. Returns true if they were changed.
/// `fd` must not have been opened with `O_PATH`.
pub fn set_flags(fd: impl AsFd, desired: u32) -> bool {
    try_set_flags(fd.as_fd(), desired) == Ok(true)
}

/// Like [`set_flags`], and reports a failure.
pub fn try_set_flags(fd: BorrowedFd<'_>, desired: u32) -> Sys<bool> {
    let _guard = lock_inode_flag_changes();
    let mut data = read_raw_flags(fd).unwrap_or_default();
    let current = decode_flags(data);
    let next = current & !REPLICATED_FLAGS | desired & REPLICATED_FLAGS;
    if next == current {
        return Ok(false);
    }
    data[..4].copy_from_slice(&next.to_ne_bytes());
    sys::inode_flags_ioctl(fd, sys::SET_FLAGS, &mut data).map(|()| true)
}

/// The effect of `FS_IOC_SETFLAGS` or `FS_IOC_FSSETXATTR` on one object.
pub struct FlagChange {
    /// The flags that `FS_IOC_SETFLAGS` adds.
    pub added: u32,
    /// True if a storage option changes, such as compression, an extent size hint or the project.
    /// These decide how much space a file needs and where it can be renamed, and a resync does not
    /// reproduce them.
    pub affects_storage: bool,
}

/// Replaces the status flags in the ioctl argument `data` with those of `fd`, and returns what the
/// ioctl would then change.
pub fn prepare_flag_ioctl(fd: BorrowedFd<'_>, call: u32, data: &mut Vec<u8>) -> Sys<FlagChange> {
    // The last element has the offsets of `fsx_extsize`, `fsx_projid` and `fsx_cowextsize`.
    let (query, replicated, status, options): (_, _, _, &[usize]) = match call {
        sys::SET_FLAGS => (sys::GET_FLAGS, REPLICATED_FLAGS, STATUS_FLAGS, &[]),
        sys::SET_FSXATTR => (
            sys::GET_FSXATTR,
            REPLICATED_XFLAGS,
            STATUS_XFLAGS,
            &[4, 12, 16],
        ),
        _ => return Err(Errno::NOTTY),
    };
    let mut current = [0; 28];
    sys::inode_flags_ioctl(fd, query, &mut current)?;
    data.resize(current.len(), 0);
    let field =
        |bytes: &[u8], at: usize| u32::from_ne_bytes(std::array::from_fn(|i| bytes[at + i]));
    let old = field(&current, 0);
    let new = field(data, 0) & !status | old & status;
    data[..4].copy_from_slice(&new.to_ne_bytes());
    Ok(FlagChange {
        added: if call == sys::SET_FLAGS {
            new & !old
        } else {
            0
        },
        affects_storage: (old ^ new) & !replicated != 0
            || options
                .iter()
                .any(|at| field(data, *at) != field(&current, *at)),
    })
}

/// Gives `file` the project ID of `dir`, as if it had been created there.
pub fn inherit_project_id(file: BorrowedFd<'_>, dir: BorrowedFd<'_>) -> Sys<()> {
    /// The position of `fsx_projid` in `struct fsxattr`.
    const PROJECT_ID: std::ops::Range<usize> = 12..16;
    let _guard = lock_inode_flag_changes();
    let (mut file_attrs, mut dir_attrs) = ([0; 28], [0; 28]);
    sys::inode_flags_ioctl(dir, sys::GET_FSXATTR, &mut dir_attrs)?;
    sys::inode_flags_ioctl(file, sys::GET_FSXATTR, &mut file_attrs)?;
    file_attrs[PROJECT_ID].copy_from_slice(&dir_attrs[PROJECT_ID]);
    sys::inode_flags_ioctl(file, sys::SET_FSXATTR, &mut file_attrs)
}

/// Runs `action` with the object's immutable and append-only flags cleared, and then restores them.
pub fn with_immutable_and_append_cleared<T>(object: &impl AsFd, action: impl FnOnce() -> T) -> T {
    let _guard = lock_inode_flag_changes();
    let flags = get_flags(object).unwrap_or(0);
    set_flags(object, flags & !LOCKING);
    let outcome = action();
    set_flags(object, flags);
    outcome
}

/// A guard that keeps an object's immutable and append-only flags cleared until it is dropped.
pub struct UnlockGuard<'a> {
    fd: BorrowedFd<'a>,
    flags: [u8; 8],
    _guard: ReentrantMutexGuard<'static, ()>,
}

impl<'a> UnlockGuard<'a> {
    /// Clears the immutable and append-only flags. Returns `None` if the object has neither.
    fn new(fd: BorrowedFd<'a>) -> Sys<Option<UnlockGuard<'a>>> {
        let guard = lock_inode_flag_changes();
        let mut data = [0; 8];
        match sys::inode_flags_ioctl(fd, sys::GET_FLAGS, &mut data) {
            // The file system does not support inode flags.
            Err(Errno::NOTTY | Errno::OPNOTSUPP | Errno::NOSYS) => return Ok(None),
            other => other?,
        }
        let before = data;
        let current = u32::from_ne_bytes([data[0], data[1], data[2], data[3]]);
        if current & LOCKING == 0 {
            return Ok(None);
        }
        data[..4].copy_from_slice(&(current & !LOCKING).to_ne_bytes());
        sys::inode_flags_ioctl(fd, sys::SET_FLAGS, &mut data)?;
        Ok(Some(UnlockGuard {
            fd,
            flags: before,
            _guard: guard,
        }))
    }
}

impl Drop for UnlockGuard<'_> {
    fn drop(&mut self) {
        // Errors are ignored, because the object may have been deleted.
        let _ = sys::inode_flags_ioctl(self.fd, sys::SET_FLAGS, &mut self.flags);
    }
}

/// Clears the immutable and append-only flags of all `fds` until the returned guards are dropped.
pub fn clear_immutable_and_append_flags<'a>(fds: &[BorrowedFd<'a>]) -> Sys<Vec<UnlockGuard<'a>>> {
    fds.iter()
        .filter_map(|fd| UnlockGuard::new(*fd).transpose())
        .collect()
}

/// Runs `action`. If it fails with `EPERM`, retries it with the immutable and append-only flags of
/// all `fds` temporarily cleared.
pub fn retry_with_immutable_and_append_cleared<T>(
    fds: &[BorrowedFd<'_>],
    action: impl Fn() -> Sys<T>,
) -> Sys<T> {
    match action() {
        Err(Errno::PERM) => {}
        other => return other,
    }
    let _unlocked = clear_immutable_and_append_flags(fds)?;
    action()
}
