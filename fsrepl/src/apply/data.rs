//! Operations on file content: write, fallocate and seek.

use super::flush::{LocalFlush, SynchronousWrite};
use super::replicated_dir::{Caller, Completion, ReplicatedDir, TrackedOp};
use crate::activity_log::ActivityLog;
use crate::id::{ObjectId, Seq, Timestamp};
use crate::io::pattern::WritePlan;
use crate::limits::{FUSE_MAX_WRITE, MAX_STAGED_RENAME_BYTES};
use crate::objects::{FlushKind, FlushTicket, OpenObject, credentials, mtime};
use crate::op::{self, Fallocate, Op, kind};
use crate::os::sys::{self, Sys};
use fsrepl_types::report::EngineReason;
use rustix::fd::AsFd;
use rustix::io::Errno;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

/// What a write must do in addition to storing its data.
#[derive(Clone, Copy, Debug, Default)]
pub struct WriteOptions {
    /// True if the kernel requests that the set-ID bits be cleared.
    pub kill_suidgid: bool,
    /// True if the data has not passed through the page cache of the mount.
    pub bypasses_cache: bool,
    /// True for the pages of a shared mapping, which have no caller.
    pub is_writeback: bool,
    /// The flush that must precede the acknowledgement.
    pub flush: Option<FlushKind>,
    /// The result of [`ReplicatedDir::plan_write`].
    pub plan: WritePlan,
}

impl WriteOptions {
    pub(super) fn requested_flush(self) -> Option<FlushKind> {
        self.flush
            .max(self.plan.writes_through.then_some(FlushKind::Data))
    }
}

/// The outcome of a write to the backing file.
struct LocalWrite {
    file: Arc<OpenObject>,
    length: usize,
    had_set_id: bool,
    ticket: FlushTicket,
}

impl ReplicatedDir {
    /// Records a write to `range` in the file's access pattern. The second result is true if the
    /// write may wait for the disk, in which case [`Self::prepare_write`] should precede it.
    pub fn plan_write(
        &self,
        id: ObjectId,
        range: Range<u64>,
        is_direct: bool,
    ) -> (WritePlan, bool) {
        let Some(file) = self.objects.get_if_open(id) else {
            return (WritePlan::default(), true);
        };
        // The disk itself paces a write that bypasses the backing file's cache.
        let needs_pacing = is_direct && self.select_direct_read(&file, &range).is_none();
        let (mut pattern, is_image) = (file.pattern.lock(), self.has_loop_device);
        let plan = if needs_pacing {
            pattern.plan_direct_write(range.clone(), is_image, Instant::now())
        } else {
            pattern.plan_write(range.clone(), is_image)
        };
        drop(pattern);
        let length = range.end - range.start + plan.mark_ahead;
        let is_unmarked = |log: &Arc<ActivityLog>| !log.is_extent_active(id, range.start, length);
        let may_block = plan.starts_writeback
            || self.activity_log.as_ref().is_some_and(is_unmarked)
            || self.objects.has_unsaved_content(&*file, &range);
        (plan, may_block)
    }

    /// Marks the regions of a write to `range` dirty before the write takes the object's lock, so
    /// that concurrent writers of one file share a write of the activity log. It also reads the old
    /// data that the recovery points will save.
    ///
    /// Nothing depends on the outcome. The write marks its regions again, and reports any error.
    pub fn prepare_write(&self, id: ObjectId, range: Range<u64>, plan: WritePlan) {
        if let Some(log) = &self.activity_log
            && let Ok(file) = self.objects.get_or_open(id)
            && file.writable_fd().is_ok()
        {
            let _ = log
                .begin_op()
                .mark_write(id, range.clone(), plan.mark_ahead);
            self.objects.load_unsaved_content(&*file, range);
        }
    }

