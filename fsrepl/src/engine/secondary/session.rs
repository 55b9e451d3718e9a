//! The secondary's engine. It admits a primary, serves the session and its queries, and records the
//! replica's state at each step and after the session has ended.

mod admit;
mod differences;
mod directory;
mod error;
mod image;
mod keepalive;
mod preserve;
mod scan;
mod space;
mod untracked;
mod view;

pub(crate) use directory::SecondaryDirectory;

use self::error::{IdentityChangeError, QuiesceError, ResyncBlocked};
use crate::identity::{CheckpointRecord, IdentityStore, boot_id};
use crate::objects::image::VolumeLayout;
use fsrepl_types::identity::{Cache, Identity, IdentityChange, Role, Side};

use crate::activity_log::{DirtySet, PeerPosition};
use crate::apply::Exclude;
use crate::engine::admission::UnusedSession;
use crate::engine::options::ReceiveOptions;
use crate::engine::records::registry::Registry;
use crate::engine::records::{self, consistency};
use crate::engine::rollback;
use crate::engine::status::StatusCell;
use crate::id::{ObjectId, Seq};
use crate::limits::{
    HANDSHAKE_TIMEOUT, LAZY_MTIME_DELAY, RETRY_REPORT_DELAY, SESSION_CLOSE_TIMEOUT,
    STOP_CHECKPOINT_TIMEOUT,
};
use crate::objects::Housekeeper;
use crate::op::{self, Query, QueryRequest, QueryResponse, QueryResult, kind};
use crate::os::reserve::DiskError;
use crate::parallel::map_in_parallel;
use crate::preserve::snapshot;
use crate::replica::secondary::{RecordError, Session, SessionDirectory, SessionObserver};
use crate::replica::{Compare, Hello, Refusal};
use crate::resync::digest;
use crate::resync::space::Space;
use crate::verify;
use fsrepl_net::connection_limiter::{LogRateLimiter, PortSlot};
use fsrepl_net::transport::{self, Link, ReaderThread, Receiver, TransportStatus};
use fsrepl_net::wire::{self, Channel, Established, FrameReader, HandshakeError, Header};
use fsrepl_types::report::{
    DataState, EngineReason, Failure, FailureKind, Reporter, State, StateLine,
};
use parking_lot::Mutex;

use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream};

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use uuid::Uuid;

/// The admitted primary and its connections.
struct AdmittedPrimary {
    session_id: Uuid,
    sender: Identity,
    from: SocketAddr,
    /// The timeout that the primary uses for this session.
    timeout: Duration,
    incarnation: Uuid,
    directories: Vec<AdmittedDirectory>,
    /// An operation of the previous session up to which all directories hold everything on disk.
    flushed: Option<Seq>,
    /// The replication session. `None` until the ordered connection is established.
    active_session: Option<Arc<Session>>,
    /// The bulk connection, which carries the primary's queries. It is closed with the session,
    /// even if the primary disappeared without closing it.
    bulk: Option<Arc<Link>>,
}

/// The primary's description of one directory, and the comparison that was decided for it.
#[derive(Clone)]
struct AdmittedDirectory {
    exclude: Exclude,
    id_high_water: ObjectId,
    /// The objects that were dirty in the primary's activity log when it connected.
    dirty: DirtySet,
    compare: Compare,
    volume: Option<VolumeLayout>,
    /// The size on the primary, if it was measured for this session.
    size: Option<Space>,
}

/// The state of a secondary's engine.
pub(crate) struct Secondary {
    pub options: ReceiveOptions,
    /// The directories, in the order of `options.directories`.
    pub directories: Vec<Arc<SecondaryDirectory>>,
    /// The replica's generation and sync state. Change it only through `identity_store`, with this
    /// lock held.
    identity: Mutex<Option<Identity>>,
    identity_store: IdentityStore,
    registry: Registry,
    pub status: StatusCell,
    /// Held from the arrival of a primary's handshake message until that primary is stored in
    /// `current` or refused. It is taken before any other lock.
    admission_lock: Mutex<()>,
    /// The last admitted session, until its bulk connection is accepted. This is a leaf lock.
    unused_session: Mutex<Option<UnusedSession>>,
    current: Mutex<Option<AdmittedPrimary>>,
    /// The status text for the running resync.
    resync_status: Mutex<Option<String>>,
    /// The reason why the last session ended before the pair was in sync.
    last_resync_failure: Mutex<Option<String>>,
    /// The last rejected address and the reason, so that repetitions are not logged.
    last_rejection: Mutex<Option<(IpAddr, String)>>,
    rejection_log: LogRateLimiter,
    /// The reason why the last session was declined before anything was applied.
    declined: Mutex<Option<String>>,
    /// Set from a lack of space until a resync may proceed. This is a leaf lock.
    shortage: Mutex<Option<space::Shortage>>,
    pub(crate) stopping: AtomicBool,
    primary_stopped_cleanly: AtomicBool,
    /// True while the pre-resync snapshot is being restored. No primary is admitted during that
    /// time.
    restoring: AtomicBool,
    /// The number of replication sessions that have begun since the host booted. It is unknown if
    /// an earlier engine has changed the replica in that time.
    sessions_since_boot: Option<AtomicU64>,
    /// True once no primary is admitted any more, because the old session must not continue after a
    /// new generation has begun.
    quiesced: AtomicBool,
    /// True once [`Secondary::quiesce_replication`] has flushed the tree, which cannot have changed
    /// since.
    flushed_on_close: AtomicBool,
    /// The latest view for a backup. The lock is held while a view becomes active.
    view: Mutex<Option<Arc<view::View>>>,
}

