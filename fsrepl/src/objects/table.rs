//! The object table, which maps object IDs to local file handles and back.
//!
//! Entries that are in use are cached in memory, at about 100 bytes each. If the table has an
//! on-disk store, the others are loaded from it on demand.
//!
//! Invariant: every difference between memory and disk is recorded in [`PendingChanges`], which
//! takes precedence over the disk, and the entry stays in memory until it is written. The lock
//! order is `inodes`, `changes`, `entries`.

mod disk;

use super::entry::{EntryChange, EvictedEpochs, PendingChanges};
use super::store::{Meta, Store};
use super::{Entry, Kind};
use crate::id::ObjectId;
use crate::limits::{MAX_OBJECT_ID, OBJECTS_IN_MEMORY, OBJECTS_RANGE};
use crate::os::sys::{Handle, Sys};
use parking_lot::{Mutex, RwLock};
use rustc_hash::FxHashMap;
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicI64, AtomicU32, AtomicU64, AtomicUsize};
use uuid::Uuid;

const SHARDS: usize = 64;

type Shard = RwLock<FxHashMap<u64, Entry>>;

/// The object table. Inode numbers are unique among the objects that have a name. An orphan no
/// longer owns its inode number.
pub struct Table {
    entries: Box<[Shard]>,
    inodes: Box<[Mutex<FxHashMap<u64, u64>>]>,
    /// A change counter for each shard. A read from disk that overlaps a change is discarded.
    versions: Box<[AtomicU64]>,
    changes: Mutex<PendingChanges>,
    /// The number of pending changes.
    pending_count: AtomicUsize,
    evicted_epochs: Mutex<EvictedEpochs>,
    store: Option<Store>,
    /// Serialises writes to the store.
    write_lock: Mutex<()>,
    next: AtomicU64,
    floor: AtomicU64,
    incarnation: Mutex<Uuid>,
    device: u64,
    has_local: AtomicU32,
    /// The number of entries in memory. Eviction is attempted when it exceeds `evict_threshold`.
    count: AtomicUsize,
    evict_threshold: AtomicUsize,
    /// The number of eviction passes over a shard.
    evictions: AtomicU64,
    /// Counts how often any object's cached file descriptor was invalidated. The new count is
    /// stored in that object's entry, so that a thread that is opening the object concurrently sees
    /// a change and does not cache its outdated descriptor.
    close_count: AtomicU32,
    /// The number of objects on disk.
    stored_count: AtomicI64,
    read_failures: AtomicU64,
}

impl Table {
    /// Creates a table without an on-disk store.
    pub(super) fn new(device: u64) -> Table {
        Table::from_parts(device, None, Meta::default())
    }

    /// Creates a table that is backed by `store` and contains its objects.
    pub(super) fn with_store(device: u64, store: Store, meta: Meta) -> io::Result<Table> {
        let stored_count = store.len()? as i64;
        let table = Table::from_parts(device, Some(store), meta);
        table.stored_count.store(stored_count, Relaxed);
        table.reserve_ids_below(ObjectId(meta.floor.0 + 1));
        Ok(table)
    }

    fn from_parts(device: u64, store: Option<Store>, meta: Meta) -> Table {
        Table {
            entries: (0..SHARDS).map(|_| RwLock::default()).collect(),
            inodes: (0..SHARDS).map(|_| Mutex::default()).collect(),
            versions: (0..SHARDS).map(|_| AtomicU64::new(0)).collect(),
            changes: Mutex::default(),
            pending_count: AtomicUsize::new(0),
            evicted_epochs: Mutex::default(),
            store,
            write_lock: Mutex::default(),
            next: AtomicU64::new(meta.next.0),
            floor: AtomicU64::new(meta.floor.0),
            incarnation: Mutex::new(meta.incarnation),
            device,
            has_local: AtomicU32::new(0),
            count: AtomicUsize::new(0),
            evict_threshold: AtomicUsize::new(OBJECTS_IN_MEMORY),
            evictions: AtomicU64::new(0),
            close_count: AtomicU32::new(0),
            stored_count: AtomicI64::new(0),
            read_failures: AtomicU64::new(0),
        }
    }

