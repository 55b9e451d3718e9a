//! Creates the conflict copy of a replica that diverged while degraded.
//!
//! If possible, the whole directory is copied, so that an application can be started on the copy.
//! If that is too large, only the objects that changed since the pair was last in sync are copied,
//! at their current paths.

use super::copy::{self, CopyError, list_names};
use super::image::find_dirty_ranges;
use super::unrelated::measure_tree;
use super::{Budget, CopyBuilder, Manifest, Provenance};
use crate::activity_log::{Aspect, DirtySet};
use crate::apply::{Exclude, META_DIR};
use crate::limits::{CONFLICT_COPY_MAX_FULL_BYTES, MAX_MANIFEST_DIRECTORIES};
use crate::objects::image::stat_image;
use crate::objects::{Kind, Objects, credentials};
use crate::sys::Sys;
use rustc_hash::FxHashSet;
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{AtFlags, statat};
use rustix::io::Errno;
use std::ffi::{CStr, CString};
use std::io;

/// The objects to copy. They are identified by inode number, which is available during a tree walk.
#[derive(Default)]
struct DirtyInodes {
    objects: FxHashSet<u64>,
    /// Directories whose entries changed. New entries in them are copied recursively.
    directories: FxHashSet<u64>,
}

/// Returns true if `dirty` marks everything, or at least one existing object, as dirty.
pub fn has_dirty_objects(objects: &Objects, dirty: &DirtySet) -> bool {
    let inodes = resolve_dirty_inodes(objects, dirty);
    dirty.is_everything() || !inodes.objects.is_empty() || !inodes.directories.is_empty()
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
    let inodes = (!dirty.is_everything()).then(|| resolve_dirty_inodes(objects, dirty));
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
    copy::copy_attributes(objects.root(), builder.destination_dir())?;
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
            builder.abort()?;
            Err(match err {
                CopyError::Budget(_) => io::Error::new(io::ErrorKind::StorageFull, err.to_string()),
                CopyError::System(err) => err.into(),
            })
        }
    }
}

fn copy_changed_objects(
    objects: &Objects,
    inodes: Option<DirtyInodes>,
    exclude: &Exclude,
    builder: &mut CopyBuilder,
) -> Result<Vec<String>, CopyError> {
    let root = objects.root();
    let Some(inodes) = inodes else {
        for name in list_names(root)? {
            if name.as_bytes() != META_DIR.as_bytes() {
                copy::copy_tree(
                    root,
                    &name,
                    rustix::io::dup(builder.destination_dir())?.as_fd(),
                    exclude,
                    &mut builder.budget,
                )?;
            }
        }
        return Ok(Vec::new());
    };
    if inodes.objects.is_empty() && inodes.directories.is_empty() {
        return Ok(Vec::new());
    }
    let mut walk = Walk {
        objects,
        exclude,
        inodes,
        renamed_in: Vec::new(),
    };
    walk.copy_dirty_objects(builder)?;
    Ok(walk.renamed_in)
}

/// Resolves the dirty regions to the inode numbers of existing objects.
fn resolve_dirty_inodes(objects: &Objects, dirty: &DirtySet) -> DirtyInodes {
    let mut inodes = DirtyInodes::default();
    for (id, kind, aspect) in objects.list_dirty_objects_with_change_kind(dirty) {
        let inode = objects.table.with_entry(id, |entry| entry.inode);
        match (aspect, kind) {
            (Aspect::Entries, Kind::Directory) => inodes.directories.extend(inode),
            (Aspect::Entries, _) => {}
            (Aspect::Content | Aspect::Attrs, _) => inodes.objects.extend(inode),
        }
    }
    inodes
}

struct Walk<'a> {
    objects: &'a Objects,
    exclude: &'a Exclude,
    inodes: DirtyInodes,
    renamed_in: Vec<String>,
}

/// A directory on the stack of the walk: its descriptor, its path and the entries still to visit.
struct Ancestor {
    dir: OwnedFd,
    path: Vec<CString>,
    remaining: Vec<CString>,
    has_dirty_entries: bool,
}

