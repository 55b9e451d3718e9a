//! A conflict copy of the objects that `verify` found to differ between the replicas.
//!
//! The application keeps running meanwhile, so objects are copied through open descriptors and
//! their paths are only labels. A file that is being written is not copied at one point in time,
//! but every byte that the application has not overwritten is in the copy.
//!
//! A repair overwrites the originals once the copy exists, so any error makes the whole copy fail.

use super::image::{WHOLE_IMAGE, open_saved_blocks};
use super::{Budget, CopyBuilder, Provenance, format_tree_path};
use crate::apply::{META_DIR, read_directory};
use crate::faults;
use crate::id::ObjectId;
use crate::objects::trees::find_parent_and_name;
use crate::objects::{Kind, Objects, OpenObject, credentials};
use crate::op::{PreserveError, PreserveFailure, Preserved, Selection};
use crate::os::inode_flags;
use crate::os::sys::{Sys, open_entry, to_errno};
use crate::preserve::copy::{
    self, Attributes, Choice, CopyError, CopyHooks, LOST_FOUND, Original, Parent, TreeCopier,
};
use fsrepl_types::identity::Role;
use rustc_hash::FxHashSet;
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{Mode, OFlags, fstat, openat};
use rustix::io::Errno;
use std::ffi::{CStr, CString, OsStr};
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use uuid::Uuid;

const REASON: &str = "verify found that this node's version differed from the other node's";
/// The file beside the manifest that lists inode flags. They are not set on the copies, because an
/// immutable copy could not be completed or moved.
const FLAGS: &CStr = c"flags.txt";

/// The parents and the name of an object, relative to the root of the replica or of the copy.
type Location = (Vec<Parent>, CString);

/// Copies the selected objects into a new conflict copy and flushes it.
///
/// Returns `None` if none of them exists on this node.
///
/// # Errors
/// Fails if the copy exceeds its share of the free space, if a selected name no longer exists, or
/// on any I/O error. The incomplete copy is removed, and the replica is never modified.
pub fn save_selection_as_conflict_copy(
    objects: &Objects,
    meta_dir: &OwnedFd,
    selection: &Selection,
    role: Role,
) -> Result<Option<Preserved>, PreserveError> {
    credentials::switch_to_root();
    // `CopyBuilder::begin` derives the conflict copy's ID from a generation. Pass a random UUID
    // instead, which makes the ID unique among the nodes and directories of a module.
    let mut builder = Budget::from_free_space(objects.root())
        .and_then(|budget| CopyBuilder::begin(meta_dir, Uuid::new_v4(), budget))
        .map_err(|err| build_conflict_copy_error("cannot create the conflict copy", err))?;
    let id = builder.id.to_string_lossy().into_owned();
    let copied = copy_selection(objects, &mut builder, selection).and_then(|()| {
        let ranges = selection.image_ranges.as_deref().unwrap_or(WHOLE_IMAGE);
        builder
            .save_image_ranges(objects, ranges)
            .map_err(|err| build_conflict_copy_error("cannot save the blocks of the image", err))
    });
    if role == Role::Primary {
        objects
            .image_trackers
            .drop_bases("this node is the primary");
        objects.image_trackers.close_removed();
    }
    // The generation is nil because a repair replaces single objects and discards no generation.
    let provenance = Provenance {
        shared_id: None,
        generation: Uuid::nil(),
        session: None,
        after_power_cut: false,
        after_split_brain: false,
        reason: REASON,
    };
    let finished = copied.and_then(|()| {
        builder
            .finish(provenance, Vec::new(), false)
            .map_err(|err| {
                build_conflict_copy_error("cannot flush the conflict copy", to_errno(&err))
            })
    });
    match finished {
        Ok(manifest) => Ok(manifest.map(|manifest| {
            tracing::warn!(
                id,
                manifest.files,
                "saved this node's version of the differing files as a conflict copy"
            );
            let blocks = open_saved_blocks(meta_dir.as_fd(), &id);
            Preserved {
                id,
                files: manifest.files,
                bytes: manifest.bytes + blocks.map_or(0, |blocks| blocks.bytes),
            }
        })),
        Err(err) => {
            if let Err(err) = super::remove_copy(meta_dir, &id) {
                tracing::warn!(id, %err, "failed to remove an incomplete conflict copy");
            }
            Err(err)
        }
    }
}

