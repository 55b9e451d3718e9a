//! The operator's access to the pre-resync snapshot.

use super::{Secondary, SecondaryDirectory};
use crate::engine::records::consistency;
use crate::engine::rollback;
use crate::preserve::snapshot;
use fsrepl_types::report::{EngineReason, Failure, FailureKind, State};
use std::io;
use std::sync::atomic::Ordering::SeqCst;

impl Secondary {
    /// Returns the status of the directory's snapshot of a running or interrupted resync.
    pub fn snapshot_status(
        &self,
        directory: &SecondaryDirectory,
    ) -> Option<snapshot::SnapshotStatus> {
        let writer = directory
            .objects
            .lock()
            .as_ref()
            .and_then(|objects| objects.snapshot_writer());
        // Hold the lock, so that the replica's metadata and the snapshot status are read from the
        // same session.
        let identity = self.identity.lock();
        let mut status = consistency::read_snapshot_status(
            &directory.meta_dir,
            identity.as_ref()?,
            self.options.snapshot_budget,
        )?;
        drop(identity);
        status.bytes = writer.map(|writer| writer.used_bytes());
        Some(status)
    }

    /// Returns true if the data is outdated and known to be only crash-consistent.
    pub fn is_crash_consistent(&self, directory: &SecondaryDirectory) -> bool {
        self.identity().is_some_and(|identity| {
            consistency::is_crash_consistent(&directory.meta_dir, &identity)
        })
    }

    /// Restores the pre-resync snapshot. With `dry_run`, only checks that this is possible.
    pub fn restore_snapshot(
        &self,
        dry_run: bool,
    ) -> Result<Option<snapshot::RollbackReport>, Failure> {
        // No primary may be admitted between the checks and setting `restoring`.
        let admission_lock = self.admission_lock.lock();
        let meta_dirs: Vec<_> = self
            .directories
            .iter()
            .map(|directory| &directory.meta_dir)
            .collect();
        let identity = rollback::check_restorable(&meta_dirs, self.identity())?;
        {
            let current = self.current.lock();
            let refused = |cause: &str, hint: &str| {
                Failure::new(
                    FailureKind::Refused,
                    "cannot restore the pre-resync snapshot",
                    cause,
                    hint,
                )
            };
            if current.is_some() {
                return Err(refused(
                    "a primary is connected, and the resync is in progress",
                    "wait for it to complete, or stop the primary first",
                ));
            }
            if dry_run {
                return Ok(None);
            }
            if self.restoring.swap(true, SeqCst) {
                return Err(refused(
                    "a restore is already in progress",
                    "wait for it to complete",
                ));
            }
        }
        drop(admission_lock);
        let operation = "cannot restore the pre-resync snapshot";
        let hint = "check the file system of the directory and this node's log";
        let outcome = self
            .directories
            .iter()
            .map(|directory| directory.get_or_open_objects())
            .collect::<io::Result<Vec<_>>>()
            .map_err(|err| Failure::new(FailureKind::Failed, operation, err.to_string(), hint))
            .and_then(|objects| {
                rollback::restore_snapshot(&objects, &meta_dirs, &identity, |change| {
                    self.update_identity(change)
                        .map_err(|err| err.into_failure(operation, hint))
                })
            });
        self.forget_reclaimable_space();
        self.restoring.store(false, SeqCst);
        let report = outcome?;
        let reason = "the pre-resync snapshot was restored".to_owned();
        self.status.set(
            State::Wait,
            self.data_state(),
            reason,
            EngineReason::SnapshotRestored,
        );
        Ok(Some(report))
    }
}
