//! The state from before an unfinished resync: kept while the resync runs, put back on request, or dropped at the end.

use super::consistency::{self, FlushRecord, SnapshotPlan};
use super::offline::Offline;
use crate::faults::step;
use crate::id::ObjectId;
use crate::identity::{Identity, boot_id, hidden_directory};
use crate::kept::consistent::{self, Consistency, Keep, Restored, Stage, UndoHeader};
use crate::objects::{Objects, Saver};
use crate::report::{Data, Failure, FailureKind};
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

/// Creates the pre-resync snapshot for a session with a primary of generation `follows`. `own` is
/// the identity of this replica before the session.
///
/// # Errors
/// A stale snapshot cannot be removed, or the new one cannot be created for a reason other than a
/// full disk. The session must then be refused, which leaves the copy usable.
pub(super) fn before_session(
    hidden: &OwnedFd,
    root: &OwnedFd,
    own: Option<&Identity>,
    (follows, lost_power): (Uuid, bool),
    budget: Option<u64>,
) -> io::Result<()> {
    let boot = boot_id().unwrap_or_default();
    let record = FlushRecord::load(hidden);
    let (generation, consistency, is_flushed) =
        match consistency::plan_snapshot(own, record.as_ref(), &boot, lost_power) {
            SnapshotPlan::Continue => return Ok(()),
            SnapshotPlan::NoData => return consistent::discard(hidden),
            SnapshotPlan::Create {
                generation,
                consistency,
                is_flushed,
            } => (generation, consistency, is_flushed),
        };
    consistent::discard(hidden)?;
    let budget = match budget {
        Some(0) => return Ok(()),
        Some(budget) => budget,
        None => consistent::usual_budget(root)?,
    };
    let header = UndoHeader {
        id: Uuid::new_v4(),
        stage: Stage::Prepared,
        generation,
        follows,
        since: super::answers::rfc3339(std::time::SystemTime::now()),
        boot: if is_flushed { String::new() } else { boot },
        budget,
        consistency,
    };
    match consistent::prepare(hidden, header) {
        // Only the resync can free space here, by applying the primary's deletions.
        Err(err) if is_out_of_space(&err) => {
            tracing::warn!(%err, "failed to create the pre-resync snapshot; the resync runs without one");
            consistent::discard(hidden)
        }
        other => other,
    }
}

/// Starts or resumes saving changes to the snapshot, if there is one. Must precede the first change
/// of every session. `budget` is the configured one.
///
/// # Errors
/// The snapshot can neither be maintained nor safely dropped, so the session must apply nothing.
pub(super) fn keep_on(
    objects: &Objects,
    hidden: &OwnedFd,
    budget: Option<u64>,
) -> Result<(), String> {
    let ready = || {
        objects.write_old_times(0);
        crate::sys::syncfs(objects.root())
    };
    let keep = match Keep::open(hidden, &boot_id().unwrap_or_default(), ready) {
        Ok(keep) => keep,
        Err(err)
            if err.kind() == ErrorKind::InvalidData
                || is_out_of_space(&err)
                || budget == Some(0) =>
        {
            tracing::warn!(%err, "failed to open the pre-resync snapshot; the resync runs without it");
            discard(hidden).map_err(|err| {
                format!("failed to remove an unusable pre-resync snapshot: {err}; check the disk")
            })?;
            None
        }
        // The error may be transient, and the snapshot may become the only usable copy.
        Err(err) => {
            return Err(format!(
                "failed to open the pre-resync snapshot: {err}; check the disk, or set the keep \
                 budget to 0 to resync without the snapshot"
            ));
        }
    };
    objects.set_keep(keep.map(|keep| keep as Arc<dyn Saver>));
    Ok(())
}

/// Invalidates the snapshot durably and frees its space in the background.
fn discard(hidden: &OwnedFd) -> io::Result<()> {
    consistent::discard(hidden)?;
    let hidden = rustix::io::dup(hidden)?;
    let work = move || {
        if let Err(why) = consistent::tidy(&hidden) {
            tracing::warn!(%why, "what was kept of the old state is removed at the next start");
        }
    };
    std::thread::Builder::new()
        .name("kept".into())
        .spawn(work)
        .map(drop)
}

/// Removes a snapshot whose deletion was interrupted. Called when a secondary starts.
pub(super) fn remove_stale(hidden: &OwnedFd, identity: Option<&Identity>) {
    let is_stale = identity.is_some_and(|identity| identity.data() != Data::Inconsistent);
    let discarded = if is_stale {
        consistent::discard(hidden)
    } else {
        Ok(())
    };
    if let Err(err) = discarded.and_then(|()| Ok(consistent::tidy(hidden)?)) {
        tracing::warn!(%err, "failed to remove a stale pre-resync snapshot; the next session retries");
    }
}

