//! A switchover to a named node (`swap --to`), which can be repeated.
//!
//! Only the other node of the mirror receives the command, and its state machine accepts it only as
//! the primary. Concurrent requests therefore cannot move the module away from the target, however
//! they interleave. The target only reports its role.

use super::super::mailbox::Refusal;
use super::super::node::{ModuleHandle, Node};
use super::{build_usage_failure, find_node};
use crate::api::{ModuleCommand, NodeOutcome, Request};
use cluster_config::ModuleKind;
use cluster_core::NodeId;
use cluster_core::failover::Phase;
use fsrepl_types::report::Failure;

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

/// Starts the switchover unless the target is primary or is taking that role. The outcome is that of
/// the target if it already has the role, and otherwise that of the other node.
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
        Alone, Asking, HandOffer, HandSeal, HandStop, Pausing, Prim, Promoting, Restarting,
        Starting,
    };
    let is_target = local == to;
    // Only a primary accepts a switchover.
    match refusal.map_or(Some(Prim), |refusal| refusal.phase)? {
        Starting | Alone | Prim | Restarting | Pausing if is_target => {
            Some(format!("{to} is already primary"))
        }
        Asking | Promoting if is_target => Some(format!("{to} is already being promoted")),
        HandStop | HandSeal | HandOffer if !is_target => {
            Some(format!("a switchover to {to} is already in progress"))
        }
        _ => None,
    }
}