    fn entry_shard(&self, id: ObjectId) -> &Shard {
        &self.entries[id.0 as usize % SHARDS]
    }

    fn inode_shard(&self, inode: u64) -> &Mutex<FxHashMap<u64, u64>> {
        &self.inodes[inode as usize % SHARDS]
    }

    fn shard_change_counter(&self, id: ObjectId) -> &AtomicU64 {
        &self.versions[id.0 as usize % SHARDS]
    }

    /// Returns the device number of the backing file system.
    pub fn device(&self) -> u64 {
        self.device
    }

    /// Returns the next ID to be assigned. No object has this or a higher ID, and every object with
    /// a lower ID is in the table.
    pub fn next_id(&self) -> ObjectId {
        let _insert_guard = self.changes.lock();
        ObjectId(self.next.load(Relaxed))
    }

    /// Ensures that no ID below `floor` is assigned, because an earlier run of this replica may
    /// have used them.
    pub fn reserve_ids_below(&self, floor: ObjectId) {
        self.next.fetch_max(floor.0, Relaxed);
    }

    /// Returns the ID high-water mark as of the last [`Table::commit`]. Objects up to this ID are
    /// in the tables and on the disks of both nodes.
    ///
    /// It is 0 for a damaged table, which makes every object dirty.
    pub fn id_high_water(&self) -> ObjectId {
        if self.is_damaged() {
            return ObjectId(0);
        }
        ObjectId(self.floor.load(SeqCst))
    }

    /// Returns the incarnation (run) of the primary that this table was last replicated from, or
    /// nil if none.
    pub fn primary_run_id(&self) -> Uuid {
        *self.incarnation.lock()
    }

    /// Records the incarnation (the ID of the current run) of the primary. This becomes durable
    /// with the next [`Table::commit`].
    pub fn set_primary_run_id(&self, incarnation: Uuid) {
        *self.incarnation.lock() = incarnation;
    }

    /// Runs `access` on the in-memory shard that holds `id`. If `access` returns `None`, loads the
    /// entry from disk and retries.
    fn with_loaded_shard<T>(
        &self,
        id: ObjectId,
        mut access: impl FnMut(&Shard) -> Option<T>,
    ) -> Option<T> {
        loop {
            if let Some(outcome) = access(self.entry_shard(id)) {
                return Some(outcome);
            }
            if !self.load_from_disk(id) {
                return None;
            }
            self.index_by_inode(id);
            self.enforce_memory_limit();
        }
    }

    /// Makes the inode number of `id` resolve to it, if it is in memory and has a name. Otherwise
    /// an object that is in use would get a second ID when the table on disk is damaged.
    fn index_by_inode(&self, id: ObjectId) {
        let find_inode = || {
            let shard = self.entry_shard(id).read();
            let entry = shard.get(&id.0).filter(|entry| !entry.unlinked)?;
            Some(entry.inode)
        };
        if let Some(inode) = find_inode() {
            let mut inodes = self.inode_shard(inode).lock();
            if find_inode() == Some(inode) {
                inodes.entry(inode).or_insert(id.0);
            }
        }
    }

    /// Returns a copy of the entry of `id`, or `None` if the object is unknown.
    pub fn get(&self, id: ObjectId) -> Option<Entry> {
        self.with_loaded_shard(id, |shard| shard.read().get(&id.0).cloned())
    }

    /// Calls `inspect` on the entry of `id` without copying it. Returns `None` if the object is
    /// unknown.
    pub fn with_entry<T>(&self, id: ObjectId, inspect: impl FnOnce(&Entry) -> T) -> Option<T> {
        let mut inspect = Some(inspect);
        self.with_loaded_shard(id, |shard| {
            let shard = shard.read();
            let entry = shard.get(&id.0)?;
            inspect.take().map(|inspect| inspect(entry))
        })
    }

