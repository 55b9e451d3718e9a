//! Tests whether the engine of a new primary would start. The installed program is started like an
//! engine, and runs [`fsrepl::engine::rehearsal`].

use super::process::EnginePaths;
use super::spec::{EngineSpec, GenerationSpec, RoleSpec};
use crate::module::limits::{PROBE_SCRIPT_TIMEOUT, REHEARSAL_OUTPUT_BYTES};
use crate::module::process::run_prepared_command;
use cluster_config::{Cluster, Module};
use cluster_core::NodeId;
use fsrepl_types::report::{Failure, FailureKind};
use std::path::Path;
use uuid::Uuid;

/// Rehearses the start of the engine with which node `local` would become the primary of `module`.
pub fn rehearse_start(
    paths: &EnginePaths,
    cluster: &Cluster,
    module: &Module,
    local: NodeId,
) -> Result<(), Failure> {
    let role = RoleSpec::Primary(GenerationSpec {
        generation: Uuid::nil(),
        superseded: Vec::new(),
        accepted: false,
        copies_differ: false,
        is_revocable: true,
    });
    let spec = EngineSpec::from_config(cluster, module, local, role);
    let spec = serde_json::to_vec(&spec).map_err(build_start_failure)?;

    // The warnings of an engine would otherwise reach the journal in every round.
    let mut command = paths.build_command("rehearse", Path::new("/proc/self/fd/0"));
    command.env_remove("JOURNAL_STREAM");
    let timeout = PROBE_SCRIPT_TIMEOUT;
    let run = run_prepared_command(command, Some(&spec), timeout, REHEARSAL_OUTPUT_BYTES)
        .map_err(build_start_failure)?;

    let program = paths.program.to_string_lossy();
    let output = run
        .require_success(&program, timeout)
        .map_err(build_start_failure)?;
    // An empty file succeeds too, as a shell script.
    let outcome = output
        .lines()
        .find_map(|line| serde_json::from_str(line).ok());
    outcome.unwrap_or_else(|| Err(build_start_failure(format!("{program} is damaged"))))
}

fn build_start_failure(reason: impl ToString) -> Failure {
    Failure::new(
        FailureKind::Failed,
        "cannot start an engine",
        reason.to_string(),
        "check the daemon's limits with `prlimit`, or install understudy again",
    )
}
