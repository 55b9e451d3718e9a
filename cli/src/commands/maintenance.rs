//! `understudy maintenance`, and the hook that dpkg calls.

use super::lifecycle::{check_all_nodes_accepted, print_dry_run};
use super::rewind::mark_event;
use crate::args::{Global, MaintenanceArgs, OperationOptions, PackageHookArgs, Switch};
use crate::{node, output};
use cluster_api::maintenance::{
    Impact, ModuleMaintenance, NodeMaintenance, NodeMaintenanceRequest, PackageRunResponse,
};
use cluster_api::status::{ModuleOnNode, ModuleStatus};
use cluster_api::{CommandResponse, ModuleCommand, Request};
use cluster_core::failover::State;
use cluster_ops::points::Subject;
use cluster_ops::wait::{Progress, Wait};
use fsrepl::engine::options::EngineResult;
use fsrepl::preserve::points::PointCause;
use fsrepl_types::report::{Failure, FailureKind};
use serde_json::{Value, json};
use std::time::Duration;

/// The time for which dpkg waits for the daemon. It exceeds the daemon's own limit.
const HOOK_TIMEOUT: Duration = Duration::from_secs(25);

pub fn run_maintenance(args: &MaintenanceArgs, global: &Global) -> EngineResult {
    if args.to == Switch::On && !args.pace.dry_run {
        let node = Subject::Node(args.node.as_deref());
        let subject = args.module.as_deref().map_or(node, Subject::Module);
        mark_event(subject, PointCause::Maintenance, global);
    }
    match &args.module {
        Some(module) => switch_module(module, args, global),
        None => switch_node(args, global),
    }
}

/// Notifies the daemon, if one is running.
pub fn run_package_hook(args: &PackageHookArgs, global: &Global) -> EngineResult {
    if let Some(module) = &args.inside {
        mark_event(Subject::Module(module), PointCause::Packages, global);
        return Ok(());
    }

    let request = Request::PackageRun {
        pid: args.pid,
        is_finished: args.finished,
    };
    let response: PackageRunResponse = match node::call_daemon(global, &request, HOOK_TIMEOUT) {
        Err(failure) if node::is_daemon_down(&failure) => return Ok(()),
        response => response?,
    };
    // A point within a run of apt would hold a half-upgraded state.
    if !args.finished && !response.is_nested {
        mark_event(Subject::Node(None), PointCause::Packages, global);
    }
    Ok(())
}

fn format_verb(args: &MaintenanceArgs) -> &'static str {
    match args.to {
        Switch::On => "maintenance on",
        Switch::Off => "maintenance off",
    }
}

/// Polls `assess_progress` until the change is complete, or cannot complete by itself.
fn wait_until_settled(
    operation: &str,
    pace: &OperationOptions,
    assess_progress: impl Fn() -> Result<Progress, Failure>,
) -> EngineResult {
    if pace.no_wait {
        return Ok(());
    }
    let assess = || match assess_progress() {
        // A daemon may be restarting. The operation continues regardless.
        Err(failure) if failure.kind == FailureKind::Unreachable => {
            Ok(Progress::Working(failure.without_hint()))
        }
        result => result,
    };
    let title = format!("`understudy {operation}` has not completed");
    let result = Wait::new(&title, pace.timeout).poll(assess);
    result.map(drop).map_err(|mut failure| {
        let is_pending = matches!(failure.kind, FailureKind::TimedOut | FailureKind::Refused);
        if failure.hint.is_empty() && is_pending {
            failure.hint = "it continues in the background; see `understudy status`".into();
        }
        failure
    })
}

fn print_result(subject: &str, is_on: bool, changed: bool) {
    output::print_line(&match (is_on, changed) {
        (true, true) => format!("{subject} is in maintenance"),
        (true, false) => format!("{subject} is already in maintenance; nothing was changed"),
        (false, true) => format!("{subject} is no longer in maintenance"),
        (false, false) => format!("{subject} is not in maintenance; nothing was changed"),
    });
}

fn switch_module(name: &str, args: &MaintenanceArgs, global: &Global) -> EngineResult {
    let (is_on, verb) = (args.to == Switch::On, format_verb(args));
    let request = Request::Maintenance(ModuleCommand {
        module: name.to_owned(),
        on: Some(is_on),
        dry_run: args.pace.dry_run,
        ..ModuleCommand::default()
    });
    let response: CommandResponse = node::call_daemon(global, &request, node::REQUEST_TIMEOUT)?;
    if args.pace.dry_run {
        print_dry_run(name, verb, &response, global);
        return Ok(());
    }
    let nodes: Vec<&str> = response
        .nodes
        .iter()
        .map(|reply| reply.node.as_str())
        .collect();
    wait_until_settled(verb, &args.pace, || {
        assess_module_progress(&node::fetch_module_status(global, name)?, &nodes, is_on)
    })?;
    let changed = response.changed != Some(false);
    if global.json {
        let event = if args.pace.no_wait {
            "accepted"
        } else {
            "done"
        };
        output::print_json(&json!({
            "event": event,
            "module": name,
            "verb": verb,
            "nodes": nodes,
            "changed": changed,
        }));
    } else {
        print_result(name, is_on, changed);
    }
    check_all_nodes_accepted(name, &response)
}

