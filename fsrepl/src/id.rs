//! Identifiers and timestamps that both nodes share.

use crate::limits::MAX_OBJECT_ID;
use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Identifies an object (file, directory, symlink, device, ...) of a replica.
///
/// IDs increase monotonically, are never reused within one run of the primary, and are equal on
/// both nodes. An ID is also the FUSE node ID and the `st_ino` that applications see.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "u64", into = "u64")]
pub struct ObjectId(pub u64);

impl ObjectId {
    /// The replicated directory itself. FUSE prescribes this number.
    pub const ROOT: ObjectId = ObjectId(1);
    /// The secondary's staging directory, where a file is received in full before it is renamed
    /// into place. It is not part of the replicated tree, and this ID is never stored on disk.
    pub const STAGING: ObjectId = ObjectId(2);
    /// The first ID assigned to an object below the root.
    pub const FIRST: ObjectId = ObjectId(16);

    /// Validates an ID read from disk or received from a peer. Returns `None` if it exceeds
    /// [`MAX_OBJECT_ID`].
    pub fn try_from_raw(number: u64) -> Option<ObjectId> {
        (number <= MAX_OBJECT_ID).then_some(ObjectId(number))
    }
}

/// A number that exceeds [`MAX_OBJECT_ID`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{number} is not a valid object ID")]
pub struct InvalidObjectId {
    pub number: u64,
}

impl TryFrom<u64> for ObjectId {
    type Error = InvalidObjectId;

    fn try_from(number: u64) -> Result<ObjectId, InvalidObjectId> {
        ObjectId::try_from_raw(number).ok_or(InvalidObjectId { number })
    }
}

impl From<ObjectId> for u64 {
    fn from(id: ObjectId) -> u64 {
        id.0
    }
}

impl fmt::Display for ObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "#{}", self.0)
    }
}

impl fmt::Debug for ObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The sequence number of an operation within a module. 0 means "none yet".
pub type Seq = u64;

/// A timestamp as both nodes store it, in seconds and nanoseconds since the epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Timestamp {
    /// Seconds since the epoch; negative before 1970.
    pub sec: i64,
    /// The nanoseconds within the second, from 0 to 999,999,999.
    pub nsec: u32,
}

impl From<std::time::SystemTime> for Timestamp {
    /// A time before 1970 becomes the epoch.
    fn from(time: std::time::SystemTime) -> Timestamp {
        let elapsed = time
            .duration_since(std::time::UNIX_EPOCH)
            .unwrap_or_default();
        Timestamp {
            sec: elapsed.as_secs() as i64,
            nsec: elapsed.subsec_nanos(),
        }
    }
}

/// A set of object IDs, stored as a sparse bitmap.
///
/// IDs are assigned sequentially and 64 neighbours share a word, so the million objects of a large
/// initial sync take a few hundred kilobytes.
#[derive(Clone, Debug, Default)]
pub struct IdSet {
    words: FxHashMap<u64, u64>,
}

fn bitmap_word_and_mask(id: ObjectId) -> (u64, u64) {
    (id.0 >> 6, 1 << (id.0 & 63))
}

impl IdSet {
    /// Adds `id`. Returns false if it was already present.
    pub fn insert(&mut self, id: ObjectId) -> bool {
        let (word, bit) = bitmap_word_and_mask(id);
        let word = self.words.entry(word).or_default();
        let new = *word & bit == 0;
        *word |= bit;
        new
    }

    /// Removes `id`. Returns false if it was not present.
    pub fn remove(&mut self, id: ObjectId) -> bool {
        let (number, bit) = bitmap_word_and_mask(id);
        let Some(word) = self.words.get_mut(&number) else {
            return false;
        };
        let was_present = *word & bit != 0;
        *word &= !bit;
        if *word == 0 {
            self.words.remove(&number);
        }
        was_present
    }

    /// Returns true if the set contains `id`.
    pub fn contains(&self, id: ObjectId) -> bool {
        let (word, bit) = bitmap_word_and_mask(id);
        self.words.get(&word).is_some_and(|word| word & bit != 0)
    }

    /// Returns true if the set is empty.
    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.words.is_empty()
    }

    /// Returns all IDs in ascending order.
    pub fn to_sorted_vec(&self) -> Vec<ObjectId> {
        let mut words: Vec<_> = self
            .words
            .iter()
            .map(|(number, word)| (*number, *word))
            .collect();
        words.sort_unstable();
        words
            .iter()
            .flat_map(|(number, word)| {
                (0..64)
                    .filter(move |bit| word >> bit & 1 == 1)
                    .map(move |bit| ObjectId(number << 6 | bit))
            })
            .collect()
    }

    /// Removes up to `max_runs` runs of consecutive IDs and returns the first and last ID of each.
    pub fn take_consecutive_ranges(&mut self, max_runs: usize) -> Vec<(ObjectId, ObjectId)> {
        let mut runs: Vec<(ObjectId, ObjectId)> = Vec::new();
        for id in self.to_sorted_vec() {
            let full = runs.len() == max_runs;
            match runs.last_mut() {
                Some((_, last)) if last.0 + 1 == id.0 => *last = id,
                _ if full => break,
                _ => runs.push((id, id)),
            }
            self.remove(id);
        }
        runs
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_ranges_are_taken_in_order_up_to_limit() {
        let mut set = IdSet::default();
        for id in [1, 2, 3, 63, 64, 65, 900] {
            assert!(set.insert(ObjectId(id)) && !set.insert(ObjectId(id)));
        }
        assert!(set.remove(ObjectId(2)) && !set.remove(ObjectId(2)) && set.contains(ObjectId(64)));
        let runs = |runs: Vec<(ObjectId, ObjectId)>| {
            runs.iter()
                .map(|(first, last)| (first.0, last.0))
                .collect::<Vec<_>>()
        };
        assert_eq!(
            runs(set.take_consecutive_ranges(3)),
            [(1, 1), (3, 3), (63, 65)]
        );
        assert_eq!(runs(set.take_consecutive_ranges(3)), [(900, 900)]);
        assert!(set.is_empty());
    }
}
