//! Detects pauses of the module's thread or of the heartbeats, during which the peer may
//! have taken over.
//!
//! An engine that was paused as well reports its old role until it notices the loss of the session.
//! Its status alone therefore does not justify restoring a virtual IP,
//! or a 200 from the health URL.

use super::IDLE_TICK;
use std::time::{Duration, Instant};

/// The pauses of one module's thread. The address manager reads it too,
/// because it may resume first.
pub(super) struct PauseDetector {
    /// The longest interval between two ticks that does not count as a pause.
    max_gap: Duration,
    last_tick: Instant,
    /// The end of the last pause, until the role has been confirmed.
    resumed_at: Option<Instant>,
}

impl PauseDetector {
    pub(super) fn new(promotion_timeout: Duration, now: Instant) -> PauseDetector {
        PauseDetector {
            max_gap: promotion_timeout.max(IDLE_TICK.1 + Duration::from_secs(1)),
            last_tick: now,
            resumed_at: None,
        }
    }

    /// Returns true if no pause has occurred since the role was last confirmed.
    pub(super) fn is_role_current(&self, now: Instant) -> bool {
        self.resumed_at.is_none() && now.duration_since(self.last_tick) <= self.max_gap
    }

    pub(super) fn last_tick(&self) -> Instant {
        self.last_tick
    }

    /// Returns the time from which the published role is stale, unless there is another tick.
    pub(super) fn role_expiry(&self) -> Instant {
        self.resumed_at.unwrap_or(self.last_tick + self.max_gap)
    }

    /// An idle thread cannot notice a short pause itself, but the more frequent heartbeats show it.
    pub(super) fn record_tick(
        &mut self,
        now: Instant,
        have_heartbeats_paused: bool,
        is_confirmed_since: impl FnOnce(Instant) -> bool,
    ) {
        if have_heartbeats_paused || now.duration_since(self.last_tick) > self.max_gap {
            self.resumed_at = Some(now);
        } else if self.resumed_at.is_some_and(is_confirmed_since) {
            self.resumed_at = None;
        }
        self.last_tick = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: a superseded primary restored its expired address when it resumed.
    #[test]
    fn role_must_be_confirmed_after_a_pause() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut pauses = PauseDetector::new(Duration::from_millis(1500), start);
        pauses.record_tick(at(2), false, |_| false);
        assert!(pauses.is_role_current(at(4)), "an idle tick is no pause");
        assert!(!pauses.is_role_current(at(30)), "before the next tick");
        pauses.record_tick(at(30), false, |_| false);
        pauses.record_tick(at(31), false, |_| false);
        assert!(!pauses.is_role_current(at(31)));
        pauses.record_tick(at(32), false, |since| since == at(30));
        assert!(pauses.is_role_current(at(32)));
        pauses.record_tick(at(34), true, |_| true);
        assert!(!pauses.is_role_current(at(34)), "a pause of the heartbeats");
    }
}
