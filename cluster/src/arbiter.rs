//! Requests permission for this node to continue without its peer.
//!
//! [`LeadRequest`] is the pure state machine that chooses the requests and interprets the
//! responses. This module sends the requests over every network and waits for the result.

use crate::fencer::Fencer;
use crate::net::priority::RaisedPriority;
use crate::net::{Client, Message, NodeIdentity, Serials, SharedKeys};
use crate::witness::{EtcdSettings, WitnessClient};
use cluster_api::keys::KeyFingerprints;
use cluster_api::keys::compute_ring_fingerprints;
use cluster_config::VirtualIp;
use cluster_core::NodeId;
use cluster_core::heartbeat::Profile;
use cluster_core::quorum::witness::WitnessRequest;
use cluster_core::quorum::{
    ArbitrationEvent, ArbitrationMessage, ConsentRequest, Granter, LeadDecision as Answered,
    LeadRequest, PeerLoss, QuorumKind, tiebreaker,
};
use cluster_core::replica::{Candidate, Generation};
use crossbeam::channel::{Sender, unbounded};
use fsrepl_net::wire::{KeyError, KeyRing};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use uuid::Uuid;
use vip::host::Snapshot;
use vip::probe::is_any_answered;

pub use crate::net::ping::ping;

/// The minimum timeout of one request on one network. The peer must write to its disk before it
/// responds.
const MIN_REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// The bounds of [`witness_request_timeout`]. An interval of the probes and two attempts must fit
/// into their detection time.
const WITNESS_REQUEST_TIMEOUT: (Duration, Duration) =
    (Duration::from_secs(5), Duration::from_secs(10));
/// The minimum and maximum interval at which a pending arbitration is re-evaluated.
const POLL_INTERVAL: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(50));

/// Returns the time in which a witness or etcd must accept a connection and complete a write, both
/// in an arbitration and in the probe that predicts it.
pub fn witness_request_timeout(profile: &Profile) -> Duration {
    let (min, max) = WITNESS_REQUEST_TIMEOUT;
    let timeout = profile.witness_timeout.clamp(min, max);
    timeout.min(profile.suspend_timeout)
}

/// The configured quorum and the settings needed to reach it.
#[derive(Clone, Debug)]
pub enum QuorumClient {
    /// No quorum is configured.
    None,
    /// An `understudy witness` server.
    Witness {
        /// The witness's address.
        address: SocketAddr,
        /// The keys from the witness's key file.
        keys: SharedKeys,
    },
    /// An etcd cluster that stores the witness's records.
    Etcd(EtcdSettings),
    /// An address that responds to pings.
    Tiebreaker {
        /// The address to ping, usually the router's.
        address: IpAddr,
    },
}

impl QuorumClient {
    /// Builds the quorum settings from the configuration of `cluster`, reading the witness's key
    /// file. `state` is the node's state directory.
    pub fn from_config(
        configured: &cluster_config::Quorum,
        cluster: &str,
        state: &Path,
    ) -> Result<QuorumClient, KeyError> {
        Ok(match configured {
            cluster_config::Quorum::Disabled => QuorumClient::None,
            cluster_config::Quorum::Tiebreaker { address } => {
                QuorumClient::Tiebreaker { address: *address }
            }
            cluster_config::Quorum::Witness { address, key_file } => QuorumClient::Witness {
                address: *address,
                keys: KeyRing::load(key_file)?.into(),
            },
            cluster_config::Quorum::Etcd(etcd) => {
                QuorumClient::Etcd(EtcdSettings::new(etcd.clone(), cluster, state))
            }
        })
    }

    /// Returns the fingerprint of the witness keys, or `None` for other kinds of quorum.
    pub fn key_fingerprint(&self) -> Option<KeyFingerprints> {
        match self {
            QuorumClient::Witness { keys, .. } => Some(compute_ring_fingerprints(&keys.key_ring())),
            QuorumClient::None | QuorumClient::Etcd(_) | QuorumClient::Tiebreaker { .. } => None,
        }
    }

