//! The thread of one mirror module. It feeds events to the controller and performs the resulting
//! effects.
//!
//! The thread owns all state in this module. It blocks only on steps that must complete before
//! anything else may happen (closing a session, writing a record, removing an address), and only up
//! to the timeouts below.
//!
//! - `messages` handles incoming messages.
//! - `effects` performs the controller's effects.
//! - `engine` manages the engine processes.
//! - `evidence` tracks the measurements on which an OK status depends.
//! - `data` reads and updates the replica's state, and stops processes that block an unmount.
//! - `arbiter_change` suspends the arbiter while the peer may use another one.
//! - `changed_disks` names the directories whose disk was replaced or restored.
//! - `disk_worker` limits the wait for a hung disk.
//! - `deferred` records that the replica is outdated when its own disks have failed.
//! - `lease` describes the virtual IPs that the engine renews.
//! - `maintenance` follows the maintenance of the module and of the node.
//! - `mount_check` decides when the mount table is read again.
//! - `mount_problems` finds unreplicated mounts and stale loop devices.
//! - `pause` detects pauses after which the role must be confirmed.
//! - `protection` keeps the directories read-only while no engine is running.
//! - `scratch` lets package scripts write to a disposable layer over the replica.
//! - `scripted` handles addresses that are moved by scripts.
//! - `secondary_probe` delays a switchover until the disks of the secondary have been probed.
//! - `stale` handles application instances that predate the mount.
//! - `state_probe` detects that the state directory hangs together with a replicated disk.
//! - `stray` removes virtual IPs that belong on the peer.
//! - `takeover` records the obstacles to running the application on either node.
//! - `verification` compares the copies periodically, and remembers the results and disk errors.
//! - `volumes` stops the processes that use a block volume.
//! - `withdrawal` gives up the virtual IPs while a suspended primary may have been superseded.

mod arbiter_change;
mod changed_disks;
mod conditions;
mod data;
mod deferred;
mod dependencies;
mod disk_worker;
mod effects;
mod engine;
mod evidence;
mod fence;
mod lease;
mod maintenance;
mod messages;
mod mount_check;
mod mount_problems;
mod offline_edits;
mod pause;
mod protection;
mod scratch;
mod scripted;
mod secondary_probe;
mod stale;
mod state_probe;
mod stray;
mod takeover;
mod verification;
mod volumes;
mod withdrawal;

pub use data::LocalReplica;
pub use mount_problems::find_unreplicated_mounts;
pub use scratch::discard_scratch_layers;

use super::maintenance::Maintenance;
use super::module_audit::ModuleAudit;
use super::next_attempt::NextAttempt;
use super::parts;
use crate::daemon::mailbox::{ClientPaths, ModuleMessage};
use crate::daemon::mailbox::{ModuleSnapshot, collect_check_statuses};
use crate::daemon::node::{LocalConfig, Node, build_state_event};
use crate::daemon::peers::quorum_poller::QuorumPoller;
use crate::daemon::status_store::StatusStore;
use crate::engine::Engine;
use crate::fencer::Fencer;
use crate::io_queue::BoundedReader;
use crate::module::application::ApplicationRunner;
use crate::module::audit::DriftValues;
use crate::module::checks::Checks;
use crate::module::limits::DIGEST_READ_TIMEOUT;
use crate::net::heartbeats::HeartbeatService;
use cluster_api::backup::RestoreState;
use cluster_api::codes::FailoverReason;
use cluster_api::status::WriteGuarantee;
use cluster_api::status::{CanFailOver, ModuleState, Service};
use cluster_config::load::compute_module_digest;
use cluster_config::{Module, ModuleKind};
use cluster_core::NodeId;
use cluster_core::controller::{Controller, Input, LeaseState};
use cluster_core::failover::{
    Event, FailedComponent, Machine, Phase, Policy, Readiness, ReasonCode, State, Step,
};
use cluster_core::heartbeat::Presence;
use cluster_core::quorum::ConsentResponse;
use crossbeam::channel::{Receiver, RecvTimeoutError, Sender};
use evidence::Evidence;
use fsrepl::engine::control::api::EngineView;
use fsrepl::engine::options::Ack;
use fsrepl::wakeup::{align_delay, receive_without_spinning};
use mount_check::MountCheck;
use mount_problems::MountProblems;
use parking_lot::Mutex;
use pause::PauseDetector;
use scratch::ScratchLayers;
use scripted::ScriptedAddresses;
use secondary_probe::SecondaryProbe;
use stale::StaleGuard;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};
use takeover::Takeover;
use verification::Verification;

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

