//! Comparing both copies while the application writes: names, attributes, extended attributes, and content by digests
//! of blocks. Nothing is changed here.
//!
//! First everything is compared without holding anybody up. What seems to differ may only be on its way. So it is
//! looked at again under the object's lock, and the secondary answers after it has applied everything sent until
//! then: at that point of the stream both copies of this object must be equal, and only what differs there is reported.
//!
//! Objects are walked by their ids, not by their names: each that was there when the walk began is met once,
//! whatever is renamed meanwhile; what is born later was mirrored from its first byte.

mod content;
mod detail;
mod found;
#[cfg(test)]
mod tests;

pub use detail::{data, details, entries};
pub(crate) use found::of as place_of;
pub use found::{Difference, Differences, How, Side};

use crate::apply::Volume;
use crate::id::{IdSet, ObjectId};
use crate::limits::{OBJECTS_RANGE, RESYNC_ROUND};
use crate::objects::Kind;
use crate::op::{Bytes, Detail, PreserveError, Preserved, Query, Question, Said, Selection};
use crate::resync::{BulkChannel, ResyncStream};
use crate::sys::Sys;
use detail::{detail, sorted};
use rustix::fd::AsFd;
use rustix::io::Errno;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

/// How a verify is done.
#[derive(Clone, Copy, Debug, Default)]
pub struct Manner {
    /// Content is read from the disks, not from the page caches.
    pub direct: bool,
    /// Most bytes of content that each node reads in a second; 0 for no limit.
    pub max_rate: u64,
}

/// How far it is.
#[derive(Debug)]
pub struct VerifyProgress {
    /// Objects there are (about), and looked at.
    pub objects: (AtomicU64, AtomicU64),
    /// Bytes of content compared.
    pub bytes: AtomicU64,
    /// Differences found.
    pub differences: AtomicU64,
    /// What seemed to differ and was looked at again under its lock.
    pub rechecked: AtomicU64,
    began: Instant,
}

impl Default for VerifyProgress {
    fn default() -> VerifyProgress {
        let zero = AtomicU64::default;
        VerifyProgress {
            objects: (zero(), zero()),
            bytes: zero(),
            differences: zero(),
            rechecked: zero(),
            began: Instant::now(),
        }
    }
}

impl VerifyProgress {
    /// Seconds since the beginning.
    pub fn seconds(&self) -> f64 {
        self.began.elapsed().as_secs_f64().max(0.001)
    }

    /// Bytes of content compared a second.
    pub fn rate(&self) -> u64 {
        (self.bytes.load(Relaxed) as f64 / self.seconds()) as u64
    }

    /// Seconds that are left if the objects to come are like those that were.
    pub fn eta(&self) -> Option<f64> {
        let (all, done) = (self.objects.0.load(Relaxed), self.objects.1.load(Relaxed));
        (done > 0).then(|| self.seconds() * all.saturating_sub(done) as f64 / done as f64)
    }
}

/// Why it ended before its end.
#[derive(Debug, thiserror::Error)]
pub enum VerifyError {
    /// The secondary.
    #[error("the secondary does not answer any more: {0}")]
    Gone(String),
    /// This node's own file system.
    #[error("{0} cannot be read here: {1}")]
    Local(String, Errno),
    /// Direct reading is not possible.
    #[error("{0} has no direct reading: do without --direct")]
    NotDirect(&'static str),
    /// A conflict copy could not be created, so the repair did not start.
    #[error("cannot preserve the {0}'s version: {1}; nothing was overwritten")]
    Preserve(Side, PreserveError),
    /// The other directories of the module did not become ready for the repair in time.
    #[error("timed out waiting for the module's other directories; nothing was overwritten")]
    NotReleased,
    /// It was told to.
    #[error("it was stopped")]
    Stopped,
}

/// Numbers of questions, over all walks of this process: one may be stopped while its answers are on their way. Higher
/// ones than any resync asks on the same connection.
static ASKED: AtomicU64 = AtomicU64::new(1 << 40);

/// Objects that were asked about and not compared yet.
struct PendingDetails {
    count: u64,
    left: Vec<ObjectId>,
    /// The question about the details of these.
    number: Option<u64>,
    content: content::Content,
}

/// One walk over both copies.
pub struct Verify<'a> {
    volume: &'a Volume,
    stream: &'a dyn ResyncStream,
    ask: &'a mut dyn BulkChannel,
    manner: Manner,
    progress: &'a VerifyProgress,
    stop: &'a AtomicBool,
    found: Differences,
    /// Objects that the secondary does not have,
    absent: IdSet,
    /// and objects of which a name was told as missing.
    named: IdSet,
    /// Numbers of this walk's questions.
    first: u64,
    last: u64,
    answers: BTreeMap<u64, Said>,
}

