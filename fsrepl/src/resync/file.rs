//! The resync of one file, as a state machine without I/O. It decides which digests to request,
//! what to compare and send next, and when the file is done.
//!
//! The states are *Querying* → *Comparing* → *Sending* → *Done*. A query covers one part of the
//! file, and the queries for later parts are pipelined. When the response for a part arrives,
//! blocks that are equal or certainly different are handled immediately. For blocks that may differ
//! only in places, fine digests are requested before anything is sent.
//!
//! The application can modify the file between two chunks:
//! - In a *fully dirty* file, changes are replicated only as far as they lie before the
//!   [`FileCursor`]. Chunks are therefore sent in order, always starting at the cursor, and the
//!   secondary's digests beyond the cursor stay valid. Once a hole punch or a truncation has been
//!   replicated, they are invalid, and the rest is sent without comparing. An operation that shifts
//!   data ends the pass, and the file is queued again.
//! - In other files, only the blocks of the dirty bitmap may differ, and every change is
//!   replicated. Replaying a change on top of a comparison yields the same bytes whether or not the
//!   comparison saw it. Blocks that no secondary has received are sent without a comparison.
//!
//! Within a session, a large file resumes at its cursor. No offset outlives the session: the next
//! session compares digests and sends the missing data.

use super::digest::{self, Digest};
use crate::activity_log::{DirtyBlocks, split_regions};
use crate::apply::FileCursor;
use crate::id::ObjectId;
use crate::limits::{
    BLOCK_MAP_LIST_RANGES, BLOCK_MAP_LIST_ROUND_BYTES, COMPARE_BLOCK, COMPARE_FINE,
    RESYNC_QUERY_BYTES, RESYNC_REQUEST_BYTES, RESYNC_ROUND,
};
use crate::op::Bytes;
use crate::ranges::Range;
use rustc_hash::FxHashMap;
use std::collections::VecDeque;

/// The secondary's digests for one part of a file, that is, for the ranges of one query.
#[derive(Debug, Default)]
pub struct RemoteDigests {
    /// The size of the secondary's file, or `None` if it is unknown.
    size: Option<u64>,
    /// The digests of [`COMPARE_BLOCK`] blocks, by offset.
    coarse: FxHashMap<u64, Digest>,
    /// The digests of [`COMPARE_FINE`] blocks, by offset.
    fine: FxHashMap<u64, Digest>,
}

impl RemoteDigests {
    /// Records the secondary's file size and digests for the chunk at offset `from`.
    pub fn record_response(&mut self, from: u64, (size, digests): &(u64, Bytes), block: usize) {
        if *size == digest::UNKNOWN_SIZE {
            return;
        }
        self.size = Some(*size);
        let by_offset = if block == COMPARE_FINE {
            &mut self.fine
        } else {
            &mut self.coarse
        };
        let digests = digest::unpack_digests(digests)
            .into_iter()
            .take(RESYNC_QUERY_BYTES / block);
        by_offset.extend((from..).step_by(block).zip(digests));
    }
}

/// The ranges of an object that one query covers.
#[derive(Debug, Default)]
pub struct Part {
    pub id: ObjectId,
    pub ranges: VecDeque<Range>,
    /// True if this is the last part of the object.
    pub is_last: bool,
    /// The size in bytes of the whole blocks that hold data.
    pub bytes: u64,
    /// True if the secondary has not received the ranges, so that they need no comparison.
    pub is_unsent: bool,
    pub remote: RemoteDigests,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FileState {
    /// No digest response for this file has been processed yet.
    #[default]
    Querying,
    Comparing,
    /// The fine digests for the file ranges being compared have arrived.
    Sending,
    Done,
}

/// The next action for the caller of the state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextAction {
    /// Compare the start of this range ([`FileSync::compare_block`]), report the result
    /// ([`FileSync::advance_compared_offset`]) and send the differences.
    Compare(Range),
    /// Send the start of this range without comparing ([`FileSync::advance_sent_offset`]).
    Send(Range),
    /// Request fine digests for `FileSync::blocks_to_refine` ([`FileSync::add_sub_block_digests`]).
    Refine,
    /// Wait for the digests of the file's next batch of ranges ([`FileSync::begin_range_batch`]).
    Wait,
    /// Send the attributes, which completes the file.
    Finish,
    /// Stop this transfer, because the file has been queued again. For example, a range was
    /// inserted or collapsed (`fallocate`), which shifted the file's data.
    Restart,
}