/// The state of a mirror module's thread.
pub struct Mirror {
    node: Arc<Node>,
    module: Arc<Module>,
    peer: NodeId,
    status_store: Arc<StatusStore>,
    mailbox: Sender<ModuleMessage>,
    controller: Controller,
    disk: LocalReplica,
    engine: Option<(u64, Engine)>,
    /// The engine's PID, so that it is not killed along with the processes that use the
    /// directories.
    engine_pid: Arc<Mutex<Option<u32>>>,
    /// True if the engine runs a different executable than this daemon.
    engine_outdated: bool,
    /// The time at which this daemon began to reattach to a running primary engine, if it did.
    adopted_at: Option<Instant>,
    view: Option<EngineView>,
    evidence: Evidence,
    last_id: u64,
    pending_promotion: Option<PendingPromotion>,
    secondary_probe: Option<SecondaryProbe>,
    /// Powers off the peer. `None` unless fencing takes the place of a quorum.
    fencer: Option<Arc<Fencer>>,
    /// The time of the last contact with the peer. Set while a promotion, or a primary with
    /// suspended I/O, may be waiting for the peer to be fenced.
    fence_contact: Option<cluster_core::Moment>,
    /// The channel for the response to the peer's consent request.
    consent_reply: Option<Sender<Option<ConsentResponse>>>,
    configuration: ConfigComparison,
    app: ApplicationRunner,
    checks: Checks,
    checks_on: bool,
    /// Checks that probe the service from a client's perspective while the peer is serving.
    client_checks: Checks,
    client_paths: ClientPaths,
    peer_is_serving: bool,
    audit: Option<ModuleAudit>,
    drift_values: DriftValues,
    scripted: ScriptedAddresses,
    stale: StaleGuard,
    maintenance: Maintenance,
    scratch: ScratchLayers,
    /// The published restore state. A restore ends only when the application is managed again.
    restore: RestoreState,
    /// The earliest time at which a stray virtual IP may be removed.
    next_stray_removal: Instant,
    /// Shared with the address manager. Its lock is a leaf lock.
    pauses: Arc<Mutex<PauseDetector>>,
    /// True if the directory is protected by a read-only mount while the module is not running.
    guarded: bool,
    /// `None` while an engine is running or the write protection is switched off.
    protection_check: Option<MountCheck>,
    mount_problems: MountProblems,
    verification: Verification,
    takeover: Takeover,
    /// A dependency of this module that is not serving.
    missing_dependency: Option<String>,
    last_published: Option<(Phase, ReasonCode, String)>,
    next_attempt: NextAttempt,
}

