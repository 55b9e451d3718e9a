//! Heartbeats in the real world: sockets, a clock, and a thread that does nothing else. What is thought about them is
//! [`crate::heartbeat`]'s.
//!
//! Datagrams of farms use the same sockets: they are small, may be lost, and want to be where it is known who is there.

mod farm;
#[cfg(test)]
mod tests;

use super::{Keys, Serials, limits};
use crate::config::Cluster;
use crate::heartbeat::{Beat, LinkState, Peer, PeerChange, Presence, Profile, Stall};
use crate::{Moment, NodeId, durable};
use crossbeam::channel::{Sender, TrySendError};
#[doc(hidden)] // Public only for the fuzz targets.
pub use farm::{Packet, Window};
use farm::{Servers, Speaker};
use fsrepl::places::Quiet;
use fsrepl::wire::KeyRing;
use fsrepl::wire::datagram::{DatagramError, DatagramOpener, DatagramSealer};
use parking_lot::{Mutex, RwLock};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Write};
use std::net::{SocketAddr, UdpSocket};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use uuid::Uuid;

/// A heartbeat.
const BEAT: u8 = 1;
/// A datagram of a farm.
const FARM: u8 = 2;

/// What happens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BeatEvent {
    /// Something about another node has changed.
    Change {
        node: NodeId,
        /// What.
        change: PeerChange,
    },
    /// Another node has been there long enough for what can wait, or no longer is.
    Steady {
        node: NodeId,
        /// Whether it is.
        steady: bool,
    },
    /// This process did not run for a while: what it thinks it knows is old.
    Stall(Stall),
    /// Another server was put in this one's place: others expect the one of this number.
    Replaced {
        /// Who says so.
        by: NodeId,
        /// Number of the server that counts.
        serial: u32,
    },
    /// A server that was replaced is there again under its node's name; nothing of it is taken.
    Stale {
        node: NodeId,
        /// Number of the server that counts.
        serial: u32,
    },
    /// From a farm on another node, each datagram once.
    Farm {
        from: NodeId,
        /// What [`Beats::send_farm`] was given there.
        bytes: Vec<u8>,
    },
}

/// One network to another node, as it is now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkView {
    /// The network's place in `cluster.toml`.
    pub network: u8,
    /// What is known of it.
    pub state: LinkState,
    /// How long nothing was heard on it while this node listened.
    pub silence: Duration,
}

/// What is known of another node.
#[derive(Clone, Debug)]
struct PeerView {
    presence: Presence,
    links: Vec<LinkView>,
}

/// Beats until it is dropped.
pub struct Beats {
    shared: Arc<BeatsShared>,
    wake: UnixStream,
    thread: Option<JoinHandle<()>>,
}

/// Of the thread and of those who ask.
struct BeatsShared {
    links: BeatSockets,
    epoch: u64,
    facts: AtomicU64,
    farm: AtomicU64,
    ended: AtomicBool,
    views: Mutex<BTreeMap<NodeId, PeerView>>,
}

/// Who starts beating.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    pub me: NodeId,
    /// Of [`next_epoch`]: on disk before the first beat.
    pub epoch: u64,
    /// Of [`boot_id`].
    pub boot: Uuid,
}

impl Beats {
    /// Begins. Events go to `sender`; a full channel delays them and never this thread.
    ///
    /// # Errors
    /// A network's address that cannot be used, by name; no node `me`; no random bytes.
    pub fn start(
        cluster: &Cluster,
        origin: Origin,
        (keys, serials): (Keys, Serials),
        sender: Sender<BeatEvent>,
    ) -> io::Result<Beats> {
        let links = BeatSockets::open(cluster, origin.me, &keys)?;
        let views = Mutex::default();
        let (facts, farm, ended) = (AtomicU64::new(0), AtomicU64::new(0), AtomicBool::new(false));
        let shared = Arc::new(BeatsShared {
            links,
            epoch: origin.epoch,
            facts,
            farm,
            ended,
            views,
        });
        let (wake, woken) = UnixStream::pair()?;
        let runner = Runner::new(
            shared.clone(),
            cluster.profile,
            origin,
            (keys, Servers::new(cluster, origin.me, serials)),
            sender,
        );
        let thread = std::thread::Builder::new()
            .name("beats".into())
            .spawn(move || runner.run(&woken))?;
        Ok(Beats {
            shared,
            wake,
            thread: Some(thread),
        })
    }

