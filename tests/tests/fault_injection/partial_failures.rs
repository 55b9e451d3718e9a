//! Partial failures against real daemons, and the controls of the checkers for truthful status and
//! liveness; see `tests/README.md`.

use crate::{read_env_list, read_env_number};
use std::collections::BTreeSet;
use std::time::Duration;
use testbed::SlowSuite;
use tests::cuts::{Cuts, Party};
use tests::fault_injection::availability::{
    CommitAttempt, StatusSample, check_liveness, check_service, check_truthful_status,
    list_commit_gaps,
};
use tests::fault_injection::check::{AckMode, Violation};
use tests::fault_injection::driver::{Arbiter, Driver, Options, run_fault_rounds};
use tests::fault_injection::fault::{Fault, Partition, Process, Role};
use tests::fault_injection::partial::{Nodes, PartialFault};
use tests::fault_injection::schedule::{
    LONG_HOLD, Step, generate_partial_failure_steps, list_partial_failure_classes,
};
use tests::lab::run_scenario;
use tests::rng::{Rng, choose_and_print_seed};

const SUITE: SlowSuite = SlowSuite {
    name: "partial failures",
    files: &[],
};
/// The default number of faults in the random test.
const FAULTS: u64 = 40;
/// The number of combinations of one-way cuts that are tried for each node that must serve.
const CUTS_PER_NODE: usize = 4;
const ROUND_TIMEOUT: Duration = Duration::from_secs(300);

fn build_options(ack: AckMode, seed: u64, faults: u64) -> Options {
    Options {
        has_partial_failures: true,
        ..Options::new(ack, seed, faults)
    }
}

/// Runs `rounds` on one cluster, and reports the violations of all of them.
fn assert_rounds_pass(name: &str, rounds: Vec<Vec<Step>>) {
    let limit = ROUND_TIMEOUT * (rounds.len() as u32 + 1);
    run_scenario(name, limit, move |lab| {
        let mut driver = Driver::start(lab, build_options(AckMode::Memory, 0, 0));
        let mut failures = Vec::new();
        for steps in &rounds {
            let violations = driver.run_fault_round(steps);
            failures.extend(
                violations
                    .iter()
                    .take(4)
                    .map(|violation| format!("{steps:?}: {violation:?}")),
            );
            if violations
                .iter()
                .any(|violation| matches!(violation, Violation::NotRecovered(_)))
            {
                break;
            }
        }
        eprintln!("{}", driver.statistics);
        assert!(failures.is_empty(), "{}", failures.join("\n"));
        assert_eq!(driver.statistics.skipped, 0, "a fault was not injected");
    });
}

/// Returns a round in which all `faults` are active for `duration`.
fn hold_faults(faults: &[Fault], duration: Duration) -> Vec<Step> {
    let mut steps: Vec<Step> = faults.iter().copied().map(Step::Inject).collect();
    steps.push(Step::Delay(duration));
    steps.extend(faults.iter().copied().map(Step::Heal));
    steps
}

#[test]
fn short_partial_failures_end_with_status_ok() {
    let faults = [
        PartialFault::DiskHang {
            nodes: Nodes::One(Role::Primary),
            directory: 0,
        },
        PartialFault::PacketLoss { network: 0 },
        PartialFault::CarrierLoss(Role::Secondary),
    ];
    let steps = hold_faults(&faults.map(Fault::Partial), Duration::from_secs(2));
    assert_rounds_pass("partial-short", vec![steps]);
}

#[test]
fn every_partial_failure_class_is_reported_and_survived() {
    if !SUITE.should_run() {
        return;
    }
    let mut faults = list_partial_failure_classes(Role::Primary, 0, 0);
    for fault in list_partial_failure_classes(Role::Secondary, 0, 1) {
        if !faults.contains(&fault) {
            faults.push(fault);
        }
    }
    let rounds = faults.iter().map(|&fault| hold_faults(&[fault], LONG_HOLD));
    assert_rounds_pass("partial-classes", rounds.collect());
}

