//! The modelled engine, which replicates a sequence of operations between two nodes.
//!
//! It follows the real engine's order: an operation is applied locally, sent, and acknowledged when
//! the secondary has it. When the secondary is lost, it suspends all replies and runs its own
//! arbitration.

mod primary;
mod secondary;

pub(super) use primary::{Mode, Primary};
pub(super) use secondary::Secondary;

use super::host::{AppState, Ops};
use super::log::node_name;
use super::queue::{Body, Ms, Packet, Proc, SimEvent};
use super::world::World;
use cluster_core::Moment;
use cluster_core::controller::{Cause, EngineReport, Input};
use cluster_core::quorum::ArbitrationEvent;
use cluster_core::replica::Identity;
use std::rc::Rc;
use std::time::Duration;

/// The latency of messages between the daemon and the engine of one node, in milliseconds.
const LOCAL_LATENCY_MS: u64 = 1;

/// A frame in the ordered stream of a session.
#[derive(Clone, Debug)]
pub(super) enum Frame {
    /// A keepalive.
    Keepalive,
    /// To the secondary: the primary's replica metadata. The secondary must record its copy as
    /// inconsistent before it continues.
    Begin(Rc<Identity>),
    /// From the secondary: its copy is recorded as inconsistent.
    Inconsistent,
    /// To the secondary: all of the data.
    Copy(Ops),
    /// From the secondary: the data is applied.
    Copied,
    /// To the secondary: the resync of this generation is complete.
    Done(Rc<Identity>),
    /// From the secondary: it has recorded that it is in sync.
    InSync,
    /// To the secondary: one operation, and whether it must be flushed.
    Op { op: u32, fsync: bool },
    /// From the secondary: the acknowledgement of an operation.
    Acked(u32),
    /// To the secondary: it must flush and record the checkpoint with this number.
    Checkpoint(u64),
    /// From the secondary: the checkpoint is recorded.
    CheckpointAcked(u64),
    /// To the secondary: a clean shutdown. It must flush and record that both copies are clean.
    Leave,
    /// From the secondary: the clean shutdown is recorded.
    LeaveAcked,
    /// From the secondary: it is stopping, so the primary should continue without it.
    Leaving,
}

#[derive(Clone, Debug)]
pub(super) enum EngineRole {
    Primary(Box<Primary>),
    Secondary(Secondary),
}

#[derive(Clone, Debug)]
pub(super) struct Engine {
    pub run: u32,
    /// True once the engine has started.
    pub up: bool,
    pub role: EngineRole,
    /// True while the engine accepts the application's requests.
    pub accepts: bool,
    /// True if the engine responds to the application's requests with errors.
    pub fails_requests: bool,
    /// The number of the current replication session, or 0 if there is none.
    pub session: u32,
    pub sent: u32,
    pub expected: u32,
    /// The start of a hang that the daemon measures ([`super::Fault::EngineHangs`]).
    pub hung_since: Option<Ms>,
    silence: Duration,
    last_tick: Moment,
}

impl Engine {
    fn new(run: u32, role: EngineRole, now: Moment) -> Engine {
        let (silence, last_tick) = (Duration::ZERO, now);
        Engine {
            run,
            up: false,
            role,
            accepts: true,
            fails_requests: false,
            session: 0,
            sent: 0,
            expected: 1,
            hung_since: None,
            silence,
            last_tick,
        }
    }

    pub fn is_primary(&self) -> bool {
        matches!(self.role, EngineRole::Primary(_))
    }

    pub fn is_secondary(&self) -> bool {
        matches!(self.role, EngineRole::Secondary(_))
    }

    /// Returns false if the engine has finished or was fenced, so that no daemon may adopt it.
    pub fn is_active(&self) -> bool {
        self.is_secondary() || self.accepts && !self.fails_requests
    }

