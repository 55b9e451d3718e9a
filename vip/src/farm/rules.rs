//! Generates the nftables ruleset of a farm. This module performs no I/O. "How a farm works" in
//! `docs/networking.md` describes the path of a packet.
//!
//! Invariants:
//! - All rules are in tables named after the module, so foreign rules are never touched.
//! - The text is applied as one transaction.
//! - Tracked connections survive a reload. There is one set for each server, address family and
//!   protocol, and it outlives every change of the rules.
//! - An unknown packet gets RST only in buckets where no other server can have its connection.
//!   While a server is absent, that is assumed only after a grace period (see `grace`).
//!
//! Pitfalls of nft that the generated text avoids:
//! - Dynamic maps with an IPv6 key make it abort (sets work).
//! - `{ }` without an element is a syntax error.
//! - The closing brace of a chain must be on its own line.
//! - `update` on a full set ends the rule, so it must be the last statement of the rule.
//! - Without an explicit hash seed, it chooses a random one.

mod fragments;
mod grace;
mod guard;
#[cfg(test)]
mod tests;

use super::heartbeat::Mac;
use super::limits::{self, BUCKETS};
use super::plan::Plan;
use super::settings::{Affinity, Protocol, Rule, Settings};
use super::share::{Member, Members};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::IpAddr;

/// A virtual address, resolved for this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalAddress {
    /// The virtual address.
    pub ip: IpAddr,
    /// The interface that carries it.
    pub interface: String,
    /// The index of that interface, or `None` while it does not exist.
    pub interface_index: Option<u32>,
    /// The MAC address of that interface.
    pub mac: Mac,
    /// The node's own address of the same family on that interface. It is the source of the node's
    /// ARP requests and neighbour solicitations.
    pub node_ip: IpAddr,
    /// The prefix length of the clients' subnet. It is 0 in a record that an older version wrote.
    #[serde(default)]
    pub prefix: u8,
    /// True if the farm adds the route to that subnet, because the node has no address in it.
    #[serde(skip)]
    pub needs_subnet_route: bool,
}

/// A ruleset and the names of its chains. The next ruleset must delete the chains that it no longer
/// uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ruleset {
    /// The input for `nft -f -`.
    pub text: String,
    /// The names of all chains in `text`.
    pub chains: BTreeSet<String>,
}

/// The nftables families in which a module has a table.
const FAMILIES: [&str; 4] = ["netdev", "arp", "ip6", "ip"];
/// The common prefix of all table names.
pub const TABLE_PREFIX: &str = "understudy_farm_";

/// The name of the set that holds the ARP lease, an expiring permission to answer address
/// resolution requests. Its elements are the protocols (ARP, IPv6) for which they may be answered.
const ARP_LEASE_SET: &str = "alive";

/// The major number of the packet priority (a traffic control class) that the rules assign to every
/// packet for a virtual address. The flush guard drops packets without it. Unlike the packet mark,
/// the priority of an incoming packet is not used by firewalls or policy routing.
pub(super) const FILTERED_PRIORITY: u16 = 0x7573;

/// Returns the table name for `module`. Letters and digits are unchanged; other bytes become `_`
/// and two hexadecimal digits.
pub fn table_name(module: &str) -> String {
    let mut name = TABLE_PREFIX.to_owned();
    for byte in module.bytes() {
        if byte.is_ascii_alphanumeric() {
            name.push(char::from(byte));
        } else {
            let _ = write!(name, "_{byte:02x}");
        }
    }
    name
}

/// Returns a script that removes all tables named `table`. It also succeeds if there are none.
pub fn build_removal_script(table: &str) -> String {
    FAMILIES
        .iter()
        .map(|family| format!("table {family} {table} {{\n}}\ndelete table {family} {table}\n"))
        .collect()
}

/// Returns the name of the chain that counts the packets for a virtual address before any other
/// chain can drop them.
pub(super) fn first_hook_chain_name(address_index: usize) -> String {
    format!("a{address_index}_first")
}

/// Returns a script that deletes the ingress hooks of a virtual address, if they exist. It must
/// precede a ruleset for another interface: depending on its version, the kernel would reject the
/// changed hook or attach it to both interfaces.
pub fn build_hook_removal_script(table: &str, address_index: usize) -> String {
    let chains = [
        format!("a{address_index}_in"),
        first_hook_chain_name(address_index),
    ];
    let remove = |chain: String| {
        format!(
            "table netdev {table} {{\n  chain {chain} {{\n  }}\n}}\n\
             delete chain netdev {table} {chain}\n"
        )
    };
    chains.map(remove).concat()
}