fn hold_cuts(cuts: Cuts) -> Vec<Step> {
    hold_faults(&[Fault::Partition(Partition::Cuts(cuts))], LONG_HOLD)
}

#[test]
fn clients_are_served_during_random_one_way_cuts() {
    if !SUITE.should_run() {
        return;
    }
    let mut rng = Rng::new(choose_and_print_seed("one-way cuts"));
    let mut rounds = Vec::new();
    for server in [Party::Secondary, Party::Primary] {
        let mut cases = Cuts::list_all();
        cases.retain(|cuts| cuts.required_server() == Some(server));
        rounds.extend((0..CUTS_PER_NODE).map(|_| hold_cuts(rng.pick(&cases))));
    }
    assert_rounds_pass("partial-cuts", rounds);
}

/// Without an arbiter, nothing replaces a primary that receives no packets.
#[test]
fn outage_despite_a_good_copy_is_detected() {
    if !SUITE.should_run() {
        return;
    }
    run_scenario("partial-outage", ROUND_TIMEOUT, |lab| {
        let options = Options {
            arbiter: Arbiter::None,
            ..build_options(AckMode::Memory, 0, 0)
        };
        let steps = hold_cuts(Cuts::towards(Party::Primary));
        let violations = Driver::start(lab, options).run_fault_round(&steps);
        let is_outage = |violation: &Violation| matches!(violation, Violation::NotServed { .. });
        assert!(violations.iter().any(is_outage), "{violations:?}");
    });
}

#[test]
fn random_partial_failures_are_reported_and_survived() {
    if !SUITE.should_run() {
        return;
    }
    let name = std::env::var("UNDERSTUDY_FAULT_ACK").unwrap_or_else(|_| "memory".to_owned());
    let seed = choose_and_print_seed("partial failures");
    let faults = read_env_number("UNDERSTUDY_FAULTS").unwrap_or(FAULTS);
    for name in name.split(',') {
        let ack = [
            AckMode::Fsync,
            AckMode::Memory,
            AckMode::Disk,
            AckMode::Async,
        ]
        .into_iter()
        .find(|mode| mode.as_str() == name)
        .expect("UNDERSTUDY_FAULT_ACK lists fsync, memory, disk or async");
        let options = Options {
            first_round: read_env_number("UNDERSTUDY_FAULT_ROUND").unwrap_or(1),
            directories: read_env_number("UNDERSTUDY_FAULT_DIRECTORIES").unwrap_or(1) as usize,
            excluded_kinds: read_env_list("UNDERSTUDY_FAULT_EXCLUDE").unwrap_or_default(),
            ..build_options(ack, seed, faults)
        };
        let limit = Duration::from_secs(600 + 60 * faults);
        run_scenario(&format!("partial-{name}"), limit, move |lab| {
            run_fault_rounds(lab, options)
        });
    }
}

/// Returns a commit at second 1, and then a failed attempt in each second before `end`.
fn attempts_failing_until(end: u64) -> Vec<CommitAttempt> {
    (1..end)
        .map(|second| attempt_at(second, second == 1))
        .collect()
}

fn attempt_at(second: u64, is_committed: bool) -> CommitAttempt {
    let finished = Duration::from_secs(second);
    CommitAttempt {
        started: finished - Duration::from_millis(100),
        finished,
        is_committed,
    }
}

/// Returns a sample that starts at `second`. It is OK if there are no `codes`.
fn sample_at(second: u64, codes: &[&str]) -> StatusSample {
    let started = Duration::from_secs(second);
    StatusSample {
        node: 0,
        started,
        finished: started + Duration::from_millis(200),
        is_ok: codes.is_empty(),
        codes: codes.iter().map(|&code| code.to_owned()).collect(),
    }
}

#[test]
fn checker_detects_status_ok_during_a_long_outage() {
    let attempts = attempts_failing_until(15);
    let violations = check_truthful_status(&attempts, &[sample_at(11, &[])]);
    assert!(
        matches!(violations[..], [Violation::UntruthfulStatus { .. }]),
        "{violations:?}"
    );
    let truthful = [sample_at(10, &[]), sample_at(12, &["node_failed"])];
    assert!(check_truthful_status(&attempts, &truthful).is_empty());
    let outage = Duration::from_secs(1)..Duration::from_secs(14);
    assert!(list_commit_gaps(&attempts).contains(&outage));
}

