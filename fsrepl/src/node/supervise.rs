//! Supervises the primary's connection to its secondary for the lifetime of the engine.
//!
//! The supervisor connects, resyncs and then mirrors. If the secondary is lost, it records that
//! durably before any write is acknowledged without it.
//!
//! The secondary drops its dirty regions only when the data that they cover is durable on the
//! primary, including data that the primary received while it was itself a secondary
//! (`flush_received_data`). The primary records that it is no longer alone before it sends
//! SYNC_DONE, because the secondary may be promoted from then on.

mod degraded;
mod keepalive;

use super::connect::{BulkClient, ConnectError, RunInfo, SessionConnections, connect_to_secondary};
use super::faults;
use super::identity::{Activity, Identity, Origin, Side, boot_id};
use super::options::{Ack, MountOptions};
use super::status::StatusCell;
use super::stop::StopReason;
use crate::activity_log::{ActivityLog, RegionKey};
use crate::apply::ReplicatedDir;
use crate::arbiter::Arbiter;
use crate::event_flag::EventFlag;
use crate::id::ObjectId;
use crate::limits::{
    BUSY_TIMEOUT, CHECKPOINT_SEQUENCE_TIMEOUT, CHECKPOINT_TIMEOUT, HELLO_DIRTY_REGIONS,
    HELLO_DIRTY_REGIONS_EXACT, LAZY_MTIME_DELAY, RECONNECT_MAX_DELAY, RECONNECT_MIN_DELAY,
    RESYNC_STALL_BACKOFF, RETRY_REPORT_DELAY,
};
use crate::objects::Housekeeper;
use crate::op::{Op, kind};
use crate::replica::mode::PEER_STALLED;
use crate::replica::primary::{Lost, Mode, Primary};
use crate::replica::{Compare, Refusal, Welcome};
use crate::report::{DataState, Failure, FailureKind, State, StateLine};
use crate::resync::{Plan, Progress, ResyncActivity, ResyncSource};
use crossbeam::channel::{Receiver, Sender, bounded};
use parking_lot::Mutex;
use rustix::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use uuid::Uuid;

/// The reason for disconnecting a healthy secondary because another directory of the module has
/// lost it.
const DIRECTORY_LOST: &str = "another directory of the module has lost the secondary";
/// The reason code for a stalled resync.
const RESYNC_STUCK: &str = "resync_stuck";

/// The state that the threads of a primary share.
pub(super) struct PrimaryShared {
    pub options: MountOptions,
    pub replicated_dir: Arc<ReplicatedDir>,
    pub primary: Arc<Primary>,
    pub activity_log: Arc<ActivityLog>,
    pub root: OwnedFd,
    pub identity: Mutex<Identity>,
    pub arbiter: Arc<dyn Arbiter>,
    /// The start time and the reason, while I/O is suspended.
    pub suspension: Mutex<Option<(Instant, String)>>,
    /// The generation from which another engine of the same module has continued degraded. This
    /// engine must do the same.
    pub renew_from: Mutex<Option<Uuid>>,
    /// True if this node may no longer serve. No request is acknowledged.
    pub fenced: AtomicBool,
    pub status: StatusCell,
    pub progress: Mutex<Option<Arc<Progress>>>,
    pub stopping: AtomicBool,
    /// The ID of this engine process.
    pub incarnation: Uuid,
    /// True if this machine crashed or lost power while the pair was in sync, and the pair has not
    /// been in sync since.
    pub lost_power: AtomicBool,
    /// True if a flush has failed, so the page cache may hold data that is not on disk. A resync
    /// sends that data to the secondary, but does not write it locally.
    pub has_failed_flush: AtomicBool,
    /// Set to request an immediate checkpoint.
    pub checkpoint_due: EventFlag,
    /// The next session compares everything. Set by a verify, after it has preserved what differs.
    pub full_resync_requested: AtomicBool,
    /// True while the directory is mounted.
    pub mounted: AtomicBool,
    /// True once the application may use the directory. From then on, this node never waits for the
    /// secondary to connect.
    pub serving: AtomicBool,
    /// Set to retry the connection immediately, and when this node stops.
    pub retry: EventFlag,
    /// The bulk connection, from the end of the resync until the end of the session. It is `None`
    /// while in use.
    pub bulk: Mutex<Option<BulkClient>>,
    /// The running or most recent `verify` job.
    pub verify: super::verify_job::VerifySlot,
    /// Writes back the dirty pages of shared mappings while the directory is mounted.
    pub writeback: super::writeback::Writeback,
    /// Modifications to the tree that did not go through the mount.
    pub out_of_band: Arc<super::out_of_band::OutOfBand>,
}

