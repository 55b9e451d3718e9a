//! Consecutive planned switchovers. After each one, the pair must be in sync and report that it can
//! fail over, so that the next one is accepted.

use crate::WORK_TIMEOUT;
use serde_json::json;
use std::time::Duration;
use tests::cluster::{Setup, Site};
use tests::lab::run_scenario;

/// The number of switchovers to the other node and back, in the full tier.
const ROUND_TRIPS: u64 = 10;

fn assert_repeated_switchovers_succeed(name: &'static str, setup: Setup) {
    run_scenario(name, Duration::from_secs(600), move |lab| {
        let site = Site::start_in_sync(lab, setup);
        let (clients, vip_monitor) = (site.start_clients(name), site.start_vip_monitor());
        clients.wait_for_acks_from("a", 50, WORK_TIMEOUT);
        for swap in 0..2 * testbed::scale_case_count_to_test_tier(ROUND_TRIPS) as usize {
            let next = 1 - swap % 2;
            site.nodes[next].send_module_request("swap", json!({}));
            clients.wait_for_acks_from(site.nodes[next].name, 50, WORK_TIMEOUT);
            site.wait_in_sync_with_primary(next);
        }
        site.stop_and_assert_no_data_loss(0, clients, Some(vip_monitor));
    });
}

#[test]
fn repeated_switchovers_succeed_without_quorum() {
    assert_repeated_switchovers_succeed("c-often", Setup::default());
}

#[test]
fn repeated_switchovers_succeed_with_witness() {
    assert_repeated_switchovers_succeed(
        "c-often-witness",
        Setup {
            witness: true,
            ..Setup::default()
        },
    );
}
