//! The machine of one file against a model: two byte vectors, an application that writes, cuts, grows, punches and shifts between its steps,
//! operations that arrive late, and sessions that are lost. What is done with each step here shares nothing with the engine.

use super::act::Rng;
use super::random::each_seed;
use crate::apply::Cursors;
use crate::id::ObjectId;
use crate::limits::{COMPARE_BLOCK, COMPARE_FINE};
use crate::op::Bytes;
use crate::resync::digest::{self, HOLE};
use crate::resync::file::{File, Judgement, Next, Range};
use std::collections::{BTreeSet, VecDeque};

const ID: ObjectId = ObjectId(7);
const FINE: u64 = COMPARE_FINE as u64;
const BLOCK: u64 = COMPARE_BLOCK as u64;
/// Of the model: smaller than the engine's, so that there are many in a small file.
const EXTENT: u64 = 2 * BLOCK;
const PIECE: u64 = 2 * BLOCK;
const LARGEST: u64 = 12 * BLOCK;

/// Comparing whole slices is fast without optimisation, too.
fn is_zero(data: &[u8]) -> bool {
    data == &[0; COMPARE_BLOCK][..data.len()]
}

enum Op {
    Write(u64, Vec<u8>),
    Punch(u64, u64),
    Size(u64),
}

fn apply(file: &mut Vec<u8>, op: &Op) {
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

/// Where the first part of [`COMPARE_FINE`] begins, from `at` on, that is a hole, or is none.
fn next(file: &[u8], at: u64, hole: bool) -> u64 {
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
enum Travels {
    Nothing,
    /// As far as the resync has come.
    Some,
    All,
}

struct Model {
    rng: Rng,
    here: Vec<u8>,
    there: Vec<u8>,
    /// On their way.
    flying: VecDeque<Op>,
    cursors: Cursors,
    travels: Travels,
    /// Extents that may differ.
    marks: BTreeSet<u64>,
    /// Everything may.
    whole: bool,
    grown: u64,
    looked: u64,
}

impl Model {
    fn content(&mut self, length: u64) -> Vec<u8> {
        let byte = self.rng.below(4) as u8;
        vec![byte; length as usize]
    }

    fn one_of(&mut self, of: [u64; 3]) -> u64 {
        of[self.rng.below(3) as usize]
    }

    fn send(&mut self, op: Op) {
        self.flying.push_back(op);
    }

    fn arrive(&mut self, most: usize) {
        let most = most.min(self.flying.len());
        self.flying
            .drain(..most)
            .for_each(|op| apply(&mut self.there, &op));
    }

    /// The application does something.
    fn act(&mut self) {
        let size = self.here.len() as u64;
        let unit = self.one_of([1, FINE, BLOCK]);
        let at = self.rng.below((size + BLOCK).min(LARGEST)) / unit * unit;
        let most = self.one_of([100, FINE, 3 * BLOCK]);
        let length = 1 + self.rng.below(most);
        let op = match self.rng.below(10) {
            0..6 => Op::Write(at, self.content(length)),
            6 | 7 => Op::Punch(at, at + length),
            8 => Op::Size(self.rng.below(LARGEST)),
            _ => return self.shift(at),
        };
        let touched = match &op {
            Op::Write(at, data) => *at..at + data.len() as u64,
            Op::Punch(from, to) => *from..*to,
            Op::Size(new) => size.min(*new)..size.max(*new),
        };
        self.marks
            .extend(touched.start / EXTENT..=touched.end / EXTENT);
        apply(&mut self.here, &op);
        self.grown += (self.here.len() as u64).saturating_sub(size);
        let travels = match (&op, self.travels) {
            (_, Travels::Nothing) => None,
            (_, Travels::All) => Some(op),
            (Op::Write(at, data), _) => self
                .cursors
                .written(ID, *at, data.len())
                .map(|sent| Op::Write(*at, data[..sent].to_vec())),
            _ => self.cursors.laid_out(ID).then_some(op),
        };
        travels.into_iter().for_each(|op| self.send(op));
    }

    /// Data is taken out or put in: nothing is known of the file any more, or it is told as it is where all is known.
    fn shift(&mut self, at: u64) {
        let at = (at as usize).min(self.here.len());
        if self.rng.one_in(2) {
            self.here.drain(at..self.here.len().min(at + COMPARE_FINE));
        } else {
            self.here.splice(at..at, [9; COMPARE_FINE]);
            self.grown += FINE;
        }
        self.whole = true;
        self.cursors.set(ID, None);
    }

    fn digests(&self, from: u64, length: u64, block: usize) -> (u64, Bytes) {
        let end = self.there.len().min((from + length) as usize);
        let of = |block: &[u8]| {
            if is_zero(block) {
                HOLE
            } else {
                digest::of(block)
            }
        };
        let digests: Vec<_> = self.there[end.min(from as usize)..end]
            .chunks(block)
            .map(of)
            .collect();
        (self.there.len() as u64, digest::pack(&digests))
    }

    fn write(&mut self, from: u64, to: u64) {
        let data = self.here[from as usize..to as usize].to_vec();
        self.send(Op::Write(from, data));
    }

    fn plain(&mut self, file: &mut File, (from, to): Range) {
        let data = next(&self.here, from, false).min(to);
        if data > from && file.is_occupied(from) {
            self.send(Op::Punch(from, data));
        }
        let until = next(&self.here, data, true).min(to).min(data + PIECE);
        self.write(data, until);
        self.looked += until - from;
        file.sent(until);
    }

    fn compare(&mut self, file: &mut File, (from, to): Range) {
        let until = to.min(from + PIECE);
        let (mut differing, mut unsure) = (Vec::new(), Vec::new());
        for at in (from..until).step_by(COMPARE_BLOCK) {
            let end = until.min(at + BLOCK);
            let data = &self.here[at as usize..end as usize];
            if is_zero(data) {
                differing.push((at, end, true));
                continue;
            }
            match file.judge(at, data) {
                Judgement::Same => {}
                Judgement::Differs => differing.push((at, end, false)),
                Judgement::Unsure => unsure.push(at),
            }
        }
        self.looked += until - from;
        if !file.compared(until, unsure) {
            return;
        }
        for (at, end, hole) in differing {
            if hole {
                if file.lacks_hole(at, end - at) {
                    self.send(Op::Punch(at, end));
                }
            } else if file.is_refined(at) {
                let data = &self.here[at as usize..end as usize];
                let here: Vec<_> = data.chunks(COMPARE_FINE).map(digest::of).collect();
                file.differing(at, &here)
                    .into_iter()
                    .for_each(|(from, to)| self.write(from, to.min(end)));
            } else {
                self.write(at, end);
            }
        }
    }

    /// One pass over the file. True if the secondary has all of it.
    fn pass(&mut self) -> bool {
        let (whole, size) = (self.whole, self.here.len() as u64);
        let marked = || {
            self.marks
                .iter()
                .map(|number| (number * EXTENT, (number + 1) * EXTENT))
                .collect()
        };
        let mut file = File::new(
            whole,
            false,
            size,
            if whole { vec![(0, size)] } else { marked() },
        );
        self.travels = if whole { Travels::Some } else { Travels::All };
        (self.looked, self.grown) = (0, 0);
        // Questions come after what was sent before it was listed.
        self.arrive(usize::MAX);
        let (mut ahead, mut last) = (VecDeque::new(), false);
        loop {
            while ahead.len() < 3 && !last {
                let mut part = file.ask(
                    ID,
                    PIECE * (1 + self.rng.below(4)),
                    |at| next(&self.here, at, false),
                    |at| next(&self.here, at, true),
                );
                last = part.last;
                let late = self.rng.below(5) as usize;
                self.arrive(late);
                // Not all is worth a question.
                if !self.rng.one_in(8) {
                    let ranges = part.ranges.iter().filter(|(from, to)| to > from);
                    ranges.for_each(|(from, to)| {
                        part.there.enter(
                            *from,
                            &self.digests(*from, to - from, COMPARE_BLOCK),
                            COMPARE_BLOCK,
                        )
                    });
                }
                ahead.push_back(part);
            }
            file.answered(ahead.pop_front().expect("the last part ends the pass"));
            loop {
                if self.rng.one_in(3) {
                    self.act();
                }
                if self.rng.one_in(200) || whole != self.whole && !whole {
                    return false;
                }
                let next = file.next(self.here.len() as u64, self.cursors.get(ID));
                match next {
                    Next::Compare(range) => self.compare(&mut file, range),
                    Next::Send(range) => self.plain(&mut file, range),
                    Next::Refine => {
                        let late = self.rng.below(5) as usize;
                        self.arrive(late);
                        let said: Vec<_> = file
                            .unsure
                            .iter()
                            .map(|at| self.digests(*at, BLOCK, COMPARE_FINE))
                            .collect();
                        file.refined(said.iter());
                    }
                    Next::Wait => {}
                    Next::Finish => {
                        self.send(Op::Size(self.here.len() as u64));
                        self.cursors.set(ID, None);
                        self.travels = Travels::All;
                        return true;
                    }
                    Next::Anew => return false,
                }
                self.cursors.set(ID, file.cursor());
                // Each byte is compared, and once more where finer digests were asked for.
                assert!(
                    self.looked <= 2 * (size.max(self.marks.len() as u64 * EXTENT) + self.grown),
                    "{} of {size}",
                    self.looked
                );
                if next == Next::Wait {
                    break;
                }
            }
        }
    }
}

fn history(seed: u64) {
    let mut rng = Rng(seed);
    let size = rng.below(LARGEST) as usize;
    let mut model = Model {
        here: (0..size)
            .step_by(COMPARE_FINE)
            .flat_map(|at| vec![(at / COMPARE_FINE % 5) as u8; COMPARE_FINE.min(size - at)])
            .collect(),
        there: Vec::new(),
        flying: VecDeque::new(),
        cursors: Cursors::default(),
        travels: Travels::Nothing,
        marks: BTreeSet::new(),
        whole: rng.one_in(2),
        grown: 0,
        looked: 0,
        rng,
    };
    model.there.clone_from(&model.here);
    for _ in 0..3 {
        (0..model.rng.below(12)).for_each(|_| model.act());
        let mut passes = 0;
        while !model.pass() {
            passes += 1;
            assert!(passes < 100, "it never ends");
            if model.rng.one_in(2) {
                // The session is lost, and what was on its way.
                model.cursors.set(ID, None);
                model.travels = Travels::Nothing;
                let arrived = model.rng.below(10) as usize;
                model.arrive(arrived);
                model.flying.clear();
                (0..model.rng.below(5)).for_each(|_| model.act());
            }
        }
        model.arrive(usize::MAX);
        let differs = || {
            model
                .here
                .iter()
                .zip(&model.there)
                .position(|(here, there)| here != there)
        };
        assert!(
            model.here == model.there,
            "{} and {} bytes, different at {:?}",
            model.here.len(),
            model.there.len(),
            differs()
        );
        (model.whole, model.travels) = (false, Travels::Nothing);
        model.marks.clear();
    }
}

#[test]
fn both_files_are_equal_in_the_end() {
    each_seed("both_files_are_equal_in_the_end", 500, history);
}