fn build_conflict_copy_error(subject: &str, err: Errno) -> PreserveError {
    let (code, cause) = match err {
        Errno::NOSPC | Errno::DQUOT => (PreserveFailure::NoSpace, err.to_string()),
        Errno::NOENT | Errno::STALE => (
            PreserveFailure::Changed,
            "the file was moved or removed after the replicas were compared".to_owned(),
        ),
        _ => (PreserveFailure::Other, err.to_string()),
    };
    let reason = format!("{subject}: {cause}");
    PreserveError { code, reason }
}

fn copy_selection(
    objects: &Objects,
    builder: &mut CopyBuilder,
    selection: &Selection,
) -> Result<(), PreserveError> {
    let failed = |err| build_conflict_copy_error("cannot write the conflict copy", err);
    builder.defer_image(objects).map_err(failed)?;
    let recorder = Recorder {
        objects,
        budget: &mut builder.budget,
        prefix: PathBuf::new(),
        copied: FxHashSet::default(),
        flags: String::new(),
    };
    let mut placer = Placer {
        objects,
        tree: builder.tree.as_fd(),
        copier: TreeCopier::new(builder.tree.as_fd(), recorder).map_err(failed)?,
        unplaced: 0,
    };
    let copied = placer.copy_selection(selection);
    let recorder = placer.copier.hooks;
    copied.map_err(|err| recorder.explain_error(&err))?;
    let root = recorder.read_attributes(objects.root()).map_err(failed)?;
    root.apply_to(builder.tree.as_fd()).map_err(failed)?;
    let flags = recorder.flags;
    write_flags(builder, &flags).map_err(failed)
}

fn write_flags(builder: &CopyBuilder, flags: &str) -> Sys<()> {
    if flags.is_empty() {
        return Ok(());
    }
    let dir = copy::open_directory(&builder.copies_dir, &builder.id)?;
    let create = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    std::fs::File::from(openat(&dir, FLAGS, create, Mode::RUSR | Mode::WUSR)?)
        .write_all(flags.as_bytes())
        .map_err(|err| to_errno(&err))
}

/// Accounts for the objects that are copied.
struct Recorder<'a> {
    objects: &'a Objects,
    budget: &'a mut Budget,
    /// The path of the current selected object, or a description while its path is unknown.
    prefix: PathBuf,
    /// The inode numbers of the objects copied so far, except directories.
    copied: FxHashSet<u64>,
    /// The text to write to the file that lists inode flags ([`FLAGS`]).
    flags: String,
}

impl Recorder<'_> {
    fn set_prefix(&mut self, parents: &[Parent], name: Option<&CString>) {
        let names = parents.iter().map(|(name, _)| name).chain(name);
        self.prefix = names
            .map(|name| OsStr::from_bytes(name.as_bytes()))
            .collect();
    }

    fn format_path(&self, below: &Path) -> String {
        format_tree_path(self.prefix.join(below).components().as_path())
    }

    fn explain_error(&self, err: &CopyError) -> PreserveError {
        let (subject, limit) = (self.format_path(&err.path), self.budget.limit);
        if !self.budget.is_exceeded() {
            return build_conflict_copy_error(&subject, err.errno);
        }
        PreserveError {
            code: PreserveFailure::NoSpace,
            reason: format!(
                "{subject}: not enough free space (the conflict copy may use {limit} bytes)"
            ),
        }
    }
}

