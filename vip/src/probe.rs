//! Measures whether an interface reaches its network, by probing neighbours with ARP and neighbour
//! discovery. The caller schedules the probes and evaluates the responses.

pub use pnet_base::MacAddr;

use crate::announce::announcer::{Kind, PacketSocket};
use crate::announce::conflict::parse_address_claim;
use crate::announce::{build_arp_frame, build_neighbor_solicitation};
use crate::host::{Interface, Snapshot};
use pnet_packet::arp::ArpOperations;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

/// The maximum number of messages read from a socket in one call.
const MAX_BATCH_LEN: usize = 512;
/// The number of queued frames at which a default socket buffer may have overflowed.
const OVERFLOW_BATCH_LEN: usize = 64;
/// The number of probes after which an address counts as free. All but one may be lost.
const ADDRESS_PROBES: u32 = 4;

/// How a probe is addressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// As in ordinary address resolution, because the target's MAC address is not certain.
    Resolve,
    /// Only to the target, which has this MAC address.
    Unicast(MacAddr),
    /// To all hosts, in a form that makes other probers report the target as
    /// [`Observation::Candidate`]. The target has this MAC address.
    Shared(MacAddr),
}

/// A request to probe one neighbour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Probe {
    pub target: IpAddr,
    pub delivery: Delivery,
}

/// The meaning of a received frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Observation {
    /// A host responded to this node, so the link works in both directions.
    Response { ip: IpAddr, mac: MacAddr },
    /// A host with this address probably exists. This does not show that this node can send.
    Candidate(IpAddr),
}

/// The frames that arrived since the previous read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Received {
    pub observations: Vec<Observation>,
    /// True if so many frames arrived that the kernel may have dropped responses.
    pub may_be_incomplete: bool,
}

/// The non-blocking packet sockets of one Ethernet interface.
pub struct Prober {
    arp: PacketSocket,
    neighbor: PacketSocket,
}

impl Prober {
    /// Opens the sockets. Requires `CAP_NET_RAW`.
    pub fn open(interface: &Interface) -> io::Result<Prober> {
        Ok(Prober {
            arp: PacketSocket::open(interface, Kind::Arp)?,
            neighbor: PacketSocket::open(interface, Kind::Neighbor)?,
        })
    }

    /// Sends a probe from the interface's `mac` and its permanent address `source`. Without a
    /// source, an IPv6 probe is not sent, because it would be taken for duplicate address
    /// detection.
    pub fn send(&self, probe: Probe, mac: MacAddr, source: Option<IpAddr>) -> io::Result<()> {
        match build_frame(probe, mac, source) {
            Some(frame) if probe.target.is_ipv4() => self.arp.send(&frame),
            Some(frame) => self.neighbor.send(&frame),
            None => Ok(()),
        }
    }

    /// Reads the queued frames. `mac` is the interface's address.
    pub fn receive(&self, mac: MacAddr) -> Received {
        let mut received = Received::default();
        let mut buffer = [0_u8; 512];
        for socket in [&self.arp, &self.neighbor] {
            for count in 1..=MAX_BATCH_LEN {
                // A socket reports an error once after its link was down, and then works again.
                let Ok(Some(frame)) = socket.receive(&mut buffer) else {
                    break;
                };
                received.observations.extend(parse_frame(frame, mac));
                received.may_be_incomplete |= count >= OVERFLOW_BATCH_LEN;
            }
        }
        received
    }
}

