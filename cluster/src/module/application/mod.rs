//! Starts, monitors, stops and kills a module's application on behalf of the failover state
//! machine.
//!
//! Timeouts are enforced by the state machine, which calls `stop` and then `force_stop` or `kill`.
//!
//! Invariants:
//! - `Stopped` is reported only when none of the started processes is running.
//! - The application never depends on the daemon process. It shares no pipe or process group with
//!   it, and a record lets a restarted daemon find it
//!   ([`ApplicationRunner::adopt_running_application`]).
//! - That record exists before the application runs.
//! - No call waits for a process.

mod actor;
mod resume;
#[cfg(test)]
mod tests;

use super::output::OutputSink;
use super::systemd::Systemd;
use super::{CallContext, Environment};

use crate::module::limits;
use crate::module::output::log_message;
use cluster_config::Launch;
use crossbeam::channel::{Sender, bounded, unbounded};
use fsrepl::engine::mount::holders::{HeldBy, Holder, find_processes_to_kill};
use fsrepl::os::process::{
    ProcessIdentity, ProcessStat, list_session_members, signal_process, signal_session,
};
use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

/// The definition of an application on this node.
#[derive(Clone)]
pub struct ApplicationSpec {
    /// The environment of its scripts.
    pub environment: Environment,
    /// The module directory, which contains the scripts and is the working directory of all
    /// commands.
    pub module_dir: PathBuf,
    /// The application to run. With `None`, the module has only data and addresses, and starting
    /// and stopping complete immediately.
    pub application: Option<cluster_config::Application>,
    /// The directory for the record of the started processes (`MODULE.app.json`) and for their
    /// output (`MODULE.out`). It must exist and must not survive a reboot.
    pub run: PathBuf,
    /// The systemd interface, if systemd is running.
    pub systemd: Option<Systemd>,
    /// Returns the PIDs of the processes that may use the replicated directories without being
    /// killed, above all the module's engine. It is called before each round of killing.
    pub spared: Arc<dyn Fn() -> Vec<u32> + Send + Sync>,
    /// Returns the local ports for which the start of the units waits.
    pub ports: Arc<dyn Fn() -> Vec<SocketAddr> + Send + Sync>,
    /// The module's log.
    pub log: OutputSink,
}

impl ApplicationSpec {
    /// Returns the module's name.
    pub fn module(&self) -> &str {
        &self.environment.module
    }

    /// Returns the systemd units that the module lists, if any.
    fn units(&self) -> &[String] {
        self.application
            .as_ref()
            .map_or(&[], |application| application.launch.units())
    }

    fn runtime_file_path(&self, suffix: &str) -> PathBuf {
        self.run.join(format!("{}.{suffix}", self.module()))
    }
}

/// A change in the state of an application.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AppEvent {
    /// The start script is still running, but has reported that clients can be served.
    Ready,
    /// The application is running.
    Started,
    /// The application failed to start or exited unexpectedly.
    Failed(String),
    /// No process of the application is running any more.
    Stopped,
    /// The described processes or unit survived a kill. [`ApplicationRunner::kill`] may be called
    /// again.
    ProcessUnkillable(String),
}

/// The callback that receives events. It is called from the runner's thread and must not block for
/// long.
pub type ApplicationSink = Arc<dyn Fn(AppEvent) + Send + Sync>;

enum ActorMessage {
    Start(CallContext),
    Stop(CallContext),
    Force(CallContext),
    Kill(CallContext),
    Adopt(Sender<bool>),
    AssumeRunning,
    ProcessExited(u64, super::process::ProcessExit),
    UnitJobFinished(u64, Result<(), super::units::UnitError>),
    SweepFinished(Option<String>),
    Shutdown,
}

/// Controls the application of one module. Dropping the runner leaves the application running.
pub struct ApplicationRunner {
    sender: Sender<ActorMessage>,
    running: Arc<AtomicBool>,
}

impl ApplicationRunner {
    /// Creates a runner in the stopped state. See [`ApplicationRunner::adopt_running_application`]
    /// for an application that is already running.
    ///
    /// # Errors
    /// Fails if the output file cannot be created or the thread cannot be started.
    pub fn new(spec: ApplicationSpec, report: ApplicationSink) -> io::Result<ApplicationRunner> {
        let (sender, receiver) = unbounded();
        let running = Arc::new(AtomicBool::new(false));
        let name = format!("app-{}", spec.module());
        let actor = actor::Actor::new(spec, report, sender.clone(), receiver, running.clone())?;
        thread::Builder::new()
            .name(name)
            .spawn(move || actor.run())?;
        Ok(ApplicationRunner { sender, running })
    }

    /// Starts the application. Reports [`AppEvent::Started`] or [`AppEvent::Failed`].
    pub fn start(&self, context: CallContext) {
        self.send(ActorMessage::Start(context));
    }