/// Describes what `nodes` have yet to do. After maintenance, that includes starting
/// the application.
fn assess_module_progress(
    module: &ModuleStatus,
    nodes: &[&str],
    is_on: bool,
) -> Result<Progress, Failure> {
    let states = || {
        module
            .nodes
            .iter()
            .filter(|member| member.reachable && nodes.contains(&&*member.node))
    };
    let describe = |member: &ModuleOnNode| format!("{}: {}", member.node, member.reason);
    // A secondary stays in maintenance until it has received the whole of a restore.
    let mut complete = states().filter(|member| !member.restore.may_be_incomplete());
    if let Some(one) = complete.find(|member| member.maintenance != is_on) {
        let reason = format!("{} has not applied the setting yet", one.node);
        return Ok(Progress::Working(reason));
    }
    if is_on || module.is_mirror() && states().any(ModuleOnNode::is_serving) {
        return Ok(Progress::Done);
    }
    if let Some(one) = states().find(|member| member.is_awaiting_retry()) {
        return Err(Failure::new(
            FailureKind::Failed,
            format!(
                "the maintenance of {} has ended, but it does not start",
                module.name
            ),
            describe(one),
            format!("see `understudy log {}`", module.name),
        ));
    }
    let is_pending = |member: &&ModuleOnNode| {
        member.state != State::Stop && !member.is_serving() && !member.is_drained()
    };
    let pending = states().find(is_pending).map(describe);
    Ok(pending.map_or(Progress::Done, Progress::Working))
}

fn switch_node(args: &MaintenanceArgs, global: &Global) -> EngineResult {
    global.leave_working_directory();
    let (is_on, verb) = (args.to == Switch::On, format_verb(args));
    let send = |on: Option<bool>| -> Result<NodeMaintenance, Failure> {
        let request = Request::NodeMaintenance(NodeMaintenanceRequest {
            node: args.node.clone(),
            on,
            accepts_outage: args.yes,
            unavailable: Vec::new(),
        });
        node::call_daemon(global, &request, node::REQUEST_TIMEOUT)
    };
    let first = send((!args.pace.dry_run).then_some(is_on))?;
    let changed = first.changed || first.on != is_on;
    if changed && !global.json {
        for one in &first.modules {
            let effect = describe_effect(one, is_on);
            output::print_line(&format!("{} on {}: {effect}", one.module, first.node));
        }
    }
    if !args.pace.dry_run {
        wait_until_settled(verb, &args.pace, || {
            assess_node_progress(&first, &send(None)?)
        })?;
    }
    if global.json {
        let event = match (args.pace.dry_run, args.pace.no_wait) {
            (true, _) => "dry_run",
            (false, true) => "accepted",
            (false, false) => "done",
        };
        let effect = |module: &ModuleMaintenance| {
            json!({
                "module": module.module,
                "impact": is_on.then_some(module.impact),
                "effect": describe_effect(module, is_on),
            })
        };
        let modules: Vec<Value> = first.modules.iter().map(effect).collect();
        output::print_json(&json!({
            "event": event,
            "node": first.node,
            "verb": verb,
            "changed": changed,
            "modules": modules,
        }));
    } else if changed && args.pace.dry_run {
        output::print_line(output::DRY_RUN_NOTE);
    } else if changed && args.pace.no_wait {
        output::print_line(&format!("{}: {verb} requested", first.node));
    } else {
        print_result(&first.node, is_on, changed);
    }
    Ok(())
}

fn describe_effect(module: &ModuleMaintenance, is_on: bool) -> &'static str {
    match module.impact {
        _ if !is_on && module.started => "starts again",
        _ if !is_on => "stays stopped",
        Impact::None => "is not running",
        Impact::Switchover => "moves to the secondary, which continues without a second copy",
        Impact::LosesSecondary => "stops; the primary continues without a second copy",
        Impact::LosesServer => "stops; the other servers take over its clients",
        Impact::Outage => "stops, and no other node is ready to serve it (needs --yes)",
    }
}

/// Describes a module that has yet to stop, move or recover. `first` is the response to
/// the command.
fn assess_node_progress(
    first: &NodeMaintenance,
    now: &NodeMaintenance,
) -> Result<Progress, Failure> {
    let fail = |reason: String| {
        let operation = format!("cannot complete the change of maintenance on {}", now.node);
        Err(Failure::new(FailureKind::Failed, operation, reason, ""))
    };
    if now.on != first.on {
        return fail("another command has reversed it".into());
    }
    for one in &now.modules {
        let name = &one.module;
        let is_moved = now.on
            && first
                .modules
                .iter()
                .any(|before| before.module == *name && before.impact == Impact::Switchover);
        match &one.error {
            _ if one.blocked => return Ok(Progress::Blocked(format!("{name}: {}", one.reason))),
            _ if !one.settled => return Ok(Progress::Working(format!("{name}: {}", one.reason))),
            Some(error) if now.on => return fail(format!("{name}: {error}")),
            _ if is_moved && !one.served_elsewhere => {
                let reason = format!("{name} is not serving on the other node yet");
                return Ok(Progress::Working(reason));
            }
            _ => {}
        }
    }
    Ok(Progress::Done)
}
