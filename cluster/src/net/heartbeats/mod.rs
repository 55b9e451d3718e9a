//! The I/O side of heartbeats: sockets, a clock and a dedicated thread. [`cluster_core::heartbeat`]
//! contains the decision logic.
//!
//! Farm datagrams use the same sockets, because they are small, tolerate loss, and depend on the
//! same reachability information.

mod farm;
mod pauses;
mod removal;
#[cfg(test)]
mod tests;

use super::{Serials, SharedKeys, limits};
use crate::state_file;
use cluster_config::Cluster;
use cluster_config::ports::{Protocol, explain_bind_error};
use cluster_core::heartbeat::{
    Heartbeat, LinkState, NetworkRanking, PacketLoss, PeerChange, PeerMonitor, Presence, Profile,
    Stall,
};
use cluster_core::{Moment, NodeId};
use crossbeam::channel::{Sender, TrySendError};
#[doc(hidden)] // Public only for the fuzz targets.
pub use farm::{Packet, ReplayWindow};
use farm::{SenderKind, SerialTracker};
use fsrepl::os::durable;
use fsrepl_net::connection_limiter::LogRateLimiter;
use fsrepl_net::wire::KeyRing;
use fsrepl_net::wire::datagram::{DatagramError, DatagramOpener, DatagramSealer};
use parking_lot::{Mutex, RwLock};
use pauses::SendingPauses;
use removal::RemovalNotices;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Write};
use std::net::{SocketAddr, UdpSocket};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use uuid::Uuid;

/// The datagram kind of a heartbeat.
const KIND_HEARTBEAT: u8 = 1;
/// The datagram kind of a farm message.
const KIND_FARM: u8 = 2;
/// The datagram kind of a resignation, whose payload is a generation and a module's name.
const KIND_RESIGNATION: u8 = 3;

/// An event from the heartbeat thread.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HeartbeatEvent {
    /// The state of a peer has changed.
    Change {
        node: NodeId,
        /// The change of the peer's state.
        change: PeerChange,
    },
    /// A peer has become, or is no longer, steady: reachable for long enough to allow non-urgent
    /// actions such as failback.
    Steady {
        node: NodeId,
        /// Whether the peer is steady now.
        steady: bool,
    },
    /// The networks that replication to a peer should avoid or prefer have changed.
    Ranking {
        node: NodeId,
        ranking: NetworkRanking,
    },
    /// This server has been replaced, and its peers expect a higher serial number.
    Replaced {
        /// The node that reported the replacement.
        by: NodeId,
        /// The serial number of the server that replaced this one.
        serial: u32,
    },
    /// A replaced server has reappeared under its node name. Its heartbeats are ignored.
    Stale {
        node: NodeId,
        /// The serial number of the current server.
        serial: u32,
    },
    /// A farm datagram from another node. Duplicates are filtered out.
    Farm {
        from: NodeId,
        /// The bytes passed to [`HeartbeatService::send_load_balancing_datagram`] on that node.
        bytes: Vec<u8>,
    },
    /// Another node has given up the primary role of a module in this generation.
    Resignation {
        from: NodeId,
        module: String,
        generation: Uuid,
    },
}

/// The current state of one network path to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkView {
    /// The network's position in `cluster.toml`.
    pub network: u8,
    /// The state of the path.
    pub state: LinkState,
    /// The time without a heartbeat on this path, counting only time in which this node was
    /// listening.
    pub silence: Duration,
    /// The packet loss in the worse direction.
    pub loss: PacketLoss,
}

/// A snapshot of a peer's state.
#[derive(Clone, Debug)]
struct PeerView {
    presence: Presence,
    links: Vec<LinkView>,
    uses_unknown_key: bool,
}

/// Sends and receives heartbeats until it is dropped.
pub struct HeartbeatService {
    shared: Arc<HeartbeatShared>,
    wake: UnixStream,
    thread: Option<JoinHandle<()>>,
}

