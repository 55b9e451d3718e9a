use super::lease::{Do, FailoverLease, Follower, LeaseEvent, LeaseMessage};
use super::witness::{Reply, Witness, WitnessRequest};
use super::*;
use crate::heartbeat::Profile;
use crate::replica::{Candidate, Data, Generation, Replica, Right};
use crate::{Moment, NodeId};
use std::time::Duration;
use uuid::Uuid;

const MODULE: Uuid = Uuid::from_u128(77);
const LAN: Profile = Profile::LAN;

fn generation(number: u128) -> Generation {
    Uuid::from_u128(number)
}

fn ms(ms: u64) -> Moment {
    Duration::from_millis(ms)
}

/// In sync in generation 1 with the right at the quorum.
fn pair() -> (Candidate, Candidate) {
    let mut primary = Replica::first(generation(1));
    primary.close_in();
    let mut secondary = Replica::default();
    secondary.adopt(&primary);
    primary.right = Right::Quorum;
    secondary.right = Right::Quorum;
    let party = |node, replica, serving| Candidate {
        node: NodeId(node),
        replica,
        willing: true,
        serving,
    };
    (party(1, primary, true), party(2, secondary, false))
}

fn registered() -> Witness {
    let mut witness = Witness::blank(Uuid::from_u128(1));
    let (reply, changed) = witness.handle(MODULE, &register(1, 0, 1));
    assert_eq!(
        (reply, changed),
        (
            Reply::Granted {
                generation: generation(1)
            },
            true
        )
    );
    witness
}

fn register(incarnation: u128, version: u64, number: u128) -> WitnessRequest {
    let (incarnation, generation, primary) =
        (Uuid::from_u128(incarnation), generation(number), NodeId(1));
    WitnessRequest::Register {
        incarnation,
        version,
        generation,
        primary,
        in_sync: vec![NodeId(1), NodeId(2)],
    }
}

fn claim(by: u16, lineage: &[u128], next: u128) -> WitnessRequest {
    let lineage = lineage.iter().map(|&number| generation(number)).collect();
    WitnessRequest::Claim {
        by: NodeId(by),
        lineage,
        next: generation(next),
    }
}

#[test]
fn one_claim_wins_and_may_be_repeated() {
    let mut witness = registered();
    for changed in [true, false] {
        assert_eq!(
            witness.handle(MODULE, &claim(2, &[1], 2)),
            (
                Reply::Granted {
                    generation: generation(2)
                },
                changed
            )
        );
    }
    let (reply, _) = witness.handle(MODULE, &claim(1, &[1], 3));
    assert!(matches!(reply, Reply::Refused { record } if record.primary == NodeId(2)));
    // Old requests, late and twice, change nothing.
    let (_, changed) = witness.handle(MODULE, &register(1, 0, 1));
    assert!(!changed);
}

#[test]
fn who_went_on_since_may_claim_and_who_was_left_may_not() {
    let mut witness = registered();
    witness.handle(MODULE, &claim(1, &[1], 2));
    assert!(
        matches!(
            witness.handle(MODULE, &claim(2, &[2, 1], 3)).0,
            Reply::Refused { .. }
        ),
        "not in sync there"
    );
    assert!(matches!(
        witness.handle(MODULE, &claim(1, &[4, 2], 5)).0,
        Reply::Granted { .. }
    ));
}

#[test]
fn a_blank_witness_refuses_until_a_pair_in_sync_registers_with_it() {
    let mut witness = Witness::blank(Uuid::from_u128(2));
    assert_eq!(witness.handle(MODULE, &claim(1, &[1], 2)).0, Reply::Blank);
    assert_eq!(
        witness.handle(MODULE, &register(1, 0, 1)).0,
        Reply::Blank,
        "meant for the memory that was lost"
    );
    assert_eq!(witness.handle(MODULE, &register(1, 3, 1)).0, Reply::Blank);
    assert!(matches!(
        witness.handle(MODULE, &register(2, 0, 1)).0,
        Reply::Granted { .. }
    ));
    assert!(matches!(
        witness.handle(MODULE, &claim(2, &[1], 2)).0,
        Reply::Granted { .. }
    ));
}

