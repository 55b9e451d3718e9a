//! A conflict copy of the objects that `verify` found to differ between the replicas.
//!
//! The application keeps running meanwhile, so objects are copied through open descriptors and
//! their paths are only labels. A file that is being written is not copied at one point in time,
//! but every byte that the application has not overwritten is in the copy.
//!
//! A repair overwrites the originals once the copy exists, so any error makes the whole copy fail.

use super::copy::{self, CopyError};
use super::image::{WHOLE_IMAGE, open_saved_blocks};
use super::{Budget, CopyBuilder, Provenance};
use crate::apply::{META_DIR, read_directory, read_xattrs, update_owner_and_mode};
use crate::faults;
use crate::id::ObjectId;
use crate::inode_flags;
use crate::objects::trees::{find_parent_and_name, open_file_or_dir};
use crate::objects::{Kind, Objects, OpenObject, credentials, mtime, set_mtime};
use crate::op::{Bytes, PreserveError, PreserveFailure, Preserved, Selection};
use crate::sys::{self, Sys, to_errno};
use fsrepl_types::identity::Role;
use rustc_hash::FxHashSet;
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{FileType, Mode, OFlags, Stat, fstat, openat};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::ffi::{CStr, CString};
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::rc::Rc;
use uuid::Uuid;

const REASON: &str = "verify found that this node's version differed from the other node's";
/// The directory in the copy for objects whose path is unknown or already taken.
const UNPLACED: &CStr = c"lost+found";
/// The file beside the manifest that lists inode flags. They are not set on the copies, because an
/// immutable copy could not be completed or moved.
const FLAGS: &CStr = c"flags.txt";

