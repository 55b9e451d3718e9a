//! The link fails: packets are dropped in both directions, or the interface goes down.

use crate::{LIMIT, THREADS, WORK};
use tests::engine::DEFAULT_TIMEOUT;
use tests::lab::scenario;
use tests::ledger::{Workload, check_final, read_all};
use tests::pair::Pair;
use tests::rng::seed;

fn cut_and_restore(name: &'static str, cut: fn(&Pair), restore: fn(&Pair)) {
    scenario(name, LIMIT, move |lab| {
        let pair = Pair::in_sync(lab);
        let workload = Workload::start(&pair.mounted(), THREADS, seed(name), false);
        workload.wait_acknowledged(500, WORK);
        let (mark_a, mark_b) = (pair.primary().mark(), pair.secondary().mark());
        cut(&pair);
        pair.wait_alone_since(mark_a);
        pair.secondary()
            .wait_since(mark_b, "WAIT", DEFAULT_TIMEOUT, |event| {
                event.is_state("WAIT")
            });
        workload.wait_acknowledged(workload.acknowledged() + 500, WORK);
        restore(&pair);
        pair.wait_in_sync();
        let history = workload.stop();
        pair.sync();
        check_final(&history, &read_all(&pair.replica(), THREADS)).assert_clean();
        pair.finish();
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
    cut_and_restore("link-cut-both", cut, restore);
}

#[test]
fn pair_recovers_from_interface_down() {
    cut_and_restore(
        "link-down",
        |p| p.a.set_link(p.link.first.0, false),
        |p| p.a.set_link(p.link.first.0, true),
    );
}
