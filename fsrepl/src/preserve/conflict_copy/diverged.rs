//! Creates the conflict copy of a replica that diverged while degraded.
//!
//! If possible, the whole directory is copied, so that an application can be started on the copy.
//! If that is too large, only the objects that changed since the pair was last in sync are copied,
//! at their current paths.

use super::image::find_dirty_ranges;
use super::unrelated::measure_tree;
use super::{Budget, CopyBuilder, Manifest, Provenance, format_tree_path};
use crate::activity_log::{Aspect, DirtySet};
use crate::apply::Exclude;
use crate::limits::{CONFLICT_COPY_MAX_FULL_BYTES, MAX_MANIFEST_DIRECTORIES};
use crate::objects::image::stat_image;
use crate::objects::{Kind, Objects, credentials};
use crate::os::sys::Sys;
use crate::preserve::copy::{self, Choice};
use rustc_hash::FxHashSet;
use rustix::fd::{AsFd, OwnedFd};
use std::io;
use std::path::Path;

/// The objects to copy. They are identified by inode number, which is available during a tree walk.
#[derive(Default)]
struct DirtyInodes {
    objects: FxHashSet<u64>,
    /// Directories whose entries changed. New entries in them are copied recursively.
    directories: FxHashSet<u64>,
}

/// Returns true if `dirty` marks everything, or at least one existing object, as dirty.
pub fn has_dirty_objects(objects: &Objects, dirty: &DirtySet) -> bool {
    resolve_dirty_inodes(objects, dirty)
        .is_none_or(|inodes| !inodes.objects.is_empty() || !inodes.directories.is_empty())
}

/// Returns true if the whole directory can be copied: it fits in `budget` and, without reflinks, is
/// small enough to copy in reasonable time ([`CONFLICT_COPY_MAX_FULL_BYTES`]).
pub fn can_copy_everything(
    objects: &Objects,
    meta_dir: &OwnedFd,
    budget: &Budget,
) -> io::Result<bool> {
    let limit = if copy::supports_reflink(meta_dir.as_fd()) {
        budget.limit
    } else {
        budget.limit.min(CONFLICT_COPY_MAX_FULL_BYTES)
    };
    // The walk stops early only when the limit has been exceeded.
    Ok(measure_tree(objects.root(), Budget::with_limit(limit))?.is_some())
}

/// Copies the objects that are marked in `dirty`, except excluded ones, into a new conflict copy.
/// Returns `None` if there is nothing to copy. If copying fails, the partial copy is removed.
pub fn save_changes_as_conflict_copy(
    objects: &Objects,
    meta_dir: &OwnedFd,
    (dirty, exclude): (&DirtySet, &Exclude),
    provenance: Provenance<'_>,
    budget: Budget,
) -> Result<Option<Manifest>, io::Error> {
    let inodes = resolve_dirty_inodes(objects, dirty);
    build_copy(
        objects,
        meta_dir,
        (inodes, exclude),
        dirty,
        provenance,
        budget,
    )
}

/// Like [`save_changes_as_conflict_copy`], for objects that are given by inode number. Entries that
/// were newly created in a listed directory are copied too.
pub fn save_inodes_as_conflict_copy(
    objects: &Objects,
    meta_dir: &OwnedFd,
    changed: impl Iterator<Item = (u64, Kind)>,
    provenance: Provenance<'_>,
    budget: Budget,
) -> io::Result<Option<Manifest>> {
    let mut inodes = DirtyInodes::default();
    for (inode, kind) in changed {
        inodes.objects.insert(inode);
        if kind == Kind::Directory {
            inodes.directories.insert(inode);
        }
    }
    let selection = (Some(inodes), &Exclude::default());
    build_copy(
        objects,
        meta_dir,
        selection,
        &DirtySet::everything(),
        provenance,
        budget,
    )
}

/// Copies `inodes`, or everything if that is `None`. `dirty` has the ranges in which a large file
/// or the image of a volume may have unique data.
fn build_copy(
    objects: &Objects,
    meta_dir: &OwnedFd,
    (inodes, exclude): (Option<DirtyInodes>, &Exclude),
    dirty: &DirtySet,
    provenance: Provenance<'_>,
    budget: Budget,
) -> io::Result<Option<Manifest>> {
    credentials::switch_to_root();
    let is_complete_copy_of_directory = inodes.is_none();
    let mut builder = match provenance.shared_id {
        Some(id) => CopyBuilder::begin_with_id(meta_dir, id, budget)?,
        None => CopyBuilder::begin(meta_dir, provenance.generation, budget)?,
    };
    builder.defer_image(objects)?;
    let copied =
        copy_changed_objects(objects, inodes, exclude, &mut builder).and_then(|renamed_in| {
            if let Some(image) = stat_image(objects.root())? {
                let ranges =
                    find_dirty_ranges(objects, (dirty, &dirty.ranges_by_file()), image.st_ino);
                builder.track_image(objects, &ranges)?;
            }
            builder.track_large_files(objects, dirty)?;
            Ok(renamed_in)
        });
    match copied {
        Ok(renamed_in) => builder.finish(provenance, renamed_in, is_complete_copy_of_directory),
        Err(err) => {
            let err = if builder.budget.is_exceeded() {
                let limit = builder.budget.limit;
                let reason = format!("the conflict copy would need more than {limit} bytes");
                io::Error::new(io::ErrorKind::StorageFull, reason)
            } else {
                err.into()
            };
            builder.abort()?;
            Err(err)
        }
    }
}

