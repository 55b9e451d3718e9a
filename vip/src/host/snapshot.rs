//! Lists this node's network interfaces and addresses, and selects the interface for a virtual
//! address.

use super::netlink::{Netlink, find_attribute};
use pnet_base::MacAddr;
use rtnetlink::packet_core::{Parseable, parse_mac, parse_string, parse_u32};
use rtnetlink::packet_route::RouteNetlinkMessage::{GetAddress, GetLink};
use rtnetlink::packet_route::address::{
    AddressAttribute, AddressFlags, AddressHeaderFlags, AddressMessage,
};
use rtnetlink::packet_route::link::{LinkFlags, LinkHeader, LinkLayerType, LinkMessage};
use rustix::io::Errno;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

// Constants from `linux/if_link.h`.
const IFLA_ADDRESS: u16 = 1;
const IFLA_IFNAME: u16 = 3;
const IFLA_MTU: u16 = 4;
/// The size of `struct ifinfomsg`, which precedes the attributes.
const LINK_HEADER_LEN: usize = 16;

/// The state of an interface at the time of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interface {
    pub name: String,
    /// The kernel's interface index. It changes if the interface is removed and recreated.
    pub index: u32,
    /// The Ethernet address. `None` for interfaces on which nothing is announced (loopback,
    /// tunnels).
    pub mac: Option<MacAddr>,
    /// True if the interface is administratively up.
    pub up: bool,
    /// True if the link has a carrier.
    pub carrier: bool,
    /// True for a loopback interface.
    pub loopback: bool,
    pub mtu: u32,
}

/// An address that is assigned to an interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AssignedAddress {
    /// The IP address.
    pub ip: IpAddr,
    /// The prefix length of its network.
    pub prefix: u8,
    /// The index of its interface.
    pub index: u32,
    /// True for a secondary IPv4 address. The kernel removes it together with the primary address
    /// of its network, unless `promote_secondaries` is set.
    pub secondary: bool,
    /// False while duplicate address detection is running, or if it has failed.
    pub usable: bool,
    /// True if the preferred lifetime is zero, as it is for every virtual address.
    pub deprecated: bool,
    /// The broadcast address (IPv4 only).
    pub broadcast: Option<Ipv4Addr>,
}

/// All interfaces and addresses of this node at one time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Snapshot {
    pub interfaces: Vec<Interface>,
    pub addresses: Vec<AssignedAddress>,
}

/// The reason why no interface could be selected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FindError {
    /// No interface is in the address's network.
    #[error(
        "no interface of this node has an address in the same subnet; correct the virtual IP, or \
         specify the interface with `interface` in module.toml"
    )]
    NoMatch,
    /// The only matching interfaces are down.
    #[error("interface {0} is in the same subnet, but is down; bring it up")]
    Down(String),
    /// Several interfaces match equally well.
    #[error(
        "several interfaces ({}) have addresses in the same subnet; choose one with `interface` \
         in module.toml",
        .0.join(", ")
    )]
    Ambiguous(Vec<String>),
    /// The specified interface does not exist.
    #[error("interface {name} does not exist; this node has {}", .available.join(", "))]
    Unknown {
        /// The requested name.
        name: String,
        /// The names of the existing interfaces.
        available: Vec<String>,
    },
    /// The specified interface is down.
    #[error("interface {0} is down; bring it up")]
    NamedDown(String),
}

impl Snapshot {
    /// Reads the interfaces and addresses of the calling thread's network namespace.
    pub fn read() -> Result<Snapshot, Errno> {
        Snapshot::read_from(&Netlink::open()?)
    }

    pub(crate) fn read_from(netlink: &Netlink) -> Result<Snapshot, Errno> {
        Ok(Snapshot {
            interfaces: netlink.dump(GetLink(LinkMessage::default()), parse_link)?,
            addresses: netlink.dump(GetAddress(AddressMessage::default()), parse_address)?,
        })
    }

    /// Returns the interface with this index.
    pub fn interface_by_index(&self, index: u32) -> Option<&Interface> {
        self.interfaces
            .iter()
            .find(|interface| interface.index == index)
    }

    /// Returns the interface called `name`.
    pub fn interface_by_name(&self, name: &str) -> Option<&Interface> {
        self.interfaces
            .iter()
            .find(|interface| interface.name == name)
    }

