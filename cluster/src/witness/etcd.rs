//! An etcd in the place of a witness of our own. It only stores. What a request means is decided in the node that asks, by the same
//! [`Witness`], and written by compare-and-swap.
//!
//! ```text
//! understudy/CLUSTER/memory    which memory this is, and its count
//! understudy/CLUSTER/SET       the record of a replicated set, and the memory that it belongs to
//! ```
//! An etcd that was put back from a snapshot has the ids, revisions and terms of the one it was taken from, and would grant again what it
//! has granted since. So the nodes raise the count now and then, and each notes on its own disk how far it has seen it. Whoever knows of a
//! higher count than the etcd begins a new memory there, in which nothing is granted before a pair in sync has registered.

use crate::config;
use crate::net::CallError;
use crate::quorum::witness::{Record, Reply, Witness, WitnessRequest};
use base64::prelude::{BASE64_STANDARD, Engine};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::io::{ErrorKind, Read};
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use ureq::Agent;
use ureq::tls::{Certificate, ClientCert, PemItem, PrivateKey, RootCerts, TlsConfig, parse_pem};
use uuid::Uuid;

/// Raised when what is stored would be misread by an older program.
const SCHEMA: u32 = 1;
/// The key of the [`Memory`], beside those of the sets.
const MEMORY: &str = "memory";
/// In the state directory: how far this node has seen the count.
const REMEMBERED: &str = "etcd-count";
/// Between two steps of the count. A snapshot that was taken two of them before a node was lost is known as old.
const STEP: Duration = Duration::from_secs(30);
/// One step may take so long, and the next one comes so soon when it failed.
const PATIENCE: Duration = Duration::from_secs(10);
/// Keys that are read at once; etcd takes 128.
const KEYS: usize = 100;

/// Where it is, and for whom.
#[derive(Clone, Debug)]
pub struct EtcdSettings {
    etcd: config::Etcd,
    cluster: String,
    remembered: PathBuf,
}

impl EtcdSettings {
    /// For the cluster of that name. `state`: the node's directory that survives reboots.
    pub fn new(etcd: config::Etcd, cluster: &str, state: &Path) -> EtcdSettings {
        EtcdSettings {
            etcd,
            cluster: cluster.to_owned(),
            remembered: state.join(REMEMBERED),
        }
    }
}

/// What all records belong to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Memory {
    schema: u32,
    /// The id of the etcd: what was copied into another one counts for nothing there.
    etcd: String,
    incarnation: Uuid,
    count: u64,
}

#[derive(Serialize, Deserialize)]
struct EtcdEntry {
    incarnation: Uuid,
    record: Record,
}

/// A key as it was read.
struct EtcdValue {
    key: String,
    /// `0` where there is none.
    revision: String,
    value: Option<String>,
}

impl EtcdValue {
    fn decode<T: DeserializeOwned>(&self) -> Result<Option<T>, CallError> {
        let Some(value) = &self.value else {
            return Ok(None);
        };
        let decoded = BASE64_STANDARD
            .decode(value)
            .ok()
            .and_then(|bytes| serde_json::from_slice(&bytes).ok());
        // Not written over: it may be of a later version, or not ours.
        let strange = || {
            CallError::Malformed(format!(
                "the key {} is of another version: upgrade, or remove it",
                self.key
            ))
        };
        decoded.ok_or_else(strange).map(Some)
    }
}

/// The store. Many threads may share it.
pub struct EtcdStore {
    gateway: Gateway,
    cluster: String,
    remembered: PathBuf,
}

impl EtcdStore {
    /// Nothing is read or connected before the first question.
    pub fn new(settings: EtcdSettings) -> EtcdStore {
        let EtcdSettings {
            etcd,
            cluster,
            remembered,
        } = settings;
        EtcdStore {
            gateway: Gateway::new(etcd),
            cluster,
            remembered,
        }
    }

    /// Decides on what is stored, and answers when that is. The same request may come twice.
    pub fn ask(
        &self,
        module: Uuid,
        request: &WitnessRequest,
        timeout: Duration,
    ) -> Result<Reply, CallError> {
        let until = Instant::now() + timeout;
        let sets = if let WitnessRequest::QueryMany { sets } = request {
            sets.as_slice()
        } else {
            std::slice::from_ref(&module)
        };
        loop {
            let (memory, stored) = self.look(sets, until)?;
            let mut known = BTreeMap::new();
            for (set, stored) in sets.iter().zip(&stored[1..]) {
                let entry: Option<EtcdEntry> = stored.decode()?;
                known.extend(
                    entry
                        .filter(|entry| entry.incarnation == memory.incarnation)
                        .map(|entry| (*set, entry.record)),
                );
            }
            let mut witness = Witness::stored(memory.incarnation, known);
            let (reply, changed) = witness.handle(module, request);
            let record = witness.record(module).filter(|_| changed);
            let Some(record) = record else {
                return Ok(reply);
            };
            let entry = EtcdEntry {
                incarnation: memory.incarnation,
                record: record.clone(),
            };
            if self.swap(&stored, &stored[1], &entry, until)? {
                return Ok(reply);
            }
            // Somebody was faster, or our own question arrived although its answer did not.
        }
    }