/// The result of comparing one block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockComparison {
    Same,
    Differs,
    /// The block differs, possibly only in places, so fine digests are worth requesting.
    NeedsRefinement,
}

#[derive(Debug, Default)]
pub struct FileSync {
    /// True if the whole file may differ, not only its dirty extents.
    pub fully_dirty: bool,
    /// True if the secondary's file has no content.
    pub is_remote_empty: bool,
    /// The number of bytes that have been found to be dirty.
    pub dirty_bytes: u64,
    /// The dirty regions whose blocks have not been listed yet.
    regions: VecDeque<Range>,
    /// The file ranges that need a comparison, and are not yet assigned to a [`Part`].
    unqueried: VecDeque<Range>,
    /// The ranges that need none, and are not yet assigned to a [`Part`].
    unsent: VecDeque<Range>,
    pub state: FileState,
    /// In a fully dirty file, the offset up to which everything has been sent.
    sent_until: u64,
    pub part: Part,
    /// The offsets of the blocks that need fine digests (of smaller blocks). `deferred` holds the
    /// ranges that wait for them.
    pub blocks_to_refine: Vec<u64>,
    deferred: VecDeque<Range>,
    /// The portions of dirty extents that lay beyond the end of the file. Setting the size removes
    /// the secondary's data there, unless the file grows into them first.
    beyond_eof: Vec<Range>,
}

impl FileSync {
    /// Creates the state for a file of `size` bytes in which the ranges `unqueried` may differ.
    pub fn new(
        fully_dirty: bool,
        is_remote_empty: bool,
        size: u64,
        unqueried: Vec<Range>,
    ) -> FileSync {
        let dirty_bytes = unqueried
            .iter()
            .map(|(from, to)| to.min(&size).saturating_sub(*from))
            .sum();
        FileSync {
            fully_dirty,
            is_remote_empty,
            dirty_bytes,
            unqueried: unqueried.into(),
            ..FileSync::default()
        }
    }

    /// Creates the state for a file that may differ only in parts of `regions`. Each batch of
    /// ranges must be preceded by [`FileSync::list_dirty_blocks`].
    pub fn for_regions(regions: &[Range]) -> FileSync {
        FileSync {
            regions: split_regions(regions).collect(),
            ..FileSync::default()
        }
    }

    /// Narrows further regions with `narrow` if no ranges are left. The ranges of a large file
    /// would not fit into memory all at once. `size` is the size of the file.
    pub fn list_dirty_blocks(&mut self, size: u64, narrow: impl Fn(Range, &mut DirtyBlocks)) {
        if !self.unqueried.is_empty() || !self.unsent.is_empty() {
            return;
        }
        let mut blocks = DirtyBlocks::default();
        let mut bytes = 0;
        while blocks.unsent.len() + blocks.uncertain.len() < BLOCK_MAP_LIST_RANGES
            && bytes < BLOCK_MAP_LIST_ROUND_BYTES
            && let Some(region) = self.regions.pop_front()
        {
            narrow(region, &mut blocks);
            bytes += region.1 - region.0;
        }
        self.dirty_bytes += blocks.count_bytes_below(size);
        (self.unqueried, self.unsent) = (blocks.uncertain.into(), blocks.unsent.into());
    }

    fn has_unassigned_ranges(&self) -> bool {
        !(self.unqueried.is_empty() && self.unsent.is_empty() && self.regions.is_empty())
    }

    /// Takes all remaining file ranges as one final batch, for which no digests are requested.
    pub fn take_remaining_ranges(&mut self, id: ObjectId) -> Part {
        let queues = [&mut self.unqueried, &mut self.unsent, &mut self.regions];
        Part {
            id,
            ranges: queues.into_iter().flat_map(std::mem::take).collect(),
            is_last: true,
            is_unsent: true,
            ..Part::default()
        }
    }

    /// Takes ranges that need no comparison, which amount to about `max_bytes` of work.
    fn take_unsent_ranges(&mut self, id: ObjectId, max_bytes: u64) -> Part {
        let (mut ranges, mut bytes) = (VecDeque::new(), 0);
        while bytes < max_bytes
            && let Some((from, to)) = self.unsent.pop_front()
        {
            let until = to.min(from + (max_bytes - bytes).next_multiple_of(COMPARE_BLOCK as u64));
            ranges.push_back((from, until));
            bytes += (until - from).max(RESYNC_REQUEST_BYTES);
            if until < to {
                self.unsent.push_front((until, to));
            }
        }
        Part {
            id,
            ranges,
            is_last: !self.has_unassigned_ranges(),
            bytes,
            is_unsent: true,
            ..Part::default()
        }
    }

