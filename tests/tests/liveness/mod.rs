//! Clients are served while one-way cuts last, if a good copy exists and safety permits it.

use crate::assert_caught_by_plans;
use cluster_core::quorum::QuorumKind;
use std::collections::BTreeMap;
use tests::cuts::{Cuts, Party};
use tests::rng;
use tests::sim::{Defects, Layer, Plan, Rule, Service, Simulator, Transcript, Verbosity};

/// The number of simulated fault sequences in the full test tier.
const HISTORIES: u64 = 3_000;

/// Returns every combination of cuts, or a part of them below the full tier. The layer matters only
/// for those of the client.
fn list_cases(has_quorum: bool) -> Vec<(Cuts, Layer)> {
    let mut cases = Vec::new();
    for cuts in Cuts::list_all() {
        if !has_quorum && cuts.affects(Party::Quorum) {
            continue;
        }
        cases.push((cuts, Layer::Ip));
        if cuts.affects(Party::Client) {
            cases.push((cuts, Layer::Link));
        }
    }

    let stride = HISTORIES / testbed::scale_case_count_to_test_tier(HISTORIES);
    // An even stride would select only one layer.
    cases.into_iter().step_by(stride as usize | 1).collect()
}

/// Runs each case on a copy of `cluster`, and asserts that no guarantee is violated and that
/// `is_expected` accepts the result. It reports all results first.
fn assert_cases_pass(
    cluster: &Transcript,
    cases: &[(Cuts, Layer)],
    is_expected: impl Fn(Cuts, Service) -> bool,
) {
    let mut counts = BTreeMap::new();
    let mut first_failure = None;
    for &(cuts, layer) in cases {
        let mut cluster = cluster.clone();
        let service = cluster.run_with_lasting_cuts(cuts, layer);
        *counts.entry(service).or_insert(0) += 1;
        if matches!(service, Service::Violated(_)) || !is_expected(cuts, service) {
            first_failure.get_or_insert_with(|| cluster.render_text(&format!("{service:?}")));
        }
    }

    eprintln!("{} cases: {counts:?}", cases.len());
    if let Some(log) = first_failure {
        panic!("{log}");
    }
}

/// Returns false if a cut between the nodes alone has moved or ended the service.
fn has_stayed_in_place(cuts: Cuts, service: Service) -> bool {
    cuts.affects(Party::Quorum) || cuts.affects(Party::Client) || service == Service::ServedBy(0)
}

#[test]
fn witness_keeps_clients_served_under_all_one_way_cuts() {
    let is_expected = |cuts: Cuts, service| match cuts.required_server() {
        Some(Party::Primary) => service == Service::ServedBy(0),
        Some(_) => service == Service::ServedBy(1),
        None => true,
    };
    let cluster = Transcript::new(QuorumKind::Witness);
    assert_cases_pass(&cluster, &list_cases(true), is_expected);
}

/// The first node survives a partition only if its agent succeeds in time, which is random.
#[test]
fn fencing_keeps_clients_served_under_all_one_way_cuts() {
    let is_expected = |cuts: Cuts, service| {
        !cuts.is_cut(Party::Secondary, Party::Primary)
            || cuts.is_cut(Party::Primary, Party::Secondary)
            || has_stayed_in_place(cuts, service)
    };
    let cluster = Transcript::with_fencing(Defects::default());
    assert_cases_pass(&cluster, &list_cases(true), is_expected);
}

#[test]
fn tiebreaker_serves_or_explains_under_all_one_way_cuts() {
    let cluster = Transcript::new(QuorumKind::Tiebreaker);
    assert_cases_pass(&cluster, &list_cases(true), has_stayed_in_place);
}

#[test]
fn default_cluster_serves_or_explains_under_all_one_way_cuts() {
    let cluster = Transcript::new(QuorumKind::Operator);
    assert_cases_pass(&cluster, &list_cases(false), has_stayed_in_place);
}

#[test]
fn clients_are_served_if_cuts_follow_other_faults() {
    let first = rng::choose_and_print_seed("lasting cuts");
    let simulator = Simulator::new(Defects::default());
    for n in 0..testbed::scale_case_count_to_test_tier(HISTORIES) {
        let plan = Plan::with_lasting_cuts(first.wrapping_add(n));
        if let Some(failure) = &simulator.run_fault_plan(&plan, Verbosity::Off).failure {
            panic!("{}", simulator.explain_failure(&plan, failure));
        }
    }
}

#[test]
fn simulator_detects_a_deaf_primary_that_is_not_replaced() {
    let assert_caught = |kind, layer, inject: fn(&mut Defects)| {
        let mut defects = Defects::default();
        inject(&mut defects);
        let mut cluster = Transcript::with_defects(kind, defects);
        let service = cluster.run_with_lasting_cuts(Cuts::towards(Party::Primary), layer);
        assert_eq!(service, Service::Violated(Rule::NotServed), "{defects:?}");
    };

    assert_caught(QuorumKind::Witness, Layer::Ip, |defects| {
        defects.ignores_deaf_peer = true
    });
    assert_caught(QuorumKind::Witness, Layer::Link, |defects| {
        defects.awaits_announcement = true
    });
    assert_caught(QuorumKind::Tiebreaker, Layer::Ip, |defects| {
        defects.never_announces_resignation = true
    });
    assert_caught_by_plans(Plan::with_lasting_cuts, &[Rule::NotServed], |defects| {
        defects.ignores_deaf_peer = true
    });
}
