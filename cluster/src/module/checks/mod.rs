//! The health checks of a module.
//!
//! One thread schedules the probes and counts their results ([`scheduler`]). Each probe runs in its
//! own short-lived thread, at most [`MAX_CONCURRENT_PROBES`](super::limits::MAX_CONCURRENT_PROBES)
//! at a time, so that a hung probe does not delay the others. A probe that hangs counts as failed,
//! even if its own timeout does not end it.
//!
//! Checks run while the application runs. Checks with `on_failure = "wait"` always run, because
//! they determine when the module may serve.

mod accept_stall;
mod listener;
pub mod probe;
mod runs;
pub mod scheduler;
#[cfg(test)]
mod tests;

pub use accept_stall::AcceptHistory;
pub use runs::CheckRuns;

use super::process::{CommandError, CommandSpec, RunOutput};
use super::systemd::Systemd;
use super::{CallContext, Environment};
use cluster_config::{Check, FailurePolicy};
use crossbeam::channel::{Sender, unbounded};
use parking_lot::Mutex;
use scheduler::Scheduler;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use std::{io, thread};

/// A callback that returns `Ok` if the named module is serving on this node, and otherwise the
/// reason.
pub type ModuleStatusFn = Arc<dyn Fn(&str) -> Result<(), ModuleUnavailable> + Send + Sync>;

/// The reason why another module is not serving on this node.
#[derive(Debug, thiserror::Error)]
pub enum ModuleUnavailable {
    #[error("module {module} does not run on this node")]
    NotOnThisNode { module: String },
    /// `state` and `reason` are those that the module's status shows.
    #[error("module {module} is in state {state}: {reason}")]
    NotServing {
        module: String,
        state: String,
        reason: String,
    },
}

/// The context that checks need to run.
#[derive(Clone)]
pub struct CheckContext {
    /// The environment for scripts.
    pub environment: Environment,
    /// The module's directory.
    pub directory: PathBuf,
    /// Returns the current state and action to pass to scripts.
    pub context: Arc<dyn Fn() -> CallContext + Send + Sync>,
    /// The interface to systemd, or `None` if it is not running.
    pub systemd: Option<Systemd>,
    /// Queries the status of other modules. It must not block for long.
    pub module_status: ModuleStatusFn,
}

impl CheckContext {
    /// Runs one of the module's scripts with the module's environment.
    pub(super) fn run_script(
        &self,
        script: &Path,
        timeout: Duration,
    ) -> Result<RunOutput, CommandError> {
        let command = self
            .environment
            .build_script_command(&self.directory.join(script));
        let environment = self.environment.build_variables(&(self.context)(), false);
        CommandSpec {
            command,
            environment,
            working_dir: self.directory.clone(),
        }
        .run(None, timeout)
    }
}

/// A change in the state of the checks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckEvent {
    /// A check that was passing or had no result is now failing.
    Failed {
        /// The name of the check.
        name: String,
        /// The configured reaction.
        on_failure: FailurePolicy,
        /// The output of the failed probe.
        reason: String,
    },
    /// A check is now passing.
    Passed {
        /// The name of the check.
        name: String,
    },
    /// No check with `on_failure = "wait"` is failing any more.
    WaitCleared,
}

/// The receiver of check events. It is called from the scheduler thread and must not block for
/// long.
pub type CheckSink = Arc<dyn Fn(CheckEvent) + Send + Sync>;

/// The current status of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckStatus {
    /// The name of the check.
    pub name: String,
    /// Whether it is passing. `None` if it has no result yet or is not being run.
    pub ok: Option<bool>,
    /// The time at which `ok` last changed.
    pub since: SystemTime,
    /// The output of the last probe, as one line.
    pub output: String,
    /// The latest probes, whether or not they have changed `ok`.
    pub runs: CheckRuns,
}

impl CheckStatus {
    /// Returns true if the check is being run and does not count as failed, but is not known to
    /// pass either.
    pub fn is_unconfirmed(&self, now: Instant) -> bool {
        match self.ok {
            None => self.runs.is_scheduled,
            Some(ok) => ok && self.runs.is_failing_or_hanging(now),
        }
    }
}

enum SchedulerMessage {
    Rescheduled,
    ProbeFinished(u64, probe::ProbeResult),
    Shutdown,
}

/// The running checks of one module. Dropping this stops them.
///
/// A reset is visible in [`Checks::status`] as soon as its method returns, so the status of a newly
/// started application always shows its checks as unconfirmed.
pub struct Checks {
    scheduler: Arc<Mutex<Scheduler>>,
    sender: Sender<SchedulerMessage>,
    status: Arc<Mutex<Vec<CheckStatus>>>,
}

impl Checks {
    /// Starts the checks. The application is considered down until
    /// [`Checks::set_application_running`] is called.
    ///
    /// # Errors
    /// The scheduler thread cannot be started.
    pub fn start(
        checks: Vec<Check>,
        check_context: CheckContext,
        report: CheckSink,
    ) -> io::Result<Checks> {
        let (sender, receiver) = unbounded();
        let since = SystemTime::now();
        let initial_status = |check: &Check| CheckStatus {
            name: check.name.clone(),
            ok: None,
            since,
            output: String::new(),
            runs: CheckRuns::default(),
        };
        let status = Arc::new(Mutex::new(
            checks.iter().map(initial_status).collect::<Vec<_>>(),
        ));
        let has_checks = !checks.is_empty();
        let scheduler = Scheduler::new(checks, check_context, sender.clone(), status.clone());
        let scheduler = Arc::new(Mutex::new(scheduler));
        if has_checks {
            let shared = scheduler.clone();
            thread::Builder::new()
                .name("checks".to_owned())
                .spawn(move || Scheduler::run(&shared, &receiver, &report))?;
        }
        Ok(Checks {
            scheduler,
            sender,
            status,
        })
    }

    /// Records that the application has started or stopped. This resets the counters and starts the
    /// grace period.
    pub fn set_application_running(&self, up: bool) {
        self.scheduler.lock().set_application_running(up);
        self.send(SchedulerMessage::Rescheduled);
    }

    /// Enables or disables the checks (`understudy checks on|off`). Disabling them clears all
    /// failures.
    pub fn set_enabled(&self, enabled: bool) {
        self.scheduler.lock().set_enabled(enabled);
        self.send(SchedulerMessage::Rescheduled);
    }

    /// Returns the status of each check, in configuration order.
    pub fn status(&self) -> Vec<CheckStatus> {
        self.status.lock().clone()
    }

    fn send(&self, message: SchedulerMessage) {
        // Without checks, there is no thread to receive the message.
        let _ = self.sender.send(message);
    }
}

impl Drop for Checks {
    fn drop(&mut self) {
        self.send(SchedulerMessage::Shutdown);
    }
}
