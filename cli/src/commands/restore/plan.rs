//! Checks a backup before anything is changed.

use super::module::ModuleControl;
use crate::render::format_count;
use fsrepl::engine::mount::mountinfo::canonicalize_mount_point;
use fsrepl::engine::options::EngineResult;
use fsrepl::restore::{
    Incoming, Operation, RESTORE_DIR, SourceSize, Target, locate_in_source, measure_source,
};
use fsrepl_types::report::{Failure, FailureKind, format_bytes};
use std::path::{Path, PathBuf};

/// The space in bytes that must remain free, for the journal and the replica's metadata.
const SPACE_MARGIN: u64 = 2 << 20;
/// Directories whose file systems have the same size, and whose free space differs by less than this
/// many bytes, are assumed to share a file system. The mounts hide their device numbers.
const SAME_DISK_TOLERANCE: u64 = 64 << 20;

/// A validated restore.
pub struct Plan {
    pub source: PathBuf,
    pub targets: Vec<Target>,
    sizes: Vec<SourceSize>,
}

impl Plan {
    /// Checks that `paths`, by default all directories, can be restored from `source`.
    pub fn build(
        control: &ModuleControl<'_>,
        source: &Path,
        paths: &[PathBuf],
    ) -> Result<Plan, Failure> {
        let plan = Plan::inspect_source(control, source, paths)?;
        // The space of an interrupted copy is freed first.
        if !control.initial_state.is_in_progress() {
            plan.check_space(control)?;
        }
        Ok(plan)
    }

    /// Returns the plan that repeats the interrupted `copy`.
    pub fn resume(control: &ModuleControl<'_>, copy: &Operation) -> Result<Plan, Failure> {
        let paths: Vec<_> = copy.targets.iter().map(Target::full_path).collect();
        let hint = "run the command on the node that has the source, or use --from or --undo";
        Plan::inspect_source(control, &copy.source, &paths).map_err(|failure| Failure {
            hint: hint.into(),
            ..failure
        })
    }

    fn inspect_source(
        control: &ModuleControl<'_>,
        source: &Path,
        paths: &[PathBuf],
    ) -> Result<Plan, Failure> {
        let targets = select_targets(control, paths)?;
        let (text, root) = (
            source.display().to_string(),
            targets[0].root.display().to_string(),
        );
        let hint = match text.trim_end_matches('/').strip_suffix(&root) {
            Some(top) if !top.is_empty() => format!(
                "the source must contain the directories under their full paths, so try --from {top}"
            ),
            _ if !paths.is_empty() => "check that the backup contains this path".to_owned(),
            _ => format!(
                "the source must contain the directories under their full paths, such as {}{root}",
                text.trim_end_matches('/')
            ),
        };
        let unusable = |reason: String| control.refuse(&reason, &hint);
        let source = canonicalize_mount_point(source).map_err(|err| {
            let reason = format!("failed to open {}: {err}", source.display());
            match err.kind() {
                std::io::ErrorKind::InvalidInput => {
                    control.refuse(&reason, "specify the link's target")
                }
                _ => unusable(reason),
            }
        })?;
        // The journal stores these paths as JSON.
        if let Some(path) = (paths.iter().chain([&source])).find(|path| path.to_str().is_none()) {
            let reason = format!("the path {} is not valid UTF-8", path.display());
            return Err(control.refuse(&reason, "give its parent directory, or rename it"));
        }
        let mut sizes = Vec::new();
        for target in &targets {
            check_destination(control, target)?;
            let path =
                locate_in_source(&source, target).map_err(|err| unusable(err.to_string()))?;
            let is_inside =
                |root: &&PathBuf| path.starts_with(root.canonicalize().as_ref().unwrap_or(root));
            if let Some(root) = control.roots.iter().find(is_inside) {
                return Err(control.refuse(
                    &format!("the source is inside {}", root.display()),
                    "put the backup outside the replicated directories",
                ));
            }
            let tables = control
                .module
                .replicate
                .iter()
                .filter(|table| target.is_whole_directory() && table.directory == target.root);
            if let Some(missing) = tables
                .flat_map(|table| &table.require)
                .find(|one| path.join(one).symlink_metadata().is_err())
            {
                return Err(unusable(format!(
                    "{} lacks the required path {}",
                    path.display(),
                    missing.display()
                )));
            }
            control.refuse_obstacles(target, Incoming::Backup(&path))?;
            sizes.push(measure_source(&source, target).map_err(|err| unusable(err.to_string()))?);
        }
        if sizes.iter().all(|size| size.files == 0) {
            return Err(unusable(format!(
                "{} contains no files to restore",
                source.display()
            )));
        }
        Ok(Plan {
            source,
            targets,
            sizes,
        })
    }

