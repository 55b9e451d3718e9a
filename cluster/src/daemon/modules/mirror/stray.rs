//! Removes a module's virtual IPs from this node while the peer holds them as primary.
//!
//! At any other time, such an address may belong to the administrator or to another cluster
//! manager, and is only reported.

use super::Mirror;
use cluster_config::check::is_own_address_in_network;
use cluster_core::failover::{ReasonCode, State};
use cluster_core::heartbeat::Presence;
use std::time::{Duration, Instant};

/// The minimum time between two removals, so that a program that keeps adding the address cannot
/// cause a busy loop.
const REMOVAL_INTERVAL: Duration = Duration::from_secs(1);
/// The time after which a failed removal is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

impl Mirror {
    pub(super) fn remove_stray_addresses(&mut self) {
        if self.controller.should_hold_virtual_ips()
            || !self.is_peer_holding_virtual_ips()
            || Instant::now() < self.next_stray_removal
        {
            return;
        }
        let (manager, config) = (&self.node.addresses, &self.node.config);
        for ip in self.list_interface_ips(|_| true) {
            let Some(address) = manager.find_local_address(ip) else {
                continue;
            };
            // A mistake in module.toml must not cost this node its own address.
            let local = config.control_addresses_of(config.local_id, |_| true);
            let is_found_by_subnet = self
                .module
                .virtual_ips
                .iter()
                .any(|virtual_ip| virtual_ip.address == ip && virtual_ip.interface.is_none());
            if local.iter().any(|local| local.ip() == ip)
                || is_found_by_subnet && is_own_address_in_network(ip)
            {
                continue;
            }
            let (text, code, pause) = match manager.remove_stray_address(&address) {
                Ok(false) => continue,
                Ok(true) => (
                    format!(
                        "removed virtual address {ip} from {}, because {} is the primary",
                        address.interface,
                        config.cluster.node_name(self.peer)
                    ),
                    ReasonCode::AddressConflict,
                    REMOVAL_INTERVAL,
                ),
                Err(err) => (
                    format!("failed to remove a stray virtual address: {err}"),
                    ReasonCode::AddressFailed,
                    RETRY_INTERVAL,
                ),
            };
            self.status_store.log_notice(&self.module.name, &text, code);
            self.next_stray_removal = Instant::now() + pause;
        }
    }

    fn is_peer_holding_virtual_ips(&self) -> bool {
        let view = self.controller.inputs();
        // A peer with another configuration may have other addresses.
        view.presence == Presence::Reachable
            && !view.peer_config_differs
            && view
                .peer
                .as_ref()
                .is_some_and(|peer| matches!(peer.state, State::Prim | State::Alone))
    }
}
