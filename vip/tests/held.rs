//! Tests for addresses that are already held: address conflicts, deletion, disappearing interfaces
//! and a crashed daemon.
#![allow(clippy::unwrap_used)] // A panic is how a test fails.

mod support;

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::sync::{Arc, OnceLock};
use support::{
    Host, Net, Node, TIMEOUT, parse_desired_address, run_test_in_network_namespace, wait_until,
};
use vip::announce::announcer::{Kind, PacketSocket};
use vip::announce::build_announcement_frames;
use vip::manager::{DesiredAddress, Event, LossPolicy, LossReason, Manager, VipError};

const V4: &str = "10.0.0.100";
const V6: &str = "fd00::64";

fn ipv4_and_ipv6_addresses() -> Vec<DesiredAddress> {
    vec![
        parse_desired_address("10.0.0.100/24"),
        parse_desired_address("fd00::64/64"),
    ]
}

fn expect_conflict_event(node: &mut Node, ip: &str, from: &Host) -> bool {
    let (ip, from): (IpAddr, _) = (ip.parse().unwrap(), from.mac());
    node.wait_event(|event| match event {
        Event::ConflictDetected {
            ip: seen,
            mac,
            held,
            interface,
            module,
        } if *seen == ip && *mac == from => {
            assert_eq!((interface.as_str(), module.as_str()), ("eth0", "pg"));
            Some(*held)
        }
        _ => None,
    })
}

fn expect_address_lost_event(node: &mut Node, ip: &str, reason: LossReason) {
    let ip: IpAddr = ip.parse().unwrap();
    node.wait_event(|event| {
        matches!(event, Event::Lost(held) if held.ip == ip && held.lost == Some(reason))
            .then_some(())
    });
}

fn expect_address_restored_event(node: &mut Node, ip: &str) {
    let ip: IpAddr = ip.parse().unwrap();
    node.wait_event(|event| {
        matches!(event, Event::Restored(held) if held.ip == ip && held.lost.is_none()).then_some(())
    });
}

/// The other node's daemon has died, but its kernel still responds for the addresses.
#[test]
fn conflict_before_takeover_is_reported() {
    run_test_in_network_namespace("conflict_before_takeover_is_reported", || {
        for ip in [V4, V6] {
            let net = Net::new(2);
            let [dead, node] = &net.nodes[..] else {
                unreachable!()
            };
            let _responders: Vec<_> = net.nodes.iter().map(Host::start_udp_responder).collect();
            let address = if ip == V4 {
                parse_desired_address("10.0.0.100/24")
            } else {
                parse_desired_address("fd00::64/64")
            };
            let nodad = if ip == V4 { "" } else { " nodad" };
            dead.run_ip(&format!("address add {address} dev eth0{nodad}"));
            let mut manager = node.start_manager();
            let held = manager.manager.acquire_addresses("pg", &[address]).unwrap();
            assert_eq!(
                held.len(),
                1,
                "a conflict is reported but does not prevent the takeover"
            );
            expect_conflict_event(&mut manager, ip, dead);
            net.client
                .wait_reachable(ip, "node2", std::time::Instant::now());
            drop(manager);
            support::run_command(&["ip", "link", "del", "br0"]);
            for name in ["client", "node1", "node2"] {
                support::run_command(&["ip", "link", "del", name]);
            }
        }
    });
}

/// Another host claims a held address. The conflict is reported and the address is defended, even
/// if truncated frames arrive too.
#[test]
fn conflict_while_held_is_reported_and_defended() {
    run_test_in_network_namespace("conflict_while_held_is_reported_and_defended", || {
        let net = Net::new(2);
        let [node, other] = &net.nodes[..] else {
            unreachable!()
        };
        let _responders: Vec<_> = net.nodes.iter().map(Host::start_udp_responder).collect();
        let mut manager = node.start_manager();
        manager
            .manager
            .acquire_addresses("pg", &ipv4_and_ipv6_addresses())
            .unwrap();
        let eth0 = other.eth0_interface();
        for (ip, kind) in [(V4, Kind::Arp), (V6, Kind::Neighbor)] {
            net.client
                .wait_reachable(ip, "node1", std::time::Instant::now());
            let socket = other.run_in_namespace(|| PacketSocket::open(&eth0, kind).unwrap());
            for frame in build_announcement_frames(ip.parse().unwrap(), eth0.mac.unwrap()) {
                for length in 14..frame.len() {
                    let _ = socket.send(&frame[..length]);
                }
                socket.send(&frame).unwrap();
            }
            assert!(
                expect_conflict_event(&mut manager, ip, other),
                "the address was held at the time of the conflict"
            );
            wait_until("the client has the correct MAC address again", || {
                net.client.lookup_neighbor_mac(ip) == node.mac().to_string()
            });
            net.client
                .wait_reachable(ip, "node1", std::time::Instant::now());
        }
    });
}

