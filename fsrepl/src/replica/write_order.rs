//! One order of writes over the directories of a module, where changes are answered before the secondary has them (ADR 55).
//!
//! Each directory has an engine and a stream of its own. What is written in one may depend on what was answered in another and is still
//! on its way. So the engines of a node share a page of memory, a vector clock:
//!
//! ```text
//! primary    `wal` answers its operation 17          `data` sends AFTER(wal, 17), then its own operation
//! secondary  `wal` applies 17                        `data` waits for that, then goes on
//! ```
//! No request waits for it on the primary. Nobody waits in a circle on the secondary, because an engine reads the others' numbers
//! before it tells its own.

use crate::id::Seq;
use crate::limits::ORDER_LOOK;
use crate::sys::{self, SharedCounters, Sys};
use rustix::fd::{BorrowedFd, OwnedFd};
use rustix::thread::futex;
use std::sync::atomic::Ordering::SeqCst;

/// In place of a number: changes were answered that their session will not bring any more.
pub(super) const LOST: Seq = Seq::MAX;

/// One engine's part in it; the default is that of a directory that stands alone. An engine's counters:
///
/// | | on the primary | on the secondary |
/// |---|---|---|
/// | `number` | answered ahead last, unless it has arrived | applied last |
/// | `flag` | it waits for the arbiter | a session runs |
/// | `futex` | | odd while somebody waits |
#[derive(Clone, Debug, Default)]
pub struct WriteOrder {
    own: Option<&'static SharedCounters>,
    others: Vec<(String, &'static SharedCounters)>,
}

impl WriteOrder {
    /// The memory for one start of so many engines.
    pub fn memory(engines: usize) -> Sys<OwnedFd> {
        sys::make_counters(engines)
    }

    /// For the engine at `place` in `engines`.
    ///
    /// # Errors
    /// `memory` was not made by [`WriteOrder::memory`] for as many.
    pub fn join(memory: BorrowedFd<'_>, engines: &[String], place: usize) -> Sys<WriteOrder> {
        let all = sys::map_counters(memory, engines.len())?;
        let others = engines
            .iter()
            .cloned()
            .zip(all)
            .enumerate()
            .filter(|(at, _)| *at != place);
        Ok(WriteOrder {
            own: all.get(place),
            others: others.map(|(_, other)| other).collect(),
        })
    }

    pub(super) fn is_shared(&self) -> bool {
        !self.others.is_empty()
    }

    /// On a primary: the secondary has everything up to `applied`.
    pub(super) fn arrived(&self, applied: Seq) {
        self.own.inspect(|own| {
            _ = own
                .number
                .fetch_update(SeqCst, SeqCst, |ahead| (ahead <= applied).then_some(0))
        });
    }

    /// On a primary: the secondary is lost with what has not arrived; or no longer, because it may not lead any more.
    pub(super) fn hold(&self, holds: bool) {
        let Some(own) = self.own else { return };
        own.flag.store(holds.into(), SeqCst);
        self.publish(if holds && own.number.load(SeqCst) > 0 {
            LOST
        } else {
            0
        });
    }

    pub(super) fn another_holds(&self) -> bool {
        self.others
            .iter()
            .any(|(_, other)| other.flag.load(SeqCst) == 1)
    }

    /// The other engines' names and numbers.
    pub(super) fn others(&self) -> impl Iterator<Item = (&str, Seq)> {
        self.others
            .iter()
            .map(|(name, other)| (name.as_str(), other.number.load(SeqCst)))
    }

    pub(super) fn publish(&self, seq: Seq) {
        let Some(own) = self.own else { return };
        own.number.store(seq, SeqCst);
        if own.futex.load(SeqCst) & 1 == 1 {
            own.futex.fetch_add(1, SeqCst);
            // Who is not woken looks again by himself.
            let _ = futex::wake(&own.futex, futex::Flags::empty(), i32::MAX as u32);
        }
    }

    /// On a secondary, before the primary learns that it has a session: another run of the primary counts from 0 again.
    pub fn begin_session(&self) {
        self.publish(0);
        self.own.inspect(|own| own.flag.store(1, SeqCst));
    }

    /// The others wait no longer for what this one has not applied.
    pub fn end_session(&self) {
        self.own.inspect(|own| own.flag.store(0, SeqCst));
    }

    /// Waits until `engine` has applied `seq`. False if it never will, or the caller `gives_up`.
    pub(super) fn wait(&self, engine: &[u8], seq: Seq, gives_up: impl Fn() -> bool) -> bool {
        let Some((_, other)) = self
            .others
            .iter()
            .find(|(name, _)| name.as_bytes() == engine)
        else {
            return false;
        };
        let is_applied = || other.number.load(SeqCst) >= seq;
        while !is_applied() {
            if seq == LOST || other.flag.load(SeqCst) == 0 || gives_up() {
                return is_applied();
            }
            let seen = other.futex.fetch_or(1, SeqCst) | 1;
            if !is_applied() {
                let look = futex::Timespec {
                    tv_sec: 0,
                    tv_nsec: ORDER_LOOK.subsec_nanos().into(),
                };
                // Woken, interrupted or late: the numbers decide.
                let _ = futex::wait(&other.futex, futex::Flags::empty(), seen, Some(&look));
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fd::AsFd;

    fn data_and_wal() -> [WriteOrder; 2] {
        let memory = WriteOrder::memory(2).unwrap();
        [0, 1].map(|place| {
            WriteOrder::join(memory.as_fd(), &["data".into(), "wal".into()], place).unwrap()
        })
    }

    #[test]
    fn two_engines_take_turns() {
        let [data, wal] = data_and_wal();
        data.begin_session();
        wal.begin_session();
        let turns = |own: &WriteOrder, other: &[u8], behind: Seq| {
            for seq in 1..=2000 {
                assert!(own.wait(other, seq - behind, || false));
                assert_eq!(own.others().next().unwrap().1, seq - behind);
                own.publish(seq);
            }
        };
        std::thread::scope(|scope| {
            scope.spawn(|| turns(&data, b"wal", 1));
            turns(&wal, b"data", 0);
        });
    }

    #[test]
    fn nobody_waits_for_what_cannot_come() {
        let [data, wal] = data_and_wal();
        wal.begin_session();
        wal.publish(7);
        assert!(
            !data.wait(b"wal", LOST, || false)
                && !data.wait(b"wal", 8, || true)
                && !data.wait(b"logs", 1, || false)
        );
        wal.end_session();
        assert!(data.wait(b"wal", 7, || false) && !data.wait(b"wal", 8, || false));
        wal.begin_session();
        assert!(!data.wait(b"wal", 7, || true), "that was another run's 7");
    }

    #[test]
    fn memory_that_is_short_or_could_shrink_is_refused() {
        let (file, engines) = (tempfile::tempfile().unwrap(), ["data".into(), "wal".into()]);
        file.set_len(4096).unwrap();
        assert!(WriteOrder::join(file.as_fd(), &engines, 0).is_err());
        assert!(WriteOrder::join(WriteOrder::memory(1).unwrap().as_fd(), &engines, 0).is_err());
    }
}