impl<'a> Verify<'a> {
    /// Prepares a walk. Nobody else asks over `ask` meanwhile.
    pub fn new(
        volume: &'a Volume,
        stream: &'a impl ResyncStream,
        ask: &'a mut dyn BulkChannel,
        manner: Manner,
        progress: &'a VerifyProgress,
        stop: &'a AtomicBool,
    ) -> Verify<'a> {
        let first = ASKED.load(Relaxed);
        let (absent, named) = (IdSet::default(), IdSet::default());
        let (found, answers) = (Differences::default(), BTreeMap::new());
        Verify {
            volume,
            stream,
            ask,
            manner,
            progress,
            stop,
            found,
            absent,
            named,
            first,
            last: first,
            answers,
        }
    }

    /// Compares everything.
    pub fn run(mut self) -> Result<Differences, VerifyError> {
        let table = &self.volume.objects.table;
        let end = table.birth_floor();
        self.progress.objects.0.store(table.len() as u64, Relaxed);
        let mut ahead = None;
        let mut at = ObjectId::ROOT;
        while at < end {
            let last = ObjectId((at.0 + OBJECTS_RANGE - 1).min(end.0 - 1));
            let known = table.known_in(at, last);
            for part in known.chunks(RESYNC_ROUND) {
                self.step(&mut ahead, part)?;
            }
            at = ObjectId(last.0 + 1);
            if known.is_empty() {
                at = table.first_from(at).unwrap_or(end);
            }
        }
        self.finish(ahead)?;
        self.report_absent();
        Ok(self.found)
    }

    /// Compares only these objects.
    pub fn only(mut self, ids: &[ObjectId]) -> Result<Differences, VerifyError> {
        self.progress.objects.0.store(ids.len() as u64, Relaxed);
        let kind = |id: &ObjectId| {
            Some((
                *id,
                self.volume.objects.table.look(*id, |entry| entry.kind)?,
            ))
        };
        let known: Vec<_> = ids.iter().filter_map(kind).collect();
        let mut ahead = None;
        for part in known.chunks(RESYNC_ROUND) {
            self.step(&mut ahead, part)?;
        }
        self.finish(ahead)?;
        self.report_absent();
        Ok(self.found)
    }

    /// Requests a conflict copy from the secondary and waits until it is durable.
    pub fn preserve_on_secondary(
        mut self,
        selection: &Selection,
    ) -> Result<Option<Preserved>, VerifyError> {
        let number = self.ask(Question::Preserve(selection.clone()))?;
        let Said::Preserved(copy) = self.answer(number)? else {
            return Err(nonsense());
        };
        copy.map_err(|err| VerifyError::Preserve(Side::Secondary, err))
    }

    /// Asks about `part` before it looks at the one before: both nodes are never without work.
    fn step(
        &mut self,
        ahead: &mut Option<PendingDetails>,
        part: &[(ObjectId, Kind)],
    ) -> Result<(), VerifyError> {
        let asked = self.begin(part)?;
        let before = ahead.replace(asked);
        self.finish(before)
    }

    fn begin(&mut self, part: &[(ObjectId, Kind)]) -> Result<PendingDetails, VerifyError> {
        crate::objects::credentials::as_root();
        self.go_on()?;
        let objects = &self.volume.objects;
        let mirrored: Vec<_> = part
            .iter()
            .filter(|(id, _)| !objects.table.is_local(*id) && !objects.is_orphan(*id))
            .copied()
            .collect();
        let left: Vec<ObjectId> = mirrored.iter().map(|(id, _)| *id).collect();
        let number = if left.is_empty() {
            None
        } else {
            Some(self.ask(Question::Details(left.clone()))?)
        };
        let files = mirrored
            .iter()
            .filter(|(_, kind)| *kind == Kind::File)
            .map(|(id, _)| *id);
        let content = self.begin_content(files.collect())?;
        Ok(PendingDetails {
            count: part.len() as u64,
            left,
            number,
            content,
        })
    }

    fn finish(&mut self, part: Option<PendingDetails>) -> Result<(), VerifyError> {
        let Some(PendingDetails {
            count,
            mut left,
            mut number,
            content,
        }) = part
        else {
            return Ok(());
        };
        while !left.is_empty() {
            self.go_on()?;
            let asked = match number.take() {
                Some(asked) => asked,
                None => self.ask(Question::Details(left.clone()))?,
            };
            let here: Vec<_> = left.iter().map(|id| self.here(*id)).collect();
            let Said::Details(there) = self.answer(asked)? else {
                return Err(nonsense());
            };
            if there.is_empty() || there.len() > left.len() {
                return Err(nonsense());
            }
            for ((id, here), there) in left.iter().zip(here).zip(&there) {
                // What is gone here needs no comparing: its name is compared with its directory.
                if here?.is_some_and(|here| there.as_ref() != Some(&here)) {
                    self.recheck(*id)?;
                }
            }
            left.drain(..there.len());
        }
        self.content(content)?;
        self.progress.objects.1.fetch_add(count, Relaxed);
        Ok(())
    }

    /// This node's details of an object; none if it is gone.
    fn here(&self, id: ObjectId) -> Result<Option<Detail>, VerifyError> {
        let volume = self.volume;
        match detail(&volume.objects, id, &volume.exclude) {
            // Equal digests prove nothing about entries without an ID. Omitting the digest makes
            // the caller compare the entries one by one.
            Ok((detail, listing)) if listing.has_unknown => Ok(Some(Detail {
                names: None,
                ..detail
            })),
            Ok((detail, _)) => Ok(Some(detail)),
            Err(why) => self.unless_gone(id, Err(why)),
        }
    }

    fn unless_gone<T>(&self, id: ObjectId, result: Sys<T>) -> Result<Option<T>, VerifyError> {
        match result {
            Ok(value) => Ok(Some(value)),
            Err(Errno::STALE | Errno::NOENT) => Ok(None),
            Err(why) => Err(VerifyError::Local(found::of(self.volume, id), why)),
        }
    }

    /// The object seemed to differ: under its lock, and after everything sent so far, it must not.
    fn recheck(&mut self, id: ObjectId) -> Result<(), VerifyError> {
        self.progress.rechecked.fetch_add(1, Relaxed);
        let volume = self.volume;
        let held = volume.objects.locks.one(id);
        if volume.objects.is_orphan(id) || volume.objects.table.is_local(id) {
            return Ok(());
        }
        let Some(here) = self.here(id)? else {
            return Ok(());
        };
        let number = self.ask(Question::Details(vec![id]))?;
        let Said::Details(there) = self.answer(number)? else {
            return Err(nonsense());
        };
        let there = there.into_iter().next().ok_or_else(nonsense)?;
        if self.is_excluded(id) {
            return Ok(());
        }
        let Some(there) = there else {
            self.absent.insert(id);
            return Ok(());
        };
        if here.names != there.names {
            self.names(id)?;
        }
        drop(held);
        let what = detail::differing(&here, &there);
        if !what.is_empty() {
            let path = found::of(volume, id);
            self.enter(
                id,
                Difference {
                    path,
                    kind: How::Attributes,
                    what,
                    ranges: Vec::new(),
                },
            );
        }
        Ok(())
    }

    /// What was replicated before it was excluded is in the table still.
    fn is_excluded(&self, id: ObjectId) -> bool {
        !self.volume.exclude.is_empty() && self.volume.exclude.covers(&found::of(self.volume, id))
    }

    /// A missing object is told by its names; one whose names are all there is not in the secondary's table.
    fn report_absent(&mut self) {
        for id in std::mem::take(&mut self.absent).sorted() {
            if self.named.contains(id)
                || self.volume.objects.is_orphan(id)
                || self.volume.objects.stat(id).is_err()
            {
                continue;
            }
            self.found.suspect(id);
            self.found.select_object(id);
            let path = found::of(self.volume, id);
            self.enter(id, Difference::new(&path, How::Missing));
        }
    }

    fn enter(&mut self, id: ObjectId, difference: Difference) {
        self.found.enter(id, difference);
        self.progress.differences.store(self.found.count, Relaxed);
    }

    /// Asks; the secondary looks at it when it has applied all that was sent until now.
    fn ask(&mut self, question: Question) -> Result<u64, VerifyError> {
        if !self.stream.push_out() {
            return Err(VerifyError::Gone("the connection ended".into()));
        }
        self.last = ASKED.fetch_add(1, Relaxed);
        let query = Query {
            number: self.last,
            question,
        };
        self.ask
            .send(&query, self.stream.given())
            .map_err(VerifyError::Gone)?;
        Ok(self.last)
    }

    fn answer(&mut self, number: u64) -> Result<Said, VerifyError> {
        loop {
            if let Some(said) = self.answers.remove(&number) {
                return Ok(said);
            }
            let answer = self.ask.receive().map_err(VerifyError::Gone)?;
            if answer.number > self.last {
                return Err(nonsense());
            }
            // What an earlier walk that was stopped asked, nobody waits for.
            if answer.number >= self.first {
                self.answers.insert(answer.number, answer.said);
            }
        }
    }

    fn go_on(&self) -> Result<(), VerifyError> {
        if self.stop.load(Relaxed) {
            Err(VerifyError::Stopped)
        } else {
            Ok(())
        }
    }

    /// So many bytes were read: waits until that is no more than was allowed. Not while holding a lock.
    fn pace(&self, bytes: u64) -> Result<(), VerifyError> {
        let read = self.progress.bytes.fetch_add(bytes, Relaxed) + bytes;
        loop {
            self.go_on()?;
            if self.manner.max_rate == 0 {
                return Ok(());
            }
            let due = Duration::from_secs_f64(read as f64 / self.manner.max_rate as f64);
            let Some(ahead) = due
                .checked_sub(self.progress.began.elapsed())
                .filter(|ahead| *ahead > Duration::from_millis(10))
            else {
                return Ok(());
            };
            std::thread::sleep(ahead.min(Duration::from_millis(100)));
        }
    }
}