/// The components of a path, relative to the root of the replica or of the copy.
type TreePath = Vec<CString>;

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
        .map_err(|err| build_conflict_copy_error("cannot create the conflict copy", err.into()))?;
    let id = builder.id.to_string_lossy().into_owned();
    let copier = Copier {
        objects,
        builder: &mut builder,
        copied: FxHashSet::default(),
        directories: BTreeMap::new(),
        flags: String::new(),
        unplaced: 0,
    };
    let copied = copier.copy_selection(selection).and_then(|()| {
        let ranges = selection.image_ranges.as_deref().unwrap_or(WHOLE_IMAGE);
        builder.save_image_ranges(objects, ranges).map_err(|err| {
            build_conflict_copy_error("cannot save the blocks of the image", err.into())
        })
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
        reason: REASON,
    };
    let finished = copied.and_then(|()| {
        builder
            .finish(provenance, Vec::new(), false)
            .map_err(|err| {
                build_conflict_copy_error("cannot flush the conflict copy", to_errno(&err).into())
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

fn build_conflict_copy_error(subject: &str, err: CopyError) -> PreserveError {
    let (code, cause) = match err {
        CopyError::Budget(limit) => (
            PreserveFailure::NoSpace,
            format!("not enough free space (the conflict copy may use {limit} bytes)"),
        ),
        CopyError::System(err @ (Errno::NOSPC | Errno::DQUOT)) => {
            (PreserveFailure::NoSpace, err.to_string())
        }
        CopyError::System(Errno::NOENT | Errno::STALE) => (
            PreserveFailure::Changed,
            "the file was moved or removed after the replicas were compared".to_owned(),
        ),
        CopyError::System(err) => (PreserveFailure::Other, err.to_string()),
    };
    let reason = format!("{subject}: {cause}");
    PreserveError { code, reason }
}

fn format_tree_path(path: &[CString]) -> String {
    let components: Vec<_> = path.iter().map(|name| name.to_string_lossy()).collect();
    format!("/{}", components.join("/"))
}

fn join_tree_path(dir: &[CString], name: &CStr) -> TreePath {
    dir.iter().cloned().chain([name.to_owned()]).collect()
}

/// Opens a directory entry of any type without following it. Devices are opened with `O_PATH`.
fn open_entry(dir: BorrowedFd<'_>, name: &CStr) -> Sys<OwnedFd> {
    let path_only = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    open_file_or_dir(dir, name)?.map_or_else(|| openat(dir, name, path_only, Mode::empty()), Ok)
}

/// The owner, mode, modification time and extended attributes of an object.
struct Attributes {
    stat: Stat,
    xattrs: Vec<(Bytes, Bytes)>,
}

impl Attributes {
    fn read(objects: &Objects, source: BorrowedFd<'_>) -> Sys<Attributes> {
        let mut stat = fstat(source)?;
        if let Some(id) = objects.table.find_by_inode(stat.st_ino) {
            objects.times.apply_pending_mtime(id, &mut stat);
        }
        let xattrs = read_xattrs(source)?;
        Ok(Attributes { stat, xattrs })
    }

    fn apply_to(&self, target: BorrowedFd<'_>) -> Sys<()> {
        let stat = &self.stat;
        let set_owner_and_mode = || {
            update_owner_and_mode(
                target,
                &fstat(target)?,
                stat.st_uid,
                stat.st_gid,
                stat.st_mode,
            )
        };
        // Set the owner and mode both before and after the extended attributes: changing the owner
        // clears file capabilities, and setting an ACL changes the mode.
        set_owner_and_mode()?;
        for (name, value) in &self.xattrs {
            let name = CString::new(name.to_vec()).map_err(|_| Errno::INVAL)?;
            match sys::set_xattr(target, &name, value, 0) {
                // The file system generates this attribute itself, like the SELinux label of a
                // `context=` mount, so it cannot be set.
                Err(Errno::OPNOTSUPP) => {}
                other => other?,
            }
        }
        set_owner_and_mode()?;
        set_mtime(target, mtime(stat))
    }
}

/// The state of one conflict copy while it is written.
struct Copier<'a> {
    objects: &'a Objects,
    builder: &'a mut CopyBuilder,
    /// The inode numbers of the objects copied so far, except directories.
    copied: FxHashSet<u64>,
    /// Directory attributes are applied last: creating an entry would change the modification time
    /// and inherit the default ACL.
    directories: BTreeMap<TreePath, Attributes>,
    /// The text to write to the file that lists inode flags ([`FLAGS`]).
    flags: String,
    /// The number of objects placed in `lost+found` ([`UNPLACED`]) so far.
    unplaced: u64,
}

impl Copier<'_> {
    fn copy_selection(mut self, selection: &Selection) -> Result<(), PreserveError> {
        self.builder
            .defer_image(self.objects)
            .map_err(|err| build_conflict_copy_error("/", err.into()))?;
        if selection.everything {
            let root = rustix::io::dup(self.objects.root());
            self.copy_tree(
                root.map_err(|err| build_conflict_copy_error("/", err.into()))?,
                Vec::new(),
            )?;
        }
        for (dir, name) in &selection.names {
            let (source, path) = self.open_selected_entry(*dir, name).map_err(|err| {
                build_conflict_copy_error(&String::from_utf8_lossy(name), err.into())
            })?;
            self.copy_tree(source, path)?;
        }
        for id in &selection.objects {
            self.copy_object(*id)?;
        }
        self.write_metadata()
            .map_err(|err| build_conflict_copy_error("cannot write the conflict copy", err.into()))
    }

    /// Opens a selected directory entry, and returns its path.
    fn open_selected_entry(&mut self, dir: ObjectId, name: &[u8]) -> Sys<(OwnedFd, TreePath)> {
        // The name comes from the peer and must not lead out of the replicated tree.
        let is_meta_dir = dir == ObjectId::ROOT && name == META_DIR.as_bytes();
        if is_meta_dir || matches!(name, b"" | b"." | b"..") || name.contains(&b'/') {
            return Err(Errno::INVAL);
        }
        let name = CString::new(name).map_err(|_| Errno::INVAL)?;
        let dir = self.objects.open_for_reading(dir)?;
        let source = open_entry(dir.as_fd(), &name)?;
        let path = match self.find_directory_path(dir.as_fd()) {
            Some(parent) => join_tree_path(&parent, &name),
            None => self.next_lost_and_found_path(),
        };
        Ok((source, path))
    }

    /// Copies a selected object, but not the entries of a directory.
    fn copy_object(&mut self, id: ObjectId) -> Result<(), PreserveError> {
        let opened = self
            .objects
            .open_for_reading(id)
            .and_then(|source| Ok((fstat(&*source)?, source)));
        let (stat, source) = match opened {
            // The object does not exist on this node, so a repair cannot overwrite it.
            Err(Errno::STALE | Errno::NOENT) => return Ok(()),
            other => other
                .map_err(|err| build_conflict_copy_error(&format!("object {id}"), err.into()))?,
        };
        if stat.st_nlink == 0 || self.copied.contains(&stat.st_ino) {
            return Ok(());
        }
        let path = self
            .find_object_path(&source, stat.st_ino)
            .unwrap_or_else(|| self.next_lost_and_found_path());
        self.copy_entry(source.as_fd(), path).map(drop)
    }

    /// Returns the current path of an object. Returns `None` if it is no longer in the directory
    /// that the object table records, for example because that hard link was removed.
    fn find_object_path(&mut self, object: &OpenObject, inode: u64) -> Option<TreePath> {
        if object.kind == Kind::Directory {
            return self.find_directory_path(object.as_fd());
        }
        let parent = self
            .objects
            .table
            .with_entry(object.id, |entry| entry.parent)?;
        let dir = self.objects.open_for_reading(parent).ok()?;
        let entries = read_directory(&dir).ok()?;
        let entry = entries.into_iter().find(|entry| entry.inode == inode)?;
        let name = CString::new(entry.name.as_bytes()).ok()?;
        Some(join_tree_path(
            &self.find_directory_path(dir.as_fd())?,
            &name,
        ))
    }

    /// Returns the current path of a directory. Records the attributes of the directory and its
    /// ancestors, so that the copy is not accessible to more users than the original.
    fn find_directory_path(&mut self, dir: BorrowedFd<'_>) -> Option<TreePath> {
        let root = fstat(self.objects.root()).ok()?.st_ino;
        let mut current = rustix::io::dup(dir).ok()?;
        let (mut path, mut ancestors) = (Vec::new(), Vec::new());
        loop {
            let attributes = Attributes::read(self.objects, current.as_fd()).ok()?;
            let is_root = attributes.stat.st_ino == root;
            ancestors.push(attributes);
            if is_root {
                break;
            }
            let (parent, name) = find_parent_and_name(&current).ok()?;
            path.push(name);
            current = parent;
        }
        path.reverse();
        for (depth, attributes) in ancestors.into_iter().rev().enumerate() {
            self.directories
                .entry(path[..depth].to_vec())
                .or_insert(attributes);
        }
        Some(path)
    }

    fn next_lost_and_found_path(&mut self) -> TreePath {
        self.unplaced += 1;
        let name = CString::new(format!("object-{}", self.unplaced)).unwrap_or_default();
        vec![UNPLACED.to_owned(), name]
    }

    /// Copies an object and everything below it. Iterative, because trees can be very deep.
    fn copy_tree(&mut self, source: OwnedFd, path: TreePath) -> Result<(), PreserveError> {
        let mut next = Some((source, path));
        let mut pending: Vec<(Rc<(OwnedFd, TreePath)>, CString)> = Vec::new();
        loop {
            if let Some((source, path)) = next.take()
                && let Some(path) = self.copy_entry(source.as_fd(), path)?
            {
                let mut names = copy::list_names(source.as_fd()).map_err(|err| {
                    build_conflict_copy_error(&format_tree_path(&path), err.into())
                })?;
                names.retain(|name| !path.is_empty() || name.as_bytes() != META_DIR.as_bytes());
                let parent = Rc::new((source, path));
                pending.extend(names.into_iter().map(|name| (parent.clone(), name)));
            }
            let Some((parent, name)) = pending.pop() else {
                return Ok(());
            };
            let path = join_tree_path(&parent.1, &name);
            let source = open_entry(parent.0.as_fd(), &name)
                .map_err(|err| build_conflict_copy_error(&format_tree_path(&path), err.into()))?;
            next = Some((source, path));
        }
    }

    /// Copies one object. For a directory, returns the path at which the copy was created.
    fn copy_entry(
        &mut self,
        source: BorrowedFd<'_>,
        path: TreePath,
    ) -> Result<Option<TreePath>, PreserveError> {
        let subject = format_tree_path(&path);
        let created = match self.create_object_copy(source, path) {
            // The application renamed something, so that two objects were seen at the same path.
            Err(CopyError::System(Errno::EXIST | Errno::NOTDIR | Errno::LOOP)) => {
                let path = self.next_lost_and_found_path();
                self.create_object_copy(source, path)
            }
            other => other,
        };
        faults::inject_fault_at("preserve-object");
        created.map_err(|err| build_conflict_copy_error(&subject, err))
    }

    fn create_object_copy(
        &mut self,
        source: BorrowedFd<'_>,
        path: TreePath,
    ) -> Result<Option<TreePath>, CopyError> {
        let attributes = Attributes::read(self.objects, source)?;
        let stat = attributes.stat;
        let kind = Kind::from_mode(stat.st_mode);
        if kind == Kind::Directory {
            self.create_directories(&path)?;
            self.record_inode_flags(source, &path);
            self.builder.budget.directories += 1;
            self.directories.insert(path.clone(), attributes);
            return Ok(Some(path));
        }
        let (name, parent) = path.split_last().ok_or(Errno::INVAL)?;
        let (name, parent) = (name.as_c_str(), self.create_directories(parent)?);
        let budget = &mut self.builder.budget;
        if budget.image.try_defer(&stat) {
            budget.files += 1;
            self.copied.insert(stat.st_ino);
            return Ok(None);
        }
        if budget.hard_links.try_link(&stat, parent.as_fd(), name) {
            budget.files += 1;
            return Ok(None);
        }
        let target = match kind {
            Kind::File => {
                let create = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
                let target = openat(&parent, name, create, Mode::RUSR | Mode::WUSR)?;
                self.builder
                    .budget
                    .consume_bytes(stat.st_blocks as u64 * 512)?;
                copy::copy_content(source, target.as_fd(), stat.st_size as u64)?;
                self.record_inode_flags(source, &path);
                target
            }
            Kind::Symlink => {
                let link = rustix::fs::readlinkat(source, c"", Vec::new())?;
                rustix::fs::symlinkat(&*link, &parent, name)?;
                open_entry(parent.as_fd(), name)?
            }
            Kind::Special | Kind::Directory => {
                let file_type = FileType::from_raw_mode(stat.st_mode);
                rustix::fs::mknodat(&parent, name, file_type, Mode::RUSR, stat.st_rdev)?;
                open_entry(parent.as_fd(), name)?
            }
        };
        attributes.apply_to(target.as_fd())?;
        let budget = &mut self.builder.budget;
        budget.hard_links.record_copy(&stat, parent.as_fd(), name);
        budget.files += 1;
        self.copied.insert(stat.st_ino);
        Ok(None)
    }

    /// Opens a directory of the copy, creating it and its ancestors if necessary.
    fn create_directories(&self, path: &[CString]) -> Sys<OwnedFd> {
        let mut dir = rustix::io::dup(self.builder.destination_dir())?;
        for name in path {
            match rustix::fs::mkdirat(&dir, name.as_c_str(), Mode::RWXU) {
                Ok(()) | Err(Errno::EXIST) => dir = copy::open_directory(dir.as_fd(), name)?,
                Err(err) => return Err(err),
            }
        }
        Ok(dir)
    }

    fn record_inode_flags(&mut self, source: BorrowedFd<'_>, path: &[CString]) {
        if let Some(flags) = inode_flags::get_flags(source).filter(|flags| *flags != 0) {
            self.flags += &format!("{flags:#x} {:?}\n", format_tree_path(path));
        }
    }

    /// Applies the directory attributes, children before their parents, and writes the list of
    /// inode flags ([`FLAGS`]).
    fn write_metadata(&self) -> Sys<()> {
        for (path, attributes) in self.directories.iter().rev() {
            match self.create_directories(path) {
                // The path belongs to another object, so this directory's entries were copied to
                // `lost+found`.
                Err(Errno::NOTDIR | Errno::LOOP) => {}
                dir => attributes.apply_to(dir?.as_fd())?,
            }
        }
        if self.flags.is_empty() {
            return Ok(());
        }
        let dir = copy::open_directory(self.builder.copies_dir.as_fd(), &self.builder.id)?;
        let create = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        std::fs::File::from(openat(&dir, FLAGS, create, Mode::RUSR | Mode::WUSR)?)
            .write_all(self.flags.as_bytes())
            .map_err(|err| to_errno(&err))
    }
}
