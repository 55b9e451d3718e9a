//! The simulated world: two nodes and a quorum host in simulated time. A random seed and a fault
//! plan fully determine a simulation run.

use super::defects::Defects;
use super::hold::Restores;
use super::host::{AppState, Host, MAX_OPS, Ops};
use super::ledger::{Ledger, Rule};
use super::log::{Log, Verbosity, node_name};
use super::net::Net;
use super::plan::{Config, Fault};
use super::queue::{Ms, Proc, Queue, SimEvent};
use super::quorum_host::QuorumHost;
use crate::rng::Rng;
use cluster_core::controller::Input;
use cluster_core::failover::{Command, Event, Row};
use cluster_core::quorum::QuorumKind;
use cluster_core::quorum::witness::Witness;
use std::sync::Arc;
use uuid::Uuid;

/// A violation of a guarantee.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The guarantee that was violated.
    pub rule: Rule,
    /// The simulated time of the violation, in milliseconds.
    pub at: Ms,
    /// A description of the violation.
    pub text: String,
}

#[derive(Clone, Debug)]
pub(super) struct World {
    pub now: Ms,
    pub queue: Queue,
    pub rng: Rng,
    pub config: Config,
    pub rows: Arc<[Row]>,
    pub defects: Defects,
    pub hosts: [Host; 2],
    pub quorum_host: QuorumHost,
    pub net: Net,
    pub ledger: Ledger,
    pub log: Log,
    pub faults: Vec<(Ms, Fault)>,
    pub sessions: u32,
    pub ops: u32,
    pub restores: Restores,
    /// The time until which a host outside the cluster announces the virtual IPs.
    pub address_conflict_until: Ms,
    /// True if an operator has accepted a data loss.
    pub accepted: bool,
    pub failure: Option<Failure>,
    /// The last time at which a machine or link was faulty.
    pub last_fault_at: Ms,
    /// The last time at which both nodes reached the tiebreaker and nothing of each other, unless
    /// the pair has been in sync since.
    pub blind_partition_at: Option<Ms>,
}

/// The time that the operating system takes to boot.
const BOOT_TIME: Ms = 80;
/// The delay before the service manager restarts a crashed daemon.
const RESPAWN_DELAY: Ms = 120;

impl World {
    pub fn new(config: Config, defects: Defects, seed: u64) -> World {
        let mut rng = Rng::new(seed);
        let incarnation = Uuid::from_u128(u128::from(rng.next_u64()));
        World {
            now: 0,
            queue: Queue::default(),
            rng,
            net: Net::new(config.networks),
            config,
            rows: defects.build_failover_table(),
            defects,
            hosts: [Host::new(1_000_000), Host::new(77_000_000)],
            quorum_host: QuorumHost {
                up: true,
                paused_until: 0,
                read_only_until: 0,
                witness: Witness::without_records(incarnation),
            },
            ledger: Ledger::default(),
            log: Log::default(),
            faults: Vec::new(),
            sessions: 0,
            ops: 0,
            restores: Restores::default(),
            address_conflict_until: 0,
            accepted: false,
            failure: None,
            last_fault_at: 0,
            blind_partition_at: None,
        }
    }

    pub fn random_uuid(&mut self) -> Uuid {
        Uuid::from_u128(u128::from(self.rng.next_u64()) << 64 | u128::from(self.rng.next_u64()))
    }

    pub fn set_verbosity(&mut self, verbosity: Verbosity) {
        self.log.verbosity = verbosity;
    }

    /// Processes events up to time `until`, or until a guarantee is violated.
    pub fn run_until(&mut self, until: Ms) {
        while self.failure.is_none()
            && let Some((at, event)) = self.queue.pop_due(until)
        {
            self.now = at;
            self.dispatch_event(event);
            if self.config.policy.kind == QuorumKind::Tiebreaker {
                self.track_blind_partition();
            }
        }
        self.now = self.now.max(until);
    }

