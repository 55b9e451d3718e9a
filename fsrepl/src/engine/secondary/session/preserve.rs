//! The conflict copy that must exist before a resync overwrites this replica.
//! `docs/internals/design-resync.md` lists all paths that destroy data.

use super::directory::CopyAttempt;
use super::error::{ConflictCopyError, ResyncBlocked};
use super::{AdmittedDirectory, Secondary, SecondaryDirectory};
use crate::activity_log::DirtySet;
use crate::engine::admission::has_lost_split_brain;
use crate::identity::boot_id;
use crate::limits::{CONFLICT_COPY_BACKOFF, CONFLICT_COPY_RETRY_SPACE};
use crate::objects::Objects;
use crate::os::free_space::measure_free_bytes;
use crate::preserve::conflict_copy::{self, Budget, Provenance};
use crate::replica::Compare;
use crate::replica::secondary::{RecordError, Session};
use fsrepl_types::identity::{ConflictCopy, ConflictScope, Identity, Role};
use std::io;
use std::sync::Arc;
use std::time::Instant;

impl Secondary {
    /// Makes the outstanding conflict copies, if any, and then records that the resync begins.
    ///
    /// # Errors
    /// After an error, the data is unchanged, the need for a conflict copy stays recorded on disk,
    /// and no operation of the session may be applied.
    pub(super) fn create_pending_conflict_copies(
        &self,
        session: &Session,
        admitted: &[AdmittedDirectory],
    ) -> Result<(), ResyncBlocked> {
        let identity = self.identity().ok_or(RecordError::NotAReplica)?;
        let boot = boot_id().unwrap_or_default();
        let fulfilled = identity.conflict_copy;
        match fulfilled {
            // A scan recorded this after the admission, and may not have marked its findings dirty
            // yet. The next session waits for that scan.
            ConflictCopy::Required {
                session: number, ..
            } if number > identity.session => return Err(ResyncBlocked::MoreToCopy),
            // An empty copy would only cause a warning, for example in a module without data.
            ConflictCopy::Required { .. } if !self.directories.iter().any(|dir| dir.has_data()) => {
            }
            ConflictCopy::Required {
                scope,
                session: number,
            } => {
                let after_split_brain = match &*self.current.lock() {
                    Some(primary) => has_lost_split_brain(&identity, &primary.sender, &boot),
                    None => return Err(ResyncBlocked::SessionClosed),
                };
                let id = conflict_copy::choose_copy_id_for_all_directories(
                    self.directories.iter().map(|directory| &directory.meta_dir),
                    identity.current,
                    |copy| copy.session == Some(number),
                );
                for (directory, admitted) in self.directories.iter().zip(admitted) {
                    let after_power_cut =
                        scope == ConflictScope::Unflushed && admitted.compare == Compare::Changed;
                    let provenance = Provenance {
                        shared_id: Some(&id),
                        generation: identity.current,
                        session: Some(number),
                        after_power_cut,
                        after_split_brain,
                        reason: if after_power_cut {
                            "both nodes lost power, and their unflushed writes may differ"
                        } else {
                            "a resync replaced data that the primary lacked"
                        },
                    };
                    let objects = &session.directories()[directory.index].objects;
                    self.attempt_conflict_copy(directory, || {
                        directory.write_conflict_copy(
                            objects,
                            admitted,
                            (&identity, &boot),
                            scope,
                            provenance,
                        )?;
                        Ok(crate::faults::inject_disk_fault_at("conflict-copy-made")?)
                    })?;
                }
            }
            _ if identity.state.last_activity().is_none() => return Ok(()),
            // Since this session was admitted, an operator has waived the conflict copy, or a
            // shortage of space has been resolved.
            ConflictCopy::NotRequired | ConflictCopy::Waived => {}
        }
        let mut may_apply = false;
        self.update_identity(|identity| {
            if identity.conflict_copy == fulfilled {
                identity.conflict_copy = ConflictCopy::NotRequired;
            }
            identity.begin_receiving(boot);
            may_apply = !identity.needs_conflict_copy();
        })?;
        may_apply.then_some(()).ok_or(ResyncBlocked::MoreToCopy)
    }

    /// Runs `copy`, unless an operator has waived it, or it failed recently and no space has been
    /// freed since. Every conflict copy that blocks a resync goes through here.
    pub(super) fn attempt_conflict_copy(
        &self,
        directory: &SecondaryDirectory,
        copy: impl FnOnce() -> io::Result<()>,
    ) -> Result<(), ResyncBlocked> {
        let free_bytes = || measure_free_bytes(&directory.root).unwrap_or(0);
        match &*directory.copy_attempt.lock() {
            CopyAttempt::Waived => return Ok(()),
            CopyAttempt::Failed {
                retry_at,
                free_bytes: previous_free_bytes,
                err,
            } if Instant::now() < *retry_at
                && free_bytes() < previous_free_bytes + CONFLICT_COPY_RETRY_SPACE =>
            {
                return Err(ResyncBlocked::ConflictCopy(err.clone()));
            }
            CopyAttempt::NotFailed | CopyAttempt::Failed { .. } => {}
        }
        let started = Instant::now();
        let result = copy().map_err(|err| self.to_conflict_copy_error(directory, err));
        let mut attempt = directory.copy_attempt.lock();
        if !matches!(*attempt, CopyAttempt::Waived) {
            *attempt = match &result {
                Ok(()) => CopyAttempt::NotFailed,
                Err(err) => CopyAttempt::Failed {
                    retry_at: Instant::now() + started.elapsed() * CONFLICT_COPY_BACKOFF,
                    free_bytes: free_bytes(),
                    err: err.clone(),
                },
            };
        }
        drop(attempt);
        self.status.notify_watchers();
        result.map_err(ResyncBlocked::ConflictCopy)
    }