    /// Takes the file ranges for the next digest query, with up to `max_bytes` of data. Holes do
    /// not count towards the limit.
    ///
    /// `data` returns the offset of the next data at or after a given offset, and `hole` the end of
    /// the data at a given offset, up to a limit. They are only hints: data written in the meantime
    /// is detected later.
    pub fn take_next_range_batch(
        &mut self,
        id: ObjectId,
        max_bytes: u64,
        data: impl Fn(u64) -> u64,
        hole: impl Fn(u64, u64) -> u64,
    ) -> Part {
        if !self.unsent.is_empty() {
            return self.take_unsent_ranges(id, max_bytes);
        }
        let (mut part, block) = (
            Part {
                id,
                ..Part::default()
            },
            COMPARE_BLOCK as u64,
        );
        while part.bytes < max_bytes
            && part.ranges.len() < RESYNC_ROUND
            && let Some((from, to)) = self.unqueried.pop_front()
        {
            let data = data(from).min(to);
            let first = (data - data % block).max(from);
            if first > from {
                part.ranges.push_back((from, first));
            }
            let until = to.min(first + (max_bytes - part.bytes).next_multiple_of(block));
            let hole = hole(data, until);
            let until = if hole < until {
                until.min(hole.next_multiple_of(block))
            } else {
                until
            }
            .max(first);
            if until > first {
                part.ranges.push_back((first, until));
                part.bytes += until - first;
            }
            if until < to && first < to {
                self.unqueried.push_front((until, to));
            }
        }
        part.is_last = !self.has_unassigned_ranges();
        part
    }

    /// Starts on the file's next batch of ranges, after its response has arrived or if it needed no
    /// query.
    pub fn begin_range_batch(&mut self, part: Part) {
        self.part = part;
        if self.state == FileState::Sending {
            self.state = FileState::Comparing;
        }
    }

    /// Returns the next action for a file with this size and cursor. The file must not change until
    /// the action is complete.
    pub fn next_action(&mut self, size: u64, cursor: Option<FileCursor>) -> NextAction {
        match self.state {
            FileState::Querying => self.state = FileState::Comparing,
            _ if self.fully_dirty && cursor.is_none() => self.end_transfer(),
            _ => {}
        }
        if self.state == FileState::Done {
            return NextAction::Restart;
        }
        let digests_invalid = cursor.is_some_and(|cursor| cursor.layout_changed);
        if digests_invalid {
            (self.is_remote_empty, self.part.remote) = (false, RemoteDigests::default());
        }
        loop {
            while let Some((from, to)) = self.part.ranges.pop_front() {
                // Resume where the transfer stopped (the cursor), not at the start of the queried
                // range: the file may have been truncated and extended again.
                let from = if self.fully_dirty && self.blocks_to_refine.is_empty() {
                    self.sent_until
                } else {
                    from
                };
                if !self.fully_dirty && to > size {
                    self.beyond_eof.push((from.max(size), to));
                }
                let range = (from, to.min(size));
                if range.0 >= range.1 {
                    continue;
                }
                if digests_invalid && !self.blocks_to_refine.is_empty() {
                    self.deferred.push_back(range);
                    continue;
                }
                self.part.ranges.push_front(range);
                return if self.part.remote.coarse.is_empty() {
                    NextAction::Send(range)
                } else {
                    NextAction::Compare(range)
                };
            }
            if !self.blocks_to_refine.is_empty() {
                return NextAction::Refine;
            }
            if !self.part.is_last {
                return NextAction::Wait;
            }
            // The file may have grown since the query.
            if self.fully_dirty && self.sent_until < size {
                self.part.ranges.push_back((self.sent_until, size));
            }
            self.part
                .ranges
                .extend(self.beyond_eof.extract_if(.., |(from, _)| *from < size));
            if self.part.ranges.is_empty() {
                return NextAction::Finish;
            }
        }
    }

    /// Returns the offset up to which the application's changes to this file must be replicated, or
    /// `None` if no such limit applies, because the file is only partially dirty or its transfer
    /// has ended.
    pub fn resync_cursor(&self) -> Option<u64> {
        (self.fully_dirty && self.state != FileState::Done).then_some(self.sent_until)
    }

