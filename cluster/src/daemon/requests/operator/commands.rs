//! Operator commands for modules.

use super::{
    FIRST_REPORT_TIMEOUT, build_refusal_failure, build_usage_failure, first_start, maintenance,
    require_known_state, switchover,
};
use crate::daemon::auxiliary::Feature;
use crate::daemon::mailbox::{ModuleMessage, Refusal};
use crate::daemon::node::{LocalConfig, ModuleHandle, Node};
use crate::daemon::requests::operator;
use crate::daemon::status_store::DesiredState;
use cluster_api::health::data_loss::describe_promotion_loss;
use cluster_api::health::preview::{describe_last_outage, describe_steps_for_command_preview};
use cluster_api::health::snapshot::build_snapshot_warning_before_promotion;
use cluster_api::{
    ClientOwners, CommandResponse, ConsoleLink, EngineRequest, EngineResponse, ModuleCommand,
    NodeFailure, NodeOutcome, Request, SCHEMA, ShutdownResponse,
};
use cluster_config::{Module, ModuleKind};
use cluster_core::NodeId;
use cluster_core::failover::{Accept, Command, ReasonCode, State};
use crossbeam::channel::{RecvTimeoutError, bounded};
use fsrepl::engine::control;
use fsrepl::engine::control::api::{ConflictCopies, RestoreResponse};
use fsrepl::engine::offline_edits::EditRecord;
use fsrepl_types::report::{Failure, FailureKind};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long to wait for a module's thread to respond to a command. The thread may be closing a
/// replication session when the command arrives.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// The time allowed at shutdown for releasing the directories and notifying the other nodes, after
/// the applications have stopped.
const SHUTDOWN_MARGIN: Duration = Duration::from_secs(60);

/// The nodes that receive a command.
enum Target {
    All,
    One(NodeId),
    /// The nodes of a switchover to a named node.
    Switchover(switchover::Direction),
}

/// Determines the nodes that a command affects and sends it to them.
pub fn route_command(
    node: &Arc<Node>,
    request: &Request,
    args: &ModuleCommand,
) -> Result<CommandResponse, Failure> {
    let handle = operator::find_module(node, &args.module)?;
    let module = &handle.module.name;
    let operation = || format!("cannot {} {module}", request.command_name());
    let named = args
        .node
        .as_deref()
        .map(|name| operator::find_node(&node.config, name))
        .transpose()?;
    if let Some(id) = named.filter(|id| !handle.module.nodes.contains(id)) {
        return Err(build_usage_failure(
            operation(),
            format!(
                "the module is not configured on {}",
                node.config.cluster.node_name(id)
            ),
            "pass one of the module's nodes to --node",
        ));
    }
    let direction = args
        .to
        .as_deref()
        .map(|to| switchover::resolve_direction(node, &handle, request, to))
        .transpose()?;
    let target = match (request, named, direction) {
        (_, _, Some(direction)) => Target::Switchover(direction),
        (_, Some(id), _) => Target::One(id),
        (Request::Promote(_), ..) => Target::One(node.config.local_id),
        (Request::Restart(_) | Request::Swap(_), ..) => {
            match operator::find_primary(node, module) {
                Some(id) => Target::One(id),
                None => {
                    return Err(build_refusal_failure(
                        operation(),
                        "the module is not running on any node",
                        &format!("find out why with `understudy status {module}`"),
                    ));
                }
            }
        }
        (Request::Drain(_), ..) => {
            return Err(build_usage_failure(
                operation(),
                "no node was specified",
                "specify one with --node",
            ));
        }
        _ => Target::All,
    };
    let source = if matches!(request, Request::Start(_)) && handle.module.kind == ModuleKind::Mirror
    {
        super::offline_edits::prepare_start(node, &handle.module, args)?
    } else {
        None
    };
    let mut response = match target {
        Target::One(id) if args.accept == Some(Accept::First) => {
            first_start::validate_first_start_source(node, &handle, id, args.replace.as_deref())?;
            let mut response = CommandResponse {
                schema: SCHEMA,
                nodes: vec![run_command_on_node(node, id, request)?],
                ..CommandResponse::default()
            };
            if !args.dry_run && !response.nodes[0].unchanged {
                response.failed = start_module_on_other_node(node, &handle, id);
            }
            response
        }
        Target::One(id) => CommandResponse {
            schema: SCHEMA,
            nodes: vec![run_command_on_node(node, id, request)?],
            ..CommandResponse::default()
        },
        Target::Switchover(direction) => CommandResponse {
            schema: SCHEMA,
            nodes: vec![switchover::switch_over(args, direction, |id, request| {
                run_command_on_node(node, id, request)
            })?],
            ..CommandResponse::default()
        },
        Target::All => run_command_on_all_nodes(node, &handle, request, args)?,
    };
    response.source = source;
    response.loss = response
        .nodes
        .iter_mut()
        .find_map(|outcome| outcome.loss.take());
    if matches!(request, Request::Promote(_) | Request::Maintenance(_)) || direction.is_some() {
        response.changed = Some(response.nodes.iter().any(|outcome| !outcome.unchanged));
    }
    if let Some(status) = (args.dry_run && response.changed != Some(false))
        .then(|| operator::status::cached_module_status(node, module))
        .flatten()
    {
        let failback_node = handle
            .module
            .preferred
            .filter(|_| handle.module.failback)
            .map(|id| node.config.cluster.node_name(id));
        response.steps =
            describe_steps_for_command_preview(&status, request, &response.nodes, failback_node);
        response.last_outage = describe_last_outage(&status, &response.nodes);
        if let (Request::Promote(_), Some(accept), [target]) =
            (request, args.accept, &response.nodes[..])
            && accept != Accept::First
        {
            let copies = query_conflict_copies(node, module, &target.node);
            let mut directories = handle.module.replicate.iter();
            let has_volume = directories.any(|entry| entry.volume.is_some());
            response.loss = Some(describe_promotion_loss(
                accept,
                &status,
                &target.node,
                &copies,
                has_volume,
            ));
        }
    }
    Ok(response)
}

