//! The bounded table of dirty regions and its allocation policy. This module has no I/O and no
//! threads.
//!
//! A region is marked by assigning it a slot. Slot changes ([`SlotChange`]) reach the disk in the
//! order in which they are made here, so no prefix of them lacks a required region. When the table
//! is full, idle slots whose uses are all stable are evicted. If there are none, regions are
//! coarsened: the covering region is stored first, and the regions that it covers are freed
//! afterwards.
//!
//! The last use of a region is measured in epochs (see `open_ops`), because an operation marks its
//! regions before it has a sequence number.

use super::key::{Aspect, Level, RegionKey};
use crate::id::ObjectId;
use crate::limits;
use rustc_hash::{FxHashMap, FxHashSet};
use std::collections::VecDeque;

/// The number of an interval between two checkpoints; see `open_ops`.
pub type Epoch = u64;

/// The number of a slot change, counted since the activity log was opened. A region is durable once
/// its change is written.
pub type Ticket = u64;

/// A change to the content of one slot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SlotChange {
    pub slot: u32,
    /// The new content, or [`RegionKey::FREE`] if the slot is freed.
    pub key: RegionKey,
}

/// The dirty region that records an operation's change in the activity log.
#[derive(Clone, Copy, Debug)]
pub struct MarkedRegion {
    /// The region's key, which may be coarser than the requested one.
    pub key: RegionKey,
    /// The number of the slot change that must be written before the region is durable.
    pub ticket: Ticket,
    /// The epoch of the region's last use.
    pub last_used: Epoch,
}

/// The index of active regions, which operations consult without locking the table.
pub trait ActiveRegions {
    /// Removes a region and returns the epoch in which an operation last used it, or `None` if it
    /// was not active.
    fn take(&mut self, key: RegionKey) -> Option<Epoch>;
    /// Removes a region unless an operation used it after `stable_epoch`. Returns false if one did.
    fn take_if_idle(&mut self, key: RegionKey, stable_epoch: Epoch) -> bool;
}

#[derive(Clone, Copy)]
struct Slot {
    key: RegionKey,
    /// The last epoch (checkpoint interval) in which an operation marked the region through this
    /// table. Later uses of an active region bypass the table and are recorded only in the index of
    /// active regions.
    last_used: Epoch,
    /// The sequential number of the table change that stored this region in the slot.
    ticket: Ticket,
    /// True if the region is waiting to be freed: new operations no longer use it, and it is freed
    /// once the earlier ones are flushed on both nodes.
    retiring: bool,
}

const EMPTY: Slot = Slot {
    key: RegionKey::FREE,
    last_used: 0,
    ticket: 0,
    retiring: false,
};

/// The table of slots.
pub struct SlotTable {
    slots: Vec<Slot>,
    free: Vec<u32>,
    /// The slot index of each region that new operations may use, which excludes regions that are
    /// waiting to be freed.
    slot_by_key: FxHashMap<RegionKey, u32>,
    retiring: FxHashMap<RegionKey, u32>,
    /// Changes that have not been submitted to the disk.
    queue: VecDeque<SlotChange>,
    last_ticket: Ticket,
    clock_hand: usize,
    /// The latest epoch that was flushed on both nodes when a full scan last found no slot to
    /// evict. Scanning again is pointless until a later epoch has been flushed.
    no_idle_slots_at: Option<Epoch>,
    /// The number of regions added in this epoch, used to detect a burst of new regions. `recent`
    /// counts them per range of object IDs.
    new_regions: u32,
    recent: FxHashMap<RegionKey, u32>,
    /// Detects files that are written in creation order. Holds the last file whose first extent was
    /// marked dirty, and the number of consecutive such files with closely ascending object IDs.
    sequential_run: (ObjectId, u32),
    /// The number of files whose first extent was marked dirty in this epoch, for each range of
    /// neighbouring object IDs. The key is the range's first ID.
    neighbour_counts: FxHashMap<u64, u32>,
    /// The number of times that regions were replaced by coarser ones.
    pub coarsenings: u64,
}

