//! BLAKE3 digests of file blocks. They let the nodes compare content instead of sending it.

use crate::id::ObjectId;
use crate::io::page_cache;
use crate::limits::{
    COMPARE_BLOCK, COMPARE_FINE, MAX_FOLIO_BYTES, RESYNC_CHUNK, RESYNC_MAX_UNCOMPARED,
    RESYNC_ROUND, RESYNC_ROUND_BYTES,
};
use crate::objects::{Kind, Objects, mtime};
use crate::op::{Bytes, Digests};
use crate::os::media::{align_buffer, is_transfer_error, read_uncached};
use crate::os::sys::{Sys, find_data_end, find_next_data, read_fully};
use crate::parallel::map_overlapped;
use parking_lot::Mutex;
use rustix::fd::{AsFd, BorrowedFd};
use rustix::fs::AtFlags;

/// The truncated digest of one block. It is long enough to rule out accidental collisions within a
/// replica.
pub type Digest = [u8; 16];

/// The size reported for a file that could not be read.
pub const UNKNOWN_SIZE: u64 = u64::MAX;

/// The digest that stands for a block without data. No content hashes to this value.
pub const HOLE: Digest = [0; 16];

/// The digest that stands for a block that the disk cannot read.
pub const UNREADABLE: Digest = [0xff; 16];

/// Returns the digest of one block.
pub fn compute_block_digest(block: &[u8]) -> Digest {
    let mut digest = HOLE;
    digest.copy_from_slice(&blake3::hash(block).as_bytes()[..HOLE.len()]);
    digest
}

/// Returns the digests of the blocks in a range, with [`UNREADABLE`] for each that the disk cannot
/// read. With `direct`, they are read from the disk instead of the page cache.
pub fn compute_range_digests(
    file: BorrowedFd<'_>,
    (offset, length): (u64, u64),
    block: usize,
    direct: bool,
) -> Sys<Vec<Digest>> {
    let mut digests = vec![HOLE; length.div_ceil(block as u64) as usize];
    let result = for_each_block_from(file, (offset, length), block, direct, |at, data| {
        digests[(at - offset) as usize / block] = compute_block_digest(data)
    });
    match result {
        Err(err) if is_transfer_error(err) && digests.len() == 1 => {
            // An unreadable block map is an error of the whole file.
            find_next_data(file, offset)?;
            digests[0] = UNREADABLE;
        }
        Err(err) if is_transfer_error(err) => {
            for (digest, at) in digests.iter_mut().zip((offset..).step_by(block)) {
                let range = (at, (offset + length - at).min(block as u64));
                *digest = compute_range_digests(file, range, block, true)?[0];
            }
        }
        other => other?,
    }
    Ok(digests)
}

/// Calls `visit` with the offset and data of each block that holds data in the `length` bytes from
/// `offset`. Holes are skipped without being read, so a hole is distinguished from allocated zeros.
pub fn for_each_block(
    file: impl AsFd,
    offset: u64,
    length: u64,
    block: usize,
    visit: impl FnMut(u64, &[u8]),
) -> Sys<()> {
    for_each_block_from(file.as_fd(), (offset, length), block, false, visit)
}

/// Like [`for_each_block`]. With `direct`, it reads from the disk, and `offset` and `block` should
/// be multiples of the page size.
fn for_each_block_from(
    file: BorrowedFd<'_>,
    (offset, length): (u64, u64),
    block: usize,
    direct: bool,
    mut visit: impl FnMut(u64, &[u8]),
) -> Sys<()> {
    let mut memory = READ_BUFFER.take();
    let read = read_in_chunks(
        file,
        (offset, length),
        block,
        &mut memory,
        direct,
        &mut visit,
    );
    READ_BUFFER.set(memory);
    read
}

thread_local! {
    /// A reusable read buffer. Allocating one per chunk would cost as much as hashing the chunk.
    static READ_BUFFER: std::cell::Cell<Vec<u8>> = const { std::cell::Cell::new(Vec::new()) };
}

fn read_in_chunks(
    file: BorrowedFd<'_>,
    (offset, length): (u64, u64),
    block: usize,
    memory: &mut Vec<u8>,
    direct: bool,
    visit: &mut impl FnMut(u64, &[u8]),
) -> Sys<()> {
    let end = offset + length;
    let mut at = offset;
    while at < end {
        let Some(data) = find_next_data(file, at)?.filter(|data| *data < end) else {
            return Ok(());
        };
        let first = (data - data % block as u64).max(at);
        // Read whole blocks, at most one chunk at a time.
        let limit = end.min(first + RESYNC_CHUNK as u64);
        let data_end = find_data_end(file, data, limit)?;
        let until = data_end.next_multiple_of(block as u64).min(limit);
        let read_length = (until - first) as usize;
        let buffer = align_buffer(memory, read_length);
        let bytes_read = match direct {
            true => read_uncached(file, first, buffer)?.min(read_length),
            false => read_fully(file, first, &mut buffer[..read_length])?,
        };
        for (index, block_data) in buffer[..bytes_read].chunks(block).enumerate() {
            visit(first + (index * block) as u64, block_data);
        }
        if bytes_read < read_length {
            return Ok(());
        }
        at = until;
    }
    Ok(())
}

