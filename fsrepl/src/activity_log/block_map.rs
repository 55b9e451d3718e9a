//! The dirty bitmap: the blocks of files and volumes that may differ on the secondary. This module
//! performs no I/O.
//!
//! The regions of the activity log are large, so that they rarely need a flush. The bitmap narrows
//! them to the blocks that a resync must visit. Every region that covers part of a file must
//! therefore be backed by a record here, whatever its origin.
//!
//! The bitmap consists of layers. A layer is dropped as a whole when its epoch is stable, so a file
//! that is written continuously does not accumulate bits. A layer of level 0 has one bit for 4 KiB,
//! and each further level is 16 times coarser.
//!
//! Invariant: a resync visits every recorded block, except for
//! - the operations before a checkpoint that both nodes completed in sync, if the secondary reports
//!   that its disk holds everything up to that checkpoint; and
//! - the writes that are replicated during the same resync.
//!
//! Both exceptions end with the resync, and neither removes a record. Whether a visited block is
//! sent or compared affects only the cost.

use super::key::{Level, RegionKey};
use super::set::Epoch;
use crate::id::{ObjectId, Seq};
use crate::limits::{
    ACTIVITY_LOG_EXTENT, BLOCK_MAP_LIST_BYTES, BLOCK_MAP_PAGES, BLOCK_MAP_PAGES_PER_CHANGE,
    COMPARE_BLOCK, COMPARE_FINE, RESYNC_MAX_GAP,
};
use crate::ranges::{Range, split_range};
use rustc_hash::FxHashMap;
use std::collections::BTreeMap;
use uuid::Uuid;
use zerocopy::little_endian::U64;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

type Page = [u64; PAGE_WORDS];
/// The pages of one layer, by object and page number.
type Pages = FxHashMap<(ObjectId, u64), Box<Page>>;

const PAGE_WORDS: usize = 16;
const PAGE_BITS: u64 = PAGE_WORDS as u64 * 64;
/// The number of blocks that one block of the next level covers.
const FANOUT: u64 = 16;
const GROUP_MASK: u64 = (1 << FANOUT) - 1;
const EXACT_LEVEL: u32 = 0;
const UNCERTAIN_LEVEL: u32 = 1;
const MAX_LEVEL: u32 = 8;
/// The number of epochs for which a write stays recorded after both nodes have flushed it. An
/// incremental resync accepts a secondary that is one checkpoint behind.
const RETAINED_EPOCHS: Epoch = 2;

const fn block_bytes(level: u32) -> u64 {
    COMPARE_FINE as u64 * FANOUT.pow(level)
}

const fn page_bytes(level: u32) -> u64 {
    block_bytes(level) * PAGE_BITS
}

const _: () = assert!(page_bytes(EXACT_LEVEL) == ACTIVITY_LOG_EXTENT);
const _: () = assert!(block_bytes(UNCERTAIN_LEVEL) == COMPARE_BLOCK as u64);

/// The parts of a file that may differ. Each list is sorted, and no two ranges overlap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DirtyBlocks {
    /// Data that is sent without a comparison, which would cost more than it could save.
    pub unsent: Vec<Range>,
    /// Data that the secondary may have. The ranges are aligned to [`COMPARE_BLOCK`].
    pub uncertain: Vec<Range>,
}

impl DirtyBlocks {
    /// Returns the number of bytes that lie within a file of `size` bytes.
    pub fn count_bytes_below(&self, size: u64) -> u64 {
        let length = |(from, to): &Range| to.min(&size).saturating_sub(*from);
        self.unsent.iter().chain(&self.uncertain).map(length).sum()
    }

    /// Appends an uncertain range.
    pub fn push_uncertain(&mut self, (from, to): Range) {
        match self.uncertain.last_mut() {
            Some(last) if last.1 == from => last.1 = to,
            _ => self.uncertain.push((from, to)),
        }
    }

    /// Appends an unsent range. A short gap costs less to send than a separate disk request, and is
    /// included unless that would more than double the traffic.
    fn push_unsent(&mut self, (from, to): Range) {
        match self.unsent.last_mut() {
            Some(last) if from - last.1 <= RESYNC_MAX_GAP.min(to - from) => last.1 = to,
            _ => self.unsent.push((from, to)),
        }
    }
}

