//! Tracks the pauses between this node's own heartbeats. It has no lock, because the heartbeat
//! thread must never wait for a reader.
//!
//! A `Stall` cannot serve instead. It is reported only once that thread runs again, and a health
//! request may be answered before then.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

pub(super) struct SendingPauses {
    /// The shortest interval between two heartbeats that counts as a pause.
    threshold: Duration,
    start: Instant,
    /// The time of the last heartbeat, in microseconds since `start`.
    last_sent: AtomicU64,
    /// The end of the last pause, likewise, or 0.
    last_resumed: AtomicU64,
}

impl SendingPauses {
    pub(super) fn new(threshold: Duration, start: Instant) -> SendingPauses {
        SendingPauses {
            threshold,
            start,
            last_sent: AtomicU64::new(0),
            last_resumed: AtomicU64::new(0),
        }
    }

    /// Only one thread may call this.
    pub(super) fn record_heartbeat(&self, now: Instant) {
        // A reader that finds the new heartbeat must also find the pause that it has ended.
        if self.is_overdue(now) {
            self.last_resumed.store(self.to_micros(now), SeqCst);
        }
        self.last_sent.store(self.to_micros(now), SeqCst);
    }

    /// Returns true if a pause lasts, or has ended after `since`.
    pub(super) fn has_paused_since(&self, since: Instant, now: Instant) -> bool {
        self.is_overdue(now) || self.last_resumed.load(SeqCst) > self.to_micros(since)
    }

    fn is_overdue(&self, now: Instant) -> bool {
        now >= self.start + Duration::from_micros(self.last_sent.load(SeqCst)) + self.threshold
    }

    fn to_micros(&self, time: Instant) -> u64 {
        time.duration_since(self.start).as_micros() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_is_visible_before_and_after_the_next_heartbeat() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let pauses = SendingPauses::new(Duration::from_millis(1500), start);
        pauses.record_heartbeat(at(1400));
        assert!(!pauses.has_paused_since(start, at(2800)));
        assert!(pauses.has_paused_since(at(1400), at(2900)));
        pauses.record_heartbeat(at(3000));
        assert!(pauses.has_paused_since(at(1400), at(3001)));
        assert!(!pauses.has_paused_since(at(3001), at(3002)));
    }
}
