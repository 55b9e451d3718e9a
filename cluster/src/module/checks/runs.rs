//! Records the latest probes of a check for the status. Unlike the reaction to a failure, the
//! status does not wait for a threshold or a timeout.

use std::time::{Duration, Instant};

/// The least time after which a running probe counts as hanging.
const MIN_HANG: Duration = Duration::from_secs(3);

/// The latest probes of one check since it was last reset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CheckRuns {
    /// True if the check is being run.
    pub is_scheduled: bool,
    /// The end of the last successful probe.
    pub last_passed_at: Option<Instant>,
    /// True if the last probe has failed after the grace period.
    pub has_counted_failure: bool,
    has_last_failed: bool,
    running_since: Option<Instant>,
    /// The duration of the last successful probe.
    usual_duration: Duration,
}

impl CheckRuns {
    pub(super) fn reset(&mut self, is_scheduled: bool) {
        *self = CheckRuns {
            is_scheduled,
            ..CheckRuns::default()
        };
    }

    pub(super) fn record_start(&mut self, now: Instant) {
        self.running_since = Some(now);
    }

    pub(super) fn record_result(&mut self, now: Instant, has_passed: bool) {
        let started_at = self.running_since.take().unwrap_or(now);
        self.has_last_failed = !has_passed;
        if has_passed {
            self.last_passed_at = Some(now);
            self.usual_duration = now.duration_since(started_at);
        }
    }

    /// Returns true if the last probe failed, or if the running one takes much longer than usual.
    pub fn is_failing_or_hanging(&self, now: Instant) -> bool {
        let limit = MIN_HANG.max(self.usual_duration * 2);
        self.has_last_failed
            || self
                .running_since
                .is_some_and(|since| now.duration_since(since) > limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_failure_and_unusually_long_probe_are_reported() {
        let (mut runs, start) = (CheckRuns::default(), Instant::now());
        let at = |second| start + Duration::from_secs(second);
        runs.record_start(at(0));
        runs.record_result(at(4), true);
        runs.record_start(at(10));
        assert!(
            !runs.is_failing_or_hanging(at(15)),
            "the check is always slow"
        );
        assert!(runs.is_failing_or_hanging(at(19)));
        runs.record_result(at(20), false);
        assert!(runs.is_failing_or_hanging(at(20)));
        assert_eq!(runs.last_passed_at, Some(at(4)));
        runs.record_result(at(21), true);
        assert!(!runs.is_failing_or_hanging(at(60)));
    }
}
