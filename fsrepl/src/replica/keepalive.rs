//! Failure detection for a replication connection. This module is pure: the caller supplies the
//! time.
//!
//! Time during which this process did not run (stopped, swapped out, or in a paused virtual
//! machine) does not count against the peer, because the data that it sent meanwhile has not been
//! read yet.

use crate::wakeup::align_delay_from;
use std::time::Duration;

/// The minimum interval between two checks.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// The bounds of the idle time after which a keepalive is sent. Several keepalives in a row must be
/// late before the peer times out.
const KEEPALIVE_INTERVAL: (Duration, Duration) =
    (Duration::from_millis(20), Duration::from_millis(400));
/// The minimum and maximum of the local stall threshold. If a keepalive check is delayed by more
/// than the threshold, this process is assumed to have been paused.
const LOCAL_STALL_THRESHOLD: (Duration, Duration) =
    (Duration::from_millis(50), Duration::from_millis(230));

/// The maximum timer slack of a check, which reduces wakeups.
const MAX_SLACK: Duration = Duration::from_millis(20);

/// The result of a keepalive check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerHealth {
    /// No action is needed.
    Healthy,
    /// A keepalive must be sent, so that the peer does not time out.
    KeepaliveDue,
    /// Nothing has been received from the peer for this long.
    Lost(Duration),
}

/// The keepalive state of one connection.
#[derive(Debug)]
pub struct Keepalive {
    timeout: Duration,
    /// The idle time after which a keepalive is sent.
    interval: Duration,
    /// The time at which the next check is due.
    due: Duration,
    /// The start of the connection, or the last time that this process resumed after a pause. The
    /// timeout never counts from earlier than this.
    grace_start: Duration,
    /// The host's clock at the caller's time 0, if keepalives are aligned to the wakeup grid.
    host_clock_offset: Option<Duration>,
}

impl Keepalive {
    /// Schedules the next check and returns the time until then. The check happens when a keepalive
    /// or the timeout is due, so a loss is detected promptly and an idle pair costs little.
    pub fn schedule_next_check(
        &mut self,
        now: Duration,
        last_received: Duration,
        last_sent: Duration,
    ) -> Duration {
        let timeout_at = last_received.max(self.grace_start) + self.timeout;
        let keepalive_at = self.next_keepalive_time(last_sent);
        let delay = timeout_at
            .min(keepalive_at)
            .saturating_sub(now)
            .clamp(MIN_CHECK_INTERVAL, self.interval);
        self.due = now + delay;
        delay
    }

    /// Sends keepalives together with those of the host's other engines, and never later than
    /// otherwise. `host_clock` is the time of the host's clock at `now`.
    pub fn align_to_wakeup_grid(&mut self, now: Duration, host_clock: Duration) {
        self.host_clock_offset = Some(host_clock.saturating_sub(now));
    }

    fn next_keepalive_time(&self, last_sent: Duration) -> Duration {
        let align = |offset| align_delay_from(last_sent + offset, self.interval);
        last_sent + self.host_clock_offset.map_or(self.interval, align)
    }

    /// Returns the last time that this process resumed after a pause (a local stall). Delays before
    /// that time must not be attributed to the peer.
    pub fn last_resume_after_process_pause(&self) -> Duration {
        self.grace_start
    }

    /// Returns how late a check may run.
    pub fn timer_slack(&self) -> Duration {
        (self.timeout / 50).min(MAX_SLACK)
    }

    fn process_pause_threshold(&self) -> Duration {
        (self.timeout / 4).clamp(LOCAL_STALL_THRESHOLD.0, LOCAL_STALL_THRESHOLD.1)
    }

    /// Creates the state of a connection that starts at `now`.
    pub fn new(timeout: Duration, now: Duration) -> Keepalive {
        let interval = (timeout / 3).clamp(KEEPALIVE_INTERVAL.0, KEEPALIVE_INTERVAL.1);
        Keepalive {
            timeout,
            interval,
            due: now,
            grace_start: now,
            host_clock_offset: None,
        }
    }

    /// Like [`Keepalive::new`], for the side that acknowledges every keepalive and sends its own
    /// only if none arrives.
    pub fn new_responder(timeout: Duration, now: Duration) -> Keepalive {
        let interval = (timeout * 2 / 5).clamp(KEEPALIVE_INTERVAL.0, KEEPALIVE_INTERVAL.1 * 2);
        Keepalive {
            interval,
            ..Keepalive::new(timeout, now)
        }
    }