    pub fn kind(&self) -> QuorumKind {
        match self {
            QuorumClient::None => QuorumKind::None,
            QuorumClient::Witness { .. } | QuorumClient::Etcd(_) => QuorumKind::Witness,
            QuorumClient::Tiebreaker { .. } => QuorumKind::Tiebreaker,
        }
    }
}

/// The settings of a [`ClusterArbiter`].
#[derive(Clone, Debug)]
pub struct ArbiterSettings {
    /// The identity that this node presents to other nodes.
    pub local: NodeIdentity,
    /// The peer's node ID.
    pub peer: NodeId,
    /// The addresses of the peer's daemon, one per network, in the configured order of the
    /// networks.
    pub peer_addresses: Vec<SocketAddr>,
    /// The cluster's keys.
    pub keys: SharedKeys,
    /// The serial number of each node, which is raised when its server is replaced. A peer that
    /// presents a lower number is a replaced server and is rejected.
    pub serials: Serials,
    /// The module's name.
    pub module: String,
    /// The quorum that decides if the peer does not respond.
    pub quorum: QuorumClient,
    /// The timing profile.
    pub profile: Profile,
}

/// The result of arbitration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ArbiterDecision {
    /// This node may be primary and begin the requested data generation.
    Granted {
        /// The party that granted the request.
        by: Granter,
        /// The data generations that the peer had requested for itself and has now abandoned. They
        /// must be recorded as past generations.
        superseded: Vec<Generation>,
    },
    /// The request was refused, because the peer has newer data or another generation has already
    /// been granted.
    Refused {
        /// The reason, for the operator.
        reason: String,
        /// A later generation that neither node has, if that is the reason.
        missing: Option<Generation>,
    },
    /// Another host answers for a virtual IP, so the tiebreaker must not decide.
    AddressAnswered,
    /// No response arrived within [`Profile::suspend_timeout`]. Suspended I/O requests must fail,
    /// and arbitration may be retried.
    SuspendTimeout,
    /// The caller cancelled the request.
    Cancelled,
}

/// Performs arbitration for one module. It can be shared between threads.
pub struct ClusterArbiter {
    module: String,
    profile: Profile,
    kind: QuorumKind,
    /// One client for each network. All are queried concurrently.
    peers: Vec<Arc<Client>>,
    quorum: QuorumHandle,
    /// Powers off the peer. `None` unless fencing takes the place of a quorum.
    fencer: Option<Arc<Fencer>>,
    /// True if neither the quorum nor the fence agent may be used.
    is_suspended: bool,
    /// The addresses that must not answer before the tiebreaker allows a takeover.
    virtual_ips: Vec<VirtualIp>,
}

/// A handle to the quorum.
#[derive(Clone)]
pub enum QuorumHandle {
    NoQuorum,
    /// A witness server or etcd, which keeps a record for each module.
    Witness(Arc<WitnessClient>),
    /// An address that only responds to pings and keeps no state.
    Tiebreaker(IpAddr),
}

impl QuorumHandle {
    /// Creates the handle. It connects on the first request.
    pub fn new(quorum: &QuorumClient) -> QuorumHandle {
        match quorum {
            QuorumClient::None => QuorumHandle::NoQuorum,
            QuorumClient::Witness { address, keys } => {
                QuorumHandle::Witness(Arc::new(WitnessClient::new(*address, keys.clone())))
            }
            QuorumClient::Etcd(settings) => {
                QuorumHandle::Witness(Arc::new(WitnessClient::with_etcd(settings.clone())))
            }
            QuorumClient::Tiebreaker { address } => QuorumHandle::Tiebreaker(*address),
        }
    }

    /// Returns the witness client, or `None` for other kinds of quorum.
    pub fn witness(&self) -> Option<&Arc<WitnessClient>> {
        match self {
            QuorumHandle::Witness(witness) => Some(witness),
            _ => None,
        }
    }
}

