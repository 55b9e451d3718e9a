//! The process and its records: one port, a thread for each connection, and one that looks for keys.

use super::Question;
use crate::net::secure::{MessageKind, Secure, SecureError};
use crate::net::{Acceptor, Arrival, limits};
use crate::quorum::witness::{Reply, Witness, WitnessRequest};
use crate::{durable, witness};
use crossbeam::channel::{RecvTimeoutError, Sender, bounded};
use fsrepl::places::Quiet;
use fsrepl::report::{Failure, FailureKind};
use fsrepl::wire::{Auth, Channel, KeyRing};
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

/// Held while a witness uses the state directory.
const LOCK: &str = "lock";

/// Votes until it is dropped.
pub struct WitnessServer {
    acceptor: Option<Acceptor>,
    stop: Option<Sender<()>>,
    looking: Option<JoinHandle<()>>,
    _lock: File,
}

struct VoteHandler {
    directory: RwLock<ClusterStore>,
    refused: Quiet,
    failed: Quiet,
}

fn failure(kind: FailureKind, why: impl std::fmt::Display, cure: &str) -> Failure {
    Failure::new(kind, "cannot run the witness", why.to_string(), cure)
}

impl WitnessServer {
    /// `keys`: a directory with one key file for each cluster; `state`: a directory for the records, made if it is missing.
    ///
    /// # Errors
    /// Another witness has `state`, a record is of a newer version, a directory cannot be read, or the port is taken.
    pub fn start(listen: SocketAddr, keys: &Path, state: &Path) -> Result<WitnessServer, Failure> {
        let lock = lock(state)?;
        let mut directory = ClusterStore::open(keys, state).map_err(|why| match why {
            RecordError::Newer(_) => failure(
                FailureKind::Refused,
                format!("{}: a record: {why}", state.display()),
                "start the newer one",
            ),
            why => failure(
                FailureKind::Failed,
                format!("{}: {why}", state.display()),
                "make the state directory readable",
            ),
        })?;
        directory.look().map_err(|why| {
            let cure = "name a directory with --keys, and put each cluster's witness key into a file there";
            failure(FailureKind::Usage, format!("{}: {why}", keys.display()), cure)
        })?;
        if directory.auth().is_none() {
            tracing::warn!(
                "{} holds no keys: nobody gets votes before it does",
                keys.display()
            );
        }
        let desk = Arc::new(VoteHandler {
            directory: RwLock::new(directory),
            refused: Quiet::default(),
            failed: Quiet::default(),
        });
        let taking = desk.clone();
        let acceptor = Acceptor::start(
            "witness",
            &[listen],
            limits::WITNESS_CONNECTIONS,
            &[],
            Arc::new(move |arrival| taking.take(arrival)),
        )
        .map_err(|why| {
            failure(
                FailureKind::Failed,
                why,
                "name an address of this host and a free port with --listen",
            )
        })?;
        let (stop, stopped) = bounded::<()>(0);
        let looking = std::thread::Builder::new()
            .name("keys".into())
            .spawn(move || {
                while stopped.recv_timeout(limits::KEYS_LOOK) == Err(RecvTimeoutError::Timeout) {
                    desk.look();
                }
            })
            .map_err(|why| failure(FailureKind::Failed, why, "free memory and threads"))?;
        Ok(WitnessServer {
            acceptor: Some(acceptor),
            stop: Some(stop),
            looking: Some(looking),
            _lock: lock,
        })
    }

    /// Where it listens.
    pub fn address(&self) -> Option<SocketAddr> {
        self.acceptor.as_ref()?.addresses().first().copied()
    }
}

impl Drop for WitnessServer {
    fn drop(&mut self) {
        self.stop = None;
        self.acceptor = None;
        if let Some(looking) = self.looking.take() {
            let _ = looking.join();
        }
    }
}

