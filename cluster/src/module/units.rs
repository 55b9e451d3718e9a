//! Starts, monitors and stops the systemd units of an application.
//!
//! The *members* of a unit are the units that are `PartOf=` it and those that it activates, and
//! theirs in turn. systemd neither waits for them at a stop nor reports their failure in the unit's
//! own state, although they run the application: `postgresql.service` only groups the units of
//! its clusters.
//!
//! The functions that wait take a [`Cancellation`]. They set no time limit, because the failover
//! state machine cancels them when the module's timeouts expire.

use super::limits;
use super::output::{OutputSink, log_application_output, log_message};
use super::process::CommandSpec;
use super::systemd::{DAEMON_UNIT, Systemd, SystemdError, UnitState};
use super::unit_properties::{PROPERTIES, Unit};
use cluster_config::{Check, CheckKind, FailurePolicy};
use crossbeam::channel::{Receiver, RecvTimeoutError};
use fsrepl::os::process::signal_session;
use rustix::process::Signal;
use std::collections::BTreeSet;
use std::fs::File;
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

/// The state of an application's units at one moment.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct UnitStates {
    /// The listed units in their order, followed by their members.
    units: Vec<Entry>,
    /// True if members were omitted, because there are more than [`limits::MAX_UNITS`].
    is_truncated: bool,
}

#[derive(Debug, PartialEq, Eq)]
struct Entry {
    state: UnitState,
    /// The position in the list of this unit, or of the unit of which it is a member.
    group: usize,
    is_listed: bool,
    /// The position of the first listed unit whose start also starts this one, if there is any.
    started_by: Option<usize>,
}

impl UnitStates {
    /// Queries the `listed` units and their members. The daemon's own unit is never among them.
    ///
    /// # Errors
    /// `systemctl` failed or timed out.
    pub fn query(systemd: &Systemd, listed: &[String]) -> Result<UnitStates, SystemdError> {
        UnitStates::collect(listed, |names| {
            systemd.query_units(names, limits::SYSTEMD_TIMEOUT)
        })
    }

    fn collect(
        listed: &[String],
        mut query: impl FnMut(&[&str]) -> Result<Vec<UnitState>, SystemdError>,
    ) -> Result<UnitStates, SystemdError> {
        let (mut units, mut seen) = (
            Vec::<Entry>::new(),
            BTreeSet::from([DAEMON_UNIT.to_owned()]),
        );
        let mut pending = Vec::from_iter(listed.iter().cloned().zip(0..));
        let (mut is_listed, mut is_truncated) = (true, false);
        while !pending.is_empty() {
            let states = query(&Vec::from_iter(
                pending.iter().map(|(name, _)| name.as_str()),
            ))?;
            let first_new = units.len();
            for (state, (_, group)) in states.into_iter().zip(pending) {
                // An alias has the name of its unit.
                if seen.insert(state.name.clone()) {
                    let started_by = is_listed.then_some(group);
                    units.push(Entry {
                        state,
                        group,
                        is_listed,
                        started_by,
                    });
                }
            }
            pending = Vec::new();
            for Entry { state, group, .. } in &units[first_new..] {
                let members = state.parts.iter().chain(&state.activated);
                pending.extend(
                    members
                        .filter(|name| !seen.contains(*name))
                        .map(|name| (name.clone(), *group)),
                );
            }
            let capacity = limits::MAX_UNITS.saturating_sub(units.len());
            is_truncated |= pending.len() > capacity;
            pending.truncate(capacity);
            is_listed = false;
        }
        let mut states = UnitStates {
            units,
            is_truncated,
        };
        states.propagate_starts();
        Ok(states)
    }

