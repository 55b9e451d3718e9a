//! The primary side of the modelled engine: degraded, resynchronising, mirroring or suspended.

use super::{EngineRole, Frame, World};
use crate::sim::log::node_name;
use crate::sim::queue::Body;
use crate::sim::queue::Proc;
use cluster_core::Moment;
use cluster_core::controller::{Cause, EngineReport, Input};
use cluster_core::quorum::{ArbitrationEvent, ConsentRequest, LeadDecision, LeadRequest, PeerLoss};
use cluster_core::replica::{Candidate, Generation};
use cluster_core::replica::{Identity, Side};
use std::rc::Rc;

/// The number of operations between two checkpoints.
const CHECKPOINT_INTERVAL: u32 = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::sim) enum Mode {
    /// There is no session, and writes are acknowledged locally.
    Alone,
    /// A resync is running, and writes are acknowledged locally.
    Syncing,
    /// Replies wait for the secondary, which has not yet confirmed that it is in sync.
    FinishingSync,
    /// The pair is in sync.
    Mirror,
    /// The secondary is lost. Replies are suspended while arbitration runs.
    Suspended,
    /// Arbitration has refused to let this node continue, because the peer takes precedence.
    Refused,
}

/// An operation that is not acknowledged yet.
#[derive(Clone, Copy, Debug)]
pub(in crate::sim) struct Pending {
    pub op: u32,
    pub fsync: bool,
    /// True if the operation was acknowledged to the application without waiting for the secondary
    /// (write-behind).
    pub acked_early: bool,
}

#[derive(Clone, Debug)]
pub(in crate::sim) struct Primary {
    pub mode: Mode,
    pub pending: Vec<Pending>,
    /// Operations that were acknowledged early (write-behind). They may be lost until the next
    /// acknowledged flush or a clean shutdown.
    unflushed: Vec<u32>,
    pub quiescing: bool,
    leaving: bool,
    arbitration: Option<LeadRequest>,
    /// The reason why the secondary was lost.
    loss_reason: String,
    exit_cause: Option<Cause>,
    connecting: u32,
    /// The time of the last connection attempt. `None` connects immediately.
    pub connected_at: Option<Moment>,
}

impl Default for Primary {
    fn default() -> Primary {
        Primary {
            mode: Mode::Alone,
            pending: Vec::new(),
            unflushed: Vec::new(),
            quiescing: false,
            leaving: false,
            arbitration: None,
            loss_reason: String::new(),
            exit_cause: None,
            connecting: 0,
            connected_at: None,
        }
    }
}

impl Primary {
    pub fn extend_status_report(&self, report: EngineReport) -> EngineReport {
        let suspend_reason = (self.mode == Mode::Suspended).then(|| self.loss_reason.clone());
        let alone = report.serving && self.is_degraded();
        EngineReport {
            alone,
            suspend_reason,
            exit_cause: self.exit_cause,
            reason: self.loss_reason.clone(),
            ..report
        }
    }

    /// Abandons arbitration and stops acknowledging writes, because the peer's data takes
    /// precedence.
    pub fn abandon_arbitration(&mut self) {
        (self.arbitration, self.mode) = (None, Mode::Refused);
    }

    pub fn is_in_sync(&self) -> bool {
        self.mode == Mode::Mirror
    }

    pub fn is_degraded(&self) -> bool {
        matches!(self.mode, Mode::Alone | Mode::Syncing | Mode::FinishingSync)
    }
}

impl World {
    pub(in crate::sim) fn primary(&mut self, node: usize) -> Option<&mut Primary> {
        match self.hosts[node]
            .engine
            .as_mut()
            .map(|engine| &mut engine.role)
        {
            Some(EngineRole::Primary(primary)) => Some(primary),
            _ => None,
        }
    }

