//! The loop in which operations and commands wait for the nodes.

use fsrepl_types::report::{Failure, FailureKind};
use std::time::{Duration, Instant};

/// The bounds of the interval between two assessments, which grows with the length of the wait.
const POLL_INTERVAL: (Duration, Duration) = (Duration::from_millis(40), Duration::from_millis(200));
/// The limit of a wait for the nodes, as opposed to a wait for an application.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The time after which a module that waits for an operator counts as failed.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(4);
/// The time after which a resync is left to continue in the background.
const RESYNC_WAIT: Duration = Duration::from_secs(10);

/// The state of something that is awaited, from best to worst. Each text is a clause for the
/// operator.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Progress {
    Done,
    /// Only a resync remains. It may take hours, so its end is not awaited.
    Resyncing(String),
    /// Waiting for the nodes, which normally takes less than a second.
    Settling(String),
    /// Waiting for an application, which may be slow.
    Working(String),
    /// A module waits for an operator. This also occurs briefly while the nodes exchange
    /// their state.
    Blocked(String),
    Failed(String),
}

/// The time of a wait. The simulation of operations replaces it.
pub trait Clock {
    fn now(&self) -> Instant;
    fn sleep(&self, duration: Duration);
}

pub(crate) struct SystemClock;

impl Clock for SystemClock {
    fn now(&self) -> Instant {
        Instant::now()
    }

    fn sleep(&self, duration: Duration) {
        std::thread::sleep(duration);
    }
}

/// The terms of one wait.
#[derive(Clone, Copy)]
pub struct Wait<'a> {
    /// The failed operation in the errors, such as "cannot restore db".
    pub operation: &'a str,
    pub timeout: Duration,
    /// The time for which [`Progress::Done`] must last.
    pub stable_time: Duration,
    pub clock: &'a dyn Clock,
}

impl<'a> Wait<'a> {
    pub fn new(operation: &'a str, timeout: Duration) -> Wait<'a> {
        Wait {
            operation,
            timeout,
            stable_time: Duration::ZERO,
            clock: &SystemClock,
        }
    }

    /// Calls `assess` until it has returned `Done` or `Resyncing` for long enough,
    /// and returns that.
    ///
    /// # Errors
    /// Those of `assess`. Otherwise the kind is `Failed`, `Refused` if an operator is needed, or
    /// `TimedOut`, and there is no hint.
    pub fn poll(
        self,
        mut assess: impl FnMut() -> Result<Progress, Failure>,
    ) -> Result<Progress, Failure> {
        let (started_at, mut previous) = (self.clock.now(), None);
        let mut unchanged_since = started_at;
        loop {
            let progress = assess()?;
            let now = self.clock.now();
            let kind = Some(std::mem::discriminant(&progress));
            if std::mem::replace(&mut previous, kind) != kind {
                unchanged_since = now;
            }
            let elapsed = now - started_at;
            if self.is_over(&progress, now - unchanged_since, elapsed)? {
                return Ok(progress);
            }
            self.clock
                .sleep((elapsed / 100).clamp(POLL_INTERVAL.0, POLL_INTERVAL.1));
        }
    }

    /// Decides whether the wait ends. The kind of `progress` has not changed for `age`.
    fn is_over(
        &self,
        progress: &Progress,
        age: Duration,
        elapsed: Duration,
    ) -> Result<bool, Failure> {
        let has_lasted = |limit| age >= limit || elapsed >= self.timeout;
        let fail = |kind, reason: String| Err(Failure::new(kind, self.operation, reason, ""));
        let time_out = |text| fail(FailureKind::TimedOut, format!("timed out: {text}"));
        match progress {
            Progress::Done => Ok(age >= self.stable_time),
            Progress::Resyncing(_) => Ok(has_lasted(RESYNC_WAIT)),
            Progress::Failed(text) => fail(FailureKind::Failed, text.clone()),
            Progress::Blocked(text) if has_lasted(BLOCKED_TIMEOUT) => {
                fail(FailureKind::Refused, text.clone())
            }
            Progress::Settling(text) if has_lasted(SETTLE_TIMEOUT) => time_out(text),
            Progress::Working(text) if has_lasted(Duration::MAX) => time_out(text),
            Progress::Blocked(_) | Progress::Settling(_) | Progress::Working(_) => Ok(false),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use FailureKind::{Failed, Refused, TimedOut};

    #[test]
    fn each_kind_of_progress_has_its_own_limit() {
        let wait = Wait::new("cannot wait", Duration::from_secs(300));
        for (kind, limit, expected) in [
            (Progress::Resyncing as fn(String) -> Progress, 10, Ok(true)),
            (Progress::Settling, 30, Err(TimedOut)),
            (Progress::Working, 300, Err(TimedOut)),
            (Progress::Blocked, 4, Err(Refused)),
            (Progress::Failed, 0, Err(Failed)),
        ] {
            let decide = |seconds| {
                let age = Duration::from_secs(seconds);
                wait.is_over(&kind(String::new()), age, age)
                    .map_err(|failure| failure.kind)
            };
            assert_eq!(decide(limit), expected);
            assert!(limit == 0 || decide(limit - 1) == Ok(false));
        }
    }
}