impl Secondary {
    pub fn new(
        options: ReceiveOptions,
        directories: Vec<Arc<SecondaryDirectory>>,
        identity_store: IdentityStore,
        identity: Option<Identity>,
        registry: Registry,
        report: Reporter,
    ) -> Arc<Secondary> {
        let data = identity
            .as_ref()
            .map_or(DataState::Inconsistent, Identity::data_state);
        let line = StateLine {
            state: State::Wait,
            data,
            reason: "waiting for the primary".into(),
            reason_code: EngineReason::Waiting.into(),
            cause: None,
        };
        let is_first_use_since_boot = identity
            .as_ref()
            .is_some_and(|identity| identity_store.is_unused_since_reboot(identity));
        Arc::new(Secondary {
            sessions_since_boot: is_first_use_since_boot.then(AtomicU64::default),
            options,
            directories,
            identity_store,
            identity: Mutex::new(identity),
            registry,
            status: StatusCell::new(report, line),
            admission_lock: Mutex::default(),
            unused_session: Mutex::default(),
            current: Mutex::new(None),

            resync_status: Mutex::new(None),
            last_resync_failure: Mutex::new(None),
            last_rejection: Mutex::new(None),
            rejection_log: LogRateLimiter::default(),

            declined: Mutex::default(),
            shortage: Mutex::default(),
            stopping: AtomicBool::new(false),
            primary_stopped_cleanly: AtomicBool::new(false),
            restoring: AtomicBool::new(false),
            quiesced: AtomicBool::new(false),
            flushed_on_close: AtomicBool::new(false),
            view: Mutex::default(),
        })
    }

    /// Closes the session permanently and admits no primary until the engine restarts. All applied
    /// operations are durable when this returns.
    pub fn quiesce_replication(&self) -> Result<(), QuiesceError> {
        self.close_session_permanently()?;
        self.flush_replica_after_disconnect()
    }

