//! Performs the steps of operations on this node. The crate `cluster_ops` chooses them.

use super::apply_preview::preview_config;
use super::{
    FIRST_REPORT_TIMEOUT, build_refusal_failure, commands, config, first_start, install_notes,
    keys, locks, maintenance, protect, require_known_state,
};
use crate::daemon::config::session_renewal::has_current_session;
use crate::daemon::mailbox::{ModuleMessage, PeerStatus};
use crate::daemon::modules::registry;
use crate::daemon::node::Node;
use crate::daemon::requests::operator;
use crate::net::heartbeats::HeartbeatService;
use crate::protect::client::run_client;
use cluster_api::apply::{NodeRevision, Source, Target};
use cluster_api::step::{CheckReport, ModuleReport, NodeReport, NodeStep, StepRequest};
use cluster_api::{ConfigFiles, ModuleCommand, Request};
use cluster_config::push::{FileImage, compute_revision, install_validated_config};
use cluster_config::topology::TopologyError;
use cluster_config::{Module, load_module};
use cluster_core::failover::{Accept, Command, Phase, Readiness, ReasonCode, State};
use cluster_ops::lock::Lock;
use crossbeam::channel::bounded;
use fsrepl_types::report::{Failure, FailureKind};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use uuid::Uuid;

/// The timeout of a step that only reads. It is far below the timeout of a lock, so that an
/// unresponsive node does not make the locks of the others expire.
pub const INSPECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of any other step.
const STEP_TIMEOUT: Duration = Duration::from_secs(25);
/// The time for which a daemon that must restart keeps running, so that its response is sent.
const RESTART_DELAY: Duration = Duration::from_millis(50);

/// Adds the files that a step needs, and sends it to its node.
pub fn route_step(node: &Arc<Node>, mut request: StepRequest) -> Result<Value, Failure> {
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
    operator::call_node_with_timeout(node, to, &Request::Step(request), timeout)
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
    if target
        .revision
        .as_ref()
        .is_some_and(|wanted| *wanted != compute_revision(&files))
    {
        return refuse("the files were edited while they were being applied");
    }
    Ok(files)
}

/// Performs a step on this node.
pub fn perform_step(node: &Arc<Node>, request: &StepRequest) -> Result<Value, Failure> {
    let (id, has_lock) = (
        request.id,
        node.operations.renew(request.id, &request.progress),
    );
    match request.step {
        NodeStep::IsRunning { .. } | NodeStep::ReadRevision | NodeStep::Unlock => {}
        // The caller would count a late response as that of an absent node.
        NodeStep::Inspect => {
            require_known_state(node, &node.modules.names(), INSPECT_TIMEOUT * 3 / 4)?
        }
        _ => require_known_state(node, &node.modules.names(), FIRST_REPORT_TIMEOUT)?,
    }
    match &request.step {
        NodeStep::Inspect => {}
        NodeStep::IsRunning { operation } => {
            return Ok(json!(node.operations.is_running(*operation)));
        }
        NodeStep::ReadRevision => return Ok(json!(read_revision(node)?)),
        NodeStep::Preview { checks_node, .. } => {
            return Ok(json!(preview_config(node, &request.files, *checks_node)?));
        }
        NodeStep::StoreWitnessKeys { keys } => keys::store_witness_keys(node, keys)?,
        NodeStep::Admit { scope } => {
            locks::admit(node, id, scope, &format!("cannot begin {scope}"))?
        }
        NodeStep::Lock {
            scope,
            coordinator,
            pins_lease,
        } => locks::acquire(node, id, scope, coordinator, *pins_lease)?,
        NodeStep::Unlock => locks::release(node, id),
        _ if !has_lock => return Err(locks::build_lost_lock_failure(node)),
        NodeStep::Install { target } if target.source == Source::LastApplied => {
            return Ok(json!(restore_files(node, &request.files)?));
        }
        NodeStep::Install { .. } => return Ok(json!(install_files(node, &request.files)?)),
        NodeStep::Stop {
            module,
            is_everywhere,
        } => stop_module(node, id, module, *is_everywhere)?,
        NodeStep::Start { module } => start_module(node, id, module, Command::Start)?,
        NodeStep::CreateDirectories { missing } => protect::create_directories(node, missing)?,
        NodeStep::ControlUnit { unit, change } => {
            return Ok(json!(protect::control_unit(node, unit, *change)?));
        }
        NodeStep::RunClient { client } => return Ok(json!(run_client(client))),
        NodeStep::RecordFailedStart { module, reason } => {
            let handle = operator::find_module(node, module)?;
            let _ = handle
                .inputs
                .send(ModuleMessage::ClientFailed(reason.clone()));
        }
        NodeStep::StartFirst { module, replace } => {
            let handle = operator::find_module(node, module)?;
            first_start::validate_first_start_source(
                node,
                &handle,
                node.config.local_id,
                replace.as_deref(),
            )?;
            start_module(node, id, module, Command::Promote(Some(Accept::First)))?;
        }
        NodeStep::Swap { module, confirmed } => {
            let command = ModuleCommand {
                module: module.clone(),
                confirmed: *confirmed,
                ..ModuleCommand::default()
            };
            commands::run_local_command(node, &Request::Swap(command.clone()), &command)?;
        }
        NodeStep::Reload => drop(config::reload_config(node)?),
        NodeStep::RestartDaemon => schedule_restart(node)?,
        NodeStep::RecordHistory { history } => {
            node.changes
                .applied
                .store_history(history.clone())
                .map_err(|err| {
                    let operation = format!("cannot record the change on {}", node.name());
                    Failure::from_io(operation, &err, "check the state directory")
                })?;
        }
        NodeStep::RecordRestore { module, state } => {
            let handle = operator::find_module(node, module)?;
            node.status_store
                .update_desired_state(module, |desired| desired.restore = *state);
            let _ = handle.inputs.send(ModuleMessage::MaintenanceChanged);
        }
        NodeStep::InspectKeys { kind } => return Ok(json!(keys::inspect_keys(node, *kind)?)),
        NodeStep::UpdateKeys { kind, update } => {
            return Ok(json!(keys::update_keys(node, *kind, update)?));
        }
        NodeStep::CallWitness { request } => return Ok(json!(keys::call_witness(node, request)?)),
        NodeStep::SwitchMaintenance { request } => {
            return Ok(json!(maintenance::handle_node_request(node, request)?));
        }
    }
    Ok(json!(build_report(node)))
}

