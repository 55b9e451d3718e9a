//! Handlers that query, create and control a module.

use super::ConsoleCall;
use super::audit::log_command;
use crate::api::{
    ClientParam, ConflictCopyList, LagResponse, ModuleCommandParams, ModuleParam, NoParams,
    SourceParam, Verb,
};
use crate::blocking::Workload;
use crate::response::{HttpFailure, decode_response};
use crate::router::Call;
use crate::session::require_role;
use crate::users::Role;
use cluster::daemon::console::DaemonHandle;
use cluster_api::history::History;
use cluster_api::setup::{ModuleCheckResult, NewModule, Templates};
use cluster_api::status::ClusterStatus;
use cluster_api::{self as api, Request, SCHEMA};
use fsrepl::engine::control::{self, api as engine};
use fsrepl::engine::options::Ack;
use serde_json::json;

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
    let verb = request.command_name();
    let switched = command.on.map_or("", |on| if on { " on" } else { " off" });
    let response = console.run_blocking(Workload::for_command(command.dry_run), move |daemon| {
        if !command.dry_run {
            log_command(
                daemon,
                &module,
                &principal,
                &format!("{verb}{switched}"),
                from,
            );
        }
        daemon.execute(request)
    });
    decode_response(response.await??)
}
