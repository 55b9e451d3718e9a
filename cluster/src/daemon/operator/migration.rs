//! Guards the first start after a module's only directory has been moved into a volume (ADR 112).
//!
//! That start creates a new replica set, which the quorum arbitrates separately from the old one.
//! A node that could still serve the old set would become a second primary.

use super::{FIRST_REPORT_TIMEOUT, build_refusal_failure, require_known_state};
use crate::api::{Request, RetireRequest};
use crate::daemon::node::{ModuleHandle, Node};
use crate::daemon::operator;
use fsrepl::engine::control::api::Confirmed;
use fsrepl::engine::mount::read_metadata_of_volume_source;
use fsrepl::engine::records::registry::Registry;
use fsrepl_types::report::{DataState, Failure};

/// Retires the module's former directories on both nodes, if a first start on this node would copy
/// any into a volume.
pub fn retire_old_replica_set(
    node: &Node,
    handle: &ModuleHandle,
    dry_run: bool,
) -> Result<(), Failure> {
    let name = &handle.module.name;
    // The state machine refuses a first start on a node that has a replica.
    let peer = match handle.peer_of(node.config.local_id) {
        Some(peer) if !has_replica(node, name)? => peer,
        _ => return Ok(()),
    };
    let registry = Registry::new(&node.config.paths.state);
    let mut request = RetireRequest {
        module: name.clone(),
        sources: Vec::new(),
        generations: Vec::new(),
        dry_run,
    };
    let (mut record_files, mut is_outdated) = (Vec::new(), false);
    for directory in handle.module.directory_options() {
        if let Some(volume) = &directory.volume
            && let Some((path, _)) = registry.find_volume_source(name, volume)?
        {
            record_files.push(registry.record_file_path(&path).display().to_string());
            request.sources.extend(volume.copy_from.clone());
            if let Some(record) = read_metadata_of_volume_source(&directory, &registry)? {
                is_outdated |= record.identity.data_state() != DataState::Uptodate;
                request.generations.push(record.identity.current);
                request.generations.extend(record.identity.history);
            }
        }
    }
    if request.sources.is_empty() {
        return Ok(());
    }
    let (local_name, peer_name) = (node.name(), node.config.cluster.node_name(peer));
    let refuse = |reason: String| {
        let hint = format!(
            "with both daemons running, run `understudy stop {name}` and `understudy config \
             push`, and promote the last primary; only if {peer_name} will never return with its \
             data, remove {} on {local_name} instead",
            record_files.join(" and ")
        );
        build_refusal_failure(format!("cannot move {name} into a volume"), reason, &hint)
    };
    if is_outdated {
        return Err(refuse(format!(
            "the files on {local_name} are not up to date"
        )));
    }
    operator::call_node::<Confirmed>(node, peer, &Request::RetireSources(request.clone()))
        .map_err(|failure| {
            refuse(format!(
                "{peer_name} has not retired the old directory: {}",
                failure.reason
            ))
        })?;
    retire_local_sources(node, &request)
}

/// Durably retires the requested directories on this node, unless it still replicates them or has
/// newer files in them.
pub fn retire_local_sources(node: &Node, request: &RetireRequest) -> Result<(), Failure> {
    let name = &request.module;
    let refuse = |reason| {
        let operation = format!("cannot retire the directories of {name} on {}", node.name());
        Err(build_refusal_failure(
            operation,
            reason,
            "see `understudy status`",
        ))
    };
    let registry = Registry::new(&node.config.paths.state);
    let directories = operator::find_module(node, name)?
        .module
        .directory_options();
    let mut volumes = Vec::new();
    for source in &request.sources {
        let found = directories.iter().find_map(|directory| {
            let volume = directory.volume.as_ref()?;
            (volume.copy_from.as_ref() == Some(source)).then_some((directory, volume))
        });
        let Some((directory, volume)) = found else {
            return refuse("the volume is not in its running configuration");
        };
        if has_replica(node, name)? {
            return refuse("it has a replica of the module");
        }
        let generation = read_metadata_of_volume_source(directory, &registry)?
            .map(|record| record.identity.current)
            .filter(|generation| !generation.is_nil());
        if generation.is_some_and(|generation| !request.generations.contains(&generation)) {
            return refuse("it has changes that the volume would lack");
        }
        volumes.push(volume);
    }
    if request.dry_run {
        return Ok(());
    }
    volumes
        .into_iter()
        .try_for_each(|volume| registry.retire_volume_source(name, volume))
}

fn has_replica(node: &Node, module: &str) -> Result<bool, Failure> {
    require_known_state(node, &[module.to_owned()], FIRST_REPORT_TIMEOUT)?;
    let status = node.status_store.local_module_status(module);
    Ok(status.is_some_and(|status| status.has_data()))
}