/// The state shared between the heartbeat thread and its callers.
struct HeartbeatShared {
    links: HeartbeatSockets,
    epoch: u64,
    state_version: AtomicU64,
    farm_seq: AtomicU64,
    stopping: AtomicBool,
    views: Mutex<BTreeMap<NodeId, PeerView>>,
    removal_notices: OnceLock<RemovalNotices>,
    pauses: SendingPauses,
}

/// Identifies this run of the daemon in its heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    pub me: NodeId,
    /// The number that identifies this daemon run, from [`allocate_daemon_run_epoch`]. It must be
    /// durable before the first heartbeat.
    pub epoch: u64,
    /// The kernel's boot ID, from [`read_boot_id`].
    pub boot: Uuid,
}

impl HeartbeatService {
    /// Starts the heartbeat thread. Events are sent to `sender`. A full channel delays the events
    /// but never blocks the thread.
    ///
    /// # Errors
    /// Fails if a network's address cannot be bound (the error names it), if `origin.me` is not in
    /// the cluster, or if the random number generator fails.
    pub fn start(
        cluster: &Cluster,
        origin: Origin,
        (keys, serials): (SharedKeys, Serials),
        sender: Sender<HeartbeatEvent>,
    ) -> io::Result<HeartbeatService> {
        let links = HeartbeatSockets::open(cluster, origin.me, &keys)?;
        let views = Mutex::default();
        let (state_version, farm_seq, stopping) =
            (AtomicU64::new(0), AtomicU64::new(0), AtomicBool::new(false));
        let shared = Arc::new(HeartbeatShared {
            links,
            epoch: origin.epoch,
            state_version,
            farm_seq,
            stopping,
            views,
            removal_notices: OnceLock::new(),
            pauses: SendingPauses::new(cluster.profile.promote, Instant::now()),
        });
        let (wake, woken) = UnixStream::pair()?;
        let runner = HeartbeatThread::new(
            shared.clone(),
            cluster.profile,
            origin,
            (keys, SerialTracker::new(cluster, origin.me, serials)),
            sender,
        );
        let thread = std::thread::Builder::new()
            .name("beats".into())
            .spawn(move || runner.run(&woken))?;
        Ok(HeartbeatService {
            shared,
            wake,
            thread: Some(thread),
        })
    }

    /// Prepares the notices for removed servers that have an earlier key, and keeps them in the
    /// directory `state`. Call this at startup, before the key can be rotated.
    pub fn load_removal_notices(&self, cluster: &Cluster, state: &Path) {
        let links = &self.shared.links;
        let sealer = links.sealer.read().clone();
        let notices = RemovalNotices::load_or_create(state, cluster, links.me, &sealer);
        let _ = self.shared.removal_notices.set(notices);
    }

    /// Returns the number that identifies this run of the daemon. It increases with every start.
    pub fn epoch(&self) -> u64 {
        self.shared.epoch
    }

    /// Returns true if, at some time since `since`, this node had sent no heartbeat for so long
    /// that a peer may have taken over. It does not depend on the heartbeat thread having resumed.
    pub fn has_paused_since(&self, since: Instant) -> bool {
        self.shared.pauses.has_paused_since(since, Instant::now())
    }

    /// Sets the version of this node's advertised module state, which heartbeats carry to the
    /// peers.
    pub fn set_advertised_state_version(&self, version: u64) {
        self.shared.state_version.store(version, Ordering::Relaxed);
    }

    /// Returns the reachability of `node`. It is unknown for the local node and for nodes that are
    /// not configured.
    pub fn node_reachability(&self, node: NodeId) -> Presence {
        self.shared
            .views
            .lock()
            .get(&node)
            .map_or(Presence::Unknown, |view| view.presence)
    }