/// Returns the secondary's digests of these chunks. A file that cannot be opened is reported as
/// unknown, and the primary then sends all of it. With `direct`, the blocks are read from the disk
/// instead of the page cache.
pub fn compute_digests(objects: &Objects, direct: bool, block: u32, chunks: &[Chunk]) -> Digests {
    crate::objects::credentials::switch_to_root();
    let block = if block as usize == COMPARE_FINE {
        COMPARE_FINE
    } else {
        COMPARE_BLOCK
    };
    if !direct {
        objects.prefetch(&list_ranges_to_prefetch(chunks));
    }
    let remaining = Mutex::new(2 * RESYNC_ROUND_BYTES);
    let digest_chunk = |&(id, offset, length): &Chunk| -> Sys<(u64, Bytes)> {
        let file = objects.open_for_reading(id)?;
        let size = rustix::fs::fstat(&*file)?.st_size as u64;
        let mut remaining = remaining.lock();
        // Limit the requested length in whole blocks: the digest of a partial block is useless.
        let length = u64::from(length)
            .min(*remaining - *remaining % block as u64)
            .min(size.saturating_sub(offset));
        *remaining -= length;
        drop(remaining);
        let digests = compute_range_digests(file.as_fd(), (offset, length), block, direct)?;
        if block == COMPARE_FINE && direct {
            // The block appears to differ. A repair must not find it equal in the page cache.
            let start = offset - offset % MAX_FOLIO_BYTES;
            page_cache::evict(&*file, start..start.saturating_add(MAX_FOLIO_BYTES));
        }
        // The first comparison of each block uses this size.
        for (digest, at) in digests.iter().zip((offset..u64::MAX).step_by(block)) {
            if *digest == UNREADABLE && block == COMPARE_BLOCK {
                objects.disk_errors.record_read_error(id, at);
            }
        }
        Ok((size, pack_digests(&digests)))
    };
    map_chunks(chunks, direct, |chunk| {
        digest_chunk(chunk)
            .inspect_err(|err| objects.record_if_damage("reading metadata", *err))
            .unwrap_or((UNKNOWN_SIZE, Bytes::new()))
    })
}

/// A range of a file: object, offset and length.
pub type Chunk = (ObjectId, u64, u32);

/// Returns the ranges of `chunks` for [`Objects::prefetch`], as far as one query may cover them.
fn list_ranges_to_prefetch(chunks: &[Chunk]) -> Vec<(ObjectId, u64, u64)> {
    let mut remaining = 2 * RESYNC_ROUND_BYTES;
    let to_range = |&(id, offset, length): &Chunk| {
        remaining = remaining.checked_sub(length.into())?;
        Some((id, offset, offset.checked_add(length.into())?))
    };
    chunks.iter().map_while(to_range).collect()
}

/// Calls `read` for each chunk. Direct reads cannot be prefetched,
/// so they run concurrently instead.
fn map_chunks<R: Send>(
    chunks: &[Chunk],
    direct: bool,
    read: impl Fn(&Chunk) -> R + Sync,
) -> Vec<R> {
    if direct {
        map_overlapped(chunks, read)
    } else {
        chunks.iter().map(read).collect()
    }
}

/// Returns the size and modification time of each file, or `None` if the secondary does not have
/// it.
pub fn stat_files(objects: &Objects, ids: &[ObjectId]) -> Vec<Option<(u64, crate::id::Timestamp)>> {
    crate::objects::credentials::switch_to_root();
    let stat = |id: &ObjectId| {
        let file = objects
            .open_for_metadata(*id)
            .ok()
            .filter(|file| file.kind == Kind::File)?;
        let mut stat = rustix::fs::statat(&*file, c"", AtFlags::EMPTY_PATH).ok()?;
        objects.times.apply_pending_mtime(*id, &mut stat);
        Some((stat.st_size as u64, mtime(&stat)))
    };
    map_overlapped(&ids[..ids.len().min(RESYNC_ROUND)], stat)
}

/// Encodes the digests of the consecutive blocks of one chunk for the wire: the count (`u16`), a
/// bitmap of the blocks that have data, and the digests of those blocks. Sparse files consist
/// mostly of holes, and a hole costs only one bit.
pub fn pack_digests(digests: &[Digest]) -> Bytes {
    let Ok(count @ 1..) = u16::try_from(digests.len()) else {
        return Bytes::new();
    };
    let mut bits = vec![0; digests.len().div_ceil(8)];
    let mut data = Vec::new();
    for (index, digest) in digests
        .iter()
        .enumerate()
        .filter(|(_, digest)| **digest != HOLE)
    {
        bits[index / 8] |= 1 << (index % 8);
        data.extend(digest);
    }
    Bytes::from([&count.to_le_bytes()[..], &bits, &data].concat())
}

