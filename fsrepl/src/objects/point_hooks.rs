//! The hooks of recovery points. They run in both roles, and none of them fails: a change that
//! cannot be saved ends the points instead.

use super::{
    Change, Objects, OpenObject, Retention, SavedAttributes, SavedContent, SavedEntry,
    SavedRemoval, SnapshotWriter, credentials,
};
use crate::id::ObjectId;
use crate::io::page_cache;
use crate::limits::{EARLY_SAVE_STEP, PREFETCH_WINDOW, VIEW_RELEASE_TIMEOUT};
use crate::os::sys::find_next_data;
use parking_lot::MutexGuard;
use rustix::fd::{AsFd, BorrowedFd};
use rustix::fs::Stat;
use std::ffi::CStr;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Keeps every change from beginning, until it is dropped.
pub struct ChangePause<'a> {
    _objects: Vec<MutexGuard<'a, u64>>,
    _times: MutexGuard<'a, ()>,
}

impl Objects {
    /// Waits for the changes that hold an object lock, and writes the pending modification times.
    /// Returns `None` if `deadline` passes.
    pub fn pause_changes(&self, deadline: Instant) -> Option<ChangePause<'_>> {
        let pause = ChangePause {
            _times: self.times.pause_mtime_writeback(),
            _objects: self.locks.try_lock_all(deadline)?,
        };
        for id in self.times.objects_with_mtime_pending_for(0) {
            // The periodic writeback drops such a time too.
            let _ = self.write_mtime_locked(id);
        }
        Some(pause)
    }

    /// Must be called before `change` is made to `object`.
    pub(super) fn save_for_points(&self, object: BorrowedFd<'_>, change: Change<'_>) {
        if let Some(points) = self.points.get() {
            credentials::switch_to_root();
            points.stage(object, change);
        }
    }

    /// Saves the attributes of `object` for the points alone, which suffices on a primary.
    pub fn save_attributes_for_points<'a>(&self, object: BorrowedFd<'a>) -> SavedAttributes<'a> {
        self.save_for_points(object, Change::Attributes);
        SavedAttributes(object)
    }

    /// Like [`Self::save_attributes_for_points`], for a range of a file.
    pub fn save_content_for_points<'a>(
        &'a self,
        file: &'a OpenObject,
        range: Range<u64>,
    ) -> SavedContent<'a> {
        self.save_for_points(file.as_fd(), Change::Content(range.start, range.end));
        SavedContent {
            objects: self,
            file,
        }
    }

    /// Like [`Self::save_attributes_for_points`], for an entry of a directory.
    pub fn save_entry_for_points<'a>(&self, dir: BorrowedFd<'a>, name: &'a CStr) -> SavedEntry<'a> {
        self.save_for_points(dir, Change::Entry(name));
        SavedEntry { dir, name }
    }

    /// Returns true if a write to `range` would make the points read the old data.
    pub fn has_unsaved_content(&self, file: impl AsFd, range: &Range<u64>) -> bool {
        let find = |points: Arc<dyn SnapshotWriter>| {
            points.find_unsaved(file.as_fd(), range.start, range.end)
        };
        self.points.get().and_then(find).is_some()
    }

    /// Brings the data that a write to `range` will save into the page cache. Without this, writers
    /// would wait for the disk one after another, under the locks.
    pub fn load_unsaved_content(&self, file: impl AsFd, range: Range<u64>) {
        if self.has_unsaved_content(&file, &range) {
            page_cache::prefetch_data(&file, range.clone());
            page_cache::wait_for_data(&file, range);
        }
    }

    /// Saves content that is about to be erased, for a limited time and while other operations
    /// continue. Returns the bytes of data that were read, or `None` if all of `range` is saved.
    pub fn save_early(&self, id: ObjectId, range: Range<u64>) -> Option<u64> {
        let points = self.points.get()?;
        let file = self.get_or_open(id).ok()?;
        credentials::switch_to_root();
        // This postpones the next point, also while only the other node has something left to save.
        points.stage_early(file.as_fd(), 0, 0);

        crate::faults::block_while_held("early-save");
        let began = Instant::now();
        let mut bytes = 0;
        let mut at = range.start;
        while began.elapsed() < EARLY_SAVE_STEP {
            let from = points.find_unsaved(file.as_fd(), at, range.end)?;
            let data = find_next_data(&*file, from).ok()?.unwrap_or(range.end);
            at = data.saturating_add(PREFETCH_WINDOW).min(range.end);

            page_cache::prefetch_data(&*file, at..at.saturating_add(4 * PREFETCH_WINDOW));
            self.load_unsaved_content(&*file, data.min(at)..at);
            points.stage_early(file.as_fd(), from, at);
            bytes += at.saturating_sub(data);
            if at == range.end {
                return None;
            }
        }
        Some(bytes)
    }

    /// Runs `remove`, which removes or replaces `name` in `dir`. `stat` describes the object with
    /// that name, if there is one. A file that loses its last name stays alive for the points.
    pub fn remove_name<T, E>(
        &self,
        dir: BorrowedFd<'_>,
        name: &CStr,
        stat: Option<&Stat>,
        remove: impl FnOnce(SavedRemoval) -> Result<T, E>,
    ) -> Result<T, E> {
        let Some((points, stat)) = self.points.get().zip(stat) else {
            return remove(SavedRemoval(()));
        };
        credentials::switch_to_root();
        let retention = points.retain(dir, name, stat);

        let result = remove(SavedRemoval(()));
        match (retention, &result) {
            (Retention::Linked, Err(_)) => points.release(stat),
            (Retention::Refused, Ok(_)) => points.give_up("a deleted file could not be kept"),
            _ => {}
        }
        result
    }

    /// Ends all recovery points of the replica, and any backup.
    pub fn discard_points(&self, reason: &str) {
        if let Some(points) = self.points.get() {
            credentials::switch_to_root();
            points.give_up(reason);
        }
    }

    /// Gives the points up after an operation has lacked space, and waits for a moment. Returns
    /// true if the operation should be repeated. `deadline` is `None` before the first call.
    pub fn free_space_of_points(&self, deadline: &mut Option<Instant>) -> bool {
        // The writer stays in its slot until its space has been freed.
        if deadline.is_none() && !self.points.is_set() || self.is_snapshot_over_limit() {
            return false;
        }
        let deadline = *deadline.get_or_insert_with(|| Instant::now() + VIEW_RELEASE_TIMEOUT);
        if Instant::now() >= deadline {
            return false;
        }

        self.discard_points(crate::os::free_space::DISK_FULL);
        std::thread::sleep(Duration::from_millis(10));
        true
    }
}