    /// Returns true if `node` is not reachable, while datagrams with a key that this node does not
    /// accept arrive from its address. They are not authenticated, so this is only a diagnosis.
    pub fn uses_unknown_key(&self, node: NodeId) -> bool {
        let views = self.shared.views.lock();
        views
            .get(&node)
            .is_some_and(|view| view.uses_unknown_key && !view.presence.is_heard())
    }

    /// Returns the state of each network path to `node`.
    pub fn link_states_to(&self, node: NodeId) -> Vec<LinkView> {
        self.shared
            .views
            .lock()
            .get(&node)
            .map_or_else(Vec::new, |view| view.links.clone())
    }

    /// Sends `bytes` to the farm modules on node `to` over every network. They arrive at most once.
    ///
    /// # Errors
    /// Fails if there are more than [`limits::MAX_FARM_DATAGRAM`] bytes, if the node is unknown, or
    /// if sending fails on every network.
    pub fn send_load_balancing_datagram(&self, to: NodeId, bytes: &[u8]) -> io::Result<()> {
        self.send_numbered_datagram(KIND_FARM, to, bytes)
    }

    /// Causes a [`HeartbeatEvent::Resignation`] on node `to`, if any network delivers the datagram.
    pub fn send_resignation(&self, to: NodeId, module: &str, generation: Uuid) -> io::Result<()> {
        let bytes = [generation.as_bytes().as_slice(), module.as_bytes()].concat();
        self.send_numbered_datagram(KIND_RESIGNATION, to, &bytes)
    }

    fn send_numbered_datagram(&self, kind: u8, to: NodeId, bytes: &[u8]) -> io::Result<()> {
        if bytes.len() > limits::MAX_FARM_DATAGRAM {
            let message = format!(
                "the datagram is too long: {} bytes, limit {}",
                bytes.len(),
                limits::MAX_FARM_DATAGRAM
            );
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }
        let seq = self.shared.farm_seq.fetch_add(1, Ordering::Relaxed) + 1;
        let packet = Packet {
            from: self.shared.links.me,
            epoch: self.shared.epoch,
            seq,
            bytes,
        };
        self.shared
            .links
            .send_on_all_networks(kind, to, &packet.encode())
    }

    /// Returns the local addresses of the heartbeat sockets, in the order of the configured
    /// networks. This is useful if the configured port is 0.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.shared
            .links
            .sockets
            .iter()
            .filter_map(|socket| socket.local_addr().ok())
            .collect()
    }
}

