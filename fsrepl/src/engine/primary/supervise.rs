//! Supervises the primary's connection to its secondary for the lifetime of the engine.
//!
//! The supervisor connects, resyncs and then mirrors. If the secondary is lost, it records that
//! durably before any write is acknowledged without it.
//!
//! The secondary drops its dirty regions only when the data that they cover is durable on the
//! primary, including data that the primary received while it was itself a secondary
//! (`flush_data_received_as_secondary`). The primary records that it is no longer alone before it
//! sends SYNC_DONE, because the secondary may be promoted from then on.

mod checkpoint;
mod degraded;
pub(super) mod differences;
mod keepalive;
mod light_checkpoint;
mod link_switch;
mod page_hold;
mod resync_checkpoint;
mod resync_failure;
mod tree_sizes;

use super::connect::{BulkClient, ConnectError, RunInfo, SessionConnections, connect_to_secondary};
use crate::activity_log::{ActivityLog, DirtySet, RegionKey};
use crate::apply::ReplicatedDir;
use crate::arbiter::Arbiter;
use crate::engine::mount::writeback::Writeback;
use crate::engine::options::{Ack, DirectoryOptions, FenceEvent, MountOptions};
use crate::engine::out_of_band::{CopyRequestError, OutOfBand};
use crate::engine::status::StatusCell;
use crate::engine::stop::StopReason;
use crate::engine::volume::Volume;
use crate::event_flag::EventFlag;
use crate::faults;
use crate::id::ObjectId;
use crate::identity::{IdentityOwner, boot_id};
use crate::io::activity::LOCAL_FLUSHES;
use crate::io::flush_file_system;
use crate::limits::{
    BUSY_TIMEOUT, FLUSH_STALL_TIMEOUT, HELLO_DIRTY_REGIONS, HELLO_DIRTY_REGIONS_EXACT,
    RECONNECT_MAX_DELAY, RECONNECT_MIN_DELAY, RECONNECT_UNREACHABLE_DELAY, RESYNC_STALL_BACKOFF,
    RETRY_REPORT_DELAY,
};
use crate::objects::Objects;
use crate::os::fs_limits::{FsLimits, record_peer_limits};
use crate::parallel::map_in_parallel;
use crate::replica::primary::{DirectoryStream, Lost, Mode, Primary};
use crate::replica::{Compare, DirectoryHello, DirectoryWelcome, Refusal, Welcome};
use crate::resync::space::Space;
use crate::resync::{BulkError, Plan, Progress, ResyncActivity, ResyncError, ResyncSource};
use crossbeam::channel::{Receiver, Sender, bounded};
use fsrepl_types::identity::{Activity, Identity, Origin, Side};
use fsrepl_types::report::{
    DataState, EngineReason, Failure, FailureKind, OpenEnum, State, StateLine,
};
use page_hold::{PageHold, PagesByDirectory};
use parking_lot::Mutex;
use resync_checkpoint::ResyncCheckpoint;
use resync_failure::{LastResyncFailure, LocalFailure};
use rustix::fd::OwnedFd;
use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tree_sizes::TreeSizeMeter;
use uuid::Uuid;

