//! Asking whether this node may go on without the other, in the real world: [`LeadRequest`] decides what to ask and what the answers mean, this
//! carries questions over every network and waits.

use crate::fencer::Fencer;
use crate::net::{Client, Identity, Keys, Message, Serials};
use crate::quorum::{
    AskEvent, AskSend, Granter, LeadDecision as Answered, LeadRequest, PeerQuestion, QuorumKind,
};
use crate::replica::{Candidate, Generation};
use crate::witness::{EtcdSettings, WitnessClient};
use crate::{NodeId, config, heartbeat::Profile};
use crossbeam::channel::{Sender, unbounded};
use fsrepl::wire::{KeyError, KeyRing};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use uuid::Uuid;

pub use crate::ping::ping;

/// One question over one network waits for its answer at least so long: the peer has to write to its disk first.
const CALL: Duration = Duration::from_secs(1);
/// Bounds of the time between two looks at the clock.
const TICK: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(50));

/// Who decides, and how it is reached.
#[derive(Clone, Debug)]
pub enum QuorumClient {
    /// Nobody.
    None,
    /// Our witness.
    Witness {
        /// Where.
        address: SocketAddr,
        /// Of the witness' key file.
        keys: Keys,
    },
    /// An etcd that holds what the witness would.
    Etcd(EtcdSettings),
    /// An address that answers pings.
    Tiebreaker {
        /// Usually the router.
        address: IpAddr,
    },
}

impl QuorumClient {
    /// As configured for `cluster`; reads the witness' key file. `state` is the node's state directory.
    pub fn of(
        configured: &config::Quorum,
        cluster: &str,
        state: &Path,
    ) -> Result<QuorumClient, KeyError> {
        Ok(match configured {
            config::Quorum::Nobody => QuorumClient::None,
            config::Quorum::Tiebreaker { address } => {
                QuorumClient::Tiebreaker { address: *address }
            }
            config::Quorum::Witness { address, key_file } => QuorumClient::Witness {
                address: *address,
                keys: KeyRing::load(key_file)?.into(),
            },
            config::Quorum::Etcd(etcd) => {
                QuorumClient::Etcd(EtcdSettings::new(etcd.clone(), cluster, state))
            }
        })
    }

    pub fn kind(&self) -> QuorumKind {
        match self {
            QuorumClient::None => QuorumKind::None,
            QuorumClient::Witness { .. } | QuorumClient::Etcd(_) => QuorumKind::Witness,
            QuorumClient::Tiebreaker { .. } => QuorumKind::Tiebreaker,
        }
    }
}

/// Who asks, for what, and whom.
#[derive(Clone, Debug)]
pub struct Settings {
    /// This node.
    pub me: Identity,
    /// The other one.
    pub peer: NodeId,
    /// Where the other node's daemon listens, in order of networks.
    pub peer_addresses: Vec<SocketAddr>,
    /// Of the cluster.
    pub keys: Keys,
    /// Servers that do not count for the other node.
    pub serials: Serials,
    /// The module's name.
    pub module: String,
    /// Who decides when the peer does not answer.
    pub quorum: QuorumClient,
    /// Times.
    pub profile: Profile,
}

/// The requester's knowledge of the loss of its peer.
#[derive(Clone, Copy, Debug, Default)]
pub struct PeerLoss {
    /// The peer may have been lost long ago, without this node having noticed.
    pub is_late: bool,
    /// A lower bound of the time since the last contact with the peer.
    pub since_contact: Duration,
}

/// The end of a question.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Begin the generation.
    Granted {
        /// Who says so.
        by: Granter,
        /// Given up by the peer for it: to be remembered as past.
        superseded: Vec<Generation>,
    },
    /// Another history has won.
    Refused {
        /// In the operator's words.
        reason: String,
    },
    /// Nobody has answered for [`Profile::hold`]: held replies get an error; the question may be asked again.
    HeldTooLong,
    /// The caller did not want to wait any longer.
    Cancelled,
}

/// Asks for one module. Many threads may share it.
pub struct ClusterArbiter {
    module: String,
    profile: Profile,
    kind: QuorumKind,
    /// One for each network: all are asked at once.
    peers: Vec<Arc<Client>>,
    quorum: Decider,
    /// `None` unless fencing takes the place of a quorum.
    fencer: Option<Arc<Fencer>>,
}