    /// Closes the session and admits no primary until the engine restarts. Anything that the old
    /// session still sends is dropped.
    fn close_session_permanently(&self) -> Result<(), QuiesceError> {
        self.quiesced.store(true, SeqCst);
        self.cancel_view("this node stopped being the secondary");
        // Wait for any admission in progress, so that its primary is visible in `current` below.
        drop(self.admission_lock.lock());
        let deadline = Instant::now() + SESSION_CLOSE_TIMEOUT;
        loop {
            let current = self.current.lock();
            let Some(existing) = current.as_ref() else {
                return Ok(());
            };
            if let Some(session) = &existing.active_session {
                session.close_with_reason(
                    "this node disconnected from the primary to prepare for a change of roles"
                        .into(),
                    EngineReason::Quiesced,
                );
            }
            drop(current);
            if Instant::now() > deadline {
                return Err(QuiesceError::Timeout);
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn flush_replica_after_disconnect(&self) -> Result<(), QuiesceError> {
        let results = map_in_parallel(&self.directories, |directory| {
            directory.persist_object_ids();
            crate::io::flush_file_system(&directory.root)
                .inspect_err(|err| directory.disk_errors.record_failed_flush(*err))
                .map_err(|err| QuiesceError::Flush {
                    path: directory.path.clone(),
                    err,
                })
        });
        results
            .into_iter()
            .collect::<Result<(), _>>()
            .inspect_err(|_| self.record_flush_failure())?;
        self.flushed_on_close.store(true, SeqCst);
        let state = self.identity().map(|identity| identity.state);
        if state.is_some_and(|state| state.mark_secondary_flushed() != state)
            && let Err(err) = self.update_identity(|identity| {
                identity.state = identity.state.mark_secondary_flushed()
            })
        {
            tracing::warn!(
                %err,
                "failed to record that the replica was flushed; after a reboot, it is treated as \
                 if this node had crashed"
            );
        }
        self.advance_identity_revision();
        Ok(())
    }

    /// Prepares for the engine's exit. Unless the local data is inconsistent, it is flushed, so
    /// that it is still preferred to a crashed primary's data after a reboot of this node.
    pub fn prepare_for_exit(&self) {
        if self.data_state() == DataState::Inconsistent {
            return self
                .directories
                .iter()
                .for_each(|directory| directory.persist_object_ids());
        }
        // A promotion calls `quiesce_replication` first and should not wait for a second flush.
        if !self.flushed_on_close.load(SeqCst)
            && let Err(err) = self.quiesce_replication()
        {
            return tracing::error!(%err, "failed to flush the replica and record a clean stop");
        }
        if let Some(identity) = self.identity() {
            for directory in &self.directories {
                consistency::record_clean_secondary_stop(&directory.meta_dir, &identity);
            }
        }
    }

    /// Changes the replica's identity (generation and sync state) at the cluster's request. A
    /// change that was meant for another session or generation is refused.
    pub fn apply_identity_change(
        &self,
        change: &IdentityChange,
    ) -> Result<Identity, IdentityChangeError> {
        if change.ends_session() {
            self.close_session_permanently()?;
            // Only log a failed flush, which is already recorded in the replica's metadata. It must
            // not keep the peer from continuing without this node.
            if let Err(err) = self.flush_replica_after_disconnect() {
                tracing::error!(%err, "failed to flush the replica and record a clean stop");
            }
        }
        self.store_identity_change_unless_obsolete(change)?;
        let data = self.data_state();
        self.status.update(|line| StateLine {
            data,
            ..line.clone()
        });
        self.identity
            .lock()
            .clone()
            .ok_or(RecordError::NotAReplica.into())
    }

    fn store_identity_change_unless_obsolete(
        &self,
        change: &IdentityChange,
    ) -> Result<(), IdentityChangeError> {
        let mut identity = self.identity.lock();
        let identity = identity
            .as_mut()
            .filter(|identity| change.applies_to(identity))
            .ok_or(IdentityChangeError::Obsolete)?;
        self.identity_store
            .store_change(identity, change)
            .map_err(|failure| RecordError::Store(failure).into())
    }

    /// Returns true if no primary is admitted any more.
    pub fn is_quiesced(&self) -> bool {
        self.quiesced.load(SeqCst)
    }

    /// Returns the identity, or `None` if the directory is not a replica yet.
    pub fn identity(&self) -> Option<Identity> {
        self.identity.lock().clone()
    }

    /// Returns true if a primary is connected.
    pub fn has_session(&self) -> bool {
        self.current.lock().as_ref().is_some_and(|current| {
            current
                .active_session
                .as_ref()
                .is_some_and(|active_session| !active_session.has_ended())
        })
    }

    /// Returns the transport of the current session, if there is one.
    pub fn transport_status(&self) -> Option<TransportStatus> {
        let current = self.current.lock();
        let session = current.as_ref()?.active_session.as_ref()?;
        (!session.has_ended()).then(|| session.transport())
    }

    /// Returns the address of the primary, if one is connected.
    pub fn peer_address(&self) -> Option<String> {
        self.current
            .lock()
            .as_ref()
            .map(|current| current.from.to_string())
    }

    /// Returns the generation of the local data.
    pub fn generation(&self) -> Option<Uuid> {
        self.identity
            .lock()
            .as_ref()
            .map(|identity| identity.current)
    }

    /// Returns the highest applied sequence number, and the number of objects in the tables of the
    /// `selected` directories.
    pub fn applied_seq_and_object_count(&self, selected: &[usize]) -> (u64, usize) {
        self.active_session().map_or((0, 0), |session| {
            let count = |&index: &usize| session.directories()[index].objects.table.len();
            (session.last_applied_seq(), selected.iter().map(count).sum())
        })
    }

    fn data_state(&self) -> DataState {
        self.identity
            .lock()
            .as_ref()
            .map_or(DataState::Inconsistent, Identity::data_state)
    }

    fn update_identity(&self, change: impl FnOnce(&mut Identity)) -> Result<(), RecordError> {
        let mut identity = self.identity.lock();
        let Some(existing) = identity.as_ref() else {
            return Err(RecordError::NotAReplica);
        };
        let mut next = existing.clone();
        change(&mut next);
        self.identity_store.store(&next)?;
        *identity = Some(next);
        Ok(())
    }

    /// Rewrites the identity files, so that a disk that is later restored from an older image is
    /// detected (see [`IdentityStore::advance_revision`]).
    fn advance_identity_revision(&self) {
        if let Some(identity) = &*self.identity.lock() {
            self.identity_store.advance_revision(identity);
        }
    }

    /// Stops replication cleanly. The primary continues degraded, and this copy is outdated from
    /// then on.
    pub fn stop(&self) {
        self.stopping.store(true, SeqCst);
        self.attempt_last_checkpoint();
        let active_session = self.active_session();
        // A session stays in `current` briefly after it has ended. Ignore such a session: its
        // primary cannot be told to continue alone, so this copy need not be marked outdated.
        let Some(session) = active_session.filter(|session| !session.has_ended()) else {
            return;
        };
        session.report_failure_to_primary("the secondary was stopped");
        // The primary closes the connection once it has recorded that it continues degraded.
        let deadline = Instant::now() + Duration::from_secs(2);
        while self.current.lock().is_some() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(5));
        }
        session.close();
        if session.has_been_in_sync() && !self.primary_stopped_cleanly.load(SeqCst) {
            self.mark_local_data_outdated();
        }
    }

    /// Attempts a checkpoint, so that the next resync can skip all earlier writes.
    fn attempt_last_checkpoint(&self) {
        // The daemon waits for two promotion delays, each of which exceeds the session's timeout.
        let timeout = self
            .current
            .lock()
            .as_ref()
            .map(|current| current.timeout * 2);
        if let Some((session, timeout)) = self.active_session().zip(timeout)
            && session.has_been_in_sync()
            && !self.primary_stopped_cleanly.load(SeqCst)
            && let Err(err) = session.request_checkpoint(timeout.min(STOP_CHECKPOINT_TIMEOUT))
        {
            tracing::debug!(%err, "failed to request a checkpoint before stopping");
        }
    }

    /// Records that this copy is outdated, after the primary has been notified to continue without
    /// it.
    fn mark_local_data_outdated(&self) {
        let mut identity = self.identity.lock();
        let Some(identity) = identity.as_mut() else {
            return;
        };
        // The change stays in memory after a failure, so that no later write undoes it.
        identity.state = identity.state.mark_outdated();
        if let Err(err) = self.identity_store.store_on_any_disk(identity) {
            tracing::error!(%err, "failed to record that this copy is outdated");
        }
    }

    fn serve_replication_stream(
        self: &Arc<Secondary>,
        stream: TcpStream,
        established: Established,
    ) -> io::Result<()> {
        self.count_session();
        let (link, receiver) =
            transport::open_link(stream, self.options.transport, ReaderThread::Fixed)?;
        let objects = self
            .directories
            .iter()
            .map(|directory| directory.get_or_open_objects())
            .collect::<io::Result<Vec<_>>>()?;
        let needs_conflict_copy = self.identity().is_some_and(|it| it.needs_conflict_copy());
        let session_number = self.identity().map_or(0, |identity| identity.session);
        let mut discarded = Ok(());
        let (timeout, from, admitted) = {
            let current = self.current.lock();
            let Some(current) = current.as_ref() else {
                return Ok(());
            };
            for (directory, admitted) in self.directories.iter().zip(&current.directories) {
                let needs_conflict_copy = needs_conflict_copy
                    || records::differences::load(&directory.meta_dir).is_some();
                match directory.discard_object_ids_that_may_differ_on_primary(
                    admitted,
                    current.incarnation,
                    needs_conflict_copy,
                ) {
                    Err(err) if needs_conflict_copy => {
                        discarded = Err(self.to_conflict_copy_error(directory, err));
                    }
                    other => other?,
                }
            }
            (current.timeout, current.from, current.directories.clone())
        };
        let (mut removed_patterns, mut directories) = (Vec::new(), Vec::new());
        for ((directory, admitted), objects) in self.directories.iter().zip(&admitted).zip(objects)
        {
            // A volume stays one until its data is replaced, because conflict copies
            // depend on that.
            if admitted.volume.is_some() || self.is_initial_sync_incomplete(directory) {
                objects.set_volume(&directory.meta_dir, admitted.volume);
            }
            removed_patterns
                .push(directory.mark_dirty_if_exclusions_removed(admitted.exclude.patterns())?);
            directories.push(SessionDirectory {
                name: directory.options.name.clone(),
                objects,
                meta_dir: directory.meta_dir.try_clone()?,
                exclude: admitted.exclude.clone(),
                activity_log: Some(directory.activity_log.clone()),
                peer_position: PeerPosition::new(directory.meta_dir.try_clone()?, session_number),
            });
        }
        let session = Session::new(directories, link, established.sealer, self.clone());
        match self.current.lock().as_mut() {
            // An active session answers queries, and these IDs may denote the wrong objects.
            Some(_) if discarded.is_err() => {}
            Some(current) => current.active_session = Some(session.clone()),
            None => return Ok(()),
        }
        self.primary_stopped_cleanly.store(false, SeqCst);
        *self.resync_status.lock() = Some(format!("resync from {}", from.ip()));
        if self.last_resync_failure.lock().is_none() {
            self.publish_resync_status();
        }

        let keepalive_thread = keepalive::spawn_monitor(self.clone(), session.clone(), timeout)?;
        let mtime_thread = spawn_mtime_writer(session.clone())?;
        let reader = FrameReader::new(receiver, established.opener);
        let prepared = self.resolve_shortage(&session, &admitted).and_then(|()| {
            discarded.map_err(ResyncBlocked::ConflictCopy)?;
            self.activate_snapshots(&session)?;
            self.save_conflict_copies_before_resync(&session, &admitted, &removed_patterns)
        });
        *self.declined.lock() = prepared.as_ref().err().map(ToString::to_string);
        self.status.notify_watchers();
        let ended = match prepared {
            Ok(()) => {
                // A copy that was waiting for space has only now become inconsistent, and the
                // keepalive thread reports no resync during the measurement.
                if self.status.get().0.data != DataState::Inconsistent
                    || session.elapsed() > RETRY_REPORT_DELAY
                {
                    self.publish_resync_status();
                }
                let ended = session.serve(reader);
                self.record_shortage_after_session(&session, &ended);
                ended
            }
            Err(err) => {
                let reason = err.to_string();
                session.set_end_cause(reason.clone(), EngineReason::ResyncBlocked);
                session.decline_session(reader, &reason)
            }
        };
        self.end_view("replication from the primary was interrupted");
        let _ = keepalive_thread.join();
        let _ = mtime_thread.join();
        for directory in session.directories() {
            directory.objects.suspend_image_copies();
            if let Err(err) = directory.objects.reset_staging_dir() {
                tracing::warn!(
                    %err,
                    "failed to remove partially received files; this is retried at the next \
                     connection"
                );
            }
        }
        let (reason, code) = if self.primary_stopped_cleanly.load(SeqCst) {
            (
                "the primary stopped".to_owned(),
                EngineReason::PrimaryStopped,
            )
        } else {
            session.end_cause().unwrap_or_else(|| {
                (
                    format!("lost the primary: {ended}"),
                    EngineReason::PrimaryLost,
                )
            })
        };
        if session.has_failed()
            && session.has_been_in_sync()
            && !self.primary_stopped_cleanly.load(SeqCst)
        {
            self.mark_local_data_outdated();
        }
        let mut resync_status = self.resync_status.lock();
        let failed = resync_status.take().map(|_| reason.clone());
        let before = std::mem::replace(&mut *self.last_resync_failure.lock(), failed.clone());
        if !self.primary_stopped_cleanly.load(SeqCst) && (failed.is_none() || before != failed) {
            let is_requested = code == EngineReason::Quiesced || self.stopping.load(SeqCst);
            crate::warn_or_inform!(!is_requested, reason, "the replication session ended");
        }
        self.status
            .set(State::Wait, self.data_state(), reason, code);
        Ok(())
    }

    /// Returns true if digests must be read with direct I/O, because the page cache can hold data
    /// that a failed flush did not write.
    ///
    /// A reboot empties the cache, and a later failure ends the session. The first session after a
    /// power cut thus reads each block once, instead of once for each digest and again for
    /// the snapshot.
    fn may_have_stale_pages(&self) -> bool {
        let cache = self
            .identity()
            .and_then(|identity| identity.state.page_cache_state());
        let is_cache_fresh = self
            .sessions_since_boot
            .as_ref()
            .is_some_and(|count| count.load(SeqCst) <= 1);
        cache == Some(Cache::Lost) && !is_cache_fresh
    }

    fn count_session(&self) {
        if let Some(count) = &self.sessions_since_boot {
            count.fetch_add(1, SeqCst);
        }
    }

    fn activate_snapshots(&self, session: &Session) -> Result<(), rollback::ActivateError> {
        let budget = self.options.snapshot_budget;
        let result = session.directories().iter().try_for_each(|directory| {
            rollback::activate_snapshot(&directory.objects, &directory.meta_dir, budget)
        });
        if let Err(rollback::ActivateError::NoSpace) = result {
            self.record_snapshot_failure(snapshot::DISK_FULL.into());
        }
        result
    }

    /// Saves the local data that the resync would overwrite as conflict copies. No operation of the
    /// session may be applied unless this succeeds.
    fn save_conflict_copies_before_resync(
        self: &Arc<Secondary>,
        session: &Session,
        admitted: &[AdmittedDirectory],
        removed_patterns: &[Exclude],
    ) -> Result<(), ResyncBlocked> {
        let directories = || self.directories.iter().zip(admitted);
        for (directory, admitted) in directories() {
            directory.wait_for_scan(session, admitted.compare)?;
            // Moving the image is not intercepted, and must invalidate its conflict copies.
            session.directories()[directory.index]
                .objects
                .suspend_image_copies();
            self.move_preexisting_data_to_conflict_copy(directory, &admitted.exclude)?;
        }
        self.create_pending_conflict_copies(session, admitted)?;
        for ((directory, admitted), removed) in directories().zip(removed_patterns) {
            self.save_conflict_copy_of_lost_and_found(directory, &admitted.exclude)?;
            self.save_conflict_copy_of_formerly_excluded_files(
                directory,
                removed,
                &admitted.exclude,
            )?;
            self.save_threatened_differences(directory, admitted, session)?;
            let objects = &session.directories()[directory.index].objects;
            self.prepare_image(directory, admitted, objects)?;
        }
        Ok(())
    }

    fn raise_id_high_water(&self, high_water: &[ObjectId]) -> Result<(), RecordError> {
        self.directories
            .iter()
            .zip(high_water)
            .try_for_each(|(directory, id)| directory.activity_log.raise_id_high_water(*id))
            .map_err(RecordError::ActivityLog)
    }

    /// Publishes the resync status, if the resync is still running.
    fn publish_resync_status(&self) {
        let resync_status = self.resync_status.lock();
        if let Some(reason) = resync_status.as_ref()
            && !self.is_short_of_space()
        {
            self.status.set(
                State::Second,
                DataState::Inconsistent,
                reason.clone(),
                EngineReason::Resync,
            );
        }
    }

    fn serve_resync_connection(
        &self,
        stream: TcpStream,
        established: Established,
    ) -> io::Result<()> {
        let Ok(Hello::Bulk {
            session: session_id,
        }) = op::decode(&established.peer_hello)
        else {
            return Err(io::Error::other(
                "the primary sent the wrong handshake message on the resync connection",
            ));
        };
        let (link, receiver) =
            transport::open_link(stream, self.options.transport, ReaderThread::Fixed)?;
        // Check the ID again, because another session may have been admitted since the handshake.
        match self.current.lock().as_mut() {
            Some(current) if current.session_id == session_id => current.bulk = Some(link.clone()),
            _ => {
                link.shutdown();
                return Ok(());
            }
        }
        let outcome = self.serve_resync_queries(session_id, &link, receiver, established);
        // Close the connection now, so that the primary does not wait for a response until the
        // session ends.
        link.shutdown();
        outcome
    }

    fn serve_resync_queries(
        &self,
        session_id: Uuid,
        link: &Link,
        receiver: Receiver,
        established: Established,
    ) -> io::Result<()> {
        let mut reader = FrameReader::new(receiver, established.opener);
        let mut sealer = established.sealer;
        let mut out = Vec::new();
        let features = op::RECORDS_DIFFERENCES | op::REPORTS_UNCHANGED_PAGES;
        // Nothing is answered if another session has been admitted.
        let flushed = self.current.lock().as_ref().and_then(|it| it.flushed);
        loop {
            while let Some(frame) = reader.next_frame().map_err(io::Error::other)? {
                if frame.header.kind != kind::QUERY {
                    return Err(io::Error::other(
                        "the primary sent a message other than a query on the resync connection",
                    ));
                }
                let query: Query = op::decode(frame.body).map_err(io::Error::other)?;
                let Some(session) = self.wait_until_applied(session_id, frame.header.after.get())
                else {
                    return Ok(());
                };
                let index = usize::from(frame.header.directory.get());
                let Some(directory) = self.directories.get(index) else {
                    return Err(io::Error::other(format!(
                        "the directory index {index} in the primary's query is out of range"
                    )));
                };
                let objects = &session.directories()[index].objects;
                let result = match &query.request {
                    QueryRequest::Digests {
                        block,
                        ranges: chunks,
                    } => {
                        let direct = self.may_have_stale_pages();
                        QueryResult::Digests(digest::compute_digests(
                            objects, direct, *block, chunks,
                        ))
                    }
                    QueryRequest::Stats(ids) => {
                        QueryResult::Stats(digest::stat_files(objects, ids))
                    }
                    QueryRequest::Marks(from) => directory.build_dirty_regions_batch(*from),
                    QueryRequest::Created => QueryResult::Created(
                        session.take_created_objects_to_report_to_primary(index),
                    ),
                    QueryRequest::PreserveModified {
                        request,
                        unmodified,
                    } => QueryResult::PreservedModified(
                        self.save_conflict_copy_of_files_modified_on_primary(
                            directory, &session, *request, unmodified,
                        )
                        .map_err(|err| err.to_string()),
                    ),
                    QueryRequest::Details(ids) => verify::build_details_response(objects, ids),
                    QueryRequest::Entries { dir, after } => {
                        verify::build_entries_response(objects, *dir, after)
                    }
                    QueryRequest::Blocks {
                        direct,
                        block,
                        ranges: chunks,
                    } => QueryResult::Blocks(digest::compute_digests(
                        objects, *direct, *block, chunks,
                    )),
                    QueryRequest::Data(id, from) => {
                        verify::build_data_response(objects, *id, *from)
                    }
                    &QueryRequest::Read(id, offset, length) => {
                        verify::build_read_response(objects, (id, offset, length))
                    }
                    QueryRequest::Preserve(selection) => {
                        let copy = crate::preserve::conflict_copy::save_selection_as_conflict_copy(
                            objects,
                            &directory.meta_dir,
                            selection,
                            Role::Secondary,
                        );
                        self.status.notify_watchers();
                        QueryResult::Preserved(copy)
                    }
                    QueryRequest::RecordDifferences(known) => {
                        let stored = directory.replace_differences(known.clone());
                        QueryResult::DifferencesRecorded(stored.map_err(|err| err.to_string()))
                    }
                    QueryRequest::PreserveDifferences(known) => {
                        let saved = self.save_reported_differences(directory, &session, known);
                        QueryResult::DifferencesRecorded(saved.map_err(|err| err.to_string()))
                    }
                    &QueryRequest::Unchanged(id, offset) => QueryResult::Unchanged(
                        !self.may_have_stale_pages()
                            && directory.is_page_unchanged(objects, id, offset),
                    ),
                };
                let response = QueryResponse {
                    number: query.number,
                    result,
                };
                out.clear();
                sealer
                    .seal(
                        &mut Header::new(kind::ANSWER)
                            .with_sequence(0, flushed.unwrap_or(0))
                            .with_kind_specific_fields(features, 0),
                        &op::encode(&response),
                        &[],
                        &mut out,
                    )
                    .map_err(io::Error::other)?;
                link.send_all(&out)?;
            }
            match reader.fill_buffer() {
                Err(wire::WireError::Closed) => return Ok(()),
                other => other.map_err(io::Error::other)?,
            };
        }
    }

    /// Waits until session `session_id` has applied everything up to `seq`, and returns it. Returns
    /// `None` if that session has ended.
    fn wait_until_applied(&self, session_id: Uuid, seq: u64) -> Option<Arc<Session>> {
        loop {
            let session = self
                .current
                .lock()
                .as_ref()
                .filter(|current| current.session_id == session_id)?
                .active_session
                .clone();
            if let Some(session) = session.filter(|session| session.last_applied_seq() >= seq) {
                return Some(session);
            }
            std::thread::sleep(Duration::from_micros(200));
        }
    }

    /// Updates the status after a session failed between its admission, which changed the data
    /// state, and its first operation. The session must still be in `current`, so that the status
    /// of a later one is not overwritten.
    fn report_failed_session_start(&self, reason: String, code: EngineReason) {
        let mut resync_status = self.resync_status.lock();
        *resync_status = None;
        self.status
            .set(State::Wait, self.data_state(), reason, code);
    }

    pub(crate) fn handle_connection(
        self: &Arc<Secondary>,
        stream: TcpStream,
        from: SocketAddr,
        slot: PortSlot,
    ) {
        let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
        let mut own_session_id = None;
        let response = |channel: Channel, hello: &[u8]| {
            let response = self.respond_to_handshake(from, channel, hello);
            own_session_id = match op::decode(hello) {
                Ok(Hello::Ordered { session, .. }) if response.is_ok() => Some(session),
                _ => None,
            };
            response.map_err(|refusal| refusal.to_text())
        };
        let accepted = wire::accept(&stream, &self.options.auth, deadline, response);
        if accepted.is_ok() {
            slot.mark_trusted();
        }
        // Release the connection slot after the handshake, because the slots limit only
        // unauthenticated connections.
        drop(slot);
        let outcome = match accepted {
            Ok(established) if established.channel == Channel::Ordered => self
                .serve_replication_stream(stream, established)
                .inspect_err(|err| {
                    let reason = format!("failed to start the replication session: {err}");
                    self.report_failed_session_start(reason, EngineReason::CannotReplicate);
                }),
            Ok(established) => self.serve_resync_connection(stream, established),
            Err(HandshakeError::Refusing(text)) => {
                self.report_refusal(from, &Refusal::from_text(&text));
                Ok(())
            }
            Err(err) => {
                self.log_rejection(from, &err.to_string());
                if own_session_id.is_some() {
                    let reason = format!("lost the primary: {err}");
                    self.report_failed_session_start(reason, EngineReason::PrimaryLost);
                }
                Ok(())
            }
        };
        if let Err(err) = outcome {
            tracing::warn!(%from, %err, "a replication connection failed");
        }
        // Remove only this connection's session, because the next one may already have replaced it.
        let mut current = self.current.lock();
        let ended = current.take_if(|current| Some(current.session_id) == own_session_id);
        drop(current);
        if ended.is_some() {
            // Wake the status watchers again, because their last update still showed the session as
            // connected.
            self.status.notify_watchers();
        }
        if let Some(ended) = ended {
            if let Some(bulk) = ended.bulk {
                bulk.shutdown();
            }
            self.roll_back_if_resync_cannot_fit(&ended.sender);
        }
    }
}

impl SessionObserver for Secondary {
    fn record_in_sync(&self, high_water: &[ObjectId]) -> Result<(), RecordError> {
        let (sender, from) = {
            let current = self.current.lock();
            let current = current.as_ref().ok_or(RecordError::SessionClosed)?;
            (current.sender.clone(), current.from)
        };
        // The tree is complete and flushed, unless a snapshot has refused a change that no
        // operation waited for, such as a deferred modification time.
        for directory in &self.directories {
            let writer = directory
                .objects
                .lock()
                .as_ref()
                .and_then(|open| open.snapshot_writer());
            if writer.is_some_and(|writer| !writer.make_expendable()) {
                return Err(RecordError::SnapshotFailed);
            }
        }
        // Clear the activity log before recording the in-sync state, because that state implies
        // that the log holds only later changes.
        for (directory, high_water) in self.directories.iter().zip(high_water) {
            directory
                .clear_activity_log(*high_water)
                .map_err(RecordError::ActivityLog)?;
        }
        let boot = boot_id().unwrap_or_default();
        self.update_identity(|identity| {
            identity.adopt_history(&sender);
            identity.checkpoint = sender.checkpoint + 1;
            identity.record_in_sync(Side::Secondary, boot);
            identity.last_sync = Some(crate::engine::control::responses::format_rfc3339(
                std::time::SystemTime::now(),
            ));
        })?;
        for directory in &self.directories {
            rollback::drop_snapshot(directory.objects.lock().as_deref(), &directory.meta_dir);
            directory.end_image_protection();
            *directory.copy_attempt.lock() = directory::CopyAttempt::NotFailed;
        }
        *self.last_rejection.lock() = None;

        let mut resync_status = self.resync_status.lock();
        *resync_status = None;
        self.status.set(
            State::Second,
            DataState::Uptodate,
            format!("in sync with {}", from.ip()),
            EngineReason::InSync,
        );
        Ok(())
    }

