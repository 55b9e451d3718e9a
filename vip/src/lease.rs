//! Leased addresses, which the kernel removes unless a process renews their lifetime (ADR 73).
//!
//! The kernel has no request that only updates an address: `NLM_F_REPLACE` creates a missing one.
//! A renewal therefore compares the creation time before and after, and removes an address that it
//! has created by accident.
//!
//! Every engine lists all addresses of the node for each renewal. The messages are therefore
//! decoded here, because a full decoding with `rtnetlink` would be too costly with many modules.

use crate::address::Address;
pub use crate::address::LIFETIME_SECS;
use crate::interface::{AddressError, Netlink};
use crate::reset::{RESET_TIMEOUT, reset_connections};
use rtnetlink::packet_core::{NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::address::AddressAttribute;
use rustix::io::{Errno, retry_on_intr};
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, sendto, socket_with,
};
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

/// The interval at which the holder of a lease must call [`Renewer::renew`].
pub const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum size of a datagram in a netlink dump, in bytes.
const BUFFER_SIZE: usize = 32 << 10;
const HEADER_LEN: usize = 16;
/// The size of `struct ifaddrmsg`.
const ADDRESS_HEADER_LEN: usize = 8;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const RTM_NEWADDR: u16 = 20;
const RTM_DELADDR: u16 = 21;
const RTM_GETADDR: u16 = 22;
const NLM_F_REQUEST: u16 = 1;
const NLM_F_ACK: u16 = 4;
const NLM_F_REPLACE: u16 = 0x100;
const NLM_F_DUMP: u16 = 0x300;
const IFA_ADDRESS: u16 = 1;
const IFA_LOCAL: u16 = 2;
const IFA_CACHEINFO: u16 = 6;
const IFA_FLAGS: u16 = 8;
const IFA_F_NODAD: u32 = 2;
const IFA_F_NOPREFIXROUTE: u32 = 0x200;
const INET: u8 = 2;
const INET6: u8 = 10;

/// Describes the process that renews a module's addresses while the manager is not running.
#[derive(Clone)]
pub struct Lease {
    /// The addresses that the process renews. Other addresses get no lifetime.
    pub ips: Vec<IpAddr>,
    /// Returns true if this node may still serve. It is called before a lost address is restored,
    /// and must return within a bounded time.
    pub may_serve: Arc<dyn Fn() -> bool + Send + Sync>,
}

/// An address with a lifetime, as the kernel lists it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LeasedAddress {
    ip: IpAddr,
    prefix: u8,
    index: u32,
    remaining_secs: u32,
    /// The creation time, in hundredths of a second since the boot. A renewal does not change it.
    created: u32,
}

/// Renews leased addresses. It performs no disk I/O.
#[derive(Default)]
pub struct Renewer {
    /// Kept open, so that a renewal also works in a process that has run out of descriptors.
    socket: Option<OwnedFd>,
}

impl Renewer {
    /// Renews those of `ips` that are leased and expire within `threshold_secs`. Absent and
    /// permanent addresses are left as they are.
    pub fn renew(&mut self, ips: &[IpAddr], threshold_secs: u32) -> Result<(), Errno> {
        if ips.is_empty() {
            return Ok(());
        }
        // After an error, the socket may hold part of a response, so it is not reused.
        let socket = self.socket.take().map_or_else(open_socket, Ok)?;
        let mut due = list_leased_addresses(&socket, ips)?;
        // An address with its full lifetime may be too new to be identified by its creation time.
        let due_range = 1..=threshold_secs.min(LIFETIME_SECS - 1);
        due.retain(|address| due_range.contains(&address.remaining_secs));
        renew_listed_addresses(&socket, &due)?;
        self.socket = Some(socket);
        Ok(())
    }
}

/// Removes those of `ips` that are leased, and returns them. The TCP connections of the addresses
/// in `reset` are reset first. Must not be called inside a tokio runtime.
pub fn remove_leased_addresses(
    ips: &[IpAddr],
    reset: &[IpAddr],
) -> Result<Vec<Address>, AddressError> {
    let leased = open_socket()
        .and_then(|socket| list_leased_addresses(&socket, ips))
        .map_err(std::io::Error::from)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(remove_listed_addresses(leased, reset))
}

async fn remove_listed_addresses(
    leased: Vec<LeasedAddress>,
    reset: &[IpAddr],
) -> Result<Vec<Address>, AddressError> {
    let netlink = Netlink::open()?;
    let snapshot = netlink.read_network_snapshot().await?;
    let mut removed = Vec::new();
    for found in leased {
        let mut interfaces = snapshot.interfaces.iter();
        let Some(interface) = interfaces.find(|interface| interface.index == found.index) else {
            continue;
        };
        if reset.contains(&found.ip)
            && let Err(err) = reset_connections(found.ip, RESET_TIMEOUT)
        {
            tracing::warn!(%err, "failed to reset the TCP connections to {}", found.ip);
        }
        let address = Address {
            ip: found.ip,
            prefix: found.prefix,
            interface: interface.name.clone(),
        };
        address.remove_from_interface(&netlink, found.index).await?;
        removed.push(address);
    }
    Ok(removed)
}

