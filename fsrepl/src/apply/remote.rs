//! Applies the primary's operations to the secondary's tree.
//!
//! This module makes no decisions. An operation that cannot be applied exactly as on the primary is
//! an error, and the replica is then no longer in sync.

use super::META_DIR;
use super::data::compute_range_erased_by_fallocate;
use super::names::{NewObject, create_inode, open_path_fd, remove_acl_of_whiteout};
use crate::id::{ObjectId, Timestamp};
use crate::objects::{
    Entry, Kind, MODIFIED_OUT_OF_BAND, Objects, OpenObject, RewriteTarget, credentials,
};
use crate::objects::{SavedAttributes, SavedContent, SavedRemoval};
use crate::op::{self, Create, Fallocate, Flags, Name, Rename, SetAttr, Xattr, kind};
use crate::os::inode_flags;
use crate::os::media::is_transfer_error;
use crate::os::sys::{self, Sys, to_cstring};
use rustix::fd::AsFd;
use rustix::fs::{AtFlags, RenameFlags, Stat};
use rustix::io::Errno;
use std::ffi::{CString, OsStr};
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

/// One received frame of an operation.
#[derive(Clone, Copy)]
pub struct Incoming<'a> {
    /// The operation type: one of the constants in [`kind`].
    pub kind: u8,
    /// The frame flags.
    pub flags: u8,
    pub object: ObjectId,
    pub offset: u64,
    /// The modification time of the object.
    pub mtime: Timestamp,
    /// An extra argument whose meaning depends on the operation type; see [`op::Op`].
    pub aux: u32,
    pub body: &'a [u8],
    /// The data, such as written bytes or an attribute value.
    pub payload: &'a [u8],
}

/// The reason why an operation could not be applied.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// A system call failed.
    #[error("{operation} failed: {err}")]
    System {
        /// The name of the failed operation.
        operation: &'static str,
        /// The error returned by the kernel.
        err: Errno,
    },
    /// A change covers a part of the pages at these offsets, which cannot be read.
    #[error("the disk cannot read the rest of a partly changed page")]
    UnreadablePages(Vec<u64>),
    /// The operation is invalid.
    #[error("invalid operation: {0}")]
    ProtocolError(#[from] InvalidOperation),
    /// The operation was refused because it would overwrite changes that were made while
    /// replication was stopped. They must be saved in a conflict copy first.
    #[error(
        "the primary's operation would overwrite data that was modified on this node while \
         replication was stopped"
    )]
    ModifiedOutOfBand,
}

/// The way in which an operation from the primary violates the protocol.
#[derive(Debug, thiserror::Error)]
pub enum InvalidOperation {
    #[error(transparent)]
    Body(op::DecodeError),
    #[error("invalid file name")]
    FileName,
    #[error("`{META_DIR}` is a reserved name")]
    ReservedName,
    #[error("extended attribute name contains a NUL byte")]
    XattrName,
    #[error("unknown operation {kind}")]
    UnknownKind { kind: u8 },
    #[error("frame kind {kind} is not a resync operation")]
    UnknownResyncKind { kind: u8 },
    #[error("the primary completed the resync without sending the file or directory with ID {id}")]
    ObjectNotSent { id: ObjectId },
}

/// The objects that must be flushed to make an operation durable.
#[derive(Clone)]
pub enum FlushSet {
    /// No additional flush is needed.
    Nothing,
    /// These objects must be flushed.
    Objects(Vec<Arc<OpenObject>>),
}

pub(crate) fn with_context<T>(operation: &'static str, result: Sys<T>) -> Result<T, ApplyError> {
    result.map_err(|err| match err {
        MODIFIED_OUT_OF_BAND => ApplyError::ModifiedOutOfBand,
        _ => ApplyError::System { operation, err },
    })
}

/// Like [`with_context`], for a change of `range` that may have failed on an unreadable page.
pub(crate) fn with_range_context<T>(
    operation: &'static str,
    (objects, file, range): (&Objects, &OpenObject, std::ops::Range<u64>),
    result: Sys<T>,
) -> Result<T, ApplyError> {
    match result {
        Err(err) if is_transfer_error(err) => match objects.find_unreadable_edges(file, range) {
            Ok(pages) if !pages.is_empty() => Err(ApplyError::UnreadablePages(pages)),
            _ => with_context(operation, Err(Errno::IO)),
        },
        other => with_context(operation, other),
    }
}

