//! Dispatches a module's incoming messages. Those that need a decision go to the controller, and
//! the others are handled here.

use super::Mirror;
use super::secondary_probe::is_switchover_possible;
use crate::daemon::mailbox::{AddressOperation, ModuleMessage, Refusal};
use crate::daemon::modules::mirror;
use crate::engine::{EngineExit, ProcessEvent};
use crate::module::application::AppEvent;
use crate::module::checks::CheckEvent;
use cluster_core::controller::Input;
use cluster_core::failover::{Command, Event, Phase, ReasonCode, Step};
use cluster_core::node_health::{Component, ComponentHealth};
use fsrepl::engine::control;
use fsrepl::engine::control::api::{Request, RestoreResponse, SCHEMA};
use fsrepl_types::identity::IdentityChange;
use fsrepl_types::report::{Failure, FailureKind};
use std::time::Instant;

impl Mirror {
    pub(super) fn handle_message(&mut self, message: ModuleMessage) {
        match message {
            ModuleMessage::Engine(id, engine_event) => self.handle_engine_event(id, engine_event),
            ModuleMessage::Peer(advertised) => {
                if self.controller.inputs().peer.as_ref() != Some(&*advertised) {
                    self.feed_event_to_controller(Event::Peer(*advertised));
                }
            }
            ModuleMessage::Presence(presence) => {
                self.silent_peer.record_heartbeats(presence);
                self.feed_event_to_controller(Event::Presence(presence))
            }
            ModuleMessage::PeerRestarted => self.feed_input_to_controller(Input::PeerRestarted),
            ModuleMessage::PeerResigned(generation) => {
                self.feed_event_to_controller(Event::PeerResigned(generation))
            }
            ModuleMessage::Steady(steady) => self.feed_event_to_controller(Event::Steady(steady)),
            ModuleMessage::Health(component, condition) => {
                self.on_health_change(component, condition)
            }
            ModuleMessage::ClientPaths(paths) => self.client_view.set_paths(paths),
            ModuleMessage::App(AppEvent::Ready) => {
                self.connections.admit_clients(&self.ctx, &self.controller)
            }
            ModuleMessage::App(event) => {
                self.feed_event_to_controller(self.application.handle_event(&self.ctx, event))
            }
            ModuleMessage::Check(event) => self.on_check_event(event),
            ModuleMessage::PromotionDecided(id, decision) => {
                if let Some(input) = self.arbitration.finish_promotion(id, decision) {
                    self.feed_input_to_controller(input);
                }
            }
            ModuleMessage::PeerRequest(request, reply) => {
                if request.from.node == self.ctx.peer {
                    self.arbitration.set_consent_reply(Some(reply));
                    self.feed_input_to_controller(Input::PeerRequest(*request));
                }
                // The controller answers a consent request synchronously or not at all, so the
                // reply channel is no longer needed.
                self.arbitration.set_consent_reply(None);
            }
            ModuleMessage::Lease(generation, session, lease_message) => self
                .feed_input_to_controller(Input::LeaseMessage(
                    (generation, session),
                    lease_message,
                )),
            ModuleMessage::Quorum(reply, sent_at) => {
                self.feed_input_to_controller(Input::Quorum(reply.into(), sent_at.elapsed()))
            }
            ModuleMessage::SecondaryProbed(id) => self.secondary_probe.record_end(id),
            ModuleMessage::Command(Command::Swap, reply)
                if is_switchover_possible(&self.ctx, &self.controller) =>
            {
                let waiting = self.secondary_probe.join(&self.ctx, &self.engine);
                waiting.swap_replies.push(reply);
            }
            ModuleMessage::Command(command, reply) => {
                let inputs = self.controller.inputs();
                if command == Command::Start
                    && inputs.phase == Phase::Stopped
                    && inputs.serving_peer().is_some()
                {
                    self.disk.accept_visible_directories();
                }
                let result = self.run_command(command);
                if command == Command::Reset {
                    self.takeover.forget_failed_start();
                    self.publisher.repeat_audit();
                }
                if result.is_ok() {
                    self.ctx
                        .status_store
                        .save_desired_state_for_command(&self.ctx.module.name, command);
                }
                let _ = reply.send(result);
            }
            ModuleMessage::DryRun(command, reply) => {
                drop(reply.send(self.dry_run_command(command)))
            }
            ModuleMessage::TransientCommand(command, reply) => {
                drop(reply.send(self.run_command(command)))
            }
            ModuleMessage::RestoreSnapshot(dry_run, reply) => {
                drop(reply.send(self.restore_pre_resync_snapshot(dry_run)))
            }
            ModuleMessage::ConfigFilesChanged(module) => self.ctx.module = module,
            ModuleMessage::Guard { is_on, done } => {
                self.set_write_protection(is_on);
                drop(done);
            }
            ModuleMessage::FinishEdits { is_source, reply } => {
                drop(reply.send(self.finish_offline_edits(is_source)))
            }
            ModuleMessage::Drain(_) | ModuleMessage::FarmHeartbeat(..) => {}
            ModuleMessage::Checks(on) => {
                self.application.set_checks_on(on);
                self.update_check_enablement();
                if !on {
                    self.feed_event_to_controller(Event::ChecksPassed);
                }
            }
            ModuleMessage::MaintenanceChanged => {
                self.update_module_maintenance();
                self.update_node_maintenance();
            }
            ModuleMessage::Resume => self.resume(),
            ModuleMessage::PackageRun(_waiter) => self.reconcile_scratch_layers(),
            ModuleMessage::ApplicationSearched(id, seen) => self.on_application_searched(id, seen),
            ModuleMessage::AddressLost(cause) => {
                self.feed_input_to_controller(Input::AddressLost(cause))
            }
            // The periodic tasks, which follow every message, remove a stray address.
            ModuleMessage::AddressAppeared => {}
            ModuleMessage::ArbiterChanged => self.update_arbiter_suspension(),
            // Failing to add an address is as serious as failing to start the application. An
            // address that was not removed is overridden by the node that adds it next.
            ModuleMessage::AddressScriptFailed(operation, cause) => {
                let verb = if operation == AddressOperation::Add {
                    "added"
                } else {
                    "removed"
                };
                self.ctx.log_notice(
                    &format!("the virtual address could not be {verb}: {cause}"),
                    ReasonCode::AddressFailed,
                );
                if operation == AddressOperation::Add {
                    self.feed_input_to_controller(Input::AddressesFailed(cause.to_string()));
                }
            }
            ModuleMessage::MissingDependency(missing) => {
                if let Some(event) = self.application.set_missing_dependency(missing) {
                    self.feed_event_to_controller(event);
                }
            }
            ModuleMessage::Replaced(notice) => {
                self.feed_event_to_controller(Event::Replaced(notice))
            }
            ModuleMessage::PeerReplaced(reply) => drop(reply.send(self.on_peer_replaced())),
            ModuleMessage::Drift(lines) => self.publisher.set_drift_values(lines),
            ModuleMessage::Installed(installation) => self.takeover.set_installation(installation),
            ModuleMessage::ClientFailed(reason) => {
                self.takeover.record_failed_start(&self.ctx, reason)
            }
            ModuleMessage::Shutdown | ModuleMessage::Superseded(_) => {}
        }
    }

