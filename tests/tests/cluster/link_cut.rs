//! The link between the nodes is cut while both can reach the witness. The application must not
//! move.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use tests::cluster::{Setup, Site};
use tests::lab::scenario;

fn assert_application_stays(name: &'static str, cut: fn(&Site, bool)) {
    scenario(name, SCENARIO_TIMEOUT, move |lab| {
        let site = Site::in_sync(
            lab,
            Setup {
                witness: true,
                ..Setup::default()
            },
        );
        let (clients, watch) = (site.clients(name), site.watch());
        clients.wait_for_acks_from("a", 200, WORK_TIMEOUT);
        let application = site.nodes[0].application_pid();
        cut(&site, true);
        site.nodes[0].wait_phase("Alone", WORK_TIMEOUT);
        clients.wait_for_acks_from("a", 300, WORK_TIMEOUT);
        // The secondary knows that it may not take over.
        site.nodes[1].wait_state("WAIT", WORK_TIMEOUT);
        cut(&site, false);
        site.wait_roles(0);
        clients.wait_for_acks_from("a", 200, WORK_TIMEOUT);
        assert_eq!(site.nodes[0].application_pid(), application);
        assert_eq!(
            clients.stats().by_node.len(),
            1,
            "only the primary may acknowledge"
        );
        site.finish_and_check(0, clients, Some(watch));
    });
}

#[test]
fn symmetric_cut_leaves_the_application_in_place() {
    assert_application_stays("c-cut", |site, cut| site.cut_between(0, cut));
}

/// The secondary can send but not receive. Its messages must not trigger any action, and it must
/// not take over.
#[test]
fn one_way_cut_leaves_the_application_in_place() {
    assert_application_stays("c-deaf", |site, cut| site.set_inbound_blocked(1, 0, cut));
}
