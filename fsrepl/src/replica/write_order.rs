//! Preserves the order of writes across the directories of a module when changes are acknowledged
//! early (ADR 55).
//!
//! Each directory has its own engine and stream. A write in one directory may depend on a write in
//! another that was acknowledged but is still in flight. The engines of a node therefore share a
//! vector clock in one page of memory:
//!
//! ```text
//! primary    `wal` acknowledges 17 early    `data` sends AFTER(wal, 17), then its operation
//! secondary  `wal` applies 17               `data` waits for that, then continues
//! ```
//!
//! This never blocks a request on the primary. The waits on the secondary cannot form a cycle,
//! because an engine reads the other engines' sequence numbers before it publishes its own.

use crate::id::Seq;
use crate::limits::WRITE_ORDER_POLL_INTERVAL;
use crate::sys::{self, SharedCounters, Sys};
use rustix::fd::{BorrowedFd, OwnedFd};
use rustix::thread::futex;
use std::sync::atomic::Ordering::SeqCst;

/// A sequence number meaning that changes were acknowledged early and their session will never
/// deliver them.
pub(super) const LOST: Seq = Seq::MAX;

/// One engine's view of the vector clock. The default value is for a module with a single
/// directory. Each engine has these counters:
///
/// | | on the primary | on the secondary |
/// |---|---|---|
/// | `number` | last early acknowledgement, or 0 once delivered | last operation applied |
/// | `flag` | suspended, waiting for the arbiter | a session is running |
/// | `futex` | | odd while another engine is waiting |
#[derive(Clone, Debug, Default)]
pub struct WriteOrder {
    local: Option<&'static SharedCounters>,
    others: Vec<(String, &'static SharedCounters)>,
}

impl WriteOrder {
    /// Creates the shared memory for one start of a module with this many engines.
    pub fn create_memory(engines: usize) -> Sys<OwnedFd> {
        sys::create_shared_counters(engines)
    }

    /// Maps the shared memory for the engine at `index` in `engines`.
    ///
    /// # Errors
    /// Fails if `memory` was not created by [`WriteOrder::create_memory`] for the same number of
    /// engines.
    pub fn map_shared_memory(
        memory: BorrowedFd<'_>,
        engines: &[String],
        index: usize,
    ) -> Sys<WriteOrder> {
        let all = sys::map_shared_counters(memory, engines.len())?;
        let others = engines
            .iter()
            .cloned()
            .zip(all)
            .enumerate()
            .filter(|(position, _)| *position != index);
        Ok(WriteOrder {
            local: all.get(index),
            others: others.map(|(_, other)| other).collect(),
        })
    }

    pub(super) fn is_shared(&self) -> bool {
        !self.others.is_empty()
    }

    /// On a primary, records that the secondary has applied everything up to `applied`.
    pub(super) fn record_delivered(&self, applied: Seq) {
        self.local.inspect(|local| {
            _ = local.number.fetch_update(SeqCst, SeqCst, |early_seq| {
                (early_seq <= applied).then_some(0)
            })
        });
    }

    /// On a primary, records that the secondary is lost along with the undelivered changes. Called
    /// with `false` once the secondary can no longer be promoted.
    pub(super) fn set_suspended(&self, is_suspended: bool) {
        let Some(local) = self.local else { return };
        local.flag.store(is_suspended.into(), SeqCst);
        self.publish_seq(if is_suspended && local.number.load(SeqCst) > 0 {
            LOST
        } else {
            0
        });
    }

    pub(super) fn is_any_other_suspended(&self) -> bool {
        self.others
            .iter()
            .any(|(_, other)| other.flag.load(SeqCst) == 1)
    }

    /// Returns the names and sequence numbers of the other engines.
    pub(super) fn other_engine_seqs(&self) -> impl Iterator<Item = (&str, Seq)> {
        self.others
            .iter()
            .map(|(name, other)| (name.as_str(), other.number.load(SeqCst)))
    }

