//! Follows the maintenance of the module and of the node, the runs of the package manager, and the
//! operator's offline edits.

use super::Mirror;
use crate::daemon::mailbox::Refusal;
use crate::module::presence::ApplicationPresence;
use crate::module::upgrade::{Decision, Observation};
use cluster_core::failover::{Command, Event, Phase, ReasonCode};
use cluster_core::hold::Hold;
use fsrepl::engine::offline_edits::{EditRecord, finish_edits};
use fsrepl_types::report::{Failure, FailureKind};

impl Mirror {
    pub(super) fn is_established_primary(&self) -> bool {
        matches!(self.controller.inputs().phase, Phase::Alone | Phase::Prim)
    }

    /// Runs the checks unless they are disabled or the module is in maintenance.
    pub(super) fn update_check_enablement(&self) {
        let is_enabled = self.application.update_check_enablement(&self.controller);
        self.client_view.set_checks_enabled(is_enabled);
    }

    /// Begins or ends the module's maintenance, according to the desired state. On a primary, it
    /// ends only when it is known whether the application is running.
    pub(super) fn update_module_maintenance(&mut self) {
        let was_on = self.controller.inputs().is_in_maintenance;
        let needs_search = self.is_established_primary();
        if let Some(is_on) = self.maintenance.reconcile(was_on, needs_search) {
            self.set_module_maintenance(is_on);
            if is_on && !self.application.has_missing_dependency() {
                self.feed_event_to_controller(Event::ChecksPassed);
            }
        }
    }

    fn set_module_maintenance(&mut self, is_on: bool) {
        self.maintenance.record_change(is_on);
        self.feed_event_to_controller(Event::Maintenance(is_on));
        self.update_check_enablement();
    }

    /// Makes a secondary adopt the maintenance and restore state of its primary.
    pub(super) fn follow_maintenance_of_primary(&mut self) {
        let (name, remote) = (
            &self.ctx.module.name,
            self.ctx.status_store.remote_status(self.ctx.peer),
        );
        let peer = remote
            .as_ref()
            .and_then(|status| Some(&status.modules.get(name)?.snapshot));
        let Some((peer, state)) = peer.and_then(|peer| Some((peer, peer.state.known()?))) else {
            return;
        };
        let hold = Hold {
            maintenance: peer.maintenance,
            restore: peer.restore,
        };
        let mut has_changed = false;
        self.ctx.status_store.update_desired_state(name, |desired| {
            let adopted = desired
                .hold()
                .follow_peer(self.controller.inputs(), state, hold);
            has_changed = adopted != desired.hold();
            desired.set_hold(adopted);
        });
        if has_changed {
            self.update_module_maintenance();
        }
    }

    /// Makes the directories read-only or writable for the times when no engine is running.
    pub(super) fn set_write_protection(&mut self, is_on: bool) {
        self.protection.set_on(is_on);
        self.update_persistent_guards();
        self.protection.wait_for_record();
        if is_on {
            self.protection
                .apply(&self.controller, &self.engine, &self.disk);
        } else if !self.engine.is_running() {
            self.disk.make_directories_writable();
        }
    }

    /// Stops the module when the node enters maintenance, and starts it again afterwards.
    pub(super) fn update_node_maintenance(&mut self) {
        let is_on = self.ctx.node.maintenance.is_on();
        if is_on != self.controller.inputs().is_node_in_maintenance {
            // Package scripts must not reach the replica even after `unguard`.
            let desired = self.ctx.status_store.desired_state(&self.ctx.module.name);
            if !desired.guard {
                self.set_write_protection(is_on);
            }
            self.feed_event_to_controller(Event::NodeMaintenance(is_on));
        }
        let is_stopped = self.controller.inputs().phase == Phase::Stopped;
        if self.maintenance.take_pending_start(is_on, is_stopped) {
            // A stopped module refuses to start only during maintenance.
            let _ = self.run_command(Command::Start);
        }
    }

