//! The thread that manages one application.
//!
//! It handles commands and process exits one at a time and blocks on nothing else. After a daemon
//! restart, it adopts the application that the previous daemon started.

mod stop;
mod unit_job;

use super::{
    ActorMessage, AppEvent, ApplicationSink, ApplicationSpec, StartRecord, compute_launch_digest,
};
use crate::module::output::{OutputReader, log_message};
use crate::module::process::{CommandSpec, Process, ProcessExit, describe_spawn_error};
use crate::module::{CallContext, limits};
use cluster_config::Launch;
use crossbeam::channel::{Receiver, RecvTimeoutError, Sender};
use fsrepl::os::process::{ProcessIdentity, list_session_members, signal_session};
use rustix::process::Signal;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, io, thread};
use unit_job::UnitJob;

/// The reason why the application, or a command that starts or stops it, could not be run. `name`
/// describes the process, such as "the start script".
#[derive(Debug, thiserror::Error)]
enum LaunchError {
    #[error("{name} ({program}) cannot be started: {}", describe_spawn_error(.source))]
    Spawn {
        name: String,
        program: String,
        source: io::Error,
    },
    #[error("failed to monitor {name}: {source}")]
    Monitor { name: String, source: io::Error },
}

/// The lifecycle stage of the application.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ApplicationStage {
    /// Nothing is running.
    Down,
    /// The start has not completed yet.
    Starting,
    /// The application is running.
    Up,
    /// The application failed to start or exited unexpectedly. Parts of it may still be running.
    Broken,
    /// A stop is in progress.
    Stopping,
    /// The application is being killed.
    Killing,
}

/// The purpose for which a monitored process was started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProcessPurpose {
    /// The application itself, running in the foreground.
    Main,
    Start,
    Stop,
    Force,
}

struct MonitoredProcess {
    token: u64,
    identity: ProcessIdentity,
    purpose: ProcessPurpose,
    name: String,
    /// Whether this actor killed the process, so that its exit status is ignored.
    killed: bool,
}

pub(super) struct Actor {
    spec: ApplicationSpec,
    report: ApplicationSink,
    sender: Sender<ActorMessage>,
    receiver: Receiver<ActorMessage>,
    running: Arc<AtomicBool>,
    output: OutputReader,
    stage: ApplicationStage,
    /// The leader of the application's process session (`setsid`).
    leader: Option<ProcessIdentity>,
    /// See [`StartRecord::launch_digest`]. An adopted application keeps that of its start.
    launch_digest: Option<String>,
    watched: Vec<MonitoredProcess>,
    next_token: u64,
    /// Whether the stop has escalated to force.
    forced: bool,
    /// Whether all steps to stop the application are done, so that only its exit is outstanding.
    stop_issued: bool,
    /// The context for the stop script, which runs when the units have stopped.
    stop_context: CallContext,
    sweeping: bool,
    /// The latest thread that controls or monitors the application's units.
    unit_job: Option<UnitJob>,
    /// Whether to query the units after the remaining processes have been killed, because only
    /// systemd knows if they have stopped.
    verify_units_after_sweep: bool,
    wake_at: Option<Instant>,
    poll_interval: Duration,
}

impl Actor {
    pub(super) fn new(
        spec: ApplicationSpec,
        report: ApplicationSink,
        sender: Sender<ActorMessage>,
        receiver: Receiver<ActorMessage>,
        running: Arc<AtomicBool>,
    ) -> io::Result<Actor> {
        let output = OutputReader::open(&spec.runtime_file_path("out"), spec.log.clone())?;
        StartRecord::reserve_space(&spec.runtime_file_path("app.json"));
        Ok(Actor {
            spec,
            report,
            sender,
            receiver,
            running,
            output,
            stage: ApplicationStage::Down,
            leader: None,
            launch_digest: None,
            watched: Vec::new(),
            next_token: 0,
            forced: false,
            stop_issued: false,
            stop_context: CallContext::default(),
            sweeping: false,
            unit_job: None,
            verify_units_after_sweep: false,
            wake_at: None,
            poll_interval: limits::PROCESS_POLL_MIN,
        })
    }

