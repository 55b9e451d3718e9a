//! Tests the frames that are sent when an address is taken over, and that clients switch to the new
//! holder.
#![allow(clippy::unwrap_used)] // A panic is how a test fails.

mod support;

use pnet_base::MacAddr;
use std::net::IpAddr;
use std::time::Instant;
use support::{Host, Net, parse_desired_address, run_test_in_network_namespace, wait_until};
use vip::announce::announcer::{Kind, PacketSocket};
use vip::announce::{self, build_announcement_frames};

const V4: &str = "10.0.0.100";
const V6: &str = "fd00::64";

/// Captures the frames sent by `from` until `is_enough` returns true.
fn capture_frames(
    socket: &PacketSocket,
    from: MacAddr,
    mut is_enough: impl FnMut(&[Vec<u8>]) -> bool,
) -> Vec<Vec<u8>> {
    let mut all = Vec::new();
    wait_until("enough frames are captured", || {
        let mut buffer = [0; 512];
        while let Some(frame) = socket.receive(&mut buffer).unwrap() {
            if frame[6..12] == from.octets() {
                all.push(frame.to_vec());
            }
        }
        is_enough(&all)
    });
    all
}

#[test]
fn takeover_sends_probes_and_announcements() {
    run_test_in_network_namespace("takeover_sends_probes_and_announcements", || {
        let net = Net::new(1);
        let mac = net.nodes[0].mac();
        let [arps, neighbors] = [Kind::Arp, Kind::Neighbor].map(|kind| {
            let eth0 = net.client.eth0_interface();
            net.client
                .run_in_namespace(|| PacketSocket::open(&eth0, kind).unwrap())
        });
        let node = net.nodes[0].start_manager();
        node.manager
            .acquire_addresses(
                "pg",
                &[
                    parse_desired_address("10.0.0.100/24"),
                    parse_desired_address("fd00::64/64"),
                ],
            )
            .unwrap();

        // Expect a probe, the announcement burst and a final probe. On a busy machine, steps of the
        // burst may be merged.
        let targets_vip = |frame: &&Vec<u8>| frame[38..42] == [10, 0, 0, 100];
        let ip = V4.parse().unwrap();
        let (probe, pair) = (
            announce::build_arp_probe(ip, mac),
            [
                announce::build_arp_request(ip, mac),
                announce::build_arp_reply(ip, mac),
            ],
        );
        let captured = capture_frames(&arps, mac, |all| {
            all.iter().filter(|frame| **frame == probe).count() >= 2
        });
        let captured: Vec<Vec<u8>> = captured.iter().filter(targets_vip).cloned().collect();
        let [first, burst @ .., last] = &captured[..] else {
            panic!("{captured:?}")
        };
        assert_eq!(
            [first, last],
            [&probe, &probe],
            "a probe must precede and follow the announcements"
        );
        assert!((2..=5).contains(&(burst.len() / 2)), "{burst:?}");
        burst.chunks(2).for_each(|forms| assert_eq!(forms, pair));

        let target: [u8; 16] = V6.parse::<std::net::Ipv6Addr>().unwrap().octets();
        let targets_vip = |frame: &&Vec<u8>| frame.len() >= 78 && frame[62..78] == target;
        let count_probes = |all: &[Vec<u8>]| {
            all.iter()
                .filter(targets_vip)
                .filter(|frame| frame[54] == 135)
                .count()
        };
        let captured = capture_frames(&neighbors, mac, |all| count_probes(all) >= 2);
        let captured: Vec<Vec<u8>> = captured.iter().filter(targets_vip).cloned().collect();
        let [first, burst @ .., last] = &captured[..] else {
            panic!("{captured:?}")
        };
        for probe in [first, last] {
            assert_eq!(
                (probe[54], &probe[22..24]),
                (135, &[0xfe, 0x80][..]),
                "probes must use the link-local source address, the only one that gets a response"
            );
        }
        assert!((2..=5).contains(&burst.len()), "{burst:?}");
        burst.iter().for_each(|frame| {
            assert_eq!(
                *frame,
                announce::build_neighbor_advertisement(V6.parse().unwrap(), mac)
            )
        });
    });
}

