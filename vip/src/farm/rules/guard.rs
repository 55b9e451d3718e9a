//! Rules that close a virtual address on all interfaces except its own.
//!
//! Linux accepts packets for a local address on every interface, and by default also responds to
//! ARP for it there, whereas the farm's filter is attached to one interface. The sysctls that
//! change this apply to all addresses of the host, so rules are used instead. They match by name
//! and therefore also cover interfaces that are created later.
//!
//! Local containers, virtual machines and VPN clients use this host as a router, so their packets
//! are accepted. They arrive on a virtual interface, from outside the subnet of the
//! virtual address.
//!
//! Recent kernels attach an ingress hook by name, and detach it when the interface is renamed. The
//! farm's own interface is therefore also recognised by its index, and stays closed until the rules
//! have been loaded for its new name. Otherwise it would pass as the interface of a container, and
//! the kernel would reset the other servers' connections.
//!
//! Neighbour solicitations need no rule, because the kernel responds to them only on the interface
//! that has the address.

use super::super::settings::VirtualAddress;
use super::{Family, LocalAddress};
use crate::host::subnet::host_prefix_len;
use std::fmt::Write as _;

/// The kinds of Ethernet interfaces through which containers, virtual machines and VPNs connect.
const VIRTUAL_INTERFACE_KINDS: [&str; 3] = ["bridge", "veth", "tun"];

/// Returns the chains that drop ARP requests and packets for `locals` from other interfaces.
pub(super) fn build_guard_rules(
    table: &str,
    addresses: &[VirtualAddress],
    locals: &[LocalAddress],
) -> String {
    let (mut arp, mut ipv4, mut ipv6) = (String::new(), String::new(), String::new());
    for local in locals {
        let ip = local.ip;
        let elsewhere = format!("iifname != \"{}\" ", local.interface);
        if ip.is_ipv4() {
            let _ = writeln!(
                arp,
                "    arp operation request arp daddr ip {ip} {elsewhere}drop"
            );
        }
        let address = addresses.iter().find(|address| address.ip == ip);
        let prefix = address.map_or(host_prefix_len(ip), |address| address.prefix);
        let family = Family::from_ip(ip).nft_keyword();
        let lines = if ip.is_ipv4() { &mut ipv4 } else { &mut ipv6 };
        let misdirected = format!("{family} daddr {ip} {elsewhere}");
        if let Some(index) = local.interface_index {
            let _ = writeln!(lines, "    {misdirected}iif {index} drop");
        }
        for kind in VIRTUAL_INTERFACE_KINDS {
            let _ = writeln!(
                lines,
                "    {misdirected}meta iifkind \"{kind}\" {family} saddr != {ip}/{prefix} accept"
            );
        }
        let _ = writeln!(lines, "    {misdirected}meta iiftype ether drop");
    }
    // A packet passes the prerouting hook again for a VRF, after it was checked on its real
    // interface. The priority precedes connection tracking and destination NAT.
    let prerouting = "prerouting priority -500; policy accept;\n    iifname \"lo\" accept\n    \
                      meta iifkind \"vrf\" accept";
    let mut text = String::new();
    for (family, hook, lines) in [
        ("arp", "input priority 0; policy accept;", arp),
        ("ip", prerouting, ipv4),
        ("ip6", prerouting, ipv6),
    ] {
        if !lines.is_empty() {
            let _ = writeln!(
                text,
                "table {family} {table} {{\n  chain guard {{\n    type filter hook {hook}\n\
                 {lines}  }}\n}}"
            );
        }
    }
    text
}
