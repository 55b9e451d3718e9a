//! The filter as text for nftables: pure. See `docs/farm.md` for the way of a packet through it.
//!
//! What must hold: everything is in tables named after the module, so nothing foreign is touched; the text is one
//! transaction; connections that are noted survive it; an unknown packet gets RST only where nobody else can know it.
//!
//! Traps of nft, kept away from here: dynamic maps with an IPv6 key abort it (sets work); `{ }` without an element
//! is a syntax error; a chain's closing brace wants a line of its own; `update` of a full set ends the rule, so
//! nothing may come after it in its rule; without a seed it chooses one by chance.
//!
//! Noting connections: a set for each server, family and protocol, which outlives every change of the rules.

#[cfg(test)]
mod tests;

use super::beat::Mac;
use super::limits::{self, BUCKETS};
use super::plan::Plan;
use super::settings::{Affinity, Protocol, Rule, Settings};
use super::share::{Member, Members};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::IpAddr;

/// One virtual address as it is on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Local {
    /// The address.
    pub ip: IpAddr,
    /// The interface it is on.
    pub interface: String,
    /// That interface's MAC address.
    pub mac: Mac,
    /// An address of the node itself there, of the same family: the sender of its own questions.
    pub node: IpAddr,
}

/// Rules, and the names of their chains: the next ones must remove those that are not theirs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rules {
    /// What `nft -f -` reads.
    pub text: String,
    /// All chains in it.
    pub chains: BTreeSet<String>,
}

/// Families of the tables that a module has.
const FAMILIES: [&str; 3] = ["netdev", "arp", "ip6"];
/// What all tables' names begin with.
pub const PREFIX: &str = "understudy_farm_";

/// Name of the set that holds the protocols whose questions may be answered.
const ALIVE: &str = "alive";

/// Name of the tables of `module`: letters and digits as they are, other bytes as `_` and two hexadecimal digits.
pub fn table(module: &str) -> String {
    let mut name = PREFIX.to_owned();
    for byte in module.bytes() {
        if byte.is_ascii_alphanumeric() {
            name.push(char::from(byte));
        } else {
            let _ = write!(name, "_{byte:02x}");
        }
    }
    name
}

/// Removes all tables called `table`, also when there are none.
pub fn removal(table: &str) -> String {
    FAMILIES
        .iter()
        .map(|family| format!("table {family} {table} {{\n}}\ndelete table {family} {table}\n"))
        .collect()
}

/// ARP is answered only while the daemon says so again and again: a host whose daemon died must not answer beside
/// the one that took over. The lease is over before a silent server is lost.
pub fn lease(settings: &Settings) -> String {
    let (table, time) = (
        table(&settings.module),
        (settings.lost_after * 2 / 3).as_millis(),
    );
    format!(
        "flush set netdev {table} {ALIVE}\nadd element netdev {table} {ALIVE} {{ arp timeout {time}ms, ip6 timeout {time}ms }}\n"
    )
}

/// Changes nothing on a server that does not answer ARP, and fails when the rules are gone.
pub fn touch(settings: &Settings) -> String {
    format!("flush set netdev {} {ALIVE}\n", table(&settings.module))
}

/// The rules of a server that is not in the farm yet: nothing that is distributed is taken, no ARP is answered.
pub fn closed(settings: &Settings, locals: &[Local]) -> Rules {
    Text::new(settings, locals, None).finish(Members::NONE, &BTreeSet::new())
}

/// The rules for `plan`; `fresh` are servers whose noted connections are those of an earlier run, and over; `old` are
/// the chains that are there.
pub fn rules(
    settings: &Settings,
    locals: &[Local],
    plan: &Plan,
    fresh: Members,
    old: &BTreeSet<String>,
) -> Rules {
    Text::new(settings, locals, Some(plan)).finish(fresh, old)
}

/// Address families of packets.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Family {
    V4,
    V6,
}

impl Family {
    fn of(ip: IpAddr) -> Family {
        if ip.is_ipv4() { Family::V4 } else { Family::V6 }
    }

    /// As in names of sets.
    fn digit(self) -> char {
        if self == Family::V4 { '4' } else { '6' }
    }

