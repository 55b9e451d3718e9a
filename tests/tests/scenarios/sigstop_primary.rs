//! The primary's engine is paused. The secondary detects that and waits. No operation is lost or
//! duplicated when the primary resumes.

use crate::{LIMIT, THREADS, WORK};
use tests::engine::DEFAULT_TIMEOUT;
use tests::lab::run_scenario;
use tests::ledger::{Workload, check_final_state, read_all_registers};
use tests::pair::Pair;
use tests::rng::choose_and_print_seed;

#[test]
fn paused_primary_resumes_without_loss() {
    run_scenario("sigstop-primary", LIMIT, |lab| {
        let pair = Pair::start_in_sync(lab);
        let workload = Workload::start(
            &pair.mount_path(),
            THREADS,
            choose_and_print_seed("sigstop-primary"),
            false,
        );
        workload.wait_acknowledged(500, WORK);
        let mark = pair.secondary().event_count();
        pair.primary().freeze();
        pair.secondary()
            .wait_for_event_since(mark, "WAIT", DEFAULT_TIMEOUT, |event| {
                event.is_state("WAIT")
            });
        pair.primary().thaw();
        pair.wait_in_sync();
        workload.wait_acknowledged(workload.acknowledged_count() + 500, WORK);
        let history = workload.stop();
        pair.flush_both_nodes();
        check_final_state(&history, &read_all_registers(&pair.replica_path(), THREADS))
            .assert_no_problems();
        pair.stop_and_compare();
    });
}
