//! Starts, stops and checks the module's application.

use super::APP_KILL_TIMEOUT;
use super::context::ModuleContext;
use super::data::LocalReplica;
use super::engine::EngineSupervisor;
use super::stale::StaleGuard;
use crate::daemon::mailbox::collect_check_statuses;
use crate::daemon::modules::{file_watch::FileWatch, parts};
use crate::module::CallContext;
use crate::module::application::{
    AppEvent, ApplicationRunner, ApplicationSpec, kill_directory_users_once,
};
use crate::module::checks::Checks;
use crate::module::stale::StaleError;
use cluster_api::status::CheckStatus;
use cluster_config::{CheckKind, FailurePolicy};
use cluster_core::controller::{Controller, Input, ScriptContext};
use cluster_core::failover::{Event, OnFailure, ReasonCode};
use fsrepl::engine::control::api::EngineView;
use fsrepl::engine::mount::has_dead_engine_mount;
use std::time::{Duration, Instant};
use std::{io, sync::Arc};

impl From<ScriptContext> for CallContext {
    fn from(context: ScriptContext) -> CallContext {
        CallContext::new(
            context.state.into(),
            context.next.into(),
            context.action.into(),
        )
    }
}

/// The application of one module, and its health checks.
pub(super) struct Application {
    runner: ApplicationRunner,
    spec: ApplicationSpec,
    checks: Checks,
    checks_on: bool,
    stale: StaleGuard,
    files: Option<Arc<FileWatch>>,
    /// A dependency of this module that is not serving.
    missing_dependency: Option<String>,
}

impl Application {
    pub fn new(ctx: &ModuleContext, engine: &EngineSupervisor) -> io::Result<Application> {
        let (node, module) = (&ctx.node, &ctx.module);
        let spec = parts::build_application_spec(node, module, engine.shared_pid());
        Ok(Application {
            runner: ApplicationRunner::new(
                spec.clone(),
                parts::create_application_event_forwarder(&ctx.mailbox),
            )?,
            spec,
            checks: Checks::start(
                module.checks.clone(),
                parts::build_check_context(node, module),
                parts::create_check_event_forwarder(&ctx.mailbox),
            )?,
            checks_on: true,
            stale: StaleGuard::new(node, module),
            files: FileWatch::start(node, module)?,
            missing_dependency: None,
        })
    }

    pub fn is_running(&self) -> bool {
        self.runner.is_running()
    }

    /// Starts the application. Returns the failure if it could not be prepared.
    pub fn start(&mut self, context: CallContext) -> Option<Input> {
        if let Err(reason) = self.prepare() {
            return Some(Input::Event(Event::AppFailed(reason)));
        }
        self.files.iter().for_each(FileWatch::trace_start);
        self.send_command(ApplicationRunner::start, context);
        None
    }

    pub fn leave_to_operator(&mut self, ctx: &ModuleContext) {
        // An instance from before the mount must not be adopted when the maintenance ends.
        match self.prepare() {
            Ok(()) => self.runner.assume_running(),
            Err(reason) => ctx.log_notice(&reason, ReasonCode::StaleCheckFailed),
        }
    }

    /// Ensures that an application that starts now uses the current mount and the
    /// module's host name.
    fn prepare(&mut self) -> Result<(), String> {
        self.stale
            .kill_application_started_during_mount()
            .map_err(|err| err.to_string())?;
        let result = self.stale.apply_hostname_to_units();
        result
            .map_err(|err| format!("failed to set the host name of the application's units: {err}"))
    }

    pub fn stop(&self, context: ScriptContext) {
        self.send_command(ApplicationRunner::stop, context.into());
    }

    pub fn force_stop(&self, context: ScriptContext) {
        self.send_command(ApplicationRunner::force_stop, context.into());
    }

    pub fn kill(&self, context: ScriptContext) {
        self.send_command(ApplicationRunner::kill, context.into());
    }

    /// Resets the application's health checks and sends a command to the application.
    fn send_command(&self, command: fn(&ApplicationRunner, CallContext), context: CallContext) {
        self.checks.set_application_running(false);
        command(&self.runner, context);
    }

    /// Kills a running application, and waits briefly. Returns false if it is still running.
    pub fn kill_and_wait(&self, context: ScriptContext) -> bool {
        if self.is_running() {
            self.runner.kill(context.into());
            let deadline = Instant::now() + APP_KILL_TIMEOUT;
            while self.is_running() && Instant::now() < deadline {
                std::thread::sleep(Duration::from_millis(2));
            }
        }

        self.kill_users_of_dead_mounts();
        !self.is_running()
    }

    /// Kills the processes that still use the mount of a dead engine, even if the application has
    /// stopped. Before Linux 6.18, their `syncfs` would succeed without a flush. They cannot be
    /// found once the mount has been detached.
    fn kill_users_of_dead_mounts(&self) {
        let mut directories = self.spec.environment.directories.clone();
        directories.retain(|directory| has_dead_engine_mount(directory));
        kill_directory_users_once(&directories, &self.spec);
    }

    /// Adopts the application that an earlier daemon started, if the engine with the status `view`
    /// serves it. Returns true if it was adopted.
    pub fn adopt(&mut self, view: &EngineView) -> bool {
        let is_running =
            view.is_primary() && view.serving && self.runner.adopt_running_application();
        if is_running {
            self.stale.mark_application_as_started_after_mount();
        }
        self.checks.set_application_running(is_running);
        is_running
    }

