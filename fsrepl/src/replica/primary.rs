//! The primary's side of the ordered connection, run to completion: the thread that applied an operation
//! seals and sends it, then becomes the connection's reader and completes everybody's acknowledgements until
//! none is expected. Nothing is handed to another thread on the way of a write.
//!
//! What must hold: sequence numbers, frame counters and the bytes in the socket are in one order, so all
//! three happen under the one lock of [`Stream`]. Requests are completed outside of it, but for large writes
//! that are answered ahead of the secondary.

mod acknowledge;

use super::in_flight::{InFlight, OnWay, When};
use super::mode::{self, Ack, Action, Event, Reason};
pub use super::mode::{Lost, Mode};
use super::write_order::{LOST, WriteOrder};
use crate::apply::{Done, ReplicationSink};
use crate::id::{ObjectId, Seq};
use crate::limits::{FRAME_PAYLOAD, ORDER_LOOK, STREAM_BATCH};
use crate::op::{self, Op, kind};
use crate::uring::Link;
use crate::wire::{FrameReader, Header, Recv, Sealer, WRITE_ORDER, WireError};
use crossbeam::channel::Sender;
use parking_lot::{Mutex, MutexGuard};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::time::{Duration, Instant};

/// A link as a source of bytes.
pub struct Source(pub Arc<dyn Link>);

impl Recv for Source {
    fn recv(&self, into: &mut [u8]) -> io::Result<usize> {
        self.0.recv(into)
    }
}

struct Stream {
    mode: Mode,
    epoch: u32,
    seq: Seq,
    /// The highest number given when the session began.
    before: Seq,
    link: Option<Arc<dyn Link>>,
    sealer: Sealer,
    out: Vec<u8>,
    /// Ends of operations that wait for the arbiter.
    held: Vec<Done>,
    /// The loss could not be recorded, or the arbiter refuses: operations end with this.
    refused: Option<rustix::io::Errno>,
    /// The numbers of the module's other engines that this session has told.
    after: Vec<Seq>,
}

impl Stream {
    /// Follows the table; what cannot happen changes nothing and is a fault of ours.
    fn step(&mut self, event: Event) -> Action {
        let Some((next, action)) = self.mode.after(event) else {
            tracing::error!(mode = ?self.mode, ?event, "impossible in this mode");
            debug_assert!(false, "{:?} in {:?}", event, self.mode);
            return Action::Go;
        };
        self.mode = next;
        action
    }
}

/// A connection that somebody who does not hold the stream may have to end.
#[derive(Default)]
struct Shutting {
    why: Option<Reason>,
    link: Option<Arc<dyn Link>>,
}

/// Counters for status.
#[derive(Default)]
pub struct Counters {
    /// Operations sent.
    pub operations: AtomicU64,
    /// Highest number given to one of them.
    pub given: AtomicU64,
    /// Bytes sent, sealed.
    pub bytes: AtomicU64,
}

/// Replication of one module, seen from the node where the application runs.
pub struct Primary {
    stream: Mutex<Stream>,
    reader: Mutex<Option<FrameReader<Source>>>,
    in_flight: Mutex<InFlight<Done>>,
    expected: AtomicUsize,
    acked: AtomicU64,
    heard: AtomicU64,
    sent: AtomicU64,
    /// Why the link is being shut down, when we do it ourselves; and the link, reachable without the stream.
    shutting: Mutex<Shutting>,
    /// So many bytes had arrived, and one more, when the secondary told that only small packets do.
    small: AtomicU64,
    /// Why the secondary could not go on, in its words.
    told: Mutex<Option<String>>,
    losses: Sender<Lost>,
    /// This node may no longer serve.
    fenced: AtomicBool,
    start: Instant,
    ack: Ack,
    /// Changes are answered before the secondary has them, and at most flushes wait: with [`Ack::Fsync`] and [`Ack::Async`], until
    /// this node leaves.
    ahead: AtomicBool,
    write_order: WriteOrder,
    /// The secondary would not keep that order: nothing is answered ahead of it.
    unordered: AtomicBool,
    /// Requests that are held up by the stream.
    held_up: AtomicUsize,
    /// Something answered is not sent yet: the backstop sends it, unless it rests.
    left: AtomicBool,
    resting: AtomicBool,
    /// Figures.
    pub counters: Counters,
}

