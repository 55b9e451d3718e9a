//! The result of a verification: a bounded list of differences, and the regions that a repair must
//! mark dirty.

use crate::activity_log::{Aspect, DirtySet, Level, RegionKey};
use crate::apply::{ReplicatedDir, read_directory};
use crate::id::{IdSet, ObjectId};
use crate::limits::{
    ACTIVITY_LOG_EXTENT, VERIFY_LISTED, VERIFY_LISTED_BYTES, VERIFY_MARKS, VERIFY_RANGES,
    VERIFY_SELECTION_BYTES,
};
use crate::objects::{Kind, credentials};
use crate::op::{Bytes, Selection};
use rustix::fd::{AsFd, AsRawFd};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use strum::Display;

/// The way in which an object differs on the secondary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DifferenceKind {
    /// The name is missing on the secondary.
    Missing,
    /// The name exists only on the secondary.
    Extra,
    /// The name refers to a different object on the secondary.
    Replaced,
    /// Attributes differ.
    Attributes,
    /// Content differs.
    Content,
    /// The primary cannot read the listed ranges or, if there are none, the object's metadata.
    UnreadableOnPrimary,
    /// The same for the secondary.
    UnreadableOnSecondary,
}

impl DifferenceKind {
    pub(super) fn unreadable_on(side: Side) -> DifferenceKind {
        match side {
            Side::Primary => DifferenceKind::UnreadableOnPrimary,
            Side::Secondary => DifferenceKind::UnreadableOnSecondary,
        }
    }

    pub(super) fn is_unreadable(self) -> bool {
        matches!(
            self,
            Self::UnreadableOnPrimary | Self::UnreadableOnSecondary
        )
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Difference {
    /// The path from the root of the replicated directory. Invalid UTF-8 is replaced.
    pub path: String,
    /// The kind of difference.
    pub kind: DifferenceKind,
    /// For `Attributes`, the names of the attributes that differ.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub attributes: Vec<String>,
    /// The offset and length of each differing or unreadable range, at 4 KiB granularity. Only the
    /// first ranges are listed if there are many.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ranges: Vec<(u64, u64)>,
}

impl Difference {
    /// Returns true if this is evidence that the content of the object differs.
    pub(super) fn may_affect_content(&self) -> bool {
        let mut attributes = self.attributes.iter();
        self.kind == DifferenceKind::Content
            || attributes.any(|name| ["type", "size", "mtime"].contains(&name.as_str()))
    }

    /// Creates a difference without attributes or ranges, for a missing, extra or replaced name.
    pub fn new(path: &str, kind: DifferenceKind) -> Difference {
        Difference {
            path: path.to_owned(),
            kind,
            attributes: Vec::new(),
            ranges: Vec::new(),
        }
    }
}

/// One of the two replicas, identified by its current role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Side {
    /// The replica that the application uses.
    Primary,
    /// The replica that receives its changes.
    Secondary,
}

/// The objects and names selected for a conflict copy, limited so that the [`Selection`] always
/// fits into one request to the secondary.
#[derive(Debug, Default)]
struct BoundedSelection {
    selection: Selection,
    /// An upper bound of the encoded size.
    bytes: usize,
}

impl BoundedSelection {
    /// An upper bound of the encoded size of an ID, with the framing of its list entry.
    const ENTRY_BYTES: usize = 13;

    fn add_object(&mut self, id: ObjectId) {
        if !self.selection.objects.contains(&id) && self.reserve_request_bytes(Self::ENTRY_BYTES) {
            self.selection.objects.insert(id);
        }
    }

    fn add_name(&mut self, dir: ObjectId, name: &[u8]) {
        if self.reserve_request_bytes(Self::ENTRY_BYTES + name.len()) {
            self.selection.names.push((dir, Bytes::from(name)));
        }
    }

