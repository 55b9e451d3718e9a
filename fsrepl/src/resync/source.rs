//! The primary's side of a resync: the work queues and the order of the phases.

use super::digest::DiffDensity;
use super::file::{FileSync, Part};
use super::peer_version::UnreadablePages;
use super::progress::Progress;
use crate::activity_log::{Aspect, DirtyBlocks, DirtySet, Level, RegionKey, count_dirty_bytes};
use crate::apply::{Plan, ReplicatedDir, Scope};
use crate::faults::inject_fault_at;
use crate::id::{IdSet, ObjectId, Seq, Timestamp};
use crate::io::activity::REQUESTS;
use crate::io::pacer::Pacer;
use crate::limits::{BUSY_RESYNC_WINDOW, RESYNC_LINK_PAUSE, RESYNC_ROUND, RESYNC_WINDOW};
use crate::objects::Kind;
use crate::op::{DecodeError, Op, Query, QueryRequest, QueryResponse, QueryResult, kind};
use crate::os::sys::Sys;
use crate::ranges::Range;
use fsrepl_net::wire::WireError;
use rustc_hash::{FxHashMap, FxHashSet};
use rustix::io::Errno;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

/// The reason why a resync was aborted.
#[derive(Debug, thiserror::Error)]
pub enum ResyncError {
    /// The connection was closed. The primary has already reported the reason.
    #[error("the connection to the secondary was closed")]
    Connection,
    /// An error from the local file system.
    #[error("{}", describe_local_error(*.0, *.1))]
    Local(ObjectId, Errno),
    /// Everything has been sent except these pages, which cannot be read. The resync of other
    /// directories may continue, but the secondary must not become up to date.
    #[error("the primary's disk cannot read {} pages", .0.len())]
    Unreadable(UnreadablePages),
    /// An error on the bulk connection.
    #[error("comparison with the secondary failed: {0}")]
    Bulk(#[source] BulkError),
    /// Resending the object does not make it match. The next resync compares everything.
    #[error(
        "the file or directory with ID {0} still differs on the secondary after being resent \
         repeatedly; the next resync compares all files"
    )]
    PersistentMismatch(ObjectId),
}

fn describe_local_error(id: ObjectId, err: Errno) -> String {
    if err == Errno::XDEV {
        return "a directory on the primary contains a Btrfs subvolume, which cannot be \
                replicated; see \"Btrfs subvolumes\" in the manual"
            .into();
    }
    format!("failed to read the file or directory with ID {id} on the primary: {err}")
}

/// The reason why a query on the bulk connection failed.
#[derive(Debug, thiserror::Error)]
pub enum BulkError {
    #[error("the replication connection was closed")]
    SessionClosed,
    #[error("the secondary has not responded in time")]
    TimedOut,
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Wire(#[from] WireError),
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error("expected a response, but received a frame of kind {kind}")]
    UnexpectedFrame { kind: u8 },
    #[error("the response does not match the query")]
    UnexpectedResponse,
}

/// The bulk connection, which carries queries about the secondary's data. Responses arrive in the
/// order of the queries.
pub trait BulkChannel {
    /// Sends `query`. The secondary must not process it before it has applied operation `after`.
    fn send(&mut self, query: &Query, after: Seq) -> Result<(), BulkError>;
    /// Blocks until the next response arrives or the session ends.
    fn receive(&mut self) -> Result<QueryResponse, BulkError>;
    /// Returns true if an earlier response has shown that the secondary knows the optional queries
    /// of `feature`, such as [`crate::op::REPORTS_UNCHANGED_PAGES`].
    fn has_feature(&self, _feature: u32) -> bool {
        false
    }
}