/// One witness for one memory: two would grant twice.
fn lock(state: &Path) -> Result<File, Failure> {
    let told = |why: io::Error| {
        failure(
            FailureKind::Failed,
            format!("{}: {why}", state.display()),
            "name a directory that this user can write with --state",
        )
    };
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(state)
        .map_err(told)?;
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .mode(0o600)
        .open(state.join(LOCK))
        .map_err(told)?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(rustix::io::Errno::WOULDBLOCK) => {
            let why = format!("another witness uses {}", state.display());
            Err(failure(
                FailureKind::Refused,
                why,
                "stop it, or name another directory with --state",
            ))
        }
        Err(why) => Err(told(why.into())),
    }
}

impl VoteHandler {
    fn look(&self) {
        if let Err(error) = self.directory.write().look()
            && let Some(unsaid) = self.failed.say()
        {
            tracing::error!(%error, unsaid, "the directory of keys cannot be read: the keys of before are used");
        }
    }

    fn take(&self, arrival: Arrival) {
        let (stream, from, mut place) = arrival.split();
        let refuse = |why: &dyn std::fmt::Display| {
            if let Some(unsaid) = self.refused.say() {
                tracing::warn!(%from, unsaid, "a connection was refused: {why}");
            }
        };
        let Some(auth) = self.directory.read().auth() else {
            return refuse(&"there are no keys");
        };
        // A check of the port, or who raced and won elsewhere, says nothing.
        if stream
            .set_read_timeout(Some(limits::PREFACE_TIMEOUT))
            .is_err()
            || !matches!(stream.peek(&mut [0]), Ok(1))
        {
            return;
        }
        let deadline = Instant::now() + limits::HANDSHAKE_TIMEOUT;
        let mut secure =
            match Secure::accept(
                stream,
                &auth,
                Channel::Witness,
                deadline,
                |_| Ok(Vec::new()),
            ) {
                Ok((secure, _)) => secure,
                Err(why) => return refuse(&why),
            };
        let key = secure.key_id();
        let Some(cluster) = self.directory.read().cluster(&key) else {
            return refuse(&"its key was removed");
        };
        let Some(_entered) = cluster.enter() else {
            return refuse(&"its cluster has too many connections");
        };
        if !place.promote(secure.stream()) {
            return refuse(&"too many connections at once");
        }
        let ended = loop {
            if let Err(why) = self.answer(&mut secure, &key, &cluster) {
                break why;
            }
        };
        tracing::debug!(%from, %ended, "a connection has ended");
    }

    fn answer(
        &self,
        secure: &mut Secure,
        key: &[u8; 16],
        cluster: &Arc<WitnessedCluster>,
    ) -> Result<(), SecureError> {
        secure.wait(Instant::now() + limits::SERVER_IDLE)?;
        let message = secure.recv(Instant::now() + limits::REQUEST_TIMEOUT)?;
        let still = self
            .directory
            .read()
            .cluster(key)
            .is_some_and(|now| Arc::ptr_eq(&now, cluster));
        if !still {
            return Err(SecureError::Malformed("its key was removed"));
        }
        let (kind, answer) = match message.kind {
            MessageKind::Ping => (MessageKind::Pong, Vec::new()),
            MessageKind::Request => (
                MessageKind::Answer,
                witness::encode_reply(&self.vote(cluster, &message.bytes)?),
            ),
            MessageKind::Answer | MessageKind::Pong => {
                return Err(SecureError::Malformed("an answer to nothing"));
            }
        };
        secure.send(
            kind,
            message.number,
            &answer,
            Instant::now() + limits::ANSWER_TIMEOUT,
        )
    }

    fn vote(&self, cluster: &WitnessedCluster, bytes: &[u8]) -> Result<Reply, SecureError> {
        let Some(Question { module, request }) = Question::decode(bytes) else {
            return Ok(Reply::Malformed);
        };
        cluster.handle(module, &request).map_err(|error| {
            if let Some(unsaid) = self.failed.say() {
                tracing::error!(%error, unsaid, "{} cannot be written: nothing is granted", cluster.path().display());
            }
            SecureError::from(error)
        })
    }
}

