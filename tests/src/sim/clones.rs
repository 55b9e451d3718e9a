//! Arbitration between a pair and a clone of one of its nodes.
//!
//! The main simulator has exactly two nodes. This model has three machines but no data: each
//! requests a generation with the product's code, and a request for the cloned node reaches either
//! of its instances at random, as it would with a duplicate IP address.

use super::plan::SHORT_PROFILE;
use super::queue::Ms;
use super::quorum_host::MODULE;
use crate::rng::Rng;
use cluster_core::quorum::witness::{Record, Witness};
use cluster_core::quorum::{
    ArbitrationEvent, ArbitrationMessage, ConsentRequest, ConsentResponse, LeadDecision,
    LeadRequest, PeerLoss, QuorumKind, decide_consent_to_peer_request,
};
use cluster_core::replica::{Candidate, Generation, Identity, LeaseHolder, Replica, Side};
use cluster_core::{Moment, NodeId};

const FIRST_BOOT: &str = "first";
const FIRST_GENERATION: Generation = Generation::from_u128(100);
const STEP: Ms = 10;
const DURATION: Ms = 1500;

/// The conditions of one race.
#[derive(Clone, Copy, Debug)]
pub struct Conditions {
    pub is_witness_reachable: bool,
    /// A deliberate defect: a node decides as if it had never consented.
    pub forgets_consent: bool,
}

/// The result of one race.
#[derive(Clone, Copy, Debug)]
pub struct RaceOutcome {
    /// The number of machines that have started a generation.
    pub primaries: usize,
    /// True if one machine has consented to the generations of both instances of its peer.
    pub has_competing_consents: bool,
}

struct Machine {
    node: NodeId,
    identity: Identity,
    boot: &'static str,
    is_serving: bool,
    /// The time at which the machine requests a generation, unless it has consented by then.
    requests_at: Ms,
    request: Option<LeadRequest>,
    /// Responses that arrive in the next step.
    inbox: Vec<ArbitrationEvent>,
    consents: Vec<Generation>,
}

impl Machine {
    fn new(side: Side, boot: &'static str, rng: &mut Rng) -> Machine {
        let mut identity = Identity {
            current: FIRST_GENERATION,
            lease_holder: LeaseHolder::Quorum,
            ..Identity::for_new_replica_set("simulated")
        };
        identity.record_in_sync(side, FIRST_BOOT.into());
        let is_primary = side != Side::Secondary;
        Machine {
            node: NodeId(if is_primary { 1 } else { 2 }),
            identity,
            boot,
            is_serving: is_primary && boot == FIRST_BOOT,
            requests_at: rng.random_below(20) * STEP,
            request: None,
            inbox: Vec::new(),
            consents: Vec::new(),
        }
    }

    fn to_candidate(&self) -> Candidate {
        Candidate {
            node: self.node,
            replica: Replica::from_identity(&self.identity, self.boot, true),
            willing: true,
            serving: self.is_serving,
        }
    }

    /// Processes the responses and timers, and returns the messages to send.
    fn advance(&mut self, now: Ms, next: Generation) -> Vec<ArbitrationMessage> {
        let moment = Moment::from_millis(now);
        if now == self.requests_at && self.consents.is_empty() {
            self.identity.record_pending_generation_request(next);
            let request = ConsentRequest {
                from: self.to_candidate(),
                next,
            };
            self.request = Some(LeadRequest::new(
                QuorumKind::Witness,
                SHORT_PROFILE,
                request,
                moment,
                PeerLoss::default(),
            ));
        }
        let mut messages = Vec::new();
        for event in self.inbox.drain(..).chain([ArbitrationEvent::Tick]) {
            let Some(request) = &mut self.request else {
                break;
            };
            let (due, decision) = request.handle_event(moment, event);
            messages.extend(due);
            let Some(decision) = decision else { continue };
            self.request = None;
            self.is_serving = matches!(decision, LeadDecision::Granted { .. });
            match decision {
                LeadDecision::Granted { superseded, .. } => {
                    self.identity
                        .begin_generation(next, &superseded, self.boot.into())
                }
                LeadDecision::Refused { .. } => self.identity.mark_superseded(),
                LeadDecision::AddressAnswered => panic!("addresses were probed for a witness"),
            }
        }
        messages
    }

    fn respond(&mut self, request: &ConsentRequest, conditions: Conditions) -> ConsentResponse {
        let mut local = self.to_candidate();
        local
            .replica
            .yielded_to
            .take_if(|_| conditions.forgets_consent);
        let response = decide_consent_to_peer_request(&local, request, false);
        if matches!(response, ConsentResponse::Yes { .. }) {
            self.identity
                .mark_superseded_by_peer_generation(request.next);
            self.request = None;
            self.consents.push(request.next);
            self.consents.dedup();
        }
        response
    }
}

/// Runs one race, which `seed` determines. The mode is `ack = "disk"`, in which a clone lacks
/// nothing that would keep it from requesting a promotion.
pub fn run_race(seed: u64, conditions: Conditions) -> RaceOutcome {
    let mut rng = Rng::new(seed);
    let sides = [Side::DiskPrimary, Side::Secondary];
    let boots = [FIRST_BOOT, "second"];
    let mut machines = [
        (sides[0], rng.pick(&boots)),
        (sides[1], rng.pick(&boots)),
        (rng.pick(&sides), "clone"),
    ]
    .map(|(side, boot)| Machine::new(side, boot, &mut rng));
    let record = Record {
        generation: FIRST_GENERATION,
        primary: NodeId(1),
        in_sync: vec![NodeId(1), NodeId(2)],
        version: 1,
        checkpoint: None,
    };
    let mut witness = Witness::from_records(MODULE, [(MODULE, record)].into());
    for now in (0..DURATION).step_by(STEP as usize) {
        for from in 0..machines.len() {
            for message in machines[from].advance(now, Generation::from_u128(from as u128 + 1)) {
                // A request that does not select an instance of the peer is lost.
                let to = &mut machines[rng.random_below(3) as usize];
                let response = match message {
                    ArbitrationMessage::Peer(request) if to.node != request.from.node => {
                        ArbitrationEvent::Peer(request.next, to.respond(&request, conditions))
                    }
                    ArbitrationMessage::Witness(request) if conditions.is_witness_reachable => {
                        ArbitrationEvent::Witness(witness.handle_request(MODULE, &request).0)
                    }
                    _ => continue,
                };
                machines[from].inbox.push(response);
            }
        }
    }
    let has_started = |machine: &&Machine| machine.identity.current != FIRST_GENERATION;
    RaceOutcome {
        primaries: machines.iter().filter(has_started).count(),
        has_competing_consents: machines.iter().any(|machine| machine.consents.len() > 1),
    }
}