    pub fn is_in_sync(&self) -> bool {
        match &self.role {
            EngineRole::Primary(primary) => primary.is_in_sync(),
            EngineRole::Secondary(secondary) => self.session != 0 && secondary.in_sync,
        }
    }

    /// Returns true if the application is waiting for suspended replies.
    pub fn has_blocked_requests(&self) -> bool {
        matches!(
            &self.role,
            EngineRole::Primary(primary)
                if !self.fails_requests
                    && primary.pending.iter().any(|pending| !pending.acked_early)
        )
    }

    /// Returns the engine's status report.
    pub fn status_report(&self) -> EngineReport {
        let report = EngineReport {
            session: self.session != 0,
            in_sync: self.is_in_sync(),
            ..EngineReport::default()
        };
        match &self.role {
            EngineRole::Primary(primary) => primary.extend_status_report(EngineReport {
                primary: true,
                serving: self.up,
                ..report
            }),
            EngineRole::Secondary(secondary) => secondary.extend_status_report(report),
        }
    }

    fn open_session(&mut self, session: u32) {
        (self.session, self.sent, self.expected, self.silence) = (session, 0, 1, Duration::ZERO);
    }
}

impl World {
    pub(super) fn engine(&mut self, node: usize) -> Option<&mut Engine> {
        self.hosts[node].engine.as_mut()
    }

    pub(super) fn with_engine(&mut self, node: usize, change: impl FnOnce(&mut Engine)) {
        if let Some(engine) = self.engine(node) {
            change(engine);
        }
    }

    pub(super) fn has_session(&self, node: usize, session: u32) -> bool {
        node < 2
            && self.hosts[node]
                .engine
                .as_ref()
                .is_some_and(|engine| engine.session == session)
    }

    fn start_engine(&mut self, node: usize, role: EngineRole, after: u64) {
        let now = self.hosts[node].clock.local_time(self.now);
        self.remove_engine(node);
        self.pass_arbiter_to_engine(node);
        let host = &mut self.hosts[node];
        let run = host.next_run_id();
        host.engine_run = run;
        host.engine = Some(Engine::new(run, role, now));
        self.queue
            .push(self.now + after, SimEvent::EngineUp { node, run });
    }

    pub(super) fn start_secondary(&mut self, node: usize, preserves_conflicts: bool) {
        if self.has_failed_disk(node) {
            return self.fail_engine_start(node);
        }
        self.start_engine(
            node,
            EngineRole::Secondary(Secondary::new(preserves_conflicts)),
            5,
        );
    }

    pub(super) fn start_primary(&mut self, node: usize) {
        let delay = 10 + self.rng.random_below(40);
        self.start_engine(node, EngineRole::Primary(Box::default()), delay);
    }

    /// Sends the engine's status report to its daemon.
    pub(super) fn report_to_daemon(&mut self, node: usize) {
        let Some(report) = self.hosts[node].engine.as_ref().map(Engine::status_report) else {
            return;
        };
        self.send_to_daemon(node, Input::Engine(report));
    }

    pub(super) fn send_to_daemon(&mut self, node: usize, input: Input) {
        let (run, input) = (self.hosts[node].engine_run, Box::new(input));
        self.queue.push(
            self.now + LOCAL_LATENCY_MS,
            SimEvent::Report {
                node,
                from: Proc::Engine,
                run,
                input,
            },
        );
    }

    pub(super) fn handle_engine_started(&mut self, node: usize, run: u32) {
        let now = self.hosts[node].clock.local_time(self.now);
        let is_primary = |engine: &mut Engine| engine.run == run && engine.is_primary();
        if self.engine(node).is_some_and(is_primary) {
            self.mount_storage(node);
        }
        let Some(engine) = self.engine(node).filter(|engine| engine.run == run) else {
            return;
        };
        (engine.up, engine.last_tick) = (true, now);
        self.report_to_daemon(node);
        self.queue
            .push(self.now + 1, SimEvent::EngineTick { node, run });
    }