impl SlotTable {
    /// Creates an empty table.
    pub fn new(slots: usize) -> SlotTable {
        let slots = slots.max(limits::ACTIVITY_LOG_SLOTS_MIN);
        SlotTable {
            slots: vec![EMPTY; slots],
            free: (0..slots as u32).rev().collect(),
            slot_by_key: FxHashMap::default(),
            retiring: FxHashMap::default(),
            queue: VecDeque::new(),
            last_ticket: 0,
            clock_hand: 0,
            no_idle_slots_at: None,
            new_regions: 0,
            recent: FxHashMap::default(),
            sequential_run: (ObjectId(0), 0),
            neighbour_counts: FxHashMap::default(),
            coarsenings: 0,
        }
    }

    /// Finds or adds the region that covers `key` for an operation of `epoch`. The operation may
    /// proceed once the slot change that the returned ticket numbers is on disk.
    ///
    /// Slots not used after `stable_epoch` may be evicted. `None` forbids eviction.
    pub fn mark_region_dirty(
        &mut self,
        key: RegionKey,
        epoch: Epoch,
        stable_epoch: Option<Epoch>,
        active: &mut impl ActiveRegions,
    ) -> MarkedRegion {
        let mut key = key;
        let mut counted = false;
        loop {
            if let Some(slot) = self.find_slot_containing_region(key) {
                return self.record_use(slot, epoch);
            }
            if !counted {
                counted = true;
                key = self.coarsen_region_during_burst(key);
                continue;
            }
            if let Some(slot) = self.cancel_pending_release_of_region(key) {
                return self.record_use(slot, epoch);
            }
            if let Some(slot) = self.allocate_slot(stable_epoch, active) {
                self.store_in_slot(slot, key, epoch);
                self.mark_following_files_dirty_in_advance(key, epoch);
                return self.record_use(slot, epoch);
            }
            self.coarsen_regions(epoch, active);
        }
    }

    fn record_use(&mut self, slot: u32, epoch: Epoch) -> MarkedRegion {
        let slot = &mut self.slots[slot as usize];
        slot.last_used = slot.last_used.max(epoch);
        MarkedRegion {
            key: slot.key,
            ticket: slot.ticket,
            last_used: slot.last_used,
        }
    }

    fn find_slot_containing_region(&self, key: RegionKey) -> Option<u32> {
        let above = Level::COARSER
            .iter()
            .filter(|l| **l > key.level())
            .map(|l| key.at_level(*l));
        std::iter::once(key)
            .chain(above)
            .find_map(|k| self.slot_by_key.get(&k).copied())
    }

    /// Reactivates a region that was waiting to be freed (retiring). It is still on disk, so this
    /// needs no write.
    fn cancel_pending_release_of_region(&mut self, key: RegionKey) -> Option<u32> {
        let slot = self.retiring.remove(&key)?;
        self.slots[slot as usize].retiring = false;
        self.slot_by_key.insert(key, slot);
        Some(slot)
    }

    fn store_in_slot(&mut self, slot: u32, key: RegionKey, epoch: Epoch) {
        let ticket = self.queue_change(slot, key);
        self.slots[slot as usize] = Slot {
            key,
            last_used: epoch,
            ticket,
            retiring: false,
        };
        self.slot_by_key.insert(key, slot);
    }

    fn queue_change(&mut self, slot: u32, key: RegionKey) -> Ticket {
        self.queue.push_back(SlotChange { slot, key });
        self.last_ticket += 1;
        self.last_ticket
    }

    fn release_slot(&mut self, slot: u32) {
        let old = std::mem::replace(&mut self.slots[slot as usize], EMPTY);
        if old.retiring {
            self.retiring.remove(&old.key);
        } else {
            self.slot_by_key.remove(&old.key);
        }
        self.queue_change(slot, RegionKey::FREE);
        self.free.push(slot);
    }

    /// Returns a free slot. If necessary, evicts a region whose operations are all flushed on both
    /// nodes.
    fn allocate_slot(
        &mut self,
        stable_epoch: Option<Epoch>,
        active: &mut impl ActiveRegions,
    ) -> Option<u32> {
        if let Some(slot) = self.free.pop() {
            return Some(slot);
        }
        let stable_epoch = stable_epoch?;
        if self.no_idle_slots_at == Some(stable_epoch) {
            return None;
        }
        for _ in 0..self.slots.len() {
            self.clock_hand = (self.clock_hand + 1) % self.slots.len();
            if self.deactivate_if_idle(self.clock_hand, stable_epoch, active) {
                self.release_slot(self.clock_hand as u32);
                return self.free.pop();
            }
        }
        self.no_idle_slots_at = Some(stable_epoch);
        None
    }

