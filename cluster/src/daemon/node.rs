//! What all parts of a daemon share.

use super::mailbox::{Mail, Snapshot};
use super::outbox::Outboxes;
use super::quorum_poller::QuorumPoller;
use super::replaced::ReplacedNotice;
use super::status_store::StatusStore;
use crate::api::status::{FarmOnNode, Warning};
use crate::arbiter::{ClusterArbiter, Decider, QuorumClient, Settings};
use crate::config::{self, Cluster, Module, ModuleKind, Network};
use crate::engine::Home;
use crate::failover::Facts;
use crate::heartbeat::Presence;
use crate::login::Door;
use crate::module::events::{Kind, LogEvent};
use crate::net::beats::Beats;
use crate::net::{Client, Identity, Keys, Serials};
use crate::notify::Notifier;
use crate::witness::WitnessClient;
use crate::{Moment, NodeId};
use crossbeam::channel::Sender;
use parking_lot::{Condvar, Mutex, RwLock};
use rustix::fs::statvfs;
use std::collections::BTreeMap;
use std::fs::metadata;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use vip::farm::Whose;
use vip::manager::Manager;

/// Longest that an order waits for a daemon that is starting; finding the engines of many modules takes a while.
const LOADING: Duration = Duration::from_secs(20);

/// A module that this node runs.
#[derive(Clone)]
pub struct Handle {
    /// As it was configured when it was loaded.
    pub module: Arc<Module>,
    /// Its thread.
    pub inputs: Sender<Mail>,
}

impl Handle {
    /// Of a mirror: the other node.
    pub fn peer_of(&self, me: NodeId) -> Option<NodeId> {
        match self.module.kind {
            ModuleKind::Mirror => self.module.nodes.iter().copied().find(|&node| node != me),
            _ => None,
        }
    }
}

/// A farm's part on this node, for those who ask about it.
pub trait FarmPart: Send + Sync {
    fn status(&self) -> FarmOnNode;
    /// Which server has this client, by each rule; none: the farm does not run here.
    fn whose(&self, client: IpAddr, port: Option<u16>) -> Option<Vec<Whose>>;
}

pub struct Node {
    /// The configuration.
    pub cluster: Cluster,
    /// Of its file, of which this daemon runs everything.
    pub digest: Arc<RwLock<String>>,
    /// Its directory.
    pub config: PathBuf,
    /// Which of its nodes this one is.
    pub me: NodeId,
    /// For engines.
    pub home: Home,
    /// Boot of today.
    pub boot: String,
    /// The cluster's keys.
    pub keys: Keys,
    /// Which servers have the nodes' names.
    pub serials: Serials,
    /// Another server was put in this one's place.
    pub replaced: ReplacedNotice,
    /// The other nodes.
    pub clients: BTreeMap<NodeId, Arc<Client>>,
    /// Virtual addresses.
    pub addresses: Manager,
    /// What goes out.
    pub outboxes: Outboxes,
    /// What is shown.
    pub status_store: Arc<StatusStore>,
    /// Who is told, and does not look.
    pub notify: Notifier,
    pub modules: RwLock<BTreeMap<String, Handle>>,
    /// The parts of farms on this node.
    pub farms: Mutex<BTreeMap<String, Arc<dyn FarmPart>>>,
    /// Who may use the console.
    pub console: Door,
    /// Heartbeats, once they are started.
    pub beats: OnceLock<Beats>,
    /// What mirrors were told of the other nodes last: whether each is heard, and steadily.
    told: Mutex<BTreeMap<NodeId, (Presence, bool)>>,
    /// Of the program.
    pub version: String,
    /// Whether the modules are loaded; whoever waits for that.
    loaded: (Mutex<bool>, Condvar),
    quorum: QuorumClient,
    decider: Decider,
    watch: Option<QuorumPoller>,
    began: Instant,
}

