//! The modules that run on this node.

use super::measurements::Measurements;
use crate::daemon::mailbox::ModuleMessage;
use cluster_api::status::FarmOnNode;
use cluster_config::{Module, ModuleKind};
use cluster_core::NodeId;
use cluster_core::heartbeat::Presence;
use crossbeam::channel::Sender;
use parking_lot::{Condvar, Mutex, RwLock};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use vip::farm::ClientAssignment;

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
    /// Held while a status request queries the engine or the disk, so that a hung disk blocks at
    /// most one thread for this module.
    pub status_query_lock: Arc<Mutex<()>>,
    /// The history and the free space of a mirror.
    pub measurements: Arc<Measurements>,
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

/// The modules that run on this node, and the delivery of messages to their threads.
pub struct Modules {
    /// The handle of each module, by name. The lock is never held while waiting for a mailbox,
    /// because the module's thread may need it in order to proceed.
    handles: RwLock<BTreeMap<String, ModuleHandle>>,
    /// Incremented after each change to `handles`.
    revision: AtomicU64,
    /// The query interface of each farm, by name.
    pub farms: Mutex<BTreeMap<String, Arc<dyn LocalFarm>>>,
    local_id: NodeId,
    /// For each peer, its reachability and whether it has been reachable long enough for non-urgent
    /// actions, as last sent to the mirror modules.
    peer_states: Mutex<BTreeMap<NodeId, (Presence, bool)>>,
    /// True once the modules are loaded, with a condition variable for waiters.
    loaded: (Mutex<bool>, Condvar),
}

impl Modules {
    /// Creates the empty set of modules of node `local_id`.
    pub fn new(local_id: NodeId) -> Modules {
        Modules {
            handles: RwLock::default(),
            revision: AtomicU64::new(0),
            farms: Mutex::default(),
            local_id,
            peer_states: Mutex::default(),
            loaded: (Mutex::default(), Condvar::new()),
        }
    }

    /// Records that the modules are loaded.
    pub fn mark_loaded(&self) {
        *self.loaded.0.lock() = true;
        self.loaded.1.notify_all();
    }

    /// Waits until the modules are loaded, so that a request during startup does not see an empty
    /// module list. Returns false on timeout.
    pub fn wait_until_loaded(&self) -> bool {
        let mut loaded = self.loaded.0.lock();
        if !*loaded {
            self.loaded
                .1
                .wait_while_for(&mut loaded, |loaded| !*loaded, LOAD_TIMEOUT);
        }
        *loaded
    }

    /// Returns the status of a farm on this node.
    pub fn farm_status(&self, name: &str) -> Option<FarmOnNode> {
        let part = self.farms.lock().get(name).cloned()?;
        Some(part.status())
    }

    /// Returns the module with this name, if this node runs it.
    pub fn get(&self, name: &str) -> Option<ModuleHandle> {
        self.handles.read().get(name).cloned()
    }

    /// Adds a module, or replaces its handle.
    pub fn insert(&self, handle: ModuleHandle) {
        self.handles
            .write()
            .insert(handle.module.name.clone(), handle);
        self.revision.fetch_add(1, Ordering::Release);
    }

    /// Removes a module, and returns its handle.
    pub fn remove(&self, name: &str) -> Option<ModuleHandle> {
        let handle = self.handles.write().remove(name);
        self.revision.fetch_add(1, Ordering::Release);
        handle
    }

    /// Returns a number that changes whenever a module is added, removed or recreated. It is 0
    /// before the first module is added. Read it before [`Modules::list`],
    /// so that no change is missed.
    pub fn revision(&self) -> u64 {
        self.revision.load(Ordering::Acquire)
    }

    /// Returns the handles of all modules, ordered by name.
    pub fn list(&self) -> Vec<ModuleHandle> {
        self.handles.read().values().cloned().collect()
    }

    /// Returns the names of all modules, in order.
    pub fn names(&self) -> Vec<String> {
        self.handles.read().keys().cloned().collect()
    }

    /// Sends a message to every module.
    pub fn send_to_all(&self, input: impl Fn() -> ModuleMessage) {
        for handle in self.list() {
            let _ = handle.inputs.send(input());
        }
    }

    /// Sends a message to every mirror module whose other node is `peer`.
    fn send_to_modules_mirrored_with(&self, peer: NodeId, input: impl Fn() -> ModuleMessage) {
        for handle in self
            .list()
            .iter()
            .filter(|handle| handle.peer_of(self.local_id) == Some(peer))
        {
            let _ = handle.inputs.send(input());
        }
    }

    /// Sends a heartbeat event to every mirror module shared with `peer`, and stores it for modules
    /// that start later ([`Modules::send_peer_state_to_new_module`]).
    pub fn dispatch_heartbeat_event(&self, peer: NodeId, event: PeerUpdate) {
        let mut peer_states = self.peer_states.lock();
        let known = peer_states
            .entry(peer)
            .or_insert((Presence::Unknown, false));
        match event {
            PeerUpdate::Presence(presence) => known.0 = presence,
            PeerUpdate::Steady(steady) => known.1 = steady,
            PeerUpdate::Restarted => {}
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
    /// The peer's daemon has restarted.
    Restarted,
}

impl PeerUpdate {
    fn to_message(self) -> ModuleMessage {
        match self {
            PeerUpdate::Presence(presence) => ModuleMessage::Presence(presence),
            PeerUpdate::Steady(steady) => ModuleMessage::Steady(steady),
            PeerUpdate::Restarted => ModuleMessage::PeerRestarted,
        }
    }
}