/// Returns the conflict copies on the node `target`, or none if it does not respond.
fn query_conflict_copies(node: &Arc<Node>, module: &str, target: &str) -> ConflictCopies {
    let request = Request::Engine(EngineRequest {
        module: module.to_owned(),
        node: Some(target.to_owned()),
        directory: None,
        request: control::api::Request::ListConflictCopies {},
    });
    operator::dispatch_request(node, request)
        .ok()
        .and_then(|value| serde_json::from_value::<EngineResponse<ConflictCopies>>(value).ok())
        .map_or_else(ConflictCopies::default, |response| response.answer)
}

fn run_command_on_node(
    node: &Arc<Node>,
    id: NodeId,
    request: &Request,
) -> Result<NodeOutcome, Failure> {
    let name = node.config.cluster.node_name(id);
    let outcome: NodeOutcome =
        control::decode_response(name, operator::execute_request_on_node(node, id, request)?)?;
    Ok(NodeOutcome {
        node: name.to_owned(),
        ..outcome
    })
}

/// Starts the module on the other node once the operator has chosen which node provides the initial
/// data, so that the initial resync needs no further command.
fn start_module_on_other_node(
    node: &Arc<Node>,
    handle: &ModuleHandle,
    first: NodeId,
) -> Option<NodeFailure> {
    let start = Request::Start(ModuleCommand {
        module: handle.module.name.clone(),
        ..ModuleCommand::default()
    });
    let others = handle.module.nodes.iter().filter(|&&id| id != first);
    let results = others.map(|&id| (id, run_command_on_node(node, id, &start)));
    // Ignore a refusal: it means that the module was already started on that node.
    let failed = results.filter_map(|(id, results)| {
        Some((
            id,
            results
                .err()
                .filter(|err| err.kind != FailureKind::Refused)?,
        ))
    });
    // Send the command to every node, even if one fails.
    failed.fold(None, |_, (id, err)| {
        Some(build_node_failure(&node.config, id, &start, &err))
    })
}