impl Primary {
    /// Starts alone. Losses of the peer go to `losses`.
    pub fn new(ack: Ack, write_order: WriteOrder, losses: Sender<Lost>) -> Primary {
        Primary {
            stream: Mutex::new(Stream {
                mode: Mode::Alone,
                epoch: 0,
                seq: 0,
                before: 0,
                link: None,
                sealer: Sealer::insecure(),
                out: Vec::new(),
                held: Vec::new(),
                refused: None,
                after: Vec::new(),
            }),
            reader: Mutex::new(None),
            in_flight: Mutex::default(),
            expected: AtomicUsize::new(0),
            acked: AtomicU64::new(0),
            heard: AtomicU64::new(0),
            sent: AtomicU64::new(0),
            shutting: Mutex::default(),
            small: AtomicU64::new(0),
            told: Mutex::default(),
            losses,
            fenced: AtomicBool::new(false),
            start: Instant::now(),
            ack,
            ahead: AtomicBool::new(matches!(ack, Ack::Fsync | Ack::Async)),
            write_order,
            unordered: AtomicBool::new(false),
            held_up: AtomicUsize::new(0),
            left: AtomicBool::new(false),
            resting: AtomicBool::new(false),
            counters: Counters::default(),
        }
    }

    /// Milliseconds of this replication's own clock.
    pub fn now(&self) -> Duration {
        self.start.elapsed()
    }

    /// When the peer was heard last, and when something was sent last.
    pub fn heard_and_sent(&self) -> (Duration, Duration) {
        (
            Duration::from_micros(self.heard.load(SeqCst)),
            Duration::from_micros(self.sent.load(SeqCst)),
        )
    }

    fn clock(&self) -> u64 {
        self.start.elapsed().as_micros() as u64
    }

    /// Highest number given, highest number acknowledged. Waits for nobody.
    pub fn progress(&self) -> (Seq, Seq) {
        (self.counters.given.load(SeqCst), self.acked.load(SeqCst))
    }

    /// Highest number given in the present session, 0 if none was.
    pub fn given(&self) -> Seq {
        let stream = self.stream.lock();
        if stream.seq == stream.before {
            0
        } else {
            stream.seq
        }
    }

    /// The flush that the secondary has not finished for longest.
    pub fn oldest_flush(&self) -> Option<Seq> {
        self.in_flight.lock().oldest_stable()
    }

    /// Highest number acknowledged. Waits for nobody.
    pub fn acknowledged(&self) -> Seq {
        self.acked.load(SeqCst)
    }

    /// What the secondary has not acknowledged, and for how long.
    pub fn on_way(&self) -> (OnWay, Duration) {
        let way = self.in_flight.lock().on_way();
        (
            way,
            way.since
                .map_or(Duration::ZERO, |since| self.now().saturating_sub(since)),
        )
    }

    /// Whether changes that could be answered ahead have had to wait for the secondary for a while.
    pub fn is_congested(&self) -> bool {
        self.ahead.load(SeqCst) && self.in_flight.lock().is_congested(self.now())
    }

    /// Whether more than `applied` was given to the secondary. Waits for nobody.
    pub fn is_behind(&self, applied: Seq) -> bool {
        applied < self.counters.given.load(SeqCst)
    }

    /// Whether a request cannot go on because of what is being sent. Waits for nobody.
    pub fn holds_up(&self) -> bool {
        self.held_up.load(SeqCst) > 0
    }

