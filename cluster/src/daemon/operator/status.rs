//! What `status` says: everything on the status store, as one answer. The same for who does not look: people are told of what their modules have
//! come to, by the node that serves, or the first that is heard where nobody does. And for who helps: what is to be seen of this node
//! without anything secret, no keys, no variables of modules, no data.

use super::super::node::{Handle, Node};
use crate::api::status::{Address, ClusterStatus, OnNode, Standing};
use crate::api::{Bundle, Forwarded, SCHEMA, TextFile, ToEngine, status as api};
use crate::config::ModuleKind;
use crate::daemon::mailbox::{Shown, Snapshot, rfc3339};
use crate::daemon::node;
use crate::failover::Readiness;
use crate::heartbeat::Presence;
use crate::notify::Notice;
use crate::verdict::news::Telling;
use crate::verdict::{Verdict, judge};
use crate::{NodeId, verdict};
use fsrepl::kept::consistent;
use fsrepl::node::api::{Kept, KeptTree, Lag, Request};
use fsrepl::node::keeping;
use fsrepl::node::options::Ack;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use std::{io, thread};

/// An engine answers that from memory.
const ENGINE: Duration = Duration::from_secs(2);

/// Everything, from memory: of what is kept, the newest.
pub fn brief(node: &Node) -> ClusterStatus {
    of(node, None, |handle, on_board| api::ModuleStatus {
        kept: kept(node, handle, None),
        ..shown(node, handle, on_board)
    })
}

/// What [`brief`] is made of, cheap to get: while it stays the same, that tells nothing new.
#[derive(PartialEq)]
pub struct Sources {
    changes: u64,
    nodes: Vec<api::NodeStatus>,
    farms: Vec<api::FarmOnNode>,
    warnings: Vec<api::Warning>,
    /// For words that depend on the clock.
    minute: u64,
}

pub fn sources(node: &Node) -> Sources {
    let farms: Vec<_> = node.farms.lock().values().cloned().collect();
    let mut nodes = nodes(node);
    steady(&mut nodes);
    // A long silence is told anew each minute.
    nodes
        .iter_mut()
        .flat_map(|node| &mut node.networks)
        .for_each(|network| network.silence_seconds = network.silence_seconds.min(60.0));
    Sources {
        changes: node.status_store.changes(),
        nodes,
        farms: farms.iter().map(|farm| farm.status()).collect(),
        warnings: warnings(node),
        minute: node.now().as_secs() / 60,
    }
}

/// Takes away what moves while nothing changes.
pub fn steady(nodes: &mut [api::NodeStatus]) {
    let up = nodes
        .iter_mut()
        .flat_map(|node| &mut node.networks)
        .filter(|network| network.state == "up");
    up.for_each(|network| network.silence_seconds = 0.0);
}

fn warnings(node: &Node) -> Vec<api::Warning> {
    [
        node::program(&node.home.program),
        node::room(&node.home.state, &node.home.run),
    ]
    .concat()
}

/// Everything, or one module, as its engines say it.
pub fn whole(node: &Node, only: Option<&str>) -> ClusterStatus {
    of(node, only, |handle, on_board| {
        let engine = engine_kept(node, handle);
        let kept = kept(node, handle, engine.as_ref());
        let local = engine.unwrap_or_else(|| offline_kept(handle));
        let module = shown(node, handle, on_board);
        api::ModuleStatus {
            kept,
            consistent: local.consistent,
            peer_consistent: peer_snapshot(node, &module),
            crash_consistent: local.crash_consistent,
            lag: lag(node, handle, on_board),
            ..module
        }
    })
}

fn of(
    node: &Node,
    only: Option<&str>,
    module: impl Fn(&Handle, &Shown) -> api::ModuleStatus,
) -> ClusterStatus {
    let (_, own) = node.status_store.all();
    let handles: Vec<Handle> = node.modules.read().values().cloned().collect();
    let wanted = handles
        .iter()
        .filter(|handle| only.is_none_or(|name| name == handle.module.name));
    let mut whole = ClusterStatus {
        schema: SCHEMA,
        cluster: node.cluster.name.clone(),
        node: node.name().to_owned(),
        version: node.version.clone(),
        config_digest: node.digest.read().clone(),
        modules: wanted
            .filter_map(|handle| {
                own.get(&handle.module.name)
                    .map(|shown| module(handle, shown))
            })
            .collect(),
        nodes: nodes(node),
        quorum: quorum(node),
        warnings: warnings(node),
        to_look_at: None,
    };
    whole.to_look_at = Some(verdict::findings(&whole));
    for module in &mut whole.modules {
        module.verdict = Some(judge(module, &whole.quorum, SystemTime::now()));
    }
    whole
}

