//! The link fails in one direction: one node can still send but receives nothing.

use crate::{LIMIT, THREADS, WORK};
use tests::engine::{DEFAULT_TIMEOUT, poll_until_some};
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

/// Regression test: the secondary's TCP held back the close. The primary noticed the cut up to a
/// second later, and could lose the arbitration to a node that did not reach the clients.
#[test]
fn primary_learns_that_a_deaf_secondary_has_ended_the_session() {
    run_scenario("deaf-secondary-close", LIMIT, |lab| {
        let pair = Pair::start_in_sync(lab);
        let list_connections = || pair.a.run(["ss", "-Htn", "state", "established"]);
        assert_ne!(list_connections(), "");

        // The primary's own timeouts must not close anything.
        pair.primary().freeze();
        pair.b.block_incoming(pair.link.second.0);
        let is_closed = || list_connections().is_empty().then_some(());
        let closed = poll_until_some(DEFAULT_TIMEOUT, is_closed);
        assert!(closed.is_some(), "{}", list_connections());

        let mark = pair.primary().event_count();
        pair.primary().thaw();
        pair.wait_degraded_since(mark);
        pair.b.unblock_incoming(pair.link.second.0);
        pair.wait_in_sync();
        pair.stop_and_compare();
    });
}