    /// As in rules.
    fn word(self) -> &'static str {
        if self == Family::V4 { "ip" } else { "ip6" }
    }
}

/// The text while it is made.
struct Text<'a> {
    settings: &'a Settings,
    locals: &'a [Local],
    plan: Option<&'a Plan>,
    chains: BTreeSet<String>,
    body: String,
}

impl<'a> Text<'a> {
    fn new(settings: &'a Settings, locals: &'a [Local], plan: Option<&'a Plan>) -> Text<'a> {
        Text {
            settings,
            locals,
            plan,
            chains: BTreeSet::new(),
            body: String::new(),
        }
    }

    fn finish(mut self, fresh: Members, old: &BTreeSet<String>) -> Rules {
        if self.plan.is_some() {
            let _ = writeln!(
                self.body,
                "  set {ALIVE} {{ type ether_type; flags timeout; }}"
            );
            self.sets();
            self.notes();
        }
        for leg in 0..self.locals.len() {
            self.leg(leg);
        }
        let table = table(&self.settings.module);
        let mut text = String::new();
        for family in FAMILIES {
            let _ = writeln!(
                text,
                "table {family} {table} {{\n}}\nflush table {family} {table}"
            );
        }
        for chain in old.difference(&self.chains) {
            let _ = writeln!(text, "delete chain netdev {table} {chain}");
        }
        let _ = writeln!(text, "table netdev {table} {{\n{}}}", self.body);
        for set in fresh.iter().flat_map(|member| self.flows(member)) {
            let _ = writeln!(text, "flush set netdev {table} {set}");
        }
        text.push_str(&self.questions(&table));
        if self.plan.is_some_and(|plan| plan.arp) {
            text.push_str(&lease(self.settings));
        }
        Rules {
            text,
            chains: self.chains,
        }
    }

    /// A chain of the netdev table. Chains that are jumped to must be written before.
    fn chain(&mut self, name: &str, lines: &[String]) {
        self.chains.insert(name.to_owned());
        let _ = writeln!(self.body, "  chain {name} {{");
        for line in lines {
            let _ = writeln!(self.body, "    {line}");
        }
        self.body.push_str("  }\n");
    }

    /// Our own questions for a client's address must not name the virtual address as the sender: whoever hears
    /// them would send everything to this server.
    fn questions(&self, table: &str) -> String {
        let mut text = String::new();
        for family in [Family::V4, Family::V6] {
            let mut lines = String::new();
            for local in self
                .locals
                .iter()
                .filter(|local| Family::of(local.ip) == family)
            {
                let (interface, ip, node) = (&local.interface, local.ip, local.node);
                let _ = match family {
                    Family::V4 => {
                        writeln!(
                            lines,
                            "    oifname \"{interface}\" arp operation request arp saddr ip {ip} arp saddr ip set {node}"
                        )
                    }
                    Family::V6 => {
                        writeln!(
                            lines,
                            "    oifname \"{interface}\" icmpv6 type nd-neighbor-solicit ip6 saddr {ip} ip6 saddr set {node}"
                        )
                    }
                };
            }
            if !lines.is_empty() {
                let kind = if family == Family::V4 { "arp" } else { "ip6" };
                let _ = writeln!(
                    text,
                    "table {kind} {table} {{\n  chain out {{\n    type filter hook output priority 0; policy accept;\n{lines}  }}\n}}"
                );
            }
        }
        text
    }

    /// Families that have an address.
    fn families(&self) -> BTreeSet<Family> {
        self.locals
            .iter()
            .map(|local| Family::of(local.ip))
            .collect()
    }

    /// Protocols that have a rule.
    fn protocols(&self) -> BTreeSet<Protocol> {
        self.settings
            .rules
            .iter()
            .map(|rule| rule.protocol)
            .collect()
    }

    /// All servers that packets may go to: the living ones.
    fn targets(&self) -> Vec<Member> {
        let Some(plan) = self.plan else {
            return Vec::new();
        };
        let mut targets: Vec<Member> = plan.others.keys().copied().chain([plan.me]).collect();
        targets.sort_unstable();
        targets
    }
}

fn mac(mac: Mac) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

impl Text<'_> {
    /// For every server of the farm, not only for those that live: sets are never removed while the table lives.
    fn sets(&mut self) {
        let servers: Vec<Member> = self.settings.everybody().iter().collect();
        for family in self.families() {
            for protocol in self.protocols() {
                let (address, timeout) = match protocol {
                    Protocol::Tcp => (family, limits::TCP_FLOW),
                    Protocol::Udp => (family, limits::UDP_FLOW),
                };
                let kind = if address == Family::V4 {
                    "ipv4_addr"
                } else {
                    "ipv6_addr"
                };
                let set = format!(
                    "type {kind} . {kind} . inet_service . inet_service; flags dynamic,timeout"
                );
                for member in &servers {
                    self.set(
                        &flow(family, protocol, *member),
                        &format!("{set}; timeout {timeout}; size {}", limits::FLOWS),
                    );
                }
                if protocol == Protocol::Tcp {
                    self.set(
                        &closing(family),
                        &format!(
                            "{set}; timeout {}; size {}",
                            limits::TCP_CLOSING,
                            limits::FLOWS
                        ),
                    );
                }
            }
            let packet = format!("typeof {}; flags dynamic,timeout", packet(family));
            for member in &servers {
                self.set(
                    &fragments(family, *member),
                    &format!(
                        "{packet}; timeout {}; size {}",
                        limits::FRAGMENTS,
                        limits::FRAGMENTED
                    ),
                );
            }
        }
    }

