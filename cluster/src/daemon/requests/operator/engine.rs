//! Forwards operator requests to a module's engine.

use super::{build_refusal_failure, build_usage_failure};
use crate::daemon::node::LocalConfig;
use cluster_config::Module;
use fsrepl::engine::control::api::{AddressedRequest, ConflictCopies, Request, Status};
use fsrepl::engine::control::{self, conflict_commands};
use fsrepl::engine::mount::{has_engine_mount, scratch};
use fsrepl::engine::options::{DirectoryOptions, select_directories};
use fsrepl_types::report::{Failure, FailureKind};
use serde_json::Value;
use std::path::Path;
use std::time::Duration;

/// Sends `request` to the engine of `module` on this node. `only` selects one directory by name or
/// path. Conflict copies and the list of points need no running engine.
pub fn forward_to_engine(
    config: &LocalConfig,
    module: &Module,
    request: &Request,
    only: Option<&str>,
    timeout: Duration,
) -> Result<Value, Failure> {
    let directories = module.directory_options();
    if directories.is_empty() {
        return Err(build_usage_failure(
            "cannot query the replication engine",
            format!("{} has no replicated directories", module.name),
            "specify a mirror module",
        ));
    }
    let selected = select_directories(&module.name, &directories, only)?;
    let works_offline = match request {
        Request::ListConflictCopies {}
        | Request::ListPoints {}
        | Request::RemoveConflictCopy { .. }
        | Request::ExportConflictCopy { .. } => true,
        Request::Status {}
        | Request::Sync {}
        | Request::MakePoint { .. }
        | Request::Grow(_)
        | Request::FreeSpace {}
        | Request::Estimate {}
        | Request::Resync { .. }
        | Request::AcceptPeerPages { .. }
        | Request::Verify(_)
        | Request::VerifyPoll {}
        | Request::VerifyStop {}
        | Request::WaivePreservation { .. } => false,
        Request::Watch { .. }
        | Request::Record { .. }
        | Request::Fence {}
        | Request::Retire {}
        | Request::Health { .. }
        | Request::CheckStorage {}
        | Request::ProbeSecondary { .. }
        | Request::Quiesce {}
        | Request::ConnectNow {}
        | Request::Freeze { .. }
        | Request::FreezePoint { .. }
        | Request::RestoreSnapshot { .. } => {
            return Err(build_usage_failure(
                "cannot send this request to the replication engine",
                "the request is reserved for the daemon's internal use",
                "",
            ));
        }
    };
    let addressed = AddressedRequest {
        request: request.clone(),
        directory: only.map(str::to_owned),
    };
    match control::call_engine(&config.paths.run, &module.name, &addressed, timeout) {
        Err(failure) if failure.kind == FailureKind::Unreachable && works_offline => {
            ensure_no_engine_mount(&directories)?;
            let paths: Vec<_> = directories
                .iter()
                .map(|directory| directory.path.clone())
                .collect();
            let handle =
                || conflict_commands::handle_offline_request(&directories, &selected, request);
            scratch::run_below(&paths, handle).map_err(|err| {
                Failure::from_io(
                    "cannot access the conflict copies below the scratch layer",
                    &err,
                    "",
                )
            })?
        }
        Err(failure) if failure.kind == FailureKind::Unreachable => Err(Failure {
            reason: format!(
                "the replication engine is not running on {}",
                config.node_name()
            ),
            hint: format!("start it with `understudy start {}`", module.name),
            ..failure
        }),
        response => response,
    }
}

/// Fails if an engine's file system is mounted on one of the directories. Reading through it could
/// block indefinitely or delay the unmount, and would not reach the conflict copies.
fn ensure_no_engine_mount(directories: &[DirectoryOptions]) -> Result<(), Failure> {
    match directories
        .iter()
        .find(|directory| has_engine_mount(&directory.path))
    {
        None => Ok(()),
        Some(directory) => Err(build_refusal_failure(
            format!(
                "cannot access the conflict copies in {}",
                directory.path.display()
            ),
            "the directory is mounted, but its replication engine does not respond",
            "try again in a few seconds",
        )),
    }
}

/// Returns the module's conflict copies and pre-resync snapshot on this node, or `None` if its
/// engine does not respond. Without an engine, they are read from disk, to which `timeout` does not
/// apply. An engine's file system is never accessed.
pub fn read_conflict_copies(
    run: &Path,
    module: &Module,
    timeout: Duration,
) -> Option<ConflictCopies> {
    let request = Request::ListConflictCopies {};
    match control::call_engine::<ConflictCopies>(run, &module.name, &request, timeout) {
        Err(failure) if failure.kind == FailureKind::Unreachable => {}
        response => return response.ok(),
    }
    let directories = module.directory_options();
    ensure_no_engine_mount(&directories).ok()?;
    Some(conflict_commands::list_readable_copies_offline(
        &directories,
    ))
}

/// Returns the status of the module's engine, or `None` if it does not respond.
pub fn query_engine_status(
    config: &LocalConfig,
    module: &Module,
    timeout: Duration,
) -> Option<Status> {
    serde_json::from_value(
        forward_to_engine(config, module, &Request::Status {}, None, timeout).ok()?,
    )
    .ok()
}
