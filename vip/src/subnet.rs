//! The relation of a virtual address to the node's own addresses and routes (ADR 80).
//!
//! Every virtual address is marked as deprecated. The mark distinguishes it from the node's own
//! addresses, whichever module has added it.

use crate::interface::{AddressError, AssignedAddress, Netlink, Snapshot, is_errno, is_in_network};
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_core::{NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage, RouteScope};
use rustix::io::Errno;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The lowest metric of a subnet route. It is so high that the node's own routes take precedence.
pub const BASE_METRIC: u32 = 0x7000_0000;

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

/// Adds the route to the subnet of `ip`, which must be assigned. The kernel removes the route
/// together with the address, because the address is its source.
pub(crate) async fn add_route(
    netlink: &Netlink,
    ip: Ipv4Addr,
    prefix: u8,
    index: u32,
) -> Result<(), AddressError> {
    let request = netlink.handle.route().add(build_route(ip, prefix, index));
    Ok(request.replace().execute().await?)
}

/// Removes the route that [`add_route`] has added, if it exists.
pub(crate) async fn remove_route(
    netlink: &Netlink,
    ip: Ipv4Addr,
    prefix: u8,
    index: u32,
) -> Result<(), AddressError> {
    let request = netlink.handle.route().del(build_route(ip, prefix, index));
    match request.execute().await {
        Err(err) if !is_errno(&err, Errno::SRCH) => Err(err.into()),
        _ => Ok(()),
    }
}

/// Adds or removes a substitute for the prefix route of an own IPv6 address that is missing. The
/// kernel does not remove it together with `ip`. Does nothing for an IPv4 address.
pub(crate) async fn set_substitute_route(
    netlink: &Netlink,
    ip: IpAddr,
    prefix: u8,
    index: u32,
    is_needed: bool,
) -> Result<(), AddressError> {
    let IpAddr::V6(ip) = ip else { return Ok(()) };
    let host_mask = u128::MAX.checked_shr(u32::from(prefix)).unwrap_or(0);
    let route = RouteMessageBuilder::<Ipv6Addr>::new()
        .destination_prefix(Ipv6Addr::from_bits(ip.to_bits() & !host_mask), prefix)
        .output_interface(index)
        // Each address of a subnet has its own route, so that it can be removed separately.
        .priority(BASE_METRIC | (ip.to_bits() & 0x0fff_ffff) as u32)
        .build();
    if is_needed {
        return Ok(netlink
            .handle
            .route()
            .add(route)
            .replace()
            .execute()
            .await?);
    }
    match netlink.handle.route().del(route).execute().await {
        Err(err) if !is_errno(&err, Errno::SRCH) => Err(err.into()),
        _ => Ok(()),
    }
}

/// Returns true if a notification reports a change of a route, other than the removal of one that
/// this module has added.
pub(crate) fn is_unrelated_route_change(message: &NetlinkMessage<RouteNetlinkMessage>) -> bool {
    match &message.payload {
        NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewRoute(_)) => true,
        NetlinkPayload::InnerMessage(RouteNetlinkMessage::DelRoute(route)) => {
            !route.attributes.iter().any(|attribute| {
                matches!(attribute, RouteAttribute::Priority(metric) if *metric >= BASE_METRIC)
            })
        }
        _ => false,
    }
}

fn build_route(ip: Ipv4Addr, prefix: u8, index: u32) -> RouteMessage {
    let host_mask = u32::MAX.checked_shr(u32::from(prefix)).unwrap_or(0);
    RouteMessageBuilder::<Ipv4Addr>::new()
        .destination_prefix(Ipv4Addr::from_bits(ip.to_bits() & !host_mask), prefix)
        .pref_source(ip)
        .output_interface(index)
        .scope(RouteScope::Link)
        // Each address of a subnet has its own route, so that it can be removed separately.
        .priority(BASE_METRIC | (ip.to_bits() & host_mask))
        .build()
}