    fn dispatch_event(&mut self, event: SimEvent) {
        if let Some((node, process)) = target_process_of_event(&event)
            && self.now < self.hosts[node].paused_until[process]
        {
            return self
                .queue
                .push(self.hosts[node].paused_until[process], event);
        }
        match event {
            SimEvent::Packet(packet) => self.deliver_packet(packet),
            SimEvent::DaemonTick { node, run } => self.handle_daemon_tick(node, run),
            SimEvent::Report {
                node,
                from,
                run,
                input,
            } => self.deliver_process_report(node, from, run, *input),
            SimEvent::EngineTick { node, run } => self.handle_engine_tick(node, run),
            SimEvent::EngineUp { node, run } => self.handle_engine_started(node, run),
            SimEvent::Write { node, run } => self.issue_app_write(node, run),
            SimEvent::AppStarted { node, run } => self.handle_app_started(node, run),
            SimEvent::AppStopped { node, run } => self.handle_app_stopped(node, run),
            SimEvent::Boot { node } => self.boot_node(node),
            SimEvent::DaemonStart { node, boot } => {
                if self.hosts[node].boot == boot {
                    self.start_daemon(node);
                }
            }
            SimEvent::PowerSwitch { node } => self.power_cycle_node(node),
            SimEvent::AgentExits {
                node,
                boot,
                started,
                succeeds,
            } => self.handle_fence_agent_exit(node, boot, started, succeeds),
            SimEvent::QuorumHostUp => {
                self.log.info(self.now, "witness", || "is up again".into());
                self.quorum_host.up = true;
            }
            SimEvent::DiskReturns { node } => self.restore_disk_if_due(node),
            SimEvent::RestoreLinks { change } => self.restore_links(change),
            SimEvent::Flap {
                change,
                remaining,
                mask,
                period,
            } => self.flap_links(change, remaining, mask, period),
            SimEvent::EndPacketFaults { change } => self.end_packet_faults(change),
            SimEvent::Operator { node, command } => self.issue_command(node, command),
            SimEvent::Check { node, on_failure } => match on_failure {
                Some(on_failure) => self.run_controller(
                    node,
                    Input::Event(Event::CheckFailed("sql".into(), on_failure)),
                ),
                None => self.run_controller(node, Input::Event(Event::ChecksPassed)),
            },
            SimEvent::Fault { index } => self.inject_fault(index),
        }
    }

    fn deliver_process_report(&mut self, node: usize, from: Proc, run: u32, input: Input) {
        let host = &self.hosts[node];
        let current = match from {
            Proc::App => host.app.run,
            _ => host.engine_run,
        };
        // Ignore reports from a previous run of the process.
        if current == run {
            if matches!(input, Input::EngineExited(_)) {
                self.reread_replica(node);
            }
            self.notify_controller_of_disk_state(node);
            self.run_controller(node, input);
        }
    }

    /// Issues an operator command. It has no effect if the node's daemon is not running.
    pub fn issue_command(&mut self, node: usize, command: Command) {
        let host = &mut self.hosts[node];
        if host.daemon.is_none() {
            return;
        }
        match command {
            Command::Start => host.disk.started = true,
            Command::Stop | Command::StopAll => host.disk.started = false,
            Command::Failover(on) => host.disk.failover = on,
            _ => {}
        }
        self.log.info(self.now, "operator", || {
            format!("{command:?} on {}", node_name(node))
        });
        self.run_controller(node, Input::Event(Event::Command(command)));
        if let Some(refusal) = self.hosts[node]
            .daemon
            .as_mut()
            .and_then(|daemon| daemon.controller.take_refusal())
        {
            self.log.info(self.now, node_name(node), || {
                format!("refuses the command: {}", refusal.reason)
            });
            return;
        }
        let app = &mut self.hosts[node].app;
        match command {
            Command::Start | Command::Promote(_) => app.must_stay_stopped = false,
            Command::Stop | Command::StopAll => app.must_stay_stopped = true,
            _ => {}
        }
    }

    pub fn boot_node(&mut self, node: usize) {
        let host = &mut self.hosts[node];
        if host.up {
            return;
        }
        host.up = true;
        host.boot += 1;
        host.refresh_replica_summary(self.config.durable);
        let boot = host.boot;
        self.log.info(self.now, node_name(node), || "boots".into());
        self.queue
            .push(self.now + BOOT_TIME, SimEvent::DaemonStart { node, boot });
    }

    /// Kills all processes of the node at once. With `loses_unflushed`, a random part of the
    /// unflushed data is lost. With `roll_back`, the disk reverts to its snapshot.
    pub fn power_off(&mut self, node: usize, loses_unflushed: bool, roll_back: bool) {
        let survivors = Ops::from(self.rng.next_u64()) << 64 | Ops::from(self.rng.next_u64());
        let host = &mut self.hosts[node];
        if !host.up {
            return;
        }
        host.up = false;
        (host.daemon, host.engine) = (None, None);
        host.app.state = AppState::Down;
        // Reports that were waiting for a paused daemon must not reach the next boot.
        host.app.run = host.next_run_id();
        host.engine_run = host.next_run_id();
        host.paused_until = [0; 3];
        (host.addresses, host.claimed_at) = (false, None);
        host.fence = None;
        let data = &mut host.disk.data;
        if loses_unflushed {
            data.applied = data.stable | data.applied & survivors;
        }
        data.flush();
        // A node cannot know whether anything was lost, so operations that were not fsynced no
        // longer count as safely stored on it, even if they survived.
        let surviving = data.applied;
        self.ledger.record_power_cut(node, surviving);
        if roll_back && let Some((identity, session, data)) = self.hosts[node].snapshot.clone() {
            let host = &mut self.hosts[node];
            host.rolled_back = true;
            (host.disk.identity, host.disk.session, host.disk.data) = (identity, session, data);
            host.refresh_replica_summary(self.config.durable);
            self.ledger.record_disk_rollback(node, data.applied);
        }
        self.last_fault_at = self.now;
    }

