//! Handlers that query, create and control a module.

use super::ConsoleCall;
use super::audit::log_command;
use super::rewind::mark_maintenance;
use crate::api::{
    ClientParam, ConflictCopyList, LagResponse, ModuleCommandParams, ModuleParam, NoParams,
    SourceParam, Verb,
};
use crate::blocking::Workload;
use crate::command_record::follow_command;
use crate::limits;
use crate::response::HttpFailure;
use crate::router::Call;
use crate::session::require_role;
use crate::users::Role;
use cluster::daemon::console::DaemonHandle;
use cluster_api::history::History;
use cluster_api::setup::{ModuleCheckResult, NewModule, Templates};
use cluster_api::status::{ClusterStatus, ModuleStatus};
use cluster_api::{self as api, Request, SCHEMA};
use cluster_ops::goal::{CommandKind, Goal};
use cluster_ops::points::Subject;
use cluster_ops::wait::Wait;
use fsrepl::engine::control::{self, api as engine};
use fsrepl::engine::options::Ack;
use fsrepl_types::report::Failure;
use serde_json::json;
use std::time::Instant;

/// Describes each node's data before the module's first start. File names are application data, so
/// they are shown only to administrators, who have root-equivalent access anyway.
pub async fn describe_existing_data_on_each_node(
    Call {
        console,
        principal,
        path_params,
        input,
        ..
    }: ConsoleCall<ModuleParam, SourceParam>,
) -> Result<api::FirstStartReport, HttpFailure> {
    let mut found: api::FirstStartReport = console
        .execute_read(Request::InspectFirstStart {
            module: path_params.module,
            node: input.node,
        })
        .await?;
    if principal.role < Role::Admin {
        found
            .nodes
            .iter_mut()
            .filter_map(|side| side.has.as_mut())
            .for_each(|has| has.newest_files.clear());
    }
    Ok(found)
}

/// Lists a module's conflict copies on all nodes. File names are shown only to administrators.
pub async fn list_conflict_copies(
    Call {
        console,
        principal,
        path_params,
        ..
    }: ConsoleCall<ModuleParam, NoParams>,
) -> Result<ConflictCopyList, HttpFailure> {
    let status: ClusterStatus = console
        .execute_read(Request::Status {
            module: Some(path_params.module.clone()),
        })
        .await?;
    let module = status.module(&path_params.module).ok_or_else(|| {
        console
            .daemon
            .build_unknown_module_failure(&path_params.module)
    })?;
    let mut conflict_copies = module.conflict_copies.clone();
    if principal.role < Role::Admin {
        conflict_copies
            .iter_mut()
            .for_each(|tree| tree.renamed_in.clear());
        return Ok(ConflictCopyList {
            schema: SCHEMA,
            conflict_copies,
        });
    }
    for node in module
        .nodes
        .iter()
        .filter(|on| on.reachable)
        .map(|on| Some(on.node.clone()))
    {
        let to = api::EngineRequest {
            module: path_params.module.clone(),
            node: node.clone(),
            directory: None,
            request: engine::Request::ListConflictCopies {},
        };
        // If a node does not respond, keep the list from its last status.
        if let Ok(remote) = console
            .execute_read::<api::EngineResponse<engine::ConflictCopies>>(Request::Engine(to))
            .await
        {
            conflict_copies.retain(|tree| tree.node != node);
            conflict_copies.extend(remote.answer.conflict_copies.into_iter().map(|tree| {
                engine::ConflictCopyInfo {
                    node: node.clone(),
                    ..tree
                }
            }));
        }
    }
    Ok(ConflictCopyList {
        schema: SCHEMA,
        conflict_copies,
    })
}

/// Returns a module's replication lag. It is not part of the status feed, because it would change
/// the status at every poll.
pub async fn get_replication_lag(
    Call {
        console,
        path_params,
        ..
    }: ConsoleCall<ModuleParam, NoParams>,
) -> Result<LagResponse, HttpFailure> {
    let can_lag = matches!(
        console.daemon.find_module(&path_params.module)?.ack,
        Ack::Fsync | Ack::Async
    );
    let lag = if can_lag {
        let query = move |daemon: &DaemonHandle| daemon.query_primary_lag(&path_params.module);
        console.run_blocking(Workload::Lag, query).await?
    } else {
        None
    };
    Ok(LagResponse {
        schema: SCHEMA,
        can_lag,
        lag,
    })
}

pub async fn get_history(
    Call {
        console,
        path_params,
        ..
    }: ConsoleCall<ModuleParam, NoParams>,
) -> Result<History, HttpFailure> {
    let query = move |daemon: &DaemonHandle| daemon.collect_history(&path_params.module);
    Ok(console.run_blocking(Workload::Lag, query).await??)
}

