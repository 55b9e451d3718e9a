//! Planned switchover under load, in both directions.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use serde_json::json;
use tests::cluster::{Setup, Site};
use tests::lab::run_scenario;

fn assert_switchover_under_load(name: &'static str, setup: Setup) {
    run_scenario(name, SCENARIO_TIMEOUT, move |lab| {
        let transport = setup.transport.unwrap_or("io_uring");
        let site = Site::start_in_sync(lab, setup);
        let (clients, vip_monitor) = (site.start_clients(name), site.start_vip_monitor());
        clients.wait_for_acks_from("a", 300, WORK_TIMEOUT);
        // The request is sent to the secondary, which forwards it to the primary.
        site.nodes[1].send_module_request("swap", json!({}));
        clients.wait_for_acks_from("b", 300, WORK_TIMEOUT);
        site.wait_in_sync_with_primary(1);
        site.nodes[1].send_module_request("swap", json!({}));
        clients.wait_for_acks_from("a", 300, WORK_TIMEOUT);
        site.wait_in_sync_with_primary(0);
        site.nodes[0].wait_for_status("reporting both transports", WORK_TIMEOUT, |module| {
            (0..2).all(|node| module["nodes"][node]["transport"]["name"] == transport)
        });
        let status = site.nodes[0].run_cli(["status", tests::cluster::MODULE]);
        assert!(
            status.contains(&format!("transport {transport}\n")),
            "{status}"
        );
        site.stop_and_assert_no_data_loss(0, clients, Some(vip_monitor));
    });
}

#[test]
fn switchover_under_load_loses_nothing() {
    assert_switchover_under_load("c-swap", Setup::default());
}

#[test]
fn switchover_without_io_uring_loses_nothing() {
    assert_switchover_under_load(
        "c-swap-plain",
        Setup {
            transport: Some("plain"),
            ..Setup::default()
        },
    );
}

/// Regression test: the former primary waited for `degrade`, which here outlasts the test.
#[test]
fn former_primary_rejoins_without_waiting_for_a_timeout() {
    let setup = Setup {
        profile: "virtual",
        times: "degrade = '100s'\npromote = '110s'",
        ..Setup::default()
    };
    assert_switchover_under_load("c-swap-virtual", setup);
}
