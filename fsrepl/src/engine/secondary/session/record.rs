//! Records the progress that a session reports.

use super::Secondary;
use super::directory;
use crate::engine::rollback;
use crate::id::ObjectId;
use crate::identity::{CheckpointRecord, boot_id};
use crate::os::reserve::DiskError;
use crate::replica::secondary::{RecordError, SessionObserver};
use fsrepl_types::identity::Side;
use fsrepl_types::report::{DataState, EngineReason, State};
use std::sync::atomic::Ordering::SeqCst;

impl Secondary {
    fn raise_id_high_water(&self, high_water: &[ObjectId]) -> Result<(), RecordError> {
        self.directories
            .iter()
            .zip(high_water)
            .try_for_each(|(directory, id)| directory.activity_log.raise_id_high_water(*id))
            .map_err(RecordError::ActivityLog)
    }
}

impl SessionObserver for Secondary {
    fn record_in_sync(&self, high_water: &[ObjectId]) -> Result<(), RecordError> {
        let (sender, from) = {
            let current = self.current.lock();
            let current = current.as_ref().ok_or(RecordError::SessionClosed)?;
            (current.sender.clone(), current.from)
        };
        // The tree is complete and flushed, unless a snapshot has refused a change that no
        // operation waited for, such as a deferred modification time.
        for directory in &self.directories {
            let writer = directory
                .objects
                .lock()
                .as_ref()
                .and_then(|open| open.snapshot_writer());
            if writer.is_some_and(|writer| !writer.make_expendable()) {
                return Err(RecordError::SnapshotFailed);
            }
        }
        // Clear the activity log before recording the in-sync state, because that state implies
        // that the log holds only later changes.
        for (directory, high_water) in self.directories.iter().zip(high_water) {
            directory
                .clear_activity_log(*high_water)
                .map_err(RecordError::ActivityLog)?;
        }
        let boot = boot_id().unwrap_or_default();
        self.update_identity(|identity| {
            identity.adopt_history(&sender);
            identity.checkpoint = sender.checkpoint + 1;
            identity.record_in_sync(Side::Secondary, boot);
            identity.last_sync = Some(crate::engine::control::responses::format_rfc3339(
                std::time::SystemTime::now(),
            ));
        })?;
        for directory in &self.directories {
            rollback::drop_snapshot(directory.objects.lock().as_deref(), &directory.meta_dir);
            directory.end_image_protection();
            *directory.copy_attempt.lock() = directory::CopyAttempt::NotFailed;
        }
        *self.last_rejection.lock() = None;

        let mut resync_status = self.resync_status.lock();
        *resync_status = None;
        self.status.set(
            State::Second,
            DataState::Uptodate,
            format!("in sync with {}", from.ip()),
            EngineReason::InSync,
        );
        Ok(())
    }

    fn record_checkpoint(&self, high_water: &[ObjectId], number: u32) -> Result<(), RecordError> {
        self.raise_id_high_water(high_water)?;
        self.update_identity(|identity| {
            // Light checkpoints may have overtaken this one.
            identity.checkpoint = identity.checkpoint.max(number.into());
            if identity.data_state() == DataState::Uptodate {
                identity.last_sync = Some(crate::engine::control::responses::format_rfc3339(
                    std::time::SystemTime::now(),
                ));
            }
        })?;
        self.identity.advance_revision();
        // The daemon needs the number to recognise an older image of the primary.
        self.status.notify_watchers();
        Ok(())
    }

    fn record_light_checkpoint(&self, number: u32) -> Result<(), RecordError> {
        let identity = self.identity().ok_or(RecordError::NotAReplica)?;
        let record = CheckpointRecord::new(&identity, number.into());

        // Without space, storing the identity would risk the reserve, which a takeover needs. The
        // number then becomes durable with the next full checkpoint or at the end of the session.
        // A crash before that makes this node look older than it is, which is safe.
        let written = self.identity.write_checkpoint(record);
        if written.is_err_and(|err| !err.is_out_of_space()) {
            self.update_identity(|identity| identity.checkpoint = record.advance(identity))?;
        } else {
            self.identity.publish_checkpoint(record);
        }
        self.status.notify_watchers();
        Ok(())
    }

    fn record_clean_shutdown(
        &self,
        high_water: &[ObjectId],
        number: u32,
    ) -> Result<(), RecordError> {
        self.primary_stopped_cleanly.store(true, SeqCst);
        self.raise_id_high_water(high_water)?;
        self.update_identity(|identity| {
            identity.checkpoint = identity.checkpoint.max(number.into());
            identity.record_clean_close();
        })?;
        self.identity.advance_revision();
        Ok(())
    }

    fn record_flush_failure(&self) {
        self.identity.record_failed_flush();
        self.status.notify_watchers();
    }
}
