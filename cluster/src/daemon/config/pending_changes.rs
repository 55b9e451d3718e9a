//! Compares the configuration files with what the daemon, the module threads, the engines and the
//! applications of this node actually use.
//!
//! The functions read files and query engines, so they must not run on a module's thread.

use super::session_renewal;
use crate::daemon::node::Node;
use crate::engine::{
    EngineSpec, RunningSettings, SettingsRequest, is_daemon_managed, request_settings,
};
use crate::module::application::{StartRecord, compute_launch_digest};
use cluster_api::apply::WHOLE_MODULE;
use cluster_api::keys::KeyFingerprints;
use cluster_api::keys::compute_ring_fingerprints;
use cluster_config::changes::Activation::{
    ClusterRestart, DaemonRestart, ModuleRestart, Reload, RestoreModule, Switchover,
};
use cluster_config::changes::{
    ChangeKind, Coordination, KeyChange, KeyChanges, compare_timings, list_cluster_changes,
    list_module_changes,
};
use cluster_config::{Cluster, Module, Quorum};
use fsrepl::engine::control::list_running_engines;
use fsrepl::engine::options::DirectoryOptions;
use fsrepl_net::wire::KeyRing;
use fsrepl_types::report::Failure;
use std::path::Path;
use std::sync::Arc;

/// The pseudo-key for the content of the cluster key file.
pub const CLUSTER_KEY: &str = "key_file (content)";
/// The pseudo-key for the content of the witness key file.
pub const WITNESS_KEY: &str = "quorum.key_file (content)";

/// The configuration that a daemon would load if it started now.
pub struct Files {
    /// The content of `cluster.toml`.
    pub cluster: Cluster,
    /// The modules of this node.
    modules: Vec<Module>,
    /// The names of the farms that do not list this node.
    other_farms: Vec<String>,
    cluster_key: KeyFingerprints,
    witness_key: Option<KeyFingerprints>,
}

impl Files {
    /// Loads the files. Returns `None` if any is invalid. The errors are not reported, because
    /// they may quote secrets.
    pub fn load(node: &Node) -> Option<Files> {
        let config = &node.config;
        let cluster = cluster_config::load_cluster(&config.dir).ok()?;
        let names = cluster_config::load::list_module_names(&config.dir).ok()?;
        let load = |name: &String| cluster_config::load_module(&config.dir, name, &cluster).ok();
        let modules = names.iter().map(load).collect::<Option<_>>()?;
        Files::with_keys(node, cluster, modules)
    }

    /// Selects the modules of this node, and reads the keys. Returns `None` if one is invalid.
    pub fn with_keys(node: &Node, cluster: Cluster, all: Vec<Module>) -> Option<Files> {
        let is_local = |module: &Module| module.nodes.contains(&node.config.local_id);
        let (mut modules, others): (Vec<_>, Vec<_>) = all.into_iter().partition(is_local);
        let other_farms = others.into_iter().filter(|module| module.farm.is_some());
        let other_farms = other_farms.map(|module| module.name).collect();
        for module in &mut modules {
            module.resolve_volume_directories(&node.config.paths.state);
        }
        let fingerprint = |file: &Path| Some(compute_ring_fingerprints(&KeyRing::load(file).ok()?));
        Some(Files {
            cluster_key: fingerprint(&cluster.key_file)?,
            witness_key: match &cluster.quorum {
                Some(Quorum::Witness { key_file, .. }) => Some(fingerprint(key_file)?),
                _ => None,
            },
            cluster,
            modules,
            other_farms,
        })
    }

    /// Returns true if the files configure the module `name` on this node.
    pub fn has_module(&self, name: &str) -> bool {
        self.find_module(name).is_some()
    }

    /// Returns the module `name`, if the files configure it on this node.
    pub fn find_module(&self, name: &str) -> Option<&Module> {
        self.modules.iter().find(|module| module.name == name)
    }
}

