//! What is looked at while a module runs.
//!
//! One thread decides when to look and counts ([`scheduler`]); each look has a short-lived thread of its own, at most
//! [`limits::PROBES`] at once, so that one that hangs delays no other. A check that hangs is a failed check, whether its
//! own timeout ends it or not.
//!
//! Checks look while the application runs. Those with `on_failure = "wait"` look always: they say when the module may
//! serve.
//!
//! What is not replicated and must be the same on both nodes all the same ([`Alike`]): the application's files in `/etc`, numbers of users,
//! the program's version. A script of the module prints it, a line `NAME = VALUE` each; `status` names what differs, before a failover
//! meets it.

pub mod probe;
pub mod scheduler;
#[cfg(test)]
mod tests;

use super::process::{Plan, Ran};
use super::systemd::Systemd;
use super::{CallContext, Environment, limits};
use crate::config::{Check, FailurePolicy};
use crossbeam::channel::{RecvTimeoutError, Sender, bounded, unbounded};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::{io, thread};

/// Tells whether a module serves on this node, or why it does not.
pub type Serves = Arc<dyn Fn(&str) -> Result<(), String> + Send + Sync>;

/// What checks need to know.
#[derive(Clone)]
pub struct Setup {
    /// For scripts.
    pub environment: Environment,
    /// The module's folder.
    pub folder: PathBuf,
    /// State and action as scripts are told, at this moment.
    pub context: Arc<dyn Fn() -> CallContext + Send + Sync>,
    /// systemd, where it runs.
    pub systemd: Option<Systemd>,
    /// Asked about other modules. Must not block for long.
    pub module: Serves,
}

impl Setup {
    /// A script of the module, with its environment.
    pub(super) fn run(&self, script: &Path, limit: Duration) -> Result<Ran, String> {
        let command = vec![self.folder.join(script).into_os_string()];
        let environment = self.environment.values(&(self.context)(), false);
        Plan {
            command,
            environment,
            folder: self.folder.clone(),
        }
        .run(None, limit)
    }
}

/// What came of checks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckEvent {
    /// A check fails now, which passed before or of which nothing was known.
    Failed {
        /// Which.
        name: String,
        /// What it asks for.
        on_failure: FailurePolicy,
        /// What was found.
        why: String,
    },
    /// A check passes now.
    Passed {
        /// Which.
        name: String,
    },
    /// No check with `on_failure = "wait"` fails any more.
    Well,
}

/// Where events go. Called from the checks' own thread; must not block for long.
pub type CheckSink = Arc<dyn Fn(CheckEvent) + Send + Sync>;

/// How a check stands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// Which.
    pub name: String,
    /// Whether it passes; none: not known, or not looked at.
    pub ok: Option<bool>,
    /// Since when that is so.
    pub since: SystemTime,
    /// What the last look found, in one line.
    pub output: String,
}

enum ChecksOrder {
    Application(bool),
    Enabled(bool),
    Done(u64, probe::ProbeResult),
    End,
}

/// The checks of one module. Dropping them ends them.
pub struct Checks {
    orders: Sender<ChecksOrder>,
    status: Arc<Mutex<Vec<Status>>>,
}

impl Checks {
    /// Begins. The application does not run yet ([`Checks::application`]).
    ///
    /// # Errors
    /// A thread cannot be started.
    pub fn start(checks: Vec<Check>, setup: Setup, report: CheckSink) -> io::Result<Checks> {
        let (orders, taken) = unbounded();
        let since = SystemTime::now();
        let none = |check: &Check| Status {
            name: check.name.clone(),
            ok: None,
            since,
            output: String::new(),
        };
        let status = Arc::new(Mutex::new(checks.iter().map(none).collect::<Vec<_>>()));
        if !checks.is_empty() {
            let scheduler = scheduler::Scheduler::new(
                checks,
                setup,
                report,
                orders.clone(),
                taken,
                status.clone(),
            );
            thread::Builder::new()
                .name("checks".to_owned())
                .spawn(move || scheduler.run())?;
        }
        Ok(Checks { orders, status })
    }

    /// The application has started, or is no longer up: what was counted is forgotten, and the grace begins.
    pub fn application(&self, up: bool) {
        self.order(ChecksOrder::Application(up));
    }

    /// `understudy checks on|off`. What fails when they are switched off fails no more.
    pub fn set_enabled(&self, on: bool) {
        self.order(ChecksOrder::Enabled(on));
    }

    /// How they stand, in the order of the configuration.
    pub fn status(&self) -> Vec<Status> {
        self.status.lock().clone()
    }

    fn order(&self, order: ChecksOrder) {
        // Without checks nobody listens.
        let _ = self.orders.send(order);
    }
}

impl Drop for Checks {
    fn drop(&mut self) {
        self.order(ChecksOrder::End);
    }
}

/// By name.
pub type CheckLines = BTreeMap<String, String>;

/// Looks now and then, until this is dropped.
pub struct Alike {
    _ends: Sender<()>,
}

impl Alike {
    /// `tell` hears what the script says, the first time and whenever it says something else.
    ///
    /// # Errors
    /// A thread cannot be started.
    pub fn start(
        script: &Path,
        setup: Setup,
        tell: impl Fn(CheckLines) + Send + 'static,
    ) -> io::Result<Alike> {
        let (ends, ended) = bounded(0);
        let script = script.to_owned();
        let work = move || {
            let mut told = CheckLines::new();
            loop {
                let whole = setup
                    .run(&script, limits::ALIKE)
                    .ok()
                    .filter(|ran| ran.ended.as_ref().is_some_and(|end| end.well()));
                let lines = whole.map_or_else(CheckLines::new, |ran| parse(&ran.output));
                if lines != told {
                    told.clone_from(&lines);
                    tell(lines);
                }
                if ended.recv_timeout(limits::ALIKE_EVERY) == Err(RecvTimeoutError::Disconnected) {
                    return;
                }
            }
        };
        thread::Builder::new().name("alike".into()).spawn(work)?;
        Ok(Alike { _ends: ends })
    }
}

fn parse(text: &str) -> CheckLines {
    let pairs = text.lines().filter_map(|line| line.split_once(" = "));
    pairs
        .map(|(name, value)| (name.trim().to_owned(), value.trim().to_owned()))
        .collect()
}
