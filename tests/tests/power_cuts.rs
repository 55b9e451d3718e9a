//! Power cuts of real machines, as far as a machine can be simulated: two guests whose disks drop what was not flushed.
//! `UNDERSTUDY_POWER_CUTS=N` for N cuts, `UNDERSTUDY_SEED=N` to repeat their choices.

use std::time::Duration;
use tests::lab::scenario;
use tests::machines::{GUESTS, Story, deck};
use tests::rng::{Rng, seed};

/// Every kind is among them. `UNDERSTUDY_POWER_CUTS=20` takes seven minutes on two cores that do nothing else.
const CUTS: usize = 10;
/// Guests are slow, and the machine they run on may be busy.
const LIMIT_BEGIN: Duration = Duration::from_secs(300);
const LIMIT_CUT: Duration = Duration::from_secs(90);

fn cuts() -> usize {
    let number = |text: String| text.parse().expect("UNDERSTUDY_POWER_CUTS is a number");
    std::env::var("UNDERSTUDY_POWER_CUTS").map_or(CUTS, number)
}

#[test]
fn nothing_flushed_is_lost_and_nothing_changed_is_unmarked() {
    if !GUESTS.should_run() {
        return;
    }
    let cuts = cuts();
    scenario("power", LIMIT_BEGIN + LIMIT_CUT * cuts as u32, move |lab| {
        let seed = seed("power cuts");
        let kinds = deck(cuts, &mut Rng::new(seed));
        let mut story = Story::begin(lab, seed);
        for (n, kind) in kinds.into_iter().enumerate() {
            eprintln!("cut {} of {cuts}", n + 1);
            story.cycle(kind);
        }
        story.finish();
    });
}

/// The control: were flushes not kept, the same judge would say so.
#[test]
fn disks_that_lie_about_flushes_are_found_out() {
    if !GUESTS.should_run() {
        return;
    }
    scenario("lying", LIMIT_BEGIN + LIMIT_CUT, |lab| {
        let mut story = Story::begin(lab, seed("lying disks"));
        let (flushed, missing) = story.with_lying_disks();
        eprintln!(
            "{flushed} flushed, {} missing, for example {:?}",
            missing.len(),
            missing.first()
        );
        assert!(
            flushed > 0 && !missing.is_empty(),
            "of {flushed} flushed versions none is missing, although no flush was kept"
        );
    });
}
