//! Online verification: compares both replicas while the application writes. It covers names,
//! attributes, extended attributes and content (by block digests). Content is read from the disks,
//! and the only change is to rewrite a page that just one node can read (`scrub.rs`).
//!
//! The first pass takes no locks, so an apparent difference may be a change that is still in
//! flight. Each suspect object is therefore rechecked under its lock, and the secondary responds
//! only after it has applied everything sent so far. At that point of the stream both copies of the
//! object must be equal, and only the differences that remain are reported.
//!
//! Objects are enumerated by ID, not by name, so each object that existed at the start is visited
//! exactly once despite concurrent renames. Objects created later have been replicated from their
//! first byte.

mod content;
mod detail;
mod differences;
mod scrub;
#[cfg(test)]
mod tests;

pub use detail::{
    build_data_response, build_details_response, build_entries_response, build_read_response,
};
pub(crate) use differences::resolve_object_path as place_of;
pub use differences::{Difference, DifferenceKind, Differences, Side};

use crate::apply::ReplicatedDir;
use crate::id::{IdSet, ObjectId};
use crate::io::activity::REQUESTS;
use crate::io::pacer::Pacer;
use crate::limits::{OBJECTS_RANGE, RESYNC_ROUND};
use crate::objects::Kind;
use crate::op::{
    Bytes, ObjectDetails, PreserveError, Preserved, Query, QueryRequest, QueryResult, Selection,
};
use crate::os::sys::{self, Sys};
use crate::resync::{BulkChannel, BulkError, ResyncStream};
use detail::{check_access, read_object_details, read_sorted_entries};
use rustix::fd::AsFd;
use rustix::io::Errno;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

/// The options of a verification.
#[derive(Clone, Copy, Debug, Default)]
pub struct VerifyOptions {
    /// The node whose data the operator has declared correct, if any.
    pub source: Option<Side>,
    /// The maximum rate at which each node reads content, in bytes per second. 0 means unlimited.
    pub max_rate: u64,
}

/// The progress of a verification.
#[derive(Debug)]
pub struct VerifyProgress {
    /// The approximate total number of objects, and the number compared so far.
    pub objects: (AtomicU64, AtomicU64),
    /// The number of content bytes compared.
    pub bytes: AtomicU64,
    /// The number of differences found.
    pub differences: AtomicU64,
    /// The number of objects that a node cannot read. `differences` does not include them.
    pub unreadable: AtomicU64,
    /// The number of unreadable pages that were restored from the other node.
    pub rewritten_pages: AtomicU64,
    /// The number of suspected differences that were rechecked under the object's lock.
    pub rechecked: AtomicU64,
    began: Instant,
}

impl Default for VerifyProgress {
    fn default() -> VerifyProgress {
        let zero = AtomicU64::default;
        VerifyProgress {
            objects: (zero(), zero()),
            bytes: zero(),
            differences: zero(),
            unreadable: zero(),
            rewritten_pages: zero(),
            rechecked: zero(),
            began: Instant::now(),
        }
    }
}

impl VerifyProgress {
    /// Returns the elapsed time in seconds.
    pub fn elapsed_seconds(&self) -> f64 {
        self.began.elapsed().as_secs_f64().max(0.001)
    }

    /// Returns the average comparison rate in bytes per second.
    pub fn bytes_per_second(&self) -> u64 {
        (self.bytes.load(Relaxed) as f64 / self.elapsed_seconds()) as u64
    }

    /// Estimates the remaining time in seconds from the objects compared so far. Returns `None`
    /// until the first ones are done.
    pub fn estimate_remaining_seconds(&self) -> Option<f64> {
        let (all, done) = (self.objects.0.load(Relaxed), self.objects.1.load(Relaxed));
        (done > 0).then(|| self.elapsed_seconds() * all.saturating_sub(done) as f64 / done as f64)
    }
}

/// The reason why the secondary cannot be queried.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    #[error("a request to the secondary failed: {0}")]
    Bulk(#[from] BulkError),
    #[error("the nodes are no longer in sync")]
    NotInSync,
    #[error("timed out waiting for the secondary to finish its resync")]
    SyncTimeout,
}

