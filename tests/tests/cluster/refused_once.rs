//! Regression test: a node's engine was once refused the primary role. The node later became
//! primary again, and is now the only one left. Its engine is killed. It has the newest data and
//! must resume serving on its own.
//!
//! Previously, the exit cause of an earlier engine was attributed to the new one. The node marked
//! its own data as outdated, and both nodes waited for each other.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use serde_json::json;
use tests::cluster::{Setup, Site};
use tests::lab::run_scenario;

#[test]
fn restarted_engine_does_not_inherit_previous_exit_cause() {
    run_scenario("c-refused-once", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::start_in_sync(
            lab,
            Setup {
                witness: true,
                ..Setup::default()
            },
        );
        let (clients, watch) = (
            site.start_clients("c-refused-once"),
            site.start_vip_monitor(),
        );
        clients.wait_for_acks_from("a", 200, WORK_TIMEOUT);
        watch.exclude_host(0);
        site.nodes[0].freeze();
        clients.wait_for_acks_from("b", 200, WORK_TIMEOUT);
        site.nodes[0].thaw();
        site.wait_in_sync_with_primary(1);
        watch.include_host(0, site.nodes[0].host.init_pid());
        site.nodes[1].send_module_request("swap", json!({}));
        site.wait_in_sync_with_primary(0);
        clients.wait_for_acks_from("a", 200, WORK_TIMEOUT);

        watch.exclude_host(1);
        site.power_off(1);
        site.nodes[0].wait_phase("Alone", WORK_TIMEOUT);
        clients.wait_for_acks_from("a", 200, WORK_TIMEOUT);
        site.nodes[0].kill_named_process("engine");
        let codes = || site.nodes[0].logged_reason_codes();
        assert!(
            tests::engine::poll_until_some(WORK_TIMEOUT, || codes()
                .contains(&"engine_died".into())
                .then_some(()))
            .is_some(),
            "{:?}",
            codes()
        );
        clients.wait_for_acks_from("a", 200, WORK_TIMEOUT);
        site.boot(1);
        watch.include_host(1, site.nodes[1].host.init_pid());
        site.nodes[1].start_daemon();
        site.wait_in_sync_with_primary(0);
        site.stop_and_assert_no_data_loss(0, clients, Some(watch));
    });
}
