use super::*;
use crate::NodeId;

use uuid::Uuid;

fn generation_id(number: u128) -> Generation {
    Uuid::from_u128(number)
}

/// Returns a pair that is in sync in generation 1, as `(primary, secondary)`.
fn create_in_sync_pair() -> (Replica, Replica) {
    let mut primary = Replica::new_initial_primary(generation_id(1));
    primary.begin_mirroring();
    let mut secondary = Replica::default();
    secondary.begin_receiving_resync();
    secondary.sync_from(&primary);
    (primary, secondary)
}

fn make_candidate(node: u16, replica: &Replica) -> Candidate {
    Candidate {
        node: NodeId(node),
        replica: replica.clone(),
        willing: true,
        serving: false,
    }
}

#[track_caller]
fn assert_election(
    first: &Replica,
    second: &Replica,
    resolves_split_brain: bool,
    expected: Election,
) {
    let (one, two) = (make_candidate(1, first), make_candidate(2, second));
    assert_eq!(elect_primary(&one, &two, resolves_split_brain), expected);
    let mirrored = match expected {
        Election::Local => Election::Peer,
        Election::Peer => Election::Local,
        no_winner => no_winner,
    };
    assert_eq!(
        elect_primary(&two, &one, resolves_split_brain),
        mirrored,
        "both nodes must reach the same result"
    );
}

#[test]
fn last_primary_wins_when_in_sync() {
    let (primary, secondary) = create_in_sync_pair();
    assert_election(&primary, &secondary, false, Election::Local);
    assert_election(&secondary, &primary, false, Election::Peer);
}

#[test]
fn image_that_has_served_has_diverged_from_its_peer() {
    let (mut image, mut secondary) = create_in_sync_pair();
    image.begin_generation(generation_id(2), &[]);
    secondary.checkpoint = Some(1);
    assert_election(&image, &secondary, false, Election::Local);

    secondary.checkpoint = Some(2);
    let split = Election::NoWinner(NoWinnerReason::SplitBrain);
    assert_election(&image, &secondary, false, split);
    assert_election(&image, &secondary, true, Election::Local);

    let chosen = Replica {
        is_forced: true,
        ..image.clone()
    };
    assert_election(&chosen, &secondary, false, Election::Local);

    secondary.begin_generation(generation_id(3), &[generation_id(2)]);
    assert_election(&image, &secondary, false, Election::Peer);
}

#[test]
fn election_prefers_node_that_kept_its_page_cache() {
    let (mut primary, mut secondary) = create_in_sync_pair();
    primary.simulate_reboot(false);
    assert_election(&primary, &secondary, false, Election::Peer);
    secondary.simulate_reboot(false);
    assert_election(&primary, &secondary, false, Election::Local);
}

#[test]
fn power_cut_loses_no_writes_if_they_are_acknowledged_from_disk() {
    let (mut primary, mut secondary) = create_in_sync_pair();
    primary.simulate_reboot(true);
    secondary.simulate_reboot(true);
    assert_election(&primary, &secondary, false, Election::Local);
}

/// Regression test from the simulator: with `ack = "disk"`, a primary whose disk was rolled back to
/// a snapshot was elected over a complete secondary.
#[test]
fn election_prefers_node_that_did_not_reboot() {
    let (mut primary, secondary) = create_in_sync_pair();
    primary.simulate_reboot(true);
    assert_election(&primary, &secondary, false, Election::Peer);
    let (primary, mut secondary) = create_in_sync_pair();
    secondary.simulate_reboot(true);
    assert_election(&primary, &secondary, false, Election::Local);
}

/// Regression test from the simulator: the primary lost power before it received the witness's
/// grant. The witness then refused the secondary, which marked itself outdated. The primary was
/// therefore elected, although it lacked writes that it had acknowledged from memory.
#[test]
fn outdated_secondary_can_win_until_peer_starts_new_generation() {
    let (mut primary, mut secondary) = create_in_sync_pair();
    let next = primary.record_intended_generation(generation_id(2));
    secondary.mark_superseded();
    primary.simulate_reboot(false);
    assert_election(&primary, &secondary, false, Election::Peer);
    primary.begin_generation(next, &[]);
    assert_election(&primary, &secondary, false, Election::Local);
}

#[test]
fn election_prefers_primary_that_continued_alone() {
    let (mut primary, mut secondary) = create_in_sync_pair();
    let next = primary.record_intended_generation(generation_id(2));
    secondary.consent_to_generation(next);
    primary.begin_generation(next, &secondary.abandoned_intents);
    assert_eq!(
        compare_generation_histories(&primary, &secondary),
        Relation::Ahead
    );
    assert_election(&primary, &secondary, false, Election::Local);
}

#[test]
fn node_that_yielded_to_peer_is_electable_if_peer_never_took_over() {
    let (mut primary, mut secondary) = create_in_sync_pair();
    let next = primary.record_intended_generation(generation_id(2));
    secondary.consent_to_generation(next);
    primary.simulate_reboot(false);
    // The primary lost its page cache before it received the consent, so only the secondary is
    // complete.
    assert_election(&primary, &secondary, false, Election::Peer);
    primary.begin_generation(next, &[]);
    assert_election(&primary, &secondary, false, Election::Local);
}

