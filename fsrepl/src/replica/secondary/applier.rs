//! The thread that receives the operations of a session, and applies them in order.

use super::Session;
use super::error::{ProtocolError, SessionEnd};
use super::flush::{Barrier, Flush, FlushPools, FlushScope, InlineFlushPolicy};
use super::frame::{decode_frame, validate_sequence_number};
use crate::activity_log::LogPosition;
use crate::apply::remote::{ApplyError, FlushSet, Incoming, apply_incoming_op, with_context};
use crate::faults::inject_fault_at;
use crate::id::{ObjectId, Seq, Timestamp};
use crate::latency::Stopwatch;
use crate::limits::{
    FUSE_MAX_WRITE, POOL_JOBS, PREPARATION_TIME, PREPARED_FRAMES, RECEIVE_BUFFER, RESYNC_BATCH,
    RESYNC_WRITEBACK_BYTES, SLOW_BATCH,
};
use crate::objects::{FlushKind, FlushTarget, Objects};
use crate::op::{self, kind};
use crate::replica::prefetch::{prefetch_batch, save_batch};
use crate::replica::write_order::Successor;
use crate::resync::secondary::{ResyncTarget, is_tree_mismatch};
use fsrepl_net::transport;
use fsrepl_net::wire::{Frame, FrameReader};
use rustix::io::Errno;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Instant;

/// Validates and applies the operations of a session in sequence order.
pub(super) struct Applier<'a> {
    pub session: &'a Arc<Session>,
    /// The state of each directory's resync, until it ends.
    targets: Vec<Option<ResyncTarget>>,
    pub flushes: Arc<FlushPools>,
    /// The directory of the latest frame.
    pub directory: usize,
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
    pub stopwatch: Stopwatch,
    /// True if the next batch has had to wait for the current one.
    is_behind: bool,
    /// The bytes that the resync has written since it last started writeback.
    bytes_since_writeback: u64,
    inline_flush: InlineFlushPolicy,
}

impl Session {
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

    /// Applies an operation while the pair is in sync. If the disk is full, the recovery points are
    /// given up to make space, because replication is more important.
    fn apply_in_sync(objects: &Objects, op: &Incoming<'_>) -> Result<FlushSet, ApplyError> {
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
        while lacks_space(&result) && objects.free_space_of_points(&mut deadline) {
            result = apply_incoming_op(objects, op);
        }
        result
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
                None if self.session.has_been_in_sync() => Session::apply_in_sync(objects, op)?,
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