fn build_node_failure(
    config: &LocalConfig,
    id: NodeId,
    request: &Request,
    err: &Failure,
) -> NodeFailure {
    NodeFailure {
        node: config.cluster.node_name(id).to_owned(),
        error: err.without_hint(),
        verb: match request {
            Request::Guard(args) | Request::Drain(args) if args.on == Some(false) => {
                format!("un{}", request.command_name())
            }
            _ => request.command_name(),
        },
        reachable: err.kind != FailureKind::Unreachable,
    }
}

fn run_command_on_all_nodes(
    node: &Arc<Node>,
    handle: &ModuleHandle,
    request: &Request,
    args: &ModuleCommand,
) -> Result<CommandResponse, Failure> {
    // With `StopAll`, a primary does not hand over, and a secondary waits for its last writes.
    let stops_both =
        matches!(request, Request::Stop(_)) && handle.module.kind == ModuleKind::Mirror;
    let request = if stops_both {
        Request::StopAll(args.clone())
    } else {
        request.clone()
    };
    let mut response = CommandResponse {
        schema: SCHEMA,
        ..CommandResponse::default()
    };
    // The response lists the nodes in the order of the configuration.
    let nodes = handle.module.nodes.iter().copied().enumerate();
    let run = |(index, id)| (index, (id, run_command_on_node(node, id, &request)));
    let results = if stops_both {
        let find_state = |&(_, id): &(usize, NodeId)| operator::find_state(node, id, &args.module);
        BTreeMap::from_iter(cluster_ops::stop_nodes(nodes, find_state, run))
    } else {
        BTreeMap::from_iter(nodes.map(run))
    };
    let mut failure = None;
    for (id, result) in results.into_values() {
        match result {
            Ok(outcome) => response.nodes.push(outcome),
            Err(err) => {
                response.failed = Some(build_node_failure(&node.config, id, &request, &err));
                failure = Some(Failure {
                    operation: format!("{} ({})", err.operation, node.config.cluster.node_name(id)),
                    ..err
                });
            }
        }
    }
    match failure {
        Some(failure) if response.nodes.is_empty() => Err(failure),
        _ => Ok(response),
    }
}

