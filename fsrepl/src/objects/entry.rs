//! Entries of the object table, and the changes to them that are not on disk yet.

use crate::id::ObjectId;
use crate::os::sys::Handle;
use rustc_hash::{FxHashMap, FxHashSet};
use rustix::fs::{FileType, Stat};

/// The file type of an object, as far as it affects how the object is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A regular file.
    File,
    Directory,
    /// A symbolic link.
    Symlink,
    /// A FIFO, socket or device node.
    Special,
}

impl Kind {
    /// Returns the kind that `st_mode` encodes.
    pub fn from_mode(mode: u32) -> Kind {
        match FileType::from_raw_mode(mode) {
            FileType::RegularFile => Kind::File,
            FileType::Directory => Kind::Directory,
            FileType::Symlink => Kind::Symlink,
            _ => Kind::Special,
        }
    }
}

/// The object table's entry for one file system object.
#[derive(Clone, Debug)]
pub struct Entry {
    /// The file handle on the backing file system.
    pub handle: Handle,
    /// The inode number on the backing file system.
    pub inode: u64,
    /// The directory in which the object was found. This is only a hint and may be stale.
    pub parent: ObjectId,
    /// The file type.
    pub kind: Kind,
    /// True if the object, and everything below it, is excluded from replication.
    pub local: bool,
    /// True if the object has lost its last name, so its inode number may soon be reused.
    pub(super) unlinked: bool,
    /// True if, since the engine started, the handle was confirmed to belong to the file that now
    /// has this inode number. Otherwise the entry comes from disk, and a crash may have lost the
    /// record of its removal.
    pub(super) verified: bool,
    /// The resync session in which the secondary received the entries of this directory, or 0 if
    /// none.
    pub names_epoch: u32,
    /// The resync session in which the secondary received the content and attributes of this
    /// object, or 0 if none.
    pub content_epoch: u32,
    /// Changes whenever the object's descriptor is closed in order to be reopened, so that a thread
    /// opening it concurrently can detect that its descriptor is stale.
    pub close_count: u32,
    /// The FUSE lookup count: references returned to the kernel and not yet released with FORGET.
    pub lookups: u64,
    /// True if the kernel has read or written this file through the page cache since its last
    /// FORGET.
    pub(super) has_cached_pages: bool,
    /// True if the application flushed this file while it was not replicated, so the secondary must
    /// flush it too when it receives it.
    pub flushed_locally: bool,
}

impl Entry {
    /// Creates a verified entry that has not been sent to any secondary.
    pub fn new(handle: Handle, stat: &Stat, parent: ObjectId) -> Entry {
        Entry {
            verified: true,
            ..Entry::from_stored(handle, stat.st_ino, Kind::from_mode(stat.st_mode), parent)
        }
    }

    /// Creates an entry from the fields that are stored on disk.
    pub(super) fn from_stored(handle: Handle, inode: u64, kind: Kind, parent: ObjectId) -> Entry {
        Entry {
            handle,
            inode,
            parent,
            kind,
            local: false,
            unlinked: false,
            verified: false,
            names_epoch: 0,
            content_epoch: 0,
            close_count: 0,
            lookups: 0,
            has_cached_pages: false,
            flushed_locally: false,
        }
    }

    /// Returns true if the entry belongs in the on-disk table.
    pub(super) fn is_persistent(&self) -> bool {
        !self.local && !self.unlinked
    }
}

// Differences between the in-memory table and the on-disk table.

/// A change to an entry since it was last written to disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EntryChange {
    /// The entry is new and has never been on disk.
    New,
    /// The entry must be written from its current state in memory.
    Put,
    /// The entry was removed, or must no longer be stored.
    Removed,
}

/// Changes that are pending or are being written. Both take precedence over the on-disk table.
#[derive(Default)]
pub(super) struct PendingChanges {
    pending: FxHashMap<u64, EntryChange>,
    writing: FxHashMap<u64, EntryChange>,
}

impl PendingChanges {
    pub(super) fn record_change(&mut self, id: ObjectId, change: EntryChange) {
        let before = self.pending.get(&id.0).copied();
        let being_written = self.writing.contains_key(&id.0);
        let next = match (before, change) {
            // The entry was created and removed between two writes, so it never needs to reach the
            // disk.
            (Some(EntryChange::New), EntryChange::Removed) if !being_written => {
                self.pending.remove(&id.0);
                return;
            }
            (Some(EntryChange::New), EntryChange::Put) => EntryChange::New,
            (Some(EntryChange::Removed | EntryChange::Put), EntryChange::New) => EntryChange::Put,
            (None, EntryChange::New) if being_written => EntryChange::Put,
            (_, change) => change,
        };
        self.pending.insert(id.0, next);
    }