    fn handle_engine_event(&mut self, id: u64, event: ProcessEvent) {
        // The last reports of a stopped engine count too. They precede those of its successor.
        if let ProcessEvent::Status(view) = &event {
            self.verification.record_disk_errors(&self.ctx, view);
        }
        if !self.engine.is_current(id) {
            return;
        }
        match event {
            ProcessEvent::Status(view) => {
                if self.disk.update_from_engine_status(&view) {
                    self.feed_input_to_controller(self.disk.build_input());
                }
                // A resync ends with a flush on both nodes, so no probe has to be awaited.
                if view.in_sync && !self.engine.view().is_some_and(|view| view.in_sync) {
                    self.evidence.record_completed_resync(Instant::now());
                }
                let is_verifying = view.verifying;
                let report = self.engine.record_status(&self.ctx, *view);
                self.feed_input_to_controller(report);
                self.notify_controller_if_verify_state_changed(is_verifying);
            }
            ProcessEvent::Health(component, condition) => {
                self.on_health_change(component, condition)
            }
            ProcessEvent::Writes(at, writes) => self.evidence.record_measurement(at, writes),
            ProcessEvent::Exited(exit) => {
                self.engine.forget_process();
                self.reload_replica_metadata_from_disk();
                self.feed_input_to_controller(self.disk.build_input());
                self.feed_input_to_controller(Input::EngineExited(match exit {
                    EngineExit::Clean => None,
                    EngineExit::Failed(cause, reason) => Some((cause, reason)),
                }));
            }
        }
    }

