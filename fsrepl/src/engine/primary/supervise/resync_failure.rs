//! Retains the error that ended the last resync.
//!
//! A failed resync is retried indefinitely, and each attempt looks healthy until it reaches the
//! same error. The failure is therefore state of its own, separate from the state line.

use super::{PrimaryShared, ResyncStepError};
use crate::engine::control::api::ResyncFailure;
use crate::engine::out_of_band::CopyRequestError;
use crate::id::{ObjectId, Seq};
use crate::preserve::sanitize_path;
use crate::replica::mode::{Lost, StoreFailure};
use crate::resync::{Progress, ResyncActivity, ResyncError};
use fsrepl_types::report::{EngineReason, to_single_line};
use std::path::Path;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};

/// A step of a resync that failed on the primary, and not because the connection was lost.
pub(super) struct LocalFailure {
    pub object: Option<ObjectId>,
}

impl LocalFailure {
    /// Returns `None` if `err` did not originate on this node.
    pub(super) fn from_step_error(err: &ResyncStepError) -> Option<LocalFailure> {
        let object = match err {
            ResyncStepError::Transfer(
                ResyncError::Local(id, _) | ResyncError::PersistentMismatch(id),
            ) => Some(*id),
            ResyncStepError::ActivityLog(_)
            | ResyncStepError::Transfer(ResyncError::Unreadable(_))
            | ResyncStepError::ConflictCopy(CopyRequestError::ReadDirectory(_)) => None,
            // A conflict copy that the secondary cannot make is reported as a blocked resync.
            ResyncStepError::ConflictCopy(_)
            | ResyncStepError::FetchDirtyRegions(_)
            | ResyncStepError::Transfer(ResyncError::Connection | ResyncError::Bulk(_)) => {
                return None;
            }
        };
        Some(LocalFailure { object })
    }
}

/// A resync failure, with the directory index and ID of the affected object in place of its path.
type UnresolvedFailure = (ResyncFailure, Option<(usize, ObjectId)>);

/// Determines why a session ended before its resync completed. Returns `None` for an ordinary loss
/// of the secondary. `directory` and `activity` describe what the resync was working on.
fn classify_session_end(
    lost: &Lost,
    remote: Option<StoreFailure>,
    local: Option<LocalFailure>,
    directory: usize,
    activity: ResyncActivity,
) -> Option<UnresolvedFailure> {
    let failure = |reason: &str, on_primary| ResyncFailure {
        error: to_single_line(reason),
        on_primary,
        path: None,
    };
    if let Some(remote) = remote {
        let object = remote.object.map(|id| (remote.directory, id));
        return Some((failure(&remote.reason, false), object));
    }
    let (on_primary, object) = match lost.code {
        EngineReason::ResyncFailed => (true, local?.object),
        EngineReason::DiskError => (true, None),
        EngineReason::ProtocolError => (false, None),
        EngineReason::ResyncStalled | EngineReason::PeerStalled => match activity {
            ResyncActivity::Names(id) | ResyncActivity::Content(id) => (false, Some(id)),
            ResyncActivity::ReadingDirtySet | ResyncActivity::QueryingCreated => (false, None),
        },
        _ => return None,
    };
    let object = object.map(|id| (directory, id));
    Some((failure(&lost.reason, on_primary), object))
}

/// Describes where a resync stalled. Any user can choose file names, so the path from `path_of` is
/// made safe for logs and terminals.
pub(super) fn describe_stall_location(
    activity: ResyncActivity,
    path_of: impl FnOnce(ObjectId) -> String,
) -> String {
    activity.describe(|id| sanitize_path(Path::new(&path_of(id))))
}

impl PrimaryShared {
    /// Records why a session ended before its resync completed. An ordinary loss of the secondary
    /// neither sets nor clears the failure. May block on the disk.
    pub(super) fn record_resync_failure(
        &self,
        lost: &Lost,
        local: Option<LocalFailure>,
        progress: &Progress,
    ) {
        let remote = self.primary.take_store_failure();
        let directory = self.resync_directory.load(SeqCst);
        let activity = *progress.activity.lock();
        let Some((mut failure, object)) =
            classify_session_end(lost, remote, local, directory, activity)
        else {
            return;
        };
        failure.path = object.and_then(|(index, id)| self.resolve_path(index, id));
        self.resync_failure.lock().record(failure, progress);
        self.status.notify_watchers();
    }

    /// Returns the printable path of an object, or `None` for the root or an unknown object.
    pub(super) fn resolve_path(&self, directory: usize, id: ObjectId) -> Option<String> {
        let directory = self.directories.get(directory)?;
        let path = crate::verify::place_of(&directory.replicated_dir, id);
        let relative = path.strip_prefix('/').filter(|path| !path.is_empty())?;
        Some(sanitize_path(&directory.options.path.join(relative)))
    }
}