/// The address moves between nodes while a client uses it, whatever the age of the client's
/// neighbour entry.
#[test]
fn clients_switch_to_new_holder() {
    run_test_in_network_namespace("clients_switch_to_new_holder", || {
        let net = Net::new(2);
        let _responders: Vec<_> = net.nodes.iter().map(Host::start_udp_responder).collect();
        let managers = [net.nodes[0].start_manager(), net.nodes[1].start_manager()];
        let both = [
            parse_desired_address("10.0.0.100/24"),
            parse_desired_address("fd00::64/64"),
        ];
        for turn in 0..6 {
            let holder = turn % 2;
            managers[1 - holder]
                .manager
                .release_addresses("pg")
                .unwrap();
            if turn == 4 {
                for (ip, host) in [(V4, &net.nodes[0]), (V6, &net.nodes[0])] {
                    let wrong = host.mac(); // Plant a stale entry.
                    net.client.run_ip(&format!(
                        "neighbour replace {ip} lladdr {wrong} dev eth0 nud stale"
                    ));
                }
            }
            let since = Instant::now();
            managers[holder]
                .manager
                .acquire_addresses("pg", &both)
                .unwrap();
            for ip in [V4, V6] {
                let after = net
                    .client
                    .wait_reachable(ip, &net.nodes[holder].name, since);
                eprintln!(
                    "turn {turn}: {ip} answered by {} after {after:?}",
                    net.nodes[holder].name
                );
            }
        }
    });
}

/// The previous holder is disconnected while it still has the address.
#[test]
fn address_is_taken_over_from_disconnected_host() {
    run_test_in_network_namespace("address_is_taken_over_from_disconnected_host", || {
        let net = Net::new(2);
        let _responders: Vec<_> = net.nodes.iter().map(Host::start_udp_responder).collect();
        let both = [
            parse_desired_address("10.0.0.100/24"),
            parse_desired_address("fd00::64/64"),
        ];
        let first = net.nodes[0].start_manager();
        first.manager.acquire_addresses("pg", &both).unwrap();
        for ip in [V4, V6] {
            net.client.wait_reachable(ip, "node1", Instant::now());
        }
        support::run_command(&["ip", "link", "set", "node1", "down"]);
        let second = net.nodes[1].start_manager();
        let since = Instant::now();
        second.manager.acquire_addresses("pg", &both).unwrap();
        for ip in [V4, V6] {
            eprintln!(
                "{ip} after {:?}",
                net.client.wait_reachable(ip, "node2", since)
            );
        }
        // The previous holder returns with the address. Clients must stay with the new one.
        support::run_command(&["ip", "link", "set", "node1", "up"]);
        for ip in [V4, V6] {
            net.client.wait_reachable(ip, "node2", Instant::now());
        }
    });
}