    pub(super) fn run(mut self) {
        loop {
            let message = match self.wake_at {
                Some(at) => self.receiver.recv_deadline(at),
                None => self
                    .receiver
                    .recv()
                    .map_err(|_| RecvTimeoutError::Disconnected),
            };
            match message {
                Ok(ActorMessage::Shutdown) | Err(RecvTimeoutError::Disconnected) => return,
                Ok(message) => self.handle_message(message),
                Err(RecvTimeoutError::Timeout) => {
                    self.wake_at = None;
                    self.tick();
                }
            }
        }
    }

    fn handle_message(&mut self, message: ActorMessage) {
        match message {
            ActorMessage::Start(context) => self.start_application(&context),
            ActorMessage::Stop(context) => self.stop_gracefully(&context),
            ActorMessage::Force(context) => self.stop_with_force(&context),
            ActorMessage::Kill(context) => self.kill_application(&context),
            ActorMessage::Adopt(reply) => {
                let found = self.discover_running_application();
                let exists = !matches!(found, Discovered::Nothing);
                if exists {
                    // Enter a provisional stage, because `is_running` must be true as soon as the
                    // caller gets the reply. The actual stage is set after the reply.
                    self.enter_stage(ApplicationStage::Starting);
                }
                // The caller may have stopped waiting.
                let _ = reply.send(exists);
                self.resume_monitoring_application(found);
            }
            ActorMessage::AssumeRunning => self.assume_running(),
            ActorMessage::ProcessExited(token, end) => self.on_process_exit(token, end),
            ActorMessage::UnitJobFinished(token, result) => {
                self.on_unit_job_finished(token, result)
            }
            ActorMessage::SweepFinished(remaining) => self.on_remaining_processes_killed(remaining),
            ActorMessage::Shutdown => {}
        }
    }

    fn launch_method(&self) -> Option<Launch> {
        self.spec
            .application
            .as_ref()
            .map(|application| application.launch.clone())
    }

    fn log(&self, text: impl Into<String>) {
        log_message(&self.spec.log, text);
    }

    fn start_application(&mut self, context: &CallContext) {
        match self.stage {
            ApplicationStage::Up => return (self.report)(AppEvent::Started),
            ApplicationStage::Starting => return,
            ApplicationStage::Stopping | ApplicationStage::Killing => {
                return (self.report)(AppEvent::Failed(
                    "cannot start the application while it is still stopping".to_owned(),
                ));
            }
            ApplicationStage::Broken if self.has_running_processes() => {
                return (self.report)(AppEvent::Failed(
                    "cannot start the application: processes from its previous start are still \
                     running"
                        .to_owned(),
                ));
            }
            ApplicationStage::Broken | ApplicationStage::Down => {}
        }
        if self.watched.is_empty() {
            self.output.drain_and_truncate();
        }
        (self.forced, self.stop_issued, self.leader) = (false, false, None);
        self.launch_digest = Some(compute_launch_digest(
            self.spec.application.as_ref(),
            &self.spec.environment.variables,
            self.spec
                .environment
                .hostname
                .as_ref()
                .map(|hostname| &*hostname.name),
        ));
        self.enter_stage(ApplicationStage::Starting);
        let spawned = match self.launch_method() {
            None => return self.on_started(),
            Some(Launch::Run(command)) => {
                let command = command.into_iter().map(OsString::from).collect();
                let command = self.spec.environment.wrap_command(command);
                self.wake_at = Some(Instant::now() + limits::STARTUP_SETTLE_TIME);
                self.spawn_process(
                    ProcessPurpose::Main,
                    self.wrap_in_systemd_scope(command),
                    context,
                )
            }
            Some(Launch::Scripts { start, .. }) => {
                let command = self.build_script_command(&start);
                self.watch_ready_file();
                self.spawn_process(
                    ProcessPurpose::Start,
                    self.wrap_in_systemd_scope(command),
                    context,
                )
            }
            Some(Launch::Units(_)) => return self.start_units(),
        };
        if let Err(err) = spawned {
            self.on_failed(err.to_string());
        }
    }

