//! Decides when a peer that is heard, but does not hear this node, counts as lost.
//!
//! Such a peer may receive nothing at all, and then serves no client. Its heartbeats cannot show
//! that, so the arbiter decides as after any other loss. A primary that is deaf only to its
//! secondary has asked the arbiter first, and keeps its role.

use super::{Controller, Input};
use crate::failover::{Event, Policy};
use crate::heartbeat::Presence;
use crate::quorum::QuorumKind;
use std::time::Duration;

/// Returns the time after which a deaf peer counts as lost, or `None` if nothing would then keep
/// both nodes from serving.
fn time_until_deaf_peer_is_lost(policy: &Policy) -> Option<Duration> {
    if policy.arbitrates_by_fencing {
        // A peer that still reaches its fence device must be the first to fence.
        return Some(policy.peer_fence_delay + policy.profile.slow_peer_timeout());
    }
    if policy.kind == QuorumKind::None || policy.ignores_lease_of_lost_peer() {
        return None;
    }
    Some(Duration::ZERO)
}

impl Controller {
    pub(super) fn handle_deaf_peer(&mut self) {
        self.peer_deaf_since.get_or_insert(self.now);
        self.give_up_on_deaf_peer_if_due();
    }

    pub(super) fn give_up_on_deaf_peer_if_due(&mut self) {
        let view = self.inputs();
        let Some(since) = self.peer_deaf_since else {
            return;
        };
        let Some(delay) = time_until_deaf_peer_is_lost(&view.policy) else {
            return;
        };
        if view.presence == Presence::Lost || self.now < since + delay {
            return;
        }

        let lost = Event::Presence(Presence::Lost);
        self.track_peer_contact(&Input::Event(lost.clone()));
        self.dispatch_to_state_machine(lost);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failover::Machine;
    use crate::heartbeat::Profile;
    use crate::{Moment, NodeId};

    /// Returns the second in which a peer that is deaf from second 0 counts as lost, if it does.
    fn find_time_of_loss(policy: Policy) -> Option<u64> {
        let machine = Machine::new(NodeId(1), "b", policy, Moment::ZERO);
        let mut controller = Controller::new(machine, NodeId(1), NodeId(2), 1);
        for presence in [Presence::Reachable, Presence::Deaf] {
            controller.apply_input(Moment::ZERO, Input::Event(Event::Presence(presence)));
        }

        (0..100).find(|&second| {
            controller.apply_input(Moment::from_secs(second), Input::Tick);
            controller.inputs().presence == Presence::Lost
        })
    }

    #[test]
    fn deaf_peer_is_lost_unless_both_nodes_would_serve() {
        for (kind, is_dataless, expected) in [
            (QuorumKind::Witness, false, Some(0)),
            (QuorumKind::Witness, true, Some(0)),
            (QuorumKind::Operator, false, Some(0)),
            (QuorumKind::Tiebreaker, false, Some(0)),
            (QuorumKind::Tiebreaker, true, None),
            (QuorumKind::None, false, None),
        ] {
            let policy = Policy {
                is_dataless,
                ..Policy::new(kind, Profile::LAN)
            };
            assert_eq!(find_time_of_loss(policy), expected, "{policy:?}");
        }
    }

    #[test]
    fn deaf_peer_has_time_to_fence_first() {
        let policy = Policy {
            arbitrates_by_fencing: true,
            peer_fence_delay: Duration::from_secs(25),
            ..Policy::new(QuorumKind::None, Profile::LAN)
        };
        assert_eq!(find_time_of_loss(policy), Some(25 + 15));
    }
}