// Which clusters a witness votes for: a file of keys each, in one directory that is looked at again and again, so that a cluster is added,
// rotated or removed without a restart.
//
// One cluster's record on disk. It is there, whole and flushed, before an answer that depends on it leaves.

/// What tells that a file has changed.
type Print = (u64, u64, i64, i64, i64, i64, u32);

/// Clusters, found by their keys.
pub struct ClusterStore {
    folder: PathBuf,
    state: PathBuf,
    /// Everything that has a record, with a key or without: a cluster has one record in memory, ever.
    clusters: Vec<Arc<WitnessedCluster>>,
    by_key: HashMap<KeyId, Arc<WitnessedCluster>>,
    ring: Option<KeyRing>,
    prints: Option<BTreeMap<OsString, Print>>,
}

impl ClusterStore {
    /// With all records of before. A damaged one is put aside: its cluster begins with an empty memory, which refuses.
    pub fn open(folder: &Path, state: &Path) -> Result<ClusterStore, RecordError> {
        let mut clusters = Vec::new();
        for entry in std::fs::read_dir(state)? {
            let path = entry?.path();
            if path.extension().is_none_or(|end| end != SUFFIX) {
                continue;
            }
            match WitnessedCluster::load(&path) {
                Ok(cluster) => clusters.push(Arc::new(cluster)),
                Err(RecordError::Damaged(why)) => put_aside(&path, &why)?,
                Err(RecordError::Newer(schema)) => return Err(RecordError::Newer(schema)),
                Err(RecordError::Io(why)) => {
                    return Err(
                        io::Error::new(why.kind(), format!("{}: {why}", path.display())).into(),
                    );
                }
            }
        }
        let by_key = HashMap::new();
        Ok(ClusterStore {
            folder: folder.into(),
            state: state.into(),
            clusters,
            by_key,
            ring: None,
            prints: None,
        })
    }

    /// The cluster that has this key now.
    pub fn cluster(&self, key: &KeyId) -> Option<Arc<WitnessedCluster>> {
        self.by_key.get(key).cloned()
    }

    /// All keys, for a handshake; none without any.
    pub fn auth(&self) -> Option<Auth> {
        self.ring.clone().map(Auth::Keys)
    }

    /// Reads the keys again if a file has changed. What is wrong with one file concerns its cluster only.
    pub fn look(&mut self) -> io::Result<()> {
        let prints = fingerprints(&self.folder)?;
        if self.prints.as_ref() == Some(&prints) {
            return Ok(());
        }
        let (mut by_key, mut rings, mut complete) = (HashMap::new(), Vec::new(), true);
        for name in prints.keys().take(limits::CLUSTERS) {
            match self.read(&self.folder.join(name), &by_key) {
                Ok((ring, cluster)) => {
                    by_key.extend(ring.iter().map(|key| (key.id, cluster.clone())));
                    if !self
                        .clusters
                        .iter()
                        .any(|known| Arc::ptr_eq(known, &cluster))
                    {
                        self.clusters.push(cluster);
                    }
                    rings.push(ring);
                }
                Err(Unusable::Now(why)) => {
                    complete = false;
                    tracing::error!("{}: this cluster gets no votes: {why}", name.display());
                }
                Err(Unusable::File(why)) => {
                    tracing::error!("{}: this cluster gets no votes: {why}", name.display())
                }
            }
        }
        if prints.len() > limits::CLUSTERS {
            tracing::error!(
                "{}: more than {} files: the others are not used",
                self.folder.display(),
                limits::CLUSTERS
            );
        }
        tracing::info!(
            clusters = rings.len(),
            "votes for the keys in {}",
            self.folder.display()
        );
        self.ring = KeyRing::union(&rings);
        self.by_key = by_key;
        // What failed for the disk's sake is tried again at the next look.
        self.prints = complete.then_some(prints);
        Ok(())
    }

