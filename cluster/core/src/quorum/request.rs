//! Requests permission to start a new generation, which this node has already recorded on disk as
//! its intent.
//!
//! An engine makes this request when it loses its secondary, and suspends I/O meanwhile. The daemon
//! makes it for every start as primary. The peer's consent is preferred. If the peer does not
//! respond, the holder of the failover lease decides. Either node may be a clone or a restored
//! image, so a reachable witness must confirm the consent.
//!
//! This module also contains the peer's side, [`decide_consent_to_peer_request`]. Consent is
//! irrevocable, and is durable before it is sent.

use super::fence::{FenceQuery, FenceWait, Requirement, precondition_for_running_without_peer};
use super::tiebreaker::{Claimant, TiebreakerWait};
use super::{PeerLoss, QuorumKind, witness};
use crate::heartbeat::Profile;
use crate::replica::{
    Candidate, DataState, Election, Generation, LeaseHolder, Relation, Replica,
    compare_generation_histories, elect_primary,
};
use crate::{Moment, NodeId};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// An input to a [`LeadRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ArbitrationEvent {
    /// The peer's response to the request for the given generation.
    Peer(Generation, ConsentResponse),
    Witness(witness::Reply),
    /// The tiebreaker responded to a ping that was sent for this request.
    Pong,
    /// The result of [`ArbitrationMessage::ProbeAddresses`].
    AddressesProbed {
        /// True if another host has one of the virtual IPs.
        is_answered: bool,
    },
    /// A heartbeat from the peer has arrived.
    PeerHeartbeat,
    /// The peer has been fenced. This is the response to [`ArbitrationMessage::Fence`].
    Fenced,
    /// Time has advanced.
    Tick,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ArbitrationMessage {
    /// A consent request, to be sent to the peer on every network.
    Peer(ConsentRequest),
    Witness(witness::WitnessRequest),
    /// A ping to the tiebreaker.
    Ping,
    /// A probe of the module's virtual IPs, for [`super::tiebreaker::probe_duration`].
    ProbeAddresses,
    /// A query whether this node has fenced the peer. It may start the fence agent.
    Fence(FenceQuery),
}

/// The party that allowed this node to start a new generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Granter {
    /// The peer consented and has recorded itself as outdated.
    Peer,
    /// The witness has recorded that this node may continue.
    Witness,
    /// The tiebreaker is reachable.
    Tiebreaker,
    /// There is no quorum, and the peer did not object.
    NoQuorum,
    /// There is no quorum, and the peer has been fenced.
    Fence,
    /// This node already held the failover lease.
    LocalLease,
}

impl std::fmt::Display for Granter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Granter::Peer => "the peer consented",
            Granter::Witness => "the quorum granted the request",
            Granter::Tiebreaker => "the tiebreaker is reachable",
            Granter::NoQuorum => "there is no quorum, and the peer did not object",
            Granter::Fence => "the peer has been fenced",
            Granter::LocalLease => {
                "the nodes had agreed that this one continues if they lose contact"
            }
        })
    }
}

/// The outcome of a request to start a new generation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeadDecision {
    /// The node may start the generation.
    Granted {
        /// The party that gave the permission.
        by: Granter,
        /// The generations that the peer abandoned in favour of this one. They must be added to the
        /// history ([`crate::replica::Identity::begin_generation`]).
        superseded: Vec<Generation>,
    },
    /// The request was refused because another generation has been granted or the peer has newer
    /// data, so this node's data is outdated.
    Refused {
        /// The reason, as a message for the operator.
        reason: &'static str,
        /// A later generation that neither node has, if that is the reason. Once it is recorded as
        /// this replica's successor, only an operator can promote the replica.
        missing: Option<Generation>,
    },
    /// A virtual IP has answered, so the primary may be serving. This node's data may be outdated
    /// or not.
    AddressAnswered,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum WitnessResponse {
    Pending,
    /// The witness has no record, so it neither grants nor refuses the request.
    Blank,
    Granted,
    Refused(Moment, witness::Record),
}

