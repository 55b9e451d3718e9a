//! Watches for events after which the peer may have continued unnoticed, so that the tiebreaker
//! must not decide. [`crate::quorum::tiebreaker`] has the schedule that both nodes follow.

use super::{Controller, Session};
use crate::Moment;
use crate::failover::{Doubt, Event};
use crate::heartbeat::Presence;
use crate::quorum::tiebreaker::probe_delay;
use crate::quorum::{PeerLoss, QuorumKind};
use crate::replica::LeaseHolder;

/// The measurements that a node with a tiebreaker passes to the controller before each tick.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Connectivity {
    /// The time since which the tiebreaker has replied without a gap of `degrade`, or `None` during
    /// a gap. A pause of the daemon is a gap too.
    pub replying_since: Option<Moment>,
    /// True if the peer's heartbeats arrive, but the peer receives none of this node's.
    pub is_unheard: bool,
}

/// The observations since the current or last session got in sync.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TiebreakerWatch {
    pub(super) connectivity: Connectivity,
    session: Option<Session>,
    synced_at: Moment,
    /// The time at which this node noticed that the pair is no longer in sync.
    ended_at: Option<Moment>,
    unheard_at: Option<Moment>,
}

impl Controller {
    /// Returns true if a promotion request that starts now may be granted by the quorum or by
    /// fencing, and not only by the peer or under the failover lease.
    pub fn may_use_arbiter(&self) -> bool {
        let view = self.inputs();
        let is_doubted = self.is_tiebreaker_protecting_data() && view.find_doubt().is_some();
        !view.is_arbiter_suspended && view.policy.kind != QuorumKind::Operator && !is_doubted
    }

    /// Returns true if a gap in the tiebreaker's replies is so recent that this secondary would not
    /// take over if the primary were lost now.
    pub fn has_recent_tiebreaker_gap(&self) -> bool {
        let degrade = self.inputs().policy.profile.degrade;
        let uncertain_after = self.start_of_uncertainty(self.now.saturating_sub(degrade));
        self.is_tiebreaker_protecting_data() && self.has_tiebreaker_gap_after(uncertain_after)
    }

    fn has_tiebreaker_gap_after(&self, time: Moment) -> bool {
        let replying_since = self.tiebreaker.connectivity.replying_since;
        replying_since.is_none_or(|since| since > time)
    }

    /// Describes the loss of the peer, for a promotion request that starts at `now`.
    pub fn describe_peer_loss(&self, now: Moment) -> PeerLoss {
        let view = self.inputs();
        let since_contact = if self.is_tiebreaker_protecting_data() {
            // The primary's schedule follows the session, and not the heartbeats.
            let ended_at = self.tiebreaker.ended_at.unwrap_or(now);
            now.saturating_sub(ended_at) + view.policy.profile.degrade
        } else {
            self.time_since_peer_contact(now)
        };

        PeerLoss {
            is_late: view.is_peer_loss_no_longer_recent(),
            since_contact,
        }
    }

    pub(super) fn is_tiebreaker_protecting_data(&self) -> bool {
        let policy = &self.inputs().policy;
        policy.kind == QuorumKind::Tiebreaker && !policy.is_dataless
    }

    /// Keeps this node from using the tiebreaker until the pair is in sync again. The first doubt
    /// remains the one that is reported.
    pub(super) fn raise_doubt(&mut self, doubt: Doubt) {
        if self.is_tiebreaker_protecting_data() && self.inputs().doubt.is_none() {
            self.dispatch_to_state_machine(Event::Doubt(Some(doubt)));
        }
    }