    /// The sets of connections at `member`.
    fn flows(&self, member: Member) -> Vec<String> {
        let protocols = self.protocols();
        let of = |family| {
            protocols
                .iter()
                .map(move |protocol| flow(family, *protocol, member))
        };
        self.families().into_iter().flat_map(of).collect()
    }

    fn set(&mut self, name: &str, what: &str) {
        let _ = writeln!(self.body, "  set {name} {{ {what}; }}");
    }

    /// Chains that note that a connection is at a server, and return.
    fn notes(&mut self) {
        for family in self.families() {
            for protocol in self.protocols() {
                for member in self.targets() {
                    self.note(family, protocol, member);
                }
            }
        }
    }

    fn note(&mut self, family: Family, protocol: Protocol, member: Member) {
        let (set, key) = (flow(family, protocol, member), key(family, protocol));
        let mut lines = Vec::new();
        if protocol == Protocol::Tcp {
            // What begins or ends is remembered for a short time only, so that short connections do not fill the
            // set; the last packets of an ending one do not make it a long one again.
            let closing = closing(family);
            let edge = format!("{}_edge", note(family, protocol, member));
            self.chain(
                &edge,
                &[
                    format!("tcp flags & (fin | rst) != 0 update @{closing} {{ {key} }}"),
                    format!("update @{set} {{ {key} timeout {} }}", limits::TCP_EDGE),
                ],
            );
            lines.push(format!("tcp flags & (fin | syn | rst) != 0 goto {edge}"));
            lines.push(format!("{key} @{closing} return"));
        }
        lines.push(format!("update @{set} {{ {key} }}"));
        self.chain(&note(family, protocol, member), &lines);
    }
}

/// Name of the set of connections at `member`.
fn flow(family: Family, protocol: Protocol, member: Member) -> String {
    format!("{}{}_{member}", protocol.name(), family.digit())
}

/// Name of the chain that notes them.
fn note(family: Family, protocol: Protocol, member: Member) -> String {
    format!("note_{}", flow(family, protocol, member))
}

fn closing(family: Family) -> String {
    format!("closing{}", family.digit())
}

/// Name of the set of packets whose later fragments go to `member`.
fn fragments(family: Family, member: Member) -> String {
    format!("frag{}_{member}", family.digit())
}

/// What a connection is known by.
fn key(family: Family, protocol: Protocol) -> String {
    let (family, protocol) = (family.word(), protocol.name());
    format!("{family} saddr . {family} daddr . {protocol} sport . {protocol} dport")
}

