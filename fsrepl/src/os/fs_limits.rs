//! The limits of a backing file system: how a node measures its own, and records those of its peer
//! (`.understudy/peer-limits`). `apply/peer_limits.rs` enforces them. An operation beyond a limit
//! of the secondary would otherwise end the session, and fail every later resync.

use crate::os::sys::{self, Sys};
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{Mode, OFlags, SeekFrom, Timespec, Timestamps, openat};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::ffi::CStr;
use std::fs::File;
use std::io::{self, Read};

const FILE: &str = "peer-limits";
const SCHEMA: u32 = 1;
const MAX_FILE_BYTES: u64 = 4096;

const EXT4_MAGIC: u32 = 0xef53;
const XFS_MAGIC: u32 = 0x5846_5342;
const BTRFS_MAGIC: u32 = 0x9123_683e;

/// The longest name that the wire protocol carries.
const NAME_MAX: u64 = 255;
/// The longest symbolic link target that the kernel accepts.
const SYMLINK_MAX: u64 = 4095;
/// The largest extended attribute value that the kernel accepts.
pub(crate) const XATTR_VALUE_MAX: usize = 64 * 1024;
const PROBE_XATTR: &CStr = c"user.p";
/// With less free space, a full disk could be mistaken for a limit on extended attributes.
const PROBE_FREE_BYTES: u64 = 1 << 20;

/// The largest values that a file system can store. All bounds are inclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FsLimits {
    pub name_bytes: u64,
    pub symlink_bytes: u64,
    pub file_bytes: u64,
    /// The number of hard links to one file.
    pub links: u64,
    /// The name and value of one extended attribute together.
    pub xattr_bytes: u64,
    /// All extended attributes of one object, as counted by [`count_xattr_bytes`].
    pub xattr_total_bytes: u64,
    /// The earliest timestamp, in seconds since the epoch.
    pub min_time: i64,
    /// The latest timestamp, in seconds since the epoch.
    pub max_time: i64,
    /// True if the `dirsync` inode flag cannot be stored.
    #[serde(default)]
    pub lacks_dirsync: bool,
}

/// Returns the space that an extended attribute takes in an ext4 attribute block, at most.
pub(crate) fn count_xattr_bytes(name_bytes: usize, value_bytes: usize) -> u64 {
    (16 + name_bytes.next_multiple_of(4) + value_bytes.next_multiple_of(4)) as u64
}

impl FsLimits {
    /// Limits that restrict nothing.
    pub const UNLIMITED: FsLimits = FsLimits {
        name_bytes: u64::MAX,
        symlink_bytes: u64::MAX,
        file_bytes: u64::MAX,
        links: u64::MAX,
        xattr_bytes: u64::MAX,
        xattr_total_bytes: u64::MAX,
        min_time: i64::MIN,
        max_time: i64::MAX,
        lacks_dirsync: false,
    };

    /// Measures the file system of `meta_dir`. Returns `None` and logs the reason if that fails,
    /// because a full disk must not prevent an engine from starting.
    pub fn measure(meta_dir: &OwnedFd) -> Option<FsLimits> {
        probe_limits(meta_dir)
            .inspect_err(|err| {
                tracing::warn!(
                    %err,
                    "failed to determine the limits of the file system; the other node continues \
                     to use the last known ones"
                )
            })
            .ok()
    }

    /// Returns the limits that a primary must enforce for `peer`, in addition to those that its own
    /// file system enforces.
    ///
    /// The peer's values are untrusted, and are raised to what every supported file system can
    /// store, so that the peer cannot make the primary unusable.
    pub fn select_stricter(local: Option<FsLimits>, peer: FsLimits) -> FsLimits {
        let local = local.unwrap_or(FsLimits::UNLIMITED);
        let stricter = |field: fn(&FsLimits) -> u64, floor: u64| {
            let limit = field(&peer).max(floor);
            if limit < field(&local) {
                limit
            } else {
                u64::MAX
            }
        };
        FsLimits {
            name_bytes: peer.name_bytes.clamp(143, NAME_MAX),
            symlink_bytes: stricter(|limits| limits.symlink_bytes, 1023),
            file_bytes: stricter(|limits| limits.file_bytes, 16 << 30),
            links: stricter(|limits| limits.links, 32_000),
            xattr_bytes: stricter(|limits| limits.xattr_bytes, 900),
            // What fits on ext4 depends on the order of the changes, which a resync does not
            // repeat. The limit therefore also applies between equal file systems.
            xattr_total_bytes: peer.xattr_total_bytes.max(900).min(local.xattr_total_bytes),
            min_time: peer.min_time.min(0),
            max_time: peer.max_time.max(i64::from(i32::MAX)),
            lacks_dirsync: peer.lacks_dirsync,
        }
    }
}

