//! Converts `<vip>`: the virtual addresses and a farm's load-balancing rules.

use super::reader::{Reader, child_elements};
use crate::ModuleKind;
use crate::import::ImportContext;
use crate::import::draft::{Balance, Draft, Farm, VirtualIp, format_cidr};
use roxmltree::Node;
use std::net::{IpAddr, Ipv4Addr};
use vip::farm::PortRange;

pub(super) fn read_virtual_ips<'a>(
    reader: &mut Reader<'a>,
    node: Node<'a, 'a>,
    draft: &mut Draft,
    context: &ImportContext,
) {
    let mut attrs = reader.read_attributes(node);
    let reset = attrs
        .consume_attribute_and_compare("tcpreset", "off")
        .then_some(false);
    if attrs.consume_attribute_and_compare("scriptcontrol", "on") {
        let text = "in SafeKit, scripts enabled and disabled the address: use \
             `understudy undrain` and `understudy drain` instead; see docs/addresses.md";
        reader
            .notes
            .add_action_required_note(attrs.line, "<vip>", text);
    }
    for list in child_elements(node) {
        match list.tag_name().name() {
            "interface_list" => {
                for child in reader.read_children(list) {
                    read_interface(reader, child, draft, (reset, context));
                }
            }
            "loadbalancing_list" => {
                for child in reader.read_children(list) {
                    read_load_balancing_group(reader, child, draft);
                }
            }
            _ => reader.report_unknown_element(list),
        }
    }
    if draft.kind == ModuleKind::Farm
        && !draft.virtual_ip.is_empty()
        && draft.load_balancing.is_empty()
    {
        let text =
            "no port rule could be imported: add [[load_balancing]] with the port that clients use";
        reader
            .notes
            .add_action_required_note(reader.line_number(node), "<vip>", text);
    }
}

fn read_interface<'a>(
    reader: &mut Reader<'a>,
    node: Node<'a, 'a>,
    draft: &mut Draft,
    shared: (Option<bool>, &ImportContext),
) {
    if node.tag_name().name() != "interface" {
        return reader.report_unknown_element(node);
    }
    let mut attrs = reader.read_attributes(node);
    let (name, checked) = (
        attrs.take("name"),
        !attrs.consume_attribute_and_compare("check", "off"),
    );
    // These ARP settings are not needed, because understudy always announces an address repeatedly.
    attrs.ignore_attributes(&["arpreroute", "arpinterval", "arpelapse"]);
    for child in child_elements(node) {
        let mut attrs = reader.read_attributes(child);
        match child.tag_name().name() {
            "real_interface" => {}
            // Ignore these attributes: they configure SafeKit's virtual MAC address, and understudy
            // uses none.
            "virtual_interface" => attrs.ignore_attributes(&["type", "addr"]),
            _ => {
                reader.report_unknown_element(child);
                continue;
            }
        }
        child_elements(child).for_each(|element| {
            read_address(reader, element, draft, (name.as_deref(), checked), shared)
        });
    }
}

fn read_address<'a>(
    reader: &mut Reader<'a>,
    node: Node<'a, 'a>,
    draft: &mut Draft,
    (interface, checked): (Option<&str>, bool),
    (reset_connections, context): (Option<bool>, &ImportContext),
) {
    if node.tag_name().name() != "virtual_addr" {
        return reader.report_unknown_element(node);
    }
    let mut attrs = reader.read_attributes(node);
    let (line, element) = (attrs.line, "<virtual_addr>");
    attrs.ignore_attributes(&["where", "connections"]);
    let checked = !attrs.consume_attribute_and_compare("check", "off") || checked;
    let (given, mask) = (
        attrs.take("addr").unwrap_or_default(),
        attrs.take("netmask"),
    );
    let Some(ip) = parse_ip(&given) else {
        let found = if given.is_empty() {
            "empty".to_owned()
        } else {
            format!("`{given}`, which is not an IP address (host names are not resolved)")
        };
        let text =
            format!("its address is {found}: add [[virtual_ip]] with address = \"ADDRESS/PREFIX\"");
        return reader.notes.add_action_required_note(line, element, text);
    };
    let known = mask
        .and_then(|mask| parse_prefix(&mask))
        .or_else(|| (context.prefix_of)(ip));
    let prefix = known.unwrap_or(if ip.is_ipv4() { 24 } else { 64 });
    if known.is_none() {
        let text = format!(
            "this node is not in the network of {ip}, so /{prefix} is a guess: check it in \
             module.toml"
        );
        reader.notes.add_action_required_note(line, element, text);
    }
    // SafeKit fails over when the primary loses its address or interface, unless that check is
    // disabled.
    let on_loss = (checked && draft.kind == ModuleKind::Mirror).then_some("failover");
    let address = format_cidr(ip, prefix);
    if draft
        .virtual_ip
        .iter()
        .all(|other| other.address != address)
    {
        draft.virtual_ip.push(VirtualIp {
            address,
            interface: interface.map(str::to_owned),
            label: None,
            on_loss,
            reset_connections,
        });
    }
}

