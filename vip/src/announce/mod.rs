//! Announces virtual addresses to the network and detects other hosts that claim them.
//!
//! The frame builders (both forms of gratuitous ARP, the unsolicited IPv6 neighbour advertisement,
//! and a probe for each family), the schedule ([`announcer`]) and the conflict detection
//! ([`conflict`]) perform no I/O. [`Announcer`] drives them with one socket per interface.
//!
//! The forms were chosen by measuring how long a client takes to reach the new node. Both ARP forms
//! work, and each covers neighbours that ignore the other. Linux ignores a reply with a different
//! target MAC during the first second of a cache entry (`locktime`). An advertisement without the
//! override flag has no effect.

pub mod announcer;
pub mod conflict;
pub mod holders;

pub use announcer::{AddressConflict, Announcer};

use pnet_base::MacAddr;
use pnet_packet::arp::{ArpHardwareTypes, ArpOperation, ArpOperations, MutableArpPacket};
use pnet_packet::ethernet::{EtherTypes, MutableEthernetPacket};
use pnet_packet::icmpv6::ndp::{
    MutableNeighborAdvertPacket, MutableNeighborSolicitPacket, NdpOption, NdpOptionTypes,
    NeighborAdvertFlags,
};
use pnet_packet::icmpv6::{Icmpv6Code, Icmpv6Packet, Icmpv6Types, MutableIcmpv6Packet, checksum};
use pnet_packet::ip::IpNextHeaderProtocols;
use pnet_packet::ipv6::MutableIpv6Packet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Returns the frames for one announcement of `address` on the interface with `mac`.
pub fn build_announcement_frames(address: IpAddr, mac: MacAddr) -> Vec<Vec<u8>> {
    match address {
        IpAddr::V4(address) => vec![
            build_arp_request(address, mac),
            build_arp_reply(address, mac),
        ],
        IpAddr::V6(address) => vec![build_neighbor_advertisement(address, mac)],
    }
}

/// Returns a frame that probes for the owner of `address`. `link_local` is the interface's
/// link-local IPv6 address, if it has one.
pub fn build_probe_frame(address: IpAddr, mac: MacAddr, link_local: Option<Ipv6Addr>) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => build_arp_probe(address, mac),
        IpAddr::V6(address) => build_neighbor_solicitation(address, mac, link_local),
    }
}

const ETHERNET_LEN: usize = 14;
const ARP_LEN: usize = 28;

/// Builds a gratuitous ARP request: `address` is both sender and target, and the target MAC is
/// zero.
pub fn build_arp_request(address: Ipv4Addr, mac: MacAddr) -> Vec<u8> {
    build_arp_frame(
        ArpOperations::Request,
        address,
        mac,
        MacAddr::zero(),
        address,
    )
}

/// Builds a gratuitous ARP reply. The target MAC must equal the sender's, or Linux keeps a recent
/// cache entry.
pub fn build_arp_reply(address: Ipv4Addr, mac: MacAddr) -> Vec<u8> {
    build_arp_frame(ArpOperations::Reply, address, mac, mac, address)
}

/// Builds an ARP probe. Its sender address is unspecified, so it claims nothing and updates no
/// caches.
pub fn build_arp_probe(address: Ipv4Addr, mac: MacAddr) -> Vec<u8> {
    build_arp_frame(
        ArpOperations::Request,
        address,
        mac,
        MacAddr::zero(),
        Ipv4Addr::UNSPECIFIED,
    )
}

/// Builds a broadcast ARP frame about `address`, from `mac` and `sender`, with the MAC `target`.
pub(crate) fn build_arp_frame(
    operation: ArpOperation,
    address: Ipv4Addr,
    mac: MacAddr,
    target: MacAddr,
    sender: Ipv4Addr,
) -> Vec<u8> {
    let mut bytes = vec![0; ETHERNET_LEN + ARP_LEN];
    let (head, body) = bytes.split_at_mut(ETHERNET_LEN);
    let mut ethernet =
        MutableEthernetPacket::new(head).expect("the buffer should fit an Ethernet header");
    ethernet.set_destination(MacAddr::broadcast());
    ethernet.set_source(mac);
    ethernet.set_ethertype(EtherTypes::Arp);
    let mut arp = MutableArpPacket::new(body).expect("the buffer should fit an ARP packet");
    arp.set_hardware_type(ArpHardwareTypes::Ethernet);
    arp.set_protocol_type(EtherTypes::Ipv4);
    arp.set_hw_addr_len(6);
    arp.set_proto_addr_len(4);
    arp.set_operation(operation);
    arp.set_sender_hw_addr(mac);
    arp.set_sender_proto_addr(sender);
    arp.set_target_hw_addr(target);
    arp.set_target_proto_addr(address);
    bytes
}

const IPV6_HEADER_LEN: usize = 40;
/// The size of a link-layer address option.
const OPTION_LEN: usize = 8;
/// The size of a neighbour discovery message (24 bytes) with one option.
const MESSAGE_LEN: usize = 24 + OPTION_LEN;

