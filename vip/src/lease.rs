//! Leased addresses, which the kernel removes unless a process renews their lifetime.
//!
//! The kernel has no request that only updates an address: `NLM_F_REPLACE` creates a missing one.
//! A renewal therefore compares the creation time before and after, and removes an address that it
//! has created by accident.

pub use crate::host::address::LIFETIME_SECS;
use crate::host::address::{AddOptions, delete_address, put_virtual_address};
use crate::host::netlink::{Netlink, find_attribute, ignore_errno};
use crate::host::tcp::{RESET_TIMEOUT, reset_connections};
use crate::host::{Address, Snapshot};
use rtnetlink::packet_core::{Parseable, parse_ip};
use rtnetlink::packet_route::RouteNetlinkMessage::GetAddress;
use rtnetlink::packet_route::address::{AddressAttribute, AddressMessage};
use rustix::io::Errno;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

/// The interval at which the holder of a lease must call [`Renewer::renew`].
pub const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);

/// From `linux/if_addr.h`.
const IFA_ADDRESS: u16 = 1;
/// The size of `struct ifaddrmsg`, which precedes the attributes.
const ADDRESS_HEADER_LEN: usize = 8;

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
    socket: Option<Netlink>,
}

impl Renewer {
    /// Renews those of `ips` that are leased and expire within `threshold_secs`. Absent and
    /// permanent addresses are left as they are.
    pub fn renew(&mut self, ips: &[IpAddr], threshold_secs: u32) -> Result<(), Errno> {
        if ips.is_empty() {
            return Ok(());
        }
        let socket = self.socket.take().map_or_else(Netlink::open, Ok)?;
        let socket = self.socket.insert(socket);
        let mut due = list_leased_addresses(socket, ips)?;
        // An address with its full lifetime may be too new to be identified by its creation time.
        let due_range = 1..=threshold_secs.min(LIFETIME_SECS - 1);
        due.retain(|address| due_range.contains(&address.remaining_secs));
        renew_listed_addresses(socket, &due)
    }
}

/// Removes those of `ips` that are leased, and returns them. The TCP connections of the addresses
/// in `reset` are reset first.
pub fn remove_leased_addresses(ips: &[IpAddr], reset: &[IpAddr]) -> Result<Vec<Address>, Errno> {
    let netlink = Netlink::open()?;
    let leased = list_leased_addresses(&netlink, ips)?;
    let snapshot = Snapshot::read_from(&netlink)?;
    let mut removed = Vec::new();
    for found in leased {
        let Some(interface) = snapshot.interface_by_index(found.index) else {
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
        address.remove_from_interface(&netlink, found.index)?;
        removed.push(address);
    }
    Ok(removed)
}

/// Renews the addresses of an earlier listing, and removes those that had disappeared since.
fn renew_listed_addresses(socket: &Netlink, listed: &[LeasedAddress]) -> Result<(), Errno> {
    if listed.is_empty() {
        return Ok(());
    }
    let mut outcome = Ok(());
    let options = AddOptions {
        is_leased: true,
        ..AddOptions::default()
    };
    for old in listed {
        let renewed = put_virtual_address(socket, old.ip, old.prefix, old.index, options);
        outcome = outcome.and(renewed);
    }
    let ips: Vec<IpAddr> = listed.iter().map(|address| address.ip).collect();
    for current in list_leased_addresses(socket, &ips)? {
        let is_recreated = listed.iter().any(|old| {
            (old.ip, old.index, old.prefix) == (current.ip, current.index, current.prefix)
                && old.created != current.created
        });
        if is_recreated {
            let removed = delete_address(socket, current.ip, current.prefix, current.index);
            outcome = outcome.and(ignore_errno(Errno::ADDRNOTAVAIL, removed));
        }
    }
    outcome
}

fn list_leased_addresses(socket: &Netlink, ips: &[IpAddr]) -> Result<Vec<LeasedAddress>, Errno> {
    socket.dump(GetAddress(AddressMessage::default()), |payload| {
        parse_lease(payload, ips)
    })
}

/// Returns `None` unless `payload` describes one of `ips` with at most the lifetime of a lease.
fn parse_lease(payload: &[u8], ips: &[IpAddr]) -> Option<LeasedAddress> {
    // Every engine lists all addresses of the node for each renewal, so decoding them all would be
    // too costly with many modules.
    let attributes = payload.get(ADDRESS_HEADER_LEN..)?;
    let ip = parse_ip(find_attribute(attributes, IFA_ADDRESS)?)
        .ok()
        .filter(|ip| ips.contains(ip))?;
    let message = AddressMessage::parse(payload).ok()?;
    let lifetime = message
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            AddressAttribute::CacheInfo(info) if info.ifa_valid <= LIFETIME_SECS => Some(info),
            _ => None,
        })?;
    Some(LeasedAddress {
        ip,
        prefix: message.header.prefix_len,
        index: message.header.index,
        remaining_secs: lifetime.ifa_valid,
        created: lifetime.cstamp,
    })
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
        let (socket, mut renewer) = (Netlink::open().unwrap(), Renewer::default());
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