/// The reason why a verification did not complete.
#[derive(Debug, thiserror::Error)]
pub enum VerifyError {
    /// The secondary disconnected or sent an invalid response.
    #[error(transparent)]
    Peer(#[from] PeerError),
    /// Reading from the local file system failed, for another reason than an error of the disk.
    #[error("cannot read {0} on the primary: {1}")]
    Local(String, Errno),
    /// The resync of a repair would fail, and leave the secondary inconsistent.
    #[error(
        "the primary cannot read all of its data, so it cannot be the source; nothing was \
         overwritten"
    )]
    SourceUnreadable,
    /// The primary is no default source, because the secondary probably has the better copy.
    #[error(
        "a flush has failed on the primary, so its disk may lack acknowledged writes; nothing was \
         overwritten"
    )]
    SourceInDoubt,
    /// A conflict copy could not be created, so the repair did not start.
    #[error("cannot save the {0}'s data as a conflict copy: {1}; nothing was overwritten")]
    Preserve(Side, PreserveError),
    /// The verification was stopped on request.
    #[error("the verification was stopped on request")]
    Stopped,
}

/// A batch of objects that has been queried but not compared yet.
struct PendingDetails {
    count: u64,
    remaining: Vec<ObjectId>,
    /// The number of the outstanding `Details` query for these objects.
    number: Option<u64>,
    content: content::ContentComparison,
}

/// Receives all findings of a running verification whenever they have grown.
pub type FindingsObserver = Box<dyn Fn(&Differences)>;

/// One comparison of both replicas.
pub struct Verifier<'a> {
    replicated_dir: &'a ReplicatedDir,
    stream: &'a dyn ResyncStream,
    channel: &'a mut dyn BulkChannel,
    options: VerifyOptions,
    progress: &'a VerifyProgress,
    stop: &'a AtomicBool,
    found: Differences,
    observer: Option<FindingsObserver>,
    /// The number of differing regions at the last call of `observer`.
    observed_regions: usize,
    /// Objects that the secondary does not have.
    absent: IdSet,
    /// Objects for which a missing or replaced name has been reported.
    reported_by_name: IdSet,
    /// Objects that differ in a part that both nodes can read.
    differing: IdSet,
    /// The objects and offsets that await [`Verifier::scrub_unreadable_pages`].
    unreadable_pages: Vec<(ObjectId, u64)>,
    /// The number of the last query.
    last: u64,
    responses: BTreeMap<u64, QueryResult>,
    pacer: Pacer,
}

