//! The simulated daemon of one node. It wraps the production controller with heartbeats, state
//! advertisement and arbitration, and applies the controller's effects to the simulated world.

use super::engine::{Engine, Primary};
use super::health::UnavailableReplica;
use super::host::{AppState, CrashPoint, Data};
use super::log::node_name;
use super::plan::TakeoverStep;
use super::queue::{Body, Packet, Proc, QUORUM_HOST, SimEvent};
use super::quorum_host::MODULE;
use super::world::World;
use cluster_core::controller::{Controller, Effect, Input, Promotion, Stored};
use cluster_core::failover::{AdvertisedState, Command, Event, Machine, Phase, Step};
use cluster_core::heartbeat::{PeerChange, PeerMonitor, Presence};
use cluster_core::hold::Hold;
use cluster_core::quorum::probe::WriteProbe;
use cluster_core::quorum::tiebreaker::ReplySeries;
use cluster_core::quorum::witness::{Reply, WitnessRequest};
use cluster_core::quorum::{
    ArbitrationEvent, ArbitrationMessage, ConsentRequest, ConsentResponse, LeadDecision,
    LeadRequest, QuorumKind, lease,
};
use cluster_core::replica::Identity;
use cluster_core::replica::{
    Candidate, DataState as State, Generation, LeaseHolder, Relation, Replica, RetainedWrites,
    Role, compare_generation_histories,
};
use cluster_core::{Moment, NodeId};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;
use uuid::Uuid;

#[derive(Clone, Debug)]
pub(super) struct Daemon {
    pub run: u32,
    epoch: u64,
    pub peer: PeerMonitor,
    pub controller: Controller,
    /// The disk state that the controller last received.
    stored: Stored,
    /// Set from a failed access to the replica until it has been read again.
    pub unavailable: Option<UnavailableReplica>,
    /// True if a primary engine has run since the replica was last read.
    pub may_be_stale: bool,
    arbitration: Option<LeadRequest>,
    /// The peer's pending request for consent to a new generation: the network it arrived on, the
    /// requesting process, that process's run ID, and the generation.
    pending_consent: Option<(usize, Proc, u32, Generation)>,
    quorum_queried_at: Moment,
    pub tiebreaker_replies: ReplySeries,
    pub address_probe_ends_at: Option<Moment>,
    probe: WriteProbe,
    has_failed_write: bool,
    advertised: Rc<AdvertisedState>,
    advertised_hold: Hold,
    /// The state and the hold that the peer last advertised.
    pub peer_hold: Option<(cluster_core::failover::State, Hold)>,
    /// The number of consecutive ticks in which both nodes had the virtual IPs,
    /// and this one was suspended.
    pub duplicate_ticks: u32,
    version: u64,
    /// The version of the advertised state that the peer has acknowledged.
    acked_version: u64,
    /// The peer's heartbeat epoch, which changes when its daemon restarts, and the version of the
    /// state that it last advertised.
    peer_version: (u64, u64),
    peer_epoch: u64,
    steady: bool,
    inputs: VecDeque<Input>,
    busy: bool,
}

impl Daemon {
    /// Returns true if the peer is reachable, or is deaf and does not count as lost.
    fn is_peer_alive(&self) -> bool {
        match self.peer.reachability() {
            Presence::Deaf => self.controller.inputs().presence == Presence::Reachable,
            presence => presence == Presence::Reachable,
        }
    }

    /// Returns true if the peer is reachable and its advertised state is from its current epoch,
    /// not from before a restart.
    fn has_current_peer_state(&self) -> bool {
        self.peer.reachability() == Presence::Reachable && self.peer_version.0 == self.peer_epoch
    }
}

impl World {
    pub(super) fn node_id(node: usize) -> NodeId {
        NodeId(node as u16 + 1)
    }