/// Drops the snapshot and the flush record. The identity must already record durably that the copy
/// is up to date: at the end of a resync, or when this node becomes primary.
pub(super) fn drop_kept(objects: Option<&Objects>, hidden: &OwnedFd) {
    if let Some(objects) = objects {
        objects.set_keep(None);
    }
    if let Err(err) = discard(hidden) {
        tracing::warn!(%err, "failed to remove the pre-resync snapshot; the next session retries");
    }
    if let Err(err) = FlushRecord::remove(hidden) {
        tracing::warn!(%err, "failed to remove the record of the last clean stop");
    }
}

fn refused(why: impl Into<String>, cure: &str) -> Failure {
    Failure::new(
        FailureKind::Refused,
        "cannot put the last consistent state back",
        why,
        cure,
    )
}

/// Checks that the replica has a snapshot to roll back to, and returns its identity.
pub(super) fn may_put_back(
    hidden: &OwnedFd,
    identity: Option<Identity>,
) -> Result<Identity, Failure> {
    let found = consistent::look(hidden).map_err(|why| {
        refused(
            why.to_string(),
            "finish the resync, or accept the data as it is",
        )
    })?;
    let cure = "finish the resync: start the node that has the data";
    let Some(identity) = identity.filter(|identity| identity.data() == Data::Inconsistent) else {
        return Err(refused(
            "no resync of this copy was cut off",
            "`understudy status` says what the data here is",
        ));
    };
    match found.map(|header| (header.stage, header.generation)) {
        None => Err(refused("none is kept", cure)),
        Some((Stage::GivenUp(why), _)) => Err(refused(format!("it was given up: {why}"), cure)),
        Some((_, generation)) if generation != identity.current => Err(refused(
            "what is kept is of another generation than this copy",
            cure,
        )),
        Some((Stage::Prepared | Stage::Keeping, _)) => Ok(identity),
    }
}

/// Rolls the replica `identity` back to its snapshot. `store` changes the identity durably.
///
/// After a crash or an error at any step, the rollback can be repeated or the resync can resume.
pub(super) fn put_back(
    objects: &Objects,
    hidden: &OwnedFd,
    identity: &Identity,
    mut store: impl FnMut(&dyn Fn(&mut Identity)) -> Result<(), Failure>,
) -> Result<Restored, Failure> {
    // The activity log does not cover the changes below. If the primary returns before they are
    // complete, the resync must compare everything.
    store(&Identity::counts_no_more)?;
    objects.write_old_times(0);
    objects.set_keep(None);
    let failed = |why: io::Error| {
        let cure = "correct that and say it again: it goes on where it was";
        Failure::new(
            FailureKind::Failed,
            "cannot put the last consistent state back",
            why.to_string(),
            cure,
        )
    };
    let done = consistent::put_back(objects.root(), hidden).map_err(failed)?;
    // What was removed and is there again is known by no id.
    objects
        .clear()
        .and_then(|()| objects.table.commit(ObjectId(0)))
        .map_err(failed)?;
    let consistency = if done.crash_consistent {
        Consistency::Crash
    } else {
        Consistency::Full
    };
    FlushRecord::new(identity, consistency)
        .store(hidden)
        .and_then(|()| Ok(step("rollback-record")?))
        .map_err(failed)?;
    store(&|identity| identity.put_back(done.follows))?;
    tracing::warn!(
        names = done.names,
        objects = done.objects,
        bytes = done.bytes,
        "the last consistent state was put back on request"
    );
    if let Err(err) = discard(hidden) {
        tracing::warn!(%err, "failed to remove the restored snapshot; the next session retries");
    }
    Ok(done)
}

impl Offline {
    /// Puts the state from before an unfinished resync back; with `dry_run` only says whether that can be done.
    ///
    /// # Errors
    /// No such state is kept for this replica, or the disk fails on the way.
    pub fn put_back(&mut self, dry_run: bool) -> Result<Option<Restored>, Failure> {
        let failed = |why: io::Error| {
            Failure::new(
                FailureKind::Failed,
                "cannot put the last consistent state back",
                why.to_string(),
                "see the log",
            )
        };
        let hidden = hidden_directory(self.tree()).map_err(failed)?;
        let identity = may_put_back(&hidden, self.identity().cloned())?;
        if dry_run {
            return Ok(None);
        }
        let root = self.tree().as_fd().try_clone_to_owned().map_err(failed)?;
        let objects = Objects::open(root, &hidden).map_err(failed)?;
        let done = put_back(&objects, &hidden, &identity, |change| self.store(change))?;
        // The next start must not mistake the rollback for an out-of-band modification.
        if let Err(err) = super::underneath::note_stop(&hidden) {
            tracing::warn!(%err, "failed to record the end of the rollback");
        }
        Ok(Some(done))
    }
}