impl<'a> Verifier<'a> {
    /// Prepares a verification, which needs exclusive use of `channel`.
    pub fn new(
        replicated_dir: &'a ReplicatedDir,
        stream: &'a impl ResyncStream,
        channel: &'a mut dyn BulkChannel,
        options: VerifyOptions,
        progress: &'a VerifyProgress,
        stop: &'a AtomicBool,
    ) -> Verifier<'a> {
        let (absent, reported_by_name) = (IdSet::default(), IdSet::default());
        let (found, responses) = (Differences::default(), BTreeMap::new());
        Verifier {
            replicated_dir,
            stream,
            channel,
            options,
            progress,
            stop,
            found,
            observer: None,
            observed_regions: 0,
            absent,
            reported_by_name,
            differing: IdSet::default(),
            unreadable_pages: Vec::new(),
            last: 0,
            responses,
            pacer: Pacer::new(Instant::now()),
        }
    }

    /// Reports findings to `observer` while the comparison runs, which may take hours and may be
    /// interrupted. No object is locked during the call.
    #[must_use]
    pub fn with_observer(mut self, observer: FindingsObserver) -> Verifier<'a> {
        self.observer = Some(observer);
        self
    }

    fn report_new_findings(&mut self) {
        let regions = self.found.count_regions();
        if let Some(observer) = &self.observer
            && regions > self.observed_regions
        {
            observer(&self.found);
        }
        self.observed_regions = regions;
    }

    /// Compares all objects.
    pub fn run(mut self) -> Result<Differences, VerifyError> {
        let table = &self.replicated_dir.objects.table;
        let (end, table_failures) = (table.next_id(), table.read_failure_count());
        self.progress.objects.0.store(table.len() as u64, Relaxed);
        let mut pending = None;
        let mut next_id = ObjectId::ROOT;
        while next_id < end {
            let last = ObjectId((next_id.0 + OBJECTS_RANGE - 1).min(end.0 - 1));
            let existing = table.objects_in_range(next_id, last);
            for batch in existing.chunks(RESYNC_ROUND) {
                self.query_batch_and_compare_previous(&mut pending, batch)?;
            }
            next_id = ObjectId(last.0 + 1);
            if existing.is_empty() {
                next_id = table.first_id_from(next_id).unwrap_or(end);
            }
        }
        self.finish_batch_comparison(pending)?;
        self.report_objects_unknown_to_secondary();
        if table.read_failure_count() == table_failures {
            *self.replicated_dir.differing_objects.lock() = Some(self.differing);
        } else {
            // Any object may have been skipped.
            self.record_unreadable_metadata(ObjectId::ROOT, Side::Primary);
        }
        Ok(self.found)
    }

    /// Compares only the given objects.
    pub fn verify_only_objects(mut self, ids: &[ObjectId]) -> Result<Differences, VerifyError> {
        self.progress.objects.0.store(ids.len() as u64, Relaxed);
        let table = &self.replicated_dir.objects.table;
        let table_failures = table.read_failure_count();
        let kind = |id: &ObjectId| Some((*id, table.with_entry(*id, |entry| entry.kind)?));
        let existing: Vec<_> = ids.iter().filter_map(kind).collect();
        let mut pending = None;
        for batch in existing.chunks(RESYNC_ROUND) {
            self.query_batch_and_compare_previous(&mut pending, batch)?;
        }
        self.finish_batch_comparison(pending)?;
        self.report_objects_unknown_to_secondary();
        if table.read_failure_count() != table_failures {
            self.record_unreadable_metadata(ObjectId::ROOT, Side::Primary);
        } else if let Some(known) = &mut *self.replicated_dir.differing_objects.lock() {
            for id in ids.iter().filter(|id| !self.differing.contains(**id)) {
                known.remove(*id);
            }
        }
        Ok(self.found)
    }

    /// Requests a conflict copy from the secondary and waits until it is durable.
    pub fn save_conflict_copy_on_secondary(
        mut self,
        selection: &Selection,
    ) -> Result<Option<Preserved>, VerifyError> {
        let number = self.send_query(QueryRequest::Preserve(selection.clone()))?;
        let QueryResult::Preserved(copy) = self.wait_for_response(number)? else {
            return Err(invalid_response_error());
        };
        copy.map_err(|err| VerifyError::Preserve(Side::Secondary, err))
    }

    /// Queries `batch` before comparing the previous batch, so that both nodes stay busy.
    fn query_batch_and_compare_previous(
        &mut self,
        pending: &mut Option<PendingDetails>,
        batch: &[(ObjectId, Kind)],
    ) -> Result<(), VerifyError> {
        let queried = self.start_batch_comparison(batch)?;
        let before = pending.replace(queried);
        self.finish_batch_comparison(before)
    }

    fn start_batch_comparison(
        &mut self,
        batch: &[(ObjectId, Kind)],
    ) -> Result<PendingDetails, VerifyError> {
        crate::objects::credentials::switch_to_root();
        self.fail_if_stop_requested()?;
        let objects = &self.replicated_dir.objects;
        let mirrored: Vec<_> = batch
            .iter()
            .filter(|(id, _)| !objects.table.is_excluded(*id) && !objects.is_orphan(*id))
            .copied()
            .collect();
        let remaining: Vec<ObjectId> = mirrored.iter().map(|(id, _)| *id).collect();
        let number = if remaining.is_empty() {
            None
        } else {
            Some(self.send_query(QueryRequest::Details(remaining.clone()))?)
        };
        objects.load_inodes(&remaining);
        let files = mirrored
            .iter()
            .filter(|(_, kind)| *kind == Kind::File)
            .map(|(id, _)| *id);
        let content = self.begin_content_comparison(files.collect())?;
        Ok(PendingDetails {
            count: batch.len() as u64,
            remaining,
            number,
            content,
        })
    }

    fn finish_batch_comparison(
        &mut self,
        batch: Option<PendingDetails>,
    ) -> Result<(), VerifyError> {
        let Some(PendingDetails {
            count,
            mut remaining,
            mut number,
            content,
        }) = batch
        else {
            return Ok(());
        };
        while !remaining.is_empty() {
            self.fail_if_stop_requested()?;
            let query_number = match number.take() {
                Some(query_number) => query_number,
                None => self.send_query(QueryRequest::Details(remaining.clone()))?,
            };
            let local: Vec<_> = remaining
                .iter()
                .map(|id| self.read_local_details(*id))
                .collect();
            let remote = match self.wait_for_response(query_number)? {
                QueryResult::Details(remote) => remote,
                // The recheck reports the error.
                QueryResult::Unreadable => vec![None],
                _ => return Err(invalid_response_error()),
            };
            if remote.is_empty() || remote.len() > remaining.len() {
                return Err(invalid_response_error());
            }
            for ((id, local), remote) in remaining.iter().zip(local).zip(&remote) {
                // An object that no longer exists locally is skipped. Its removal is checked when
                // the entries of its parent directory are compared.
                if local?.is_some_and(|local| remote.as_ref() != Some(&local)) {
                    self.recheck_object(*id)?;
                }
            }
            remaining.drain(..remote.len());
        }
        self.report_new_findings();
        self.compare_content(content)?;
        self.progress.objects.1.fetch_add(count, Relaxed);
        Ok(())
    }

    /// Returns the local details of an object, or `None` as for [`Verifier::check_local`].
    fn read_local_details(&mut self, id: ObjectId) -> Result<Option<ObjectDetails>, VerifyError> {
        let replicated_dir = self.replicated_dir;
        match read_object_details(&replicated_dir.objects, id, &replicated_dir.exclude) {
            // Equal digests of a directory's entries prove nothing about entries that have no
            // object ID. Omitting the digest makes the caller compare the entries one by one.
            Ok((detail, listing)) if listing.has_unknown => Ok(Some(ObjectDetails {
                names: None,
                ..detail
            })),
            Ok((detail, _)) => Ok(Some(detail)),
            Err(err) => self.check_local(id, Err(err)),
        }
    }

    /// Rechecks a suspect object under its lock, after everything sent so far has been applied. Any
    /// remaining difference is real.
    fn recheck_object(&mut self, id: ObjectId) -> Result<(), VerifyError> {
        self.progress.rechecked.fetch_add(1, Relaxed);
        let replicated_dir = self.replicated_dir;
        let guard = replicated_dir.objects.locks.lock_one(id);
        if replicated_dir.objects.is_orphan(id) || replicated_dir.objects.table.is_excluded(id) {
            return Ok(());
        }
        let Some(local) = self.read_local_details(id)? else {
            return Ok(());
        };
        let number = self.send_query(QueryRequest::Details(vec![id]))?;
        let remote = match self.wait_for_response(number)? {
            QueryResult::Details(remote) => remote,
            QueryResult::Unreadable => {
                self.record_unreadable_metadata(id, Side::Secondary);
                return Ok(());
            }
            _ => return Err(invalid_response_error()),
        };
        let remote = remote
            .into_iter()
            .next()
            .ok_or_else(invalid_response_error)?;
        if self.is_excluded(id) {
            return Ok(());
        }
        let Some(remote) = remote else {
            self.absent.insert(id);
            return Ok(());
        };
        if local.names != remote.names {
            self.compare_entries(id)?;
        }
        drop(guard);
        let attributes = detail::list_differing_attributes(&local, &remote);
        if !attributes.is_empty() {
            let path = differences::resolve_object_path(replicated_dir, id);
            self.record_difference(
                id,
                Difference {
                    path,
                    kind: DifferenceKind::Attributes,
                    attributes,
                    ranges: Vec::new(),
                },
            );
        }
        Ok(())
    }

    /// Returns true if the object's path is excluded. Objects that were replicated before their
    /// exclusion are still in the object table.
    fn is_excluded(&self, id: ObjectId) -> bool {
        !self.replicated_dir.exclude.is_empty()
            && self
                .replicated_dir
                .exclude
                .is_excluded(&differences::resolve_object_path(self.replicated_dir, id))
    }

    /// Reports objects that are absent from the secondary's object table although all their names
    /// exist there. Other missing objects have already been reported by name.
    fn report_objects_unknown_to_secondary(&mut self) {
        for id in std::mem::take(&mut self.absent).to_sorted_vec() {
            if self.reported_by_name.contains(id)
                || self.replicated_dir.objects.is_orphan(id)
                || matches!(
                    self.replicated_dir.objects.stat(id),
                    Err(Errno::STALE | Errno::NOENT)
                )
            {
                continue;
            }
            let parent = self
                .replicated_dir
                .objects
                .table
                .with_entry(id, |entry| entry.parent);
            let unreadable = self.found.list_unreadable(Side::Secondary);
            if unreadable
                .zip(parent)
                .is_some_and(|(ids, parent)| ids.contains(parent))
            {
                self.record_unreadable_metadata(id, Side::Secondary);
                continue;
            }
            self.found.mark_for_resend(id);
            self.found.select_object_for_conflict_copy(id);
            let path = differences::resolve_object_path(self.replicated_dir, id);
            self.record_difference(id, Difference::new(&path, DifferenceKind::Missing));
        }
    }

    fn record_difference(&mut self, id: ObjectId, difference: Difference) {
        if difference.may_affect_content() {
            self.differing.insert(id);
            if let Some(known) = &mut *self.replicated_dir.differing_objects.lock() {
                known.insert(id);
            }
        }
        self.found.record(id, difference);
        let Differences {
            count, unreadable, ..
        } = self.found;
        self.progress.differences.store(count - unreadable, Relaxed);
        self.progress.unreadable.store(unreadable, Relaxed);
    }

    /// Records differing or unreadable ranges of an object, unless it is excluded.
    fn record_ranges(&mut self, id: ObjectId, kind: DifferenceKind, ranges: Vec<(u64, u64)>) {
        if !self.is_excluded(id) {
            let path = differences::resolve_object_path(self.replicated_dir, id);
            self.record_difference(
                id,
                Difference {
                    ranges,
                    ..Difference::new(&path, kind)
                },
            );
        }
    }

    fn record_unreadable_metadata(&mut self, id: ObjectId, side: Side) {
        self.record_ranges(id, DifferenceKind::unreadable_on(side), Vec::new());
    }

    /// Returns the result of an access to the local object `id`, or `None` if the object no longer
    /// exists or is unreadable. The latter is recorded.
    fn check_local<T>(&mut self, id: ObjectId, result: Sys<T>) -> Result<Option<T>, VerifyError> {
        match check_access(&self.replicated_dir.objects, result) {
            Err(err) if sys::is_media_error(&err.into()) => {
                self.record_unreadable_metadata(id, Side::Primary);
                Ok(None)
            }
            other => {
                other.map_err(|err| VerifyError::Local(place_of(self.replicated_dir, id), err))
            }
        }
    }

    /// Sends a query and returns its number. The secondary evaluates it after applying everything
    /// sent so far.
    fn send_query(&mut self, request: QueryRequest) -> Result<u64, VerifyError> {
        if !self.stream.flush_pending() {
            return Err(PeerError::Bulk(BulkError::SessionClosed).into());
        }
        self.last += 1;
        let query = Query {
            number: self.last,
            request,
        };
        self.channel
            .send(&query, self.stream.last_seq())
            .map_err(PeerError::Bulk)?;
        Ok(self.last)
    }

    fn wait_for_response(&mut self, number: u64) -> Result<QueryResult, VerifyError> {
        loop {
            if let Some(result) = self.responses.remove(&number) {
                return Ok(result);
            }
            let began = Instant::now();
            let response = self.channel.receive().map_err(PeerError::Bulk)?;
            self.pacer.record_wait(began.elapsed());
            if response.number > self.last {
                return Err(invalid_response_error());
            }
            self.responses.insert(response.number, response.result);
        }
    }

    fn fail_if_stop_requested(&self) -> Result<(), VerifyError> {
        if self.stop.load(Relaxed) {
            Err(VerifyError::Stopped)
        } else {
            Ok(())
        }
    }

    /// Ends a round that has read `bytes`, and sleeps as the rate limit and a busy application
    /// require. Must not be called with a lock held.
    fn throttle(&mut self, bytes: u64) -> Result<(), VerifyError> {
        self.report_new_findings();
        let read = self.progress.bytes.fetch_add(bytes, Relaxed) + bytes;
        let due = match self.options.max_rate {
            0 => Duration::ZERO,
            rate => Duration::from_secs_f64(read as f64 / rate as f64),
        };
        let began = Instant::now();
        loop {
            self.fail_if_stop_requested()?;
            let delay = due.saturating_sub(self.progress.began.elapsed());
            if delay <= Duration::from_millis(10) {
                break;
            }
            std::thread::sleep(delay.min(Duration::from_millis(100)));
        }
        self.pacer.record_wait(began.elapsed());
        let is_busy = REQUESTS.has_pending_request();
        std::thread::sleep(self.pacer.end_step(Instant::now(), is_busy));
        Ok(())
    }
}