/// Returns a script that renews the ARP lease.
///
/// The kernel responds to ARP only while the daemon keeps renewing the lease, so a host whose
/// daemon has died cannot respond alongside its successor. The lease expires before a silent server
/// is declared lost.
pub fn build_arp_lease_renewal_script(settings: &Settings) -> String {
    let (table, timeout_ms) = (
        table_name(&settings.module),
        (settings.lost_after * 2 / 3).as_millis(),
    );
    format!(
        "flush set netdev {table} {ARP_LEASE_SET}\n\
         add element netdev {table} {ARP_LEASE_SET} {{ arp timeout {timeout_ms}ms, ip6 timeout \
         {timeout_ms}ms }}\n"
    )
}

/// Returns a script that fails if the rules have been removed. It empties the ARP lease set, which
/// changes nothing on a server that does not respond to ARP.
pub fn build_script_to_check_rules_are_loaded(settings: &Settings) -> String {
    format!(
        "flush set netdev {} {ARP_LEASE_SET}\n",
        table_name(&settings.module)
    )
}

/// Returns the rules for a server that has not joined the farm yet. They drop all distributed
/// traffic and all ARP requests for the virtual addresses.
pub fn build_drop_all_ruleset(settings: &Settings, locals: &[LocalAddress]) -> Ruleset {
    RulesetBuilder::new(settings, locals, None).finish(Members::NONE, &BTreeSet::new())
}

/// Returns the nftables rules for `plan`. The tracked connections of the `restarted` servers date
/// from before their restart and are flushed. `old_chains` are the chains that are currently
/// loaded.
pub fn build_ruleset(
    settings: &Settings,
    locals: &[LocalAddress],
    plan: &Plan,
    restarted: Members,
    old_chains: &BTreeSet<String>,
) -> Ruleset {
    // The rules in force come from the membership map, not from the local configuration.
    let settings = &Settings {
        rules: plan.flows.list_rules(),
        ..settings.clone()
    };
    RulesetBuilder::new(settings, locals, Some(plan)).finish(restarted, old_chains)
}

/// An IP address family.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Family {
    V4,
    V6,
}

impl Family {
    fn from_ip(ip: IpAddr) -> Family {
        if ip.is_ipv4() { Family::V4 } else { Family::V6 }
    }

    /// Returns the suffix used in set names.
    fn nft_set_suffix(self) -> char {
        if self == Family::V4 { '4' } else { '6' }
    }

    /// Returns the keyword used in rules.
    fn nft_keyword(self) -> &'static str {
        if self == Family::V4 { "ip" } else { "ip6" }
    }

    /// Returns the expression for the TTL or hop limit.
    fn hop_limit_field(self) -> &'static str {
        match self {
            Family::V4 => "ip ttl",
            Family::V6 => "ip6 hoplimit",
        }
    }
}

/// Builds the text of a ruleset.
struct RulesetBuilder<'a> {
    settings: &'a Settings,
    locals: &'a [LocalAddress],
    plan: Option<&'a Plan>,
    chains: BTreeSet<String>,
    body: String,
}

