//! Keeps the pair's last checkpoint at the witness, which then distinguishes a node that has lost
//! power from an older disk image.
//!
//! The primary's daemon publishes a checkpoint after both engines have recorded it, so I/O never
//! waits for the witness, and neither replica is ever behind the published number.

use super::{Controller, Effect};
use crate::Moment;
use crate::failover::Event;
use crate::quorum::QuorumKind;
use crate::quorum::lease::LeaseEvent;
use crate::quorum::witness::{Checkpoint, Record, Reply, WitnessRequest};

#[derive(Clone, Debug, Default)]
pub(super) struct CheckpointExchange {
    /// The record that the witness last reported.
    record: Option<Record>,
    /// The earliest time of the next request.
    next_request_at: Moment,
}

impl Controller {
    pub(super) fn track_witness_record(&mut self, response: &LeaseEvent) {
        let LeaseEvent::Witness(Reply::Known { record, .. }) = response else {
            return;
        };
        self.checkpoints.record.clone_from(record);
        if self.machine.decision_inputs().needs_witness_record() {
            self.dispatch_to_state_machine(Event::WitnessRecord(record.clone()));
        }
    }

    /// Publishes a new checkpoint on an in-sync primary, or reads the published one after a power
    /// cut. Sends at most one request per poll interval.
    pub(super) fn exchange_checkpoint_with_witness(&mut self) {
        let view = self.machine.decision_inputs();
        if view.policy.kind != QuorumKind::Witness
            || view.policy.is_dataless
            || self.now < self.checkpoints.next_request_at
        {
            return;
        }
        let effect = if view.needs_witness_record() {
            Effect::QueryQuorum
        } else if let Some(request) = self.build_publish_request() {
            Effect::SendToWitness(request)
        } else {
            return;
        };
        self.checkpoints.next_request_at = self.now + view.policy.profile.witness_poll_interval;
        self.effects.push(effect);
    }

    /// Returns `None` unless the pair is registered and the request would change the record.
    fn build_publish_request(&self) -> Option<WitnessRequest> {
        let (generation, _) = self.lease.session()?;
        let replica = &self.stored.replica;
        let is_registered =
            self.lease.can_survive_either_node_failure()? && replica.current == Some(generation);
        let policy = &self.machine.decision_inputs().policy;
        let checkpoint = Checkpoint {
            number: replica.checkpoint?,
            survives_power_cut: policy.promises_only_flushes && replica.has_all_acked_writes,
        };
        let record = self.checkpoints.record.as_ref();
        let published = record
            .filter(|record| record.generation == generation)
            .and_then(|record| record.checkpoint);
        (is_registered && published != Some(checkpoint.merge(published))).then_some(
            WitnessRequest::Publish {
                generation,
                checkpoint,
            },
        )
    }
}
