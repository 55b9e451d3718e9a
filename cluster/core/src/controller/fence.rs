//! Decides when the peer must be fenced (powered off) before this node is promoted, and tracks the
//! last contact with it. The rules for fencing without a quorum are in [`crate::quorum::fence`].

use super::{Controller, Effect, Input};
use crate::Moment;
use crate::failover::{Event, Phase, Step};
use crate::heartbeat::Presence;
use crate::quorum::fence::may_reclaim_failover_lease;
use crate::replica::LeaseHolder;
use std::time::Duration;

impl Controller {
    /// Returns how long ago the peer was last known to be running. A run of the fence agent proves
    /// that the peer is down only if it started within this time: after an earlier run, the peer
    /// may have rebooted and replicated again.
    pub fn time_since_peer_contact(&self, now: Moment) -> Duration {
        if self.machine.peer_reachability() == Presence::Reachable {
            return Duration::ZERO;
        }
        now.saturating_sub(self.last_contact.unwrap_or(now))
    }

    /// Updates the time of the last contact. Must be called before `input` is applied.
    pub(super) fn track_peer_contact(&mut self, input: &Input) {
        let view = self.machine.decision_inputs();
        let contact = match input {
            Input::Event(Event::Presence(Presence::Lost))
                if view.presence == Presence::Reachable =>
            {
                self.now.saturating_sub(view.policy.profile.promote)
            }
            Input::Event(Event::Presence(Presence::Reachable)) => self.now,
            // A new replication session also counts as contact, because the engines can connect
            // while the daemons exchange no heartbeats.
            Input::Stored(stored) if stored.session != self.stored.session => self.now,
            _ => self.last_contact.unwrap_or(self.now),
        };
        self.last_contact = self.last_contact.max(Some(contact));
    }

    /// Returns true if the promotion that `step` begins must run the fence agent first.
    pub(super) fn must_fence_before_promotion(&self, step: &Step) -> bool {
        let presence = self.machine.peer_reachability();
        if self.machine.decision_inputs().policy.arbitrates_by_fencing {
            if self.accepted {
                return presence != Presence::Reachable;
            }
            // This node has just won arbitration, which has already fenced the peer if that was
            // necessary.
            if step.from == Phase::AwaitingGrant {
                return false;
            }
        }
        presence == Presence::Lost
    }

    /// After a clean stop, moves the failover lease (the right to continue alone) back to this
    /// node, so that it can start later without its peer, where neither fencing nor the tiebreaker
    /// would allow that. Makes one attempt per replication session.
    pub(super) fn reclaim_failover_lease(&mut self) {
        let view = self.machine.decision_inputs();
        let needs_lease = view.policy.arbitrates_by_fencing || self.is_tiebreaker_protecting_data();
        let should_reclaim = needs_lease
            && matches!(view.phase, Phase::Stopped | Phase::Waiting)
            && !self.engine_running
            && self.reclaimed != self.stored.session
            && view.peer.as_ref().is_some_and(|peer| {
                may_reclaim_failover_lease(&self.stored.replica, &peer.candidate.replica)
            });
        if let Some(session) = self.stored.session.filter(|_| should_reclaim) {
            self.reclaimed = Some(session);
            self.effects
                .push(Effect::MoveLease(LeaseHolder::Here, session, Vec::new()));
        }
    }
}
