//! Generates the rules that count requests and answers. They never change a packet's fate. This
//! module performs no I/O.
//!
//! The rules must not use `ct` expressions, because loading one enables connection tracking for all
//! traffic of the host.

use super::super::limits;
use super::super::plan::Plan;
use super::super::ports::PortRange;
use super::super::rules::{
    FILTERED_PRIORITY, IS_SYN, LocalAddress, first_hook_chain_name,
    later_fragment_match_expression_for,
};
use super::super::settings::{Protocol, Rule, hash_bytes};
use super::super::share::Member;
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::IpAddr;

/// A counting chain of the `ip` or `ip6` table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Chain {
    /// Directly after the rules that close the address on other interfaces.
    Entered,
    /// After DNAT.
    Translated,
    /// After the firewall's input chains.
    Delivered,
    /// After the firewall's forward chains.
    Routed,
    /// After the firewall and the reversal of DNAT.
    Sent,
}

impl Chain {
    fn name_and_hook(self) -> (&'static str, &'static str) {
        match self {
            Chain::Entered => ("entered", "prerouting priority -499"),
            Chain::Translated => ("translated", "prerouting priority 500"),
            Chain::Delivered => ("delivered", "input priority 500"),
            Chain::Routed => ("routed", "forward priority 500"),
            Chain::Sent => ("sent", "postrouting priority 500"),
        }
    }
}

/// A kind of packet that a working server answers, whatever its application does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestKind {
    /// A TCP SYN, which is answered by a SYN-ACK.
    Connect,
    /// TCP data, which is answered by any segment.
    Segment,
    /// A UDP datagram. It counts as answered when it has passed the firewall.
    Datagram,
}

/// A point at which packets are counted, in the order in which a request passes them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The request has arrived on the interface, before any other nftables chain.
    Arrived,
    /// It has reached the farm's rules.
    Filtered,
    /// The rules have forwarded it to another server.
    Forwarded(Member),
    /// The rules have accepted it for this server.
    Accepted,
    /// A datagram has entered the IP stack.
    Entered,
    /// See [`RequestKind`].
    Answered,
    /// An ICMP error has reported that a datagram has no receiver.
    Refused,
    /// The application has sent a datagram.
    Replied,
}

/// The requests of one kind to one address and load-balancing rule.
#[derive(Clone, Copy, Debug)]
pub struct RequestClass {
    pub kind: RequestKind,
    pub ip: IpAddr,
    pub ports: PortRange,
    address_index: usize,
    rule_index: usize,
}

impl RequestClass {
    /// Returns the number that identifies the class in heartbeats (see `docs/internals/wire.md`).
    pub fn id(&self) -> u16 {
        let rule = self.address_index * limits::MAX_RULES + self.rule_index;
        (rule * 2) as u16 + u16::from(self.kind == RequestKind::Segment)
    }

    /// The name contains the ports instead of the rule's index, because counters outlive rules.
    pub fn counter_name(&self, stage: Stage) -> String {
        let stage = match stage {
            Stage::Arrived => "arrived",
            Stage::Filtered => "filtered",
            Stage::Forwarded(member) => &format!("forwarded{member}"),
            Stage::Accepted => "accepted",
            Stage::Entered => "entered",
            Stage::Answered => "answered",
            Stage::Refused => "refused",
            Stage::Replied => "replied",
        };
        self.build_object_name(stage)
    }

    fn build_object_name(&self, prefix: &str) -> String {
        let kind = match self.kind {
            RequestKind::Connect => "connect",
            RequestKind::Segment => "segment",
            RequestKind::Datagram => "datagram",
        };
        let (first, last) = (self.ports.first(), self.ports.last());
        format!("{prefix}_{kind}_a{}_{first}_{last}", self.address_index)
    }

    fn family(&self) -> &'static str {
        if self.ip.is_ipv4() { "ip" } else { "ip6" }
    }

    /// Returns the packet priority that identifies a datagram after DNAT. It is a hash, because all
    /// farms of the host share these values. A collision can hide a fault, but cannot cause one.
    fn build_tag(&self) -> String {
        let hash = hash_bytes(format!("{} {}", self.ip, self.ports).as_bytes());
        // All other packets for a virtual address have the minor number 0. The lowest four bits
        // stay 0, because they select the transmit queue of a datagram that is routed onwards.
        let minor = (hash as u16 & 0xfff0).max(0x10);
        format!("{FILTERED_PRIORITY:x}:{minor:x}")
    }
}

