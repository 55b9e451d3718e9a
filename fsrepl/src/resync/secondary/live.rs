//! Applies the application's operations on the secondary during a resync.
//!
//! The primary sends operations on objects that it considers in sync. That can be briefly wrong: an
//! object that had to be recreated is empty until the primary learns of it. An operation that does
//! not match the local tree therefore does not close the session, as it would while the pair is in
//! sync. Instead, its objects are durably marked as suspect and are sent again from the beginning.
//! The primary closes the session if the same object is reported repeatedly.

use super::{ResyncTarget, decode_body, id_of_entry, stat_entry};
use crate::apply::remote::{
    ApplyError, FlushSet, Incoming, apply_incoming_op, validate_name_in, with_context,
    with_range_context,
};
use crate::id::ObjectId;
use crate::limits::PAGE_BYTES;
use crate::objects::trees::open_file_or_dir;
use crate::objects::{Kind, Objects, OpenObject};
use crate::op::{Create, Name, Rename, kind};
use crate::os::inode_flags;
use crate::os::sys::{Sys, to_errno};
use rustix::fd::AsFd;
use rustix::fs::{AtFlags, fstat, fstatfs};
use rustix::io::Errno;

/// Returns true if `error` shows that the local tree differs from the one on which the operation
/// ran.
pub(crate) fn is_tree_mismatch(error: &ApplyError) -> bool {
    let is_mismatch = |err: Errno| {
        matches!(
            err,
            Errno::NOENT
                | Errno::STALE
                | Errno::EXIST
                | Errno::NOTEMPTY
                | Errno::NOTDIR
                | Errno::ISDIR
                | Errno::INVAL
                | Errno::PERM
                | Errno::NODATA
        )
    };
    matches!(error, ApplyError::System { err, .. } if is_mismatch(*err))
}

impl ResyncTarget {
    /// Applies one frame of an application operation or of resync content.
    pub fn apply_application_op(
        &mut self,
        objects: &Objects,
        op: &Incoming<'_>,
    ) -> Result<FlushSet, ApplyError> {
        let affected = match op.kind {
            kind::CREATE => vec![decode_body::<Create>(op.body)?.parent],
            kind::LINK | kind::UNLINK => vec![decode_body::<Name>(op.body)?.parent],
            kind::RENAME => {
                let rename: Rename = decode_body(op.body)?;
                vec![rename.from.parent, rename.to.parent]
            }
            _ => vec![op.object],
        };
        let mut touched = FlushSet::Nothing;
        self.apply_deferring_no_space_error(objects, op, |target| {
            target.run_tolerating_tree_mismatch(objects, &affected, |target| {
                touched = target.try_apply_application_op(objects, op)?;
                Ok(())
            })
        })?;
        Ok(touched)
    }

    /// Runs `operation` on objects that the primary considers in sync. If the local tree does not
    /// match, marks `affected` to be sent again instead of failing.
    pub(super) fn run_tolerating_tree_mismatch(
        &mut self,
        objects: &Objects,
        affected: &[ObjectId],
        operation: impl FnOnce(&mut ResyncTarget) -> Result<(), ApplyError>,
    ) -> Result<(), ApplyError> {
        let Err(error) = operation(self) else {
            return Ok(());
        };
        if !is_tree_mismatch(&error) {
            return Err(error);
        }
        self.mismatches += 1;
        #[cfg(test)]
        eprintln!("mismatch: {affected:?}: {error}");
        tracing::debug!(
            ?affected,
            %error,
            "a replicated operation does not match the local files; the resync will compare the \
             affected files"
        );
        for id in affected {
            let kind = objects.table.with_entry(*id, |entry| entry.kind);
            let kinds = kind.map_or(vec![Kind::File, Kind::Directory, Kind::Symlink], |kind| {
                vec![kind]
            });
            self.mark_dirty(kinds.into_iter().map(|kind| (*id, kind)))?;
            self.pending.lock().mark_content_unknown(*id);
        }
        Ok(())
    }