    /// Removes the engine, whatever ended it. The kernel closes its connection.
    pub(super) fn remove_engine(&mut self, node: usize) {
        let host = &mut self.hosts[node];
        // A hang ends with its process.
        if host
            .engine
            .as_ref()
            .is_some_and(|engine| engine.hung_since.is_some())
        {
            host.paused_until[Proc::Engine as usize] = 0;
        }
        if let Some(engine) = host.engine.take()
            && engine.session != 0
        {
            let network = self.first_working_network();
            self.send_packet(
                node,
                1 - node,
                network,
                Body::Closed {
                    session: engine.session,
                },
            );
        }
    }

    /// Kills the engine, as with `kill -9`.
    pub(super) fn kill_engine(&mut self, node: usize) {
        if self.hosts[node].engine.is_some() {
            self.remove_engine(node);
            self.send_to_daemon(
                node,
                Input::EngineExited(Some((Cause::Failed, "killed".into()))),
            );
        }
    }

    /// Closes a secondary's replication session. No further frames of that session are applied or
    /// acknowledged.
    pub(super) fn end_session(&mut self, node: usize) {
        let Some(engine) = self.engine(node) else {
            return;
        };
        let session = std::mem::take(&mut engine.session);
        if let EngineRole::Secondary(secondary) = &mut engine.role {
            secondary.in_sync = false;
        }
        if session != 0 {
            let network = self.first_working_network();
            self.send_packet(node, 1 - node, network, Body::Closed { session });
            self.report_to_daemon(node);
        }
    }

    pub(super) fn quiesce_engine(&mut self, node: usize) {
        let Some(engine) = self.engine(node) else {
            return;
        };
        if engine.is_secondary() {
            self.end_session(node);
            self.hosts[node].engine = None;
            self.flush_disk(node);
            self.update_identity(node, |identity| {
                identity.state = identity.state.mark_secondary_flushed()
            });
            self.reread_replica(node);
        } else {
            self.quiesce_primary(node);
        }
    }

    pub(super) fn send_frame(&mut self, node: usize, frame: Frame) {
        let network = self.first_working_network();
        let Some(engine) = self.engine(node) else {
            return;
        };
        if engine.session == 0 {
            return;
        }
        engine.sent += 1;
        let (session, number) = (engine.session, engine.sent);
        self.send_packet(
            node,
            1 - node,
            network,
            Body::Stream {
                session,
                number,
                frame,
            },
        );
    }

    pub(super) fn handle_engine_tick(&mut self, node: usize, run: u32) {
        let profile = self.config.policy.profile;
        let host = &mut self.hosts[node];
        let now = host.clock.local_time(self.now);
        let next = host.clock.to_sim_time(profile.heartbeat_interval);
        let Some(engine) = host.engine.as_mut().filter(|engine| engine.run == run) else {
            return;
        };
        let passed = now.saturating_sub(engine.last_tick);
        engine.last_tick = now;
        // Cap the elapsed time, so that a pause of this process does not count as silence of the
        // peer.
        engine.silence += passed.min(profile.heartbeat_interval * 2);
        let silent = engine.session != 0 && engine.silence >= profile.degrade;
        let primary_role = engine.is_primary();
        self.queue
            .push(self.now + next, SimEvent::EngineTick { node, run });
        if self.rng.one_in(64) {
            self.flush_disk(node);
        }
        match (primary_role, silent) {
            (true, true) => self.handle_secondary_loss(node, "silent"),
            (false, true) => self.end_session(node),
            _ => self.send_frame(node, Frame::Keepalive),
        }
        if primary_role {
            self.handle_primary_tick(node, now);
        }
    }

