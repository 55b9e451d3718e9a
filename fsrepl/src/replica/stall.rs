//! Decides whether the disk of a reachable secondary has stalled. This module is pure: the caller
//! supplies the time and the observations.
//!
//! The secondary's kernel keeps accepting later writes and keepalives while its disk hangs. Bytes
//! that TCP acknowledges therefore count as progress only up to the end of the oldest unapplied
//! operation, which the secondary cannot apply before it has arrived.
//!
//! The secondary acknowledges a batch only at its end, or with its flush. That delay is not
//! mistaken for a stall, because its keepalives also report the last applied operation.

use super::in_flight::PeerProgress;
use super::keepalive::StallDetector;
use crate::limits::{APPLY_STALL_TIMEOUT, FLUSH_STALL_TIMEOUT, LONG_FLUSH_STALL_TIMEOUT};
use std::fmt;
use std::time::Duration;

/// The work that has stalled on the secondary, and the duration of the stall.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskStall {
    Apply(Duration),
    Flush(Duration),
}

impl fmt::Display for DiskStall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DiskStall::Apply(duration) => write!(
                f,
                "the secondary is reachable but has applied nothing for {:.0} s: check its disk \
                 and its log",
                duration.as_secs_f32()
            ),
            DiskStall::Flush(duration) => write!(
                f,
                "the secondary has not completed a flush for {:.0} s: check its disk",
                duration.as_secs_f32()
            ),
        }
    }
}

/// The stall timers of one session.
#[derive(Debug)]
pub struct DiskStallDetector {
    apply: StallDetector,
    flush: StallDetector,
    /// Runs while a checkpoint is pending and the secondary completes nothing else either.
    idle_checkpoint: StallDetector,
    /// Runs while one flush or checkpoint is pending, regardless of anything else.
    long_flush: StallDetector,
    /// The last time at which the primary was waiting for a slow flush of its own disk.
    slow_local_flush_at: Duration,
}

impl DiskStallDetector {
    /// Creates a detector none of whose timeouts is shorter than `peer_timeout`.
    pub fn new(peer_timeout: Duration) -> DiskStallDetector {
        let timer = |timeout: Duration| StallDetector::new(timeout.max(peer_timeout));
        DiskStallDetector {
            apply: timer(APPLY_STALL_TIMEOUT),
            flush: timer(FLUSH_STALL_TIMEOUT),
            idle_checkpoint: timer(FLUSH_STALL_TIMEOUT),
            long_flush: timer(LONG_FLUSH_STALL_TIMEOUT),
            slow_local_flush_at: Duration::ZERO,
        }
    }

    /// Records that the primary's own flush is slow at `now`. The secondary has the same data to
    /// write, and disconnecting it would not help the application.
    pub fn record_slow_local_flush(&mut self, now: Duration) {
        self.slow_local_flush_at = now;
    }

    /// Checks for a stall at `now`. Time before `grace_start` does not count, and unapplied
    /// operations count only if `is_waiting`. `bytes_acked` is TCP's count of acknowledged bytes on
    /// the ordered connection.
    pub fn check_for_stall(
        &mut self,
        now: Duration,
        grace_start: Duration,
        is_waiting: bool,
        peer: PeerProgress,
        bytes_acked: u64,
    ) -> Option<DiskStall> {
        // Completed flushes count, because the secondary applies nothing while its flush queue is
        // full. No term of these sums decreases while work is pending,
        // so any progress changes them.
        let completed = peer.applied.wrapping_add(peer.completed_flushes);
        let delivered = peer.oldest_unapplied_end.map(|end| end.min(bytes_acked));
        let apply = self.apply.check_for_stall(
            now,
            grace_start,
            is_waiting && delivered.is_some(),
            completed.wrapping_add(delivered.unwrap_or_default()),
        );
        let check = |timer: &mut StallDetector, grace_start, progress: Option<u64>| {
            let is_pending = progress.is_some();
            timer.check_for_stall(now, grace_start, is_pending, progress.unwrap_or_default())
        };
        let waiting_since = grace_start.max(self.slow_local_flush_at);
        let flush = check(&mut self.flush, waiting_since, peer.oldest_flush);
        let idle_checkpoint = check(
            &mut self.idle_checkpoint,
            waiting_since,
            peer.oldest_checkpoint.map(|_| completed),
        );
        let oldest = peer.oldest_flush.into_iter().chain(peer.oldest_checkpoint);
        let long_flush = check(&mut self.long_flush, grace_start, oldest.min());
        let flush = flush.or(idle_checkpoint).or(long_flush);
        apply.map(DiskStall::Apply).or(flush.map(DiskStall::Flush))
    }

