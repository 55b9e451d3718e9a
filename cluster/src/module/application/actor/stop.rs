//! Stops the application, escalating from a graceful stop to force and then to killing.

use super::{Actor, ApplicationStage, ProcessPurpose};
use crate::module::application::resume::resume_in_background;
use crate::module::application::{
    ActorMessage, AppEvent, ApplicationSpec, StartRecord, kill_directory_users,
};
use crate::module::output::log_message;
use crate::module::process::ProcessExit;
use crate::module::units::{UnitStates, Units};
use crate::module::{CallContext, limits};
use cluster_config::Launch;
use fsrepl::engine::mount::has_protective_read_only_mount;
use fsrepl::engine::mount::holders::{MountAccess, describe_processes, find_processes_by_access};
use fsrepl::os::process::{ProcessIdentity, signal_process, signal_session};
use rustix::process::Signal;
use std::thread;
use std::time::Instant;

impl Actor {
    pub(super) fn on_stop_script_exit(&mut self, end: ProcessExit, description: &str) {
        if end.success() {
            self.stop_issued = true;
            return self.check_if_application_stopped();
        }
        if self.forced {
            self.log(format!("{description}; killing the remaining processes"));
            return self.start_killing_remaining_processes(true);
        }
        self.log(format!("{description}; retrying as a forced stop"));
        self.stop_with_force(&CallContext::new("", "", "stop"));
    }

    pub(super) fn stop_gracefully(&mut self, context: &CallContext) {
        match self.stage {
            ApplicationStage::Down => return (self.report)(AppEvent::Stopped),
            ApplicationStage::Stopping | ApplicationStage::Killing => return,
            ApplicationStage::Starting | ApplicationStage::Up | ApplicationStage::Broken => {}
        }
        self.enter_stage(ApplicationStage::Stopping);
        (
            self.forced,
            self.stop_issued,
            self.wake_at,
            self.poll_interval,
        ) = (false, false, None, limits::PROCESS_POLL_MIN);
        match self.launch_method() {
            None => self.on_stopped(),
            Some(Launch::Run(_)) => self.send_sigterm(),
            Some(Launch::Scripts { .. } | Launch::Units(_)) => {
                if let Some(start) = self.find_process(ProcessPurpose::Start) {
                    self.log("the start script is still running; sending SIGTERM");
                    signal_session(start, Signal::TERM);
                }
                self.stop_units_and_run_script(context);
            }
        }
        if self.stage == ApplicationStage::Stopping {
            resume_in_background(&self.spec, self.leader);
        }
    }

    fn send_sigterm(&mut self) {
        match (self.find_process(ProcessPurpose::Main), self.leader) {
            (Some(main), _) => signal_process(main, Signal::TERM),
            (None, Some(leader)) => signal_session(leader, Signal::TERM),
            (None, None) => {}
        }
        self.stop_issued = true;
        self.check_if_application_stopped();
    }

    pub(super) fn find_process(&self, purpose: ProcessPurpose) -> Option<ProcessIdentity> {
        self.watched
            .iter()
            .find(|watched| watched.purpose == purpose)
            .map(|watched| watched.identity)
    }

    /// Stops the units, or kills them if the stop is forced. The stop script follows.
    fn stop_units_and_run_script(&mut self, context: &CallContext) {
        self.stop_context = context.clone();
        if self.has_units() && self.spec.systemd.is_some() {
            self.run_unit_job(if self.forced {
                Units::kill
            } else {
                Units::stop
            });
        } else if !self.run_stop_script() {
            self.on_stopped();
        }
    }

    /// Returns false if there is no stop script. If it cannot be started,
    /// the application is killed.
    pub(super) fn run_stop_script(&mut self) -> bool {
        let Some(Launch::Scripts { stop, .. }) = self.launch_method() else {
            return false;
        };
        let purpose = if self.forced {
            ProcessPurpose::Force
        } else {
            ProcessPurpose::Stop
        };
        let (command, context) = (self.build_script_command(&stop), self.stop_context.clone());
        if let Err(err) = self.spawn_process(purpose, command, &context) {
            self.log(format!("{err}; killing the remaining processes"));
            self.start_killing_remaining_processes(true);
        }
        true
    }

    pub(super) fn stop_with_force(&mut self, context: &CallContext) {
        match self.stage {
            ApplicationStage::Down => return (self.report)(AppEvent::Stopped),
            ApplicationStage::Killing => return,
            _ => {}
        }
        self.enter_stage(ApplicationStage::Stopping);
        self.kill_scripts();
        (
            self.forced,
            self.stop_issued,
            self.wake_at,
            self.poll_interval,
        ) = (true, false, None, limits::PROCESS_POLL_MIN);
        match self.launch_method() {
            None => self.on_stopped(),
            Some(Launch::Run(_)) => {
                if let Some(leader) = self.leader {
                    signal_session(leader, Signal::KILL);
                }
                self.stop_issued = true;
                self.check_if_application_stopped();
            }
            Some(_) => self.stop_units_and_run_script(context),
        }
    }