impl Mirror {
    /// Creates the module in the stopped state.
    pub fn new(
        node: &Arc<Node>,
        module: &Arc<Module>,
        mailbox: Sender<ModuleMessage>,
    ) -> std::io::Result<Mirror> {
        let peer = module
            .nodes
            .iter()
            .copied()
            .find(|&id| id != node.config.local_id)
            .unwrap_or(node.config.local_id);
        let machine = Machine::new(
            node.config.local_id,
            node.config.cluster.node_name(peer),
            build_failover_policy(&node.config, module),
            node.time_since_daemon_start(),
        );
        let engine_pid: Arc<Mutex<Option<u32>>> = Arc::default();
        let app = ApplicationRunner::new(
            parts::build_application_spec(node, module, engine_pid.clone()),
            parts::create_application_event_forwarder(&mailbox),
        )?;
        let checks = Checks::start(
            module.checks.clone(),
            parts::build_check_context(node, module),
            parts::create_check_event_forwarder(&mailbox),
        )?;
        let client_checks = Checks::start(
            parts::build_client_side_virtual_ip_checks(module),
            parts::build_check_context(node, module),
            parts::create_check_event_forwarder(&mailbox),
        )?;
        let audit = ModuleAudit::start(node, module, mailbox.clone())?;
        let scripted = ScriptedAddresses::start(node, module, &mailbox)?;
        Ok(Mirror {
            node: node.clone(),
            module: module.clone(),
            peer,
            status_store: node.status_store.clone(),
            maintenance: Maintenance::new(node, module, mailbox.clone()),
            scratch: ScratchLayers::default(),
            restore: RestoreState::None,
            mailbox,
            controller: Controller::new(
                machine,
                node.config.local_id,
                peer,
                node.peers
                    .heartbeats
                    .get()
                    .map_or(0, HeartbeatService::epoch),
            ),
            disk: LocalReplica::new(&node.config, module),
            engine: None,
            engine_pid,
            engine_outdated: false,
            adopted_at: None,
            view: None,
            evidence: Evidence::new(&node.config.cluster.profile),
            last_id: 0,
            pending_promotion: None,
            secondary_probe: None,
            fencer: node
                .config
                .cluster
                .fence_config_if_used_instead_of_quorum()
                .map(|fence| {
                    let peer = (peer, node.config.cluster.node_name(peer));
                    Fencer::new(
                        fence.clone(),
                        &node.config.paths.run,
                        &module.name,
                        node.config.local_id,
                        peer,
                    )
                }),
            fence_contact: None,
            consent_reply: None,
            configuration: ConfigComparison::default(),
            app,
            checks,
            checks_on: true,
            client_checks,
            client_paths: ClientPaths::default(),
            peer_is_serving: false,
            audit,
            drift_values: DriftValues::new(),
            scripted,
            stale: StaleGuard::new(node, module),
            next_stray_removal: Instant::now(),
            pauses: Arc::new(Mutex::new(PauseDetector::new(
                node.config.cluster.profile.promote,
                Instant::now(),
            ))),
            guarded: node.status_store.desired_state(&module.name).guard,
            protection_check: None,
            mount_problems: MountProblems::default(),
            verification: Verification::new(
                node.status_store.desired_state(&module.name).verify_record,
            ),
            takeover: Takeover::new(
                node.status_store
                    .desired_state(&module.name)
                    .takeover_record,
            ),
            missing_dependency: None,
            last_published: None,
            next_attempt: NextAttempt::default(),
        })
    }

    /// Runs the module until the daemon stops. The engine and the application keep running.
    pub fn run(mut self, mailbox: &Receiver<ModuleMessage>) {
        crate::watchdog::record_progress();
        fsrepl::faults::block_while_held("adoption");
        self.update_arbiter_suspension();
        // The module's maintenance must be known first, so that no application is started.
        self.update_module_maintenance();
        self.reattach_engine_and_application();
        self.report_damage();
        self.update_node_maintenance();
        fsrepl::os::sys::set_timer_slack(TICK / 10);
        let mut due = Instant::now() + align_delay(self.tick_interval());
        loop {
            crate::watchdog::record_progress();
            match receive_without_spinning(mailbox, due) {
                Ok(ModuleMessage::Shutdown) | Err(RecvTimeoutError::Disconnected) => return,
                Ok(ModuleMessage::Superseded(module)) => {
                    return self
                        .disk
                        .make_directories_writable_except(&module.directory_options());
                }
                Ok(message) => {
                    let is_duplicate = self.is_unchanged_peer_state(&message);
                    self.handle_message(message);
                    // The peer resends the state of all its modules when one of them changes. Skip
                    // the periodic tasks if this module's state is unchanged.
                    if is_duplicate
                        && self
                            .controller
                            .failover_lease_state()
                            .has_no_pending_timer()
                        && Instant::now() < due
                    {
                        continue;
                    }
                }
                Err(RecvTimeoutError::Timeout) => {}
            }
            self.run_periodic_tasks();
            self.publish_status();
            due = Instant::now() + align_delay(self.tick_interval());
        }
    }

