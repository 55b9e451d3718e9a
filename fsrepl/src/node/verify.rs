//! `verify` on the primary: one at a time, in a thread of its own. What it found stays until the next one.
//!
//! A repair marks what differs, durably, and begins a session anew: the resync heals what is marked, and then those
//! objects are compared once more.

use super::api::{self, VerifyPhase as Phase};
use super::connect::Bulk;
use super::supervise::Shared;
use super::verify_job::{VerifyJob, refused};
use crate::id::ObjectId;
use crate::limits::{HANDSHAKE_TIMEOUT, VERIFY_REPAIR};
use crate::report::{Failure, FailureKind};
use crate::verify::{Differences, Manner, Verify, VerifyError, VerifyProgress};
use std::sync::Arc;
use std::sync::atomic::{Ordering::Relaxed, Ordering::SeqCst};
use std::time::{Duration, Instant};

/// Code of the loss that a repair begins with.
const REPAIR: &str = "verify_repair";

/// One at a time.
pub(super) fn begin(
    shared: &Arc<Shared>,
    repair: bool,
    manner: Manner,
) -> Result<api::VerifyStatus, Failure> {
    if shared.mirrored().is_none() {
        let why = format!("the pair is not in sync ({})", shared.status.get().0.reason);
        return Err(refused(
            why,
            "wait for the state PRIM: a resync compares what differs by itself",
        ));
    }
    let mut slot = shared.verify.0.lock();
    if slot.as_ref().is_some_and(|job| job.runs()) {
        return Err(refused(
            "one is running",
            "wait for its end, or stop it with `understudy verify NAME --stop`",
        ));
    }
    let job = Arc::new(VerifyJob::new(manner, repair));
    let (own, shared) = (job.clone(), shared.clone());
    let work = move || {
        let outcome = work(&shared, &own);
        if let Err(why) = &outcome {
            tracing::warn!(%why, "the verify ended before its end");
        }
        own.end(outcome);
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
    let found = compare(shared, job, &job.progress, None)?;
    {
        let mut state = job.state.lock();
        (state.listed, state.count) = (found.listed.clone(), found.count);
    }
    if found.count == 0 {
        tracing::info!(
            objects = job.progress.objects.1.load(Relaxed),
            "verify: both copies are equal"
        );
        return Ok(());
    }
    let first: Vec<&str> = found
        .listed
        .iter()
        .take(5)
        .map(|difference| difference.path.as_str())
        .collect();
    tracing::error!(differences = found.count, paths = ?first, "verify: the copies differ");
    if !job.repair {
        return Ok(());
    }
    job.state.lock().phase = Phase::Repairing;
    repair(shared, job, &found)?;
    let again = compare(
        shared,
        job,
        &VerifyProgress::default(),
        Some(&found.objects()),
    )?;
    tracing::info!(
        repaired = found.count - again.count.min(found.count),
        left = again.count,
        "verify: what differed was sent again"
    );
    job.state.lock().left = Some(again.count);
    Ok(())
}

/// One walk over everything, or over these objects.
fn compare(
    shared: &Arc<Shared>,
    job: &VerifyJob,
    progress: &VerifyProgress,
    only: Option<&[ObjectId]>,
) -> Result<Differences, VerifyError> {
    let mut bulk = take_bulk(shared)?;
    let verify = Verify::new(
        &shared.volume,
        &shared.primary,
        &mut bulk,
        job.manner,
        progress,
        &job.stop,
    );
    let found = match only {
        None => verify.run(),
        Some(ids) => verify.only(ids),
    };
    // A connection that failed is of no use to the next one.
    if !matches!(found, Err(VerifyError::Gone(_))) {
        give_back(shared, bulk);
    }
    found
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

/// Marks what differs, and waits until a resync has healed it.
fn repair(shared: &Arc<Shared>, job: &VerifyJob, found: &Differences) -> Result<(), VerifyError> {
    let before = shared.mirrored();
    let op = shared.activity_log.begin();
    op.mark_keys(found.marks().into_iter()).map_err(|why| {
        let errno = rustix::io::Errno::from_io_error(&why).unwrap_or(rustix::io::Errno::IO);
        VerifyError::Local("change tracking".into(), errno)
    })?;
    // Before the session ends: a checkpoint that is under way must not take the marks for healed.
    shared.activity_log.alone();
    shared
        .primary
        .drop_peer("verify found differences: they are sent again", REPAIR);
    drop(op);
    let until = Instant::now() + VERIFY_REPAIR;
    loop {
        let now = shared.mirrored();
        if now.is_some() && now != before {
            return Ok(());
        }
        if job.stop.load(SeqCst) || shared.ending.load(SeqCst) {
            return Err(VerifyError::Stopped);
        }
        if Instant::now() > until {
            return Err(VerifyError::Gone(
                "the pair did not get in sync again".into(),
            ));
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}