    pub(super) fn start_daemon(&mut self, node: usize) {
        if !self.hosts[node].up || self.hosts[node].daemon.is_some() {
            return;
        }
        self.load_arbiter(node);
        let mut policy = self.policy_of(node, Proc::Daemon);
        let host = &mut self.hosts[node];
        let run = host.next_run_id();
        let now = host.clock.local_time(self.now);
        // The heartbeat epoch comes from the simulator's count of process starts, not from the
        // node's disk, which may be rolled back. The peer would treat heartbeats with a reused
        // epoch as a replay.
        let epoch = u64::from(run);
        let boot = Uuid::from_u128(u128::from(host.boot) << 1 | node as u128);
        policy.failover = host.disk.failover;
        policy.promises_only_flushes = self.config.write_behind;
        policy.peer_fence_delay = Self::fence_delay(1 - node);
        let peer = PeerMonitor::new(
            Self::node_id(1 - node),
            self.net.networks as u8,
            policy.profile,
            epoch,
            boot,
            now,
        );
        let machine = Machine::with_transition_table(
            self.rows.clone(),
            Self::node_id(node),
            node_name(1 - node),
            policy,
            now,
        );
        let advertised = Rc::new(machine.advertised_state());
        let daemon = Daemon {
            run,
            epoch,
            peer,
            controller: Controller::new(
                machine,
                Self::node_id(node),
                Self::node_id(1 - node),
                epoch,
            ),
            stored: Stored::default(),
            unavailable: None,
            may_be_stale: false,
            arbitration: None,
            pending_consent: None,
            quorum_queried_at: now,
            tiebreaker_replies: ReplySeries::new(policy.profile.degrade),
            address_probe_ends_at: None,
            probe: WriteProbe::default(),
            has_failed_write: false,
            advertised,
            advertised_hold: host.disk.hold,
            peer_hold: None,
            duplicate_ticks: 0,
            version: 1,
            acked_version: 0,
            peer_version: (0, 0),
            peer_epoch: 0,
            steady: false,
            inputs: VecDeque::new(),
            busy: false,
        };
        host.daemon = Some(daemon);
        self.queue
            .push(self.now + 1, SimEvent::DaemonTick { node, run });
        self.log
            .info(self.now, node_name(node), || "the daemon starts".into());
        self.notify_controller_of_arbiter(node);
        self.read_replica_at_daemon_start(node);
        self.notify_controller_of_disk_state(node);
        self.report_damage(node);
        self.apply_hold(node);
        if self.hosts[node].disk.started {
            self.hosts[node].app.must_stay_stopped = false;
        } else {
            self.run_controller(node, Input::Event(Event::Command(Command::Stop)));
        }
        self.adopt_engine(node);
        let daemon = self.hosts[node].daemon.as_ref();
        let stopped = daemon.is_some_and(|daemon| {
            daemon.controller.failover_state_machine().phase() == Phase::Stopped
        });
        if stopped && self.hosts[node].disk.started {
            self.run_controller(node, Input::Event(Event::Command(Command::Start)));
        }
    }

    /// Adopts an engine and application that kept running without a daemon.
    fn adopt_engine(&mut self, node: usize) {
        let host = &mut self.hosts[node];
        // An engine that has finished, or that the previous daemon fenced, is terminated.
        let Some(engine) = host.engine.as_ref().filter(|engine| engine.is_active()) else {
            self.remove_engine(node);
            let host = &mut self.hosts[node];
            host.app.state = AppState::Down;
            host.app.run += 1;
            // Their lease is no longer renewed.
            host.addresses = false;
            return;
        };
        let (report, application) = (engine.status_report(), host.app.state == AppState::Running);
        self.run_controller(node, Input::FoundRunning(report, application));
        let daemon = self.hosts[node].daemon.as_ref();
        if daemon.is_some_and(|daemon| daemon.controller.should_hold_virtual_ips()) {
            self.add_addresses(node);
        }
    }

