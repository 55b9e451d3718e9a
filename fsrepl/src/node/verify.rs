//! Runs `verify` on the primary, one job at a time and in a dedicated thread. The result is kept
//! until the next job.
//!
//! A repair has four steps: compare, preserve the secondary's version of everything that differs,
//! restart the session so that its resync overwrites those objects, and compare them again. The
//! secondary is not modified unless the conflict copy is durable or has been waived (ADR 62).

use super::api::{self, ConflictCopy, Preserve, VerifyPhase as Phase, VerifyRequest};
use super::connect::BulkClient;
use super::identity::create_meta_dir;
use super::supervise::PrimaryShared;
use super::verify_job::{VerifyJob, build_verify_refusal};
use crate::limits::{HANDSHAKE_TIMEOUT, VERIFY_RECHECKS, VERIFY_REPAIR_TIMEOUT};
use crate::op::{PreserveError, PreserveFailure, Preserved, Selection};
use crate::report::{Failure, FailureKind};
use crate::verify::{Differences, Side, Verifier, VerifyError, VerifyOptions, VerifyProgress};
use crate::{conflict_copy, faults};
use std::sync::Arc;
use std::sync::atomic::{Ordering::Relaxed, Ordering::SeqCst};
use std::time::{Duration, Instant};

/// The reason code for the disconnect that starts a repair.
const REPAIR_REASON_CODE: &str = "verify_repair";

/// Starts a verify job. Fails if one is already running or, except for a full resync, if the pair
/// is not in sync.
pub(super) fn start_job(
    shared: &Arc<PrimaryShared>,
    request: VerifyRequest,
) -> Result<api::VerifyStatus, Failure> {
    if !request.full && shared.in_sync_session_epoch().is_none() {
        let cause = format!(
            "the nodes are not in sync ({})",
            shared.status.get().0.reason
        );
        return Err(build_verify_refusal(
            cause,
            "wait until the state is PRIM; the resync compares the differing data automatically",
        ));
    }
    let mut slot = shared.verify.job.lock();
    if slot.as_ref().is_some_and(|job| job.is_running()) {
        return Err(build_verify_refusal(
            "a verify or a full resync is already running",
            "wait for it to finish, or stop it with `understudy verify NAME --stop`",
        ));
    }
    let job = Arc::new(VerifyJob::new(request));
    let (thread_job, shared) = (job.clone(), shared.clone());
    let work = move || {
        // Publish the status change, because the daemon postpones failback while a verify is
        // running.
        shared.status.notify_watchers();
        let outcome = run_job(&shared, &thread_job);
        if let Err(cause) = &outcome {
            tracing::warn!(%cause, "the verify did not complete");
        }
        thread_job.finish(outcome);
        shared.status.notify_watchers();
    };
    let started = std::thread::Builder::new()
        .name("verify".into())
        .spawn(work);
    started.map_err(|cause| {
        Failure::new(
            FailureKind::Failed,
            "cannot verify",
            cause.to_string(),
            "try again",
        )
    })?;
    let summary = job.summary();
    *slot = Some(job);
    Ok(summary)
}

fn run_job(shared: &Arc<PrimaryShared>, job: &VerifyJob) -> Result<(), VerifyError> {
    let request = job.request;
    if request.full && request.repair && request.preserve == Preserve::Nothing {
        return overwrite_secondary_by_resync(shared, job, &Differences::default());
    }
    if request.full {
        // Let an ordinary resync first transfer the changes recorded in the activity logs, so that
        // only the remaining, unexpected differences are saved as a conflict copy.
        wait_until_in_sync(shared, job)?;
    }
    let differences = with_verifier(shared, job, &job.progress, |verify| verify.run())?;
    {
        let mut state = job.state.lock();
        (state.listed, state.count) = (differences.listed.clone(), differences.count);
    }
    log_result(job, &differences);
    if differences.count == 0 && !request.full {
        return Ok(());
    }
    create_conflict_copies(shared, job, &differences)?;
    if !request.repair {
        return Ok(());
    }
    faults::inject_at("repair-preserved");
    if request.wait_for_release {
        job.state.lock().phase = Phase::Preserved;
        let is_released = || job.released.load(SeqCst);
        wait_until(shared, job, is_released, VerifyError::NotReleased)?;
    }
    overwrite_secondary_by_resync(shared, job, &differences)?;
    let remaining = count_remaining_differences(shared, job, &differences)?;
    tracing::info!(
        repaired = differences.count.saturating_sub(remaining),
        remaining,
        "verify: repaired the secondary from the primary"
    );
    job.state.lock().remaining = Some(remaining);
    Ok(())
}

