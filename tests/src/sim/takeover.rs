//! Takeovers that fail at one of their steps.
//!
//! The ledger checks a give-back like any other promotion. The resync by a node that could not
//! mount exposed storage is not modelled; its engine exits at once.

use super::log::node_name;
use super::plan::{Fault, Plan, TakeoverStep};
use super::queue::Ms;
use super::world::World;
use crate::rng::Rng;
use cluster_core::controller::{Cause, Input};
use cluster_core::failover::Command;
use cluster_core::replica::Identity;

/// The time within which the first takeover of a plan is caused.
const CAUSE_WINDOW: Ms = 1500;

/// Returns the faults of `base`, plus a takeover by the second node whose first attempts fail.
/// Those of the first node may fail too.
pub fn plan_failed_takeovers(mut base: Plan) -> Plan {
    let mut rng = Rng::new(base.seed ^ 0x7a_4e);
    for node in [1, 0].into_iter().take(rng.pick(&[1, 1, 2])) {
        let any_step = rng.pick(&TakeoverStep::ALL);
        let step = rng.pick(&[TakeoverStep::Mount, any_step]);
        let times = rng.pick(&[1, 2, 3, u32::MAX]);
        let at = rng.random_below(CAUSE_WINDOW);
        base.faults
            .push((at, Fault::TakeoverFails { node, step, times }));
    }

    let length = 600 + rng.random_below(1200);
    let cause = rng.pick(&[
        Fault::PowerOff {
            node: 0,
            loses_unflushed: true,
            roll_back: false,
            downtime: length,
        },
        Fault::Unplug { node: 0, length },
        Fault::Operator {
            node: 0,
            command: Command::Swap,
        },
    ]);
    let at = CAUSE_WINDOW / 2 + rng.random_below(CAUSE_WINDOW / 2);
    base.faults.push((at, cause));
    // The repair follows the last fault, so a late one leaves time for the give-back.
    base.faults
        .push((at + 2 * length, Fault::AppFails { node: 0 }));

    base.faults.sort_by_key(|(at, _)| *at);
    base
}

impl World {
    /// Returns true if `step` fails now, and counts that failure.
    pub(super) fn take_step_failure(&mut self, node: usize, step: TakeoverStep) -> bool {
        match &mut self.hosts[node].failing_step {
            Some((failing, remaining @ 1..)) if *failing == step => *remaining -= 1,
            _ => return false,
        }
        self.log
            .info(self.now, node_name(node), || format!("fails at {step:?}"));
        true
    }

    /// Mounts the storage of a starting primary. After a failure, the node has no engine.
    pub(super) fn mount_storage(&mut self, node: usize) {
        if self.take_step_failure(node, TakeoverStep::Mount) {
            return self.exit_after_failed_mount(node);
        }

        let must_record = self.hosts[node].disk.replica.unexposed_since.is_some()
            && !self.defects.exposure_unrecorded;
        if must_record && !self.update_identity(node, Identity::record_exposure) {
            return;
        }

        let is_given_up = must_record && self.hosts[node].disk.replica.unexposed_since.is_some();
        if is_given_up || self.take_step_failure(node, TakeoverStep::Exposure) {
            self.exit_after_failed_mount(node);
        }
    }

    fn exit_after_failed_mount(&mut self, node: usize) {
        self.flush_disk(node);
        self.remove_engine(node);
        let failure = (Cause::Failed, "cannot mount the data".to_owned());
        self.send_to_daemon(node, Input::EngineExited(Some(failure)));
    }

    /// Returns true if the node has requested or begun a generation that its peer is not in.
    pub(super) fn has_attempted_takeover(&self, node: usize) -> bool {
        let [Some(own), Some(peer)] = [node, 1 - node].map(|node| &self.hosts[node].disk.identity)
        else {
            return false;
        };
        own.history.contains(&peer.current)
            || own.intent.is_some()
            || !own.abandoned_intents.is_empty()
    }
}
