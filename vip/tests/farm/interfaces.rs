//! The clients' view when a server has several interfaces, or when its interface changes.

use crate::clients::LongConnections;
use crate::nodes::{BY_PORT, Servers, V4, V6, wait_until};
use crate::{
    acquire_test_lock, assert_connections_survived, assert_new_connections_served,
    virtual_endpoints,
};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;
use testbed::SlowSuite;
use vip::host::{Interface, Snapshot};
use vip::probe::{Delivery, MacAddr, Observation, Probe, Prober};

/// The number of the client host, which follows the three servers.
const CLIENT: usize = 4;
const INTERFACE_FAULTS: SlowSuite = SlowSuite {
    name: "deleted, renamed and unconfigured interfaces of a farm",
    files: &[],
};

fn run_ip(servers: &Servers, host: usize, lines: &str) -> String {
    servers.lan.hosts[host - 1].run_ip_commands(lines).unwrap()
}

fn read_interface(servers: &Servers, host: usize, name: &str) -> Interface {
    let snapshot = servers.lan.hosts[host - 1]
        .run_in_namespace(|| Snapshot::read().unwrap())
        .unwrap();
    snapshot.interface_by_name(name).unwrap().clone()
}

pub fn read_mac(servers: &Servers, host: usize, name: &str) -> MacAddr {
    read_interface(servers, host, name).mac.unwrap()
}

/// Asserts that the client's requests for both virtual IPs are answered only by `expected`.
pub fn assert_only_responder(servers: &Servers, expected: MacAddr) {
    let interface = read_interface(servers, CLIENT, "eth0");
    let client_mac = interface.mac.unwrap();
    for (target, source) in [(V4, "10.9.0.4"), (V6, "fd09::4")] {
        let target: IpAddr = target.parse().unwrap();
        let prober = servers.lan.hosts[CLIENT - 1]
            .run_in_namespace(|| Prober::open(&interface).unwrap())
            .unwrap();
        let mut responders = Vec::new();
        wait_until("the virtual IP is resolved repeatedly", || {
            let probe = Probe {
                target,
                delivery: Delivery::Resolve,
            };
            let source = source.parse().unwrap();
            prober.send(probe, client_mac, Some(source)).unwrap();
            for observation in prober.receive(client_mac).observations {
                if let Observation::Response { ip, mac } = observation
                    && ip == target
                {
                    responders.push(mac);
                }
            }
            responders.len() >= 10
        });
        assert_eq!(
            BTreeSet::from_iter(responders),
            BTreeSet::from([expected]),
            "{target}"
        );
    }
}

/// Regression test: every second interface responded to ARP, and its traffic bypassed the filter.
#[test]
fn second_interface_neither_responds_nor_accepts_clients() {
    let _lock = acquire_test_lock();
    let servers = Servers::start(3, 1);
    for number in [1, 2] {
        servers.lan.add_interface(number, "eth1").unwrap();
        servers.lan.hosts[number - 1]
            .run_in_namespace(|| std::fs::write("/proc/sys/net/ipv4/conf/all/rp_filter", "2"))
            .unwrap()
            .unwrap();
        // The host route makes replies, and the ARP requests for them, leave through eth1.
        let lines = format!(
            "address add 10.9.1.{number}/16 dev eth1\nroute add 10.9.0.{CLIENT}/32 dev eth1"
        );
        run_ip(&servers, number, &lines);
    }
    assert_new_connections_served(&servers, 3, CLIENT);
    let owner = read_mac(&servers, 1, "eth0");
    assert_only_responder(&servers, owner);
    let entry = run_ip(&servers, CLIENT, &format!("neighbour show {V4}"));
    assert!(entry.contains(&owner.to_string()), "{entry}");

    let bypass = read_mac(&servers, 2, "eth1");
    for endpoint in virtual_endpoints() {
        let line = format!(
            "neighbour replace {} lladdr {bypass} dev eth0",
            endpoint.ip()
        );
        run_ip(&servers, CLIENT, &line);
        let connected = servers.lan.hosts[CLIENT - 1]
            .run_in_namespace(|| TcpStream::connect_timeout(&endpoint, Duration::from_millis(500)))
            .unwrap();
        assert!(connected.is_err(), "{endpoint} is reachable through eth1");
    }
}

/// The client acts as a container: it has its own subnet, and uses a server as its router.
#[test]
fn containers_reach_the_virtual_ip_through_their_own_interface() {
    let _lock = acquire_test_lock();
    let servers = Servers::start(3, 1);
    servers.lan.add_interface(2, "eth1").unwrap();
    let lines = "address add 172.30.0.1/24 dev eth1\naddress add fd30::1/64 dev eth1 nodad";
    run_ip(&servers, 2, lines);
    // On a shared switch, eth0 would also respond to ARP for the router's address.
    let router = read_mac(&servers, 2, "eth1");
    let lines = format!(
        "address add 172.30.0.4/24 dev eth0\n\
         address add fd30::4/64 dev eth0 nodad\n\
         neighbour replace 172.30.0.1 lladdr {router} dev eth0\n\
         route add {V4}/32 via 172.30.0.1 src 172.30.0.4\n\
         route add {V6}/128 via fd30::1 src fd30::4"
    );
    run_ip(&servers, CLIENT, &lines);
    for endpoint in virtual_endpoints() {
        servers.lan.hosts[CLIENT - 1]
            .run_in_namespace(|| TcpStream::connect_timeout(&endpoint, Duration::from_secs(30)))
            .unwrap()
            .unwrap_or_else(|err| panic!("failed to connect to {endpoint}: {err}"));
    }
}

