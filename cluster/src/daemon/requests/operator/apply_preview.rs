//! Validates a configuration on this node, and compares it with what the node runs.

use super::config::collect_config_files;
use super::new_address::require_unused_addresses;
use super::{build_unusable_config_failure, storage_changes};
use crate::arbiter::{QuorumClient, QuorumHandle};
use crate::daemon::config::pending_changes::{
    Files, list_pending_changes, list_unreported_engines, query_engine,
};
use crate::daemon::node::Node;
use crate::daemon::peers::quorum_poller::probe_quorum;
use crate::protect::backup_jobs::describe_jobs_on_one_file_system;
use crate::protect::parents::find_access;
use cluster_api::apply::{NodePreview, PreviewedChange};
use cluster_config::check::{self, ConfigFinding, Severity};
use cluster_config::push::{Candidate, FileImage, compute_revision};
use cluster_config::topology::list_mirror_nodes;
use cluster_config::{Cluster, Module, Problem};
use fsrepl_net::wire::KeyRing;
use fsrepl_types::report::Failure;
use std::collections::BTreeMap;

/// Returns the effects of installing `files`. With `checks_node`, also checks that this machine
/// meets the requirements of the files that have changed.
///
/// # Errors
/// The files are invalid, or cannot be used on this node.
pub fn preview_config(
    node: &Node,
    files: &[FileImage],
    checks_node: bool,
) -> Result<NodePreview, Failure> {
    let invalid = |problems: Vec<Problem>| {
        let hint = "correct it; `understudy config check` lists all errors";
        build_unusable_config_failure(node, Problem::summarize(&problems), hint)
    };
    let dir = std::path::absolute(&node.config.dir)
        .map_err(|err| build_unusable_config_failure(node, err.to_string(), ""))?;
    let revision = compute_revision(files);
    let current = collect_config_files(&node.config).map(|packed| packed.files);
    let is_installed = current
        .as_deref()
        .is_ok_and(|local| compute_revision(local) == revision);
    let candidate = match is_installed {
        true => Candidate::installed(&dir),
        false => Candidate::stage(&dir, files)
            .map_err(|err| build_unusable_config_failure(node, err.to_string(), ""))?,
    };
    let staged_modules = candidate.validate().map_err(invalid)?;
    let cluster = candidate.load_cluster().map_err(invalid)?;
    let warnings = match checks_node {
        true => check_node(node, &candidate, &cluster, staged_modules.clone())?,
        false => Vec::new(),
    };
    // Some defaults of a module depend on `cluster.toml`. They change when the daemon restarts,
    // and must not count as changes of the module.
    let reloaded = candidate.load_modules(&node.config.cluster);
    let needs_new_daemon = reloaded.is_err();
    let modules = reloaded.or_else(|_| candidate.load_modules(&cluster));
    let name_nodes = |module: &Module| {
        let names = module.nodes.iter().map(|&id| cluster.node_name(id).into());
        (module.name.clone(), names.collect())
    };
    let applied = node.changes.applied.files();
    let mut preview = NodePreview {
        revision,
        is_installed,
        has_local_edits: !is_installed
            && current
                .ok()
                .is_none_or(|local| node.changes.applied.has_local_edits(&local)),
        needs_new_daemon,
        members: cluster
            .nodes
            .iter()
            .map(|member| member.name.clone())
            .collect(),
        modules: staged_modules.iter().map(name_nodes).collect(),
        applied_mirrors: list_mirror_nodes(&applied),
        changes: Vec::new(),
        unconfirmed_engines: Vec::new(),
        warnings,
        removed_storage: Vec::new(),
        added_storage: Vec::new(),
        changed_scripts: list_changed_scripts(&applied, files),
        mount_parents: BTreeMap::new(),
        new_mount_points: Vec::new(),
    };
    for mut module in staged_modules {
        if module.nodes.contains(&node.config.local_id) {
            add_mount_parents(&mut preview, &module);
            add_new_mount_points(&mut preview, node, &module);
            warn_of_deleted_points(&mut preview, node, &module);
        }
        module.resolve_volume_directories(&node.config.paths.state);
        let removed = storage_changes::list_removed(node, &module);
        preview.removed_storage.extend(
            removed
                .iter()
                .map(|table| storage_changes::describe_removed(node, &module, table)),
        );
        preview
            .added_storage
            .extend(storage_changes::describe_added(node, &module, checks_node));
    }
    if checks_node && !preview.new_mount_points.is_empty() {
        preview.warnings.extend(describe_jobs_on_one_file_system());
    }

    let files = Files::with_keys(node, cluster, modules.map_err(invalid)?).ok_or_else(|| {
        let hint = "run `understudy config check` there";
        build_unusable_config_failure(node, "a key file is missing or invalid", hint)
    })?;
    for (module, change) in list_pending_changes(node, &files) {
        preview.changes.push(PreviewedChange {
            module,
            key: change.key,
            change: change.kind.into(),
            activation: change.activation.into(),
            coordination: change.coordination.into(),
        });
    }
    preview.unconfirmed_engines = list_unreported_engines(node);
    preview
        .unconfirmed_engines
        .retain(|name| query_engine(node, name).is_none());
    Ok(preview)
}