/// The entries of a directory that are copied.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    Dirty,
    DirtyAndNew,
    All,
}

/// Copies `inodes`, or everything, and returns the paths of the directories whose entries changed.
/// Walks the whole tree, because the current path of an object is not recorded anywhere else.
fn copy_changed_objects(
    objects: &Objects,
    inodes: Option<DirtyInodes>,
    exclude: &Exclude,
    builder: &mut CopyBuilder,
) -> Sys<Vec<String>> {
    let is_whole = inodes.is_none();
    let inodes = inodes.unwrap_or_default();
    let mut renamed_in = Vec::new();
    if !is_whole && inodes.objects.is_empty() && inodes.directories.is_empty() {
        return Ok(renamed_in);
    }
    let mut enter_directory = |inode: u64, path: &Path, is_whole: bool| {
        if is_whole {
            return Scope::All;
        }
        if !inodes.directories.contains(&inode) {
            return Scope::Dirty;
        }
        if renamed_in.len() < MAX_MANIFEST_DIRECTORIES {
            renamed_in.push(format_tree_path(path));
        }
        Scope::DirtyAndNew
    };
    // Check that the object can be opened too: after a crash, the object table can map a reused
    // inode number to a deleted object.
    let is_known = |inode| {
        let id = objects.table.find_by_inode(inode);
        id.is_some_and(|id| objects.open_for_metadata(id).is_ok())
    };
    let root_inode = rustix::fs::fstat(objects.root())?.st_ino;
    // The scope of each directory on the current path.
    let mut scopes = vec![enter_directory(root_inode, Path::new(""), is_whole)];
    builder.copy_chosen(objects.root(), |parent, original| {
        scopes.truncate(parent.depth() + 1);
        let (scope, inode) = (scopes[parent.depth()], original.stat.st_ino);
        let is_whole = scope == Scope::All || (scope == Scope::DirtyAndNew && !is_known(inode));
        let name = original.path.file_name().unwrap_or_default();
        if is_whole && exclude.is_entry_excluded(parent.dir(), name) {
            return Choice::Skip;
        }
        if original.kind() == Kind::Directory {
            scopes.push(enter_directory(inode, original.path, is_whole));
        }
        if is_whole || inodes.objects.contains(&inode) {
            Choice::Copy
        } else {
            Choice::Search
        }
    })?;
    Ok(renamed_in)
}

