//! A service or a farm's server as one table.
//!
//! | state | event | next | because |
//! |---|---|---|---|
//! | Stopped | start | Starting | |
//! | Starting | started | Up | |
//! | Starting, Up | failed, did not start in time | Stopping, then Starting | within the restart budget; else then Stopped |
//! | Starting, Up | restart | Stopping, then Starting | the operator |
//! | Starting, Up | stop, a check that wants a stop | Stopping, then Stopped | |
//! | Starting, Up | a check that wants to wait | Stopping, then Waiting | |
//! | Waiting | well | Starting | |
//! | Stopping | stopped | as it was meant; what failed again and again rests before | |
//! | Stopping | time out | – | with force, then killed |

use crate::Moment;
use crate::config::Application;
use crate::failover::RestartBudget;
use std::time::Duration;

/// After force.
const FORCE: Duration = Duration::from_secs(10);

/// What happens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServiceEvent {
    Tick,
    Start,
    Stop,
    Restart,
    Reset,
    /// An earlier daemon's application runs.
    Found,
    AppStarted,
    AppFailed(String),
    AppStopped,
    /// Stop for good, for this reason.
    Give(String),
    /// Serve nothing, for this reason, until all is well.
    Wait(String),
    Well,
}

/// What to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceAction {
    Start,
    Stop,
    Force,
    Kill,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceStep {
    pub state: &'static str,
    pub actions: Vec<ServiceAction>,
    pub reason: String,
    pub code: &'static str,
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
    /// Until then.
    Resting(Moment),
    Starting,
    Up,
    Stopping(AfterStop, u8),
}

/// The machine of one module on one node.
#[derive(Clone, Debug)]
pub struct ServiceMachine {
    phase: ServicePhase,
    deadline: Option<Moment>,
    now: Moment,
    restart_budget: RestartBudget,
    start_timeout: Duration,
    stop_timeout: Duration,
    most: usize,
    window: Duration,
    reason: String,
    code: &'static str,
    /// A check wants nothing served.
    waits: Option<String>,
}

impl ServiceMachine {
    /// Stopped.
    pub fn new(application: Option<&Application>, now: Moment) -> ServiceMachine {
        let hour = Duration::from_secs(3600);
        ServiceMachine {
            phase: ServicePhase::Stopped,
            deadline: None,
            now,
            restart_budget: RestartBudget::default(),
            start_timeout: application.map_or(hour, |app| app.start_timeout),
            stop_timeout: application.map_or(hour, |app| app.stop_timeout),
            most: application.map_or(3, |app| app.max_restarts),
            window: application.map_or(hour, |app| app.restart_window),
            reason: "stopped".into(),
            code: "stopped",
            waits: None,
        }
    }