    pub(super) fn notify_controller_if_verify_state_changed(&mut self, is_verifying: bool) {
        if self.controller.inputs().is_verifying != is_verifying {
            self.feed_event_to_controller(Event::Verifying(is_verifying));
        }
    }

    fn on_health_change(&mut self, component: Component, condition: ComponentHealth) {
        let health = &self.controller.inputs().health;
        if *health.get(component) == condition {
            return;
        }
        // A suspect component may fail for the same reason.
        let is_new_reason = health.get(component).reason() != condition.reason();
        if component == Component::Disk && !condition.is_healthy() {
            self.disk.probe_state_directory();
        }
        let text = match (&condition, component) {
            (ComponentHealth::Healthy, Component::Disk) => "the disks are responding again",
            (ComponentHealth::Healthy, Component::Engine) => {
                "the replication engine is responding again"
            }
            (ComponentHealth::Healthy, Component::ClientNetwork) => {
                "the client network works again"
            }
            (condition, _) => condition.reason(),
        };
        if condition.is_healthy() {
            self.ctx.log_notice(text, ReasonCode::NodeRecovered);
        } else {
            if is_new_reason {
                self.ctx.log_notice(text, ReasonCode::NodeHealth);
            }
            self.evidence.record_component_failure(component);
        }
        self.feed_event_to_controller(Event::Health(component, condition));
    }

    /// Records that the peer's server was replaced. Its previous disk is refused from now on, and
    /// the new one gets an initial sync.
    fn on_peer_replaced(&mut self) -> Result<(), Failure> {
        if self.disk.is_replica() {
            self.disk.record_identity_change(
                &IdentityChange::ReplacePeer,
                self.engine.is_running(),
                self.application.is_running(),
            )?;
        }
        self.feed_event_to_controller(Event::PeerReplaced);
        Ok(())
    }

    /// Restores the pre-resync snapshot, through the engine if one is running and directly
    /// otherwise. The node is not promoted meanwhile, because that requires the operator's
    /// `--accept` override.
    fn restore_pre_resync_snapshot(&mut self, dry_run: bool) -> Result<RestoreResponse, Failure> {
        let name = self.ctx.module.name.clone();
        if self.engine.is_running() {
            crate::watchdog::declare_wait(mirror::RESTORE_TIMEOUT);
            return control::call_engine(
                &self.ctx.node.config.paths.run,
                &name,
                &Request::RestoreSnapshot { dry_run },
                mirror::RESTORE_TIMEOUT,
            );
        }
        if !matches!(
            self.controller.inputs().phase,
            Phase::Waiting | Phase::Stopped
        ) || !self.ensure_application_stopped()
        {
            let (cause, hint) = (
                "the module or its application is still active on this node",
                "stop the module on this node first",
            );
            return Err(Failure::new(
                FailureKind::Refused,
                format!("cannot restore the pre-resync snapshot of {name}"),
                cause,
                hint,
            ));
        }
        if self.ctx.node.maintenance.is_on() {
            return Err(Failure::new(
                FailureKind::Refused,
                format!("cannot restore the pre-resync snapshot of {name}"),
                "the node is in maintenance",
                "run `understudy maintenance off` first",
            ));
        }
        let result = self.disk.restore_pre_resync_snapshot(dry_run)?;
        if !dry_run {
            self.ctx.log_notice(
                "restored the snapshot from before the interrupted resync",
                ReasonCode::SnapshotRestored,
            );
            self.feed_input_to_controller(self.disk.build_input());
        }
        Ok(RestoreResponse {
            schema: SCHEMA,
            dry_run,
            restored: result,
        })
    }

