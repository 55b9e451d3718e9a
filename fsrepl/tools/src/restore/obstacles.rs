//! Finds the reasons why a target cannot be replaced without losing files.

use super::{ABSENT, RESERVED_NAMES, Target};
use fsrepl::apply::Exclude;
use fsrepl::os::sys::stat_if_present;
use rustix::fs::CWD;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// A reason to refuse a restore or its reversal. Each path is the one that the application uses.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    #[error("{} is no longer a directory of the module", .0.display())]
    RemovedRoot(PathBuf),
    #[error("the directory {} no longer exists", .0.display())]
    MissingParent(PathBuf),
    /// They were deleted by hand, or another directory's copy of the journal has outlived them.
    #[error("the files that were stored for {} have been deleted", .0.display())]
    MissingSlot(PathBuf),
    /// Excluded files are never installed, so the preserved one would be lost.
    #[error("the preserved {} is now excluded from replication", .0.display())]
    NewlyExcluded(PathBuf),
    /// Replacing the directory would delete the excluded files of both nodes.
    #[error("a file must replace the directory {}, which may contain excluded files", .0.display())]
    DirectoryWithExclusions(PathBuf),
}

impl Obstacle {
    /// Returns the operator's next step.
    pub fn hint(&self) -> &'static str {
        match self {
            Obstacle::RemovedRoot(_) => "add it to module.toml again",
            Obstacle::MissingParent(_) => "create it on the primary",
            Obstacle::MissingSlot(_) => "restore a backup with --from instead",
            Obstacle::NewlyExcluded(_) => "remove the pattern from module.toml first",
            Obstacle::DirectoryWithExclusions(_) => "rename or delete it on the primary",
        }
    }
}

/// The files that are to replace a target.
#[derive(Clone, Copy, Debug)]
pub enum Incoming<'a> {
    /// The target's counterpart in a backup.
    Backup(&'a Path),
    /// The application's own files, which an earlier operation has preserved at this path.
    Preserved(&'a Path),
}

/// Returns the first obstacle to replacing `target`, whose directory is accessible at `root`.
/// Only the directories that can contain excluded files are read.
pub fn find_obstacle(
    root: &Path,
    target: &Target,
    exclude: &Exclude,
    incoming: Incoming<'_>,
) -> io::Result<Option<Obstacle>> {
    let (Incoming::Backup(top) | Incoming::Preserved(top)) = incoming;
    let is_preserved = matches!(incoming, Incoming::Preserved(_));
    let is_directory = |path: &Path| match path.symlink_metadata() {
        Err(err) if fsrepl::os::sys::is_media_error(&err) => Err(err),
        found => Ok(found.is_ok_and(|metadata| metadata.is_dir())),
    };
    let is_absent = is_preserved && top.with_extension(ABSENT).try_exists()?;
    if !is_absent && stat_if_present(CWD, top)?.is_none() {
        return Ok(Some(Obstacle::MissingSlot(target.full_path())));
    }
    // The restore of a backup creates the parents.
    if let Some(parent) = target.path.parent().filter(|_| is_preserved)
        && !parent.as_os_str().is_empty()
        && !is_directory(&root.join(parent))?
    {
        return Ok(Some(Obstacle::MissingParent(target.root.join(parent))));
    }
    let mut pending = vec![(top.to_owned(), target.path.clone())];
    while let Some((stored, path)) = pending.pop() {
        let is_root = path.as_os_str().is_empty();
        let metadata = match stored.symlink_metadata() {
            Err(err) if err.kind() == io::ErrorKind::NotFound => continue,
            metadata => metadata?,
        };
        if !is_root && exclude.matches_path(&path) {
            if is_preserved {
                return Ok(Some(Obstacle::NewlyExcluded(target.root.join(path))));
            }
        } else if !exclude.may_exclude_below(&path) {
            // The current entry is preserved as a whole.
        } else if metadata.is_dir() {
            super::files::ensure_within_depth_limit(&path)?;
            for entry in fs::read_dir(&stored)? {
                let name = entry?.file_name();
                if !(is_root && RESERVED_NAMES.iter().any(|reserved| name == *reserved)) {
                    pending.push((stored.join(&name), path.join(name)));
                }
            }
        } else if is_directory(&root.join(&path))? {
            let path = target.root.join(path);
            return Ok(Some(Obstacle::DirectoryWithExclusions(path)));
        }
    }
    Ok(None)
}