const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
/// The Ethernet multicast address of [`ALL_NODES`].
const ALL_NODES_MAC: MacAddr = MacAddr(0x33, 0x33, 0, 0, 0, 1);
/// Receivers drop neighbour discovery packets with a lower hop limit, because they may have crossed
/// a router.
const HOP_LIMIT: u8 = 255;

/// Builds an unsolicited neighbour advertisement to all nodes. The override flag makes neighbours
/// replace their cached link-layer address.
pub fn build_neighbor_advertisement(address: Ipv6Addr, mac: MacAddr) -> Vec<u8> {
    let mut bytes = vec![0; ETHERNET_LEN + IPV6_HEADER_LEN + MESSAGE_LEN];
    write_ipv6_headers(&mut bytes, (mac, address), (ALL_NODES_MAC, ALL_NODES));
    let message = &mut bytes[ETHERNET_LEN + IPV6_HEADER_LEN..];
    let mut advert =
        MutableNeighborAdvertPacket::new(message).expect("the buffer should fit the message");
    advert.set_icmpv6_type(Icmpv6Types::NeighborAdvert);
    advert.set_icmpv6_code(Icmpv6Code(0));
    advert.set_flags(NeighborAdvertFlags::Override);
    advert.set_target_addr(address);
    // The option length is in units of eight bytes.
    advert.set_options(&[NdpOption {
        option_type: NdpOptionTypes::TargetLLAddr,
        length: 1,
        data: mac.octets().to_vec(),
    }]);
    set_icmpv6_checksum(message, &address, &ALL_NODES);
    bytes
}

/// Builds a neighbour solicitation for `address`.
///
/// If `from` is the interface's link-local address, the owner replies only to this node. With
/// `None`, the source is unspecified as in duplicate address detection, and the owner replies to
/// all nodes.
pub fn build_neighbor_solicitation(
    address: Ipv6Addr,
    mac: MacAddr,
    from: Option<Ipv6Addr>,
) -> Vec<u8> {
    let length = if from.is_some() {
        MESSAGE_LEN
    } else {
        MESSAGE_LEN - OPTION_LEN
    };
    let source = from.unwrap_or(Ipv6Addr::UNSPECIFIED);
    let mut bytes = vec![0; ETHERNET_LEN + IPV6_HEADER_LEN + length];
    let [.., a, b, c] = address.octets();
    let group = Ipv6Addr::new(
        0xff02,
        0,
        0,
        0,
        0,
        1,
        0xff00 | u16::from(a),
        u16::from_be_bytes([b, c]),
    );
    write_ipv6_headers(
        &mut bytes,
        (mac, source),
        (MacAddr(0x33, 0x33, 0xff, a, b, c), group),
    );
    let message = &mut bytes[ETHERNET_LEN + IPV6_HEADER_LEN..];
    let mut solicit =
        MutableNeighborSolicitPacket::new(message).expect("the buffer should fit the message");
    solicit.set_icmpv6_type(Icmpv6Types::NeighborSolicit);
    solicit.set_icmpv6_code(Icmpv6Code(0));
    solicit.set_target_addr(address);
    if from.is_some() {
        solicit.set_options(&[NdpOption {
            option_type: NdpOptionTypes::SourceLLAddr,
            length: 1,
            data: mac.octets().to_vec(),
        }]);
    }
    set_icmpv6_checksum(message, &source, &group);
    bytes
}

fn write_ipv6_headers(
    bytes: &mut [u8],
    (mac, source): (MacAddr, Ipv6Addr),
    (to, destination): (MacAddr, Ipv6Addr),
) {
    let (head, rest) = bytes.split_at_mut(ETHERNET_LEN);
    let mut ethernet =
        MutableEthernetPacket::new(head).expect("the buffer should fit an Ethernet header");
    ethernet.set_destination(to);
    ethernet.set_source(mac);
    ethernet.set_ethertype(EtherTypes::Ipv6);
    let length = rest.len() - IPV6_HEADER_LEN;
    let mut ip = MutableIpv6Packet::new(rest).expect("the buffer should fit an IPv6 header");
    ip.set_version(6);
    ip.set_payload_length(length as u16);
    ip.set_next_header(IpNextHeaderProtocols::Icmpv6);
    ip.set_hop_limit(HOP_LIMIT);
    ip.set_source(source);
    ip.set_destination(destination);
}

