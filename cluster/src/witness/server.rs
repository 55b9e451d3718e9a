//! The witness server and its records. It listens on one port, with a thread for each connection
//! and one that reloads the keys.

use super::WitnessQuery;
use super::keys::{KeyResponse, RotationStore, decode_key_request};
use crate::net::secure::{MessageKind, SecureConnection, SecureError};
use crate::net::{Acceptor, NewConnection, limits};
use crate::state_file;
use crate::witness;
use cluster_api::keys::{KeyRequest, compute_ring_fingerprints};
use cluster_core::quorum::witness::{Reply, Witness, WitnessRequest};
use crossbeam::channel::{RecvTimeoutError, Sender, bounded};
use fsrepl::os::durable;
use fsrepl_net::connection_limiter::LogRateLimiter;
use fsrepl_net::wire::{Auth, Channel, Key, KeyRing};
use fsrepl_types::format::Version;
use fsrepl_types::report::{Failure, FailureKind};
use parking_lot::{Mutex, RwLock};
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};
use std::ffi::OsString;
use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Instant;
use uuid::Uuid;

/// The file that is locked while a witness uses the state directory.
const LOCK_FILE: &str = "lock";

/// A running witness. It serves requests until it is dropped.
pub struct WitnessServer {
    acceptor: Option<Acceptor>,
    stop: Option<Sender<()>>,
    reload_thread: Option<JoinHandle<()>>,
    _lock: File,
}

struct VoteHandler {
    store: RwLock<ClusterStore>,
    rejection_log: LogRateLimiter,
    error_log: LogRateLimiter,
}

fn build_startup_failure(kind: FailureKind, cause: impl std::fmt::Display, hint: &str) -> Failure {
    Failure::new(kind, "cannot run the witness", cause.to_string(), hint)
}

impl WitnessServer {
    /// Starts the witness. `keys` is a directory with one key file per cluster. `state` is the
    /// directory for the records and is created if it is missing.
    ///
    /// # Errors
    /// Another witness is using `state`, a record has a newer format, a directory cannot be read,
    /// or the port is in use.
    pub fn start(listen: SocketAddr, keys: &Path, state: &Path) -> Result<WitnessServer, Failure> {
        let lock = lock_state_dir(state)?;
        let mut store = ClusterStore::open(keys, state).map_err(|err| match err {
            RecordError::Newer(_) => build_startup_failure(
                FailureKind::Refused,
                format!("cannot use a state file in {}: {err}", state.display()),
                "run the newer version of understudy that wrote this file",
            ),
            err => build_startup_failure(
                FailureKind::Failed,
                format!("{}: {err}", state.display()),
                "make sure that this user can read and write that directory and its files",
            ),
        })?;
        store.reload_keys().map_err(|err| {
            let hint =
                "specify a directory with --keys that contains one witness key file per cluster";
            build_startup_failure(
                FailureKind::Usage,
                format!("{}: {err}", keys.display()),
                hint,
            )
        })?;
        if store.handshake_keys().is_none() {
            tracing::warn!(
                "{} contains no keys: all requests are rejected until one is added",
                keys.display()
            );
        }
        let handler = Arc::new(VoteHandler {
            store: RwLock::new(store),
            rejection_log: LogRateLimiter::default(),
            error_log: LogRateLimiter::default(),
        });
        let connection_handler = handler.clone();
        let acceptor = Acceptor::start(
            "witness",
            &[listen],
            limits::WITNESS_CONNECTIONS,
            &[],
            Arc::new(move |arrival| connection_handler.handle_connection(arrival)),
        )
        .map_err(|err| {
            build_startup_failure(
                FailureKind::Failed,
                err,
                "specify an address of this host and a free port with --listen",
            )
        })?;
        let (stop, stopped) = bounded::<()>(0);
        let reload_thread = std::thread::Builder::new()
            .name("keys".into())
            .spawn(move || {
                while stopped.recv_timeout(limits::KEY_POLL_INTERVAL)
                    == Err(RecvTimeoutError::Timeout)
                {
                    handler.reload_keys();
                }
            })
            .map_err(|err| {
                build_startup_failure(
                    FailureKind::Failed,
                    err,
                    "check the available memory and the thread limit",
                )
            })?;
        Ok(WitnessServer {
            acceptor: Some(acceptor),
            stop: Some(stop),
            reload_thread: Some(reload_thread),
            _lock: lock,
        })
    }