/// The comparison of this node's failover lease with the witness's record, before a module starts.
/// An operator may have forced the peer's promotion while the module was stopped here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaseCheck {
    Pending,
    /// The witness knows of no other primary, or need not be asked.
    Passed,
    /// The witness has recorded a generation that this node does not know.
    Superseded,
}

/// The peer's consent, which may still await the witness's confirmation.
#[derive(Clone, Debug)]
struct Consent {
    received_at: Moment,
    /// The generations that the peer had requested.
    abandoned: Vec<Generation>,
}

/// Returns the claim with which a node informs the witness that it has continued with the peer's
/// consent or under its own lease, or `None` if it has no generation.
///
/// It is repeated until the witness grants it, so that a peer whose disk has been rolled back
/// learns that it is outdated.
pub fn build_witness_claim_for_current_generation(
    by: NodeId,
    replica: &Replica,
) -> Option<witness::WitnessRequest> {
    let next = replica.current?;
    Some(witness::WitnessRequest::Claim {
        by,
        lineage: replica.current_and_past_generations(),
        next,
        checkpoint: replica.checkpoint,
    })
}

/// The state of one request to start a new generation, until it is granted or refused.
#[derive(Clone, Debug)]
pub struct LeadRequest {
    kind: QuorumKind,
    profile: Profile,
    consent_request: ConsentRequest,
    started_at: Moment,
    peer_queried_at: Option<Moment>,
    quorum_queried_at: Option<Moment>,
    /// The time of the peer's last temporary refusal of consent.
    peer_refused_at: Option<Moment>,
    /// The peer's permanent refusal.
    peer_refusal: Option<LeadDecision>,
    consent: Option<Consent>,
    witness_response: WitnessResponse,
    lease_check: LeaseCheck,
    /// True while a claim omits the generations that the peer has abandoned, so that the witness
    /// shows its record of one instead of replacing it. Both nodes may be restored images.
    awaits_record: bool,
    tiebreaker: TiebreakerWait,
    /// The time of the peer's last heartbeat since the request started.
    peer_seen_at: Option<Moment>,
    /// `None` unless fencing takes the place of a quorum.
    fence: Option<FenceWait>,
    /// True if only the peer or the local failover lease can grant the request.
    is_arbiter_suspended: bool,
}

impl LeadRequest {
    /// Creates a request to start generation `consent_request.next`, which must already be durable
    /// as the replica's intent.
    pub fn new(
        kind: QuorumKind,
        profile: Profile,
        consent_request: ConsentRequest,
        now: Moment,
        loss: PeerLoss,
    ) -> LeadRequest {
        let claimant = match &consent_request.from {
            Candidate { serving: true, .. } => Claimant::Primary,
            from if from.replica.is_dataless => Claimant::Dataless,
            _ => Claimant::Successor,
        };

        // The witness may have missed this node's own forced promotion, which must stand.
        let from = &consent_request.from;
        let needs_check = kind == QuorumKind::Witness
            && from.replica.lease_holder == LeaseHolder::Here
            && !(from.serving || from.replica.rebooted || from.replica.is_forced);
        let lease_check = if needs_check {
            LeaseCheck::Pending
        } else {
            LeaseCheck::Passed
        };

        LeadRequest {
            kind,
            profile,
            awaits_record: consent_request.from.replica.rebooted,
            consent_request,
            started_at: now,
            peer_queried_at: None,
            quorum_queried_at: None,
            peer_refused_at: None,
            peer_refusal: None,
            consent: None,
            witness_response: WitnessResponse::Pending,
            lease_check,
            tiebreaker: TiebreakerWait::new(claimant, profile, now, loss),
            peer_seen_at: None,
            fence: None,
            is_arbiter_suspended: false,
        }
    }

    /// Excludes the quorum and the fence agent from the decision if `is_suspended` is true.
    pub fn with_arbiter_suspended(mut self, is_suspended: bool) -> LeadRequest {
        self.is_arbiter_suspended = is_suspended;
        self
    }