impl<'a> RulesetBuilder<'a> {
    fn new(
        settings: &'a Settings,
        locals: &'a [LocalAddress],
        plan: Option<&'a Plan>,
    ) -> RulesetBuilder<'a> {
        RulesetBuilder {
            settings,
            locals,
            plan,
            chains: BTreeSet::new(),
            body: String::new(),
        }
    }

    fn finish(mut self, restarted: Members, old_chains: &BTreeSet<String>) -> Ruleset {
        if self.plan.is_some() {
            let _ = writeln!(
                self.body,
                "  set {ARP_LEASE_SET} {{ type ether_type; flags timeout; }}"
            );
            self.add_grace_sets();
            self.add_flow_tracking_sets();
            self.add_flow_tracking_chains();
        }
        for address_index in 0..self.locals.len() {
            // nft rejects rules that name a missing interface.
            if self.locals[address_index].interface_index.is_some() {
                self.add_chains_for_virtual_ip(address_index);
            }
        }
        let table = table_name(&self.settings.module);
        let mut text = String::new();
        for family in FAMILIES {
            let _ = writeln!(
                text,
                "table {family} {table} {{\n}}\nflush table {family} {table}"
            );
        }
        for chain in old_chains.difference(&self.chains) {
            let _ = writeln!(text, "delete chain netdev {table} {chain}");
        }
        let _ = writeln!(text, "table netdev {table} {{\n{}}}", self.body);
        for set in restarted
            .iter()
            .flat_map(|member| self.flow_set_names(member))
            .chain(self.list_unpinned_udp_sets())
            .chain(self.find_grace_set_to_flush())
        {
            let _ = writeln!(text, "flush set netdev {table} {set}");
        }
        text.push_str(&self.build_source_rewrite_rules(&table));
        text.push_str(&guard::build_guard_rules(
            &table,
            &self.settings.addresses,
            self.locals,
        ));
        if self.plan.is_some_and(|plan| plan.answers_arp) {
            text.push_str(&build_arp_lease_renewal_script(self.settings));
        }
        Ruleset {
            text,
            chains: self.chains,
        }
    }

    /// Appends a chain to the netdev table. A chain must be written before any chain that jumps to
    /// it.
    fn add_chain(&mut self, name: &str, lines: &[String]) {
        self.chains.insert(name.to_owned());
        let _ = writeln!(self.body, "  chain {name} {{");
        for line in lines {
            let _ = writeln!(self.body, "    {line}");
        }
        self.body.push_str("  }\n");
    }

    /// Returns the rules that replace the virtual address as the source of this node's ARP requests
    /// and neighbour solicitations. A neighbour that saw it as the source would send all traffic to
    /// this server.
    fn build_source_rewrite_rules(&self, table: &str) -> String {
        let mut text = String::new();
        for family in [Family::V4, Family::V6] {
            let mut lines = String::new();
            for local in self
                .locals
                .iter()
                .filter(|local| Family::from_ip(local.ip) == family)
            {
                let (interface, ip, node_ip) = (&local.interface, local.ip, local.node_ip);
                if family == Family::V4 && local.needs_subnet_route {
                    // A client may ignore a sender to which it has no route, as Linux does with
                    // `rp_filter`. Every host responds to a request without a sender (RFC 5227).
                    let _ = writeln!(
                        lines,
                        "    oifname \"{interface}\" arp operation request arp daddr ip {ip}/{} \
                         arp saddr ip {{ {ip}, {node_ip} }} arp saddr ip set 0.0.0.0",
                        local.prefix
                    );
                }
                let _ = match family {
                    Family::V4 => {
                        // Unlike IPv6, IPv4 uses the address as a source on every interface.
                        writeln!(
                            lines,
                            "    arp operation request arp saddr ip {ip} arp saddr ip set {node_ip}"
                        )
                    }
                    Family::V6 => {
                        writeln!(
                            lines,
                            "    oifname \"{interface}\" icmpv6 type nd-neighbor-solicit ip6 \
                             saddr {ip} ip6 saddr set {node_ip}"
                        )
                    }
                };
            }
            if !lines.is_empty() {
                let kind = if family == Family::V4 { "arp" } else { "ip6" };
                let _ = writeln!(
                    text,
                    "table {kind} {table} {{\n  chain out {{\n    type filter hook output \
                     priority 0; policy accept;\n\
                     {lines}  }}\n\
                     }}"
                );
            }
        }
        text
    }

    /// Returns the IP address families that have a virtual address.
    fn used_address_families(&self) -> BTreeSet<Family> {
        self.locals
            .iter()
            .map(|local| Family::from_ip(local.ip))
            .collect()
    }

    /// Returns the protocols whose flows are tracked: TCP, and UDP if it has a load-balancing rule.
    fn used_protocols(&self) -> BTreeSet<Protocol> {
        self.settings
            .rules
            .iter()
            .map(|rule| rule.protocol)
            .chain([Protocol::Tcp])
            .collect()
    }

    /// Returns the servers to which packets may be forwarded: all live servers.
    fn list_forwarding_targets(&self) -> Vec<Member> {
        let Some(plan) = self.plan else {
            return Vec::new();
        };
        let mut targets: Vec<Member> = plan
            .others
            .keys()
            .copied()
            .chain([plan.local_member])
            .collect();
        targets.sort_unstable();
        targets
    }
}

pub(super) fn format_mac(mac: Mac) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

