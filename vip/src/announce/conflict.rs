//! Decodes address claims from ARP and neighbour discovery frames. It does no I/O. The input is
//! untrusted, and truncated or invalid frames are ignored.

use pnet_base::MacAddr;
use pnet_packet::Packet;
use pnet_packet::arp::{ArpHardwareTypes, ArpOperations, ArpPacket};
use pnet_packet::ethernet::{EtherTypes, EthernetPacket};
use pnet_packet::icmpv6::{Icmpv6Packet, checksum};
use pnet_packet::ip::IpNextHeaderProtocols;
use pnet_packet::ipv6::Ipv6Packet;
use std::net::{IpAddr, Ipv6Addr};

const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
/// The type of the source link-layer address option, used in solicitations.
const SOURCE_OPTION: u8 = 1;
/// The type of the target link-layer address option, used in advertisements.
const TARGET_OPTION: u8 = 2;
/// The required hop limit, which shows that the message has not passed through a router (RFC 4861).
const HOP_LIMIT: u8 = 255;
/// The size in bytes of the fixed part of a message: type, code, checksum, flags and target.
const MESSAGE_LEN: usize = 24;
/// The unit of option lengths, in bytes.
const OPTION_UNIT: usize = 8;

/// A host's claim to an IP address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Claim {
    /// The claimed address.
    pub ip: IpAddr,
    /// The MAC address to which the claim maps it.
    pub mac: MacAddr,
}

/// Returns the MAC address that claims `ip` in this frame, unless it is one of `local_macs`.
pub fn find_conflicting_mac(frame: &[u8], ip: IpAddr, local_macs: &[MacAddr]) -> Option<MacAddr> {
    parse_address_claim(frame)
        .filter(|claim| claim.ip == ip && !local_macs.contains(&claim.mac))
        .map(|claim| claim.mac)
}

/// Returns the claim that a frame makes, if any. The claimed address is the sender in ARP and in
/// solicitations, and the target in advertisements. Probes (ARP without a sender address, and
/// duplicate address detection) are not claims.
pub fn parse_address_claim(frame: &[u8]) -> Option<Claim> {
    let ethernet = EthernetPacket::new(frame)?;
    let claim = match ethernet.get_ethertype() {
        EtherTypes::Arp => parse_arp(ethernet.payload()),
        EtherTypes::Ipv6 => parse_neighbor_discovery(ethernet.payload(), ethernet.get_source()),
        _ => None,
    }?;
    // A zero or multicast MAC address does not identify a single host.
    (claim.mac != MacAddr::zero() && claim.mac.0 & 1 == 0).then_some(claim)
}

fn parse_arp(body: &[u8]) -> Option<Claim> {
    let arp = ArpPacket::new(body)?;
    let ethernet =
        arp.get_hardware_type() == ArpHardwareTypes::Ethernet && arp.get_hw_addr_len() == 6;
    let ipv4 = arp.get_protocol_type() == EtherTypes::Ipv4 && arp.get_proto_addr_len() == 4;
    let is_known_operation = matches!(
        arp.get_operation(),
        ArpOperations::Request | ArpOperations::Reply
    );
    let ip = arp.get_sender_proto_addr();
    (ethernet && ipv4 && is_known_operation && !ip.is_unspecified()).then(|| Claim {
        ip: ip.into(),
        mac: arp.get_sender_hw_addr(),
    })
}

fn parse_neighbor_discovery(body: &[u8], sender: MacAddr) -> Option<Claim> {
    let packet = Ipv6Packet::new(body)?;
    let is_valid_header = packet.get_version() == 6
        && packet.get_next_header() == IpNextHeaderProtocols::Icmpv6
        && packet.get_hop_limit() == HOP_LIMIT;
    // The frame may end with Ethernet padding.
    let message = body
        .get(Ipv6Packet::minimum_packet_size()..)?
        .get(..usize::from(packet.get_payload_length()))?;
    if !is_valid_header
        || message.len() < MESSAGE_LEN
        || message[1] != 0
        || !has_valid_checksum(message, &packet)
    {
        return None;
    }
    let (ip, option) = match message[0] {
        SOLICITATION => (packet.get_source(), SOURCE_OPTION),
        ADVERTISEMENT => (
            Ipv6Addr::from(<[u8; 16]>::try_from(&message[8..MESSAGE_LEN]).ok()?),
            TARGET_OPTION,
        ),
        _ => return None,
    };
    let option_mac = find_link_layer_address(&message[MESSAGE_LEN..], option)?;
    (!ip.is_unspecified() && !ip.is_multicast()).then(|| Claim {
        ip: ip.into(),
        mac: option_mac.unwrap_or(sender),
    })
}

/// Finds the link-layer address option of type `option_type`. Returns `None` if the options are
/// malformed, and `Some(None)` if there is no such option.
fn find_link_layer_address(mut options: &[u8], option_type: u8) -> Option<Option<MacAddr>> {
    let mut found = None;
    while !options.is_empty() {
        let length = usize::from(*options.get(1)?) * OPTION_UNIT;
        let option = options.get(..length).filter(|option| !option.is_empty())?;
        if option[0] == option_type && length == OPTION_UNIT {
            found = found.or(Some(MacAddr(
                option[2], option[3], option[4], option[5], option[6], option[7],
            )));
        }
        options = &options[length..];
    }
    Some(found)
}

