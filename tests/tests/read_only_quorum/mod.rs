//! Simulated scenarios with a witness that answers queries, but cannot store anything.

use cluster_core::failover::Phase;
use cluster_core::quorum::QuorumKind;
use tests::sim::{Defects, Fault, Ms, Plan, Simulator, Transcript, Verbosity};

/// The time for which the witness only reads.
const FAULT_LENGTH: Ms = 120_000;

/// Returns true if the other node continues when `node` fails `at` this time after the fault.
fn survives_loss(node: usize, at: Ms, defects: Defects) -> bool {
    let mut run = Transcript::with_defects(QuorumKind::Witness, defects);
    run.inject_fault(Fault::WitnessReadOnly {
        length: FAULT_LENGTH,
    })
    .advance_time(at)
    .inject_fault(Fault::PowerOff {
        node,
        loses_unflushed: true,
        roll_back: false,
        downtime: 1_000_000,
    })
    .advance_time(10_000);
    assert!(run.has_no_violations(), "{}", run.render_text("violation"));
    run.phases()[1 - node] == Some(Phase::Alone)
}

#[test]
fn primary_keeps_the_lease_until_the_witness_writes_again() {
    for at in (32_000..70_000).step_by(3_700) {
        assert!(survives_loss(1, at, Defects::default()), "at {at} ms");
    }
    assert!(!survives_loss(0, 60_000, Defects::default()));
    for node in 0..2 {
        assert!(survives_loss(
            node,
            FAULT_LENGTH + 5_000,
            Defects::default()
        ));
    }
}

#[test]
fn control_without_probes_does_not_survive_the_loss_of_the_secondary() {
    let defects = Defects {
        ignores_failed_writes: true,
        ..Defects::default()
    };
    assert!(!survives_loss(1, 60_000, defects));
}

#[test]
fn random_faults_violate_no_guarantee() {
    let first = tests::rng::choose_and_print_seed("read-only witness");
    let simulator = Simulator::new(Defects::default());
    for n in 0..testbed::scale_case_count_to_test_tier(4_000) {
        let plan = Plan::with_read_only_witness(first.wrapping_add(n));
        if let Some(failure) = &simulator.run_fault_plan(&plan, Verbosity::Off).failure {
            panic!("{}", simulator.explain_failure(&plan, failure));
        }
    }
}
