//! The state machine of a service or of one farm server.
//!
//! | State | Event | Next state | Notes |
//! |---|---|---|---|
//! | Stopped | start | Starting | |
//! | Starting | started | Up | |
//! | Starting, Up | failure or start timeout | Stopping, then Starting | see below |
//! | Starting, Up | restart | Stopping, then Starting | requested by the operator |
//! | Starting, Up | stop, or a check with the `stop` policy | Stopping, then Stopped | |
//! | Starting, Up | a check with the `wait` policy | Stopping, then Waiting | |
//! | Waiting | wait cleared | Starting | |
//! | Stopping | stopped | the planned state | repeated failures back off first |
//! | Backoff | delay over, restart or reset | Starting | Waiting if the service is suspended |
//! | Stopping | timeout | Stopping | stops with force, then kills |
//! | Up | missing application | Stopping, then Starting | not counted as a failure |
//!
//! A failure beyond `max_restarts` is reported as `exhausted`.
//!
//! During maintenance, failures are ignored, and every start leads to Waiting instead.

use crate::Moment;
use crate::controller::ScriptAction;
use crate::failover::{ReasonCode, RestartBudget, State};
use std::time::Duration;

/// Timeout for each forced stop or kill.
const FORCE_TIMEOUT: Duration = Duration::from_secs(10);

/// An input of the state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServiceEvent {
    Tick,
    Start,
    Stop,
    Restart,
    Reset,
    /// An application started by an earlier daemon is running.
    Adopted,
    AppStarted,
    AppFailed(String),
    AppStopped,
    /// Stop permanently for the given reason.
    GiveUp(String),
    /// Suspend the service for the given reason until `WaitCleared`.
    Wait(String),
    WaitCleared,
    MaintenanceStarted,
    /// The maintenance has ended. `is_running` is true if the application was found.
    MaintenanceEnded {
        is_running: bool,
    },
    /// A package script has stopped the application.
    AppMissing,
}

