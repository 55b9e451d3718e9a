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

mod applier;
mod direct;
mod error;
mod flush;
mod frame;
#[cfg(test)]
mod tests;

pub use error::{ProtocolError, RecordError, SessionEnd};

use crate::activity_log::{ActivityLog, Aspect, PeerPosition, RegionKey};
use crate::apply::Exclude;
use crate::apply::remote::{ApplyError, with_context};
use crate::event_flag::EventFlag;
use crate::id::{ObjectId, Seq};
use crate::latency::Stopwatch;
use crate::limits::{FLUSH_STALL_TIMEOUT, VIEW_CHECK_INTERVAL};
use crate::objects::{FlushTarget, Objects, OpenObject};
use crate::op::{self, CreatedRange, kind};
use crate::os::sys;
use crate::replica::flush_monitor::{FlushCounters, FlushMonitor};
use crate::replica::write_order::{Successor, WriteOrder};
use crate::resync::secondary::{PendingObjects, Purger, ResyncTarget};
use fsrepl_net::transport::{self, Link, TransportStatus};
use fsrepl_net::wire::{FrameReader, Header, Sealer, WireError};
use fsrepl_types::report::EngineReason;
use parking_lot::{Condvar, Mutex, MutexGuard};
use rustix::fd::OwnedFd;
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

struct FrameWriter {
    sealer: Sealer,
    out: Vec<u8>,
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
}

fn build_ack_header(stopwatch: Stopwatch) -> Header {
    let (disk, cpu_wait) = (stopwatch.busy.as_nanos(), stopwatch.cpu_wait.as_nanos());
    Header::new(kind::ACK)
        .with_kind_specific_fields(op::TIMED, 0)
        .with_object_id_and_offset(disk as u64, cpu_wait as u64)
}
