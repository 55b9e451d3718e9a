//! Removes the farms that a previous daemon left in the kernel and that this one does not adopt.

use crate::daemon::node::Node;
use crate::daemon::socket_directory;
use cluster_config::{Module, ModuleKind};
use cluster_core::failover::ReasonCode;
use std::path::PathBuf;
use std::time::Duration;

/// The time for which a module may be stopped after its thread has started before its leftover farm
/// is removed. The thread starts before it receives the command that restores the module's state.
pub const ADOPTION_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the directory that contains the records of this node's farms.
pub fn farm_record_directory(node: &Node) -> PathBuf {
    socket_directory(&node.config.paths.run).join("farms")
}

/// Removes the leftover farms that are not among this node's `modules`. Returns the names of the
/// others, which their modules adopt or remove.
pub fn remove_unconfigured_farms(node: &Node, modules: &[Module]) -> Vec<String> {
    let directory = farm_record_directory(node);
    let mut adoptable = Vec::new();
    for name in vip::farm::list_recorded_farms(&directory) {
        let is_configured = modules.iter().any(|module| {
            module.name == name
                && module.kind == ModuleKind::Farm
                && module.nodes.contains(&node.config.local_id)
        });
        if is_configured {
            adoptable.push(name);
        } else if let Err(err) = vip::farm::remove_recorded_farm("nft", &directory, &name) {
            tracing::warn!(module = name, %err, "failed to remove the farm of a previous daemon");
        }
    }
    adoptable
}

/// Removes the leftover farm of a module that is stopped on this node, if there is one.
pub fn remove_leftover_farm(node: &Node, module: &str) {
    if let Err(err) = vip::farm::remove_recorded_farm("nft", &farm_record_directory(node), module) {
        node.status_store.log_notice(
            module,
            &format!("failed to remove the farm of a previous daemon: {err}"),
            ReasonCode::FarmFailed,
        );
    }
}
