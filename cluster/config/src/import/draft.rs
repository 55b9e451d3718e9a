//! The `module.toml` that importers fill in. The keys are those of docs/configuration.md, and a
//! field that is `None` keeps its default.

use crate::ModuleKind;
use fsrepl_types::report::is_unprintable;
use serde::{Serialize, Serializer};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;
use vip::farm::PortRange;

#[derive(Debug, Serialize)]
pub(super) struct Draft {
    schema: u32,
    #[serde(serialize_with = "serialize_module_kind")]
    pub(super) kind: ModuleKind,
    pub(super) nodes: Vec<String>,
    pub(super) preferred_node: Option<String>,
    pub(super) failback: Option<bool>,
    pub(super) boot: &'static str,
    pub(super) ack: Option<&'static str>,
    pub(super) resync_max_rate: Option<String>,
    recovery_points: Option<&'static str>,
    /// An empty list declares a mirror without data.
    pub(super) replicate: Option<Vec<Replicate>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) virtual_ip: Vec<VirtualIp>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) load_balancing: Vec<Balance>,
    pub(super) farm: Option<Farm>,
    pub(super) application: Option<Application>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) check: Vec<Check>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) variables: BTreeMap<String, String>,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct Replicate {
    /// The directory's name in the module. Required if two directories have the same last path
    /// component.
    pub(super) name: Option<String>,
    pub(super) directory: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) exclude: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) require: Vec<String>,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct VirtualIp {
    /// The address with its prefix length.
    pub(super) address: String,
    pub(super) interface: Option<String>,
    pub(super) label: Option<String>,
    pub(super) on_loss: Option<&'static str>,
    pub(super) reset_connections: Option<bool>,
}

#[derive(Debug, Serialize)]
pub(super) struct Balance {
    pub(super) protocol: String,
    #[serde(serialize_with = "serialize_port_range")]
    pub(super) port: PortRange,
    pub(super) affinity: &'static str,
}

#[derive(Debug, Serialize)]
pub(super) struct Farm {
    pub(super) weights: BTreeMap<String, u32>,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct Application {
    pub(super) start: &'static str,
    pub(super) stop: &'static str,
    pub(super) start_timeout: Option<String>,
    pub(super) stop_timeout: Option<String>,
    pub(super) max_restarts: Option<u32>,
    pub(super) restart_window: Option<String>,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct Check {
    pub(super) name: String,
    pub(super) kind: &'static str,
    pub(super) address: Option<String>,
    pub(super) interface: Option<String>,
    pub(super) process: Option<String>,
    pub(super) count: Option<u32>,
    pub(super) unit: Option<String>,
    pub(super) script: Option<String>,
    pub(super) interval: Option<String>,
    pub(super) timeout: Option<String>,
    pub(super) rise: Option<u32>,
    pub(super) fall: Option<u32>,
    pub(super) grace: Option<String>,
    pub(super) on_failure: &'static str,
}

impl Draft {
    pub(super) fn new(kind: ModuleKind, nodes: Vec<String>) -> Draft {
        Draft {
            schema: 1,
            kind,
            nodes,
            preferred_node: None,
            failback: None,
            // `last` restores the module's previous state at boot. With `boot = "on"`, the module
            // would start as soon as the daemons load it, while the system that it replaces is
            // still serving.
            boot: "last",
            ack: None,
            resync_max_rate: None,
            recovery_points: None,
            replicate: None,
            virtual_ip: Vec::new(),
            load_balancing: Vec::new(),
            farm: None,
            application: None,
            check: Vec::new(),
            variables: BTreeMap::new(),
        }
    }

    /// Adds a directory, with an explicit name if its default name is already taken.
    pub(super) fn add_directory(&mut self, replicate: Replicate) {
        let last_component = |directory: &str| {
            directory
                .trim_end_matches('/')
                .rsplit('/')
                .next()
                .unwrap_or_default()
                .to_owned()
        };
        let tables = self.replicate.get_or_insert_default();
        let taken = tables
            .iter()
            .any(|other| last_component(&other.directory) == last_component(&replicate.directory));
        let name = taken.then(|| replicate.directory.trim_matches('/').replace('/', "-"));
        tables.push(Replicate { name, ..replicate });
        self.recovery_points = Some("events");
    }

    /// Declares that the mirror has no data, and returns a note for the operator.
    pub(super) fn declare_dataless(&mut self) -> &'static str {
        (self.replicate, self.ack) = (Some(Vec::new()), None);
        "the module replicates no data (`replicate = []`). If the application writes files that \
         must survive a failover, remove the module and import it again with `--directory DIR`"
    }

    /// Adds a check. Its name appears in messages, so it is sanitised and made unique.
    pub(super) fn add_check(&mut self, check: Check) {
        let sanitized: String = check
            .name
            .chars()
            .filter(|c| !is_unprintable(*c))
            .take(100)
            .collect();
        let base = if sanitized.is_empty() {
            check.kind.to_owned()
        } else {
            sanitized
        };
        let mut name = base.clone();
        for number in 2.. {
            if self.check.iter().all(|other| other.name != name) {
                break;
            }
            name = format!("{base} {number}");
        }
        self.check.push(Check { name, ..check });
    }

    /// Replaces each check's `on_failure` action with one that is valid for this kind of module.
    pub(super) fn replace_unsupported_on_failure_actions(&mut self) {
        let (mirror, has_application) =
            (self.kind == ModuleKind::Mirror, self.application.is_some());
        for check in &mut self.check {
            check.on_failure = match check.on_failure {
                "failover" if !mirror && has_application => "restart",
                "restart" if !has_application && mirror => "failover",
                "failover" | "restart" if !has_application && !mirror => "wait",
                action => action,
            };
        }
    }

    pub(super) fn to_toml(&self) -> String {
        let text = toml::to_string(self).expect("the module should be serialisable as TOML");
        format!(
            "# Generated by `understudy import`. See README.md in this directory for the \
             remaining steps, and docs/configuration.md for all settings.\n\
             {text}"
        )
    }
}

/// Formats a duration with units and without spaces.
pub(super) fn format_duration(time: Duration) -> String {
    humantime::format_duration(time)
        .to_string()
        .replace(' ', "")
}

/// Formats an address in CIDR notation.
pub(super) fn format_cidr(address: IpAddr, prefix: u8) -> String {
    format!("{address}/{prefix}")
}

#[expect(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde passes the value by reference"
)]
fn serialize_module_kind<S: Serializer>(
    kind: &ModuleKind,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(match kind {
        ModuleKind::Mirror => "mirror",
        ModuleKind::Farm => "farm",
        ModuleKind::Service => "service",
    })
}

fn serialize_port_range<S: Serializer>(
    ports: &PortRange,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    if ports.is_single() {
        serializer.serialize_u16(ports.first())
    } else if *ports == PortRange::ALL {
        serializer.serialize_str("all")
    } else {
        serializer.serialize_str(&ports.to_string())
    }
}
