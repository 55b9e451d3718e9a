//! The secondary's side of a session.
//!
//! One thread applies the operations of all directories in the order of arrival. Each directory has
//! a pool that performs its flushes, so that only the operations that requested one wait for
//! that disk. One acknowledgement covers all frames of one receive.
//!
//! This node always holds a prefix of the primary's operations. Each operation carries in `after`
//! the last acknowledgement that the primary had seen, and this node acknowledges only operations
//! that it has applied, so `after` is never ahead of this node. That is also checked at run time.
//!
//! The direct writes of volumes are the exception: several may be in flight beyond that prefix, if
//! the application has issued them concurrently (`write_order.rs`).

mod direct;

use super::flush_monitor::{FlushCounters, FlushMonitor};
use super::prefetch::{prefetch_batch, save_batch};
use super::write_order::{Successor, WriteOrder};
use crate::activity_log::{ActivityLog, Aspect, LogPosition, PeerPosition, RegionKey};
use crate::apply::Exclude;
use crate::apply::remote::{ApplyError, FlushSet, Incoming, apply_incoming_op, with_context};
use crate::event_flag::EventFlag;
use crate::faults::inject_fault_at;
use crate::id::{InvalidObjectId, ObjectId, Seq, Timestamp};
use crate::io::Pool;
use crate::latency::Stopwatch;
use crate::limits::{
    FLUSH_STALL_TIMEOUT, FUSE_MAX_WRITE, INLINE_FLUSH_PAUSE, INLINE_FLUSH_US, IO_THREADS,
    POOL_JOBS, PREPARATION_TIME, PREPARED_FRAMES, RECEIVE_BUFFER, RESYNC_BATCH,
    RESYNC_WRITEBACK_BYTES, SLOW_BATCH, VIEW_CHECK_INTERVAL, VIEW_RELEASE_TIMEOUT,
};
use crate::objects::{FlushKind, FlushTarget, Objects, OpenObject};
use crate::op::{self, CreatedRange, kind};
use crate::os::probe_file::write_probe_file;
use crate::os::sys;
use crate::parallel::map_in_parallel;
use crate::resync::secondary::{PendingObjects, Purger, ResyncTarget, is_tree_mismatch};
use fsrepl_net::transport::{self, Link, TransportStatus};
use fsrepl_net::wire::{Frame, FrameReader, Header, Sealer, WireError};
use fsrepl_types::report::{EngineReason, Failure, FailureKind};
use parking_lot::{Condvar, Mutex, MutexGuard};
use rustix::fd::OwnedFd;
use rustix::io::Errno;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

/// Callbacks through which a session updates its node's durable state. They are called from the
/// session's threads. `high_water` has one element for each directory.
pub trait SessionObserver: Send + Sync {
    /// Records that both replicas are equal and flushed to this disk, with all objects up to
    /// `high_water`. Called before the end of the resync is acknowledged.
    fn record_in_sync(&self, high_water: &[ObjectId]) -> Result<(), RecordError>;
    /// Records checkpoint `number`: this disk has all earlier operations, with all objects up to
    /// `high_water`.
    fn record_checkpoint(&self, high_water: &[ObjectId], number: u32) -> Result<(), RecordError>;
    /// Records checkpoint `number`, for which no data has been flushed.
    fn record_light_checkpoint(&self, number: u32) -> Result<(), RecordError>;
    /// Records that the primary shut down cleanly at checkpoint `number`. This disk has everything,
    /// with all objects up to `high_water`.
    fn record_clean_shutdown(
        &self,
        high_water: &[ObjectId],
        number: u32,
    ) -> Result<(), RecordError>;
    /// A flush has failed, so acknowledged writes may be missing from this disk.
    fn record_flush_failure(&self);
}