/// Who decides, with the way there.
#[derive(Clone)]
pub enum Decider {
    Nobody,
    /// Knows each module, or asks etcd what is known.
    Witness(Arc<WitnessClient>),
    /// Only answers.
    Tiebreaker(IpAddr),
}

impl Decider {
    /// Nothing is connected before the first question.
    pub fn of(quorum: &QuorumClient) -> Decider {
        match quorum {
            QuorumClient::None => Decider::Nobody,
            QuorumClient::Witness { address, keys } => {
                Decider::Witness(Arc::new(WitnessClient::new(*address, keys.clone())))
            }
            QuorumClient::Etcd(settings) => {
                Decider::Witness(Arc::new(WitnessClient::etcd(settings.clone())))
            }
            QuorumClient::Tiebreaker { address } => Decider::Tiebreaker(*address),
        }
    }

    /// The witness, if it is one.
    pub fn witness(&self) -> Option<&Arc<WitnessClient>> {
        match self {
            Decider::Witness(witness) => Some(witness),
            _ => None,
        }
    }
}

impl ClusterArbiter {
    /// Nothing is connected before the first question.
    pub fn new(settings: Settings) -> ClusterArbiter {
        let Settings {
            me,
            peer,
            peer_addresses,
            keys,
            serials,
            module,
            quorum,
            profile,
        } = settings;
        let client = |address| {
            Arc::new(Client::among(
                me.clone(),
                Some(peer),
                vec![address],
                keys.clone(),
                serials.clone(),
            ))
        };
        let kind = quorum.kind();
        let quorum = Decider::of(&quorum);
        ClusterArbiter {
            module,
            profile,
            kind,
            peers: peer_addresses.into_iter().map(client).collect(),
            quorum,
            fencer: None,
        }
    }

    /// Makes requests depend on `fencer`, for a cluster without a quorum.
    pub fn with_fencer(self, fencer: Option<Arc<Fencer>>) -> ClusterArbiter {
        ClusterArbiter { fencer, ..self }
    }

    /// The way to the witness, for what is asked of it while all is well.
    pub fn witness(&self) -> Option<&Arc<WitnessClient>> {
        self.quorum.witness()
    }

    /// Asks for the right to begin `next`, the intent that `party` has on its disk, on the replicated set `set`, until there is an answer or
    /// `cancelled` says so. `lives` tells whether the other node's heartbeats are heard.
    pub fn decide(
        &self,
        set: Uuid,
        party: Candidate,
        next: Generation,
        loss: PeerLoss,
        lives: &dyn Fn() -> bool,
        cancelled: &dyn Fn() -> bool,
    ) -> Outcome {
        let question = PeerQuestion { from: party, next };
        let start = Instant::now();
        let (tell, hear) = unbounded();
        let round = Round::new(self, set, tell);
        let mut ask = LeadRequest::new(
            self.kind,
            self.profile,
            question,
            Duration::ZERO,
            loss.is_late,
        );
        if let Some(fencer) = &self.fencer {
            ask = ask.with_fencing(fencer.delay(), loss.since_contact);
        }
        let tick = (self.profile.patience / 4).clamp(TICK.0, TICK.1);
        let pause = self.profile.patience.max(self.profile.pulse * 3);
        let (mut event, mut before) = (AskEvent::Tick, Duration::ZERO);
        loop {
            let now = start.elapsed();
            if now.saturating_sub(before) > pause {
                // This process did not run.
                ask = ask.anew_and_late(now);
            }
            before = now;
            let (sends, verdict) = ask.step(now, event);
            if let Some(verdict) = verdict {
                return verdict.into();
            }
            sends.into_iter().for_each(|send| round.send(send));
            if cancelled() {
                return Outcome::Cancelled;
            }
            if now >= self.profile.hold {
                return Outcome::HeldTooLong;
            }
            event = hear.recv_timeout(tick).unwrap_or_else(|_| {
                if lives() {
                    AskEvent::Lives
                } else {
                    AskEvent::Tick
                }
            });
        }
    }
}

impl From<Answered> for Outcome {
    fn from(answered: Answered) -> Outcome {
        match answered {
            Answered::Granted { by, superseded } => Outcome::Granted { by, superseded },
            Answered::Refused { reason } => Outcome::Refused {
                reason: reason.into(),
            },
        }
    }
}