/// Splits dirty regions into parts whose blocks can be listed at once.
pub fn split_regions(regions: &[Range]) -> impl Iterator<Item = Range> {
    regions
        .iter()
        .flat_map(|region| split_range(*region, BLOCK_MAP_LIST_BYTES as usize))
}

/// Returns the number of dirty bytes in `regions` of a file of `size` bytes. `narrow` lists the
/// dirty blocks of one part.
pub fn count_dirty_bytes(
    regions: &[Range],
    size: u64,
    narrow: impl Fn(Range, &mut DirtyBlocks),
) -> u64 {
    let count = |part| {
        let mut blocks = DirtyBlocks::default();
        narrow(part, &mut blocks);
        blocks.count_bytes_below(size)
    };
    let parts = split_regions(regions).take_while(|(from, _)| *from < size);
    parts.map(count).sum()
}

// A gap that is sent cannot contain an uncertain block.
const _: () = assert!(RESYNC_MAX_GAP < COMPARE_BLOCK as u64);

/// The reason why the blocks of a layer were recorded.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Origin {
    /// A whole region, or a record of the previous run. It is never skipped.
    Unknown,
    /// A whole region that is dirty on the connected secondary, which may have finer records of it.
    /// It is never skipped.
    Secondary,
    /// A write while no secondary was connected.
    Unsent,
    /// An operation that a secondary may have received.
    Sent,
    /// A write that is replicated during the running resync.
    Live,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct LayerKey {
    /// The layer is obsolete once this epoch is stable.
    expires: Epoch,
    level: u32,
    origin: Origin,
}

impl LayerKey {
    /// Returns the key for the operations of `epoch`.
    fn for_operations(epoch: Epoch, level: u32, origin: Origin) -> LayerKey {
        LayerKey {
            expires: epoch + RETAINED_EPOCHS,
            level,
            origin,
        }
    }

    /// Returns true if the layer is finer than a comparison needs, and may have to be compared.
    fn is_exact_and_sent(&self) -> bool {
        self.level == EXACT_LEVEL && self.origin == Origin::Sent
    }
}

/// The blocks in which the replicas may differ.
pub struct BlockMap {
    layers: BTreeMap<LayerKey, Pages>,
    /// Too many files have changed, so every block counts as uncertain until this epoch is stable.
    overflow_expires: Option<Epoch>,
    is_connected: bool,
    is_resyncing: bool,
    /// The last epoch that a checkpoint in sync has covered, and the checkpoint's last operation.
    checkpoint: Option<(Epoch, Seq)>,
    /// The last epoch whose operations the secondary of the running resync has on its disk.
    confirmed: Option<Epoch>,
    max_pages: usize,
}

impl Default for BlockMap {
    fn default() -> BlockMap {
        BlockMap::with_capacity(BLOCK_MAP_PAGES)
    }
}

impl BlockMap {
    /// Creates an empty map that becomes coarser instead of exceeding `max_pages`.
    pub fn with_capacity(max_pages: usize) -> BlockMap {
        BlockMap {
            layers: BTreeMap::new(),
            overflow_expires: None,
            is_connected: false,
            is_resyncing: false,
            checkpoint: None,
            confirmed: None,
            max_pages,
        }
    }

    /// Records whether a secondary is connected. After a session, any block may have been sent.
    pub fn set_connected(&mut self, is_connected: bool) {
        if std::mem::replace(&mut self.is_connected, is_connected) && !is_connected {
            self.coarsen_layers(|key| key.level == EXACT_LEVEL && key.origin != Origin::Sent);
            // The secondary may have cleared its records before the next session.
            self.change_origin(Origin::Secondary, Origin::Unknown);
        }
    }

    /// Records that both nodes, in sync, have flushed all operations up to `seq`, which include
    /// those of `epoch`.
    pub fn record_checkpoint(&mut self, epoch: Epoch, seq: Seq) {
        self.checkpoint = Some((epoch, seq));
    }

    /// Hides the blocks that a resync need not visit, until [`BlockMap::end_resync`]. Every later
    /// write to a partially dirty file must be replicated. The secondary's disk holds all
    /// operations up to `flushed`.
    pub fn begin_resync(&mut self, flushed: Option<Seq>) {
        let checkpoint = self.checkpoint.filter(|(_, seq)| Some(*seq) <= flushed);
        self.confirmed = checkpoint.map(|(epoch, _)| epoch);
        self.is_resyncing = true;
    }