/// When two nodes hold the same address, each detects the other.
#[test]
fn two_hosts_with_same_address_detect_each_other() {
    run_test_in_network_namespace("two_hosts_with_same_address_detect_each_other", || {
        let net = Net::new(2);
        let mut managers: Vec<Node> = net.nodes.iter().map(Host::start_manager).collect();
        for node in &managers {
            node.manager
                .acquire_addresses("pg", &ipv4_and_ipv6_addresses())
                .unwrap();
        }
        let [first, second] = &mut managers[..] else {
            unreachable!()
        };
        // The conflicts may be reported in any order.
        for (node, other) in [(first, &net.nodes[1]), (second, &net.nodes[0])] {
            let mut missing: Vec<IpAddr> = [V4, V6].map(|ip| ip.parse().unwrap()).to_vec();
            let from = other.mac();
            node.wait_event(|event| match event {
                Event::ConflictDetected { ip, mac, .. } if *mac == from => Some(*ip),
                _ => None,
            });
            wait_until("a conflict is reported for each address", || {
                for event in node.all_events() {
                    if let Event::ConflictDetected { ip, mac, .. } = event
                        && *mac == from
                    {
                        missing.retain(|other| other != ip);
                    }
                }
                missing.is_empty()
            });
        }
    });
}

/// Regression test: a conflict was only an event, so its end could not be observed. The other host
/// sends no announcements. It has one address before the takeover and gets the other after it.
#[test]
fn silent_holder_is_listed_until_it_is_gone() {
    run_test_in_network_namespace("silent_holder_is_listed_until_it_is_gone", || {
        let net = Net::new(2);
        let [node, other] = &net.nodes[..] else {
            unreachable!()
        };
        let ips: [IpAddr; 2] = [V4, V6].map(|ip| ip.parse().unwrap());
        other.run_ip("address add fd00::64/64 dev eth0 nodad");
        let started = node.start_manager();
        let manager = &started.manager;
        manager
            .acquire_addresses("pg", &ipv4_and_ipv6_addresses())
            .unwrap();
        let expected = vec![other.mac()];
        wait_until("the earlier holder is listed", || {
            manager.list_other_holders(ips[1]) == expected
        });
        assert!(manager.list_other_holders(ips[0]).is_empty());
        other.run_ip("address del fd00::64/64 dev eth0");
        other.run_ip("address add 10.0.0.100/24 dev eth0");
        wait_until("the later holder is listed", || {
            manager.list_other_holders(ips[0]) == expected
        });
        wait_until("the earlier holder is no longer listed", || {
            manager.list_other_holders(ips[1]).is_empty()
        });
        manager.release_addresses("pg").unwrap();
        for ip in ips {
            assert!(manager.list_other_holders(ip).is_empty());
            assert!(manager.find_local_address(ip).is_none());
        }
    });
}

#[test]
fn address_added_by_another_process_is_found() {
    run_test_in_network_namespace("address_added_by_another_process_is_found", || {
        let net = Net::new(1);
        let node = &net.nodes[0];
        let started = node.start_manager();
        let ip: IpAddr = V4.parse().unwrap();
        let find = || started.manager.find_local_address(ip);
        node.run_ip("address add 10.0.0.100/32 dev eth0");
        wait_until("the address is found", || {
            find().is_some_and(|found| found.prefix == 32 && found.interface == "eth0")
        });
        node.run_ip("address del 10.0.0.100/32 dev eth0");
        wait_until("the address is no longer found", || find().is_none());
    });
}