    /// Reserves `bytes` in the request. Returns false if they do not fit; the whole replica is then
    /// selected instead of individual objects.
    fn reserve_request_bytes(&mut self, bytes: usize) -> bool {
        self.bytes = self.bytes.saturating_add(bytes);
        if self.bytes > VERIFY_SELECTION_BYTES {
            self.selection = Selection {
                everything: true,
                ..Selection::default()
            };
        }
        !self.selection.everything
    }
}

/// All differences found by one verification.
#[derive(Debug, Default)]
pub struct Differences {
    /// The first differences, up to a limit.
    pub listed: Vec<Difference>,
    /// The total number of differences.
    pub count: u64,
    /// The number of those that are objects which a node cannot read.
    pub unreadable: u64,
    /// The objects that have a difference of each kind with ranges.
    with_ranges: BTreeMap<DifferenceKind, IdSet>,
    bytes: usize,
    keys: BTreeSet<RegionKey>,
    has_size_difference: bool,
    objects: BTreeSet<ObjectId>,
    on_primary: BoundedSelection,
    on_secondary: BoundedSelection,
}

impl Differences {
    /// Records a difference of object `id`. For a differing name, `id` is the directory that
    /// contains it. Adjacent content ranges are merged.
    pub fn record(&mut self, id: ObjectId, mut difference: Difference) {
        self.has_size_difference |= difference.attributes.iter().any(|name| name == "size");
        if matches!(
            difference.kind,
            DifferenceKind::Attributes | DifferenceKind::Content
        ) {
            self.select_object_for_conflict_copy(id);
        }
        match difference.kind {
            DifferenceKind::Missing | DifferenceKind::Extra | DifferenceKind::Replaced => {
                self.mark_region_for_repair(RegionKey::for_object(Aspect::Entries, id))
            }
            DifferenceKind::Attributes => {
                self.mark_region_for_repair(RegionKey::for_object(Aspect::Attrs, id))
            }
            DifferenceKind::Content => self.mark_content_for_repair(id, &difference.ranges),
            DifferenceKind::UnreadableOnPrimary | DifferenceKind::UnreadableOnSecondary => {}
        }
        let kind = difference.kind;
        let has_ranges = kind == DifferenceKind::Content || kind.is_unreadable();
        if has_ranges && !self.with_ranges.entry(kind).or_default().insert(id) {
            let mut listed = self.listed.iter_mut();
            if let Some(first) =
                listed.rfind(|listed| listed.kind == kind && listed.path == difference.path)
            {
                for range in difference.ranges {
                    append_range(&mut first.ranges, range);
                }
            }
            return;
        }
        self.unreadable += u64::from(kind.is_unreadable());
        self.count += 1;
        self.objects.insert(id);
        while self.objects.len() > VERIFY_MARKS {
            self.objects.pop_last();
        }
        let ranges = std::mem::take(&mut difference.ranges);
        ranges
            .into_iter()
            .for_each(|range| append_range(&mut difference.ranges, range));
        let attribute_bytes: usize = difference
            .attributes
            .iter()
            .map(|word| word.len() + 4)
            .sum();
        let bytes = difference.path.len()
            + attribute_bytes
            + 24 * VERIFY_RANGES.min(difference.ranges.len())
            + 64;
        if self.listed.len() < VERIFY_LISTED && self.bytes + bytes <= VERIFY_LISTED_BYTES {
            self.bytes += bytes;
            self.listed.push(difference);
        }
    }

    /// Returns the objects that the node on `side` cannot read, or `None` if there are none.
    pub fn list_unreadable(&self, side: Side) -> Option<&IdSet> {
        self.with_ranges.get(&DifferenceKind::unreadable_on(side))
    }

    /// Selects both nodes' versions of an object for the conflict copy that precedes a repair.
    pub fn select_object_for_conflict_copy(&mut self, id: ObjectId) {
        self.on_primary.add_object(id);
        self.on_secondary.add_object(id);
    }

    /// Selects a directory entry for the conflict copy that precedes a repair, on each side that
    /// has it.
    pub fn select_name_for_conflict_copy(
        &mut self,
        dir: ObjectId,
        name: &[u8],
        kind: DifferenceKind,
    ) {
        if kind != DifferenceKind::Extra {
            self.on_primary.add_name(dir, name);
        }
        if kind != DifferenceKind::Missing {
            self.on_secondary.add_name(dir, name);
        }
    }

    /// Returns everything that `side` would lose if it were overwritten from the other side.
    pub fn conflict_copy_selection(&self, side: Side) -> &Selection {
        match side {
            Side::Primary => &self.on_primary.selection,
            Side::Secondary => &self.on_secondary.selection,
        }
    }