fn log_result(job: &VerifyJob, differences: &Differences) {
    if differences.count == 0 {
        return tracing::info!(
            objects = job.progress.objects.1.load(Relaxed),
            "verify: both copies are equal"
        );
    }
    let first: Vec<&str> = differences
        .listed
        .iter()
        .take(5)
        .map(|difference| difference.path.as_str())
        .collect();
    tracing::error!(
        differences = differences.count,
        paths = ?first,
        "verify: the copies differ; either one may be the damaged one"
    );
}

/// Creates the conflict copies that the request calls for. They are durable when this returns.
fn create_conflict_copies(
    shared: &Arc<PrimaryShared>,
    job: &VerifyJob,
    differences: &Differences,
) -> Result<(), VerifyError> {
    for side in [Side::Primary, Side::Secondary] {
        let selection = differences.conflict_copy_selection(side);
        if !job.request.needs_conflict_copy_on(side) || selection.is_empty() {
            continue;
        }
        job.state.lock().phase = Phase::Preserving;
        let copy = match side {
            Side::Primary => create_conflict_copy_on_primary(shared, selection),
            Side::Secondary => create_conflict_copy_on_secondary(shared, job, selection),
        }?;
        job.state
            .lock()
            .conflict_copies
            .extend(copy.map(|copy| ConflictCopy {
                copy,
                side,
                node: None,
            }));
    }
    Ok(())
}

fn create_conflict_copy_on_primary(
    shared: &PrimaryShared,
    selection: &Selection,
) -> Result<Option<Preserved>, VerifyError> {
    let failed = |err| VerifyError::Preserve(Side::Primary, err);
    let meta_dir = create_meta_dir(&shared.root).map_err(|err| {
        failed(PreserveError {
            code: PreserveFailure::Other,
            reason: err.to_string(),
        })
    })?;
    // Only a secondary removes incomplete conflict copies when it starts, so the primary has to do
    // it here.
    if let Err(err) = conflict_copy::remove_unfinished_copies(&meta_dir) {
        tracing::warn!(%err, "failed to remove an incomplete conflict copy");
    }
    let copy = conflict_copy::save_selection_as_conflict_copy(
        &shared.replicated_dir.objects,
        &meta_dir,
        selection,
    );
    shared.status.notify_watchers();
    copy.map_err(failed)
}

fn create_conflict_copy_on_secondary(
    shared: &Arc<PrimaryShared>,
    job: &VerifyJob,
    selection: &Selection,
) -> Result<Option<Preserved>, VerifyError> {
    let request = |verify: Verifier<'_>| verify.save_conflict_copy_on_secondary(selection);
    with_verifier(shared, job, &job.progress, request).map_err(|err| match err {
        VerifyError::Peer(reason) => {
            let code = PreserveFailure::Interrupted;
            VerifyError::Preserve(Side::Secondary, PreserveError { code, reason })
        }
        other => other,
    })
}

/// Compares the repaired objects again and returns the number of remaining differences.
fn count_remaining_differences(
    shared: &Arc<PrimaryShared>,
    job: &VerifyJob,
    differences: &Differences,
) -> Result<u64, VerifyError> {
    let (objects, progress) = (differences.objects_to_recheck(), VerifyProgress::default());
    let mut attempts = 1;
    loop {
        match with_verifier(shared, job, &progress, |verify| {
            verify.run_for_objects(&objects)
        }) {
            Err(VerifyError::Peer(_)) if attempts < VERIFY_RECHECKS => attempts += 1,
            result => return result.map(|recheck| recheck.count),
        }
        wait_until_in_sync(shared, job)?;
    }
}

