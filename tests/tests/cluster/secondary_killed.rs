//! The secondary fails. The application continues degraded, and the secondary is resynchronised
//! when it returns.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use tests::cluster::{Setup, Site};
use tests::lab::run_scenario;

#[test]
fn application_survives_loss_of_the_secondary() {
    run_scenario("c-second", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::start_in_sync(lab, Setup::default());
        let (clients, watch) = (site.start_clients("c-second"), site.start_vip_monitor());
        clients.wait_for_acks_from("a", 200, WORK_TIMEOUT);
        let application = site.nodes[0].application_pid();
        site.nodes[1].kill_named_process("engine");
        clients.wait_for_acks_from("a", 200, WORK_TIMEOUT);
        site.wait_in_sync_with_primary(0);
        watch.exclude_host(1);
        site.power_off(1);
        site.nodes[0].wait_phase("Alone", WORK_TIMEOUT);
        clients.wait_for_acks_from("a", 300, WORK_TIMEOUT);
        site.boot(1);
        watch.include_host(1, site.nodes[1].host.init_pid());
        site.nodes[1].start_daemon();
        site.wait_in_sync_with_primary(0);
        assert_eq!(site.nodes[0].application_pid(), application);
        assert_eq!(
            clients.stats().by_node.len(),
            1,
            "only the primary may acknowledge"
        );
        site.stop_and_assert_no_data_loss(0, clients, Some(watch));
    });
}