    /// Kills running scripts together with their process sessions (`setsid`). A start script that
    /// has already exited is not affected, so the application that it started survives. A wait for
    /// systemd is cancelled.
    pub(super) fn kill_scripts(&mut self) {
        self.cancel_unit_job();
        let log = &self.spec.log;
        for script in self
            .watched
            .iter_mut()
            .filter(|watched| watched.purpose != ProcessPurpose::Main && !watched.killed)
        {
            log_message(log, format!("{} has not exited; killing it", script.name));
            signal_session(script.identity, Signal::KILL);
            script.killed = true;
        }
    }

    pub(super) fn kill_application(&mut self, context: &CallContext) {
        if self.sweeping || (self.stage == ApplicationStage::Killing && self.wake_at.is_some()) {
            return;
        }
        let (was_down, was_forced) = (self.stage == ApplicationStage::Down, self.forced);
        self.kill_scripts();
        self.forced = true;
        if was_down {
            // Nothing was started here, so there is no stop script to call. Only kill the processes
            // that hold the directories.
            return self.start_killing_remaining_processes(true);
        }
        self.enter_stage(ApplicationStage::Killing);
        self.verify_units_after_sweep = self.has_units();
        if was_forced || matches!(self.launch_method(), Some(Launch::Run(_)) | None) {
            return self.start_killing_remaining_processes(true);
        }
        self.wake_at = Some(Instant::now() + limits::FORCE_STOP_TIMEOUT);
        self.stop_units_and_run_script(context);
    }

    /// Starts a thread that kills the remaining processes of the application's process sessions and
    /// systemd scope. With `kill_holders`, it also kills processes that hold the directories.
    pub(super) fn start_killing_remaining_processes(&mut self, kill_holders: bool) {
        let was_down = self.stage == ApplicationStage::Down;
        self.enter_stage(ApplicationStage::Killing);
        (self.sweeping, self.wake_at) = (true, None);
        let mut leaders: Vec<ProcessIdentity> = self
            .watched
            .iter()
            .map(|watched| watched.identity)
            .collect();
        leaders.extend(self.leader.filter(|leader| !leaders.contains(leader)));
        let verifies_units = std::mem::take(&mut self.verify_units_after_sweep);
        let (mut spec, sender) = (self.spec.clone(), self.sender.clone());
        let work = move || {
            // After a promotion that failed before the mount, readers of the replica harm nothing.
            if was_down {
                spec.environment.directories.retain(|dir| {
                    !has_protective_read_only_mount(dir)
                        || !find_processes_by_access(dir, MountAccess::Writable, None).is_empty()
                });
            }
            // The actor may have exited.
            let _ = sender.send(ActorMessage::SweepFinished(kill_remaining_processes(
                &spec,
                &leaders,
                verifies_units,
                kill_holders,
            )));
        };
        if let Err(error) = thread::Builder::new()
            .name("app-kill".to_owned())
            .spawn(work)
        {
            self.on_remaining_processes_killed(Some(format!(
                "failed to start the thread that kills the application's remaining processes: \
                 {error}"
            )));
        }
    }

    pub(super) fn on_remaining_processes_killed(&mut self, survivors: Option<String>) {
        self.sweeping = false;
        self.output.drain();
        let Some(survivors) = survivors else {
            return self.on_stopped();
        };
        self.enter_stage(ApplicationStage::Broken);
        // Let the next attempt to kill the application run the forced stop command again.
        self.forced = false;
        (self.report)(AppEvent::ProcessUnkillable(survivors));
    }

    pub(super) fn on_stopped(&mut self) {
        self.output.drain();
        self.enter_stage(ApplicationStage::Down);
        // All processes have exited, so their pending exit messages can be ignored.
        self.watched.clear();
        (self.leader, self.wake_at, self.forced, self.stop_issued) = (None, None, false, false);
        StartRecord::remove(&self.spec.runtime_file_path("app.json"));
        (self.report)(AppEvent::Stopped);
    }
}

/// Kills the remaining processes. Returns a description of any survivors.
fn kill_remaining_processes(
    spec: &ApplicationSpec,
    leaders: &[ProcessIdentity],
    verifies_units: bool,
    kill_holders: bool,
) -> Option<String> {
    let launch = spec
        .application
        .as_ref()
        .map(|application| &application.launch);
    if let (Some(systemd), false) = (&spec.systemd, matches!(launch, Some(Launch::Units(_)))) {
        systemd.kill_scope(spec.module());
    }
    let directories = if kill_holders {
        [&spec.environment.directories[..], &spec.environment.volumes].concat()
    } else {
        Vec::new()
    };
    let survivors = kill_directory_users(leaders, &directories, &*spec.spared, &spec.log);
    if !survivors.is_empty() {
        return Some(describe_processes(&survivors));
    }
    let systemd = spec.systemd.as_ref().filter(|_| verifies_units)?;
    match UnitStates::query(systemd, spec.units()) {
        Ok(states) => states
            .find_unstopped(systemd)
            .map(|unit| format!("unit {} {}", unit.name, unit.describe())),
        Err(err) => Some(err.to_string()),
    }
}
