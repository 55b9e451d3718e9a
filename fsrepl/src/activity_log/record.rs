//! The on-disk format of the activity log: checksummed blocks, records and superblocks, and
//! recovery of the dirty regions from them.
//!
//! A 4 KiB block consists of 512-byte sectors, each with a record number and a digest. A power
//! failure during a write leaves a mix of intact old and new sectors; anything else is corruption.
//! This distinguishes a torn tail, on which no operation relied, from the loss of a record that was
//! reported durable.

use super::key::RegionKey;
use super::position::LogPosition;
use super::set::SlotChange;
use crate::id::ObjectId;
use crate::limits;
use std::fmt;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// The size of a block in bytes.
pub const BLOCK: usize = 4096;
const SECTOR: usize = 512;
const SECTORS: usize = BLOCK / SECTOR;
const SECTOR_DATA: usize = SECTOR - 16;
const DATA: usize = SECTORS * SECTOR_DATA;

/// A block, aligned for `O_DIRECT`.
#[derive(Clone, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C, align(4096))]
pub struct Block(pub [u8; BLOCK]);

impl Default for Block {
    fn default() -> Block {
        Block([0; BLOCK])
    }
}

/// The key for sector digests. It is specific to one log, so blocks of another log fail validation.
#[derive(Clone)]
pub struct DigestKey([u8; 32]);

impl DigestKey {
    /// Derives the key for the records of the log with this ID.
    pub fn for_log(log: uuid::Uuid) -> DigestKey {
        DigestKey(blake3::derive_key(
            "understudy dirty log records 1",
            log.as_bytes(),
        ))
    }

    /// Derives the fixed key for superblocks, which contain the log's ID.
    pub fn for_superblock() -> DigestKey {
        DigestKey(blake3::derive_key("understudy dirty log superblock 1", &[]))
    }

    fn compute_sector_digest(&self, position: u64, sector: usize, bytes: &[u8]) -> [u8; 8] {
        let mut hasher = blake3::Hasher::new_keyed(&self.0);
        hasher
            .update(bytes)
            .update(&position.to_le_bytes())
            .update(&[sector as u8]);
        let mut short = [0; 8];
        short.copy_from_slice(&hasher.finalize().as_bytes()[..8]);
        short
    }

    fn encode_block(&self, position: u64, number: u64, data: &[u8; DATA]) -> Block {
        let mut block = Block::default();
        for (i, sector) in block.0.as_chunks_mut::<SECTOR>().0.iter_mut().enumerate() {
            let (bytes, digest) = sector.split_at_mut(SECTOR - 8);
            bytes[..SECTOR_DATA].copy_from_slice(&data[i * SECTOR_DATA..][..SECTOR_DATA]);
            bytes[SECTOR_DATA..].copy_from_slice(&number.to_le_bytes());
            digest.copy_from_slice(&self.compute_sector_digest(position, i, bytes));
        }
        block
    }

    fn decode_block(&self, position: u64, block: &Block) -> DecodedBlock {
        let mut data = Box::new([0; DATA]);
        let mut numbers = [0; SECTORS];
        for (i, sector) in block.0.as_chunks::<SECTOR>().0.iter().enumerate() {
            let (bytes, digest) = sector.split_at(SECTOR - 8);
            if digest != self.compute_sector_digest(position, i, bytes) {
                return DecodedBlock::Damaged;
            }
            data[i * SECTOR_DATA..][..SECTOR_DATA].copy_from_slice(&bytes[..SECTOR_DATA]);
            numbers[i] = u64_at(bytes, SECTOR_DATA);
        }
        if numbers.iter().all(|number| *number == numbers[0]) {
            DecodedBlock::Intact(numbers[0], data)
        } else {
            DecodedBlock::Torn(numbers)
        }
    }
}

enum DecodedBlock {
    Intact(u64, Box<[u8; DATA]>),
    /// The sectors come from different writes. Contains the number stored in each sector.
    Torn([u64; SECTORS]),
    Damaged,
}

fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(std::array::from_fn(|i| bytes[offset + i]))
}

fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(std::array::from_fn(|i| bytes[offset + i]))
}

fn write_and_advance(data: &mut [u8], offset: &mut usize, bytes: &[u8]) {
    data[*offset..*offset + bytes.len()].copy_from_slice(bytes);
    *offset += bytes.len();
}

