//! What is known of every module here and on the other nodes: for `status`, for the health answer, for the peers.

use super::mailbox::{Shown, Snapshot, rfc3339};
use crate::NodeId;
use crate::api::status::Service;
use crate::config::Module;
use crate::durable;
use crate::failover::{Command, Facts};
use crate::module::events::{EventLog, Kind, LogEvent};
use crate::module::output::{OutputLine, OutputSource};
use fsrepl::node::options::Ack;
use parking_lot::{Condvar, Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

/// Of the files of wishes.
const SCHEMA: u64 = 1;
/// A module's log is put aside at this size.
const LOG_BYTES: u64 = 4 << 20;
/// Logs that are kept beside the current one.
const LOGS: u32 = 4;

/// What an operator wants of a module on this node; survives reboots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredState {
    /// Form of the file.
    pub schema: u64,
    pub started: bool,
    /// Automatic failover.
    pub failover: bool,
    /// An operator has switched it on: it is so also where the secondary may lack something.
    #[serde(default)]
    pub failover_asked: bool,
    /// Checks run.
    pub checks: bool,
    /// A farm's server is drained.
    #[serde(default)]
    pub drained: bool,
    /// A directory that nothing runs on is covered.
    #[serde(default = "yes")]
    pub guard: bool,
}

fn yes() -> bool {
    true
}

impl Default for DesiredState {
    fn default() -> DesiredState {
        DesiredState {
            schema: SCHEMA,
            started: false,
            failover: true,
            failover_asked: false,
            checks: true,
            drained: false,
            guard: true,
        }
    }
}

impl DesiredState {
    /// Whether `module` moves by itself.
    pub fn fails_over(&self, module: &Module) -> bool {
        self.failover && (self.failover_asked || module.ack != Ack::Async)
    }
}

struct ModuleEntry {
    shown: Shown,
    desired: DesiredState,
    log: Option<Arc<EventLog>>,
    /// Of the application, since the daemon runs.
    restarts: u64,
    /// When somebody, here or elsewhere, was last known to serve and then did not.
    served_until: Option<SystemTime>,
    /// What the application said last, and its last line about something that went wrong.
    said: [Option<String>; 2],
}

/// What another node says.
#[derive(Clone, Debug)]
pub struct RemoteStatus {
    /// When it said so.
    pub at: Instant,
    /// Its program's version.
    pub version: String,
    /// Digest of its `cluster.toml`.
    pub config_digest: String,
    pub modules: BTreeMap<String, Shown>,
    /// Digests of its modules' folders.
    pub digests: BTreeMap<String, String>,
}

#[derive(Default)]
struct Inner {
    own: BTreeMap<String, ModuleEntry>,
    others: BTreeMap<NodeId, Arc<RemoteStatus>>,
    /// Nodes that were heard and are not any more, since when.
    silent: BTreeMap<NodeId, SystemTime>,
    version: u64,
    /// Changes of what is shown that `version` does not count, since no other node is told of them.
    untold: u64,
}

impl ModuleEntry {
    /// The module serves here from now on. `lost`: since when a node that served it is silent.
    fn begins(&self, whole: Option<bool>, lost: Option<SystemTime>) -> Service {
        let now = SystemTime::now();
        let until = self.served_until.max(lost);
        // It served before this daemon did anything: nobody knows since when.
        let since = whole.map_or_else(String::new, |_| rfc3339(now));
        let until = until.filter(|_| whole.is_some());
        let away = until
            .and_then(|until| now.duration_since(until).ok())
            .map(|away| away.as_secs_f64());
        Service {
            since,
            away_seconds: away,
            whole,
        }
    }

    /// It does not serve any more.
    fn ended(&mut self, now: &Snapshot) {
        // Who was withdrawn has ended already.
        if self.shown.snapshot.serves
            && self.shown.snapshot.service.is_some()
            && now.service.is_none()
        {
            self.served_until = Some(SystemTime::now());
        }
    }
}

/// For people only: the line that tells most is seldom the last one.
fn sounds_wrong(line: &str) -> bool {
    let line = line.to_ascii_lowercase();
    [
        "fatal",
        "panic",
        "error",
        "cannot",
        "could not",
        "can't",
        "denied",
        "no such",
    ]
    .iter()
    .any(|word| line.contains(word))
}

pub struct StatusStore {
    inner: Mutex<Inner>,
    news: Condvar,
    wishes: PathBuf,
    logs: PathBuf,
}

impl StatusStore {
    /// With the wishes in `state`.
    pub fn new(state: &Path) -> io::Result<StatusStore> {
        let (wishes, logs) = (state.join("desired"), state.join("log"));
        fs::create_dir_all(&wishes)?;
        fs::create_dir_all(&logs)?;
        Ok(StatusStore {
            inner: Mutex::default(),
            news: Condvar::new(),
            wishes,
            logs,
        })
    }

