//! Drives the failover lease, which determines who may continue alone if the nodes lose contact.
//! While the pair is in sync, the primary decides who holds the lease, and the secondary records
//! each decision and confirms it.

use super::{Controller, Effect, Session};
use crate::Moment;
use crate::failover::Phase;
use crate::quorum::lease::{FailoverLease, LeaseAction, LeaseEvent, LeaseMessage, SecondaryLease};
use crate::quorum::witness::WitnessRequest;
use crate::quorum::{QuorumKind, build_witness_claim_for_current_generation};

/// The failover lease state of this node, for both the primary and the secondary role.
#[derive(Clone, Debug)]
pub struct LeaseState {
    epoch: u64,
    primary: Option<(Session, FailoverLease)>,
    secondary: Option<(Session, SecondaryLease)>,
    /// The last lease message from the primary that was recorded. The primary repeats messages
    /// faster than a busy disk can flush, so duplicates are not recorded again.
    recorded: Option<(Session, LeaseMessage)>,
    /// The time at which the witness was last notified that this node is running degraded, or
    /// `None` if there is nothing to report.
    last_notice: Option<Moment>,
    is_quorum_writable: bool,
}

impl LeaseState {
    pub(super) fn new(epoch: u64) -> LeaseState {
        LeaseState {
            epoch,
            primary: None,
            secondary: None,
            recorded: None,
            last_notice: None,
            is_quorum_writable: true,
        }
    }

    /// Returns the replication session for which this node manages the failover lease as primary,
    /// if any.
    pub(super) fn session(&self) -> Option<Session> {
        self.primary.as_ref().map(|(session, _)| *session)
    }

    /// Stops managing the lease, because the pair is no longer in sync.
    pub(super) fn stop_managing_lease(&mut self) {
        self.primary = None;
    }

    /// Handles a failure to write the new holder of the failover lease to disk. The effects that
    /// depended on that write were not performed either.
    pub(super) fn on_persisting_lease_holder_failed(&mut self, session: Session, now: Moment) {
        self.recorded = None;
        if let Some((_, lease)) = self
            .primary
            .as_mut()
            .filter(|(lease_session, _)| *lease_session == session)
        {
            lease.retry_transfer_after_disk_write_failure(now);
        }
    }

    /// Handles a restart of the peer's daemon.
    pub(super) fn on_peer_restarted(&mut self, now: Moment) {
        if let Some((_, lease)) = &mut self.primary {
            lease.retry_transfer_after_peer_restart(now);
        }
    }

    /// Returns whether the pair can tolerate the failure of either node, or `None` if the pair is
    /// not in sync or this node is the secondary.
    pub fn can_survive_either_node_failure(&self) -> Option<bool> {
        self.primary
            .as_ref()
            .map(|(_, lease)| lease.can_survive_either_node_failing())
    }

    /// Returns the last [`super::Input::QuorumWritable`] that has taken effect.
    pub fn is_quorum_writable(&self) -> bool {
        self.is_quorum_writable
    }

    /// Returns true if the lease is being transferred, which normally completes quickly.
    pub fn is_transfer_in_progress(&self) -> bool {
        self.primary
            .as_ref()
            .is_some_and(|(_, lease)| lease.is_transfer_in_progress())
    }

    /// Returns true if this node is an in-sync primary, and the lease is where it stays while
    /// nothing fails.
    pub fn is_settled(&self) -> bool {
        self.primary
            .as_ref()
            .is_some_and(|(_, lease)| lease.is_settled())
    }

    /// Returns true if no timer is pending, apart from the periodic witness check.
    pub fn has_no_pending_timer(&self) -> bool {
        (self.primary.is_none() || self.is_settled()) && self.last_notice.is_none()
    }
}

impl Controller {
    pub(super) fn start_failover_lease(&mut self) {
        let Some(session) = self.stored.session else {
            return;
        };
        let policy = &self.machine.decision_inputs().policy;
        let lease = FailoverLease::new(
            policy.kind,
            policy.profile,
            (self.local_node, self.peer),
            session.0,
            self.lease.epoch,
            self.now,
        );
        self.lease.primary = Some((session, lease));
        self.lease.last_notice = None;
        self.update_lease_pin();
    }

    pub(super) fn set_quorum_writable(&mut self, is_writable: bool) {
        // A failing disk can make the credentials unreadable. The peer must then be able to claim.
        if is_writable || self.machine.decision_inputs().health.disk.is_healthy() {
            self.lease.is_quorum_writable = is_writable;
            self.update_lease_pin();
        }
    }

