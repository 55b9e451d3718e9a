//! Tests daemon restarts under long-lived connections.

use crate::clients::LongConnections;
use crate::nodes::{Servers, server_name};
use crate::{
    acquire_test_lock, assert_connections_survived, assert_new_connections_served,
    virtual_endpoints,
};
use vip::host::Snapshot;

/// Regression test: restarting a daemon reset the connections of its server. The ARP responder's
/// daemon stays down until its share and role have moved, and the others restart at once.
#[test]
fn restarting_each_daemon_resets_no_connection() {
    let _lock = acquire_test_lock();
    let mut servers = Servers::start(3, 1);
    let client = servers.lan.hosts[3].clone();
    let before = LongConnections::start(&client, &virtual_endpoints(), 15);

    servers.kill_daemon(1);
    servers.wait_converged(&[2, 3]);
    assert_eq!(servers.arp_responder(2), server_name(2));
    before.wait_for_responses();
    let during = LongConnections::start(&client, &virtual_endpoints(), 15);

    // Server 2 restarts while server 1 has no daemon, and must keep forwarding to it.
    for (number, serving) in [(2, &[2, 3][..]), (1, &[1, 2, 3][..]), (3, &[1, 2, 3][..])] {
        servers.kill_daemon(number);
        servers.boot_server(number);
        servers.wait_converged(serving);
        before.wait_for_responses();
        during.wait_for_responses();
    }
    assert_new_connections_served(&servers, 1, 4);

    let stats = [before.stop(), during.stop()].concat();
    let reset = stats.iter().filter(|stats| stats.error.is_some()).count();
    eprintln!("{reset} of {} connections were reset", stats.len());
    assert_connections_survived(&stats, &[]);
}

/// Regression test: a daemon that restarted did not adopt a farm that could not have been started.
#[test]
fn farm_is_adopted_although_its_interface_could_not_be_chosen_again() {
    let _lock = acquire_test_lock();
    let mut servers = Servers::start(2, 1);
    let connections = LongConnections::start(&servers.lan.hosts[2], &virtual_endpoints(), 10);
    // The server's own subnet no longer contains the virtual IP.
    let lines = "address add 10.9.0.2/28 dev eth0\naddress del 10.9.0.2/16 dev eth0";
    servers.lan.hosts[1].run_ip_commands(lines).unwrap();
    servers.kill_daemon(2);
    let settings = servers.settings.clone();
    let resolve = || {
        Snapshot::read()
            .unwrap()
            .select_interface(settings.addresses[0].ip, None, &[])
            .is_ok()
    };
    assert!(!servers.lan.hosts[1].run_in_namespace(resolve).unwrap());
    servers.boot_server(2);
    servers.wait_converged(&[1, 2]);
    connections.wait_for_responses();
    assert_connections_survived(&connections.stop(), &[]);
}
