//! Compares and reloads the configuration, and replaces nodes.
//!
//! When a server has failed permanently, its successor takes over its node name, and the previous
//! server is rejected if it ever returns.
//!
//! On every reachable node, the serial number in `cluster.toml` is raised first, which rejects the
//! previous server. The replicas then record that the peer's disk has changed, so the new server
//! gets a full initial copy and the old data is never used.

use super::{FIRST_REPORT_TIMEOUT, build_refusal_failure, require_known_state};
use crate::daemon::auxiliary::Feature;
use crate::daemon::config::config_monitor;
use crate::daemon::config::pending_changes::{
    Files, list_pending_changes, list_unapplied_cluster_keys,
};
use crate::daemon::mailbox::ModuleMessage;
use crate::daemon::modules::registry;
use crate::daemon::node::ModuleHandle;
use crate::daemon::node::{LocalConfig, Node};
use crate::daemon::requests::operator;
use crate::net;
use cluster_api::{
    ConfigChange, ConfigChanges, ConfigComparison, ConfigDiffResponse, ConfigFiles, Diff,
    NodeConfigDiff, NodeReplaceResponse, NodeReplaceResult, Pong, Request, SCHEMA, UnreachableNode,
};
use cluster_config::Module;
use cluster_config::changes::Activation;
use cluster_config::compare::NodeFacts;
use cluster_config::push::{FileImage, compute_revision};
use cluster_core::NodeId;
use cluster_core::failover::ReasonCode;
use cluster_core::heartbeat::Presence;
use crossbeam::channel::bounded;
use fsrepl_types::report::{Failure, FailureKind};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

fn build_config_failure(operation: &str, err: impl std::fmt::Display) -> Failure {
    Failure::new(FailureKind::Failed, operation, err.to_string(), "")
}

/// Returns the transferable files of this node's configuration.
pub fn collect_config_files(config: &LocalConfig) -> Result<ConfigFiles, Failure> {
    let files = cluster_config::push::pack_config_dir(&config.dir)
        .map_err(|err| build_config_failure("cannot read the configuration", err))?;
    Ok(ConfigFiles {
        schema: SCHEMA,
        files,
    })
}

/// Returns all other nodes, or only the named one.
fn other_nodes<'a>(
    node: &'a Node,
    only: Option<&'a str>,
) -> impl Iterator<Item = &'a cluster_config::NodeConfig> {
    node.config.cluster.nodes.iter().filter(move |member| {
        member.id != node.config.local_id && only.is_none_or(|name| name == member.name)
    })
}

/// Returns the differences between this node's configuration and that of the others.
pub fn diff_config_with_nodes(
    node: &Arc<Node>,
    only: Option<&str>,
) -> Result<ConfigDiffResponse, Failure> {
    let packed = collect_config_files(&node.config)?.files;
    let one = |member: &cluster_config::NodeConfig| {
        let diff = diff_config_with_node(node, member.id, &packed).map_or_else(
            |err| Diff::Unknown {
                error: err.to_string(),
            },
            Diff::Text,
        );
        NodeConfigDiff {
            node: member.name.clone(),
            diff,
        }
    };
    Ok(ConfigDiffResponse {
        schema: SCHEMA,
        nodes: other_nodes(node, only).map(one).collect(),
    })
}

fn diff_config_with_node(
    node: &Arc<Node>,
    to: cluster_core::NodeId,
    packed: &[FileImage],
) -> Result<String, Failure> {
    let theirs: ConfigFiles = operator::call_node(node, to, &Request::ConfigPack {})?;
    Ok(cluster_config::push::diff_configs(packed, &theirs.files))
}

/// Returns this node's configuration digests, version and accounts, for comparison with other
/// nodes.
pub fn collect_local_facts_for_node_comparison(node: &Node) -> NodeFacts {
    let modules: Vec<Module> = node
        .modules
        .list()
        .iter()
        .map(|handle| (*handle.module).clone())
        .collect();
    let facts = cluster_config::compare::collect_node_properties_for_comparison(
        &node.config.cluster,
        &modules,
        node.name(),
        &node.config.version,
    );
    NodeFacts {
        // Do not use the digest in `node.config.cluster`: it dates from the daemon's start, and
        // `understudy node replace` may have edited `cluster.toml` since.
        cluster: node.config.digest.get(),
        ..facts
    }
}

