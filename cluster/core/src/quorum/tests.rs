use super::lease::{FailoverLease, LeaseAction, LeaseEvent, LeaseMessage, SecondaryLease};
use super::witness::{Reply, Witness, WitnessRequest};
use super::*;
use crate::heartbeat::Profile;
use crate::replica::{Candidate, DataState, Generation, LeaseHolder, Replica};
use crate::{Moment, NodeId};
use std::time::Duration;
use uuid::Uuid;

const MODULE: Uuid = Uuid::from_u128(77);
const LAN: Profile = Profile::LAN;

fn numbered_generation(number: u128) -> Generation {
    Uuid::from_u128(number)
}

fn moment_at_ms(ms: u64) -> Moment {
    Duration::from_millis(ms)
}

/// Returns a pair that is in sync in generation 1, with the lease at the quorum.
fn in_sync_pair() -> (Candidate, Candidate) {
    let mut primary = Replica::new_initial_primary(numbered_generation(1));
    primary.begin_mirroring();
    let mut secondary = Replica::default();
    secondary.sync_from(&primary);
    primary.lease_holder = LeaseHolder::Quorum;
    secondary.lease_holder = LeaseHolder::Quorum;
    let candidate = |node, replica, serving| Candidate {
        node: NodeId(node),
        replica,
        willing: true,
        serving,
    };
    (candidate(1, primary, true), candidate(2, secondary, false))
}

fn make_witness_with_registered_pair() -> Witness {
    let mut witness = Witness::without_records(Uuid::from_u128(1));
    let (reply, changed) =
        witness.handle_request(MODULE, &make_witness_registration_request(1, 0, 1));
    assert_eq!(
        (reply, changed),
        (
            Reply::Granted {
                generation: numbered_generation(1)
            },
            true
        )
    );
    witness
}

fn make_witness_registration_request(
    incarnation: u128,
    version: u64,
    number: u128,
) -> WitnessRequest {
    let (incarnation, generation, primary) = (
        Uuid::from_u128(incarnation),
        numbered_generation(number),
        NodeId(1),
    );
    WitnessRequest::Register {
        incarnation,
        version,
        generation,
        primary,
        in_sync: vec![NodeId(1), NodeId(2)],
    }
}

fn claim_request(by: u16, lineage: &[u128], next: u128) -> WitnessRequest {
    let lineage = lineage
        .iter()
        .map(|&number| numbered_generation(number))
        .collect();
    WitnessRequest::Claim {
        by: NodeId(by),
        lineage,
        next: numbered_generation(next),
        checkpoint: None,
    }
}

#[test]
fn witness_lets_only_the_first_requesting_node_continue() {
    let mut witness = make_witness_with_registered_pair();
    for changed in [true, false] {
        assert_eq!(
            witness.handle_request(MODULE, &claim_request(2, &[1], 2)),
            (
                Reply::Granted {
                    generation: numbered_generation(2)
                },
                changed
            )
        );
    }
    let (reply, _) = witness.handle_request(MODULE, &claim_request(1, &[1], 3));
    assert!(matches!(reply, Reply::Refused { record } if record.primary == NodeId(2)));
    // Delayed and duplicated requests change nothing.
    let (_, changed) = witness.handle_request(MODULE, &make_witness_registration_request(1, 0, 1));
    assert!(!changed);
}

#[test]
fn only_up_to_date_node_may_claim_primary_role() {
    let mut witness = make_witness_with_registered_pair();
    witness.handle_request(MODULE, &claim_request(1, &[1], 2));
    assert!(
        matches!(
            witness
                .handle_request(MODULE, &claim_request(2, &[2, 1], 3))
                .0,
            Reply::Refused { .. }
        ),
        "the node is not in sync with the recorded generation"
    );
    assert!(matches!(
        witness
            .handle_request(MODULE, &claim_request(1, &[4, 2], 5))
            .0,
        Reply::Granted { .. }
    ));
}

