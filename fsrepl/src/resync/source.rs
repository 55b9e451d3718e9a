//! The primary's side of a resync: what is left to do, in which order.

use super::digest::Density;
use super::file::{File, Part};
use super::progress::Progress;
use crate::activity_log::{Aspect, DirtySet, Level, MarkKey};
use crate::apply::{Plan, Scope, Volume};
use crate::faults::point;
use crate::id::{IdSet, ObjectId, Seq, Stamp};
use crate::limits::RESYNC_WINDOW;
use crate::objects::Kind;
use crate::op::{Answer, Op, Query, Question, Said, kind};
use crate::sys::Sys;
use rustc_hash::{FxHashMap, FxHashSet};
use rustix::io::Errno;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

/// Why a resync ended before its end.
#[derive(Debug, thiserror::Error)]
pub enum ResyncError {
    /// The connection is gone; the primary has said why.
    #[error("the connection ended")]
    Connection,
    /// This node's own file system.
    #[error("{0} cannot be read here: {1}")]
    Local(ObjectId, Errno),
    /// The bulk connection.
    #[error("comparing failed: {0}")]
    Bulk(String),
    /// Healing does not help. The next resync compares everything.
    #[error("{0} differs there again and again")]
    Hopeless(ObjectId),
}

/// Asks the secondary over the bulk connection what it has. Answers come in the order of the questions.
pub trait BulkChannel {
    /// Asks `query`, which must not be looked at before `after` has been applied.
    fn send(&mut self, query: &Query, after: Seq) -> Result<(), String>;
    /// The next answer; waits until it comes or the session ends.
    fn receive(&mut self) -> Result<Answer, String>;
}

/// The ordered stream, as a resync uses it.
pub trait ResyncStream {
    /// Sends one operation, now or with a later one; none when the connection is gone.
    fn push(&self, op: &Op<'_>, flush: bool) -> Option<Seq>;
    /// Sends what was kept. False when the connection is gone.
    fn push_out(&self) -> bool;
    /// Highest number given in this session, 0 if none was: what earlier sessions sent, this one's secondary may
    /// never have seen, and it would be waited for in vain.
    fn given(&self) -> Seq;
    /// Waits until the secondary has applied `seq`. False when the connection is gone.
    fn wait_applied(&self, seq: Seq) -> bool;
    /// Whether session `epoch` still runs.
    fn runs(&self, epoch: u32) -> bool;
}

/// One resync, in the supervisor's thread. The way:
///
/// 1. [`Sync::begin`]: what the plan does not name is known from the start, and what is done to it travels.
/// 2. `names.rs`: directory after directory; from then on what is done in one travels.
/// 3. Also there: what the secondary lacks or cannot vouch for is unknown from then on, whatever the plan said.
/// 4. `content.rs` asks for digests of many objects at once and ahead, and goes on with each as its machine says (`file.rs`).
/// 5. [`Sync::run`] goes round until nothing has arrived meanwhile.
///
/// Whatever is sent of an object is read and sent under its lock, which the application's changes of it take as well: so both are in one
/// order, and what the resync has yet to read need not travel. The lock is let go between two pieces, and [`Sync::pace`], which may wait
/// for the secondary, is called without any. Directories are listed while none moves (`Ongoing::still`, taken first).
pub struct Sync<'a> {
    pub(super) volume: &'a Volume,
    pub(super) stream: &'a dyn ResyncStream,
    pub(super) progress: &'a Progress,
    pub(super) epoch: u32,
    pub(super) plan: Plan,
    pub(super) scope: Arc<Scope>,
    pub(super) directories: VecDeque<ObjectId>,
    pub(super) contents: Contents,
    /// Ids from here on were not given when the work was listed.
    pub(super) born: ObjectId,
    /// Objects that the secondary has made and that hold nothing there.
    pub(super) empty: IdSet,
    /// How often an object was found to differ that was known.
    pub(super) surprises: FxHashMap<u64, u32>,
    /// Questions about content are looked at when this has been applied: names, and what live operations placed.
    pub(super) named: Seq,
    /// Happens whenever no lock is held.
    #[cfg(test)]
    pub(super) between: Option<&'a dyn Fn()>,
    /// For reading content.
    pub(super) buffer: Vec<u8>,
    /// Of the table of objects, when this began.
    failures: u64,
    /// Questions so far, and answers that nobody has waited for yet.
    queries: u64,
    answers: FxHashMap<u64, Said>,
    flow: SendWindow,
}

/// Objects whose content or attributes may differ.
#[derive(Default)]
pub(super) struct Contents {
    /// With their size as it was found.
    pub listed: VecDeque<(ObjectId, u64)>,
    /// Of those, what has been compared by size and time already, and differs.
    pub differing: VecDeque<(ObjectId, u64)>,
    /// What is being asked for or sent. An object is here once, until its last part is through.
    pub files: FxHashMap<u64, File>,
    /// The one of those that goes on in the next round.
    pub large: Option<ObjectId>,
    pub rounds: VecDeque<Round>,
    pub density: Density,
}