impl Node {
    #[expect(
        clippy::too_many_arguments,
        reason = "the one place where a node is put together"
    )]
    pub fn new(
        (cluster, digest): (Cluster, Arc<RwLock<String>>),
        config: PathBuf,
        me: NodeId,
        home: Home,
        boot: String,
        (keys, serials, replaced): (Keys, Serials, ReplacedNotice),
        clients: BTreeMap<NodeId, Arc<Client>>,
        addresses: Manager,
        outboxes: Outboxes,
        status_store: Arc<StatusStore>,
        notify: Notifier,
        (quorum, decider, watch): (QuorumClient, Decider, Option<QuorumPoller>),
        version: String,
    ) -> Node {
        Node {
            cluster,
            digest,
            config,
            me,
            home,
            boot,
            keys,
            serials,
            replaced,
            clients,
            addresses,
            outboxes,
            status_store,
            notify,
            modules: RwLock::default(),
            farms: Mutex::default(),
            console: Door::default(),
            told: Mutex::default(),
            beats: OnceLock::new(),
            version,
            loaded: (Mutex::default(), Condvar::new()),
            quorum,
            decider,
            watch,
            began: Instant::now(),
        }
    }

    /// The time of this daemon.
    pub fn now(&self) -> Moment {
        self.began.elapsed()
    }

    /// The modules are loaded.
    pub fn set_loaded(&self) {
        *self.loaded.0.lock() = true;
        self.loaded.1.notify_all();
    }

    /// Waits until they are: whoever asks before that must not hear that there are none. False: not in time.
    pub fn wait_loaded(&self) -> bool {
        let mut loaded = self.loaded.0.lock();
        if !*loaded {
            self.loaded
                .1
                .wait_while_for(&mut loaded, |loaded| !*loaded, LOADING);
        }
        *loaded
    }

    /// This node's name.
    pub fn name(&self) -> &str {
        self.cluster.name_of(self.me)
    }

    /// Who this node is, to others.
    pub fn identity(&self) -> Identity {
        Identity::node(&self.cluster.name, self.me, self.name())
            .serial(self.cluster.serial_of(self.me))
    }

    /// Who decides between isolated nodes.
    pub fn quorum(&self) -> config::Quorum {
        self.cluster
            .quorum
            .clone()
            .unwrap_or(config::Quorum::Nobody)
    }

    /// The witness, if it is the quorum.
    pub fn witness(&self) -> Option<Arc<WitnessClient>> {
        self.decider.witness().cloned()
    }

    /// What the quorum says while all is well, if there is one.
    pub fn watch(&self) -> Option<&QuorumPoller> {
        self.watch.as_ref()
    }

    /// Where a node is reached over the networks that `wanted` takes.
    pub fn addresses_of(&self, node: NodeId, wanted: impl Fn(&Network) -> bool) -> Vec<SocketAddr> {
        let networks = self
            .cluster
            .nodes
            .get(usize::from(node.0))
            .map(|node| node.networks.as_slice())
            .unwrap_or_default();
        let port = self.cluster.ports.control;
        networks
            .iter()
            .filter(|network| wanted(network))
            .map(|network| SocketAddr::new(network.advertise, port))
            .collect()
    }

    /// Who is asked whether this node may lead a module. It asks as long as it takes.
    pub fn arbiter(&self, module: &str, peer: NodeId) -> ClusterArbiter {
        let profile = crate::heartbeat::Profile {
            hold: Duration::from_secs(365 * 86_400),
            ..self.cluster.profile
        };
        ClusterArbiter::new(Settings {
            me: self.identity(),
            peer,
            module: module.to_owned(),
            peer_addresses: self.addresses_of(peer, |_| true),
            keys: self.keys.clone(),
            serials: self.serials.clone(),
            quorum: self.quorum.clone(),
            profile,
        })
    }

    /// A module took a step: the operator reads it in the logs.
    pub fn tell_step(&self, module: &str, event: LogEvent) {
        tracing::info!(
            module,
            state = event.state,
            code = event.reason_code,
            "{}",
            event.reason
        );
        self.status_store.event(module, event);
    }

    /// What a module shows now; the other nodes hear of what is new.
    pub fn publish(&self, module: &str, snapshot: Snapshot, facts: Option<Facts>) {
        let Some(version) = self.status_store.publish(module, snapshot, facts) else {
            return;
        };
        self.outboxes.facts_changed();
        if let Some(beats) = self.beats.get() {
            beats.set_facts(version);
        }
    }

    /// Of a farm that has a part here, for `status`.
    pub fn farm_status(&self, name: &str) -> Option<FarmOnNode> {
        let part = self.farms.lock().get(name).cloned()?;
        Some(part.status())
    }

    /// The module of that name, if this node runs it.
    pub fn module(&self, name: &str) -> Option<Handle> {
        self.modules.read().get(name).cloned()
    }

    /// Tells every module.
    pub fn tell_all(&self, input: impl Fn() -> Mail) {
        for handle in self.modules.read().values() {
            let _ = handle.inputs.send(input());
        }
    }

    /// Tells every mirror that has `peer` as its other node.
    pub fn tell_mirrors(&self, peer: NodeId, input: impl Fn() -> Mail) {
        for handle in self
            .modules
            .read()
            .values()
            .filter(|handle| handle.peer_of(self.me) == Some(peer))
        {
            let _ = handle.inputs.send(input());
        }
    }

    /// The same of what a module that is made later has to know as well ([`Node::greet`]).
    pub fn tell_heard(&self, peer: NodeId, news: HeartbeatNews) {
        let mut told = self.told.lock();
        let known = told.entry(peer).or_insert((Presence::Unknown, false));
        match news {
            HeartbeatNews::Presence(presence) => known.0 = presence,
            HeartbeatNews::Steady(steady) => known.1 = steady,
        }
        self.tell_mirrors(peer, || news.input());
    }

    /// Tells a module that was just made what the others were told; what is told them from now on, it hears as well.
    pub fn greet(&self, peer: NodeId, inputs: &Sender<Mail>) {
        let told = self.told.lock();
        if let Some(&(presence, steady)) = told.get(&peer) {
            let _ = inputs.send(Mail::Presence(presence));
            let _ = inputs.send(Mail::Steady(steady));
        }
    }
}

