//! Runs random histories (sequences of faults) of a simulated cluster in virtual time; see
//! `tests::sim`.

use std::collections::BTreeMap;
use std::time::Instant;
use tests::rng;
use tests::sim::{Defects, Plan, Rule, Simulator, Verbosity, defects};

mod failed_takeovers;
mod liveness;
mod operations;
mod partial_failures;
mod read_only_quorum;
mod restored_disks;
mod transcripts;
mod without_witness;

/// The number of simulated fault sequences in the full test tier, which take about a minute.
/// `UNDERSTUDY_SOAK=N` multiplies it by N.
const HISTORIES: u64 = 30_000;

#[test]
fn no_simulated_fault_sequence_violates_a_guarantee() {
    let first = rng::choose_and_print_seed("simulation");
    let soak: u64 = std::env::var("UNDERSTUDY_SOAK")
        .ok()
        .and_then(|n| n.parse().ok())
        .unwrap_or(1);
    let simulator = Simulator::new(Defects::default());
    let started_at = Instant::now();
    let histories = testbed::scale_case_count_to_test_tier(HISTORIES) * soak;
    let (mut slowest, mut acknowledged) = (0, 0);
    for n in 0..histories {
        let plan = Plan::from_seed(first.wrapping_add(n));
        let outcome = simulator.run_fault_plan(&plan, Verbosity::Off);
        if let Some(failure) = &outcome.failure {
            panic!("{}", simulator.explain_failure(&plan, failure));
        }
        slowest = slowest.max(outcome.recovery.unwrap_or(0));
        acknowledged += u64::from(outcome.acknowledged);
    }
    eprintln!(
        "simulation: {} histories, {acknowledged} operations acknowledged, ready after at most \
         {slowest} virtual ms, in {:.1} s",
        histories,
        started_at.elapsed().as_secs_f64()
    );
}

/// The number of simulated fault sequences with fencing instead of a quorum, in the full test tier.
const FENCING_HISTORIES: u64 = 6_000;

/// Unlike other clusters without a witness, a cluster with fencing must never have a split brain.
#[test]
fn fencing_without_a_quorum_loses_no_acknowledged_write() {
    let first = rng::choose_and_print_seed("fencing");
    let simulator = Simulator::new(Defects::default());
    for n in 0..testbed::scale_case_count_to_test_tier(FENCING_HISTORIES) {
        let plan = Plan::with_fencing(first.wrapping_add(n));
        if let Some(failure) = &simulator.run_fault_plan(&plan, Verbosity::Off).failure {
            panic!("{}", simulator.explain_failure(&plan, failure));
        }
    }
}

/// The number of simulated fault sequences with partial failures, in the full test tier.
const PARTIAL_FAILURE_HISTORIES: u64 = 6_000;

#[test]
fn no_sequence_of_partial_failures_violates_a_guarantee() {
    let first = rng::choose_and_print_seed("partial failures");
    let simulator = Simulator::new(Defects::default());
    for n in 0..testbed::scale_case_count_to_test_tier(PARTIAL_FAILURE_HISTORIES) {
        let plan = Plan::with_partial_failures(first.wrapping_add(n));
        if let Some(failure) = &simulator.run_fault_plan(&plan, Verbosity::Off).failure {
            panic!("{}", simulator.explain_failure(&plan, failure));
        }
    }
}

#[test]
fn simulator_detects_faulty_fencing() {
    let variants = [
        Defects {
            fence_agent_lies: true,
            ..Defects::default()
        },
        Defects {
            reuses_fence_result: true,
            ..Defects::default()
        },
        Defects {
            table: Some(defects::inject_start_without_peer_after_fencing),
            ..Defects::default()
        },
    ];
    for variant in variants {
        let simulator = Simulator::new(variant);
        let loses_writes = |seed| {
            let outcome = simulator.run_fault_plan(&Plan::with_fencing(seed), Verbosity::Off);
            outcome
                .failure
                .is_some_and(|failure_report| DATA_LOSS_RULES.contains(&failure_report.rule))
        };
        assert!(
            (0..CONTROL_HISTORIES).any(loses_writes),
            "not caught: {variant:?}"
        );
    }
}