    /// Returns true if the message only repeats the peer's known state.
    fn is_unchanged_peer_state(&self, message: &ModuleMessage) -> bool {
        match message {
            ModuleMessage::Peer(advertised) => {
                self.controller.inputs().peer.as_ref() == Some(&**advertised)
            }
            _ => false,
        }
    }

    /// Returns the time until the next tick. It is short while a timer is pending. An idle module
    /// is woken by messages.
    fn tick_interval(&self) -> std::time::Duration {
        // No message announces a change of the peer's record, which may renew or end damage.
        let inputs = self.controller.inputs();
        let is_peer_damaged = inputs.reachable_peer().is_some_and(|peer| peer.is_damaged);
        if !self.controller.has_no_pending_timer() || inputs.damage.is_some() || is_peer_damaged {
            return TICK;
        }
        // A primary wakes earlier, so that a short stall does not count as a pause, which would
        // take it out of the load balancer.
        let longest = match self.controller.failover_state_machine().phase() {
            Phase::Prim | Phase::Alone => IDLE_TICK.1 / 2,
            _ => IDLE_TICK.1,
        };
        match self.node.config.quorum().kind() {
            cluster_core::quorum::QuorumKind::None => longest,
            _ => (self.node.config.cluster.profile.witness_poll_interval * 2)
                .clamp(IDLE_TICK.0, longest),
        }
    }

    fn run_periodic_tasks(&mut self) {
        self.compare_config_with_peer();
        self.poll_quorum();
        self.poll_unavailable_directories();
        self.poll_fence_result();
        self.report_evidence_of_role();
        self.feed_input_to_controller(Input::Tick);
        self.poll_secondary_probe();
        self.update_node_maintenance();
        self.follow_maintenance_of_primary();
        self.reconcile_write_protection();
        self.reconcile_scratch_layers();
        self.update_mount_problems();
        self.start_verify_if_due();
        self.remove_stray_addresses();
        self.track_pauses();
        self.update_systemd_drop_ins();
        if self.controller.failover_state_machine().phase() == Phase::Second {
            self.stale.reconcile_secondary();
        }
    }

    /// Updates the systemd drop-ins that keep the application's services from starting unless this
    /// node is the primary.
    fn update_systemd_drop_ins(&mut self) {
        if !self.guarded && self.controller.failover_state_machine().phase() == Phase::Stopped {
            self.stale.set_systemd_drop_ins_enabled(false);
        } else if self.disk.is_replica() {
            self.stale.set_systemd_drop_ins_enabled(true);
        }
        // Otherwise leave the systemd drop-ins as they are. Before the first start, the application
        // runs without understudy, and an unreadable replica must keep its existing drop-ins.
    }

