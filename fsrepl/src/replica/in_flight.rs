//! Operations that were given a number and are not acknowledged. Pure: the caller completes what it gets.

use crate::id::Seq;
use crate::limits::{AHEAD_AGE, AHEAD_BYTES, AHEAD_OPERATIONS, CONGESTED_AFTER};
use rustc_hash::FxHashMap;
use std::collections::VecDeque;
use std::time::Duration;

/// What completes an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum When {
    /// Its place in the order, as long as not too much is on its way.
    Ordered,
    /// The peer has applied it.
    Applied,
    /// The peer has it on stable storage.
    Stable,
}

/// What is on its way to the peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OnWay {
    pub operations: usize,
    /// Bytes in them.
    pub bytes: u64,
    /// Since when the first of them is.
    pub since: Option<Duration>,
}

impl OnWay {
    /// Whether whoever brings more at `now` has to wait.
    fn is_full(self, now: Duration) -> bool {
        let old = self
            .since
            .is_some_and(|since| now.saturating_sub(since) > AHEAD_AGE);
        old || self.operations > AHEAD_OPERATIONS || self.bytes > AHEAD_BYTES
    }
}

struct Sent {
    seq: Seq,
    bytes: u64,
    at: Duration,
}

/// What waits for the peer, with whatever `T` completes it.
pub struct InFlight<T> {
    /// Everything, in order.
    way: VecDeque<Sent>,
    bytes: u64,
    /// Complete when the peer has applied so much, in order.
    applied: VecDeque<(Seq, T)>,
    /// Complete when the peer has them on stable storage, each by itself.
    stable: FxHashMap<Seq, T>,
    /// When it was first and last found full, without a long pause between.
    full: Option<(Duration, Duration)>,
}

impl<T> Default for InFlight<T> {
    fn default() -> Self {
        InFlight {
            way: VecDeque::new(),
            bytes: 0,
            applied: VecDeque::new(),
            stable: FxHashMap::default(),
            full: None,
        }
    }
}

impl<T> InFlight<T> {
    /// An operation of so many bytes is on its way since `now`, or will be after a resync. Numbers do not fall.
    pub fn note(&mut self, seq: Seq, bytes: u64, now: Duration) {
        debug_assert!(
            self.way.back().is_none_or(|last| last.seq <= seq),
            "numbers rise"
        );
        self.way.push_back(Sent {
            seq,
            bytes,
            at: now,
        });
        self.bytes += bytes;
    }

    /// Enters what completes the operation that was noted last; gives it back where that is so already.
    pub fn enter(&mut self, seq: Seq, when: When, done: T, now: Duration) -> Option<T> {
        let until = match when {
            When::Stable => {
                self.stable.insert(seq, done);
                return None;
            }
            When::Ordered if !self.note_full(now) => return Some(done),
            // Half of what is on its way: the connection has work while the writer is woken.
            When::Ordered => self
                .way
                .get(self.way.len() / 2)
                .map_or(seq, |sent| sent.seq),
            When::Applied => seq,
        };
        debug_assert!(
            self.applied.back().is_none_or(|(last, _)| *last <= until),
            "numbers rise"
        );
        self.applied.push_back((until, done));
        None
    }

    /// Whether as much is on its way as may be.
    pub fn is_full(&self, now: Duration) -> bool {
        self.on_way().is_full(now)
    }

    /// The same, and it is remembered.
    fn note_full(&mut self, now: Duration) -> bool {
        self.full
            .take_if(|(_, last)| now.saturating_sub(*last) > CONGESTED_AFTER);
        let full = self.is_full(now);
        if full {
            self.full.get_or_insert((now, now)).1 = now;
        }
        full
    }

    /// Whether more is written than the way and the peer take, for longer than a burst.
    pub fn is_congested(&mut self, now: Duration) -> bool {
        self.note_full(now);
        self.full
            .is_some_and(|(first, last)| last.saturating_sub(first) >= CONGESTED_AFTER)
    }

    pub fn on_way(&self) -> OnWay {
        OnWay {
            operations: self.way.len(),
            bytes: self.bytes,
            since: self.way.front().map(|sent| sent.at),
        }
    }

    /// Takes what an acknowledgement completes.
    pub fn acknowledge(
        &mut self,
        applied: Seq,
        stable: impl IntoIterator<Item = Seq>,
        completed: &mut Vec<T>,
    ) {
        while self.way.front().is_some_and(|sent| sent.seq <= applied) {
            self.bytes -= self.way.pop_front().map_or(0, |sent| sent.bytes);
        }
        while self.applied.front().is_some_and(|(seq, _)| *seq <= applied) {
            completed.extend(self.applied.pop_front().map(|(_, done)| done));
        }
        completed.extend(
            stable
                .into_iter()
                .filter_map(|seq| self.stable.remove(&seq)),
        );
    }

