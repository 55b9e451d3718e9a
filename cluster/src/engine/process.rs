//! Starts, finds and stops engine processes.
//!
//! An engine records its start and its exit in a small file in the run directory, because a daemon
//! that has restarted in the meantime cannot obtain the exit status. The file applies to one run
//! only: it contains the PID and is removed before the next start. If it is missing (the disk was
//! full), no conclusion is drawn about the engine's data.

use super::spec::EngineSpec;
use cluster_core::heartbeat::Profile;
use cluster_core::node_health::{Component, ComponentHealth};
use fsrepl::engine::control::api::{Confirmed, EngineView, HealthResponse, Request, WriteHealth};
use fsrepl::engine::control::{self, ControlClient};
use fsrepl::engine::startup_probe;
use fsrepl::os::process::{ProcessStat, signal_pid};
use fsrepl_types::report::{Cause, Failure, FailureKind};
use rustix::process::Signal;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};

use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};

/// The duration of one long poll for status changes. It is long so that idle modules cause little
/// work. An engine's exit is still detected immediately because its socket closes.
const LONG_POLL: Duration = Duration::from_secs(20);
/// Replaces [`LONG_POLL`] during a resync or congestion, whose figures change without
/// a notification.
const PROGRESS_POLL: Duration = Duration::from_secs(1);
/// The minimum and maximum delay between polls of an unresponsive engine. The delay grows while the
/// engine stays unresponsive.
const POLL_BACKOFF: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(50));
/// The delay of the next poll after a new disk error. Each report of one is stored and sent to the
/// peer, and an application may repeat a failing read in a loop.
const DISK_ERROR_POLL_DELAY: Duration = Duration::from_millis(50);
/// The size in bytes above which an engine's log is rotated. One previous log is kept. The run
/// directory is usually in memory, so both files use RAM.
const MAX_LOG_SIZE: u64 = 1 << 20;

/// Describes the exit of an engine that did not record a reason.
fn describe_exit(status: ExitStatus) -> String {
    if status.signal() == Some(libc::SIGSYS) {
        return "a seccomp filter killed the replication engine; if the filter forbids io_uring, \
             set transport = \"plain\" in module.toml"
            .into();
    }
    status.to_string()
}

/// The way in which an engine exited.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EngineExit {
    /// The engine shut down cleanly.
    Clean,
    /// The engine failed or was killed by a signal. Contains the machine-readable cause and a
    /// message.
    Failed(Cause, String),
}

/// An event from an engine process.
#[derive(Debug)]
pub enum ProcessEvent {
    /// The engine reported its status.
    Status(Box<EngineView>),
    /// The condition of the engine or of its disks has changed.
    Health(Component, ComponentHealth),
    /// A primary has measured its write path at the given time.
    Writes(Instant, WriteHealth),
    /// The engine has exited.
    Exited(EngineExit),
}

/// A handle to the engine process of one module.
#[derive(Clone, Debug)]
pub struct Engine {
    run: PathBuf,
    module: String,
    pid: u32,
    exited: Arc<AtomicBool>,
    /// True if the last signal that this daemon sent was a request for a clean shutdown.
    is_stop_requested: Arc<AtomicBool>,
}

/// Returns true if the named engine was started by a daemon rather than manually.
pub fn is_daemon_managed(run: &Path, engine: &str) -> bool {
    spec_path(run, engine).exists()
}

/// Returns the path of the specification that a daemon writes for an engine.
pub fn spec_path(run: &Path, engine: &str) -> PathBuf {
    run.join(format!("{engine}.engine.json"))
}

/// The paths that are needed to run an engine.
#[derive(Clone, Debug)]
pub struct EnginePaths {
    pub program: PathBuf,
    /// The configuration directory, which an engine reads only to mask the fence agent's output.
    pub config: PathBuf,
    /// The state directory, which survives reboots.
    pub state: PathBuf,
    /// The run directory, which does not survive reboots.
    pub run: PathBuf,
}

impl EnginePaths {
    fn spec_file(&self, module: &str) -> PathBuf {
        spec_path(&self.run, module)
    }