    fn try_apply_application_op(
        &mut self,
        objects: &Objects,
        op: &Incoming<'_>,
    ) -> Result<FlushSet, ApplyError> {
        match op.kind {
            kind::WRITE | kind::FALLOCATE | kind::SETATTR => {
                let at_end = |size: u64| op.offset == size;
                let live = objects.get_or_open(op.object).ok();
                if op.kind == kind::WRITE
                    && let Some(file) = &live
                {
                    let released = release_gap(objects, file, op.offset);
                    with_range_context("write", (objects, file, op.offset..op.offset), released)?;
                }
                let appends = live.filter(|live| live.is_append_only());
                // Writes to an append-only file go to its end, so clear the flag to write at any
                // other offset.
                if let Some(live) = appends
                    && !fstat(&*live).is_ok_and(|stat| at_end(stat.st_size as u64))
                {
                    self.clear_immutable_and_append_flags(objects, op.object)?;
                }
                match apply_incoming_op(objects, op) {
                    Err(ApplyError::System {
                        err: Errno::PERM, ..
                    }) => {
                        self.clear_immutable_and_append_flags(objects, op.object)?;
                        apply_incoming_op(objects, op)
                    }
                    other => other,
                }
            }
            kind::UNLINK => {
                let outcome = self.apply_unlink(objects, op)?;
                if objects.table.with_entry(op.object, |_| ()).is_none() {
                    self.pending.lock().mark_resolved(op.object);
                }
                Ok(outcome)
            }
            kind::CREATE => match apply_incoming_op(objects, op) {
                Err(ApplyError::System {
                    err: Errno::PERM, ..
                }) => {
                    self.clear_immutable_and_append_flags(
                        objects,
                        decode_body::<Create>(op.body)?.parent,
                    )?;
                    apply_incoming_op(objects, op)
                }
                other => other,
            },
            kind::RENAME => self.apply_rename(objects, op),
            kind::FLAGS => {
                let outcome = apply_incoming_op(objects, op)?;
                self.cleared_flags.lock().remove(&op.object.0);
                Ok(outcome)
            }
            _ => apply_incoming_op(objects, op),
        }
    }

    /// Replaces unreadable pages with holes, on which the next resync does not fail. That resync
    /// restores their content, so the caller must end this session.
    pub fn discard_pages(
        &self,
        objects: &Objects,
        id: ObjectId,
        pages: &[u64],
    ) -> Result<(), ApplyError> {
        self.clear_immutable_and_append_flags(objects, id)?;
        let discard = |&offset: &u64| {
            let file = objects.get_or_open(id)?;
            if let Some(log) = &self.activity_log {
                let marked = log.begin_op().mark_extent_dirty(id, offset, PAGE_BYTES);
                marked.map_err(|err| to_errno(&err))?;
            }
            let saved =
                objects.snapshot_before_content_change(&file, offset, offset + PAGE_BYTES)?;
            let mode = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
            saved.fallocate(mode, offset, PAGE_BYTES)
        };
        with_context(
            "discarding an unreadable page",
            pages.iter().try_for_each(discard),
        )
    }

    /// Applies UNLINK. A directory that is empty on the primary but not on this node is moved to
    /// the resync's temporary parking directory instead.
    ///
    /// The entry may be immutable on this node because its attributes have not been sent yet. It
    /// must be removed anyway: otherwise it would block whatever the application creates there
    /// next, and everything below that would be missing.
    fn apply_unlink(
        &mut self,
        objects: &Objects,
        op: &Incoming<'_>,
    ) -> Result<FlushSet, ApplyError> {
        let mut outcome = apply_incoming_op(objects, op);
        if matches!(
            outcome,
            Err(ApplyError::System {
                err: Errno::PERM,
                ..
            })
        ) {
            self.clear_immutable_and_append_on_entries(objects, &[&decode_body(op.body)?])?;
            outcome = apply_incoming_op(objects, op);
        }
        match outcome {
            Err(error) if is_not_empty_error(&error) => {
                self.move_nonempty_directory_aside(objects, &decode_body(op.body)?)?;
                Ok(FlushSet::Nothing)
            }
            other => other,
        }
    }

