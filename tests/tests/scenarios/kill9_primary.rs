//! The primary's engine is killed with operations in flight. Every acknowledged operation is on the
//! secondary, and the stale mount is removed at the next start.

use crate::{LIMIT, THREADS, WORK};
use tests::lab::run_scenario;
use tests::ledger::{Workload, check_final_state, read_all_registers};
use tests::pair::Pair;
use tests::rng::choose_and_print_seed;

#[test]
fn killed_primary_loses_no_acknowledged_writes() {
    run_scenario("kill9-primary", LIMIT, |lab| {
        let mut pair = Pair::start_in_sync(lab);
        let workload = Workload::start(
            &pair.mount_path(),
            THREADS,
            choose_and_print_seed("kill9-primary"),
            false,
        );
        workload.wait_acknowledged(1000, WORK);
        pair.primary.take().expect("running").kill();
        let history = workload.stop_after_crash();
        pair.secondary().wait_state("WAIT", "uptodate");
        let result =
            check_final_state(&history, &read_all_registers(&pair.replica_path(), THREADS));
        result.assert_no_problems();
        assert!(result.acknowledged >= 1000);

        // Attributes may come from the kernel's cache, but `statfs` always reaches the engine.
        let stale = pair.a.try_run([
            "stat",
            "-f",
            pair.dir_a.to_str().expect("the path is valid UTF-8"),
        ]);
        assert!(
            !stale.status.success(),
            "a killed engine must leave a dead mount behind"
        );
        pair.primary = Some(pair.primary_engine_command().spawn());
        pair.primary().wait_ready();
        pair.wait_in_sync();
        check_final_state(&history, &read_all_registers(&pair.mount_path(), THREADS))
            .assert_no_problems();
        pair.stop_and_compare();
    });
}