/// What a packet in fragments is known by.
fn packet(family: Family) -> &'static str {
    match family {
        Family::V4 => "ip saddr . ip daddr . ip id . ip protocol",
        Family::V6 => "ip6 saddr . ip6 daddr . frag id",
    }
}

// The chains of one virtual address. Names begin with `a` and its number.
//
// Every server directs whatever reaches it from a client, whether it answers ARP or not, so that clients with an
// old answer are served as well. A frame from another living server has been directed already and is never sent
// on: nothing goes in circles.

const OPENS: &str = "tcp flags & (fin | syn | rst | ack) == syn";

impl Text<'_> {
    fn leg(&mut self, leg: usize) {
        let local = self.locals[leg].clone();
        let family = Family::of(local.ip);
        let mut lines = Vec::new();
        if let Some(plan) = self.plan {
            self.senders(leg, &local, plan);
            for (number, rule) in self.settings.rules.iter().enumerate() {
                self.distribute(leg, number, rule, plan);
            }
            lines.push(format!("{} goto a{leg}_later", later_fragment(family)));
            lines.extend(self.errors(leg, &local, plan));
        }
        for (number, rule) in self.settings.rules.iter().enumerate() {
            let verdict = if self.plan.is_some() {
                format!("goto a{leg}r{number}")
            } else {
                "drop".to_owned()
            };
            lines.push(format!(
                "{} dport {} {verdict}",
                rule.protocol.name(),
                rule.port
            ));
        }
        self.chain(&format!("a{leg}"), &lines);
        self.entrance(leg, &local);
    }

    /// The hook: ARP and neighbour discovery first, then what is for this host and for the address.
    fn entrance(&mut self, leg: usize, local: &Local) {
        let mut lines = vec![format!(
            "type filter hook ingress device \"{}\" priority -500; policy accept;",
            local.interface
        )];
        let [question, announcement] = asked(local.ip);
        if self.plan.is_some_and(|plan| plan.arp) {
            lines.push(format!("{question} meta protocol != @{ALIVE} drop"));
        } else {
            lines.extend([format!("{question} drop"), format!("{announcement} drop")]);
        }
        lines.push("meta pkttype != host accept".to_owned());
        lines.push(format!(
            "{} daddr {} goto a{leg}",
            Family::of(local.ip).word(),
            local.ip
        ));
        self.chain(&format!("a{leg}_in"), &lines);
    }

    /// A chain for each other server that sends a frame there, and one for fragments without ports.
    fn senders(&mut self, leg: usize, local: &Local, plan: &Plan) {
        let family = Family::of(local.ip);
        for (member, macs) in &plan.others {
            let Some(to) = macs.get(leg) else { continue };
            let first = format!(
                "{} update @{} {{ {} }}",
                first_fragment(family),
                fragments(family, *member),
                packet(family)
            );
            let send = format!(
                "ether daddr set {} ether saddr set {} fwd to \"{}\"",
                mac(*to),
                mac(local.mac),
                local.interface
            );
            self.chain(&format!("a{leg}_to{member}"), &[first, send]);
        }
        let mut lines: Vec<String> = directed(leg, plan)
            .map(|from| format!("{from} accept"))
            .into_iter()
            .collect();
        for member in plan.others.keys() {
            lines.push(format!(
                "{} @{} goto a{leg}_to{member}",
                packet(family),
                fragments(family, *member)
            ));
        }
        lines.push("accept".to_owned());
        self.chain(&format!("a{leg}_later"), &lines);
    }

    /// "Too big" and the like name a connection in their content only: everybody gets a copy, the kernel that has
    /// the connection believes it.
    fn errors(&mut self, leg: usize, local: &Local, plan: &Plan) -> Option<String> {
        let from = directed(leg, plan)?;
        let mut lines = vec![
            format!("{from} accept"),
            "limit rate over 1000/second burst 1000 packets accept".to_owned(),
        ];
        for member in plan.others.keys() {
            lines.push(copy(leg, *member, local, plan));
        }
        lines.push(format!("ether daddr set {} accept", mac(local.mac)));
        let name = format!("a{leg}_errors");
        self.chain(&name, &lines);
        Some(match local.ip {
            IpAddr::V4(_) => format!("icmp type destination-unreachable goto {name}"),
            IpAddr::V6(_) => {
                format!("icmpv6 type {{ destination-unreachable, packet-too-big }} goto {name}")
            }
        })
    }

    /// The chains of one rule.
    fn distribute(&mut self, leg: usize, number: usize, rule: &Rule, plan: &Plan) {
        let local = self.locals[leg].clone();
        let family = Family::of(local.ip);
        let name = format!("a{leg}r{number}");
        let hash = hash(family, rule, self.settings.seed());
        self.here(&name, family, rule, plan, &hash);
        let me = plan.me;
        for member in plan.others.keys() {
            let lines = [
                format!("jump {}", note(family, rule.protocol, *member)),
                format!("goto a{leg}_to{member}"),
            ];
            self.chain(&format!("{name}_to{member}"), &lines);
        }
        let go = |member: Member| {
            if member == me {
                format!("goto {name}_here")
            } else {
                format!("goto {name}_to{member}")
            }
        };
        let mut doubtful: BTreeMap<(Option<Member>, Members), String> = BTreeMap::new();
        let mut branches = Vec::new();
        for run in &plan.runs {
            let verdict = match run.owner {
                Some(owner) if run.former.is_empty() => go(owner),
                _ => {
                    let next = doubtful.len();
                    let chain = doubtful
                        .entry((run.owner, run.former))
                        .or_insert_with(|| format!("{name}_either{next}"));
                    format!("goto {chain}")
                }
            };
            branches.push((run.from, run.to, verdict));
        }
        for ((owner, former), chain) in &doubtful {
            let lines = either(
                leg,
                rule.protocol,
                family,
                *owner,
                *former,
                plan,
                &local,
                &go,
            );
            self.chain(chain, &lines);
        }
        let mut lines: Vec<String> = directed(leg, plan)
            .map(|from| format!("{from} goto {name}_here"))
            .into_iter()
            .collect();
        lines.extend(branch(&hash, &branches));
        lines.push("drop".to_owned());
        self.chain(&name, &lines);
    }

    /// What was directed to this server.
    fn here(&mut self, name: &str, family: Family, rule: &Rule, plan: &Plan, hash: &str) {
        let (protocol, me) = (rule.protocol, plan.me);
        let take = format!("{name}_take");
        self.chain(
            &take,
            &[
                format!("jump {}", note(family, protocol, me)),
                "accept".to_owned(),
            ],
        );
        let accepting: Vec<_> = plan
            .accepting
            .iter()
            .map(|(from, to)| (*from, *to, format!("goto {take}")))
            .collect();
        let mut new: Vec<String> = branch(hash, &accepting).into_iter().collect();
        new.push("drop".to_owned());
        let known = format!(
            "{} @{} goto {take}",
            key(family, protocol),
            flow(family, protocol, me)
        );
        let mut lines = Vec::new();
        match protocol {
            Protocol::Tcp => {
                self.chain(&format!("{name}_new"), &new);
                lines.push(format!("{OPENS} goto {name}_new"));
                lines.push(known);
                // Where nobody else may know it the kernel answers: it has it, or nobody has. The other way round a packet that
                // the kernel looks up while it changes rules, and then finds nothing for, would be answered with RST.
                let certain: Vec<_> = certain(plan)
                    .into_iter()
                    .map(|(from, to)| (from, to, format!("goto {take}")))
                    .collect();
                lines.extend(branch(hash, &certain));
                lines.push("drop".to_owned());
            }
            Protocol::Udp => {
                lines.push(known);
                lines.extend(new);
            }
        }
        self.chain(&format!("{name}_here"), &lines);
    }
}