    /// The number of this start of the daemon.
    pub fn epoch(&self) -> u64 {
        self.shared.epoch
    }

    /// The other nodes are told of this version of what this node tells of its modules.
    pub fn set_facts(&self, version: u64) {
        self.shared.facts.store(version, Ordering::Relaxed);
    }

    /// Whether a node is there. Of oneself and of unknown ones nothing is known.
    pub fn presence(&self, node: NodeId) -> Presence {
        self.shared
            .views
            .lock()
            .get(&node)
            .map_or(Presence::Unknown, |view| view.presence)
    }

    /// The networks to a node.
    pub fn links(&self, node: NodeId) -> Vec<LinkView> {
        self.shared
            .views
            .lock()
            .get(&node)
            .map_or_else(Vec::new, |view| view.links.clone())
    }

    /// Sends bytes to the farms of another node over every network; they arrive once or not at all.
    ///
    /// # Errors
    /// More than [`limits::FARM`] bytes, no such node, or no network that takes it.
    pub fn send_farm(&self, to: NodeId, bytes: &[u8]) -> io::Result<()> {
        if bytes.len() > limits::FARM {
            let told = format!(
                "a datagram of {} bytes is too long: at most {}",
                bytes.len(),
                limits::FARM
            );
            return Err(io::Error::new(io::ErrorKind::InvalidInput, told));
        }
        let seq = self.shared.farm.fetch_add(1, Ordering::Relaxed) + 1;
        let packet = Packet {
            from: self.shared.links.me,
            epoch: self.shared.epoch,
            seq,
            bytes,
        };
        self.shared
            .links
            .send_everywhere(FARM, to, &packet.encode())
    }

    /// Ports in use, in order of networks: of interest when the port was 0.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.shared
            .links
            .sockets
            .iter()
            .filter_map(|socket| socket.local_addr().ok())
            .collect()
    }
}