#[test]
fn deleted_address_is_restored_or_reported() {
    run_test_in_network_namespace("deleted_address_is_restored_or_reported", || {
        let net = Net::new(1);
        let node = &net.nodes[0];
        let mut manager = node.start_manager();
        let mut all = ipv4_and_ipv6_addresses();
        all.push(DesiredAddress {
            on_loss: LossPolicy::Fail,
            ..parse_desired_address("10.0.0.101/24")
        });
        manager.manager.acquire_addresses("pg", &all).unwrap();
        for (address, ip) in [("10.0.0.100/32", V4), ("fd00::64/128", V6)] {
            node.run_ip(&format!("address del {address} dev eth0"));
            expect_address_lost_event(&mut manager, ip, LossReason::Deleted);
            expect_address_restored_event(&mut manager, ip);
            assert!(node.has_address(ip));
        }
        node.run_ip("address del 10.0.0.101/32 dev eth0");
        expect_address_lost_event(&mut manager, "10.0.0.101", LossReason::Deleted);
        // Lose and restore another address. That proves that the manager has checked 10.0.0.101
        // again too, and did not restore it.
        node.run_ip("address del 10.0.0.100/32 dev eth0");
        expect_address_lost_event(&mut manager, V4, LossReason::Deleted);
        expect_address_restored_event(&mut manager, V4);
        assert!(!node.has_address("10.0.0.101"));
        let held = manager.manager.held_addresses().unwrap();
        assert_eq!(
            held.iter()
                .filter(|held| held.lost == Some(LossReason::Deleted))
                .count(),
            1
        );
        manager.manager.release_addresses("pg").unwrap();
        assert!(
            !node.has_address(V4)
                && !node.has_address(V6)
                && !node.held_addresses_file_path().exists()
        );
    });
}

#[test]
fn address_is_restored_when_interface_returns() {
    run_test_in_network_namespace("address_is_restored_when_interface_returns", || {
        let net = Net::new(1);
        let node = &net.nodes[0];
        let _responders = node.start_udp_responder();
        let mut manager = node.start_manager();
        manager
            .manager
            .acquire_addresses(
                "pg",
                &[
                    parse_desired_address("10.0.0.100/24"),
                    DesiredAddress {
                        on_loss: LossPolicy::Fail,
                        ..parse_desired_address("10.0.0.101/24")
                    },
                ],
            )
            .unwrap();
        manager
            .manager
            .acquire_addresses("web", &[parse_desired_address("fd00::64/64")])
            .unwrap();

        node.run_ip("link set eth0 down");
        expect_address_lost_event(&mut manager, V4, LossReason::InterfaceDown);
        expect_address_lost_event(&mut manager, "10.0.0.101", LossReason::InterfaceDown);
        expect_address_lost_event(&mut manager, V6, LossReason::InterfaceDown);
        node.run_ip("link set eth0 up");
        expect_address_restored_event(&mut manager, V4);
        expect_address_restored_event(&mut manager, V6);
        net.client
            .wait_reachable(V6, "node1", std::time::Instant::now());

        // Take down the node's port on the switch.
        support::run_command(&["ip", "link", "set", "node1", "down"]);
        expect_address_lost_event(&mut manager, V4, LossReason::NoCarrier);
        support::run_command(&["ip", "link", "set", "node1", "up"]);
        expect_address_restored_event(&mut manager, V4);
        net.client
            .wait_reachable(V4, "node1", std::time::Instant::now());

        node.run_ip("link set eth0 name other0"); // Equivalent to removing the interface.
        expect_address_lost_event(&mut manager, V4, LossReason::InterfaceGone);
        node.run_ip("link set other0 name eth0");
        expect_address_restored_event(&mut manager, V4);
        manager.manager.release_addresses("pg").unwrap();
        manager.manager.release_addresses("web").unwrap();
        assert!(!node.has_address(V4) && !node.has_address("10.0.0.101") && !node.has_address(V6));
    });
}