    /// Modifies the entry of `id`, if it exists, and queues a write if its stored form has changed.
    pub fn update(&self, id: ObjectId, update: impl FnOnce(&mut Entry)) {
        let mut update = Some(update);
        let touched = self.with_loaded_shard(id, |shard| {
            let mut shard = shard.write();
            let entry = shard.get_mut(&id.0)?;
            let before = (entry.parent, entry.is_persistent());
            update.take()?(entry);
            Some((
                before != (entry.parent, entry.is_persistent()),
                entry.is_persistent(),
            ))
        });
        match touched {
            Some((true, true)) => self.record_change(id, EntryChange::Put),
            Some((true, false)) => self.record_change(id, EntryChange::Removed),
            _ => {}
        }
    }

    fn record_change(&self, id: ObjectId, change: EntryChange) {
        self.record_change_locked(&mut self.changes.lock(), id, change);
    }

    fn record_change_locked(
        &self,
        changes: &mut PendingChanges,
        id: ObjectId,
        change: EntryChange,
    ) {
        self.shard_change_counter(id).fetch_add(1, SeqCst);
        if self.store.is_some() && id != ObjectId::ROOT {
            changes.record_change(id, change);
            self.pending_count.store(changes.pending_count(), Relaxed);
        }
    }

    /// Returns true if the table on disk is corrupt or unreadable. Only the objects in memory are
    /// known then, and the others get new IDs.
    pub fn is_damaged(&self) -> bool {
        self.store.as_ref().is_some_and(Store::is_damaged)
    }

    /// Returns the number of failed reads from disk. After a failure, an existing object may have
    /// been treated as missing.
    pub fn read_failure_count(&self) -> u64 {
        self.read_failures.load(SeqCst)
    }

    /// Reads from the store. After an error, waits for the writer to reopen the database and
    /// retries once. If that fails too, gives up the store and returns the default value.
    fn read_store_or_default<T: Default>(&self, read: impl Fn(&Store) -> io::Result<T>) -> T {
        let Some(store) = &self.store else {
            return T::default();
        };
        if store.is_damaged() {
            self.read_failures.fetch_add(1, SeqCst);
            return T::default();
        }
        read(store).unwrap_or_else(|_| {
            let _write_guard = self.write_lock.lock();
            read(store).unwrap_or_else(|err| {
                store.mark_damaged(&err);
                self.read_failures.fetch_add(1, SeqCst);
                T::default()
            })
        })
    }

    /// Loads an entry from disk into memory. Returns false if the object is unknown.
    fn load_from_disk(&self, id: ObjectId) -> bool {
        if self.store.is_none() {
            return false;
        }
        loop {
            let version = self.shard_change_counter(id).load(SeqCst);
            if self.changes.lock().is_removed(id) {
                return self.entry_shard(id).read().contains_key(&id.0);
            }
            let found = self.read_store_or_default(|store| store.get(id));
            let _changes_guard = self.changes.lock();
            if self.shard_change_counter(id).load(SeqCst) != version {
                continue;
            }
            let mut shard = self.entry_shard(id).write();
            if let Some(mut entry) = found
                && !shard.contains_key(&id.0)
            {
                entry.close_count = self.close_count.load(Relaxed);
                (entry.names_epoch, entry.content_epoch) =
                    self.evicted_epochs.lock().take_resync_session_numbers(id);
                shard.insert(id.0, entry);
                self.count.fetch_add(1, Relaxed);
            }
            return shard.contains_key(&id.0);
        }
    }

