//! Reads the MTU of an interface. Unlike sysfs, netlink describes the network namespace of the
//! calling thread.

use super::rules::LocalAddress;
use crate::query::{NLM_F_ACK, find_attribute, open_socket, run_query};

const RTM_GETLINK: u16 = 18;
const IFLA_MTU: u16 = 4;
/// The size of `struct ifinfomsg`.
const LINK_HEADER_LEN: usize = 16;

/// Returns the MTU of the interface of `local`, or `None` if it is missing or cannot be queried.
pub(super) fn read_mtu(local: &LocalAddress) -> Option<u32> {
    let mut request = [0_u8; LINK_HEADER_LEN];
    request[4..8].copy_from_slice(&local.interface_index?.to_ne_bytes());
    let socket = open_socket(None).ok()?;
    let mut mtu = None;
    run_query(&socket, RTM_GETLINK, NLM_F_ACK, &request, |response| {
        mtu = parse_mtu(response);
    })
    .ok()?;
    mtu
}

fn parse_mtu(response: &[u8]) -> Option<u32> {
    let value = find_attribute(response.get(LINK_HEADER_LEN..)?, IFLA_MTU)?;
    Some(u32::from_ne_bytes(*value.first_chunk::<4>()?))
}
