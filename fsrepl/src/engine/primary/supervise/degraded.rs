//! The transition to degraded mode: requesting permission, and recording the new generation before
//! any write is acknowledged without the secondary.

use super::PrimaryShared;
use crate::arbiter::ArbiterDecision;
use crate::engine::options::Promotion;
use crate::faults;
use crate::identity::boot_id;
use crate::replica::mode::is_locally_detected_peer_loss;
use fsrepl_types::identity::Identity;
use fsrepl_types::report::{Cause, DataState, EngineReason, Failure, FailureKind, State};
use std::sync::atomic::Ordering::SeqCst;
use std::time::Instant;
use uuid::Uuid;

impl PrimaryShared {
    /// Requests permission to continue without the secondary, and durably records the new
    /// generation.
    pub fn enter_degraded_mode(&self, reason: &str, code: EngineReason) -> Result<(), Failure> {
        self.mark_activity_logs_out_of_sync();
        faults::inject_fault_at("alone-before-identity");
        let superseded = self.request_permission_to_run_without_peer(reason, code)?;
        let boot = boot_id().unwrap_or_default();
        self.store_identity(|identity| {
            let next = identity.record_pending_generation_request(Uuid::new_v4());
            identity.begin_generation(next, &superseded, boot);
        })?;
        faults::inject_fault_at("alone-after-identity");
        self.request_flush_if_degraded();
        // Set the state first, so that an observer that sees I/O resumed also sees `ALONE`.
        self.status
            .set(State::Alone, DataState::Uptodate, reason, code);
        *self.suspension.lock() = None;
        self.status.notify_watchers();
        Ok(())
    }

    /// Requests permission from the arbiter to continue degraded. Returns the generations that the
    /// new one supersedes.
    ///
    /// The intent to start a generation is durable before the request is sent, so a retry after a
    /// crash requests the same generation.
    fn request_permission_to_run_without_peer(
        &self,
        reason: &str,
        code: EngineReason,
    ) -> Result<Vec<Uuid>, Failure> {
        let fenced_error = || {
            build_degraded_mode_denied_error(
                Cause::Cancelled,
                "this node was fenced and may no longer act as the primary",
            )
        };
        // A request would mark the peer as outdated just when it is to take over.
        if self.fenced.load(SeqCst) {
            return Err(fenced_error());
        }
        if self.arbiter.requires_consent_to_degrade() {
            self.store_identity(|identity| {
                identity.record_pending_generation_request(Uuid::new_v4());
            })?;
            *self.suspension.lock() = Some((Instant::now(), reason.to_owned()));
            self.status.set(
                State::Prim,
                DataState::Uptodate,
                format!(
                    "{reason}: I/O is suspended until the peer or the quorum allows this node to \
                     continue alone"
                ),
                EngineReason::Suspended,
            );
        }
        let identity = self.identity.lock().clone();
        let next = identity.intent.unwrap_or_else(Uuid::nil);
        match self.arbiter.request_degraded_mode(
            &identity,
            next,
            is_locally_detected_peer_loss(code),
            &|| self.is_stopping() || self.fenced.load(SeqCst),
        ) {
            ArbiterDecision::Granted { .. } if self.fenced.load(SeqCst) => Err(fenced_error()),
            ArbiterDecision::Granted { superseded } => Ok(superseded),
            ArbiterDecision::Refused { cause, reason } => {
                Err(build_degraded_mode_denied_error(cause, &reason))
            }
        }
    }

    fn mark_activity_logs_out_of_sync(&self) {
        for directory in &self.directories {
            directory.activity_log.set_out_of_sync();
        }
    }

    /// Starts the generation that the cluster granted for this promotion.
    pub fn begin_generation_for_promotion(&self, begin: &Promotion) -> Result<(), Failure> {
        self.mark_activity_logs_out_of_sync();
        let boot = boot_id().unwrap_or_default();
        self.store_identity(|identity| {
            if begin.is_revocable {
                identity.begin_takeover(begin.generation, &begin.superseded, boot);
            } else {
                identity.begin_generation(begin.generation, &begin.superseded, boot);
            }
            if begin.accepted {
                identity.mark_force_promoted();
            }
        })?;
        self.request_flush_if_degraded();
        self.status.set(
            State::Alone,
            DataState::Uptodate,
            "promoted",
            EngineReason::Promoted,
        );
        Ok(())
    }

    /// Returns true if the role can still be given back.
    pub fn is_unexposed(&self) -> bool {
        self.identity.lock().unexposed_since.is_some()
    }

    /// Durably records that the storage may be exposed from now on.
    ///
    /// # Errors
    /// The record cannot be written, or this node has given up the role meanwhile.
    pub fn record_exposure(&self) -> Result<(), Failure> {
        const OPERATION: &str = "cannot make the data available";
        if !self.is_unexposed() {
            return Ok(());
        }

        faults::inject_disk_fault_at("exposure")
            .map_err(|err| Failure::from_io(OPERATION, &err.into(), ""))?;
        self.store_identity(Identity::record_exposure)?;

        if self.is_unexposed() {
            let reason = "this node has given up the primary role";
            let failure = Failure::new(FailureKind::Refused, OPERATION, reason, "");
            return Err(failure.with_cause(Cause::Cancelled));
        }
        Ok(())
    }
}

fn build_degraded_mode_denied_error(cause: Cause, reason: &str) -> Failure {
    let hint = if cause == Cause::Superseded {
        "the peer is now the primary; this node becomes its secondary"
    } else {
        ""
    };
    Failure::new(
        FailureKind::Refused,
        "cannot continue without the secondary",
        reason,
        hint,
    )
    .with_cause(cause)
}