    /// Makes all blocks visible again, whether or not the resync has succeeded.
    pub fn end_resync(&mut self) {
        (self.is_resyncing, self.confirmed) = (false, None);
        self.change_origin(Origin::Live, Origin::Sent);
    }

    fn change_origin(&mut self, from: Origin, origin: Origin) {
        for key in self.select_layers(|key| key.origin == from) {
            let old = self.layers.remove(&key).unwrap_or_default();
            let new = self.layers.entry(LayerKey { origin, ..key }).or_default();
            for (place, page) in old {
                add_bits(new.entry(place).or_default(), *page);
            }
        }
    }

    fn is_hidden(&self, key: &LayerKey) -> bool {
        match key.origin {
            Origin::Unknown | Origin::Secondary => false,
            Origin::Unsent | Origin::Sent => Some(key.expires - RETAINED_EPOCHS) <= self.confirmed,
            Origin::Live => true,
        }
    }

    /// Records a write of `length` bytes at `offset`.
    pub fn record_write(&mut self, object: ObjectId, offset: u64, length: u64, epoch: Epoch) {
        let (level, origin) = match (self.is_resyncing, self.is_connected) {
            (true, _) => (UNCERTAIN_LEVEL, Origin::Live),
            (false, true) => (EXACT_LEVEL, Origin::Sent),
            (false, false) => (EXACT_LEVEL, Origin::Unsent),
        };
        let layer = LayerKey::for_operations(epoch, level, origin);
        self.record(object, (offset, length), layer);
    }

    /// Records another operation, which may leave some of the `length` bytes at `offset` unchanged.
    pub fn record_change(&mut self, object: ObjectId, offset: u64, length: u64, epoch: Epoch) {
        let layer = LayerKey::for_operations(epoch, UNCERTAIN_LEVEL, Origin::Sent);
        self.record(object, (offset, length), layer);
    }

    /// Records that any block of a region may differ. Regions of whole objects are never narrowed,
    /// and need no record.
    pub fn record_region(&mut self, key: RegionKey, epoch: Epoch) {
        self.record_region_from(Origin::Unknown, key, epoch);
    }

    /// Like [`BlockMap::record_region`], for a region that the connected secondary has reported.
    pub fn record_region_of_secondary(&mut self, key: RegionKey, epoch: Epoch) {
        self.record_region_from(Origin::Secondary, key, epoch);
    }

    fn record_region_from(&mut self, origin: Origin, key: RegionKey, epoch: Epoch) {
        if key.level() < Level::Object {
            let layer = LayerKey {
                expires: epoch,
                level: UNCERTAIN_LEVEL,
                origin,
            };
            self.record(key.object_id_range().0, key.byte_range(), layer);
        }
    }

    fn record(&mut self, object: ObjectId, (offset, length): Range, finest: LayerKey) {
        if length == 0 || Some(finest.expires) <= self.overflow_expires {
            return;
        }
        let level = (finest.level..MAX_LEVEL)
            .find(|level| length / page_bytes(*level) <= BLOCK_MAP_PAGES_PER_CHANGE)
            .unwrap_or(MAX_LEVEL);
        let pages = self.layers.entry(LayerKey { level, ..finest }).or_default();
        let (block, last) = (block_bytes(level), offset.saturating_add(length - 1));
        set_bits(pages, object, (offset / block, last / block + 1));
        if self.count_pages() > self.max_pages {
            self.release_memory();
        }
    }

    /// Returns the number of pages in all layers.
    pub fn count_pages(&self) -> usize {
        self.layers.values().map(Pages::len).sum()
    }

    /// Coarsens the largest layers until a quarter of the capacity is free. Replicated writes lose
    /// their precision first, because a resync rarely needs it.
    fn release_memory(&mut self) {
        while self.count_pages() > self.max_pages / 4 * 3
            && let Some((&key, _)) = self
                .layers
                .iter()
                .max_by_key(|(key, pages)| (key.is_exact_and_sent(), pages.len()))
        {
            self.coarsen_layer(key);
        }
    }

    fn select_layers(&self, is_selected: impl Fn(&LayerKey) -> bool) -> Vec<LayerKey> {
        self.layers.keys().copied().filter(is_selected).collect()
    }

    fn coarsen_layers(&mut self, is_selected: impl Fn(&LayerKey) -> bool) {
        for key in self.select_layers(is_selected) {
            self.coarsen_layer(key);
        }
    }

