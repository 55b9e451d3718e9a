//! Checks the clients' view while servers are added to and removed from a running farm.

use crate::clients::LongConnections;
use crate::nodes::{Servers, build_farm_settings, server_name, wait_until};
use crate::{
    acquire_test_lock, assert_connections_survived, assert_new_connections_served,
    virtual_endpoints,
};

const CLIENT: usize = 5;

/// Sets the list of servers for the daemons that start from now on.
fn set_server_list(servers: &mut Servers, numbers: &[usize]) {
    let all = build_farm_settings(4).servers;
    servers.settings.servers = numbers.iter().map(|n| all[n - 1].clone()).collect();
}

fn restart_daemon(servers: &mut Servers, number: usize) {
    servers.kill_daemon(number);
    servers.boot_server(number);
}

fn wait_for_pending_servers(servers: &Servers, observer: usize, pending: &[usize]) {
    let names: Vec<String> = pending.iter().map(|number| server_name(*number)).collect();
    wait_until("the differing settings are reported", || {
        servers.farm_status(observer).pending_settings == names
    });
}

fn wait_until_in_force(servers: &Servers, numbers: &[usize]) {
    for number in numbers {
        wait_for_pending_servers(servers, *number, &[]);
    }
    servers.wait_converged(numbers);
    for number in numbers {
        let status = servers.farm_status(*number);
        assert_eq!(status.servers.len(), numbers.len(), "{status:?}");
        assert!(
            status.conflicts.is_empty() && status.error.is_none(),
            "{status:?}"
        );
    }
    assert_new_connections_served(servers, numbers[0], CLIENT);
}

/// The added server is the first in name order, so the servers end up with different numbers for
/// each other.
#[test]
fn servers_are_added_and_removed_without_resets() {
    let _lock = acquire_test_lock();
    let mut servers = Servers::create_hosts(4, 1);
    set_server_list(&mut servers, &[2, 3, 4]);
    servers.boot_server(2);
    servers.wait_converged(&[2]);
    servers.boot_server(3);
    servers.boot_server(4);
    servers.wait_converged(&[2, 3, 4]);
    let client = servers.lan.hosts[CLIENT - 1].clone();
    let first = LongConnections::start(&client, &virtual_endpoints(), 15);

    set_server_list(&mut servers, &[4, 3, 2, 1]);
    restart_daemon(&mut servers, 2);
    servers.boot_server(1);
    wait_for_pending_servers(&servers, 4, &[1, 2]);
    servers.wait_converged(&[2, 3, 4]);
    restart_daemon(&mut servers, 3);
    wait_for_pending_servers(&servers, 4, &[1, 2, 3]);
    servers.wait_converged(&[2, 3, 4]);
    restart_daemon(&mut servers, 4);
    wait_until_in_force(&servers, &[1, 2, 3, 4]);
    first.wait_for_responses();
    assert_connections_survived(&first.current_stats(), &[]);
    let second = LongConnections::start(&client, &virtual_endpoints(), 15);

    // Remove the ARP owner, and let it return once with its old list.
    servers.stop_daemon(2);
    set_server_list(&mut servers, &[1, 3, 4]);
    for number in [1, 3, 4] {
        servers.wait_converged(&[1, 3, 4]);
        restart_daemon(&mut servers, number);
    }
    wait_until_in_force(&servers, &[1, 3, 4]);
    set_server_list(&mut servers, &[1, 2, 3, 4]);
    servers.boot_server(2);
    wait_for_pending_servers(&servers, 1, &[2]);
    assert_new_connections_served(&servers, 1, CLIENT);
    assert!(!servers.farm_status(2).serving);
    servers.stop_daemon(2);
    wait_until_in_force(&servers, &[1, 3, 4]);

    for connections in [first, second] {
        connections.wait_for_responses();
        assert_connections_survived(&connections.stop(), &[2]);
    }
}
