//! Parses `cluster.toml`.

use super::{none_if_setting_is_invalid, read_command, read_host_address, read_path};
use crate::load;
use crate::notification::{VARIABLES, substitute};
use crate::read::{Section, Value};
use crate::{
    Cluster, ConsoleCertificate, Etcd, Fence, Network, NodeConfig, Notify, Ports, Quorum, Smtp,
    limits, parse,
};
use cluster_core::NodeId;
use cluster_core::heartbeat::Profile;
use lettre::message::{Mailbox, Mailboxes};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

/// The default port of a witness.
const WITNESS_PORT: u16 = 7409;
/// The default port of an etcd member.
const ETCD_PORT: u16 = 2379;
/// The default timeout of the fence agent.
const FENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// The default of `[fence] delay`: enough for a typical BMC to cut the power.
const FENCE_DELAY: Duration = Duration::from_secs(5);

/// The tables of features that failover does not depend on.
pub(super) const AUXILIARY_TABLES: [&str; 2] = ["console", "notify"];

/// Reads the file, except for those of the [`AUXILIARY_TABLES`] that are `skipped`.
pub(super) fn read_cluster(
    root: &Section<'_>,
    dir: &Path,
    digest: String,
    skipped: &[&str],
) -> Option<Cluster> {
    let read_auxiliary = |key: &'static str| {
        root.get(key)
            .filter(|_| !skipped.contains(&key))?
            .read_section()
    };
    load::check_schema_version(root);
    let name = root
        .require("name", "the name of the cluster")
        .and_then(|value| value.read_validated_text(parse::NAME, parse::is_valid_name));
    let key_file = root.require(
        "key_file",
        "the file created by `understudy keygen`, identical on all nodes",
    );
    let key_file = key_file.and_then(|value| read_path(&value, dir));
    let profile = read_timing_profile(root);
    let nodes = read_nodes(root);
    let quorum = root
        .read_section("quorum")
        .map(|section| read_quorum(&section, dir));
    let ports = root
        .read_section("ports")
        .map_or(Some(Ports::default()), |section| read_ports(&section));
    let console = read_auxiliary("console").map(|section| read_console(&section, dir));
    let fence = root
        .read_section("fence")
        .map(|section| read_fence(&section, dir));
    let notify = read_auxiliary("notify").map_or(Some(Notify::default()), |section| {
        read_notify(&section, dir)
    });
    let (nodes, removed_nodes) = nodes?;
    Some(Cluster {
        name: name?,
        key_file: key_file?,
        profile: profile?,
        nodes,
        removed_nodes,
        quorum: none_if_setting_is_invalid(quorum)?,
        ports: ports?,
        console: none_if_setting_is_invalid(console)?,
        fence: none_if_setting_is_invalid(fence)?,
        notify: notify?,
        mistakes: root.list_mistakes(),
        digest,
    })
}