/// The result of the first contact with the secondary.
pub(super) enum FirstContact {
    /// The secondary has accepted the session, so the application may start.
    Accepted,
}

impl PrimaryShared {
    /// Changes the identity. The change is durable before it becomes visible in memory.
    pub fn store_identity(&self, change: impl FnOnce(&mut Identity)) -> Result<(), Failure> {
        let mut identity = self.identity.lock();
        let mut next = identity.clone();
        change(&mut next);
        if self.has_failed_flush.load(SeqCst) {
            next.state = next.state.mark_page_cache_lost();
        }
        next.store(&self.root)?;
        *identity = next;
        drop(identity);
        self.status.notify_watchers();
        Ok(())
    }

    /// Flushes the backing file system.
    ///
    /// The kernel reports a writeback error once and may drop the affected pages, so a later
    /// success proves nothing. After a failure, and until this engine exits, the replica's identity
    /// therefore records that unflushed writes were lost, even after a resync, and the activity log
    /// keeps its entries.
    pub fn flush_backing_fs(&self) -> crate::sys::Sys<()> {
        // Check for degraded mode before the flush. One that began while the pair was still in sync
        // may miss the last mirrored writes, so it must not be recorded as covering them.
        let completes_origin = self.unflushed_generation();
        if completes_origin.is_some() {
            faults::sleep_if_env_set("UNDERSTUDY_TEST_DEGRADED_FLUSH_DELAY");
        }
        crate::sys::syncfs(&self.root).inspect_err(|err| {
            tracing::error!(
                %err,
                "cannot flush the replicated directory; its unflushed writes may be lost"
            );
            self.has_failed_flush.store(true, SeqCst);
            self.activity_log.begin_op().report_unknown_outcome();
            self.identity.lock().record_failed_flush(&self.root);
            self.status.notify_watchers();
        })?;
        if let Some(generation) = completes_origin {
            let recorded = self.store_identity(|identity| {
                if identity.current == generation {
                    identity.state = identity.state.mark_primary_flushed();
                }
            });
            if let Err(err) = recorded {
                tracing::warn!(
                    %err,
                    "failed to record a completed disk flush in the replica's metadata; this is \
                     retried at the next checkpoint"
                );
            }
        }
        Ok(())
    }

    /// Returns the current generation if this node is degraded and has not yet flushed the writes
    /// that it acknowledged while in sync.
    fn unflushed_generation(&self) -> Option<Uuid> {
        let identity = self.identity.lock();
        let state = identity.state;
        (state.has_run_degraded() && state.origin() == Origin::Unflushed)
            .then_some(identity.current)
    }

    /// Requests a flush if the outdated secondary may hold the only durable copy of some writes.
    fn request_flush_if_degraded(&self) {
        if self.unflushed_generation().is_some() {
            self.checkpoint_due.set();
        }
    }

    /// Returns this node's role in an in-sync pair.
    fn role_when_in_sync(&self) -> Side {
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
        self.primary.disconnect_peer(
            "this node is no longer allowed to act as the primary",
            "fenced",
        );
    }

    /// Handles a fatal error. Suspended requests fail, and the engine stops.
    pub(super) fn fail_fatally(&self, failure: Failure, stop: &Sender<StopReason>) {
        self.primary.fail_suspended_ops(rustix::io::Errno::IO);
        if self.serving.load(SeqCst) {
            // `status` reports this state until all open files have been closed.
            let (reason, reason_code, cause) =
                (failure.to_string(), "failed".into(), Some(failure.cause));
            self.status.set_state_line(StateLine {
                state: State::Wait,
                data: DataState::Uptodate,
                reason,
                reason_code,
                cause,
            });
        }
        let _ = stop.send(StopReason::Fatal(failure));
    }

    /// Returns the epoch of the current session if the pair is in sync.
    pub(super) fn in_sync_session_epoch(&self) -> Option<u32> {
        let attached = self.primary.connected_session_epoch();
        attached.filter(|_| self.primary.mode() == Mode::Mirror)
    }

