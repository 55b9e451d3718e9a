//! Preserves data that is unrelated to the peer's by moving the whole content of the directory into
//! a conflict copy. Renaming needs no extra space, and its duration does not depend on the amount
//! of data.
//!
//! Each step is durable before the next begins, so a crash at any point loses nothing:
//! 1. The manifest is written before this replica records that it has a primary.
//! 2. The top-level entries are moved before any operation from the peer is applied.
//! 3. Excluded files, which are local to this node, are returned to their original paths.
//! 4. The moved content is counted, concurrently with the resync.

use super::{
    Budget, CopyBuilder, Manifest, MoveStage, NewestFile, NewestFiles, TREE, list_copies,
    open_copies_dir,
};
use crate::apply::{Exclude, META_DIR};
use crate::limits::CONFLICT_COPY_MAX_PASSES;
use crate::objects::trees::{open_file_or_dir, walk_tree};
use crate::objects::{Kind, credentials};
use crate::os::inode_flags::retry_with_immutable_and_append_cleared;
use crate::os::sys::Sys;
use crate::preserve::copy::{self, LOST_FOUND, list_names, open_directory};
use rustc_hash::FxHashSet;
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{AtFlags, RenameFlags, statat};
use rustix::io::Errno;
use std::ffi::{CStr, CString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use uuid::Uuid;

/// Returns true if `lost+found` in `root` exists and is not known to be an empty directory.
pub fn has_files_in_lost_and_found(root: impl AsFd) -> bool {
    match open_directory(root.as_fd(), LOST_FOUND).and_then(|dir| list_names(dir.as_fd())) {
        Ok(names) => !names.is_empty(),
        Err(err) => err != Errno::NOENT,
    }
}

/// Durably records that the whole content of the directory must be preserved. This does not move
/// anything yet. `id` comes from
/// [`choose_copy_id_for_all_directories`](super::choose_copy_id_for_all_directories).
pub fn record_pending_move_to_conflict_copy(
    meta_dir: impl AsFd,
    id: &str,
    generation: Uuid,
    reason: &str,
) -> io::Result<()> {
    let meta_dir = meta_dir.as_fd();
    let pending = list_copies(meta_dir)?
        .into_iter()
        .find(|tree| tree.moving == Some(MoveStage::Names));
    match pending {
        // Store the existing manifest again. It may be visible without being durable, if the
        // attempt that wrote it failed to flush.
        Some(tree) => tree.store(&open_copies_dir(meta_dir)?),
        None => create_empty_copy_for_pending_move(meta_dir, id, generation, reason),
    }
}

fn create_empty_copy_for_pending_move(
    meta_dir: BorrowedFd<'_>,
    id: &str,
    generation: Uuid,
    reason: &str,
) -> io::Result<()> {
    let builder = CopyBuilder::begin_with_id(meta_dir, id, Budget::with_limit(u64::MAX))?;
    let pending = Manifest {
        whole: true,
        moving: Some(MoveStage::Names),
        ..builder.build_manifest(generation, reason)
    };
    pending.store(&builder.copies_dir)
}

/// Cancels every unfinished move. Entries that have been moved already stay in their conflict copy,
/// and a copy without entries is removed.
///
/// Call it only after the replica's metadata has durably recorded that the directory's content is
/// the replica's data. Until then, the pending move is all that protects it from a resync.
pub fn cancel_pending_moves(meta_dir: &OwnedFd) -> io::Result<()> {
    for mut tree in list_copies(meta_dir)? {
        if !tree.moving.is_some_and(MoveStage::is_moving_files) {
            continue;
        }
        let copies_dir = open_copies_dir(meta_dir)?;
        if list_names(open_copy_root(&copies_dir, &tree)?.as_fd())?.is_empty() {
            super::delete_copy_files(&copies_dir, &CString::new(tree.id.as_str())?)?;
        } else {
            tree.whole = tree.moving == Some(MoveStage::Excluded);
            tree.moving = Some(MoveStage::Counted);
            tree.store(&copies_dir)?;
        }
    }
    Ok(())
}

/// Performs or resumes the move recorded by [`record_pending_move_to_conflict_copy`]. Afterwards,
/// the directory contains only excluded files.
pub fn move_into_conflict_copy(
    root: BorrowedFd<'_>,
    meta_dir: &OwnedFd,
    exclude: &Exclude,
) -> io::Result<()> {
    credentials::switch_to_root();
    let copies_dir = open_copies_dir(meta_dir)?;
    for _ in 0..CONFLICT_COPY_MAX_PASSES {
        let next = list_copies(meta_dir)?
            .into_iter()
            .find(|tree| matches!(tree.moving, Some(MoveStage::Names | MoveStage::Excluded)));
        let Some(mut tree) = next else { return Ok(()) };
        let to = open_copy_root(&copies_dir, &tree)?;
        if tree.moving == Some(MoveStage::Names) {
            copy::copy_attributes(root, to.as_fd())?;
            if !move_entries(root, &to)? {
                // An entry that was moved before a crash has since been recreated. Preserve the new
                // one in a second conflict copy.
                let id = super::generate_copy_id(tree.generation);
                create_empty_copy_for_pending_move(
                    meta_dir.as_fd(),
                    &id,
                    tree.generation,
                    &tree.reason,
                )?;
            }
            tree.moving = Some(MoveStage::Excluded);
            tree.store(&copies_dir)?;
        }
        if !exclude.is_empty() {
            restore_excluded_files(&to, root, exclude)?;
        }
        tree.moving = Some(MoveStage::Counted);
        tree.store(&copies_dir)?;
    }
    Err(io::Error::other(
        "cannot move all files into the conflict copy: another process keeps creating new ones",
    ))
}

/// Counts the content of moved conflict copies, completes their manifests and removes empty copies.
/// This is a separate step because the totals are informational and counting can be slow.
pub fn count_moved_files_and_update_manifests(meta_dir: &OwnedFd) -> io::Result<()> {
    let copies_dir = open_copies_dir(meta_dir)?;
    for tree in list_copies(meta_dir)?
        .into_iter()
        .filter(|tree| tree.moving == Some(MoveStage::Counted))
    {
        let Some((totals, newest_files)) = measure_tree(
            open_copy_root(&copies_dir, &tree)?.as_fd(),
            Budget::with_limit(u64::MAX),
        )?
        else {
            continue;
        };
        if totals.files + totals.directories == 0 {
            super::remove_copy(meta_dir, &tree.id)?;
            continue;
        }
        let Budget {
            files,
            directories,
            bytes,
            ..
        } = totals;
        Manifest {
            files,
            directories,
            bytes,
            newest_files,
            moving: None,
            ..tree
        }
        .store(&copies_dir)?;
    }
    Ok(())
}

/// Returns the totals and the newest files of the tree under `dir`, without the metadata directory.
/// Returns `None` if the size exceeds `budget`.
pub fn measure_tree(
    dir: BorrowedFd<'_>,
    mut budget: Budget,
) -> io::Result<Option<(Budget, Vec<NewestFile>)>> {
    let mut linked = FxHashSet::default();
    let mut newest = NewestFiles::default();
    let result = walk_tree(dir, |dir, name, path| {
        if path == Path::new(META_DIR) {
            return Ok(false);
        }
        let stat = match statat(dir, name, AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT) => return Ok(false),
            other => other?,
        };
        if Kind::from_mode(stat.st_mode) == Kind::Directory {
            budget.directories += 1;
            return Ok(true);
        }
        budget.files += 1;
        newest.record_file(
            path,
            stat.st_size as u64,
            stat.st_mtime,
            stat.st_mtime_nsec as u32,
        );
        if stat.st_nlink <= 1 || linked.insert((stat.st_dev, stat.st_ino)) {
            budget
                .consume_bytes(stat.st_blocks as u64 * 512)
                .map_err(|_| Errno::DQUOT)?;
        }
        Ok(false)
    });
    match result {
        Err(err) if err.raw_os_error() == Some(Errno::DQUOT.raw_os_error()) => Ok(None),
        other => other.map(|()| Some((budget, newest.into_files()))),
    }
}

