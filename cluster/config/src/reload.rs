//! Classifies configuration changes by when they take effect: immediately, or after an action by
//! the operator.

use super::{Cluster, Module, NodeConfig, ReplicateConfig};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The point at which a change takes effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TakesEffect {
    /// On reload.
    Now,
    /// When the module is stopped and started on all its nodes. For cluster settings, when the
    /// daemons are restarted.
    AfterRestart,
    /// When the engines next start. Restart the secondary's engine, switch over, and then restart
    /// the other one.
    AfterSwap,
}

/// One changed key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyChange {
    /// The dotted key as in the file. For repeated tables it includes the table's name: `check.sql`
    /// is the check named `sql`.
    pub key: String,
    /// Whether the key was added, removed or changed.
    #[serde(rename = "what")]
    pub kind: ChangeKind,
    /// The point at which the change takes effect.
    pub takes_effect: TakesEffect,
    /// True if the key is in `cluster.toml`. If the change needs a restart, it is then the daemon
    /// that must be restarted, not a module.
    pub cluster: bool,
}

/// The kind of change to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ChangeKind {
    /// The key was added.
    Added,
    /// The key was removed.
    Removed,
    /// The key has a different value.
    Changed,
}

impl fmt::Display for KeyChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            ChangeKind::Added => "added",
            ChangeKind::Removed => "removed",
            ChangeKind::Changed => "changed",
        };
        let when = match (self.takes_effect, self.cluster) {
            (TakesEffect::Now, _) => "takes effect now",
            (TakesEffect::AfterRestart, false) => {
                "takes effect when the module is stopped on all its nodes and started again"
            }
            (TakesEffect::AfterRestart, true) => {
                "takes effect when the daemons are restarted, which does not affect running \
                 modules"
            }
            (TakesEffect::AfterSwap, _) => "takes effect when the module next starts on this node",
        };
        write!(f, "{}: {kind}, {when}", self.key)
    }
}

/// Collects the changes in one file.
struct KeyChanges {
    cluster: bool,
    changes: Vec<KeyChange>,
}

impl KeyChanges {
    fn push(&mut self, key: impl Into<String>, kind: ChangeKind, takes_effect: TakesEffect) {
        self.changes.push(KeyChange {
            key: key.into(),
            kind,
            takes_effect,
            cluster: self.cluster,
        });
    }

    /// Compares a value that is always present.
    fn compare_value<T: PartialEq>(
        &mut self,
        key: impl Into<String>,
        old: &T,
        new: &T,
        effect: TakesEffect,
    ) {
        if old != new {
            self.push(key, ChangeKind::Changed, effect);
        }
    }

    /// Compares an optional value.
    fn compare_optional<T: PartialEq>(
        &mut self,
        key: &str,
        old: &Option<T>,
        new: &Option<T>,
        effect: TakesEffect,
    ) {
        match (old, new) {
            (None, Some(_)) => self.push(key, ChangeKind::Added, effect),
            (Some(_), None) => self.push(key, ChangeKind::Removed, effect),
            _ => self.compare_value(key, old, new, effect),
        }
    }

    /// Compares lists of named tables. A change of position alone is ignored.
    fn compare_named_tables<T: PartialEq>(
        &mut self,
        key: &str,
        old: &[T],
        new: &[T],
        name: impl Fn(&T) -> String,
        effect: TakesEffect,
    ) {
        for before in old {
            match new.iter().find(|after| name(after) == name(before)) {
                None => self.push(
                    format!("{key}.{}", name(before)),
                    ChangeKind::Removed,
                    effect,
                ),
                Some(after) => {
                    self.compare_value(format!("{key}.{}", name(before)), before, after, effect)
                }
            }
        }
        for after in new
            .iter()
            .filter(|after| !old.iter().any(|before| name(before) == name(after)))
        {
            self.push(format!("{key}.{}", name(after)), ChangeKind::Added, effect);
        }
    }
}

