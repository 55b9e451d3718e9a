//! `verify` on the primary: one at a time, in a thread of its own. What it found stays until the next one.
//!
//! A repair has four steps: compare, preserve the secondary's version of everything that differs,
//! restart the session so that its resync overwrites those objects, and compare them again. The
//! secondary is not modified unless the conflict copy is durable or has been waived (ADR 62).

use super::api::{self, ConflictCopy, Preserve, VerifyPhase as Phase, VerifyRequest};
use super::connect::Bulk;
use super::identity::hidden_directory;
use super::supervise::Shared;
use super::verify_job::{VerifyJob, refused};
use crate::limits::{HANDSHAKE_TIMEOUT, VERIFY_RECHECKS, VERIFY_REPAIR};
use crate::op::{PreserveError, PreserveFailure, Preserved, Selection};
use crate::report::{Failure, FailureKind};
use crate::verify::{Differences, Manner, Side, Verify, VerifyError, VerifyProgress};
use crate::{faults, kept};
use std::sync::Arc;
use std::sync::atomic::{Ordering::Relaxed, Ordering::SeqCst};
use std::time::{Duration, Instant};

/// Code of the loss that a repair begins with.
const REPAIR: &str = "verify_repair";

/// One at a time.
pub(super) fn begin(
    shared: &Arc<Shared>,
    request: VerifyRequest,
) -> Result<api::VerifyStatus, Failure> {
    if !request.full && shared.mirrored().is_none() {
        let why = format!("the pair is not in sync ({})", shared.status.get().0.reason);
        return Err(refused(
            why,
            "wait for the state PRIM: a resync compares what differs by itself",
        ));
    }
    let mut slot = shared.verify.job.lock();
    if slot.as_ref().is_some_and(|job| job.runs()) {
        return Err(refused(
            "a verify or a full resync is running",
            "wait for its end, or stop it with `understudy verify NAME --stop`",
        ));
    }
    let job = Arc::new(VerifyJob::new(request));
    let (own, shared) = (job.clone(), shared.clone());
    let work = move || {
        // A daemon postpones failback while a verify is running.
        shared.status.changed();
        let outcome = work(&shared, &own);
        if let Err(why) = &outcome {
            tracing::warn!(%why, "the verify ended before its end");
        }
        own.end(outcome);
        shared.status.changed();
    };
    let started = std::thread::Builder::new()
        .name("verify".into())
        .spawn(work);
    started.map_err(|why| {
        Failure::new(
            FailureKind::Failed,
            "cannot verify",
            why.to_string(),
            "try again",
        )
    })?;
    let brief = job.brief();
    *slot = Some(job);
    Ok(brief)
}

fn work(shared: &Arc<Shared>, job: &VerifyJob) -> Result<(), VerifyError> {
    let request = job.request;
    if request.full && request.repair && request.preserve == Preserve::Nothing {
        return overwrite(shared, job, &Differences::default());
    }
    if request.full {
        // An ordinary resync first transfers the changes that the activity logs explain, so that
        // only unexplained differences are preserved.
        wait_until_in_sync(shared, job)?;
    }
    let found = with_secondary(shared, job, &job.progress, |verify| verify.run())?;
    {
        let mut state = job.state.lock();
        (state.listed, state.count) = (found.listed.clone(), found.count);
    }
    log_result(job, &found);
    if found.count == 0 && !request.full {
        return Ok(());
    }
    preserve(shared, job, &found)?;
    if !request.repair {
        return Ok(());
    }
    faults::point("repair-preserved");
    if request.wait_for_release {
        job.state.lock().phase = Phase::Preserved;
        let is_released = || job.released.load(SeqCst);
        wait_until(shared, job, is_released, VerifyError::NotReleased)?;
    }
    overwrite(shared, job, &found)?;
    let left = count_remaining(shared, job, &found)?;
    tracing::info!(
        repaired = found.count.saturating_sub(left),
        left,
        "verify: the secondary was repaired from the primary"
    );
    job.state.lock().left = Some(left);
    Ok(())
}

fn log_result(job: &VerifyJob, found: &Differences) {
    if found.count == 0 {
        return tracing::info!(
            objects = job.progress.objects.1.load(Relaxed),
            "verify: both copies are equal"
        );
    }
    let first: Vec<&str> = found
        .listed
        .iter()
        .take(5)
        .map(|difference| difference.path.as_str())
        .collect();
    tracing::error!(
        differences = found.count,
        paths = ?first,
        "verify: the copies differ; either one may be the damaged one"
    );
}

