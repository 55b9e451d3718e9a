//! The secondary's engine. It admits a primary, serves the session and its queries, and records the
//! replica's state at each step and after the session has ended.

mod admit;
mod keepalive;
mod preserve;
mod scan;
mod untracked;

use super::api::RESYNC_BLOCKED;
use super::change::IdentityChange;
use super::identity::{Cache, Identity, Side, boot_id};
use super::markers::Marker;
use super::options::ReceiveOptions;
use super::registry::Registry;
use super::status::StatusCell;
use super::{consistency, ctime_scan, rollback};
use crate::activity_log::{ActivityLog, DirtySet, RegionKey};
use crate::apply::Exclude;
use crate::conflict_copy::snapshot;
use crate::connection_limiter::{LogRateLimiter, PortSlot};
use crate::id::{ObjectId, Timestamp};
use crate::limits::{LAZY_MTIME_DELAY, RESYNC_MARKS, SESSION_CLOSE_TIMEOUT};
use crate::objects::{Housekeeper, Objects};
use crate::op::{self, Query, QueryRequest, QueryResponse, QueryResult, kind};
use crate::replica::secondary::{Session, SessionObserver};
use crate::replica::{Compare, Hello, Refusal};
use crate::report::{DataState, Failure, FailureKind, Reporter, State, StateLine};
use crate::resync::digest;
use crate::transport::{self, Link, ReaderThread, Receiver, TransportStatus};
use crate::verify;
use crate::wire::{self, Channel, Established, FrameReader, HandshakeError, Header};
use parking_lot::Mutex;
use rustix::fd::OwnedFd;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use uuid::Uuid;

/// The admitted primary and its connections.
struct AdmittedPrimary {
    session_id: Uuid,
    sender: Identity,
    from: SocketAddr,
    exclude: Vec<String>,
    timeout: Duration,
    incarnation: Uuid,
    id_high_water: ObjectId,
    /// The objects that the primary's activity log named when it connected.
    dirty: DirtySet,
    compare: Compare,
    /// The session. `None` until the ordered connection is established.
    active_session: Option<Arc<Session>>,
    /// The bulk connection, which carries the primary's queries. It is closed with the session,
    /// even if the primary disappeared without closing it.
    bulk: Option<Arc<Link>>,
}

/// The state of a secondary's engine.
pub(super) struct Secondary {
    pub options: ReceiveOptions,
    dir: PathBuf,
    root: OwnedFd,
    meta_dir: OwnedFd,
    /// The regions that this node changed as primary, or that an unfinished resync left incomplete.
    activity_log: Arc<ActivityLog>,
    /// The dirty regions from out-of-band modifications that no session has queried yet. The lock
    /// is held while the activity log is cleared or such regions are added to it.
    out_of_band_keys: Mutex<Vec<RegionKey>>,
    /// The timestamp of the last request for a conflict copy that was completed, so that a repeated
    /// request makes no second copy. The lock is held while copying.
    preserved_request: Mutex<Option<Timestamp>>,
    identity: Mutex<Option<Identity>>,
    registry: Registry,
    pub status: StatusCell,
    /// Held from a primary's greeting until it is stored in `current` or refused. It is taken
    /// before any other lock.
    admission_lock: Mutex<()>,
    current: Mutex<Option<AdmittedPrimary>>,
    /// The objects of this replica, opened on first use and shared by consecutive sessions.
    objects: Mutex<Option<Arc<Objects>>>,
    /// The status text for the running resync.
    resync_status: Mutex<Option<String>>,
    /// The reason why the last session ended before the pair was in sync.
    last_resync_failure: Mutex<Option<String>>,
    /// The last rejected address and the reason, so that repetitions are not logged.
    last_rejection: Mutex<Option<(IpAddr, String)>>,
    rejection_log: LogRateLimiter,
    copy_attempt: Mutex<preserve::CopyAttempt>,
    scan: Arc<ctime_scan::StartupScan>,
    /// The reason why the last session was declined before anything was applied.
    declined: Mutex<Option<String>>,
    pub(super) stopping: AtomicBool,
    primary_stopped_cleanly: AtomicBool,
    /// True while the pre-resync snapshot is being restored. No primary is admitted during that
    /// time.
    restoring: AtomicBool,
    /// True once no primary is admitted any more, because the old session must not continue after a
    /// new generation has begun.
    quiesced: AtomicBool,
    /// True once [`Secondary::quiesce_replication`] has flushed the tree, which cannot have changed
    /// since.
    flushed_on_close: AtomicBool,
}