    /// The stream for a request, which is counted while it waits.
    fn enter(&self) -> MutexGuard<'_, Stream> {
        self.stream
            .try_lock()
            .unwrap_or_else(|| self.holding_up(|| self.stream.lock()))
    }

    fn holding_up<T>(&self, wait: impl FnOnce() -> T) -> T {
        self.held_up.fetch_add(1, SeqCst);
        let outcome = wait();
        self.held_up.fetch_sub(1, SeqCst);
        outcome
    }

    /// The session whose connection is up, if one is.
    pub fn attached(&self) -> Option<u32> {
        let stream = self.stream.lock();
        stream.link.as_ref().map(|_| stream.epoch)
    }

    /// Whether the connection of session `epoch` is up, as far as can be seen without waiting for the stream.
    pub fn try_attached(&self, epoch: u32) -> bool {
        self.stream
            .try_lock()
            .is_none_or(|stream| stream.link.is_some() && stream.epoch == epoch)
    }

    /// Whether a connection is up. Waits for nobody.
    pub fn is_connected(&self) -> bool {
        self.shutting.lock().link.is_some()
    }

    /// What is done with operations now.
    pub fn mode(&self) -> Mode {
        self.stream.lock().mode
    }

    /// A connection is there, in protocol `version`: sync session `epoch` begins. Numbers go on from where they are.
    pub fn attach(
        &self,
        epoch: u32,
        version: u16,
        link: Arc<dyn Link>,
        sealer: Sealer,
        reader: FrameReader<Source>,
    ) -> Seq {
        *self.reader.lock() = Some(reader);
        *self.shutting.lock() = Shutting {
            why: None,
            link: Some(link.clone()),
        };
        *self.told.lock() = None;
        self.small.store(0, SeqCst);
        let mut stream = self.stream.lock();
        stream.step(Event::Attached(epoch));
        (stream.epoch, stream.before) = (epoch, stream.seq);
        (stream.link, stream.sealer) = (Some(link), sealer);
        stream.after = self.write_order.others().map(|_| 0).collect();
        self.unordered.store(
            self.write_order.is_shared() && version < WRITE_ORDER,
            SeqCst,
        );
        stream.out.clear();
        self.in_flight.lock().forget();
        let now = self.clock();
        self.heard.store(now, SeqCst);
        self.sent.store(now, SeqCst);
        self.acked.store(stream.seq, SeqCst);
        stream.seq
    }

    /// Ends the connection for a reason of our own; whoever uses it finds out at once.
    pub fn drop_peer(&self, reason: impl Into<String>, code: &'static str) {
        let link = self.shutting.lock().link.clone();
        if let Some(link) = link {
            self.hang_up(&link, (reason.into(), code));
        }
    }

    /// Shuts `link` before it waits for the stream: whoever holds that may be waiting for this very peer.
    fn hang_up(&self, link: &Arc<dyn Link>, why: Reason) {
        let mut shutting = self.shutting.lock();
        if shutting
            .link
            .as_ref()
            .is_some_and(|current| Arc::ptr_eq(current, link))
        {
            shutting.why.get_or_insert(why);
        }
        drop(shutting);
        link.shutdown();
        self.lose(
            &mut self.stream.lock(),
            link,
            "the connection ended",
            "connection_lost",
        );
    }

    /// Why `link` ended, when what was sent over it did not arrive; else `why`.
    pub fn explain(&self, link: &dyn Link, why: Reason) -> Reason {
        let small = self.small.load(SeqCst).checked_sub(1);
        link.flow()
            .and_then(|flow| mode::of_path(flow, small))
            .unwrap_or(why)
    }

    /// The connection over `link` is over. Called with the stream locked by whoever notices first; who notices
    /// late may find the next connection in place, and leaves it alone.
    fn lose(&self, stream: &mut Stream, link: &Arc<dyn Link>, reason: &str, code: &'static str) {
        if !stream
            .link
            .as_ref()
            .is_some_and(|current| Arc::ptr_eq(current, link))
        {
            return;
        }
        stream.link = None;
        self.left.store(false, SeqCst);
        link.shutdown();
        let own = std::mem::take(&mut *self.shutting.lock()).why;
        let (reason, code) = own.unwrap_or_else(|| (reason.to_owned(), code));
        stream.out.clear();
        let holding = stream.step(Event::Lost) == Action::Hold;
        self.write_order.hold(holding);
        if holding {
            // What was answered already and is not there counts on: so much may be written ahead of the arbiter, too.
            let waiting = self.in_flight.lock().drain();
            self.expected.fetch_sub(waiting.len(), SeqCst);
            stream.held.extend(waiting);
        } else {
            self.in_flight.lock().forget();
        }
        // The supervisor lives as long as the replication; without it nobody could be told.
        let _ = self.losses.send(Lost {
            reason,
            code,
            holding,
        });
    }

    /// The loss is recorded durably and the arbiter has `granted` it, or the engine ends: complete what waited.
    pub fn release(&self, granted: bool) {
        let held = {
            let mut stream = self.stream.lock();
            stream.step(Event::Granted);
            self.write_order.hold(!granted);
            self.in_flight.lock().forget();
            std::mem::take(&mut stream.held)
        };
        for done in held {
            done(Ok(()));
        }
    }

    /// Ends every held and future-held operation with an error: this node may not go on.
    pub fn refuse(&self, why: rustix::io::Errno) {
        let held = {
            let mut stream = self.stream.lock();
            stream.refused = Some(why);
            std::mem::take(&mut stream.held)
        };
        for done in held {
            done(Err(why));
        }
    }

    /// From now on every operation ends with an error, whatever the mode.
    pub fn fence(&self, why: rustix::io::Errno) {
        self.fenced.store(true, SeqCst);
        self.refuse(why);
    }

    /// From now on changes are answered when the secondary has them; waits, at most `patience`, until it has all that was
    /// answered before, or is recorded as outdated. False if it may be asked to lead and lacks something.
    pub fn settle(&self, patience: Duration) -> bool {
        if !self.ahead.swap(false, SeqCst) {
            return true;
        }
        // Whoever was answered before has sent what he changed, or is about to, under this lock.
        let last = self.stream.lock().seq;
        let until = Instant::now() + patience;
        loop {
            let (mode, refused) = {
                let stream = self.stream.lock();
                (stream.mode, stream.refused.is_some())
            };
            match mode {
                Mode::Alone | Mode::Syncing(_) => return true,
                // The other directories' too: if they lose the secondary, it takes this engine to go on without it.
                Mode::Mirror
                    if self.acked.load(SeqCst) >= last
                        && self.write_order.others().all(|(_, ahead)| ahead == 0) =>
                {
                    return true;
                }
                Mode::Mirror | Mode::Holding if refused || Instant::now() >= until => return false,
                Mode::Mirror => drop(self.push_out()),
                Mode::Holding => {}
            }
            self.read_within(Duration::from_millis(20));
        }
    }

    /// The last step of a resync: if `quiet` still says that nothing is left to sync, every later operation is
    /// mirrored. `done` ends when the secondary has recorded that it is up to date. False if something was left.
    pub fn complete(&self, op: &Op<'_>, quiet: impl FnOnce() -> bool, done: Done) -> bool {
        // A short resync may be over before all engines have heard that the module goes on: its last word would end it.
        if self.ahead.load(SeqCst) && self.write_order.another_holds() {
            std::thread::sleep(ORDER_LOOK);
            return false;
        }
        let mut stream = self.stream.lock();
        if !matches!(stream.mode, Mode::Syncing(_)) || !quiet() {
            return false;
        }
        stream.step(Event::Synced);
        let complete = self.send(&mut stream, op, Some(done), true);
        debug_assert!(complete.is_none(), "the secondary's disk has the last word");
        true
    }

    /// Sends an operation of the resync itself, acknowledged by number only. None when the connection is gone.
    pub fn push(&self, op: &Op<'_>, flush: bool) -> Option<Seq> {
        let mut stream = self.stream.lock();
        stream.link.as_ref()?;
        self.send(&mut stream, op, None, flush);
        stream.link.as_ref().map(|_| stream.seq)
    }

    /// Asks the secondary to have everything up to here on stable storage ([`kind::SYNC_ALL`], [`kind::LEAVE`]);
    /// with the ids up to `floor`, as checkpoint `number` if it is one (else 0); the answer goes to `answer`, at once
    /// where the pair is no mirror. Then [`ReplicationSink::help`].
    pub fn request(
        &self,
        kind: u8,
        (floor, number): (ObjectId, u32),
        answer: Sender<crate::sys::Sys<()>>,
    ) {
        let done: Done = Box::new(move |result| {
            // Nobody waits any more: nothing to tell.
            let _ = answer.try_send(result);
        });
        let mut stream = self.stream.lock();
        if stream.mode != Mode::Mirror {
            drop(stream);
            return done(Ok(()));
        }
        let op = Op {
            flags: op::STABLE,
            offset: floor.0,
            aux: number,
            ..Op::new(kind, ObjectId::ROOT)
        };
        let complete = self.send(&mut stream, &op, Some(done), true);
        debug_assert!(complete.is_none(), "the secondary's disk is asked");
    }

    /// Sends what was pushed without being flushed. False when the connection is gone.
    pub fn push_out(&self) -> bool {
        let mut stream = self.stream.lock();
        if !stream.out.is_empty() {
            self.flush(&mut stream);
        }
        stream.link.is_some()
    }

    /// Keeps the connection alive while nothing else is sent. Does not wait for a busy stream, nor for a full one: they speak
    /// themselves, and who watches the connection must not be held up by it.
    pub fn speak(&self) {
        let Some(mut stream) = self.stream.try_lock() else {
            return;
        };
        // What was left is sent by the backstop, and says as much.
        if self.left.load(SeqCst) || !stream.link.as_ref().is_some_and(|link| link.has_room()) {
            return;
        }
        let Stream { sealer, out, .. } = &mut *stream;
        if sealer
            .seal(&mut Header::new(kind::PING), &[], &[], out)
            .is_ok()
        {
            self.flush(&mut stream);
        }
    }

    /// Sends what was answered and left until there is more. Whoever is sending takes it along.
    pub fn send_left(&self) {
        if self.left.load(SeqCst)
            && let Some(mut stream) = self.stream.try_lock()
            && stream.link.as_ref().is_some_and(|link| link.has_room())
        {
            self.flush(&mut stream);
        }
    }

    /// Waits, at most `patience`, for bytes to read; not where something is left to be sent. Who sends meanwhile leaves nothing.
    pub fn rest(&self, patience: Duration) -> bool {
        self.resting.store(true, SeqCst);
        let rests = !self.left.load(SeqCst);
        if rests {
            self.wait_readable(patience);
        }
        self.resting.store(false, SeqCst);
        rests
    }

    /// What ends an operation like this one, in a mirror.
    fn when(&self, op: &Op<'_>) -> When {
        // What the engine asks of the secondary's disk, and no application does.
        let own = matches!(op.kind, kind::SYNC_ALL | kind::LEAVE | kind::SYNC_DONE);
        let ahead = self.ahead.load(SeqCst) && !self.unordered.load(SeqCst);
        match self.ack {
            Ack::Async if ahead && !own => When::Ordered,
            _ if op.flags & op::STABLE != 0 => When::Stable,
            Ack::Disk => When::Stable,
            Ack::Fsync if ahead => When::Ordered,
            Ack::Memory | Ack::Fsync | Ack::Async => When::Applied,
        }
    }

    /// Numbers, seals and sends one operation. Gives `done` back where it is complete by that.
    fn send(
        &self,
        stream: &mut Stream,
        op: &Op<'_>,
        done: Option<Done>,
        flush: bool,
    ) -> Option<Done> {
        stream.seq += 1;
        let seq = stream.seq;
        self.counters.given.store(seq, SeqCst);
        tracing::trace!(seq, kind = op.kind, "sent");
        let (mut flags, mut complete) = (op.flags, None);
        let now = self.now();
        let told = self.seal_after(stream, op);
        {
            let mut in_flight = self.in_flight.lock();
            in_flight.note(seq, op.size(), now);
            if let Some(done) = done {
                let when = self.when(op);
                if when == When::Ordered {
                    self.write_order.publish(seq);
                }
                flags |= if when == When::Stable { op::STABLE } else { 0 };
                complete = in_flight.enter(seq, when, done, now);
                // A flush is acknowledged when it is done, whoever waits.
                flags |= if complete.is_some() && flags & op::STABLE == 0 {
                    op::AHEAD
                } else {
                    0
                };
                // Under this lock: it may end with what is acknowledged at this moment.
                self.expected
                    .fetch_add(usize::from(complete.is_none()), SeqCst);
            }
        }
        // It has its place, and whatever comes next waits for this lock: the application makes that while this is sealed and sent.
        if let Some(done) = complete.take_if(|_| op.payload.len() >= STREAM_BATCH) {
            done(Ok(()));
        }
        if let Err(why) = told.and_then(|()| self.seal(stream, seq, flags, op)) {
            tracing::error!(%why, kind = op.kind, "an operation cannot be sealed");
            if let Some(link) = stream.link.clone() {
                self.lose(stream, &link, "an operation could not be sent", "internal");
            }
            return complete;
        }
        self.counters.operations.fetch_add(1, SeqCst);
        if stream.out.len() >= STREAM_BATCH
            || flush && !(complete.is_some() && self.may_leave(stream))
        {
            self.flush(stream);
        }
        complete
    }

    /// Whether what nobody waits for is sent with what comes next, or by the backstop. That one does nothing else for as long as
    /// somebody expects an answer. With several directories nobody knows who waits.
    fn may_leave(&self, stream: &Stream) -> bool {
        if stream.link.is_none() || self.write_order.is_shared() || self.expected.load(SeqCst) > 0 {
            return false;
        }
        // In this order: one of both sees the other.
        self.left.store(true, SeqCst);
        !self.resting.load(SeqCst)
    }

    /// Whether a change is answered although the secondary is lost and nobody has agreed yet: as long as it was when it was there.
    /// If the other node leads, these are the last changes that it lacks.
    fn may_go_ahead<'a>(&self, seq: Seq, make: &dyn Fn(Option<u32>) -> Option<Op<'a>>) -> bool {
        if !self.ahead.load(SeqCst) {
            return false;
        }
        let Some(op) = make(None).filter(|op| self.when(op) == When::Ordered) else {
            return false;
        };
        let (mut in_flight, now) = (self.in_flight.lock(), self.now());
        let room = !in_flight.is_full(now);
        if room {
            self.write_order.publish(LOST);
            in_flight.note(seq, op.size(), now);
        }
        room
    }

    /// Tells the secondary what the module's other engines have answered meanwhile: `op` may depend on it. Half a copy has no order to
    /// keep, and a checkpoint or a farewell changes nothing.
    fn seal_after(&self, stream: &mut Stream, op: &Op<'_>) -> Result<(), WireError> {
        if stream.mode != Mode::Mirror || matches!(op.kind, kind::SYNC_ALL | kind::LEAVE) {
            return Ok(());
        }
        for ((engine, seq), told) in self.write_order.others().zip(&mut stream.after) {
            if std::mem::replace(told, seq) != seq && seq > 0 {
                stream.sealer.seal(
                    &mut Header::new(kind::AFTER).at(0, seq),
                    engine.as_bytes(),
                    &[],
                    &mut stream.out,
                )?;
            }
        }
        Ok(())
    }

    fn seal(&self, stream: &mut Stream, seq: Seq, flags: u8, op: &Op<'_>) -> Result<(), WireError> {
        let after = self.acked.load(SeqCst);
        let mut rest = op.payload;
        let mut offset = op.offset;
        let mut body: &[u8] = &op.body;
        loop {
            let (piece, later) = rest.split_at(rest.len().min(FRAME_PAYLOAD));
            let more = if later.is_empty() { 0 } else { op::MORE };
            let mut header = Header::new(op.kind)
                .order(seq, after)
                .at(op.object.0, offset)
                .mtime(op.mtime.sec, op.mtime.nsec)
                .flags(flags | more)
                .aux(op.aux, 0);
            stream
                .sealer
                .seal(&mut header, body, piece, &mut stream.out)?;
            if later.is_empty() {
                return Ok(());
            }
            // The peer opens and applies this piece while the next one is sealed.
            if stream.out.len() >= FRAME_PAYLOAD {
                self.flush(stream);
                if stream.link.is_none() {
                    return Ok(());
                }
            }
            (rest, offset, body) = (later, offset + piece.len() as u64, &[]);
        }
    }

    fn flush(&self, stream: &mut Stream) {
        self.left.store(false, SeqCst);
        let Some(link) = stream.link.clone() else {
            return;
        };
        let sent = link.send_all(&stream.out);
        self.counters
            .bytes
            .fetch_add(stream.out.len() as u64, SeqCst);
        stream.out.clear();
        self.sent.store(self.clock(), SeqCst);
        if let Err(why) = sent {
            let reason = match why.kind() {
                io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset => {
                    "the secondary closed the connection".into()
                }
                _ => format!("sending failed: {why}"),
            };
            self.lose(stream, &link, &reason, "connection_lost");
        }
    }
}

