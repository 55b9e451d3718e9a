//! Keeps the secondary's consistent copy until a resync is expected to fit.
//!
//! The state is not durable. After a restart, the resync is attempted with a snapshot, which is
//! always safe.

use super::error::{ResyncBlocked, SpaceError};
use super::{AdmittedDirectory, Secondary, SecondaryDirectory};
use crate::engine::rollback;
use crate::image_copy::SpaceDemand;
use crate::limits::{RESYNC_SPACE_MARGIN, RESYNC_SPACE_MAX_AGE};
use crate::os::free_space::is_file_system_full;
use crate::preserve::{conflict_copy, snapshot};
use crate::replica::secondary::{Session, SessionEnd, SessionObserver};
use crate::resync::space::{ResyncStep, Space, check_fit, measure_capacity, measure_tree};
use fsrepl_types::identity::Identity;
use fsrepl_types::report::DataState;
use rustix::fd::AsFd;
use rustix::fs::{fstat, fstatvfs};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Instant;

/// A lack of space that must be assessed before the next resync changes anything.
#[derive(Clone, Default)]
pub(super) struct Shortage {
    /// The reason why the resync cannot proceed with a snapshot, or `None` if that is worth trying.
    snapshot_failure: Option<String>,
    /// The space that the resync can reuse in each directory, once it has been measured. The trees
    /// do not change while the resync waits. The number of files that conflict copies pinned at
    /// that time reveals the removal of a copy.
    reclaimable: Option<(Vec<Space>, usize)>,
    /// The reason why the last session was declined.
    obstacle: Option<Arc<SpaceError>>,
    /// True if the last session found that the primary's data does not fit.
    is_rollback_due: bool,
    /// True if only a partly resynchronised tree was found too small. That estimate can be too low
    /// (Btrfs retains partly overwritten extents), so if the data fits right after the rollback,
    /// another attempt with a snapshot would only repeat the cycle.
    is_shortfall_unconfirmed: bool,
    is_waived: bool,
}

impl Secondary {
    pub(super) fn is_short_of_space(&self) -> bool {
        self.shortage.lock().is_some()
    }

    /// Records that the snapshot cannot be created or extended.
    pub(super) fn record_snapshot_failure(&self, reason: String) {
        self.shortage
            .lock()
            .get_or_insert_default()
            .snapshot_failure = Some(reason);
    }

    /// Records that a new snapshot has replaced any that failed.
    pub(super) fn clear_snapshot_failure(&self) {
        if let Some(shortage) = self.shortage.lock().as_mut()
            && !shortage.is_shortfall_unconfirmed
        {
            shortage.snapshot_failure = None;
        }
    }

    /// Records a shortage if that is what ended `session`.
    pub(super) fn record_shortage_after_session(&self, session: &Session, ended: &SessionEnd) {
        let is_full = |directory: &Arc<SecondaryDirectory>| {
            fstatvfs(&directory.root).is_ok_and(|usage| is_file_system_full(&usage))
        };
        let is_out_of_space =
            ended.is_out_of_space() || session.has_failed() && self.directories.iter().any(is_full);
        let failure = session
            .directories()
            .iter()
            .find_map(|directory| directory.objects.snapshot_writer()?.failure());
        let mut directories = session.directories().iter();
        let is_over_limit = directories.any(|directory| directory.objects.is_snapshot_over_limit());

        // The points make room first, and the next attempt shows whether that is enough.
        if is_out_of_space && !is_over_limit && self.discard_points_for_resync() {
            return;
        }
        match failure {
            Some(reason) => self.record_snapshot_failure(reason),
            None if !is_out_of_space => {}
            None if session.has_been_in_sync() => *self.shortage.lock() = Some(Shortage::default()),
            None => self.record_snapshot_failure(snapshot::DISK_FULL.into()),
        }
    }

