//! `cluster.toml`.

use super::{command, file, host, transpose};
use crate::NodeId;
use crate::config::load;
use crate::config::read::{Section, Value};
use crate::config::{
    Cluster, Etcd, Fence, Http, Network, NodeConfig, Notify, Ports, Quorum, Smtp, Tls, limits,
    words,
};
use crate::heartbeat::Profile;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

/// The port of a witness, unless given.
const WITNESS_PORT: u16 = 7409;
/// The port of a member of etcd, unless given.
const ETCD_PORT: u16 = 2379;
/// Longest run of a fencing command, unless given.
const FENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// The default of `[fence] delay`: enough for a typical BMC to cut the power.
const FENCE_DELAY: Duration = Duration::from_secs(5);

pub(super) fn read(root: &Section<'_>, dir: &Path, digest: String) -> Option<Cluster> {
    load::schema(root);
    let name = root
        .need("name", "a name")
        .and_then(|value| value.checked(words::NAME, words::is_name));
    let key_file = root.need(
        "key_file",
        "the file made by `understudy keygen`, the same on all nodes",
    );
    let key_file = key_file.and_then(|value| file(&value, dir));
    let profile = profile(root);
    let nodes = nodes(root);
    let quorum = root.section("quorum").map(|section| quorum(&section, dir));
    let ports = root
        .section("ports")
        .map_or(Some(Ports::default()), |section| ports(&section));
    let http = root
        .section("http")
        .map_or(Some(Http::default()), |section| http(&section, dir, ports));
    let fence = root.section("fence").map(|section| fence(&section, dir));
    let notify = root
        .section("notify")
        .map_or(Some(Notify::default()), |section| notify(&section, dir));
    Some(Cluster {
        name: name?,
        key_file: key_file?,
        profile: profile?,
        nodes: nodes?,
        quorum: transpose(quorum)?,
        ports: ports?,
        http: http?,
        fence: transpose(fence)?,
        notify: notify?,
        digest,
    })
}

