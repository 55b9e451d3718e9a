//! Handles operator requests, either on this node or by forwarding them to the affected node.

mod acknowledge;
pub mod align;
mod apply_preview;
pub mod backup;
pub(crate) mod commands;
mod config;
pub mod coordinator;
pub mod create;
mod engine;
mod farm_checks;
mod first_start;
pub mod history;
mod install_notes;
mod keys;
pub mod locks;
mod maintenance;
mod new_address;
mod offline_edits;
pub mod protect;
mod protect_choices;
mod protect_system;
mod rewind;
pub mod settings;
pub mod status;
pub mod steps;
mod storage_changes;
mod switchover;
mod trial;

pub(crate) use engine::query_engine_status as engine_status;

use crate::daemon::monitors::host_pair;
use crate::daemon::node::{LocalConfig, ModuleHandle, Node};
use crate::net::{CallError, ErrorCode, Message};
use cluster_api::codes::FailureCode;
use cluster_api::keys::KeyKind;
use cluster_api::maintenance::{NodeMaintenanceRequest, PackageRunResponse};
use cluster_api::operation::{CancelResponse, OperationKind, Scope};
use cluster_api::{EngineRequest, EngineResponse, LogRequest, LogResponse, Pong, Request, SCHEMA};
use cluster_core::NodeId;
use cluster_core::failover::State;
use cluster_core::heartbeat::Presence;
use fsrepl::engine::control::api::Confirmed;
use fsrepl_types::report::{Failure, FailureKind};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;

/// Builds the failure for a request that is refused in the current state.
pub(crate) fn build_refusal_failure(
    operation: impl Into<String>,
    reason: impl Into<String>,
    hint: &str,
) -> Failure {
    Failure::new(FailureKind::Refused, operation, reason, hint)
}

/// Builds the failure for an invalid request.
pub(crate) fn build_usage_failure(
    operation: impl Into<String>,
    reason: impl Into<String>,
    hint: &str,
) -> Failure {
    Failure::new(FailureKind::Usage, operation, reason, hint)
}

/// Handles a request from the local command line, routing it to the affected nodes.
pub fn dispatch_request(node: &Arc<Node>, mut request: Request) -> Result<Value, Failure> {
    wait_until_modules_loaded(node, &request)?;
    settings::assign_sequence(node, &mut request)?;
    if let Request::NodeMaintenance(change @ NodeMaintenanceRequest { on: Some(_), .. }) = request {
        return to_json(maintenance::coordinate_node_request(node, change)?);
    }
    if let Some(command) = request.module_command() {
        return to_json(commands::route_command(node, &request, command)?);
    }
    if let Some(name) = request.target_node() {
        return execute_request_on_node(node, find_node(&node.config, name)?, &request);
    }
    match request {
        Request::Engine(to) => route_engine_request(node, to),
        Request::InspectFirstStart {
            module,
            node: target,
        } => to_json(first_start::compare_node_data_for_first_start(
            node,
            &module,
            target.as_deref(),
        )?),
        Request::ConfigDiff { node: only } => {
            to_json(config::diff_config_with_nodes(node, only.as_deref())?)
        }
        Request::Acknowledge(request) => {
            to_json(acknowledge::acknowledge_warnings(node, &request)?)
        }
        Request::ReadTimeline(request) => to_json(history::collect_timeline(node, &request)),
        Request::RecordCommand(record) => {
            node.timeline.put_command(*record);
            to_json(Confirmed { schema: SCHEMA })
        }
        Request::ConfigFacts {} => to_json(config::compare_config_with_other_nodes(node)?),
        Request::NodeReplace {
            node: name,
            dry_run,
        } => to_json(config::replace_node(node, &name, dry_run)?),
        Request::KeyRotate { dry_run } => {
            to_json(keys::rotate_key(node, KeyKind::Cluster, dry_run)?)
        }
        Request::PackageRun { pid, is_finished } => {
            let is_nested = node.maintenance.has_package_run();
            maintenance::handle_package_run(node, pid, is_finished);
            to_json(PackageRunResponse {
                schema: SCHEMA,
                is_nested,
            })
        }
        Request::Align(request) => to_json(align::align(node, &request)?),
        Request::PlanProtection(request) => to_json(protect::plan_protection(node, &request)?),
        Request::PlanUnprotection { module } => to_json(protect::plan_unprotection(node, &module)?),
        Request::BeginOperation(intent) => to_json(coordinator::begin(node, &intent)?),
        Request::CancelOperation(request) => to_json(CancelResponse {
            schema: SCHEMA,
            operation: locks::cancel(node, request.id)?,
        }),
        Request::Step(request) => steps::route_step(node, request),
        Request::WitnessKeyRotate { dry_run } => {
            to_json(keys::rotate_key(node, KeyKind::Witness, dry_run)?)
        }
        other => execute_request_locally(node, other),
    }
}