/// Fails if another node has different files. `config apply` transfers all of them, so a command
/// that adds or removes one module would change more than that. `operation` is the failed operation
/// in the error.
pub(super) fn require_equal_config(node: &Arc<Node>, operation: &str) -> Result<(), Failure> {
    let differences = diff_config_with_nodes(node, None)?.nodes;
    let Some(other) = differences
        .iter()
        .find(|other| other.diff != Diff::Text(String::new()))
    else {
        return Ok(());
    };
    let (name, local) = (&other.node, node.name());
    let (reason, hint) = match &other.diff {
        Diff::Unknown { error } => (
            format!("the configuration of {name} cannot be read: {error}"),
            "check that its daemon is running",
        ),
        Diff::Text(_) => (
            format!("the configuration of {name} differs from that of {local}"),
            "see `understudy config diff`, and run `understudy config apply` on the node with the \
             correct configuration",
        ),
    };
    Err(super::build_refusal_failure(operation, reason, hint))
}

/// Compares this node's configuration, version and accounts with those of every other node, and
/// returns the differences.
pub fn compare_config_with_other_nodes(node: &Arc<Node>) -> Result<ConfigComparison, Failure> {
    let local = collect_local_facts_for_node_comparison(node);
    let (mut findings, mut unreachable) = (Vec::new(), Vec::new());
    for member in other_nodes(node, None) {
        match operator::call_node::<NodeFacts>(node, member.id, &Request::ConfigFactsHere {}) {
            Ok(theirs) => findings.extend(cluster_config::compare::list_differences_between_nodes(
                &local, &theirs,
            )),
            Err(failure) => unreachable.push(UnreachableNode {
                node: member.name.clone(),
                error: failure.without_hint(),
            }),
        }
    }
    Ok(ConfigComparison {
        schema: SCHEMA,
        findings,
        unreachable,
    })
}

/// Reloads the configuration. New modules are started, and changes that need a restart are
/// reported.
pub fn reload_config(node: &Arc<Node>) -> Result<ConfigChanges, Failure> {
    require_known_state(node, &node.modules.names(), FIRST_REPORT_TIMEOUT)?;
    let applied = apply_files(node);
    if applied.is_ok() {
        node.changes.applied.accept_files(&node.config.dir);
        // Another node may have received the same edit.
        node.changes.wake_reconciler();
    }
    // A failed reload may also have applied some changes.
    node.running.reloads.fetch_add(1, SeqCst);
    config_monitor::refresh(node);
    let mut changes = applied?;
    // Measure what is not in effect, instead of predicting it.
    let pending = Files::load(node).map(|files| list_pending_changes(node, &files));
    for (module, change) in pending.unwrap_or_default() {
        let next_step = change.activation.next_step();
        changes.push(ConfigChange {
            file: module.map_or_else(|| "cluster.toml".into(), |name| format!("modules/{name}")),
            change: format!("{change}, not in effect yet; {next_step}"),
        });
    }
    Ok(ConfigChanges {
        schema: SCHEMA,
        changes,
    })
}

/// Applies the files as far as is possible without a restart, and returns the applied changes.
fn apply_files(node: &Arc<Node>) -> Result<Vec<ConfigChange>, Failure> {
    let invalid = |problems: Vec<cluster_config::Problem>| {
        let hint = "correct the configuration; nothing was changed";
        Failure::new(
            FailureKind::Usage,
            "cannot reload the configuration",
            registry::format_config_problems(&problems),
            hint,
        )
    };
    let cluster = cluster_config::load_cluster(&node.config.dir).map_err(invalid)?;
    let change = |file: &str, change: String| ConfigChange {
        file: file.to_owned(),
        change,
    };
    let mut changes: Vec<ConfigChange> = list_unapplied_cluster_keys(node, &cluster)
        .iter()
        .filter(|changed| changed.activation == Activation::Reload)
        .map(|changed| change("cluster.toml", format!("{changed}, takes effect now")))
        .collect();
    for member in &cluster.nodes {
        if node
            .config
            .cluster
            .node_with_id(member.id)
            .is_some_and(|known| known.name == member.name)
        {
            node.peers
                .serials
                .record_machine_replacement(member.id, member.serial);
        }
    }
    let names = cluster_config::load::list_module_names(&node.config.dir)
        .map_err(|problem| invalid(vec![problem]))?;
    let (mut loaded, mut left_farms) = (Vec::new(), Vec::new());
    for name in &names {
        let Ok(module) = cluster_config::load_module(&node.config.dir, name, &node.config.cluster)
        else {
            // The daemon keeps the nodes with which it started, so the files may be correct.
            cluster_config::load_module(&node.config.dir, name, &cluster).map_err(invalid)?;
            return Err(build_outdated_daemon_failure(node.name(), name));
        };
        if module.nodes.contains(&node.config.local_id) {
            loaded.push((name.clone(), module));
        } else if module.farm.is_some() {
            left_farms.push(name.clone());
        }
    }
    registry::leave_farms(node, &left_farms);
    // A module that no longer lists this node is removed here like a deleted one.
    let names: Vec<String> = loaded.iter().map(|(name, _)| name.clone()).collect();
    for (name, module) in loaded {
        let file = format!("modules/{name}");
        if let Some(handle) = node.modules.get(&name) {
            changes.extend(
                registry::reload_module(node, &handle, module)
                    .into_iter()
                    .map(|text| change(&file, text)),
            );
        } else {
            registry::start_module(node, module).map_err(|err| {
                build_config_failure(&format!("cannot start the new module {name}"), err)
            })?;
            changes.push(change(&file, "new".into()));
        }
    }
    let gone: Vec<String> = node
        .modules
        .names()
        .into_iter()
        .filter(|name| !names.contains(name))
        .collect();
    changes.extend(gone.iter().map(|name| {
        change(
            &format!("modules/{name}"),
            registry::remove_module(node, name).to_string(),
        )
    }));
    node.faults.clear_all(Feature::Configuration);
    node.faults.clear_all(Feature::Modules);
    node.console
        .load_users(&node.config.dir, &node.config.cluster);
    node.console.handle_modules_reloaded();
    node.notify
        .configure_channels(&cluster.notify)
        .map_err(|err| build_config_failure("cannot configure notifications", err))?;
    node.running.notify.replace(cluster.notify.clone());
    for key in super::keys::reload_keys(node)? {
        let text = format!("{key}: the new keys take effect now");
        changes.push(change("cluster.toml", text));
    }
    if list_unapplied_cluster_keys(node, &cluster).is_empty() {
        node.config.digest.replace(cluster.digest.clone());
    }
    node.peers.outboxes.broadcast_module_digests();
    Ok(changes)
}