    /// Feeds an input to the controller and performs its effects, including any inputs that result
    /// from them.
    fn feed_input_to_controller(&mut self, input: Input) {
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            for effect in self
                .controller
                .apply_input(self.node.time_since_daemon_start(), input)
            {
                self.execute_effect(effect, &mut inputs);
            }
        }
    }

    fn feed_event_to_controller(&mut self, event: Event) {
        self.feed_input_to_controller(Input::Event(event));
    }

    /// Logs and publishes a transition, unless it repeats the previous one.
    fn publish_transition(&mut self, step: &Step, serves: bool) {
        // Make the HTTP health URL fail first, so that load balancers redirect clients before
        // anything is stopped.
        if !serves {
            self.status_store.mark_not_serving(&self.module.name);
        }
        self.record_start_result(step);
        let is_retry = step.reason_code == ReasonCode::Exhausted && step.to == Phase::Restarting;
        if step.reason_code == ReasonCode::Restart || is_retry {
            self.status_store.increment_restart_count(&self.module.name);
        }
        let current = (step.to, step.reason_code, step.reason.clone());
        if self.last_published.as_ref() == Some(&current) {
            return;
        }
        self.last_published = Some(current);
        self.node.log_transition(
            &self.module.name,
            build_state_event(
                step.state,
                &step.reason,
                step.reason_code,
                step.describe_actions(),
            ),
        );
    }

    fn publish_status(&mut self) {
        self.update_evidence();
        self.update_verify_record();
        self.report_damage();
        let machine = self.controller.failover_state_machine();
        let serves = machine
            .decision_inputs()
            .peer
            .as_ref()
            .is_some_and(|peer| matches!(peer.state, State::Prim | State::Alone));
        let peer_is_serving = serves && machine.phase() == Phase::Second;
        if peer_is_serving != self.peer_is_serving {
            self.peer_is_serving = peer_is_serving;
            self.client_checks.set_application_running(peer_is_serving);
        }
        let mut snapshot = build_module_status(
            &self.controller,
            &self.module,
            &self.disk,
            self.view.as_ref(),
            &self.checks,
        );
        if let Some(service) = &mut snapshot.service {
            service.had_all_acked_writes = self.controller.has_all_acked_writes();
            let is_cache_lost = self.controller.has_rebooted_alone();
            service.guarantee =
                Some(WriteGuarantee::for_module(&self.module, is_cache_lost).into());
        }
        snapshot.engine_pid = self.view.as_ref().map(|view| view.pid);
        self.add_dependencies_to_status(&mut snapshot);
        snapshot.default_routes = self.client_paths.format_default_routes();
        snapshot.next_attempt = self
            .next_attempt
            .format(machine.next_attempt(), self.node.time_since_daemon_start());
        if let Some(cause) = self
            .node
            .quorum
            .poller
            .as_ref()
            .filter(|_| peer_is_serving)
            .and_then(QuorumPoller::failure_reason)
        {
            let quorum_name = self.node.config.quorum().description();
            snapshot.can_fail_over = CanFailOver::not_possible(
                &format!("the secondary cannot query {quorum_name}: {cause}"),
                FailoverReason::CannotQueryQuorum,
            );
        }
        snapshot.addressed = self.controller.should_hold_virtual_ips()
            && !self.controller.are_virtual_ips_withdrawn();
        snapshot.conditions = self.list_conditions(&snapshot);
        self.add_evidence_to_status(&mut snapshot);
        self.add_mount_problems_to_status(&mut snapshot);
        self.add_verification_to_status(&mut snapshot);
        snapshot.checks_on = self.checks_on;
        snapshot.maintenance = machine.decision_inputs().is_in_maintenance;
        if snapshot.maintenance == self.maintenance.is_desired() {
            self.restore = self.status_store.desired_state(&self.module.name).restore;
        }
        snapshot.restore = self.restore;
        snapshot.unguarded = !self.guarded && machine.phase() == Phase::Stopped;
        snapshot.node_maintenance = machine.decision_inputs().is_node_in_maintenance;
        snapshot.scratch_error.clone_from(&self.scratch.error);
        snapshot.is_arbiter_suspended = self.is_arbiter_suspended();
        snapshot.drift_values = self.drift_values.clone();
        let advertised = machine.advertised_state();
        self.add_takeover_to_status(&mut snapshot);
        let (node, name) = (&self.node, &self.module.name);
        self.status_store
            .save_records(name, &snapshot.verify_record, &self.takeover.record);
        let publish = |snapshot| node.publish_module_status(name, snapshot, Some(advertised));
        match &mut self.audit {
            Some(audit) => audit.follow_service(node, name, snapshot, publish),
            None => publish(snapshot),
        }
    }
}

/// Builds the failover policy from the configuration.
pub fn build_failover_policy(config: &LocalConfig, module: &Module) -> Policy {
    let kind = config.quorum().kind();
    let mut policy = Policy::new(kind, config.cluster.profile);
    policy.arbitrates_by_fencing = config
        .cluster
        .fence_config_if_used_instead_of_quorum()
        .is_some();
    policy.is_async = module.ack == Ack::Async;
    policy.promises_only_flushes = module.ack == Ack::Fsync;
    policy.preferred = module.preferred;
    policy.failback = module.failback;
    policy.start_after_power_cut = module.start_after_power_cut;
    policy.is_dataless = module.is_dataless;
    policy.has_volumes = !module.volume_devices().is_empty();
    if let Some(app) = &module.application {
        policy.max_restarts = app.max_restarts;
        policy.restart_window = app.restart_window;
        policy.start_timeout = app.start_timeout;
        policy.stop_timeout = app.stop_timeout;
    }
    policy
}