    pub(super) fn handle_daemon_tick(&mut self, node: usize, run: u32) {
        let profile = self.config.policy.profile;
        let host = &mut self.hosts[node];
        let Some(daemon) = host.daemon.as_mut().filter(|daemon| daemon.run == run) else {
            return;
        };
        let now = host.clock.local_time(self.now);
        let next = host.clock.to_sim_time(profile.heartbeat_interval);
        let (changes, _) = daemon.peer.tick(now);
        let steady = daemon.peer.is_peer_stably_reachable(now);
        let changed = std::mem::replace(&mut daemon.steady, steady) != steady;
        let hold = daemon.advertised_hold;
        let (needs_advertising, version, epoch, facts) = (
            daemon.acked_version < daemon.version,
            daemon.version,
            daemon.epoch,
            daemon.advertised.clone(),
        );
        for network in 0..self.net.networks {
            let heartbeat = self.hosts[node].daemon.as_mut().and_then(|daemon| {
                daemon
                    .peer
                    .build_next_heartbeat(Self::node_id(node), network as u8, version)
            });
            if let Some(heartbeat) = heartbeat {
                self.send_packet(node, 1 - node, network, Body::Heartbeat(heartbeat));
            }
            if needs_advertising {
                self.send_packet(
                    node,
                    1 - node,
                    network,
                    Body::Advertisement {
                        epoch,
                        version,
                        facts: facts.clone(),
                        hold,
                    },
                );
            }
        }
        self.queue
            .push(self.now + next, SimEvent::DaemonTick { node, run });
        self.apply_peer_changes(node, changes);
        if changed {
            self.run_controller(node, Input::Event(Event::Steady(steady)));
        }
        self.probe_witness(node, now);
        let armed = |daemon: &Daemon| {
            daemon
                .controller
                .failover_lease_state()
                .can_survive_either_node_failure()
                == Some(true)
        };
        let due = |daemon: &&Daemon| {
            armed(daemon)
                && now.saturating_sub(daemon.quorum_queried_at) >= profile.witness_poll_interval
        };
        if self.hosts[node].daemon.as_ref().filter(due).is_some() {
            self.query_quorum(node);
        }
        let is_peer_alive = self.hosts[node]
            .daemon
            .as_ref()
            .is_some_and(Daemon::is_peer_alive);
        self.advance_daemon_arbitration(
            node,
            if is_peer_alive {
                ArbitrationEvent::PeerHeartbeat
            } else {
                ArbitrationEvent::Tick
            },
        );
        self.exchange_announcements(node);
        if self.policy_of(node, Proc::Daemon).kind == QuorumKind::Tiebreaker {
            self.measure_connectivity(node, now);
            self.advance_address_probe(node, now);
        }
        self.run_controller(node, Input::Tick);
        self.follow_hold_of_peer(node);
        self.advance_restore(node);
        self.poll_unavailable_replica(node);
        self.report_damage(node);
        self.measure_health(node);
        self.advance_arbiter_change(node);
    }

    fn apply_peer_changes(&mut self, node: usize, changes: Vec<PeerChange>) {
        for change in changes {
            let Some(daemon) = &mut self.hosts[node].daemon else {
                return;
            };
            match change {
                PeerChange::Presence(Presence::Deaf) if self.defects.ignores_deaf_peer => {}
                PeerChange::Presence(presence)
                    if presence != Presence::Reachable || daemon.has_current_peer_state() =>
                {
                    self.run_controller(node, Input::Event(Event::Presence(presence)))
                }
                _ => {}
            }
        }
    }

    fn notify_controller_if_peer_reachable(&mut self, node: usize) {
        let Some(daemon) = &self.hosts[node].daemon else {
            return;
        };
        if daemon.has_current_peer_state()
            && daemon
                .controller
                .failover_state_machine()
                .peer_reachability()
                != Presence::Reachable
        {
            self.run_controller(node, Input::Event(Event::Presence(Presence::Reachable)));
        }
    }

    pub(super) fn deliver_to_daemon(&mut self, node: usize, packet: Packet) {
        let moment = self.hosts[node].clock.local_time(self.now);
        let Some(daemon) = &mut self.hosts[node].daemon else {
            return;
        };
        match packet.body {
            Body::Heartbeat(heartbeat) => {
                let changes = daemon.peer.handle_heartbeat(&heartbeat, moment);
                if heartbeat.epoch > daemon.peer_epoch {
                    // The peer's daemon has restarted and needs this node's state again.
                    // `PeerChange::Restarted` is not enough to detect that, because it occurs only
                    // if the previous daemon was reachable.
                    (daemon.peer_epoch, daemon.acked_version) = (heartbeat.epoch, 0);
                }
                self.apply_peer_changes(node, changes);
                self.notify_controller_if_peer_reachable(node);
            }
            Body::Advertisement {
                epoch,
                version,
                facts,
                hold,
            } => {
                if (epoch, version) > daemon.peer_version {
                    daemon.peer_version = (epoch, version);
                    daemon.peer_hold = Some((facts.state, hold));
                    self.run_controller(node, Input::Event(Event::Peer((*facts).clone())));
                }
                let Some(daemon) = &mut self.hosts[node].daemon else {
                    return;
                };
                let by = daemon.epoch;
                self.notify_controller_if_peer_reachable(node);
                self.send_packet(
                    node,
                    1 - node,
                    packet.network,
                    Body::AdvertisementAck { epoch, version, by },
                );
            }
            Body::AdvertisementAck { epoch, version, by }
                if epoch == daemon.epoch && by == daemon.peer_epoch =>
            {
                daemon.acked_version = daemon.acked_version.max(version);
            }
            Body::ConsentRequest {
                requester,
                run,
                request: consent_request,
            } => {
                daemon.pending_consent =
                    Some((packet.network, requester, run, consent_request.next));
                self.run_controller(node, Input::PeerRequest((*consent_request).clone()));
                self.with_daemon(node, |daemon| daemon.pending_consent = None);
            }
            Body::Resignation(generation) if daemon.peer.reachability().is_heard() => {
                self.run_controller(node, Input::Event(Event::PeerResigned(generation)))
            }
            Body::Lease { session, message } => {
                self.run_controller(node, Input::LeaseMessage(session, message))
            }
            Body::ConsentResponse {
                run,
                next,
                response,
                ..
            } if run == daemon.run => {
                self.advance_daemon_arbitration(node, ArbitrationEvent::Peer(next, response))
            }
            Body::WitnessReply { run, reply, .. } if run == daemon.run => {
                if matches!(*reply, Reply::Failed { .. }) {
                    return self.with_daemon(node, |daemon| daemon.has_failed_write = true);
                }
                self.advance_daemon_arbitration(node, ArbitrationEvent::Witness((*reply).clone()));
                self.on_quorum_response(node, lease::LeaseEvent::Witness((*reply).clone()));
            }
            Body::Pong { run, .. } if run == daemon.run => {
                daemon.tiebreaker_replies.record_reply(moment);
                self.advance_daemon_arbitration(node, ArbitrationEvent::Pong);
                self.on_quorum_response(node, lease::LeaseEvent::Pong);
            }
            _ => {}
        }
    }