    fn coarsen_layer(&mut self, key: LayerKey) {
        let fine = self.layers.remove(&key).unwrap_or_default();
        if key.level == MAX_LEVEL {
            self.overflow_expires = self.overflow_expires.max(Some(key.expires));
            return;
        }
        let level = key.level + 1;
        let coarse = self.layers.entry(LayerKey { level, ..key }).or_default();
        for ((object, number), page) in fine {
            // One page becomes one word of a page of the next level.
            let word = select_groups(&page, |bits| bits != 0);
            coarse.entry((object, number / FANOUT)).or_default()[(number % FANOUT) as usize] |=
                word;
        }
    }

    /// Forgets the changes that are obsolete now that both nodes have flushed `stable_epoch`.
    pub fn expire(&mut self, stable_epoch: Epoch) {
        self.layers.retain(|key, _| key.expires > stable_epoch);
        self.overflow_expires
            .take_if(|expires| *expires <= stable_epoch);
    }

    /// Returns true if a resync need not visit the page at `offset` for any change of this node.
    /// Unlike [`BlockMap::list_dirty_blocks`], it uses the full precision of each layer, and
    /// ignores the regions of the connected secondary.
    pub fn is_page_unchanged(&self, object: ObjectId, offset: u64) -> bool {
        let is_recorded = |(key, pages): (&LayerKey, &Pages)| {
            let bit = offset / block_bytes(key.level);
            let page = pages.get(&(object, bit / PAGE_BITS));
            page.is_some_and(|page| is_bit_set(page, bit % PAGE_BITS))
        };
        let mut own_layers = self
            .layers
            .iter()
            .filter(|(key, _)| key.origin != Origin::Secondary && !self.is_hidden(key));
        self.overflow_expires.is_none() && !own_layers.any(is_recorded)
    }

    /// Appends the dirty parts of a prefix of `start..limit`, which consists of whole extents, to
    /// `blocks`. Returns the end of that prefix. It is longer than one extent only if that
    /// takes no longer.
    pub fn list_dirty_blocks(
        &self,
        object: ObjectId,
        (start, limit): Range,
        blocks: &mut DirtyBlocks,
    ) -> u64 {
        if self.overflow_expires.is_some() {
            blocks.push_uncertain((start, limit));
            return limit;
        }
        let end = start + ACTIVITY_LOG_EXTENT;
        let (mut unsent, mut uncertain) = (Page::default(), 0u64);
        for (key, pages) in self.layers.iter().filter(|(key, _)| !self.is_hidden(key)) {
            let level = key.level;
            let Some(page) = pages.get(&(object, start / page_bytes(level))) else {
                continue;
            };
            let block = block_bytes(level);
            let is_dirty = |offset: u64| is_bit_set(page, offset / block % PAGE_BITS);
            if key.is_exact_and_sent() {
                // The secondary probably has these writes. After a clean stop, they are compared
                // only where that reads nothing else.
                let min_bits = self.confirmed.map_or(1, |_| GROUP_MASK);
                uncertain |= select_groups(page, |bits| bits >= min_bits);
            }
            if level == EXACT_LEVEL {
                add_bits(&mut unsent, **page);
            } else if block < ACTIVITY_LOG_EXTENT {
                let width = block / COMPARE_BLOCK as u64;
                for offset in (start..end)
                    .step_by(block as usize)
                    .filter(|at| is_dirty(*at))
                {
                    uncertain |= ((1 << width) - 1) << ((offset - start) / COMPARE_BLOCK as u64);
                }
            } else if is_dirty(start) {
                let end = (start - start % block + block).min(limit);
                blocks.push_uncertain((start, end));
                return end;
            }
        }
        for (first, end) in list_runs(&[uncertain]) {
            blocks.push_uncertain((
                start + first * COMPARE_BLOCK as u64,
                start + end * COMPARE_BLOCK as u64,
            ));
            for bit in (first..end).map(|group| group * FANOUT) {
                unsent[bit as usize / 64] &= !(GROUP_MASK << (bit % 64));
            }
        }
        for run in list_runs(&unsent) {
            let [from, to] = <[u64; 2]>::from(run).map(|bit| start + bit * COMPARE_FINE as u64);
            blocks.push_unsent((from, to));
        }
        end
    }
}

