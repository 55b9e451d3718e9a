//! Compares two configurations, and classifies each changed key by the action that activates it.
//!
//! Every structure is destructured without `..`, so a new field does not compile until it has been
//! classified here.

use super::{
    Application, Cluster, Farm, Module, ModuleKind, NodeConfig, Notify, Ports, ReplicateConfig,
    VirtualIp,
};
use Activation::{
    ClusterRestart, DaemonRestart, ModuleRestart, Reload, Switchover, Unsupported, WhileStopped,
};
use cluster_core::NodeId;
use cluster_core::heartbeat::Profile;
use fsrepl_types::volume::VolumeOptions;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use strum::{Display, EnumString, IntoStaticStr};

/// The least disruptive action that puts a change into effect. Later variants disrupt more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, EnumString, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Activation {
    /// The daemon rereads its files.
    Reload,
    /// The daemon restarts, while engines and applications keep running.
    DaemonRestart,
    /// The module restarts on one node after the other. For a mirror, this costs one switchover.
    Switchover,
    /// The module stops on all its nodes at the same time, because they must agree on the value.
    ModuleRestart,
    /// All modules stop, because nodes with different values cannot communicate.
    ClusterRestart,
    /// The operator must stop the module first, because the change affects which data it uses.
    WhileStopped,
    /// A module that the daemon does not know is running, and cannot be stopped without its files.
    RestoreModule,
    /// The change cannot be made safely in an existing cluster.
    Unsupported,
}

impl Activation {
    /// Returns the instruction for the operator.
    pub fn next_step(self) -> &'static str {
        match self {
            Reload | DaemonRestart => "run `understudy config apply`, which causes no interruption",
            Switchover | ModuleRestart | ClusterRestart => {
                "run `understudy config apply`, which restarts what is affected"
            }
            WhileStopped => "stop the module on all nodes, and run `understudy config apply`",
            Activation::RestoreModule => {
                "restore the module's files on that node, run `understudy reload`, and stop the \
                 module before you remove it"
            }
            Unsupported => {
                "undo the edit, because nodes cannot be renamed or reordered; to remove one, run \
                 `understudy node remove`; if you have edited nothing, run `understudy config \
                 apply` on the node that invited the newest one"
            }
        }
    }
}

/// The coordination between nodes that a change needs. Later variants need more.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, EnumString, IntoStaticStr,
)]
#[strum(serialize_all = "snake_case")]
pub enum Coordination {
    /// Each node can adopt the change at any time.
    #[default]
    Independent,
    /// Nodes with different values may be unable to reach each other.
    Connections,
    /// Nodes with different values could both become primary.
    Arbitration,
}

/// The beginning of every [`KeyChange::key`] that concerns a virtual IP.
pub const VIRTUAL_IP_KEY_PREFIX: &str = "virtual_ip.";

/// One changed key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyChange {
    /// The dotted key as in the file. For repeated tables it includes the table's name: `check.sql`
    /// is the check named `sql`.
    pub key: String,
    /// Whether the key was added, removed or changed.
    pub kind: ChangeKind,
    /// The action that puts the change into effect.
    pub activation: Activation,
    /// The coordination between nodes that the change needs.
    pub coordination: Coordination,
}

/// The kind of change to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display, EnumString, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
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
        write!(f, "{}: {}", self.key, self.kind)
    }
}

/// Collects changed keys. It never stores a value, because values may be secret.
#[derive(Default)]
pub struct KeyChanges {
    /// The value of [`KeyChange::coordination`] for the changes that are added next.
    pub coordination: Coordination,
    /// The changes so far.
    pub changes: Vec<KeyChange>,
}

impl KeyChanges {
    /// Adds a change.
    pub fn push(&mut self, key: &str, kind: ChangeKind, activation: Activation) {
        self.changes.push(KeyChange {
            key: key.into(),
            kind,
            activation,
            coordination: self.coordination,
        });
    }

    /// Compares a value that is always present.
    pub fn compare<T: PartialEq>(&mut self, key: &str, old: &T, new: &T, activation: Activation) {
        if old != new {
            self.push(key, ChangeKind::Changed, activation);
        }
    }

    /// Compares an optional value.
    pub fn compare_optional<T: PartialEq>(
        &mut self,
        key: &str,
        old: &Option<T>,
        new: &Option<T>,
        activation: Activation,
    ) {
        match (old, new) {
            (None, Some(_)) => self.push(key, ChangeKind::Added, activation),
            (Some(_), None) => self.push(key, ChangeKind::Removed, activation),
            _ => self.compare(key, old, new, activation),
        }
    }
}

