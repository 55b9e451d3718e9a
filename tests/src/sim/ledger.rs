//! The simulator's checker. It tracks which operations were acknowledged, which disks physically
//! hold them, and which may legitimately be missing. It observes only data and power, never the
//! state of the code under test.
//!
//! A copy of an operation is valid while its node is the one that continued, or is in sync with
//! that node. A power cut invalidates every copy that was not fsynced, even if it happens to
//! survive. A disk rollback invalidates the copies that were not in the snapshot. An operation may
//! be missing once it has no valid copy.

use super::host::{Data, Ops};

/// A guarantee that a simulation run has violated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Rule {
    /// An acknowledged operation is not in the surviving history.
    Lost,
    /// Two nodes acknowledged operations in diverging histories (split brain).
    SplitBrain,
    /// A node started serving without all acknowledged operations.
    Stale,
    /// A node was promoted although its peer or the witness had a record of newer data.
    IgnoredEvidence,
    /// A node started serving an inconsistent copy.
    Inconsistent,
    /// Overwritten changes were not saved as a conflict copy.
    NoConflictCopy,
    /// The nodes are in sync but their data differs.
    NotEqual,
    /// The application started although the operator had stopped the module.
    StopUndone,
    /// The application started on partly restored files.
    PartlyRestored,
    /// A suspended primary kept the virtual IPs although another host announced them.
    DuplicateAddress,
    /// No client was served although a good copy could have, and nothing explained that.
    NotServed,
    /// The cluster did not recover in time.
    NotReady,
    /// The cluster waits for an operator unnecessarily.
    NeedlessOperator,
}

/// The state of all acknowledged operations.
#[derive(Clone, Debug, Default)]
pub(super) struct Ledger {
    pub acknowledged: Ops,
    pub fsynced: Ops,
    /// The operations that may be missing, because all copies were destroyed, an operator accepted
    /// the loss, or a split brain was resolved by rule and they are in a conflict copy.
    pub excused: Ops,
    /// The operations that were saved in a conflict copy when a split brain was resolved.
    pub in_conflict_copy: Ops,
    /// True if a node has continued alone while a split brain was permitted.
    has_permitted_split: bool,
    /// For each node, the operations that it lacked when it last did so. They are the peer's side
    /// of that split, and stay there until a resync saves them.
    lacked_in_split: [Ops; 2],
    /// For each node, the operations of which it holds a copy that is guaranteed to survive.
    valid_copies: [Ops; 2],
    is_current: [bool; 2],
    /// For each node, the operations applied since its last power cut.
    applied_since_boot: [Ops; 2],
    /// For each node, whether an operator has forced the promotion of its peer and given up this
    /// node's data.
    abandoned: [bool; 2],
    /// For each node, whether its copy is being overwritten by a resync.
    pub torn: [bool; 2],
    /// For each node, the operations in its snapshot that were not acknowledged yet. The snapshot
    /// is not a valid copy of them, because it predates the records on which that depends.
    pub pending_in_snapshot: [Ops; 2],
}

impl Ledger {
    /// Returns the acknowledged operations that a node must have before it may acknowledge further
    /// writes.
    pub fn acked_writes_that_must_survive(&self) -> Ops {
        self.acknowledged & !self.excused
    }

    /// Records that `node` has applied `op`.
    pub fn record_applied(&mut self, node: usize, op: u32) {
        self.applied_since_boot[node] |= 1 << op;
    }

    /// Records that `op` was acknowledged to the application, and returns any violation.
    /// `may_diverge` is true if the nodes are partitioned and nothing prevents a split brain.
    pub fn record_acknowledgement(
        &mut self,
        node: usize,
        op: u32,
        fsynced: bool,
        data: [Data; 2],
        may_diverge: bool,
    ) -> Option<(Rule, Ops)> {
        let bit: Ops = 1 << op;
        self.acknowledged |= bit;
        if fsynced {
            self.fsynced |= bit;
        }
        if self.abandoned[node] {
            self.excused |= bit;
            return None;
        }
        for (index, data) in data.iter().enumerate() {
            if self.is_current[index] || index == node {
                let present = if fsynced {
                    data.stable
                } else {
                    data.applied & self.applied_since_boot[index]
                };
                self.valid_copies[index] |= bit & present;
            }
        }
        let missing = self.acked_writes_that_must_survive() & !data[node].applied;
        // A late acknowledgement is valid if the peer received the operation before it took over.
        let present = data[1 - node].applied & bit != 0;
        (missing != 0 && !present && !may_diverge).then_some((Rule::SplitBrain, missing))
    }

