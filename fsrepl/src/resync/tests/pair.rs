//! Two replicas connected by an in-memory queue that stands in for the ordered stream.

use super::compare::{clear_inode_flags_recursively, diff_trees_excluding};
use crate::activity_log::{ActivityLog, DirtySet, Limits};
use crate::apply::remote::{ApplyError, Incoming, apply_incoming_op};
use crate::apply::{Completion, Exclude, META_DIR, ReplicatedDir, ReplicationSink, ResyncState};
use crate::id::{ObjectId, Seq, Timestamp};
use crate::objects::Objects;
use crate::op::{Op, Query, QueryRequest, QueryResponse, QueryResult};
use crate::replica::prefetch::{prefetch_batch, save_batch};
use crate::resync::secondary::ResyncTarget;
use crate::resync::source::{BulkChannel, BulkError, ResyncError, ResyncSource, ResyncStream};
use crate::resync::{Plan, Progress, digest};
use crate::verify;
use fsrepl_types::report::EngineReason;
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags};
use std::cell::Cell;
use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// An operation in flight.
struct QueuedOp {
    kind: u8,
    flags: u8,
    object: ObjectId,
    offset: u64,
    mtime: Timestamp,
    aux: u32,
    body: Vec<u8>,
    payload: Vec<u8>,
}

impl QueuedOp {
    fn decode(&self) -> Incoming<'_> {
        Incoming {
            kind: self.kind,
            flags: self.flags,
            object: self.object,
            offset: self.offset,
            mtime: self.mtime,
            aux: self.aux,
            body: &self.body,
            payload: &self.payload,
        }
    }
}

#[derive(Default)]
struct State {
    /// The epoch of the running resync, or `None` if there is none.
    session: Option<u32>,
    mirror: bool,
    seq: Seq,
    /// The highest sequence number assigned before the session started.
    session_start: Seq,
    applied: Seq,
    queue: VecDeque<QueuedOp>,
    target: Option<ResyncTarget>,
    error: Option<ApplyError>,
    sent: u64,
    kinds: std::collections::BTreeMap<u8, u64>,
    /// The connection fails once this sequence number has been assigned.
    cut_at: Option<Seq>,
    /// Whether the primary has disconnected the secondary.
    disconnected: bool,
}

/// The simulated connection and the secondary behind it.
pub struct Pipe {
    state: Mutex<State>,
    secondary: Mutex<Arc<ReplicatedDir>>,
    /// The number of operations that may be queued before they are applied. A query always applies
    /// the operations that precede it.
    pub lag: AtomicU64,
}

impl Pipe {
    /// Returns the number of operations of this kind since the last session began.
    pub fn count_ops_of_kind(&self, kind: u8) -> u64 {
        self.state.lock().kinds.get(&kind).copied().unwrap_or(0)
    }

    fn enqueue(&self, state: &mut State, op: &Op<'_>) {
        state.seq += 1;
        state.sent += (op.body.len() + op.payload.len() + 80) as u64;
        *state.kinds.entry(op.kind).or_default() += 1;
        state.queue.push_back(QueuedOp {
            kind: op.kind,
            flags: op.flags,
            object: op.object,
            offset: op.offset,
            mtime: op.mtime,
            aux: op.aux,
            body: op.body.clone(),
            payload: op.payload.to_vec(),
        });
        let lag = self.lag.load(SeqCst);
        if state.seq - state.applied > lag {
            let to = state.seq - lag / 2;
            self.apply_queued_up_to(state, to);
        }
    }

    fn apply_queued_up_to(&self, state: &mut State, seq: Seq) {
        let secondary = self.secondary.lock().clone();
        let objects = &secondary.objects;
        let count = seq.saturating_sub(state.applied) as usize;
        let batch: Vec<_> = state
            .queue
            .iter()
            .take(count)
            .map(QueuedOp::decode)
            .collect();
        prefetch_batch(objects, &batch);
        if state.target.is_some() {
            save_batch(objects, &batch);
        }
        while state.applied < seq && state.error.is_none() {
            let Some(op) = state.queue.pop_front() else {
                break;
            };
            state.applied += 1;
            let op = op.decode();
            if std::env::var_os("UNDERSTUDY_SHOW").is_some() {
                eprintln!(
                    "  {} {} {} at {} {:x} +{}",
                    state.applied,
                    op.kind,
                    op.object,
                    op.offset,
                    op.aux,
                    op.payload.len()
                );
            }
            let outcome = match (op.kind, &mut state.target) {
                (30..=34 | 36 | 38, Some(target)) => target.apply_resync_op(objects, &op),
                (_, Some(target)) => target.apply_application_op(objects, &op).map(drop),
                (_, None) => apply_incoming_op(objects, &op).map(drop),
            };
            state.error = outcome.err();
        }
    }
}

