//! Finds the applications on this machine that a module could protect. The result is only a
//! proposal: the module is validated on all nodes before it is created.

use crate::module::installation::list_services_of_module;
use crate::module::systemd::Systemd;
use crate::module::unit_properties::is_system_unit;
use cluster_config::create::list_application_directories;
use cluster_config::templates::{Values, all_templates};
use cluster_config::{Module, ModuleKind};
use fsrepl_types::report::Failure;
use schemars::JsonSchema;
use serde::Serialize;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;

/// An application that is installed or running.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Application {
    /// The template for the application, if there is one.
    pub template: Option<String>,
    /// The detected values of the template's keys.
    pub values: Values,
    /// The running systemd service, if the application was found as one.
    pub unit: Option<String>,
    /// True if `unit` can be protected with one request. Otherwise use the template.
    pub can_be_protected: bool,
}

/// Returns the running services that none of `modules` manages, followed by the data directories
/// that templates recognise, and that belong neither to one of those services nor to a module.
pub fn discover_applications(modules: &[Arc<Module>]) -> Result<Vec<Application>, Failure> {
    let mut found = parse_services(&list_running_services().unwrap_or_default());
    for module in modules {
        let managed = list_services_of_module(module)?;
        found.retain(|application| !application.unit.iter().any(|unit| managed.contains(unit)));
    }
    let is_replicated = |directory: &PathBuf| {
        let mut replicated = modules.iter().flat_map(|module| &module.replicate);
        replicated.any(|table| directory.starts_with(&table.directory))
    };
    for template in all_templates() {
        if found
            .iter()
            .any(|application| application.template.as_deref() == Some(template.name))
        {
            continue;
        }
        for key in &template.keys {
            for directory in list_application_directories(key)
                .iter()
                .filter(|directory| !is_replicated(directory))
            {
                found.push(Application {
                    template: Some(template.name.to_owned()),
                    values: Values::from([(key.name.clone(), directory.display().to_string())]),
                    unit: None,
                    can_be_protected: false,
                });
            }
        }
    }
    Ok(found)
}

/// Returns the output of `systemctl list-units`, or `None` if systemd cannot be queried.
fn list_running_services() -> Option<String> {
    let options = [
        "list-units",
        "--state=running",
        "--plain",
        "--no-legend",
        "--full",
    ];
    let command = Systemd::detect()?.build_systemctl_command(&options, &["*.service"]);
    // `CommandSpec::run` would keep only the end of the list. systemctl has a timeout of its own.
    let output = Command::new(&command[0])
        .args(&command[1..])
        .output()
        .ok()?;
    output
        .status
        .success()
        .then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns the services that are not part of the system. Those with a template come first.
fn parse_services(listing: &str) -> Vec<Application> {
    let describe = |unit: &str| {
        let template = all_templates()
            .iter()
            .find(|template| template.has_service(unit));
        Application {
            template: template.map(|template| template.name.to_owned()),
            values: Values::new(),
            unit: Some(unit.to_owned()),
            can_be_protected: template
                .is_none_or(|template| template.proven && template.kind == ModuleKind::Mirror),
        }
    };
    let units = listing
        .lines()
        .filter_map(|line| line.split_whitespace().next());
    let units = units.filter(|unit| unit.ends_with(".service") && !is_system_unit(unit));
    let mut services = Vec::from_iter(units.map(describe));
    services.sort_by_key(|application| application.template.is_none());
    services
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn services_are_matched_with_templates_and_system_services_are_omitted() {
        let listing = "cron.service loaded active running Regular background program\n\
             nginx-exporter.service loaded active running Metrics\n\
             firebird3.0.service loaded active running Firebird\n\
             postgresql@15-main.service loaded active running PostgreSQL Cluster 15-main\n\
             systemd-journald.service loaded active running Journal Service\n";
        let found: Vec<_> = parse_services(listing)
            .into_iter()
            .map(|one| format!("{} {}", one.unit.unwrap(), one.template.unwrap_or_default()))
            .collect();
        let expected = [
            "firebird3.0.service firebird",
            "postgresql@15-main.service postgresql",
            "nginx-exporter.service ",
        ];
        assert_eq!(found, expected);
    }
}