/// The last resync failure since the pair was in sync.
#[derive(Default)]
pub(crate) struct LastResyncFailure {
    failure: Option<ResyncFailure>,
    /// The most objects and bytes that any failed attempt completed. Attempts differ in length,
    /// because each starts with another directory.
    files_done: u64,
    bytes_done: u64,
}

impl LastResyncFailure {
    /// Returns the failure to report, if any.
    pub(crate) fn current(&self) -> Option<ResyncFailure> {
        self.failure.clone()
    }

    fn record(&mut self, failure: ResyncFailure, progress: &Progress) {
        self.failure = Some(failure);
        self.files_done = self.files_done.max(progress.files.1.load(Relaxed));
        self.bytes_done = self.bytes_done.max(progress.bytes.1.load(Relaxed));
    }

    /// Clears the failure if the running attempt is clearly beyond it. Returns true if it did.
    ///
    /// The attempt must have completed an eighth more than every failed one, because the
    /// application adds work between attempts. The counters run ahead of the secondary, so it must
    /// also have acknowledged what had been sent by then. `passed_at` holds that sequence number,
    /// and must be `None` at the start of each attempt.
    pub(super) fn clear_if_passed(
        &mut self,
        progress: &Progress,
        acknowledged: Seq,
        passed_at: &mut Option<Seq>,
    ) -> bool {
        let files = progress.files.1.load(Relaxed);
        let bytes = progress.bytes.1.load(Relaxed);
        let exceeds = |done: u64, failed_at: u64| done > failed_at.saturating_add(failed_at / 8);
        let has_passed = (exceeds(files, self.files_done) && bytes >= self.bytes_done)
            || (exceeds(bytes, self.bytes_done) && files >= self.files_done);
        has_passed
            && acknowledged >= *passed_at.get_or_insert(progress.last_seq.load(Relaxed))
            && self.failure.take().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resync::BulkError;
    use rustix::io::Errno;

    fn classify(
        code: EngineReason,
        remote: Option<StoreFailure>,
        err: ResyncError,
    ) -> Option<UnresolvedFailure> {
        let lost = Lost {
            reason: "the disconnect reason".into(),
            code,
            suspended: false,
        };
        let local = LocalFailure::from_step_error(&ResyncStepError::Transfer(err));
        classify_session_end(&lost, remote, local, 0, ResyncActivity::default())
    }

    /// Regression test: a file name could add lines and terminal escapes to the status.
    #[test]
    fn stall_location_contains_no_control_characters() {
        let activity = ResyncActivity::Names(ObjectId(20));
        assert_eq!(
            describe_stall_location(activity, |_| "/a\nb\x1b[2J\u{202e}".into()),
            "comparing the entries of /a?b?[2J?"
        );
    }

    #[test]
    fn loss_of_the_secondary_is_not_a_resync_failure() {
        for code in [
            EngineReason::PeerTimeout,
            EngineReason::PeerClosed,
            EngineReason::PeerFailed,
            EngineReason::ResyncFailed,
        ] {
            let closed = ResyncError::Bulk(BulkError::SessionClosed);
            assert_eq!(classify(code, None, closed), None, "{code}");
        }
    }

    #[test]
    fn resync_failure_identifies_node_and_object() {
        let remote = StoreFailure {
            reason: "create\nfailed".into(),
            directory: 1,
            object: Some(ObjectId(20)),
        };
        let code = EngineReason::ResyncFailed;
        let (failure, object) = classify(code, Some(remote), ResyncError::Connection).unwrap();
        assert_eq!(failure.error, "create failed");
        assert!(!failure.on_primary);
        assert_eq!(object, Some((1, ObjectId(20))));

        let unreadable = ResyncError::Local(ObjectId(21), Errno::IO);
        let (failure, object) = classify(code, None, unreadable).unwrap();
        assert!(failure.on_primary);
        assert_eq!(object, Some((0, ObjectId(21))));

        assert!(classify(EngineReason::ResyncStalled, None, ResyncError::Connection).is_some());
    }

    #[test]
    fn failure_remains_until_the_secondary_acknowledges_progress_beyond_it() {
        let progress = |files: u64, last_seq: Seq| {
            let progress = Progress::default();
            progress.files.1.store(files, Relaxed);
            progress.last_seq.store(last_seq, Relaxed);
            progress
        };
        let (mut last, mut passed_at) = (LastResyncFailure::default(), None);
        last.record(ResyncFailure::default(), &progress(80, 100));
        last.record(ResyncFailure::default(), &progress(8, 110));
        assert!(!last.clear_if_passed(&progress(85, 200), 200, &mut passed_at));
        assert!(!last.clear_if_passed(&progress(100, 300), 299, &mut passed_at));
        assert!(last.current().is_some());
        assert!(last.clear_if_passed(&progress(120, 400), 300, &mut passed_at));
        assert_eq!(last.current(), None);
    }
}