    pub fn begin_shutdown(&self) {
        self.stopping.store(true, SeqCst);
        self.retry.set();
        self.verify.request_stop();
        self.primary
            .disconnect_peer("this node is stopping", "stopping");
    }

    /// Scans for modifications made in `spans`, while no engine held the directory.
    pub fn scan_for_out_of_band_changes(&self, spans: &[super::markers::Span]) {
        let objects = &self.replicated_dir.objects;
        self.out_of_band
            .scan_and_mark_dirty(objects, spans, &self.stopping);
    }

    fn build_engine_run_info(&self) -> RunInfo {
        let dirty = self.activity_log.dirty_regions();
        let id_high_water = dirty
            .id_high_water
            .min(self.replicated_dir.objects.table.id_high_water());
        let max_regions = if self.identity.lock().state.origin().may_lack_writes() {
            HELLO_DIRTY_REGIONS_EXACT
        } else {
            HELLO_DIRTY_REGIONS
        };
        RunInfo {
            incarnation: self.incarnation,
            id_high_water,
            lost_power: self.lost_power.load(SeqCst),
            dirty: dirty.coarsened(max_regions),
        }
    }

    fn is_stopping(&self) -> bool {
        self.stopping.load(SeqCst)
    }
}

fn spawn_named_thread(
    name: &str,
    work: impl FnOnce() + Send + 'static,
) -> std::io::Result<JoinHandle<()>> {
    std::thread::Builder::new().name(name.into()).spawn(work)
}

/// Starts the supervisor and housekeeping threads. `first_contact` is notified when the secondary
/// first accepts a session, and `stop` receives fatal errors.
pub(super) fn start_supervisor(
    shared: Arc<PrimaryShared>,
    losses: Receiver<Lost>,
    first_contact: Sender<FirstContact>,
    stop: Sender<StopReason>,
) -> std::io::Result<JoinHandle<()>> {
    let housekeeping = shared.clone();
    spawn_named_thread("housekeeping", move || run_housekeeping(&housekeeping))?;
    spawn_named_thread("supervisor", move || {
        let mut supervisor = Supervisor {
            shared,
            losses,
            first_contact: Some(first_contact),
            epoch: 0,
            started: Instant::now(),
            last_failure: None,
            stalled_resyncs: 0,
            received_data_flushed: false,
        };
        if let Err(failure) = supervisor.run() {
            supervisor.shared.fail_fatally(failure, &stop);
        }
    })
}

/// Writes pending modification times, and periodically flushes both disks so that dirty regions can
/// be cleared.
fn run_housekeeping(shared: &Arc<PrimaryShared>) {
    let mut last_checkpoint = Instant::now();
    let (mut last_seq, mut housekeeper) = (0, Housekeeper::new(0));
    let mut delay = LAZY_MTIME_DELAY;
    crate::sys::set_timer_slack(LAZY_MTIME_DELAY / 10);
    while !shared.is_stopping() {
        let due = shared.checkpoint_due.wait(delay);
        if due {
            shared.checkpoint_due.clear();
        }
        let (seq, _) = shared.primary.assigned_and_acked_seq();
        delay = housekeeper.write_mtimes_and_trim_table(&shared.replicated_dir.objects, seq);
        let has_work = || seq != last_seq || shared.activity_log.has_clearable_regions();
        if due || last_checkpoint.elapsed() >= faults::checkpoint_interval() && has_work() {
            last_checkpoint = Instant::now();
            last_seq = seq;
            // The checkpoint consumes a sequence number, which must not trigger another checkpoint.
            if take_checkpoint(shared) && shared.primary.assigned_and_acked_seq().0 == seq + 1 {
                last_seq = seq + 1;
            }
        }
    }
}