/// A recreated interface has a different index. Releasing an address also succeeds if its interface
/// no longer exists.
#[test]
fn address_is_restored_on_recreated_interface() {
    run_test_in_network_namespace("address_is_restored_on_recreated_interface", || {
        let net = Net::new(1);
        let node = &net.nodes[0];
        let create_interface = || {
            node.run_ip("link add spare type veth peer name spare-end");
            node.run_ip("link set spare up");
            node.run_ip("link set spare-end up");
        };
        create_interface();
        let mut manager = node.start_manager();
        let spare = |text: &str| DesiredAddress {
            interface: Some("spare".into()),
            ..parse_desired_address(text)
        };
        manager
            .manager
            .acquire_addresses("pg", &[spare("192.0.2.7/24"), spare("2001:db8::7/64")])
            .unwrap();
        node.run_ip("link del spare");
        expect_address_lost_event(&mut manager, "192.0.2.7", LossReason::InterfaceGone);
        create_interface();
        expect_address_restored_event(&mut manager, "192.0.2.7");
        wait_until("the IPv6 address is restored too", || {
            node.has_address("2001:db8::7")
        });
        node.run_ip("link del spare");
        manager.manager.release_addresses("pg").unwrap();
        assert_eq!(manager.manager.held_addresses().unwrap(), []);
    });
}

/// Regression test: the removal used the old name of the interface, found nothing and succeeded, so
/// two nodes had the address after a switchover.
#[test]
fn addresses_are_removed_from_renamed_interface() {
    run_test_in_network_namespace("addresses_are_removed_from_renamed_interface", || {
        let net = Net::new(1);
        let node = &net.nodes[0];
        let manager = node.start_manager().manager;
        let record = node.held_addresses_file_path();
        manager
            .acquire_addresses("pg", &ipv4_and_ipv6_addresses())
            .unwrap();
        node.run_ip("link set eth0 name lan0");
        manager.release_addresses("pg").unwrap();
        assert!(!node.has_address(V4) && !node.has_address(V6));

        // The record that a killed daemon leaves has the old name too.
        manager
            .acquire_addresses("pg", &ipv4_and_ipv6_addresses())
            .unwrap();
        let leftover = record.with_extension("leftover");
        std::fs::copy(&record, &leftover).unwrap();
        node.run_ip("link set lan0 name lan1");
        // An address that another program has added elsewhere must remain.
        node.run_ip("address add 10.0.0.100/32 dev lo");
        let removed = node.run_in_namespace(|| Manager::clean_stale_addresses(&leftover).unwrap());
        assert_eq!(removed.len(), 2);
        node.run_ip("address del 10.0.0.100/32 dev lo");
        assert!(!node.has_address(V4) && !node.has_address(V6));
        assert!(node.has_address("10.0.0.11") && node.has_address("fd00::11"));
    });
}

/// After the daemon is killed, the next one removes its leftover addresses and no others.
#[test]
fn addresses_of_dead_daemon_are_removed() {
    const DAEMON: &str = "UNDERSTUDY_TEST_DAEMON";
    if let Some(record) = std::env::var_os(DAEMON) {
        let manager = Manager::new(record.as_ref(), |_| ()).unwrap();
        manager
            .acquire_addresses("pg", &ipv4_and_ipv6_addresses())
            .unwrap();
        manager
            .acquire_addresses("web", &[parse_desired_address("10.0.0.102/32")])
            .unwrap();
        std::io::stderr().write_all(b"#").unwrap();
        std::thread::sleep(TIMEOUT);
        return;
    }
    run_test_in_network_namespace("addresses_of_dead_daemon_are_removed", || {
        let net = Net::new(1);
        let node = &net.nodes[0];
        node.run_ip("address add 10.0.0.200/24 dev eth0");
        let mut daemon = node.run_in_namespace(|| {
            let mut command = Command::new(std::env::current_exe().unwrap());
            command
                .args([
                    "--exact",
                    "addresses_of_dead_daemon_are_removed",
                    "--nocapture",
                ])
                .env(DAEMON, node.held_addresses_file_path());
            command
                .stderr(Stdio::piped())
                .stdout(Stdio::null())
                .spawn()
                .unwrap()
        });
        daemon.stderr.take().unwrap().read_exact(&mut [0]).unwrap();
        daemon.kill().unwrap();
        daemon.wait().unwrap();
        for ip in [V4, V6, "10.0.0.102"] {
            assert!(
                node.has_address(ip),
                "the kernel must keep {ip} after the daemon dies"
            );
        }
        // This address is already gone at cleanup.
        node.run_ip("address del 10.0.0.102/32 dev eth0");
        let mut removed: Vec<String> = node
            .run_in_namespace(|| {
                Manager::clean_stale_addresses(&node.held_addresses_file_path()).unwrap()
            })
            .iter()
            .map(|address| address.ip.to_string())
            .collect();
        removed.sort();
        assert_eq!(removed, [V4, V6]);
        assert!(
            !node.has_address(V4)
                && !node.has_address(V6)
                && !node.held_addresses_file_path().exists()
        );
        assert!(
            node.has_address("10.0.0.200")
                && node.has_address("10.0.0.11")
                && node.has_address("fd00::11"),
            "unrelated addresses must remain"
        );
        assert_eq!(
            node.run_in_namespace(|| Manager::clean_stale_addresses(
                &node.held_addresses_file_path()
            )
            .unwrap()),
            []
        );
        std::fs::write(node.held_addresses_file_path(), "{\"version\": 9}").unwrap();
        let error = Manager::clean_stale_addresses(&node.held_addresses_file_path())
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("version is 9")
                && error.contains("remove any leftover virtual addresses"),
            "{error}"
        );
    });
}

