//! The configuration: compared between nodes, pushed to them, taken in.
//!
//! A server that died for good is replaced: the next one has its name, and the former one is refused whenever it comes back.
//!
//! On every node that can be reached, the number of the server is raised in `cluster.toml` first, so that the former one is
//! refused, and the replicas learn that the disk is another one then: a first copy for the new one, and no use of the old one.

use super::super::node::Node;
use super::refused;
use crate::api::{
    Away, Change, Changes, Compared, Diff, DifferenceTo, Differences, Files, Pong, Pushed,
    PushedTo, Replaced, ReplacedOn, Request, SCHEMA, Taken,
};
use crate::config::compare::NodeFacts;
use crate::config::push::FileImage;
use crate::config::{self, Module};
use crate::daemon::mailbox::Mail;
use crate::daemon::node::Handle;
use crate::daemon::{operator, registry};
use crate::heartbeat::Presence;
use crate::{NodeId, net};
use crossbeam::channel::bounded;
use fsrepl::report::{Failure, FailureKind};
use std::sync::Arc;
use std::time::Duration;

fn failed(what: &str, why: impl std::fmt::Display) -> Failure {
    Failure::new(FailureKind::Failed, what, why.to_string(), "see its log")
}

/// All files of this node's configuration.
pub fn pack(node: &Node) -> Result<Files, Failure> {
    let files = config::push::pack(&node.config)
        .map_err(|why| failed("cannot read the configuration", why))?;
    Ok(Files {
        schema: SCHEMA,
        files,
    })
}

/// Replaces this node's configuration.
pub fn unpack(node: &Arc<Node>, files: &[FileImage]) -> Result<Changes, Failure> {
    config::push::unpack(&node.config, files)
        .map_err(|why| failed("cannot take the configuration", why))?;
    reload(node)
}

/// Every other node, or the one that is named.
fn others<'a>(
    node: &'a Node,
    only: Option<&'a str>,
) -> impl Iterator<Item = &'a config::NodeConfig> {
    node.cluster
        .nodes
        .iter()
        .filter(move |member| member.id != node.me && only.is_none_or(|name| name == member.name))
}

/// To other nodes. What is carried is taken in here first: nothing unsound leaves this node.
pub fn push(node: &Arc<Node>, only: Option<&str>, dry_run: bool) -> Result<Pushed, Failure> {
    let here = if dry_run { None } else { Some(reload(node)?) };
    let packed = pack(node)?.files;
    let mut nodes = Vec::new();
    for member in others(node, only) {
        let answer = if dry_run {
            Taken::Differs(diff_to(node, member.id, &packed)?)
        } else {
            Taken::Changed(operator::ask(
                node,
                member.id,
                &Request::ConfigUnpack {
                    files: packed.clone(),
                },
            )?)
        };
        nodes.push(PushedTo {
            node: member.name.clone(),
            answer,
        });
    }
    if nodes.is_empty() {
        return Err(refused(
            "cannot push the configuration",
            "there is no other node of that name",
            "see cluster.toml",
        ));
    }
    Ok(Pushed {
        schema: SCHEMA,
        here,
        nodes,
    })
}

/// What differs between this node and the others.
pub fn diff(node: &Arc<Node>, only: Option<&str>) -> Result<Differences, Failure> {
    let packed = pack(node)?.files;
    let one = |member: &config::NodeConfig| {
        let diff = diff_to(node, member.id, &packed).map_or_else(
            |why| Diff::Unknown {
                error: why.to_string(),
            },
            Diff::Text,
        );
        DifferenceTo {
            node: member.name.clone(),
            diff,
        }
    };
    Ok(Differences {
        schema: SCHEMA,
        nodes: others(node, only).map(one).collect(),
    })
}

fn diff_to(node: &Arc<Node>, to: crate::NodeId, packed: &[FileImage]) -> Result<String, Failure> {
    let theirs: Files = operator::ask(node, to, &Request::ConfigPack {})?;
    Ok(config::push::diff(packed, &theirs.files))
}

/// What has to be the same on all nodes, as it is here.
pub fn facts(node: &Node) -> NodeFacts {
    let modules: Vec<Module> = node
        .modules
        .read()
        .values()
        .map(|handle| (*handle.module).clone())
        .collect();
    config::compare::facts_for_compare(&node.cluster, &modules, node.name(), &node.version)
}

