//! Measures the free space of a file system, and decides whether it is full.

use crate::limits::FULL_DISK_BYTES;
use rustix::fd::AsFd;
use rustix::fs::{StatVfs, fstatvfs};

/// The reason that is reported if a snapshot lacks disk space.
pub const DISK_FULL: &str = "the file system is full";

/// Returns the bytes that an unprivileged process can still store.
pub fn count_free_bytes(usage: &StatVfs) -> u64 {
    usage.f_bavail.saturating_mul(usage.f_frsize)
}

/// Like [`count_free_bytes`], for the file system that contains `file`.
pub fn measure_free_bytes(file: impl AsFd) -> rustix::io::Result<u64> {
    fstatvfs(file).map(|usage| count_free_bytes(&usage))
}

/// Returns true if an unprivileged process can store no more data or create no more files.
pub fn is_file_system_full(usage: &StatVfs) -> bool {
    // A file system reports a total of 0 for a resource that it does not limit.
    let bytes = (usage.f_blocks > 0).then(|| count_free_bytes(usage));
    is_exhausted(bytes, (usage.f_files > 0).then_some(usage.f_favail))
}

/// Returns true if the available bytes or inodes are used up. `None` stands for no limit.
fn is_exhausted(bytes: Option<u64>, inodes: Option<u64>) -> bool {
    bytes.is_some_and(|bytes| bytes < FULL_DISK_BYTES) || inodes == Some(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_is_full_without_space_or_without_inodes() {
        assert!(is_exhausted(Some(4096), Some(1000)));
        assert!(is_exhausted(Some(1 << 30), Some(0)));
        assert!(!is_exhausted(Some(FULL_DISK_BYTES), Some(1)));
        assert!(!is_exhausted(None, None));
    }
}