#[test]
fn witness_refuses_an_image_from_before_the_published_checkpoint() {
    let mut witness = make_witness_with_registered_pair();
    let mut publish = |generation, number, survives_power_cut| {
        let request = WitnessRequest::Publish {
            generation: numbered_generation(generation),
            checkpoint: witness::Checkpoint {
                number,
                survives_power_cut,
            },
        };
        witness.handle_request(MODULE, &request).1
    };
    assert!(publish(1, 7, true));
    assert!(!publish(1, 6, true), "a delayed request");
    assert!(!publish(9, 8, true), "another generation");
    assert!(publish(1, 7, false));
    assert!(!publish(1, 7, true), "a failed flush is never forgotten");
    let mut is_granted = |current, next, checkpoint| {
        let claim = WitnessRequest::Claim {
            by: NodeId(1),
            lineage: vec![numbered_generation(current)],
            next: numbered_generation(next),
            checkpoint: Some(checkpoint),
        };
        matches!(
            witness.handle_request(MODULE, &claim).0,
            Reply::Granted { .. }
        )
    };
    assert!(!is_granted(1, 2, 6));
    assert!(
        !is_granted(9, 1, 5),
        "an image repeats the original request"
    );
    assert!(is_granted(1, 2, 7));
    assert_eq!(witness.module_record(MODULE).unwrap().checkpoint, None);
}

#[test]
fn primary_restored_with_its_memory_gets_no_consent() {
    let (from, mut secondary) = in_sync_pair();
    let request = ConsentRequest {
        from,
        next: numbered_generation(2),
    };
    for (checkpoint, is_refused) in [(1, false), (2, true)] {
        secondary.replica.checkpoint = Some(checkpoint);
        let response = decide_consent_to_peer_request(&secondary, &request, true);
        assert_eq!(
            response == ConsentResponse::No(LeadRefusal::Newer),
            is_refused
        );
    }
}

/// The history of a node that restarts often loses the generation to which its peer consented.
#[test]
fn trimmed_history_is_not_mistaken_for_a_clone() {
    let (primary, mut secondary) = in_sync_pair();
    secondary
        .replica
        .consent_to_generation(numbered_generation(2));
    assert_eq!(
        secondary
            .replica
            .find_successor_unknown_to(&primary.replica),
        Some(numbered_generation(2))
    );
    let mut identity = crate::replica::Identity::for_new_replica_set("n");
    identity.current = numbered_generation(1);
    for next in 2..200 {
        identity.begin_generation(numbered_generation(next), &[], "boot".into());
        let peer = Replica::from_identity(&identity, "boot", false);
        assert_eq!(secondary.replica.find_successor_unknown_to(&peer), None);
    }
}

#[test]
fn witness_without_records_grants_nothing_until_pair_registers() {
    let mut witness = Witness::without_records(Uuid::from_u128(2));
    assert_eq!(
        witness.handle_request(MODULE, &claim_request(1, &[1], 2)).0,
        Reply::Blank
    );
    assert_eq!(
        witness
            .handle_request(MODULE, &make_witness_registration_request(1, 0, 1))
            .0,
        Reply::Blank,
        "the request refers to the previous incarnation"
    );
    assert_eq!(
        witness
            .handle_request(MODULE, &make_witness_registration_request(1, 3, 1))
            .0,
        Reply::Blank
    );
    assert!(matches!(
        witness
            .handle_request(MODULE, &make_witness_registration_request(2, 0, 1))
            .0,
        Reply::Granted { .. }
    ));
    assert!(matches!(
        witness.handle_request(MODULE, &claim_request(2, &[1], 2)).0,
        Reply::Granted { .. }
    ));
}

#[test]
fn witness_rejects_registration_with_outdated_record_version() {
    let mut witness = make_witness_with_registered_pair();
    witness.handle_request(MODULE, &claim_request(2, &[1], 9));
    assert!(matches!(
        witness
            .handle_request(MODULE, &make_witness_registration_request(1, 1, 4))
            .0,
        Reply::Refused { .. }
    ));
    assert!(matches!(
        witness
            .handle_request(MODULE, &make_witness_registration_request(1, 2, 4))
            .0,
        Reply::Granted { .. }
    ));
}

#[test]
fn empty_or_oversized_generation_history_is_malformed() {
    let mut witness = make_witness_with_registered_pair();
    let lineage = vec![numbered_generation(1); witness::MAX_LINEAGE + 1];
    assert_eq!(
        witness
            .handle_request(
                MODULE,
                &WitnessRequest::Claim {
                    by: NodeId(1),
                    lineage,
                    next: numbered_generation(2),
                    checkpoint: None,
                }
            )
            .0,
        Reply::Malformed
    );
    assert_eq!(
        witness.handle_request(MODULE, &claim_request(1, &[], 2)).0,
        Reply::Malformed
    );
}

fn start_primary_role_request(kind: QuorumKind, from: &mut Candidate, next: u128) -> LeadRequest {
    let next = from
        .replica
        .record_intended_generation(numbered_generation(next));
    LeadRequest::new(
        kind,
        LAN,
        ConsentRequest {
            from: from.clone(),
            next,
        },
        moment_at_ms(0),
        PeerLoss {
            is_late: false,
            since_contact: if from.serving {
                LAN.degrade
            } else {
                LAN.promote
            },
        },
    )
}

