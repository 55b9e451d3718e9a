//! Starts the module's engine, reattaches to that of an earlier daemon, and handles its events.

use super::fence::FenceError;
use super::{APP_KILL_TIMEOUT, ENGINE_KILL_TIMEOUT, ENGINE_RETIRE_TIMEOUT, Mirror};
use crate::daemon::config::pending_changes::reload_engine;
use crate::daemon::mailbox::ModuleMessage;
use crate::daemon::monitors::environment::runs_different_binary;
use crate::engine::{
    Engine, EngineExit, EngineSpec, ProcessEvent, RoleSpec, SettingsRequest, request_settings,
};
use crate::module::stale::StaleError;
use crate::module::systemd::Systemd;
use cluster_core::controller::{EngineReport, Input};
use cluster_core::failover::{Command, Event, ReasonCode};
use fsrepl::engine::control::api::{EngineView, RecordResponse, Request};
use fsrepl::engine::mount::abort_fuse_connection;
use fsrepl_types::report::{Cause, EngineReason, Failure, OpenEnum, State};
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// The reason why the engine was not started. The last three apply only to a promotion.
#[derive(Debug, thiserror::Error)]
pub(super) enum EngineStartError {
    #[error("the previous instance of the application is still using the replicated directory")]
    ApplicationNotStopped,
    #[error("an earlier operation on the replicated directory is still waiting for a disk")]
    DiskBlocked,
    #[error("{0}")]
    Unavailable(String),
    #[error(transparent)]
    Spawn(Failure),
    #[error(transparent)]
    Fence(#[from] FenceError),
    #[error(
        "the required path {} is missing in {}: is its disk mounted?",
        .path.display(),
        .directory.display()
    )]
    RequiredPathMissing { path: PathBuf, directory: PathBuf },
    #[error(transparent)]
    StaleApplication(#[from] StaleError),
}

impl Mirror {
    /// Starts the engine in the given role.
    pub(super) fn start_engine(&mut self, role: RoleSpec) -> Result<(), EngineStartError> {
        if !self.ensure_application_stopped() {
            return Err(EngineStartError::ApplicationNotStopped);
        }
        if self.disk.is_blocked() {
            return Err(EngineStartError::DiskBlocked);
        }
        // The role was chosen before the replica was last read. The directories are polled only
        // while the module waits, so with a running engine they would remain unavailable.
        if let Some(reason) = self.disk.unavailable.clone() {
            return Err(EngineStartError::Unavailable(reason));
        }
        if !self.disk.is_replica() {
            self.verification.record.forget_disks();
        }
        if matches!(role, RoleSpec::Primary(_)) {
            self.disk.mark_primary_engine_running();
        }
        self.discard_scratch_layers();
        let spec = self.build_engine_spec(role);
        let (id, on_event) = self.create_event_handler();
        let engine = Engine::start(&self.node.config.paths, &spec, on_event)
            .map_err(EngineStartError::Spawn)?;
        self.engine_outdated = false;
        self.register_engine_pid(engine.pid());
        self.engine = Some((id, engine));
        self.view = None;
        Ok(())
    }

    fn create_event_handler(&mut self) -> (u64, impl Fn(ProcessEvent) + Send + Sync + 'static) {
        self.last_id += 1;
        let (id, mailbox) = (self.last_id, self.mailbox.clone());
        (id, move |event| {
            drop(mailbox.send(ModuleMessage::Engine(id, event)))
        })
    }

    /// Records the engine's PID and moves it to its own systemd scope, so that it survives a stop
    /// or restart of the daemon's unit.
    fn register_engine_pid(&self, pid: u32) {
        *self.engine_pid.lock() = Some(pid);
        let (Some(systemd), name) = (Systemd::detect(), self.module.name.clone()) else {
            return;
        };
        let move_to_scope = move || {
            systemd
                .move_replication_engine_to_own_scope(&name, pid)
                .unwrap_or_else(|cause| {
                    tracing::debug!(
                        module = name,
                        %cause,
                        "failed to move the replication engine out of the daemon's systemd unit \
                         into its own scope"
                    )
                })
        };
        // Moving the engine to its own systemd scope is best effort.
        let _ = std::thread::Builder::new()
            .name("move-out".into())
            .spawn(move_to_scope);
    }

    fn build_engine_spec(&self, role: RoleSpec) -> EngineSpec {
        let config = &self.node.config;
        let is_primary = matches!(role, RoleSpec::Primary(_));
        let mut spec =
            EngineSpec::from_config(&config.cluster, &self.module, config.local_id, role);
        if is_primary
            && self
                .status_store
                .desired_state(&self.module.name)
                .restore
                .is_unmounted()
        {
            for volume in spec
                .directories
                .iter_mut()
                .flat_map(|directory| &mut directory.volume)
            {
                (volume.mount, volume.mount_options) = (None, Vec::new());
            }
        }
        spec
    }