/// Returns the differences between two versions of a module, and when each takes effect. Scripts
/// are not compared, because they are read each time they run.
pub fn list_module_changes(old: &Module, new: &Module) -> Vec<KeyChange> {
    use TakesEffect::{AfterRestart, AfterSwap, Now};
    let mut changes = KeyChanges {
        cluster: false,
        changes: Vec::new(),
    };
    changes.compare_value("kind", &old.kind, &new.kind, AfterRestart);
    changes.compare_value("nodes", &old.nodes, &new.nodes, AfterRestart);
    changes.compare_optional("preferred_node", &old.preferred, &new.preferred, Now);
    changes.compare_value("failback", &old.failback, &new.failback, Now);
    changes.compare_value("boot", &old.boot, &new.boot, Now);
    changes.compare_value("depends_on", &old.depends_on, &new.depends_on, Now);
    changes.compare_value("ack", &old.ack, &new.ack, AfterSwap);
    changes.compare_optional(
        "resync_max_rate",
        &old.resync_max_rate,
        &new.resync_max_rate,
        AfterSwap,
    );
    changes.compare_optional(
        "keep_budget",
        &old.snapshot_budget,
        &new.snapshot_budget,
        AfterSwap,
    );
    changes.compare_value("low_latency", &old.low_latency, &new.low_latency, AfterSwap);
    changes.compare_value("transport", &old.transport, &new.transport, AfterSwap);
    changes.compare_value("idmap", &old.idmap, &new.idmap, AfterSwap);
    changes.compare_value(
        "start_after_power_cut",
        &old.start_after_power_cut,
        &new.start_after_power_cut,
        Now,
    );
    compare_replicate_tables(&mut changes, old, new);
    changes.compare_named_tables(
        "virtual_ip",
        &old.virtual_ips,
        &new.virtual_ips,
        |ip| ip.address.to_string(),
        AfterRestart,
    );
    compare_application(&mut changes, old, new);
    changes.compare_optional("alike", &old.drift_check, &new.drift_check, Now);
    changes.compare_named_tables(
        "check",
        &old.checks,
        &new.checks,
        |check| check.name.clone(),
        Now,
    );
    for key in old.variables.keys().chain(
        new.variables
            .keys()
            .filter(|key| !old.variables.contains_key(*key)),
    ) {
        // Scripts get the new values on their next run, but a running application keeps the old
        // ones.
        let (before, after) = (
            old.variables.get(key).cloned(),
            new.variables.get(key).cloned(),
        );
        changes.compare_optional(&format!("variables.{key}"), &before, &after, AfterRestart);
    }
    if let (Some(before), Some(after)) = (&old.farm, &new.farm) {
        changes.compare_value("load_balancing", &before.balance, &after.balance, Now);
        changes.compare_value("farm.weights", &before.weights, &after.weights, Now);
        changes.compare_optional(
            "farm.priorities",
            &before.priorities,
            &after.priorities,
            Now,
        );
        changes.compare_value(
            "farm.lost_after",
            &before.lost_after,
            &after.lost_after,
            Now,
        );
        changes.compare_value(
            "farm.drain_timeout",
            &before.drain_timeout,
            &after.drain_timeout,
            Now,
        );
    }
    changes.changes
}

/// Returns `old` with those changes of `new` that a running farm can apply: its rules, weights,
/// priorities and drain timeout. Returns `None` if there is no such change, or if the nodes or
/// virtual IPs to which they refer have changed too.
pub fn apply_live_farm_changes(old: &Module, new: &Module) -> Option<Module> {
    let (before, mut farm) = (old.farm.as_ref()?, new.farm.clone()?);
    farm.lost_after = before.lost_after;
    if farm == *before || old.nodes != new.nodes || old.virtual_ips != new.virtual_ips {
        return None;
    }
    let mut module = Module {
        farm: Some(farm),
        ..old.clone()
    };
    // The digest states which files are in effect, so it changes only if all of them are.
    if list_module_changes(&module, new).is_empty() {
        module.digest.clone_from(&new.digest);
    }
    Some(module)
}

/// Returns `old` with the `size` and `copy_from` that its volumes have in `new`, and a message for
/// each changed volume. These keys apply only when an image is created, so they need no restart.
pub fn adopt_volume_creation_keys(old: &Module, new: &Module) -> (Module, Vec<String>) {
    let (mut module, mut messages) = (old.clone(), Vec::new());
    for ReplicateConfig { name, volume, .. } in &mut module.replicate {
        let other = new.replicate.iter().find(|other| other.name == *name);
        if let (Some(before), Some(after)) = (volume, other.and_then(|one| one.volume.as_ref()))
            && (before.size, &before.copy_from) != (after.size, &after.copy_from)
        {
            (before.size, before.copy_from) = (after.size, after.copy_from.clone());
            messages.push(format!(
                "volume.{name}: `size` and `copy_from` apply only when the image is created; an \
                 existing volume grows with `understudy volume grow`, and never shrinks"
            ));
        }
    }
    (module, messages)
}

fn compare_replicate_tables(changes: &mut KeyChanges, old: &Module, new: &Module) {
    let ([before], [after]) = (old.replicate.as_slice(), new.replicate.as_slice()) else {
        return compare_directories(changes, old, new);
    };
    if before.volume.is_some() || after.volume.is_some() {
        return compare_directories(changes, old, new);
    }
    changes.compare_value(
        "replicate.name",
        &before.name,
        &after.name,
        TakesEffect::Now,
    );
    // A different directory is a different replica, to which the previous history does not apply.
    changes.compare_value(
        "replicate.directory",
        &before.directory,
        &after.directory,
        TakesEffect::AfterRestart,
    );
    // The replication engines on both nodes must use the same exclude patterns.
    changes.compare_value(
        "replicate.exclude",
        &before.exclude,
        &after.exclude,
        TakesEffect::AfterRestart,
    );
    changes.compare_value(
        "replicate.require",
        &before.require,
        &after.require,
        TakesEffect::Now,
    );
}