    /// Requires an unresponsive peer to be fenced before the request is granted, for a cluster
    /// without a quorum. `delay` is this node's fencing delay, and `since_contact` a lower bound of
    /// the time since the last contact with the peer.
    pub fn with_fencing(mut self, delay: Duration, since_contact: Duration) -> LeadRequest {
        self.fence = Some(FenceWait::new(delay, since_contact, self.started_at));
        self
    }

    /// Returns the same request, restarted. Use it after a pause of this process, during which the
    /// absence of responses proves nothing.
    pub fn restart_after_process_stall(&self, now: Moment) -> LeadRequest {
        let mut tiebreaker = self.tiebreaker;
        tiebreaker.resume_after_pause(now);

        LeadRequest {
            tiebreaker,
            fence: self
                .fence
                .map(|fence| fence.with_response_timeout_restarted(now)),
            is_arbiter_suspended: self.is_arbiter_suspended,
            consent: self.consent.clone().map(|consent| Consent {
                received_at: now,
                ..consent
            }),
            ..LeadRequest::new(
                self.kind,
                self.profile,
                self.consent_request.clone(),
                now,
                PeerLoss::default(),
            )
        }
    }

    /// Returns the requested generation.
    pub fn generation(&self) -> Generation {
        self.consent_request.next
    }

    /// Returns the time at which the request started.
    pub fn started_at(&self) -> Moment {
        self.started_at
    }

    /// Returns true if the peer is alive and has recently refused its consent for a temporary
    /// reason.
    pub fn has_peer_refused(&self, now: Moment) -> bool {
        self.peer_refused_at
            .is_some_and(|at| now.saturating_sub(at) < self.profile.promote)
    }

    /// Processes an event. Returns the messages to send, and the decision if there is one.
    pub fn handle_event(
        &mut self,
        now: Moment,
        event: ArbitrationEvent,
    ) -> (Vec<ArbitrationMessage>, Option<LeadDecision>) {
        match event {
            ArbitrationEvent::Peer(next, response) if next == self.consent_request.next => {
                self.on_peer_response(now, response)
            }
            ArbitrationEvent::Witness(reply) => self.on_witness_reply(now, &reply),
            ArbitrationEvent::Pong => self.tiebreaker.record_reply(now),
            ArbitrationEvent::AddressesProbed { is_answered: true } => {
                return (Vec::new(), Some(LeadDecision::AddressAnswered));
            }
            ArbitrationEvent::AddressesProbed { is_answered: false } => {
                self.tiebreaker.record_free_addresses()
            }
            ArbitrationEvent::PeerHeartbeat => {
                self.peer_seen_at = Some(now);
                if let Some(fence) = &mut self.fence {
                    fence.record_peer_reachable(now, &self.profile);
                }
            }
            ArbitrationEvent::Fenced => self
                .fence
                .iter_mut()
                .for_each(FenceWait::record_peer_fenced),
            ArbitrationEvent::Peer(..) | ArbitrationEvent::Tick => {}
        }
        let decision = self.decide_grant_or_refusal(now);
        let messages = if decision.is_some() {
            Vec::new()
        } else {
            self.collect_due_messages(now)
        };
        (messages, decision)
    }

    fn on_peer_response(&mut self, now: Moment, response: ConsentResponse) {
        match response {
            ConsentResponse::Yes { abandoned } => {
                // The claim follows a query at once.
                if self.is_checking_lease() && self.consent.is_none() {
                    self.quorum_queried_at = None;
                }
                self.consent.get_or_insert(Consent {
                    received_at: now,
                    abandoned,
                });
            }
            ConsentResponse::No(LeadRefusal::Newer) => {
                self.peer_refusal = Some(LeadDecision::Refused {
                    reason: "the peer has continued with newer data",
                    missing: None,
                })
            }
            ConsentResponse::No(LeadRefusal::Competing(generation)) => {
                self.peer_refusal = Some(LeadDecision::Refused {
                    reason: "the peer has a record of newer data that neither node has; a disk was \
                             restored from an image, or a node was cloned",
                    missing: Some(generation),
                })
            }
            ConsentResponse::No(
                LeadRefusal::Serving | LeadRefusal::Leads | LeadRefusal::Parted,
            ) => {
                self.peer_refused_at = Some(now);
                if let Some(fence) = &mut self.fence {
                    fence.record_peer_refusal(now);
                }
            }
        }
    }