/// Returns true if a notification only reports the renewal of a leased address.
pub(crate) fn is_renewal(message: &NetlinkMessage<RouteNetlinkMessage>) -> bool {
    let NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewAddress(address)) = &message.payload
    else {
        return false;
    };
    address.attributes.iter().any(|attribute| {
        matches!(attribute, AddressAttribute::CacheInfo(info)
            if info.ifa_valid <= LIFETIME_SECS && info.tstamp != info.cstamp)
    })
}

/// Renews the addresses of an earlier listing, and removes those that had disappeared since.
fn renew_listed_addresses(socket: &OwnedFd, listed: &[LeasedAddress]) -> Result<(), Errno> {
    if listed.is_empty() {
        return Ok(());
    }
    let mut outcome = Ok(());
    for address in listed {
        let (flags, body) = (NLM_F_ACK | NLM_F_REPLACE, encode_address(address));
        outcome = outcome.and(call_kernel(socket, RTM_NEWADDR, flags, &body, |_| ()));
    }
    let ips: Vec<IpAddr> = listed.iter().map(|address| address.ip).collect();
    for current in list_leased_addresses(socket, &ips)? {
        let is_recreated = listed.iter().any(|old| {
            (old.ip, old.index, old.prefix) == (current.ip, current.index, current.prefix)
                && old.created != current.created
        });
        if is_recreated {
            let body = encode_address(&current);
            match call_kernel(socket, RTM_DELADDR, NLM_F_ACK, &body, |_| ()) {
                Err(Errno::ADDRNOTAVAIL) => {}
                removed => outcome = outcome.and(removed),
            }
        }
    }
    outcome
}

fn list_leased_addresses(socket: &OwnedFd, ips: &[IpAddr]) -> Result<Vec<LeasedAddress>, Errno> {
    let mut found = Vec::new();
    let all_families = [0; ADDRESS_HEADER_LEN];
    call_kernel(socket, RTM_GETADDR, NLM_F_DUMP, &all_families, |body| {
        found.extend(decode_address(body, ips))
    })?;
    Ok(found)
}

fn open_socket() -> Result<OwnedFd, Errno> {
    // The default protocol is NETLINK_ROUTE.
    let socket = socket_with(
        AddressFamily::NETLINK,
        SocketType::RAW,
        SocketFlags::CLOEXEC,
        None,
    )?;
    set_socket_timeout(&socket, Timeout::Recv, Some(RESPONSE_TIMEOUT))?;
    Ok(socket)
}

/// Sends one request, and passes the body of each address in the response to `on_address`.
fn call_kernel(
    socket: &OwnedFd,
    kind: u16,
    flags: u16,
    body: &[u8],
    mut on_address: impl FnMut(&[u8]),
) -> Result<(), Errno> {
    let mut request = Vec::new();
    request.extend(((HEADER_LEN + body.len()) as u32).to_ne_bytes());
    request.extend(kind.to_ne_bytes());
    request.extend((NLM_F_REQUEST | flags).to_ne_bytes());
    request.resize(HEADER_LEN, 0);
    request.extend_from_slice(body);
    let kernel = SocketAddrNetlink::new(0, 0);
    sendto(socket, &request, SendFlags::empty(), &kernel)?;
    let mut buffer = vec![0_u8; BUFFER_SIZE];
    loop {
        let (_, length) = retry_on_intr(|| recv(socket, &mut buffer[..], RecvFlags::empty()))?;
        let mut rest = &buffer[..length.min(BUFFER_SIZE)];
        while let (Some(size), Some(kind)) = (read_u32(rest, 0), read_u16(rest, 4)) {
            let size = size as usize;
            let body = rest.get(HEADER_LEN..size).ok_or(Errno::BADMSG)?;
            match kind {
                RTM_NEWADDR => on_address(body),
                NLMSG_DONE | NLMSG_ERROR => {
                    return match read_u32(body, 0).unwrap_or(0) as i32 {
                        code @ -4095..=-1 => Err(Errno::from_raw_os_error(-code)),
                        _ => Ok(()),
                    };
                }
                _ => {}
            }
            rest = rest.get(size.next_multiple_of(4)..).unwrap_or_default();
        }
    }
}

