//! `<vip>`: addresses, and how a farm shares them.

use super::reader::{Reader, elements};
use crate::import::Site;
use crate::import::draft::{Balance, Draft, Farm, VirtualIp, with_prefix};
use cluster::config::ModuleKind;
use roxmltree::Node;
use std::net::{IpAddr, Ipv4Addr};

pub(super) fn read<'a>(
    reader: &mut Reader<'a>,
    node: Node<'a, 'a>,
    draft: &mut Draft,
    site: &Site,
) {
    let mut has = reader.open(node);
    let reset = has.is("tcpreset", "off").then_some(false);
    if has.is("scriptcontrol", "on") {
        let text = "scripts opened and closed the address: they do so here with `understudy undrain` and `understudy drain`, see docs/farm.md";
        reader.notes.todo(has.line, "<vip>", text);
    }
    reader.close(has);
    for list in elements(node) {
        match list.tag_name().name() {
            "interface_list" => {
                elements(list).for_each(|child| interface(reader, child, draft, (reset, site)))
            }
            "loadbalancing_list" => elements(list).for_each(|child| group(reader, child, draft)),
            _ => reader.unknown(list),
        }
    }
    if draft.kind == ModuleKind::Farm
        && !draft.virtual_ip.is_empty()
        && draft.load_balancing.is_empty()
    {
        let text = "no rule for a port could be taken over: add [[load_balancing]] with the port that clients use";
        reader.notes.todo(reader.line(node), "<vip>", text);
    }
}

fn interface<'a>(
    reader: &mut Reader<'a>,
    node: Node<'a, 'a>,
    draft: &mut Draft,
    of_all: (Option<bool>, &Site),
) {
    if node.tag_name().name() != "interface" {
        return reader.unknown(node);
    }
    let mut has = reader.open(node);
    let (name, checked) = (has.take("name"), !has.is("check", "off"));
    // An address is announced again and again in any case.
    has.built_in(&["arpreroute", "arpinterval", "arpelapse"]);
    reader.close(has);
    for child in elements(node) {
        let mut has = reader.open(child);
        match child.tag_name().name() {
            "real_interface" => {}
            // There is no MAC address for all servers here, and nothing to be set on switches for it.
            "virtual_interface" => has.built_in(&["type", "addr"]),
            _ => {
                reader.unknown(child);
                continue;
            }
        }
        reader.close(has);
        elements(child)
            .for_each(|one| address(reader, one, draft, (name.as_deref(), checked), of_all));
    }
}

fn address<'a>(
    reader: &mut Reader<'a>,
    node: Node<'a, 'a>,
    draft: &mut Draft,
    (interface, checked): (Option<&str>, bool),
    (reset_connections, site): (Option<bool>, &Site),
) {
    if node.tag_name().name() != "virtual_addr" {
        return reader.unknown(node);
    }
    let mut has = reader.open(node);
    let (line, about) = (has.line, "<virtual_addr>");
    has.built_in(&["where", "connections"]);
    let checked = !has.is("check", "off") || checked;
    let (given, mask) = (has.take("addr").unwrap_or_default(), has.take("netmask"));
    reader.close(has);
    let Some(ip) = ip(&given) else {
        let found = if given.is_empty() {
            "nothing".to_owned()
        } else {
            format!("`{given}`, and names are not looked up")
        };
        let text =
            format!("its address is {found}: add [[virtual_ip]] with address = \"ADDRESS/PREFIX\"");
        return reader.notes.todo(line, about, text);
    };
    let known = mask
        .and_then(|mask| prefix_of(&mask))
        .or_else(|| (site.prefix)(ip));
    let prefix = known.unwrap_or(if ip.is_ipv4() { 24 } else { 64 });
    if known.is_none() {
        let text = format!(
            "this machine is not in the network of {ip}: /{prefix} is a guess, correct it in module.toml"
        );
        reader.notes.todo(line, about, text);
    }
    // SafeKit leaves a primary that has lost its address or its interface, unless it is told not to look.
    let on_loss = (checked && draft.kind == ModuleKind::Mirror).then_some("failover");
    let address = with_prefix(ip, prefix);
    if draft
        .virtual_ip
        .iter()
        .all(|other| other.address != address)
    {
        draft.virtual_ip.push(VirtualIp {
            address,
            interface: interface.map(str::to_owned),
            on_loss,
            reset_connections,
        });
    }
}