/// Buckets, first to last, in which no other server can have old connections.
fn certain(plan: &Plan) -> Vec<(u32, u32)> {
    let (mut certain, mut next) = (Vec::new(), 0);
    for run in plan.runs.iter().filter(|run| !run.former.is_empty()) {
        certain.extend((run.from > next).then(|| (next, run.from - 1)));
        next = run.to + 1;
    }
    certain.extend((next < BUCKETS).then_some((next, BUCKETS - 1)));
    certain
}

/// A bucket with former owners: known connections stay, new ones go to the owner, and a packet of a connection
/// that this server does not know (it has not directed it so far) goes to all that might.
#[expect(
    clippy::too_many_arguments,
    reason = "all of them name the one place the chain is in"
)]
fn either(
    leg: usize,
    protocol: Protocol,
    family: Family,
    owner: Option<Member>,
    former: Members,
    plan: &Plan,
    local: &Local,
    go: &dyn Fn(Member) -> String,
) -> Vec<String> {
    let candidates = owner.map_or(former, |owner| former.with(owner));
    let new = owner.map_or("drop".to_owned(), go);
    let mut lines = Vec::new();
    if protocol == Protocol::Tcp {
        // A client's port may be used again: what is noted of its earlier connection elsewhere is over.
        for member in owner
            .map_or(candidates, |owner| candidates.without(owner))
            .iter()
        {
            lines.push(format!(
                "{OPENS} delete @{} {{ {} }}",
                flow(family, protocol, member),
                key(family, protocol)
            ));
        }
        lines.push(format!("{OPENS} {new}"));
    }
    for member in candidates.iter() {
        lines.push(format!(
            "{} @{} {}",
            key(family, protocol),
            flow(family, protocol, member),
            go(member)
        ));
    }
    if protocol == Protocol::Udp {
        lines.push(new);
        return lines;
    }
    let others: Vec<Member> = candidates.without(plan.me).iter().collect();
    if let Some((last, rest)) = others.split_last() {
        lines.extend(rest.iter().map(|member| copy(leg, *member, local, plan)));
        lines.push(format!("goto a{leg}_to{last}"));
    } else {
        lines.push("drop".to_owned());
    }
    lines
}