/// Returns the revision of this node's files.
pub fn read_revision(node: &Node) -> Result<NodeRevision, Failure> {
    let revision = compute_revision(&config::collect_config_files(&node.config)?.files);
    let applied = &node.changes.applied;
    Ok(NodeRevision {
        is_settled: !node.operations.is_applying()
            && compute_revision(&applied.files()) == revision,
        revision,
        history: applied.history(),
    })
}

/// Returns a note for each file that is not copied exactly.
fn install_files(node: &Node, files: &[FileImage]) -> Result<Vec<String>, Failure> {
    let _key_files = node.running.key_files.lock();
    let current = config::collect_config_files(&node.config).map(|packed| packed.files);
    // A repeated installation would replace the copy of the previous files.
    let is_source = current.is_ok_and(|current| current == files);
    if !is_source {
        install_validated_config(&node.config.dir, files).map_err(|err| {
            let operation = format!("cannot install the configuration on {}", node.name());
            Failure::new(FailureKind::Failed, operation, err.to_string(), "")
        })?;
    }
    node.changes.applied.accept_files(&node.config.dir);
    node.changes.applied.mark_shared(compute_revision(files));
    node.peers.outboxes.broadcast_module_digests();
    Ok(match is_source {
        true => install_notes::list_withheld_files(&node.config.dir),
        false => install_notes::list_restricted_files(&node.config.dir, files),
    })
}

/// Installs the `files` of a rollback. A start with the loaded settings would commit the storage
/// that they remove. The coordinator may be paused or lost, so this step itself checks that no
/// start has occurred, and unloads that storage.
fn restore_files(node: &Arc<Node>, files: &[FileImage]) -> Result<Vec<String>, Failure> {
    let operation = format!("cannot restore the configuration on {}", node.name());
    let removed = preview_config(node, files, false)?.removed_storage;
    if let Some(storage) = removed
        .iter()
        .find(|it| it.is_used || !registry::is_stopped(node, &it.module))
    {
        let reason = format!(
            "{} was started with {}",
            storage.module, storage.description
        );
        let hint = "run `understudy config apply` on that node";
        return Err(build_refusal_failure(operation, reason, hint));
    }

    let notes = install_files(node, files)?;
    for name in BTreeSet::from_iter(removed.iter().map(|storage| &storage.module)) {
        // If the files need a new daemon, the plan restarts it.
        if let Ok(module) = load_module(&node.config.dir, name, &node.config.cluster) {
            registry::reload_module(node, &operator::find_module(node, name)?, module);
        }
    }
    Ok(notes)
}

/// Stops a module without changing its desired state, so that it starts again after a reboot.
fn stop_module(node: &Node, id: Uuid, module: &str, is_everywhere: bool) -> Result<(), Failure> {
    let handle = operator::find_module(node, module)?;
    let hold = |lock: &mut Lock| {
        if !lock.stopped.contains(module) {
            lock.held.insert(module.to_owned());
        }
        lock.operation.scope.clone()
    };
    let (scope, saved) = node
        .operations
        .begin_change()
        .update(|locks| locks.get_mut(id).map(hold));
    let scope = scope.ok_or_else(|| locks::build_lost_lock_failure(node))?;
    // The next daemon would start the module in the middle of the operation.
    saved.map_err(|err| {
        Failure::from_io(
            format!("cannot stop {module}"),
            &err,
            "check the run directory",
        )
    })?;
    let command = match is_everywhere {
        true => Command::StopAll,
        false => Command::Stop,
    };
    let (reply, response) = bounded(1);
    let _ = handle
        .inputs
        .send(ModuleMessage::TransientCommand(command, reply));
    node.status_store.log_notice(
        module,
        &format!("stopping for {scope}"),
        ReasonCode::Stopping,
    );
    // The caller waits for the state, and reports a timeout.
    let _ = response.recv_timeout(INSPECT_TIMEOUT);
    Ok(())
}