    /// Returns the address on which the witness listens.
    pub fn address(&self) -> Option<SocketAddr> {
        self.acceptor.as_ref()?.addresses().first().copied()
    }
}

impl Drop for WitnessServer {
    fn drop(&mut self) {
        self.stop = None;
        self.acceptor = None;
        if let Some(reload_thread) = self.reload_thread.take() {
            let _ = reload_thread.join();
        }
    }
}

/// Locks the state directory. Two witnesses that share the records could each allow a different
/// node to continue without its peer.
fn lock_state_dir(state: &Path) -> Result<File, Failure> {
    let to_failure = |err: io::Error| {
        build_startup_failure(
            FailureKind::Failed,
            format!("{}: {err}", state.display()),
            "make that directory writable for this user, or specify another with --state",
        )
    };
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(state)
        .map_err(to_failure)?;
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .mode(0o600)
        .open(state.join(LOCK_FILE))
        .map_err(to_failure)?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(rustix::io::Errno::WOULDBLOCK) => {
            let err = format!("another witness is using {}", state.display());
            Err(build_startup_failure(
                FailureKind::Refused,
                err,
                "stop it, or specify another directory with --state",
            ))
        }
        Err(err) => Err(to_failure(err.into())),
    }
}

impl VoteHandler {
    fn reload_keys(&self) {
        if let Err(error) = self.store.write().reload_keys()
            && let Some(suppressed) = self.error_log.try_acquire_permit()
        {
            tracing::error!(
                %error,
                similar_messages_suppressed = suppressed,
                "failed to read the key directory; continuing with the previous keys"
            );
        }
    }

    fn handle_connection(&self, arrival: NewConnection) {
        let (stream, from, mut slot) = arrival.into_parts();
        let reject = |err: &dyn std::fmt::Display| {
            if let Some(suppressed) = self.rejection_log.try_acquire_permit() {
                tracing::warn!(
                    %from,
                    similar_messages_suppressed = suppressed,
                    "rejected a connection: {err}"
                );
            }
        };
        let Some(auth) = self.store.read().handshake_keys() else {
            return reject(&"the key directory contains no valid keys");
        };
        // Do not log connections that send nothing. They come from port checks, or from a client
        // that connected to several addresses at once and used another one.
        if stream
            .set_read_timeout(Some(limits::PREFACE_TIMEOUT))
            .is_err()
            || !matches!(stream.peek(&mut [0]), Ok(1))
        {
            return;
        }
        let deadline = Instant::now() + limits::HANDSHAKE_TIMEOUT;
        let mut secure =
            match SecureConnection::accept(stream, &auth, Channel::Witness, deadline, |_| {
                Ok(Vec::new())
            }) {
                Ok((secure, _)) => secure,
                Err(err) => return reject(&err),
            };
        let key = secure.key_id();
        let Some(cluster) = self.store.read().find_cluster_by_key(&key) else {
            return reject(&"the client's key was removed from the key directory");
        };
        let Some(_connection_slot) = cluster.try_acquire_connection_slot() else {
            return reject(&"the client's cluster has too many connections");
        };
        if !slot.mark_authenticated(secure.stream()) {
            return reject(&"too many concurrent connections");
        }
        let close_reason = loop {
            if let Err(err) = self.serve_request(&mut secure, &key, &cluster) {
                break err;
            }
        };
        tracing::debug!(%from, %close_reason, "connection closed");
    }