    /// Passes the settings that can change at run time to an engine that an earlier daemon started.
    pub(super) fn update_settings_of_running_engine(&self) {
        let (paths, module) = (&self.node.config.paths, &self.module.name);
        // The role is not among these settings.
        let mut current = self.build_engine_spec(RoleSpec::Secondary { discard: false });
        let is_reachable = request_settings(&paths.run, module, SettingsRequest::Report {}).is_ok();
        let written = paths.update_spec(module, |spec| {
            // The previous arbiter may still hold the failover lease.
            if self.node.is_arbiter_suspended(module) {
                (current.quorum, current.fence) = (spec.quorum.clone(), spec.fence.clone());
            }
            // Without a reload, the engine reads the file only before an arbitration, so it would
            // not renew an added virtual IP.
            if is_reachable {
                spec.adopt_live_settings(&current)
            } else {
                spec.adopt_arbiters(&current)
            }
        });
        let cause = match written {
            Ok(()) if is_reachable => match reload_engine(&self.node, module) {
                Ok(_) => return,
                Err(failure) => failure.without_hint(),
            },
            Err(err) if err.kind() != std::io::ErrorKind::NotFound => err.to_string(),
            _ => return,
        };
        tracing::warn!(
            module,
            cause,
            "failed to send the current settings to the replication engine; if it is running, it \
             uses the previous settings until the next switchover"
        );
    }

    /// Reattaches to the engine and the application that an earlier daemon started. If there is no
    /// engine, reads the replica from disk.
    pub(super) fn reattach_engine_and_application(&mut self) {
        self.update_settings_of_running_engine();
        let started_at = Instant::now();
        let (id, on_event) = self.create_event_handler();
        let Some((engine, view)) = Engine::reattach(
            &self.node.config.paths,
            &self.module.name,
            self.node.config.cluster.profile,
            on_event,
        ) else {
            if let Some(engine) =
                Engine::find_unresponsive(&self.node.config.paths, &self.module.name)
            {
                self.kill_engine(&engine);
            }
            return self.stop_leftover_processes();
        };
        self.engine_outdated = runs_different_binary(engine.pid());
        self.adopted_at = view.is_primary().then_some(started_at);
        self.register_engine_pid(engine.pid());
        self.engine = Some((id, engine));
        self.view = Some(view.clone());
        self.record_disk_errors(&view);
        if view.is_primary() {
            self.disk.mark_primary_engine_running();
        }
        if view.is_retired {
            // The engine was already shutting down, so it cannot be reused.
            return self.stop_leftover_processes();
        }
        self.disk.update_from_engine_status(&view);
        self.feed_input_to_controller(Input::Stored(
            self.disk.build_controller_input_from_disk_metadata(),
        ));
        let app_running = view.is_primary() && view.serving && self.app.adopt_running_application();
        if app_running {
            self.stale.mark_application_as_started_after_mount();
        }
        self.checks.set_application_running(app_running);
        // The earlier daemon may have died before it completed a stop.
        if self.status_store.is_stop_recorded(&self.module.name) || self.node.maintenance.is_on() {
            self.feed_event_to_controller(Event::Command(Command::Stop));
        }
        self.feed_input_to_controller(Input::FoundRunning(to_engine_report(&view), app_running));
        if self.controller.should_hold_virtual_ips()
            && let Err(cause) = self.acquire_virtual_ips(self.controller.script_context().into())
        {
            tracing::error!(module = self.module.name, %cause, "failed to add the virtual address");
        }
        self.notify_controller_if_verify_state_changed(view.verifying);
    }

    fn notify_controller_if_verify_state_changed(&mut self, is_verifying: bool) {
        if self.controller.inputs().is_verifying != is_verifying {
            self.feed_event_to_controller(Event::Verifying(is_verifying));
        }
    }

    /// Kills an application that has no serving engine, releases the addresses and stops any
    /// remaining engine.
    fn stop_leftover_processes(&mut self) {
        if self.app.adopt_running_application() {
            self.app.kill(self.controller.script_context().into());
        }
        self.release_virtual_ips(self.controller.script_context().into());
        self.stop_engine();
        self.feed_input_to_controller(Input::Stored(
            self.disk.build_controller_input_from_disk_metadata(),
        ));
    }

