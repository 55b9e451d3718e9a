//! The names phase of a resync. Each directory is listed under its lock, so that later changes to
//! it are replicated as ordinary operations.

use super::progress::ResyncActivity;
use super::source::{BulkChannel, ResyncError, ResyncSource};
use crate::apply::{META_DIR, build_create_message, read_directory};
use crate::id::ObjectId;
use crate::limits::{
    RESYNC_CREATED_RANGES, RESYNC_MAX_OBJECT_FAILURES, RESYNC_NAMES, RESYNC_NAMES_BYTES,
};
use crate::objects::{Kind, OpenObject, credentials, mtime};
use crate::op::{self, Create, Op, QueryRequest, QueryResult, SyncNames, kind};
use crate::os::sys::{Sys, to_cstring};
use rustix::fd::AsFd;
use rustix::fs::AtFlags;
use rustix::io::Errno;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::atomic::Ordering::Relaxed;

impl ResyncSource<'_> {
    /// Sends all entries of one directory. Ancestors whose entries are not in sync are sent first.
    /// The directory is then at its correct path on the secondary, and nothing that moves into it
    /// can be one of its ancestors there.
    pub(super) fn sync_directory(&mut self, id: ObjectId) -> Result<(), ResyncError> {
        let volume = self.volume;
        credentials::switch_to_root();
        while !volume.is_unreplicated(id) && !volume.are_entries_in_sync(id, self.epoch) {
            {
                let _move_guard = volume.resync_state.lock_directory_moves();
                // A full comparison finds directories from the root down, so their ancestors are in
                // sync. A directory that was marked fully dirty is an exception: it may be missing
                // on the secondary because its parent is dirty too.
                let highest = if self.scope.everything && !self.scope.was_marked_fully_dirty(id) {
                    id
                } else {
                    // If the ancestors cannot be determined, the directory is sent on its own. It
                    // may have been removed, but skipping it could leave a difference.
                    let chain = volume.list_ancestors(id).unwrap_or_default();
                    chain
                        .into_iter()
                        .rev()
                        .find(|ancestor| !volume.are_entries_in_sync(*ancestor, self.epoch))
                        .unwrap_or(id)
                };
                if !self.send_directory(highest)? {
                    // The directory `highest` no longer exists, so neither does `id`, which is that
                    // directory or lies below it.
                    self.send_object_removed(highest)?;
                    return self.send_object_removed(id);
                }
            }
            self.progress.files.0.fetch_add(1, Relaxed);
            self.progress.files.1.fetch_add(1, Relaxed);
            self.progress.steps.fetch_add(1, Relaxed);
            self.throttle()?;
        }
        if volume.is_unreplicated(id) {
            self.send_object_removed(id)
        } else {
            Ok(())
        }
    }

    /// Sends the entries and attributes of one directory. The caller must block directory moves.
    /// Returns false if the directory no longer exists.
    fn send_directory(&mut self, id: ObjectId) -> Result<bool, ResyncError> {
        let volume = self.volume;
        *self.progress.activity.lock() = ResyncActivity::Names(id);
        let _guard = volume.objects.locks.lock_one(id);
        if volume.is_unreplicated(id) {
            return Ok(false);
        }
        let Some(directory) = Self::none_if_object_removed(id, volume.objects.get_or_open(id))?
        else {
            return Ok(false);
        };
        self.check_for_out_of_band_change(id)?;
        self.send_dir_entries(id, &directory)?;
        // Send the attributes immediately: from now on, new entries inherit from them on both
        // nodes.
        let mut stat = rustix::fs::fstat(&*directory).map_err(|err| ResyncError::Local(id, err))?;
        volume
            .objects
            .convert_backing_stat_to_fuse_stat(id, &mut stat);
        self.send_attributes(id, &directory, &stat)?;
        volume.objects.table.update(id, |entry| {
            (entry.names_epoch, entry.content_epoch) = (self.epoch, self.epoch)
        });
        Ok(true)
    }

    fn send_dir_entries(
        &mut self,
        id: ObjectId,
        directory: &OpenObject,
    ) -> Result<(), ResyncError> {
        let (volume, local_error) = (self.volume, |err| ResyncError::Local(id, err));
        let entries = read_directory(directory).map_err(local_error)?;
        let dir_mtime = mtime(&rustix::fs::fstat(directory).map_err(local_error)?);
        let mut remaining = entries
            .into_iter()
            .filter(|entry| !(id == ObjectId::ROOT && entry.name == META_DIR))
            .peekable();
        let mut first = op::FIRST;
        loop {
            let mut names = SyncNames {
                entries: Vec::new(),
            };
            let (mut bytes, mut newly_replicated) = (0, Vec::new());
            while names.entries.len() < RESYNC_NAMES
                && bytes < RESYNC_NAMES_BYTES
                && let Some(entry) = remaining.next()
            {
                match self.build_create_op_and_queue_for_resync(
                    id,
                    directory,
                    &entry.name,
                    &mut newly_replicated,
                ) {
                    Ok(Some(described)) => {
                        bytes += described.1.name.len()
                            + described.1.target.as_ref().map_or(0, |target| target.len());
                        names.entries.push(described);
                    }
                    Ok(None) | Err(Errno::NOENT) => {}
                    Err(err) => return Err(local_error(err)),
                }
            }
            volume
                .mark_formerly_excluded_objects_dirty(&newly_replicated)
                .map_err(local_error)?;
            let more = if remaining.peek().is_some() {
                op::MORE
            } else {
                0
            };
            let op = Op {
                flags: first | more,
                ..Op::new(kind::SYNC_NAMES, id)
                    .with_mtime(dir_mtime)
                    .with_body(&names)
            };
            self.send_resync_op(&op, false)?;
            first = 0;
            if more == 0 {
                return Ok(());
            }
        }
    }

    /// Describes one directory entry and queues its object, or returns `None` if the entry is
    /// excluded. An object that was excluded until now is added to `newly_replicated`.
    fn build_create_op_and_queue_for_resync(
        &mut self,
        parent: ObjectId,
        dir: &OpenObject,
        name: &OsStr,
        newly_replicated: &mut Vec<(ObjectId, Kind)>,
    ) -> Sys<Option<(ObjectId, Create)>> {
        let volume = self.volume;
        let path = to_cstring(name)?;
        let stat = rustix::fs::statat(dir, &*path, AtFlags::SYMLINK_NOFOLLOW)?;
        let id = volume
            .objects
            .find_or_assign_id(dir.as_fd(), parent, &path, &stat)?;
        if volume.objects.table.is_excluded(parent)
            || volume.exclude.is_entry_excluded(dir.as_fd(), name)
        {
            volume.record_link_at_excluded_path(&(id, stat), (parent, name));
            return Ok(None);
        }
        // The object was excluded until an ancestor was renamed, so the secondary has never
        // received it.
        let was_excluded = volume.objects.table.is_excluded(id);
        if was_excluded {
            self.scope.mark_fully_dirty(id);
            newly_replicated.push((id, Kind::from_mode(stat.st_mode)));
        }
        let target = match Kind::from_mode(stat.st_mode) {
            Kind::Symlink => Some(rustix::fs::readlinkat(dir, &*path, Vec::new())?.into_bytes()),
            Kind::Directory => {
                if !volume.are_entries_in_sync(id, self.epoch) {
                    self.directories.push_back(id);
                }
                None
            }
            _ => None,
        };
        // In an incremental resync, only new or previously excluded objects need queueing here. The
        // other dirty objects were queued when the resync began.
        let needs_queueing = self.scope.everything || id >= self.first_new_id || was_excluded;
        if Kind::from_mode(stat.st_mode) != Kind::Directory
            && needs_queueing
            && !volume.is_content_in_sync(id, self.epoch)
        {
            let size = if Kind::from_mode(stat.st_mode) == Kind::File {
                stat.st_size as u64
            } else {
                0
            };
            self.queue_content_sync_with_size(id, size);
        }
        let create = build_create_message(
            parent,
            name,
            &stat,
            (stat.st_mode, 0),
            target.as_deref().map(OsStr::from_bytes),
            mtime(&stat),
        );
        Ok(Some((id, create)))
    }
}