/// Pairs the tables that have the same key. A table that exists on only one side is paired with
/// `None`.
fn pair_tables<'a, T>(
    old: &'a [T],
    new: &'a [T],
    key: impl Fn(&T) -> String,
) -> Vec<(String, Option<&'a T>, Option<&'a T>)> {
    let find = |tables: &'a [T], name: &str| tables.iter().find(|table| key(table) == name);
    let keys: BTreeSet<String> = old.iter().chain(new).map(&key).collect();
    keys.into_iter()
        .map(|name| {
            let (before, after) = (find(old, &name), find(new, &name));
            (name, before, after)
        })
        .collect()
}

/// Returns the differences between two versions of a module. Scripts are not compared, because they
/// are read each time they run.
pub fn list_module_changes(old: &Module, new: &Module) -> Vec<KeyChange> {
    let Module {
        name: _,
        dir: _,
        mistakes: _,
        digest: _,
        template,
        kind,
        nodes,
        preferred,
        failback,
        boot,
        depends_on,
        ack,
        replicate,
        is_dataless,
        resync_max_rate,
        verify_interval,
        space_warning,
        inode_warning,
        local_paths,
        jobs,
        hostname,
        owners,
        snapshot_budget,
        low_latency,
        keep_throttling,
        recovery_points,
        transport,
        idmap,
        start_after_power_cut,
        virtual_ips,
        application,
        checks,
        audit,
        backup,
        variables,
        farm,
    } = old;
    let mut found = KeyChanges::default();
    found.compare("kind", kind, &new.kind, WhileStopped);
    let membership = match kind {
        ModuleKind::Mirror => WhileStopped,
        ModuleKind::Farm => Reload,
        ModuleKind::Service => ModuleRestart,
    };
    found.compare("nodes", nodes, &new.nodes, membership);

    // Only the module's thread uses these keys.
    found.compare_optional("preferred_node", preferred, &new.preferred, DaemonRestart);
    found.compare("failback", failback, &new.failback, DaemonRestart);
    found.compare("boot", boot, &new.boot, DaemonRestart);
    found.compare("depends_on", depends_on, &new.depends_on, DaemonRestart);
    found.compare(
        "start_after_power_cut",
        start_after_power_cut,
        &new.start_after_power_cut,
        DaemonRestart,
    );
    found.compare(
        "verify_interval",
        verify_interval,
        &new.verify_interval,
        DaemonRestart,
    );
    found.compare_optional(
        "space_warning",
        space_warning,
        &new.space_warning,
        DaemonRestart,
    );
    found.compare_optional(
        "inode_warning",
        inode_warning,
        &new.inode_warning,
        DaemonRestart,
    );
    found.compare("local_paths", local_paths, &new.local_paths, DaemonRestart);
    found.compare("jobs", jobs, &new.jobs, DaemonRestart);
    found.compare("owners", owners, &new.owners, DaemonRestart);
    found.compare_optional("audit", audit, &new.audit, DaemonRestart);
    found.compare_optional("backup", backup, &new.backup, DaemonRestart);
    let check_key = |check: &super::Check| format!("check.{}", check.name);
    for (key, before, after) in pair_tables(checks, &new.checks, check_key) {
        found.compare_optional(&key, &before, &after, DaemonRestart);
    }

    // A restarted daemon passes this key to the running engine.
    found.compare_optional(
        "resync_max_rate",
        resync_max_rate,
        &new.resync_max_rate,
        DaemonRestart,
    );

    // An engine reads these keys when it starts.
    found.compare("ack", ack, &new.ack, Switchover);
    found.compare_optional(
        "snapshot_budget",
        snapshot_budget,
        &new.snapshot_budget,
        Switchover,
    );
    found.compare("low_latency", low_latency, &new.low_latency, Switchover);
    found.compare(
        "keep_throttling",
        keep_throttling,
        &new.keep_throttling,
        Switchover,
    );
    found.compare(
        "recovery_points",
        recovery_points,
        &new.recovery_points,
        Switchover,
    );
    found.compare("transport", transport, &new.transport, Switchover);
    found.compare("idmap", idmap, &new.idmap, Switchover);

    // The two forms share no directory, and therefore no generations.
    found.compare("replicate", is_dataless, &new.is_dataless, WhileStopped);
    if *is_dataless == new.is_dataless {
        compare_directories(&mut found, replicate, &new.replicate);
    }
    compare_virtual_ips(&mut found, *kind, virtual_ips, &new.virtual_ips);
    found.compare_optional("template", template, &new.template, Switchover);
    found.compare_optional("hostname", hostname, &new.hostname, Switchover);
    match (application, &new.application) {
        (Some(before), Some(after)) => compare_applications(&mut found, before, after),
        (before, after) => found.compare_optional("application", before, after, Switchover),
    }
    // Scripts get new values on their next run, but a running application keeps the old ones.
    let names: BTreeSet<&String> = variables.keys().chain(new.variables.keys()).collect();
    for name in names {
        let (before, after) = (variables.get(name), new.variables.get(name));
        found.compare_optional(&format!("variables.{name}"), &before, &after, Switchover);
    }
    if let (Some(before), Some(after)) = (farm, &new.farm) {
        compare_farms(&mut found, (before, nodes), (after, &new.nodes));
    }
    found.changes
}

