//! Estimates the work of a resync from the dirty set, without walking the tree.

use crate::activity_log::{Aspect, DirtyBlocks, DirtySet, Level, count_dirty_bytes};
use crate::id::ObjectId;
use crate::limits::ESTIMATE_OBJECTS;
use crate::objects::{Kind, Objects};
use rustc_hash::{FxHashMap, FxHashSet};
use serde::{Deserialize, Serialize};

/// An upper bound on the work of a resync.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Estimate {
    /// Whether change tracking is insufficient, so that all names and content are compared.
    pub everything: bool,
    /// The number of dirty regions.
    pub marks: u64,
    /// The number of directories whose entries are compared.
    pub directories: u64,
    /// The number of files whose content is compared, in part or in full.
    pub files: u64,
    /// The number of objects for which only attributes are sent.
    pub attributes: u64,
    /// The maximum number of content bytes that are compared.
    pub bytes_at_most: u64,
    /// Whether more objects are dirty than were counted ([`ESTIMATE_OBJECTS`]).
    pub more: bool,
    /// The directory's name, if the module has several directories.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub directory_name: Option<String>,
    /// The estimate for each directory, if the module has several.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub by_directory: Vec<Estimate>,
}

#[derive(Default)]
struct DirtyParts {
    entries: bool,
    fully_dirty: bool,
    /// The dirty bytes in regions that cover only part of the file, if there are any.
    extents: Option<u64>,
    attributes: bool,
}

/// Computes the estimate for `dirty`. `narrow` lists the dirty blocks in a region of a file.
pub fn estimate_resync(
    objects: &Objects,
    dirty: &DirtySet,
    narrow: impl Fn(ObjectId, (u64, u64), &mut DirtyBlocks),
) -> Estimate {
    let mut estimate = Estimate {
        marks: dirty.len() as u64,
        ..Estimate::default()
    };
    if dirty.is_everything() {
        estimate.everything = true;
        return estimate;
    }
    let mut touched: FxHashMap<u64, DirtyParts> = FxHashMap::default();
    let mut spans = FxHashSet::default();
    for key in dirty.keys() {
        let (first, last) = key.object_id_range();
        if key.level() > Level::Object {
            spans.insert((first, last, key.aspect()));
            continue;
        }
        if key.level() == Level::Object {
            accumulate_dirty_region(touched.entry(first.0).or_default(), key.aspect());
        }
    }
    for (id, regions) in dirty.ranges_by_file() {
        let bytes = count_dirty_bytes(&regions, u64::MAX, |part, blocks| narrow(id, part, blocks));
        touched.entry(id.0).or_default().extents = Some(bytes);
    }
    let new_ids = (ObjectId(dirty.id_high_water.0 + 1), ObjectId(u64::MAX));
    spans.extend([
        (new_ids.0, new_ids.1, Aspect::Content),
        (new_ids.0, new_ids.1, Aspect::Entries),
    ]);
    for (first, last, aspect) in spans {
        for (id, _) in objects.table.objects_in_range(first, last) {
            accumulate_dirty_region(touched.entry(id.0).or_default(), aspect);
        }
    }
    estimate.more = touched.len() > ESTIMATE_OBJECTS;
    for (id, touched) in touched.into_iter().take(ESTIMATE_OBJECTS) {
        add_object_to_estimate(&mut estimate, objects, ObjectId(id), &touched);
    }
    estimate
}

fn accumulate_dirty_region(touched: &mut DirtyParts, aspect: Aspect) {
    match aspect {
        Aspect::Content => touched.fully_dirty = true,
        Aspect::Entries => touched.entries = true,
        Aspect::Attrs => touched.attributes = true,
    }
}

/// Adds one object to the estimate. A deleted object costs nothing, because its parent directory is
/// counted.
fn add_object_to_estimate(
    estimate: &mut Estimate,
    objects: &Objects,
    id: ObjectId,
    touched: &DirtyParts,
) {
    let Some(kind) = objects.table.with_entry(id, |entry| entry.kind) else {
        return;
    };
    if kind == Kind::Directory {
        estimate.directories += u64::from(touched.entries);
        estimate.attributes += u64::from(!touched.entries && touched.attributes);
    } else if touched.fully_dirty || touched.extents.is_some() {
        let Ok(stat) = objects.stat(id) else { return };
        let size = if kind == Kind::File {
            stat.st_size as u64
        } else {
            0
        };
        estimate.files += 1;
        let bytes = if touched.fully_dirty {
            size
        } else {
            size.min(touched.extents.unwrap_or(0))
        };
        estimate.bytes_at_most = estimate.bytes_at_most.saturating_add(bytes);
    } else if touched.attributes {
        estimate.attributes += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::activity_log::RegionKey;
    use rustix::fs::{AtFlags, Mode, OFlags, statat};

    #[test]
    fn estimate_counts_dirty_and_newly_created_objects() {
        testbed::require_root();
        let temp = tempfile::tempdir().unwrap();
        let root = rustix::fs::open(
            temp.path(),
            OFlags::RDONLY | OFlags::DIRECTORY,
            Mode::empty(),
        )
        .unwrap();
        let objects = Objects::new(root).unwrap();
        let mut ids = Vec::new();
        for (name, size) in [
            (c"part", 10 << 20),
            (c"whole", 5000),
            (c"modes", 1),
            (c"young", 77),
        ] {
            std::fs::File::create(temp.path().join(name.to_str().unwrap()))
                .unwrap()
                .set_len(size)
                .unwrap();
            let stat = statat(objects.root(), name, AtFlags::empty()).unwrap();
            ids.push(
                objects
                    .find_or_assign_id(objects.root(), ObjectId::ROOT, name, &stat)
                    .unwrap(),
            );
        }
        let keys = [
            RegionKey::for_extent(ids[0], 0),
            RegionKey::for_object(Aspect::Content, ids[1]),
            RegionKey::for_object(Aspect::Attrs, ids[2]),
            RegionKey::for_object(Aspect::Entries, ObjectId::ROOT),
            RegionKey::for_object(Aspect::Content, ObjectId(ids[0].0 + 1_000_000)),
        ];
        let narrow =
            |_, (from, _), blocks: &mut DirtyBlocks| blocks.unsent.push((from, from + 4096));
        let found = estimate_resync(&objects, &DirtySet::new(keys, ids[2]), narrow);
        let expected = Estimate {
            marks: 5,
            directories: 1,
            files: 3,
            attributes: 1,
            bytes_at_most: 4096 + 5000 + 77,
            ..Estimate::default()
        };
        assert_eq!(found, expected);
        assert!(estimate_resync(&objects, &DirtySet::everything(), narrow).everything);
    }
}