    /// Marks the content, directory entries and attributes of an object for repair. Used when one
    /// of the object's names is missing on the secondary, so that the object is sent again.
    pub fn mark_for_resend(&mut self, id: ObjectId) {
        self.mark_region_for_repair(RegionKey::for_object(Aspect::Content, id));
        self.mark_region_for_repair(RegionKey::for_object(Aspect::Attrs, id));
        self.mark_region_for_repair(RegionKey::for_object(Aspect::Entries, id));
    }

    fn mark_content_for_repair(&mut self, id: ObjectId, ranges: &[(u64, u64)]) {
        for (from, length) in ranges {
            let last = (from + length.saturating_sub(1)) / ACTIVITY_LOG_EXTENT;
            (from / ACTIVITY_LOG_EXTENT..=last)
                .for_each(|extent| self.mark_region_for_repair(RegionKey::for_extent(id, extent)));
        }
    }

    fn mark_region_for_repair(&mut self, key: RegionKey) {
        if self.keys.len() < VERIFY_MARKS {
            self.keys.insert(key);
        }
    }

    /// Returns the regions that a repair must mark dirty. If there were too many differences to
    /// track, the regions cover the whole replica.
    pub fn repair_regions(&self) -> Vec<RegionKey> {
        if self.keys.len() < VERIFY_MARKS {
            return self.keys.iter().copied().collect();
        }
        Aspect::ALL
            .into_iter()
            .map(RegionKey::for_all_objects)
            .collect()
    }

    /// Returns the number of regions that differ. It never decreases.
    pub(super) fn count_regions(&self) -> usize {
        self.keys.len()
    }

    /// Returns the regions that a resync must not overwrite without a conflict copy. Differing
    /// attributes may include the size, so they stand for the whole content too.
    pub fn regions_to_preserve(&self) -> DirtySet {
        let mut keys = self.repair_regions();
        let attributes = self.keys.iter().filter(|key| key.aspect() == Aspect::Attrs);
        keys.extend(
            attributes.map(|key| RegionKey::for_object(Aspect::Content, key.object_id_range().0)),
        );
        DirtySet::new(keys, ObjectId::ROOT)
    }

    /// Returns the byte ranges that a repair overwrites in any file, sorted and disjoint, or `None`
    /// if it may overwrite or remove whole files.
    pub fn find_repair_ranges(&self) -> Option<Vec<(u64, u64)>> {
        let mut keys = self.repair_regions();
        keys.retain(|key| key.aspect() != Aspect::Attrs);
        let ranges = keys.iter().map(|key| {
            let (offset, length) = key.byte_range();
            (key.level() == Level::Extent).then_some((offset, offset + length))
        });
        let ranges = ranges.collect::<Option<BTreeSet<_>>>()?;
        (!self.has_size_difference).then(|| ranges.into_iter().collect())
    }

