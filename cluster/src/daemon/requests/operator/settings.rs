//! `understudy failover` and `checks`, whose settings belong to the module and not to a node.

use super::{commands, find_module};
use crate::daemon::node::Node;
use cluster_api::settings::{Setting, Settings};
use cluster_api::{ModuleCommand, NodeOutcome, Request};
use fsrepl_types::report::Failure;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

/// Returns the latest commands that any node of `module` is known to have.
fn find_latest(node: &Node, module: &str) -> Settings {
    let members = node
        .modules
        .get(module)
        .map(|handle| handle.module.nodes.clone());
    let advertised = |id| {
        Some(
            node.status_store
                .remote_status(id)?
                .modules
                .get(module)?
                .snapshot
                .settings,
        )
    };
    let local = node.status_store.desired_state(module).settings;
    members
        .into_iter()
        .flatten()
        .filter_map(advertised)
        .fold(local, Settings::merge)
}

/// Gives an operator's `failover` or `checks` command its place after all known ones.
pub(super) fn assign_sequence(node: &Node, request: &mut Request) -> Result<(), Failure> {
    let (Request::Failover(command) | Request::Checks(command)) = request else {
        return Ok(());
    };
    if command.node.is_some() {
        let module = command.module.clone();
        let verb = request.command_name();
        let operation = format!("cannot switch {verb} of {module} on one node");
        return Err(super::build_usage_failure(
            operation,
            "the setting belongs to the module",
            "specify no node",
        ));
    }
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    command.sequence =
        Some(find_latest(node, &command.module).next_sequence(now.as_millis() as u64));
    Ok(())
}

/// Executes a `failover` or `checks` command on this node, unless a later one has overtaken it.
pub(super) fn switch(
    node: &Arc<Node>,
    request: &Request,
    command: &ModuleCommand,
) -> Result<NodeOutcome, Failure> {
    find_module(node, &command.module)?;
    let (Some(sequence), false) = (command.sequence, command.dry_run) else {
        return commands::run_local_command(node, request, command);
    };
    let setting = Some(Setting {
        sequence,
        is_off: command.on == Some(false),
    });
    let is_failover = matches!(request, Request::Failover(_));
    let wanted = Settings {
        failover: setting.filter(|_| is_failover),
        checks: setting.filter(|_| !is_failover),
    };
    let _order = node.switch_changes.lock();
    let known = node.status_store.desired_state(&command.module).settings;
    if known.merge(wanted) == known {
        return Ok(NodeOutcome::default());
    }
    let outcome = commands::run_local_command(node, request, command)?;
    node.status_store
        .update_desired_state(&command.module, |desired| {
            desired.settings = known.merge(wanted)
        });
    Ok(outcome)
}

/// Returns the commands that other nodes have executed, and this one has not.
pub fn list_missed_commands(node: &Node) -> Vec<Request> {
    let mut missed = Vec::new();
    for module in node.modules.names() {
        let local = node.status_store.desired_state(&module).settings;
        let latest = find_latest(node, &module);
        let to_command = |setting: Setting| ModuleCommand {
            module: module.clone(),
            on: Some(!setting.is_off),
            sequence: Some(setting.sequence),
            ..ModuleCommand::default()
        };
        let failover = latest
            .failover
            .filter(|_| latest.failover != local.failover);
        let checks = latest.checks.filter(|_| latest.checks != local.checks);
        missed.extend(failover.map(to_command).map(Request::Failover));
        missed.extend(checks.map(to_command).map(Request::Checks));
    }
    missed
}