/// The reason why the secondary failed to update its durable state.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    #[error("the directory is not a replica yet")]
    NotAReplica,
    #[error("the replication connection was closed")]
    SessionClosed,
    #[error("failed to write the activity log: {0}")]
    ActivityLog(#[source] io::Error),
    #[error("the pre-resync snapshot could not save a change; the resync is retried")]
    SnapshotFailed,
    /// The replica's metadata could not be written.
    #[error(transparent)]
    Store(#[from] Failure),
}

impl RecordError {
    /// Converts the error into a failure of `operation`. `default_hint` is used only if the cause
    /// has no hint of its own.
    pub fn into_failure(self, operation: &str, default_hint: &str) -> Failure {
        match self {
            RecordError::Store(cause) => cause.wrap(operation, default_hint),
            other => Failure::new(
                FailureKind::Failed,
                operation,
                other.to_string(),
                default_hint,
            ),
        }
    }
}

/// The reason why a session ended.
#[derive(Debug, thiserror::Error)]
pub enum SessionEnd {
    /// The connection closed or failed.
    #[error("the connection to the primary ended: {0}")]
    Wire(#[from] WireError),
    /// An operation could not be applied.
    #[error("{0}")]
    Apply(#[from] ApplyError),
    /// The primary violated the protocol.
    #[error("invalid message from the primary: {0}")]
    ProtocolError(#[from] ProtocolError),
    /// A flush on this node failed, so this replica is outdated. A flush that succeeded but could
    /// not be acknowledged is a [`SessionEnd::Wire`] error.
    #[error("this node failed to complete a flush; see its log for the cause")]
    FlushFailed,
}

impl SessionEnd {
    /// Returns true if an operation failed for lack of space. That includes the limit on hard
    /// links, because outdated files and the snapshot also count against it.
    pub fn is_out_of_space(&self) -> bool {
        matches!(
            self,
            SessionEnd::Apply(ApplyError::System {
                err: Errno::NOSPC | Errno::DQUOT | Errno::MLINK,
                ..
            })
        )
    }
}

/// The way in which a frame from the primary violates the protocol.
#[derive(Debug, thiserror::Error)]
pub enum ProtocolError {
    #[error(transparent)]
    Body(op::DecodeError),
    #[error("the directory index {index} is out of range")]
    DirectoryIndex { index: usize },
    #[error(transparent)]
    ObjectId(#[from] InvalidObjectId),
    #[error("{length} bytes at offset {offset} exceed the maximum file size")]
    FileTooLarge { offset: u64, length: usize },
    #[error("a direct write exceeds {FUSE_MAX_WRITE} bytes")]
    WriteTooLarge,
    #[error("sequence numbers are exhausted")]
    SequenceExhausted,
    #[error("received operation {seq}, expected {expected}")]
    OutOfSequence { seq: Seq, expected: Seq },
    #[error("operation {seq} depends on operation {after}, which was never acknowledged")]
    UnacknowledgedDependency { seq: Seq, after: Seq },
    #[error("a resync operation came after the resync ended")]
    ResyncAlreadyEnded,
    #[error("the resync was declared complete before all directories had finished")]
    ResyncIncomplete,
    #[error("a flush request lists the wrong number of directories")]
    DirectoryCount,
}

/// The reason why a flush request was not completed.
#[derive(Debug, thiserror::Error)]
enum FlushError {
    /// The only directory could not be flushed.
    #[error(transparent)]
    Disk(Errno),
    /// One of several directories could not be flushed.
    #[error("{err} (directory {directory})")]
    DirectoryDisk {
        directory: String,
        #[source]
        err: Errno,
    },
    /// The object table could not be committed.
    #[error(transparent)]
    Commit(io::Error),
    /// The objects that the primary no longer has could not be removed.
    #[error(transparent)]
    Purge(Errno),
    #[error("the replication connection has already failed")]
    SessionFailed,
    #[error(transparent)]
    Record(#[from] RecordError),
}

struct FrameWriter {
    sealer: Sealer,
    out: Vec<u8>,
}

/// A flush request.
struct Flush {
    seq: Seq,
    /// The index of the directory to flush. It does not apply to a flush of all directories.
    directory: usize,
    scope: FlushScope,
    stopwatch: Stopwatch,
}

enum FlushScope {
    Objects(FlushSet, FlushTarget),
    /// Flushes all directories. The list holds the ID high-water mark of each.
    All(Barrier, Vec<ObjectId>),
    /// Records only the checkpoint with this number.
    LightCheckpoint(u32),
}

/// The purpose of a flush of all directories.
#[derive(Clone, Copy)]
enum Barrier {
    /// A checkpoint with this number. The number is 0 for a flush requested by `understudy sync`.
    Checkpoint(u32),
    InSync,
    /// A clean shutdown, which is the checkpoint with this number.
    CleanShutdown(u32),
}

/// The threads that perform the flushes of a session.
struct FlushPools {
    /// One pool for each directory, so that a slow disk does not delay the flushes of another.
    directories: Vec<Pool>,
    /// One thread for the flushes of all directories, which must complete in order.
    all: Pool,
}

impl FlushPools {
    fn new(directories: usize) -> io::Result<FlushPools> {
        Ok(FlushPools {
            directories: (0..directories)
                .map(|_| Pool::new("flush", IO_THREADS))
                .collect::<io::Result<_>>()?,
            all: Pool::new("checkpoint", 1)?,
        })
    }

    fn wait_until_idle(&self) {
        let pools = self.directories.iter().chain([&self.all]);
        pools.for_each(Pool::wait_until_idle);
    }
}

/// A directory into which a session applies operations.
pub struct SessionDirectory {
    /// The name in the module's configuration, for messages.
    pub name: String,
    pub objects: Arc<Objects>,
    /// The directory's `.understudy` directory.
    pub meta_dir: OwnedFd,
    /// The primary's exclude patterns.
    pub exclude: Exclude,
    /// Records the regions in which this node may have diverged from the primary.
    pub activity_log: Option<Arc<ActivityLog>>,
    /// The record of the primary's log position.
    pub peer_position: PeerPosition,
}

impl SessionDirectory {
    /// Flushes `objects`, and the log position that covers their changes. Another thread has
    /// usually flushed the position in the meantime.
    fn flush_objects(&self, objects: &[Arc<OpenObject>], target: &FlushTarget) -> sys::Sys<()> {
        let position = self.peer_position.position();
        for object in objects.iter().filter(|object| object.is_flushable()) {
            object.flush(target, object.flush_errors.take_ticket_for_earlier_writes())?;
        }
        self.peer_position.flush_through(position)
    }

    fn begin_resync(&self) -> Result<ResyncTarget, ApplyError> {
        let target = self.objects.reset_staging_dir().and_then(|()| {
            let (exclude, activity_log) = (self.exclude.clone(), self.activity_log.clone());
            ResyncTarget::new(&self.objects, &self.meta_dir, exclude, activity_log)
        });
        with_context("resync preparation", target)
    }

    /// Marks everything dirty, so that the next resync compares everything. Used when this copy
    /// differs from its assumed state to an unknown extent.
    fn mark_all_dirty(&self) {
        let Some(activity_log) = &self.activity_log else {
            return;
        };
        let everything = Aspect::ALL.into_iter().map(RegionKey::for_all_objects);
        if let Err(err) = activity_log.begin_op().mark_regions_dirty(everything) {
            tracing::error!(%err, "failed to write the activity log");
        }
    }
}

/// One session with a primary.
pub struct Session {
    directories: Vec<SessionDirectory>,
    link: Arc<Link>,
    writer: Mutex<FrameWriter>,
    /// A leaf lock.
    order: Mutex<WriteOrder>,
    write_completed: Condvar,
    last_received: AtomicU64,
    last_sent: AtomicU64,
    /// True if the pair was in sync at some point in this session.
    synced: AtomicBool,
    has_ended: AtomicBool,
    /// Set when the session ends.
    end_flag: EventFlag,
    /// True from [`Session::request_checkpoint`] until the primary has responded.
    is_awaiting_checkpoint: AtomicBool,
    /// The reason why this node ended the session, if it did.
    cause: Mutex<Option<(String, EngineReason)>>,
    observer: Arc<dyn SessionObserver>,
    /// For each directory, the objects that the primary still has to send in this resync.
    pending_objects: Mutex<Vec<Arc<Mutex<PendingObjects>>>>,
    /// The background removals of objects that the primary does not have. The pair is in sync only
    /// when they have finished.
    purging: Mutex<Vec<Purger>>,
    start: Instant,
    /// The duration of the last flush, in microseconds.
    flush_us: AtomicU64,
    /// The flushes that the application has requested in each directory.
    flush_counters: Vec<Arc<FlushCounters>>,
    /// True while a probe is queued or running. Further probes are ignored, so that a hung disk
    /// blocks only one flush thread with them.
    is_probing: AtomicBool,
    /// True once a flush has failed. The kernel reports lost data only once, so a later flush would
    /// succeed without it.
    has_flush_failed: AtomicBool,
    /// Locked while frames are applied. It is false if the last operation is incomplete.
    is_between_operations: Mutex<bool>,
}

impl Session {
    /// Creates a session on a connection that has completed its handshake.
    pub fn new(
        directories: Vec<SessionDirectory>,
        link: Arc<Link>,
        sealer: Sealer,
        observer: Arc<dyn SessionObserver>,
    ) -> Arc<Session> {
        Arc::new(Session {
            flush_counters: directories.iter().map(|_| Arc::default()).collect(),
            directories,
            link,
            writer: Mutex::new(FrameWriter {
                sealer,
                out: Vec::with_capacity(4096),
            }),
            order: Mutex::default(),
            write_completed: Condvar::new(),
            last_received: AtomicU64::new(0),
            last_sent: AtomicU64::new(0),
            synced: AtomicBool::new(false),
            has_ended: AtomicBool::new(false),
            end_flag: EventFlag::default(),
            is_awaiting_checkpoint: AtomicBool::new(false),
            cause: Mutex::default(),
            observer,
            pending_objects: Mutex::default(),
            purging: Mutex::default(),
            start: Instant::now(),
            flush_us: AtomicU64::new(u64::MAX),
            is_probing: AtomicBool::new(false),
            has_flush_failed: AtomicBool::new(false),
            is_between_operations: Mutex::new(true),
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
            self.record_receive_time(Instant::now());
        }
        (
            Duration::from_micros(self.last_received.load(SeqCst)),
            Duration::from_micros(self.last_sent.load(SeqCst)),
        )
    }

    fn record_receive_time(&self, now: Instant) {
        self.last_received
            .store((now - self.start).as_micros() as u64, SeqCst);
    }

    /// Closes the connection because of a problem with the primary, and records the reason.
    pub fn close_with_reason(&self, reason: String, code: EngineReason) {
        self.set_end_cause(reason, code);
        self.close();
    }

    /// Creates a monitor for the flushes of each directory. This may block on the disks.
    pub(crate) fn create_flush_monitors(&self, peer_timeout: Duration) -> Vec<FlushMonitor> {
        self.directories
            .iter()
            .zip(&self.flush_counters)
            .map(|(directory, counters)| {
                FlushMonitor::new(counters.clone(), directory.objects.root(), peer_timeout)
            })
            .collect()
    }

    /// Closes the connection because a flush hangs, and reports `reason` to the primary if that is
    /// possible without blocking.
    ///
    /// The session does not count as failed: this replica has every acknowledged write, so it must
    /// remain eligible for promotion until the primary has recorded it as outdated.
    pub fn close_after_flush_stall(&self, reason: String) {
        self.set_end_cause(reason.clone(), EngineReason::PeerStalled);
        if let Some(writer) = self.writer.try_lock()
            && self.link.is_writable()
        {
            let body = op::encode(&op::Failed { reason });
            // If this fails, the primary still notices the closed connection.
            let _ = self.send_frame_locked(writer, Header::new(kind::FAILED), &body);
        }
        self.close();
    }

    /// Records why the session ends, unless a cause has been recorded already.
    pub fn set_end_cause(&self, reason: String, code: EngineReason) {
        self.cause.lock().get_or_insert((reason, code));
    }

    /// Returns the reason why this node ended the session, if it did.
    pub fn end_cause(&self) -> Option<(String, EngineReason)> {
        self.cause.lock().clone()
    }

    /// Returns true if this node has reported a failure to the primary, which then continues
    /// degraded.
    pub fn has_failed(&self) -> bool {
        self.end_cause()
            .is_some_and(|(_, code)| code == EngineReason::CannotReplicate)
    }

    /// Closes the connection.
    pub fn close(&self) {
        self.link.shutdown();
    }

    /// Returns true if the session has ended.
    pub fn has_ended(&self) -> bool {
        self.has_ended.load(SeqCst)
    }

    /// Returns true once the preparations for the resync are complete, and operations are applied.
    pub fn has_begun_applying(&self) -> bool {
        !self.pending_objects.lock().is_empty()
    }

    /// Waits up to `timeout` for the session to end. Returns true if it has ended.
    pub fn wait_for_end(&self, timeout: Duration) -> bool {
        self.end_flag.wait(timeout)
    }

    /// Returns the directories, in the order of the module's configuration.
    pub fn directories(&self) -> &[SessionDirectory] {
        &self.directories
    }

    /// Returns the sequence number up to which all operations have completed.
    pub fn last_applied_seq(&self) -> Seq {
        self.order.lock().last_applied()
    }

    /// Returns true if the pair was in sync at some point in this session.
    pub fn has_been_in_sync(&self) -> bool {
        self.synced.load(SeqCst)
    }

    /// Runs `action` between two operations, and applies no operation until it returns. Returns
    /// `None` if the session has ended, or no such point is reached before `deadline`.
    pub fn run_between_operations<T>(
        &self,
        deadline: Instant,
        action: impl FnOnce() -> T,
    ) -> Option<T> {
        while !self.has_ended() && Instant::now() < deadline {
            let guard = self.is_between_operations.try_lock_for(VIEW_CHECK_INTERVAL);
            if guard.as_deref() == Some(&true) {
                let is_busy = |order: &mut WriteOrder| order.must_wait(Successor::Barrier);
                let wait = self.write_completed.wait_while_until(
                    &mut self.order.lock(),
                    is_busy,
                    deadline,
                );
                return (!wait.timed_out()).then(action);
            }
            drop(guard);
            std::thread::sleep(Duration::from_millis(1));
        }
        None
    }

    /// Applies an operation while the pair is in sync. If the disk is full, the view of a backup is
    /// given up to make space, because replication is more important.
    fn apply_in_sync(&self, objects: &Objects, op: &Incoming<'_>) -> Result<FlushSet, ApplyError> {
        let lacks_space = |result: &Result<FlushSet, ApplyError>| {
            matches!(
                result,
                Err(ApplyError::System {
                    err: Errno::NOSPC | Errno::DQUOT,
                    ..
                })
            )
        };
        let mut result = apply_incoming_op(objects, op);
        let mut deadline = None;
        while lacks_space(&result) {
            // A view remains the snapshot of its directory until its space has been freed.
            let views: Vec<_> = self
                .directories
                .iter()
                .filter_map(|directory| directory.objects.snapshot_writer())
                .collect();
            let is_first_failure = deadline.is_none();
            let deadline = *deadline.get_or_insert_with(|| Instant::now() + VIEW_RELEASE_TIMEOUT);
            if views.is_empty() && is_first_failure || Instant::now() >= deadline {
                break;
            }
            for view in views {
                with_context("abandoning the view", view.abandon_to_free_space())?;
            }
            std::thread::sleep(Duration::from_millis(10));
            result = apply_incoming_op(objects, op);
        }
        result
    }

    /// Asks the primary for a checkpoint, and waits up to `timeout` for its end or that of the
    /// session. Operations are applied meanwhile.
    pub fn request_checkpoint(&self, timeout: Duration) -> Result<(), WireError> {
        let deadline = Instant::now() + timeout;
        self.is_awaiting_checkpoint.store(true, SeqCst);
        let header = Header::new(kind::ACK).with_kind_specific_fields(op::STOP_CHECKPOINT, 0);
        self.send_frame_locked(self.writer.lock(), header, &[])?;
        while self.is_awaiting_checkpoint.load(SeqCst) && Instant::now() < deadline {
            if self.wait_for_end(Duration::from_millis(5)) {
                break;
            }
        }
        Ok(())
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
        let report = match self.is_disk_writing() {
            true => op::WRITING,
            false => u32::from(nothing_received) * op::NOTHING_RECEIVED,
        };
        let header = Header::new(kind::ACK).with_kind_specific_fields(report, 0);
        // The receiving thread detects any connection failure.
        let _ = self.send_frame_locked(writer, header, &[]);
    }

    /// Returns true if a direct write is in flight, and does not count as stalled yet.
    fn is_disk_writing(&self) -> bool {
        let disk_wait = self.order.lock().measure_disk_wait(self.elapsed());
        disk_wait.is_some_and(|wait| wait < FLUSH_STALL_TIMEOUT)
    }

    /// Returns true if the primary's TCP stack has acknowledged all data sent.
    pub fn is_sent_data_tcp_acked(&self) -> bool {
        self.link.send_stats().is_some_and(|flow| !flow.has_unacked)
    }

    /// Returns the ordered connection.
    pub fn link(&self) -> &Link {
        &self.link
    }

    /// Acknowledges everything applied so far, and the flushes that `body` lists.
    fn acknowledge(&self, body: &[u8], stopwatch: Stopwatch) -> Result<(), WireError> {
        self.send_frame_locked(self.writer.lock(), build_ack_header(stopwatch), body)
    }

    fn send_frame_locked(
        &self,
        mut writer: MutexGuard<'_, FrameWriter>,
        header: Header,
        body: &[u8],
    ) -> Result<(), WireError> {
        self.seal_frame(&mut writer, header, body)?;
        self.send_sealed_frames(&mut writer)
    }

    fn seal_frame(
        &self,
        writer: &mut FrameWriter,
        header: Header,
        body: &[u8],
    ) -> Result<(), WireError> {
        let mut header = header.with_sequence(self.last_applied_seq(), 0);
        writer.sealer.seal(&mut header, body, &[], &mut writer.out)
    }

    fn send_sealed_frames(&self, writer: &mut FrameWriter) -> Result<(), WireError> {
        if writer.out.is_empty() {
            return Ok(());
        }
        self.last_sent
            .store(self.start.elapsed().as_micros() as u64, SeqCst);
        let sent = self.link.send_all(&writer.out);
        writer.out.clear();
        Ok(sent?)
    }

    /// Reports to the primary that this node cannot continue, with the reason.
    pub fn report_failure_to_primary(&self, reason: &str) {
        self.send_failure(Header::new(kind::FAILED), reason);
    }

    /// Reports to the primary that this node failed to apply an operation or to flush. The object
    /// is sent as an ID, because the reason is shown to users who may not see file names.
    fn report_store_failure(&self, reason: &str, directory: usize, object: Option<ObjectId>) {
        let header = Header::new(kind::FAILED)
            .with_kind_specific_fields(op::STORE_FAILED, 0)
            .with_directory(directory as u16)
            .with_object_id_and_offset(object.map_or(0, |id| id.0), 0);
        self.send_failure(header, reason);
    }

    fn send_failure(&self, header: Header, reason: &str) {
        self.cause
            .lock()
            .get_or_insert((reason.to_owned(), EngineReason::CannotReplicate));
        // If this fails too, the primary still notices the closed connection.
        let _ = self.send_frame_locked(
            self.writer.lock(),
            header,
            &op::encode(&op::Failed {
                reason: reason.to_owned(),
            }),
        );
    }

    /// Serves the session until it ends.
    pub fn serve(self: &Arc<Session>, mut reader: FrameReader<transport::Receiver>) -> SessionEnd {
        let flushes = match FlushPools::new(self.directories.len()) {
            Ok(flushes) => Arc::new(flushes),
            Err(err) => {
                let reason = format!("the secondary failed to start a thread: {err}");
                return self.decline_session(reader, &reason);
            }
        };
        let mut applier = Applier {
            session: self,
            targets: Vec::new(),
            flushes,
            directory: 0,
            open: None,
            first_offset: 0,
            first: true,
            peer_acked: 0,
            pending_flushes: Vec::new(),
            no_waiter_ops: 0,
            applied_ops: 0,
            partial_write: Vec::new(),
            stopwatch: Stopwatch::start(),
            is_behind: false,
            bytes_since_writeback: 0,
            inline_flush: InlineFlushPolicy::new(self),
        };
        let Err(ended) = applier.run(&mut reader);
        let Applier {
            targets,
            flushes,
            directory: index,
            peer_acked,
            ..
        } = applier;
        let directory = &self.directories[index];
        let failed_object = targets
            .get(index)
            .and_then(|target| target.as_ref()?.current_object());
        // Without free space, the next resync would fail at the same point. Free space in all
        // directories, because any of them may share the full file system.
        if ended.is_out_of_space() {
            for (directory, target) in self.directories.iter().zip(targets) {
                if let Some(mut target) = target
                    && let Err(err) = target.delete_outdated_files(&directory.objects)
                {
                    tracing::error!(%err, "failed to delete outdated files to free space");
                }
            }
        }
        let cause = directory
            .objects
            .snapshot_writer()
            .and_then(|writer| writer.failure())
            .unwrap_or_else(|| ended.to_string());
        if let SessionEnd::Apply(ApplyError::System { err, .. }) = ended {
            directory.objects.record_if_damage("a write", err);
        }
        let has_diverged = matches!(&ended, SessionEnd::Apply(error) if is_tree_mismatch(error));
        if has_diverged {
            directory.mark_all_dirty();
        }
        match &ended {
            SessionEnd::Wire(_) => {}
            SessionEnd::Apply(_) if self.directories.len() > 1 => {
                let reason = format!(
                    "the secondary cannot continue: {cause} (directory {})",
                    directory.name
                );
                self.report_store_failure(&reason, index, failed_object)
            }
            SessionEnd::Apply(_) => {
                let reason = format!("the secondary cannot continue: {cause}");
                self.report_store_failure(&reason, index, failed_object)
            }
            _ => self.report_failure_to_primary(&format!("the secondary cannot continue: {ended}")),
        }
        self.close();
        // A promotion or the next session may follow at once.
        for directory in &self.directories {
            directory.objects.locks.wait_for_direct_writes();
        }
        self.has_ended.store(true, SeqCst);
        self.end_flag.set();
        flushes.wait_until_idle();
        if has_diverged {
            // Mark everything dirty again, because a flush thread may just have cleared the
            // activity log.
            directory.mark_all_dirty();
        }
        for directory in &self.directories {
            directory.objects.write_pending_mtimes(0);
            let record = &directory.peer_position;
            if let Err(err) = record.write(record.position(), peer_acked) {
                tracing::warn!(%err, "failed to write .understudy/peer-position");
            }
        }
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

    /// Takes the next batch of objects that this node has created in `directory` during the resync
    /// and has not yet reported to the primary.
    pub fn take_created_objects_to_report_to_primary(&self, directory: usize) -> Vec<CreatedRange> {
        let pending_objects = self.pending_objects.lock().get(directory).cloned();
        pending_objects.map_or_else(Vec::new, |pending| {
            pending.lock().take_batch_to_report_to_primary()
        })
    }

    /// Performs a flush in a pool. A failure closes the connection,
    /// which the session's thread notices.
    fn run_queued_flush(&self, job: &Flush) {
        match job.scope {
            // Nothing waits for these flushes any more, and they would delay a takeover.
            FlushScope::Objects(..) | FlushScope::LightCheckpoint(_) if self.has_ended() => {}
            FlushScope::Objects(..) | FlushScope::LightCheckpoint(_) => {
                drop(self.flush_and_acknowledge(job))
            }
            FlushScope::All(..) => {
                if !self.has_flush_failed.load(SeqCst) && self.flush_and_acknowledge(job).is_err() {
                    self.has_flush_failed.store(true, SeqCst);
                }
            }
        }
    }

    /// Flushes the record of the primary's log position. No request waits for it.
    fn flush_position(&self, directory: usize) {
        let record = &self.directories[directory].peer_position;
        if let Err(err) = record.run_scheduled_flush() {
            self.close_after_flush_failure(directory, &self.record_flush_failure(directory, err));
        }
    }

    /// Performs a probe, and acknowledges it if it succeeds. A failure does not end the session,
    /// because no replicated data is affected. The disk probe decides whether the disk has failed.
    fn perform_probe(&self) {
        crate::faults::delay_flush(&self.directories[0].name);
        let is_flushed = self
            .directories
            .iter()
            .all(|directory| write_probe_file(&directory.meta_dir).is_ok());
        self.is_probing.store(false, SeqCst);
        if is_flushed {
            let header = Header::new(kind::ACK).with_kind_specific_fields(op::PROBE_FLUSHED, 0);
            // The receiving thread detects any connection failure.
            let _ = self.send_frame_locked(self.writer.lock(), header, &[]);
        }
    }

    /// Performs a flush and acknowledges it. Closes the connection if either step fails.
    fn flush_and_acknowledge(&self, job: &Flush) -> Result<(), SessionEnd> {
        let began = Instant::now();
        if !matches!(job.scope, FlushScope::LightCheckpoint(_)) {
            crate::faults::delay_flush(&self.directories[job.directory].name);
        }
        self.perform_flush(job).map_err(|err| {
            self.close_after_flush_failure(job.directory, &err);
            SessionEnd::FlushFailed
        })?;
        let mut stopwatch = job.stopwatch;
        stopwatch.update();
        self.flush_us
            .store((stopwatch.read_at - began).as_micros() as u64, SeqCst);
        let sent = self.acknowledge(&job.seq.to_le_bytes(), stopwatch);
        Ok(sent.inspect_err(|_| self.close())?)
    }

    /// Notifies the primary of a failed flush, and closes the connection.
    fn close_after_flush_failure(&self, directory: usize, err: &FlushError) {
        tracing::error!(reason = %err, "failed to flush the local disk");
        let reason = format!("the secondary failed to flush its disk: {err}");
        match err {
            // These are consequences of the end of the session, not failures of the disk.
            FlushError::SessionFailed | FlushError::Record(RecordError::SessionClosed) => {
                self.report_failure_to_primary(&reason)
            }
            _ => self.report_store_failure(&reason, directory, None),
        }
        self.close();
    }

    fn perform_flush(&self, job: &Flush) -> Result<(), FlushError> {
        let (barrier, high_water) = match &job.scope {
            FlushScope::Objects(FlushSet::Nothing, _) => return Ok(()),
            FlushScope::Objects(FlushSet::Objects(objects), target) => {
                self.flush_counters[job.directory]
                    .count_as_pending_during(|| {
                        inject_fault_at("flush-objects");
                        self.directories[job.directory].flush_objects(objects, target)
                    })
                    .map_err(|err| {
                        let failure = self.record_flush_failure(job.directory, err);
                        // This session has now failed, and the next one starts afresh.
                        for object in objects {
                            object.flush_errors.mark_reported();
                        }
                        failure
                    })?;
                if self.has_flush_failed.load(SeqCst) {
                    return Err(FlushError::SessionFailed);
                }
                return Ok(());
            }
            FlushScope::LightCheckpoint(number) => {
                return Ok(self.observer.record_light_checkpoint(*number)?);
            }
            FlushScope::All(barrier, high_water) => (*barrier, high_water),
        };
        self.flush_file_systems()?;
        inject_fault_at("flushed-all");
        for (directory, high_water) in self.directories.iter().zip(high_water) {
            directory
                .objects
                .table
                .commit(*high_water)
                .map_err(FlushError::Commit)?;
        }
        inject_fault_at("committed");
        match barrier {
            Barrier::InSync if self.has_failed() => Err(FlushError::SessionFailed),
            Barrier::InSync => {
                let purgers = std::mem::take(&mut *self.purging.lock());
                if purgers.iter().any(Purger::has_work) {
                    purgers
                        .into_iter()
                        .try_for_each(Purger::wait_for_removals)
                        .map_err(FlushError::Purge)?;
                    self.flush_file_systems()?;
                }
                inject_fault_at("done-before-record");
                self.observer.record_in_sync(high_water)?;
                inject_fault_at("done-recorded");
                self.synced.store(true, SeqCst);
                Ok(())
            }
            Barrier::CleanShutdown(number) => {
                Ok(self.observer.record_clean_shutdown(high_water, number)?)
            }
            Barrier::Checkpoint(0) => Ok(()),
            Barrier::Checkpoint(number) => {
                Ok(self.observer.record_checkpoint(high_water, number)?)
            }
        }
    }

    fn flush_file_systems(&self) -> Result<(), FlushError> {
        // The flush monitor does not count these flushes, because a device with a large write
        // cache may complete nothing else while it empties that cache.
        let results = map_in_parallel(&self.directories, |directory| {
            directory.objects.write_pending_mtimes(0);
            crate::faults::block_while_held("syncfs");
            crate::io::flush_file_system(directory.objects.root())
        });
        results
            .into_iter()
            .enumerate()
            .try_for_each(|(index, result)| {
                result.map_err(|err| self.record_flush_failure(index, err))
            })
    }

    /// Records a failed flush of `directory`, and returns the error to report.
    fn record_flush_failure(&self, directory: usize, err: Errno) -> FlushError {
        self.has_flush_failed.store(true, SeqCst);
        self.directories[directory]
            .objects
            .disk_errors
            .record_failed_flush(err);
        self.observer.record_flush_failure();
        match self.directories.as_slice() {
            [_] => FlushError::Disk(err),
            all => FlushError::DirectoryDisk {
                directory: all[directory].name.clone(),
                err,
            },
        }
    }
}

/// Validates and applies the operations of a session in sequence order.
struct Applier<'a> {
    session: &'a Arc<Session>,
    /// The state of each directory's resync, until it ends.
    targets: Vec<Option<ResyncTarget>>,
    flushes: Arc<FlushPools>,
    /// The directory of the latest frame.
    directory: usize,
    /// The partly received operation, if its remaining frames are still to come.
    open: Option<Seq>,
    /// The offset in the first frame of the latest operation.
    first_offset: u64,
    /// True until the first operation, which may have any sequence number.
    first: bool,
    /// The highest acknowledgement that the primary is known to have received.
    peer_acked: Seq,
    /// The flushes requested by the current batch.
    pending_flushes: Vec<Flush>,
    /// The number of operations in the current batch for which no request waits.
    no_waiter_ops: Seq,
    /// The number of operations in the current batch, except direct writes.
    applied_ops: Seq,
    /// The data of the frames of a direct write, until the last one has arrived.
    partial_write: Vec<u8>,
    /// Runs since the current batch arrived.
    stopwatch: Stopwatch,
    /// True if the next batch has had to wait for the current one.
    is_behind: bool,
    /// The bytes that the resync has written since it last started writeback.
    bytes_since_writeback: u64,
    inline_flush: InlineFlushPolicy,
}

/// Decides whether the session thread performs a flush itself. That has the lowest latency if no
/// other operation is waiting and the disk is fast. Otherwise one flush would delay all operations.
struct InlineFlushPolicy {
    /// False if the directories are on several file systems. One of them could become slow at any
    /// time and must not delay the others.
    is_enabled: bool,
    /// The number of upcoming flushes that go to the pool, because operations queued up behind the
    /// last inline flush.
    backoff: u32,
}

impl InlineFlushPolicy {
    fn new(session: &Session) -> InlineFlushPolicy {
        let device = |directory: &SessionDirectory| {
            rustix::fs::fstat(directory.objects.root())
                .ok()
                .map(|stat| stat.st_dev)
        };
        InlineFlushPolicy {
            is_enabled: session
                .directories
                .windows(2)
                .all(|pair| device(&pair[0]) == device(&pair[1])),
            backoff: 0,
        }
    }

    fn should_flush_inline(&mut self, session: &Session) -> bool {
        if self.backoff > 0 {
            self.backoff -= 1;
            return false;
        }
        self.is_enabled
            && session.flush_us.load(SeqCst) <= INLINE_FLUSH_US
            && !session.link.wait_readable(Duration::ZERO).unwrap_or(true)
    }

    fn pause_inline_flushes_if_ops_queued(&mut self, session: &Session) {
        if session.link.wait_readable(Duration::ZERO).unwrap_or(true) {
            self.backoff = INLINE_FLUSH_PAUSE;
        }
    }
}

impl Applier<'_> {
    /// Applies operations until the session ends, and returns the reason.
    fn run(
        &mut self,
        reader: &mut FrameReader<transport::Receiver>,
    ) -> Result<Infallible, SessionEnd> {
        for (index, directory) in self.session.directories.iter().enumerate() {
            self.directory = index;
            let target = directory.begin_resync()?;
            self.session
                .pending_objects
                .lock()
                .push(target.pending.clone());
            self.targets.push(Some(target));
        }
        // The operations that arrive during one flush of the snapshot share the next one.
        reader.set_buffer_size(RESYNC_BATCH);
        let directories = self.session.directories.iter();
        let roots = Vec::from_iter(directories.map(|directory| directory.objects.root()));
        crate::io::with_relaxed_throttling(&roots, || {
            while self.is_resyncing() {
                self.receive_and_apply_batch(reader)?;
            }
            Ok::<_, SessionEnd>(())
        })?;
        reader.set_buffer_size(RECEIVE_BUFFER);
        loop {
            self.receive_and_apply_batch(reader)?;
        }
    }

    fn is_resyncing(&self) -> bool {
        self.targets.iter().any(Option::is_some)
    }

    /// Receives once, applies all complete frames, and sends at most one cumulative
    /// acknowledgement.
    fn receive_and_apply_batch(
        &mut self,
        reader: &mut FrameReader<transport::Receiver>,
    ) -> Result<(), SessionEnd> {
        reader.fill_buffer()?;
        while self.is_resyncing()
            && self.session.link.has_unread_bytes()
            && reader.fill_buffer()? > 0
        {}
        let receipt = Stopwatch::start();
        self.session.record_receive_time(receipt.read_at);
        if !self.is_behind {
            self.stopwatch = receipt;
        }
        (self.applied_ops, self.no_waiter_ops) = (0, 0);
        let mut got_ping = false;
        let frames = reader.frames().collect::<Result<Vec<_>, _>>()?;
        let mut is_between_operations = self.session.is_between_operations.lock();
        *is_between_operations = false;
        let mut prepared = 0;
        for (index, frame) in frames.iter().enumerate() {
            if index == prepared {
                prepared += self.prepare_leading_frames(&frames[index..]);
            }
            got_ping |= frame.header.kind == kind::PING;
            self.process_frame(frame)?;
        }
        *is_between_operations = self.open.is_none();
        drop(is_between_operations);
        self.stopwatch.update();
        self.is_behind = self.stopwatch.read_at - receipt.read_at >= SLOW_BATCH
            && self.session.link.has_unread_bytes();
        for flush in &mut self.pending_flushes {
            flush.stopwatch = self.stopwatch;
        }
        let applied = self.applied_ops;
        // If the primary waits only for the flushes in this batch, their acknowledgements cover the
        // whole batch, and omitting a separate one saves the primary a wakeup. A keepalive on an
        // idle connection is acknowledged here, because this thread is awake anyway.
        let acked_by_flush = if self.pending_flushes.is_empty() {
            0
        } else {
            self.pending_flushes.len() as Seq + self.no_waiter_ops
        };
        // An acknowledgement would postpone the keepalive that reports a slow direct write.
        if applied > acked_by_flush || got_ping && applied == 0 && !self.session.is_disk_writing() {
            self.session.acknowledge(&[], self.stopwatch)?;
        }
        self.dispatch_flushes()
    }

    fn dispatch_flushes(&mut self) -> Result<(), SessionEnd> {
        let is_single_flush = self.pending_flushes.len() == 1
            && matches!(self.pending_flushes[0].scope, FlushScope::Objects(..));
        if is_single_flush && self.inline_flush.should_flush_inline(self.session) {
            let result = self
                .pending_flushes
                .pop()
                .map_or(Ok(()), |flush| self.session.flush_and_acknowledge(&flush));
            self.inline_flush
                .pause_inline_flushes_if_ops_queued(self.session);
            return result;
        }
        for flush in self.pending_flushes.drain(..) {
            // The queue is bounded. If the disk falls far behind, receiving blocks, which throttles
            // the primary.
            let pool = match flush.scope {
                FlushScope::All(..) => &self.flushes.all,
                // A light checkpoint must not wait behind the flush of a whole file system.
                FlushScope::Objects(..) | FlushScope::LightCheckpoint(_) => {
                    &self.flushes.directories[flush.directory]
                }
            };
            let session = self.session.clone();
            pool.wait_and_submit(POOL_JOBS, move || session.run_queued_flush(&flush));
        }
        Ok(())
    }

    /// Prepares the first frames, and returns their number. They share one flush of the undo log.
    fn prepare_leading_frames(&self, frames: &[Frame<'_>]) -> usize {
        if frames.len() == 1 {
            return 1;
        }
        let (began, mut count) = (Instant::now(), 0);
        for frames in frames.chunks(PREPARED_FRAMES) {
            self.prepare_frames(frames);
            count += frames.len();
            if !self.is_resyncing() || began.elapsed() >= PREPARATION_TIME {
                break;
            }
        }
        count
    }

    /// Reads and saves the old data that applying `frames` will need.
    fn prepare_frames(&self, frames: &[Frame<'_>]) {
        for (index, directory) in self.session.directories.iter().enumerate() {
            let ops: Vec<_> = frames
                .iter()
                .filter(|frame| usize::from(frame.header.directory.get()) == index)
                .filter_map(|frame| decode_frame(frame).ok())
                .collect();
            prefetch_batch(&directory.objects, &ops);
            let skips_ops = |target: &ResyncTarget| target.check_deferred_no_space_error().is_err();
            if !self.session.has_been_in_sync() && !self.targets[index].iter().any(skips_ops) {
                save_batch(&directory.objects, &ops);
            }
        }
    }

    /// Passes a probe to the flush threads, unless one is pending or their queue is full.
    fn queue_probe(&self) {
        let session = self.session.clone();
        let probe = move || session.perform_probe();
        if !self.session.is_probing.swap(true, SeqCst)
            && self.flushes.directories[0]
                .try_submit(POOL_JOBS, probe)
                .is_err()
        {
            self.session.is_probing.store(false, SeqCst);
        }
    }

    fn record_log_position(&self, position: LogPosition) -> Result<(), ApplyError> {
        let directory = self.directory;
        let record = &self.session.directories[directory].peer_position;
        let recorded = record.record(position, self.peer_acked, || {
            let session = self.session.clone();
            self.flushes.directories[directory].submit(move || session.flush_position(directory));
        });
        with_context("writing .understudy/peer-position", recorded)
    }

    fn process_frame(&mut self, frame: &Frame<'_>) -> Result<(), SessionEnd> {
        let header = frame.header;
        self.peer_acked = header.after.get().max(self.peer_acked);
        if header.kind == kind::PING {
            if header.aux.get() == op::STOP_CHECKPOINT {
                self.session.is_awaiting_checkpoint.store(false, SeqCst);
            }
            return Ok(());
        }
        if header.kind == kind::PROBE {
            self.queue_probe();
            return Ok(());
        }
        let directory = usize::from(header.directory.get());
        if directory >= self.targets.len() {
            return Err(ProtocolError::DirectoryIndex { index: directory }.into());
        }
        self.directory = directory;
        let seq = header.seq.get();
        let _span = tracing::debug_span!("operation", seq, kind = header.kind).entered();
        let started = self.session.order.lock().last_started();
        validate_sequence_number((seq, header.after.get()), started, self.open, self.first)?;
        self.first = false;
        let op = decode_frame(frame)?;
        if self.open.is_none() {
            self.first_offset = op.offset;
        }
        self.record_log_position(LogPosition(header.aux2.get()))?;
        let is_write = op.kind == kind::WRITE;
        let has_more = is_write && op.flags & op::MORE != 0;
        let is_continued = std::mem::replace(&mut self.open, has_more.then_some(seq)).is_some();
        if !(is_write && op.flags & op::DIRECT != 0 && (has_more || is_continued)) {
            return self.start_op(seq, &op);
        }
        // The disk should receive one request, with at most one flush.
        let mut data = std::mem::take(&mut self.partial_write);
        data.extend_from_slice(op.payload);
        if data.len() > FUSE_MAX_WRITE {
            return Err(ProtocolError::WriteTooLarge.into());
        }
        if !has_more {
            self.start_op(
                seq,
                &Incoming {
                    offset: self.first_offset,
                    payload: &data,
                    ..op
                },
            )?;
            data.clear();
        }
        self.partial_write = data;
        Ok(())
    }

    /// Applies one frame, or starts a direct write.
    fn start_op(&mut self, seq: Seq, op: &Incoming<'_>) -> Result<(), SessionEnd> {
        let is_direct = op.kind == kind::WRITE && op.flags & op::DIRECT != 0;
        if is_direct && self.try_start_direct_write(seq, op)? {
            return Ok(());
        }
        let directory = self.directory;
        let result = self.apply_frame(op);
        if let Err(SessionEnd::Apply(ApplyError::UnreadablePages(pages))) = &result
            && let Some(target) = &self.targets[directory]
        {
            let objects = &self.session.directories[directory].objects;
            target.discard_pages(objects, op.object, pages)?;
        }
        let scope = result.inspect_err(|ended| {
            // A failing resync is retried repeatedly, and the reason for the end of its session is
            // logged once elsewhere.
            if self.session.has_been_in_sync() {
                tracing::error!(
                    kind = op.kind,
                    object = %op.object,
                    sequence_number = seq,
                    reason = %ended,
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
        if self.open.is_some() {
            return Ok(());
        }
        if self.targets[directory].is_some() {
            inject_fault_at("resync-applied");
        }
        self.session.order.lock().record_applied(seq);
        self.applied_ops += 1;
        self.no_waiter_ops += Seq::from(op.flags & op::NO_WAITER != 0);
        if let Some(scope) = scope {
            let flush = Flush {
                seq,
                directory,
                scope,
                stopwatch: self.stopwatch,
            };
            self.pending_flushes.push(flush);
        }
        Ok(())
    }

    /// Applies one frame. Returns the flush that is needed to complete the operation, if any.
    fn apply_frame(&mut self, op: &Incoming<'_>) -> Result<Option<FlushScope>, SessionEnd> {
        // A light checkpoint depends on no earlier operation, so direct writes stay in flight.
        if op.kind == kind::SYNC_ALL && op.flags & op::VARIANT != 0 {
            return Ok(Some(FlushScope::LightCheckpoint(op.aux)));
        }
        let barrier = match op.kind {
            kind::SYNC_DONE => Some(Barrier::InSync),
            kind::SYNC_ALL => Some(Barrier::Checkpoint(op.aux)),
            kind::LEAVE => Some(Barrier::CleanShutdown(op.aux)),
            _ => None,
        };
        if let Some(barrier) = barrier {
            self.session.wait_for_predecessors(Successor::Barrier)?;
            return self.validate_flush_all_request(barrier, op.body).map(Some);
        }
        let directory = self.directory;
        self.session
            .wait_for_predecessors(Successor::Change { directory })?;
        let objects = &self.session.directories[directory].objects;
        // The initialisation of an image is no operation, and may still be in flight.
        objects.locks.wait_for_direct_writes();
        let target = &mut self.targets[self.directory];
        let stable = op.flags & op::STABLE != 0;
        let touched = match op.kind {
            kind::SYNC_NAMES
            | kind::PARK
            | kind::PLACE
            | kind::SYNC_PURGE
            | kind::SYNC_META
            | kind::SYNC_TRIM
            | kind::SYNC_GONE => {
                target
                    .as_mut()
                    .ok_or(ProtocolError::ResyncAlreadyEnded)?
                    .apply_resync_op(objects, op)?;
                FlushSet::Nothing
            }
            kind::SYNC_END => {
                let purging = target
                    .take()
                    .ok_or(ProtocolError::ResyncAlreadyEnded)?
                    .complete_resync(objects)?;
                self.session.purging.lock().push(purging);
                FlushSet::Nothing
            }
            _ => match target {
                Some(target) => target.apply_application_op(objects, op)?,
                None if self.session.has_been_in_sync() => {
                    self.session.apply_in_sync(objects, op)?
                }
                None => apply_incoming_op(objects, op)?,
            },
        };
        let end = op.offset + op.payload.len() as u64;
        // A write that belongs to a resync is recognised by having no modification time.
        if op.kind == kind::WRITE && op.mtime == Timestamp::default() {
            self.bytes_since_writeback += op.payload.len() as u64;
        }
        let streamed = self.bytes_since_writeback >= RESYNC_WRITEBACK_BYTES;
        self.bytes_since_writeback %= RESYNC_WRITEBACK_BYTES;
        let is_requested =
            op.kind == kind::WRITE && op.flags & (op::WRITEBACK | op::MORE) == op::WRITEBACK;
        if (streamed || is_requested)
            && let Ok(object) = objects.get_or_open(op.object)
        {
            let start_writeback = move || object.start_writeback();
            let _ = self.flushes.directories[self.directory].try_submit(POOL_JOBS, start_writeback);
        }
        // The range is mapped into memory, so a peer must not be able to choose a huge one.
        let range = self.first_offset.min(op.offset)..end;
        let is_small = range.end - range.start <= FUSE_MAX_WRITE as u64;
        let target = match (op.kind, op.flags & op::VARIANT != 0) {
            (kind::WRITE, true) if is_small => FlushTarget::Range(range),
            (kind::WRITE, _) => FlushTarget::FileAfterWrite(FlushKind::Data),
            (_, true) => FlushTarget::Object(FlushKind::Data),
            (_, false) => FlushTarget::Object(FlushKind::Full),
        };
        Ok(stable.then_some(FlushScope::Objects(touched, target)))
    }

    /// Validates a request to flush all directories. `body` lists their ID high-water marks.
    fn validate_flush_all_request(
        &self,
        barrier: Barrier,
        body: &[u8],
    ) -> Result<FlushScope, SessionEnd> {
        let high_water: Vec<ObjectId> = op::decode(body).map_err(ProtocolError::Body)?;
        if high_water.len() != self.targets.len() {
            return Err(ProtocolError::DirectoryCount.into());
        }
        for target in self.targets.iter().flatten() {
            if matches!(barrier, Barrier::InSync) {
                return Err(ProtocolError::ResyncIncomplete.into());
            }
            target.check_deferred_no_space_error()?;
        }
        Ok(FlushScope::All(barrier, high_water))
    }
}

fn build_ack_header(stopwatch: Stopwatch) -> Header {
    let (disk, cpu_wait) = (stopwatch.busy.as_nanos(), stopwatch.cpu_wait.as_nanos());
    Header::new(kind::ACK)
        .with_kind_specific_fields(op::TIMED, 0)
        .with_object_id_and_offset(disk as u64, cpu_wait as u64)
}

/// Returns the operation that `frame` carries.
fn decode_frame<'a>(frame: &Frame<'a>) -> Result<Incoming<'a>, ProtocolError> {
    let (header, length) = (frame.header, frame.payload.len());
    let (object, offset) =
        validate_object_and_offset(header.object.get(), header.offset.get(), length)?;
    Ok(Incoming {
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
    })
}

/// Validates the object ID and offset of a frame, so that later arithmetic on them cannot overflow.
fn validate_object_and_offset(
    object: u64,
    offset: u64,
    length: usize,
) -> Result<(ObjectId, u64), ProtocolError> {
    let object = ObjectId::try_from(object)?;
    match offset.checked_add(length as u64) {
        Some(end) if end <= i64::MAX as u64 => Ok((object, offset)),
        _ => Err(ProtocolError::FileTooLarge { offset, length }),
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
) -> Result<(), ProtocolError> {
    let next = applied
        .checked_add(1)
        .ok_or(ProtocolError::SequenceExhausted)?;
    let expected = open.unwrap_or(next);
    if seq != expected && !(first && seq > 0) {
        return Err(ProtocolError::OutOfSequence { seq, expected });
    }
    // Check only an operation's first frame, because `applied` is not set until the last frame of
    // the session's first operation.
    if !first && open.is_none() && after > applied {
        return Err(ProtocolError::UnacknowledgedDependency { seq, after });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{RecordError, validate_object_and_offset, validate_sequence_number};
    use crate::id::ObjectId;
    use crate::op;
    use fsrepl_types::report::{Failure, FailureKind};

    /// Regression test: the hint of a failed metadata write was followed by a second one.
    #[test]
    fn metadata_write_failure_has_exactly_one_hint() {
        let describe = |err: RecordError| {
            err.into_failure("cannot waive", "check the disk")
                .to_string()
        };
        let cause = Failure::new(
            FailureKind::Failed,
            "cannot write F",
            "disk full",
            "free space",
        );
        assert_eq!(
            describe(cause.into()),
            "cannot waive: cannot write F: disk full; free space"
        );
        assert_eq!(
            describe(RecordError::NotAReplica),
            "cannot waive: the directory is not a replica yet; check the disk"
        );
    }

    /// Regression test: a high-water mark near `u64::MAX` made all later objects share one ID.
    #[test]
    fn out_of_range_ids_and_offsets_are_rejected() {
        assert_eq!(
            validate_object_and_offset(17, 4096, 10).unwrap(),
            (ObjectId(17), 4096)
        );
        assert!(
            validate_object_and_offset(17, i64::MAX as u64, 1).is_err()
                && validate_object_and_offset(17, u64::MAX, 1).is_err()
        );
        assert!(validate_object_and_offset(u64::MAX - 1, 0, 0).is_err());
        let decode_high_water = |id: u64| op::decode::<Vec<ObjectId>>(&op::encode(&[id]));
        assert!(decode_high_water(1000).is_ok() && decode_high_water(u64::MAX - 1).is_err());
        assert!(validate_sequence_number((1, 0), u64::MAX, None, false).is_err());
    }

    /// Regression test: a session that began with a large write failed at its second frame.
    #[test]
    fn first_operation_may_span_several_frames() {
        validate_sequence_number((394, 393), 0, None, true).unwrap();
        validate_sequence_number((394, 393), 0, Some(394), false).unwrap();
        validate_sequence_number((395, 393), 394, None, false).unwrap();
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