/// Builds the failure for a module that is valid only with the current `cluster.toml`.
fn build_outdated_daemon_failure(node: &str, module: &str) -> Failure {
    build_refusal_failure(
        "cannot reload the configuration",
        format!(
            "module {module} needs a change of cluster.toml, such as a new node, that was made \
             after the daemon started"
        ),
        &format!(
            "restart the daemon on {node} (`systemctl restart understudy`), which does not stop \
             running modules"
        ),
    )
}

/// The timeout of a ping. A running daemon responds immediately.
const PING_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout for recording that a node was replaced. An engine responds from memory or after one
/// write.
const RECORD_TIMEOUT: Duration = Duration::from_secs(30);

/// Implements `understudy node replace`, which can be run on any other node.
pub fn replace_node(
    node: &Arc<Node>,
    name: &str,
    dry_run: bool,
) -> Result<NodeReplaceResponse, Failure> {
    let operation = format!("cannot replace node {name}");
    let target = operator::find_node(&node.config, name).map_err(|failure| Failure {
        operation: operation.clone(),
        ..failure
    })?;
    if target == node.config.local_id {
        return Err(build_refusal_failure(
            operation,
            "a node cannot replace itself",
            "run the command on another node of the cluster",
        ));
    }
    if let Some(message) = node.peers.replaced.message() {
        return Err(build_refusal_failure(
            operation,
            message,
            "run the command on a node that has not been replaced",
        ));
    }
    refuse_if_node_reachable(node, target, &operation)?;
    let other_nodes: Vec<NodeId> = node
        .config
        .cluster
        .nodes
        .iter()
        .map(|member| member.id)
        .filter(|id| ![target, node.config.local_id].contains(id))
        .collect();
    let offline: Vec<NodeId> = other_nodes
        .iter()
        .copied()
        .filter(|&id| !responds_to_ping(node, id))
        .collect();
    if let Some(&id) = offline
        .iter()
        .find(|&&id| may_have_common_mirror_module(&node.config, id, target))
    {
        let err = format!(
            "{}, which has the only other copy of the data on {name}, is unreachable",
            node.config.cluster.node_name(id)
        );
        return Err(build_refusal_failure(
            operation,
            err,
            "start the daemon there, or check that its addresses are reachable; if the two nodes \
             share no mirror, see `understudy config check`",
        ));
    }
    let serial = net::serial_for_replacement_server(node.peers.serials.get(target));
    let unreachable = offline
        .iter()
        .map(|&id| node.config.cluster.node_name(id).to_owned())
        .collect();
    let mut response = NodeReplaceResponse {
        schema: SCHEMA,
        node: name.to_owned(),
        serial,
        dry_run,
        nodes: Vec::new(),
        unreachable,
    };
    if dry_run {
        return Ok(response);
    }
    response
        .nodes
        .push(record_node_replacement(node, name, serial)?);
    let request = Request::NodeReplaced {
        node: name.to_owned(),
        serial,
    };
    for id in other_nodes.iter().filter(|id| !offline.contains(id)) {
        response
            .nodes
            .push(operator::call_node(node, *id, &request)?);
    }
    Ok(response)
}

