//! Starts and stops the module's engine, reattaches to that of an earlier daemon, and keeps its
//! last status.

use super::context::ModuleContext;
use super::data::{LocalReplica, begin_unmounting_directories};
use super::{
    ENGINE_KILL_TIMEOUT, ENGINE_RETIRE_TIMEOUT, PRIMARY_EXIT_TIMEOUT, SECONDARY_EXIT_TIMEOUT,
};
use crate::daemon::config::pending_changes::reload_engine;
use crate::daemon::mailbox::ModuleMessage;
use crate::daemon::monitors::environment::runs_different_binary;
use crate::engine::{
    Engine, EngineSpec, ProcessEvent, RoleSpec, SettingsRequest, request_settings,
};
use crate::module::systemd::Systemd;
use cluster_api::health::{Condition, ConditionCode};
use cluster_core::controller::{Controller, EngineReport, Input};
use cluster_core::failover::ReasonCode;
use cluster_core::node_health::DISK_SUSPECT_AFTER;
use fsrepl::engine::control::api::{EngineView, RecordResponse, Request};
use fsrepl::engine::mount::abort_fuse_connection;
use fsrepl_types::report::{Cause, EngineReason, Failure, OpenEnum, State};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Instant;

/// The engine process of one module.
#[derive(Default)]
pub(super) struct EngineSupervisor {
    /// The running engine, and the ID that its events carry.
    process: Option<(u64, Engine)>,
    last_id: u64,
    /// The engine's PID, so that it is not killed along with the processes that use the
    /// directories.
    pid: Arc<Mutex<Option<u32>>>,
    /// True if the engine runs a different executable than this daemon.
    is_outdated: bool,
    /// The time at which this daemon began to reattach to a running primary engine, if it did.
    adopted_at: Option<Instant>,
    view: Option<EngineView>,
}

impl EngineSupervisor {
    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// Returns true if an event with this ID comes from the running engine.
    pub fn is_current(&self, id: u64) -> bool {
        matches!(self.process, Some((current, _)) if current == id)
    }

    /// Returns the running engine, for requests that do not change its role.
    pub fn process(&self) -> Option<&Engine> {
        self.process.as_ref().map(|(_, engine)| engine)
    }

    pub fn shared_pid(&self) -> Arc<Mutex<Option<u32>>> {
        self.pid.clone()
    }

    /// Returns the last status of the running engine, or `None` before its first report.
    pub fn view(&self) -> Option<&EngineView> {
        self.view.as_ref()
    }

    /// Returns the last status if it is that of a primary.
    pub fn primary_view(&self) -> Option<&EngineView> {
        self.view().filter(|view| view.is_primary())
    }

    /// Starts an engine. The application must have exited, and the replica must be available.
    pub fn start(&mut self, ctx: &ModuleContext, role: RoleSpec) -> Result<(), Failure> {
        let spec = build_engine_spec(ctx, role);
        let (id, on_event) = self.create_event_handler(ctx);
        let engine = Engine::start(&ctx.node.config.paths, &spec, on_event)?;
        self.is_outdated = false;
        self.register_pid(ctx, engine.pid());
        self.process = Some((id, engine));
        self.view = None;
        Ok(())
    }

    /// Reattaches to the engine that an earlier daemon started, and returns its status. An engine
    /// that does not respond is killed.
    pub fn reattach(&mut self, ctx: &ModuleContext, disk: &mut LocalReplica) -> Option<EngineView> {
        update_settings_of_running_engine(ctx);
        let started_at = Instant::now();
        let (id, on_event) = self.create_event_handler(ctx);
        let (paths, name) = (&ctx.node.config.paths, &ctx.module.name);
        let profile = ctx.node.config.cluster.profile;
        let Some((engine, view)) = Engine::reattach(paths, name, profile, on_event) else {
            if let Some(engine) = Engine::find_unresponsive(paths, name) {
                kill_engine(ctx, disk, &engine);
            }
            return None;
        };
        self.is_outdated = runs_different_binary(engine.pid());
        self.adopted_at = view.is_primary().then_some(started_at);
        self.register_pid(ctx, engine.pid());
        self.process = Some((id, engine));
        self.view = Some(view.clone());
        Some(view)
    }

    fn create_event_handler(
        &mut self,
        ctx: &ModuleContext,
    ) -> (u64, impl Fn(ProcessEvent) + Send + Sync + 'static) {
        self.last_id += 1;
        let (id, mailbox) = (self.last_id, ctx.mailbox.clone());
        (id, move |event| {
            drop(mailbox.send(ModuleMessage::Engine(id, event)))
        })
    }

