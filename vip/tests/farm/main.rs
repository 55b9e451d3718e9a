//! Farm tests on a simulated switch, using the kernel's packet filter. They check the clients' view
//! when servers die, return or are drained, and when the farm is partitioned. Everything runs in
//! private network namespaces. Requires root, `ip` and `nft`.

#![expect(clippy::unwrap_used, reason = "a panic is how a test fails")]

mod changes;
mod clients;
mod firewall;
mod interfaces;
mod nodes;
mod protocols;
mod restart;
mod server_list;
mod subnets;
mod traffic;

use clients::{
    ConnectionStats, LongConnections, send_datagram, send_request, send_request_from_port,
};
use nodes::{BY_IP, BY_PORT, DATAGRAMS, Servers, V4, V6, server_name, wait_until};
use std::collections::BTreeMap;
use std::fs::File;
use std::net::{IpAddr, SocketAddr, UdpSocket};

/// Runs one farm at a time, because each has enough threads to occupy a small machine.
fn acquire_test_lock() -> File {
    testbed::require_root();
    testbed::acquire_serial_test_lock()
}

fn socket_address(ip: &str, port: u16) -> SocketAddr {
    SocketAddr::new(ip.parse().unwrap(), port)
}

/// Adds `count` IPv4 and `count` IPv6 addresses to a client host and returns them.
fn add_client_addresses(servers: &Servers, host: usize, count: u16) -> Vec<IpAddr> {
    let mut all: Vec<IpAddr> = Vec::new();
    let mut lines = String::new();
    for n in 0..count {
        let v4 = format!("10.9.{host}.{}", n + 1);
        let v6 = format!("fd09::{host}:{:x}", n + 1);
        lines += &format!("address add {v4}/16 dev eth0\naddress add {v6}/64 dev eth0 nodad\n");
        all.extend([v4.parse::<IpAddr>().unwrap(), v6.parse().unwrap()]);
    }
    servers.lan.hosts[host - 1].run_ip_commands(&lines).unwrap();
    all
}

/// Each of 2,000 connections and 200 datagrams from two client hosts reaches the server that the
/// farm predicts.
#[test]
fn connections_reach_the_predicted_server() {
    let _lock = acquire_test_lock();
    let servers = Servers::start(3, 2);
    let mut counts: BTreeMap<String, u32> = BTreeMap::new();
    for host in [4, 5] {
        let from = add_client_addresses(&servers, host, 125);
        let responses = servers.lan.hosts[host - 1]
            .run_in_namespace(|| {
                let mut responses = Vec::new();
                for (port, ip) in [BY_IP, BY_PORT]
                    .into_iter()
                    .flat_map(|port| from.iter().map(move |ip| (port, *ip)))
                {
                    for _ in 0..2 {
                        let to = socket_address(if ip.is_ipv4() { V4 } else { V6 }, port);
                        let (client, server) = send_request(ip, to)
                            .unwrap_or_else(|error| panic!("{ip} to {to}: {error}"));
                        responses.push((client, port, server));
                    }
                }
                responses
            })
            .unwrap();
        assert_eq!(responses.len(), 1_000);
        for (client, port, server) in responses {
            assert_eq!(
                server,
                servers.assigned_server(2, client, port),
                "{client} to port {port}"
            );
            *counts.entry(server).or_default() += u32::from(port == BY_PORT);
        }
        assert_datagrams_reach_predicted_server(&servers, host, &from[..50]);
    }
    assert_eq!(counts.len(), 3);
    assert!(
        counts.values().all(|count| (250..420).contains(count)),
        "{counts:?}"
    );
}

/// Asserts that a client's datagrams, fragmented or not, arrive complete at the predicted server.
fn assert_datagrams_reach_predicted_server(servers: &Servers, host: usize, from: &[IpAddr]) {
    for ip in from {
        let (client, responses) = servers.lan.hosts[host - 1]
            .run_in_namespace(|| {
                let socket = UdpSocket::bind(SocketAddr::new(*ip, 0)).unwrap();
                let to = socket_address(if ip.is_ipv4() { V4 } else { V6 }, DATAGRAMS);
                let send = |length| {
                    send_datagram(&socket, to, length)
                        .unwrap_or_else(|error| panic!("{ip}, {length} bytes: {error}"))
                };
                (socket.local_addr().unwrap(), [send(100), send(8_000)])
            })
            .unwrap();
        let server = servers.assigned_server(1, client, DATAGRAMS);
        assert_eq!(
            responses,
            [format!("{server} 100"), format!("{server} 8000")]
        );
    }
}