    /// Adopts the application that the operator has left running after a maintenance.
    pub fn adopt_from_operator(&self) {
        self.runner.assume_running();
        self.checks.set_application_running(true);
    }

    /// Kills the application that an earlier daemon started, if it is running.
    pub fn kill_leftover(&self, context: ScriptContext) {
        if self.runner.adopt_running_application() {
            self.runner.kill(context.into());
        }
    }

    /// Ensures that no instance is running before a promotion mounts the directories.
    pub fn prepare_mount(&mut self, disk: &LocalReplica) -> Result<(), StaleError> {
        if disk.is_replica() {
            self.stale.kill_running_application_before_mount()
        } else {
            self.stale.fail_if_application_runs_before_first_mount()
        }
    }

    /// Returns true if no running instance can predate the current mount.
    pub fn is_mount_verified(&self) -> bool {
        self.stale.is_mount_verified()
    }

    /// Kills any instance, and prevents another start, before this node becomes the secondary.
    pub fn prepare_secondary(&mut self) {
        self.stale.kill_application_on_secondary();
        self.stale.inspect_application_and_update_drop_ins();
    }

    pub fn kill_on_secondary(&mut self) {
        self.stale.kill_application_on_secondary();
    }

    pub fn reconcile_secondary(&mut self) {
        self.stale.reconcile_secondary();
    }

    pub fn set_drop_ins_enabled(&mut self, is_enabled: bool) {
        self.stale.set_systemd_drop_ins_enabled(is_enabled);
    }

    pub fn handle_event(&self, ctx: &ModuleContext, event: AppEvent) -> Event {
        match &event {
            AppEvent::Started => self.checks.set_application_running(true),
            AppEvent::ProcessUnkillable(processes) => {
                tracing::error!(
                    module = ctx.module.name,
                    processes,
                    "some processes of the application could not be killed; revoking their access \
                     to the replicated directory"
                );
            }
            AppEvent::Ready | AppEvent::Stopped | AppEvent::Failed(_) => {}
        }
        // The engine is stopped even if some processes could not be killed.
        event.into_failover_event().unwrap_or(Event::AppStopped)
    }

    /// Records which required module is not serving, if any. The controller gets an event only on a
    /// change, because a repeated `ChecksPassed` could resume a module that is waiting for a
    /// different, still failing check.
    pub fn set_missing_dependency(&mut self, missing: Option<String>) -> Option<Event> {
        if self.missing_dependency == missing {
            return None;
        }
        self.missing_dependency = missing;
        Some(match &self.missing_dependency {
            Some(name) => Event::CheckFailed(format!("dependency on {name}"), OnFailure::Wait),
            None => Event::ChecksPassed,
        })
    }

    pub fn has_missing_dependency(&self) -> bool {
        self.missing_dependency.is_some()
    }

    /// Returns false if the operator has switched the checks off.
    pub fn are_checks_on(&self) -> bool {
        self.checks_on
    }

    /// Stores the operator's setting, which [`Application::update_check_enablement`] applies.
    pub fn set_checks_on(&mut self, is_on: bool) {
        self.checks_on = is_on;
    }

    /// Runs the checks unless they are off or the module is in maintenance.
    /// Returns true if they run.
    pub fn update_check_enablement(&self, controller: &Controller) -> bool {
        let is_enabled = self.checks_on && !controller.inputs().is_in_maintenance;
        self.checks.set_enabled(is_enabled);
        is_enabled
    }

    pub fn list_check_statuses(&self) -> Vec<CheckStatus> {
        collect_check_statuses(&self.checks)
    }

    /// Returns the earliest last success among the checks that are failing or hanging. A check that
    /// only logs its failures does not show whether the service is available.
    pub fn last_success_of_failing_checks(&self, ctx: &ModuleContext) -> Option<Instant> {
        let now = Instant::now();
        ctx.module
            .checks
            .iter()
            .zip(self.checks.status())
            .filter(|(check, status)| {
                check.on_failure != FailurePolicy::Log && status.runs.is_failing_or_hanging(now)
            })
            .filter_map(|(_, status)| status.runs.last_passed_at)
            .min()
    }

    /// Returns true if there are TCP checks, and all have passed since the application was started.
    pub fn have_tcp_checks_passed(&self, ctx: &ModuleContext) -> bool {
        let checks = ctx.module.checks.iter().zip(self.checks.status());
        let mut tcp_checks = checks
            .filter(|(check, _)| matches!(check.kind, CheckKind::Tcp { .. }))
            // These run without the application too.
            .filter(|(check, _)| check.on_failure != FailurePolicy::Wait)
            .peekable();
        tcp_checks.peek().is_some()
            && tcp_checks.all(|(_, status)| status.runs.last_passed_at.is_some())
    }

    /// Returns true if a check of the service has not passed since the application was started.
    pub fn has_unconfirmed_check(&self, ctx: &ModuleContext) -> bool {
        self.checks_on
            && ctx
                .module
                .checks
                .iter()
                .zip(self.checks.status())
                .any(|(check, status)| {
                    check.on_failure != FailurePolicy::Log && status.runs.last_passed_at.is_none()
                })
    }
}