/// Sets the size of `file`.
pub(crate) fn truncate(
    objects: &Objects,
    saved: SavedContent<'_>,
    size: u64,
) -> Result<(), ApplyError> {
    let file = saved.file();
    let old_size = with_context("truncate", rustix::fs::fstat(file))?.st_size as u64;
    let result = saved.truncate(size);
    with_range_context(
        "truncate",
        (objects, file, old_size.min(size)..size),
        result,
    )
}

fn decode_body<T: serde::de::DeserializeOwned>(op: &Incoming<'_>) -> Result<T, ApplyError> {
    op::decode(op.body).map_err(|err| InvalidOperation::Body(err).into())
}

/// Validates that `name` is a single path component, so that a hostile peer cannot escape from a
/// directory.
pub(crate) fn validate_path_component(name: &[u8]) -> Result<CString, ApplyError> {
    let is_invalid = name.is_empty()
        || name == b"."
        || name == b".."
        || name.contains(&b'/')
        || name.len() > 255;
    match CString::new(name) {
        Ok(name) if !is_invalid => Ok(name),
        _ => Err(InvalidOperation::FileName.into()),
    }
}

/// Like [`validate_path_component`], for a name in `dir`. Also rejects the replica's metadata
/// directory.
pub(crate) fn validate_name_in(dir: ObjectId, name: &[u8]) -> Result<CString, ApplyError> {
    if dir == ObjectId::ROOT && name == META_DIR.as_bytes() {
        return Err(InvalidOperation::ReservedName.into());
    }
    validate_path_component(name)
}

/// Applies one frame. The caller is responsible for ordering.
pub fn apply_incoming_op(objects: &Objects, op: &Incoming<'_>) -> Result<FlushSet, ApplyError> {
    credentials::switch_to_root();
    match op.kind {
        kind::WRITE => apply_write(objects, op),
        kind::REWRITE => apply_rewrite(objects, op),
        kind::FALLOCATE => apply_fallocate(objects, op),
        kind::CREATE => apply_create(objects, op),
        kind::LINK => apply_link(objects, op),
        kind::UNLINK => apply_unlink(objects, op),
        kind::RENAME => apply_rename(objects, op),
        kind::SETATTR => apply_setattr(objects, op),
        kind::SETXATTR | kind::REMOVEXATTR => apply_xattr(objects, op),
        kind::FLAGS => apply_inode_flags(objects, op),
        kind::FSYNC => apply_fsync(objects, op),
        other => Err(InvalidOperation::UnknownKind { kind: other }.into()),
    }
}

fn apply_write(objects: &Objects, op: &Incoming<'_>) -> Result<FlushSet, ApplyError> {
    let open_object = with_context("write", objects.get_or_open(op.object))?;
    let fd = with_context("write", open_object.writable_fd())?;
    let saved = with_context(
        "saving overwritten data",
        objects.snapshot_before_write(&open_object, op.offset, op.payload),
    )?;
    with_context("write", crate::faults::inject_disk_fault_at("apply-write"))?;
    let mut done = 0;
    while done < op.payload.len() {
        match saved.write(&op.payload[done..], op.offset + done as u64) {
            Ok(0) => return with_context("write", Err(Errno::IO)),
            Ok(written) => done += written,
            Err(Errno::INTR) => {}
            Err(err) => {
                let range = op.offset..op.offset + op.payload.len() as u64;
                return with_range_context("write", (objects, &open_object, range), Err(err));
            }
        }
    }
    if op.flags & (op::INITIALIZE | op::MORE) == op::INITIALIZE {
        objects.initialize_ahead(fd, op.offset + done as u64);
    }
    // A resync sends the modification time later, with the attributes.
    if op.flags & op::MORE == 0 && op.mtime != Timestamp::default() {
        objects.times.set_pending_mtime(op.object, op.mtime);
    }
    Ok(FlushSet::Objects(vec![open_object]))
}