    /// The contract's word.
    pub fn state(&self) -> &'static str {
        match self.phase {
            ServicePhase::Stopped => "STOP",
            ServicePhase::Waiting | ServicePhase::Resting(_) => "WAIT",
            ServicePhase::Up => "UP",
            ServicePhase::Starting | ServicePhase::Stopping(..) => "WAIT",
        }
    }

    /// Why.
    pub fn reason(&self) -> (&str, &'static str) {
        (&self.reason, self.code)
    }

    /// Not stopped here.
    pub fn runs(&self) -> bool {
        self.phase != ServicePhase::Stopped
    }

    /// The application runs and is well.
    pub fn serves(&self) -> bool {
        self.phase == ServicePhase::Up
    }

    /// Takes in what happened at `now`.
    pub fn on(&mut self, now: Moment, event: ServiceEvent) -> Vec<ServiceStep> {
        self.now = now;
        let mut steps: Vec<ServiceStep> = self.take(event).into_iter().collect();
        if self.deadline.is_some_and(|deadline| now >= deadline) {
            self.deadline = None;
            steps.extend(self.late());
        }
        if let ServicePhase::Resting(until) = self.phase
            && now >= until
        {
            steps.push(self.begin("the application starts again", "restart"));
        }
        steps
    }

    fn take(&mut self, event: ServiceEvent) -> Option<ServiceStep> {
        let runs = matches!(self.phase, ServicePhase::Starting | ServicePhase::Up);
        match event {
            ServiceEvent::Start if self.phase == ServicePhase::Stopped => {
                Some(match self.waits.clone() {
                    Some(why) => self.go(ServicePhase::Waiting, vec![], &why, "check_waits"),
                    None => self.begin("the application starts", "starting_application"),
                })
            }
            ServiceEvent::Found if self.phase == ServicePhase::Stopped => Some(self.go(
                ServicePhase::Up,
                vec![],
                "found running by a daemon that started anew",
                "found",
            )),
            ServiceEvent::Stop => self.stop(),
            ServiceEvent::Restart if runs => {
                Some(self.end(AfterStop::Start, "restart by the operator", "restart"))
            }
            ServiceEvent::Reset => {
                self.restart_budget.reset();
                None
            }
            ServiceEvent::AppStarted if self.phase == ServicePhase::Starting => {
                Some(self.go(ServicePhase::Up, vec![], "the application runs", "up"))
            }
            ServiceEvent::AppFailed(why) if runs => Some(self.fail(&why)),
            ServiceEvent::AppStopped => self.stopped(),
            ServiceEvent::Give(why) if runs => Some(self.end(AfterStop::Stop, &why, "check_stop")),
            ServiceEvent::Wait(why) => {
                self.waits = Some(why.clone());
                runs.then(|| self.end(AfterStop::Wait, &why, "check_waits"))
            }
            ServiceEvent::Well => {
                self.waits = None;
                (self.phase == ServicePhase::Waiting)
                    .then(|| self.begin("the application starts", "starting_application"))
            }
            _ => None,
        }
    }

    fn stop(&mut self) -> Option<ServiceStep> {
        match self.phase {
            ServicePhase::Starting | ServicePhase::Up => {
                Some(self.end(AfterStop::Stop, "stopped by the operator", "stopping"))
            }
            ServicePhase::Waiting | ServicePhase::Resting(_) => Some(self.go(
                ServicePhase::Stopped,
                vec![],
                "stopped by the operator",
                "stopped",
            )),
            ServicePhase::Stopping(_, tries) => {
                self.phase = ServicePhase::Stopping(AfterStop::Stop, tries);
                None
            }
            ServicePhase::Stopped => None,
        }
    }

    fn stopped(&mut self) -> Option<ServiceStep> {
        let ServicePhase::Stopping(then, _) = self.phase else {
            return None;
        };
        let (reason, code) = (self.reason.clone(), self.code);
        Some(match then {
            AfterStop::Stop => self.go(
                ServicePhase::Stopped,
                vec![],
                &format!("stopped: {reason}"),
                if code == "stopping" { "stopped" } else { code },
            ),
            AfterStop::Wait => self.go(ServicePhase::Waiting, vec![], &reason, code),
            AfterStop::Start => {
                let until = self.restart_budget.not_before();
                let pause = until.saturating_sub(self.now).as_secs_f64().ceil();
                let reason = if pause > 0.0 {
                    format!("{reason}; starts in {pause} s")
                } else {
                    reason
                };
                self.go(ServicePhase::Resting(until), vec![], &reason, code)
            }
        })
    }

    fn fail(&mut self, why: &str) -> ServiceStep {
        self.restart_budget.count(self.now);
        if self.restart_budget.within(self.now, self.window) > self.most {
            return self.end(
                AfterStop::Stop,
                &format!("the application failed too often ({why}): stops"),
                "exhausted",
            );
        }
        self.end(
            AfterStop::Start,
            &format!("the application failed ({why}): restart"),
            "restart",
        )
    }

    fn late(&mut self) -> Option<ServiceStep> {
        match self.phase {
            ServicePhase::Starting => Some(self.fail("it did not start in time")),
            ServicePhase::Stopping(then, tries) => {
                let action = if tries == 0 {
                    ServiceAction::Force
                } else {
                    ServiceAction::Kill
                };
                let step = self.go(
                    ServicePhase::Stopping(then, tries + 1),
                    vec![action],
                    "the application does not stop: it is killed",
                    "killing",
                );
                self.deadline = Some(self.now + FORCE);
                Some(step)
            }
            _ => None,
        }
    }

    fn begin(&mut self, reason: &str, code: &'static str) -> ServiceStep {
        let step = self.go(
            ServicePhase::Starting,
            vec![ServiceAction::Start],
            reason,
            code,
        );
        self.deadline = Some(self.now + self.start_timeout);
        step
    }

    fn end(&mut self, then: AfterStop, reason: &str, code: &'static str) -> ServiceStep {
        let step = self.go(
            ServicePhase::Stopping(then, 0),
            vec![ServiceAction::Stop],
            reason,
            code,
        );
        self.deadline = Some(self.now + self.stop_timeout);
        step
    }

    fn go(
        &mut self,
        to: ServicePhase,
        actions: Vec<ServiceAction>,
        reason: &str,
        code: &'static str,
    ) -> ServiceStep {
        self.phase = to;
        self.deadline = None;
        self.reason = reason.to_owned();
        self.code = code;
        ServiceStep {
            state: self.state(),
            actions,
            reason: reason.to_owned(),
            code,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Moment {
        Duration::from_secs(seconds)
    }

    fn up() -> ServiceMachine {
        let mut machine = ServiceMachine::new(None, at(0));
        assert_eq!(
            machine.on(at(0), ServiceEvent::Start)[0].actions,
            [ServiceAction::Start]
        );
        machine.on(at(1), ServiceEvent::AppStarted);
        assert!(machine.serves());
        machine
    }

    #[test]
    fn failures_are_answered_by_restarts_until_there_were_too_many() {
        let mut machine = up();
        for (round, pause) in [0, 2, 4].into_iter().enumerate() {
            let now = 10 + round as u64 * 10;
            let step = machine
                .on(at(now), ServiceEvent::AppFailed("died".into()))
                .remove(0);
            assert_eq!(
                (step.code, step.actions),
                ("restart", vec![ServiceAction::Stop])
            );
            let stopped = machine.on(at(now), ServiceEvent::AppStopped);
            assert_eq!(
                (machine.state(), stopped.len()),
                ("WAIT", if pause == 0 { 2 } else { 1 }),
                "a first restart is immediate"
            );
            assert!(
                pause == 0
                    || machine
                        .reason()
                        .0
                        .ends_with(&format!("starts in {pause} s")),
                "{:?}",
                machine.reason()
            );
            assert!(
                pause == 0
                    || machine
                        .on(at(now + pause - 1), ServiceEvent::Tick)
                        .is_empty()
            );
            assert!(
                pause == 0
                    || machine.on(at(now + pause), ServiceEvent::Tick)[0].actions
                        == [ServiceAction::Start]
            );
            machine.on(at(now + 5), ServiceEvent::AppStarted);
        }
        assert_eq!(
            machine.on(at(50), ServiceEvent::AppFailed("died".into()))[0].code,
            "exhausted"
        );
        machine.on(at(51), ServiceEvent::AppStopped);
        assert_eq!((machine.state(), machine.reason().1), ("STOP", "exhausted"));
        machine.on(at(52), ServiceEvent::Reset);
        assert_eq!(
            machine.on(at(53), ServiceEvent::Start)[0].actions,
            [ServiceAction::Start]
        );
    }

    #[test]
    fn what_does_not_stop_is_forced_and_then_killed() {
        let mut machine = up();
        machine.on(at(10), ServiceEvent::Stop);
        assert_eq!(
            machine.on(at(4000), ServiceEvent::Tick)[0].actions,
            [ServiceAction::Force]
        );
        assert_eq!(
            machine.on(at(4011), ServiceEvent::Tick)[0].actions,
            [ServiceAction::Kill]
        );
        machine.on(at(4012), ServiceEvent::AppStopped);
        assert_eq!(machine.state(), "STOP");
    }

    #[test]
    fn a_check_that_wants_to_wait_lets_it_wait_also_before_the_start() {
        let mut machine = up();
        machine.on(at(10), ServiceEvent::Wait("no disk".into()));
        machine.on(at(11), ServiceEvent::AppStopped);
        assert_eq!((machine.state(), machine.reason().0), ("WAIT", "no disk"));
        assert_eq!(
            machine.on(at(12), ServiceEvent::Well)[0].actions,
            [ServiceAction::Start]
        );
        let mut machine = ServiceMachine::new(None, at(0));
        machine.on(at(0), ServiceEvent::Wait("no disk".into()));
        machine.on(at(1), ServiceEvent::Start);
        assert_eq!(machine.state(), "WAIT");
    }
}
