//! Assembles the module's status from its parts.

use super::Mirror;
use super::application::Application;
use super::client_view::is_peer_starting_or_stopping;
use super::context::ModuleContext;
use super::data::LocalReplica;
use super::readiness::{add_dependencies_to_status, assess_failover_readiness};
use crate::daemon::mailbox::ModuleSnapshot;
use cluster_api::Timestamp;
use cluster_api::backup::RecoveryPoints;
use cluster_api::codes::FailoverReason;
use cluster_api::health::{Condition, ConditionCode};
use cluster_api::status::{CanFailOver, ModuleState, Service, WriteGuarantee};
use cluster_config::{Module, ModuleKind};
use cluster_core::controller::Controller;
use cluster_core::failover::{FailedComponent, Machine, Phase, Readiness, ReasonCode, State};
use cluster_core::heartbeat::Presence;
use cluster_core::quorum::QuorumKind;
use fsrepl::engine::control::api::EngineView;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

impl Mirror {
    pub(super) fn publish_status(&mut self) {
        self.evidence
            .update(&self.ctx, &self.controller, &self.engine, &self.application);
        self.verification
            .update(&self.ctx, &self.engine, &self.disk);
        self.report_damage();
        let (ctx, controller) = (&self.ctx, &self.controller);
        let machine = controller.failover_state_machine();
        let serves = machine
            .decision_inputs()
            .peer
            .as_ref()
            .is_some_and(|peer| matches!(peer.state, State::Prim | State::Alone));
        let peer_is_serving = serves && machine.phase() == Phase::Second;
        self.client_view
            .set_peer_serving(peer_is_serving && !is_peer_starting_or_stopping(ctx));
        let mut snapshot = build_module_status(
            controller,
            &ctx.module,
            &self.disk,
            self.engine.view(),
            &self.application,
        );
        if let Some(service) = &mut snapshot.service {
            service.had_all_acked_writes = controller.has_all_acked_writes();
            service.is_forced = self.disk.replica_state().is_forced;
            let is_cache_lost = controller.has_rebooted_alone();
            service.guarantee = Some(WriteGuarantee::for_module(&ctx.module, is_cache_lost).into());
        }
        snapshot.engine_pid = self.engine.view().map(|view| view.pid);
        add_dependencies_to_status(ctx, controller, &mut snapshot);
        snapshot.default_routes = self.client_view.paths().format_default_routes();
        snapshot.addressed =
            controller.should_hold_virtual_ips() && !controller.are_virtual_ips_withdrawn();
        snapshot.conditions = self.list_conditions(&snapshot);
        if peer_is_serving || machine.phase() == Phase::Prim {
            add_quorum_failure_to_status(ctx, controller, peer_is_serving, &mut snapshot);
        }
        self.evidence
            .add_to_status(ctx, controller, &self.disk, &mut snapshot);
        self.mount_problems.add_to_status(ctx, &mut snapshot);
        self.hidden_writes.add_to_status(ctx, &mut snapshot);
        self.verification
            .add_to_status(ctx, &self.engine, &mut snapshot);
        snapshot.checks_on = self.application.are_checks_on();
        self.publisher
            .add_to_status(ctx, machine, &self.maintenance, &mut snapshot);
        snapshot.unguarded = !self.protection.is_on() && machine.phase() == Phase::Stopped;
        let is_node_in_maintenance = machine.decision_inputs().is_node_in_maintenance;
        self.maintenance
            .add_node_maintenance(is_node_in_maintenance, &mut snapshot.here);
        self.scratch.add_to_status(ctx, &mut snapshot);
        snapshot.is_arbiter_suspended = machine.decision_inputs().is_arbiter_suspended;
        self.takeover.add_to_status(ctx, &mut snapshot);
        let name = &ctx.module.name;
        ctx.status_store
            .save_records(name, &snapshot.verify_record, self.takeover.record());
        self.publisher.publish(ctx, machine, snapshot);
    }