fn profile(root: &Section<'_>) -> Option<Profile> {
    let known = ["lan", "virtual", "wan", "fast"].map(|word| (word, word));
    let word = root
        .get("profile")
        .map_or(Some("lan"), |value| value.word(&known));
    let mut profile = word.and_then(Profile::named).unwrap_or(Profile::LAN);
    let Some(times) = root.section("times") else {
        return word.map(|_| profile);
    };
    let fields: [(&'static str, &mut Duration); 10] = [
        ("pulse", &mut profile.pulse),
        ("degrade", &mut profile.degrade),
        ("promote", &mut profile.promote),
        ("patience", &mut profile.patience),
        ("resend", &mut profile.resend),
        ("witness_away", &mut profile.witness_away),
        ("witness_pulse", &mut profile.witness_pulse),
        ("look", &mut profile.look),
        ("hold", &mut profile.hold),
        ("settle", &mut profile.settle),
    ];
    let mut sound = true;
    for (key, time) in fields {
        if let Some(value) = times.get(key) {
            match value.duration(false) {
                Some(set) => *time = set,
                None => sound = false,
            }
        }
    }
    times.finish();
    // Times that could not be read would be judged by the profile's, which nobody wrote.
    if sound && let Some(fault) = profile.fault() {
        times.wrong(
            format!("times that do not go together ({fault})"),
            "times in proportion, as every profile has them",
        );
    }
    word.map(|_| profile)
}

fn nodes(root: &Section<'_>) -> Option<Vec<NodeConfig>> {
    let sections = root.sections("node");
    if sections.is_empty() {
        root.missing(
            "node",
            "[[node]] with name and addresses, once for each node",
        );
    }
    if sections.len() > limits::NODES {
        root.wrong(
            format!("{} nodes", sections.len()),
            format!("at most {}", limits::NODES),
        );
        return None;
    }
    let mut nodes: Vec<NodeConfig> = Vec::new();
    let mut taken: Vec<IpAddr> = Vec::new();
    let mut whole = true;
    for (place, section) in sections.iter().enumerate() {
        let name = section.need("name", "the node's name").and_then(|value| {
            let name = value.checked(words::NAME, words::is_name)?;
            let names: Vec<String> = nodes.iter().map(|node| node.name.clone()).collect();
            load::first(&name, &names, || {
                value.unlike("a name that no other node has")
            })
            .then_some(name)
        });
        let addresses = section.need(
            "addresses",
            "the node's IP addresses in the order of networks",
        );
        let networks = addresses.and_then(|value| {
            let networks = networks(&value, &mut taken)?;
            alike(&value, &networks, nodes.first()).then_some(networks)
        });
        let serial = section
            .get("serial")
            .map_or(Some(0), |value| value.number(0, u32::MAX));
        section.finish();
        match (name, networks, serial) {
            (Some(name), Some(networks), Some(serial)) => nodes.push(NodeConfig {
                id: NodeId(place as u16),
                name,
                networks,
                serial,
            }),
            _ => whole = false,
        }
    }
    whole.then_some(nodes)
}

/// A node's networks; `taken` are all addresses so far.
fn networks(value: &Value<'_>, taken: &mut Vec<IpAddr>) -> Option<Vec<Network>> {
    let list = value.list()?;
    let mut networks = Vec::new();
    for item in &list {
        let network = if item.is_table() {
            item.section().and_then(|section| network(&section))
        } else {
            host(item).map(|address| Network {
                bind: address,
                advertise: address,
                heartbeat: true,
                replication: true,
            })
        };
        let Some(network) = network else { continue };
        if load::first(&network.advertise, taken, || {
            item.unlike("an address that appears once: every node and network has its own")
        }) {
            taken.push(network.advertise);
            networks.push(network);
        }
    }
    if !(1..=limits::NETWORKS).contains(&list.len()) {
        value.wrong(
            format!("{} addresses", list.len()),
            format!("1 to {}", limits::NETWORKS),
        );
        return None;
    }
    (networks.len() == list.len()).then_some(networks)
}

fn network(section: &Section<'_>) -> Option<Network> {
    let advertise = section.get("advertise").map(|value| host(&value));
    let bind = section.get("bind").map(|value| host(&value));
    if advertise.is_none() && bind.is_none() {
        section.missing("bind", "the address where the node listens");
    }
    let (mut heartbeat, mut replication) = (true, true);
    if let Some(value) = section.get("roles") {
        let known = [("heartbeat", 0), ("replication", 1)];
        let list = value.list()?;
        let roles: Vec<i32> = list.iter().filter_map(|role| role.word(&known)).collect();
        (heartbeat, replication) = (roles.contains(&0), roles.contains(&1));
        if list.is_empty() {
            value.wrong("no role", "\"heartbeat\", \"replication\" or both");
        }
        if roles.len() < list.len() {
            section.finish();
            return None;
        }
    }
    section.finish();
    let bind = bind.or(advertise)??;
    Some(Network {
        bind,
        advertise: advertise.unwrap_or(Some(bind))?,
        heartbeat,
        replication,
    })
}

/// A network has two ends that are alike: what the first node says of its networks holds for all.
fn alike(value: &Value<'_>, networks: &[Network], first: Option<&NodeConfig>) -> bool {
    if !networks.iter().any(|network| network.heartbeat)
        || !networks.iter().any(|network| network.replication)
    {
        value.wrong(
            "networks that lack a role",
            "at least one with the role heartbeat and one with replication",
        );
        return false;
    }
    let Some(first) = first else { return true };
    if first.networks.len() != networks.len() {
        let expected = format!(
            "{} as node {} has: one for each network, in the same order",
            first.networks.len(),
            first.name
        );
        value.wrong(format!("{} addresses", networks.len()), expected);
        return false;
    }
    for (place, (ours, theirs)) in networks.iter().zip(&first.networks).enumerate() {
        if ours.advertise.is_ipv4() != theirs.advertise.is_ipv4() {
            value.wrong(
                format!("{} as number {}", ours.advertise, place + 1),
                format!(
                    "an address of the family of {} (node {}): the order of networks is the same on all nodes",
                    theirs.advertise, first.name
                ),
            );
            return false;
        }
        if (ours.heartbeat, ours.replication) != (theirs.heartbeat, theirs.replication) {
            value.wrong(
                format!("other roles of network {}", place + 1),
                format!("those that node {} gives it", first.name),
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
    Nobody,
}

fn quorum(section: &Section<'_>, dir: &Path) -> Option<Quorum> {
    let known = [
        ("witness", QuorumKindName::Witness),
        ("tiebreaker", QuorumKindName::Tiebreaker),
        ("etcd", QuorumKindName::Etcd),
        ("none", QuorumKindName::Nobody),
    ];
    let kind = section
        .need("kind", "witness, etcd, tiebreaker or none")
        .and_then(|value| value.word(&known));
    let quorum = match kind {
        None => {
            // What belongs here depends on the kind: the rest cannot be judged.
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
            section.refuse(&["address"], "endpoints: the addresses of all members");
            section.refuse(
                &["key_file"],
                "ca, certificate and key, or user and password_file",
            );
            etcd(section, dir).map(Quorum::Etcd)
        }
        Some(QuorumKindName::Nobody) => {
            section.refuse(&["address", "key_file"], "none: nobody is asked");
            Some(Quorum::Nobody)
        }
        Some(QuorumKindName::Tiebreaker) => {
            let address = section
                .need(
                    "address",
                    "the address that is pinged, usually the router's",
                )
                .and_then(|value| host(&value));
            section.refuse(&["key_file"], "none: a tiebreaker is only pinged");
            address.map(|address| Quorum::Tiebreaker { address })
        }
        Some(QuorumKindName::Witness) => {
            let address = section
                .need("address", "where `understudy witness` listens")
                .and_then(|value| listener(&value, WITNESS_PORT));
            let key_file = section.need(
                "key_file",
                "a key file of its own: it authorises voting and nothing else",
            );
            let key_file = key_file.and_then(|value| file(&value, dir));
            address
                .zip(key_file)
                .map(|(address, key_file)| Quorum::Witness { address, key_file })
        }
    };
    section.finish();
    quorum
}

fn etcd(section: &Section<'_>, dir: &Path) -> Option<Etcd> {
    let endpoints =
        section.need("endpoints", "the addresses of all members, such as [\"10.0.0.7:2379\", \"10.0.0.8:2379\", \"10.0.0.9:2379\"]");
    let endpoints = endpoints.and_then(|value| {
        let list = value.list()?;
        if !(1..=limits::ETCD).contains(&list.len()) {
            value.wrong(
                format!("{} members", list.len()),
                format!("1 to {}", limits::ETCD),
            );
        }
        let members: Vec<SocketAddr> = list
            .iter()
            .filter_map(|member| listener(member, ETCD_PORT))
            .collect();
        (members.len() == list.len()).then_some(members)
    });
    let path = |key| section.get(key).map(|value| file(&value, dir));
    let ca = path("ca");
    let identity = both(
        section,
        ["certificate", "key"],
        path("certificate"),
        path("key"),
    );
    let user = section
        .get("user")
        .map(|value| value.checked("the name of a user of etcd", |text| !text.is_empty()));
    let login = both(
        section,
        ["user", "password_file"],
        user,
        path("password_file"),
    );
    if ca.is_none() && (matches!(identity, Some(Some(_))) || matches!(login, Some(Some(_)))) {
        section.missing("ca", "the certificate that vouches for the members: with it TLS is spoken, and a password is not sent without");
        return None;
    }
    Some(Etcd {
        endpoints: endpoints?,
        ca: transpose(ca)?,
        identity: identity?,
        login: login?,
    })
}

/// Two keys that are there together, or not at all.
fn both<T, U>(
    section: &Section<'_>,
    keys: [&str; 2],
    one: Option<Option<T>>,
    other: Option<Option<U>>,
) -> Option<Option<(T, U)>> {
    match (one, other) {
        (None, None) => Some(None),
        (Some(one), Some(other)) => one.zip(other).map(Some),
        (one, _) => {
            section.missing(
                keys[usize::from(one.is_some())],
                &format!("{} and {} together", keys[0], keys[1]),
            );
            None
        }
    }
}

/// Where somebody listens.
fn listener(value: &Value<'_>, port: u16) -> Option<SocketAddr> {
    let address: SocketAddr = value.parsed(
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
        value.unlike("the address and the port of one host");
        return None;
    }
    Some(address)
}

fn ports(section: &Section<'_>) -> Option<Ports> {
    let default = Ports::default();
    let port = |key, default| {
        section
            .get(key)
            .map_or(Some(default), |value| value.number(1, u16::MAX))
    };
    let (heartbeat, control, http) = (
        port("heartbeat", default.heartbeat),
        port("control", default.control),
        port("http", default.http),
    );
    let console = section
        .get("console")
        .map_or(Some(default.console), |value| value.number(0, u16::MAX));
    section.finish();
    let ports = Ports {
        heartbeat: heartbeat?,
        control: control?,
        http: http?,
        console: console?,
    };
    if ports.control == ports.http || [ports.control, ports.http].contains(&ports.console) {
        let found = format!(
            "control {}, http {}, console {}",
            ports.control, ports.http, ports.console
        );
        section.wrong(found, "three different ports: all are TCP");
    }
    Some(ports)
}

fn http(section: &Section<'_>, dir: &Path, ports: Option<Ports>) -> Option<Http> {
    let all = "tls_port, certificate, key and token_file together: other hosts are answered only with TLS and a token";
    let port = section.need("tls_port", all);
    let port = port.and_then(|value| {
        let port = value.number(1, u16::MAX)?;
        if ports.is_some_and(|ports| [ports.http, ports.control, ports.console].contains(&port)) {
            value.unlike("a port of its own");
        }
        Some(port)
    });
    let path = |key| section.need(key, all).and_then(|value| file(&value, dir));
    let (certificate, key, token_file) = (path("certificate"), path("key"), path("token_file"));
    section.finish();
    Some(Http {
        tls: Some(Tls {
            port: port?,
            certificate: certificate?,
            key: key?,
            token_file: token_file?,
        }),
    })
}

fn fence(section: &Section<'_>, dir: &Path) -> Option<Fence> {
    let program = section.need(
        "command",
        "a program that switches off the node UNDERSTUDY_NODE",
    );
    let program = program.and_then(|value| command(&value, dir));
    let timeout = section
        .get("timeout")
        .map_or(Some(FENCE_TIMEOUT), |value| value.duration(false));
    let delay = section
        .get("delay")
        .map_or(Some(FENCE_DELAY), |value| value.duration(true));
    section.finish();
    Some(Fence {
        command: program?,
        timeout: timeout?,
        delay: delay?,
    })
}

fn notify(section: &Section<'_>, dir: &Path) -> Option<Notify> {
    let program = section.get("command").map(|value| command(&value, dir));
    let webhook = section.get("webhook").map(|value| {
        load::url(
            &value,
            &["https://", "http://"],
            "a URL that begins with https:// or http://",
        )
    });
    let body = section
        .get("webhook_body")
        .map(|value| value.text("a text").map(str::to_owned));
    if let Some(value) = section.get("webhook_body").filter(|_| webhook.is_none()) {
        value.wrong("no webhook", "the URL that gets it, as webhook");
    }
    let keys = ["mail_server", "mail_from", "mail_to"];
    let mail = keys
        .iter()
        .any(|key| section.get(key).is_some())
        .then(|| mail(section));
    section.finish();
    Some(Notify {
        command: transpose(program)?,
        webhook: transpose(webhook)?,
        webhook_body: transpose(body)?,
        mail: transpose(mail)?,
    })
}

fn mail(section: &Section<'_>) -> Option<Smtp> {
    let all = "mail_server, mail_from and mail_to together";
    let url = "smtps://HOST, or smtp://HOST where TLS begins by STARTTLS, with USER:PASSWORD@ before the host if it wants them";
    let server = section
        .need("mail_server", all)
        .and_then(|value| load::url(&value, &["smtps://", "smtp://"], url));
    let (address, is_address) = ("an address of mail", |text: &str| {
        text.parse::<lettre::message::Mailbox>().is_ok()
    });
    let from = section
        .need("mail_from", all)
        .and_then(|value| value.checked(address, is_address));
    let to = section
        .need("mail_to", all)
        .and_then(|value| value.texts("a list of addresses of mail", is_address));
    Some(Smtp {
        server: server?,
        from: from?,
        to: to?,
    })
}
