//! A conflict copy of the objects that a predicate selects.

use super::copy::{self, CopyError};
use super::unrelated::{create_parents, walk_tree};
use super::{Budget, CopyBuilder, Manifest, Provenance};
use crate::apply::{Exclude, META_DIR};
use crate::objects::{Kind, credentials};
use rustix::fd::{AsFd, OwnedFd};
use rustix::fs::{AtFlags, Stat, statat};
use rustix::io::Errno;
use std::io;
use std::path::Path;
use uuid::Uuid;

/// Copies every object below `root` that `is_selected` accepts into a new conflict copy, and
/// flushes it. Excluded paths are skipped. Returns `None` if only directories were selected.
///
/// # Errors
/// `ENOSPC` if the copy needs more than half of the free space, or any error of the file system.
/// The incomplete copy is removed.
pub fn preserve_selected(
    root: &OwnedFd,
    meta_dir: &OwnedFd,
    exclude: &Exclude,
    reason: &str,
    is_selected: impl Fn(&Path, &Stat) -> bool,
) -> io::Result<Option<Manifest>> {
    credentials::switch_to_root();
    // The generation is nil because only selected objects are replaced and no generation is
    // discarded.
    let generation = Uuid::nil();
    let mut builder = CopyBuilder::begin(meta_dir, generation, Budget::from_free_space(root)?)?;
    let mut is_complete = true;
    let copied = walk_tree(root.as_fd(), |dir, name, path| {
        if path == Path::new(META_DIR) || exclude.matches_path(path) {
            return Ok(false);
        }
        let stat = statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?;
        let is_directory = Kind::from_mode(stat.st_mode) == Kind::Directory;
        if !is_selected(path, &stat) {
            is_complete = false;
            return Ok(is_directory);
        }
        let to = create_parents(root, builder.tree(), path)?;
        let copied = if is_directory {
            copy::copy_empty_directory(dir, name, to.as_fd(), &mut builder.budget).map(drop)
        } else {
            copy::copy_non_directory(dir, name, &stat, to.as_fd(), &mut builder.budget)
        };
        match copied {
            Ok(()) => Ok(is_directory),
            Err(CopyError::Budget(_)) => Err(Errno::NOSPC),
            Err(CopyError::System(err)) => Err(err),
        }
    })
    .and_then(|()| Ok(copy::copy_attributes(root.as_fd(), builder.tree())?));
    if copied.is_err() || builder.budget.files == 0 {
        builder.abort()?;
        return copied.map(|()| None);
    }
    let provenance = Provenance {
        generation,
        session: None,
        reason,
    };
    builder.finish(provenance, Vec::new(), is_complete)
}