    fn deactivate_if_idle(
        &self,
        slot: usize,
        stable_epoch: Epoch,
        active: &mut impl ActiveRegions,
    ) -> bool {
        let Slot { key, last_used, .. } = self.slots[slot];
        !key.is_empty_slot() && last_used <= stable_epoch && active.take_if_idle(key, stable_epoch)
    }

    /// Widens `key` to a group of consecutive object IDs during a burst of new regions, each of
    /// which would otherwise cost a flush. An extent is widened only to a span in which many are
    /// dirty, because a resync must not read a whole large file for a few changes.
    fn coarsen_region_during_burst(&mut self, key: RegionKey) -> RegionKey {
        self.new_regions += 1;
        // First extents are not counted, because most of them belong to small files.
        if key.level() == Level::Extent && key.object_id_if_extent_index_is_zero().is_none() {
            let mut wide = key;
            for (level, threshold) in [
                (Level::Span, limits::ACTIVITY_LOG_BURST_GROUP),
                (Level::LargeSpan, limits::ACTIVITY_LOG_BURST_LARGE_SPAN),
            ] {
                let count = self.recent.entry(key.at_level(level)).or_default();
                *count += 1;
                if *count >= threshold && self.new_regions > limits::ACTIVITY_LOG_BURST_AFTER {
                    wide = key.at_level(level);
                }
            }
            return wide;
        }
        if key.level() != Level::Object || self.new_regions <= limits::ACTIVITY_LOG_BURST_AFTER {
            return key;
        }
        let mut wide = key;
        for (level, threshold) in [
            (Level::Group, limits::ACTIVITY_LOG_BURST_GROUP),
            (Level::LargeGroup, limits::ACTIVITY_LOG_BURST_REGION),
        ] {
            let count = self.recent.entry(key.at_level(level)).or_default();
            *count += 1;
            if *count < threshold {
                break;
            }
            wide = key.at_level(level);
        }
        wide
    }

    /// Marks the next files dirty in advance when files are written in creation order, so that one
    /// flush covers several. Only first extents are marked, which limits needless resync reads, and
    /// only while enough slots are free.
    fn mark_following_files_dirty_in_advance(&mut self, key: RegionKey, epoch: Epoch) {
        let Some(object) = key.object_id_if_extent_index_is_zero() else {
            return;
        };
        let is_sequential = object
            .0
            .checked_sub(self.sequential_run.0.0)
            .is_some_and(|steps| (1..=limits::ACTIVITY_LOG_WALK_STEP).contains(&steps));
        self.sequential_run = (
            object,
            if is_sequential {
                self.sequential_run.1 + 1
            } else {
                0
            },
        );
        if self.new_regions <= limits::ACTIVITY_LOG_BURST_AFTER {
            return;
        }
        if self.sequential_run.1 >= limits::ACTIVITY_LOG_WALK_AFTER {
            let last = object.0.saturating_add(limits::ACTIVITY_LOG_WALK_AHEAD);
            self.sequential_run.0 = ObjectId(last);
            self.mark_first_extents_dirty(object.0 + 1..=last, epoch);
        } else {
            self.mark_neighbouring_files_dirty_in_advance(object, epoch);
        }
    }

    /// Marks the first extent of every file in a range of neighbouring object IDs as dirty once
    /// enough files in that range have been written, in any order, because the others are likely to
    /// follow.
    fn mark_neighbouring_files_dirty_in_advance(&mut self, object: ObjectId, epoch: Epoch) {
        let first = object.0 - object.0 % limits::ACTIVITY_LOG_NEIGHBOURS;
        let count = self.neighbour_counts.entry(first).or_default();
        *count += 1;
        if *count == limits::ACTIVITY_LOG_NEIGHBOURS_AFTER {
            self.mark_first_extents_dirty(
                first.max(ObjectId::ROOT.0)
                    ..=first.saturating_add(limits::ACTIVITY_LOG_NEIGHBOURS - 1),
                epoch,
            );
        }
    }

