//! Decides which direct writes an operation must wait for on the secondary.
//!
//! Operations start in stream order, and all but direct writes complete before the next one starts.
//! An operation must not start before a write that the primary had acknowledged when the operation
//! was issued. That needs no wait for an *awaited* write, which the primary acknowledges only
//! after this node has completed it. This module is pure.

use crate::id::Seq;
use crate::limits::POOL_JOBS;
use std::collections::VecDeque;
use std::time::Duration;

/// An operation that is about to start.
#[derive(Clone, Copy, Debug)]
pub enum Successor {
    /// A direct write. See [`crate::op::DIRECT`] for `concurrent`.
    DirectWrite { directory: usize, concurrent: u32 },
    /// Any other operation on one directory.
    Change { directory: usize },
    /// An operation that concerns all directories.
    Barrier,
}

struct PendingWrite {
    seq: Seq,
    directory: usize,
    /// True if the primary acknowledges the write only after this node has completed it.
    is_awaited: bool,
}

/// The progress of a session. A failed write stays pending, so it never counts as applied.
#[derive(Default)]
pub struct WriteOrder {
    last_started: Seq,
    /// In stream order.
    pending: VecDeque<PendingWrite>,
    /// The last write that the kernel has accepted, and the time of the session at that point.
    last_submission: (Seq, Duration),
    has_failed: bool,
}

impl WriteOrder {
    pub fn last_started(&self) -> Seq {
        self.last_started
    }

    /// Returns the sequence number up to which all operations have completed.
    pub fn last_applied(&self) -> Seq {
        self.pending
            .front()
            .map_or(self.last_started, |write| write.seq - 1)
    }

    /// Returns true if the operation after the last started one cannot start yet.
    pub fn must_wait(&self, next: Successor) -> bool {
        self.pending.len() >= POOL_JOBS
            || self.pending.iter().any(|write| match next {
                Successor::DirectWrite {
                    directory,
                    concurrent,
                } => {
                    let is_concurrent = write.directory == directory
                        && self.last_started - write.seq < Seq::from(concurrent);
                    !write.is_awaited && !is_concurrent
                }
                Successor::Change { directory } => {
                    !write.is_awaited || write.directory == directory
                }
                Successor::Barrier => true,
            })
    }

    /// Records an operation that has completed without direct I/O.
    pub fn record_applied(&mut self, seq: Seq) {
        self.last_started = seq;
    }

    pub fn begin_write(&mut self, seq: Seq, directory: usize, is_awaited: bool) {
        self.last_started = seq;
        self.pending.push_back(PendingWrite {
            seq,
            directory,
            is_awaited,
        });
    }

    /// Records that the kernel has accepted the last write, which a frozen file system does not.
    pub fn record_submission(&mut self, now: Duration) {
        self.last_submission = (self.last_started, now);
    }

    pub fn complete_write(&mut self, seq: Seq) {
        self.pending.retain(|write| write.seq != seq);
    }

    pub fn record_failure(&mut self) {
        self.has_failed = true;
    }

    /// Returns true if a pending write will never complete.
    pub fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Returns the time since the last submission, if the disk is still working on a write.
    pub fn measure_disk_wait(&self, now: Duration) -> Option<Duration> {
        let (seq, submitted_at) = self.last_submission;
        (self.last_applied() < seq).then(|| now.saturating_sub(submitted_at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::direct::WriteCounter;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    /// Runs two volumes and a directory. Each step is an action and a choice.
    /// Returns false if the secondary starts an operation too early, or overstates its progress.
    fn keeps_order(steps: &[(u8, usize)], exaggeration: u32) -> bool {
        let mut counters = [WriteCounter::default(), WriteCounter::default()];
        let (mut local, mut stream, mut remote) = (Vec::new(), VecDeque::new(), Vec::new());
        let (mut acknowledged, mut completed) = (BTreeSet::new(), BTreeSet::new());
        let (mut order, mut last_seq) = (WriteOrder::default(), 0);
        let is_awaited = |seq: Seq| seq.is_multiple_of(3);
        for &(action, choice) in steps {
            match action {
                0 => {
                    last_seq += 1;
                    let directory = [0, 0, 0, 1, 2][choice % 5];
                    let earlier = acknowledged.clone();
                    let next = if let Some(counter) = counters.get_mut(directory) {
                        let (number, concurrent) = counter.begin_write();
                        local.push((last_seq, directory, number));
                        Successor::DirectWrite {
                            directory,
                            concurrent: concurrent + exaggeration,
                        }
                    } else {
                        acknowledged.insert(last_seq);
                        Successor::Change { directory }
                    };
                    stream.push_back((last_seq, next, earlier));
                }
                1 if !local.is_empty() => {
                    let (seq, directory, number) = local.remove(choice % local.len());
                    counters[directory].complete_write(number);
                    if !is_awaited(seq) || completed.contains(&seq) {
                        acknowledged.insert(seq);
                    }
                }
                2 if stream
                    .front()
                    .is_some_and(|(_, next, _)| !order.must_wait(*next)) =>
                {
                    let (seq, next, earlier) = stream.pop_front().unwrap();
                    if !earlier.is_subset(&completed) {
                        return false;
                    }
                    if let Successor::DirectWrite { directory, .. } = next {
                        order.begin_write(seq, directory, is_awaited(seq));
                        remote.push(seq);
                    } else {
                        order.record_applied(seq);
                        completed.insert(seq);
                    }
                }
                3 if !remote.is_empty() => {
                    let seq = remote.remove(choice % remote.len());
                    order.complete_write(seq);
                    completed.insert(seq);
                }
                _ => {}
            }
            if !(1..=order.last_applied()).all(|seq| completed.contains(&seq)) {
                return false;
            }
        }
        true
    }

    proptest! {
        #[test]
        fn no_operation_overtakes_one_that_was_acknowledged_before_its_issue(
            steps in prop::collection::vec((0..4_u8, 0..60_usize), 0..300),
        ) {
            prop_assert!(keeps_order(&steps, 0));
        }
    }

    #[test]
    fn checker_detects_a_write_that_is_wrongly_called_concurrent() {
        let steps = [0, 1, 0, 2, 2].map(|action| (action, 0));
        assert!(keeps_order(&steps, 0) && !keeps_order(&steps, 1));
    }

    #[test]
    fn awaited_write_delays_only_barriers_and_other_changes_of_its_volume() {
        let mut order = WriteOrder::default();
        order.begin_write(7, 0, true);
        assert!(!order.must_wait(Successor::DirectWrite {
            directory: 0,
            concurrent: 0
        }));
        assert!(!order.must_wait(Successor::Change { directory: 1 }));
        assert!(order.must_wait(Successor::Change { directory: 0 }));
        assert!(order.must_wait(Successor::Barrier));
        let second = Duration::from_secs(1);
        assert_eq!(order.measure_disk_wait(second), None);
        order.record_submission(second);
        assert_eq!(order.measure_disk_wait(2 * second), Some(second));
        order.complete_write(7);
        assert_eq!(order.measure_disk_wait(2 * second), None);
    }
}