/// News of heartbeats that concern modules.
#[derive(Clone, Copy, Debug)]
pub enum HeartbeatNews {
    /// Whether the node is there.
    Presence(Presence),
    /// Long enough for what can wait.
    Steady(bool),
}

impl HeartbeatNews {
    fn input(self) -> Mail {
        match self {
            HeartbeatNews::Presence(presence) => Mail::Presence(presence),
            HeartbeatNews::Steady(steady) => Mail::Steady(steady),
        }
    }
}

/// A step, as it is logged.
pub fn state_event(state: &str, reason: &str, code: &str, consequence: String) -> LogEvent {
    LogEvent {
        kind: Kind::State,
        state: state.to_owned(),
        reason: reason.to_owned(),
        reason_code: code.to_owned(),
        consequence,
    }
}

// Whether the daemon's own folders have room. Nothing depends on it at once: what cannot be written there is done without. But a
// daemon that starts anew knows less, and what happened is written nowhere.
//
// Whether what runs is what is installed. Processes keep the program that they were started from: after an upgrade the daemon
// has to be started anew, and engines live on until a swap.

/// Logs of the application and of engines, and what is recorded of them, take some MiB in a bad hour.
const BYTES: u64 = 16 << 20;
/// Sockets, locks and records of some modules.
const FILES: u64 = 200;

/// What to do about folders that are nearly full, for `status`.
pub fn room(state: &Path, run: &Path) -> Vec<Warning> {
    [state, run]
        .into_iter()
        .filter_map(|folder| look(folder).and_then(|(bytes, files)| warning(folder, bytes, files)))
        .collect()
}

/// Bytes and files that still fit.
fn look(folder: &Path) -> Option<(u64, u64)> {
    let found = statvfs(folder).ok()?;
    // Some file systems do not count files.
    let files = if found.f_files == 0 {
        u64::MAX
    } else {
        found.f_favail
    };
    Some((found.f_bavail.saturating_mul(found.f_frsize), files))
}

fn warning(folder: &Path, bytes: u64, files: u64) -> Option<Warning> {
    let left = match (bytes < BYTES, files < FILES) {
        (true, _) => format!("{} KiB are left", bytes / 1024),
        (false, true) => format!("{files} files still fit"),
        (false, false) => return None,
    };
    let path = Some(folder.to_owned());
    let folder = folder.display();
    let text = format!(
        "{folder} is nearly full ({left}): modules go on, what happens is recorded nowhere; make room (`du -xh {folder}`)"
    );
    Some(Warning {
        code: "nearly_full".into(),
        text,
        path,
    })
}

/// The file itself, whatever its name is by now.
fn file(program: &Path) -> Option<(u64, u64)> {
    metadata(program)
        .ok()
        .map(|found| (found.dev(), found.ino()))
}

fn other(program: &Path) -> bool {
    let (own, program) = (file(Path::new("/proc/self/exe")), file(program));
    // What cannot be looked at is nothing to be told of.
    own.is_some() && program.is_some() && own != program
}

/// A process runs another program than this one.
pub fn runs_another(pid: u32) -> bool {
    other(&PathBuf::from(format!("/proc/{pid}/exe")))
}

/// What to do where another program was installed than this daemon runs, for `status`.
pub fn program(program: &Path) -> Vec<Warning> {
    let text = "another program is installed than the daemon runs: `systemctl restart understudy` (applications go on meanwhile)";
    let warning = || Warning {
        code: "daemon_outdated".into(),
        text: text.into(),
        path: None,
    };
    other(program).then(warning).into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn little_room_is_said_with_what_to_do() {
        let said =
            |bytes, files| warning(Path::new("/run/x"), bytes, files).map(|warning| warning.text);
        assert_eq!(said(BYTES, FILES), None);
        assert!(said(0, u64::MAX).is_some_and(|text| {
            text.contains("/run/x is nearly full (0 KiB are left)")
                && text.contains("du -xh /run/x")
        }));
        assert!(said(u64::MAX, 3).is_some_and(|text| text.contains("3 files")));
        assert!(look(Path::new("/proc/self")).is_some());
    }
}
