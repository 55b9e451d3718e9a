//! Examines the directories and volumes that a configuration adds to a module or removes from it.

use super::build_unusable_config_failure;
use crate::daemon::node::Node;
use cluster_api::apply::{AddedStorage, RemovedStorage, StorageSpace};
use cluster_config::{Module, ReplicateConfig};
use fsrepl::engine::mount::has_engine_mount;
use fsrepl::engine::mount::private::DetachedView;
use fsrepl::engine::records::registry::Registry;
use fsrepl::engine::volume::has_user_files;
use fsrepl::identity::{Location, META_DIR};
use fsrepl::objects::trees::measure_tree_usage;
use fsrepl::os::free_space::measure_free_bytes;
use fsrepl::os::sys::is_media_error;
use fsrepl_types::report::Failure;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

/// The time after which the measurement of a module's new storage ends with a lower bound.
const MEASUREMENT_TIMEOUT: Duration = Duration::from_secs(5);

fn describe(table: &ReplicateConfig) -> String {
    match table.volume {
        Some(_) => format!("volume {}", table.name),
        None => table.directory.display().to_string(),
    }
}

fn is_loaded(node: &Node, module: &Module, table: &ReplicateConfig) -> bool {
    node.modules.get(&module.name).is_some_and(|handle| {
        handle
            .module
            .replicate
            .iter()
            .any(|old| old.directory == table.directory)
    })
}

/// Returns false if no engine has served or received `dir`. An engine registers it before it
/// does either.
fn may_be_replicated(node: &Node, dir: &Path) -> bool {
    let registry = Registry::new(&node.config.paths.state);
    // The mount of an engine may block.
    has_engine_mount(dir)
        || match dir.canonicalize() {
            Ok(path) => !matches!(registry.lookup(&path), Ok(None)),
            Err(err) => is_media_error(&err),
        }
}

/// Returns false for a former replicated directory, because the engine preserves its files.
fn has_unreplicated_files(dir: &Path) -> bool {
    let read = |root: File| Location::read("", dir.to_owned(), root.into()).ok();
    let location = File::open(dir).ok().and_then(read);
    has_user_files(dir) && !location.is_some_and(|location| location.was_replicated())
}

pub(super) fn describe_removed(
    node: &Node,
    module: &Module,
    table: &ReplicateConfig,
) -> RemovedStorage {
    RemovedStorage {
        module: module.name.clone(),
        description: describe(table),
        is_used: match table.volume {
            Some(_) => !table.is_image_missing(),
            None => may_be_replicated(node, &table.directory),
        },
    }
}

/// Describes the storage of `module` that its replica on this node lacks. There is none before the
/// first start, at which the operator chooses the source of all directories.
pub(super) fn describe_added(
    node: &Node,
    module: &Module,
    measures_space: bool,
) -> Vec<AddedStorage> {
    let (_, statuses) = node.status_store.local_module_statuses_with_version();
    let facts = statuses
        .get(&module.name)
        .and_then(|status| status.facts.as_ref());
    let has_data = facts
        .map(|facts| &facts.candidate.replica)
        .is_some_and(|replica| replica.current.is_some() && !replica.is_dataless);
    if !has_data || module.is_dataless {
        return Vec::new();
    }
    let deadline = Instant::now() + MEASUREMENT_TIMEOUT;
    let describe_table = |table: &ReplicateConfig| {
        let (is_loaded, is_new) = (
            is_loaded(node, module, table),
            !may_be_replicated(node, &table.directory),
        );
        (is_new || !is_loaded).then(|| AddedStorage {
            module: module.name.clone(),
            description: describe(table),
            is_loaded,
            has_files: is_new && has_unreplicated_files(&table.directory),
            filled_from: table
                .volume
                .iter()
                .flat_map(|volume| &volume.copy_from)
                .find(|dir| is_new && !may_be_replicated(node, dir) && has_unreplicated_files(dir))
                .map(|dir| dir.display().to_string()),
            space: (measures_space && is_new)
                .then(|| measure_space(table, deadline))
                .flatten(),
        })
    };
    module.replicate.iter().filter_map(describe_table).collect()
}