    /// Writes `data` at `offset` and passes the number of bytes written to `done`. If the write
    /// is synchronous, the caller must pass the result to [`Self::finish_flush`].
    ///
    /// All steps run in the caller's thread under the object's lock, so both nodes apply the
    /// changes to one file in the same order:
    ///
    /// 1. The region is marked dirty in the activity log. This writes to disk unless the region is
    ///    already active, as it is after [`Self::prepare_write`].
    /// 2. `pwrite` runs with the caller's credentials. If it fails, the application gets the error
    ///    and only the side effects are replicated.
    /// 3. The outcome gets a sequence number and is sent under the stream lock
    ///    ([`super::ReplicationSink::submit`]).
    /// 4. The activity log records the sequence number. The region can be cleared once that
    ///    operation is durable on both nodes.
    ///
    /// `done` is the acknowledgement. It runs either here, under the object's lock, or in the
    /// thread that reads the secondary's acknowledgements, so it must not take an object lock.
    #[must_use]
    pub fn write(
        &self,
        caller: Caller,
        id: ObjectId,
        offset: u64,
        data: &[u8],
        options: WriteOptions,
        done: impl FnOnce(Sys<u32>) + Send + 'static,
    ) -> Option<LocalFlush> {
        let guard = self.objects.locks.lock_one(id);
        let tracked = self.begin_op();
        let writer = (!options.is_writeback).then_some(caller);
        let written = match self.write_local(writer, id, offset, data, options, &tracked) {
            Ok(written) => written,
            Err(err) => {
                let complete = Box::new(move |_| done(Err(err)));
                self.replicate_attrs_after_failure(id, tracked, err, complete);
                return None;
            }
        };
        let (file, length, plan) = (written.file, written.length, options.plan);
        let op = build_write_op(id, offset, &data[..length], plan)
            .with_mtime(self.compute_mtime_after_write(id, &file));
        let submit_write = |flush_flags, complete| {
            tracked.finish(self.submit_write(&op, flush_flags, complete));
            if options.kill_suidgid && written.had_set_id {
                self.send_owner_and_mode(id, &file);
            }
        };
        let complete: Completion = Box::new(move |result| done(result.map(|()| length as u32)));
        let local_flush = match self.select_write_flush(&file, options.requested_flush()) {
            None => {
                submit_write(0, self.time_unflushed_write(complete));
                None
            }
            Some(kind) => {
                let write = SynchronousWrite {
                    file: file.clone(),
                    range: offset..offset + length as u64,
                    kind,
                    ticket: written.ticket,
                    change: guard.change_count(),
                };
                Some(self.begin_write_flush(write, complete, submit_write))
            }
        };
        drop(guard);
        if plan.starts_writeback {
            file.start_writeback();
        }
        local_flush
    }

    /// Submits the WRITE operation `write`, or the part of it that a running resync needs.
    pub(super) fn submit_write(
        &self,
        write: &Op<'_>,
        flush_flags: u8,
        complete: Completion,
    ) -> Seq {
        let (id, length) = (write.object, write.payload.len());
        self.submit_op_with_payload(self.is_unreplicated(id), complete, &|resync_epoch| {
            let sent =
                self.count_write_bytes_to_replicate(resync_epoch, id, write.offset, length)?;
            // The end of a resync flushes everything.
            let flush_flags = resync_epoch.map_or(flush_flags, |_| 0);
            Some(Op {
                flags: write.flags | flush_flags,
                body: Vec::new(),
                payload: &write.payload[..sent],
                ..*write
            })
        })
    }

    /// Returns how many leading bytes of a write must be replicated, or `None` if nothing is sent.
    /// Normally that is all `length` bytes. While the file is being resynced, it is only the part
    /// before the resync cursor, because the resync reads the rest later.
    fn count_write_bytes_to_replicate(
        &self,
        resync_epoch: Option<u32>,
        id: ObjectId,
        offset: u64,
        length: usize,
    ) -> Option<usize> {
        match resync_epoch {
            Some(epoch) if !self.can_replicate_data(id, epoch) => self
                .cursors
                .count_bytes_before_resync_position(id, offset, length),
            _ => Some(length),
        }
    }

    /// Returns true if a change to the file's size or holes must be replicated. If the file is
    /// currently being resynced, the change is replicated, and the block checksums that the
    /// secondary has sent for the rest of the file are no longer used.
    pub(super) fn should_replicate_size_or_hole_change(
        &self,
        resync_epoch: Option<u32>,
        id: ObjectId,
    ) -> bool {
        match resync_epoch {
            Some(epoch) if !self.can_replicate_data(id, epoch) => {
                self.cursors.record_size_or_hole_change(id)
            }
            _ => true,
        }
    }