    /// Returns true if `ip` is assigned to the interface with this index.
    pub fn has_address(&self, ip: IpAddr, index: u32) -> bool {
        self.addresses
            .iter()
            .any(|address| address.ip == ip && address.index == index)
    }

    /// Returns the interfaces from which the virtual address `ip` must be removed. It was added to
    /// the interface `name`, which may have been renamed since. On other interfaces, only a
    /// deprecated address counts, because any other was not added as a virtual address.
    pub(crate) fn list_interfaces_with_virtual_ip(
        &self,
        ip: IpAddr,
        name: &str,
    ) -> Vec<&Interface> {
        let has_virtual_ip = |interface: &&Interface| {
            self.addresses.iter().any(|address| {
                address.ip == ip
                    && address.index == interface.index
                    && (interface.name == name || (address.deprecated && !interface.loopback))
            })
        };
        self.interfaces.iter().filter(has_virtual_ip).collect()
    }

    /// Selects the interface for `ip`: the one named `interface_name`, or else the one that has an
    /// address in the same network. Addresses in `ignored` are not considered; they are other
    /// virtual addresses, which may be on any interface.
    pub fn select_interface(
        &self,
        ip: IpAddr,
        interface_name: Option<&str>,
        ignored: &[IpAddr],
    ) -> Result<&Interface, FindError> {
        match interface_name {
            Some(name) => self.select_interface_by_name(name),
            None => self.select_interface_by_network(ip, ignored),
        }
    }

    /// Returns a link-local address of the interface, for use as the source of neighbour
    /// solicitations.
    pub fn find_link_local_address(&self, index: u32) -> Option<Ipv6Addr> {
        self.addresses
            .iter()
            .filter(|address| address.index == index)
            .find_map(|address| match address.ip {
                IpAddr::V6(ip) if ip.is_unicast_link_local() => Some(ip),
                _ => None,
            })
    }

    /// Returns all Ethernet addresses of this node. A reply from one of them is not an address
    /// conflict, because Linux responds to ARP for all its addresses on every interface in a
    /// network.
    pub fn list_mac_addresses(&self) -> Vec<MacAddr> {
        self.interfaces
            .iter()
            .filter_map(|interface| interface.mac)
            .collect()
    }

    fn select_interface_by_name(&self, name: &str) -> Result<&Interface, FindError> {
        match self.interface_by_name(name) {
            Some(interface) if interface.up => Ok(interface),
            Some(_) => Err(FindError::NamedDown(name.to_owned())),
            None => {
                let available = self
                    .interfaces
                    .iter()
                    .map(|interface| interface.name.clone())
                    .collect();
                Err(FindError::Unknown {
                    name: name.to_owned(),
                    available,
                })
            }
        }
    }

    /// Selects the interface by longest prefix match, as in routing. A matching interface that
    /// already has the virtual address keeps it, so that a restart of the daemon does not move it.
    fn select_interface_by_network(
        &self,
        ip: IpAddr,
        ignored: &[IpAddr],
    ) -> Result<&Interface, FindError> {
        let mut best: Vec<&Interface> = Vec::new();
        let mut best_rank = (false, 0);
        let mut down = None;
        for address in &self.addresses {
            if address.ip == ip
                || ignored.contains(&address.ip)
                || !is_in_network(ip, address.ip, address.prefix)
            {
                continue;
            }
            let Some(interface) = self.interface_by_index(address.index) else {
                continue;
            };
            if interface.loopback {
                continue;
            }
            if !interface.up {
                down = Some(interface.name.clone());
                continue;
            }
            let is_holder = self
                .addresses
                .iter()
                .any(|held| held.ip == ip && held.index == interface.index && held.deprecated);
            let rank = (is_holder, address.prefix);
            if rank > best_rank {
                best_rank = rank;
                best.clear();
            }
            if rank == best_rank
                && !best
                    .iter()
                    .any(|candidate| candidate.index == interface.index)
            {
                best.push(interface);
            }
        }
        match (best.as_slice(), down) {
            ([only], _) => Ok(only),
            ([], Some(name)) => Err(FindError::Down(name)),
            ([], None) => Err(FindError::NoMatch),
            (several, _) => Err(FindError::Ambiguous(
                several
                    .iter()
                    .map(|interface| interface.name.clone())
                    .collect(),
            )),
        }
    }
}

