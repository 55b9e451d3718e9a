//! The link fails in one direction: one node can still send but receives nothing.

use crate::{LIMIT, THREADS, WORK};
use tests::lab::run_scenario;
use tests::ledger::{Workload, check_final_state, read_all_registers};
use tests::pair::Pair;
use tests::rng::choose_and_print_seed;

fn assert_recovery_after_one_way_cut(name: &'static str, block_primary: bool) {
    run_scenario(name, LIMIT, move |lab| {
        let pair = Pair::start_in_sync(lab);
        let (host, nic) = if block_primary {
            (&pair.a, pair.link.first.0)
        } else {
            (&pair.b, pair.link.second.0)
        };
        let workload = Workload::start(
            &pair.mount_path(),
            THREADS,
            choose_and_print_seed(name),
            false,
        );
        workload.wait_acknowledged(500, WORK);
        let mark = pair.primary().event_count();
        host.block_incoming(nic);
        pair.wait_degraded_since(mark);
        workload.wait_acknowledged(workload.acknowledged_count() + 500, WORK);
        host.unblock_incoming(nic);
        pair.wait_in_sync();
        let history = workload.stop();
        pair.flush_both_nodes();
        check_final_state(&history, &read_all_registers(&pair.replica_path(), THREADS))
            .assert_no_problems();
        pair.stop_and_compare();
    });
}

#[test]
fn pair_recovers_when_primary_receives_nothing() {
    assert_recovery_after_one_way_cut("deaf-primary", true);
}

#[test]
fn pair_recovers_when_secondary_receives_nothing() {
    assert_recovery_after_one_way_cut("deaf-secondary", false);
}
