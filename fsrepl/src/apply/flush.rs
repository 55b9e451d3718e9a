//! Flushes that the application requests, with `fsync` or with a synchronous write (ADR 108).
//!
//! A flush writes any deferred mtime and sends FSYNC under the object's lock. After the lock is
//! released, this node flushes while the secondary does the same. The request completes when both
//! have finished, with the first error.

use super::volume::{Completion, ReplicatedDir};
use crate::id::ObjectId;
use crate::objects::{FlushKind, Kind, OpenObject};
use crate::op::{self, Op, kind};
use crate::sys::Sys;
use parking_lot::Mutex;
use rustix::fd::AsFd;
use rustix::io::Errno;
use std::sync::Arc;

/// This node's half of a flush. Its request stays pending until [`ReplicatedDir::finish_flush`].
pub struct LocalFlush {
    file: Arc<OpenObject>,
    kind: FlushKind,
    ticket: u64,
    done: Completion,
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
        if file.flushes.is_durable(guard.change_count(), kind) {
            // The kernel follows a blocking synchronous write with an FSYNC. It cannot be told from
            // the application's own, which must still wait for the changes to other files.
            self.submit_op(self.is_unreplicated(id), Box::new(done), |resync_epoch| {
                resync_epoch.is_none().then(|| Op::barrier(id))
            });
            return;
        }
        let local = self.begin_flush(file, kind, Box::new(done));
        drop(guard);
        if let Some(local) = local {
            self.finish_flush(local);
        }
    }

    /// Extends the completion of a write to `file` by the flushes that the write needs. Returns the
    /// completion for the WRITE operation and, unless that suffices, the arguments for
    /// [`Self::begin_flush`]. `change_count` is that of the object's lock, which the caller holds.
    pub(super) fn prepare_write_flush(
        &self,
        file: &Arc<OpenObject>,
        change_count: u64,
        requested: Option<FlushKind>,
        done: Completion,
    ) -> (Completion, Option<(FlushKind, Completion)>) {
        let by_ack_mode = self
            .is_every_change_flushed(file)
            .then_some(FlushKind::Data);
        // The kernel does not know the inode flags of a FUSE file.
        let by_inode_flag = file.has_sync_flag().then_some(FlushKind::Data);
        let Some(kind) = requested.max(by_ack_mode).max(by_inode_flag) else {
            return (done, None);
        };
        // A strong reference would keep an evicted descriptor open until the acknowledgement.
        let written = Arc::downgrade(file);
        let done = Box::new(move |result: Sys<()>| {
            if let (Ok(()), Some(file)) = (result, written.upgrade()) {
                file.flushes.record_durable_write(change_count, kind);
            }
            done(result);
        });
        if by_ack_mode == Some(kind) {
            return (self.flush_if_disk_ack_mode(file, done), None);
        }
        let (write_done, flush_done) = split_callback_to_await_both(done);
        (write_done, Some((kind, flush_done)))
    }

    /// Requests the secondary's half of a flush. The caller holds the object's lock. Returns `None`
    /// if the flush has already failed.
    pub(super) fn begin_flush(
        &self,
        file: Arc<OpenObject>,
        kind: FlushKind,
        done: Completion,
    ) -> Option<LocalFlush> {
        let id = file.id;
        file.pattern.lock().record_flush();
        if kind == FlushKind::Full
            && let Err(err) = self.objects.write_mtime_locked(id)
        {
            done(Err(err));
            return None;
        }
        let is_local = self.is_unreplicated(id);
        if is_local {
            self.objects
                .table
                .update(id, |entry| entry.flushed_locally = true);
        }
        let (local_done, remote_done) = split_callback_to_await_both(done);
        self.submit_op(is_local, remote_done, |resync_epoch| {
            resync_epoch.is_none().then(|| Op {
                flags: match kind {
                    FlushKind::Data => op::STABLE | op::VARIANT,
                    FlushKind::Full => op::STABLE,
                },
                ..Op::new(kind::FSYNC, id)
            })
        });
        Some(LocalFlush {
            ticket: file.flushes.take_ticket(),
            file,
            kind,
            done: local_done,
        })
    }

    /// Performs this node's half of a flush. The caller must not hold an object lock.
    pub fn finish_flush(&self, local: LocalFlush) {
        let file = &local.file;
        let flushed = file.flushes.flush_through(
            local.ticket,
            local.kind,
            || flush_object(file, local.kind == FlushKind::Data),
            || self.objects.locks.lock_one(file.id),
        );
        if let Err(err) = flushed {
            tracing::error!(object_id = %file.id, %err, "failed to flush a file to the local disk");
            self.report_disk_error();
        }
        (local.done)(flushed);
    }

    pub(super) fn is_every_change_flushed(&self, file: &OpenObject) -> bool {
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
        let flushed = flush_object(file, false);
        Box::new(move |result| done(result.and(flushed)))
    }
}

/// Calls fdatasync(2) if `data_only` is set, and fsync(2) otherwise.
pub(crate) fn flush_object(file: &OpenObject, data_only: bool) -> Sys<()> {
    let fd = file.as_fd();
    if data_only {
        rustix::fs::fdatasync(fd)
    } else {
        rustix::fs::fsync(fd)
    }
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
