//! Tests what the start of an application needs, without starting it. Even on a scratch copy, an
//! application may send mail or join its own cluster.

use super::application::StartRecord;
use super::hostname::Hostname;
use super::installation::{is_replicated, list_missing};
use super::launch_probe::find_start_problem;
use super::membership::Membership;
use super::process::CommandSpec;
use super::stale::Inspector;
use super::systemd::{SYSTEMD_RUNTIME_DIR, Systemd};
use super::{Environment, audit, limits};
use cluster_api::quote::quote_output;
use cluster_config::lookup::may_exist;
use cluster_config::ports::{self, Port, Protocol};
use cluster_config::{CheckKind, FailurePolicy, Launch, Module};
use fsrepl::os::access::{build_write_failure, check_creatable};
use fsrepl_types::report::{Failure, FailureKind};
use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// Describes a precondition that is not met.
pub fn build_obstacle(operation: impl Into<String>, reason: impl Display, hint: &str) -> Failure {
    Failure::new(FailureKind::Failed, operation, reason.to_string(), hint)
}

/// Has the kernel load `program` as for a start, unless it is replicated.
fn check_program(module: &Module, program: &Path) -> Result<(), Failure> {
    if is_replicated(module, program) {
        return Ok(());
    }

    // The variables may set `PATH`. The built-in ones would mark the process as the application's.
    let spec = CommandSpec {
        command: Vec::new(),
        environment: Vec::from_iter(module.variables.clone()),
        working_dir: module.dir.clone(),
    };
    match find_start_problem(&spec, program) {
        Some(problem) => report_missing(format!("program {} (it {problem})", program.display())),
        None => Ok(()),
    }
}

/// Gives a process the module's host name, as for each start of a script or program.
fn check_hostname(environment: &Environment) -> Result<(), Failure> {
    if environment
        .hostname
        .as_ref()
        .is_none_or(Hostname::is_native)
    {
        return Ok(());
    }

    let command = environment.wrap_command(["/bin/sh", "-c", ":"].map(Into::into).into());
    CommandSpec::new(command)
        .run_and_require_success("its helper", limits::PROBE_SCRIPT_TIMEOUT)
        .map_err(|err| {
            let hint = "let the daemon create UTS and mount namespaces, and set a host name";
            build_obstacle("cannot set the module's host name", err, hint)
        })
}

fn report_missing(what: String) -> Result<(), Failure> {
    let (reason, hint) = (format!("the node lacks {what}"), "install or repair that");
    Err(build_obstacle("cannot start the module", reason, hint))
}

/// Checks the program and the scripts that the daemon starts for `module`.
pub fn check_programs(module: &Module, environment: &Environment) -> Result<(), Failure> {
    let shipped = environment.template_dir.as_deref();
    let check_exists = |path: &Path, hint: &str| {
        fs::metadata(path)
            .map(drop)
            .map_err(|err| build_obstacle(format!("cannot use {}", path.display()), err, hint))
    };
    check_exists(&module.dir, "copy that directory from the other node")?;
    let mut scripts = Vec::from_iter(module.checks.iter().filter_map(|check| match &check.kind {
        CheckKind::Script { script } => Some(script),
        _ => None,
    }));
    let address_scripts = module.virtual_ips.iter().flat_map(|ip| &ip.script);
    scripts.extend(address_scripts.map(|script| &script.file));
    if let Some(application) = &module.application {
        match &application.launch {
            Launch::Run(command) => {
                if let Some(program) = command.first() {
                    check_program(module, Path::new(program))?;
                }
                check_hostname(environment)?;
            }
            Launch::Scripts { start, stop, .. } => {
                scripts.extend([start, stop]);
                check_hostname(environment)?;
            }
            Launch::Units(_) => {}
        }
        if let Some(systemd) = Systemd::detect() {
            check_program(module, &systemd.systemd_run)?;
        }
    }
    scripts.into_iter().try_for_each(|script| {
        let own = module.dir.join(script);
        match shipped.zip(script.file_name()) {
            Some((dir, name)) if !may_exist(&own) => check_exists(
                &dir.join(name),
                "restore the script; a restart of the daemon restores those of a template",
            ),
            _ => check_program(module, &own),
        }
    })
}

