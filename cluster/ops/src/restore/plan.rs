//! Checks a backup before anything is changed.

use super::module::ModuleControl;
use super::raw::{RawImage, is_raw_volume};
use super::volume::Volume;
use cluster_api::backup::BackupSelection;
use cluster_config::ReplicateConfig;
use fsrepl::engine::mount::mountinfo::{canonicalize_mount_point, leads_into};
use fsrepl::engine::options::EngineResult;
use fsrepl::identity::META_DIR;
use fsrepl::objects::trees::measure_tree_usage;
use fsrepl::os::resolved_dir::open_configured_dir;
use fsrepl_tools::restore::{
    Incoming, Operation, RESTORE_DIR, SourceSize, Target, locate_in_source, measure_source,
};
use fsrepl_types::report::{Failure, FailureKind, format_bytes, format_count};
use std::path::{Path, PathBuf};

/// The space in bytes that must remain free, for the journal and the replica's metadata.
const SPACE_MARGIN: u64 = 2 << 20;
/// Directories whose file systems have the same size, and whose free space differs by less than
/// this many bytes, are assumed to share a file system. The mounts hide their device numbers.
const SAME_DISK_TOLERANCE: u64 = 64 << 20;

/// A validated restore.
pub struct Plan {
    pub source: PathBuf,
    pub targets: Vec<Target>,
    sizes: Vec<SourceSize>,
    /// The raw volumes. There are none unless `no_preserve` is true.
    pub images: Vec<RawImage>,
    pub no_preserve: bool,
}

impl Plan {
    /// Checks that `selection` can be restored, after the volume `reformatted` has been emptied.
    pub fn build(
        control: &ModuleControl<'_>,
        selection: &BackupSelection,
        reformatted: Option<&Volume<'_>>,
    ) -> Result<Plan, Failure> {
        let plan = Plan::inspect_source(
            control,
            &selection.source,
            &selection.paths,
            selection.no_preserve,
        )?;
        if let Some(volume) = reformatted {
            let is_whole_volume = |(target, _): &(&Target, _)| {
                target.root == volume.mount && target.is_whole_directory()
            };
            let Some((_, size)) = plan.targets.iter().zip(&plan.sizes).find(is_whole_volume) else {
                let hint = format!("add --path {}", volume.mount.display());
                return Err(control.refuse(
                    "the reformatted volume would not be restored completely",
                    &hint,
                ));
            };
            plan.check_free_space(
                control,
                volume.mount,
                size.space,
                ("the empty volume", volume.estimate_capacity()),
            )?;
        }
        // Such a restore forgets an interrupted one, which may have left any directory incomplete.
        if selection.is_irreversible()
            && control.initial_state.may_be_incomplete()
            && !selection.paths.is_empty()
        {
            return Err(control.refuse("an earlier restore is unfinished", "omit --path"));
        }
        // The space of an interrupted copy is freed first.
        if !control.initial_state.is_in_progress() {
            plan.check_space(control, reformatted.map(|volume| volume.mount))?;
        }
        Ok(plan)
    }

    /// Returns the plan that repeats the interrupted `copy`.
    pub fn resume(control: &ModuleControl<'_>, copy: &Operation) -> Result<Plan, Failure> {
        let paths: Vec<_> = copy.targets.iter().map(Target::full_path).collect();
        let hint = "run the command on the node that has the source, or use --from or --undo";
        Plan::inspect_source(control, &copy.source, &paths, false).map_err(|failure| Failure {
            hint: hint.into(),
            ..failure
        })
    }

