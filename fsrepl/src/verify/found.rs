//! What was found: a bounded list, and what a repair has to mark.

use crate::activity_log::{Aspect, MarkKey};
use crate::apply::{Volume, read_directory};
use crate::id::ObjectId;
use crate::limits::{
    JOURNAL_EXTENT, VERIFY_LISTED, VERIFY_LISTED_BYTES, VERIFY_MARKS, VERIFY_RANGES,
    VERIFY_SELECTION_BYTES,
};
use crate::objects::{Kind, credentials};
use crate::op::{Bytes, Selection};
use rustix::fd::{AsFd, AsRawFd};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// How an object differs on the secondary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum How {
    /// The name is not there.
    Missing,
    /// A name is there that is not here.
    Extra,
    /// Something else has the name.
    Replaced,
    /// Attributes differ.
    Attributes,
    /// Content differs.
    Content,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Difference {
    /// From the top of the directory; bytes that are no text are replaced.
    pub path: String,
    /// What is wrong.
    pub kind: How,
    /// Attributes: which ones.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub what: Vec<String>,
    /// Content: offset and length of what differs, in parts of 4 KiB; of many ranges the first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ranges: Vec<(u64, u64)>,
}

impl Difference {
    /// Of a name.
    pub fn new(path: &str, kind: How) -> Difference {
        Difference {
            path: path.to_owned(),
            kind,
            what: Vec::new(),
            ranges: Vec::new(),
        }
    }
}

/// One of the two replicas, identified by its current role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Side {
    /// The replica that the application uses.
    Primary,
    /// The replica that receives its changes.
    Secondary,
}

impl std::fmt::Display for Side {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Side::Primary => "primary",
            Side::Secondary => "secondary",
        })
    }
}