/// Compares the directories and volumes. Both engines need the same list in the same order.
fn compare_directories(found: &mut KeyChanges, old: &[ReplicateConfig], new: &[ReplicateConfig]) {
    let table_key = |table: &ReplicateConfig| format!("{}.{}", table.table_name(), table.name);
    // A path that takes the place of another must hold its data before the module starts.
    let has_other_path = |ours: &[ReplicateConfig], theirs: &[ReplicateConfig]| {
        ours.iter().any(|table| {
            theirs
                .iter()
                .all(|other| other.directory != table.directory)
        })
    };
    // A volume receives the data of its source at that start.
    let is_copied = |table: &ReplicateConfig| {
        let mut volumes = new.iter().flat_map(|other| &other.volume);
        volumes.any(|volume| volume.copy_from.as_ref() == Some(&table.directory))
    };
    let uncopied = Vec::from_iter(old.iter().filter(|table| !is_copied(table)).cloned());
    let activation = match has_other_path(&uncopied, new) && has_other_path(new, old) {
        true => WhileStopped,
        false => ModuleRestart,
    };
    for (key, before, after) in pair_tables(old, new, table_key) {
        let (Some(before), Some(after)) = (before, after) else {
            found.compare_optional(&key, &before, &after, activation);
            continue;
        };
        let ReplicateConfig {
            name: _,
            directory,
            exclude,
            require,
            volume,
        } = before;
        let at = |name: &str| format!("{key}.{name}");
        found.compare(&at("directory"), directory, &after.directory, WhileStopped);
        found.compare(&at("exclude"), exclude, &after.exclude, ModuleRestart);
        found.compare(&at("require"), require, &after.require, DaemonRestart);
        let (Some(volume), Some(after)) = (volume, &after.volume) else {
            continue;
        };
        let VolumeOptions {
            size,
            filesystem,
            mount,
            mount_options,
            thin,
            copy_from,
        } = volume;
        // These two keys apply only when the image is created.
        found.compare(&at("size"), size, &after.size, Reload);
        found.compare_optional(&at("copy_from"), copy_from, &after.copy_from, Reload);
        found.compare_optional(
            &at("filesystem"),
            filesystem,
            &after.filesystem,
            WhileStopped,
        );
        found.compare_optional(&at("mount"), mount, &after.mount, ModuleRestart);
        found.compare(
            &at("mount_options"),
            mount_options,
            &after.mount_options,
            ModuleRestart,
        );
        found.compare(&at("thin"), thin, &after.thin, ModuleRestart);
    }
    let list_common_keys = |ours: &[ReplicateConfig], theirs: &[ReplicateConfig]| -> Vec<String> {
        let is_common = |key: &String| theirs.iter().any(|other| table_key(other) == *key);
        ours.iter().map(table_key).filter(is_common).collect()
    };
    found.compare(
        "replicate (order)",
        &list_common_keys(old, new),
        &list_common_keys(new, old),
        ModuleRestart,
    );
}