    /// Stops the application gracefully. Reports [`AppEvent::Stopped`] once it has stopped, which
    /// may never happen.
    pub fn stop(&self, context: CallContext) {
        self.send(ActorMessage::Stop(context));
    }

    /// Stops the application by force, using the stop script with `UNDERSTUDY_FORCE=1` or SIGKILL.
    /// Reports [`AppEvent::Stopped`] once it has stopped, which may never happen.
    pub fn force_stop(&self, context: CallContext) {
        self.send(ActorMessage::Force(context));
    }

    /// Kills the application and every process that holds the module's directories. Reports
    /// [`AppEvent::Stopped`] or [`AppEvent::ProcessUnkillable`].
    ///
    /// If no forced stop has been tried yet, the stop script is first run with force for up to
    /// [`super::limits::FORCE_STOP_TIMEOUT`], because the application may not be a local process
    /// that signals can reach.
    pub fn kill(&self, context: CallContext) {
        self.send(ActorMessage::Kill(context));
    }

    /// Resumes monitoring an application that a previous daemon on this node started. Call it
    /// before any other method.
    ///
    /// Returns true if one was found. An application that has exited in the meantime is reported as
    /// [`AppEvent::Failed`].
    pub fn adopt_running_application(&self) -> bool {
        let (reply_tx, reply_rx) = bounded(1);
        self.send(ActorMessage::Adopt(reply_tx));
        reply_rx.recv().unwrap_or(false)
    }

    /// Takes responsibility for an instance that an operator has started or may start, so that it
    /// is monitored and a later stop is performed. Starts nothing.
    ///
    /// Reports [`AppEvent::Failed`] for a `run` command that this runner is not monitoring.
    pub fn assume_running(&self) {
        self.send(ActorMessage::AssumeRunning);
    }

    /// Returns true if the application was started and has not been reported as stopped, so parts
    /// of it may be running.
    pub fn is_running(&self) -> bool {
        self.running.load(Ordering::Acquire)
    }

    fn send(&self, message: ActorMessage) {
        // The thread exits only when the runner is dropped.
        let _ = self.sender.send(message);
    }
}

impl Drop for ApplicationRunner {
    fn drop(&mut self) {
        self.send(ActorMessage::Shutdown);
    }
}

/// The on-disk record of a started application.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartRecord {
    /// The schema version of this file.
    pub schema: u32,
    /// The boot ID at the start. PIDs are meaningless in another boot.
    pub boot: String,
    /// The launch method: `scripts`, `run` or `units`.
    pub launch: String,
    /// The leader of the application's process session, whose PID is also the process group ID. It
    /// is `None` for systemd units.
    pub leader: Option<ProcessIdentity>,
    /// Whether the start completed successfully.
    pub started: bool,
    /// The result of [`compute_launch_digest`] at the start, or `None` if it is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub launch_digest: Option<String>,
}

/// Returns a digest of the settings that an application keeps until it is restarted.
pub fn compute_launch_digest(
    application: Option<&cluster_config::Application>,
    variables: &BTreeMap<String, String>,
    hostname: Option<&str>,
) -> String {
    let launch = match application.map(|application| &application.launch) {
        None => json!(null),
        Some(Launch::Scripts { start, stop, .. }) => {
            json!({ "scripts": [start.to_string_lossy(), stop.to_string_lossy()] })
        }
        Some(Launch::Run(command)) => json!({ "run": command }),
        Some(Launch::Units(units)) => json!({ "units": units }),
    };
    // Optional settings are appended, so that a module without them keeps the digest of
    // earlier versions.
    let mut settings = vec![launch, json!(variables)];
    if let Some(Launch::Scripts { units, .. }) = application.map(|application| &application.launch)
    {
        settings.extend(units.iter().map(|unit| json!(unit)));
    }
    settings.extend(hostname.map(|name| json!({ "hostname": name })));
    let settings = json!(settings).to_string();
    blake3::hash(settings.as_bytes()).to_hex().to_string()
}

/// The only schema version so far.
const SCHEMA: u32 = 1;

impl StartRecord {
    pub fn locate(run: &Path, module: &str) -> PathBuf {
        run.join(format!("{module}.app.json"))
    }

    /// Creates a record for the current boot.
    pub fn new(launch: &str, leader: Option<ProcessIdentity>, started: bool) -> StartRecord {
        StartRecord {
            schema: SCHEMA,
            boot: current_boot_id(),
            launch: launch.to_owned(),
            leader,
            started,
            launch_digest: None,
        }
    }

    /// Creates a spare file for the record at `path`, so that the application can start even if
    /// the run directory has filled up by then.
    fn reserve_space(path: &Path) {
        // If the cause persists, the start of the application reports it.
        let _ = overwrite_spare_file(path, b"\n");
    }

