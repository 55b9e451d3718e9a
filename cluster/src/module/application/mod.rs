//! One module's application on this node: started, watched, stopped, killed, as the failover machine says. It has no clock
//! for what takes too long: the machine has one, and calls `stop`, then `force_stop` or `kill`.
//!
//! What must hold:
//! - `Stopped` is said only when nothing of what was started here runs any more;
//! - the application never depends on this process: no pipe of ours, no process group of ours, and a record by which
//!   another daemon finds it ([`ApplicationRunner::adopt`]);
//! - a call never waits for a process.

mod actor;
#[cfg(test)]
mod tests;

use super::output::OutputSink;
use super::systemd::Systemd;
use super::{CallContext, Environment};
use crate::config;
use crate::module::limits;
use crate::module::output::say;
use crate::module::process::{ProcessIdentity, Stat, session, signal_one, signal_session};
use crossbeam::channel::{Sender, bounded, unbounded};
use fsrepl::node::holders::{HeldBy, Holder, holders};
use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

/// What an application is, on this node.
#[derive(Clone)]
pub struct Spec {
    /// What its scripts are told.
    pub environment: Environment,
    /// The module's folder: where its scripts are, and where everything works.
    pub folder: PathBuf,
    /// What runs; none: only data and addresses, which start and stop at once.
    pub application: Option<config::Application>,
    /// Where the run record and the output are (`MODULE.app.json`, `MODULE.out`); must be there, and must not outlive a
    /// boot.
    pub run: PathBuf,
    /// systemd, where it runs.
    pub systemd: Option<Systemd>,
    /// Processes that hold the directories by right, above all the module's engine. Asked before each round of killing.
    pub spared: Arc<dyn Fn() -> Vec<u32> + Send + Sync>,
    /// The module's log.
    pub log: OutputSink,
}

impl Spec {
    /// Its name, for sentences.
    pub fn module(&self) -> &str {
        &self.environment.module
    }

    fn file(&self, suffix: &str) -> PathBuf {
        self.run.join(format!("{}.{suffix}", self.module()))
    }
}

/// What happened to an application.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AppEvent {
    /// It runs.
    Started,
    /// It did not start, or ended by itself.
    Failed(String),
    /// Nothing of it runs any more.
    Stopped,
    /// It was killed, and this is still there. [`ApplicationRunner::kill`] may be called again.
    StillHeld(String),
}

/// Where events go. Called from the application's own thread; must not block for long.
pub type ApplicationSink = Arc<dyn Fn(AppEvent) + Send + Sync>;

enum ApplicationOrder {
    Start(CallContext),
    Stop(CallContext),
    Force(CallContext),
    Kill(CallContext),
    Adopt(Sender<bool>),
    Ended(u64, super::process::ProcessEnd),
    Unit(Result<super::systemd::UnitState, String>),
    Swept(Option<String>),
    End,
}

/// The application of one module. Dropping it leaves what runs as it is.
pub struct ApplicationRunner {
    orders: Sender<ApplicationOrder>,
    running: Arc<AtomicBool>,
}

impl ApplicationRunner {
    /// Nothing runs yet; see [`ApplicationRunner::adopt`].
    ///
    /// # Errors
    /// The output file cannot be made, or a thread cannot be started.
    pub fn new(spec: Spec, report: ApplicationSink) -> io::Result<ApplicationRunner> {
        let (orders, taken) = unbounded();
        let running = Arc::new(AtomicBool::new(false));
        let name = format!("app-{}", spec.module());
        let actor = actor::Actor::new(spec, report, orders.clone(), taken, running.clone())?;
        thread::Builder::new()
            .name(name)
            .spawn(move || actor.run())?;
        Ok(ApplicationRunner { orders, running })
    }

    /// Starts it (→ [`AppEvent::Started`], [`AppEvent::Failed`]).
    pub fn start(&self, context: CallContext) {
        self.order(ApplicationOrder::Start(context));
    }

    /// Stops it gently (→ [`AppEvent::Stopped`], sooner or later or never).
    pub fn stop(&self, context: CallContext) {
        self.order(ApplicationOrder::Stop(context));
    }

    /// Stops it without grace: the stop script with `UNDERSTUDY_FORCE=1`, or SIGKILL (→ [`AppEvent::Stopped`], or never).
    pub fn force_stop(&self, context: CallContext) {
        self.order(ApplicationOrder::Force(context));
    }

    /// Kills it and everything that holds the module's directories (→ [`AppEvent::Stopped`], [`AppEvent::StillHeld`]).
    /// Scripts that have not been called with force get [`super::limits::FORCE`] for that first: what they started may not
    /// be a process of this machine at all.
    pub fn kill(&self, context: CallContext) {
        self.order(ApplicationOrder::Kill(context));
    }

    /// Finds the application that another daemon of this node started, and goes on watching it. Whether it is there;
    /// one that ended meanwhile is reported as failed ([`AppEvent::Failed`]). To be called before anything else.
    pub fn adopt(&self) -> bool {
        let (answer, answered) = bounded(1);
        self.order(ApplicationOrder::Adopt(answer));
        answered.recv().unwrap_or(false)
    }

