//! The thread of one mirror module. It feeds events to the controller and performs the resulting
//! effects.
//!
//! The thread owns all state in this module. It blocks only on steps that must complete before
//! anything else may happen (closing a session, writing a record, removing an address), and only up
//! to the timeouts below.
//!
//! [`Mirror`] only coordinates: it orders the steps that involve several parts, and it alone feeds
//! the controller. Its methods are in this file and in four others:
//!
//! - `messages` handles incoming messages.
//! - `effects` passes the controller's effects to the parts.
//! - `maintenance` follows maintenance, package runs and offline edits.
//! - `status` assembles the status.
//!
//! Each part owns its state, executes its own effects, and returns the resulting inputs. Its
//! signatures show what else it reads or changes.
//!
//! - `addresses` adds and removes the virtual IPs, with `scripted` and `pause`.
//! - `application` runs the application and its checks, with `stale`.
//! - `arbitration` requests promotions, and fences the peer.
//! - `client_view` probes the peer's service as a client would.
//! - `config_comparison` compares the configuration with the peer's.
//! - `connection_hold` makes new connections wait while the application restarts or moves.
//! - `data` reads and updates the replica's state, and stops processes that block an unmount, with
//!   `changed_disks`, `deferred`, `disk_worker`, `hidden_replica`, `state_probe` and `volumes`.
//! - `engine` manages the engine processes.
//! - `evidence` tracks the measurements on which an OK status depends.
//! - `mount_problems` finds unreplicated mounts and stale loop devices.
//! - `protection` keeps the directories read-only while no engine is running.
//! - `publisher` publishes the transitions and the status.
//! - `hidden_writes` finds files that were written below the mount point of a volume.
//! - `scratch` lets package scripts write to a temporary layer over the replica, and
//!   `kept_writes` keeps the files from it.
//! - `secondary_probe` delays a switchover until the disks of the secondary have been probed.
//! - `silent_peer` finds a primary that sends heartbeats, but opens no connection.
//! - `takeover` records the obstacles to running the application on either node.
//! - `udp_replies` corrects the source address of the application's UDP replies.
//! - `verification` compares the copies periodically, and remembers the results and disk errors.

mod addresses;
mod application;
mod arbitration;
mod changed_disks;
mod client_view;
mod config_comparison;
mod connection_hold;
mod context;
mod data;
mod deferred;
mod disk_worker;
mod effects;
mod engine;
mod evidence;
mod hidden_replica;
mod hidden_writes;
mod job_switch;
mod kept_writes;
mod maintenance;
mod messages;
mod mount_check;
mod mount_problems;
mod pause;
mod protection;
mod publisher;
mod quorum;
mod readiness;
mod scratch;
mod scripted;
mod secondary_probe;
mod silent_peer;
mod stale;
mod state_probe;
mod status;
mod takeover;
mod udp_replies;
mod verification;
mod volumes;

pub use data::LocalReplica;
pub use mount_problems::find_unreplicated_mounts;
pub use scratch::discard_scratch_layers;

use super::maintenance::Maintenance;
use crate::daemon::mailbox::ModuleMessage;
use crate::daemon::node::{LocalConfig, Node};
use crate::net::heartbeats::HeartbeatService;
use addresses::Addresses;
use application::Application;
use arbitration::Arbitration;
use client_view::ClientView;
use cluster_config::Module;
use cluster_core::controller::{Controller, Input};
use cluster_core::failover::{Command, Event, Machine, Phase, Policy};
use cluster_core::heartbeat::Presence;
use cluster_core::quorum::QuorumKind;
use cluster_core::quorum::fence::local_fence_delay;
use config_comparison::ConfigComparison;
use connection_hold::ConnectionHolder;
use context::ModuleContext;
use crossbeam::channel::{Receiver, RecvTimeoutError, Sender};
use engine::{EngineSupervisor, to_engine_report, update_settings_of_running_engine};
use evidence::Evidence;
use fsrepl::engine::options::Ack;
use fsrepl::wakeup::{align_delay, receive_without_spinning};
use hidden_writes::HiddenWrites;
use mount_problems::MountProblems;
use protection::WriteProtection;
use publisher::StatusPublisher;
use scratch::ScratchLayers;
use secondary_probe::SecondaryProbe;
use silent_peer::SilentPeer;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};
use takeover::Takeover;
use udp_replies::UdpReplies;
use verification::Verification;