/// Runs `operation` with exclusive use of the session's bulk connection.
fn with_verifier<T>(
    shared: &Arc<PrimaryShared>,
    job: &VerifyJob,
    progress: &VerifyProgress,
    operation: impl FnOnce(Verifier<'_>) -> Result<T, VerifyError>,
) -> Result<T, VerifyError> {
    let mut bulk = take_resync_connection(shared)?;
    let options = VerifyOptions {
        direct: job.request.direct,
        max_rate: job.request.max_rate,
    };
    let result = operation(Verifier::new(
        &shared.replicated_dir,
        &shared.primary,
        &mut bulk,
        options,
        progress,
        &job.stop,
    ));
    // A failed connection cannot be reused.
    if !matches!(result, Err(VerifyError::Peer(_))) {
        return_resync_connection(shared, bulk);
    }
    result
}

/// Takes the bulk connection for exclusive use. Waits briefly, because a session whose resync has
/// just completed may not have made it available yet.
fn take_resync_connection(shared: &Arc<PrimaryShared>) -> Result<BulkClient, VerifyError> {
    let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
    while shared.in_sync_session_epoch().is_some() {
        if Instant::now() > deadline {
            return Err(VerifyError::Peer(
                "the connection for resync and verify is closed; run `understudy resync NAME` to \
                 open a new one"
                    .into(),
            ));
        }
        let bulk = shared.bulk.lock().take();
        if let Some(bulk) = bulk.filter(|bulk| bulk.epoch() == shared.in_sync_session_epoch()) {
            return Ok(bulk);
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    Err(VerifyError::Peer("the nodes are no longer in sync".into()))
}

/// Returns the bulk connection for reuse, unless its session has ended.
fn return_resync_connection(shared: &Arc<PrimaryShared>, bulk: BulkClient) {
    let mut slot = shared.bulk.lock();
    if slot.is_none() && shared.in_sync_session_epoch() == bulk.epoch() {
        *slot = Some(bulk);
    }
}

/// Restarts the session and waits until its resync has overwritten the differing objects.
fn overwrite_secondary_by_resync(
    shared: &PrimaryShared,
    job: &VerifyJob,
    differences: &Differences,
) -> Result<(), VerifyError> {
    if job.stop.load(SeqCst) {
        return Err(VerifyError::Stopped);
    }
    job.state.lock().phase = Phase::Repairing;
    let regions = &shared.verify.repair_regions;
    let previous = shared.in_sync_session_epoch();
    let (reason, code) = if job.request.full {
        shared.full_resync_requested.store(true, SeqCst);
        ("a full comparison was requested", "asked")
    } else {
        *regions.lock() = differences.repair_regions();
        (
            "verify is repairing the secondary from this node",
            REPAIR_REASON_CODE,
        )
    };
    shared.primary.disconnect_peer(reason, code);
    // Check first that a resync has consumed the repair request, and only then that a new session
    // is in sync. In this order, that session must have carried out the repair.
    let is_repaired = || {
        let is_planned = regions.lock().is_empty() && !shared.full_resync_requested.load(SeqCst);
        is_planned
            && shared
                .in_sync_session_epoch()
                .is_some_and(|now| Some(now) != previous)
    };
    let result = wait_until(shared, job, is_repaired, resync_timeout_error());
    // Withdraw the request, so that a later session does not carry out a repair that was reported
    // as stopped or failed.
    regions.lock().clear();
    shared.full_resync_requested.store(false, SeqCst);
    result
}

fn wait_until_in_sync(shared: &PrimaryShared, job: &VerifyJob) -> Result<(), VerifyError> {
    let is_in_sync = || shared.in_sync_session_epoch().is_some();
    wait_until(shared, job, is_in_sync, resync_timeout_error())
}

fn resync_timeout_error() -> VerifyError {
    VerifyError::Peer("timed out waiting for the nodes to get in sync".into())
}

/// Polls `condition` until it holds or the job is stopped. Fails with `timed_out` after
/// [`VERIFY_REPAIR_TIMEOUT`].
fn wait_until(
    shared: &PrimaryShared,
    job: &VerifyJob,
    condition: impl Fn() -> bool,
    timed_out: VerifyError,
) -> Result<(), VerifyError> {
    let deadline = Instant::now() + VERIFY_REPAIR_TIMEOUT;
    while !condition() {
        if job.stop.load(SeqCst) || shared.stopping.load(SeqCst) {
            return Err(VerifyError::Stopped);
        }
        if Instant::now() > deadline {
            return Err(timed_out);
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}