#[test]
fn a_pair_in_sync_stands_against_any_record_but_not_against_a_newer_one() {
    let mut witness = registered();
    witness.handle(MODULE, &claim(2, &[1], 9));
    assert!(matches!(
        witness.handle(MODULE, &register(1, 1, 4)).0,
        Reply::Refused { .. }
    ));
    assert!(matches!(
        witness.handle(MODULE, &register(1, 2, 4)).0,
        Reply::Granted { .. }
    ));
}

#[test]
fn requests_without_bounds_are_malformed() {
    let mut witness = registered();
    let lineage = vec![generation(1); witness::LINEAGE + 1];
    assert_eq!(
        witness
            .handle(
                MODULE,
                &WitnessRequest::Claim {
                    by: NodeId(1),
                    lineage,
                    next: generation(2)
                }
            )
            .0,
        Reply::Malformed
    );
    assert_eq!(
        witness.handle(MODULE, &claim(1, &[], 2)).0,
        Reply::Malformed
    );
}

fn ask(kind: QuorumKind, from: &mut Candidate, next: u128) -> LeadRequest {
    let next = from.replica.intend(generation(next));
    LeadRequest::new(
        kind,
        LAN,
        PeerQuestion {
            from: from.clone(),
            next,
        },
        ms(0),
        false,
    )
}

#[test]
fn the_secondary_gives_way_to_a_primary_that_holds_its_replies() {
    let (mut primary, mut secondary) = pair();
    secondary.replica.intend(generation(3));
    let mut asked = ask(QuorumKind::Witness, &mut primary, 2);
    let (send, verdict) = asked.step(ms(0), AskEvent::Tick);
    assert!(verdict.is_none());
    let AskSend::Peer(question) = &send[0] else {
        panic!("{send:?}")
    };
    assert!(
        matches!(send[1], AskSend::Witness(_)),
        "both at once: replies are held"
    );
    let answer = consent(&secondary, question, false);
    assert_eq!(
        answer,
        Answer::Yes {
            abandoned: vec![generation(3)]
        }
    );
    secondary.replica.yield_to(question.next);
    assert_eq!(secondary.replica.data, Data::Outdated);
    assert!(
        matches!(consent(&secondary, question, false), Answer::Yes { .. }),
        "and says so again"
    );
    let (_, verdict) = asked.step(ms(10), AskEvent::Peer(question.next, answer));
    assert_eq!(
        verdict,
        Some(LeadDecision::Granted {
            by: Granter::Peer,
            superseded: vec![generation(3)]
        })
    );
}

/// Found by the simulator: a primary that had gone on, and knew the other's claim as given up, consented to that claim.
#[test]
fn nobody_consents_to_a_claim_that_was_given_up() {
    let (mut primary, mut secondary) = pair();
    let mut late = ask(QuorumKind::Witness, &mut secondary, 3);
    let (send, _) = late.step(ms(0), AskEvent::Tick);
    let AskSend::Peer(question) = &send[0] else {
        panic!("{send:?}")
    };
    primary.replica.commit(generation(2), &[generation(3)]);
    primary.serving = false;
    assert_eq!(
        consent(&primary, question, false),
        Answer::No(LeadRefusal::Newer)
    );
}

#[test]
fn who_wants_to_be_promoted_asks_the_peer_first_and_waits_for_one_that_lives() {
    let (primary, mut secondary) = pair();
    let mut asked = ask(QuorumKind::Witness, &mut secondary, 3);
    let (send, _) = asked.step(ms(0), AskEvent::Tick);
    assert_eq!(send.len(), 1);
    let AskSend::Peer(question) = &send[0] else {
        panic!("{send:?}")
    };
    let answer = consent(&primary, question, false);
    assert_eq!(answer, Answer::No(LeadRefusal::Serving));
    asked.step(ms(10), AskEvent::Peer(question.next, answer));
    let (send, _) = asked.step(ms(500), AskEvent::Tick);
    assert!(
        matches!(send[..], [AskSend::Peer(_)]),
        "no claim against a primary that answers: {send:?}"
    );
    let (send, _) = asked.step(ms(1600), AskEvent::Tick);
    assert!(
        matches!(send[..], [AskSend::Peer(_), AskSend::Witness(_)]),
        "{send:?}"
    );
}

