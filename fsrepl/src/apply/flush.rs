//! Flushes that the application requests, with `fsync` or with a synchronous write.
//!
//! The secondary's flush is requested under the object's lock. After the lock is released, this
//! node flushes while the secondary does the same. The request completes when both have finished,
//! with the first error.

use super::replicated_dir::{Completion, ReplicatedDir};
use crate::id::ObjectId;
use crate::io::activity::LOCAL_FLUSHES;
use crate::latency::{ACK_TIMES, CommitTimer};
use crate::objects::{FlushKind, FlushTarget, FlushTicket, Kind, OpenObject};
use crate::op::{self, Op, kind};
use crate::os::sys::Sys;
use crate::parallel::map_overlapped;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use rustix::io::Errno;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

/// This node's half of a flush. Its request stays pending until [`ReplicatedDir::finish_flush`].
pub struct LocalFlush {
    file: Arc<OpenObject>,
    target: FlushTarget,
    ticket: FlushTicket,
    done: Completion,
    timer: Arc<Mutex<CommitTimer>>,
}

impl LocalFlush {
    /// Splits a request that waits for both nodes, and times it as a commit. Also returns the
    /// completion for the secondary's half.
    pub(super) fn split(
        file: Arc<OpenObject>,
        target: FlushTarget,
        ticket: FlushTicket,
        done: Completion,
    ) -> (LocalFlush, Completion) {
        let timer = Arc::new(Mutex::new(CommitTimer::start()));
        let timed = |done: Completion, record: fn(&mut CommitTimer)| -> Completion {
            let timer = timer.clone();
            Box::new(move |result| {
                record(&mut timer.lock());
                done(result);
            })
        };
        let (done, remote_done) = split_callback_to_await_both(timed(done, |timer| timer.finish()));
        let done = timed(done, CommitTimer::end_flush);
        let remote_done = timed(remote_done, CommitTimer::end_replication);
        let local = LocalFlush {
            file,
            target,
            ticket,
            done,
            timer,
        };
        (local, remote_done)
    }
}

/// A write that has been applied locally, and is acknowledged only after a flush.
pub(super) struct SynchronousWrite {
    pub file: Arc<OpenObject>,
    pub range: Range<u64>,
    pub kind: FlushKind,
    /// Taken before the data was written.
    pub ticket: FlushTicket,
    /// The change count of the object's lock.
    pub change: u64,
}

impl ReplicatedDir {
    /// Flushes one object on both nodes concurrently. `done` runs when both flushes have completed.
    pub fn fsync(
        &self,
        id: ObjectId,
        data_only: bool,
        done: impl FnOnce(Sys<()>) + Send + 'static,
    ) {
        let guard = self.objects.locks.lock_for_flush(id);
        let file = match self.objects.get_or_open(id) {
            Ok(file) => file,
            Err(err) => return done(Err(err)),
        };
        // A loop device always requests a full fsync. The volume does not depend on the image's
        // timestamps, which would cost a journal commit on both nodes.
        let is_image = self.has_loop_device && file.kind == Kind::File;
        let kind = if data_only || is_image {
            FlushKind::Data
        } else {
            FlushKind::Full
        };
        self.changes.record_flush(id, kind);
        let is_durable = file
            .flush_history
            .lock()
            .is_durable(guard.change_count(), kind);
        file.flush_errors
            .poll(|| self.objects.disk_errors.take_deferred_error(id));
        let ticket = file.flush_errors.take_ticket_for_earlier_writes();
        if is_durable && !file.flush_errors.has_failed_since(ticket) {
            // The kernel follows a blocking synchronous write with an FSYNC. It cannot be told from
            // the application's own, which must still wait for the changes to other files.
            self.submit_op(self.is_unreplicated(id), Box::new(done), |resync_epoch| {
                resync_epoch.is_none().then(|| Op::barrier(id))
            });
            return;
        }
        // A durable direct write covers only itself, and leaves earlier changes to this flush.
        let mut done: Completion = Box::new(done);
        if is_image {
            done = record_flush_in_history(&file, guard.change_count(), kind, done);
        }
        let (local, remote_done) = self.split_flush(file, FlushTarget::Object(kind), ticket, done);
        self.submit_fsync(id, kind, remote_done);
        drop(guard);
        self.finish_flush(local);
    }

