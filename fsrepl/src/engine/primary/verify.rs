//! Runs `verify` on the primary, one request at a time and in a dedicated thread. The result for a
//! directory is kept until it is verified again.
//!
//! A repair has four steps: compare, preserve the secondary's version of everything that differs,
//! restart the session so that its resync overwrites those objects, and compare them again. The
//! secondary is not modified until the conflict copies of all selected directories are durable or
//! have been waived.

use super::supervise::differences::{add_findings, replace_on_primary, replace_on_secondary};
use super::supervise::{PrimaryDirectory, PrimaryShared};
use super::verify_job::{VerifyJob, build_cannot_verify_error};
use crate::engine::control::api::{self, ConflictCopy, VerifyPhase as Phase, VerifyRequest};
use crate::engine::records::differences;
use crate::faults;
use crate::limits::{VERIFY_RECHECKS, VERIFY_REPAIR_TIMEOUT};
use crate::op::{KnownDifferences, PreserveError, PreserveFailure, Preserved, Selection};
use crate::preserve::conflict_copy;
use crate::verify::{
    Differences, PeerError, Side, Verifier, VerifyError, VerifyOptions, VerifyProgress,
};
use fsrepl_types::identity::Role;
use fsrepl_types::report::{EngineReason, Failure, FailureKind};
use std::sync::Arc;
use std::sync::atomic::{Ordering::Relaxed, Ordering::SeqCst};
use std::time::{Duration, Instant};

/// Starts verifying `directories`. Fails if an operator's verify is running or, except for a full
/// resync, if the pair is not in sync.
pub(crate) fn start_verify_job(
    shared: &Arc<PrimaryShared>,
    request: VerifyRequest,
    directories: &[usize],
) -> Result<api::VerifyStatus, Failure> {
    if !request.full && shared.in_sync_session_epoch().is_none() {
        let cause = format!(
            "the nodes are not in sync ({})",
            shared.status.get().0.reason
        );
        return Err(build_cannot_verify_error(
            cause,
            "try again when `understudy status` shows that the nodes are in sync",
        ));
    }
    if let Err(cause) = check_default_source(shared, request) {
        let name = &shared.options.name;
        return Err(Failure::new(
            FailureKind::Refused,
            format!("cannot overwrite the secondary of {name}"),
            cause.to_string(),
            format!(
                "run `understudy verify {name} --repair --source NODE` for the node with the \
                 correct data, which is usually the secondary"
            ),
        ));
    }
    if !request.automatic {
        shared.verify.stop_automatic_jobs(&shared.status);
    }
    let mut slot = shared.verify.jobs.lock();
    if slot.iter().any(|job| job.is_running()) {
        return Err(build_cannot_verify_error(
            "a verify or a full resync is already running",
            &format!(
                "wait for it to finish, or stop it with `understudy verify {} --stop`",
                shared.options.name
            ),
        ));
    }
    let new_job = |&index: &usize| {
        Arc::new(VerifyJob::new(
            request,
            index,
            shared.directories[index].options.name.clone(),
        ))
    };
    let jobs: Vec<_> = directories.iter().map(new_job).collect();
    let (thread_jobs, thread_shared) = (jobs.clone(), shared.clone());
    let work = move || {
        let shared = thread_shared;
        // Publish the status change, because the daemon postpones failback while a verify is
        // running.
        shared.status.notify_watchers();
        let errors = |job: &VerifyJob| &shared.directories[job.directory].objects().disk_errors;
        let earlier_failures = Vec::from_iter(
            thread_jobs
                .iter()
                .map(|job| errors(job).count_failed_flushes()),
        );
        let outcome = run_verify_jobs(&shared, request, &thread_jobs);
        if let Err(cause) = &outcome {
            tracing::warn!(%cause, "the verify did not complete");
        }
        for (job, failures) in thread_jobs.iter().zip(earlier_failures) {
            if outcome.is_ok() && request.compares_copies() && job.count_problems() == (0, 0) {
                errors(job).clear_failed_flushes(failures);
            }
            job.finish(&outcome);
        }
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
    slot.retain(|job| !directories.contains(&job.directory));
    slot.extend(jobs);
    slot.sort_by_key(|job| job.directory);
    drop(slot);
    shared.verify.status(directories)
}

fn check_default_source(shared: &PrimaryShared, request: VerifyRequest) -> Result<(), VerifyError> {
    match request.default_source && shared.has_failed_flush() {
        true => Err(VerifyError::SourceInDoubt),
        false => Ok(()),
    }
}

/// A directory's verify job and the differences that it has found.
type Finding<'a> = (&'a VerifyJob, Differences);