/// Compares the directories of a module that has several. The engine receives the list when it
/// starts, so a change of name or order requires a restart.
fn compare_directories(changes: &mut KeyChanges, old: &Module, new: &Module) {
    for table in ["replicate", "volume"] {
        let [before, after] = [old, new].map(|module| {
            let all = module.replicate.iter();
            all.filter(|one| one.table_name() == table)
                .collect::<Vec<_>>()
        });
        let name = |one: &&ReplicateConfig| one.name.clone();
        changes.compare_named_tables(table, &before, &after, name, TakesEffect::AfterRestart);
    }
    let common_names = |ours: &Module, theirs: &Module| -> Vec<String> {
        let common = ours
            .replicate
            .iter()
            .filter(|one| theirs.replicate.iter().any(|other| other.name == one.name));
        common.map(|one| one.name.clone()).collect()
    };
    if common_names(old, new) != common_names(new, old) {
        changes.push(
            "replicate (order)",
            ChangeKind::Changed,
            TakesEffect::AfterRestart,
        );
    }
}

fn compare_application(changes: &mut KeyChanges, old: &Module, new: &Module) {
    let (Some(before), Some(after)) = (&old.application, &new.application) else {
        return changes.compare_optional(
            "application",
            &old.application,
            &new.application,
            TakesEffect::AfterRestart,
        );
    };
    changes.compare_value(
        "application",
        &before.launch,
        &after.launch,
        TakesEffect::AfterRestart,
    );
    changes.compare_optional(
        "application.probe",
        &before.probe,
        &after.probe,
        TakesEffect::AfterRestart,
    );
    changes.compare_value(
        "application.start_timeout",
        &before.start_timeout,
        &after.start_timeout,
        TakesEffect::Now,
    );
    changes.compare_value(
        "application.stop_timeout",
        &before.stop_timeout,
        &after.stop_timeout,
        TakesEffect::Now,
    );
    changes.compare_value(
        "application.max_restarts",
        &before.max_restarts,
        &after.max_restarts,
        TakesEffect::Now,
    );
    changes.compare_value(
        "application.restart_window",
        &before.restart_window,
        &after.restart_window,
        TakesEffect::Now,
    );
}

/// Returns the differences between two versions of the cluster configuration, and when each takes
/// effect.
pub fn list_cluster_changes(old: &Cluster, new: &Cluster) -> Vec<KeyChange> {
    use TakesEffect::{AfterRestart, Now};
    let mut changes = KeyChanges {
        cluster: true,
        changes: Vec::new(),
    };
    changes.compare_value("name", &old.name, &new.name, AfterRestart);
    changes.compare_value("key_file", &old.key_file, &new.key_file, AfterRestart);
    // All nodes must use the same failure detection timings, so they change for all daemons
    // together, not one by one.
    changes.compare_value("profile", &old.profile, &new.profile, AfterRestart);
    let order = |cluster: &Cluster| {
        cluster
            .nodes
            .iter()
            .map(|node| node.name.clone())
            .collect::<Vec<_>>()
    };
    if order(old) != order(new) {
        // Nodes refer to each other in their stored state by position in this list, so a new order
        // requires a restart.
        changes.push("node", ChangeKind::Changed, AfterRestart);
    }
    // Ignore the serial numbers, which `understudy node replace` increases, because they need no
    // restart: the other nodes apply a new number immediately, and the replacement server reads it
    // when its daemon starts.
    let without_serials = |nodes: &[NodeConfig]| {
        nodes
            .iter()
            .map(|node| NodeConfig {
                serial: 0,
                ..node.clone()
            })
            .collect::<Vec<_>>()
    };
    changes.compare_named_tables(
        "node",
        &without_serials(&old.nodes),
        &without_serials(&new.nodes),
        |node| node.name.clone(),
        AfterRestart,
    );
    for (before, after) in old
        .nodes
        .iter()
        .zip(&new.nodes)
        .filter(|(before, after)| before.name == after.name)
    {
        changes.compare_value(
            format!("node.{}.serial", before.name),
            &before.serial,
            &after.serial,
            Now,
        );
    }
    changes.compare_optional("quorum", &old.quorum, &new.quorum, AfterRestart);
    changes.compare_value("ports", &old.ports, &new.ports, AfterRestart);
    changes.compare_optional("http", &old.http.tls, &new.http.tls, AfterRestart);
    changes.compare_optional("console", &old.console, &new.console, AfterRestart);
    changes.compare_optional("fence", &old.fence, &new.fence, AfterRestart);
    changes.compare_optional(
        "notify.command",
        &old.notify.command,
        &new.notify.command,
        Now,
    );
    changes.compare_optional(
        "notify.webhook",
        &old.notify.webhook,
        &new.notify.webhook,
        Now,
    );
    changes.compare_optional(
        "notify.webhook_body",
        &old.notify.webhook_body,
        &new.notify.webhook_body,
        Now,
    );
    changes.compare_optional("notify.mail", &old.notify.mail, &new.notify.mail, Now);
    changes.changes
}

#[cfg(test)]
#[path = "tests/reload.rs"]
mod tests;