    fn read(
        &self,
        path: &Path,
        taken: &HashMap<KeyId, Arc<WitnessedCluster>>,
    ) -> Result<(KeyRing, Arc<WitnessedCluster>), Unusable> {
        let ring = KeyRing::load(path).map_err(|why| Unusable::File(why.to_string()))?;
        if ring.iter().any(|key| taken.contains_key(&key.id)) {
            return Err(Unusable::File(
                "another file in this directory has one of its keys".into(),
            ));
        }
        let mut known = self
            .clusters
            .iter()
            .filter(|cluster| cluster.has_any(&ring));
        let now = |why: io::Error| Unusable::Now(format!("its record cannot be written: {why}"));
        match (known.next(), known.next()) {
            (Some(cluster), None) => {
                cluster.note_keys(&ring).map_err(now)?;
                Ok((ring, cluster.clone()))
            }
            (None, _) => Ok((
                ring.clone(),
                Arc::new(WitnessedCluster::blank(&self.state, &ring).map_err(now)?),
            )),
            (Some(one), Some(other)) => Err(Unusable::File(format!(
                "its keys belonged to two clusters ({} and {}): give each cluster a file of its own",
                one.path().display(),
                other.path().display()
            ))),
        }
    }
}

enum Unusable {
    /// Until the file is changed.
    File(String),
    /// Perhaps not at the next look.
    Now(String),
}

fn put_aside(path: &Path, why: &str) -> io::Result<()> {
    let mut aside = path.as_os_str().to_owned();
    aside.push(".damaged");
    tracing::error!(
        "{}: {why}: put aside; its cluster has to register anew",
        path.display()
    );
    std::fs::rename(path, aside)
}

fn fingerprints(folder: &Path) -> io::Result<BTreeMap<OsString, Print>> {
    let mut prints = BTreeMap::new();
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        let name = entry.file_name();
        // Editors and copies in progress.
        if name.as_encoded_bytes().starts_with(b".") || name.as_encoded_bytes().ends_with(b"~") {
            continue;
        }
        // A file that has gone meanwhile is seen at the next look.
        let Ok(found) = std::fs::metadata(entry.path()) else {
            continue;
        };
        if found.is_file() {
            prints.insert(
                name,
                (
                    found.ino(),
                    found.size(),
                    found.mtime(),
                    found.mtime_nsec(),
                    found.ctime(),
                    found.ctime_nsec(),
                    found.mode(),
                ),
            );
        }
    }
    Ok(prints)
}

/// Version of the file.
const SCHEMA: u32 = 1;
/// End of a file's name.
pub const SUFFIX: &str = "json";

pub type KeyId = [u8; 16];

/// The first line of the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Content {
    schema: u32,
    /// Ids of all keys that the cluster's file held, as UUIDs: after a rotation the record is still found.
    keys: Vec<Uuid>,
    memory: Witness,
}

/// The second line.
#[derive(Serialize, Deserialize)]
struct Seal {
    blake3: String,
}

/// Why a record cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    /// Not what was written.
    #[error("it is damaged: {0}")]
    Damaged(String),
    /// Of a later program.
    #[error("its schema is {0} and this program knows {SCHEMA}: upgrade this program")]
    Newer(u32),
    /// Of the disk.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// A cluster and what is remembered of it.
pub struct WitnessedCluster {
    path: PathBuf,
    content: Mutex<Content>,
    connections: AtomicUsize,
}