/// Flushes both nodes and commits the object table. Returns true if both disks were flushed.
///
/// Dirty regions are cleared and the ID high-water mark (above which all objects count as dirty) is
/// raised only if the same session was in sync throughout, because recovery may rely only on data
/// that is on both disks.
fn take_checkpoint(shared: &Arc<PrimaryShared>) -> bool {
    let table = &shared.replicated_dir.objects.table;
    let highest_id = ObjectId(table.next_id().0 - 1);
    shared.activity_log.end_epoch(highest_id);
    wait_for_epoch_drain(&shared.activity_log);
    let started = std::time::SystemTime::now();
    let mirrored = shared.in_sync_session_epoch();
    let (seq, _) = shared.primary.assigned_and_acked_seq();
    // Write pending modification times first. Otherwise they would be covered by the checkpoint
    // without being on any disk.
    shared.replicated_dir.objects.write_pending_mtimes(0);
    let (sender, remote_result) = bounded(1);
    let number = shared.identity.lock().checkpoint + 1;
    shared
        .primary
        .request_secondary_flush(kind::SYNC_ALL, (highest_id, number as u32), sender);
    let local_flush = shared.flush_backing_fs();
    let remote_flush = remote_result.recv_timeout(CHECKPOINT_TIMEOUT);
    let both_flushed = matches!(remote_flush, Ok(Ok(())))
        && mirrored.is_some()
        && shared.in_sync_session_epoch() == mirrored;
    faults::inject_at("checkpoint");
    // Commit the object IDs in degraded mode too, because applications see them as inode numbers.
    let committed = local_flush.map_err(Into::into).and_then(|()| {
        table.commit(if both_flushed {
            highest_id
        } else {
            table.id_high_water()
        })
    });
    faults::inject_at("checkpoint-committed");
    let record = |identity: &mut Identity| {
        identity.checkpoint = number;
        identity.last_sync = Some(humantime::format_rfc3339_millis(started).to_string());
    };
    if both_flushed && let Err(err) = shared.store_identity(record) {
        tracing::error!(%err, "failed to record the checkpoint");
    }
    let trimmed = committed.and_then(|()| {
        if both_flushed {
            shared.activity_log.advance_stable_seq(seq)
        } else {
            Ok(())
        }
    });
    if let Err(err) = trimmed {
        tracing::error!(%err, "failed to trim the activity log");
    }
    both_flushed
}

/// Waits until the operations that were in flight when this checkpoint ended the activity log's
/// epoch have sequence numbers, so that the following flush covers them.
///
/// Otherwise, under continuous load, dirty regions would remain for one more checkpoint. That is
/// costly after an initial sync, when the whole tree is dirty.
fn wait_for_epoch_drain(activity_log: &ActivityLog) {
    let deadline = Instant::now() + CHECKPOINT_SEQUENCE_TIMEOUT;
    while !activity_log.is_epoch_drained() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(1));
    }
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
    /// True once the data that an earlier run left in the page cache has been flushed.
    received_data_flushed: bool,
}

