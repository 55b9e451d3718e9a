//! Steps that several scenarios share.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use std::sync::Arc;
use tests::cluster::{Clients, Node, Setup, Site, VipMonitor};
use tests::lab::{Lab, run_scenario};

/// Injects a fault on `a` under load, without killing its host, and checks that `b` takes over.
pub fn assert_fails_over(
    name: &'static str,
    setup: Setup,
    inject_fault: impl FnOnce(&Arc<Lab>, &Site) + Send + 'static,
) {
    run_scenario(name, SCENARIO_TIMEOUT, move |lab| {
        let site = Site::start_in_sync(lab, setup);
        let (clients, vip_monitor) = (site.start_clients(name), site.start_vip_monitor());
        clients.wait_for_acks_from("a", 300, WORK_TIMEOUT);
        inject_fault(lab, &site);
        clients.wait_for_acks_from("b", 300, WORK_TIMEOUT);
        site.wait_in_sync_with_primary(1);
        site.stop_and_assert_no_data_loss(1, clients, Some(vip_monitor));
    });
}

/// Powers off the primary `a` under load, so that `b` takes over. `a` then boots and becomes the
/// secondary. `while_degraded` inspects the cluster before `a` boots.
pub fn power_cycle_primary_and_wait_until_in_sync<T>(
    site: &mut Site,
    clients: &Clients,
    vip_monitor: &VipMonitor,
    while_degraded: impl FnOnce(&Site) -> T,
) -> T {
    let result = power_cycle_primary_to_force_failover(site, clients, vip_monitor, while_degraded);
    site.wait_in_sync_with_primary(1);
    result
}

/// Like [`power_cycle_primary_and_wait_until_in_sync`], but returns as soon as the daemon of
/// `a` is running.
pub fn power_cycle_primary_to_force_failover<T>(
    site: &mut Site,
    clients: &Clients,
    vip_monitor: &VipMonitor,
    while_degraded: impl FnOnce(&Site) -> T,
) -> T {
    clients.wait_for_acks_from("a", 300, WORK_TIMEOUT);
    vip_monitor.exclude_host(0);
    site.power_off(0);
    clients.wait_for_acks_from("b", 300, WORK_TIMEOUT);
    let result = while_degraded(site);
    site.boot(0);
    vip_monitor.include_host(0, site.nodes[0].host.init_pid());
    site.nodes[0].start_daemon();
    result
}

/// Limits the large packets that `node` receives to 500 kB/s. Heartbeats are not affected.
pub fn throttle_incoming_data(node: &Node) {
    let table = "table ip slow { chain in { type filter hook input priority 0; meta length > \
         1400 limit rate over 500 kbytes/second drop; }; }";
    node.host.run(["nft", table]);
}