    /// Changes the replica's metadata (`Identity`), if there is one. Returns false if the node lost
    /// power meanwhile, or if the disk has failed, which makes a running engine exit.
    pub(super) fn update_identity(
        &mut self,
        node: usize,
        change: impl FnOnce(&mut Identity),
    ) -> bool {
        self.update_or_create_replica_metadata(node, |identity| {
            identity.as_mut().map_or((), change)
        })
    }

    /// Like [`World::update_identity`], for changes that may create the replica's metadata.
    pub(super) fn update_or_create_replica_metadata(
        &mut self,
        node: usize,
        change: impl FnOnce(&mut Option<Identity>),
    ) -> bool {
        if self.has_failed_disk(node) {
            self.kill_engine(node);
            return false;
        }
        let host = &mut self.hosts[node];
        let (mut identity, current) = (host.disk.identity.clone(), host.disk.replica.current);
        let boot = host.boot_id();
        if let Some(loaded) = &mut identity {
            loaded.state = loaded.state_accounting_for_reboot(&boot);
        }
        change(&mut identity);
        let die = host.crash_point.take();
        if die != Some(CrashPoint::Before) {
            host.disk.identity = identity;
            host.refresh_replica_summary(self.config.durable);
            if let Some(daemon) = &mut host.daemon
                && let Some(known) = &mut daemon.unavailable
            {
                known.identity.clone_from(&host.disk.identity);
                (known.is_unreadable, daemon.may_be_stale) = (false, false);
            }
        }
        let replica = &host.disk.replica;
        if replica.current != current && replica.role == Role::Primary {
            self.check_data_on_entering_degraded_mode(node);
        }
        if let Some(die) = die {
            self.log.info(self.now, node_name(node), || {
                format!("loses power {die:?} recording")
            });
            self.power_off(node, true, false);
            return false;
        }
        self.log.detail(self.now, node_name(node), || {
            format!(
                "records {}",
                describe_replica(&self.hosts[node].disk.replica)
            )
        });
        true
    }

    pub(super) fn advance_daemon_arbitration(&mut self, node: usize, event: ArbitrationEvent) {
        let host = &mut self.hosts[node];
        let now = host.clock.local_time(self.now);
        let Some(daemon) = &mut host.daemon else {
            return;
        };
        let Some(request) = &mut daemon.arbitration else {
            return;
        };
        let is_refusal = matches!(event, ArbitrationEvent::Witness(Reply::Refused { .. }));
        if is_refusal && self.defects.ignores_witness_refusal {
            return;
        }
        let (send, decision) = request.handle_event(now, event);
        let (next, run) = (request.generation(), daemon.run);
        match decision {
            Some(LeadDecision::Granted { by, superseded }) => {
                daemon.arbitration = None;
                self.log.detail(self.now, node_name(node), || {
                    format!("is granted {} by {by:?}", abbreviate_generation(next))
                });
                self.check_grant_against_evidence(node, by);
                self.run_controller(node, Input::Granted(superseded));
            }
            Some(LeadDecision::Refused { reason, missing }) => {
                daemon.arbitration = None;
                self.run_controller(node, Input::Refused(reason.into(), missing));
            }
            Some(LeadDecision::AddressAnswered) => {
                daemon.arbitration = None;
                self.run_controller(node, Input::AddressAnswered);
            }
            None => self.send_arbitration_messages(node, Proc::Daemon, run, send),
        }
    }