    /// Lets the resync proceed unless it endangers the last consistent copy, and abandons a
    /// snapshot that is in its way.
    pub(super) fn resolve_shortage(
        &self,
        session: &Session,
        admitted: &[AdmittedDirectory],
    ) -> Result<(), ResyncBlocked> {
        let Some(shortage) = self.shortage.lock().clone() else {
            return Ok(());
        };
        let is_waived = shortage.is_waived || self.options.snapshot_budget == Some(0);
        if !is_waived && self.has_consistent_copy() {
            match self.check_space(session, admitted, &shortage) {
                // The snapshot stays, and the conflict copy reports its own lack of space.
                Err(SpaceError::TooSmall { .. })
                    if self.is_interrupted_by_conflict_copy(session) =>
                {
                    *self.shortage.lock() = None;
                    return Ok(());
                }
                // The space is measured again without the points.
                Err(SpaceError::TooSmall { .. }) if self.discard_points_for_resync() => {
                    return Err(self.record_obstacle(SpaceError::Unmeasured));
                }
                other => other.map_err(|err| self.record_obstacle(err))?,
            }
        }
        let waiver = shortage.is_waived.then_some("an operator waived it");
        if let Some(reason) = waiver.or(shortage.snapshot_failure.as_deref()) {
            // A rollback needs the snapshots of all directories, so none is worth keeping.
            for directory in &self.directories {
                snapshot::abandon_snapshot(&directory.meta_dir, reason)
                    .map_err(rollback::ActivateError::Discard)?;
            }
        }
        *self.shortage.lock() = None;
        Ok(())
    }

    fn is_interrupted_by_conflict_copy(&self, session: &Session) -> bool {
        let mut directories = session.directories().iter();
        self.data_state() == DataState::Inconsistent
            && directories.any(|directory| directory.objects.image_trackers.has_failed())
    }

    fn has_consistent_copy(&self) -> bool {
        let meta_dirs = Vec::from_iter(self.directories.iter().map(|dir| &dir.meta_dir));
        self.data_state() != DataState::Inconsistent
            || rollback::check_restorable(&meta_dirs, self.identity()).is_ok()
    }

    fn check_space(
        &self,
        session: &Session,
        admitted: &[AdmittedDirectory],
        shortage: &Shortage,
    ) -> Result<(), SpaceError> {
        let sizes: Option<Vec<_>> = admitted.iter().map(|directory| directory.size).collect();
        let (sizes, started) = (sizes.ok_or(SpaceError::Unmeasured)?, Instant::now());
        let demands = self
            .directories
            .iter()
            .map(|dir| conflict_copy::measure_space_demand(dir.root.as_fd(), &dir.meta_dir))
            .collect::<io::Result<Vec<_>>>()?;
        let pinned_files = demands.iter().map(|demand| demand.pinned.len()).sum();
        let reclaimable = match &shortage.reclaimable {
            Some((measured, pinned)) if *pinned == pinned_files => measured.clone(),
            _ => self
                .directories
                .iter()
                .zip(admitted)
                .map(|(directory, admitted)| {
                    self.measure_reclaimable(directory, admitted, &demands[directory.index])
                })
                .collect::<io::Result<_>>()?,
        };
        self.shortage.lock().get_or_insert_default().reclaimable =
            Some((reclaimable.clone(), pinned_files));
        // During a long walk, the primary may have grown or failed.
        if started.elapsed() > RESYNC_SPACE_MAX_AGE || session.end_cause().is_some() {
            return Err(SpaceError::Unmeasured);
        }
        let mut file_systems = BTreeMap::new();
        for directory in &self.directories {
            let device = fstat(&directory.root).map_err(io::Error::from)?.st_dev;
            // The subvolumes of one Btrfs have different device numbers, but share its space.
            let file_system = crate::os::sys::read_btrfs_fsid(directory.root.as_fd())
                .map_or(device.into(), u128::from_le_bytes);
            let empty = (directory, Space::default(), Space::default());
            let (_, needed, reusable) = file_systems.entry(file_system).or_insert(empty);
            *needed = needed.saturating_add(sizes[directory.index]);
            // With a snapshot, the resync can safely find out how many blocks really differ.
            if shortage.snapshot_failure.is_some() {
                // The space that the copies must leave free also serves as the minimum margin.
                let demand = demands[directory.index].max_bytes();
                let extra = demand.saturating_sub(*RESYNC_SPACE_MARGIN.start());
                needed.bytes = needed.bytes.saturating_add(extra);
            }
            *reusable = reusable.saturating_add(reclaimable[directory.index]);
        }
        let step = match shortage.snapshot_failure {
            Some(_) => ResyncStep::AbandonSnapshot,
            None => ResyncStep::Start,
        };
        for (directory, needed, reusable) in file_systems.into_values() {
            let capacity = measure_capacity(directory.root.as_fd(), needed, reusable)?;
            check_fit(needed, capacity, step).map_err(|shortfall| SpaceError::TooSmall {
                path: directory.path.clone(),
                shortfall,
                has_copies: pinned_files > 0,
            })?;
        }
        Ok(())
    }

