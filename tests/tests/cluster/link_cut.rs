//! The link between the nodes is cut while both can reach the witness. The application must not
//! move.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use tests::cluster::{Setup, Site};
use tests::lab::run_scenario;

fn assert_link_cut_causes_no_failover(name: &'static str, cut: fn(&Site, bool)) {
    run_scenario(name, SCENARIO_TIMEOUT, move |lab| {
        let site = Site::start_in_sync(
            lab,
            Setup {
                witness: true,
                ..Setup::default()
            },
        );
        let (clients, watch) = (site.start_clients(name), site.start_vip_monitor());
        clients.wait_for_acks_from("a", 200, WORK_TIMEOUT);
        let application = site.nodes[0].application_pid();
        cut(&site, true);
        site.nodes[0].wait_phase("Alone", WORK_TIMEOUT);
        clients.wait_for_acks_from("a", 300, WORK_TIMEOUT);
        // The secondary waits instead of taking over, because the witness has allowed the primary
        // to continue alone in a new data generation.
        site.nodes[1].wait_state("WAIT", WORK_TIMEOUT);
        cut(&site, false);
        site.wait_in_sync_with_primary(0);
        clients.wait_for_acks_from("a", 200, WORK_TIMEOUT);
        assert_eq!(site.nodes[0].application_pid(), application);
        assert_eq!(
            clients.stats().by_node.len(),
            1,
            "only the primary may acknowledge"
        );
        site.stop_and_assert_no_data_loss(0, clients, Some(watch));
    });
}

#[test]
fn symmetric_link_cut_causes_no_failover() {
    assert_link_cut_causes_no_failover("c-cut", |site, cut| site.set_network_cut(0, cut));
}

/// The secondary can send but not receive. Its messages must not trigger any action, and it must
/// not take over.
#[test]
fn one_way_link_cut_causes_no_failover() {
    assert_link_cut_causes_no_failover("c-deaf", |site, cut| site.set_inbound_blocked(1, 0, cut));
}
