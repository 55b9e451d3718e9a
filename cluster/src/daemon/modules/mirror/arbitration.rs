//! Requests the permission for a promotion, fences the peer, and answers the peer's requests.

use super::context::ModuleContext;
use super::data::LocalReplica;
use super::engine::EngineSupervisor;
use crate::arbiter::ArbiterDecision;
use crate::daemon::mailbox::ModuleMessage;
use crate::fencer::{FenceStatus, Fencer};
use crate::module::process::CommandError;
use cluster_core::controller::{Controller, Input};
use cluster_core::failover::{Event, ReasonCode};
use cluster_core::heartbeat::Presence;
use cluster_core::quorum::ConsentResponse;
use cluster_core::replica::Candidate;
use crossbeam::channel::Sender;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;

/// The reason why the peer could not be fenced before a promotion.
#[derive(Debug, thiserror::Error)]
#[error(
    "{peer} could not be fenced: {source}; if {peer} is powered off, run `understudy fence \
     confirm {peer}`"
)]
pub(super) struct FenceError {
    peer: String,
    source: CommandError,
}

/// A promotion request in flight. Dropping it cancels the request.
struct PendingPromotion {
    id: u64,
    cancel: Arc<AtomicBool>,
    /// True while the peer's heartbeats arrive.
    peer_reachable: Arc<AtomicBool>,
}

impl Drop for PendingPromotion {
    fn drop(&mut self) {
        self.cancel.store(true, SeqCst);
    }
}

/// The requests in progress that decide which node may continue as primary.
#[derive(Default)]
pub(super) struct Arbitration {
    last_id: u64,
    pending_promotion: Option<PendingPromotion>,
    /// Powers off the peer. `None` without a fence agent.
    fencer: Option<Arc<Fencer>>,
    /// The time of the last contact with the peer. Set while a promotion, or a primary with
    /// suspended I/O, may be waiting for the peer to be fenced.
    fence_contact: Option<cluster_core::Moment>,
    /// The channel for the response to the peer's consent request.
    consent_reply: Option<Sender<Option<ConsentResponse>>>,
}

impl Arbitration {
    pub fn new(ctx: &ModuleContext) -> Arbitration {
        let (config, name) = (&ctx.node.config, &ctx.module.name);
        let peer = (ctx.peer, ctx.peer_name());
        let fencer = config.cluster.fence.as_ref().map(|fence| {
            Fencer::new(
                fence.clone(),
                &config.paths.run,
                name,
                config.local_id,
                peer,
            )
        });
        Arbitration {
            fencer,
            ..Arbitration::default()
        }
    }

    /// Returns the fencer if it takes the place of a quorum.
    fn arbitrating_fencer(&self, controller: &Controller) -> Option<Arc<Fencer>> {
        let arbitrates = controller.inputs().policy.arbitrates_by_fencing;
        self.fencer.clone().filter(|_| arbitrates)
    }

    /// Starts a promotion request in a separate thread. The caller must first record the intent to
    /// start a generation. Returns an event if the request has already ended.
    pub fn request_promotion(
        &mut self,
        ctx: &ModuleContext,
        controller: &Controller,
        disk: &LocalReplica,
        mut candidate: Candidate,
    ) -> Option<Event> {
        if disk.unavailable.is_some() {
            // The intent to become primary could not be written to disk, so send nothing. The
            // controller withdraws the promotion request, and the local data is not marked as
            // outdated.
            return None;
        }
        let inputs = controller.inputs();
        let replica = inputs.account_for_disk_faults(disk.replica_state());
        candidate.replica = inputs.policy.adjust_for_arbitration(replica);
        let (Some(set), Some(next)) = (disk.replica_set_id(), candidate.replica.intent) else {
            let cause = "this node has no copy of the data".into();
            return Some(Event::Refused(cause));
        };
        self.last_id += 1;
        let (id, cancel) = (self.last_id, Arc::new(AtomicBool::new(false)));
        let peer_reachable = Arc::new(AtomicBool::new(
            controller.failover_state_machine().peer_reachability() == Presence::Reachable,
        ));
        self.pending_promotion = Some(PendingPromotion {
            id,
            cancel: cancel.clone(),
            peer_reachable: peer_reachable.clone(),
        });
        let (arbiter, mailbox) = (
            ctx.node
                .build_promotion_arbiter(&ctx.module.name, ctx.peer)
                .with_fencer(self.arbitrating_fencer(controller))
                .with_suspension(!controller.may_use_arbiter())
                .with_virtual_ips(ctx.module.virtual_ips.clone()),
            ctx.mailbox.clone(),
        );
        let loss = controller.describe_peer_loss(ctx.node.time_since_daemon_start());
        let spawned = std::thread::Builder::new()
            .name("ask".into())
            .spawn(move || {
                let decision = arbiter.request_new_generation(
                    set,
                    candidate,
                    next,
                    loss,
                    &|| peer_reachable.load(SeqCst),
                    &|| cancel.load(SeqCst),
                );
                let _ = mailbox.send(ModuleMessage::PromotionDecided(id, decision));
            });
        if let Err(cause) = spawned {
            // The promotion was not refused, so report a timeout to the controller, which then
            // repeats the request.
            tracing::error!(
                module = ctx.module.name,
                %cause,
                "failed to start the thread for the promotion request"
            );
            return Some(Event::SuspendTimeout);
        }
        None
    }