fn measure_space(table: &ReplicateConfig, deadline: Instant) -> Option<StorageSpace> {
    // The source of a volume is mounted on the primary. The secondary measures the same files.
    let measure = |dir: &Path| {
        let root = DetachedView::open(dir).and_then(|view| view.open_root());
        root.map_or(0, |root| {
            measure_tree_usage(root, |path| {
                path == Path::new(META_DIR) || Instant::now() > deadline
            })
        })
    };
    let allocated = measure(&table.directory);
    let size = match &table.volume {
        None => allocated,
        Some(volume) if volume.thin => volume.copy_from.as_deref().map_or(0, measure),
        Some(volume) => volume.size,
    };
    // The default directory of a volume does not exist yet.
    let disk = table
        .directory
        .ancestors()
        .find_map(|dir| File::open(dir).ok())?;
    Some(StorageSpace {
        size,
        allocated,
        free: measure_free_bytes(&disk).ok()?,
        device: disk.metadata().ok()?.dev(),
    })
}

/// Returns the directories and volumes of the loaded module that `module` does not use.
pub(super) fn list_removed(node: &Node, module: &Module) -> Vec<ReplicateConfig> {
    let loaded = node
        .modules
        .get(&module.name)
        .filter(|handle| !handle.module.is_dataless);
    let mut tables = loaded.map_or_else(Vec::new, |handle| handle.module.replicate.clone());
    tables.retain(|old| {
        module
            .replicate
            .iter()
            .all(|new| new.directory != old.directory)
    });
    tables
}

/// Rejects a return to files that have been copied into a volume, and have not changed with it.
pub(super) fn check_superseded(node: &Node, module: &Module) -> Result<(), Failure> {
    let registry = Registry::new(&node.config.paths.state);
    for path in module.replicate.iter().map(|table| &table.directory) {
        // The mount of an engine may block, and that engine has made the same check.
        if !has_engine_mount(path)
            && let Ok(path) = path.canonicalize()
            && let Err(failure) = registry.ensure_not_retired(&path)
        {
            return Err(build_unusable_config_failure(
                node,
                failure.without_hint(),
                &failure.hint,
            ));
        }
    }
    for table in module
        .replicate
        .iter()
        .filter(|table| !is_loaded(node, module, table))
    {
        check_unused_image(node, module, table)?;
    }
    // A source that was never replicated has no record. The application would simply find it again.
    let uncovers_source = |table: &ReplicateConfig| {
        table.volume.as_ref().is_some_and(|volume| {
            volume.mount.is_some() && volume.mount == volume.copy_from && !table.is_image_missing()
        })
    };
    let name = &module.name;
    if node.status_store.desired_state(name).started
        && let Some(volume) = list_removed(node, module).into_iter().find(uncovers_source)
    {
        let reason = format!(
            "without volume {}, {name} would use the old files in its `copy_from` again",
            volume.name
        );
        let hint = format!(
            "keep the volume; to give up what was written to it, run `understudy stop {name}` first"
        );
        return Err(build_unusable_config_failure(node, reason, &hint));
    }
    Ok(())
}

/// Rejects the image of an abandoned attempt to add the volume `table`, because the application has
/// continued to use the source.
fn check_unused_image(
    node: &Node,
    module: &Module,
    table: &ReplicateConfig,
) -> Result<(), Failure> {
    let directories = module.directory_options();
    let is_selected = |index: usize| directories[index].path == table.directory;
    let sources = Registry::new(&node.config.paths.state).list_unretired_sources(
        &module.name,
        &directories,
        is_selected,
    )?;
    match sources.first().filter(|_| !table.is_image_missing()) {
        Some(source) => Err(build_unusable_config_failure(
            node,
            format!(
                "the image of {} already exists, and may be older than {}",
                describe(table),
                source.display()
            ),
            "choose another `name` or `directory` for the volume, and move that image away",
        )),
        None => Ok(()),
    }
}
