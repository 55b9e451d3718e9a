//! Flushes of everything that the application has written: for `understudy sync`, and for the
//! system calls `sync` and `syncfs`.
//!
//! Each directory has a thread that serves those calls. Until one has arrived, which never happens
//! without a loop device, the thread flushes the directory's changes every [`FLUSH_INTERVAL`]
//! instead.

use super::supervise::{PrimaryDirectory, PrimaryShared};
use crate::apply::Unflushed;
use crate::engine::control::api::{SCHEMA, SyncResponse};
use crate::faults;
use crate::fuse::limits::FLUSH_INTERVAL;
use crate::fuse::{SyncfsCall, SyncfsHandler, needs_doorbell};
use crate::limits::SYNC_TIMEOUT;
use crate::op::kind;
use crate::os::sys::Sys;
use crate::parallel::map_in_parallel;
use crate::replica::primary::Mode;
use crate::wakeup::{align_delay, receive_without_spinning};
use crossbeam::channel::{Receiver, RecvTimeoutError, bounded, never, select, unbounded};
use fsrepl_types::report::{Failure, FailureKind};
use rustix::io::Errno;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Instant;

/// Flushes all writes so far to stable storage, on both nodes if the pair is in sync.
pub(super) fn flush_all_writes(shared: &PrimaryShared) -> Result<SyncResponse, Failure> {
    // Write back pages modified through shared mappings or inside volumes first, so that the flush
    // below covers them. That flush is useful even if the writeback fails.
    let written_back = map_in_parallel(&shared.directories, |directory| match &directory.volume {
        Some(volume) => volume.flush(),
        None => directory.writeback.flush_mapped_pages(SYNC_TIMEOUT),
    });

    let was_in_sync = shared.primary.mode() == Mode::Mirror;
    wait_for_secondary(&flush_file_systems(shared)?)?;
    written_back.into_iter().collect::<Result<(), _>>()?;

    let is_in_sync = was_in_sync && shared.primary.mode() == Mode::Mirror;
    Ok(SyncResponse {
        schema: SCHEMA,
        nodes: if is_in_sync { 2 } else { 1 },
    })
}

/// Flushes this node's backing file systems, and returns the future result of the secondary's.
fn flush_file_systems(shared: &PrimaryShared) -> Result<Receiver<Sys<()>>, Failure> {
    let remote_result = request_secondary_flush(shared);
    shared.flush_backing_fs()?;
    Ok(remote_result)
}

fn request_secondary_flush(shared: &PrimaryShared) -> Receiver<Sys<()>> {
    let high_water = shared.list_id_high_water();
    let (sender, result) = bounded(1);
    shared
        .primary
        .request_secondary_flush(kind::SYNC_ALL, &high_water, 0, sender);
    result
}

fn wait_for_secondary(result: &Receiver<Sys<()>>) -> Result<(), Failure> {
    const OPERATION: &str = "cannot flush the writes to disk";
    match result.recv_timeout(SYNC_TIMEOUT) {
        Ok(Ok(())) => Ok(()),
        Ok(Err(err)) => Err(Failure::new(
            FailureKind::Failed,
            OPERATION,
            err.to_string(),
            "check the disks and the logs of both nodes",
        )),
        Err(_) => Err(Failure::new(
            FailureKind::TimedOut,
            OPERATION,
            "timed out waiting for the secondary to flush its disk",
            "try again",
        )),
    }
}

/// Starts the thread of directory `index`, which ends when the returned handler is dropped.
/// Returns `None` for a volume, whose own file system receives the calls.
pub(super) fn start_syncfs_thread(
    shared: &Arc<PrimaryShared>,
    index: usize,
) -> io::Result<Option<SyncfsHandler>> {
    let directory = &shared.directories[index];
    if directory.volume.is_some() {
        return Ok(None);
    }
    if !faults::is_periodic_flush_disabled() {
        directory.replicated_dir.changes.set_enabled(true);
    } else if needs_doorbell() && !faults::is_doorbell_forced() {
        return Ok(None);
    }

    // Each waiting call blocks a thread of its caller, which bounds the queue.
    let (sender, calls) = unbounded();
    let is_syncfs_received = Arc::new(AtomicBool::new(false));
    let flusher = Flusher {
        shared: shared.clone(),
        index,
        calls,
        is_syncfs_received: is_syncfs_received.clone(),
        unawaited: None,
    };
    std::thread::Builder::new()
        .name("syncfs".into())
        .spawn(move || flusher.run())?;

    let writeback = directory.writeback.clone();
    Ok(Some(Box::new(move |call| {
        is_syncfs_received.store(true, SeqCst);
        // The helper only starts the writeback of mapped pages, and needs no flush of the disks.
        if call
            .caller
            .is_some_and(|caller| writeback.is_periodic_helper(caller))
        {
            return (call.done)(Ok(()));
        }
        if let Err(unsent) = sender.send(call) {
            (unsent.into_inner().done)(Err(Errno::IO));
        }
    })))
}

