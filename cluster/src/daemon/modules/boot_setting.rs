//! Applies the `boot` setting of a module once per boot of the host.
//!
//! The setting replaces the desired state when the module is first loaded after a boot. A marker
//! records that, so a restart of the daemon or a reload keeps the state that the operator has
//! chosen since. The marker contains the boot ID, because the run directory need not be on a tmpfs.

use crate::daemon::node::Node;
use crate::daemon::socket_directory;
use cluster_config::{Boot, Module};
use cluster_core::failover::ReasonCode;
use std::fs;
use std::io;
use std::path::PathBuf;

fn marker_directory(node: &Node) -> PathBuf {
    socket_directory(&node.config.paths.run).join("booted")
}

/// Applies `boot` to the desired state, unless that was done earlier during this boot. The module
/// must be in the status store.
pub fn apply_once_per_boot(node: &Node, module: &Module) {
    let directory = marker_directory(node);
    let marker = directory.join(&module.name);
    let boot_id = fsrepl::identity::boot_id().unwrap_or_default();
    if fs::read_to_string(&marker).is_ok_and(|recorded| recorded == boot_id) {
        return;
    }
    if node.status_store.is_desired_state_unreadable(&module.name) {
        let text = "the module is not started, because its saved state is unreadable; see \
                    `understudy status`";
        node.status_store
            .log_notice(&module.name, text, ReasonCode::Stopped);
    } else {
        // Save the state first. After a crash in between, the setting is applied again.
        node.status_store
            .update_desired_state(&module.name, |desired| match module.boot {
                Boot::On => desired.started = true,
                Boot::Off => desired.started = false,
                Boot::Last => {}
            });
    }
    if let Err(err) = fs::create_dir_all(&directory).and_then(|()| fs::write(&marker, boot_id)) {
        tracing::warn!(
            module = module.name,
            %err,
            "failed to write {}; the next daemon will apply the module's `boot` setting again",
            marker.display()
        );
    }
}

/// Removes the marker of a module that no longer runs on this node, so that `boot` applies if the
/// module is added again.
pub fn remove_marker(node: &Node, module: &str) {
    let marker = marker_directory(node).join(module);
    if let Err(err) = fs::remove_file(&marker)
        && err.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(module, %err, "failed to remove {}", marker.display());
    }
}
