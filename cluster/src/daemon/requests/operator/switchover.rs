//! A switchover to a named node (`swap --to`), which can be repeated.
//!
//! Only the other node of the mirror receives the command, and its state machine accepts it only as
//! the primary. Concurrent requests therefore cannot move the module away from the target, however
//! they interleave. The target only reports its role.

use super::{build_usage_failure, find_node};
use crate::daemon::mailbox::Refusal;
use crate::daemon::modules::module_audit::{self, Occasion};
use crate::daemon::modules::{mirror, parts};
use crate::daemon::monitors::hosts;
use crate::daemon::node::{ModuleHandle, Node};
use crate::hosts::conditions::list_named_differences;
use crate::module::audit;
use cluster_api::codes::FailureCode;
use cluster_api::health::ConditionCode;
use cluster_api::{ModuleCommand, NodeOutcome, Request};
use cluster_config::{Module, ModuleKind};
use cluster_core::NodeId;
use cluster_core::failover::{Phase, State};
use fsrepl::engine::mount::holders::find_other_users;
use fsrepl_types::report::Failure;
use std::sync::Arc;

/// The nodes of a switchover.
#[derive(Clone, Copy)]
pub(super) struct Direction {
    from: NodeId,
    to: NodeId,
}

/// Validates the target `to` of a command.
pub(super) fn resolve_direction(
    node: &Node,
    handle: &ModuleHandle,
    request: &Request,
    to: &str,
) -> Result<Direction, Failure> {
    let module = &handle.module;
    let operation = format!("cannot {} {}", request.command_name(), module.name);
    if !matches!(request, Request::Swap(args) if args.node.is_none()) {
        let reason = "`to` applies only to `swap`, and not together with `node`";
        return Err(build_usage_failure(operation, reason, "omit it"));
    }
    if module.kind != ModuleKind::Mirror {
        let reason = "the module is not a mirror";
        return Err(build_usage_failure(
            operation,
            reason,
            "specify a mirror module",
        ));
    }
    let target = find_node(&node.config, to)?;
    match handle.peer_of(target) {
        Some(from) if module.nodes.contains(&target) => Ok(Direction { from, to: target }),
        _ => Err(build_usage_failure(
            operation,
            format!("the module is not configured on {to}"),
            "pass one of the module's nodes to --to",
        )),
    }
}

/// Starts the switchover unless the target is primary or is taking that role. The outcome is that
/// of the target if it already has the role, and otherwise that of the other node.
pub(super) fn switch_over(
    args: &ModuleCommand,
    direction: Direction,
    run_on_node: impl Fn(NodeId, &Request) -> Result<NodeOutcome, Failure>,
) -> Result<NodeOutcome, Failure> {
    let preview = Request::Swap(ModuleCommand {
        dry_run: true,
        ..args.clone()
    });
    let query_target = || {
        let outcome = run_on_node(direction.to, &preview).ok();
        outcome.filter(|outcome| outcome.unchanged)
    };
    if let Some(outcome) = query_target() {
        return Ok(outcome);
    }
    // A concurrent switchover may have passed the role on since the first query.
    run_on_node(direction.from, &Request::Swap(args.clone()))
        .or_else(|failure| query_target().ok_or(failure))
}

/// Returns the reason why a switchover to `to` is unnecessary, given the response of this node's
/// state machine. `refusal` is `None` if that has accepted the command or its preview.
pub(super) fn explain_if_redundant(
    local: &str,
    to: &str,
    refusal: Option<&Refusal>,
) -> Option<String> {
    use Phase::{
        Alone, AwaitingGrant, Prim, Promoting, RestartDelay, Restarting, Starting, SwitchoverDrain,
        SwitchoverOffer, SwitchoverStop,
    };
    let is_target = local == to;
    // Only a primary accepts a switchover.
    match refusal.map_or(Some(Prim), |refusal| refusal.phase)? {
        Starting | Alone | Prim | Restarting | RestartDelay if is_target => {
            Some(format!("{to} is already primary"))
        }
        AwaitingGrant | Promoting if is_target => Some(format!("{to} is already being promoted")),
        SwitchoverStop | SwitchoverDrain | SwitchoverOffer if !is_target => {
            Some(format!("a switchover to {to} is already in progress"))
        }
        _ => None,
    }
}