/// Returns the classes for `rules` on each address whose interface exists.
pub fn list_request_classes(locals: &[LocalAddress], rules: &[Rule]) -> Vec<RequestClass> {
    let mut classes = Vec::new();
    for (address_index, local) in locals.iter().enumerate() {
        if local.interface_index.is_none() {
            continue;
        }
        for (rule_index, rule) in rules.iter().enumerate() {
            let kinds: &[RequestKind] = match rule.protocol {
                Protocol::Tcp => &[RequestKind::Connect, RequestKind::Segment],
                Protocol::Udp => &[RequestKind::Datagram],
            };
            classes.extend(kinds.iter().map(|&kind| RequestClass {
                kind,
                ip: local.ip,
                ports: rule.ports,
                address_index,
                rule_index,
            }));
        }
    }
    classes
}

/// Returns the commands that add the counters to the ruleset for `plan`, which must not have them
/// yet. Existing counters keep their values.
pub fn build_counter_rules(table: &str, locals: &[LocalAddress], plan: &Plan) -> String {
    let mut script = CounterScript {
        table,
        chains: BTreeSet::new(),
        objects: BTreeSet::new(),
        rules: String::new(),
    };
    // A removed rule may overlap one in force, and would replace the tag of its datagrams.
    for class in list_request_classes(locals, &plan.flows.list_rules_in_force()) {
        script.declare_first_hook(&class, &locals[class.address_index].interface);
        script.count_requests(&class, plan);
        script.count_answers(&class);
    }
    let declarations = script.chains.into_iter().chain(script.objects);
    declarations.chain([script.rules]).collect()
}

/// The parts of the script that adds the counters.
struct CounterScript<'a> {
    table: &'a str,
    /// The commands that create each chain, with its first rules.
    chains: BTreeSet<String>,
    /// The commands that create each counter and set.
    objects: BTreeSet<String>,
    rules: String,
}