impl CopyHooks for Recorder<'_> {
    fn admit(&mut self, original: &Original<'_>) -> Sys<bool> {
        faults::inject_fault_at("preserve-object");
        if original.kind() != Kind::Directory {
            self.copied.insert(original.stat.st_ino);
        }
        if matches!(original.kind(), Kind::File | Kind::Directory)
            && let Some(flags @ 1..) = inode_flags::get_flags(copy::open_for_reading(original.fd)?)
        {
            self.flags += &format!("{flags:#x} {:?}\n", self.format_path(original.path));
        }
        self.budget.admit(original)
    }

    fn count_link(&mut self) {
        self.budget.count_link();
    }

    fn read_attributes(&self, original: BorrowedFd<'_>) -> Sys<Attributes> {
        let mut attributes = Attributes::read(original)?;
        if let Some(id) = self.objects.table.find_by_inode(attributes.stat.st_ino) {
            self.objects
                .times
                .apply_pending_mtime(id, &mut attributes.stat);
        }
        Ok(attributes)
    }
}

/// Finds the path of each selected object, and passes both to the copier. An object whose path is
/// unknown or already taken is placed in `lost+found`.
struct Placer<'a> {
    objects: &'a Objects,
    tree: BorrowedFd<'a>,
    copier: TreeCopier<'a, Recorder<'a>>,
    /// The number of objects placed in `lost+found` so far.
    unplaced: u64,
}