/// Creates the conflict copies that the request calls for. They are durable when this returns.
fn preserve(shared: &Arc<Shared>, job: &VerifyJob, found: &Differences) -> Result<(), VerifyError> {
    for side in [Side::Primary, Side::Secondary] {
        let selection = found.selection(side);
        if !job.request.preserves(side) || selection.is_empty() {
            continue;
        }
        job.state.lock().phase = Phase::Preserving;
        let copy = match side {
            Side::Primary => preserve_locally(shared, selection),
            Side::Secondary => preserve_remotely(shared, job, selection),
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

fn preserve_locally(
    shared: &Shared,
    selection: &Selection,
) -> Result<Option<Preserved>, VerifyError> {
    let failed = |err| VerifyError::Preserve(Side::Primary, err);
    let meta_dir = hidden_directory(&shared.root).map_err(|err| {
        failed(PreserveError {
            code: PreserveFailure::Other,
            reason: err.to_string(),
        })
    })?;
    // Only a secondary removes incomplete copies when it starts.
    if let Err(err) = kept::tidy(&meta_dir) {
        tracing::warn!(%err, "failed to remove an incomplete conflict copy");
    }
    let copy = kept::preserve(&shared.volume.objects, &meta_dir, selection);
    shared.status.changed();
    copy.map_err(failed)
}

fn preserve_remotely(
    shared: &Arc<Shared>,
    job: &VerifyJob,
    selection: &Selection,
) -> Result<Option<Preserved>, VerifyError> {
    let request = |verify: Verify<'_>| verify.preserve_on_secondary(selection);
    with_secondary(shared, job, &job.progress, request).map_err(|err| match err {
        VerifyError::Gone(reason) => {
            let code = PreserveFailure::Interrupted;
            VerifyError::Preserve(Side::Secondary, PreserveError { code, reason })
        }
        other => other,
    })
}

/// Compares the repaired objects again and returns the number of remaining differences.
fn count_remaining(
    shared: &Arc<Shared>,
    job: &VerifyJob,
    found: &Differences,
) -> Result<u64, VerifyError> {
    let (objects, progress) = (found.objects(), VerifyProgress::default());
    let mut attempts = 1;
    loop {
        match with_secondary(shared, job, &progress, |verify| verify.only(&objects)) {
            Err(VerifyError::Gone(_)) if attempts < VERIFY_RECHECKS => attempts += 1,
            result => return result.map(|again| again.count),
        }
        wait_until_in_sync(shared, job)?;
    }
}

/// Runs `operation` with exclusive use of the session's bulk connection.
fn with_secondary<T>(
    shared: &Arc<Shared>,
    job: &VerifyJob,
    progress: &VerifyProgress,
    operation: impl FnOnce(Verify<'_>) -> Result<T, VerifyError>,
) -> Result<T, VerifyError> {
    let mut bulk = take_bulk(shared)?;
    let manner = Manner {
        direct: job.request.direct,
        max_rate: job.request.max_rate,
    };
    let result = operation(Verify::new(
        &shared.volume,
        &shared.primary,
        &mut bulk,
        manner,
        progress,
        &job.stop,
    ));
    // A connection that failed is of no use to the next one.
    if !matches!(result, Err(VerifyError::Gone(_))) {
        give_back(shared, bulk);
    }
    result
}

/// A session that has just become a mirror puts its connection there in a moment.
fn take_bulk(shared: &Arc<Shared>) -> Result<Bulk, VerifyError> {
    let until = Instant::now() + HANDSHAKE_TIMEOUT;
    while shared.mirrored().is_some() {
        if Instant::now() > until {
            return Err(VerifyError::Gone(
                "the connection for questions is gone: `understudy resync NAME` makes another one"
                    .into(),
            ));
        }
        let bulk = shared.bulk.lock().take();
        if let Some(bulk) = bulk.filter(|bulk| bulk.epoch() == shared.mirrored()) {
            return Ok(bulk);
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    Err(VerifyError::Gone("the pair is not in sync any more".into()))
}

/// For the next one, unless its session is over.
fn give_back(shared: &Arc<Shared>, bulk: Bulk) {
    let mut place = shared.bulk.lock();
    if place.is_none() && shared.mirrored() == bulk.epoch() {
        *place = Some(bulk);
    }
}

/// Restarts the session and waits until its resync has overwritten the differing objects.
fn overwrite(shared: &Shared, job: &VerifyJob, found: &Differences) -> Result<(), VerifyError> {
    if job.stop.load(SeqCst) {
        return Err(VerifyError::Stopped);
    }
    job.state.lock().phase = Phase::Repairing;
    let marks = &shared.verify.repair_marks;
    let previous = shared.mirrored();
    let (reason, code) = if job.request.full {
        shared.full_wanted.store(true, SeqCst);
        ("a full compare was asked for", "asked")
    } else {
        *marks.lock() = found.marks();
        ("verify is repairing the secondary from this node", REPAIR)
    };
    shared.primary.drop_peer(reason, code);
    // The order matters: a session that is in sync after the request was taken has completed it.
    let is_repaired = || {
        let is_planned = marks.lock().is_empty() && !shared.full_wanted.load(SeqCst);
        is_planned && shared.mirrored().is_some_and(|now| Some(now) != previous)
    };
    let result = wait_until(shared, job, is_repaired, resync_timed_out());
    // A later session must not carry out a repair that was reported as stopped or failed.
    marks.lock().clear();
    shared.full_wanted.store(false, SeqCst);
    result
}

fn wait_until_in_sync(shared: &Shared, job: &VerifyJob) -> Result<(), VerifyError> {
    let is_in_sync = || shared.mirrored().is_some();
    wait_until(shared, job, is_in_sync, resync_timed_out())
}

fn resync_timed_out() -> VerifyError {
    VerifyError::Gone("the pair did not get in sync again".into())
}

/// Polls `condition` until it holds or the job is stopped. Fails with `timed_out` after
/// [`VERIFY_REPAIR`].
fn wait_until(
    shared: &Shared,
    job: &VerifyJob,
    condition: impl Fn() -> bool,
    timed_out: VerifyError,
) -> Result<(), VerifyError> {
    let deadline = Instant::now() + VERIFY_REPAIR;
    while !condition() {
        if job.stop.load(SeqCst) || shared.ending.load(SeqCst) {
            return Err(VerifyError::Stopped);
        }
        if Instant::now() > deadline {
            return Err(timed_out);
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}
