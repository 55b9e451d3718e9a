//! Clusters in which no third party records a decision: the default one, and one with a tiebreaker.

use crate::{DATA_LOSS_RULES, assert_caught_by_plans};
use cluster_core::failover::{Accept, Command, Phase};
use cluster_core::quorum::QuorumKind;
use tests::rng;
use tests::sim::{Defects, Fault, Ms, Plan, Simulator, Transcript, Verbosity, defects};

/// The number of simulated fault sequences in the full test tier.
const HISTORIES: u64 = 12_000;
/// A fault that outlasts its scenario.
const FOR_GOOD: Ms = 1_000_000;
/// A time within which every automatic reaction has taken place.
const REACTION: Ms = 10_000;

#[test]
fn every_flushed_write_stays_in_service_without_a_witness() {
    let first = rng::choose_and_print_seed("without a witness");
    let simulator = Simulator::new(Defects::default());
    for n in 0..testbed::scale_case_count_to_test_tier(HISTORIES) {
        let plan = Plan::without_witness(first.wrapping_add(n));
        if let Some(failure) = &simulator.run_fault_plan(&plan, Verbosity::Off).failure {
            panic!("{}", simulator.explain_failure(&plan, failure));
        }
    }
}

#[test]
fn resignation_of_a_deaf_primary_loses_no_write() {
    let first = rng::choose_and_print_seed("resignations");
    let simulator = Simulator::new(Defects::default());
    for n in 0..testbed::scale_case_count_to_test_tier(HISTORIES / 4) {
        let plan = Plan::with_deaf_primary(first.wrapping_add(n));
        if let Some(failure) = &simulator.run_fault_plan(&plan, Verbosity::Off).failure {
            panic!("{}", simulator.explain_failure(&plan, failure));
        }
    }
}

#[test]
fn simulator_detects_ignored_evidence_without_a_witness() {
    let assert_caught =
        |inject| assert_caught_by_plans(Plan::without_witness, DATA_LOSS_RULES, inject);
    assert_caught(|defects| defects.forgets_isolation = true);
    assert_caught(|defects| defects.ignores_arp = true);
    assert_caught(|defects| defects.ignores_one_way_links = true);
    assert_caught(|defects| defects.table = Some(defects::inject_start_without_peer_after_fencing));
}

fn power_off(node: usize, downtime: Ms) -> Fault {
    Fault::PowerOff {
        node,
        loses_unflushed: true,
        roll_back: false,
        downtime,
    }
}

fn unplug(node: usize, length: Ms) -> Fault {
    Fault::Unplug { node, length }
}

fn firewall(directions: u8) -> Fault {
    Fault::Cut {
        networks: 3,
        directions,
        length: FOR_GOOD,
    }
}

/// Lets the cluster react, and asserts which nodes are then serving.
#[track_caller]
fn assert_serving(cluster: &mut Transcript, expected: [bool; 2]) {
    cluster.advance_time(REACTION);
    let log = cluster.render_text("");
    assert_eq!(cluster.violated_rule(), None, "{log}");
    assert_eq!(cluster.list_serving_nodes(), expected, "{log}");
}

#[test]
fn tiebreaker_survives_a_pulled_cable_and_a_dead_host() {
    for node in 0..2 {
        let drops_all_packets = [
            firewall(3),
            Fault::CutQuorum {
                nodes: 1 << node,
                directions: 3,
                length: FOR_GOOD,
            },
        ];
        for faults in [
            &[power_off(node, FOR_GOOD)][..],
            &[unplug(node, FOR_GOOD)],
            &drops_all_packets,
        ] {
            let mut cluster = Transcript::new(QuorumKind::Tiebreaker);
            for &fault in faults {
                cluster.inject_fault(fault);
            }
            assert_serving(&mut cluster, [node == 1, node == 0]);
        }
    }
}

#[test]
fn node_that_was_unplugged_does_not_serve_after_its_peer_has_failed() {
    for kind in [QuorumKind::Operator, QuorumKind::Tiebreaker] {
        for node in 0..2 {
            let mut cluster = Transcript::new(kind);
            cluster.inject_fault(unplug(node, 6_000));
            cluster.advance_time(5_000);
            cluster.inject_fault(power_off(1 - node, 20_000));

            // Without a quorum, the primary has the lease, and has missed nothing.
            let has_lease = kind == QuorumKind::Operator && node == 0;
            assert_serving(&mut cluster, [has_lease, false]);

            cluster.advance_time(15_000);
            assert!(cluster.phases().contains(&Some(Phase::Prim)));
            assert_eq!(cluster.violated_rule(), None);
        }
    }
}

#[test]
fn firewall_between_the_nodes_leaves_the_service_on_the_primary() {
    for kind in [QuorumKind::Operator, QuorumKind::Tiebreaker] {
        for directions in 1..=3 {
            let mut cluster = Transcript::new(kind);
            cluster.inject_fault(firewall(directions));
            assert_serving(&mut cluster, [true, false]);

            // The virtual IP is silent now, but only the primary has the latest writes.
            cluster.inject_fault(power_off(0, FOR_GOOD));
            assert_serving(&mut cluster, [false, false]);
        }
    }
}

#[test]
fn default_cluster_takes_over_only_by_consent_or_command() {
    let mut cluster = Transcript::new(QuorumKind::Operator);
    cluster.run_command(0, Command::Swap);
    assert_serving(&mut cluster, [false, true]);

    cluster.inject_fault(power_off(1, 25_000));
    assert_serving(&mut cluster, [false, false]);
    cluster.run_command(0, Command::Promote(None));
    assert_serving(&mut cluster, [false, false]);

    cluster.run_command(0, Command::Promote(Some(Accept::Outdated)));
    cluster.advance_time(REACTION);
    assert_serving(&mut cluster, [true, false]);
    assert_eq!(cluster.phases(), [Some(Phase::Prim), Some(Phase::Second)]);
}

#[test]
fn rebooted_primary_waits_unless_it_was_alone() {
    for kind in [QuorumKind::Operator, QuorumKind::Tiebreaker] {
        for was_alone in [false, true] {
            let mut cluster = Transcript::with_durable_writes(kind);
            cluster.inject_fault(power_off(1, FOR_GOOD));
            cluster.advance_time(if was_alone { REACTION } else { 0 });
            cluster.inject_fault(power_off(0, 1_000));
            assert_serving(&mut cluster, [was_alone, false]);
        }
    }
}

#[test]
fn no_rule_overrides_a_forced_promotion() {
    for kind in [
        QuorumKind::Operator,
        QuorumKind::Tiebreaker,
        QuorumKind::None,
    ] {
        let mut cluster = Transcript::new(kind);
        cluster.inject_fault(power_off(1, 6_000));
        cluster.advance_time(5_000);
        cluster.inject_fault(power_off(0, 25_000));
        assert_serving(&mut cluster, [false, false]);
        cluster.run_command(1, Command::Promote(Some(Accept::Outdated)));

        // The former primary returns with writes of its own.
        cluster.advance_time(20_000);
        assert_serving(&mut cluster, [false, true]);
        assert_eq!(cluster.phases(), [Some(Phase::Waiting), Some(Phase::Alone)]);
    }
}