fn apply_rewrite(objects: &Objects, op: &Incoming<'_>) -> Result<FlushSet, ApplyError> {
    let _guard = objects.locks.lock_one(op.object);
    let result = objects
        .get_or_open(op.object)
        .and_then(|file| objects.rewrite_page(&file, (op.offset, op.payload), RewriteTarget::Disk));
    objects.log_rewrite(op.object, op.offset, result);
    Ok(FlushSet::Nothing)
}

fn apply_fallocate(objects: &Objects, op: &Incoming<'_>) -> Result<FlushSet, ApplyError> {
    let length = decode_body::<Fallocate>(op)?.length;
    let open_object = with_context("fallocate", objects.get_or_open(op.object))?;
    with_context("fallocate", open_object.writable_fd())?;
    let erased = compute_range_erased_by_fallocate(op.aux as i32, op.offset, length);
    let saved = with_context(
        "saving overwritten data",
        objects.snapshot_before_content_change(&open_object, erased.start, erased.end),
    )?;
    with_range_context(
        "fallocate",
        (
            objects,
            &open_object,
            op.offset..op.offset.saturating_add(length),
        ),
        saved.fallocate(op.aux as i32, op.offset, length),
    )?;
    if op.mtime != Timestamp::default() {
        objects.times.set_pending_mtime(op.object, op.mtime);
    }
    Ok(FlushSet::Objects(vec![open_object]))
}

/// Creates the object described by a CREATE operation in `dir` and registers it as `id`.
pub(crate) fn create_object(
    objects: &Objects,
    dir: &OpenObject,
    id: ObjectId,
    create: &Create,
) -> Result<(), ApplyError> {
    let path = validate_name_in(dir.id, &create.name)?;
    let (mode, mask) = create.requested_mode;
    let requested_mode = mode & 0o7777 | create.mode & libc::S_IFMT;
    credentials::set_umask(mask);
    let target = create
        .target
        .as_ref()
        .map(|target| OsStr::from_bytes(target));
    let new = NewObject {
        parent: create.parent,
        name: OsStr::from_bytes(&create.name),
        mode: requested_mode,
        umask: mask,
        rdev: create.rdev,
        target,
    };
    let entry = with_context(
        "pre-resync snapshot",
        objects.snapshot_before_name_change(dir, &path),
    )?;
    with_context(
        "create",
        crate::faults::inject_disk_fault_at("apply-create"),
    )?;
    let created = match create_inode(entry, &new) {
        Err(Errno::EXIST) if whiteout_already_exists(objects, dir, &path, create) => {
            open_path_fd(dir, &path)
        }
        other => other,
    };
    let fd = with_context("create", created)?;
    let stat = with_context("create", rustix::fs::statat(&fd, c"", AtFlags::EMPTY_PATH))?;
    objects.record_created(stat.st_ino);
    remove_acl_of_whiteout(&fd, &stat);
    with_context(
        "create",
        SavedAttributes::of_new_object(fd.as_fd()).update_owner_and_mode(
            &stat,
            create.uid,
            create.gid,
            create.mode,
        ),
    )?;
    let handle = with_context("create", sys::name_to_handle(fd.as_fd(), c""))?;
    objects
        .table
        .insert(id, Entry::new(handle, &stat, create.parent));
    if Kind::from_mode(stat.st_mode) == Kind::File {
        objects.close_cached_descriptor(id);
        objects.cache_new_descriptor(id, Kind::File, fd);
    }
    if objects.is_image_entry(dir.id, &create.name) {
        with_context("reserving space for the volume", objects.reserve_image())?;
    }
    Ok(())
}

/// Returns true if `create` describes a whiteout that the preceding rename has already created
/// atomically, and that has no ID yet.
fn whiteout_already_exists(
    objects: &Objects,
    dir: &OpenObject,
    path: &CString,
    create: &Create,
) -> bool {
    let is_whiteout = |mode: u32, device| mode & libc::S_IFMT == libc::S_IFCHR && device == 0;
    let present = rustix::fs::statat(dir, &**path, AtFlags::SYMLINK_NOFOLLOW);
    let is_new = |stat: &Stat| matches!(objects.find_id(dir.as_fd(), dir.id, path, stat), Ok(None));
    is_whiteout(create.mode, create.rdev)
        && present.is_ok_and(|stat| is_whiteout(stat.st_mode, stat.st_rdev) && is_new(&stat))
}