    pub(super) fn run_command(&mut self, command: Command) -> Result<String, Refusal> {
        self.maintenance.cancel_start_on_stop(command);
        // The file system may have been repaired, remounted or replaced while the module was
        // stopped.
        let is_stopped = self.controller.inputs().phase == Phase::Stopped;
        if is_stopped && command == Command::Start {
            self.refuse_start_during_edits()?;
        }
        let may_have_changed = match command {
            Command::Start => is_stopped,
            Command::Promote(_) => self.disk.unavailable.is_some(),
            _ => false,
        };
        if may_have_changed && !self.engine.is_running() {
            self.reload_replica_metadata_from_disk();
            self.feed_input_to_controller(self.disk.build_input());
        }
        self.feed_event_to_controller(Event::Command(command));
        match self.controller.take_refusal() {
            Some(refusal) => Err(self.name_incomplete_directories(refusal)),
            None => Ok(self
                .controller
                .failover_state_machine()
                .reason_and_code()
                .0
                .to_owned()),
        }
    }

    /// Shows what `--accept` would serve.
    fn name_incomplete_directories(&self, mut refusal: Refusal) -> Refusal {
        for clause in self
            .disk
            .describe_changed_disks()
            .iter()
            .filter(|_| refusal.required_accept.is_some())
        {
            refusal.reason = format!("{}; {clause}", refusal.reason);
        }
        refusal
    }

    fn dry_run_command(&self, command: Command) -> Result<(String, Option<ReasonCode>), Refusal> {
        let mut steps = self
            .controller
            .dry_run(self.ctx.node.time_since_daemon_start(), command)
            .map_err(|refusal| self.name_incomplete_directories(refusal))?;
        // A dry run does not record the operator's choice, so its later steps still see the split.
        if steps.first().map(|step| step.reason_code) == Some(ReasonCode::SplitAccepted) {
            steps.truncate(1);
        }

        let describe = |step: &Step| {
            if step.actions.is_empty() {
                step.reason.clone()
            } else {
                format!("{} ({})", step.reason, step.describe_actions())
            }
        };
        let descriptions: Vec<String> = steps.iter().map(describe).collect();
        // The first step of `start` only begins to determine this node's role, so report the last
        // step as the outcome. For other commands, the first step is the outcome.
        let deciding_step = if command == Command::Start {
            steps.last()
        } else {
            steps.first()
        };
        Ok(deciding_step.map_or_else(
            || ("nothing changes".into(), None),
            |step| (descriptions.join("; then "), Some(step.reason_code)),
        ))
    }

    fn on_check_event(&mut self, event: CheckEvent) {
        match &event {
            CheckEvent::Failed {
                name,
                reason: cause,
                ..
            } => {
                self.ctx.log_notice(
                    &format!("the check `{name}` is failing: {cause}"),
                    ReasonCode::CheckFailed,
                );
            }
            CheckEvent::Passed { name } => {
                self.ctx
                    .log_notice(&format!("check {name} passes"), ReasonCode::CheckPassed);
            }
            CheckEvent::WaitCleared => {}
        }
        // Stopping the application resets the checks, so their last success is recorded first.
        if let Some(last_success) = self.application.last_success_of_failing_checks(&self.ctx) {
            self.evidence.record_failure(last_success);
        }
        if let Some(event) = event.into_failover_event() {
            if matches!(event, Event::AppFailed(_)) {
                let name = &self.ctx.module.name;
                let hint = format!("before a manual stop, run `understudy maintenance on {name}`");
                self.ctx.log_notice(&hint, ReasonCode::Maintenance);
            }
            self.feed_event_to_controller(event);
        }
    }
}
