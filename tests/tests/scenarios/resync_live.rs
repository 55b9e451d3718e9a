//! The initial sync runs while many threads change the tree in every way. The target directory
//! holds an older tree with different objects under the same names. Both trees must end up equal.

use std::time::Duration;
use testbed::scale_case_count_to_test_tier;
use tests::engine::OutputEvent;
use tests::lab::run_scenario;
use tests::pair::Pair;
use tests::rng::{Rng, choose_and_print_seed};
use tests::storm::{Shape, Storm, generate_tree, generate_tree_with_same_names_but_other_data};
use tests::tree::Ignore;

const LIMIT: Duration = Duration::from_secs(400);
/// The timeout for a resync under heavy load in a debug build.
const RESYNC_TIMEOUT: Duration = Duration::from_secs(150);
/// The number of small resyncs in the full tier. The default tier runs one for each `ack` mode.
const ROUNDS: u64 = 9;
const THREADS: usize = 4;
const SHAPE: Shape = Shape {
    outer: 20,
    inner: 10,
    files: 100,
    big: 1 << 30,
    allocate: false,
};
const SMALL_SHAPE: Shape = Shape {
    outer: 8,
    inner: 5,
    files: 30,
    big: 64 << 20,
    allocate: false,
};

fn start_resync_under_load(pair: &mut Pair, shape: Shape, seed: u64, options: &[&str]) -> Storm {
    generate_tree(&pair.dir_a, shape, seed);
    generate_tree_with_same_names_but_other_data(&pair.dir_b, shape, seed);
    pair.secondary = Some(
        pair.secondary_engine_command()
            .args(["--discard-local"])
            .spawn(),
    );
    pair.secondary().wait_ready();
    pair.primary = Some(pair.primary_engine_command().args(options).spawn());
    pair.primary().wait_ready();
    Storm::start(&pair.mount_path(), shape, THREADS, seed)
}

fn finish_resync_and_compare_trees(pair: Pair, storm: Storm, shape: Shape) {
    let is_disconnect = |reported: &OutputEvent| {
        matches!(
            reported,
            OutputEvent::State { state, reason_code, .. }
                if state == "ALONE" && reason_code != "resync"
        )
    };
    let reported = pair
        .primary()
        .wait_for_event_since(0, "PRIM", RESYNC_TIMEOUT, |reported| {
            reported.is_state("PRIM") || is_disconnect(reported)
        });
    assert!(
        !is_disconnect(&reported),
        "the first session was interrupted: {reported:?}; {}",
        pair.secondary().stderr()
    );
    // Keep the load running after the resync. If the resync left any differences, replicated
    // operations soon fail on them.
    storm.wait_for_attempted_changes(storm.attempts() + 1000, RESYNC_TIMEOUT);
    storm.stop();
    let reported = pair.primary().events_since(0);
    let prim = reported
        .iter()
        .position(|reported| reported.is_state("PRIM"))
        .expect("the PRIM event was awaited above");
    assert!(
        !reported[prim..]
            .iter()
            .any(|reported| reported.is_state("ALONE")),
        "the pair fell out of sync: {reported:?}; {}",
        pair.secondary().stderr()
    );
    pair.stop_and_compare_ignoring(&Ignore {
        holes: shape.allocate,
        ..Ignore::default()
    });
}

#[test]
fn resync_converges_under_random_load() {
    run_scenario("resync-live", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        let shape = Shape {
            files: scale_case_count_to_test_tier(SHAPE.files),
            big: scale_case_count_to_test_tier(SHAPE.big >> 20) << 20,
            ..SHAPE
        };
        let storm =
            start_resync_under_load(&mut pair, shape, choose_and_print_seed("resync-live"), &[]);
        finish_resync_and_compare_trees(pair, storm, shape);
    });
}

#[test]
fn small_resyncs_converge_under_random_load() {
    run_scenario("resync-small", LIMIT, |lab| {
        let mut rng = Rng::new(choose_and_print_seed("resync-small"));
        for round in 0..scale_case_count_to_test_tier(ROUNDS) {
            let (seed, options) = (
                rng.next_u64(),
                &["--ack", ["memory", "fsync", "disk"][round as usize % 3]][..],
            );
            eprintln!("round {round}: seed {seed}");
            let mut pair = Pair::create_without_starting(lab);
            let shape = Shape {
                allocate: round % 2 == 1,
                ..SMALL_SHAPE
            };
            let storm = start_resync_under_load(&mut pair, shape, seed, options);
            finish_resync_and_compare_trees(pair, storm, shape);
            lab.clear_scratch_dir();
        }
    });
}

#[test]
fn resync_converges_despite_killed_secondary() {
    run_scenario("resync-killed", LIMIT, |lab| {
        let mut rng = Rng::new(choose_and_print_seed("resync-killed"));
        let mut pair = Pair::create_without_starting(lab);
        let storm =
            start_resync_under_load(&mut pair, Shape { files: 40, ..SHAPE }, rng.next_u64(), &[]);
        for _ in 0..4 {
            // Use a random delay instead of an event, so that the kill can hit any moment of the
            // resync.
            std::thread::sleep(Duration::from_millis(200 + rng.random_below(2500)));
            let mark = pair.primary().event_count();
            pair.secondary.take().expect("the engine is running").kill();
            pair.secondary = Some(pair.secondary_engine_command().spawn());
            pair.secondary().wait_ready();
            pair.primary().wait_for_event_since(
                mark,
                "a new session",
                RESYNC_TIMEOUT,
                |reported| reported.is_state("ALONE"),
            );
        }
        let mark = pair.primary().event_count();
        let reported = pair.primary().events_since(0);
        if !reported[mark.saturating_sub(1)..]
            .iter()
            .any(|reported| reported.is_state("PRIM"))
        {
            pair.primary()
                .wait_for_event_since(mark, "PRIM", RESYNC_TIMEOUT, |reported| {
                    reported.is_state("PRIM")
                });
        }
        storm.wait_for_attempted_changes(storm.attempts() + 1000, RESYNC_TIMEOUT);
        storm.stop();
        pair.stop_and_compare();
    });
}
