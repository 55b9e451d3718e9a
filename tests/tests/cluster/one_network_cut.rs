//! One of the two networks between the nodes is cut. The application must not move, and replication
//! must resume over the other network.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use tests::cluster::{Setup, Site};
use tests::lab::run_scenario;

#[test]
fn loss_of_one_network_causes_no_failover() {
    run_scenario("c-networks", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(
            lab,
            Setup {
                networks: 2,
                ..Setup::default()
            },
        );
        let (clients, watch) = (site.start_clients("c-networks"), site.start_vip_monitor());
        clients.wait_for_acks_from("a", 200, WORK_TIMEOUT);
        let before = [site.nodes[0].application_pid(), site.nodes[0].engine_pid()];
        for network in [0, 1] {
            site.set_network_cut(network, true);
            clients.wait_for_acks_from("a", 300, WORK_TIMEOUT);
            site.wait_in_sync_with_primary(0);
            clients.wait_for_acks_from("a", 100, WORK_TIMEOUT);
            site.set_network_cut(network, false);
            site.nodes[0].wait_for_status("connected over both networks", WORK_TIMEOUT, |_| {
                site.are_all_networks_up(0)
            });
        }
        assert_eq!(
            before,
            [site.nodes[0].application_pid(), site.nodes[0].engine_pid()]
        );
        assert_eq!(
            clients.stats().by_node.len(),
            1,
            "only the primary may acknowledge"
        );
        site.stop_and_assert_no_data_loss(0, clients, Some(watch));
    });
}