/// The maximum number of slot changes in one record.
pub const MAX_CHANGES: usize = 64;
/// The maximum number of slots whose contents one record repeats (its context). Successive records
/// repeat successive ranges of the slot table, so that the ring always contains the whole table.
pub const MAX_CONTEXT_SLOTS: usize = 160;
const HEADER: usize = 48;
const _: () = assert!(HEADER + MAX_CHANGES * 20 + MAX_CONTEXT_SLOTS * 16 <= DATA);

const FLAG_CLEAN: u32 = 1;
const FLAG_RESET: u32 = 2;

/// The number of low bits of the number stamped on each sector that hold the record number. The
/// remaining bits count retries of a failed write.
const NUMBER_BITS: u32 = 48;
const NUMBER_MASK: u64 = (1 << NUMBER_BITS) - 1;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RingRecord {
    /// The record number. Records are numbered consecutively.
    pub number: u64,
    /// Distinguishes this record from one with the same number whose write failed and may be partly
    /// on disk.
    pub attempt: u16,
    /// The number of the first record in the batch that was written together with this one.
    pub first: u64,
    /// The object ID high-water mark. Objects with higher IDs are dirty without being listed in the
    /// log.
    pub high_water: ObjectId,
    pub position: LogPosition,
    /// True if the activity log was closed after this record.
    pub clean: bool,
    /// True if all slots are freed before `changes` is applied.
    pub reset: bool,
    /// Slot changes, in order.
    pub changes: Vec<SlotChange>,
    /// The index of the first slot in `context`.
    pub context_start: u32,
    /// The contents of consecutive slots from `context_start`, after `changes` is applied.
    pub context: Vec<RegionKey>,
}

impl RingRecord {
    /// Encodes the record for a ring of `ring` blocks.
    pub fn encode(&self, digest_key: &DigestKey, ring: u64) -> Block {
        assert!(self.changes.len() <= MAX_CHANGES && self.context.len() <= MAX_CONTEXT_SLOTS);
        let mut data = [0; DATA];
        let offset = &mut 0;
        let flags = (u32::from(self.clean) * FLAG_CLEAN) | (u32::from(self.reset) * FLAG_RESET);
        write_and_advance(&mut data, offset, &self.number.to_le_bytes());
        write_and_advance(&mut data, offset, &self.first.to_le_bytes());
        write_and_advance(&mut data, offset, &self.high_water.0.to_le_bytes());
        write_and_advance(&mut data, offset, &flags.to_le_bytes());
        write_and_advance(
            &mut data,
            offset,
            &(self.changes.len() as u32).to_le_bytes(),
        );
        write_and_advance(&mut data, offset, &self.context_start.to_le_bytes());
        write_and_advance(
            &mut data,
            offset,
            &(self.context.len() as u32).to_le_bytes(),
        );
        write_and_advance(&mut data, offset, &self.position.0.to_le_bytes());
        *offset = HEADER;
        for change in &self.changes {
            write_and_advance(&mut data, offset, &change.slot.to_le_bytes());
            write_and_advance(&mut data, offset, &change.key.base.to_le_bytes());
            write_and_advance(&mut data, offset, &change.key.tail.to_le_bytes());
        }
        for key in &self.context {
            write_and_advance(&mut data, offset, &key.base.to_le_bytes());
            write_and_advance(&mut data, offset, &key.tail.to_le_bytes());
        }
        digest_key.encode_block(
            self.number % ring,
            self.number | u64::from(self.attempt) << NUMBER_BITS,
            &data,
        )
    }

    fn decode(stamp: u64, data: &[u8; DATA], slots: usize) -> Option<RingRecord> {
        let flags = u32_at(data, 24);
        let (changes, context_start, context) =
            (u32_at(data, 28), u32_at(data, 32), u32_at(data, 36));
        let fits = changes as usize <= MAX_CHANGES
            && context as usize <= MAX_CONTEXT_SLOTS
            && context_start as usize + context as usize <= slots;
        if !fits {
            return None;
        }
        let key = |offset| RegionKey::try_from_raw(u64_at(data, offset), u64_at(data, offset + 8));
        let change = |i| {
            let offset = HEADER + i * 20;
            let change = SlotChange {
                slot: u32_at(data, offset),
                key: key(offset + 4)?,
            };
            ((change.slot as usize) < slots).then_some(change)
        };
        let context_offset = HEADER + changes as usize * 20;
        let number = u64_at(data, 0);
        (number == stamp & NUMBER_MASK).then_some(())?;
        Some(RingRecord {
            number,
            attempt: (stamp >> NUMBER_BITS) as u16,
            first: u64_at(data, 8),
            high_water: ObjectId::try_from_raw(u64_at(data, 16))?,
            position: LogPosition(u32_at(data, 40)),
            clean: flags & FLAG_CLEAN != 0,
            reset: flags & FLAG_RESET != 0,
            changes: (0..changes as usize).map(change).collect::<Option<_>>()?,
            context_start,
            context: (0..context as usize)
                .map(|i| key(context_offset + i * 16))
                .collect::<Option<_>>()?,
        })
    }
}