/// Resolves the dirty regions to the inode numbers of existing objects.
/// Returns `None` if any object may be dirty, which includes a failure to read the object table.
fn resolve_dirty_inodes(objects: &Objects, dirty: &DirtySet) -> Option<DirtyInodes> {
    if dirty.is_everything() {
        return None;
    }
    let failures = objects.table.read_failure_count();
    let mut inodes = DirtyInodes::default();
    for (id, kind, aspect) in objects.list_dirty_objects_with_change_kind(dirty) {
        let inode = objects.table.with_entry(id, |entry| entry.inode);
        match (aspect, kind) {
            (Aspect::Entries, Kind::Directory) => inodes.directories.extend(inode),
            (Aspect::Entries, _) => {}
            (Aspect::Content | Aspect::Attrs, _) => inodes.objects.extend(inode),
        }
    }
    (objects.table.read_failure_count() == failures).then_some(inodes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::activity_log::RegionKey;
    use crate::apply::META_DIR;
    use crate::id::ObjectId;
    use crate::preserve::conflict_copy::{list_copies, remove_copy, remove_unfinished_copies};
    use rustix::fs::{AtFlags, statat};
    use std::ffi::CString;
    use std::fs;
    use std::os::unix::fs::MetadataExt;
    use uuid::Uuid;

    fn example_conflict_copy_origin(generation: Uuid) -> Provenance<'static> {
        Provenance {
            shared_id: None,
            generation,
            session: None,
            after_power_cut: false,
            after_split_brain: false,
            reason: "diverged",
        }
    }

    /// Creates an object table for `root` and assigns IDs to `paths`, in order.
    fn create_objects_with_ids(root: &std::path::Path, paths: &[&str]) -> (Objects, Vec<ObjectId>) {
        let objects = Objects::new(
            copy::open_directory(
                rustix::fs::CWD,
                &CString::new(root.as_os_str().as_encoded_bytes()).unwrap(),
            )
            .unwrap(),
        )
        .unwrap();
        let mut ids = Vec::new();
        for path in paths {
            let full = root.join(path);
            let parent = full.parent().unwrap();
            let dir = copy::open_directory(
                rustix::fs::CWD,
                &CString::new(parent.as_os_str().as_encoded_bytes()).unwrap(),
            )
            .unwrap();
            let name = CString::new(full.file_name().unwrap().as_encoded_bytes()).unwrap();
            let stat = statat(&dir, &*name, AtFlags::SYMLINK_NOFOLLOW).unwrap();
            ids.push(
                objects
                    .find_or_assign_id(dir.as_fd(), ObjectId::ROOT, &name, &stat)
                    .unwrap(),
            );
        }
        (objects, ids)
    }

    #[test]
    fn copies_only_changed_objects_at_their_paths() {
        testbed::require_root();
        let temp = tempfile::tempdir().unwrap();
        let root = temp.path();
        fs::create_dir_all(root.join("d/e")).unwrap();
        fs::create_dir_all(root.join(META_DIR)).unwrap();
        fs::write(root.join("d/e/changed"), "new bytes").unwrap();
        fs::write(root.join("d/e/same"), "old bytes").unwrap();
        let (objects, ids) =
            create_objects_with_ids(root, &["d", "d/e", "d/e/changed", "d/e/same"]);
        let id_high_water = *ids.iter().max().unwrap();
        // After the last sync point, create a file and a subtree in a directory whose entries are
        // dirty.
        fs::write(root.join("d/young"), "only here").unwrap();
        fs::create_dir(root.join("d/tree")).unwrap();
        fs::write(root.join("d/tree/leaf"), "only here too").unwrap();
        let dirty = DirtySet::new(
            [
                RegionKey::for_extent(ids[2], 0),
                RegionKey::for_object(Aspect::Entries, ids[0]),
            ],
            id_high_water,
        );
        let meta_dir = copy::open_directory(objects.root(), c".understudy").unwrap();
        let generation = Uuid::new_v4();
        let budget = Budget::with_limit(1 << 20);
        let manifest = save_changes_as_conflict_copy(
            &objects,
            &meta_dir,
            (&dirty, &Exclude::default()),
            example_conflict_copy_origin(generation),
            budget,
        )
        .unwrap()
        .unwrap();
        let tree = root
            .join(META_DIR)
            .join("conflicts")
            .join(&manifest.id)
            .join("tree");
        assert_eq!(
            fs::read_to_string(tree.join("d/e/changed")).unwrap(),
            "new bytes"
        );
        assert!(!tree.join("d/e/same").exists());
        assert_eq!(
            fs::read_to_string(tree.join("d/young")).unwrap(),
            "only here"
        );
        assert_eq!(
            fs::read_to_string(tree.join("d/tree/leaf")).unwrap(),
            "only here too"
        );
        assert_eq!(
            fs::metadata(tree.join("d/young")).unwrap().mtime_nsec(),
            fs::metadata(root.join("d/young")).unwrap().mtime_nsec()
        );
        assert_eq!(manifest.renamed_in, ["/d"]);
        assert_eq!((manifest.files, manifest.generation), (3, generation));
        assert_eq!(
            list_copies(&meta_dir).unwrap(),
            std::slice::from_ref(&manifest)
        );
        assert!(!remove_copy(&meta_dir, "../..").unwrap());
        assert!(remove_copy(&meta_dir, &manifest.id).unwrap());
        assert_eq!(list_copies(&meta_dir).unwrap(), []);
        assert!(!remove_copy(&meta_dir, &manifest.id).unwrap());
    }

    /// Regression test: each link was copied and counted, so the copy did not fit.
    #[test]
    fn hard_links_are_preserved_and_counted_once() {
        testbed::require_root();
        let temp = tempfile::tempdir().unwrap();
        let root = temp.path();
        fs::create_dir_all(root.join(META_DIR)).unwrap();
        fs::create_dir(root.join("d")).unwrap();
        fs::write(root.join("a"), vec![1; 1 << 20]).unwrap();
        for link in ["b", "d/c"] {
            fs::hard_link(root.join("a"), root.join(link)).unwrap();
        }
        let (objects, ids) = create_objects_with_ids(root, &["d", "a"]);
        let meta_dir = copy::open_directory(objects.root(), c".understudy").unwrap();
        let budget = Budget::with_limit(3 << 19);
        assert!(can_copy_everything(&objects, &meta_dir, &budget).unwrap());
        let one_file = DirtySet::new([RegionKey::for_extent(ids[1], 0)], ids[1]);
        for dirty in [one_file, DirtySet::everything()] {
            let selection = (&dirty, &Exclude::default());
            let provenance = example_conflict_copy_origin(Uuid::new_v4());
            let manifest = save_changes_as_conflict_copy(
                &objects,
                &meta_dir,
                selection,
                provenance,
                budget.clone(),
            )
            .unwrap()
            .unwrap();
            assert_eq!((manifest.files, manifest.bytes >> 20), (3, 1));
            let tree = root.join(format!("{META_DIR}/conflicts/{}/tree", manifest.id));
            assert_eq!(fs::metadata(tree.join("d/c")).unwrap().nlink(), 3);
        }
        assert_eq!(fs::metadata(root.join("a")).unwrap().nlink(), 3);
    }

    #[test]
    fn large_file_that_the_application_removes_during_the_resync_is_retained() {
        testbed::require_root();
        let (temp, export) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let root = temp.path();
        fs::create_dir(root.join(META_DIR)).unwrap();
        let content = vec![1; 2 << 20];
        fs::write(root.join("large"), &content).unwrap();
        let (objects, _) = create_objects_with_ids(root, &["large"]);
        let meta_dir = copy::open_directory(objects.root(), c".understudy").unwrap();
        let mut budget = Budget::with_limit(4096);
        budget.defer_large_files(&objects);
        let selection = (&DirtySet::everything(), &Exclude::default());
        let provenance = example_conflict_copy_origin(Uuid::new_v4());
        let manifest =
            save_changes_as_conflict_copy(&objects, &meta_dir, selection, provenance, budget)
                .unwrap()
                .unwrap();
        let stat = rustix::fs::stat(root.join("large")).unwrap();
        objects
            .snapshot_before_removal(objects.root(), c"large", &stat)
            .unwrap();
        fs::remove_file(root.join("large")).unwrap();
        objects.suspend_image_copies();
        let to = fs::File::open(export.path()).unwrap();
        crate::preserve::conflict_copy::export_copy(&meta_dir, &manifest.id, to.as_fd()).unwrap();
        assert!(fs::read(export.path().join("large")).unwrap() == content);
    }

    #[test]
    fn exceeding_space_limit_fails_and_removes_partial_copy() {
        let temp = tempfile::tempdir().unwrap();
        let root = temp.path();
        fs::create_dir_all(root.join(META_DIR)).unwrap();
        fs::write(root.join("large"), vec![1; 1 << 20]).unwrap();
        let (objects, ids) = create_objects_with_ids(root, &["large"]);
        let dirty = DirtySet::new([RegionKey::for_object(Aspect::Content, ids[0])], ids[0]);
        let meta_dir = copy::open_directory(objects.root(), c".understudy").unwrap();
        let err = save_changes_as_conflict_copy(
            &objects,
            &meta_dir,
            (&dirty, &Exclude::default()),
            example_conflict_copy_origin(Uuid::new_v4()),
            Budget::with_limit(4096),
        )
        .unwrap_err();
        assert_eq!(err.kind(), io::ErrorKind::StorageFull);
        assert_eq!(
            fs::read_dir(root.join(META_DIR).join("conflicts"))
                .unwrap()
                .count(),
            0
        );
    }

    #[test]
    fn empty_dirty_set_copies_nothing_and_full_set_copies_everything() {
        let temp = tempfile::tempdir().unwrap();
        let root = temp.path();
        fs::create_dir_all(root.join(META_DIR)).unwrap();
        fs::write(root.join("file"), "bytes").unwrap();
        let (objects, ids) = create_objects_with_ids(root, &["file"]);
        let meta_dir = copy::open_directory(objects.root(), c".understudy").unwrap();
        let clean = DirtySet::new([], ids[0]);
        assert_eq!(
            save_changes_as_conflict_copy(
                &objects,
                &meta_dir,
                (&clean, &Exclude::default()),
                example_conflict_copy_origin(Uuid::new_v4()),
                Budget::with_limit(1 << 20)
            )
            .unwrap(),
            None
        );
        let full_copy = save_changes_as_conflict_copy(
            &objects,
            &meta_dir,
            (&DirtySet::everything(), &Exclude::default()),
            example_conflict_copy_origin(Uuid::new_v4()),
            Budget::with_limit(1 << 20),
        )
        .unwrap()
        .unwrap();
        assert_eq!(full_copy.files, 1);
        // A copy left by a killed engine is not listed, and the next start removes it.
        fs::create_dir_all(root.join(META_DIR).join("conflicts/half/tree")).unwrap();
        assert_eq!(list_copies(&meta_dir).unwrap().len(), 1);
        remove_unfinished_copies(&meta_dir).unwrap();
        assert!(!root.join(META_DIR).join("conflicts/half").exists());
    }
}