    /// Sets `started_by` for the members that a listed unit wants,
    /// directly or through other members.
    fn propagate_starts(&mut self) {
        let listed = self
            .units
            .iter()
            .take_while(|entry| entry.is_listed)
            .count();
        for root in 0..listed {
            let mut pending = self.units[root].state.wanted.clone();
            let position = self.units[root].started_by;
            while let Some(name) = pending.pop() {
                let mut unreached = self
                    .units
                    .iter_mut()
                    .filter(|entry| entry.started_by.is_none());
                if let Some(entry) = unreached.find(|entry| entry.state.name == name) {
                    entry.started_by = position;
                    pending.extend_from_slice(&entry.state.wanted);
                }
            }
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = &UnitState> {
        self.units.iter().map(|entry| &entry.state)
    }

    /// Returns the units that have processes, or may get some without a further request.
    pub fn running(&self) -> impl Iterator<Item = &UnitState> {
        self.iter().filter(|unit| !unit.is_stopped())
    }

    /// Returns a unit without which the application is incomplete, and that systemd is not
    /// going to start.
    pub fn find_failure(&self) -> Option<&UnitState> {
        self.find_failure_up_to(usize::MAX)
    }

    /// Like [`UnitStates::find_failure`], but ignores the listed units after position `last`.
    fn find_failure_up_to(&self, last: usize) -> Option<&UnitState> {
        let has_failed = |entry: &&Entry| {
            let unit = &entry.state;
            let is_skipped = !entry.is_listed && unit.is_condition_unmet;
            let may_be_inactive = unit.is_one_shot || self.is_on_demand(unit) || is_skipped;
            unit.is_stopped() && !unit.has_job && (unit.has_failed() || !may_be_inactive)
        };
        self.list_required(last)
            .find(has_failed)
            .map(|entry| &entry.state)
    }

    /// Returns the names of the units without which a start fails.
    pub fn list_required_names(&self) -> Vec<&str> {
        let required = self.list_required(usize::MAX);
        required.map(|entry| entry.state.name.as_str()).collect()
    }

    /// Returns the units on which the application depends once the listed units up to `last`
    /// have started.
    fn list_required(&self, last: usize) -> impl Iterator<Item = &Entry> {
        self.units.iter().filter(move |entry| {
            entry.started_by.is_some_and(|position| position <= last)
                && (entry.is_listed || !self.is_on_demand(&entry.state))
        })
    }

    /// Returns true if an active socket, timer or path starts `unit` when it is needed.
    fn is_on_demand(&self, unit: &UnitState) -> bool {
        self.running()
            .any(|other| other.activated.contains(&unit.name))
    }

    /// Returns the listed unit at `position` and its members, together with the units that would
    /// start them again.
    fn select_for_stop(&self, position: usize) -> Vec<&UnitState> {
        let is_in_group = |name: &String| {
            self.units
                .iter()
                .any(|entry| entry.group == position && entry.state.name == *name)
        };
        let is_selected =
            |unit: &&UnitState| is_in_group(&unit.name) || unit.activated.iter().any(is_in_group);
        self.iter().filter(is_selected).collect()
    }

    /// Returns a unit whose stop must still be awaited.
    pub fn find_unstopped(&self, systemd: &Systemd) -> Option<&UnitState> {
        retain_unstopped(systemd, self.iter().collect())
            .into_iter()
            .next()
    }

    /// Returns the services that a target starts, but that are not stopped with it.
    fn list_unmanaged_services(&self) -> BTreeSet<&str> {
        let targets = self.iter().filter(|unit| unit.name.ends_with(".target"));
        let wanted = targets
            .flat_map(|target| &target.wanted)
            .map(String::as_str);
        let is_unmanaged =
            |name: &&str| name.ends_with(".service") && self.iter().all(|unit| unit.name != *name);
        wanted.filter(is_unmanaged).collect()
    }

    /// Kills the running units, and keeps systemd from restarting them. A unit that has not been
    /// started again since the `previous` call is skipped, because another SIGKILL would hit
    /// its `ExecStopPost=`.
    pub fn kill(&self, systemd: &Systemd, previous: &UnitStates) {
        let is_new = |unit: &&UnitState| {
            previous
                .running()
                .all(|old| (&old.name, &old.invocation) != (&unit.name, &unit.invocation))
        };
        let names = Vec::from_iter(self.running().filter(is_new).map(|unit| unit.name.as_str()));
        systemd.kill_units(&names);
        // A unit that waits for its dependencies is inactive, but would still start.
        let queued = self.iter().filter(|unit| unit.has_job && unit.is_stopped());
        let queued = Vec::from_iter(queued.map(|unit| unit.name.as_str()));
        let _ = systemd.control_units(&["stop", "--no-block"], &queued);
    }

    /// Clears the failures of the units, because they count towards systemd's limit of starts.
    pub fn reset_failures(&self, systemd: &Systemd) {
        let failed = self.iter().filter(|unit| unit.has_failed());
        let names = Vec::from_iter(failed.map(|unit| unit.name.as_str()));
        // The start reports any cause that persists.
        let _ = systemd.control_units(&["reset-failed"], &names);
    }
}

/// Returns those of `units` whose stop must still be awaited.
fn retain_unstopped<'a>(systemd: &Systemd, mut units: Vec<&'a UnitState>) -> Vec<&'a UnitState> {
    units.retain(|unit| unit.has_job || !unit.is_stopped());
    // At system shutdown, these units stop only after the daemon. With a pending stop, they
    // activate nothing.
    let is_passive = |unit: &&UnitState| {
        unit.has_job && (unit.name.ends_with(".socket") || unit.name.ends_with(".path"))
    };
    if !units.is_empty() && units.iter().all(is_passive) && systemd.is_shutting_down() {
        units.clear();
    }
    units
}