    /// Returns the objects to compare again after a repair. Only the first ones are returned if
    /// there are many.
    pub fn objects_to_recheck(&self) -> Vec<ObjectId> {
        self.objects.iter().copied().collect()
    }
}

fn append_range(ranges: &mut Vec<(u64, u64)>, (from, length): (u64, u64)) {
    match ranges.last_mut() {
        Some((begin, before)) if *begin + *before == from => *before += length,
        _ => {
            if ranges.len() < VERIFY_RANGES {
                ranges.push((from, length));
            }
        }
    }
}

// Paths of objects, for messages to the operator.

/// Returns the object's path from the root of the replicated directory, or its ID if the path
/// cannot be determined.
pub fn resolve_object_path(replicated_dir: &ReplicatedDir, id: ObjectId) -> String {
    credentials::switch_to_root();
    let objects = &replicated_dir.objects;
    let found = objects
        .table
        .with_entry(id, |entry| (entry.kind, entry.parent, entry.inode));
    let path = found.and_then(|(kind, parent, inode)| match kind {
        Kind::Directory => resolve_directory_path(replicated_dir, id),
        _ => {
            let dir = objects
                .open_for_reading(parent)
                .ok()
                .filter(|dir| dir.kind == Kind::Directory)?;
            let name = read_directory(&dir)
                .ok()?
                .into_iter()
                .find(|entry| entry.inode == inode)?
                .name;
            Some(join_path(
                &resolve_directory_path(replicated_dir, parent)?,
                &name.to_string_lossy(),
            ))
        }
    });
    path.unwrap_or_else(|| format!("object {id}"))
}

/// Returns the path of `name` in `dir`.
pub fn resolve_entry_path(replicated_dir: &ReplicatedDir, dir: ObjectId, name: &[u8]) -> String {
    let dir_path =
        resolve_directory_path(replicated_dir, dir).unwrap_or_else(|| format!("directory {dir}"));
    join_path(&dir_path, &String::from_utf8_lossy(name))
}

fn join_path(dir: &str, name: &str) -> String {
    if dir == "/" {
        format!("/{name}")
    } else {
        format!("{dir}/{name}")
    }
}

/// Returns the path of a directory as the kernel reports it on the private mount, whose root is the
/// replicated directory.
fn resolve_directory_path(replicated_dir: &ReplicatedDir, id: ObjectId) -> Option<String> {
    if id == ObjectId::ROOT {
        return Some("/".into());
    }
    let dir = replicated_dir.objects.open_for_reading(id).ok()?;
    let link = |fd: i32| std::fs::read_link(format!("/proc/self/fd/{fd}")).ok();
    let (path, root) = (
        link(dir.as_fd().as_raw_fd())?,
        link(replicated_dir.objects.root().as_raw_fd())?,
    );
    let within = path.strip_prefix(&root).unwrap_or(&path);
    Some(format!(
        "/{}",
        within.to_string_lossy().trim_start_matches('/')
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_content_difference(path: &str, ranges: &[(u64, u64)]) -> Difference {
        Difference {
            path: path.into(),
            kind: DifferenceKind::Content,
            attributes: Vec::new(),
            ranges: ranges.to_vec(),
        }
    }

    #[test]
    fn differing_ranges_merge_and_each_extent_is_marked_dirty_once() {
        let mut found = Differences::default();
        found.record(
            ObjectId(20),
            build_content_difference("/a", &[(0, 4096), (4096, 4096)]),
        );
        found.record(
            ObjectId(20),
            build_content_difference("/a", &[(8192, 4096), (9 << 20, 4096)]),
        );
        found.record(
            ObjectId(21),
            Difference {
                kind: DifferenceKind::Extra,
                ..build_content_difference("/x", &[])
            },
        );
        assert_eq!(found.count, 2);
        assert_eq!(found.listed[0].ranges, [(0, 12288), (9 << 20, 4096)]);
        let marks = [
            RegionKey::for_extent(ObjectId(20), 0),
            RegionKey::for_extent(ObjectId(20), 2),
            RegionKey::for_object(Aspect::Entries, ObjectId(21)),
        ];
        assert_eq!(
            found.repair_regions().into_iter().collect::<BTreeSet<_>>(),
            BTreeSet::from(marks)
        );
    }

    #[test]
    fn oversized_conflict_copy_selection_falls_back_to_whole_replica() {
        let mut found = Differences::default();
        let (dir, name) = (ObjectId(1 << 40), [b'n'; 255]);
        for _ in 0..VERIFY_SELECTION_BYTES / (name.len() + BoundedSelection::ENTRY_BYTES) {
            found.select_name_for_conflict_copy(dir, &name, DifferenceKind::Extra);
        }
        let full = found.conflict_copy_selection(Side::Secondary);
        assert!(!full.everything);
        assert!(crate::op::encode(full).len() <= VERIFY_SELECTION_BYTES + 16);
        found.select_name_for_conflict_copy(dir, &name, DifferenceKind::Extra);
        assert!(found.conflict_copy_selection(Side::Secondary).everything);
        assert!(found.conflict_copy_selection(Side::Primary).is_empty());
    }

    #[test]
    fn too_many_differences_mark_whole_replica_for_repair() {
        let mut found = Differences::default();
        (0..VERIFY_MARKS as u64 + 5).for_each(|id| {
            found.record(
                ObjectId(100 + id),
                Difference {
                    kind: DifferenceKind::Extra,
                    ..build_content_difference("/x", &[])
                },
            )
        });
        assert_eq!(found.count, VERIFY_MARKS as u64 + 5);
        assert_eq!(found.listed.len(), VERIFY_LISTED);
        assert_eq!(
            found.repair_regions(),
            Aspect::ALL.map(RegionKey::for_all_objects)
        );
    }
}