    pub(super) fn send_arbitration_messages(
        &mut self,
        node: usize,
        requester: Proc,
        run: u32,
        send: Vec<ArbitrationMessage>,
    ) {
        for send in send {
            match send {
                ArbitrationMessage::Peer(consent_request) => self.send_on_all_networks(
                    node,
                    &Body::ConsentRequest {
                        requester,
                        run,
                        request: Rc::new(consent_request),
                    },
                ),
                ArbitrationMessage::Witness(request) => self.send_packet(
                    node,
                    QUORUM_HOST,
                    0,
                    Body::WitnessRequest {
                        requester,
                        run,
                        request: Rc::new(request),
                    },
                ),
                ArbitrationMessage::Ping => {
                    self.send_packet(node, QUORUM_HOST, 0, Body::Ping { requester, run })
                }
                ArbitrationMessage::ProbeAddresses => self.start_address_probe(node),
                ArbitrationMessage::Fence(query) => self.poll_fence(node, requester, query),
            }
        }
    }

    /// Passes `input` to the controller, applies its effects, and feeds back the resulting inputs
    /// until none remain.
    pub(super) fn run_controller(&mut self, node: usize, input: Input) {
        let Some(daemon) = &mut self.hosts[node].daemon else {
            return;
        };
        daemon.inputs.push_back(input);
        if std::mem::replace(&mut daemon.busy, true) {
            return;
        }
        let mut changed = false;
        loop {
            let host = &mut self.hosts[node];
            let now = host.clock.local_time(self.now);
            let Some(daemon) = &mut host.daemon else {
                return;
            };
            let Some(input) = daemon.inputs.pop_front() else {
                break;
            };
            let is_tick = matches!(input, Input::Tick);
            let effects = daemon.controller.apply_input(now, input);
            changed |= !is_tick || !effects.is_empty();
            effects
                .into_iter()
                .for_each(|effect| self.perform_effect(node, effect));
        }
        let Some(daemon) = &mut self.hosts[node].daemon else {
            return;
        };
        daemon.busy = false;
        if changed {
            self.advertise_state(node);
        }
    }

    fn read_stored_state(&self, node: usize) -> Stored {
        if let Some(stored) = self.stored_state_if_unavailable(node) {
            return stored;
        }
        let disk = &self.hosts[node].disk;
        let session = disk
            .replica
            .current
            .map(|generation| (generation, u64::from(disk.session)));
        Stored {
            exists: disk.identity.is_some(),
            replica: Replica {
                checkpoint: disk
                    .replica
                    .checkpoint
                    .filter(|_| !self.defects.ignores_checkpoints),
                retained_writes: if self.defects.overstates_retained_writes {
                    Some(RetainedWrites::Promised)
                } else {
                    disk.replica.retained_writes
                },
                ..disk.replica.clone()
            },
            session,
            unavailable: None,
        }
    }

    /// Passes the disk state to the controller if it has changed.
    pub(super) fn notify_controller_of_disk_state(&mut self, node: usize) {
        let stored = self.read_stored_state(node);
        let Some(daemon) = self.hosts[node]
            .daemon
            .as_mut()
            .filter(|daemon| daemon.stored != stored)
        else {
            return;
        };
        daemon.stored = stored.clone();
        self.run_controller(node, Input::Stored(stored));
    }

    fn log_step(&mut self, node: usize, step: &Step) {
        self.log.info(self.now, node_name(node), || {
            let phase = if step.from == step.to {
                format!("{:?}", step.to)
            } else {
                format!("{:?} → {:?}", step.from, step.to)
            };
            format!(
                "{:<6} {}  [{phase}, {}]",
                step.state, step.reason, step.reason_code
            )
        });
    }

    pub(super) fn advertise_state(&mut self, node: usize) {
        let hold = self.hosts[node].disk.hold;
        let Some(daemon) = &mut self.hosts[node].daemon else {
            return;
        };
        let facts = daemon
            .controller
            .failover_state_machine()
            .advertised_state();
        if facts == *daemon.advertised && hold == daemon.advertised_hold {
            return;
        }
        (daemon.advertised, daemon.advertised_hold) = (Rc::new(facts), hold);
        daemon.version += 1;
        let body = Body::Advertisement {
            epoch: daemon.epoch,
            version: daemon.version,
            facts: daemon.advertised.clone(),
            hold,
        };
        self.send_on_all_networks(node, &body);
    }