/// Executes a module command on this node.
pub fn run_local_command(
    node: &Arc<Node>,
    request: &Request,
    args: &ModuleCommand,
) -> Result<NodeOutcome, Failure> {
    let handle = operator::find_module(node, &args.module)?;
    let module = &handle.module.name;
    let on = args.on.unwrap_or(true);
    let is_restoring = node
        .status_store
        .desired_state(module)
        .restore
        .is_in_progress();
    let effect = |effect: String| NodeOutcome {
        node: node.name().to_owned(),
        effect,
        ..NodeOutcome::default()
    };
    let switch = |message: ModuleMessage, update: &dyn Fn(&mut DesiredState)| {
        if args.dry_run {
            return Ok(effect(format!(
                "{} is switched {}",
                request.command_name(),
                if on { "on" } else { "off" }
            )));
        }
        node.status_store.update_desired_state(module, update);
        let _ = handle.inputs.send(message);
        Ok(effect(String::new()))
    };
    let command = match request {
        Request::Checks(_) => {
            return switch(ModuleMessage::Checks(on), &|desired| desired.checks = on);
        }
        Request::Maintenance(_) => {
            return maintenance::switch_module(node, &handle, on, args.dry_run);
        }
        Request::Drain(_) => {
            return switch(ModuleMessage::Drain(on), &|desired| desired.drained = on);
        }
        Request::Guard(_) => {
            if !on {
                prepare_unguard(node, &handle.module, args.dry_run)?;
            }
            let (done, finished) = bounded(0);
            let message = ModuleMessage::Guard { is_on: on, done };
            let outcome = switch(message, &|desired| desired.guard = on);
            // The caller may write next, so the mounts must have changed.
            if finished.recv_timeout(COMMAND_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
                return Err(build_busy_failure(request, module));
            }
            return outcome;
        }
        Request::Start(_) | Request::Promote(_)
            if node.status_store.is_desired_state_unreadable(module) =>
        {
            return Err(build_refusal_failure(
                format!("cannot start {module} on {}", node.name()),
                "its saved state is unreadable, so a restore or maintenance may be unfinished",
                "see the warning `record_unreadable` of `understudy status`",
            ));
        }
        Request::Start(_) => Command::Start,
        Request::Stop(_) => Command::Stop,
        Request::StopAll(_) => Command::StopAll,
        Request::Swap(_) => Command::Swap,
        Request::Restart(_) => Command::Restart,
        Request::Reset(_) => Command::Reset,
        Request::Failover(_) => Command::Failover(on),
        Request::Promote(_) => Command::Promote(args.accept),
        _ => {
            return Err(build_usage_failure(
                format!(
                    "cannot run the command `{}` on {module}",
                    request.command_name()
                ),
                "this command does not apply to a module",
                "",
            ));
        }
    };
    let host_differences = match command {
        Command::Swap => switchover::list_host_differences(node, module, args),
        _ => Vec::new(),
    };
    let loss = match command {
        Command::Swap => switchover::check_risks(node, &handle, args)?,
        _ => None,
    };
    // The dry run and the command share one timeout, so that the client does not give up first.
    let deadline = Instant::now() + COMMAND_TIMEOUT;
    let dry_run = || {
        let (sender, receiver) = bounded(1);
        let _ = handle.inputs.send(ModuleMessage::DryRun(command, sender));
        receiver.recv_deadline(deadline)
    };
    // Try a promotion first. Even a refused one is logged and clears the last failure, and a
    // redundant one must have no effect.
    let preview = (args.dry_run || matches!(command, Command::Promote(_))).then(dry_run);
    let is_redundant = matches!(&preview, Some(Ok(Err(refusal))) if refusal.is_redundant);
    let response = if let Some(preview) = preview.filter(|_| args.dry_run || is_redundant) {
        preview
    } else {
        let (sender, receiver) = bounded(1);
        let _ = handle.inputs.send(ModuleMessage::Command(command, sender));
        receiver
            .recv_deadline(deadline)
            .map(|response| response.map(|text| (text, None)))
    };
    if let (Some(to), Ok(result)) = (&args.to, &response)
        && let Some(text) = switchover::explain_if_redundant(node.name(), to, result.as_ref().err())
    {
        return Ok(NodeOutcome {
            unchanged: true,
            ..effect(text)
        });
    }
    let operation = || format!("cannot {} {module}", request.command_name());
    match response {
        Ok(Ok((text, code))) => Ok(NodeOutcome {
            reason_code: code.into(),
            loss,
            host_differences,
            directory_users: match code {
                Some(ReasonCode::Swap) => switchover::list_directory_users(node, &handle.module),
                _ => Vec::new(),
            },
            ..effect(text)
        }),
        Ok(Err(refusal)) if refusal.is_redundant => Ok(NodeOutcome {
            reason_code: refusal.reason_code.into(),
            unchanged: true,
            ..effect(refusal.reason)
        }),
        Ok(Err(Refusal {
            reason: cause,
            reason_code,
            required_accept: required,
            includes_hint,
            ..
        })) => {
            let kept =
                required.map(|_| operator::status::local_conflict_copies(&node.config, &handle));
            let has_snapshot = kept
                .as_ref()
                .and_then(|kept| kept.snapshot.as_ref())
                .is_some_and(|snapshot| snapshot.reason.is_none());
            let accept_hint = |accept: Accept| {
                if accept == Accept::Inconsistent && has_snapshot {
                    // Suggest restoring the pre-resync snapshot first. Promoting the inconsistent
                    // copy would discard that snapshot, which is the only usable state.
                    return format!(
                        "run `understudy conflicts {module} restore`, then `understudy promote \
                         {module} --accept outdated`; to use the inconsistent data as it is, \
                         promote with `--accept inconsistent`"
                    );
                }
                format!(
                    "to accept the possible loss, run `understudy promote {module} \
                     --accept {accept}`"
                )
            };
            let advice = match required {
                Some(accept) => accept_hint(accept),
                // Some reasons end with their own, more specific hint.
                None if includes_hint => String::new(),
                None if reason_code == Some(ReasonCode::Maintenance) && !is_restoring => {
                    format!("end it with `understudy maintenance off {module}`")
                }
                None if reason_code == Some(ReasonCode::DiskDamaged) => format!(
                    "run `understudy verify {module}` first, or `understudy failover off \
                     {module}` to move it regardless"
                ),
                None => "see `understudy status`".to_owned(),
            };
            let note = kept
                .as_ref()
                .and_then(|kept| build_snapshot_warning_before_promotion(module, kept));
            let reason = match note {
                Some(note) => format!("{cause}; {note}"),
                None => cause,
            };
            Err(Failure {
                specific_code: reason_code.map(|code| <&str>::from(code).into()),
                ..build_refusal_failure(operation(), reason, &advice)
            })
        }
        Err(_) => Err(build_busy_failure(request, module)),
    }
}