impl Drop for HeartbeatService {
    fn drop(&mut self) {
        self.shared.stopping.store(true, Ordering::SeqCst);
        let _ = self.wake.write_all(&[0]);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// The route to a node over one network.
#[derive(Clone, Copy, Debug)]
struct HeartbeatRoute {
    socket: usize,
    to: SocketAddr,
}

/// The heartbeat sockets and the shared state that encrypts their datagrams.
struct HeartbeatSockets {
    me: NodeId,
    sockets: Vec<UdpSocket>,
    /// The routes by node and network. An entry is `None` if the network carries no heartbeats.
    routes: BTreeMap<NodeId, Vec<Option<HeartbeatRoute>>>,
    sealer: RwLock<Arc<DatagramSealer>>,
}

impl HeartbeatSockets {
    fn open(cluster: &Cluster, me: NodeId, keys: &SharedKeys) -> io::Result<HeartbeatSockets> {
        let port = cluster.ports.heartbeat;
        let local = cluster.nodes.iter().find(|node| node.id == me);
        let local = local.ok_or_else(|| {
            io::Error::new(
                io::ErrorKind::InvalidInput,
                "this node is not in cluster.toml",
            )
        })?;
        let (mut binds, mut sockets) = (Vec::new(), Vec::new());
        let mut of_network = Vec::new();
        for network in &local.networks {
            let bind = SocketAddr::new(network.bind, port);
            // Networks with the same address share a socket.
            let at = binds.iter().position(|known| *known == bind);
            let at = if network.heartbeat && at.is_none() {
                let with_context = |error: io::Error| {
                    let cause = explain_bind_error(&error, bind, Protocol::Udp);
                    io::Error::new(
                        error.kind(),
                        format!("cannot use {bind} for heartbeats: {cause}"),
                    )
                };
                sockets.push(super::bind_udp(bind).map_err(with_context)?);
                binds.push(bind);
                Some(sockets.len() - 1)
            } else {
                at
            };
            of_network.push(at.filter(|_| network.heartbeat));
        }
        // A removed server that is still running must learn that it may no longer serve.
        let others = cluster
            .nodes
            .iter()
            .chain(&cluster.removed_nodes)
            .filter(|node| node.id != me);
        let routes = others.map(|node| {
            let pairs = node.networks.iter().zip(&of_network);
            let route = pairs.map(|(network, socket)| {
                let to = SocketAddr::new(network.advertise, port);
                socket
                    .filter(|_| network.heartbeat)
                    .map(|socket| HeartbeatRoute { socket, to })
            });
            (node.id, route.collect())
        });
        let routes = routes.collect();
        let sealer = DatagramSealer::new(&keys.key_ring()).map_err(io::Error::other)?;
        Ok(HeartbeatSockets {
            me,
            sockets,
            routes,
            sealer: RwLock::new(Arc::new(sealer)),
        })
    }

    fn route(&self, node: NodeId, network: usize) -> Option<HeartbeatRoute> {
        self.routes.get(&node)?.get(network).copied().flatten()
    }

    fn find_nodes_at(&self, address: SocketAddr) -> impl Iterator<Item = NodeId> {
        self.routes.iter().filter_map(move |(&node, routes)| {
            let mut routes = routes.iter().flatten();
            routes
                .any(|route| route.to.ip() == address.ip())
                .then_some(node)
        })
    }

    fn send_removal_notices(&self, notices: &RemovalNotices, to: NodeId) {
        for (network, datagram) in notices.get(to).iter().enumerate() {
            if let Some(route) = self.route(to, network) {
                // The server's next heartbeat causes another attempt.
                let _ = self.sockets[route.socket].send_to(datagram, route.to);
            }
        }
    }

    /// Sends one datagram without blocking. One that cannot be sent is dropped, like any lost
    /// packet.
    fn send(&self, kind: u8, to: NodeId, route: HeartbeatRoute, plain: &[u8]) -> io::Result<()> {
        let sealer = self.sealer.read().clone();
        let sealed = sealer
            .seal(kind, to.0, plain)
            .map_err(|error: DatagramError| io::Error::other(error))?;
        self.sockets[route.socket]
            .send_to(&sealed, route.to)
            .map(|_| ())
    }

    fn send_on_all_networks(&self, kind: u8, to: NodeId, plain: &[u8]) -> io::Result<()> {
        let routes = self.routes.get(&to).map_or(&[][..], |routes| routes);
        let mut outcome = Err(io::Error::new(
            io::ErrorKind::NotFound,
            "cluster.toml configures no heartbeat network between this node and the destination \
             node",
        ));
        for route in routes.iter().flatten() {
            match self.send(kind, to, *route, plain) {
                Ok(()) => outcome = Ok(()),
                Err(error) if outcome.is_err() => outcome = Err(error),
                Err(_) => {}
            }
        }
        outcome
    }
}

/// The name of the epoch file in the state directory.
const EPOCH_FILE: &str = "epoch";

/// Allocates and durably records the epoch of this daemon run, which is higher than all previous
/// ones.
///
/// It is at least the current Unix time in seconds, so that a node that lost its state is not
/// mistaken for a replay.
///
/// # Errors
/// Fails if the state directory cannot be written for a reason other than a full or read-only
/// file system.
pub fn allocate_daemon_run_epoch(state: &Path) -> io::Result<u64> {
    let clock = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| since.as_secs());
    allocate_daemon_run_epoch_at_time(state, clock)
}

fn allocate_daemon_run_epoch_at_time(state: &Path, clock: u64) -> io::Result<u64> {
    let path = state.join(EPOCH_FILE);
    let with_context =
        |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
    let last = match state_file::read_with(&path, || std::fs::read_to_string(&path)) {
        Ok(Some(text)) => text.trim().parse::<u64>().unwrap_or_else(|_| {
            tracing::warn!(
                "the daemon start counter in {} is not a number; resetting it from the system \
                 clock",
                path.display()
            );
            0
        }),
        // The clock replaces a lost counter.
        Ok(None) | Err(_) => 0,
    };
    let next = clock.max(last.saturating_add(1));
    match durable::replace_file_using_spare_file(&path, format!("{next}\n").as_bytes()) {
        // The epoch cannot be recorded. The clock still gives the next run a higher epoch unless it
        // steps back, and that risk is smaller than a daemon that cannot start.
        Err(error) if is_full_or_read_only(&error) => {
            tracing::warn!(
                %error,
                "cannot save the daemon start counter in {} because the file system is full or \
                 read-only; starting anyway",
                path.display()
            );
        }
        written => written.map_err(with_context)?,
    }
    Ok(next)
}

fn is_full_or_read_only(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull
            | io::ErrorKind::QuotaExceeded
            | io::ErrorKind::ReadOnlyFilesystem
    )
}