    /// Shortens `delay`, counted from `now`, so that a stall that blocks writes is
    /// detected on time.
    pub fn cap_delay_to_stall_deadline(&self, now: Duration, delay: Duration) -> Duration {
        self.apply.cap_delay_to_stall_deadline(now, delay)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::PEER_TIMEOUT;

    /// Checks once per second for ten minutes, and returns the first stall and its second.
    /// `observe` returns the secondary's progress and TCP's acknowledged bytes at a given second.
    fn find_first_stall(
        is_waiting: bool,
        observe: impl Fn(u64) -> (PeerProgress, u64),
    ) -> Option<(u64, DiskStall)> {
        let mut detector = DiskStallDetector::new(PEER_TIMEOUT);
        (0..600).find_map(|second| {
            let (now, (peer, bytes_acked)) = (Duration::from_secs(second), observe(second));
            let stall =
                detector.check_for_stall(now, Duration::ZERO, is_waiting, peer, bytes_acked);
            stall.map(|stall| (second, stall))
        })
    }

    fn unapplied_op_ending_at(end: u64) -> PeerProgress {
        PeerProgress {
            oldest_unapplied_end: Some(end),
            ..PeerProgress::default()
        }
    }

    /// Regression test: later writes and keepalives restarted the timer while the disk hung.
    #[test]
    fn bytes_beyond_the_oldest_unapplied_op_are_not_progress() {
        let observe = |second: u64| (unapplied_op_ending_at(1000), 1000 + second * 84);
        assert_eq!(
            find_first_stall(true, observe),
            Some((5, DiskStall::Apply(APPLY_STALL_TIMEOUT)))
        );
        assert_eq!(find_first_stall(false, observe), None);
    }

    #[test]
    fn timer_starts_when_a_slow_link_has_delivered_the_op() {
        assert_eq!(
            find_first_stall(true, |second| (
                unapplied_op_ending_at(100_000),
                second * 1000
            )),
            Some((105, DiskStall::Apply(APPLY_STALL_TIMEOUT)))
        );
    }

    #[test]
    fn slowly_applied_batch_is_not_a_stall() {
        let observe = |second: u64| {
            let peer = PeerProgress {
                applied: second / 4,
                ..unapplied_op_ending_at(100 + second / 4 * 100)
            };
            (peer, 1_000_000)
        };
        assert_eq!(find_first_stall(true, observe), None);
    }

    #[test]
    fn draining_flush_queue_is_not_a_stall() {
        let observe = |second: u64| {
            let peer = PeerProgress {
                completed_flushes: second / 4,
                ..unapplied_op_ending_at(100)
            };
            (peer, 1_000_000)
        };
        assert_eq!(find_first_stall(true, observe), None);
    }

    #[test]
    fn other_work_does_not_extend_the_timeout_of_an_application_flush() {
        let observe = |second: u64| {
            let peer = PeerProgress {
                applied: 1 + second,
                oldest_flush: Some(1),
                ..PeerProgress::default()
            };
            (peer, 0)
        };
        assert_eq!(
            find_first_stall(true, observe),
            Some((30, DiskStall::Flush(FLUSH_STALL_TIMEOUT)))
        );
    }

    /// Regression test: a flush of much random data disconnected a secondary that was as fast as
    /// the primary.
    #[test]
    fn flush_may_take_longer_while_the_primary_is_flushing_too() {
        let find_stall_if_flushing_until = |last_second: u64| {
            let mut detector = DiskStallDetector::new(PEER_TIMEOUT);
            let peer = PeerProgress {
                oldest_flush: Some(1),
                ..PeerProgress::default()
            };
            (0..600).find(|&second| {
                let now = Duration::from_secs(second);
                if second <= last_second {
                    detector.record_slow_local_flush(now);
                }
                let stall = detector.check_for_stall(now, Duration::ZERO, true, peer, 0);
                stall.is_some()
            })
        };
        assert_eq!(find_stall_if_flushing_until(100), Some(130));
        assert_eq!(find_stall_if_flushing_until(u64::MAX), Some(300));
    }

    #[test]
    fn checkpoint_may_take_longer_while_the_secondary_is_working() {
        let find_stall_if_working_until = |last_second: u64| {
            find_first_stall(true, |second| {
                let peer = PeerProgress {
                    applied: 1 + second.min(last_second),
                    oldest_checkpoint: Some(1),
                    ..PeerProgress::default()
                };
                (peer, second * 84)
            })
        };
        assert_eq!(
            find_stall_if_working_until(100),
            Some((130, DiskStall::Flush(FLUSH_STALL_TIMEOUT)))
        );
        assert_eq!(
            find_stall_if_working_until(u64::MAX),
            Some((300, DiskStall::Flush(LONG_FLUSH_STALL_TIMEOUT)))
        );
    }
}
