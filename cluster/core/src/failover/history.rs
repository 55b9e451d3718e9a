//! The record of how often a node has given up the primary role because the module failed there.
//! It delays moving the module back to that node.

use crate::Moment;
use std::time::Duration;

/// The maximum delay of a failback, unless `settle` is longer.
const MAX_FAILBACK_DELAY: Duration = Duration::from_secs(30 * 60);
/// The time without a further failover, after the failback delay, that clears the record.
const STABLE_PERIOD: Duration = Duration::from_secs(10 * 60);
/// How long a failing application is retried in place after it has failed on the peer. A cause
/// that affects both nodes for less than this moves the module only once. Unlike the delay of a
/// failback, this one does not grow, because the service is down and the peer may have recovered.
const RETURN_DELAY: Duration = Duration::from_secs(60);

/// The consecutive failovers away from one node.
#[derive(Clone, Copy, Debug, Default)]
pub struct FailoverHistory {
    count: u32,
    last_at: Moment,
}

impl FailoverHistory {
    /// Returns the number of failovers, or 0 once a stable period has followed the last one.
    pub fn count(&self, now: Moment, settle: Duration) -> u32 {
        match self.earliest_failback_time(settle) {
            Some(at) if now < at + STABLE_PERIOD => self.count,
            _ => 0,
        }
    }

    /// Records a failover at `now`. The count becomes at least `minimum`.
    pub fn record(&mut self, now: Moment, settle: Duration, minimum: u32) {
        self.count = self.count(now, settle).saturating_add(1).max(minimum);
        self.last_at = now;
    }

    /// Returns the earliest time of a failback to the node, or `None` if it has not failed.
    pub fn earliest_failback_time(&self, settle: Duration) -> Option<Moment> {
        let delay = double(settle, self.count).min(MAX_FAILBACK_DELAY.max(settle));
        (self.count > 0).then(|| self.last_at + delay)
    }

    /// Returns the earliest time at which a failing application may be moved back to the node.
    pub fn earliest_return_time(&self) -> Moment {
        match self.count {
            0 => Moment::ZERO,
            _ => self.last_at + RETURN_DELAY,
        }
    }
}

fn double(delay: Duration, times: u32) -> Duration {
    delay.saturating_mul(1 << times.min(20))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failback_delay_doubles_up_to_its_limit_and_resets_after_a_stable_period() {
        let minutes = |count: u64| Duration::from_secs(count * 60);
        let settle = minutes(1);
        let (mut history, mut now) = (FailoverHistory::default(), minutes(100));
        assert_eq!(history.earliest_failback_time(settle), None);
        for failback in [2, 4, 8, 16, 30, 30] {
            history.record(now, settle, 0);
            assert_eq!(history.earliest_return_time(), now + minutes(1));
            now += minutes(failback);
            assert_eq!(history.earliest_failback_time(settle), Some(now));
        }
        assert_eq!(history.count(now + minutes(9), settle), 6);
        history.record(now + minutes(10), settle, 0);
        assert_eq!(history.count(now + minutes(10), settle), 1);
    }
}