#[test]
fn secondary_consents_to_primary_continuing_alone() {
    let (mut primary, mut secondary) = in_sync_pair();
    secondary
        .replica
        .record_intended_generation(numbered_generation(3));
    let mut request = start_primary_role_request(QuorumKind::Witness, &mut primary, 2);
    let (messages, decision) = request.handle_event(moment_at_ms(0), ArbitrationEvent::Tick);
    assert!(decision.is_none());
    let ArbitrationMessage::Peer(consent_request) = &messages[0] else {
        panic!("{messages:?}")
    };
    assert!(
        matches!(messages[1], ArbitrationMessage::Witness(_)),
        "a suspended primary must query the peer and the witness at once"
    );
    let response = decide_consent_to_peer_request(&secondary, consent_request, false);
    assert_eq!(
        response,
        ConsentResponse::Yes {
            abandoned: vec![numbered_generation(3)]
        }
    );
    secondary
        .replica
        .consent_to_generation(consent_request.next);
    assert_eq!(secondary.replica.data, DataState::Outdated);
    assert!(
        matches!(
            decide_consent_to_peer_request(&secondary, consent_request, false),
            ConsentResponse::Yes { .. }
        ),
        "a repeated request must get the same consent"
    );
    let (_, decision) = request.handle_event(
        moment_at_ms(10),
        ArbitrationEvent::Peer(consent_request.next, response),
    );
    assert_eq!(decision, None, "the witness may still object");
    let (_, decision) =
        request.handle_event(moment_at_ms(10) + LAN.resend * 2, ArbitrationEvent::Tick);
    assert_eq!(
        decision,
        Some(LeadDecision::Granted {
            by: Granter::Peer,
            superseded: vec![numbered_generation(3)]
        })
    );
}

/// Regression test from the simulator: a primary that had continued degraded, and had recorded the
/// peer's requested generation as abandoned, still consented to that generation.
#[test]
fn node_refuses_peer_request_for_generation_recorded_as_abandoned() {
    let (mut primary, mut secondary) = in_sync_pair();
    let mut late = start_primary_role_request(QuorumKind::Witness, &mut secondary, 3);
    let (messages, _) = late.handle_event(moment_at_ms(0), ArbitrationEvent::Tick);
    let ArbitrationMessage::Peer(consent_request) = &messages[0] else {
        panic!("{messages:?}")
    };
    primary
        .replica
        .begin_generation(numbered_generation(2), &[numbered_generation(3)]);
    primary.serving = false;
    assert_eq!(
        decide_consent_to_peer_request(&primary, consent_request, false),
        ConsentResponse::No(LeadRefusal::Newer)
    );
}

#[test]
fn promotion_queries_peer_first_and_waits_for_live_peer() {
    let (primary, mut secondary) = in_sync_pair();
    let mut request = start_primary_role_request(QuorumKind::Witness, &mut secondary, 3);
    let (messages, _) = request.handle_event(moment_at_ms(0), ArbitrationEvent::Tick);
    assert_eq!(messages.len(), 1);
    let ArbitrationMessage::Peer(consent_request) = &messages[0] else {
        panic!("{messages:?}")
    };
    let response = decide_consent_to_peer_request(&primary, consent_request, false);
    assert_eq!(response, ConsentResponse::No(LeadRefusal::Serving));
    request.handle_event(
        moment_at_ms(10),
        ArbitrationEvent::Peer(consent_request.next, response),
    );
    let (messages, _) = request.handle_event(moment_at_ms(500), ArbitrationEvent::Tick);
    assert!(
        matches!(messages[..], [ArbitrationMessage::Peer(_)]),
        "no claim may be made while the primary responds: {messages:?}"
    );
    let (messages, _) = request.handle_event(moment_at_ms(1600), ArbitrationEvent::Tick);
    assert!(
        matches!(
            messages[..],
            [ArbitrationMessage::Peer(_), ArbitrationMessage::Witness(_)]
        ),
        "{messages:?}"
    );
}

