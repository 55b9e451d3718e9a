//! Datagrams and raw packets: cluster and farm heartbeats, ARP, neighbour discovery and ICMP
//! echoes.

use crate::Target;
use crate::input::{ID, check_round_trip, fixed_key_ring, join_records, split_records};
use cluster::net::heartbeats::{Packet, ReplayWindow};
use cluster_core::NodeId;
use cluster_core::heartbeat::{self, PeerMonitor, Profile};
use fsrepl_net::wire::datagram::{DatagramOpener, DatagramSealer};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;
use vip::announce::{self, conflict};
use vip::farm::PortRange;
use vip::farm::heartbeat::FarmHeartbeat;
use vip::farm::membership::{Action, Membership};
use vip::farm::settings::{Affinity, Protocol, Rule, Settings, VirtualAddress};

pub const TARGETS: &[Target] = &[
    Target::new("datagrams", fuzz_datagrams, build_datagram_seeds),
    Target::new("heartbeats", fuzz_heartbeats, build_heartbeat_seeds),
    Target::new(
        "farm-beats",
        fuzz_farm_heartbeats,
        build_farm_heartbeat_fuzz_seeds,
    ),
    Target::new(
        "neighbour-packets",
        fuzz_neighbour_packets,
        build_neighbour_seeds,
    ),
    Target::new(
        "echo-replies",
        fuzz_icmp_echo_replies,
        build_icmp_echo_seeds,
    ),
];

/// The time between two records of an input.
const STEP: Duration = Duration::from_millis(100);

/// Each record must be rejected as an unauthenticated datagram, and accepted once it is sealed with
/// the key. It is then decoded as a farm packet.
fn fuzz_datagrams(input: &[u8]) -> bool {
    let sealer = DatagramSealer::new(&fixed_key_ring()).expect("create a sealer");
    let mut opener = DatagramOpener::new(fixed_key_ring());
    let (mut window, mut seen) = (ReplayWindow::default(), BTreeSet::new());
    for record in split_records(input) {
        let Ok(mut sealed) = sealer.seal(1, 0, record) else {
            return false;
        };
        // Forge a datagram by XORing the input into a valid one. That keeps most of the header
        // intact, so the input reaches the checks behind the magic number.
        let mut forged = sealed.clone();
        forged.iter_mut().zip(record).for_each(|(a, b)| *a ^= b);
        assert!(forged == sealed || opener.open(0, &mut forged).is_err());
        assert!(opener.open(0, &mut record.to_vec()).is_err());
        assert_eq!(opener.open(0, &mut sealed), Ok((1, record)));
        if let Some(packet) = Packet::decode(record) {
            assert_eq!(packet.encode(), record);
            let is_fresh = window.accept_if_not_replayed(packet.epoch, packet.seq);
            assert!(
                !is_fresh || seen.insert((packet.epoch, packet.seq)),
                "a replayed packet was accepted"
            );
        }
    }
    !seen.is_empty()
}

fn build_datagram_seeds() -> Vec<Vec<u8>> {
    let packet = |seq| Packet {
        from: NodeId(1),
        epoch: 1,
        seq,
        bytes: b"beat",
    };
    vec![join_records(
        [1, 3, 2, 3, 200].map(|seq| packet(seq).encode()),
    )]
}

fn new_peer_monitor(node: u16) -> PeerMonitor {
    PeerMonitor::new(NodeId(node), 2, Profile::LAN, 1, ID, Duration::ZERO)
}

/// Feeds heartbeats to the failure detector, which must still produce valid ones of its own.
fn fuzz_heartbeats(input: &[u8]) -> bool {
    let decode = |bytes: &[u8]| heartbeat::Heartbeat::decode(bytes).ok();
    let (mut peer, mut is_accepted) = (new_peer_monitor(1), true);
    for (record, step) in split_records(input).into_iter().zip(1..) {
        let local = peer
            .build_next_heartbeat(NodeId(0), 0, 0)
            .expect("network 0 exists");
        assert_eq!(decode(&local.encode()), Some(local));
        match check_round_trip(record, decode, heartbeat::Heartbeat::encode) {
            Some(beat) => drop(peer.handle_heartbeat(&beat, STEP * step)),
            None => is_accepted = false,
        }
        peer.tick(STEP * step);
    }
    is_accepted
}

fn build_heartbeat_seeds() -> Vec<Vec<u8>> {
    let (mut receiver, mut sender) = (new_peer_monitor(1), new_peer_monitor(0));
    vec![join_records((1..5).map(|step| {
        let local = receiver
            .build_next_heartbeat(NodeId(0), 0, 0)
            .expect("network 0 exists");
        sender.handle_heartbeat(&local, STEP * step);
        let beat = sender
            .build_next_heartbeat(NodeId(1), 0, 0)
            .expect("network 0 exists");
        receiver.handle_heartbeat(&beat, STEP * step);
        beat.encode()
    }))]
}

const FARM: [&str; 3] = ["a", "b", "c"];

fn new_farm_member(member: u8) -> Membership {
    let mut settings = Settings::new("web", &FARM);
    settings.addresses.push(VirtualAddress {
        ip: IpAddr::from([10, 0, 0, 100]),
        prefix: 24,
        interface: None,
    });
    settings.rules.push(Rule {
        name: "http".into(),
        protocol: Protocol::Tcp,
        ports: PortRange::single(80),
        affinity: Affinity::ClientIp,
    });
    let settings = settings.validate().expect("valid farm settings");
    let macs = vec![[2, 0, 0, 0, 0, member]];
    let mut membership = Membership::new(settings, member, 1, macs, Duration::ZERO);
    membership.set_application_up(true, Duration::ZERO);
    membership
}

