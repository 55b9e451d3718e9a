//! One file of a resync, as a machine without I/O: what is asked of the secondary, what is compared and sent next, when it is done.
//!
//! *Asking* → *Comparing* → *Sending* → *Done*. A question covers a part of the file, and the next ones are asked ahead. Of a part that
//! is answered, what is equal or surely differs is dealt with at once; blocks that differ somewhere are asked for again, more finely, and
//! then sent. Between two pieces the application has the file:
//!
//! - Of a file that is *whole*ly in doubt, its changes travel as far as they lie before the [`FileCursor`]. So pieces are sent in their order,
//!   always from the cursor on, and what the secondary said of what lies behind it stays true. Once a hole or a cut has travelled, that is
//!   over, and the rest is sent blindly. Shifted data ends the pass: the file is on the list again.
//! - Of others only marked pieces may differ, and every change travels: replayed on top of a compare it gives the same bytes, whether the
//!   compare saw it or not.
//!
//! Within a session a large file resumes at its cursor. No offset outlives the session: the next one compares digests, and sends what is missing.

use super::digest::{self, Digest};
use crate::apply::FileCursor;
use crate::id::ObjectId;
use crate::limits::{COMPARE_BLOCK, COMPARE_FINE, RESYNC_QUESTION, RESYNC_ROUND};
use crate::op::Bytes;
use rustc_hash::FxHashMap;
use std::collections::VecDeque;

/// Offset and end.
pub type Range = (u64, u64);

/// What the secondary said of one part.
#[derive(Debug, Default)]
pub struct There {
    /// Size of its file; none where nobody asked.
    size: Option<u64>,
    /// Digests of blocks of [`COMPARE_BLOCK`] by their offset.
    coarse: FxHashMap<u64, Digest>,
    /// Digests of parts of [`COMPARE_FINE`] by their offset.
    fine: FxHashMap<u64, Digest>,
}

impl There {
    /// Enters what was said of the piece at `from`.
    pub fn enter(&mut self, from: u64, (size, digests): &(u64, Bytes), block: usize) {
        if *size == digest::UNKNOWN {
            return;
        }
        self.size = Some(*size);
        let known = if block == COMPARE_FINE {
            &mut self.fine
        } else {
            &mut self.coarse
        };
        let digests = digest::unpack(digests)
            .into_iter()
            .take(RESYNC_QUESTION / block);
        known.extend((from..).step_by(block).zip(digests));
    }
}

/// What one question covers of an object.
#[derive(Debug, Default)]
pub struct Part {
    pub id: ObjectId,
    pub ranges: VecDeque<Range>,
    /// Nothing of it is left to ask for.
    pub last: bool,
    /// Bytes of whole blocks with data.
    pub bytes: u64,
    pub there: There,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FileState {
    /// Nothing of it was looked at.
    #[default]
    Asking,
    Comparing,
    /// The finer digests of this part are there.
    Sending,
    Done,
}

/// What has to be done next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// Compare the beginning of this range ([`File::judge`]), say so ([`File::compared`]), and send what differs.
    Compare(Range),
    /// Send the beginning of this range as it is ([`File::sent`]).
    Send(Range),
    /// Ask for finer digests of `File::unsure` ([`File::refined`]).
    Refine,
    /// Wait for the next part ([`File::answered`]).
    Wait,
    /// Send its attributes: then the secondary has it.
    Finish,
    /// Nothing: its data was shifted, and it is on the list again.
    Anew,
}

/// How a block compares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Judgement {
    Same,
    Differs,
    /// It differs somewhere: finer digests are worth asking for.
    Unsure,
}

