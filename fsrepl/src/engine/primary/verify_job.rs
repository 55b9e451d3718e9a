//! The state and status reporting of a verify job. The job itself is implemented in
//! [`super::verify`].

use crate::engine::control::api::{self, MergeResponses, VerifyPhase as Phase};

use crate::op::PreserveFailure;
use crate::verify::{Difference, VerifyError, VerifyProgress};
use fsrepl_types::report::{Failure, FailureKind};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed, Ordering::SeqCst};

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
    pub(crate) conflict_copies: Vec<api::ConflictCopy>,
    pub(crate) listed: Vec<Difference>,
    pub(crate) count: u64,
    /// The number of differences that remain after a repair.
    pub(crate) remaining: Option<u64>,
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
            conflict_copies: Vec::new(),
            listed: Vec::new(),
            count: 0,
            remaining: None,
            seconds: None,
        };
        VerifyJob {
            request,
            directory,
            directory_name,
            progress: VerifyProgress::default(),
            stop: AtomicBool::new(false),
            state: Mutex::new(state),
        }
    }

    pub(crate) fn is_running(&self) -> bool {
        self.state.lock().phase.is_running()
    }

    pub(crate) fn finish(&self, outcome: &Result<(), VerifyError>) {
        let mut state = self.state.lock();
        state.seconds = Some(self.progress.elapsed_seconds());
        match outcome {
            Ok(()) => state.phase = Phase::Done,
            Err(VerifyError::Stopped) => state.phase = Phase::Stopped,
            Err(error) => {
                state.phase = Phase::Failed;
                state.reason = Some(error.to_string());
                if let VerifyError::Preserve(_, err) = error {
                    state.reason_code = Some(err.code);
                }
            }
        }
    }

    /// Returns the status without the list of differences.
    pub(crate) fn summary(&self) -> api::VerifyStatus {
        let (progress, state) = (&self.progress, self.state.lock());
        let running = state.phase.is_running();
        api::VerifyStatus {
            schema: api::SCHEMA,
            phase: state.phase,
            running,
            reason: state.reason.clone(),
            reason_code: state.reason_code,
            conflict_copies: state.conflict_copies.clone(),
            direct: self.request.direct,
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
            difference_count: if running {
                progress.differences.load(Relaxed)
            } else {
                state.count
            },
            left_count: state.remaining,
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

    fn merge_statuses(
        &self,
        directories: &[usize],
        status: fn(&VerifyJob) -> api::VerifyStatus,
    ) -> Option<api::VerifyStatus> {
        let jobs = self.jobs.lock().clone();
        let statuses: Vec<_> = (jobs.iter())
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
