//! The state and status reporting of a verify job. The job itself is implemented in
//! [`super::verify`].

use super::api::{self, VerifyPhase as Phase};
use crate::activity_log::RegionKey;
use crate::op::PreserveFailure;
use crate::report::{Failure, FailureKind};
use crate::verify::{Difference, VerifyError, VerifyProgress};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed, Ordering::SeqCst};

/// Holds the current or most recent verify job of a replica.
#[derive(Default)]
pub(super) struct VerifySlot {
    pub(super) job: Mutex<Option<Arc<VerifyJob>>>,
    /// The regions that the next replication session overwrites on the secondary to repair it.
    ///
    /// They enter the activity log only after the secondary has recorded that it is inconsistent.
    /// If they were logged earlier and this node then failed, the secondary would take over and
    /// overwrite these regions here, where they have not been preserved.
    pub(super) repair_regions: Mutex<Vec<RegionKey>>,
}

pub(super) struct VerifyState {
    pub(super) phase: Phase,
    /// The error message, if the job failed.
    pub(super) reason: Option<String>,
    pub(super) reason_code: Option<PreserveFailure>,
    pub(super) conflict_copies: Vec<api::ConflictCopy>,
    pub(super) listed: Vec<Difference>,
    pub(super) count: u64,
    /// The number of differences that remain after a repair.
    pub(super) remaining: Option<u64>,
    pub(super) seconds: Option<f64>,
}

/// One verify job. It is kept until the next one starts.
pub(super) struct VerifyJob {
    pub(super) request: api::VerifyRequest,
    pub(super) progress: VerifyProgress,
    pub(super) stop: AtomicBool,
    pub(super) released: AtomicBool,
    pub(super) state: Mutex<VerifyState>,
}

impl VerifyJob {
    pub(super) fn new(request: api::VerifyRequest) -> VerifyJob {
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
            released: AtomicBool::new(false),
            progress: VerifyProgress::default(),
            stop: AtomicBool::new(false),
            state: Mutex::new(state),
        }
    }

    pub(super) fn is_running(&self) -> bool {
        self.state.lock().phase.is_running()
    }

    pub(super) fn finish(&self, outcome: Result<(), VerifyError>) {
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
    pub(super) fn summary(&self) -> api::VerifyStatus {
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

    pub(super) fn detailed_status(&self) -> api::VerifyStatus {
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
    /// Returns the job's summary, or `None` if no verify has been requested since the engine
    /// started.
    pub(super) fn summary(&self) -> Option<api::VerifyStatus> {
        self.job.lock().as_ref().map(|job| job.summary())
    }

    /// Returns the job's status, including the differences found. Fails if there is no job.
    pub(super) fn status(&self) -> Result<api::VerifyStatus, Failure> {
        let job = self.job.lock().clone();
        job.map(|job| job.detailed_status()).ok_or_else(|| {
            build_verify_refusal(
                "no verify has been run since replication was started",
                "start one with `understudy verify NAME`",
            )
        })
    }

    /// Lets a repair that is paused after creating its conflict copies ([`Phase::Preserved`])
    /// continue.
    pub(super) fn resume_paused_repair(&self) {
        if let Some(job) = self.job.lock().as_ref() {
            job.released.store(true, SeqCst);
        }
    }

    /// Removes and returns the regions that the next resync must repair. Called while that resync
    /// is planned.
    pub(super) fn take_repair_regions(&self) -> Vec<RegionKey> {
        std::mem::take(&mut self.repair_regions.lock())
    }

    /// Requests that the job stop, without waiting for it. Returns true if it was running.
    pub(super) fn request_stop(&self) -> bool {
        let job = self.job.lock().clone();
        job.is_some_and(|job| {
            job.stop.store(true, SeqCst);
            job.is_running()
        })
    }
}

pub(super) fn build_verify_refusal(reason: impl Into<String>, hint: &str) -> Failure {
    Failure::new(FailureKind::Refused, "cannot verify", reason, hint)
}