/// Releasing an address resets its connections, so that waiting clients notice immediately.
#[test]
fn connections_to_released_address_are_reset() {
    run_test_in_network_namespace("connections_to_released_address_are_reset", || {
        let net = Net::new(1);
        let node = &net.nodes[0];
        let mut manager = node.start_manager();
        let reset = |text: &str| DesiredAddress {
            reset_connections: true,
            ..parse_desired_address(text)
        };
        manager
            .manager
            .acquire_addresses("pg", &[reset("10.0.0.100/24"), reset("fd00::64/64")])
            .unwrap();
        manager
            .manager
            .acquire_addresses("other", &[parse_desired_address("10.0.0.101/24")])
            .unwrap();
        // The listener accepts IPv4 too.
        let listener = node.run_in_namespace(|| TcpListener::bind("[::]:7001").unwrap());
        let connect = |ip: &str| {
            let to = SocketAddr::new(ip.parse().unwrap(), 7001);
            let stream = net
                .client
                .run_in_namespace(|| TcpStream::connect(to).unwrap());
            stream.set_read_timeout(Some(TIMEOUT)).unwrap();
            (stream, listener.accept().unwrap().0)
        };
        let mut released = [connect(V4), connect(V6)];
        let (mut kept, mut kept_server_side) = connect("10.0.0.101");
        manager.manager.release_addresses("pg").unwrap();
        for (stream, server_side) in &mut released {
            assert_eq!(
                stream.read(&mut [0]).unwrap_err().kind(),
                std::io::ErrorKind::ConnectionReset
            );
            assert!(
                server_side.write(b"x").is_err(),
                "the server side must be closed too"
            );
        }
        for _ in 0..2 {
            let count = manager.wait_event(|event| match event {
                Event::Released { reset, .. } => Some(*reset),
                _ => None,
            });
            assert_eq!(count, Some(Ok(1)));
        }
        kept_server_side.write_all(b"x").unwrap();
        kept.read_exact(&mut [0]).unwrap();
    });
}