/// Returns every difference between `files` and the running processes, with its module or `None`
/// for the daemon. A key that several processes hold is listed once, with the most disruptive
/// action that one of them needs.
pub fn list_pending_changes(node: &Node, files: &Files) -> Vec<(Option<String>, KeyChange)> {
    let mut pending: Vec<(Option<String>, KeyChange)> = Vec::new();
    let mut add = |module: Option<&str>, change: KeyChange| {
        let known = pending
            .iter_mut()
            .find(|(other, known)| other.as_deref() == module && known.key == change.key);
        match known {
            Some((_, known)) => known.activation = change.activation.max(known.activation),
            None => pending.push((module.map(str::to_owned), change)),
        }
    };
    let cluster_changes = compare_daemon(node, files);
    cluster_changes
        .iter()
        .for_each(|change| add(None, change.clone()));
    for module in &files.modules {
        let mut found = KeyChanges::default();
        match node.modules.get(&module.name) {
            Some(handle) => {
                found.changes = list_module_changes(&handle.module, module);
                if found.changes.is_empty() {
                    found.compare("files", &handle.module.digest, &module.digest, Reload);
                }
                // The keys above explain any difference in the processes that this thread started.
                if found
                    .changes
                    .iter()
                    .all(|change| change.activation < Switchover)
                {
                    compare_application(&mut found, node, module);
                    compare_engine(&mut found, node, files, module);
                }
            }
            None => found.push(WHOLE_MODULE, ChangeKind::Added, Reload),
        }
        // The daemon passes these settings to its engines when it reloads or restarts.
        found.changes.retain(|change| {
            change.activation > DaemonRestart
                || cluster_changes.iter().all(|other| other.key != change.key)
        });
        found
            .changes
            .into_iter()
            .for_each(|change| add(Some(&module.name), change));
    }
    // An engine outlives the daemon, and a new daemon loads only the modules in the files.
    let run = &node.config.paths.run;
    let mut engines = list_running_engines(run);
    engines.retain(|name| node.modules.get(name).is_none() && is_daemon_managed(run, name));
    let loaded = node
        .modules
        .names()
        .into_iter()
        .map(|name| (name, ModuleRestart));
    for (name, activation) in loaded.chain(engines.into_iter().map(|name| (name, RestoreModule))) {
        if !files.has_module(&name) {
            let mut found = KeyChanges::default();
            if files.other_farms.contains(&name) && node.modules.farms.lock().contains_key(&name) {
                // A reload stops this node's part of the farm.
                found.push("nodes", ChangeKind::Changed, Reload);
            } else {
                found.push(WHOLE_MODULE, ChangeKind::Removed, activation);
            }
            found
                .changes
                .into_iter()
                .for_each(|change| add(Some(&name), change));
        }
    }
    pending
}

/// Returns the differences between `new` and the cluster settings that the daemon uses.
pub fn list_unapplied_cluster_keys(node: &Node, new: &Cluster) -> Vec<KeyChange> {
    let mut running = node.config.cluster.clone();
    running.notify = node.running.notify.get();
    for member in &mut running.nodes {
        let Some(in_file) = new.node_with_id(member.id) else {
            continue;
        };
        // A higher number than the file's is learned from other nodes, and is never lowered.
        member.serial = node.peers.serials.get(member.id).min(in_file.serial);
    }
    list_cluster_changes(&running, new)
}

fn compare_daemon(node: &Node, files: &Files) -> Vec<KeyChange> {
    let mut found = KeyChanges {
        changes: list_unapplied_cluster_keys(node, &files.cluster),
        ..KeyChanges::default()
    };
    let cluster_key = compute_ring_fingerprints(&node.peers.keys.key_ring());
    found.compare(CLUSTER_KEY, &cluster_key, &files.cluster_key, Reload);
    if let (Some(old), Some(new)) = (&node.quorum.client.key_fingerprint(), &files.witness_key) {
        found.coordination = Coordination::Arbitration;
        found.compare(WITNESS_KEY, old, new, Reload);
    }
    found.changes
}

fn compare_application(found: &mut KeyChanges, node: &Node, module: &Module) {
    let path = StartRecord::locate(&node.config.paths.run, &module.name);
    if let Ok(Some(record)) = StartRecord::read(&path)
        && let Some(started_with) = record.launch_digest
    {
        let current = compute_launch_digest(
            module.application.as_ref(),
            &module.variables,
            module.hostname.as_deref(),
        );
        found.compare("application", &started_with, &current, Switchover);
    }
}

/// Returns the modules whose engine has not reported its settings.
pub fn list_unreported_engines(node: &Node) -> Vec<String> {
    let (engines, mut names) = (
        list_running_engines(&node.config.paths.run),
        node.modules.names(),
    );
    names.retain(|name| {
        let status = node.status_store.local_module_status(name);
        match status.and_then(|status| status.engine_pid) {
            Some(pid) => node.running.directories_of_engine(name, pid).is_none(),
            // A new daemon may not have adopted the engine yet.
            None => engines.contains(name),
        }
    });
    names
}

