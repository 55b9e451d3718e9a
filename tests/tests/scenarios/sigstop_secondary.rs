//! The secondary's engine is paused. Its kernel still acknowledges TCP segments, but the engine
//! does not respond.

use crate::{LIMIT, THREADS, WORK};
use std::time::{Duration, Instant};
use tests::lab::run_scenario;
use tests::ledger::Workload;
use tests::pair::Pair;
use tests::rng::choose_and_print_seed;

#[test]
fn paused_secondary_is_detected_and_resynced() {
    run_scenario("sigstop-secondary", LIMIT, |lab| {
        let pair = Pair::start_in_sync(lab);
        let workload = Workload::start(
            &pair.mount_path(),
            THREADS,
            choose_and_print_seed("sigstop-secondary"),
            false,
        );
        workload.wait_acknowledged(500, WORK);
        let (mark, start) = (pair.primary().event_count(), Instant::now());
        pair.secondary().freeze();
        pair.wait_degraded_since(mark);
        // The default peer timeout is one second. The rest is margin for a busy machine.
        assert!(
            start.elapsed() < Duration::from_secs(4),
            "detected only after {:?}",
            start.elapsed()
        );
        workload.wait_acknowledged(workload.acknowledged_count() + 500, WORK);
        pair.secondary().thaw();
        pair.wait_in_sync();
        workload.wait_acknowledged(workload.acknowledged_count() + 100, WORK);
        workload.stop();
        pair.stop_and_compare();
    });
}