/// The interface of the ordered replication stream that a resync uses.
pub trait ResyncStream {
    /// Sends one operation, immediately or batched with a later one. Returns `None` if the
    /// connection is closed.
    fn send_op(&self, op: &Op<'_>, flush: bool) -> Option<Seq>;
    /// Sends the buffered operations. Returns false if the connection is closed.
    fn flush_pending(&self) -> bool;
    /// Returns the highest sequence number assigned in this session, or 0 if there is none. Numbers
    /// from earlier sessions do not count: this secondary may never have received them and would
    /// wait for them forever.
    fn last_seq(&self) -> Seq;
    /// Waits until the secondary has applied `seq`. Returns false if the connection is closed.
    fn wait_applied(&self, seq: Seq) -> bool;
    /// Returns true if session `epoch` is still active.
    fn is_session_active(&self, epoch: u32) -> bool;
}

/// One resync on the primary. It runs in the supervisor's thread:
///
/// 1. [`ResyncSource::start_live_replication_during_resync`]: objects outside the plan are in sync
///    from the start, and changes to them are replicated.
/// 2. `names.rs` sends one directory after another. Once a directory is sent, changes in it are
///    replicated.
/// 3. `names.rs` also marks objects as dirty that the secondary lacks or cannot confirm, regardless
///    of the plan.
/// 4. `content.rs` requests digests in pipelined batches and drives the state machine of each
///    object (`file.rs`).
/// 5. [`ResyncSource::run`] repeats these steps until no new work has been queued.
///
/// An object is read and sent under its lock, which the application's changes also take. Both are
/// therefore in one order, and a change to data that the resync has yet to read need not be
/// replicated. The lock is released between chunks. [`ResyncSource::throttle`] may wait for the
/// secondary and is called without any lock. Directories are listed while moves are blocked
/// (`ResyncState::lock_directory_moves`, which is taken first).
pub struct ResyncSource<'a> {
    pub(super) volume: &'a ReplicatedDir,
    pub(super) stream: &'a dyn ResyncStream,
    pub(super) progress: &'a Progress,
    pub(super) epoch: u32,
    pub(super) plan: Plan,
    pub(super) scope: Arc<Scope>,
    pub(super) directories: VecDeque<ObjectId>,
    pub(super) contents: ContentQueue,
    /// The lowest object ID that was still unassigned when the resync queued its initial work.
    pub(super) first_new_id: ObjectId,
    /// Objects that the secondary has created and that are still empty there.
    pub(super) empty_on_secondary: IdSet,
    /// For each object, how often it was found to differ after it had been considered in sync.
    pub(super) mismatch_counts: FxHashMap<u64, u32>,
    /// The sequence number that the secondary must apply before it processes content queries. It
    /// covers the directory entries and the objects that the application has moved into in-sync
    /// directories.
    pub(super) query_after: Seq,
    /// A test hook that is called at points where no lock is held.
    #[cfg(test)]
    pub(super) unlocked_hook: Option<&'a dyn Fn()>,
    /// Whether the secondary must release the space of truncated files and new holes before it
    /// receives content (`trim.rs`).
    needs_trim: bool,
    /// See [`ResyncSource::skip_flushed_writes`].
    secondary_flushed: Option<Seq>,
    /// See [`ResyncSource::accept_peer_pages`].
    pub(super) accepted_pages: UnreadablePages,
    /// The unreadable pages that have not been sent, up to a limit.
    pub(super) skipped_pages: UnreadablePages,
    /// A reusable buffer for reading content.
    pub(super) buffer: Vec<u8>,
    /// The failure count of the object table when the resync began.
    initial_table_failures: u64,
    /// The objects that were reported as removed, but may only be unreadable.
    unconfirmed_removals: Vec<ObjectId>,
    /// The number of queries sent. `responses` holds the responses that have not been consumed yet.
    query_count: u64,
    responses: FxHashMap<u64, QueryResult>,
    send_window: SendWindow,
    pub(super) pacer: Pacer,
    /// Returns the current rate limit in bytes per second, or 0 for no limit.
    read_max_rate: &'a dyn Fn() -> u64,
}

/// The queues of objects whose content or attributes may differ.
#[derive(Default)]
pub(super) struct ContentQueue {
    /// The queued objects, each with its size at the time it was queued.
    pub queued: VecDeque<(ObjectId, u64)>,
    /// Files whose size or modification time has been found to differ.
    pub differing: VecDeque<(ObjectId, u64)>,
    /// The transfers in progress. An object has one entry until its last batch of ranges is
    /// complete.
    pub files: FxHashMap<u64, FileSync>,
    /// The file whose transfer continues in the next query batch (round).
    pub continued: Option<ObjectId>,
    pub rounds: VecDeque<Round>,
    pub density: DiffDensity,
}

