//! Covers the write-protected directories with scratch layers while package scripts may run, so
//! that the scripts succeed without modifying the replica.

use super::context::ModuleContext;
use super::data::LocalReplica;
use super::engine::EngineSupervisor;
use super::kept_writes::{KeptWrites, LayerStorage};
use super::mount_check::MountCheck;
use crate::daemon::mailbox::ModuleSnapshot;
use crate::daemon::node::LocalConfig;
use cluster_config::Module;
use cluster_core::controller::Controller;
use cluster_core::failover::{Phase, ReasonCode};
use fsrepl::engine::mount::has_protective_read_only_mount;
use fsrepl::engine::mount::scratch::{self, Writers};
use std::io;
use std::path::{Path, PathBuf};

/// The state of a module's scratch layers.
pub(super) struct ScratchLayers {
    /// True if no layer can exist. It is false at first, because an earlier daemon may
    /// have left one.
    is_clean: bool,
    check: Option<MountCheck>,
    /// The reason why a layer could not be mounted.
    error: Option<String>,
    kept: KeptWrites,
}

impl ScratchLayers {
    pub fn new(ctx: &ModuleContext) -> ScratchLayers {
        ScratchLayers {
            is_clean: false,
            check: None,
            error: None,
            kept: KeptWrites::new(LayerStorage::new(&ctx.node.config, &ctx.module.name)),
        }
    }

    pub fn add_to_status(&self, ctx: &ModuleContext, status: &mut ModuleSnapshot) {
        status.scratch_error.clone_from(&self.error);
        self.kept.add_to_status(ctx, status);
    }

    /// Mounts or discards the scratch layers, as the node's state and the module's role require.
    pub fn reconcile(
        &mut self,
        ctx: &ModuleContext,
        controller: &Controller,
        engine: &EngineSupervisor,
        disk: &LocalReplica,
    ) {
        self.kept.refresh();
        if !ctx.node.maintenance.is_on() && !ctx.node.maintenance.has_package_run() {
            return self.discard(ctx);
        }
        let phase = controller.inputs().phase;
        let is_protected = match phase {
            Phase::Stopped | Phase::Waiting => !engine.is_running(),
            // An engine without a session may still be setting up its mounts.
            Phase::Joining | Phase::Second => engine.view().is_some_and(|view| view.session),
            _ => false,
        };
        // Mounting accesses the disk, which must not block this thread.
        let health = &controller.inputs().health;
        let is_usable = disk.unavailable.is_none() && health.is_storage_healthy();
        if !is_protected || !is_usable || !MountCheck::start_if_due(&mut self.check, phase) {
            return;
        }
        self.is_clean = false;
        let paths = list_covered_paths(&ctx.module);
        let storage = LayerStorage::new(&ctx.node.config, &ctx.module.name);
        let attach_all = move || {
            paths
                .iter()
                .try_for_each(|path| attach_layer(path, &storage))
        };
        let error = match disk.run_with_time_limit(attach_all) {
            Ok(result) => result.err().map(|err| err.to_string()),
            Err(failure) => Some(failure.without_hint()),
        };
        let error = error.map(|cause| {
            format!(
                "failed to mount a scratch layer, so package scripts cannot write to the \
                 replicated directories: {cause}; check that the kernel supports overlayfs"
            )
        });
        if let Some(text) = error.as_ref().filter(|_| error != self.error) {
            ctx.log_notice(text, ReasonCode::ScratchFailed);
        }
        self.error = error;
    }

    /// Removes the scratch layers, if there can be any, and keeps the files that were written.
    pub fn discard(&mut self, ctx: &ModuleContext) {
        if self.is_clean {
            return;
        }
        self.check = None;
        self.error = None;

        if let Some(writers) = unmount_layers(&ctx.module) {
            self.is_clean = true;
            self.kept.salvage_layers(writers);
        }
    }
}

/// Like [`ScratchLayers::discard`], for a module whose thread ends.
pub fn discard_scratch_layers(config: &LocalConfig, module: &Module) {
    if let Some(writers) = unmount_layers(module) {
        KeptWrites::new(LayerStorage::new(config, &module.name)).salvage_layers(writers);
    }
}

/// Unmounts the scratch layers of `module`. Returns `None` if one remains.
fn unmount_layers(module: &Module) -> Option<Writers> {
    let mut writers = Writers::None;
    for path in list_covered_paths(module) {
        writers = writers.max(scratch::seal(&path));
        if let Err(err) = scratch::detach(&path) {
            tracing::warn!(module = module.name, %err, "failed to unmount a scratch layer");
            return None;
        }
    }
    Some(writers)
}

/// Returns the paths that are write-protected on a node that is not the primary.
fn list_covered_paths(module: &Module) -> Vec<PathBuf> {
    let directories = module.directory_options();
    let paths = directories.iter().flat_map(|directory| {
        std::iter::once(&*directory.path).chain(directory.volume_mount_point())
    });
    paths.map(Path::to_owned).collect()
}

/// Mounts a layer on `path`, unless it has one or is writable anyway.
fn attach_layer(path: &Path, storage: &LayerStorage) -> io::Result<()> {
    if !has_protective_read_only_mount(path) {
        return Ok(());
    }
    let [preferred, fallback] = storage.allocate_layer();
    scratch::attach(path, &preferred)
        .or_else(|_| scratch::attach(path, &fallback))
        .map_err(|err| io::Error::new(err.kind(), format!("{}: {err}", path.display())))
}