/// Describes the processes that use the directories, and are not known to be the application's.
pub(super) fn list_directory_users(node: &Arc<Node>, module: &Arc<Module>) -> Vec<String> {
    let own = parts::list_application_processes(node, module);
    let mut known = Vec::from_iter(own.iter().map(|process| process.pid));
    let status = node.status_store.local_module_status(&module.name);
    known.extend(status.and_then(|status| status.engine_pid));
    let dirs = module.application_directories();
    let users = dirs.iter().flat_map(|dir| find_other_users(dir, &known));
    Vec::from_iter(users.map(|user| audit::sanitize(&user.to_string())))
}

fn is_moving_away(node: &Node, module: &str, args: &ModuleCommand) -> bool {
    let status = node.status_store.local_module_status(module);
    args.to.as_deref() != Some(node.name()) && status.is_some_and(|it| it.state == State::Prim)
}

/// Compares the hosts again on the primary, and returns the differences that are not accepted.
pub(super) fn list_host_differences(
    node: &Node,
    module: &str,
    args: &ModuleCommand,
) -> Vec<String> {
    if !is_moving_away(node, module, args) {
        return Vec::new();
    }
    hosts::refresh(node);
    list_named_differences(&node.status_store.local_conditions(), module)
}

/// Repeats the audit on the primary, and describes the risks of a switchover: data that it would
/// leave behind, and obstacles on the secondary.
///
/// # Errors
/// There is such a risk or the audit has no result, and the command is neither confirmed nor
/// a dry run.
pub(super) fn check_risks(
    node: &Arc<Node>,
    handle: &ModuleHandle,
    args: &ModuleCommand,
) -> Result<Option<String>, Failure> {
    let module = &handle.module.name;
    if args.confirmed || !is_moving_away(node, module, args) {
        return Ok(None);
    }
    module_audit::run_and_publish(node, &handle.module, Occasion::Switchover);
    let mut conditions = module_audit::list_conditions(node, module);
    conditions.retain(|condition| {
        condition.code == ConditionCode::UnreplicatedData
            || module_audit::is_missing_result(condition)
    });
    conditions.extend(mirror::find_unreplicated_mounts(
        &handle.module,
        node.name(),
    ));
    let mut obstacles = node.status_store.local_conditions();
    obstacles.retain(|condition| {
        condition.module == *module
            && condition.code == ConditionCode::TakeoverObstacle
            && condition.node != node.name()
    });
    let risks = [
        (
            format!("data may stay behind on {}", node.name()),
            conditions,
        ),
        (
            "the application may not work on the secondary".to_owned(),
            obstacles,
        ),
    ];
    let risks = risks
        .iter()
        .filter(|(_, conditions)| !conditions.is_empty());
    let risks = Vec::from_iter(risks.map(|(risk, conditions)| {
        let texts = Vec::from_iter(conditions.iter().map(|condition| condition.text.as_str()));
        format!("{risk}. {}", texts.join(" ").trim_end_matches('.'))
    }));
    let reason = risks.join("; also, ");
    if risks.is_empty() || args.dry_run {
        return Ok((!risks.is_empty()).then_some(reason));
    }
    let target = args
        .to
        .as_ref()
        .map_or_else(String::new, |to| format!(" --to {to}"));
    let failure = super::build_refusal_failure(
        format!("cannot swap {module}"),
        reason,
        &format!(
            "correct that as `understudy status` describes, or move the module regardless with \
             `understudy swap {module}{target} --yes`"
        ),
    );
    Err(failure.with_code(FailureCode::ConfirmationRequired))
}