fn build_busy_failure(request: &Request, module: &str) -> Failure {
    Failure::new(
        FailureKind::TimedOut,
        format!("cannot {} {module}", request.command_name()),
        "the daemon is busy with this module and did not respond in time",
        format!(
            "the command may still take effect, so check `understudy log {module}` before you \
             repeat it"
        ),
    )
}

/// Checks that the directories of `module` may become writable, and records their state.
fn prepare_unguard(node: &Node, module: &Module, is_dry_run: bool) -> Result<(), Failure> {
    let name = &module.name;
    let refuse = |reason, hint| {
        let operation =
            format!("cannot remove the write protection from the directories of {name}");
        Err(build_refusal_failure(operation, reason, hint))
    };
    let store = &node.status_store;
    if node.maintenance.is_on() {
        return refuse(
            "the node is in maintenance",
            "run `understudy maintenance off` on it first",
        );
    }
    if store.desired_state(name).restore.is_in_progress() {
        return refuse("a restore is unfinished", "see `understudy status`");
    }
    require_known_state(node, std::slice::from_ref(name), FIRST_REPORT_TIMEOUT)?;
    if store
        .local_module_status(name)
        .is_none_or(|status| status.state != State::Stop)
    {
        return refuse("the module is not stopped", "stop it on this node first");
    }
    if is_dry_run {
        return Ok(());
    }
    EditRecord::create(&node.config.paths.state, name, &module.directory_options()).map_err(|err| {
        let operation = format!("cannot record the state of {name} before the edits");
        Failure::from_io(operation, &err, "check the state directory")
    })
}

/// Restores the pre-resync snapshot of a module on this node. The duration is proportional to the
/// changes that the resync had made. After a timeout, the status shows when the restore has
/// finished.
pub fn restore_pre_resync_snapshot(
    node: &Arc<Node>,
    module: &str,
    dry_run: bool,
) -> Result<RestoreResponse, Failure> {
    let handle = operator::find_module(node, module)?;
    let operation = format!("cannot restore the pre-resync snapshot of {module}");
    if handle.module.kind != ModuleKind::Mirror {
        return Err(build_refusal_failure(
            operation,
            "the module is not a mirror",
            "specify a mirror module",
        ));
    }
    let (sender, receiver) = bounded(1);
    let _ = handle
        .inputs
        .send(ModuleMessage::RestoreSnapshot(dry_run, sender));
    let timeout = crate::daemon::modules::mirror::RESTORE_TIMEOUT;
    receiver.recv_timeout(timeout).unwrap_or_else(|_| {
        let advice = "the restore continues; it is complete when `understudy status` shows the \
             data as outdated instead of inconsistent";
        Err(Failure::new(
            FailureKind::TimedOut,
            operation,
            format!("timed out after {} s", timeout.as_secs()),
            advice,
        ))
    })
}