/// Returns the names of the `listed` units and their members, or only the former if systemd does
/// not respond.
pub fn list_units_and_members(systemd: &Systemd, listed: &[String]) -> Vec<String> {
    match UnitStates::query(systemd, listed) {
        Ok(states) => states.iter().map(|unit| unit.name.clone()).collect(),
        Err(_) => listed.to_vec(),
    }
}

/// Returns the loopback addresses of the TCP checks whose failure restarts the application.
pub fn list_required_ports(checks: &[Check]) -> Vec<SocketAddr> {
    let addresses = checks
        .iter()
        .flat_map(|check| match (&check.kind, check.on_failure) {
            (CheckKind::Tcp { addresses }, FailurePolicy::Restart) => &addresses[..],
            _ => &[],
        });
    addresses
        .filter(|address| address.ip().is_loopback())
        .copied()
        .collect()
}

pub fn is_listening(address: &SocketAddr) -> bool {
    TcpStream::connect_timeout(address, limits::STALE_CHECK_TIMEOUT).is_ok()
}

/// Ends a wait when its sender is dropped.
pub struct Cancellation(pub Receiver<()>);

impl Cancellation {
    fn sleep(&self, duration: Duration) -> Result<(), UnitError> {
        match self.0.recv_timeout(duration) {
            Err(RecvTimeoutError::Timeout) => Ok(()),
            _ => Err(UnitError::Cancelled),
        }
    }
}

/// The reason why the units were not started, or why a wait has ended early.
#[derive(Debug, thiserror::Error)]
pub enum UnitError {
    #[error("the wait for systemd was cancelled")]
    Cancelled,
    #[error("{0}")]
    Failed(String),
}

/// The units of one application.
pub struct Units {
    pub module: String,
    pub systemd: Systemd,
    /// The units in `module.toml`, in the order in which they start.
    pub listed: Vec<String>,
    /// The file that receives the output of `systemctl`.
    pub output: File,
    pub log: OutputSink,
    pub cancellation: Cancellation,
    /// The local ports that are open once the application is ready.
    pub ports: Vec<SocketAddr>,
}