/// The tick interval while a timer is pending.
pub const TICK: Duration = Duration::from_millis(50);
/// The minimum and maximum tick interval of an idle module, whose thread is also woken by every
/// event. Within these limits, the tick interval is twice the quorum's poll interval.
pub const IDLE_TICK: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(2));
/// The time allowed for a secondary's engine to exit. It has no pending writes, but must close its
/// session and release its file system.
pub const SECONDARY_EXIT_TIMEOUT: Duration = Duration::from_secs(8);
/// The time allowed for a primary's engine to exit after the application has stopped. Remaining
/// users of the directory are then cut off.
pub const PRIMARY_EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// The initial and maximum interval between scans for processes that block an unmount.
pub const HOLDER_SCAN_INTERVAL: (Duration, Duration) =
    (Duration::from_millis(10), Duration::from_millis(100));
/// The time between SIGTERM and SIGKILL for a process that blocks an unmount. It lets a shell save
/// its history.
pub const HOLDER_KILL_DELAY: Duration = Duration::from_secs(1);
/// The time after which the remaining users of a directory are cut off, so that an unrelated
/// process cannot delay a switchover further.
pub const FORCED_UNMOUNT_DELAY: Duration = Duration::from_secs(2);
/// The time allowed for a killed engine to exit. One that takes longer is blocked on a disk.
pub const ENGINE_KILL_TIMEOUT: Duration = Duration::from_millis(500);
/// The time allowed for a primary's engine with a failed disk to send its last writes and stop.
pub const ENGINE_RETIRE_TIMEOUT: Duration = Duration::from_secs(2);
/// The time allowed for an application to exit after SIGKILL when its engine has died.
pub const APP_KILL_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for each request to the witness when an operator overrides its record.
pub const WITNESS_OVERRIDE_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval at which a waiting module checks whether its unavailable directories are back.
pub const AVAILABILITY_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The capacity of the module's message queue.
pub const MAILBOX_CAPACITY: usize = 4096;

/// The timeout for restoring the pre-resync snapshot, which rewrites everything that the resync had
/// changed.
pub const RESTORE_TIMEOUT: Duration = Duration::from_secs(3600);