    /// Returns the file that the start script may create to cause [`AppEvent::Ready`].
    fn locate_ready_file(&self) -> PathBuf {
        self.spec.runtime_file_path("ready")
    }

    fn watch_ready_file(&mut self) {
        // A file that remains from an earlier start only admits clients too early.
        let _ = fs::remove_file(self.locate_ready_file());
        if !self.spec.environment.virtual_ips.is_empty() {
            self.wake_at = Some(Instant::now() + limits::READY_POLL_INTERVAL);
        }
    }

    fn poll_ready_file(&mut self) {
        if self.locate_ready_file().exists() {
            (self.report)(AppEvent::Ready);
        } else {
            self.wake_at = Some(Instant::now() + limits::READY_POLL_INTERVAL);
        }
    }

    fn assume_running(&mut self) {
        if !matches!(
            self.stage,
            ApplicationStage::Down | ApplicationStage::Broken
        ) {
            return;
        }
        self.enter_stage(ApplicationStage::Up);
        self.record_completed_start();
        self.monitor_units();
        if matches!(self.launch_method(), Some(Launch::Run(_))) {
            self.on_failed("the application is not running".to_owned());
        }
    }

    fn has_units(&self) -> bool {
        !self.spec.units().is_empty()
    }

    fn build_script_command(&self, script: &Path) -> Vec<OsString> {
        self.spec
            .environment
            .build_script_command(&self.spec.module_dir.join(script))
    }

    fn wrap_in_systemd_scope(&self, command: Vec<OsString>) -> Vec<OsString> {
        match &self.spec.systemd {
            Some(systemd) => systemd.wrap_command_in_scope(self.spec.module(), command),
            None => command,
        }
    }

    fn spawn_process(
        &mut self,
        purpose: ProcessPurpose,
        command: Vec<OsString>,
        context: &CallContext,
    ) -> Result<(), LaunchError> {
        let name = match purpose {
            ProcessPurpose::Main => "the application",
            ProcessPurpose::Start => "the start script",
            ProcessPurpose::Stop | ProcessPurpose::Force => "the stop script",
        }
        .to_owned();
        let mut environment = self
            .spec
            .environment
            .build_variables(context, purpose == ProcessPurpose::Force);
        if purpose == ProcessPurpose::Start {
            let file = self.locate_ready_file().to_string_lossy().into_owned();
            environment.push(("UNDERSTUDY_READY_FILE".to_owned(), file));
        }
        let plan = CommandSpec {
            command,
            environment,
            working_dir: self.spec.module_dir.clone(),
        };
        let mut leader = self.leader;
        let started = plan.spawn_recorded(self.output.file(), |process| match purpose {
            ProcessPurpose::Main | ProcessPurpose::Start => {
                leader = Some(process);
                self.save_record(leader, false)
            }
            ProcessPurpose::Stop | ProcessPurpose::Force => Ok(()),
        });
        self.leader = leader;
        let process = started.map_err(|source| LaunchError::Spawn {
            name: name.clone(),
            program: plan.program_name(),
            source,
        })?;
        self.monitor_process(process, purpose, name)
    }

    fn monitor_process(
        &mut self,
        mut process: Process,
        purpose: ProcessPurpose,
        name: String,
    ) -> Result<(), LaunchError> {
        let (token, identity, sender) = (self.next_token, process.identity, self.sender.clone());
        self.next_token += 1;
        let wait = move || {
            if let Some(end) = process.wait(None) {
                // The actor may have exited.
                let _ = sender.send(ActorMessage::ProcessExited(token, end));
            }
        };
        if let Err(source) = thread::Builder::new()
            .name("app-wait".to_owned())
            .spawn(wait)
        {
            signal_session(identity, Signal::KILL);
            return Err(LaunchError::Monitor { name, source });
        }
        self.watched.push(MonitoredProcess {
            token,
            identity,
            purpose,
            name,
            killed: false,
        });
        Ok(())
    }