impl Units {
    /// Starts each unit when the previous one and its members have started,
    /// and waits for the ports.
    pub fn start(&self) -> Result<(), UnitError> {
        let before = self.poll(limits::PROCESS_POLL_MIN, |states| Ok(Some(states)))?;
        if before.is_truncated {
            return Err(UnitError::Failed(format!(
                "the application has more than {} units, including their members; \
                 divide it into several modules",
                limits::MAX_UNITS
            )));
        }
        before.reset_failures(&self.systemd);
        for name in before.list_unmanaged_services() {
            let text = format!(
                "{name} is started by a target, but is neither monitored nor stopped with it; \
                 if it belongs to the application, add it to `units`"
            );
            log_message(&self.log, text);
        }
        for (position, name) in self.listed.iter().enumerate() {
            self.start_unit(name)?;
            self.poll(limits::PROCESS_POLL_MIN, |states| {
                if let Some(unit) = states.find_failure_up_to(position) {
                    return Err(self.report_failure(&unit.name, &unit.describe()));
                }
                let is_starting = states
                    .list_required(position)
                    .any(|entry| entry.state.has_job);
                Ok((!is_starting).then_some(()))
            })?;
        }
        self.wait_for_ports()
    }

    /// Many services are active long before they listen, and a check would restart them meanwhile.
    fn wait_for_ports(&self) -> Result<(), UnitError> {
        let mut logged_at = Instant::now();
        self.poll(limits::PROCESS_POLL_MIN, |states| {
            if let Some(unit) = states.find_failure() {
                return Err(self.report_failure(&unit.name, &unit.describe()));
            }
            let Some(closed) = self.ports.iter().find(|address| !is_listening(address)) else {
                return Ok(Some(()));
            };
            if logged_at.elapsed() >= limits::PORT_WAIT_LOG_INTERVAL {
                log_message(
                    &self.log,
                    format!("the units have started; waiting for {closed} to open"),
                );
                logged_at = Instant::now();
            }
            Ok(None)
        })
    }

    /// Runs `systemctl start`, which also waits for the unit's dependencies.
    fn start_unit(&self, name: &str) -> Result<(), UnitError> {
        self.cancellation.sleep(Duration::ZERO)?;
        let command = CommandSpec::new(self.systemd.build_systemctl_command(&["start"], &[name]));
        let mut process = command
            .spawn(&self.output)
            .map_err(|err| UnitError::Failed(format!("failed to run systemctl: {err}")))?;
        loop {
            match process.wait(Some(Instant::now() + limits::UNIT_CANCELLATION_INTERVAL)) {
                Some(exit) if exit.success() => return Ok(()),
                Some(_) => break,
                None => self.cancellation.sleep(Duration::ZERO).inspect_err(|_| {
                    // The job remains in systemd until the stop replaces it.
                    signal_session(process.identity, Signal::KILL);
                    process.wait(None);
                })?,
            }
        }
        let state = self.systemd.query_unit_state(name, limits::SYSTEMD_TIMEOUT);
        let detail = state.map_or(String::new(), |state| format!(" and {}", state.describe()));
        Err(self.report_failure(name, &format!("failed to start{detail}")))
    }

    /// Waits until a unit fails, and returns the failure.
    pub fn monitor(&self) -> Result<(), UnitError> {
        self.poll(limits::UNIT_POLL_INTERVAL, |states| {
            match states.find_failure() {
                None => Ok(None),
                // At system shutdown, systemd stops the units and the daemon at the same time.
                Some(unit) if self.systemd.is_shutting_down() => {
                    let name = &unit.name;
                    log_message(
                        &self.log,
                        format!("unit {name} is stopping because the system is shutting down"),
                    );
                    Ok(None)
                }
                Some(unit) if !unit.has_crashed => {
                    let command = format!("understudy maintenance on {}", self.module);
                    let text = format!("{}; to stop it yourself, use `{command}`", unit.describe());
                    Err(self.report_failure(&unit.name, &text))
                }
                Some(unit) => Err(self.report_failure(&unit.name, &unit.describe())),
            }
        })
    }

    /// Stops the units in reverse order, and waits until they and their members have stopped.
    pub fn stop(&self) -> Result<(), UnitError> {
        for position in (0..self.listed.len()).rev() {
            self.stop_selected(Some(position))?;
        }
        // The stop of one unit may have started another.
        self.stop_selected(None)
    }

