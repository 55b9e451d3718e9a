//! Prefix consistency: at every moment, a running secondary shows one point of the acknowledged
//! history. After a power cut at a random moment, no acknowledged operation is missing.

use crate::{THREADS, WORK};
use std::time::Duration;
use tests::lab::run_scenario;
use tests::ledger::{
    Workload, check_final_state, check_tree_read_during_writes, read_all_registers,
};
use tests::pair::Pair;
use tests::rng::{Rng, choose_and_print_seed};

const LIMIT: Duration = Duration::from_secs(180);

#[test]
fn reader_on_secondary_sees_prefix_of_write_history() {
    run_scenario("prefix-live", LIMIT, |lab| {
        let pair = Pair::start_in_sync(lab);
        let workload = Workload::start(
            &pair.mount_path(),
            8,
            choose_and_print_seed("prefix-live"),
            true,
        );
        for round in 1..=100 {
            workload.wait_acknowledged(round * 40, WORK);
            let seen = read_all_registers(&pair.replica_path(), 8);
            check_tree_read_during_writes(&workload.history(), &seen).assert_no_problems();
        }
        workload.stop();
        pair.stop_and_compare();
    });
}

#[test]
fn power_cut_loses_no_acknowledged_operation() {
    run_scenario("prefix-cut", LIMIT, |lab| {
        let seed = choose_and_print_seed("prefix-cut");
        let mut rng = Rng::new(seed);
        for round in 0..5 {
            let mut pair = Pair::start_in_sync(lab);
            let workload = Workload::start(&pair.mount_path(), THREADS, rng.next_u64(), false);
            workload.wait_acknowledged(200 + rng.random_below(2000), WORK);
            // Add a random delay instead of waiting for an event, so that the power cut hits
            // operations in flight.
            std::thread::sleep(Duration::from_micros(rng.random_below(3000)));
            pair.a.power_off();
            let history = workload.stop_after_crash();
            pair.secondary().wait_state("WAIT", "uptodate");
            let result =
                check_final_state(&history, &read_all_registers(&pair.replica_path(), THREADS));
            result.assert_no_problems();
            pair.secondary.take().expect("the engine is running").stop();
            eprintln!(
                "round {round}: {} acknowledged, none lost",
                result.acknowledged
            );
            lab.clear_scratch_dir();
        }
    });
}