/// What a module has come to, without asking anybody.
pub fn judged(node: &Node, name: &str) -> Option<(api::ModuleStatus, Verdict)> {
    let handle = node.module(name)?;
    let module = shown(
        node,
        &handle,
        &Shown {
            facts: None,
            snapshot: node.status_store.own(name)?,
        },
    );
    let verdict = judge(&module, &quorum(node), SystemTime::now());
    Some((module, verdict))
}

fn quorum(node: &Node) -> api::QuorumStatus {
    let quorum = node.quorum();
    api::QuorumStatus {
        kind: quorum.name().into(),
        words: quorum.words().into(),
        meant: Some(node.cluster.quorum.is_some() || node.cluster.fence.is_some()),
    }
}

/// A daemon that has just started may get a node's status before the first heartbeat that counts: that node is not gone.
fn is_reachable(node: &Node, id: NodeId) -> bool {
    match node
        .beats
        .get()
        .map_or(Presence::Unknown, |beats| beats.presence(id))
    {
        Presence::Heard => true,
        Presence::Lost => false,
        Presence::Unknown => {
            id == node.me
                || node
                    .status_store
                    .other(id)
                    .is_some_and(|said| said.at.elapsed() < node.cluster.profile.promote)
        }
    }
}

fn nodes(node: &Node) -> Vec<api::NodeStatus> {
    let one = |id: NodeId, name: &str| {
        let own = id == node.me;
        let beats = node.beats.get();
        let links = beats
            .filter(|_| !own)
            .map(|beats| beats.links(id))
            .unwrap_or_default();
        let network = |link: &crate::net::beats::LinkView| api::NetworkStatus {
            network: link.network.into(),
            state: format!("{:?}", link.state).to_lowercase(),
            silence_seconds: link.silence.as_secs_f64(),
        };
        let other = node.status_store.other(id);
        api::NodeStatus {
            node: name.to_owned(),
            reachable: is_reachable(node, id),
            version: if own {
                Some(node.version.clone())
            } else {
                other.as_ref().map(|other| other.version.clone())
            },
            config_digest: if own {
                Some(node.digest.read().clone())
            } else {
                other.map(|other| other.config_digest.clone())
            },
            networks: links.iter().map(network).collect(),
        }
    };
    node.cluster
        .nodes
        .iter()
        .map(|member| one(member.id, &member.name))
        .collect()
}

/// What is on the status store.
fn shown(node: &Node, handle: &Handle, on_board: &Shown) -> api::ModuleStatus {
    let module = &handle.module;
    let snapshot = &on_board.snapshot;
    let mut value = api::ModuleStatus {
        name: module.name.clone(),
        kind: kind(module.kind).to_owned(),
        node: node.name().to_owned(),
        here: snapshot.here.clone(),
        nodes: module
            .nodes
            .iter()
            .map(|&id| on_node(node, id, &module.name, on_board))
            .collect(),
        resync: snapshot.resync.clone(),
        can_fail_over: can_fail_over(node, handle, on_board),
        virtual_ips: addresses(node, handle, on_board),
        served_until: node.status_store.served_until(&module.name).map(rfc3339),
        checks: snapshot.checks.clone(),
        failover: snapshot.failover_on,
        checks_on: snapshot.checks_on,
        directories: module
            .replicate
            .iter()
            .map(|replicate| replicate.directory.clone())
            .collect(),
        directory_states: snapshot.directories.clone(),
        farm: node.farm_status(&module.name),
        ..api::ModuleStatus::default()
    };
    if let Some(there) = checks_elsewhere(node, &value) {
        // What fails here may keep this node from taking over.
        value.checks = there
            .into_iter()
            .chain(
                value
                    .checks
                    .into_iter()
                    .filter(|check| check.ok == Some(false)),
            )
            .collect();
    }
    if value.can_fail_over.reason_code == "other_configuration" {
        for on in value.nodes.iter_mut().filter(|on| on.state == "SECOND") {
            on.readiness = Readiness::NotReady;
            on.reason =
                "has everything, but would run the module with another configuration".into();
            on.reason_code = "other_configuration".into();
        }
    }
    value
}