fn set_icmpv6_checksum(message: &mut [u8], source: &Ipv6Addr, destination: &Ipv6Addr) {
    let sum = checksum(
        &Icmpv6Packet::new(message).expect("the buffer should fit the message"),
        source,
        destination,
    );
    MutableIcmpv6Packet::new(message)
        .expect("the buffer should fit the message")
        .set_checksum(sum);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_address_family_gets_its_frame_types() {
        let mac = MacAddr::new(2, 0, 0, 0, 0, 1);
        let kinds = |address: &str| -> Vec<[u8; 2]> {
            build_announcement_frames(address.parse().unwrap(), mac)
                .iter()
                .map(|frame| [frame[12], frame[13]])
                .collect()
        };
        assert_eq!(kinds("10.0.0.100"), [[0x08, 0x06], [0x08, 0x06]]);
        assert_eq!(kinds("fd00::64"), [[0x86, 0xdd]]);
    }

    const MAC: MacAddr = MacAddr(0x02, 0x42, 0x0a, 0x01, 0x02, 0x03);
    const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 100);

    #[rustfmt::skip]
    #[test]
    fn arp_request_matches_expected_bytes() {
        assert_eq!(build_arp_request(ADDRESS, MAC), [
            // broadcast, local MAC, ARP
            0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x02, 0x42, 0x0a, 0x01, 0x02, 0x03, 0x08, 0x06,
            0x00, 0x01, 0x08, 0x00, 6, 4, 0x00, 0x01, // Ethernet, IPv4, request
            0x02, 0x42, 0x0a, 0x01, 0x02, 0x03, 10, 0, 0, 100, // sender
            0, 0, 0, 0, 0, 0, 10, 0, 0, 100, // target
        ]);
    }

    #[rustfmt::skip]
    #[test]
    fn arp_reply_matches_expected_bytes() {
        assert_eq!(build_arp_reply(ADDRESS, MAC), [
            0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x02, 0x42, 0x0a, 0x01, 0x02, 0x03, 0x08, 0x06,
            0x00, 0x01, 0x08, 0x00, 6, 4, 0x00, 0x02, // reply
            0x02, 0x42, 0x0a, 0x01, 0x02, 0x03, 10, 0, 0, 100,
            0x02, 0x42, 0x0a, 0x01, 0x02, 0x03, 10, 0, 0, 100, // target: the local MAC
        ]);
    }

    #[test]
    fn arp_probe_has_no_sender_address() {
        let mut expected = build_arp_request(ADDRESS, MAC);
        expected[28..32].fill(0);
        assert_eq!(build_arp_probe(ADDRESS, MAC), expected);
    }

    #[rustfmt::skip]
    #[test]
    fn advertisement_matches_expected_bytes() {
        let mac = MacAddr(0x02, 0x42, 0x0a, 0x01, 0x02, 0x03);
        let frame = build_neighbor_advertisement("fd00::64".parse().unwrap(), mac);
        assert_eq!(frame[..54], [
            // all-nodes multicast, local MAC, IPv6
            0x33, 0x33, 0, 0, 0, 1, 0x02, 0x42, 0x0a, 0x01, 0x02, 0x03, 0x86, 0xdd,
            0x60, 0, 0, 0, 0, 32, 58, 255, // 32 bytes of ICMPv6, hop limit 255
            0xfd, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x64, // from the address itself
            0xff, 0x02, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, // to ff02::1
        ]);
        assert_eq!(frame[54..], [
            136, 0, CHECKSUM[0], CHECKSUM[1], 0x20, 0, 0, 0, // advertisement, override
            0xfd, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x64, // target
            2, 1, 0x02, 0x42, 0x0a, 0x01, 0x02, 0x03, // its link-layer address
        ]);
    }

    /// Computed independently of the code: the complement of the one's complement sum of the
    /// pseudo-header (addresses, length 32, next header 58) and the message.
    const CHECKSUM: [u8; 2] = [0x4d, 0x90];

    #[rustfmt::skip]
    #[test]
    fn solicitation_matches_expected_bytes() {
        let mac = MacAddr(0x02, 0x42, 0x0a, 0x01, 0x02, 0x03);
        let frame = build_neighbor_solicitation(
            "fd00::12:3456".parse().unwrap(),
            mac,
            Some("fe80::1".parse().unwrap()),
        );
        assert_eq!(frame[..54], [
            // to the solicited-node multicast group
            0x33, 0x33, 0xff, 0x12, 0x34, 0x56, 0x02, 0x42, 0x0a, 0x01, 0x02, 0x03, 0x86, 0xdd,
            0x60, 0, 0, 0, 0, 32, 58, 255,
            0xfe, 0x80, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, // from the link-local address
            0xff, 0x02, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff, 0x12, 0x34, 0x56,
        ]);
        assert_eq!(frame[54..56], [135, 0]);
        assert_eq!(frame[58..], [
            0, 0, 0, 0,
            0xfd, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x12, 0x34, 0x56, // target
            1, 1, 0x02, 0x42, 0x0a, 0x01, 0x02, 0x03, // source link-layer address
        ]);
    }

    #[test]
    fn solicitation_without_source_ip_omits_link_layer_address_option() {
        let frame = build_neighbor_solicitation(
            "fd00::64".parse().unwrap(),
            MacAddr(2, 0, 0, 0, 0, 1),
            None,
        );
        assert_eq!(frame.len(), 14 + 40 + 24);
        assert_eq!(frame[22..38], [0; 16]);
        assert_eq!(frame[18..20], [0, 24]);
    }
}