/// An invalid request is rejected with its reason and leaves nothing behind.
#[test]
fn rejected_acquire_leaves_nothing_behind() {
    run_test_in_network_namespace("rejected_acquire_leaves_nothing_behind", || {
        let net = Net::new(1);
        let node = &net.nodes[0];
        node.run_ip("link add twin type veth peer name twin-end");
        for command in [
            "link set twin up",
            "link set twin-end up",
            "address add 10.0.7.1/24 dev twin",
            "address add 10.0.7.2/24 dev twin-end",
        ] {
            node.run_ip(command);
        }
        let mut manager = node.start_manager();
        let good = parse_desired_address("10.0.0.100/24");
        let on_interface = |name: &str| DesiredAddress {
            interface: Some(name.into()),
            ..parse_desired_address("10.0.0.101/24")
        };
        for (bad, expected) in [
            (
                parse_desired_address("192.0.2.1/24"),
                "specify the interface",
            ),
            (parse_desired_address("10.0.7.9/24"), "twin-end"),
            (
                on_interface("nowhere"),
                "interface nowhere does not exist; this node has lo",
            ),
            (
                DesiredAddress {
                    prefix: 77,
                    ..parse_desired_address("10.0.0.101/24")
                },
                "1 to 32",
            ),
            (good.clone(), "twice"),
        ] {
            let error = manager
                .manager
                .acquire_addresses("pg", &[good.clone(), bad])
                .unwrap_err()
                .to_string();
            assert!(error.contains(expected), "{error}");
            assert_eq!(manager.manager.held_addresses().unwrap(), []);
        }
        // The kernel rejects the second address, so the first is rolled back.
        node.set_sysctl("ipv6/conf/twin/disable_ipv6", "1");
        let no_ipv6 = DesiredAddress {
            interface: Some("twin".into()),
            ..parse_desired_address("fd00:7::9/64")
        };
        let error = manager
            .manager
            .acquire_addresses("pg", &[good.clone(), no_ipv6])
            .unwrap_err();
        assert!(
            matches!(&error, VipError::Address { interface, .. } if interface == "twin"),
            "{error}"
        );
        assert_eq!(manager.manager.held_addresses().unwrap(), []);
        assert!(!node.held_addresses_file_path().exists());
        assert!(
            !node.has_address(V4),
            "the first address was not rolled back"
        );
        assert!(
            manager.all_events().is_empty(),
            "no events were expected: {:?}",
            manager.seen
        );

        // One module can use two interfaces, and acquiring again is idempotent. Acquiring another
        // module's address fails.
        let both = [
            good.clone(),
            DesiredAddress {
                interface: Some("twin".into()),
                ..parse_desired_address("10.0.7.9/24")
            },
        ];
        manager.manager.acquire_addresses("pg", &both).unwrap();
        manager.manager.acquire_addresses("pg", &both).unwrap();
        let error = manager
            .manager
            .acquire_addresses("web", &[good])
            .unwrap_err()
            .to_string();
        assert!(error.contains("belongs to module pg"), "{error}");
        assert_eq!(manager.manager.held_addresses().unwrap().len(), 2);
        let recorded = std::fs::read_to_string(node.held_addresses_file_path()).unwrap();
        assert!(
            recorded.contains("\"version\": 1") && recorded.contains("10.0.7.9"),
            "{recorded}"
        );
        manager.manager.release_addresses("nobody").unwrap();
        manager.manager.release_addresses("pg").unwrap();
        assert_eq!(manager.manager.held_addresses().unwrap(), []);
    });
}

/// Regression test: when the file that lists the held addresses could not be written (full disk),
/// no node served. Holding the address takes priority over recording it.
#[test]
fn address_is_acquired_despite_unwritable_record() {
    run_test_in_network_namespace("address_is_acquired_despite_unwritable_record", || {
        let net = Net::new(1);
        let node = &net.nodes[0];
        let manager = node.start_manager();
        std::fs::remove_dir_all(node.held_addresses_file_path().parent().unwrap()).unwrap();
        manager
            .manager
            .acquire_addresses("pg", &ipv4_and_ipv6_addresses())
            .unwrap();
        assert!(node.has_address(V4) && node.has_address(V6));
        manager.manager.release_addresses("pg").unwrap();
        assert!(!node.has_address(V4) && !node.has_address(V6));
    });
}

/// An event listener may call the manager, and a slow listener does not delay a takeover.
#[test]
fn event_listener_may_call_the_manager() {
    fn assert_send_sync<T: Send + Sync>(_: &T) {}
    run_test_in_network_namespace("event_listener_may_call_the_manager", || {
        let net = Net::new(1);
        let node = &net.nodes[0];
        let manager_cell: Arc<OnceLock<Manager>> = Arc::default();
        let (inner, (sender, counts)) = (manager_cell.clone(), std::sync::mpsc::channel());
        let record = node.held_addresses_file_path();
        let manager = node.run_in_namespace(|| {
            Manager::new(&record, move |_| {
                sender
                    .send(inner.wait().held_addresses().unwrap().len())
                    .unwrap_or_default()
            })
            .unwrap()
        });
        assert_send_sync(&manager);
        manager
            .acquire_addresses("pg", &ipv4_and_ipv6_addresses())
            .unwrap();
        // The event callback above waits for `manager_cell`, and then calls back into the manager.
        assert!(manager_cell.set(manager).is_ok());
        assert_eq!(counts.recv_timeout(TIMEOUT).unwrap(), 2);
        manager_cell.wait().release_addresses("pg").unwrap();
        assert!(!node.has_address(V4) && !node.has_address(V6));
    });
}