/// SafeKit writes IPv6 addresses in brackets.
pub(super) fn ip(text: &str) -> Option<IpAddr> {
    text.trim_matches(['[', ']']).parse().ok()
}

/// `255.255.255.0`, or 24.
fn prefix_of(mask: &str) -> Option<u8> {
    let bits = mask.parse::<Ipv4Addr>().ok().map(Ipv4Addr::to_bits);
    let prefix = bits
        .filter(|bits| bits.leading_ones() + bits.trailing_zeros() == 32)
        .map(u32::leading_ones);
    prefix
        .or_else(|| mask.parse().ok())
        .and_then(|prefix| u8::try_from(prefix).ok())
        .filter(|prefix| (1..=32).contains(prefix))
}

fn group<'a>(reader: &mut Reader<'a>, node: Node<'a, 'a>, draft: &mut Draft) {
    if node.tag_name().name() != "group" {
        return reader.unknown(node);
    }
    let mut has = reader.open(node);
    has.built_in(&["name"]);
    reader.close(has);
    for child in elements(node) {
        match child.tag_name().name() {
            "cluster" => elements(child).for_each(|host| weight(reader, host, draft)),
            "rule" => rule(reader, child, draft),
            _ => reader.unknown(child),
        }
    }
}

fn weight<'a>(reader: &mut Reader<'a>, node: Node<'a, 'a>, draft: &mut Draft) {
    if node.tag_name().name() != "host" {
        return reader.unknown(node);
    }
    let mut has = reader.open(node);
    let (line, name, power) = (
        has.line,
        has.take("name").unwrap_or_default(),
        reader.number::<u32>(&mut has, "power"),
    );
    reader.close(has);
    let Some(power) = power else { return };
    if !draft.nodes.contains(&name) {
        let text = format!(
            "{name} is no node of this module: say in [farm] how much which node takes, weights = {{ NODE = {power} }}"
        );
        return reader.notes.todo(line, "<host>", text);
    }
    let farm = draft.farm.get_or_insert_with(|| Farm {
        weights: Default::default(),
    });
    let before = farm.weights.insert(name.clone(), power);
    if before.is_some_and(|before| before != power) {
        let text = format!(
            "{name} had another part of the clients in each group: here it has one, for all ports. Now it is {power}"
        );
        reader.notes.todo(line, "<host>", text);
    }
}

fn rule<'a>(reader: &mut Reader<'a>, node: Node<'a, 'a>, draft: &mut Draft) {
    let mut has = reader.open(node);
    let (line, about) = (has.line, "<rule>");
    let (port, protocol) = (
        has.take("port").unwrap_or_else(|| "*".into()),
        has.take("proto").unwrap_or_default(),
    );
    let filter = has.take("filter").unwrap_or_default();
    if has
        .take("virtual_addr")
        .is_some_and(|address| address != "*")
    {
        reader.notes.say(
            line,
            about,
            "it was for one address: here a rule is for all addresses of the module",
        );
    }
    reader.close(has);
    // One server answers for all here, by itself.
    if protocol == "arp" {
        return;
    }
    let affinity = if filter == "on_addr" {
        "client-ip"
    } else {
        "client-port"
    };
    if filter == "on_ipid" {
        reader.notes.say(
            line,
            about,
            "on_ipid: clients are told apart by address and port here",
        );
    }
    match port.parse::<u16>() {
        Ok(port) if port > 0 && matches!(protocol.as_str(), "tcp" | "udp") => {
            let same = |other: &Balance| other.port == port && other.protocol == protocol;
            if draft.load_balancing.iter().any(same) {
                reader.notes.todo(
                    line,
                    about,
                    format!("{protocol} port {port} has a rule already: the first one holds"),
                );
            } else {
                draft.load_balancing.push(Balance {
                    protocol,
                    port,
                    affinity,
                });
            }
        }
        _ => {
            let text = format!(
                "{protocol} port {port}: here each port has a rule. Add [[load_balancing]] with protocol and port for those that clients use"
            );
            reader.notes.todo(line, about, text);
        }
    }
}