    fn on_started(&mut self) {
        self.enter_stage(ApplicationStage::Up);
        self.record_completed_start();
        self.wake_at = None;
        (self.report)(AppEvent::Started);
        self.monitor_units();
    }

    fn on_failed(&mut self, reason: String) {
        self.enter_stage(ApplicationStage::Broken);
        self.wake_at = None;
        (self.report)(AppEvent::Failed(reason));
    }

    fn enter_stage(&mut self, stage: ApplicationStage) {
        self.stage = stage;
        self.running
            .store(stage != ApplicationStage::Down, Ordering::Release);
    }

    fn record_completed_start(&self) {
        if let Err(err) = self.save_record(self.leader, true) {
            self.log(format!(
                "the next daemon may restart the application: {err}"
            ));
        }
    }

    fn save_record(&self, leader: Option<ProcessIdentity>, started: bool) -> io::Result<()> {
        let launch = match self.launch_method() {
            None => return Ok(()),
            Some(Launch::Scripts { .. }) => "scripts",
            Some(Launch::Run(_)) => "run",
            Some(Launch::Units(_)) => "units",
        };
        let path = self.spec.runtime_file_path("app.json");
        let record = StartRecord {
            launch_digest: self.launch_digest.clone(),
            ..StartRecord::new(launch, leader, started)
        };
        record.write(&path).map_err(|err| {
            io::Error::other(format!(
                "failed to write {}, which records the application's processes ({err}); check \
                 that the run directory is writable and has free space",
                path.display()
            ))
        })
    }

    fn on_process_exit(&mut self, token: u64, end: ProcessExit) {
        let Some(at) = self
            .watched
            .iter()
            .position(|watched| watched.token == token)
        else {
            return;
        };
        let watched = self.watched.remove(at);
        self.output.drain();
        let description = format!("{} {end}", watched.name);
        match (watched.purpose, self.stage) {
            (_, ApplicationStage::Stopping) if watched.killed => {
                self.check_if_application_stopped()
            }
            _ if watched.killed => {}
            (ProcessPurpose::Main, ApplicationStage::Starting | ApplicationStage::Up) => {
                self.on_failed(description)
            }
            (ProcessPurpose::Start, ApplicationStage::Starting) if end.success() => {
                match self.has_units() {
                    true => self.start_units(),
                    false => self.on_started(),
                }
            }
            (ProcessPurpose::Start, ApplicationStage::Starting) => self.on_failed(description),
            (ProcessPurpose::Main, ApplicationStage::Stopping) => {
                // The main process was signalled first so that it could stop its children. Now
                // signal any that remain.
                if let Some(leader) = self.leader {
                    signal_session(leader, Signal::TERM);
                }
                self.check_if_application_stopped();
            }
            (ProcessPurpose::Stop | ProcessPurpose::Force, ApplicationStage::Stopping) => {
                self.on_stop_script_exit(end, &description)
            }
            (ProcessPurpose::Stop | ProcessPurpose::Force, ApplicationStage::Killing)
                if !self.sweeping && self.have_stop_scripts_finished() =>
            {
                self.start_killing_remaining_processes(true)
            }
            _ => {}
        }
    }

    /// Returns true if no stop script is running.
    fn have_stop_scripts_finished(&self) -> bool {
        !self.watched.iter().any(|watched| {
            !watched.killed
                && matches!(
                    watched.purpose,
                    ProcessPurpose::Stop | ProcessPurpose::Force
                )
        })
    }