fn virtual_endpoints() -> [SocketAddr; 2] {
    [socket_address(V4, BY_PORT), socket_address(V6, BY_PORT)]
}

/// Asserts that no connection moved, and that only connections to the `dead` servers failed.
fn assert_connections_survived(stats: &[ConnectionStats], dead: &[usize]) {
    let dead: Vec<String> = dead.iter().map(|number| server_name(*number)).collect();
    for stats in stats {
        assert!(
            stats.servers.len() == 1,
            "a connection was moved: {stats:?}"
        );
        assert!(
            dead.contains(&stats.servers[0]) || stats.error.is_none(),
            "a connection to a surviving server broke: {stats:?}"
        );
    }
}

/// Asserts that new connections reach the server predicted by server `predictor`.
fn assert_new_connections_served(servers: &Servers, predictor: usize, client: usize) {
    for number in 0..30 {
        let to = virtual_endpoints()[number % 2];
        let from = if to.is_ipv4() { "0.0.0.0" } else { "::" };
        let (client, server) = servers.lan.hosts[client - 1]
            .run_in_namespace(|| send_request(from.parse().unwrap(), to))
            .unwrap()
            .expect("a server responds");
        assert_eq!(server, servers.assigned_server(predictor, client, BY_PORT));
    }
}

/// Connects from a fixed range of source ports and returns the servers that responded. On a second
/// call, earlier connections from the same ports to other servers must have no effect.
fn connect_from_fixed_ports(
    servers: &Servers,
    client: usize,
    before: Option<&[String]>,
) -> Vec<String> {
    let ports = 20_000..20_040;
    let responses: Vec<_> = servers.lan.hosts[client - 1]
        .run_in_namespace(|| {
            let from = |port| SocketAddr::new(format!("10.9.0.{client}").parse().unwrap(), port);
            ports
                .map(|port| {
                    send_request_from_port(from(port), socket_address(V4, BY_PORT))
                        .unwrap_or_else(|error| panic!("from {port}: {error}"))
                })
                .collect()
        })
        .unwrap();
    for (client, server) in &responses {
        assert_eq!(
            *server,
            servers.assigned_server(2, *client, BY_PORT),
            "{client}"
        );
    }
    let names: Vec<String> = responses.into_iter().map(|(_, server)| server).collect();
    assert!(
        before.is_none_or(|before| before != names),
        "some ports must map to a different server than before"
    );
    names
}

/// A server dies and returns, another is drained, and then the ARP responder dies. Connections
/// opened at any stage survive unless their own server died.
#[test]
fn connections_survive_unless_their_server_dies() {
    let _lock = acquire_test_lock();
    let mut servers = Servers::start(4, 2);
    let client = servers.lan.hosts[4].clone();
    assert_eq!(servers.arp_responder(3), server_name(1));
    let first = LongConnections::start(&client, &virtual_endpoints(), 20);

    servers.power_off(3);
    servers.wait_converged(&[1, 2, 4]);
    assert_new_connections_served(&servers, 2, 6);
    first.wait_for_responses();
    let second = LongConnections::start(&client, &virtual_endpoints(), 20);

    servers.power_on(3);
    servers.wait_converged(&[1, 2, 3, 4]);
    assert_new_connections_served(&servers, 3, 6);
    second.wait_for_responses();
    assert_connections_survived(&first.current_stats(), &[3]);
    assert_connections_survived(&second.current_stats(), &[]);

    let first_assignment = connect_from_fixed_ports(&servers, 6, None);
    servers
        .with_farm(1, |farm, now| farm.set_server_drained("n4", true, now))
        .unwrap();
    servers.wait_converged(&[1, 2, 3]);
    connect_from_fixed_ports(&servers, 6, Some(&first_assignment));
    second.wait_for_responses();
    assert_connections_survived(&second.current_stats(), &[]);
    assert_new_connections_served(&servers, 4, 6);
    assert!(
        second
            .current_stats()
            .iter()
            .any(|stats| stats.servers == [server_name(4)]),
        "the drained server must still have connections"
    );

    // Power off the ARP responder. Its successor must forward the existing connections although it
    // has never seen them: those of the drained server, and those that other servers accepted
    // before server 3 returned.
    servers.power_off(1);
    servers.wait_converged(&[2, 3]);
    assert_ne!(servers.arp_responder(2), server_name(1));
    second.wait_for_responses();
    assert_new_connections_served(&servers, 2, 6);

    assert_connections_survived(&first.stop(), &[3, 1]);
    assert_connections_survived(&second.stop(), &[1]);
}