impl Placer<'_> {
    fn copy_selection(&mut self, selection: &Selection) -> Result<(), CopyError> {
        if selection.everything {
            let root = self.objects.root();
            self.copy_empty_directory(root)?;
            self.copier.copy_entries(root, |_, original| {
                if original.path == Path::new(META_DIR) {
                    Choice::Skip
                } else {
                    Choice::Copy
                }
            })?;
        }
        // Outer trees come first. Otherwise the parent of an inner one would take their path.
        let mut names: Vec<_> = selection.names.iter().collect();
        names.sort_by_cached_key(|(dir, _)| {
            let dir = self.objects.open_for_reading(*dir).ok()?;
            Some(self.find_directory_path(dir.as_fd())?.len())
        });
        for (dir, name) in names {
            self.copy_entry(*dir, name)?;
        }
        selection
            .objects
            .iter()
            .try_for_each(|id| self.copy_object(*id))
    }

    /// Copies a selected directory entry and everything below it.
    fn copy_entry(&mut self, dir: ObjectId, name: &[u8]) -> Result<(), CopyError> {
        self.copier.hooks.prefix = Path::new("…").join(OsStr::from_bytes(name));
        // The name comes from the peer and must not lead out of the replicated tree.
        let is_meta_dir = dir == ObjectId::ROOT && name == META_DIR.as_bytes();
        if is_meta_dir || matches!(name, b"" | b"." | b"..") || name.contains(&b'/') {
            return Err(Errno::INVAL.into());
        }
        let name = CString::new(name).map_err(|_| Errno::INVAL)?;
        let dir = self.objects.open_for_reading(dir)?;
        let source = open_entry(dir.as_fd(), &name)?;
        let parents = self.find_directory_path(dir.as_fd());
        self.copy_tree(source.as_fd(), parents.zip(Some(name)))
    }

    /// Copies a selected object, but not the entries of a directory.
    fn copy_object(&mut self, id: ObjectId) -> Result<(), CopyError> {
        self.copier.hooks.prefix = format!("…/object {id}").into();
        let opened = self
            .objects
            .open_for_reading(id)
            .and_then(|source| Ok((fstat(&*source)?, source)));
        let (stat, source) = match opened {
            Err(Errno::STALE) if self.objects.table.is_damaged() => return Err(Errno::IO.into()),
            // The object does not exist on this node, so a repair cannot overwrite it.
            Err(Errno::STALE | Errno::NOENT) => return Ok(()),
            other => other?,
        };
        if stat.st_nlink == 0 || self.copier.hooks.copied.contains(&stat.st_ino) {
            Ok(())
        } else if source.kind == Kind::Directory {
            self.copy_empty_directory(source.as_fd())
        } else {
            self.copy_tree(source.as_fd(), self.locate_file(&source, stat.st_ino))
        }
    }

    fn copy_tree(
        &mut self,
        source: BorrowedFd<'_>,
        location: Option<Location>,
    ) -> Result<(), CopyError> {
        let (parents, name) = match location {
            Some(location) if self.is_vacant(&location)? => location,
            _ => self.allocate_unplaced_location(),
        };
        self.copier.hooks.set_prefix(&parents, Some(&name));
        self.copier
            .copy_below(&parents, |copier| copier.copy_tree(source, &name))
    }

    fn copy_empty_directory(&mut self, dir: BorrowedFd<'_>) -> Result<(), CopyError> {
        let path = match self.find_directory_path(dir) {
            Some(path)
                if !matches!(
                    self.open_copied_directory(&path),
                    Err(Errno::NOTDIR | Errno::LOOP)
                ) =>
            {
                path
            }
            _ => {
                let (mut path, name) = self.allocate_unplaced_location();
                path.push((name, Some(self.copier.hooks.read_attributes(dir)?)));
                path
            }
        };
        self.copier.hooks.set_prefix(&path, None);
        self.copier.hooks.admit(&Original {
            fd: dir,
            stat: fstat(dir)?,
            path: Path::new(""),
        })?;
        self.copier.copy_below(&path, |_| Ok(()))
    }

    fn open_copied_directory(&self, path: &[Parent]) -> Sys<OwnedFd> {
        let root = copy::open_directory(self.tree, c".")?;
        path.iter()
            .try_fold(root, |dir, (name, _)| copy::open_directory(dir, name))
    }

    /// Returns false if `location` is taken. After a rename by the application, two objects can be
    /// seen at the same path.
    fn is_vacant(&self, (parents, name): &Location) -> Sys<bool> {
        match self
            .open_copied_directory(parents)
            .and_then(|dir| open_entry(dir, name))
        {
            Err(Errno::NOENT) => Ok(true),
            Ok(_) | Err(Errno::NOTDIR | Errno::LOOP) => Ok(false),
            Err(err) => Err(err),
        }
    }

    fn allocate_unplaced_location(&mut self) -> Location {
        self.unplaced += 1;
        let name = CString::new(format!("object-{}", self.unplaced)).unwrap_or_default();
        (vec![(LOST_FOUND.to_owned(), None)], name)
    }

    /// Returns the current location of a file. Returns `None` if it is no longer in the directory
    /// that the object table records, for example because that hard link was removed.
    fn locate_file(&self, object: &OpenObject, inode: u64) -> Option<Location> {
        let parent = self
            .objects
            .table
            .with_entry(object.id, |entry| entry.parent)?;
        let dir = self.objects.open_for_reading(parent).ok()?;
        let entries = read_directory(&dir).ok()?;
        let entry = entries.into_iter().find(|entry| entry.inode == inode)?;
        let name = CString::new(entry.name.as_bytes()).ok()?;
        Some((self.find_directory_path(dir.as_fd())?, name))
    }

    /// Returns the current path of a directory with the attributes of each component, so that the
    /// copy is not accessible to more users than the original.
    fn find_directory_path(&self, dir: BorrowedFd<'_>) -> Option<Vec<Parent>> {
        let root = fstat(self.objects.root()).ok()?.st_ino;
        let mut current = rustix::io::dup(dir).ok()?;
        let mut path = Vec::new();
        while fstat(&current).ok()?.st_ino != root {
            let attributes = self.copier.hooks.read_attributes(current.as_fd()).ok()?;
            let (parent, name) = find_parent_and_name(&current).ok()?;
            path.push((name, Some(attributes)));
            current = parent;
        }
        path.reverse();
        Some(path)
    }
}