    fn tick(&mut self) {
        match self.stage {
            ApplicationStage::Starting if self.find_process(ProcessPurpose::Main).is_some() => {
                self.on_started()
            }
            ApplicationStage::Starting if self.find_process(ProcessPurpose::Start).is_some() => {
                self.poll_ready_file()
            }
            ApplicationStage::Stopping => self.check_if_application_stopped(),
            ApplicationStage::Killing if !self.sweeping => {
                self.kill_scripts();
                self.start_killing_remaining_processes(true);
            }
            _ => {}
        }
    }

    fn has_running_processes(&self) -> bool {
        !self.watched.is_empty()
            || self
                .leader
                .is_some_and(|leader| !list_session_members(leader).is_empty())
    }

    /// Checks whether the application has exited, once all stop steps are done.
    fn check_if_application_stopped(&mut self) {
        if !self.stop_issued {
            return;
        }
        if !self.has_running_processes() {
            // Processes that left the application's process session may still be running in its
            // systemd scope.
            return if self.spec.systemd.is_some() {
                self.start_killing_remaining_processes(false)
            } else {
                self.on_stopped()
            };
        }
        self.wake_at = Some(Instant::now() + self.poll_interval);
        let poll_interval = (self.poll_interval * 2).min(limits::PROCESS_POLL_MAX);
        if poll_interval == limits::PROCESS_POLL_MAX && self.poll_interval != poll_interval {
            let remaining: Vec<String> = self
                .leader
                .map(list_session_members)
                .unwrap_or_default()
                .iter()
                .map(|s| format!("{} (pid {})", s.name, s.pid))
                .collect();
            self.log(format!(
                "waiting for {} to exit",
                if remaining.is_empty() {
                    "the application's scripts".to_owned()
                } else {
                    remaining.join(", ")
                }
            ));
        }
        self.poll_interval = poll_interval;
    }
}

/// The result of searching for an application that a previous daemon started.
enum Discovered {
    Nothing,
    Up,
    Broken(String),
    Process(Process, ProcessPurpose, &'static str),
}

impl Actor {
    fn discover_running_application(&mut self) -> Discovered {
        let path = self.spec.runtime_file_path("app.json");
        let record = match StartRecord::read(&path) {
            Ok(Some(record)) if self.stage == ApplicationStage::Down => record,
            Ok(_) => return Discovered::Nothing,
            Err(error) => {
                return Discovered::Broken(format!(
                    "cannot read {}, which records the application's processes: {error}",
                    path.display()
                ));
            }
        };
        (self.leader, self.launch_digest) = (record.leader, record.launch_digest.clone());
        let process = record.leader.and_then(Process::monitor_non_child_process);
        match (self.launch_method(), process) {
            (Some(Launch::Run(_)), Some(process)) => {
                Discovered::Process(process, ProcessPurpose::Main, "the application")
            }
            (Some(Launch::Run(_)), None) => Discovered::Broken(
                "the application exited while the daemon was not running".to_owned(),
            ),
            (Some(Launch::Scripts { .. }), Some(process)) if !record.started => {
                Discovered::Process(process, ProcessPurpose::Start, "the start script")
            }
            (Some(Launch::Scripts { .. }), _) if !record.started => Discovered::Broken(
                "the start script exited while the daemon was not running".to_owned(),
            ),
            // The monitor reports any unit that an interrupted start has not reached.
            (Some(Launch::Scripts { .. } | Launch::Units(_)), _) => Discovered::Up,
            (None, _) => Discovered::Nothing,
        }
    }

    fn resume_monitoring_application(&mut self, found: Discovered) {
        match found {
            Discovered::Nothing => {}
            Discovered::Broken(reason) => self.on_failed(reason),
            Discovered::Up => {
                self.enter_stage(ApplicationStage::Up);
                self.monitor_units();
            }
            Discovered::Process(process, purpose, name) => {
                self.enter_stage(if purpose == ProcessPurpose::Main {
                    ApplicationStage::Up
                } else {
                    ApplicationStage::Starting
                });
                if let Err(err) = self.monitor_process(process, purpose, name.to_owned()) {
                    self.on_failed(err.to_string());
                }
            }
        }
    }
}
