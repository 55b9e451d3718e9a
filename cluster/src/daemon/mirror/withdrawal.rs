//! Withdraws the virtual IPs of a suspended primary when another host announces one of them.
//!
//! A primary that reaches neither the peer nor the quorum cannot learn of a takeover from them, but
//! it still receives the announcements on the client network. An announcement is not authenticated,
//! so it changes no role, and affects only a node that cannot acknowledge writes in any case.

use super::Mirror;
use cluster_core::controller::Input;
use cluster_core::failover::ReasonCode;
use cluster_core::heartbeat::Presence;
use std::time::Instant;

/// The progress of a withdrawal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Withdrawal {
    /// Writes are not suspended, or this node is not the primary.
    Inactive,
    /// Writes have been suspended since this time, and the addresses are still held.
    Suspended(Instant),
    /// The addresses were removed at this time. They must not be added until the role is confirmed.
    Withdrawn(Instant),
}

impl Mirror {
    pub(super) fn reconcile_address_withdrawal(&mut self) {
        if !self.controller.should_hold_virtual_ips() {
            self.withdrawal = Withdrawal::Inactive;
            return;
        }
        let state = self.withdrawal;
        match state {
            Withdrawal::Withdrawn(at) => {
                if self.is_role_confirmed_since(at) {
                    self.restore_withdrawn_addresses();
                }
            }
            _ if !self.are_writes_suspended() => self.withdrawal = Withdrawal::Inactive,
            Withdrawal::Inactive => self.withdrawal = Withdrawal::Suspended(Instant::now()),
            Withdrawal::Suspended(since) => self.withdraw_addresses_if_claimed(since),
        }
    }

    fn are_writes_suspended(&self) -> bool {
        let inputs = self.controller.failover_state_machine().decision_inputs();
        // The engine reports a suspension only after it has recorded its request on disk. With a
        // hung disk, its last status therefore still shows the pair in sync.
        let is_status_stale =
            inputs.presence != Presence::Reachable && !inputs.health.worst().is_healthy();
        (self.view.as_ref())
            .is_some_and(|view| view.suspension.is_some() || (view.in_sync && is_status_stale))
    }

    fn withdraw_addresses_if_claimed(&mut self, since: Instant) {
        let ips = self.list_interface_ips(|_| true);
        let manager = &self.node.addresses;
        let Some(ip) = ips.iter().find(|ip| manager.is_claimed_since(**ip, since)) else {
            return;
        };
        let (text, code) = match manager.release_addresses(&self.module.name) {
            Ok(()) => (
                format!(
                    "removed the virtual addresses until this node is permitted to continue: \
                     writes are suspended, and another host announces {ip}"
                ),
                ReasonCode::AddressConflict,
            ),
            Err(err) => (
                format!("failed to remove the virtual address: {err}"),
                ReasonCode::AddressFailed,
            ),
        };
        self.status_store.log_notice(&self.module.name, &text, code);
        self.withdrawal = Withdrawal::Withdrawn(Instant::now());
    }

    fn restore_withdrawn_addresses(&mut self) {
        self.withdrawal = Withdrawal::Inactive;
        match self.acquire_virtual_ips(self.controller.script_context().into()) {
            Ok(()) => self.status_store.log_notice(
                &self.module.name,
                "restored the virtual addresses: this node is permitted to continue",
                ReasonCode::AddressRestored,
            ),
            Err(err) => {
                self.status_store.log_notice(
                    &self.module.name,
                    &format!("failed to add the virtual address: {err}"),
                    ReasonCode::AddressFailed,
                );
                self.feed_input_to_controller(Input::AddressesFailed(err.to_string()));
            }
        }
    }
}
