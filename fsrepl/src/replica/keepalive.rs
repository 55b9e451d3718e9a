//! When a peer counts as lost. Pure: the clock comes from outside.
//!
//! Time in which this process itself did not run (stopped, swapped out, a paused virtual machine) does not
//! count against the peer: what it sent meanwhile has not been read yet.

use std::time::Duration;

/// Shortest time between two looks.
const TICK: Duration = Duration::from_millis(10);
/// Bounds of the silence of our own after which something is said: several of these must be late in a row.
const OWN_SILENCE: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(400));
/// Bounds of how late a look must come to mean that we were not running.
const OWN_STALL: (Duration, Duration) = (Duration::from_millis(50), Duration::from_millis(230));

/// Bound of how much later a look may come, for the good of the processor.
const SLACK: Duration = Duration::from_millis(20);

/// What to do now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerHealth {
    /// Nothing.
    Well,
    /// Say something, so that the peer does not think we are lost.
    Speak,
    /// The peer has been silent for this long.
    Lost(Duration),
}

/// Keeps account of one connection.
#[derive(Debug)]
pub struct Keepalive {
    timeout: Duration,
    /// Of our own: then something is said.
    silence: Duration,
    /// When the next look is due.
    due: Duration,
    /// Silence is counted from here, whatever was heard before.
    forgiven: Duration,
}

impl Keepalive {
    /// How long to wait before the next look: until something is due, so that a loss is noticed at its time and an idle pair
    /// costs little.
    pub fn pause(&mut self, now: Duration, heard: Duration, sent: Duration) -> Duration {
        let lost = heard.max(self.forgiven) + self.timeout;
        let silent = sent + self.silence;
        let pause = lost
            .min(silent)
            .saturating_sub(now)
            .clamp(TICK, self.silence);
        self.due = now + pause;
        pause
    }

    /// What happened before may be the work of a pause of our own.
    pub fn forgiven(&self) -> Duration {
        self.forgiven
    }

    /// How much later than due a look may come.
    pub fn slack(&self) -> Duration {
        (self.timeout / 50).min(SLACK)
    }

    fn own_stall(&self) -> Duration {
        (self.timeout / 4).clamp(OWN_STALL.0, OWN_STALL.1)
    }

    /// A connection that begins at `now`.
    pub fn new(timeout: Duration, now: Duration) -> Keepalive {
        let silence = (timeout / 3).clamp(OWN_SILENCE.0, OWN_SILENCE.1);
        Keepalive {
            timeout,
            silence,
            due: now,
            forgiven: now,
        }
    }

    /// The same for the side that answers every word of the other one, and speaks by itself only when none comes.
    pub fn answering(timeout: Duration, now: Duration) -> Keepalive {
        let silence = (timeout * 2 / 5).clamp(OWN_SILENCE.0, OWN_SILENCE.1 * 2);
        Keepalive {
            silence,
            ..Keepalive::new(timeout, now)
        }
    }

    /// Judges at `now`, given when the peer was heard last and when we sent last.
    pub fn tick(&mut self, now: Duration, heard: Duration, sent: Duration) -> PeerHealth {
        if now.saturating_sub(self.due) > self.own_stall() {
            self.forgiven = now;
        }
        self.due = now;
        let silence = now.saturating_sub(heard.max(self.forgiven));
        if silence >= self.timeout {
            PeerHealth::Lost(silence)
        } else if now.saturating_sub(sent) >= self.silence {
            PeerHealth::Speak
        } else {
            PeerHealth::Well
        }
    }
}

// When something that waits does not move. Pure: the clock comes from outside.
//
// The peer's words are not enough to know that a connection works: they pass where large packets get lost, and where its disk
// stands still. A slow way is no dead one: whatever moves begins the time anew.

/// Watches one thing.
#[derive(Debug)]
pub struct Standstill {
    patience: Duration,
    /// Since when something waits that has not moved.
    since: Option<Duration>,
    moved: u64,
}

impl Standstill {
    /// Too long is `patience`.
    pub fn new(patience: Duration) -> Standstill {
        Standstill {
            patience,
            since: None,
            moved: 0,
        }
    }

    /// Judges at `now`: whether something `waits`, and `moved`, a figure that changes when it gets on. What was before `forgiven`
    /// does not count. How long nothing has moved, if that is too long.
    pub fn tick(
        &mut self,
        now: Duration,
        forgiven: Duration,
        waits: bool,
        moved: u64,
    ) -> Option<Duration> {
        if !waits || moved != self.moved {
            (self.moved, self.since) = (moved, waits.then_some(now));
            return None;
        }
        let still = now.saturating_sub((*self.since.get_or_insert(now)).max(forgiven));
        (still >= self.patience).then_some(still)
    }