    fn write_local(
        &self,
        caller: Option<Caller>,
        id: ObjectId,
        offset: u64,
        data: &[u8],
        options: WriteOptions,
        tracked: &TrackedOp<'_>,
    ) -> Sys<LocalWrite> {
        let file = self.objects.get_or_open(id)?;
        let fd = file.writable_fd()?;
        if file.is_append_only() && rustix::fs::fstat(fd)?.st_size as u64 != offset {
            return Err(Errno::PERM);
        }
        // With `FOPEN_DIRECT_IO`, the kernel sends no SETATTR first. The secondary must not have
        // the new content together with the old bits.
        if let Some(caller) = caller
            && options.kill_suidgid
            && options.bypasses_cache
            && file.has_set_id_bits()
        {
            self.setattr_local(caller, id, &super::SetAttrRequest::default(), tracked)?;
            self.send_owner_and_mode(id, &file);
        }
        let had_set_id = caller.is_some_and(|caller| caller.uid != 0) && file.has_set_id_bits();
        let data = &data[..self.peer_limits.limit_write(offset, data.len())?];
        let range = offset..offset + data.len() as u64;
        let saved = tracked.mark_write(&file, range, options.plan.mark_ahead)?;
        let write_from = |start: usize| {
            let (rest, position) = (&data[start..], offset + start as u64);
            let write = || {
                self.objects
                    .retry_on_no_space(|| rustix::io::retry_on_intr(|| saved.write(rest, position)))
            };
            self.retry_after_repair(
                &file,
                position..position + rest.len() as u64,
                tracked,
                || match caller {
                    Some(caller) => credentials::with_caller_credentials(
                        caller.uid, caller.gid, caller.pid, &file, write,
                    ),
                    None => credentials::with_writeback_credentials(&file, write),
                },
            )
        };
        let ticket = file.flush_errors.take_ticket();
        let mut length = write_from(0)?;
        // An unreadable last page makes a write short. If the rest fails, the written part must
        // still be replicated, and the application gets the error when it continues.
        if length < data.len() {
            match write_from(length) {
                Ok(rest) => length += rest,
                Err(err) => tracked.report_failure(err),
            }
        }
        if options.plan.initializes_ahead {
            self.objects.initialize_ahead(fd, offset + length as u64);
        }
        Ok(LocalWrite {
            file,
            length,
            had_set_id,
            ticket,
        })
    }

    /// Returns the modification time for a write that has just been applied.
    pub(super) fn compute_mtime_after_write(&self, id: ObjectId, file: &OpenObject) -> Timestamp {
        let kernel = || rustix::fs::fstat(file).ok().map(|stat| mtime(&stat));
        if file.is_append_only() {
            // The timestamps of an append-only file cannot be set, so use those of the kernel.
            return kernel().unwrap_or_default();
        }
        self.objects.times.advance_mtime(id, kernel)
    }

    /// Replicates the current owner and mode after the kernel may have cleared the set-ID bits.
    fn send_owner_and_mode(&self, id: ObjectId, file: &Arc<OpenObject>) {
        let Ok(mut stat) = rustix::fs::fstat(&**file) else {
            return;
        };
        self.objects.times.apply_pending_mtime(id, &mut stat);
        self.submit_op(self.is_unreplicated(id), Box::new(|_| ()), |resync_epoch| {
            resync_epoch
                .is_none_or(|epoch| self.is_content_in_sync(id, epoch))
                .then(|| super::meta::build_setattr_op(id, &stat, op::ATTR_OWNER_MODE))
        });
    }

    /// Replicates the current attributes of a file after a failed call.
    ///
    /// A failed call can still have side effects. Before it runs out of space, the kernel updates
    /// the timestamps, clears the set-ID bits and, for fallocate, may extend the file.
    fn replicate_attrs_after_failure(
        &self,
        id: ObjectId,
        tracked: TrackedOp<'_>,
        err: Errno,
        complete: Completion,
    ) {
        tracked.report_failure(err);
        let Ok(mut stat) = self
            .objects
            .get_or_open(id)
            .and_then(|file| rustix::fs::fstat(&*file))
        else {
            return complete(Ok(()));
        };
        if let Some(pending) = self.objects.times.take_pending_mtime(id) {
            self.objects
                .times
                .set_pending_mtime(id, pending.max(mtime(&stat)));
            self.objects.times.apply_pending_mtime(id, &mut stat);
        }
        let seq = self.submit_op(self.is_unreplicated(id), complete, |resync_epoch| {
            self.should_replicate_size_or_hole_change(resync_epoch, id)
                .then(|| {
                    super::meta::build_setattr_op(id, &stat, op::ATTR_SIZE | op::ATTR_OWNER_MODE)
                })
        });
        tracked.finish(seq);
    }

