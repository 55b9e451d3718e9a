//! Persistence of the object table: writing changes, evicting entries from memory and discarding
//! objects.

use super::{EntryChange, EvictedEpochs, SHARDS, Table};
use crate::id::ObjectId;
use crate::limits::{OBJECTS_IN_MEMORY, OBJECTS_PENDING, OBJECTS_PENDING_MAX};
use crate::objects::Entry;
use crate::objects::store::{Batch, Meta, Store};
use parking_lot::MutexGuard;
use std::io;
use std::sync::atomic::{Ordering::Relaxed, Ordering::SeqCst};

impl Table {
    /// Makes all changes so far durable, together with the ID high-water mark `floor`. The mark
    /// never decreases, so a lower value is ignored.
    pub fn commit(&self, floor: ObjectId) -> io::Result<()> {
        crate::faults::inject_disk_fault_at("table-commit")?;
        self.write_pending(Some(floor))?;
        if self.count.load(Relaxed) > OBJECTS_IN_MEMORY {
            self.evict();
        }
        Ok(())
    }

    /// Limits the pending changes and cached entries. Call it periodically.
    pub fn write_back_and_evict(&self) {
        self.write_and_evict_entries_over_limits(OBJECTS_PENDING, 0);
    }

    /// Keeps memory bounded even if [`Table::write_back_and_evict`] does not run often enough.
    pub(super) fn enforce_memory_limit(&self) {
        let over_limit =
            self.count.load(Relaxed) > self.evict_threshold.load(Relaxed) + OBJECTS_IN_MEMORY;
        if over_limit || self.pending_count.load(Relaxed) > OBJECTS_PENDING_MAX {
            self.write_and_evict_entries_over_limits(OBJECTS_PENDING_MAX, OBJECTS_IN_MEMORY);
        }
    }

    pub(super) fn write_and_evict_entries_over_limits(&self, pending: usize, slack: usize) {
        if self.store.is_none() {
            return;
        }
        if self.pending_count.load(Relaxed) > pending
            && let Err(err) = self.write_pending(None)
        {
            tracing::warn!(%err, "failed to write the object table");
        }
        if self.count.load(Relaxed) > self.evict_threshold.load(Relaxed) + slack {
            self.evict();
        }
    }

    fn current_metadata(&self) -> Meta {
        Meta {
            floor: self.id_high_water(),
            next: ObjectId(self.next.load(Relaxed)),
            incarnation: self.primary_run_id(),
        }
    }

    /// Writes the pending changes. If `floor` is given, it is stored too.
    pub(super) fn write_pending(&self, floor: Option<ObjectId>) -> io::Result<()> {
        let Some(store) = &self.store else {
            return Ok(());
        };
        let _writer = self.write_lock.lock();
        if let Some(floor) = floor {
            self.reserve_ids_below(ObjectId(floor.0 + 1));
        }
        if store.is_damaged() {
            // No later run may rely on a table that lacks this commit.
            return floor.map_or(Ok(()), |_| store.ensure_damage_is_recorded());
        }
        let mut meta = self.current_metadata();
        meta.floor = meta.floor.max(floor.unwrap_or(meta.floor));
        let changes = {
            let mut changes = self.changes.lock();
            meta.next = ObjectId(self.next.load(Relaxed));
            self.pending_count.store(0, Relaxed);
            changes.begin_write()
        };
        let (mut removed, mut put) = (Vec::new(), Vec::new());
        for (id, change) in changes {
            match self.entry_shard(id).read().get(&id.0) {
                _ if change == EntryChange::Removed => removed.push(id),
                Some(entry) if entry.is_persistent() => put.push((id, entry.clone())),
                Some(_) => removed.push(id),
                // The entry was removed concurrently, and that removal is pending.
                None => {}
            }
        }
        match store.write_batch(&Batch {
            removed: &removed,
            put: &put,
            meta,
        }) {
            Ok(replaced) => {
                self.changes.lock().finish_write();
                self.floor.store(meta.floor.0, SeqCst);
                self.stored_count
                    .store(store.len().unwrap_or(0) as i64, Relaxed);
                self.drop_objects_with_reused_inodes(&replaced);
                Ok(())
            }
            Err(err) => {
                self.recover_from_write_error(store, &err);
                Err(err)
            }
        }
    }

    /// Drops objects whose inode numbers were reused. They had been deleted, but a crash lost the
    /// record of their removal.
    pub(super) fn drop_objects_with_reused_inodes(&self, replaced: &[ObjectId]) {
        for id in replaced {
            let changes = self.changes.lock();
            let mut shard = self.entry_shard(*id).write();
            if !changes.has_change(*id) && shard.get(&id.0).is_some_and(Entry::is_persistent) {
                shard.remove(&id.0);
                self.count.fetch_sub(1, Relaxed);
            }
            self.shard_change_counter(*id).fetch_add(1, SeqCst);
        }
    }