    pub(super) fn advance_tiebreaker_watch(&mut self) {
        if !self.is_tiebreaker_protecting_data() {
            return;
        }
        if self.tiebreaker.connectivity.is_unheard {
            self.tiebreaker.unheard_at = Some(self.now);
        }

        if self.report.in_sync && !self.is_primary_suspended() {
            return self.watch_session_in_sync();
        }
        let ended_at = *self.tiebreaker.ended_at.get_or_insert(self.now);

        if !self.report.primary {
            if let Some(doubt) = self.find_doubt_of_secondary(ended_at) {
                self.raise_doubt(doubt);
            }
        } else if let Some(doubt) = self.find_doubt_of_primary(ended_at) {
            // The engine knows none of these, and would obtain the tiebreaker's permission.
            self.raise_doubt(doubt);
            self.dispatch_to_state_machine(Event::SuspendTimeout);
        }
    }

    /// Returns true if the engine has suspended writes, or may be unable to report that.
    pub(super) fn is_primary_suspended(&self) -> bool {
        let is_explained =
            self.report.suspend_reason.is_some() || !self.inputs().health.is_storage_healthy();
        self.report.primary && self.are_writes_suspended() && is_explained
    }

    fn watch_session_in_sync(&mut self) {
        self.tiebreaker.ended_at = None;
        if self.tiebreaker.session != self.stored.session {
            self.tiebreaker.session = self.stored.session;
            self.tiebreaker.synced_at = self.now;
            self.dispatch_to_state_machine(Event::Doubt(None));
        }
    }

    /// Returns the time after which an event may have gone unnoticed, if the last sign of the peer
    /// was at `contact_at`. The margin covers signs that waited in a socket during a pause.
    fn start_of_uncertainty(&self, contact_at: Moment) -> Moment {
        let margin = self.inputs().policy.profile.degrade;
        contact_at
            .saturating_sub(margin)
            .max(self.tiebreaker.synced_at)
    }

    fn find_doubt_of_secondary(&self, ended_at: Moment) -> Option<Doubt> {
        let view = self.inputs();
        let profile = &view.policy.profile;
        let watch = &self.tiebreaker;

        let heard_at = self.now - self.time_since_peer_contact(self.now);
        let contact_at = heard_at.min(ended_at.saturating_sub(profile.degrade));
        let uncertain_after = self.start_of_uncertainty(contact_at);

        if self.has_tiebreaker_gap_after(uncertain_after) {
            return Some(Doubt::Isolated);
        }
        if watch.unheard_at.is_some_and(|at| at > uncertain_after) {
            return Some(Doubt::Unheard);
        }

        // A primary that fails stops its heartbeats no later than its session.
        let has_outlived_session =
            view.presence == Presence::Lost && heard_at > ended_at + profile.resend * 2;
        has_outlived_session.then_some(Doubt::PeerOutlivedSession)
    }

    /// Returns the reason why a suspended primary must give up its role, if there is one.
    fn find_doubt_of_primary(&self, ended_at: Moment) -> Option<Doubt> {
        let view = self.inputs();
        let profile = &view.policy.profile;
        let connectivity = self.tiebreaker.connectivity;
        let has_given_up = view.doubt.is_some();
        if has_given_up
            || !self.is_primary_suspended()
            || view.replica.lease_holder != LeaseHolder::Quorum
        {
            return None;
        }

        // Only an answer from a virtual IP could keep that peer from taking over.
        if connectivity.is_unheard && !view.policy.has_probed_address {
            return Some(Doubt::Unheard);
        }

        let is_probe_due = self.now.saturating_sub(ended_at) >= probe_delay(profile);
        if is_probe_due && view.policy.has_probed_address && !self.wants_addresses {
            return Some(Doubt::AddressRemoved);
        }

        // While the network is down, and shortly afterwards, the peer may still respond.
        let replying_since = connectivity.replying_since?;
        let was_isolated =
            replying_since > self.start_of_uncertainty(ended_at.saturating_sub(profile.degrade));
        let is_peer_overdue = view.presence == Presence::Lost
            && self.now.saturating_sub(replying_since) >= probe_delay(profile);
        (was_isolated && is_peer_overdue).then_some(Doubt::Isolated)
    }
}
