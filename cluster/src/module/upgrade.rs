//! Decides what to do with units that a package script has stopped or replaced. See
//! `docs/internals/design-applications.md`.

use super::presence::ApplicationPresence;
use super::stale::Inspector;
use super::systemd::UnitState;
use super::units::{is_listening, list_required_ports};
use super::{audit, limits};
use std::time::Duration;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Activity {
    Running,
    /// systemd is starting or stopping a unit.
    Changing,
    Stopped,
    Crashed,
    /// There are no units, they could not be queried, or a required port is closed.
    #[default]
    Unconfirmed,
}

#[derive(Default)]
pub struct Observation {
    pub activity: Activity,
    /// `None` unless a package manager or the maintenance had ended before this observation.
    pub presence: Option<ApplicationPresence>,
    /// The invocations of the units, except those that systemd has restarted after a failure.
    pub invocations: Option<Vec<String>>,
    /// A running program whose file has been replaced or deleted.
    pub replaced_program: Option<String>,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Decision {
    Wait,
    Adopt,
    Restart,
    ReportFailures,
}

impl Observation {
    /// Returns `None` if the application has no units, or if they could not be queried.
    pub fn take(inspector: &Inspector) -> Option<Observation> {
        inspector.context.systemd.as_ref()?;
        let found = inspector.find_application_units_and_processes();
        let module = &inspector.context.environment.module;
        let found = found.inspect_err(|err| tracing::warn!(module, %err, "cannot query the units"));
        let states = found.ok()?.units;
        let required = states.list_required_names();
        let units = || states.iter().filter(|unit| required.contains(&&*unit.name));
        let ports = list_required_ports(&inspector.checks);
        let activity = match states.find_failure() {
            _ if required.is_empty() => return None,
            _ if units().any(|unit| unit.has_crashed) => Activity::Crashed,
            _ if units().any(|unit| unit.has_job && !unit.is_one_shot) => Activity::Changing,
            Some(_) => Activity::Stopped,
            None if ports.iter().all(is_listening) => Activity::Running,
            None => Activity::Unconfirmed,
        };
        let started = units().filter(|unit| !unit.has_auto_restarted);
        Some(Observation {
            activity,
            presence: None,
            invocations: Some(started.map(|unit| unit.invocation.clone()).collect()),
            replaced_program: states.running().find_map(find_replaced_program),
        })
    }

    /// Returns true if a unit is down, or was restarted since the `previous` observation.
    pub fn is_interrupted(&self, previous: &Observation) -> bool {
        let both = self.invocations.as_ref().zip(previous.invocations.as_ref());
        matches!(self.activity, Activity::Stopped | Activity::Changing)
            || both.is_some_and(|(new, old)| new.iter().any(|id| !old.contains(id)))
    }

    /// `outage` is the time since the interruption, if there is one. A program that `was_replaced`
    /// before the package manager began is left for the administrator to restart.
    pub fn decide(&self, outage: Option<Duration>, was_replaced: bool) -> Decision {
        let is_upgraded = self.replaced_program.is_some() && !was_replaced;
        match (self.activity, outage) {
            (Activity::Crashed, _) => Decision::ReportFailures,
            (_, Some(outage)) if outage >= limits::MAX_UPGRADE_OUTAGE => Decision::Restart,
            (Activity::Changing, _) => Decision::Wait,
            (Activity::Stopped, _) if self.presence.is_some() => Decision::Restart,
            _ if self.presence == Some(ApplicationPresence::Stopped) => Decision::Restart,
            _ if self.presence.is_some() && is_upgraded => Decision::Restart,
            (Activity::Running, Some(_)) => Decision::Adopt,
            (_, Some(_)) => Decision::Wait,
            (_, None) => Decision::ReportFailures,
        }
    }
}

fn find_replaced_program(unit: &UnitState) -> Option<String> {
    let group = unit.control_group.strip_prefix('/')?;
    // The unit and each of its processes may have exited.
    let pids = std::fs::read_to_string(format!("/sys/fs/cgroup/{group}/cgroup.procs")).ok()?;
    pids.lines().find_map(|pid| {
        let link = std::fs::read_link(format!("/proc/{pid}/exe")).ok()?;
        let path = link.to_str()?.strip_suffix(" (deleted)")?;
        // Elsewhere, an application may run temporary files.
        (path.starts_with("/usr/") || path.starts_with("/opt/")).then(|| audit::sanitize(path))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_clean_and_bounded_outage_is_tolerated() {
        use {Activity::*, Decision::*};
        let (short, long) = (Some(Duration::ZERO), Some(Duration::from_secs(600)));
        // The decisions are those during and after the package manager's run.
        for (activity, is_replaced, outage, expected) in [
            (Stopped, false, short, [Wait, Restart]),
            (Stopped, false, long, [Restart, Restart]),
            (Changing, true, short, [Wait, Wait]),
            (Changing, false, long, [Restart, Restart]),
            (Unconfirmed, false, short, [Wait, Wait]),
            (Unconfirmed, false, long, [Restart, Restart]),
            (Unconfirmed, false, None, [ReportFailures, ReportFailures]),
            (Crashed, true, short, [ReportFailures, ReportFailures]),
            (Running, false, None, [ReportFailures, ReportFailures]),
            (Running, false, short, [Adopt, Adopt]),
            (Running, true, short, [Adopt, Restart]),
            (Running, true, None, [ReportFailures, Restart]),
        ] {
            let observe = |presence| Observation {
                activity,
                presence,
                invocations: None,
                replaced_program: is_replaced.then(String::new),
            };
            let seen = [None, Some(ApplicationPresence::Running)].map(observe);
            let decisions = seen.map(|seen| seen.decide(outage, false));
            assert_eq!(decisions, expected, "{activity:?} {is_replaced} {outage:?}");
        }
    }
}
