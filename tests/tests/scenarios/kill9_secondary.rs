//! The secondary's engine is killed. The application continues, and the replica is resynchronised
//! when the engine returns.

use crate::{LIMIT, THREADS, WORK};
use tests::lab::run_scenario;
use tests::ledger::{Workload, check_final_state, read_all_registers};
use tests::pair::Pair;
use tests::rng::choose_and_print_seed;

#[test]
fn killed_secondary_is_resynced_on_return() {
    run_scenario("kill9-secondary", LIMIT, |lab| {
        let mut pair = Pair::start_in_sync(lab);
        let workload = Workload::start(
            &pair.mount_path(),
            THREADS,
            choose_and_print_seed("kill9-secondary"),
            true,
        );
        workload.wait_acknowledged(500, WORK);
        pair.kill_secondary_and_wait_degraded();
        workload.wait_acknowledged(workload.acknowledged_count() + 500, WORK);
        pair.restart_secondary();
        workload.wait_acknowledged(workload.acknowledged_count() + 500, WORK);
        let history = workload.stop();
        pair.flush_both_nodes();
        check_final_state(&history, &read_all_registers(&pair.replica_path(), THREADS))
            .assert_no_problems();
        pair.stop_and_compare();
    });
}