    /// Returns the ID of the named object with this inode number. An entry loaded from disk may be
    /// stale, because the number may have been reused. See [`super::Objects::find_or_assign_id`].
    pub fn find_by_inode(&self, inode: u64) -> Option<ObjectId> {
        let mut inodes = self.inode_shard(inode).lock();
        if let Some(id) = inodes.get(&inode) {
            return Some(ObjectId(*id));
        }
        let id = self.read_store_or_default(|store| store.find_by_inode(inode))?;
        if !self.load_from_disk(id)
            || self
                .entry_shard(id)
                .read()
                .get(&id.0)
                .is_none_or(|entry| entry.inode != inode || entry.unlinked)
        {
            return None;
        }
        inodes.insert(inode, id.0);
        drop(inodes);
        self.enforce_memory_limit();
        Some(id)
    }

    /// Inserts the entry into memory and records the change. The caller holds the lock for its
    /// inode number.
    ///
    /// If `id` is `None`, a fresh ID is assigned, or `EOVERFLOW` is returned if there is none left.
    /// Returns the ID and the inode number of the entry that was replaced.
    fn insert_entry(&self, id: Option<ObjectId>, mut entry: Entry) -> Sys<(ObjectId, Option<u64>)> {
        let mut changes = self.changes.lock();
        let next = self.next.load(Relaxed);
        let id = match id {
            Some(id) => id,
            None if next >= MAX_OBJECT_ID => {
                tracing::error!(
                    next_object_id = next,
                    "cannot assign an ID to a new file: the next object ID is out of range, which \
                     indicates a corrupt object table (the map from IDs to files)"
                );
                return Err(Errno::OVERFLOW);
            }
            None => ObjectId(next),
        };
        self.next.fetch_max(id.0 + 1, Relaxed);
        if entry.local {
            self.has_local.store(1, Relaxed);
        }
        if entry.is_persistent() {
            self.record_change_locked(
                &mut changes,
                id,
                if id.0 >= next {
                    EntryChange::New
                } else {
                    EntryChange::Put
                },
            );
        }
        entry.close_count = self.close_count.load(Relaxed);
        let before = self
            .entry_shard(id)
            .write()
            .insert(id.0, entry)
            .map(|before| before.inode);
        if before.is_none() {
            self.count.fetch_add(1, Relaxed);
        }
        Ok((id, before))
    }

    /// Inserts an object under the given ID, replacing any object that had it.
    pub fn insert(&self, id: ObjectId, entry: Entry) {
        let inode = entry.inode;
        let before = {
            let mut inodes = self.inode_shard(inode).lock();
            inodes.insert(inode, id.0);
            self.insert_entry(Some(id), entry)
                .ok()
                .and_then(|(_, before)| before)
        };
        if let Some(before) = before.filter(|before| *before != inode) {
            self.forget_inode(before, id);
        }
        self.enforce_memory_limit();
    }

    /// Inserts a newly created object under a fresh ID.
    pub fn insert_with_new_id(&self, entry: Entry) -> Sys<ObjectId> {
        let mut inodes = self.inode_shard(entry.inode).lock();
        let inode = entry.inode;
        let (id, _) = self.insert_entry(None, entry)?;
        inodes.insert(inode, id.0);
        drop(inodes);
        self.enforce_memory_limit();
        Ok(id)
    }

    /// Returns how often entries have been evicted from memory. [`Table::insert_discovered_object`]
    /// uses the count to detect a concurrent eviction.
    pub(super) fn eviction_pass_count(&self) -> u64 {
        self.evictions.load(SeqCst)
    }

    /// Inserts an object that was found on the backing file system. Returns `None` if another
    /// thread may have inserted it in the meantime. `evictions` is the eviction count from before
    /// the caller's lookup.
    ///
    /// Fails with `EIO` if the object may have another ID in a table that the next run would trust.
    pub(super) fn insert_discovered_object(
        &self,
        entry: Entry,
        evictions: u64,
    ) -> Sys<Option<ObjectId>> {
        if let Some(store) = &self.store {
            store.ensure_damage_is_recorded().map_err(|_| Errno::IO)?;
        }
        let mut inodes = self.inode_shard(entry.inode).lock();
        if inodes.contains_key(&entry.inode) || self.eviction_pass_count() != evictions {
            return Ok(None);
        }
        let inode = entry.inode;
        let (id, _) = self.insert_entry(None, entry)?;
        inodes.insert(inode, id.0);
        drop(inodes);
        self.enforce_memory_limit();
        Ok(Some(id))
    }

