//! The state and status reporting of a verify job. The job itself is implemented in
//! [`super::verify`].

use crate::engine::control::api::{self, MergeResponses, VerifyPhase as Phase};
use crate::engine::status::StatusCell;
use crate::limits::VERIFY_STOP_TIMEOUT;
use crate::op::PreserveFailure;
use crate::verify::{Difference, VerifyError, VerifyProgress};
use fsrepl_types::report::{Failure, FailureKind, VerifyOutcome};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed, Ordering::SeqCst};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

/// Holds the current or most recent verify job of each directory.
#[derive(Default)]
pub(crate) struct VerifySlot {
    pub(crate) jobs: Mutex<Vec<Arc<VerifyJob>>>,
}

pub(crate) struct VerifyState {
    pub(crate) phase: Phase,
    /// The error message, if the job failed.
    pub(crate) reason: Option<String>,
    pub(crate) reason_code: Option<PreserveFailure>,
    has_read_error: bool,
    pub(crate) conflict_copies: Vec<api::ConflictCopy>,
    pub(crate) listed: Vec<Difference>,
    /// The numbers of differences and of unreadable objects that remain after a repair.
    pub(crate) remaining: Option<(u64, u64)>,
    pub(crate) seconds: Option<f64>,
}

/// The verify job of one directory. It is kept until the next job starts.
pub(crate) struct VerifyJob {
    /// The index of the directory.
    pub(crate) directory: usize,
    directory_name: String,
    pub(crate) request: api::VerifyRequest,
    pub(crate) progress: VerifyProgress,
    pub(crate) stop: AtomicBool,
    started_at: SystemTime,
    pub(crate) state: Mutex<VerifyState>,
}

impl VerifyJob {
    pub(crate) fn new(
        request: api::VerifyRequest,
        directory: usize,
        directory_name: String,
    ) -> VerifyJob {
        let state = VerifyState {
            phase: Phase::Comparing,
            reason: None,
            reason_code: None,
            has_read_error: false,
            conflict_copies: Vec::new(),
            listed: Vec::new(),
            remaining: None,
            seconds: None,
        };
        VerifyJob {
            request,
            directory,
            directory_name,
            progress: VerifyProgress::default(),
            stop: AtomicBool::new(false),
            started_at: SystemTime::now(),
            state: Mutex::new(state),
        }
    }

    pub(crate) fn is_running(&self) -> bool {
        self.state.lock().phase.is_running()
    }

    pub(crate) fn has_read_error(&self) -> bool {
        self.state.lock().has_read_error
    }

    pub(crate) fn finish(&self, outcome: &Result<(), VerifyError>) {
        let mut state = self.state.lock();
        state.seconds = Some(self.progress.elapsed_seconds());
        match outcome {
            Ok(()) => state.phase = Phase::Done,
            Err(VerifyError::Stopped) => state.phase = Phase::Stopped,
            Err(error) => {
                state.phase = Phase::Failed;
                state.has_read_error = matches!(error, VerifyError::Local(..));
                state.reason = Some(error.to_string());
                if let VerifyError::Preserve(_, err) = error {
                    state.reason_code = Some(err.code);
                }
            }
        }
    }

    /// Returns the numbers of differences and of unreadable objects that are not repaired.
    pub(crate) fn count_problems(&self) -> (u64, u64) {
        let VerifyProgress {
            differences,
            unreadable,
            ..
        } = &self.progress;
        let found = (differences.load(Relaxed), unreadable.load(Relaxed));
        self.state.lock().remaining.unwrap_or(found)
    }

    /// Returns `None` unless the job has completed a comparison or has found differences. Those
    /// count even if the job is interrupted.
    fn outcome(&self) -> Option<VerifyOutcome> {
        let is_done = self.state.lock().phase == Phase::Done && self.request.compares_copies();
        let (differences, unreadable) = self.count_problems();
        let started_at = self.started_at.duration_since(UNIX_EPOCH);
        (is_done || differences > 0).then(|| VerifyOutcome {
            differences,
            unreadable,
            started_at_ms: started_at.unwrap_or_default().as_millis() as u64,
        })
    }