    /// Checks the connection at `now`, given the times of the last receive and the last send.
    pub fn check_peer_health(
        &mut self,
        now: Duration,
        last_received: Duration,
        last_sent: Duration,
    ) -> PeerHealth {
        if now.saturating_sub(self.due) > self.process_pause_threshold() {
            self.grace_start = now;
        }
        self.due = now;
        let interval = now.saturating_sub(last_received.max(self.grace_start));
        if interval >= self.timeout {
            PeerHealth::Lost(interval)
        } else if now >= self.next_keepalive_time(last_sent) {
            PeerHealth::KeepaliveDue
        } else {
            PeerHealth::Healthy
        }
    }
}

// Stall detection. It does no I/O, and the caller supplies the time.
//
// Keepalives do not prove that a connection works, because they still arrive when large packets are
// dropped or when the peer's disk hangs. A slow link is not a failure, so any progress restarts the
// timer.

/// Detects when one kind of pending work makes no progress.
#[derive(Debug)]
pub struct StallDetector {
    timeout: Duration,
    /// The time since which work has been pending without progress.
    since: Option<Duration>,
    progress: u64,
}

impl StallDetector {
    /// Creates a detector that reports a stall after `timeout`.
    pub fn new(timeout: Duration) -> StallDetector {
        StallDetector {
            timeout,
            since: None,
            progress: 0,
        }
    }

    /// Checks for a stall at `now`. `progress` is a counter that changes whenever the work
    /// advances. Time before `grace_start` does not count.
    ///
    /// Returns the duration of the stall once it reaches the timeout.
    pub fn check_for_stall(
        &mut self,
        now: Duration,
        grace_start: Duration,
        is_pending: bool,
        progress: u64,
    ) -> Option<Duration> {
        if !is_pending || progress != self.progress {
            (self.progress, self.since) = (progress, is_pending.then_some(now));
            return None;
        }
        let detector = now.saturating_sub((*self.since.get_or_insert(now)).max(grace_start));
        (detector >= self.timeout).then_some(detector)
    }

