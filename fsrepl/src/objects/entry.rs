//! What is known of one object, and what of it the table on disk does not have yet.

use crate::id::ObjectId;
use crate::sys::Handle;
use rustc_hash::{FxHashMap, FxHashSet};
use rustix::fs::{FileType, Stat};

/// What an object is, as far as opening it goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Regular file.
    File,
    Directory,
    /// Symbolic link.
    Symlink,
    /// FIFO, socket, device.
    Special,
}

impl Kind {
    /// From `st_mode`.
    pub fn of(mode: u32) -> Kind {
        match FileType::from_raw_mode(mode) {
            FileType::RegularFile => Kind::File,
            FileType::Directory => Kind::Directory,
            FileType::Symlink => Kind::Symlink,
            _ => Kind::Special,
        }
    }
}

/// One object.
#[derive(Clone, Debug)]
pub struct Entry {
    /// Its local handle.
    pub handle: Handle,
    /// Its local inode number.
    pub inode: u64,
    /// A directory that held it when it was learnt: a hint.
    pub parent: ObjectId,
    /// What it is.
    pub kind: Kind,
    /// Excluded from replication (and everything below it).
    pub local: bool,
    /// It has lost its last name, and its inode number may soon be another's.
    pub(super) nameless: bool,
    /// Its handle is that of what was found under its inode number in this run; otherwise the disk said so, and
    /// a crash may have lost that it is gone.
    pub(super) verified: bool,
    /// The sync session in which the secondary learnt the names of this directory; 0 never.
    pub names_epoch: u32,
    /// The sync session in which the secondary got this object's content and attributes; 0 never.
    pub content_epoch: u32,
    /// Changes whenever its descriptor is closed because it must be opened anew.
    pub closed: u32,
    /// How often the kernel was given this object and has not yet said that it forgot it.
    pub lookups: u64,
    /// The kernel has read or written this file since it last forgot it, and may cache its pages.
    pub(super) has_cached_pages: bool,
    /// The application flushed it while it was not replicated, so the secondary must flush it too
    /// when it receives it.
    pub flushed_locally: bool,
}

impl Entry {
    /// An entry not known to any secondary yet.
    pub fn new(handle: Handle, stat: &Stat, parent: ObjectId) -> Entry {
        Entry {
            verified: true,
            ..Entry::stored(handle, stat.st_ino, Kind::of(stat.st_mode), parent)
        }
    }

    /// What the table on disk keeps.
    pub(super) fn stored(handle: Handle, inode: u64, kind: Kind, parent: ObjectId) -> Entry {
        Entry {
            handle,
            inode,
            parent,
            kind,
            local: false,
            nameless: false,
            verified: false,
            names_epoch: 0,
            content_epoch: 0,
            closed: 0,
            lookups: 0,
            has_cached_pages: false,
            flushed_locally: false,
        }
    }

    /// Whether the table on disk holds it.
    pub(super) fn lasts(&self) -> bool {
        !self.local && !self.nameless
    }
}

// What the table in memory and the one on disk disagree about.

/// What happened to an object since it was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EntryChange {
    /// It is new: the table on disk has never had it.
    New,
    /// It must be written; what is in memory counts.
    Put,
    /// It is gone, or not to be kept.
    Gone,
}

/// Changes that wait, and those that are being written: both are in front of what is on disk.
#[derive(Default)]
pub(super) struct Changes {
    pending: FxHashMap<u64, EntryChange>,
    writing: FxHashMap<u64, EntryChange>,
}

impl Changes {
    pub(super) fn note(&mut self, id: ObjectId, change: EntryChange) {
        let before = self.pending.get(&id.0).copied();
        let written = self.writing.contains_key(&id.0);
        let next = match (before, change) {
            // It came and went: the disk need not know.
            (Some(EntryChange::New), EntryChange::Gone) if !written => {
                self.pending.remove(&id.0);
                return;
            }
            (Some(EntryChange::New), EntryChange::Put) => EntryChange::New,
            (Some(EntryChange::Gone | EntryChange::Put), EntryChange::New) => EntryChange::Put,
            (None, EntryChange::New) if written => EntryChange::Put,
            (_, change) => change,
        };
        self.pending.insert(id.0, next);
    }

