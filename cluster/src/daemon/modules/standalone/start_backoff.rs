//! Delays the attempts to start a farm, each of which runs `nft` and may change addresses.

use cluster_core::Moment;
use cluster_core::failover::RestartBudget;

/// The failed starts of a farm. They are delayed like the restarts of an application.
#[derive(Default)]
pub(super) struct StartBackoff {
    failures: RestartBudget,
}

impl StartBackoff {
    /// Calls `start` unless the delay after a failure is still running. Returns `None` if it was
    /// not called or has failed. `clock` is read again after a failure, which may have been slow.
    pub(super) fn attempt<T>(
        &mut self,
        clock: impl Fn() -> Moment,
        start: impl FnOnce() -> Option<T>,
    ) -> Option<T> {
        if clock() < self.failures.earliest_restart_time() {
            return None;
        }
        let started = start();
        if started.is_some() {
            self.reset();
        } else {
            self.failures.record_failure(clock());
        }
        started
    }

    /// Permits the next attempt at once.
    pub(super) fn reset(&mut self) {
        self.failures.reset();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::ops::Range;

    /// Returns those of `seconds` at which a failing start is attempted.
    fn list_attempts(backoff: &mut StartBackoff, seconds: Range<u64>) -> Vec<u64> {
        let mut attempts = Vec::new();
        for second in seconds {
            let fail = || -> Option<()> {
                attempts.push(second);
                None
            };
            backoff.attempt(|| Moment::from_secs(second), fail);
        }
        attempts
    }

    /// Regression test: the start was repeated at every tick.
    #[test]
    fn failed_starts_back_off_up_to_a_limit() {
        let mut backoff = StartBackoff::default();
        let attempts = list_attempts(&mut backoff, 0..100);
        assert_eq!(attempts, [0, 1, 3, 7, 15, 31, 61, 91]);
        backoff.reset();
        assert_eq!(list_attempts(&mut backoff, 100..104), [100, 101, 103]);
        let started = backoff.attempt(|| Moment::from_secs(107), || Some(()));
        assert!(started.is_some());
        assert_eq!(list_attempts(&mut backoff, 108..112), [108, 109, 111]);
    }
}