    pub fn count_bytes(&self) -> u64 {
        self.sizes.iter().map(|size| size.bytes).sum()
    }

    /// Returns the steps of the plan.
    pub fn describe(&self) -> Vec<String> {
        let describe = |(target, size): (&Target, &SourceSize)| {
            let (files, bytes) = (format_count(size.files, "file"), format_bytes(size.bytes));
            format!(
                "replace {} with {files} ({bytes}) from {}",
                target.full_path().display(),
                self.source.display()
            )
        };
        let steps = self.targets.iter().zip(&self.sizes).map(describe);
        steps
            .chain(["preserve the replaced files, so that the restore can be undone".to_owned()])
            .collect()
    }

    /// Checks the free space on both nodes, as far as the directories are available now.
    pub fn check_space(&self, control: &ModuleControl<'_>) -> EngineResult {
        let disks: Vec<_> = (self.targets.iter())
            .map(|target| control.measure_local_disk(&target.root))
            .collect();
        for (target, disk) in self.targets.iter().zip(&disks) {
            let Some((total, free)) = *disk else { continue };
            let is_same = |other: &Option<(u64, u64)>| {
                other.is_some_and(|other| {
                    other.0 == total && other.1.abs_diff(free) < SAME_DISK_TOLERANCE
                })
            };
            let sharing = self
                .sizes
                .iter()
                .zip(&disks)
                .filter(|(_, other)| is_same(other));
            let needed = sharing.map(|(size, _)| size.space).sum::<u64>() + SPACE_MARGIN;
            let nodes = [("this node".to_owned(), free)]
                .into_iter()
                .chain(control.measure_peer_free_space(&target.root));
            if let Some((node, free)) = nodes
                .min_by_key(|(_, free)| *free)
                .filter(|(_, free)| *free < needed)
            {
                let reason = format!(
                    "it needs {} in {}, but {node} has {} free",
                    format_bytes(needed),
                    target.root.display(),
                    format_bytes(free)
                );
                return Err(control.refuse(&reason, "the current files are preserved, so free some space, or restore less with --path"));
            }
        }
        Ok(())
    }
}

/// Refuses a target that cannot be put in place.
fn check_destination(control: &ModuleControl<'_>, target: &Target) -> EngineResult {
    let (exclude, path) = (control.find_exclusions(&target.root), target.full_path());
    if exclude.matches_path(RESTORE_DIR.as_ref()) {
        return Err(control.refuse(
            &format!("an exclude pattern matches {RESTORE_DIR}"),
            "narrow the pattern in module.toml",
        ));
    }
    if !target.is_whole_directory() && exclude.is_path_excluded(&target.path) {
        return Err(control.refuse(
            &format!("{} is excluded from replication", path.display()),
            "copy it on the primary instead",
        ));
    }
    let mut parents = path
        .ancestors()
        .skip(1)
        .take_while(|parent| parent.starts_with(&target.root) && *parent != target.root);
    match parents.find(|parent| {
        parent
            .symlink_metadata()
            .is_ok_and(|metadata| !metadata.is_dir())
    }) {
        Some(parent) => Err(control.refuse(
            &format!("{} is no longer a directory", parent.display()),
            "pass that path to --path instead",
        )),
        None => Ok(()),
    }
}

/// Returns the targets for `paths`, without those that another one contains.
fn select_targets(control: &ModuleControl<'_>, paths: &[PathBuf]) -> Result<Vec<Target>, Failure> {
    let roots = &control.roots;
    if paths.is_empty() && roots.len() < control.module.replicate.len() {
        return Err(control.refuse(
            super::module::RAW_VOLUME,
            "restore the other directories with --path",
        ));
    }
    let find = |path: &PathBuf| {
        Target::find(roots, path).ok_or_else(|| {
            let names: Vec<_> = roots
                .iter()
                .map(|root| root.display().to_string())
                .collect();
            let reason = format!(
                "{} is not a path in the module's directories",
                path.display()
            );
            Failure::new(
                FailureKind::Usage,
                control.operation(),
                reason,
                format!("give a full path in {}", names.join(" or ")),
            )
        })
    };
    let mut targets: Vec<Target> = (if paths.is_empty() { roots } else { paths })
        .iter()
        .map(find)
        .collect::<Result<_, _>>()?;
    targets.sort_by_key(Target::full_path);
    targets.dedup_by(|inner, outer| inner.full_path().starts_with(outer.full_path()));
    Ok(targets)
}