/// Each side of a partitioned farm serves the clients that can reach it. When the partition heals,
/// the sides merge without breaking connections.
#[test]
fn partitioned_farm_heals_without_breaking_connections() {
    let _lock = acquire_test_lock();
    let servers = Servers::start(3, 2);
    let [client_a, client_b] = [4, 5].map(|client| servers.lan.hosts[client - 1].clone());
    servers.set_partitioned(&[1, 4], true);
    servers.wait_converged(&[1]);
    servers.wait_converged(&[2, 3]);
    assert_eq!(
        (servers.arp_responder(1), servers.arp_responder(3)),
        (server_name(1), server_name(2))
    );
    let during = [
        LongConnections::start(&client_a, &virtual_endpoints(), 20),
        LongConnections::start(&client_b, &virtual_endpoints(), 20),
    ];
    // Wait until both sides have finished their initial announcements and repeat them only once a
    // minute. An announcement that reaches the other side's clients before the servers have
    // exchanged heartbeats would send those clients to a server that does not know their
    // connections.
    std::thread::sleep(vip::farm::limits::ANNOUNCE_AT[4] + std::time::Duration::from_millis(500));
    servers.set_partitioned(&[1, 4], false);
    servers.wait_converged(&[1, 2, 3]);
    assert_eq!(servers.arp_responder(1), servers.arp_responder(3));
    for connections in during {
        connections.wait_for_responses();
        assert_connections_survived(&connections.stop(), &[]);
    }
    assert_new_connections_served(&servers, 3, 5);
    assert_new_connections_served(&servers, 2, 4);
}

/// Stopping the farm removes its rules and addresses, including those adopted from a killed daemon.
/// Rules of other programs are not touched. Clients are still served while a daemon is dead.
#[test]
fn stopped_or_killed_daemon_leaves_no_rules() {
    let _lock = acquire_test_lock();
    let mut servers = Servers::start(2, 1);
    let host = servers.lan.hosts[0].clone();
    host.run_command_line(
        "nft -f -",
        "table inet firewall {\n  chain in {\n    type filter hook input priority 0; policy \
         accept;\n    tcp dport 9 drop\n  }\n\
         }\n",
    )
    .unwrap();
    let foreign = host
        .run_command_line("nft list table inet firewall", "")
        .unwrap();

    assert_eq!(servers.arp_responder(2), server_name(1));
    servers.kill_daemon(1);
    servers.wait_converged(&[2]);
    assert!(
        host.run_command_line("nft list tables", "")
            .unwrap()
            .contains("understudy_farm_web_2dshop")
    );
    assert!(
        host.run_command_line("ip -o address", "")
            .unwrap()
            .contains(V4)
    );
    assert_new_connections_served(&servers, 2, 3);
    let removed = host
        .run_in_namespace(|| vip::farm::filter::remove_stale_tables("nft", &["web-shop"]))
        .unwrap()
        .unwrap();
    assert_eq!(removed, [""; 0]);

    servers.boot_server(1);
    servers.wait_converged(&[1, 2]);
    assert_new_connections_served(&servers, 1, 3);
    let removed = host
        .run_in_namespace(|| vip::farm::filter::remove_stale_tables("nft", &["another"]))
        .unwrap()
        .unwrap();
    assert_eq!(removed, ["understudy_farm_web_2dshop"]);

    servers.stop_daemon(1);
    wait_until("the other server is serving alone", || {
        servers
            .farm_status(2)
            .servers
            .iter()
            .filter(|server| server.serving)
            .count()
            == 1
    });
    assert_eq!(
        host.run_command_line("nft list tables", "").unwrap(),
        "table inet firewall\n"
    );
    assert_eq!(
        host.run_command_line("nft list table inet firewall", "")
            .unwrap(),
        foreign
    );
    let addresses = host.run_command_line("ip -o address", "").unwrap();
    assert!(
        !addresses.contains(V4) && !addresses.contains(V6),
        "{addresses}"
    );
}