    fn on_witness_reply(&mut self, now: Moment, reply: &witness::Reply) {
        let is_undecided = matches!(
            self.witness_response,
            WitnessResponse::Pending | WitnessResponse::Blank
        );
        match reply {
            witness::Reply::Granted { generation } if *generation == self.consent_request.next => {
                self.witness_response = WitnessResponse::Granted
            }
            witness::Reply::Refused { record } if self.awaits_record && self.is_void(record) => {
                self.awaits_record = false;
                self.quorum_queried_at = None;
            }
            witness::Reply::Refused { record } if is_undecided => {
                self.witness_response = WitnessResponse::Refused(now, record.clone())
            }
            witness::Reply::Blank if is_undecided => self.witness_response = WitnessResponse::Blank,
            witness::Reply::Known { record, .. } if self.is_checking_lease() => {
                let replica = &self.consent_request.from.replica;
                let is_foreign = |record: &witness::Record| {
                    record.primary != self.consent_request.from.node
                        && !replica.knows_generation(record.generation)
                };
                self.lease_check = if record.as_ref().is_some_and(is_foreign) {
                    LeaseCheck::Superseded
                } else {
                    LeaseCheck::Passed
                };
            }
            // The reply to a read-only query neither grants nor refuses the request.
            _ => {}
        }
    }

    /// Returns true if the peer has abandoned the recorded generation, and it has no newer data.
    fn is_void(&self, record: &witness::Record) -> bool {
        self.consent.as_ref().is_some_and(|consent| {
            consent.abandoned.contains(&record.generation)
                && self.find_missing_generation(record, consent).is_none()
        })
    }

    /// Returns true if the tiebreaker lets this node continue. A node that is not serving waits
    /// longer for a peer whose heartbeats have arrived.
    fn does_tiebreaker_allow_continuing(&self, now: Moment) -> bool {
        let awaits_peer = self.peer_seen_at.is_some()
            && !self.consent_request.from.serving
            && now.saturating_sub(self.started_at) < self.profile.promote * 2;
        self.tiebreaker.allows_continuing() && !awaits_peer
    }

    fn lease_holder(&self) -> LeaseHolder {
        self.consent_request.from.replica.lease_holder
    }

    fn may_use_arbiter(&self) -> bool {
        self.lease_holder() != LeaseHolder::Peer && !self.is_arbiter_suspended
    }

    /// Returns true if this node holds the failover lease and may rely on it. After a reboot, the
    /// disk may have been restored to an older state, so the witness, if there is one, must confirm
    /// the lease.
    fn holds_valid_lease(&self) -> bool {
        self.lease_holder() == LeaseHolder::Here
            && self.lease_check != LeaseCheck::Superseded
            && !(self.consent_request.from.replica.rebooted
                && self.kind.remembers_which_node_may_be_primary())
    }

    fn is_checking_lease(&self) -> bool {
        self.lease_check == LeaseCheck::Pending && !self.is_arbiter_suspended
    }

    /// Returns true while the witness may still object to the lease. Its silence is no objection.
    fn awaits_lease_check(&self, now: Moment) -> bool {
        self.is_checking_lease()
            && now.saturating_sub(self.started_at) < self.profile.witness_timeout
    }

    /// Returns how long a permission waits for an objection. It is short unless this node has
    /// rebooted, because it delays a switchover or suspended I/O while the witness is down.
    fn objection_timeout(&self) -> Duration {
        if self.consent_request.from.replica.rebooted {
            self.profile.witness_timeout
        } else {
            self.profile.resend * 2
        }
    }

