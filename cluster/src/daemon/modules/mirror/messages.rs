//! Dispatches a module's incoming messages. Those that need a decision go to the controller, and
//! the others are handled here.

use super::Mirror;
use crate::arbiter::ArbiterDecision;
use crate::daemon::mailbox::{AddressOperation, ModuleMessage, Refusal};
use crate::daemon::modules::mirror;
use crate::module::application::AppEvent;
use crate::module::checks::CheckEvent;
use cluster_core::controller::Input;
use cluster_core::failover::{Command, Event, OnFailure, Phase, ReasonCode, Step};
use cluster_core::heartbeat::Presence;
use cluster_core::node_health::{Component, ComponentHealth};
use fsrepl::engine::control;
use fsrepl::engine::control::api::{Request, RestoreResponse, SCHEMA};
use fsrepl_types::identity::IdentityChange;
use fsrepl_types::report::{Failure, FailureKind};
use std::sync::atomic::Ordering::SeqCst;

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
                if let Some(pending) = &self.pending_promotion {
                    pending
                        .peer_reachable
                        .store(presence == Presence::Reachable, SeqCst);
                }
                self.feed_event_to_controller(Event::Presence(presence));
            }
            ModuleMessage::PeerRestarted => self.feed_input_to_controller(Input::PeerRestarted),
            ModuleMessage::Steady(steady) => self.feed_event_to_controller(Event::Steady(steady)),
            ModuleMessage::Health(component, condition) => {
                self.on_health_change(component, condition)
            }
            ModuleMessage::ClientPaths(paths) => self.client_paths = paths,
            ModuleMessage::App(event) => self.on_application_event(event),
            ModuleMessage::Check(event) => self.on_check_event(event),
            ModuleMessage::PromotionDecided(id, decision) => {
                self.on_promotion_decided(id, decision)
            }
            ModuleMessage::PeerRequest(request, reply) => {
                if request.from.node == self.peer {
                    self.consent_reply = Some(reply);
                    self.feed_input_to_controller(Input::PeerRequest(*request));
                }
                // The controller answers a consent request synchronously or not at all, so the
                // reply channel is no longer needed.
                self.consent_reply = None;
            }
            ModuleMessage::Lease(generation, session, lease_message) => self
                .feed_input_to_controller(Input::LeaseMessage(
                    (generation, session),
                    lease_message,
                )),
            ModuleMessage::Quorum(reply, sent_at) => {
                self.feed_input_to_controller(Input::Quorum(reply.into(), sent_at.elapsed()))
            }
            ModuleMessage::SecondaryProbed(id) => self.on_secondary_probed(id),
            ModuleMessage::Command(Command::Swap, reply) if self.is_switchover_possible() => {
                self.probe_secondary_before_swap(reply)
            }
            ModuleMessage::Command(command, reply) => {
                let result = self.run_command(command);
                if command == Command::Reset {
                    self.reset_obstacles();
                }
                if result.is_ok() {
                    self.status_store
                        .save_desired_state_for_command(&self.module.name, command);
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
            ModuleMessage::ConfigFilesChanged(module) => self.module = module,
            ModuleMessage::Guard { is_on, done } => {
                self.set_write_protection(is_on);
                drop(done);
            }
            ModuleMessage::FinishEdits { is_source, reply } => {
                drop(reply.send(self.finish_offline_edits(is_source)))
            }
            ModuleMessage::Drain(_) | ModuleMessage::FarmHeartbeat(..) => {}
            ModuleMessage::Checks(on) => {
                self.checks_on = on;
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
            ModuleMessage::PackageRunStarted(_waiter) => self.reconcile_scratch_layers(),
            ModuleMessage::PackageRunFinished(waiter) => self.on_package_run_finished(waiter),
            ModuleMessage::ApplicationSearched(search) => self.on_application_searched(search),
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
                self.status_store.log_notice(
                    &self.module.name,
                    &format!("the virtual address could not be {verb}: {cause}"),
                    ReasonCode::AddressFailed,
                );
                if operation == AddressOperation::Add {
                    self.feed_input_to_controller(Input::AddressesFailed(cause.to_string()));
                }
            }
            ModuleMessage::MissingDependency(missing) => self.set_missing_dependency(missing),
            ModuleMessage::Replaced(notice) => {
                self.feed_event_to_controller(Event::Replaced(notice))
            }
            ModuleMessage::PeerReplaced(reply) => drop(reply.send(self.on_peer_replaced())),
            ModuleMessage::Drift(lines) => self.drift_values = lines,
            ModuleMessage::Installed(installation) => self.takeover.set_installation(installation),
            ModuleMessage::Shutdown | ModuleMessage::Superseded(_) => {}
        }
    }

    pub(super) fn on_health_change(&mut self, component: Component, condition: ComponentHealth) {
        let health = &self.controller.inputs().health;
        if *health.get(component) == condition {
            return;
        }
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
        self.status_store
            .log_notice(&self.module.name, text, ReasonCode::NodeHealth);
        if !condition.is_healthy() {
            self.record_component_failure(component);
        }
        self.feed_event_to_controller(Event::Health(component, condition));
    }

    fn on_promotion_decided(&mut self, id: u64, decision: ArbiterDecision) {
        if self
            .pending_promotion
            .as_ref()
            .is_none_or(|pending| pending.id != id)
        {
            return;
        }
        let input = match decision {
            ArbiterDecision::Granted { superseded, .. } => Input::Granted(superseded),
            ArbiterDecision::Refused { reason, missing } => Input::Refused(reason, missing),
            ArbiterDecision::SuspendTimeout => Input::Event(Event::SuspendTimeout),
            ArbiterDecision::Cancelled => return,
        };
        self.pending_promotion = None;
        self.feed_input_to_controller(input);
    }

    /// Records that the peer's server was replaced. Its previous disk is refused from now on, and
    /// the new one gets an initial sync.
    fn on_peer_replaced(&mut self) -> Result<(), Failure> {
        if self.disk.is_replica() {
            self.disk.record_identity_change(
                &IdentityChange::ReplacePeer,
                self.engine.is_some(),
                self.app.is_running(),
            )?;
        }
        self.feed_event_to_controller(Event::PeerReplaced);
        Ok(())
    }

    /// Records which required module is not serving, if any. The controller gets an event only on a
    /// change, because a repeated `ChecksPassed` could resume a module that is waiting for a
    /// different, still failing check.
    fn set_missing_dependency(&mut self, missing: Option<String>) {
        if self.missing_dependency == missing {
            return;
        }
        match &missing {
            Some(name) => self.feed_event_to_controller(Event::CheckFailed(
                format!("dependency on {name}"),
                OnFailure::Wait,
            )),
            None => self.feed_event_to_controller(Event::ChecksPassed),
        }
        self.missing_dependency = missing;
    }

    /// Restores the pre-resync snapshot, through the engine if one is running and directly
    /// otherwise. The node is not promoted meanwhile, because that requires the operator's
    /// `--accept` override.
    fn restore_pre_resync_snapshot(&mut self, dry_run: bool) -> Result<RestoreResponse, Failure> {
        let name = self.module.name.clone();
        if self.engine.is_some() {
            crate::watchdog::declare_wait(mirror::RESTORE_TIMEOUT);
            return control::call_engine(
                &self.node.config.paths.run,
                &name,
                &Request::RestoreSnapshot { dry_run },
                mirror::RESTORE_TIMEOUT,
            );
        }
        if !matches!(
            self.controller.failover_state_machine().phase(),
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
        if self.node.maintenance.is_on() {
            return Err(Failure::new(
                FailureKind::Refused,
                format!("cannot restore the pre-resync snapshot of {name}"),
                "the node is in maintenance",
                "run `understudy maintenance off` first",
            ));
        }
        let result = self.disk.restore_pre_resync_snapshot(dry_run)?;
        if !dry_run {
            self.status_store.log_notice(
                &name,
                "restored the snapshot from before the interrupted resync",
                ReasonCode::SnapshotRestored,
            );
            self.feed_input_to_controller(Input::Stored(
                self.disk.build_controller_input_from_disk_metadata(),
            ));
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
        let is_stopped = self.controller.failover_state_machine().phase() == Phase::Stopped;
        if is_stopped && command == Command::Start {
            self.refuse_start_during_edits()?;
        }
        let may_have_changed = match command {
            Command::Start => is_stopped,
            Command::Promote(_) => self.disk.unavailable.is_some(),
            _ => false,
        };
        if may_have_changed && self.engine.is_none() {
            self.reload_replica_metadata_from_disk();
            self.feed_input_to_controller(Input::Stored(
                self.disk.build_controller_input_from_disk_metadata(),
            ));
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
        let steps = self
            .controller
            .dry_run(self.node.time_since_daemon_start(), command)
            .map_err(|refusal| self.name_incomplete_directories(refusal))?;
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

    fn on_application_event(&mut self, event: AppEvent) {
        match &event {
            AppEvent::Started => self.checks.set_application_running(true),
            AppEvent::ProcessUnkillable(processes) => {
                tracing::error!(
                    module = self.module.name,
                    processes,
                    "some processes of the application could not be killed; revoking their access \
                     to the replicated directory"
                );
            }
            AppEvent::Stopped | AppEvent::Failed(_) => {}
        }
        // The engine is stopped even if some processes could not be killed.
        self.feed_event_to_controller(event.into_failover_event().unwrap_or(Event::AppStopped));
    }

    fn on_check_event(&mut self, event: CheckEvent) {
        match &event {
            CheckEvent::Failed {
                name,
                reason: cause,
                ..
            } => {
                self.status_store.log_notice(
                    &self.module.name,
                    &format!("the check `{name}` is failing: {cause}"),
                    ReasonCode::CheckFailed,
                );
            }
            CheckEvent::Passed { name } => {
                self.status_store.log_notice(
                    &self.module.name,
                    &format!("check {name} passes"),
                    ReasonCode::CheckPassed,
                );
            }
            CheckEvent::WaitCleared => {}
        }
        // Stopping the application resets the checks, so their last success is recorded first.
        if let Some(last_success) = self.last_success_of_failing_checks() {
            self.evidence.record_failure(last_success);
        }
        if let Some(event) = event.into_failover_event() {
            self.feed_event_to_controller(event);
        }
    }
}