fn apply_create(objects: &Objects, op: &Incoming<'_>) -> Result<FlushSet, ApplyError> {
    let create: Create = decode_body(op)?;
    let dir = with_context("create", objects.get_or_open(create.parent))?;
    create_object(objects, &dir, op.object, &create)?;
    if op.aux & op::CREATE_HAS_FLAGS != 0 {
        let object = with_context("create", objects.get_or_open(op.object))?;
        with_context(
            "set inode flags",
            SavedAttributes::of_new_object(object.as_fd()).set_flags(op.aux),
        )?;
    }
    objects.times.set_pending_mtime(op.object, op.mtime);
    objects
        .times
        .set_pending_mtime(create.parent, create.parent_mtime);
    let mut touched = vec![dir];
    if op.flags & op::STABLE != 0
        && matches!(Kind::from_mode(create.mode), Kind::File | Kind::Directory)
    {
        touched.push(with_context("create", objects.get_or_open(op.object))?);
    }
    Ok(FlushSet::Objects(touched))
}

fn apply_link(objects: &Objects, op: &Incoming<'_>) -> Result<FlushSet, ApplyError> {
    let name: Name = decode_body(op)?;
    let dir = with_context("link", objects.get_or_open(name.parent))?;
    link_into_dir(
        objects,
        op.object,
        &dir,
        &validate_name_in(dir.id, &name.name)?,
    )?;
    objects
        .times
        .set_pending_mtime(name.parent, name.parent_mtime);
    Ok(FlushSet::Objects(vec![dir]))
}

/// Creates a hard link to an existing object.
pub(crate) fn link_into_dir(
    objects: &Objects,
    id: ObjectId,
    dir: &OpenObject,
    path: &CString,
) -> Result<(), ApplyError> {
    let object = with_context("link", objects.open_for_metadata(id))?;
    let saved = with_context("link", objects.snapshot_before_link(&*object))?;
    let entry = with_context(
        "pre-resync snapshot",
        objects.snapshot_before_name_change(dir, path),
    )?;
    with_context("link", entry.link(saved))
}

fn apply_unlink(objects: &Objects, op: &Incoming<'_>) -> Result<FlushSet, ApplyError> {
    let name: Name = decode_body(op)?;
    let dir = with_context("unlink", objects.get_or_open(name.parent))?;
    let path = validate_name_in(dir.id, &name.name)?;
    let directory = op.flags & op::VARIANT != 0;
    let stat = with_context(
        "unlink",
        rustix::fs::statat(&*dir, &*path, AtFlags::SYMLINK_NOFOLLOW),
    )?;
    objects.remove_name(dir.as_fd(), &path, Some(&stat), |removal| {
        remove_entry(objects, (&dir, &path), &stat, directory, removal)
    })?;
    if directory || stat.st_nlink <= 1 {
        objects.record_removal(op.object, stat.st_ino);
    }
    objects
        .times
        .set_pending_mtime(name.parent, name.parent_mtime);
    Ok(FlushSet::Objects(vec![dir]))
}

/// Removes a name. The pre-resync snapshot, if there is one, preserves the object first.
fn remove_entry(
    objects: &Objects,
    (dir, path): (&OpenObject, &CString),
    stat: &Stat,
    directory: bool,
    removal: SavedRemoval,
) -> Result<(), ApplyError> {
    // The calls below save it in the snapshot.
    let entry = objects.save_entry_for_points(dir.as_fd(), path);
    if directory {
        return match with_context("unlink", objects.move_directory_to_snapshot(dir, path))? {
            true => Ok(()),
            false => match entry.unlink(AtFlags::REMOVEDIR, removal) {
                Err(Errno::NOTEMPTY | Errno::EXIST) => with_context(
                    "unlink",
                    objects.remove_dir_with_excluded_entries(dir, path),
                ),
                other => with_context("unlink", other),
            },
        };
    }
    with_context(
        "pre-resync snapshot",
        objects.snapshot_before_removal(dir, path, stat),
    )?;
    with_context("unlink", entry.unlink(AtFlags::empty(), removal))
}

