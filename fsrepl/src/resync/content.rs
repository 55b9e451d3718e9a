//! Content: object after object, each piece under the object's lock. What the secondary already has, by
//! digest, is not sent. Rounds cover many objects, and the answers for the next one are asked while this one is
//! sent.

use super::digest::{self, Digest};
use super::file::{File, FileState, Judgement, Next, Part, Range};
use super::progress::Doing;
use super::source::{BulkChannel, Glance, ResyncError, Round, Sync};
use crate::apply::read_xattrs;
use crate::id::{ObjectId, Stamp};
use crate::limits::{
    COMPARE_BLOCK, COMPARE_FINE, FRAME_BODY, JOURNAL_EXTENT, RESYNC_AHEAD, RESYNC_PIECE,
    RESYNC_QUESTION, RESYNC_ROUND, RESYNC_ROUND_BYTES,
};
use crate::objects::{Kind, OpenObject, credentials, flags, mtime};
use crate::op::{self, Fallocate, Op, Question, Said, SyncMeta, Xattr, kind};
use crate::sys::{self, next_data, next_hole, read_fully};
use rustix::fd::AsFd;
use rustix::fs::{AtFlags, Stat};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

const PUNCH: u32 = (libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE) as u32;

/// What has to happen to one piece.
enum Todo {
    /// A hole here, where the secondary may have something: offset, length.
    Hole(u64, u64),
    /// Data that differs.
    Block(u64, Vec<u8>),
}

