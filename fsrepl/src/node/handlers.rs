//! The primary's handlers for requests on the control socket, and helpers shared with the
//! secondary.

use super::api::{
    ConflictCopies, ConflictCopyInfo, DONE, EngineView, Lag, RecordResponse, RenewResponse,
    Request, Resync, ResyncPhase, SCHEMA, Status, Suspension, SyncResponse, VerifyRequest,
    VerifyStopped, WaiveResponse, encode_response,
};
use super::change::IdentityChange;
use super::conflict_commands;
use super::estimate::estimate_resync;
use super::identity::create_meta_dir;
use super::supervise::PrimaryShared;
use crate::limits::MAX_WATCH_TIMEOUT;
use crate::op::kind;
use crate::replica::primary::Mode;
use crate::report::{Failure, FailureKind, State, StateLine};
use crossbeam::channel::bounded;
use rustix::fd::OwnedFd;
use serde_json::Value;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::time::{Duration, SystemTime};
use uuid::Uuid;

/// Formats a time as RFC 3339 with milliseconds.
pub(super) fn format_rfc3339(time: SystemTime) -> String {
    humantime::format_rfc3339_millis(time).to_string()
}

fn read_resync_progress(shared: &PrimaryShared) -> Option<Resync> {
    let progress = shared.progress.lock();
    let progress = progress.as_ref()?;
    let get = |value: &std::sync::atomic::AtomicU64| value.load(Relaxed);
    Some(Resync {
        phase: if progress.is_comparing_names.load(Relaxed) {
            ResyncPhase::Names
        } else {
            ResyncPhase::Content
        },
        bytes_total: get(&progress.bytes.0),
        bytes_done: get(&progress.bytes.1),
        bytes_sent: get(&progress.bytes.2),
        files_total: get(&progress.files.0),
        files_done: get(&progress.files.1),
        rate_bytes_per_second: progress.bytes_per_second(),
        eta_seconds: progress.estimate_remaining_seconds(),
    })
}

pub(super) fn handle_primary_request(
    shared: &Arc<PrimaryShared>,
    request: Request,
) -> Result<Value, Failure> {
    match request {
        Request::Status {} => encode_response(build_status(shared)),
        Request::Watch { seen, wait_ms } => encode_response(wait_for_status_change(
            shared,
            seen,
            clamp_watch_timeout(wait_ms),
        )),
        Request::Record { change } => encode_response(record_identity_change(shared, &change)?),
        Request::Fence {} => {
            tracing::warn!(
                "this node has been fenced: all file system requests now fail with an error"
            );
            shared.fence();
            encode_response(DONE)
        }
        Request::Degrade { from } => handle_degrade_request(shared, from),
        Request::Renew { from } => encode_response(handle_new_generation_request(shared, from)?),
        Request::ConnectNow {} => {
            shared.retry.set();
            encode_response(DONE)
        }
        Request::Sync {} => encode_response(flush_all_writes(shared)?),
        Request::Estimate {} => encode_response(estimate_resync(
            &shared.replicated_dir.objects,
            &shared.activity_log.dirty_regions(),
        )),
        Request::Resync { full: true } => {
            super::verify::start_job(shared, VerifyRequest::full_resync())
                .and(encode_response(DONE))
        }
        Request::Resync { full: false } => {
            shared
                .primary
                .disconnect_peer("a resync was requested", "asked");
            // Without a session, the next attempt would otherwise wait for the reconnect backoff.
            shared.retry.set();
            encode_response(DONE)
        }
        Request::ListConflictCopies {} => encode_response(ConflictCopies {
            schema: SCHEMA,
            kept: list_conflict_copies(shared),
            consistent: None,
            crash_consistent: false,
            last_sync: shared.identity.lock().last_sync.clone(),
            pending: Vec::new(),
        }),
        Request::KeptExport { id, to } => encode_response(conflict_commands::export_copy(
            &open_meta_dir(shared)?,
            (&id, &shared.options.dir),
            &to,
        )?),
        Request::KeptRemove { id } => {
            let removed = conflict_commands::remove_copy(&open_meta_dir(shared)?, &id);
            shared.status.notify_watchers();
            removed.and(encode_response(DONE))
        }
        Request::KeptWaive { .. } => encode_response(WaiveResponse {
            schema: SCHEMA,
            waived: false,
            at_risk: Vec::new(),
        }),
        Request::Verify(request) => encode_response(super::verify::start_job(shared, request)?),
        Request::VerifyRelease {} => {
            shared.verify.resume_paused_repair();
            encode_response(DONE)
        }
        Request::VerifyPoll {} => encode_response(shared.verify.status()?),
        Request::VerifyStop {} => encode_response(VerifyStopped {
            schema: SCHEMA,
            stopped: shared.verify.request_stop(),
        }),
        Request::Quiesce {} | Request::KeptRestore { .. } => Err(Failure::new(
            FailureKind::Refused,
            "this operation applies only to a secondary",
            "this node is the primary",
            "run the command on the secondary",
        )),
    }
}