    /// Raises the count every now and then and notes it, for as long as this is in use.
    pub fn remember(self: &Arc<EtcdStore>) -> io::Result<()> {
        let etcd = Arc::downgrade(self);
        let run = move || {
            let (mut count, mut told) = (None, None);
            while let Some(etcd) = etcd.upgrade() {
                let step = etcd.step(count);
                let pause = if step.is_ok() { STEP } else { PATIENCE };
                match step {
                    Ok(now) => (count, told) = (Some(now), None),
                    Err(why) if told.as_ref() == Some(&why) => {}
                    Err(why) => {
                        tracing::warn!(%why, "etcd cannot be used as the quorum for now");
                        told = Some(why);
                    }
                }
                drop(etcd);
                std::thread::sleep(pause);
            }
        };
        std::thread::Builder::new()
            .name("etcd".into())
            .spawn(run)
            .map(drop)
    }

    /// Raises the count, unless somebody has since it was `before`; what it is now, which this node's disk knows.
    fn step(&self, before: Option<u64>) -> Result<u64, CallError> {
        let until = Instant::now() + PATIENCE;
        let (mut memory, stored) = self.look(&[], until)?;
        if before.is_none_or(|before| before == memory.count) {
            let next = Memory {
                count: memory.count.saturating_add(1),
                ..memory.clone()
            };
            if self.swap(&stored, &stored[0], &next, until)? {
                memory = next;
            }
        }
        let path = &self.remembered;
        crate::durable::replace(path, format!("{}\n", memory.count).as_bytes()).map_err(|why| {
            CallError::Unreachable(format!("{} cannot be written: {why}", path.display()))
        })?;
        Ok(memory.count)
    }

    fn remembered(&self) -> u64 {
        fs::read_to_string(&self.remembered)
            .ok()
            .and_then(|text| text.trim().parse().ok())
            .unwrap_or(0)
    }

    /// The memory, which is one that counts, and what is stored: it, then the sets.
    fn look(&self, sets: &[Uuid], until: Instant) -> Result<(Memory, Vec<EtcdValue>), CallError> {
        loop {
            // Before the question: what is noted meanwhile may be later than the answer.
            let remembered = self.remembered();
            let (etcd, stored) = self.read(sets, until)?;
            let found: Option<Memory> = stored[0].decode()?;
            let count = found.as_ref().map_or(0, |memory| memory.count);
            match found {
                Some(memory) if memory.schema != SCHEMA => {
                    return Err(CallError::Malformed(format!(
                        "{} has schema {}: upgrade",
                        stored[0].key, memory.schema
                    )));
                }
                Some(memory) if memory.etcd == etcd && count >= remembered => {
                    return Ok((memory, stored));
                }
                found => {
                    let count = count.max(remembered).saturating_add(1);
                    let fresh = Memory {
                        schema: SCHEMA,
                        etcd,
                        incarnation: Uuid::new_v4(),
                        count,
                    };
                    if self.swap(&stored[..1], &stored[0], &fresh, until)? && found.is_some() {
                        tracing::warn!(
                            "etcd was put back to an older state: what it holds counts no more, and pairs in sync register anew"
                        );
                    }
                }
            }
        }
    }

    /// The id of the etcd, and what it holds now: a majority has confirmed that.
    fn read(&self, sets: &[Uuid], until: Instant) -> Result<(String, Vec<EtcdValue>), CallError> {
        let key = |name: &str| format!("understudy/{}/{name}", self.cluster);
        let keys: Vec<String> = std::iter::once(key(MEMORY))
            .chain(sets.iter().map(|set| key(&set.to_string())))
            .collect();
        let (mut etcd, mut stored) = (String::new(), Vec::new());
        for keys in keys.chunks(KEYS) {
            let ranges = keys
                .iter()
                .map(|key| json!({ "request_range": { "key": BASE64_STANDARD.encode(key) } }));
            let answer = self
                .gateway
                .transact(&json!({ "success": ranges.collect::<Vec<_>>() }), until)?;
            if answer.responses.len() != keys.len() {
                return Err(CallError::Malformed("etcd left keys out".into()));
            }
            etcd = answer.header.cluster_id;
            stored.extend(keys.iter().zip(answer.responses).map(|(key, found)| {
                match found.response_range.kvs.into_iter().next() {
                    Some(pair) => EtcdValue {
                        key: key.clone(),
                        revision: pair.mod_revision,
                        value: Some(pair.value),
                    },
                    None => EtcdValue {
                        key: key.clone(),
                        revision: "0".into(),
                        value: None,
                    },
                }
            }));
        }
        Ok((etcd, stored))
    }

