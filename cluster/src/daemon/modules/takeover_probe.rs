//! Probes what a mirror's secondary needs to take over, and its primary to continue alone. The
//! probes change nothing, and their results affect only the status.
//!
//! A probe calls the code of its step, in a process with that step's limits and privileges, and
//! stops before the first side effect. Extend that code instead of imitating it here.
//!
//! `docs/health.md` lists every precondition. Extend it together with this file.

use super::parts::{build_inspector, build_script_environment, list_desired_addresses};
use crate::daemon::mailbox::{ModuleMessage, ModuleSnapshot};
use crate::daemon::monitors::environment::runs_different_binary;
use crate::daemon::node::Node;
use crate::engine::rehearse_start;
use crate::module::preconditions::{self, build_obstacle};
use crate::module::unit_guard::uses_default_system_directories;
use crate::module::{installation, limits};
use crate::trace::{spawn_nonfatal, start};
use cluster_api::health::store::Monitor;
use cluster_api::health::takeover::Installation;
use cluster_api::health::{Condition, ConditionCode};
use cluster_config::Module;
use cluster_config::check::is_local_address;
use cluster_config::lookup::none_if_missing;
use cluster_core::NodeId;
use cluster_core::failover::{Readiness, State};
use crossbeam::channel::{RecvTimeoutError, Sender, bounded};
use fsrepl::engine::control::api::{Confirmed, Request};
use fsrepl::engine::control::call_engine;
use fsrepl::os::access::{build_write_failure, check_entries_writable};
use fsrepl_types::report::{Failure, FailureKind};
use parking_lot::Mutex;
use procfs::process::{LimitValue, Process};
use std::mem::replace;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io};

/// An abandoned request would occupy one of the engine's connections, so the report expires
/// instead. The wait ends when the engine exits.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(86_400);