    /// Returns the status without the list of differences.
    pub(crate) fn summary(&self) -> api::VerifyStatus {
        let (progress, state) = (&self.progress, self.state.lock());
        let running = state.phase.is_running();
        let unreadable_count = progress.unreadable.load(Relaxed);
        api::VerifyStatus {
            schema: api::SCHEMA,
            phase: state.phase,
            running,
            reason: state.reason.clone(),
            reason_code: state.reason_code,
            conflict_copies: state.conflict_copies.clone(),
            direct: true,
            repair: self.request.repair,
            objects_total: progress.objects.0.load(Relaxed),
            objects_done: progress.objects.1.load(Relaxed),
            bytes_done: progress.bytes.load(Relaxed),
            rate_bytes_per_second: progress.bytes_per_second(),
            eta_seconds: if running {
                progress.estimate_remaining_seconds()
            } else {
                None
            },
            rechecked: progress.rechecked.load(Relaxed),
            difference_count: progress.differences.load(Relaxed) + unreadable_count,
            unreadable_count,
            rewritten_pages: progress.rewritten_pages.load(Relaxed),
            remaining_count: state
                .remaining
                .map(|(differences, unreadable)| differences + unreadable),
            seconds: state.seconds.unwrap_or_else(|| progress.elapsed_seconds()),
            ..api::VerifyStatus::default()
        }
    }

    pub(crate) fn detailed_status(&self) -> api::VerifyStatus {
        let listed = self.state.lock().listed.clone();
        let differences = listed
            .into_iter()
            .map(|difference| api::DirectoryDifference {
                difference,
                directory: None,
            })
            .collect();
        api::VerifyStatus {
            differences,
            ..self.summary()
        }
    }
}

impl VerifySlot {
    /// Returns the status without the differences, or `None` if none of `directories` has been
    /// verified since the engine started.
    pub(crate) fn summary(&self, directories: &[usize]) -> Option<api::VerifyStatus> {
        self.merge_statuses(directories, VerifyJob::summary)
    }

    /// Returns the status, including the differences found. Fails if there is no job.
    pub(crate) fn status(&self, directories: &[usize]) -> Result<api::VerifyStatus, Failure> {
        self.merge_statuses(directories, VerifyJob::detailed_status)
            .ok_or_else(|| {
                build_cannot_verify_error(
                    "no verify has been run since the replication engine started",
                    "start one with `understudy verify NAME`",
                )
            })
    }

    /// Returns the conclusive outcomes, by the name of the directory.
    pub(crate) fn list_outcomes(&self) -> BTreeMap<String, VerifyOutcome> {
        let name_outcome =
            |job: &Arc<VerifyJob>| Some((job.directory_name.clone(), job.outcome()?));
        self.jobs.lock().iter().filter_map(name_outcome).collect()
    }

    pub(crate) fn has_job(&self, condition: impl Fn(&VerifyJob) -> bool) -> bool {
        self.jobs.lock().iter().any(|job| condition(job))
    }

    /// Stops an automatic verify, and waits a limited time for its end.
    pub(crate) fn stop_automatic_jobs(&self, status: &StatusCell) {
        let jobs = self.jobs.lock().clone();
        let automatic = || jobs.iter().filter(|job| job.request.automatic);
        automatic().for_each(|job| job.stop.store(true, SeqCst));
        let deadline = Instant::now() + VERIFY_STOP_TIMEOUT;
        let mut version = 0;
        while automatic().any(|job| job.is_running()) && Instant::now() < deadline {
            let remaining = deadline.saturating_duration_since(Instant::now());
            version = status.wait_for_change(version, remaining);
        }
    }

    fn merge_statuses(
        &self,
        directories: &[usize],
        status: fn(&VerifyJob) -> api::VerifyStatus,
    ) -> Option<api::VerifyStatus> {
        let jobs = self.jobs.lock().clone();
        let statuses: Vec<_> = jobs
            .iter()
            .filter(|job| directories.contains(&job.directory))
            .map(|job| (job.directory_name.clone(), status(job)))
            .collect();
        (!statuses.is_empty()).then(|| api::VerifyStatus::merge_if_several(statuses))
    }

    /// Requests that the verify stop, without waiting for it. Returns true if it was running.
    pub(crate) fn request_stop(&self) -> bool {
        let jobs = self.jobs.lock().clone();
        for job in &jobs {
            job.stop.store(true, SeqCst);
        }
        jobs.iter().any(|job| job.is_running())
    }
}

pub(crate) fn build_cannot_verify_error(reason: impl Into<String>, hint: &str) -> Failure {
    Failure::new(FailureKind::Refused, "cannot verify", reason, hint)
}
