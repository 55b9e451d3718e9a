//! Tests that virtual addresses leave the node's own routes and source addresses unchanged.
#![allow(clippy::unwrap_used)] // A panic is how a test fails.

mod support;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;
use support::{Host, Net, parse_desired_address, run_test_in_network_namespace, wait_until};
use vip::host::Watcher;
use vip::host::route::{Route, look_up_client_routes};
use vip::lease::{Lease, remove_leased_addresses};
use vip::manager::DesiredAddress;

const V4: &str = "10.0.0.100";
const V6: &str = "fd00::64";
/// The node's own network configuration. The route without a gateway takes its source from the
/// interface's first address.
const OWN_CONFIGURATION: &str = "address add 10.0.0.11/24 dev eth0\n\
    address add fd00::11/64 dev eth0 nodad\n\
    route add default via 10.0.0.1\n\
    route add 172.16.0.0/16 dev eth0\n\
    route add 172.17.0.0/16 via 10.0.0.1 src 10.0.0.11\n\
    route replace ::/0 via fd00::1";

fn build_addresses() -> [DesiredAddress; 2] {
    ["10.0.0.100/24", "fd00::64/64"].map(parse_desired_address)
}

fn build_lease() -> Lease {
    Lease {
        ips: [V4, V6].map(|ip| ip.parse().unwrap()).to_vec(),
        may_serve: Arc::new(|| true),
    }
}

/// Removes the node's own addresses and routes, and disables `promote_secondaries`.
fn remove_own_configuration(node: &Host) {
    node.set_sysctl("ipv4/conf/all/promote_secondaries", "0");
    node.set_sysctl("ipv4/conf/eth0/promote_secondaries", "0");
    node.run_ip("address del 10.0.0.11/24 dev eth0\naddress del fd00::11/64 dev eth0");
    node.run_ip("route flush dev eth0");
}

/// Returns the node's routes, and the source addresses that it selects.
fn describe_routing(node: &Host) -> Vec<String> {
    let ipv6_routes = node.run_in_namespace(|| support::run_command(&["ip", "-6", "route"]));
    // The kernel adds the link-local route at its own pace.
    let mut lines: Vec<String> = ipv6_routes
        .lines()
        .filter(|line| !line.starts_with("fe80"))
        .map(str::to_owned)
        .collect();
    for command in [
        "route show",
        "route get 10.0.0.1",
        "route get 172.16.0.1",
        "route get 198.51.100.1",
        "route get fd00::1",
        "route get 2001:db8::1",
    ] {
        lines.extend(node.run_ip(command).lines().map(str::to_owned));
    }
    lines
}

/// Applies the node's own configuration alone, and returns the resulting routing.
fn configure_and_describe_routing(node: &Host) -> Vec<String> {
    remove_own_configuration(node);
    node.run_ip(OWN_CONFIGURATION);
    // The kernel completes an IPv6 address asynchronously, and does not select it before then.
    wait_until("the IPv6 address is usable", || {
        node.run_ip("route get fd00::1").contains("src fd00::11")
    });
    describe_routing(node)
}

/// Regression test: the virtual IP became the primary address of its subnet, and its removal
/// deleted the default route.
#[test]
fn network_restart_and_removal_keep_own_routes() {
    run_test_in_network_namespace("network_restart_and_removal_keep_own_routes", || {
        let net = Net::new(1);
        let node = &net.nodes[0];
        let _responder = node.start_udp_responder();
        let expected = configure_and_describe_routing(node);
        for lease in [None, Some(build_lease())] {
            let is_leased = lease.is_some();
            let started = node.start_manager();
            let manager = &started.manager;
            manager
                .acquire_addresses_with_lease("pg", &build_addresses(), lease)
                .unwrap();
            assert_eq!(describe_routing(node), expected);

            remove_own_configuration(node);
            node.run_ip("address del 10.0.0.100/32 dev eth0\naddress del fd00::64/128 dev eth0");
            wait_until("the virtual IPs are restored", || {
                node.has_address(V4) && node.has_address(V6)
            });
            node.run_ip(OWN_CONFIGURATION);
            wait_until("the routing is as before", || {
                describe_routing(node) == expected
            });
            for ip in [V4, V6] {
                net.client.wait_reachable(ip, "node1", Instant::now());
            }

            if is_leased {
                // A fenced engine removes the addresses without the daemon.
                drop(started);
                let ips: Vec<IpAddr> = build_lease().ips;
                node.run_in_namespace(|| remove_leased_addresses(&ips, &[]).unwrap());
            } else {
                manager.release_addresses("pg").unwrap();
            }
            assert!(!node.has_address(V4) && !node.has_address(V6));
            assert_eq!(describe_routing(node), expected);
        }
    });
}

