//! Finds and kills instances of the application that were started before the current mount.
//!
//! Such an instance may hold old data in memory. `systemctl start` and most start scripts succeed
//! when the application is already running, so it would be adopted and serve that data. The daemon
//! therefore starts an application on a new mount only after it has seen that no instance exists.

use super::checks::{CheckContext, probe::run_presence_probe};
use super::process::{CommandError, CommandSpec, summarize_output};
use super::systemd::SystemdError;
use super::units::{UnitStates, is_listening, list_required_ports};
use super::{CallContext, limits};
use cluster_config::ports::{Protocol, find_socket};
use cluster_config::{Application, Check, CheckKind, FailurePolicy, Launch};
use fsrepl::engine::mount::holders::{MountAccess, find_processes_by_access};
use fsrepl::os::process::{ProcessIdentity, ProcessStat, list_ancestry, signal_process};
use parking_lot::Mutex;
use rustix::process::Signal;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

/// Inspects the application of one mirror module on this node.
#[derive(Clone)]
pub struct Inspector {
    pub application: Application,
    pub checks: Vec<Check>,
    pub context: CheckContext,
}

/// The permission to kill instances, which another thread can revoke.
#[derive(Debug, Default)]
pub struct KillPermit {
    is_revoked: Mutex<bool>,
}

impl KillPermit {
    /// Waits for the commands that are being run under this permit, and prevents further ones.
    pub fn revoke(&self) {
        *self.is_revoked.lock() = true;
    }

    /// Runs `action` and returns true, unless the permit has been revoked.
    fn run(&self, action: impl FnOnce()) -> bool {
        let is_revoked = self.is_revoked.lock();
        if !*is_revoked {
            action();
        }
        !*is_revoked
    }
}

/// The application's systemd units and running instances, as found by one inspection.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// All units of the application, running or not.
    pub units: UnitStates,
    /// The instances that the probe script or an open port has revealed.
    instances: Vec<String>,
    /// The reason why a start would fail, according to the probe script.
    pub obstacle: Option<String>,
}

/// The reason why the application's units and instances could not be listed.
#[derive(Debug, thiserror::Error)]
#[error("failed to check whether the application is already running: {0}")]
pub enum InspectionError {
    ProbeScript(#[source] CommandError),
    Systemd(#[source] SystemdError),
}

/// The reason why an application instance from before the current mount may still be running.
#[derive(Debug, thiserror::Error)]
pub enum StaleError {
    #[error(transparent)]
    Inspection(#[from] InspectionError),
    #[error(
        "the application was started outside understudy ({found}) and could not be stopped; it may \
         hold stale data, so stop it manually"
    )]
    Survived { found: Findings },
    /// The directories are not a replica yet, so the application was not killed.
    #[error(
        "the directories are in use by the application ({found}); stop it first (for a service, \
         run `systemctl disable --now` on both nodes)"
    )]
    RunningBeforeFirstMount { found: Findings },
}

impl Findings {
    /// Returns true if any part of the application is running.
    pub fn is_running(&self) -> bool {
        !self.instances.is_empty() || self.units.running().next().is_some()
    }

    /// Returns true if the application as a whole is running: there is an instance, or it has units
    /// and none of them is stopped.
    pub(super) fn is_complete(&self) -> bool {
        let running = self.units.running().count();
        !self.instances.is_empty() || (running > 0 && running == self.units.iter().count())
    }
}

impl fmt::Display for Findings {
    /// Lists the running units and instances.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = Vec::from_iter(self.units.running().map(|unit| unit.name.as_str()));
        for instance in &self.instances {
            if !parts.contains(&instance.as_str()) {
                parts.push(instance);
            }
        }
        f.write_str(&parts.join(", "))
    }
}

impl Inspector {
    /// Returns the application's units and running instances. Changes nothing.
    ///
    /// # Errors
    /// The probe script or `systemctl` failed or timed out.
    pub fn find_application_units_and_processes(&self) -> Result<Findings, InspectionError> {
        let output = match &self.application.probe {
            Some(script) => self.run_probe_script(script)?,
            None => String::new(),
        };
        let (mut names, mut instances) = parse_probe_output(&output);
        let obstacle = output
            .lines()
            .find_map(|line| line.strip_prefix("obstacle "));
        names.extend_from_slice(self.application.launch.units());
        let units = match &self.context.systemd {
            Some(systemd) => {
                UnitStates::query(systemd, &names).map_err(InspectionError::Systemd)?
            }
            None => UnitStates::default(),
        };
        let names = units.iter().map(|unit| unit.name.clone()).collect();
        super::membership::record_units(&self.context.environment.module, names);
        // A server that was started by hand would pass for the units, and receive their clients.
        if !self.application.launch.units().is_empty() && units.running().next().is_none() {
            let open = list_required_ports(&self.checks)
                .into_iter()
                .filter(is_listening);
            instances.extend(open.map(|address| format!("a process that listens on {address}")));
        }
        Ok(Findings {
            units,
            instances,
            obstacle: obstacle.map(str::to_owned),
        })
    }

