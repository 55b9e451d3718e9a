//! The activity log: a write-ahead record of the primary's dirty regions, similar to DRBD's.
//!
//! Before a system call modifies the tree, the affected region is durably marked dirty. After any
//! crash, the dirty regions cover everything in which the two replicas may differ, so the cost of a
//! resync is proportional to the changes.
//!
//! Marking a region that is already active costs one sharded lock. Objects created above the ID
//! high-water mark are implicitly dirty and cost one atomic load. A new region costs one flush,
//! which is shared by all threads that need one at that time.
//!
//! An operation calls [`ActivityLog::begin_op`] and `mark_*`, makes its system call, obtains its
//! sequence number, and calls [`LoggedOp::finish`]. A region is cleared only while the peer is in
//! sync, and only when every operation that relied on it has a sequence number at or below the
//! stable watermark (flushed on both disks). The exception is in `resync_epoch`: what a completed
//! resync has flushed on the secondary may also be cleared after that session has ended.
//!
//! The dirty bitmap (`block_map`) narrows the regions to blocks. It is saved only at a
//! clean shutdown.
//!
//! `key`, `set`, `block_map` and `record` are pure. `open_ops` and `active` hold shared state
//! without I/O. `ring` manages the file. This module combines them and implements group commit.

mod active;
mod block_map;
mod key;
mod open_ops;
mod position;
mod record;
mod resync_epoch;
mod ring;
mod set;
#[cfg(test)]
mod tests;

pub use block_map::{DirtyBlocks, count_dirty_bytes, split_regions};
pub use key::{Aspect, Level, RegionKey};
pub use position::{LogPosition, LogPositions, PeerPosition};
pub use record::LogLoadError;
pub use resync_epoch::ResyncEpoch;
pub(crate) use ring::FILE_NAME;
pub use set::DirtySet;

use crate::id::{ObjectId, Seq};
use crate::limits;
use active::ActiveIndex;
use block_map::BlockMap;
use crossbeam::utils::CachePadded;
use open_ops::OpenOps;
use parking_lot::{Condvar, Mutex, MutexGuard};
use record::MAX_CHANGES;
use ring::{RingLog, WriteKind};
use rustix::fs::{AtFlags, Mode, OFlags};
use set::{Epoch, MarkedRegion, SlotChange, SlotTable, Ticket};
use std::collections::VecDeque;
use std::io::{self, Read};
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};

/// The file in which a clean shutdown saves the dirty bitmap.
const BLOCK_MAP_FILE: &str = "dirty-blocks";

/// The size limits of an activity log.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The maximum number of dirty regions recorded at a time.
    pub slots: usize,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            slots: limits::ACTIVITY_LOG_SLOTS,
        }
    }
}

impl Limits {
    fn slot_count(self) -> usize {
        self.slots.clamp(
            limits::ACTIVITY_LOG_SLOTS_MIN,
            limits::ACTIVITY_LOG_SLOTS_MAX,
        )
    }
}

/// The state recovered from the previous run's log.
#[derive(Clone, Debug)]
pub struct Recovered {
    /// True if the previous run ended with [`ActivityLog::close_clean`]. `dirty` may still contain
    /// regions if the peer was disconnected.
    pub clean: bool,
    /// Set if the log could not be recovered. `dirty` then covers everything, and a full comparison
    /// is required.
    pub full_compare_reason: Option<LogLoadError>,
    /// The regions that may differ from the peer.
    pub dirty: DirtySet,
    /// The ID high-water mark. Objects with a higher ID are entirely dirty.
    pub id_high_water: ObjectId,
    pub position: LogPosition,
    /// The opaque replica metadata stored with [`ActivityLog::set_superblock_note`]. Empty if the
    /// log could not be recovered.
    pub note: Vec<u8>,
    /// The ID of the log, or nil if it could not be recovered.
    log_id: uuid::Uuid,
}

/// Metrics collected since the activity log was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogCounters {
    /// The number of synchronous log writes.
    pub flushes: u64,
    /// The number of lookups that found the region already active.
    pub active_hits: u64,
    /// The number of lookups that had to add a region or wait for it to become durable.
    pub active_misses: u64,
    /// The number of times that regions were merged because the table was full.
    pub coarsenings: u64,
    /// The number of slots in use.
    pub slots_used: u64,
}

/// An epoch (interval between two checkpoints) that has ended and whose operations have all
/// received their sequence numbers.
struct DrainedEpoch {
    epoch: Epoch,
    bound: Seq,
    high_water: ObjectId,
}