#[test]
fn a_refused_claim_waits_for_the_peer_that_may_give_it_up() {
    let (mut primary, secondary) = pair();
    let mut witness = registered();
    witness.handle(MODULE, &claim(2, &[1], 3));
    let mut asked = ask(QuorumKind::Witness, &mut primary, 2);
    let (reply, _) = witness.handle(MODULE, &claim(1, &[1], 2));
    assert_eq!(asked.step(ms(5), AskEvent::Witness(reply.clone())).1, None);
    let mut later = asked.clone();
    let yes = Answer::Yes {
        abandoned: vec![generation(3)],
    };
    assert!(matches!(
        asked.step(ms(20), AskEvent::Peer(generation(2), yes)).1,
        Some(LeadDecision::Granted { .. })
    ));
    assert!(matches!(
        later.step(ms(300), AskEvent::Tick).1,
        Some(LeadDecision::Refused { .. })
    ));
    drop(secondary);
}

#[test]
fn the_right_at_hand_needs_nobody_unless_the_disk_may_be_old() {
    let (mut primary, _) = pair();
    primary.replica.right = Right::Here;
    let granted = |by| {
        Some(LeadDecision::Granted {
            by,
            superseded: Vec::new(),
        })
    };
    assert_eq!(
        ask(QuorumKind::Witness, &mut primary, 2)
            .step(ms(0), AskEvent::Tick)
            .1,
        granted(Granter::Own)
    );
    primary.replica.rebooted = true;
    assert_eq!(
        ask(QuorumKind::Witness, &mut primary, 2)
            .step(ms(0), AskEvent::Tick)
            .1,
        None
    );
    assert_eq!(
        ask(QuorumKind::None, &mut primary, 2)
            .step(ms(0), AskEvent::Tick)
            .1,
        granted(Granter::Own)
    );
}

#[test]
fn who_gave_the_right_away_gets_it_from_the_peer_only() {
    let (_, mut secondary) = pair();
    secondary.replica.right = Right::Peer;
    for kind in [
        QuorumKind::None,
        QuorumKind::Tiebreaker,
        QuorumKind::Witness,
    ] {
        let mut asked = ask(kind, &mut secondary, 3);
        for now in (0..20_000).step_by(100) {
            let (send, verdict) = asked.step(ms(now), AskEvent::Pong);
            assert_eq!(verdict, None, "{kind:?}");
            assert!(
                send.iter().all(|send| matches!(send, AskSend::Peer(_))),
                "{send:?}"
            );
        }
    }
}

#[test]
fn without_a_quorum_the_peers_silence_is_enough() {
    let (mut primary, _) = pair();
    let mut asked = ask(QuorumKind::None, &mut primary, 2);
    assert_eq!(asked.step(ms(100), AskEvent::Tick).1, None);
    assert!(matches!(
        asked.step(ms(150), AskEvent::Tick).1,
        Some(LeadDecision::Granted {
            by: Granter::Nobody,
            ..
        })
    ));
}

/// Steps through the time until `until`, with one event at each, and tells when it was granted.
fn granted_at(asked: &mut LeadRequest, until: u64, event: impl Fn(u64) -> AskEvent) -> Option<u64> {
    (0..until).step_by(50).find(|now| {
        matches!(
            asked.step(ms(*now), event(*now)).1,
            Some(LeadDecision::Granted { .. })
        )
    })
}

/// A primary that was cut off from both reached the tiebreaker again before it reached its successor: both served.
#[test]
fn a_tiebreaker_that_answers_late_decides_late() {
    let (mut primary, _) = pair();
    let mut asked = ask(QuorumKind::Tiebreaker, &mut primary, 2);
    assert_eq!(
        granted_at(&mut asked, 1_000, |_| AskEvent::Pong),
        Some(150),
        "it was never cut off"
    );

    let late = |now| {
        if now >= 3_000 {
            AskEvent::Pong
        } else {
            AskEvent::Tick
        }
    };
    let mut asked = ask(QuorumKind::Tiebreaker, &mut primary, 2);
    assert_eq!(
        granted_at(&mut asked, 10_000, late),
        Some(4_500),
        "nobody has spoken against it"
    );

    let mut asked = ask(QuorumKind::Tiebreaker, &mut primary, 2);
    assert_eq!(granted_at(&mut asked, 4_000, late), None);
    let next = asked.next();
    let (_, verdict) = asked.step(
        ms(4_000),
        AskEvent::Peer(next, Answer::No(LeadRefusal::Newer)),
    );
    assert!(
        matches!(verdict, Some(LeadDecision::Refused { .. })),
        "{verdict:?}"
    );

    let once = |now| {
        if now == 3_000 {
            AskEvent::Pong
        } else {
            AskEvent::Tick
        }
    };
    let mut asked = ask(QuorumKind::Tiebreaker, &mut primary, 2);
    assert_eq!(
        granted_at(&mut asked, 10_000, once),
        None,
        "reached for a moment, and cut off again"
    );

    let mut asked = ask(QuorumKind::Tiebreaker, &mut primary, 2).anew_and_late(ms(0));
    assert_eq!(
        granted_at(&mut asked, 4_000, |_| AskEvent::Pong),
        Some(1_500),
        "one that did not run is late as well"
    );
}

