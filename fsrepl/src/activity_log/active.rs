//! A sharded index of the active regions: those that are already durably marked dirty. An operation
//! can modify such a region without locking the activity log's slot table.

use super::key::{Level, RegionKey};
use super::set::{ActiveRegions, Epoch};
use crossbeam::utils::CachePadded;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;

const SHARDS: usize = 64;

#[derive(Default)]
struct ActiveShard {
    regions: FxHashMap<RegionKey, Epoch>,
    hits: u64,
}

/// The regions that are durably marked dirty, each with the epoch (checkpoint interval) of its last
/// use.
pub struct ActiveIndex {
    shards: Vec<CachePadded<Mutex<ActiveShard>>>,
    /// The number of active regions at each granularity (`Level`). Lookups skip granularities that
    /// have none.
    levels: [AtomicUsize; Level::COARSER.len() + 1],
}

impl ActiveIndex {
    /// Creates an empty index.
    pub fn new() -> ActiveIndex {
        ActiveIndex {
            shards: (0..SHARDS).map(|_| Default::default()).collect(),
            levels: Default::default(),
        }
    }

    fn shard_for(&self, key: RegionKey) -> &Mutex<ActiveShard> {
        let mixed = (key.base ^ key.tail.rotate_left(29)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        &self.shards[(mixed >> 58) as usize]
    }

    /// Returns `key`, and the regions that contain it at the levels that are in use.
    fn list_covering_keys(&self, key: RegionKey) -> impl Iterator<Item = RegionKey> {
        let coarser = Level::COARSER
            .into_iter()
            .filter(move |level| *level > key.level())
            .filter(|level| self.levels[*level as usize].load(SeqCst) != 0);
        std::iter::once(key).chain(coarser.map(move |level| key.at_level(level)))
    }

    /// Returns true if an active region is `key` or contains it. That region may be cleared
    /// at any time.
    pub fn is_covered(&self, key: RegionKey) -> bool {
        self.list_covering_keys(key)
            .any(|key| self.shard_for(key).lock().regions.contains_key(&key))
    }

    /// Like [`ActiveIndex::is_covered`], and records that the region was used in `epoch`.
    pub fn touch_active_region_covering_key(&self, key: RegionKey, epoch: Epoch) -> bool {
        self.list_covering_keys(key)
            .any(|key| self.touch_active_region_with_exact_key(key, epoch))
    }

    fn touch_active_region_with_exact_key(&self, key: RegionKey, epoch: Epoch) -> bool {
        let mut shard = self.shard_for(key).lock();
        let Some(last_used) = shard.regions.get_mut(&key) else {
            return false;
        };
        *last_used = epoch.max(*last_used);
        shard.hits += 1;
        true
    }

    /// Adds a region whose dirty mark has been written to disk.
    pub fn insert_persisted_region(&self, key: RegionKey, last_used: Epoch) {
        let mut shard = self.shard_for(key).lock();
        if let Some(existing) = shard.regions.get_mut(&key) {
            *existing = last_used.max(*existing);
            return;
        }
        shard.regions.insert(key, last_used);
        self.levels[key.level() as usize].fetch_add(1, SeqCst);
    }

    /// Removes all regions.
    pub fn clear(&self) {
        self.shards.iter().for_each(|s| s.lock().regions.clear());
        self.levels.iter().for_each(|l| l.store(0, SeqCst));
    }

    /// Returns the number of successful lookups so far.
    pub fn lookup_hit_count(&self) -> u64 {
        self.shards.iter().map(|s| s.lock().hits).sum()
    }
}

impl ActiveRegions for &ActiveIndex {
    fn take(&mut self, key: RegionKey) -> Option<Epoch> {
        let last_used = self.shard_for(key).lock().regions.remove(&key);
        if last_used.is_some() {
            self.levels[key.level() as usize].fetch_sub(1, SeqCst);
        }
        last_used
    }

    fn take_if_idle(&mut self, key: RegionKey, stable_epoch: Epoch) -> bool {
        let mut shard = self.shard_for(key).lock();
        if shard
            .regions
            .get(&key)
            .is_some_and(|last_used| *last_used > stable_epoch)
        {
            return false;
        }
        if shard.regions.remove(&key).is_some() {
            self.levels[key.level() as usize].fetch_sub(1, SeqCst);
        }
        true
    }
}
