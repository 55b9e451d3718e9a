//! Protects the peer's data from a replica that was modified out of band.
//!
//! Generations prove that the primary has the better copy only for changes that went through the
//! mount. If its directory was edited, emptied or restored while no engine ran, the secondary may
//! hold the only good version. The primary therefore records [`Marker::Modified`] before it marks
//! anything dirty, and starts no resync until the secondary has flushed a conflict copy of every
//! object that the primary cannot show to be unmodified (ADR 67).

use super::admission::has_data;
use super::ctime_scan;
use super::markers::{Marker, Span};
use crate::activity_log::{ActivityLog, Aspect, DirtySet, RegionKey};
use crate::apply::META_DIR;
use crate::id::{ObjectId, Timestamp};
use crate::limits::{OUT_OF_BAND_GRACE, OUT_OF_BAND_RANGES};
use crate::objects::trees::list_names;
use crate::objects::{Kind, Objects, credentials};
use crate::op::{Query, QueryRequest, QueryResult};
use crate::resync::{BulkChannel, Progress};
use parking_lot::Mutex;
use rustix::fd::{AsFd, OwnedFd};
use rustix::fs::{AtFlags, Stat, fstat, statat};
use rustix::io::Errno;
use std::io;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::time::{Duration, Instant};

/// Treats an empty replica as modified out of band. Call it at a start at which the period without
/// a running engine is unknown and cannot be scanned for modifications, as after a crash, and only
/// for a replica that has had a replication session.
///
/// If the peer is empty too, this has no effect.
pub(super) fn mark_modified_if_empty(
    root: &OwnedFd,
    meta_dir: &OwnedFd,
    activity_log: &ActivityLog,
) -> io::Result<()> {
    if has_data(list_names(root)?.iter().map(|name| name.as_bytes())) {
        return Ok(());
    }
    let earlier = Marker::Modified.list_spans(meta_dir)?;
    let span = ctime_scan::span_until_now(meta_dir)?;
    Marker::Modified.set_for_spans(meta_dir, &[span])?;
    // The new marker's period contains those of the earlier markers. Remove them, or they would
    // pile up in a crash loop.
    let earlier: Vec<Span> = earlier.into_iter().filter(|old| *old != span).collect();
    Marker::Modified.remove_for_spans(meta_dir, &earlier);
    activity_log
        .merge_peer_regions(whole_object_regions(ObjectId::ROOT, Kind::Directory).into_iter())
}

/// The primary's knowledge of out-of-band modifications to its own tree.
pub(super) struct OutOfBand {
    meta_dir: OwnedFd,
    is_scanning: AtomicBool,
    /// The periods without a running engine that have not yet been scanned for modifications.
    unscanned: Vec<Span>,
    /// Periods with modifications for which the secondary has not made a conflict copy yet.
    modified: Mutex<Vec<Span>>,
}

impl OutOfBand {
    /// Loads the periods with out-of-band modifications that earlier runs have recorded. If
    /// `unscanned` is not empty, the caller must call [`OutOfBand::scan_and_mark_dirty`].
    pub(super) fn open(meta_dir: &OwnedFd, unscanned: &[Span]) -> io::Result<OutOfBand> {
        Ok(OutOfBand {
            meta_dir: meta_dir.try_clone()?,
            is_scanning: AtomicBool::new(!unscanned.is_empty()),
            unscanned: unscanned.to_vec(),
            modified: Mutex::new(Marker::Modified.list_spans(meta_dir)?),
        })
    }

