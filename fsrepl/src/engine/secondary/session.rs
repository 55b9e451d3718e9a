//! The secondary's engine. It admits a primary, serves the session and its queries, and records the
//! replica's state at each step and after the session has ended.

mod admit;
mod differences;
mod directory;
mod error;
mod image;
mod keepalive;
mod points;
mod preserve;
mod queries;
mod quiesce;
mod record;
mod scan;
mod snapshot_commands;
mod space;
mod stream;
mod untracked;

pub(crate) use directory::SecondaryDirectory;

use self::error::IdentityChangeError;
use crate::activity_log::DirtySet;
use crate::apply::Exclude;
use crate::engine::admission::UnusedSession;
use crate::engine::options::ReceiveOptions;
use crate::engine::points::open_store;
use crate::engine::records::registry::Registry;
use crate::engine::status::StatusCell;
use crate::id::{ObjectId, Seq};
use crate::identity::{IdentityOwner, IdentityStore};
use crate::limits::HANDSHAKE_TIMEOUT;
use crate::objects::image::VolumeLayout;
use crate::op;
use crate::preserve::points::PointStore;
use crate::replica::secondary::{RecordError, Session};
use crate::replica::{Compare, Hello, Refusal};
use crate::resync::space::Space;
use fsrepl_net::connection_limiter::{LogRateLimiter, PortSlot};
use fsrepl_net::transport::{Link, TransportStatus};
use fsrepl_net::wire::{self, Channel, HandshakeError};
use fsrepl_types::identity::{Identity, IdentityChange};
use fsrepl_types::report::{DataState, EngineReason, Reporter, State, StateLine};
use parking_lot::Mutex;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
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
    identity: IdentityOwner<Option<Identity>>,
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
    pub points: PointStore,
}

impl Secondary {
    pub fn new(
        options: ReceiveOptions,
        directories: Vec<Arc<SecondaryDirectory>>,
        identity_store: IdentityStore,
        identity: Option<Identity>,
        registry: Registry,
        report: Reporter,
    ) -> io::Result<Arc<Secondary>> {
        let described = directories.iter().map(|it| it.describe_for_points());
        let described = described.collect::<io::Result<_>>()?;
        let replica = (&*options.name, &options.dirs);
        let points = open_store(described, identity.as_ref(), options.points, replica)?;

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
        Ok(Arc::new(Secondary {
            sessions_since_boot: is_first_use_since_boot.then(AtomicU64::default),
            options,
            directories,
            identity: IdentityOwner::new(identity_store, identity),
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
            points,
        }))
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
        match self.identity.lock().apply(change) {
            Ok(true) => Ok(()),
            Ok(false) => Err(IdentityChangeError::Obsolete),
            Err(failure) => Err(RecordError::Store(failure).into()),
        }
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
        Ok(identity.replace(next)?)
    }

    /// Records that this copy is outdated, after the primary has been notified to continue without
    /// it.
    fn mark_local_data_outdated(&self) {
        if let Err(err) = self.identity.mark_outdated() {
            tracing::error!(%err, "failed to record that this copy is outdated");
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

#[cfg(test)]
mod tests;
