//! Negative control for the virtual IP monitor: it must detect an address that is on both hosts.

use crate::SCENARIO_TIMEOUT;
use tests::cluster::site::REACTION_TIMEOUT;
use tests::cluster::{Setup, Site, vip_monitor};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

#[test]
fn vip_monitor_detects_virtual_ip_held_by_both_hosts() {
    run_scenario("c-holder", SCENARIO_TIMEOUT, |lab| {
        let site = Site::create_without_starting(lab, Setup::default());
        let address = site.virtual_address();
        let alone = site.start_vip_monitor();
        let put = |which: usize, verb: &str| {
            let node = &site.nodes[which];
            node.host.run([
                "ip",
                "address",
                verb,
                &format!("{address}/24"),
                "dev",
                &node.interface_name(0),
            ]);
        };
        put(0, "add");
        assert!(vip_monitor::has_address(
            site.nodes[0].host.init_pid(),
            address
        ));
        assert!(
            poll_until_some(REACTION_TIMEOUT, || (alone.sample_count() > 20)
                .then_some(()))
            .is_some()
        );
        alone.stop().assert_vip_never_on_both_hosts();
        let both = site.start_vip_monitor();
        put(1, "add");
        assert!(
            poll_until_some(REACTION_TIMEOUT, || both
                .has_seen_vip_on_both_hosts()
                .then_some(()))
            .is_some(),
            "the monitor missed the overlap"
        );
        put(1, "del");
        assert!(!both.stop().overlaps.is_empty());
    });
}