#[derive(Debug, Default)]
pub struct File {
    /// All of it may differ, not only what is marked.
    pub whole: bool,
    /// The secondary has nothing of it.
    pub empty: bool,
    /// Bytes that may differ, as it was found.
    pub marked: u64,
    /// What is left to ask for.
    unasked: VecDeque<Range>,
    pub state: FileState,
    /// Of a whole file everything before it is sent.
    at: u64,
    pub part: Part,
    /// Blocks that finer digests are wanted of, and the pieces that wait for them.
    pub unsure: Vec<u64>,
    later: VecDeque<Range>,
    /// Pieces of marked extents that lay behind the end of the file. What the secondary has there goes with the size, unless the file
    /// grows into them first.
    tails: Vec<Range>,
}

impl File {
    /// One of `size` bytes.
    pub fn new(whole: bool, empty: bool, size: u64, unasked: Vec<Range>) -> File {
        let marked = unasked
            .iter()
            .map(|(from, to)| to.min(&size).saturating_sub(*from))
            .sum();
        File {
            whole,
            empty,
            marked,
            unasked: unasked.into(),
            ..File::default()
        }
    }

    /// Takes all that is left to ask for, as a part that nobody asks about.
    pub fn rest(&mut self, id: ObjectId) -> Part {
        Part {
            id,
            ranges: std::mem::take(&mut self.unasked),
            last: true,
            ..Part::default()
        }
    }