/// Of the node that serves, unless this one does.
fn checks_elsewhere(node: &Node, module: &api::ModuleStatus) -> Option<Vec<api::CheckStatus>> {
    let name = &module
        .leader()
        .filter(|_| !module.on(node.name()).is_some_and(OnNode::leads))?
        .node;
    let other = node.status_store.other(node.cluster.node(name)?.id)?;
    let checks = &other.modules.get(&module.name)?.snapshot.checks;
    Some(
        checks
            .iter()
            .map(|check| api::CheckStatus {
                node: Some(name.clone()),
                ..check.clone()
            })
            .collect(),
    )
}

fn kind(kind: ModuleKind) -> &'static str {
    match kind {
        ModuleKind::Mirror => "mirror",
        ModuleKind::Farm => "farm",
        ModuleKind::Service => "service",
    }
}

fn on_node(node: &Node, id: NodeId, module: &str, own: &Shown) -> OnNode {
    let other = node.status_store.other(id);
    let reachable = is_reachable(node, id);
    let snapshot = if id == node.me {
        Some(&own.snapshot)
    } else {
        other
            .as_ref()
            .and_then(|other| Some(&other.modules.get(module)?.snapshot))
    };
    let mut said_last = snapshot.map_or_else(
        || Standing {
            state: "STOP".into(),
            reason: "nothing is known of it".into(),
            reason_code: "unknown".into(),
            ..Standing::default()
        },
        |snapshot| snapshot.here.clone(),
    );
    if let (Some(snapshot), false) = (snapshot, reachable) {
        said_last.readiness = Readiness::NotReady;
        said_last.reason = format!("not heard; was {}: {}", snapshot.state, snapshot.reason);
        said_last.reason_code = "unreachable".into();
    }
    // What it runs, which need not be what its files say.
    let running = snapshot
        .map(|snapshot| snapshot.config.clone())
        .filter(|config| !config.is_empty());
    let own_digest = || {
        node.module(module)
            .map_or_else(String::new, |handle| handle.module.digest.clone())
    };
    OnNode {
        node: node.cluster.name_of(id).to_owned(),
        said_last,
        reachable,
        silent_since: node.status_store.silent_since(id).map(rfc3339),
        version: if id == node.me {
            Some(node.version.clone())
        } else {
            other.as_ref().map(|other| other.version.clone())
        },
        config_digest: if id == node.me {
            Some(own_digest())
        } else {
            running.or_else(|| {
                other
                    .as_ref()
                    .and_then(|other| other.digests.get(module).cloned())
            })
        },
        alike: snapshot
            .map(|snapshot| snapshot.alike.clone())
            .unwrap_or_default(),
    }
}

/// Of the node that serves, wherever that is, unless the other one knows that it could not.
fn can_fail_over(node: &Node, handle: &Handle, own: &Shown) -> api::CanFailOver {
    let leads = |shown: &Snapshot| matches!(shown.state.as_str(), "PRIM" | "ALONE");
    let peer = handle
        .peer_of(node.me)
        .and_then(|id| node.status_store.other(id));
    let there = peer.and_then(|other| {
        other
            .modules
            .get(&handle.module.name)
            .map(|shown| shown.snapshot.clone())
    });
    let (one, other) = match there {
        Some(there) if leads(&there) && !leads(&own.snapshot) => {
            (there, Some(own.snapshot.clone()))
        }
        there => (own.snapshot.clone(), there),
    };
    let cannot = other
        .map(|other| other.can_fail_over)
        .filter(|other| one.can_fail_over.now && other.reason_code == api::CanFailOver::CANNOT_ASK);
    cannot.unwrap_or(one.can_fail_over)
}

fn addresses(node: &Node, handle: &Handle, own: &Shown) -> Vec<Address> {
    let addressed = |other: &super::super::status_store::RemoteStatus| {
        other
            .modules
            .get(&handle.module.name)
            .is_some_and(|shown| shown.snapshot.addressed)
    };
    let holder = if own.snapshot.addressed {
        Some(node.me)
    } else {
        handle.module.nodes.iter().copied().find(|&id| {
            node.status_store
                .other(id)
                .as_deref()
                .is_some_and(addressed)
        })
    };
    let one = |address: &crate::config::VirtualIp| Address {
        name: address.name.clone(),
        address: format!("{}/{}", address.address, address.prefix),
        interface: address.interface.clone(),
        script: address.script.is_some(),
        node: holder.map(|id| node.cluster.name_of(id).to_owned()),
    };
    handle.module.virtual_ips.iter().map(one).collect()
}