#[test]
fn checker_accepts_status_ok_just_before_the_first_commit() {
    let mut attempts = attempts_failing_until(13);
    // Neither an attempt that started before the sample nor one in a later outage confirms it.
    attempts.push(CommitAttempt {
        started: Duration::from_secs(9),
        ..attempt_at(13, false)
    });
    attempts.extend([attempt_at(14, true), attempt_at(15, false)]);
    assert!(check_truthful_status(&attempts, &[sample_at(12, &[])]).is_empty());
}

#[test]
fn checker_limits_the_outage_during_a_single_fault_that_leaves_a_good_copy() {
    let during = |fault, start, end| (fault, Duration::from_secs(start)..Duration::from_secs(end));
    let is_rejected = |faults: &[_]| check_service(&attempts_failing_until(30), faults).is_some();
    let power_cut = Fault::PowerCut(Role::Primary);
    let second = Fault::Kill(Process::Witness);

    assert!(is_rejected(&[during(power_cut, 2, 18)]));
    assert!(is_rejected(&[
        during(second, 18, 19),
        during(power_cut, 2, 25)
    ]));
    assert!(!is_rejected(&[during(power_cut, 2, 17)]));
    assert!(!is_rejected(&[
        during(second, 3, 4),
        during(power_cut, 2, 25)
    ]));
    assert!(!is_rejected(&[during(
        Fault::Partition(Partition::Total),
        2,
        25
    )]));
}

#[test]
fn checker_requires_status_ok_after_healing_unless_an_operator_must_decide() {
    let is_rejected = |sample: StatusSample| {
        let violations = check_liveness(Duration::from_secs(5), &[sample]);
        matches!(violations[..], [Violation::NotOkAfterHealing(_)])
    };
    assert!(is_rejected(sample_at(65, &["gave_up"])));
    assert!(is_rejected(sample_at(
        65,
        &["resyncing", "conflict_copies"]
    )));
    assert!(is_rejected(StatusSample {
        is_ok: false,
        ..sample_at(65, &[])
    }));
    assert!(!is_rejected(sample_at(64, &["gave_up"])));
    assert!(!is_rejected(sample_at(65, &["conflict_copies"])));
    assert!(!is_rejected(sample_at(65, &["disk_errors"])));
    assert!(!is_rejected(sample_at(65, &[])));
}

#[test]
fn partial_failure_schedules_are_repeatable_safe_and_complete() {
    let mut kinds = BTreeSet::new();
    for round in 0..500 {
        let steps = generate_partial_failure_steps(7, round, 3);
        assert_eq!(steps, generate_partial_failure_steps(7, round, 3));
        let mut active: Vec<Fault> = Vec::new();
        for step in steps {
            match step {
                Step::Inject(fault) => {
                    assert!(!active.contains(&fault));
                    kinds.insert(fault.kind());
                    active.push(fault);
                }
                Step::Heal(fault) => active.retain(|&other| other != fault),
                _ => {}
            }
            assert_frozen_disks_are_left_alone(&active);
        }
        assert!(active.is_empty(), "{active:?}");
    }
    for fault in list_partial_failure_classes(Role::Primary, 0, 0) {
        assert!(kinds.contains(fault.kind()), "{fault:?}");
    }
}

fn assert_frozen_disks_are_left_alone(active: &[Fault]) {
    for fault in active {
        let Fault::Partial(PartialFault::DiskHang { nodes, .. }) = *fault else {
            continue;
        };
        let would_block = active.iter().any(|other| match *other {
            Fault::DiskFull(disk) | Fault::DiskShutdown(disk, _) => nodes.contains(disk.node),
            Fault::PowerCut(role) | Fault::Kill(Process::Daemon(role)) => nodes.contains(role),
            _ => false,
        });
        assert!(!would_block, "{active:?}");
    }
}