    /// Returns the command that runs `subcommand` for the specification file `spec`. Unlike a
    /// script, the process inherits the daemon's limits and environment.
    pub(super) fn build_command(&self, subcommand: &str, spec: &Path) -> Command {
        let mut command = Command::new(&self.program);
        command
            .arg("--config")
            .arg(&self.config)
            .arg("--state")
            .arg(&self.state)
            .arg("--run")
            .arg(&self.run)
            .arg(subcommand)
            .arg(spec)
            .current_dir("/");

        for name in crate::watchdog::SYSTEMD_VARIABLES {
            command.env_remove(name);
        }
        if !fsrepl::log::is_stderr_journal() {
            command.env_remove("JOURNAL_STREAM");
        }

        // Use a separate process group, so that signals for the daemon's terminal or group do not
        // reach the engine.
        command.process_group(0);
        command
    }

    /// Modifies the specification file of an engine, which rereads it on request
    /// ([`EngineSpec::adopt_live_settings`]), and its arbiters also before each arbitration.
    pub fn update_spec(
        &self,
        engine: &str,
        update: impl FnOnce(&mut EngineSpec),
    ) -> io::Result<()> {
        let path = self.spec_file(engine);
        let old: EngineSpec = serde_json::from_slice(&fs::read(&path)?)?;
        let mut new = old.clone();
        update(&mut new);
        if new == old {
            return Ok(());
        }
        fsrepl::os::durable::replace_file(&path, &serde_json::to_vec_pretty(&new)?)
    }

    /// Returns the virtual IPs that an engine renews, or none if its specification is unreadable.
    pub fn read_leased_ips(&self, engine: &str) -> Vec<std::net::IpAddr> {
        let text = fs::read(self.spec_file(engine)).unwrap_or_default();
        serde_json::from_slice::<EngineSpec>(&text).map_or(Vec::new(), |spec| spec.leased_ips)
    }

    /// Returns the path of the file that receives the engine's stderr.
    pub fn log_file(&self, module: &str) -> PathBuf {
        self.run.join(format!("{module}.engine.log"))
    }
}

/// Returns the current status of the engine of `module`, or `None` if it does not respond.
fn query_status(paths: &EnginePaths, module: &str) -> Option<EngineView> {
    control::call_engine(
        &paths.run,
        module,
        &Request::Watch {
            seen: 0,
            wait_ms: 0,
        },
        Duration::from_secs(5),
    )
    .ok()
}

fn build_start_error(module: &str, err: impl std::fmt::Display) -> Failure {
    Failure::new(
        FailureKind::Failed,
        format!("failed to start the replication engine of {module}"),
        err.to_string(),
        format!("see `understudy log {module}`"),
    )
}

impl Engine {
    fn for_process(paths: &EnginePaths, module: &str, pid: u32) -> Engine {
        Engine {
            run: paths.run.clone(),
            module: module.to_owned(),
            pid,
            exited: Arc::default(),
            is_stop_requested: Arc::default(),
        }
    }

    /// Starts an engine. A dedicated thread passes its events to `on_event` until it exits.
    pub fn start(
        paths: &EnginePaths,
        spec: &EngineSpec,

        on_event: impl Fn(ProcessEvent) + Send + Sync + 'static,
    ) -> Result<Engine, Failure> {
        let module = spec.module.clone();
        fs::create_dir_all(&paths.run).map_err(|err| build_start_error(&module, err))?;
        let text =
            serde_json::to_vec_pretty(spec).map_err(|err| build_start_error(&module, err))?;
        remove_exit_reason_file(&paths.run, &module);
        let (path, stdin) = write_spec(&paths.spec_file(&module), &text)
            .map_err(|err| build_start_error(&module, err))?;
        let log =
            open_log(&paths.log_file(&module)).map_err(|err| build_start_error(&module, err))?;
        let mut command = paths.build_command("engine", &path);
        command.stdin(stdin).stdout(Stdio::null()).stderr(log);
        let child = command
            .spawn()
            .map_err(|err| build_start_error(&module, err))?;
        let engine = Engine::for_process(paths, &module, child.id());
        engine
            .spawn_watchers(Some(child), spec.profile, on_event)
            .map_err(|err| build_start_error(&spec.module, err))?;
        Ok(engine)
    }

    /// Reattaches to the engine of `module` that an earlier daemon started, if it is still running.
    pub fn reattach(
        paths: &EnginePaths,
        module: &str,
        profile: Profile,
        on_event: impl Fn(ProcessEvent) + Send + Sync + 'static,
    ) -> Option<(Engine, EngineView)> {
        let view = query_status(paths, module)?;
        let engine = Engine::for_process(paths, module, view.pid);
        engine.spawn_watchers(None, profile, on_event).ok()?;
        Some((engine, view))
    }

