//! The primary's side of the ordered connection.
//!
//! The thread that applied an operation assigns its sequence number, seals its frames into the
//! [`SendQueue`], releases the stream lock and flushes the queue. A separate thread reads the
//! acknowledgements and completes the requests (`acknowledge.rs`).
//!
//! Invariant: sequence numbers, frame counters and the bytes in the queue have the same order,
//! because all three are assigned under the lock of [`Stream`]. Requests are completed outside that
//! lock, except for large writes that are acknowledged early.

mod acknowledge;

use super::in_flight::{InFlight, OnWay, When};
use super::mode::{self, Ack, Action, Event, Reason};
pub use super::mode::{Lost, Mode};
use super::write_order::{LOST, WriteOrder};
use crate::apply::{Done, ReplicationSink};
use crate::id::{ObjectId, Seq};
use crate::limits::{FRAME_PAYLOAD, ORDER_LOOK, STREAM_BATCH};
use crate::op::{self, Op, kind};
use crate::transport::{Link, Receiver, SendQueue, TransportStatus};
use crate::wire::{FrameReader, Header, Sealer, WRITE_ORDER, WireError};
use crossbeam::channel::Sender;
use parking_lot::{Condvar, Mutex, MutexGuard};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

struct Stream {
    mode: Mode,
    epoch: u32,
    seq: Seq,
    /// The highest number given when the session began.
    before: Seq,
    /// `None` while there is no connection.
    queue: Option<Arc<SendQueue>>,
    sealer: Sealer,
    /// Sealed bytes queued since the last immediate flush.
    unflushed: usize,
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

/// The current connection, reachable without the stream lock.
#[derive(Default)]
struct Connection {
    queue: Option<Arc<SendQueue>>,
    /// The first reason given for closing it.
    close_reason: Option<Reason>,
}

/// When a queued operation must be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Urgency {
    /// A request waits for it, or a full batch has accumulated.
    Now,
    /// It has been acknowledged early, so it may wait briefly for further operations.
    Soon,
    /// The caller will flush explicitly.
    Later,
}

/// An operation in the send queue. Call [`Queued::dispatch`] after releasing the stream lock.
#[must_use]
struct Queued {
    queue: Option<Arc<SendQueue>>,
    urgency: Urgency,
    /// The request, if it is acknowledged early.
    completed: Option<Done>,
}

impl Queued {
    fn dispatch(self) {
        // Reply first: the application prepares its next request while this one is sent.
        if let Some(done) = self.completed {
            done(Ok(()));
        }
        match (self.queue, self.urgency) {
            (Some(queue), Urgency::Now) => queue.flush(),
            (Some(queue), Urgency::Soon) => queue.flush_soon(),
            (_, Urgency::Later) | (None, _) => {}
        }
    }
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
    /// Sessions that the secondary ended with an error.
    pub secondary_failures: AtomicU64,
}

