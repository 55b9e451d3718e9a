//! Protects the peer's data from a replica that was modified out of band.
//!
//! Generations prove that the primary has the better copy only for changes that went through the
//! mount. If its directory was edited, emptied or restored while no engine ran, the secondary may
//! hold the only good version. The primary therefore records [`Marker::Modified`] before it marks
//! anything dirty, and starts no resync until the secondary has flushed a conflict copy of every
//! object that the primary cannot show to be unmodified.

pub mod boot;
pub mod ctime_scan;
pub(super) mod markers;

use super::admission::contains_application_data;
use super::mount::guard::ReadOnlyCover;
use crate::activity_log::{ActivityLog, Aspect, RegionKey};
use crate::apply::{META_DIR, ReplicationSink};
use crate::id::{ObjectId, Timestamp};
use crate::identity::open_meta_dir;
use crate::limits::OUT_OF_BAND_RANGES;
use crate::objects::trees::list_names;
use crate::objects::{Kind, Objects, credentials};
use crate::op::{Query, QueryRequest, QueryResult};
use crate::os::resolved_dir::ResolvedDir;
use crate::os::sys::Sys;
use crate::resync::{BulkChannel, BulkError, Progress};
use ctime_scan::{Scan, StartupScan};
use fsrepl_types::report::{EngineReason, Failure};
use markers::{Marker, Span};
use parking_lot::Mutex;
use rustix::fd::OwnedFd;
use rustix::fs::{AtFlags, statat};
use rustix::io::Errno;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};

/// The reason for which an out-of-band modification ends the recovery points.
pub(super) const BYPASSED_POINTS: &str = "files were changed without replication";