pub fn open_copy_root(copies_dir: &OwnedFd, tree: &Manifest) -> io::Result<OwnedFd> {
    let copy_dir = open_directory(copies_dir.as_fd(), &CString::new(tree.id.as_str())?)?;
    Ok(open_directory(copy_dir.as_fd(), TREE)?)
}

/// Moves the top-level entries of `root` into `to`. Returns false if an entry was skipped because
/// its name already exists there.
fn move_entries(root: BorrowedFd<'_>, to: &OwnedFd) -> io::Result<bool> {
    let mut moved_all = true;
    for name in list_names(root)? {
        let is_empty_lost_found =
            name.as_c_str() == LOST_FOUND && !has_files_in_lost_and_found(root);
        if is_empty_lost_found || name.as_bytes() == META_DIR.as_bytes() {
            continue;
        }
        match move_entry(root, &name, to.as_fd()) {
            Ok(()) | Err(Errno::NOENT) => {}
            Err(Errno::EXIST) => moved_all = false,
            Err(err) => {
                return Err(io::Error::other(format!(
                    "{}: {err}",
                    name.to_string_lossy()
                )));
            }
        }
    }
    crate::faults::inject_disk_fault_at("move-flush")?;
    rustix::fs::fsync(root)?;
    rustix::fs::fsync(to)?;
    Ok(moved_all)
}