impl Supervisor {
    fn run(&mut self) -> Result<(), Failure> {
        let mut delay = RECONNECT_MIN_DELAY;
        while !self.shared.is_stopping() {
            if self.shared.needs_new_generation() {
                self.shared
                    .enter_degraded_mode(DIRECTORY_LOST, "directory_lost")?;
            }
            // Flush before connecting, and record a failure in the identity. The secondary may hold
            // the only durable copy of some writes, and it decides whether to save them as a
            // conflict copy only once, from the identity in this node's hello.
            if self.shared.unflushed_generation().is_some() {
                let _ = self.shared.flush_backing_fs();
            }
            let identity = self.shared.identity.lock().clone();
            let record_session = |welcome: &Welcome| {
                self.shared.store_identity(|identity| {
                    identity.session = welcome.session;
                    identity.peer = welcome.node;
                    identity.state = identity.state.begin_sending();
                })
            };
            match connect_to_secondary(
                &self.shared.options,
                &identity,
                self.shared.build_engine_run_info(),
                record_session,
            ) {
                Ok(connected) => {
                    let started = Instant::now();
                    self.run_session(connected)?;
                    if started.elapsed() > Duration::from_secs(10) {
                        delay = RECONNECT_MIN_DELAY;
                    }
                }
                Err(ConnectError::Unreachable(reason)) => {
                    self.report_secondary_unavailable(&reason, "unreachable")
                }
                Err(ConnectError::Refused(refusal)) => self.handle_refusal(refusal)?,
                Err(ConnectError::Local(failure)) => return Err(failure),
            }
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

    fn report_secondary_unavailable(&self, reason: &str, code: &str) {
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
        if refusal.code == "session" {
            // The session ended between its two connections. The next attempt starts a new one.
            self.report_secondary_unavailable(&refusal.reason, &refusal.code);
            return Ok(());
        }
        let busy = refusal.code == "busy" && self.started.elapsed() < BUSY_TIMEOUT;
        if self.shared.serving.load(SeqCst) {
            let reason = format!(
                "the secondary refused the connection: {}; {}",
                refusal.reason, refusal.hint
            );
            self.shared
                .status
                .set(State::Alone, DataState::Uptodate, reason, &refusal.code);
            return Ok(());
        }
        if busy {
            self.report_secondary_unavailable(&refusal.reason, &refusal.code);
            return Ok(());
        }
        let operation = format!("cannot replicate {}", self.shared.options.dir.display());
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
        *shared.bulk.lock() = None;
        let (link, sealer, reader) = connected.ordered;
        let links = [link.clone(), connected.bulk.link()];
        let primary = &shared.primary;
        if let Err(err) =
            primary.attach_connection(self.epoch, connected.version, link, sealer, reader)
        {
            tracing::warn!(%err, "failed to start the send thread; retrying the connection");
            return Ok(());
        }
        if shared.is_stopping() {
            // Shutdown was requested while connecting, so no other thread will close this session.
            shared
                .primary
                .disconnect_peer("this node is stopping", "stopping");
        }
        if shared.is_new_generation_requested() {
            // A new generation was requested while connecting.
            shared
                .primary
                .disconnect_peer(DIRECTORY_LOST, "directory_lost");
        }
        shared
            .replicated_dir
            .objects
            .table
            .reserve_ids_below(connected.welcome.next);
        let reason = format!("resync of the secondary: {}", connected.welcome.reason);
        keepalive::spawn_session_monitor(&shared, self.epoch, links, reason.clone());
        if let Some(first_contact) = self.first_contact.take() {
            // From now on, writes are tracked in the activity log and do not wait for the
            // secondary, which has recorded itself as inconsistent until the resync completes.
            let _ = first_contact.send(FirstContact::Accepted);
        }
        let progress = Arc::new(Progress::default());
        if self.last_failure.is_none() {
            shared
                .status
                .set(State::Alone, DataState::Uptodate, reason, "resync");
        }
        self.flush_received_data(&shared);
        *shared.progress.lock() = Some(progress.clone());
        let in_sync = self.run_resync(
            &shared,
            &progress,
            connected.bulk,
            connected.welcome.compare,
        );
        *shared.progress.lock() = None;
        if let Some(in_sync) = in_sync {
            self.wait_until_in_sync(&shared, &in_sync)?;
        }
        let resync_activity = *progress.activity.lock();
        self.handle_peer_loss(&shared, resync_activity)
    }

    /// Flushes the data that this node received while it was the secondary. Closes the session if
    /// the flush fails.
    ///
    /// That data is marked dirty only on the former primary, which clears its dirty regions when
    /// the resync completes, so it must be durable here first. One flush per run is enough, because
    /// this run logs its own changes.
    fn flush_received_data(&mut self, shared: &PrimaryShared) {
        if self.received_data_flushed {
            return;
        }
        match shared.flush_backing_fs() {
            Ok(()) => self.received_data_flushed = true,
            Err(err) => shared
                .primary
                .disconnect_peer(format!("failed to flush the local disk: {err}"), "disk"),
        }
    }

    /// Runs the resync. Returns the channel that receives the secondary's final acknowledgement, or
    /// `None` if the resync failed.
    fn run_resync(
        &self,
        shared: &Arc<PrimaryShared>,
        progress: &Progress,
        mut bulk: BulkClient,
        compare: Compare,
    ) -> Option<Receiver<()>> {
        bulk.bind_to_session(shared.primary.clone(), self.epoch);
        if let Err(reason) = self.request_secondary_conflict_copy(progress, &mut bulk) {
            shared.primary.disconnect_peer(
                format!("the resync cannot start: {reason}"),
                "resync_failed",
            );
            return None;
        }
        let plan = match self.build_resync_plan(shared, &mut bulk, compare) {
            Ok(plan) => plan,
            Err(err) => {
                shared.primary.disconnect_peer(
                    format!("failed to fetch the secondary's dirty regions: {err}"),
                    "resync_failed",
                );
                return None;
            }
        };
        let (sender, in_sync) = bounded(1);
        let state_before_closing = std::cell::Cell::new(None);
        let finish = || {
            let sender = sender.clone();
            let is_queue_empty = || shared.replicated_dir.resync_queue.lock().is_empty();
            let floor = shared.replicated_dir.objects.table.next_id().0 - 1;
            if state_before_closing.get().is_none() {
                // Record that this node is no longer alone before the secondary can record that it
                // is up to date, because from then on the secondary may be promoted.
                let boot = boot_id().unwrap_or_default();
                let previous = shared.identity.lock().state;
                if let Err(err) = shared.store_identity(|identity| {
                    identity.begin_mirroring(shared.role_when_in_sync(), boot)
                }) {
                    shared.primary.disconnect_peer(
                        format!("failed to record the start of mirroring: {err}"),
                        "disk",
                    );
                    return false;
                }
                state_before_closing.set(Some(previous));
            }
            shared.primary.finish_resync(
                &Op {
                    flags: crate::op::STABLE,
                    offset: floor,
                    ..Op::new(kind::SYNC_DONE, ObjectId::ROOT)
                },
                is_queue_empty,
                Box::new(move |result| {
                    if result.is_ok() {
                        let _ = sender.try_send(());
                    }
                }),
            )
        };
        let sync = ResyncSource::new(
            &shared.replicated_dir,
            &shared.primary,
            progress,
            self.epoch,
            plan,
            shared.options.resync_max_rate,
        );
        match sync.run(&mut bulk, finish) {
            Ok(()) => {
                *shared.bulk.lock() = Some(bulk);
                Some(in_sync)
            }
            Err(err) => {
                shared
                    .primary
                    .disconnect_peer(format!("the resync failed: {err}"), "resync_failed");
                // SYNC_DONE was not sent, so the secondary cannot have recorded that it is up to
                // date.
                if let Some(previous) = state_before_closing.get()
                    && shared.primary.mode() == Mode::Alone
                    && let Err(err) = shared.store_identity(|identity| {
                        identity.state = identity.state.abort_mirroring(previous)
                    })
                {
                    tracing::error!(
                        %err,
                        "failed to record that this node continues without the secondary"
                    );
                }
                None
            }
        }
    }

    /// Makes the secondary save a conflict copy of the files that the resync would overwrite with
    /// the primary's out-of-band modifications. Waits for the scan for such modifications if
    /// necessary.
    fn request_secondary_conflict_copy(
        &self,
        progress: &Progress,
        bulk: &mut BulkClient,
    ) -> Result<(), String> {
        let shared = &self.shared;
        let is_connected = || shared.primary.connected_session_epoch() == Some(self.epoch);
        shared.out_of_band.wait_for_scan(progress, is_connected);
        if !is_connected() {
            return Err("the replication connection was closed".into());
        }
        shared.out_of_band.request_conflict_copy_on_secondary(
            &shared.replicated_dir.objects,
            bulk,
            progress,
        )
    }

    /// Determines the regions that this session must compare.
    ///
    /// It must run after the session has started. An operation that was logged earlier is then in
    /// the dirty set, and one that is logged later is replicated normally, because it gets its
    /// sequence number in this session.
    fn build_resync_plan(
        &self,
        shared: &Arc<PrimaryShared>,
        bulk: &mut BulkClient,
        compare: Compare,
    ) -> Result<Plan, String> {
        self.mark_dirty(shared, shared.verify.take_repair_regions().into_iter())?;
        let full = shared.full_resync_requested.swap(false, SeqCst);
        if full {
            tracing::info!("comparing all files, as requested");
        }
        if full || compare != Compare::Changed {
            // Mark everything dirty, so that the full comparison restarts after an interruption or
            // a crash of this node.
            self.mark_dirty(shared, Plan::compare_everything().dirty.keys())?;
        }
        if full {
            return Ok(Plan::compare_everything());
        }
        match compare {
            Compare::Content => Ok(Plan::compare_everything()),
            Compare::Attributes => Ok(Plan {
                hash: false,
                ..Plan::compare_everything()
            }),
            Compare::Changed => {
                let local_dirty = shared.activity_log.dirty_regions();
                let remote_dirty = bulk.fetch_dirty_regions()?;
                // The secondary clears its dirty regions as soon as the resync completes, so keep
                // them here until both disks are known to have the resynced data and its object
                // IDs.
                self.mark_dirty(shared, remote_dirty.keys())?;
                let plan = Plan::from_dirty_regions(
                    &local_dirty
                        .with_dirty_above(shared.replicated_dir.objects.table.id_high_water()),
                    &remote_dirty,
                );
                tracing::debug!(
                    marks = plan.dirty.len(),
                    everything = plan.dirty.is_everything(),
                    "comparing the regions that have changed"
                );
                Ok(plan)
            }
        }
    }

    /// Marks the regions that this session will compare as dirty, until a checkpoint succeeds with
    /// the pair in sync.
    fn mark_dirty(
        &self,
        shared: &Arc<PrimaryShared>,
        keys: impl Iterator<Item = RegionKey>,
    ) -> Result<(), String> {
        shared
            .activity_log
            .merge_peer_regions(keys)
            .map_err(|err| format!("failed to write the activity log: {err}"))
    }

    fn wait_until_in_sync(
        &self,
        shared: &Arc<PrimaryShared>,
        in_sync: &Receiver<()>,
    ) -> Result<(), Failure> {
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
                shared
                    .status
                    .set(State::Alone, DataState::Uptodate, reason, "resync");
            }
            if shared.primary.connected_session_epoch().is_none() {
                return Ok(());
            }
        }
        // Losing the secondary also completes pending operations, which is not an acknowledgement.
        if shared.primary.connected_session_epoch() != Some(self.epoch) {
            return Ok(());
        }
        faults::inject_at("in-sync-before-identity");
        let boot = boot_id().unwrap_or_default();
        shared.store_identity(|identity| {
            identity.checkpoint += 1;
            identity.record_in_sync(shared.role_when_in_sync(), boot);
        })?;
        shared.lost_power.store(false, SeqCst);
        faults::inject_at("in-sync-before-journal");
        let (seq, _) = shared.primary.assigned_and_acked_seq();
        shared.activity_log.set_in_sync(seq);
        // The resynced regions stay dirty until a checkpoint confirms that both disks have them.
        shared.checkpoint_due.set();
        if let Ok(meta_dir) = crate::identity::create_meta_dir(&shared.root) {
            super::exclusions::record_patterns(&meta_dir, &shared.options.exclude);
        }
        let to = shared.options.peer_label().unwrap_or_default();
        shared.status.set(
            State::Prim,
            DataState::Uptodate,
            format!("in sync with {to}"),
            "in_sync",
        );
        Ok(())
    }