    /// Starts the module as soon as it has stopped, unless it is running normally.
    pub(super) fn resume(&mut self) {
        use Phase::{Leaving, Stopped, StoppingApplication, StoppingEngine};
        let view = self.controller.inputs();
        if view.stop_requested
            || matches!(
                view.phase,
                Stopped | StoppingApplication | StoppingEngine | Leaving
            )
        {
            self.maintenance.request_start();
        }
    }

    /// Adopts or starts the application after an upgrade or the module's maintenance.
    pub(super) fn on_application_searched(&mut self, id: u64, seen: Observation) {
        if !self.maintenance.finish_search(id) {
            return;
        }
        let (decision, failures) = if self.controller.inputs().is_in_maintenance {
            // A restart kills an instance that may predate the mount.
            let is_running = seen.presence == Some(ApplicationPresence::Running)
                && self.application.is_mount_verified();
            self.set_module_maintenance(false);
            match is_running {
                true => (Decision::Adopt, Vec::new()),
                false => (Decision::Restart, Vec::new()),
            }
        } else {
            self.maintenance.decide_upgrade(seen)
        };
        match decision {
            _ if !self.is_established_primary() => {}
            Decision::Adopt => self.application.adopt_from_operator(),
            Decision::Restart => self.feed_event_to_controller(Event::AppMissing),
            Decision::ReportFailures => failures.into_iter().for_each(|it| self.handle_message(it)),
            Decision::Wait => {}
        }
    }

    pub(super) fn reconcile_scratch_layers(&mut self) {
        self.scratch
            .reconcile(&self.ctx, &self.controller, &self.engine, &self.disk);
    }

    /// Refuses to start a module whose directories may have been edited. Only a start that has
    /// compared both nodes may proceed, and that ends the edits first.
    pub(super) fn refuse_start_during_edits(&self) -> Result<(), Refusal> {
        let state = self.ctx.node.config.paths.state.clone();
        let module = self.ctx.module.clone();
        let load = move || EditRecord::load(&state, &module.name, &module.directory_options());
        // A node whose disks do not respond cannot take any role.
        if !matches!(
            self.disk.run_with_time_limit(load),
            Ok(Ok(Some(_)) | Err(_))
        ) {
            return Ok(());
        }
        let name = &self.ctx.module.name;
        let reason = format!(
            "files may have been edited since `understudy unguard`; run `understudy start {name}` \
             while both nodes are reachable"
        );
        self.ctx.log_notice(
            &format!("the module is not started: {reason}"),
            ReasonCode::OfflineEdits,
        );
        Err(Refusal {
            reason,
            reason_code: Some(ReasonCode::OfflineEdits),
            required_accept: None,
            includes_hint: true,
            is_redundant: false,
            phase: Some(Phase::Stopped),
        })
    }

    /// Ends the period of edits, and restores the write protection.
    pub(super) fn finish_offline_edits(&mut self, is_source: bool) -> Result<(), Failure> {
        let name = self.ctx.module.name.clone();
        if self.controller.inputs().phase != Phase::Stopped || self.engine.is_running() {
            let operation = format!("cannot prepare the edited files of {name}");
            return Err(Failure::new(
                FailureKind::Refused,
                operation,
                "the module has been started meanwhile",
                "repeat the command",
            ));
        }
        self.scratch.discard(&self.ctx);
        let state = self.ctx.node.config.paths.state.clone();
        let module = self.ctx.module.clone();
        let finish =
            move || finish_edits(&state, &module.name, &module.directory_options(), is_source);
        let result = self
            .disk
            .run_with_time_limit(finish)
            .and_then(|result| result);
        if result.is_ok() {
            self.protection.set_on(true);
            self.ctx
                .status_store
                .update_desired_state(&name, |desired| desired.guard = true);
            if is_source {
                let text = "this node becomes primary, so that its files are used";
                self.ctx.log_notice(text, ReasonCode::OfflineEdits);
            }
        }
        self.reload_replica_metadata_from_disk();
        self.protection
            .apply(&self.controller, &self.engine, &self.disk);
        self.feed_input_to_controller(self.disk.build_input());
        result
    }
}
