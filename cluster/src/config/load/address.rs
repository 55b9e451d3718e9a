//! How clients reach a module: `[[virtual_ip]]`, an address that goes with it, on an interface of this node or moved by a script; and
//! what only farms have, `[[load_balancing]]` and `[farm]`.

use super::ModuleContext;
use super::application::script;
use crate::config::read::{Section, Value};
use crate::config::{
    AddressScript, Affinity, Balance, Farm, LostAddress, ModuleKind, Protocol, VirtualIp, limits,
    load, words,
};
use std::net::IpAddr;
use vip::farm::limits::{LOST_AFTER_RANGE, WEIGHT};

pub(super) fn read(root: &Section<'_>, context: &ModuleContext<'_>) -> Vec<VirtualIp> {
    let mut addresses: Vec<VirtualIp> = Vec::new();
    for section in root.sections("virtual_ip") {
        if let Some(address) = virtual_ip(&section, context, &addresses) {
            addresses.push(address);
        }
    }
    addresses
}

fn virtual_ip(
    section: &Section<'_>,
    context: &ModuleContext<'_>,
    earlier: &[VirtualIp],
) -> Option<VirtualIp> {
    let name = section.get("name").map_or(Some("address".into()), |value| {
        value.checked(words::LABEL, words::is_label)
    });
    let expected = "an address with the length of its network's prefix, such as \"10.0.0.100/24\"";
    let address = section.need("address", expected).and_then(|value| {
        let (address, prefix) = value.parsed(expected, with_prefix)?;
        let nodes = context.cluster.nodes.iter();
        let own = nodes.filter(|node| {
            node.networks
                .iter()
                .any(|network| network.advertise == address || network.bind == address)
        });
        for node in own {
            value.unlike(format!(
                "an address of its own: this one belongs to node {}",
                node.name
            ));
        }
        if earlier.iter().any(|other| other.address == address) {
            value.unlike("every address once");
        }
        Some((address, prefix))
    });
    let script = section.get("script").map(|value| {
        if context.kind != ModuleKind::Mirror {
            value.unlike("no script: only a mirror's address can be a script's business");
        }
        script(&value, context.folder)
    });
    let timeout = section
        .get("script_timeout")
        .map_or(Some(limits::ADDRESS_SCRIPT), |value| {
            if script.is_none() {
                value.unlike("no script_timeout without a script");
            }
            value.duration(false)
        });
    let of_interfaces = |value: &Value<'_>| {
        if script.is_some() {
            value.unlike("no such key beside `script`: the script decides where the address is");
        }
    };
    let interface = section
        .get("interface")
        .inspect(of_interfaces)
        .map(|value| value.checked(words::INTERFACE, words::is_interface));
    let known = [
        ("restore", LostAddress::Restore),
        ("failover", LostAddress::Failover),
    ];
    let on_loss =
        section
            .get("on_loss")
            .inspect(of_interfaces)
            .map_or(Some(LostAddress::Restore), |value| {
                let on_loss = value.word(&known);
                if on_loss == Some(LostAddress::Failover) && context.kind != ModuleKind::Mirror {
                    value.unlike("restore: only a mirror fails over");
                }
                on_loss
            });
    let reset_connections = section
        .get("reset_connections")
        .inspect(of_interfaces)
        .map_or(Some(true), |value| value.boolean());
    section.finish();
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
        on_loss: on_loss?,
        reset_connections: reset_connections?,
        script,
    })
}

/// `ADDRESS/PREFIX`.
fn with_prefix(text: &str) -> Option<(IpAddr, u8)> {
    let (address, prefix) = text.split_once('/')?;
    let (address, prefix): (IpAddr, u8) = (address.parse().ok()?, prefix.parse().ok()?);
    let longest = if address.is_ipv4() { 32 } else { 128 };
    let usable = !address.is_unspecified() && !address.is_multicast();
    (usable && (1..=longest).contains(&prefix)).then_some((address, prefix))
}