fn has_valid_checksum(message: &[u8], packet: &Ipv6Packet) -> bool {
    let stored = [message[2], message[3]];
    Icmpv6Packet::new(message).is_some_and(|icmp| {
        checksum(&icmp, &packet.get_source(), &packet.get_destination()).to_be_bytes() == stored
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::announce::{self, build_announcement_frames, build_probe_frame};
    use proptest::prelude::*;

    const OTHER_MAC: MacAddr = MacAddr(2, 0, 0, 0, 0, 9);
    const LOCAL_MAC: MacAddr = MacAddr(2, 0, 0, 0, 0, 1);

    fn test_addresses() -> [IpAddr; 2] {
        ["10.0.0.100".parse().unwrap(), "fd00::64".parse().unwrap()]
    }

    #[test]
    fn announcements_from_other_hosts_are_conflicts() {
        for ip in test_addresses() {
            for frame in build_announcement_frames(ip, OTHER_MAC) {
                assert_eq!(
                    find_conflicting_mac(&frame, ip, &[LOCAL_MAC]),
                    Some(OTHER_MAC)
                );
                assert_eq!(
                    find_conflicting_mac(&frame, ip, &[LOCAL_MAC, OTHER_MAC]),
                    None,
                    "another interface of this node is not a conflict"
                );
                assert_eq!(
                    find_conflicting_mac(&frame, "10.0.0.101".parse().unwrap(), &[LOCAL_MAC]),
                    None
                );
                let mut padded = frame.clone();
                padded.resize(frame.len() + 18, 0);
                assert_eq!(
                    find_conflicting_mac(&padded, ip, &[LOCAL_MAC]),
                    Some(OTHER_MAC)
                );
            }
            for frame in build_announcement_frames(ip, LOCAL_MAC) {
                assert_eq!(find_conflicting_mac(&frame, ip, &[LOCAL_MAC]), None);
            }
        }
    }

    #[test]
    fn probes_are_not_treated_as_address_claims() {
        for ip in test_addresses() {
            assert_eq!(
                parse_address_claim(&build_probe_frame(ip, OTHER_MAC, None)),
                None
            );
        }
        let from = "fe80::9".parse().unwrap();
        let parsed = parse_address_claim(&build_probe_frame(
            "fd00::64".parse().unwrap(),
            OTHER_MAC,
            Some(from),
        ));
        assert_eq!(
            parsed,
            Some(Claim {
                ip: from.into(),
                mac: OTHER_MAC
            }),
            "a probe claims its source address, not its target"
        );
    }

    #[test]
    fn neighbor_solicitation_claims_its_source_address() {
        let ip = "fd00::64".parse().unwrap();
        let frame =
            announce::build_neighbor_solicitation("fd00::1".parse().unwrap(), OTHER_MAC, Some(ip));
        assert_eq!(
            find_conflicting_mac(&frame, ip.into(), &[LOCAL_MAC]),
            Some(OTHER_MAC)
        );
    }

    #[test]
    fn address_claim_from_non_unicast_mac_is_ignored() {
        for mac in [
            MacAddr::zero(),
            MacAddr::broadcast(),
            MacAddr(1, 0, 0x5e, 0, 0, 1),
        ] {
            assert_eq!(
                parse_address_claim(&announce::build_arp_reply(
                    "10.0.0.100".parse().unwrap(),
                    mac
                )),
                None
            );
        }
    }

    #[test]
    fn truncated_or_corrupt_frames_are_ignored() {
        for ip in test_addresses() {
            for frame in build_announcement_frames(ip, OTHER_MAC) {
                for length in 0..frame.len() {
                    assert_eq!(
                        parse_address_claim(&frame[..length]),
                        None,
                        "truncated to {length} bytes"
                    );
                }
            }
        }
        let intact = announce::build_neighbor_advertisement("fd00::64".parse().unwrap(), OTHER_MAC);
        for index in 20..intact.len() {
            let mut broken = intact.clone();
            broken[index] ^= 0x40;
            assert_eq!(parse_address_claim(&broken), None, "byte {index}");
        }
        let mut zero_length = intact.clone();
        zero_length[79] = 0; // An option with length zero.
        assert_eq!(parse_address_claim(&zero_length), None);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            parse_address_claim(&bytes);
        }

        #[test]
        fn mutated_frames_do_not_panic(
            index in 0_usize..86,
            value: u8,
            length in 0_usize..87,
            v6: bool,
        ) {
            let mut frame =
                build_announcement_frames(test_addresses()[usize::from(v6)], OTHER_MAC).remove(0);
            if let Some(byte) = frame.get_mut(index) {
                *byte = value;
            }
            parse_address_claim(&frame[..length.min(frame.len())]);
        }

        #[test]
        fn option_parsing_terminates(options in proptest::collection::vec(any::<u8>(), 0..100)) {
            find_link_layer_address(&options, TARGET_OPTION);
        }
    }
}