    /// Decides a request to which the peer has consented, or returns `None` while the witness may
    /// still object.
    fn confirm_consent(&self, now: Moment, consent: &Consent) -> Option<LeadDecision> {
        let has_witness = self.kind == QuorumKind::Witness && !self.is_arbiter_suspended;
        let is_overdue = now.saturating_sub(consent.received_at) >= self.objection_timeout();
        let missing = match &self.witness_response {
            WitnessResponse::Pending if has_witness && !is_overdue => return None,
            WitnessResponse::Refused(_, record) => self.find_missing_generation(record, consent),
            _ => None,
        };
        Some(match missing {
            None => LeadDecision::Granted {
                by: Granter::Peer,
                superseded: consent.abandoned.clone(),
            },
            Some(_) => LeadDecision::Refused {
                reason: "the quorum has a record of newer data that neither node has; a disk was \
                         restored from an image or replaced, or a node was cloned",
                missing,
            },
        })
    }

    /// Returns a generation for the data in `record` that neither node has, or `None` if the
    /// witness has refused only because it does not know of the consent.
    fn find_missing_generation(
        &self,
        record: &witness::Record,
        consent: &Consent,
    ) -> Option<Generation> {
        let ConsentRequest { from, next } = &self.consent_request;
        if from.replica.knows_generation(record.generation)
            || consent.abandoned.contains(&record.generation)
        {
            // Later checkpoints have no generation of their own, so an unused ID stands for them.
            let unused = Generation::from_u128(!next.as_u128());
            record
                .has_checkpoint_after(from.replica.checkpoint)
                .then_some(unused)
        } else {
            Some(record.generation)
        }
    }

    /// Returns true while a rebooted holder of the lease waits for its peer, which may know that
    /// the lease comes from a restored disk.
    fn awaits_peer_objection(&self, now: Moment) -> bool {
        let timeout = if self.peer_seen_at.is_some() {
            self.objection_timeout()
        } else {
            self.profile.consent_timeout
        };
        self.consent_request.from.replica.rebooted && now.saturating_sub(self.started_at) < timeout
    }

    /// Returns true while a promotion waits for a peer that is alive but has not responded. That
    /// peer may be requesting promotion too, and an arbiter without records would grant both.
    fn awaits_slow_peer(&self, now: Moment) -> bool {
        let is_recent = |at: Moment| now.saturating_sub(at) < self.profile.degrade;
        !self.consent_request.from.serving
            && self.peer_seen_at.is_some_and(is_recent)
            && now.saturating_sub(self.started_at) < self.profile.slow_peer_timeout()
    }

    fn decide_grant_or_refusal(&self, now: Moment) -> Option<LeadDecision> {
        if self.peer_refusal.is_some() {
            return self.peer_refusal.clone();
        }
        if let Some(consent) = &self.consent {
            return self.confirm_consent(now, consent);
        }
        let granted = |by| {
            Some(LeadDecision::Granted {
                by,
                superseded: Vec::new(),
            })
        };
        if self.holds_valid_lease() {
            let is_waiting = self.awaits_peer_objection(now) || self.awaits_lease_check(now);
            return granted(Granter::LocalLease).filter(|_| !is_waiting);
        }
        // Only the peer can grant the request while it holds the failover lease. If the peer has
        // recently refused consent, a node that is not serving waits as well; only a serving node
        // lets the quorum overrule the peer.
        if !self.may_use_arbiter()
            || self.has_peer_refused(now) && !self.consent_request.from.serving
        {
            return None;
        }
        let peer_timed_out = now.saturating_sub(self.started_at) >= self.profile.consent_timeout
            && (self.fence.is_some() || !self.awaits_slow_peer(now));
        match (self.kind, &self.witness_response) {
            (QuorumKind::Witness, WitnessResponse::Granted) => granted(Granter::Witness),
            // The witness refused, because it has allowed the peer to continue. Wait before giving
            // up: the peer may still respond that it has abandoned that generation.
            (QuorumKind::Witness, WitnessResponse::Refused(at, _))
                if now.saturating_sub(*at) >= self.profile.consent_timeout =>
            {
                Some(LeadDecision::Refused {
                    reason: "the quorum has already allowed the other node to continue",
                    missing: None,
                })
            }
            (QuorumKind::Tiebreaker, _)
                if peer_timed_out && self.does_tiebreaker_allow_continuing(now) =>
            {
                granted(Granter::Tiebreaker)
            }
            (QuorumKind::None, _) if peer_timed_out && !self.has_peer_refused(now) => {
                match self.fence {
                    None => granted(Granter::NoQuorum),
                    Some(fence) if fence.is_fenced() => granted(Granter::Fence),
                    Some(_) => None,
                }
            }
            _ => None,
        }
    }