/// A [`Selection`] that always fits into one request.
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
        if !self.selection.objects.contains(&id) && self.reserve(Self::ENTRY_BYTES) {
            self.selection.objects.insert(id);
        }
    }

    fn add_name(&mut self, dir: ObjectId, name: &[u8]) {
        if self.reserve(Self::ENTRY_BYTES + name.len()) {
            self.selection.names.push((dir, Bytes::from(name)));
        }
    }

    /// Returns false if the lists are full. The whole replica is selected from then on.
    fn reserve(&mut self, bytes: usize) -> bool {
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

/// Everything found.
#[derive(Debug, Default)]
pub struct Differences {
    /// The first ones.
    pub listed: Vec<Difference>,
    /// All.
    pub count: u64,
    bytes: usize,
    keys: BTreeSet<MarkKey>,
    objects: BTreeSet<ObjectId>,
    on_primary: BoundedSelection,
    on_secondary: BoundedSelection,
}

impl Differences {
    /// Enters a difference of object `id` (for names: of the directory). Adjacent ranges become one.
    pub fn enter(&mut self, id: ObjectId, mut difference: Difference) {
        if matches!(difference.kind, How::Attributes | How::Content) {
            self.select_object(id);
        }
        let goes_on =
            |last: &&mut Difference| last.kind == How::Content && last.path == difference.path;
        if difference.kind == How::Content
            && let Some(last) = self.listed.last_mut().filter(goes_on)
        {
            difference
                .ranges
                .iter()
                .for_each(|range| join(&mut last.ranges, *range));
            return self.mark_content(id, &difference.ranges);
        }
        match difference.kind {
            How::Missing | How::Extra | How::Replaced => {
                self.mark(MarkKey::object(Aspect::Entries, id))
            }
            How::Attributes => self.mark(MarkKey::object(Aspect::Attrs, id)),
            How::Content => self.mark_content(id, &difference.ranges.clone()),
        }
        self.count += 1;
        self.objects.insert(id);
        while self.objects.len() > VERIFY_MARKS {
            self.objects.pop_last();
        }
        let ranges = std::mem::take(&mut difference.ranges);
        ranges
            .into_iter()
            .for_each(|range| join(&mut difference.ranges, range));
        let words: usize = difference.what.iter().map(|word| word.len() + 4).sum();
        let bytes =
            difference.path.len() + words + 24 * VERIFY_RANGES.min(difference.ranges.len()) + 64;
        if self.listed.len() < VERIFY_LISTED && self.bytes + bytes <= VERIFY_LISTED_BYTES {
            self.bytes += bytes;
            self.listed.push(difference);
        }
    }

    /// Selects both versions of an object for preservation.
    pub fn select_object(&mut self, id: ObjectId) {
        self.on_primary.add_object(id);
        self.on_secondary.add_object(id);
    }

    /// Selects a directory entry for preservation, on each side that has it.
    pub fn select_name(&mut self, dir: ObjectId, name: &[u8], kind: How) {
        if kind != How::Extra {
            self.on_primary.add_name(dir, name);
        }
        if kind != How::Missing {
            self.on_secondary.add_name(dir, name);
        }
    }

    /// Returns everything that `side` would lose if it were overwritten from the other side.
    pub fn selection(&self, side: Side) -> &Selection {
        match side {
            Side::Primary => &self.on_primary.selection,
            Side::Secondary => &self.on_secondary.selection,
        }
    }

    /// Also to be sent anew: what a name is that is missing.
    pub fn suspect(&mut self, id: ObjectId) {
        self.mark(MarkKey::object(Aspect::Content, id));
        self.mark(MarkKey::object(Aspect::Attrs, id));
        self.mark(MarkKey::object(Aspect::Entries, id));
    }

    fn mark_content(&mut self, id: ObjectId, ranges: &[(u64, u64)]) {
        for (from, length) in ranges {
            let last = (from + length.saturating_sub(1)) / JOURNAL_EXTENT;
            (from / JOURNAL_EXTENT..=last)
                .for_each(|extent| self.mark(MarkKey::extent(id, extent)));
        }
    }

    fn mark(&mut self, key: MarkKey) {
        if self.keys.len() < VERIFY_MARKS {
            self.keys.insert(key);
        }
    }

    /// What a repair marks.
    pub fn marks(&self) -> Vec<MarkKey> {
        if self.keys.len() < VERIFY_MARKS {
            return self.keys.iter().copied().collect();
        }
        Aspect::ALL.into_iter().map(MarkKey::all).collect()
    }

    /// The objects that differ, to look at again after a repair: the first of them.
    pub fn objects(&self) -> Vec<ObjectId> {
        self.objects.iter().copied().collect()
    }
}

fn join(ranges: &mut Vec<(u64, u64)>, (from, length): (u64, u64)) {
    match ranges.last_mut() {
        Some((begin, before)) if *begin + *before == from => *before += length,
        _ => {
            if ranges.len() < VERIFY_RANGES {
                ranges.push((from, length));
            }
        }
    }
}

// Where an object is, in words for an operator.

/// Path from the top of the directory; the id where nobody knows it.
pub fn of(volume: &Volume, id: ObjectId) -> String {
    credentials::as_root();
    let objects = &volume.objects;
    let found = objects
        .table
        .look(id, |entry| (entry.kind, entry.parent, entry.inode));
    let path = found.and_then(|(kind, parent, inode)| match kind {
        Kind::Directory => directory(volume, id),
        _ => {
            let dir = objects
                .for_reading(parent)
                .ok()
                .filter(|dir| dir.kind == Kind::Directory)?;
            let name = read_directory(&dir)
                .ok()?
                .into_iter()
                .find(|entry| entry.inode == inode)?
                .name;
            Some(below(&directory(volume, parent)?, &name.to_string_lossy()))
        }
    });
    path.unwrap_or_else(|| format!("object {id}"))
}

/// Path of a name in a directory.
pub fn name_in(volume: &Volume, dir: ObjectId, name: &[u8]) -> String {
    let above = directory(volume, dir).unwrap_or_else(|| format!("directory {dir}"));
    below(&above, &String::from_utf8_lossy(name))
}

fn below(dir: &str, name: &str) -> String {
    if dir == "/" {
        format!("/{name}")
    } else {
        format!("{dir}/{name}")
    }
}

/// As the kernel sees it on the private mount, whose root is the replicated directory.
fn directory(volume: &Volume, id: ObjectId) -> Option<String> {
    if id == ObjectId::ROOT {
        return Some("/".into());
    }
    let live = volume.objects.for_reading(id).ok()?;
    let link = |fd: i32| std::fs::read_link(format!("/proc/self/fd/{fd}")).ok();
    let (path, root) = (
        link(live.as_fd().as_raw_fd())?,
        link(volume.objects.root().as_raw_fd())?,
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

    fn content(path: &str, ranges: &[(u64, u64)]) -> Difference {
        Difference {
            path: path.into(),
            kind: How::Content,
            what: Vec::new(),
            ranges: ranges.to_vec(),
        }
    }

    #[test]
    fn ranges_join_and_each_extent_is_marked_once() {
        let mut found = Differences::default();
        found.enter(ObjectId(20), content("/a", &[(0, 4096), (4096, 4096)]));
        found.enter(
            ObjectId(20),
            content("/a", &[(8192, 4096), (9 << 20, 4096)]),
        );
        found.enter(
            ObjectId(21),
            Difference {
                kind: How::Extra,
                ..content("/x", &[])
            },
        );
        assert_eq!(found.count, 2);
        assert_eq!(found.listed[0].ranges, [(0, 12288), (9 << 20, 4096)]);
        let marks = [
            MarkKey::extent(ObjectId(20), 0),
            MarkKey::extent(ObjectId(20), 2),
            MarkKey::object(Aspect::Entries, ObjectId(21)),
        ];
        assert_eq!(
            found.marks().into_iter().collect::<BTreeSet<_>>(),
            BTreeSet::from(marks)
        );
    }

    #[test]
    fn a_selection_that_outgrows_one_request_selects_everything() {
        let mut found = Differences::default();
        let (dir, name) = (ObjectId(1 << 40), [b'n'; 255]);
        for _ in 0..VERIFY_SELECTION_BYTES / (name.len() + BoundedSelection::ENTRY_BYTES) {
            found.select_name(dir, &name, How::Extra);
        }
        let full = found.selection(Side::Secondary);
        assert!(!full.everything);
        assert!(crate::op::encode(full).len() <= VERIFY_SELECTION_BYTES + 16);
        found.select_name(dir, &name, How::Extra);
        assert!(found.selection(Side::Secondary).everything);
        assert!(found.selection(Side::Primary).is_empty());
    }

    #[test]
    fn more_than_can_be_marked_is_everything() {
        let mut found = Differences::default();
        (0..VERIFY_MARKS as u64 + 5).for_each(|id| {
            found.enter(
                ObjectId(100 + id),
                Difference {
                    kind: How::Extra,
                    ..content("/x", &[])
                },
            )
        });
        assert_eq!(found.count, VERIFY_MARKS as u64 + 5);
        assert_eq!(found.listed.len(), VERIFY_LISTED);
        assert_eq!(found.marks(), Aspect::ALL.map(MarkKey::all));
    }
}
