//! The state that all parts of a daemon share.

use super::mailbox::{ModuleMessage, ModuleSnapshot};
use super::outbox::Outboxes;
use super::quorum_poller::QuorumPoller;
use super::replaced::ReplacedNotice;
use super::status_store::StatusStore;
use crate::api::status::{FarmOnNode, Warning};
use crate::arbiter::{ArbiterSettings, ClusterArbiter, QuorumClient, QuorumHandle};
use crate::engine::EnginePaths;
use crate::health::notify::Notifier;
use crate::login::ConsoleAccess;
use crate::module::events::{EventKind, LogEvent};
use crate::net::heartbeats::HeartbeatService;
use crate::net::{Client, NodeIdentity, Serials, SharedKeys};
use crate::witness::WitnessClient;
use cluster_config::{Cluster, Module, ModuleKind, Network};
use cluster_core::failover::AdvertisedState;
use cluster_core::heartbeat::Presence;
use cluster_core::{Moment, NodeId};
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
use vip::farm::ClientAssignment;
use vip::manager::Manager;

/// How long a request waits for a starting daemon. Rediscovering the engines of many modules takes
/// time.
const LOAD_TIMEOUT: Duration = Duration::from_secs(20);

/// A handle to a module that this node runs.
#[derive(Clone)]
pub struct ModuleHandle {
    /// The module's configuration at the time it was loaded.
    pub module: Arc<Module>,
    /// The mailbox of the module's thread.
    pub inputs: Sender<ModuleMessage>,
}

impl ModuleHandle {
    /// Returns the other node of a mirror, or `None` for other kinds of module.
    pub fn peer_of(&self, local_id: NodeId) -> Option<NodeId> {
        match self.module.kind {
            ModuleKind::Mirror => self
                .module
                .nodes
                .iter()
                .copied()
                .find(|&node| node != local_id),
            _ => None,
        }
    }
}

/// The query interface of a farm on this node.
pub trait LocalFarm: Send + Sync {
    fn status(&self) -> FarmOnNode;
    /// Returns the server that handles this client under each load-balancing rule, or `None` if the
    /// farm is not running on this node.
    fn servers_assigned_to_client(
        &self,
        client: IpAddr,
        port: Option<u16>,
    ) -> Option<Vec<ClientAssignment>>;
}

pub struct Node {
    /// The cluster configuration.
    pub cluster: Cluster,
    /// The digest of the `cluster.toml` that this daemon has fully applied.
    pub digest: Arc<RwLock<String>>,
    /// The configuration directory.
    pub config: PathBuf,
    /// This node's ID.
    pub local_id: NodeId,
    /// The paths that engines use.
    pub paths: EnginePaths,
    /// The kernel's boot ID, which changes at every reboot.
    pub boot: String,
    /// The cluster's keys.
    pub keys: SharedKeys,
    /// The serial number of the current server of each node. The number is raised when a server is
    /// replaced by a new one with the same node name.
    pub serials: Serials,
    /// Set if this server has been replaced by another one.
    pub replaced: ReplacedNotice,
    /// The RPC clients of the other nodes.
    pub clients: BTreeMap<NodeId, Arc<Client>>,
    /// The virtual address manager.
    pub addresses: Manager,
    /// The outgoing messages to other nodes.
    pub outboxes: Outboxes,
    /// The published status of modules and nodes.
    pub status_store: Arc<StatusStore>,
    /// Sends notifications.
    pub notify: Notifier,
    pub modules: RwLock<BTreeMap<String, ModuleHandle>>,
    /// The farms that run on this node.
    pub farms: Mutex<BTreeMap<String, Arc<dyn LocalFarm>>>,
    /// The console's users and logins.
    pub console: ConsoleAccess,
    /// The heartbeat service, once it has started.
    pub heartbeats: OnceLock<HeartbeatService>,
    /// For each peer, its reachability and whether it has been reachable long enough for non-urgent
    /// actions, as last sent to the mirror modules.
    peer_states: Mutex<BTreeMap<NodeId, (Presence, bool)>>,
    /// The program's version.
    pub version: String,
    /// True once the modules are loaded, with a condition variable for waiters.
    loaded: (Mutex<bool>, Condvar),
    quorum: QuorumClient,
    quorum_handle: QuorumHandle,
    quorum_poller: Option<QuorumPoller>,
    started_at: Instant,
}