#[test]
fn node_refused_by_witness_waits_for_peer_before_giving_up() {
    let (mut primary, secondary) = in_sync_pair();
    let mut witness = make_witness_with_registered_pair();
    witness.handle_request(MODULE, &claim_request(2, &[1], 3));
    let mut request = start_primary_role_request(QuorumKind::Witness, &mut primary, 2);
    let (reply, _) = witness.handle_request(MODULE, &claim_request(1, &[1], 2));
    assert_eq!(
        request
            .handle_event(moment_at_ms(5), ArbitrationEvent::Witness(reply.clone()))
            .1,
        None
    );
    let mut later = request.clone();
    let yes = ConsentResponse::Yes {
        abandoned: vec![numbered_generation(3)],
    };
    assert!(matches!(
        request
            .handle_event(
                moment_at_ms(20),
                ArbitrationEvent::Peer(numbered_generation(2), yes)
            )
            .1,
        Some(LeadDecision::Granted { .. })
    ));
    assert!(matches!(
        later
            .handle_event(moment_at_ms(300), ArbitrationEvent::Tick)
            .1,
        Some(LeadDecision::Refused { .. })
    ));
    drop(secondary);
}

#[test]
fn lease_holder_needs_witness_confirmation_only_after_reboot() {
    let (mut primary, _) = in_sync_pair();
    primary.replica.lease_holder = LeaseHolder::Here;
    let granted = |by| {
        Some(LeadDecision::Granted {
            by,
            superseded: Vec::new(),
        })
    };
    assert_eq!(
        start_primary_role_request(QuorumKind::Witness, &mut primary, 2)
            .handle_event(moment_at_ms(0), ArbitrationEvent::Tick)
            .1,
        granted(Granter::LocalLease)
    );
    primary.replica.rebooted = true;
    assert_eq!(
        start_primary_role_request(QuorumKind::Witness, &mut primary, 2)
            .handle_event(moment_at_ms(0), ArbitrationEvent::Tick)
            .1,
        None
    );
    assert_eq!(
        start_primary_role_request(QuorumKind::None, &mut primary, 2)
            .handle_event(LAN.consent_timeout, ArbitrationEvent::Tick)
            .1,
        granted(Granter::LocalLease)
    );
}

/// Regression test: `start` made a second primary beside one whose promotion had been forced.
#[test]
fn stopped_lease_holder_yields_to_a_forced_promotion_that_the_witness_knows() {
    let decide = |is_peer_forced: bool, witness_up_at_ms: u64, is_forced_here: bool| {
        let (mut holder, _) = in_sync_pair();
        holder.serving = false;
        holder.replica.lease_holder = LeaseHolder::Here;
        let next = holder
            .replica
            .record_intended_generation(numbered_generation(2));
        holder.replica.is_forced = is_forced_here;
        let mut witness = make_witness_with_registered_pair();
        if is_peer_forced {
            let force = WitnessRequest::Force {
                version: 1,
                by: NodeId(2),
                next: numbered_generation(3),
            };
            witness.handle_request(MODULE, &force);
        }

        let consent = ConsentRequest { from: holder, next };
        let start = moment_at_ms(0);
        let loss = PeerLoss::default();
        let mut request = LeadRequest::new(QuorumKind::Witness, LAN, consent, start, loss);
        let mut replies = Vec::new();
        (0..5_000).step_by(10).find_map(|now| {
            let event = replies
                .pop()
                .map_or(ArbitrationEvent::Tick, ArbitrationEvent::Witness);
            let (messages, decision) = request.handle_event(moment_at_ms(now), event);
            for message in messages {
                if let ArbitrationMessage::Witness(message) = message
                    && now >= witness_up_at_ms
                {
                    replies.push(witness.handle_request(MODULE, &message).0);
                }
            }
            decision.map(|decision| matches!(decision, LeadDecision::Granted { .. }))
        })
    };

    assert_eq!(decide(true, 0, false), Some(false));
    assert_eq!(decide(true, 2_500, false), Some(false), "a slow witness");
    assert_eq!(decide(false, 0, false), Some(true));
    assert_eq!(decide(true, u64::MAX, false), Some(true));
    assert_eq!(decide(true, 0, true), Some(true));
}

#[test]
fn promotion_needs_peer_consent_while_peer_holds_lease() {
    let (_, mut secondary) = in_sync_pair();
    secondary.replica.lease_holder = LeaseHolder::Peer;
    for kind in [
        QuorumKind::None,
        QuorumKind::Tiebreaker,
        QuorumKind::Witness,
    ] {
        let mut request = start_primary_role_request(kind, &mut secondary, 3);
        for now in (0..20_000).step_by(100) {
            let (messages, decision) =
                request.handle_event(moment_at_ms(now), ArbitrationEvent::Pong);
            assert_eq!(decision, None, "{kind:?}");
            assert!(
                messages
                    .iter()
                    .all(|messages| matches!(messages, ArbitrationMessage::Peer(_))),
                "{messages:?}"
            );
        }
    }
}