impl Drop for Beats {
    fn drop(&mut self) {
        self.shared.ended.store(true, Ordering::SeqCst);
        let _ = self.wake.write_all(&[0]);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// A way to a node over one network.
#[derive(Clone, Copy, Debug)]
struct BeatRoute {
    socket: usize,
    to: SocketAddr,
}

/// Sockets, and what is sealed on them.
struct BeatSockets {
    me: NodeId,
    sockets: Vec<UdpSocket>,
    /// Per node and network; none where the network carries no beats.
    routes: BTreeMap<NodeId, Vec<Option<BeatRoute>>>,
    sealer: RwLock<Arc<DatagramSealer>>,
}

impl BeatSockets {
    fn open(cluster: &Cluster, me: NodeId, keys: &Keys) -> io::Result<BeatSockets> {
        let port = cluster.ports.heartbeat;
        let own = cluster.nodes.iter().find(|node| node.id == me);
        let own = own.ok_or_else(|| {
            io::Error::new(
                io::ErrorKind::InvalidInput,
                "this node is not in cluster.toml",
            )
        })?;
        let (mut binds, mut sockets) = (Vec::new(), Vec::new());
        let mut of_network = Vec::new();
        for network in &own.networks {
            let bind = SocketAddr::new(network.bind, port);
            // Networks of one address share a socket.
            let at = binds.iter().position(|known| *known == bind);
            let at = if network.heartbeat && at.is_none() {
                let told = |error: io::Error| {
                    io::Error::new(
                        error.kind(),
                        format!("cannot use {bind} for heartbeats: {error}"),
                    )
                };
                sockets.push(super::datagrams(bind).map_err(told)?);
                binds.push(bind);
                Some(sockets.len() - 1)
            } else {
                at
            };
            of_network.push(at.filter(|_| network.heartbeat));
        }
        let others = cluster.nodes.iter().filter(|node| node.id != me);
        let routes = others.map(|node| {
            let pairs = node.networks.iter().zip(&of_network);
            let route = pairs.map(|(network, socket)| {
                let to = SocketAddr::new(network.advertise, port);
                socket
                    .filter(|_| network.heartbeat)
                    .map(|socket| BeatRoute { socket, to })
            });
            (node.id, route.collect())
        });
        let routes = routes.collect();
        let sealer = DatagramSealer::new(&keys.ring()).map_err(io::Error::other)?;
        Ok(BeatSockets {
            me,
            sockets,
            routes,
            sealer: RwLock::new(Arc::new(sealer)),
        })
    }

    fn route(&self, node: NodeId, network: usize) -> Option<BeatRoute> {
        self.routes.get(&node)?.get(network).copied().flatten()
    }

    /// Never blocks; what cannot be sent is lost, as on a network.
    fn send(&self, kind: u8, to: NodeId, route: BeatRoute, plain: &[u8]) -> io::Result<()> {
        let sealer = self.sealer.read().clone();
        let sealed = sealer
            .seal(kind, to.0, plain)
            .map_err(|error: DatagramError| io::Error::other(error))?;
        self.sockets[route.socket]
            .send_to(&sealed, route.to)
            .map(|_| ())
    }

    fn send_everywhere(&self, kind: u8, to: NodeId, plain: &[u8]) -> io::Result<()> {
        let routes = self.routes.get(&to).map_or(&[][..], |routes| routes);
        let mut outcome = Err(io::Error::new(
            io::ErrorKind::NotFound,
            "no network with heartbeats leads to this node",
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

/// In the state directory.
const FILE: &str = "epoch";

/// The number of this start: higher than those of all starts before it, on disk when this returns. It is at least the seconds of the
/// clock, so that a node that lost its state is not taken for a replay of itself.
///
/// # Errors
/// The state directory cannot be written, for another reason than a full disk.
pub fn next_epoch(state: &Path) -> io::Result<u64> {
    let clock = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| since.as_secs());
    next_after(state, clock)
}

fn next_after(state: &Path, clock: u64) -> io::Result<u64> {
    let path = state.join(FILE);
    let told =
        |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
    let last = match std::fs::read_to_string(&path) {
        Ok(text) => text.trim().parse::<u64>().unwrap_or_else(|_| {
            tracing::warn!(
                "{} holds no number: the clock is used instead",
                path.display()
            );
            0
        }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
        Err(error) if error.kind() == io::ErrorKind::InvalidData => 0,
        Err(error) => return Err(told(error)),
    };
    let next = clock.max(last.saturating_add(1));
    match durable::renew(&path, format!("{next}\n").as_bytes()) {
        // No room was set aside for it. The clock gives the next start a higher one, unless it steps back.
        // A node whose daemon does not start is worse off.
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
            ) =>
        {
            tracing::warn!(%error, "{} could not be written: make room there", path.display());
        }
        written => written.map_err(told)?,
    }
    Ok(next)
}

/// The kernel's number of this boot.
///
/// # Errors
/// No `/proc`.
pub fn boot_id() -> io::Result<Uuid> {
    let path = "/proc/sys/kernel/random/boot_id";
    let told = |why: String| io::Error::other(format!("{path}: {why}"));
    let text = std::fs::read_to_string(path).map_err(|error| told(error.to_string()))?;
    text.trim()
        .parse()
        .map_err(|error: uuid::Error| told(error.to_string()))
}

// The thread. It never waits for anything but its sockets and its clock: locks are only tried, events go to a list when nobody takes them.

/// More than any datagram of ours.
const BUFFER: usize = 2048;

struct BeatPeer {
    peer: Peer,
    steady: bool,
    window: Window,
}

struct Runner {
    shared: Arc<BeatsShared>,
    profile: Profile,
    me: NodeId,
    keys: Keys,
    servers: Servers,
    ring: KeyRing,
    opener: DatagramOpener,
    others: BTreeMap<NodeId, BeatPeer>,
    start: Instant,
    sender: Sender<BeatEvent>,
    waiting: VecDeque<BeatEvent>,
    nonsense: Quiet,
    unsent: Quiet,
}

impl Runner {
    pub fn new(
        shared: Arc<BeatsShared>,
        profile: Profile,
        origin: Origin,
        (keys, servers): (Keys, Servers),
        sender: Sender<BeatEvent>,
    ) -> Runner {
        let other = |(&node, routes): (&NodeId, &Vec<_>)| {
            let networks = u8::try_from(routes.len()).unwrap_or(u8::MAX);
            let peer = Peer::new(
                node,
                networks,
                profile,
                origin.epoch,
                origin.boot,
                Duration::ZERO,
            );
            (
                node,
                BeatPeer {
                    peer,
                    steady: false,
                    window: Window::default(),
                },
            )
        };
        let others = shared.links.routes.iter().map(other).collect();
        let ring = keys.ring();
        let opener = DatagramOpener::new(ring.clone());
        let (start, waiting) = (Instant::now(), VecDeque::new());
        let (nonsense, unsent) = (Quiet::default(), Quiet::default());
        Runner {
            shared,
            profile,
            me: origin.me,
            keys,
            servers,
            ring,
            opener,
            others,
            start,
            sender,
            waiting,
            nonsense,
            unsent,
        }
    }

    pub fn run(mut self, woken: &UnixStream) {
        // Of this thread alone. Without the privilege it runs as all others do.
        let _ = rustix::process::setpriority_process(None, -20);
        let mut due = Instant::now();
        while !self.shared.ended.load(Ordering::SeqCst) {
            let now = Instant::now();
            if now >= due {
                // What was sent to us while we did not run is heard before anybody is judged.
                self.receive_all();
                self.tick();
                due = if now >= due + self.profile.pulse {
                    now
                } else {
                    due
                } + self.profile.pulse;
            } else {
                self.wait(woken, due - now);
                self.receive_all();
            }
            self.tell_waiting();
        }
    }

    fn now(&self) -> Moment {
        self.start.elapsed()
    }

    fn wait(&self, woken: &UnixStream, longest: Duration) {
        let mut fds: Vec<PollFd<'_>> = self
            .shared
            .links
            .sockets
            .iter()
            .map(|socket| PollFd::new(socket, PollFlags::IN))
            .collect();
        fds.push(PollFd::new(woken, PollFlags::IN));
        let timeout = Timespec {
            tv_sec: longest.as_secs() as i64,
            tv_nsec: longest.subsec_nanos().into(),
        };
        // Interrupted or not: the loop looks at everything anyway.
        let _ = poll(&mut fds, Some(&timeout));
    }

    fn receive_all(&mut self) {
        let mut buffer = [0; BUFFER];
        for socket in 0..self.shared.links.sockets.len() {
            for _ in 0..limits::DATAGRAMS_AT_ONCE {
                match self.shared.links.sockets[socket].recv_from(&mut buffer) {
                    Ok((length, from)) => {
                        if let Err(why) = self.receive(socket, &mut buffer[..length])
                            && let Some(unsaid) = self.nonsense.say()
                        {
                            tracing::warn!(%from, unsaid, "a datagram was not taken: {why}");
                        }
                    }
                    Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                    Err(_) => break,
                }
            }
        }
    }

    fn receive(&mut self, socket: usize, datagram: &mut [u8]) -> Result<(), DatagramError> {
        let (kind, plain) = self.opener.open(self.me.0, datagram)?;
        match kind {
            BEAT => {
                let beat = Beat::decode(plain).map_err(|_| DatagramError::Stranger)?;
                self.beat(socket, &beat);
            }
            FARM => {
                let packet = Packet::decode(plain).ok_or(DatagramError::Stranger)?;
                let Some(other) = self.others.get_mut(&packet.from) else {
                    return Err(DatagramError::Stranger);
                };
                // The window of a start of ours is empty: only the beats tell a node that is there from a recording.
                if other.peer.epoch() == Some(packet.epoch)
                    && other.window.take(packet.epoch, packet.seq)
                {
                    let event = BeatEvent::Farm {
                        from: packet.from,
                        bytes: packet.bytes.to_vec(),
                    };
                    // Behind a reader that does not keep up they are lost, as on a network.
                    if self.waiting.len() < limits::EVENTS_KEPT {
                        self.waiting.push_back(event);
                    }
                }
            }
            _ => return Err(DatagramError::Stranger),
        }
        Ok(())
    }

    /// A beat counts for the network whose socket it came to, so that one network cannot speak for another one.
    fn beat(&mut self, socket: usize, beat: &Beat) {
        let right_place = self
            .shared
            .links
            .route(beat.from, usize::from(beat.network))
            .is_some_and(|route| route.socket == socket);
        let now = self.now();
        if let Some(other) = self.others.get_mut(&beat.from).filter(|_| right_place) {
            match self
                .servers
                .hear(beat.from, beat.servers, &mut self.waiting)
            {
                Speaker::Stale => return,
                Speaker::Successor => {
                    other.peer.successor();
                    other.window = Window::default();
                }
                Speaker::Same => {}
            }
            let changes = other.peer.receive(beat, now);
            if changes.contains(&PeerChange::Restarted) {
                other.window = Window::default();
            }
            for change in changes {
                self.changed(beat.from, change);
            }
        }
    }

    /// Of versions the last one counts, so a reader that does not keep up finds one of each node.
    fn changed(&mut self, node: NodeId, change: PeerChange) {
        if matches!(change, PeerChange::Facts(_)) {
            let outdated = |event: &BeatEvent| matches!(event, BeatEvent::Change { node: of, change: PeerChange::Facts(_) } if *of == node);
            self.waiting.retain(|event| !outdated(event));
        }
        self.waiting.push_back(BeatEvent::Change { node, change });
    }

    fn tick(&mut self) {
        self.rekey();
        let now = self.now();
        let mut stalled: Option<Stall> = None;
        let mut views = BTreeMap::new();
        for (&node, other) in &mut self.others {
            let (changes, stall) = other.peer.tick(now);
            stalled = [stalled, stall]
                .into_iter()
                .flatten()
                .max_by_key(|stall| stall.late);
            self.waiting.extend(
                changes
                    .into_iter()
                    .map(|change| BeatEvent::Change { node, change }),
            );
            let steady = other.peer.steady(now);
            if std::mem::replace(&mut other.steady, steady) != steady {
                self.waiting.push_back(BeatEvent::Steady { node, steady });
            }
            let links = other
                .peer
                .links()
                .map(|(network, state, silence)| LinkView {
                    network,
                    state,
                    silence,
                })
                .collect();
            views.insert(
                node,
                PeerView {
                    presence: other.peer.presence(),
                    links,
                },
            );
        }
        if let Some(stall) = stalled {
            tracing::warn!(late = ?stall.late, suspect = stall.suspect, "this process did not run for a while");
            self.waiting.push_back(BeatEvent::Stall(stall));
        }
        if let Some(mut shared) = self.shared.views.try_lock() {
            *shared = views;
        }
        self.speak();
    }

    fn speak(&mut self) {
        let facts = self.shared.facts.load(Ordering::Relaxed);
        let links = &self.shared.links;
        for (&node, other) in &mut self.others {
            for network in 0..links.routes.get(&node).map_or(0, Vec::len) {
                let Some(route) = links.route(node, network) else {
                    continue;
                };
                let Some(beat) = other.peer.beat(self.me, network as u8, facts) else {
                    continue;
                };
                let beat = Beat {
                    servers: self.servers.say(node),
                    ..beat
                };
                if let Err(error) = links.send(BEAT, node, route, &beat.encode())
                    && let Some(unsaid) = self.unsent.say()
                {
                    tracing::warn!(%error, unsaid, "a heartbeat to {} could not be sent", route.to);
                }
            }
        }
    }

    /// Keys may have been replaced since the last pulse.
    fn rekey(&mut self) {
        let ring = self.keys.ring();
        if ring == self.ring {
            return;
        }
        match DatagramSealer::new(&ring) {
            Ok(sealer) => {
                *self.shared.links.sealer.write() = Arc::new(sealer);
                self.opener.replace(ring.clone());
                self.ring = ring;
            }
            Err(error) => tracing::error!(%error, "the new keys cannot be used for heartbeats yet"),
        }
    }

    fn tell_waiting(&mut self) {
        while let Some(event) = self.waiting.pop_front() {
            match self.sender.try_send(event) {
                Ok(()) => {}
                Err(TrySendError::Full(event)) => {
                    self.waiting.push_front(event);
                    return;
                }
                Err(TrySendError::Disconnected(_)) => self.waiting.clear(),
            }
        }
    }
}