/// Advances a farm member and returns the heartbeats that it sends.
fn tick_and_collect_heartbeats(member: &mut Membership, now: Duration) -> Vec<FarmHeartbeat> {
    let mut beats = Vec::new();
    for action in member.tick(now) {
        match action {
            Action::Load(plan) => member.record_loaded_filter_plan(plan, now),
            Action::Send(beat) => beats.push(*beat),
        }
    }
    beats
}

/// Feeds heartbeats to a farm member, whose own heartbeats must remain decodable.
fn fuzz_farm_heartbeats(input: &[u8]) -> bool {
    let (mut member, mut is_accepted) = (new_farm_member(0), true);
    for (record, step) in split_records(input).into_iter().zip(1..) {
        let beat = check_round_trip(
            record,
            |bytes| FarmHeartbeat::decode(bytes).ok(),
            FarmHeartbeat::encode,
        );
        let _ = vip::farm::heartbeat::StableFields::decode(record);
        is_accepted &= beat.is_some_and(|beat| member.on_heartbeat(beat, STEP * step).is_ok());
        for local in tick_and_collect_heartbeats(&mut member, STEP * step) {
            assert_eq!(FarmHeartbeat::decode(&local.encode()).ok(), Some(local));
        }
    }
    is_accepted
}

fn build_farm_heartbeat_fuzz_seeds() -> Vec<Vec<u8>> {
    let (mut receiver, mut sender) = (new_farm_member(0), new_farm_member(1));
    let mut beats = Vec::new();
    for now in (1..40).map(|step| STEP * step) {
        for beat in tick_and_collect_heartbeats(&mut sender, now) {
            beats.push(beat.encode());
            receiver
                .on_heartbeat(beat, now)
                .expect("a genuine heartbeat");
        }
        for beat in tick_and_collect_heartbeats(&mut receiver, now) {
            sender.on_heartbeat(beat, now).expect("a genuine heartbeat");
        }
    }
    vec![join_records(beats)]
}

/// Fuzzes the parser of ARP and neighbour discovery packets. Any host on the network can send these
/// with a valid ICMPv6 checksum, so the checksum is corrected first.
fn fuzz_neighbour_packets(input: &[u8]) -> bool {
    let mut frame = input.to_vec();
    correct_icmpv6_checksum(&mut frame);
    let Some(claim) = conflict::parse_address_claim(&frame) else {
        return false;
    };
    assert!(!claim.ip.is_unspecified() && claim.mac.is_unicast());
    assert_eq!(
        conflict::find_conflicting_mac(&frame, claim.ip, &[claim.mac]),
        None
    );
    for announcement in announce::build_announcement_frames(claim.ip, claim.mac) {
        assert_eq!(conflict::parse_address_claim(&announcement), Some(claim));
    }
    true
}

fn correct_icmpv6_checksum(frame: &mut [u8]) -> Option<()> {
    const ICMPV6: u32 = 58;
    let (headers, message) = frame.split_at_mut_checked(14 + 40)?;
    (headers[12..14] == [0x86, 0xdd]).then_some(())?;
    let length = u16::from_be_bytes([headers[18], headers[19]]);
    let message = message.get_mut(..length.into())?;
    message.get_mut(2..4)?.fill(0);
    let word = |pair: &[u8]| u32::from(pair[0]) << 8 | u32::from(*pair.get(1).unwrap_or(&0));
    let words = headers[22..].chunks(2).chain(message.chunks(2)).map(word);
    let mut sum = words.sum::<u32>() + u32::from(length) + ICMPV6;
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    message[2..4].copy_from_slice(&(!(sum as u16)).to_be_bytes());
    Some(())
}

fn build_neighbour_seeds() -> Vec<Vec<u8>> {
    let mac = [2, 0, 0, 0, 0, 1].into();
    let v6 = "fd00::1".parse().expect("an address");
    let mut seeds = announce::build_announcement_frames(IpAddr::from([10, 0, 0, 1]), mac);
    seeds.extend(announce::build_announcement_frames(v6, mac));
    seeds.push(announce::build_probe_frame(v6, mac, "fe80::1".parse().ok()));
    seeds
}

const TOKEN: [u8; 16] = [7; 16];

/// Fuzzes the parser of ICMP echo replies from the tiebreaker. Only a packet that contains the
/// request's token may count.
fn fuzz_icmp_echo_replies(input: &[u8]) -> bool {
    let is_reply = [IpAddr::from([1; 4]), IpAddr::from([1; 16])]
        .into_iter()
        .any(|address| cluster::net::ping::is_echo_reply(address, input, &TOKEN));
    assert!(!is_reply || input.windows(TOKEN.len()).any(|bytes| bytes == TOKEN));
    is_reply
}

fn build_icmp_echo_seeds() -> Vec<Vec<u8>> {
    let echo = |kind| [&[kind, 0, 0, 0, 7, 7, 0, 1][..], &TOKEN].concat();
    let with_ip_header = [&[0x45][..], &[0; 19], &echo(0)].concat();
    vec![echo(0), echo(129), with_ip_header]
}
