//! Simulates takeovers that fail at each of their steps, after which the old primary returns.

use crate::{CONTROL_HISTORIES, DATA_LOSS_RULES};
use cluster_core::failover::{Command, Phase};
use cluster_core::quorum::QuorumKind;
use tests::rng::choose_and_print_seed;
use tests::sim::{
    Defects, Fault, Ms, Plan, Rule, Simulator, TakeoverStep, Transcript, Verbosity,
    plan_failed_takeovers,
};

/// The number of seeds in the full test tier. Each gives one history for each kind of plan.
const SEEDS: u64 = 1_500;
const BASE_PLANS: [fn(u64) -> Plan; 6] = [
    Plan::from_seed,
    Plan::with_fencing,
    Plan::without_witness,
    Plan::with_partial_failures,
    Plan::with_restored_disks,
    Plan::with_restores,
];

const ABSENCE: Ms = 10_000;
/// The time after the old primary's return within which the application must run.
const RECOVERY_TIME: Ms = 15_000;
const ALWAYS: u32 = u32::MAX;

const POWER_CUT: Fault = Fault::PowerOff {
    node: 0,
    loses_unflushed: true,
    roll_back: false,
    downtime: ABSENCE,
};
const CAUSES: [Fault; 3] = [
    POWER_CUT,
    Fault::Unplug {
        node: 0,
        length: ABSENCE,
    },
    Fault::Operator {
        node: 0,
        command: Command::Swap,
    },
];

#[derive(Clone, Copy, Debug)]
struct Case {
    kind: QuorumKind,
    ack: &'static str,
    cause: Fault,
    step: TakeoverStep,
    times: u32,
}

impl Case {
    /// Returns true if the second node never serves, and the first lacks promised writes.
    fn has_no_good_copy(self) -> bool {
        self.times == ALWAYS
            && self.step != TakeoverStep::Application
            && self.cause == POWER_CUT
            && self.ack == "memory"
    }

    fn run(self, defects: Defects) -> Transcript {
        let Case { step, times, .. } = self;
        let mut run = Transcript::with_volume(self.kind, self.ack, defects);
        run.advance_time(3_000)
            .inject_fault(Fault::TakeoverFails {
                node: 1,
                step,
                times,
            })
            .inject_fault(self.cause)
            .advance_time(ABSENCE + RECOVERY_TIME);
        run
    }

    fn has_expected_outcome(self, run: &Transcript) -> bool {
        let is_running = |phase: &Option<Phase>| matches!(phase, Some(Phase::Prim | Phase::Alone));
        let is_served = run.phases().iter().any(is_running);
        run.has_no_violations() && is_served != self.has_no_good_copy()
    }
}

fn list_cases() -> Vec<Case> {
    // A lasting failure after the exposure ends with a resync, which is not modelled.
    let mut failures = Vec::from(TakeoverStep::ALL.map(|step| (step, 1)));
    failures.extend([(TakeoverStep::Start, ALWAYS), (TakeoverStep::Mount, ALWAYS)]);

    let mut cases = Vec::new();
    for kind in [QuorumKind::Witness, QuorumKind::Tiebreaker] {
        for ack in ["memory", "fsync", "disk"] {
            for cause in CAUSES {
                cases.extend(failures.iter().map(|&(step, times)| Case {
                    kind,
                    ack,
                    cause,
                    step,
                    times,
                }));
            }
        }
    }
    cases
}

/// Returns the transcripts of the cases that fail.
fn list_failures(defects: Defects) -> Vec<String> {
    let cases = list_cases();
    let mut failures = Vec::new();
    for case in &cases {
        let run = case.run(defects);
        if !case.has_expected_outcome(&run) {
            failures.push(run.render_text(&format!("{case:?}")));
        }
    }
    eprintln!("{} of {} cases fail", failures.len(), cases.len());
    failures
}