    fn list_conditions(&self, status: &ModuleSnapshot) -> Vec<Condition> {
        let ctx = &self.ctx;
        let (name, node) = (&ctx.module.name, ctx.node.name());
        let mut found = self.addresses.list_conflicts(ctx, &self.controller);
        found.extend(self.client_view.find_unreachable_application(ctx));
        found.extend(find_data_left_behind(ctx).filter(|_| status.serves));
        if status.flush_failed && !self.verification.record().is_damaged() {
            let text = format!(
                "Flushing the data of {name} to disk failed on {node}, so that disk may lack \
                 acknowledged writes."
            );
            found.push(ctx.build_condition(ConditionCode::FlushFailed, text));
        }
        found.extend(self.engine.view().and_then(|it| find_lost_points(ctx, it)));
        found.extend(self.maintenance.find_unfinished_upgrade());
        found.extend(self.engine.find_incomplete_upgrade(ctx));
        found.extend(correct_status_of_old_peer(ctx, &self.controller));
        found
    }
}

fn to_timestamp(ms: u64) -> Timestamp {
    Timestamp::from(UNIX_EPOCH + Duration::from_millis(ms))
}

fn describe_points(view: &EngineView) -> Option<RecoveryPoints> {
    Some(RecoveryPoints {
        oldest: view.points.as_ref()?.oldest_ms.map(to_timestamp),
    })
}

/// Returns a condition for a primary with version 0.1.0, if no quorum is configured. That version
/// would go on stating that this node takes over, but it shows the conditions of this node.
fn correct_status_of_old_peer(ctx: &ModuleContext, controller: &Controller) -> Option<Condition> {
    let machine = controller.failover_state_machine();
    let policy = &machine.decision_inputs().policy;
    if machine.phase() != Phase::Second || policy.kind != QuorumKind::Operator || !policy.failover {
        return None;
    }
    if ctx.status_store.remote_status(ctx.peer)?.version != "0.1.0" {
        return None;
    }

    let text = format!(
        "Since its upgrade, {} takes over {} only by command, because no quorum is configured.",
        ctx.node.name(),
        ctx.module.name
    );
    let next_step = format!(
        "Upgrade {}, and add a witness with `understudy invite --witness`.",
        ctx.peer_name()
    );
    let condition = ctx.build_condition(ConditionCode::FailoverOff, text);
    Some(condition.with_item("upgrade").with_next_step(next_step))
}

fn find_lost_points(ctx: &ModuleContext, view: &EngineView) -> Option<Condition> {
    const WARNING_TIME: Duration = Duration::from_secs(24 * 3600);
    let loss = view.points.as_ref()?.loss.as_ref()?;
    if to_timestamp(loss.time_ms).age(SystemTime::now()) > WARNING_TIME {
        return None;
    }

    let name = &ctx.module.name;
    let node = ctx.node.name();
    let text = format!(
        "{node} has lost recovery points of {name}, because {}.",
        loss.reason
    );
    Some(ctx.build_condition(ConditionCode::RecoveryPointsLost, text))
}

/// Names the reason why this node of an in-sync pair cannot use the quorum, if there is one.
fn add_quorum_failure_to_status(
    ctx: &ModuleContext,
    controller: &Controller,
    is_secondary: bool,
    status: &mut ModuleSnapshot,
) {
    let cause = match ctx.node.quorum.failure_reason() {
        Some(cause) => cause,
        None if is_secondary && controller.has_recent_tiebreaker_gap() => {
            "its replies have just had a gap".to_owned()
        }
        None => return,
    };
    let (node, quorum) = (ctx.node.name(), ctx.node.config.quorum().description());
    let reason = format!("{node} cannot use {quorum}: {cause}");
    let verdict = &mut status.can_fail_over;
    if is_secondary {
        *verdict = CanFailOver::not_possible(&reason, FailoverReason::CannotQueryQuorum);
    } else if verdict.reason_code == FailoverReason::QuorumUnreachable {
        verdict.reason.clone_from(&reason);
    }
    // The module's state may describe another problem.
    let condition = ctx.build_condition(ConditionCode::QuorumUnreachable, format!("{reason}."));
    status.conditions.push(condition);
}

