//! Examines whether this node has the accounts, units, programs and files that a module needs.

use super::limits::SYSTEMD_TIMEOUT;
use super::systemd::{Systemd, SystemdError};
use super::unit_guard::list_guarded_units;
use super::unit_properties::Unit;
use super::units::UnitStates;
use cluster_config::accounts::{Account, AccountKind};
use cluster_config::check::find_launch_problem;
use cluster_config::templates::find_template;
use cluster_config::{Module, ModuleKind};
use fsrepl_types::report::{Failure, FailureKind};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

const UNIT_PROPERTIES: &str = "Id,LoadState,User,Group,DynamicUser,WorkingDirectory,RootDirectory,\
                               RootImage,StateDirectory,EnvironmentFiles,ExecStartPre,ExecStart,\
                               ExecStartPost,Requires,BindsTo,BindPaths,BindReadOnlyPaths";
/// The directories in which the start of a unit may create what the unit needs.
const GENERATED_DIRECTORIES: [&str; 5] = ["/run", "/tmp", "/var/cache", "/var/log", "/var/run"];

/// Returns the ID of each account in `owners`, if it exists.
pub fn list_ids(module: &Module) -> BTreeMap<String, Option<u32>> {
    module
        .owners
        .iter()
        .map(|account| (account.to_string(), account.find_id()))
        .collect()
}

/// Returns the module's `units`, preceded by the service of its template unless they include that.
pub fn list_services_of_module(module: &Module) -> Result<Vec<String>, Failure> {
    let template = module.template.and_then(|name| find_template(name).ok());
    let unlisted =
        template.filter(|template| !module.units().iter().any(|unit| template.has_service(unit)));
    let Some((template, systemd)) = unlisted.zip(Systemd::detect()) else {
        return Ok(module.units().to_vec());
    };
    let service = if template.uses_service() && template.kind == ModuleKind::Mirror {
        // Only the scripts know the instance, and the unit that they report is guarded.
        let guarded = list_guarded_units(&module.name)
            .map_err(|err| Failure::from_io("cannot list the drop-ins of systemd", &err, ""))?;
        guarded.into_iter().find(|unit| template.has_service(unit))
    } else {
        find_installed_service(&systemd, &template.services).map_err(|err| {
            let operation = format!("cannot find the service of {}", module.name);
            let hint = "check that `systemctl status` responds";
            Failure::new(FailureKind::Failed, operation, err.to_string(), hint)
        })?
    };
    Ok([service.as_slice(), module.units()].concat())
}

/// Returns the canonical name of the first of `services` that systemd has loaded.
fn find_installed_service(
    systemd: &Systemd,
    services: &[String],
) -> Result<Option<String>, SystemdError> {
    for service in services {
        let state = systemd.query_unit_state(service, SYSTEMD_TIMEOUT)?;
        if state.load == "loaded" {
            return Ok(Some(state.name));
        }
    }
    Ok(None)
}

/// Returns what `units` and the `run` command need but lack, such as `unit shop.service`.
///
/// # Errors
/// systemd does not respond.
pub fn list_missing(module: &Module, units: &[String]) -> Result<Vec<String>, SystemdError> {
    let mut missing = BTreeSet::new();
    if let Some([program, ..]) = module.run_command() {
        missing.extend(describe_unusable_program(module, Path::new(program)));
    }
    let Some(systemd) = Systemd::detect() else {
        missing.extend(units.first().map(|_| "systemd".to_owned()));
        return Ok(Vec::from_iter(missing));
    };
    let states = UnitStates::query(&systemd, units)?;
    let names = Vec::from_iter(states.iter().map(|unit| &*unit.name));
    let (required, mut dependencies) = (states.list_required_names(), BTreeSet::new());
    for unit in systemd.query_properties(&names, UNIT_PROPERTIES)? {
        // A member may be optional, or masked on purpose.
        let is_required = required.contains(&unit.name());
        if is_required {
            missing.extend(describe_unusable_unit(&unit));
            dependencies.extend(unit.list_related_units(&["Requires", "BindsTo"]));
        }
        missing.extend(list_missing_for_unit(module, &unit, is_required));
    }
    let names = Vec::from_iter(dependencies.iter().map(String::as_str));
    let dependencies = systemd.query_properties(&names, "Id,LoadState")?;
    missing.extend(dependencies.iter().filter_map(describe_unusable_unit));
    Ok(Vec::from_iter(missing))
}

/// Returns `None` if `program` can run, or is replicated, so that a secondary may not see it.
pub fn describe_unusable_program(module: &Module, program: &Path) -> Option<String> {
    if is_replicated(module, program) {
        return None;
    }
    let problem = find_launch_problem(program)?;
    Some(format!("program {} (it {problem})", program.display()))
}

/// Returns true if `program` is part of the module's data, or a link to such a file.
pub fn is_replicated(module: &Module, program: &Path) -> bool {
    let directories = module.application_directories();
    let is_inside = |path: &Path| directories.iter().any(|dir| path.starts_with(dir));
    is_inside(program) || program.canonicalize().is_ok_and(|real| is_inside(&real))
}

fn describe_unusable_unit(unit: &Unit) -> Option<String> {
    match unit.get_property("LoadState") {
        "loaded" => None,
        "not-found" => Some(format!("unit {}", unit.name())),
        state => Some(format!("a usable unit {} ({state})", unit.name())),
    }
}

/// Examines the programs of `unit` and, if it is required, its accounts and files.
fn list_missing_for_unit(module: &Module, unit: &Unit, is_required: bool) -> Vec<String> {
    let (get, mut missing) = (|property| unit.get_property(property), Vec::new());
    // In its own root and in its bind mounts, a unit sees other files than this process.
    if !get("RootDirectory").is_empty() || !get("RootImage").is_empty() {
        return missing;
    }
    let mut exempt = [unit.state_directories(), module.application_directories()].concat();
    exempt.extend(GENERATED_DIRECTORIES.map(PathBuf::from));
    for mounts in [get("BindPaths"), get("BindReadOnlyPaths")] {
        exempt.extend(mounts.split_terminator([' ', ':']).map(PathBuf::from));
    }
    let must_exist =
        |path: &&Path| path.is_absolute() && exempt.iter().all(|dir| !path.starts_with(dir));
    let programs = unit.list_programs().chain(unit.list_required_programs());
    for program in programs.filter(must_exist) {
        missing.extend(describe_unusable_program(module, program));
    }
    for path in unit.list_required_paths().filter(must_exist) {
        missing.extend((is_required && !path.exists()).then(|| path.display().to_string()));
    }
    for (kind, property) in [(AccountKind::User, "User"), (AccountKind::Group, "Group")] {
        if let Some(account) = Account::new(kind, get(property)).filter(|_| is_required)
            && get("DynamicUser") != "yes"
            && account.name.parse::<u32>().is_err()
            && account.find_id().is_none()
        {
            missing.push(account.to_string());
        }
    }
    missing
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: the module then seemed to have no service.
    #[test]
    fn failed_query_is_no_missing_service() {
        let systemd = Systemd {
            systemctl: "/bin/false".into(),
            systemd_run: "/bin/false".into(),
            busctl: "/bin/false".into(),
        };
        assert!(find_installed_service(&systemd, &["nginx".into()]).is_err());
    }
}
