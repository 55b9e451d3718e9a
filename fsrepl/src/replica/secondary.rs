//! The secondary's side of a session.
//!
//! One thread applies operations in the order of arrival. A small pool performs flushes, so that
//! only the operations that requested one wait for the disk. One acknowledgement covers all frames
//! of one receive.
//!
//! Prefix consistency holds by construction: each operation carries in `after` the last
//! acknowledgement that the primary had seen, and this node acknowledges only operations that it
//! has applied. This is also checked.

use super::write_order::WriteOrder;
use crate::activity_log::{ActivityLog, Aspect, RegionKey};
use crate::apply::remote::{ApplyError, FlushSet, Incoming, apply_incoming_op, with_context};
use crate::apply::{Exclude, flush_object};
use crate::event_flag::EventFlag;
use crate::faults::inject_at;
use crate::id::{ObjectId, Seq, Timestamp};
use crate::limits::{
    APPLY_FLUSHERS, FLUSH_QUEUE, FLUSH_STALL_TIMEOUT, INLINE_FLUSH_PAUSE, INLINE_FLUSH_US,
    RESYNC_WRITEBACK_BYTES,
};
use crate::objects::{Objects, OpenObject};
use crate::op::{self, CreatedRange, kind};
use crate::resync::target::{PendingObjects, Purger, ResyncTarget, is_tree_mismatch};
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

/// Reason code: this node ended the session because it cannot continue to replicate.
pub const CANNOT_FOLLOW: &str = "cannot_follow";

/// Callbacks through which a session updates its node's durable state. They are called from the
/// session's threads.
pub trait SessionObserver: Send + Sync {
    /// Records that both replicas are equal and flushed to this disk, with all objects up to
    /// `high_water`. Called before the end of the resync is acknowledged.
    fn record_in_sync(&self, high_water: ObjectId) -> Result<(), String>;
    /// Records checkpoint `number`: this disk has all earlier operations, with all objects up to
    /// `high_water`.
    fn record_checkpoint(&self, high_water: ObjectId, number: u32) -> Result<(), String>;
    /// Records that the primary shut down cleanly. This disk has everything, with all objects up to
    /// `high_water`.
    fn record_clean_shutdown(&self, high_water: ObjectId) -> Result<(), String>;
    /// A flush has failed, so acknowledged writes may be missing from this disk.
    fn record_flush_failure(&self);
}