/// Waits until the modules are loaded, except for a ping. The daemon serves its socket before that,
/// so that a second daemon finds the socket in use.
pub(crate) fn wait_until_modules_loaded(node: &Node, request: &Request) -> Result<(), Failure> {
    if matches!(request, Request::Ping {}) || node.modules.wait_until_loaded() {
        return Ok(());
    }
    let reason = format!("the daemon of {} is still starting", node.name());
    Err(build_refusal_failure(
        format!("cannot run the command `{}`", request.command_name()),
        reason,
        "try again in a few seconds",
    ))
}

/// The time for the first report of a module's thread.
const FIRST_REPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// Waits until the state of `modules` is known. Every request that acts on that state must call
/// this, because a module shows as stopped and empty until its thread has adopted its processes.
fn require_known_state(node: &Node, modules: &[String], timeout: Duration) -> Result<(), Failure> {
    match node.status_store.wait_for_first_reports(modules, timeout) {
        None => Ok(()),
        Some(module) => Err(build_refusal_failure(
            format!("cannot determine the state of {module} on {}", node.name()),
            "the daemon is still loading the module",
            "try again in a few seconds; if this persists, check the node's disks and the \
             daemon's log",
        )),
    }
}

fn to_json(response: impl Serialize) -> Result<Value, Failure> {
    Ok(json!(response))
}

/// Returns the status of all modules for a client that may see neither secrets nor the names of
/// replicated files.
pub fn query_status_without_file_names(node: &Arc<Node>) -> Result<Value, Failure> {
    wait_until_modules_loaded(node, &Request::Status { module: None })?;
    let mut cluster_status = status::query_full_status(node, None);
    cluster_status.remove_file_names();
    let mut response = crate::redaction::hide_program_output(cluster_status);
    crate::redaction::mask_json(&crate::redaction::refresh_secrets(), &mut response);
    Ok(response)
}

/// Handles a request on this node, whatever its origin.
pub fn execute_request_locally(node: &Arc<Node>, request: Request) -> Result<Value, Failure> {
    wait_until_modules_loaded(node, &request)?;
    if let Some(command) = request.module_command() {
        let run = || match request {
            Request::Failover(_) | Request::Checks(_) => settings::switch(node, &request, command),
            _ => commands::run_local_command(node, &request, command),
        };
        return to_json(locks::arbitrate_command(node, &request, command, run)?);
    }
    match request {
        Request::Status { module } => to_json(status::query_full_status(node, module.as_deref())),
        Request::LocalHistory { module } => {
            to_json(history::read_local_history(&find_module(node, &module)?))
        }
        Request::Engine(to) => send_request_to_local_engine(node, &to),
        Request::RestoreSnapshot {
            module, dry_run, ..
        } => to_json(commands::restore_pre_resync_snapshot(
            node, &module, dry_run,
        )?),
        Request::SummarizeLocalData { module } => {
            to_json(first_start::summarize_local_data(node, &module)?)
        }
        Request::ModulePrepare(new) => to_json(create::prepare_module_on_node(node, &new)?),
        Request::TryModule(trial) => to_json(trial::try_module(node, &trial)?),
        Request::DescribeHost(query) => to_json(host_pair::describe_host(node, &query)?),
        Request::ChangeHost(request) => to_json(align::change_host(node, &request)?),
        Request::ReadLog(log_request) => to_json(read_log(node, &log_request)?),
        Request::LocalTimeline {} => to_json(node.timeline.list()),
        Request::Reload {} => to_json(config::reload_config(node)?),
        Request::Step(request) => steps::perform_step(node, &request),
        Request::Backup(request) => backup::perform_step(node, &request),
        Request::Rewind(request) => rewind::perform_step(node, request),
        Request::OfflineEdits(request) => offline_edits::perform_step(node, &request),
        Request::NodeMaintenance(request @ NodeMaintenanceRequest { on: None, .. }) => {
            to_json(maintenance::handle_node_request(node, &request)?)
        }
        Request::ConfigPack {} => to_json(config::collect_config_files(&node.config)?),
        Request::ConfigFactsHere {} => {
            to_json(config::collect_local_facts_for_node_comparison(node))
        }
        Request::NodeReplaced { node: name, serial } => {
            to_json(config::record_node_replacement(node, &name, serial)?)
        }
        Request::Support { .. } => to_json(status::collect_support_bundle(node)),
        Request::Lookup { module, client } => to_json(commands::find_farm_servers_for_client(
            node, &module, client,
        )?),
        Request::StoreAcknowledgements {
            conditions,
            is_acknowledged,
        } => {
            // A drift is acknowledged at the stage of this node's last assessment.
            status::cached_status(node);
            crate::daemon::monitors::health::store_acknowledgements(
                node,
                &conditions,
                is_acknowledged,
            );
            to_json(Confirmed { schema: SCHEMA })
        }
        Request::Shutdown {} => {
            locks::interrupt_for_shutdown(node);
            to_json(commands::stop_all_modules(node)?)
        }
        Request::Console {} => to_json(commands::create_console_login_link(node)?),
        Request::Users { text } => {
            node.console.merge_users(&node.config.dir, &text)?;
            to_json(Confirmed { schema: SCHEMA })
        }
        Request::Ping {} => to_json(Pong {
            schema: SCHEMA,
            node: node.name().to_owned(),
            version: node.config.version.clone(),
            pid: std::process::id(),
            config_digest: node.config.digest.get(),
        }),
        other => Err(build_usage_failure(
            format!("cannot run the command `{}`", other.command_name()),
            "it was forwarded by another node, but is accepted only from the local command \
             line",
            &format!("run the command on {}", node.name()),
        )),
    }
}