    fn perform_effect(&mut self, node: usize, effect: Effect) {
        if !self.hosts[node].up {
            return;
        }
        match effect {
            Effect::PublishTransition(step, _) => self.log_step(node, &step),
            Effect::StartSecondary(keeping) => self.start_secondary(node, keeping),
            Effect::Promote(promotion) => self.promote(node, promotion),
            Effect::RequestEngineExit => self.send_shutdown_notice(node),
            Effect::StopEngine => {
                self.remove_engine(node);
                self.reread_replica(node);
            }
            Effect::AbandonEngine(_) => self.abandon_engine(node),
            Effect::Quiesce => self.quiesce_engine(node),
            Effect::KillEngine => self.kill_engine(node),
            Effect::FenceEngine => self.with_engine(node, |engine| {
                (engine.accepts, engine.fails_requests) = (false, true)
            }),
            Effect::ConnectNow => self
                .primary(node)
                .into_iter()
                .for_each(|primary| primary.connected_at = None),
            // The probe ends at once, so a failback can still begin just after a disk has hung.
            Effect::ProbeSecondary => {
                self.run_controller(node, Input::Event(Event::SecondaryProbed))
            }
            Effect::RequestPromotion(party) => self.begin_arbitration(node, party),
            Effect::CancelPromotionRequest => {
                self.with_daemon(node, |daemon| daemon.arbitration = None)
            }
            Effect::RecordConsent(next, response) => {
                if self.record_consent_to_peer_generation(node, next) {
                    self.notify_controller_of_disk_state(node);
                    self.run_controller(node, Input::ConsentRecorded(response));
                }
            }
            Effect::Respond(response) => self.send_consent_response(node, response),
            Effect::Record(change) if self.has_failed_disk(node) => {
                self.record_despite_failed_disk(node, &change);
            }
            Effect::Record(change) => {
                self.update_identity(node, |identity| change.apply(identity));
            }
            Effect::MoveLease(holder, session, then) => {
                let forgets = self.defects.secondary_forgets_lease && holder == LeaseHolder::Peer;
                if self.has_failed_disk(node)
                    || self.read_stored_state(node).session != Some(session)
                {
                    return self.run_controller(node, Input::LeaseMoveFailed(session));
                }
                if forgets || self.update_identity(node, |identity| identity.lease_holder = holder)
                {
                    self.notify_controller_of_disk_state(node);
                    then.into_iter()
                        .for_each(|effect| self.perform_effect(node, effect));
                }
            }
            Effect::OverrideWitness(generation) => self.apply_accept_override(node, generation),
            Effect::SendLeaseMessage(session, message) => {
                self.send_on_all_networks(node, &Body::Lease { session, message })
            }
            Effect::AnnounceResignation(_) if self.defects.never_announces_resignation => {}
            Effect::AnnounceResignation(generation) => {
                self.check_resignation(node, generation);
                self.send_on_all_networks(node, &Body::Resignation(generation))
            }
            Effect::QueryQuorum => self.query_quorum(node),
            Effect::SendToWitness(request) => self.query_witness(node, request),
            Effect::RestoreAddresses(_) if self.defects.never_restores_addresses => {}
            Effect::AddAddresses(_) | Effect::RestoreAddresses(_) => self.add_addresses(node),
            Effect::WithdrawAddresses {
                keeps_connections: true,
                ..
            } if self.defects.awaits_announcement => {}
            Effect::RemoveAddresses(_) | Effect::WithdrawAddresses { .. } => {
                self.hosts[node].addresses = false
            }
            Effect::StartApplication(_) => self.start_app(node),
            Effect::LeaveApplicationToOperator => {}
            Effect::StopApplication(_) => self.stop_app(node, false),
            Effect::ForceStopApplication(_) | Effect::KillApplication(_) => {
                self.stop_app(node, true)
            }
        }
        self.notify_controller_of_disk_state(node);
    }

    fn query_witness(&mut self, node: usize, request: WitnessRequest) {
        let Some(run) = self.hosts[node].daemon.as_ref().map(|daemon| daemon.run) else {
            return;
        };
        self.send_packet(
            node,
            QUORUM_HOST,
            0,
            Body::WitnessRequest {
                requester: Proc::Daemon,
                run,
                request: Rc::new(request),
            },
        );
    }

    /// Probes the witness if that is due. A probe waits until the witness is reachable.
    fn probe_witness(&mut self, node: usize, now: Moment) {
        let may_probe = self.is_witness_reachable(node) && !self.defects.ignores_failed_writes;
        let Some(daemon) = &mut self.hosts[node].daemon else {
            return;
        };
        if may_probe && (std::mem::take(&mut daemon.has_failed_write) || daemon.probe.is_due(now)) {
            daemon
                .probe
                .record(now, self.now >= self.quorum_host.read_only_until);
        }
        let is_writable = !daemon.probe.is_failing();
        if is_writable
            != daemon
                .controller
                .failover_lease_state()
                .is_quorum_writable()
        {
            self.run_controller(node, Input::QuorumWritable(is_writable));
        }
    }