struct Core {
    set: SlotTable,
    /// The sequential number of the last change to the table of dirty regions that is on disk.
    written: Ticket,
    /// True while a thread writes the log with this lock released.
    flushing: bool,
    /// The number of failed writes, which waiters compare to detect a new failure. `last_error` is
    /// the cause of the most recent one.
    failures: u64,
    last_error: io::ErrorKind,
    /// See [`ActivityLog::set_connected`].
    is_connected: bool,
    in_sync: bool,
    /// Set when a resync has repaired all dirty regions. They can all be cleared as soon as both
    /// disks have flushed.
    resynced: bool,
    closed: bool,
    /// The epoch (checkpoint interval) that has ended but still has unfinished operations, and the
    /// object ID high-water mark that took effect when it ended.
    draining: Option<(Epoch, ObjectId)>,
    drained: VecDeque<DrainedEpoch>,
    /// All operations up to and including this epoch are stable, that is, flushed on both nodes.
    stable_epoch: Option<Epoch>,
    /// The object ID high-water mark, above which objects are implicitly dirty, as it may be
    /// written to disk. The copy that operations read (`published_high_water`) is raised first, so
    /// that copy can be higher.
    high_water: ObjectId,
    high_water_written: ObjectId,
}

/// The activity log. All methods may be called from any thread.
pub struct ActivityLog {
    open_ops: OpenOps,
    index: ActiveIndex,
    /// This is a leaf lock.
    block_map: Mutex<BlockMap>,
    core: Mutex<Core>,
    flushed: Condvar,
    log: Mutex<RingLog>,
    /// The object ID high-water mark that operations see. Objects above it are implicitly dirty and
    /// need not be marked.
    published_high_water: AtomicU64,
    /// Set by every finished operation. It is cleared only while the peer is out of sync, so
    /// operations merely read it while the peer is in sync.
    has_changes: CachePadded<AtomicBool>,
    /// The position that is on disk.
    position: AtomicU32,
    flushes: AtomicU64,
    active_misses: AtomicU64,
}

impl ActivityLog {
    /// Creates a log in `dir` (the `.understudy` directory), replacing any existing one. Everything
    /// is dirty until a peer has been brought in sync.
    pub fn create(dir: impl AsFd, limits: Limits) -> io::Result<ActivityLog> {
        let (activity_log, log) =
            ActivityLog::build_in_memory(limits.slot_count(), &DirtySet::everything(), Vec::new());
        activity_log.install_log_file(&ring::DiskDirectory(dir), log)
    }

    /// Clears all dirty regions, because this replica equals its peer and both have all objects up
    /// to `high_water`.
    ///
    /// For use on a secondary only. Regions that are marked concurrently with this call may be
    /// lost.
    pub fn clear_all(&self, high_water: ObjectId) -> io::Result<()> {
        crate::faults::inject_disk_fault_at("log-clear")?;
        // First overwrite anything that a failed write left on disk.
        self.flush_all(self.core.lock())?;
        let mut core = self.core.lock();
        while core.flushing {
            self.flushed.wait(&mut core);
        }
        let written = self.append(&[], high_water, WriteKind::Reset);
        self.flushes.fetch_add(1, SeqCst);
        self.index.clear();
        core.set.reset();
        *self.block_map.lock() = BlockMap::default();
        core.written = core.set.last_ticket();
        (core.high_water, core.high_water_written) = (high_water, high_water);
        self.published_high_water.store(high_water.0, SeqCst);
        if written.is_err() {
            // The reset may have reached the disk despite the error, so regions that were marked
            // earlier may be gone. Mark everything dirty; this is written together with the next
            // region that is marked.
            Aspect::ALL.into_iter().for_each(|aspect| {
                core.set
                    .restore_region(RegionKey::for_all_objects(aspect), &mut &self.index)
            });
        }
        written
    }

    /// Durably records that both nodes have all objects up to `high_water`. For use on a secondary;
    /// a primary uses [`ActivityLog::end_epoch`].
    pub fn raise_id_high_water(&self, high_water: ObjectId) -> io::Result<()> {
        let mut core = self.core.lock();
        core.high_water = core.high_water.max(high_water);
        self.published_high_water
            .fetch_max(core.high_water.0, SeqCst);
        self.flush_all(core)
    }