#[test]
fn without_quorum_node_may_continue_when_peer_is_silent() {
    let (mut primary, _) = in_sync_pair();
    let mut request = start_primary_role_request(QuorumKind::None, &mut primary, 2);
    assert_eq!(
        request
            .handle_event(moment_at_ms(100), ArbitrationEvent::Tick)
            .1,
        None
    );
    assert!(matches!(
        request
            .handle_event(moment_at_ms(150), ArbitrationEvent::Tick)
            .1,
        Some(LeadDecision::Granted {
            by: Granter::NoQuorum,
            ..
        })
    ));
}

/// Advances the time in steps of 50 ms up to `until`, with one event per step. Returns the time at
/// which the request was granted, if it was. No virtual IP answers.
fn run_until_granted(
    request: &mut LeadRequest,
    until: u64,
    event: impl Fn(u64) -> ArbitrationEvent,
) -> Option<u64> {
    (0..until).step_by(50).find(|now| {
        let (messages, mut decision) = request.handle_event(moment_at_ms(*now), event(*now));
        if messages.contains(&ArbitrationMessage::ProbeAddresses) {
            let result = ArbitrationEvent::AddressesProbed { is_answered: false };
            decision = request.handle_event(moment_at_ms(*now), result).1;
        }
        matches!(decision, Some(LeadDecision::Granted { .. }))
    })
}

/// Regression test: a primary was cut off from its peer and the tiebreaker, and the peer took over.
/// The old primary then reached the tiebreaker, but not the peer, and continued.
#[test]
fn primary_uses_the_tiebreaker_only_if_it_has_never_lost_it() {
    for (silence, expected) in [
        (0..0, Some(1_400)),
        // The peer cannot take over within this time.
        (0..1_000, Some(2_400)),
        (100..1_000, Some(1_400)),
        (0..1_050, None),
        (100..1_200, None),
        (100..u64::MAX, None),
    ] {
        let (mut primary, _) = in_sync_pair();
        let mut request = start_primary_role_request(QuorumKind::Tiebreaker, &mut primary, 2);
        let event = |now| match silence.contains(&now) {
            true => ArbitrationEvent::Tick,
            false => ArbitrationEvent::Pong,
        };
        let granted_at = run_until_granted(&mut request, 10_000, event);
        assert_eq!(granted_at, expected, "{silence:?}");
    }
}

#[test]
fn pause_restarts_the_wait_for_the_peer_but_does_not_hide_a_gap() {
    for (resumed_at, expected) in [(500, Some(1_900)), (3_000, None)] {
        let (mut primary, _) = in_sync_pair();
        let mut request = start_primary_role_request(QuorumKind::Tiebreaker, &mut primary, 2)
            .restart_after_process_stall(moment_at_ms(resumed_at));
        let granted_at = (resumed_at..10_000).step_by(50).find(|&now| {
            let (_, decision) = request.handle_event(moment_at_ms(now), ArbitrationEvent::Pong);
            decision.is_some()
        });
        assert_eq!(granted_at, expected);
    }
}

#[test]
fn takeover_under_a_tiebreaker_needs_an_unanswered_probe() {
    let (_, mut secondary) = in_sync_pair();
    let mut request = start_primary_role_request(QuorumKind::Tiebreaker, &mut secondary, 3);
    for now in (0..10_000).step_by(50) {
        let (messages, decision) = request.handle_event(moment_at_ms(now), ArbitrationEvent::Pong);
        assert_eq!(decision, None);
        // Until then, a primary that is cut off still has its addresses.
        assert!(now >= 500 || !messages.contains(&ArbitrationMessage::ProbeAddresses));
    }

    let answer = ArbitrationEvent::AddressesProbed { is_answered: true };
    let (_, decision) = request.handle_event(moment_at_ms(10_000), answer);
    assert_eq!(decision, Some(LeadDecision::AddressAnswered));
}