/// The parts of a mirror module's thread.
pub struct Mirror {
    ctx: ModuleContext,
    controller: Controller,
    disk: LocalReplica,
    engine: EngineSupervisor,
    arbitration: Arbitration,
    secondary_probe: SecondaryProbe,
    silent_peer: SilentPeer,
    configuration: ConfigComparison,
    application: Application,
    client_view: ClientView,
    publisher: StatusPublisher,
    addresses: Addresses,
    connections: ConnectionHolder,
    udp_replies: UdpReplies,
    maintenance: Maintenance,
    protection: WriteProtection,
    scratch: ScratchLayers,
    hidden_writes: HiddenWrites,
    mount_problems: MountProblems,
    evidence: Evidence,
    verification: Verification,
    takeover: Takeover,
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
        let ctx = ModuleContext {
            node: node.clone(),
            module: module.clone(),
            peer,
            status_store: node.status_store.clone(),
            mailbox,
        };
        let engine = EngineSupervisor::default();
        let desired = || node.status_store.desired_state(&module.name);
        Ok(Mirror {
            application: Application::new(&ctx, &engine)?,
            client_view: ClientView::new(&ctx)?,
            publisher: StatusPublisher::new(&ctx)?,
            addresses: Addresses::new(&ctx)?,
            connections: ConnectionHolder::new(&ctx),
            udp_replies: UdpReplies::default(),
            maintenance: Maintenance::new(node, module, ctx.mailbox.clone()),
            scratch: ScratchLayers::new(&ctx),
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
            engine,
            evidence: Evidence::new(&node.config.cluster.profile),
            arbitration: Arbitration::new(&ctx),
            secondary_probe: SecondaryProbe::default(),
            silent_peer: SilentPeer::default(),
            configuration: ConfigComparison::default(),
            protection: WriteProtection::new(&ctx, desired().guard),
            hidden_writes: HiddenWrites::new(&ctx),
            mount_problems: MountProblems::default(),
            verification: Verification::new(desired().verify_record),
            takeover: Takeover::start(&ctx, desired().takeover_record)?,
            ctx,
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
            let (view, checks_on) = (self.controller.inputs(), self.application.are_checks_on());
            let is_managed = self.is_established_primary() && !view.is_in_maintenance;
            self.maintenance.poll_upgrade(is_managed, checks_on);
            match receive_without_spinning(mailbox, due) {
                Ok(ModuleMessage::Shutdown) | Err(RecvTimeoutError::Disconnected) => return,
                Ok(ModuleMessage::Superseded(module)) => {
                    return self
                        .disk
                        .make_directories_writable_except(&module.directory_options());
                }
                Ok(message) => {
                    let is_duplicate = self.is_unchanged_peer_state(&message);
                    if let Some(message) = self.maintenance.intercept(message) {
                        self.handle_message(message);
                    }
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

    /// Reattaches to the engine and the application that an earlier daemon started. If there is no
    /// engine, reads the replica from disk.
    fn reattach_engine_and_application(&mut self) {
        let Some(view) = self.engine.reattach(&self.ctx, &mut self.disk) else {
            return self.stop_leftover_processes();
        };
        self.verification.record_disk_errors(&self.ctx, &view);
        if view.is_primary() {
            self.disk.mark_primary_engine_running();
        }
        if view.is_retired {
            // The engine was already shutting down, so it cannot be reused.
            return self.stop_leftover_processes();
        }
        self.disk.update_from_engine_status(&view);
        self.feed_input_to_controller(self.disk.build_input());
        let app_running = self.application.adopt(&view);
        // The earlier daemon may have died before it completed a stop.
        let name = &self.ctx.module.name;
        let store = &self.ctx.status_store;
        // A restore may be the reason why the application is not running.
        let is_down = view.is_primary() && !app_running && self.ctx.module.application.is_some();
        let may_be_held = is_down && store.is_desired_state_unreadable(name);
        if may_be_held || store.is_stop_recorded(name) || self.ctx.node.maintenance.is_on() {
            self.feed_event_to_controller(Event::Command(Command::Stop));
        }
        self.feed_input_to_controller(Input::FoundRunning(to_engine_report(&view), app_running));
        self.addresses.adopt(&self.ctx, &self.controller);
        self.notify_controller_if_verify_state_changed(view.verifying);
    }

    /// Kills an application that has no serving engine, releases the addresses and stops any
    /// remaining engine.
    fn stop_leftover_processes(&mut self) {
        let context = self.controller.script_context();
        self.application.kill_leftover(context);
        self.addresses.remove(&self.ctx, context);
        self.stop_engine();
        self.feed_input_to_controller(self.disk.build_input());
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
        let longest = match self.controller.inputs().phase {
            Phase::Prim | Phase::Alone => IDLE_TICK.1 / 2,
            _ => IDLE_TICK.1,
        };
        match self.ctx.node.config.quorum().kind() {
            QuorumKind::None => longest,
            _ => (self.ctx.node.config.cluster.profile.witness_poll_interval * 2)
                .clamp(IDLE_TICK.0, longest),
        }
    }

    fn run_periodic_tasks(&mut self) {
        if let Some(event) = self.configuration.compare(&self.ctx) {
            self.feed_event_to_controller(event);
        }
        if let Some(input) = quorum::poll_probe(&self.ctx, &self.controller, &self.disk) {
            self.feed_input_to_controller(input);
        }
        if let Some(input) = quorum::poll(&self.ctx, &self.controller, &self.disk) {
            self.feed_input_to_controller(input);
        }
        self.poll_unavailable_directories();
        if let Some(event) =
            self.arbitration
                .poll_fence_result(&self.ctx, &self.controller, &self.engine)
        {
            self.feed_event_to_controller(event);
        }
        if let Some(at) = self.evidence.confirmed_at() {
            self.feed_input_to_controller(Input::FlushConfirmed(self.ctx.node.to_moment(at)));
        }
        if let Some(input) = self.addresses.find_claim(&self.ctx, &self.controller) {
            self.feed_input_to_controller(input);
        }
        if let Some(input) = quorum::measure_connectivity(&self.ctx, &self.controller) {
            self.feed_input_to_controller(input);
        }
        self.watch_for_silent_peer();
        self.feed_input_to_controller(Input::Tick);
        self.arbitration
            .record_presence(self.controller.inputs().presence);
        self.poll_secondary_probe();
        self.update_node_maintenance();
        self.follow_maintenance_of_primary();
        self.protection
            .reconcile(&self.controller, &self.engine, &self.disk);
        self.reconcile_scratch_layers();
        let (ctx, controller, engine) = (&self.ctx, &self.controller, &self.engine);
        self.mount_problems.update(ctx, controller, engine);
        self.verification.start_if_due(ctx, controller, engine);
        self.addresses.remove_strays(ctx, controller);
        self.addresses.track_pauses(ctx, controller);
        self.connections.review(ctx, controller, &self.application);
        self.udp_replies.follow_ports(ctx, self.takeover.record());
        self.update_persistent_guards();
        if self.controller.inputs().phase == Phase::Second {
            self.application.reconcile_secondary();
        }
    }

    fn watch_for_silent_peer(&mut self) {
        let inputs = self.controller.inputs();
        let is_peer_serving = inputs
            .peer
            .as_ref()
            .is_some_and(|peer| peer.candidate.serving);
        let lacks_session = is_peer_serving
            && !inputs.phase.is_primary()
            && !self.engine.view().is_some_and(|view| view.session)
            && silent_peer::can_arbitrate(&inputs.policy);
        let remote = self.ctx.status_store.remote_status(self.ctx.peer);
        let reported_at = remote.map(|remote| remote.at);

        if let Some(presence) = self
            .silent_peer
            .update(Instant::now(), reported_at, lacks_session)
        {
            if presence == Presence::Deaf {
                tracing::warn!(
                    module = self.ctx.module.name,
                    "the peer sends heartbeats, but opens no TCP connection; check the firewalls"
                );
            }
            self.feed_event_to_controller(Event::Presence(presence));
        }
    }

    /// Passes the switchovers that no longer wait for a probe to the controller.
    fn poll_secondary_probe(&mut self) {
        let Some(ready) = self.secondary_probe.take_ready(&self.ctx, &self.controller) else {
            return;
        };
        for reply in ready.swap_replies {
            let result = self.run_command(Command::Swap);
            // Operations conclude that the switchover was aborted if a later status is serving.
            self.publish_status();
            let _ = reply.send(result);
        }
        if ready.has_failback {
            self.feed_event_to_controller(Event::SecondaryProbed);
        }
    }

    /// Informs the controller when the damage of this node's disks begins or ends.
    fn report_damage(&mut self) {
        let is_damaged = self.verification.record().is_damaged();
        let inputs = self.controller.inputs();
        if inputs.damage.is_some() != is_damaged {
            self.feed_event_to_controller(Event::Damaged(is_damaged));
        }
    }

    /// Passes a suspension or confirmation of the arbiter to the controller. The arbiter is
    /// suspended while the peer may use another one.
    fn update_arbiter_suspension(&mut self) {
        let is_suspended = self.ctx.node.is_arbiter_suspended(&self.ctx.module.name);
        if is_suspended == self.controller.inputs().is_arbiter_suspended {
            return;
        }
        // The engine needs the new arbiter before the failover lease moves there.
        if !is_suspended && self.engine.is_running() {
            update_settings_of_running_engine(&self.ctx);
        }
        self.feed_event_to_controller(Event::ArbiterSuspended(is_suspended));
    }

    /// Updates the guards that also work without the daemon: the write protection at boot, and the
    /// systemd drop-ins that start the services only on the primary.
    fn update_persistent_guards(&mut self) {
        let is_unguarded =
            !self.protection.is_on() && self.controller.inputs().phase == Phase::Stopped;
        // Before the first start, the application runs without understudy, and an unreadable
        // replica must keep its existing guards.
        if !is_unguarded && !self.disk.is_replica() {
            return;
        }

        self.application.set_drop_ins_enabled(!is_unguarded);
        self.protection.record_for_boot(&self.ctx, !is_unguarded);

        let name = &self.ctx.module.name;
        let is_exposed = self.ctx.node.writable_views.lock().contains_key(name);
        self.hidden_writes.update(is_unguarded || is_exposed);
    }

    /// Feeds an input to the controller and performs its effects, including any inputs that result
    /// from them.
    fn feed_input_to_controller(&mut self, input: Input) {
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            for effect in self
                .controller
                .apply_input(self.ctx.node.time_since_daemon_start(), input)
            {
                self.execute_effect(effect, &mut inputs);
            }
        }
    }

    fn feed_event_to_controller(&mut self, event: Event) {
        self.feed_input_to_controller(Input::Event(event));
    }
}

/// Builds the failover policy from the configuration.
pub fn build_failover_policy(config: &LocalConfig, module: &Module) -> Policy {
    let kind = if config.cluster.leaves_takeover_to_operator() && !module.is_dataless {
        QuorumKind::Operator
    } else {
        config.quorum().kind()
    };
    let mut policy = Policy::new(kind, config.cluster.profile);
    if let Some(fence) = config.cluster.fence_config_if_used_instead_of_quorum() {
        policy.arbitrates_by_fencing = true;
        if let Some(&peer) = module.nodes.iter().find(|&&id| id != config.local_id) {
            policy.peer_fence_delay = local_fence_delay(peer, config.local_id, fence.delay);
        }
    }
    policy.is_async = module.ack == Ack::Async;
    policy.promises_only_flushes = module.ack == Ack::Fsync;
    policy.preferred = module.preferred;
    policy.failback = module.failback;
    policy.start_after_power_cut = module.start_after_power_cut;
    policy.is_dataless = module.is_dataless;
    policy.has_probed_address = module.virtual_ips.iter().any(|ip| ip.script.is_none());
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