/// Returns true if `ip` is in the network `other`/`prefix`. A zero or full-length prefix does not
/// count as a network.
pub fn is_in_network(ip: IpAddr, other: IpAddr, prefix: u8) -> bool {
    match (ip, other) {
        (IpAddr::V4(a), IpAddr::V4(b)) => {
            (1..32).contains(&prefix) && (a.to_bits() ^ b.to_bits()) >> (32 - prefix) == 0
        }
        (IpAddr::V6(a), IpAddr::V6(b)) => {
            (1..128).contains(&prefix) && (a.to_bits() ^ b.to_bits()) >> (128 - prefix) == 0
        }
        _ => false,
    }
}

/// Decodes only the required attributes. A link has dozens, which grow with each kernel version,
/// and one that cannot be decoded must not hide the interface.
fn parse_link(payload: &[u8]) -> Option<Interface> {
    let header = LinkHeader::parse(payload).ok()?;
    let attribute = |kind| find_attribute(payload.get(LINK_HEADER_LEN..)?, kind);
    let flags = header.flags;
    let is_ethernet =
        header.link_layer_type == LinkLayerType::Ether && !flags.contains(LinkFlags::NoArp);
    let mac = attribute(IFLA_ADDRESS).and_then(|bytes| parse_mac(bytes).ok());
    Some(Interface {
        name: parse_string(attribute(IFLA_IFNAME)?).ok()?,
        index: header.index,
        mac: mac.filter(|_| is_ethernet).map(MacAddr::from),
        up: flags.contains(LinkFlags::Up),
        carrier: flags.contains(LinkFlags::LowerUp),
        loopback: flags.contains(LinkFlags::Loopback),
        mtu: parse_u32(attribute(IFLA_MTU)?).ok()?,
    })
}