    /// Opens the log in `dir` and returns the state left by the previous run. A missing or damaged
    /// log is recreated with everything dirty.
    pub fn open(dir: impl AsFd, limits: Limits) -> io::Result<(ActivityLog, Recovered)> {
        let (activity_log, recovered) = ActivityLog::open_in(&ring::DiskDirectory(&dir), limits)?;
        // The log on disk now has a new ID, which has durably invalidated the saved bitmap.
        let epoch = activity_log.open_ops.current_epoch();
        if recovered.clean
            && let Ok(saved) = read_block_map_file(&dir)
            && let Some(map) = BlockMap::decode(&saved, recovered.log_id, epoch)
        {
            *activity_log.block_map.lock() = map;
        }
        let _ = rustix::fs::unlinkat(&dir, BLOCK_MAP_FILE, AtFlags::empty());
        Ok((activity_log, recovered))
    }

    fn open_in(
        dir: &impl ring::LogDirectory,
        limits: Limits,
    ) -> io::Result<(ActivityLog, Recovered)> {
        let recovered = Recovered::from_loaded(ring::load_log(dir));
        let (activity_log, mut log) = ActivityLog::build_in_memory(
            limits.slot_count(),
            &recovered.dirty,
            recovered.note.clone(),
        );
        log.position = recovered.position;
        Ok((activity_log.install_log_file(dir, log)?, recovered))
    }

    /// Builds an activity log that contains `dirty`, and the matching state of its ring buffer
    /// file, which has not been written yet.
    fn build_in_memory(slots: usize, dirty: &DirtySet, note: Vec<u8>) -> (ActivityLog, RingLog) {
        let index = ActiveIndex::new();
        let mut set = SlotTable::new(slots);
        let mut keys: Vec<RegionKey> = dirty.keys().collect();
        keys.sort_by_key(|k| std::cmp::Reverse(k.level()));
        keys.iter()
            .for_each(|k| set.restore_region(*k, &mut &index));
        set.reset_burst_detection();
        set.take_queued_changes(usize::MAX);
        set.active_regions()
            .for_each(|(key, last)| index.insert_persisted_region(key, last));
        let log = RingLog::new(set.snapshot_slot_keys(), dirty.id_high_water, note);
        let core = Core {
            written: set.last_ticket(),
            set,
            flushing: false,
            failures: 0,
            last_error: io::ErrorKind::Other,
            is_connected: false,
            in_sync: false,
            resynced: false,
            closed: false,
            draining: None,
            drained: VecDeque::new(),
            stable_epoch: None,
            high_water: dirty.id_high_water,
            high_water_written: dirty.id_high_water,
        };
        let (open_ops, mut block_map) = (OpenOps::new(), BlockMap::default());
        for key in keys {
            block_map.record_region(key, open_ops.current_epoch());
        }
        let activity_log = ActivityLog {
            open_ops,
            block_map: Mutex::new(block_map),
            index,
            core: Mutex::new(core),
            flushed: Condvar::new(),
            log: Mutex::new(RingLog::new(Vec::new(), ObjectId(0), Vec::new())),
            published_high_water: AtomicU64::new(dirty.id_high_water.0),
            has_changes: CachePadded::default(),
            position: AtomicU32::default(),
            flushes: AtomicU64::new(0),
            active_misses: AtomicU64::new(0),
        };
        (activity_log, log)
    }

    fn install_log_file(
        self,
        dir: &impl ring::LogDirectory,
        mut log: RingLog,
    ) -> io::Result<ActivityLog> {
        ring::replace_log_file(dir, &mut log)?;
        self.position.store(log.position.0, SeqCst);
        *self.log.lock() = log;
        Ok(self)
    }

    /// Appends the parts of `from..to` that may differ to `blocks`. The range consists of whole
    /// extents of `object` that are dirty in this log.
    pub fn list_dirty_blocks(
        &self,
        object: ObjectId,
        (from, to): (u64, u64),
        blocks: &mut DirtyBlocks,
    ) {
        if self.open_ops.has_op_with_unknown_disk_effect() {
            return blocks.push_uncertain((from, to));
        }
        let mut start = from;
        while start < to {
            start = self
                .block_map
                .lock()
                .list_dirty_blocks(object, (start, to), blocks);
        }
    }

