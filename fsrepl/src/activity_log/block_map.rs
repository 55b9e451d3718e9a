//! An in-memory bitmap of the recently written blocks of a volume, without I/O.
//!
//! The regions on disk are large, so that they rarely need a flush. While the primary keeps
//! running, this map narrows them to the blocks that a resync must compare. Every region that
//! covers part of a file must be recorded here too, whatever its origin.

use super::key::{Level, RegionKey};
use super::set::Epoch;
use crate::id::ObjectId;
use crate::limits::{ACTIVITY_LOG_EXTENT, BLOCK_MAP_PAGES, BLOCK_MAP_RANGES};
use rustc_hash::FxHashMap;

const BLOCK_BYTES: u64 = ACTIVITY_LOG_EXTENT / u64::BITS as u64;
const EXTENTS_PER_PAGE: u64 = 64;
/// The number of epochs for which a write stays recorded after both nodes have flushed it. An
/// incremental resync accepts a secondary that is one checkpoint behind.
const RETAINED_EPOCHS: Epoch = 2;

/// The written blocks of one extent.
#[derive(Clone, Copy, Default)]
struct ExtentBlocks {
    mask: u64,
    /// The mask is obsolete once this epoch is stable.
    expires: Epoch,
}

impl ExtentBlocks {
    fn dirty_mask(self, stable_epoch: Option<Epoch>) -> u64 {
        if Some(self.expires) > stable_epoch {
            self.mask
        } else {
            0
        }
    }
}

/// The blocks in which the replicas may differ.
#[derive(Default)]
pub struct BlockMap {
    pages: FxHashMap<(ObjectId, u64), Box<[ExtentBlocks; EXTENTS_PER_PAGE as usize]>>,
    /// A change did not fit, so the map is incomplete until this epoch is stable.
    overflow_expires: Option<Epoch>,
    /// The latest epoch whose operations both nodes have flushed.
    pub stable_epoch: Option<Epoch>,
}

impl BlockMap {
    /// Records a change of `length` bytes at `offset`.
    pub fn record_write(&mut self, object: ObjectId, offset: u64, length: u64, epoch: Epoch) {
        self.record(object, (offset, length), epoch + RETAINED_EPOCHS);
    }

    /// Records that any block of a region may differ. Regions of whole objects are never narrowed,
    /// and need no record.
    pub fn record_region(&mut self, key: RegionKey, epoch: Epoch) {
        if key.level() < Level::Object {
            self.record(key.object_id_range().0, key.byte_range(), epoch);
        }
    }

    fn record(&mut self, object: ObjectId, (offset, length): (u64, u64), expires: Epoch) {
        let (mut at, end) = (offset, offset.saturating_add(length));
        while at < end {
            let extent = at / ACTIVITY_LOG_EXTENT;
            let key = (object, extent / EXTENTS_PER_PAGE);
            if self.pages.len() >= BLOCK_MAP_PAGES && !self.pages.contains_key(&key) {
                self.overflow_expires = self.overflow_expires.max(Some(expires));
                return;
            }
            let start = extent * ACTIVITY_LOG_EXTENT;
            let until = end.min(start.saturating_add(ACTIVITY_LOG_EXTENT));
            let (first, last) = (
                (at - start) / BLOCK_BYTES,
                (until - 1 - start) / BLOCK_BYTES,
            );
            let new_page = || Box::new([ExtentBlocks::default(); EXTENTS_PER_PAGE as usize]);
            let page = self.pages.entry(key).or_insert_with(new_page);
            let blocks = &mut page[(extent % EXTENTS_PER_PAGE) as usize];
            let written = (u64::MAX << first) & (u64::MAX >> (63 - last));
            blocks.mask = blocks.dirty_mask(self.stable_epoch) | written;
            blocks.expires = blocks.expires.max(expires);
            at = until;
        }
    }

    /// Appends the dirty parts of `from..to`, which consists of whole extents, to `ranges`. Beyond
    /// [`BLOCK_MAP_RANGES`], the range is appended as a whole.
    pub fn append_dirty_ranges(
        &self,
        object: ObjectId,
        (from, to): (u64, u64),
        ranges: &mut Vec<(u64, u64)>,
    ) {
        for extent in from / ACTIVITY_LOG_EXTENT..to / ACTIVITY_LOG_EXTENT {
            let start = extent * ACTIVITY_LOG_EXTENT;
            if self.overflow_expires > self.stable_epoch || ranges.len() >= BLOCK_MAP_RANGES {
                return ranges.push((start, to));
            }
            let Some(page) = self.pages.get(&(object, extent / EXTENTS_PER_PAGE)) else {
                continue;
            };
            let mut mask = page[(extent % EXTENTS_PER_PAGE) as usize].dirty_mask(self.stable_epoch);
            while mask != 0 {
                let first = mask.trailing_zeros();
                let end = first + (mask >> first).trailing_ones();
                mask &= u64::MAX.unbounded_shl(end);
                let [from, to] = [first, end].map(|block| start + u64::from(block) * BLOCK_BYTES);
                match ranges.last_mut() {
                    Some(last) if last.1 == from => last.1 = to,
                    _ => ranges.push((from, to)),
                }
            }
        }
    }
}