fn responds_to_ping(node: &Node, id: NodeId) -> bool {
    operator::call_node_with_timeout::<Pong>(node, id, &Request::Ping {}, PING_TIMEOUT).is_ok()
}

/// Refuses to replace a reachable server, because it could be serving.
fn refuse_if_node_reachable(node: &Node, target: NodeId, operation: &str) -> Result<(), Failure> {
    let is_reachable = node
        .peers
        .heartbeats
        .get()
        .is_some_and(|heartbeats| heartbeats.node_reachability(target) == Presence::Reachable);
    if is_reachable || responds_to_ping(node, target) {
        let hint = "run `understudy shutdown` on that node and power it off first; if you only \
             need to do maintenance on it, use `understudy stop MODULE --node NODE` instead";
        return Err(build_refusal_failure(
            operation,
            "its daemon is still responding",
            hint,
        ));
    }
    Ok(())
}

/// Returns true if both nodes belong to one mirror, or if a module cannot be loaded.
fn may_have_common_mirror_module(config: &LocalConfig, one: NodeId, other: NodeId) -> bool {
    let Ok(names) = cluster_config::load::list_module_names(&config.dir) else {
        return true;
    };
    names.iter().any(|name| {
        cluster_config::load_module(&config.dir, name, &config.cluster).map_or(true, |module| {
            module.kind == cluster_config::ModuleKind::Mirror
                && [one, other].iter().all(|id| module.nodes.contains(id))
        })
    })
}

/// Records on this node that the server of node `name` was replaced, and discards all state of the
/// previous server.
pub fn record_node_replacement(
    node: &Arc<Node>,
    name: &str,
    serial: u32,
) -> Result<NodeReplaceResult, Failure> {
    let target = operator::find_node(&node.config, name)?;
    let operation = format!("cannot replace node {name} on {}", node.name());
    let failed = |err: String| {
        Failure::new(
            FailureKind::Failed,
            operation.clone(),
            err,
            "fix the cause and repeat the command",
        )
    };
    // Setting the serial number changes the digest of `cluster.toml`. Record the new digest as
    // applied only if the file had no other unapplied changes, so that such changes still show as a
    // difference.
    let current = cluster_config::load_cluster(&node.config.dir)
        .is_ok_and(|file| file.digest == node.config.digest.get());
    let (applied, before) = (&node.changes.applied, collect_config_files(&node.config));
    let cluster = cluster_config::edit::set_node_serial(&node.config.dir, name, serial)
        .map_err(|err| failed(err.to_string()))?;
    if let (Ok(before), Ok(after)) = (before, collect_config_files(&node.config)) {
        if applied.is_accepted(&before.files) {
            applied.accept_files(&node.config.dir);
        }
        if !applied.has_local_edits(&before.files) {
            applied.mark_shared(compute_revision(&after.files));
        }
    }
    if current {
        node.config.digest.replace(cluster.digest.clone());
        node.peers
            .clients
            .keys()
            .for_each(|&id| node.peers.outboxes.resend_state(id));
    }
    node.peers
        .serials
        .record_machine_replacement(target, cluster.node_replacement_serial(target));
    if let Some(client) = node.peers.clients.get(&target) {
        client.close_idle_connections();
    }
    node.status_store.forget_node(target);
    let mirrors: Vec<ModuleHandle> = node
        .modules
        .list()
        .into_iter()
        .filter(|handle| handle.peer_of(node.config.local_id) == Some(target))
        .collect();
    let mut modules = Vec::new();
    for handle in mirrors {
        let module = &handle.module.name;
        let (sender, receiver) = bounded(1);
        let _ = handle.inputs.send(ModuleMessage::PeerReplaced(sender));
        let recorded = receiver.recv_timeout(RECORD_TIMEOUT).map_err(|_| {
            failed(format!(
                "the daemon is busy with module {module} and did not respond in time"
            ))
        })?;
        recorded.map_err(|failure| Failure {
            kind: FailureKind::Failed,
            ..failure.wrap(
                format!("{operation} (module {module})"),
                "repeat the command",
            )
        })?;
        let message = format!(
            "{name} has been replaced: its previous server and that server's data are rejected \
             from now on, and the new server gets a full initial copy"
        );
        node.status_store
            .log_notice(module, &message, ReasonCode::PeerReplaced);
        modules.push(module.clone());
    }
    Ok(NodeReplaceResult {
        node: node.name().to_owned(),
        modules,
    })
}