    /// Checks that `handle`, which belongs to a file in `parent` with the object's inode number,
    /// equals the object's stored handle, and updates the entry if so. Returns false if the object
    /// was deleted and its inode number reused.
    pub(super) fn verify_and_update_file_handle(
        &self,
        id: ObjectId,
        handle: &Handle,
        parent: ObjectId,
    ) -> bool {
        let mut same = false;
        self.update(id, |entry| {
            same = entry.handle == *handle;
            if same {
                (entry.verified, entry.parent) = (true, parent);
            }
        });
        same
    }

    fn forget_inode(&self, inode: u64, id: ObjectId) {
        let mut inodes = self.inode_shard(inode).lock();
        if inodes.get(&inode) == Some(&id.0) {
            inodes.remove(&inode);
        }
    }

    /// Records that the object has lost its last name. Its inode number no longer resolves to it
    /// and may already belong to a newer object. The entry does not survive a restart.
    pub fn record_last_unlink(&self, inode: u64, id: ObjectId) {
        self.update(id, |entry| entry.unlinked = true);
        self.forget_inode(inode, id);
    }

    /// Makes the inode number of an unlinked file that is still held open resolve to that file
    /// again. Call it before the file gets a new name.
    pub(super) fn restore_inode_mapping(&self, inode: u64, id: ObjectId) {
        self.inode_shard(inode).lock().insert(inode, id.0);
    }

    /// Removes the object permanently.
    pub fn remove(&self, id: ObjectId) {
        let removed = {
            let mut changes = self.changes.lock();
            let removed = self.entry_shard(id).write().remove(&id.0);
            if removed.as_ref().is_none_or(Entry::is_persistent) {
                self.record_change_locked(&mut changes, id, EntryChange::Removed);
            }
            removed
        };
        if let Some(entry) = removed {
            self.count.fetch_sub(1, Relaxed);
            self.forget_inode(entry.inode, id);
        }
        self.enforce_memory_limit();
    }

    /// Returns the number of objects. It is approximate during concurrent changes.
    pub fn len(&self) -> usize {
        if self.store.is_none() {
            return self.count.load(Relaxed);
        }
        (1 + self.stored_count.load(Relaxed) + self.changes.lock().net_object_count_change()).max(1)
            as usize
    }

    /// Always returns false, because the root is always present.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Marks an object as excluded from replication.
    pub fn mark_excluded(&self, id: ObjectId) {
        self.has_local.store(1, Relaxed);
        self.update(id, |entry| entry.local = true);
    }

    /// Marks an object as excluded if `condition`, which runs under the entry's lock, returns true.
    pub fn mark_excluded_if(&self, id: ObjectId, condition: impl FnOnce() -> bool) {
        self.has_local.store(1, Relaxed);
        self.update(id, |entry| entry.local |= condition());
    }

    /// Returns the object with this inode number if it is in memory. Does not read from disk.
    pub fn find_cached_by_inode(&self, inode: u64) -> Option<ObjectId> {
        self.inode_shard(inode)
            .lock()
            .get(&inode)
            .map(|id| ObjectId(*id))
    }

    /// Returns true if the object is excluded. Needs no lookup if no object has been excluded.
    pub fn is_excluded(&self, id: ObjectId) -> bool {
        self.has_local.load(Relaxed) != 0
            && self.with_entry(id, |entry| entry.local).unwrap_or(false)
    }