/// Makes the inspection that precedes each start, and checks the units that it finds. A running
/// instance counts only with `reports_instances`.
pub fn check_application(
    module: &Module,
    inspector: &Inspector,
    reports_instances: bool,
) -> Result<(), Failure> {
    let operation = "cannot start the application";
    let quote = |text: String| {
        let reason = quote_output(&audit::sanitize(&text));
        build_obstacle(operation, reason, "repair the application's installation")
    };
    let found = inspector
        .find_application_units_and_processes()
        .map_err(|err| quote(err.to_string()))?;
    if let Some(obstacle) = found.obstacle {
        return Err(quote(obstacle));
    }
    if reports_instances && found.is_running() {
        let reason = format!("it seems to be running outside understudy ({found})");
        let hint = "stop that process or unit; `ss -ltnp` shows which process listens on a port";
        return Err(build_obstacle(operation, reason, hint));
    }
    if inspector.context.systemd.is_some() && inspector.context.environment.hostname.is_some() {
        // Each start writes the drop-ins for the host name again.
        let dir = Path::new(SYSTEMD_RUNTIME_DIR);
        check_creatable(dir).map_err(|err| build_write_failure(dir, &err))?;
    }
    // Only the probe script can name units that the examination of the installation does not know.
    if inspector.application.probe.is_none() {
        return Ok(());
    }
    let units = found.units.list_required_names();
    let units = Vec::from_iter(units.into_iter().map(str::to_owned));
    let missing = list_missing(module, &units).map_err(|err| quote(err.to_string()))?;
    missing.into_iter().try_for_each(report_missing)
}

/// Returns the ports of the running application. `record` is the path of its [`StartRecord`].
pub fn list_application_ports(env: &Environment, record: &Path) -> io::Result<BTreeSet<Port>> {
    let leader = StartRecord::read(record)
        .map_err(|err| io::Error::other(format!("{}: {err}", record.display())))?
        .and_then(|record| record.leader);
    let ports = ports::list_exclusive_ports(&Membership::new(env, leader).list_processes())?;

    // The ports of one protocol must not crowd out those of the other.
    let (tcp, udp): (Vec<Port>, Vec<Port>) = ports
        .into_iter()
        .partition(|(protocol, _)| *protocol == ports::Protocol::Tcp);
    let limit = |ports: Vec<Port>| ports.into_iter().take(limits::MAX_PROBED_PORTS);
    Ok(limit(tcp).chain(limit(udp)).collect())
}

/// Checks that this node has the `files` that the application's start has read on the primary.
pub fn check_files(module: &Module, files: &BTreeSet<PathBuf>) -> Result<(), Failure> {
    let ignored = [module.application_directories(), module.local_paths.clone()].concat();
    let is_needed = |file: &&PathBuf| ignored.iter().all(|dir| !file.starts_with(dir));
    let files = files.iter().take(limits::MAX_PROBED_FILES);
    let missing = files.filter(is_needed).filter(|file| !file.exists());
    let names = missing.map(|file| audit::sanitize(&file.to_string_lossy()));
    let names = Vec::from_iter(names.take(limits::MAX_REPORTED_PATHS)).join(", ");
    let operation = "it lacks files that the application reads when it starts";
    let hint = "provide them, or list those that are optional in `local_paths` of module.toml";
    match names.is_empty() {
        true => Ok(()),
        false => Err(build_obstacle(operation, names, hint)),
    }
}

/// Checks that no socket holds the ports that the application has on the primary (`observed`), or
/// those that the module's checks attribute to it.
pub fn check_ports(module: &Module, mut observed: BTreeSet<Port>) -> Result<(), Failure> {
    for check in module
        .checks
        .iter()
        .filter(|_| module.application.is_some())
    {
        let CheckKind::Tcp { addresses } = &check.kind else {
            continue;
        };
        // Any other check may observe a service that runs on both nodes.
        let restarts = check.on_failure == FailurePolicy::Restart;
        for &address in addresses {
            let is_virtual = module
                .virtual_ips
                .iter()
                .any(|ip| ip.address == address.ip());
            if is_virtual && (restarts || module.template.is_some())
                || restarts && address.ip().is_loopback()
            {
                observed.insert((Protocol::Tcp, address));
            }
        }
    }
    for (protocol, address) in observed {
        let (socket, port) = (ports::find_socket(address, protocol), address.port());
        let socket = socket.map_err(|err| build_obstacle("cannot list the sockets", err, ""))?;
        if socket.is_some() {
            let operation = format!("the application cannot use {protocol} port {port}");
            let reason = match ports::find_holder(address, protocol) {
                Some(holder) => format!("{holder} listens on it"),
                None => "the kernel or a process in another PID namespace listens on it".into(),
            };
            let hint = "stop that service, or give it another port";
            return Err(build_obstacle(operation, reason, hint));
        }
    }
    Ok(())
}