/// Returns the largest value up to `max` that `fits`. It assumes that 0 fits.
fn find_largest(max: u64, mut fits: impl FnMut(u64) -> Sys<bool>) -> Sys<u64> {
    if fits(max)? {
        return Ok(max);
    }
    let (mut low, mut high) = (0, max);
    while high - low > 1 {
        let middle = low + (high - low) / 2;
        if fits(middle)? {
            low = middle;
        } else {
            high = middle;
        }
    }
    Ok(low)
}

/// Probes with an unnamed file, which needs no flush and leaves nothing behind after a crash.
fn probe_limits(meta_dir: &OwnedFd) -> Sys<FsLimits> {
    let space = rustix::fs::fstatvfs(meta_dir)?;
    if space.f_blocks > 0 && space.f_bfree.saturating_mul(space.f_frsize) < PROBE_FREE_BYTES {
        return Err(Errno::NOSPC);
    }
    let magic = rustix::fs::fstatfs(meta_dir)?.f_type as u32;
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    let file = openat(meta_dir, c".", flags, Mode::RUSR | Mode::WUSR)?;
    let file_bytes = find_largest(i64::MAX as u64, |offset| {
        Ok(rustix::fs::seek(&file, SeekFrom::Start(offset)).is_ok())
    })?;
    let value_bytes = probe_xattr_value_bytes(file.as_fd())?;
    let name_bytes = PROBE_XATTR.to_bytes().len();
    let (xattr_bytes, xattr_total_bytes) = match (value_bytes, magic) {
        (XATTR_VALUE_MAX, _) => (u64::MAX, u64::MAX),
        // Without `ea_inode`, all attributes share one block, which has 36 bytes of overhead.
        (_, EXT4_MAGIC) => (
            (name_bytes + value_bytes) as u64,
            space.f_bsize.saturating_sub(36),
        ),
        _ => ((name_bytes + value_bytes) as u64, u64::MAX),
    };
    // The kernel reports neither of these, and probing the link count would take too long.
    let (symlink_bytes, links) = match magic {
        EXT4_MAGIC => (space.f_bsize.saturating_sub(1), 65_000),
        XFS_MAGIC => (1023, i32::MAX as u64),
        // The target must fit in a tree node, like an extended attribute.
        BTRFS_MAGIC => (xattr_bytes, 65_535),
        _ => (SYMLINK_MAX, u64::from(u32::MAX)),
    };
    Ok(FsLimits {
        name_bytes: space.f_namemax.min(NAME_MAX),
        symlink_bytes: symlink_bytes.min(SYMLINK_MAX),
        file_bytes,
        links,
        xattr_bytes,
        xattr_total_bytes,
        min_time: probe_time(&file, i64::MIN).unwrap_or(0),
        max_time: probe_time(&file, i64::MAX).unwrap_or(i64::from(i32::MAX)),
        lacks_dirsync: magic == XFS_MAGIC,
    })
}

fn probe_xattr_value_bytes(file: BorrowedFd<'_>) -> Sys<usize> {
    let value = vec![1_u8; XATTR_VALUE_MAX];
    let largest = find_largest(XATTR_VALUE_MAX as u64, |length| {
        match sys::set_xattr(file, PROBE_XATTR, &value[..length as usize], 0) {
            Ok(()) => sys::remove_xattr(file, PROBE_XATTR).map(|()| true),
            Err(Errno::NOSPC | Errno::RANGE | Errno::TOOBIG | Errno::OPNOTSUPP) => Ok(false),
            Err(err) => Err(err),
        }
    })?;
    Ok(largest as usize)
}

/// Returns the time to which the kernel clamps `seconds`.
fn probe_time(file: &OwnedFd, seconds: i64) -> Sys<i64> {
    let time = Timespec {
        tv_sec: seconds,
        tv_nsec: 0,
    };
    let times = Timestamps {
        last_access: time,
        last_modification: time,
    };
    rustix::fs::futimens(file, &times)?;
    Ok(rustix::fs::fstat(file)?.st_mtime)
}

#[derive(Serialize, Deserialize)]
struct PeerLimitsFile {
    schema: u32,
    limits: FsLimits,
}