    fn inspect_source(
        control: &ModuleControl<'_>,
        source: &Path,
        paths: &[PathBuf],
        no_preserve: bool,
    ) -> Result<Plan, Failure> {
        if no_preserve && !paths.is_empty() {
            return Err(control.refuse(
                "--no-preserve applies only to the whole module",
                "omit --path",
            ));
        }
        let raw_volumes = Vec::from_iter(
            control
                .module
                .replicate
                .iter()
                .filter(|table| paths.is_empty() && is_raw_volume(table)),
        );
        if let Some(table) = raw_volumes.first().filter(|_| !no_preserve) {
            let reason = format!(
                "the content of the raw volume {} cannot be preserved",
                table.name
            );
            return Err(control.refuse(
                &reason,
                "add --no-preserve, or restore other data with --path",
            ));
        }
        let targets = select_targets(control, paths)?;
        let first = targets
            .first()
            .map_or_else(|| &raw_volumes[0].directory, |target| &target.root);
        let (text, root) = (source.display().to_string(), first.display().to_string());
        let hint = match text.trim_end_matches('/').strip_suffix(&root) {
            Some(top) if !top.is_empty() => format!(
                "the source must contain the directories under their full paths, \
                 so try --from {top}"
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
        if let Some(path) = paths
            .iter()
            .chain([&source])
            .find(|path| path.to_str().is_none())
        {
            let reason = format!("the path {} is not valid UTF-8", path.display());
            return Err(control.refuse(&reason, "give its parent directory, or rename it"));
        }
        let mut sizes = Vec::new();
        for target in &targets {
            check_destination(control, target)?;
            let path =
                locate_in_source(&source, target).map_err(|err| unusable(err.to_string()))?;
            let is_inside = |root: &&PathBuf| {
                let root = root.canonicalize().unwrap_or_else(|_| root.to_path_buf());
                path.starts_with(&root) || leads_into(&path, &root).unwrap_or(false)
            };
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
                .find(|name| path.join(name).symlink_metadata().is_err())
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
        let open_image = |table: &&ReplicateConfig| {
            let image = RawImage::open(&source, table).map_err(|err| unusable(err.to_string()))?;
            match source == Path::new("/") {
                true => Err(control.refuse(
                    "the source is the volume itself",
                    "extract the backup elsewhere",
                )),
                false => Ok(image),
            }
        };
        let images = raw_volumes
            .iter()
            .map(open_image)
            .collect::<Result<Vec<_>, _>>()?;
        if images.is_empty() && sizes.iter().all(|size| size.files == 0) {
            return Err(unusable(format!(
                "{} contains no files to restore",
                source.display()
            )));
        }
        Ok(Plan {
            source,
            targets,
            sizes,
            images,
            no_preserve,
        })
    }

    /// Fails if the source has lost files since the plan was made. It may have depended on the
    /// application, or show the replicated files through a network file system.
    pub fn check_source_is_complete(&self, control: &ModuleControl<'_>) -> EngineResult {
        let is_complete = |(target, planned): (&Target, &SourceSize)| {
            measure_source(&self.source, target).is_ok_and(|size| size.files >= planned.files)
        };
        if self.targets.iter().zip(&self.sizes).all(is_complete) {
            return Ok(());
        }
        let reason = format!("files have disappeared from {}", self.source.display());
        let hint = "use a source that does not depend on the module";
        Err(control.operation.fail(FailureKind::Failed, reason, hint))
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
        let images = self.images.iter().map(|image| {
            format!(
                "OVERWRITE volume {} with its image ({}) from {}",
                image.volume,
                format_bytes(image.size),
                self.source.display()
            )
        });
        let preservation = match self.no_preserve {
            true => {
                "DELETE the replaced data first, and all files that earlier restores have preserved"
            }
            false => "preserve the replaced files, so that the restore can be undone",
        };
        steps
            .chain(images)
            .chain([preservation.to_owned()])
            .collect()
    }

    /// Returns the additional bytes that each target needs.
    fn list_needed_space(&self, control: &ModuleControl<'_>) -> Vec<u64> {
        let measure = |(target, size): (&Target, &SourceSize)| {
            if !self.no_preserve || !control.is_readable_here(&target.root) {
                return size.space;
            }
            let exclude = control.find_exclusions(&target.root);
            let is_kept = |path: &Path| {
                [META_DIR, RESTORE_DIR].map(Path::new).contains(&path) || exclude.matches_path(path)
            };
            // The primary does not list the work area.
            let preserved = open_configured_dir(&target.root.join(RESTORE_DIR))
                .map_or(0, |tree| measure_tree_usage(tree, |_| false));
            let current = open_configured_dir(&target.root)
                .map_or(0, |tree| measure_tree_usage(tree, is_kept));
            size.space.saturating_sub(current + preserved)
        };
        self.targets.iter().zip(&self.sizes).map(measure).collect()
    }

    /// Checks the free space on both nodes, as far as the directories are available now. The
    /// current content of the volume at `emptied` does not count.
    pub fn check_space(&self, control: &ModuleControl<'_>, emptied: Option<&Path>) -> EngineResult {
        let needed = self.list_needed_space(control);
        let disks: Vec<_> = self
            .targets
            .iter()
            .map(|target| {
                control
                    .measure_local_disk(&target.root)
                    .filter(|_| emptied != Some(&target.root))
            })
            .collect();
        for (target, disk) in self.targets.iter().zip(&disks) {
            let Some((total, free)) = *disk else { continue };
            let is_same = |other: &Option<(u64, u64)>| {
                other.is_some_and(|other| {
                    other.0 == total && other.1.abs_diff(free) < SAME_DISK_TOLERANCE
                })
            };
            let sharing = needed
                .iter()
                .zip(&disks)
                .filter(|(_, other)| is_same(other));
            self.check_free_space(
                control,
                &target.root,
                sharing.map(|(bytes, _)| bytes).sum(),
                ("this node", free),
            )?;
        }
        // A volume's file system may report more space than the disk below its image has.
        let files = self.targets.iter().map(|target| &target.root).zip(needed);
        let images = self
            .images
            .iter()
            .map(|image| (&image.directory, image.allocated));
        let backing = Vec::from_iter(
            files
                .chain(images)
                .map(|(root, bytes)| (root, bytes, control.measure_backing_space(root))),
        );
        for (root, _, nodes) in &backing {
            for (node, free) in nodes {
                let is_same = |other: &(String, u64)| {
                    other.0 == *node && other.1.abs_diff(*free) < SAME_DISK_TOLERANCE
                };
                let sharing = backing
                    .iter()
                    .filter(|(.., others)| others.iter().any(is_same));
                self.check_free_space(
                    control,
                    root,
                    sharing.map(|(_, bytes, _)| bytes).sum(),
                    (node, *free),
                )?;
            }
        }
        Ok(())
    }

    fn check_free_space(
        &self,
        control: &ModuleControl<'_>,
        root: &Path,
        bytes: u64,
        (node, free): (&str, u64),
    ) -> EngineResult {
        // A full disk must not prevent a restore that makes room for itself.
        let needed = if self.no_preserve && bytes == 0 {
            0
        } else {
            bytes + SPACE_MARGIN
        };
        if free >= needed {
            return Ok(());
        }
        let reason = format!(
            "it needs {} in {}, but {node} has {} free",
            format_bytes(needed),
            root.display(),
            format_bytes(free)
        );
        let hint = match self.no_preserve {
            true => "free some space",
            false => {
                "free some space, restore less with --path, or give up the current files with \
                 --no-preserve"
            }
        };
        Err(control.refuse(&reason, hint))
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
                control.operation.title(),
                reason,
                match names.is_empty() {
                    true => "omit --path".to_owned(),
                    false => format!("give a full path in {}", names.join(" or ")),
                },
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