/// A file that is compared by size and modification time only.
pub(super) struct StatCheck {
    pub id: ObjectId,
    /// The local size at the time the file was queued.
    pub size: u64,
    /// The size and modification time on the secondary, or `None` if it lacks the file.
    pub remote_stat: Option<(u64, Timestamp)>,
}

/// The objects that one query covers.
#[derive(Default)]
pub(super) struct Round {
    pub parts: Vec<Part>,
    /// The files that are compared by size and modification time only.
    pub stat_checks: Vec<StatCheck>,
    /// The query number and, for each chunk of the query, the index of its entry in `parts` and its
    /// offset.
    pub query: Option<(u64, Vec<(usize, u64)>)>,
    /// The ranges of `parts` that have not been prefetched, because the application was busy.
    pub unread: Vec<(ObjectId, u64, u64)>,
}

/// Limits the amount of unacknowledged data and the send rate.
struct SendWindow {
    window: VecDeque<(Seq, usize)>,
    bytes_in_flight: usize,
    sent: u64,
    started_at: Instant,
    /// The rate limit in bytes per second, or 0 for no limit.
    max_rate: u64,
}

impl SendWindow {
    fn record_sent(&mut self, seq: Seq, bytes: usize) {
        self.window.push_back((seq, bytes));
        self.bytes_in_flight += bytes;
        self.sent += bytes as u64;
    }

    /// If the window is full, removes and returns the oldest operation, which must be applied
    /// before more is sent.
    fn pop_oldest_if_full(&mut self, capacity: usize) -> Option<Seq> {
        let (seq, bytes) = if self.bytes_in_flight > capacity {
            self.window.pop_front()?
        } else {
            return None;
        };
        self.bytes_in_flight -= bytes;
        Some(seq)
    }

    /// Returns how long to pause so that the send rate stays below `max_rate`.
    fn rate_limit_delay(&mut self, max_rate: u64) -> Option<Duration> {
        if max_rate != self.max_rate {
            // Data that was sent under the previous limit must cause neither a pause nor a burst.
            (self.max_rate, self.sent, self.started_at) = (max_rate, 0, Instant::now());
        }
        if self.max_rate == 0 {
            return None;
        }
        let due = Duration::from_secs_f64(self.sent as f64 / self.max_rate as f64);
        // Rate-limit delays of up to 10 ms are skipped; they accumulate into a longer one.
        due.checked_sub(self.started_at.elapsed())
            .filter(|pause| *pause > Duration::from_millis(10))
    }
}

