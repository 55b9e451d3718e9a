//! A real primary connected to a simulated secondary, and requests that check their own completion.

use crate::link::{Link, Receiver};
use crate::replica::mode::{Ack, Lost};
use crate::replica::primary::{DirectoryStream, Primary};
use crate::sync::{AtomicBool, AtomicU64, Channel};
use fsrepl::apply::ReplicationSink;
use fsrepl::id::{ObjectId, Seq};
use fsrepl::op::{self, Op, kind};
use fsrepl::os::sys::Sys;
use fsrepl_types::report::EngineReason;
use shipped_net::wire::{FrameReader, Header, Opener, Sealer};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// The facts that justify a successful completion. Accesses are relaxed, so a check passes only if
/// the primary's own synchronisation orders the fact before it.
#[derive(Default)]
struct Facts {
    /// One bit for each request that the secondary has applied, and flushed if that was required.
    replicated: AtomicU64,
    /// True once the secondary is recorded as outdated.
    is_outdated: AtomicBool,
}

impl Facts {
    fn is_safe(&self, id: u64) -> bool {
        self.replicated.load(Relaxed) & (1 << id) != 0 || self.is_outdated.load(Relaxed)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Behaviour {
    Correct,
    /// Sets [`op::NOTHING_RECEIVED`] in the acknowledgements of writes.
    ReportsMtuStall,
    /// Reports a flush as complete when it has only been started. For controls.
    AcksFlushEarly,
}

/// A secondary that checks the order of operations and acknowledges them. It reports completed
/// flushes in a second acknowledgement.
pub struct Secondary {
    behaviour: Behaviour,
    facts: Arc<Facts>,
    opener: Opener,
    sealer: Sealer,
    applied: Option<Seq>,
    /// The sequence numbers and request IDs of the flushes in progress.
    flushing: Vec<(Seq, u64)>,
}

impl Secondary {
    /// Waits until there is something to acknowledge. Returns nothing at the end of the stream.
    pub fn respond(&mut self, link: &Link) -> Vec<u8> {
        let (mut stable, mut aux) = (Vec::new(), 0);
        if self.flushing.is_empty() {
            let mut bytes = link.read_at_least(1);
            if bytes.is_empty() {
                return bytes;
            }
            let mut rest = &mut bytes[..];
            while let Some((field, tail)) = rest.split_first_chunk_mut() {
                let length = Opener::parse_length(*field).expect("the length should be valid");
                let (sealed, tail) = tail.split_at_mut(length);
                let frame = self.opener.open(*field, sealed);
                let header = *frame.expect("the frame should be valid").header;
                if self.behaviour == Behaviour::ReportsMtuStall && header.kind == kind::WRITE {
                    aux = op::NOTHING_RECEIVED;
                }
                self.apply(&header, &mut stable);
                rest = tail;
            }
        } else {
            for (seq, id) in self.flushing.drain(..) {
                self.facts.replicated.fetch_or(1 << id, Relaxed);
                stable.extend(seq.to_le_bytes());
            }
        }
        let mut header = Header::new(kind::ACK)
            .with_sequence(self.applied.unwrap_or(0), 0)
            .with_kind_specific_fields(aux, 0);
        let mut response = Vec::new();
        self.sealer
            .seal(&mut header, &stable, &[], &mut response)
            .expect("an acknowledgement should fit into a frame");
        response
    }

    fn apply(&mut self, header: &Header, stable: &mut Vec<u8>) {
        if header.kind == kind::PING {
            return;
        }
        let (seq, id) = (header.seq.get(), header.object.get());
        assert!(
            self.applied.is_none_or(|applied| seq == applied + 1),
            "operation {seq} is out of order"
        );
        assert!(
            header.after.get() >= header.offset.get(),
            "operation {seq} is not ordered after the reply that preceded it"
        );
        self.applied = Some(seq);
        if header.kind == kind::SYNC_DONE {
            stable.extend(seq.to_le_bytes());
        } else if header.flags & op::STABLE == 0 {
            self.facts.replicated.fetch_or(1 << id, Relaxed);
        } else if self.behaviour == Behaviour::AcksFlushEarly {
            stable.extend(seq.to_le_bytes());
        } else {
            self.flushing.push((seq, id));
        }
    }
}

/// A submitted request. Its completion is an `FnOnce`, so it cannot run twice.
pub struct Request {
    pub seq: Seq,
    outcome: Channel<Sys<()>>,
}

impl Request {
    /// Waits for the reply. Loom reports a deadlock if there is none.
    pub fn wait(&self) -> Sys<()> {
        self.outcome.recv()
    }

    pub fn is_pending(&self) -> bool {
        self.outcome.is_empty()
    }
}

pub struct Pair {
    pub primary: Arc<Primary>,
    /// The first connection.
    pub link: Arc<Link>,
    pub losses: Channel<Lost>,
    /// True if the secondary need not have a write when its reply is sent.
    may_reply_early: bool,
    facts: Arc<Facts>,
}

impl Pair {
    /// Creates a pair that is in sync, and starts to explore schedules.
    pub fn in_sync(ack: Ack, behaviour: Behaviour) -> Arc<Pair> {
        let pair = Pair::connect(ack, behaviour, ack == Ack::Fsync);
        assert_eq!(pair.finish_resync().recv(), Ok(()));
        loom::explore();
        pair
    }

    /// Creates a pair whose resync is running, and starts to explore schedules.
    pub fn resyncing() -> Arc<Pair> {
        let pair = Pair::connect(Ack::Memory, Behaviour::Correct, true);
        // The primary's threads start during this wait, so their start is not explored.
        assert!(pair.primary.wait_applied(pair.write(0).seq));
        loom::explore();
        pair
    }

    fn connect(ack: Ack, behaviour: Behaviour, may_reply_early: bool) -> Arc<Pair> {
        let (loss_sender, losses) = Channel::pair();
        let pair = Pair {
            primary: Arc::new(Primary::new(ack, loss_sender)),
            link: Arc::default(),
            losses,
            may_reply_early,
            facts: Arc::default(),
        };
        pair.attach(1, &pair.link, behaviour);
        Arc::new(pair)
    }

    /// Finishes the resync. Returns the channel that receives the secondary's confirmation.
    pub fn finish_resync(&self) -> Channel<Sys<()>> {
        let (sender, confirmation) = Channel::pair();
        let done = Box::new(move |outcome| {
            let Ok(()) = sender.send(outcome);
        });
        assert!(self.primary.finish_resync(&[], done));
        confirmation
    }

    /// Starts session `epoch` with a new secondary.
    pub fn attach(&self, epoch: u32, link: &Arc<Link>, behaviour: Behaviour) {
        let receiver = Receiver {
            link: link.clone(),
            secondary: Secondary {
                behaviour,
                facts: self.facts.clone(),
                opener: Opener::insecure(),
                sealer: Sealer::insecure(),
                applied: None,
                flushing: Vec::new(),
            },
        };
        let reader = FrameReader::with_buffer(receiver, Opener::insecure(), 1024);
        self.primary
            .attach_connection(epoch, link.clone(), Sealer::insecure(), reader)
            .expect("the threads should start");
    }

    /// Runs `run` in another thread. Returns a function that joins the thread.
    pub fn spawn<T: 'static>(
        self: &Arc<Self>,
        run: impl FnOnce(&Pair) -> T + 'static,
    ) -> impl FnOnce() -> T {
        let pair = self.clone();
        let thread = loom::thread::spawn(move || run(&pair));
        || thread.join().expect("the thread should not panic")
    }

    /// Submits a write. `id` identifies the request and is below 64.
    pub fn write(&self, id: u64) -> Request {
        self.submit(kind::WRITE, 0, id, 0)
    }

    /// Submits a write that the secondary expects to be ordered after operation `after`.
    pub fn write_after(&self, id: u64, after: Seq) -> Request {
        self.submit(kind::WRITE, 0, id, after)
    }

    pub fn fsync(&self, id: u64) -> Request {
        self.submit(kind::FSYNC, op::STABLE, id, 0)
    }

    fn submit(&self, kind: u8, flags: u8, id: u64, after: Seq) -> Request {
        let (sender, outcome) = Channel::pair();
        let may_be_early = self.may_reply_early && kind == kind::WRITE;
        let facts = self.facts.clone();
        let done = Box::new(move |outcome: Sys<()>| {
            assert!(
                outcome.is_err() || may_be_early || facts.is_safe(id),
                "request {id} succeeded although a failover could lose it"
            );
            let Ok(()) = sender.send(outcome);
        });
        let seq = DirectoryStream::new(self.primary.clone(), 0).submit(done, &|_| {
            Some(Op {
                flags,
                offset: after,
                ..Op::new(kind, ObjectId(id))
            })
        });
        Request { seq, outcome }
    }

    /// Returns true if no failover can lose request `id`.
    pub fn is_safe(&self, id: u64) -> bool {
        self.facts.is_safe(id)
    }

    /// Disconnects the secondary, as the keepalive thread does after a timeout.
    pub fn time_out(&self) {
        self.primary
            .disconnect_peer("timed out", EngineReason::PeerTimeout);
    }

    pub fn record_secondary_as_outdated(&self) {
        self.facts.is_outdated.store(true, Relaxed);
    }

    /// Waits for the loss of the secondary and continues degraded, as the supervisor does.
    pub fn continue_degraded(&self) -> Lost {
        let lost = self.losses.recv();
        assert!(lost.suspended);
        self.record_secondary_as_outdated();
        self.primary.complete_suspended_ops();
        lost
    }

    /// Stops exploring schedules, and makes the primary's threads exit.
    pub fn shut_down(&self) {
        loom::stop_exploring();
        self.time_out();
    }
}