/// Parses an IP address. SafeKit writes IPv6 addresses in brackets.
pub(super) fn parse_ip(text: &str) -> Option<IpAddr> {
    text.trim_matches(['[', ']']).parse().ok()
}

/// Parses a netmask such as `255.255.255.0`, or a prefix length such as 24.
fn parse_prefix(mask: &str) -> Option<u8> {
    let bits = mask.parse::<Ipv4Addr>().ok().map(Ipv4Addr::to_bits);
    let prefix = bits
        .filter(|bits| bits.leading_ones() + bits.trailing_zeros() == 32)
        .map(u32::leading_ones);
    prefix
        .or_else(|| mask.parse().ok())
        .and_then(|prefix| u8::try_from(prefix).ok())
        .filter(|prefix| (1..=32).contains(prefix))
}

fn read_load_balancing_group<'a>(reader: &mut Reader<'a>, node: Node<'a, 'a>, draft: &mut Draft) {
    if node.tag_name().name() != "group" {
        return reader.report_unknown_element(node);
    }
    let mut attrs = reader.read_attributes(node);
    attrs.ignore_attributes(&["name"]);
    for child in child_elements(node) {
        match child.tag_name().name() {
            "cluster" => {
                for host in reader.read_children(child) {
                    read_host_weight(reader, host, draft);
                }
            }
            "rule" => read_load_balancing_rule(reader, child, draft),
            _ => reader.report_unknown_element(child),
        }
    }
}

fn read_host_weight<'a>(reader: &mut Reader<'a>, node: Node<'a, 'a>, draft: &mut Draft) {
    if node.tag_name().name() != "host" {
        return reader.report_unknown_element(node);
    }
    let mut attrs = reader.read_attributes(node);
    let (line, name, power) = (
        attrs.line,
        attrs.take("name").unwrap_or_default(),
        reader.take_number::<u32>(&mut attrs, "power"),
    );
    let Some(power) = power else {
        let text = format!("{name} has no `power`, so its weight is 1");
        return reader.notes.add_info(line, "<host>", text);
    };
    if !draft.nodes.contains(&name) {
        let text = format!(
            "{name} is not a node of this module: set each node's weight in [farm], with weights \
             = {{ NODE = {power} }}"
        );
        return reader.notes.add_action_required_note(line, "<host>", text);
    }
    let farm = draft.farm.get_or_insert_with(|| Farm {
        weights: Default::default(),
    });
    let before = farm.weights.insert(name.clone(), power);
    if before.is_some_and(|before| before != power) {
        let text = format!(
            "{name} had a different weight in each group, but a farm has one weight per node for \
             all ports. It is now {power}"
        );
        reader.notes.add_action_required_note(line, "<host>", text);
    }
}

fn read_load_balancing_rule<'a>(reader: &mut Reader<'a>, node: Node<'a, 'a>, draft: &mut Draft) {
    let mut attrs = reader.read_attributes(node);
    let (line, element) = (attrs.line, "<rule>");
    let (port, protocol) = (
        attrs.take("port").unwrap_or_else(|| "*".into()),
        attrs.take("proto").unwrap_or_default(),
    );
    let filter = attrs.take("filter").unwrap_or_default();
    if attrs
        .take("virtual_addr")
        .is_some_and(|address| address != "*")
    {
        reader.notes.add_info(
            line,
            element,
            "virtual_addr was ignored, because a load balancing rule always applies to all \
             virtual IPs of the module",
        );
    }
    // An ARP rule needs no conversion, because one server automatically replies to ARP for the
    // whole farm.
    if protocol == "arp" {
        let text = "one server replies to ARP for the whole farm, so this rule is not needed";
        return reader.notes.add_info(line, element, text);
    }
    let affinity = if filter == "on_addr" {
        "client-ip"
    } else {
        "client-port"
    };
    if filter == "on_ipid" {
        reader.notes.add_info(
            line,
            element,
            "on_ipid is not supported: clients are distinguished by address and port instead",
        );
    }
    let ports = match port.as_str() {
        "*" => Some(PortRange::ALL),
        text => PortRange::parse(text),
    };
    match ports {
        Some(ports) if matches!(protocol.as_str(), "tcp" | "udp") => {
            let overlaps = |other: &Balance| {
                other.protocol == protocol && other.port.intersect(ports).is_some()
            };
            if draft.load_balancing.iter().any(overlaps) {
                reader.notes.add_action_required_note(
                    line,
                    element,
                    format!(
                        "{protocol} port {port} overlaps an earlier rule and was not imported. If \
                         clients use further ports, add [[load_balancing]] with their ranges"
                    ),
                );
            } else {
                draft.load_balancing.push(Balance {
                    protocol,
                    port: ports,
                    affinity,
                });
            }
        }
        _ => {
            let text = format!(
                "{protocol} port {port}: a rule needs tcp or udp, and a port, a range or \"all\". \
                 Add [[load_balancing]] for the ports that clients use"
            );
            reader.notes.add_action_required_note(line, element, text);
        }
    }
}