/// Replication of one module, seen from the node where the application runs.
pub struct Primary {
    stream: Mutex<Stream>,
    /// The thread that reads the acknowledgements of the latest connection.
    ack_thread: Mutex<Option<JoinHandle<()>>>,
    in_flight: Mutex<InFlight<Done>>,
    /// Notified after acknowledgements and after a loss. Used with `in_flight`.
    progress_made: Condvar,
    acked: AtomicU64,
    heard: AtomicU64,
    sent: AtomicU64,
    connection: Mutex<Connection>,
    /// TCP bytes acknowledged, plus 1, when an MTU black hole was suspected; 0 if none is.
    mtu_stall_at: AtomicU64,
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
                queue: None,
                sealer: Sealer::insecure(),
                unflushed: 0,
                held: Vec::new(),
                refused: None,
                after: Vec::new(),
            }),
            ack_thread: Mutex::new(None),
            in_flight: Mutex::default(),
            progress_made: Condvar::new(),
            acked: AtomicU64::new(0),
            heard: AtomicU64::new(0),
            sent: AtomicU64::new(0),
            connection: Mutex::default(),
            mtu_stall_at: AtomicU64::new(0),
            losses,
            fenced: AtomicBool::new(false),
            start: Instant::now(),
            ack,
            ahead: AtomicBool::new(matches!(ack, Ack::Fsync | Ack::Async)),
            write_order,
            unordered: AtomicBool::new(false),
            held_up: AtomicUsize::new(0),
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
        stream.queue.as_ref().map(|_| stream.epoch)
    }

    /// Whether the connection of session `epoch` is up, as far as can be seen without waiting for the stream.
    pub fn try_attached(&self, epoch: u32) -> bool {
        self.stream
            .try_lock()
            .is_none_or(|stream| stream.queue.is_some() && stream.epoch == epoch)
    }

    /// Whether a connection is up. Waits for nobody.
    pub fn is_connected(&self) -> bool {
        self.connection.lock().queue.is_some()
    }

    /// Returns the transport of the current connection, if there is one. Does not block.
    pub fn transport(&self) -> Option<TransportStatus> {
        let connection = self.connection.lock();
        Some(connection.queue.as_ref()?.link().transport())
    }

    /// What is done with operations now.
    pub fn mode(&self) -> Mode {
        self.stream.lock().mode
    }

    /// Starts resync session `epoch` on a new connection that speaks protocol `version`. Sequence
    /// numbers continue from the previous session.
    ///
    /// # Errors
    /// Fails, without starting a session, if the send queue's thread cannot be started.
    pub fn attach(
        self: &Arc<Self>,
        epoch: u32,
        version: u16,
        link: Arc<Link>,
        sealer: Sealer,
        reader: FrameReader<Receiver>,
    ) -> io::Result<()> {
        let mut ack_thread = self.ack_thread.lock();
        // A late acknowledgement of the previous session must not count for this one.
        if let Some(previous) = ack_thread.take() {
            let _ = previous.join();
        }
        let queue = SendQueue::start(link)?;
        self.mtu_stall_at.store(0, SeqCst);
        let mut stream = self.stream.lock();
        *self.connection.lock() = Connection {
            queue: Some(queue.clone()),
            close_reason: None,
        };
        stream.step(Event::Attached(epoch));
        (stream.epoch, stream.before) = (epoch, stream.seq);
        (stream.queue, stream.sealer) = (Some(queue.clone()), sealer);
        stream.after = self.write_order.others().map(|_| 0).collect();
        self.unordered.store(
            self.write_order.is_shared() && version < WRITE_ORDER,
            SeqCst,
        );
        stream.unflushed = 0;
        self.in_flight.lock().forget();
        let now = self.clock();
        self.heard.store(now, SeqCst);
        self.sent.store(now, SeqCst);
        self.acked.store(stream.seq, SeqCst);
        let primary = self.clone();
        let spawned = std::thread::Builder::new()
            .name("acks".into())
            .spawn(move || primary.read_acks(&queue, reader));
        match spawned {
            Ok(thread) => *ack_thread = Some(thread),
            Err(err) => {
                let reason = format!("cannot start the acknowledgement thread: {err}");
                self.lose(&mut stream, (reason, "internal"));
            }
        }
        Ok(())
    }

    /// Closes the current connection, if there is one, and reports the loss with this reason.
    pub fn drop_peer(&self, reason: impl Into<String>, code: &'static str) {
        let queue = self.connection.lock().queue.clone();
        if let Some(queue) = queue {
            self.hang_up(&queue, (reason.into(), code));
        }
    }

    /// Closes the connection of `queue`. Has no effect on a later connection.
    fn hang_up(&self, queue: &Arc<SendQueue>, reason: Reason) {
        let is_current = |current: &Option<Arc<SendQueue>>| {
            current
                .as_ref()
                .is_some_and(|current| Arc::ptr_eq(current, queue))
        };
        let mut connection = self.connection.lock();
        if is_current(&connection.queue) {
            connection.close_reason.get_or_insert(reason.clone());
        }
        drop(connection);
        // Before taking the stream lock: its holder may be waiting for capacity in this queue.
        queue.close();
        let mut stream = self.stream.lock();
        if is_current(&stream.queue) {
            self.lose(&mut stream, reason);
        }
    }

    /// Returns a network path problem if TCP shows that sent data did not arrive, else `reason`.
    pub fn explain(&self, link: &Link, reason: Reason) -> Reason {
        let mtu_stall_at = self.mtu_stall_at.load(SeqCst).checked_sub(1);
        link.flow()
            .and_then(|flow| mode::of_path(flow, mtu_stall_at))
            .unwrap_or(reason)
    }

    /// Detaches the current connection and reports the loss. A reason that was recorded earlier
    /// takes precedence over `reason`.
    fn lose(&self, stream: &mut Stream, reason: Reason) {
        let Some(queue) = stream.queue.take() else {
            return;
        };
        queue.close();
        let earlier = std::mem::take(&mut *self.connection.lock()).close_reason;
        let (reason, code) = earlier.unwrap_or(reason);
        let holding = stream.step(Event::Lost) == Action::Hold;
        self.write_order.hold(holding);
        if holding {
            // Early acknowledgements stay counted, so the same bound applies until the arbiter
            // decides.
            stream.held.extend(self.in_flight.lock().drain());
        } else {
            self.in_flight.lock().forget();
        }
        self.progress_made.notify_all();
        // The supervisor's receiver is dropped only when the engine exits.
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
            // The arbiter and the module's other engines do not notify, hence the timeout.
            self.progress_made
                .wait_for(&mut self.in_flight.lock(), ORDER_LOOK);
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
        let queued = self.enqueue(&mut stream, op, Some(done), Urgency::Now);
        drop(stream);
        debug_assert!(queued.completed.is_none(), "waits for the secondary's disk");
        queued.dispatch();
        true
    }

    /// Sends an operation of the resync itself, acknowledged by number only. None when the connection is gone.
    pub fn push(&self, op: &Op<'_>, flush: bool) -> Option<Seq> {
        let mut stream = self.stream.lock();
        stream.queue.as_ref()?;
        let urgency = if flush { Urgency::Now } else { Urgency::Later };
        let queued = self.enqueue(&mut stream, op, None, urgency);
        let seq = stream.queue.as_ref().map(|_| stream.seq);
        drop(stream);
        queued.dispatch();
        seq
    }

    /// Asks the secondary to have everything up to here on stable storage ([`kind::SYNC_ALL`], [`kind::LEAVE`]);
    /// with the ids up to `floor`, as checkpoint `number` if it is one (else 0); the answer goes to `answer`, at once
    /// where the pair is no mirror.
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
        let queued = self.enqueue(&mut stream, &op, Some(done), Urgency::Now);
        drop(stream);
        debug_assert!(queued.completed.is_none(), "waits for the secondary's disk");
        queued.dispatch();
    }

    /// Flushes the send queue. Returns false if there is no connection.
    pub fn push_out(&self) -> bool {
        let queue = self.connection.lock().queue.clone();
        queue.inspect(|queue| queue.flush()).is_some()
    }

    /// Sends a keepalive, unless other data is being queued or sent. Never blocks, so that the
    /// keepalive thread can detect a failure whatever the other threads are waiting for.
    pub fn send_keepalive(&self) {
        let Some(mut stream) = self.stream.try_lock() else {
            return;
        };
        let Some(queue) = stream.queue.clone().filter(|queue| queue.is_idle()) else {
            return;
        };
        let mut ping = Header::new(kind::PING);
        if self.append(&mut stream, &mut ping, &[], &[]).is_ok() {
            drop(stream);
            self.sent.store(self.clock(), SeqCst);
            queue.flush();
        }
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

    /// Assigns the next sequence number to `op` and seals it into the send queue. Blocks while the
    /// queue is full. `urgency` is lowered for an operation that is acknowledged early, and raised
    /// when a batch is full.
    fn enqueue(
        &self,
        stream: &mut Stream,
        op: &Op<'_>,
        done: Option<Done>,
        mut urgency: Urgency,
    ) -> Queued {
        stream.seq += 1;
        let seq = stream.seq;
        self.counters.given.store(seq, SeqCst);
        tracing::trace!(seq, kind = op.kind, "sent");
        let (mut flags, mut complete) = (op.flags, None);
        let now = self.now();
        let dependencies_sealed = self.seal_after(stream, op);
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
            }
        }
        // With several directories, another engine's request may depend on this operation.
        if complete.is_some() && !self.write_order.is_shared() {
            urgency = Urgency::Soon;
        }
        // The operation's position is fixed, and later ones wait for this lock. Replying now lets
        // the application prepare the next large write while this one is sealed.
        if let Some(done) = complete.take_if(|_| op.payload.len() >= STREAM_BATCH) {
            done(Ok(()));
        }
        match dependencies_sealed.and_then(|()| self.seal(stream, seq, flags, op)) {
            Ok(()) => drop(self.counters.operations.fetch_add(1, SeqCst)),
            Err(err) => {
                tracing::error!(%err, kind = op.kind, "cannot seal an operation");
                let reason = "an operation could not be sent".to_owned();
                self.lose(stream, (reason, "internal"));
            }
        }
        if urgency == Urgency::Now || stream.unflushed >= STREAM_BATCH {
            (urgency, stream.unflushed) = (Urgency::Now, 0);
        }
        if urgency != Urgency::Later {
            self.sent.store(self.clock(), SeqCst);
        }
        Queued {
            queue: stream.queue.clone(),
            urgency,
            completed: complete,
        }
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
        for (index, (engine, seq)) in self.write_order.others().enumerate() {
            if std::mem::replace(&mut stream.after[index], seq) != seq && seq > 0 {
                let mut header = Header::new(kind::AFTER).at(0, seq);
                self.append(stream, &mut header, engine.as_bytes(), &[])?;
            }
        }
        Ok(())
    }

    /// Seals `op` into frames of at most [`FRAME_PAYLOAD`] bytes.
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
            self.append(stream, &mut header, body, piece)?;
            if later.is_empty() {
                return Ok(());
            }
            // The secondary decrypts and applies this frame while the next one is sealed.
            if let Some(queue) = &stream.queue {
                queue.flush();
            }
            (rest, offset, body) = (later, offset + piece.len() as u64, &[]);
        }
    }

    /// Seals one frame into the send queue, if there is a connection.
    fn append(
        &self,
        stream: &mut Stream,
        header: &mut Header,
        body: &[u8],
        payload: &[u8],
    ) -> Result<(), WireError> {
        let Some(queue) = &stream.queue else {
            return Ok(());
        };
        let sealed = queue.append(|pending| {
            let before = pending.len();
            let sealed = stream.sealer.seal(header, body, payload, pending);
            sealed.map(|()| pending.len() - before)
        })?;
        stream.unflushed += sealed;
        self.counters.bytes.fetch_add(sealed as u64, SeqCst);
        Ok(())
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
                    let queued = self.enqueue(&mut stream, &op, Some(done), Urgency::Now);
                    let seq = stream.seq;
                    drop(stream);
                    queued.dispatch();
                    return seq;
                }
            }
            Mode::Syncing(epoch) => {
                if let Some(op) = make(Some(epoch)) {
                    let mut queued =
                        self.holding_up(|| self.enqueue(&mut stream, &op, None, Urgency::Now));
                    let seq = stream.seq;
                    drop(stream);
                    // During a resync, requests do not wait for the secondary.
                    queued.completed = Some(done);
                    queued.dispatch();
                    return seq;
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

    fn stable(&self) -> bool {
        self.ack == Ack::Disk
    }

    fn part(&self, why: &str, code: &'static str) {
        self.drop_peer(why, code);
    }
}