    /// Something of it may run: it was started, and has not been reported as stopped.
    pub fn is_running(&self) -> bool {
        self.running.load(Ordering::Acquire)
    }

    fn order(&self, order: ApplicationOrder) {
        // The thread ends only with this.
        let _ = self.orders.send(order);
    }
}

impl Drop for ApplicationRunner {
    fn drop(&mut self) {
        self.order(ApplicationOrder::End);
    }
}

/// What was started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartRecord {
    /// Of this file.
    pub schema: u32,
    /// The boot in which it was started: numbers of processes mean nothing in another one.
    pub boot: String,
    /// `scripts`, `run` or `unit`
    pub launch: String,
    /// The process that leads the session; none for a unit. The number is that of its process group as well.
    pub leader: Option<ProcessIdentity>,
    /// The start has come to its end well.
    pub started: bool,
}

/// The only schema there is.
const SCHEMA: u32 = 1;

impl StartRecord {
    /// Of this boot.
    pub fn new(launch: &str, leader: Option<ProcessIdentity>, started: bool) -> StartRecord {
        StartRecord {
            schema: SCHEMA,
            boot: boot(),
            launch: launch.to_owned(),
            leader,
            started,
        }
    }

    /// Written in one go: another daemon sees the old one or the new one.
    ///
    /// # Errors
    /// Of the file system.
    pub fn write(&self, path: &Path) -> io::Result<()> {
        let text = serde_json::to_vec(self).map_err(io::Error::other)?;
        let fresh = path.with_extension("json.new");
        fs::write(&fresh, text)?;
        fs::rename(fresh, path)
    }

    /// What is recorded and means something now. A file that is not understood is an error: something may run.
    ///
    /// # Errors
    /// The file is there and cannot be read.
    pub fn read(path: &Path) -> io::Result<Option<StartRecord>> {
        let file = match File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
        let mut text = Vec::new();
        file.take(limits::RECORD).read_to_end(&mut text)?;
        let record: StartRecord = serde_json::from_slice(&text).map_err(io::Error::other)?;
        if record.schema != SCHEMA {
            return Err(io::Error::other(format!(
                "schema {} is not known",
                record.schema
            )));
        }
        Ok((record.boot == boot()).then_some(record))
    }

    /// Nothing runs any more.
    pub fn remove(path: &Path) {
        // Not there is as good.
        let _ = fs::remove_file(path);
    }
}

fn boot() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id")
        .unwrap_or_default()
        .trim()
        .to_owned()
}

/// Kills the sessions of `leaders` and what holds `directories`, but nobody in `spared`, this process and the first one.
/// Each is named in the log. Gives back who is still there after [`limits::KILL_ROUNDS`] rounds.
pub fn sweep(
    leaders: &[ProcessIdentity],
    directories: &[PathBuf],
    spared: &dyn Fn() -> Vec<u32>,
    log: &OutputSink,
) -> Vec<Holder> {
    let mut pause = limits::KILL_PAUSE;
    let mut named = Vec::new();
    let mut left = Vec::new();
    for _ in 0..limits::KILL_ROUNDS {
        left = round(leaders, directories, spared, log, &mut named);
        if left.is_empty() {
            break;
        }
        thread::sleep(pause);
        pause = (pause * 2).min(limits::KILL_PAUSE_MAX);
    }
    left
}

fn round(
    leaders: &[ProcessIdentity],
    directories: &[PathBuf],
    spared: &dyn Fn() -> Vec<u32>,
    log: &OutputSink,
    named: &mut Vec<ProcessIdentity>,
) -> Vec<Holder> {
    let spared = spared();
    let mut found = Vec::new();
    for &leader in leaders {
        found.extend(session(leader).into_iter().map(member));
        signal_session(leader, Signal::KILL);
    }
    let foreign = |holder: &Holder| {
        holder.pid != 1 && holder.pid != std::process::id() && !spared.contains(&holder.pid)
    };
    for holder in directories
        .iter()
        .flat_map(|directory| holders(directory))
        .filter(foreign)
    {
        // What has ended since holds nothing.
        let Some(stat) = Stat::read(holder.pid).filter(|stat| !stat.over()) else {
            continue;
        };
        let process = ProcessIdentity {
            pid: stat.pid,
            start: stat.start,
        };
        if !named.contains(&process) {
            say(
                log,
                format!("kills {holder}: it holds what the module replicates"),
            );
            named.push(process);
        }
        signal_one(process, Signal::KILL);
        if found.iter().all(|other: &Holder| other.pid != holder.pid) {
            found.push(holder);
        }
    }
    found
}

fn member(stat: Stat) -> Holder {
    let place = std::fs::read_link(format!("/proc/{}/cwd", stat.pid)).unwrap_or_default();
    Holder::of(stat.pid, HeldBy::WorkingDirectory(place))
}