    /// Finds an engine of `module` that an earlier daemon started and that still exists, although
    /// it does not respond. It can only be killed and waited for.
    pub fn find_unresponsive(paths: &EnginePaths, module: &str) -> Option<Engine> {
        let text = fs::read(exit_reason_file_path(&paths.run, module)).ok()?;
        let record: ExitRecord = serde_json::from_slice(&text).ok()?;
        let engine = Engine::for_process(paths, module, record.pid);
        // The PID may have been reused. A process that was already killed has no command line.
        let arguments = fs::read(format!("/proc/{}/cmdline", engine.pid)).ok()?;
        let spec = paths.spec_file(module);
        let is_engine = ProcessStat::read(engine.pid)?.has_exited()
            || arguments
                .split(|byte| *byte == 0)
                .any(|argument| argument == spec.as_os_str().as_encoded_bytes());
        if !is_engine || !engine.is_alive() {
            return None;
        }
        let watched = engine.clone();
        let wait_for_exit = move || {
            while watched.is_alive() {
                std::thread::sleep(POLL_BACKOFF.1);
            }
            watched.exited.store(true, SeqCst);
        };
        let thread = std::thread::Builder::new().name("engine".into());
        thread.spawn(wait_for_exit).ok().map(|_| engine)
    }

    /// Returns true if an engine of `module` is running on this node as primary.
    pub fn is_running_as_primary(paths: &EnginePaths, module: &str) -> bool {
        query_status(paths, module).is_some_and(|view| view.is_primary())
    }

    /// Returns the engine's process ID.
    pub fn pid(&self) -> u32 {
        self.pid
    }

    /// Returns true if the engine has exited.
    pub fn has_exited(&self) -> bool {
        self.exited.load(SeqCst)
    }

    fn spawn_watchers(
        &self,
        child: Option<Child>,
        profile: Profile,
        on_event: impl Fn(ProcessEvent) + Send + Sync + 'static,
    ) -> io::Result<()> {
        let on_event = Arc::new(on_event);
        let (engine, on_health) = (self.clone(), on_event.clone());
        std::thread::Builder::new()
            .name("engine-health".into())
            .spawn(move || {
                let mut client = ControlClient::new(&engine.run, &engine.module);
                super::health::watch_health(
                    |request, timeout| engine.query_health(&mut client, request, timeout),
                    || engine.has_exited(),
                    &profile,
                    |component, condition| engine.report_health(component, condition, &*on_health),
                    |writes| on_health(ProcessEvent::Writes(Instant::now(), writes)),
                )
            })?;
        let engine = self.clone();
        std::thread::Builder::new()
            .name("engine".into())
            .spawn(move || {
                let exit = engine.watch_until_exit(child, &*on_event);
                engine.exited.store(true, SeqCst);
                on_event(ProcessEvent::Exited(exit));
            })?;
        Ok(())
    }

    /// Reports a change of health, and kills the engine if it has failed.
    ///
    /// The controller also kills a failed engine, but its thread may be blocked in a request to
    /// that engine, such as recording consent. The kill ends that request. The event is sent first,
    /// so that the controller knows the cause of the exit. A clean shutdown has its own timeout and
    /// is not interrupted.
    fn report_health(
        &self,
        component: Component,
        condition: ComponentHealth,
        on_event: &impl Fn(ProcessEvent),
    ) {
        let has_failed = component == Component::Engine && condition.has_failed();
        on_event(ProcessEvent::Health(component, condition));
        if has_failed && !self.is_stop_requested.load(SeqCst) {
            self.kill();
        }
    }