fn find_data_left_behind(ctx: &ModuleContext) -> Option<Condition> {
    let all = ctx
        .status_store
        .list_unreplicated_data_of_peer(&ctx.module.name);
    let (name, node, peer) = (&ctx.module.name, ctx.node.name(), &all.first()?.node);
    let reports = Vec::from_iter(all.iter().map(|report| report.text.as_str())).join(" ");
    let text = format!(
        "{name} has moved to {node} without some of its data, \
         which is still on {peer}. {reports}"
    );
    let condition = ctx.build_condition(ConditionCode::DataLeftBehind, text);
    Some(condition.with_paths(all.iter().flat_map(|report| report.paths.clone()).collect()))
}

fn build_module_status(
    controller: &Controller,
    module: &Module,
    disk: &LocalReplica,
    view: Option<&EngineView>,
    application: &Application,
) -> ModuleSnapshot {
    let machine = controller.failover_state_machine();
    let phase = machine.phase();
    let (reason, code) = machine.reason_and_code();
    let state = phase.state(machine.decision_inputs().in_sync);
    // A directory that has never been a replica has no data state.
    let data = disk.is_replica().then(|| disk.replica_state().data);
    let serves = matches!(phase, Phase::Alone | Phase::Prim);
    let health = &machine.decision_inputs().health;
    // Without a primary, the operator needs to know why this node does not take over.
    let has_peer = machine.decision_inputs().presence != Presence::Lost;
    let blocked = view.and_then(|view| view.resync_blocked.as_deref().filter(|_| has_peer));
    let (reason, code) =
        blocked.map_or((reason, code), |reason| (reason, ReasonCode::ResyncBlocked));
    let mut reason = reason.to_owned();
    // The reason for an unavailable directory already names it, and ends with the next step.
    if !serves && code != ReasonCode::DirectoryUnavailable {
        for clause in disk.describe_changed_disks() {
            reason = format!("{reason}; {clause}");
        }
    }
    let module_state = ModuleState {
        state: state.into(),
        readiness: phase.readiness(),
        reason,
        reason_code: code.into(),
        data: Some(data.into()),
        generation: disk.replica_state().current,
        phase: format!("{phase:?}"),
        last_failure: machine.decision_inputs().last_failure.clone(),
        session: Some(machine.decision_inputs().replication),
        transport: view.and_then(|view| view.transport.clone()),
        congestion: view.and_then(|view| view.congestion),
        flush_failed: view.is_some_and(|view| view.flush_failed),
        resync_failure: view.and_then(|view| view.resync_failure.clone()),
        recovery_points: view.and_then(describe_points),
        health: health.worst().clone(),
        service: serves.then(Service::default),
        engine_version: view.map_or_else(String::new, |view| view.program_version.clone()),
        ..ModuleState::default()
    };
    let status = ModuleSnapshot {
        here: module_state,
        kind: ModuleKind::Mirror.into(),
        serves: serves && !health.is_storage_failed(),
        resync: view.and_then(|view| view.resync.clone()),
        directories: view.map_or_else(Vec::new, |view| view.directories.clone()),
        conflict_copies: view.map_or_else(
            || disk.conflict_copies().to_vec(),
            |view| view.conflict_copies.clone(),
        ),
        can_fail_over: assess_failover_readiness(machine, controller.failover_lease_state(), false),
        failover_on: machine.decision_inputs().policy.failover,
        checks_on: true,
        checks: if module.checks.is_empty() {
            Vec::new()
        } else {
            application.list_check_statuses()
        },
        config: module.digest.clone(),
        ..ModuleSnapshot::default()
    };
    add_last_failure_to_status(status, machine)
}

/// Adds the last failure to the status, if the status would otherwise look healthy or show only the
/// failure's consequence and not its cause.
fn add_last_failure_to_status(mut status: ModuleSnapshot, machine: &Machine) -> ModuleSnapshot {
    let Some(failure) = status.last_failure.clone() else {
        return status;
    };
    match machine.phase() {
        Phase::Second if machine.decision_inputs().is_cooling_down() => {
            status.readiness = Readiness::NotReady;
            status.reason = format!(
                "in sync, but the application failed too often on this node: {}",
                failure.reason
            );
            status.reason_code = ReasonCode::Exhausted.into();
        }
        Phase::Waiting | Phase::Joining
            if failure.component == FailedComponent::Copy
                && !status.reason.contains(&failure.reason) =>
        {
            status.reason = format!("{}; last error: {}", status.reason, failure.reason);
        }
        _ => {}
    }
    status
}