impl Secondary {
    pub fn new(
        options: ReceiveOptions,
        dir: PathBuf,
        (root, meta_dir): (OwnedFd, OwnedFd),
        activity_log: ActivityLog,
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
            reason_code: "waiting".into(),
            cause: None,
        };
        Arc::new(Secondary {
            options,
            dir,
            root,
            meta_dir,
            activity_log: Arc::new(activity_log),
            out_of_band_keys: Mutex::default(),
            preserved_request: Mutex::default(),
            identity: Mutex::new(identity),
            registry,
            status: StatusCell::new(report, line),
            admission_lock: Mutex::default(),
            current: Mutex::new(None),
            objects: Mutex::new(None),
            resync_status: Mutex::new(None),
            last_resync_failure: Mutex::new(None),
            last_rejection: Mutex::new(None),
            rejection_log: LogRateLimiter::default(),
            copy_attempt: Mutex::default(),
            scan: Arc::default(),
            declined: Mutex::default(),
            stopping: AtomicBool::new(false),
            primary_stopped_cleanly: AtomicBool::new(false),
            restoring: AtomicBool::new(false),
            quiesced: AtomicBool::new(false),
            flushed_on_close: AtomicBool::new(false),
        })
    }

    /// Closes the session permanently and admits no primary until the engine restarts. Anything
    /// that the old session still sends is dropped. All applied operations are durable when this
    /// returns.
    pub fn quiesce_replication(&self) -> Result<(), String> {
        self.quiesced.store(true, SeqCst);
        // After this, a primary whose admission was in progress is visible in `current`.
        drop(self.admission_lock.lock());
        let deadline = Instant::now() + SESSION_CLOSE_TIMEOUT;
        loop {
            let current = self.current.lock();
            let Some(existing) = current.as_ref() else {
                break;
            };
            if let Some(session) = &existing.active_session {
                session.close_with_reason(
                    "this node disconnected from the primary to prepare for a change of roles"
                        .into(),
                    "sealed",
                );
            }
            drop(current);
            if Instant::now() > deadline {
                return Err("timed out waiting for the replication connection to close".into());
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        self.persist_object_ids();
        if let Err(err) = crate::sys::syncfs(&self.root) {
            self.record_flush_failure();
            return Err(format!("cannot flush {}: {err}", self.dir.display()));
        }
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
                 if the host had crashed"
            );
        }
        Ok(())
    }

    /// Prepares for the engine's exit. Unless the local data is inconsistent, it is flushed, so
    /// that it is still preferred to a crashed primary's data after a reboot of this node.
    pub fn prepare_for_exit(&self) {
        if self.data_state() == DataState::Inconsistent {
            return self.persist_object_ids();
        }
        // A promotion calls `quiesce_replication` first and should not wait for a second flush.
        if !self.flushed_on_close.load(SeqCst)
            && let Err(err) = self.quiesce_replication()
        {
            return tracing::error!(%err, "cannot close the replica cleanly");
        }
        if let Some(identity) = self.identity() {
            consistency::record_clean_secondary_stop(&self.meta_dir, &identity);
        }
    }

    /// Writes the object table, so that every object keeps its ID if this node becomes primary.
    /// Clients of file servers hold file handles that contain these IDs.
    fn persist_object_ids(&self) {
        let Some(objects) = self.objects.lock().clone() else {
            return;
        };
        objects.write_pending_mtimes(0);
        if let Err(err) = objects.table.commit(objects.table.id_high_water()) {
            tracing::warn!(%err, "failed to write the object table: objects created since the \
                 last checkpoint will get new inode numbers");
        }
    }

    /// Changes the identity at the cluster's request. A change that was meant for another session
    /// or generation is refused.
    pub fn apply_identity_change(&self, change: &IdentityChange) -> Result<Identity, String> {
        if change.ends_session() {
            self.quiesce_replication()?;
        }
        self.store_change_if_applicable(change)?;
        let data = self.data_state();
        self.status.update(|line| StateLine {
            data,
            ..line.clone()
        });
        self.identity
            .lock()
            .clone()
            .ok_or_else(|| "the directory is not a replica yet".into())
    }

    fn store_change_if_applicable(&self, change: &IdentityChange) -> Result<(), String> {
        let is_applicable = self
            .identity
            .lock()
            .as_ref()
            .is_some_and(|identity| change.applies_to(identity));
        if !is_applicable {
            return Err(
                "the update is obsolete, because the connection or the data generation has changed"
                    .into(),
            );
        }
        self.update_identity(|identity| change.apply(identity))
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

    /// Returns the metadata directory of this replica.
    pub fn meta_dir(&self) -> &OwnedFd {
        &self.meta_dir
    }

    /// Returns the generation of the local data.
    pub fn generation(&self) -> Option<Uuid> {
        self.identity
            .lock()
            .as_ref()
            .map(|identity| identity.current)
    }

    /// Returns the highest applied sequence number and the number of objects in the table.
    pub fn applied_seq_and_object_count(&self) -> (u64, usize) {
        let active_session = self
            .current
            .lock()
            .as_ref()
            .and_then(|current| current.active_session.clone());
        active_session.map_or((0, 0), |session| {
            (session.last_applied_seq(), session.objects().table.len())
        })
    }

    fn data_state(&self) -> DataState {
        self.identity
            .lock()
            .as_ref()
            .map_or(DataState::Inconsistent, Identity::data_state)
    }

    fn update_identity(&self, change: impl FnOnce(&mut Identity)) -> Result<(), String> {
        let mut identity = self.identity.lock();
        let Some(existing) = identity.as_ref() else {
            return Err("the directory is not a replica yet".into());
        };
        let mut next = existing.clone();
        change(&mut next);
        next.store(&self.root)
            .map_err(|failure| failure.to_string())?;
        *identity = Some(next);
        Ok(())
    }

    /// Stops replication cleanly. The primary continues degraded, and this copy is outdated from
    /// then on.
    pub fn stop(&self) {
        self.stopping.store(true, SeqCst);
        let active_session = self
            .current
            .lock()
            .as_ref()
            .and_then(|current| current.active_session.clone());
        // A session stays in `current` briefly after it has ended. Its primary can no longer be
        // notified, so it gives no reason to record this copy as outdated.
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
            self.record_outdated();
        }
    }

    /// Records that this copy is outdated, after the primary has been notified to continue without
    /// it.
    fn record_outdated(&self) {
        if let Err(err) =
            self.update_identity(|identity| identity.state = identity.state.mark_outdated())
        {
            tracing::error!(%err, "failed to record that this copy is outdated");
        }
    }

    fn get_or_open_objects(&self) -> io::Result<Arc<Objects>> {
        let mut cached = self.objects.lock();
        if let Some(objects) = &*cached {
            return Ok(objects.clone());
        }
        let objects = Arc::new(Objects::open(self.root.try_clone()?, &self.meta_dir)?);
        // This only removes the leftovers of a primary that was killed.
        objects.init_unlinked_files_dir(&self.meta_dir)?;
        self.start_ctime_checks(&objects);
        *cached = Some(objects.clone());
        Ok(objects)
    }

    fn serve_replication_stream(
        self: &Arc<Secondary>,
        stream: TcpStream,
        established: Established,
    ) -> io::Result<()> {
        let (link, receiver) =
            transport::open_link(stream, self.options.transport, ReaderThread::Fixed)?;
        let objects = self.get_or_open_objects()?;
        let (timeout, exclude, from, compare, sender_dirty) = {
            let current = self.current.lock();
            let Some(current) = current.as_ref() else {
                return Ok(());
            };
            self.discard_ids_not_shared_with_primary(&objects, current)?;
            (
                current.timeout,
                current.exclude.clone(),
                current.from,
                current.compare,
                current.dirty.clone(),
            )
        };
        let snapshot =
            rollback::activate_snapshot(&objects, &self.meta_dir, self.options.snapshot_budget);
        let included = self.mark_dirty_if_exclusions_removed(&exclude)?;
        let write_order = self.options.write_order.clone();
        let session = Session::new(
            objects.clone(),
            link,
            established.sealer,
            self.clone(),
            Some(self.activity_log.clone()),
            write_order,
        );
        match self.current.lock().as_mut() {
            Some(current) => current.active_session = Some(session.clone()),
            None => return Ok(()),
        }
        self.primary_stopped_cleanly.store(false, SeqCst);
        *self.resync_status.lock() = Some(format!("resync from {}", from.ip()));
        if self.last_resync_failure.lock().is_none() {
            self.publish_resync_status();
        }
        let exclude = Exclude::new(&exclude).map_err(io::Error::other)?;
        let keepalive_thread = keepalive::spawn_monitor(self.clone(), session.clone(), timeout)?;
        let mtime_thread = spawn_mtime_writer(session.clone())?;
        let reader = FrameReader::new(receiver, established.opener);
        let prepared = snapshot
            .and_then(|()| self.wait_for_scan(&session, compare))
            .and_then(|()| {
                self.save_conflict_copy_before_resync(&session, &exclude, compare, &sender_dirty)
            })
            .and_then(|()| self.preserve_recovered_files(&objects, &exclude))
            .and_then(|()| self.save_conflict_copy_of_newly_included(&included, &exclude));
        *self.declined.lock() = prepared.clone().err();
        self.status.notify_watchers();
        let ended = match prepared {
            Ok(()) => session.serve(reader, &self.meta_dir, exclude),
            Err(reason) => {
                session.set_end_cause(reason.clone(), RESYNC_BLOCKED);
                session.decline_session(reader, &reason)
            }
        };
        let _ = keepalive_thread.join();
        let _ = mtime_thread.join();
        if let Err(err) = objects.reset_staging_dir() {
            tracing::warn!(
                %err,
                "failed to remove partially received files; this is retried at the next connection"
            );
        }
        let (reason, code) = if self.primary_stopped_cleanly.load(SeqCst) {
            ("the primary stopped".to_owned(), "primary_left")
        } else {
            session
                .end_cause()
                .unwrap_or_else(|| (format!("lost the primary: {ended}"), "primary_lost"))
        };
        if session.has_failed()
            && session.has_been_in_sync()
            && !self.primary_stopped_cleanly.load(SeqCst)
        {
            self.record_outdated();
        }
        let mut resync_status = self.resync_status.lock();
        let failed = resync_status.take().map(|_| reason.clone());
        let before = std::mem::replace(&mut *self.last_resync_failure.lock(), failed.clone());
        if !self.primary_stopped_cleanly.load(SeqCst) && (failed.is_none() || before != failed) {
            tracing::warn!(reason, "the replication session ended");
        }
        self.status
            .set(State::Wait, self.data_state(), reason, code);
        Ok(())
    }

    /// Discards the object IDs that may differ from the primary's. Before a full comparison, all
    /// are discarded. If the primary has restarted, only IDs up to the common high-water mark are
    /// retained, because it may have assigned higher ones to other objects.
    fn discard_ids_not_shared_with_primary(
        &self,
        objects: &Objects,
        current: &AdmittedPrimary,
    ) -> io::Result<()> {
        if current.compare != Compare::Changed {
            objects.clear()?;
        } else if objects.table.primary_run_id() != current.incarnation {
            objects.forget_ids_above(
                current
                    .id_high_water
                    .min(self.common_id_high_water(objects)),
            )?;
        }
        objects.table.set_primary_run_id(current.incarnation);
        Ok(())
    }

    /// Returns the highest ID up to which this node's IDs certainly match the peer's.
    fn common_id_high_water(&self, objects: &Objects) -> ObjectId {
        self.activity_log
            .dirty_regions()
            .id_high_water
            .min(objects.table.id_high_water())
    }

    /// Returns one batch of this node's dirty regions, starting at index `from`.
    fn build_dirty_regions_batch(&self, from: u64) -> QueryResult {
        let mut out_of_band_keys = self.out_of_band_keys.lock();
        let dirty = self.activity_log.dirty_regions();
        if from == 0 {
            // The current session is now receiving the out-of-band dirty regions.
            out_of_band_keys.clear();
        }
        drop(out_of_band_keys);
        let id_high_water = self
            .get_or_open_objects()
            .map_or(ObjectId(0), |objects| objects.table.id_high_water());
        let mut keys = dirty.to_wire();
        keys.sort_unstable();
        let rest: Vec<_> = keys.into_iter().skip(from as usize).collect();
        let more = rest.len() > RESYNC_MARKS;
        QueryResult::Marks {
            keys: rest.into_iter().take(RESYNC_MARKS).collect(),
            id_high_water_mark: dirty.id_high_water.min(id_high_water),
            more,
        }
    }

    /// Returns the lowest object ID that has not been used on this node.
    fn next_object_id(&self) -> ObjectId {
        self.get_or_open_objects()
            .map_or(ObjectId(0), |objects| objects.table.next_id())
    }

    /// Publishes the resync status, if the resync is still running.
    fn publish_resync_status(&self) {
        let resync_status = self.resync_status.lock();
        if let Some(reason) = resync_status.as_ref() {
            self.status.set(
                State::Second,
                DataState::Inconsistent,
                reason.clone(),
                "resync",
            );
        }
    }

    fn serve_resync_connection(
        &self,
        stream: TcpStream,
        established: Established,
    ) -> io::Result<()> {
        let (link, receiver) =
            transport::open_link(stream, self.options.transport, ReaderThread::Fixed)?;
        if let Some(current) = self.current.lock().as_mut() {
            current.bulk = Some(link.clone());
        }
        let outcome = self.serve_resync_queries(&link, receiver, established);
        // Close the connection now, so that the primary does not wait for a response until the
        // session ends.
        link.shutdown();
        outcome
    }

    fn serve_resync_queries(
        &self,
        link: &Link,
        receiver: Receiver,
        established: Established,
    ) -> io::Result<()> {
        let mut reader = FrameReader::new(receiver, established.opener);
        let mut sealer = established.sealer;
        let mut out = Vec::new();
        loop {
            while let Some(frame) = reader.next_frame().map_err(io::Error::other)? {
                if frame.header.kind != kind::QUERY {
                    return Err(io::Error::other(
                        "unexpected frame on the bulk connection: expected a query",
                    ));
                }
                let query: Query = op::decode(frame.body).map_err(io::Error::other)?;
                let Some(session) = self.wait_until_applied(frame.header.after.get()) else {
                    return Ok(());
                };
                let result = match &query.request {
                    QueryRequest::Digests {
                        block,
                        ranges: chunks,
                    } => {
                        // Read with direct I/O if cached writes were lost: after a failed flush,
                        // the page cache can hold data that is not on disk.
                        let cache = self
                            .identity()
                            .and_then(|identity| identity.state.page_cache_state());
                        let direct = cache == Some(Cache::Lost);
                        QueryResult::Digests(digest::compute_digests(
                            session.objects(),
                            direct,
                            *block,
                            chunks,
                        ))
                    }
                    QueryRequest::Stats(ids) => {
                        QueryResult::Stats(digest::stat_files(session.objects(), ids))
                    }
                    QueryRequest::Marks(from) => self.build_dirty_regions_batch(*from),
                    QueryRequest::Created => QueryResult::Created(session.take_created_ranges()),
                    QueryRequest::PreserveModified {
                        request,
                        unmodified,
                    } => QueryResult::PreservedModified(self.save_conflict_copy_of_modified(
                        session.objects(),
                        *request,
                        unmodified,
                    )),
                    QueryRequest::Details(ids) => {
                        QueryResult::Details(verify::build_details_response(session.objects(), ids))
                    }
                    QueryRequest::Entries { dir, after } => QueryResult::Entries(
                        verify::build_entries_response(session.objects(), *dir, after),
                    ),
                    QueryRequest::Blocks {
                        direct,
                        block,
                        ranges: chunks,
                    } => QueryResult::Blocks(digest::compute_digests(
                        session.objects(),
                        *direct,
                        *block,
                        chunks,
                    )),
                    QueryRequest::Data(id, from) => QueryResult::Data(
                        verify::find_next_data_offset(session.objects(), *id, *from),
                    ),
                    QueryRequest::Preserve(selection) => {
                        let copy = crate::conflict_copy::save_selection_as_conflict_copy(
                            session.objects(),
                            &self.meta_dir,
                            selection,
                        );
                        self.status.notify_watchers();
                        QueryResult::Preserved(copy)
                    }
                };
                let response = QueryResponse {
                    number: query.number,
                    result,
                };
                out.clear();
                sealer
                    .seal(
                        &mut Header::new(kind::ANSWER),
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

    /// Waits until the session has applied everything up to `seq`, and returns it. Returns `None`
    /// if the session has ended.
    fn wait_until_applied(&self, seq: u64) -> Option<Arc<Session>> {
        loop {
            let session = self.current.lock().as_ref()?.active_session.clone();
            if let Some(session) = session.filter(|session| session.last_applied_seq() >= seq) {
                return Some(session);
            }
            std::thread::sleep(Duration::from_micros(200));
        }
    }

    pub(super) fn handle_connection(
        self: &Arc<Secondary>,
        stream: TcpStream,
        from: SocketAddr,
        slot: PortSlot,
    ) {
        let deadline = Instant::now() + crate::faults::handshake_timeout();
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
            Ok(established) if established.channel == Channel::Ordered => {
                self.serve_replication_stream(stream, established)
            }
            Ok(established) => self.serve_resync_connection(stream, established),
            Err(HandshakeError::Refusing(text)) => {
                self.report_refusal(from, &Refusal::from_text(&text));
                Ok(())
            }
            Err(err) => {
                self.log_rejection(from, &err.to_string());
                Ok(())
            }
        };
        if let Err(err) = outcome {
            tracing::warn!(%from, %err, "a replication connection failed");
        }
        // Remove only this connection's session, because the next one may already have replaced it.
        let mut current = self.current.lock();
        let ended = current.take_if(|current| Some(current.session_id) == own_session_id);
        // Do this under the lock, so that the next session is not mistaken for the one that ended.
        ended
            .as_ref()
            .inspect(|_| self.options.write_order.end_session());
        drop(current);
        if ended.is_some() {
            // The last status was published while the session still existed.
            self.status.notify_watchers();
        }
        if let Some(bulk) = ended.and_then(|current| current.bulk) {
            bulk.shutdown();
        }
    }
}

impl SessionObserver for Secondary {
    fn record_in_sync(&self, id_high_water: ObjectId) -> Result<(), String> {
        let (sender, from) = {
            let current = self.current.lock();
            let current = current
                .as_ref()
                .ok_or("the replication connection was closed")?;
            (current.sender.clone(), current.from)
        };
        // Clear the activity log before writing the identity, because the new identity states that
        // the activity log holds only the changes from now on.
        let mut out_of_band_keys = self.out_of_band_keys.lock();
        let cleared = if out_of_band_keys.is_empty() {
            // The resync has undone every out-of-band modification that was found.
            let undone = Marker::Modified
                .list_marked_periods(&self.meta_dir)
                .unwrap_or_default();
            Marker::Modified.remove_for_periods(&self.meta_dir, &undone);
            self.activity_log.clear_all(id_high_water)
        } else {
            // These out-of-band modifications were found after this session had queried the dirty
            // regions. Retain the whole activity log for the next session.
            out_of_band_keys.clear();
            self.activity_log.raise_id_high_water(id_high_water)
        };
        cleared.map_err(|err| err.to_string())?;
        drop(out_of_band_keys);
        let boot = boot_id().unwrap_or_default();
        self.update_identity(|identity| {
            identity.adopt_history(&sender);
            identity.checkpoint = sender.checkpoint + 1;
            identity.record_in_sync(Side::Secondary, boot);
            identity.last_sync =
                Some(super::handlers::format_rfc3339(std::time::SystemTime::now()));
        })?;
        rollback::drop_snapshot(self.objects.lock().as_deref(), &self.meta_dir);
        *self.last_rejection.lock() = None;
        *self.copy_attempt.lock() = preserve::CopyAttempt::NotFailed;
        let mut resync_status = self.resync_status.lock();
        *resync_status = None;
        self.status.set(
            State::Second,
            DataState::Uptodate,
            format!("in sync with {}", from.ip()),
            "in_sync",
        );
        Ok(())
    }

    fn record_checkpoint(&self, id_high_water: ObjectId, number: u32) -> Result<(), String> {
        self.activity_log
            .raise_id_high_water(id_high_water)
            .map_err(|err| err.to_string())?;
        self.update_identity(|identity| {
            identity.checkpoint = u64::from(number);
            if identity.data_state() == DataState::Uptodate {
                identity.last_sync =
                    Some(super::handlers::format_rfc3339(std::time::SystemTime::now()));
            }
        })
    }

    fn record_clean_shutdown(&self, id_high_water: ObjectId) -> Result<(), String> {
        self.primary_stopped_cleanly.store(true, SeqCst);
        self.activity_log
            .raise_id_high_water(id_high_water)
            .map_err(|err| err.to_string())?;
        self.update_identity(Identity::record_clean_close)
    }

    fn record_flush_failure(&self) {
        if let Some(identity) = self.identity.lock().as_mut() {
            identity.record_failed_flush(&self.root);
        }
        self.status.notify_watchers();
    }
}

/// Starts the thread that writes pending modification times while the replication session lasts.
fn spawn_mtime_writer(session: Arc<Session>) -> io::Result<JoinHandle<()>> {
    std::thread::Builder::new()
        .name("times".into())
        .spawn(move || {
            let mut housekeeper = Housekeeper::new(session.last_applied_seq());
            let mut pause = LAZY_MTIME_DELAY;
            crate::sys::set_timer_slack(LAZY_MTIME_DELAY / 10);
            while !session.wait_for_end(pause) {
                pause = housekeeper
                    .write_mtimes_and_trim_table(session.objects(), session.last_applied_seq());
            }
        })
}

// Operator access to the pre-resync snapshot.

impl Secondary {
    /// Returns the status of the snapshot of a running or interrupted resync.
    pub fn snapshot_status(&self) -> Option<snapshot::SnapshotStatus> {
        let writer = self
            .objects
            .lock()
            .as_ref()
            .and_then(|objects| objects.snapshot_writer());
        // Held so that the identity and the snapshot cannot belong to different sessions.
        let identity = self.identity.lock();
        let mut status = consistency::read_snapshot_status(
            &self.meta_dir,
            identity.as_ref()?,
            self.options.snapshot_budget,
        )?;
        drop(identity);
        status.bytes = writer.map(|writer| writer.used_bytes());
        Some(status)
    }

    /// Returns true if the data is outdated and known to be only crash-consistent.
    pub fn is_crash_consistent(&self) -> bool {
        self.identity()
            .is_some_and(|identity| consistency::is_crash_consistent(&self.meta_dir, &identity))
    }

    /// Restores the pre-resync snapshot. With `dry_run`, only checks that this is possible.
    pub fn restore_snapshot(
        &self,
        dry_run: bool,
    ) -> Result<Option<snapshot::RollbackReport>, Failure> {
        // No primary may be admitted between the checks and setting `restoring`.
        let admission_lock = self.admission_lock.lock();
        let identity = rollback::check_restorable(&self.meta_dir, self.identity())?;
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
        let failed = |cause: String| {
            Failure::new(
                FailureKind::Failed,
                "cannot restore the pre-resync snapshot",
                cause,
                "check the file system of the directory and this node's log",
            )
        };
        let outcome = self
            .get_or_open_objects()
            .map_err(|cause| failed(cause.to_string()))
            .and_then(|objects| {
                rollback::restore_snapshot(&objects, &self.meta_dir, &identity, |change| {
                    self.update_identity(change).map_err(failed)
                })
            });
        self.restoring.store(false, SeqCst);
        let report = outcome?;
        let reason = "the pre-resync snapshot was restored".to_owned();
        self.status
            .set(State::Wait, self.data_state(), reason, "put_back");
        Ok(Some(report))
    }
}