/// The fixed parameters of a log and the replica's note (opaque metadata). The file contains two
/// copies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Superblock {
    pub log: uuid::Uuid,
    /// The size of the slot table.
    pub slots: u32,
    /// The number of records in the ring.
    pub ring: u32,
    /// Incremented by every update. The copy with the higher number is authoritative.
    pub number: u64,
    /// Opaque bytes stored for the replica.
    pub note: Vec<u8>,
}

const MAGIC: u64 = u64::from_le_bytes(*b"usdirty1");

impl Superblock {
    /// Encodes copy 0 or copy 1 of the superblock.
    pub fn encode(&self, copy: u64) -> Block {
        assert!(self.note.len() <= limits::ACTIVITY_LOG_NOTE_BYTES);
        let mut data = [0; DATA];
        let offset = &mut 0;
        write_and_advance(&mut data, offset, &MAGIC.to_le_bytes());
        write_and_advance(&mut data, offset, self.log.as_bytes());
        write_and_advance(&mut data, offset, &self.slots.to_le_bytes());
        write_and_advance(&mut data, offset, &self.ring.to_le_bytes());
        write_and_advance(&mut data, offset, &(self.note.len() as u32).to_le_bytes());
        write_and_advance(&mut data, offset, &self.note);
        DigestKey::for_superblock().encode_block(copy, self.number, &data)
    }

    /// Decodes one copy. Returns `None` if it is torn or invalid.
    pub fn decode(block: &Block, copy: u64) -> Option<Superblock> {
        let DecodedBlock::Intact(number, data) =
            DigestKey::for_superblock().decode_block(copy, block)
        else {
            return None;
        };
        let (slots, ring) = (u32_at(&data[..], 24), u32_at(&data[..], 28));
        let note = u32_at(&data[..], 32) as usize;
        let is_valid = u64_at(&data[..], 0) == MAGIC
            && (limits::ACTIVITY_LOG_SLOTS_MIN..=limits::ACTIVITY_LOG_SLOTS_MAX)
                .contains(&(slots as usize))
            && ring as usize == ring_len(slots as usize)
            && note <= limits::ACTIVITY_LOG_NOTE_BYTES;
        is_valid.then(|| Superblock {
            log: uuid::Uuid::from_bytes(std::array::from_fn(|i| data[8 + i])),
            slots,
            ring,
            number,
            note: data[36..36 + note].to_vec(),
        })
    }
}

/// Returns the number of records that together contain a copy of the whole slot table.
pub fn records_per_slot_table_copy(slots: usize) -> usize {
    slots.div_ceil(MAX_CONTEXT_SLOTS)
}

/// Returns the number of records in the ring. It is large enough to hold two full copies of the
/// slot table even after a torn write.
pub fn ring_len(slots: usize) -> usize {
    (2 * records_per_slot_table_copy(slots) + 2 * limits::ACTIVITY_LOG_BATCH).next_power_of_two()
}

/// The reason why the dirty regions could not be recovered from a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogLoadError {
    /// The log file does not exist.
    Missing,
    /// The log was newly created and has not been in sync with a peer.
    New,
    /// Neither superblock is valid.
    Superblocks,
    /// The file size does not match the superblock.
    Size,
    /// A record has an invalid digest, or is so old that it should have been overwritten.
    Records,
    /// Reading the log file failed.
    Unreadable,
}

impl fmt::Display for LogLoadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            LogLoadError::Missing => "the activity log is missing",
            LogLoadError::New => "the activity log is new",
            LogLoadError::Superblocks => "both superblocks of the activity log are damaged",
            LogLoadError::Size => "the activity log has the wrong size",
            LogLoadError::Records => "records of the activity log are damaged",
            LogLoadError::Unreadable => "the activity log cannot be read",
        })
    }
}