/// The reason why the secondary has not confirmed a requested conflict copy.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CopyRequestError {
    #[error("failed to read the primary's directory: {0}")]
    ReadDirectory(#[source] io::Error),
    #[error(transparent)]
    Bulk(#[from] BulkError),
    /// The secondary failed to make the copy. `reason` is the text of its response.
    #[error("{reason}")]
    Secondary { reason: String },
}

/// Covers the replica `dir`, on which no engine is running. Unless it `is_early`, before the start
/// of other services, the next engine scans it for the changes since the boot.
pub fn protect_replica(dir: &ResolvedDir, is_early: bool) -> Result<(), Failure> {
    // The descriptor stays writable below the covers.
    let meta_dir = dir.open().and_then(open_meta_dir);
    ReadOnlyCover::attach_missing(dir)?;

    let record = if is_early {
        boot::mark_boot_as_handled
    } else {
        ctime_scan::record_unprotected_boot
    };
    if let Err(err) = meta_dir.and_then(|meta_dir| Ok(record(&meta_dir)?)) {
        tracing::warn!(
            %err,
            "failed to record the protection of {}, so it will be scanned for changes",
            dir.path().display()
        );
    }
    Ok(())
}

/// Treats an empty replica as modified out of band. Call it at startup if no clean stop was
/// recorded, as after a crash, because a ctime scan is then impossible. Call it only for a replica
/// that has had a replication session.
///
/// If the peer is empty too, this has no effect.
pub(super) fn treat_empty_dir_as_modified_out_of_band(
    root: &OwnedFd,
    meta_dir: &OwnedFd,
    activity_log: &ActivityLog,
) -> io::Result<()> {
    if contains_application_data(list_names(root)?.iter().map(|name| name.as_bytes())) {
        return Ok(());
    }
    let earlier = Marker::Modified.list_marked_periods(meta_dir)?;
    let span = ctime_scan::period_from_unix_epoch_to_now(meta_dir)?;
    Marker::Modified.create_for_periods(meta_dir, &[span])?;
    // The new marker's period contains those of the earlier markers. Remove them, or they would
    // pile up in a crash loop.
    let earlier: Vec<Span> = earlier.into_iter().filter(|old| *old != span).collect();
    Marker::Modified.remove_for_periods(meta_dir, &earlier);
    activity_log
        .merge_peer_regions(whole_object_regions(ObjectId::ROOT, Kind::Directory).into_iter())
}

/// The primary's knowledge of out-of-band modifications to its own tree.
pub(super) struct OutOfBand {
    meta_dir: OwnedFd,
    activity_log: Arc<ActivityLog>,
    sink: Arc<dyn ReplicationSink>,
    scan: StartupScan,
    /// True once a [`Marker::Modified`] file records the modifications that this process has found.
    /// The lock is held while that file is written.
    has_marker: Mutex<bool>,
    /// Periods with modifications for which the secondary has not made a conflict copy yet.
    modified: Mutex<Vec<Span>>,
}

impl OutOfBand {
    /// Loads the periods with out-of-band modifications that earlier runs have recorded.
    ///
    /// If `unscanned` is not empty, the ctime of each object is checked before each change from now
    /// on, and the caller must call [`OutOfBand::scan_and_mark_dirty`].
    pub(super) fn open(
        meta_dir: &OwnedFd,
        unscanned: &[Span],
        objects: &Objects,
        activity_log: Arc<ActivityLog>,
        sink: Arc<dyn ReplicationSink>,
    ) -> io::Result<Arc<OutOfBand>> {
        let out_of_band = Arc::new(OutOfBand {
            meta_dir: meta_dir.try_clone()?,
            activity_log,
            sink,
            scan: StartupScan::default(),
            has_marker: Mutex::new(false),
            modified: Mutex::new(Marker::Modified.list_marked_periods(meta_dir)?),
        });
        if !unscanned.is_empty() {
            out_of_band.scan.begin(unscanned);
            let (state, spans) = (out_of_band.clone(), unscanned.to_vec());
            objects.start_checking_for_out_of_band_edits(move |objects, stat| {
                if !ctime_scan::is_ctime_in_periods(&spans, stat) {
                    return Ok(());
                }
                objects.discard_points(BYPASSED_POINTS);
                let id = objects.table.find_by_inode(stat.st_ino);
                state.durably_mark_modified_out_of_band(&spans, id, Kind::from_mode(stat.st_mode))
            });
        }
        Ok(out_of_band)
    }

    /// Durably records a modified object whose ctime is about to be overwritten, because no scan
    /// can find it afterwards.
    fn durably_mark_modified_out_of_band(
        &self,
        spans: &[Span],
        id: Option<ObjectId>,
        kind: Kind,
    ) -> Sys<()> {
        let keys = id.into_iter().flat_map(|id| whole_object_regions(id, kind));
        self.record_modification_found(spans)
            .and_then(|()| self.activity_log.begin_op().mark_regions_dirty(keys))
            .map_err(|err| {
                tracing::error!(
                    %err,
                    "failed to record an out-of-band modification; writes to the file are refused"
                );
                Errno::IO
            })
    }

    /// Records that the secondary must make a conflict copy, and closes the replication session if
    /// this is the first modification found. No further resync starts before the scan has ended, so
    /// regions that are marked dirty from now on stay dirty until then.
    fn record_modification_found(&self, spans: &[Span]) -> io::Result<()> {
        let mut has_marker = self.has_marker.lock();
        if !self.scan.has_findings() {
            self.scan.record_modification_found();
            self.modified.lock().extend(spans);
            self.disconnect();
        }
        if !*has_marker {
            Marker::Modified.create_for_periods(&self.meta_dir, spans)?;
            *has_marker = true;
        }
        Ok(())
    }

    fn disconnect(&self) {
        let reason = "the directory was modified while replication was stopped";
        self.sink
            .disconnect(reason, EngineReason::ModifiedOutOfBand);
    }

    /// Marks the objects that were modified in `spans` as dirty.
    ///
    /// The scan is repeated at the next start unless all of its results are durable.
    pub(super) fn scan_and_mark_dirty(&self, objects: &Objects, spans: &[Span], stop: &AtomicBool) {
        let (mut keys, mut recorded) = (Vec::new(), Ok(()));
        let scan = Scan {
            objects,
            spans,
            stop,
            assigns_ids: true,
            is_startup: true,
        };
        let found = scan.run(|finding| {
            if keys.is_empty() {
                recorded = self.record_modification_found(spans);
            }
            keys.extend(whole_object_regions(finding.dirty.0, finding.dirty.1));
        });
        let is_interrupted = stop.load(SeqCst);
        let outcome = recorded
            .and_then(|()| {
                self.activity_log
                    .begin_op()
                    .mark_regions_dirty(keys.into_iter())
            })
            .and(found.map_err(io::Error::from));
        match outcome {
            Ok(found) => {
                if self.scan.has_findings() {
                    tracing::warn!(
                        files = found.changed,
                        examples = found.paths.join(", "),
                        "files were modified while replication was stopped; the secondary saves \
                         its versions as a conflict copy and is then resynchronised"
                    );
                }
                if !is_interrupted {
                    Marker::Unscanned.remove_for_periods(&self.meta_dir, spans);
                }
            }
            Err(err) => {
                tracing::error!(
                    %err,
                    "failed to scan for modifications made while replication was stopped; the \
                     next start retries; to compare the nodes now, run `understudy verify`"
                );
                // The tree may be modified, so require a conflict copy. Nothing is written here,
                // because the `Unscanned` markers already record these periods on disk.
                self.modified.lock().extend(spans);
                self.disconnect();
            }
        }
        // If the scan was interrupted, keep checking each object's ctime before a change until the
        // engine exits, so that no evidence is erased on objects that were not scanned.
        if !is_interrupted {
            objects.stop_checking_for_out_of_band_edits();
            self.scan.finish();
        }
    }

    /// Delays a resync until the end of the scan, if a modification has been found. Otherwise the
    /// resync checks each object before sending it.
    pub(super) fn wait_for_scan(&self, progress: &Progress, is_connected: impl Fn() -> bool) {
        if self.scan.has_findings() {
            self.scan.wait(|| {
                progress.steps.fetch_add(1, Relaxed);
                is_connected()
            });
        }
    }

    /// Asks the secondary to make a conflict copy, if one is required. The resync may start only
    /// after this has succeeded.
    ///
    /// # Errors
    /// This tree cannot be read, or the secondary has not confirmed the copy.
    pub(super) fn request_conflict_copy_on_secondary(
        &self,
        objects: &Objects,
        bulk: &mut dyn BulkChannel,
        progress: &Progress,
    ) -> Result<(), CopyRequestError> {
        let spans = self.modified.lock().clone();
        let (Some(since), Some(request)) = (
            spans.iter().map(|span| span.after).min(),
            spans.iter().map(|span| span.before).max(),
        ) else {
            return Ok(());
        };
        let unmodified = find_unmodified_id_ranges(objects, since, progress)
            .map_err(CopyRequestError::ReadDirectory)?;
        let query = QueryRequest::PreserveModified {
            request,
            unmodified,
        };
        bulk.send(
            &Query {
                number: 0,
                request: query,
            },
            0,
        )?;
        match bulk.receive()?.result {
            QueryResult::PreservedModified(outcome) => {
                outcome.map_err(|reason| CopyRequestError::Secondary { reason })?
            }
            _ => return Err(BulkError::UnexpectedResponse.into()),
        }
        self.modified.lock().retain(|span| !spans.contains(span));
        Marker::Modified.remove_for_periods(&self.meta_dir, &spans);
        Ok(())
    }
}

/// Returns the regions that make a resync compare all of an object.
pub(super) fn whole_object_regions(id: ObjectId, kind: Kind) -> [RegionKey; 2] {
    let body = match kind {
        Kind::Directory => Aspect::Entries,
        _ => Aspect::Content,
    };
    [body, Aspect::Attrs].map(|aspect| RegionKey::for_object(aspect, id))
}

/// Returns the objects in the tree whose ctime is not later than `since`, as ranges of IDs.
fn find_unmodified_id_ranges(
    objects: &Objects,
    since: Timestamp,
    progress: &Progress,
) -> io::Result<Vec<(ObjectId, ObjectId)>> {
    credentials::switch_to_root();
    let mut ids = Vec::new();
    let walked = crate::objects::trees::walk_tree(objects.root(), |dir, name, path| {
        progress.steps.fetch_add(1, Relaxed);
        let stat = match statat(dir, name, AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT) => return Ok(false),
            other => other?,
        };
        if ctime_scan::ctime(&stat) <= since {
            ids.extend(objects.table.find_by_inode(stat.st_ino));
        }
        Ok(Kind::from_mode(stat.st_mode) == Kind::Directory && path != Path::new(META_DIR))
    });
    match walked {
        // The application removed a directory during the walk. The secondary then copies more
        // than necessary, which is better than retrying on a tree that never stops changing.
        Err(err) if err.kind() == io::ErrorKind::NotFound => {}
        other => other?,
    }
    Ok(select_longest_id_ranges(ids, OUT_OF_BAND_RANGES))
}

/// Returns at most `limit` sorted, inclusive ranges that contain only members of `ids`.
fn select_longest_id_ranges(mut ids: Vec<ObjectId>, limit: usize) -> Vec<(ObjectId, ObjectId)> {
    ids.sort_unstable();
    let mut ranges: Vec<_> = ids
        .chunk_by(|id, next| next.0 - id.0 <= 1)
        .map(|run| (run[0], run[run.len() - 1]))
        .collect();
    ranges.sort_unstable_by_key(|(first, last)| std::cmp::Reverse(last.0 - first.0));
    ranges.truncate(limit);
    ranges.sort_unstable();
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_built_from_object_ids_contain_no_other_ids() {
        let ids = [9, 3, 4, 4, 5, 20, 21, 7].map(ObjectId).to_vec();
        let ranges = |limit| -> Vec<_> {
            let ranges = select_longest_id_ranges(ids.clone(), limit);
            ranges.iter().map(|(a, b)| (a.0, b.0)).collect()
        };
        assert_eq!(ranges(10), [(3, 5), (7, 7), (9, 9), (20, 21)]);
        assert_eq!(ranges(2), [(3, 5), (20, 21)]);
    }
}