fn move_entry(from: BorrowedFd<'_>, name: &CStr, to: BorrowedFd<'_>) -> Sys<()> {
    crate::faults::inject_disk_fault_at("move-name")?;
    let entry = open_file_or_dir(from, name)?;
    let fds: Vec<_> = entry.iter().map(AsFd::as_fd).chain([from]).collect();
    retry_with_immutable_and_append_cleared(&fds, || {
        rustix::fs::renameat_with(from, name, to, name, RenameFlags::NOREPLACE)
    })
}

fn link_entry(from: BorrowedFd<'_>, name: &CStr, to: BorrowedFd<'_>) -> Sys<()> {
    crate::faults::inject_disk_fault_at("link-name")?;
    let file = open_file_or_dir(from, name)?;
    let fds: Vec<_> = file.iter().map(AsFd::as_fd).collect();
    retry_with_immutable_and_append_cleared(&fds, || {
        rustix::fs::linkat(from, name, to, name, AtFlags::empty())
    })
}

/// Returns excluded files to the directory, because they are local to this node.
///
/// Below the top level they are linked instead of moved. The resync deletes a directory that the
/// primary lacks together with the excluded files in it, so the conflict copy must keep them too.
fn restore_excluded_files(
    tree: &OwnedFd,
    root: BorrowedFd<'_>,
    exclude: &Exclude,
) -> io::Result<()> {
    walk_tree(tree.as_fd(), |dir, name, path| {
        let is_directory = crate::os::sys::stat_if_present(dir, name)?
            .is_some_and(|stat| Kind::from_mode(stat.st_mode) == Kind::Directory);
        if !exclude.is_path_excluded(path) {
            return Ok(is_directory);
        }
        let is_top_level = path.components().count() == 1;
        let returned = if is_top_level {
            move_entry(dir, name, root)
        } else if is_directory {
            // Create the directory at `path`, even if it is empty, by creating the parents of a
            // dummy child named `entry`.
            create_parents(tree, root, &path.join("entry"))?;
            return Ok(true);
        } else {
            link_entry(dir, name, create_parents(tree, root, path)?.as_fd())
        };
        match returned {
            // A file that now exists at the original path is newer, so this one stays in the
            // conflict copy.
            Ok(()) | Err(Errno::EXIST | Errno::NOENT) => Ok(false),
            Err(err) => Err(err),
        }
    })?;
    Ok(rustix::fs::fsync(root)?)
}