    pub(super) fn query_quorum(&mut self, node: usize) {
        let now = self.hosts[node].clock.local_time(self.now);
        let Some(daemon) = &mut self.hosts[node].daemon else {
            return;
        };
        daemon.quorum_queried_at = now;
        let run = daemon.run;
        match self.policy_of(node, Proc::Daemon).kind {
            QuorumKind::None | QuorumKind::Operator => {}
            QuorumKind::Witness => self.query_witness(node, WitnessRequest::Query),
            QuorumKind::Tiebreaker => self.send_packet(
                node,
                QUORUM_HOST,
                0,
                Body::Ping {
                    requester: Proc::Daemon,
                    run,
                },
            ),
        }
    }

    /// Passes a response of the quorum to the controller. The response's age is measured from when
    /// the query was sent.
    fn on_quorum_response(&mut self, node: usize, event: lease::LeaseEvent) {
        let now = self.hosts[node].clock.local_time(self.now);
        let Some(daemon) = &self.hosts[node].daemon else {
            return;
        };
        let known = !matches!(
            event,
            lease::LeaseEvent::Witness(Reply::Granted { .. } | Reply::Refused { .. })
        );
        let age = if known {
            now.saturating_sub(daemon.quorum_queried_at)
        } else {
            Duration::ZERO
        };
        self.run_controller(node, Input::Quorum(event, age));
    }

    pub(super) fn with_daemon(&mut self, node: usize, change: impl FnOnce(&mut Daemon)) {
        if let Some(daemon) = &mut self.hosts[node].daemon {
            change(daemon);
        }
    }

    fn begin_arbitration(&mut self, node: usize, mut from: Candidate) {
        if self.has_failed_disk(node) {
            return self.mark_replica_unavailable(node);
        }
        let fresh = self.random_uuid();
        let mut next = fresh;
        if !self.update_identity(node, |identity| {
            next = identity.record_pending_generation_request(fresh)
        }) {
            return;
        }
        self.hosts[node].evidence = self.collect_evidence_of_newer_data(node);
        let host = &self.hosts[node];
        let now = host.clock.local_time(self.now);
        let mut policy = self.policy_of(node, Proc::Daemon);
        policy.promises_only_flushes = self.config.write_behind;
        let Some(controller) = host.daemon.as_ref().map(|daemon| &daemon.controller) else {
            return;
        };
        let replica = host.disk.replica.clone();
        let replica = controller.inputs().account_for_disk_faults(replica);
        from.replica = policy.adjust_for_arbitration(replica);
        if self.defects.overstates_retained_writes {
            from.replica.retained_writes = Some(RetainedWrites::Promised);
        }
        let loss = controller.describe_peer_loss(now);
        let consent_request = ConsentRequest { from, next };
        let request = LeadRequest::new(policy.kind, policy.profile, consent_request, now, loss)
            .with_arbiter_suspended(!controller.may_use_arbiter());
        let request = self.add_fencing_to_request(node, Proc::Daemon, request, loss.since_contact);
        self.with_daemon(node, |daemon| {
            daemon.arbitration = Some(request);
            daemon.address_probe_ends_at = None;
        });
        self.notify_controller_of_disk_state(node);
        self.advance_daemon_arbitration(node, ArbitrationEvent::Tick);
    }

    /// Records this node's consent to the peer's new generation. The engine must close its session
    /// first, so a paused engine prevents the consent.
    fn record_consent_to_peer_generation(&mut self, node: usize, next: Generation) -> bool {
        let host = &self.hosts[node];
        let follows = host.engine.as_ref().is_some_and(Engine::is_secondary);
        // Do not consent while this node's engine is serving, because it would have to be fenced
        // first. Do not consent either if this node has begun a new generation since the controller
        // decided to consent.
        let serves = host
            .engine
            .as_ref()
            .is_some_and(|engine| engine.is_primary() && !engine.fails_requests);
        let known = host
            .daemon
            .as_ref()
            .and_then(|daemon| daemon.stored.replica.current);
        if follows && self.now < host.paused_until[1]
            || serves
            || host.disk.replica.current != known
        {
            return false;
        }
        let Some(daemon) = &host.daemon else {
            return false;
        };
        let from = known.unwrap_or_default();
        let change = daemon.controller.build_consent_change(next, from);
        if self.has_failed_disk(node) {
            return self.record_despite_failed_disk(node, &change);
        }
        let identity = host.disk.identity.as_ref();
        if identity.is_some_and(|identity| !change.applies_to(identity)) {
            return false;
        }
        if !self.defects.consent_unrecorded
            && !self.update_identity(node, |identity| change.apply(identity))
        {
            return false;
        }
        if follows {
            self.end_session(node);
        }
        self.primary(node)
            .into_iter()
            .for_each(Primary::abandon_arbitration);
        true
    }