impl Sync<'_> {
    /// Brings all objects on the list up to date. True if directories have arrived meanwhile.
    pub(super) fn content(&mut self, ask: &mut dyn BulkChannel) -> Result<bool, ResyncError> {
        credentials::as_root();
        while let Some(round) = self.next_round(ask)? {
            for Glance { id, size, there } in round.glances {
                self.glance(id, size, there)?;
                self.pace()?;
            }
            let mut open = Vec::new();
            for part in round.parts {
                let id = part.id;
                let mut file = self.contents.files.remove(&id.0).unwrap_or_default();
                file.answered(part);
                match self.go_on_with(id, &mut file)? {
                    Next::Refine => open.push((id, file)),
                    _ => self.put_back(id, file),
                }
                self.pace()?;
            }
            if !open.is_empty() {
                self.refine(ask, &mut open)?;
                for (id, mut file) in open {
                    self.go_on_with(id, &mut file)?;
                    self.put_back(id, file);
                    self.pace()?;
                }
            }
            self.contents.density.end_round();
            if self.between_rounds() {
                self.take_arrivals();
            }
        }
        Ok(!self.directories.is_empty())
    }

    fn put_back(&mut self, id: ObjectId, file: File) {
        if file.part.last {
            self.progress.files.1.fetch_add(1, Relaxed);
        } else {
            self.contents.files.insert(id.0, file);
        }
    }

    /// Compares size and time of a file.
    fn glance(
        &mut self,
        id: ObjectId,
        size: u64,
        there: Option<(u64, Stamp)>,
    ) -> Result<(), ResyncError> {
        let volume = self.volume;
        let _held = volume.objects.locks.one(id);
        match self.open(id)? {
            Some((live, stat)) if there == Some((stat.st_size as u64, mtime(&stat))) => {
                self.progress.bytes.1.fetch_add(size, Relaxed);
                self.finish(id, &live, &stat)?;
            }
            Some(_) => {
                self.contents.differing.push_back((id, size));
                return Ok(());
            }
            None => {}
        }
        self.progress.files.1.fetch_add(1, Relaxed);
        Ok(())
    }

    /// Does what the object's machine says, as far as it gets in this round.
    fn go_on_with(&mut self, id: ObjectId, file: &mut File) -> Result<Next, ResyncError> {
        let (locks, cursors) = (&self.volume.objects.locks, &self.volume.cursors);
        while file.state != FileState::Done {
            let held = locks.one(id);
            let mut next = Next::Anew;
            if let Some((live, stat)) = self.open(id)? {
                let is_file = live.kind == Kind::File;
                let size = if is_file { stat.st_size as u64 } else { 0 };
                // Else it became unknown while it was on the way, and is on the list again.
                if !is_file || file.whole == self.scope.unknown(id) {
                    match file.next(size, cursors.get(id)) {
                        Next::Compare(range) => self.compare(id, file, &live, range)?,
                        Next::Send(range) => self.plain(id, file, &live, range)?,
                        _ => {}
                    }
                    cursors.set(id, file.cursor());
                    next = file.next(size, cursors.get(id));
                }
                if next == Next::Finish {
                    self.finish(id, &live, &stat)?;
                }
            }
            match next {
                Next::Compare(_) | Next::Send(_) => {}
                Next::Refine | Next::Wait => return Ok(next),
                Next::Finish | Next::Anew => {
                    cursors.set(id, None);
                    file.end();
                    return Ok(next);
                }
            }
            drop(held);
            self.pace()?;
        }
        Ok(Next::Finish)
    }

    /// An object that the secondary does not know yet. What is gone it is told.
    fn open(&mut self, id: ObjectId) -> Result<Option<(Arc<OpenObject>, Stat)>, ResyncError> {
        let (volume, objects) = (self.volume, &self.volume.objects);
        if volume.content_known(id, self.epoch) {
            return Ok(None);
        }
        let open = || {
            let live = objects.for_reading(id)?;
            let mut stat = rustix::fs::statat(&*live, c"", AtFlags::EMPTY_PATH)?;
            objects.times.overlay(id, &mut stat);
            Ok((live, stat))
        };
        let found = if volume.stays(id) {
            None
        } else {
            Self::unless_gone(id, open())?
        };
        if found.is_none() {
            self.gone(id)?;
        }
        Ok(found)
    }

    /// Its attributes, and then the secondary knows the object.
    fn finish(&mut self, id: ObjectId, live: &OpenObject, stat: &Stat) -> Result<(), ResyncError> {
        self.meta(id, live, stat)?;
        self.volume
            .objects
            .table
            .change(id, |entry| entry.content_epoch = self.epoch);
        Ok(())
    }

    /// Compares the beginning of a range, and sends what differs, unless finer digests have to tell more.
    fn compare(
        &mut self,
        id: ObjectId,
        file: &mut File,
        live: &OpenObject,
        (from, to): Range,
    ) -> Result<(), ResyncError> {
        let local = |why| ResyncError::Local(id, why);
        // A long hole at once, anything else by pieces.
        let data = next_data(live, from).map_err(local)?.unwrap_or(to).min(to);
        let until = to.min((data - data % COMPARE_BLOCK as u64).max(from) + RESYNC_PIECE as u64);
        let (mut todo, mut unsure, mut at) = (Vec::new(), Vec::new(), from);
        digest::blocks(live, from, until - from, COMPARE_BLOCK, |offset, data| {
            if offset > at {
                todo.push(Todo::Hole(at, offset - at));
            }
            at = offset + data.len() as u64;
            match file.judge(offset, data) {
                Judgement::Same => {}
                Judgement::Differs => todo.push(Todo::Block(offset, data.to_vec())),
                Judgement::Unsure => unsure.push(offset),
            }
        })
        .map_err(local)?;
        if until > at {
            todo.push(Todo::Hole(at, until - at));
        }
        if !file.compared(until, unsure) {
            return Ok(());
        }
        let before = self.progress.bytes.2.load(Relaxed);
        for todo in todo {
            match todo {
                Todo::Hole(offset, length) if file.lacks_hole(offset, length) => {
                    self.punch(id, offset, length)?
                }
                Todo::Hole(..) => {}
                Todo::Block(offset, data) => self.block(id, file, live, offset, &data)?,
            }
        }
        self.contents
            .density
            .note(until - from, self.progress.bytes.2.load(Relaxed) - before);
        self.progress.bytes.1.fetch_add(until - from, Relaxed);
        Ok(())
    }

    fn punch(&mut self, id: ObjectId, offset: u64, length: u64) -> Result<(), ResyncError> {
        let op = Op {
            offset,
            aux: PUNCH,
            ..Op::new(kind::FALLOCATE, id).body(&Fallocate { length })
        };
        self.push(&op, false).map(drop)
    }

    /// One block that differs: its data is sent as far as it does, its holes stay holes.
    fn block(
        &mut self,
        id: ObjectId,
        file: &File,
        live: &OpenObject,
        offset: u64,
        data: &[u8],
    ) -> Result<(), ResyncError> {
        if !file.is_refined(offset) {
            return self.data(id, live, offset, data, file.is_occupied(offset));
        }
        let mut here: Vec<Digest> = vec![digest::HOLE; data.len().div_ceil(COMPARE_FINE)];
        digest::blocks(live, offset, data.len() as u64, COMPARE_FINE, |at, part| {
            here[(at - offset) as usize / COMPARE_FINE] = digest::of(part);
        })
        .map_err(|why| ResyncError::Local(id, why))?;
        for (from, to) in file.differing(offset, &here) {
            let part = &data[(from - offset) as usize..data.len().min((to - offset) as usize)];
            self.data(id, live, from, part, true)?;
        }
        Ok(())
    }

    fn data(
        &mut self,
        id: ObjectId,
        live: &OpenObject,
        offset: u64,
        data: &[u8],
        occupied: bool,
    ) -> Result<(), ResyncError> {
        let local = |why| ResyncError::Local(id, why);
        let end = offset + data.len() as u64;
        let mut at = offset;
        while at < end {
            let begin = next_data(live, at).map_err(local)?.unwrap_or(end).min(end);
            if begin > at && occupied {
                self.punch(id, at, begin - at)?;
            }
            if begin == end {
                break;
            }
            let hole = next_hole(live, begin).map_err(local)?.min(end);
            self.write(
                id,
                begin,
                &data[(begin - offset) as usize..(hole - offset) as usize],
            )?;
            at = hole;
        }
        Ok(())
    }

    fn write(&mut self, id: ObjectId, offset: u64, data: &[u8]) -> Result<(), ResyncError> {
        self.progress.bytes.2.fetch_add(data.len() as u64, Relaxed);
        self.push(
            &Op {
                offset,
                payload: data,
                ..Op::new(kind::WRITE, id)
            },
            false,
        )
        .map(drop)
    }

    /// Sends the beginning of a range without comparing.
    fn plain(
        &mut self,
        id: ObjectId,
        file: &mut File,
        live: &OpenObject,
        (from, to): Range,
    ) -> Result<(), ResyncError> {
        let local = |why| ResyncError::Local(id, why);
        let data = next_data(live, from).map_err(local)?.unwrap_or(to).min(to);
        if data > from && file.is_occupied(from) {
            self.punch(id, from, data - from)?;
        }
        let until = next_hole(live, data)
            .map_err(local)?
            .min(to)
            .min(data + RESYNC_PIECE as u64);
        let mut reached = data;
        if data < until {
            let mut buffer = std::mem::take(&mut self.buffer);
            buffer.resize((until - data) as usize, 0);
            let got = read_fully(live.as_fd(), data, &mut buffer).map_err(local)?;
            self.write(id, data, &buffer[..got])?;
            reached = if got == buffer.len() { until } else { to };
            self.buffer = buffer;
        }
        self.progress.bytes.1.fetch_add(reached - from, Relaxed);
        file.sent(reached);
        Ok(())
    }

    pub(super) fn meta(
        &mut self,
        id: ObjectId,
        live: &OpenObject,
        stat: &Stat,
    ) -> Result<(), ResyncError> {
        let Some(xattrs) = Self::unless_gone(id, read_xattrs(live.as_fd()))? else {
            return Ok(());
        };
        let file = live.kind == Kind::File;
        let flags = if file || live.kind == Kind::Directory {
            flags::get(live)
        } else {
            None
        };
        let (xattrs, large) = split_large(xattrs);
        let body = SyncMeta {
            mode: stat.st_mode,
            uid: stat.st_uid,
            gid: stat.st_gid,
            size: file.then_some(stat.st_size as u64),
            xattrs,
            flags,
        };
        self.push(
            &Op::new(kind::SYNC_META, id).mtime(mtime(stat)).body(&body),
            false,
        )?;
        for (name, value) in large {
            let body = Xattr {
                name,
                mode: stat.st_mode & 0o7777,
            };
            self.push(
                &Op {
                    payload: &value,
                    ..Op::new(kind::SETXATTR, id).mtime(mtime(stat)).body(&body)
                },
                false,
            )?;
        }
        Ok(())
    }
}