impl ClusterArbiter {
    /// Creates an arbiter. It connects on the first request.
    pub fn new(settings: ArbiterSettings) -> ClusterArbiter {
        let ArbiterSettings {
            local,
            peer,
            peer_addresses,
            keys,
            serials,
            module,
            quorum,
            profile,
        } = settings;
        let client = |address| {
            Arc::new(Client::new_rejecting_replaced_machines(
                local.clone(),
                Some(peer),
                vec![address],
                keys.clone(),
                serials.clone(),
            ))
        };
        let kind = quorum.kind();
        let quorum = QuorumHandle::new(&quorum);
        ClusterArbiter {
            module,
            profile,
            kind,
            peers: peer_addresses.into_iter().map(client).collect(),
            quorum,
            fencer: None,
            is_suspended: false,
            virtual_ips: Vec::new(),
        }
    }

    /// Sets the fencer that powers off an unresponsive peer before this node may continue, for a
    /// cluster without a quorum.
    pub fn with_fencer(self, fencer: Option<Arc<Fencer>>) -> ClusterArbiter {
        ClusterArbiter { fencer, ..self }
    }

    /// Excludes the quorum and the fence agent from all decisions if `is_suspended` is true.
    pub fn with_suspension(self, is_suspended: bool) -> ClusterArbiter {
        ClusterArbiter {
            is_suspended,
            ..self
        }
    }

    /// Sets the module's virtual IPs, which a takeover under a tiebreaker probes first.
    pub fn with_virtual_ips(self, virtual_ips: Vec<VirtualIp>) -> ClusterArbiter {
        ClusterArbiter {
            virtual_ips,
            ..self
        }
    }

    /// Returns the witness client, for requests made during normal operation.
    pub fn witness(&self) -> Option<&Arc<WitnessClient>> {
        self.quorum.witness()
    }

    /// Requests permission to begin generation `next` of the replicated set `set`. The requesting
    /// node, `candidate`, must already have recorded this intent on disk.
    ///
    /// Blocks until there is a decision, the suspend timeout expires, or `is_cancelled` returns
    /// true. `is_peer_alive` reports whether the peer's heartbeats are being received.
    pub fn request_new_generation(
        &self,
        set: Uuid,
        candidate: Candidate,
        next: Generation,
        loss: PeerLoss,
        is_peer_alive: &dyn Fn() -> bool,
        is_cancelled: &dyn Fn() -> bool,
    ) -> ArbiterDecision {
        let query = ConsentRequest {
            from: candidate,
            next,
        };
        // A gap between the pings would rule the tiebreaker out.
        let _priority = (self.kind == QuorumKind::Tiebreaker).then(RaisedPriority::acquire);
        let start = Instant::now();
        let (event_sender, event_receiver) = unbounded();
        let round = Round::new(self, set, event_sender);
        let mut request = LeadRequest::new(self.kind, self.profile, query, Duration::ZERO, loss)
            .with_arbiter_suspended(self.is_suspended);
        if let Some(fencer) = &self.fencer {
            request = request.with_fencing(fencer.delay_before_fencing(), loss.since_contact);
        }
        let tick = (self.profile.consent_timeout / 4).clamp(POLL_INTERVAL.0, POLL_INTERVAL.1);
        let stall_threshold = self
            .profile
            .consent_timeout
            .max(self.profile.heartbeat_interval * 3);
        let (mut event, mut last_iteration) = (ArbitrationEvent::Tick, Duration::ZERO);
        loop {
            let now = start.elapsed();
            if now.saturating_sub(last_iteration) > stall_threshold {
                // A long gap between two iterations means that this process was paused, so it
                // cannot tell how long the peer has been silent. Start measuring again.
                request = request.restart_after_process_stall(now);
            }
            last_iteration = now;
            let (sends, decision) = request.handle_event(now, event);
            if let Some(decision) = decision {
                return decision.into();
            }
            sends.into_iter().for_each(|send| round.send_message(send));
            if is_cancelled() {
                return ArbiterDecision::Cancelled;
            }
            if now >= self.profile.suspend_timeout {
                return ArbiterDecision::SuspendTimeout;
            }
            event = event_receiver.recv_timeout(tick).unwrap_or_else(|_| {
                if is_peer_alive() {
                    ArbitrationEvent::PeerHeartbeat
                } else {
                    ArbitrationEvent::Tick
                }
            });
        }
    }
}