    /// Records that `node` continues without its peer in a new generation, so that only its own
    /// copies of operations count. Returns any violation.
    pub fn record_continuing_without_peer(
        &mut self,
        node: usize,
        has: Ops,
        may_diverge: bool,
    ) -> Option<(Rule, Ops)> {
        let missing = self.acked_writes_that_must_survive() & !has;
        let torn = self.torn[node];
        self.has_permitted_split |= may_diverge;
        let may_diverge = may_diverge || missing != 0 && missing & !self.lacked_in_split[node] == 0;
        self.lacked_in_split[node] = if may_diverge { missing } else { 0 };
        self.is_current = [false; 2];
        self.is_current[node] = true;
        // If a split brain is permitted, the peer's copies of operations that this node lacks still
        // count.
        self.valid_copies[1 - node] &= if may_diverge { missing } else { 0 };
        self.valid_copies[node] = has & self.acknowledged;
        self.torn[node] = false;
        if self.abandoned[node] {
            return None;
        }
        if torn {
            return Some((Rule::Inconsistent, missing));
        }
        (missing != 0 && !may_diverge).then_some((Rule::Stale, missing))
    }

    /// Records that the operator has promoted this node with `--accept`, so that acknowledged
    /// operations that are not in `has` may be missing.
    pub fn record_accepted_data_loss(&mut self, node: usize, has: Ops) {
        self.excused |= self.acknowledged & !has;
        self.abandoned = [false; 2];
        self.abandoned[1 - node] = true;
        self.torn[node] = false;
    }

    /// Records that the node's disk was rolled back and that nothing could detect it.
    pub fn allow_loss_from_undetected_rollback(&mut self, node: usize, has: Ops) {
        self.record_accepted_data_loss(node, has);
    }

    /// Records that a node starts alone after a power cut, in a mode that promises only flushes.
    pub fn allow_loss_of_unflushed_writes(&mut self, has: Ops) {
        self.excused |= self.acknowledged & !self.fsynced & !has;
    }

    /// Records that the node's copy is being overwritten with the peer's, and returns any
    /// violation. `saves_conflict_copy` is true if the changes that only this node has are saved.
    /// That excuses their loss only after a split brain that was permitted.
    pub fn record_replica_overwrite(
        &mut self,
        node: usize,
        old: Ops,
        new: Ops,
        saves_conflict_copy: bool,
    ) -> Option<(Rule, Ops)> {
        self.is_current[node] = false;
        self.valid_copies[node] = 0;
        self.torn[node] = true;
        let discarded = self.acked_writes_that_must_survive() & old & !new;
        if saves_conflict_copy && discarded != 0 && !self.has_permitted_split {
            return Some((Rule::Lost, discarded));
        }
        if saves_conflict_copy {
            self.in_conflict_copy |= discarded;
            self.excused |= discarded;
            return None;
        }
        (discarded != 0).then_some((Rule::NoConflictCopy, discarded))
    }

    /// Records that `node` is in sync with its peer, and checks that it has all required
    /// operations.
    pub fn record_in_sync(&mut self, node: usize, data: [Data; 2]) -> Option<(Rule, Ops)> {
        self.is_current[node] = true;
        self.torn[node] = false;
        self.abandoned[node] = false;
        self.applied_since_boot[node] = data[node].applied;
        self.valid_copies[node] = data[node].applied & self.acknowledged;
        let missing = self.acked_writes_that_must_survive() & !data[node].applied;
        (missing != 0).then_some((Rule::NotEqual, missing))
    }

    /// Records a power cut. Only fsynced operations that are still on the disk remain valid.
    pub fn record_power_cut(&mut self, node: usize, surviving: Ops) {
        self.valid_copies[node] &= self.fsynced & surviving;
        self.applied_since_boot[node] = 0;
        self.allow_loss_of_writes_with_no_copy_left();
    }

    /// Records a rollback of the node's disk.
    pub fn record_disk_rollback(&mut self, node: usize, surviving: Ops) {
        self.valid_copies[node] &= surviving & !self.pending_in_snapshot[node];
        self.allow_loss_of_writes_with_no_copy_left();
    }

    fn allow_loss_of_writes_with_no_copy_left(&mut self) {
        self.excused |= self.acknowledged & !(self.valid_copies[0] | self.valid_copies[1]);
    }
}

/// Negative controls, which show that each rule detects its violation.
#[cfg(test)]
mod negative_controls {
    use super::*;

    fn flushed_data_of_both_nodes(first: Ops, second: Ops) -> [Data; 2] {
        [
            Data {
                applied: first,
                stable: first,
            },
            Data {
                applied: second,
                stable: second,
            },
        ]
    }

