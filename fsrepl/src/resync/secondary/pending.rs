//! Tracks the objects that the primary still has to send: those that this session recreated or
//! whose content is unknown.

use crate::id::{IdSet, ObjectId};
use crate::limits::RESYNC_CREATED_RANGES;
use crate::op::CreatedRange;

/// The objects whose names or content are outstanding. The apply thread adds them, and the query
/// thread reports them to the primary.
#[derive(Debug, Default)]
pub struct PendingObjects {
    /// Objects that this session created and for which nothing has been received yet.
    empty: IdSet,
    /// Objects that were matched only by name, or on which an operation failed. Their content is
    /// unknown, and they may be missing.
    suspect: IdSet,
    /// The objects in `empty` or `suspect` that have not been reported to the primary yet.
    unreported: IdSet,
}

impl PendingObjects {
    /// Records that the object was created and is empty.
    pub fn mark_created(&mut self, id: ObjectId) {
        self.empty.insert(id);
        self.unreported.insert(id);
    }

    /// Records that the object's content is unknown.
    pub fn mark_content_unknown(&mut self, id: ObjectId) {
        self.empty.remove(id);
        self.suspect.insert(id);
        self.unreported.insert(id);
    }

    /// Returns true if the object's content is unknown or the object may be missing.
    pub fn is_content_unknown(&self, id: ObjectId) -> bool {
        self.suspect.contains(id)
    }

    /// Removes an object whose names, or content and attributes, have arrived, or which no longer
    /// exists.
    pub fn mark_resolved(&mut self, id: ObjectId) {
        self.empty.remove(id);
        self.suspect.remove(id);
        self.unreported.remove(id);
    }

    /// Takes the next batch of objects to report to the primary. Call it again while the batch is
    /// full.
    pub fn take_batch_to_report_to_primary(&mut self) -> Vec<CreatedRange> {
        let mut ranges = Vec::new();
        for (first, last) in self
            .unreported
            .take_consecutive_ranges(RESYNC_CREATED_RANGES)
        {
            for id in (first.0..=last.0).map(ObjectId) {
                let empty = self.empty.contains(id);
                match ranges.last_mut() {
                    Some(CreatedRange {
                        last,
                        empty: before,
                        ..
                    }) if last.0 + 1 == id.0 && *before == empty => *last = id,
                    _ => ranges.push(CreatedRange {
                        first: id,
                        last: id,
                        empty,
                    }),
                }
            }
        }
        ranges
    }

    /// Returns all pending objects.
    pub fn pending_ids(&self) -> Vec<ObjectId> {
        let mut remaining = self.empty.to_sorted_vec();
        remaining.extend(self.suspect.to_sorted_vec());
        remaining
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn created_objects_stay_pending_until_their_content_arrives() {
        let mut pending = PendingObjects::default();
        (1..=5).for_each(|id| pending.mark_created(ObjectId(id)));
        pending.mark_content_unknown(ObjectId(3));
        let range = |first, last, empty| CreatedRange {
            first: ObjectId(first),
            last: ObjectId(last),
            empty,
        };
        assert_eq!(
            pending.take_batch_to_report_to_primary(),
            [range(1, 2, true), range(3, 3, false), range(4, 5, true)]
        );
        assert!(pending.take_batch_to_report_to_primary().is_empty());
        (1..=4).for_each(|id| pending.mark_resolved(ObjectId(id)));
        assert_eq!(pending.pending_ids(), [ObjectId(5)]);
    }
}