    fn collect_due_messages(&mut self, now: Moment) -> Vec<ArbitrationMessage> {
        let due =
            |at: Option<Moment>| at.is_none_or(|at| now.saturating_sub(at) >= self.profile.resend);
        let (query_peer, query_quorum) = (
            due(self.peer_queried_at) && self.consent.is_none(),
            due(self.quorum_queried_at) && self.may_query_quorum(now),
        );
        let mut messages = Vec::new();
        if query_peer {
            self.peer_queried_at = Some(now);
            messages.push(ArbitrationMessage::Peer(self.consent_request.clone()));
        }
        if query_quorum {
            self.quorum_queried_at = Some(now);
            match self.kind {
                QuorumKind::None => {
                    messages.extend(self.build_fence_query(now).map(ArbitrationMessage::Fence))
                }
                QuorumKind::Operator => {}
                QuorumKind::Tiebreaker => {
                    messages.push(ArbitrationMessage::Ping);
                    if self.lease_holder() == LeaseHolder::Quorum
                        && self.tiebreaker.is_probe_due(now)
                    {
                        messages.push(ArbitrationMessage::ProbeAddresses);
                    }
                }
                QuorumKind::Witness if self.is_checking_lease() && self.consent.is_none() => {
                    messages.push(ArbitrationMessage::Witness(witness::WitnessRequest::Query))
                }
                QuorumKind::Witness => {
                    messages.push(ArbitrationMessage::Witness(self.build_claim()))
                }
            }
        }
        messages
    }

    fn build_claim(&self) -> witness::WitnessRequest {
        let ConsentRequest { from, next } = &self.consent_request;
        let mut abandoned = from.replica.abandoned_intents.clone();
        if !self.awaits_record {
            abandoned.extend(self.consent.iter().flat_map(|consent| &consent.abandoned));
        }

        // A peer that has failed to take over many times abandons a whole history.
        let mut lineage = from.replica.current_and_past_generations();
        lineage.truncate(witness::MAX_LINEAGE.saturating_sub(abandoned.len()).max(1));
        lineage.extend(abandoned);
        witness::WitnessRequest::Claim {
            by: from.node,
            lineage,
            next: *next,
            checkpoint: from.replica.checkpoint,
        }
    }

    fn build_fence_query(&self, now: Moment) -> Option<FenceQuery> {
        let from = &self.consent_request.from;
        let fence = self.fence?;
        (precondition_for_running_without_peer(&from.replica) == Requirement::Fence)
            .then(|| fence.build_query(now, &self.profile, from.serving))
    }

    /// Returns true if the request may now be sent to the quorum. A request to the quorum cannot be
    /// withdrawn, so a node that is not serving first waits for the peer's response. A primary with
    /// suspended I/O contacts the peer and the quorum at the same time.
    fn may_query_quorum(&self, now: Moment) -> bool {
        if self.consent.is_some() || self.is_checking_lease() {
            return true;
        }
        let peer_timed_out = now.saturating_sub(self.started_at) >= self.profile.consent_timeout;
        self.may_use_arbiter()
            && (self.consent_request.from.serving || peer_timed_out && !self.has_peer_refused(now))
    }
}

/// A request for the peer's consent to a new generation, in which the requester continues without
/// the peer. It is sent on every network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsentRequest {
    /// The current state of the requesting node.
    pub from: Candidate,
    /// The generation that it wants to start.
    pub next: Generation,
}

