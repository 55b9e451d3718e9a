//! Records the faults of auxiliary features, which failover does not depend on.
//!
//! Such a fault never stops the daemon or prevents its start. It is logged once, and shown as a
//! status warning until it ends. Otherwise a mistake would keep the node out of the cluster after
//! its next restart.

use cluster_api::health::{Condition, ConditionCode};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;

/// A part of the daemon that can fail on its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Feature {
    /// The listeners of `[ports] http`.
    Http,
    /// The listeners of `[ports] health`.
    HealthPort,
    /// The listeners of `[ports] console`.
    Console,
    /// The certificates that the cluster issues for the console.
    ConsoleAuthority,
    /// The certificate and key of `[console]`.
    ConsoleCertificate,
    /// The processes that parse TLS and HTTP.
    WebProcess,
    /// The threads that send notifications.
    Notifications,
    /// The tables of `cluster.toml` that were skipped at startup.
    Configuration,
    /// The modules that were skipped at startup.
    Modules,
    /// The thread that compares the files with the running configuration.
    ConfigMonitor,
}

impl Feature {
    /// Returns the code of the feature's warning, and the beginning of its text.
    fn describe_fault(self) -> (ConditionCode, &'static str) {
        use ConditionCode::{
            CertificateUnusable, ConfigInvalid, ConfigNotApplied, ModuleNotLoaded, NotifyFailed,
            PortUnavailable,
        };
        match self {
            Feature::Http => (
                PortUnavailable,
                "the health URL and local metrics are impaired",
            ),
            Feature::HealthPort => (PortUnavailable, "the health port is impaired"),
            Feature::Console => (PortUnavailable, "the web console is impaired"),
            Feature::ConsoleAuthority => (
                CertificateUnusable,
                "the console's certificate authority is impaired",
            ),
            Feature::ConsoleCertificate => {
                (CertificateUnusable, "the files of [console] are not in use")
            }
            Feature::WebProcess => (PortUnavailable, "HTTP requests are not answered"),
            Feature::Notifications => (NotifyFailed, "notifications are not sent"),
            Feature::Configuration => (ConfigInvalid, "part of the configuration is not in use"),
            Feature::Modules => (ModuleNotLoaded, "a service may be down or unprotected"),
            Feature::ConfigMonitor => (ConfigNotApplied, "edits of the files are not detected"),
        }
    }
}

/// The current faults, by feature and instance. An instance is, for example, one of the addresses
/// on which a feature listens. Clones share their state.
#[derive(Clone, Default)]
pub struct AuxiliaryFaults(Arc<Mutex<BTreeMap<(Feature, String), String>>>);

impl AuxiliaryFaults {
    /// Records a fault. Viewers and local users can read `cause`, so it must contain no secrets.
    pub fn report(&self, feature: Feature, instance: &str, cause: impl Display) {
        let (code, summary) = feature.describe_fault();
        let text = format!("{summary}: {cause}");
        let previous = self
            .0
            .lock()
            .insert((feature, instance.to_owned()), text.clone());
        if previous.as_ref() != Some(&text) {
            tracing::warn!(%code, "{text}");
        }
    }

    /// Records that `part` of the configuration was skipped. The problems are omitted, because they
    /// quote values.
    pub fn report_invalid_config(&self, feature: Feature, part: &str) {
        let cause = format!(
            "{part} could not be loaded; see `understudy config check`, then reload the \
             configuration"
        );
        self.report(feature, part, cause);
    }

    /// Records that an instance has no fault.
    pub fn clear(&self, feature: Feature, instance: &str) {
        let previous = self.0.lock().remove(&(feature, instance.to_owned()));
        if let Some(fault) = previous {
            tracing::info!(fault, "the fault has ended");
        }
    }

    /// Records that no instance of `feature` has a fault.
    pub fn clear_all(&self, feature: Feature) {
        self.0.lock().retain(|(other, _), _| *other != feature);
    }

    /// Returns the description of an instance's fault, if it has one.
    pub fn find(&self, feature: Feature, instance: &str) -> Option<String> {
        self.0.lock().get(&(feature, instance.to_owned())).cloned()
    }

    /// Returns one condition for each feature that has a fault on `node`.
    pub fn list_conditions(&self, node: &str) -> Vec<Condition> {
        let faults = self.0.lock();
        let faults = Vec::from_iter(faults.iter().map(|((feature, _), text)| (*feature, text)));
        let to_condition = |group: &[(Feature, &String)]| {
            let (feature, first) = group[0];
            let text = match group.len() - 1 {
                0 => format!("On {node}, {first}."),
                more => format!("On {node}, {first} ({more} more in the daemon's log)."),
            };
            Condition::new(feature.describe_fault().0, "", node, text)
                .with_item(format!("{feature:?}"))
        };
        faults
            .chunk_by(|first, other| first.0 == other.0)
            .map(to_condition)
            .collect()
    }
}