/// What differs between nodes and should not.
pub fn compare(node: &Arc<Node>) -> Result<Compared, Failure> {
    let own = facts(node);
    let (mut findings, mut unreachable) = (Vec::new(), Vec::new());
    for member in others(node, None) {
        match operator::ask::<NodeFacts>(node, member.id, &Request::ConfigFactsHere {}) {
            Ok(theirs) => findings.extend(config::compare::compare(&own, &theirs)),
            Err(failure) => unreachable.push(Away {
                node: member.name.clone(),
                error: failure.to_string(),
            }),
        }
    }
    Ok(Compared {
        schema: SCHEMA,
        findings,
        unreachable,
    })
}

/// Takes in what has changed in the files: new modules start their threads, what takes effect only after a restart is said.
pub fn reload(node: &Arc<Node>) -> Result<Changes, Failure> {
    let bad = |problems: Vec<config::Problem>| {
        let cure = "correct it; nothing was changed";
        Failure::new(
            FailureKind::Usage,
            "cannot reload",
            registry::words(&problems),
            cure,
        )
    };
    let cluster = config::load_cluster(&node.config).map_err(bad)?;
    let change = |file: &str, change: String| Change {
        file: file.to_owned(),
        change,
    };
    let mut changes: Vec<Change> = config::reload::cluster_changes(&node.cluster, &cluster)
        .iter()
        .map(|changed| change("cluster.toml", changed.to_string()))
        .collect();
    for member in &cluster.nodes {
        if node
            .cluster
            .nodes
            .get(usize::from(member.id.0))
            .is_some_and(|known| known.name == member.name)
        {
            node.serials.learn(member.id, member.serial);
        }
    }
    let names = config::load::module_names(&node.config).map_err(|problem| bad(vec![problem]))?;
    let mut loaded = Vec::new();
    for name in &names {
        loaded.push((
            name.clone(),
            config::load_module(&node.config, name, &node.cluster).map_err(bad)?,
        ));
    }
    for (name, module) in loaded {
        let file = format!("modules/{name}");
        if let Some(handle) = node.module(&name) {
            changes.extend(
                registry::refresh(node, &handle, module)
                    .into_iter()
                    .map(|text| change(&file, text)),
            );
        } else {
            registry::start(node, module)
                .map_err(|why| failed("cannot start a new module", why))?;
            changes.push(change(&file, "new".into()));
        }
    }
    let gone: Vec<String> = node
        .modules
        .read()
        .keys()
        .filter(|name| !names.contains(name))
        .cloned()
        .collect();
    changes.extend(gone.iter().map(|name| {
        change(
            &format!("modules/{name}"),
            registry::retire(node, name).to_string(),
        )
    }));
    node.console.load(&node.config);
    node.console.readdress.notify_one();
    node.notify
        .configure(&cluster.notify)
        .map_err(|why| failed("cannot tell anybody", why))?;
    node.keys
        .replace(crate::engine::ring(&node.cluster.key_file)?);
    Ok(Changes {
        schema: SCHEMA,
        changes,
    })
}

/// Who is there answers at once.
const LOOK: Duration = Duration::from_secs(3);
/// A replica's engine answers from memory, or after one write.
const RECORD: Duration = Duration::from_secs(30);

