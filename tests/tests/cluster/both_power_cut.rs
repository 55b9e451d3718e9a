//! Both hosts lose power under load and return in either order. The last primary resumes, and all
//! acknowledged writes are present.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use tests::cluster::{Setup, Site};
use tests::lab::run_scenario;

fn assert_recovery_after_power_cycling_both(name: &'static str, boot_order: [usize; 2]) {
    run_scenario(name, SCENARIO_TIMEOUT, move |lab| {
        let mut site = Site::start_in_sync(lab, Setup::default());
        let clients = site.start_clients(name);
        clients.wait_for_acks_from("a", 300, WORK_TIMEOUT);
        // Freeze `b`, so that it cannot take over however long powering off `a` takes.
        site.nodes[1].freeze();
        site.set_links_up(1, false);
        site.power_off(0);
        site.power_off(1);
        boot_order
            .iter()
            .for_each(|&node_index| site.power_on(node_index));
        site.wait_in_sync_with_primary(0);
        clients.wait_for_acks_from("a", 200, WORK_TIMEOUT);
        site.stop_and_assert_no_data_loss(0, clients, None);
    });
}

#[test]
fn recovers_when_primary_boots_first() {
    assert_recovery_after_power_cycling_both("c-power-ab", [0, 1]);
}

#[test]
fn recovers_when_secondary_boots_first() {
    assert_recovery_after_power_cycling_both("c-power-ba", [1, 0]);
}