/// Stops all modules cleanly before the machine shuts down. Other nodes take over, and the desired
/// state is left unchanged.
pub fn stop_all_modules(node: &Arc<Node>) -> Result<ShutdownResponse, Failure> {
    let handles: Vec<ModuleHandle> = node.modules.list();
    for handle in &handles {
        let (sender, _) = bounded(1);
        let _ = handle
            .inputs
            .send(ModuleMessage::TransientCommand(Command::Stop, sender));
    }
    let stopped = |handle: &ModuleHandle| {
        let (store, name) = (&node.status_store, &handle.module.name);
        !store.is_status_pending(name)
            && store
                .local_module_status(name)
                .is_none_or(|status| status.state == State::Stop)
    };
    // The application's stop is forced after `stop_timeout`, and remaining processes get one more
    // attempt, so allow twice that time.
    let longest = handles
        .iter()
        .filter_map(|handle| Some(handle.module.application.as_ref()?.stop_timeout))
        .max();
    let limit = longest.unwrap_or_default() * 2 + SHUTDOWN_MARGIN;
    crate::extend_systemd_stop_timeout(limit);
    let deadline = Instant::now() + limit;
    while !handles.iter().all(stopped) {
        if Instant::now() > deadline {
            let reason = format!("some modules are still running after {} s", limit.as_secs());
            return Err(Failure::new(
                FailureKind::TimedOut,
                "cannot shut down cleanly",
                reason,
                "run `understudy status` to see which modules have not stopped",
            ));
        }
        node.status_store
            .wait_for_change(Duration::from_millis(200));
    }
    Ok(ShutdownResponse {
        schema: SCHEMA,
        stopped: handles.len(),
    })
}

/// Implements `understudy console`: returns a login link for one browser.
pub fn create_console_login_link(node: &Node) -> Result<ConsoleLink, Failure> {
    const OPERATION: &str = "cannot open the web console";
    let local = node.config.local_node();
    let address = SocketAddr::new(
        local.networks[0].advertise,
        node.config.cluster.ports.console,
    );
    if address.port() != 0 {
        node.console.wait_until_started();
    }
    // The browser would present the link to whichever process has the port.
    let bound = SocketAddr::new(local.networks[0].bind, address.port());
    if let Some(fault) = node.faults.find(Feature::Console, &bound.to_string()) {
        return Err(build_refusal_failure(OPERATION, fault, ""));
    }
    node.console.create_login_link(address).ok_or_else(|| {
        let advice = "if `console` in [ports] of cluster.toml is 0, set it to a port and restart \
             the daemon; otherwise see `understudy status` for the cause";
        build_refusal_failure(
            OPERATION,
            "it is disabled or failed to start on this node",
            advice,
        )
    })
}

/// Implements `understudy farm lookup CLIENT_IP[:PORT] MODULE`.
pub fn find_farm_servers_for_client(
    node: &Node,
    module: &str,
    client: String,
) -> Result<ClientOwners, Failure> {
    let farm = node
        .modules
        .farms
        .lock()
        .get(module)
        .cloned()
        .ok_or_else(|| operator::build_unknown_module_failure(node, module))?;
    let (ip, port) = parse_client(&client)?;
    let has_only_other_family = node.modules.get(module).is_some_and(|handle| {
        let addresses = &handle.module.virtual_ips;
        !addresses.is_empty()
            && addresses
                .iter()
                .all(|virtual_ip| virtual_ip.address.is_ipv4() != ip.is_ipv4())
    });
    if has_only_other_family {
        let family = if ip.is_ipv4() { "IPv4" } else { "IPv6" };
        return Err(build_usage_failure(
            CLIENT_LOOKUP_FAILED,
            format!(
                "the client has an {family} address, but {module} has no virtual {family} address"
            ),
            "specify the address from which the client connects to the farm",
        ));
    }
    let advice = "start it, or run the command on a node where it is running";
    let rules = farm.servers_assigned_to_client(ip, port).ok_or_else(|| {
        build_refusal_failure(
            CLIENT_LOOKUP_FAILED,
            format!("{module} is not running on this node"),
            advice,
        )
    })?;
    Ok(ClientOwners {
        schema: SCHEMA,
        client,
        rules,
    })
}

const CLIENT_LOOKUP_FAILED: &str = "cannot determine which farm server handles the client";

/// Parses the address of a farm's client, whose port is optional.
pub fn parse_client(client: &str) -> Result<(IpAddr, Option<u16>), Failure> {
    let with_port = client
        .parse::<SocketAddr>()
        .map(|client| (client.ip(), Some(client.port())));
    with_port
        .or_else(|_| client.parse().map(|ip| (ip, None)))
        .map_err(|_| {
            build_usage_failure(
                CLIENT_LOOKUP_FAILED,
                format!("`{client}` is not a valid address"),
                "specify the client as IP or IP:PORT",
            )
        })
}
