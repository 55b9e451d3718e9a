//! Collects the objects that await the periodic flush of a mount that has no loop device, and
//! therefore receives neither `sync` nor `syncfs`.
//!
//! Flushing single objects leaves the data of other services on the same file system alone. With
//! many objects, one flush of the whole file system is cheaper.

use crate::id::ObjectId;
use crate::objects::FlushKind;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// The number of changed objects above which the whole file system is flushed.
const MAX_OBJECTS: usize = 128;

/// The changes that no flush has begun to cover.
#[derive(Debug, PartialEq, Eq)]
pub enum Unflushed {
    Objects(FxHashMap<ObjectId, FlushKind>),
    /// Only a flush of the whole file system covers the changes.
    Everything,
}

impl Default for Unflushed {
    fn default() -> Unflushed {
        Unflushed::Objects(FxHashMap::default())
    }
}

/// Collects the changes of one directory. It is disabled at first.
#[derive(Default)]
pub struct ChangeTracker {
    is_enabled: AtomicBool,
    /// This is a leaf lock.
    unflushed: Mutex<Unflushed>,
}

impl ChangeTracker {
    pub fn set_enabled(&self, is_enabled: bool) {
        self.is_enabled.store(is_enabled, Relaxed);
    }

    /// Records that `id` needs a flush of `kind`. Call this after the change.
    pub fn record_change(&self, id: ObjectId, kind: FlushKind) {
        if !self.is_enabled.load(Relaxed) {
            return;
        }
        let mut unflushed = self.unflushed.lock();
        if let Unflushed::Objects(objects) = &mut *unflushed {
            let needed = objects.entry(id).or_insert(kind);
            *needed = kind.max(*needed);
            if objects.len() > MAX_OBJECTS {
                *unflushed = Unflushed::Everything;
            }
        }
    }

    /// Records that the application is about to flush `id` itself.
    pub(super) fn record_flush(&self, id: ObjectId, kind: FlushKind) {
        if self.is_enabled.load(Relaxed)
            && let Unflushed::Objects(objects) = &mut *self.unflushed.lock()
            && objects.get(&id).is_some_and(|needed| *needed <= kind)
        {
            objects.remove(&id);
        }
    }

    pub fn take(&self) -> Unflushed {
        std::mem::take(&mut self.unflushed.lock())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn create_enabled_tracker() -> ChangeTracker {
        let tracker = ChangeTracker::default();
        tracker.set_enabled(true);
        tracker
    }

    #[test]
    fn flush_by_the_application_covers_only_changes_of_its_kind() {
        let tracker = create_enabled_tracker();
        let [written, renamed] = [10, 11].map(ObjectId);
        tracker.record_change(renamed, FlushKind::Full);
        for id in [written, renamed] {
            tracker.record_change(id, FlushKind::Data);
            tracker.record_flush(id, FlushKind::Data);
        }
        let expected = FxHashMap::from_iter([(renamed, FlushKind::Full)]);
        assert_eq!(tracker.take(), Unflushed::Objects(expected));
        assert_eq!(tracker.take(), Unflushed::default());
    }

    #[test]
    fn many_objects_need_a_flush_of_everything() {
        let tracker = create_enabled_tracker();
        for id in 0..=MAX_OBJECTS as u64 {
            tracker.record_change(ObjectId(id), FlushKind::Data);
        }
        assert_eq!(tracker.take(), Unflushed::Everything);
    }
}