    /// Records that the kernel may cache pages of this file. Call it before a buffered read or
    /// write accesses the file.
    pub fn mark_pages_cached(&self, id: ObjectId) {
        if self.with_entry(id, |entry| entry.has_cached_pages) == Some(false) {
            self.update(id, |entry| entry.has_cached_pages = true);
        }
    }

    /// Returns false if the kernel is known to cache no page of this file.
    pub fn may_have_cached_pages(&self, id: ObjectId) -> bool {
        self.with_entry(id, |entry| entry.has_cached_pages) != Some(false)
    }

    /// Returns the files of which the kernel may cache pages. No other file can have dirty pages.
    pub fn list_files_with_cached_pages(&self) -> Vec<ObjectId> {
        let mut files = Vec::new();
        // Scanning memory is enough, because entries that the kernel still references are never
        // evicted.
        for shard in &self.entries {
            let shard = shard.read();
            let cached = shard.iter().filter(|(_, entry)| entry.has_cached_pages);
            files.extend(cached.map(|(id, _)| ObjectId(*id)));
        }
        files
    }

    /// Records that the object's descriptor is being closed and must be reopened.
    pub(super) fn record_descriptor_close(&self, id: ObjectId) {
        let mut shard = self.entry_shard(id).write();
        let close_count = self.close_count.fetch_add(1, Relaxed).wrapping_add(1);
        if let Some(entry) = shard.get_mut(&id.0) {
            entry.close_count = close_count;
        }
    }

    /// Returns the lowest ID that is at least `id` and belongs to a current or removed object. Use
    /// it to skip the range of unused IDs that every start of a primary leaves.
    pub fn first_id_from(&self, id: ObjectId) -> Option<ObjectId> {
        let first = |shard: &Shard| {
            shard
                .read()
                .keys()
                .copied()
                .filter(|known| *known >= id.0)
                .min()
        };
        // Check memory first, because an entry that is evicted in the meantime is on disk.
        let in_memory = self.entries.iter().filter_map(first).min().map(ObjectId);
        in_memory
            .into_iter()
            .chain(self.read_store_or_default(|store| store.first_id_from(id)))
            .min()
    }

    /// Returns all objects with IDs in `first..=last`, sorted by ID. Removed objects are omitted,
    /// but objects that were lost in a crash may be included.
    pub fn objects_in_range(&self, first: ObjectId, last: ObjectId) -> Vec<(ObjectId, Kind)> {
        let mut known = BTreeMap::new();
        let mut dropped = Vec::new();
        let mut visit = |id: u64, entry: &Entry| match entry.is_persistent() {
            true => drop(known.insert(id, entry.kind)),
            false => dropped.push(id),
        };
        // Check memory first, because an entry that is evicted in the meantime is on disk.
        if last.0.saturating_sub(first.0) < OBJECTS_RANGE {
            for id in first.0..=last.0 {
                if let Some(entry) = self.entry_shard(ObjectId(id)).read().get(&id) {
                    visit(id, entry);
                }
            }
        } else {
            for shard in &self.entries {
                shard
                    .read()
                    .iter()
                    .filter(|(id, _)| (first.0..=last.0).contains(id))
                    .for_each(|(id, entry)| visit(*id, entry));
            }
        }
        // Collect the pending removals before reading the store. In the opposite order, a removal
        // that is committed between the two steps would be missed, and the removed object would be
        // returned.
        let removed = self.changes.lock().removed_ids();
        for (id, kind) in
            self.read_store_or_default(|store| store.list_objects_in_range(first.0..=last.0))
        {
            if !removed.contains(&id.0) {
                known.entry(id.0).or_insert(kind);
            }
        }
        let changes = self.changes.lock();
        for id in dropped {
            known.remove(&id);
        }
        known
            .into_iter()
            .map(|(id, kind)| (ObjectId(id), kind))
            .filter(|(id, _)| !changes.is_removed(*id))
            .collect()
    }
}

#[cfg(test)]
mod tests;