/// Regression test: an engine exited after an arbitration timeout, and the peer took over. When the
/// link returned, the tiebreaker responded to the old primary's new request before the peer became
/// reachable.
#[test]
fn peer_loss_counts_as_recent_only_shortly_after_last_contact() {
    use crate::failover::{Event, Machine, Policy};
    use crate::heartbeat::Presence;
    let mut machine = Machine::new(
        NodeId(1),
        "b",
        Policy::new(QuorumKind::Tiebreaker, LAN),
        moment_at_ms(0),
    );
    let mut late = |now, event| {
        machine.handle_event(moment_at_ms(now), event);
        machine.decision_inputs().is_peer_loss_no_longer_recent()
    };
    assert!(
        late(100, Event::Presence(Presence::Lost)),
        "the peer was never reachable"
    );
    assert!(late(200, Event::Presence(Presence::Reachable)));
    assert!(
        !late(1_000, Event::Presence(Presence::Lost)),
        "the peer was lost just now"
    );
    assert!(!late(1_400, Event::Presence(Presence::Lost)));
    assert!(late(1_600, Event::Tick));
}

#[test]
fn peer_heartbeat_delays_promotion_when_quorum_is_a_tiebreaker() {
    let (_, mut secondary) = in_sync_pair();
    let mut request = start_primary_role_request(QuorumKind::Tiebreaker, &mut secondary, 3);
    assert_eq!(
        run_until_granted(&mut request, 4_000, |now| if now < 100 {
            ArbitrationEvent::Tick
        } else {
            ArbitrationEvent::Pong
        }),
        Some(600)
    );
    let mut request = start_primary_role_request(QuorumKind::Tiebreaker, &mut secondary, 3);
    let with_heartbeat = |now| {
        if now == 100 {
            ArbitrationEvent::PeerHeartbeat
        } else {
            ArbitrationEvent::Pong
        }
    };
    assert_eq!(
        run_until_granted(&mut request, 4_000, with_heartbeat),
        Some(3_000)
    );
}

/// Returns the events of a request whose peer never responds, and is alive until `lost_at` ms.
fn simulate_slow_peer(lost_at: u64) -> impl Fn(u64) -> ArbitrationEvent {
    move |now| match now % 100 == 0 && now <= lost_at {
        true => ArbitrationEvent::PeerHeartbeat,
        false => ArbitrationEvent::Pong,
    }
}

/// Regression test: an offer expired just as the secondary accepted it. Both overloaded nodes
/// requested promotion, and each took the other's slow response for its absence.
#[test]
fn only_one_of_two_slow_connected_nodes_is_promoted() {
    for kind in [QuorumKind::None, QuorumKind::Tiebreaker] {
        let (mut primary, mut secondary) = in_sync_pair();
        primary.serving = false;
        let requests = [
            start_primary_role_request(kind, &mut primary, 2),
            start_primary_role_request(kind, &mut secondary, 3),
        ];
        let nodes = [(&primary, &secondary, true), (&secondary, &primary, false)];
        for (mut request, (from, peer, wins)) in requests.into_iter().zip(nodes) {
            let granted_at = run_until_granted(&mut request, 10_000, simulate_slow_peer(u64::MAX));
            assert_eq!(granted_at, None, "{kind:?}");
            let (from, next) = (from.clone(), request.generation());
            let response =
                decide_consent_to_peer_request(peer, &ConsentRequest { from, next }, true);
            let (_, decision) =
                request.handle_event(moment_at_ms(10_000), ArbitrationEvent::Peer(next, response));
            assert_eq!(matches!(decision, Some(LeadDecision::Granted { .. })), wins);
        }
    }
}

#[test]
fn wait_for_a_slow_peer_is_limited_and_never_suspends_writes() {
    for (kind, primary_continues_at) in [(QuorumKind::None, 150), (QuorumKind::Tiebreaker, 1_450)] {
        let (primary, secondary) = in_sync_pair();
        for (from, lost_at, expected) in [
            (&secondary, u64::MAX, 15_000),
            (&secondary, 4_000, 5_000),
            (&primary, u64::MAX, primary_continues_at),
        ] {
            let mut request = start_primary_role_request(kind, &mut from.clone(), 2);
            let granted_at = run_until_granted(&mut request, 20_000, simulate_slow_peer(lost_at));
            assert_eq!(granted_at, Some(expected), "{kind:?}");
        }
    }
}

/// Runs both sides and the witness until no messages remain. Returns the recorded lease holders in
/// order, each with its node.
fn run_lease_protocol(
    lease: &mut FailoverLease,
    secondary_lease: &mut SecondaryLease,
    witness: &mut Witness,
    now: Moment,
) -> Vec<(u16, LeaseHolder)> {
    let mut holders = Vec::new();
    let mut events = vec![LeaseEvent::Tick];
    while let Some(event) = events.pop() {
        for action in lease.handle_event(now, &event) {
            match action {
                LeaseAction::Witness(request) => events.push(LeaseEvent::Witness(
                    witness.handle_request(MODULE, &request).0,
                )),
                LeaseAction::Ping => events.push(LeaseEvent::Pong),
                LeaseAction::Record(holder) => holders.push((1, holder)),
                LeaseAction::Send(message) => {
                    if let Some((holder, response)) = secondary_lease.handle_message(message) {
                        holders.push((2, holder));
                        events.push(LeaseEvent::Message(response));
                    }
                }
            }
        }
    }
    holders
}