    fn measure_reclaimable(
        &self,
        directory: &SecondaryDirectory,
        admitted: &AdmittedDirectory,
        demand: &SpaceDemand,
    ) -> io::Result<Space> {
        // Blocks are allocated and unshared only when they are written back.
        crate::io::flush_file_system(&directory.root)
            .inspect_err(|_| self.record_flush_failure())?;
        let tree = measure_tree(
            directory.root.as_fd(),
            &admitted.exclude,
            |path, inode| snapshot::holds_old_data(path) && !demand.pinned.contains(&inode),
            &self.stopping,
        )?;
        Ok(tree.saturating_add(snapshot::measure_clones(&directory.meta_dir)?))
    }

    fn record_obstacle(&self, err: SpaceError) -> ResyncBlocked {
        let is_unchanged = self.data_state() != DataState::Inconsistent;
        let mut shortage = self.shortage.lock();
        let shortage = shortage.get_or_insert_default();
        if matches!(err, SpaceError::TooSmall { .. }) {
            shortage.is_rollback_due = !is_unchanged;
            shortage.is_shortfall_unconfirmed = !is_unchanged;
        }
        let cause = match (err, shortage.obstacle.take()) {
            (SpaceError::Unmeasured, Some(previous)) => previous,
            (err, _) => Arc::new(err),
        };
        shortage.obstacle = Some(cause.clone());
        ResyncBlocked::Space {
            module: self.options.name.clone(),
            cause,
        }
    }

    /// Restores the snapshot if the session with `sender`, which must have ended, found that the
    /// resync cannot complete.
    pub(super) fn roll_back_if_resync_cannot_fit(&self, sender: &Identity) {
        let is_due = self
            .shortage
            .lock()
            .as_mut()
            .is_some_and(|shortage| std::mem::take(&mut shortage.is_rollback_due));
        if !is_due || self.is_quiesced() || self.stopping.load(SeqCst) {
            return;
        }
        // A rollback would invalidate conflict copies that refer to the live files, or make the
        // next session copy everything once more. The operator can still request it.
        let has_no_copies = |directory: &Arc<SecondaryDirectory>| {
            conflict_copy::list_copies(&directory.meta_dir).is_ok_and(|copies| copies.is_empty())
        };
        if sender.state.origin().may_lack_writes() || !self.directories.iter().all(has_no_copies) {
            return;
        }
        if let Err(err) = self.restore_snapshot(false) {
            tracing::warn!(%err, "failed to roll back the resync; this is retried");
        }
    }

    /// Discards the measurement that a complete or partial rollback has made obsolete.
    pub(super) fn forget_reclaimable_space(&self) {
        if let Some(shortage) = self.shortage.lock().as_mut() {
            shortage.reclaimable = None;
        }
    }

    /// Allows the next resync to run without a snapshot. Returns false if no resync is waiting for
    /// space.
    pub fn waive_snapshot(&self, dry_run: bool) -> bool {
        let mut shortage = self.shortage.lock();
        let Some(shortage) = shortage.as_mut().filter(|found| found.obstacle.is_some()) else {
            return false;
        };
        if !dry_run {
            shortage.is_waived = true;
            tracing::warn!("an operator waived the pre-resync snapshot");
        }
        true
    }
}