    fn serve_request(
        &self,
        secure: &mut SecureConnection,
        key: &[u8; 16],
        cluster: &Arc<WitnessedCluster>,
    ) -> Result<(), SecureError> {
        secure.wait_for_message(Instant::now() + limits::SERVER_IDLE_TIMEOUT)?;
        let message = secure.recv(Instant::now() + limits::REQUEST_TIMEOUT)?;
        let key_is_valid = self
            .store
            .read()
            .find_cluster_by_key(key)
            .is_some_and(|current| Arc::ptr_eq(&current, cluster));
        if !key_is_valid {
            return Err(SecureError::Malformed(
                "the client's key was removed from the key directory",
            ));
        }
        let (kind, response) = match message.kind {
            MessageKind::Ping => (MessageKind::Pong, Vec::new()),
            MessageKind::Request => (
                MessageKind::Response,
                match decode_key_request(&message.bytes) {
                    Some(request) => self.change_keys(cluster, key, &request)?.encode(),
                    None => witness::encode_reply(&self.evaluate_query(cluster, &message.bytes)),
                },
            ),
            MessageKind::Response | MessageKind::Pong => {
                return Err(SecureError::Malformed(
                    "the client sent a response, not a request",
                ));
            }
        };
        secure.send(
            kind,
            message.number,
            &response,
            Instant::now() + limits::RESPONSE_TIMEOUT,
        )
    }

    fn change_keys(
        &self,
        cluster: &WitnessedCluster,
        key: &KeyId,
        request: &KeyRequest,
    ) -> io::Result<KeyResponse> {
        if !cluster.try_count_key_request() {
            return Ok(KeyResponse::Throttled);
        }
        self.store.write().change_keys(key, request).inspect_err(|error| {
            tracing::error!(%error, "failed to change the keys of {}", cluster.path().display())
        })
    }

    fn evaluate_query(&self, cluster: &WitnessedCluster, bytes: &[u8]) -> Reply {
        let Some(WitnessQuery { module, request }) = WitnessQuery::decode(bytes) else {
            return Reply::Malformed;
        };
        cluster
            .handle_request(module, &request)
            .unwrap_or_else(|error| {
                if let Some(suppressed) = self.error_log.try_acquire_permit() {
                    tracing::error!(
                        %error,
                        similar_messages_suppressed = suppressed,
                        "failed to write the witness state file {}, so a node's request was not \
                         granted",
                        cluster.path().display()
                    );
                }
                let cause = format!("it cannot write {}: {error}", cluster.path().display());
                Reply::Failed { cause }
            })
    }
}

// The clusters that the witness serves. Each has one key file in a directory that is rescanned
// periodically, so a cluster can be added, rekeyed or removed without a restart.
//
// Each cluster has one record on disk, which is written atomically and flushed before any response
// that depends on it is sent.

/// The file attributes used to detect a change: inode, size, mtime, ctime and mode.
type Fingerprint = (u64, u64, i64, i64, i64, i64, u32);

/// The keys of one cluster.
#[derive(Clone)]
struct ClusterKeys {
    /// The content of its key file.
    file: KeyRing,
    /// The keys that are accepted. They differ from the file after a rotation.
    accepted: KeyRing,
}

/// The clusters, indexed by their keys.
pub struct ClusterStore {
    keys_dir: PathBuf,
    state: PathBuf,
    /// All clusters that have a state file, even if they currently have no key file. Keeping them
    /// ensures that a cluster's state is never loaded into memory twice.
    clusters: Vec<Arc<WitnessedCluster>>,
    by_key: HashMap<KeyId, Arc<WitnessedCluster>>,
    /// The content of each valid key file, and the keys that are accepted in its place.
    rings: Vec<ClusterKeys>,
    rotations: RotationStore,
    ring: Option<KeyRing>,
    key_files: Option<BTreeMap<OsString, Fingerprint>>,
}