pub(super) fn read_farm(
    root: &Section<'_>,
    context: &ModuleContext<'_>,
    addresses: bool,
) -> Option<Farm> {
    let sections = root.sections("load_balancing");
    let mut balance: Vec<Balance> = Vec::new();
    for section in &sections {
        if let Some(rule) = rule(section, &balance) {
            balance.push(rule);
        }
    }
    let section = root.section("farm");
    let table = section.as_ref();
    let weights = table
        .and_then(|farm| numbers(farm, "weights", context))
        .unwrap_or_default();
    let priorities = table.and_then(|farm| numbers(farm, "priorities", context));
    let lost_after = match table.and_then(|farm| farm.get("lost_after")) {
        Some(value) => value.duration(false).filter(|time| {
            let sound = *time >= context.cluster.profile.pulse * 4;
            if !sound {
                value.unlike(
                    "at least four pulses of the cluster's profile: one lost beat is no failure",
                );
            }
            sound
        }),
        None => Some(context.cluster.profile.degrade.max(LOST_AFTER_RANGE[0])),
    };
    let priorities = priorities.map(|set| chain(table, set, context));
    if let Some(farm) = table {
        farm.finish();
    }
    if !sections.is_empty() && !addresses {
        root.missing(
            "virtual_ip",
            "[[virtual_ip]]: without an address there is nothing to balance",
        );
    }
    let weights: Vec<u32> = (0..context.nodes.len())
        .map(|place| weights.get(place).copied().flatten().unwrap_or(1))
        .collect();
    if !weights.is_empty() && weights.iter().all(|weight| *weight == 0) {
        root.missing(
            "farm.weights",
            "a weight of more than 0 for at least one node",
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
    })
}

/// A table from nodes to numbers, in the order of the module's nodes.
fn numbers(
    farm: &Section<'_>,
    key: &'static str,
    context: &ModuleContext<'_>,
) -> Option<Vec<Option<u32>>> {
    let section = farm.section(key)?;
    let mut numbers = vec![None; context.nodes.len()];
    for (name, value) in section.all() {
        let place = context
            .cluster
            .node(name)
            .and_then(|node| context.nodes.iter().position(|id| *id == node.id));
        match place {
            Some(place) => numbers[place] = value.number(0, WEIGHT),
            // With unsound nodes nothing can be said about the names.
            None if context.nodes.is_empty() => {}
            None => value.wrong(
                "a name that is none of the module's nodes",
                "the name of a node of this module",
            ),
        }
    }
    Some(numbers)
}

/// Every node has its own place in a chain.
fn chain(
    farm: Option<&Section<'_>>,
    set: Vec<Option<u32>>,
    context: &ModuleContext<'_>,
) -> Option<Vec<u32>> {
    let mut places: Vec<u32> = Vec::new();
    for (id, priority) in context.nodes.iter().zip(&set) {
        let Some(priority) = priority else {
            let name = context.cluster.name_of(*id);
            farm.inspect(|farm| {
                farm.missing(
                    &format!("priorities.{name}"),
                    "a number for every node of the module",
                )
            });
            return None;
        };
        if !load::first(priority, &places, || {
            if let Some(farm) = farm {
                farm.wrong(
                    format!("the priority {priority} for two nodes"),
                    "another priority for each node",
                );
            }
        }) {
            return None;
        }
        places.push(*priority);
    }
    Some(places)
}

fn rule(section: &Section<'_>, earlier: &[Balance]) -> Option<Balance> {
    let protocol = section.need("protocol", "tcp or udp");
    let protocol =
        protocol.and_then(|value| value.word(&[("tcp", Protocol::Tcp), ("udp", Protocol::Udp)]));
    let port = section
        .need("port", "the port whose traffic is shared")
        .and_then(|value| {
            let port = value.number(1, u16::MAX)?;
            if earlier
                .iter()
                .any(|rule| rule.port == port && Some(rule.protocol) == protocol)
            {
                value.unlike("every port of a protocol once");
            }
            Some(port)
        });
    let known = [
        ("client-ip", Affinity::ClientIp),
        ("client-port", Affinity::ClientPort),
    ];
    let affinity = section
        .get("affinity")
        .map_or(Some(Affinity::ClientIp), |value| value.word(&known));
    let name = section
        .get("name")
        .map(|value| value.checked(words::LABEL, words::is_label));
    section.finish();
    let name = match name {
        Some(given) => given?,
        None => format!("port {}", port?),
    };
    Some(Balance {
        name,
        protocol: protocol?,
        port: port?,
        affinity: affinity?,
    })
}