/// `understudy node replace`: asked on any other node.
pub fn replace_everywhere(
    node: &Arc<Node>,
    name: &str,
    dry_run: bool,
) -> Result<Replaced, Failure> {
    let what = format!("cannot replace node {name}");
    let target = operator::node_named(node, name).map_err(|failure| Failure {
        what: what.clone(),
        ..failure
    })?;
    if target == node.me {
        return Err(refused(
            what,
            "it is this one",
            "say it on another node of the cluster",
        ));
    }
    if let Some(words) = node.replaced.words() {
        return Err(refused(
            what,
            words,
            "say it on a node that is not replaced",
        ));
    }
    must_be_gone(node, target, &what)?;
    let others: Vec<NodeId> = node
        .cluster
        .nodes
        .iter()
        .map(|member| member.id)
        .filter(|id| ![target, node.me].contains(id))
        .collect();
    let away: Vec<NodeId> = others
        .iter()
        .copied()
        .filter(|&id| !answers(node, id))
        .collect();
    if let Some(&id) = away.iter().find(|&&id| shares_a_mirror(node, id, target)) {
        let why = format!(
            "{} has copies of what it had, and cannot be reached",
            node.cluster.name_of(id)
        );
        return Err(refused(
            what,
            why,
            "start the daemon there, or look whether its addresses can be reached",
        ));
    }
    let serial = net::next_serial(node.serials.get(target));
    let unreachable = away
        .iter()
        .map(|&id| node.cluster.name_of(id).to_owned())
        .collect();
    let mut answer = Replaced {
        schema: SCHEMA,
        node: name.to_owned(),
        serial,
        dry_run,
        nodes: Vec::new(),
        unreachable,
    };
    if dry_run {
        return Ok(answer);
    }
    answer.nodes.push(replace_here(node, name, serial)?);
    let told = Request::NodeReplaced {
        node: name.to_owned(),
        serial,
    };
    for id in others.iter().filter(|id| !away.contains(id)) {
        answer.nodes.push(operator::ask(node, *id, &told)?);
    }
    Ok(answer)
}

fn answers(node: &Node, id: NodeId) -> bool {
    operator::ask_within::<Pong>(node, id, &Request::Ping {}, LOOK).is_ok()
}

/// A server that is there could be serving.
fn must_be_gone(node: &Node, target: NodeId, what: &str) -> Result<(), Failure> {
    let heard = node
        .beats
        .get()
        .is_some_and(|beats| beats.presence(target) == Presence::Heard);
    if heard || answers(node, target) {
        let cure = "say `understudy shutdown` there and switch it off first; for maintenance `understudy stop MODULE --node NODE` is enough";
        return Err(refused(what, "its daemon answers", cure));
    }
    Ok(())
}

fn shares_a_mirror(node: &Node, one: NodeId, other: NodeId) -> bool {
    let names = config::load::module_names(&node.config).unwrap_or_default();
    let modules = names
        .iter()
        .filter_map(|name| config::load_module(&node.config, name, &node.cluster).ok());
    modules
        .filter(|module| module.kind == config::ModuleKind::Mirror)
        .any(|module| [one, other].iter().all(|id| module.nodes.contains(id)))
}

/// On this node: what is known of the former server ends.
pub fn replace_here(node: &Arc<Node>, name: &str, serial: u32) -> Result<ReplacedOn, Failure> {
    let target = operator::node_named(node, name)?;
    let what = format!("cannot replace node {name} on {}", node.name());
    let failed = |why: String| {
        Failure::new(
            FailureKind::Failed,
            what.clone(),
            why,
            "correct that, and say it again",
        )
    };
    // What else the file says and this daemon does not run yet is still a difference.
    let current =
        config::load_cluster(&node.config).is_ok_and(|file| file.digest == *node.digest.read());
    let cluster =
        config::edit::serial(&node.config, name, serial).map_err(|why| failed(why.to_string()))?;
    if current {
        node.digest.write().clone_from(&cluster.digest);
        node.clients
            .keys()
            .for_each(|&id| node.outboxes.forgotten(id));
    }
    node.serials.learn(target, cluster.serial_of(target));
    if let Some(client) = node.clients.get(&target) {
        client.hang_up();
    }
    node.status_store.forget(target);
    let mirrors: Vec<Handle> = node
        .modules
        .read()
        .values()
        .filter(|handle| handle.peer_of(node.me) == Some(target))
        .cloned()
        .collect();
    let mut modules = Vec::new();
    for handle in mirrors {
        let module = &handle.module.name;
        let (sender, answered) = bounded(1);
        let _ = handle.inputs.send(Mail::PeerReplaced(sender));
        let recorded = answered
            .recv_timeout(RECORD)
            .map_err(|_| failed(format!("the thread of {module} is busy")))?;
        recorded.map_err(|failure| failed(format!("{module}: {failure}")))?;
        let words = format!(
            "{name} is replaced: its former server and its data are refused from now on, the next one gets a first copy"
        );
        node.status_store.note(module, &words, "peer_replaced");
        modules.push(module.clone());
    }
    Ok(ReplacedOn {
        node: node.name().to_owned(),
        modules,
    })
}
