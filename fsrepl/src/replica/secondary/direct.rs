//! The direct writes of a session, which complete in another thread.

use super::applier::Applier;
use super::{Session, SessionEnd, build_ack_header};
use crate::activity_log::LogPosition;
use crate::apply::remote::{Incoming, with_context};
use crate::faults::{block_while_held, delay_flush, inject_disk_fault_at};
use crate::id::Seq;
use crate::io::direct::Callback;
use crate::latency::Stopwatch;
use crate::op;
use crate::os::sys::Sys;
use crate::replica::write_order::Successor;

struct DirectWrite {
    seq: Seq,
    directory: usize,
    /// For a durable write, the primary's log position, which must be durable too.
    position: Option<LogPosition>,
    stopwatch: Stopwatch,
}

impl Session {
    /// Waits until `next` may start. The primary disconnects this node if its disk hangs meanwhile.
    pub(super) fn wait_for_predecessors(&self, next: Successor) -> Result<(), SessionEnd> {
        let mut order = self.order.lock();
        while order.must_wait(next) {
            if order.has_failed() {
                return Err(SessionEnd::FlushFailed);
            }
            self.write_completed.wait(&mut order);
        }
        Ok(())
    }

    /// Prepares the acknowledgement of `write`, or ends the session if it has failed.
    fn finish_direct_write(&self, mut write: DirectWrite, mut result: Sys<()>) {
        let directory = &self.directories[write.directory];
        block_while_held("direct-write");
        if let Some(position) = write.position {
            delay_flush(&directory.name);
            result = result.and_then(|()| directory.peer_position.flush_through(position));
        }
        self.flush_counters[write.directory].record_end();
        if let Err(err) = result {
            let failure = self.record_flush_failure(write.directory, err);
            self.close_after_flush_failure(write.directory, &failure);
            self.order.lock().record_failure();
        } else {
            self.order.lock().complete_write(write.seq);
            write.stopwatch.update();
            let (header, seq) = (build_ack_header(write.stopwatch), write.seq.to_le_bytes());
            let stable = write.position.map_or(&[][..], |_| &seq);
            if self
                .seal_frame(&mut self.writer.lock(), header, stable)
                .is_err()
            {
                self.close();
            }
        }
        self.write_completed.notify_all();
    }

    fn send_prepared_acks(&self) {
        if self.send_sealed_frames(&mut self.writer.lock()).is_err() {
            self.close();
        }
    }
}

impl Applier<'_> {
    /// Starts the complete write `op`. Returns false if it must take the buffered path instead.
    pub(super) fn try_start_direct_write(
        &mut self,
        seq: Seq,
        op: &Incoming<'_>,
    ) -> Result<bool, SessionEnd> {
        let (session, directory) = (self.session, self.directory);
        let objects = &session.directories[directory].objects;
        // A takeover waits for the writes that a closed session has already received, and thousands
        // of them may depend on each other.
        let is_closing = session.cause.lock().is_some();
        if is_closing || !session.has_been_in_sync() || objects.provisioning().is_none() {
            return Ok(false);
        }
        let file = with_context("write", objects.get_or_open(op.object))?;
        let range = op.offset..op.offset + op.payload.len() as u64;
        let Some(image) = objects.select_direct_write(&file, &range) else {
            return Ok(false);
        };
        session.wait_for_predecessors(Successor::DirectWrite {
            directory,
            concurrent: op.aux & !op::AWAITED,
        })?;
        let saved = with_context(
            "write",
            objects.snapshot_before_write(&file, op.offset, op.payload),
        )?;
        with_context("write", inject_disk_fault_at("apply-write"))?;
        let _guard = objects.locks.lock_for_direct_write(op.object);
        // A query may read the time as soon as the write has completed.
        objects.times.set_pending_mtime(op.object, op.mtime);
        let (is_awaited, is_durable) = (op.aux & op::AWAITED != 0, op.flags & op::STABLE != 0);
        session.order.lock().begin_write(seq, directory, is_awaited);
        session.flush_counters[directory].record_start();
        let callback = self.build_write_callback(seq, is_durable);
        image.write(saved, op.offset, op.payload, is_durable, callback);
        session.order.lock().record_submission(session.elapsed());
        if op.flags & op::INITIALIZE != 0 {
            image.initialize_ahead(range.end);
        }
        Ok(true)
    }

    fn build_write_callback(&self, seq: Seq, is_durable: bool) -> Callback {
        let (session, pools, directory) =
            (self.session.clone(), self.flushes.clone(), self.directory);
        let position = is_durable.then(|| session.directories[directory].peer_position.position());
        let write = DirectWrite {
            seq,
            directory,
            position,
            stopwatch: self.stopwatch,
        };
        Box::new(move |outcome| {
            let result = outcome.data.map(drop);
            let record = &session.directories[directory].peer_position;
            if result.is_ok() && position.is_none_or(|position| record.is_flushed(position)) {
                session.finish_direct_write(write, result);
            } else {
                // This waits for the disk. `WriteOrder` bounds the number of these jobs.
                let session = session.clone();
                pools.directories[directory].submit(move || {
                    session.finish_direct_write(write, result);
                    session.send_prepared_acks();
                });
            }
            if outcome.is_last {
                session.send_prepared_acks();
            }
        })
    }
}