impl Node {
    #[expect(
        clippy::too_many_arguments,
        reason = "the only place where a node is constructed"
    )]
    pub fn new(
        (cluster, digest): (Cluster, Arc<RwLock<String>>),
        config: PathBuf,
        local_id: NodeId,
        paths: EnginePaths,
        boot: String,
        (keys, serials, replaced): (SharedKeys, Serials, ReplacedNotice),
        clients: BTreeMap<NodeId, Arc<Client>>,
        addresses: Manager,
        outboxes: Outboxes,
        status_store: Arc<StatusStore>,
        notify: Notifier,
        (quorum, quorum_handle, quorum_poller): (QuorumClient, QuorumHandle, Option<QuorumPoller>),
        version: String,
    ) -> Node {
        Node {
            cluster,
            digest,
            config,
            local_id,
            paths,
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
            console: ConsoleAccess::default(),
            peer_states: Mutex::default(),
            heartbeats: OnceLock::new(),
            version,
            loaded: (Mutex::default(), Condvar::new()),
            quorum,
            quorum_handle,
            quorum_poller,
            started_at: Instant::now(),
        }
    }

    /// Returns the time since this daemon started.
    pub fn time_since_daemon_start(&self) -> Moment {
        self.started_at.elapsed()
    }

    /// Records that the modules are loaded.
    pub fn mark_modules_loaded(&self) {
        *self.loaded.0.lock() = true;
        self.loaded.1.notify_all();
    }

    /// Waits until the modules are loaded, so that a request during startup does not see an empty
    /// module list. Returns false on timeout.
    pub fn wait_until_modules_loaded(&self) -> bool {
        let mut loaded = self.loaded.0.lock();
        if !*loaded {
            self.loaded
                .1
                .wait_while_for(&mut loaded, |loaded| !*loaded, LOAD_TIMEOUT);
        }
        *loaded
    }

    /// Returns this node's name.
    pub fn name(&self) -> &str {
        self.cluster.node_name(self.local_id)
    }

    /// Returns the identity that this node presents to others.
    pub fn identity(&self) -> NodeIdentity {
        NodeIdentity::for_cluster_node(&self.cluster.name, self.local_id, self.name())
            .with_server_serial(self.cluster.node_serial(self.local_id))
    }

    /// Returns the configured quorum.
    pub fn quorum(&self) -> cluster_config::Quorum {
        self.cluster
            .quorum
            .clone()
            .unwrap_or(cluster_config::Quorum::Disabled)
    }

    /// Returns the witness client if the quorum is a witness or etcd.
    pub fn witness_client(&self) -> Option<Arc<WitnessClient>> {
        self.quorum_handle.witness().cloned()
    }

    /// Returns the poller that monitors the quorum during normal operation, if there is a quorum.
    pub fn quorum_poller(&self) -> Option<&QuorumPoller> {
        self.quorum_poller.as_ref()
    }

    /// Returns the control addresses of `node` on the networks that `filter` accepts.
    pub fn control_addresses_of(
        &self,
        node: NodeId,
        filter: impl Fn(&Network) -> bool,
    ) -> Vec<SocketAddr> {
        let networks = self
            .cluster
            .nodes
            .get(usize::from(node.0))
            .map(|node| node.networks.as_slice())
            .unwrap_or_default();
        let port = self.cluster.ports.control;
        networks
            .iter()
            .filter(|network| filter(network))
            .map(|network| SocketAddr::new(network.advertise, port))
            .collect()
    }

    /// Returns the arbiter for promoting this node in `module`. It retries without a timeout.
    pub fn build_promotion_arbiter(&self, module: &str, peer: NodeId) -> ClusterArbiter {
        let profile = cluster_core::heartbeat::Profile {
            suspend_timeout: Duration::from_secs(365 * 86_400),
            ..self.cluster.profile
        };
        ClusterArbiter::new(ArbiterSettings {
            local: self.identity(),
            peer,
            module: module.to_owned(),
            peer_addresses: self.control_addresses_of(peer, |_| true),
            keys: self.keys.clone(),
            serials: self.serials.clone(),
            quorum: self.quorum.clone(),
            profile,
        })
    }

    /// Writes a module's state transition to the daemon's log and the module's event log.
    pub fn log_transition(&self, module: &str, event: LogEvent) {
        tracing::info!(
            module,
            state = event.state,
            code = event.reason_code,
            "{}",
            event.reason
        );
        self.status_store.append_event(module, event);
    }

    /// Publishes a module's current status, and advertises any change to the other nodes.
    pub fn publish_module_status(
        &self,
        module: &str,
        snapshot: ModuleSnapshot,
        advertised: Option<AdvertisedState>,
    ) {
        let Some(version) = self
            .status_store
            .publish_module_status(module, snapshot, advertised)
        else {
            return;
        };
        self.outboxes.broadcast_state();
        if let Some(heartbeats) = self.heartbeats.get() {
            heartbeats.set_state_version(version);
        }
    }

    /// Returns the status of a farm on this node.
    pub fn farm_status(&self, name: &str) -> Option<FarmOnNode> {
        let part = self.farms.lock().get(name).cloned()?;
        Some(part.status())
    }

    /// Returns the module with this name, if this node runs it.
    pub fn module(&self, name: &str) -> Option<ModuleHandle> {
        self.modules.read().get(name).cloned()
    }

    /// Sends a message to every module.
    pub fn send_to_all_modules(&self, input: impl Fn() -> ModuleMessage) {
        for handle in self.modules.read().values() {
            let _ = handle.inputs.send(input());
        }
    }

    /// Sends a message to every mirror module whose other node is `peer`.
    pub fn send_to_modules_mirrored_with(&self, peer: NodeId, input: impl Fn() -> ModuleMessage) {
        for handle in self
            .modules
            .read()
            .values()
            .filter(|handle| handle.peer_of(self.local_id) == Some(peer))
        {
            let _ = handle.inputs.send(input());
        }
    }

    /// Sends a heartbeat event to every mirror module shared with `peer`, and stores it for modules
    /// that start later ([`Node::send_peer_state_to_new_module`]).
    pub fn dispatch_heartbeat_event(&self, peer: NodeId, event: PeerUpdate) {
        let mut peer_states = self.peer_states.lock();
        let known = peer_states
            .entry(peer)
            .or_insert((Presence::Unknown, false));
        match event {
            PeerUpdate::Presence(presence) => known.0 = presence,
            PeerUpdate::Steady(steady) => known.1 = steady,
        }
        self.send_to_modules_mirrored_with(peer, || event.to_message());
    }

    /// Sends the current state of `peer` to a newly created module, which also receives all later
    /// events.
    pub fn send_peer_state_to_new_module(&self, peer: NodeId, inputs: &Sender<ModuleMessage>) {
        let peer_states = self.peer_states.lock();
        if let Some(&(presence, steady)) = peer_states.get(&peer) {
            let _ = inputs.send(ModuleMessage::Presence(presence));
            let _ = inputs.send(ModuleMessage::Steady(steady));
        }
    }
}