    pub(super) fn submit_operation(&mut self, node: usize, op: u32, fsync: bool) {
        let acked_early = self.config.write_behind && !fsync;
        let Some(primary) = self.primary(node) else {
            return;
        };
        let mode = primary.mode;
        let acked_early =
            acked_early && matches!(mode, Mode::FinishingSync | Mode::Mirror | Mode::Suspended);
        primary.unflushed.extend(acked_early.then_some(op));
        match mode {
            Mode::FinishingSync | Mode::Mirror | Mode::Suspended | Mode::Refused => {
                primary.pending.push(Pending {
                    op,
                    fsync,
                    acked_early,
                })
            }
            Mode::Alone | Mode::Syncing => {}
        }
        match mode {
            Mode::Alone => self.acknowledge_to_app(node, op, fsync),
            Mode::Syncing => {
                self.acknowledge_to_app(node, op, fsync);
                self.send_frame(node, Frame::Op { op, fsync });
            }
            Mode::FinishingSync | Mode::Mirror => self.send_frame(node, Frame::Op { op, fsync }),
            Mode::Suspended if self.defects.acks_before_grant => {
                self.release_suspended_replies(node)
            }
            Mode::Suspended | Mode::Refused => {}
        }
        if mode == Mode::Mirror && op.is_multiple_of(CHECKPOINT_INTERVAL) {
            let last = self.hosts[node].disk.replica.checkpoint.unwrap_or_default();
            self.send_frame(node, Frame::Checkpoint(last + 1));
        }
    }

    /// Completes a checkpoint that the secondary has recorded.
    fn record_checkpoint_on_primary(&mut self, node: usize, number: u64) {
        if !self.has_failed_disk(node) {
            self.flush_disk(node);
            self.update_identity(node, |identity| identity.checkpoint = number);
        }
        self.report_to_daemon(node);
    }

    /// Treats the early-acknowledged (write-behind) operations numbered below `before` as fully
    /// acknowledged, so that losing them from now on counts as data loss.
    pub(super) fn require_durability_of_write_behind_ops(&mut self, node: usize, before: u32) {
        let Some(primary) = self.primary(node) else {
            return;
        };
        for op in primary
            .unflushed
            .extract_if(.., |op| *op < before)
            .collect::<Vec<_>>()
        {
            self.acknowledge_to_app(node, op, false);
        }
    }

    pub(super) fn handle_primary_tick(&mut self, node: usize, now: Moment) {
        let profile = self.config.policy.profile;
        self.advance_engine_arbitration(node, ArbitrationEvent::Tick);
        let Some(primary) = self.primary(node) else {
            return;
        };
        let timed_out = primary.arbitration.as_ref().is_some_and(|request_state| {
            now.saturating_sub(request_state.started_at()) >= profile.suspend_timeout
        });
        if timed_out && primary.exit_cause.is_none() {
            primary.exit_cause = Some(Cause::ArbitrationTimeout);
            self.report_to_daemon(node);
        }
        self.try_finish_quiesce(node);
        self.connect_to_secondary_if_due(node, now);
    }

    fn connect_to_secondary_if_due(&mut self, node: usize, now: Moment) {
        let (resend, network) = (
            self.config.policy.profile.resend,
            self.first_working_network(),
        );
        let session = self.sessions + 1;
        let Some(primary) = self.primary(node) else {
            return;
        };
        let due = primary
            .connected_at
            .is_none_or(|at| now.saturating_sub(at) >= resend);
        if primary.mode == Mode::Alone && !primary.quiescing && due {
            (primary.connecting, primary.connected_at) = (session, Some(now));
            self.sessions = session;
            self.send_packet(node, 1 - node, network, Body::Connect { session });
        }
    }

    pub(super) fn handle_secondary_accepted_session(&mut self, node: usize, session: u32) {
        let is_expected = self.primary(node).is_some_and(|primary| {
            primary.mode == Mode::Alone
                && !primary.quiescing
                && std::mem::take(&mut primary.connecting) == session
        });
        let Some(identity) = self.hosts[node]
            .disk
            .identity
            .clone()
            .filter(|_| is_expected)
        else {
            return;
        };
        self.with_engine(node, |engine| engine.open_session(session));
        self.hosts[node].disk.session = session;
        self.set_mode(node, Mode::Syncing);
        self.send_frame(node, Frame::Begin(Rc::new(identity)));
        self.report_to_daemon(node);
    }

    fn set_mode(&mut self, node: usize, mode: Mode) {
        if let Some(primary) = self.primary(node) {
            primary.mode = mode;
        }
    }

