//! The primary is isolated from its peer and from the tiebreaker address. It acknowledges nothing
//! and stops. The other node, which reaches the tiebreaker, takes over.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use tests::cluster::site::REACTION_TIMEOUT;
use tests::cluster::{Setup, Site};
use tests::lab::run_scenario;

#[test]
fn primary_isolated_from_tiebreaker_stops() {
    run_scenario("c-tiebreaker", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            tiebreaker: true,
            times: "suspend_timeout = \"4s\"",
            ..Setup::default()
        };
        let site = Site::start_in_sync(lab, setup);
        let (clients, vip_monitor) = (site.start_clients("c-tiebreaker"), site.start_vip_monitor());
        clients.wait_for_acks_from("a", 300, WORK_TIMEOUT);
        // While `a` is isolated, no client can reach the virtual address that it still holds.
        vip_monitor.exclude_host(0);
        site.set_links_up(0, false);
        clients.wait_for_acks_from("b", 300, WORK_TIMEOUT);
        let a = &site.nodes[0];
        a.wait_for_status("no longer serving", REACTION_TIMEOUT, |status| {
            status["state"] == "WAIT" && a.application_pid().is_none()
        });
        assert!(
            a.logged_reason_codes()
                .contains(&"suspend_timeout".to_owned()),
            "{:?}",
            a.logged_reason_codes()
        );
        vip_monitor.include_host(0, a.host.init_pid());
        site.set_links_up(0, true);
        site.wait_in_sync_with_primary(1);
        clients.wait_for_acks_from("b", 200, WORK_TIMEOUT);
        site.stop_and_assert_no_data_loss(1, clients, Some(vip_monitor));
    });
}