/// A heartbeat event that concerns modules.
#[derive(Clone, Copy, Debug)]
pub enum PeerUpdate {
    /// The peer's reachability changed.
    Presence(Presence),
    /// Whether the peer has been reachable long enough for non-urgent actions.
    Steady(bool),
}

impl PeerUpdate {
    fn to_message(self) -> ModuleMessage {
        match self {
            PeerUpdate::Presence(presence) => ModuleMessage::Presence(presence),
            PeerUpdate::Steady(steady) => ModuleMessage::Steady(steady),
        }
    }
}

/// Builds the log event of a state transition.
pub fn build_state_event(state: &str, reason: &str, code: &str, consequence: String) -> LogEvent {
    LogEvent {
        kind: EventKind::State,
        state: state.to_owned(),
        reason: reason.to_owned(),
        reason_code: code.to_owned(),
        consequence,
    }
}

// Warnings about the daemon's environment.
//
// Free space in the daemon's own directories: nothing fails immediately when they are full, but
// events are not recorded, and neither is the state that a restarted daemon would need.
//
// Outdated programs: a process keeps the binary from which it was started. After an upgrade, the
// daemon must be restarted, and engines keep running until a switchover.

/// The free space in the daemon's directories below which the status shows a warning. Application
/// logs, engine logs and event records can grow by several MiB in an hour of failures.
const MIN_FREE_BYTES: u64 = 16 << 20;
/// The minimum number of free inodes, enough for the sockets, locks and records of several modules.
const MIN_FREE_INODES: u64 = 200;