/// Returns a module's events on this node: the last `count`, or those after number `after`, waiting
/// up to `wait_ms` for them.
fn read_log(node: &Node, log_request: &LogRequest) -> Result<LogResponse, Failure> {
    let Some(log) = node.status_store.event_log(&log_request.module) else {
        return Err(build_unknown_module_failure(node, &log_request.module));
    };
    let count = log_request.count.unwrap_or(50).min(1000) as usize;
    let events = match log_request.after {
        Some(after) => log.wait_for_entries_after(
            after,
            count,
            Duration::from_millis(log_request.wait_ms).min(Duration::from_secs(30)),
        ),
        None if log_request.omits_output => log.tail_without_output(count),
        None => log.tail(count).map_err(|err| {
            Failure::new(
                FailureKind::Failed,
                format!(
                    "cannot read the event log of {} on {}",
                    log_request.module,
                    node.name()
                ),
                err.to_string(),
                "",
            )
        })?,
    };
    Ok(LogResponse {
        schema: SCHEMA,
        position: log.last_seq(),
        events,
    })
}

/// The timeout of a request to another node, where an engine may have to close a session first.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The time in which a node without heartbeats must respond to a ping to receive a request.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Builds the failure for an unknown module.
pub fn build_unknown_module_failure(node: &Node, module: &str) -> Failure {
    let known: Vec<String> = node.modules.names();
    let hint = if known.is_empty() {
        "create one with `understudy protect` or `understudy module create`".to_owned()
    } else {
        format!("specify one of: {}", known.join(", "))
    };
    Failure::new(
        FailureKind::Usage,
        format!("cannot use module {module}"),
        format!("{} has no module of that name", node.name()),
        hint,
    )
    .with_code(FailureCode::UnknownModule)
}

/// Returns the handle of a module on this node.
pub fn find_module(node: &Node, module: &str) -> Result<ModuleHandle, Failure> {
    node.modules
        .get(module)
        .ok_or_else(|| build_unknown_module_failure(node, module))
}

/// Resolves a node name.
pub fn find_node(config: &LocalConfig, name: &str) -> Result<NodeId, Failure> {
    config
        .cluster
        .node(name)
        .map(|found| found.id)
        .ok_or_else(|| {
            let names: Vec<&str> = config
                .cluster
                .nodes
                .iter()
                .map(|node| node.name.as_str())
                .collect();
            build_usage_failure(
                "invalid node name",
                format!("the cluster has no node {name}"),
                &format!("specify one of: {}", names.join(", ")),
            )
        })
}

/// Sends a request to another node and waits for the response.
pub fn call_node<A: DeserializeOwned>(
    node: &Node,
    to: NodeId,
    request: &Request,
) -> Result<A, Failure> {
    call_node_with_timeout(node, to, request, REQUEST_TIMEOUT)
}