    pub fn kill_daemon(&mut self, node: usize, respawn: bool) {
        let host = &mut self.hosts[node];
        if host.daemon.take().is_some() && respawn {
            let boot = host.boot;
            self.queue.push(
                self.now + RESPAWN_DELAY,
                SimEvent::DaemonStart { node, boot },
            );
        }
        self.last_fault_at = self.now;
    }

    /// Records that the node's engine has started a new generation to continue without its peer,
    /// and checks its data.
    pub fn check_data_on_entering_degraded_mode(&mut self, node: usize) {
        self.record_arbiter_of_generation(node);
        let may_diverge = self.is_split_brain_permitted();
        self.log.detail(self.now, node_name(node), || {
            "starts a new generation".into()
        });
        if self.config.policy.is_dataless {
            let peer = &self.hosts[1 - node].disk.replica;
            let has_rival = peer.lease_holder == cluster_core::replica::LeaseHolder::Here;
            if has_rival && !may_diverge && !self.accepted {
                self.record_failure(Rule::SplitBrain, "both nodes may serve alone".into());
            }
            return;
        }
        let applied_ops = self.hosts[node].disk.data.applied;
        let peer = &self.hosts[1 - node];
        let newer = peer.disk.replica.data == cluster_core::replica::DataState::Uptodate
            && peer.disk.started
            && !peer.disk.replica.rebooted;
        let alone = peer.daemon.is_none() || !newer || !self.net.is_connected();
        // A rollback for which evidence exists has already failed `check_grant_against_evidence`.
        if std::mem::take(&mut self.hosts[node].rolled_back) && alone {
            self.ledger
                .allow_loss_from_undetected_rollback(node, applied_ops);
        }
        let violation = self
            .ledger
            .record_continuing_without_peer(node, applied_ops, may_diverge);
        self.report_violation(node, violation);
    }

    /// Returns true if a split brain is permitted now: the administrator has chosen an arbiter that
    /// cannot prevent it, and the nodes are or recently were unable to communicate.
    pub fn is_split_brain_permitted(&self) -> bool {
        let is_protected =
            self.config.policy.arbitrates_by_fencing || self.is_protected_by_new_arbiter();
        if is_protected && !self.accepted {
            return false;
        }
        if self.config.has_no_record_but_must_not_split() && !is_protected {
            return self.blind_partition_at.is_some();
        }
        let grace = self.config.policy.profile.promote.as_millis() as Ms * 10;
        let alive = |host: &Host| {
            host.up
                && host.daemon.is_some()
                && host.disk_fault.is_none()
                && host.paused_until.iter().all(|&until| until <= self.now)
        };
        let is_healthy = self.net.is_connected()
            && self.net.loss == 0
            && self.net.max_delay == 0
            && self.hosts.iter().all(alive);
        !self
            .config
            .policy
            .kind
            .remembers_which_node_may_be_primary()
            && (!is_healthy || self.now.saturating_sub(self.last_fault_at) < grace)
    }

    pub fn report_violation(&mut self, node: usize, violation: Option<(Rule, Ops)>) {
        if let Some((rule, ops)) = violation {
            let list: Vec<String> = (0..MAX_OPS)
                .filter(|&op| ops >> op & 1 == 1)
                .map(|op| op.to_string())
                .collect();
            let event = match rule {
                Rule::SplitBrain => {
                    "acknowledges writes in a history that lacks acknowledged operations"
                }
                Rule::Stale => "starts serving without acknowledged operations",
                Rule::Inconsistent => "starts serving an inconsistent copy; missing",
                Rule::NoConflictCopy => "discards acknowledged operations without a conflict copy",
                Rule::NotEqual => "is in sync but lacks acknowledged operations",
                _ => "has lost acknowledged operations",
            };
            self.record_failure(
                rule,
                format!("{} {event}: {}", node_name(node), list.join(" ")),
            );
        }
    }

    pub fn record_failure(&mut self, rule: Rule, text: String) {
        if self.failure.is_none() {
            self.log.info(self.now, "CHECKER", || text.clone());
            self.failure = Some(Failure {
                rule,
                at: self.now,
                text,
            });
        }
    }
}

fn target_process_of_event(event: &SimEvent) -> Option<(usize, usize)> {
    match *event {
        SimEvent::DaemonTick { node, .. }
        | SimEvent::Report { node, .. }
        | SimEvent::Operator { node, .. }
        | SimEvent::Check { node, .. } => Some((node, 0)),
        SimEvent::EngineTick { node, .. } | SimEvent::EngineUp { node, .. } => Some((node, 1)),
        SimEvent::Write { node, .. }
        | SimEvent::AppStarted { node, .. }
        | SimEvent::AppStopped { node, .. } => Some((node, 2)),
        _ => None,
    }
}