fn list_conflict_copies(shared: &Arc<PrimaryShared>) -> Vec<ConflictCopyInfo> {
    open_meta_dir(shared).map_or_else(
        |_| Vec::new(),
        |meta_dir| conflict_commands::list_copies(&meta_dir, &shared.options.dir),
    )
}

fn open_meta_dir(shared: &Arc<PrimaryShared>) -> Result<OwnedFd, Failure> {
    create_meta_dir(&shared.root).map_err(|err| conflict_commands::access_failure(&err))
}

/// Returns the timeout of a long-poll request, limited to [`MAX_WATCH_TIMEOUT`].
pub(super) fn clamp_watch_timeout(wait_ms: u64) -> Duration {
    Duration::from_millis(wait_ms).min(MAX_WATCH_TIMEOUT)
}

fn wait_for_status_change(shared: &Arc<PrimaryShared>, seen: u64, timeout: Duration) -> EngineView {
    let version = shared.status.wait_for_change(seen, timeout);
    // Read the I/O suspension before the state, because the state changes before the suspended
    // replies are released.
    let suspension = shared
        .suspension
        .lock()
        .as_ref()
        .map(|(since, reason)| Suspension {
            seconds: since.elapsed().as_secs_f64(),
            reason: reason.clone(),
        });
    let (line, since) = shared.status.get();
    let (backlog, age) = shared.primary.backlog();
    let congested = line.state == State::Prim && shared.primary.is_congested();
    EngineView {
        congestion: congested.then_some(Lag {
            bytes: backlog.bytes,
            seconds: age.as_secs_f64(),
        }),
        flush_failed: shared.has_failed_flush.load(SeqCst),
        unrepaired_differences: shared.verify.summary().map_or(0, |verify| {
            verify.left_count.unwrap_or(verify.difference_count)
        }),
        verifying: shared.verify.summary().is_some_and(|verify| verify.running),
        role: "primary".into(),
        serving: shared.mounted.load(SeqCst),
        session: shared.primary.connected_session_epoch().is_some(),
        transport: shared.primary.transport(),
        in_sync: shared.primary.mode() == Mode::Mirror && line.state == State::Prim,
        is_retired: shared.fenced.load(SeqCst),
        suspension,
        notices: shared.status.notices(),
        kept: conflict_commands::summarize_newest_copies(list_conflict_copies(shared)),
        resync: read_resync_progress(shared),
        identity: Some(shared.identity.lock().clone()),
        ..build_common_engine_view(version, line, since)
    }
}