/// Its engine had ended for want of an answer; asked anew as the cable came back, the tiebreaker answered before the successor was heard.
#[test]
fn who_lost_the_peer_long_ago_asks_late() {
    use crate::failover::{Event, Machine, Policy};
    use crate::heartbeat::Presence;
    let mut machine = Machine::new(
        NodeId(1),
        "b",
        Policy::new(QuorumKind::Tiebreaker, LAN),
        ms(0),
    );
    let mut late = |now, event| {
        machine.on(ms(now), event);
        machine.view().asks_late()
    };
    assert!(late(100, Event::Presence(Presence::Lost)), "never heard");
    assert!(late(200, Event::Presence(Presence::Heard)));
    assert!(!late(1_000, Event::Presence(Presence::Lost)), "just now");
    assert!(!late(1_400, Event::Presence(Presence::Lost)));
    assert!(late(1_600, Event::Tick));
}

#[test]
fn a_peer_that_beats_is_waited_for() {
    let (_, mut secondary) = pair();
    let mut asked = ask(QuorumKind::Tiebreaker, &mut secondary, 3);
    assert_eq!(
        granted_at(&mut asked, 4_000, |now| if now < 100 {
            AskEvent::Tick
        } else {
            AskEvent::Pong
        }),
        Some(600)
    );
    let mut asked = ask(QuorumKind::Tiebreaker, &mut secondary, 3);
    let heard = |now| {
        if now == 100 {
            AskEvent::Lives
        } else {
            AskEvent::Pong
        }
    };
    assert_eq!(granted_at(&mut asked, 4_000, heard), Some(3_000));
}

/// Plays both halves and the witness until nothing more is said; gives the rights in the order of their records.
fn agree(
    lease: &mut FailoverLease,
    follower: &mut Follower,
    witness: &mut Witness,
    now: Moment,
) -> Vec<(u16, Right)> {
    let mut rights = Vec::new();
    let mut events = vec![LeaseEvent::Tick];
    while let Some(event) = events.pop() {
        for todo in lease.step(now, &event) {
            match todo {
                Do::Witness(request) => {
                    events.push(LeaseEvent::Witness(witness.handle(MODULE, &request).0))
                }
                Do::Ping => events.push(LeaseEvent::Pong),
                Do::Record(right) => rights.push((1, right)),
                Do::Say(word) => {
                    if let Some((right, answer)) = follower.hear(word) {
                        rights.push((2, right));
                        events.push(LeaseEvent::Word(answer));
                    }
                }
            }
        }
    }
    rights
}

