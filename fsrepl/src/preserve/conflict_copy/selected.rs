//! A conflict copy of the objects that a predicate selects.

use super::image::WHOLE_IMAGE;
use super::unrelated::open_copy_root;
use super::{Budget, CopyBuilder, Manifest, Provenance, list_copies, open_copies_dir};
use crate::apply::{Exclude, META_DIR};
use crate::objects::trees::walk_tree;
use crate::objects::{Kind, Objects, credentials, mtime};
use crate::preserve::copy::Choice;
use rustix::fd::{AsFd, OwnedFd};
use rustix::fs::{AtFlags, Stat, statat};
use rustix::io::Errno;
use std::io;
use std::path::Path;
use uuid::Uuid;

/// Copies every object that `is_selected` accepts into a new conflict copy, and
/// flushes it. Excluded paths are skipped. Returns `None` if only directories were selected, or if
/// an existing conflict copy already holds all selected files.
///
/// # Errors
/// `ENOSPC` if the copy needs more than half of the free space, or any error of the file system.
/// The incomplete copy is removed.
pub fn save_matching_as_conflict_copy(
    objects: &Objects,
    meta_dir: &OwnedFd,
    exclude: &Exclude,
    reason: &str,
    is_selected: impl Fn(&Path, &Stat) -> bool,
) -> io::Result<Option<Manifest>> {
    credentials::switch_to_root();
    let root = &rustix::io::dup(objects.root())?;
    let copies_dir = open_copies_dir(meta_dir)?;
    for earlier in list_copies(meta_dir)?.iter().rev() {
        let is_reusable = open_copy_root(&copies_dir, earlier).and_then(|tree| {
            ensure_copy_has_current_matching_files(&tree, root, exclude, &is_selected)
        });
        if is_reusable.is_ok() {
            // The existing copy's manifest is visible but may not be durable, because an earlier
            // flush of its directory may have failed.
            crate::io::flush_file_system(meta_dir)?;
            return Ok(None);
        }
    }
    // The generation is nil because only selected objects are replaced and no generation is
    // discarded.
    let generation = Uuid::nil();
    let mut builder = CopyBuilder::begin(meta_dir, generation, Budget::from_free_space(root)?)?;
    builder.defer_image(objects)?;
    let mut is_complete = true;
    let copied = builder.copy_chosen(root.as_fd(), |_, original| {
        if exclude.matches_path(original.path) {
            Choice::Skip
        } else if is_selected(original.path, &original.stat) {
            Choice::Copy
        } else {
            is_complete = false;
            Choice::Search
        }
    });
    let copied = copied.and_then(|()| builder.track_image(objects, WHOLE_IMAGE));
    if copied.is_err() || builder.budget.files == 0 {
        builder.abort()?;
        return Ok(copied.map(|()| None)?);
    }
    let provenance = Provenance {
        shared_id: None,
        generation,
        session: None,
        after_power_cut: false,
        after_split_brain: false,
        reason,
    };
    builder.finish(provenance, Vec::new(), is_complete)
}

/// Succeeds if `tree` holds the current version of every selected object other than a directory.
fn ensure_copy_has_current_matching_files(
    tree: &OwnedFd,
    root: &OwnedFd,
    exclude: &Exclude,
    is_selected: impl Fn(&Path, &Stat) -> bool,
) -> io::Result<()> {
    let attributes = |stat: &Stat| (stat.st_mode, stat.st_size, mtime(stat));
    let ctime = |stat: &Stat| (stat.st_ctime, stat.st_ctime_nsec);
    walk_tree(root.as_fd(), |dir, name, path| {
        if path == Path::new(META_DIR) || exclude.matches_path(path) {
            return Ok(false);
        }
        let stat = statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?;
        let is_directory = Kind::from_mode(stat.st_mode) == Kind::Directory;
        if is_directory || !is_selected(path, &stat) {
            return Ok(is_directory);
        }
        let copy = statat(tree, path, AtFlags::SYMLINK_NOFOLLOW)?;
        // A source file whose ctime is later than its copy's has changed since it was copied. A
        // hard link to the source is no copy either, because overwriting the source would change it
        // too.
        let is_current = attributes(&copy) == attributes(&stat) && ctime(&stat) <= ctime(&copy);
        if is_current && copy.st_ino != stat.st_ino {
            Ok(false)
        } else {
            Err(Errno::STALE)
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::{Mode, OFlags};
    use std::fs;

    /// Regression test: after the primary's directory had been emptied, each restart of the primary
    /// created another conflict copy of the same files.
    #[test]
    fn files_are_copied_again_only_if_one_has_changed() {
        let temp = tempfile::tempdir().unwrap();
        let at = |path: &str| temp.path().join(path);
        fs::create_dir(at(META_DIR)).unwrap();
        fs::create_dir(at("d")).unwrap();
        fs::write(at("d/file"), "first").unwrap();
        let open = |path| rustix::fs::open(at(path), OFlags::DIRECTORY, Mode::empty()).unwrap();
        let (root, meta_dir, exclude) = (open(""), open(META_DIR), Exclude::default());
        let objects = Objects::new(root).unwrap();
        let preserve =
            || save_matching_as_conflict_copy(&objects, &meta_dir, &exclude, "test", |_, _| true);
        assert!(preserve().unwrap().is_some());
        assert!(preserve().unwrap().is_none());
        fs::write(at("d/file"), "changed").unwrap();
        assert!(preserve().unwrap().is_some());
        fs::write(at("new"), "").unwrap();
        assert!(preserve().unwrap().is_some());
        assert_eq!(list_copies(&meta_dir).unwrap().len(), 3);
    }

    #[test]
    fn copies_that_cannot_be_listed_are_not_shown_as_none() {
        let temp = tempfile::tempdir().unwrap();
        fs::write(temp.path().join("conflicts"), "").unwrap();
        let copies = super::super::list_copies_for_display(fs::File::open(&temp).unwrap());
        assert!(copies.unwrap()[0].reason.starts_with("cannot list"));
    }
}