#[test]
fn good_copy_serves_whichever_step_fails() {
    let failures = list_failures(Defects::default());
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn sweep_detects_a_node_that_keeps_the_role() {
    let defects = Defects {
        never_gives_back: true,
        ..Defects::default()
    };
    assert!(!list_failures(defects).is_empty());
}

/// The image of the second node is unexposed, and only the witness knows that it has served since.
#[test]
fn images_from_a_failed_takeover_wait_for_the_operator() {
    let mut run = Transcript::with_volume(QuorumKind::Witness, "disk", Defects::default());
    run.inject_fault(Fault::Snapshot { node: 0 })
        .run_command(0, Command::Swap);
    while run.phases()[1] != Some(Phase::Promoting) {
        run.advance_time(1);
    }
    run.inject_fault(Fault::Snapshot { node: 1 })
        .advance_time(RECOVERY_TIME);

    for node in 0..2 {
        run.inject_fault(Fault::PowerOff {
            node,
            loses_unflushed: true,
            roll_back: true,
            downtime: 1_000,
        });
    }
    run.advance_time(RECOVERY_TIME);
    let text = run.render_text("after the restore");
    assert!(
        text.contains("the quorum has a record of newer data"),
        "{text}"
    );
    assert_eq!(run.list_serving_nodes(), [false; 2], "{text}");
}

/// Each attempt adds a generation, which the witness and the old primary must still relate to their
/// own.
#[test]
fn role_is_given_back_after_more_attempts_than_the_history_holds() {
    const LONG_ABSENCE: Ms = 2_400_000;
    let mut run = Transcript::with_volume(QuorumKind::Witness, "fsync", Defects::default());
    run.inject_fault(Fault::TakeoverFails {
        node: 1,
        step: TakeoverStep::Mount,
        times: ALWAYS,
    })
    .inject_fault(Fault::PowerOff {
        node: 0,
        loses_unflushed: true,
        roll_back: false,
        downtime: LONG_ABSENCE,
    })
    .advance_time(LONG_ABSENCE + RECOVERY_TIME);

    let text = run.render_text("after many attempts");
    assert!(text.matches("fails at Mount").count() > 70, "{text}");
    assert!(run.has_no_violations(), "{text}");
    assert_eq!(run.phases()[0], Some(Phase::Prim), "{text}");
}

#[test]
fn failed_takeovers_amid_other_faults_violate_no_guarantee() {
    let first = choose_and_print_seed("failed takeovers");
    let simulator = Simulator::new(Defects::default());
    for n in 0..testbed::scale_case_count_to_test_tier(SEEDS) {
        for build_plan in BASE_PLANS {
            let plan = plan_failed_takeovers(build_plan(first.wrapping_add(n)));
            if let Some(failure) = &simulator.run_fault_plan(&plan, Verbosity::Off).failure {
                panic!("{}", simulator.explain_failure(&plan, failure));
            }
        }
    }
}

#[track_caller]
fn assert_caught(build_plan: fn(u64) -> Plan, rules: &[Rule], inject: fn(&mut Defects)) {
    let mut defects = Defects::default();
    inject(&mut defects);
    let simulator = Simulator::new(defects);
    let is_detected = |seed| {
        let plan = plan_failed_takeovers(build_plan(seed));
        let failure = simulator.run_fault_plan(&plan, Verbosity::Off).failure;
        failure.is_some_and(|failure| rules.contains(&failure.rule))
    };
    assert!(
        (0..CONTROL_HISTORIES).any(is_detected),
        "not caught: {defects:?}"
    );
}

#[test]
fn simulator_detects_unsafe_give_backs() {
    assert_caught(Plan::without_rollbacks, DATA_LOSS_RULES, |defects| {
        defects.exposure_unrecorded = true
    });
    assert_caught(Plan::without_rollbacks, DATA_LOSS_RULES, |defects| {
        defects.overstates_retained_writes = true
    });
}
