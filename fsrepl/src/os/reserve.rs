//! Keeps the engine's metadata writable on a full file system.
//!
//! The essential files are overwritten in place, which needs no data blocks. Creating or renaming a
//! file still needs an inode or tree space, and on Btrfs even an overwrite needs tree space.
//! `.understudy/reserve` occupies some of each. It is released only for the duration of one step,
//! because the application would otherwise consume it.

use crate::limits::{RESERVE_DATA_BYTES, RESERVE_INODES, RESERVE_MIN_FREE, RESERVE_TREE_BYTES};
use crate::os::free_space::count_free_bytes;
use crate::os::sys::{self, Sys};
use parking_lot::Mutex;
use rustix::fd::{AsFd, BorrowedFd};
use rustix::fs::{self, AtFlags, FallocateFlags, IFlags, Mode, OFlags, XattrFlags};
use rustix::io::Errno;
use std::io;

const DIRECTORY: &str = "reserve";
/// The sizes of attributes that fill a Btrfs node of the default size and of the smallest size.
const XATTR_BYTES: [usize; 2] = [16_000, 3900];

/// Keeps one thread from refilling the reserve that another has just released.
static RESERVE_LOCK: Mutex<()> = Mutex::new(());

/// Makes Btrfs overwrite `file` in place, as ext4 and XFS do. It has no effect once the file has
/// content.
pub(crate) fn disable_copy_on_write(file: impl AsFd) {
    if fs::fstat(&file).is_ok_and(|stat| stat.st_size == 0)
        && is_btrfs(file.as_fd())
        // This replaces an inherited compression flag, which is incompatible.
        && let Err(err) = fs::ioctl_setflags(&file, IFlags::empty())
            .and_then(|()| fs::ioctl_setflags(&file, IFlags::NOCOW))
    {
        tracing::debug!(%err, "failed to disable copy-on-write for a metadata file");
    }
}

fn is_btrfs(fd: BorrowedFd<'_>) -> bool {
    sys::read_btrfs_fsid(fd).is_ok()
}

/// An error that can mean a full file system.
pub(crate) trait DiskError {
    fn is_out_of_space(&self) -> bool;
}

impl DiskError for Errno {
    fn is_out_of_space(&self) -> bool {
        matches!(*self, Errno::NOSPC | Errno::DQUOT)
    }
}

impl DiskError for io::Error {
    fn is_out_of_space(&self) -> bool {
        matches!(
            self.kind(),
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
        )
    }
}

/// Runs `step`. If it lacks space, repeats it once while the reserve is released. Calls must not be
/// nested.
pub(crate) fn retry_with_reserve<T, E: DiskError>(
    meta_dir: impl AsFd,
    mut step: impl FnMut() -> Result<T, E>,
) -> Result<T, E> {
    match step() {
        Err(err) if err.is_out_of_space() => {}
        other => return other,
    }
    let _guard = RESERVE_LOCK.lock();
    run_as_root(meta_dir.as_fd(), release);
    let result = step();
    run_as_root(meta_dir.as_fd(), fill);
    result
}

/// Creates or completes the reserve, unless space is short. Costs one `stat` if it is complete.
pub(crate) fn replenish(meta_dir: impl AsFd) {
    let is_complete = fs::statat(&meta_dir, file_name(0), AtFlags::SYMLINK_NOFOLLOW)
        .is_ok_and(|stat| stat.st_size > 0);
    if !is_complete
        && fs::fstatvfs(&meta_dir).is_ok_and(|usage| count_free_bytes(&usage) >= RESERVE_MIN_FREE)
    {
        let _guard = RESERVE_LOCK.lock();
        run_as_root(meta_dir.as_fd(), fill);
    }
}

/// The calling thread may have the credentials of an application's user. A failure is only logged,
/// because a full disk rarely has space for the whole reserve.
fn run_as_root(meta_dir: BorrowedFd<'_>, action: fn(BorrowedFd<'_>) -> Sys<()>) {
    let result = sys::run_in_disposable_thread(|| {
        sys::set_fs_ids(0, 0);
        Ok(action(meta_dir)?)
    });
    if let Err(err) = result {
        tracing::debug!(%err, "failed to resize .understudy/reserve");
    }
}

fn file_name(index: usize) -> String {
    format!("{DIRECTORY}/{index}")
}

fn release(meta_dir: BorrowedFd<'_>) -> Sys<()> {
    (0..RESERVE_INODES).try_for_each(|index| {
        match fs::unlinkat(meta_dir, file_name(index), AtFlags::empty()) {
            Err(Errno::NOENT) => Ok(()),
            other => other,
        }
    })
}

/// Occupies as much of each resource as is available. File 0 holds the space, and gets a nonzero
/// size when nothing is missing.
fn fill(meta_dir: BorrowedFd<'_>) -> Sys<()> {
    match fs::mkdirat(meta_dir, DIRECTORY, Mode::RWXU) {
        Err(Errno::EXIST) => {}
        other => other?,
    }
    let flags = OFlags::CREATE | OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let create = |index| fs::openat(meta_dir, file_name(index), flags, Mode::RUSR | Mode::WUSR);
    let file = create(0)?;
    let inodes = (1..RESERVE_INODES).try_for_each(|index| create(index).map(drop));
    // XFS allocates nothing unless the whole request fits.
    let step = RESERVE_DATA_BYTES / 16;
    let data = (0..16).try_for_each(|index| {
        match fs::fallocate(&file, FallocateFlags::KEEP_SIZE, index * step, step) {
            Err(Errno::OPNOTSUPP) => Ok(()),
            other => other,
        }
    });
    if is_btrfs(file.as_fd()) {
        let value = [0; XATTR_BYTES[0]];
        let set = |index: usize, length: usize| {
            fs::fsetxattr(
                &file,
                format!("user.{index}"),
                &value[..length],
                XattrFlags::empty(),
            )
        };
        let length = XATTR_BYTES
            .into_iter()
            .find(|length| set(0, *length).is_ok())
            .ok_or(Errno::NOSPC)?;
        (1..RESERVE_TREE_BYTES / length).try_for_each(|index| set(index, length))?;
    }
    inodes.and(data)?;
    fs::ftruncate(&file, RESERVE_DATA_BYTES)
}