struct Flusher {
    shared: Arc<PrimaryShared>,
    index: usize,
    /// The `sync` and `syncfs` calls that are waiting.
    calls: Receiver<SyncfsCall>,
    is_syncfs_received: Arc<AtomicBool>,
    unawaited: Option<UnawaitedFlush>,
}

/// A flush of the secondary with `ack = "async"`. Only one runs at a time, so that they cannot pile
/// up there.
struct UnawaitedFlush {
    result: Receiver<Sys<()>>,
    /// True if a later call needs another flush after this one.
    needs_repeat: bool,
}

impl Flusher {
    fn directory(&self) -> &PrimaryDirectory {
        &self.shared.directories[self.index]
    }

    fn run(mut self) {
        let mut next_flush = Instant::now() + align_delay(FLUSH_INTERVAL);
        while !self.is_syncfs_received.load(SeqCst) {
            match receive_without_spinning(&self.calls, next_flush) {
                Ok(call) => self.serve_calls(call),
                Err(RecvTimeoutError::Timeout) if self.is_syncfs_received.load(SeqCst) => {}
                Err(RecvTimeoutError::Timeout) => {
                    next_flush = Instant::now() + align_delay(FLUSH_INTERVAL);
                    if let Err(failure) = self.flush_changes() {
                        tracing::debug!(%failure, "a periodic flush has failed");
                    }
                }
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }

        self.directory().replicated_dir.changes.set_enabled(false);
        loop {
            let unawaited = self.unawaited.as_ref();
            let remote_result = unawaited.map_or_else(never, |flush| flush.result.clone());
            select! {
                recv(self.calls) -> call => match call {
                    Ok(call) => self.serve_calls(call),
                    Err(_) => return,
                },
                // A secondary that cannot flush ends the session.
                recv(remote_result) -> _ => {
                    if self.unawaited.take().is_some_and(|flush| flush.needs_repeat) {
                        self.request_unawaited_flush();
                    }
                }
            }
        }
    }

    /// Serves `first` and all other waiting calls with one flush.
    fn serve_calls(&mut self, first: SyncfsCall) {
        let calls: Vec<SyncfsCall> = self.calls.try_iter().chain([first]).collect();
        let needs_writeback = calls.iter().any(|call| call.needs_writeback);
        let result = self
            .flush_for_application(needs_writeback)
            .map_err(|failure| {
                tracing::error!(%failure, "a call of `sync` or `syncfs` has failed");
                Errno::IO
            });
        // The kernel reports a disk error only once, and `sync` discards it.
        let result = match result {
            Ok(()) if self.shared.has_failed_flush() => Err(Errno::IO),
            result => result,
        };

        // Without its secondary, this node may acknowledge a flush only when the arbiter agrees.
        let complete_all = move |granted: Sys<()>| {
            for call in calls {
                (call.done)(result.and(granted));
            }
        };
        let replicated_dir = &self.directory().replicated_dir;
        replicated_dir.submit_barrier(Box::new(complete_all));
    }

    fn flush_for_application(&mut self, needs_writeback: bool) -> Result<(), Failure> {
        let directory = self.directory();
        let written_back = if needs_writeback {
            directory.writeback.write_back_mapped_pages(SYNC_TIMEOUT)
        } else {
            Ok(())
        };

        let sink = directory.replicated_dir.sink.as_ref();
        if sink.is_some_and(|sink| sink.are_flushes_awaited()) {
            wait_for_secondary(&flush_file_systems(&self.shared)?)?;
        } else {
            self.request_unawaited_flush();
            self.shared.flush_backing_fs()?;
        }
        written_back
    }

    fn request_unawaited_flush(&mut self) {
        if let Some(running) = &mut self.unawaited {
            running.needs_repeat = true;
            return;
        }
        self.unawaited = Some(UnawaitedFlush {
            result: request_secondary_flush(&self.shared),
            needs_repeat: false,
        });
    }

    /// Flushes what has changed since the last call. Waits for the secondary, so that flushes
    /// cannot pile up there.
    fn flush_changes(&self) -> Result<(), Failure> {
        let replicated_dir = &self.directory().replicated_dir;
        match replicated_dir.changes.take() {
            Unflushed::Objects(objects) if objects.is_empty() => return Ok(()),
            Unflushed::Objects(objects) => {
                let (sender, remote_result) = bounded(1);
                let done = Box::new(move |result| {
                    let _ = sender.try_send(result);
                });
                if replicated_dir.flush_objects(objects, done) {
                    return wait_for_secondary(&remote_result);
                }
            }
            Unflushed::Everything => {}
        }
        wait_for_secondary(&flush_file_systems(&self.shared)?)
    }
}
