//! The secondary's engine is paused. Its kernel still acknowledges TCP segments, but the engine
//! does not respond.

use crate::{LIMIT, THREADS, WORK};
use std::time::{Duration, Instant};
use tests::lab::scenario;
use tests::ledger::Workload;
use tests::pair::Pair;
use tests::rng::seed;

#[test]
fn paused_secondary_is_detected_and_resynced() {
    scenario("sigstop-secondary", LIMIT, |lab| {
        let pair = Pair::in_sync(lab);
        let workload = Workload::start(&pair.mounted(), THREADS, seed("sigstop-secondary"), false);
        workload.wait_acknowledged(500, WORK);
        let (mark, start) = (pair.primary().mark(), Instant::now());
        pair.secondary().freeze();
        pair.wait_alone_since(mark);
        // The default peer timeout is one second. The rest is margin for a busy machine.
        assert!(
            start.elapsed() < Duration::from_secs(4),
            "detected only after {:?}",
            start.elapsed()
        );
        workload.wait_acknowledged(workload.acknowledged() + 500, WORK);
        pair.secondary().thaw();
        pair.wait_in_sync();
        workload.wait_acknowledged(workload.acknowledged() + 100, WORK);
        workload.stop();
        pair.finish();
    });
}