    /// Returns true if this log proves that the peer has all of this node's changes to the page of
    /// `object` at `offset`. The regions of the connected secondary do not count as such changes.
    pub fn is_page_unchanged(&self, object: ObjectId, offset: u64) -> bool {
        let whole_file = RegionKey::for_object(Aspect::Content, object);
        !self.open_ops.has_op_with_unknown_disk_effect()
            && !self.dirty_regions().covers(whole_file)
            && self.block_map.lock().is_page_unchanged(object, offset)
    }

    /// Saves the dirty bitmap in `dir` after [`ActivityLog::close_clean`]. Without it, the next run
    /// compares the dirty regions in full.
    pub fn save_block_map(&self, dir: impl AsFd) -> io::Result<()> {
        let core = self.core.lock();
        let is_final = core.closed && self.open_ops.is_idle();
        let has_regions = core.set.used_slot_count() > 0;
        drop(core);
        if !is_final || !has_regions || self.open_ops.has_op_with_unknown_disk_effect() {
            return Ok(());
        }
        let log_id = self.log.lock().id();
        let saved = self.block_map.lock().encode(log_id);
        saved.map_or(Ok(()), |saved| {
            crate::os::durable::replace_file_at(dir, BLOCK_MAP_FILE, &saved, 0o600)
        })
    }

    /// Records whether this node is a primary with a session. The position advances only then, so
    /// that a restored image cannot catch up with the peer's record by running alone.
    pub fn set_connected(&self, is_connected: bool) {
        self.core.lock().is_connected = is_connected;
        self.block_map.lock().set_connected(is_connected);
    }

    /// Limits [`ActivityLog::list_dirty_blocks`] to the blocks that a resync must visit. From now
    /// on, its session must replicate every write to a partially dirty file. The secondary's disk
    /// holds all operations up to `flushed`.
    pub fn begin_resync(&self, flushed: Option<Seq>) {
        self.block_map.lock().begin_resync(flushed);
    }

    /// Undoes [`ActivityLog::begin_resync`]. It must be called before the next session begins.
    pub fn end_resync(&self) {
        self.block_map.lock().end_resync();
    }

    /// Returns the durable position, which covers every mark that an operation has relied on.
    pub fn position(&self) -> LogPosition {
        LogPosition(self.position.load(SeqCst))
    }

    /// Returns the position of this log, and that of the peer's log at the end of `session`.
    pub fn read_positions(&self, meta_dir: &OwnedFd, session: u64) -> LogPositions {
        LogPositions::load(meta_dir, session, self.position(), &self.superblock_note())
    }

    /// Durably records the highest acknowledgement that this primary has received in `session`.
    pub fn record_session_end(&self, session: u64, acked: Seq) -> io::Result<()> {
        let note = position::SessionEndNote {
            session: session.into(),
            acked: acked.into(),
        };
        self.set_superblock_note(zerocopy::IntoBytes::as_bytes(&note))
    }

    /// Returns true if [`LoggedOp::mark_extent_dirty`] would currently need no write of the log.
    pub fn is_extent_active(&self, object: ObjectId, offset: u64, len: u64) -> bool {
        object.0 > self.published_high_water.load(SeqCst)
            || key::region_keys_for_byte_range(object, offset, len)
                .all(|key| self.index.is_covered(key))
    }