    /// Flushes `objects` on both nodes. Returns when this node has finished, and calls `done` when
    /// the secondary has too. Returns false if an object needs a flush of the whole file system.
    ///
    /// A failure is recorded like that of any flush, and also fails the application's next one.
    pub fn flush_objects(
        &self,
        objects: FxHashMap<ObjectId, FlushKind>,
        mut done: Completion,
    ) -> bool {
        let mut flushes = Vec::new();
        let mut is_complete = true;
        for (id, kind) in objects {
            let _guard = self.objects.locks.lock_for_flush(id);
            match self.objects.table.with_entry(id, |entry| entry.kind) {
                // An object without a name does not survive a crash.
                None => {}
                Some(_) if self.objects.is_orphan(id) => {}
                Some(Kind::File | Kind::Directory) => match self.objects.get_or_open(id) {
                    Ok(file) => {
                        let (remote_done, rest) = split_callback_to_await_both(done);
                        done = rest;
                        self.submit_fsync(id, kind, remote_done);
                        flushes.push((file, FlushTarget::Object(kind)));
                    }
                    Err(_) => is_complete = false,
                },
                // Symbolic links and special files cannot be opened for a flush.
                Some(_) => is_complete = false,
            }
        }

        let _pending = LOCAL_FLUSHES.begin_request();
        map_overlapped(&flushes, |(file, target)| {
            if let Err(err) = file.flush(target, file.flush_errors.take_ticket()) {
                tracing::error!(
                    object_id = %file.id,
                    %err,
                    "failed to flush a file to the local disk"
                );
                self.objects.disk_errors.defer_writeback_error(file.id, err);
                self.report_failed_flush(err);
            }
        });
        done(Ok(()));
        is_complete
    }

    /// Calls `done` when a flush that has nothing left to write may be acknowledged: the secondary
    /// has applied all earlier changes, or this node may continue without it.
    pub fn submit_barrier(&self, done: Completion) {
        self.submit_op(false, done, |resync_epoch| {
            resync_epoch.is_none().then(|| Op::barrier(ObjectId::ROOT))
        });
    }

    /// Returns the flush that a write to `file` needs, if any. The caller holds the object's lock.
    pub(super) fn select_write_flush(
        &self,
        file: &OpenObject,
        requested: Option<FlushKind>,
    ) -> Option<FlushKind> {
        // The kernel does not know the inode flags of a FUSE file.
        let is_implied = self.is_every_change_flushed(file) || file.has_sync_flag();
        requested.max(is_implied.then_some(FlushKind::Data))
    }

    /// Replicates `write` and requests its flush on the secondary. `submit_write` must submit the
    /// WRITE operation with the given flags. The caller holds the object's lock.
    pub(super) fn begin_write_flush(
        &self,
        write: SynchronousWrite,
        done: Completion,
        submit_write: impl FnOnce(u8, Completion),
    ) -> LocalFlush {
        let SynchronousWrite {
            file, kind, change, ..
        } = write;
        let (id, ticket) = (file.id, write.ticket);
        let is_range_sufficient = file.flush_history.lock().record_synchronous_write(change);
        if is_range_sufficient && kind == FlushKind::Data {
            let target = FlushTarget::Range(write.range);
            let (local, remote_done) = self.split_flush(file, target, ticket, done);
            submit_write(op::STABLE | op::VARIANT, remote_done);
            return local;
        }
        let done = record_flush_in_history(&file, change, kind, done);
        let target = FlushTarget::FileAfterWrite(kind);
        let (local, remote_done) = self.split_flush(file, target, ticket, done);
        match kind {
            FlushKind::Data => submit_write(op::STABLE, remote_done),
            FlushKind::Full => {
                let (write_done, flush_done) = split_callback_to_await_both(remote_done);
                submit_write(0, write_done);
                self.submit_fsync(id, kind, flush_done);
            }
        }
        local
    }

    /// Returns this node's half of a flush, and the completion for the secondary's half.
    fn split_flush(
        &self,
        file: Arc<OpenObject>,
        target: FlushTarget,
        ticket: FlushTicket,
        done: Completion,
    ) -> (LocalFlush, Completion) {
        let done = record_flush_in_pattern(&file, done);
        if self.is_unreplicated(file.id) {
            self.objects
                .table
                .update(file.id, |entry| entry.flushed_locally = true);
        }
        LocalFlush::split(file, target, ticket, done)
    }

    /// Writes any deferred mtime that a flush of `kind` covers, and requests that flush on the
    /// secondary. The caller holds the object's lock.
    fn submit_fsync(&self, id: ObjectId, kind: FlushKind, done: Completion) {
        if kind == FlushKind::Full
            && let Err(err) = self.objects.write_mtime_locked(id)
        {
            return done(Err(err));
        }
        self.submit_op(self.is_unreplicated(id), done, |resync_epoch| {
            resync_epoch.is_none().then(|| Op {
                flags: match kind {
                    FlushKind::Data => op::STABLE | op::VARIANT,
                    FlushKind::Full => op::STABLE,
                },
                ..Op::new(kind::FSYNC, id)
            })
        });
    }