    /// Performs fallocate(2) in any mode that the backing file system supports.
    pub fn fallocate(
        &self,
        caller: Caller,
        id: ObjectId,
        offset: u64,
        length: u64,
        mode: i32,
        done: impl FnOnce(Sys<()>) + Send + 'static,
    ) {
        self.save_before_erasure(id, compute_range_erased_by_fallocate(mode, offset, length));
        let guard = self.objects.locks.lock_one(id);
        let tracked = self.begin_op();
        let caller = caller.with_missing_ids_from_process();
        let outcome = (|| {
            let file = self.objects.get_or_open(id)?;
            let fd = file.writable_fd()?;
            // Collapsing or inserting a range shifts data, which may end up beyond the current end
            // of the file.
            let touched = if fallocate_shifts_data(mode) {
                rustix::fs::fstat(fd)?.st_size as u64 + length
            } else {
                0
            };
            self.peer_limits
                .check_file_size(offset.saturating_add(length))?;
            if mode & libc::FALLOC_FL_INSERT_RANGE != 0 {
                self.peer_limits.check_file_size(touched)?;
            }
            let extent = length.max(touched.saturating_sub(offset));
            let erased = compute_range_erased_by_fallocate(mode, offset, length);
            let saved = tracked.mark_extent_dirty(&file, offset, extent, erased)?;
            let had_set_id = caller.uid != 0 && file.has_set_id_bits();
            let allocate = || {
                self.objects
                    .retry_on_no_space(|| saved.fallocate(mode, offset, length))
            };
            self.retry_after_repair(
                &file,
                offset..offset.saturating_add(length),
                &tracked,
                || {
                    let Caller { uid, gid, pid } = caller;
                    credentials::with_caller_credentials(uid, gid, pid, &file, allocate)
                },
            )?;
            let stat = rustix::fs::fstat(fd)?;
            self.objects.times.take_pending_mtime(id);
            Ok((file, stat, had_set_id))
        })();
        match outcome {
            Err(err) => {
                if failed_fallocate_may_have_zeroed(mode, err) {
                    self.resend_range(id, offset..offset.saturating_add(length));
                }
                self.replicate_attrs_after_failure(
                    id,
                    tracked,
                    err,
                    Box::new(move |_| done(Err(err))),
                );
            }
            Ok((file, stat, had_set_id)) => {
                let complete = self.flush_if_disk_ack_mode(&file, Box::new(done));
                let seq = self.submit_op(self.is_unreplicated(id), complete, |resync_epoch| {
                    if let Some(epoch) = resync_epoch.filter(|epoch| {
                        fallocate_shifts_data(mode) && !self.is_content_in_sync(id, *epoch)
                    }) {
                        self.restart_file_resync(id, epoch);
                        return None;
                    }
                    if !self.should_replicate_size_or_hole_change(resync_epoch, id) {
                        return None;
                    }
                    let op = Op {
                        offset,
                        aux: mode as u32,
                        ..Op::new(kind::FALLOCATE, id)
                    };
                    Some(op.with_mtime(mtime(&stat)).with_body(&Fallocate { length }))
                });
                tracked.finish(seq);
                if had_set_id {
                    self.send_owner_and_mode(id, &file);
                }
            }
        }
        drop(guard);
    }

    /// Replicates the current content of `range`, after a failed call has modified an unknown part
    /// of it. The caller holds the object's lock and has marked the range in the activity log.
    fn resend_range(&self, id: ObjectId, range: Range<u64>) {
        let Some(sink) = self.sink.as_ref().filter(|_| !self.is_unreplicated(id)) else {
            return;
        };
        if self.try_resend_range(id, range) != Ok(true) {
            sink.disconnect(
                "fallocate failed after it had changed part of a file; the secondary needs a \
                 resync",
                EngineReason::DiskError,
            );
        }
    }