    pub(super) fn deliver_to_engine(&mut self, node: usize, packet: Packet) {
        let Some(packet) = self.intercept_frame_for_failed_disk(node, packet) else {
            return;
        };
        let host = &mut self.hosts[node];
        let Some(engine) = host.engine.as_mut().filter(|engine| engine.up) else {
            if let Body::Stream { session, .. } = packet.body {
                self.send_packet(node, packet.from, packet.network, Body::Closed { session });
            }
            return;
        };
        let run = engine.run;
        match packet.body {
            Body::Connect { session } => self.on_connect(node, session),
            Body::Accept { session } => self.handle_secondary_accepted_session(node, session),
            Body::Closed { session } if session == engine.session => match engine.is_primary() {
                true => self.handle_secondary_loss(node, "connection closed"),
                false => self.end_session(node),
            },
            Body::Stream {
                session, number, ..
            } if session == engine.session && number > engine.expected => {
                self.queue
                    .push(self.now + 3, SimEvent::Packet(Box::new(packet)));
            }
            Body::Stream {
                session,
                number,
                frame,
            } if session == engine.session && number == engine.expected => {
                engine.expected += 1;
                engine.silence = Duration::ZERO;
                match engine.is_primary() {
                    true => self.handle_frame_on_primary(node, frame),
                    false => self.handle_frame_on_secondary(node, frame),
                }
            }
            Body::Stream { session, .. } if session != engine.session => {
                self.send_packet(node, packet.from, packet.network, Body::Closed { session });
            }
            Body::ConsentResponse {
                run: to,
                next,
                response,
                ..
            } if to == run => {
                self.advance_engine_arbitration(node, ArbitrationEvent::Peer(next, response))
            }
            Body::WitnessReply { run: to, reply, .. } if to == run => {
                self.advance_engine_arbitration(node, ArbitrationEvent::Witness((*reply).clone()))
            }
            Body::Pong { run: to, .. } if to == run => {
                self.advance_engine_arbitration(node, ArbitrationEvent::Pong)
            }
            _ => {}
        }
    }

    /// Issues one write of the application.
    pub(super) fn issue_app_write(&mut self, node: usize, run: u32) {
        let fsync = self.config.durable || self.rng.one_in(3);
        let next =
            self.now + self.config.write_every / 2 + self.rng.random_below(self.config.write_every);
        let host = &mut self.hosts[node];
        if host.app.run != run
            || host.app.state != AppState::Running
            || self.config.policy.is_dataless
        {
            return;
        }
        self.queue.push(next, SimEvent::Write { node, run });
        self.write_operation(node, fsync);
    }

    /// Writes through the mount of `node`. Returns the operation, or `None` if the engine takes
    /// none now.
    pub(super) fn write_operation(&mut self, node: usize, fsync: bool) -> Option<u32> {
        let host = &mut self.hosts[node];
        let engine = host.engine.as_ref()?;
        let EngineRole::Primary(primary) = &engine.role else {
            return None;
        };
        if !engine.up
            || !engine.accepts
            || host.disk_fault.is_some()
            || primary.quiescing
            || primary.pending.len() >= 6
            || self.ops >= super::host::MAX_OPS
        {
            return None;
        }
        let op = self.ops;
        self.ops += 1;
        host.disk.data.applied |= 1 << op;
        if fsync {
            host.disk.data.stable |= 1 << op;
        }
        self.ledger.record_applied(node, op);
        self.submit_operation(node, op, fsync);
        Some(op)
    }

    /// Acknowledges an operation to the application.
    pub(super) fn acknowledge_to_app(&mut self, node: usize, op: u32, fsync: bool) {
        if fsync {
            self.require_durability_of_write_behind_ops(node, op);
        }
        let may_diverge = self.is_split_brain_permitted();
        let data = self.data_of_both_nodes();
        self.log.detail(self.now, node_name(node), || {
            format!("acknowledges {op}{}", if fsync { " (fsync)" } else { "" })
        });
        let broken = self
            .ledger
            .record_acknowledgement(node, op, fsync, data, may_diverge);
        self.report_violation(node, broken);
    }

    pub(super) fn engine_process_and_run_id(&self, node: usize) -> (Proc, u32) {
        (Proc::Engine, self.hosts[node].engine_run)
    }
}