#[test]
fn existing_primary_address_is_converted() {
    run_test_in_network_namespace("existing_primary_address_is_converted", || {
        let net = Net::new(1);
        let node = &net.nodes[0];
        let expected = configure_and_describe_routing(node);
        remove_own_configuration(node);
        node.run_ip("address add 10.0.0.100/24 dev eth0\naddress add fd00::64/64 dev eth0 nodad");
        node.run_ip(OWN_CONFIGURATION);
        assert_ne!(describe_routing(node), expected, "the test proves nothing");

        let started = node.start_manager();
        let manager = &started.manager;
        manager.acquire_addresses("pg", &build_addresses()).unwrap();
        wait_until("the routing is as without the virtual IPs", || {
            describe_routing(node) == expected
        });
        manager.release_addresses("pg").unwrap();
        assert!(!node.has_address(V4) && !node.has_address(V6));
        assert_eq!(describe_routing(node), expected);
        let setting = node.run_in_namespace(|| {
            std::fs::read_to_string("/proc/sys/net/ipv4/conf/eth0/promote_secondaries").unwrap()
        });
        assert_eq!(setting.trim(), "0");
    });
}

#[test]
fn subnet_without_own_address_gets_a_route() {
    run_test_in_network_namespace("subnet_without_own_address_gets_a_route", || {
        let net = Net::new(1);
        let node = &net.nodes[0];
        let expected = configure_and_describe_routing(node);
        let started = node.start_manager();
        let manager = &started.manager;
        let acquire = |module: &str, text: &str| {
            let address = DesiredAddress {
                interface: Some("eth0".into()),
                ..parse_desired_address(text)
            };
            manager.acquire_addresses(module, &[address]).unwrap();
        };
        let is_on_link = |ip: &str| !node.run_ip(&format!("route get {ip}")).contains(" via ");
        for (first, second, client) in [
            ("192.0.2.7/24", "192.0.2.8/24", "192.0.2.1"),
            ("fd00:7::7/64", "fd00:7::8/64", "fd00:7::1"),
        ] {
            acquire("pg", first);
            acquire("web", second);
            manager.release_addresses("pg").unwrap();
            assert!(is_on_link(client), "{second} has lost its route");
            manager.release_addresses("web").unwrap();
            assert_eq!(describe_routing(node), expected);
        }

        acquire("pg", "192.0.2.7/24");
        node.run_ip("address add 192.0.2.11/24 dev eth0");
        wait_until("the route is withdrawn", || {
            !node.run_ip("route show").contains("src 192.0.2.7 ")
        });
        manager.release_addresses("pg").unwrap();
        let route = node.run_ip("route get 192.0.2.1");
        assert!(route.contains("src 192.0.2.11 "), "{route}");
    });
}

/// Regression test: the restored address had no route to the clients.
#[test]
fn ipv6_address_restored_without_own_address_has_a_route_until_released() {
    let name = "ipv6_address_restored_without_own_address_has_a_route_until_released";
    run_test_in_network_namespace(name, || {
        let net = Net::new(1);
        let node = &net.nodes[0];
        let _responder = node.start_udp_responder();
        let started = node.start_manager();
        let manager = &started.manager;
        manager
            .acquire_addresses("pg", &[parse_desired_address("fd00::64/64")])
            .unwrap();
        node.run_ip("link set eth0 down\nlink set eth0 up");
        net.client.wait_reachable(V6, "node1", Instant::now());
        manager.release_addresses("pg").unwrap();
        let routes = node.run_in_namespace(|| support::run_command(&["ip", "-6", "route"]));
        assert!(!routes.contains("fd00::"), "{routes}");
    });
}

