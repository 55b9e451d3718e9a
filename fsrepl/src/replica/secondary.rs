//! The secondary's side of a session: operations are applied in the order in which they arrive, by one
//! thread; what has to be on stable storage is flushed by a small pool, so that nobody waits for a disk but
//! those who asked for it. One acknowledgement covers everything that one receive brought.
//!
//! The prefix promise holds by construction: the primary issues an operation `after` those whose
//! acknowledgement it has seen, and this node acknowledged only what it had applied. That is checked.

use super::write_order::WriteOrder;
use crate::activity_log::{ActivityLog, Aspect, MarkKey};
use crate::apply::remote::{ApplyError, Incoming, Touched, apply, told};
use crate::apply::{Exclude, flush};
use crate::event_flag::EventFlag;
use crate::faults::point;
use crate::id::{ObjectId, Seq, Stamp};
use crate::limits::{
    APPLY_FLUSHERS, FLUSH_QUEUE, FLUSH_STILL, INLINE_FLUSH_PAUSE, INLINE_FLUSH_US, WRITE_BEHIND,
};
use crate::objects::{Objects, OpenObject};
use crate::op::{self, Made, kind};
use crate::resync::target::{PendingObjects, Purging, Target, differs};
use crate::sys;
use crate::transport::{self, Link, TransportStatus};
use crate::wire::{Frame, FrameReader, Header, Sealer, WireError};
use crossbeam::channel::{Receiver, Sender, bounded};
use parking_lot::{Mutex, MutexGuard};
use rustix::fd::OwnedFd;
use rustix::io::Errno;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

/// Code of the end of a session that this node ended because it cannot go on.
pub const CANNOT_FOLLOW: &str = "cannot_follow";

/// What a session tells its node. Called from the session's threads.
pub trait Keeper: Send + Sync {
    /// Both replicas are equal and on this disk, with all objects up to `floor`: record it before it is
    /// acknowledged.
    fn in_sync(&self, floor: ObjectId) -> Result<(), String>;
    /// Checkpoint `number`: this disk has all that was sent before, with all objects up to `floor`.
    fn checkpoint(&self, floor: ObjectId, number: u32) -> Result<(), String>;
    /// The primary left in order; everything is on this disk, with all objects up to `floor`.
    fn left(&self, floor: ObjectId) -> Result<(), String>;
    /// A flush has failed, so acknowledged writes may be missing from this disk.
    fn flush_failed(&self);
}