impl Walk<'_> {
    /// Walks the whole tree, because the current path of an object is not recorded anywhere else.
    fn copy_dirty_objects(&mut self, builder: &mut CopyBuilder) -> Result<(), CopyError> {
        let root = rustix::io::dup(self.objects.root())?;
        let mut stack = vec![self.enter_directory(root, Vec::new())?];
        while let Some(current) = stack.last_mut() {
            let Some(name) = current.remaining.pop() else {
                stack.pop();
                continue;
            };
            if current.path.is_empty() && name.as_bytes() == META_DIR.as_bytes() {
                continue;
            }
            let stat = match statat(&current.dir, &*name, AtFlags::SYMLINK_NOFOLLOW) {
                Err(Errno::NOENT) => continue,
                other => other?,
            };
            // Check that the object can be opened too: after a crash, the object table can map a
            // reused inode number to a deleted object.
            let is_known = || {
                let id = self.objects.table.find_by_inode(stat.st_ino);
                id.is_some_and(|id| self.objects.open_for_metadata(id).is_ok())
            };
            let is_new = current.has_dirty_entries && !is_known();
            let should_copy = is_new || self.inodes.objects.contains(&stat.st_ino);
            if should_copy {
                let to = create_parent_copies(self.objects.root(), &current.path, builder)?;
                if is_new {
                    copy::copy_tree(
                        current.dir.as_fd(),
                        &name,
                        to.as_fd(),
                        self.exclude,
                        &mut builder.budget,
                    )?;
                    continue;
                }
                if Kind::from_mode(stat.st_mode) == Kind::Directory {
                    copy::copy_empty_directory(
                        current.dir.as_fd(),
                        &name,
                        to.as_fd(),
                        &mut builder.budget,
                    )?;
                } else {
                    copy::copy_non_directory(
                        current.dir.as_fd(),
                        &name,
                        &stat,
                        to.as_fd(),
                        &mut builder.budget,
                    )?;
                }
            }
            if Kind::from_mode(stat.st_mode) == Kind::Directory {
                let inner = copy::open_directory(current.dir.as_fd(), &name)?;
                let mut path = current.path.clone();
                path.push(name);
                let next = self.enter_directory(inner, path)?;
                stack.push(next);
            }
        }
        Ok(())
    }

    fn enter_directory(&mut self, dir: OwnedFd, path: Vec<CString>) -> Sys<Ancestor> {
        let inode = rustix::fs::fstat(&dir)?.st_ino;
        let has_dirty_entries = self.inodes.directories.contains(&inode);
        if has_dirty_entries && self.renamed_in.len() < MAX_MANIFEST_DIRECTORIES {
            let text: Vec<_> = path.iter().map(|name| name.to_string_lossy()).collect();
            self.renamed_in.push(format!("/{}", text.join("/")));
        }
        let remaining = list_names(dir.as_fd())?;
        Ok(Ancestor {
            dir,
            path,
            remaining,
            has_dirty_entries,
        })
    }
}

/// Opens the copy of the directory at `path`, creating it and its ancestors if necessary.
fn create_parent_copies(
    root: BorrowedFd<'_>,
    path: &[CString],
    builder: &CopyBuilder,
) -> Result<OwnedFd, CopyError> {
    let mut from = rustix::io::dup(root)?;
    let mut to = rustix::io::dup(builder.destination_dir())?;
    // Use a separate budget, so that ancestor directories are not included in the copy's totals.
    let mut budget = Budget::with_limit(u64::MAX);
    for name in path {
        let name: &CStr = name;
        to = copy::copy_empty_directory(from.as_fd(), name, to.as_fd(), &mut budget)?;
        from = copy::open_directory(from.as_fd(), name)?;
    }
    Ok(to)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::activity_log::RegionKey;
    use crate::conflict_copy::{list_copies, remove_copy, remove_unfinished_copies};
    use crate::id::ObjectId;
    use std::fs;
    use std::os::unix::fs::MetadataExt;
    use uuid::Uuid;

    fn example_conflict_copy_origin(generation: Uuid) -> Provenance<'static> {
        Provenance {
            shared_id: None,
            generation,
            session: None,
            after_power_cut: false,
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
            .join("kept")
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
            let tree = root.join(format!("{META_DIR}/kept/{}/tree", manifest.id));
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
        budget.defer_large_files(&objects).unwrap();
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
        crate::conflict_copy::export_copy(&meta_dir, &manifest.id, to.as_fd()).unwrap();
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
            fs::read_dir(root.join(META_DIR).join("kept"))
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
        fs::create_dir_all(root.join(META_DIR).join("kept/half/tree")).unwrap();
        assert_eq!(list_copies(&meta_dir).unwrap().len(), 1);
        remove_unfinished_copies(&meta_dir).unwrap();
        assert!(!root.join(META_DIR).join("kept/half").exists());
    }
}