    /// Replicates the current content of `range`. Returns false if it holds more data than may be
    /// sent under the object's lock.
    fn try_resend_range(&self, id: ObjectId, range: Range<u64>) -> Sys<bool> {
        let file = self.objects.get_or_open(id)?;
        let end = range.end.min(rustix::fs::fstat(&*file)?.st_size as u64);
        let (mut offset, mut budget, mut buffer) =
            (range.start, MAX_STAGED_RENAME_BYTES, Vec::new());
        while offset < end {
            let data_start =
                sys::find_next_data(&*file, offset)?.map_or(end, |start| start.min(end));
            if data_start > offset {
                let hole = Fallocate {
                    length: data_start - offset,
                };
                self.submit_op_with_payload(false, Box::new(|_| ()), &|resync_epoch| {
                    self.should_replicate_size_or_hole_change(resync_epoch, id)
                        .then(|| Op {
                            offset,
                            aux: (libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE) as u32,
                            ..Op::new(kind::FALLOCATE, id).with_body(&hole)
                        })
                });
                offset = data_start;
                continue;
            }
            let data_end = sys::find_data_end(&*file, offset, end)?;
            let length = (data_end - offset).min(FUSE_MAX_WRITE as u64);
            if length == 0 || length > budget {
                return Ok(false);
            }
            buffer.resize(length as usize, 0);
            let read = sys::read_fully(file.as_fd(), offset, &mut buffer)?;
            self.submit_op_with_payload(false, Box::new(|_| ()), &|resync_epoch| {
                let sent = self.count_write_bytes_to_replicate(resync_epoch, id, offset, read)?;
                Some(Op {
                    offset,
                    payload: &buffer[..sent],
                    ..Op::new(kind::WRITE, id)
                })
            });
            (offset, budget) = (offset + length, budget - length);
        }
        Ok(true)
    }

    /// Performs lseek(2) with `SEEK_DATA` or `SEEK_HOLE`.
    pub fn seek(&self, id: ObjectId, offset: i64, whence: i32) -> Sys<i64> {
        let file = self.objects.get_or_open(id)?;
        let position = sys::seek_data_or_hole(file.as_fd(), offset, whence);
        if self.was_read_reliable(&file) {
            return position;
        }
        // A lost write can leave a hole. It is always valid to report the whole file as data.
        match self.objects.stat(id)?.st_size {
            size if !(0..size).contains(&offset) => Err(Errno::NXIO),
            size if whence == libc::SEEK_HOLE => Ok(size),
            _ => Ok(offset),
        }
    }
}

pub(super) fn build_write_op(id: ObjectId, offset: u64, payload: &[u8], plan: WritePlan) -> Op<'_> {
    Op {
        offset,
        flags: (u8::from(plan.starts_writeback) * op::WRITEBACK)
            | (u8::from(plan.initializes_ahead) * op::INITIALIZE),
        payload,
        ..Op::new(kind::WRITE, id)
    }
}

/// Returns true if fallocate(2) in this mode shifts all data after its offset.
fn fallocate_shifts_data(mode: i32) -> bool {
    mode & (libc::FALLOC_FL_COLLAPSE_RANGE | libc::FALLOC_FL_INSERT_RANGE) != 0
}

/// Returns the range whose content fallocate(2) changes.
pub(super) fn compute_range_erased_by_fallocate(mode: i32, offset: u64, length: u64) -> Range<u64> {
    if fallocate_shifts_data(mode) {
        offset..u64::MAX
    } else if mode & !libc::FALLOC_FL_KEEP_SIZE == 0 {
        // An allocation changes no data, although its range may cover the whole file.
        offset..offset
    } else {
        offset..offset.saturating_add(length)
    }
}

/// Returns true if a fallocate(2) call that failed with `err` may have zeroed part of its range.
/// File systems zero and allocate in separate steps, and do not undo the first if the second fails.
pub(crate) fn failed_fallocate_may_have_zeroed(mode: i32, err: Errno) -> bool {
    mode & (libc::FALLOC_FL_ZERO_RANGE | libc::FALLOC_FL_PUNCH_HOLE) != 0
        && matches!(
            err,
            Errno::NOSPC | Errno::DQUOT | Errno::IO | Errno::NOMEM | Errno::INTR
        )
}
