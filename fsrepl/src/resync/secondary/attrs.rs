//! Applies the primary's attributes to an object during a resync.

use super::live::release_gap;
use super::{ResyncTarget, decode_body};
use crate::apply::remote::{
    ApplyError, Incoming, InvalidOperation, truncate, with_context, with_range_context,
};
use crate::id::ObjectId;
use crate::objects::{Kind, Objects, mtime};
use crate::op::SyncMeta;
use crate::os::inode_flags;
use rustix::fd::AsFd;
use rustix::fs::AtFlags;
use rustix::io::Errno;

impl ResyncTarget {
    /// Handles SYNC_META: sets the attributes and extended attributes to the primary's values.
    pub fn apply_attributes(&self, objects: &Objects, op: &Incoming<'_>) -> Result<(), ApplyError> {
        let meta: SyncMeta = decode_body(op.body)?;
        if meta.xattrs.iter().any(|(name, _)| name.contains(&0)) {
            return Err(InvalidOperation::XattrName.into());
        }
        let _guard = objects.locks.lock_one(op.object);
        self.clear_immutable_and_append_flags(objects, op.object)?;
        let object = with_context(
            "opening a file or directory",
            objects.get_or_open(op.object),
        )?;
        let saved = with_context(
            "updating the pre-resync snapshot",
            objects.snapshot_before_attribute_change(&*object),
        )?;
        let mut stat = with_context(
            "reading file attributes",
            rustix::fs::statat(&*object, c"", AtFlags::EMPTY_PATH),
        )?;
        // Truncating changes the modification time, which must then be set again.
        let mut was_truncated = false;
        // The primary may have released the blocks beyond the end, and used the space otherwise.
        if let Some(size) = meta.size
            && (size != stat.st_size as u64 || objects.has_blocks_beyond_end(object.as_fd(), &stat))
        {
            let fd = with_context("truncate", object.writable_fd())?;
            let content = with_context(
                "updating the pre-resync snapshot",
                objects.snapshot_before_resize(&object, stat.st_size as u64, size),
            )?;
            with_context(
                "truncate",
                crate::faults::inject_disk_fault_at("apply-truncate"),
            )?;
            let released = release_gap(objects, &object, size);
            with_range_context("truncate", (objects, &object, size..size), released)?;
            if size > stat.st_size as u64 && objects.has_blocks_beyond_end(fd, &stat) {
                // Enlarging a file releases nothing.
                truncate(objects, content, stat.st_size as u64)?;
            }
            truncate(objects, content, size)?;
            was_truncated = true;
        }
        let owner_changed = with_context(
            "setting the owner and mode",
            saved.update_owner_and_mode(&stat, meta.uid, meta.gid, meta.mode),
        )?;
        let xattrs_changed = with_context(
            "setting an extended attribute",
            saved.update_xattrs(&meta.xattrs),
        )?;
        if xattrs_changed || owner_changed {
            // Setting an ACL changes the mode, and changing the owner may clear a set-ID bit, so
            // the primary's mode is applied last.
            stat = with_context(
                "reading file attributes",
                rustix::fs::statat(&*object, c"", AtFlags::EMPTY_PATH),
            )?;
            with_context(
                "setting the owner and mode",
                saved.update_owner_and_mode(&stat, meta.uid, meta.gid, meta.mode),
            )?;
        }
        // Write the modification time immediately instead of lazily: most resynchronised objects
        // are not modified again soon.
        objects.times.take_pending_mtime(op.object);
        if was_truncated || mtime(&stat) != op.mtime {
            with_context("utimens", saved.set_mtime(op.mtime))?;
            // The kernel silently clamps a time that the file system cannot store, which would
            // leave the replicas different. Every file system stores 32-bit times.
            if i32::try_from(op.mtime.sec).is_err() {
                let stored = rustix::fs::statat(&*object, c"", AtFlags::EMPTY_PATH);
                if with_context("reading file attributes", stored)?.st_mtime != op.mtime.sec {
                    return Err(ApplyError::System {
                        operation: "setting the modification time",
                        err: Errno::OVERFLOW,
                    });
                }
            }
        }
        if let Some(expected) = meta
            .flags
            .filter(|_| matches!(object.kind, Kind::File | Kind::Directory))
            && saved.set_flags(expected) == Ok(true)
        {
            objects.close_cached_descriptor(op.object);
        }
        self.cleared_flags.lock().remove(&op.object.0);
        if object.kind != Kind::Directory {
            self.pending.lock().mark_resolved(op.object);
        }
        Ok(())
    }

    /// Clears the immutable and append-only flags, which would block the resync. The flags are
    /// restored with the object's attributes.
    pub(super) fn clear_immutable_and_append_flags(
        &self,
        objects: &Objects,
        id: ObjectId,
    ) -> Result<(), ApplyError> {
        let kind = objects.table.with_entry(id, |entry| entry.kind);
        if !matches!(kind, Some(Kind::File | Kind::Directory)) {
            return Ok(());
        }
        let object = with_context("opening a file or directory", objects.get_or_open(id))?;
        let current = inode_flags::get_flags(&object).unwrap_or(0);
        if current & inode_flags::LOCKING == 0 {
            return Ok(());
        }
        let saved = with_context(
            "updating the pre-resync snapshot",
            objects.snapshot_before_attribute_change(&*object),
        )?;
        // Durably mark the object as dirty first, so that its attributes are resent after an
        // interruption.
        self.mark_dirty(std::iter::once((id, Kind::Special)))?;
        if saved.set_flags(current & !inode_flags::LOCKING) == Ok(true) {
            objects.close_cached_descriptor(id);
            self.cleared_flags.lock().entry(id.0).or_insert(current);
        }
        Ok(())
    }

    /// At the end of the resync, restores the immutable and append-only flags that are still
    /// temporarily cleared. The saved flags are correct: if they differed from the primary's, the
    /// resync would have sent new attributes and removed the object from `cleared_flags`.
    pub(super) fn restore_immutable_and_append_flags(
        &self,
        objects: &Objects,
    ) -> Result<(), ApplyError> {
        for (id, current) in std::mem::take(&mut *self.cleared_flags.lock()) {
            let id = ObjectId(id);
            let _guard = objects.locks.lock_one(id);
            let object = match objects.get_or_open(id) {
                Err(Errno::STALE | Errno::NOENT) => continue,
                other => with_context("opening a file or directory", other)?,
            };
            // Write the pending modification time first, because the immutable and append-only
            // flags prevent setting it.
            with_context(
                "setting the modification time",
                objects.write_mtime_locked(id),
            )?;
            // The snapshot has had the attributes since the flags were cleared.
            let saved = objects.save_attributes_for_points(object.as_fd());
            if saved.set_flags(current) == Ok(true) {
                objects.close_cached_descriptor(id);
            }
        }
        Ok(())
    }
}
