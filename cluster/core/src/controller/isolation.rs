//! Limits the time for which a primary with a hung disk keeps its role without its peer.
//!
//! An engine that loses its secondary records its request to continue before it sends it, and its
//! suspend timeout starts only then. If the disk hangs, the engine therefore never learns of a
//! takeover and never times out. The controller applies the same timeout in its place.

use super::{Controller, Effect};
use crate::Moment;
use crate::failover::Event;
use crate::heartbeat::Presence;
use crate::quorum::lease::LeaseEvent;
use crate::quorum::witness::Reply;
use crate::replica::LeaseHolder;
use std::time::Duration;

/// The measurement of one period in which the peer may take over unnoticed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Isolation {
    /// The time since the period began, or since the quorum last confirmed this node's role.
    unconfirmed_for: Duration,
    measured_at: Moment,
    next_query_at: Moment,
}

impl Controller {
    /// Returns true if the lost peer may take over while this node's engine is blocked on a disk.
    /// Without a quorum, a peer that is off cannot be distinguished from one that has taken over.
    fn may_be_superseded_unnoticed(&self) -> bool {
        let view = self.machine.decision_inputs();
        view.phase.is_primary()
            && view.presence == Presence::Lost
            && !view.health.disk.is_healthy()
            && view.policy.kind.has_third_party()
            && !view.replica.alone
            && view.replica.lease_holder != LeaseHolder::Here
    }

    /// Polls the quorum while this node may be superseded, and gives up the primary role if its
    /// disk has failed and the role has not been confirmed for the suspend timeout.
    pub(super) fn limit_isolation_of_blocked_primary(&mut self) {
        if !self.may_be_superseded_unnoticed() {
            self.isolation = None;
            return;
        }
        let view = self.machine.decision_inputs();
        let (profile, has_disk_failed) = (view.policy.profile, view.health.disk.has_failed());
        let now = self.now;
        let isolation = self.isolation.get_or_insert(Isolation {
            unconfirmed_for: Duration::ZERO,
            measured_at: now,
            next_query_at: now,
        });
        // No query is sent during a pause of the daemon, so most of a pause does not count.
        let elapsed = now.saturating_sub(isolation.measured_at);
        isolation.unconfirmed_for += elapsed.min(profile.witness_timeout);
        isolation.measured_at = now;
        if has_disk_failed && isolation.unconfirmed_for >= profile.suspend_timeout {
            self.isolation = None;
            self.dispatch_to_state_machine(Event::SuspendTimeout);
        } else if now >= isolation.next_query_at {
            isolation.next_query_at = now + profile.witness_poll_interval;
            self.effects.push(Effect::QueryQuorum);
        }
    }