fn run_verify_jobs(
    shared: &Arc<PrimaryShared>,
    request: VerifyRequest,
    jobs: &[Arc<VerifyJob>],
) -> Result<(), VerifyError> {
    if !request.compares_copies() {
        let findings: Vec<Finding<'_>> = jobs
            .iter()
            .map(|job| (&**job, Differences::default()))
            .collect();
        overwrite_secondary_by_resync(shared, &findings)?;
        for job in jobs {
            record_differences(shared, job, &Differences::default());
        }
        return Ok(());
    }
    let mut findings = Vec::new();
    for job in jobs {
        if request.full {
            // Let an ordinary resync first transfer the changes recorded in the activity logs, so
            // that only the remaining, unexpected differences are saved as a conflict copy.
            wait_until_in_sync(shared, job)?;
        }
        let differences = compare_directory(shared, job)?;
        record_differences(shared, job, &differences);
        job.state.lock().listed.clone_from(&differences.listed);
        log_result(job, &differences);
        if differences.count > differences.unreadable || request.full {
            if request.repair && differences.list_unreadable(Side::Primary).is_some() {
                return Err(VerifyError::SourceUnreadable);
            }
            // The comparison itself may have revealed a failed writeback.
            check_default_source(shared, request)?;
            findings.push((&**job, differences));
        }
    }
    for (job, differences) in &findings {
        create_conflict_copies(shared, job, differences)?;
        if !job.state.lock().conflict_copies.is_empty() {
            record_differences(shared, job, differences);
        }
    }
    if !request.repair || findings.is_empty() {
        return Ok(());
    }
    faults::inject_fault_at("repair-preserved");
    overwrite_secondary_by_resync(shared, &findings)?;
    for (job, differences) in &findings {
        let remaining = compare_repaired_objects(shared, job, differences)?;
        record_differences(shared, job, &remaining);
        let Differences {
            count, unreadable, ..
        } = remaining;
        tracing::info!(
            repaired = differences.count.saturating_sub(count),
            remaining = count,
            "verify: repaired the secondary from the primary"
        );
        job.state.lock().remaining = Some((count - unreadable, unreadable));
    }
    Ok(())
}

fn compare_directory(
    shared: &Arc<PrimaryShared>,
    job: &VerifyJob,
) -> Result<Differences, VerifyError> {
    let observer_shared = shared.clone();
    let directory = job.directory;
    let observer = Box::new(move |found: &Differences| {
        add_findings(&observer_shared, directory, &found.regions_to_preserve());
    });
    with_verifier(shared, job, &job.progress, |verify| {
        verify.with_observer(observer).run()
    })
}

/// Records the result of a complete comparison on both nodes, each with the conflict copy that
/// `job` has made there.
fn record_differences(shared: &PrimaryShared, job: &VerifyJob, differences: &Differences) {
    let regions = differences.regions_to_preserve();
    let mut known = (!regions.is_empty()).then(|| KnownDifferences::new(&regions));
    if differences.unreadable > 0 {
        // An object that could not be compared may still differ as it did before.
        let earlier = differences::load(&shared.directories[job.directory].meta_dir);
        known = match known {
            Some(known) => Some(known.merge(earlier)),
            None => earlier,
        };
    }

    let copies = job.state.lock().conflict_copies.clone();
    let describe_for = |side: Side| {
        let copy = copies.iter().find(|copy| copy.side == side);
        Some(KnownDifferences {
            conflict_copy: copy.map(|copy| copy.copy.id.clone()),
            ..known.clone()?
        })
    };

    replace_on_primary(shared, job.directory, describe_for(Side::Primary));
    replace_on_secondary(shared, job.directory, describe_for(Side::Secondary));
    let directory = &shared.directories[job.directory];
    directory.has_earlier_differences.store(false, SeqCst);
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
        unreadable = differences.unreadable,
        examples = first.join(", "),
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
        let is_volume = shared.directories[job.directory]
            .objects()
            .provisioning()
            .is_some();
        let selection = &Selection {
            image_ranges: differences.find_repair_ranges().filter(|_| is_volume),
            ..selection.clone()
        };
        let copy = match side {
            Side::Primary => create_conflict_copy_on_primary(
                shared,
                &shared.directories[job.directory],
                selection,
            ),
            Side::Secondary => create_conflict_copy_on_secondary(shared, job, selection),
        }?;
        job.state
            .lock()
            .conflict_copies
            .extend(copy.map(|copy| ConflictCopy {
                copy,
                side,
                node: None,
                directory: None,
            }));
    }
    Ok(())
}

fn create_conflict_copy_on_primary(
    shared: &PrimaryShared,
    directory: &PrimaryDirectory,
    selection: &Selection,
) -> Result<Option<Preserved>, VerifyError> {
    let failed = |err| VerifyError::Preserve(Side::Primary, err);
    let meta_dir = &directory.meta_dir;
    // Only a secondary removes incomplete conflict copies when it starts, so the primary has to do
    // it here.
    if let Err(err) = conflict_copy::remove_unfinished_copies(meta_dir) {
        tracing::warn!(%err, "failed to remove an incomplete conflict copy");
    }
    let copy = conflict_copy::save_selection_as_conflict_copy(
        directory.objects(),
        meta_dir,
        selection,
        Role::Primary,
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
        VerifyError::Peer(err) => {
            let (code, reason) = (PreserveFailure::Interrupted, err.to_string());
            VerifyError::Preserve(Side::Secondary, PreserveError { code, reason })
        }
        other => other,
    })
}