/// The number of seeds for a module without data, in the full test tier.
const DATALESS_HISTORIES: u64 = 3_000;

#[test]
fn module_without_data_has_one_primary_and_recovers() {
    let first = rng::choose_and_print_seed("without data");
    let simulator = Simulator::without_data(Defects::default());
    for n in 0..testbed::scale_case_count_to_test_tier(DATALESS_HISTORIES) {
        let seed = first.wrapping_add(n);
        for plan in [Plan::without_rollbacks(seed), Plan::with_fencing(seed)] {
            if let Some(failure) = &simulator.run_fault_plan(&plan, Verbosity::Off).failure {
                panic!("{}", simulator.explain_failure(&plan, failure));
            }
        }
    }
}

#[test]
fn simulator_detects_two_primaries_without_data() {
    let simulator = Simulator::without_data(Defects {
        fence_agent_lies: true,
        ..Defects::default()
    });
    assert!((0..CONTROL_HISTORIES).any(|seed| {
        let outcome = simulator.run_fault_plan(&Plan::with_fencing(seed), Verbosity::Off);
        outcome
            .failure
            .is_some_and(|failure| failure.rule == Rule::SplitBrain)
    }));
}

/// The number of simulated fault sequences with changes of the arbiter, in the full test tier.
const ARBITER_CHANGE_HISTORIES: u64 = 6_000;

#[test]
fn change_of_the_arbiter_loses_no_acknowledged_write() {
    let first = rng::choose_and_print_seed("arbiter changes");
    let simulator = Simulator::new(Defects::default());
    for n in 0..testbed::scale_case_count_to_test_tier(ARBITER_CHANGE_HISTORIES) {
        let plan = Plan::with_arbiter_changes(first.wrapping_add(n));
        if let Some(failure) = &simulator.run_fault_plan(&plan, Verbosity::Off).failure {
            panic!("{}", simulator.explain_failure(&plan, failure));
        }
    }
}

/// The nodes may split only if both have continued under the tiebreaker.
#[test]
fn replacement_of_the_tiebreaker_causes_no_split_brain() {
    let first = rng::choose_and_print_seed("tiebreaker replacements");
    let simulator = Simulator::new(Defects::default());
    for n in 0..testbed::scale_case_count_to_test_tier(ARBITER_CHANGE_HISTORIES) {
        let plan = Plan::with_tiebreaker_replacement(first.wrapping_add(n));
        if let Some(failure) = &simulator.run_fault_plan(&plan, Verbosity::Off).failure {
            panic!("{}", simulator.explain_failure(&plan, failure));
        }
    }
}

#[test]
fn simulator_detects_unprotected_replacement_of_the_tiebreaker() {
    let simulator = Simulator::new(Defects {
        never_suspends_arbiter: true,
        ..Defects::default()
    });
    assert!((0..CONTROL_HISTORIES).any(|seed| {
        let plan = Plan::with_tiebreaker_replacement(seed);
        let failure = simulator.run_fault_plan(&plan, Verbosity::Off).failure;
        failure.is_some_and(|failure| DATA_LOSS_RULES.contains(&failure.rule))
    }));
}

#[test]
fn simulator_detects_unprotected_change_of_the_arbiter() {
    let variants = [
        Defects {
            never_suspends_arbiter: true,
            ..Defects::default()
        },
        Defects {
            ignores_previous_grant: true,
            ..Defects::default()
        },
    ];
    for variant in variants {
        let simulator = Simulator::new(variant);
        let loses_writes = |seed| {
            let plan = Plan::with_arbiter_changes(seed);
            let failure = simulator.run_fault_plan(&plan, Verbosity::Off).failure;
            failure.is_some_and(|failure| DATA_LOSS_RULES.contains(&failure.rule))
        };
        assert!(
            (0..CONTROL_HISTORIES).any(loses_writes),
            "not caught: {variant:?}"
        );
    }
}

/// The number of simulated fault sequences with restores and maintenance, in the full test tier.
const RESTORE_HISTORIES: u64 = 6_000;