    /// Restarts the timeout if the quorum has responded and does not name the peer as the primary.
    pub(super) fn confirm_role_if_quorum_agrees(&mut self, response: &LeaseEvent) {
        let is_confirmed = match response {
            LeaseEvent::Witness(Reply::Known { record, .. }) => record
                .as_ref()
                .is_none_or(|record| record.primary != self.peer),
            LeaseEvent::Pong => true,
            _ => false,
        };
        if is_confirmed && let Some(isolation) = &mut self.isolation {
            (isolation.unconfirmed_for, isolation.measured_at) = (Duration::ZERO, self.now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeId;
    use crate::controller::{EngineReport, IdentityChange, Input, Stored};
    use crate::failover::{AdvertisedState, Machine, Phase, Policy, State};
    use crate::heartbeat::Profile;
    use crate::node_health::{Component, ComponentHealth, HealthLevel};
    use crate::quorum::QuorumKind;
    use crate::quorum::witness::Record;
    use crate::replica::{Candidate, Generation, Replica};
    use uuid::Uuid;

    const LOCAL: NodeId = NodeId(1);
    const PEER: NodeId = NodeId(2);
    const GENERATION: Generation = Uuid::from_u128(1);

    /// Returns an in-sync primary that has lost its peer, and whose engine has not reported that.
    fn isolate_primary(kind: QuorumKind, holder: LeaseHolder, disk: ComponentHealth) -> Controller {
        let machine = Machine::new(LOCAL, "b", Policy::new(kind, Profile::LAN), Moment::ZERO);
        let mut controller = Controller::new(machine, LOCAL, PEER, 1);
        let mut replica = Replica::new_initial_primary(GENERATION);
        replica.begin_mirroring();
        replica.lease_holder = holder;
        let stored = Stored {
            replica,
            exists: true,
            session: Some((GENERATION, 1)),
            unavailable: None,
        };
        let report = EngineReport {
            primary: true,
            serving: true,
            session: true,
            in_sync: true,
            ..EngineReport::default()
        };
        for input in [
            Input::Stored(stored),
            Input::FoundRunning(report, true),
            Input::Event(Event::Presence(Presence::Lost)),
            Input::Event(Event::Health(Component::Disk, disk)),
        ] {
            controller.apply_input(Moment::ZERO, input);
        }
        controller
    }

    fn hung_disk() -> ComponentHealth {
        ComponentHealth::Failed("the disk hangs".into())
    }

    fn witness_response(primary: NodeId) -> LeaseEvent {
        LeaseEvent::Witness(Reply::Known {
            incarnation: Uuid::nil(),
            record: Some(Record {
                generation: GENERATION,
                primary,
                in_sync: vec![primary],
                version: 1,
                checkpoint: None,
            }),
        })
    }

    /// Runs for five minutes, in which the quorum gives `response` to every query. Returns the
    /// second in which the application is killed, if it is.
    fn run_until_killed(mut controller: Controller, response: Option<LeaseEvent>) -> Option<u64> {
        for second in 0..300 {
            let now = Moment::from_secs(second);
            let effects = controller.apply_input(now, Input::Tick);
            if is_abandoned(&effects) {
                assert!(!controller.should_hold_virtual_ips());
                return Some(second);
            }
            if effects.contains(&Effect::QueryQuorum)
                && let Some(response) = &response
            {
                controller.apply_input(now, Input::Quorum(response.clone(), Duration::ZERO));
            }
        }
        assert_eq!(controller.machine.phase(), Phase::Prim);
        None
    }

    fn is_abandoned(effects: &[Effect]) -> bool {
        let kills_engine = |effect: &Effect| matches!(effect, Effect::AbandonEngine(_));
        let kills_application = |effect: &Effect| matches!(effect, Effect::KillApplication(_));
        effects.iter().any(kills_engine) && effects.iter().any(kills_application)
    }

    /// Regression test: the application kept running until the network or the disk returned.
    #[test]
    fn primary_with_hung_disk_gives_up_unless_the_quorum_confirms_its_role() {
        for (kind, response, expected) in [
            (QuorumKind::Witness, None, Some(60)),
            (QuorumKind::Witness, Some(witness_response(PEER)), Some(60)),
            (QuorumKind::Witness, Some(witness_response(LOCAL)), None),
            (QuorumKind::Tiebreaker, None, Some(60)),
            (QuorumKind::Tiebreaker, Some(LeaseEvent::Pong), None),
            (QuorumKind::None, None, None),
        ] {
            let controller = isolate_primary(kind, LeaseHolder::Quorum, hung_disk());
            let killed_at = run_until_killed(controller, response.clone());
            assert_eq!(killed_at, expected, "{kind:?}, {response:?}");
        }
    }

    #[test]
    fn primary_that_holds_the_lease_or_has_no_failed_disk_keeps_its_role() {
        for (holder, disk) in [
            (LeaseHolder::Here, hung_disk()),
            (
                LeaseHolder::Quorum,
                ComponentHealth::Suspect("it is slow".into()),
            ),
            (LeaseHolder::Quorum, ComponentHealth::Healthy),
        ] {
            let controller = isolate_primary(QuorumKind::Witness, holder, disk);
            assert_eq!(run_until_killed(controller, None), None);
        }
    }

    #[test]
    fn pause_of_the_daemon_does_not_count_as_isolation() {
        let mut controller = isolate_primary(QuorumKind::Witness, LeaseHolder::Quorum, hung_disk());
        controller.apply_input(Moment::ZERO, Input::Tick);
        controller.apply_input(Moment::from_secs(300), Input::Tick);
        assert_eq!(controller.machine.phase(), Phase::Prim);
    }

    /// Regression test: the daemon waited for the blocked engine to record that it was outdated.
    /// Meanwhile the application kept running, and the status reported a split brain.
    #[test]
    fn superseded_primary_with_stalled_disk_kills_its_engine() {
        let disk = ComponentHealth::Suspect("it is slow".into());
        let mut controller = isolate_primary(QuorumKind::Witness, LeaseHolder::Quorum, disk);
        let mut replica = Replica::default();
        replica.sync_from(&controller.stored.replica);
        replica.begin_generation(Uuid::from_u128(2), &[]);
        let peer = AdvertisedState {
            candidate: Candidate {
                node: PEER,
                replica,
                willing: true,
                serving: true,
            },
            state: State::Alone,
            offers: false,
            stops_all: false,
            health: HealthLevel::Healthy,
            failovers: 0,
            is_damaged: false,
        };
        controller.apply_input(Moment::ZERO, Input::Event(Event::Peer(peer)));
        let reachable = Input::Event(Event::Presence(Presence::Reachable));
        let effects = controller.apply_input(Moment::ZERO, reachable);
        assert!(is_abandoned(&effects), "{effects:?}");
        assert!(effects.contains(&Effect::AbandonEngine("it is slow".into())));
        assert!(effects.contains(&Effect::Record(IdentityChange::Superseded)));
    }
}