    /// Marks the objects that were modified in `spans` as dirty. Calls `disconnect` at the first
    /// finding, to stop a resync for which the secondary has made no conflict copy, and again at
    /// the end, so that a new resync covers the dirty regions.
    ///
    /// The scan is repeated at the next start unless all of its results are durable.
    pub(super) fn scan_and_mark_dirty(
        &self,
        objects: &Objects,
        activity_log: &ActivityLog,
        spans: &[Span],
        stop: &AtomicBool,
        disconnect: impl Fn(),
    ) {
        let (mut keys, mut recorded) = (Vec::new(), Ok(()));
        let found = ctime_scan::scan_for_changes(objects, spans, stop, |id, kind| {
            if keys.is_empty() {
                recorded = self.require_conflict_copy(spans);
                disconnect();
            }
            keys.extend(whole_object_regions(id, kind));
        });
        // Mark the regions dirty only after the scan, because a checkpoint during a long scan would
        // clear those marked earlier.
        let outcome = recorded
            .and_then(|()| activity_log.begin_op().mark_keys(keys.iter().copied()))
            .and(found.map_err(io::Error::from));
        match outcome {
            Ok(found) => {
                if found.changed > 0 {
                    tracing::warn!(
                        changed = found.changed,
                        paths = ?found.paths,
                        "files were modified while replication was stopped; the secondary keeps \
                         its versions as a conflict copy and is then resynchronised"
                    );
                }
                if !stop.load(SeqCst) {
                    Marker::Unscanned.remove_for_spans(&self.meta_dir, spans);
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
            }
        }
        if !keys.is_empty() {
            disconnect();
        }
        self.is_scanning.store(false, SeqCst);
    }

    fn require_conflict_copy(&self, spans: &[Span]) -> io::Result<()> {
        self.modified.lock().extend(spans);
        Ok(Marker::Modified.set_for_spans(&self.meta_dir, spans)?)
    }

    /// Returns true if the scan is still running and a resync of `dirty` would replicate a
    /// modification.
    pub(super) fn may_affect_resync(&self, objects: &Objects, dirty: &DirtySet) -> bool {
        self.is_scanning.load(SeqCst) && is_any_modified(objects, dirty, &self.unscanned)
    }

    /// Waits for the scan before a resync: until its end if `needs_result`, and otherwise at most
    /// [`OUT_OF_BAND_GRACE`], which keeps the cost independent of the size of the tree.
    pub(super) fn wait_for_scan(
        &self,
        needs_result: bool,
        progress: &Progress,
        is_connected: impl Fn() -> bool,
    ) {
        let start = Instant::now();
        while self.is_scanning.load(SeqCst)
            && is_connected()
            && (needs_result || start.elapsed() < OUT_OF_BAND_GRACE)
        {
            progress.steps.fetch_add(1, Relaxed);
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    /// Has the secondary make a conflict copy, if one is required. The resync may start only after
    /// this has succeeded.
    ///
    /// # Errors
    /// The cause, if this tree cannot be read or the secondary has not confirmed the copy.
    pub(super) fn preserve_on_secondary(
        &self,
        objects: &Objects,
        bulk: &mut dyn BulkChannel,
        progress: &Progress,
    ) -> Result<(), String> {
        let spans = self.modified.lock().clone();
        let (Some(since), Some(request)) = (
            spans.iter().map(|span| span.after).min(),
            spans.iter().map(|span| span.before).max(),
        ) else {
            return Ok(());
        };
        let unmodified = find_unmodified_id_ranges(objects, since, progress)
            .map_err(|err| format!("failed to read the primary's directory: {err}"))?;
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
            QueryResult::PreservedModified(outcome) => outcome?,
            _ => return Err("the secondary sent an unexpected response".into()),
        }
        self.modified.lock().retain(|span| !spans.contains(span));
        Marker::Modified.remove_for_spans(&self.meta_dir, &spans);
        Ok(())
    }
}

/// Returns true if an object that a resync of `dirty` examines may have been modified in one of
/// `spans`. Unlike the scan, this takes time in proportion to that resync.
pub(super) fn is_any_modified(objects: &Objects, dirty: &DirtySet, spans: &[Span]) -> bool {
    let is_in_spans = |stat: &Stat| {
        spans
            .iter()
            .any(|span| span.contains(ctime_scan::ctime(stat)))
    };
    let check = |id, kind| -> io::Result<bool> {
        let object = match objects.open_for_reading(id) {
            // A deletion shows in the ctime of the parent directory.
            Err(Errno::STALE | Errno::NOENT) => return Ok(false),
            other => other?,
        };
        let mut is_modified = is_in_spans(&fstat(&*object)?);
        if kind == Kind::Directory {
            // Recently created objects have no ID on a returning secondary. The resync finds them
            // by name, below a dirty directory.
            crate::conflict_copy::walk_tree(object.as_fd(), |dir, name, path| {
                if is_modified || id == ObjectId::ROOT && path == Path::new(META_DIR) {
                    return Ok(false);
                }
                let stat = match statat(dir, name, AtFlags::SYMLINK_NOFOLLOW) {
                    Err(Errno::NOENT) => return Ok(false),
                    other => other?,
                };
                is_modified = is_in_spans(&stat);
                let is_directory = Kind::from_mode(stat.st_mode) == Kind::Directory;
                Ok(is_directory && objects.table.find_by_inode(stat.st_ino).is_none())
            })?;
        }
        Ok(is_modified)
    };
    credentials::switch_to_root();
    dirty.is_everything()
        || objects
            .list_dirty_objects(dirty)
            .any(|(id, kind)| check(id, kind).unwrap_or(true))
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
    let walked = crate::conflict_copy::walk_tree(objects.root(), |dir, name, path| {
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
    fn ranges_never_cover_a_missing_id() {
        let ids = [9, 3, 4, 4, 5, 20, 21, 7].map(ObjectId).to_vec();
        let ranges = |limit| -> Vec<_> {
            let ranges = select_longest_id_ranges(ids.clone(), limit);
            ranges.iter().map(|(a, b)| (a.0, b.0)).collect()
        };
        assert_eq!(ranges(10), [(3, 5), (7, 7), (9, 9), (20, 21)]);
        assert_eq!(ranges(2), [(3, 5), (20, 21)]);
    }
}