fn wait_for_neighbor_entries(servers: &Servers, mac: MacAddr) {
    wait_until("the client has learnt the MAC address", || {
        [V4, V6].iter().all(|ip| {
            run_ip(servers, CLIENT, &format!("neighbour show {ip}")).contains(&mac.to_string())
        })
    });
}

/// Regression test: announcements and forwarded frames kept using the old MAC address.
#[test]
fn connections_survive_changes_of_mac_addresses() {
    let _lock = acquire_test_lock();
    let servers = Servers::start(3, 1);
    let connections =
        LongConnections::start(&servers.lan.hosts[CLIENT - 1], &virtual_endpoints(), 10);
    for number in [1, 2] {
        let line = format!("link set eth0 address 02:00:00:00:77:0{number}");
        run_ip(&servers, number, &line);
        wait_for_neighbor_entries(&servers, read_mac(&servers, 1, "eth0"));
        connections.wait_for_responses();
    }
    assert_connections_survived(&connections.stop(), &[]);
    assert_new_connections_served(&servers, 3, CLIENT);
}

/// Regression test: the status was OK although the ARP owner dropped the large requests of the
/// other servers' clients.
#[test]
fn different_mtus_are_reported() {
    let _lock = acquire_test_lock();
    let servers = Servers::start(3, 1);
    let describe =
        |number: usize| servers.with_farm(number, |farm, now| farm.describe_mtu_mismatch(now));
    run_ip(&servers, 1, "link set eth0 mtu 1400");
    wait_until("the affected servers name all MTUs", || {
        [2, 3].into_iter().all(|number| {
            describe(number)
                .is_some_and(|text| text.contains("n1 has 1400, n2 has 1500, n3 has 1500"))
        })
    });
    assert_eq!(describe(1), None);
    run_ip(&servers, 1, "link set eth0 mtu 1500");
    wait_until("the difference is no longer reported", || {
        (1..=3).all(|number| describe(number).is_none())
    });
}

/// Regression test: a rename detached the filter, and the server reset the other servers'
/// connections from outside the subnet until it had loaded new rules.
#[test]
fn renamed_interface_resets_no_connection_while_rules_cannot_be_loaded() {
    let _lock = acquire_test_lock();
    let directory = tempfile::tempdir().unwrap();
    let link = directory.path().join("nft");
    let nft = std::env::split_paths(&std::env::var_os("PATH").unwrap())
        .map(|directory| directory.join("nft"))
        .find(|path| path.is_file())
        .unwrap();
    std::os::unix::fs::symlink(&nft, &link).unwrap();
    let mut servers = Servers::start(3, 1);
    servers.kill_daemon(2);
    servers.settings.nft = link.to_str().unwrap().to_owned();
    servers.boot_server(2);
    servers.wait_converged(&[1, 2, 3]);
    for number in 1..=3 {
        run_ip(&servers, number, "route add 172.30.0.4/32 dev eth0");
    }
    // Server 2 distributes all packets, like an ARP owner, but does not need `nft` for a lease.
    let mac = read_mac(&servers, 2, "eth0");
    let lines = format!(
        "address add 172.30.0.4/32 dev eth0\n\
         route add {V4}/32 dev eth0 src 172.30.0.4\n\
         neighbour replace {V4} lladdr {mac} dev eth0"
    );
    run_ip(&servers, CLIENT, &lines);
    let endpoint = SocketAddr::new(V4.parse().unwrap(), BY_PORT);
    let connections = LongConnections::start(&servers.lan.hosts[CLIENT - 1], &[endpoint], 20);

    std::fs::remove_file(&link).unwrap();
    run_ip(&servers, 2, "link set eth0 name lan0");
    wait_until("loading the rules has failed", || {
        servers.farm_status(2).error.is_some()
    });
    std::os::unix::fs::symlink(&nft, &link).unwrap();
    wait_until("the rules are loaded", || {
        servers.farm_status(2).error.is_none()
    });
    connections.wait_for_responses();
    assert_connections_survived(&connections.stop(), &[]);
}

/// Regression test: the farm read its interface only once, at start.
#[test]
fn servers_follow_changes_of_their_interface() {
    if !INTERFACE_FAULTS.should_run() {
        return;
    }
    let _lock = acquire_test_lock();
    let servers = Servers::start(3, 1);
    assert_new_connections_served(&servers, 3, CLIENT);
    // Each fault hits the ARP responder of the moment.
    let faults = [
        (1, "link del eth0", [2, 3], "eth0"),
        (
            2,
            "link set eth0 down\nlink set eth0 name lan0",
            [1, 3],
            "lan0",
        ),
        (1, "address del 10.9.0.1/16 dev eth0", [2, 3], "eth0"),
    ];
    let mut names = ["eth0"; 3];
    for (number, fault, others, name) in faults {
        names[number - 1] = name;
        run_ip(&servers, number, fault);
        servers.wait_converged(&others);
        assert!(servers.with_farm(number, |farm, _| farm.interface_fault().is_some()));
        wait_for_neighbor_entries(
            &servers,
            read_mac(&servers, others[0], names[others[0] - 1]),
        );
        assert_new_connections_served(&servers, 3, CLIENT);

        if fault == "link del eth0" {
            servers.lan.add_interface(number, name).unwrap();
        }
        let lines = format!(
            "link set {name} up\n\
             address replace 10.9.0.{number}/16 dev {name}\n\
             address replace fd09::{number}/64 dev {name} nodad"
        );
        run_ip(&servers, number, &lines);
        servers.wait_converged(&[1, 2, 3]);
        assert_new_connections_served(&servers, 3, CLIENT);
    }
    assert_only_responder(&servers, read_mac(&servers, 2, "lan0"));
}
