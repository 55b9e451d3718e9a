//! Going on without the secondary: who is asked, and what is on disk before anything is acknowledged.

use super::super::faults;
use super::super::identity::boot_id;
use super::super::options::Begin;
use super::{DIRECTORY_LOST, Shared};
use crate::arbiter::LeadDecision;
use crate::replica::mode::is_measured;
use crate::report::{Cause, Data, Failure, FailureKind, State};
use std::sync::atomic::Ordering::SeqCst;
use std::time::Instant;
use uuid::Uuid;

impl Shared {
    /// Asks whether this node may go on without its secondary, records durably that it does, and goes on.
    pub fn go_alone(&self, reason: &str, code: &str) -> Result<(), Failure> {
        self.activity_log.alone();
        faults::point("alone-before-identity");
        let (joined, superseded) = self.ask_to_go_on(reason, code)?;
        let boot = boot_id().unwrap_or_default();
        self.store_identity(|identity| {
            let next = joined.unwrap_or_else(|| identity.intend(Uuid::new_v4()));
            identity.begin(next, &superseded, boot);
        })?;
        faults::point("alone-after-identity");
        self.request_flush_if_degraded();
        // In this order: whoever sees that nothing is held any more sees that it is alone.
        self.status.set(State::Alone, Data::Uptodate, reason, code);
        *self.holding.lock() = None;
        self.status.changed();
        Ok(())
    }

    /// The intent is on disk before anybody is asked; who asks again after a crash asks for the same. Gives the generation that
    /// was joined, if it is another one's.
    fn ask_to_go_on(&self, reason: &str, code: &str) -> Result<(Option<Uuid>, Vec<Uuid>), Failure> {
        if self.arbiter.intends() {
            self.store_identity(|identity| {
                identity.intend(Uuid::new_v4());
            })?;
        }
        if self.arbiter.asks() {
            *self.holding.lock() = Some((Instant::now(), reason.to_owned()));
            self.status.set(
                State::Prim,
                Data::Uptodate,
                format!("{reason}: replies are held, asks whether it may go on"),
                "holding",
            );
        }
        let identity = self.identity.lock().clone();
        let next = identity.intent.unwrap_or_else(Uuid::nil);
        match self
            .arbiter
            .go_on_alone(&identity, next, is_measured(code), &|| {
                self.is_ending() || self.fenced.load(SeqCst)
            }) {
            LeadDecision::Granted { .. } | LeadDecision::Joined { .. }
                if self.fenced.load(SeqCst) =>
            {
                Err(may_not(Cause::Told, "it was told to stop serving"))
            }
            LeadDecision::Granted { superseded } => Ok((None, superseded)),
            LeadDecision::Joined {
                generation,
                superseded,
            } => Ok((Some(generation), superseded)),
            LeadDecision::Refused { cause, reason } => Err(may_not(cause, &reason)),
        }
    }

    /// Another replica of the module goes on from generation `from` without its secondary: so does this one, before anything is
    /// acknowledged there. What is held stays held until this one has begun the new generation as well.
    pub fn renew(&self, from: Uuid) {
        *self.renewing.lock() = Some(from);
        self.primary.drop_peer(DIRECTORY_LOST, "directory_lost");
        // It may rest between two attempts to find the secondary.
        self.retry.ring();
    }

    /// Whether this replica has to begin a new generation before it may have a session.
    pub(super) fn renewal_due(&self) -> bool {
        let identity = self.identity.lock().clone();
        self.renewal_is_wanted() || self.arbiter.has_moved(&identity)
    }

    /// It was told to, and has not done so.
    pub(super) fn renewal_is_wanted(&self) -> bool {
        let wanted = *self.renewing.lock();
        wanted.is_some_and(|from| from == self.identity.lock().current)
    }

    /// Begins the generation that the cluster was granted for this start.
    pub fn begin(&self, begin: &Begin) -> Result<(), Failure> {
        self.activity_log.alone();
        let boot = boot_id().unwrap_or_default();
        self.store_identity(|identity| {
            identity.begin(begin.generation, &begin.superseded, boot);
            if begin.accepted {
                identity.mark_forced();
            }
        })?;
        self.request_flush_if_degraded();
        self.status
            .set(State::Alone, Data::Uptodate, "promoted", "promoted");
        Ok(())
    }
}

fn may_not(cause: Cause, reason: &str) -> Failure {
    let cure = if cause == Cause::Superseded {
        "the other node serves; this one follows as its secondary"
    } else {
        ""
    };
    Failure::new(FailureKind::Refused, "cannot go on alone", reason, cure).because(cause)
}