/// Why a session ended.
#[derive(Debug, thiserror::Error)]
pub enum Ended {
    /// The connection.
    #[error("the connection to the primary ended: {0}")]
    Wire(#[from] WireError),
    /// What came next depends on what another directory's session did not bring. No fault of this node.
    #[error("the changes of another directory of the module did not arrive")]
    Sibling,
    /// An operation could not be applied.
    #[error("{0}")]
    Apply(#[from] ApplyError),
    /// The primary broke the rules.
    #[error("the primary sent something that makes no sense: {0}")]
    Nonsense(String),
}

struct Voice {
    sealer: Sealer,
    out: Vec<u8>,
}

/// A flush that somebody waits for.
struct Flush {
    seq: Seq,
    data_only: bool,
    what: What,
}

enum What {
    /// Nobody waits for this one: the disk begins with what a resync has written before this offset, while more arrives.
    WriteBehind(Arc<OpenObject>, u64),
    Objects(Touched),
    /// Everything, with ids up to this one; as this checkpoint, if it is one.
    All(ObjectId, u32),
    InSync(ObjectId),
    Left(ObjectId),
}

/// One session with a primary.
pub struct Session {
    objects: Arc<Objects>,
    link: Arc<Link>,
    voice: Mutex<Voice>,
    applied: AtomicU64,
    heard: AtomicU64,
    sent: AtomicU64,
    /// The pair was a mirror in this session.
    synced: AtomicBool,
    over: AtomicBool,
    /// Rings when it is.
    end: EventFlag,
    /// Why this node ended the session, if it did.
    cause: Mutex<Option<(String, &'static str)>>,
    keeper: Arc<dyn Keeper>,
    /// What may differ from the primary by this node's doing.
    activity_log: Option<Arc<ActivityLog>>,
    /// What the primary still has to send in this resync.
    owed: Mutex<Arc<Mutex<PendingObjects>>>,
    /// Surplus that is being removed: the pair is in sync when it is gone.
    purging: Mutex<Option<Purging>>,
    start: Instant,
    /// How long the last flush took.
    flush_us: AtomicU64,
    write_order: WriteOrder,
    hung_up: AtomicBool,
}

impl Session {
    /// Takes over a connection whose handshake is done.
    pub fn new(
        objects: Arc<Objects>,
        link: Arc<Link>,
        sealer: Sealer,
        keeper: Arc<dyn Keeper>,
        activity_log: Option<Arc<ActivityLog>>,
        write_order: WriteOrder,
    ) -> Arc<Session> {
        Arc::new(Session {
            objects,
            link,
            voice: Mutex::new(Voice {
                sealer,
                out: Vec::with_capacity(4096),
            }),
            applied: AtomicU64::new(0),
            heard: AtomicU64::new(0),
            sent: AtomicU64::new(0),
            synced: AtomicBool::new(false),
            over: AtomicBool::new(false),
            end: EventFlag::default(),
            cause: Mutex::default(),
            keeper,
            activity_log,
            owed: Mutex::default(),
            purging: Mutex::default(),
            start: Instant::now(),
            flush_us: AtomicU64::new(u64::MAX),
            write_order,
            hung_up: AtomicBool::new(false),
        })
    }

    /// Returns the transport of the ordered connection.
    pub fn transport(&self) -> TransportStatus {
        self.link.transport()
    }

    /// The session's own clock.
    pub fn now(&self) -> Duration {
        self.start.elapsed()
    }

    /// When the primary was heard last, and when something was sent last. Bytes that wait to be read while an
    /// operation is being applied count as heard, unless the primary has closed the connection.
    pub fn heard_and_sent(&self) -> (Duration, Duration) {
        if self.link.has_unread_bytes() {
            self.hear();
        }
        (
            Duration::from_micros(self.heard.load(SeqCst)),
            Duration::from_micros(self.sent.load(SeqCst)),
        )
    }

    fn hear(&self) {
        self.heard
            .store(self.start.elapsed().as_micros() as u64, SeqCst);
    }

    /// Ends the connection because of the primary.
    pub fn hang_up_because(&self, reason: String, code: &'static str) {
        self.set_cause(reason, code);
        self.hang_up();
    }

    /// Records why the session ends, unless a cause has been recorded already.
    pub fn set_cause(&self, reason: String, code: &'static str) {
        self.cause.lock().get_or_insert((reason, code));
    }

    /// Why this node ended the session, if it did.
    pub fn cause(&self) -> Option<(String, &'static str)> {
        self.cause.lock().clone()
    }

    /// This node told the primary that it cannot go on, so the primary goes on without it.
    pub fn has_failed(&self) -> bool {
        self.cause().is_some_and(|(_, code)| code == CANNOT_FOLLOW)
    }

    /// Ends the connection.
    pub fn hang_up(&self) {
        self.hung_up.store(true, SeqCst);
        self.link.shutdown();
    }

    /// Whether the session has ended.
    pub fn is_over(&self) -> bool {
        self.over.load(SeqCst)
    }

    /// Waits for its end, at most `patience`; whether it is over.
    pub fn wait_over(&self, patience: Duration) -> bool {
        self.end.wait(patience)
    }

    /// The objects of this session.
    pub fn objects(&self) -> &Arc<Objects> {
        &self.objects
    }

    /// Highest operation applied.
    pub fn applied(&self) -> Seq {
        self.applied.load(SeqCst)
    }

    /// The pair was a mirror in this session.
    pub fn was_in_sync(&self) -> bool {
        self.synced.load(SeqCst)
    }

    /// Acknowledges everything applied so far.
    pub fn acknowledge(&self) -> Result<(), WireError> {
        self.say(kind::ACK, &[])
    }

    /// Says by itself that this node lives, and whether it has heard anything since it last said so; unless others are saying
    /// something, or there is no room: who watches the connection must not be held up by it.
    pub fn speak(&self) {
        let Some(voice) = self.voice.try_lock() else {
            return;
        };
        if !self.link.is_writable() {
            return;
        }
        // The machine of the primary has acknowledged those words, so small packets pass both ways.
        let unheard = self.sent.load(SeqCst) > self.heard.load(SeqCst) && self.words_arrived();
        // Whatever is wrong with the connection, the thread that receives finds out.
        let _ = self.say_with(voice, kind::ACK, u32::from(unheard) * op::UNHEARD, &[]);
    }

    /// Whether the primary's machine has everything that was said.
    pub fn words_arrived(&self) -> bool {
        self.link.flow().is_some_and(|flow| !flow.on_way)
    }

    fn say(&self, kind: u8, body: &[u8]) -> Result<(), WireError> {
        self.say_with(self.voice.lock(), kind, 0, body)
    }

    fn say_with(
        &self,
        mut voice: MutexGuard<'_, Voice>,
        kind: u8,
        aux: u32,
        body: &[u8],
    ) -> Result<(), WireError> {
        let mut header = Header::new(kind)
            .order(self.applied.load(SeqCst), 0)
            .aux(aux, 0);
        let Voice { sealer, out } = &mut *voice;
        out.clear();
        sealer.seal(&mut header, body, &[], out)?;
        self.sent
            .store(self.start.elapsed().as_micros() as u64, SeqCst);
        Ok(self.link.send_all(out)?)
    }

    /// Tells the primary that this node cannot go on, and why.
    pub fn fail(&self, reason: &str) {
        self.cause
            .lock()
            .get_or_insert((reason.to_owned(), CANNOT_FOLLOW));
        // If even this cannot be said, the closed connection says enough.
        let _ = self.say(
            kind::FAILED,
            &op::encode(&op::Failed {
                reason: reason.to_owned(),
            }),
        );
    }

    /// Serves the session until it ends. `hidden` is the hidden directory of this replica.
    pub fn serve(
        self: &Arc<Session>,
        reader: FrameReader<transport::Receiver>,
        hidden: &OwnedFd,
        exclude: Exclude,
    ) -> Ended {
        let (flushes, jobs) = bounded::<Flush>(FLUSH_QUEUE);
        let workers: Vec<_> = (0..APPLY_FLUSHERS)
            .filter_map(|number| {
                let (session, jobs) = (self.clone(), jobs.clone());
                std::thread::Builder::new()
                    .name(format!("disk-{number}"))
                    .spawn(move || session.flusher(&jobs))
                    .ok()
            })
            .collect();
        let ready = self
            .objects
            .take_nameless()
            .and_then(|()| Target::new(&self.objects, hidden, exclude, self.activity_log.clone()));
        let (ended, target) = match ready {
            Ok(target) => {
                *self.owed.lock() = target.owed.clone();
                self.receive(reader, target, &flushes)
            }
            Err(why) => (
                ApplyError::System {
                    what: "prepare the resync",
                    why,
                }
                .into(),
                None,
            ),
        };
        self.make_room_after(&ended, target);
        let misfit = matches!(&ended, Ended::Apply(error) if differs(error));
        if misfit {
            self.mark_all_dirty();
        }
        if !matches!(ended, Ended::Wire(_) | Ended::Sibling) {
            self.fail(&format!("the secondary cannot go on: {ended}"));
        }
        drop(flushes);
        self.over.store(true, SeqCst);
        self.end.ring();
        self.hang_up();
        for worker in workers {
            let _ = worker.join();
        }
        if misfit {
            // Once more: one of them may just have recorded that nothing differs.
            self.mark_all_dirty();
        }
        self.objects.write_old_times(0);
        ended
    }

    /// This session cannot go on, and nothing of it is applied: the primary is told, and may have sent something already.
    pub fn decline(&self, mut reader: FrameReader<transport::Receiver>, reason: &str) -> Ended {
        self.fail(reason);
        let ended = loop {
            let dropped = reader.fill().and_then(|_| {
                while reader.next()?.is_some() {}
                Ok(())
            });
            if let Err(why) = dropped {
                break why.into();
            }
        };
        self.over.store(true, SeqCst);
        self.end.ring();
        self.hang_up();
        ended
    }

    /// What is here is not what both nodes take it for, and nobody knows in how much: the next resync compares
    /// everything.
    fn mark_all_dirty(&self) {
        let Some(activity_log) = &self.activity_log else {
            return;
        };
        if let Err(why) = activity_log
            .begin()
            .mark_keys(Aspect::ALL.into_iter().map(MarkKey::all))
        {
            tracing::error!(%why, "change tracking cannot be written");
        }
    }

    /// What the primary has to be told about objects that this session made anew.
    pub fn made(&self) -> Vec<Made> {
        let owed = self.owed.lock().clone();
        let mut owed = owed.lock();
        owed.tell()
    }

    /// Why it ended, and the resync if that was not over.
    fn receive(
        &self,
        mut reader: FrameReader<transport::Receiver>,
        target: Target,
        flushes: &Sender<Flush>,
    ) -> (Ended, Option<Target>) {
        let mut order = Order {
            session: self,
            target: Some(target),
            flushes,
            open: None,
            first: true,
            due: Vec::new(),
            ahead: 0,
            quick: Inline::default(),
        };
        let ended = loop {
            if let Err(ended) = order.batch(&mut reader) {
                break ended;
            }
        };
        (ended, order.target)
    }

    /// Where a full disk was the end: else the next resync would end at the same place.
    fn make_room_after(&self, ended: &Ended, target: Option<Target>) {
        if !matches!(
            ended,
            Ended::Apply(ApplyError::System {
                why: Errno::NOSPC | Errno::DQUOT,
                ..
            })
        ) {
            return;
        }
        let made = match target {
            Some(mut target) => target.make_room(&self.objects),
            None => told(
                "keep",
                self.objects
                    .keep()
                    .map_or(Ok(()), |keep| keep.give_up_for_room()),
            ),
        };
        if let Err(why) = made {
            tracing::error!(%why, "what was kept or set aside cannot be given up for room");
        }
    }

    fn flusher(&self, jobs: &Receiver<Flush>) {
        for job in jobs {
            if let What::WriteBehind(live, end) = &job.what {
                // The flush at the end of the resync tells what has gone wrong.
                let _ = sys::start_writeback(&**live, *end);
            } else if !self.flush_and_say(&job) {
                return;
            }
        }
    }

    /// Flushes and acknowledges; false when the session is over.
    fn flush_and_say(&self, job: &Flush) -> bool {
        let began = Instant::now();
        crate::faults::slow_flush();
        if let Err(reason) = self.flush_one(job) {
            tracing::error!(%reason, "this node's disk refuses");
            self.fail(&format!("the secondary's disk refuses: {reason}"));
            self.hang_up();
            return false;
        }
        self.flush_us
            .store(began.elapsed().as_micros() as u64, SeqCst);
        self.say(kind::ACK, &job.seq.to_le_bytes()).is_ok()
    }

    fn flush_one(&self, job: &Flush) -> Result<(), String> {
        let words = |err: Errno| {
            self.keeper.flush_failed();
            err.to_string()
        };
        match &job.what {
            What::Objects(Touched::Nothing) | What::WriteBehind(..) => Ok(()),
            What::Objects(Touched::Objects(objects)) => objects
                .iter()
                .filter(|live| live.flushable())
                .try_for_each(|live| flush(live, job.data_only))
                .map_err(words),
            What::All(floor, _) | What::InSync(floor) | What::Left(floor) => {
                self.objects.write_old_times(0);
                sys::syncfs(self.objects.root()).map_err(words)?;
                point("flushed-all");
                self.objects
                    .table
                    .commit(*floor)
                    .map_err(|why| why.to_string())?;
                point("committed");
                match job.what {
                    What::InSync(_) if self.has_failed() => {
                        Err("the session has failed meanwhile".into())
                    }
                    What::InSync(floor) => {
                        if let Some(purging) = self.purging.lock().take() {
                            purging.wait().map_err(|err| err.to_string())?;
                            sys::syncfs(self.objects.root()).map_err(words)?;
                        }
                        point("done-before-record");
                        self.keeper.in_sync(floor)?;
                        point("done-recorded");
                        self.synced.store(true, SeqCst);
                        Ok(())
                    }
                    What::Left(floor) => self.keeper.left(floor),
                    What::All(floor, number) if number > 0 => self.keeper.checkpoint(floor, number),
                    _ => Ok(()),
                }
            }
        }
    }
}

/// The order of a session: what arrives is checked, applied and counted.
struct Order<'a> {
    session: &'a Session,
    target: Option<Target>,
    flushes: &'a Sender<Flush>,
    /// Operation of which more frames follow.
    open: Option<Seq>,
    /// The first operation of a session may have any number.
    first: bool,
    /// Flushes that the current batch asks for.
    due: Vec<Flush>,
    /// Operations in it that nobody waits for.
    ahead: Seq,
    quick: Inline,
}

/// Whether this thread flushes by itself: the shortest way when nobody else waits for it and the disk is quick;
/// otherwise everybody's operations would wait for one flush.
#[derive(Default)]
struct Inline {
    /// Flushes for which the pool is used, because operations had to wait behind the last one done here.
    crowded: u32,
}

impl Inline {
    fn allows(&mut self, session: &Session) -> bool {
        if self.crowded > 0 {
            self.crowded -= 1;
            return false;
        }
        session.flush_us.load(SeqCst) <= INLINE_FLUSH_US
            && !session.link.wait_readable(Duration::ZERO).unwrap_or(true)
    }

    fn judge(&mut self, session: &Session) {
        if session.link.wait_readable(Duration::ZERO).unwrap_or(true) {
            self.crowded = INLINE_FLUSH_PAUSE;
        }
    }
}

impl Order<'_> {
    /// Receives once, applies all of it, acknowledges once.
    fn batch(&mut self, reader: &mut FrameReader<transport::Receiver>) -> Result<(), Ended> {
        reader.fill()?;
        self.session.hear();
        let before = self.session.applied.load(SeqCst);
        self.ahead = 0;
        let mut asked = false;
        while let Some(frame) = reader.next()? {
            asked |= frame.header.kind == kind::PING;
            self.frame(&frame)?;
        }
        let applied = self.session.applied.load(SeqCst) - before;
        // What only waits for the disk is acknowledged with its flush: one wake-up of the primary less. An idle pair's word is
        // answered by the thread that has woken up for it anyway.
        let later = if self.due.is_empty() {
            0
        } else {
            self.due.len() as Seq + self.ahead
        };
        if applied > later || asked && applied == 0 {
            self.session.acknowledge()?;
        }
        self.flush_due()
    }

    fn flush_due(&mut self) -> Result<(), Ended> {
        let alone = self.due.len() == 1 && matches!(self.due[0].what, What::Objects(_));
        if alone && self.quick.allows(self.session) {
            let going = self
                .due
                .pop()
                .is_none_or(|flush| self.session.flush_and_say(&flush));
            self.quick.judge(self.session);
            return if going {
                Ok(())
            } else {
                Err(Ended::Nonsense("a flush failed".into()))
            };
        }
        for flush in self.due.drain(..) {
            // Bounded: when the disk is far behind, receiving waits for it, and so does the primary.
            if self.flushes.send(flush).is_err() {
                return Err(Ended::Nonsense("the flush threads ended".into()));
            }
        }
        Ok(())
    }

    /// Waits until another engine of the module has applied `seq`; flushes that came before do not.
    fn after(&mut self, engine: &[u8], seq: Seq) -> Result<(), Ended> {
        let (session, began) = (self.session, Instant::now());
        if !session.write_order.wait(engine, seq, || true) {
            self.flush_due()?;
        }
        let gives_up = || session.hung_up.load(SeqCst) || began.elapsed() > FLUSH_STILL;
        session
            .write_order
            .wait(engine, seq, gives_up)
            .then_some(())
            .ok_or(Ended::Sibling)
    }

    fn frame(&mut self, frame: &Frame<'_>) -> Result<(), Ended> {
        let header = frame.header;
        if header.kind == kind::PING {
            return Ok(());
        }
        if header.kind == kind::AFTER {
            return self.after(frame.body, header.offset.get());
        }
        let seq = header.seq.get();
        let _span = tracing::debug_span!("operation", seq, kind = header.kind).entered();
        let applied = self.session.applied.load(SeqCst);
        in_order((seq, header.after.get()), applied, self.open, self.first)
            .map_err(Ended::Nonsense)?;
        self.first = false;
        let (object, offset) = place(
            header.kind,
            header.object.get(),
            header.offset.get(),
            frame.payload.len(),
        )
        .map_err(Ended::Nonsense)?;
        let op = Incoming {
            kind: header.kind,
            flags: header.flags,
            object,
            offset,
            mtime: Stamp {
                sec: header.mtime_sec.get(),
                nsec: header.mtime_nsec.get(),
            },
            aux: header.aux.get(),
            body: frame.body,
            payload: frame.payload,
        };
        let what = self.apply(&op).inspect_err(|ended| {
            // A resync that cannot be applied is tried again and again: why its session ended is told once.
            if self.session.was_in_sync() {
                tracing::error!(kind = op.kind, object = %op.object, seq, %ended, "an operation cannot be applied");
            } else {
                tracing::debug!(kind = op.kind, object = %op.object, seq, %ended, "an operation of a resync cannot be applied");
            }
        })?;
        if header.flags & op::MORE != 0 && header.kind == kind::WRITE {
            self.open = Some(seq);
            return Ok(());
        }
        self.open = None;
        if self.target.is_some() {
            point("resync-applied");
        }
        self.session.applied.store(seq, SeqCst);
        self.session.write_order.publish(seq);
        self.ahead += Seq::from(header.flags & op::AHEAD != 0);
        if let Some(what) = what {
            let flush = Flush {
                seq,
                data_only: op.flags & op::VARIANT != 0 || op.kind == kind::WRITE,
                what,
            };
            self.due.push(flush);
        }
        Ok(())
    }

    /// Applies one frame; gives what has to be flushed before the operation is complete, if anything.
    fn apply(&mut self, op: &Incoming<'_>) -> Result<Option<What>, Ended> {
        let objects = &self.session.objects;
        let stable = op.flags & op::STABLE != 0;
        let over = || Ended::Nonsense("a step of a resync that is over".into());
        if let (kind::SYNC_ALL | kind::LEAVE, Some(target)) = (op.kind, &self.target) {
            target.had_room()?;
        }
        let touched = match op.kind {
            kind::SYNC_NAMES
            | kind::PARK
            | kind::PLACE
            | kind::SYNC_PURGE
            | kind::SYNC_META
            | kind::SYNC_GONE => {
                self.target.as_mut().ok_or_else(over)?.step(objects, op)?;
                Touched::Nothing
            }
            kind::SYNC_DONE => {
                let purging = self.target.take().ok_or_else(over)?.done(objects)?;
                *self.session.purging.lock() = Some(purging);
                return Ok(Some(What::InSync(ObjectId(op.offset))));
            }
            kind::SYNC_ALL => return Ok(Some(What::All(ObjectId(op.offset), op.aux))),
            kind::LEAVE => return Ok(Some(What::Left(ObjectId(op.offset)))),
            _ => match &mut self.target {
                Some(target) => target.live(objects, op)?,
                None => apply(objects, op)?,
            },
        };
        let end = op.offset + op.payload.len() as u64;
        // A resync's own writes come without a time.
        let streamed = op.kind == kind::WRITE
            && op.mtime == Stamp::default()
            && op.offset / WRITE_BEHIND < end / WRITE_BEHIND;
        if streamed
            && self.flushes.is_empty()
            && let Ok(live) = objects.live(op.object)
        {
            let _ = self.flushes.try_send(Flush {
                seq: 0,
                data_only: true,
                what: What::WriteBehind(live, end),
            });
        }
        Ok(stable.then_some(What::Objects(touched)))
    }
}

/// Object and offset of a frame, if there can be such: what is counted from them later cannot turn over.
fn place(kind: u8, object: u64, offset: u64, length: usize) -> Result<(ObjectId, u64), String> {
    let object = ObjectId::try_from(object)?;
    if matches!(kind, kind::SYNC_DONE | kind::SYNC_ALL | kind::LEAVE) {
        // There it says up to which id both nodes have the objects.
        return Ok((object, ObjectId::try_from(offset)?.0));
    }
    match offset.checked_add(length as u64) {
        Some(end) if end <= i64::MAX as u64 => Ok((object, offset)),
        _ => Err(format!("{length} bytes at {offset}, where no file reaches")),
    }
}

/// Whether a frame of operation `seq`, sent when everything up to `after` had been acknowledged, may come now. `open`: the
/// operation of which more frames have to follow. `first`: it begins the session, with whatever number.
fn in_order(
    (seq, after): (Seq, Seq),
    applied: Seq,
    open: Option<Seq>,
    first: bool,
) -> Result<(), String> {
    let next = applied.checked_add(1).ok_or("it has no numbers left")?;
    let expected = open.unwrap_or(next);
    if seq != expected && !(first && seq > 0) {
        return Err(format!("operation {seq} where {expected} was expected"));
    }
    // Once for an operation: of a session's first one nothing is applied before its last frame.
    if !first && open.is_none() && after > applied {
        return Err(format!(
            "operation {seq} comes after {after}, which was never acknowledged"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{in_order, place};
    use crate::id::ObjectId;
    use crate::op::kind;

    /// A floor near the end of all numbers made every later object share one id.
    #[test]
    fn numbers_that_nobody_reaches_are_refused() {
        assert_eq!(place(kind::WRITE, 17, 4096, 10), Ok((ObjectId(17), 4096)));
        assert!(
            place(kind::WRITE, 17, i64::MAX as u64, 1).is_err()
                && place(kind::WRITE, 17, u64::MAX, 1).is_err()
        );
        assert!(place(kind::CREATE, u64::MAX - 1, 0, 0).is_err());
        for kind in [kind::SYNC_DONE, kind::SYNC_ALL, kind::LEAVE] {
            assert!(place(kind, 1, 1000, 0).is_ok() && place(kind, 1, u64::MAX - 1, 0).is_err());
        }
        assert!(in_order((1, 0), u64::MAX, None, false).is_err());
    }

    /// A session that began with a large write ended at its second frame.
    #[test]
    fn the_first_operation_may_take_several_frames() {
        assert_eq!(in_order((394, 393), 0, None, true), Ok(()));
        assert_eq!(in_order((394, 393), 0, Some(394), false), Ok(()));
        assert_eq!(in_order((395, 393), 394, None, false), Ok(()));
        for wrong in [
            ((396, 393), 394, None),
            ((395, 395), 394, None),
            ((395, 393), 393, Some(394)),
        ] {
            assert!(
                in_order(wrong.0, wrong.1, wrong.2, false).is_err(),
                "{wrong:?}"
            );
        }
        assert!(in_order((0, 0), 0, None, true).is_err());
    }
}