    fn mark_first_extents_dirty(&mut self, objects: std::ops::RangeInclusive<u64>, epoch: Epoch) {
        for key in objects.map(|id| RegionKey::for_extent(ObjectId(id), 0)) {
            if self.find_slot_containing_region(key).is_some() || self.retiring.contains_key(&key) {
                continue;
            }
            if self.free.len() <= self.slots.len() / 8 {
                return;
            }
            let Some(slot) = self.free.pop() else { return };
            self.store_in_slot(slot, key, epoch);
        }
    }

    /// Frees a substantial part of the table by merging regions at the finest level that achieves
    /// this.
    fn coarsen_regions(&mut self, epoch: Epoch, active: &mut impl ActiveRegions) {
        self.coarsenings += 1;
        let min_gain = (self.slots.len() / 16).max(1);
        for level in Level::COARSER {
            let groups = self.group_slots_by_coarser_region(level);
            let gain: usize = groups.values().map(|members| members.len() - 1).sum();
            if gain < min_gain && level != Level::All {
                continue;
            }
            let largest = groups.values().map(Vec::len).max().unwrap_or(0);
            for (parent, members) in groups {
                if members.len() > 1 && members.len() >= largest / 2 {
                    self.merge_into_coarser_region(parent, &members, epoch, active);
                }
            }
            return;
        }
    }

    /// Groups the occupied slots by the coarser region at `level` that contains them.
    fn group_slots_by_coarser_region(&self, level: Level) -> FxHashMap<RegionKey, Vec<u32>> {
        let mut groups: FxHashMap<RegionKey, Vec<u32>> = FxHashMap::default();
        for (i, slot) in self.slots.iter().enumerate() {
            // Also include a slot that holds the coarser region itself but is waiting to be freed,
            // so that it is merged too.
            if !slot.key.is_empty_slot() && slot.key.level() <= level {
                groups
                    .entry(slot.key.at_level(level))
                    .or_default()
                    .push(i as u32);
            }
        }
        groups
    }

    fn merge_into_coarser_region(
        &mut self,
        parent: RegionKey,
        members: &[u32],
        epoch: Epoch,
        active: &mut impl ActiveRegions,
    ) {
        let mut last_used = epoch;
        for slot in members {
            let member = &self.slots[*slot as usize];
            last_used = last_used
                .max(member.last_used)
                .max(active.take(member.key).unwrap_or(0));
        }
        // Store the coarser region before freeing the regions that it contains. The changes reach
        // the disk in this order, so a crash between them loses no dirty region.
        let parent_slot = self
            .slot_by_key
            .get(&parent)
            .or_else(|| self.retiring.get(&parent))
            .copied();
        let parent_slot = parent_slot.unwrap_or(members[0]);
        let old = self.slots[parent_slot as usize];
        self.slot_by_key.remove(&old.key);
        self.retiring.remove(&old.key);
        let ticket = if old.key == parent {
            old.ticket
        } else {
            self.queue_change(parent_slot, parent)
        };
        self.slots[parent_slot as usize] = Slot {
            key: parent,
            last_used,
            ticket,
            retiring: false,
        };
        self.slot_by_key.insert(parent, parent_slot);
        for slot in members.iter().filter(|s| **s != parent_slot) {
            self.release_slot(*slot);
        }
    }

    /// Retires coarse regions at the end of `epoch`, so that new operations no longer rely on them.
    /// Objects that remain in use then get finer regions, and the coarse ones can eventually be
    /// cleared. `all` retires every region, which is used after a resync.
    pub fn deactivate_coarse_regions(
        &mut self,
        epoch: Epoch,
        all: bool,
        active: &mut impl ActiveRegions,
    ) {
        for i in 0..self.slots.len() {
            let Slot { key, retiring, .. } = self.slots[i];
            let coarse = key.level() > Level::Object
                || (key.level() > Level::Span && key.aspect() == Aspect::Content);
            if key.is_empty_slot() || retiring || !(coarse || all) {
                continue;
            }
            active.take(key);
            self.slot_by_key.remove(&key);
            self.retiring.insert(key, i as u32);
            self.slots[i].retiring = true;
            self.slots[i].last_used = self.slots[i].last_used.max(epoch);
        }
    }

