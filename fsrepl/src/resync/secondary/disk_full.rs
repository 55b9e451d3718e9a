//! Handles a full disk during a resync.
//!
//! The files that fill the disk may have been deleted on the primary, in a directory whose entries
//! have not arrived yet. A session that closed at the first `ENOSPC` would never get that far. The
//! error is therefore deferred until all directory listings have arrived. Until then, the secondary
//! only sets aside (parks) the entries that the primary does not have, and trims files (`trim.rs`).
//! The primary keeps its dirty regions, as after any interrupted resync.
//!
//! The same applies to `EMLINK`, because a file gets its new names before it loses the old ones.

use super::{ResyncTarget, decode_body, id_of_entry, is_tree_mismatch};
use crate::apply::remote::{ApplyError, Incoming, validate_name_in, with_context};
use crate::objects::{Objects, credentials};
use crate::op::{self, SyncNames, kind};
use rustix::fd::AsFd;
use rustix::io::Errno;

impl ResyncTarget {
    /// Runs `apply_op`, which applies `op`, unless an earlier operation has run out of space.
    pub(super) fn apply_deferring_no_space_error(
        &mut self,
        objects: &Objects,
        op: &Incoming<'_>,
        apply_op: impl FnOnce(&mut ResyncTarget) -> Result<(), ApplyError>,
    ) -> Result<(), ApplyError> {
        if self.out_of_space.is_none() {
            self.current_object = Some(op.object);
            match apply_op(self) {
                Err(ApplyError::System {
                    operation,
                    err: err @ (Errno::NOSPC | Errno::DQUOT | Errno::MLINK),
                }) => self.out_of_space = Some((operation, err)),
                other => return other,
            }
        }
        if self.names_complete {
            return self.check_deferred_no_space_error();
        }
        if op.kind != kind::SYNC_NAMES {
            return Ok(());
        }
        match self.set_aside_entries_absent_on_primary(objects, op) {
            // The directory is missing, possibly because there was no space to create it.
            Err(error) if is_tree_mismatch(&error) => {
                self.unlisted.clear();
                Ok(())
            }
            other => other,
        }
    }

    /// Returns the deferred out-of-space error, if any. After such an error, operations are
    /// skipped, so the caller must not record them as stored.
    pub fn check_deferred_no_space_error(&self) -> Result<(), ApplyError> {
        self.out_of_space.map_or(Ok(()), |(operation, err)| {
            Err(ApplyError::System { operation, err })
        })
    }

    /// Processes one batch of a directory listing by setting aside (parking) the entries that the
    /// primary does not have, without creating anything.
    fn set_aside_entries_absent_on_primary(
        &mut self,
        objects: &Objects,
        op: &Incoming<'_>,
    ) -> Result<(), ApplyError> {
        credentials::switch_to_root();
        let part: SyncNames = decode_body(op.body)?;
        let dir = with_context("opening a directory", objects.get_or_open(op.object))?;
        if op.flags & op::FIRST != 0 {
            self.begin_directory_comparison(objects, op.object, &dir)?;
        }
        for (id, create) in &part.entries {
            // A file that was replaced under the same name is absent on the primary too.
            let path = validate_name_in(dir.id, &create.name)?;
            let present = self
                .unlisted
                .get(&create.name[..])
                .and_then(|inode| id_of_entry(objects, dir.as_fd(), &path, *inode));
            if present.is_none_or(|present| present == *id) {
                self.unlisted.remove(&create.name[..]);
            }
        }
        if op.flags & op::MORE == 0 {
            self.move_aside_entries_not_listed_by_primary(objects, &dir)?;
            dir.discard_buffered_dir_entries();
        }
        Ok(())
    }

    /// Frees space by deleting the objects that the resync has set aside (parked), unless a
    /// snapshot needs them. Normally they are deleted only after all directory listings.
    ///
    /// A deleted object that turns out to be needed is recreated and sent like any other missing
    /// object.
    pub fn delete_outdated_files(&mut self, objects: &Objects) -> Result<(), ApplyError> {
        if objects.snapshot_writer().is_some() {
            return Ok(());
        }
        self.delete_set_aside_objects(objects)?;
        with_context(
            "deleting outdated files",
            std::mem::take(&mut self.purger).wait_for_removals(),
        )
    }
}