    fn handle_peer_loss(
        &mut self,
        shared: &Arc<PrimaryShared>,
        resync_activity: ResyncActivity,
    ) -> Result<(), Failure> {
        let Ok(mut lost) = self.losses.recv() else {
            return Ok(());
        };
        if shared.is_stopping() {
            // No more writes are possible and the secondary has recorded all of them, so no new
            // generation is needed.
            if lost.suspended {
                shared.primary.complete_suspended_ops(false);
            }
            return Ok(());
        }
        if self.last_failure.as_ref() != Some(&lost.reason) {
            tracing::warn!(reason = lost.reason, code = lost.code, "lost the secondary");
        }
        // A secondary whose disk has stalled is likely to stall again, which would block
        // applications most of the time.
        let is_stalled = lost.code == RESYNC_STUCK || lost.code == PEER_STALLED && !lost.suspended;
        self.stalled_resyncs = if is_stalled {
            self.stalled_resyncs + 1
        } else {
            0
        };
        if self.stalled_resyncs > 0 {
            // Resolve the path here rather than in the keepalive thread, because it may block on
            // the disk.
            let location =
                resync_activity.describe(|id| crate::verify::place_of(&shared.replicated_dir, id));
            let next = if self.stalled_resyncs > 1 {
                format!("retrying every {} s", RESYNC_STALL_BACKOFF.as_secs())
            } else {
                "retrying once".into()
            };
            lost.reason = format!("{} (while {location}); {next}", lost.reason);
        }
        if self.stalled_resyncs > 1 {
            tracing::error!(
                reason = lost.reason,
                times = self.stalled_resyncs,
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
            shared.primary.complete_suspended_ops(true);
        }
        Ok(())
    }
}