/// Returns a status warning for each of these directories that is nearly full.
pub fn collect_free_space_warnings(state: &Path, run: &Path) -> Vec<Warning> {
    [state, run]
        .into_iter()
        .filter_map(|dir| {
            read_free_space(dir)
                .and_then(|(bytes, files)| build_low_space_warning(dir, bytes, files))
        })
        .collect()
}

/// Returns the available bytes and inodes.
fn read_free_space(dir: &Path) -> Option<(u64, u64)> {
    let found = statvfs(dir).ok()?;
    // Some file systems do not limit the number of inodes.
    let files = if found.f_files == 0 {
        u64::MAX
    } else {
        found.f_favail
    };
    Some((found.f_bavail.saturating_mul(found.f_frsize), files))
}

fn build_low_space_warning(dir: &Path, bytes: u64, files: u64) -> Option<Warning> {
    let remaining = match (bytes < MIN_FREE_BYTES, files < MIN_FREE_INODES) {
        (true, _) => format!("{} KiB free", bytes / 1024),
        (false, true) => format!("free inodes: {files}"),
        (false, false) => return None,
    };
    let path = Some(dir.to_owned());
    let dir = dir.display();
    let text = format!(
        "{dir} is nearly full ({remaining}): modules keep running, but events may not be \
         recorded; free some space (`du -xh {dir}`)"
    );
    Some(Warning {
        code: "nearly_full".into(),
        text,
        path,
    })
}

/// Returns the device and inode of a program, which identify it regardless of its current name.
fn read_device_and_inode(program: &Path) -> Option<(u64, u64)> {
    metadata(program)
        .ok()
        .map(|found| (found.dev(), found.ino()))
}

fn differs_from_running_binary(program: &Path) -> bool {
    let (running, program) = (
        read_device_and_inode(Path::new("/proc/self/exe")),
        read_device_and_inode(program),
    );
    // Do not warn if either file cannot be examined.
    running.is_some() && program.is_some() && running != program
}

/// Returns true if process `pid` runs a different binary than this process.
pub fn runs_different_binary(pid: u32) -> bool {
    differs_from_running_binary(&PathBuf::from(format!("/proc/{pid}/exe")))
}

/// Returns a status warning if the installed `program` is not the one that this daemon runs.
pub fn collect_outdated_daemon_warnings(program: &Path) -> Vec<Warning> {
    let text = "the daemon is not running the installed version: run `systemctl restart \
         understudy` (applications keep running)";
    let warning = || Warning {
        code: "daemon_outdated".into(),
        text: text.into(),
        path: None,
    };
    differs_from_running_binary(program)
        .then(warning)
        .into_iter()
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn low_space_warning_includes_a_hint() {
        let text_for = |bytes, files| {
            build_low_space_warning(Path::new("/run/x"), bytes, files).map(|warning| warning.text)
        };
        assert_eq!(text_for(MIN_FREE_BYTES, MIN_FREE_INODES), None);
        assert!(text_for(0, u64::MAX).is_some_and(|text| {
            text.contains("/run/x is nearly full (0 KiB free)") && text.contains("du -xh /run/x")
        }));
        assert!(text_for(u64::MAX, 3).is_some_and(|text| text.contains("free inodes: 3")));
        assert!(read_free_space(Path::new("/proc/self")).is_some());
    }
}
