//! Translates the engine's status reports into failover events. A report is sent when something
//! changes and supersedes all earlier ones, so a transition that was not reported is inferred from
//! the next report.

use super::{Controller, Effect, ScriptAction, ScriptContext};
use crate::failover::{Command, Event, Phase, ReasonCode, State};
use fsrepl_types::report::Cause;

/// The status of an engine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EngineReport {
    /// True if the engine is the primary.
    pub primary: bool,
    /// True if the directory is mounted (primary only).
    pub serving: bool,
    /// The path of a directory or volume that another program has unmounted (primary only).
    pub unmounted: Option<String>,
    /// True if that unmount was forced, so that even open files fail.
    pub is_mount_disconnected: bool,
    /// True if the engine is connected to the peer's engine.
    pub session: bool,
    /// True if both copies are in sync.
    pub in_sync: bool,
    /// True if the engine acknowledges writes without a secondary (degraded).
    pub alone: bool,
    /// The reason why I/O is suspended, if it is.
    pub suspend_reason: Option<String>,
    /// Set if the primary's engine is terminating. It fails requests with errors until the
    /// application has exited.
    pub exit_cause: Option<Cause>,
    /// True if the engine has been told to give up its role, and takes no further requests.
    pub is_retired: bool,
    /// True if the secondary has refused to replicate from the primary.
    pub refused: bool,
    /// True if the primary has shut down cleanly, so that both copies are equal and clean.
    pub primary_stopped_cleanly: bool,
    /// The engine's explanation of its state.
    pub reason: String,
}

impl EngineReport {
    /// Returns true if the engine is a primary that is neither fenced nor suspended.
    pub fn is_acknowledging_writes(&self) -> bool {
        self.primary
            && !self.is_retired
            && self.exit_cause.is_none()
            && self.suspend_reason.is_none()
    }
}

impl Controller {
    pub(super) fn handle_engine_report(&mut self, report: EngineReport) {
        let previous = std::mem::replace(&mut self.report, report.clone());
        if report.primary && report.serving && !previous.serving {
            self.dispatch_to_state_machine(Event::EngineUp);
        }
        if report.session != previous.session {
            self.dispatch_to_state_machine(Event::Replication(report.session));
        }
        if report.in_sync && !previous.in_sync {
            self.dispatch_to_state_machine(Event::InSync);
        }
        // Between two engine reports, one replication session may have ended and the next one may
        // have reached sync, so also restart the failover lease if the session has changed.
        if report.primary
            && report.in_sync
            && (!previous.in_sync || self.lease.session() != self.stored.session)
        {
            self.start_failover_lease();
        }
        if !report.in_sync && previous.in_sync {
            self.lease.stop_managing_lease();
        }
        if report.primary {
            self.apply_primary_engine_report(&report, &previous);
        } else {
            self.apply_secondary_engine_report(report, &previous);
        }
    }

    fn apply_primary_engine_report(&mut self, report: &EngineReport, previous: &EngineReport) {
        if let (Some(reason), None) = (&report.suspend_reason, &previous.suspend_reason) {
            self.dispatch_to_state_machine(Event::Suspended(reason.clone()));
        }
        if became_degraded(report, previous, self.machine.phase()) {
            if previous.suspend_reason.is_none() {
                self.dispatch_to_state_machine(Event::Suspended(report.reason.clone()));
            }
            self.dispatch_to_state_machine(Event::Degraded);
        }
        if let (Some(path), None) = (&report.unmounted, &previous.unmounted) {
            self.dispatch_to_state_machine(Event::Unmounted(path.clone()));
        }
        // An application that cannot save its state may refuse to exit. If a stop was already in
        // progress, its script has probably forced the unmount, and is left to finish.
        if report.is_mount_disconnected
            && !previous.is_mount_disconnected
            && matches!(
                self.machine.phase(),
                Phase::SwitchoverStop | Phase::StoppingApplication
            )
            && self.machine.reason_and_code().1 == ReasonCode::Unmounted
        {
            self.kill_application_now();
        }
        if previous.exit_cause.is_none() {
            self.handle_exit_cause_in_primary_report(report);
        }
    }