impl ClusterStore {
    /// Loads all existing records. A corrupt record is renamed, and its cluster begins with a blank
    /// record, which refuses all requests to continue without the peer.
    pub fn open(keys_dir: &Path, state: &Path) -> Result<ClusterStore, RecordError> {
        let mut clusters = Vec::new();
        for entry in std::fs::read_dir(state)? {
            let path = entry?.path();
            if path.extension().is_none_or(|end| end != RECORD_EXTENSION) {
                continue;
            }
            match WitnessedCluster::load(&path) {
                Ok(cluster) => clusters.push(Arc::new(cluster)),
                Err(RecordError::Damaged(err)) => quarantine_corrupt_record_file(&path, &err)?,
                Err(RecordError::Newer(schema)) => return Err(RecordError::Newer(schema)),
                Err(RecordError::Io(err)) => {
                    return Err(
                        io::Error::new(err.kind(), format!("{}: {err}", path.display())).into(),
                    );
                }
            }
        }
        let by_key = HashMap::new();
        Ok(ClusterStore {
            keys_dir: keys_dir.into(),
            state: state.into(),
            clusters,
            by_key,
            rings: Vec::new(),
            rotations: RotationStore::open(state)?,
            ring: None,
            key_files: None,
        })
    }

    /// Returns the cluster that currently has this key.
    pub fn find_cluster_by_key(&self, key: &KeyId) -> Option<Arc<WitnessedCluster>> {
        self.by_key.get(key).cloned()
    }

    /// Returns all keys for use in a handshake, or `None` if there are none.
    pub fn handshake_keys(&self) -> Option<Auth> {
        self.ring.clone().map(Auth::from)
    }

    /// Reloads the keys if any file has changed. An error in one file affects only its cluster.
    pub fn reload_keys(&mut self) -> io::Result<()> {
        let key_files = fingerprint_key_files(&self.keys_dir)?;
        if self.key_files.as_ref() == Some(&key_files) {
            return Ok(());
        }
        let (mut by_key, mut rings, mut complete) = (HashMap::new(), Vec::new(), true);
        for name in key_files.keys().take(limits::MAX_CLUSTERS) {
            match self.load_key_file(&self.keys_dir.join(name), &rings) {
                Ok((ring, cluster)) => {
                    by_key.extend(ring.accepted.iter().map(|key| (key.id, cluster.clone())));
                    if !self
                        .clusters
                        .iter()
                        .any(|matching| Arc::ptr_eq(matching, &cluster))
                    {
                        self.clusters.push(cluster);
                    }
                    rings.push(ring);
                }
                Err(KeyFileError::Transient(err)) => {
                    complete = false;
                    tracing::error!(
                        "cannot load the key file {}, so its cluster cannot use the witness: {err}",
                        name.display()
                    );
                }
                Err(KeyFileError::Invalid(err)) => {
                    tracing::error!(
                        "cannot load the key file {}, so its cluster cannot use the witness: {err}",
                        name.display()
                    )
                }
            }
        }
        if key_files.len() > limits::MAX_CLUSTERS {
            tracing::error!(
                "{}: more than {} key files; the rest are ignored",
                self.keys_dir.display(),
                limits::MAX_CLUSTERS
            );
        }
        tracing::info!(
            clusters = rings.len(),
            "loaded the keys in {}",
            self.keys_dir.display()
        );
        self.ring = KeyRing::merge_rings(rings.iter().map(|keys| &keys.accepted));
        (self.by_key, self.rings) = (by_key, rings);
        // After a disk error, the next scan retries even if no file has changed.
        self.key_files = complete.then_some(key_files);
        Ok(())
    }

