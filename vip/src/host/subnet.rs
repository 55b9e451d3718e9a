//! The relation of a virtual address to the node's own addresses and routes.
//!
//! Every virtual address is marked as deprecated. The mark distinguishes it from the node's own
//! addresses, whichever module has added it.

use super::netlink::{Netlink, ignore_errno};
use super::snapshot::{AssignedAddress, Snapshot, is_in_network};
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use rtnetlink::packet_route::RouteNetlinkMessage::{DelRoute, NewRoute};
use rtnetlink::packet_route::route::{RouteMessage, RouteScope};
use rustix::io::Errno;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The lowest metric of a subnet route. It is so high that the node's own routes take precedence.
/// Each address of a subnet has its own metric, so that its route can be removed separately.
pub(super) const BASE_METRIC: u32 = 0x7000_0000;

/// Returns the prefix length of a host address in the family of `ip`.
pub(crate) fn host_prefix_len(ip: IpAddr) -> u8 {
    if ip.is_ipv4() { 32 } else { 128 }
}

/// Returns true if `ip`/`prefix` is a subnet in which the interface with this index has no address
/// of the node's own. `virtual_ips` lists the virtual addresses that may not be marked yet.
pub(crate) fn is_foreign_subnet(
    ip: IpAddr,
    prefix: u8,
    index: u32,
    snapshot: &Snapshot,
    virtual_ips: &[IpAddr],
) -> bool {
    prefix < host_prefix_len(ip)
        && !snapshot.addresses.iter().any(|other| {
            is_own_address(other, ip, index)
                && !virtual_ips.contains(&other.ip)
                && is_in_network(ip, other.ip, other.prefix.min(prefix))
        })
}

/// Returns true if the kernel lists the IPv4 address `ip` before the first of the node's own.
///
/// An interface's first address is the source for routes that name no source, unless their gateway
/// is in the subnet of another address. Many programs also take it for the node's address.
pub(crate) fn precedes_own_addresses(ip: IpAddr, index: u32, snapshot: &Snapshot) -> bool {
    let addresses = || snapshot.addresses.iter();
    let position = addresses().position(|other| other.ip == ip && other.index == index);
    let first_own = addresses().position(|other| {
        is_own_address(other, ip, index)
            && !other.secondary
            && matches!(other.ip, IpAddr::V4(own) if !own.is_link_local())
    });
    ip.is_ipv4() && matches!((position, first_own), (Some(position), Some(own)) if position < own)
}

fn is_own_address(address: &AssignedAddress, virtual_ip: IpAddr, index: u32) -> bool {
    address.index == index && address.ip != virtual_ip && !address.deprecated
}

/// Adds or removes a route to the subnet of `ip`, which must be assigned. The kernel removes the
/// route together with the address, because the address is its source.
pub(super) fn set_attached_route(
    netlink: &Netlink,
    ip: Ipv4Addr,
    prefix: u8,
    index: u32,
    is_needed: bool,
) -> Result<(), Errno> {
    let route = build_ipv4_route(ip, prefix)
        .pref_source(ip)
        .output_interface(index);
    set_route(netlink, route.build(), is_needed)
}

/// Routes the subnet of `ip` to the interface `index`, or removes that route if it is `None`.
///
/// The route substitutes for the prefix route of an own address. It names no source, so the node's
/// connections keep using its own addresses, and the kernel does not remove it together with `ip`.
pub(crate) fn set_substitute_route(
    netlink: &Netlink,
    ip: IpAddr,
    prefix: u8,
    index: Option<u32>,
) -> Result<(), Errno> {
    // In a removal, the index 0 matches every interface.
    let interface = index.unwrap_or(0);
    let route = match ip {
        IpAddr::V4(ip) => build_ipv4_route(ip, prefix)
            .output_interface(interface)
            .build(),
        IpAddr::V6(ip) => build_ipv6_route(ip, prefix)
            .output_interface(interface)
            .build(),
    };
    set_route(netlink, route, index.is_some())
}

fn set_route(netlink: &Netlink, route: RouteMessage, is_needed: bool) -> Result<(), Errno> {
    if is_needed {
        netlink.execute(NewRoute(route), NLM_F_CREATE | NLM_F_REPLACE)
    } else {
        ignore_errno(Errno::SRCH, netlink.execute(DelRoute(route), 0))
    }
}

fn build_ipv4_route(ip: Ipv4Addr, prefix: u8) -> RouteMessageBuilder<Ipv4Addr> {
    let host_mask = u32::MAX.checked_shr(u32::from(prefix)).unwrap_or(0);
    RouteMessageBuilder::<Ipv4Addr>::new_static()
        .destination_prefix(Ipv4Addr::from_bits(ip.to_bits() & !host_mask), prefix)
        .scope(RouteScope::Link)
        .priority(BASE_METRIC | (ip.to_bits() & host_mask))
}

fn build_ipv6_route(ip: Ipv6Addr, prefix: u8) -> RouteMessageBuilder<Ipv6Addr> {
    let host_mask = u128::MAX.checked_shr(u32::from(prefix)).unwrap_or(0);
    RouteMessageBuilder::<Ipv6Addr>::new_static()
        .destination_prefix(Ipv6Addr::from_bits(ip.to_bits() & !host_mask), prefix)
        .priority(BASE_METRIC | (ip.to_bits() & 0x0fff_ffff) as u32)
}