    /// Kills every running instance, and passes a description of it to `report`. An instance that
    /// is started in the meantime is killed too. If `permit` is revoked, this returns `Ok` although
    /// instances may remain.
    ///
    /// There is no clean shutdown, because an application that saves its state on SIGTERM would
    /// overwrite the replica with stale data.
    ///
    /// # Errors
    /// The inspection failed, or an instance is still running after [`limits::STALE_EXIT_TIMEOUT`].
    pub fn kill_stale_instances(
        &self,
        permit: &KillPermit,
        report: impl Fn(&str),
    ) -> Result<(), StaleError> {
        let mut found = self.find_application_units_and_processes()?;
        if found.is_running() {
            permit.run(|| report(&found.to_string()));
            found = self.kill_until_none_is_running(found, permit)?;
        } else if let Some(evidence) = self.detect_running_application_via_checks() {
            // A passing health check may be observing a process that does not belong to the module.
            // So stop the application, but do not refuse the start if the check still passes.
            permit.run(|| {
                report(&evidence);
                self.force_stop();
            });
        }
        // Reset failed units: starts that our systemd drop-in refused while this node was not
        // primary count towards systemd's start limit, which must not block the real start.
        if let Some(systemd) = &self.context.systemd {
            permit.run(|| found.units.reset_failures(systemd));
        }
        Ok(())
    }

    /// Kills what was `found`, and repeats that after each inspection, because an instance that was
    /// started after a kill would never exit by itself. Returns the last findings.
    fn kill_until_none_is_running(
        &self,
        mut found: Findings,
        permit: &KillPermit,
    ) -> Result<Findings, StaleError> {
        let mut killed = UnitStates::default();
        let mut deadline: Option<Instant> = None;
        let mut pause = limits::PROCESS_POLL_MIN;
        while permit.run(|| self.kill_application_units_and_processes(&found, &killed)) {
            let end = *deadline.get_or_insert_with(|| Instant::now() + limits::STALE_EXIT_TIMEOUT);
            killed = found.units;
            std::thread::sleep(pause);
            pause = (pause * 2).min(limits::PROCESS_POLL_MAX);
            found = self.find_application_units_and_processes()?;
            if !found.is_running() {
                break;
            }
            if Instant::now() >= end {
                return Err(StaleError::Survived { found });
            }
            if !found.instances.is_empty() {
                permit.run(|| self.kill_readers_of_covers());
            }
        }
        Ok(found)
    }

    /// Kills the processes that use the directories through a read-only mount. This reaches an
    /// instance that the stop script does not know, such as a daemon that was started by hand.
    ///
    /// A listener on the application's port identifies the instance, so the other readers are then
    /// spared. If the listener does not use the directories, it is not the module's to kill.
    fn kill_readers_of_covers(&self) {
        let environment = &self.context.environment;
        let readers = environment
            .directories
            .iter()
            .flat_map(|directory| find_processes_by_access(directory, MountAccess::ReadOnly, None));
        let mut readers = Vec::from_iter(readers.filter(|reader| reader.pid != 1));
        let ports = list_required_ports(&self.checks).into_iter();
        let sockets = ports.filter_map(|port| find_socket(port, Protocol::Tcp).transpose());
        let sockets: Vec<_> = match sockets.collect() {
            Ok(sockets) => sockets,
            Err(err) => return tracing::warn!(%err, "cannot identify a stale instance"),
        };
        if !sockets.is_empty() || self.application.probe.is_none() {
            let is_listener = |pid: &u32| {
                ProcessStat::read(*pid).is_some_and(|process| {
                    sockets
                        .iter()
                        .any(|socket| process.has_socket(socket.inode))
                })
            };
            let listeners =
                Vec::from_iter(readers.iter().map(|reader| reader.pid).filter(is_listener));
            readers.retain(|reader| list_ancestry(reader.pid).any(|pid| listeners.contains(&pid)));
        }
        for reader in readers {
            if let Some(process) = ProcessIdentity::from_pid(reader.pid) {
                tracing::warn!(
                    module = environment.module,
                    "killing {reader}: it may belong to a stale instance of the application"
                );
                signal_process(process, Signal::KILL);
            }
        }
    }

    /// Kills the instances in `found`, and its units unless they were already `killed`.
    fn kill_application_units_and_processes(&self, found: &Findings, killed: &UnitStates) {
        if let Some(systemd) = &self.context.systemd {
            found.units.kill(systemd, killed);
        }
        if !found.instances.is_empty() {
            self.force_stop();
        }
    }