    /// Stops the listed unit at `position`, or all units.
    fn stop_selected(&self, position: Option<usize>) -> Result<(), UnitError> {
        let mut has_logged = false;
        self.poll(limits::PROCESS_POLL_MIN, |states| {
            let selected = match position {
                Some(position) => states.select_for_stop(position),
                None => states.iter().collect(),
            };
            let remaining = retain_unstopped(&self.systemd, selected);
            let names = Vec::from_iter(remaining.iter().map(|unit| unit.name.as_str()));
            if let Err(err) = self.systemd.control_units(&["stop", "--no-block"], &names)
                && !std::mem::replace(&mut has_logged, true)
            {
                log_message(&self.log, err.to_string());
            }
            Ok(names.is_empty().then_some(()))
        })
    }

    /// Kills the units, and waits until they have stopped.
    pub fn kill(&self) -> Result<(), UnitError> {
        let mut previous = UnitStates::default();
        self.poll(limits::PROCESS_POLL_MIN, |states| {
            states.kill(&self.systemd, &previous);
            let is_done = states.find_unstopped(&self.systemd).is_none();
            previous = states;
            Ok(is_done.then_some(()))
        })
    }

    /// Queries the units until `assess` returns a result. The interval begins with `pause`, and
    /// grows if it is short. An unresponsive systemd is not a failure of the application, so it is
    /// queried again.
    fn poll<T>(
        &self,
        mut pause: Duration,
        mut assess: impl FnMut(UnitStates) -> Result<Option<T>, UnitError>,
    ) -> Result<T, UnitError> {
        let mut has_logged = false;
        loop {
            let states = UnitStates::query(&self.systemd, &self.listed);
            self.cancellation.sleep(Duration::ZERO)?;
            let is_error = states.is_err();
            match states {
                Ok(states) => {
                    if let Some(result) = assess(states)? {
                        return Ok(result);
                    }
                }
                Err(err) if !has_logged => log_message(&self.log, err.to_string()),
                Err(_) => {}
            }
            has_logged = is_error;
            self.cancellation.sleep(pause)?;
            pause = pause.max((pause * 2).min(limits::PROCESS_POLL_MAX));
        }
    }

    /// Copies the end of the unit's journal into the module's log, and returns the failure.
    fn report_failure(&self, name: &str, predicate: &str) -> UnitError {
        for line in self.systemd.read_journal(name).lines() {
            log_application_output(&self.log, line);
        }
        UnitError::Failed(format!("unit {name} {predicate}"))
    }
}