/// Saves the object that a rename replaces in the pre-resync snapshot, if there is one.
fn snapshot_before_replacement(
    objects: &Objects,
    (from, old): (&OpenObject, &CString),
    (to, new): (&OpenObject, &CString),
    stat: &Stat,
) -> Result<(), ApplyError> {
    if Kind::from_mode(stat.st_mode) != Kind::Directory {
        return with_context(
            "pre-resync snapshot",
            objects.snapshot_before_removal(to, new, stat),
        );
    }
    // Saving a directory in the pre-resync snapshot moves it out of the way. Do that only if the
    // source is another directory, because the rename must fail otherwise.
    let source = with_context("rename", sys::stat_if_present(from, &**old))?;
    let can_replace = source.is_some_and(|source| {
        Kind::from_mode(source.st_mode) == Kind::Directory && source.st_ino != stat.st_ino
    });
    if can_replace {
        with_context("rename", objects.move_directory_to_snapshot(to, new)).map(drop)
    } else {
        Ok(())
    }
}

fn apply_rename(objects: &Objects, op: &Incoming<'_>) -> Result<FlushSet, ApplyError> {
    let rename: Rename = decode_body(op)?;
    let (from, to) = (
        with_context("rename", objects.get_or_open(rename.from.parent))?,
        with_context("rename", objects.get_or_open(rename.to.parent))?,
    );
    let (old, new) = (
        validate_name_in(from.id, &rename.from.name)?,
        validate_name_in(to.id, &rename.to.name)?,
    );
    let replaced = with_context("rename", sys::stat_if_present(&*to, &*new))?;
    let replaced = replaced.map(|stat| {
        (
            stat,
            objects.find_id(to.as_fd(), rename.to.parent, &new, &stat),
        )
    });
    let flags = RenameFlags::from_bits_retain(rename.flags & 7);
    let replaces = !flags.intersects(RenameFlags::NOREPLACE | RenameFlags::EXCHANGE);
    let removed = replaced.as_ref().map(|(stat, _)| stat).filter(|_| replaces);
    objects.remove_name(to.as_fd(), &new, removed, |removal| {
        let saved = objects.snapshot_before_name_change(&*from, &old);
        let old_entry = with_context("pre-resync snapshot", saved)?;
        let saved = objects.snapshot_before_name_change(&*to, &new);
        let new_entry = with_context("pre-resync snapshot", saved)?;
        if let Some(stat) = removed {
            snapshot_before_replacement(objects, (&from, &old), (&to, &new), stat)?;
        }

        let try_rename = || old_entry.rename(new_entry, flags, removal);
        let result = match try_rename() {
            Err(Errno::NOTEMPTY | Errno::EXIST) if replaces => objects
                .remove_dir_with_excluded_entries(&*to, &new)
                .and_then(|()| try_rename()),
            // A directory with a project quota accepts only files of its own project.
            Err(Errno::XDEV) if rename.from.parent == ObjectId::STAGING => objects
                .get_or_open(op.object)
                .and_then(|file| inode_flags::inherit_project_id(file.as_fd(), to.as_fd()))
                .and_then(|()| try_rename()),
            other => other,
        };
        with_context("rename", result)
    })?;
    if let Some((replaced, Ok(Some(id)))) =
        replaced.filter(|_| rename.flags & libc::RENAME_EXCHANGE == 0)
        && (replaced.st_nlink <= 1 || Kind::from_mode(replaced.st_mode) == Kind::Directory)
        && id != op.object
    {
        objects.record_removal(id, replaced.st_ino);
    }
    if rename.from.parent == ObjectId::STAGING {
        objects
            .table
            .update(op.object, |entry| entry.parent = rename.to.parent);
    } else {
        objects
            .times
            .set_pending_mtime(rename.from.parent, rename.from.parent_mtime);
    }
    objects
        .times
        .set_pending_mtime(rename.to.parent, rename.to.parent_mtime);
    Ok(FlushSet::Objects(vec![from, to]))
}