/// The reason why the resync of one directory failed.
#[derive(Debug, thiserror::Error)]
enum ResyncStepError {
    #[error("the resync cannot start: {0}")]
    ConflictCopy(#[from] CopyRequestError),
    #[error("failed to write the activity log: {0}")]
    ActivityLog(#[source] std::io::Error),
    #[error("failed to fetch the secondary's dirty regions: {0}")]
    FetchDirtyRegions(#[source] BulkError),
    #[error("the resync failed: {0}")]
    Transfer(#[from] ResyncError),
}

/// The reason why a resync compares everything although the generations do not require it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FullPlanReason {
    Requested,
    PrimaryLog,
    SecondaryLog,
    BothLogs,
    NoDurableObjectIds,
}

impl FullPlanReason {
    /// Returns the reason why the dirty regions of both nodes cover every object, or `None` if they
    /// do not.
    fn from_dirty_regions(local: &DirtySet, remote: &DirtySet) -> Option<FullPlanReason> {
        let union = local.union(remote);
        if local.is_everything() {
            Some(FullPlanReason::PrimaryLog)
        } else if remote.is_everything() {
            Some(FullPlanReason::SecondaryLog)
        } else if union.is_everything() {
            Some(FullPlanReason::BothLogs)
        } else if union.id_high_water < ObjectId::ROOT {
            Some(FullPlanReason::NoDurableObjectIds)
        } else {
            None
        }
    }

    fn as_str(self) -> &'static str {
        match self {
            FullPlanReason::Requested => "a full resync was requested",
            FullPlanReason::PrimaryLog => {
                "the primary's activity log marks all files as dirty (no checkpoint has completed \
                 since the initial sync or the last full comparison, or the log was lost or \
                 overflowed)"
            }
            FullPlanReason::SecondaryLog => {
                "the secondary's activity log marks all files as dirty (for example, it was lost \
                 or overflowed)"
            }
            FullPlanReason::BothLogs => "the activity logs together mark all files as dirty",
            FullPlanReason::NoDurableObjectIds => {
                "a node's object table was lost, or no checkpoint has covered it yet"
            }
        }
    }
}

/// One replicated directory of a primary.
pub(crate) struct PrimaryDirectory {
    pub options: DirectoryOptions,
    pub replicated_dir: Arc<ReplicatedDir>,
    pub stream: Arc<DirectoryStream>,
    pub activity_log: Arc<ActivityLog>,
    pub meta_dir: OwnedFd,
    /// The limits of the backing file system, or `None` if they could not be determined.
    pub limits: Option<FsLimits>,
    /// Writes back the dirty pages of shared mappings while the directory is mounted.
    pub writeback: Writeback,
    /// The block volume whose image the directory holds.
    pub volume: Option<Arc<Volume>>,
    /// Modifications to the tree that did not go through the mount.
    pub out_of_band: Arc<OutOfBand>,
    /// True while the record of known differences is that of an earlier engine.
    pub has_earlier_differences: AtomicBool,
    /// True if the next resync must compare everything. A verify sets it after saving the differing
    /// files as a conflict copy.
    pub full_resync_requested: AtomicBool,
    /// The regions that the next session overwrites on the secondary to repair it.
    ///
    /// They enter the activity log only after the secondary has recorded that it is inconsistent.
    /// If they were logged earlier and this node then failed, the secondary would take over and
    /// overwrite these regions here, where no conflict copy of them exists.
    pub repair_regions: Mutex<Vec<RegionKey>>,
}

impl PrimaryDirectory {
    pub fn objects(&self) -> &Objects {
        &self.replicated_dir.objects
    }

    /// Returns the highest object ID that has been assigned.
    pub fn highest_id(&self) -> ObjectId {
        ObjectId(self.objects().table.next_id().0 - 1)
    }

    /// Describes the directory to the secondary, with at most `max_regions` dirty regions.
    fn build_hello(&self, session: u64, max_regions: usize) -> DirectoryHello {
        let dirty = self.activity_log.dirty_regions();
        DirectoryHello {
            id_high_water: dirty
                .id_high_water
                .min(self.objects().table.id_high_water()),
            exclude: self.options.exclude.clone(),
            dirty: dirty.coarsened(max_regions).to_wire(),
            limits: self.limits,
            volume: self.objects().describe_volume(),
            log_positions: self.activity_log.read_positions(&self.meta_dir, session),
        }
    }

    /// Enforces and records the limits of the secondary's file system. If the secondary could not
    /// determine them, the last known ones remain.
    fn adopt_peer_limits(&self, welcome: &DirectoryWelcome) {
        if let Some(peer) = welcome.limits {
            self.replicated_dir.peer_limits.set(self.limits, peer);
            record_peer_limits(&self.meta_dir, self.limits, peer);
        }
    }

    /// Determines the regions that this session must compare. If they are everything although
    /// `compare` is [`Compare::Changed`], also returns the reason.
    ///
    /// It must run after the session has started. An operation that was logged earlier is then in
    /// the dirty set, and one that is logged later is replicated normally, because it gets its
    /// sequence number in this session.
    fn build_resync_plan(
        &self,
        bulk: &mut BulkClient,
        compare: Compare,
    ) -> Result<(Plan, Option<FullPlanReason>), ResyncStepError> {
        self.mark_dirty(std::mem::take(&mut *self.repair_regions.lock()).into_iter())?;
        let full = self.full_resync_requested.swap(false, SeqCst);
        if full || compare != Compare::Changed {
            // Mark everything dirty, so that the full comparison restarts after an interruption or
            // a crash of this node.
            self.mark_dirty(Plan::compare_everything().dirty.keys())?;
            let plan = Plan {
                hash: full || compare == Compare::Content,
                ..Plan::compare_everything()
            };
            // The secondary has stated the reason for any other `compare` in its handshake.
            let reason = (compare == Compare::Changed).then_some(FullPlanReason::Requested);
            return Ok((plan, reason));
        }
        let local_dirty = self.activity_log.dirty_regions();
        let remote_dirty = bulk
            .fetch_dirty_regions()
            .map_err(ResyncStepError::FetchDirtyRegions)?;
        // The secondary clears its dirty regions as soon as the resync completes, so keep them here
        // until both disks are known to have the resynced data and its object IDs.
        self.activity_log
            .merge_regions_of_secondary(&remote_dirty)
            .map_err(ResyncStepError::ActivityLog)?;
        let local_dirty =
            local_dirty.with_objects_dirty_above_id(self.objects().table.id_high_water());
        let plan = Plan::from_dirty_regions(&local_dirty, &remote_dirty);
        tracing::debug!(
            marks = plan.dirty.len(),
            everything = plan.dirty.is_everything(),
            "comparing the regions that have changed"
        );
        let reason = FullPlanReason::from_dirty_regions(&local_dirty, &remote_dirty);
        Ok((plan, reason))
    }

    /// Marks the regions that this session will compare as dirty, until a checkpoint succeeds with
    /// the pair in sync.
    fn mark_dirty(&self, keys: impl Iterator<Item = RegionKey>) -> Result<(), ResyncStepError> {
        self.activity_log
            .merge_peer_regions(keys)
            .map_err(ResyncStepError::ActivityLog)
    }
}

/// The state that the threads of a primary share.
pub(crate) struct PrimaryShared {
    pub options: MountOptions,
    /// The directories, in the order of `options.directories`.
    pub directories: Vec<PrimaryDirectory>,
    pub points: crate::preserve::points::PointStore,
    pub primary: Arc<Primary>,
    pub identity: IdentityOwner<Identity>,
    /// Held during a light checkpoint, and while any other checkpoint or a handshake reads the
    /// checkpoint number. It is taken before any other lock.
    pub checkpoint_lock: Mutex<()>,
    pub arbiter: Arc<dyn Arbiter>,
    /// The start time and the reason, while I/O is suspended.
    pub suspension: Mutex<Option<(Instant, String)>>,
    /// True if this node may no longer serve. No request is acknowledged.
    pub fenced: AtomicBool,
    pub status: StatusCell,
    pub progress: Mutex<Option<Arc<Progress>>>,
    /// True during a resync, including its first and its last flush, when `progress` is `None`.
    pub is_resyncing: AtomicBool,
    /// The resync failure that the status reports. Its lock is a leaf lock.
    pub resync_failure: Mutex<LastResyncFailure>,
    /// The unreadable pages that the last resync has skipped. This is a leaf lock.
    pub page_hold: Mutex<PageHold>,
    /// The index of the directory that the running or most recent resync has reached.
    pub resync_directory: AtomicUsize,
    /// The index of the directory that the next resync processes first.
    pub next_resync_start: AtomicUsize,
    pub stopping: AtomicBool,
    /// The ID of this engine process.
    pub incarnation: Uuid,
    /// True if this machine crashed or lost power while the pair was in sync, and the pair has not
    /// been in sync since.
    pub lost_power: AtomicBool,
    /// True once a flush has covered the data that an earlier run left in the page cache.
    pub has_flushed: AtomicBool,
    /// Held during the first flush in degraded mode, so that a resync does not wait for
    /// a second one.
    pub degraded_flush: Mutex<()>,
    /// True while the directories are mounted.
    pub mounted: AtomicBool,
    /// The first directory or volume that another program has unmounted.
    pub unmounted: std::sync::OnceLock<String>,
    /// True if that unmount was forced, so that even open files fail.
    pub is_mount_disconnected: AtomicBool,
    /// True once the application may use the directory. From then on, this node never waits for the
    /// secondary to connect.
    pub serving: AtomicBool,
    /// Set once the secondary may be resynchronised, and when this node stops.
    pub may_connect: EventFlag,
    /// Set to retry the connection immediately, and when this node stops.
    pub retry: EventFlag,
    /// The bulk connection, from the end of a resync until the next session.
    pub bulk: Mutex<Option<BulkClient>>,
    /// The running or most recent `verify` job.
    pub verify: super::verify_job::VerifySlot,
}

/// The result of the first contact with the secondary.
pub(crate) enum FirstContact {
    /// The secondary has accepted the session, so the application may start.
    Accepted,
}

impl PrimaryShared {
    /// Changes the replica's identity (generation and sync state). The change is durable before it
    /// becomes visible in memory.
    pub fn store_identity(&self, change: impl FnOnce(&mut Identity)) -> Result<(), Failure> {
        let mut identity = self.identity.lock();
        let mut next = identity.clone();
        // A transition may both depend on the mark and remove it.
        let mark_failed_flush = |identity: &mut Identity| {
            if self.has_failed_flush() {
                identity.state = identity.state.mark_page_cache_lost();
            }
        };
        mark_failed_flush(&mut next);
        change(&mut next);
        mark_failed_flush(&mut next);
        identity.replace(next)?;
        drop(identity);
        self.status.notify_watchers();
        Ok(())
    }

    /// Returns true if a flush has failed, so the page cache may hold data that is not on disk. A
    /// resync sends that data to the secondary, but does not write it locally.
    pub fn has_failed_flush(&self) -> bool {
        let mut directories = self.directories.iter();
        directories.any(|directory| directory.objects().disk_errors.has_failed_flush())
    }

    /// Makes the bulk connection available to verify and read repair, or withdraws it.
    fn set_bulk_connection(&self, bulk: Option<BulkClient>) {
        for directory in &self.directories {
            let share = |bulk: &BulkClient| Arc::new(bulk.share(directory.stream.index())) as _;
            *directory.replicated_dir.peer_copy.lock() = bulk.as_ref().map(share);
        }
        *self.bulk.lock() = bulk;
    }

    /// Returns the high-water mark of the object IDs of each directory.
    pub fn list_id_high_water(&self) -> Vec<ObjectId> {
        self.directories
            .iter()
            .map(|directory| directory.objects().table.id_high_water())
            .collect()
    }

    /// Flushes the backing file systems concurrently.
    ///
    /// The kernel reports a writeback error once and may drop the affected pages, so a later
    /// success proves nothing. After a failure, and until a clean verify, the replica's identity
    /// therefore records that unflushed writes were lost, even after a resync, and the activity log
    /// keeps its entries.
    pub fn flush_backing_fs(&self) -> Result<(), Failure> {
        let _guard = self
            .current_generation_if_degraded_and_unflushed()
            .map(|_| self.degraded_flush.lock());
        self.flush_and_record_origin()
    }

    /// Waits until the writes that were acknowledged while in sync are flushed,
    /// or a flush has failed.
    fn flush_mirrored_writes(&self) {
        let (began, _guard) = (Instant::now(), self.degraded_flush.lock());
        if self
            .current_generation_if_degraded_and_unflushed()
            .is_some()
        {
            // The identity records a failure.
            let _ = self.flush_and_record_origin();
        }
        if began.elapsed() >= FLUSH_STALL_TIMEOUT {
            tracing::warn!(
                seconds = began.elapsed().as_secs(),
                "no resync could start during a slow flush of the local disk; check the load of \
                 that disk with `iostat -x`"
            );
        }
    }

    fn flush_and_record_origin(&self) -> Result<(), Failure> {
        // Check for degraded mode before the flush. A flush that began while the pair was still in
        // sync may miss the last mirrored writes, so it must not be recorded as covering them.
        let completes_origin = self.current_generation_if_degraded_and_unflushed();
        if completes_origin.is_some() {
            faults::sleep_if_env_set("UNDERSTUDY_TEST_DEGRADED_FLUSH_DELAY");
        }
        let results = map_in_parallel(&self.directories, |directory| {
            let _pending = LOCAL_FLUSHES.begin_request();
            directory.objects().locks.wait_for_direct_writes();
            directory.objects().write_pending_mtimes(0);
            flush_file_system(directory.objects().root()).map_err(|err| {
                directory.replicated_dir.report_failed_flush(err);
                log_failed_flush(&directory.options, err)
            })
        });
        results
            .into_iter()
            .collect::<Result<(), _>>()
            .inspect_err(|_| {
                self.identity.record_failed_flush();
                self.status.notify_watchers();
            })?;
        self.has_flushed.store(true, SeqCst);
        if let Some(generation) = completes_origin {
            let recorded = self.store_identity(|identity| {
                if identity.current == generation {
                    identity.state = identity.state.mark_primary_flushed();
                }
            });
            if let Err(err) = recorded {
                tracing::warn!(
                    err = %err.without_hint(),
                    "failed to record a completed disk flush in the \
                     replica metadata; this is retried at the next checkpoint"
                );
            }
        }
        Ok(())
    }

    /// Returns the highest object ID that has been assigned in each directory.
    pub fn highest_ids(&self) -> Vec<ObjectId> {
        self.directories
            .iter()
            .map(PrimaryDirectory::highest_id)
            .collect()
    }

    /// Returns the current generation if this node is degraded and has not yet flushed the writes
    /// that it acknowledged while in sync.
    fn current_generation_if_degraded_and_unflushed(&self) -> Option<Uuid> {
        let identity = self.identity.lock();
        let state = identity.state;
        (state.has_run_degraded() && state.origin() == Origin::Unflushed)
            .then_some(identity.current)
    }

    /// Requests a flush if the outdated secondary may hold the only durable copy of some writes, or
    /// if this run has not flushed yet. The next resync needs that flush, which is still short now.
    fn request_flush_if_degraded(&self) {
        let is_unflushed = self
            .current_generation_if_degraded_and_unflushed()
            .is_some();
        if is_unflushed || !self.has_flushed.load(SeqCst) {
            self.primary.checkpoints.due.set();
        }
    }

    /// Returns this node's role in an in-sync pair.
    fn primary_role_for_ack_mode(&self) -> Side {
        match self.options.ack {
            Ack::Async => Side::AsyncPrimary,
            Ack::Disk => Side::DiskPrimary,
            Ack::Memory | Ack::Fsync => Side::Primary,
        }
    }

    /// Fences this node. All pending and future requests fail with `EIO`.
    pub fn fence(&self) {
        self.fenced.store(true, SeqCst);
        self.primary.fence(rustix::io::Errno::IO);
        self.options.send_fence_event(FenceEvent::Fenced);
        self.primary.disconnect_peer(
            "this node is no longer allowed to act as the primary",
            EngineReason::Fenced,
        );
    }

    pub fn volumes(&self) -> impl Iterator<Item = &Arc<Volume>> {
        self.directories
            .iter()
            .filter_map(|directory| directory.volume.as_ref())
    }

    /// Handles a fatal error. Suspended requests fail, and the engine stops.
    pub(crate) fn fail_fatally(&self, failure: Failure, stop: &Sender<StopReason>) {
        self.primary.fail_suspended_ops(rustix::io::Errno::IO);
        if self.serving.load(SeqCst) {
            self.report_fatal_error(&failure);
        }
        let _ = stop.send(StopReason::Fatal(failure));
    }

    /// Shows `failure` in the status until the engine exits, unless an earlier one is shown.
    pub(crate) fn report_fatal_error(&self, failure: &Failure) {
        self.status.set_state_line(StateLine {
            state: State::Wait,
            data: DataState::Uptodate,
            reason: failure.to_string(),
            reason_code: EngineReason::Failed.into(),
            cause: Some(failure.cause),
        });
    }

    /// Returns the epoch of the current session if the pair is in sync.
    pub(crate) fn in_sync_session_epoch(&self) -> Option<u32> {
        let attached = self.primary.connected_session_epoch();
        attached.filter(|_| self.primary.mode() == Mode::Mirror)
    }

    pub fn begin_shutdown(&self) {
        self.stopping.store(true, SeqCst);
        self.may_connect.set();
        self.retry.set();
        self.primary.checkpoints.flushed.set();
        self.verify.request_stop();
        self.primary
            .disconnect_peer("this node is stopping", EngineReason::Stopping);
    }

    fn set_activity_logs_connected(&self, is_connected: bool) {
        for directory in &self.directories {
            directory.activity_log.set_connected(is_connected);
        }
    }

    /// Records how far `session` got, before this node continues alone or steps down. The record
    /// later reveals a primary that was restored from an image with its memory.
    fn record_session_end(&self, session: u64) {
        self.set_activity_logs_connected(false);
        let acked = self.primary.last_acked_seq();
        map_in_parallel(&self.directories, |directory| {
            // After a failure, the log looks as if the engine had crashed.
            if let Err(err) = directory.activity_log.record_session_end(session, acked) {
                tracing::warn!(%err, "failed to record the end of the session in the activity log");
            }
        });
    }

    fn build_handshake_info(&self, sizes: Vec<Space>) -> RunInfo {
        let max_regions = if self.identity.lock().state.origin().may_lack_writes() {
            HELLO_DIRTY_REGIONS_EXACT
        } else {
            HELLO_DIRTY_REGIONS
        };
        let session = self.identity.lock().session;
        RunInfo {
            sizes,
            incarnation: self.incarnation,
            lost_power: self.lost_power.load(SeqCst),
            directories: self
                .directories
                .iter()
                .map(|directory| {
                    directory.build_hello(session, max_regions / self.directories.len())
                })
                .collect(),
        }
    }

    fn is_stopping(&self) -> bool {
        self.stopping.load(SeqCst)
    }
}

/// Logs that the file system of `directory` could not be flushed, and returns the failure.
pub(crate) fn log_failed_flush(directory: &DirectoryOptions, err: rustix::io::Errno) -> Failure {
    tracing::error!(
        %err,
        directory = %directory.path.display(),
        "cannot flush the replicated directory; its unflushed writes may be lost"
    );
    Failure::new(
        FailureKind::Failed,
        format!("cannot flush {}", directory.path.display()),
        err.to_string(),
        "unflushed writes may be missing on this node; repair the file system and make the \
         other node the primary",
    )
}

fn spawn_named_thread(
    name: &str,
    work: impl FnOnce() + Send + 'static,
) -> std::io::Result<JoinHandle<()>> {
    std::thread::Builder::new().name(name.into()).spawn(work)
}

/// Starts the supervisor and its helper threads. `first_contact` is notified when the secondary
/// first accepts a session, and `stop` receives fatal errors.
pub(crate) fn start_supervisor(
    shared: Arc<PrimaryShared>,
    losses: Receiver<Lost>,
    first_contact: Sender<FirstContact>,
    stop: Sender<StopReason>,
) -> std::io::Result<JoinHandle<()>> {
    let housekeeping = shared.clone();
    spawn_named_thread("housekeeping", move || {
        checkpoint::run_housekeeping(&housekeeping)
    })?;
    let checkpoints = shared.clone();
    spawn_named_thread("checkpoint", move || {
        light_checkpoint::follow_flushes(&checkpoints)
    })?;
    spawn_named_thread("supervisor", move || {
        let mut supervisor = Supervisor {
            shared,
            losses,
            first_contact: Some(first_contact),
            epoch: 0,
            started: Instant::now(),
            last_failure: None,
            stalled_resyncs: 0,
            resync_checkpoint: Cell::new(None),
            accepted_pages: PagesByDirectory::new(),
            tree_sizes: TreeSizeMeter::default(),
        };
        if let Err(failure) = supervisor.run() {
            supervisor.shared.fail_fatally(failure, &stop);
        }
    })
}

struct Supervisor {
    shared: Arc<PrimaryShared>,
    losses: Receiver<Lost>,
    first_contact: Option<Sender<FirstContact>>,
    epoch: u32,
    started: Instant,
    /// The reason why the last resync failed. It stays in the status until a retry has run for some
    /// time.
    last_failure: Option<String>,
    /// The number of consecutive resyncs that stalled.
    stalled_resyncs: u32,
    /// The checkpoint at the end of the last session's resync, if that resync completed.
    resync_checkpoint: Cell<Option<ResyncCheckpoint>>,
    /// The unreadable pages for which the current attempt takes the secondary's version.
    accepted_pages: PagesByDirectory,
    tree_sizes: TreeSizeMeter,
}

impl Supervisor {
    fn run(&mut self) -> Result<(), Failure> {
        while !self.shared.may_connect.wait(RECONNECT_MAX_DELAY) {}

        let mut delay = RECONNECT_MIN_DELAY;
        while !self.shared.is_stopping() {
            if self.shared.is_resync_held() {
                self.wait_for_retry(RECONNECT_MAX_DELAY);
                continue;
            }
            self.accepted_pages = self.shared.page_hold.lock().begin_attempt();
            // This must precede the handshake, which reports the dirty regions.
            if let Some(checkpoint) = self.resync_checkpoint.take() {
                checkpoint.complete(&self.shared);
            }
            // Flush before connecting, and record a failure in the identity. The secondary may hold
            // the only durable copy of some writes, and it decides whether to save them as a
            // conflict copy only once, from the identity in this node's hello.
            self.shared.flush_mirrored_writes();
            let sizes = self.tree_sizes.measure_if_due(&self.shared);
            if self.shared.is_stopping() {
                break;
            }
            // The secondary adopts the number in the hello, so no light checkpoint may be open.
            drop(self.shared.checkpoint_lock.lock());
            let identity = self.shared.identity.lock().clone();
            let record_session = |welcome: &Welcome| {
                // Every mark that an image with the new session number lacks must be counted.
                self.shared.set_activity_logs_connected(true);
                self.shared
                    .store_identity(|identity| {
                        identity.session = welcome.session;
                        identity.peer = welcome.node;
                        identity.state = identity.state.begin_sending();
                    })
                    .inspect(|_| {
                        for (directory, remote) in
                            self.shared.directories.iter().zip(&welcome.directories)
                        {
                            directory.adopt_peer_limits(remote);
                        }
                    })
            };
            match connect_to_secondary(
                &self.shared.options,
                &identity,
                self.shared.build_handshake_info(sizes),
                record_session,
            ) {
                Ok(connected) => {
                    let started = Instant::now();
                    self.run_session(connected)?;
                    if started.elapsed() > Duration::from_secs(10)
                        || self.tree_sizes.should_reset_backoff()
                    {
                        delay = RECONNECT_MIN_DELAY;
                    }
                }
                Err(ConnectError::Unreachable(err)) => {
                    delay = delay.min(RECONNECT_UNREACHABLE_DELAY);
                    let code = EngineReason::Unreachable.into();
                    self.report_secondary_unavailable(&err.to_string(), code);
                }
                Err(ConnectError::Refused(refusal)) => self.handle_refusal(refusal)?,
                Err(ConnectError::Local(failure)) => return Err(failure),
            }
            // A session can also fail between its handshake and its start.
            self.shared.set_activity_logs_connected(false);
            // Retry a stalled resync once immediately. After that, the operator has been notified,
            // so back off.
            let backoff = if self.stalled_resyncs > 1 {
                RESYNC_STALL_BACKOFF
            } else {
                delay
            };
            delay = if self.wait_for_retry(backoff) {
                RECONNECT_MIN_DELAY
            } else {
                (delay * 2).min(RECONNECT_MAX_DELAY)
            };
        }
        Ok(())
    }

    /// Sleeps for `delay` or until a retry is requested. Returns true if one was requested.
    fn wait_for_retry(&self, delay: Duration) -> bool {
        let retry_requested = self.shared.retry.wait(delay);
        if retry_requested && !self.shared.is_stopping() {
            self.shared.retry.clear();
        }
        retry_requested
    }

    fn report_secondary_unavailable(&self, reason: &str, code: OpenEnum<EngineReason>) {
        if self.shared.serving.load(SeqCst) {
            tracing::debug!(reason, "the secondary is unavailable");
        } else {
            self.shared.status.set(
                State::Wait,
                DataState::Uptodate,
                format!("waiting for the secondary: {reason}"),
                code,
            );
        }
    }

    /// Handles a refusal by the secondary. Before the application has started, it is fatal.
    /// Afterwards it is only reported.
    fn handle_refusal(&self, refusal: Refusal) -> Result<(), Failure> {
        if refusal.code == EngineReason::SessionEnded {
            // The replication session ended before its second (bulk) connection was established.
            // The next attempt starts a new session.
            self.report_secondary_unavailable(&refusal.reason, refusal.code);
            return Ok(());
        }
        let busy = refusal.code == EngineReason::Busy && self.started.elapsed() < BUSY_TIMEOUT;
        if self.shared.serving.load(SeqCst) {
            let reason = format!(
                "the secondary refused the connection: {}; {}",
                refusal.reason, refusal.hint
            );
            self.shared
                .status
                .set(State::Alone, DataState::Uptodate, reason, refusal.code);
            return Ok(());
        }
        if busy {
            self.report_secondary_unavailable(&refusal.reason, refusal.code);
            return Ok(());
        }
        let operation = format!(
            "cannot replicate {}",
            self.shared.options.first_path().display()
        );
        Err(Failure::new(
            FailureKind::Refused,
            operation,
            format!("the secondary refused the connection: {}", refusal.reason),
            refusal.hint,
        ))
    }

    /// Runs one session, from the end of the handshake until the secondary is lost.
    fn run_session(&mut self, connected: SessionConnections) -> Result<(), Failure> {
        self.epoch += 1;
        let shared = self.shared.clone();
        shared.set_bulk_connection(None);
        let (link, sealer, reader) = connected.ordered;
        let links = [link.clone(), connected.bulk.link()];
        let primary = &shared.primary;
        if let Err(err) = primary.attach_connection(self.epoch, link, sealer, reader) {
            tracing::warn!(%err, "failed to start the send thread; retrying the connection");
            return Ok(());
        }
        if shared.is_stopping() {
            // Shutdown was requested while connecting, so no other thread will close this session.
            shared
                .primary
                .disconnect_peer("this node is stopping", EngineReason::Stopping);
        }
        let welcomes = &connected.welcome.directories;
        for (directory, welcome) in shared.directories.iter().zip(welcomes) {
            directory.objects().table.reserve_ids_below(welcome.next);
        }
        let reason = format!("resync of the secondary: {}", connected.welcome.reason);
        let timeout = connected.timeout;
        keepalive::spawn_session_monitor(&shared, self.epoch, links, timeout, reason.clone());
        if let Some(first_contact) = self.first_contact.take() {
            // From now on, writes are tracked in the activity log and do not wait for the
            // secondary, which has recorded itself as inconsistent until the resync completes.
            let _ = first_contact.send(FirstContact::Accepted);
        }
        let progress = Arc::new(Progress::default());
        if self.last_failure.is_none() {
            shared.status.set(
                State::Alone,
                DataState::Uptodate,
                reason,
                EngineReason::Resync,
            );
        }
        shared.is_resyncing.store(true, SeqCst);
        self.flush_data_received_as_secondary(&shared);
        *shared.progress.lock() = Some(progress.clone());
        shared.status.notify_watchers();
        let resynced = self.run_resync(&progress, connected.bulk, welcomes);
        *shared.progress.lock() = None;
        let (is_complete, local_failure) = match resynced {
            Ok(in_sync) => (self.wait_until_in_sync(&shared, &in_sync)?, None),
            Err(local_failure) => (false, local_failure),
        };
        shared.is_resyncing.store(false, SeqCst);
        if !is_complete {
            // The secondary has not confirmed its flush.
            self.resync_checkpoint.set(None);
        }
        let resync_activity = *progress.activity.lock();
        let Ok(lost) = self.losses.recv() else {
            return Ok(());
        };
        if lost.code != EngineReason::ResyncFailed {
            // The status would not explain a hold.
            shared.page_hold.lock().release();
        }
        shared.record_session_end(connected.welcome.session);
        self.handle_peer_loss(&shared, lost.clone(), resync_activity)?;
        // This resolves a path and may block on the disk, so suspended requests are completed
        // first.
        if !is_complete && !shared.is_stopping() {
            shared.record_resync_failure(&lost, local_failure, &progress);
        }
        // Anticipating the request after a failure on the secondary saves one declined session.
        let failure = shared.resync_failure.lock().current();
        self.tree_sizes.is_requested = !is_complete
            && (connected.welcome.needs_sizes
                || failure.is_some_and(|failure| !failure.on_primary));
        Ok(())
    }

    /// Flushes the data that this node received while it was the secondary. Closes the session if
    /// the flush fails.
    ///
    /// That data is marked dirty only on the former primary, which clears its dirty regions when
    /// the resync completes, so it must be durable here first. One flush per run is enough, because
    /// this run logs its own changes.
    fn flush_data_received_as_secondary(&self, shared: &PrimaryShared) {
        if !shared.has_flushed.load(SeqCst)
            && let Err(err) = shared.flush_backing_fs()
        {
            shared.primary.disconnect_peer(
                format!("failed to flush the local disk: {}", err.reason),
                EngineReason::DiskError,
            );
        }
    }

    /// Runs the resync. Returns the channel that receives the secondary's final acknowledgement.
    ///
    /// # Errors
    /// The session has ended. The error is `None` unless a step of the resync failed on this node.
    fn run_resync(
        &self,
        progress: &Progress,
        mut bulk: BulkClient,
        welcomes: &[DirectoryWelcome],
    ) -> Result<Receiver<()>, Option<LocalFailure>> {
        let shared = &self.shared;
        bulk.bind_to_session(shared.primary.clone(), self.epoch);
        // Each attempt starts with the next directory, until one succeeds. If the secondary ran out
        // of space, only the deletions in another directory on the same file system may free some.
        let first = shared.next_resync_start.load(SeqCst);
        shared
            .next_resync_start
            .store((first + 1) % shared.directories.len(), SeqCst);
        let mut skipped = PagesByDirectory::new();
        // Request all conflict copies first, so that nothing is overwritten if one of them fails.
        let resynced = self
            .for_each_directory(first, &mut bulk, |directory, _, bulk| {
                self.request_secondary_conflict_copy(directory, progress, bulk)
                    .map_err(ResyncStepError::ConflictCopy)
            })
            .and_then(|()| {
                self.for_each_directory(first, &mut bulk, |directory, index, bulk| {
                    let compare = welcomes[index].compare;
                    match self.resync_directory(directory, progress, bulk, compare) {
                        Err(ResyncStepError::Transfer(ResyncError::Unreadable(pages))) => {
                            skipped.insert(index, pages);
                            Ok(())
                        }
                        other => other,
                    }
                })
            });
        if let Err((directory, err)) = resynced {
            if let ResyncStepError::Transfer(ResyncError::Local(_, cause)) = err {
                directory
                    .objects()
                    .record_if_damage("reading metadata", cause);
            }
            let reason = match shared.directories.len() {
                1 => err.to_string(),
                _ => format!("{err} (directory {})", directory.options.name),
            };

            shared
                .primary
                .disconnect_peer(reason, EngineReason::ResyncFailed);
            return Err(LocalFailure::from_step_error(&err));
        }
        if !skipped.is_empty() {
            let object = shared.hold_resync(skipped, &self.accepted_pages);
            return Err(Some(LocalFailure { object }));
        }
        shared.set_bulk_connection(Some(bulk));
        self.finish_resync().ok_or(None)
    }

    /// Runs one step of the resync for each directory in turn, starting with index `first`, with
    /// `bulk` directed to it. Stops at the first error, and returns it with its directory.
    fn for_each_directory<E>(
        &self,
        first: usize,
        bulk: &mut BulkClient,
        mut step: impl FnMut(&PrimaryDirectory, usize, &mut BulkClient) -> Result<(), E>,
    ) -> Result<(), (&PrimaryDirectory, E)> {
        let directories = &self.shared.directories;
        for index in (first..directories.len()).chain(0..first) {
            let directory = &directories[index];
            self.shared.resync_directory.store(index, SeqCst);
            bulk.select_directory(directory.stream.index());
            step(directory, index, bulk).map_err(|err| (directory, err))?;
        }
        Ok(())
    }

    /// Makes the secondary save a conflict copy of the files that the resync would overwrite with
    /// the primary's out-of-band modifications. Waits for the scan for such modifications if
    /// necessary.
    fn request_secondary_conflict_copy(
        &self,
        directory: &PrimaryDirectory,
        progress: &Progress,
        bulk: &mut BulkClient,
    ) -> Result<(), CopyRequestError> {
        let is_connected = || self.shared.primary.connected_session_epoch() == Some(self.epoch);
        directory.out_of_band.wait_for_scan(progress, is_connected);
        if !is_connected() {
            return Err(BulkError::SessionClosed.into());
        }
        directory.out_of_band.request_conflict_copy_on_secondary(
            directory.objects(),
            bulk,
            progress,
        )
    }

    fn resync_directory(
        &self,
        directory: &PrimaryDirectory,
        progress: &Progress,
        bulk: &mut BulkClient,
        compare: Compare,
    ) -> Result<(), ResyncStepError> {
        let (plan, full_reason) = directory.build_resync_plan(bulk, compare)?;
        differences::request_conflict_copy(&self.shared, directory, &plan.dirty, bulk)?;
        if let Some(reason) = full_reason {
            self.report_full_comparison(directory, progress, reason);
        }
        let replicated_dir = &directory.replicated_dir;
        let max_rate = || self.shared.options.current_resync_max_rate();
        let is_queue_empty = || replicated_dir.resync_queue.lock().is_empty();
        let mut source = ResyncSource::new(
            replicated_dir,
            &*directory.stream,
            progress,
            self.epoch,
            plan,
            &max_rate,
        );
        // After a failed flush, this disk may have lost what both nodes once had.
        if !self.shared.has_failed_flush() {
            source.skip_flushed_writes(bulk.secondary_flushed_seq());
        }
        let index = usize::from(directory.stream.index());
        if let Some(pages) = self.accepted_pages.get(&index) {
            source.accept_peer_pages(pages.clone());
        }
        let last_failure = self.shared.resync_failure.lock().current();
        if last_failure.is_some_and(|failure| !failure.on_primary) {
            source.release_space_first();
        }
        source
            .run(bulk, || directory.stream.end_resync(is_queue_empty))
            .map_err(ResyncStepError::Transfer)
    }

    /// Logs why all of `directory` is compared, and corrects the status, which claims that only the
    /// changes are.
    fn report_full_comparison(
        &self,
        directory: &PrimaryDirectory,
        progress: &Progress,
        reason: FullPlanReason,
    ) {
        let (name, reason) = (&directory.options.name, reason.as_str());
        tracing::info!(directory = %name, reason, "comparing all files");
        let mut text = format!("resync of the secondary: everything is compared, because {reason}");
        if self.shared.directories.len() > 1 {
            text = format!("{text} (directory {name})");
        }
        // The keepalive thread publishes the resync status under this lock, so it cannot restore
        // the previous text.
        let _running = self.shared.progress.lock();
        *progress.full_compare_status.lock() = Some(text.clone());
        self.shared.status.update(|line| {
            let mut line = line.clone();
            // The error of a previous attempt stays until the keepalive thread replaces it.
            if line.reason_code == EngineReason::Resync {
                line.reason = text;
            }
            line
        });
    }

    /// Puts the pair in sync after the resync of all directories. Returns the channel that receives
    /// the secondary's acknowledgement, or `None` if the session has ended.
    fn finish_resync(&self) -> Option<Receiver<()>> {
        let shared = &self.shared;
        self.resync_checkpoint.set(ResyncCheckpoint::begin(shared));
        // Record that this node is no longer alone before the secondary can record that it is up to
        // date, because from then on the secondary may be promoted.
        let (previous, boot) = (shared.identity.lock().state, boot_id().unwrap_or_default());
        let side = shared.primary_role_for_ack_mode();
        if let Err(err) = shared.store_identity(|identity| identity.begin_mirroring(side, boot)) {
            let reason = format!(
                "failed to record the start of mirroring: {}",
                err.without_hint()
            );
            shared
                .primary
                .disconnect_peer(reason, EngineReason::DiskError);
            return None;
        }
        let (sender, in_sync) = bounded(1);
        let done = Box::new(move |result: crate::os::sys::Sys<()>| {
            if result.is_ok() {
                let _ = sender.try_send(());
            }
        });
        if shared.primary.finish_resync(&shared.highest_ids(), done) {
            return Some(in_sync);
        }
        // SYNC_DONE was not sent, so the secondary cannot have recorded that it is up to date.
        let abort =
            |identity: &mut Identity| identity.state = identity.state.abort_mirroring(previous);
        if let Err(err) = shared.store_identity(abort) {
            tracing::error!(
                err = %err.without_hint(),
                "failed to record that this node continues without the secondary"
            );
        }
        None
    }

    /// Waits for the secondary's final acknowledgement. Returns false if the session ends first.
    fn wait_until_in_sync(
        &self,
        shared: &Arc<PrimaryShared>,
        in_sync: &Receiver<()>,
    ) -> Result<bool, Failure> {
        let (started, mut reported) = (Instant::now(), false);
        loop {
            if in_sync.recv_timeout(Duration::from_millis(20)).is_ok() {
                break;
            }
            if !reported && started.elapsed() > RETRY_REPORT_DELAY {
                // The secondary flushes its whole file system, including the data of other writers,
                // which can take long.
                reported = true;
                let reason = "resync of the secondary: all data has been sent, waiting for its \
                     disk to flush";
                shared.status.set(
                    State::Alone,
                    DataState::Uptodate,
                    reason,
                    EngineReason::Resync,
                );
            }
            if shared.primary.connected_session_epoch().is_none() {
                return Ok(false);
            }
        }
        // Check that the session still exists: the wait also ends when the secondary is lost, which
        // must not be mistaken for its acknowledgement.
        if shared.primary.connected_session_epoch() != Some(self.epoch) {
            return Ok(false);
        }
        faults::inject_fault_at("in-sync-before-identity");
        let boot = boot_id().unwrap_or_default();
        shared.store_identity(|identity| {
            identity.checkpoint += 1;
            identity.record_in_sync(shared.primary_role_for_ack_mode(), boot);
        })?;
        shared.lost_power.store(false, SeqCst);
        shared.next_resync_start.store(0, SeqCst);
        faults::inject_fault_at("in-sync-before-journal");
        let (seq, _) = shared.primary.assigned_and_acked_seq();
        for directory in &shared.directories {
            directory.activity_log.set_in_sync(seq);
        }
        // The resynced regions stay dirty until a checkpoint confirms that both disks have them.
        shared.primary.checkpoints.due.set();
        for directory in &shared.directories {
            crate::engine::records::exclusions::record_patterns(
                &directory.meta_dir,
                &directory.options.exclude,
            );
        }
        *shared.resync_failure.lock() = LastResyncFailure::default();
        let to = shared.options.peer_label().unwrap_or_default();
        shared.status.set(
            State::Prim,
            DataState::Uptodate,
            format!("in sync with {to}"),
            EngineReason::InSync,
        );
        Ok(true)
    }

    fn handle_peer_loss(
        &mut self,
        shared: &Arc<PrimaryShared>,
        mut lost: Lost,
        resync_activity: ResyncActivity,
    ) -> Result<(), Failure> {
        if shared.is_stopping() {
            // No more writes are possible and the secondary has recorded all of them, so no new
            // generation is needed.
            if lost.suspended {
                shared.primary.complete_suspended_ops();
            }
            return Ok(());
        }
        if self.last_failure.as_ref() != Some(&lost.reason) {
            crate::warn_or_inform!(
                ![EngineReason::ResyncRequested, EngineReason::VerifyRepair].contains(&lost.code),
                reason = lost.reason,
                code = <&str>::from(lost.code),
                "lost the secondary"
            );
        }
        // A secondary whose disk has stalled is likely to stall again, which would block
        // applications most of the time.
        let is_stalled = lost.code == EngineReason::ResyncStalled
            || lost.code == EngineReason::PeerStalled && !lost.suspended;
        self.stalled_resyncs = if is_stalled {
            self.stalled_resyncs + 1
        } else {
            0
        };
        if self.stalled_resyncs > 0 {
            // Resolve the path here rather than in the keepalive thread, because it may block on
            // the disk.
            let directory = &shared.directories[shared.resync_directory.load(SeqCst)];
            let location = resync_failure::describe_stall_location(resync_activity, |id| {
                crate::verify::place_of(&directory.replicated_dir, id)
            });
            let next = if self.stalled_resyncs > 1 {
                format!("retrying every {} s", RESYNC_STALL_BACKOFF.as_secs())
            } else {
                "retrying once".into()
            };
            lost.reason = format!("while {location}: {}; {next}", lost.reason);
        }
        if self.stalled_resyncs > 1 {
            tracing::error!(
                reason = lost.reason,
                attempts = self.stalled_resyncs,
                "the resync has stalled"
            );
        }
        self.last_failure = (!lost.suspended).then(|| lost.reason.clone());
        let activity = shared.identity.lock().state.last_activity();
        if lost.suspended || !matches!(activity, Some(Activity::Alone(_))) {
            shared.enter_degraded_mode(&lost.reason, lost.code)?;
        } else {
            shared.status.set(
                State::Alone,
                DataState::Uptodate,
                lost.reason.clone(),
                lost.code,
            );
        }
        if lost.suspended {
            shared.primary.complete_suspended_ops();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dirty_regions_that_cover_everything_have_a_reason() {
        let clean = DirtySet::new([], ObjectId(100));
        let no_ids = DirtySet::new([], ObjectId(0));
        let everything = DirtySet::everything();
        for (local, remote, expected) in [
            (&clean, &clean, None),
            (&everything, &clean, Some(FullPlanReason::PrimaryLog)),
            (&clean, &everything, Some(FullPlanReason::SecondaryLog)),
            (&clean, &no_ids, Some(FullPlanReason::NoDurableObjectIds)),
        ] {
            assert_eq!(FullPlanReason::from_dirty_regions(local, remote), expected);
        }
    }
}
