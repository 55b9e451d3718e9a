//! `understudy maintenance`, and the hook of the package manager.

use super::status::is_lost;
use super::{FIRST_REPORT_TIMEOUT, build_refusal_failure, coordinator, require_known_state};
use crate::daemon::mailbox::{ModuleMessage, ModuleSnapshot, PeerStatus};
use crate::daemon::node::{ModuleHandle, Node};
use cluster_api::codes::{FailoverReason, FailureCode};
use cluster_api::maintenance::{ModuleMaintenance, NodeMaintenance, NodeMaintenanceRequest};
use cluster_api::operation::OperationKind;
use cluster_api::{NodeOutcome, SCHEMA};
use cluster_config::{Module, ModuleKind};
use cluster_core::failover::{Obstacle, Readiness, ReasonCode, State};
use cluster_core::maintenance::{Impact, LocalRole, OtherNodes, assess_impact};
use crossbeam::channel::bounded;
use fsrepl_types::report::Failure;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The longest time for which one call of its hook delays the package manager.
const PACKAGE_HOOK_TIMEOUT: Duration = Duration::from_secs(20);

/// Begins or ends the maintenance of a module on this node.
pub(super) fn switch_module(
    node: &Node,
    handle: &ModuleHandle,
    is_on: bool,
    dry_run: bool,
) -> Result<NodeOutcome, Failure> {
    let name = &handle.module.name;
    let before = node.status_store.desired_state(name).hold();
    let peer = handle.peer_of(node.config.local_id);
    let remote = peer.and_then(|id| node.status_store.remote_status(id));
    let peer = remote.as_ref().and_then(|remote| remote.modules.get(name));
    let has_peer_restored = peer.is_some_and(|PeerStatus { snapshot, .. }| {
        snapshot.state.known().is_some_and(State::is_primary) && !snapshot.restore.is_in_progress()
    });
    let Some(after) = before.switch_maintenance(is_on, has_peer_restored) else {
        let hint = format!("run `understudy restore {name}` with --resume or --undo");
        return Err(build_refusal_failure(
            format!("cannot end the maintenance of {name}"),
            "a restore or a volume check has changed only some of its files",
            &hint,
        ));
    };
    let unchanged = after == before;
    if !dry_run {
        // A restore may have passed its commit point meanwhile.
        node.status_store.update_desired_state(name, |desired| {
            desired.set_hold(
                desired
                    .hold()
                    .switch_maintenance(is_on, has_peer_restored)
                    .unwrap_or(desired.hold()),
            )
        });
        let _ = handle.inputs.send(ModuleMessage::MaintenanceChanged);
    }
    let effect = match (unchanged, is_on) {
        (true, _) => "nothing changes",
        (false, true) => "the application is no longer started, checked or restarted",
        (false, false) => "the application is managed again",
    };
    Ok(NodeOutcome {
        node: node.name().to_owned(),
        effect: effect.to_owned(),
        unchanged,
        ..NodeOutcome::default()
    })
}

/// Begins or ends the maintenance of a node.
pub(super) fn coordinate_node_request(
    node: &Arc<Node>,
    request: NodeMaintenanceRequest,
) -> Result<NodeMaintenance, Failure> {
    let cluster = &node.config.cluster;
    let target = super::find_node(&node.config, request.node.as_deref().unwrap_or(node.name()))?;
    let title = format_operation(cluster.node_name(target), request.on == Some(true));
    // Each attempt to lock a lost node would take seconds.
    let lost = cluster
        .nodes
        .iter()
        .filter(|member| is_lost(node, member.id));
    let lost = Vec::from_iter(lost.map(|member| member.name.clone()));
    coordinator::run_in_thread(
        node,
        OperationKind::NodeMaintenance,
        &title,
        Duration::ZERO,
        |operation| cluster_ops::maintenance::switch(operation, request, &lost),
    )
}

fn format_operation(node: &str, is_on: bool) -> String {
    let verb = if is_on { "begin" } else { "end" };
    format!("cannot {verb} the maintenance of {node}")
}

/// Begins, ends or inspects the maintenance of this node.
pub(super) fn handle_node_request(
    node: &Node,
    request: &NodeMaintenanceRequest,
) -> Result<NodeMaintenance, Failure> {
    require_known_state(node, &node.modules.names(), FIRST_REPORT_TIMEOUT)?;
    let was_on = node.maintenance.is_on();
    let is_on = request.on.unwrap_or(was_on);
    let modules: Vec<ModuleMaintenance> = node
        .modules
        .list()
        .iter()
        .filter_map(|handle| inspect_module(node, &handle.module, is_on, &request.unavailable))
        .collect();
    let mut changed = false;
    if is_on != was_on {
        let operation = format_operation(node.name(), is_on);
        let outage = modules
            .iter()
            .find(|module| module.impact == Impact::Outage);
        if let Some(one) = outage.filter(|_| is_on && !request.accepts_outage) {
            let name = &one.module;
            let kind = node.modules.get(name).map(|handle| handle.module.kind);
            let (reason, remedy) = match node.status_store.desired_state(name).maintenance {
                _ if kind == Some(ModuleKind::Service) => (
                    format!("the service {name} runs on no other node"),
                    format!("run `understudy stop {name}` first"),
                ),
                true => (
                    format!("{name} is in maintenance, so no other node would start it"),
                    format!("run `understudy maintenance off {name}` first"),
                ),
                false => (
                    format!("no other node is ready to serve {name}"),
                    "wait until `understudy status` is OK".to_owned(),
                ),
            };
            let hint = format!("{remedy}, or accept the outage with --yes");
            let failure = build_refusal_failure(operation, reason, &hint);
            return Err(failure.with_code(FailureCode::ConfirmationRequired));
        }
        changed = node
            .maintenance
            .set(is_on)
            .map_err(|err| Failure::from_io(operation, &err, "check the state directory"))?;
        tracing::info!(is_on, "the maintenance mode of this node has changed");
        node.modules
            .send_to_all(|| ModuleMessage::MaintenanceChanged);
    }
    Ok(NodeMaintenance {
        schema: SCHEMA,
        node: node.name().to_owned(),
        on: is_on,
        changed,
        modules,
    })
}

