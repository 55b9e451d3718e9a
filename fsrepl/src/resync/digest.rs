//! What content is, in blake3 digests of blocks: compared instead of sent, where that pays.

use crate::id::ObjectId;
use crate::limits::{
    COMPARE_BLOCK, COMPARE_FINE, DIRECT_ALIGN, RESYNC_PIECE, RESYNC_ROUND, RESYNC_ROUND_BYTES,
    RESYNC_UNASKED,
};
use crate::objects::{Kind, Objects, mtime};
use crate::op::{Bytes, Digests};
use crate::sys::{self, Sys, next_data, next_hole, read_fully};
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::AtFlags;
use rustix::io::Errno;

/// Digest of one block: enough of it that no two blocks of a replica have the same by chance.
pub type Digest = [u8; 16];

/// Size of a file of which nothing is known.
pub const UNKNOWN: u64 = u64::MAX;

/// Stands for a block without data: no content has this digest.
pub const HOLE: Digest = [0; 16];

/// Digest of one block.
pub fn of(block: &[u8]) -> Digest {
    let mut digest = HOLE;
    digest.copy_from_slice(&blake3::hash(block).as_bytes()[..HOLE.len()]);
    digest
}

/// How the content of a file is read.
pub enum Reader<'a> {
    /// As applications read it.
    Cached(BorrowedFd<'a>),
    /// From the disk.
    Direct(OwnedFd),
}

impl<'a> Reader<'a> {
    /// EINVAL or EOPNOTSUPP where the file system has no direct I/O.
    pub fn of(fd: BorrowedFd<'a>, direct: bool) -> Sys<Reader<'a>> {
        if !direct {
            return Ok(Reader::Cached(fd));
        }
        sys::reopen(fd, libc::O_RDONLY | libc::O_DIRECT).map(Reader::Direct)
    }

    /// As [`blocks`]. Offset and block have to be multiples of [`DIRECT_ALIGN`] for direct reading.
    pub fn blocks(
        &self,
        offset: u64,
        length: u64,
        block: usize,
        each: impl FnMut(u64, &[u8]),
    ) -> Sys<()> {
        match self {
            Reader::Cached(fd) => blocks(*fd, offset, length, block, each),
            Reader::Direct(fd) => {
                // What is beyond the end of the range is read as well, and not given.
                let end = offset + length;
                let mut each = each;
                blocks_by(
                    fd.as_fd(),
                    (offset, length.next_multiple_of(DIRECT_ALIGN as u64)),
                    block,
                    read_direct,
                    |at, data| {
                        if at < end {
                            each(at, &data[..data.len().min((end - at) as usize)]);
                        }
                    },
                )
            }
        }
    }
}

impl Reader<'_> {
    /// Digests of the blocks of a range.
    pub fn digests(&self, offset: u64, length: u64, block: usize) -> Sys<Vec<Digest>> {
        let mut digests = vec![HOLE; length.div_ceil(block as u64) as usize];
        self.blocks(offset, length, block, |at, data| {
            digests[(at - offset) as usize / block] = of(data)
        })?;
        Ok(digests)
    }
}

/// Reads until `into` is full or the file ends. Short only at the end: going on from there would not be aligned.
fn read_direct(fd: BorrowedFd<'_>, offset: u64, into: &mut [u8]) -> Sys<usize> {
    let mut done = 0;
    while done < into.len() {
        match rustix::io::pread(fd, &mut into[done..], offset + done as u64) {
            Ok(got) if got == 0 || !got.is_multiple_of(DIRECT_ALIGN) => return Ok(done + got),
            Ok(got) => done += got,
            Err(Errno::INTR) => {}
            Err(why) => return Err(why),
        }
    }
    Ok(done)
}

/// Gives each block of `length` bytes from `offset` on that holds data to `each`, with its offset. Holes are not
/// read, and zeros that take no space are not the zeros that do: a block without data is not given.
pub fn blocks(
    live: impl AsFd,
    offset: u64,
    length: u64,
    block: usize,
    each: impl FnMut(u64, &[u8]),
) -> Sys<()> {
    blocks_by(live.as_fd(), (offset, length), block, read_fully, each)
}