/// Like [`call_node`], with an explicit timeout.
pub fn call_node_with_timeout<A: DeserializeOwned>(
    node: &Node,
    to: NodeId,
    request: &Request,
    timeout: Duration,
) -> Result<A, Failure> {
    let name = node.config.cluster.node_name(to);
    let operation = format!("cannot query {name}");
    let Some(client) = node.peers.clients.get(&to) else {
        return Err(build_usage_failure(
            operation,
            "the request was addressed to the local node instead of another node",
            "",
        ));
    };
    let encoded = json!(request);
    let message = Message::Operator {
        verb: encoded["verb"].as_str().unwrap_or_default().to_owned(),
        args: encoded["args"].to_string(),
    };
    // Connecting to a dead host would take the whole timeout. Heartbeats alone do not prove that
    // it is dead, because they may be filtered.
    let has_heartbeats = node
        .peers
        .heartbeats
        .get()
        .is_some_and(|heartbeats| heartbeats.node_reachability(to) == Presence::Reachable);
    let probe = if has_heartbeats || timeout <= PROBE_TIMEOUT {
        Ok(())
    } else {
        client.ping(PROBE_TIMEOUT).map_err(|err| match err {
            CallError::Unreachable(_) | CallError::Refused(_) => err,
            _ => CallError::Unreachable("its daemon does not respond".into()),
        })
    };
    let bytes = probe
        .and_then(|()| client.send_raw_request(&message.encode(), timeout))
        .map_err(|cause| {
            let hint = "check that its daemon is running and that its addresses are reachable";
            Failure::new(
                FailureKind::Unreachable,
                operation.clone(),
                cause.to_string(),
                hint,
            )
        })?;
    let invalid_response = |cause: String| {
        Failure::new(
            FailureKind::Failed,
            operation.clone(),
            cause,
            "use the same version of understudy on all nodes",
        )
    };
    match Message::decode(&bytes).map_err(|cause| invalid_response(cause.to_string()))? {
        Message::Result(text) => {
            serde_json::from_str(&text).map_err(|cause| invalid_response(cause.to_string()))
        }
        Message::Failure {
            exit,
            operation,
            reason: cause,
            hint,
            reason_code,
        } => Err(Failure {
            specific_code: reason_code,
            ..Failure::new(failure_kind_from_exit_code(exit), operation, cause, hint)
        }),
        Message::Error { code, reason } if code == ErrorCode::NoDaemon => Err(Failure::new(
            FailureKind::Failed,
            operation.clone(),
            reason,
            format!(
                "wait until `understudy invite` has exited on {name}, then start the daemon \
                 there"
            ),
        )),
        Message::Error { reason, .. } => Err(invalid_response(reason)),
        _ => Err(invalid_response(
            "the node sent an unexpected type of response".into(),
        )),
    }
}

fn failure_kind_from_exit_code(exit: u8) -> FailureKind {
    use FailureKind::{Differs, Failed, Refused, TimedOut, Unreachable, Usage};
    [Failed, Usage, Refused, TimedOut, Differs, Unreachable]
        .into_iter()
        .find(|kind| kind.exit_code() == exit)
        .unwrap_or(Failed)
}

/// Handles a request on node `to`, which may be this one.
pub fn execute_request_on_node(
    node: &Arc<Node>,
    to: NodeId,
    request: &Request,
) -> Result<Value, Failure> {
    if to == node.config.local_id {
        execute_request_locally(node, request.clone())
    } else {
        call_node(node, to, request)
    }
}

/// Returns the last known state of `module` on the node `id`.
fn find_state(node: &Node, id: NodeId, module: &str) -> Option<State> {
    let store = &node.status_store;
    if id == node.config.local_id {
        return store.local_module_status(module)?.state.known();
    }
    let remote = store.remote_status(id)?;
    remote.modules.get(module)?.snapshot.state.known()
}

/// Returns the node that serves the module, or `None` if none is known.
pub fn find_primary(node: &Node, module: &str) -> Option<NodeId> {
    std::iter::once(node.config.local_id)
        .chain(node.peers.clients.keys().copied())
        .find(|&id| find_state(node, id, module).is_some_and(State::is_primary))
}

/// Sends a request to a module's engine on the specified node, or by default on the primary.
pub fn route_engine_request(node: &Arc<Node>, to: EngineRequest) -> Result<Value, Failure> {
    if matches!(to.request, fsrepl::engine::control::api::Request::Grow(_)) {
        let scope = Scope::for_module(OperationKind::Command, &to.module);
        locks::admit(
            node,
            uuid::Uuid::nil(),
            &scope,
            &format!("cannot grow a volume of {}", to.module),
        )?;
    }
    let target = match &to.node {
        Some(name) => find_node(&node.config, name)?,
        None => find_primary(node, &to.module).unwrap_or(node.config.local_id),
    };
    execute_request_on_node(node, target, &Request::Engine(to))
}

/// Sends a request to a module's engine on this node.
pub fn send_request_to_local_engine(node: &Node, to: &EngineRequest) -> Result<Value, Failure> {
    let module = find_module(node, &to.module)?.module;
    let response = engine::forward_to_engine(
        &node.config,
        &module,
        &to.request,
        to.directory.as_deref(),
        REQUEST_TIMEOUT,
    )?;
    Ok(json!(EngineResponse {
        schema: SCHEMA,
        node: node.name().to_owned(),
        answer: response
    }))
}

fn build_unusable_config_failure(node: &Node, reason: impl Into<String>, hint: &str) -> Failure {
    let operation = format!("the configuration cannot be used on {}", node.name());
    Failure::new(FailureKind::Usage, operation, reason, hint)
}