    /// Writes one key if all are as they were read. False: they are not.
    fn swap(
        &self,
        read: &[EtcdValue],
        place: &EtcdValue,
        value: &impl Serialize,
        until: Instant,
    ) -> Result<bool, CallError> {
        let same = |stored: &EtcdValue| json!({ "key": BASE64_STANDARD.encode(&stored.key), "target": "MOD", "mod_revision": stored.revision });
        let value = serde_json::to_vec(value).expect("plain data becomes JSON");
        let put = json!({ "request_put": { "key": BASE64_STANDARD.encode(&place.key), "value": BASE64_STANDARD.encode(value) } });
        let answer = self.gateway.transact(
            &json!({ "compare": read.iter().map(same).collect::<Vec<_>>(), "success": [put] }),
            until,
        )?;
        Ok(answer.succeeded)
    }
}

// The way to etcd: its gateway for JSON, so that no other protocol is needed. Several members, TLS, and a user where there is one.

/// Most bytes of an answer, and of a file with certificates.
const BYTES: u64 = 1 << 20;
/// Most characters that are shown of what etcd says.
const SHOWN: usize = 200;

/// Many threads may share it.
pub struct Gateway {
    config: config::Etcd,
    /// Made anew when it was refused, so that renewed files count.
    session: Mutex<Option<Arc<EtcdSession>>>,
    /// The member that is asked first: one that has answered.
    member: AtomicUsize,
}

/// Connections, and the token of who has logged in.
struct EtcdSession {
    agent: Agent,
    token: Option<String>,
}

impl Gateway {
    /// Nothing is read or connected before the first question.
    pub fn new(config: config::Etcd) -> Gateway {
        Gateway {
            config,
            session: Mutex::default(),
            member: AtomicUsize::new(0),
        }
    }

    /// A transaction, by the first member that answers. Each gets its share of the time that is left.
    pub fn transact(&self, transaction: &Value, until: Instant) -> Result<TxnResponse, CallError> {
        let members = &self.config.endpoints;
        let mut failed = CallError::Timeout;
        // A single one is asked twice: the token may have been too old.
        for tries in (1..=members.len().max(2) as u32).rev() {
            let share = until.saturating_duration_since(Instant::now()) / tries;
            if share.is_zero() {
                break;
            }
            let at = self.member.load(Ordering::Relaxed);
            match self.call_one(
                members[at % members.len()],
                transaction,
                Instant::now() + share,
            ) {
                Ok(answer) => return Ok(answer),
                Err(why) => failed = why,
            }
            if !matches!(failed, CallError::Timeout | CallError::Unreachable(_)) {
                *self.session.lock() = None;
            }
            // Unless another thread has gone on already.
            let _ = self.member.compare_exchange(
                at,
                (at + 1) % members.len(),
                Ordering::Relaxed,
                Ordering::Relaxed,
            );
        }
        Err(failed)
    }

    fn call_one(
        &self,
        member: SocketAddr,
        transaction: &Value,
        until: Instant,
    ) -> Result<TxnResponse, CallError> {
        let known = self.session.lock().clone();
        let session = match known {
            Some(session) => session,
            None => {
                let session = Arc::new(self.log_in(member, until)?);
                *self.session.lock() = Some(session.clone());
                session
            }
        };
        self.post(&session, member, "kv/txn", transaction, until)
    }

    /// Reads the files, and logs in where there is a user.
    fn log_in(&self, member: SocketAddr, until: Instant) -> Result<EtcdSession, CallError> {
        let mut session = EtcdSession {
            agent: self.agent().map_err(CallError::Unreachable)?,
            token: None,
        };
        if let Some((user, file)) = &self.config.login {
            let password = secret(file).and_then(|bytes| {
                String::from_utf8(bytes).map_err(|why| format!("{}: {why}", file.display()))
            });
            let password = password.map_err(CallError::Unreachable)?;
            let words =
                json!({ "name": user, "password": password.trim_end_matches(['\r', '\n']) });
            let login: AuthResponse =
                self.post(&session, member, "auth/authenticate", &words, until)?;
            session.token = Some(login.token);
        }
        Ok(session)
    }