/// Returns the kernel's boot ID.
///
/// # Errors
/// Fails if `/proc` is not available.
pub fn read_boot_id() -> io::Result<Uuid> {
    let text = procfs::sys::kernel::random::boot_id().map_err(io::Error::other)?;
    text.parse()
        .map_err(|err| io::Error::other(format!("invalid boot ID {text:?}: {err}")))
}

// The heartbeat thread. It blocks only on its sockets and its timer. Contended locks are skipped,
// and events are queued while the channel is full.

/// The receive buffer size, which exceeds any valid datagram.
const BUFFER_LEN: usize = 2048;

/// Returns the event for a numbered datagram, or `None` if its payload is malformed.
fn decode_payload(kind: u8, packet: Packet<'_>) -> Option<HeartbeatEvent> {
    let from = packet.from;
    if kind == KIND_FARM {
        let bytes = packet.bytes.to_vec();
        return Some(HeartbeatEvent::Farm { from, bytes });
    }

    let (generation, module) = packet.bytes.split_first_chunk()?;
    Some(HeartbeatEvent::Resignation {
        from,
        module: std::str::from_utf8(module).ok()?.to_owned(),
        generation: Uuid::from_bytes(*generation),
    })
}

struct TrackedPeer {
    peer: PeerMonitor,
    steady: bool,
    ranking: NetworkRanking,
    window: ReplayWindow,
    /// When the last datagram with an unknown key arrived from one of the peer's addresses.
    unknown_key_at: Option<Moment>,
}

struct HeartbeatThread {
    shared: Arc<HeartbeatShared>,
    profile: Profile,
    me: NodeId,
    keys: SharedKeys,
    servers: SerialTracker,
    ring: KeyRing,
    opener: DatagramOpener,
    peers: BTreeMap<NodeId, TrackedPeer>,
    start: Instant,
    sender: Sender<HeartbeatEvent>,
    pending_events: VecDeque<HeartbeatEvent>,
    invalid_log: LogRateLimiter,
    send_failure_log: LogRateLimiter,
}