impl From<Answered> for ArbiterDecision {
    fn from(decision: Answered) -> ArbiterDecision {
        match decision {
            Answered::Granted { by, superseded } => ArbiterDecision::Granted { by, superseded },
            Answered::Refused { reason, missing } => ArbiterDecision::Refused {
                reason: reason.into(),
                missing,
            },
            Answered::AddressAnswered => ArbiterDecision::AddressAnswered,
        }
    }
}

/// A kind of request, of which one may be in flight at a time. A number is that of a network.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Slot {
    Consent(usize),
    PeerPing(usize),
    Quorum,
    /// The request that waits for a slow witness.
    SlowQuorum,
    AddressProbe,
}

/// One arbitration round: the requests that are sent to reach one decision. Each round has its own
/// channel, so a late response cannot affect another decision.
struct Round<'a> {
    arbiter: &'a ClusterArbiter,
    set: Uuid,
    event_sender: Sender<ArbitrationEvent>,
    /// The requests in flight. A second one of a kind would only queue behind the first.
    in_flight: Arc<Mutex<BTreeSet<Slot>>>,
    timeout: Duration,
}

impl<'a> Round<'a> {
    fn new(
        arbiter: &'a ClusterArbiter,
        set: Uuid,
        event_sender: Sender<ArbitrationEvent>,
    ) -> Round<'a> {
        Round {
            arbiter,
            set,
            event_sender,
            in_flight: Arc::default(),
            timeout: MIN_REQUEST_TIMEOUT.max(arbiter.profile.resend * 4),
        }
    }

    fn send_message(&self, outgoing: ArbitrationMessage) {
        let timeout = self.timeout;
        match (outgoing, &self.arbiter.quorum) {
            (ArbitrationMessage::Peer(peer_query), _) => {
                let message = Arc::new(Message::ConsentRequest {
                    module: self.arbiter.module.clone(),
                    request: peer_query,
                });
                for (network, peer) in self.arbiter.peers.iter().enumerate() {
                    let (peer, message) = (peer.clone(), message.clone());
                    self.spawn_request_unless_in_flight(Slot::Consent(network), move || {
                        request_peer_consent(&peer, &message, timeout)
                    });
                }
                if self.arbiter.fencer.is_some() {
                    self.ping_peer();
                }
            }
            (ArbitrationMessage::Fence(query), _) => {
                let fencer = self.arbiter.fencer.as_ref();
                if fencer.is_some_and(|fencer| fencer.check_fenced_or_start_fence_agent(query)) {
                    // Sending cannot fail, because the channel's receiver lives as long as this
                    // arbitration round.
                    let _ = self.event_sender.send(ArbitrationEvent::Fenced);
                }
            }
            (ArbitrationMessage::Witness(request), QuorumHandle::Witness(witness)) => {
                self.ask_witness(witness, request)
            }
            (ArbitrationMessage::Ping, QuorumHandle::Tiebreaker(address)) => {
                // A lost ping must not hold the next one back.
                let timeout = self.arbiter.profile.resend;
                let address = *address;
                self.spawn_request_unless_in_flight(Slot::Quorum, move || {
                    match ping(address, timeout) {
                        Ok(responded) => responded.then_some(ArbitrationEvent::Pong),
                        Err(error) => {
                            tracing::warn!(%error, %address, "failed to ping the tiebreaker");
                            None
                        }
                    }
                });
            }
            (ArbitrationMessage::ProbeAddresses, _) => self.probe_virtual_ips(),
            (ArbitrationMessage::Witness(_) | ArbitrationMessage::Ping, _) => {}
        }
    }

    /// Sends `request` with a short timeout, so that a lost packet or a dead member of etcd costs
    /// little time. A distant witness would never meet that timeout, so a repetition that finds the
    /// first request still pending gets the long one. Requests are idempotent.
    fn ask_witness(&self, witness: &Arc<WitnessClient>, request: WitnessRequest) {
        let (slot, timeout) = if self.in_flight.lock().contains(&Slot::Quorum) {
            (
                Slot::SlowQuorum,
                witness_request_timeout(&self.arbiter.profile),
            )
        } else {
            (Slot::Quorum, self.timeout)
        };

        let witness = witness.clone();
        let set = self.set;
        let ask = move || match witness.send_request(set, &request, timeout) {
            Ok(reply) => Some(ArbitrationEvent::Witness(reply)),
            Err(error) => {
                tracing::debug!(%error, "the witness did not respond");
                None
            }
        };
        self.spawn_request_unless_in_flight(slot, ask);
    }

    /// Pings the peer on every network, so that a peer that is merely slow is not fenced. When a
    /// replication engine arbitrates, this is its only timely sign that the peer is alive: engines
    /// receive no heartbeats, and the peer responds to a request for consent only after a disk
    /// write.
    fn ping_peer(&self) {
        let peers = &self.arbiter.peers;
        for (network, peer) in peers.iter().enumerate() {
            let (peer, timeout) = (peer.clone(), self.timeout);
            self.spawn_request_unless_in_flight(Slot::PeerPing(network), move || {
                peer.ping(timeout)
                    .is_ok()
                    .then_some(ArbitrationEvent::PeerHeartbeat)
            });
        }
    }

    fn probe_virtual_ips(&self) {
        let virtual_ips = self.arbiter.virtual_ips.clone();
        let duration = tiebreaker::probe_duration(&self.arbiter.profile);
        let probe = move || match is_any_address_in_use(&virtual_ips, duration) {
            Ok(is_answered) => Some(ArbitrationEvent::AddressesProbed { is_answered }),
            Err(error) => {
                tracing::warn!(%error, "cannot take over: failed to probe the virtual IPs");
                None
            }
        };
        self.spawn_request_unless_in_flight(Slot::AddressProbe, probe);
    }

    fn spawn_request_unless_in_flight(
        &self,
        slot: Slot,
        work: impl FnOnce() -> Option<ArbitrationEvent> + Send + 'static,
    ) {
        if !self.in_flight.lock().insert(slot) {
            return;
        }
        let in_flight = self.in_flight.clone();
        let event_sender = self.event_sender.clone();
        let run = move || {
            let event = work();
            in_flight.lock().remove(&slot);
            // The receiver is gone if the decision has already been made.
            event.map(|event| event_sender.send(event));
        };
        if let Err(error) = std::thread::Builder::new().name("ask".into()).spawn(run) {
            self.in_flight.lock().remove(&slot);
            tracing::warn!(
                %error,
                "failed to start the thread that asks the peer or the quorum for permission to be \
                 primary"
            );
        }
    }
}