/// Opens the parent directory of `path` under `root`, creating missing ancestors from their
/// counterparts in `tree`.
fn create_parents(tree: &OwnedFd, root: BorrowedFd<'_>, path: &Path) -> Sys<OwnedFd> {
    let (mut from, mut to) = (rustix::io::dup(tree)?, rustix::io::dup(root)?);
    for part in path.parent().into_iter().flat_map(Path::components) {
        let name = CString::new(part.as_os_str().as_bytes()).map_err(|_| Errno::INVAL)?;
        from = open_directory(from, &name)?;
        to = copy::open_or_create_directory(to, &name, &from)?;
    }
    Ok(to)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::preserve::conflict_copy::remove_unfinished_copies;
    use std::fs;

    struct Replica {
        temp: tempfile::TempDir,
        root: OwnedFd,
        meta_dir: OwnedFd,
    }

    impl Replica {
        fn new() -> Replica {
            let temp = tempfile::tempdir().unwrap();
            fs::create_dir(temp.path().join(META_DIR)).unwrap();
            let root = open_directory(
                rustix::fs::CWD,
                &CString::new(temp.path().as_os_str().as_bytes()).unwrap(),
            )
            .unwrap();
            let meta_dir = open_directory(root.as_fd(), &CString::new(META_DIR).unwrap()).unwrap();
            Replica {
                temp,
                root,
                meta_dir,
            }
        }

        fn write(&self, path: &str, content: &str) {
            let path = self.temp.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }

        fn has_path(&self, path: &str) -> bool {
            self.temp.path().join(path).exists()
        }

        fn move_all_to_conflict_copy(&self, exclude: &[&str]) {
            let exclude = Exclude::new(
                &exclude
                    .iter()
                    .map(|pattern| (*pattern).to_owned())
                    .collect::<Vec<_>>(),
            )
            .unwrap();
            move_into_conflict_copy(self.root.as_fd(), &self.meta_dir, &exclude).unwrap();
        }

        fn read_from_conflict_copy(&self, index: usize, path: &str) -> Option<String> {
            let tree = &list_copies(&self.meta_dir).unwrap()[index];
            fs::read_to_string(
                self.temp
                    .path()
                    .join(META_DIR)
                    .join("conflicts")
                    .join(&tree.id)
                    .join("tree")
                    .join(path),
            )
            .ok()
        }
    }

    #[test]
    fn move_preserves_paths_and_leaves_excluded_files() {
        let replica = Replica::new();
        for path in [
            "a/b/file",
            "a/b/x.tmp",
            "cache/deep/one",
            "local",
            "top",
            "lost+found/x",
        ] {
            replica.write(path, path);
        }
        record_pending_move_to_conflict_copy(&replica.meta_dir, "1-a", Uuid::new_v4(), "a reason")
            .unwrap();
        assert!(
            replica.has_path("top"),
            "recording the intent must not move anything"
        );
        // The cleanup at engine start must not remove a copy whose move is pending.
        remove_unfinished_copies(&replica.meta_dir).unwrap();
        replica.move_all_to_conflict_copy(&["/cache/**", "/local", "/a/b/*.tmp"]);
        for (path, stays) in [
            ("a/b/file", false),
            ("top", false),
            ("a/b/x.tmp", true),
            ("cache/deep/one", true),
            ("local", true),
            ("lost+found/x", false),
        ] {
            assert_eq!(replica.has_path(path), stays, "{path}");
            let is_in_copy = path != "local";
            assert_eq!(
                replica.read_from_conflict_copy(0, path).as_deref(),
                is_in_copy.then_some(path)
            );
        }
        count_moved_files_and_update_manifests(&replica.meta_dir).unwrap();
        let copies = list_copies(&replica.meta_dir).unwrap();
        assert_eq!(
            (
                copies.len(),
                copies[0].files,
                copies[0].whole,
                copies[0].moving
            ),
            (1, 5, true, None)
        );
    }

    #[test]
    fn interrupted_move_resumes_and_preserves_recreated_files() {
        let replica = Replica::new();
        replica.write("one", "first");
        replica.write("two", "first");
        record_pending_move_to_conflict_copy(&replica.meta_dir, "1-a", Uuid::new_v4(), "a reason")
            .unwrap();
        record_pending_move_to_conflict_copy(
            &replica.meta_dir,
            "1-a",
            Uuid::new_v4(),
            "another reason",
        )
        .unwrap();
        assert_eq!(list_copies(&replica.meta_dir).unwrap().len(), 1);
        // Simulate a file that was moved before a crash and then recreated.
        let tree = open_copy_root(
            &open_copies_dir(&replica.meta_dir).unwrap(),
            &list_copies(&replica.meta_dir).unwrap()[0],
        )
        .unwrap();
        move_entry(replica.root.as_fd(), c"one", tree.as_fd()).unwrap();
        replica.write("one", "second");
        replica.move_all_to_conflict_copy(&[]);
        assert!(!replica.has_path("one") && !replica.has_path("two"));
        assert_eq!(
            (
                replica.read_from_conflict_copy(0, "one").as_deref(),
                replica.read_from_conflict_copy(0, "two").as_deref()
            ),
            (Some("first"), Some("first"))
        );
        assert_eq!(
            replica.read_from_conflict_copy(1, "one").as_deref(),
            Some("second")
        );
    }

    #[test]
    fn cancelled_move_keeps_moved_and_remaining_files() {
        let replica = Replica::new();
        replica.write("moved", "first");
        replica.write("remaining", "second");
        record_pending_move_to_conflict_copy(&replica.meta_dir, "1-a", Uuid::new_v4(), "a reason")
            .unwrap();
        let tree = open_copy_root(
            &open_copies_dir(&replica.meta_dir).unwrap(),
            &list_copies(&replica.meta_dir).unwrap()[0],
        )
        .unwrap();
        move_entry(replica.root.as_fd(), c"moved", tree.as_fd()).unwrap();

        cancel_pending_moves(&replica.meta_dir).unwrap();
        replica.move_all_to_conflict_copy(&[]);
        count_moved_files_and_update_manifests(&replica.meta_dir).unwrap();
        assert!(replica.has_path("remaining"));
        assert_eq!(
            replica.read_from_conflict_copy(0, "moved").as_deref(),
            Some("first")
        );
        assert!(!list_copies(&replica.meta_dir).unwrap()[0].whole);
    }

    #[test]
    fn empty_directory_creates_no_conflict_copy() {
        let replica = Replica::new();
        record_pending_move_to_conflict_copy(&replica.meta_dir, "1-a", Uuid::new_v4(), "a reason")
            .unwrap();
        replica.move_all_to_conflict_copy(&[]);
        count_moved_files_and_update_manifests(&replica.meta_dir).unwrap();
        assert_eq!(list_copies(&replica.meta_dir).unwrap(), []);
        replica.write("later", "stays");
        replica.move_all_to_conflict_copy(&[]);
        assert!(replica.has_path("later"));
    }

    #[test]
    fn retry_reuses_conflict_copy_id_from_another_replicated_directory() {
        let (data, wal, generation) = (Replica::new(), Replica::new(), Uuid::new_v4());
        let choose = |generation, is_part: bool| {
            let meta_dirs = [&wal.meta_dir, &data.meta_dir];
            crate::preserve::conflict_copy::choose_copy_id_for_all_directories(
                meta_dirs,
                generation,
                |_| is_part,
            )
        };
        let earlier = "20200101T000000Z-0a1b2c3d";
        record_pending_move_to_conflict_copy(&data.meta_dir, earlier, generation, "a reason")
            .unwrap();
        assert_eq!(choose(generation, true), earlier);
        assert_ne!(choose(generation, false), earlier);
        assert_ne!(choose(Uuid::new_v4(), true), earlier);
    }
}