    fn run_probe_script(&self, script: &Path) -> Result<String, InspectionError> {
        let spec = self.build_script_command(script, "probe", false);
        run_and_capture_output(&spec, limits::PROBE_SCRIPT_TIMEOUT)
            .map_err(InspectionError::ProbeScript)
    }

    /// Runs the stop script with `UNDERSTUDY_FORCE=1`. A failure is only logged, because the next
    /// inspection decides whether it worked.
    fn force_stop(&self) {
        if let Launch::Scripts { stop, .. } = &self.application.launch
            && let Err(err) = run_and_capture_output(
                &self.build_script_command(stop, "stop", true),
                limits::FORCE_STOP_TIMEOUT,
            )
        {
            let module = &self.context.environment.module;
            tracing::warn!(
                module,
                %err,
                "the stop script failed to stop an application instance that was already running \
                 before the replicated directories were mounted"
            );
        }
    }

    fn build_script_command(&self, script: &Path, action: &str, force: bool) -> CommandSpec {
        let context = CallContext {
            action: action.to_owned(),
            ..(self.context.context)()
        };
        CommandSpec {
            command: self
                .context
                .environment
                .build_script_command(&self.context.directory.join(script)),
            environment: self.context.environment.build_variables(&context, force),
            working_dir: self.context.directory.clone(),
        }
    }

    /// For an application that has start and stop scripts but no probe script: describes its local
    /// health checks if all of them pass, which is evidence that it is running.
    ///
    /// The stop script is not called without such evidence, because it might signal a process ID
    /// from a PID file that was replicated from the other node.
    fn detect_running_application_via_checks(&self) -> Option<String> {
        let has_scripts = matches!(self.application.launch, Launch::Scripts { .. });
        if !has_scripts
            || self.application.probe.is_some()
            || !self.application.launch.units().is_empty()
        {
            return None;
        }
        let results: Vec<String> = self
            .checks
            .iter()
            .filter_map(|check| {
                restrict_health_check_to_this_node(check, &self.context.environment.virtual_ips)
            })
            .map(|kind| run_presence_probe(&kind, limits::STALE_CHECK_TIMEOUT, &self.context).ok())
            .collect::<Option<_>>()?;
        (!results.is_empty()).then(|| results.join(", "))
    }
}

/// Returns the form of `check` that passes only if the application runs on this node, if any.
fn restrict_health_check_to_this_node(check: &Check, virtual_ips: &[IpAddr]) -> Option<CheckKind> {
    // Only a check whose configured reaction is a restart is known to observe the application
    // itself, rather than something that it depends on.
    if check.on_failure != FailurePolicy::Restart {
        return None;
    }
    let to_loopback = |address: &SocketAddr| {
        let ip = match address.ip() {
            ip if ip.is_loopback() => ip,
            ip if !virtual_ips.contains(&ip) => return None,
            IpAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
            IpAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
        };
        Some(SocketAddr::new(ip, address.port()))
    };
    match &check.kind {
        CheckKind::Process { .. } | CheckKind::Unit { .. } => Some(check.kind.clone()),
        CheckKind::Tcp { addresses } => Some(CheckKind::Tcp {
            addresses: vec![addresses.iter().find_map(to_loopback)?],
        }),
        _ => None,
    }
}

/// Splits the output of a probe script into unit names and instances. Other lines are ignored.
fn parse_probe_output(output: &str) -> (Vec<String>, Vec<String>) {
    let (mut units, mut instances) = (Vec::new(), Vec::new());
    for line in output.lines().map(str::trim) {
        match line.split_once(' ') {
            Some(("unit", name)) => units.push(name.trim().to_owned()),
            Some(("running", text)) => {
                instances.push(summarize_output(text, limits::OUTPUT_SUMMARY_BYTES))
            }
            None if line == "running" => {
                instances.push("reported by the module's probe script".to_owned())
            }
            _ => {}
        }
    }
    (units, instances)
}

/// Runs `spec` and returns its output if it exits with 0 within `timeout`.
fn run_and_capture_output(spec: &CommandSpec, timeout: Duration) -> Result<String, CommandError> {
    spec.run(None, timeout)?
        .require_success(&spec.script_name(), timeout)
}

#[cfg(test)]
mod tests {
    mod kill;

    use super::*;

    #[test]
    fn probe_output_is_parsed() {
        let (units, instances) =
            parse_probe_output("unit a.service\nnoise here\nrunning 12 13\nrunning");
        assert_eq!(units, ["a.service"]);
        assert_eq!(
            instances,
            ["12 13", "reported by the module's probe script"]
        );
    }
}