impl RulesetBuilder<'_> {
    /// Returns the numbers for which sets are declared: one for each configured server, and those
    /// of the servers in the plan, which may be higher after a change of the configuration.
    fn list_servers_with_sets(&self) -> Vec<Member> {
        let planned = self
            .plan
            .iter()
            .flat_map(|plan| plan.joined.keys().copied().chain([plan.local_member]));
        let servers = self.settings.all_members().union(planned.collect());
        servers.iter().collect()
    }

    /// Appends the connection-tracking sets. They are never removed while the table exists.
    fn add_flow_tracking_sets(&mut self) {
        let servers = self.list_servers_with_sets();
        for family in self.used_address_families() {
            for protocol in self.used_protocols() {
                let timeout = match protocol {
                    Protocol::Tcp => limits::TCP_FLOW_TIMEOUT,
                    Protocol::Udp => limits::UDP_FLOW_TIMEOUT,
                };
                let kind = if family == Family::V4 {
                    "ipv4_addr"
                } else {
                    "ipv6_addr"
                };
                let set = format!(
                    "type {kind} . {kind} . inet_service . inet_service; flags dynamic,timeout"
                );
                for member in &servers {
                    self.add_set(
                        &flow_set_name(family, protocol, *member),
                        &format!("{set}; timeout {timeout}; size {}", limits::MAX_FLOWS),
                    );
                }
                if protocol == Protocol::Tcp {
                    self.add_set(
                        &closing_flows_set_name(family),
                        &format!(
                            "{set}; timeout {}; size {}",
                            limits::TCP_CLOSING_TIMEOUT,
                            limits::MAX_FLOWS
                        ),
                    );
                }
            }
            self.add_udp_client_sets(family);
            let packet = format!(
                "typeof {}; flags dynamic,timeout",
                fragment_key_expression(family)
            );
            for member in &servers {
                self.add_set(
                    &fragment_set_name(family, *member),
                    &format!(
                        "{packet}; timeout {}; size {}",
                        limits::FRAGMENT_TIMEOUT,
                        limits::MAX_FRAGMENTED_PACKETS
                    ),
                );
            }
        }
    }

    /// Returns the names of the sets that track the connections of `member`.
    fn flow_set_names(&self, member: Member) -> Vec<String> {
        let protocols = self.used_protocols();
        let sets_of_family = |family| {
            protocols
                .iter()
                .map(move |protocol| flow_set_name(family, *protocol, member))
        };
        self.used_address_families()
            .into_iter()
            .flat_map(sets_of_family)
            .collect()
    }

    /// Returns the sets of the servers whose UDP flows have moved. They are flushed, so that the
    /// flows do not move a second time when the server is serving again.
    fn list_unpinned_udp_sets(&self) -> Vec<String> {
        let servers = match self.plan {
            Some(plan) if self.used_protocols().contains(&Protocol::Udp) => {
                plan.flows.unpinned_servers(Protocol::Udp)
            }
            _ => Members::NONE,
        };
        let mut sets = Vec::new();
        for family in self.used_address_families() {
            for member in servers.iter() {
                sets.push(flow_set_name(family, Protocol::Udp, member));
                sets.extend(self.find_udp_client_set(family, member));
            }
        }
        sets
    }

    fn add_set(&mut self, name: &str, definition: &str) {
        let _ = writeln!(self.body, "  set {name} {{ {definition}; }}");
    }

    /// Appends the chains that record which server has a connection and then return.
    fn add_flow_tracking_chains(&mut self) {
        for family in self.used_address_families() {
            for protocol in self.used_protocols() {
                for member in self.list_forwarding_targets() {
                    self.add_flow_tracking_chain(family, protocol, member);
                }
            }
        }
    }

    fn add_flow_tracking_chain(&mut self, family: Family, protocol: Protocol, member: Member) {
        let (set, key) = (
            flow_set_name(family, protocol, member),
            flow_key_expression(family, protocol),
        );
        let mut lines = Vec::new();
        if protocol == Protocol::Tcp {
            // SYN, FIN and RST packets get a short timeout, so that short connections do not fill
            // the set. The last packets of a closing connection do not restore the long timeout.
            let closing = closing_flows_set_name(family);
            let edge = format!("{}_edge", tracking_chain_name(family, protocol, member));
            self.add_chain(
                &edge,
                &[
                    format!("tcp flags & (fin | rst) != 0 update @{closing} {{ {key} }}"),
                    format!(
                        "update @{set} {{ {key} timeout {} }}",
                        limits::TCP_TRANSIENT_TIMEOUT
                    ),
                ],
            );
            lines.push(format!("tcp flags & (fin | syn | rst) != 0 goto {edge}"));
            lines.push(format!("{key} @{closing} return"));
        }
        lines.push(format!("update @{set} {{ {key} }}"));
        if protocol == Protocol::Udp {
            lines.extend(self.build_udp_client_tracking_rules(family, member));
        }
        self.add_chain(&tracking_chain_name(family, protocol, member), &lines);
    }
}

/// Returns the name of the set that tracks the connections of `member`.
fn flow_set_name(family: Family, protocol: Protocol, member: Member) -> String {
    format!("{}{}_{member}", protocol.name(), family.nft_set_suffix())
}

/// Returns the name of the set that tracks the TCP connections of `member` on the address `ip`.
pub(super) fn tcp_flow_set_name(ip: IpAddr, member: Member) -> String {
    flow_set_name(Family::from_ip(ip), Protocol::Tcp, member)
}

/// Returns the name of the chain that adds connections to the tracking set of `member`.
fn tracking_chain_name(family: Family, protocol: Protocol, member: Member) -> String {
    format!("note_{}", flow_set_name(family, protocol, member))
}

fn closing_flows_set_name(family: Family) -> String {
    format!("closing{}", family.nft_set_suffix())
}