/// Linux updates a recent ARP entry only for a gratuitous ARP, and an IPv6 entry only if the
/// override flag is set.
#[test]
fn announcements_override_recent_neighbour_entries() {
    run_test_in_network_namespace("announcements_override_recent_neighbour_entries", || {
        let net = Net::new(2);
        let (old, new) = (net.nodes[0].mac(), net.nodes[1].mac());
        // Makes every entry count as recent.
        net.client.set_sysctl("ipv4/neigh/eth0/locktime", "1000000");
        for ip in [V4, V6] {
            net.client.run_ip(&format!(
                "neighbour replace {ip} lladdr {old} dev eth0 nud reachable"
            ));
        }
        net.client.run_ip(&format!(
            "neighbour replace 10.0.0.50 lladdr {old} dev eth0 nud reachable"
        ));
        net.client.run_ip(&format!(
            "neighbour replace fd00::50 lladdr {old} dev eth0 nud reachable"
        ));
        let eth0 = net.nodes[1].eth0_interface();
        let [arps, neighbors] = [Kind::Arp, Kind::Neighbor]
            .map(|kind| net.nodes[1].run_in_namespace(|| PacketSocket::open(&eth0, kind).unwrap()));

        // Negative control: an ARP reply whose target is not the sender's own MAC address changes
        // nothing. The effect of a later frame proves that it was received.
        let mut wrong = announce::build_arp_reply(V4.parse().unwrap(), new);
        wrong[32..38].copy_from_slice(&net.client.mac().octets());
        arps.send(&wrong).unwrap();
        arps.send(&announce::build_arp_reply(
            "10.0.0.50".parse().unwrap(),
            new,
        ))
        .unwrap();
        wait_until("the ARP reply is received", || {
            net.client.lookup_neighbor_mac("10.0.0.50") == new.to_string()
        });
        assert_eq!(
            net.client.lookup_neighbor_mac(V4),
            old.to_string(),
            "this kernel does not protect existing entries, so the test proves nothing"
        );
        for frame in build_announcement_frames(V4.parse().unwrap(), new) {
            net.client.run_ip(&format!(
                "neighbour replace {V4} lladdr {old} dev eth0 nud reachable"
            ));
            arps.send(&frame).unwrap();
            wait_until("each announcement frame updates the entry", || {
                net.client.lookup_neighbor_mac(V4) == new.to_string()
            });
        }

        let mut wrong = announce::build_neighbor_advertisement(V6.parse().unwrap(), new);
        wrong[58] = 0; // Clear the override flag and adjust the checksum.
        let sum = u32::from(u16::from_be_bytes([wrong[56], wrong[57]])) + 0x2000;
        wrong[56..58].copy_from_slice(&((sum & 0xffff) as u16 + (sum >> 16) as u16).to_be_bytes());
        assert!(
            vip::announce::conflict::parse_address_claim(&wrong).is_some(),
            "the frame must be valid apart from the flag"
        );
        neighbors.send(&wrong).unwrap();
        neighbors
            .send(&announce::build_neighbor_advertisement(
                "fd00::50".parse().unwrap(),
                new,
            ))
            .unwrap();
        wait_until("the advertisement is received", || {
            net.client.lookup_neighbor_mac("fd00::50") == new.to_string()
        });
        assert_eq!(
            net.client.lookup_neighbor_mac(V6),
            old.to_string(),
            "this kernel does not protect existing entries, so the test proves nothing"
        );
        neighbors
            .send(&build_announcement_frames(V6.parse::<IpAddr>().unwrap(), new)[0])
            .unwrap();
        wait_until("the advertisement updates the entry", || {
            net.client.lookup_neighbor_mac(V6) == new.to_string()
        });
    });
}

/// A change of the interface's MAC address, as in a bond failover, is announced immediately.
#[test]
fn mac_address_change_is_announced() {
    run_test_in_network_namespace("mac_address_change_is_announced", || {
        let net = Net::new(1);
        let _responders = net.nodes[0].start_udp_responder();
        let node = net.nodes[0].start_manager();
        node.manager
            .acquire_addresses(
                "pg",
                &[
                    parse_desired_address("10.0.0.100/24"),
                    parse_desired_address("fd00::64/64"),
                ],
            )
            .unwrap();
        for ip in [V4, V6] {
            net.client.wait_reachable(ip, "node1", Instant::now());
        }
        net.nodes[0].run_ip("link set eth0 address 02:00:00:00:00:77");
        for ip in [V4, V6] {
            wait_until("the client has the new MAC address", || {
                net.client.lookup_neighbor_mac(ip) == "02:00:00:00:00:77"
            });
            net.client.wait_reachable(ip, "node1", Instant::now());
        }
    });
}
