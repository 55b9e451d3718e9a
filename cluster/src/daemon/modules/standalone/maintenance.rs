//! Follows the maintenance of the module and of the node, and the runs of the package manager.

use super::Standalone;
use crate::daemon::mailbox::Refusal;
use crate::module::presence::ApplicationPresence;
use crate::module::upgrade::{Decision, Observation};
use cluster_core::failover::{Command, ReasonCode};
use cluster_core::service::ServiceEvent;

impl Standalone {
    /// Runs the checks unless they are disabled or the module is in maintenance.
    pub(super) fn update_check_enablement(&self) {
        self.checks
            .set_enabled(self.checks_on && !self.machine.is_in_maintenance());
    }

    /// Refuses a command that would start the application during maintenance.
    pub(super) fn check_maintenance(&self, command: Command) -> Result<(), Refusal> {
        let name = &self.module.name;
        let (code, reason) = match command {
            Command::Start if self.node.maintenance.is_on() => (
                ReasonCode::NodeMaintenance,
                "the node is in maintenance; run `understudy maintenance off` on it".to_owned(),
            ),
            Command::Restart if self.machine.is_in_maintenance() => (
                ReasonCode::Maintenance,
                format!("the module is in maintenance; run `understudy maintenance off {name}`"),
            ),
            _ => return Ok(()),
        };
        Err(Refusal {
            reason_code: Some(code),
            includes_hint: true,
            ..reason.as_str().into()
        })
    }

    /// Begins or ends the module's maintenance, according to the desired state. It ends only when
    /// it is known whether the application is running.
    pub(super) fn update_module_maintenance(&mut self) {
        let was_on = self.machine.is_in_maintenance();
        if self.maintenance.reconcile(was_on, true) == Some(true) {
            self.maintenance.record_change(true);
            self.handle_service_event(ServiceEvent::MaintenanceStarted);
            self.update_check_enablement();
        }
    }

    /// Stops the module when the node enters maintenance, and starts it again afterwards.
    pub(super) fn update_node_maintenance(&mut self) {
        let is_on = self.node.maintenance.is_on();
        if !std::mem::replace(&mut self.is_node_in_maintenance, is_on) && is_on {
            self.handle_service_event(ServiceEvent::Stop);
        }
        if self
            .maintenance
            .take_pending_start(is_on, !self.machine.is_active())
        {
            // A stopped module refuses to start only during maintenance.
            let _ = self.run_command(Command::Start);
        }
    }

    /// Adopts or starts the application after an upgrade or the module's maintenance.
    pub(super) fn on_application_searched(&mut self, id: u64, seen: Observation) {
        if !self.maintenance.finish_search(id) {
            return;
        }
        if self.machine.is_in_maintenance() {
            self.maintenance.record_change(false);
            let is_running = seen.presence == Some(ApplicationPresence::Running);
            self.handle_service_event(ServiceEvent::MaintenanceEnded { is_running });
            return self.update_check_enablement();
        }
        let (decision, failures) = self.maintenance.decide_upgrade(seen);
        match decision {
            Decision::Adopt => {
                self.app.assume_running();
                self.checks.set_application_running(true);
            }
            Decision::Restart => self.handle_service_event(ServiceEvent::AppMissing),
            Decision::ReportFailures => failures.into_iter().for_each(|it| self.handle_input(it)),
            Decision::Wait => {}
        }
    }
}
