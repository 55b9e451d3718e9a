//! Paces the scattered direct writes to one file by the speed of the disks.
//!
//! Such writes complete in the page cache of both nodes, thousands of times faster than a hard disk
//! stores them, so a few seconds of them would delay the next flush for minutes.
//! This module is pure.

use crate::limits::{
    SCATTERED_BACKLOG_INITIAL, SCATTERED_BACKLOG_MAX, SCATTERED_BACKLOG_MIN, SCATTERED_BACKLOG_TIME,
};
use std::time::Instant;

/// Counts writes. The other counters are earlier values of `written`.
pub(crate) struct ScatteredBacklog {
    written: u64,
    /// The writes for which a flush has been requested.
    requested: u64,
    /// The writes that both nodes have flushed.
    flushed: u64,
    /// A time before all writes after `flushed`, or `None` if there are none.
    unflushed_since: Option<Instant>,
    limit: u64,
}

/// The writes that a flush covers.
#[derive(Clone, Copy)]
pub(crate) struct FlushCoverage {
    written: u64,
    began: Instant,
}

impl Default for ScatteredBacklog {
    fn default() -> ScatteredBacklog {
        ScatteredBacklog {
            written: 0,
            requested: 0,
            flushed: 0,
            unflushed_since: None,
            limit: SCATTERED_BACKLOG_INITIAL,
        }
    }
}

impl ScatteredBacklog {
    /// Records a write, and returns true if it must wait for a flush. At half of the limit, one
    /// write starts a flush while the others continue. Above the limit, all wait.
    pub fn record_write(&mut self, now: Instant) -> bool {
        self.written += 1;
        self.unflushed_since.get_or_insert(now);
        let (unflushed, is_flushing) = (self.written - self.flushed, self.requested > self.flushed);
        let must_wait = unflushed > self.limit / if is_flushing { 1 } else { 2 };
        if must_wait {
            self.requested = self.written;
        }
        must_wait
    }

    /// Records the start of a flush that leaves no earlier write to the file unflushed. Returns
    /// `None` if there is none.
    pub fn begin_flush(&mut self, now: Instant) -> Option<FlushCoverage> {
        self.requested = self.written;
        (self.written > self.flushed).then_some(FlushCoverage {
            written: self.written,
            began: now,
        })
    }

    /// Records the end of a flush, and derives the limit from the rate at which its writes
    /// were stored.
    pub fn complete_flush(&mut self, coverage: FlushCoverage, now: Instant) {
        let count = coverage.written.saturating_sub(self.flushed);
        let Some(since) = self.unflushed_since.filter(|_| count > 0) else {
            return;
        };
        // A small flush shows the latency of the disks, not their throughput.
        if count >= SCATTERED_BACKLOG_MIN / 2 {
            let limit = count as f64 * SCATTERED_BACKLOG_TIME.div_duration_f64(now - since);
            self.limit = (limit as u64).clamp(SCATTERED_BACKLOG_MIN, SCATTERED_BACKLOG_MAX);
        }
        self.flushed = coverage.written;
        self.unflushed_since = (self.written > self.flushed).then_some(coverage.began);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    /// Returns the number of writes after which one starts a flush,
    /// which takes `per_write` for each.
    fn fill_and_flush(backlog: &mut ScatteredBacklog, per_write: Duration) -> u64 {
        let now = Instant::now();
        let count = (0..).take_while(|_| !backlog.record_write(now)).count() as u32;
        let coverage = backlog.begin_flush(now).unwrap();
        backlog.complete_flush(coverage, now + per_write * (count + 1));
        assert!(backlog.begin_flush(now).is_none());
        count.into()
    }

    #[test]
    fn limit_follows_the_speed_of_the_disks() {
        let mut backlog = ScatteredBacklog::default();
        let counts = [4000, 10, 100_000, 0]
            .map(|micros| fill_and_flush(&mut backlog, Duration::from_micros(micros)));
        assert_eq!(counts[0], SCATTERED_BACKLOG_INITIAL / 2);
        assert!(counts[1].abs_diff(500) <= 1, "two seconds of a hard disk");
        assert_eq!(
            counts[2..],
            [SCATTERED_BACKLOG_MAX / 2, SCATTERED_BACKLOG_MIN / 2]
        );
    }

    #[test]
    fn all_writes_above_the_limit_wait_until_a_flush_completes() {
        let (mut backlog, now) = (ScatteredBacklog::default(), Instant::now());
        let writes = 0..SCATTERED_BACKLOG_INITIAL + 10;
        assert_eq!(writes.filter(|_| backlog.record_write(now)).count(), 11);
        let coverage = backlog.begin_flush(now).unwrap();
        assert!(backlog.record_write(now));
        backlog.complete_flush(coverage, now + Duration::from_secs(1));
        assert!(!backlog.record_write(now));
    }
}