    /// Records the engine's PID and moves it to its own systemd scope, so that it survives a stop
    /// or restart of the daemon's unit.
    fn register_pid(&self, ctx: &ModuleContext, pid: u32) {
        *self.pid.lock() = Some(pid);
        let (Some(systemd), name) = (Systemd::detect(), ctx.module.name.clone()) else {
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

    /// Stores the engine's status, logs its new notices, and returns the report for the controller.
    pub fn record_status(&mut self, ctx: &ModuleContext, view: EngineView) -> Input {
        let report = to_engine_report(&view);
        let seen = self.view.take().map_or_else(Vec::new, |view| view.notices);
        for notice in view.notices.iter().filter(|notice| !seen.contains(notice)) {
            let code = OpenEnum::<ReasonCode>::from_name(notice.code.as_str());
            ctx.log_notice(&notice.text, code);
        }
        self.view = Some(view);
        Input::Engine(report)
    }

    /// Forgets an engine that has exited, or that was killed and executes nothing further.
    pub fn forget_process(&mut self) {
        (self.process, self.view) = (None, None);
    }

    pub fn request_exit(&self) {
        if let Some(engine) = self.process() {
            engine.terminate();
        }
    }

    /// Makes a primary drain, unmount and exit, without waiting.
    pub fn begin_unmounting(&self, ctx: &ModuleContext) {
        if let Some(engine) = self.process() {
            begin_unmounting_directories(ctx, engine, &self.pid);
        }
    }

    /// Stops the engine, and waits for it to exit.
    pub fn stop(&mut self, ctx: &ModuleContext, disk: &mut LocalReplica) {
        if let Some((_, engine)) = self.process.take() {
            let primary = self.view.as_ref().is_some_and(|view| view.is_primary());
            let timeout = if primary {
                PRIMARY_EXIT_TIMEOUT
            } else {
                SECONDARY_EXIT_TIMEOUT
            };
            match (engine.has_exited(), primary) {
                (true, _) => {}
                (false, true) => begin_unmounting_directories(ctx, &engine, &self.pid),
                (false, false) => engine.terminate(),
            }
            // A second SIGTERM would make a primary stop serving directories that are still in use.
            if !engine.wait_for_exit(timeout) {
                kill_engine(ctx, disk, &engine);
                tracing::warn!(
                    module = ctx.module.name,
                    "the replication engine did not shut down in time and was killed"
                );
            }
        }
        self.view = None;
    }

    /// Makes a secondary close its session.
    pub fn close_session(&self, ctx: &ModuleContext) {
        self.request_or_kill(
            ctx,
            &Request::Quiesce {},
            "close its connection to the peer",
        );
    }

    pub fn stop_acknowledging_writes(&self, ctx: &ModuleContext) {
        self.request_or_kill(ctx, &Request::Fence {}, "stop acknowledging writes");
    }

    fn request_or_kill(&self, ctx: &ModuleContext, request: &Request, purpose: &str) {
        let Some((_, engine)) = &self.process else {
            return;
        };
        if let Err(cause) = engine.send_request(request) {
            tracing::warn!(
                module = ctx.module.name,
                cause = %cause.without_hint(),
                "the replication engine failed to {purpose}; killing it"
            );
            engine.kill();
        }
    }

    /// Kills an engine that has failed. If it cannot exit, no event follows, so the inputs for its
    /// exit are returned.
    pub fn kill(&mut self, ctx: &ModuleContext, disk: &mut LocalReplica) -> Vec<Input> {
        tracing::error!(
            module = ctx.module.name,
            "the replication engine has failed; killing it"
        );
        // An engine that reports its own failure still responds, but its disks may not.
        if self.view().is_some_and(|view| view.exit_cause().is_some()) {
            self.retire_primary(ctx, disk);
        }
        if let Some(engine) = self.process()
            && !kill_engine(ctx, disk, engine)
        {
            self.forget_process();
            let exit = (Cause::Failed, "it is blocked on a disk".to_owned());
            return vec![disk.build_input(), Input::EngineExited(Some(exit))];
        }
        Vec::new()
    }

    /// Stops an engine whose disk has failed, and marks the directories as unavailable.
    pub fn abandon(&mut self, ctx: &ModuleContext, disk: &mut LocalReplica, reason: String) {
        if self.view.take().is_some_and(|view| view.is_primary()) {
            self.retire_primary(ctx, disk);
        }
        if let Some((_, engine)) = self.process.take() {
            kill_engine(ctx, disk, &engine);
        }
        disk.mark_disk_failed(reason);
    }

    /// Makes the engine stop acknowledging writes, and stores its final metadata, which can no
    /// longer be read from a failed disk.
    fn retire_primary(&self, ctx: &ModuleContext, disk: &mut LocalReplica) {
        let Some((_, engine)) = &self.process else {
            return;
        };
        match engine.call::<RecordResponse>(&Request::Retire {}, ENGINE_RETIRE_TIMEOUT) {
            Ok(response) => disk.set_final_identity(response.identity),
            Err(err) => tracing::warn!(
                module = ctx.module.name,
                err = %err.without_hint(),
                "the replication engine did not report its final state"
            ),
        }
    }

    /// Makes the engine connect immediately, because the peer's engine has just started as
    /// secondary.
    pub fn connect_now(&self, ctx: &ModuleContext) {
        let Some((_, engine)) = self.process.clone() else {
            return;
        };
        let module = ctx.module.name.clone();
        ctx.node.peers.outboxes.spawn_job(move || {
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

    /// Returns true if an engine is running, and it or one of its disks is suspect or has failed.
    pub fn is_write_likely_to_block(&self, controller: &Controller) -> bool {
        self.is_running() && !controller.inputs().health.is_storage_healthy()
    }

    /// Returns true unless the disks are known to work, so that a new lease holder can be recorded.
    /// `flushed_at` is their last flush.
    ///
    /// The secondary gives up its right to take over in the first step of a transfer, and regains
    /// it only after the primary has written to its disk. A restarted daemon always repeats the
    /// transfer, and does not know yet whether the disk hangs.
    pub fn may_lease_record_block(
        &self,
        controller: &Controller,
        flushed_at: Option<Instant>,
    ) -> bool {
        let is_unmeasured = |at: Instant| is_disk_unmeasured(at, flushed_at, Instant::now());
        self.is_write_likely_to_block(controller) || self.adopted_at.is_some_and(is_unmeasured)
    }

    pub fn find_incomplete_upgrade(&self, ctx: &ModuleContext) -> Option<Condition> {
        let (name, node) = (&ctx.module.name, ctx.node.name());
        (self.is_running() && self.is_outdated).then(|| {
            let text = format!(
                "On {node}, the replication engine of {name} is still running the version from \
                 before the upgrade."
            );
            let next_step = format!("Run `understudy swap {name}` to complete the upgrade.");
            let condition = ctx.build_condition(ConditionCode::UpgradeIncomplete, text);
            condition.with_item("engine").with_next_step(next_step)
        })
    }
}

/// Kills `engine` and aborts its FUSE connections. Returns false if it has not exited because
/// it is blocked on a disk. It executes nothing further then, but the directories stay
/// unavailable until its last system call has returned.
fn kill_engine(ctx: &ModuleContext, disk: &mut LocalReplica, engine: &Engine) -> bool {
    engine.kill();
    for replicate in &ctx.module.replicate {
        // The connection is already gone if the engine has exited.
        if let Err(err) = abort_fuse_connection(&replicate.directory)
            && !engine.has_exited()
        {
            tracing::warn!(
                module = ctx.module.name,
                %err,
                "failed to abort the FUSE connection"
            );
        }
    }
    let has_exited = engine.wait_for_exit(ENGINE_KILL_TIMEOUT);
    if !has_exited {
        disk.wait_for_blocked_engine(engine.clone());
    }
    has_exited
}

fn build_engine_spec(ctx: &ModuleContext, role: RoleSpec) -> EngineSpec {
    let config = &ctx.node.config;
    let is_primary = matches!(role, RoleSpec::Primary(_));
    let mut spec = EngineSpec::from_config(&config.cluster, &ctx.module, config.local_id, role);
    if is_primary
        && ctx
            .status_store
            .desired_state(&ctx.module.name)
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
pub(super) fn update_settings_of_running_engine(ctx: &ModuleContext) {
    let (paths, module) = (&ctx.node.config.paths, &ctx.module.name);
    // The role is not among these settings.
    let mut current = build_engine_spec(ctx, RoleSpec::Secondary { discard: false });
    let is_reachable = request_settings(&paths.run, module, SettingsRequest::Report {}).is_ok();
    let written = paths.update_spec(module, |spec| {
        // The previous arbiter may still hold the failover lease.
        if ctx.node.is_arbiter_suspended(module) {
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
        Ok(()) if is_reachable => match reload_engine(&ctx.node, module) {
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

/// Returns true if the disks of an engine that was adopted at `adopted_at` have neither completed a
/// flush since, nor been probed for long enough to be suspect. `flushed_at` is their last flush.
fn is_disk_unmeasured(adopted_at: Instant, flushed_at: Option<Instant>, now: Instant) -> bool {
    flushed_at.is_none_or(|at| at < adopted_at) && now < adopted_at + DISK_SUSPECT_AFTER * 2
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    /// Regression test: a daemon that restarted during a disk hang blocked on the lease record, and
    /// its status blamed the witness.
    #[test]
    fn adopted_disk_is_unmeasured_until_a_new_flush_or_a_timeout() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        assert!(is_disk_unmeasured(at(5), None, at(6)));
        assert!(is_disk_unmeasured(at(5), Some(at(4)), at(9)));
        assert!(!is_disk_unmeasured(at(5), Some(at(6)), at(6)));
        assert!(!is_disk_unmeasured(at(5), Some(at(4)), at(11)));
    }
}