#[test]
fn lookups_and_notifications_follow_route_changes() {
    run_test_in_network_namespace("lookups_and_notifications_follow_route_changes", || {
        let net = Net::new(1);
        let node = &net.nodes[0];
        configure_and_describe_routing(node);
        let started = node.start_manager();
        let manager = &started.manager;
        manager.acquire_addresses("pg", &build_addresses()).unwrap();
        let mut watcher = node.run_in_namespace(Watcher::open);
        for (ip, prefix, subnet, default) in [
            (V4, 24, "10.0.0.0/24", "0.0.0.0/0"),
            (V6, 64, "fd00::/64", "::/0"),
        ] {
            let ip: IpAddr = ip.parse().unwrap();
            let look_up = || node.run_in_namespace(|| look_up_client_routes(ip, prefix).unwrap());
            wait_until("the address is local", || look_up().inbound == Route::Local);
            assert_eq!(look_up().subnet, Some(Route::Direct));
            let gateway = look_up().remote;
            assert!(matches!(gateway, Route::Gateway { .. }), "{gateway:?}");

            watcher.take_changes();
            node.run_ip(&format!("route del {subnet}"));
            assert!(watcher.take_changes().routes);
            assert_eq!(look_up().subnet, Some(gateway));
            node.run_ip(&format!("route replace blackhole {default}"));
            assert_eq!(look_up().remote, Route::Missing);
        }

        // The kernel may add a link-local route at any time, so one quiet attempt suffices.
        wait_until("a dynamic route causes no notification", || {
            watcher.take_changes();
            node.run_ip("route add 172.20.0.0/16 dev eth0 proto 186\nroute del 172.20.0.0/16");
            !watcher.take_changes().routes
        });
    });
}

#[test]
fn lost_notification_is_reported_as_a_change() {
    run_test_in_network_namespace("lost_notification_is_reported_as_a_change", || {
        let net = Net::new(1);
        let node = &net.nodes[0];
        let mut watcher = node.run_in_namespace(Watcher::open);
        let flood = "route add 172.20.0.0/16 dev eth0\nroute del 172.20.0.0/16\n".repeat(2500);
        node.run_ip(&format!("{flood}link set eth0 mtu 1400"));
        assert!(watcher.take_changes().links);
        wait_until("the watcher is quiet", || !watcher.take_changes().links);
        node.run_ip("link set eth0 mtu 1500");
        assert!(watcher.take_changes().links);
    });
}

#[test]
fn removed_subnet_route_is_restored() {
    run_test_in_network_namespace("removed_subnet_route_is_restored", || {
        let net = Net::new(1);
        let node = &net.nodes[0];
        let started = node.start_manager();
        let address = DesiredAddress {
            interface: Some("eth0".into()),
            ..parse_desired_address("192.0.2.7/24")
        };
        started.manager.acquire_addresses("pg", &[address]).unwrap();
        node.run_ip("route del 192.0.2.0/24");
        wait_until("the route is restored", || {
            node.run_ip("route show").contains("src 192.0.2.7 ")
        });
    });
}

#[test]
fn label_survives_a_restore_and_leaves_with_its_address() {
    run_test_in_network_namespace(
        "label_survives_a_restore_and_leaves_with_its_address",
        || {
            let net = Net::new(1);
            let node = &net.nodes[0];
            let expected = configure_and_describe_routing(node);
            let started = node.start_manager();
            let address = DesiredAddress {
                label: Some("eth0:web".into()),
                ..parse_desired_address("10.0.0.100/24")
            };
            started.manager.acquire_addresses("pg", &[address]).unwrap();
            let has_label = || node.run_ip("address show label eth0:web").contains(V4);
            assert!(has_label());
            node.run_ip("address del 10.0.0.100/32 dev eth0");
            wait_until("the address is restored", has_label);
            started.manager.release_addresses("pg").unwrap();
            assert!(!node.run_ip("address show").contains(V4));
            assert_eq!(describe_routing(node), expected);
        },
    );
}
