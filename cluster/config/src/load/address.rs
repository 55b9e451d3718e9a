//! Parses the sections that determine how clients reach a module: `[[virtual_ip]]`, which is either
//! added to a local interface or moved by a script, and the farm-only `[[load_balancing]]` and
//! `[farm]`.

use super::ModuleContext;
use super::application::read_script_path;
use crate::read::{Section, Value};
use crate::{
    AddressLossPolicy, AddressScript, Affinity, BalanceRule, Farm, ModuleKind, Protocol, VirtualIp,
    limits, load, parse,
};
use std::net::IpAddr;
use vip::farm::PortRange;
use vip::farm::limits::{DRAIN_TIMEOUT, LOST_AFTER_RANGE, MAX_FORWARDING_PATHS, MAX_WEIGHT};

pub(super) fn read_virtual_ips(root: &Section<'_>, context: &ModuleContext<'_>) -> Vec<VirtualIp> {
    let mut addresses: Vec<VirtualIp> = Vec::new();
    for section in root.read_sections("virtual_ip") {
        if let Some(address) = read_virtual_ip(&section, context, &addresses) {
            addresses.push(address);
        }
    }
    addresses
}

fn read_virtual_ip(
    section: &Section<'_>,
    context: &ModuleContext<'_>,
    earlier: &[VirtualIp],
) -> Option<VirtualIp> {
    let name = section.get("name").map_or(Some("address".into()), |value| {
        value.read_validated_text(parse::LABEL, parse::is_valid_label)
    });
    let expected = "an address with a prefix length, such as \"10.0.0.100/24\"";
    let address = section.require("address", expected).and_then(|value| {
        let (address, prefix) = value.parse_with(expected, parse_virtual_ip)?;
        let nodes = context.cluster.nodes.iter();
        let owners = nodes.filter(|node| {
            node.networks
                .iter()
                .any(|network| network.advertise == address || network.bind == address)
        });
        for node in owners {
            value.reject_value(
                &format!("is the address of node {}", node.name),
                "choose an unused address for the virtual IP",
            );
        }
        if earlier.iter().any(|other| other.address == address) {
            value.reject_value("is listed twice", "");
        }
        if parse::is_network_or_broadcast(address, prefix) {
            let predicate = "is the network or broadcast address of its subnet";
            value.report_mistake(predicate, "choose an unused address of a host");
        }
        Some((address, prefix))
    });
    let script = section.get("script").map(|value| {
        if context.kind != ModuleKind::Mirror {
            value.reject_key(
                "in a farm or a service",
                "only a mirror's address can be managed by a script",
            );
        }
        read_script_path(&value, context)
    });
    let timeout =
        section
            .get("script_timeout")
            .map_or(Some(limits::ADDRESS_SCRIPT_TIMEOUT), |value| {
                if script.is_none() {
                    value.reject_key("without `script`", "remove it");
                }
                value.parse_duration(false)
            });
    let reject_with_script = |value: &Value<'_>| {
        if script.is_some() {
            value.reject_key(
                "together with `script`, because the script manages the address",
                "remove it",
            );
        }
    };
    let interface = section
        .get("interface")
        .inspect(reject_with_script)
        .map(|value| value.read_validated_text(parse::INTERFACE, parse::is_valid_interface_name));
    let label = section.get("label").and_then(|value| {
        if context.kind == ModuleKind::Farm || address.is_some_and(|(ip, _)| ip.is_ipv6()) {
            value.reject_key("in a farm or for an IPv6 address", "remove it");
        }
        let Some(interface) = &interface else {
            value.reject_key("without `interface`", "set `interface` too");
            return None;
        };
        let interface = interface.as_deref()?;
        value.read_validated_text(
            &format!("a label of at most 15 characters, such as \"{interface}:1\""),
            |label| parse::is_valid_address_label(label, interface),
        )
    });
    let choices = [
        ("restore", AddressLossPolicy::Restore),
        ("failover", AddressLossPolicy::Failover),
    ];
    let on_loss = section.get("on_loss").inspect(reject_with_script).map_or(
        Some(AddressLossPolicy::Restore),
        |value| {
            let on_loss = value.parse_keyword(&choices);
            if on_loss == Some(AddressLossPolicy::Failover) && context.kind != ModuleKind::Mirror {
                value.report_unexpected_value("\"restore\", because only a mirror can fail over");
            }
            on_loss
        },
    );
    let reset_connections = section
        .get("reset_connections")
        .inspect(reject_with_script)
        .map_or(Some(true), |value| value.parse_boolean());
    section.report_unknown_keys();
    let (address, prefix) = address?;
    let script = match script {
        Some(file) => Some(AddressScript {
            file: file?,
            timeout: timeout?,
        }),
        None => None,
    };
    Some(VirtualIp {
        name: name?,
        address,
        prefix,
        interface: interface.unwrap_or_default(),
        label,
        on_loss: on_loss?,
        reset_connections: reset_connections?,
        script,
    })
}