    /// Compares the local block at `offset`, which holds `data`, with the secondary's digest.
    pub fn compare_block(&self, offset: u64, data: &[u8]) -> BlockComparison {
        let remote_digest = self.part.remote.coarse.get(&offset);
        if remote_digest == Some(&digest::compute_block_digest(data)) {
            BlockComparison::Same
        } else if self.state == FileState::Comparing
            && data.len() > COMPARE_FINE
            && remote_digest.is_some_and(|remote_digest| *remote_digest != digest::HOLE)
        {
            BlockComparison::NeedsRefinement
        } else {
            BlockComparison::Differs
        }
    }

    /// Records that everything up to `until` has been compared and that the blocks in
    /// `blocks_to_refine` need fine digests. Returns true if the differences are to be sent now. In
    /// a fully dirty file, nothing is sent past a block that is waiting for fine digests.
    pub fn advance_compared_offset(&mut self, until: u64, blocks_to_refine: Vec<u64>) -> bool {
        let must_defer =
            !blocks_to_refine.is_empty() || self.fully_dirty && !self.blocks_to_refine.is_empty();
        if must_defer {
            let waiting = self.consume_ranges_until(until);
            self.deferred.extend(waiting);
            self.blocks_to_refine.extend(blocks_to_refine);
        } else {
            self.advance_sent_offset(until);
        }
        !must_defer
    }

    /// Records that everything up to `until` has been sent.
    pub fn advance_sent_offset(&mut self, until: u64) {
        self.consume_ranges_until(until);
        self.sent_until = until;
    }

    fn consume_ranges_until(&mut self, until: u64) -> Option<Range> {
        let (from, to) = self.part.ranges.pop_front()?;
        if until < to {
            self.part.ranges.push_front((until, to));
        }
        Some((from, until))
    }

    /// Records the fine digests of `blocks_to_refine` and resumes the deferred ranges.
    pub fn add_sub_block_digests<'a>(&mut self, response: impl Iterator<Item = &'a (u64, Bytes)>) {
        for (offset, response) in std::mem::take(&mut self.blocks_to_refine)
            .into_iter()
            .zip(response)
        {
            self.part
                .remote
                .record_response(offset, response, COMPARE_FINE);
        }
        self.part.ranges = std::mem::take(&mut self.deferred);
        self.state = FileState::Sending;
    }

    /// Ends the transfer, even if digest queries for later ranges of the file are in flight.
    pub fn end_transfer(&mut self) {
        self.state = FileState::Done;
        (self.unqueried, self.unsent, self.regions) = Default::default();
    }

    /// Returns true if the secondary may have data at or after `offset`.
    pub fn remote_may_have_data(&self, offset: u64) -> bool {
        !self.is_remote_empty && self.part.remote.size.is_none_or(|size| size > offset)
    }

    /// Returns true if the secondary may have data in this range, which is a hole locally.
    pub fn needs_hole_punch(&self, offset: u64, length: u64) -> bool {
        let is_hole = |position: u64| {
            self.part.remote.coarse.get(&position) == Some(&digest::HOLE)
                || !self.remote_may_have_data(position)
        };
        let was_queried =
            offset.is_multiple_of(COMPARE_BLOCK as u64) && length <= RESYNC_QUERY_BYTES as u64;
        self.remote_may_have_data(offset)
            && !(was_queried
                && (offset..offset + length)
                    .step_by(COMPARE_BLOCK)
                    .all(is_hole))
    }

    /// Returns the ranges in which the block at `offset` differs, given its local fine digests.
    pub fn find_differing_ranges(&self, offset: u64, local: &[Digest]) -> Vec<Range> {
        let mut ranges: Vec<Range> = Vec::new();
        for (position, local) in (offset..).step_by(COMPARE_FINE).zip(local) {
            match ranges.last_mut() {
                _ if self.part.remote.fine.get(&position) == Some(local) => {}
                Some((_, end)) if *end == position => *end += COMPARE_FINE as u64,
                _ => ranges.push((position, position + COMPARE_FINE as u64)),
            }
        }
        ranges
    }

    /// Returns true if fine digests are available for the block at `offset`.
    pub fn has_sub_block_digests(&self, offset: u64) -> bool {
        self.part.remote.fine.contains_key(&offset)
    }
}