#[test]
fn old_holder_releases_failover_lease_before_new_one_acquires_it() {
    let mut witness = Witness::without_records(Uuid::from_u128(5));
    let mut lease = FailoverLease::new(
        QuorumKind::Witness,
        LAN,
        (NodeId(1), NodeId(2)),
        numbered_generation(1),
        0,
        moment_at_ms(0),
    );
    let mut secondary_lease = SecondaryLease::default();
    let to_quorum = [
        (2, LeaseHolder::Peer),
        (1, LeaseHolder::Quorum),
        (2, LeaseHolder::Quorum),
    ];
    assert_eq!(
        run_lease_protocol(
            &mut lease,
            &mut secondary_lease,
            &mut witness,
            moment_at_ms(0)
        ),
        to_quorum
    );
    assert!(lease.can_survive_either_node_failing());
    // The witness is unreachable for longer than a restart would take.
    let mut sent = Vec::new();
    for now in (500..=4000).step_by(500) {
        sent.extend(
            lease
                .handle_event(moment_at_ms(now), &LeaseEvent::Tick)
                .into_iter()
                .filter(|action| !matches!(action, LeaseAction::Witness(_))),
        );
    }
    assert!(
        sent.iter()
            .all(|action| *action == LeaseAction::Send(LeaseMessage::Give(2)))
            && !sent.is_empty(),
        "{sent:?}"
    );
    let (holder, given) = secondary_lease
        .handle_message(LeaseMessage::Give(2))
        .unwrap();
    assert_eq!(holder, LeaseHolder::Peer);
    assert_eq!(
        secondary_lease.handle_message(LeaseMessage::Take(1)),
        None,
        "a delayed message must be ignored"
    );
    assert_eq!(
        lease.handle_event(moment_at_ms(4100), &LeaseEvent::Message(given))[0],
        LeaseAction::Record(LeaseHolder::Here)
    );
    // The witness returns without its records.
    let mut witness = Witness::without_records(Uuid::from_u128(6));
    assert_eq!(
        run_lease_protocol(
            &mut lease,
            &mut secondary_lease,
            &mut witness,
            moment_at_ms(6000)
        ),
        to_quorum
    );
    assert_eq!(witness.module_record(MODULE).unwrap().in_sync.len(), 2);
}

/// Regression test: a witness reply from before the pair had registered was mistaken for a modified
/// record, so the failover lease moved between the primary and the quorum every second.
#[test]
fn witness_reply_from_before_registration_is_ignored() {
    let mut witness = Witness::without_records(Uuid::from_u128(5));
    let before = witness.handle_request(MODULE, &WitnessRequest::Query).0;
    let mut lease = FailoverLease::new(
        QuorumKind::Witness,
        LAN,
        (NodeId(1), NodeId(2)),
        numbered_generation(1),
        0,
        moment_at_ms(0),
    );
    run_lease_protocol(
        &mut lease,
        &mut SecondaryLease::default(),
        &mut witness,
        moment_at_ms(500),
    );
    assert!(lease.can_survive_either_node_failing());
    assert!(
        !lease
            .handle_event(moment_at_ms(499), &LeaseEvent::Witness(before.clone()))
            .iter()
            .any(|action| matches!(action, LeaseAction::Send(_)))
    );
    assert!(lease.can_survive_either_node_failing());
    lease.handle_event(moment_at_ms(500), &LeaseEvent::Witness(before));
    assert!(
        !lease.can_survive_either_node_failing(),
        "a later query shows that the witness has lost the record"
    );
}

/// Regression test: a primary that blocked on its disk at the end of the registration reported that
/// the witness was unreachable.
#[test]
fn registration_is_in_progress_until_the_witness_is_unreachable() {
    let mut witness = Witness::without_records(Uuid::from_u128(5));
    let reply = witness.handle_request(MODULE, &WitnessRequest::Query).0;
    let now = moment_at_ms(0);
    let mut lease = FailoverLease::new(
        QuorumKind::Witness,
        LAN,
        (NodeId(1), NodeId(2)),
        numbered_generation(1),
        0,
        now,
    );
    lease.handle_event(now, &LeaseEvent::Witness(reply));
    lease.handle_event(now, &LeaseEvent::Message(LeaseMessage::Given(1)));
    assert!(lease.is_transfer_in_progress());
    lease.handle_event(LAN.witness_timeout, &LeaseEvent::Tick);
    assert!(!lease.is_transfer_in_progress());
}