    fn watch_until_exit(
        &self,
        mut child: Option<Child>,
        on_event: &impl Fn(ProcessEvent),
    ) -> EngineExit {
        let (mut seen_version, mut silent_since, mut wait) = (0, None, LONG_POLL);
        let mut disk_errors = BTreeMap::new();
        let mut client = ControlClient::new(&self.run, &self.module);
        loop {
            if let Some(exit) = self.poll_exit(&mut child) {
                return exit;
            }
            let request = Request::Watch {
                seen: seen_version,
                wait_ms: wait.as_millis() as u64,
            };
            let view: Option<EngineView> = client
                .call(&request, LONG_POLL + Duration::from_secs(10))
                .ok();
            match view.filter(|view| view.pid == self.pid) {
                Some(view) => {
                    (seen_version, silent_since) = (view.version, None);
                    let is_changing = view.resync.is_some() || view.congestion.is_some();
                    wait = if is_changing {
                        PROGRESS_POLL
                    } else {
                        LONG_POLL
                    };
                    let previous = std::mem::replace(&mut disk_errors, view.disk_errors.clone());
                    on_event(ProcessEvent::Status(Box::new(view)));
                    if disk_errors != previous {
                        std::thread::sleep(DISK_ERROR_POLL_DELAY);
                    }
                }
                // The engine is starting, exiting or paused.
                None => {
                    let since = *silent_since.get_or_insert_with(Instant::now);
                    std::thread::sleep((since.elapsed() / 8).clamp(POLL_BACKOFF.0, POLL_BACKOFF.1));
                }
            }
        }
    }

    fn poll_exit(&self, child: &mut Option<Child>) -> Option<EngineExit> {
        let recorded_exit = || read_exit_reason_file(&self.run, &self.module, self.pid);
        match child {
            Some(child) => {
                match child.try_wait() {
                    Ok(None) => None,
                    Ok(Some(status)) if status.success() => Some(EngineExit::Clean),
                    Ok(Some(status)) => Some(match recorded_exit() {
                        Some(failure @ EngineExit::Failed(..)) => failure,
                        // The engine may have had no time or no disk space to record the reason.
                        _ => EngineExit::Failed(Cause::Failed, describe_exit(status)),
                    }),
                    Err(err) => Some(EngineExit::Failed(Cause::Failed, err.to_string())),
                }
            }
            None if self.is_alive() => None,
            None => Some(
                recorded_exit().unwrap_or_else(|| self.infer_exit_status_without_exit_record()),
            ),
        }
    }

    /// Classifies the exit of a reattached engine that did not record it.
    ///
    /// An engine that recorded only its start has failed. If there is no record at all, the run
    /// directory was full. A requested stop then counts as
    /// clean, so that a switchover can proceed; the replica's metadata file records whether the
    /// shutdown really was clean.
    fn infer_exit_status_without_exit_record(&self) -> EngineExit {
        let has_record = read_exit_record(&self.run, &self.module, self.pid).is_some();
        if !has_record && self.is_stop_requested.load(SeqCst) {
            return EngineExit::Clean;
        }
        let reason = "no exit status was recorded; the process may have been killed";
        EngineExit::Failed(Cause::Failed, reason.into())
    }

    fn is_alive(&self) -> bool {
        // After SIGKILL, the main thread is a zombie at once, while another one may stay blocked
        // on a disk.
        ProcessStat::read(self.pid).is_some_and(|stat| !stat.has_exited() || stat.threads > 1)
    }

    /// Sends a request that has no result.
    pub fn send_request(&self, request: &Request) -> Result<(), Failure> {
        super::call_engine::<Confirmed>(&self.run, &self.module, request).map(drop)
    }

    /// Sends a request, and waits up to `timeout` for the response.
    pub fn call<R: DeserializeOwned>(
        &self,
        request: &Request,
        timeout: Duration,
    ) -> Result<R, Failure> {
        control::call_engine(&self.run, &self.module, request, timeout)
    }

    /// Sends a health request, to the engine's startup socket if its control socket is not open.
    fn query_health(
        &self,
        client: &mut ControlClient<'_>,
        request: &Request,
        timeout: Duration,
    ) -> Result<HealthResponse, Failure> {
        match client.call(request, timeout) {
            Err(failure) if failure.kind == FailureKind::Unreachable => {
                let directory = startup_probe::socket_directory(&self.run);
                control::call_engine(&directory, &self.module, request, timeout)
            }
            response => response,
        }
    }

    /// Requests a clean shutdown with SIGTERM.
    pub fn terminate(&self) {
        self.is_stop_requested.store(true, SeqCst);
        self.send_signal(Signal::TERM);
    }

    /// Kills the engine with SIGKILL.
    pub fn kill(&self) {
        self.is_stop_requested.store(false, SeqCst);
        self.send_signal(Signal::KILL);
    }

