//! The primary's host loses power under load, and the other node takes over. The host then returns
//! as secondary while the application keeps running.

use crate::common::power_cycle_primary_and_wait_until_in_sync;
use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use tests::cluster::{Setup, Site};
use tests::lab::run_scenario;

fn run_primary_host_loss(name: &'static str, setup: Setup) {
    run_scenario(name, SCENARIO_TIMEOUT, move |lab| {
        let mut site = Site::start_in_sync(lab, setup);
        let status = site.nodes[0].try_run_cli(["status", "--json"]).1;
        assert!(!status.contains("no_quorum"), "{status}");
        let (clients, watch) = (site.start_clients(name), site.start_vip_monitor());
        let application =
            power_cycle_primary_and_wait_until_in_sync(&mut site, &clients, &watch, |site| {
                site.nodes[1]
                    .application_pid()
                    .expect("the application is running")
            });
        clients.wait_for_acks_from("b", 300, WORK_TIMEOUT);
        assert_eq!(
            site.nodes[1].application_pid(),
            Some(application),
            "the application was stopped by the return of the other node"
        );
        site.stop_and_assert_no_data_loss(1, clients, Some(watch));
    });
}

#[test]
fn failover_without_a_quorum() {
    run_primary_host_loss("c-gone", Setup::default());
}

#[test]
fn failover_with_a_witness() {
    run_primary_host_loss(
        "c-gone-witness",
        Setup {
            witness: true,
            ..Setup::default()
        },
    );
}

#[test]
fn failover_with_etcd() {
    run_primary_host_loss(
        "c-gone-etcd",
        Setup {
            witness: true,
            etcd: true,
            ..Setup::default()
        },
    );
}