fn apply_setattr(objects: &Objects, op: &Incoming<'_>) -> Result<FlushSet, ApplyError> {
    let attr: SetAttr = decode_body(op)?;
    let _guard = objects.locks.lock_one(op.object);
    let sets_size = op.aux & op::ATTR_SIZE != 0;
    let open_object = with_context(
        "setattr",
        if sets_size {
            objects.get_or_open(op.object)
        } else {
            objects.open_for_metadata(op.object)
        },
    )?;
    let saved = with_context(
        "pre-resync snapshot",
        objects.snapshot_before_attribute_change(&*open_object),
    )?;
    if sets_size {
        // After an attribute change has failed on the primary, it sends the current attributes.
        // They include the size even for files that cannot be modified, so truncate only if the
        // size differs.
        let current_size =
            with_context("truncate", rustix::fs::fstat(&*open_object))?.st_size as u64;
        if current_size != attr.size {
            let content = with_context(
                "pre-resync snapshot",
                objects.snapshot_before_resize(&open_object, current_size, attr.size),
            )?;
            truncate(objects, content, attr.size)?;
        }
    }
    if op.aux & op::ATTR_OWNER_MODE != 0 {
        let stat = with_context(
            "setattr",
            rustix::fs::statat(&*open_object, c"", AtFlags::EMPTY_PATH),
        )?;
        with_context(
            "setattr",
            saved.update_owner_and_mode(&stat, attr.uid, attr.gid, attr.mode),
        )?;
    }
    if op.aux & op::ATTR_MTIME != 0 {
        objects.times.take_pending_mtime(op.object);
        with_context("utimens", saved.set_mtime(op.mtime))?;
    } else {
        objects.times.set_pending_mtime(op.object, op.mtime);
    }
    objects_to_flush_for_attr_change(objects, op)
}

/// Returns the object to flush for an attribute change that must be durable (`STABLE`). Symbolic
/// links and device nodes cannot be flushed individually; they are persisted with their directory.
fn objects_to_flush_for_attr_change(
    objects: &Objects,
    op: &Incoming<'_>,
) -> Result<FlushSet, ApplyError> {
    let kind = objects.table.with_entry(op.object, |entry| entry.kind);
    if op.flags & op::STABLE != 0 && matches!(kind, Some(Kind::File | Kind::Directory)) {
        return Ok(FlushSet::Objects(vec![with_context(
            "open",
            objects.get_or_open(op.object),
        )?]));
    }
    Ok(FlushSet::Nothing)
}

fn apply_xattr(objects: &Objects, op: &Incoming<'_>) -> Result<FlushSet, ApplyError> {
    let xattr: Xattr = decode_body(op)?;
    let object = with_context("xattr", objects.open_for_metadata(op.object))?;
    let name = with_context("xattr", to_cstring(OsStr::from_bytes(&xattr.name)))?;
    let saved = with_context(
        "pre-resync snapshot",
        objects.snapshot_before_attribute_change(&*object),
    )?;
    if op.kind == kind::SETXATTR {
        with_context("setxattr", saved.replace_xattr(&name, op.payload))?;
    } else {
        match saved.remove_xattr(&name) {
            // An ACL that is equivalent to the mode is not stored as an attribute, so there is
            // nothing to remove.
            Err(Errno::NODATA) => {}
            other => with_context("removexattr", other)?,
        }
    }
    if object.kind != Kind::Symlink {
        let stat = with_context(
            "xattr",
            rustix::fs::statat(&*object, c"", AtFlags::EMPTY_PATH),
        )?;
        with_context(
            "xattr",
            saved.update_owner_and_mode(&stat, stat.st_uid, stat.st_gid, xattr.mode),
        )?;
    }
    objects_to_flush_for_attr_change(objects, op)
}

fn apply_inode_flags(objects: &Objects, op: &Incoming<'_>) -> Result<FlushSet, ApplyError> {
    let flags: Flags = decode_body(op)?;
    let _guard = objects.locks.lock_one(op.object);
    with_context("set inode flags", objects.write_mtime_locked(op.object))?;
    let open_object = with_context("set inode flags", objects.get_or_open(op.object))?;
    let saved = with_context(
        "pre-resync snapshot",
        objects.snapshot_before_attribute_change(&*open_object),
    )?;
    let (fd, mut data) = (open_object.as_fd(), flags.data.into_vec());
    let _flags_guard = inode_flags::lock_inode_flag_changes();
    let result = match (flags.call, data.first_chunk()) {
        (Flags::REPLICATED, Some(bytes)) => saved.set_flags(u32::from_le_bytes(*bytes)).map(drop),
        (call, _) => inode_flags::prepare_flag_ioctl(fd, call, &mut data)
            .and_then(|_| saved.call_flag_ioctl(call, &mut data)),
    };
    with_context("set inode flags", result)?;
    objects.close_cached_descriptor(op.object);
    objects_to_flush_for_attr_change(objects, op)
}