fn build_module_status(
    controller: &Controller,
    module: &Module,
    disk: &LocalReplica,
    view: Option<&EngineView>,
    checks: &Checks,
) -> ModuleSnapshot {
    let machine = controller.failover_state_machine();
    let phase = machine.phase();
    let (reason, code) = machine.reason_and_code();
    let state = phase.state(machine.decision_inputs().in_sync);
    // A directory that has never been a replica has no data state.
    let data = disk.is_replica().then(|| disk.replica_state().data);
    let serves = matches!(phase, Phase::Alone | Phase::Prim);
    let health = &machine.decision_inputs().health;
    // Without a primary, the operator needs to know why this node does not take over.
    let has_peer = machine.decision_inputs().presence != Presence::Lost;
    let blocked = view.and_then(|view| view.resync_blocked.as_deref().filter(|_| has_peer));
    let (reason, code) =
        blocked.map_or((reason, code), |reason| (reason, ReasonCode::ResyncBlocked));
    let mut reason = reason.to_owned();
    // The reason for an unavailable directory already names it, and ends with the next step.
    if !serves && code != ReasonCode::DirectoryUnavailable {
        for clause in disk.describe_changed_disks() {
            reason = format!("{reason}; {clause}");
        }
    }
    let module_state = ModuleState {
        state: state.into(),
        readiness: phase.readiness(),
        reason,
        reason_code: code.into(),
        since: Some(String::new()),
        data: Some(data.into()),
        generation: disk.replica_state().current,
        phase: format!("{phase:?}"),
        last_failure: machine.decision_inputs().last_failure.clone(),
        session: Some(machine.decision_inputs().replication),
        transport: view.and_then(|view| view.transport.clone()),
        congestion: view.and_then(|view| view.congestion),
        flush_failed: view.is_some_and(|view| view.flush_failed),
        resync_failure: view.and_then(|view| view.resync_failure.clone()),
        health: health.worst().clone(),
        service: serves.then(Service::default),
        engine_version: view.map_or_else(String::new, |view| view.program_version.clone()),
        ..ModuleState::default()
    };
    let status = ModuleSnapshot {
        here: module_state,
        kind: ModuleKind::Mirror.into(),
        serves: serves && !health.is_storage_failed(),
        resync: view.and_then(|view| view.resync.clone()),
        directories: view.map_or_else(Vec::new, |view| view.directories.clone()),
        conflict_copies: view.map_or_else(
            || disk.conflict_copies().to_vec(),
            |view| view.conflict_copies.clone(),
        ),
        can_fail_over: assess_failover_readiness(machine, controller.failover_lease_state(), false),
        failover_on: machine.decision_inputs().policy.failover,
        checks_on: true,
        checks: if module.checks.is_empty() {
            Vec::new()
        } else {
            collect_check_statuses(checks)
        },
        config: module.digest.clone(),
        ..ModuleSnapshot::default()
    };
    add_last_failure_to_status(status, machine)
}

/// Adds the last failure to the status, if the status would otherwise look healthy or show only the
/// failure's consequence and not its cause.
fn add_last_failure_to_status(mut status: ModuleSnapshot, machine: &Machine) -> ModuleSnapshot {
    let Some(failure) = status.last_failure.clone() else {
        return status;
    };
    match machine.phase() {
        Phase::Second if machine.decision_inputs().is_cooling_down() => {
            status.readiness = Readiness::NotReady;
            status.reason = format!(
                "in sync, but the application failed too often on this node: {}",
                failure.reason
            );
            status.reason_code = ReasonCode::Exhausted.into();
        }
        Phase::Waiting | Phase::Joining
            if failure.component == FailedComponent::Copy
                && !status.reason.contains(&failure.reason) =>
        {
            status.reason = format!("{}; last error: {}", status.reason, failure.reason);
        }
        _ => {}
    }
    status
}

fn assess_failover_readiness(
    machine: &Machine,
    lease: &LeaseState,
    peer_awaits_dependency: bool,
) -> CanFailOver {
    let view = machine.decision_inputs();
    let no = CanFailOver::not_possible;
    let is_peer_ready = view.is_peer_ready_for_promotion() || peer_awaits_dependency;
    match machine.phase().state(view.in_sync) {
        State::Prim | State::Second if view.policy.is_async && !view.policy.failover => no(
            "the secondary may lack the latest changes (ack = async), so failover is manual",
            FailoverReason::MayLag,
        ),
        State::Prim if !view.policy.failover => {
            no("automatic failover is off", FailoverReason::FailoverOff)
        }
        State::Prim | State::Second if view.is_arbiter_suspended && view.in_sync => no(
            "the quorum, fencing or timings are being changed",
            FailoverReason::ArbiterChanging,
        ),
        State::Prim if view.presence != Presence::Reachable => {
            no("the peer is unreachable", FailoverReason::PeerLost)
        }
        State::Prim if is_peer_ready && view.peer_config_differs => no(
            "the secondary has a different configuration for this module",
            FailoverReason::OtherConfiguration,
        ),
        State::Prim if !is_peer_ready => no(
            "the secondary has not yet confirmed that it can run the application",
            FailoverReason::SecondaryNotReady,
        ),
        State::Prim
            if lease.can_survive_either_node_failure() == Some(false)
                && lease.is_transfer_in_progress() =>
        {
            no(
                "the nodes are still agreeing on which of them may continue if they lose contact",
                FailoverReason::Agreeing,
            )
        }
        State::Prim if lease.can_survive_either_node_failure() == Some(false) => no(
            "the quorum is unreachable: until it returns, the primary can continue but the \
             secondary cannot be promoted",
            FailoverReason::QuorumUnreachable,
        ),
        State::Prim if !view.is_peer_ready_for_promotion() => CanFailOver::possible(
            "the secondary takes over together with the modules on which this one depends",
            FailoverReason::AfterDependency,
        ),
        State::Prim => CanFailOver::possible("the secondary is in sync", FailoverReason::InSync),
        State::Second if machine.phase() == Phase::Second => {
            CanFailOver::possible("this node is in sync", FailoverReason::InSync)
        }
        State::Second => no("this node is not in sync yet", FailoverReason::Resync),
        State::Alone => no("there is no in-sync secondary", FailoverReason::Alone),
        _ => no(
            "the module is not serving on this node",
            FailoverReason::NotServing,
        ),
    }
}

