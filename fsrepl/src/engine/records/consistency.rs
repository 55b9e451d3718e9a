//! Decides whether a replica's data is fully consistent or only crash-consistent, and which
//! pre-resync snapshot a replication session takes.
//!
//! A new boot ID alone does not distinguish a clean reboot from a power cut. An engine that stops
//! cleanly therefore flushes the tree and writes a [`FlushRecord`]. Without a matching record, data
//! from an earlier boot is assumed to be crash-consistent.

use crate::identity::{self, boot_id};
use crate::preserve::snapshot::{self, Consistency, SnapshotState, SnapshotStatus, Stage};
use fsrepl_types::identity::{Identity, MemberState};
use fsrepl_types::report::DataState;
use rustix::fd::OwnedFd;
use rustix::fs::{AtFlags, Mode, OFlags, fsync, openat, statat, unlinkat};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::ffi::CStr;
use std::fs::File;
use std::io::{self, Read, Write};
use std::time::{Duration, UNIX_EPOCH};
use uuid::Uuid;

const FILE: &CStr = c"flushed";
/// The maximum size of the flush record file, in bytes.
const MAX_SIZE: u64 = 512;
const SCHEMA: u32 = 1;

/// Durable evidence that the whole tree is on disk. It applies only while the identity has the same
/// generation and session number, because the tree of a secondary changes only in a new session. A
/// primary removes it before it accepts writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FlushRecord {
    schema: u32,
    generation: Uuid,
    session: u64,
    /// The consistency of the flushed data. Flushing does not restore writes that an earlier crash
    /// has lost.
    consistency: Consistency,
}

impl FlushRecord {
    pub fn new(identity: &Identity, consistency: Consistency) -> FlushRecord {
        FlushRecord {
            schema: SCHEMA,
            generation: identity.current,
            session: identity.session,
            consistency,
        }
    }

    /// Reads the record. A missing, torn or unknown one is `None`.
    pub fn load(meta_dir: &OwnedFd) -> Option<FlushRecord> {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = File::from(openat(meta_dir, FILE, flags, Mode::empty()).ok()?);
        let mut bytes = Vec::new();
        file.take(MAX_SIZE).read_to_end(&mut bytes).ok()?;
        let record: FlushRecord = serde_json::from_slice(&bytes).ok()?;
        (record.schema == SCHEMA).then_some(record)
    }

    /// Writes the record durably. The caller must have flushed the tree.
    pub fn store(&self, meta_dir: &OwnedFd) -> io::Result<()> {
        let flags =
            OFlags::CREATE | OFlags::WRONLY | OFlags::TRUNC | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let mut file = File::from(openat(meta_dir, FILE, flags, Mode::RUSR | Mode::WUSR)?);
        file.write_all(&serde_json::to_vec(self)?)?;
        file.sync_all()?;
        Ok(fsync(meta_dir)?)
    }

    /// Removes the record durably, if there is one.
    pub fn remove(meta_dir: &OwnedFd) -> io::Result<()> {
        match unlinkat(meta_dir, FILE, AtFlags::empty()) {
            Err(Errno::NOENT) => Ok(()),
            other => Ok(other.and_then(|()| fsync(meta_dir))?),
        }
    }

    /// Returns the recorded consistency if the record applies to `identity`.
    fn consistency_if_identity_matches(&self, identity: &Identity) -> Option<Consistency> {
        let applies = self.generation == identity.current && self.session == identity.session;
        applies.then_some(self.consistency)
    }
}

/// The action to take on the pre-resync snapshot when a session starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SnapshotPlan {
    /// The directory has never held a complete copy of this replica set.
    NoData,
    /// An earlier resync was interrupted. Its pre-resync snapshot, if any, is the last usable
    /// state.
    Continue,
    /// The local data is consistent, so a new snapshot of it is created.
    Create {
        generation: Uuid,
        consistency: Consistency,
        /// The tree is known to be on disk already.
        is_flushed: bool,
    },
}

