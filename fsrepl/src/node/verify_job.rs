//! The verify of a replica as it is asked for and shown: what it does is in [`super::verify`].

use super::api::{self, VerifyPhase as Phase};
use crate::activity_log::MarkKey;
use crate::op::PreserveFailure;
use crate::report::{Failure, FailureKind};
use crate::verify::{Difference, VerifyError, VerifyProgress};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed, Ordering::SeqCst};

/// The verify of one replica.
#[derive(Default)]
pub(super) struct VerifySlot {
    pub(super) job: Mutex<Option<Arc<VerifyJob>>>,
    /// The regions that the next session repairs.
    ///
    /// They enter the activity log only after the secondary has recorded that it is inconsistent.
    /// If they were logged earlier and this node then failed, the secondary would take over and
    /// overwrite these regions here, where they have not been preserved.
    pub(super) repair_marks: Mutex<Vec<MarkKey>>,
}

pub(super) struct VerifyState {
    pub(super) phase: Phase,
    /// Why it failed.
    pub(super) reason: Option<String>,
    pub(super) reason_code: Option<PreserveFailure>,
    pub(super) conflict_copies: Vec<api::ConflictCopy>,
    pub(super) listed: Vec<Difference>,
    pub(super) count: u64,
    /// After a repair: how many of them are left.
    pub(super) left: Option<u64>,
    pub(super) seconds: Option<f64>,
}

/// One verify, from its start until the next one.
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
            left: None,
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

    pub(super) fn runs(&self) -> bool {
        self.state.lock().phase.runs()
    }

    pub(super) fn end(&self, outcome: Result<(), VerifyError>) {
        let mut state = self.state.lock();
        state.seconds = Some(self.progress.seconds());
        match outcome {
            Ok(()) => state.phase = Phase::Done,
            Err(VerifyError::Stopped) => state.phase = Phase::Stopped,
            Err(why) => {
                state.phase = Phase::Failed;
                state.reason = Some(why.to_string());
                if let VerifyError::Preserve(_, err) = why {
                    state.reason_code = Some(err.code);
                }
            }
        }
    }

    /// Without the list.
    pub(super) fn brief(&self) -> api::VerifyStatus {
        let (progress, state) = (&self.progress, self.state.lock());
        let running = state.phase.runs();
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
            rate_bytes_per_second: progress.rate(),
            eta_seconds: if running { progress.eta() } else { None },
            rechecked: progress.rechecked.load(Relaxed),
            difference_count: if running {
                progress.differences.load(Relaxed)
            } else {
                state.count
            },
            left_count: state.left,
            seconds: state.seconds.unwrap_or_else(|| progress.seconds()),
            ..api::VerifyStatus::default()
        }
    }

    pub(super) fn full(&self) -> api::VerifyStatus {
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
            ..self.brief()
        }
    }
}

impl VerifySlot {
    /// For status: none if none was asked for since the engine started.
    pub(super) fn brief(&self) -> Option<api::VerifyStatus> {
        self.job.lock().as_ref().map(|job| job.brief())
    }

    /// With what it has found.
    pub(super) fn look(&self) -> Result<api::VerifyStatus, Failure> {
        let job = self.job.lock().clone();
        job.map(|job| job.full()).ok_or_else(|| {
            refused(
                "none was asked for since this engine started",
                "start one with `understudy verify NAME`",
            )
        })
    }

    /// Lets a repair that waits in [`Phase::Preserved`] continue.
    pub(super) fn release(&self) {
        if let Some(job) = self.job.lock().as_ref() {
            job.released.store(true, SeqCst);
        }
    }

    /// Removes and returns the regions that the session being planned has to repair.
    pub(super) fn take_repair_marks(&self) -> Vec<MarkKey> {
        std::mem::take(&mut self.repair_marks.lock())
    }

    /// Ends what runs, soon.
    pub(super) fn stop(&self) -> bool {
        let job = self.job.lock().clone();
        job.is_some_and(|job| {
            job.stop.store(true, SeqCst);
            job.runs()
        })
    }
}

pub(super) fn refused(why: impl Into<String>, cure: &str) -> Failure {
    Failure::new(FailureKind::Refused, "cannot verify", why, cure)
}
