//! Looks up the routes that replies from a virtual address take, and filters route notifications.
//!
//! A lookup is cheap whatever the size of the routing table, and takes policy rules, multipath
//! routes and blackhole routes into account.

use crate::interface::is_in_network;
use crate::query::{NLM_F_ACK, append_attribute, find_attribute, open_socket, run_query};
use crate::subnet::host_prefix_len;
use rustix::io::Errno;
use socket2::{SockFilter, SockRef};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsFd, OwnedFd};

// Constants from `linux/socket.h` and `linux/rtnetlink.h`.
const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const RTM_NEWROUTE: u16 = 24;
const RTM_DELROUTE: u16 = 25;
const RTM_GETROUTE: u16 = 26;
const RTA_DST: u16 = 1;
const RTA_SRC: u16 = 2;
const RTA_OIF: u16 = 4;
const RTA_GATEWAY: u16 = 5;
const RTA_VIA: u16 = 18;
const RTN_UNICAST: u8 = 1;
const RTPROT_STATIC: u32 = 4;
/// The size of `struct rtmsg`, and the offset of its route type.
const RTMSG_LEN: usize = 12;
const RTMSG_TYPE_OFFSET: usize = 7;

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
    let socket = open_socket(None)?;
    let mut subnet = None;
    for bits in 1..8_u8 {
        let neighbor = match ip {
            IpAddr::V4(ip) => IpAddr::V4(Ipv4Addr::from_bits(ip.to_bits() ^ u32::from(bits))),
            IpAddr::V6(ip) => IpAddr::V6(Ipv6Addr::from_bits(ip.to_bits() ^ u128::from(bits))),
        };
        if subnet.is_none() && is_in_network(neighbor, ip, prefix) {
            let route = look_up_route(&socket, ip, neighbor)?;
            subnet = (route != Route::Local).then_some(route);
        }
    }
    let remote = match ip {
        IpAddr::V4(_) => IpAddr::V4(REMOTE_V4),
        IpAddr::V6(_) => IpAddr::V6(REMOTE_V6),
    };
    Ok(ClientRoutes {
        inbound: look_up_route(&socket, ip, ip)?,
        subnet,
        remote: look_up_route(&socket, ip, remote)?,
    })
}

fn look_up_route(socket: &OwnedFd, source: IpAddr, destination: IpAddr) -> io::Result<Route> {
    let family = if source.is_ipv4() { AF_INET } else { AF_INET6 };
    let mut body = vec![family, host_prefix_len(source), host_prefix_len(source)];
    body.resize(RTMSG_LEN, 0);
    for (kind, ip) in [(RTA_DST, destination), (RTA_SRC, source)] {
        match ip {
            IpAddr::V4(ip) => append_attribute(&mut body, kind, &ip.octets()),
            IpAddr::V6(ip) => append_attribute(&mut body, kind, &ip.octets()),
        }
    }
    let mut route = None;
    let result = run_query(socket, RTM_GETROUTE, NLM_F_ACK, &body, |response| {
        route = parse_route(response);
    });
    match result {
        Ok(()) => route.ok_or_else(|| io::Error::from(io::ErrorKind::InvalidData)),
        // The last three are the results of unreachable, prohibit and blackhole routes.
        Err(Errno::NETUNREACH | Errno::HOSTUNREACH | Errno::ACCESS | Errno::INVAL) => {
            Ok(Route::Missing)
        }
        Err(err) => Err(err.into()),
    }
}

fn parse_route(response: &[u8]) -> Option<Route> {
    let attributes = response.get(RTMSG_LEN..)?;
    if response[RTMSG_TYPE_OFFSET] != RTN_UNICAST {
        return Some(Route::Local);
    }
    let has = |kind: u16| find_attribute(attributes, kind).is_some();
    if !has(RTA_GATEWAY) && !has(RTA_VIA) {
        return Some(Route::Direct);
    }
    let index = find_attribute(attributes, RTA_OIF)?.first_chunk::<4>()?;
    Some(Route::Gateway {
        index: u32::from_ne_bytes(*index),
    })
}

/// Makes the kernel discard the notifications of routes that a routing daemon maintains, except
/// default routes. A host with a full BGP table would otherwise receive thousands per second. The
/// socket must not be used for queries.
pub(crate) fn ignore_dynamic_routes(socket: &impl AsFd) -> io::Result<()> {
    const LOAD_HALF: u16 = 0x28;
    const LOAD_BYTE: u16 = 0x30;
    const JUMP_IF_EQUAL: u16 = 0x15;
    const JUMP_IF_GREATER: u16 = 0x25;
    const RETURN: u16 = 0x06;
    // The filter loads in network byte order, but netlink uses that of the host.
    let as_loaded = |kind: u16| u32::from(u16::from_be_bytes(kind.to_ne_bytes()));
    SockRef::from(socket).attach_filter(&[
        SockFilter::new(LOAD_HALF, 0, 0, 4), // Message type
        SockFilter::new(JUMP_IF_EQUAL, 1, 0, as_loaded(RTM_NEWROUTE)),
        SockFilter::new(JUMP_IF_EQUAL, 0, 4, as_loaded(RTM_DELROUTE)),
        SockFilter::new(LOAD_BYTE, 0, 0, 17), // Prefix length of the destination
        SockFilter::new(JUMP_IF_EQUAL, 2, 0, 0),
        SockFilter::new(LOAD_BYTE, 0, 0, 21), // Routing protocol
        SockFilter::new(JUMP_IF_GREATER, 1, 0, RTPROT_STATIC),
        SockFilter::new(RETURN, 0, 0, u32::MAX),
        SockFilter::new(RETURN, 0, 0, 0),
    ])
}