impl HeartbeatThread {
    pub fn new(
        shared: Arc<HeartbeatShared>,
        profile: Profile,
        origin: Origin,
        (keys, servers): (SharedKeys, SerialTracker),
        sender: Sender<HeartbeatEvent>,
    ) -> HeartbeatThread {
        let other = |(&node, routes): (&NodeId, &Vec<_>)| {
            let networks = u8::try_from(routes.len()).unwrap_or(u8::MAX);
            let peer = PeerMonitor::new(
                node,
                networks,
                profile,
                origin.epoch,
                origin.boot,
                Duration::ZERO,
            );
            (
                node,
                TrackedPeer {
                    peer,
                    steady: false,
                    ranking: NetworkRanking::default(),
                    window: ReplayWindow::default(),
                    unknown_key_at: None,
                },
            )
        };
        let peers = shared.links.routes.iter().map(other).collect();
        let ring = keys.key_ring();
        let opener = DatagramOpener::new(ring.clone());
        let (start, pending_events) = (Instant::now(), VecDeque::new());
        let (invalid_log, send_failure_log) =
            (LogRateLimiter::default(), LogRateLimiter::default());
        HeartbeatThread {
            shared,
            profile,
            me: origin.me,
            keys,
            servers,
            ring,
            opener,
            peers,
            start,
            sender,
            pending_events,
            invalid_log,
            send_failure_log,
        }
    }

    pub fn run(mut self, woken: &UnixStream) {
        // This affects only the calling thread. Without the privilege, it keeps the normal
        // priority.
        let _priority = super::priority::RaisedPriority::acquire();
        let mut due = Instant::now();
        while !self.shared.stopping.load(Ordering::SeqCst) {
            let now = Instant::now();
            if now >= due {
                // Process datagrams that arrived while this thread was not running before
                // evaluating any timeout.
                self.receive_pending_datagrams();
                self.tick();
                self.shared.pauses.record_heartbeat(Instant::now());
                crate::watchdog::record_progress();
                due = if now >= due + self.profile.heartbeat_interval {
                    now
                } else {
                    due
                } + self.profile.heartbeat_interval;
            } else {
                self.wait_for_datagrams(woken, due - now);
                self.receive_pending_datagrams();
            }
            self.flush_events();
        }
    }

    fn now(&self) -> Moment {
        self.start.elapsed()
    }

    fn wait_for_datagrams(&self, woken: &UnixStream, max_wait: Duration) {
        let mut fds: Vec<PollFd<'_>> = self
            .shared
            .links
            .sockets
            .iter()
            .map(|socket| PollFd::new(socket, PollFlags::IN))
            .collect();
        fds.push(PollFd::new(woken, PollFlags::IN));
        let timeout = Timespec {
            tv_sec: max_wait.as_secs() as i64,
            tv_nsec: max_wait.subsec_nanos().into(),
        };
        // The result does not matter, because the loop checks everything anyway.
        let _ = poll(&mut fds, Some(&timeout));
    }

    fn receive_pending_datagrams(&mut self) {
        // All phases of a key rotation can pass between two ticks.
        self.rekey();
        let mut buffer = [0; BUFFER_LEN];
        for socket in 0..self.shared.links.sockets.len() {
            for _ in 0..limits::DATAGRAM_BATCH {
                match self.shared.links.sockets[socket].recv_from(&mut buffer) {
                    Ok((length, from)) => {
                        let outcome = self.handle_datagram(socket, &mut buffer[..length]);
                        if matches!(outcome, Err(DatagramError::UnknownKey)) {
                            self.record_unknown_key(from);
                            // The warning would advise installing the new key there.
                            if self.is_removed_address(from) {
                                continue;
                            }
                        }
                        if let Err(err) = outcome
                            && let Some(suppressed) = self.invalid_log.try_acquire_permit()
                        {
                            tracing::warn!(
                                %from,
                                similar_messages_suppressed = suppressed,
                                "dropped a heartbeat packet: {err}"
                            );
                        }
                    }
                    Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                    Err(_) => break,
                }
            }
        }
    }

    fn record_unknown_key(&mut self, from: SocketAddr) {
        let now = self.now();
        for node in self.shared.links.find_nodes_at(from) {
            if let Some(other) = self.peers.get_mut(&node) {
                other.unknown_key_at = Some(now);
            }
        }
    }

    /// Returns true if `address` belongs to a removed node, and has not been used again.
    fn is_removed_address(&self, address: SocketAddr) -> bool {
        let mut nodes = self.shared.links.find_nodes_at(address).peekable();
        nodes.peek().is_some() && nodes.all(|node| self.servers.is_removed(node))
    }

