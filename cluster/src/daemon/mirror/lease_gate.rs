//! Keeps a primary from starting a transfer of the failover lease that its disk could not complete.
//!
//! The secondary gives up its right to take over in the first step, and regains it only after the
//! primary has written to its disk. A restarted daemon always repeats the transfer, and does not
//! know yet whether the disk hangs.

use cluster_core::node_health::DISK_SUSPECT_AFTER;
use std::time::Instant;

/// Returns true if the disks of an engine that was adopted at `adopted_at` have neither completed a
/// flush since, nor been probed for long enough to be suspect. `flushed_at` is their last flush.
pub(super) fn is_disk_unmeasured(
    adopted_at: Instant,
    flushed_at: Option<Instant>,
    now: Instant,
) -> bool {
    flushed_at.is_none_or(|at| at < adopted_at) && now < adopted_at + DISK_SUSPECT_AFTER * 2
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    /// Regression test: a daemon that restarted during a disk hang blocked on the lease record, and
    /// its status blamed the witness.
    #[test]
    fn adopted_disk_is_unmeasured_until_a_new_flush_or_a_timeout() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        assert!(is_disk_unmeasured(at(5), None, at(6)));
        assert!(is_disk_unmeasured(at(5), Some(at(4)), at(9)));
        assert!(!is_disk_unmeasured(at(5), Some(at(6)), at(6)));
        assert!(!is_disk_unmeasured(at(5), Some(at(4)), at(11)));
    }
}