    pub(super) fn to_conflict_copy_error(
        &self,
        directory: &SecondaryDirectory,
        err: io::Error,
    ) -> Arc<ConflictCopyError> {
        Arc::new(ConflictCopyError {
            module: self.options.name.clone(),
            path: directory.path.clone(),
            err,
        })
    }

    /// Returns the reason why no resync can begin, or `None` if it is not blocked.
    pub fn resync_blocked_reason(&self) -> Option<String> {
        // A shortage is assessed before any conflict copy is attempted.
        if self.is_short_of_space() {
            return self.declined.lock().clone();
        }
        for directory in &self.directories {
            match &*directory.copy_attempt.lock() {
                CopyAttempt::Failed { err, .. } => return Some(err.to_string()),
                CopyAttempt::Waived => return None,
                CopyAttempt::NotFailed => {}
            }
        }
        self.declined.lock().clone()
    }

    /// Allows the next resync to proceed without the outstanding conflict copy. Returns false if
    /// none is outstanding.
    pub fn waive_conflict_copy(&self, dry_run: bool) -> Result<bool, RecordError> {
        let is_outstanding = self
            .identity()
            .is_some_and(|current| current.needs_conflict_copy())
            || self.directories.iter().any(|directory| {
                matches!(*directory.copy_attempt.lock(), CopyAttempt::Failed { .. })
            });
        if is_outstanding && !dry_run {
            self.update_identity(|identity| {
                if identity.needs_conflict_copy() {
                    identity.conflict_copy = ConflictCopy::Waived;
                }
            })?;
            for directory in &self.directories {
                *directory.copy_attempt.lock() = CopyAttempt::Waived;
            }
            self.status.notify_watchers();
            tracing::warn!(
                "an operator chose to skip the conflict copy; the next resync discards the data \
                 that only this node has"
            );
        }
        Ok(is_outstanding)
    }
}

impl SecondaryDirectory {
    fn write_conflict_copy(
        &self,
        objects: &Objects,
        admitted: &AdmittedDirectory,
        (identity, boot): (&Identity, &str),
        scope: ConflictScope,
        provenance: Provenance<'_>,
    ) -> io::Result<()> {
        // If the resync cannot rely on the activity logs to find the differences, neither can the
        // conflict copy, so it must cover everything.
        let scope = match admitted.compare {
            Compare::Changed => scope,
            Compare::Attributes | Compare::Content => ConflictScope::Everything,
        };
        // The engine may have exited between finishing the copy and recording that.
        let is_done = |tree: &conflict_copy::Manifest| {
            (tree.generation, tree.session) == (provenance.generation, provenance.session)
                && (scope != ConflictScope::Everything || tree.whole)
        };
        if conflict_copy::list_copies(&self.meta_dir)?
            .iter()
            .any(is_done)
        {
            // The conflict copy exists already. Flush again, because its last flush may have
            // failed.
            return Ok(crate::io::flush_file_system(&self.meta_dir)?);
        }
        let mut dirty = match scope {
            // A recreated object table cannot tell to which files the regions belong.
            _ if objects.table.id_high_water().0 == 0 => DirtySet::everything(),
            ConflictScope::Changes => self.activity_log.dirty_regions(),
            ConflictScope::Unflushed if identity.state.role() == Role::Primary => {
                self.activity_log.dirty_regions()
            }
            ConflictScope::Unflushed | ConflictScope::ChangesOfBoth => {
                self.activity_log.dirty_regions().union(&admitted.dirty)
            }
            ConflictScope::Everything => DirtySet::everything(),
        };
        if !conflict_copy::has_dirty_objects(objects, &dirty) {
            return Ok(());
        }
        let mut budget = Budget::from_free_space(&self.root)?;
        let is_cache_lost =
            scope == ConflictScope::ChangesOfBoth || identity.has_lost_page_cache(boot);
        let fits = || conflict_copy::can_copy_everything(objects, &self.meta_dir, &budget);
        match scope {
            _ if objects.provisioning().is_some() => {}
            ConflictScope::Unflushed => budget.defer_large_files(objects),
            // This replica has diverged. An application can start on the complete tree, but not on
            // single files.
            ConflictScope::Changes if fits()? => dirty = DirtySet::everything(),
            // More than unflushed writes may differ, so whole files are preferred if they fit.
            _ if is_cache_lost && !fits()? => budget.defer_large_files(objects),
            _ => {}
        }
        let copy = conflict_copy::save_changes_as_conflict_copy(
            objects,
            &self.meta_dir,
            (&dirty, &admitted.exclude),
            provenance,
            budget,
        )?;
        if let Some(tree) = copy {
            crate::warn_or_inform!(
                !tree.after_power_cut,
                id = tree.id,
                files = tree.files,
                bytes = tree.bytes,
                "made a conflict copy of data that the primary may lack; see `understudy conflicts`"
            );
        }
        Ok(())
    }
}