/// Compares the repaired objects again and returns the remaining differences.
fn compare_repaired_objects(
    shared: &Arc<PrimaryShared>,
    job: &VerifyJob,
    differences: &Differences,
) -> Result<Differences, VerifyError> {
    let (objects, progress) = (differences.objects_to_recheck(), VerifyProgress::default());
    let mut attempts = 1;
    loop {
        match with_verifier(shared, job, &progress, |verify| {
            verify.verify_only_objects(&objects)
        }) {
            Err(VerifyError::Peer(_)) if attempts < VERIFY_RECHECKS => attempts += 1,
            result => return result,
        }
        wait_until_in_sync(shared, job)?;
    }
}

/// Runs `operation` on the session's bulk connection.
fn with_verifier<T>(
    shared: &Arc<PrimaryShared>,
    job: &VerifyJob,
    progress: &VerifyProgress,
    operation: impl FnOnce(Verifier<'_>) -> Result<T, VerifyError>,
) -> Result<T, VerifyError> {
    let directory = &shared.directories[job.directory];
    let bulk = shared
        .bulk
        .lock()
        .as_ref()
        .map(|bulk| bulk.share(directory.stream.index()));
    let mut bulk = bulk
        .filter(|bulk| bulk.epoch() == shared.in_sync_session_epoch())
        .ok_or(PeerError::NotInSync)?;
    let options = VerifyOptions {
        source: job.request.source(),
        max_rate: job.request.max_rate,
    };
    let result = operation(Verifier::new(
        &directory.replicated_dir,
        &*directory.stream,
        &mut bulk,
        options,
        progress,
        &job.stop,
    ));
    if let Err(VerifyError::Peer(err)) = &result {
        bulk.end_session(err.to_string());
    }
    result
}

/// Restarts the session and waits until its resync has overwritten the differing objects.
/// `findings` must not be empty.
fn overwrite_secondary_by_resync(
    shared: &PrimaryShared,
    findings: &[Finding<'_>],
) -> Result<(), VerifyError> {
    // The verify jobs of all directories share one request and stop together, so any one will do.
    let (first_job, _) = findings[0];
    if first_job.stop.load(SeqCst) {
        return Err(VerifyError::Stopped);
    }
    let directories = || {
        findings
            .iter()
            .map(|(job, _)| &shared.directories[job.directory])
    };
    let previous = shared.in_sync_session_epoch();
    for ((job, differences), directory) in findings.iter().zip(directories()) {
        job.state.lock().phase = Phase::Repairing;
        // The secondary's version is saved or waived. This node keeps its record until the end,
        // because a failover would reverse the direction.
        replace_on_secondary(shared, job.directory, None);
        if job.request.full {
            directory.full_resync_requested.store(true, SeqCst);
        } else {
            *directory.repair_regions.lock() = differences.repair_regions();
        }
    }
    let (reason, code) = if first_job.request.full {
        (
            "a full comparison was requested",
            EngineReason::ResyncRequested,
        )
    } else {
        (
            "verify is repairing the secondary from this node",
            EngineReason::VerifyRepair,
        )
    };
    shared.primary.disconnect_peer(reason, code);
    // Check first that a resync has consumed the repair requests, and only then that a new session
    // is in sync. In this order, that session must have carried out the repair.
    let is_planned = |directory: &PrimaryDirectory| {
        directory.repair_regions.lock().is_empty() && !directory.full_resync_requested.load(SeqCst)
    };
    let is_repaired = || {
        directories().all(is_planned)
            && shared
                .in_sync_session_epoch()
                .is_some_and(|now| Some(now) != previous)
    };
    let result = wait_until(shared, first_job, is_repaired);
    // Withdraw the repair requests, so that a later session does not carry out a repair that was
    // reported as stopped or failed.
    for directory in directories() {
        directory.repair_regions.lock().clear();
        directory.full_resync_requested.store(false, SeqCst);
    }
    result
}

fn wait_until_in_sync(shared: &PrimaryShared, job: &VerifyJob) -> Result<(), VerifyError> {
    let is_in_sync = || shared.in_sync_session_epoch().is_some();
    wait_until(shared, job, is_in_sync)
}

/// Polls `condition`, which depends on a resync, until it holds or the job is stopped. Fails after
/// [`VERIFY_REPAIR_TIMEOUT`].
fn wait_until(
    shared: &PrimaryShared,
    job: &VerifyJob,
    condition: impl Fn() -> bool,
) -> Result<(), VerifyError> {
    let deadline = Instant::now() + VERIFY_REPAIR_TIMEOUT;
    while !condition() {
        if job.stop.load(SeqCst) || shared.stopping.load(SeqCst) {
            return Err(VerifyError::Stopped);
        }
        if Instant::now() > deadline {
            return Err(PeerError::SyncTimeout.into());
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}
