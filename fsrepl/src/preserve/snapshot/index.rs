//! The reader's index of a chain of segments. Of several records about one thing, the earliest has
//! the state at the beginning of the chain.

use super::log::{ObjectRef, UndoRecord};
use crate::os::sys::Handle;
use crate::ranges::Range;
use rustc_hash::{FxHashMap, FxHashSet};
use std::collections::BTreeMap;

/// The place of a record.
#[derive(Clone, Copy)]
pub(super) struct RecordLocation {
    /// The position of its segment in the chain.
    pub segment: usize,
    pub offset: u64,
}

/// A saved range of a file.
#[derive(Clone, Copy)]
pub(super) struct SavedRange {
    pub end: u64,
    /// The record with the data, and the file offset at which its payload begins. `None` stands for
    /// a hole.
    pub data: Option<(RecordLocation, u64)>,
}

/// The object that a name referred to and whether it was a directory, or `None` if the name did not
/// exist.
pub(super) type SavedEntry = Option<(ObjectRef, bool)>;

#[derive(Default)]
pub(super) struct Index {
    pub attributes: FxHashMap<u64, RecordLocation>,
    /// The changed entries of each directory. The inode number of a deleted one may be reused.
    pub entries: FxHashMap<Handle, BTreeMap<Vec<u8>, SavedEntry>>,
    /// The objects that may no longer be in the live tree.
    pub removed: FxHashSet<u64>,
    /// The saved ranges by inode number and start. They do not overlap.
    ranges: BTreeMap<(u64, u64), SavedRange>,
}

impl Index {
    pub fn add_record(&mut self, at: RecordLocation, record: UndoRecord, payload_length: u64) {
        match record {
            UndoRecord::Data { inode, offset } => {
                let range = (offset, offset.saturating_add(payload_length));
                self.fill_gaps(inode, range, Some((at, offset)));
            }
            UndoRecord::Hole {
                inode,
                offset,
                length,
            } => self.fill_gaps(inode, (offset, offset.saturating_add(length)), None),
            UndoRecord::Attributes(attributes) => {
                self.attributes.entry(attributes.object.inode).or_insert(at);
            }
            UndoRecord::Name { dir, name, was } => {
                if let Some(dir) = dir.file_handle() {
                    let entries = self.entries.entry(dir).or_default();
                    entries.entry(name.into_vec()).or_insert(was);
                }
            }
            UndoRecord::Removal { inode, .. } => {
                self.removed.insert(inode);
            }
            UndoRecord::Flushed(_)
            | UndoRecord::Clone { .. }
            | UndoRecord::Created { .. }
            | UndoRecord::Next(_) => {}
        }
    }

    /// Adds the parts of a range that no earlier record covers.
    fn fill_gaps(&mut self, inode: u64, (from, to): Range, data: Option<(RecordLocation, u64)>) {
        let mut gaps = Vec::new();
        let mut at = from;
        let earlier = self.ranges_from(inode, from);
        for (start, range) in earlier.take_while(|(start, _)| *start < to) {
            gaps.push((at, start));
            at = range.end;
        }
        gaps.push((at, to));

        for (start, end) in gaps.into_iter().filter(|(start, end)| start < end) {
            self.ranges.insert((inode, start), SavedRange { end, data });
        }
    }

    /// Returns the saved ranges of a file that end after `offset`, each with its start.
    pub fn ranges_from(&self, inode: u64, offset: u64) -> impl Iterator<Item = (u64, SavedRange)> {
        let before = self.ranges.range((inode, 0)..(inode, offset)).next_back();
        before
            .into_iter()
            .chain(self.ranges.range((inode, offset)..=(inode, u64::MAX)))
            .map(|(&(_, start), &range)| (start, range))
            .filter(move |(_, range)| range.end > offset)
    }
}