    /// Returns true if the object has been removed, even if it is still on disk.
    pub(super) fn is_removed(&self, id: ObjectId) -> bool {
        self.pending.get(&id.0).or_else(|| self.writing.get(&id.0)) == Some(&EntryChange::Removed)
    }

    /// Returns the IDs of all removed objects that may still be on disk.
    pub(super) fn removed_ids(&self) -> FxHashSet<u64> {
        let ids = self.pending.keys().chain(self.writing.keys());
        ids.copied()
            .filter(|id| self.is_removed(ObjectId(*id)))
            .collect()
    }

    /// Returns true if the object has a change that is not on disk yet.
    pub(super) fn has_change(&self, id: ObjectId) -> bool {
        self.pending.contains_key(&id.0) || self.writing.contains_key(&id.0)
    }

    pub(super) fn pending_count(&self) -> usize {
        self.pending.len()
    }

    /// Returns the number of new objects minus the number of removed ones.
    pub(super) fn net_object_count_change(&self) -> i64 {
        let count = |change: &EntryChange| match change {
            EntryChange::New => 1,
            EntryChange::Put => 0,
            EntryChange::Removed => -1,
        };
        self.pending
            .values()
            .chain(self.writing.values())
            .map(count)
            .sum()
    }

    /// Marks all pending changes as being written to disk, and returns them sorted by ID.
    pub(super) fn begin_write(&mut self) -> Vec<(ObjectId, EntryChange)> {
        self.writing = std::mem::take(&mut self.pending);
        let mut changes: Vec<_> = self
            .writing
            .iter()
            .map(|(id, change)| (ObjectId(*id), *change))
            .collect();
        changes.sort_unstable_by_key(|(id, _)| *id);
        changes
    }

    /// Drops the changes that were being written, now that they are on disk.
    pub(super) fn finish_write(&mut self) {
        self.writing = FxHashMap::default();
    }

    /// Requeues the changes of a failed write, which may or may not have reached the disk. Later
    /// changes to the same object take precedence.
    pub(super) fn requeue_failed_write(&mut self) {
        for (id, change) in std::mem::take(&mut self.writing) {
            let change = if change == EntryChange::New {
                EntryChange::Put
            } else {
                change
            };
            self.pending.entry(id).or_insert(change);
        }
    }

    pub(super) fn discard_pending(&mut self, should_discard: impl Fn(ObjectId) -> bool) {
        self.pending.retain(|id, _| !should_discard(ObjectId(*id)));
    }
}

/// Records which of the entries that were evicted from memory have been resynchronised. Object IDs
/// are dense, so bitmaps are used.
#[derive(Default)]
pub(super) struct EvictedEpochs {
    epoch: u32,
    /// Two bitmaps, keyed by `id / 64`: the objects whose directory entries have been
    /// resynchronised, and those whose content has.
    bits: FxHashMap<u64, (u64, u64)>,
}

impl EvictedEpochs {
    /// Saves the resync session numbers (epochs) of an entry that is being evicted. Only those of
    /// the newest session are retained.
    pub(super) fn save_resync_session_numbers(
        &mut self,
        id: ObjectId,
        (names, content): (u32, u32),
    ) {
        let newest = names.max(content);
        if newest > self.epoch {
            self.epoch = newest;
            self.bits.clear();
        }
        if newest < self.epoch || newest == 0 {
            return;
        }
        let bit = 1 << (id.0 % 64);
        let bitmaps = self.bits.entry(id.0 / 64).or_default();
        bitmaps.0 |= if names == newest { bit } else { 0 };
        bitmaps.1 |= if content == newest { bit } else { 0 };
    }

    /// Removes and returns the saved epochs as (names, content). An epoch is 0 if none was saved.
    pub(super) fn take_resync_session_numbers(&mut self, id: ObjectId) -> (u32, u32) {
        let bit = 1 << (id.0 % 64);
        let Some(bitmaps) = self.bits.get_mut(&(id.0 / 64)) else {
            return (0, 0);
        };
        let epoch = |bits: u64| if bits & bit == 0 { 0 } else { self.epoch };
        let epochs = (epoch(bitmaps.0), epoch(bitmaps.1));
        bitmaps.0 &= !bit;
        bitmaps.1 &= !bit;
        epochs
    }
}