    /// Begins an operation. Call this before marking any region for it.
    pub fn begin_op(&self) -> LoggedOp<'_> {
        LoggedOp {
            activity_log: self,
            epoch: self.open_ops.register_op(),
            seq: 0,
        }
    }

    /// Records that the peer is in sync: the resync has repaired all dirty regions, and operations
    /// are being replicated. `highest_seq` is the highest sequence number assigned so far. From now
    /// on, checkpoints clear regions.
    pub fn set_in_sync(&self, highest_seq: Seq) {
        self.open_ops.raise_highest_seq(highest_seq);
        let mut core = self.core.lock();
        core.in_sync = true;
        core.resynced = true;
        core.drained
            .iter_mut()
            .for_each(|s| s.bound = s.bound.max(highest_seq));
    }

    /// Returns true if further checkpoints would clear regions even without new writes.
    pub fn has_clearable_regions(&self) -> bool {
        let core = self.core.lock();
        core.in_sync && core.set.used_slot_count() > 0
    }

    /// Returns true if the peer is out of sync and an operation has finished since this last
    /// returned true. Sequence numbers do not reveal such operations, because only replicated ones
    /// receive a new number.
    pub fn take_changed_while_out_of_sync_flag(&self) -> bool {
        !self.core.lock().in_sync && self.has_changes.swap(false, SeqCst)
    }

    /// Records that the peer is disconnected or being resynchronised. Regions are no longer cleared
    /// or evicted.
    pub fn set_out_of_sync(&self) {
        self.core.lock().in_sync = false;
    }

    /// Ends the current epoch (the interval between two checkpoints). Call this when a checkpoint
    /// operation is issued, and periodically while degraded.
    ///
    /// `highest_id` is the highest object ID assigned so far. Once the epoch's operations are
    /// flushed on both nodes, only objects above it are implicitly dirty. Any value is safe. The
    /// epoch does not end while operations of the previous epoch still lack a sequence number.
    pub fn end_epoch(&self, highest_id: ObjectId) {
        let mut core = self.core.lock();
        core.set.reset_burst_detection();
        self.record_max_seq_once_epoch_ops_finish(&mut core);
        if !core.in_sync || core.draining.is_some() || core.closed {
            return;
        }
        self.begin_next_epoch(&mut core, highest_id);
    }

    /// Ends the current epoch. No earlier one may be draining.
    fn begin_next_epoch(&self, core: &mut Core, highest_id: ObjectId) {
        let epoch = self.open_ops.current_epoch();
        // Do two things before the next epoch (checkpoint interval) begins: raise the object ID
        // high-water mark, and deactivate the regions that are to be cleared. Operations of the
        // next epoch then cannot rely on those regions or on the old high-water mark.
        let high_water = self
            .published_high_water
            .fetch_max(highest_id.0, SeqCst)
            .max(highest_id.0);
        let resynced = std::mem::take(&mut core.resynced);
        core.set
            .deactivate_coarse_regions(epoch, resynced, &mut &self.index);
        self.open_ops.advance_epoch();
        core.draining = Some((epoch, ObjectId(high_water)));
        self.record_max_seq_once_epoch_ops_finish(core);
    }

    /// Returns true if every operation of the previous epoch (checkpoint interval) has its sequence
    /// number. Flushing all operations numbered so far then makes that whole epoch durable.
    pub fn are_previous_epoch_ops_finished(&self) -> bool {
        let mut core = self.core.lock();
        self.record_max_seq_once_epoch_ops_finish(&mut core);
        core.draining.is_none()
    }

    /// Records that both disks hold every operation up to `stable`, and clears regions that only
    /// those operations used.
    pub fn clear_regions_durable_up_to_seq(&self, stable: Seq) -> io::Result<()> {
        let mut core = self.core.lock();
        self.record_max_seq_once_epoch_ops_finish(&mut core);
        if !core.in_sync || core.closed || self.open_ops.has_op_with_unknown_disk_effect() {
            return Ok(());
        }
        while core.drained.front().is_some_and(|s| s.bound <= stable) {
            let Some(drained) = core.drained.pop_front() else {
                break;
            };
            core.stable_epoch = Some(drained.epoch);
            self.block_map
                .lock()
                .record_checkpoint(drained.epoch, stable);
            core.high_water = core.high_water.max(drained.high_water);
        }
        let Some(stable_epoch) = core.stable_epoch else {
            return Ok(());
        };
        self.block_map.lock().expire(stable_epoch);
        let idle = self
            .open_ops
            .current_epoch()
            .saturating_sub(limits::ACTIVITY_LOG_IDLE_CUTS);
        core.set
            .clear_regions_flushed_on_both_nodes(stable_epoch, idle, &mut &self.index);
        self.flush_all(core)
    }

    /// Calls [`ActivityLog::clear_regions_durable_up_to_seq`], then [`ActivityLog::end_epoch`] to
    /// prepare the next checkpoint.
    pub fn checkpoint(&self, stable: Seq, highest_id: ObjectId) -> io::Result<()> {
        self.clear_regions_durable_up_to_seq(stable)?;
        self.end_epoch(highest_id);
        Ok(())
    }

    /// Once all operations of the ended epoch have finished, records an upper bound on their
    /// sequence numbers. Their regions can be cleared when both nodes have flushed up to it.
    fn record_max_seq_once_epoch_ops_finish(&self, core: &mut Core) {
        let Some((epoch, high_water)) = core.draining else {
            return;
        };
        if let Some(bound) = self.open_ops.seq_upper_bound(epoch) {
            core.drained.push_back(DrainedEpoch {
                epoch,
                bound,
                high_water,
            });
            core.draining = None;
        }
    }

    /// Closes the log at a clean shutdown. All operations must have finished, and later attempts to
    /// mark a region fail.
    ///
    /// If the peer is in sync and `stable` covers every operation, all regions are cleared.
    /// Otherwise they are preserved. Fails with `ResourceBusy` if an operation is still open.
    pub fn close_clean(&self, stable: Seq, highest_id: ObjectId) -> io::Result<()> {
        let mut core = self.core.lock();
        core.closed = true;
        self.flush_all(core)?;
        let mut core = self.core.lock();
        // Disable both fast paths (the active index and the high-water mark), so that an operation
        // that is just beginning reaches the slot table and finds the log closed.
        self.index.clear();
        self.published_high_water.store(u64::MAX, SeqCst);
        if !self.open_ops.is_idle() {
            return Err(io::Error::new(
                io::ErrorKind::ResourceBusy,
                "cannot close the activity log while operations are in progress",
            ));
        }
        let is_identical = core.in_sync
            && !self.open_ops.has_op_with_unknown_disk_effect()
            && self.open_ops.highest_seq() <= stable;
        let (high_water, ending) = if is_identical {
            (core.high_water.max(highest_id), WriteKind::CloseClean)
        } else {
            (core.high_water, WriteKind::CloseDirty)
        };
        self.append(&[], high_water, ending)?;
        if is_identical {
            core.set.reset();
            core.high_water = high_water;
        }
        Ok(())
    }

    /// Returns the regions that may currently differ from the peer.
    pub fn dirty_regions(&self) -> DirtySet {
        let core = self.core.lock();
        core.set.to_dirty_set(core.high_water)
    }

    /// Returns the metrics collected since the log was opened.
    pub fn counters(&self) -> LogCounters {
        let core = self.core.lock();
        LogCounters {
            flushes: self.flushes.load(SeqCst),
            active_hits: self.index.lookup_hit_count(),
            active_misses: self.active_misses.load(SeqCst),
            coarsenings: core.set.coarsenings,
            slots_used: core.set.used_slot_count() as u64,
        }
    }

    /// Returns the bytes last stored with [`ActivityLog::set_superblock_note`].
    pub fn superblock_note(&self) -> Vec<u8> {
        self.log.lock().superblock_note().to_vec()
    }

    /// Durably replaces the replica metadata in the superblock (the note), an opaque value of at
    /// most [`limits::ACTIVITY_LOG_NOTE_BYTES`] bytes.
    pub fn set_superblock_note(&self, note: &[u8]) -> io::Result<()> {
        self.log.lock().set_superblock_note(note)
    }

    /// Durably adds the peer's dirty regions at their original granularity. Unlike a burst of
    /// locally marked regions, they are not widened to whole groups of objects.
    pub fn merge_peer_regions(&self, keys: impl Iterator<Item = RegionKey>) -> io::Result<()> {
        self.merge_regions(keys, BlockMap::record_region)
    }

    /// Like [`ActivityLog::merge_peer_regions`], for the regions that the connected secondary has
    /// reported. During this session, only its log decides which of their pages are unchanged.
    pub fn merge_regions_of_secondary(&self, dirty: &DirtySet) -> io::Result<()> {
        self.merge_regions(dirty.keys(), BlockMap::record_region_of_secondary)
    }

    fn merge_regions(
        &self,
        keys: impl Iterator<Item = RegionKey>,
        record_blocks: fn(&mut BlockMap, RegionKey, Epoch),
    ) -> io::Result<()> {
        crate::faults::inject_disk_fault_at("log-adopt")?;
        let op = self.begin_op();
        let mut core = self.core.lock();
        if core.closed {
            return Err(io::Error::other("the activity log is closed"));
        }
        let mut required_ticket = 0;
        for key in keys.filter(|key| !op.is_above_id_high_water_mark(key.object_id_range().0)) {
            record_blocks(&mut self.block_map.lock(), key, op.epoch);
            core.set.reset_burst_detection();
            required_ticket = core
                .set
                .mark_region_dirty(key, op.epoch, None, &mut &self.index)
                .ticket
                .max(required_ticket);
        }
        self.wait_until_durable(core, required_ticket)
    }

    fn mark_dirty_durably(
        &self,
        keys: impl Iterator<Item = RegionKey>,
        epoch: Epoch,
    ) -> io::Result<()> {
        let mut misses = keys
            .filter(|k| !self.index.touch_active_region_covering_key(*k, epoch))
            .peekable();
        if misses.peek().is_none() {
            return Ok(());
        }
        let mut core = self.core.lock();
        if core.closed {
            return Err(io::Error::other("the activity log is closed"));
        }
        let mut required_ticket = 0;
        for key in misses {
            self.active_misses.fetch_add(1, SeqCst);
            let stable_epoch = core
                .stable_epoch
                .filter(|_| core.in_sync && !self.open_ops.has_op_with_unknown_disk_effect());
            let marked = core
                .set
                .mark_region_dirty(key, epoch, stable_epoch, &mut &self.index);
            self.cache_dirty_region_if_persisted(&core, marked);
            required_ticket = marked.ticket.max(required_ticket);
        }
        self.wait_until_durable(core, required_ticket)
    }

    /// Adds a region to the index of active regions if its dirty mark is already on disk, so that
    /// later operations need not lock the slot table. This happens, for example, when a region that
    /// was about to be cleared is marked again.
    fn cache_dirty_region_if_persisted(&self, core: &Core, marked: MarkedRegion) {
        if marked.ticket <= core.written {
            self.index
                .insert_persisted_region(marked.key, marked.last_used);
        }
    }

    /// Waits until the slot change with number `ticket` is durable. If no write is in progress, the
    /// calling thread writes on behalf of all waiters.
    fn wait_until_durable(&self, mut core: MutexGuard<'_, Core>, ticket: Ticket) -> io::Result<()> {
        let failures = core.failures;
        while core.written < ticket {
            if core.failures != failures {
                return Err(core.last_error.into());
            }
            if core.flushing {
                self.flushed.wait(&mut core);
            } else {
                self.flush_batch(&mut core)?;
            }
        }
        Ok(())
    }

    /// Waits until all changes made so far, including the high-water mark, are durable.
    fn flush_all(&self, mut core: MutexGuard<'_, Core>) -> io::Result<()> {
        let last_ticket = core.set.last_ticket();
        while core.written < last_ticket
            || core.high_water_written < core.high_water
            || core.flushing
        {
            if core.flushing {
                self.flushed.wait(&mut core);
            } else {
                self.flush_batch(&mut core)?;
            }
        }
        Ok(())
    }

    fn append(
        &self,
        changes: &[SlotChange],
        high_water: ObjectId,
        kind: WriteKind,
    ) -> io::Result<()> {
        let mut log = self.log.lock();
        log.append(changes, high_water, kind)?;
        self.position.store(log.position.0, SeqCst);
        Ok(())
    }

    /// Writes one batch of queued changes. The lock is released during the write.
    fn flush_batch(&self, core: &mut MutexGuard<'_, Core>) -> io::Result<()> {
        let (changes, high_water) = (
            core.set
                .take_queued_changes(MAX_CHANGES * limits::ACTIVITY_LOG_BATCH),
            core.high_water,
        );
        core.flushing = true;
        let has_marks = changes.iter().any(|change| !change.key.is_empty_slot());
        let kind = if core.is_connected && has_marks {
            WriteKind::Advance
        } else {
            WriteKind::Append
        };
        let result = MutexGuard::unlocked(core, || self.append(&changes, high_water, kind));
        core.flushing = false;
        self.flushed.notify_all();
        if let Err(error) = result {
            core.set.requeue(&changes);
            core.failures += 1;
            core.last_error = error.kind();
            return Err(error);
        }
        self.flushes.fetch_add(1, SeqCst);
        core.high_water_written = high_water;
        for change in changes {
            core.written += 1;
            if let Some(last) = core
                .set
                .last_used_epoch_if_region_still_in_slot(change, core.written)
            {
                self.index.insert_persisted_region(change.key, last);
            }
        }
        Ok(())
    }
}