/// The state recovered from a ring.
#[derive(Debug)]
pub struct RebuiltState {
    /// The contents of all slots.
    pub slots: Vec<RegionKey>,
    /// The object ID high-water mark. Objects with higher IDs are dirty without being listed in the
    /// log.
    pub high_water: ObjectId,
    pub position: LogPosition,
    /// True if the activity log was closed cleanly.
    pub clean: bool,
}

/// Rebuilds the state as of the last complete write. Only the newest write may be incomplete,
/// because it was never acknowledged. Any other missing record is an error.
pub fn rebuild_state(
    blocks: &[Block],
    digest_key: &DigestKey,
    slots: usize,
) -> Result<RebuiltState, LogLoadError> {
    let ring = blocks.len() as u64;
    let mut records = vec![None; blocks.len()];
    let mut torn = Vec::new();
    for (i, block) in blocks.iter().enumerate() {
        match digest_key.decode_block(i as u64, block) {
            DecodedBlock::Intact(stamp, data) => {
                records[i] =
                    Some(RingRecord::decode(stamp, &data, slots).ok_or(LogLoadError::Records)?)
            }
            DecodedBlock::Torn(stamps) => {
                let numbers = stamps.map(|stamp| stamp & NUMBER_MASK);
                let high = numbers.into_iter().max().unwrap_or(0);
                // A torn block may mix sectors of its new record with those of the record that it
                // overwrites, whose number is exactly one ring length lower. Sectors from a failed
                // attempt have the same number as the new record.
                if numbers.into_iter().any(|n| n != high && n + ring != high) {
                    return Err(LogLoadError::Records);
                }
                torn.push(high);
            }
            DecodedBlock::Damaged => return Err(LogLoadError::Records),
        }
    }
    let last = records
        .iter()
        .flatten()
        .max_by_key(|r| r.number)
        .ok_or(LogLoadError::Records)?;
    let (newest, first) = (last.number, last.first);
    if first > newest
        || newest - first >= limits::ACTIVITY_LOG_BATCH as u64
        || newest + 1 < 2 * ring
    {
        return Err(LogLoadError::Records);
    }
    // A block that a power failure left partly written is valid only as part of the newest write,
    // or of the write after it if that one left no intact block.
    if torn
        .iter()
        .any(|n| *n < first || *n >= first + 2 * limits::ACTIVITY_LOG_BATCH as u64)
    {
        return Err(LogLoadError::Records);
    }
    let record = |number: u64| {
        records[(number % ring) as usize]
            .as_ref()
            .filter(|r| r.number == number)
    };
    let oldest = newest + 1 - ring;
    if (oldest..first).any(|n| record(n).is_none() && !torn.contains(&(n + ring))) {
        return Err(LogLoadError::Records);
    }
    // Records left by an earlier attempt at the same write must not be combined with those of the
    // latest attempt.
    let in_last_attempt = |number: u64| record(number).is_some_and(|r| r.attempt == last.attempt);
    let end = (first..=newest)
        .find(|n| !in_last_attempt(*n))
        .map_or(newest, |gap| gap - 1);
    let start = end + 1 - 2 * records_per_slot_table_copy(slots) as u64;
    let run = (start..=end)
        .map(|n| record(n).ok_or(LogLoadError::Records))
        .collect::<Result<Vec<_>, _>>()?;
    Ok(replay_records(
        &run,
        slots,
        end == newest && torn.is_empty(),
    ))
}

fn replay_records(records: &[&RingRecord], slots: usize, is_complete: bool) -> RebuiltState {
    let mut state = RebuiltState {
        slots: vec![RegionKey::FREE; slots],
        high_water: ObjectId(0),
        position: LogPosition::NEW,
        clean: false,
    };
    for record in records {
        if record.reset {
            state.slots.fill(RegionKey::FREE);
        }
        for change in &record.changes {
            state.slots[change.slot as usize] = change.key;
        }
        let context_start = record.context_start as usize;
        state.slots[context_start..context_start + record.context.len()]
            .copy_from_slice(&record.context);
        state.high_water = record.high_water;
        state.position = record.position;
        state.clean = record.clean && is_complete;
    }
    state
}