/// Sends a copy of the frame to `member`.
fn copy(leg: usize, member: Member, local: &Local, plan: &Plan) -> String {
    let to = plan
        .others
        .get(&member)
        .and_then(|macs| macs.get(leg))
        .copied()
        .unwrap_or(local.mac);
    format!(
        "ether daddr set {} ether saddr set {} dup to \"{}\"",
        mac(to),
        mac(local.mac),
        local.interface
    )
}

/// Matches frames that another living server has directed.
fn directed(leg: usize, plan: &Plan) -> Option<String> {
    let macs: Vec<String> = plan
        .others
        .values()
        .filter_map(|macs| macs.get(leg))
        .map(|address| mac(*address))
        .collect();
    (!macs.is_empty()).then(|| format!("ether saddr {{ {} }}", macs.join(", ")))
}

/// One rule that chooses by the bucket; none when there is nothing to choose. Neighbours are joined.
fn branch(hash: &str, branches: &[(u32, u32, String)]) -> Option<String> {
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

fn hash(family: Family, rule: &Rule, seed: u32) -> String {
    let port = match rule.affinity {
        Affinity::ClientIp => String::new(),
        Affinity::ClientPort => format!(" . {} sport", rule.protocol.name()),
    };
    format!(
        "jhash {} saddr{port} mod {BUCKETS} seed 0x{seed:08x}",
        family.word()
    )
}

/// Matches the questions for the address, and what others announce of it: only the one that answers ARP may hear them.
fn asked(ip: IpAddr) -> [String; 2] {
    match ip {
        IpAddr::V4(ip) => [
            format!("arp operation request arp daddr ip {ip}"),
            format!("arp saddr ip {ip}"),
        ],
        IpAddr::V6(ip) => {
            // The target of both messages; nft has no word for it.
            let target = format!("@th,64,128 0x{:032x}", u128::from(ip));
            [
                format!("icmpv6 type nd-neighbor-solicit {target}"),
                format!("icmpv6 type nd-neighbor-advert {target}"),
            ]
        }
    }
}

fn first_fragment(family: Family) -> &'static str {
    match family {
        Family::V4 => "ip frag-off & 0x3fff == 0x2000",
        Family::V6 => "frag more-fragments 1 frag frag-off 0",
    }
}

fn later_fragment(family: Family) -> &'static str {
    match family {
        Family::V4 => "ip frag-off & 0x1fff != 0",
        Family::V6 => "frag frag-off != 0",
    }
}
