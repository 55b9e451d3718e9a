//! Performs the steps of `config apply` on this node (ADR 87). [`crate::apply`] chooses them.

use super::apply_preview::preview_config;
use super::{FIRST_REPORT_TIMEOUT, build_refusal_failure, commands, config, require_known_state};
use crate::api::apply::{
    ApplyRequest, CheckReport, History, ModuleReport, NodeReport, NodeRevision, NodeStep, Source,
    Target,
};
use crate::api::codes::FailureCode;
use crate::api::{ConfigFiles, ModuleCommand, Request};
use crate::daemon::config_monitor;
use crate::daemon::mailbox::{ModuleMessage, PeerStatus};
use crate::daemon::node::{ApplyLock, LOCK_TIMEOUT, LockError, Node};
use crate::daemon::operator;
use crate::daemon::pending_changes::{Files, list_pending_changes};
use crate::daemon::session_renewal::has_current_session;
use crate::net::heartbeats::HeartbeatService;
use cluster_config::Module;
use cluster_config::push::{FileImage, compute_revision, install_validated_config};
use cluster_config::topology::TopologyError;
use cluster_core::failover::{Command, Phase, Readiness, ReasonCode, State};
use crossbeam::channel::bounded;
use fsrepl_types::report::{Failure, FailureKind};
use serde_json::{Value, json};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;
use uuid::Uuid;

/// The timeout of a step that only reads. It is far below [`LOCK_TIMEOUT`], so that an unresponsive
/// node does not make the locks of the others expire.
pub const INSPECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of any other step.
const STEP_TIMEOUT: Duration = Duration::from_secs(25);
/// The limit of the wait for modules to start after a lock. One may have a reason to stay stopped.
const RESUME_TIMEOUT: Duration = Duration::from_secs(3);
/// The time for which a daemon that must restart keeps running, so that its response is sent.
const RESTART_DELAY: Duration = Duration::from_millis(50);

/// Adds the files that a step needs, and sends it to its node.
pub fn route_step(node: &Arc<Node>, mut request: ApplyRequest) -> Result<Value, Failure> {
    if let Some(target) = request.step.target() {
        request.files = read_target(node, target)?;
    }
    let to = match &request.node {
        Some(name) => operator::find_node(&node.config, name)?,
        None => node.config.local_id,
    };
    if to == node.config.local_id {
        return perform_step(node, &request);
    }
    let timeout = match request.step {
        NodeStep::Inspect => INSPECT_TIMEOUT,
        _ => STEP_TIMEOUT,
    };
    operator::call_node_with_timeout(node, to, &Request::Apply(request), timeout)
}

fn read_target(node: &Node, target: &Target) -> Result<Vec<FileImage>, Failure> {
    let files = match &target.source {
        Source::LocalFiles => config::collect_config_files(&node.config)?.files,
        Source::Edited(edit) => {
            let mut files = config::collect_config_files(&node.config)?.files;
            edit.apply(&mut files).map_err(|err| {
                let kind = match err {
                    TopologyError::NodeInUse { .. } => FailureKind::Refused,
                    _ => FailureKind::Usage,
                };
                Failure::new(kind, "cannot edit the configuration", err.to_string(), "")
            })?;
            files
        }
        Source::LastApplied => node.changes.applied.files(),
        Source::Node(name) => {
            let id = operator::find_node(&node.config, name)?;
            operator::call_node::<ConfigFiles>(node, id, &Request::ConfigPack {})?.files
        }
    };
    let refuse = |reason: &str| {
        let operation = "cannot read the configuration";
        let hint = "check the files, and run `understudy config apply` again";
        Err(build_refusal_failure(operation, reason, hint))
    };
    if files.is_empty() {
        return refuse("this node has no record of an earlier one");
    }
    if (target.revision.as_ref()).is_some_and(|wanted| *wanted != compute_revision(&files)) {
        return refuse("the files were edited while they were being applied");
    }
    Ok(files)
}