    fn apply_secondary_engine_report(&mut self, report: EngineReport, previous: &EngineReport) {
        if report.refused && !previous.refused {
            self.dispatch_to_state_machine(Event::SessionRefused(report.reason));
        }
        if report.primary_stopped_cleanly && !previous.primary_stopped_cleanly {
            self.dispatch_to_state_machine(Event::PeerClean);
        }
    }

    fn handle_exit_cause_in_primary_report(&mut self, report: &EngineReport) {
        match report.exit_cause {
            None | Some(Cause::Cancelled) => {}
            Some(cause @ (Cause::Superseded | Cause::ArbitrationTimeout)) => self
                .dispatch_to_state_machine(failover_event_for_exit_cause(
                    cause,
                    report.reason.clone(),
                )),
            // Kill the failed engine. Its exit then goes through the normal handling of a killed
            // engine.
            Some(Cause::Failed | Cause::PrimaryRefused | Cause::Unreachable) => {
                self.effects.push(Effect::KillEngine)
            }
        }
    }

    /// Handles the exit of the engine. If it was killed, its last status report may contain the
    /// real cause.
    pub(super) fn handle_engine_exit(&mut self, mut failure: Option<(Cause, String)>) {
        // The signal that killed an unresponsive engine is not the cause of its failure.
        let condition = &self.machine.decision_inputs().health.engine;
        if let (Some((Cause::Failed, reason)), true) = (&mut failure, condition.has_failed()) {
            condition.reason().clone_into(reason);
        }
        let last = std::mem::take(&mut self.report);
        self.engine_running = false;
        self.lease.stop_managing_lease();
        self.dispatch_to_state_machine(event_for_engine_exit(failure, last));
    }

    /// Adopts an engine that kept running while the daemon was down. If a stop has been requested
    /// before, the module continues to stop.
    pub(super) fn adopt_running_engine(&mut self, report: EngineReport, application_running: bool) {
        let (phase, in_sync) = match (report.primary, report.serving) {
            (true, true) if application_running => (
                if report.in_sync {
                    Phase::Prim
                } else {
                    Phase::Alone
                },
                report.in_sync,
            ),
            (true, true) => (Phase::Starting, report.in_sync),
            (true, false) => (Phase::Promoting, false),
            (false, _) if report.in_sync => (Phase::Second, true),
            (false, _) => (Phase::Joining, false),
        };
        self.machine.restore_after_daemon_restart(phase, in_sync);
        (self.engine_running, self.report) = (true, report.clone());
        self.wants_addresses = phase.is_primary();
        let is_stopping = self.machine.decision_inputs().stop_requested;
        if phase == Phase::Starting && !is_stopping && report.unmounted.is_none() {
            self.request_application_start(ScriptContext {
                state: State::Alone,
                next: State::Alone,
                action: ScriptAction::Start,
            });
        }
        if report.in_sync && report.primary {
            self.start_failover_lease();
        }
        self.dispatch_to_state_machine(Event::Replication(report.session));
        self.handle_exit_cause_in_primary_report(&report);
        if is_stopping {
            self.dispatch_to_state_machine(Event::Command(Command::Stop));
        }
        if let Some(path) = report.unmounted {
            self.dispatch_to_state_machine(Event::Unmounted(path));
        }
    }
}

/// Returns true if the primary has just begun to run without its secondary (degraded). While the
/// failover state machine is still in phase `Prim` (in sync), this holds even if no earlier engine
/// report showed the loss of the secondary.
fn became_degraded(report: &EngineReport, previous: &EngineReport, phase: Phase) -> bool {
    let was_mirrored = previous.suspend_reason.is_some() || previous.in_sync;
    report.alone
        && report.suspend_reason.is_none()
        && !report.in_sync
        && (was_mirrored || phase == Phase::Prim)
}