/// Returns the name of the set of fragmented packets whose later fragments go to `member`.
fn fragment_set_name(family: Family, member: Member) -> String {
    format!("frag{}_{member}", family.nft_set_suffix())
}

/// Returns the expression that identifies a connection.
fn flow_key_expression(family: Family, protocol: Protocol) -> String {
    let (family, protocol) = (family.nft_keyword(), protocol.name());
    format!("{family} saddr . {family} daddr . {protocol} sport . {protocol} dport")
}

/// Returns the expression that identifies a fragmented packet.
fn fragment_key_expression(family: Family) -> &'static str {
    match family {
        Family::V4 => "ip saddr . ip daddr . ip id . ip protocol",
        Family::V6 => "ip6 saddr . ip6 daddr . frag id",
    }
}

// The chains of one virtual address. Their names begin with `a` and the index of the address.
//
// Every server distributes the client traffic that reaches it, even if it does not respond to ARP,
// so that clients with a stale ARP entry are served too. A frame from another live server has
// already been distributed and is never forwarded again, which prevents loops.

/// The hop limit that identifies a packet that was sent to every server that might have its
/// connection. Such a copy never causes a reset, even if the receiver's rules are outdated and list
/// no other owner. Clients start at 64, 128 or 255, so their packets do not arrive with this value.
const COPY_HOP_LIMIT: u8 = 200;

pub(super) const IS_SYN: &str = "tcp flags & (fin | syn | rst | ack) == syn";