    fn send_signal(&self, signal: Signal) {
        if !self.has_exited() {
            let _ = signal_pid(self.pid, signal);
        }
    }

    /// Waits up to `timeout` for the engine to exit. Returns true if it did.
    pub fn wait_for_exit(&self, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        while !self.has_exited() {
            if Instant::now() >= deadline {
                return false;
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        true
    }
}

/// Writes the specification, and returns the path from which the engine reads it and the engine's
/// stdin. If the file cannot be written, a memfd is passed as stdin instead, so that failover works
/// with a full run directory.
fn write_spec(file: &Path, text: &[u8]) -> io::Result<(PathBuf, Stdio)> {
    // The arguments of the fence agent may contain a password.
    let mut options = File::options();
    options.write(true).create(true).truncate(true).mode(0o600);
    let Err(err) = options.open(file).and_then(|mut file| file.write_all(text)) else {
        return Ok((file.to_owned(), Stdio::null()));
    };
    tracing::warn!(
        %err,
        file = %file.display(),
        "failed to write the replication engine's settings file; passing the settings through \
         memory instead"
    );
    let mut memory = File::from(rustix::fs::memfd_create(
        "engine",
        rustix::fs::MemfdFlags::CLOEXEC,
    )?);
    memory.write_all(text)?;
    Ok(("/proc/self/fd/0".into(), memory.into()))
}

/// Opens the engine's log, rotating it if necessary. Falls back to `/dev/null`, because the engine
/// must run even without a log.
fn open_log(path: &Path) -> io::Result<File> {
    let is_too_large = fs::metadata(path).is_ok_and(|found| found.len() > MAX_LOG_SIZE);
    let opened = if is_too_large {
        rotate_log(path)
    } else {
        open_private_log(path)
    };
    opened.or_else(|err| {
        tracing::warn!(
            %err,
            file = %path.display(),
            "failed to open the log file of the replication engine; it will run without one"
        );
        File::options().write(true).open("/dev/null")
    })
}

fn rotate_log(path: &Path) -> io::Result<File> {
    fs::rename(path, path.with_extension("log.1"))?;
    open_private_log(path)
}

/// The log names replicated files, so other users may not read it.
fn open_private_log(path: &Path) -> io::Result<File> {
    File::options()
        .create(true)
        .append(true)
        .mode(0o640)
        .open(path)
}

/// Rotates the file behind this process's stderr if it exceeds `MAX_LOG_SIZE`, and continues in a
/// new file of the same name.
pub fn rotate_stderr_log() {
    let stderr = io::stderr();
    if rustix::fs::fstat(&stderr).is_ok_and(|found| found.st_size as u64 <= MAX_LOG_SIZE) {
        return;
    }
    let rotated = fs::read_link("/proc/self/fd/2").and_then(|path| {
        // Another engine of the same name has already rotated the file, or it was deleted.
        if path.extension().is_none_or(|extension| extension != "log") {
            return Err(io::ErrorKind::NotFound.into());
        }
        Ok(rustix::stdio::dup2_stderr(rotate_log(&path)?)?)
    });
    if rotated.is_err() {
        // Rotation failed. Truncating the log is better than letting it fill the run directory,
        // which is in memory.
        let _ = rustix::fs::ftruncate(&stderr, 0);
    }
}

/// The state of an engine according to its exit record.
#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum RecordedState {
    /// The engine has started and has not recorded an exit.
    Running,
    /// The engine has shut down cleanly.
    Clean,
    /// The engine has failed.
    #[serde(other)]
    Failed,
}

#[derive(Serialize, Deserialize)]
struct ExitRecord {
    schema: u64,
    pid: u32,
    state: RecordedState,
    /// The cause of the failure, or `None` if the engine has not failed.
    cause: Option<Cause>,
    reason: String,
}

impl ExitRecord {
    fn for_this_process(state: RecordedState) -> ExitRecord {
        ExitRecord {
            schema: 1,
            pid: std::process::id(),
            state,
            cause: None,
            reason: String::new(),
        }
    }