#[test]
fn the_right_moves_by_giving_up_before_taking() {
    let mut witness = Witness::blank(Uuid::from_u128(5));
    let mut lease = FailoverLease::new(
        QuorumKind::Witness,
        LAN,
        (NodeId(1), NodeId(2)),
        generation(1),
        0,
        ms(0),
    );
    let mut follower = Follower::default();
    let there = [(2, Right::Peer), (1, Right::Quorum), (2, Right::Quorum)];
    assert_eq!(agree(&mut lease, &mut follower, &mut witness, ms(0)), there);
    assert!(lease.armed());
    // Away for longer than a restart.
    let mut said = Vec::new();
    for now in (500..=4000).step_by(500) {
        said.extend(
            lease
                .step(ms(now), &LeaseEvent::Tick)
                .into_iter()
                .filter(|todo| !matches!(todo, Do::Witness(_))),
        );
    }
    assert!(
        said.iter()
            .all(|todo| *todo == Do::Say(LeaseMessage::Give(2)))
            && !said.is_empty(),
        "{said:?}"
    );
    let (right, given) = follower.hear(LeaseMessage::Give(2)).unwrap();
    assert_eq!(right, Right::Peer);
    assert_eq!(
        follower.hear(LeaseMessage::Take(1)),
        None,
        "one that comes late"
    );
    assert_eq!(
        lease.step(ms(4100), &LeaseEvent::Word(given))[0],
        Do::Record(Right::Here)
    );
    // Back, blank.
    let mut witness = Witness::blank(Uuid::from_u128(6));
    assert_eq!(
        agree(&mut lease, &mut follower, &mut witness, ms(6000)),
        there
    );
    assert_eq!(witness.record(MODULE).unwrap().in_sync.len(), 2);
}

/// What the witness said before it recorded the pair was taken for a record that somebody had changed: the right moved away
/// and back each second.
#[test]
fn what_was_asked_before_the_record_disarms_nothing() {
    let mut witness = Witness::blank(Uuid::from_u128(5));
    let before = witness.handle(MODULE, &WitnessRequest::Query).0;
    let mut lease = FailoverLease::new(
        QuorumKind::Witness,
        LAN,
        (NodeId(1), NodeId(2)),
        generation(1),
        0,
        ms(0),
    );
    agree(&mut lease, &mut Follower::default(), &mut witness, ms(500));
    assert!(lease.armed());
    assert!(
        !lease
            .step(ms(499), &LeaseEvent::Witness(before.clone()))
            .iter()
            .any(|todo| matches!(todo, Do::Say(_)))
    );
    assert!(lease.armed());
    lease.step(ms(500), &LeaseEvent::Witness(before));
    assert!(!lease.armed(), "asked since, it has forgotten");
}

#[test]
fn a_witness_that_forgot_is_registered_with_again() {
    let mut witness = Witness::blank(Uuid::from_u128(5));
    let mut lease = FailoverLease::new(
        QuorumKind::Witness,
        LAN,
        (NodeId(1), NodeId(2)),
        generation(1),
        0,
        ms(0),
    );
    let mut follower = Follower::default();
    agree(&mut lease, &mut follower, &mut witness, ms(0));
    let mut witness = Witness::blank(Uuid::from_u128(6));
    for now in [1000, 2000, 3000] {
        agree(&mut lease, &mut follower, &mut witness, ms(now));
    }
    assert!(lease.armed());
    assert!(witness.record(MODULE).is_some());
}

#[test]
fn without_a_witness_both_may_go_on_at_once() {
    for kind in [QuorumKind::None, QuorumKind::Tiebreaker] {
        let mut lease =
            FailoverLease::new(kind, LAN, (NodeId(1), NodeId(2)), generation(1), 0, ms(0));
        let rights = agree(
            &mut lease,
            &mut Follower::default(),
            &mut Witness::blank(Uuid::nil()),
            ms(0),
        );
        assert_eq!(rights.last(), Some(&(2, Right::Quorum)), "{kind:?}");
    }
}

/// The secondary's daemon was started anew between two words, did not know what it was to take, and was asked for ever: neither
/// node could take over from the other.
#[test]
fn a_secondary_that_forgot_is_asked_anew() {
    let mut lease = FailoverLease::new(
        QuorumKind::None,
        LAN,
        (NodeId(1), NodeId(2)),
        generation(1),
        0,
        ms(0),
    );
    assert_eq!(
        lease.step(ms(0), &LeaseEvent::Tick),
        [Do::Say(LeaseMessage::Give(1))]
    );
    let (_, given) = Follower::default().hear(LeaseMessage::Give(1)).unwrap();
    assert_eq!(
        lease.step(ms(1), &LeaseEvent::Word(given)),
        [Do::Record(Right::Quorum), Do::Say(LeaseMessage::Take(1))]
    );
    let mut follower = Follower::default();
    for now in (1000..=40_000).step_by(1000) {
        agree(
            &mut lease,
            &mut follower,
            &mut Witness::blank(Uuid::nil()),
            ms(now),
        );
    }
    assert!(lease.armed());
}