    pub(super) fn handle_frame_on_primary(&mut self, node: usize, frame: Frame) {
        let has = self.hosts[node].disk.data.applied;
        let Some(primary) = self.primary(node) else {
            return;
        };
        match (frame, primary.mode) {
            (Frame::Inconsistent, Mode::Syncing) => self.send_frame(node, Frame::Copy(has)),
            (Frame::Copied, Mode::Syncing) => self.record_peer_in_sync_and_finish_resync(node),
            (Frame::InSync, Mode::FinishingSync) => {
                primary.mode = Mode::Mirror;
                let last = self.hosts[node].disk.replica.checkpoint.unwrap_or_default();
                self.record_checkpoint_on_primary(node, last + 1);
            }
            (Frame::CheckpointAcked(number), Mode::Mirror) => {
                self.record_checkpoint_on_primary(node, number)
            }
            (Frame::Acked(op), Mode::FinishingSync | Mode::Mirror) => {
                if let Some(at) = primary.pending.iter().position(|pending| pending.op == op) {
                    let Pending {
                        op,
                        fsync,
                        acked_early,
                    } = primary.pending.remove(at);
                    if !acked_early
                        && self
                            .engine(node)
                            .is_some_and(|engine| engine.accepts && !engine.fails_requests)
                    {
                        self.acknowledge_to_app(node, op, fsync);
                    }
                }
                self.try_finish_quiesce(node);
            }
            (Frame::LeaveAcked, Mode::Mirror) if primary.leaving => self.exit_cleanly(node),
            (Frame::Leaving, _) => self.handle_secondary_loss(node, "was stopped"),
            _ => {}
        }
    }

    /// Records in the primary's metadata that the secondary may from now on be up to date. This
    /// must be durable before the secondary records that it is in sync.
    fn record_peer_in_sync_and_finish_resync(&mut self, node: usize) {
        let boot = self.hosts[node].boot_id();
        let side = if self.config.durable {
            Side::DiskPrimary
        } else {
            Side::Primary
        };
        let recorded = self.defects.mirroring_unrecorded
            || self.update_identity(node, |identity| identity.begin_mirroring(side, boot));
        if recorded && let Some(identity) = self.hosts[node].disk.identity.clone() {
            self.report_to_daemon(node);
            self.set_mode(node, Mode::FinishingSync);
            self.send_frame(node, Frame::Done(Rc::new(identity)));
        }
    }

    /// Handles the loss of the secondary.
    pub(super) fn handle_secondary_loss(&mut self, node: usize, reason: &str) {
        let session = self
            .engine(node)
            .map_or(0, |engine| std::mem::take(&mut engine.session));
        let network = self.first_working_network();
        self.send_packet(node, 1 - node, network, Body::Closed { session });
        let Some(primary) = self.primary(node) else {
            return;
        };
        primary.leaving = false;
        primary.loss_reason = reason.into();
        match primary.mode {
            Mode::Syncing => {
                primary.mode = Mode::Alone;
                self.report_to_daemon(node);
            }
            Mode::FinishingSync | Mode::Mirror => {
                primary.mode = Mode::Suspended;
                self.report_to_daemon(node);
                self.log.detail(self.now, node_name(node), || {
                    format!("loses the secondary ({reason}) and suspends replies")
                });
                self.suspend_and_arbitrate(node);
            }
            _ => {}
        }
    }

    fn suspend_and_arbitrate(&mut self, node: usize) {
        let fresh = self.random_uuid();
        let mut next = fresh;
        if !self.update_identity(node, |identity| {
            next = identity.record_pending_generation_request(fresh)
        }) {
            return;
        }
        let host = &self.hosts[node];
        let from = Candidate {
            node: World::node_id(node),
            replica: host.disk.replica.clone(),
            willing: true,
            serving: true,
        };
        let (kind, profile, now) = (
            self.policy_of(node, Proc::Engine).kind,
            self.config.policy.profile,
            host.clock.local_time(self.now),
        );
        let since_contact = host
            .engine
            .as_ref()
            .map_or(Moment::ZERO, |engine| engine.silence);
        let loss = PeerLoss {
            is_late: false,
            since_contact,
        };
        let request = LeadRequest::new(kind, profile, ConsentRequest { from, next }, now, loss);
        let request = self.add_fencing_to_request(node, Proc::Engine, request, since_contact);
        if let Some(primary) = self.primary(node) {
            primary.arbitration = Some(request);
        }
        self.report_to_daemon(node);
        if self.defects.acks_before_grant {
            self.release_suspended_replies(node);
        }
        self.advance_engine_arbitration(node, ArbitrationEvent::Tick);
    }