fn read_timing_profile(root: &Section<'_>) -> Option<Profile> {
    let choices =
        ["lan", "virtual", "wan", "fast"].map(|profile_name| (profile_name, profile_name));
    let profile_name = root
        .get("profile")
        .map_or(Some("lan"), |value| value.parse_keyword(&choices));
    let mut profile = profile_name
        .and_then(Profile::from_name)
        .unwrap_or(Profile::LAN);
    let Some(times) = root.read_section("times") else {
        return profile_name.map(|_| profile);
    };
    let fields: [(&'static str, &mut Duration); 11] = [
        ("heartbeat_interval", &mut profile.heartbeat_interval),
        ("degrade", &mut profile.degrade),
        ("promote", &mut profile.promote),
        ("consent_timeout", &mut profile.consent_timeout),
        ("resend", &mut profile.resend),
        ("witness_timeout", &mut profile.witness_timeout),
        ("witness_poll_interval", &mut profile.witness_poll_interval),
        ("startup_wait", &mut profile.startup_wait),
        ("suspend_timeout", &mut profile.suspend_timeout),
        ("settle", &mut profile.settle),
        ("disk_timeout", &mut profile.disk_timeout),
    ];
    let mut is_valid = true;
    for (key, time) in fields {
        if let Some(value) = times.get(key) {
            match value.parse_duration(false) {
                Some(set) => *time = set,
                None => is_valid = false,
            }
        }
    }
    times.report_unknown_keys();
    // After a parse error, do not check the timings against each other: the invalid value was
    // replaced by the profile's default, which the operator did not write.
    if is_valid && let Some(fault) = profile.validation_error() {
        times.report_problem(fault, "");
    }
    profile_name.map(|_| profile)
}

/// Returns the current nodes and the removed ones.
fn read_nodes(root: &Section<'_>) -> Option<(Vec<NodeConfig>, Vec<NodeConfig>)> {
    let sections = root.read_sections("node");
    if sections.is_empty() {
        root.report_problem_with_key(
            "node",
            "no node is defined",
            "add a [[node]] table with `name` and `addresses` for each node",
        );
    }
    if sections.len() > limits::MAX_NODES {
        root.report_problem(
            format!(
                "{} nodes are defined, but the limit is {}",
                sections.len(),
                limits::MAX_NODES
            ),
            "",
        );
        return None;
    }
    let mut nodes: Vec<NodeConfig> = Vec::new();
    let mut removed: Vec<NodeConfig> = Vec::new();
    let mut taken: Vec<IpAddr> = Vec::new();
    let mut all_valid = true;
    for (index, section) in sections.iter().enumerate() {
        let flag = section
            .get("removed")
            .map_or(Some(false), |value| value.parse_boolean());
        all_valid &= flag.is_some();
        // The name and the addresses of a removed node may be used again.
        let (mut no_nodes, mut no_addresses) = (Vec::new(), Vec::new());
        let (nodes, taken) = match flag {
            Some(true) => (&mut no_nodes, &mut no_addresses),
            _ => (&mut nodes, &mut taken),
        };
        let name = section
            .require("name", "the node's name")
            .and_then(|value| {
                let name = value.read_validated_text(parse::NAME, parse::is_valid_name)?;
                let names: Vec<String> = nodes.iter().map(|node| node.name.clone()).collect();
                load::check_unique(&name, &names, || {
                    value.reject_value("is already the name of another node", "")
                })
                .then_some(name)
            });
        let addresses = section.require("addresses", "the node's IP addresses, one per network");
        let networks = addresses.and_then(|value| {
            let networks = read_networks(&value, taken)?;
            check_networks_match_first_node(&value, &networks, nodes.first()).then_some(networks)
        });
        let serial = section
            .get("serial")
            .map_or(Some(0), |value| value.parse_integer(0, u32::MAX));
        section.report_unknown_keys();
        match (name, networks, serial) {
            (Some(name), Some(networks), Some(serial)) => nodes.push(NodeConfig {
                id: NodeId(index as u16),
                name,
                networks,
                serial,
            }),
            _ => all_valid = false,
        }
        removed.append(&mut no_nodes);
    }
    if all_valid && nodes.is_empty() && !removed.is_empty() {
        root.report_problem_with_key("node", "all nodes are removed", "keep at least one");
    }
    all_valid.then_some((nodes, removed))
}

/// Parses a node's networks. `taken` contains all addresses seen so far.
fn read_networks(value: &Value<'_>, taken: &mut Vec<IpAddr>) -> Option<Vec<Network>> {
    let list = value.read_list()?;
    let mut networks = Vec::new();
    for item in &list {
        let network = if item.is_table() {
            item.read_section()
                .and_then(|section| read_network(&section))
        } else {
            read_host_address(item).map(|address| Network {
                bind: address,
                advertise: address,
                heartbeat: true,
                replication: true,
            })
        };
        let Some(network) = network else { continue };
        if load::check_unique(&network.advertise, taken, || {
            item.report_problem(
                format!("{} is used twice", network.advertise),
                "each node needs its own address on each network",
            )
        }) {
            taken.push(network.advertise);
            networks.push(network);
        }
    }
    if !(1..=limits::MAX_NETWORKS).contains(&list.len()) {
        value.report_list_length(
            list.len(),
            format!("1 to {} addresses", limits::MAX_NETWORKS),
        );
        return None;
    }
    (networks.len() == list.len()).then_some(networks)
}

fn read_network(section: &Section<'_>) -> Option<Network> {
    let advertise = section
        .get("advertise")
        .map(|value| read_host_address(&value));
    let bind = section.get("bind").map(|value| read_host_address(&value));
    if advertise.is_none() && bind.is_none() {
        section.report_missing("bind", "the address on which the node listens");
    }
    let (mut heartbeat, mut replication) = (true, true);
    if let Some(value) = section.get("roles") {
        let choices = [("heartbeat", 0), ("replication", 1)];
        let list = value.read_list()?;
        let roles: Vec<i32> = list
            .iter()
            .filter_map(|role| role.parse_keyword(&choices))
            .collect();
        (heartbeat, replication) = (roles.contains(&0), roles.contains(&1));
        if list.is_empty() {
            value.report_list_length(0, "\"heartbeat\", \"replication\" or both");
        }
        if roles.len() < list.len() {
            section.report_unknown_keys();
            return None;
        }
    }
    section.report_unknown_keys();
    let bind = bind.or(advertise)??;
    Some(Network {
        bind,
        advertise: advertise.unwrap_or(Some(bind))?,
        heartbeat,
        replication,
    })
}

/// Checks that a node has a heartbeat network and a replication network, and that its networks
/// match the first node's in number, address family and roles.
fn check_networks_match_first_node(
    value: &Value<'_>,
    networks: &[Network],
    first: Option<&NodeConfig>,
) -> bool {
    if !networks.iter().any(|network| network.heartbeat)
        || !networks.iter().any(|network| network.replication)
    {
        value.report_problem(
            "this node lacks a network for heartbeats or for replication",
            "give at least one address the role \"heartbeat\" and one the role \"replication\"",
        );
        return false;
    }
    let Some(first) = first else { return true };
    if first.networks.len() != networks.len() {
        let expected = format!(
            "{} like node {}, because all nodes must list one address per network in the same \
             order",
            first.networks.len(),
            first.name
        );
        value.report_list_length(networks.len(), expected);
        return false;
    }
    for (index, (ours, theirs)) in networks.iter().zip(&first.networks).enumerate() {
        if ours.advertise.is_ipv4() != theirs.advertise.is_ipv4() {
            value.report_problem(
                format!(
                    "entry {} is {} for this node but {} for node {}, which mixes IPv4 and IPv6 \
                     in one network",
                    index + 1,
                    ours.advertise,
                    theirs.advertise,
                    first.name
                ),
                "list the networks in the same order on all nodes",
            );
            return false;
        }
        if (ours.heartbeat, ours.replication) != (theirs.heartbeat, theirs.replication) {
            value.report_problem(
                format!(
                    "entry {} has different `roles` than the corresponding entry of node {}",
                    index + 1,
                    first.name
                ),
                "give each network the same roles on all nodes",
            );
            return false;
        }
    }
    true
}

#[derive(Clone, Copy)]
enum QuorumKindName {
    Witness,
    Tiebreaker,
    Etcd,
    NoQuorum,
}

fn read_quorum(section: &Section<'_>, dir: &Path) -> Option<Quorum> {
    let choices = [
        ("witness", QuorumKindName::Witness),
        ("tiebreaker", QuorumKindName::Tiebreaker),
        ("etcd", QuorumKindName::Etcd),
        ("none", QuorumKindName::NoQuorum),
    ];
    let kind = section
        .require("kind", "witness, etcd, tiebreaker or none")
        .and_then(|value| value.parse_keyword(&choices));
    let quorum = match kind {
        None => {
            // The quorum's kind is missing or invalid, so the other keys, which depend on it,
            // cannot be validated.
            for key in [
                "address",
                "key_file",
                "endpoints",
                "ca",
                "certificate",
                "key",
                "user",
                "password_file",
            ] {
                section.get(key);
            }
            None
        }
        Some(QuorumKindName::Etcd) => {
            section.reject_keys_if_present(
                &["address"],
                "with kind = \"etcd\"",
                "list the addresses of all etcd members in `endpoints` instead",
            );
            section.reject_keys_if_present(
                &["key_file"],
                "with kind = \"etcd\"",
                "set `ca` with either `certificate` and `key`, or `user` and `password_file`",
            );
            read_etcd(section, dir).map(Quorum::Etcd)
        }
        Some(QuorumKindName::NoQuorum) => {
            section.reject_keys_if_present(
                &["address", "key_file"],
                "with kind = \"none\"",
                "remove it",
            );
            Some(Quorum::Disabled)
        }
        Some(QuorumKindName::Tiebreaker) => {
            let address = section
                .require("address", "the address to ping, usually the router's")
                .and_then(|value| read_host_address(&value));
            section.reject_keys_if_present(
                &["key_file"],
                "for a tiebreaker, which is only pinged",
                "remove it",
            );
            address.map(|address| Quorum::Tiebreaker { address })
        }
        Some(QuorumKindName::Witness) => {
            let address = section
                .require(
                    "address",
                    "the address on which `understudy witness` listens",
                )
                .and_then(|value| read_server_address(&value, WITNESS_PORT));
            let key_file = section.require(
                "key_file",
                "the witness's key file, which must differ from the cluster key",
            );
            let key_file = key_file.and_then(|value| read_path(&value, dir));
            address
                .zip(key_file)
                .map(|(address, key_file)| Quorum::Witness { address, key_file })
        }
    };
    section.report_unknown_keys();
    quorum
}

fn read_etcd(section: &Section<'_>, dir: &Path) -> Option<Etcd> {
    let endpoints = section.require(
        "endpoints",
        "the addresses of all members, such as [\"10.0.0.7:2379\", \"10.0.0.8:2379\", \
         \"10.0.0.9:2379\"]",
    );
    let endpoints = endpoints.and_then(|value| {
        let list = value.read_list()?;
        if !(1..=limits::MAX_ETCD_ENDPOINTS).contains(&list.len()) {
            value.report_list_length(
                list.len(),
                format!(
                    "the addresses of 1 to {} etcd members",
                    limits::MAX_ETCD_ENDPOINTS
                ),
            );
        }
        let members: Vec<SocketAddr> = list
            .iter()
            .filter_map(|member| read_server_address(member, ETCD_PORT))
            .collect();
        (members.len() == list.len()).then_some(members)
    });
    let path = |key| section.get(key).map(|value| read_path(&value, dir));
    let ca = path("ca");
    let identity = require_both_or_neither(
        section,
        ["certificate", "key"],
        path("certificate"),
        path("key"),
    );
    let user = section.get("user").map(|value| {
        value.read_validated_text("the name of an etcd user", |text| !text.is_empty())
    });
    let login = require_both_or_neither(
        section,
        ["user", "password_file"],
        user,
        path("password_file"),
    );
    if ca.is_none() && (matches!(identity, Some(Some(_))) || matches!(login, Some(Some(_)))) {
        section.report_missing(
            "ca",
            "the CA certificate of the etcd members, because credentials are sent only over TLS",
        );
        return None;
    }
    Some(Etcd {
        endpoints: endpoints?,
        ca: none_if_setting_is_invalid(ca)?,
        identity: identity?,
        login: login?,
    })
}

/// Validates two keys that must be either both present or both absent.
fn require_both_or_neither<T, U>(
    section: &Section<'_>,
    keys: [&str; 2],
    one: Option<Option<T>>,
    other: Option<Option<U>>,
) -> Option<Option<(T, U)>> {
    match (one, other) {
        (None, None) => Some(None),
        (Some(one), Some(other)) => one.zip(other).map(Some),
        (one, _) => {
            section.report_problem_with_key(
                keys[usize::from(one.is_some())],
                "this key is missing",
                format!("`{}` and `{}` must be set together", keys[0], keys[1]),
            );
            None
        }
    }
}

/// Parses a server address, with `port` as the default port.
fn read_server_address(value: &Value<'_>, port: u16) -> Option<SocketAddr> {
    let address: SocketAddr = value.parse_with(
        &format!("an IP address and a port, such as \"10.0.0.9:{port}\""),
        |text| {
            text.parse().ok().or_else(|| {
                text.parse::<IpAddr>()
                    .ok()
                    .map(|address| (address, port).into())
            })
        },
    )?;
    if address.ip().is_unspecified() || address.ip().is_multicast() || address.port() == 0 {
        value.report_unexpected_value("a unicast address and a port other than 0");
        return None;
    }
    Some(address)
}

fn read_ports(section: &Section<'_>) -> Option<Ports> {
    let default = Ports::default();
    let port = |key, default| {
        section
            .get(key)
            .map_or(Some(default), |value| value.parse_integer(1, u16::MAX))
    };
    let (heartbeat, control, http) = (
        port("heartbeat", default.heartbeat),
        port("control", default.control),
        port("http", default.http),
    );
    let console = section
        .get("console")
        .map_or(Some(default.console), |value| {
            value.parse_integer(0, u16::MAX)
        });
    let health = section.get("health").map_or(Some(default.health), |value| {
        let port = value.parse_integer(0, u16::MAX)?;
        if port != 0 && [control, http, console].contains(&Some(port)) {
            value.reject_value("is already used in [ports]", "choose another port");
        }
        Some(port)
    });
    section.report_unknown_keys();
    let ports = Ports {
        heartbeat: heartbeat?,
        control: control?,
        http: http?,
        health: health?,
        console: console?,
    };
    if ports.control == ports.http || [ports.control, ports.http].contains(&ports.console) {
        let text = format!(
            "two of the TCP ports are equal (control {}, http {}, console {})",
            ports.control, ports.http, ports.console
        );
        section.report_problem(text, "use three different ports");
    }
    Some(ports)
}

fn read_console(section: &Section<'_>, dir: &Path) -> Option<ConsoleCertificate> {
    let path = |key| {
        section
            .require_key_with_hint(key, "[console] needs `certificate` and `key`")
            .and_then(|value| read_path(&value, dir))
    };
    let (certificate, key) = (path("certificate"), path("key"));
    section.report_unknown_keys();
    Some(ConsoleCertificate {
        certificate: certificate?,
        key: key?,
    })
}

fn read_fence(section: &Section<'_>, dir: &Path) -> Option<Fence> {
    let program = section.require(
        "command",
        "a program that powers off the node named in UNDERSTUDY_NODE",
    );
    let program = program.and_then(|value| read_command(&value, dir));
    let timeout = section
        .get("timeout")
        .map_or(Some(FENCE_TIMEOUT), |value| value.parse_duration(false));
    let delay = section
        .get("delay")
        .map_or(Some(FENCE_DELAY), |value| value.parse_duration(true));
    let monitor = section.get("monitor").map_or(Some(None), |value| {
        let monitor = read_command(&value, dir)?;
        if program.as_ref() == Some(&monitor) {
            value.reject_value("would power off the peer", "use the agent's monitor action");
        }
        Some(Some(monitor))
    });
    section.report_unknown_keys();
    Some(Fence {
        monitor: monitor?,
        command: program?,
        timeout: timeout?,
        delay: delay?,
    })
}

fn read_notify(section: &Section<'_>, dir: &Path) -> Option<Notify> {
    let program = section
        .get("command")
        .map(|value| read_command(&value, dir));
    let webhook = section.get("webhook").map(|value| {
        load::read_url(
            &value,
            &["https://", "http://"],
            "a URL that begins with https:// or http://",
        )
    });
    let body = section
        .get("webhook_body")
        .map(|value| read_webhook_body(&value));
    if let Some(value) = section.get("webhook_body").filter(|_| webhook.is_none()) {
        value.reject_key(
            "without `webhook`",
            "set `webhook` to the URL to which the body is sent",
        );
    }
    let keys = ["mail_server", "mail_from", "mail_to"];
    let mail = keys
        .iter()
        .any(|key| section.get(key).is_some())
        .then(|| read_mail(section));
    section.report_unknown_keys();
    Some(Notify {
        command: none_if_setting_is_invalid(program)?,
        webhook: none_if_setting_is_invalid(webhook)?,
        webhook_body: none_if_setting_is_invalid(body)?,
        mail: none_if_setting_is_invalid(mail)?,
    })
}

fn read_webhook_body(value: &Value<'_>) -> Option<String> {
    let body = value.read_text("a string")?;
    let mut unknown = None;
    let filled = substitute(body, |name| {
        let is_word = !name.is_empty() && name.bytes().all(|it| it.is_ascii_alphabetic());
        if is_word && !VARIABLES.contains(&name) {
            unknown.get_or_insert(name.to_owned());
        }
        is_word.then(|| name.to_owned())
    });

    if body.trim().is_empty() {
        value.report_mistake_in_secret("the body is empty", "remove the key, or write '{text}'");
    } else if let Some(unknown) = unknown {
        let hint = format!("use one of {}", VARIABLES.join(", "));
        value.report_mistake_in_secret(&format!("{{{unknown}}} is not substituted"), &hint);
    } else if filled.trim_start().starts_with('{')
        && let Err(err) = serde_json::from_str::<serde::de::IgnoredAny>(body)
    {
        let text = format!("the body is not valid JSON ({err}), and is sent as plain text");
        let hint = r#"write it in single quotes, like '{"text": "{text}"}'"#;
        value.report_mistake_in_secret(&text, hint);
    }
    Some(body.to_owned())
}

/// Reads one address. A faulty one with a domain is only a mistake, because an error would also
/// disable the other channels. `effect` says what the mistake causes.
fn read_address(value: &Value<'_>, text: &str, effect: &str) -> Option<String> {
    if !text.contains('@') {
        return None;
    }

    if let Err(err) = text.parse::<Mailbox>() {
        let hint = "check it for characters that mail servers reject, such as `_` in the domain";
        value.report_mistake_in_secret(&format!("an address is invalid ({err}), {effect}"), hint);
    }
    Some(text.to_owned())
}

/// Reads one string or a list. A string may have several addresses, separated by commas.
fn read_recipients(value: &Value<'_>) -> Option<Vec<String>> {
    let split = |text: &str| {
        if text.parse::<Mailbox>().is_ok() {
            return Some(vec![text.to_owned()]);
        }
        let Ok(mailboxes) = text.parse::<Mailboxes>() else {
            // The valid addresses beside a faulty one must still get their mail.
            let parts = Vec::from_iter(text.split(',').map(str::trim));
            let is_list = parts.iter().all(|part| part.contains('@'));
            let parts = if is_list { parts } else { vec![text] };
            return parts
                .into_iter()
                .map(|part| read_address(value, part, "and gets no mail"))
                .collect();
        };
        let addresses = Vec::from_iter(mailboxes.iter().map(Mailbox::to_string));
        (!addresses.is_empty()).then_some(addresses)
    };

    let items = value.read_one_or_more()?;
    if items.is_empty() {
        value.report_mistake_in_secret("there is no recipient", "add a mail address");
    }

    let mut recipients = Vec::new();
    for item in items {
        recipients.extend(
            item.parse_with("a list of mail addresses", split)
                .unwrap_or_default(),
        );
    }
    Some(recipients)
}

fn read_sender(value: &Value<'_>) -> Option<String> {
    value.parse_with("a mail address", |text| {
        read_address(value, text, "so no mail is sent")
    })
}

fn read_mail(section: &Section<'_>) -> Option<Smtp> {
    let keys = "`mail_server`, `mail_from` and `mail_to` must be set together";
    let url = "smtps://HOST, or smtp://HOST for STARTTLS, with USER:PASSWORD@ before the host if \
         the server requires a login";
    let server = section
        .require_key_with_hint("mail_server", keys)
        .and_then(|value| load::read_url(&value, &["smtps://", "smtp://"], url));
    let from = section
        .require_key_with_hint("mail_from", keys)
        .and_then(|value| read_sender(&value));
    let to = section
        .require_key_with_hint("mail_to", keys)
        .and_then(|value| read_recipients(&value));
    Some(Smtp {
        server: server?,
        from: from?,
        to: to?,
    })
}