    /// Kills the application if no engine is running, and waits briefly. Returns false if it is
    /// still running without an engine.
    ///
    /// Without its engine, the application would reach the backing directory, where its writes
    /// would succeed without being replicated and later be lost.
    pub(super) fn ensure_application_stopped(&mut self) -> bool {
        if self.engine.is_some() || !self.app.is_running() {
            return true;
        }
        self.app.kill(self.controller.script_context().into());
        let deadline = Instant::now() + APP_KILL_TIMEOUT;
        while self.app.is_running() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(2));
        }
        !self.app.is_running()
    }

    pub(super) fn handle_engine_event(&mut self, id: u64, event: ProcessEvent) {
        // The last reports of a stopped engine count too. They precede those of its successor.
        if let ProcessEvent::Status(view) = &event {
            self.record_disk_errors(view);
        }
        if self
            .engine
            .as_ref()
            .is_none_or(|(current, _)| *current != id)
        {
            return;
        }
        match event {
            ProcessEvent::Status(view) => {
                if self.disk.update_from_engine_status(&view) {
                    self.feed_input_to_controller(Input::Stored(
                        self.disk.build_controller_input_from_disk_metadata(),
                    ));
                }
                // A resync ends with a flush on both nodes, so no probe has to be awaited.
                if view.in_sync && !self.view.as_ref().is_some_and(|view| view.in_sync) {
                    self.evidence.record_completed_resync(Instant::now());
                }
                let report = to_engine_report(&view);
                let seen_notices = self.view.take().map_or_else(Vec::new, |view| view.notices);
                for notice in view
                    .notices
                    .iter()
                    .filter(|notice| !seen_notices.contains(notice))
                {
                    self.status_store.log_notice(
                        &self.module.name,
                        &notice.text,
                        OpenEnum::<ReasonCode>::from_name(notice.code.as_str()),
                    );
                }
                let is_verifying = view.verifying;
                self.view = Some(*view);
                self.feed_input_to_controller(Input::Engine(report));
                self.notify_controller_if_verify_state_changed(is_verifying);
            }
            ProcessEvent::Health(component, condition) => {
                self.on_health_change(component, condition)
            }
            ProcessEvent::Writes(at, writes) => self.evidence.record_measurement(at, writes),
            ProcessEvent::Exited(exit) => {
                (self.engine, self.view) = (None, None);
                self.reload_replica_metadata_from_disk();
                self.feed_input_to_controller(Input::Stored(
                    self.disk.build_controller_input_from_disk_metadata(),
                ));
                self.feed_input_to_controller(Input::EngineExited(match exit {
                    EngineExit::Clean => None,
                    EngineExit::Failed(cause, reason) => Some((cause, reason)),
                }));
            }
        }
    }

    /// Kills `engine` and aborts its FUSE connections. Returns false if it has not exited because
    /// it is blocked on a disk. It executes nothing further then, but the directories stay
    /// unavailable until its last system call has returned.
    pub(super) fn kill_engine(&mut self, engine: &Engine) -> bool {
        engine.kill();
        for replicate in &self.module.replicate {
            // The connection is already gone if the engine has exited.
            if let Err(err) = abort_fuse_connection(&replicate.directory)
                && !engine.has_exited()
            {
                tracing::warn!(
                    module = self.module.name,
                    %err,
                    "failed to abort the FUSE connection"
                );
            }
        }
        let has_exited = engine.wait_for_exit(ENGINE_KILL_TIMEOUT);
        if !has_exited {
            self.disk.wait_for_blocked_engine(engine.clone());
        }
        has_exited
    }

    /// Stops an engine whose disk has failed, and marks the directories as unavailable.
    pub(super) fn abandon_engine(&mut self, reason: String) {
        if self.view.take().is_some_and(|view| view.is_primary()) {
            self.retire_primary_engine();
        }
        if let Some((_, engine)) = self.engine.take() {
            self.kill_engine(&engine);
        }
        self.disk.mark_disk_failed(reason);
    }

    /// Makes the engine stop acknowledging writes, and stores its final metadata, which can no
    /// longer be read from a failed disk.
    pub(super) fn retire_primary_engine(&mut self) {
        let Some((_, engine)) = &self.engine else {
            return;
        };
        match engine.call::<RecordResponse>(&Request::Retire {}, ENGINE_RETIRE_TIMEOUT) {
            Ok(response) => self.disk.set_final_identity(response.identity),
            Err(err) => tracing::warn!(
                module = self.module.name,
                err = %err.without_hint(),
                "the replication engine did not report its final state"
            ),
        }
    }

    /// Makes the engine connect immediately, because the peer's engine has just started as
    /// secondary.
    pub(super) fn request_immediate_peer_connection(&self) {
        let Some((_, engine)) = self.engine.clone() else {
            return;
        };
        let module = self.module.name.clone();
        self.node.peers.outboxes.spawn_job(move || {
            if let Err(cause) = engine.send_request(&Request::ConnectNow {}) {
                tracing::debug!(
                    module,
                    %cause,
                    "failed to make the replication engine connect immediately; \
                     it retries by itself"
                );
            }
        });
    }

    /// Returns the input for an engine that failed to start, which is treated as an exit.
    pub(super) fn build_engine_start_failure_event(err: EngineStartError) -> Input {
        Input::EngineExited(Some((Cause::Failed, err.to_string())))
    }
}

/// Converts an engine's status for the controller.
pub(super) fn to_engine_report(view: &EngineView) -> EngineReport {
    EngineReport {
        primary: view.is_primary(),
        serving: view.serving,
        unmounted: view.unmounted.clone(),
        is_mount_disconnected: view.is_mount_disconnected,
        session: view.session,
        in_sync: view.in_sync,
        alone: view.state == State::Alone,
        suspend_reason: view
            .suspension
            .as_ref()
            .map(|holding| holding.reason.clone()),
        exit_cause: view.exit_cause(),
        is_retired: view.is_retired,
        refused: view.has_refused_primary(),
        primary_stopped_cleanly: !view.is_primary()
            && view.reason_code == EngineReason::PrimaryStopped,
        reason: view.reason.clone(),
    }
}
