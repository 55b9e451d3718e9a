//! The link fails in one direction: one node can still send but receives nothing.

use crate::{LIMIT, THREADS, WORK};
use tests::lab::scenario;
use tests::ledger::{Workload, check_final, read_all};
use tests::pair::Pair;
use tests::rng::seed;

fn block_one_direction(name: &'static str, block_primary: bool) {
    scenario(name, LIMIT, move |lab| {
        let pair = Pair::in_sync(lab);
        let (host, nic) = if block_primary {
            (&pair.a, pair.link.first.0)
        } else {
            (&pair.b, pair.link.second.0)
        };
        let workload = Workload::start(&pair.mounted(), THREADS, seed(name), false);
        workload.wait_acknowledged(500, WORK);
        let mark = pair.primary().mark();
        host.block_incoming(nic);
        pair.wait_alone_since(mark);
        workload.wait_acknowledged(workload.acknowledged() + 500, WORK);
        host.unblock_incoming(nic);
        pair.wait_in_sync();
        let history = workload.stop();
        pair.sync();
        check_final(&history, &read_all(&pair.replica(), THREADS)).assert_clean();
        pair.finish();
    });
}

#[test]
fn pair_recovers_when_primary_receives_nothing() {
    block_one_direction("deaf-primary", true);
}

#[test]
fn pair_recovers_when_secondary_receives_nothing() {
    block_one_direction("deaf-secondary", false);
}
