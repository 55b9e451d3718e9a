//! Resumes an application that was stopped by a signal, so that it can handle a stop request.
//!
//! SIGTERM stays pending for a stopped process, and a stop command that connects to it hangs.
//! systemd sends SIGCONT after SIGTERM, but only once the unit's `ExecStop=` has finished.

use super::ApplicationSpec;
use crate::module::membership::Membership;
use crate::module::systemd::{Systemd, scope_name};
use crate::module::units::list_units_and_members;
use fsrepl::os::process::{
    ProcessIdentity, ProcessStat, all_processes, list_ancestry, signal_process,
};
use rustix::process::Signal;
use std::thread;

/// The number of generations of a stopped process's ancestry that are examined, including itself.
const MAX_GENERATIONS: usize = 16;

/// Sends SIGCONT to the application's stopped processes. `leader` leads its session.
///
/// This happens in a thread, because systemd may be slow and reading another process's environment
/// can block. If it fails, the application is killed after the stop timeout.
pub(super) fn resume_in_background(spec: &ApplicationSpec, leader: Option<ProcessIdentity>) {
    let owned_spec = spec.clone();
    let spawned = thread::Builder::new()
        .name("app-resume".to_owned())
        .spawn(move || resume_stopped_processes(&owned_spec, leader));
    if let Err(err) = spawned {
        tracing::warn!(
            module = spec.module(),
            %err,
            "failed to start the thread that resumes the application's stopped processes"
        );
    }
}

fn resume_stopped_processes(spec: &ApplicationSpec, leader: Option<ProcessIdentity>) {
    let stopped: Vec<ProcessStat> = all_processes().filter(ProcessStat::is_stopped).collect();
    if stopped.is_empty() {
        return;
    }
    let members = Membership::new(&spec.environment, leader);
    for process in stopped {
        let mut ancestry = list_ancestry(process.pid).take(MAX_GENERATIONS);
        if ancestry.any(|pid| members.contains(pid) || members.has_environment(pid)) {
            signal_process(process.identity(), Signal::CONT);
        }
    }
    if let Some(systemd) = &spec.systemd {
        resume_systemd_units(spec, systemd);
    }
}

/// Resumes the application's units and their members, or else its scope.
fn resume_systemd_units(spec: &ApplicationSpec, systemd: &Systemd) {
    let names = match spec.units() {
        [] => vec![scope_name(spec.module())],
        listed => list_units_and_members(systemd, listed),
    };
    let names = Vec::from_iter(names.iter().map(String::as_str));
    // `systemctl` reports a failure if a unit has no processes.
    let _ = systemd.control_units(&["kill", "--signal=SIGCONT"], &names);
}
