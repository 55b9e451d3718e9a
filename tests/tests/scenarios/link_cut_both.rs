//! The link fails: packets are dropped in both directions, or the interface goes down.

use crate::{LIMIT, THREADS, WORK};
use tests::engine::DEFAULT_TIMEOUT;
use tests::lab::run_scenario;
use tests::ledger::{Workload, check_final_state, read_all_registers};
use tests::pair::Pair;
use tests::rng::choose_and_print_seed;

fn assert_recovery_after_link_cut(name: &'static str, cut: fn(&Pair), restore: fn(&Pair)) {
    run_scenario(name, LIMIT, move |lab| {
        let pair = Pair::start_in_sync(lab);
        let workload = Workload::start(
            &pair.mount_path(),
            THREADS,
            choose_and_print_seed(name),
            false,
        );
        workload.wait_acknowledged(500, WORK);
        let (mark_a, mark_b) = (pair.primary().event_count(), pair.secondary().event_count());
        cut(&pair);
        pair.wait_degraded_since(mark_a);
        pair.secondary()
            .wait_for_event_since(mark_b, "WAIT", DEFAULT_TIMEOUT, |event| {
                event.is_state("WAIT")
            });
        workload.wait_acknowledged(workload.acknowledged_count() + 500, WORK);
        restore(&pair);
        pair.wait_in_sync();
        let history = workload.stop();
        pair.flush_both_nodes();
        check_final_state(&history, &read_all_registers(&pair.replica_path(), THREADS))
            .assert_no_problems();
        pair.stop_and_compare();
    });
}

#[test]
fn pair_recovers_from_packet_loss_in_both_directions() {
    let cut = |pair: &Pair| {
        pair.a.block_incoming(pair.link.first.0);
        pair.b.block_incoming(pair.link.second.0);
    };
    let restore = |pair: &Pair| {
        pair.a.unblock_incoming(pair.link.first.0);
        pair.b.unblock_incoming(pair.link.second.0);
    };
    assert_recovery_after_link_cut("link-cut-both", cut, restore);
}

#[test]
fn pair_recovers_from_interface_down() {
    assert_recovery_after_link_cut(
        "link-down",
        |p| p.a.set_link_up(p.link.first.0, false),
        |p| p.a.set_link_up(p.link.first.0, true),
    );
}