fn inspect_module(
    node: &Node,
    module: &Module,
    is_on: bool,
    unavailable: &[String],
) -> Option<ModuleMaintenance> {
    let local = node.status_store.local_module_status(&module.name)?;
    let started = node.status_store.desired_state(&module.name).started;
    let role = match local.state.known() {
        Some(State::Stop) => LocalRole::Stopped,
        _ if module.kind != ModuleKind::Mirror => LocalRole::Server,
        // A mirror has no service to lose before its first start.
        _ if local.reason_code == ReasonCode::FirstStart => LocalRole::Stopped,
        Some(state) if state.is_primary() => LocalRole::Primary,
        _ => LocalRole::Standby,
    };
    let others = assess_other_nodes(node, module, &local, unavailable);
    let needs_operator = matches!(
        local.reason_code.known(),
        Some(ReasonCode::Drained | ReasonCode::FirstStart | ReasonCode::Maintenance)
    );
    let has_reached_goal = match is_on {
        true => local.state == State::Stop,
        false => !started || needs_operator || local.readiness == Readiness::Ready,
    };
    // Other obstacles often end by themselves, as when the peer is still booting.
    let has_lasting_obstacle = local.reason_code.known().is_some_and(|code| {
        code == ReasonCode::PeerIneligible || code.obstacle() == Some(Obstacle::NeedsOperator)
    });
    Some(ModuleMaintenance {
        module: module.name.clone(),
        impact: assess_impact(role, others),
        started,
        settled: local.node_maintenance == is_on && has_reached_goal,
        blocked: !is_on && !has_reached_goal && has_lasting_obstacle,
        served_elsewhere: others.is_serving,
        reason: local.here.reason,
        error: local.scratch_error,
    })
}

fn assess_other_nodes(
    node: &Node,
    module: &Module,
    local: &ModuleSnapshot,
    unavailable: &[String],
) -> OtherNodes {
    let others: Vec<PeerStatus> = module
        .nodes
        .iter()
        .filter(|&&id| id != node.config.local_id && node.is_reachable(id))
        .filter(|&&id| {
            unavailable
                .iter()
                .all(|name| name != node.config.cluster.node_name(id))
        })
        .filter_map(|&id| {
            node.status_store
                .remote_status(id)?
                .modules
                .get(&module.name)
                .cloned()
        })
        .filter(|other| !other.snapshot.node_maintenance)
        .collect();
    let is_ready_secondary = |other: &PeerStatus| {
        let snapshot = &other.snapshot;
        snapshot.state == State::Second
            && snapshot.readiness == Readiness::Ready
            && snapshot.health.is_healthy()
            && !snapshot.maintenance
            && other
                .facts
                .as_ref()
                .is_some_and(|facts| facts.candidate.willing)
    };
    OtherNodes {
        is_serving: others.iter().any(|other| other.snapshot.serves),
        can_take_over: local.state == State::Prim
            && local.can_fail_over.reason_code != FailoverReason::OtherConfiguration
            && others.iter().any(is_ready_secondary),
    }
}

/// Prepares the modules for package scripts, or restores them afterwards. The hook must never make
/// the package manager fail, so a timeout is not an error.
pub(super) fn handle_package_run(node: &Node, pid: u32, is_finished: bool) {
    let deadline = Instant::now() + PACKAGE_HOOK_TIMEOUT;
    node.maintenance.record_package_run(pid, is_finished);
    if is_finished && node.maintenance.has_package_run() {
        // apt or a package script has run dpkg, and the outer run continues.
        return;
    }
    let _ = require_known_state(node, &node.modules.names(), FIRST_REPORT_TIMEOUT);
    let serves = |name: &String| {
        node.status_store
            .local_module_status(name)
            .is_some_and(|status| status.serves)
    };
    let serving: Vec<String> = node.modules.names().into_iter().filter(serves).collect();
    let (waiter, released) = bounded(0);
    for handle in node.modules.list() {
        let message = ModuleMessage::PackageRun(waiter.clone());
        let _ = handle.inputs.send_deadline(message, deadline);
    }
    drop(waiter);
    let _ = released.recv_deadline(deadline);
    // The scripts of the next run must not interfere with a start of the application.
    let is_starting = |name: &String| {
        node.status_store
            .local_module_status(name)
            .is_some_and(|status| {
                !status.serves && status.state != State::Second && status.state != State::Stop
            })
    };
    while serving.iter().any(is_starting) && Instant::now() < deadline {
        node.status_store
            .wait_for_change(Duration::from_millis(200));
    }
}
