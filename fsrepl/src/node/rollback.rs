//! The lifecycle of the pre-resync snapshot. It is maintained while a resync runs, restored on
//! request if the resync is interrupted, and dropped when the resync completes.

use super::consistency::{self, FlushRecord, SnapshotPlan};
use super::offline::OfflineReplica;
use crate::conflict_copy::snapshot::{
    self, Consistency, PreResyncSnapshot, RollbackReport, Stage, UndoHeader,
};
use crate::faults::inject_at_disk_step;
use crate::id::ObjectId;
use crate::identity::{Identity, boot_id, create_meta_dir};
use crate::objects::{Objects, SnapshotWriter};
use crate::report::{DataState, Failure, FailureKind};
use rustix::fd::{AsFd, OwnedFd};
use std::io::{self, ErrorKind};
use std::sync::Arc;
use uuid::Uuid;

fn is_out_of_space(err: &io::Error) -> bool {
    matches!(
        err.kind(),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded
    )
}

/// Creates the pre-resync snapshot for a session with a primary of generation `source_generation`.
/// `local` is the identity of this replica before the session.
///
/// # Errors
/// A stale snapshot cannot be removed, or the new one cannot be created for a reason other than a
/// full disk. The session must then be refused, which leaves the copy usable.
pub(super) fn prepare_snapshot(
    meta_dir: &OwnedFd,
    root: &OwnedFd,
    local: Option<&Identity>,
    (source_generation, lost_power): (Uuid, bool),
    budget: Option<u64>,
) -> io::Result<()> {
    let boot = boot_id().unwrap_or_default();
    let record = FlushRecord::load(meta_dir);
    let (generation, consistency, is_flushed) =
        match consistency::plan_snapshot(local, record.as_ref(), &boot, lost_power) {
            SnapshotPlan::Continue => return Ok(()),
            SnapshotPlan::NoData => return snapshot::discard_snapshot(meta_dir),
            SnapshotPlan::Create {
                generation,
                consistency,
                is_flushed,
            } => (generation, consistency, is_flushed),
        };
    snapshot::discard_snapshot(meta_dir)?;
    let budget = match budget {
        Some(0) => return Ok(()),
        Some(budget) => budget,
        None => snapshot::default_size_limit(root)?,
    };
    let header = UndoHeader {
        id: Uuid::new_v4(),
        stage: Stage::Prepared,
        generation,
        source_generation,
        since: super::handlers::format_rfc3339(std::time::SystemTime::now()),
        boot: if is_flushed { String::new() } else { boot },
        budget,
        consistency,
    };
    match snapshot::prepare_snapshot(meta_dir, header) {
        // The disk is full. Continue without a snapshot, because only the resync can free space, by
        // applying the primary's deletions.
        Err(err) if is_out_of_space(&err) => {
            tracing::warn!(
                %err,
                "failed to create the pre-resync snapshot; the resync runs without one"
            );
            snapshot::discard_snapshot(meta_dir)
        }
        other => other,
    }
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
) -> Result<(), String> {
    let flush_tree = || {
        objects.write_pending_mtimes(0);
        crate::sys::syncfs(objects.root())
    };
    let writer = match PreResyncSnapshot::open(meta_dir, &boot_id().unwrap_or_default(), flush_tree)
    {
        Ok(writer) => writer,
        Err(err)
            if err.kind() == ErrorKind::InvalidData
                || is_out_of_space(&err)
                || budget == Some(0) =>
        {
            tracing::warn!(
                %err,
                "failed to open the pre-resync snapshot; the resync runs without it"
            );
            discard_snapshot_in_background(meta_dir).map_err(|err| {
                format!("failed to remove an unusable pre-resync snapshot: {err}; check the disk")
            })?;
            None
        }
        // Fail instead of discarding the snapshot: the error may be transient, and the snapshot may
        // become the only usable copy.
        Err(err) => {
            return Err(format!(
                "failed to open the pre-resync snapshot: {err}; check the disk, or set \
                 `keep_budget` (or --keep-budget) to 0 to resync without the snapshot"
            ));
        }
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

/// Checks that the replica has a snapshot to roll back to, and returns its identity.
pub(super) fn check_restorable(
    meta_dir: &OwnedFd,
    identity: Option<Identity>,
) -> Result<Identity, Failure> {
    let stored_header = snapshot::read_header(meta_dir).map_err(|cause| {
        build_restore_refusal(
            cause.to_string(),
            "complete the resync, or accept the data as it is",
        )
    })?;
    let hint = "complete the resync by starting the node that has the data";
    let Some(identity) =
        identity.filter(|identity| identity.data_state() == DataState::Inconsistent)
    else {
        return Err(build_restore_refusal(
            "this copy has no interrupted resync",
            "run `understudy status` to see the state of the local data",
        ));
    };
    match stored_header.map(|header| (header.stage, header.generation)) {
        None => Err(build_restore_refusal("there is no snapshot", hint)),
        Some((Stage::Abandoned(cause), _)) => Err(build_restore_refusal(
            format!("the snapshot was abandoned: {cause}"),
            hint,
        )),
        Some((_, generation)) if generation != identity.current => Err(build_restore_refusal(
            "the snapshot belongs to a different data generation than this copy",
            hint,
        )),
        Some((Stage::Prepared | Stage::Recording, _)) => Ok(identity),
    }
}

/// Rolls the replica `identity` back to its snapshot. `store` changes the identity durably.
///
/// After a crash or an error at any step, the rollback can be repeated or the resync can resume.
pub(super) fn restore_snapshot(
    objects: &Objects,
    meta_dir: &OwnedFd,
    identity: &Identity,
    mut store: impl FnMut(&dyn Fn(&mut Identity)) -> Result<(), Failure>,
) -> Result<RollbackReport, Failure> {
    // The activity log does not cover the changes below. If the primary returns before they are
    // complete, the resync must compare everything.
    store(&Identity::require_full_resync)?;
    objects.write_pending_mtimes(0);
    objects.set_snapshot_writer(None);
    let failed = |cause: io::Error| {
        let hint = "correct the cause and repeat the command; it resumes where it stopped";
        Failure::new(
            FailureKind::Failed,
            "cannot restore the pre-resync snapshot",
            cause.to_string(),
            hint,
        )
    };
    let report = snapshot::roll_back(objects.root(), meta_dir).map_err(failed)?;
    // Restored objects have no valid IDs, so the object table must be cleared.
    objects
        .clear()
        .and_then(|()| objects.table.commit(ObjectId(0)))
        .map_err(failed)?;
    let consistency = if report.crash_consistent {
        Consistency::Crash
    } else {
        Consistency::Full
    };
    FlushRecord::new(identity, consistency)
        .store(meta_dir)
        .and_then(|()| Ok(inject_at_disk_step("rollback-record")?))
        .map_err(failed)?;
    store(&|identity| identity.record_rollback(report.source_generation))?;
    tracing::warn!(
        names = report.names,
        objects = report.objects,
        bytes = report.bytes,
        "restored the pre-resync snapshot on request"
    );
    if let Err(err) = discard_snapshot_in_background(meta_dir) {
        tracing::warn!(
            %err,
            "failed to remove the restored snapshot; this is retried at the next connection"
        );
    }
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
            Failure::new(
                FailureKind::Failed,
                "cannot restore the pre-resync snapshot",
                cause.to_string(),
                "check the file system of the directory and this node's log",
            )
        };
        let meta_dir = create_meta_dir(self.tree()).map_err(failed)?;
        let identity = check_restorable(&meta_dir, self.identity().cloned())?;
        if dry_run {
            return Ok(None);
        }
        let root = self.tree().as_fd().try_clone_to_owned().map_err(failed)?;
        let objects = Objects::open(root, &meta_dir).map_err(failed)?;
        let report = restore_snapshot(&objects, &meta_dir, &identity, |change| {
            self.update_identity(change)
        })?;
        // The next start must not mistake the rollback for an out-of-band modification.
        if let Err(err) = super::ctime_scan::record_clean_stop(&meta_dir) {
            tracing::warn!(%err, "failed to record that the pre-resync snapshot was restored");
        }
        Ok(Some(report))
    }
}