    /// Reopens the database after a failed write, and queues the changes of that write again.
    pub(super) fn recover_from_write_error(&self, store: &Store, err: &io::Error) {
        let meta = store.reopen();
        self.changes.lock().requeue_failed_write();
        match meta {
            // This is not the database that was written so far.
            Ok(meta) if meta.floor < self.id_high_water() => store.mark_damaged(err),
            Ok(_) => {}
            Err(reopen_err) => {
                tracing::error!(
                    %err,
                    %reopen_err,
                    "failed to reopen the object table; it is unavailable until a later \
                     attempt succeeds"
                )
            }
        }
    }

    /// Evicts unused entries that are on disk, until at most three quarters of `OBJECTS_IN_MEMORY`
    /// remain.
    pub(super) fn evict(&self) {
        self.evict_down_to(OBJECTS_IN_MEMORY / 4 * 3);
    }

    pub(super) fn evict_down_to(&self, max_entries: usize) {
        // An entry that cannot be read back would count as removed.
        if self.store.is_none() || self.is_damaged() || self.read_failure_count() > 0 {
            return;
        }
        for shard_index in 0..SHARDS {
            if self.count.load(Relaxed) <= max_entries {
                break;
            }
            let mut dropped = Vec::new();
            {
                let changes = self.changes.lock();
                let mut evicted_epochs = self.evicted_epochs.lock();
                let mut shard = self.entries[shard_index].write();
                self.evictions.fetch_add(1, SeqCst);
                shard.retain(|id, entry| {
                    let id = ObjectId(*id);
                    let retain = id == ObjectId::ROOT
                        || entry.lookups > 0
                        || !entry.is_persistent()
                        || changes.has_change(id);
                    if !retain {
                        evicted_epochs.save_resync_session_numbers(
                            id,
                            (entry.names_epoch, entry.content_epoch),
                        );
                        dropped.push((entry.inode, id));
                    }
                    retain
                });
                if shard.capacity() > 2 * shard.len() {
                    shard.shrink_to_fit();
                }
            }
            self.count.fetch_sub(dropped.len(), Relaxed);
            for (inode, id) in dropped {
                self.forget_inode(inode, id);
                // Another thread may have loaded it again meanwhile.
                self.index_by_inode(id);
            }
        }
        // Entries that the kernel references cannot be evicted, so attempt the next eviction only
        // after the number of entries has grown substantially.
        self.evict_threshold.store(
            OBJECTS_IN_MEMORY.max(self.count.load(Relaxed) + OBJECTS_IN_MEMORY / 4),
            Relaxed,
        );
    }

    /// Removes all objects above `floor`, because the peer uses those IDs for different objects.
    /// The table must not be used concurrently.
    pub fn remove_ids_above(&self, floor: ObjectId) -> io::Result<()> {
        let writer = self.write_lock.lock();
        if let Some(store) = &self.store {
            crate::faults::inject_disk_fault_at("table-discard")
                .map_err(io::Error::from)
                .and_then(|()| store.remove_ids_above(floor))
                .inspect_err(|err| self.recover_from_write_error(store, err))?;
            self.stored_count.store(store.len()? as i64, Relaxed);
        }
        self.drop_matching_cached_entries(writer, |id| id.0 > floor.0);
        Ok(())
    }

    /// Removes all objects except the root, and resets the ID high-water mark. The table must not
    /// be used concurrently.
    pub fn clear(&self) -> io::Result<()> {
        let writer = self.write_lock.lock();
        self.floor.store(0, SeqCst);
        if let Some(store) = &self.store {
            store.clear(&self.current_metadata())?;
            self.stored_count.store(0, Relaxed);
            self.read_failures.store(0, SeqCst);
        }
        self.drop_matching_cached_entries(writer, |id| id != ObjectId::ROOT);
        Ok(())
    }

    fn drop_matching_cached_entries(
        &self,
        writer: MutexGuard<'_, ()>,
        should_drop: impl Fn(ObjectId) -> bool,
    ) {
        let mut changes = self.changes.lock();
        changes.discard_pending(&should_drop);
        *self.evicted_epochs.lock() = EvictedEpochs::default();
        for (shard, version) in self.entries.iter().zip(&self.versions) {
            version.fetch_add(1, SeqCst);
            let mut shard = shard.write();
            let before = shard.len();
            shard.retain(|id, _| !should_drop(ObjectId(*id)));
            self.count.fetch_sub(before - shard.len(), Relaxed);
        }
        // After a failed read, a lookup waits for the writer while it holds an inode shard.
        drop((changes, writer));
        for inodes in &self.inodes {
            inodes.lock().retain(|_, id| !should_drop(ObjectId(*id)));
        }
    }
}
