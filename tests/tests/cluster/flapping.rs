//! The link between the nodes flaps while both can reach the witness. The application must not
//! move, whichever stage of a disconnection or resync the next cut hits.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use tests::cluster::{Setup, Site};
use tests::lab::run_scenario;

/// The number of times that the link between the nodes is cut.
const CUTS: usize = 15;

#[test]
fn flapping_link_does_not_change_roles() {
    run_scenario("c-flapping", SCENARIO_TIMEOUT * 2, |lab| {
        let site = Site::start_in_sync(
            lab,
            Setup {
                witness: true,
                ..Setup::default()
            },
        );
        let (clients, watch) = (site.start_clients("c-flapping"), site.start_vip_monitor());
        clients.wait_for_acks_from("a", 200, WORK_TIMEOUT);
        let application = site.nodes[0].application_pid();
        for round in 0..CUTS {
            site.set_network_cut(0, true);
            match round % 3 {
                // The cut heals before it is detected.
                0 => {}
                // The cut is detected and then heals immediately.
                1 => drop(site.nodes[0].wait_phase("Alone", WORK_TIMEOUT)),
                // The application runs degraded for a while.
                _ => {
                    site.nodes[0].wait_phase("Alone", WORK_TIMEOUT);
                    clients.wait_for_acks_from("a", 50, WORK_TIMEOUT);
                }
            }
            site.set_network_cut(0, false);
            match round % 4 {
                0 => clients.wait_for_acks_from("a", 20, WORK_TIMEOUT),
                // Cut again as soon as `b` reports that it is the secondary. Do not wait to see a
                // resync: a short one may finish between polls, and an undetected cut causes none.
                1 => drop(site.nodes[1].wait_state("SECOND", WORK_TIMEOUT)),
                2 => drop(site.nodes[1].wait_phase("Second", WORK_TIMEOUT)),
                // The next cut follows immediately.
                _ => {}
            }
        }
        site.wait_in_sync_with_primary(0);
        clients.wait_for_acks_from("a", 200, WORK_TIMEOUT);
        assert_eq!(
            site.nodes[0].application_pid(),
            application,
            "the application was stopped"
        );
        assert_eq!(
            clients.stats().by_node.len(),
            1,
            "only the primary may acknowledge"
        );
        site.stop_and_assert_no_data_loss(0, clients, Some(watch));
    });
}
