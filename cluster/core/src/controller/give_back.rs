//! The controller's part in giving the role back after a failed takeover. The election decides on
//! it, by the rules in `replica/give_back.rs`.

use super::{Controller, Effect, IdentityChange};
use crate::replica::{Generation, LeaseHolder};

impl Controller {
    /// Returns the change that records this node's consent to generation `next`. `from` is the
    /// current generation.
    ///
    /// The decision may rest on an engine's last report, so a consent of an unexposed replica must
    /// fail if that engine has exposed it since.
    pub fn build_consent_change(&self, next: Generation, from: Generation) -> IdentityChange {
        match self.stored.replica.unexposed_since {
            Some(_) => IdentityChange::GiveBack { next, from },
            None => IdentityChange::YieldTo { next, from },
        }
    }

    /// Gives up the failover lease before this node asks for the role back. The peer may still
    /// retry its takeover, so no arbiter may grant the request in its place.
    pub(super) fn require_consent_to_take_role_back(&mut self) {
        let view = self.machine.decision_inputs();
        if view.has_peer_failed_takeover() && view.replica.lease_holder != LeaseHolder::Peer {
            self.effects
                .push(Effect::Record(IdentityChange::Superseded));
        }
    }

    /// Returns true unless a resync is the better way out of a failed mount. An engine resyncs its
    /// peer without having mounted only after an irrevocable promotion.
    pub(super) fn is_promotion_revocable(&self) -> bool {
        let view = self.machine.decision_inputs();
        if view.policy.is_dataless {
            return false;
        }
        let Some(peer) = view.reachable_peer().map(|peer| &peer.candidate.replica) else {
            return true;
        };

        let is_earlier_version = peer.current.is_some() && peer.retained_writes.is_none();
        if is_earlier_version {
            return false;
        }

        // A volume may fail to mount because of its data, which must then not replace the peer's.
        // The mount of a directory neither reads nor changes any.
        view.policy.has_volumes || peer.can_replace(&view.to_primary_candidate().replica)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::controller::{Input, Stored};
    use crate::failover::{Event, Machine, Policy};
    use crate::heartbeat::{Presence, Profile};
    use crate::quorum::QuorumKind;
    use crate::replica::{Replica, RetainedWrites};
    use crate::{Moment, NodeId};

    fn is_revocable(has_volumes: bool, retained_by_peer: Option<RetainedWrites>) -> bool {
        let policy = Policy {
            has_volumes,
            ..Policy::new(QuorumKind::Witness, Profile::LAN)
        };
        let machine = Machine::new(NodeId(1), "b", policy, Moment::ZERO);
        let mut replica = Replica::new_initial_primary(Generation::from_u128(1));
        replica.begin_mirroring();

        let mut peer = machine.advertised_state();
        peer.candidate.replica = Replica {
            retained_writes: retained_by_peer,
            ..replica.clone()
        };

        let mut controller = Controller::new(machine, NodeId(1), NodeId(2), 1);
        for input in [
            Input::Stored(Stored {
                replica,
                ..Stored::default()
            }),
            Input::Event(Event::Peer(peer)),
            Input::Event(Event::Presence(Presence::Reachable)),
        ] {
            controller.apply_input(Moment::ZERO, input);
        }
        controller.is_promotion_revocable()
    }

    #[test]
    fn resync_without_a_mount_remains_for_directories_and_earlier_versions() {
        for (has_volumes, retained_by_peer, expected) in [
            (false, Some(RetainedWrites::Promised), true),
            (false, Some(RetainedWrites::Flushed), false),
            (true, Some(RetainedWrites::Flushed), true),
            (true, None, false),
        ] {
            assert_eq!(
                is_revocable(has_volumes, retained_by_peer),
                expected,
                "{has_volumes}, {retained_by_peer:?}"
            );
        }
    }
}
