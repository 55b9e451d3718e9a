//! Compares the MTUs of the servers' interfaces.
//!
//! A server advertises the TCP segment size of its own interface, but its clients' frames first
//! pass the ARP owner. If that has a smaller MTU, large frames are dropped without an ICMP error.
//! Any server can become the ARP owner, so every difference is reported.

use super::Membership;
use std::collections::BTreeMap;
use std::time::Duration;

impl Membership {
    /// Sets the MTU of this server's interface for each virtual address, for its heartbeats.
    pub fn set_mtus(&mut self, mtus: Vec<Option<u32>>) {
        self.mtus = mtus;
    }

    /// Returns a clause with a hint if a connected server has a smaller MTU than this one.
    pub fn describe_mtu_mismatch(&self, now: Duration) -> Option<String> {
        let mut addresses = self.settings.addresses.iter().enumerate();
        addresses.find_map(|(index, address)| {
            let local_mtu = (*self.mtus.get(index)?)?;
            let mut mtus = BTreeMap::from([(self.me, local_mtu)]);
            for (member, peer) in &self.peers {
                if self.is_connected(*member, now)
                    && let Some(Some(mtu)) = peer.mtus.get(index)
                {
                    mtus.insert(*member, *mtu);
                }
            }
            if mtus.values().all(|mtu| *mtu >= local_mtu) {
                return None;
            }
            let servers: Vec<String> = mtus
                .iter()
                .map(|(member, mtu)| format!("{} has {mtu}", self.roster.name(*member)))
                .collect();
            Some(format!(
                "the MTUs of the interfaces for {} differ ({}), so large requests are lost while \
                 a server with a smaller MTU is the ARP owner; set the same MTU on all servers",
                address.ip,
                servers.join(", ")
            ))
        })
    }
}