/// The questions of one decision. Its answers go to that decision only, so that a late one meets no other.
struct Round<'a> {
    arbiter: &'a ClusterArbiter,
    set: Uuid,
    tell: Sender<AskEvent>,
    /// Per network, then the quorum, then the ping per network: whether a question is under way there. A second one would only wait behind it.
    busy: Vec<Arc<AtomicBool>>,
    timeout: Duration,
}

impl<'a> Round<'a> {
    fn new(arbiter: &'a ClusterArbiter, set: Uuid, tell: Sender<AskEvent>) -> Round<'a> {
        let busy = (0..=2 * arbiter.peers.len())
            .map(|_| Arc::default())
            .collect();
        Round {
            arbiter,
            set,
            tell,
            busy,
            timeout: CALL.max(arbiter.profile.resend * 4),
        }
    }

    fn send(&self, send: AskSend) {
        let (timeout, set) = (self.timeout, self.set);
        let quorum = self.arbiter.peers.len();
        match (send, &self.arbiter.quorum) {
            (AskSend::Peer(question), _) => {
                let message = Arc::new(Message::Ask {
                    module: self.arbiter.module.clone(),
                    question,
                });
                for (network, peer) in self.arbiter.peers.iter().enumerate() {
                    let (peer, message) = (peer.clone(), message.clone());
                    self.launch(network, move || ask_peer(&peer, &message, timeout));
                }
                if self.arbiter.fencer.is_some() {
                    self.ping_peer();
                }
            }
            (AskSend::Fence(query), _) => {
                let fencer = self.arbiter.fencer.as_ref();
                if fencer.is_some_and(|fencer| fencer.poll(query)) {
                    // The receiver lives as long as this round.
                    let _ = self.tell.send(AskEvent::Fenced);
                }
            }
            (AskSend::Witness(request), Decider::Witness(witness)) => {
                let witness = witness.clone();
                self.launch(quorum, move || match witness.ask(set, &request, timeout) {
                    Ok(reply) => Some(AskEvent::Witness(reply)),
                    Err(error) => {
                        tracing::debug!(%error, "the witness did not answer");
                        None
                    }
                });
            }
            (AskSend::Ping, Decider::Tiebreaker(address)) => {
                let address = *address;
                self.launch(quorum, move || match ping(address, timeout) {
                    Ok(answered) => answered.then_some(AskEvent::Pong),
                    Err(error) => {
                        tracing::warn!(%error, %address, "the tiebreaker cannot be pinged");
                        None
                    }
                });
            }
            (AskSend::Witness(_) | AskSend::Ping, _) => {}
        }
    }

    /// An engine receives no heartbeats, and consent takes as long as the peer's disk does. Pings
    /// keep a peer that is merely slow from being fenced.
    fn ping_peer(&self) {
        let peers = &self.arbiter.peers;
        for (network, peer) in peers.iter().enumerate() {
            let (peer, timeout) = (peer.clone(), self.timeout);
            self.launch(peers.len() + 1 + network, move || {
                peer.ping(timeout).is_ok().then_some(AskEvent::Lives)
            });
        }
    }

    fn launch(&self, place: usize, work: impl FnOnce() -> Option<AskEvent> + Send + 'static) {
        let (busy, tell) = (self.busy[place].clone(), self.tell.clone());
        if busy.swap(true, Ordering::SeqCst) {
            return;
        }
        let freed = busy.clone();
        let run = move || {
            let event = work();
            busy.store(false, Ordering::SeqCst);
            // Nobody hears it when the decision has been made.
            event.map(|event| tell.send(event));
        };
        if let Err(error) = std::thread::Builder::new().name("ask".into()).spawn(run) {
            freed.store(false, Ordering::SeqCst);
            tracing::warn!(%error, "no thread for a question");
        }
    }
}

fn ask_peer(peer: &Client, message: &Message, timeout: Duration) -> Option<AskEvent> {
    match peer.ask(message, timeout) {
        Ok(Message::Answer { next, answer }) => Some(AskEvent::Peer(next, answer)),
        Ok(Message::Error { code, reason }) => {
            tracing::warn!(code, "the peer could not answer: {reason}");
            None
        }
        Ok(_) => None,
        Err(error) => {
            tracing::debug!(%error, "the peer did not answer");
            None
        }
    }
}

#[cfg(test)]
#[path = "arbiter_tests.rs"]
mod tests;