type Xattrs = Vec<(op::Bytes, op::Bytes)>;

/// What fits into the body of one frame, and what travels by itself: some file systems keep many large values.
fn split_large(xattrs: Xattrs) -> (Xattrs, Xattrs) {
    let mut room = FRAME_BODY / 4;
    xattrs.into_iter().partition(|(name, value)| {
        let size = name.len() + value.len() + 16;
        let fits = size <= room;
        room -= if fits { size } else { 0 };
        fits
    })
}

// Rounds of content: what is asked together, and asked ahead of what is being sent.

impl Sync<'_> {
    /// The next round, with its question answered; others are asked ahead meanwhile.
    pub(super) fn next_round(
        &mut self,
        ask: &mut dyn BulkChannel,
    ) -> Result<Option<Round>, ResyncError> {
        while self.contents.rounds.len() <= RESYNC_AHEAD {
            let Some(round) = self.make_round(ask)? else {
                break;
            };
            self.contents.rounds.push_back(round);
        }
        let Some(mut round) = self.contents.rounds.pop_front() else {
            return Ok(None);
        };
        let first = round
            .parts
            .first()
            .map(|part| part.id)
            .or(round.glances.first().map(|glance| glance.id));
        *self.progress.doing.lock() = Doing::Content(first.unwrap_or_default());
        if let Some((number, places)) = round.asked.take() {
            match self.answer(ask, number)? {
                Said::Digests(said) if said.len() == places.len() => {
                    said.iter().zip(places).for_each(|(said, (part, from))| {
                        round.parts[part].there.enter(from, said, COMPARE_BLOCK)
                    });
                }
                Said::Stats(said) if said.len() == round.glances.len() => {
                    said.into_iter()
                        .zip(&mut round.glances)
                        .for_each(|(stats, glance)| glance.there = stats);
                }
                _ => return Err(ResyncError::nonsense()),
            }
        }
        Ok(Some(round))
    }

    /// Whether no round is under way.
    pub(super) fn between_rounds(&self) -> bool {
        self.contents.rounds.is_empty() && self.contents.large.is_none()
    }

    fn make_round(&mut self, ask: &mut dyn BulkChannel) -> Result<Option<Round>, ResyncError> {
        let glance = self.scope.everything && !self.plan.hash;
        let (mut round, mut pieces, mut places, mut bytes) =
            (Round::default(), Vec::new(), Vec::new(), 0);
        // A file that does not fit ends it: of each there is one part in a round.
        while round.parts.len() + round.glances.len() < RESYNC_ROUND && bytes < RESYNC_ROUND_BYTES {
            let most = RESYNC_ROUND_BYTES - bytes;
            let found = if let Some(id) = self.contents.large.take() {
                Some(match self.volume.objects.for_reading(id) {
                    Ok(live) => self.next_part(id, &live, most),
                    // Gone, or found out when it is sent.
                    Err(_) => self.contents.files.entry(id.0).or_default().rest(id),
                })
            } else if let Some((id, size)) = self.contents.differing.pop_front() {
                self.begin_object(id, size, most)?
            } else if glance && !pieces.is_empty() {
                // Questions of one kind in a round.
                break;
            } else if let Some((id, size)) = self.contents.listed.pop_front() {
                let file =
                    self.volume.objects.table.look(id, |entry| entry.kind) == Some(Kind::File);
                if glance
                    && file
                    && !self.empty.contains(id)
                    && !self.contents.files.contains_key(&id.0)
                {
                    round.glances.push(Glance {
                        id,
                        size,
                        there: None,
                    });
                    continue;
                }
                self.begin_object(id, size, most)?
            } else {
                break;
            };
            let Some(part) = found else {
                self.pace()?;
                continue;
            };
            bytes += part.bytes;
            if self.worth_asking(&part) {
                for (from, to) in pieces_of(&part.ranges) {
                    pieces.push((part.id, from, (to - from) as u32));
                    places.push((round.parts.len(), from));
                }
            }
            round.parts.push(part);
            if self.contents.large.is_some() {
                break;
            }
        }
        let question = if !pieces.is_empty() {
            Question::Digests {
                block: COMPARE_BLOCK as u32,
                pieces,
            }
        } else if !round.glances.is_empty() {
            Question::Stats(round.glances.iter().map(|glance| glance.id).collect())
        } else {
            return Ok((!round.parts.is_empty()).then_some(round));
        };
        round.asked = Some((self.ask(ask, question, self.named)?, places));
        Ok(Some(round))
    }

    /// What can be sent without asking costs no question: what the secondary does not have, what is no larger
    /// than a digest is worth and known to differ, and what most likely differs throughout.
    fn worth_asking(&mut self, part: &Part) -> bool {
        let bytes = part.ranges.iter().map(|(from, to)| to - from).sum();
        let Some(file) = self.contents.files.get(&part.id.0) else {
            return false;
        };
        let small = !self.scope.everything && part.last && file.marked <= COMPARE_FINE as u64;
        !file.empty && !part.ranges.is_empty() && !small && !self.contents.density.passes(bytes)
    }

    /// Its first part; none if there is nothing to do any more.
    fn begin_object(
        &mut self,
        id: ObjectId,
        size: u64,
        most: u64,
    ) -> Result<Option<Part>, ResyncError> {
        let volume = self.volume;
        // Under another name it was here before, or it was born known. What is under way is not begun a second time: if its data was
        // shifted meanwhile, it is among what has arrived.
        let mut gone = self.is_gone(id);
        if !gone
            && !volume.content_known(id, self.epoch)
            && !self.contents.files.contains_key(&id.0)
        {
            if volume.objects.table.look(id, |entry| entry.kind) != Some(Kind::File) {
                return Ok(Some(self.contents.files.entry(id.0).or_default().rest(id)));
            }
            let whole = self.scope.unknown(id);
            // Whoever has to begin again finds something there.
            if whole && self.empty.remove(id) {
                let file = self.contents.files.entry(id.0).or_insert(File::new(
                    whole,
                    true,
                    u64::MAX,
                    vec![(0, u64::MAX)],
                ));
                return Ok(Some(file.rest(id)));
            }
            if let Some(live) = Self::unless_gone(id, volume.objects.for_reading(id))? {
                let now = rustix::fs::fstat(&*live)
                    .map_err(|why| ResyncError::Local(id, why))?
                    .st_size as u64;
                // To their ends: the file may grow into them.
                let marked = || {
                    self.scope
                        .extents(id)
                        .iter()
                        .map(|at| (*at, at + JOURNAL_EXTENT))
                        .collect()
                };
                let file = File::new(
                    whole,
                    false,
                    now,
                    if whole { vec![(0, now)] } else { marked() },
                );
                self.contents.files.insert(id.0, file);
                return Ok(Some(self.next_part(id, &live, most)));
            }
            gone = true;
        }
        self.progress.files.1.fetch_add(1, Relaxed);
        self.progress.bytes.1.fetch_add(size, Relaxed);
        if gone {
            self.gone(id).map(|()| None)
        } else {
            Ok(None)
        }
    }

    fn next_part(&mut self, id: ObjectId, live: &OpenObject, most: u64) -> Part {
        let data = |at| sys::next_data(live, at).ok().flatten().unwrap_or(u64::MAX);
        let hole = |at| sys::next_hole(live, at).unwrap_or(u64::MAX);
        let file = self.contents.files.entry(id.0).or_default();
        let part = file.ask(id, most, data, hole);
        self.contents.large = (!part.last).then_some(id);
        part
    }

    /// Asks for finer digests of blocks that differ.
    pub(super) fn refine(
        &mut self,
        ask: &mut dyn BulkChannel,
        files: &mut [(ObjectId, File)],
    ) -> Result<(), ResyncError> {
        let blocks = files.iter().flat_map(|(id, file)| {
            file.unsure
                .iter()
                .map(|at| (*id, *at, COMPARE_BLOCK as u32))
        });
        let pieces: Vec<_> = blocks.collect();
        let count = pieces.len();
        let number = self.ask(
            ask,
            Question::Digests {
                block: COMPARE_FINE as u32,
                pieces,
            },
            self.named,
        )?;
        let said = match self.answer(ask, number)? {
            Said::Digests(said) if said.len() == count => said,
            _ => return Err(ResyncError::nonsense()),
        };
        let mut said = said.iter();
        files
            .iter_mut()
            .for_each(|(_, file)| file.refined(&mut said));
        Ok(())
    }
}

/// Pieces that one digest answer covers each.
fn pieces_of(ranges: &VecDeque<(u64, u64)>) -> Vec<(u64, u64)> {
    // Long holes are no pieces: they are told as such.
    let short = ranges
        .iter()
        .filter(|(from, to)| to - from <= 2 * RESYNC_ROUND_BYTES);
    let mut pieces: Vec<(u64, u64)> = Vec::new();
    for &(from, to) in short {
        for at in (from..to).step_by(RESYNC_QUESTION) {
            let until = (at + RESYNC_QUESTION as u64).min(to);
            match pieces.last_mut() {
                // A hole and the data behind it are one piece.
                Some((first, last)) if *last == at && until - *first <= RESYNC_QUESTION as u64 => {
                    *last = until
                }
                _ => pieces.push((at, until)),
            }
        }
    }
    pieces
}