impl RulesetBuilder<'_> {
    fn add_chains_for_virtual_ip(&mut self, address_index: usize) {
        let local = self.locals[address_index].clone();
        let family = Family::from_ip(local.ip);
        let mut lines = Vec::from_iter(self.build_grace_start_rule());
        if let Some(plan) = self.plan {
            self.add_forwarding_chains(address_index, &local, plan);
            for (rule_index, rule) in self.settings.rules.iter().enumerate() {
                let plan = &plan.adjust_for_rule(rule);
                self.add_chains_for_load_balancing_rule(address_index, rule_index, rule, plan);
            }
            lines.push(format!(
                "{} goto a{address_index}_later",
                later_fragment_match_expression(family)
            ));
            lines.extend(self.add_icmp_error_chain(address_index, &local, plan));
        }
        for (rule_index, rule) in self.settings.rules.iter().enumerate() {
            let verdict = if self.plan.is_some() {
                format!("goto a{address_index}r{rule_index}")
            } else {
                "drop".to_owned()
            };
            lines.push(format!(
                "{} dport {} {verdict}",
                rule.protocol.name(),
                rule.ports
            ));
        }
        if let Some(plan) = self.plan {
            // A copy may be for a rule that this server has not loaded, and must not cause a reset.
            lines.push(format!(
                "{} {COPY_HOP_LIMIT} {} != @{} drop",
                family.hop_limit_field(),
                flow_key_expression(family, Protocol::Tcp),
                flow_set_name(family, Protocol::Tcp, plan.local_member)
            ));
            // Track the connections to other ports too, so that they survive a new rule.
            let chain = tracking_chain_name(family, Protocol::Tcp, plan.local_member);
            lines.push(format!("meta l4proto tcp jump {chain}"));
        }
        lines.extend(self.build_local_first_fragment_rule(family));
        self.add_chain(&format!("a{address_index}"), &lines);
        self.add_ingress_hook(address_index, &local);
    }

    /// Appends the ingress hook. It handles ARP and neighbour discovery first, then frames for this
    /// host that are addressed to the virtual address.
    fn add_ingress_hook(&mut self, address_index: usize, local: &LocalAddress) {
        let mut lines = vec![format!(
            "type filter hook ingress device \"{}\" priority -500; policy accept;",
            local.interface
        )];
        let [request, announcement] = address_resolution_match_expressions(local.ip);
        if self.plan.is_some_and(|plan| plan.answers_arp) {
            lines.push(format!("{request} meta protocol != @{ARP_LEASE_SET} drop"));
            lines.push(format!(
                "{request} meta priority set {FILTERED_PRIORITY:x}:0"
            ));
        } else {
            lines.extend([format!("{request} drop"), format!("{announcement} drop")]);
        }
        lines.push(format!(
            "{} daddr {} meta priority set {FILTERED_PRIORITY:x}:0",
            Family::from_ip(local.ip).nft_keyword(),
            local.ip
        ));
        lines.push("meta pkttype != host accept".to_owned());
        lines.push(format!(
            "{} daddr {} goto a{address_index}",
            Family::from_ip(local.ip).nft_keyword(),
            local.ip
        ));
        self.add_chain(&format!("a{address_index}_in"), &lines);
    }

    /// Appends a forwarding chain for each other server, and a chain for later fragments, which
    /// have no ports.
    fn add_forwarding_chains(&mut self, address_index: usize, local: &LocalAddress, plan: &Plan) {
        let family = Family::from_ip(local.ip);
        for (member, macs) in &plan.others {
            let Some(to) = macs.get(address_index) else {
                continue;
            };
            let first = format!(
                "{} update @{} {{ {} }}",
                first_fragment_match_expression(family),
                fragment_set_name(family, *member),
                fragment_key_expression(family)
            );
            let send = format!(
                "ether daddr set {} ether saddr set {} fwd to \"{}\"",
                format_mac(*to),
                format_mac(local.mac),
                local.interface
            );
            self.add_chain(&format!("a{address_index}_to{member}"), &[first, send]);
        }
        let mut lines: Vec<String> = forwarded_frames_match_expression(address_index, plan)
            .map(|from| format!("{from} accept"))
            .into_iter()
            .collect();
        for member in plan.others.keys() {
            lines.push(format!(
                "{} @{} goto a{address_index}_to{member}",
                fragment_key_expression(family),
                fragment_set_name(family, *member)
            ));
        }
        lines.extend(self.add_early_fragment_chains(address_index, local, plan));
        lines.push("accept".to_owned());
        self.add_chain(&format!("a{address_index}_later"), &lines);
    }

    /// Appends the chain for ICMP errors such as "packet too big", and returns the rule that jumps
    /// to it. These messages identify their connection only in the payload, so every server gets a
    /// copy, and the kernel that has the connection acts on it.
    fn add_icmp_error_chain(
        &mut self,
        address_index: usize,
        local: &LocalAddress,
        plan: &Plan,
    ) -> Option<String> {
        let from = forwarded_frames_match_expression(address_index, plan)?;
        let mut lines = vec![
            format!("{from} accept"),
            "limit rate over 1000/second burst 1000 packets accept".to_owned(),
        ];
        for member in plan.others.keys() {
            lines.push(build_rule_to_duplicate_frame_to_server(
                address_index,
                *member,
                local,
                plan,
            ));
        }
        lines.push(format!("ether daddr set {} accept", format_mac(local.mac)));
        let name = format!("a{address_index}_errors");
        self.add_chain(&name, &lines);
        Some(match local.ip {
            IpAddr::V4(_) => format!("icmp type destination-unreachable goto {name}"),
            IpAddr::V6(_) => {
                format!("icmpv6 type {{ destination-unreachable, packet-too-big }} goto {name}")
            }
        })
    }

    /// Appends the chains of one load-balancing rule.
    fn add_chains_for_load_balancing_rule(
        &mut self,
        address_index: usize,
        rule_index: usize,
        rule: &Rule,
        plan: &Plan,
    ) {
        let local = self.locals[address_index].clone();
        let family = Family::from_ip(local.ip);
        let name = format!("a{address_index}r{rule_index}");
        let hash = build_hash_expression(family, rule, self.settings.hash_seed());
        self.add_local_delivery_chains(&name, family, rule, plan, &hash);
        let me = plan.local_member;
        for member in plan.others.keys() {
            let forward = format!("goto a{address_index}_to{member}");
            let track = tracking_chain_name(family, rule.protocol, *member);
            // A pin to the wrong server would outlast the merge.
            let mut lines = Vec::from_iter(self.build_grace_rule(rule.protocol, &forward));
            lines.extend([format!("jump {track}"), forward]);
            self.add_chain(&format!("{name}_to{member}"), &lines);
        }
        let verdict_for = |member: Member| {
            if member == me {
                format!("goto {name}_here")
            } else {
                format!("goto {name}_to{member}")
            }
        };
        let mut contested_chains: BTreeMap<(Option<Member>, Members), String> = BTreeMap::new();
        let mut branches = Vec::new();
        for range in &plan.ranges {
            let verdict = match range.owner {
                Some(owner) if range.previous.is_empty() => verdict_for(owner),
                _ => {
                    let next = contested_chains.len();
                    let chain = contested_chains
                        .entry((range.owner, range.previous))
                        .or_insert_with(|| format!("{name}_either{next}"));
                    format!("goto {chain}")
                }
            };
            branches.push((range.from, range.to, verdict));
        }
        for ((owner, previous), chain) in &contested_chains {
            let lines = build_rules_for_reassigned_clients(
                address_index,
                rule.protocol,
                family,
                *owner,
                *previous,
                plan,
                &local,
                &verdict_for,
            );
            self.add_chain(chain, &lines);
        }
        // The forwarding server has pinned a UDP flow to this one, and each datagram renews that
        // pin. If this server required a pin of its own, which it may have lost or never made, it
        // would drop the flow for as long as the client sends. Unlike a TCP segment, a datagram is
        // forwarded to only one server, so accepting it is safe.
        let accepts_all_forwarded = rule.protocol == Protocol::Udp
            && !plan.flows.unpinned_servers(Protocol::Udp).contains(me);
        let suffix = if accepts_all_forwarded {
            "take"
        } else {
            "here"
        };
        let mut lines: Vec<String> = forwarded_frames_match_expression(address_index, plan)
            .map(|from| format!("{from} goto {name}_{suffix}"))
            .into_iter()
            .collect();
        lines.extend(build_bucket_verdict_map(&hash, &branches));
        lines.push("drop".to_owned());
        self.add_chain(&name, &lines);
    }

    /// Appends the chains for packets that were assigned to this server.
    fn add_local_delivery_chains(
        &mut self,
        name: &str,
        family: Family,
        rule: &Rule,
        plan: &Plan,
        hash: &str,
    ) {
        let (protocol, me) = (rule.protocol, plan.local_member);
        let accept_chain = format!("{name}_take");
        self.add_chain(
            &accept_chain,
            &[
                format!("jump {}", tracking_chain_name(family, protocol, me)),
                "accept".to_owned(),
            ],
        );
        let accepting: Vec<_> = plan
            .accepting
            .iter()
            .map(|(from, to)| (*from, *to, format!("goto {accept_chain}")))
            .collect();
        let mut new_connection_rules: Vec<String> = build_bucket_verdict_map(hash, &accepting)
            .into_iter()
            .collect();
        new_connection_rules.push("drop".to_owned());
        let established_rule = format!(
            "{} @{} goto {accept_chain}",
            flow_key_expression(family, protocol),
            flow_set_name(family, protocol, me)
        );
        let mut lines = Vec::new();
        match protocol {
            Protocol::Tcp => {
                self.add_chain(&format!("{name}_new"), &new_connection_rules);
                lines.push(format!("{IS_SYN} goto {name}_new"));
                lines.push(established_rule);
                lines.push(format!(
                    "{} {COPY_HOP_LIMIT} drop",
                    family.hop_limit_field()
                ));
                lines.extend(self.build_grace_rule(protocol, "drop"));
                // Pass a packet of an untracked connection to the kernel only in buckets where no
                // other server can have its connection; a reset is correct there. This must be an
                // allow list: with a deny list, a lookup that finds nothing during a rule change
                // would cause a wrong RST.
                let uncontested: Vec<_> = find_hash_ranges_without_previous_owners(plan)
                    .into_iter()
                    .map(|(from, to)| (from, to, format!("goto {accept_chain}")))
                    .collect();
                lines.extend(build_bucket_verdict_map(hash, &uncontested));
                lines.push("drop".to_owned());
            }
            Protocol::Udp => {
                lines.push(established_rule);
                lines.extend(new_connection_rules);
            }
        }
        self.add_chain(&format!("{name}_here"), &lines);
    }
}