    fn handle_datagram(&mut self, socket: usize, datagram: &mut [u8]) -> Result<(), DatagramError> {
        let (kind, plain) = self.opener.open(self.me.0, datagram)?;
        match kind {
            KIND_HEARTBEAT => {
                let heartbeat =
                    Heartbeat::decode(plain).map_err(|_| DatagramError::UnknownProtocol)?;
                self.handle_heartbeat(socket, &heartbeat);
            }
            KIND_FARM | KIND_RESIGNATION => {
                let packet = Packet::decode(plain).ok_or(DatagramError::UnknownProtocol)?;
                let Some(other) = self.peers.get_mut(&packet.from) else {
                    return Err(DatagramError::UnknownProtocol);
                };
                // The replay window is empty after a restart and would accept old datagrams. So
                // also require the sender's daemon run (epoch) to be the one that its heartbeats
                // confirm.
                let is_fresh = other.peer.peer_daemon_epoch() == Some(packet.epoch)
                    && other
                        .window
                        .accept_if_not_replayed(packet.epoch, packet.seq);
                // A resignation stays true, and a sender that receives nothing cannot confirm its
                // run again after a pause.
                if is_fresh || kind == KIND_RESIGNATION {
                    let event =
                        decode_payload(kind, packet).ok_or(DatagramError::UnknownProtocol)?;
                    // If the consumer falls behind, drop these datagrams as the network might.
                    if self.pending_events.len() < limits::MAX_QUEUED_EVENTS {
                        self.pending_events.push_back(event);
                    }
                }
            }
            _ => return Err(DatagramError::UnknownProtocol),
        }
        Ok(())
    }

    /// Handles a heartbeat. It must arrive on the socket of the network that it names, so that one
    /// network cannot make another appear to be up.
    fn handle_heartbeat(&mut self, socket: usize, heartbeat: &Heartbeat) {
        let is_right_socket = self
            .shared
            .links
            .route(heartbeat.from, usize::from(heartbeat.network))
            .is_some_and(|route| route.socket == socket);
        let now = self.now();
        if let Some(other) = self
            .peers
            .get_mut(&heartbeat.from)
            .filter(|_| is_right_socket)
        {
            match self.servers.classify_sender_as_current_or_replaced(
                heartbeat.from,
                heartbeat.servers,
                &mut self.pending_events,
            ) {
                SenderKind::Stale => return,
                SenderKind::Successor => {
                    other.peer.forget_peer_daemon_run();
                    other.window = ReplayWindow::default();
                }
                SenderKind::Same => {}
            }
            let changes = other.peer.handle_heartbeat(heartbeat, now);
            if changes.contains(&PeerChange::Restarted) {
                other.window = ReplayWindow::default();
            }
            for change in changes {
                self.queue_peer_change_event(heartbeat.from, change);
            }
        }
    }

    /// Queues a peer change. Only the latest state version matters, so at most one is queued per
    /// node.
    fn queue_peer_change_event(&mut self, node: NodeId, change: PeerChange) {
        if matches!(change, PeerChange::StateVersion(_)) {
            let outdated = |event: &HeartbeatEvent| {
                matches!(
                    event,
                    HeartbeatEvent::Change { node: of, change: PeerChange::StateVersion(_) }
                        if *of == node
                )
            };
            self.pending_events.retain(|event| !outdated(event));
        }
        self.pending_events
            .push_back(HeartbeatEvent::Change { node, change });
    }