    /// Takes the next part of up to `most` bytes of data. Holes are passed over: nothing is asked about them.
    /// `data` and `hole` say where the next one begins from an offset on. They are hints: what is written meanwhile is looked at later.
    pub fn ask(
        &mut self,
        id: ObjectId,
        most: u64,
        data: impl Fn(u64) -> u64,
        hole: impl Fn(u64) -> u64,
    ) -> Part {
        let (mut part, block) = (
            Part {
                id,
                ..Part::default()
            },
            COMPARE_BLOCK as u64,
        );
        while part.bytes < most
            && part.ranges.len() < RESYNC_ROUND
            && let Some((from, to)) = self.unasked.pop_front()
        {
            let data = data(from).min(to);
            let first = (data - data % block).max(from);
            if first > from {
                part.ranges.push_back((from, first));
            }
            let until = to.min(first + (most - part.bytes).next_multiple_of(block));
            let hole = hole(data);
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
                self.unasked.push_front((until, to));
            }
        }
        part.last = self.unasked.is_empty();
        part
    }

    /// The next part's question is answered, or it needed none.
    pub fn answered(&mut self, part: Part) {
        self.part = part;
        if self.state == FileState::Sending {
            self.state = FileState::Comparing;
        }
    }

    /// What comes next of a file that is `size` bytes long and has this cursor. Nobody changes it until that is done.
    pub fn next(&mut self, size: u64, cursor: Option<FileCursor>) -> Next {
        match self.state {
            FileState::Asking => self.state = FileState::Comparing,
            _ if self.whole && cursor.is_none() => self.end(),
            _ => {}
        }
        if self.state == FileState::Done {
            return Next::Anew;
        }
        let blind = cursor.is_some_and(|cursor| cursor.blind);
        if blind {
            (self.empty, self.part.there) = (false, There::default());
        }
        loop {
            while let Some((from, to)) = self.part.ranges.pop_front() {
                // Not from where was asked: the file may have been cut and have grown again.
                let from = if self.whole && self.unsure.is_empty() {
                    self.at
                } else {
                    from
                };
                if !self.whole && to > size {
                    self.tails.push((from.max(size), to));
                }
                let range = (from, to.min(size));
                if range.0 >= range.1 {
                    continue;
                }
                if blind && !self.unsure.is_empty() {
                    self.later.push_back(range);
                    continue;
                }
                self.part.ranges.push_front(range);
                return if self.part.there.coarse.is_empty() {
                    Next::Send(range)
                } else {
                    Next::Compare(range)
                };
            }
            if !self.unsure.is_empty() {
                return Next::Refine;
            }
            if !self.part.last {
                return Next::Wait;
            }
            // It may have grown since it was asked about.
            if self.whole && self.at < size {
                self.part.ranges.push_back((self.at, size));
            }
            self.part
                .ranges
                .extend(self.tails.extract_if(.., |(from, _)| *from < size));
            if self.part.ranges.is_empty() {
                return Next::Finish;
            }
        }
    }

    /// Up to where changes of it have to travel; none where all do, or none.
    pub fn cursor(&self) -> Option<u64> {
        (self.whole && self.state != FileState::Done).then_some(self.at)
    }

    /// How the block at `offset`, which holds `data`, compares.
    pub fn judge(&self, offset: u64, data: &[u8]) -> Judgement {
        let there = self.part.there.coarse.get(&offset);
        if there == Some(&digest::of(data)) {
            Judgement::Same
        } else if self.state == FileState::Comparing
            && data.len() > COMPARE_FINE
            && there.is_some_and(|there| *there != digest::HOLE)
        {
            Judgement::Unsure
        } else {
            Judgement::Differs
        }
    }

    /// Everything up to `until` was compared, and is `unsure` in these places. True if what differs is to be sent now: of a whole file
    /// nothing is behind a block that has to wait.
    pub fn compared(&mut self, until: u64, unsure: Vec<u64>) -> bool {
        let waits = !unsure.is_empty() || self.whole && !self.unsure.is_empty();
        if waits {
            let waiting = self.pass(until);
            self.later.extend(waiting);
            self.unsure.extend(unsure);
        } else {
            self.sent(until);
        }
        !waits
    }

    /// Everything up to `until` is sent.
    pub fn sent(&mut self, until: u64) {
        self.pass(until);
        self.at = until;
    }

    fn pass(&mut self, until: u64) -> Option<Range> {
        let (from, to) = self.part.ranges.pop_front()?;
        if until < to {
            self.part.ranges.push_front((until, to));
        }
        Some((from, until))
    }

    /// Finer digests of the blocks that are `unsure` are there.
    pub fn refined<'a>(&mut self, said: impl Iterator<Item = &'a (u64, Bytes)>) {
        for (at, said) in std::mem::take(&mut self.unsure).into_iter().zip(said) {
            self.part.there.enter(at, said, COMPARE_FINE);
        }
        self.part.ranges = std::mem::take(&mut self.later);
        self.state = FileState::Sending;
    }

    /// Nothing more is to be done, whatever was asked ahead.
    pub fn end(&mut self) {
        self.state = FileState::Done;
        self.unasked.clear();
    }

    /// Whether the secondary may have something from `offset` on.
    pub fn is_occupied(&self, offset: u64) -> bool {
        !self.empty && self.part.there.size.is_none_or(|size| size > offset)
    }

    /// Whether the secondary may have something where here is a hole.
    pub fn lacks_hole(&self, offset: u64, length: u64) -> bool {
        let is_hole = |at: u64| {
            self.part.there.coarse.get(&at) == Some(&digest::HOLE) || !self.is_occupied(at)
        };
        let asked = offset.is_multiple_of(COMPARE_BLOCK as u64) && length <= RESYNC_QUESTION as u64;
        self.is_occupied(offset)
            && !(asked
                && (offset..offset + length)
                    .step_by(COMPARE_BLOCK)
                    .all(is_hole))
    }

    /// Where the block at `offset` differs, given the digests of its parts.
    pub fn differing(&self, offset: u64, here: &[Digest]) -> Vec<Range> {
        let mut found: Vec<Range> = Vec::new();
        for (at, here) in (offset..).step_by(COMPARE_FINE).zip(here) {
            match found.last_mut() {
                _ if self.part.there.fine.get(&at) == Some(here) => {}
                Some((_, end)) if *end == at => *end += COMPARE_FINE as u64,
                _ => found.push((at, at + COMPARE_FINE as u64)),
            }
        }
        found
    }

    /// Whether finer digests of the block at `offset` are there.
    pub fn is_refined(&self, offset: u64) -> bool {
        self.part.there.fine.contains_key(&offset)
    }
}