    fn agent(&self) -> Result<Agent, String> {
        // Whatever the environment says of proxies: none may stand between a node and its quorum.
        let agent = Agent::config_builder()
            .proxy(None)
            .max_redirects(0)
            .http_status_as_error(false)
            .user_agent("understudy");
        let Some(ca) = &self.config.ca else {
            return Ok(agent.build().into());
        };
        let client =
            self.config
                .identity
                .as_ref()
                .map(|(certificate, key)| -> Result<ClientCert, String> {
                    let private = PrivateKey::from_pem(&secret(key)?)
                        .map_err(|why| format!("{}: {why}", key.display()))?;
                    Ok(ClientCert::new_with_certs(
                        &certificates(certificate)?,
                        private,
                    ))
                });
        let tls = TlsConfig::builder()
            .root_certs(RootCerts::new_with_certs(&certificates(ca)?))
            .client_cert(client.transpose()?)
            .unversioned_rustls_crypto_provider(Arc::new(
                rustls::crypto::aws_lc_rs::default_provider(),
            ));
        Ok(agent.tls_config(tls.build()).build().into())
    }

    /// Asks etcd's gateway for JSON.
    fn post<T: DeserializeOwned>(
        &self,
        session: &EtcdSession,
        member: SocketAddr,
        what: &str,
        body: &Value,
        until: Instant,
    ) -> Result<T, CallError> {
        let failed = |why: ureq::Error| match why {
            ureq::Error::Timeout(_) => CallError::Timeout,
            ureq::Error::Io(why) if why.kind() == ErrorKind::ConnectionRefused => {
                CallError::Unreachable(format!("{member}: {why}"))
            }
            why => CallError::Interrupted(format!("{member}: {why}")),
        };
        let scheme = if self.config.ca.is_some() {
            "https"
        } else {
            "http"
        };
        let mut request = session
            .agent
            .post(format!("{scheme}://{member}/v3/{what}"))
            .header("Content-Type", "application/json");
        if let Some(token) = &session.token {
            request = request.header("Authorization", token);
        }
        let left = until
            .saturating_duration_since(Instant::now())
            .max(Duration::from_millis(1));
        let sent = request
            .config()
            .timeout_global(Some(left))
            .build()
            .send(body.to_string().as_bytes());
        let mut answer = sent.map_err(failed)?;
        let bytes = answer
            .body_mut()
            .with_config()
            .limit(BYTES)
            .read_to_vec()
            .map_err(failed)?;
        if !answer.status().is_success() {
            // JSON, or a line of plain text.
            let told = serde_json::from_slice::<Value>(&bytes)
                .ok()
                .and_then(|told| told["error"].as_str().map(str::to_owned));
            let told = told.unwrap_or_else(|| String::from_utf8_lossy(&bytes).into_owned());
            let shown: String = told.trim().chars().take(SHOWN).collect();
            return Err(CallError::Refused(format!(
                "{member}: {}: {shown}",
                answer.status()
            )));
        }
        serde_json::from_slice(&bytes).map_err(|why| {
            CallError::Malformed(format!(
                "{member} is no etcd of version 3.4 or later ({why})"
            ))
        })
    }
}

/// What a transaction came to, in etcd's words.
#[derive(Deserialize)]
pub struct TxnResponse {
    pub header: Header,
    #[serde(default)]
    pub succeeded: bool,
    #[serde(default)]
    pub responses: Vec<ResponseOp>,
}

#[derive(Deserialize)]
pub struct Header {
    pub cluster_id: String,
}

#[derive(Deserialize)]
pub struct ResponseOp {
    #[serde(default)]
    pub response_range: Range,
}

#[derive(Default, Deserialize)]
pub struct Range {
    #[serde(default)]
    pub kvs: Vec<Pair>,
}

#[derive(Deserialize)]
pub struct Pair {
    pub mod_revision: String,
    pub value: String,
}

#[derive(Deserialize)]
struct AuthResponse {
    token: String,
}

fn read(file: &Path) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    let read = File::open(file).and_then(|file| file.take(BYTES).read_to_end(&mut bytes));
    read.map(|_| bytes)
        .map_err(|why| format!("{}: {why}", file.display()))
}

fn secret(file: &Path) -> Result<Vec<u8>, String> {
    let mode = fs::metadata(file)
        .map_err(|why| format!("{}: {why}", file.display()))?
        .mode();
    let shown = file.display();
    if mode & 0o077 == 0 {
        read(file)
    } else {
        Err(format!("{shown}: others may read it (chmod 600 {shown})"))
    }
}

fn certificates(file: &Path) -> Result<Vec<Certificate<'static>>, String> {
    let bytes = read(file)?;
    let found = parse_pem(&bytes).filter_map(|item| match item {
        Ok(PemItem::Certificate(certificate)) => Some(Ok(certificate)),
        Ok(_) => None,
        Err(why) => Some(Err(format!("{}: {why}", file.display()))),
    });
    let found: Vec<_> = found.collect::<Result<_, _>>()?;
    if found.is_empty() {
        Err(format!("{}: there is no certificate in it", file.display()))
    } else {
        Ok(found)
    }
}
