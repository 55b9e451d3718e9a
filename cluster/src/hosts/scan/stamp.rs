//! Detects that a file has changed, without reading it.

use rustix::fs::Stat;
use std::time::SystemTime;

/// Changes with the content or the attributes of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stamp {
    inode: u64,
    size: i64,
    changed_seconds: i64,
    changed_nanoseconds: u64,
}

impl Stamp {
    pub fn new(stat: &Stat) -> Stamp {
        Stamp {
            inode: stat.st_ino,
            size: stat.st_size,
            changed_seconds: stat.st_ctime,
            changed_nanoseconds: stat.st_ctime_nsec,
        }
    }

    /// Returns false if the file has changed so recently that another change could get the same
    /// timestamp.
    pub fn is_settled(&self) -> bool {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        self.changed_seconds.unsigned_abs().abs_diff(now.as_secs()) > 1
    }
}