    pub(in crate::sim) fn advance_engine_arbitration(
        &mut self,
        node: usize,
        event: ArbitrationEvent,
    ) {
        let now = self.hosts[node].clock.local_time(self.now);
        let Some(primary) = self.primary(node) else {
            return;
        };
        let Some(request_state) = &mut primary.arbitration else {
            return;
        };
        let (send, decision) = request_state.handle_event(now, event);
        let next = request_state.generation();
        match decision {
            Some(LeadDecision::Granted { by, superseded }) => {
                primary.arbitration = None;
                self.log.detail(self.now, node_name(node), || {
                    format!("may continue degraded, granted by {by:?}")
                });
                self.continue_degraded(node, next, &superseded);
            }
            Some(LeadDecision::Refused { reason, .. }) => {
                (primary.arbitration, primary.mode) = (None, Mode::Refused);
                (primary.exit_cause, primary.loss_reason) =
                    (Some(Cause::Superseded), reason.into());
                self.with_engine(node, |engine| engine.accepts = false);
                if self.update_identity(node, Identity::mark_superseded) {
                    self.report_to_daemon(node);
                }
            }
            Some(LeadDecision::AddressAnswered) => panic!("a primary has probed its own addresses"),
            None => {
                let (requester, run) = self.engine_process_and_run_id(node);
                self.send_arbitration_messages(node, requester, run, send);
            }
        }
    }

    /// Begins generation `next` and then releases the suspended replies.
    fn continue_degraded(&mut self, node: usize, next: Generation, superseded: &[Generation]) {
        // Like the real engine, a fenced one discards the permission.
        if self
            .engine(node)
            .is_some_and(|engine| engine.fails_requests)
        {
            return self.set_mode(node, Mode::Refused);
        }

        let boot = self.hosts[node].boot_id();
        if !self.update_identity(node, |identity| {
            identity.begin_generation(next, superseded, boot)
        }) {
            return;
        }
        self.set_mode(node, Mode::Alone);
        self.report_to_daemon(node);
        self.release_suspended_replies(node);
        self.try_finish_quiesce(node);
    }

    fn release_suspended_replies(&mut self, node: usize) {
        let Some(engine) = self.engine(node) else {
            return;
        };
        let can_reply = engine.accepts && !engine.fails_requests;
        let suspended = self
            .primary(node)
            .map_or_else(Vec::new, |primary| std::mem::take(&mut primary.pending));
        for Pending { op, fsync, .. } in suspended
            .into_iter()
            .filter(|suspended| can_reply && !suspended.acked_early)
        {
            self.acknowledge_to_app(node, op, fsync);
        }
    }

    pub(super) fn quiesce_primary(&mut self, node: usize) {
        if let Some(primary) = self.primary(node) {
            primary.quiescing = true;
        }
        if self.defects.exits_without_draining && self.config.write_behind {
            return self.exit_cleanly(node);
        }
        self.try_finish_quiesce(node);
    }

    /// Exits once nothing is in flight: together with the secondary if in sync, and otherwise
    /// alone.
    fn try_finish_quiesce(&mut self, node: usize) {
        let Some(primary) = self.primary(node) else {
            return;
        };
        if !primary.quiescing || primary.leaving || !primary.pending.is_empty() {
            return;
        }
        match primary.mode {
            Mode::Mirror => {
                primary.leaving = true;
                self.send_frame(node, Frame::Leave);
            }
            Mode::Alone | Mode::Syncing => self.exit_cleanly(node),
            Mode::FinishingSync | Mode::Suspended | Mode::Refused => {}
        }
    }

    /// Flushes the data, records a clean shutdown and exits.
    fn exit_cleanly(&mut self, node: usize) {
        self.flush_disk(node);
        if !self.update_identity(node, Identity::record_clean_close) {
            return;
        }
        if self
            .engine(node)
            .is_some_and(|engine| !engine.fails_requests)
        {
            self.require_durability_of_write_behind_ops(node, u32::MAX);
        }
        self.remove_engine(node);
        self.send_to_daemon(node, Input::EngineExited(None));
    }
}
