//! Checks the clients' view of configuration changes, failed applications and drain deadlines.

use crate::clients::{LongConnections, send_datagram};
use crate::nodes::{DATAGRAMS, Servers, V4, V6, server_name, wait_until};
use crate::{
    acquire_test_lock, assert_connections_survived, assert_new_connections_served, socket_address,
    virtual_endpoints,
};
use std::net::UdpSocket;
use std::time::Duration;
use vip::farm::{Affinity, Settings};

const ALL: [usize; 3] = [1, 2, 3];
const CLIENT: usize = 4;
/// The index of the rule for the port of `virtual_endpoints`.
const RULE: usize = 1;

fn reload_server(servers: &Servers, number: usize) {
    let settings = servers.settings.clone();
    servers
        .with_farm(number, move |farm, now| farm.reconfigure(settings, now))
        .unwrap();
}

/// Changes the settings on all servers, and waits until their filters reflect that.
fn reload_all(servers: &mut Servers, change: impl FnOnce(&mut Settings)) {
    change(&mut servers.settings);
    for number in ALL {
        reload_server(servers, number);
    }
    wait_until("the settings are in force", || {
        ALL.iter()
            .all(|number| servers.farm_status(*number).pending_settings.is_empty())
    });
    servers.wait_converged(&ALL);
}

#[test]
fn weights_and_rules_change_without_resets() {
    let _lock = acquire_test_lock();
    let mut servers = Servers::start(3, 1);
    let client = servers.lan.hosts[CLIENT - 1].clone();
    let first = LongConnections::start(&client, &virtual_endpoints(), 15);

    servers.settings.servers[2].weight = 8;
    reload_server(&servers, 3);
    wait_until("the difference is reported", || {
        servers.farm_status(1).pending_settings == [server_name(3)]
    });
    assert_new_connections_served(&servers, 3, CLIENT);
    reload_all(&mut servers, |_| {});
    assert!(servers.farm_status(1).servers[2].share > 0.75);
    assert_new_connections_served(&servers, 2, CLIENT);
    first.wait_for_responses();

    reload_all(&mut servers, |settings| {
        settings.rules[RULE].affinity = Affinity::ClientIp
    });
    assert_new_connections_served(&servers, 2, CLIENT);
    first.wait_for_responses();

    let mut rule = servers.settings.rules.remove(RULE);
    reload_all(&mut servers, |_| {});
    first.wait_for_responses();
    let second = LongConnections::start(&client, &virtual_endpoints(), 10);
    let arp_owner = [server_name(1)];
    assert!(
        second
            .current_stats()
            .iter()
            .all(|stats| stats.servers == arp_owner)
    );

    rule.affinity = Affinity::ClientPort;
    reload_all(&mut servers, |settings| settings.rules.push(rule));
    assert_new_connections_served(&servers, 2, CLIENT);
    for connections in [first, second] {
        connections.wait_for_responses();
        assert_connections_survived(&connections.stop(), &[]);
    }
}

/// Sends a datagram from each socket, and returns the servers that responded.
fn query_udp_servers(sockets: &[UdpSocket]) -> Vec<String> {
    let query = |socket: &UdpSocket| {
        let ip = if socket.local_addr().unwrap().is_ipv4() {
            V4
        } else {
            V6
        };
        let response = send_datagram(socket, socket_address(ip, DATAGRAMS), 1).unwrap();
        response.split(' ').next().unwrap().to_owned()
    };
    sockets.iter().map(query).collect()
}

/// Asserts that exactly the flows of server `number` have moved.
fn assert_flows_left(before: &[String], after: &[String], number: usize) {
    let name = server_name(number);
    assert!(before.contains(&name), "{before:?}");
    for (old, new) in before.iter().zip(after) {
        assert!(
            *new != name && (*old == name || old == new),
            "{before:?} became {after:?}"
        );
    }
}

fn set_third_server_drained(servers: &Servers, drained: bool) {
    servers
        .with_farm(1, move |farm, now| {
            farm.set_server_drained("n3", drained, now)
        })
        .unwrap();
    servers.wait_converged(if drained { &ALL[..2] } else { &ALL[..] });
}

/// Regression test: UDP senders with a fixed port stayed on a server whose application was down,
/// and on a drained server, for as long as they kept sending.
#[test]
fn flows_leave_a_failed_application_and_an_expired_drain() {
    let _lock = acquire_test_lock();
    let mut servers = Servers::start(3, 1);
    let client = servers.lan.hosts[CLIENT - 1].clone();
    let connections = LongConnections::start(&client, &virtual_endpoints(), 20);
    let sockets: Vec<UdpSocket> = client
        .run_in_namespace(|| {
            let bind = |n: usize| UdpSocket::bind(["0.0.0.0:0", "[::]:0"][n % 2]).unwrap();
            (0..60).map(bind).collect()
        })
        .unwrap();
    let initial = query_udp_servers(&sockets);

    servers.with_farm(2, |farm, now| farm.set_application_ready(false, now));
    servers.wait_converged(&[1, 3]);
    let moved = query_udp_servers(&sockets);
    assert_flows_left(&initial, &moved, 2);
    servers.with_farm(2, |farm, now| farm.set_application_ready(true, now));
    servers.wait_converged(&ALL);
    assert_eq!(query_udp_servers(&sockets), moved);

    set_third_server_drained(&servers, true);
    assert!(servers.farm_status(2).servers[2].drain_seconds_left > Some(0));
    assert_eq!(query_udp_servers(&sockets), moved);
    connections.wait_for_responses();
    assert_connections_survived(&connections.current_stats(), &[]);
    set_third_server_drained(&servers, false);

    reload_all(&mut servers, |settings| {
        settings.drain_timeout = Duration::from_secs(1)
    });
    set_third_server_drained(&servers, true);
    let is_on_third = [server_name(3)];
    wait_until("the drained server's connections have ended", || {
        let stats = connections.current_stats();
        stats
            .iter()
            .all(|stats| stats.servers != is_on_third || stats.error.is_some())
    });
    servers.wait_converged(&[1, 2]);
    assert_flows_left(&moved, &query_udp_servers(&sockets), 3);
    assert_connections_survived(&connections.stop(), &[3]);
}

/// Regression test: a server with other settings started a second farm and took over the clients.
#[test]
fn incompatible_server_does_not_take_over_clients() {
    let _lock = acquire_test_lock();
    let mut servers = Servers::start(2, 1);
    servers.stop_daemon(2);
    servers.wait_converged(&[1]);
    let connections = LongConnections::start(&servers.lan.hosts[2], &virtual_endpoints(), 5);
    servers.settings.addresses.truncate(1);
    servers.boot_server(2);
    // A server listens for `lost_after` before it creates a farm.
    let listened = servers.with_farm(2, |_, now| now)
        + servers.settings.lost_after
        + Duration::from_millis(500);
    wait_until("the server has finished listening", || {
        servers.with_farm(2, |_, now| now) > listened
    });
    servers.lan.hosts[2]
        .run_ip_commands("neigh flush dev eth0\n")
        .unwrap();
    assert_new_connections_served(&servers, 1, 3);
    assert_eq!(servers.arp_responder(2), "");
    for (number, other) in [(1, "n2"), (2, "n1")] {
        let conflicts = servers.farm_status(number).conflicts;
        assert!(conflicts[0].starts_with(other) && conflicts[0].contains("virtual IPs"));
    }
    connections.wait_for_responses();
    assert_connections_survived(&connections.stop(), &[]);
}