/// An action on the application.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceAction {
    Start,
    /// Monitor an instance that an operator has started.
    Adopt,
    Stop,
    Force,
    Kill,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceStep {
    pub state: State,
    pub actions: Vec<ServiceAction>,
    /// The value of `UNDERSTUDY_ACTION` for the scripts that `actions` run.
    pub script_action: ScriptAction,
    pub reason: String,
    pub code: ReasonCode,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AfterStop {
    Stop,
    Start,
    Wait,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ServicePhase {
    Stopped,
    Waiting,
    /// Backing off until the given time.
    Backoff(Moment),
    Starting,
    Up,
    Stopping(AfterStop, u8),
}

/// The keys of `[application]` that the state machine uses. The default is for a module without
/// that table.
#[derive(Clone, Copy, Debug)]
pub struct ServiceLimits {
    pub start_timeout: Duration,
    pub stop_timeout: Duration,
    pub max_restarts: usize,
    pub restart_window: Duration,
}

impl Default for ServiceLimits {
    fn default() -> ServiceLimits {
        let hour = Duration::from_secs(3600);
        ServiceLimits {
            start_timeout: hour,
            stop_timeout: hour,
            max_restarts: 3,
            restart_window: hour,
        }
    }
}

/// The state machine of one module on one node.
#[derive(Clone, Debug)]
pub struct ServiceMachine {
    phase: ServicePhase,
    deadline: Option<Moment>,
    now: Moment,
    restart_budget: RestartBudget,
    limits: ServiceLimits,
    reason: String,
    code: ReasonCode,
    /// The reason why the service must stay suspended, if any.
    wait_reason: Option<String>,
    is_in_maintenance: bool,
}

impl ServiceMachine {
    /// Creates the machine in the stopped state.
    pub fn new(limits: ServiceLimits, now: Moment) -> ServiceMachine {
        ServiceMachine {
            phase: ServicePhase::Stopped,
            deadline: None,
            now,
            restart_budget: RestartBudget::default(),
            limits,
            reason: "stopped".into(),
            code: ReasonCode::Stopped,
            wait_reason: None,
            is_in_maintenance: false,
        }
    }

    /// Returns the state that `status` shows.
    pub fn state(&self) -> State {
        match self.phase {
            ServicePhase::Stopped => State::Stop,
            ServicePhase::Waiting | ServicePhase::Backoff(_) => State::Wait,
            ServicePhase::Up => State::Up,
            ServicePhase::Starting | ServicePhase::Stopping(..) => State::Wait,
        }
    }

    /// Returns the reason for the current state and its reason code.
    pub fn reason_and_code(&self) -> (&str, ReasonCode) {
        (&self.reason, self.code)
    }

    /// Returns true unless the module is stopped on this node.
    pub fn is_active(&self) -> bool {
        self.phase != ServicePhase::Stopped
    }

    /// Returns true if the module is stopped, or will be when its application has stopped.
    pub fn is_stopping_or_stopped(&self) -> bool {
        matches!(
            self.phase,
            ServicePhase::Stopped | ServicePhase::Stopping(AfterStop::Stop, _)
        )
    }

    /// Returns true if the application is up.
    pub fn is_serving(&self) -> bool {
        self.phase == ServicePhase::Up
    }

    /// Returns true if the application is being started.
    pub fn is_starting(&self) -> bool {
        self.phase == ServicePhase::Starting
    }

    /// Returns true if the application is not managed.
    pub fn is_in_maintenance(&self) -> bool {
        self.is_in_maintenance
    }

    /// Returns the time of the next start, or `None` unless the machine is backing off.
    pub fn next_attempt(&self) -> Option<Moment> {
        match self.phase {
            ServicePhase::Backoff(until) => Some(until),
            _ => None,
        }
    }

    /// Handles `event` at time `now` and returns the resulting steps.
    pub fn handle_event(&mut self, now: Moment, event: ServiceEvent) -> Vec<ServiceStep> {
        self.now = now;
        let mut steps: Vec<ServiceStep> = self.apply_event(event).into_iter().collect();
        if self.deadline.is_some_and(|deadline| now >= deadline) {
            self.deadline = None;
            steps.extend(self.on_timeout());
        }
        if let ServicePhase::Backoff(until) = self.phase
            && now >= until
        {
            steps.push(self.end_backoff());
        }
        steps
    }

    fn end_backoff(&mut self) -> ServiceStep {
        match self.wait_reason.clone() {
            Some(reason) => self.transition(
                ServicePhase::Waiting,
                vec![],
                &reason,
                ReasonCode::CheckWaits,
            ),
            None => self.begin_start("restarting the application", ReasonCode::Restart),
        }
    }

    fn apply_event(&mut self, event: ServiceEvent) -> Option<ServiceStep> {
        let is_running = matches!(self.phase, ServicePhase::Starting | ServicePhase::Up);
        match event {
            ServiceEvent::MaintenanceStarted => {
                self.is_in_maintenance = true;
                self.restart_budget.reset();
                self.next_attempt()
                    .map(|_| self.wait_for_end_of_maintenance())
            }
            ServiceEvent::MaintenanceEnded { is_running } => self.end_maintenance(is_running),
            ServiceEvent::Wait(reason) if self.is_in_maintenance => {
                self.wait_reason = Some(reason);
                None
            }
            ServiceEvent::AppFailed(_) | ServiceEvent::GiveUp(_) | ServiceEvent::AppMissing
                if self.is_in_maintenance =>
            {
                (self.phase == ServicePhase::Starting).then(|| self.wait_for_end_of_maintenance())
            }
            ServiceEvent::AppMissing if self.is_serving() => Some(self.start_missing_application()),
            ServiceEvent::Start if self.phase == ServicePhase::Stopped => {
                Some(match self.wait_reason.clone() {
                    Some(reason) => self.transition(
                        ServicePhase::Waiting,
                        vec![],
                        &reason,
                        ReasonCode::CheckWaits,
                    ),
                    None => self
                        .begin_start("starting the application", ReasonCode::StartingApplication),
                })
            }
            ServiceEvent::Adopted if self.phase == ServicePhase::Stopped => Some(self.transition(
                ServicePhase::Up,
                vec![],
                "the application is running",
                ReasonCode::Up,
            )),
            ServiceEvent::Stop => self.on_stop_command(),
            ServiceEvent::Restart if is_running => Some(self.begin_stop(
                AfterStop::Start,
                "restart requested by the operator",
                ReasonCode::Restart,
            )),
            ServiceEvent::Restart => self.next_attempt().map(|_| self.end_backoff()),
            ServiceEvent::Reset => {
                self.restart_budget.reset();
                self.next_attempt().map(|_| self.end_backoff())
            }
            ServiceEvent::AppStarted if self.phase == ServicePhase::Starting => {
                Some(self.transition(
                    ServicePhase::Up,
                    vec![],
                    "the application is running",
                    ReasonCode::Up,
                ))
            }
            ServiceEvent::AppFailed(reason) if is_running => Some(self.on_failure(&reason)),
            ServiceEvent::AppStopped => self.on_stopped(),
            ServiceEvent::GiveUp(reason) if is_running => {
                Some(self.begin_stop(AfterStop::Stop, &reason, ReasonCode::CheckStop))
            }
            ServiceEvent::Wait(reason) => {
                self.wait_reason = Some(reason.clone());
                is_running
                    .then(|| self.begin_stop(AfterStop::Wait, &reason, ReasonCode::CheckWaits))
            }
            ServiceEvent::WaitCleared => {
                self.wait_reason = None;
                (self.phase == ServicePhase::Waiting).then(|| {
                    self.begin_start("starting the application", ReasonCode::StartingApplication)
                })
            }
            _ => None,
        }
    }

    /// Leaves the application as it is. A farm server gets no clients meanwhile.
    fn wait_for_end_of_maintenance(&mut self) -> ServiceStep {
        let reason = "the application is not started during maintenance";
        self.transition(
            ServicePhase::Waiting,
            vec![],
            reason,
            ReasonCode::Maintenance,
        )
    }

    fn end_maintenance(&mut self, is_running: bool) -> Option<ServiceStep> {
        self.is_in_maintenance = false;
        if !matches!(self.phase, ServicePhase::Up | ServicePhase::Waiting) {
            return None;
        }
        Some(match self.wait_reason.clone() {
            Some(reason) => self.begin_stop(AfterStop::Wait, &reason, ReasonCode::CheckWaits),
            None if is_running => self.transition(
                ServicePhase::Up,
                vec![ServiceAction::Adopt],
                "the application is running",
                ReasonCode::Up,
            ),
            None => self.start_missing_application(),
        })
    }

    /// Stops the application first, which removes anything that is left of it.
    fn start_missing_application(&mut self) -> ServiceStep {
        let reason = "the application was stopped or upgraded externally; starting it";
        self.begin_stop(AfterStop::Start, reason, ReasonCode::StartingApplication)
    }

    fn on_stop_command(&mut self) -> Option<ServiceStep> {
        match self.phase {
            // A start that has failed during maintenance may have left processes.
            ServicePhase::Waiting if self.is_in_maintenance => Some(self.begin_stop(
                AfterStop::Stop,
                "stopped by the operator",
                ReasonCode::Stopping,
            )),
            ServicePhase::Starting | ServicePhase::Up => Some(self.begin_stop(
                AfterStop::Stop,
                "stopped by the operator",
                ReasonCode::Stopping,
            )),
            ServicePhase::Waiting | ServicePhase::Backoff(_) => Some(self.transition(
                ServicePhase::Stopped,
                vec![],
                "stopped by the operator",
                ReasonCode::Stopped,
            )),
            ServicePhase::Stopping(then, attempts) => {
                // The module would have been retried, so the command is the cause of the stop.
                if then == AfterStop::Start {
                    self.reason = "stopped by the operator".into();
                    self.code = ReasonCode::Stopping;
                }
                self.phase = ServicePhase::Stopping(AfterStop::Stop, attempts);
                None
            }
            ServicePhase::Stopped => None,
        }
    }

    fn on_stopped(&mut self) -> Option<ServiceStep> {
        let ServicePhase::Stopping(then, _) = self.phase else {
            return None;
        };
        let (reason, code) = (self.reason.clone(), self.code);
        Some(match then {
            AfterStop::Stop => self.transition(
                ServicePhase::Stopped,
                vec![],
                &format!("stopped: {reason}"),
                if code == ReasonCode::Stopping {
                    ReasonCode::Stopped
                } else {
                    code
                },
            ),
            AfterStop::Wait => self.transition(ServicePhase::Waiting, vec![], &reason, code),
            AfterStop::Start => {
                let until = self.restart_budget.earliest_restart_time();
                let pause = until.saturating_sub(self.now).as_secs_f64().ceil();
                let reason = if pause > 0.0 {
                    format!("{reason}; starting the application in {pause} s")
                } else {
                    reason
                };
                self.transition(ServicePhase::Backoff(until), vec![], &reason, code)
            }
        })
    }

    fn on_failure(&mut self, reason: &str) -> ServiceStep {
        self.restart_budget.record_failure(self.now);
        if self
            .restart_budget
            .failures_within(self.now, self.limits.restart_window)
            > self.limits.max_restarts
        {
            return self.begin_stop(
                AfterStop::Start,
                &format!("the application failed too often ({reason})"),
                ReasonCode::Exhausted,
            );
        }
        self.begin_stop(
            AfterStop::Start,
            &format!("the application failed ({reason}); restarting it"),
            ReasonCode::Restart,
        )
    }

    fn on_timeout(&mut self) -> Option<ServiceStep> {
        match self.phase {
            ServicePhase::Starting if self.is_in_maintenance => {
                Some(self.wait_for_end_of_maintenance())
            }
            ServicePhase::Starting => Some(self.on_failure("the start timed out")),
            ServicePhase::Stopping(then, attempts) => {
                let action = if attempts == 0 {
                    ServiceAction::Force
                } else {
                    ServiceAction::Kill
                };
                let step = self.transition(
                    ServicePhase::Stopping(then, attempts + 1),
                    vec![action],
                    "the application did not stop in time; killing it",
                    ReasonCode::Killing,
                );
                self.deadline = Some(self.now + FORCE_TIMEOUT);
                Some(step)
            }
            _ => None,
        }
    }

    fn begin_start(&mut self, reason: &str, code: ReasonCode) -> ServiceStep {
        if self.is_in_maintenance {
            return self.wait_for_end_of_maintenance();
        }
        let step = self.transition(
            ServicePhase::Starting,
            vec![ServiceAction::Start],
            reason,
            code,
        );
        self.deadline = Some(self.now + self.limits.start_timeout);
        step
    }

    fn begin_stop(&mut self, then: AfterStop, reason: &str, code: ReasonCode) -> ServiceStep {
        let step = self.transition(
            ServicePhase::Stopping(then, 0),
            vec![ServiceAction::Stop],
            reason,
            code,
        );
        self.deadline = Some(self.now + self.limits.stop_timeout);
        step
    }

    fn transition(
        &mut self,
        to: ServicePhase,
        actions: Vec<ServiceAction>,
        reason: &str,
        code: ReasonCode,
    ) -> ServiceStep {
        self.phase = to;
        self.deadline = None;
        self.reason = reason.to_owned();
        self.code = code;
        let script_action = match to {
            ServicePhase::Starting if code == ReasonCode::Restart => ScriptAction::Restart,
            ServicePhase::Starting | ServicePhase::Up => ScriptAction::Start,
            ServicePhase::Stopping(AfterStop::Start, _) | ServicePhase::Backoff(_) => {
                ScriptAction::Restart
            }
            ServicePhase::Stopping(..) | ServicePhase::Stopped | ServicePhase::Waiting => {
                ScriptAction::Stop
            }
        };
        ServiceStep {
            state: self.state(),
            actions,
            script_action,
            reason: reason.to_owned(),
            code,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn moment_at_seconds(seconds: u64) -> Moment {
        Duration::from_secs(seconds)
    }

    fn create_serving_machine() -> ServiceMachine {
        let mut machine = ServiceMachine::new(ServiceLimits::default(), moment_at_seconds(0));
        assert_eq!(
            machine.handle_event(moment_at_seconds(0), ServiceEvent::Start)[0].actions,
            [ServiceAction::Start]
        );
        machine.handle_event(moment_at_seconds(1), ServiceEvent::AppStarted);
        assert!(machine.is_serving());
        machine
    }

    #[test]
    fn maintenance_starts_nothing_and_ends_with_an_adoption_or_a_start() {
        let mut machine = create_serving_machine();
        let mut send = |event| -> Vec<ServiceAction> {
            let steps = machine.handle_event(moment_at_seconds(2), event);
            steps.into_iter().flat_map(|step| step.actions).collect()
        };
        let end = |is_running| ServiceEvent::MaintenanceEnded { is_running };
        for _ in 0..5 {
            send(ServiceEvent::MaintenanceStarted);
            assert_eq!(send(ServiceEvent::AppFailed("died".into())), []);
            assert_eq!(send(end(false)), [ServiceAction::Stop]);
            assert_eq!(send(ServiceEvent::AppStopped), [ServiceAction::Start]);
            send(ServiceEvent::AppStarted);
        }
        send(ServiceEvent::MaintenanceStarted);
        assert_eq!(send(ServiceEvent::Stop), [ServiceAction::Stop]);
        send(ServiceEvent::AppStopped);
        assert_eq!(send(ServiceEvent::Start), []);
        assert_eq!(send(end(true)), [ServiceAction::Adopt]);
        assert!(machine.is_serving());
    }

    #[test]
    fn failures_are_retried_beyond_the_restart_budget() {
        let mut machine = create_serving_machine();
        for (round, pause) in [0, 2, 4].into_iter().enumerate() {
            let now = 10 + round as u64 * 10;
            let step = machine
                .handle_event(
                    moment_at_seconds(now),
                    ServiceEvent::AppFailed("died".into()),
                )
                .remove(0);
            assert_eq!(
                (step.code, step.actions),
                (ReasonCode::Restart, vec![ServiceAction::Stop])
            );
            let stopped = machine.handle_event(moment_at_seconds(now), ServiceEvent::AppStopped);
            assert_eq!(
                (machine.state(), stopped.len()),
                (State::Wait, if pause == 0 { 2 } else { 1 }),
                "the first restart is immediate"
            );
            assert!(
                pause == 0
                    || machine
                        .reason_and_code()
                        .0
                        .ends_with(&format!("starting the application in {pause} s")),
                "{:?}",
                machine.reason_and_code()
            );
            assert!(
                pause == 0
                    || machine
                        .handle_event(moment_at_seconds(now + pause - 1), ServiceEvent::Tick)
                        .is_empty()
            );
            assert!(
                pause == 0
                    || machine.handle_event(moment_at_seconds(now + pause), ServiceEvent::Tick)[0]
                        .actions
                        == [ServiceAction::Start]
            );
            machine.handle_event(moment_at_seconds(now + 5), ServiceEvent::AppStarted);
        }
        assert_eq!(
            machine.handle_event(
                moment_at_seconds(50),
                ServiceEvent::AppFailed("died".into())
            )[0]
            .code,
            ReasonCode::Exhausted
        );
        machine.handle_event(moment_at_seconds(51), ServiceEvent::AppStopped);
        assert_eq!(
            (machine.state(), machine.reason_and_code().1),
            (State::Wait, ReasonCode::Exhausted)
        );
        assert_eq!(machine.next_attempt(), Some(moment_at_seconds(58)));
        for (seconds, event) in [
            (52, ServiceEvent::Reset),
            (52, ServiceEvent::Restart),
            (58, ServiceEvent::Tick),
        ] {
            let steps = machine
                .clone()
                .handle_event(moment_at_seconds(seconds), event);
            assert_eq!(steps[0].actions, [ServiceAction::Start]);
        }
        machine.handle_event(moment_at_seconds(52), ServiceEvent::Wait("no disk".into()));
        machine.handle_event(moment_at_seconds(58), ServiceEvent::Tick);
        assert_eq!(machine.reason_and_code().1, ReasonCode::CheckWaits);
    }

    #[test]
    fn start_and_stop_scripts_receive_documented_action_names() {
        let mut machine = ServiceMachine::new(ServiceLimits::default(), moment_at_seconds(0));
        for (seconds, event, expected) in [
            (0, ServiceEvent::Start, "start"),
            (1, ServiceEvent::Restart, "restart"),
            // The stop times out and is forced.
            (4000, ServiceEvent::Tick, "restart"),
            (4001, ServiceEvent::AppStopped, "restart"),
            (4002, ServiceEvent::Wait("no disk".into()), "stop"),
            (4003, ServiceEvent::AppStopped, ""),
            (4004, ServiceEvent::WaitCleared, "start"),
            (4005, ServiceEvent::Stop, "stop"),
            (8000, ServiceEvent::Tick, "stop"),
        ] {
            let actual: String = machine
                .handle_event(moment_at_seconds(seconds), event)
                .into_iter()
                .filter(|step| !step.actions.is_empty())
                .map(|step| <&str>::from(step.script_action))
                .collect();
            assert_eq!(actual, expected, "at {seconds} s");
        }
    }

    #[test]
    fn stop_timeout_escalates_to_force_then_kill() {
        let mut machine = create_serving_machine();
        machine.handle_event(moment_at_seconds(10), ServiceEvent::Stop);
        assert_eq!(
            machine.handle_event(moment_at_seconds(4000), ServiceEvent::Tick)[0].actions,
            [ServiceAction::Force]
        );
        assert_eq!(
            machine.handle_event(moment_at_seconds(4011), ServiceEvent::Tick)[0].actions,
            [ServiceAction::Kill]
        );
        machine.handle_event(moment_at_seconds(4012), ServiceEvent::AppStopped);
        assert_eq!(machine.state(), State::Stop);
    }

    #[test]
    fn service_stays_suspended_while_check_with_wait_policy_fails() {
        let mut machine = create_serving_machine();
        machine.handle_event(moment_at_seconds(10), ServiceEvent::Wait("no disk".into()));
        machine.handle_event(moment_at_seconds(11), ServiceEvent::AppStopped);
        assert_eq!(
            (machine.state(), machine.reason_and_code().0),
            (State::Wait, "no disk")
        );
        assert_eq!(
            machine.handle_event(moment_at_seconds(12), ServiceEvent::WaitCleared)[0].actions,
            [ServiceAction::Start]
        );
        let mut machine = ServiceMachine::new(ServiceLimits::default(), moment_at_seconds(0));
        machine.handle_event(moment_at_seconds(0), ServiceEvent::Wait("no disk".into()));
        machine.handle_event(moment_at_seconds(1), ServiceEvent::Start);
        assert_eq!(machine.state(), State::Wait);
    }
}