/// Returns the inclusive ranges of client hash buckets in which no other server can have old
/// connections.
fn find_hash_ranges_without_previous_owners(plan: &Plan) -> Vec<(u32, u32)> {
    let (mut uncontested, mut next) = (Vec::new(), 0);
    for range in plan
        .ranges
        .iter()
        .filter(|range| !range.previous.is_empty())
    {
        uncontested.extend((range.from > next).then(|| (next, range.from - 1)));
        next = range.to + 1;
    }
    uncontested.extend((next < BUCKETS).then_some((next, BUCKETS - 1)));
    uncontested
}

/// Returns the rules for a client hash bucket that other servers owned before. Known connections
/// stay on their server, and new ones go to the current owner. A packet of a connection that this
/// server has not seen before goes to every server that might have it.
#[expect(
    clippy::too_many_arguments,
    reason = "the arguments together identify one chain"
)]
fn build_rules_for_reassigned_clients(
    address_index: usize,
    protocol: Protocol,
    family: Family,
    owner: Option<Member>,
    previous: Members,
    plan: &Plan,
    local: &LocalAddress,
    verdict_for: &dyn Fn(Member) -> String,
) -> Vec<String> {
    let candidates = owner.map_or(previous, |owner| previous.with(owner));
    let new_verdict = owner.map_or("drop".to_owned(), verdict_for);
    let mut lines = Vec::new();
    if protocol == Protocol::Tcp {
        // A client may reuse its port, so forget any earlier connection with this key on another
        // server.
        for member in owner
            .map_or(candidates, |owner| candidates.without(owner))
            .iter()
        {
            lines.push(format!(
                "{IS_SYN} delete @{} {{ {} }}",
                flow_set_name(family, protocol, member),
                flow_key_expression(family, protocol)
            ));
        }
        lines.push(format!("{IS_SYN} {new_verdict}"));
    }
    for member in candidates.iter() {
        lines.push(format!(
            "{} @{} {}",
            flow_key_expression(family, protocol),
            flow_set_name(family, protocol, member),
            verdict_for(member)
        ));
    }
    if protocol == Protocol::Udp {
        lines.push(new_verdict);
        return lines;
    }
    let others: Vec<Member> = candidates.without(plan.local_member).iter().collect();
    if let Some((last, rest)) = others.split_last() {
        lines.push(format!("{} set {COPY_HOP_LIMIT}", family.hop_limit_field()));
        lines.extend(rest.iter().map(|member| {
            build_rule_to_duplicate_frame_to_server(address_index, *member, local, plan)
        }));
        lines.push(format!("goto a{address_index}_to{last}"));
    } else {
        lines.push("drop".to_owned());
    }
    lines
}