impl<'a> ResyncSource<'a> {
    /// Prepares the resync of session `epoch`. `read_max_rate` returns the current rate limit in
    /// bytes per second, or 0 for no limit.
    pub fn new(
        volume: &'a ReplicatedDir,
        stream: &'a impl ResyncStream,
        progress: &'a Progress,
        epoch: u32,
        plan: Plan,
        read_max_rate: &'a dyn Fn() -> u64,
    ) -> ResyncSource<'a> {
        ResyncSource {
            volume,
            stream,
            progress,
            epoch,
            scope: Arc::new(Scope::new(epoch, &plan)),
            plan,
            directories: VecDeque::new(),
            contents: ContentQueue::default(),
            first_new_id: ObjectId::ROOT,
            empty_on_secondary: IdSet::default(),
            mismatch_counts: FxHashMap::default(),
            query_after: 0,
            #[cfg(test)]
            unlocked_hook: None,
            needs_trim: false,
            secondary_flushed: None,
            accepted_pages: UnreadablePages::new(),
            skipped_pages: UnreadablePages::new(),
            buffer: Vec::new(),
            initial_table_failures: volume.objects.table.read_failure_count(),
            unconfirmed_removals: Vec::new(),
            query_count: 0,
            responses: FxHashMap::default(),
            send_window: SendWindow {
                window: VecDeque::new(),
                bytes_in_flight: 0,
                sent: 0,
                started_at: Instant::now(),
                max_rate: read_max_rate(),
            },
            pacer: Pacer::new(Instant::now()),
            read_max_rate,
        }
    }

    /// Makes the secondary release all the space that it can before it receives any content.
    pub fn release_space_first(&mut self) {
        self.needs_trim = true;
    }

    /// Skips the writes before the last checkpoint, unless that follows `flushed`, the operation up
    /// to which the secondary's disk holds everything.
    pub fn skip_flushed_writes(&mut self, flushed: Option<Seq>) {
        self.secondary_flushed = flushed;
    }

    /// Takes the secondary's version of `pages` if they are unreadable, even if it may differ.
    pub fn accept_peer_pages(&mut self, pages: UnreadablePages) {
        self.accepted_pages = pages;
    }

    /// Runs until the copies differ only by writes in flight and by unreadable pages, and then
    /// calls `finish`. That callback either makes the stream replicate every change of this
    /// directory, or returns false if new work was queued in the meantime.
    pub fn run(
        mut self,
        bulk: &mut dyn BulkChannel,
        finish: impl Fn() -> bool,
    ) -> Result<(), ResyncError> {
        self.progress.is_comparing_names.store(true, Relaxed);
        // Anything in the queue is left over from an earlier session, because this session queues
        // nothing until a directory is in sync.
        self.volume.resync_queue.lock().clear();
        // `staged` lists the `O_TMPFILE` files that were copied to the secondary ahead of being
        // linked. The secondary has discarded those copies. Clear the list before
        // `start_live_replication_during_resync` collects the dirty regions: a link operation that
        // still found its file in the list has then already marked its directory dirty.
        self.volume.resync_state.staged.lock().clear();
        self.start_live_replication_during_resync();
        let (mut purged, mut pass_began) = (false, Instant::now());
        loop {
            let previous_pass = std::mem::replace(&mut pass_began, Instant::now()).elapsed();
            // Little work can have accumulated during a short pass, so the pause is short too.
            if purged && previous_pass < RESYNC_LINK_PAUSE / 2 {
                let deadline = pass_began + RESYNC_LINK_PAUSE;
                self.volume.resync_state.pause_links(deadline);
            }
            self.queue_objects_moved_into_synced_dirs();
            while let Some(directory) = self.directories.pop_front() {
                self.sync_directory(directory)?;
                self.queue_objects_moved_into_synced_dirs();
            }
            self.query_after = self.stream.last_seq();
            self.query_objects_created_on_secondary(bulk)?;
            self.queue_objects_moved_into_synced_dirs();
            if !self.directories.is_empty() {
                continue;
            }
            // This precedes SYNC_PURGE, which ends the session if the secondary has run out of
            // space. The next iteration makes content queries wait for these operations.
            if std::mem::take(&mut self.needs_trim) {
                self.trim_queued_files()?;
                continue;
            }
            if !purged {
                self.ensure_nothing_skipped()?;
                inject_fault_at("purge-before-sending");
                self.send_resync_op(&Op::new(kind::SYNC_PURGE, ObjectId::ROOT), true)?;
                inject_fault_at("purge-sent");
                self.progress.is_comparing_names.store(false, Relaxed);
                purged = true;
            }
            self.sync_content(bulk)?;
            // The secondary may have been unable to apply the most recent operations.
            if self.query_objects_created_on_secondary(bulk)?
                || !self.volume.resync_queue.lock().is_empty()
            {
                continue;
            }
            self.ensure_nothing_skipped()?;
            if finish() {
                self.ensure_no_page_skipped()?;
                tracing::info!(
                    objects = self.progress.files.1.load(Relaxed),
                    bytes_sent = self.progress.bytes.2.load(Relaxed),
                    seconds = self.send_window.started_at.elapsed().as_secs_f32(),
                    "resync done"
                );
                return Ok(());
            }
            if !self.stream.is_session_active(self.epoch) {
                return Err(ResyncError::Connection);
            }
        }
    }

    /// Fails if a read error may have made an existing object appear to be removed.
    fn ensure_nothing_skipped(&mut self) -> Result<(), ResyncError> {
        let ids = std::mem::take(&mut self.unconfirmed_removals);
        let confirmed = self.volume.confirm_removals(ids);
        confirmed.map_err(|(id, err)| ResyncError::Local(id, err))?;
        // A full comparison finds objects by name, and needs the table on disk only for evicted
        // entries. None are evicted after the first failure.
        let needs_stored_table = !self.scope.everything || self.initial_table_failures == 0;
        if needs_stored_table
            && self.volume.objects.table.read_failure_count() != self.initial_table_failures
        {
            let _ = self.require_full_resync(ObjectId::ROOT);
            return Err(ResyncError::Local(ObjectId::ROOT, Errno::IO));
        }
        Ok(())
    }

    /// Starts replicating the application's operations on objects that are in sync.
    ///
    /// Until now, this session has replicated none, and each of them was recorded in the activity
    /// log before it was skipped. The content of the activity log is added to the resync plan only
    /// after the [`Scope`] that selects the operations to replicate has taken effect, so no
    /// operation is missed.
    fn start_live_replication_during_resync(&mut self) {
        self.volume
            .resync_state
            .set_resync_scope(Scope::new(self.epoch, &self.plan));
        if !self.plan.dirty.is_everything()
            && let Some(activity_log) = &self.volume.activity_log
        {
            self.plan.dirty = self.plan.dirty.union(&activity_log.dirty_regions());
        }
        let new_objects = if self.plan.dirty.is_everything() {
            Vec::new()
        } else {
            self.add_new_objects_to_resync_plan()
        };
        self.scope = self
            .volume
            .resync_state
            .set_resync_scope(Scope::new(self.epoch, &self.plan));
        if let Some(activity_log) = &self.volume.activity_log {
            activity_log.begin_resync(self.secondary_flushed);
        }
        if self.scope.everything {
            self.directories.push_back(ObjectId::ROOT);
        } else {
            self.queue_possibly_differing_objects(new_objects);
        }
    }

    /// Returns the new objects, whose IDs are above the resync plan's high-water mark, and adds
    /// their parent directories to the plan.
    ///
    /// The secondary may lack these objects or have no ID for them, so the entries of their parents
    /// must be sent. Usually the parents are dirty already. They are not if a checkpoint just
    /// missed an object, or if the secondary's dirty region was cleared before the high-water mark
    /// rose.
    fn add_new_objects_to_resync_plan(&mut self) -> Vec<(ObjectId, Kind)> {
        let objects = &self.volume.objects;
        self.first_new_id = objects.table.next_id();
        let id_high_water = self.plan.dirty.id_high_water;
        let (new_objects, mut uncovered) = objects.list_objects_above(id_high_water);
        uncovered.retain(|key| !self.plan.dirty.covers(*key));
        self.plan.dirty = self
            .plan
            .dirty
            .union(&DirtySet::new(uncovered, id_high_water));
        new_objects
    }

    /// Queues the existing objects that may differ according to the resync plan.
    fn queue_possibly_differing_objects(&mut self, new_objects: Vec<(ObjectId, Kind)>) {
        let table = &self.volume.objects.table;
        let mut found: FxHashSet<(ObjectId, bool)> = FxHashSet::default();
        for key in self.plan.dirty.keys() {
            let (first, last) = key.object_id_range();
            let is_entries = key.aspect() == Aspect::Entries;
            let matches_aspect = |kind: Kind| match key.aspect() {
                Aspect::Content => kind == Kind::File,
                Aspect::Entries => kind == Kind::Directory,
                Aspect::Attrs => true,
            };
            if key.level() <= Level::Object {
                found.extend(
                    table
                        .with_entry(first, |entry| entry.kind)
                        .filter(|kind| matches_aspect(*kind))
                        .map(|_| (first, is_entries)),
                );
            } else {
                found.extend(
                    table
                        .objects_in_range(first, last)
                        .into_iter()
                        .filter(|(_, kind)| matches_aspect(*kind))
                        .map(|(id, _)| (id, is_entries)),
                );
            }
        }
        found.extend(
            new_objects
                .into_iter()
                .map(|(id, kind)| (id, kind == Kind::Directory)),
        );
        let mut found: Vec<_> = found
            .into_iter()
            .filter(|(id, _)| !self.volume.objects.table.is_excluded(*id))
            .collect();
        found.sort_unstable();
        for batch in found.chunks(RESYNC_ROUND) {
            let ids: Vec<ObjectId> = batch.iter().map(|(id, _)| *id).collect();
            self.volume.objects.load_inodes(&ids);
            for &(id, is_entries) in batch {
                if is_entries {
                    self.directories.push_back(id);
                } else {
                    self.queue_content_sync(id);
                }
            }
        }
    }

    /// Returns the number of bytes in which a partially dirty file of `size` bytes may differ.
    fn count_dirty_bytes(&self, id: ObjectId, size: u64) -> u64 {
        count_dirty_bytes(self.scope.dirty_ranges(id), size, |region, blocks| {
            narrow_region(self.volume, id, region, blocks);
            self.progress.steps.fetch_add(1, Relaxed);
        })
    }

    /// Queues an object whose content or attributes may differ.
    pub(super) fn queue_content_sync(&mut self, id: ObjectId) {
        // The secondary's response about the object must reflect everything that has been sent so
        // far.
        self.query_after = self.stream.last_seq();
        let size = self
            .volume
            .objects
            .open_for_metadata(id)
            .and_then(rustix::fs::fstat)
            .map_or(0, |stat| stat.st_size as u64);
        let size = match self.volume.objects.table.with_entry(id, |entry| entry.kind) {
            Some(Kind::File) if self.scope.is_fully_dirty(id) => size,
            Some(Kind::File) => self.count_dirty_bytes(id, size),
            _ => 0,
        };
        self.queue_content_sync_with_size(id, size);
    }

    pub(super) fn queue_content_sync_with_size(&mut self, id: ObjectId, size: u64) {
        self.contents.queued.push_back((id, size));
        self.progress.files.0.fetch_add(1, Relaxed);
        self.progress.bytes.0.fetch_add(size, Relaxed);
    }

    /// Queues the objects that the application's operations have brought into directories that are
    /// in sync.
    fn queue_objects_moved_into_synced_dirs(&mut self) {
        let ids = std::mem::take(&mut *self.volume.resync_queue.lock());
        for id in ids {
            if self.volume.objects.table.with_entry(id, |entry| entry.kind) == Some(Kind::Directory)
                && !self.volume.are_entries_in_sync(id, self.epoch)
            {
                self.directories.push_back(id);
            } else if !self.volume.is_content_in_sync(id, self.epoch) {
                self.queue_content_sync(id);
            }
        }
    }

    /// Checks an object for an out-of-band modification before anything of it is sent. If one is
    /// found, the session closes, because the secondary must first save its version as a conflict
    /// copy.
    pub(super) fn check_for_out_of_band_change(&self, id: ObjectId) -> Result<(), ResyncError> {
        let checked = self.volume.objects.check_ctime_by_id(id);
        checked.map_err(|err| ResyncError::Local(id, err))
    }

    /// Sends one resync operation and accounts for it in the send window. The window is bounded
    /// because the application's operations queue behind it.
    pub(super) fn send_resync_op(&mut self, op: &Op<'_>, flush: bool) -> Result<Seq, ResyncError> {
        let seq = self
            .stream
            .send_op(op, flush)
            .ok_or(ResyncError::Connection)?;
        inject_fault_at("resync-sent");
        self.progress.last_seq.store(seq, Relaxed);
        self.send_window
            .record_sent(seq, op.payload.len() + op.body.len() + 80);
        Ok(seq)
    }

    /// Returns true if the object has lost its last non-excluded name. Takes the object's lock, so
    /// that a removal in progress, which may still fail, is not observed.
    pub(super) fn is_deleted_or_excluded(&self, id: ObjectId) -> bool {
        let objects = &self.volume.objects;
        let _guard = objects.locks.lock_one(id);
        self.volume.is_unreplicated(id) || objects.table.with_entry(id, |_| ()).is_none()
    }

    /// Notifies the secondary that the object no longer exists. The secondary may be waiting for
    /// its content, or may have other names for it.
    pub(super) fn send_object_removed(&mut self, id: ObjectId) -> Result<(), ResyncError> {
        if self.volume.objects.table.get(id).is_some() {
            self.unconfirmed_removals.push(id);
        }
        self.send_resync_op(&Op::new(kind::SYNC_GONE, id), false)
            .map(drop)
    }

    /// Waits until the send window has capacity and the rate limit allows more data. Must not be
    /// called with an object lock held.
    pub(super) fn throttle(&mut self) -> Result<(), ResyncError> {
        #[cfg(test)]
        if let Some(unlocked_hook) = self.unlocked_hook {
            unlocked_hook();
        }
        let began = Instant::now();
        let capacity = if self.pacer.is_application_busy() {
            BUSY_RESYNC_WINDOW
        } else {
            RESYNC_WINDOW
        };
        while let Some(seq) = self.send_window.pop_oldest_if_full(capacity) {
            if !self.stream.wait_applied(seq) {
                return Err(ResyncError::Connection);
            }
        }
        while let Some(pause) = self.send_window.rate_limit_delay((self.read_max_rate)()) {
            if !self.stream.flush_pending() {
                return Err(ResyncError::Connection);
            }
            std::thread::sleep(pause.min(Duration::from_millis(100)));
        }
        self.pacer.record_wait(began.elapsed());
        Ok(())
    }

    /// Ends a round, and pauses if the application is busy. Must not be called with an
    /// object lock held.
    pub(super) fn yield_to_application(&mut self) -> Result<(), ResyncError> {
        let pause = self
            .pacer
            .end_step(Instant::now(), REQUESTS.has_pending_request());
        // The secondary can apply the round while this node pauses or reads the next one.
        if !self.stream.flush_pending() {
            return Err(ResyncError::Connection);
        }
        std::thread::sleep(pause);
        Ok(())
    }

    /// Sends a query and returns its number, for [`ResyncSource::await_response`].
    pub(super) fn send_query(
        &mut self,
        bulk: &mut dyn BulkChannel,
        request: QueryRequest,
        after: Seq,
    ) -> Result<u64, ResyncError> {
        if !self.stream.flush_pending() {
            return Err(ResyncError::Connection);
        }
        self.query_count += 1;
        let query = Query {
            number: self.query_count,
            request,
        };
        bulk.send(&query, after).map_err(ResyncError::Bulk)?;
        Ok(self.query_count)
    }

    /// Waits for the response to query `query_id`.
    pub(super) fn await_response(
        &mut self,
        bulk: &mut dyn BulkChannel,
        query_id: u64,
    ) -> Result<QueryResult, ResyncError> {
        loop {
            if let Some(result) = self.responses.remove(&query_id) {
                return Ok(result);
            }
            let began = Instant::now();
            let response = bulk.receive().map_err(ResyncError::Bulk)?;
            self.pacer.record_wait(began.elapsed());
            self.progress.steps.fetch_add(1, Relaxed);
            if response.number > self.query_count {
                return Err(ResyncError::unexpected_response());
            }
            self.responses.insert(response.number, response.result);
        }
    }

    /// Marks everything as dirty, so that the next resync is a full comparison. Used when the
    /// secondary's state is unknown.
    pub(super) fn require_full_resync(&self, id: ObjectId) -> ResyncError {
        if let Some(activity_log) = &self.volume.activity_log
            && let Err(err) = activity_log
                .begin_op()
                .mark_regions_dirty(Aspect::ALL.into_iter().map(RegionKey::for_all_objects))
        {
            tracing::error!(%err, "failed to write the activity log");
        }
        ResyncError::PersistentMismatch(id)
    }

    /// Maps the errors for a removed object to `None`, because it needs no resync. Any other read
    /// error aborts the resync.
    pub(super) fn none_if_object_removed<T>(
        id: ObjectId,
        result: Sys<T>,
    ) -> Result<Option<T>, ResyncError> {
        match result {
            Ok(value) => Ok(Some(value)),
            Err(Errno::STALE | Errno::NOENT) => Ok(None),
            Err(err) => Err(ResyncError::Local(id, err)),
        }
    }
}

/// Appends the parts of a dirty region of file `id` that may differ to `blocks`.
pub(super) fn narrow_region(
    volume: &ReplicatedDir,
    id: ObjectId,
    region: Range,
    blocks: &mut DirtyBlocks,
) {
    match &volume.activity_log {
        Some(activity_log) => activity_log.list_dirty_blocks(id, region, blocks),
        None => blocks.push_uncertain(region),
    }
}

impl ResyncError {
    pub(super) fn unexpected_response() -> ResyncError {
        ResyncError::Bulk(BulkError::UnexpectedResponse)
    }
}

impl Drop for ResyncSource<'_> {
    /// Clears the state of an interrupted resync, because it does not apply to the next session.
    fn drop(&mut self) {
        if let Some(activity_log) = &self.volume.activity_log {
            activity_log.end_resync();
        }
        self.volume.resync_state.clear_scope();
        self.volume.cursors.clear();
    }
}