impl ResyncStream for Arc<Pipe> {
    fn send_op(&self, op: &Op<'_>, _: bool) -> Option<Seq> {
        let mut state = self.state.lock();
        state.session?;
        if state.cut_at.is_some_and(|cut| state.seq >= cut) || state.error.is_some() {
            return None;
        }
        self.enqueue(&mut state, op);
        Some(state.seq)
    }

    fn flush_pending(&self) -> bool {
        let state = self.state.lock();
        state.error.is_none() && state.cut_at.is_none_or(|cut| state.seq < cut)
    }

    fn last_seq(&self) -> Seq {
        let state = self.state.lock();
        if state.seq == state.session_start {
            0
        } else {
            state.seq
        }
    }

    fn wait_applied(&self, seq: Seq) -> bool {
        let mut state = self.state.lock();
        self.apply_queued_up_to(&mut state, seq);
        state.error.is_none()
    }

    fn is_session_active(&self, epoch: u32) -> bool {
        self.state.lock().session == Some(epoch)
    }
}

impl ReplicationSink for Pipe {
    fn submit<'a>(
        &self,
        done: Completion,
        build_op: &dyn Fn(Option<u32>) -> Option<Op<'a>>,
    ) -> Seq {
        let mut state = self.state.lock();
        let op = match (state.session, state.mirror) {
            (Some(epoch), _) => build_op(Some(epoch)),
            (None, true) => build_op(None),
            (None, false) => None,
        };
        if let Some(op) = op {
            self.enqueue(&mut state, &op);
        }
        let seq = state.seq;
        drop(state);
        done(Ok(()));
        seq
    }

    fn disconnect(&self, _: &str, _: EngineReason) {
        let mut state = self.state.lock();
        let seq = state.seq;
        if state.mirror {
            self.apply_queued_up_to(&mut state, seq);
        }
        state.disconnected |= state.mirror || state.session.is_some();
        (state.session, state.mirror) = (None, false);
    }

    fn is_write_behind_enabled(&self) -> bool {
        true
    }

    fn are_flushes_awaited(&self) -> bool {
        true
    }

    fn acks_are_durable(&self) -> bool {
        false
    }
}

/// The simulated bulk connection. A query is evaluated when it is sent, and the response is queued.
struct TestBulkChannel<'a> {
    pipe: &'a Pipe,
    responses: VecDeque<QueryResponse>,
    query_count: &'a Cell<u64>,
}

impl BulkChannel for TestBulkChannel<'_> {
    fn send(&mut self, query: &Query, after: Seq) -> Result<(), BulkError> {
        self.query_count.set(self.query_count.get() + 1);
        let mut state = self.pipe.state.lock();
        // A query can wait only for an operation of this session, because the real secondary counts
        // no others.
        assert!(
            after == 0 || after > state.session_start,
            "operation {after} does not belong to this session, so the secondary would wait \
             forever"
        );
        self.pipe.apply_queued_up_to(&mut state, after);
        if state.error.is_some() {
            return Err(BulkError::SessionClosed);
        }
        let secondary = self.pipe.secondary.lock().clone();
        let objects = &secondary.objects;
        let result = match &query.request {
            QueryRequest::Digests { block, ranges } => {
                QueryResult::Digests(digest::compute_digests(objects, false, *block, ranges))
            }
            QueryRequest::Stats(ids) => QueryResult::Stats(digest::stat_files(objects, ids)),
            QueryRequest::PreserveModified { .. }
            | QueryRequest::Unchanged(..)
            | QueryRequest::SaveEarly(..)
            | QueryRequest::RecordDifferences(_)
            | QueryRequest::PreserveDifferences(_) => {
                return Err(io::Error::other("requires an engine").into());
            }
            QueryRequest::Created => {
                let pending = state.target.as_ref().map(|target| target.pending.clone());
                QueryResult::Created(
                    pending
                        .map(|pending| pending.lock().take_batch_to_report_to_primary())
                        .unwrap_or_default(),
                )
            }
            QueryRequest::Marks(_) | QueryRequest::Preserve(_) => {
                return Err(
                    io::Error::other("this query is not supported by the test pair").into(),
                );
            }
            QueryRequest::Details(ids) => verify::build_details_response(objects, ids),
            QueryRequest::Entries { dir, after } => {
                verify::build_entries_response(objects, *dir, after)
            }
            QueryRequest::Blocks {
                direct,
                block,
                ranges,
            } => QueryResult::Blocks(digest::compute_digests(objects, *direct, *block, ranges)),
            QueryRequest::Data(id, from) => verify::build_data_response(objects, *id, *from),
            &QueryRequest::Read(id, offset, length) => {
                verify::build_read_response(objects, (id, offset, length))
            }
        };
        self.responses.push_back(QueryResponse {
            number: query.number,
            result,
        });
        Ok(())
    }

    fn receive(&mut self) -> Result<QueryResponse, BulkError> {
        self.responses
            .pop_front()
            .ok_or_else(|| io::Error::other("no query is pending").into())
    }
}