    fn record_checkpoint(&self, high_water: &[ObjectId], number: u32) -> Result<(), RecordError> {
        self.raise_id_high_water(high_water)?;
        self.update_identity(|identity| {
            // Light checkpoints may have overtaken this one.
            identity.checkpoint = identity.checkpoint.max(number.into());
            if identity.data_state() == DataState::Uptodate {
                identity.last_sync = Some(crate::engine::control::responses::format_rfc3339(
                    std::time::SystemTime::now(),
                ));
            }
        })?;
        self.advance_identity_revision();
        // The daemon needs the number to recognise an older image of the primary.
        self.status.notify_watchers();
        Ok(())
    }

    fn record_light_checkpoint(&self, number: u32) -> Result<(), RecordError> {
        let identity = self.identity().ok_or(RecordError::NotAReplica)?;
        let record = CheckpointRecord::new(&identity, number.into());

        // Without space, storing the identity would risk the reserve, which a takeover needs. The
        // number then becomes durable with the next full checkpoint or at the end of the session.
        // A crash before that makes this node look older than it is, which is safe.
        let written = self.identity_store.write_checkpoint(record);
        if written.is_err_and(|err| !err.is_out_of_space()) {
            self.update_identity(|identity| identity.checkpoint = record.advance(identity))?;
        } else if let Some(identity) = &mut *self.identity.lock() {
            self.identity_store.publish_checkpoint(record, identity);
        }
        self.status.notify_watchers();
        Ok(())
    }

