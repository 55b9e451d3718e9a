//! The flushes that the primary requests, and the threads that perform them.

use super::error::{RecordError, SessionEnd};
use super::{Session, SessionDirectory};
use crate::apply::remote::FlushSet;
use crate::faults::inject_fault_at;
use crate::id::{ObjectId, Seq};
use crate::io::Pool;
use crate::latency::Stopwatch;
use crate::limits::{INLINE_FLUSH_PAUSE, INLINE_FLUSH_US, IO_THREADS};
use crate::objects::FlushTarget;
use crate::op::{self, kind};
use crate::os::probe_file::write_probe_file;
use crate::parallel::map_in_parallel;
use crate::resync::secondary::Purger;
use fsrepl_net::wire::Header;
use rustix::io::Errno;
use std::io;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

/// The reason why a flush request was not completed.
#[derive(Debug, thiserror::Error)]
pub(super) enum FlushError {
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

/// A flush request.
pub(super) struct Flush {
    pub seq: Seq,
    /// The index of the directory to flush. It does not apply to a flush of all directories.
    pub directory: usize,
    pub scope: FlushScope,
    pub stopwatch: Stopwatch,
}

pub(super) enum FlushScope {
    Objects(FlushSet, FlushTarget),
    /// Flushes all directories. The list holds the ID high-water mark of each.
    All(Barrier, Vec<ObjectId>),
    /// Records only the checkpoint with this number.
    LightCheckpoint(u32),
}

/// The purpose of a flush of all directories.
#[derive(Clone, Copy)]
pub(super) enum Barrier {
    /// A checkpoint with this number. The number is 0 for a flush requested by `understudy sync`.
    Checkpoint(u32),
    InSync,
    /// A clean shutdown, which is the checkpoint with this number.
    CleanShutdown(u32),
}

/// The threads that perform the flushes of a session.
pub(super) struct FlushPools {
    /// One pool for each directory, so that a slow disk does not delay the flushes of another.
    pub directories: Vec<Pool>,
    /// One thread for the flushes of all directories, which must complete in order.
    pub all: Pool,
}

impl FlushPools {
    pub(super) fn new(directories: usize) -> io::Result<FlushPools> {
        Ok(FlushPools {
            directories: (0..directories)
                .map(|_| Pool::new("flush", IO_THREADS))
                .collect::<io::Result<_>>()?,
            all: Pool::new("checkpoint", 1)?,
        })
    }

    pub(super) fn wait_until_idle(&self) {
        let pools = self.directories.iter().chain([&self.all]);
        pools.for_each(Pool::wait_until_idle);
    }
}

/// Decides whether the session thread performs a flush itself. That has the lowest latency if no
/// other operation is waiting and the disk is fast. Otherwise one flush would delay all operations.
pub(super) struct InlineFlushPolicy {
    /// False if the directories are on several file systems. One of them could become slow at any
    /// time and must not delay the others.
    is_enabled: bool,
    /// The number of upcoming flushes that go to the pool, because operations queued up behind the
    /// last inline flush.
    backoff: u32,
}

impl InlineFlushPolicy {
    pub(super) fn new(session: &Session) -> InlineFlushPolicy {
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

    pub(super) fn should_flush_inline(&mut self, session: &Session) -> bool {
        if self.backoff > 0 {
            self.backoff -= 1;
            return false;
        }
        self.is_enabled
            && session.flush_us.load(SeqCst) <= INLINE_FLUSH_US
            && !session.link.wait_readable(Duration::ZERO).unwrap_or(true)
    }

    pub(super) fn pause_inline_flushes_if_ops_queued(&mut self, session: &Session) {
        if session.link.wait_readable(Duration::ZERO).unwrap_or(true) {
            self.backoff = INLINE_FLUSH_PAUSE;
        }
    }
}

impl Session {
    /// Performs a flush in a pool. A failure closes the connection,
    /// which the session's thread notices.
    pub(super) fn run_queued_flush(&self, job: &Flush) {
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
    pub(super) fn flush_position(&self, directory: usize) {
        let record = &self.directories[directory].peer_position;
        if let Err(err) = record.run_scheduled_flush() {
            self.close_after_flush_failure(directory, &self.record_flush_failure(directory, err));
        }
    }

    /// Performs a probe, and acknowledges it if it succeeds. A failure does not end the session,
    /// because no replicated data is affected. The disk probe decides whether the disk has failed.
    pub(super) fn perform_probe(&self) {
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
    pub(super) fn flush_and_acknowledge(&self, job: &Flush) -> Result<(), SessionEnd> {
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
    pub(super) fn close_after_flush_failure(&self, directory: usize, err: &FlushError) {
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
    pub(super) fn record_flush_failure(&self, directory: usize, err: Errno) -> FlushError {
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
