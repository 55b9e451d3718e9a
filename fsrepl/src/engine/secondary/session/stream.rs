//! Prepares, serves and concludes the ordered connection of a session.

use super::error::ResyncBlocked;
use super::keepalive;
use super::{AdmittedDirectory, Secondary};
use crate::activity_log::PeerPosition;
use crate::apply::Exclude;
use crate::engine::records;
use crate::engine::rollback;
use crate::limits::{LAZY_MTIME_DELAY, RETRY_REPORT_DELAY};
use crate::objects::Housekeeper;
use crate::preserve::snapshot;
use crate::replica::secondary::{Session, SessionDirectory};
use fsrepl_net::transport::{self, ReaderThread};
use fsrepl_net::wire::{Established, FrameReader};
use fsrepl_types::report::{DataState, EngineReason, State};
use std::io;
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::thread::JoinHandle;

impl Secondary {
    pub(super) fn serve_replication_stream(
        self: &Arc<Secondary>,
        stream: TcpStream,
        established: Established,
    ) -> io::Result<()> {
        self.count_session();
        let (link, receiver) =
            transport::open_link(stream, self.options.transport, ReaderThread::Fixed)?;
        let objects = self
            .directories
            .iter()
            .map(|directory| directory.get_or_open_objects())
            .collect::<io::Result<Vec<_>>>()?;
        let needs_conflict_copy = self.identity().is_some_and(|it| it.needs_conflict_copy());
        let session_number = self.identity().map_or(0, |identity| identity.session);
        let mut discarded = Ok(());
        let (timeout, from, admitted) = {
            let current = self.current.lock();
            let Some(current) = current.as_ref() else {
                return Ok(());
            };
            for (directory, admitted) in self.directories.iter().zip(&current.directories) {
                let needs_conflict_copy = needs_conflict_copy
                    || records::differences::load(&directory.meta_dir).is_some();
                match directory.discard_object_ids_that_may_differ_on_primary(
                    admitted,
                    current.incarnation,
                    needs_conflict_copy,
                ) {
                    Err(err) if needs_conflict_copy => {
                        discarded = Err(self.to_conflict_copy_error(directory, err));
                    }
                    other => other?,
                }
            }
            (current.timeout, current.from, current.directories.clone())
        };
        let (mut removed_patterns, mut directories) = (Vec::new(), Vec::new());
        for ((directory, admitted), objects) in self.directories.iter().zip(&admitted).zip(objects)
        {
            // A volume stays one until its data is replaced, because conflict copies
            // depend on that.
            if admitted.volume.is_some() || self.is_initial_sync_incomplete(directory) {
                objects.set_volume(&directory.meta_dir, admitted.volume);
            }
            removed_patterns
                .push(directory.mark_dirty_if_exclusions_removed(admitted.exclude.patterns())?);
            directories.push(SessionDirectory {
                name: directory.options.name.clone(),
                objects,
                meta_dir: directory.meta_dir.try_clone()?,
                exclude: admitted.exclude.clone(),
                activity_log: Some(directory.activity_log.clone()),
                peer_position: PeerPosition::new(directory.meta_dir.try_clone()?, session_number),
            });
        }
        let session = Session::new(directories, link, established.sealer, self.clone());
        match self.current.lock().as_mut() {
            // An active session answers queries, and these IDs may denote the wrong objects.
            Some(_) if discarded.is_err() => {}
            Some(current) => current.active_session = Some(session.clone()),
            None => return Ok(()),
        }
        self.primary_stopped_cleanly.store(false, SeqCst);
        *self.resync_status.lock() = Some(format!("resync from {}", from.ip()));
        if self.last_resync_failure.lock().is_none() {
            self.publish_resync_status();
        }

        let keepalive_thread = keepalive::spawn_monitor(self.clone(), session.clone(), timeout)?;
        let mtime_thread = spawn_mtime_writer(session.clone())?;
        let reader = FrameReader::new(receiver, established.opener);
        let prepared = self.resolve_shortage(&session, &admitted).and_then(|()| {
            discarded.map_err(ResyncBlocked::ConflictCopy)?;
            self.activate_snapshots(&session)?;
            self.save_conflict_copies_before_resync(&session, &admitted, &removed_patterns)
        });
        *self.declined.lock() = prepared.as_ref().err().map(ToString::to_string);
        self.status.notify_watchers();
        let ended = match prepared {
            Ok(()) => {
                // A copy that was waiting for space has only now become inconsistent, and the
                // keepalive thread reports no resync during the measurement.
                if self.status.get().0.data != DataState::Inconsistent
                    || session.elapsed() > RETRY_REPORT_DELAY
                {
                    self.publish_resync_status();
                }
                let ended = session.serve(reader);
                self.record_shortage_after_session(&session, &ended);
                ended
            }
            Err(err) => {
                // The next attempt shows whether that has made enough room.
                if err.is_out_of_space() {
                    self.discard_points_for_resync();
                }
                let reason = err.to_string();
                session.set_end_cause(reason.clone(), EngineReason::ResyncBlocked);
                session.decline_session(reader, &reason)
            }
        };
        self.points
            .unpin("replication from the primary was interrupted");
        let _ = keepalive_thread.join();
        let _ = mtime_thread.join();
        for directory in session.directories() {
            directory.objects.suspend_image_copies();
            if let Err(err) = directory.objects.reset_staging_dir() {
                tracing::warn!(
                    %err,
                    "failed to remove partially received files; this is retried at the next \
                     connection"
                );
            }
        }
        let (reason, code) = if self.primary_stopped_cleanly.load(SeqCst) {
            (
                "the primary stopped".to_owned(),
                EngineReason::PrimaryStopped,
            )
        } else {
            session.end_cause().unwrap_or_else(|| {
                (
                    format!("lost the primary: {ended}"),
                    EngineReason::PrimaryLost,
                )
            })
        };
        if session.has_failed()
            && session.has_been_in_sync()
            && !self.primary_stopped_cleanly.load(SeqCst)
        {
            self.mark_local_data_outdated();
        }
        let mut resync_status = self.resync_status.lock();
        let failed = resync_status.take().map(|_| reason.clone());
        let before = std::mem::replace(&mut *self.last_resync_failure.lock(), failed.clone());
        if !self.primary_stopped_cleanly.load(SeqCst) && (failed.is_none() || before != failed) {
            let is_requested = code == EngineReason::Quiesced || self.stopping.load(SeqCst);
            crate::warn_or_inform!(!is_requested, reason, "the replication session ended");
        }
        self.status
            .set(State::Wait, self.data_state(), reason, code);
        Ok(())
    }