fn compare_virtual_ips(
    found: &mut KeyChanges,
    kind: ModuleKind,
    old: &[VirtualIp],
    new: &[VirtualIp],
) {
    // Farm servers with different addresses cannot share traffic.
    let at_least = match kind {
        ModuleKind::Mirror => DaemonRestart,
        ModuleKind::Farm | ModuleKind::Service => ModuleRestart,
    };
    // An address is released with the settings with which it was acquired.
    let reacquire = at_least.max(Switchover);
    // An application may listen only on the address that it found when it started. After a
    // replacement, it would then have no address at all.
    let has_address_missing_from = |first: &[VirtualIp], other: &[VirtualIp]| {
        first
            .iter()
            .any(|ip| other.iter().all(|known| known.address != ip.address))
    };
    let is_replaced = has_address_missing_from(old, new) && has_address_missing_from(new, old);
    for (key, before, after) in pair_tables(old, new, |ip| {
        format!("{VIRTUAL_IP_KEY_PREFIX}{}", ip.address)
    }) {
        let (Some(before), Some(after)) = (before, after) else {
            let is_scripted = before.or(after).is_some_and(|ip| ip.script.is_some());
            let activation = if is_scripted || is_replaced {
                reacquire
            } else {
                at_least
            };
            found.compare_optional(&key, &before, &after, activation);
            continue;
        };
        let VirtualIp {
            address: _,
            name,
            prefix,
            interface,
            label,
            on_loss,
            reset_connections,
            script,
        } = before;
        let at = |name: &str| format!("{key}.{name}");
        found.compare(&at("name"), name, &after.name, at_least);
        found.compare(&at("on_loss"), on_loss, &after.on_loss, at_least);
        found.compare(
            &at("reset_connections"),
            reset_connections,
            &after.reset_connections,
            at_least,
        );
        found.compare(&at("address"), prefix, &after.prefix, reacquire);
        found.compare_optional(&at("interface"), interface, &after.interface, reacquire);
        found.compare_optional(&at("label"), label, &after.label, reacquire);
        found.compare_optional(&at("script"), script, &after.script, reacquire);
    }
}

fn compare_applications(found: &mut KeyChanges, old: &Application, new: &Application) {
    let Application {
        launch,
        probe,
        start_timeout,
        stop_timeout,
        max_restarts,
        restart_window,
    } = old;
    found.compare("application", launch, &new.launch, Switchover);
    found.compare_optional("application.probe", probe, &new.probe, DaemonRestart);
    found.compare(
        "application.max_restarts",
        max_restarts,
        &new.max_restarts,
        DaemonRestart,
    );
    for (name, before, after) in [
        ("start_timeout", start_timeout, &new.start_timeout),
        ("stop_timeout", stop_timeout, &new.stop_timeout),
        ("restart_window", restart_window, &new.restart_window),
    ] {
        found.compare(&format!("application.{name}"), before, after, DaemonRestart);
    }
}

/// Compares two farms, each with its nodes. Weights and priorities are compared only for the nodes
/// that both have.
fn compare_farms(
    found: &mut KeyChanges,
    (old, old_nodes): (&Farm, &[NodeId]),
    (new, new_nodes): (&Farm, &[NodeId]),
) {
    let select_common = |nodes: &[NodeId], values: &[u32]| -> BTreeMap<NodeId, u32> {
        let pairs = nodes.iter().copied().zip(values.iter().copied());
        pairs
            .filter(|(id, _)| old_nodes.contains(id) && new_nodes.contains(id))
            .collect()
    };
    let Farm {
        balance,
        weights,
        priorities,
        lost_after,
        drain_timeout,
    } = old;
    found.compare("load_balancing", balance, &new.balance, Reload);
    found.compare(
        "farm.weights",
        &select_common(old_nodes, weights),
        &select_common(new_nodes, &new.weights),
        Reload,
    );
    found.compare_optional(
        "farm.priorities",
        &priorities.as_ref().map(|all| select_common(old_nodes, all)),
        &new.priorities
            .as_ref()
            .map(|all| select_common(new_nodes, all)),
        Reload,
    );
    found.compare(
        "farm.drain_timeout",
        drain_timeout,
        &new.drain_timeout,
        Reload,
    );
    found.compare("farm.lost_after", lost_after, &new.lost_after, Switchover);
}

