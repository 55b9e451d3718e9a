use crate::NodeId;
use crate::failover::Policy;
use crate::heartbeat::Profile;
use crate::quorum::{ConsentRequest, ConsentResponse, QuorumKind, decide_consent_to_peer_request};
use crate::replica::{
    Candidate, Election, Generation, Identity, Relation, Replica, RetainedWrites, Side,
    compare_generation_histories, elect_primary,
};

const BOOT: &str = "boot";

/// A former primary, and its secondary after a takeover that has failed.
struct Pair {
    former: Identity,
    successor: Identity,
    policy: Policy,
}

impl Pair {
    fn new() -> Pair {
        let mut former = Identity::for_new_replica_set("a");
        former.record_in_sync(Side::Primary, BOOT.into());
        former.checkpoint = 7;

        let mut successor = former.clone();
        successor.record_in_sync(Side::Secondary, BOOT.into());
        successor.begin_takeover(Generation::new_v4(), &[], BOOT.into());

        Pair {
            former,
            successor,
            policy: Policy::new(QuorumKind::Witness, Profile::LAN),
        }
    }

    /// Returns a pair with `ack = "fsync"` whose former primary has lost power.
    fn after_power_cut() -> Pair {
        let mut pair = Pair::new();
        pair.policy.promises_only_flushes = true;
        pair.former.boot_id = "earlier".into();
        pair
    }

    fn to_candidates(&self) -> [Candidate; 2] {
        [(1, &self.former), (2, &self.successor)].map(|(node, identity)| Candidate {
            node: NodeId(node),
            replica: self
                .policy
                .adjust_for_election(Replica::from_identity(identity, BOOT, false)),
            willing: true,
            serving: false,
        })
    }

    /// Returns true if the former primary is elected. Both nodes must agree.
    #[track_caller]
    fn is_given_back(&self) -> bool {
        let [former, successor] = self.to_candidates();
        let is_elected = elect_primary(&former, &successor, false) == Election::Local;
        assert_eq!(
            elect_primary(&successor, &former, false) == Election::Peer,
            is_elected
        );
        is_elected
    }

    /// Records the former primary's request and the consent. Returns the superseded generations.
    fn consent(&mut self, next: Generation) -> Vec<Generation> {
        self.former.record_pending_generation_request(next);
        let [from, successor] = self.to_candidates();
        let request = ConsentRequest { from, next };
        let response = decide_consent_to_peer_request(&successor, &request, false);
        let ConsentResponse::Yes { abandoned } = response else {
            panic!("{response}");
        };
        self.successor.mark_superseded_by_peer_generation(next);
        abandoned
    }
}

#[test]
fn new_generation_supersedes_every_failed_takeover() {
    let mut pair = Pair::new();
    pair.successor
        .begin_takeover(Generation::new_v4(), &[], BOOT.into());
    let next = Generation::new_v4();
    let superseded = pair.consent(next);
    assert_eq!(superseded.len(), 2);

    pair.former.begin_generation(next, &superseded, BOOT.into());
    let [former, successor] = pair.to_candidates();
    assert_eq!(
        compare_generation_histories(&successor.replica, &former.replica),
        Relation::Behind
    );
}

#[test]
fn exposed_node_keeps_the_role() {
    let mut pair = Pair::new();
    assert!(pair.is_given_back());
    pair.successor.record_exposure();
    assert!(!pair.is_given_back());
}

#[test]
fn power_cut_prevents_it_only_if_unflushed_writes_are_promised_and_have_survived() {
    let mut pair = Pair::after_power_cut();
    assert!(pair.is_given_back());
    pair.policy.promises_only_flushes = false;
    assert!(!pair.is_given_back());
    pair.successor.boot_id = "earlier".into();
    assert!(pair.is_given_back());
}

#[test]
fn damaged_disk_gives_the_role_but_does_not_take_it_after_a_site_power_cut() {
    let mut pair = Pair::new();
    pair.former.boot_id = "earlier".into();
    pair.successor.boot_id = "earlier".into();
    let [mut former, mut successor] = pair.to_candidates();

    successor.replica.retained_writes = Some(RetainedWrites::Uncertain);
    assert_eq!(elect_primary(&former, &successor, false), Election::Local);
    former.replica.retained_writes = Some(RetainedWrites::Uncertain);
    assert_eq!(elect_primary(&former, &successor, false), Election::Peer);
}

#[test]
fn asynchronous_secondary_does_not_replace_a_primary_that_fails_to_start() {
    let mut pair = Pair::new();
    pair.policy.is_async = true;
    pair.successor = pair.former.clone();
    pair.former
        .record_in_sync(Side::AsyncPrimary, "earlier".into());
    pair.successor
        .record_in_sync(Side::Secondary, "earlier".into());
    pair.former
        .record_pending_generation_request(Generation::new_v4());

    let [mut primary, secondary] = pair.to_candidates();
    primary.willing = false;
    let election = elect_primary(&secondary, &primary, false);
    assert!(matches!(election, Election::NoWinner(_)), "{election:?}");
}

#[test]
fn secondary_that_cannot_record_its_request_is_replaced_but_a_stopped_one_is_not() {
    let mut pair = Pair::after_power_cut();
    pair.successor = pair.former.clone();
    pair.successor.record_in_sync(Side::Secondary, BOOT.into());

    let [former, mut secondary] = pair.to_candidates();
    secondary.willing = false;
    let election = elect_primary(&former, &secondary, false);
    assert!(matches!(election, Election::NoWinner(_)), "{election:?}");

    secondary.replica.is_unavailable = true;
    assert_eq!(elect_primary(&former, &secondary, false), Election::Local);
    assert_eq!(elect_primary(&secondary, &former, false), Election::Peer);
}

#[test]
fn node_that_may_be_an_image_does_not_get_the_role() {
    let changes: [fn(&mut Identity); 4] = [
        |former| former.checkpoint -= 1,
        |former| former.state = former.state.begin_generation(),
        |former| former.begin_receiving(BOOT.into()),
        |former| former.mark_superseded_by_peer_generation(Generation::new_v4()),
    ];
    for (index, change) in changes.into_iter().enumerate() {
        let mut pair = Pair::after_power_cut();
        change(&mut pair.former);
        assert!(!pair.is_given_back(), "change {index}");
    }
}

#[test]
fn earlier_version_neither_gives_nor_takes_the_role() {
    let [mut former, mut successor] = Pair::new().to_candidates();
    let retained_writes = former.replica.retained_writes.take();
    assert_eq!(elect_primary(&successor, &former, false), Election::Local);

    former.replica.retained_writes = retained_writes;
    successor.replica.unexposed_since = None;
    assert_eq!(elect_primary(&former, &successor, false), Election::Peer);
}

#[test]
fn node_resumes_only_if_its_consent_was_never_used() {
    let mut pair = Pair::new();
    pair.consent(Generation::new_v4());
    let elect_successor = |pair: &Pair| {
        let [mut former, successor] = pair.to_candidates();
        former.willing = false;
        elect_primary(&successor, &former, false)
    };
    assert_eq!(elect_successor(&pair), Election::Local);

    // The peer was restored from an image, so it may have served in that generation.
    pair.former.intent = None;
    assert!(matches!(elect_successor(&pair), Election::NoWinner(_)));
    assert!(!pair.is_given_back());
}
