//! Publishes the module's transitions and status, and passes the status to the audit and the jobs.

use super::context::ModuleContext;
use super::job_switch::JobSwitch;
use crate::daemon::mailbox::ModuleSnapshot;
use crate::daemon::modules::maintenance::Maintenance;
use crate::daemon::modules::module_audit::ModuleAudit;
use crate::daemon::modules::next_attempt::NextAttempt;
use crate::daemon::node::build_state_event;
use crate::module::audit::DriftValues;
use cluster_api::backup::RestoreState;
use cluster_api::status::StopCause;
use cluster_core::failover::{Machine, Phase, ReasonCode, Step};
use fsrepl::preserve::points::RunFiles;
use std::io;

/// The state that only the module's log and status need.
pub(super) struct StatusPublisher {
    audit: Option<ModuleAudit>,
    jobs: JobSwitch,
    drift_values: DriftValues,
    /// The published restore state. A restore ends only when the application is managed again.
    restore: RestoreState,
    /// `None` until the engine has been told.
    holds_points: Option<bool>,
    last_published: Option<(Phase, ReasonCode, String)>,
    next_attempt: NextAttempt,
    stop_cause: Option<StopCause>,
}

impl StatusPublisher {
    pub fn new(ctx: &ModuleContext) -> io::Result<StatusPublisher> {
        Ok(StatusPublisher {
            audit: ModuleAudit::start(&ctx.node, &ctx.module, ctx.mailbox.clone())?,
            jobs: JobSwitch::new(ctx),
            drift_values: DriftValues::new(),
            restore: RestoreState::None,
            holds_points: None,
            last_published: None,
            next_attempt: NextAttempt::default(),
            stop_cause: None,
        })
    }

    pub fn repeat_audit(&self) {
        self.audit.iter().for_each(|audit| audit.repeat());
    }

    pub fn set_drift_values(&mut self, values: DriftValues) {
        self.drift_values = values;
    }

    /// Logs and publishes a transition, unless it repeats the previous one.
    pub fn publish_transition(&mut self, ctx: &ModuleContext, step: &Step, serves: bool) {
        // Make the HTTP health URL fail first, so that load balancers redirect clients before
        // anything is stopped.
        if !serves {
            ctx.status_store.mark_not_serving(&ctx.module.name);
        }
        let is_serving = |phase| matches!(phase, Phase::Alone | Phase::Prim);
        if is_serving(step.from) != is_serving(step.to) {
            self.stop_cause = is_serving(step.from).then(|| StopCause {
                reason: step.reason.clone(),
                reason_code: step.reason_code.into(),
            });
        }
        let is_retry = step.reason_code == ReasonCode::Exhausted && step.to == Phase::Restarting;
        if step.reason_code == ReasonCode::Restart || is_retry {
            ctx.status_store.increment_restart_count(&ctx.module.name);
        }
        let current = (step.to, step.reason_code, step.reason.clone());
        if self.last_published.as_ref() == Some(&current) {
            return;
        }
        self.last_published = Some(current);
        let is_failover = step.to == Phase::AwaitingGrant && !ctx.node.is_reachable(ctx.peer);
        ctx.node.log_transition(
            &ctx.module.name,
            is_failover || step.reason_code.is_warning(),
            build_state_event(
                step.state,
                &step.reason,
                step.reason_code,
                step.describe_actions(),
            ),
        );
    }

    pub fn add_to_status(
        &mut self,
        ctx: &ModuleContext,
        machine: &Machine,
        maintenance: &Maintenance,
        status: &mut ModuleSnapshot,
    ) {
        let now = ctx.node.time_since_daemon_start();
        status.next_attempt = self.next_attempt.convert(machine.next_attempt(), now);
        status.maintenance = machine.decision_inputs().is_in_maintenance;
        let restore = ctx.status_store.desired_state(&ctx.module.name).restore;
        // A restore changes no file until both nodes have published its state.
        self.hold_points(ctx, restore.may_be_incomplete());
        if status.maintenance == maintenance.is_desired() {
            self.restore = restore;
        }
        status.restore = self.restore;
        status.stop_cause.clone_from(&self.stop_cause);
        status.drift_values = self.drift_values.clone();
    }

    /// Tells the engine whether a recovery point would hold a mixture of two states.
    fn hold_points(&mut self, ctx: &ModuleContext, is_on: bool) {
        if self.holds_points == Some(is_on) {
            return;
        }
        let files = RunFiles::locate(&ctx.node.config.paths.run, &ctx.module.name);
        match files.set_hold(is_on) {
            Ok(()) => self.holds_points = Some(is_on),
            Err(err) => tracing::warn!(%err, "failed to suspend or resume the recovery points"),
        }
    }

    pub fn publish(&mut self, ctx: &ModuleContext, machine: &Machine, status: ModuleSnapshot) {
        let (node, name) = (&ctx.node, &ctx.module.name);
        self.jobs.follow(&status);
        let advertised = machine.advertised_state();
        let publish = |status| node.publish_module_status(name, status, Some(advertised));
        match &mut self.audit {
            Some(audit) => audit.follow_service(node, name, status, publish),
            None => publish(status),
        }
    }
}