#[test]
fn application_never_starts_on_partly_restored_files() {
    let first = rng::choose_and_print_seed("restores");
    let simulator = Simulator::new(Defects::default());
    for n in 0..testbed::scale_case_count_to_test_tier(RESTORE_HISTORIES) {
        let plan = Plan::with_restores(first.wrapping_add(n));
        if let Some(failure) = &simulator.run_fault_plan(&plan, Verbosity::Off).failure {
            panic!("{}", simulator.explain_failure(&plan, failure));
        }
    }
}

/// The number of simulated fault sequences with a duplicate address, in the full test tier.
const ADDRESS_HISTORIES: u64 = 1_500;

#[test]
fn suspended_primary_withdraws_and_restores_its_addresses() {
    let first = rng::choose_and_print_seed("address conflicts");
    let simulator = Simulator::new(Defects::default());
    for n in 0..testbed::scale_case_count_to_test_tier(ADDRESS_HISTORIES) {
        let plan = Plan::with_address_conflicts(first.wrapping_add(n));
        if let Some(failure) = &simulator.run_fault_plan(&plan, Verbosity::Off).failure {
            panic!("{}", simulator.explain_failure(&plan, failure));
        }
    }
}

/// Asserts that one of the plans from `build_plan` violates one of `rules` once `inject` has set a
/// defect.
fn assert_caught_by_plans(build_plan: fn(u64) -> Plan, rules: &[Rule], inject: fn(&mut Defects)) {
    let mut defects = Defects::default();
    inject(&mut defects);
    let simulator = Simulator::new(defects);
    let violates = |seed: &u64| {
        let failure = simulator
            .run_fault_plan(&build_plan(*seed), Verbosity::Off)
            .failure;
        failure.is_some_and(|failure| rules.contains(&failure.rule))
    };
    let seed = (0..CONTROL_HISTORIES).find(violates);
    eprintln!(
        "caught by seed {}",
        seed.unwrap_or_else(|| panic!("not caught: {defects:?}"))
    );
}

#[test]
fn simulator_detects_holds_that_end_too_early() {
    let assert_caught =
        |inject| assert_caught_by_plans(Plan::with_restores, &[Rule::PartlyRestored], inject);
    assert_caught(|defects| defects.adopts_hold_early = true);
    assert_caught(|defects| defects.never_adopts_hold = true);
    assert_caught(|defects| defects.maintenance_ends_restore = true);
}

#[test]
fn simulator_detects_duplicate_and_missing_addresses() {
    let assert_caught =
        |rule, inject| assert_caught_by_plans(Plan::with_address_conflicts, &[rule], inject);
    assert_caught(Rule::DuplicateAddress, |defects| {
        defects.ignores_claims = true
    });
    assert_caught(Rule::NotReady, |defects| {
        defects.never_restores_addresses = true
    });
}

/// The number of simulated fault sequences within which a deliberately injected defect must be
/// detected.
const CONTROL_HISTORIES: u64 = 20_000;

/// The rules that are violated when acknowledged operations are missing on a serving node.
const DATA_LOSS_RULES: &[Rule] = &[
    Rule::SplitBrain,
    Rule::Stale,
    Rule::NoConflictCopy,
    Rule::Inconsistent,
    Rule::Lost,
];

/// Asserts that some history with these defects violates one of `rules`, or any rule if `rules` is
/// empty.
fn assert_defect_caught(defect_name: &str, variant: Defects, rules: &[Rule]) {
    let simulator = Simulator::new(variant);
    let violation = |seed: u64| {
        simulator
            .run_fault_plan(&Plan::from_seed(seed), Verbosity::Off)
            .failure
            .filter(|failure_report| rules.is_empty() || rules.contains(&failure_report.rule))
    };
    let (seed, failure) = (0..CONTROL_HISTORIES)
        .find_map(|seed| Some((seed, violation(seed)?)))
        .unwrap_or_else(|| panic!("{defect_name}: not caught in {CONTROL_HISTORIES} histories"));
    eprintln!("{defect_name}: caught by seed {seed}: {}", failure.text);
}

#[test]
fn simulator_detects_ack_before_quorum_permits_degrading() {
    assert_defect_caught(
        "acknowledges before the grant",
        Defects {
            acks_before_grant: true,
            ..Defects::default()
        },
        DATA_LOSS_RULES,
    );
}