fn add_new_mount_points(preview: &mut NodePreview, node: &Node, module: &Module) {
    let loaded = node.modules.get(&module.name);
    let existing = loaded.map_or_else(Vec::new, |handle| handle.module.application_directories());

    let mut paths = module.application_directories();
    paths.retain(|path| !existing.contains(path));
    preview.new_mount_points.extend(paths);
}

fn warn_of_deleted_points(preview: &mut NodePreview, node: &Node, module: &Module) {
    let loaded = node.modules.get(&module.name);
    let keeps_points = loaded.is_some_and(|handle| !handle.module.recovery_points.is_off());
    if keeps_points && module.recovery_points.is_off() {
        let warning = format!("the recovery points of {} will be deleted", module.name);
        preview.warnings.push(warning);
    }
}

fn add_mount_parents(preview: &mut NodePreview, module: &Module) {
    let volumes = module
        .replicate
        .iter()
        .filter_map(|table| table.volume.as_ref());
    let mount_points = volumes.filter_map(|volume| volume.mount.as_deref());
    for parent in mount_points.flat_map(|path| path.ancestors().skip(1)) {
        match find_access(parent) {
            Ok(access) => drop(preview.mount_parents.insert(parent.to_owned(), access)),
            // The engine cannot use such a path either, but other changes remain possible.
            Err(err) => preview.warnings.push(format!(
                "cannot inspect {}: {err}; correct it, or choose another `mount`",
                parent.display()
            )),
        }
    }
}

fn list_changed_scripts(applied: &[FileImage], files: &[FileImage]) -> Vec<String> {
    let is_kept = |old: &FileImage| {
        files
            .iter()
            .any(|new| new.path == old.path && new.bytes == old.bytes)
    };
    applied
        .iter()
        .filter(|old| old.module_name().is_some() && !old.path.ends_with("/module.toml"))
        .filter(|old| !is_kept(old))
        .map(|old| old.path.clone())
        .collect()
}

/// Checks the requirements of `cluster.toml` and of the modules, as far as they have changed. An
/// existing problem thus does not prevent an unrelated change. Returns the warnings.
fn check_node(
    node: &Node,
    candidate: &Candidate,
    cluster: &Cluster,
    mut modules: Vec<Module>,
) -> Result<Vec<String>, Failure> {
    let Some(local) = cluster.node(node.name()) else {
        let hint = "to remove it, run `understudy node remove` on another node";
        return Err(build_unusable_config_failure(
            node,
            "it does not list this node",
            hint,
        ));
    };
    let state = &node.config.paths.state;
    modules.retain(|module| {
        let running = node.modules.get(&module.name);
        module.nodes.contains(&local.id)
            && running.is_none_or(|handle| handle.module.digest != module.digest)
    });
    modules
        .iter_mut()
        .for_each(|module| module.resolve_volume_directories(state));
    for module in &modules {
        storage_changes::check_superseded(node, module)?;
    }

    // A mistake is refused when it is entered. The status reports one that is in effect.
    let mut entered = cluster.clone();
    entered
        .mistakes
        .retain(|it| !node.config.cluster.mistakes.contains(it));
    for module in &mut modules {
        if let Some(running) = node.modules.get(&module.name) {
            module
                .mistakes
                .retain(|it| !running.module.mistakes.contains(it));
        }
    }

    let has_cluster_changed = cluster.digest != node.config.digest.get();
    let mut findings = match has_cluster_changed {
        true => check::check_local_node(&entered, &modules, local),
        false => modules.iter().flat_map(check::check_module).collect(),
    };
    findings.extend(cluster_config::disks::check_disks(&modules, local, state));
    // Received files get safe modes when they are installed.
    if candidate.is_installed() {
        findings.extend(check::check_writers(cluster, &modules, &node.config.dir));
    }
    let has_severity = |severity| move |finding: &&ConfigFinding| finding.severity == severity;
    if let Some(error) = findings.iter().find(has_severity(Severity::Error)) {
        let reason = format!("{}: {}", error.subject, error.text);
        return Err(build_unusable_config_failure(node, reason, &error.hint));
    }
    modules
        .iter()
        .try_for_each(|module| check_added_addresses(node, module))?;
    check_cluster_key(node, cluster)?;
    check_quorum(node, cluster)?;
    let warnings = findings.iter().filter(has_severity(Severity::Warning));
    let failbacks = modules
        .iter()
        .filter_map(|module| announce_failback(node, cluster, module));
    Ok(warnings
        .map(|finding| format!("{}: {}; {}", finding.subject, finding.text, finding.hint))
        .chain(failbacks)
        .collect())
}

