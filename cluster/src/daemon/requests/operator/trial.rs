//! Examines this node for a module that is not installed yet.

use super::first_start::summarize_directories;
use super::new_address::require_unused_addresses;
use super::{build_refusal_failure, build_usage_failure};
use crate::daemon::modules::module_audit;
use crate::daemon::monitors::host_pair::list_modules;
use crate::daemon::node::{LocalConfig, Node};
use crate::module::audit::DriftValues;
use crate::module::hostname::read_hostname;
use crate::module::systemd::Systemd;
use crate::module::units::query_units_and_members;
use crate::module::{installation, shipped_scripts};
use crate::protect::backup_jobs::describe_jobs_on_one_file_system;
use crate::protect::host_names::find_file_naming_host;
use crate::protect::inspect::find_unit_of_process;
use crate::protect::other_services::list_services_naming;
use crate::protect::parents::read_access;
use cluster_api::hosts::Inventory;
use cluster_api::protect::{TrialReport, TrialRequest};
use cluster_config::check::{ConfigFinding, Severity, check_module};
use cluster_config::compare::{NodeFacts, collect_node_properties_for_comparison};
use cluster_config::create::validate_module_name;
use cluster_config::load::load_module_from_text;
use cluster_config::lookup::may_exist;
use cluster_config::ports::{Port, list_exclusive_ports};
use cluster_config::{Module, Problem};
use fsrepl::engine::mount::holders::find_processes_using_dir;
use fsrepl::engine::volume::find_tool;
use fsrepl::identity::META_DIR;
use fsrepl::os::free_space::count_free_bytes;
use fsrepl::os::process::all_processes;
use fsrepl_types::report::Failure;
use std::collections::BTreeSet;
use std::io;
use std::slice::from_ref;
use std::sync::Arc;
use std::time::Duration;

/// The timeout of the audit script, which is shorter than that of a request from another node.
const AUDIT_TIMEOUT: Duration = Duration::from_secs(15);
/// The programs that a system needs on its nodes, each with its package.
const SYSTEM_TOOLS: &[(&str, &str)] = &[
    ("systemd-nspawn", "systemd-container"),
    ("mkfs.ext4", "e2fsprogs"),
    ("nft", "nftables"),
];

/// Runs the audit script of the module's template, and returns the settings to compare.
pub(super) fn read_drift_values(
    config: &LocalConfig,
    module: &Module,
) -> Result<DriftValues, String> {
    if let Some(template) = module.template {
        shipped_scripts::install(&config.paths.run, template).map_err(|err| err.to_string())?;
    }
    let result = module_audit::run_script(config, module, "STOP", false, AUDIT_TIMEOUT);
    result
        .error
        .map_or(Ok(result.drift_values), |err| Err(err.to_string()))
}

/// Returns the inventory of this host, with the needs of the proposed `module`.
pub(super) fn read_inventory(node: &Node, module: &Module) -> Result<Inventory, Failure> {
    let mut modules = list_modules(node);
    modules.push(Arc::new(module.clone()));
    node.hosts.try_modules(&modules)
}

/// Returns the facts to compare, without the digests of the files, which the caller
/// compares by itself.
pub(super) fn collect_facts(config: &LocalConfig, module: &Module) -> NodeFacts {
    let facts = collect_node_properties_for_comparison(
        &config.cluster,
        from_ref(module),
        config.node_name(),
        &config.version,
    );
    NodeFacts {
        cluster: String::new(),
        modules: Default::default(),
        ..facts
    }
}