fn parse_address(payload: &[u8]) -> Option<AssignedAddress> {
    let message = AddressMessage::parse(payload).ok()?;
    let (mut address, mut local, mut broadcast, mut flags) =
        (None, None, None, AddressFlags::empty());
    for attribute in &message.attributes {
        match attribute {
            AddressAttribute::Address(ip) => address = Some(*ip),
            AddressAttribute::Local(ip) => local = Some(*ip),
            AddressAttribute::Broadcast(ip) => broadcast = Some(*ip),
            AddressAttribute::Flags(value) => flags = *value,
            _ => {}
        }
    }
    Some(AssignedAddress {
        // On a point-to-point link, `Address` is the peer's address.
        ip: local.or(address)?,
        prefix: message.header.prefix_len,
        index: message.header.index,
        secondary: message.header.flags.contains(AddressHeaderFlags::Secondary)
            && address.is_some_and(|ip: IpAddr| ip.is_ipv4()),
        usable: !flags.intersects(AddressFlags::Tentative | AddressFlags::DadFailed),
        deprecated: flags.contains(AddressFlags::Deprecated),
        broadcast,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn make_interface(name: &str, index: u32, up: bool) -> Interface {
        Interface {
            name: name.into(),
            index,
            mac: None,
            up,
            carrier: up,
            loopback: name == "lo",
            mtu: 1500,
        }
    }

    fn make_assigned_address(text: &str, prefix: u8, index: u32) -> AssignedAddress {
        AssignedAddress {
            ip: parse_ip(text),
            prefix,
            index,
            secondary: false,
            usable: true,
            deprecated: false,
            broadcast: None,
        }
    }

    fn make_sample_snapshot() -> Snapshot {
        Snapshot {
            interfaces: vec![
                make_interface("lo", 1, true),
                make_interface("eth0", 2, true),
                make_interface("eth1", 3, true),
                make_interface("eth2", 4, false),
            ],
            addresses: vec![
                make_assigned_address("127.0.0.1", 8, 1),
                make_assigned_address("10.0.0.1", 24, 2),
                make_assigned_address("10.0.0.2", 24, 2),
                make_assigned_address("fd00::1", 64, 2),
                make_assigned_address("10.0.1.1", 24, 3),
                make_assigned_address("10.9.0.1", 24, 4),
            ],
        }
    }

    #[test]
    fn interface_is_selected_by_network() {
        let node = make_sample_snapshot();
        assert_eq!(
            node.select_interface(parse_ip("10.0.0.100"), None, &[])
                .unwrap()
                .name,
            "eth0"
        );
        assert_eq!(
            node.select_interface(parse_ip("10.0.1.100"), None, &[])
                .unwrap()
                .name,
            "eth1"
        );
        assert_eq!(
            node.select_interface(parse_ip("fd00::64"), None, &[])
                .unwrap()
                .name,
            "eth0"
        );
        assert_eq!(
            node.select_interface(parse_ip("10.5.0.1"), None, &[]),
            Err(FindError::NoMatch)
        );
        assert_eq!(
            node.select_interface(parse_ip("127.0.0.9"), None, &[]),
            Err(FindError::NoMatch),
            "the loopback interface must not be selected"
        );
        assert_eq!(
            node.select_interface(parse_ip("10.9.0.100"), None, &[]),
            Err(FindError::Down("eth2".into()))
        );
    }

    #[test]
    fn longest_prefix_wins_and_tie_is_an_error() {
        let mut node = make_sample_snapshot();
        node.addresses
            .push(make_assigned_address("10.0.200.1", 16, 3));
        assert_eq!(
            node.select_interface(parse_ip("10.0.0.100"), None, &[])
                .unwrap()
                .name,
            "eth0"
        );
        node.addresses
            .push(make_assigned_address("10.0.0.7", 24, 3));
        assert_eq!(
            node.select_interface(parse_ip("10.0.0.100"), None, &[]),
            Err(FindError::Ambiguous(vec!["eth0".into(), "eth1".into()]))
        );
        assert_eq!(
            node.select_interface(parse_ip("10.0.0.100"), Some("eth1"), &[])
                .unwrap()
                .name,
            "eth1"
        );
        assert_eq!(
            node.select_interface(parse_ip("10.0.0.100"), None, &[parse_ip("10.0.0.7")])
                .unwrap()
                .name,
            "eth0",
            "an ignored virtual address must not affect the selection"
        );
    }

    #[test]
    fn virtual_address_itself_is_ignored_when_selecting_interface() {
        let mut node = make_sample_snapshot();
        node.addresses = vec![make_assigned_address("10.0.0.100", 24, 3)];
        assert_eq!(
            node.select_interface(parse_ip("10.0.0.100"), None, &[]),
            Err(FindError::NoMatch)
        );
    }

    #[test]
    fn named_interface_must_exist_and_be_up() {
        let node = make_sample_snapshot();
        assert_eq!(
            node.select_interface(parse_ip("192.0.2.1"), Some("eth0"), &[])
                .unwrap()
                .index,
            2
        );
        assert_eq!(
            node.select_interface(parse_ip("192.0.2.1"), Some("eth2"), &[]),
            Err(FindError::NamedDown("eth2".into()))
        );
        let err = node
            .select_interface(parse_ip("192.0.2.1"), Some("eth7"), &[])
            .unwrap_err()
            .to_string();
        assert_eq!(
            err,
            "interface eth7 does not exist; this node has lo, eth0, eth1, eth2"
        );
    }

    #[test]
    fn subnet_match_compares_prefix_and_address_family() {
        assert!(is_in_network(
            parse_ip("10.0.0.9"),
            parse_ip("10.0.0.1"),
            24
        ));
        assert!(!is_in_network(
            parse_ip("10.0.1.9"),
            parse_ip("10.0.0.1"),
            24
        ));
        assert!(!is_in_network(
            parse_ip("10.0.0.1"),
            parse_ip("10.0.0.1"),
            32
        ));
        assert!(!is_in_network(
            parse_ip("10.0.0.1"),
            parse_ip("10.0.0.1"),
            0
        ));
        assert!(
            !is_in_network(parse_ip("10.0.0.1"), parse_ip("10.0.0.1"), 200),
            "an invalid prefix is not a network"
        );
        assert!(!is_in_network(
            parse_ip("fd00::1"),
            parse_ip("10.0.0.1"),
            24
        ));
        assert!(is_in_network(
            parse_ip("fd00::ffff:1"),
            parse_ip("fd00::1"),
            64
        ));
    }
}