/// The interval at which the local configuration files are reread while the nodes' configurations
/// differ, because a configuration push may be in progress.
const CONFIG_REREAD_INTERVAL: Duration = Duration::from_secs(2);

/// The result of the last configuration comparison.
#[derive(Default)]
struct ConfigComparison {
    /// The time at which the local files were last read, and their digest.
    files: Option<(Instant, Option<String>)>,
    /// Computes the digest of the local files. It is created when first needed.
    reader: Option<BoundedReader<Option<String>>>,
    stale: bool,
}

/// Returns true if the peer would run the module with an unexpected configuration.
///
/// Files are edited on one node, pushed, and then reloaded on one node after the other. The peer
/// may therefore match either the configuration that this node runs (`running`) or its current
/// files (`files`). `peer` is `None` if the peer has not reported its configuration.
fn is_peer_config_stale(peer: Option<&str>, running: &str, files: Option<&str>) -> bool {
    peer.is_some_and(|peer| peer != running && Some(peer) != files)
}

impl Mirror {
    /// Compares the nodes' configurations. A switchover waits until they match, but a failover
    /// proceeds regardless.
    fn compare_config_with_peer(&mut self) {
        let peer_digest = self
            .status_store
            .remote_config_digest(self.peer, &self.module.name);
        let differs = is_peer_config_stale(peer_digest.as_deref(), &self.module.digest, None);
        let comparison = &mut self.configuration;
        if !differs {
            comparison.files = None;
        } else if comparison
            .files
            .as_ref()
            .is_none_or(|(at, _)| at.elapsed() >= CONFIG_REREAD_INTERVAL)
        {
            let dir = self.module.dir.clone();
            let digest = comparison
                .reader
                .get_or_insert_with(|| BoundedReader::new(move || compute_module_digest(&dir).ok()))
                .read(DIGEST_READ_TIMEOUT);
            comparison.files = Some((Instant::now(), digest));
        }
        let files = comparison
            .files
            .as_ref()
            .and_then(|(_, files)| files.as_deref());
        let stale = is_peer_config_stale(peer_digest.as_deref(), &self.module.digest, files);
        if std::mem::replace(&mut comparison.stale, stale) != stale {
            self.feed_event_to_controller(Event::PeerStale(stale));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::is_peer_config_stale;

    /// Regression test: the files were pushed to both nodes but reloaded only on the primary. A
    /// switchover then ran the old files and failed four times.
    #[test]
    fn peer_config_that_differs_from_running_and_on_disk_config_is_detected() {
        assert!(is_peer_config_stale(Some("old"), "new", Some("new")));
        assert!(
            !is_peer_config_stale(Some("new"), "old", Some("new")),
            "the secondary reloaded first, and the switchover reloads this node too"
        );
        assert!(
            !is_peer_config_stale(Some("old"), "old", Some("new")),
            "neither node has reloaded yet"
        );
        assert!(
            is_peer_config_stale(Some("own"), "old", Some("old")),
            "the files were edited only on the peer"
        );
        assert!(
            !is_peer_config_stale(None, "old", Some("old")),
            "the peer has not reported a digest"
        );
    }
}
