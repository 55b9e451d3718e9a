//! Power cuts of two virtual machines whose disks drop unflushed writes.
//!
//! `UNDERSTUDY_POWER_CUTS=N` sets the number of cuts, and `UNDERSTUDY_SEED=N` repeats a run.

use std::time::Duration;
use tests::lab::run_scenario;
use tests::machines::{GUESTS, PowerCutPair, random_power_cut_sequence};
use tests::rng::{Rng, choose_and_print_seed};

/// The default number of cuts, which covers every kind. `UNDERSTUDY_POWER_CUTS=20` takes seven
/// minutes on two otherwise idle cores.
const DEFAULT_CUTS: usize = 10;
/// The time limits are generous, because guests are slow and the host may be busy.
const SETUP_TIMEOUT: Duration = Duration::from_secs(300);
const TIMEOUT_PER_CUT: Duration = Duration::from_secs(90);

fn configured_power_cut_count() -> usize {
    let number = |text: String| text.parse().expect("UNDERSTUDY_POWER_CUTS is a number");
    std::env::var("UNDERSTUDY_POWER_CUTS").map_or(DEFAULT_CUTS, number)
}

#[test]
fn flushed_data_and_dirty_regions_survive_power_cuts() {
    if !GUESTS.should_run() {
        return;
    }
    let cuts = configured_power_cut_count();
    run_scenario(
        "power",
        SETUP_TIMEOUT + TIMEOUT_PER_CUT * cuts as u32,
        move |lab| {
            let seed = choose_and_print_seed("power cuts");
            let kinds = random_power_cut_sequence(cuts, &mut Rng::new(seed));
            let mut pair = PowerCutPair::start(lab, seed);
            for (n, kind) in kinds.into_iter().enumerate() {
                eprintln!("cut {} of {cuts}", n + 1);
                pair.run_power_cut_cycle(kind);
            }
            pair.stop_and_compare_disks();
        },
    );
}

/// Negative control: the checker must report missing data if the disks ignore flushes.
#[test]
fn checker_detects_ignored_flushes() {
    if !GUESTS.should_run() {
        return;
    }
    run_scenario("lying", SETUP_TIMEOUT + TIMEOUT_PER_CUT, |lab| {
        let mut pair = PowerCutPair::start(lab, choose_and_print_seed("lying disks"));
        let (flushed, missing) = pair.cut_power_while_disks_ignore_flushes();
        eprintln!(
            "{flushed} flushed, {} missing, for example {:?}",
            missing.len(),
            missing.first()
        );
        assert!(
            flushed > 0 && !missing.is_empty(),
            "none of {flushed} flushed versions is missing, although all flushes were ignored"
        );
    });
}