    /// Performs this node's half of a flush. The caller must not hold an object lock.
    pub fn finish_flush(&self, local: LocalFlush) {
        local.timer.lock().begin_flush();
        let pending = LOCAL_FLUSHES.begin_request();
        self.objects.locks.wait_for_direct_writes();
        let flushed = local.file.flush(&local.target, local.ticket);
        drop(pending);
        self.complete_flush(local, flushed);
    }

    /// Records the result of this node's half of a flush.
    pub(super) fn complete_flush(&self, local: LocalFlush, flushed: Sys<()>) {
        if let Err(err) = flushed {
            if matches!(local.target, FlushTarget::Object(_)) {
                local.file.flush_errors.mark_reported();
            }
            let id = local.file.id;
            tracing::error!(object_id = %id, %err, "failed to flush a file to the local disk");
            self.report_failed_flush(err);
        }
        (local.done)(flushed);
    }

    /// Makes a write without a flush count as a commit if it waits for the secondary.
    pub(super) fn time_unflushed_write(&self, done: Completion) -> Completion {
        let sink = self.sink.as_ref();
        if sink.is_none_or(|sink| sink.is_write_behind_enabled()) {
            return done;
        }
        let mut timer = CommitTimer::start();
        Box::new(move |result| {
            if ACK_TIMES.get().is_some() {
                timer.end_replication();
                timer.finish();
            }
            done(result);
        })
    }

    fn is_every_change_flushed(&self, file: &OpenObject) -> bool {
        self.sink
            .as_ref()
            .is_some_and(|sink| sink.acks_are_durable())
            && !self.objects.table.is_excluded(file.id)
    }

    /// In `ack = disk` mode, flushes the object locally and returns a callback that also reports a
    /// flush error. Returns `done` unchanged in other modes and for excluded objects.
    pub(super) fn flush_if_disk_ack_mode(
        &self,
        file: &Arc<OpenObject>,
        done: Completion,
    ) -> Completion {
        if !self.is_every_change_flushed(file) {
            return done;
        }
        // Flush before sending, with the object's lock held. This is simple, and `ack = disk` waits
        // for both disks anyway.
        let ticket = file.flush_errors.take_ticket();
        let flushed = file.flush(&FlushTarget::Object(FlushKind::Full), ticket);
        if let Err(err) = flushed {
            self.report_failed_flush(err);
        }
        Box::new(move |result| done(result.and(flushed)))
    }
}

/// Returns a completion that also records a successful flush of all changes up to `change`.
fn record_flush_in_history(
    file: &Arc<OpenObject>,
    change: u64,
    kind: FlushKind,
    done: Completion,
) -> Completion {
    // A strong reference would keep an evicted descriptor open until the acknowledgement.
    let file = Arc::downgrade(file);
    Box::new(move |result| {
        if let (Ok(()), Some(file)) = (result, file.upgrade()) {
            file.flush_history.lock().record_flush(change, kind);
        }
        done(result);
    })
}

/// Records that a flush of `file` begins, and returns a completion that also records its end.
fn record_flush_in_pattern(file: &Arc<OpenObject>, done: Completion) -> Completion {
    let mut pattern = file.pattern.lock();
    pattern.record_flush();
    let Some(coverage) = pattern.backlog.begin_flush(Instant::now()) else {
        return done;
    };
    let file = Arc::downgrade(file);
    Box::new(move |result| {
        if let Some(file) = file.upgrade() {
            file.pattern
                .lock()
                .backlog
                .complete_flush(coverage, Instant::now());
        }
        done(result);
    })
}

/// Splits a completion callback in two. `done` runs once both halves have been called, and receives
/// the first error.
pub(super) fn split_callback_to_await_both(done: Completion) -> (Completion, Completion) {
    struct SplitCompletion {
        done: Option<Completion>,
        error: Option<Errno>,
        remaining: u8,
    }
    let shared = Arc::new(Mutex::new(SplitCompletion {
        done: Some(done),
        error: None,
        remaining: 2,
    }));
    let half = |shared: Arc<Mutex<SplitCompletion>>| -> Completion {
        Box::new(move |result: Sys<()>| {
            let mut halves = shared.lock();
            halves.error = halves.error.or(result.err());
            halves.remaining -= 1;
            if halves.remaining == 0
                && let Some(done) = halves.done.take()
            {
                let outcome = halves.error.map_or(Ok(()), Err);
                drop(halves);
                done(outcome);
            }
        })
    };
    (half(shared.clone()), half(shared))
}