fn read_block_map_file(dir: impl AsFd) -> io::Result<Vec<u8>> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = rustix::fs::openat(dir, BLOCK_MAP_FILE, flags, Mode::empty())?;
    let mut saved = Vec::new();
    std::fs::File::from(file)
        .take(block_map::MAX_SAVED_BYTES as u64)
        .read_to_end(&mut saved)?;
    Ok(saved)
}

impl Recovered {
    fn from_loaded(
        loaded: Result<(record::Superblock, record::RebuiltState), LogLoadError>,
    ) -> Recovered {
        match loaded {
            Ok((superblock, state)) => Recovered {
                clean: state.clean,
                full_compare_reason: None,
                dirty: DirtySet::new(state.slots, state.high_water),
                id_high_water: state.high_water,
                position: state.position,
                note: superblock.note,
                log_id: superblock.log,
            },
            Err(err) => Recovered {
                clean: false,
                full_compare_reason: Some(err),
                dirty: DirtySet::everything(),
                id_high_water: ObjectId(0),
                position: LogPosition::NEW,
                note: Vec::new(),
                log_id: uuid::Uuid::nil(),
            },
        }
    }
}

/// Keeps the regions that one operation marks dirty from being cleared until the operation has its
/// sequence number.
///
/// Dropping it without [`LoggedOp::finish`] means that nothing was modified (the system call
/// failed). If it is dropped by a panic, the outcome is unknown, and no region is cleared for the
/// rest of this run.
#[must_use = "the marked regions are protected from clearing only while this guard exists"]
pub struct LoggedOp<'a> {
    activity_log: &'a ActivityLog,
    epoch: Epoch,
    seq: Seq,
}

