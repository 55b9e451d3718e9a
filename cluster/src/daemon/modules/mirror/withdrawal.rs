//! Measures what the controller needs to withdraw the virtual IPs of a suspended primary, and
//! removes and restores them.

use super::Mirror;
use cluster_core::controller::{Input, ScriptContext};
use cluster_core::failover::ReasonCode;
use std::collections::VecDeque;

impl Mirror {
    /// Tells the controller of the latest flush on both nodes, and of another host's announcements.
    pub(super) fn report_evidence_of_role(&mut self) {
        if let Some(at) = self.evidence.confirmed_at() {
            self.feed_input_to_controller(Input::FlushConfirmed(self.node.to_moment(at)));
        }
        let Some(since) = self.controller.watches_claims_since() else {
            return;
        };
        let (since, ips) = (
            self.node.to_instant(since),
            self.list_interface_ips(|_| true),
        );
        if let Some(ip) = ips
            .iter()
            .find(|ip| self.node.addresses.is_claimed_since(**ip, since))
        {
            self.feed_input_to_controller(Input::AddressClaimed(ip.to_string()));
        }
    }

    pub(super) fn withdraw_addresses(&self, claimed: &str) {
        let (text, code) = match self.node.addresses.release_addresses(&self.module.name) {
            Ok(()) => (
                format!(
                    "removed the virtual addresses until this node is permitted to continue: \
                     writes are suspended, and another host announces {claimed}"
                ),
                ReasonCode::AddressConflict,
            ),
            Err(err) => (
                format!("failed to remove the virtual address: {err}"),
                ReasonCode::AddressFailed,
            ),
        };
        self.status_store.log_notice(&self.module.name, &text, code);
    }

    pub(super) fn restore_withdrawn_addresses(
        &self,
        context: ScriptContext,
        inputs: &mut VecDeque<Input>,
    ) {
        if self.add_addresses(context, inputs) {
            self.status_store.log_notice(
                &self.module.name,
                "restored the virtual addresses: this node is permitted to continue",
                ReasonCode::AddressRestored,
            );
        }
    }
}