    fn record_clean_shutdown(
        &self,
        high_water: &[ObjectId],
        number: u32,
    ) -> Result<(), RecordError> {
        self.primary_stopped_cleanly.store(true, SeqCst);
        self.raise_id_high_water(high_water)?;
        self.update_identity(|identity| {
            identity.checkpoint = identity.checkpoint.max(number.into());
            identity.record_clean_close();
        })?;
        self.advance_identity_revision();
        Ok(())
    }

    fn record_flush_failure(&self) {
        if let Some(identity) = self.identity.lock().as_mut() {
            self.identity_store.record_failed_flush(identity);
        }
        self.status.notify_watchers();
    }
}

/// Starts the thread that writes pending modification times while the replication session lasts.
fn spawn_mtime_writer(session: Arc<Session>) -> io::Result<JoinHandle<()>> {
    std::thread::Builder::new()
        .name("times".into())
        .spawn(move || {
            let new_housekeeper = |_| Housekeeper::new(session.last_applied_seq());
            let mut housekeepers: Vec<_> =
                session.directories().iter().map(new_housekeeper).collect();
            let mut pause = LAZY_MTIME_DELAY;
            crate::os::sys::set_timer_slack(LAZY_MTIME_DELAY / 10);
            while !session.wait_for_end(pause) {
                let seq = session.last_applied_seq();
                pause = housekeepers
                    .iter_mut()
                    .zip(session.directories())
                    .map(|(housekeeper, directory)| {
                        directory.objects.image_trackers.close_removed();
                        housekeeper.write_mtimes_and_trim_table(&directory.objects, seq)
                    })
                    .min()
                    .unwrap_or(LAZY_MTIME_DELAY);
            }
        })
}

// Operator access to the pre-resync snapshot.

impl Secondary {
    /// Returns the status of the directory's snapshot of a running or interrupted resync.
    pub fn snapshot_status(
        &self,
        directory: &SecondaryDirectory,
    ) -> Option<snapshot::SnapshotStatus> {
        let writer = directory
            .objects
            .lock()
            .as_ref()
            .and_then(|objects| objects.snapshot_writer());
        // Hold the lock, so that the replica's metadata and the snapshot status are read from the
        // same session.
        let identity = self.identity.lock();
        let mut status = consistency::read_snapshot_status(
            &directory.meta_dir,
            identity.as_ref()?,
            self.options.snapshot_budget,
        )?;
        drop(identity);
        status.bytes = writer.map(|writer| writer.used_bytes());
        Some(status)
    }