fn lag(node: &Node, handle: &Handle, own: &Shown) -> Option<Lag> {
    if !matches!(handle.module.ack, Ack::Fsync | Ack::Async) || own.snapshot.state != "PRIM" {
        return None;
    }
    let counters = super::engines::status(node, &handle.module, ENGINE)?.counters;
    Some(Lag {
        bytes: *counters.get("on_way_bytes")?,
        seconds: *counters.get("on_way_milliseconds")? as f64 / 1000.0,
    })
}

/// Wherever the module serves.
pub fn lag_of_leader(node: &Node, name: &str) -> Option<Lag> {
    let leader = node.cluster.node(&judged(node, name)?.0.leader()?.node)?.id;
    let question = crate::api::Request::Status {
        module: Some(name.to_owned()),
    };
    let mut status = if leader == node.me {
        whole(node, Some(name))
    } else {
        super::ask_within(node, leader, &question, ENGINE).ok()?
    };
    status.modules.pop()?.lag
}

/// What the engines on this node say is kept in their replicas.
fn engine_kept(node: &Node, handle: &Handle) -> Option<Kept> {
    if handle.module.kind != ModuleKind::Mirror {
        return None;
    }
    let answer = super::engines::ask(node, &handle.module, &Request::Kept {}, None, ENGINE).ok()?;
    serde_json::from_value(answer).ok()
}

/// On all its nodes, each with the node where it lies: this one's own word, and the last of the others.
fn kept(node: &Node, handle: &Handle, engine: Option<&Kept>) -> Vec<KeptTree> {
    let on = |&id: &NodeId| {
        let name = &handle.module.name;
        let told = || {
            node.status_store
                .other(id)
                .and_then(|other| Some(other.modules.get(name)?.snapshot.kept.clone()))
        };
        let own = || {
            engine
                .map(|engine| engine.kept.clone())
                .or_else(|| Some(node.status_store.own(name)?.kept))
        };
        let trees = if id == node.me { own() } else { told() };
        let name = node.cluster.name_of(id).to_owned();
        // Names of files are data: a status goes to monitoring systems and into the support file.
        trees
            .unwrap_or_default()
            .into_iter()
            .map(move |tree| KeptTree {
                node: Some(name.clone()),
                newest_files: Vec::new(),
                ..tree
            })
    };
    handle.module.nodes.iter().flat_map(on).collect()
}

/// Reads the snapshot state from the module's first directory, for when no engine runs.
fn offline_kept(handle: &Handle) -> Kept {
    let first = handle.module.replicate.first();
    first
        .and_then(|one| keeping::offline(&one.directory).ok())
        .unwrap_or_default()
}

/// Returns the snapshot state of this node, whether or not an engine runs.
pub(super) fn local_kept(node: &Node, handle: &Handle) -> Kept {
    engine_kept(node, handle).unwrap_or_else(|| offline_kept(handle))
}

/// Queries the snapshot of a peer that this node is resynchronising. Operators usually check the
/// primary, and must learn there that losing it would leave no usable copy.
fn peer_snapshot(node: &Node, module: &api::ModuleStatus) -> Option<consistent::Shown> {
    let peer = module.other(node.name())?;
    let is_inconsistent = peer.data.as_deref() == Some("inconsistent");
    if !(peer.reachable && is_inconsistent && module.on(node.name())?.serves()) {
        return None;
    }
    let request = crate::api::Request::Engine(ToEngine {
        module: module.name.clone(),
        node: Some(peer.node.clone()),
        directory: None,
        request: Request::Kept {},
    });
    let id = node.cluster.node(&peer.node)?.id;
    let response: Forwarded<Kept> = super::ask_within(node, id, &request, ENGINE).ok()?;
    response.answer.consistent
}

/// Most bytes of the end of one file.
const TAIL: usize = 256 * 1024;
/// Most bytes of the ends of all files together: an answer has to fit into one line of the control socket.
const TAILS: usize = 512 * 1024;
/// What is told of the system.
const SYSTEM: [&str; 4] = [
    "/proc/mounts",
    "/proc/meminfo",
    "/proc/loadavg",
    "/proc/version",
];