    pub(super) fn publish_seq(&self, seq: Seq) {
        let Some(local) = self.local else { return };
        local.number.store(seq, SeqCst);
        if local.futex.load(SeqCst) & 1 == 1 {
            local.futex.fetch_add(1, SeqCst);
            // A waiter that misses the wakeup polls again after its timeout.
            let _ = futex::wake(&local.futex, futex::Flags::empty(), i32::MAX as u32);
        }
    }

    /// Resets the counters on a secondary, because a restarted primary numbers from 0 again. Call
    /// this before the primary learns that the session exists.
    pub fn begin_session(&self) {
        self.publish_seq(0);
        self.local.inspect(|local| local.flag.store(1, SeqCst));
    }

    /// Ends the session, so that other engines stop waiting for operations that this one has not
    /// applied.
    pub fn end_session(&self) {
        self.local.inspect(|local| local.flag.store(0, SeqCst));
    }

    /// Waits until `engine` has applied `seq`. Returns false if it never will, or if `should_abort`
    /// returns true.
    pub(super) fn wait_until_applied(
        &self,
        engine: &[u8],
        seq: Seq,
        should_abort: impl Fn() -> bool,
    ) -> bool {
        let Some((_, other)) = self
            .others
            .iter()
            .find(|(name, _)| name.as_bytes() == engine)
        else {
            return false;
        };
        let is_applied = || other.number.load(SeqCst) >= seq;
        while !is_applied() {
            if seq == LOST || other.flag.load(SeqCst) == 0 || should_abort() {
                return is_applied();
            }
            let seen = other.futex.fetch_or(1, SeqCst) | 1;
            if !is_applied() {
                let poll_interval = futex::Timespec {
                    tv_sec: 0,
                    tv_nsec: WRITE_ORDER_POLL_INTERVAL.subsec_nanos().into(),
                };
                // After a wakeup, an interrupt or a timeout, the loop rechecks the counters.
                let _ = futex::wait(
                    &other.futex,
                    futex::Flags::empty(),
                    seen,
                    Some(&poll_interval),
                );
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fd::AsFd;

    fn create_data_and_wal_engines() -> [WriteOrder; 2] {
        let memory = WriteOrder::create_memory(2).unwrap();
        [0, 1].map(|index| {
            WriteOrder::map_shared_memory(memory.as_fd(), &["data".into(), "wal".into()], index)
                .unwrap()
        })
    }

    #[test]
    fn two_engines_apply_alternating_dependencies_in_order() {
        let [data, wal] = create_data_and_wal_engines();
        data.begin_session();
        wal.begin_session();
        let turns = |local: &WriteOrder, other: &[u8], behind: Seq| {
            for seq in 1..=2000 {
                assert!(local.wait_until_applied(other, seq - behind, || false));
                assert_eq!(local.other_engine_seqs().next().unwrap().1, seq - behind);
                local.publish_seq(seq);
            }
        };
        std::thread::scope(|scope| {
            scope.spawn(|| turns(&data, b"wal", 1));
            turns(&wal, b"data", 0);
        });
    }

    #[test]
    fn wait_fails_if_dependency_cannot_arrive() {
        let [data, wal] = create_data_and_wal_engines();
        wal.begin_session();
        wal.publish_seq(7);
        assert!(
            !data.wait_until_applied(b"wal", LOST, || false)
                && !data.wait_until_applied(b"wal", 8, || true)
                && !data.wait_until_applied(b"logs", 1, || false)
        );
        wal.end_session();
        assert!(
            data.wait_until_applied(b"wal", 7, || false)
                && !data.wait_until_applied(b"wal", 8, || false)
        );
        wal.begin_session();
        assert!(
            !data.wait_until_applied(b"wal", 7, || true),
            "sequence number 7 belongs to the previous session"
        );
    }

    #[test]
    fn undersized_or_unsealed_memory_is_rejected() {
        let (file, engines) = (tempfile::tempfile().unwrap(), ["data".into(), "wal".into()]);
        file.set_len(4096).unwrap();
        assert!(WriteOrder::map_shared_memory(file.as_fd(), &engines, 0).is_err());
        assert!(
            WriteOrder::map_shared_memory(
                WriteOrder::create_memory(1).unwrap().as_fd(),
                &engines,
                0
            )
            .is_err()
        );
    }
}
