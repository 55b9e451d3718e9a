//! The parts of control responses that are the same on the primary and the secondary.

use super::api::{Directory, EngineView, FreeSpace, SCHEMA, Status};
use crate::engine::options::DirectoryOptions;
use crate::limits::MAX_WATCH_TIMEOUT;
use crate::os::free_space::count_free_bytes;
use fsrepl_types::report::{Failure, FailureKind, StateLine};
use std::time::{Duration, SystemTime};

/// Formats a time as RFC 3339 with milliseconds.
pub(crate) fn format_rfc3339(time: SystemTime) -> String {
    humantime::format_rfc3339_millis(time).to_string()
}

/// Returns the timeout of a long-poll request, limited to [`MAX_WATCH_TIMEOUT`].
pub(crate) fn clamp_watch_timeout(wait_ms: u64) -> Duration {
    Duration::from_millis(wait_ms).min(MAX_WATCH_TIMEOUT)
}

/// Returns the state in `view` once for each of `directories`, or nothing if there is only one.
pub(crate) fn list_directory_states(
    view: &EngineView,
    directories: &[DirectoryOptions],
) -> Vec<Directory> {
    let state = |directory: &DirectoryOptions| Directory {
        name: directory.name.clone(),
        state: view.state,
        data: view.data,
        reason: view.reason.clone(),
        reason_code: view.reason_code.clone(),
        in_sync: view.in_sync,
        generation: view.identity.as_ref().map(|identity| identity.current),
        resync: None,
    };
    directories
        .iter()
        .filter(|_| directories.len() > 1)
        .map(state)
        .collect()
}

/// Returns the fields of a [`EngineView`] that are common to the primary and the secondary.
pub(crate) fn build_role_independent_engine_view(
    version: u64,
    line: StateLine,
    since: SystemTime,
) -> EngineView {
    EngineView {
        version,
        pid: std::process::id(),
        program_version: env!("CARGO_PKG_VERSION").into(),
        state: line.state,
        data: line.data,
        reason: line.reason,
        reason_code: line.reason_code,
        cause: line.cause,
        since: format_rfc3339(since),
        ..EngineView::default()
    }
}

/// Returns the status of each of the `selected` directories, or nothing if only one is selected.
pub(crate) fn list_status_by_directory(
    directories: &[DirectoryOptions],
    selected: &[usize],
    status: impl Fn(usize) -> Status,
) -> Vec<Status> {
    let named = |&index: &usize| Status {
        directory_name: Some(directories[index].name.clone()),
        ..status(index)
    };
    selected
        .iter()
        .filter(|_| selected.len() > 1)
        .map(named)
        .collect()
}

/// Returns the fields of a [`Status`] that are common to the primary and the secondary.
pub(crate) fn build_role_independent_status(line: StateLine, since: SystemTime) -> Status {
    Status {
        schema: SCHEMA,
        state: line.state,
        data: line.data,
        reason: line.reason,
        reason_code: line.reason_code,
        since: format_rfc3339(since),
        ..Status::default()
    }
}

pub(crate) fn build_metadata_update_error(reason: &str) -> Failure {
    Failure::new(
        FailureKind::Refused,
        "cannot update the replica metadata",
        reason,
        "",
    )
}

/// Returns the free space of the file system that contains `directory`.
pub(crate) fn measure_free_space(directory: impl std::os::fd::AsFd) -> Result<FreeSpace, Failure> {
    let usage = rustix::fs::fstatvfs(directory)
        .map_err(|err| Failure::from_io("cannot measure the free space", &err.into(), ""))?;
    Ok(FreeSpace {
        schema: SCHEMA,
        bytes: count_free_bytes(&usage),
        total_bytes: usage.f_blocks.saturating_mul(usage.f_frsize),
        inodes: (&usage).into(),
    })
}