    /// Writes the record atomically, so that another daemon sees either the old or the new one.
    ///
    /// # Errors
    /// Returns any file system error.
    pub fn write(&self, path: &Path) -> io::Result<()> {
        let text = serde_json::to_vec(self).map_err(io::Error::other)?;
        overwrite_spare_file(path, &text)?;
        fs::rename(spare_file_path(path), path)
    }

    /// Reads the record. Returns `None` if there is none or it is from another boot.
    ///
    /// # Errors
    /// Fails if the file exists but cannot be read or parsed. The application may then still be
    /// running.
    pub fn read(path: &Path) -> io::Result<Option<StartRecord>> {
        let file = match File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
        let mut text = Vec::new();
        file.take(limits::MAX_RECORD_BYTES).read_to_end(&mut text)?;
        let record: StartRecord = serde_json::from_slice(&text).map_err(io::Error::other)?;
        if record.schema != SCHEMA {
            return Err(io::Error::other(format!(
                "unsupported schema {}",
                record.schema
            )));
        }
        Ok((record.boot == current_boot_id()).then_some(record))
    }

    /// Removes the record after the application has stopped. Its file becomes the spare file.
    pub fn remove(path: &Path) {
        // A missing file is not an error.
        let _ = fs::rename(path, spare_file_path(path)).or_else(|_| fs::remove_file(path));
    }
}

fn spare_file_path(record: &Path) -> PathBuf {
    record.with_extension("spare")
}

/// Writes `content` without first truncating the file, which would release its block.
fn overwrite_spare_file(record: &Path, content: &[u8]) -> io::Result<()> {
    let mut options = File::options();
    options
        .write(true)
        .create(true)
        .mode(0o600)
        .custom_flags(libc::O_NOFOLLOW);
    let mut file = options.open(spare_file_path(record))?;
    file.write_all(content)?;
    file.set_len(content.len() as u64)
}

fn current_boot_id() -> String {
    procfs::sys::kernel::random::boot_id().unwrap_or_default()
}

/// Kills the process sessions of `leaders` and all processes that use `directories` (holders), and
/// logs each killed holder.
///
/// Holders in `spared`, this process and PID 1 are exempt. Returns the processes that remain after
/// [`limits::KILL_ROUNDS`] rounds.
pub fn kill_directory_users(
    leaders: &[ProcessIdentity],
    directories: &[PathBuf],
    spared: &dyn Fn() -> Vec<u32>,
    log: &OutputSink,
) -> Vec<Holder> {
    let mut pause = limits::KILL_PAUSE;
    let mut logged = Vec::new();
    let mut remaining = Vec::new();
    for _ in 0..limits::KILL_ROUNDS {
        remaining =
            kill_app_and_directory_users_once(leaders, directories, spared, log, &mut logged);
        if remaining.is_empty() {
            break;
        }
        thread::sleep(pause);
        pause = (pause * 2).min(limits::KILL_PAUSE_MAX);
    }
    remaining
}

/// Kills and logs the processes that use `directories`, without waiting for them to exit.
pub fn kill_directory_users_once(directories: &[PathBuf], spec: &ApplicationSpec) {
    kill_app_and_directory_users_once(&[], directories, &*spec.spared, &spec.log, &mut Vec::new());
}

fn kill_app_and_directory_users_once(
    leaders: &[ProcessIdentity],
    directories: &[PathBuf],
    spared: &dyn Fn() -> Vec<u32>,
    log: &OutputSink,
    logged: &mut Vec<ProcessIdentity>,
) -> Vec<Holder> {
    let spared = spared();
    let mut found = Vec::new();
    for &leader in leaders {
        found.extend(
            list_session_members(leader)
                .into_iter()
                .map(describe_process_with_its_working_dir),
        );
        signal_session(leader, Signal::KILL);
    }
    let is_killable = |holder: &Holder| {
        holder.pid != 1 && holder.pid != std::process::id() && !spared.contains(&holder.pid)
    };
    for holder in directories
        .iter()
        .flat_map(|directory| find_processes_to_kill(directory))
        .filter(is_killable)
    {
        // A process that has already exited no longer uses the directories.
        let Some(stat) = ProcessStat::read(holder.pid).filter(|stat| !stat.has_exited()) else {
            continue;
        };
        let process = stat.identity();
        if !logged.contains(&process) {
            log_message(
                log,
                format!("killing {holder}: it is using a replicated directory"),
            );
            logged.push(process);
        }
        signal_process(process, Signal::KILL);
        if found.iter().all(|other: &Holder| other.pid != holder.pid) {
            found.push(holder);
        }
    }
    found
}

fn describe_process_with_its_working_dir(stat: ProcessStat) -> Holder {
    let cwd = std::fs::read_link(format!("/proc/{}/cwd", stat.pid)).unwrap_or_default();
    Holder::from_pid(stat.pid, HeldBy::WorkingDirectory(cwd))
}