fn parse_virtual_ip(text: &str) -> Option<(IpAddr, u8)> {
    parse::parse_cidr(text).filter(|(ip, _)| !ip.is_unspecified() && !ip.is_multicast())
}

pub(super) fn read_farm(
    root: &Section<'_>,
    context: &ModuleContext<'_>,
    address_count: usize,
) -> Option<Farm> {
    let sections = root.read_sections("load_balancing");
    let mut balance: Vec<BalanceRule> = Vec::new();
    for section in &sections {
        if let Some(rule) = read_balance_rule(section, &balance) {
            balance.push(rule);
        }
    }
    let section = root.read_section("farm");
    let table = section.as_ref();
    let weights = table
        .and_then(|farm| read_node_name_to_integer_table(farm, "weights", context))
        .unwrap_or_default();
    let priorities =
        table.and_then(|farm| read_node_name_to_integer_table(farm, "priorities", context));
    let lost_after = match table.and_then(|farm| farm.get("lost_after")) {
        Some(value) => value.parse_duration(false).filter(|time| {
            let is_valid = *time >= context.cluster.profile.heartbeat_interval * 4;
            if !is_valid {
                value.reject_value(
                    "is so short that one lost heartbeat could count as a failure",
                    "use at least four times the heartbeat interval (`heartbeat_interval` in \
                     [times] of cluster.toml)",
                );
            }
            is_valid
        }),
        None => Some(context.cluster.profile.degrade.max(LOST_AFTER_RANGE[0])),
    };
    let drain_timeout = match table.and_then(|farm| farm.get("drain_timeout")) {
        Some(value) => value.parse_duration(true),
        None => Some(DRAIN_TIMEOUT),
    };
    let priorities = priorities.map(|set| validate_priorities(table, set, context));
    if let Some(farm) = table {
        farm.report_unknown_keys();
    }
    let paths = context.nodes.len() * address_count * balance.len();
    if paths > MAX_FORWARDING_PATHS {
        root.report_problem_with_key(
            "load_balancing",
            format!(
                "the product of the farm's servers, virtual IPs and rules is {paths}, but the \
                 limit is {MAX_FORWARDING_PATHS}"
            ),
            "use port ranges, or split the module",
        );
    }
    if !sections.is_empty() && address_count == 0 {
        root.report_problem_with_key(
            "virtual_ip",
            "load balancing needs a virtual address",
            "add a [[virtual_ip]] table",
        );
    }
    let weights: Vec<u32> = (0..context.nodes.len())
        .map(|index| weights.get(index).copied().flatten().unwrap_or(1))
        .collect();
    if !weights.is_empty() && weights.iter().all(|weight| *weight == 0) {
        root.report_problem_with_key(
            "farm.weights",
            "all weights are 0",
            "give at least one node a weight greater than 0",
        );
    }
    let priorities = match priorities {
        Some(chain) => Some(chain?),
        None => None,
    };
    Some(Farm {
        balance,
        weights,
        priorities,
        lost_after: lost_after?,
        drain_timeout: drain_timeout?,
    })
}