    pub fn cancel_promotion(&mut self) {
        self.pending_promotion = None;
    }

    pub fn record_presence(&self, presence: Presence) {
        if let Some(pending) = &self.pending_promotion {
            pending
                .peer_reachable
                .store(presence == Presence::Reachable, SeqCst);
        }
    }

    /// Ends the request `id`, and returns its result unless it was cancelled.
    pub fn finish_promotion(&mut self, id: u64, decision: ArbiterDecision) -> Option<Input> {
        if self.pending_promotion.as_ref()?.id != id {
            return None;
        }
        let input = match decision {
            ArbiterDecision::Granted { superseded, .. } => Input::Granted(superseded),
            ArbiterDecision::Refused { reason, missing } => Input::Refused(reason, missing),
            ArbiterDecision::AddressAnswered => Input::AddressAnswered,
            ArbiterDecision::SuspendTimeout => Input::Event(Event::SuspendTimeout),
            ArbiterDecision::Cancelled => return None,
        };
        self.pending_promotion = None;
        Some(input)
    }

    /// Sets the channel that [`Arbitration::respond`] uses.
    pub fn set_consent_reply(&mut self, reply: Option<Sender<Option<ConsentResponse>>>) {
        self.consent_reply = reply;
    }

    /// Answers the peer's consent request.
    pub fn respond(&mut self, ctx: &ModuleContext, response: ConsentResponse) {
        tracing::info!(
            module = ctx.module.name,
            "the peer's request to continue as primary without this node is {response}"
        );
        // The peer's request may already have timed out, so a failure to reply is ignored.
        if let Some(reply) = self.consent_reply.take() {
            let _ = reply.send(Some(response));
        }
    }

    /// Fences the peer before a promotion, if an agent is configured, and waits for the result.
    pub fn fence_peer(
        &mut self,
        ctx: &ModuleContext,
        controller: &Controller,
    ) -> Result<(), FenceError> {
        let (Some(config), Some(fencer)) = (&ctx.node.config.cluster.fence, &self.fencer) else {
            return Ok(());
        };
        let peer = ctx.peer_name().to_owned();
        crate::watchdog::declare_wait(config.timeout);
        let result = fencer
            .fence_now(controller.time_since_peer_contact(ctx.node.time_since_daemon_start()))
            .map_err(|source| FenceError { peer, source });
        match &result {
            Ok(()) => self.log_peer_fenced(ctx),
            Err(err) => ctx.log_notice(&err.to_string(), ReasonCode::FenceFailed),
        }
        result
    }

    /// Reports the result of the fencing that this module waits for, whether the daemon or an
    /// engine runs the fence agent.
    pub fn poll_fence_result(
        &mut self,
        ctx: &ModuleContext,
        controller: &Controller,
        engine: &EngineSupervisor,
    ) -> Option<Event> {
        let fencer = self.arbitrating_fencer(controller)?;
        let is_suspended = engine.view().is_some_and(|view| view.suspension.is_some());
        let is_waiting = is_suspended || self.pending_promotion.is_some();
        let now = ctx.node.time_since_daemon_start();
        // Remember the time of the last contact with the peer before the wait for fencing began.
        // The controller's value cannot be used later, because entering degraded mode counts as a
        // contact.
        let latest = now.saturating_sub(controller.time_since_peer_contact(now));
        let contact = self.fence_contact.unwrap_or(latest);
        let awaited = std::mem::replace(&mut self.fence_contact, is_waiting.then_some(contact));
        let contact = self.fence_contact.or(awaited)?;
        match fencer.fence_status_since_last_contact(now.saturating_sub(contact)) {
            Some(FenceStatus::Failed(err)) if is_waiting => return Some(Event::FenceFailed(err)),
            Some(FenceStatus::Fenced) if !is_waiting => self.log_peer_fenced(ctx),
            _ => {}
        }
        None
    }

    fn log_peer_fenced(&mut self, ctx: &ModuleContext) {
        self.fence_contact = None;
        let text = format!("{} was fenced", ctx.peer_name());
        ctx.log_notice(&text, ReasonCode::PeerFenced);
    }
}