/// Returns the fields of a [`EngineView`] that are common to the primary and the secondary.
pub(super) fn build_common_engine_view(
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

/// Handles a message from the engine of another directory of this module: that engine continues
/// degraded and leaves generation `from`. This replica begins a new generation too, unless it has
/// done so already. When this returns, it acknowledges no further writes as part of the generation
/// that the secondary has.
fn handle_degrade_request(shared: &Arc<PrimaryShared>, from: Uuid) -> Result<Value, Failure> {
    let identity = shared.identity.lock().clone();
    if identity.current == from {
        shared.request_new_generation(from);
    } else if !identity.history.contains(&from) {
        return Err(Failure::new(
            FailureKind::Refused,
            "cannot continue without the secondary",
            "this replica has not reached the requested data generation yet",
            "try again",
        ));
    }
    encode_response(DONE)
}

/// Handles a request from the engine of another directory of this module to replace generation
/// `from` with a new one. Returns the generation that this replica has begun since `from`, if any,
/// and the generations in between.
fn handle_new_generation_request(
    shared: &Arc<PrimaryShared>,
    from: Uuid,
) -> Result<RenewResponse, Failure> {
    let identity = shared.identity.lock().clone();
    if identity.current == from {
        let (line, _) = shared.status.get();
        let refused = line.cause.map(|_| line.reason);
        shared.request_new_generation(from);
        return Ok(RenewResponse {
            schema: SCHEMA,
            refused,
            cause: line.cause,
            ..RenewResponse::default()
        });
    }
    match identity.history.iter().position(|past| *past == from) {
        Some(index) => {
            let superseded = identity.history[..index].to_vec();
            Ok(RenewResponse {
                schema: SCHEMA,
                generation: Some(identity.current),
                superseded,
                ..RenewResponse::default()
            })
        }
        None => Err(Failure::new(
            FailureKind::Refused,
            "cannot continue without the secondary",
            "this replica never had the requested data generation",
            "",
        )),
    }
}

/// Durably records an identity change requested by the cluster.
fn record_identity_change(
    shared: &Arc<PrimaryShared>,
    change: &IdentityChange,
) -> Result<RecordResponse, Failure> {
    if change.ends_session() && !shared.fenced.load(SeqCst) {
        let hint = "stop the application and the replication engine first";
        return Err(Failure::new(
            FailureKind::Refused,
            "cannot give up the current data generation",
            "this node is serving it as the primary",
            hint,
        ));
    }
    if !change.applies_to(&shared.identity.lock()) {
        return Err(stale_change_failure(
            "the update is obsolete, because the connection or the data generation has changed",
        ));
    }
    shared.store_identity(|identity| change.apply(identity))?;
    Ok(RecordResponse {
        schema: SCHEMA,
        identity: Some(shared.identity.lock().clone()),
    })
}

pub(super) fn stale_change_failure(reason: &str) -> Failure {
    Failure::new(
        FailureKind::Refused,
        "cannot update the replica's metadata",
        reason,
        "",
    )
}

fn build_status(shared: &Arc<PrimaryShared>) -> Status {
    let (line, since) = shared.status.get();
    let (seq, acked) = shared.primary.assigned_and_acked_seq();
    let (backlog, age) = shared.primary.backlog();
    let activity_log = shared.activity_log.counters();
    let counters = &shared.primary.counters;
    let counters = [
        ("sequence", seq),
        ("acknowledged", acked),
        ("operations_sent", counters.operations.load(Relaxed)),
        ("bytes_sent", counters.bytes.load(Relaxed)),
        (
            super::api::SECONDARY_FAILURES,
            counters.secondary_failures.load(Relaxed),
        ),
        ("on_way_operations", backlog.operations as u64),
        ("on_way_bytes", backlog.bytes),
        ("on_way_milliseconds", age.as_millis() as u64),
        ("objects", shared.replicated_dir.objects.table.len() as u64),
        ("dirty_log_flushes", activity_log.flushes),
        ("dirty_log_hot_hits", activity_log.active_hits),
        ("dirty_log_slots", activity_log.slots_used),
    ];
    Status {
        name: shared.options.name.clone(),
        role: "primary".into(),
        directory: shared.options.dir.clone(),
        peer: shared.options.peer_label(),
        transport: shared.primary.transport(),
        generation: Some(shared.identity.lock().current),
        ack: Some(format!("{:?}", shared.options.ack).to_lowercase()),
        resync: read_resync_progress(shared),
        verify: shared.verify.summary(),
        kept: list_conflict_copies(shared),
        counters: counters.map(|(key, count)| (key.to_owned(), count)).into(),
        ..build_common_status(line, since)
    }
}

/// Returns the fields of a [`Status`] that are common to the primary and the secondary.
pub(super) fn build_common_status(line: StateLine, since: SystemTime) -> Status {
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

/// Flushes all writes so far to stable storage, on both nodes if the pair is in sync.
fn flush_all_writes(shared: &Arc<PrimaryShared>) -> Result<SyncResponse, Failure> {
    let failed = |err: String| {
        Failure::new(
            FailureKind::Failed,
            "cannot flush the writes to disk",
            err,
            "check the disks and the logs of both nodes",
        )
    };
    // Write back pages modified through shared mappings first, so that the flush below covers them.
    // That flush is useful even if the writeback fails.
    let written_back = shared
        .writeback
        .flush_mapped_pages(crate::limits::SYNC_TIMEOUT);
    shared.replicated_dir.objects.write_pending_mtimes(0);
    let (sender, receiver) = bounded(1);
    let was_in_sync = shared.primary.mode() == Mode::Mirror;
    shared.primary.request_secondary_flush(
        kind::SYNC_ALL,
        (shared.replicated_dir.objects.table.id_high_water(), 0),
        sender,
    );
    shared
        .flush_backing_fs()
        .map_err(|err| failed(err.to_string()))?;
    match receiver.recv_timeout(crate::limits::SYNC_TIMEOUT) {
        Ok(Ok(())) => written_back.map(|()| SyncResponse {
            schema: SCHEMA,
            nodes: if was_in_sync && shared.primary.mode() == Mode::Mirror {
                2
            } else {
                1
            },
        }),
        Ok(Err(err)) => Err(failed(err.to_string())),
        Err(_) => Err(Failure::new(
            FailureKind::TimedOut,
            "cannot flush the writes to disk",
            "timed out waiting for the secondary to flush its disk",
            "try again",
        )),
    }
}