    fn send_consent_response(&mut self, node: usize, response: ConsentResponse) {
        let Some((network, requester, run, next)) = self.hosts[node]
            .daemon
            .as_mut()
            .and_then(|daemon| daemon.pending_consent.take())
        else {
            return;
        };
        self.log.detail(self.now, node_name(node), || {
            format!(
                "responds about {}: {response:?}",
                abbreviate_generation(next)
            )
        });
        self.send_packet(
            node,
            1 - node,
            network,
            Body::ConsentResponse {
                requester,
                run,
                next,
                response,
            },
        );
    }

    /// Records the generation, then starts the engine.
    fn promote(&mut self, node: usize, promotion: Promotion) {
        let next = promotion.generation.unwrap_or_else(|| self.random_uuid());
        if promotion.accepted {
            self.apply_accept_override(node, next);
        }
        self.with_daemon(node, |daemon| daemon.may_be_stale = true);
        if self.has_failed_disk(node) || self.take_step_failure(node, TakeoverStep::Start) {
            return self.fail_engine_start(node);
        }
        let boot = self.hosts[node].boot_id();
        let is_revocable = promotion.is_revocable && !self.defects.never_gives_back;
        let recorded = self.update_or_create_replica_metadata(node, |identity| {
            let identity = identity.get_or_insert_with(|| Identity {
                current: next,
                ..Identity::for_new_replica_set("simulated")
            });
            if is_revocable {
                identity.begin_takeover(next, &promotion.superseded, boot);
            } else {
                identity.begin_generation(next, &promotion.superseded, boot);
            }
            if promotion.accepted {
                identity.mark_force_promoted();
            }
        });
        if recorded {
            self.start_primary(node);
        }
    }

    /// Applies an `--accept` override: data that is missing here is given up, and the witness is
    /// updated if it is reachable.
    fn apply_accept_override(&mut self, node: usize, next: Generation) {
        self.ledger
            .record_accepted_data_loss(node, self.hosts[node].disk.data.applied);
        self.accepted = true;
        if self.is_witness_reachable(node) {
            let version = match self
                .quorum_host
                .witness
                .handle_request(MODULE, &WitnessRequest::Query)
                .0
            {
                Reply::Known { record, .. } => record.map_or(0, |record| record.version),
                _ => 0,
            };
            self.quorum_host.witness.handle_request(
                MODULE,
                &WitnessRequest::Force {
                    version,
                    by: Self::node_id(node),
                    next,
                },
            );
        }
    }

    /// Returns both nodes' data as sets of operations.
    pub(super) fn data_of_both_nodes(&self) -> [Data; 2] {
        [self.hosts[0].disk.data, self.hosts[1].disk.data]
    }

    pub(super) fn history_relation_and_data_state(&self, node: usize) -> (Relation, State) {
        let (mine, theirs) = (
            &self.hosts[node].disk.replica,
            &self.hosts[1 - node].disk.replica,
        );
        (compare_generation_histories(mine, theirs), mine.data)
    }
}

/// Abbreviates a generation to its first digits for log lines.
pub(super) fn abbreviate_generation(generation: Generation) -> String {
    generation.simple().to_string()[..6].to_owned()
}

fn describe_replica(replica: &Replica) -> String {
    let current = replica.current.map_or("none".into(), abbreviate_generation);
    let intent = replica.intent.map_or(String::new(), |intent| {
        format!(", intent {}", abbreviate_generation(intent))
    });
    let flags = [
        (replica.alone, "alone"),
        (replica.unexposed_since.is_some(), "unexposed"),
        (replica.clean, "clean"),
        (!replica.has_all_acked_writes, "may lack acked writes"),
        (replica.rebooted, "rebooted"),
    ];
    let flags: Vec<&str> = flags
        .iter()
        .filter(|(is, _)| *is)
        .map(|(_, word)| *word)
        .collect();
    format!(
        "{current} {:?} {:?}, lease {:?}{intent} {}",
        replica.data,
        replica.role,
        replica.lease_holder,
        flags.join(" ")
    )
}