// Objects that the secondary had to create, or whose content it cannot confirm, are sent in full,
// even if no activity log marks them as dirty.

impl ResyncSource<'_> {
    /// Queries the secondary for the objects that it had to create or whose content it cannot
    /// confirm, until it has reported all of them. Returns true if this added work.
    pub(super) fn query_objects_created_on_secondary(
        &mut self,
        bulk: &mut dyn BulkChannel,
    ) -> Result<bool, ResyncError> {
        let mut has_new_work = false;
        *self.progress.activity.lock() = ResyncActivity::QueryingCreated;
        loop {
            let query_id = self.send_query(bulk, QueryRequest::Created, self.stream.last_seq())?;
            let QueryResult::Created(runs) = self.await_response(bulk, query_id)? else {
                return Err(ResyncError::unexpected_response());
            };
            // No response may ever be empty while the application keeps adding objects.
            let is_last_batch = runs.len() < RESYNC_CREATED_RANGES;
            for run in runs {
                // Clamp the range to the assigned IDs, so that the secondary cannot cause an
                // unbounded loop.
                let end = run.last.0.min(self.volume.objects.table.next_id().0);
                for id in (run.first.0..=end).map(ObjectId) {
                    has_new_work |=
                        self.requeue_object_if_secondary_lacks_content(id, run.empty)?;
                    self.throttle()?;
                }
            }
            if is_last_batch {
                return Ok(has_new_work);
            }
        }
    }

    fn requeue_object_if_secondary_lacks_content(
        &mut self,
        id: ObjectId,
        is_empty: bool,
    ) -> Result<bool, ResyncError> {
        let volume = self.volume;
        let is_directory =
            volume.objects.table.with_entry(id, |entry| entry.kind) == Some(Kind::Directory);
        let in_sync = if is_directory {
            volume.are_entries_in_sync(id, self.epoch)
        } else {
            volume.can_replicate_data(id, self.epoch)
        };
        // Check for removal after the lookups above: if the object still exists, their results are
        // valid.
        if self.is_deleted_or_excluded(id) {
            self.send_object_removed(id)?;
            return Ok(false);
        }
        if !in_sync {
            // The object is queued already, and no operation on its data has been replicated.
            if is_empty {
                self.empty_on_secondary.insert(id);
            }
            return Ok(false);
        }
        // Replicated operations may have changed the object since the secondary created it, so it
        // may not be empty.
        self.empty_on_secondary.remove(id);
        let mismatches = self.mismatch_counts.entry(id.0).or_default();
        *mismatches += 1;
        if *mismatches > RESYNC_MAX_OBJECT_FAILURES {
            return Err(self.require_full_resync(id));
        }
        self.mark_out_of_sync(id);
        // The object may be missing on the secondary or have another ID there. Only resending its
        // parent's entries restores it.
        let parent = volume
            .objects
            .table
            .with_entry(id, |entry| entry.parent)
            .filter(|parent| !is_empty && *parent != id);
        if let Some(parent) = parent {
            self.mark_out_of_sync(parent);
            self.directories.push_back(parent);
        }
        if is_directory {
            self.directories.push_back(id);
        } else {
            self.queue_content_sync(id);
        }
        Ok(true)
    }

    /// Marks the object as fully dirty, so that it is sent from the beginning.
    fn mark_out_of_sync(&self, id: ObjectId) {
        // The lock keeps the state from changing in the middle of an operation.
        let _guard = self.volume.objects.locks.lock_one(id);
        self.scope.mark_fully_dirty(id);
        self.volume.objects.table.update(id, |entry| {
            (entry.names_epoch, entry.content_epoch) = (0, 0)
        });
    }
}