    /// Resets the counters that detect when many regions are marked dirty in a short time.
    pub fn reset_burst_detection(&mut self) {
        self.new_regions = 0;
        self.recent.clear();
        self.neighbour_counts.clear();
    }

    /// Frees regions whose operations are all flushed on both nodes, if they are waiting to be
    /// freed (retiring) or have been unused since `idle_epoch`.
    pub fn clear_regions_flushed_on_both_nodes(
        &mut self,
        stable_epoch: Epoch,
        idle_epoch: Epoch,
        active: &mut impl ActiveRegions,
    ) {
        let idle_epoch = idle_epoch.min(stable_epoch);
        for i in 0..self.slots.len() {
            let limit = if self.slots[i].retiring {
                stable_epoch
            } else {
                idle_epoch
            };
            if self.deactivate_if_idle(i, limit, active) {
                self.release_slot(i as u32);
            }
        }
    }

    /// Restores a region that was recovered from disk.
    pub fn restore_region(&mut self, key: RegionKey, active: &mut impl ActiveRegions) {
        self.reset_burst_detection();
        self.mark_region_dirty(key, 0, None, active);
    }

    /// Takes up to `max` changes for writing, in order.
    pub fn take_queued_changes(&mut self, max: usize) -> Vec<SlotChange> {
        let n = self.queue.len().min(max);
        self.queue.drain(..n).collect()
    }

    /// Requeues changes whose write failed.
    pub fn requeue(&mut self, changes: &[SlotChange]) {
        changes.iter().rev().for_each(|c| self.queue.push_front(*c));
    }

    /// Returns the number (ticket) of the newest slot change.
    pub fn last_ticket(&self) -> Ticket {
        self.last_ticket
    }

    /// Returns the epoch in which the region stored by slot change number `ticket` was last used,
    /// or `None` if the region has since been freed or replaced, or is waiting to be freed.
    pub fn last_used_epoch_if_region_still_in_slot(
        &self,
        change: SlotChange,
        ticket: Ticket,
    ) -> Option<Epoch> {
        let slot = self.slots[change.slot as usize];
        let is_current =
            !change.key.is_empty_slot() && slot.key == change.key && slot.ticket == ticket;
        (is_current && !slot.retiring).then_some(slot.last_used)
    }

    /// Empties the table without queueing changes. The caller must record on disk that all slots
    /// are free.
    pub fn reset(&mut self) {
        let (last_ticket, coarsenings) = (self.last_ticket, self.coarsenings);
        *self = SlotTable {
            last_ticket,
            coarsenings,
            ..SlotTable::new(self.slots.len())
        };
    }

    /// Returns the contents of all slots.
    pub fn snapshot_slot_keys(&self) -> Vec<RegionKey> {
        self.slots.iter().map(|s| s.key).collect()
    }

    /// Returns the regions that new operations may use, each with the epoch of its last use.
    pub fn active_regions(&self) -> impl Iterator<Item = (RegionKey, Epoch)> + '_ {
        self.slot_by_key
            .iter()
            .map(|(key, slot)| (*key, self.slots[*slot as usize].last_used))
    }

    /// Returns the number of slots in use.
    pub fn used_slot_count(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Returns all dirty regions. Objects above `high_water` are included implicitly.
    pub fn to_dirty_set(&self, high_water: ObjectId) -> DirtySet {
        DirtySet::new(self.slots.iter().map(|s| s.key), high_water)
    }
}

/// The regions that may differ between the two replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirtySet {
    keys: FxHashSet<RegionKey>,
    /// The ID high-water mark. Objects above it are implicitly dirty.
    pub id_high_water: ObjectId,
}

impl DirtySet {
    /// Creates a set from `keys`, skipping empty slots.
    pub fn new(keys: impl IntoIterator<Item = RegionKey>, id_high_water: ObjectId) -> DirtySet {
        DirtySet {
            keys: keys.into_iter().filter(|k| !k.is_empty_slot()).collect(),
            id_high_water,
        }
    }