    /// Shortens a `pause` from `now` on, so that a standstill is noticed at its time.
    pub fn pause(&self, now: Duration, pause: Duration) -> Duration {
        self.since.map_or(pause, |since| {
            pause
                .min((since + self.patience).saturating_sub(now))
                .max(TICK)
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
    fn silence_beyond_the_timeout_is_loss() {
        let mut pulse = Keepalive::new(ms(1000), ms(0));
        for now in (50..1000).step_by(50) {
            assert_ne!(
                pulse.tick(ms(now), ms(0), ms(now)),
                PeerHealth::Lost(ms(now)),
                "at {now}"
            );
        }
        assert_eq!(
            pulse.tick(ms(1000), ms(0), ms(1000)),
            PeerHealth::Lost(ms(1000))
        );
    }

    #[test]
    fn a_pause_of_our_own_is_not_held_against_the_peer() {
        let mut pulse = Keepalive::new(ms(1000), ms(0));
        assert_eq!(pulse.tick(ms(10_000), ms(0), ms(10_000)), PeerHealth::Well);
        for now in (10_050..11_000).step_by(50) {
            assert_eq!(pulse.tick(ms(now), ms(0), ms(now)), PeerHealth::Well);
        }
        assert!(matches!(
            pulse.tick(ms(11_000), ms(0), ms(11_000)),
            PeerHealth::Lost(_)
        ));
    }

    #[test]
    fn an_idle_side_speaks() {
        let mut pulse = Keepalive::new(ms(1000), ms(0));
        assert_eq!(pulse.tick(ms(200), ms(190), ms(0)), PeerHealth::Well);
        assert_eq!(pulse.tick(ms(340), ms(330), ms(0)), PeerHealth::Speak);
    }

    /// With every timeout several words fit into it.
    #[test]
    fn the_timeout_sets_the_pace() {
        for timeout in [100, 150, 1000, 5000, 11_000] {
            let pulse = Keepalive::new(ms(timeout), ms(0));
            let answering = Keepalive::answering(ms(timeout), ms(0));
            assert!(
                pulse.silence * 3 <= ms(timeout) && pulse.own_stall() <= ms(timeout) / 2,
                "{timeout}"
            );
            assert!(
                answering.silence > pulse.silence && answering.silence * 5 <= ms(timeout) * 2,
                "{timeout}"
            );
        }
    }

    #[test]
    fn the_next_look_is_when_something_is_due() {
        let mut pulse = Keepalive::new(ms(1000), ms(0));
        assert_eq!(
            pulse.pause(ms(100), ms(100), ms(50)),
            ms(50) + pulse.silence - ms(100),
            "then it has to speak"
        );
        assert_eq!(
            pulse.pause(ms(900), ms(0), ms(900)),
            ms(100),
            "then the peer counts as lost"
        );
        assert_eq!(
            pulse.pause(ms(900), ms(900), ms(0)),
            TICK,
            "it is late, and the stream may be busy"
        );
    }

    #[test]
    fn a_look_that_comes_in_time_after_a_long_pause_is_no_stall() {
        let mut pulse = Keepalive::new(ms(1000), ms(0));
        let pause = pulse.pause(ms(0), ms(0), ms(0));
        assert_eq!(pulse.tick(pause, ms(0), pause), PeerHealth::Well);
        let pause = pulse.pause(ms(900), ms(0), ms(900));
        assert_eq!(
            pulse.tick(ms(900) + pause, ms(0), ms(900)),
            PeerHealth::Lost(ms(1000))
        );
    }

    const NEVER: Duration = Duration::ZERO;

    #[test]
    fn what_waits_and_does_not_move_stands_still() {
        let mut still = Standstill::new(ms(1000));
        assert_eq!(still.tick(ms(5000), NEVER, false, 7), None, "nothing waits");
        assert_eq!(still.pause(ms(5000), ms(300)), ms(300));
        assert_eq!(
            still.tick(ms(5300), NEVER, true, 7),
            None,
            "it may have been sent just now"
        );
        assert_eq!(still.tick(ms(6299), NEVER, true, 7), None);
        assert_eq!(still.pause(ms(6200), ms(300)), ms(100), "then it is due");
        assert_eq!(still.tick(ms(6300), NEVER, true, 7), Some(ms(1000)));
    }

    /// A modem takes a fifth of a second for each packet, and a minute for what a fast disk sends in one go.
    #[test]
    fn a_slow_way_is_no_dead_one() {
        let mut still = Standstill::new(ms(1000));
        for step in 0..300_u64 {
            assert_eq!(still.tick(ms(step * 200), NEVER, true, step * 1448), None);
        }
        for step in 0..300_u64 {
            assert_eq!(
                still.tick(ms(60_000 + step * 900), NEVER, true, step),
                None,
                "nor one that is slower yet"
            );
        }
    }

    #[test]
    fn a_pause_of_our_own_does_not_count() {
        let mut still = Standstill::new(ms(1000));
        assert_eq!(still.tick(ms(100), NEVER, true, 1), None);
        assert_eq!(still.tick(ms(9000), ms(9000), true, 1), None);
        assert_eq!(still.tick(ms(9900), ms(9000), true, 1), None);
        assert_eq!(still.tick(ms(10_000), ms(9000), true, 1), Some(ms(1000)));
    }

    #[test]
    fn what_was_done_begins_anew() {
        let mut still = Standstill::new(ms(1000));
        assert_eq!(still.tick(ms(0), NEVER, true, 1), None);
        assert_eq!(still.tick(ms(900), NEVER, false, 1), None);
        assert_eq!(still.tick(ms(1100), NEVER, true, 1), None);
        assert_eq!(still.tick(ms(2000), NEVER, true, 1), None);
        assert_eq!(still.tick(ms(2100), NEVER, true, 1), Some(ms(1000)));
    }
}
