//! Looks up the routes that replies from a virtual address take, and lists gateways and neighbours.
//!
//! A lookup is cheap whatever the size of the routing table, and takes policy rules, multipath
//! routes and blackhole routes into account.

use super::netlink::Netlink;
use super::snapshot::is_in_network;
use super::subnet::host_prefix_len;
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_core::Parseable;
use rtnetlink::packet_route::RouteNetlinkMessage::{GetNeighbour, GetRoute};
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState,
};
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteMessage, RouteType};
use rustix::io::Errno;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The maximum number of entries read from a neighbour or routing table.
const MAX_TABLE_ENTRIES: usize = 1024;
/// Addresses that are reserved for documentation, and therefore match only a default route.
const REMOTE_V4: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 77);
const REMOTE_V6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 0x77);

/// The result of a route lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// There is no route, or it discards the packet.
    Missing,
    /// The destination is an address of this node, or a broadcast address.
    Local,
    /// The destination is on one of this node's links.
    Direct,
    /// The packet goes to a gateway on the interface with this index.
    Gateway { index: u32 },
}

/// The routes on which the clients of a virtual address depend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientRoutes {
    /// The route to the address itself. Its packets are delivered only if this is [`Route::Local`].
    pub inbound: Route,
    /// The route to another host of its subnet, or `None` if no such host can exist.
    pub subnet: Option<Route>,
    /// The route to a host for which only a default route applies.
    pub remote: Route,
}

/// Looks up the routes of the virtual address `ip`/`prefix`, which must be assigned to this node.
pub fn look_up_client_routes(ip: IpAddr, prefix: u8) -> io::Result<ClientRoutes> {
    let netlink = Netlink::open()?;
    let mut subnet = None;
    for bits in 1..8_u8 {
        let neighbor = match ip {
            IpAddr::V4(ip) => IpAddr::V4(Ipv4Addr::from_bits(ip.to_bits() ^ u32::from(bits))),
            IpAddr::V6(ip) => IpAddr::V6(Ipv6Addr::from_bits(ip.to_bits() ^ u128::from(bits))),
        };
        if subnet.is_none() && is_in_network(neighbor, ip, prefix) {
            let route = look_up_route(&netlink, ip, neighbor)?;
            subnet = (route != Route::Local).then_some(route);
        }
    }
    Ok(ClientRoutes {
        inbound: look_up_route(&netlink, ip, ip)?,
        subnet,
        remote: look_up_route(&netlink, ip, choose_remote_address(ip))?,
    })
}

fn choose_remote_address(source: IpAddr) -> IpAddr {
    match source {
        IpAddr::V4(_) => IpAddr::V4(REMOTE_V4),
        IpAddr::V6(_) => IpAddr::V6(REMOTE_V6),
    }
}

/// Returns the next hop of the default route for packets from `source`, if there is one.
pub fn look_up_default_gateway(source: IpAddr) -> io::Result<Option<IpAddr>> {
    let parse = |payload: &[u8]| Some(parse_gateway(payload).map(|gateway| gateway.ip));
    let remote = choose_remote_address(source);
    Ok(query_route(&Netlink::open()?, source, remote, parse)?.flatten())
}

pub(super) fn look_up_route(
    netlink: &Netlink,
    source: IpAddr,
    destination: IpAddr,
) -> Result<Route, Errno> {
    Ok(query_route(netlink, source, destination, parse_route)?.unwrap_or(Route::Missing))
}

/// Returns `None` if there is no route, or if it discards the packet.
fn query_route<T>(
    netlink: &Netlink,
    source: IpAddr,
    destination: IpAddr,
    parse: impl Fn(&[u8]) -> Option<T>,
) -> Result<Option<T>, Errno> {
    if source.is_ipv4() != destination.is_ipv4() {
        return Err(Errno::AFNOSUPPORT);
    }

    let prefix = host_prefix_len(source);
    let request = RouteMessageBuilder::<IpAddr>::new()
        .destination_prefix(destination, prefix)
        .source_prefix(source, prefix);
    match netlink.get(GetRoute(request.build()), parse) {
        // The last three are the results of unreachable, prohibit and blackhole routes.
        Err(Errno::NETUNREACH | Errno::HOSTUNREACH | Errno::ACCESS | Errno::INVAL) => Ok(None),
        other => other.map(Some),
    }
}

fn parse_route(payload: &[u8]) -> Option<Route> {
    let route = RouteMessage::parse(payload).ok()?;
    let (mut index, mut has_gateway) = (None, false);
    for attribute in route.attributes {
        match attribute {
            RouteAttribute::Oif(value) => index = Some(value),
            RouteAttribute::Gateway(_) | RouteAttribute::Via(_) => has_gateway = true,
            _ => {}
        }
    }
    Some(match route.header.kind {
        RouteType::Unicast if has_gateway => Route::Gateway { index: index? },
        RouteType::Unicast => Route::Direct,
        _ => Route::Local,
    })
}

/// How the kernel knows of a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostKind {
    /// It is the next hop of a route.
    Gateway,
    /// The neighbour table has its MAC address.
    Resolved,
    /// The kernel has requested its MAC address, and has received no response.
    Unresolved,
}

/// A host that the kernel knows on one of this node's links.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KnownHost {
    /// The index of the interface.
    pub index: u32,
    pub ip: IpAddr,
    pub kind: HostKind,
}

/// Reads the gateways and the entries of the neighbour tables.
pub fn read_known_hosts() -> Result<Vec<KnownHost>, Errno> {
    let mut hosts = Vec::new();
    for table in [
        RouteMessageBuilder::<Ipv4Addr>::new().build(),
        RouteMessageBuilder::<Ipv6Addr>::new().build(),
    ] {
        let request = GetRoute(table);
        hosts.extend(Netlink::open()?.dump_first(MAX_TABLE_ENTRIES, request, parse_gateway)?);
    }
    let request = GetNeighbour(NeighbourMessage::default());
    hosts.extend(Netlink::open()?.dump_first(MAX_TABLE_ENTRIES, request, parse_neighbor)?);
    Ok(hosts)
}

fn parse_gateway(payload: &[u8]) -> Option<KnownHost> {
    let route = RouteMessage::parse(payload).ok()?;
    let (mut index, mut ip) = (None, None);
    for attribute in &route.attributes {
        match attribute {
            RouteAttribute::Oif(value) => index = Some(*value),
            RouteAttribute::Gateway(RouteAddress::Inet(value)) => ip = Some(IpAddr::V4(*value)),
            RouteAttribute::Gateway(RouteAddress::Inet6(value)) => ip = Some(IpAddr::V6(*value)),
            _ => {}
        }
    }
    Some(KnownHost {
        index: index?,
        ip: ip?,
        kind: HostKind::Gateway,
    })
}

fn parse_neighbor(payload: &[u8]) -> Option<KnownHost> {
    let entry = NeighbourMessage::parse(payload).ok()?;
    let kind = match entry.header.state {
        NeighbourState::Reachable | NeighbourState::Stale | NeighbourState::Delay => {
            HostKind::Resolved
        }
        NeighbourState::Incomplete | NeighbourState::Failed => HostKind::Unresolved,
        _ => return None,
    };
    let ip = entry
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            NeighbourAttribute::Destination(NeighbourAddress::Inet(ip)) => Some(IpAddr::V4(*ip)),
            NeighbourAttribute::Destination(NeighbourAddress::Inet6(ip)) => Some(IpAddr::V6(*ip)),
            _ => None,
        })?;
    Some(KnownHost {
        index: entry.header.ifindex,
        ip,
        kind,
    })
}
