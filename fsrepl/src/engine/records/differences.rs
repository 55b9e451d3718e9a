//! The regions in which a verify has found the copies to differ (`.understudy/differences`).
//!
//! Either version may be the only good one, so a node saves its own before a resync can overwrite
//! it. The record lasts until a verify or a repair finds the directory equal.

use crate::activity_log::{Aspect, DirtySet, RegionKey};
use crate::id::ObjectId;
use crate::limits::{FRAME_BODY, VERIFY_MARKS};
use crate::op::KnownDifferences;
use crate::os::durable;
use crate::os::reserve::retry_with_reserve;
use rustix::fd::OwnedFd;
use rustix::fs::{AtFlags, fsync, unlinkat};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::io;
use uuid::Uuid;

const FILE: &str = "differences";
const SCHEMA: u64 = 1;

#[derive(Serialize, Deserialize)]
struct Record {
    schema: u64,
    differences: KnownDifferences,
}

impl KnownDifferences {
    /// Describes new findings, which no conflict copy holds yet.
    pub(crate) fn new(regions: &DirtySet) -> KnownDifferences {
        let regions = if regions.len() > 2 * VERIFY_MARKS {
            DirtySet::everything().to_wire()
        } else {
            regions.to_wire()
        };
        KnownDifferences {
            id: Uuid::new_v4(),
            regions,
            conflict_copy: None,
        }
    }

    /// Returns the regions. Objects above `id_high_water` count as differing too.
    pub(crate) fn decode_regions(&self, id_high_water: ObjectId) -> DirtySet {
        DirtySet::from_wire(self.regions.iter().copied(), id_high_water)
    }

    /// Returns true if a resync of `dirty` may change one of the differing objects.
    pub(crate) fn overlaps(&self, dirty: &DirtySet) -> bool {
        let dirty_objects = dirty.coarsened(usize::MAX);
        self.decode_regions(ObjectId::ROOT).keys().any(|key| {
            let (first, last) = key.object_id_range();
            let is_dirty = |aspect| dirty_objects.covers(RegionKey::for_object(aspect, first));
            first != last || Aspect::ALL.into_iter().any(is_dirty)
        })
    }

    /// Adds the regions of `earlier`. The result counts as new findings.
    pub(crate) fn merge(self, earlier: Option<KnownDifferences>) -> KnownDifferences {
        let Some(earlier) = earlier else {
            return self;
        };
        let regions = self.decode_regions(ObjectId::ROOT);
        KnownDifferences::new(&regions.union(&earlier.decode_regions(ObjectId::ROOT)))
    }
}

/// Returns the known differences of a directory, or `None` if it has none. If the record cannot be
/// read, any object may differ.
pub(crate) fn load(meta_dir: &OwnedFd) -> Option<KnownDifferences> {
    let cause = match durable::read_json_at::<Record>(meta_dir, FILE, 2 * FRAME_BODY as u64) {
        Ok(record) if record.schema == SCHEMA => return Some(record.differences),
        Ok(record) => format!("it has schema {}", record.schema),
        Err(err) if err.kind() == io::ErrorKind::NotFound => return None,
        Err(err) => err.to_string(),
    };
    tracing::warn!(
        cause,
        "failed to read .understudy/{FILE}; all files count as differing until `understudy verify` \
         has run"
    );
    Some(KnownDifferences::new(&DirtySet::everything()))
}

/// Replaces the record durably. `None` removes it.
pub(crate) fn store(meta_dir: &OwnedFd, differences: Option<KnownDifferences>) -> io::Result<()> {
    let Some(differences) = differences else {
        return match unlinkat(meta_dir, FILE, AtFlags::empty()) {
            Err(Errno::NOENT) => Ok(()),
            removed => Ok(removed.and_then(|()| fsync(meta_dir))?),
        };
    };

    let content = serde_json::to_vec(&Record {
        schema: SCHEMA,
        differences,
    })?;
    retry_with_reserve(meta_dir, || {
        durable::replace_file_at(meta_dir, FILE, &content, 0o600)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find_extents(extents: std::ops::Range<u64>) -> KnownDifferences {
        let keys = extents.map(|index| RegionKey::for_extent(ObjectId(9), index));
        KnownDifferences::new(&DirtySet::new(keys, ObjectId::ROOT))
    }

    #[test]
    fn damaged_record_covers_everything() {
        let temp = tempfile::tempdir().unwrap();
        let meta_dir = OwnedFd::from(std::fs::File::open(&temp).unwrap());
        let found = find_extents(0..2 * VERIFY_MARKS as u64);
        store(&meta_dir, Some(found.clone())).unwrap();
        assert_eq!(load(&meta_dir), Some(found));

        std::fs::write(temp.path().join(FILE), "{").unwrap();
        let loaded = load(&meta_dir).unwrap();
        assert!(loaded.decode_regions(ObjectId::ROOT).is_everything());

        store(&meta_dir, None).unwrap();
        assert_eq!(load(&meta_dir), None);
    }

    #[test]
    fn resync_overlaps_if_it_may_change_a_differing_object() {
        let found = find_extents(3..4);
        let write_to = |id, high_water| {
            DirtySet::new(
                [RegionKey::for_extent(ObjectId(id), 0)],
                ObjectId(high_water),
            )
        };
        assert!(!found.overlaps(&write_to(8, 9)));
        assert!(found.overlaps(&write_to(9, 9)));
        assert!(found.overlaps(&write_to(7, 8)));
        assert!(found.overlaps(&DirtySet::everything()));
        assert!(KnownDifferences::new(&DirtySet::everything()).overlaps(&write_to(8, 9)));
    }

    #[test]
    fn merged_findings_need_a_new_conflict_copy() {
        let saved = KnownDifferences {
            conflict_copy: Some("copy".into()),
            ..find_extents(0..2)
        };
        let merged = find_extents(1..3).merge(Some(saved));
        assert_eq!((merged.regions.len(), merged.conflict_copy), (3, None));
    }
}