/// Performs a step on this node.
pub fn perform_step(node: &Arc<Node>, request: &ApplyRequest) -> Result<Value, Failure> {
    let (id, changes) = (request.id, &node.changes);
    let lock_failure = |err| build_lock_failure(node, &err);
    let renewed = changes.update(id, |_| ());
    match request.step {
        NodeStep::ReadRevision | NodeStep::Unlock { .. } => {}
        // The caller would count a late response as that of an absent node.
        NodeStep::Inspect => {
            require_known_state(node, &node.modules.names(), INSPECT_TIMEOUT * 3 / 4)?
        }
        _ => require_known_state(node, &node.modules.names(), FIRST_REPORT_TIMEOUT)?,
    }
    match &request.step {
        NodeStep::Inspect => {}
        NodeStep::ReadRevision => return Ok(json!(read_revision(node)?)),
        NodeStep::Preview { checks_node, .. } => {
            return Ok(json!(preview_config(node, &request.files, *checks_node)?));
        }
        NodeStep::Lock { pins_lease } => {
            let pin = |lock: &mut ApplyLock| lock.pins_lease = *pins_lease;
            (changes.acquire(id).and_then(|()| changes.update(id, pin))).map_err(lock_failure)?;
            node.modules.send_to_all(|| ModuleMessage::ArbiterChanged);
        }
        NodeStep::Unlock { history } => unlock(node, id, history)?,
        _ if renewed.is_err() => return Err(lock_failure(LockError::Lost)),
        NodeStep::Install { .. } => install_files(node, &request.files)?,
        NodeStep::Stop {
            module,
            is_everywhere,
        } => {
            let hold = |lock: &mut ApplyLock| lock.held.extend([module.clone()]);
            changes.update(id, hold).map_err(lock_failure)?;
            stop_module(node, module, *is_everywhere)?;
        }
        NodeStep::Start { module } => {
            start_module(node, module)?;
            let release = |lock: &mut ApplyLock| lock.held.retain(|one| one != module);
            changes.update(id, release).map_err(lock_failure)?;
        }
        NodeStep::Swap { module } => {
            let command = ModuleCommand {
                module: module.clone(),
                ..ModuleCommand::default()
            };
            commands::run_local_command(node, &Request::Swap(command.clone()), &command)?;
        }
        NodeStep::Reload => drop(config::reload_config(node)?),
        NodeStep::RestartDaemon => schedule_restart(node)?,
    }
    Ok(json!(build_report(node)))
}

fn build_lock_failure(node: &Node, err: &LockError) -> Failure {
    let operation = format!("cannot change the configuration of {}", node.name());
    match err {
        LockError::Busy => {
            let hint = format!(
                "wait until it has finished; the lock of an interrupted command expires after {} s",
                LOCK_TIMEOUT.as_secs()
            );
            build_refusal_failure(operation, err.to_string(), &hint).with_code(FailureCode::Busy)
        }
        LockError::Lost => {
            let hint = "run the command again";
            Failure::new(FailureKind::Failed, operation, err.to_string(), hint)
        }
        LockError::Io(_) => {
            let hint = "check the run directory, and run the command again";
            Failure::new(FailureKind::Failed, operation, err.to_string(), hint)
        }
    }
}

/// Returns the revision of this node's files.
pub fn read_revision(node: &Node) -> Result<NodeRevision, Failure> {
    let revision = compute_revision(&config::collect_config_files(&node.config)?.files);
    let applied = &node.changes.applied;
    Ok(NodeRevision {
        is_settled: node.changes.current_lock().is_none()
            && compute_revision(&applied.files()) == revision,
        revision,
        history: applied.history(),
    })
}

fn install_files(node: &Node, files: &[FileImage]) -> Result<(), Failure> {
    let _key_files = node.running.key_files.lock();
    let current = config::collect_config_files(&node.config).map(|packed| packed.files);
    // A repeated installation would replace the copy of the previous files.
    if !current.is_ok_and(|current| current == files) {
        install_validated_config(&node.config.dir, files).map_err(|err| {
            let operation = format!("cannot install the configuration on {}", node.name());
            Failure::new(FailureKind::Failed, operation, err.to_string(), "")
        })?;
    }
    node.changes.applied.accept_files(&node.config.dir);
    node.changes.applied.mark_shared(compute_revision(files));
    node.peers.outboxes.broadcast_module_digests();
    Ok(())
}

/// Stops a module without changing its desired state, so that it starts again after a reboot.
fn stop_module(node: &Node, module: &str, is_everywhere: bool) -> Result<(), Failure> {
    let command = match is_everywhere {
        true => Command::StopAll,
        false => Command::Stop,
    };
    let (reply, response) = bounded(1);
    let handle = operator::find_module(node, module)?;
    let _ = (handle.inputs).send(ModuleMessage::TransientCommand(command, reply));
    let message = "stopping for a change of the configuration";
    (node.status_store).log_notice(module, message, ReasonCode::Stopping);
    // The caller waits for the state, and reports a timeout.
    let _ = response.recv_timeout(INSPECT_TIMEOUT);
    Ok(())
}

fn start_module(node: &Node, module: &str) -> Result<(), Failure> {
    let (reply, response) = bounded(1);
    let handle = operator::find_module(node, module)?;
    let _ = (handle.inputs).send(ModuleMessage::Command(Command::Start, reply));
    match response.recv_timeout(INSPECT_TIMEOUT) {
        Ok(Err(refusal)) if refusal.phase.is_none_or(|phase| phase == Phase::Stopped) => {
            let operation = format!("cannot start {module} on {}", node.name());
            Err(build_refusal_failure(operation, refusal.reason, ""))
        }
        // The module may be started already. The caller waits for the state, and reports a timeout.
        _ => Ok(()),
    }
}

fn schedule_restart(node: &Node) -> Result<(), Failure> {
    let restart = || {
        std::thread::sleep(RESTART_DELAY);
        if let Err(err) = signal_hook::low_level::raise(signal_hook::consts::SIGHUP) {
            tracing::error!(%err, "failed to restart the daemon");
        }
    };
    let thread = std::thread::Builder::new().name("restart".into());
    thread.spawn(restart).map(drop).map_err(|err| {
        let operation = format!("cannot restart the daemon of {}", node.name());
        Failure::new(FailureKind::Failed, operation, err.to_string(), "")
    })
}

