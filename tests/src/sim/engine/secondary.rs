//! The secondary side of the modelled engine. It accepts a session, is inconsistent until the
//! resync completes, and then acknowledges the operations that it applies.

use super::{EngineRole, Frame, World};
use crate::sim::queue::Body;
use cluster_core::controller::EngineReport;
use cluster_core::replica::{Identity, Side};
use cluster_core::replica::{Relation, Replica, compare_generation_histories};

#[derive(Clone, Debug)]
pub(in crate::sim) struct Secondary {
    pub in_sync: bool,
    preserves_conflicts: bool,
    /// True if it refused the primary because their histories have diverged.
    has_refused: bool,
    /// True if the primary has shut down cleanly.
    primary_stopped_cleanly: bool,
}

impl Secondary {
    pub fn new(preserves_conflicts: bool) -> Secondary {
        Secondary {
            in_sync: false,
            preserves_conflicts,
            has_refused: false,
            primary_stopped_cleanly: false,
        }
    }

    pub fn extend_status_report(&self, report: EngineReport) -> EngineReport {
        let reason = if self.has_refused {
            "the primary's data belongs to a different history"
        } else {
            ""
        };
        EngineReport {
            refused: self.has_refused,
            primary_stopped_cleanly: self.primary_stopped_cleanly,
            reason: reason.into(),
            ..report
        }
    }
}

impl World {
    fn secondary(&mut self, node: usize) -> Option<&mut Secondary> {
        match self.hosts[node]
            .engine
            .as_mut()
            .map(|engine| &mut engine.role)
        {
            Some(EngineRole::Secondary(secondary)) => Some(secondary),
            _ => None,
        }
    }

    fn update_secondary_state(&mut self, node: usize, change: impl FnOnce(&mut Secondary)) {
        if let Some(secondary) = self.secondary(node) {
            change(secondary);
        }
    }

    pub(super) fn on_connect(&mut self, node: usize, session: u32) {
        let Some(engine) = self.engine(node) else {
            return;
        };
        if engine.is_secondary() && engine.session == 0 {
            engine.open_session(session);
            let network = self.first_working_network();
            self.send_packet(node, 1 - node, network, Body::Accept { session });
        }
    }

    pub(super) fn handle_frame_on_secondary(&mut self, node: usize, frame: Frame) {
        match frame {
            Frame::Begin(sender) => self.accept_or_refuse_primary(node, &sender),
            Frame::Copy(has) => {
                let data = &mut self.hosts[node].disk.data;
                data.applied = has;
                data.stable &= has;
                self.send_frame(node, Frame::Copied);
            }
            Frame::Op { op, fsync } => self.apply_operation(node, op, fsync),
            Frame::Done(sender) => self.complete_resync(node, &sender),
            Frame::Checkpoint(number) => {
                self.hosts[node].disk.data.flush();
                if self.update_identity(node, |identity| identity.checkpoint = number) {
                    self.report_to_daemon(node);
                    self.send_frame(node, Frame::CheckpointAcked(number));
                }
            }
            Frame::Leave => {
                self.hosts[node].disk.data.flush();
                if self.update_identity(node, Identity::record_clean_close) {
                    self.update_secondary_state(node, |secondary| {
                        secondary.primary_stopped_cleanly = true
                    });
                    self.report_to_daemon(node);
                    self.send_frame(node, Frame::LeaveAcked);
                }
            }
            _ => {}
        }
    }

    /// Decides whether the local data may be overwritten. If so, the copy is inconsistent until the
    /// resync completes.
    fn accept_or_refuse_primary(&mut self, node: usize, sender: &Identity) {
        let theirs = &Replica::from_identity(sender, &sender.boot_id, self.config.durable);
        let preserves_conflicts = self
            .secondary(node)
            .is_some_and(|secondary| secondary.preserves_conflicts);
        let may_overwrite =
            match compare_generation_histories(&self.hosts[node].disk.replica, theirs) {
                Relation::Behind | Relation::Same | Relation::Empty => true,
                Relation::Diverged { .. } => preserves_conflicts,
                Relation::Ahead | Relation::Unrelated => false,
            };
        if !may_overwrite {
            self.update_secondary_state(node, |secondary| secondary.has_refused = true);
            return self.end_session(node);
        }
        let boot = self.hosts[node].boot_id();
        let follow = |identity: &mut Option<Identity>| {
            identity
                .get_or_insert_with(|| Identity::for_joining_replica(sender, "simulated", &boot))
                .begin_receiving(boot);
        };
        // The deliberate defect `inconsistency_unrecorded` skips the metadata update only for an
        // existing replica. A new one must still be created, or no initial sync would ever finish.
        let is_skipped =
            self.defects.inconsistency_unrecorded && self.hosts[node].disk.identity.is_some();
        if !is_skipped && !self.update_or_create_replica_metadata(node, follow) {
            return;
        }
        self.hosts[node].disk.session = self.hosts[node]
            .engine
            .as_ref()
            .map_or(0, |engine| engine.session);
        self.update_secondary_state(node, |secondary| {
            (secondary.has_refused, secondary.primary_stopped_cleanly) = (false, false)
        });
        self.report_to_daemon(node);
        let theirs = self.hosts[1 - node].disk.data.applied;
        let old = self.hosts[node].disk.data.applied;
        let broken = self
            .ledger
            .record_replica_overwrite(node, old, theirs, preserves_conflicts);
        self.report_violation(node, broken);
        // Model a partial resync, in which a random part of the old data is gone.
        let chance = u128::from(self.rng.next_u64()) << 64 | u128::from(self.rng.next_u64());
        let data = &mut self.hosts[node].disk.data;
        data.applied &= chance;
        data.stable &= chance;
        self.send_frame(node, Frame::Inconsistent);
    }

    fn apply_operation(&mut self, node: usize, op: u32, fsync: bool) {
        let data = &mut self.hosts[node].disk.data;
        data.applied |= 1 << op;
        if fsync {
            data.stable |= 1 << op;
        }
        self.ledger.record_applied(node, op);
        self.send_frame(node, Frame::Acked(op));
    }

    fn complete_resync(&mut self, node: usize, sender: &Identity) {
        self.hosts[node].disk.data.flush();
        // The copy is complete even if the power fails during the following record.
        self.ledger.torn[node] = false;
        let boot = self.hosts[node].boot_id();
        let adopt = |identity: &mut Identity| {
            identity.adopt_history(sender);
            identity.checkpoint = sender.checkpoint + 1;
            identity.record_in_sync(Side::Secondary, boot);
        };
        if !self.update_identity(node, adopt) {
            return;
        }
        self.hosts[node].rolled_back = false;
        // If this frame arrived late, it belongs to a generation that the primary has already left.
        // Check that the nodes are in sync only if the generation is still current.
        if self.hosts[1 - node].disk.replica.current == Some(sender.current) {
            let data = self.data_of_both_nodes();
            self.forget_arbiters_of_generations();
            let broken = self.ledger.record_in_sync(node, data);
            self.report_violation(node, broken);
        }
        self.update_secondary_state(node, |secondary| secondary.in_sync = true);
        self.report_to_daemon(node);
        self.send_frame(node, Frame::InSync);
    }

    /// Notifies the primary that the operator has stopped this secondary, so that it continues
    /// degraded immediately.
    pub(in crate::sim) fn send_shutdown_notice(&mut self, node: usize) {
        if self.secondary(node).is_some() {
            self.send_frame(node, Frame::Leaving);
        }
    }
}