/// Decides whether to create a snapshot of the replica `local` before a resync, keep an existing
/// one, or take none. After a crash, the snapshot is still created, but is labelled
/// crash-consistent. `boot` is the current boot ID, and `lost_power` is the result of
/// [`Identity::has_lost_page_cache`].
pub(crate) fn decide_snapshot_action(
    local: Option<&Identity>,
    record: Option<&FlushRecord>,
    boot: &str,
    lost_power: bool,
) -> SnapshotPlan {
    let Some(local) = local.filter(|local| !local.current.is_nil()) else {
        return SnapshotPlan::NoData;
    };
    // Ignore newly added directories, which would make the whole replica count as inconsistent and
    // prevent a snapshot of the others.
    let mut existing = local.clone();
    existing
        .directories
        .retain(|member| member.state != MemberState::Added);
    if existing.data_state() == DataState::Inconsistent {
        return SnapshotPlan::Continue;
    }
    let recorded = record.and_then(|record| record.consistency_if_identity_matches(local));
    // Compare the boot IDs too, because `lost_power` alone would miss a primary that crashed while
    // it was degraded.
    let assumed = if lost_power || local.boot_id != boot {
        Consistency::Crash
    } else {
        Consistency::Full
    };
    SnapshotPlan::Create {
        generation: local.current,
        consistency: recorded.unwrap_or(assumed),
        is_flushed: recorded.is_some(),
    }
}

/// Records the clean stop of a secondary that has closed its session and flushed the tree.
pub(crate) fn record_clean_secondary_stop(meta_dir: &OwnedFd, identity: &Identity) {
    let boot = boot_id().unwrap_or_default();
    let (record, lost_power) = (
        FlushRecord::load(meta_dir),
        identity.has_lost_page_cache(&boot),
    );
    if let SnapshotPlan::Create {
        consistency,
        is_flushed: false,
        ..
    } = decide_snapshot_action(Some(identity), record.as_ref(), &boot, lost_power)
    {
        write_flush_record(meta_dir, identity, consistency);
    }
}

/// Records the clean stop of a primary that has flushed the tree. The application has run on this
/// data, so an earlier crash no longer matters.
pub(crate) fn record_clean_primary_stop(meta_dir: &OwnedFd, identity: &Identity) {
    write_flush_record(meta_dir, identity, Consistency::Full);
}

/// Keeps the flush record valid for a session that has not begun to change the tree.
pub(crate) fn renew_flush_record(meta_dir: &OwnedFd, previous: &Identity, next: &Identity) {
    let consistency = FlushRecord::load(meta_dir)
        .and_then(|record| record.consistency_if_identity_matches(previous));
    if let Some(consistency) = consistency
        && next.data_state() == DataState::Outdated
    {
        write_flush_record(meta_dir, next, consistency);
    }
}

/// Writes the flush record. A failure is only logged: without the record, the next pre-resync
/// snapshot is labelled crash-consistent.
fn write_flush_record(meta_dir: &OwnedFd, identity: &Identity, consistency: Consistency) {
    if let Err(err) = FlushRecord::new(identity, consistency).store(meta_dir) {
        tracing::warn!(
            %err,
            "failed to record a clean stop; after a reboot, this node's data is treated as if the \
             node had crashed"
        );
    }
}

/// Returns true if the data is outdated and recorded as crash-consistent, as it is after a rollback
/// to a crash-consistent snapshot.
pub(crate) fn is_crash_consistent(meta_dir: &OwnedFd, identity: &Identity) -> bool {
    identity.data_state() == DataState::Outdated
        && FlushRecord::load(meta_dir)
            .and_then(|record| record.consistency_if_identity_matches(identity))
            == Some(Consistency::Crash)
}

/// Describes the pre-resync snapshot of an unfinished resync, or why there is none. Returns `None`
/// if no resync is unfinished, and during the initial copy. `budget` is the disk space configured
/// for the snapshot, if known.
pub(crate) fn read_snapshot_status(
    meta_dir: &OwnedFd,
    identity: &Identity,
    budget: Option<u64>,
) -> Option<SnapshotStatus> {
    if identity.data_state() != DataState::Inconsistent || identity.current.is_nil() {
        return None;
    }
    // The absence of a snapshot is inferred here instead of being recorded on disk, because the
    // disk may be full.
    let missing = |reason: String| SnapshotStatus {
        state: SnapshotState::Abandoned,
        reason: Some(reason),
        generation: identity.current,
        since: estimate_last_session_start_time(meta_dir),
        budget_bytes: 0,
        bytes: None,
        crash_consistent: false,
    };
    let header = match snapshot::read_header(meta_dir) {
        Ok(Some(header)) if header.generation == identity.current => header,
        Ok(_) if budget == Some(0) => {
            let reason = "`snapshot_budget` is 0";
            return Some(missing(reason.into()));
        }
        Ok(_) => {
            let reason = "the snapshot was waived, was disabled by `snapshot_budget`, or could not \
                 be written (see the secondary's log)";
            return Some(missing(reason.into()));
        }
        Err(err) => return Some(missing(format!("the snapshot cannot be read: {err}"))),
    };
    let is_crash =
        header.consistency_given_boot_id(&boot_id().unwrap_or_default()) == Consistency::Crash;
    let (state, reason) = match header.stage {
        Stage::Prepared | Stage::Recording => (SnapshotState::Available, None),
        Stage::Abandoned(reason) => (SnapshotState::Abandoned, Some(reason)),
    };
    Some(SnapshotStatus {
        state,
        crash_consistent: is_crash && reason.is_none(),
        reason,
        generation: header.generation,
        since: header.since,
        budget_bytes: header.budget,
        bytes: None,
    })
}