    /// Carries out a request of the client that has authenticated with `key`.
    fn change_keys(&mut self, key: &KeyId, request: &KeyRequest) -> io::Result<KeyResponse> {
        self.reload_keys()?;
        let found = self
            .rings
            .iter()
            .find_map(|keys| Some((keys, keys.accepted.find(key)?)));
        let generated = Key::generate().map_err(io::Error::other)?;
        let Some((keys, next)) = found.and_then(|(keys, client)| {
            Some((
                keys.clone(),
                request.apply(&keys.accepted, client, &generated)?,
            ))
        }) else {
            return Ok(KeyResponse::Conflict);
        };
        if next != keys.accepted {
            self.rotations.store(&keys.file, &next)?;
            self.key_files = None;
            self.reload_keys()?;
            if !self.rings.iter().any(|keys| keys.accepted == next) {
                return Err(io::Error::other("the changed keys could not be loaded"));
            }
        }
        Ok(KeyResponse::Keys {
            accepted: compute_ring_fingerprints(&next),
            added: next
                .find(&generated.id)
                .map(|key| key.to_line().to_string()),
        })
    }

    fn load_key_file(
        &self,
        path: &Path,
        loaded: &[ClusterKeys],
    ) -> Result<(ClusterKeys, Arc<WitnessedCluster>), KeyFileError> {
        let file = KeyRing::load(path).map_err(|err| KeyFileError::Invalid(err.to_string()))?;
        let accepted = self.rotations.find_accepted_keys(&file).ok_or_else(|| {
            KeyFileError::Invalid(
                "after the last key rotation, it leaves no key or too many; replace it with the \
                 witness key file of a node"
                    .into(),
            )
        })?;
        // The record also lists the retired keys, so that either file leads to it.
        let added = accepted.iter().filter(|key| file.find(&key.id).is_none());
        let ids: Vec<KeyId> = file.iter().chain(added).map(|key| key.id).collect();
        let ring = ClusterKeys { file, accepted };
        let mut taken = loaded.iter().flat_map(|keys| [&keys.file, &keys.accepted]);
        if taken.any(|other| ids.iter().any(|id| other.find(id).is_some())) {
            return Err(KeyFileError::Invalid(
                "one of its keys is also in another key file; remove the duplicate".into(),
            ));
        }
        let mut matching = self
            .clusters
            .iter()
            .filter(|cluster| cluster.has_any_key(&ids));
        let transient_error = |err: io::Error| {
            KeyFileError::Transient(format!("failed to write the cluster's state file: {err}"))
        };
        match (matching.next(), matching.next()) {
            (Some(cluster), None) => {
                cluster.update_keys(&ids).map_err(transient_error)?;
                Ok((ring, cluster.clone()))
            }
            (None, _) => Ok((
                ring.clone(),
                Arc::new(
                    WitnessedCluster::create_unregistered(&self.state, &ids)
                        .map_err(transient_error)?,
                ),
            )),
            (Some(one), Some(other)) => Err(KeyFileError::Invalid(format!(
                "it contains keys of two different clusters (state files {} and {}): use a \
                 separate key file for each cluster",
                one.path().display(),
                other.path().display()
            ))),
        }
    }
}

enum KeyFileError {
    /// The key file is invalid until it is changed.
    Invalid(String),
    /// A failure that may not recur at the next scan.
    Transient(String),
}

fn quarantine_corrupt_record_file(path: &Path, reason: &str) -> io::Result<()> {
    let mut new_path = path.as_os_str().to_owned();
    new_path.push(".damaged");
    tracing::error!(
        "{}: {reason}; the state file was renamed to *.damaged, and the witness allows no \
         failover in its cluster until both nodes are in sync and have registered again, which is \
         automatic",
        path.display()
    );
    std::fs::rename(path, new_path)
}

fn fingerprint_key_files(keys_dir: &Path) -> io::Result<BTreeMap<OsString, Fingerprint>> {
    let mut key_files = BTreeMap::new();
    for entry in std::fs::read_dir(keys_dir)? {
        let entry = entry?;
        let name = entry.file_name();
        // Skip temporary files of editors and copy tools.
        if name.as_encoded_bytes().starts_with(b".") || name.as_encoded_bytes().ends_with(b"~") {
            continue;
        }
        // A file that was removed in the meantime is handled by the next scan.
        let path = entry.path();
        let Ok(Some(metadata)) = state_file::read_with(&path, || path.metadata()) else {
            continue;
        };
        if metadata.is_file() {
            key_files.insert(
                name,
                (
                    metadata.ino(),
                    metadata.size(),
                    metadata.mtime(),
                    metadata.mtime_nsec(),
                    metadata.ctime(),
                    metadata.ctime_nsec(),
                    metadata.mode(),
                ),
            );
        }
    }
    Ok(key_files)
}

