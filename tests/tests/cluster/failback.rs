//! The preferred node's host fails and returns. The application fails back once both nodes have
//! been in sync for a while.
//!
//! `host_gone` covers the case without `failback`, in which the application stays.

use crate::common::power_cycle_primary_to_force_failover;
use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use tests::cluster::{Setup, Site};
use tests::lab::run_scenario;

#[test]
fn application_fails_back_to_the_preferred_node() {
    run_scenario("c-failback", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            failback: true,
            times: "settle = \"3s\"",
            ..Setup::default()
        };
        let mut site = Site::start_in_sync(lab, setup);
        let (clients, watch) = (site.start_clients("c-failback"), site.start_vip_monitor());
        let before = power_cycle_primary_to_force_failover(&mut site, &clients, &watch, |site| {
            site.nodes[1].logged_reason_codes().len()
        });
        // `b` is an in-sync primary only briefly, so check its log rather than its status.
        let [_, b] = &site.nodes;
        b.wait_for_status("in sync", WORK_TIMEOUT, |_| {
            b.logged_reason_codes()
                .iter()
                .skip(before)
                .any(|code| code == "in_sync")
        });
        clients.wait_for_acks_from("a", 300, WORK_TIMEOUT);
        site.wait_in_sync_with_primary(0);
        assert!(
            site.nodes[1]
                .logged_reason_codes()
                .contains(&"failback".to_owned()),
            "{:?}",
            site.nodes[1].logged_reason_codes()
        );
        site.stop_and_assert_no_data_loss(0, clients, Some(watch));
    });
}