/// A file that is only glanced at.
pub(super) struct Glance {
    pub id: ObjectId,
    /// As it was found here.
    pub size: u64,
    /// What the secondary has.
    pub there: Option<(u64, Stamp)>,
}

/// Objects that one question covers.
#[derive(Default)]
pub(super) struct Round {
    pub parts: Vec<Part>,
    /// Compared by size and time only.
    pub glances: Vec<Glance>,
    /// The question, and for each of its pieces the part and the offset.
    pub asked: Option<(u64, Vec<(usize, u64)>)>,
}

/// Keeps what is under way bounded.
struct SendWindow {
    window: VecDeque<(Seq, usize)>,
    in_window: usize,
    sent: u64,
    began: Instant,
    /// Most bytes to send in a second; 0 for no limit.
    max_rate: u64,
}

impl SendWindow {
    fn note(&mut self, seq: Seq, bytes: usize) {
        self.window.push_back((seq, bytes));
        self.in_window += bytes;
        self.sent += bytes as u64;
    }

    /// What has to be applied before more is sent.
    fn overdue(&mut self) -> Option<Seq> {
        let (seq, bytes) = if self.in_window > RESYNC_WINDOW {
            self.window.pop_front()?
        } else {
            return None;
        };
        self.in_window -= bytes;
        Some(seq)
    }

    fn ahead_of_rate(&self) -> Option<Duration> {
        if self.max_rate == 0 {
            return None;
        }
        let due = Duration::from_secs_f64(self.sent as f64 / self.max_rate as f64);
        // A tenth of a second at a time: pauses shorter than that are not kept.
        due.checked_sub(self.began.elapsed())
            .filter(|pause| *pause > Duration::from_millis(10))
    }
}