impl WitnessedCluster {
    /// Of a file of before.
    pub fn load(path: &Path) -> Result<WitnessedCluster, RecordError> {
        let mut text = String::new();
        let read = File::open(path)?
            .take(limits::RECORD_FILE + 1)
            .read_to_string(&mut text);
        match read {
            Ok(length) if length as u64 <= limits::RECORD_FILE => {}
            Ok(_) => return Err(RecordError::Damaged("it is too long".into())),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                return Err(RecordError::Damaged(error.to_string()));
            }
            Err(error) => return Err(error.into()),
        }
        let content = decode(&text)?;
        Ok(WitnessedCluster {
            path: path.into(),
            content: Mutex::new(content),
            connections: AtomicUsize::new(0),
        })
    }

    /// Of a cluster that is not known here: a memory that refuses until a pair in sync registers. On disk when this returns.
    pub fn blank(state: &Path, ring: &KeyRing) -> io::Result<WitnessedCluster> {
        let keys = ids(ring);
        let path = state.join(format!("{}.{SUFFIX}", keys[0].simple()));
        let content = Content {
            schema: SCHEMA,
            keys,
            memory: Witness::blank(Uuid::new_v4()),
        };
        durable::renew(&path, encode(&content).as_bytes())?;
        Ok(WitnessedCluster {
            path,
            content: Mutex::new(content),
            connections: AtomicUsize::new(0),
        })
    }

    /// Whether this cluster has or had one of these keys.
    pub fn has_any(&self, ring: &KeyRing) -> bool {
        let content = self.content.lock();
        ring.iter()
            .any(|key| content.keys.contains(&Uuid::from_bytes(key.id)))
    }

    /// Notes keys that came in a rotation, on disk.
    pub fn note_keys(&self, ring: &KeyRing) -> io::Result<()> {
        let mut content = self.content.lock();
        let keys = ids(ring);
        if content.keys == keys {
            return Ok(());
        }
        let next = Content {
            keys,
            ..content.clone()
        };
        durable::renew(&self.path, encode(&next).as_bytes())?;
        *content = next;
        Ok(())
    }

    /// Answers, with the record on disk if it changed.
    ///
    /// # Errors
    /// The record cannot be written: nothing was granted, and nothing may be answered.
    pub fn handle(&self, module: Uuid, request: &WitnessRequest) -> io::Result<Reply> {
        let mut content = self.content.lock();
        if matches!(request, WitnessRequest::Query) {
            return Ok(content.memory.handle(module, request).0);
        }
        let mut next = content.clone();
        let (reply, changed) = next.memory.handle(module, request);
        if changed {
            durable::renew(&self.path, encode(&next).as_bytes())?;
            *content = next;
        }
        Ok(reply)
    }

    /// Counts a connection; none when there are too many.
    pub fn enter(&self) -> Option<Entered<'_>> {
        let before = self.connections.fetch_add(1, Ordering::SeqCst);
        let entered = Entered(self);
        (before < limits::CLUSTER_CONNECTIONS).then_some(entered)
    }

    /// Where it is kept.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// A connection that is counted.
pub struct Entered<'a>(&'a WitnessedCluster);

impl Drop for Entered<'_> {
    fn drop(&mut self) {
        self.0.connections.fetch_sub(1, Ordering::SeqCst);
    }
}

fn ids(ring: &KeyRing) -> Vec<Uuid> {
    ring.iter().map(|key| Uuid::from_bytes(key.id)).collect()
}

fn encode(content: &Content) -> String {
    let mut text = serde_json::to_string(content).expect("plain data becomes JSON");
    text.push('\n');
    let seal = Seal {
        blake3: blake3::hash(text.as_bytes()).to_hex().to_string(),
    };
    text.push_str(&serde_json::to_string(&seal).expect("plain data becomes JSON"));
    text.push('\n');
    text
}

fn decode(text: &str) -> Result<Content, RecordError> {
    let damaged = |what: &str| RecordError::Damaged(what.into());
    let at = text
        .find('\n')
        .ok_or_else(|| damaged("it has no second line"))?;
    let (line, seal) = text.split_at(at + 1);
    let seal: Seal =
        serde_json::from_str(seal).map_err(|_| damaged("its second line holds no digest"))?;
    if blake3::hash(line.as_bytes()).to_hex().as_str() != seal.blake3 {
        return Err(damaged("its digest does not match"));
    }
    #[derive(Deserialize)]
    struct Schema {
        schema: u32,
    }
    let schema: Schema =
        serde_json::from_str(line).map_err(|why| RecordError::Damaged(why.to_string()))?;
    if schema.schema != SCHEMA {
        return Err(RecordError::Newer(schema.schema));
    }
    serde_json::from_str(line).map_err(|why| RecordError::Damaged(why.to_string()))
}