fn event_for_engine_exit(failure: Option<(Cause, String)>, last: EngineReport) -> Event {
    match (failure, last.exit_cause) {
        (None, None) => Event::Quiesced,
        (None | Some((Cause::Failed, _)), Some(cause)) => {
            failover_event_for_exit_cause(cause, last.reason)
        }
        (Some((cause, failure)), _) => failover_event_for_exit_cause(cause, failure),
    }
}

/// Maps the cause of an engine's exit to a failover event. The local data is outdated only if the
/// peer's generation has superseded this node's; in all other cases it may be the newest copy.
fn failover_event_for_exit_cause(cause: Cause, reason: String) -> Event {
    match cause {
        Cause::Superseded => Event::Refused(reason),
        Cause::ArbitrationTimeout => Event::SuspendTimeout,
        Cause::Cancelled | Cause::PrimaryRefused | Cause::Unreachable | Cause::Failed => {
            Event::EngineDied(reason)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn serving_primary_report() -> EngineReport {
        EngineReport {
            primary: true,
            serving: true,
            ..EngineReport::default()
        }
    }

    #[test]
    fn engine_exit_marks_data_outdated_only_if_peer_has_newer_generation() {
        let killed = || Some((Cause::Failed, "signal: 9".to_owned()));
        let died = |reason: &str| Event::EngineDied(reason.into());
        assert_eq!(
            event_for_engine_exit(killed(), serving_primary_report()),
            died("signal: 9")
        );
        assert_eq!(
            event_for_engine_exit(None, serving_primary_report()),
            Event::Quiesced
        );
        let refused = |cause| Some((cause, "b serves".to_owned()));
        assert_eq!(
            event_for_engine_exit(refused(Cause::Superseded), serving_primary_report()),
            Event::Refused("b serves".into())
        );
        assert_eq!(
            event_for_engine_exit(refused(Cause::ArbitrationTimeout), serving_primary_report()),
            Event::SuspendTimeout
        );
        assert_eq!(
            event_for_engine_exit(refused(Cause::Cancelled), serving_primary_report()),
            died("b serves")
        );
        // The engine could not write its exit cause to a file because its run directory was full,
        // but the daemon had already received the cause in a status report.
        let reported = EngineReport {
            exit_cause: Some(Cause::Superseded),
            reason: "b serves".into(),
            ..serving_primary_report()
        };
        assert_eq!(
            event_for_engine_exit(killed(), reported.clone()),
            Event::Refused("b serves".into())
        );
        assert_eq!(
            event_for_engine_exit(None, reported),
            Event::Refused("b serves".into())
        );
    }

    /// Regression test: an engine sent a report after it was permitted to continue degraded but
    /// before it did so, showing it neither suspended nor degraded. The daemon then missed the
    /// change to degraded, and the status showed I/O as suspended indefinitely.
    #[test]
    fn degraded_primary_is_detected_regardless_of_previous_engine_status() {
        let in_sync = EngineReport {
            session: true,
            in_sync: true,
            ..serving_primary_report()
        };
        let suspended = EngineReport {
            suspend_reason: Some("silent".into()),
            ..serving_primary_report()
        };
        let (between, alone) = (
            serving_primary_report(),
            EngineReport {
                alone: true,
                ..serving_primary_report()
            },
        );
        for previous in [&in_sync, &suspended, &between] {
            assert!(became_degraded(&alone, previous, Phase::Prim));
        }
        assert!(
            !became_degraded(&suspended, &between, Phase::Prim)
                && !became_degraded(&between, &suspended, Phase::Prim)
        );
        assert!(
            !became_degraded(&alone, &alone, Phase::Alone)
                && !became_degraded(&alone, &EngineReport::default(), Phase::Starting)
        );
    }
}
