//! A conflict copy of the objects that a predicate selects.

use super::aside::{above, walk};
use super::copy::{self, CopyError};
use super::{Budget, Keeping, Manifest, Provenance};
use crate::apply::{Exclude, HIDDEN};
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
pub fn keep_selected(
    root: &OwnedFd,
    hidden: &OwnedFd,
    exclude: &Exclude,
    reason: &str,
    is_selected: impl Fn(&Path, &Stat) -> bool,
) -> io::Result<Option<Manifest>> {
    credentials::as_root();
    // The generation is nil because no history is given up.
    let generation = Uuid::nil();
    let mut keeping = Keeping::begin(hidden, generation, Budget::of_free_space(root)?)?;
    let mut whole = true;
    let copied = walk(root.as_fd(), |dir, name, path| {
        if path == Path::new(HIDDEN) || exclude.matches_path(path) {
            return Ok(false);
        }
        let stat = statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?;
        let is_directory = Kind::of(stat.st_mode) == Kind::Directory;
        if !is_selected(path, &stat) {
            whole = false;
            return Ok(is_directory);
        }
        let to = above(root, keeping.tree(), path)?;
        let copied = if is_directory {
            copy::shell(dir, name, to.as_fd(), &mut keeping.budget).map(drop)
        } else {
            copy::one(dir, name, &stat, to.as_fd(), &mut keeping.budget)
        };
        match copied {
            Ok(()) => Ok(is_directory),
            Err(CopyError::Budget(_)) => Err(Errno::NOSPC),
            Err(CopyError::System(err)) => Err(err),
        }
    })
    .and_then(|()| Ok(copy::attributes(root.as_fd(), keeping.tree())?));
    if copied.is_err() || keeping.budget.files == 0 {
        keeping.give_up()?;
        return copied.map(|()| None);
    }
    let provenance = Provenance {
        generation,
        session: None,
        reason,
    };
    keeping.finish(provenance, Vec::new(), whole)
}