    /// Returns a ledger in which node 0 is primary, node 1 is in sync, and both have operation 0.
    fn in_sync_ledger() -> Ledger {
        let mut ledger = Ledger::default();
        assert_eq!(ledger.record_continuing_without_peer(0, 0, false), None);
        assert_eq!(
            ledger.record_in_sync(1, flushed_data_of_both_nodes(0, 0)),
            None
        );
        for node in 0..2 {
            ledger.record_applied(node, 0);
        }
        assert_eq!(
            ledger.record_acknowledgement(0, 0, false, flushed_data_of_both_nodes(1, 1), false),
            None
        );
        ledger
    }

    #[test]
    fn primary_starting_without_acked_writes_is_detected() {
        assert_eq!(
            in_sync_ledger().record_continuing_without_peer(1, 0, false),
            Some((Rule::Stale, 1))
        );
        assert_eq!(
            in_sync_ledger().record_continuing_without_peer(1, 1, false),
            None
        );
    }

    #[test]
    fn restart_after_a_permitted_split_may_lack_only_the_same_writes() {
        let mut ledger = in_sync_ledger();
        assert_eq!(ledger.record_continuing_without_peer(1, 0, true), None);
        assert_eq!(ledger.record_continuing_without_peer(1, 0, false), None);

        let data = flushed_data_of_both_nodes(0b11, 0);
        ledger.record_acknowledgement(0, 1, true, data, true);
        assert_eq!(
            ledger.record_continuing_without_peer(1, 0, false),
            Some((Rule::Stale, 0b11))
        );
    }

    #[test]
    fn serving_inconsistent_copy_is_detected() {
        let mut ledger = in_sync_ledger();
        assert_eq!(ledger.record_replica_overwrite(1, 1, 1, false), None);
        assert_eq!(
            ledger.record_continuing_without_peer(1, 1, false),
            Some((Rule::Inconsistent, 0))
        );
    }

    #[test]
    fn split_brain_is_detected() {
        let mut ledger = in_sync_ledger();
        assert_eq!(ledger.record_continuing_without_peer(1, 1, false), None);
        assert_eq!(
            ledger.record_acknowledgement(1, 1, false, flushed_data_of_both_nodes(1, 3), false),
            None
        );
        assert_eq!(
            ledger.record_acknowledgement(0, 2, false, flushed_data_of_both_nodes(5, 3), false),
            Some((Rule::SplitBrain, 2))
        );
    }

    #[test]
    fn overwrite_without_conflict_copy_is_detected() {
        assert_eq!(
            in_sync_ledger().record_replica_overwrite(1, 1, 0, false),
            Some((Rule::NoConflictCopy, 1))
        );
        assert_eq!(
            in_sync_ledger().record_replica_overwrite(1, 1, 0, true),
            Some((Rule::Lost, 1)),
            "a conflict copy is not in service"
        );
        let mut ledger = in_sync_ledger();
        assert_eq!(ledger.record_continuing_without_peer(0, 0, true), None);
        assert_eq!(ledger.record_replica_overwrite(1, 1, 0, true), None);
        assert_eq!(
            (
                ledger.in_conflict_copy,
                ledger.acked_writes_that_must_survive()
            ),
            (1, 0)
        );
    }

    #[test]
    fn in_sync_copy_missing_acked_writes_is_detected() {
        assert_eq!(
            in_sync_ledger().record_in_sync(1, flushed_data_of_both_nodes(1, 0)),
            Some((Rule::NotEqual, 1))
        );
    }

    #[test]
    fn unflushed_writes_may_be_lost_only_if_both_nodes_lose_power() {
        let mut ledger = in_sync_ledger();
        assert_eq!(
            ledger.record_acknowledgement(0, 1, true, flushed_data_of_both_nodes(3, 3), false),
            None
        );
        ledger.record_power_cut(0, 2);
        assert_eq!(ledger.acked_writes_that_must_survive(), 3);
        ledger.record_power_cut(1, 2);
        assert_eq!(
            ledger.acked_writes_that_must_survive(),
            2,
            "an fsynced operation must not be excused by a power cut"
        );
        ledger.record_disk_rollback(0, 0);
        assert_eq!(
            ledger.acked_writes_that_must_survive(),
            2,
            "the other node still has the operation"
        );
        ledger.record_disk_rollback(1, 0);
        assert_eq!(ledger.acked_writes_that_must_survive(), 0);
    }

    #[test]
    fn forced_promotion_may_lose_peer_only_writes() {
        let mut ledger = in_sync_ledger();
        ledger.record_accepted_data_loss(1, 0);
        assert_eq!(
            (
                ledger.acked_writes_that_must_survive(),
                ledger.record_continuing_without_peer(1, 0, false)
            ),
            (0, None)
        );
    }
}
