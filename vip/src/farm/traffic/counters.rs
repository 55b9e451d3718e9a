//! Generates the rules that count requests and answers. They never change a packet's fate. This
//! module performs no I/O.

use super::super::plan::Plan;
use super::super::ports::PortRange;
use super::super::rules::LocalAddress;
use super::super::settings::{Protocol, Rule};
use super::super::share::Member;
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::IpAddr;

/// The hooks of the counting chains. `sent` follows the firewall and the reversal of DNAT.
/// `received` and `admitted` enclose the firewall's input chains, and precede IPVS.
const CHAINS: [(&str, &str); 3] = [
    ("sent", "postrouting priority 500"),
    ("received", "input priority -500"),
    ("admitted", "input priority 90"),
];

/// A kind of request for which a working server produces an answer, whatever its application does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exchange {
    /// A TCP SYN is answered by a SYN-ACK.
    Connect,
    /// TCP data is answered by any segment.
    Segment,
    /// A datagram that enters the firewall also leaves it. A reply is not required.
    Datagram,
    /// An ICMP "port unreachable" error counts as a request, and any reply as an answer.
    Refusal,
}

/// The pair of counters for one kind of request to one address and load-balancing rule.
#[derive(Clone, Copy, Debug)]
pub struct Comparison {
    pub exchange: Exchange,
    pub ip: IpAddr,
    pub ports: PortRange,
    address_index: usize,
    rule_index: usize,
}

impl Comparison {
    pub fn request_counter_name(&self) -> String {
        self.build_counter_name("requests")
    }

    pub fn answer_counter_name(&self) -> String {
        self.build_counter_name("answers")
    }

    /// Returns the name of the counter of datagrams that have passed the firewall.
    pub fn admitted_counter_name(&self) -> String {
        let datagrams = Comparison {
            exchange: Exchange::Datagram,
            ..*self
        };
        datagrams.answer_counter_name()
    }

    /// The name contains the ports instead of the rule's index, because counters outlive rules.
    fn build_counter_name(&self, prefix: &str) -> String {
        let exchange = match self.exchange {
            Exchange::Connect => "connect",
            Exchange::Segment => "segment",
            Exchange::Datagram => "datagram",
            Exchange::Refusal => "refusal",
        };
        let (first, last) = (self.ports.first(), self.ports.last());
        format!("{prefix}_{exchange}_a{}_{first}_{last}", self.address_index)
    }
}

/// Returns the name of the counter of connection requests that were forwarded to `member`.
pub fn build_forwarding_counter_name(member: Member) -> String {
    format!("forwarded_{member}")
}

/// Returns the comparisons for `rules` on each address whose interface exists.
pub fn list_comparisons(locals: &[LocalAddress], rules: &[Rule]) -> Vec<Comparison> {
    let mut comparisons = Vec::new();
    for (address_index, local) in locals.iter().enumerate() {
        if local.interface_index.is_none() {
            continue;
        }
        for (rule_index, rule) in rules.iter().enumerate() {
            let exchanges: &[Exchange] = match rule.protocol {
                Protocol::Tcp => &[Exchange::Connect, Exchange::Segment],
                Protocol::Udp if rule.ports.is_single() => &[Exchange::Datagram, Exchange::Refusal],
                // Most ports of a range are closed.
                Protocol::Udp => &[Exchange::Datagram],
            };
            comparisons.extend(exchanges.iter().map(|&exchange| Comparison {
                exchange,
                ip: local.ip,
                ports: rule.ports,
                address_index,
                rule_index,
            }));
        }
    }
    comparisons
}

/// Returns the commands that add the counters to the ruleset for `plan`, which they must follow in
/// the same script. Existing counters keep their values.
pub fn build_counter_rules(table: &str, locals: &[LocalAddress], plan: &Plan) -> String {
    let mut declarations = BTreeSet::new();
    let (mut counting, mut text) = (String::new(), String::new());
    let mut count = |family: &str, chain: &str, condition: &str, counter: &str| {
        declarations.insert(format!("add counter {family} {table} {counter}\n"));
        // The chains of the netdev table end with a verdict.
        let verb = if family == "netdev" { "insert" } else { "add" };
        let _ = writeln!(
            counting,
            "{verb} rule {family} {table} {chain} {condition} counter name \"{counter}\""
        );
    };
    let mut families = BTreeSet::new();
    for comparison in list_comparisons(locals, &plan.flows.list_rules()) {
        let (ip, ports) = (comparison.ip, comparison.ports);
        let family = if ip.is_ipv4() { "ip" } else { "ip6" };
        families.insert(family);
        let chain = format!("a{}r{}", comparison.address_index, comparison.rule_index);
        let requests = comparison.request_counter_name();
        let answers = comparison.answer_counter_name();
        let from = format!("{family} saddr {ip}");
        match comparison.exchange {
            Exchange::Connect => {
                count("netdev", &format!("{chain}_new"), "", &requests);
                // Most ports of a range are closed, so a reset is a valid answer there.
                let flags = if ports.is_single() {
                    "syn"
                } else {
                    "(syn | rst)"
                };
                let condition = format!("{from} tcp sport {ports} tcp flags & {flags} != 0");
                count(family, "sent", &condition, &answers);
                let condition = "tcp flags & (fin | syn | rst | ack) == syn";
                for member in plan.others.keys() {
                    let counter = build_forwarding_counter_name(*member);
                    count(
                        "netdev",
                        &format!("{chain}_to{member}"),
                        condition,
                        &counter,
                    );
                }
            }
            Exchange::Segment => {
                let condition = "tcp flags & (psh | syn | rst) == psh";
                count("netdev", &format!("{chain}_take"), condition, &requests);
                count(
                    family,
                    "sent",
                    &format!("{from} tcp sport {ports}"),
                    &answers,
                );
            }
            Exchange::Datagram => {
                let condition = format!("{family} daddr {ip} udp dport {ports}");
                count(family, "received", &condition, &requests);
                count(family, "admitted", &condition, &answers);
            }
            Exchange::Refusal => {
                // The offsets select the protocol and the destination port of the quoted packet.
                let (icmp, protocol_offset, port_offset) = match ip {
                    IpAddr::V4(_) => ("icmp", 136, 240),
                    IpAddr::V6(_) => ("icmpv6", 112, 400),
                };
                let condition = format!(
                    "{from} {icmp} type destination-unreachable {icmp} code port-unreachable \
                     @th,{protocol_offset},8 17 @th,{port_offset},16 {ports}"
                );
                count(family, "sent", &condition, &requests);
                count(
                    family,
                    "sent",
                    &format!("{from} udp sport {ports}"),
                    &answers,
                );
            }
        }
    }
    for family in families {
        for (chain, hook) in CHAINS {
            // Local checks of the virtual address say nothing about the clients.
            let interface = if chain == "sent" { "oif" } else { "iif" };
            let _ = writeln!(
                text,
                "add chain {family} {table} {chain} {{ type filter hook {hook}; }}\n\
                 add rule {family} {table} {chain} meta {interface}type loopback accept"
            );
        }
    }
    text.extend(declarations);
    text.push_str(&counting);
    text
}