/// The reason why a session ended.
#[derive(Debug, thiserror::Error)]
pub enum SessionEnd {
    /// The connection closed or failed.
    #[error("the connection to the primary ended: {0}")]
    Wire(#[from] WireError),
    /// The next operation depends on changes that another directory's session did not deliver. This
    /// is not a failure of this node.
    #[error("the changes of another directory of the module did not arrive")]
    MissingDependency,
    /// An operation could not be applied.
    #[error("{0}")]
    Apply(#[from] ApplyError),
    /// The primary violated the protocol.
    #[error("invalid message from the primary: {0}")]
    ProtocolError(String),
}

struct FrameWriter {
    sealer: Sealer,
    out: Vec<u8>,
}

/// A flush request.
struct Flush {
    seq: Seq,
    data_only: bool,
    scope: FlushScope,
}

enum FlushScope {
    /// Starts writeback of the data that a resync has written before this offset, while more
    /// arrives. No request waits for it.
    StartWriteback(Arc<OpenObject>, u64),
    Objects(FlushSet),
    /// Flushes everything, with object IDs up to the given one. The number identifies the
    /// checkpoint, or is 0.
    All(ObjectId, u32),
    InSync(ObjectId),
    CleanShutdown(ObjectId),
}

/// One session with a primary.
pub struct Session {
    objects: Arc<Objects>,
    link: Arc<Link>,
    writer: Mutex<FrameWriter>,
    applied: AtomicU64,
    last_received: AtomicU64,
    last_sent: AtomicU64,
    /// True if the pair was in sync at some point in this session.
    synced: AtomicBool,
    has_ended: AtomicBool,
    /// Set when the session ends.
    end_flag: EventFlag,
    /// The reason why this node ended the session, if it did.
    cause: Mutex<Option<(String, &'static str)>>,
    observer: Arc<dyn SessionObserver>,
    /// Records the regions in which this node may have diverged from the primary.
    activity_log: Option<Arc<ActivityLog>>,
    /// The objects that the primary still has to send in this resync.
    pending_objects: Mutex<Arc<Mutex<PendingObjects>>>,
    /// The background removal of objects that the primary does not have. The pair is in sync only
    /// when it has finished.
    purging: Mutex<Option<Purger>>,
    start: Instant,
    /// The duration of the last flush, in microseconds.
    flush_us: AtomicU64,
    write_order: WriteOrder,
    is_closed: AtomicBool,
}

impl Session {
    /// Creates a session on a connection that has completed its handshake.
    pub fn new(
        objects: Arc<Objects>,
        link: Arc<Link>,
        sealer: Sealer,
        observer: Arc<dyn SessionObserver>,
        activity_log: Option<Arc<ActivityLog>>,
        write_order: WriteOrder,
    ) -> Arc<Session> {
        Arc::new(Session {
            objects,
            link,
            writer: Mutex::new(FrameWriter {
                sealer,
                out: Vec::with_capacity(4096),
            }),
            applied: AtomicU64::new(0),
            last_received: AtomicU64::new(0),
            last_sent: AtomicU64::new(0),
            synced: AtomicBool::new(false),
            has_ended: AtomicBool::new(false),
            end_flag: EventFlag::default(),
            cause: Mutex::default(),
            observer,
            activity_log,
            pending_objects: Mutex::default(),
            purging: Mutex::default(),
            start: Instant::now(),
            flush_us: AtomicU64::new(u64::MAX),
            write_order,
            is_closed: AtomicBool::new(false),
        })
    }

    /// Returns the transport of the ordered connection.
    pub fn transport(&self) -> TransportStatus {
        self.link.transport()
    }

    /// Returns the time since the session began.
    pub fn elapsed(&self) -> Duration {
        self.start.elapsed()
    }

    /// Returns the times of the last receive and the last send. Unread bytes, which accumulate
    /// while an operation is being applied, count as received now unless the primary has closed the
    /// connection.
    pub fn last_receive_and_send_times(&self) -> (Duration, Duration) {
        if self.link.has_unread_bytes() {
            self.record_receive_time();
        }
        (
            Duration::from_micros(self.last_received.load(SeqCst)),
            Duration::from_micros(self.last_sent.load(SeqCst)),
        )
    }

    fn record_receive_time(&self) {
        self.last_received
            .store(self.start.elapsed().as_micros() as u64, SeqCst);
    }

    /// Closes the connection because of a problem with the primary, and records the reason.
    pub fn close_with_reason(&self, reason: String, code: &'static str) {
        self.set_end_cause(reason, code);
        self.close();
    }

    /// Records why the session ends, unless a cause has been recorded already.
    pub fn set_end_cause(&self, reason: String, code: &'static str) {
        self.cause.lock().get_or_insert((reason, code));
    }

    /// Returns the reason why this node ended the session, if it did.
    pub fn end_cause(&self) -> Option<(String, &'static str)> {
        self.cause.lock().clone()
    }

    /// Returns true if this node has reported a failure to the primary, which then continues
    /// degraded.
    pub fn has_failed(&self) -> bool {
        self.end_cause()
            .is_some_and(|(_, code)| code == CANNOT_FOLLOW)
    }

    /// Closes the connection.
    pub fn close(&self) {
        self.is_closed.store(true, SeqCst);
        self.link.shutdown();
    }

    /// Returns true if the session has ended.
    pub fn has_ended(&self) -> bool {
        self.has_ended.load(SeqCst)
    }

    /// Waits up to `timeout` for the session to end. Returns true if it has ended.
    pub fn wait_for_end(&self, timeout: Duration) -> bool {
        self.end_flag.wait(timeout)
    }

    /// Returns the object store of this session.
    pub fn objects(&self) -> &Arc<Objects> {
        &self.objects
    }

    /// Returns the highest sequence number applied.
    pub fn last_applied_seq(&self) -> Seq {
        self.applied.load(SeqCst)
    }

    /// Returns true if the pair was in sync at some point in this session.
    pub fn has_been_in_sync(&self) -> bool {
        self.synced.load(SeqCst)
    }

    /// Acknowledges everything applied so far.
    pub fn acknowledge_applied_ops(&self) -> Result<(), WireError> {
        self.send_frame(kind::ACK, &[])
    }

    /// Sends an unsolicited keepalive, which also reports whether anything has been received since
    /// the last send.
    ///
    /// Does nothing if another thread is sending or the socket buffer is full, because the
    /// keepalive thread must never block.
    pub fn send_keepalive(&self) {
        let Some(writer) = self.writer.try_lock() else {
            return;
        };
        if !self.link.is_writable() {
            return;
        }
        // Report that nothing was received only if the primary's TCP stack has acknowledged the
        // last frame, which proves that small packets pass in both directions.
        let nothing_received = self.last_sent.load(SeqCst) > self.last_received.load(SeqCst)
            && self.is_sent_data_tcp_acked();
        // The receiving thread detects any connection failure.
        let _ = self.send_frame_locked(
            writer,
            kind::ACK,
            u32::from(nothing_received) * op::NOTHING_RECEIVED,
            &[],
        );
    }

    /// Returns true if the primary's TCP stack has acknowledged all data sent.
    pub fn is_sent_data_tcp_acked(&self) -> bool {
        self.link.send_stats().is_some_and(|flow| !flow.has_unacked)
    }

    fn send_frame(&self, kind: u8, body: &[u8]) -> Result<(), WireError> {
        self.send_frame_locked(self.writer.lock(), kind, 0, body)
    }

    fn send_frame_locked(
        &self,
        mut writer: MutexGuard<'_, FrameWriter>,
        kind: u8,
        aux: u32,
        body: &[u8],
    ) -> Result<(), WireError> {
        let mut header = Header::new(kind)
            .with_sequence(self.applied.load(SeqCst), 0)
            .with_aux(aux, 0);
        let FrameWriter { sealer, out } = &mut *writer;
        out.clear();
        sealer.seal(&mut header, body, &[], out)?;
        self.last_sent
            .store(self.start.elapsed().as_micros() as u64, SeqCst);
        Ok(self.link.send_all(out)?)
    }

    /// Reports to the primary that this node cannot continue, with the reason.
    pub fn report_failure_to_primary(&self, reason: &str) {
        self.cause
            .lock()
            .get_or_insert((reason.to_owned(), CANNOT_FOLLOW));
        // If this fails too, the primary still notices the closed connection.
        let _ = self.send_frame(
            kind::FAILED,
            &op::encode(&op::Failed {
                reason: reason.to_owned(),
            }),
        );
    }

    /// Serves the session until it ends. `meta_dir` is this replica's `.understudy` directory.
    pub fn serve(
        self: &Arc<Session>,
        reader: FrameReader<transport::Receiver>,
        meta_dir: &OwnedFd,
        exclude: Exclude,
    ) -> SessionEnd {
        let (flushes, jobs) = bounded::<Flush>(FLUSH_QUEUE);
        let workers: Vec<_> = (0..APPLY_FLUSHERS)
            .filter_map(|number| {
                let (session, jobs) = (self.clone(), jobs.clone());
                std::thread::Builder::new()
                    .name(format!("disk-{number}"))
                    .spawn(move || session.run_flush_worker(&jobs))
                    .ok()
            })
            .collect();
        let ready = self.objects.reset_staging_dir().and_then(|()| {
            ResyncTarget::new(&self.objects, meta_dir, exclude, self.activity_log.clone())
        });
        let (ended, target) = match ready {
            Ok(target) => {
                *self.pending_objects.lock() = target.pending.clone();
                self.apply_until_session_ends(reader, target, &flushes)
            }
            Err(err) => (
                ApplyError::System {
                    operation: "resync preparation",
                    err,
                }
                .into(),
                None,
            ),
        };
        self.free_space_if_disk_full(&ended, target);
        let has_diverged = matches!(&ended, SessionEnd::Apply(error) if is_tree_mismatch(error));
        if has_diverged {
            self.mark_all_dirty();
        }
        if !matches!(ended, SessionEnd::Wire(_) | SessionEnd::MissingDependency) {
            self.report_failure_to_primary(&format!("the secondary cannot continue: {ended}"));
        }
        drop(flushes);
        self.has_ended.store(true, SeqCst);
        self.end_flag.set();
        self.close();
        for worker in workers {
            let _ = worker.join();
        }
        if has_diverged {
            // Mark everything dirty again, because a flush thread may just have cleared the
            // activity log.
            self.mark_all_dirty();
        }
        self.objects.write_pending_mtimes(0);
        ended
    }

    /// Rejects the session without applying anything. Reports `reason` to the primary and discards
    /// incoming frames until the connection closes.
    pub fn decline_session(
        &self,
        mut reader: FrameReader<transport::Receiver>,
        reason: &str,
    ) -> SessionEnd {
        self.report_failure_to_primary(reason);
        let ended = loop {
            let dropped = reader.fill_buffer().and_then(|_| {
                while reader.next_frame()?.is_some() {}
                Ok(())
            });
            if let Err(err) = dropped {
                break err.into();
            }
        };
        self.has_ended.store(true, SeqCst);
        self.end_flag.set();
        self.close();
        ended
    }

    /// Marks everything dirty, so that the next resync compares everything. Used when this copy
    /// differs from its assumed state to an unknown extent.
    fn mark_all_dirty(&self) {
        let Some(activity_log) = &self.activity_log else {
            return;
        };
        if let Err(err) = activity_log
            .begin_op()
            .mark_regions_dirty(Aspect::ALL.into_iter().map(RegionKey::for_all_objects))
        {
            tracing::error!(%err, "failed to write the activity log");
        }
    }

    /// Takes the next batch of objects that this node has created during the resync and has not yet
    /// reported to the primary.
    pub fn take_created_ranges(&self) -> Vec<CreatedRange> {
        let pending_objects = self.pending_objects.lock().clone();
        let mut pending_objects = pending_objects.lock();
        pending_objects.take_unreported()
    }

    /// Applies operations until the session ends. Returns the reason, and the resync state if the
    /// resync had not finished.
    fn apply_until_session_ends(
        &self,
        mut reader: FrameReader<transport::Receiver>,
        target: ResyncTarget,
        flushes: &Sender<Flush>,
    ) -> (SessionEnd, Option<ResyncTarget>) {
        let mut applier = Applier {
            session: self,
            target: Some(target),
            flushes,
            open: None,
            first: true,
            pending_flushes: Vec::new(),
            no_waiter_ops: 0,
            inline_flush: InlineFlushPolicy::default(),
        };
        let ended = loop {
            if let Err(ended) = applier.receive_and_apply_batch(&mut reader) {
                break ended;
            }
        };
        (ended, applier.target)
    }

    /// Frees space if the session ended on a full disk. Otherwise the next resync would fail at the
    /// same point.
    fn free_space_if_disk_full(&self, ended: &SessionEnd, target: Option<ResyncTarget>) {
        if !matches!(
            ended,
            SessionEnd::Apply(ApplyError::System {
                err: Errno::NOSPC | Errno::DQUOT,
                ..
            })
        ) {
            return;
        }
        let freed = match target {
            Some(mut target) => target.reclaim_space(&self.objects),
            None => with_context(
                "pre-resync snapshot",
                self.objects
                    .snapshot_writer()
                    .map_or(Ok(()), |keep| keep.abandon_to_free_space()),
            ),
        };
        if let Err(err) = freed {
            tracing::error!(
                %err,
                "failed to free space by discarding the pre-resync snapshot or the temporary \
                 files of the resync"
            );
        }
    }

    fn run_flush_worker(&self, jobs: &Receiver<Flush>) {
        for job in jobs {
            if let FlushScope::StartWriteback(object, end_flag) = &job.scope {
                // Any error is reported by the flush at the end of the resync.
                let _ = sys::start_writeback(&**object, *end_flag);
            } else if !self.flush_and_acknowledge(&job) {
                return;
            }
        }
    }

    /// Performs a flush and acknowledges it. Returns false if the session has ended.
    fn flush_and_acknowledge(&self, job: &Flush) -> bool {
        let began = Instant::now();
        crate::faults::delay_flush();
        if let Err(reason) = self.perform_flush(job) {
            tracing::error!(%reason, "failed to flush the local disk");
            self.report_failure_to_primary(&format!(
                "the secondary failed to flush its disk: {reason}"
            ));
            self.close();
            return false;
        }
        self.flush_us
            .store(began.elapsed().as_micros() as u64, SeqCst);
        self.send_frame(kind::ACK, &job.seq.to_le_bytes()).is_ok()
    }

    fn perform_flush(&self, job: &Flush) -> Result<(), String> {
        let report_failure = |err: Errno| {
            self.observer.record_flush_failure();
            err.to_string()
        };
        match &job.scope {
            FlushScope::Objects(FlushSet::Nothing) | FlushScope::StartWriteback(..) => Ok(()),
            FlushScope::Objects(FlushSet::Objects(objects)) => objects
                .iter()
                .filter(|object| object.is_flushable())
                .try_for_each(|object| flush_object(object, job.data_only))
                .map_err(report_failure),
            FlushScope::All(high_water, _)
            | FlushScope::InSync(high_water)
            | FlushScope::CleanShutdown(high_water) => {
                self.objects.write_pending_mtimes(0);
                sys::syncfs(self.objects.root()).map_err(report_failure)?;
                inject_at("flushed-all");
                self.objects
                    .table
                    .commit(*high_water)
                    .map_err(|commit_err| commit_err.to_string())?;
                inject_at("committed");
                match job.scope {
                    FlushScope::InSync(_) if self.has_failed() => {
                        Err("the replication connection has already failed".into())
                    }
                    FlushScope::InSync(high_water) => {
                        if let Some(purging) = self.purging.lock().take() {
                            purging.wait_for_removals().map_err(|err| err.to_string())?;
                            sys::syncfs(self.objects.root()).map_err(report_failure)?;
                        }
                        inject_at("done-before-record");
                        self.observer.record_in_sync(high_water)?;
                        inject_at("done-recorded");
                        self.synced.store(true, SeqCst);
                        Ok(())
                    }
                    FlushScope::CleanShutdown(high_water) => {
                        self.observer.record_clean_shutdown(high_water)
                    }
                    FlushScope::All(high_water, number) if number > 0 => {
                        self.observer.record_checkpoint(high_water, number)
                    }
                    _ => Ok(()),
                }
            }
        }
    }
}

/// Validates and applies the operations of a session in sequence order.
struct Applier<'a> {
    session: &'a Session,
    target: Option<ResyncTarget>,
    flushes: &'a Sender<Flush>,
    /// The operation of which more frames are expected.
    open: Option<Seq>,
    /// True until the first operation, which may have any sequence number.
    first: bool,
    /// The flushes requested by the current batch.
    pending_flushes: Vec<Flush>,
    /// The number of operations in the current batch for which no request waits.
    no_waiter_ops: Seq,
    inline_flush: InlineFlushPolicy,
}

/// Decides whether the session thread performs a flush itself. That has the lowest latency if no
/// other operation is waiting and the disk is fast. Otherwise one flush would delay all operations.
#[derive(Default)]
struct InlineFlushPolicy {
    /// The number of upcoming flushes that go to the pool, because operations queued up behind the
    /// last inline flush.
    backoff: u32,
}

impl InlineFlushPolicy {
    fn should_flush_inline(&mut self, session: &Session) -> bool {
        if self.backoff > 0 {
            self.backoff -= 1;
            return false;
        }
        session.flush_us.load(SeqCst) <= INLINE_FLUSH_US
            && !session.link.wait_readable(Duration::ZERO).unwrap_or(true)
    }

    fn back_off_if_contended(&mut self, session: &Session) {
        if session.link.wait_readable(Duration::ZERO).unwrap_or(true) {
            self.backoff = INLINE_FLUSH_PAUSE;
        }
    }
}

impl Applier<'_> {
    /// Receives once, applies all complete frames, and sends at most one cumulative
    /// acknowledgement.
    fn receive_and_apply_batch(
        &mut self,
        reader: &mut FrameReader<transport::Receiver>,
    ) -> Result<(), SessionEnd> {
        reader.fill_buffer()?;
        self.session.record_receive_time();
        let before = self.session.applied.load(SeqCst);
        self.no_waiter_ops = 0;
        let mut got_ping = false;
        while let Some(frame) = reader.next_frame()? {
            got_ping |= frame.header.kind == kind::PING;
            self.process_frame(&frame)?;
        }
        let applied = self.session.applied.load(SeqCst) - before;
        // If the primary waits only for the flushes in this batch, their acknowledgements cover the
        // whole batch, and omitting a separate one saves the primary a wakeup. A keepalive on an
        // idle connection is acknowledged here, because this thread is awake anyway.
        let acked_by_flush = if self.pending_flushes.is_empty() {
            0
        } else {
            self.pending_flushes.len() as Seq + self.no_waiter_ops
        };
        if applied > acked_by_flush || got_ping && applied == 0 {
            self.session.acknowledge_applied_ops()?;
        }
        self.dispatch_flushes()
    }

    fn dispatch_flushes(&mut self) -> Result<(), SessionEnd> {
        let is_single_flush = self.pending_flushes.len() == 1
            && matches!(self.pending_flushes[0].scope, FlushScope::Objects(_));
        if is_single_flush && self.inline_flush.should_flush_inline(self.session) {
            let is_alive = self
                .pending_flushes
                .pop()
                .is_none_or(|flush| self.session.flush_and_acknowledge(&flush));
            self.inline_flush.back_off_if_contended(self.session);
            return if is_alive {
                Ok(())
            } else {
                Err(SessionEnd::ProtocolError("a flush failed".into()))
            };
        }
        for flush in self.pending_flushes.drain(..) {
            // The queue is bounded. If the disk falls far behind, receiving blocks, which throttles
            // the primary.
            if self.flushes.send(flush).is_err() {
                return Err(SessionEnd::ProtocolError(
                    "the flush threads have exited".into(),
                ));
            }
        }
        Ok(())
    }

    /// Waits until another engine of the module has applied `seq`. Pending flushes are dispatched
    /// first, so they are not delayed.
    fn wait_for_dependency(&mut self, engine: &[u8], seq: Seq) -> Result<(), SessionEnd> {
        let (session, began) = (self.session, Instant::now());
        if !session.write_order.wait_until_applied(engine, seq, || true) {
            self.dispatch_flushes()?;
        }
        let should_abort =
            || session.is_closed.load(SeqCst) || began.elapsed() > FLUSH_STALL_TIMEOUT;
        session
            .write_order
            .wait_until_applied(engine, seq, should_abort)
            .then_some(())
            .ok_or(SessionEnd::MissingDependency)
    }

    fn process_frame(&mut self, frame: &Frame<'_>) -> Result<(), SessionEnd> {
        let header = frame.header;
        if header.kind == kind::PING {
            return Ok(());
        }
        if header.kind == kind::AFTER {
            return self.wait_for_dependency(frame.body, header.offset.get());
        }
        let seq = header.seq.get();
        let _span = tracing::debug_span!("operation", seq, kind = header.kind).entered();
        let applied = self.session.applied.load(SeqCst);
        validate_sequence_number((seq, header.after.get()), applied, self.open, self.first)
            .map_err(SessionEnd::ProtocolError)?;
        self.first = false;
        let (object, offset) = validate_object_and_offset(
            header.kind,
            header.object.get(),
            header.offset.get(),
            frame.payload.len(),
        )
        .map_err(SessionEnd::ProtocolError)?;
        let op = Incoming {
            kind: header.kind,
            flags: header.flags,
            object,
            offset,
            mtime: Timestamp {
                sec: header.mtime_sec.get(),
                nsec: header.mtime_nsec.get(),
            },
            aux: header.aux.get(),
            body: frame.body,
            payload: frame.payload,
        };
        let scope = self.apply_frame(&op).inspect_err(|ended| {
            // A failing resync is retried repeatedly, and the reason for the end of its session is
            // logged once elsewhere.
            if self.session.has_been_in_sync() {
                tracing::error!(
                    kind = op.kind,
                    object = %op.object,
                    seq,
                    %ended,
                    "failed to apply an operation"
                );
            } else {
                tracing::debug!(
                    kind = op.kind,
                    object = %op.object,
                    seq,
                    %ended,
                    "failed to apply a resync operation"
                );
            }
        })?;
        if header.flags & op::MORE != 0 && header.kind == kind::WRITE {
            self.open = Some(seq);
            return Ok(());
        }
        self.open = None;
        if self.target.is_some() {
            inject_at("resync-applied");
        }
        self.session.applied.store(seq, SeqCst);
        self.session.write_order.publish_seq(seq);
        self.no_waiter_ops += Seq::from(header.flags & op::NO_WAITER != 0);
        if let Some(scope) = scope {
            let flush = Flush {
                seq,
                data_only: op.flags & op::VARIANT != 0 || op.kind == kind::WRITE,
                scope,
            };
            self.pending_flushes.push(flush);
        }
        Ok(())
    }

    /// Applies one frame. Returns the flush that is needed to complete the operation, if any.
    fn apply_frame(&mut self, op: &Incoming<'_>) -> Result<Option<FlushScope>, SessionEnd> {
        let objects = &self.session.objects;
        let stable = op.flags & op::STABLE != 0;
        let resync_finished =
            || SessionEnd::ProtocolError("resync operation after the end of the resync".into());
        if let (kind::SYNC_ALL | kind::LEAVE, Some(target)) = (op.kind, &self.target) {
            target.check_deferred_error()?;
        }
        let touched = match op.kind {
            kind::SYNC_NAMES
            | kind::PARK
            | kind::PLACE
            | kind::SYNC_PURGE
            | kind::SYNC_META
            | kind::SYNC_GONE => {
                self.target
                    .as_mut()
                    .ok_or_else(resync_finished)?
                    .apply_resync_op(objects, op)?;
                FlushSet::Nothing
            }
            kind::SYNC_DONE => {
                let purging = self
                    .target
                    .take()
                    .ok_or_else(resync_finished)?
                    .complete_resync(objects)?;
                *self.session.purging.lock() = Some(purging);
                return Ok(Some(FlushScope::InSync(ObjectId(op.offset))));
            }
            kind::SYNC_ALL => return Ok(Some(FlushScope::All(ObjectId(op.offset), op.aux))),
            kind::LEAVE => return Ok(Some(FlushScope::CleanShutdown(ObjectId(op.offset)))),
            _ => match &mut self.target {
                Some(target) => target.apply_live_op(objects, op)?,
                None => apply_incoming_op(objects, op)?,
            },
        };
        let end = op.offset + op.payload.len() as u64;
        // A write that belongs to a resync is recognised by having no modification time.
        let streamed = op.kind == kind::WRITE
            && op.mtime == Timestamp::default()
            && op.offset / RESYNC_WRITEBACK_BYTES < end / RESYNC_WRITEBACK_BYTES;
        if streamed
            && self.flushes.is_empty()
            && let Ok(object) = objects.get_or_open(op.object)
        {
            let _ = self.flushes.try_send(Flush {
                seq: 0,
                data_only: true,
                scope: FlushScope::StartWriteback(object, end),
            });
        }
        Ok(stable.then_some(FlushScope::Objects(touched)))
    }
}

/// Validates the object ID and offset of a frame, so that later arithmetic on them cannot overflow.
fn validate_object_and_offset(
    kind: u8,
    object: u64,
    offset: u64,
    length: usize,
) -> Result<(ObjectId, u64), String> {
    let object = ObjectId::try_from(object)?;
    if matches!(kind, kind::SYNC_DONE | kind::SYNC_ALL | kind::LEAVE) {
        // For these kinds, the offset field holds the ID high-water mark.
        return Ok((object, ObjectId::try_from(offset)?.0));
    }
    match offset.checked_add(length as u64) {
        Some(end) if end <= i64::MAX as u64 => Ok((object, offset)),
        _ => Err(format!(
            "{length} bytes at offset {offset} exceed the maximum file size"
        )),
    }
}

/// Checks that a frame of operation `seq`, sent when everything up to `after` had been
/// acknowledged, is valid now. `open` is the operation of which more frames are expected. `first`
/// is true for the session's first frame, which may have any sequence number.
fn validate_sequence_number(
    (seq, after): (Seq, Seq),
    applied: Seq,
    open: Option<Seq>,
    first: bool,
) -> Result<(), String> {
    let next = applied
        .checked_add(1)
        .ok_or("sequence numbers are exhausted")?;
    let expected = open.unwrap_or(next);
    if seq != expected && !(first && seq > 0) {
        return Err(format!("received operation {seq}, expected {expected}"));
    }
    // Check only an operation's first frame, because `applied` is not set until the last frame of
    // the session's first operation.
    if !first && open.is_none() && after > applied {
        return Err(format!(
            "operation {seq} depends on {after}, which was never acknowledged"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{validate_object_and_offset, validate_sequence_number};
    use crate::id::ObjectId;
    use crate::op::kind;

    /// Regression test: a high-water mark near `u64::MAX` made all later objects share one ID.
    #[test]
    fn out_of_range_ids_and_offsets_are_rejected() {
        assert_eq!(
            validate_object_and_offset(kind::WRITE, 17, 4096, 10),
            Ok((ObjectId(17), 4096))
        );
        assert!(
            validate_object_and_offset(kind::WRITE, 17, i64::MAX as u64, 1).is_err()
                && validate_object_and_offset(kind::WRITE, 17, u64::MAX, 1).is_err()
        );
        assert!(validate_object_and_offset(kind::CREATE, u64::MAX - 1, 0, 0).is_err());
        for kind in [kind::SYNC_DONE, kind::SYNC_ALL, kind::LEAVE] {
            assert!(
                validate_object_and_offset(kind, 1, 1000, 0).is_ok()
                    && validate_object_and_offset(kind, 1, u64::MAX - 1, 0).is_err()
            );
        }
        assert!(validate_sequence_number((1, 0), u64::MAX, None, false).is_err());
    }

    /// Regression test: a session that began with a large write failed at its second frame.
    #[test]
    fn first_operation_may_span_several_frames() {
        assert_eq!(validate_sequence_number((394, 393), 0, None, true), Ok(()));
        assert_eq!(
            validate_sequence_number((394, 393), 0, Some(394), false),
            Ok(())
        );
        assert_eq!(
            validate_sequence_number((395, 393), 394, None, false),
            Ok(())
        );
        for wrong in [
            ((396, 393), 394, None),
            ((395, 395), 394, None),
            ((395, 393), 393, Some(394)),
        ] {
            assert!(
                validate_sequence_number(wrong.0, wrong.1, wrong.2, false).is_err(),
                "{wrong:?}"
            );
        }
        assert!(validate_sequence_number((0, 0), 0, None, true).is_err());
    }
}