    pub fn everything() -> DirtySet {
        DirtySet::new(Aspect::ALL.map(RegionKey::for_all_objects), ObjectId(0))
    }

    /// Returns the union of both sets.
    pub fn union(&self, other: &DirtySet) -> DirtySet {
        DirtySet::new(
            self.keys().chain(other.keys()),
            self.id_high_water.min(other.id_high_water),
        )
    }

    /// Makes all objects with an ID above `high_water` dirty, by lowering the ID high-water mark if
    /// necessary.
    pub fn with_objects_dirty_above_id(mut self, high_water: ObjectId) -> DirtySet {
        self.id_high_water = self.id_high_water.min(high_water);
        self
    }

    /// Returns a superset with at most `limit` keys, in which no key is finer than an object.
    /// `limit` must be at least 3: one key each for content, directory entries and attributes.
    pub fn coarsened(&self, limit: usize) -> DirtySet {
        let at = |level: Level| {
            let keys = self.keys().map(|key| key.at_level(level.max(key.level())));
            DirtySet::new(keys, self.id_high_water)
        };
        let mut candidates = Level::COARSER
            .into_iter()
            .filter(|level| *level >= Level::Object)
            .map(at);
        let fitting = candidates.find(|set| set.len() <= limit);
        fitting.unwrap_or_else(DirtySet::everything)
    }

    /// Returns the dirty byte ranges (start and exclusive end) of each file, sorted and disjoint.
    /// Regions that cover whole objects are not included.
    pub fn ranges_by_file(&self) -> FxHashMap<ObjectId, Vec<(u64, u64)>> {
        let mut files: FxHashMap<ObjectId, Vec<(u64, u64)>> = FxHashMap::default();
        for key in self.keys().filter(|key| key.level() < Level::Object) {
            let (offset, length) = key.byte_range();
            files
                .entry(key.object_id_range().0)
                .or_default()
                .push((offset, offset + length));
        }
        for ranges in files.values_mut() {
            // Two regions overlap only if one contains the other.
            ranges.sort_unstable_by_key(|(from, to)| (*from, std::cmp::Reverse(*to)));
            ranges.dedup_by(|next, previous| next.1 <= previous.1);
        }
        files
    }

    /// Encodes the regions for the wire (see [`DirtySet::from_wire`]).
    pub fn to_wire(&self) -> Vec<(u64, u64)> {
        self.keys.iter().map(|key| (key.base, key.tail)).collect()
    }

    /// Decodes the peer's regions. If any key is invalid or of an unknown kind, everything is
    /// dirty.
    pub fn from_wire(
        keys: impl IntoIterator<Item = (u64, u64)>,
        id_high_water: ObjectId,
    ) -> DirtySet {
        let keys: Option<Vec<RegionKey>> = keys
            .into_iter()
            .map(|(base, tail)| RegionKey::try_from_raw(base, tail))
            .collect();
        keys.map_or_else(DirtySet::everything, |keys| {
            DirtySet::new(keys, id_high_water)
        })
    }

    /// Returns true if `key` is dirty, directly, through a coarser region, or because it is above
    /// the high-water mark.
    pub fn covers(&self, key: RegionKey) -> bool {
        key.object_id_range().0 > self.id_high_water
            || self.keys.contains(&key)
            || Level::COARSER
                .iter()
                .any(|l| *l > key.level() && self.keys.contains(&key.at_level(*l)))
    }

    /// Returns true if the set has no regions. Objects above the high-water mark are still dirty.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Returns true if the content, directory entries and attributes of every object are dirty.
    pub fn is_everything(&self) -> bool {
        Aspect::ALL
            .iter()
            .all(|a| self.keys.contains(&RegionKey::for_all_objects(*a)))
    }

    /// Returns the regions in arbitrary order. Coarse regions and finer ones inside them may both
    /// appear.
    pub fn keys(&self) -> impl Iterator<Item = RegionKey> + '_ {
        self.keys.iter().copied()
    }

    /// Returns the number of regions.
    pub fn len(&self) -> usize {
        self.keys.len()
    }
}