    /// Pins the lease to this primary while the arbiter is absent, suspended or cannot be written.
    pub(super) fn update_lease_pin(&mut self) {
        let view = self.machine.decision_inputs();
        let is_pinned = view.policy.kind == QuorumKind::Operator
            || view.is_arbiter_suspended
            || !self.lease.is_quorum_writable;
        if let Some((session, lease)) = &mut self.lease.primary {
            let mut actions = lease.set_pinned(self.now, is_pinned).into_iter();
            self.effects
                .extend(lease_actions_to_effects(*session, false, &mut actions));
        }
    }

    /// Feeds an event to the primary's lease state machine. For a response from the quorum, `at` is
    /// the time at which the request was sent.
    pub(super) fn step_lease_state_machine(&mut self, at: Moment, event: &LeaseEvent) {
        let Some((session, lease)) = &mut self.lease.primary else {
            return;
        };
        let actions = lease.handle_event(at, event);
        self.effects.extend(lease_actions_to_effects(
            *session,
            lease.can_survive_either_node_failing(),
            &mut actions.into_iter(),
        ));
    }

    /// Handles a failover lease message from the peer. `session` is the replication session to
    /// which the message applies.
    pub(super) fn on_lease_message(&mut self, session: Session, message: LeaseMessage) {
        if matches!(message, LeaseMessage::Given(_) | LeaseMessage::Taken(_)) {
            if self
                .lease
                .primary
                .as_ref()
                .is_some_and(|(lease_session, _)| *lease_session == session)
            {
                self.step_lease_state_machine(self.now, &LeaseEvent::Message(message));
            }
            return;
        }
        if self
            .lease
            .secondary
            .as_ref()
            .is_none_or(|(secondary_session, _)| *secondary_session != session)
        {
            self.lease.secondary = Some((session, SecondaryLease::default()));
        }
        let Some((holder, response)) = self
            .lease
            .secondary
            .as_mut()
            .and_then(|(_, follower)| follower.handle_message(message))
        else {
            return;
        };
        let send_response = Effect::SendLeaseMessage(session, response);
        let repeated = self.lease.recorded.replace((session, message)) == Some((session, message));
        let is_recorded = self.report.in_sync
            && self.stored.session == Some(session)
            && self.stored.replica.lease_holder == holder;
        self.effects.push(if repeated && is_recorded {
            send_response
        } else {
            Effect::MoveLease(holder, session, vec![send_response])
        });
    }

    /// Periodically tells the witness that this node is running degraded, if the permission to do
    /// so came from elsewhere (the peer's consent or the failover lease). A peer whose disk has
    /// been rolled back then learns from the witness that its data is outdated.
    pub(super) fn report_degraded_state_to_witness(&mut self) {
        let policy = &self.machine.decision_inputs().policy;
        let replica = &self.stored.replica;
        let is_degraded = match self.machine.phase() {
            Phase::Alone | Phase::Returning => replica.alone,
            // Each failed takeover adds a generation, and the witness's must stay in the history.
            Phase::Waiting => replica.alone && replica.unexposed_since.is_some(),
            _ => false,
        };
        if !is_degraded || policy.kind != QuorumKind::Witness {
            self.lease.last_notice = None;
            return;
        }
        if self
            .lease
            .last_notice
            .is_some_and(|at| self.now.saturating_sub(at) < policy.profile.witness_timeout * 4)
        {
            return;
        }
        self.lease.last_notice = Some(self.now);
        self.effects.extend(
            build_witness_claim_for_current_generation(self.local_node, &self.stored.replica)
                .map(Effect::SendToWitness),
        );
    }
}

/// Converts lease actions to effects. The actions after a `LeaseAction::Record` are nested in its
/// effect, so that they run only once the new lease holder is durable.
fn lease_actions_to_effects(
    session: Session,
    armed: bool,
    actions: &mut dyn Iterator<Item = LeaseAction>,
) -> Vec<Effect> {
    let mut effects = Vec::new();
    while let Some(action) = actions.next() {
        effects.push(match action {
            // No explicit query is needed once the pair can survive the failure of either node
            // (`armed`), because the daemon then polls the quorum continuously.
            LeaseAction::Witness(WitnessRequest::Query) | LeaseAction::Ping if armed => continue,
            LeaseAction::Witness(WitnessRequest::Query) | LeaseAction::Ping => Effect::QueryQuorum,
            LeaseAction::Witness(request) => Effect::SendToWitness(request),
            LeaseAction::Send(message) => Effect::SendLeaseMessage(session, message),
            LeaseAction::Record(holder) => Effect::MoveLease(
                holder,
                session,
                self::lease_actions_to_effects(session, armed, actions),
            ),
        });
    }
    effects
}
