//! Runs backups on the secondary, on a schedule and for clients.
//!
//! Each backup is a process of its own, `understudy backup --here`. A scheduled one writes its
//! result to a file, so it survives a restart of the daemon.

mod record;
mod scheduler;

pub use record::AttemptRecord;
pub use scheduler::spawn_scheduler;

use crate::daemon::modules::parts;
use crate::daemon::node::Node;
use crate::daemon::requests::operator;
use crate::module::CallContext;
use crate::module::process::CommandSpec;
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use cluster_api::backup::{BackupJob, BackupLocation, BackupOutput, BackupRequest, BackupStep};
use cluster_api::codes::FailureCode;
use cluster_api::operation::{OperationKind, Scope};
use cluster_api::status::ModuleOnNode;
use cluster_api::{EngineRequest, SCHEMA};
use cluster_config::{Module, ModuleKind};
use cluster_core::failover::State;
use fsrepl::engine::backup_command;
use fsrepl::engine::control::api as engine;
use fsrepl::engine::options::Ack;
use fsrepl_types::report::{Failure, FailureKind};
use serde_json::{Value, json};
use std::ffi::OsString;
use std::sync::Arc;

/// The bytes of standard output that fit, once encoded, into one line on the control socket.
const MAX_TEXT_CHUNK: usize = 512 * 1024;

/// Performs one step of a backup on this node.
pub(super) fn perform_step(node: &Arc<Node>, request: &BackupRequest) -> Result<Value, Failure> {
    let module = operator::find_module(node, &request.module)?.module;
    let operation = format!("cannot back up {} on {}", module.name, node.name());
    let fail = |err| Failure::from_io(&operation, &err, "run the backup again");
    match &request.step {
        BackupStep::Locate => return Ok(json!(locate_secondary(node, &module)?)),
        BackupStep::Start { id, job } => {
            let command = build_command(node, &module, job)?;
            node.backups.start(*id, &command).map_err(fail)?;
        }
        BackupStep::Poll(request) => {
            let chunk = node.backups.poll(*request, MAX_TEXT_CHUNK).map_err(fail)?;
            return Ok(json!(BackupOutput {
                stdout: BASE64.encode(chunk.stdout),
                stderr: BASE64.encode(chunk.stderr),
                exit_code: chunk.exit_code,
            }));
        }
        BackupStep::Cancel { id } => node.backups.cancel(*id),
    }
    Ok(json!(engine::Confirmed { schema: SCHEMA }))
}

/// Returns the in-sync secondary. If that is this node, it first receives the writes that the
/// primary may still buffer.
fn locate_secondary(node: &Arc<Node>, module: &Module) -> Result<BackupLocation, Failure> {
    let (name, operation) = (&module.name, format!("cannot back up {}", module.name));
    if module.kind != ModuleKind::Mirror || module.is_dataless {
        return Err(Failure::new(
            FailureKind::Usage,
            operation,
            "it has no replicated data",
            "specify a mirror module that has a directory or a volume",
        ));
    }
    let scope = Scope::for_module(OperationKind::Backup, name);
    super::locks::admit(node, uuid::Uuid::nil(), &scope, &operation)?;
    let is_secondary = |member: &ModuleOnNode| member.reachable && member.state == State::Second;
    if node
        .status_store
        .desired_state(name)
        .restore
        .is_in_progress()
    {
        let hint = "wait until it has finished, because its files may be incomplete";
        return Err(Failure::new(
            FailureKind::Refused,
            operation,
            "a restore is in progress",
            hint,
        ));
    }
    let nodes = operator::status::cached_module_status(node, name).map(|status| status.nodes);
    let Some(secondary) = nodes.into_iter().flatten().find(is_secondary) else {
        let hint = format!(
            "wait until `understudy status {name}` shows one; meanwhile, use the application's own \
             backup tool on the primary, or stop the module and copy its directories without \
             .understudy"
        );
        let failure = Failure::new(
            FailureKind::Refused,
            operation,
            "it has no secondary that is in sync",
            hint,
        );
        return Err(failure.with_code(FailureCode::NoSecondary));
    };
    let is_local = secondary.node == node.name();
    if is_local
        && (matches!(module.ack, Ack::Fsync | Ack::Async) || !module.volume_devices().is_empty())
    {
        let sync = EngineRequest {
            module: name.clone(),
            node: None,
            directory: None,
            request: engine::Request::Sync {},
        };
        // Without the flush, the view is slightly older, but still consistent.
        if let Err(failure) = operator::route_engine_request(node, sync) {
            tracing::warn!(module = name, %failure, "failed to flush the primary before a backup");
        }
    }
    Ok(BackupLocation {
        secondary: secondary.node,
        is_local,
    })
}

/// Returns the invocation of `understudy backup` that performs `job` on this node.
fn build_command(node: &Node, module: &Module, job: &BackupJob) -> Result<CommandSpec, Failure> {
    let refuse = |reason: String, hint| {
        Failure::new(
            FailureKind::Usage,
            format!("cannot back up {}", module.name),
            reason,
            hint,
        )
    };
    let mut job = job.clone();
    let is_configured = job.command.is_empty();
    if is_configured {
        let backup = module.backup.as_ref().ok_or_else(|| {
            refuse(
                "it has no [backup] table".into(),
                "give the command after `--`",
            )
        })?;
        let context = CallContext::new("SECOND", "SECOND", "backup");
        job = BackupJob {
            command: backup.command.clone(),
            environment: parts::build_script_environment(&node.config, module)
                .build_variables(&context, false),
            working_dir: module.dir.clone(),
            max_bytes: job.max_bytes.or(backup.max_bytes),
            timeout: job.timeout.or(Some(backup.timeout)),
            point: None,
        };
    }
    if !job.working_dir.is_dir() {
        let reason = format!(
            "{} has no directory {}",
            node.name(),
            job.working_dir.display()
        );
        return Err(refuse(
            reason,
            "start the backup from a directory that exists on both nodes",
        ));
    }
    let mut command = node.config.build_command_line("backup");
    command.extend([module.name.clone().into(), "--here".into()]);
    let options = [
        is_configured.then(|| "--record".to_owned()),
        job.max_bytes.map(|bytes| format!("--max-size={bytes}")),
        job.point.map(|id| format!("--point={id}")),
        job.timeout
            .map(|timeout| format!("--timeout={}ms", timeout.as_millis())),
    ];
    command.extend(options.into_iter().flatten().map(OsString::from));
    job.environment
        .extend(backup_command::list_variables().zip(job.command));
    Ok(CommandSpec {
        command,
        environment: job.environment,
        working_dir: job.working_dir,
    })
}