/// Statistics of one session.
#[derive(Debug, Default)]
pub struct SessionStats {
    /// Bytes sent on the ordered stream.
    pub sent: u64,
    /// Bytes of file content sent.
    pub content: u64,
    pub queries: u64,
    /// The number of operations that did not match the secondary's tree.
    pub mismatches: u64,
    /// The number of operations of each kind.
    pub kinds: std::collections::BTreeMap<u8, u64>,
}

impl Drop for Pair {
    fn drop(&mut self) {
        [&self.primary_root, &self.secondary_root]
            .into_iter()
            .for_each(|root| clear_inode_flags_recursively(root));
    }
}

/// A primary and a secondary replica.
pub struct Pair {
    _temp: tempfile::TempDir,
    pub primary: Arc<ReplicatedDir>,
    pub secondary: Arc<ReplicatedDir>,
    pub pipe: Arc<Pipe>,
    pub primary_root: PathBuf,
    pub secondary_root: PathBuf,
    slots: usize,
    exclude: Exclude,
    epoch: u32,
    /// The ID high-water mark when both replicas were last in sync.
    pub id_high_water: ObjectId,
    /// Whether sessions trim files before they send content.
    pub releases_space_first: bool,
}

fn create_replica(
    root: &std::path::Path,
    sink: Option<Arc<dyn ReplicationSink>>,
    slots: usize,
    exclude: &Exclude,
) -> Arc<ReplicatedDir> {
    let meta_dir = root.join(META_DIR);
    std::fs::create_dir_all(&meta_dir).unwrap();
    // An earlier workload may have cleared this thread's umask.
    rustix::fs::chmod(&meta_dir, rustix::fs::Mode::RWXU).unwrap();
    let dir = rustix::fs::open(root, OFlags::RDONLY | OFlags::DIRECTORY, Mode::empty()).unwrap();
    let activity_log = ActivityLog::create(
        rustix::fs::open(&meta_dir, OFlags::RDONLY | OFlags::DIRECTORY, Mode::empty()).unwrap(),
        Limits { slots },
    );
    let resync_state = ResyncState::default();
    let objects = Objects::new(dir).unwrap();
    if sink.is_none() {
        objects
            .init_unlinked_files_dir(open_directory(&meta_dir))
            .unwrap();
    }
    Arc::new(ReplicatedDir {
        has_loop_device: false,
        direct_writes: Default::default(),
        writeback_error: Default::default(),
        changes: Default::default(),
        peer_copy: Default::default(),
        differing_objects: Mutex::new(Some(Default::default())),
        peer_limits: Default::default(),
        objects,
        exclude: exclude.clone(),
        activity_log: Some(Arc::new(activity_log.unwrap())),
        sink,
        resync_queue: Default::default(),
        cursors: Default::default(),
        resync_state,
    })
}

fn open_directory(dir: &std::path::Path) -> rustix::fd::OwnedFd {
    rustix::fs::open(dir, OFlags::RDONLY | OFlags::DIRECTORY, Mode::empty()).unwrap()
}

/// Clears all dirty regions of `activity_log`.
fn clear_activity_log(activity_log: &ActivityLog, seq: Seq, id_high_water: ObjectId) {
    activity_log.set_in_sync(seq);
    for _ in 0..crate::limits::ACTIVITY_LOG_IDLE_CUTS + 2 {
        activity_log.end_epoch(id_high_water);
        activity_log
            .clear_regions_durable_up_to_seq(u64::MAX)
            .unwrap();
    }
    activity_log.set_out_of_sync();
    assert!(
        activity_log.dirty_regions().is_empty()
            && activity_log.dirty_regions().id_high_water == id_high_water,
        "{:?}",
        activity_log.dirty_regions()
    );
}

impl Pair {
    /// Creates two empty replicas whose activity logs have `slots` slots.
    pub fn new(slots: usize) -> Pair {
        Pair::with_exclusions(slots, &[])
    }