fn nonsense() -> VerifyError {
    VerifyError::Gone("the answer is not to this question".into())
}

// The names in one directory, compared one by one.

impl Verify<'_> {
    /// Reports what names differ in a directory. The caller holds its lock.
    fn names(&mut self, dir: ObjectId) -> Result<(), VerifyError> {
        let volume = self.volume;
        let Some(live) = self.unless_gone(dir, volume.objects.for_reading(dir))? else {
            return Ok(());
        };
        let Some(here) = self.unless_gone(dir, sorted(&volume.objects, &live, &volume.exclude))?
        else {
            return Ok(());
        };
        let there = self.names_there(dir)?;
        let (mut ours, mut theirs) = (here.iter().peekable(), there.iter().peekable());
        loop {
            let order = match (ours.peek(), theirs.peek()) {
                (None, None) => return Ok(()),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some((our, _)), Some((their, _))) => our.cmp(their),
            };
            match order {
                Ordering::Less => {
                    let Some((name, id)) = ours.next() else {
                        continue;
                    };
                    self.found.suspect(*id);
                    self.named.insert(*id);
                    self.name(dir, name, How::Missing);
                }
                Ordering::Greater => {
                    let Some((name, _)) = theirs.next() else {
                        continue;
                    };
                    if !volume
                        .exclude
                        .matches(live.as_fd(), OsStr::from_bytes(name))
                    {
                        self.name(dir, name, How::Extra);
                    }
                }
                Ordering::Equal => {
                    let (Some((name, our)), Some((_, their))) = (ours.next(), theirs.next()) else {
                        continue;
                    };
                    if our.0 == 0 && their.0 == 0 {
                        // Created out of band on both nodes. Content is compared by ID, so these
                        // may be equal, but a resync of the directory would overwrite one of them.
                        self.found.select_name(dir, name, How::Replaced);
                    } else if our != their {
                        self.found.suspect(*our);
                        self.named.insert(*our);
                        self.name(dir, name, How::Replaced);
                    }
                }
            }
        }
    }

    fn name(&mut self, dir: ObjectId, name: &[u8], kind: How) {
        self.found.select_name(dir, name, kind);
        let path = found::name_in(self.volume, dir, name);
        self.enter(dir, Difference::new(&path, kind));
    }

    fn names_there(&mut self, dir: ObjectId) -> Result<Vec<(Bytes, ObjectId)>, VerifyError> {
        let mut all: Vec<(Bytes, ObjectId)> = Vec::new();
        loop {
            let after = all
                .last()
                .map_or_else(Bytes::default, |(name, _)| name.clone());
            let number = self.ask(Question::Entries { dir, after })?;
            let Said::Entries(part) = self.answer(number)? else {
                return Err(nonsense());
            };
            let Some(part) = part else { return Ok(all) };
            let more = part.more && !part.entries.is_empty();
            // Sorted and going on, or the peer could keep us asking.
            let ascends = all
                .last()
                .into_iter()
                .chain(&part.entries)
                .is_sorted_by(|(a, _), (b, _)| a < b);
            if !ascends {
                return Err(nonsense());
            }
            all.extend(part.entries);
            if !more {
                return Ok(all);
            }
        }
    }
}