    /// Whether the object is gone, whatever the disk says.
    pub(super) fn gone(&self, id: ObjectId) -> bool {
        self.pending.get(&id.0).or_else(|| self.writing.get(&id.0)) == Some(&EntryChange::Gone)
    }

    /// All that are gone, whatever the disk says.
    pub(super) fn all_gone(&self) -> FxHashSet<u64> {
        let both = self.pending.keys().chain(self.writing.keys());
        both.copied()
            .filter(|id| self.gone(ObjectId(*id)))
            .collect()
    }

    /// Whether memory has something that the disk has not.
    pub(super) fn touches(&self, id: ObjectId) -> bool {
        self.pending.contains_key(&id.0) || self.writing.contains_key(&id.0)
    }

    pub(super) fn waiting(&self) -> usize {
        self.pending.len()
    }

    /// New objects less those that are gone.
    pub(super) fn growth(&self) -> i64 {
        let count = |change: &EntryChange| match change {
            EntryChange::New => 1,
            EntryChange::Put => 0,
            EntryChange::Gone => -1,
        };
        self.pending
            .values()
            .chain(self.writing.values())
            .map(count)
            .sum()
    }

    /// Everything that waits is being written from here on; in the order of ids.
    pub(super) fn begin(&mut self) -> Vec<(ObjectId, EntryChange)> {
        self.writing = std::mem::take(&mut self.pending);
        let mut all: Vec<_> = self
            .writing
            .iter()
            .map(|(id, change)| (ObjectId(*id), *change))
            .collect();
        all.sort_unstable_by_key(|(id, _)| *id);
        all
    }

    /// It is written.
    pub(super) fn done(&mut self) {
        self.writing = FxHashMap::default();
    }

    /// It is not, or perhaps it is: it waits again, behind what came later.
    pub(super) fn put_back(&mut self) {
        for (id, change) in std::mem::take(&mut self.writing) {
            let change = if change == EntryChange::New {
                EntryChange::Put
            } else {
                change
            };
            self.pending.entry(id).or_insert(change);
        }
    }

    pub(super) fn forget(&mut self, forgotten: impl Fn(ObjectId) -> bool) {
        self.pending.retain(|id, _| !forgotten(ObjectId(*id)));
    }
}

/// What the running session had told of objects that left memory, a bit each: ids are dense.
#[derive(Default)]
pub(super) struct SessionBits {
    epoch: u32,
    /// By id / 64: names, content.
    bits: FxHashMap<u64, (u64, u64)>,
}

impl SessionBits {
    /// Keeps the epochs of an object that leaves memory. Only the newest session's count.
    pub(super) fn keep(&mut self, id: ObjectId, (names, content): (u32, u32)) {
        let newest = names.max(content);
        if newest > self.epoch {
            self.epoch = newest;
            self.bits.clear();
        }
        if newest < self.epoch || newest == 0 {
            return;
        }
        let bit = 1 << (id.0 % 64);
        let place = self.bits.entry(id.0 / 64).or_default();
        place.0 |= if names == newest { bit } else { 0 };
        place.1 |= if content == newest { bit } else { 0 };
    }

    /// Gives them back: (names, content).
    pub(super) fn take(&mut self, id: ObjectId) -> (u32, u32) {
        let bit = 1 << (id.0 % 64);
        let Some(place) = self.bits.get_mut(&(id.0 / 64)) else {
            return (0, 0);
        };
        let epoch = |bits: u64| if bits & bit == 0 { 0 } else { self.epoch };
        let epochs = (epoch(place.0), epoch(place.1));
        place.0 &= !bit;
        place.1 &= !bit;
        epochs
    }
}