    fn apply_rename(
        &mut self,
        objects: &Objects,
        op: &Incoming<'_>,
    ) -> Result<FlushSet, ApplyError> {
        let Rename { from, to, .. } = decode_body(op.body)?;
        let is_suspect = [from.parent, to.parent]
            .iter()
            .any(|dir| self.pending.lock().is_content_unknown(*dir));
        if is_suspect {
            // This directory's entries are not confirmed to match the primary's, so the name may
            // refer to a different object on this node. After the rename, that object would be
            // mistaken for the one that the primary moved.
            return Err(ApplyError::System {
                operation: "rename",
                err: Errno::STALE,
            });
        }
        let mut outcome = apply_incoming_op(objects, op);
        if matches!(
            outcome,
            Err(ApplyError::System {
                err: Errno::INVAL,
                ..
            })
        ) && op.offset != 0
        {
            self.move_directory_aside_by_id(objects, ObjectId(op.offset))?;
            outcome = apply_incoming_op(objects, op);
        }
        match outcome {
            Err(error) if is_not_empty_error(&error) => {
                let rename: Rename = decode_body(op.body)?;
                self.move_nonempty_directory_aside(objects, &rename.to)?;
                apply_incoming_op(objects, op)
            }
            Err(ApplyError::System {
                err: Errno::PERM, ..
            }) => {
                self.clear_immutable_and_append_on_entries(objects, &[&from, &to])?;
                apply_incoming_op(objects, op)
            }
            other => other,
        }
    }

    /// Clears immutable and append-only flags that are set on this node but not on the primary. The
    /// correct flags are restored with the object's attributes or at the end of the resync.
    fn clear_immutable_and_append_on_entries(
        &mut self,
        objects: &Objects,
        names: &[&Name],
    ) -> Result<(), ApplyError> {
        for name in names {
            self.clear_immutable_and_append_flags(objects, name.parent)?;
            let dir = with_context(
                "clearing the immutable and append-only flags",
                objects.get_or_open(name.parent),
            )?;
            let path = validate_name_in(dir.id, &name.name)?;
            let Some(stat) = stat_entry(&*dir, &path)? else {
                continue;
            };
            if let Some(id) = id_of_entry(objects, dir.as_fd(), &path, stat.st_ino) {
                self.clear_immutable_and_append_flags(objects, id)?;
            } else if let Some(object) = with_context(
                "clearing the immutable and append-only flags",
                open_file_or_dir(dir.as_fd(), &path),
            )? {
                let flags = inode_flags::get_flags(object.as_fd()).unwrap_or(0);
                if flags & inode_flags::LOCKING != 0 {
                    let saved = with_context(
                        "updating the pre-resync snapshot",
                        objects.snapshot_before_attribute_change(&object),
                    )?;
                    // The operation reports a flag that remains.
                    let _ = saved.set_flags(flags & !inode_flags::LOCKING);
                }
            }
        }
        Ok(())
    }

    /// Moves a directory that is empty on the primary but not yet on this node to the parking
    /// directory, so that an UNLINK or RENAME can succeed.
    fn move_nonempty_directory_aside(
        &mut self,
        objects: &Objects,
        name: &Name,
    ) -> Result<(), ApplyError> {
        let dir = with_context(
            "moving an outdated file or directory aside",
            objects.get_or_open(name.parent),
        )?;
        let path = validate_name_in(dir.id, &name.name)?;
        let stat = with_context(
            "moving an outdated file or directory aside",
            rustix::fs::statat(&*dir, &*path, AtFlags::SYMLINK_NOFOLLOW),
        )?;
        self.move_entry_aside(objects, &dir, &path, stat.st_ino)?;
        objects
            .times
            .set_pending_mtime(name.parent, name.parent_mtime);
        Ok(())
    }
}

fn is_not_empty_error(error: &ApplyError) -> bool {
    matches!(
        error,
        ApplyError::System {
            err: Errno::NOTEMPTY | Errno::EXIST,
            ..
        }
    )
}

/// Keeps the range between the end of `file` and `offset` unallocated,
/// before the file grows over it.
///
/// A resync writes a sparse file from start to end. XFS preallocates beyond the end of a growing
/// file, and would keep those blocks in what is a hole on the primary.
pub(super) fn release_gap(objects: &Objects, file: &OpenObject, offset: u64) -> Sys<()> {
    let size = fstat(file)?.st_size as u64;
    if offset <= size || fstatfs(file)?.f_type != libc::XFS_SUPER_MAGIC {
        return Ok(());
    }
    // Nothing is erased, because the range is beyond the end.
    let saved = objects.snapshot_before_content_change(file, size, size)?;
    let mode = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
    // A failure costs only space.
    let _ = saved.fallocate(mode, size, offset - size);
    Ok(())
}
