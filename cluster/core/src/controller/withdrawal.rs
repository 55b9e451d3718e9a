//! Withdraws the virtual IPs of a suspended primary when another host announces one of them.
//!
//! A primary that reaches neither the peer nor the quorum cannot learn of a takeover from them, but
//! it still receives the announcements on the client network. An announcement is not authenticated,
//! so it changes no role, and affects only a node that cannot acknowledge writes in any case.
//!
//! A suspended primary also withdraws them if it does not reach its tiebreaker. The secondary does
//! not take over while they answer ([`crate::quorum::tiebreaker`]).
//!
//! A primary that receives nothing at all misses the announcements, and its own would draw the
//! clients away from its successor. With a witness, it therefore withdraws them after a timeout.

use super::{Controller, Effect};
use crate::Moment;
use crate::heartbeat::Presence;
use crate::quorum::QuorumKind;
use crate::quorum::tiebreaker::withdrawal_delay;
use crate::replica::LeaseHolder;
use std::time::Duration;

/// The time after which a flush on both nodes confirms the primary role. An earlier acknowledgement
/// may have been waiting in the socket since before a takeover.
const ACKNOWLEDGEMENT_MARGIN: Duration = Duration::from_secs(1);

/// The progress of a withdrawal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Withdrawal {
    /// Writes are not suspended, or this node is not the primary.
    Inactive,
    /// Writes have been suspended since this time, and the addresses are still held.
    Suspended(Moment),
    /// The addresses were removed at this time. They must not be added until the role is confirmed.
    Withdrawn(Moment),
}

impl Controller {
    /// Returns true if the virtual IPs must not be added, although this node is the primary.
    pub fn are_virtual_ips_withdrawn(&self) -> bool {
        matches!(self.withdrawal, Withdrawal::Withdrawn(_))
    }

    /// Returns the time since which another host's announcement of a virtual IP must be passed as
    /// [`super::Input::AddressClaimed`], or `None` if announcements do not matter.
    pub fn watches_claims_since(&self) -> Option<Moment> {
        match self.withdrawal {
            Withdrawal::Suspended(since) => Some(since),
            Withdrawal::Inactive | Withdrawal::Withdrawn(_) => None,
        }
    }

    /// Returns true if the peer cannot have taken over before `since`: either this node has
    /// permission to continue alone, or the peer has acknowledged a flush since then.
    pub fn is_role_confirmed_since(&self, since: Moment) -> bool {
        let report = &self.report;
        let is_replicating = self
            .flush_confirmed_at
            .is_some_and(|at| at > since + ACKNOWLEDGEMENT_MARGIN);
        report.is_acknowledging_writes() && (report.alone || is_replicating)
    }

    pub(super) fn advance_withdrawal(&mut self) {
        self.withdrawal = match self.withdrawal {
            _ if !self.wants_addresses => Withdrawal::Inactive,
            Withdrawal::Withdrawn(at) if self.is_role_confirmed_since(at) => {
                self.effects
                    .push(Effect::RestoreAddresses(self.script_context()));
                Withdrawal::Inactive
            }
            withdrawn @ Withdrawal::Withdrawn(_) => withdrawn,
            _ if !self.are_writes_suspended() => Withdrawal::Inactive,
            Withdrawal::Inactive => Withdrawal::Suspended(self.now),
            Withdrawal::Suspended(since) if self.is_cut_off_from_tiebreaker(since) => {
                self.effects.push(Effect::WithdrawAddresses {
                    cause: "the tiebreaker does not reply".to_owned(),
                    keeps_connections: false,
                });
                Withdrawal::Withdrawn(self.now)
            }
            Withdrawal::Suspended(since) if self.is_cut_off_from_witness(since) => {
                // The only switch may be restarting, which the connections can survive.
                self.effects.push(Effect::WithdrawAddresses {
                    cause: "neither the peer nor the quorum responds".to_owned(),
                    keeps_connections: true,
                });
                Withdrawal::Withdrawn(self.now)
            }
            suspended @ Withdrawal::Suspended(_) => suspended,
        };
    }

    fn is_cut_off_from_tiebreaker(&self, suspended_at: Moment) -> bool {
        let view = self.inputs();
        self.is_tiebreaker_protecting_data()
            && view.replica.lease_holder == LeaseHolder::Quorum
            && self.tiebreaker.connectivity.replying_since.is_none()
            && self.now.saturating_sub(suspended_at) >= withdrawal_delay(&view.policy.profile)
    }

    fn is_cut_off_from_witness(&self, suspended_at: Moment) -> bool {
        let view = self.inputs();
        view.policy.kind == QuorumKind::Witness
            && view.presence == Presence::Lost
            && self.report.suspend_reason.is_some()
            && self.now.saturating_sub(suspended_at) >= view.policy.profile.witness_timeout
    }

    pub(super) fn handle_address_claim(&mut self, address: String) {
        if self.watches_claims_since().is_some() && self.are_writes_suspended() {
            self.withdrawal = Withdrawal::Withdrawn(self.now);
            self.effects.push(Effect::WithdrawAddresses {
                cause: format!("another host announces {address}"),
                keeps_connections: false,
            });
        }
    }

    pub(super) fn are_writes_suspended(&self) -> bool {
        let inputs = self.machine.decision_inputs();
        // The engine reports a suspension only after it has recorded its request on disk. With a
        // hung disk, its last status therefore still shows the pair in sync.
        let is_status_stale =
            inputs.presence != Presence::Reachable && !inputs.health.worst().is_healthy();
        self.report.suspend_reason.is_some() || self.report.in_sync && is_status_stale
    }
}