/// Returns the properties of the `listed` units, followed by those of their members.
pub fn query_units_and_members(
    systemd: &Systemd,
    listed: &[String],
) -> Result<Vec<Unit>, SystemdError> {
    let states = UnitStates::query(systemd, listed)?;
    systemd.query_properties(
        &Vec::from_iter(states.iter().map(|unit| &*unit.name)),
        PROPERTIES,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each of `units` is the output of `systemctl show` on one line, and begins with the name.
    fn collect(listed: &str, units: &[&str]) -> UnitStates {
        let show = |name: &&str| {
            let line = units
                .iter()
                .find(|line| line.split(';').next() == Some(name));
            let text = format!("ActiveState=active;Id={}", line.unwrap());
            // A later value replaces an earlier one.
            let pairs = text.split(';').filter_map(|pair| pair.split_once('='));
            let properties = std::collections::BTreeMap::from_iter(pairs);
            let lines = properties
                .iter()
                .map(|(key, value)| format!("{key}={value}\n"));
            UnitState::parse(&String::from_iter(lines)).unwrap()
        };
        let listed = Vec::from_iter(listed.split(' ').map(str::to_owned));
        UnitStates::collect(&listed, |names| Ok(names.iter().map(show).collect())).unwrap()
    }

    fn find_failure(listed: &str, units: &[&str]) -> Option<String> {
        collect(listed, units)
            .find_failure()
            .map(|unit| unit.name.clone())
    }

    #[test]
    fn members_are_found_once_and_never_include_the_daemon() {
        let states = collect(
            "a.target alias.service b.service",
            &[
                "a.target;ConsistsOf=b.service c.timer understudy.service;Wants=c.timer x.service",
                "alias.service;Id=b.service",
                "b.service",
                "c.timer;Triggers=c.service",
                "c.service;ConsistsOf=c.timer",
            ],
        );
        let groups = states
            .units
            .iter()
            .map(|entry| (&*entry.state.name, entry.group));
        assert_eq!(
            Vec::from_iter(groups),
            [
                ("a.target", 0),
                ("b.service", 1),
                ("c.timer", 0),
                ("c.service", 0)
            ]
        );
        assert_eq!(states.list_unmanaged_services(), ["x.service"].into());
    }

    /// Regression test: only the target was monitored, so the status stayed OK.
    #[test]
    fn dead_member_is_a_failure_if_its_target_starts_it() {
        let dead = "b.service;ActiveState=inactive";
        let target = "a.target;ConsistsOf=b.service;Wants=b.service";
        assert_eq!(
            find_failure("a.target", &[target, dead]).unwrap(),
            "b.service"
        );
        assert_eq!(
            find_failure("a.target", &["a.target;ConsistsOf=b.service", dead]),
            None
        );
        let skipped = format!("{dead};ConditionResult=no;ConditionTimestampMonotonic=9");
        assert_eq!(find_failure("a.target", &[target, &skipped]), None);
        assert!(find_failure("b.service", &[&skipped]).is_some());
        // The conditions of a unit whose dependency has failed were never checked.
        let unchecked = format!("{dead};ConditionResult=no;ConditionTimestampMonotonic=0");
        assert!(find_failure("a.target", &[target, &unchecked]).is_some());
    }

    #[test]
    fn member_is_required_from_the_start_of_the_unit_that_wants_it() {
        let states = collect(
            "db.service app.target",
            &[
                "db.service;ConsistsOf=worker.service",
                "app.target;ConsistsOf=web.service;Wants=web.service",
                "web.service;BindsTo=worker.service",
                "worker.service;ActiveState=inactive",
            ],
        );
        assert_eq!(states.find_failure_up_to(0), None);
        assert_eq!(states.find_failure().unwrap().name, "worker.service");
    }

    #[test]
    fn socket_is_stopped_together_with_its_service() {
        let states = collect(
            "a.socket a.service",
            &["a.socket;Triggers=a.service", "a.service"],
        );
        assert_eq!(states.select_for_stop(1).len(), 2);
    }

    #[test]
    fn connections_of_a_socket_are_no_members() {
        let states = collect("a.socket", &["a.socket;Accept=yes;Triggers=a@1.service"]);
        assert_eq!(states.iter().count(), 1);
    }

    #[test]
    fn unit_that_systemd_will_start_is_no_failure() {
        for state in [
            "activating;SubState=auto-restart",
            "inactive;Job=17",
            "inactive;Type=oneshot",
        ] {
            assert_eq!(
                find_failure("a.service", &[&format!("a.service;ActiveState={state}")]),
                None
            );
        }
        for state in [
            "failed;Type=oneshot",
            "inactive;Type=oneshot;RemainAfterExit=yes",
            "inactive;LoadState=not-found;Type=oneshot",
        ] {
            assert!(
                find_failure("a.service", &[&format!("a.service;ActiveState={state}")]).is_some()
            );
        }
    }

    #[test]
    fn activated_service_may_exit() {
        let timer = "a.timer;Triggers=a.service;Requires=a.service";
        assert_eq!(
            find_failure("a.timer", &[timer, "a.service;ActiveState=failed"]),
            None
        );
        let find = |state| {
            find_failure(
                "a.timer a.service",
                &[timer, &format!("a.service;ActiveState={state}")],
            )
        };
        assert!(find("inactive").is_none() && find("failed").is_some());
        let stopped = [
            "a.service;ActiveState=inactive;ConsistsOf=a.socket",
            "a.socket;ActiveState=inactive;Triggers=a.service",
        ];
        assert!(find_failure("a.service", &stopped).is_some());
    }
}