fn apply_fsync(objects: &Objects, op: &Incoming<'_>) -> Result<FlushSet, ApplyError> {
    if op.flags & op::VARIANT == 0 {
        with_context("fsync", objects.write_mtime(op.object))?;
    }
    Ok(FlushSet::Objects(vec![with_context(
        "fsync",
        objects.get_or_open(op.object),
    )?]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apply::Exclude;
    use crate::op::{Bytes, Op, SyncNames};
    use crate::resync::secondary::ResyncTarget;
    use rustix::fs::{Mode, OFlags};

    /// Regression test: a peer could remove or replace the metadata directory, and with it the file
    /// that records the replica's generation and sync state.
    #[test]
    fn peer_cannot_modify_the_metadata_directory() {
        testbed::require_root();
        let temp = tempfile::tempdir().unwrap();
        std::fs::create_dir(temp.path().join(META_DIR)).unwrap();
        std::fs::write(temp.path().join("file"), "").unwrap();
        let open = |path: &std::path::Path| {
            rustix::fs::open(path, OFlags::RDONLY | OFlags::DIRECTORY, Mode::empty()).unwrap()
        };
        let objects = Objects::new(open(temp.path())).unwrap();
        let stat = rustix::fs::statat(objects.root(), c"file", AtFlags::empty()).unwrap();
        let file = objects
            .find_or_assign_id(objects.root(), ObjectId::ROOT, c"file", &stat)
            .unwrap();
        let mut target = ResyncTarget::new(
            &objects,
            &open(&temp.path().join(META_DIR)),
            Exclude::default(),
            None,
        )
        .unwrap();
        let name = |name: &str| Name {
            parent: ObjectId::ROOT,
            name: Bytes::from(name.as_bytes().to_vec()),
            parent_mtime: Timestamp::default(),
        };
        let create = || Create {
            parent: ObjectId::ROOT,
            name: name(META_DIR).name,
            requested_mode: (libc::S_IFREG | 0o644, 0),
            mode: libc::S_IFREG | 0o644,
            uid: 0,
            gid: 0,
            rdev: 0,
            target: None,
            parent_mtime: Timestamp::default(),
        };
        let other = ObjectId(99);
        let moved = |from, to| {
            Op::new(kind::RENAME, file).with_body(&Rename {
                from: name(from),
                to: name(to),
                flags: 0,
            })
        };
        let ops = [
            Op::new(kind::CREATE, other).with_body(&create()),
            Op::new(kind::LINK, file).with_body(&name(META_DIR)),
            Op {
                flags: op::VARIANT,
                ..Op::new(kind::UNLINK, other).with_body(&name(META_DIR))
            },
            moved(META_DIR, "mine"),
            moved("file", META_DIR),
            Op::new(kind::PARK, other).with_body(&name(META_DIR)),
            Op::new(kind::PLACE, other).with_body(&create()),
            Op {
                flags: op::FIRST,
                ..Op::new(kind::SYNC_NAMES, ObjectId::ROOT).with_body(&SyncNames {
                    entries: vec![(other, create())],
                })
            },
        ];
        for op in ops {
            let Op {
                kind,
                flags,
                object,
                offset,
                mtime,
                aux,
                ref body,
                payload,
            } = op;
            let incoming = Incoming {
                kind,
                flags,
                object,
                offset,
                mtime,
                aux,
                body,
                payload,
            };
            let outcomes = match kind {
                kind::PARK | kind::PLACE | kind::SYNC_NAMES => {
                    vec![target.apply_resync_op(&objects, &incoming)]
                }
                _ => vec![
                    apply_incoming_op(&objects, &incoming).map(drop),
                    target.apply_application_op(&objects, &incoming).map(drop),
                ],
            };
            for outcome in outcomes {
                assert!(
                    matches!(outcome, Err(ApplyError::ProtocolError(_))),
                    "{kind}: {outcome:?}"
                );
            }
            assert!(temp.path().join(META_DIR).is_dir() && temp.path().join("file").exists());
        }
    }
}
