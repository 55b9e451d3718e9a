//! Rules that close a virtual address on all interfaces except its own.
//!
//! Linux accepts packets for a local address on every interface, and by default also responds to
//! ARP for it there, whereas the farm's filter is attached to one interface. The sysctls that
//! change this apply to all addresses of the host, so rules are used instead. They match by name
//! and therefore also cover interfaces that are created later.
//!
//! Neighbour solicitations need no rule, because the kernel responds to them only on the interface
//! that has the address.

use super::LocalAddress;
use std::fmt::Write as _;

/// Returns the chains that drop ARP requests and packets for `locals` from other interfaces.
pub(super) fn build_guard_rules(table: &str, locals: &[LocalAddress]) -> String {
    let (mut arp, mut ipv4, mut ipv6) = (String::new(), String::new(), String::new());
    for local in locals {
        let ip = local.ip;
        let elsewhere = format!("iifname != \"{}\" ", local.interface);
        if ip.is_ipv4() {
            let _ = writeln!(
                arp,
                "    arp operation request arp daddr ip {ip} {elsewhere}drop"
            );
            let _ = writeln!(ipv4, "    ip daddr {ip} {elsewhere}drop");
        } else {
            let _ = writeln!(ipv6, "    ip6 daddr {ip} {elsewhere}drop");
        }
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