/// Regression test: restarting the firewall service or reloading the network configuration removed
/// the filter permanently.
#[test]
fn externally_removed_rules_and_addresses_are_restored() {
    let _lock = acquire_test_lock();
    let servers = Servers::start(3, 1);
    let connections = LongConnections::start(&servers.lan.hosts[3], &virtual_endpoints(), 20);
    connections.wait_for_responses();
    // Compare as sets, because the kernel lists chains in creation order.
    let chains = |number: usize| {
        let output = servers.lan.hosts[number - 1]
            .run_command_line("nft list chains", "")
            .unwrap();
        output
            .lines()
            .map(str::to_owned)
            .collect::<std::collections::BTreeSet<_>>()
    };
    let has_addresses = |number: usize| {
        let output = servers.lan.hosts[number - 1]
            .run_command_line("ip -o address", "")
            .unwrap();
        output.contains(V4) && output.contains(V6)
    };
    let wait_for_notice = |number: usize| {
        wait_until("the restoration is reported", || {
            servers
                .with_farm(number, |farm, _| farm.take_operator_messages())
                .iter()
                .any(|notice| notice.contains("they were restored"))
        });
        assert_eq!(servers.farm_status(number).error, None);
    };
    // Test both the ARP responder and another server.
    for number in [1, 2] {
        let before = chains(number);
        servers.lan.hosts[number - 1]
            .run_command_line("nft flush ruleset", "")
            .unwrap();
        let flushed = std::time::Instant::now();
        wait_until("the rules are restored", || chains(number) == before);
        eprintln!("the rules were restored after {:.1?}", flushed.elapsed());
        wait_for_notice(number);
        for ip in [format!("{V4}/32"), format!("{V6}/128")] {
            servers.lan.hosts[number - 1]
                .run_ip_commands(&format!("address del {ip} dev eth0\n"))
                .unwrap();
            wait_until("the address is restored", || has_addresses(number));
            wait_for_notice(number);
        }
        assert_new_connections_served(&servers, 3, 4);
    }
    // The farm's own rule changes must not produce a message for the operator.
    assert!(
        servers
            .with_farm(3, |farm, _| farm.take_operator_messages())
            .is_empty()
    );
    let stats = connections.stop();
    let broken = stats.iter().filter(|stats| stats.error.is_some()).count();
    eprintln!("{broken} of {} connections broke", stats.len());
    assert!(
        stats.iter().all(|stats| stats.servers.len() == 1),
        "no connection may be moved: {stats:?}"
    );
}

/// Regression test: a virtual IP that preceded the host's own address was the source for routes
/// without a gateway.
#[test]
fn virtual_ip_yields_to_own_address_that_is_added_later() {
    let _lock = acquire_test_lock();
    let servers = Servers::start(2, 0);
    let host = &servers.lan.hosts[1];
    host.run_ip_commands(
        "address del 10.9.0.2/16 dev eth0\n\
         address add 10.9.0.2/16 dev eth0\n\
         route add 192.0.2.0/24 dev eth0",
    )
    .unwrap();
    wait_until("the host's own address is the source", || {
        let route = host.run_ip_commands("route get 192.0.2.1").unwrap();
        let addresses = host.run_command_line("ip -o address", "").unwrap();
        route.contains("src 10.9.0.2 ") && addresses.contains(V4)
    });
}

#[test]
fn missing_nft_or_interface_fails_without_changes() {
    let _lock = acquire_test_lock();
    let lan = testbed::net::Lan::new(1).unwrap();
    let host = &lan.hosts[0];
    let before = host.run_command_line("ip -o address", "").unwrap();
    let start = |change: &(dyn Fn(&mut vip::farm::Settings) + Sync)| {
        let mut settings = nodes::build_farm_settings(2);
        change(&mut settings);
        host.run_in_namespace(|| {
            vip::farm::Farm::new(settings, "n1", std::time::Duration::ZERO)
                .err()
                .map(|error| error.to_string())
        })
        .unwrap()
        .unwrap()
    };
    let error = start(&|settings| settings.nft = "/nowhere/nft".into());
    assert!(
        error.contains("/nowhere/nft") && error.contains("apt install nftables"),
        "{error}"
    );
    let error = start(&|settings| settings.addresses[0].ip = "10.77.0.1".parse().unwrap());
    assert!(
        error.contains("10.77.0.1") && error.contains("subnet"),
        "{error}"
    );
    let error = start(&|settings| settings.addresses[0].interface = Some("eth9".into()));
    assert!(error.contains("interface eth9 does not exist"), "{error}");
    assert_eq!(host.run_command_line("ip -o address", "").unwrap(), before);
    assert_eq!(host.run_command_line("nft list tables", "").unwrap(), "");
}