fn invalid_response_error() -> VerifyError {
    PeerError::Bulk(BulkError::UnexpectedResponse).into()
}

// Entry-by-entry comparison of one directory.

impl Verifier<'_> {
    /// Reports the entries that differ in a directory. The caller holds its lock.
    fn compare_entries(&mut self, dir: ObjectId) -> Result<(), VerifyError> {
        let replicated_dir = self.replicated_dir;
        let Some(open_dir) = self.check_local(dir, replicated_dir.objects.open_for_reading(dir))?
        else {
            return Ok(());
        };
        let Some(local) = self.check_local(
            dir,
            read_sorted_entries(&replicated_dir.objects, &open_dir, &replicated_dir.exclude),
        )?
        else {
            return Ok(());
        };
        let Some(remote) = self.fetch_remote_entries(dir)? else {
            self.record_unreadable_metadata(dir, Side::Secondary);
            return Ok(());
        };
        let (mut ours, mut theirs) = (local.iter().peekable(), remote.iter().peekable());
        loop {
            let order = match (ours.peek(), theirs.peek()) {
                (None, None) => return Ok(()),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some((our, _)), Some((their, _))) => our.cmp(their),
            };
            match order {
                Ordering::Less => {
                    let Some((name, id)) = ours.next() else {
                        continue;
                    };
                    self.found.mark_for_resend(*id);
                    self.reported_by_name.insert(*id);
                    self.report_differing_entry(dir, name, DifferenceKind::Missing);
                }
                Ordering::Greater => {
                    let Some((name, _)) = theirs.next() else {
                        continue;
                    };
                    if !replicated_dir
                        .exclude
                        .is_entry_excluded(open_dir.as_fd(), OsStr::from_bytes(name))
                    {
                        self.report_differing_entry(dir, name, DifferenceKind::Extra);
                    }
                }
                Ordering::Equal => {
                    let (Some((name, our)), Some((_, their))) = (ours.next(), theirs.next()) else {
                        continue;
                    };
                    // A name without an object ID on either node was created out of band on both.
                    // Even if the two objects are equal, no change to them can be replicated.
                    if our != their || our.0 == 0 {
                        self.found.mark_for_resend(*our);
                        self.reported_by_name.insert(*our);
                        self.report_differing_entry(dir, name, DifferenceKind::Replaced);
                    }
                }
            }
        }
    }

    fn report_differing_entry(&mut self, dir: ObjectId, name: &[u8], kind: DifferenceKind) {
        self.found.select_name_for_conflict_copy(dir, name, kind);
        let path = differences::resolve_entry_path(self.replicated_dir, dir, name);
        self.record_difference(dir, Difference::new(&path, kind));
    }

    /// Returns the secondary's entries of `dir`, or `None` if it cannot read them.
    fn fetch_remote_entries(
        &mut self,
        dir: ObjectId,
    ) -> Result<Option<Vec<(Bytes, ObjectId)>>, VerifyError> {
        let mut all: Vec<(Bytes, ObjectId)> = Vec::new();
        loop {
            let after = all
                .last()
                .map_or_else(Bytes::default, |(name, _)| name.clone());
            let number = self.send_query(QueryRequest::Entries { dir, after })?;
            let batch = match self.wait_for_response(number)? {
                QueryResult::Entries(batch) => batch.unwrap_or_default(),
                QueryResult::Unreadable => return Ok(None),
                _ => return Err(invalid_response_error()),
            };
            let more = batch.more && !batch.entries.is_empty();
            // Require strictly ascending names, or a faulty peer could keep this loop running
            // forever.
            let ascends = all
                .last()
                .into_iter()
                .chain(&batch.entries)
                .is_sorted_by(|(a, _), (b, _)| a < b);
            if !ascends {
                return Err(invalid_response_error());
            }
            all.extend(batch.entries);
            if !more {
                return Ok(Some(all));
            }
        }
    }
}