/// The result of each probe, with the name that identifies its condition.
type Results = Vec<(&'static str, Result<(), Failure>)>;

/// The thread that probes one module. Dropping this stops it.
pub(super) struct TakeoverProbe {
    /// Locked while a report is published, so that none outlives its role.
    inputs: Arc<Mutex<Inputs>>,
    trigger: Sender<()>,
}

#[derive(Clone, Default, PartialEq)]
struct Inputs {
    role: Option<Role>,
    /// The peer's latest report. That of a primary states what the application needs.
    peer: Installation,
}

impl TakeoverProbe {
    /// Starts the thread, which sends the installation to `mailbox` in each round.
    pub fn spawn(
        node: &Arc<Node>,
        module: &Arc<Module>,
        peer: NodeId,
        mailbox: Sender<ModuleMessage>,
    ) -> io::Result<TakeoverProbe> {
        let ((trigger, triggers), inputs) = (bounded(1), Arc::<Mutex<Inputs>>::default());
        let (node, module, shared) = (Arc::downgrade(node), module.clone(), inputs.clone());
        let work = move || {
            let (mut local, mut suspected, mut probed) = (Observer::default(), Vec::new(), None);
            let mut processes_passed_at: Option<Instant> = None;
            while let Some(node) = node.upgrade() {
                let inputs = shared.lock().clone();
                let mut results = local.update(&node, &module, inputs.role);
                let _ = mailbox.send(ModuleMessage::Installed(local.installation.clone()));
                let is_installed = local.installation.missing.is_empty();
                let pause = compute_process_probe_pause(node.modules.names().len());
                let starts_processes = processes_passed_at.is_none_or(|at| at.elapsed() >= pause);
                let mut found = inputs.role.map_or_else(Vec::new, |role| {
                    let peer = (peer, &inputs.peer);
                    results.extend(run_probes(&node, &module, peer, role, is_installed));
                    if starts_processes && !role.is_primary {
                        results.extend(run_process_probes(&node, &module, is_installed));
                    }
                    list_obstacles(node.name(), &module.name, role, results)
                });
                // A probe can race with a change of the role or of a file, so it must fail twice.
                // Until then the result is unknown, unless an earlier round had the same inputs.
                let identify = |condition: &Condition| (inputs.role, condition.id());
                let earlier = replace(&mut suspected, found.iter().map(identify).collect());
                found.retain(|condition| earlier.contains(&identify(condition)));
                let is_first = probed.replace(inputs.clone()).as_ref() != Some(&inputs);
                let lifetime = match is_first && found.len() < suspected.len() {
                    true => Duration::ZERO,
                    false => limits::TAKEOVER_PROBE_LIFETIME,
                };
                let current = shared.lock();
                if current.role == inputs.role {
                    node.publish_conditions(Monitor::Takeover, &module.name, found, Some(lifetime));
                }
                drop((current, node));
                let has_passed = suspected.is_empty() && is_installed;
                if starts_processes {
                    processes_passed_at = has_passed.then(Instant::now);
                }
                let delay = match has_passed {
                    true => limits::TAKEOVER_PROBE_INTERVAL,
                    false => limits::TAKEOVER_PROBE_RETRY_INTERVAL,
                };
                match triggers.recv_timeout(delay) {
                    Ok(()) => processes_passed_at = None,
                    Err(RecvTimeoutError::Timeout) => {}
                    Err(RecvTimeoutError::Disconnected) => return,
                }
            }
        };
        spawn_nonfatal("takeover-probe", work)?;
        Ok(TakeoverProbe { inputs, trigger })
    }

    /// Begins a round if the role in `own` or the report of the primary has changed.
    pub fn follow(&self, node: &Node, module: &Module, own: &ModuleSnapshot, peer: &Installation) {
        let (role, mut inputs) = (read_role(own), self.inputs.lock());
        if role != inputs.role {
            let grace = role.map(|_| limits::FIRST_PROBE_GRACE);
            node.publish_conditions(Monitor::Takeover, &module.name, Vec::new(), grace);
        }
        if role != inputs.role || !own.serves && *peer != inputs.peer {
            (inputs.role, inputs.peer) = (role, peer.clone());
            self.repeat();
        }
    }

    /// Begins a round, unless one is already requested.
    pub fn repeat(&self) {
        let _ = self.trigger.try_send(());
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Role {
    is_primary: bool,
    engine_pid: u32,
}

/// Returns `None` unless the node is a healthy primary or in-sync secondary. In any other state,
/// the status promises nothing, and already names the reason.
fn read_role(status: &ModuleSnapshot) -> Option<Role> {
    let is_secondary = status.state == State::Second && status.readiness == Readiness::Ready;
    let role = Role {
        is_primary: status.serves,
        engine_pid: status.engine_pid?,
    };
    ((status.serves || is_secondary) && status.health.is_healthy()).then_some(role)
}

/// Collects the facts that this node reports to its peer.
#[derive(Default)]
struct Observer {
    installation: Installation,
    /// The number of rounds as the primary, without those that could not list the ports.
    rounds: u64,
}

impl Observer {
    /// A fact that cannot be examined keeps its value, and has an error in the result.
    fn update(&mut self, node: &Node, module: &Module, role: Option<Role>) -> Results {
        self.installation.ids = installation::list_ids(module);
        let units = installation::list_missing(module, module.units())
            .map(|missing| self.installation.missing = missing)
            .map_err(|err| build_obstacle("cannot examine the units", err, ""));
        let ports = self.observe(node, module, role);
        let ports = ports.map_err(|err| build_obstacle("cannot list its ports or files", err, ""));
        vec![("units", units), ("observation", ports)]
    }

    /// Reading all sockets is expensive on a busy server, so it is rare after the first rounds.
    fn observe(&mut self, node: &Node, module: &Module, role: Option<Role>) -> io::Result<()> {
        if role.is_none_or(|role| !role.is_primary) || module.application.is_none() {
            self.installation.ports.clear();
            self.installation.files.clear();
            self.rounds = 0;
            return Ok(());
        }
        let record = start::locate(&node.config.paths.run, &module.name);
        self.installation.files = start::list_reads(&record)?;
        let (first, every) = limits::PORT_OBSERVATION_ROUNDS;
        if self.rounds < first || self.rounds.is_multiple_of(every) {
            let name = format!("{}.app.json", module.name);
            let record = node.config.paths.run.join(name);
            let environment = build_script_environment(&node.config, module);
            self.installation.ports = preconditions::list_application_ports(&environment, &record)?;
        }
        self.rounds += 1;
        Ok(())
    }
}

/// Returns true if `peer` runs in this network namespace, where its application holds the ports.
fn shares_network_with(node: &Node, peer: NodeId) -> bool {
    let peer = node.config.cluster.node_with_id(peer);
    peer.is_some_and(|peer| {
        peer.networks
            .iter()
            .all(|network| is_local_address(network.advertise))
    })
}

/// Runs the probes of `role`. An application that is not installed has its own condition.
fn run_probes(
    node: &Arc<Node>,
    module: &Arc<Module>,
    (peer, needs): (NodeId, &Installation),
    role: Role,
    is_installed: bool,
) -> Results {
    let (name, paths) = (&module.name, &node.config.paths);
    let limits = check_limits("the daemon", std::process::id())
        .and_then(|()| check_limits("the engine", role.engine_pid));
    let mut results = vec![
        ("limits", limits),
        ("records", check_records(node, name, role)),
    ];
    if !role.is_primary {
        let ports = needs.ports.iter().copied().take(limits::MAX_PROBED_PORTS);
        let ports = match shares_network_with(node, peer) {
            true => Ok(()),
            false => preconditions::check_ports(module, ports.collect()),
        };
        // An instance may be the holder of the port, or belong to a primary on the same machine.
        let reports_instances = ports.is_ok()
            && uses_default_system_directories(&node.config.dir, &paths.state, &paths.run);
        results.extend([
            ("storage", check_required_paths(module)),
            ("addresses", check_addresses(node, module)),
            ("ports", ports),
        ]);
        if let Some(inspector) = build_inspector(node, module).filter(|_| is_installed) {
            results.push(("files", preconditions::check_files(module, &needs.files)));
            let result = preconditions::check_application(module, &inspector, reports_instances);
            results.push(("application", result));
        }
    }
    results
}

/// Runs those probes of a secondary that start a process.
fn run_process_probes(node: &Node, module: &Module, is_installed: bool) -> Results {
    let mut results = vec![("engine", check_engine_start(node, module))];
    if is_installed {
        let environment = build_script_environment(&node.config, module);
        let result = preconditions::check_programs(module, &environment);
        results.push(("programs", result));
    }
    results
}

/// Returns the time for which a success of [`run_process_probes`] is not repeated. With few
/// modules, that is less than one round.
fn compute_process_probe_pause(module_count: usize) -> Duration {
    Duration::from_secs(module_count as u64).min(limits::MAX_PROCESS_PROBE_PAUSE)
}

fn list_obstacles(node: &str, name: &str, role: Role, results: Results) -> Vec<Condition> {
    let describe = |(item, result): (&str, Result<(), Failure>)| {
        let failure = result.err()?;
        let subject = match item {
            _ if !role.is_primary => format!("{node} may be unable to take over {name}"),
            "units" | "observation" => format!("{node} cannot tell its peer what {name} needs"),
            _ => format!("{node} may be unable to continue {name} alone"),
        };
        let text = format!("{subject}: {}.", failure.without_hint());
        let condition = Condition::new(ConditionCode::TakeoverObstacle, name, node, text)
            .with_item(format!("probe-{item}"));
        Some(match failure.hint.as_str() {
            "" => condition,
            hint => condition.with_next_step(format!("On {node}: {hint}.")),
        })
    };
    results.into_iter().filter_map(describe).collect()
}

/// Checks that process `pid` can open and grow files, and start more threads and processes.
fn check_limits(process_name: &str, pid: u32) -> Result<(), Failure> {
    let failed = |err: procfs::ProcError| {
        build_obstacle(format!("cannot read the limits of {process_name}"), err, "")
    };
    let check = |used: u64, limit: u64, what: &str, hint: &str| {
        if used + limits::TAKEOVER_HEADROOM <= limit {
            return Ok(());
        }
        let operation = format!("{process_name} has too few {what} left");
        Err(build_obstacle(
            operation,
            format!("its limit is {limit}"),
            hint,
        ))
    };
    let process = Process::new(pid as i32).map_err(failed)?;
    let resources = process.limits().map_err(failed)?;
    // A new engine inherits the limit, and is killed by the first write beyond it.
    if let LimitValue::Value(limit) = resources.max_file_size.soft_limit {
        return Err(build_obstacle(
            format!("{process_name} cannot write large files"),
            format!("its file size limit is {limit} bytes"),
            "remove the limit (LimitFSIZE=, or `prlimit --fsize`)",
        ));
    }
    if let LimitValue::Value(limit) = resources.max_open_files.soft_limit {
        let used = process.fd_count().map_err(failed)? as u64;
        let hint = "raise the limit on open files (LimitNOFILE=, or `prlimit --nofile`)";
        check(used, limit, "file descriptors", hint)?;
    }
    for group in process.cgroups().map_err(failed)?.0 {
        let root = Path::new("/sys/fs/cgroup").join(group.controllers.join(","));
        let own = root.join(group.pathname.trim_start_matches('/'));
        for dir in own.ancestors() {
            // A group without a limit has no such file, or the value `max`.
            let read = |file: &str| match none_if_missing(fs::read_to_string(dir.join(file))) {
                Ok(text) => Ok(text.and_then(|text| text.trim().parse::<u64>().ok())),
                Err(err) => Err(failed(err.into())),
            };
            if let Some((used, limit)) = read("pids.current")?.zip(read("pids.max")?) {
                let hint = format!("raise TasksMax=, or pids.max in {}", dir.display());
                check(used, limit, "processes and threads", &hint)?;
            }
        }
    }
    Ok(())
}

/// Checks the run directory, and has the engine check the replica's metadata.
fn check_records(node: &Node, module: &str, role: Role) -> Result<(), Failure> {
    let run = &node.config.paths.run;
    fs::File::open(run)
        .and_then(|dir| check_entries_writable(dir, &format!("{module}.")))
        .map_err(|err| build_write_failure(run, &err))?;
    // Such an engine may not know the request, and is reported as an incomplete upgrade.
    if runs_different_binary(role.engine_pid) {
        return Ok(());
    }
    match call_engine::<Confirmed>(run, module, &Request::CheckStorage {}, ENGINE_TIMEOUT) {
        // The failure's own advice is for an engine without a cluster.
        Err(failure) if failure.kind == FailureKind::Unreachable => {
            let reason = format!("its control socket in {} is unusable", run.display());
            let name = node.name();
            let hint = format!("run `understudy stop {module} --node {name}`, and start it again");
            Err(build_obstacle(failure.operation, reason, &hint))
        }
        result => result.map(drop),
    }
}

fn check_engine_start(node: &Node, module: &Module) -> Result<(), Failure> {
    let config = &node.config;
    rehearse_start(&config.paths, &config.cluster, module, config.local_id)
}

fn check_required_paths(module: &Module) -> Result<(), Failure> {
    for replicate in &module.replicate {
        if let Some(path) = replicate.find_missing_required_path() {
            return Err(build_obstacle(
                format!("cannot use {}", replicate.directory.display()),
                format!("the required path {} is missing", path.display()),
                "check the directory, and `require` in module.toml",
            ));
        }
    }
    Ok(())
}

fn check_addresses(node: &Node, module: &Module) -> Result<(), Failure> {
    let desired = list_desired_addresses(module);
    if desired.is_empty() {
        return Ok(());
    }

    let rehearsed = node.addresses.rehearse_acquisition(&module.name, &desired);
    rehearsed.map_err(|err| {
        let hint = "correct the network configuration, or give the daemon CAP_NET_ADMIN";
        build_obstacle("cannot add the virtual IP", err, hint)
    })
}