fn add_bits(page: &mut Page, bits: Page) {
    for (word, bits) in page.iter_mut().zip(bits) {
        *word |= bits;
    }
}

/// Returns one bit for each group of [`FANOUT`] bits, which is set if `is_selected` accepts them.
fn select_groups(page: &Page, is_selected: impl Fn(u64) -> bool) -> u64 {
    let bits_at = |bit: u64| page[bit as usize / 64] >> (bit % 64) & GROUP_MASK;
    let groups = (0..64u64).filter(|group| is_selected(bits_at(group * FANOUT)));
    groups.map(|group| 1u64 << group).sum()
}

fn is_bit_set(page: &Page, bit: u64) -> bool {
    page[bit as usize / 64] >> (bit % 64) & 1 != 0
}

/// Returns the first bit and the exclusive end of each run of set bits.
fn list_runs(words: &[u64]) -> Vec<Range> {
    let mut runs: Vec<Range> = Vec::new();
    for (base, mut word) in (0..).step_by(64).zip(words.iter().copied()) {
        while word != 0 {
            let first = word.trailing_zeros();
            let end = first + (word >> first).trailing_ones();
            word &= u64::MAX.unbounded_shl(end);
            let (first, end) = (base + u64::from(first), base + u64::from(end));
            match runs.last_mut() {
                Some(last) if last.1 == first => last.1 = end,
                _ => runs.push((first, end)),
            }
        }
    }
    runs
}

/// Sets the bits `from..to` of `object`.
fn set_bits(pages: &mut Pages, object: ObjectId, (mut from, to): Range) {
    while from < to {
        let count = (to - from).min(64 - from % 64);
        let page = pages.entry((object, from / PAGE_BITS)).or_default();
        page[(from % PAGE_BITS / 64) as usize] |= u64::MAX >> (64 - count) << (from % 64);
        from += count;
    }
}

// The saved form of the map, which `docs/internals/formats.md` describes.

const MAGIC: &[u8; 8] = b"usblock1";
/// The size of the largest valid saved map.
pub const MAX_SAVED_BYTES: usize =
    MAGIC.len() + size_of::<Uuid>() + BLOCK_MAP_PAGES * size_of::<SavedPage>() + blake3::OUT_LEN;

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct SavedPage {
    object: U64,
    level: U64,
    number: U64,
    words: [U64; PAGE_WORDS],
}

impl BlockMap {
    /// Encodes the map as the companion of the activity log with the ID `log`. Returns `None` if
    /// the map narrows nothing.
    pub fn encode(&mut self, log: Uuid) -> Option<Vec<u8>> {
        // The saved form has no origins, and its finest level is not compared.
        self.coarsen_layers(LayerKey::is_exact_and_sent);
        if self.overflow_expires.is_some() {
            return None;
        }
        let mut bytes = [&MAGIC[..], log.as_bytes()].concat();
        for (key, pages) in &self.layers {
            for ((object, number), page) in pages {
                let saved = SavedPage {
                    object: object.0.into(),
                    level: u64::from(key.level).into(),
                    number: (*number).into(),
                    words: page.map(U64::new),
                };
                bytes.extend_from_slice(saved.as_bytes());
            }
        }
        let digest = blake3::hash(&bytes);
        bytes.extend_from_slice(digest.as_bytes());
        Some(bytes)
    }

    /// Decodes a map whose blocks stay dirty until `epoch` is stable. Returns `None` if it is
    /// damaged, or belongs to another activity log than `log`.
    pub fn decode(bytes: &[u8], log: Uuid, epoch: Epoch) -> Option<BlockMap> {
        let (content, digest) = bytes.split_last_chunk()?;
        let pages = content.strip_prefix(MAGIC)?.strip_prefix(log.as_bytes())?;
        if blake3::hash(content).as_bytes() != digest {
            return None;
        }
        let mut map = BlockMap::default();
        for saved in <[SavedPage]>::ref_from_bytes(pages).ok()? {
            let key = LayerKey {
                expires: epoch,
                level: u32::try_from(saved.level.get())
                    .ok()
                    .filter(|level| *level <= MAX_LEVEL)?,
                origin: Origin::Unknown,
            };
            let place = (ObjectId(saved.object.get()), saved.number.get());
            let page = map.layers.entry(key).or_default().entry(place).or_default();
            add_bits(page, saved.words.map(U64::get));
        }
        Some(map)
    }
}
