//! Examines whether this node has the accounts, units and programs that a module needs.

use super::systemd::{Systemd, SystemdError};
use super::units::query_units_and_members;
use cluster_config::check::find_executable_problem;
use cluster_config::{Launch, Module};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// Returns the ID of each account in `owners`, if it exists.
pub fn list_ids(module: &Module) -> BTreeMap<String, Option<u32>> {
    module
        .owners
        .iter()
        .map(|account| (account.to_string(), account.find_id()))
        .collect()
}

/// Returns the units and programs that are missing, such as `unit shop.service`.
///
/// # Errors
/// systemd does not respond.
pub fn list_missing(module: &Module, units: &[String]) -> Result<Vec<String>, SystemdError> {
    let found = match Systemd::detect() {
        _ if units.is_empty() => Vec::new(),
        Some(systemd) => query_units_and_members(&systemd, units)?,
        None => return Ok(vec!["systemd".into()]),
    };
    let mut missing = BTreeSet::new();
    let mut programs = Vec::new();
    for unit in &found {
        match unit.get_property("LoadState") {
            "loaded"
                if unit.get_property("RootDirectory").is_empty()
                    && unit.get_property("RootImage").is_empty() =>
            {
                programs.extend(unit.list_programs())
            }
            "loaded" => {}
            // A member may be optional, or masked on purpose.
            _ if !units.iter().any(|name| name == unit.name()) => {}
            "not-found" => drop(missing.insert(format!("unit {}", unit.name()))),
            state => drop(missing.insert(format!("a usable unit {} ({state})", unit.name()))),
        }
    }
    if let Some(Launch::Run(command)) = module
        .application
        .as_ref()
        .map(|application| &application.launch)
    {
        programs.extend(command.first().map(Path::new));
    }
    // A replicated program moves with the data.
    let directories = module.application_directories();
    programs.retain(|program| {
        program.is_absolute() && directories.iter().all(|dir| !program.starts_with(dir))
    });
    programs.retain(|program| find_executable_problem(program).is_some());
    missing.extend(
        programs
            .iter()
            .map(|program| format!("program {}", program.display())),
    );
    Ok(missing.into_iter().collect())
}