/// Returns true if another host answers for one of the addresses in `targets`, on the interface
/// next to it, within `duration`. Interfaces without Ethernet cannot tell, and are skipped.
///
/// # Errors
/// Fails if a probe cannot be sent, which leaves the question open.
pub fn is_any_answered(
    targets: &[(IpAddr, &Interface)],
    snapshot: &Snapshot,
    duration: Duration,
) -> io::Result<bool> {
    let mut probers = Vec::new();
    for &(target, interface) in targets {
        if let Some(mac) = interface.mac {
            let source = snapshot.find_link_local_address(interface.index);
            probers.push((Prober::open(interface)?, target, mac, source));
        }
    }
    if probers.is_empty() {
        return Ok(false);
    }

    let local_macs = snapshot.list_mac_addresses();
    for _ in 0..ADDRESS_PROBES {
        for (prober, target, mac, source) in &probers {
            let probe = Probe {
                target: *target,
                delivery: Delivery::Resolve,
            };
            prober.send(probe, *mac, source.map(IpAddr::V6))?;
        }

        // Only silence is urgent, and that takes the whole duration in any case.
        std::thread::sleep(duration / ADDRESS_PROBES);

        for (prober, target, mac, _) in &probers {
            let is_answer = |observation: &Observation| match observation {
                Observation::Response { ip, mac } => ip == target && !local_macs.contains(mac),
                Observation::Candidate(_) => false,
            };
            if prober.receive(*mac).observations.iter().any(is_answer) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

fn build_frame(probe: Probe, mac: MacAddr, source: Option<IpAddr>) -> Option<Vec<u8>> {
    let mut frame = match (probe.target, source) {
        (IpAddr::V4(target), source) => {
            let sender = match source {
                Some(IpAddr::V4(sender)) => sender,
                _ => Ipv4Addr::UNSPECIFIED,
            };
            let target_mac = match probe.delivery {
                Delivery::Shared(target_mac) => target_mac,
                Delivery::Resolve | Delivery::Unicast(_) => MacAddr::zero(),
            };
            build_arp_frame(ArpOperations::Request, target, mac, target_mac, sender)
        }
        (IpAddr::V6(target), Some(IpAddr::V6(source))) => {
            build_neighbor_solicitation(target, mac, Some(source))
        }
        (IpAddr::V6(_), _) => return None,
    };
    match probe.delivery {
        Delivery::Resolve => {}
        Delivery::Unicast(target_mac) => frame[..6].copy_from_slice(&target_mac.octets()),
        Delivery::Shared(_) => frame[..6].fill(0xff),
    }
    Some(frame)
}

/// Decodes an untrusted frame that arrived on the interface with the address `mac`.
fn parse_frame(frame: &[u8], mac: MacAddr) -> Option<Observation> {
    let destination = read_bytes::<6>(frame, 0)?;
    let is_broadcast = destination == [0xff; 6];
    let is_response = if read_bytes::<2>(frame, 12)? == [0x08, 0x06] {
        let is_reply = read_bytes::<2>(frame, 20)? == [0, 2];
        // An ordinary request has a zero or broadcast target MAC address.
        let target_mac = read_bytes::<6>(frame, 32)?;
        if is_broadcast && !is_reply && target_mac != [0; 6] && target_mac != [0xff; 6] {
            let target = IpAddr::from(read_bytes::<4>(frame, 38)?);
            return Some(Observation::Candidate(target));
        }
        is_reply
    } else {
        let is_advertisement = read_bytes::<1>(frame, 54)? == [136];
        // An ordinary solicitation is never broadcast.
        if is_broadcast && !is_advertisement {
            let target = IpAddr::from(read_bytes::<16>(frame, 62)?);
            return Some(Observation::Candidate(target));
        }
        is_advertisement
    };
    let claim = parse_address_claim(frame)?;
    Some(if is_response && destination == mac.octets() {
        Observation::Response {
            ip: claim.ip,
            mac: claim.mac,
        }
    } else {
        Observation::Candidate(claim.ip)
    })
}

fn read_bytes<const N: usize>(frame: &[u8], offset: usize) -> Option<[u8; N]> {
    frame.get(offset..offset + N)?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::announce::build_announcement_frames;

    const LOCAL: MacAddr = MacAddr(2, 0, 0, 0, 0, 1);
    const PEER: MacAddr = MacAddr(2, 0, 0, 0, 0, 2);
    const CLIENT: MacAddr = MacAddr(2, 0, 0, 0, 0, 9);

    /// Returns the addresses of the peer and a client, in both families.
    fn test_addresses() -> [[IpAddr; 2]; 2] {
        [["10.0.0.2", "10.0.0.9"], ["fd00::2", "fd00::9"]]
            .map(|pair| pair.map(|text| text.parse().unwrap()))
    }

    #[test]
    fn only_shared_probes_reveal_their_target() {
        for [peer, target] in test_addresses() {
            for (delivery, expected) in [
                (Delivery::Shared(CLIENT), target),
                (Delivery::Resolve, peer),
                (Delivery::Unicast(LOCAL), peer),
            ] {
                let frame = build_frame(Probe { target, delivery }, PEER, Some(peer)).unwrap();
                assert_eq!(
                    parse_frame(&frame, LOCAL),
                    Some(Observation::Candidate(expected))
                );
                for length in 0..frame.len() {
                    parse_frame(&frame[..length], LOCAL);
                }
            }
        }
    }

    #[test]
    fn only_replies_to_this_node_are_responses() {
        for [_, ip] in test_addresses() {
            let mut frame = build_announcement_frames(ip, CLIENT).pop().unwrap();
            assert_eq!(parse_frame(&frame, LOCAL), Some(Observation::Candidate(ip)));
            frame[..6].copy_from_slice(&LOCAL.octets());
            assert_eq!(
                parse_frame(&frame, LOCAL),
                Some(Observation::Response { ip, mac: CLIENT })
            );
        }
    }
}
