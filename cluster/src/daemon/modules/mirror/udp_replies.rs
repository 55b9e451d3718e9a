//! Makes the application's UDP servers answer from the virtual IP that was asked.
//!
//! The secondary has the rules too, for the ports that the primary has reported, so that they
//! apply from the first request after a takeover.

use super::context::ModuleContext;
use cluster_api::health::takeover::TakeoverRecord;
use cluster_config::ports::Protocol;
use std::collections::BTreeSet;
use vip::udp_replies::UdpReplyRules;

#[derive(Default)]
pub(super) struct UdpReplies {
    rules: UdpReplyRules,
    /// The ports of the last attempt to install the rules.
    ports: BTreeSet<u16>,
}

impl UdpReplies {
    /// Replaces the rules if the application has a new port. A closed port keeps its rules,
    /// because a restart or a takeover opens it again before it is observed.
    pub fn follow_ports(&mut self, ctx: &ModuleContext, record: &TakeoverRecord) {
        let ports = list_wildcard_ports(record);
        if ctx.module.virtual_ips.is_empty() || ports.is_subset(&self.ports) {
            return;
        }

        let ips = Vec::from_iter(ctx.module.virtual_ips.iter().map(|ip| ip.address));
        if let Err(err) = self.rules.install(&ctx.module.name, &ips, &ports) {
            tracing::warn!(
                module = ctx.module.name,
                "cannot correct the source of UDP replies with nftables, so clients of the virtual \
                 IP may discard them: {err}; make the application bind that address"
            );
        }
        self.ports = ports;
    }
}

/// Returns the UDP ports that the application has open on all addresses of either node.
fn list_wildcard_ports(record: &TakeoverRecord) -> BTreeSet<u16> {
    let ports = record.local.ports.union(&record.peer.ports);
    ports
        .filter(|(protocol, address)| *protocol == Protocol::Udp && address.ip().is_unspecified())
        .map(|(_, address)| address.port())
        .collect()
}