    pub(super) fn count_session(&self) {
        if let Some(count) = &self.sessions_since_boot {
            count.fetch_add(1, SeqCst);
        }
    }

    pub(super) fn activate_snapshots(
        &self,
        session: &Session,
    ) -> Result<(), rollback::ActivateError> {
        let budget = self.options.snapshot_budget;
        let result = session.directories().iter().try_for_each(|directory| {
            rollback::activate_snapshot(&directory.objects, &directory.meta_dir, budget)
        });
        if let Err(rollback::ActivateError::NoSpace) = result {
            self.record_snapshot_failure(snapshot::DISK_FULL.into());
        }
        result
    }

    /// Saves the local data that the resync would overwrite as conflict copies. No operation of the
    /// session may be applied unless this succeeds.
    pub(super) fn save_conflict_copies_before_resync(
        self: &Arc<Secondary>,
        session: &Session,
        admitted: &[AdmittedDirectory],
        removed_patterns: &[Exclude],
    ) -> Result<(), ResyncBlocked> {
        let directories = || self.directories.iter().zip(admitted);
        for (directory, admitted) in directories() {
            directory.wait_for_scan(session, admitted.compare)?;
            // Moving the image is not intercepted, and must invalidate its conflict copies.
            session.directories()[directory.index]
                .objects
                .suspend_image_copies();
            self.move_preexisting_data_to_conflict_copy(directory, &admitted.exclude)?;
        }
        self.create_pending_conflict_copies(session, admitted)?;
        for ((directory, admitted), removed) in directories().zip(removed_patterns) {
            self.save_conflict_copy_of_lost_and_found(directory, &admitted.exclude)?;
            self.save_conflict_copy_of_formerly_excluded_files(
                directory,
                removed,
                &admitted.exclude,
            )?;
            self.save_threatened_differences(directory, admitted, session)?;
            let objects = &session.directories()[directory.index].objects;
            self.prepare_image(directory, admitted, objects)?;
        }
        Ok(())
    }

    /// Publishes the resync status, if the resync is still running.
    pub(super) fn publish_resync_status(&self) {
        let resync_status = self.resync_status.lock();
        if let Some(reason) = resync_status.as_ref()
            && !self.is_short_of_space()
        {
            self.status.set(
                State::Second,
                DataState::Inconsistent,
                reason.clone(),
                EngineReason::Resync,
            );
        }
    }
}

/// Starts the thread that writes pending modification times while the replication session lasts.
fn spawn_mtime_writer(session: Arc<Session>) -> io::Result<JoinHandle<()>> {
    std::thread::Builder::new()
        .name("times".into())
        .spawn(move || {
            let new_housekeeper = |_| Housekeeper::new(session.last_applied_seq());
            let mut housekeepers: Vec<_> =
                session.directories().iter().map(new_housekeeper).collect();
            let mut pause = LAZY_MTIME_DELAY;
            crate::os::sys::set_timer_slack(LAZY_MTIME_DELAY / 10);
            while !session.wait_for_end(pause) {
                let seq = session.last_applied_seq();
                pause = housekeepers
                    .iter_mut()
                    .zip(session.directories())
                    .map(|(housekeeper, directory)| {
                        directory.objects.image_trackers.close_removed();
                        housekeeper.write_mtimes_and_trim_table(&directory.objects, seq)
                    })
                    .min()
                    .unwrap_or(LAZY_MTIME_DELAY);
            }
        })
}
