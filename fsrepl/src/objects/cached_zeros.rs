//! The parts of files that may be both a hole in the backing file and a page in the mount's cache.
//!
//! A store to a shared mapping fills such a hole without any request to the engine. A page enters
//! the cache only through a read or a write, however, and a hole consists of zeros.
//!
//! Invariant: a range is recorded before the kernel receives the reply that fills its pages, and is
//! removed only by a caller that then drops them, or when the kernel forgets the file.

use crate::id::ObjectId;
use crate::ranges::{Range, RangeSet};
use parking_lot::RwLock;
use rustc_hash::FxHashMap;
use rustix::fd::AsFd;
use rustix::fs::Stat;

/// The number of ranges of one file above which they are merged into one.
const MAX_RANGES: usize = 256;
/// The unit of `st_blocks`, and the smallest possible hole.
const SECTOR_BYTES: u64 = 512;

pub struct CachedZeros {
    page_bytes: u64,
    /// The size and alignment of the smallest hole, at most `page_bytes`.
    block_bytes: u64,
    /// No set is empty. Only the lock of the object table may be taken while this one is held.
    files: RwLock<FxHashMap<ObjectId, RangeSet>>,
}

impl CachedZeros {
    /// `root` is a directory of the backing file system.
    pub(super) fn new(root: impl AsFd) -> CachedZeros {
        let page_bytes = rustix::param::page_size() as u64;
        let block_bytes = rustix::fs::fstatvfs(root).map_or(SECTOR_BYTES, |fs| fs.f_frsize);
        CachedZeros {
            page_bytes,
            block_bytes: block_bytes.clamp(SECTOR_BYTES, page_bytes),
            files: RwLock::default(),
        }
    }

    /// Records that the kernel caches `data` at `offset`, if its pages may contain a hole. Returns
    /// true if that changes the file's attributes.
    pub fn record_transfer(&self, id: ObjectId, offset: u64, data: &[u8]) -> bool {
        let end = offset + data.len() as u64;
        let page_end = end.next_multiple_of(self.page_bytes);
        // The rest of the last page becomes a hole if the file is extended.
        let has_unused_block = end.next_multiple_of(self.block_bytes) < page_end;
        if !has_unused_block && !has_zero_block(offset, data, self.block_bytes) {
            return false;
        }
        self.add(id, (offset - offset % self.page_bytes, page_end))
    }

    /// Records `range`. Returns true if the file had none.
    pub fn add(&self, id: ObjectId, (from, to): Range) -> bool {
        let mut files = self.files.write();
        let ranges = files.entry(id).or_default();
        let is_first = ranges.is_empty();
        ranges.add(from, to);
        if ranges.len() > MAX_RANGES {
            ranges.fill_gaps();
        }
        is_first
    }

    /// Removes and returns the recorded parts of `range`, in ascending order.
    pub fn take(&self, id: ObjectId, (from, to): Range) -> Vec<Range> {
        let mut files = self.files.write();
        let Some(ranges) = files.get_mut(&id) else {
            return Vec::new();
        };
        let taken = ranges.remove(from, to);
        if ranges.is_empty() {
            files.remove(&id);
        }
        taken
    }

    pub fn has_ranges(&self, id: ObjectId) -> bool {
        self.files.read().contains_key(&id)
    }

    /// Removes the ranges of a file if `is_uncached`, which is called with the lock held, confirms
    /// that no new read has begun.
    pub(super) fn forget(&self, id: ObjectId, is_uncached: impl FnOnce() -> bool) {
        let mut files = self.files.write();
        if files.contains_key(&id) && is_uncached() {
            files.remove(&id);
        }
    }

    /// Makes a file that may have received a store appear to have a block. `tar --sparse` reads
    /// nothing from a file without any.
    pub fn adjust_block_count(&self, id: ObjectId, stat: &mut Stat) {
        if stat.st_blocks == 0 && stat.st_size > 0 && self.has_ranges(id) {
            stat.st_blocks = (self.page_bytes / SECTOR_BYTES) as _;
        }
    }
}

/// Returns true if `data`, which begins at `offset`, has only zeros in one of the file's blocks.
fn has_zero_block(offset: u64, data: &[u8], block_bytes: u64) -> bool {
    let head_bytes = (offset.next_multiple_of(block_bytes) - offset) as usize;
    let (head, rest) = data.split_at(head_bytes.min(data.len()));
    let mut blocks = rest.chunks(block_bytes as usize).chain([head]);
    // The comparison of a block with itself, shifted by one byte, uses the fast `memcmp`.
    blocks.any(|block| block.first() == Some(&0) && block[1..] == block[..block.len() - 1])
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: ObjectId = ObjectId::FIRST;

    fn list_recorded(block_bytes: u64, offset: u64, data: &[u8]) -> Vec<Range> {
        let zeros = CachedZeros {
            page_bytes: 4096,
            block_bytes,
            files: RwLock::default(),
        };
        zeros.record_transfer(FILE, offset, data);
        let taken = zeros.take(FILE, (0, u64::MAX));
        assert!(!zeros.has_ranges(FILE));
        taken
    }

    #[test]
    fn only_pages_that_may_contain_a_hole_are_recorded() {
        let mut page = [1; 4096];
        page[1024..2048].fill(0);
        assert_eq!(list_recorded(1024, 4096, &page), [(4096, 8192)]);
        assert_eq!(list_recorded(4096, 4096, &page), []);
        assert_eq!(list_recorded(4096, 4096, &[0; 100]), [(4096, 8192)]);
        assert_eq!(list_recorded(4096, 4096, &[1; 100]), []);
        assert_eq!(list_recorded(1024, 4096, &[1; 100]), [(4096, 8192)]);
        assert_eq!(list_recorded(4096, 4095, &[0, 1]), [(0, 8192)]);
        assert_eq!(list_recorded(1024, 4096, &[]), []);
    }
}