impl ReplicationSink for Primary {
    fn submit<'a>(&self, done: Done, make: &dyn Fn(Option<u32>) -> Option<Op<'a>>) -> Seq {
        let mut stream = self.enter();
        if self.fenced.load(SeqCst) {
            let seq = stream.seq;
            drop(stream);
            done(Err(rustix::io::Errno::IO));
            return seq;
        }
        match stream.mode {
            Mode::Mirror => {
                if let Some(op) = make(None) {
                    let complete = self.send(&mut stream, &op, Some(done), true);
                    let seq = stream.seq;
                    drop(stream);
                    if let Some(done) = complete {
                        done(Ok(()));
                    }
                    return seq;
                }
            }
            Mode::Syncing(epoch) => {
                if let Some(op) = make(Some(epoch)) {
                    self.holding_up(|| self.send(&mut stream, &op, None, true));
                }
            }
            Mode::Holding => {
                let seq = stream.seq;
                let outcome = match stream.refused {
                    Some(why) => Err(why),
                    None if self.may_go_ahead(seq, make) => Ok(()),
                    None => {
                        stream.held.push(done);
                        return seq;
                    }
                };
                drop(stream);
                done(outcome);
                return seq;
            }
            Mode::Alone => {}
        }
        let seq = stream.seq;
        drop(stream);
        done(Ok(()));
        seq
    }

    fn help(&self) {
        self.read_expected();
    }

    fn stable(&self) -> bool {
        self.ack == Ack::Disk
    }

    fn part(&self, why: &str, code: &'static str) {
        self.drop_peer(why, code);
    }
}
