//! The direct reads and writes of a volume on the primary.
//!
//! Unlike any other change, a direct write is replicated before its local outcome is known, so that
//! both disks work at the same time. Its failure therefore counts as a failed flush.

use super::data::{WriteOptions, build_write_op};
use super::flush::LocalFlush;
use super::replicated_dir::{Completion, ReplicatedDir};
use crate::io::activity::LOCAL_FLUSHES;
use crate::io::direct::Callback;
use crate::objects::{DirectImage, FlushTarget, OpenObject};
use crate::op::{self, Op};
use std::ops::Range;
use std::sync::Arc;

impl ReplicatedDir {
    /// A resync reads ahead through the page cache, without the object's lock.
    fn allows_direct_io(&self) -> bool {
        self.has_loop_device && self.resync_state.scope.read().is_none()
    }

    /// Returns `None` if a read of `range` must use [`ReplicatedDir::read`].
    pub fn select_direct_read<'a>(
        &'a self,
        file: &'a OpenObject,
        range: &Range<u64>,
    ) -> Option<DirectImage<'a>> {
        self.allows_direct_io()
            .then(|| self.objects.select_direct_read(file, range))?
    }

    /// Returns `None` if a write to `range` must use [`ReplicatedDir::write`].
    pub fn select_direct_write<'a>(
        &'a self,
        file: &'a OpenObject,
        range: &Range<u64>,
    ) -> Option<DirectImage<'a>> {
        (self.allows_direct_io() && self.peer_limits.check_file_size(range.end).is_ok())
            .then(|| self.objects.select_direct_write(file, range))?
    }

    /// Starts a write on both nodes. `done` runs when this node has completed it and the `ack` mode
    /// is satisfied, and must not take an object lock.
    pub fn write_directly(
        self: &Arc<Self>,
        (file, image): (&Arc<OpenObject>, &DirectImage<'_>),
        offset: u64,
        data: &[u8],
        options: WriteOptions,
        done: Completion,
    ) {
        let (id, plan, range) = (file.id, options.plan, offset..offset + data.len() as u64);
        let guard = self.objects.locks.lock_for_direct_write(id);
        let tracked = self.begin_op();
        let saved = match tracked.mark_write(file, range.clone(), plan.mark_ahead) {
            Ok(saved) => saved,
            Err(err) => {
                tracked.report_failure(err);
                return done(Err(err));
            }
        };
        let is_durable = self
            .select_write_flush(file, options.requested_flush())
            .is_some();
        if is_durable {
            file.flush_history
                .lock()
                .record_synchronous_write(guard.change_count());
            file.pattern.lock().record_flush();
        }
        let target = FlushTarget::Range(range.clone());
        let ticket = file.flush_errors.take_ticket();
        let (local, remote_done) = LocalFlush::split(file.clone(), target, ticket, done);
        let (number, concurrent) = self.direct_writes.lock().begin_write();
        let (dir, pending) = (self.clone(), LOCAL_FLUSHES.begin_request());
        let callback: Callback = Box::new(move |outcome| {
            drop(pending);
            dir.direct_writes.lock().complete_write(number);
            dir.complete_flush(local, outcome.data.map(drop));
        });
        // The write is in flight before it has a sequence number, so a checkpoint waits for it.
        image.write(saved, offset, data, is_durable, callback);
        if plan.initializes_ahead {
            image.initialize_ahead(range.end);
        }
        let is_awaited = self.sink.as_ref().is_some_and(|sink| {
            !sink.is_write_behind_enabled() || is_durable && sink.are_flushes_awaited()
        });
        let write = Op {
            aux: concurrent | (u32::from(is_awaited) * op::AWAITED),
            ..build_write_op(id, offset, data, plan)
                .with_mtime(self.compute_mtime_after_write(id, file))
        };
        let flags = op::DIRECT | (u8::from(is_durable) * (op::STABLE | op::VARIANT));
        tracked.finish(self.submit_write(&write, flags, remote_done));
    }
}