    /// Writes the record. A failure is only logged, because the engine must work with a full run
    /// directory.
    fn write(&self, run: &Path, engine: &str) {
        let path = exit_reason_file_path(run, engine);
        let written = serde_json::to_vec(self)
            .map_err(Into::into)
            .and_then(|text| fsrepl::os::durable::replace_without_flush(&path, &text));
        if let Err(err) = written {
            tracing::warn!(
                %err,
                "failed to write the replication engine's exit record; the reason for its exit \
                 appears only in this log"
            );
        }
    }
}

fn exit_reason_file_path(run: &Path, engine: &str) -> PathBuf {
    run.join(format!("{engine}.engine.end"))
}

/// Records that the engine is running, so that it counts as failed unless it records a clean exit.
pub fn record_start(run: &Path, engine: &str) {
    ExitRecord::for_this_process(RecordedState::Running).write(run, engine);
}

/// Records a clean shutdown. The engine calls this as its last action.
pub fn record_clean_exit(run: &Path, engine: &str) {
    // The record of the start must not remain if the write fails. Removing it needs no free space.
    remove_exit_reason_file(run, engine);
    ExitRecord::for_this_process(RecordedState::Clean).write(run, engine);
}

/// Records the reason for the engine's failure. The engine calls this as its last action.
pub fn write_exit_reason_file(run: &Path, engine: &str, failure: &Failure) {
    let record = ExitRecord {
        cause: Some(failure.cause),
        reason: failure.to_string(),
        ..ExitRecord::for_this_process(RecordedState::Failed)
    };
    record.write(run, engine);
}

/// Removes the file that records why the previous engine exited. Call it before starting the next
/// engine.
pub fn remove_exit_reason_file(run: &Path, engine: &str) {
    // A missing file is not an error.
    let _ = fs::remove_file(exit_reason_file_path(run, engine));
}

fn read_exit_record(run: &Path, engine: &str, pid: u32) -> Option<ExitRecord> {
    let record: ExitRecord =
        serde_json::from_slice(&fs::read(exit_reason_file_path(run, engine)).ok()?).ok()?;
    (record.pid == pid).then_some(record)
}

/// Returns the exit that process `pid` recorded, if any.
pub fn read_exit_reason_file(run: &Path, engine: &str, pid: u32) -> Option<EngineExit> {
    let record = read_exit_record(run, engine, pid)?;
    match record.state {
        RecordedState::Running => None,
        RecordedState::Clean => Some(EngineExit::Clean),
        RecordedState::Failed => Some(EngineExit::Failed(
            record.cause.unwrap_or_default(),
            record.reason,
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fsrepl_types::report::FailureKind;

    /// Regression test: with a full run directory, the surviving node could not start its engine,
    /// so neither node served.
    #[test]
    fn engine_settings_are_passed_in_memory_when_disk_is_full() {
        let (path, stdin) = write_spec(Path::new("/dev/full"), b"the specification").unwrap();
        let read = Command::new("cat").arg(path).stdin(stdin).output().unwrap();
        assert_eq!(read.stdout, b"the specification");
        assert!(open_log(Path::new("/proc/none/m.engine.log")).is_ok());
    }

    /// Regression test: a frozen secondary engine survived until a request of the module's thread
    /// had timed out.
    #[test]
    fn failed_engine_is_killed_without_the_module_thread() {
        let paths = EnginePaths {
            program: PathBuf::new(),
            config: PathBuf::new(),
            state: PathBuf::new(),
            run: PathBuf::new(),
        };
        let failed = ComponentHealth::Failed(String::new());
        let suspect = ComponentHealth::Suspect(String::new());
        for (component, condition, is_stopping, signal) in [
            (Component::Engine, failed.clone(), false, libc::SIGKILL),
            (Component::Engine, failed.clone(), true, libc::SIGTERM),
            (Component::Engine, suspect, false, libc::SIGTERM),
            (Component::Disk, failed, false, libc::SIGTERM),
        ] {
            let mut child = Command::new("sleep").arg("60").spawn().unwrap();
            let engine = Engine::for_process(&paths, "m", child.id());
            engine.is_stop_requested.store(is_stopping, SeqCst);
            engine.report_health(component, condition, &|_: ProcessEvent| {});
            engine.terminate();
            assert_eq!(child.wait().unwrap().signal(), Some(signal));
        }
    }

    #[test]
    fn oversized_log_is_rotated() {
        let run = tempfile::tempdir().unwrap();
        let path = run.path().join("m:wal.engine.log");
        File::create(&path)
            .unwrap()
            .set_len(MAX_LOG_SIZE + 1)
            .unwrap();
        open_log(&path).unwrap().write_all(b"new").unwrap();
        open_log(&path).unwrap().write_all(b"er").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"newer");
        assert_eq!(
            fs::metadata(run.path().join("m:wal.engine.log.1"))
                .unwrap()
                .len(),
            MAX_LOG_SIZE + 1
        );
    }

    #[test]
    fn exit_reason_file_applies_to_one_engine_run_only() {
        let (run, me) = (tempfile::tempdir().unwrap(), std::process::id());
        let refused = Failure::new(
            FailureKind::Refused,
            "cannot continue degraded",
            "b serves",
            "",
        )
        .with_cause(Cause::Superseded);
        write_exit_reason_file(run.path(), "m", &refused);
        assert_eq!(
            read_exit_reason_file(run.path(), "m", me),
            Some(EngineExit::Failed(
                Cause::Superseded,
                "cannot continue degraded: b serves".into()
            ))
        );
        assert_eq!(
            (
                read_exit_reason_file(run.path(), "m", me + 1),
                read_exit_reason_file(run.path(), "m:wal", me)
            ),
            (None, None)
        );
        remove_exit_reason_file(run.path(), "m");
        assert_eq!(read_exit_reason_file(run.path(), "m", me), None);
    }

    /// Returns the exit that is reported for a reattached engine which has left a record in
    /// `state`, after the daemon has called `signal`.
    fn simulate_exit_of_reattached_engine(
        state: Option<RecordedState>,
        signal: fn(&Engine),
    ) -> EngineExit {
        let run = tempfile::tempdir().unwrap();
        // No process has this PID, because it exceeds the kernel's limit.
        let pid = i32::MAX.unsigned_abs();
        if let Some(state) = state {
            let mut record = ExitRecord::for_this_process(state);
            record.pid = pid;
            record.write(run.path(), "m");
        }
        let engine = Engine {
            run: run.path().to_owned(),
            module: "m".into(),
            pid,
            exited: Arc::default(),
            is_stop_requested: Arc::default(),
        };
        signal(&engine);
        engine.poll_exit(&mut None).unwrap()
    }

    /// Regression test: the missing record of a failure was taken for a clean exit.
    #[test]
    fn killed_reattached_engine_is_reported_as_failed() {
        let terminate_and_kill = |engine: &Engine| {
            engine.terminate();
            engine.kill();
        };
        for exit in [
            simulate_exit_of_reattached_engine(None, |_| ()),
            simulate_exit_of_reattached_engine(None, terminate_and_kill),
            simulate_exit_of_reattached_engine(Some(RecordedState::Running), |_| ()),
            simulate_exit_of_reattached_engine(Some(RecordedState::Running), Engine::terminate),
        ] {
            assert!(
                matches!(exit, EngineExit::Failed(Cause::Failed, _)),
                "{exit:?}"
            );
        }
    }

    #[test]
    fn reattached_engine_exit_is_clean_if_recorded_as_clean_or_requested() {
        let recorded = simulate_exit_of_reattached_engine(Some(RecordedState::Clean), |_| ());
        assert_eq!(recorded, EngineExit::Clean);
        // With a full run directory, there is no record.
        let requested = simulate_exit_of_reattached_engine(None, Engine::terminate);
        assert_eq!(requested, EngineExit::Clean);
    }

    #[test]
    fn clean_exit_overwrites_running_state_in_exit_record() {
        let run = tempfile::tempdir().unwrap();
        let read = || read_exit_reason_file(run.path(), "m", std::process::id());
        record_start(run.path(), "m");
        assert_eq!(read(), None);
        record_clean_exit(run.path(), "m");
        assert_eq!(read(), Some(EngineExit::Clean));
    }

    #[test]
    fn exit_record_in_old_format_is_read_as_failure() {
        let run = tempfile::tempdir().unwrap();
        let text =
            r#"{"schema":1,"pid":7,"state":"failed","cause":"cancelled","reason":"stopped"}"#;
        fs::write(exit_reason_file_path(run.path(), "m"), text).unwrap();
        assert_eq!(
            read_exit_reason_file(run.path(), "m", 7),
            Some(EngineExit::Failed(Cause::Cancelled, "stopped".into()))
        );
    }
}