impl CounterScript<'_> {
    fn declare_first_hook(&mut self, class: &RequestClass, interface: &str) {
        let (table, family, ip) = (self.table, class.family(), class.ip);
        let chain = first_hook_chain_name(class.address_index);
        // Some kernels match the data of a later fragment as if it were a port.
        let is_later_fragment = later_fragment_match_expression_for(ip);
        self.chains.insert(format!(
            "add chain netdev {table} {chain} {{ type filter hook ingress device \"{interface}\" \
             priority {}; }}\n\
             add rule netdev {table} {chain} {family} daddr != {ip} accept\n\
             add rule netdev {table} {chain} {is_later_fragment} accept\n",
            i32::MIN
        ));
    }

    /// Declares a counter in the table of `family`, and returns the statement that increments it.
    fn declare_counter(&mut self, family: &str, class: &RequestClass, stage: Stage) -> String {
        let (table, name) = (self.table, class.counter_name(stage));
        self.objects
            .insert(format!("add counter {family} {table} {name}\n"));
        format!("counter name \"{name}\"")
    }

    /// Appends a rule to a chain of the `ip` or `ip6` table. Only chains with such a rule are
    /// created, because each hook slows down all traffic of the host.
    fn add_rule(&mut self, class: &RequestClass, chain: Chain, rule: &str) {
        let (family, table) = (class.family(), self.table);
        // Local checks of the virtual address say nothing about the clients.
        let interface = if chain == Chain::Sent { "oif" } else { "iif" };
        let (chain, hook) = chain.name_and_hook();
        self.chains.insert(format!(
            "add chain {family} {table} {chain} {{ type filter hook {hook}; }}\n\
             add rule {family} {table} {chain} meta {interface}type loopback accept\n"
        ));
        let _ = writeln!(self.rules, "add rule {family} {table} {chain} {rule}");
    }

    /// Counts the packets that match `condition` in a chain of the `ip` or `ip6` table.
    fn count(&mut self, class: &RequestClass, stage: Stage, chain: Chain, condition: &str) {
        let counter = self.declare_counter(class.family(), class, stage);
        self.add_rule(class, chain, &format!("{condition} {counter}"));
    }

    /// Counts the requests in the `netdev` table.
    fn count_requests(&mut self, class: &RequestClass, plan: &Plan) {
        let (table, family, ip, ports) = (self.table, class.family(), class.ip, class.ports);
        let (protocol, condition, accepting_chain) = match class.kind {
            RequestKind::Connect => ("tcp", IS_SYN, "new"),
            RequestKind::Segment => ("tcp", "tcp flags & (psh | syn | rst) == psh", "take"),
            RequestKind::Datagram => ("udp", "", "take"),
        };
        let counter = self.declare_counter("netdev", class, Stage::Arrived);
        let _ = writeln!(
            self.rules,
            "add rule netdev {table} {} meta pkttype host {family} daddr {ip} {protocol} dport \
             {ports} {condition} {counter}",
            first_hook_chain_name(class.address_index)
        );
        let chain = format!("a{}r{}", class.address_index, class.rule_index);
        let forwarding = plan
            .others
            .keys()
            .map(|member| (Stage::Forwarded(*member), format!("{chain}_to{member}")));
        let local = [
            (Stage::Filtered, chain.clone()),
            (Stage::Accepted, format!("{chain}_{accepting_chain}")),
        ];
        for (stage, chain) in forwarding.chain(local) {
            let counter = self.declare_counter("netdev", class, stage);
            // These chains end with a verdict.
            let _ = writeln!(
                self.rules,
                "insert rule netdev {table} {chain} {condition} {counter}"
            );
        }
    }

    fn count_answers(&mut self, class: &RequestClass) {
        let (family, ip, ports) = (class.family(), class.ip, class.ports);
        let flags = match class.kind {
            RequestKind::Connect if ports.is_single() => "tcp flags & syn != 0",
            // Most ports of a range are closed, so a reset is a valid answer there.
            RequestKind::Connect => "tcp flags & (syn | rst) != 0",
            RequestKind::Segment => "",
            RequestKind::Datagram => {
                self.count_delivered_datagrams(class);
                return self.count_refusals_and_replies(class);
            }
        };
        let condition = format!("{family} saddr {ip} tcp sport {ports} {flags}");
        self.count(class, Stage::Answered, Chain::Sent, &condition);
    }

    /// Counts the datagrams that enter the firewall, and those that leave it for a local socket or
    /// a container. DNAT changes their destination in between, so they are tagged.
    fn count_delivered_datagrams(&mut self, class: &RequestClass) {
        let (table, family, ip, ports) = (self.table, class.family(), class.ip, class.ports);
        let tag = class.build_tag();
        let is_request = format!("{family} daddr {ip} udp dport {ports}");
        let entering = format!("{is_request} meta priority set {tag}");
        self.count(class, Stage::Entered, Chain::Entered, &entering);
        let is_tagged = format!("meta priority {tag}");
        // The firewall may replace the tag.
        self.count(class, Stage::Answered, Chain::Delivered, &is_request);
        self.count(class, Stage::Answered, Chain::Delivered, &is_tagged);
        // IPVS moves a datagram from the input hook to the output hook.
        self.count(class, Stage::Answered, Chain::Sent, &is_tagged);

        // IPv4 forwarding overwrites the tag, so the new destination identifies the datagram there.
        let set = class.build_object_name("targets");
        let target = format!("{family} daddr . udp dport");
        self.objects.insert(format!(
            "add set {family} {table} {set} {{ typeof {target}; flags dynamic,timeout; timeout {}; \
             size {}; }}\n",
            limits::TRANSLATION_TIMEOUT,
            limits::MAX_FLOWS
        ));
        let recording = format!("{is_tagged} {family} daddr != {ip} update @{set} {{ {target} }}");
        self.add_rule(class, Chain::Translated, &recording);
        let is_target = format!("{target} @{set}");
        self.count(class, Stage::Answered, Chain::Routed, &is_target);
    }

    fn count_refusals_and_replies(&mut self, class: &RequestClass) {
        let (family, ip, ports) = (class.family(), class.ip, class.ports);
        // Each pattern selects UDP in the quoted packet, and ends with its destination port.
        let (icmp, missing_container, quote_patterns): (_, _, &[&str]) = match ip {
            IpAddr::V4(_) => ("icmp", "host-unreachable", &["@th,136,8 17 @th,240,16"]),
            IpAddr::V6(_) => (
                "icmpv6",
                "addr-unreachable",
                &[
                    "@th,112,8 17 @th,400,16",
                    // A first fragment, in which a fragment header precedes the UDP header.
                    "@th,112,8 44 @th,384,8 17 @th,400,16 1 @th,464,16",
                ],
            ),
        };
        // Most ports of a range are closed.
        let closed_port = ports.is_single().then_some("port-unreachable");
        for code in closed_port.into_iter().chain([missing_container]) {
            for quoted_port in quote_patterns {
                let condition = format!(
                    "{family} saddr {ip} {icmp} type destination-unreachable {icmp} code {code} \
                     {quoted_port} {ports}"
                );
                self.count(class, Stage::Refused, Chain::Sent, &condition);
            }
        }
        let condition = format!("{family} saddr {ip} udp sport {ports}");
        self.count(class, Stage::Replied, Chain::Sent, &condition);
    }
}
