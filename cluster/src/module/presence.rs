//! Determines whether an application is running after an operator or a package script may have
//! stopped or started it.

use super::application::StartRecord;
use super::checks::probe::run_presence_probe;
use super::stale::Inspector;
use super::units::UnitStates;
use cluster_config::{Check, FailurePolicy, Launch};
use fsrepl::os::process::list_session_members;
use std::path::Path;

/// The result of looking for the application.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ApplicationPresence {
    Running,
    /// systemd, the probe script or the process table shows that it is not running.
    Stopped,
    /// It is not known to run, but the module offers no reliable way to tell.
    Unconfirmed,
}

/// Looks for the application. `record` is the path of its [`StartRecord`]. This blocks for at most
/// the timeouts of the probe script, systemd and the checks.
pub fn find_application(inspector: &Inspector, record: &Path) -> ApplicationPresence {
    use ApplicationPresence::{Running, Stopped, Unconfirmed};
    let running_or = |is_running: bool, otherwise| if is_running { Running } else { otherwise };
    let leader = StartRecord::read(record)
        .ok()
        .flatten()
        .and_then(|record| record.leader);
    match (&inspector.application.launch, &inspector.context.systemd) {
        (Launch::Run(_), _) => {
            running_or(leader.is_some_and(|process| process.is_alive()), Stopped)
        }
        (Launch::Units(units) | Launch::Scripts { units, .. }, Some(systemd))
            if !units.is_empty() =>
        {
            UnitStates::query(systemd, units).map_or(Unconfirmed, |states| {
                running_or(states.find_failure().is_none(), Stopped)
            })
        }
        (Launch::Units(_), _) => Unconfirmed,
        (Launch::Scripts { .. }, _) => {
            let found = inspector
                .application
                .probe
                .as_ref()
                .and_then(|_| inspector.find_application_units_and_processes().ok());
            if found.as_ref().is_some_and(|found| found.is_complete()) {
                return Running;
            }
            // A probe script that reports nothing may be incomplete, so the checks are run too.
            match (run_application_checks(inspector), found) {
                (Some(true), None) => Running,
                (Some(false) | None, Some(found)) if !found.is_running() => Stopped,
                (_, Some(_)) | (Some(false), None) => Unconfirmed,
                (None, None) => running_or(
                    leader.is_some_and(|leader| !list_session_members(leader).is_empty()),
                    Unconfirmed,
                ),
            }
        }
    }
}

/// Returns whether all checks that observe the application pass, or `None` if there are none.
fn run_application_checks(inspector: &Inspector) -> Option<bool> {
    let observes_application = |check: &&Check| {
        matches!(
            check.on_failure,
            FailurePolicy::Restart | FailurePolicy::Failover
        )
    };
    let mut checks = inspector
        .checks
        .iter()
        .filter(observes_application)
        .peekable();
    checks.peek()?;
    Some(checks.all(|check| {
        run_presence_probe(&check.kind, check.timing.timeout, &inspector.context).is_ok()
    }))
}
