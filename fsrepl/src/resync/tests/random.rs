//! Random histories with changes on one or both disconnected replicas, interrupted sessions, and
//! application activity during a resync.
//!
//! `UNDERSTUDY_SEED` repeats one history, and `UNDERSTUDY_SEEDS` sets the number of histories.

use super::pair::Pair;
use super::workload::{Rng, Workload};
use crate::resync::Plan;
use std::sync::atomic::Ordering::SeqCst;

fn select_seeds(default_count: u64) -> Vec<u64> {
    let number = |name: &str| {
        std::env::var(name)
            .ok()
            .map(|text| text.parse::<u64>().expect("a number"))
    };
    match number("UNDERSTUDY_SEED") {
        Some(seed) => vec![seed],
        None => (0..number("UNDERSTUDY_SEEDS")
            .unwrap_or(testbed::scale_case_count_to_test_tier(default_count)))
            .collect(),
    }
}

/// The features enabled in a random test run (history).
#[derive(Clone, Copy)]
struct Scenario {
    live_ops: bool,
    secondary_changes: bool,
    interruptions: bool,
    /// Exclusion patterns, chosen so that renames frequently move objects between excluded and
    /// replicated paths.
    exclude: &'static [&'static str],
}

/// Prints the recorded operations if the test panics.
struct HistoryPrinter(std::rc::Rc<std::cell::RefCell<Vec<String>>>);

impl Drop for HistoryPrinter {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.0.borrow().join("\n"));
        }
    }
}

fn run_random_resync_scenario(seed: u64, scenario: Scenario) {
    let mut rng = Rng(seed);
    let slots = [16, 64, 1024][rng.next_below(3) as usize];
    let mut pair = Pair::with_exclusions(slots, scenario.exclude);
    let primary = Workload::new(&pair.primary_root, rng.next_u64());
    let secondary = Workload {
        history: primary.history.clone(),
        ..Workload::new(&pair.secondary_root, rng.next_u64())
    };
    let _printer = HistoryPrinter(primary.history.clone());
    let note = |text: String| primary.history.borrow_mut().push(text);
    (0..rng.next_below(60)).for_each(|_| primary.run_random_op(&pair.primary));
    let mut secondary_changed = false;
    let mut plan = Plan::compare_everything();
    plan.hash = rng.one_in(2);
    for session in 0..1 + rng.next_below(4) {
        note(format!(
            "session {session}, dirty regions: {}",
            pair.build_resync_plan().dirty.len()
        ));
        pair.pipe
            .lag
            .store([0, 3, 50][rng.next_below(3) as usize], SeqCst);
        loop {
            let cut = (scenario.interruptions && rng.one_in(2)).then(|| rng.next_below(60));
            let volume = pair.primary.clone();
            let live = std::cell::RefCell::new(Rng(rng.next_u64()));
            let between = || {
                if scenario.live_ops && live.borrow_mut().one_in(3) {
                    note("live:".into());
                    primary.run_random_op(&volume);
                }
            };
            let outcome = pair.run_session(
                std::mem::replace(&mut plan, Plan::compare_everything()),
                &between,
                cut,
            );
            drop(volume);
            match outcome {
                Ok(stats) => {
                    // Operations that do not match the secondary's tree are tolerated only with
                    // interrupted sessions, changes on the secondary, or exclusion patterns.
                    let expect_no_mismatch = !scenario.interruptions
                        && !secondary_changed
                        && scenario.exclude.is_empty();
                    assert!(!expect_no_mismatch || stats.mismatches == 0, "{stats:?}");
                    // Run a few more operations while the pair is in sync.
                    (0..rng.next_below(5)).for_each(|_| primary.run_random_op(&pair.primary));
                    if !pair.take_secondary_disconnected_flag() {
                        break;
                    }
                    note("secondary disconnected".into());
                    plan = pair.build_resync_plan();
                }
                Err(err) => {
                    assert!(
                        cut.is_some() || pair.take_secondary_disconnected_flag(),
                        "the session failed: {err}"
                    );
                    note(format!("interrupted: {err}"));
                    plan = pair.build_resync_plan();
                }
            }
        }
        pair.disconnect_replicas();
        pair.assert_equal("after the session");
        note("disconnected".into());
        (0..rng.next_below(40)).for_each(|_| primary.run_random_op(&pair.primary));
        secondary_changed = scenario.secondary_changes && rng.one_in(2);
        if secondary_changed {
            note("on the secondary:".into());
            (0..rng.next_below(25)).for_each(|_| secondary.run_random_op(&pair.secondary));
            pair.forget_secondary_ids();
        }
        plan = pair.build_resync_plan();
    }
}

/// Runs `history` for each seed and prints the seed of a failing run.
pub fn for_each_seed(
    test_name: &str,
    default_count: u64,
    history: impl Fn(u64) + std::panic::RefUnwindSafe,
) {
    for seed in select_seeds(default_count) {
        let result = std::panic::catch_unwind(|| history(seed));
        if let Err(panic) = result {
            eprintln!("{test_name}: repeat with UNDERSTUDY_SEED={seed}");
            std::panic::resume_unwind(panic);
        }
    }
}

fn run_scenario_for_all_seeds(test_name: &str, default_count: u64, scenario: Scenario) {
    for_each_seed(test_name, default_count, |seed| {
        run_random_resync_scenario(seed, scenario)
    });
}

#[test]
fn resync_converges_after_changes_on_one_side() {
    run_scenario_for_all_seeds(
        "resync_converges_after_changes_on_one_side",
        500,
        Scenario {
            live_ops: false,
            secondary_changes: false,
            interruptions: false,
            exclude: &[],
        },
    );
}

#[test]
fn resync_converges_after_changes_on_both_sides() {
    run_scenario_for_all_seeds(
        "resync_converges_after_changes_on_both_sides",
        500,
        Scenario {
            live_ops: false,
            secondary_changes: true,
            interruptions: false,
            exclude: &[],
        },
    );
}

#[test]
fn resync_converges_while_application_writes() {
    run_scenario_for_all_seeds(
        "resync_converges_while_application_writes",
        500,
        Scenario {
            live_ops: true,
            secondary_changes: true,
            interruptions: false,
            exclude: &[],
        },
    );
}

#[test]
fn interrupted_sessions_converge() {
    run_scenario_for_all_seeds(
        "interrupted_sessions_converge",
        500,
        Scenario {
            live_ops: true,
            secondary_changes: true,
            interruptions: true,
            exclude: &[],
        },
    );
}

/// Regression test for files, trees and links that move to and from excluded names. Renaming
/// `x.tmp` to `x` was refused, and the contents of a directory that had been excluded by name were
/// never replicated.
#[test]
fn resync_converges_after_renames_across_exclusions() {
    let exclude = &["/a/**", "/**/f", "/c/*/d"];
    run_scenario_for_all_seeds(
        "resync_converges_after_renames_across_exclusions",
        500,
        Scenario {
            live_ops: false,
            secondary_changes: false,
            interruptions: false,
            exclude,
        },
    );
}

/// Regression test: a file that was renamed from an excluded to a replicated name was never sent
/// again if the session broke before its content arrived. The secondary kept the old content and
/// was reported as in sync.
#[test]
fn resync_converges_with_concurrent_renames_across_exclusions() {
    let exclude = &["/a/**", "/**/f", "/c/*/d"];
    run_scenario_for_all_seeds(
        "resync_converges_with_concurrent_renames_across_exclusions",
        320,
        Scenario {
            live_ops: true,
            secondary_changes: true,
            interruptions: true,
            exclude,
        },
    );
}