/// The same by a reader that may want memory aligned to [`DIRECT_ALIGN`] bytes, and gets it.
pub fn blocks_by(
    live: BorrowedFd<'_>,
    (offset, length): (u64, u64),
    block: usize,
    read: impl Fn(BorrowedFd<'_>, u64, &mut [u8]) -> Sys<usize>,
    mut each: impl FnMut(u64, &[u8]),
) -> Sys<()> {
    let mut memory = MEMORY.take();
    let read = by_pieces(live, (offset, length), block, &mut memory, read, &mut each);
    MEMORY.set(memory);
    read
}

thread_local! {
    /// What is read into: fresh memory for each piece costs as much as hashing it.
    static MEMORY: std::cell::Cell<Vec<u8>> = const { std::cell::Cell::new(Vec::new()) };
}

fn by_pieces(
    live: BorrowedFd<'_>,
    (offset, length): (u64, u64),
    block: usize,
    memory: &mut Vec<u8>,
    read: impl Fn(BorrowedFd<'_>, u64, &mut [u8]) -> Sys<usize>,
    each: &mut impl FnMut(u64, &[u8]),
) -> Sys<()> {
    let end = offset + length;
    let mut at = offset;
    while at < end {
        let Some(data) = next_data(live, at)?.filter(|data| *data < end) else {
            return Ok(());
        };
        let first = (data - data % block as u64).max(at);
        let run = next_hole(live, data)?.min(end);
        // Whole blocks, and not more than a piece at a time.
        let until = (run.next_multiple_of(block as u64))
            .min(end)
            .min(first + (COMPARE_BLOCK * 16) as u64);
        let wanted = (until - first) as usize;
        let needed = wanted.next_multiple_of(DIRECT_ALIGN) + DIRECT_ALIGN;
        if memory.len() < needed {
            memory.resize(needed, 0);
        }
        let pad = memory.as_ptr().align_offset(DIRECT_ALIGN).min(DIRECT_ALIGN);
        let buffer = &mut memory[pad..pad + wanted];
        let got = read(live, first, buffer)?;
        for (number, piece) in buffer[..got].chunks(block).enumerate() {
            each(first + (number * block) as u64, piece);
        }
        if got < buffer.len() {
            return Ok(());
        }
        at = until;
    }
    Ok(())
}

/// The secondary's digests of these pieces. What it cannot read may hold anything: the primary will send all of it.
/// With `direct`, the blocks are read from the disk instead of the page cache.
pub fn answer_from(
    objects: &Objects,
    direct: bool,
    block: u32,
    pieces: &[(ObjectId, u64, u32)],
) -> Digests {
    crate::objects::credentials::as_root();
    let block = if block as usize == COMPARE_FINE {
        COMPARE_FINE
    } else {
        COMPARE_BLOCK
    };
    let mut room = 2 * RESYNC_ROUND_BYTES;
    let mut piece = |id: ObjectId, offset: u64, length: u32| -> Sys<(u64, Bytes)> {
        let live = objects.for_reading(id)?;
        let source = Reader::of(live.as_fd(), direct)?;
        let size = rustix::fs::fstat(&*live)?.st_size as u64;
        // Whole blocks: the beginning of one says nothing of it.
        let length = u64::from(length)
            .min(room - room % block as u64)
            .min(size.saturating_sub(offset));
        room -= length;
        Ok((size, pack(&source.digests(offset, length, block)?)))
    };
    pieces
        .iter()
        .map(|(id, offset, length)| piece(*id, *offset, *length).unwrap_or((UNKNOWN, Bytes::new())))
        .collect()
}

/// Sizes and modification times, as far as the secondary has these files.
pub fn stats(objects: &Objects, ids: &[ObjectId]) -> Vec<Option<(u64, crate::id::Stamp)>> {
    crate::objects::credentials::as_root();
    let stat = |id: &ObjectId| {
        let live = objects
            .any_fd(*id)
            .ok()
            .filter(|live| live.kind == Kind::File)?;
        let mut stat = rustix::fs::statat(&*live, c"", AtFlags::EMPTY_PATH).ok()?;
        objects.times.overlay(*id, &mut stat);
        Some((stat.st_size as u64, mtime(&stat)))
    };
    ids.iter().take(RESYNC_ROUND).map(stat).collect()
}

/// Digests of consecutive blocks as they travel, as many as one piece has: how many (u16), one bit for each that has data, and the digests of
/// those. Sparse files are mostly holes, and a hole costs a bit.
pub fn pack(digests: &[Digest]) -> Bytes {
    let Ok(count @ 1..) = u16::try_from(digests.len()) else {
        return Bytes::new();
    };
    let mut bits = vec![0; digests.len().div_ceil(8)];
    let mut data = Vec::new();
    for (number, digest) in digests
        .iter()
        .enumerate()
        .filter(|(_, digest)| **digest != HOLE)
    {
        bits[number / 8] |= 1 << (number % 8);
        data.extend(digest);
    }
    Bytes::from([&count.to_le_bytes()[..], &bits, &data].concat())
}

/// The digests; of what is no such answer, as many as are sure. What is missing may hold anything.
pub fn unpack(packed: &[u8]) -> Vec<Digest> {
    let Some((count, rest)) = packed.split_first_chunk() else {
        return Vec::new();
    };
    let count = usize::from(u16::from_le_bytes(*count));
    let Some((bits, mut data)) = rest.split_at_checked(count.div_ceil(8)) else {
        return Vec::new();
    };
    let mut digests = Vec::with_capacity(count);
    for number in 0..count {
        if bits[number / 8] & 1 << (number % 8) == 0 {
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

// Whether comparing pays. Where nearly everything differs, both nodes read all of it, some of it twice, to find out what was
// already clear; so, after much that differed, as much and more is sent without asking, and then it is asked again.
//
// What must hold: where it ends that nearly everything differs, no more is sent in vain than differed before, nor than
// `RESYNC_UNASKED`.

/// Of content that was compared, from this share on nearly everything differs.
const NEARLY_ALL: (u64, u64) = (15, 16);

/// What the rounds so far have shown.
#[derive(Clone, Copy, Debug, Default)]
pub struct Density {
    /// In this round, bytes.
    compared: u64,
    sent: u64,
    /// How much is sent without asking after the next round in which nearly all differs.
    trust: u64,
    /// How much of that is left.
    unasked: u64,
}

impl Density {
    /// So many bytes were compared, and of those so many had to be sent.
    pub fn note(&mut self, compared: u64, sent: u64) {
        self.compared += compared;
        self.sent += sent;
    }

    /// All of a round was looked at.
    pub fn end_round(&mut self) {
        let (compared, sent) = (
            std::mem::take(&mut self.compared),
            std::mem::take(&mut self.sent),
        );
        if compared < RESYNC_PIECE as u64 {
            return;
        }
        if sent * NEARLY_ALL.1 < compared * NEARLY_ALL.0 {
            (self.trust, self.unasked) = (0, 0);
            return;
        }
        // Rounds that were asked ahead tell nothing new.
        if self.unasked < RESYNC_PIECE as u64 {
            self.trust = (self.trust * 2).clamp(RESYNC_ROUND_BYTES.min(sent), RESYNC_UNASKED);
            self.unasked = self.trust;
        }
    }

    /// Takes a piece of a file from what need not be asked for; false: ask. Small ones are always asked for: together they
    /// are cheap, and tell little of each other.
    pub fn passes(&mut self, bytes: u64) -> bool {
        let passes = bytes >= RESYNC_PIECE as u64 && bytes <= self.unasked;
        if passes {
            self.unasked -= bytes;
        }
        passes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use rustix::fs::{Mode, OFlags};
    use std::os::unix::fs::FileExt;

    #[test]
    fn holes_are_not_the_zeros_that_are_written() {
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
            .identify(objects.root(), ObjectId::ROOT, c"file", &stat)
            .unwrap();
        let answers = answer_from(
            &objects,
            false,
            block as u32,
            &[
                (id, 0, 16 << 16),
                (id, 9 * block, 65536),
                (ObjectId(99), 0, 1),
            ],
        );
        let (size, digests) = &answers[0];
        let expected = [
            HOLE,
            HOLE,
            HOLE,
            of(&[7; COMPARE_BLOCK]),
            HOLE,
            of(&[0; COMPARE_BLOCK]),
            HOLE,
            of(b"end"),
        ];
        assert_eq!(*size, 7 * block + 3);
        assert_eq!(unpack(digests), expected);
        assert_eq!(answers[1], (7 * block + 3, Bytes::new()));
        assert_eq!(answers[2].0, UNKNOWN);
    }

    #[test]
    fn a_hole_costs_a_bit() {
        let mut digests = [HOLE; 64];
        assert_eq!(pack(&digests).len(), 2 + 8);
        digests[40] = of(b"data");
        assert_eq!(pack(&digests).len(), 2 + 8 + 16);
        assert!(pack(&[]).is_empty() && unpack(&[]).is_empty());
    }

    #[test]
    fn what_is_cut_off_is_not_taken_for_a_hole() {
        let digests = [of(b"one"), HOLE, of(b"two"), HOLE];
        let packed = pack(&digests);
        assert_eq!(unpack(&packed[..packed.len() - 1]), digests[..2]);
        assert!(unpack(&packed[..2]).is_empty());
        assert!(unpack(&packed[..1]).is_empty());
    }

    proptest! {
        #[test]
        fn comes_back(data in proptest::collection::vec(proptest::option::of(1_u8..), 0..300)) {
            let digests: Vec<Digest> = data.into_iter().map(|data| data.map_or(HOLE, |byte| [byte; 16])).collect();
            prop_assert_eq!(unpack(&pack(&digests)), digests);
        }

        #[test]
        fn no_bytes_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            unpack(&bytes);
        }
    }

    const ROUND: u64 = RESYNC_ROUND_BYTES;

    /// Plays rounds of a file, of which `differs` tells each; returns the bytes that were asked for, and those sent in vain.
    fn play(rounds: usize, differs: impl Fn(usize) -> bool) -> (u64, u64) {
        let (mut density, mut asked, mut vain) = (Density::default(), 0, 0);
        for round in 0..rounds {
            if density.passes(ROUND) {
                vain += if differs(round) { 0 } else { ROUND };
            } else {
                asked += ROUND;
                density.note(ROUND, if differs(round) { ROUND } else { 0 });
                density.end_round();
            }
        }
        (asked, vain)
    }

    #[test]
    fn what_differs_throughout_is_hardly_asked_for() {
        let (asked, vain) = play(1024, |_| true);
        assert!(asked < 1024 * ROUND / 16, "{asked}");
        assert_eq!(vain, 0);
    }

    #[test]
    fn a_little_that_differs_is_always_asked_for() {
        let mut density = Density::default();
        for _ in 0..100 {
            density.note(ROUND, ROUND * 9 / 10);
            density.end_round();
            assert!(!density.passes(ROUND));
        }
    }

    #[test]
    fn small_files_change_nothing() {
        let mut density = Density::default();
        density.note(4096, 4096);
        density.end_round();
        assert!(!density.passes(ROUND));
        density.note(ROUND, ROUND);
        density.end_round();
        assert!(
            !density.passes(RESYNC_PIECE as u64 - 1)
                && density.passes(ROUND)
                && !density.passes(ROUND)
        );
    }

    proptest! {
        #[test]
        fn no_more_in_vain_than_differed_before(differing in 0..600_usize, more in 0..600_usize) {
            let (_, vain) = play(differing + more, |round| round < differing);
            prop_assert!(vain <= (differing as u64 * ROUND).min(RESYNC_UNASKED), "{vain}");
        }
    }
}