impl<'a> Sync<'a> {
    /// Prepares the resync of session `epoch`, which sends at most `max_rate` bytes in a second; 0 for no limit.
    pub fn new(
        volume: &'a Volume,
        stream: &'a impl ResyncStream,
        progress: &'a Progress,
        epoch: u32,
        plan: Plan,
        max_rate: u64,
    ) -> Sync<'a> {
        Sync {
            volume,
            stream,
            progress,
            epoch,
            scope: Arc::new(Scope::new(epoch, &plan)),
            plan,
            directories: VecDeque::new(),
            contents: Contents::default(),
            born: ObjectId::ROOT,
            empty: IdSet::default(),
            surprises: FxHashMap::default(),
            named: 0,
            #[cfg(test)]
            between: None,
            buffer: Vec::new(),
            failures: volume.objects.table.failures(),
            queries: 0,
            answers: FxHashMap::default(),
            flow: SendWindow {
                window: VecDeque::new(),
                in_window: 0,
                sent: 0,
                began: Instant::now(),
                max_rate,
            },
        }
    }

    /// Runs until the secondary differs in nothing but what is being written; then `finish` makes the pair a mirror
    /// unless something has arrived meanwhile.
    pub fn run(
        mut self,
        ask: &mut dyn BulkChannel,
        finish: impl Fn() -> bool,
    ) -> Result<(), ResyncError> {
        self.progress.names.store(true, Relaxed);
        // An earlier session's: in this one nothing arrives before a directory is known.
        self.volume.arrivals.lock().clear();
        // The secondary has emptied its staging directory. This must precede `begin`: a link that
        // still finds its file staged has then marked its directory before the plan is made.
        self.volume.ongoing.staged.lock().clear();
        self.begin();
        let mut purged = false;
        loop {
            self.take_arrivals();
            while let Some(directory) = self.directories.pop_front() {
                self.names(directory)?;
                self.take_arrivals();
            }
            self.named = self.stream.given();
            self.ask_made(ask)?;
            self.take_arrivals();
            if !self.directories.is_empty() {
                continue;
            }
            if !purged {
                point("purge-before-sending");
                self.push(&Op::new(kind::SYNC_PURGE, ObjectId::ROOT), true)?;
                point("purge-sent");
                self.progress.names.store(false, Relaxed);
                purged = true;
            }
            if self.content(ask)? {
                continue;
            }
            // What was sent last may not have fitted.
            if self.ask_made(ask)? || !self.volume.arrivals.lock().is_empty() {
                continue;
            }
            // Something that is there may have passed for gone; a comparison of everything does not need to know it.
            if !self.scope.everything && self.volume.objects.table.failures() != self.failures {
                let _ = self.give_up(ObjectId::ROOT);
                return Err(ResyncError::Local(ObjectId::ROOT, Errno::IO));
            }
            if finish() {
                tracing::info!(
                    objects = self.progress.files.1.load(Relaxed),
                    bytes_sent = self.progress.bytes.2.load(Relaxed),
                    seconds = self.flow.began.elapsed().as_secs_f32(),
                    "resync done"
                );
                return Ok(());
            }
            if !self.stream.runs(self.epoch) {
                return Err(ResyncError::Connection);
            }
        }
    }

    /// From here on live operations travel where the secondary knows what they change.
    ///
    /// Until now none did, in this session: each of them had its mark before it was not sent. So what the activity log
    /// holds once the scope counts is added to the plan: nothing fell between both.
    fn begin(&mut self) {
        self.volume
            .ongoing
            .begin(Scope::new(self.epoch, &self.plan));
        if !self.plan.dirty.is_everything()
            && let Some(activity_log) = &self.volume.activity_log
        {
            self.plan.dirty = self.plan.dirty.union(&activity_log.dirty());
        }
        let young = if self.plan.dirty.is_everything() {
            Vec::new()
        } else {
            self.young()
        };
        self.scope = self
            .volume
            .ongoing
            .begin(Scope::new(self.epoch, &self.plan));
        if self.scope.everything {
            self.directories.push_back(ObjectId::ROOT);
        } else {
            self.expand(young);
        }
    }

    /// Objects above the plan's floor. The secondary may not have them, or under no id: then their directories have to
    /// tell. Mostly these are marked; a checkpoint that just missed an object, or the secondary's own that was cleared
    /// before the floor rose, leaves them unmarked.
    fn young(&mut self) -> Vec<(ObjectId, Kind)> {
        let table = &self.volume.objects.table;
        self.born = table.birth_floor();
        let floor = self.plan.dirty.birth_floor;
        let young = table.known_in(ObjectId(floor.0 + 1), ObjectId(u64::MAX));
        let parents: FxHashSet<ObjectId> = young
            .iter()
            .filter_map(|(id, _)| table.look(*id, |entry| entry.parent))
            .collect();
        let keys = parents
            .into_iter()
            .map(|dir| MarkKey::object(Aspect::Entries, dir));
        let unmarked: Vec<MarkKey> = keys.filter(|key| !self.plan.dirty.covers(*key)).collect();
        self.plan.dirty = self.plan.dirty.union(&DirtySet::new(unmarked, floor));
        young
    }

    /// The existing objects that the plan names.
    fn expand(&mut self, young: Vec<(ObjectId, Kind)>) {
        let table = &self.volume.objects.table;
        let mut found: FxHashSet<(ObjectId, bool)> = FxHashSet::default();
        for key in self.plan.dirty.keys() {
            let (first, last) = key.objects();
            let names = key.aspect() == Aspect::Entries;
            let wanted = |kind: Kind| match key.aspect() {
                Aspect::Content => kind == Kind::File,
                Aspect::Entries => kind == Kind::Directory,
                Aspect::Attrs => true,
            };
            if matches!(key.level(), Level::Extent | Level::Object) {
                found.extend(
                    table
                        .look(first, |entry| entry.kind)
                        .filter(|kind| wanted(*kind))
                        .map(|_| (first, names)),
                );
            } else {
                found.extend(
                    table
                        .known_in(first, last)
                        .into_iter()
                        .filter(|(_, kind)| wanted(*kind))
                        .map(|(id, _)| (id, names)),
                );
            }
        }
        found.extend(
            young
                .into_iter()
                .map(|(id, kind)| (id, kind == Kind::Directory)),
        );
        let mut found: Vec<_> = found
            .into_iter()
            .filter(|(id, _)| !self.volume.objects.table.is_local(*id))
            .collect();
        found.sort_unstable();
        for (id, names) in found {
            if names {
                self.directories.push_back(id);
            } else {
                self.add_content(id);
            }
        }
    }

    /// The content or the attributes of an object may differ.
    pub(super) fn add_content(&mut self, id: ObjectId) {
        // What the secondary says of it must come after all that has travelled.
        self.named = self.stream.given();
        let size = self
            .volume
            .objects
            .any_fd(id)
            .and_then(rustix::fs::fstat)
            .map_or(0, |stat| stat.st_size as u64);
        let size = match self.volume.objects.table.look(id, |entry| entry.kind) {
            Some(Kind::File) if self.scope.unknown(id) => size,
            Some(Kind::File) => self
                .scope
                .extents(id)
                .iter()
                .map(|at| size.saturating_sub(*at).min(crate::limits::JOURNAL_EXTENT))
                .sum(),
            _ => 0,
        };
        self.list_content(id, size);
    }

    pub(super) fn list_content(&mut self, id: ObjectId, size: u64) {
        self.contents.listed.push_back((id, size));
        self.progress.files.0.fetch_add(1, Relaxed);
        self.progress.bytes.0.fetch_add(size, Relaxed);
    }

    /// Objects that live operations brought into known directories.
    pub(super) fn take_arrivals(&mut self) {
        let arrived = std::mem::take(&mut *self.volume.arrivals.lock());
        for id in arrived {
            if self.volume.objects.table.look(id, |entry| entry.kind) == Some(Kind::Directory)
                && !self.volume.names_known(id, self.epoch)
            {
                self.directories.push_back(id);
            } else if !self.volume.content_known(id, self.epoch) {
                self.add_content(id);
            }
        }
    }

    /// Sends one operation of the resync and keeps what is in flight bounded: the application's operations
    /// wait behind it.
    pub(super) fn push(&mut self, op: &Op<'_>, flush: bool) -> Result<Seq, ResyncError> {
        let seq = self.stream.push(op, flush).ok_or(ResyncError::Connection)?;
        point("resync-sent");
        self.progress.given.store(seq, Relaxed);
        self.flow.note(seq, op.payload.len() + op.body.len() + 80);
        Ok(seq)
    }

    /// Whether the object has lost its last name that is not excluded. Not asked in the middle of a removal, which may fail.
    pub(super) fn is_gone(&self, id: ObjectId) -> bool {
        let objects = &self.volume.objects;
        let _held = objects.locks.one(id);
        self.volume.stays(id) || objects.table.look(id, |_| ()).is_none()
    }

    /// The secondary may wait for this object, and may have other names of what was removed here: it is told.
    pub(super) fn gone(&mut self, id: ObjectId) -> Result<(), ResyncError> {
        self.push(&Op::new(kind::SYNC_GONE, id), false).map(drop)
    }

    /// Waits until the window has room, and no more was sent than the rate allows. Not while holding an object's
    /// lock.
    pub(super) fn pace(&mut self) -> Result<(), ResyncError> {
        #[cfg(test)]
        if let Some(between) = self.between {
            between();
        }
        while let Some(seq) = self.flow.overdue() {
            if !self.stream.wait_applied(seq) {
                return Err(ResyncError::Connection);
            }
        }
        while let Some(pause) = self.flow.ahead_of_rate() {
            if !self.stream.push_out() {
                return Err(ResyncError::Connection);
            }
            std::thread::sleep(pause.min(Duration::from_millis(100)));
        }
        Ok(())
    }

    /// Asks the secondary; the answer comes with [`Sync::answer`].
    pub(super) fn ask(
        &mut self,
        ask: &mut dyn BulkChannel,
        question: Question,
        after: Seq,
    ) -> Result<u64, ResyncError> {
        if !self.stream.push_out() {
            return Err(ResyncError::Connection);
        }
        self.queries += 1;
        let query = Query {
            number: self.queries,
            question,
        };
        ask.send(&query, after).map_err(ResyncError::Bulk)?;
        Ok(self.queries)
    }

    /// The answer to question `number`.
    pub(super) fn answer(
        &mut self,
        ask: &mut dyn BulkChannel,
        number: u64,
    ) -> Result<Said, ResyncError> {
        loop {
            if let Some(said) = self.answers.remove(&number) {
                return Ok(said);
            }
            let answer = ask.receive().map_err(ResyncError::Bulk)?;
            self.progress.steps.fetch_add(1, Relaxed);
            if answer.number > self.queries {
                return Err(ResyncError::nonsense());
            }
            self.answers.insert(answer.number, answer.said);
        }
    }

    /// Nobody knows what the secondary has: the next resync compares everything.
    pub(super) fn give_up(&self, id: ObjectId) -> ResyncError {
        if let Some(activity_log) = &self.volume.activity_log
            && let Err(why) = activity_log
                .begin()
                .mark_keys(Aspect::ALL.into_iter().map(MarkKey::all))
        {
            tracing::error!(%why, "change tracking cannot be written");
        }
        ResyncError::Hopeless(id)
    }

    /// What is gone meanwhile needs no sync; anything else that cannot be read stops it.
    pub(super) fn unless_gone<T>(id: ObjectId, result: Sys<T>) -> Result<Option<T>, ResyncError> {
        match result {
            Ok(value) => Ok(Some(value)),
            Err(Errno::STALE | Errno::NOENT) => Ok(None),
            Err(why) => Err(ResyncError::Local(id, why)),
        }
    }
}

impl ResyncError {
    pub(super) fn nonsense() -> ResyncError {
        ResyncError::Bulk("the answer is not to this question".into())
    }
}

impl Drop for Sync<'_> {
    /// A resync that broke off leaves nothing behind: the next secondary knows none of it.
    fn drop(&mut self) {
        self.volume.ongoing.end();
        self.volume.cursors.clear();
    }
}