/// Returns the settings of the module's engine, or `None` if there is none or it does not respond.
pub fn query_engine(node: &Node, module: &str) -> Option<Arc<RunningSettings>> {
    let pid = node.status_store.local_module_status(module)?.engine_pid?;
    node.running.engines.get_or_query(module, pid, || {
        request_settings(&node.config.paths.run, module, SettingsRequest::Report {}).ok()
    })
}

/// Makes the engine of `module` reread its specification and its keys, and returns its settings.
pub fn reload_engine(node: &Node, module: &str) -> Result<RunningSettings, Failure> {
    let response = request_settings(&node.config.paths.run, module, SettingsRequest::Reload {});
    // After a timeout, the engine may still carry out the request.
    node.running.engines.invalidate(module);
    session_renewal::schedule_check(node);
    response
}

fn compare_engine(found: &mut KeyChanges, node: &Node, files: &Files, module: &Module) {
    // The status reports an unresponsive engine, and one from before an upgrade, separately.
    let Some(running) = query_engine(node, &module.name) else {
        return;
    };
    // A new field does not compile until it has been classified here.
    let EngineSpec {
        schema: _,
        module: _,
        me: _,
        me_serial: _,
        me_name: _,
        peer_name: _,
        // The content of the file is compared instead.
        key_file: _,
        // The application's own record covers this.
        application_units: _,
        role,
        cluster,
        peer,
        peer_addresses,
        replication_addresses,
        source_addresses,
        quorum,
        fence,
        profile,
        directories,
        ack,
        low_latency,
        keeps_throttling,
        points,
        transport,
        idmap,
        resync_max_rate,
        snapshot_budget,
        leased_ips,
        reset_ips,
    } = &running.spec;
    let new = EngineSpec::from_config(&files.cluster, module, node.config.local_id, role.clone());
    found.compare("name", cluster, &new.cluster, ClusterRestart);
    found.compare("nodes", peer, &new.peer, ModuleRestart);
    if (peer_addresses, replication_addresses) != (&new.peer_addresses, &new.replication_addresses)
        || *source_addresses != new.source_addresses
    {
        found.push("node.addresses", ChangeKind::Changed, DaemonRestart);
    }
    found.compare(
        CLUSTER_KEY,
        &running.cluster_key,
        &files.cluster_key,
        Reload,
    );
    if let (Some(old), Some(new)) = (&running.witness_key, &files.witness_key) {
        found.compare(WITNESS_KEY, old, new, Reload);
    }
    found.compare("quorum", quorum, &new.quorum, DaemonRestart);
    found.compare_optional("fence", fence, &new.fence, DaemonRestart);
    compare_timings(found, profile, &new.profile);
    found.compare(
        "replicate",
        &without_creation_keys(directories),
        &without_creation_keys(&new.directories),
        ModuleRestart,
    );
    found.compare("ack", ack, &new.ack, Switchover);
    found.compare("low_latency", low_latency, &new.low_latency, Switchover);
    found.compare(
        "keep_throttling",
        keeps_throttling,
        &new.keeps_throttling,
        Switchover,
    );
    found.compare("recovery_points", points, &new.points, Switchover);
    found.compare("transport", transport, &new.transport, Switchover);
    found.compare("idmap", idmap, &new.idmap, Switchover);
    found.compare_optional(
        "resync_max_rate",
        resync_max_rate,
        &new.resync_max_rate,
        DaemonRestart,
    );
    found.compare_optional(
        "snapshot_budget",
        snapshot_budget,
        &new.snapshot_budget,
        Switchover,
    );
    // A change of a `[[virtual_ip]]` table explains this difference, and needs the same action.
    if !found.changes.iter().any(|change| {
        change
            .key
            .starts_with(cluster_config::changes::VIRTUAL_IP_KEY_PREFIX)
    }) {
        found.compare(
            "virtual_ip",
            &(leased_ips, reset_ips),
            &(&new.leased_ips, &new.reset_ips),
            DaemonRestart,
        );
    }
}

/// Clears the settings of volumes that apply only when an image is created.
fn without_creation_keys(directories: &[DirectoryOptions]) -> Vec<DirectoryOptions> {
    let mut directories = directories.to_vec();
    for volume in directories.iter_mut().flat_map(|table| &mut table.volume) {
        (volume.size, volume.copy_from) = (0, None);
    }
    directories
}