/// Decodes the output of [`pack_digests`]. For truncated or invalid input, returns only the digests
/// that are certain. The caller must treat the missing blocks as unknown.
pub fn unpack_digests(packed: &[u8]) -> Vec<Digest> {
    let Some((count, rest)) = packed.split_first_chunk() else {
        return Vec::new();
    };
    let count = usize::from(u16::from_le_bytes(*count));
    let Some((bits, mut data)) = rest.split_at_checked(count.div_ceil(8)) else {
        return Vec::new();
    };
    let mut digests = Vec::with_capacity(count);
    for index in 0..count {
        if bits[index / 8] & 1 << (index % 8) == 0 {
            digests.push(HOLE);
            continue;
        }
        let Some((digest, rest)) = data.split_first_chunk() else {
            break;
        };
        digests.push(*digest);
        data = rest;
    }
    digests
}

// A heuristic that decides whether comparing is worthwhile. If nearly everything differs, both
// nodes read all of the data, some of it twice, for no gain. So after a stretch that differed, a
// growing amount is sent without comparing, and then the comparison resumes.
//
// Invariant: when the differing region ends, the data sent unnecessarily exceeds neither the amount
// that differed before nor `RESYNC_MAX_UNCOMPARED`.

/// A query batch (round) counts as almost entirely different if at least this fraction of its
/// compared bytes differs.
const NEARLY_ALL: (u64, u64) = (15, 16);

/// Tracks how much of the recently compared content differed.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiffDensity {
    /// The bytes compared in the current query batch (round).
    compared: u64,
    sent: u64,
    /// The current allowance of bytes to send without comparing. It doubles while nearly everything
    /// differs.
    allowance: u64,
    /// The number of bytes that may still be sent without comparing.
    remaining_allowance: u64,
}

impl DiffDensity {
    /// Records that `compared` bytes were compared and that `sent` of them had to be sent.
    pub fn record_comparison(&mut self, compared: u64, sent: u64) {
        // Holes count too, and a few sparse files can exceed 16 EiB.
        self.compared = self.compared.saturating_add(compared);
        self.sent += sent;
    }

    /// Updates the number of bytes that may be sent without comparing, at the end of a resync
    /// round.
    pub fn update_budget_for_skipping_comparison(&mut self) {
        let (compared, sent) = (
            std::mem::take(&mut self.compared),
            std::mem::take(&mut self.sent),
        );
        if compared < RESYNC_CHUNK as u64 {
            return;
        }
        if sent * NEARLY_ALL.1 < compared.saturating_mul(NEARLY_ALL.0) {
            (self.allowance, self.remaining_allowance) = (0, 0);
            return;
        }
        // Raise the allowance for sending without comparing only once it is used up. Until then,
        // the results come from digests that were requested before the last raise.
        if self.remaining_allowance < RESYNC_CHUNK as u64 {
            self.allowance =
                (self.allowance * 2).clamp(RESYNC_ROUND_BYTES.min(sent), RESYNC_MAX_UNCOMPARED);
            self.remaining_allowance = self.allowance;
        }
    }