    /// Shortens `delay`, counted from `now`, so that a stall is detected on time.
    pub fn cap_delay_to_stall_deadline(&self, now: Duration, delay: Duration) -> Duration {
        self.since.map_or(delay, |since| {
            delay
                .min((since + self.timeout).saturating_sub(now))
                .max(MIN_CHECK_INTERVAL)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn peer_is_lost_after_the_timeout() {
        let mut keepalive = Keepalive::new(ms(1000), ms(0));
        for now in (50..1000).step_by(50) {
            assert_ne!(
                keepalive.check_peer_health(ms(now), ms(0), ms(now)),
                PeerHealth::Lost(ms(now)),
                "at {now}"
            );
        }
        assert_eq!(
            keepalive.check_peer_health(ms(1000), ms(0), ms(1000)),
            PeerHealth::Lost(ms(1000))
        );
    }

    #[test]
    fn pause_of_this_process_does_not_time_out_the_peer() {
        let mut keepalive = Keepalive::new(ms(1000), ms(0));
        assert_eq!(
            keepalive.check_peer_health(ms(10_000), ms(0), ms(10_000)),
            PeerHealth::Healthy
        );
        for now in (10_050..11_000).step_by(50) {
            assert_eq!(
                keepalive.check_peer_health(ms(now), ms(0), ms(now)),
                PeerHealth::Healthy
            );
        }
        assert!(matches!(
            keepalive.check_peer_health(ms(11_000), ms(0), ms(11_000)),
            PeerHealth::Lost(_)
        ));
    }

    #[test]
    fn idle_side_sends_a_keepalive() {
        let mut keepalive = Keepalive::new(ms(1000), ms(0));
        assert_eq!(
            keepalive.check_peer_health(ms(200), ms(190), ms(0)),
            PeerHealth::Healthy
        );
        assert_eq!(
            keepalive.check_peer_health(ms(340), ms(330), ms(0)),
            PeerHealth::KeepaliveDue
        );
    }

    #[test]
    fn aligned_keepalive_is_due_at_the_scheduled_check() {
        let mut keepalive = Keepalive::new(ms(1000), ms(0));
        keepalive.align_to_wakeup_grid(ms(0), ms(100));
        let delay = keepalive.schedule_next_check(ms(0), ms(0), ms(0));
        assert_eq!(delay, keepalive.interval - ms(100));
        assert_eq!(
            keepalive.check_peer_health(delay, ms(0), ms(0)),
            PeerHealth::KeepaliveDue
        );
    }

    /// Several keepalives fit into the timeout, whatever its value.
    #[test]
    fn keepalive_interval_scales_with_the_timeout() {
        for timeout in [100, 150, 1000, 5000, 11_000] {
            let keepalive = Keepalive::new(ms(timeout), ms(0));
            let responder = Keepalive::new_responder(ms(timeout), ms(0));
            assert!(
                keepalive.interval * 3 <= ms(timeout)
                    && keepalive.process_pause_threshold() <= ms(timeout) / 2,
                "{timeout}"
            );
            assert!(
                responder.interval > keepalive.interval
                    && responder.interval * 5 <= ms(timeout) * 2,
                "{timeout}"
            );
        }
    }

    #[test]
    fn next_check_is_at_the_earliest_deadline() {
        let mut keepalive = Keepalive::new(ms(1000), ms(0));
        assert_eq!(
            keepalive.schedule_next_check(ms(100), ms(100), ms(50)),
            ms(50) + keepalive.interval - ms(100),
            "a keepalive is due then"
        );
        assert_eq!(
            keepalive.schedule_next_check(ms(900), ms(0), ms(900)),
            ms(100),
            "the timeout expires then"
        );
        assert_eq!(
            keepalive.schedule_next_check(ms(900), ms(900), ms(0)),
            MIN_CHECK_INTERVAL,
            "the keepalive is overdue, but the stream may be busy"
        );
    }

    #[test]
    fn long_scheduled_wait_is_not_mistaken_for_a_process_pause() {
        let mut keepalive = Keepalive::new(ms(1000), ms(0));
        let delay = keepalive.schedule_next_check(ms(0), ms(0), ms(0));
        assert_eq!(
            keepalive.check_peer_health(delay, ms(0), delay),
            PeerHealth::Healthy
        );
        let delay = keepalive.schedule_next_check(ms(900), ms(0), ms(900));
        assert_eq!(
            keepalive.check_peer_health(ms(900) + delay, ms(0), ms(900)),
            PeerHealth::Lost(ms(1000))
        );
    }

    const NEVER: Duration = Duration::ZERO;

    #[test]
    fn pending_work_without_progress_is_a_stall() {
        let mut detector = StallDetector::new(ms(1000));
        assert_eq!(
            detector.check_for_stall(ms(5000), NEVER, false, 7),
            None,
            "nothing is pending"
        );
        assert_eq!(
            detector.cap_delay_to_stall_deadline(ms(5000), ms(300)),
            ms(300)
        );
        assert_eq!(
            detector.check_for_stall(ms(5300), NEVER, true, 7),
            None,
            "it may have been sent just now"
        );
        assert_eq!(detector.check_for_stall(ms(6299), NEVER, true, 7), None);
        assert_eq!(
            detector.cap_delay_to_stall_deadline(ms(6200), ms(300)),
            ms(100),
            "the timeout expires then"
        );
        assert_eq!(
            detector.check_for_stall(ms(6300), NEVER, true, 7),
            Some(ms(1000))
        );
    }

    /// A very slow link, such as a modem, needs 200 ms per packet and a minute for one burst of
    /// writes. It still makes progress, so it must not count as stalled.
    #[test]
    fn slow_link_is_not_a_stall() {
        let mut detector = StallDetector::new(ms(1000));
        for step in 0..300_u64 {
            assert_eq!(
                detector.check_for_stall(ms(step * 200), NEVER, true, step * 1448),
                None
            );
        }
        for step in 0..300_u64 {
            assert_eq!(
                detector.check_for_stall(ms(60_000 + step * 900), NEVER, true, step),
                None,
                "an even slower link is not a stall either"
            );
        }
    }

    #[test]
    fn stall_detector_ignores_pauses_of_this_process() {
        let mut detector = StallDetector::new(ms(1000));
        assert_eq!(detector.check_for_stall(ms(100), NEVER, true, 1), None);
        assert_eq!(detector.check_for_stall(ms(9000), ms(9000), true, 1), None);
        assert_eq!(detector.check_for_stall(ms(9900), ms(9000), true, 1), None);
        assert_eq!(
            detector.check_for_stall(ms(10_000), ms(9000), true, 1),
            Some(ms(1000))
        );
    }

    #[test]
    fn idle_period_resets_the_stall_timer() {
        let mut detector = StallDetector::new(ms(1000));
        assert_eq!(detector.check_for_stall(ms(0), NEVER, true, 1), None);
        assert_eq!(detector.check_for_stall(ms(900), NEVER, false, 1), None);
        assert_eq!(detector.check_for_stall(ms(1100), NEVER, true, 1), None);
        assert_eq!(detector.check_for_stall(ms(2000), NEVER, true, 1), None);
        assert_eq!(
            detector.check_for_stall(ms(2100), NEVER, true, 1),
            Some(ms(1000))
        );
    }
}