    fn tick(&mut self) {
        self.rekey();
        let now = self.now();
        let mut stalled: Option<Stall> = None;
        let mut views = BTreeMap::new();
        for (&node, other) in &mut self.peers {
            if self.servers.is_removed(node) {
                continue;
            }
            let (changes, stall) = other.peer.tick(now);
            stalled = [stalled, stall]
                .into_iter()
                .flatten()
                .max_by_key(|stall| stall.late);
            self.pending_events.extend(
                changes
                    .into_iter()
                    .map(|change| HeartbeatEvent::Change { node, change }),
            );
            let steady = other.peer.is_peer_stably_reachable(now);
            if std::mem::replace(&mut other.steady, steady) != steady {
                self.pending_events
                    .push_back(HeartbeatEvent::Steady { node, steady });
            }
            let links: Vec<LinkView> = other
                .peer
                .link_statuses()
                .map(|(network, state, silence)| LinkView {
                    network,
                    state,
                    silence,
                    loss: other.peer.packet_loss(network),
                })
                .collect();
            let ranking = NetworkRanking::new(
                links
                    .iter()
                    .map(|link| (link.network, link.state, link.loss)),
            );
            if other.ranking != ranking {
                other.ranking = ranking.clone();
                self.pending_events
                    .push_back(HeartbeatEvent::Ranking { node, ranking });
            }
            views.insert(
                node,
                PeerView {
                    presence: other.peer.reachability(),
                    links,
                    uses_unknown_key: other
                        .unknown_key_at
                        .is_some_and(|at| now.saturating_sub(at) < self.profile.promote),
                },
            );
        }
        if let Some(stall) = stalled {
            tracing::warn!(
                paused_ms = stall.late.as_millis() as u64,
                may_have_been_declared_lost = stall.suspect,
                "the daemon did not run for a while (this node was overloaded or paused)"
            );
        }
        if let Some(mut shared) = self.shared.views.try_lock() {
            *shared = views;
        }
        self.send_heartbeats();
    }

    fn send_heartbeats(&mut self) {
        let state_version = self.shared.state_version.load(Ordering::Relaxed);
        let links = &self.shared.links;
        for (&node, other) in &mut self.peers {
            if self.servers.is_removed(node)
                && other.unknown_key_at.take().is_some()
                && let Some(notices) = self.shared.removal_notices.get()
            {
                links.send_removal_notices(notices, node);
                continue;
            }
            if self.servers.is_removed(node) && !self.servers.has_old_server_reappeared(node) {
                continue;
            }
            for network in 0..links.routes.get(&node).map_or(0, Vec::len) {
                let Some(route) = links.route(node, network) else {
                    continue;
                };
                let Some(heartbeat) =
                    other
                        .peer
                        .build_next_heartbeat(self.me, network as u8, state_version)
                else {
                    continue;
                };
                let heartbeat = Heartbeat {
                    servers: self.servers.server_serials_to_send(node),
                    ..heartbeat
                };
                if let Err(error) = links.send(KIND_HEARTBEAT, node, route, &heartbeat.encode())
                    && let Some(suppressed) = self.send_failure_log.try_acquire_permit()
                {
                    tracing::warn!(
                        %error,
                        similar_messages_suppressed = suppressed,
                        "failed to send a heartbeat to {}",
                        route.to
                    );
                }
            }
        }
    }

    /// Switches to new keys if they were replaced since the last call.
    fn rekey(&mut self) {
        let ring = self.keys.key_ring();
        if ring == self.ring {
            return;
        }
        match DatagramSealer::new(&ring) {
            Ok(sealer) => {
                *self.shared.links.sealer.write() = Arc::new(sealer);
                self.opener.replace_keys(ring.clone());
                self.ring = ring;
            }
            Err(error) => {
                tracing::error!(%error, "failed to switch heartbeats to the new keys; will retry")
            }
        }
    }

    fn flush_events(&mut self) {
        while let Some(event) = self.pending_events.pop_front() {
            match self.sender.try_send(event) {
                Ok(()) => {}
                Err(TrySendError::Full(event)) => {
                    self.pending_events.push_front(event);
                    return;
                }
                Err(TrySendError::Disconnected(_)) => self.pending_events.clear(),
            }
        }
    }
}