#[test]
fn election_has_winner_when_both_nodes_yielded_to_each_other() {
    let (mut primary, mut secondary) = create_in_sync_pair();
    let (one, two) = (
        primary.record_intended_generation(generation_id(2)),
        secondary.record_intended_generation(generation_id(3)),
    );
    primary.consent_to_generation(two);
    secondary.consent_to_generation(one);
    assert_election(&primary, &secondary, false, Election::Local);
}

#[test]
fn split_brain_needs_operator_or_automatic_rule() {
    let (mut primary, mut secondary) = create_in_sync_pair();
    primary.begin_generation(generation_id(2), &[]);
    secondary.begin_generation(generation_id(3), &[]);
    assert_election(
        &primary,
        &secondary,
        false,
        Election::NoWinner(NoWinnerReason::SplitBrain),
    );
    assert_election(&primary, &secondary, true, Election::Local);
}

#[test]
fn inconsistent_copy_is_never_elected() {
    let (primary, mut secondary) = create_in_sync_pair();
    secondary.begin_receiving_resync();
    assert_election(&primary, &secondary, false, Election::Local);
    let mut stopped = make_candidate(1, &primary);
    stopped.willing = false;
    assert_eq!(
        elect_primary(&make_candidate(2, &secondary), &stopped, false),
        Election::NoWinner(NoWinnerReason::Unwilling)
    );
}

#[test]
fn empty_or_unrelated_replicas_need_operator() {
    assert_election(
        &Replica::default(),
        &Replica::default(),
        true,
        Election::NoWinner(NoWinnerReason::FirstStart),
    );
    let (primary, _) = create_in_sync_pair();
    assert_election(&primary, &Replica::default(), true, Election::Local);
    assert_election(
        &primary,
        &Replica::new_initial_primary(generation_id(9)),
        true,
        Election::NoWinner(NoWinnerReason::Unrelated),
    );
}

#[test]
fn abandoned_promotion_does_not_count_as_split_brain() {
    let (mut primary, mut secondary) = create_in_sync_pair();
    let peer_intent = secondary.record_intended_generation(generation_id(3));
    let next = primary.record_intended_generation(generation_id(2));
    secondary.consent_to_generation(next);
    primary.begin_generation(next, &secondary.abandoned_intents);
    assert!(primary.has_generation(peer_intent));
    assert_eq!(
        compare_generation_histories(&secondary, &primary),
        Relation::Behind
    );
}

#[test]
fn second_promotion_attempt_reuses_pending_generation() {
    let (mut primary, _) = create_in_sync_pair();
    let first = primary.record_intended_generation(generation_id(2));
    assert_eq!(primary.record_intended_generation(generation_id(3)), first);
}

/// Regression test: after a handover, the old primary took the role back before the new primary
/// could start.
#[test]
fn node_with_peer_consent_wins_until_it_abandons_promotion() {
    let mut primary = Replica::new_initial_primary(Uuid::from_u128(1));
    let mut secondary = Replica::default();
    secondary.begin_receiving_resync();
    primary.begin_mirroring();
    secondary.sync_from(&primary);
    let next = secondary.record_intended_generation(Uuid::from_u128(2));
    primary.consent_to_generation(next);
    let candidate = |node, replica: &Replica| Candidate {
        node: NodeId(node),
        replica: replica.clone(),
        willing: true,
        serving: false,
    };
    let (one, two) = (candidate(0, &primary), candidate(1, &secondary));
    assert_eq!(elect_primary(&one, &two, true), Election::Peer);
    assert_eq!(elect_primary(&two, &one, true), Election::Local);
    // The secondary abandons the promotion that the primary consented to, so the primary is elected
    // again.
    secondary.abandon_intended_generation();
    let two = candidate(1, &secondary);
    assert_eq!(elect_primary(&one, &two, true), Election::Local);
}

const BOOT: &str = "boot";

fn replica_state_from_metadata(identity: &Identity) -> Replica {
    Replica::from_identity(identity, BOOT, false)
}

/// Regression test: both nodes counted as the primary of the last common generation, so the node
/// with the lower ID won a split brain.
#[test]
fn promotion_does_not_make_secondary_count_as_previous_primary() {
    let (mut primary, mut secondary) = create_in_sync_pair();
    primary.begin_generation(generation_id(2), &[]);
    secondary.begin_generation(generation_id(3), &[]);
    assert_election(&secondary, &primary, true, Election::Peer);
}

#[test]
fn power_cut_while_in_sync_is_detected() {
    let mut identity = Identity::for_new_replica_set("p");
    assert!(
        Replica::from_identity(&identity, "other", false).has_all_acked_writes,
        "a degraded primary has no peer with more data"
    );
    identity.begin_mirroring(Side::Primary, BOOT.into());
    assert!(replica_state_from_metadata(&identity).has_all_acked_writes);
    assert!(!Replica::from_identity(&identity, "other", false).has_all_acked_writes);
    assert!(
        !Replica::from_identity(&identity, "other", true).has_all_acked_writes,
        "`ack` was changed to `disk` after the crash"
    );
    identity.begin_mirroring(Side::DiskPrimary, BOOT.into());
    assert!(
        Replica::from_identity(&identity, "other", true).has_all_acked_writes,
        "acknowledged writes are on disk"
    );
    identity.begin_mirroring(Side::Primary, BOOT.into());
    identity.record_clean_close();
    assert!(
        Replica::from_identity(&identity, "other", false).has_all_acked_writes,
        "the shutdown was clean"
    );
    assert!(Replica::from_identity(&identity, "other", false).clean);
}
