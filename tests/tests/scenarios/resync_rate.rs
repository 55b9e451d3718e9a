//! A resync honours its rate limit, and the limit does not block the application.

use crate::LIMIT;
use std::fs;
use std::time::{Duration, Instant};
use tests::engine::OutputEvent;
use tests::files::patterned_bytes;
use tests::lab::run_scenario;
use tests::ledger::Workload;
use tests::pair::Pair;
use tests::rng::choose_and_print_seed;

const THREADS: usize = 2;
const SIZE: usize = 6 << 20;
/// The minimum duration at 2 MiB/s on any machine, allowing for an initial burst of half a second.
const MIN_DURATION: Duration = Duration::from_secs(2);

#[test]
fn resync_honours_rate_limit() {
    run_scenario("resync-rate", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        fs::write(pair.dir_a.join("file"), patterned_bytes(SIZE)).expect("write");
        pair.secondary = Some(pair.secondary_engine_command().spawn());
        pair.secondary().wait_ready();
        pair.primary = Some(
            pair.primary_engine_command()
                .args(["--resync-max-rate", "2MiB/s"])
                .spawn(),
        );
        pair.primary()
            .wait_for_event_since(0, "the resync", LIMIT, |event| event.is_state("ALONE"));
        let started_at = Instant::now();
        pair.primary().wait_ready();
        let workload = Workload::start(
            &pair.mount_path(),
            THREADS,
            choose_and_print_seed("resync-rate"),
            true,
        );
        workload.wait_acknowledged(50, LIMIT);
        let is_in_sync = |event: &OutputEvent| {
            matches!(
                event,
                OutputEvent::State { state, .. } if state == "PRIM"
            )
        };
        pair.primary()
            .wait_for_event_since(0, "PRIM", LIMIT, is_in_sync);
        assert!(
            started_at.elapsed() >= MIN_DURATION,
            "{SIZE} bytes took only {:?}",
            started_at.elapsed()
        );
        workload.stop();
        pair.stop_and_compare();
    });
}
