//! Telling a network that an address is at our interface now, and hearing who else says so.
//!
//! Pure: the frames (gratuitous ARP in both forms, IPv6's unsolicited neighbour advertisement, the question for each), when they go out
//! ([`announcer`]), who claims an address ([`rival`]). [`Announcer`] is the shell around them, with a socket of its own for each interface.
//!
//! Which forms work was measured (seconds until a client reaches the new node): both ARP forms below do, and
//! each helps against neighbours that ignore the other; a reply with another target MAC is ignored by Linux
//! during the first second of an entry (`locktime`); an advertisement without the override flag changes nothing.

pub mod announcer;
pub mod rival;

pub use announcer::{Announcer, Rival};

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

/// Everything to send once, to announce `address` at the interface with `mac`.
pub fn frames(address: IpAddr, mac: MacAddr) -> Vec<Vec<u8>> {
    match address {
        IpAddr::V4(address) => vec![arp_request(address, mac), arp_reply(address, mac)],
        IpAddr::V6(address) => vec![advertisement(address, mac)],
    }
}

/// The question who has `address`; `link_local` is the interface's own IPv6 address, if it has one.
pub fn question(address: IpAddr, mac: MacAddr, link_local: Option<Ipv6Addr>) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => arp_probe(address, mac),
        IpAddr::V6(address) => solicitation(address, mac, link_local),
    }
}

const ETHERNET: usize = 14;
const ARP: usize = 28;

/// The request form: sender and target are the address, the target's MAC is not known (0).
pub fn arp_request(address: Ipv4Addr, mac: MacAddr) -> Vec<u8> {
    arp(
        ArpOperations::Request,
        address,
        mac,
        MacAddr::zero(),
        address,
    )
}

/// The reply form. The target's MAC must be the sender's: with another one Linux keeps a young entry.
pub fn arp_reply(address: Ipv4Addr, mac: MacAddr) -> Vec<u8> {
    arp(ArpOperations::Reply, address, mac, mac, address)
}

/// Asks who has the address without claiming it: the sender has none, so nobody learns anything from it.
pub fn arp_probe(address: Ipv4Addr, mac: MacAddr) -> Vec<u8> {
    arp(
        ArpOperations::Request,
        address,
        mac,
        MacAddr::zero(),
        Ipv4Addr::UNSPECIFIED,
    )
}

