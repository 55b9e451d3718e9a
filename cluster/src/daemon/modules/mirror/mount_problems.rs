//! Finds the unreplicated mounts inside a module's data, and the loop devices that its volumes have
//! left behind. Both are only reported, because the application may depend on such a mount.

use super::context::ModuleContext;
use super::engine::EngineSupervisor;
use super::mount_check::MountCheck;
use crate::daemon::mailbox::ModuleSnapshot;
use cluster_api::health::{Condition, ConditionCode};
use cluster_config::Module;
use cluster_core::controller::Controller;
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

impl MountProblems {
    /// Adds the results of the last inspection.
    pub fn add_to_status(&self, ctx: &ModuleContext, status: &mut ModuleSnapshot) {
        let (name, node) = (&ctx.module.name, ctx.node.name());
        status
            .conditions
            .extend_from_slice(&self.unreplicated_mounts);
        for device in &self.stale_devices {
            let text = format!(
                "{device} on {node} no longer reaches its volume of {name}, but is still in use."
            );
            let next_step = format!(
                "Stop the container or remove the mount that holds it (`grep -l {device} \
                 /proc/*/mountinfo`, `findmnt -t overlay`, `lsblk {device}`)."
            );
            let condition = ctx.build_condition(ConditionCode::StaleDevice, text);
            status
                .conditions
                .push(condition.with_item(device).with_next_step(next_step));
        }
    }

    /// Repeats the inspection if the phase or the mount table has changed.
    pub fn update(
        &mut self,
        ctx: &ModuleContext,
        controller: &Controller,
        engine: &EngineSupervisor,
    ) {
        let phase = controller.inputs().phase;
        let is_serving = matches!(phase, Phase::Alone | Phase::Prim);
        // A primary that is starting or stopping has devices without a node.
        let may_be_primary =
            engine.is_running() && engine.view().is_none_or(|view| view.is_primary());
        let has_volumes = ctx
            .module
            .replicate
            .iter()
            .any(|table| table.volume.is_some());
        if !is_serving && (may_be_primary || !has_volumes) {
            *self = MountProblems::default();
            return;
        }
        if !MountCheck::start_if_due(&mut self.check, phase) {
            return;
        }
        let directories = ctx.module.directory_options();
        self.unreplicated_mounts = match is_serving {
            true => find_unreplicated_mounts(&ctx.module, ctx.node.name()),
            false => Vec::new(),
        };
        self.stale_devices = find_stale_devices(&ctx.module.name, &directories, is_serving);
        // The exit of a device's last user causes no event.
        if let Some(check) = &mut self.check
            && !self.stale_devices.is_empty()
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