    /// Like [`Pair::new`], with `patterns` excluded from replication.
    pub fn with_exclusions(slots: usize, patterns: &[&str]) -> Pair {
        testbed::require_root();
        let exclude = Exclude::new(
            &patterns
                .iter()
                .map(|pattern| (*pattern).to_owned())
                .collect::<Vec<_>>(),
        )
        .unwrap();
        let temp = tempfile::tempdir().unwrap();
        let (primary_root, secondary_root) = (temp.path().join("here"), temp.path().join("there"));
        std::fs::create_dir(&primary_root).unwrap();
        std::fs::create_dir(&secondary_root).unwrap();
        let secondary = create_replica(&secondary_root, None, slots, &Exclude::default());
        let pipe = Arc::new(Pipe {
            state: Mutex::default(),
            secondary: Mutex::new(secondary.clone()),
            lag: AtomicU64::new(0),
        });
        let primary = create_replica(
            &primary_root,
            Some(pipe.clone()),
            slots,
            &exclude.with_root(&primary_root),
        );
        Pair {
            _temp: temp,
            primary,
            secondary,
            pipe,
            primary_root,
            secondary_root,
            slots,
            exclude,
            epoch: 0,
            id_high_water: ObjectId(0),
            releases_space_first: false,
        }
    }

    fn activity_log(volume: &ReplicatedDir) -> &ActivityLog {
        volume.activity_log.as_ref().unwrap()
    }

    /// Returns a resync plan from the dirty regions of both replicas.
    pub fn build_resync_plan(&self) -> Plan {
        let local = Self::activity_log(&self.primary);
        let remote = Self::activity_log(&self.secondary).dirty_regions();
        local.merge_peer_regions(remote.keys()).unwrap();
        let mut plan = Plan::from_dirty_regions(&local.dirty_regions(), &remote);
        plan.dirty = plan.dirty.union(&DirtySet::new([], self.id_high_water));
        plan
    }

    /// Discards the IDs that the secondary assigned while it acted as a primary.
    pub fn forget_secondary_ids(&self) {
        self.secondary
            .objects
            .forget_ids_above(self.id_high_water)
            .unwrap();
    }

    /// Runs one resync session. `between` is called at every interleaving point, and the connection
    /// fails after `cut` operations.
    pub fn run_session(
        &mut self,
        plan: Plan,
        between: &dyn Fn(),
        cut: Option<u64>,
    ) -> Result<SessionStats, ResyncError> {
        self.epoch += 1;
        let meta_dir = rustix::fs::open(
            self.secondary_root.join(META_DIR),
            OFlags::RDONLY | OFlags::DIRECTORY,
            Mode::empty(),
        )
        .unwrap();
        self.secondary.objects.reset_staging_dir().unwrap();
        let target = ResyncTarget::new(
            &self.secondary.objects,
            &meta_dir,
            self.exclude.with_root(&self.secondary_root),
            self.secondary.activity_log.clone(),
        )
        .unwrap();
        {
            let mut state = self.pipe.state.lock();
            let seq = state.seq;
            *state = State {
                session: Some(self.epoch),
                seq,
                session_start: seq,
                applied: seq,
                target: Some(target),
                cut_at: cut.map(|cut| seq + cut),
                ..State::default()
            };
        }
        let progress = Progress::default();
        let query_count = Cell::new(0);
        let mut channel = TestBulkChannel {
            pipe: &self.pipe,
            responses: VecDeque::new(),
            query_count: &query_count,
        };
        let mut sync = ResyncSource::new(
            &self.primary,
            &self.pipe,
            &progress,
            self.epoch,
            plan,
            &|| 0,
        );
        sync.unlocked_hook = Some(between);
        if self.releases_space_first {
            sync.release_space_first();
        }
        let finish = || {
            if !self.primary.resync_queue.lock().is_empty() {
                return false;
            }
            let mut state = self.pipe.state.lock();
            if state.session.is_none() {
                return false;
            }
            (state.session, state.mirror) = (None, true);
            true
        };
        Self::activity_log(&self.primary).set_connected(true);
        let outcome = sync.run(&mut channel, finish);
        Self::activity_log(&self.primary).set_connected(outcome.is_ok());
        let mut state = self.pipe.state.lock();
        let seq = state.seq;
        let mut stats = SessionStats {
            sent: state.sent,
            content: progress.bytes.2.load(SeqCst),
            queries: query_count.get(),
            kinds: state.kinds.clone(),
            ..SessionStats::default()
        };
        if let Err(err) = outcome {
            if let Some(error) = state.error.take() {
                panic!("the secondary failed to apply an operation: {error}");
            }
            // The operations in flight are lost.
            *state = State {
                seq,
                applied: seq,
                disconnected: state.disconnected,
                ..State::default()
            };
            return Err(err);
        }
        self.pipe.apply_queued_up_to(&mut state, seq);
        assert!(state.error.is_none(), "{:?}", state.error);
        let target = state.target.take().unwrap();
        stats.mismatches = target.mismatches;
        target
            .complete_resync(&self.secondary.objects)
            .unwrap()
            .wait_for_removals()
            .unwrap();
        drop(state);
        self.id_high_water = ObjectId(self.primary.objects.table.next_id().0 - 1);
        clear_activity_log(Self::activity_log(&self.primary), seq, self.id_high_water);
        let meta_dir = rustix::fs::open(
            self.secondary_root.join(META_DIR),
            OFlags::RDONLY | OFlags::DIRECTORY,
            Mode::empty(),
        )
        .unwrap();
        // Give the secondary the empty activity log that it has when in sync.
        let activity_log =
            Arc::new(ActivityLog::create(meta_dir, Limits { slots: self.slots }).unwrap());
        clear_activity_log(&activity_log, seq, self.id_high_water);
        self.restart_secondary(activity_log);
        Ok(stats)
    }