/// The version of the record file format.
const SCHEMA: u32 = 1;
/// The extension of record files.
pub const RECORD_EXTENSION: &str = "json";

pub type KeyId = [u8; 16];

/// The first line of a record file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct RecordFile {
    schema: u32,
    /// The IDs of the keys in the cluster's key file and of those that a rotation has added, as
    /// UUIDs. They link the record to that key file, also during a key rotation.
    keys: Vec<Uuid>,
    memory: Witness,
}

/// The second line of a record file: the checksum of the first.
#[derive(Serialize, Deserialize)]
struct Checksum {
    blake3: String,
}

/// The reason why a record cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    /// The file is corrupt.
    #[error("the state file is corrupt: {0}")]
    Damaged(String),
    /// The file was written by a later version.
    #[error("the file has format version {0}, but this program supports only version {SCHEMA}")]
    Newer(u64),
    /// An I/O error.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// A cluster and its witness record.
pub struct WitnessedCluster {
    path: PathBuf,
    content: Mutex<RecordFile>,
    /// The start of the write that a request is waiting for, if any.
    writing_since: Mutex<Option<Instant>>,
    connections: AtomicUsize,
    /// The start of the current period, and the number of requests about keys since then.
    key_requests: Mutex<(Instant, u32)>,
}

impl WitnessedCluster {
    /// Loads an existing record file.
    pub fn load(path: &Path) -> Result<WitnessedCluster, RecordError> {
        let mut text = String::new();
        let read = File::open(path)?
            .take(limits::MAX_RECORD_BYTES + 1)
            .read_to_string(&mut text);
        match read {
            Ok(length) if length as u64 <= limits::MAX_RECORD_BYTES => {}
            Ok(_) => return Err(RecordError::Damaged("the file is too large".into())),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                return Err(RecordError::Damaged(error.to_string()));
            }
            Err(error) => return Err(error.into()),
        }
        let content = decode_record(&text)?;
        Ok(WitnessedCluster {
            path: path.into(),
            content: Mutex::new(content),
            writing_since: Mutex::default(),
            connections: AtomicUsize::new(0),
            key_requests: Mutex::new((Instant::now(), 0)),
        })
    }

    /// Creates the record of an unknown cluster. It refuses all requests to continue without the
    /// peer until an in-sync pair registers. The record is durable when this returns.
    pub fn create_unregistered(state: &Path, ids: &[KeyId]) -> io::Result<WitnessedCluster> {
        let keys = to_uuids(ids);
        let path = state.join(format!("{}.{RECORD_EXTENSION}", keys[0].simple()));
        let content = RecordFile {
            schema: SCHEMA,
            keys,
            memory: Witness::without_records(Uuid::new_v4()),
        };
        durable::replace_file_using_spare_file(&path, encode_record(&content).as_bytes())?;
        Ok(WitnessedCluster {
            path,
            content: Mutex::new(content),
            writing_since: Mutex::default(),
            connections: AtomicUsize::new(0),
            key_requests: Mutex::new((Instant::now(), 0)),
        })
    }

    /// Returns true if the record lists one of these keys.
    pub fn has_any_key(&self, ids: &[KeyId]) -> bool {
        let content = self.content.lock();
        to_uuids(ids).iter().any(|id| content.keys.contains(id))
    }

    /// Durably updates the key IDs after a key rotation.
    pub fn update_keys(&self, ids: &[KeyId]) -> io::Result<()> {
        let mut content = self.content.lock();
        let keys = to_uuids(ids);
        if content.keys == keys {
            return Ok(());
        }
        let next = RecordFile {
            keys,
            ..content.clone()
        };
        durable::replace_file_using_spare_file(&self.path, encode_record(&next).as_bytes())?;
        *content = next;
        Ok(())
    }

    /// Handles a request. If the record changed, it is durable when this returns.
    ///
    /// # Errors
    /// The record cannot be written. Nothing was granted.
    pub fn handle_request(&self, module: Uuid, request: &WitnessRequest) -> io::Result<Reply> {
        let writing_since = *self.writing_since.lock();
        if writing_since.is_some_and(|since| since.elapsed() >= limits::WITNESS_WRITE_STALL) {
            return Err(io::Error::other("its disk does not respond"));
        }
        let mut content = self.content.lock();
        if matches!(request, WitnessRequest::Query) {
            return Ok(content.memory.handle_request(module, request).0);
        }
        let mut next = content.clone();
        let (reply, changed) = next.memory.handle_request(module, request);
        if changed {
            let text = encode_record(&next);
            *self.writing_since.lock() = Some(Instant::now());
            let result = durable::replace_file_using_spare_file(&self.path, text.as_bytes());
            *self.writing_since.lock() = None;
            result?;
            *content = next;
        }
        Ok(reply)
    }

    /// Takes one of the cluster's connection slots, or returns `None` if all are in use.
    pub fn try_acquire_connection_slot(&self) -> Option<ConnectionSlot<'_>> {
        let before = self.connections.fetch_add(1, Ordering::SeqCst);
        let slot = ConnectionSlot(self);
        (before < limits::CLUSTER_CONNECTIONS).then_some(slot)
    }

    /// Counts a request about keys. Returns false if there have been too many recently.
    fn try_count_key_request(&self) -> bool {
        let mut requests = self.key_requests.lock();
        if requests.0.elapsed() >= limits::KEY_REQUEST_WINDOW {
            *requests = (Instant::now(), 0);
        }
        requests.1 = requests.1.saturating_add(1);
        requests.1 <= limits::MAX_KEY_REQUESTS
    }

    /// Returns the path of the record file.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// A connection slot, which is released on drop.
