//! Handlers for a module's volumes and conflict copies.

use super::ConsoleCall;
use super::audit::log_command;
use crate::api::{
    ConflictCopyParam, ConflictCopyRemoved, ModuleParam, NoParams, Volume, VolumeList,
};
use crate::blocking::Workload;
use crate::response::{HttpFailure, decode_response};
use crate::router::Call;
use cluster::daemon::console::DaemonHandle;
use cluster_api::{EngineRequest, EngineResponse, Request, SCHEMA};
use fsrepl::engine::control::api as engine;
use fsrepl_types::volume::device_path;

/// Lists the configured volumes, with their current size and usage if the primary responds.
pub async fn list_volumes(
    Call {
        console,
        path_params,
        ..
    }: ConsoleCall<ModuleParam, NoParams>,
) -> Result<VolumeList, HttpFailure> {
    let module = console.daemon.find_module(&path_params.module)?;
    let mut primary: Option<EngineResponse<engine::Status>> = None;
    if module.replicate.iter().any(|table| table.volume.is_some()) {
        let request = Request::Engine(EngineRequest {
            module: path_params.module,
            node: None,
            directory: None,
            request: engine::Request::Status {},
        });
        // Pages send this request automatically, so a hanging engine must not block other reads.
        let query = move |daemon: &DaemonHandle| daemon.execute(request);
        let response = console.run_blocking(Workload::Lag, query).await?;
        primary = response
            .ok()
            .and_then(|value| serde_json::from_value(value).ok());
    }
    let volumes = module.replicate.iter().filter_map(|table| {
        let options = table.volume.as_ref()?;
        let active = primary
            .iter()
            .flat_map(|primary| &primary.answer.volumes)
            .find(|volume| volume.name == table.name);
        Some(Volume {
            name: table.name.clone(),
            device: device_path(&module.name, &table.name),
            directory: table.directory.clone(),
            node: active
                .and(primary.as_ref())
                .map(|primary| primary.node.clone()),
            size: active.map_or(options.size, |volume| volume.size),
            thin: options.thin,
            filesystem: options.filesystem.map(|kind| kind.to_string()),
            mount: options.mount.clone(),
            free_bytes: active.and_then(|volume| volume.free_bytes),
        })
    });
    Ok(VolumeList {
        schema: SCHEMA,
        volumes: volumes.collect(),
    })
}

pub async fn remove_conflict_copy(
    Call {
        console,
        principal,
        from,
        path_params: ModuleParam { module },
        input: ConflictCopyParam { node, id },
        ..
    }: ConsoleCall<ModuleParam, ConflictCopyParam>,
) -> Result<ConflictCopyRemoved, HttpFailure> {
    let remove = move |daemon: &DaemonHandle| {
        let command = format!("the removal of conflict copy {id} on {node}");
        log_command(daemon, &module, &principal, &command, from);
        daemon.execute(Request::Engine(EngineRequest {
            module,
            node: Some(node),
            directory: None,
            request: engine::Request::RemoveConflictCopy { id },
        }))
    };
    let removed: EngineResponse<engine::RemoveResponse> =
        decode_response(console.run_blocking(Workload::Command, remove).await??)?;
    Ok(ConflictCopyRemoved {
        schema: SCHEMA,
        files: removed.answer.files,
        bytes: removed.answer.bytes,
    })
}