#[test]
fn simulator_detects_exit_without_draining_writes() {
    assert_defect_caught(
        "exits without draining",
        Defects {
            exits_without_draining: true,
            ..Defects::default()
        },
        DATA_LOSS_RULES,
    );
}

#[test]
fn simulator_detects_unpersisted_permission_to_run_degraded() {
    assert_defect_caught(
        "consent is not recorded",
        Defects {
            consent_unrecorded: true,
            ..Defects::default()
        },
        DATA_LOSS_RULES,
    );
}

#[test]
fn simulator_detects_unpersisted_sync_state_changes() {
    assert_defect_caught(
        "start of mirroring is not recorded",
        Defects {
            mirroring_unrecorded: true,
            ..Defects::default()
        },
        &[],
    );
    assert_defect_caught(
        "inconsistency is not recorded",
        Defects {
            inconsistency_unrecorded: true,
            ..Defects::default()
        },
        &[Rule::Inconsistent, Rule::Stale, Rule::NotReady],
    );
}

#[test]
fn simulator_detects_secondary_that_forgets_failover_lease() {
    assert_defect_caught(
        "secondary forgets the lease",
        Defects {
            secondary_forgets_lease: true,
            ..Defects::default()
        },
        &[],
    );
}

#[test]
fn simulator_detects_witness_that_loses_records() {
    assert_defect_caught(
        "witness forgets its records",
        Defects {
            witness_forgets: true,
            ..Defects::default()
        },
        &[],
    );
}

#[test]
fn simulator_detects_faulty_failover_decisions() {
    let with = |table| Defects {
        table: Some(table),
        ..Defects::default()
    };
    assert_defect_caught(
        "promotes with any data",
        with(defects::inject_promotion_ignoring_data_state),
        DATA_LOSS_RULES,
    );
    assert_defect_caught(
        "promotes without a grant",
        with(defects::inject_promotion_without_arbitration),
        DATA_LOSS_RULES,
    );
    assert_defect_caught(
        "forgets a stop",
        with(defects::inject_forgetting_a_stop),
        &[Rule::StopUndone],
    );
    assert_defect_caught(
        "never requests promotion",
        with(defects::inject_never_requesting_promotion),
        &[Rule::NotReady],
    );
    assert_defect_caught(
        "ignores refusals",
        with(defects::inject_serving_after_losing_arbitration),
        &[],
    );
}

#[test]
fn same_seed_gives_same_simulation_run() {
    let (first, second) = (
        Simulator::new(Defects::default()),
        Simulator::new(Defects::default()),
    );
    for seed in 0..20 {
        let plan = Plan::from_seed(seed);
        assert_eq!(
            first.run_fault_plan(&plan, Verbosity::Detail).lines,
            second.run_fault_plan(&plan, Verbosity::Detail).lines
        );
    }
}

/// A development aid: prints how many histories violate each rule, and a minimised example of each.
#[test]
#[ignore = "a measurement, not a test"]
fn print_rule_violation_statistics() {
    let first = rng::choose_and_print_seed("survey");
    let soak: u64 = std::env::var("UNDERSTUDY_SOAK")
        .ok()
        .and_then(|n| n.parse().ok())
        .unwrap_or(1);
    let simulator = Simulator::new(Defects::default());
    let mut broken: BTreeMap<_, Vec<_>> = BTreeMap::new();
    let started_at = Instant::now();
    for n in 0..5_000 * soak {
        let plan = Plan::from_seed(first.wrapping_add(n));
        if let Some(failure) = simulator.run_fault_plan(&plan, Verbosity::Off).failure {
            broken
                .entry(failure.rule)
                .or_default()
                .push((plan, failure));
        }
    }
    eprintln!("{:.1} s", started_at.elapsed().as_secs_f64());
    for (rule, cases) in &broken {
        eprintln!("=== {rule:?}: {}", cases.len());
        let shortest = cases
            .iter()
            .map(|(plan, failure)| (simulator.shrink_fault_plan(plan, *rule), failure))
            .min_by_key(|(plan, _)| plan.faults.len());
        if let Some((plan, failure)) = shortest {
            eprintln!("{}", simulator.explain_failure(&plan, failure));
        }
    }
}