pub struct ConnectionSlot<'a>(&'a WitnessedCluster);

impl Drop for ConnectionSlot<'_> {
    fn drop(&mut self) {
        self.0.connections.fetch_sub(1, Ordering::SeqCst);
    }
}

fn to_uuids(ids: &[KeyId]) -> Vec<Uuid> {
    ids.iter().copied().map(Uuid::from_bytes).collect()
}

fn encode_record(content: &RecordFile) -> String {
    let mut text = serde_json::to_string(content).expect("plain data should serialize to JSON");
    text.push('\n');
    let checksum = Checksum {
        blake3: blake3::hash(text.as_bytes()).to_hex().to_string(),
    };
    text.push_str(&serde_json::to_string(&checksum).expect("plain data should serialize to JSON"));
    text.push('\n');
    text
}

fn decode_record(text: &str) -> Result<RecordFile, RecordError> {
    let damaged = |reason: &str| RecordError::Damaged(reason.into());
    let at = text
        .find('\n')
        .ok_or_else(|| damaged("the checksum line is missing"))?;
    let (line, checksum) = text.split_at(at + 1);
    let checksum: Checksum =
        serde_json::from_str(checksum).map_err(|_| damaged("the checksum line is invalid"))?;
    if blake3::hash(line.as_bytes()).to_hex().as_str() != checksum.blake3 {
        return Err(damaged("the checksum does not match"));
    }
    let Version { schema } =
        serde_json::from_str(line).map_err(|err| RecordError::Damaged(err.to_string()))?;
    if schema != u64::from(SCHEMA) {
        return Err(RecordError::Newer(schema));
    }
    serde_json::from_str(line).map_err(|err| RecordError::Damaged(err.to_string()))
}
