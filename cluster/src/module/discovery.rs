//! Finds the applications on this machine that a module could protect. The result is only a
//! proposal: the module is validated on all nodes before it is created.

use super::systemd::Systemd;
use cluster_config::Module;
use cluster_config::create::list_application_directories;
use cluster_config::templates::{Values, all_templates};
use schemars::JsonSchema;
use serde::Serialize;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;

/// The units of the applications that have a template, without a version or an instance.
const TEMPLATE_UNITS: [(&str, &str); 12] = [
    ("apache2", "apache"),
    ("firebird", "firebird"),
    ("httpd", "apache"),
    ("k3s", "k3s"),
    ("mariadb", "mariadb"),
    ("mssql-server", "sqlserver"),
    ("mysql", "mysql"),
    ("mysqld", "mysql"),
    ("nginx", "nginx"),
    ("postgresql", "postgresql"),
    ("smb", "samba"),
    ("smbd", "samba"),
];

/// The beginnings of the names of units that belong to the operating system.
const SYSTEM_UNITS: &str = "NetworkManager ModemManager acpid atd. auditd chrony console-getty \
    container-getty containerd cron dbus docker. firewalld getty irqbalance multipathd networkd- \
    ntp packagekit polkit qemu-guest-agent rpc rsyslog serial-getty snapd ssh sssd systemd- tuned \
    udisks2 understudy unattended-upgrades user@";

/// An application that is installed or running.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Application {
    /// The template for the application. If null, request a proposal for `unit`.
    pub template: Option<String>,
    /// The detected values of the template's keys.
    pub values: Values,
    /// The running systemd service, if the application was found as one.
    pub unit: Option<String>,
}

/// Returns the data directories that templates recognise and that none of `modules` replicates,
/// followed by the other running services.
pub fn discover_applications(modules: &[Arc<Module>]) -> Vec<Application> {
    let is_replicated = |directory: &PathBuf| {
        (modules.iter().flat_map(|module| &module.replicate))
            .any(|one| directory.starts_with(&one.directory))
    };
    let (mut found, mut installed) = (Vec::new(), Vec::new());
    for template in all_templates() {
        for key in &template.keys {
            let directories = list_application_directories(key);
            if !directories.is_empty() {
                installed.push(template.name);
            }
            for directory in directories.iter().filter(|one| !is_replicated(one)) {
                found.push(Application {
                    template: Some(template.name.to_owned()),
                    values: Values::from([(key.name.clone(), directory.display().to_string())]),
                    unit: None,
                });
            }
        }
    }
    let mut services = parse_services(&list_running_services().unwrap_or_default());
    services.retain(|one| (one.template.as_deref()).is_none_or(|name| !installed.contains(&name)));
    found.extend(services);
    found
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
    (output.status.success()).then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns the services that are not part of the system. Those with a template come first.
fn parse_services(listing: &str) -> Vec<Application> {
    let is_system = |unit: &str| (SYSTEM_UNITS.split(' ')).any(|prefix| unit.starts_with(prefix));
    let mut services: Vec<Application> = (listing.lines())
        .filter_map(|line| line.split_whitespace().next())
        .filter(|unit| unit.ends_with(".service") && !is_system(unit))
        .map(|unit| Application {
            template: find_template_of_unit(unit).map(str::to_owned),
            values: Values::new(),
            unit: Some(unit.to_owned()),
        })
        .collect();
    services.sort_by_key(|one| one.template.is_none());
    services
}

fn find_template_of_unit(unit: &str) -> Option<&'static str> {
    let name = unit.strip_suffix(".service")?.split('@').next()?;
    let is_version = |rest: &str| rest.bytes().all(|byte| b"-.0123456789".contains(&byte));
    (TEMPLATE_UNITS.iter())
        .find(|(prefix, _)| name.strip_prefix(prefix).is_some_and(is_version))
        .map(|&(_, template)| template)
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
        let found: Vec<_> = (parse_services(listing).into_iter())
            .map(|one| format!("{} {}", one.unit.unwrap(), one.template.unwrap_or_default()))
            .collect();
        let expected = [
            "firebird3.0.service firebird",
            "postgresql@15-main.service postgresql",
            "nginx-exporter.service ",
        ];
        assert_eq!(found, expected);
        for (_, template) in TEMPLATE_UNITS {
            cluster_config::templates::find_template(template).unwrap();
        }
    }
}