fn arp(
    operation: ArpOperation,
    address: Ipv4Addr,
    mac: MacAddr,
    target: MacAddr,
    sender: Ipv4Addr,
) -> Vec<u8> {
    let mut bytes = vec![0; ETHERNET + ARP];
    let (head, body) = bytes.split_at_mut(ETHERNET);
    let mut ethernet = MutableEthernetPacket::new(head).expect("the header's own size");
    ethernet.set_destination(MacAddr::broadcast());
    ethernet.set_source(mac);
    ethernet.set_ethertype(EtherTypes::Arp);
    let mut arp = MutableArpPacket::new(body).expect("the packet's own size");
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

const IPV6: usize = 40;
/// A link-layer address as an option.
const OPTION: usize = 8;
/// The message (24) and its one option.
const MESSAGE: usize = 24 + OPTION;

const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
/// Where Ethernet carries packets to [`ALL_NODES`].
const ALL_NODES_MAC: MacAddr = MacAddr(0x33, 0x33, 0, 0, 0, 1);
/// Receivers drop what may have come through a router, that is, any lower limit.
const HOP_LIMIT: u8 = 255;

/// To all nodes, with the override flag and our link-layer address: without the flag neighbours keep what
/// they have.
pub fn advertisement(address: Ipv6Addr, mac: MacAddr) -> Vec<u8> {
    let mut bytes = vec![0; ETHERNET + IPV6 + MESSAGE];
    head(&mut bytes, (mac, address), (ALL_NODES_MAC, ALL_NODES));
    let message = &mut bytes[ETHERNET + IPV6..];
    let mut advert = MutableNeighborAdvertPacket::new(message).expect("the message's own size");
    advert.set_icmpv6_type(Icmpv6Types::NeighborAdvert);
    advert.set_icmpv6_code(Icmpv6Code(0));
    advert.set_flags(NeighborAdvertFlags::Override);
    advert.set_target_addr(address);
    // The length counts units of eight bytes.
    advert.set_options(&[NdpOption {
        option_type: NdpOptionTypes::TargetLLAddr,
        length: 1,
        data: mac.octets().to_vec(),
    }]);
    seal(message, &address, &ALL_NODES);
    bytes
}

/// Asks who has `address`, from the interface's link-local address, so that only this node is answered. Without
/// one (None), as duplicate detection does: whoever has the address then answers everybody.
pub fn solicitation(address: Ipv6Addr, mac: MacAddr, from: Option<Ipv6Addr>) -> Vec<u8> {
    let length = if from.is_some() {
        MESSAGE
    } else {
        MESSAGE - OPTION
    };
    let source = from.unwrap_or(Ipv6Addr::UNSPECIFIED);
    let mut bytes = vec![0; ETHERNET + IPV6 + length];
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
    head(
        &mut bytes,
        (mac, source),
        (MacAddr(0x33, 0x33, 0xff, a, b, c), group),
    );
    let message = &mut bytes[ETHERNET + IPV6..];
    let mut question = MutableNeighborSolicitPacket::new(message).expect("the message's own size");
    question.set_icmpv6_type(Icmpv6Types::NeighborSolicit);
    question.set_icmpv6_code(Icmpv6Code(0));
    question.set_target_addr(address);
    if from.is_some() {
        question.set_options(&[NdpOption {
            option_type: NdpOptionTypes::SourceLLAddr,
            length: 1,
            data: mac.octets().to_vec(),
        }]);
    }
    seal(message, &source, &group);
    bytes
}

fn head(
    bytes: &mut [u8],
    (mac, source): (MacAddr, Ipv6Addr),
    (to, destination): (MacAddr, Ipv6Addr),
) {
    let (head, rest) = bytes.split_at_mut(ETHERNET);
    let mut ethernet = MutableEthernetPacket::new(head).expect("the header's own size");
    ethernet.set_destination(to);
    ethernet.set_source(mac);
    ethernet.set_ethertype(EtherTypes::Ipv6);
    let length = rest.len() - IPV6;
    let mut ip = MutableIpv6Packet::new(rest).expect("longer than a header");
    ip.set_version(6);
    ip.set_payload_length(length as u16);
    ip.set_next_header(IpNextHeaderProtocols::Icmpv6);
    ip.set_hop_limit(HOP_LIMIT);
    ip.set_source(source);
    ip.set_destination(destination);
}

fn seal(message: &mut [u8], source: &Ipv6Addr, destination: &Ipv6Addr) {
    let sum = checksum(
        &Icmpv6Packet::new(message).expect("the message's own size"),
        source,
        destination,
    );
    MutableIcmpv6Packet::new(message)
        .expect("the message's own size")
        .set_checksum(sum);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_family_gets_its_forms() {
        let mac = MacAddr::new(2, 0, 0, 0, 0, 1);
        let kinds = |address: &str| -> Vec<[u8; 2]> {
            frames(address.parse().unwrap(), mac)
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
    fn the_request_form_byte_by_byte() {
        assert_eq!(arp_request(ADDRESS, MAC), [
            0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x02, 0x42, 0x0a, 0x01, 0x02, 0x03, 0x08, 0x06, // to all, from us, ARP
            0x00, 0x01, 0x08, 0x00, 6, 4, 0x00, 0x01, // Ethernet, IPv4, request
            0x02, 0x42, 0x0a, 0x01, 0x02, 0x03, 10, 0, 0, 100, // sender
            0, 0, 0, 0, 0, 0, 10, 0, 0, 100, // target
        ]);
    }

    #[rustfmt::skip]
    #[test]
    fn the_reply_form_byte_by_byte() {
        assert_eq!(arp_reply(ADDRESS, MAC), [
            0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x02, 0x42, 0x0a, 0x01, 0x02, 0x03, 0x08, 0x06,
            0x00, 0x01, 0x08, 0x00, 6, 4, 0x00, 0x02, // reply
            0x02, 0x42, 0x0a, 0x01, 0x02, 0x03, 10, 0, 0, 100,
            0x02, 0x42, 0x0a, 0x01, 0x02, 0x03, 10, 0, 0, 100, // target: our own MAC
        ]);
    }

    #[test]
    fn the_probe_claims_nothing() {
        let mut expected = arp_request(ADDRESS, MAC);
        expected[28..32].fill(0);
        assert_eq!(arp_probe(ADDRESS, MAC), expected);
    }

    #[rustfmt::skip]
    #[test]
    fn byte_by_byte() {
        let mac = MacAddr(0x02, 0x42, 0x0a, 0x01, 0x02, 0x03);
        let frame = advertisement("fd00::64".parse().unwrap(), mac);
        assert_eq!(frame[..54], [
            0x33, 0x33, 0, 0, 0, 1, 0x02, 0x42, 0x0a, 0x01, 0x02, 0x03, 0x86, 0xdd, // to all nodes, from us, IPv6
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

    /// Worked out apart from the code: the complement of the one's complement sum of the pseudo header
    /// (addresses, length 32, next header 58) and the message.
    const CHECKSUM: [u8; 2] = [0x4d, 0x90];

    #[rustfmt::skip]
    #[test]
    fn the_question_byte_by_byte() {
        let mac = MacAddr(0x02, 0x42, 0x0a, 0x01, 0x02, 0x03);
        let frame = solicitation("fd00::12:3456".parse().unwrap(), mac, Some("fe80::1".parse().unwrap()));
        assert_eq!(frame[..54], [
            0x33, 0x33, 0xff, 0x12, 0x34, 0x56, 0x02, 0x42, 0x0a, 0x01, 0x02, 0x03, 0x86, 0xdd, // to the address's group
            0x60, 0, 0, 0, 0, 32, 58, 255,
            0xfe, 0x80, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, // from us
            0xff, 0x02, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff, 0x12, 0x34, 0x56,
        ]);
        assert_eq!(frame[54..56], [135, 0]);
        assert_eq!(frame[58..], [
            0, 0, 0, 0,
            0xfd, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x12, 0x34, 0x56, // target
            1, 1, 0x02, 0x42, 0x0a, 0x01, 0x02, 0x03, // where to answer
        ]);
    }

    #[test]
    fn without_an_address_there_is_no_option() {
        let frame = solicitation("fd00::64".parse().unwrap(), MacAddr(2, 0, 0, 0, 0, 1), None);
        assert_eq!(frame.len(), 14 + 40 + 24);
        assert_eq!(frame[22..38], [0; 16]);
        assert_eq!(frame[18..20], [0, 24]);
    }
}
