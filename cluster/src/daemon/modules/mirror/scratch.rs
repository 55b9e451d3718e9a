//! Covers the write-protected directories with scratch layers while package scripts may run, so
//! that the scripts succeed without modifying the replica (ADR 98).

use super::context::ModuleContext;
use super::data::LocalReplica;
use super::engine::EngineSupervisor;
use super::mount_check::MountCheck;
use crate::daemon::node::LocalConfig;
use cluster_config::Module;
use cluster_core::controller::Controller;
use cluster_core::failover::{Phase, ReasonCode};
use fsrepl::engine::mount::{has_protective_read_only_mount, scratch};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::{fs, io, thread};
use uuid::Uuid;

/// The state of a module's scratch layers.
#[derive(Default)]
pub(super) struct ScratchLayers {
    /// True if no layer can exist. It is false at first, because an earlier daemon may
    /// have left one.
    is_clean: bool,
    check: Option<MountCheck>,
    /// The reason why a layer could not be mounted.
    error: Option<String>,
}

impl ScratchLayers {
    pub fn error(&self) -> Option<String> {
        self.error.clone()
    }

    /// Mounts or discards the scratch layers, as the node's state and the module's role require.
    pub fn reconcile(
        &mut self,
        ctx: &ModuleContext,
        controller: &Controller,
        engine: &EngineSupervisor,
        disk: &LocalReplica,
    ) {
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
        let storage = list_storage_directories(&ctx.node.config, &ctx.module);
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

    /// Discards the scratch layers, if there can be any.
    pub fn discard(&mut self, ctx: &ModuleContext) {
        if !self.is_clean {
            *self = ScratchLayers {
                is_clean: discard_scratch_layers(&ctx.node.config, &ctx.module),
                ..ScratchLayers::default()
            };
        }
    }
}

/// Unmounts the scratch layers of `module`, and deletes their content in the background. Returns
/// false if one remains.
pub fn discard_scratch_layers(config: &LocalConfig, module: &Module) -> bool {
    if let Err(err) = list_covered_paths(module)
        .iter()
        .try_for_each(|path| scratch::detach(path))
    {
        tracing::warn!(module = module.name, %err, "failed to unmount a scratch layer");
        return false;
    }
    let (storage, next) = (
        list_storage_directories(config, module),
        NEXT_SERIAL.load(SeqCst),
    );
    let delete = move || {
        let layers = storage.iter().flat_map(fs::read_dir).flatten().flatten();
        // A new layer may have been created since.
        for layer in
            layers.filter(|layer| !is_created_since(&layer.file_name().to_string_lossy(), next))
        {
            if let Err(err) = fs::remove_dir_all(layer.path()) {
                tracing::debug!(%err, "failed to delete {}", layer.path().display());
            }
        }
    };
    // If the thread does not start, the next call deletes these layers.
    let _ = thread::Builder::new().name("scratch".into()).spawn(delete);
    true
}

/// Returns the paths that are write-protected on a node that is not the primary.
fn list_covered_paths(module: &Module) -> Vec<PathBuf> {
    let directories = module.directory_options();
    let paths = directories.iter().flat_map(|directory| {
        std::iter::once(&*directory.path).chain(directory.volume_mount_point())
    });
    paths.map(Path::to_owned).collect()
}

/// Returns the directories that may store the layers, in order of preference. The second one is
/// for a state directory that cannot hold an overlay, for example because it is on one.
fn list_storage_directories(config: &LocalConfig, module: &Module) -> [PathBuf; 2] {
    [&config.paths.state, &config.paths.run].map(|base| base.join("scratch").join(&module.name))
}

/// Mounts a layer on `path`, unless it has one or is writable anyway.
fn attach_layer(path: &Path, [preferred, fallback]: &[PathBuf; 2]) -> io::Result<()> {
    if !has_protective_read_only_mount(path) {
        return Ok(());
    }
    let name = generate_layer_name();
    scratch::attach(path, &preferred.join(&name))
        .or_else(|_| scratch::attach(path, &fallback.join(&name)))
        .map_err(|err| io::Error::new(err.kind(), format!("{}: {err}", path.display())))
}

/// Distinguishes the layers of this process from those of earlier daemons.
static PROCESS_ID: LazyLock<Uuid> = LazyLock::new(Uuid::new_v4);
/// The serial number of the next layer.
static NEXT_SERIAL: AtomicU64 = AtomicU64::new(0);

fn generate_layer_name() -> String {
    format!("{}.{}", *PROCESS_ID, NEXT_SERIAL.fetch_add(1, SeqCst))
}

/// Returns true if this process has created the layer `name` with at least the serial
/// number `first`.
fn is_created_since(name: &str, first: u64) -> bool {
    name.split_once('.').is_some_and(|(process, serial)| {
        process == PROCESS_ID.to_string() && serial.parse().is_ok_and(|serial: u64| serial >= first)
    })
}