    /// Of what has to be on stable storage there, the operation that waits longest.
    pub fn oldest_stable(&self) -> Option<Seq> {
        self.stable.keys().min().copied()
    }

    /// Takes everything that waits: the peer is gone. What was on its way counts until [`InFlight::forget`].
    pub fn drain(&mut self) -> Vec<T> {
        let mut all: Vec<T> = self.applied.drain(..).map(|(_, done)| done).collect();
        all.extend(self.stable.drain().map(|(_, done)| done));
        all
    }

    /// Nothing is on its way any more: a resync brings it.
    pub fn forget(&mut self) {
        self.way.clear();
        self.bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(7);

    fn send(
        in_flight: &mut InFlight<&'static str>,
        seq: Seq,
        when: When,
        done: &'static str,
    ) -> Option<&'static str> {
        in_flight.note(seq, 100, NOW);
        in_flight.enter(seq, when, done, NOW)
    }

    fn acknowledge(
        in_flight: &mut InFlight<&'static str>,
        applied: Seq,
        stable: &[Seq],
    ) -> Vec<&'static str> {
        let mut completed = Vec::new();
        in_flight.acknowledge(applied, stable.iter().copied(), &mut completed);
        completed
    }

    #[test]
    fn memory_completes_in_order_and_stable_one_by_one() {
        let mut in_flight = InFlight::default();
        for (seq, when, done) in [
            (1, When::Applied, "write 1"),
            (2, When::Stable, "fsync 2"),
            (3, When::Applied, "write 3"),
            (4, When::Stable, "fsync 4"),
        ] {
            assert_eq!(send(&mut in_flight, seq, when, done), None);
        }
        assert_eq!(
            (
                acknowledge(&mut in_flight, 3, &[]),
                in_flight.oldest_stable()
            ),
            (vec!["write 1", "write 3"], Some(2))
        );
        assert_eq!(acknowledge(&mut in_flight, 4, &[4]), ["fsync 4"]);
        assert_eq!(in_flight.on_way(), OnWay::default());
        assert_eq!(in_flight.drain(), ["fsync 2"]);
    }

    #[test]
    fn what_is_ordered_is_complete_until_too_much_is_on_its_way() {
        let mut in_flight = InFlight::default();
        let most = AHEAD_OPERATIONS as Seq;
        for seq in 1..=most {
            assert_eq!(
                send(&mut in_flight, seq, When::Ordered, "ahead"),
                Some("ahead")
            );
        }
        assert_eq!(
            send(&mut in_flight, most + 1, When::Ordered, "one too many"),
            None
        );
        assert_eq!(send(&mut in_flight, most + 2, When::Stable, "fsync"), None);
        assert_eq!(acknowledge(&mut in_flight, most / 4, &[]), [""; 0]);
        assert_eq!(
            acknowledge(&mut in_flight, most / 2 + 1, &[]),
            ["one too many"],
            "not before there is room, nor as late as its own"
        );
        assert_eq!(
            send(&mut in_flight, most + 3, When::Ordered, "ahead"),
            Some("ahead")
        );
    }

    /// The last seconds are what a crash may take: many small operations on a slow way are as old as few large ones.
    #[test]
    fn bytes_and_age_are_bounded_too() {
        let mut in_flight = InFlight::default();
        in_flight.note(1, AHEAD_BYTES + 1, NOW);
        assert_eq!(in_flight.enter(1, When::Ordered, "large", NOW), None);
        assert_eq!(acknowledge(&mut in_flight, 1, &[]), ["large"]);
        in_flight.note(2, 1, NOW);
        assert_eq!(
            (
                in_flight.is_full(NOW + AHEAD_AGE),
                in_flight.is_full(NOW + AHEAD_AGE * 2)
            ),
            (false, true)
        );
        assert!(
            in_flight.drain().is_empty() && in_flight.is_full(NOW + AHEAD_AGE * 2),
            "the peer is gone, and has not got it"
        );
        in_flight.forget();
        assert!(!in_flight.is_full(NOW + AHEAD_AGE * 2));
    }

    #[test]
    fn congestion_is_longer_than_a_burst_and_ends_by_itself() {
        let (mut flight, moment) = (InFlight::<()>::default(), Duration::from_millis(1));
        flight.note(1, AHEAD_BYTES + 1, Duration::ZERO);
        assert!(
            !flight.is_congested(Duration::ZERO) && !flight.is_congested(CONGESTED_AFTER - moment)
        );
        assert!(flight.is_congested(CONGESTED_AFTER));
        flight.acknowledge(1, [], &mut Vec::new());
        assert!(
            flight.is_congested(CONGESTED_AFTER * 2)
                && !flight.is_congested(CONGESTED_AFTER * 2 + moment)
        );
    }
}