    /// Runs `query` with a bulk connection to the secondary of a pair that is in sync.
    pub fn with_query_connection_to_secondary<T>(
        &self,
        query: impl FnOnce(&Arc<Pipe>, &mut dyn BulkChannel) -> T,
    ) -> T {
        let query_count = Cell::new(0);
        let mut channel = TestBulkChannel {
            pipe: &self.pipe,
            responses: VecDeque::new(),
            query_count: &query_count,
        };
        query(&self.pipe, &mut channel)
    }

    fn restart_secondary(&mut self, activity_log: Arc<ActivityLog>) {
        // As after a restart, only the state in the object table survives.
        let old = &self.secondary.objects;
        let mut objects = Objects::new(rustix::io::dup(old.root()).unwrap()).unwrap();
        objects.points = old.points.clone();
        old.write_pending_mtimes(0);
        for (id, _) in old
            .table
            .objects_in_range(ObjectId::ROOT, ObjectId(u64::MAX))
        {
            objects.table.insert(id, old.table.get(id).unwrap());
        }
        // A promoted node assigns IDs above the high-water mark (`node/primary.rs`). The highest ID
        // that it knows can be lower, because unnamed files have IDs but are not replicated.
        objects
            .table
            .reserve_ids_below(ObjectId(self.id_high_water.0 + 1));
        objects
            .init_unlinked_files_dir(open_directory(&self.secondary_root.join(META_DIR)))
            .unwrap();
        objects.reset_staging_dir().unwrap();
        objects
            .has_leftovers
            .store(!self.exclude.is_empty(), SeqCst);
        let secondary = Arc::new(ReplicatedDir {
            has_loop_device: false,
            direct_writes: Default::default(),
            writeback_error: Default::default(),
            changes: Default::default(),
            peer_copy: Default::default(),
            differing_objects: Mutex::new(Some(Default::default())),
            peer_limits: Default::default(),
            objects,
            exclude: Exclude::default(),
            activity_log: Some(activity_log),
            sink: None,
            resync_queue: Default::default(),
            cursors: Default::default(),
            resync_state: Default::default(),
        });
        *self.pipe.secondary.lock() = secondary.clone();
        self.secondary = secondary;
    }

    /// Returns true if the primary has disconnected the secondary since the last call.
    pub fn take_secondary_disconnected_flag(&self) -> bool {
        std::mem::take(&mut self.pipe.state.lock().disconnected)
    }

    /// Applies the queued operations and disconnects the replicas.
    pub fn disconnect_replicas(&self) {
        let mut state = self.pipe.state.lock();
        let seq = state.seq;
        self.pipe.apply_queued_up_to(&mut state, seq);
        assert!(
            state.error.is_none(),
            "the secondary failed to apply a mirrored operation: {:?}",
            state.error
        );
        state.mirror = false;
        Self::activity_log(&self.primary).set_connected(false);
    }

    /// Returns the differences between the trees.
    pub fn diff_replicas(&self) -> Vec<String> {
        self.primary.objects.write_pending_mtimes(0);
        self.secondary.objects.write_pending_mtimes(0);
        diff_trees_excluding(&self.exclude, &self.primary_root, &self.secondary_root)
    }

    pub fn assert_equal(&self, context: &str) {
        let lines = self.diff_replicas();
        assert!(lines.is_empty(), "{context}:\n{}", lines.join("\n"));
        let meta_dir = self.secondary_root.join(META_DIR);
        assert_eq!(
            std::fs::read_dir(meta_dir.join("parked")).unwrap().count(),
            0,
            "{context}: parked objects remain"
        );
    }
}