/// Returns a rule that sends a copy of the frame to `member`.
fn build_rule_to_duplicate_frame_to_server(
    address_index: usize,
    member: Member,
    local: &LocalAddress,
    plan: &Plan,
) -> String {
    let to = plan
        .others
        .get(&member)
        .and_then(|macs| macs.get(address_index))
        .copied()
        .unwrap_or(local.mac);
    format!(
        "ether daddr set {} ether saddr set {} dup to \"{}\"",
        format_mac(to),
        format_mac(local.mac),
        local.interface
    )
}

/// Returns a match for frames forwarded by another live server, or `None` if there is no other
/// server.
fn forwarded_frames_match_expression(address_index: usize, plan: &Plan) -> Option<String> {
    let macs: Vec<String> = plan
        .others
        .values()
        .filter_map(|macs| macs.get(address_index))
        .map(|address| format_mac(*address))
        .collect();
    (!macs.is_empty()).then(|| format!("ether saddr {{ {} }}", macs.join(", ")))
}

/// Returns a rule that selects an nftables verdict by the client's hash bucket, or `None` if
/// `branches` is empty. Adjacent ranges with the same verdict are merged.
fn build_bucket_verdict_map(hash: &str, branches: &[(u32, u32, String)]) -> Option<String> {
    let mut joined: Vec<(u32, u32, &str)> = Vec::new();
    for (from, to, verdict) in branches {
        match joined.last_mut() {
            Some(last) if last.1 + 1 == *from && last.2 == verdict => last.1 = *to,
            _ => joined.push((*from, *to, verdict)),
        }
    }
    let range = |from: u32, to: u32| {
        if from == to {
            from.to_string()
        } else {
            format!("{from}-{to}")
        }
    };
    let elements: Vec<String> = joined
        .iter()
        .map(|(from, to, verdict)| format!("{} : {verdict}", range(*from, *to)))
        .collect();
    (!elements.is_empty()).then(|| format!("{hash} vmap {{ {} }}", elements.join(", ")))
}

fn build_hash_expression(family: Family, rule: &Rule, seed: u32) -> String {
    let port = match rule.affinity {
        Affinity::ClientIp => String::new(),
        Affinity::ClientPort => format!(" . {} sport", rule.protocol.name()),
    };
    format!(
        "jhash {} saddr{port} mod {BUCKETS} seed 0x{seed:08x}",
        family.nft_keyword()
    )
}

/// Returns matches for address resolution requests for `ip` and for announcements of it by other
/// hosts. Only the server that responds to ARP may receive them.
fn address_resolution_match_expressions(ip: IpAddr) -> [String; 2] {
    match ip {
        IpAddr::V4(ip) => [
            format!("arp operation request arp daddr ip {ip}"),
            format!("arp saddr ip {ip}"),
        ],
        IpAddr::V6(ip) => {
            // Match the target address field of neighbour solicitations and advertisements. nft has
            // no keyword for this field.
            let target = format!("@th,64,128 0x{:032x}", u128::from(ip));
            [
                format!("icmpv6 type nd-neighbor-solicit {target}"),
                format!("icmpv6 type nd-neighbor-advert {target}"),
            ]
        }
    }
}

fn first_fragment_match_expression(family: Family) -> &'static str {
    match family {
        Family::V4 => "ip frag-off & 0x3fff == 0x2000",
        Family::V6 => "frag more-fragments 1 frag frag-off 0",
    }
}

/// Returns a match for the fragments without ports in the address family of `ip`.
pub(super) fn later_fragment_match_expression_for(ip: IpAddr) -> &'static str {
    later_fragment_match_expression(Family::from_ip(ip))
}

fn later_fragment_match_expression(family: Family) -> &'static str {
    match family {
        Family::V4 => "ip frag-off & 0x1fff != 0",
        Family::V6 => "frag frag-off != 0",
    }
}
