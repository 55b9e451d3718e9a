//! Tests of the rules for a module without data.

use crate::failover::{Policy, View};
use crate::heartbeat::Profile;
use crate::quorum::{ConsentRequest, ConsentResponse, QuorumKind, decide_consent_to_peer_request};
use crate::replica::{Candidate, DataState, LeaseHolder, PastGeneration, Replica, Role};
use crate::{Moment, NodeId};
use uuid::Uuid;

const OLD: Uuid = Uuid::from_u128(1);
const NEW: Uuid = Uuid::from_u128(2);
const NEXT: Uuid = Uuid::from_u128(3);

/// Returns the inputs of a secondary that lost power while it was in sync.
fn build_view(kind: QuorumKind) -> View {
    let policy = Policy {
        is_dataless: true,
        ..Policy::new(kind, Profile::LAN)
    };
    let mut view = View::new(NodeId(0), policy, Moment::ZERO);
    view.replica = Replica {
        current: Some(OLD),
        data: DataState::Uptodate,
        role: Role::Secondary,
        has_all_acked_writes: false,
        rebooted: true,
        lease_holder: LeaseHolder::Quorum,
        ..Replica::default()
    };
    view
}

#[test]
fn only_rules_for_exclusivity_block_a_start_without_the_peer() {
    let blockers: [fn(&mut View); 4] = [
        |view| view.policy.arbitrates_by_fencing = true,
        |view| view.policy.failover = false,
        |view| view.is_arbiter_suspended = true,
        |view| view.replica.current = None,
    ];
    for kind in [
        QuorumKind::None,
        QuorumKind::Tiebreaker,
        QuorumKind::Witness,
    ] {
        for (data, holder) in [
            (DataState::Uptodate, LeaseHolder::Quorum),
            (DataState::Uptodate, LeaseHolder::Peer),
            (DataState::Outdated, LeaseHolder::Peer),
            (DataState::Inconsistent, LeaseHolder::Peer),
        ] {
            let mut view = build_view(kind);
            (view.replica.data, view.replica.lease_holder) = (data, holder);
            let expected = kind != QuorumKind::Witness || holder == LeaseHolder::Quorum;
            assert_eq!(view.may_promote_without_peer(), expected, "{view:?}");
            for block in blockers {
                let mut view = view.clone();
                block(&mut view);
                assert!(!view.may_promote_without_peer(), "{view:?}");
            }
        }
    }
}

#[test]
fn newer_node_consents_only_if_it_is_idle_and_neither_node_has_data() {
    let decide = |change: fn(&mut Candidate, &mut ConsentRequest)| {
        let mut stopped = build_view(QuorumKind::Witness).to_primary_candidate();
        let from = Candidate {
            node: NodeId(1),
            willing: true,
            ..stopped.clone()
        };
        let mut request = ConsentRequest { from, next: NEXT };
        stopped.replica.current = Some(NEW);
        stopped.replica.history.push(PastGeneration {
            generation: OLD,
            was_primary: false,
        });
        change(&mut stopped, &mut request);
        decide_consent_to_peer_request(&stopped, &request, true)
    };
    let abandoned = vec![NEW];
    assert_eq!(decide(|_, _| ()), ConsentResponse::Yes { abandoned });
    for response in [
        decide(|local, _| local.serving = true),
        decide(|local, _| local.willing = true),
        decide(|local, _| local.replica.is_dataless = false),
        decide(|local, _| local.replica.yielded_to = Some(Uuid::max())),
        decide(|_, request| request.from.replica.is_dataless = false),
        decide(|_, request| request.next = NEW),
    ] {
        assert!(matches!(response, ConsentResponse::No(_)));
    }
}