    /// Returns true if the data is outdated and known to be only crash-consistent.
    pub fn is_crash_consistent(&self, directory: &SecondaryDirectory) -> bool {
        self.identity().is_some_and(|identity| {
            consistency::is_crash_consistent(&directory.meta_dir, &identity)
        })
    }

    /// Restores the pre-resync snapshot. With `dry_run`, only checks that this is possible.
    pub fn restore_snapshot(
        &self,
        dry_run: bool,
    ) -> Result<Option<snapshot::RollbackReport>, Failure> {
        // No primary may be admitted between the checks and setting `restoring`.
        let admission_lock = self.admission_lock.lock();
        let meta_dirs: Vec<_> = self
            .directories
            .iter()
            .map(|directory| &directory.meta_dir)
            .collect();
        let identity = rollback::check_restorable(&meta_dirs, self.identity())?;
        {
            let current = self.current.lock();
            let refused = |cause: &str, hint: &str| {
                Failure::new(
                    FailureKind::Refused,
                    "cannot restore the pre-resync snapshot",
                    cause,
                    hint,
                )
            };
            if current.is_some() {
                return Err(refused(
                    "a primary is connected, and the resync is in progress",
                    "wait for it to complete, or stop the primary first",
                ));
            }
            if dry_run {
                return Ok(None);
            }
            if self.restoring.swap(true, SeqCst) {
                return Err(refused(
                    "a restore is already in progress",
                    "wait for it to complete",
                ));
            }
        }
        drop(admission_lock);
        let operation = "cannot restore the pre-resync snapshot";
        let hint = "check the file system of the directory and this node's log";
        let outcome = self
            .directories
            .iter()
            .map(|directory| directory.get_or_open_objects())
            .collect::<io::Result<Vec<_>>>()
            .map_err(|err| Failure::new(FailureKind::Failed, operation, err.to_string(), hint))
            .and_then(|objects| {
                rollback::restore_snapshot(&objects, &meta_dirs, &identity, |change| {
                    self.update_identity(change)
                        .map_err(|err| err.into_failure(operation, hint))
                })
            });
        self.forget_reclaimable_space();
        self.restoring.store(false, SeqCst);
        let report = outcome?;
        let reason = "the pre-resync snapshot was restored".to_owned();
        self.status.set(
            State::Wait,
            self.data_state(),
            reason,
            EngineReason::SnapshotRestored,
        );
        Ok(Some(report))
    }
}

#[cfg(test)]
mod tests;