/// The response to a consent request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConsentResponse {
    /// Consent is given, and the responding node is outdated from now on. It abandons its own
    /// requests for a new generation, so it ignores a later grant of any of them.
    Yes {
        /// The generations that the responding node had requested and now abandons, and any others
        /// that the requester supersedes ([`Replica::generations_superseded_by`]).
        abandoned: Vec<Generation>,
    },
    No(LeadRefusal),
}

impl std::fmt::Display for ConsentResponse {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            ConsentResponse::Yes { .. } => "granted",
            ConsentResponse::No(LeadRefusal::Newer) => "refused, because this node has newer data",
            ConsentResponse::No(LeadRefusal::Serving) => {
                "refused, because this node is the primary"
            }
            ConsentResponse::No(LeadRefusal::Leads) => {
                "refused, because this node will become the primary"
            }
            ConsentResponse::No(LeadRefusal::Competing(_)) => {
                "refused, because this node was superseded by data that the peer does not have"
            }
            ConsentResponse::No(LeadRefusal::Parted) => {
                "refused, because the nodes' data has diverged or is unrelated"
            }
        })
    }
}

/// The reason for refusing consent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeadRefusal {
    /// The responding node has newer data, so the requester is permanently outdated.
    Newer,
    /// The responding node is serving.
    Serving,
    /// The responding node will become primary as soon as it can.
    Leads,
    /// The histories have diverged (split brain) or are unrelated.
    Parted,
    /// The responding node has yielded to this generation, of which the requester has no record.
    Competing(Generation),
}

/// Decides whether this node consents to the peer's request.
///
/// For every `Yes`, including a repeated one, the caller must call
/// [`crate::replica::Identity::mark_superseded_by_peer_generation`], store the result and stop
/// acknowledging operations of the peer's session before it responds.
pub fn decide_consent_to_peer_request(
    local: &Candidate,
    consent_request: &ConsentRequest,
    resolves_split_brain: bool,
) -> ConsentResponse {
    let yes = || ConsentResponse::Yes {
        abandoned: local
            .replica
            .generations_superseded_by(&consent_request.from.replica),
    };
    let peer = &consent_request.from;
    // If this node has already consented to this generation, consent again. Check `yielded_to` (the
    // generation that it last consented to) rather than the history, because a generation in the
    // history may have been abandoned or superseded since.
    if local.replica.yielded_to == Some(consent_request.next) {
        return yes();
    }
    if let Some(successor) = local.replica.find_successor_unknown_to(&peer.replica) {
        return ConsentResponse::No(LeadRefusal::Competing(successor));
    }
    match compare_generation_histories(&local.replica, &peer.replica) {
        // Only a module without data elects the older replica. A request for a generation in the
        // history is a delayed one.
        Relation::Ahead
            if elect_primary(local, peer, resolves_split_brain) == Election::Peer
                && !local.replica.has_generation(consent_request.next) =>
        {
            yes()
        }
        Relation::Ahead => ConsentResponse::No(LeadRefusal::Newer),
        _ if local.serving => ConsentResponse::No(LeadRefusal::Serving),
        // A primary that was restored together with its memory is still serving.
        Relation::Same if peer.serving && peer.replica.checkpoints_behind(&local.replica) > 1 => {
            ConsentResponse::No(LeadRefusal::Newer)
        }
        Relation::Same if peer.serving => yes(),
        Relation::Behind | Relation::Empty => yes(),
        Relation::Unrelated => ConsentResponse::No(LeadRefusal::Parted),
        // A node whose own data is inconsistent cannot serve, so it lets the peer continue.
        Relation::Same | Relation::Diverged { .. }
            if local.replica.data == DataState::Inconsistent =>
        {
            yes()
        }
        Relation::Diverged { .. } if resolves_split_brain && peer.serving => yes(),
        Relation::Same | Relation::Diverged { .. } => {
            match elect_primary(local, peer, resolves_split_brain) {
                Election::Peer => yes(),
                Election::Local => ConsentResponse::No(LeadRefusal::Leads),
                Election::NoWinner(_) => ConsentResponse::No(LeadRefusal::Parted),
            }
        }
    }
}
