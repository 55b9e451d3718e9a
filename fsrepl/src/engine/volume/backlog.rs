//! Limits the dirty data of a volume to what its device can write in a short time.
//!
//! A commit and an unmount both wait for that data. The kernel's own limit is a share of the
//! memory, which a slow link needs minutes to transfer. This module is pure.

use crate::limits::{
    VOLUME_BACKLOG_INITIAL_BYTES, VOLUME_BACKLOG_MIN_BYTES, VOLUME_BACKLOG_TIME,
    VOLUME_FAST_BACKLOG_TIME, VOLUME_FAST_RATE, VOLUME_SATURATED_LATENCY, WRITE_BEHIND_BYTES,
};
use crate::os::block_device::WriteCounters;
use std::time::Instant;

/// Derives the limit from periodic samples of the device's counters.
pub(super) struct BacklogLimit {
    bytes: u64,
    previous: Option<(Instant, WriteCounters)>,
    is_saturated: bool,
}

impl BacklogLimit {
    pub fn new() -> BacklogLimit {
        BacklogLimit {
            bytes: VOLUME_BACKLOG_INITIAL_BYTES,
            previous: None,
            is_saturated: false,
        }
    }

    /// Returns true if the requests between the last two samples had to wait long.
    pub fn is_saturated(&self) -> bool {
        self.is_saturated
    }

    /// Records a sample, and returns the limit in bytes if it must be set.
    ///
    /// A low throughput shows the speed of the device only if that was saturated. Otherwise, the
    /// application had little to write, so the limit can only grow.
    pub fn update(&mut self, now: Instant, counters: WriteCounters) -> Option<u64> {
        let Some((then, before)) = self.previous.replace((now, counters)) else {
            return Some(self.bytes);
        };
        let requests = counters.requests.saturating_sub(before.requests);
        let latency = counters.latency.saturating_sub(before.latency);
        self.is_saturated =
            requests > 0 && latency.div_f64(requests as f64) >= VOLUME_SATURATED_LATENCY;
        let written = counters.bytes.saturating_sub(before.bytes);
        // A small burst completes before it has crossed the link, so its duration says nothing.
        let busy = Some(counters.busy.saturating_sub(before.busy))
            .filter(|busy| written > 2 * WRITE_BEHIND_BYTES && !busy.is_zero());
        let rate = written as f64 / busy.unwrap_or(now - then).as_secs_f64();
        let time = if rate >= VOLUME_FAST_RATE as f64 {
            VOLUME_FAST_BACKLOG_TIME
        } else {
            VOLUME_BACKLOG_TIME
        };
        let measured = (rate * time.as_secs_f64()) as u64;
        let lowest = if self.is_saturated {
            VOLUME_BACKLOG_MIN_BYTES
        } else {
            self.bytes
        };
        let bytes = measured.max(lowest);
        (std::mem::replace(&mut self.bytes, bytes) != bytes).then_some(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn limit_grows_with_throughput_and_shrinks_only_if_the_device_is_saturated() {
        const MIB: u64 = 1 << 20;
        let (mut limit, mut now) = (BacklogLimit::new(), Instant::now());
        let mut counters = WriteCounters::default();
        let mut run_for_a_second = |mib: u64, latency_ms: u64| {
            now += Duration::from_secs(1);
            counters.requests += mib;
            counters.bytes += mib * MIB;
            let latency = Duration::from_millis(mib * latency_ms);
            counters.latency += latency;
            counters.busy += latency.min(Duration::from_secs(1));
            limit.update(now, counters).map(|bytes| bytes / MIB)
        };
        assert_eq!(run_for_a_second(0, 0), Some(8));
        assert_eq!(run_for_a_second(16, 1), None, "absorbed by write-behind");
        assert_eq!(run_for_a_second(50, 10), Some(400));
        assert_eq!(run_for_a_second(400, 20), Some(1600));
        assert_eq!(run_for_a_second(2, 5), None);
        assert_eq!(run_for_a_second(0, 0), None);
        assert_eq!(run_for_a_second(6, 900), Some(3));
        assert_eq!(run_for_a_second(1, 2000), Some(2));
        assert_eq!(run_for_a_second(60, 20), Some(30));
    }
}