/// Names of files and their content.
pub fn support(node: &Node) -> Bundle {
    let mut files = vec![file(
        "status.json",
        &serde_json::to_string_pretty(&whole(node, None)).unwrap_or_default(),
    )];
    if let Ok(text) = std::fs::read_to_string(node.config.join("cluster.toml")) {
        files.push(file("cluster.toml", &redact(&text)));
    }
    let modules = node.modules.read();
    let most = (TAILS / (2 * modules.len() + SYSTEM.len())).min(TAIL);
    for handle in modules.values() {
        let name = &handle.module.name;
        if let Ok(text) = std::fs::read_to_string(handle.module.folder.join("module.toml")) {
            files.push(file(&format!("modules/{name}/module.toml"), &redact(&text)));
        }
        files.push(tail(
            &format!("log/{name}.log"),
            &node.status_store.log_file(name),
            most,
        ));
        let mut engines = handle.module.engines();
        if engines.is_empty() {
            engines.push(name.clone());
        }
        let share = most / engines.len();
        for engine in engines {
            files.push(tail(
                &format!("engine/{engine}.log"),
                &node.home.log(&engine),
                share,
            ));
        }
    }
    for name in SYSTEM {
        files.push(tail(name.trim_start_matches('/'), Path::new(name), most));
    }
    Bundle {
        schema: SCHEMA,
        node: node.name().to_owned(),
        files,
    }
}

fn file(name: &str, text: &str) -> TextFile {
    TextFile {
        name: name.to_owned(),
        text: text.to_owned(),
    }
}

fn tail(name: &str, path: &Path, most: usize) -> TextFile {
    let bytes = std::fs::read(path).unwrap_or_default();
    let from = bytes.len().saturating_sub(most);
    file(name, &String::from_utf8_lossy(&bytes[from..]))
}

/// Values that may be secret: variables of a module, whatever sounds like a password, addresses with credentials.
pub fn redact(text: &str) -> String {
    let mut variables = false;
    let line = |line: &str| {
        let trimmed = line.trim_start();
        if trimmed.starts_with('[') {
            variables = trimmed.starts_with("[variables]");
        }
        let key = trimmed.split('=').next().unwrap_or_default().to_lowercase();
        let secret = ["password", "secret", "token", "webhook", "mail_server"]
            .iter()
            .any(|word| key.contains(word));
        match line.split_once('=') {
            Some((key, _)) if (variables || secret) && !trimmed.starts_with('#') => {
                format!("{key}= \"(removed)\"")
            }
            _ => line.to_owned(),
        }
    };
    text.lines().map(line).collect::<Vec<_>>().join("\n")
}

/// Between two looks.
const LOOK: Duration = Duration::from_secs(2);

/// Looks as long as the daemon runs.
pub fn tell_news(node: &Arc<Node>) -> io::Result<()> {
    let node = Arc::downgrade(node);
    let look = move || {
        let mut known = BTreeMap::new();
        while let Some(node) = node.upgrade() {
            if node.notify.is_configured() {
                look(&node, &mut known);
            }
            drop(node);
            thread::sleep(LOOK);
        }
    };
    thread::Builder::new()
        .name("news".to_owned())
        .spawn(look)
        .map(drop)
}

fn look(node: &Node, known: &mut BTreeMap<String, Telling>) {
    let names: Vec<String> = node.modules.read().keys().cloned().collect();
    known.retain(|name, _| names.contains(name));
    for name in names {
        let Some((module, verdict)) = judged(node, &name) else {
            continue;
        };
        let serving: Vec<&str> = module
            .nodes
            .iter()
            .filter(|on| on.serves())
            .map(|on| on.node.as_str())
            .collect();
        // Of a farm, which of its servers are up is no move.
        let place = if module.is_mirror() {
            serving.join(" ")
        } else {
            String::new()
        };
        let Some(news) =
            known
                .entry(name.clone())
                .or_default()
                .see(&verdict, &place, Instant::now())
        else {
            continue;
        };
        let speaker = serving.first().copied().or_else(|| {
            module
                .nodes
                .iter()
                .find(|on| on.reachable)
                .map(|on| on.node.as_str())
        });
        if speaker == Some(node.name()) {
            node.notify.tell(&Notice {
                cluster: node.cluster.name.clone(),
                node: node.name().to_owned(),
                module: name,
                news,
                verdict,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_removed_and_the_rest_stays() {
        let text = "[application]\nstart = \"start\"\n[variables]\nPORT = \"5432\"\n[notify]\nwebhook = \"http://u:p@h\"\ncommand = [\"c\"]";
        let redacted = redact(text);
        assert!(!redacted.contains("5432") && !redacted.contains("u:p"));
        assert!(redacted.contains("start = \"start\"") && redacted.contains("command"));
    }
}