/// Returns the differences between two versions of `cluster.toml`. The content of key files is not
/// compared.
pub fn list_cluster_changes(old: &Cluster, new: &Cluster) -> Vec<KeyChange> {
    let Cluster {
        digest: _,
        mistakes: _,
        name,
        key_file,
        profile,
        nodes,
        removed_nodes: _,
        quorum,
        ports,
        console: console_certificate,
        fence,
        notify,
    } = old;
    let Ports {
        heartbeat,
        control,
        http,
        health,
        console,
    } = ports;
    let Notify {
        command,
        webhook,
        webhook_body,
        mail,
    } = notify;
    let mut found = KeyChanges::default();
    found.compare_optional("notify.command", command, &new.notify.command, Reload);
    found.compare_optional("notify.webhook", webhook, &new.notify.webhook, Reload);
    found.compare_optional(
        "notify.webhook_body",
        webhook_body,
        &new.notify.webhook_body,
        Reload,
    );
    found.compare_optional("notify.mail", mail, &new.notify.mail, Reload);
    found.compare("ports.http", http, &new.ports.http, DaemonRestart);
    found.compare("ports.health", health, &new.ports.health, DaemonRestart);
    found.compare("ports.console", console, &new.ports.console, DaemonRestart);
    found.compare_optional("console", console_certificate, &new.console, DaemonRestart);
    compare_nodes(&mut found, nodes, new);

    found.coordination = Coordination::Arbitration;
    found.compare_optional("quorum", quorum, &new.quorum, DaemonRestart);
    found.compare_optional("fence", fence, &new.fence, DaemonRestart);
    compare_timings(&mut found, profile, &new.profile);
    // The content of the file decides whether the nodes can still communicate.
    found.compare("key_file", key_file, &new.key_file, DaemonRestart);
    found.compare("name", name, &new.name, ClusterRestart);
    found.compare("ports.control", control, &new.ports.control, ClusterRestart);
    found.compare(
        "ports.heartbeat",
        heartbeat,
        &new.ports.heartbeat,
        ClusterRestart,
    );
    found.changes
}

fn compare_nodes(found: &mut KeyChanges, old: &[NodeConfig], new: &Cluster) {
    for before in old {
        let NodeConfig {
            id,
            name,
            networks,
            serial,
        } = before;
        let key = format!("node.{name}");
        // Stored state refers to a node by its position in the file.
        let is_same = |after: &&NodeConfig| (&after.id, &after.name) == (id, name);
        let Some(after) = new.nodes.iter().find(is_same) else {
            match (new.removed_nodes.iter().find(is_same), new.node(name)) {
                (Some(_), _) => found.push(&key, ChangeKind::Removed, DaemonRestart),
                (None, Some(_)) => found.push(&key, ChangeKind::Changed, Unsupported),
                (None, None) => found.push(&key, ChangeKind::Removed, Unsupported),
            }
            continue;
        };
        found.compare(&format!("{key}.serial"), serial, &after.serial, Reload);
        found.coordination = Coordination::Connections;
        found.compare(
            &format!("{key}.addresses"),
            networks,
            &after.networks,
            DaemonRestart,
        );
        found.coordination = Coordination::Independent;
    }
    let is_added = |after: &&NodeConfig| old.iter().all(|before| before.id != after.id);
    for added in new.nodes.iter().filter(is_added) {
        let key = format!("node.{}", added.name);
        found.push(&key, ChangeKind::Added, DaemonRestart);
    }
}

/// Compares the timings.
pub fn compare_timings(found: &mut KeyChanges, old: &Profile, new: &Profile) {
    let Profile {
        heartbeat_interval,
        degrade,
        promote,
        consent_timeout,
        resend,
        witness_timeout,
        witness_poll_interval,
        startup_wait,
        suspend_timeout,
        settle,
        disk_timeout,
    } = old;
    for (name, before, after) in [
        ("degrade", degrade, &new.degrade),
        (
            "heartbeat_interval",
            heartbeat_interval,
            &new.heartbeat_interval,
        ),
        ("promote", promote, &new.promote),
        ("consent_timeout", consent_timeout, &new.consent_timeout),
        ("resend", resend, &new.resend),
        ("witness_timeout", witness_timeout, &new.witness_timeout),
        (
            "witness_poll_interval",
            witness_poll_interval,
            &new.witness_poll_interval,
        ),
        ("startup_wait", startup_wait, &new.startup_wait),
        ("suspend_timeout", suspend_timeout, &new.suspend_timeout),
        ("settle", settle, &new.settle),
        ("disk_timeout", disk_timeout, &new.disk_timeout),
    ] {
        found.compare(&format!("times.{name}"), before, after, DaemonRestart);
    }
}

#[cfg(test)]
#[path = "tests/changes.rs"]
mod tests;