/// Handles [`cluster_api::Request::TryModule`]. A missing directory is no finding, because it can
/// be created.
pub(super) fn try_module(node: &Node, trial: &TrialRequest) -> Result<TrialReport, Failure> {
    let config = &node.config;
    validate_module_name(&trial.module)?;
    let mut module =
        load_module_from_text(&config.dir, &trial.module, &trial.text).map_err(|problems| {
            let messages = Vec::from_iter(problems.iter().map(Problem::message));
            let operation = format!("cannot protect {}", trial.module);
            build_usage_failure(operation, messages.join("; "), "")
        })?;
    module.resolve_volume_directories(&config.paths.state);
    let access = read_access(&module.application_directories()).map_err(|err| {
        let operation = format!("cannot inspect the directories on {}", config.node_name());
        let hint = "use the same real path on both nodes, or leave it out with --local";
        build_refusal_failure(operation, err.to_string(), hint)
    })?;
    let directories = module.replicate.iter();
    let data = summarize_directories(directories.map(|table| {
        (
            &*table.directory,
            Some(table.directory.clone()),
            &table.exclude[..],
        )
    }))?;
    let (facts, drift_values) = (
        collect_facts(config, &module),
        read_drift_values(config, &module),
    );
    let inventory = read_inventory(node, &module)?;
    let (free_bytes, ports) = match module.is_system() {
        true => examine_room_for_system(config, &module)?,
        false => Default::default(),
    };
    let mut findings = Vec::new();
    let mut add = |severity, text: String, hint: &str| {
        findings.push(ConfigFinding {
            severity,
            subject: config.node_name().to_owned(),
            text,
            hint: hint.to_owned(),
        });
    };
    match installation::list_missing(&module, &trial.units) {
        Ok(missing) if missing.is_empty() => {}
        Ok(missing) => add(
            Severity::Error,
            format!("it lacks {}", missing.join(", ")),
            "install the application there, copy its unit and its user with `understudy align \
             FILE user:NAME`, or move the whole server with `understudy protect --system`",
        ),
        Err(err) => add(Severity::Error, err.to_string(), ""),
    }
    for (program, package) in SYSTEM_TOOLS.iter().filter(|_| module.is_system()) {
        if find_tool(program).is_none() {
            let text = format!("it lacks {program}");
            add(
                Severity::Error,
                text,
                &format!("install the package {package}"),
            );
        }
    }
    if let Err(err) = &drift_values {
        add(
            Severity::Error,
            format!("its settings cannot be read: {err}"),
            "",
        );
    }
    // The application's node may have the address already, so its peer must not probe.
    if module.nodes.first() == Some(&config.local_id)
        && let Err(err) = require_unused_addresses(&module, |_| true)
    {
        add(Severity::Error, err.to_string(), err.hint());
    }
    if let Some(text) = describe_jobs_on_one_file_system() {
        add(Severity::Warning, text, "");
    }
    module
        .replicate
        .retain(|table| table.directory.symlink_metadata().is_ok());
    let units =
        Systemd::detect().and_then(|systemd| query_units_and_members(&systemd, &trial.units).ok());
    for directory in module.application_directories() {
        let shown = directory.display();
        if directory.join(META_DIR).exists() {
            let hint = "run `understudy release` for its former module there";
            add(Severity::Error, format!("{shown} is still a replica"), hint);
        }
        let mut holders = find_processes_using_dir(&directory).into_iter();
        if let Some(holder) = holders.find(|holder| {
            find_unit_of_process(units.as_deref().unwrap_or_default(), holder.pid).is_none()
        }) {
            let text = format!("{shown} is also used by {holder}");
            add(
                Severity::Warning,
                text,
                "end that process, or add its unit to the command",
            );
        }
    }
    for (service, directory) in list_services_naming(&module, units.as_deref().unwrap_or_default())
    {
        let text = format!(
            "{service} is started with a file in {}, and would keep using this node's old one",
            directory.display()
        );
        let hint = "add that unit to the command or disable it, or copy the settings with \
                    `understudy align` instead of replicating them";
        add(Severity::Error, text, hint);
    }
    findings.extend(check_module(&module));
    Ok(TrialReport {
        findings,
        facts,
        drift_values: drift_values.unwrap_or_default(),
        file_naming_host: find_file_naming_host(&inventory, &module.name, &read_hostname()),
        inventory,
        data,
        access,
        free_bytes,
        ports,
    })
}

/// Returns the free space for the storage of the system `module`, and the ports that are in use.
fn examine_room_for_system(
    config: &LocalConfig,
    module: &Module,
) -> Result<(u64, BTreeSet<Port>), Failure> {
    let examine = || {
        let places = module
            .replicate
            .iter()
            .flat_map(|it| it.directory.ancestors());
        let place = places.into_iter().find(|path| may_exist(path));
        let usage = rustix::fs::statvfs(place.ok_or(io::ErrorKind::NotFound)?)?;

        let ports = list_exclusive_ports(&Vec::from_iter(all_processes()))?;
        Ok((count_free_bytes(&usage), ports))
    };
    let operation = format!("cannot examine {}", config.node_name());
    examine().map_err(|err: io::Error| Failure::from_io(operation, &err, ""))
}