    /// Returns true if `bytes` may be sent without comparing, and deducts them from the allowance
    /// for uncompared data. Small batches of file ranges are always compared: their queries are
    /// cheap when batched, and one small file predicts little about another.
    pub fn try_skip_comparison(&mut self, bytes: u64) -> bool {
        let can_skip = bytes >= RESYNC_CHUNK as u64 && bytes <= self.remaining_allowance;
        if can_skip {
            self.remaining_allowance -= bytes;
        }
        can_skip
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use rustix::fs::{Mode, OFlags};
    use std::os::unix::fs::FileExt;

    #[test]
    fn holes_differ_from_written_zeros() {
        testbed::require_root();
        let temp = tempfile::tempdir().unwrap();
        let file = std::fs::File::create(temp.path().join("file")).unwrap();
        let block = COMPARE_BLOCK as u64;
        file.write_all_at(&[7; COMPARE_BLOCK], 3 * block).unwrap();
        file.write_all_at(&[0; COMPARE_BLOCK], 5 * block).unwrap();
        file.write_all_at(b"end", 7 * block).unwrap();
        let root = rustix::fs::open(
            temp.path(),
            OFlags::RDONLY | OFlags::DIRECTORY,
            Mode::empty(),
        )
        .unwrap();
        let objects = Objects::new(root).unwrap();
        let stat = rustix::fs::statat(objects.root(), c"file", AtFlags::empty()).unwrap();
        let id = objects
            .find_or_assign_id(objects.root(), ObjectId::ROOT, c"file", &stat)
            .unwrap();
        let responses = compute_digests(
            &objects,
            false,
            block as u32,
            &[
                (id, 0, 16 << 16),
                (id, 9 * block, 65536),
                (ObjectId(99), 0, 1),
            ],
        );
        let (size, digests) = &responses[0];
        let expected = [
            HOLE,
            HOLE,
            HOLE,
            compute_block_digest(&[7; COMPARE_BLOCK]),
            HOLE,
            compute_block_digest(&[0; COMPARE_BLOCK]),
            HOLE,
            compute_block_digest(b"end"),
        ];
        assert_eq!(*size, 7 * block + 3);
        assert_eq!(unpack_digests(digests), expected);
        assert_eq!(responses[1], (7 * block + 3, Bytes::new()));
        assert_eq!(responses[2].0, UNKNOWN_SIZE);
    }

    #[test]
    fn hole_digest_packs_into_one_bit() {
        let mut digests = [HOLE; 64];
        assert_eq!(pack_digests(&digests).len(), 2 + 8);
        digests[40] = compute_block_digest(b"data");
        assert_eq!(pack_digests(&digests).len(), 2 + 8 + 16);
        assert!(pack_digests(&[]).is_empty() && unpack_digests(&[]).is_empty());
    }

    #[test]
    fn truncated_digests_are_not_read_as_holes() {
        let digests = [
            compute_block_digest(b"one"),
            HOLE,
            compute_block_digest(b"two"),
            HOLE,
        ];
        let packed = pack_digests(&digests);
        assert_eq!(unpack_digests(&packed[..packed.len() - 1]), digests[..2]);
        assert!(unpack_digests(&packed[..2]).is_empty());
        assert!(unpack_digests(&packed[..1]).is_empty());
    }

    proptest! {
        #[test]
        fn pack_and_unpack_round_trip(
            data in proptest::collection::vec(proptest::option::of(1_u8..), 0..300),
        ) {
            let digests: Vec<Digest> = data
                .into_iter()
                .map(|data| data.map_or(HOLE, |byte| [byte; 16]))
                .collect();
            prop_assert_eq!(unpack_digests(&pack_digests(&digests)), digests);
        }

        #[test]
        fn unpack_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            unpack_digests(&bytes);
        }
    }

    const ROUND: u64 = RESYNC_ROUND_BYTES;

    /// Simulates `rounds` rounds of one file, where `differs` decides whether a round differs.
    /// Returns the bytes compared and the bytes sent unnecessarily.
    fn simulate_rounds(rounds: usize, differs: impl Fn(usize) -> bool) -> (u64, u64) {
        let (mut density, mut compared, mut wasted) = (DiffDensity::default(), 0, 0);
        for round in 0..rounds {
            if density.try_skip_comparison(ROUND) {
                wasted += if differs(round) { 0 } else { ROUND };
            } else {
                compared += ROUND;
                density.record_comparison(ROUND, if differs(round) { ROUND } else { 0 });
                density.update_budget_for_skipping_comparison();
            }
        }
        (compared, wasted)
    }

    #[test]
    fn fully_different_file_is_rarely_compared() {
        let (compared, wasted) = simulate_rounds(1024, |_| true);
        assert!(compared < 1024 * ROUND / 16, "{compared}");
        assert_eq!(wasted, 0);
    }

    #[test]
    fn partly_different_file_is_always_compared() {
        let mut density = DiffDensity::default();
        for _ in 0..100 {
            density.record_comparison(ROUND, ROUND * 9 / 10);
            density.update_budget_for_skipping_comparison();
            assert!(!density.try_skip_comparison(ROUND));
        }
    }

    #[test]
    fn small_files_do_not_cause_comparison_skipping() {
        let mut density = DiffDensity::default();
        density.record_comparison(4096, 4096);
        density.update_budget_for_skipping_comparison();
        assert!(!density.try_skip_comparison(ROUND));
        density.record_comparison(ROUND, ROUND);
        density.update_budget_for_skipping_comparison();
        assert!(
            !density.try_skip_comparison(RESYNC_CHUNK as u64 - 1)
                && density.try_skip_comparison(ROUND)
                && !density.try_skip_comparison(ROUND)
        );
    }

    proptest! {
        #[test]
        fn needlessly_sent_bytes_never_exceed_differing_bytes(
            differing in 0..600_usize,
            more in 0..600_usize,
        ) {
            let (_, wasted) = simulate_rounds(differing + more, |round| round < differing);
            prop_assert!(
                wasted <= (differing as u64 * ROUND).min(RESYNC_MAX_UNCOMPARED),
                "{wasted}"
            );
        }
    }
}