/// Returns true if another host has one of `virtual_ips`. Those that a script moves are not probed,
/// because the network of a cloud answers for every address.
fn is_any_address_in_use(virtual_ips: &[VirtualIp], duration: Duration) -> io::Result<bool> {
    let snapshot = Snapshot::read()?;
    let all = Vec::from_iter(virtual_ips.iter().map(|virtual_ip| virtual_ip.address));
    let mut targets = Vec::new();
    for virtual_ip in virtual_ips.iter().filter(|ip| ip.script.is_none()) {
        let interface = snapshot
            .select_interface(virtual_ip.address, virtual_ip.interface.as_deref(), &all)
            .map_err(io::Error::other)?;
        targets.push((virtual_ip.address, interface));
    }

    is_any_answered(&targets, &snapshot, duration)
}

fn request_peer_consent(
    peer: &Client,
    message: &Message,
    timeout: Duration,
) -> Option<ArbitrationEvent> {
    match peer.send_request(message, timeout) {
        Ok(Message::ConsentResponse {
            next,
            answer: response,
        }) => Some(ArbitrationEvent::Peer(next, response)),
        Ok(Message::Error { code, reason }) => {
            tracing::warn!(code = code.as_str(), "the peer returned an error: {reason}");
            None
        }
        Ok(_) => None,
        Err(error) => {
            tracing::debug!(%error, "the peer did not respond");
            None
        }
    }
}

#[cfg(test)]
#[path = "arbiter_tests.rs"]
mod tests;
