//! The part of `release` that concerns volumes. Their files stay in the images, so the mount points
//! must not show the outdated files that `volume create --from` has left below them.

use crate::args::Global;
use crate::output;
use cluster_config::{load_cluster, load_module};
use fsrepl::engine::mount::guard::record::{GuardRecord, GuardedDirectory};
use fsrepl::engine::mount::mountinfo::canonicalize_mount_point;
use fsrepl::engine::mount::{has_protective_read_only_mount, remove_stale_mounts, scratch};
use fsrepl::engine::options::EngineResult;
use fsrepl::engine::records::registry::ReplicaRecord;
use fsrepl::engine::volume::superseded::{find_image, has_superseded_files, set_aside};
use fsrepl_types::report::Failure;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

/// The path at which an application has found the files of a volume.
pub struct ReleasedVolume {
    module: String,
    path: PathBuf,
    /// The directories that may hold the image.
    image_directories: Vec<PathBuf>,
    was_protected: bool,
}

impl ReleasedVolume {
    /// Returns the volumes of the replicas in `records`. Call it before they are opened, which
    /// removes their write protection.
    pub fn list(records: &[ReplicaRecord], global: &Global) -> Vec<ReleasedVolume> {
        let modules = BTreeSet::from_iter(records.iter().map(|record| &record.name));
        modules
            .into_iter()
            .flat_map(|module| list_volumes_of_module(module, records, global))
            .collect()
    }

    /// Moves the outdated files aside, and then makes the path writable.
    pub fn release(&self, global: &Global) -> EngineResult {
        let fail = |err| {
            let operation = format!("cannot inspect the volume of {}", self.path.display());
            Failure::from_io(operation, &err, "check its disks, and repeat the command")
        };

        // Without an image, the files at the path are the only ones.
        if let Some(image) = self.find_image().map_err(fail)? {
            let mut moved_to = None;
            if has_superseded_files(&self.path, &image, self.was_protected).map_err(fail)? {
                moved_to = Some(set_aside(&self.path)?);
            }
            self.print_result(&image, moved_to.as_deref(), global);
        }
        remove_stale_mounts(&self.path).map(drop)
    }

    fn find_image(&self) -> io::Result<Option<PathBuf>> {
        for directory in &self.image_directories {
            if let Some(image) = find_image(directory)? {
                return Ok(Some(image));
            }
        }
        Ok(None)
    }

    fn print_result(&self, image: &Path, moved_to: Option<&Path>, global: &Global) {
        if global.json {
            let event = json!({
                "schema": output::SCHEMA,
                "event": "volume_released",
                "name": self.module,
                "directory": self.path.to_string_lossy(),
                "image": image.to_string_lossy(),
                "superseded": moved_to.map(Path::to_string_lossy),
            });
            return output::print_line(&event.to_string());
        }

        let module = &self.module;
        let path = self.path.display();
        output::print_line(&format!(
            "{module}: the files of {path} are in the image {}; mount it there with `mount -o \
             loop` before you start the application",
            image.display()
        ));
        if let Some(moved_to) = moved_to {
            output::print_line(&format!(
                "{module}: the outdated files from before the volume have been moved to {}",
                moved_to.display()
            ));
        }
    }
}

fn list_volumes_of_module(
    module: &str,
    records: &[ReplicaRecord],
    global: &Global,
) -> Vec<ReleasedVolume> {
    let mut paths = BTreeMap::new();
    for directory in list_directories(module, global) {
        if let Some(mount_point) = directory.mount_point {
            let path = canonicalize_mount_point(&mount_point).unwrap_or(mount_point);
            paths.insert(path, vec![directory.path]);
        }
    }

    // Only the registry remembers a directory whose volume has since been removed from the module.
    let (retired, current): (Vec<_>, Vec<_>) = records
        .iter()
        .filter(|record| record.name == module)
        .partition(|record| record.retired);
    let current = Vec::from_iter(current.iter().map(|record| PathBuf::from(&record.dir)));
    for record in retired {
        let path = PathBuf::from(&record.dir);
        paths.entry(path).or_insert_with(|| current.clone());
    }

    let describe = |(path, image_directories): (PathBuf, _)| ReleasedVolume {
        module: module.to_owned(),
        was_protected: has_protective_read_only_mount(&path) || scratch::is_mounted(&path),
        path,
        image_directories,
    };
    paths.into_iter().map(describe).collect()
}

/// Returns the directories of `module` according to the daemon's record and the configuration.
/// Either may be missing or invalid, which must not prevent the removal of the package.
fn list_directories(module: &str, global: &Global) -> Vec<GuardedDirectory> {
    let recorded = GuardRecord::load(&global.state, module).unwrap_or_else(|err| {
        tracing::warn!(
            "cannot read the record of the protected paths of {module}: {err}; if the mount point \
             of a volume stays read-only, unmount it"
        );
        None
    });
    let configured = load_cluster(&global.config)
        .and_then(|cluster| load_module(&global.config, module, &cluster))
        .ok();
    let has_files = global.config.join("modules").join(module).exists();
    if recorded.is_none() && configured.is_none() && has_files {
        tracing::warn!(
            "cannot read the configuration of {module}; if it has volumes, their mount points \
             stay read-only until you unmount them"
        );
    }

    let mut directories = recorded.map_or_else(Vec::new, |record| record.directories);
    if let Some(mut module) = configured {
        module.resolve_volume_directories(&global.state);
        directories.extend(
            module
                .directory_options()
                .iter()
                .map(GuardedDirectory::from),
        );
    }
    directories
}
