//! Simulates restored disk images and cloned nodes.

use crate::CONTROL_HISTORIES;
use cluster_core::failover::Phase;
use cluster_core::quorum::QuorumKind;
use tests::rng::choose_and_print_seed;
use tests::sim::clones::{Conditions, run_race};
use tests::sim::{Defects, Fault, Plan, Rule, Simulator, Transcript, Verbosity};

/// The number of histories or races in the full test tier.
const CASES: u64 = 6_000;

fn choose_seeds(label: &str) -> impl Iterator<Item = u64> {
    let first = choose_and_print_seed(label);
    (0..testbed::scale_case_count_to_test_tier(CASES)).map(move |n| first.wrapping_add(n))
}

#[test]
fn restored_disk_is_not_promoted_against_evidence() {
    let simulator = Simulator::new(Defects::default());
    for plan in choose_seeds("restored disks").map(Plan::with_restored_disks) {
        if let Some(failure) = &simulator.run_fault_plan(&plan, Verbosity::Off).failure {
            panic!("{}", simulator.explain_failure(&plan, failure));
        }
    }
}

/// Regression test: the image's pending request became the new generation, although the peer had it
/// in its history. No command could resolve the resulting split brain.
#[test]
fn forced_promotion_of_an_image_starts_an_unused_generation() {
    let plan = Plan::with_restored_disks(20_265_031);
    let outcome = Simulator::new(Defects::default()).run_fault_plan(&plan, Verbosity::Off);
    assert_eq!(outcome.failure, None);
}

/// Regression test: the witness granted an image's pending request, which the peer had superseded.
/// The image then looked older than the peer, and its writes were lost without a conflict copy.
#[test]
fn image_does_not_begin_the_generation_of_its_pending_request() {
    let plan = Plan::with_restored_disks(20_264_175);
    let outcome = Simulator::new(Defects::default()).run_fault_plan(&plan, Verbosity::Off);
    assert_eq!(outcome.failure, None);
}

#[test]
fn simulator_detects_ignored_evidence() {
    let variants = [
        Defects {
            ignores_witness_refusal: true,
            ..Defects::default()
        },
        Defects {
            ignores_checkpoints: true,
            ..Defects::default()
        },
    ];
    for variant in variants {
        let simulator = Simulator::new(variant);
        let is_detected = |plan| {
            let failure = simulator.run_fault_plan(&plan, Verbosity::Off).failure;
            failure.is_some_and(|failure| failure.rule == Rule::IgnoredEvidence)
        };
        let mut plans = (0..CONTROL_HISTORIES).map(Plan::with_restored_disks);
        assert!(plans.any(is_detected), "not caught: {variant:?}");
    }
}

#[test]
fn pair_boots_without_its_witness() {
    let mut transcript = Transcript::new(QuorumKind::Witness);
    transcript
        .inject_fault(Fault::QuorumHostOff {
            blank: false,
            length: 1_000_000,
        })
        .inject_fault(Fault::PowerOffBoth {
            first: 100,
            second: 100,
        })
        .advance_time(10_000);
    assert!(transcript.has_no_violations());
    assert_eq!(
        transcript.phases(),
        [Some(Phase::Prim), Some(Phase::Second)]
    );
}

#[test]
fn clone_never_obtains_a_competing_generation() {
    for seed in choose_seeds("clones") {
        for is_witness_reachable in [true, false] {
            let outcome = run_race(
                seed,
                Conditions {
                    is_witness_reachable,
                    forgets_consent: false,
                },
            );
            assert!(
                outcome.primaries <= 1 && !outcome.has_competing_consents,
                "UNDERSTUDY_SEED={seed}, witness reachable: {is_witness_reachable}: {outcome:?}"
            );
        }
    }
}

#[test]
fn clone_model_detects_a_forgotten_consent() {
    let conditions = Conditions {
        is_witness_reachable: false,
        forgets_consent: true,
    };
    let mut outcomes = (0..CONTROL_HISTORIES).map(|seed| run_race(seed, conditions));
    assert!(outcomes.any(|outcome| outcome.primaries > 1 && outcome.has_competing_consents));
}