/// Sends `command`, which starts a module, unless an operator has stopped the module meanwhile.
fn start_module(node: &Node, id: Uuid, module: &str, command: Command) -> Result<(), Failure> {
    let handle = operator::find_module(node, module)?;
    let change = node.operations.begin_change();
    if node.operations.any(|lock| lock.forbids_start(module)) {
        return Ok(());
    }
    let (reply, response) = bounded(1);
    let _ = handle
        .inputs
        .send_timeout(ModuleMessage::Command(command, reply), INSPECT_TIMEOUT);
    drop(change);
    // After a refusal in another phase, the module is started already. The caller waits for the
    // state, and reports a timeout.
    if let Ok(Err(refusal)) = response.recv_timeout(INSPECT_TIMEOUT)
        && (command != Command::Start || refusal.phase.is_none_or(|phase| phase == Phase::Stopped))
    {
        let operation = format!("cannot start {module} on {}", node.name());
        return Err(build_refusal_failure(operation, refusal.reason, ""));
    }
    let release = |lock: &mut Lock| lock.held.remove(module);
    // A hold that remains in the file only delays the start after a restart of the daemon.
    let _ = node
        .operations
        .begin_change()
        .update(|locks| locks.get_mut(id).map(release));
    Ok(())
}

fn schedule_restart(node: &Node) -> Result<(), Failure> {
    let operation = format!("cannot restart the daemon of {}", node.name());
    if node.operations.any(|lock| lock.is_shutting_down) {
        return Err(build_refusal_failure(
            operation,
            "the node is shutting down",
            "",
        ));
    }
    let restart = || {
        std::thread::sleep(RESTART_DELAY);
        if let Err(err) = signal_hook::low_level::raise(signal_hook::consts::SIGHUP) {
            tracing::error!(%err, "failed to restart the daemon");
        }
    };
    let thread = std::thread::Builder::new().name("restart".into());
    thread
        .spawn(restart)
        .map(drop)
        .map_err(|err| Failure::new(FailureKind::Failed, operation, err.to_string(), ""))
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
    let (faults, locks) = (
        node.faults.list_conditions(node.name()),
        node.operations.locks(),
    );
    NodeReport {
        node: node.name().to_owned(),
        members: cluster
            .nodes
            .iter()
            .map(|member| member.name.clone())
            .collect(),
        epoch: node
            .peers
            .heartbeats
            .get()
            .map_or(0, HeartbeatService::epoch),
        arbiter: node.changes.arbiter.fingerprint.clone(),
        history: node.changes.applied.history(),
        faults: faults
            .into_iter()
            .map(|fault| fault.text.trim_end_matches('.').to_owned())
            .collect(),
        operations: locks.iter().map(|lock| lock.operation.clone()).collect(),
        held: locks.iter().flat_map(|lock| lock.held.clone()).collect(),
        stopped: modules
            .keys()
            .filter(|name| locks.iter().any(|lock| lock.forbids_start(name)))
            .cloned()
            .collect(),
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
    let is_damaged = |&id: &cluster_core::NodeId| {
        let remote = node.status_store.remote_status(id);
        let peer = remote
            .as_ref()
            .and_then(|remote| remote.modules.get(&module.name));
        peer.is_some_and(|peer| peer.snapshot.verify_record.is_damaged())
    };
    let would_peer_hand_back = snapshot.failover_on
        && !snapshot.verify_record.is_damaged()
        && module.nodes.iter().any(is_damaged);
    ModuleReport {
        kind: module.kind.into(),
        nodes: module
            .nodes
            .iter()
            .map(|&id| cluster.node_name(id).to_owned())
            .collect(),
        is_ready: snapshot.readiness == Readiness::Ready
            || snapshot.reason_code == ReasonCode::Drained,
        is_in_transition: snapshot.readiness == Readiness::Transient,
        has_outdated_session: snapshot.state == State::Prim
            && !has_current_session(node, &module.name),
        is_resyncing: snapshot.resync.is_some() && !is_resync_stuck,
        fails_back_here: would_peer_hand_back
            || module.failback && module.preferred == Some(node.config.local_id),
        depends_on: module.depends_on.clone(),
        is_arbiter_suspended: snapshot.is_arbiter_suspended,
        is_in_maintenance: snapshot.maintenance,
        replica: status.facts.map(|facts| facts.candidate.replica),
        checks: checks.collect(),
        can_fail_over: snapshot.can_fail_over,
        state: snapshot.here.state,
        reason: snapshot.here.reason,
        reason_code: snapshot.here.reason_code,
        next_attempt: snapshot.here.next_attempt,
        failure: snapshot.here.last_failure,
        application_output: snapshot.here.application_output,
    }
}