fn unlock(node: &Node, id: Uuid, history: &History) -> Result<(), Failure> {
    let resume = |lock: &ApplyLock| resume_after_lock(node, lock);
    if !node.changes.release(id, resume) {
        return Ok(());
    }
    if let Some(files) = Files::load(node) {
        config_monitor::save_applied_files(node, &list_pending_changes(node, &files));
    }
    node.running.reloads.fetch_add(1, SeqCst);
    config_monitor::refresh(node);
    if history.is_empty() {
        return Ok(());
    }
    (node.changes.applied.store_history(history.clone())).map_err(|err| {
        let operation = format!("cannot record the change on {}", node.name());
        Failure::from_io(operation, &err, "check the state directory")
    })
}

/// Ends the effects of a lock that was released or has expired. Waits at most [`RESUME_TIMEOUT`]
/// until the status shows that its modules are no longer stopped.
pub fn resume_after_lock(node: &Node, lock: &ApplyLock) {
    node.modules.send_to_all(|| ModuleMessage::ArbiterChanged);
    let files = (!lock.held.is_empty()).then(|| Files::load(node)).flatten();
    let mut resumed = Vec::new();
    for handle in lock.held.iter().filter_map(|name| node.modules.get(name)) {
        let name = &handle.module.name;
        if files.as_ref().is_none_or(|files| files.has_module(name)) {
            let _ = handle.inputs.send(ModuleMessage::Resume);
            resumed.push(name.clone());
            continue;
        }
        // The thread still has the old nodes, whereas its peer may be paired with another.
        (node.status_store).update_desired_state(name, |desired| desired.started = false);
        let message =
            "the module stays stopped, because the configuration no longer lists this node";
        (node.status_store).log_notice(name, message, ReasonCode::Stopped);
    }
    let store = &node.status_store;
    let is_about_to_start = |name: &str| {
        store.desired_state(name).started
            && (store.local_module_status(name)).is_some_and(|status| status.state == State::Stop)
    };
    store.wait_while_any(&resumed, RESUME_TIMEOUT, is_about_to_start);
}

/// Returns the current state of this node.
pub fn build_report(node: &Node) -> NodeReport {
    let (cluster, handles) = (&node.config.cluster, node.modules.list());
    let (_, mut statuses) = node.status_store.local_module_statuses_with_version();
    let mut modules = std::collections::BTreeMap::new();
    for module in handles.iter().map(|handle| &handle.module) {
        if let Some(status) = statuses.remove(&module.name) {
            modules.insert(
                module.name.clone(),
                build_module_report(node, module, status),
            );
        }
    }
    let faults = node.faults.collect_warnings();
    NodeReport {
        node: node.name().to_owned(),
        members: cluster.nodes.iter().map(|one| one.name.clone()).collect(),
        epoch: (node.peers.heartbeats.get()).map_or(0, HeartbeatService::epoch),
        arbiter: node.changes.arbiter.fingerprint.clone(),
        history: node.changes.applied.history(),
        faults: faults.into_iter().map(|fault| fault.text).collect(),
        held: node.changes.current_lock().unwrap_or_default().held,
        is_in_maintenance: node.maintenance.is_on(),
        modules,
    }
}

fn build_module_report(node: &Node, module: &Module, status: PeerStatus) -> ModuleReport {
    let (cluster, snapshot) = (&node.config.cluster, status.snapshot);
    let checks = snapshot.checks.iter().filter_map(|check| {
        Some(CheckReport {
            name: check.name.clone(),
            outcome: check.outcome?,
            output: check.output.clone().unwrap_or_default(),
        })
    });
    let is_resync_stuck = snapshot.resync_stalled || snapshot.resync_failure.is_some();
    ModuleReport {
        kind: module.kind.into(),
        nodes: (module.nodes.iter())
            .map(|&id| cluster.node_name(id).to_owned())
            .collect(),
        is_ready: snapshot.readiness == Readiness::Ready
            || snapshot.reason_code == ReasonCode::Drained,
        has_outdated_session: snapshot.state == State::Prim
            && !has_current_session(node, &module.name),
        is_resyncing: snapshot.resync.is_some() && !is_resync_stuck,
        fails_back_here: module.failback && module.preferred == Some(node.config.local_id),
        depends_on: module.depends_on.clone(),
        is_arbiter_suspended: snapshot.is_arbiter_suspended,
        is_in_maintenance: snapshot.maintenance,
        replica: status.facts.map(|facts| facts.candidate.replica),
        checks: checks.collect(),
        can_fail_over: snapshot.can_fail_over,
        state: snapshot.here.state,
        reason: snapshot.here.reason,
        reason_code: snapshot.here.reason_code,
        failure: snapshot.here.trouble,
        application_output: snapshot.here.application_output,
    }
}
