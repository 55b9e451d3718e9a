//! The hooks of recovery points. They run in both roles, and none of them fails: a change that
//! cannot be saved ends the points instead.

use super::{Change, Objects, Retention, credentials};
use crate::id::ObjectId;
use crate::limits::VIEW_RELEASE_TIMEOUT;
use crate::os::sys::Sys;
use parking_lot::MutexGuard;
use rustix::fd::{AsFd, BorrowedFd};
use rustix::fs::Stat;
use std::ffi::CStr;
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

    /// Like [`Self::save_for_points`], for an object that need not be open.
    ///
    /// # Errors
    /// The object cannot be opened, so the change must not be made.
    pub fn save_for_points_by_id(&self, id: ObjectId, change: Change<'_>) -> Sys<()> {
        if self.points.is_set() {
            let object = match change {
                Change::Attributes => self.open_for_metadata(id)?,
                Change::Content(..) | Change::Entry(_) => self.get_or_open(id)?,
            };
            self.save_for_points(object.as_fd(), change);
        }
        Ok(())
    }

    /// Runs `remove`, which removes or replaces `name` in `dir`. `stat` describes the object with
    /// that name, if there is one. A file that loses its last name stays alive for the points.
    pub fn remove_name<T, E>(
        &self,
        dir: BorrowedFd<'_>,
        name: &CStr,
        stat: Option<&Stat>,
        remove: impl FnOnce() -> Result<T, E>,
    ) -> Result<T, E> {
        let Some((points, stat)) = self.points.get().zip(stat) else {
            return remove();
        };
        credentials::switch_to_root();
        let retention = points.retain(dir, name, stat);

        let result = remove();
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
        if deadline.is_none() && !self.points.is_set() {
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
