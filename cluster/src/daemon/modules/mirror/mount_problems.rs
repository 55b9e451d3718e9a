//! Finds the unreplicated mounts inside a module's data, and the loop devices that its volumes have
//! left behind (ADR 81). Both are only reported.

use super::Mirror;
use super::mount_check::MountCheck;
use crate::daemon::mailbox::ModuleSnapshot;
use cluster_api::health::{Condition, ConditionCode};
use cluster_config::Module;
use cluster_core::failover::Phase;
use fsrepl::engine::mount::{attachments, mountinfo, nested, volume};
use fsrepl::engine::options::DirectoryOptions;
use fsrepl_types::volume::device_path;

/// The maximum number of paths in each list, because the status is sent to the other nodes.
pub(super) const MAX_LISTED_PATHS: usize = 3;

/// The result of the last inspection.
#[derive(Default)]
pub(super) struct MountProblems {
    check: Option<MountCheck>,
    unreplicated_mounts: Vec<Condition>,
    stale_devices: Vec<String>,
}

impl Mirror {
    /// Adds the results of the last inspection.
    pub(super) fn add_mount_problems_to_status(&self, status: &mut ModuleSnapshot) {
        let (name, node) = (&self.module.name, self.node.name());
        status
            .conditions
            .extend_from_slice(&self.mount_problems.unreplicated_mounts);
        for device in &self.mount_problems.stale_devices {
            let text = format!(
                "{device} on {node} no longer reaches its volume of {name}, but is still in use."
            );
            let next_step = format!(
                "Stop the container or remove the mount that holds it (`grep -l {device} \
                 /proc/*/mountinfo`, `findmnt -t overlay`, `lsblk {device}`)."
            );
            let condition = self.build_condition(ConditionCode::StaleDevice, text);
            status
                .conditions
                .push(condition.with_item(device).with_next_step(next_step));
        }
    }

    /// Repeats the inspection if the phase or the mount table has changed.
    pub(super) fn update_mount_problems(&mut self) {
        let phase = self.controller.failover_state_machine().phase();
        let is_serving = matches!(phase, Phase::Alone | Phase::Prim);
        // A primary that is starting or stopping has devices without a node.
        let may_be_primary =
            self.engine.is_some() && self.view.as_ref().is_none_or(|view| view.is_primary());
        let has_volumes = self
            .module
            .replicate
            .iter()
            .any(|table| table.volume.is_some());
        let problems = &mut self.mount_problems;
        if !is_serving && (may_be_primary || !has_volumes) {
            *problems = MountProblems::default();
            return;
        }
        if !MountCheck::start_if_due(&mut problems.check, phase) {
            return;
        }
        let directories = self.module.directory_options();
        problems.unreplicated_mounts = match is_serving {
            true => find_unreplicated_mounts(&self.module, self.node.name()),
            false => Vec::new(),
        };
        problems.stale_devices = find_stale_devices(&self.module.name, &directories, is_serving);
        // The exit of a device's last user causes no event.
        if let Some(check) = &mut problems.check
            && !problems.stale_devices.is_empty()
        {
            check.schedule_repetition();
        }
    }
}

/// Returns a condition for each directory or volume that has such mounts on this `node`.
pub fn find_unreplicated_mounts(module: &Module, node: &str) -> Vec<Condition> {
    let (name, table) = (&module.name, mountinfo::list_mounts().unwrap_or_default());
    let inspect = |directory: &DirectoryOptions| {
        let mounts: Vec<String> = nested::list_unreplicated_mounts(&table, directory)
            .iter()
            .filter(|path| {
                !module
                    .local_paths
                    .iter()
                    .any(|local| path.starts_with(local))
            })
            .take(MAX_LISTED_PATHS)
            .map(|path| path.display().to_string())
            .collect();
        let path = nested::find_application_path(directory).filter(|_| !mounts.is_empty())?;
        let path = path.display().to_string();
        let text = format!(
            "On {node}, another file system is mounted inside {path}, \
             so its files are not replicated."
        );
        let next_step = format!(
            "Unmount it and move the files into {path}, or mount it elsewhere. If it is local on \
             purpose, list it in `local_paths` of module.toml."
        );
        let condition = Condition::new(ConditionCode::UnreplicatedData, name, node, text);
        Some(
            condition
                .with_item(path)
                .with_next_step(next_step)
                .with_paths(mounts),
        )
    };
    module
        .directory_options()
        .iter()
        .filter_map(inspect)
        .collect()
}

fn find_stale_devices(
    module: &str,
    directories: &[DirectoryOptions],
    is_serving: bool,
) -> Vec<String> {
    let list_stale = |directory: &DirectoryOptions| {
        let mut devices = attachments::list_devices(directory);
        if is_serving && !devices.is_empty() {
            let active = volume::read_device_number(&device_path(module, &directory.name));
            // Without its node, which the helper restores, the active device is unknown.
            devices.retain(|device| active.as_ref().is_some_and(|active| active != device));
        }
        devices
    };
    directories
        .iter()
        .flat_map(list_stale)
        .filter_map(|device| {
            Some(
                attachments::find_kernel_node(&device)?
                    .display()
                    .to_string(),
            )
        })
        .take(MAX_LISTED_PATHS)
        .collect()
}
