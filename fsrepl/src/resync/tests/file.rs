//! Tests the per-file resync state machine against a model.
//!
//! The model consists of two byte vectors and an application that writes, truncates, extends,
//! punches holes and shifts data between steps. Operations can arrive late, and sessions can be
//! lost. The code that executes each step shares nothing with the engine.

use super::random::for_each_seed;
use super::workload::Rng;
use crate::apply::Cursors;
use crate::id::ObjectId;
use crate::limits::{COMPARE_BLOCK, COMPARE_FINE};
use crate::op::Bytes;
use crate::ranges::Range;
use crate::resync::digest::{self, HOLE};
use crate::resync::file::{BlockComparison, FileSync, NextAction};
use std::collections::{BTreeSet, VecDeque};

const ID: ObjectId = ObjectId(7);
const FINE: u64 = COMPARE_FINE as u64;
const BLOCK: u64 = COMPARE_BLOCK as u64;
/// Smaller than the engine's sizes, so that a small file has many extents and chunks.
const EXTENT: u64 = 2 * BLOCK;
const CHUNK: u64 = 2 * BLOCK;
const MAX_FILE_SIZE: u64 = 12 * BLOCK;

/// Compares whole slices, which is fast even in unoptimised builds.
fn is_zero(data: &[u8]) -> bool {
    data == &[0; COMPARE_BLOCK][..data.len()]
}

enum Op {
    Write(u64, Vec<u8>),
    Punch(u64, u64),
    Size(u64),
}

fn apply_op(file: &mut Vec<u8>, op: &Op) {
    match op {
        Op::Write(at, data) => {
            let end = *at as usize + data.len();
            file.resize(file.len().max(end), 0);
            file[*at as usize..end].copy_from_slice(data);
        }
        Op::Punch(from, to) => {
            let end = file.len();
            file[(*from as usize).min(end)..(*to as usize).min(end)].fill(0);
        }
        Op::Size(size) => file.resize(*size as usize, 0),
    }
}