pub async fn find_server_assigned_to_client(
    Call {
        console,
        path_params,
        input,
        ..
    }: ConsoleCall<ModuleParam, ClientParam>,
) -> Result<api::ClientOwners, HttpFailure> {
    console
        .execute_read(Request::Lookup {
            module: path_params.module,
            client: input.client,
        })
        .await
}

pub async fn list_templates(_: ConsoleCall<NoParams, NoParams>) -> Result<Templates, HttpFailure> {
    Ok(Templates {
        schema: SCHEMA,
        templates: cluster_config::templates::all_templates(),
    })
}

pub async fn create_module(
    Call {
        console,
        principal,
        from,
        input: new,
        ..
    }: ConsoleCall<NoParams, NewModule>,
) -> Result<ModuleCheckResult, HttpFailure> {
    let created = console.run_blocking(Workload::for_command(new.dry_run), move |daemon| {
        if new.dry_run {
            return daemon.create_module(new);
        }
        // Log here, because a module whose creation fails has no log of its own. The values are
        // omitted, because they may be secrets.
        tracing::info!(
            by = principal.name,
            %from,
            module = new.name,
            template = new.template,
            "module creation requested"
        );
        let (module, command) = (
            new.name.clone(),
            format!("creation of the module from template {}", new.template),
        );
        daemon
            .create_module(new)
            .inspect(|_| log_command(daemon, &module, &principal, &command, from))
    });
    Ok(created.await??)
}

/// Runs a module command as the command line would. With `dry_run`, only returns the predicted
/// effects.
pub async fn run_module_command(
    Call {
        console,
        principal,
        from,
        path_params,
        input,
        command: open,
        ..
    }: ConsoleCall<ModuleCommandParams, api::ModuleCommand>,
) -> Result<api::CommandResponse, HttpFailure> {
    let ModuleCommandParams { module, verb } = path_params;
    // Commands that can lose data require the admin role.
    if verb == Verb::Promote {
        require_role(&principal, Role::Admin)?;
    }
    let command = api::ModuleCommand {
        module: module.clone(),
        ..input
    };
    let request: Request = control::parse_request(json!({ "verb": verb, "args": command }))?;
    let switched = command.on.map_or("", |on| if on { " on" } else { " off" });
    let text = format!("{}{switched}", request.command_name());

    let workload = Workload::for_command(command.dry_run);
    let run = move |daemon: &DaemonHandle| -> Result<api::CommandResponse, Failure> {
        let kind = find_lasting_command(verb).filter(|_| !command.dry_run);
        let before = kind.map(|_| fetch_status(daemon, &module)).transpose()?;
        if !command.dry_run {
            log_command(daemon, &module, &principal, &text, from);
            if verb == Verb::Maintenance && command.on != Some(false) {
                mark_maintenance(daemon, Subject::Module(&module));
            }
        }
        let response: api::CommandResponse =
            control::decode_response("the daemon", daemon.execute(request)?)?;

        if response.failed.is_some() {
            open.finish(daemon, Some("failed"));
        } else if let Some((kind, before)) = kind.zip(before)
            && let Some(record) = open.take()
        {
            let to = command.to.as_deref();
            let goal = Goal::for_response(kind, to, command.accept, &response, before);
            follow_command(daemon, record, move |daemon| {
                await_goal(daemon, &module, goal)
            });
        }
        Ok(response)
    };
    Ok(console.run_blocking(workload, run).await??)
}

/// Returns the kind of a command that continues after the daemon has accepted it.
fn find_lasting_command(verb: Verb) -> Option<CommandKind> {
    match verb {
        Verb::Start => Some(CommandKind::Start),
        Verb::Stop => Some(CommandKind::Stop),
        Verb::Restart => Some(CommandKind::Restart),
        Verb::Swap => Some(CommandKind::Swap),
        Verb::Promote => Some(CommandKind::Promote),
        _ => None,
    }
}

fn fetch_status(daemon: &DaemonHandle, name: &str) -> Result<ModuleStatus, Failure> {
    let module = Some(name.to_owned());
    let status = daemon.execute(Request::Status { module })?;
    let status: ClusterStatus = control::decode_response("the daemon", status)?;
    let found = status.module(name).cloned();
    found.ok_or_else(|| daemon.build_unknown_module_failure(name))
}

fn await_goal(daemon: &DaemonHandle, module: &str, mut goal: Goal) -> Result<(), Failure> {
    let started = Instant::now();
    let mut wait = Wait::new("", limits::COMMAND_RESULT_TIMEOUT);
    if goal.kind == CommandKind::Swap {
        wait.stable_time = cluster_ops::STABLE_TIME;
    }
    wait.poll(|| {
        let status = fetch_status(daemon, module)?;
        Ok(goal.evaluate_progress(&status, &[], started.elapsed()))
    })?;
    Ok(())
}