fn read_peer_limits(meta_dir: &OwnedFd) -> io::Result<Option<FsLimits>> {
    let flags = OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = match openat(meta_dir, FILE, flags, Mode::empty()) {
        Err(Errno::NOENT) => return Ok(None),
        other => File::from(other?),
    };
    let mut bytes = Vec::new();
    file.take(MAX_FILE_BYTES).read_to_end(&mut bytes)?;
    let stored: PeerLimitsFile = serde_json::from_slice(&bytes)?;
    match stored.schema {
        SCHEMA => Ok(Some(stored.limits)),
        other => Err(io::Error::other(format!("unknown schema {other}"))),
    }
}

/// Returns the last known limits of the peer, or `None` if they are unknown or equal to the local
/// ones.
pub(crate) fn load_peer_limits(meta_dir: &OwnedFd) -> Option<FsLimits> {
    read_peer_limits(meta_dir).unwrap_or_else(|err| {
        tracing::warn!(
            %err,
            "failed to read .understudy/peer-limits; the limits of the other node's file system \
             are not enforced until it connects"
        );
        None
    })
}

/// Records the peer's limits durably if they have changed. A failure is only logged: a full disk
/// must not prevent the resync that frees space, and the next session tries again.
pub(crate) fn record_peer_limits(meta_dir: &OwnedFd, local: Option<FsLimits>, peer: FsLimits) {
    if read_peer_limits(meta_dir).is_ok_and(|recorded| recorded.or(local) == Some(peer)) {
        return;
    }
    let stored = PeerLimitsFile {
        schema: SCHEMA,
        limits: peer,
    };
    let write = || -> io::Result<()> {
        crate::os::durable::replace_file_at(meta_dir, FILE, &serde_json::to_vec(&stored)?, 0o600)
    };
    if let Err(err) = write() {
        tracing::warn!(
            %err,
            "failed to record the limits of the other node's file system; this is retried at the \
             next connection"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOSTILE: FsLimits = FsLimits {
        name_bytes: 0,
        symlink_bytes: 0,
        file_bytes: 0,
        links: 0,
        xattr_bytes: 0,
        xattr_total_bytes: 0,
        min_time: i64::MAX,
        max_time: i64::MIN,
        lacks_dirsync: true,
    };

    fn open_temp_dir() -> (tempfile::TempDir, OwnedFd) {
        let temp = tempfile::tempdir().unwrap();
        let dir = File::open(temp.path()).unwrap().into();
        (temp, dir)
    }

    #[test]
    fn hostile_limits_are_raised_to_usable_ones() {
        let limits = FsLimits::select_stricter(None, HOSTILE);
        assert_eq!((limits.name_bytes, limits.symlink_bytes), (143, 1023));
        assert_eq!((limits.file_bytes, limits.links), (16 << 30, 32_000));
        assert_eq!((limits.xattr_bytes, limits.xattr_total_bytes), (900, 900));
        assert_eq!((limits.min_time, limits.max_time), (0, 0x7fff_ffff));
    }

    #[test]
    fn measured_limits_can_be_stored_and_do_not_restrict_an_equal_peer() {
        let (temp, dir) = open_temp_dir();
        let limits = FsLimits::measure(&dir).unwrap();
        assert_eq!(std::fs::read_dir(temp.path()).unwrap().count(), 0);
        let target = "x".repeat(limits.symlink_bytes as usize);
        std::os::unix::fs::symlink(target, temp.path().join("link")).unwrap();
        let file = File::create(temp.path().join("file")).unwrap();
        file.set_len(limits.file_bytes).unwrap();
        assert!(file.set_len(limits.file_bytes + 1).is_err());
        let enforced = FsLimits::select_stricter(Some(limits), limits);
        assert_eq!(enforced.file_bytes, u64::MAX);
        assert_eq!(enforced.xattr_bytes, u64::MAX);
        assert_eq!(enforced.xattr_total_bytes, limits.xattr_total_bytes);
    }

    #[test]
    fn peer_limits_are_recorded_and_a_damaged_record_is_replaced() {
        let (temp, dir) = open_temp_dir();
        let local = FsLimits::UNLIMITED;
        record_peer_limits(&dir, Some(local), local);
        assert_eq!(load_peer_limits(&dir), None);
        record_peer_limits(&dir, Some(local), HOSTILE);
        assert_eq!(load_peer_limits(&dir), Some(HOSTILE));
        std::fs::write(temp.path().join(FILE), "damaged").unwrap();
        assert_eq!(load_peer_limits(&dir), None);
        record_peer_limits(&dir, Some(local), local);
        assert_eq!(load_peer_limits(&dir), Some(local));
    }
}
