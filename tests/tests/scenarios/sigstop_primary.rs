//! The primary's engine is paused. The secondary detects that and waits. No operation is lost or
//! duplicated when the primary resumes.

use crate::{LIMIT, THREADS, WORK};
use tests::engine::DEFAULT_TIMEOUT;
use tests::lab::scenario;
use tests::ledger::{Workload, check_final, read_all};
use tests::pair::Pair;
use tests::rng::seed;

#[test]
fn paused_primary_resumes_without_loss() {
    scenario("sigstop-primary", LIMIT, |lab| {
        let pair = Pair::in_sync(lab);
        let workload = Workload::start(&pair.mounted(), THREADS, seed("sigstop-primary"), false);
        workload.wait_acknowledged(500, WORK);
        let mark = pair.secondary().mark();
        pair.primary().freeze();
        pair.secondary()
            .wait_since(mark, "WAIT", DEFAULT_TIMEOUT, |event| {
                event.is_state("WAIT")
            });
        pair.primary().thaw();
        pair.wait_in_sync();
        workload.wait_acknowledged(workload.acknowledged() + 500, WORK);
        let history = workload.stop();
        pair.sync();
        check_final(&history, &read_all(&pair.replica(), THREADS)).assert_clean();
        pair.finish();
    });
}
