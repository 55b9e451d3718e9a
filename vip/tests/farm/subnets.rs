//! The clients' view when no interface of a server, or several, are in the subnet of a virtual IP.

use crate::clients::{LongConnections, send_request};
use crate::nodes::{BY_PORT, Servers, wait_until};
use crate::{acquire_test_lock, assert_connections_survived, socket_address, virtual_endpoints};
use std::collections::BTreeSet;
use std::time::Duration;
use testbed::net::Namespace;
use vip::farm::Farm;

/// The virtual IP, its prefix length and the client's address, in subnets that no server is in.
const FOREIGN: [(&str, u8, &str); 2] = [
    ("192.0.2.100", 24, "192.0.2.3"),
    ("fd77::64", 64, "fd77::3"),
];

fn count_foreign_routes(host: &Namespace) -> usize {
    let routes = host.run_ip_commands("route show table all").unwrap();
    routes.matches("192.0.2.0/24").count() + routes.matches("fd77::/64").count()
}

fn assert_both_servers_respond(client: &Namespace) {
    for (ip, _, from) in FOREIGN {
        let mut names = BTreeSet::new();
        wait_until("both servers have responded", || {
            let request = || send_request(from.parse().unwrap(), socket_address(ip, BY_PORT));
            let response = client.run_in_namespace(request).unwrap();
            names.insert(response.unwrap_or_else(|err| panic!("{ip}: {err}")).1);
            names.len() == 2
        });
    }
}

/// Regression test: the servers had no route for their replies, and the client ignored their ARP
/// requests.
#[test]
fn address_in_another_subnet_serves_clients_without_a_gateway() {
    let _lock = acquire_test_lock();
    let mut servers = Servers::create_hosts(2, 1);
    let [first, second, client] = [0, 1, 2].map(|index| servers.lan.hosts[index].clone());
    let lines = "address flush dev eth0 scope global\n\
                 address add 192.0.2.3/24 dev eth0\n\
                 address add fd77::3/64 dev eth0 nodad";
    client.run_ip_commands(lines).unwrap();
    for host in &servers.lan.hosts {
        // Most distributions filter by the reverse path.
        host.run_in_namespace(|| std::fs::write("/proc/sys/net/ipv4/conf/all/rp_filter", "1"))
            .unwrap()
            .unwrap();
    }
    for (address, (ip, prefix, _)) in servers.settings.addresses.iter_mut().zip(FOREIGN) {
        (address.ip, address.prefix) = (ip.parse().unwrap(), prefix);
        address.interface = Some("eth0".into());
    }
    servers.boot_server(1);
    servers.boot_server(2);
    servers.wait_converged(&[1, 2]);
    assert_both_servers_respond(&client);
    // The responses to a connection from the virtual IP would go to the ARP owner.
    for (to, source) in [("192.0.2.3", "src 10.9.0.2 "), ("fd77::3", "src fd09::2 ")] {
        let route = second.run_ip_commands(&format!("route get {to}")).unwrap();
        assert!(route.contains(source), "{route}");
    }

    for (change, routes) in [
        ("route del 192.0.2.0/24\nroute del fd77::/64", 2),
        ("address add 192.0.2.2/25 dev eth0", 1),
        ("address del 192.0.2.2/25 dev eth0", 2),
        ("link set eth0 down\nlink set eth0 up", 2),
    ] {
        second.run_ip_commands(change).unwrap();
        wait_until(&format!("the routes follow `{change}`"), || {
            count_foreign_routes(&second) == routes
        });
    }
    assert_both_servers_respond(&client);

    servers.stop_daemon(2);
    assert_eq!(count_foreign_routes(&second), 0);
    // The next daemon knows the old addresses only from the record.
    servers.kill_daemon(1);
    assert_eq!(count_foreign_routes(&first), 2);
    for address in &mut servers.settings.addresses {
        address.prefix += 1;
    }
    servers.boot_server(1);
    wait_until("the old routes are removed", || {
        count_foreign_routes(&first) == 0
    });
}

/// Regression test: unlike a mirror, a farm used the first of several matching interfaces.
#[test]
fn ambiguous_interface_prevents_a_start_but_not_a_restart() {
    let _lock = acquire_test_lock();
    let mut servers = Servers::start(2, 1);
    let connections = LongConnections::start(&servers.lan.hosts[2], &virtual_endpoints(), 10);
    let host = servers.lan.hosts[1].clone();
    servers.lan.add_interface(2, "eth1").unwrap();
    host.run_ip_commands("address add 10.9.1.2/16 dev eth1")
        .unwrap();
    servers.kill_daemon(2);
    servers.boot_server(2);
    servers.wait_converged(&[1, 2]);
    connections.wait_for_responses();
    assert_connections_survived(&connections.stop(), &[]);

    servers.stop_daemon(2);
    let settings = servers.settings.clone();
    let start = || Farm::new(settings, "n2", Duration::ZERO).err();
    let error = host.run_in_namespace(start).unwrap().unwrap().to_string();
    assert!(error.contains("several interfaces (eth0, eth1)"), "{error}");
}
