//! Ends the replication, for a change of roles or before the engine exits.

use super::Secondary;
use super::error::QuiesceError;
use crate::engine::records::consistency;
use crate::limits::{SESSION_CLOSE_TIMEOUT, STOP_CHECKPOINT_TIMEOUT};
use crate::parallel::map_in_parallel;
use crate::replica::secondary::SessionObserver;
use fsrepl_types::report::{DataState, EngineReason};
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

impl Secondary {
    /// Closes the session permanently and admits no primary until the engine restarts. All applied
    /// operations are durable when this returns.
    pub fn quiesce_replication(&self) -> Result<(), QuiesceError> {
        self.close_session_permanently()?;
        self.flush_replica_after_disconnect()
    }

    /// Closes the session and admits no primary until the engine restarts. Anything that the old
    /// session still sends is dropped.
    pub(super) fn close_session_permanently(&self) -> Result<(), QuiesceError> {
        self.quiesced.store(true, SeqCst);
        self.points
            .interrupt_backup("this node stopped being the secondary");
        // Wait for any admission in progress, so that its primary is visible in `current` below.
        drop(self.admission_lock.lock());
        let deadline = Instant::now() + SESSION_CLOSE_TIMEOUT;
        loop {
            let current = self.current.lock();
            let Some(existing) = current.as_ref() else {
                return Ok(());
            };
            if let Some(session) = &existing.active_session {
                session.close_with_reason(
                    "this node disconnected from the primary to prepare for a change of roles"
                        .into(),
                    EngineReason::Quiesced,
                );
            }
            drop(current);
            if Instant::now() > deadline {
                return Err(QuiesceError::Timeout);
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    pub(super) fn flush_replica_after_disconnect(&self) -> Result<(), QuiesceError> {
        let results = map_in_parallel(&self.directories, |directory| {
            directory.persist_object_ids();
            crate::io::flush_file_system(&directory.root)
                .inspect_err(|err| directory.disk_errors.record_failed_flush(*err))
                .map_err(|err| QuiesceError::Flush {
                    path: directory.path.clone(),
                    err,
                })
        });
        results
            .into_iter()
            .collect::<Result<(), _>>()
            .inspect_err(|_| self.record_flush_failure())?;
        self.flushed_on_close.store(true, SeqCst);
        let state = self.identity().map(|identity| identity.state);
        if state.is_some_and(|state| state.mark_secondary_flushed() != state)
            && let Err(err) = self.update_identity(|identity| {
                identity.state = identity.state.mark_secondary_flushed()
            })
        {
            tracing::warn!(
                %err,
                "failed to record that the replica was flushed; after a reboot, it is treated as \
                 if this node had crashed"
            );
        }
        self.identity.advance_revision();
        Ok(())
    }

    /// Prepares for the engine's exit. Unless the local data is inconsistent, it is flushed, so
    /// that it is still preferred to a crashed primary's data after a reboot of this node.
    pub fn prepare_for_exit(&self) {
        if self.data_state() == DataState::Inconsistent {
            return self
                .directories
                .iter()
                .for_each(|directory| directory.persist_object_ids());
        }
        // A promotion calls `quiesce_replication` first and should not wait for a second flush.
        if !self.flushed_on_close.load(SeqCst)
            && let Err(err) = self.quiesce_replication()
        {
            return tracing::error!(%err, "failed to flush the replica and record a clean stop");
        }
        if let Some(identity) = self.identity() {
            for directory in &self.directories {
                consistency::record_clean_secondary_stop(&directory.meta_dir, &identity);
            }
        }
    }

    /// Stops replication cleanly. The primary continues degraded, and this copy is outdated from
    /// then on.
    pub fn stop(&self) {
        self.stopping.store(true, SeqCst);
        self.attempt_last_checkpoint();
        let active_session = self.active_session();
        // A session stays in `current` briefly after it has ended. Ignore such a session: its
        // primary cannot be told to continue alone, so this copy need not be marked outdated.
        let Some(session) = active_session.filter(|session| !session.has_ended()) else {
            return;
        };
        session.report_failure_to_primary("the secondary was stopped");
        // The primary closes the connection once it has recorded that it continues degraded.
        let deadline = Instant::now() + Duration::from_secs(2);
        while self.current.lock().is_some() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(5));
        }
        session.close();
        if session.has_been_in_sync() && !self.primary_stopped_cleanly.load(SeqCst) {
            self.mark_local_data_outdated();
        }
    }

    /// Attempts a checkpoint, so that the next resync can skip all earlier writes.
    fn attempt_last_checkpoint(&self) {
        // The daemon waits for two promotion delays, each of which exceeds the session's timeout.
        let timeout = self
            .current
            .lock()
            .as_ref()
            .map(|current| current.timeout * 2);
        if let Some((session, timeout)) = self.active_session().zip(timeout)
            && session.has_been_in_sync()
            && !self.primary_stopped_cleanly.load(SeqCst)
            && let Err(err) = session.request_checkpoint(timeout.min(STOP_CHECKPOINT_TIMEOUT))
        {
            tracing::debug!(%err, "failed to request a checkpoint before stopping");
        }
    }
}
