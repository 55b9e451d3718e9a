//! A module's file as importers fill it in. Its keys are those of docs/configuration.md; what is none is left to the defaults there.

use cluster::config::ModuleKind;
use serde::{Serialize, Serializer};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

#[derive(Debug, Serialize)]
pub(super) struct Draft {
    schema: u32,
    #[serde(serialize_with = "word")]
    pub(super) kind: ModuleKind,
    pub(super) nodes: Vec<String>,
    pub(super) preferred_node: Option<String>,
    pub(super) failback: Option<bool>,
    pub(super) boot: &'static str,
    pub(super) ack: Option<&'static str>,
    pub(super) resync_max_rate: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) replicate: Vec<Replicate>,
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
    /// Needed where the last part of two directories is the same.
    pub(super) name: Option<String>,
    pub(super) directory: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) exclude: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) require: Vec<String>,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct VirtualIp {
    /// With its prefix.
    pub(super) address: String,
    pub(super) interface: Option<String>,
    pub(super) on_loss: Option<&'static str>,
    pub(super) reset_connections: Option<bool>,
}

#[derive(Debug, Serialize)]
pub(super) struct Balance {
    pub(super) protocol: String,
    pub(super) port: u16,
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
            // Never `on`: it would start as soon as the daemons have it, while the old system still serves.
            boot: "last",
            ack: None,
            resync_max_rate: None,
            replicate: Vec::new(),
            virtual_ip: Vec::new(),
            load_balancing: Vec::new(),
            farm: None,
            application: None,
            check: Vec::new(),
            variables: BTreeMap::new(),
        }
    }

    /// A directory; its name is told apart from those that are there.
    pub(super) fn replicate(&mut self, replicate: Replicate) {
        let last = |directory: &str| {
            directory
                .trim_end_matches('/')
                .rsplit('/')
                .next()
                .unwrap_or_default()
                .to_owned()
        };
        let taken = self
            .replicate
            .iter()
            .any(|other| last(&other.directory) == last(&replicate.directory));
        let name = taken.then(|| replicate.directory.trim_matches('/').replace('/', "-"));
        self.replicate.push(Replicate { name, ..replicate });
    }

    /// A check; names are for sentences, and are told apart.
    pub(super) fn check(&mut self, check: Check) {
        let plain: String = check
            .name
            .chars()
            .filter(|c| !c.is_control())
            .take(100)
            .collect();
        let base = if plain.is_empty() {
            check.kind.to_owned()
        } else {
            plain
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

    /// What a failure asks for, in words that this kind of module knows.
    pub(super) fn soften(&mut self) {
        let (mirror, runs) = (self.kind == ModuleKind::Mirror, self.application.is_some());
        for check in &mut self.check {
            check.on_failure = match check.on_failure {
                "failover" if !mirror && runs => "restart",
                "restart" if !runs && mirror => "failover",
                "failover" | "restart" if !runs && !mirror => "wait",
                word => word,
            };
        }
    }

    pub(super) fn text(&self) -> String {
        let text = toml::to_string(self).expect("texts, numbers and lists of them can be written");
        format!(
            "# Made by `understudy import`. README.md in this folder says what is left to do; docs/configuration.md what else can be set.\n{text}"
        )
    }
}

/// A time with its units.
pub(super) fn written(time: Duration) -> String {
    humantime::format_duration(time)
        .to_string()
        .replace(' ', "")
}

/// An address with the length of its prefix.
pub(super) fn with_prefix(address: IpAddr, prefix: u8) -> String {
    format!("{address}/{prefix}")
}

#[expect(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde passes what it writes by reference"
)]
fn word<S: Serializer>(kind: &ModuleKind, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(match kind {
        ModuleKind::Mirror => "mirror",
        ModuleKind::Farm => "farm",
        ModuleKind::Service => "service",
    })
}