    fn change(&self) -> MutexGuard<'_, Inner> {
        let mut inner = self.inner.lock();
        inner.untold += 1;
        inner
    }

    /// Another number whenever something else is shown of a module, on whatever node.
    pub fn changes(&self) -> u64 {
        let inner = self.inner.lock();
        inner.version + inner.untold
    }

    fn wish_file(&self, module: &str) -> PathBuf {
        self.wishes.join(format!("{module}.json"))
    }

    /// The file of a module's events.
    pub fn log_file(&self, module: &str) -> PathBuf {
        self.logs.join(format!("{module}.log"))
    }

    /// A module that this node runs, as it begins.
    pub fn add(&self, node: &str, module: &str, mut snapshot: Snapshot) -> DesiredState {
        let desired: DesiredState = fs::read(self.wish_file(module))
            .ok()
            .and_then(|text| serde_json::from_slice(&text).ok())
            .unwrap_or_default();
        let log = EventLog::open(&self.log_file(module), node, module, LOG_BYTES, LOGS)
            .map_err(|why| tracing::warn!(module, %why, "no log of events"))
            .ok()
            .map(Arc::new);
        snapshot.since = Some(rfc3339(SystemTime::now()));
        let shown = Shown {
            facts: None,
            snapshot,
        };
        self.change().own.insert(
            module.to_owned(),
            ModuleEntry {
                shown,
                desired: desired.clone(),
                log,
                restarts: 0,
                served_until: None,
                said: [None, None],
            },
        );
        desired
    }

    /// A module that this node does not run any more.
    pub fn remove(&self, module: &str) {
        self.change().own.remove(module);
    }

    /// What a module's thread shows now. If that is news: its number.
    pub fn publish(
        &self,
        module: &str,
        mut snapshot: Snapshot,
        facts: Option<Facts>,
    ) -> Option<u64> {
        let mut inner = self.inner.lock();
        let last = inner.others.iter().filter(|(_, other)| {
            other
                .modules
                .get(module)
                .is_some_and(|shown| shown.snapshot.serves)
        });
        let lost = last
            .filter_map(|(id, _)| inner.silent.get(id))
            .max()
            .copied();
        let entry = inner.own.get_mut(module)?;
        let old = &entry.shown.snapshot;
        snapshot.service = match (&old.service, snapshot.service.take()) {
            (_, None) => None,
            (Some(old), Some(new)) => Some(Service {
                whole: new.whole,
                ..old.clone()
            }),
            (None, Some(new)) => Some(entry.begins(new.whole, lost)),
        };
        snapshot.said = snapshot
            .trouble
            .as_ref()
            .and_then(|_| entry.said.iter().flatten().last().cloned());
        let moved = old.state != snapshot.state || old.reason_code != snapshot.reason_code;
        snapshot.since = if moved {
            Some(rfc3339(SystemTime::now()))
        } else {
            old.since.clone()
        };
        let shown = Shown { facts, snapshot };
        if entry.shown == shown {
            return None;
        }
        entry.ended(&shown.snapshot);
        entry.shown = shown;
        inner.version += 1;
        self.news.notify_all();
        Some(inner.version)
    }

    /// Another node is heard, or is not any more: since when.
    pub fn silent(&self, node: NodeId, since: Option<SystemTime>) {
        let mut inner = self.change();
        if let Some(since) = since {
            inner.silent.entry(node).or_insert(since);
        } else {
            inner.silent.remove(&node);
        }
    }

    /// Since when a node that was heard is not any more.
    pub fn silent_since(&self, node: NodeId) -> Option<SystemTime> {
        self.inner.lock().silent.get(&node).copied()
    }

    /// When somebody was last known to serve a module that nobody serves now.
    pub fn served_until(&self, module: &str) -> Option<SystemTime> {
        let inner = self.inner.lock();
        let own = inner.own.get(module)?;
        let serves = |(id, other): (&NodeId, &Arc<RemoteStatus>)| {
            let served = other
                .modules
                .get(module)
                .is_some_and(|shown| shown.snapshot.serves);
            served.then(|| inner.silent.get(id).copied()).flatten()
        };
        inner
            .others
            .iter()
            .filter_map(serves)
            .chain(own.served_until)
            .max()
    }

    /// The module no longer serves: the health answer says so before what follows from it is done, which may take long.
    pub fn withdraw(&self, module: &str) {
        let mut inner = self.inner.lock();
        if let Some(entry) = inner.own.get_mut(module)
            && std::mem::take(&mut entry.shown.snapshot.serves)
        {
            entry.served_until = Some(SystemTime::now());
            inner.untold += 1;
        }
    }

    /// The health answer; false of what does not run here.
    pub fn serves(&self, module: &str) -> bool {
        self.inner
            .lock()
            .own
            .get(module)
            .is_some_and(|entry| entry.shown.snapshot.serves)
    }

    /// The application is started again.
    pub fn restarted(&self, module: &str) {
        if let Some(entry) = self.inner.lock().own.get_mut(module) {
            entry.restarts += 1;
        }
    }

    /// How often it was, since the daemon runs.
    pub fn restarts(&self, module: &str) -> u64 {
        self.inner
            .lock()
            .own
            .get(module)
            .map_or(0, |entry| entry.restarts)
    }

    /// One event of a module, into its log.
    pub fn event(&self, module: &str, event: LogEvent) {
        let Some(log) = self.log(module) else { return };
        if let Err(why) = log.append(event) {
            tracing::warn!(module, %why, "an event could not be written to the module's log");
        }
    }

    /// Something that is no change of state.
    pub fn note(&self, module: &str, text: &str, code: &str) {
        tracing::warn!(module, code, "{text}");
        let (reason, reason_code) = (text.to_owned(), code.to_owned());
        self.event(
            module,
            LogEvent {
                kind: Kind::Notice,
                state: String::new(),
                reason,
                reason_code,
                consequence: String::new(),
            },
        );
    }

    /// A line of the application, or about it.
    pub fn output(&self, module: &str, line: &OutputLine) {
        if line.source == OutputSource::Application
            && !line.text.trim().is_empty()
            && let Some(entry) = self.inner.lock().own.get_mut(module)
        {
            entry.said[usize::from(sounds_wrong(&line.text))] = Some(line.text.trim().to_owned());
        }
        self.event(module, LogEvent::output(line));
    }

    pub fn log(&self, module: &str) -> Option<Arc<EventLog>> {
        self.inner
            .lock()
            .own
            .get(module)
            .and_then(|entry| entry.log.clone())
    }

    /// A command was carried out: what it wants for good is kept.
    pub fn set_desired(&self, module: &str, command: Command) {
        self.wish(module, |desired| match command {
            Command::Start | Command::Promote(_) => desired.started = true,
            Command::Stop | Command::StopAll => desired.started = false,
            Command::Failover(on) => (desired.failover, desired.failover_asked) = (on, on),
            Command::Swap | Command::Restart | Command::Reset => {}
        });
    }

    /// Changes what is wanted, on disk when this returns.
    pub fn wish(&self, module: &str, change: impl FnOnce(&mut DesiredState)) {
        let mut inner = self.inner.lock();
        let Some(entry) = inner.own.get_mut(module) else {
            return;
        };
        let mut desired = entry.desired.clone();
        change(&mut desired);
        if desired == entry.desired {
            return;
        }
        entry.desired = desired.clone();
        drop(inner);
        let stored = serde_json::to_vec(&desired)
            .map_err(io::Error::other)
            .and_then(|text| durable::renew(&self.wish_file(module), &text));
        if let Err(why) = stored {
            tracing::error!(module, %why, "what the operator wants could not be kept: after a restart it is as before");
        }
    }

    /// What is wanted of a module.
    pub fn desired(&self, module: &str) -> DesiredState {
        self.inner
            .lock()
            .own
            .get(module)
            .map(|entry| entry.desired.clone())
            .unwrap_or_default()
    }

    /// What is shown of a module here.
    pub fn own(&self, module: &str) -> Option<Snapshot> {
        self.inner
            .lock()
            .own
            .get(module)
            .map(|entry| entry.shown.snapshot.clone())
    }

    /// The number of the latest change here.
    pub fn version(&self) -> u64 {
        self.inner.lock().version
    }

    /// Everything here, with the number of its latest change.
    pub fn all(&self) -> (u64, BTreeMap<String, Shown>) {
        let inner = self.inner.lock();
        (
            inner.version,
            inner
                .own
                .iter()
                .map(|(name, entry)| (name.clone(), entry.shown.clone()))
                .collect(),
        )
    }

    /// What another node says, if it ever did.
    pub fn other(&self, node: NodeId) -> Option<Arc<RemoteStatus>> {
        self.inner.lock().others.get(&node).cloned()
    }

    /// Digest of the configuration that another node runs a module with.
    pub fn config_of(&self, node: NodeId, module: &str) -> Option<String> {
        let inner = self.inner.lock();
        let config = &inner
            .others
            .get(&node)?
            .modules
            .get(module)?
            .snapshot
            .config;
        Some(config.clone()).filter(|config| !config.is_empty())
    }

    /// What another node said is over: it has another server.
    pub fn forget(&self, node: NodeId) {
        self.change().others.remove(&node);
    }

    /// Another node says this.
    pub fn heard(&self, node: NodeId, other: RemoteStatus) {
        let mut inner = self.inner.lock();
        let Inner { own, others, .. } = &mut *inner;
        let served = |all: &RemoteStatus, name: &String| {
            all.modules
                .get(name)
                .is_some_and(|shown| shown.snapshot.serves)
        };
        for (name, entry) in own {
            if others.get(&node).is_some_and(|before| served(before, name)) && !served(&other, name)
            {
                entry.served_until = Some(SystemTime::now());
            }
        }
        // A node says everything again now and then.
        let same = |before: &Arc<RemoteStatus>| {
            before.modules == other.modules && before.digests == other.digests
        };
        inner.untold += u64::from(!inner.others.get(&node).is_some_and(same));
        inner.others.insert(node, Arc::new(other));
        drop(inner);
        self.news.notify_all();
    }

    /// Waits for any change, at most `patience`.
    pub fn wait(&self, patience: Duration) {
        let mut inner = self.inner.lock();
        self.news.wait_for(&mut inner, patience);
    }
}