impl LoggedOp<'_> {
    /// Durably marks `len` bytes of a file's content at `offset` as dirty.
    pub fn mark_extent_dirty(&self, object: ObjectId, offset: u64, len: u64) -> io::Result<()> {
        self.mark_content_dirty(object, offset, len, |map| {
            map.record_change(object, offset, len, self.epoch)
        })
    }

    /// Like [`LoggedOp::mark_extent_dirty`], for a write to `range`. The regions of the `ahead`
    /// bytes after it are marked too, for later writes.
    pub fn mark_write(&self, object: ObjectId, range: Range<u64>, ahead: u64) -> io::Result<()> {
        let (offset, len) = (range.start, range.end - range.start);
        self.mark_content_dirty(object, offset, len + ahead, |map| {
            map.record_write(object, offset, len, self.epoch)
        })
    }

    fn mark_content_dirty(
        &self,
        object: ObjectId,
        offset: u64,
        len: u64,
        record_blocks: impl FnOnce(&mut BlockMap),
    ) -> io::Result<()> {
        if self.is_above_id_high_water_mark(object) {
            return Ok(());
        }
        record_blocks(&mut self.activity_log.block_map.lock());
        self.activity_log.mark_dirty_durably(
            key::region_keys_for_byte_range(object, offset, len),
            self.epoch,
        )
    }

    /// Durably marks the entries of a directory as dirty.
    pub fn mark_entries_dirty(&self, directory: ObjectId) -> io::Result<()> {
        self.mark_object_dirty(Aspect::Entries, directory)
    }

    /// Durably marks the attributes of an object as dirty.
    pub fn mark_attrs_dirty(&self, object: ObjectId) -> io::Result<()> {
        self.mark_object_dirty(Aspect::Attrs, object)
    }

    /// Durably marks all of `keys` as dirty, sharing one flush.
    pub fn mark_regions_dirty(&self, keys: impl Iterator<Item = RegionKey>) -> io::Result<()> {
        let block_map = &self.activity_log.block_map;
        let record = |key: &RegionKey| block_map.lock().record_region(*key, self.epoch);
        self.activity_log.mark_dirty_durably(
            keys.filter(|key| !self.is_above_id_high_water_mark(key.object_id_range().0))
                .inspect(record),
            self.epoch,
        )
    }

    fn mark_object_dirty(&self, aspect: Aspect, object: ObjectId) -> io::Result<()> {
        if self.is_above_id_high_water_mark(object) {
            return Ok(());
        }
        self.activity_log.mark_dirty_durably(
            std::iter::once(RegionKey::for_object(aspect, object)),
            self.epoch,
        )
    }

    fn is_above_id_high_water_mark(&self, object: ObjectId) -> bool {
        object.0 > self.activity_log.published_high_water.load(SeqCst)
    }

    /// Reports that it is unknown what the operation changed on disk. No dirty region is cleared
    /// until the activity log is reopened.
    pub fn report_possibly_partial_write(&self) {
        self.activity_log
            .open_ops
            .record_op_with_unknown_disk_effect();
    }

    /// Completes the operation with its sequence number.
    pub fn finish(mut self, seq: Seq) {
        self.seq = seq;
        if !self.activity_log.has_changes.load(SeqCst) {
            self.activity_log.has_changes.store(true, SeqCst);
        }
    }
}

impl Drop for LoggedOp<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() && self.seq == 0 {
            self.activity_log
                .open_ops
                .record_op_with_unknown_disk_effect();
        }
        self.activity_log
            .open_ops
            .unregister_op(self.epoch, self.seq);
    }
}