/// Returns the offset of the first [`COMPARE_FINE`] block at or after `at` that is a hole (if
/// `hole` is true) or data.
fn seek_data_or_hole(file: &[u8], at: u64, hole: bool) -> u64 {
    let parts = std::iter::successors(Some(at), |at| Some((at / FINE + 1) * FINE))
        .take_while(|at| *at < file.len() as u64);
    let is_hole =
        |at: u64| is_zero(&file[at as usize..file.len().min(((at / FINE + 1) * FINE) as usize)]);
    parts
        .into_iter()
        .find(|at| is_hole(*at) == hole)
        .unwrap_or(u64::MAX)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Replication {
    Nothing,
    /// Operations are replicated up to the resync's cursor.
    UpToCursor,
    All,
}

struct Model {
    rng: Rng,
    primary: Vec<u8>,
    secondary: Vec<u8>,
    /// Operations that were sent but not yet applied.
    in_flight: VecDeque<Op>,
    cursors: Cursors,
    replication: Replication,
    /// Extents that may differ.
    marks: BTreeSet<u64>,
    /// Whether the whole file may differ.
    fully_dirty: bool,
    grown: u64,
    examined: u64,
}

impl Model {
    fn random_content(&mut self, length: u64) -> Vec<u8> {
        let byte = self.rng.next_below(4) as u8;
        vec![byte; length as usize]
    }

    fn choose_one_of(&mut self, of: [u64; 3]) -> u64 {
        of[self.rng.next_below(3) as usize]
    }

    fn queue_op(&mut self, op: Op) {
        self.in_flight.push_back(op);
    }

    fn deliver_queued_ops(&mut self, count: usize) {
        let count = count.min(self.in_flight.len());
        self.in_flight
            .drain(..count)
            .for_each(|op| apply_op(&mut self.secondary, &op));
    }

    /// Runs one random application operation.
    fn run_random_op(&mut self) {
        let size = self.primary.len() as u64;
        let unit = self.choose_one_of([1, FINE, BLOCK]);
        let at = self.rng.next_below((size + BLOCK).min(MAX_FILE_SIZE)) / unit * unit;
        let max_length = self.choose_one_of([100, FINE, 3 * BLOCK]);
        let length = 1 + self.rng.next_below(max_length);
        let op = match self.rng.next_below(10) {
            0..6 => Op::Write(at, self.random_content(length)),
            6 | 7 => Op::Punch(at, at + length),
            8 => Op::Size(self.rng.next_below(MAX_FILE_SIZE)),
            _ => return self.collapse_or_insert_range(at),
        };
        let touched = match &op {
            Op::Write(at, data) => *at..at + data.len() as u64,
            Op::Punch(from, to) => *from..*to,
            Op::Size(new) => size.min(*new)..size.max(*new),
        };
        self.marks
            .extend(touched.start / EXTENT..=touched.end / EXTENT);
        apply_op(&mut self.primary, &op);
        self.grown += (self.primary.len() as u64).saturating_sub(size);
        let replicated = match (&op, self.replication) {
            (_, Replication::Nothing) => None,
            (_, Replication::All) => Some(op),
            (Op::Write(at, data), _) => self
                .cursors
                .count_bytes_before_resync_position(ID, *at, data.len())
                .map(|sent| Op::Write(*at, data[..sent].to_vec())),
            _ => self.cursors.record_size_or_hole_change(ID).then_some(op),
        };
        replicated.into_iter().for_each(|op| self.queue_op(op));
    }

    /// Collapses or inserts a range, which makes the whole file dirty.
    fn collapse_or_insert_range(&mut self, at: u64) {
        let at = (at as usize).min(self.primary.len());
        if self.rng.one_in(2) {
            self.primary
                .drain(at..self.primary.len().min(at + COMPARE_FINE));
        } else {
            self.primary.splice(at..at, [9; COMPARE_FINE]);
            self.grown += FINE;
        }
        self.fully_dirty = true;
        self.cursors.set(ID, None);
    }

    fn compute_secondary_digests(&self, from: u64, length: u64, block: usize) -> (u64, Bytes) {
        let end = self.secondary.len().min((from + length) as usize);
        let of = |block: &[u8]| {
            if is_zero(block) {
                HOLE
            } else {
                digest::compute_block_digest(block)
            }
        };
        let digests: Vec<_> = self.secondary[end.min(from as usize)..end]
            .chunks(block)
            .map(of)
            .collect();
        (self.secondary.len() as u64, digest::pack_digests(&digests))
    }

    fn send_primary_bytes(&mut self, from: u64, to: u64) {
        let data = self.primary[from as usize..to as usize].to_vec();
        self.queue_op(Op::Write(from, data));
    }

    fn send_range(&mut self, file: &mut FileSync, (from, to): Range) {
        let data = seek_data_or_hole(&self.primary, from, false).min(to);
        if data > from && file.remote_may_have_data(from) {
            self.queue_op(Op::Punch(from, data));
        }
        let until = seek_data_or_hole(&self.primary, data, true)
            .min(to)
            .min(data + CHUNK);
        self.send_primary_bytes(data, until);
        self.examined += until - from;
        file.advance_sent_offset(until);
    }

    fn compare_range(&mut self, file: &mut FileSync, (from, to): Range) {
        let until = to.min(from + CHUNK);
        let (mut differing, mut unsure) = (Vec::new(), Vec::new());
        for at in (from..until).step_by(COMPARE_BLOCK) {
            let end = until.min(at + BLOCK);
            let data = &self.primary[at as usize..end as usize];
            if is_zero(data) {
                differing.push((at, end, true));
                continue;
            }
            match file.compare_block(at, data) {
                BlockComparison::Same => {}
                BlockComparison::Differs => differing.push((at, end, false)),
                BlockComparison::NeedsRefinement => unsure.push(at),
            }
        }
        self.examined += until - from;
        if !file.advance_compared_offset(until, unsure) {
            return;
        }
        for (at, end, hole) in differing {
            if hole {
                if file.needs_hole_punch(at, end - at) {
                    self.queue_op(Op::Punch(at, end));
                }
            } else if file.has_sub_block_digests(at) {
                let data = &self.primary[at as usize..end as usize];
                let primary: Vec<_> = data
                    .chunks(COMPARE_FINE)
                    .map(digest::compute_block_digest)
                    .collect();
                file.find_differing_ranges(at, &primary)
                    .into_iter()
                    .for_each(|(from, to)| self.send_primary_bytes(from, to.min(end)));
            } else {
                self.send_primary_bytes(at, end);
            }
        }
    }

    /// Runs one pass over the file. Returns true if the pass completed.
    fn run_resync_pass(&mut self) -> bool {
        let (fully_dirty, size) = (self.fully_dirty, self.primary.len() as u64);
        let marked = || {
            self.marks
                .iter()
                .map(|number| (number * EXTENT, (number + 1) * EXTENT))
                .collect()
        };
        let mut file = FileSync::new(
            fully_dirty,
            false,
            size,
            if fully_dirty {
                vec![(0, size)]
            } else {
                marked()
            },
        );
        self.replication = if fully_dirty {
            Replication::UpToCursor
        } else {
            Replication::All
        };
        (self.examined, self.grown) = (0, 0);
        // As in the engine, the secondary applies all earlier operations before it responds to
        // digest queries.
        self.deliver_queued_ops(usize::MAX);
        let (mut ahead, mut last) = (VecDeque::new(), false);
        loop {
            while ahead.len() < 3 && !last {
                let mut part = file.take_next_range_batch(
                    ID,
                    CHUNK * (1 + self.rng.next_below(4)),
                    |at| seek_data_or_hole(&self.primary, at, false),
                    |at, _| seek_data_or_hole(&self.primary, at, true),
                );
                last = part.is_last;
                let late = self.rng.next_below(5) as usize;
                self.deliver_queued_ops(late);
                // Sometimes skip the digest query to the secondary, as the real engine does.
                if !self.rng.one_in(8) {
                    let ranges = part.ranges.iter().filter(|(from, to)| to > from);
                    ranges.for_each(|(from, to)| {
                        part.remote.record_response(
                            *from,
                            &self.compute_secondary_digests(*from, to - from, COMPARE_BLOCK),
                            COMPARE_BLOCK,
                        )
                    });
                }
                ahead.push_back(part);
            }
            file.begin_range_batch(ahead.pop_front().expect("the last part completes the pass"));
            loop {
                if self.rng.one_in(3) {
                    self.run_random_op();
                }
                if self.rng.one_in(200) || fully_dirty != self.fully_dirty && !fully_dirty {
                    return false;
                }
                let next = file.next_action(self.primary.len() as u64, self.cursors.get(ID));
                match next {
                    NextAction::Compare(range) => self.compare_range(&mut file, range),
                    NextAction::Send(range) => self.send_range(&mut file, range),
                    NextAction::Refine => {
                        let late = self.rng.next_below(5) as usize;
                        self.deliver_queued_ops(late);
                        let digests: Vec<_> = file
                            .blocks_to_refine
                            .iter()
                            .map(|at| self.compute_secondary_digests(*at, BLOCK, COMPARE_FINE))
                            .collect();
                        file.add_sub_block_digests(digests.iter());
                    }
                    NextAction::Wait => {}
                    NextAction::Finish => {
                        self.queue_op(Op::Size(self.primary.len() as u64));
                        self.cursors.set(ID, None);
                        self.replication = Replication::All;
                        return true;
                    }
                    NextAction::Restart => return false,
                }
                self.cursors.set(ID, file.resync_cursor());
                // Each byte is compared once, and once more if finer digests were requested.
                assert!(
                    self.examined <= 2 * (size.max(self.marks.len() as u64 * EXTENT) + self.grown),
                    "{} of {size}",
                    self.examined
                );
                if next == NextAction::Wait {
                    break;
                }
            }
        }
    }
}

fn run_random_file_resync(seed: u64) {
    let mut rng = Rng(seed);
    let size = rng.next_below(MAX_FILE_SIZE) as usize;
    let mut model = Model {
        primary: (0..size)
            .step_by(COMPARE_FINE)
            .flat_map(|at| vec![(at / COMPARE_FINE % 5) as u8; COMPARE_FINE.min(size - at)])
            .collect(),
        secondary: Vec::new(),
        in_flight: VecDeque::new(),
        cursors: Cursors::default(),
        replication: Replication::Nothing,
        marks: BTreeSet::new(),
        fully_dirty: rng.one_in(2),
        grown: 0,
        examined: 0,
        rng,
    };
    model.secondary.clone_from(&model.primary);
    for _ in 0..3 {
        (0..model.rng.next_below(12)).for_each(|_| model.run_random_op());
        let mut passes = 0;
        while !model.run_resync_pass() {
            passes += 1;
            assert!(passes < 100, "the resync does not converge");
            if model.rng.one_in(2) {
                // The session is lost, along with the operations in flight.
                model.cursors.set(ID, None);
                model.replication = Replication::Nothing;
                let arrived = model.rng.next_below(10) as usize;
                model.deliver_queued_ops(arrived);
                model.in_flight.clear();
                (0..model.rng.next_below(5)).for_each(|_| model.run_random_op());
            }
        }
        model.deliver_queued_ops(usize::MAX);
        let differs = || {
            model
                .primary
                .iter()
                .zip(&model.secondary)
                .position(|(primary, secondary)| primary != secondary)
        };
        assert!(
            model.primary == model.secondary,
            "{} and {} bytes, different at {:?}",
            model.primary.len(),
            model.secondary.len(),
            differs()
        );
        (model.fully_dirty, model.replication) = (false, Replication::Nothing);
        model.marks.clear();
    }
}

#[test]
fn files_are_equal_after_resync_with_random_writes() {
    for_each_seed(
        "files_are_equal_after_resync_with_random_writes",
        500,
        run_random_file_resync,
    );
}
