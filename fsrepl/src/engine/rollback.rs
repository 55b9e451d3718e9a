//! The lifecycle of the pre-resync snapshot. It is maintained while a resync runs, restored on
//! request if the resync is interrupted, and dropped when the resync completes.

use super::offline::OfflineReplica;
use super::records::consistency::{self, FlushRecord, SnapshotPlan};
use crate::faults::inject_disk_fault_at;
use crate::id::ObjectId;
use crate::identity::{boot_id, create_meta_dir};
use crate::objects::{Objects, SnapshotWriter};
use crate::os::reserve::DiskError;
use crate::preserve::snapshot::{self, Consistency, RollbackReport, Snapshot, Stage, UndoHeader};
use fsrepl_types::identity::Identity;
use fsrepl_types::report::{DataState, Failure, FailureKind};
use rustix::fd::OwnedFd;
use rustix::fs::fstat;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use uuid::Uuid;

/// The reason why the pre-resync snapshot cannot be activated for a session.
#[derive(Debug, thiserror::Error)]
pub(super) enum ActivateError {
    #[error(
        "failed to open the pre-resync snapshot: {0}; check the disk, or set `snapshot_budget` (or \
         --snapshot-budget) to 0 to resync without the snapshot"
    )]
    Open(#[source] io::Error),
    #[error("there is no space for the pre-resync snapshot; the resync is retried automatically")]
    NoSpace,
    #[error("failed to remove an unusable pre-resync snapshot: {0}; check the disk")]
    Discard(#[source] io::Error),
}

/// Creates the pre-resync snapshots of all directories for a session with a primary of generation
/// `source_generation`. `local` is the identity of this replica before the session, and `budget`
/// the configured size limit for each file system. Returns false if a disk has no space
/// for a snapshot.
///
/// # Errors
/// A stale snapshot cannot be removed, or a new one cannot be created for a reason other than a
/// full disk. The session must then be refused, which leaves the copy usable.
pub(super) fn prepare_snapshots(
    meta_dirs: &[&OwnedFd],
    local: Option<&Identity>,
    source_generation: Uuid,
    budget: Option<u64>,
) -> io::Result<bool> {
    let mut has_space = true;
    let boot = boot_id().unwrap_or_default();
    let lost_power = local.is_some_and(|local| local.has_lost_page_cache(&boot));
    // Give all snapshots the same timestamp, so that a restore can check that they belong together.
    let since = super::control::responses::format_rfc3339(std::time::SystemTime::now());
    let devices = meta_dirs
        .iter()
        .map(|meta_dir| Ok(fstat(meta_dir)?.st_dev))
        .collect::<io::Result<Vec<_>>>()?;
    for (meta_dir, device) in meta_dirs.iter().zip(&devices) {
        let record = FlushRecord::load(meta_dir);
        let plan = consistency::decide_snapshot_action(local, record.as_ref(), &boot, lost_power);
        if plan != SnapshotPlan::Continue {
            snapshot::discard_snapshot(meta_dir)?;
        }
        let SnapshotPlan::Create {
            generation,
            consistency,
            is_flushed,
        } = plan
        else {
            continue;
        };
        let budget = match budget {
            Some(0) => continue,
            configured => snapshot::choose_size_limit(meta_dir, configured)?,
        };
        let sharing = devices.iter().filter(|other| *other == device).count();
        let header = UndoHeader {
            id: Uuid::new_v4(),
            stage: Stage::Prepared,
            generation,
            source_generation,
            since: since.clone(),
            boot: if is_flushed {
                String::new()
            } else {
                boot.clone()
            },
            budget: budget / sharing as u64,
            consistency,
        };
        match snapshot::prepare_snapshot(meta_dir, header) {
            Err(err) if err.is_out_of_space() => {
                has_space = false;
                snapshot::discard_snapshot(meta_dir)?;
            }
            other => other?,
        }
    }
    Ok(has_space)
}

/// Starts or resumes saving changes to the pre-resync snapshot, if there is one. Must precede the
/// first change of every session. `budget` is the configured size limit of the snapshot.
///
/// # Errors
/// The snapshot can neither be maintained nor safely dropped, so the session must apply nothing.
pub(super) fn activate_snapshot(
    objects: &Objects,
    meta_dir: &OwnedFd,
    budget: Option<u64>,
) -> Result<(), ActivateError> {
    let flush_tree = || {
        objects.write_pending_mtimes(0);
        crate::io::flush_file_system(objects.root())
    };
    let writer = match Snapshot::open(meta_dir, &boot_id().unwrap_or_default(), flush_tree) {
        Ok(writer) => writer,
        Err(err) if err.kind() == ErrorKind::InvalidData || budget == Some(0) => {
            tracing::warn!(
                %err,
                "failed to open the pre-resync snapshot; the resync runs without it"
            );
            discard_snapshot_in_background(meta_dir).map_err(ActivateError::Discard)?;
            None
        }
        Err(err) if err.is_out_of_space() => return Err(ActivateError::NoSpace),
        // Fail instead of discarding the snapshot: the error may be transient, and the snapshot may
        // become the only usable copy.
        Err(err) => return Err(ActivateError::Open(err)),
    };
    objects.set_snapshot_writer(writer.map(|writer| writer as Arc<dyn SnapshotWriter>));
    Ok(())
}

/// Invalidates the snapshot durably and frees its space in the background.
fn discard_snapshot_in_background(meta_dir: &OwnedFd) -> io::Result<()> {
    snapshot::discard_snapshot(meta_dir)?;
    let meta_dir = rustix::io::dup(meta_dir)?;
    let work = move || {
        if let Err(err) = snapshot::delete_discarded_snapshot(&meta_dir) {
            tracing::warn!(
                %err,
                "failed to delete the discarded pre-resync snapshot; the next start retries"
            );
        }
    };
    std::thread::Builder::new()
        .name("snapshot-delete".into())
        .spawn(work)
        .map(drop)
}

/// Removes a snapshot whose deletion was interrupted. Called when a secondary starts.
pub(super) fn remove_stale_snapshot(meta_dir: &OwnedFd, identity: Option<&Identity>) {
    let is_stale =
        identity.is_some_and(|identity| identity.data_state() != DataState::Inconsistent);
    let discarded = if is_stale {
        snapshot::discard_snapshot(meta_dir)
    } else {
        Ok(())
    };
    if let Err(err) = discarded.and_then(|()| Ok(snapshot::delete_discarded_snapshot(meta_dir)?)) {
        tracing::warn!(
            %err,
            "failed to remove a stale pre-resync snapshot; this is retried at the next connection"
        );
    }
}

/// Drops the pre-resync snapshot and the record that the whole tree is on disk ([`FlushRecord`]).
/// The identity must already record durably that the copy is up to date: at the end of a resync, or
/// when this node becomes primary.
pub(super) fn drop_snapshot(objects: Option<&Objects>, meta_dir: &OwnedFd) {
    if let Some(objects) = objects {
        objects.set_snapshot_writer(None);
    }
    if let Err(err) = discard_snapshot_in_background(meta_dir) {
        tracing::warn!(
            %err,
            "failed to remove the pre-resync snapshot; this is retried at the next connection"
        );
    }
    if let Err(err) = FlushRecord::remove(meta_dir) {
        tracing::warn!(%err, "failed to remove the record of the last clean stop");
    }
}

fn build_restore_refusal(reason: impl Into<String>, hint: &str) -> Failure {
    Failure::new(
        FailureKind::Refused,
        "cannot restore the pre-resync snapshot",
        reason,
        hint,
    )
}

/// Checks that all directories have a snapshot of the same point in time to roll back to, and
/// returns the replica's identity.
pub(super) fn check_restorable(
    meta_dirs: &[&OwnedFd],
    identity: Option<Identity>,
) -> Result<Identity, Failure> {
    let headers = meta_dirs
        .iter()
        .map(snapshot::read_header)
        .collect::<io::Result<Vec<_>>>()
        .map_err(|cause| {
            build_restore_refusal(
                cause.to_string(),
                "check the disk of the replicated directory, or start the primary so that the \
                 resync completes",
            )
        })?;
    let hint = "start the node that was the source of the resync, so that the resync completes";
    let Some(identity) =
        identity.filter(|identity| identity.data_state() == DataState::Inconsistent)
    else {
        return Err(build_restore_refusal(
            "no resync was interrupted on this node, so there is nothing to roll back",
            "run `understudy status` to see the state of the local data",
        ));
    };
    let mut common_time = None;
    for header in headers {
        let header = header.ok_or_else(|| build_restore_refusal("there is no snapshot", hint))?;
        let reason = match header.stage {
            Stage::Abandoned(cause) => format!("the snapshot was abandoned: {cause}"),
            _ if header.generation != identity.current => {
                "the snapshot belongs to a different data generation than this copy".into()
            }
            _ if *common_time.get_or_insert(header.since.clone()) != header.since => {
                "the snapshots of the directories are from different times".into()
            }
            Stage::Prepared | Stage::Recording => continue,
        };
        return Err(build_restore_refusal(reason, hint));
    }
    Ok(identity)
}

/// Rolls all directories of the replica `identity` back to their snapshots. `objects` and
/// `meta_dirs` have one element for each. `store` changes the identity durably.
///
/// After a crash or an error at any step, the rollback can be repeated or the resync can resume.
pub(super) fn restore_snapshot(
    objects: &[Arc<Objects>],
    meta_dirs: &[&OwnedFd],
    identity: &Identity,
    mut store: impl FnMut(&dyn Fn(&mut Identity)) -> Result<(), Failure>,
) -> Result<RollbackReport, Failure> {
    let failed = |cause: io::Error| {
        let hint = "check the disk and the free space of the replicated directory, then repeat the \
             command to resume the restore";
        Failure::new(
            FailureKind::Failed,
            "cannot restore the pre-resync snapshot",
            cause.to_string(),
            hint,
        )
    };
    for meta_dir in meta_dirs {
        snapshot::release_reserve(meta_dir).map_err(|err| failed(err.into()))?;
    }
    // The activity log does not cover the changes below. If the primary returns before they are
    // complete, the resync must compare everything.
    store(&Identity::require_full_resync)?;
    let mut total: Option<RollbackReport> = None;
    for (objects, meta_dir) in objects.iter().zip(meta_dirs) {
        let report = roll_back_directory(objects, meta_dir, identity).map_err(failed)?;
        total = Some(match total {
            None => report,
            Some(total) => RollbackReport {
                names: total.names + report.names,
                objects: total.objects + report.objects,
                bytes: total.bytes + report.bytes,
                crash_consistent: total.crash_consistent || report.crash_consistent,
                ..total
            },
        });
    }
    let report = total.expect("a replica should have at least one directory");
    store(&|identity| identity.record_rollback(report.source_generation))?;
    tracing::warn!(
        names = report.names,
        objects = report.objects,
        bytes = report.bytes,
        "restored the pre-resync snapshot"
    );
    for meta_dir in meta_dirs {
        if let Err(err) = discard_snapshot_in_background(meta_dir) {
            tracing::warn!(
                %err,
                "failed to remove the restored snapshot; this is retried at the next connection"
            );
        }
    }
    Ok(report)
}

fn roll_back_directory(
    objects: &Objects,
    meta_dir: &OwnedFd,
    identity: &Identity,
) -> io::Result<RollbackReport> {
    objects.write_pending_mtimes(0);
    objects.set_snapshot_writer(None);
    objects.discard_points("the pre-resync snapshot was restored");
    objects.suspend_image_copies();
    let report = snapshot::roll_back(objects.root(), meta_dir)?;
    if let Err(err) = crate::preserve::conflict_copy::release_restored_files(meta_dir) {
        tracing::warn!(%err, "failed to unlink restored files from a conflict copy; remove it");
    }
    if let Err(err) = objects.reallocate_image() {
        tracing::warn!(%err, "failed to reserve the space of the restored volume; free some space");
    }
    // Restored objects have no valid IDs, so the object table must be cleared.
    objects.clear()?;
    objects.table.commit(ObjectId(0))?;
    let consistency = if report.crash_consistent {
        Consistency::Crash
    } else {
        Consistency::Full
    };
    FlushRecord::new(identity, consistency).store(meta_dir)?;
    inject_disk_fault_at("rollback-record")?;
    Ok(report)
}

impl OfflineReplica {
    /// Restores the snapshot from before an interrupted resync. With `dry_run`, only checks that
    /// this is possible and returns `None`.
    ///
    /// # Errors
    /// This replica has no usable snapshot, or a disk error occurs during the rollback.
    pub fn restore_snapshot(&mut self, dry_run: bool) -> Result<Option<RollbackReport>, Failure> {
        let failed = |cause: io::Error| {
            Failure::from_io(
                "cannot restore the pre-resync snapshot",
                &cause,
                "make sure that the disk of the replicated directory is mounted read-write",
            )
        };
        let trees = self.all_trees()?;
        let meta_dirs = trees
            .iter()
            .map(create_meta_dir)
            .collect::<io::Result<Vec<_>>>()
            .map_err(failed)?;
        let meta_dirs: Vec<&OwnedFd> = meta_dirs.iter().collect();
        let identity = check_restorable(&meta_dirs, self.identity().cloned())?;
        if dry_run {
            return Ok(None);
        }
        let objects = trees
            .iter()
            .zip(&meta_dirs)
            .map(|(tree, meta_dir)| {
                Ok(Arc::new(Objects::open(
                    tree.duplicate_root_fd()?,
                    meta_dir,
                )?))
            })
            .collect::<io::Result<Vec<_>>>()
            .map_err(failed)?;
        let report = restore_snapshot(&objects, &meta_dirs, &identity, |change| {
            self.update_identity(change)
        })?;
        // The next start must not mistake the rollback for an out-of-band modification.
        for meta_dir in meta_dirs {
            if let Err(err) = super::out_of_band::ctime_scan::record_clean_stop(meta_dir) {
                tracing::warn!(%err, "failed to record that the pre-resync snapshot was restored");
            }
        }
        Ok(Some(report))
    }
}