/// Decodes an `RTM_NEWADDR` message. Returns `None` unless it describes one of `ips` with at most
/// the lifetime of a lease.
fn decode_address(body: &[u8], ips: &[IpAddr]) -> Option<LeasedAddress> {
    let (mut ip, mut cache_info) = (None, None);
    let mut rest = body.get(ADDRESS_HEADER_LEN..)?;
    while let (Some(size), Some(kind)) = (read_u16(rest, 0), read_u16(rest, 2)) {
        let size = usize::from(size);
        let value = rest.get(4..size)?;
        match kind {
            IFA_ADDRESS => {
                let found = match <[u8; 4]>::try_from(value) {
                    Ok(octets) => IpAddr::from(octets),
                    Err(_) => IpAddr::from(<[u8; 16]>::try_from(value).ok()?),
                };
                if !ips.contains(&found) {
                    return None;
                }
                ip = Some(found);
            }
            IFA_CACHEINFO => cache_info = Some(value),
            _ => {}
        }
        rest = rest.get(size.next_multiple_of(4)..).unwrap_or_default();
    }
    Some(LeasedAddress {
        ip: ip?,
        prefix: body[1],
        index: read_u32(body, 4)?,
        remaining_secs: read_u32(cache_info?, 4).filter(|secs| *secs <= LIFETIME_SECS)?,
        created: read_u32(cache_info?, 8)?,
    })
}

/// Encodes an address with a full lifetime, and with the flags that it was added with.
fn encode_address(address: &LeasedAddress) -> Vec<u8> {
    let (family, octets, flags) = match address.ip {
        IpAddr::V4(ip) => (INET, ip.octets().to_vec(), 0),
        IpAddr::V6(ip) => (
            INET6,
            ip.octets().to_vec(),
            IFA_F_NODAD | IFA_F_NOPREFIXROUTE,
        ),
    };
    // The preferred lifetime of zero keeps the address deprecated.
    let cache_info = [0, LIFETIME_SECS, 0, 0].map(u32::to_ne_bytes);
    let mut body = vec![family, address.prefix, 0, 0];
    body.extend(address.index.to_ne_bytes());
    for (kind, value) in [
        (IFA_ADDRESS, octets.clone()),
        (IFA_LOCAL, octets),
        (IFA_CACHEINFO, cache_info.concat()),
        (IFA_FLAGS, u32::to_ne_bytes(flags).to_vec()),
    ] {
        body.extend((4 + value.len() as u16).to_ne_bytes());
        body.extend(kind.to_ne_bytes());
        body.extend(value);
    }
    body
}

fn read_u16(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(bytes.get(at..at + 2)?.try_into().ok()?))
}

fn read_u32(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    const INSIDE: &str = "UNDERSTUDY_TEST_LEASE";

    fn run_ip(arguments: &str) {
        let status = Command::new("ip").args(arguments.split(' ')).status();
        assert!(status.unwrap().success(), "ip {arguments}");
    }

    /// Re-executes itself in a new network namespace.
    #[test]
    fn renewal_extends_only_existing_leases() {
        testbed::require_root();
        if std::env::var_os(INSIDE).is_none() {
            let output = Command::new("unshare")
                .arg("--net")
                .arg(std::env::current_exe().unwrap())
                .args([
                    "--exact",
                    "lease::tests::renewal_extends_only_existing_leases",
                ])
                .env(INSIDE, "1")
                .output()
                .unwrap();
            let text = [output.stdout, output.stderr].concat();
            assert!(
                output.status.success(),
                "{}",
                String::from_utf8_lossy(&text)
            );
            return;
        }
        run_ip("link add v0 type veth peer name v1");
        run_ip("link set v0 up");
        run_ip("link set v1 up");
        let (socket, mut renewer) = (open_socket().unwrap(), Renewer::default());
        for (ip, prefix) in [("10.0.0.100", 24), ("fd00::64", 64)] {
            let (ips, address) = (
                [ip.parse::<IpAddr>().unwrap()],
                format!("{ip}/{prefix} dev v0"),
            );
            let list = || list_leased_addresses(&socket, &ips).unwrap();

            run_ip(&format!("address add {address}"));
            renewer.renew(&ips, LIFETIME_SECS).unwrap();
            assert!(list().is_empty(), "a permanent address got a lifetime");
            assert!(remove_leased_addresses(&ips, &[]).unwrap().is_empty());
            run_ip(&format!("address del {address}"));

            let add_lease = format!("address add {address} valid_lft 10 preferred_lft 0");
            run_ip(&add_lease);
            renewer.renew(&ips, LIFETIME_SECS).unwrap();
            let listed = list();
            assert!(listed[0].remaining_secs > 10, "{listed:?}");

            // The address is removed between the listing and the renewal. The pause exceeds the
            // resolution of the creation time.
            std::thread::sleep(Duration::from_millis(50));
            run_ip(&format!("address del {address}"));
            renew_listed_addresses(&socket, &listed).unwrap();
            assert!(list().is_empty(), "the renewal recreated {ip}");

            run_ip(&add_lease);
            assert_eq!(remove_leased_addresses(&ips, &ips).unwrap().len(), 1);
            assert!(list().is_empty());
        }
    }
}
