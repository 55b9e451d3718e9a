//! The transition to degraded mode: requesting permission, and recording the new generation before
//! any write is acknowledged without the secondary.

use super::super::faults;
use super::super::identity::boot_id;
use super::super::options::Promotion;
use super::{DIRECTORY_LOST, PrimaryShared};
use crate::arbiter::ArbiterDecision;
use crate::replica::mode::is_locally_detected_peer_loss;
use crate::report::{Cause, DataState, Failure, FailureKind, State};
use std::sync::atomic::Ordering::SeqCst;
use std::time::Instant;
use uuid::Uuid;

impl PrimaryShared {
    /// Requests permission to continue without the secondary, and durably records the new
    /// generation.
    pub fn enter_degraded_mode(&self, reason: &str, code: &str) -> Result<(), Failure> {
        self.activity_log.set_out_of_sync();
        faults::inject_at("alone-before-identity");
        let (joined, superseded) = self.request_permission_to_degrade(reason, code)?;
        let boot = boot_id().unwrap_or_default();
        self.store_identity(|identity| {
            let next = joined.unwrap_or_else(|| identity.record_generation_intent(Uuid::new_v4()));
            identity.begin_generation(next, &superseded, boot);
        })?;
        faults::inject_at("alone-after-identity");
        self.request_flush_if_degraded();
        // Set the state first, so that an observer that sees I/O resumed also sees `ALONE`.
        self.status
            .set(State::Alone, DataState::Uptodate, reason, code);
        *self.suspension.lock() = None;
        self.status.notify_watchers();
        Ok(())
    }

    /// Requests permission from the arbiter to continue degraded. Returns the new generation if
    /// another engine of the module has already started one, which this engine must adopt, and the
    /// generations that it supersedes.
    ///
    /// The intent to start a generation is durable before the request is sent, so a retry after a
    /// crash requests the same generation.
    fn request_permission_to_degrade(
        &self,
        reason: &str,
        code: &str,
    ) -> Result<(Option<Uuid>, Vec<Uuid>), Failure> {
        if self.arbiter.requests_own_generation() {
            self.store_identity(|identity| {
                identity.record_generation_intent(Uuid::new_v4());
            })?;
        }
        if self.arbiter.requires_consent_to_degrade() {
            *self.suspension.lock() = Some((Instant::now(), reason.to_owned()));
            self.status.set(
                State::Prim,
                DataState::Uptodate,
                format!(
                    "{reason}: I/O is suspended until the peer or the quorum allows this node to \
                     continue alone"
                ),
                "holding",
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
            ArbiterDecision::Granted { .. } | ArbiterDecision::Joined { .. }
                if self.fenced.load(SeqCst) =>
            {
                Err(build_degraded_mode_refusal(
                    Cause::Cancelled,
                    "this node was instructed to stop serving",
                ))
            }
            ArbiterDecision::Granted { superseded } => Ok((None, superseded)),
            ArbiterDecision::Joined {
                generation,
                superseded,
            } => Ok((Some(generation), superseded)),
            ArbiterDecision::Refused { cause, reason } => {
                Err(build_degraded_mode_refusal(cause, &reason))
            }
        }
    }

    /// Disconnects the secondary because another engine of the module is continuing degraded from
    /// generation `from`. This must happen before that engine acknowledges anything. I/O stays
    /// suspended until this engine has also started the new generation.
    pub fn request_new_generation(&self, from: Uuid) {
        *self.renew_from.lock() = Some(from);
        self.primary
            .disconnect_peer(DIRECTORY_LOST, "directory_lost");
        // The supervisor may be sleeping between connection attempts.
        self.retry.set();
    }

    /// Returns true if this replica must start a new generation before it may open a session.
    pub(super) fn needs_new_generation(&self) -> bool {
        let identity = self.identity.lock().clone();
        self.is_new_generation_requested() || self.arbiter.is_module_generation_ahead(&identity)
    }

    /// Returns true if a new generation was requested and has not been started yet.
    pub(super) fn is_new_generation_requested(&self) -> bool {
        let requested = *self.renew_from.lock();
        requested.is_some_and(|from| from == self.identity.lock().current)
    }

    /// Starts the generation that the cluster granted for this promotion.
    pub fn begin_granted_generation(&self, begin: &Promotion) -> Result<(), Failure> {
        self.activity_log.set_out_of_sync();
        let boot = boot_id().unwrap_or_default();
        self.store_identity(|identity| {
            identity.begin_generation(begin.generation, &begin.superseded, boot);
            if begin.accepted {
                identity.mark_force_promoted();
            }
        })?;
        self.request_flush_if_degraded();
        self.status
            .set(State::Alone, DataState::Uptodate, "promoted", "promoted");
        Ok(())
    }
}

fn build_degraded_mode_refusal(cause: Cause, reason: &str) -> Failure {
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