/// Parses a table that maps node names to numbers. The result is in the order of the module's
/// nodes.
fn read_node_name_to_integer_table(
    farm: &Section<'_>,
    key: &'static str,
    context: &ModuleContext<'_>,
) -> Option<Vec<Option<u32>>> {
    let section = farm.read_section(key)?;
    let mut numbers = vec![None; context.nodes.len()];
    for (name, value) in section.entries() {
        let index = context
            .cluster
            .node(name)
            .and_then(|node| context.nodes.iter().position(|id| *id == node.id));
        match index {
            Some(index) => numbers[index] = value.parse_integer(0, MAX_WEIGHT),
            // The node list is invalid, so the names cannot be checked.
            None if context.nodes.is_empty() => {}
            None => value.report_problem(
                "the module has no node of this name",
                "use a name that is listed in `nodes`",
            ),
        }
    }
    Some(numbers)
}

/// Checks that every node has a priority and that all priorities are distinct.
fn validate_priorities(
    farm: Option<&Section<'_>>,
    set: Vec<Option<u32>>,
    context: &ModuleContext<'_>,
) -> Option<Vec<u32>> {
    let mut seen: Vec<u32> = Vec::new();
    for (id, priority) in context.nodes.iter().zip(&set) {
        let Some(priority) = priority else {
            let name = context.cluster.node_name(*id);
            farm.inspect(|farm| {
                farm.report_missing(
                    &format!("priorities.{name}"),
                    "a number, because every node of the module needs a priority",
                )
            });
            return None;
        };
        if !load::check_unique(priority, &seen, || {
            if let Some(farm) = farm {
                farm.report_problem(
                    format!("two nodes have the priority {priority}"),
                    "give each node a different priority",
                );
            }
        }) {
            return None;
        }
        seen.push(*priority);
    }
    Some(seen)
}

fn read_balance_rule(section: &Section<'_>, earlier: &[BalanceRule]) -> Option<BalanceRule> {
    let protocol = section.require("protocol", "tcp or udp");
    let protocol = protocol
        .and_then(|value| value.parse_keyword(&[("tcp", Protocol::Tcp), ("udp", Protocol::Udp)]));
    let ports = section
        .require("port", "the port whose traffic is balanced")
        .and_then(|value| {
            let ports = read_port_range(&value)?;
            let overlap = earlier
                .iter()
                .filter(|rule| Some(rule.protocol) == protocol)
                .find_map(|rule| Some((rule, rule.ports.intersect(ports)?)));
            match overlap {
                Some((rule, _)) if rule.ports == ports && ports.is_single() => value
                    .report_problem(
                        format!("port {ports} already has a rule for this protocol"),
                        "remove one of the rules",
                    ),
                Some((rule, shared)) => value.reject_value(
                    &format!(
                        "overlaps the rule \"{}\" in {}",
                        rule.name,
                        shared.describe()
                    ),
                    "change the rules so that each port has at most one rule per protocol",
                ),
                None => {}
            }
            Some(ports)
        });
    let choices = [
        ("client-ip", Affinity::ClientIp),
        ("client-port", Affinity::ClientPort),
    ];
    let affinity = section
        .get("affinity")
        .map_or(Some(Affinity::ClientIp), |value| {
            value.parse_keyword(&choices)
        });
    let name = section
        .get("name")
        .map(|value| value.read_validated_text(parse::LABEL, parse::is_valid_label));
    section.report_unknown_keys();
    let name = match name {
        Some(given) => given?,
        None => ports?.describe(),
    };
    Some(BalanceRule {
        name,
        protocol: protocol?,
        ports: ports?,
        affinity: affinity?,
    })
}

/// Parses a port number, or a string with a range or `all`.
fn read_port_range(value: &Value<'_>) -> Option<PortRange> {
    if value.is_integer() {
        return value.parse_integer(1, u16::MAX).map(PortRange::single);
    }
    value.parse_with(
        "a port, an ascending range within 1-65535 such as \"50000-50099\", or \"all\"",
        PortRange::parse,
    )
}
