//! Decides whether a file system is full.

use crate::limits::FULL_DISK_BYTES;
use rustix::fs::StatVfs;

/// Returns true if an unprivileged process can store no more data or create no more files.
pub fn is_file_system_full(usage: &StatVfs) -> bool {
    // A file system reports a total of 0 for a resource that it does not limit.
    let bytes = (usage.f_blocks > 0).then(|| usage.f_bavail.saturating_mul(usage.f_frsize));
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