#[test]
fn pair_registers_again_after_witness_loses_records() {
    let mut witness = Witness::without_records(Uuid::from_u128(5));
    let mut lease = FailoverLease::new(
        QuorumKind::Witness,
        LAN,
        (NodeId(1), NodeId(2)),
        numbered_generation(1),
        0,
        moment_at_ms(0),
    );
    let mut secondary_lease = SecondaryLease::default();
    run_lease_protocol(
        &mut lease,
        &mut secondary_lease,
        &mut witness,
        moment_at_ms(0),
    );
    let mut witness = Witness::without_records(Uuid::from_u128(6));
    for now in [1000, 2000, 3000] {
        run_lease_protocol(
            &mut lease,
            &mut secondary_lease,
            &mut witness,
            moment_at_ms(now),
        );
    }
    assert!(lease.can_survive_either_node_failing());
    assert!(witness.module_record(MODULE).is_some());
}

#[test]
fn lease_moves_to_quorum_immediately_without_witness() {
    for kind in [QuorumKind::None, QuorumKind::Tiebreaker] {
        let mut lease = FailoverLease::new(
            kind,
            LAN,
            (NodeId(1), NodeId(2)),
            numbered_generation(1),
            0,
            moment_at_ms(0),
        );
        let holders = run_lease_protocol(
            &mut lease,
            &mut SecondaryLease::default(),
            &mut Witness::without_records(Uuid::nil()),
            moment_at_ms(0),
        );
        assert_eq!(holders.last(), Some(&(2, LeaseHolder::Quorum)), "{kind:?}");
    }
}

/// Regression test: when the daemons restarted one after the other, failover was impossible until
/// the transfer timed out after 30 s, and `config apply` rolled back.
#[test]
fn reported_restart_of_the_secondary_repeats_the_lease_transfer_without_a_timeout() {
    let (nodes, start) = ((NodeId(1), NodeId(2)), moment_at_ms(0));
    let mut lease = FailoverLease::new(
        QuorumKind::None,
        LAN,
        nodes,
        numbered_generation(1),
        0,
        start,
    );
    lease.handle_event(start, &LeaseEvent::Tick);
    lease.handle_event(start, &LeaseEvent::Message(LeaseMessage::Given(1)));
    lease.retry_transfer_after_peer_restart(start);
    run_lease_protocol(
        &mut lease,
        &mut SecondaryLease::default(),
        &mut Witness::without_records(Uuid::nil()),
        start + LAN.resend,
    );
    assert!(lease.can_survive_either_node_failing());

    // A completed transfer is not repeated.
    lease.retry_transfer_after_peer_restart(start + LAN.resend);
    assert!(lease.can_survive_either_node_failing());
}

/// Regression test: the secondary's daemon restarted in the middle of a lease transfer (between the
/// `Give` and `Take` messages) and forgot the round number. `Take` was repeated forever, and
/// neither node could take over.
#[test]
fn lease_protocol_restarts_after_secondary_restart() {
    let mut lease = FailoverLease::new(
        QuorumKind::None,
        LAN,
        (NodeId(1), NodeId(2)),
        numbered_generation(1),
        0,
        moment_at_ms(0),
    );
    assert_eq!(
        lease.handle_event(moment_at_ms(0), &LeaseEvent::Tick),
        [LeaseAction::Send(LeaseMessage::Give(1))]
    );
    let (_, given) = SecondaryLease::default()
        .handle_message(LeaseMessage::Give(1))
        .unwrap();
    assert_eq!(
        lease.handle_event(moment_at_ms(1), &LeaseEvent::Message(given)),
        [
            LeaseAction::Record(LeaseHolder::Quorum),
            LeaseAction::Send(LeaseMessage::Take(1))
        ]
    );
    let mut secondary_lease = SecondaryLease::default();
    for now in (1000..=40_000).step_by(1000) {
        run_lease_protocol(
            &mut lease,
            &mut secondary_lease,
            &mut Witness::without_records(Uuid::nil()),
            moment_at_ms(now),
        );
    }
    assert!(lease.can_survive_either_node_failing());
}