/// Approximates the start of the last session by the time at which the replica's metadata file was
/// written.
fn estimate_last_session_start_time(meta_dir: &OwnedFd) -> String {
    let seconds = statat(meta_dir, identity::FILE, AtFlags::SYMLINK_NOFOLLOW)
        .ok()
        .and_then(|stat| u32::try_from(stat.st_mtime).ok())
        .unwrap_or(0);
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_secs(seconds.into())).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn create_in_sync_identity() -> Identity {
        let mut identity = Identity::for_new_replica_set("n");
        identity.record_in_sync(fsrepl_types::identity::Side::Primary, "first".into());
        identity
    }

    fn consistency_of_new_snapshot(
        identity: &Identity,
        record: Option<&FlushRecord>,
        boot: &str,
    ) -> Consistency {
        match decide_snapshot_action(
            Some(identity),
            record,
            boot,
            identity.has_lost_page_cache(boot),
        ) {
            SnapshotPlan::Create { consistency, .. } => consistency,
            other => panic!("no snapshot: {other:?}"),
        }
    }

    #[test]
    fn data_is_only_crash_consistent_after_reboot_without_flush_record() {
        let mut identity = create_in_sync_identity();
        let record = FlushRecord::new(&identity, Consistency::Full);
        assert_eq!(
            consistency_of_new_snapshot(&identity, None, "first"),
            Consistency::Full
        );
        assert_eq!(
            consistency_of_new_snapshot(&identity, None, "second"),
            Consistency::Crash
        );
        assert_eq!(
            consistency_of_new_snapshot(&identity, Some(&record), "second"),
            Consistency::Full
        );
        identity.session += 1;
        assert_eq!(
            consistency_of_new_snapshot(&identity, Some(&record), "second"),
            Consistency::Crash
        );
    }

    #[test]
    fn a_degraded_primary_is_crash_consistent_after_a_power_cut() {
        let mut identity = create_in_sync_identity();
        identity.begin_generation(Uuid::new_v4(), &[], "first".into());
        assert_eq!(
            consistency_of_new_snapshot(&identity, None, "second"),
            Consistency::Crash
        );
    }

    #[test]
    fn added_directory_does_not_prevent_the_snapshot() {
        let mut identity = Identity::for_new_replica_set("n");
        identity.record_in_sync(fsrepl_types::identity::Side::Secondary, "first".into());
        identity.directories.push(fsrepl_types::identity::Member {
            id: Uuid::new_v4(),
            name: "wal".into(),
            set: Uuid::new_v4(),
            state: MemberState::Added,
            readded: false,
        });
        assert_eq!(
            consistency_of_new_snapshot(&identity, None, "first"),
            Consistency::Full
        );
    }

    #[test]
    fn crash_consistent_label_survives_a_rollback() {
        let mut identity = create_in_sync_identity();
        identity.begin_receiving("second".into());
        assert_eq!(
            decide_snapshot_action(Some(&identity), None, "third", false),
            SnapshotPlan::Continue
        );
        let record = FlushRecord::new(&identity, Consistency::Crash);
        identity.record_rollback(Uuid::new_v4());
        assert_eq!(
            consistency_of_new_snapshot(&identity, Some(&record), "second"),
            Consistency::Crash
        );
    }

    #[test]
    fn an_initial_copy_has_no_snapshot() {
        let joining = Identity::for_joining_replica(&create_in_sync_identity(), "m", "first");
        for local in [None, Some(&joining)] {
            assert_eq!(
                decide_snapshot_action(local, None, "first", false),
                SnapshotPlan::NoData
            );
        }
    }
}