/// Returns a warning if the change makes a mirror that is primary here fail back. That happens only
/// after the change is complete, so it is not one of the plan's steps.
fn announce_failback(node: &Node, cluster: &Cluster, module: &Module) -> Option<String> {
    let find_destination = |module: &Module| module.preferred.filter(|_| module.failback);
    let destination = find_destination(module).filter(|id| *id != node.config.local_id)?;
    let state = node
        .status_store
        .local_module_status(&module.name)?
        .state
        .known()?;
    let is_new = find_destination(&node.modules.get(&module.name)?.module) != Some(destination);
    (is_new && state.is_primary()).then(|| {
        format!(
            "{} will later fail back to {}, which interrupts it like a switchover",
            module.name,
            cluster.node_name(destination)
        )
    })
}

/// Rejects a new virtual IP of a running module that is already in use on this node, because the
/// module would remove it at once or at the next switchover.
fn check_added_addresses(node: &Node, module: &Module) -> Result<(), Failure> {
    let is_started = node.status_store.desired_state(&module.name).started;
    let Some(running) = node.modules.get(&module.name).filter(|_| is_started) else {
        return Ok(());
    };
    let added = module.virtual_ips.iter().filter(|ip| {
        ip.script.is_none()
            && running
                .module
                .virtual_ips
                .iter()
                .all(|old| old.address != ip.address)
    });
    let mut in_use = added.filter_map(|ip| node.addresses.find_local_address(ip.address));
    if let Some(address) = in_use.next() {
        let reason = format!(
            "the new virtual IP {} of {} is already in use on {}",
            address.ip, module.name, address.interface
        );
        let hint = "choose an unused address, or first remove this one from the node";
        return Err(build_unusable_config_failure(node, reason, hint));
    }

    // Any other node may have missed the change, and would find the address on its peer.
    if super::find_primary(node, &module.name) != Some(node.config.local_id) {
        return Ok(());
    }
    let known = &running.module.virtual_ips;
    require_unused_addresses(module, |ip| known.iter().all(|old| old.address != ip))
        .map_err(|err| build_unusable_config_failure(node, err.to_string(), err.hint()))
}

/// Rejects a new cluster key, with which this node could lose contact with the others.
fn check_cluster_key(node: &Node, cluster: &Cluster) -> Result<(), Failure> {
    if KeyRing::load(&cluster.key_file).is_ok_and(|ring| ring != node.peers.keys.key_ring()) {
        let reason = format!("{} differs from the key in use", cluster.key_file.display());
        let hint = "restore the file, and change the key with `understudy key rotate`";
        return Err(build_unusable_config_failure(node, reason, hint));
    }
    Ok(())
}

/// Rejects a new quorum that does not respond.
fn check_quorum(node: &Node, cluster: &Cluster) -> Result<(), Failure> {
    let running = &node.config.cluster.quorum;
    let Some(quorum) = &cluster.quorum else {
        return Ok(());
    };
    let client = QuorumClient::from_config(quorum, &cluster.name, &node.config.paths.state)
        .map_err(|err| build_unusable_config_failure(node, err.to_string(), ""))?;
    let is_unchanged = cluster.quorum == *running
        && client.key_fingerprint() == node.quorum.client.key_fingerprint();
    let (handle, timeout) = (QuorumHandle::new(&client), cluster.profile.witness_timeout);
    let probe_write = || {
        let result = handle.witness()?.probe(node.config.local_id, &[], timeout);
        result.err().map(|err| err.to_string())
    };
    if !is_unchanged
        && let Some(cause) = probe_quorum(&handle, &cluster.profile).or_else(probe_write)
    {
        let reason = format!("cannot query {}: {cause}", quorum.description());
        let hint = "check its address, the files in [quorum], and any firewall in between";
        return Err(build_unusable_config_failure(node, reason, hint));
    }
    Ok(())
}
