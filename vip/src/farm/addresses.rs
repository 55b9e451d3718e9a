//! Adds, removes and announces a farm's virtual addresses, and maintains their subnet routes.
//!
//! An address is added with a full-length prefix (/32 or /128), as deprecated, and after the host's
//! own addresses. The host therefore does not select it as the source of outgoing connections,
//! whose responses would go to the server that responds to ARP.

use super::limits::{ANNOUNCE_AT, ANNOUNCE_EVERY};
use super::placement::{InterfaceError, resolve_local_address};
use super::rules::LocalAddress;
use super::settings::VirtualAddress;
use crate::announce::announcer::{Kind, PacketSocket};
use crate::announce::build_announcement_frames;
use crate::host::address::AddOptions;
use crate::host::netlink::Netlink;
use crate::host::subnet::{host_prefix_len, precedes_own_addresses, set_substitute_route};
use crate::host::{Address, Snapshot};
use rustix::io::Errno;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

/// An error from an operation on this host's interfaces or addresses.
#[derive(Debug, thiserror::Error)]
pub enum HostError {
    /// There is no suitable interface for the address.
    #[error("no usable interface for the address {ip} on this node: {err}")]
    NoInterface {
        /// The virtual address.
        ip: IpAddr,
        #[source]
        err: InterfaceError,
    },
    /// The address could not be added.
    #[error("failed to add {ip} to {interface}: {err}")]
    Add {
        /// The virtual address.
        ip: IpAddr,
        /// The name of the interface.
        interface: String,
        #[source]
        err: Errno,
    },
    /// The address could not be removed.
    #[error("failed to remove {ip} from {interface}: {err}")]
    Remove {
        /// The virtual address.
        ip: IpAddr,
        /// The name of the interface.
        interface: String,
        #[source]
        err: Errno,
    },
    /// The interfaces could not be listed.
    #[error("failed to list this node's interfaces: {0}")]
    ListInterfaces(#[source] Errno),
    /// Sending an announcement failed.
    #[error("failed to announce the virtual IP {ip} to the network on {interface}: {err}")]
    Announce {
        /// The virtual address.
        ip: IpAddr,
        /// The name of the interface.
        interface: String,
        err: io::Error,
    },
}

fn read_host() -> Result<(Netlink, Snapshot), HostError> {
    let netlink = Netlink::open().map_err(HostError::ListInterfaces)?;
    let snapshot = Snapshot::read_from(&netlink).map_err(HostError::ListInterfaces)?;
    Ok((netlink, snapshot))
}

/// Resolves the addresses of a farm that is starting.
pub fn resolve(addresses: &[VirtualAddress]) -> Result<Vec<LocalAddress>, HostError> {
    let snapshot = Snapshot::read().map_err(HostError::ListInterfaces)?;
    let virtual_ips: Vec<IpAddr> = addresses.iter().map(|address| address.ip).collect();
    let resolve = |address: &VirtualAddress| {
        let ip = address.ip;
        resolve_local_address(address, &snapshot, &virtual_ips)
            .map_err(|err| HostError::NoInterface { ip, err })
    };
    addresses.iter().map(resolve).collect()
}

/// Returns true if the address is assigned to its interface, or has no interface to be added to.
pub fn is_assigned(local: &LocalAddress, snapshot: &Snapshot) -> bool {
    local.interface_index.is_none()
        || snapshot
            .interface_by_name(&local.interface)
            .is_some_and(|interface| snapshot.has_address(local.ip, interface.index))
}

/// Adds the address to its interface, after the route that its replies need.
pub fn add_address(local: &LocalAddress) -> Result<(), HostError> {
    let (netlink, snapshot) = read_host()?;
    let add = || {
        let interface = snapshot
            .interface_by_name(&local.interface)
            .ok_or(Errno::NODEV)?;
        update_subnet_route(&netlink, local, &snapshot)?;
        let address = to_host_address(local.ip, &interface.name);
        address.add_to_interface(&netlink, interface.index, &snapshot, AddOptions::default())
    };
    add().map_err(|err| HostError::Add {
        ip: local.ip,
        interface: local.interface.clone(),
        err,
    })
}

/// Adds those of the addresses that are not assigned.
pub fn add_missing_addresses(locals: &[LocalAddress]) -> Result<(), HostError> {
    let snapshot = Snapshot::read().map_err(HostError::ListInterfaces)?;
    locals
        .iter()
        .filter(|local| !is_assigned(local, &snapshot))
        .try_for_each(add_address)
}

/// Removes the address and its route from whichever interface has them, because its own may have
/// been renamed. Succeeds if it is not assigned.
pub fn remove_address(local: &LocalAddress) -> Result<(), HostError> {
    remove_from_interfaces_except(local.ip, None)?;
    remove_subnet_route(local);
    Ok(())
}

/// Removes the subnet route, if there is one. A failure is only logged, because the node's own
/// routes to that subnet take precedence.
pub fn remove_subnet_route(local: &LocalAddress) {
    let ip = local.ip;
    if let Err(err) =
        Netlink::open().and_then(|netlink| set_substitute_route(&netlink, ip, local.prefix, None))
    {
        tracing::warn!("failed to remove the route to the subnet of {ip}: {err}");
    }
}

/// Removes the address from all interfaces except its own, since they have no filter.
pub fn remove_stray_address(local: &LocalAddress) -> Result<(), HostError> {
    remove_from_interfaces_except(local.ip, local.interface_index)
}

fn remove_from_interfaces_except(ip: IpAddr, kept_index: Option<u32>) -> Result<(), HostError> {
    let (netlink, snapshot) = read_host()?;
    let holders = snapshot
        .addresses
        .iter()
        .filter(|assigned| assigned.ip == ip && assigned.prefix == host_prefix_len(ip))
        .filter_map(|assigned| snapshot.interface_by_index(assigned.index))
        .filter(|interface| !interface.loopback && Some(interface.index) != kept_index);
    for interface in holders {
        to_host_address(ip, &interface.name)
            .remove_from_interface(&netlink, interface.index)
            .map_err(|err| HostError::Remove {
                ip,
                interface: interface.name.clone(),
                err,
            })?;
    }
    Ok(())
}

/// Moves an IPv4 address behind own addresses that were added later, and restores or withdraws the
/// subnet route.
pub fn adapt_to_own_addresses(local: &LocalAddress, snapshot: &Snapshot) -> Result<(), Errno> {
    let netlink = Netlink::open()?;
    if let Some(index) = local.interface_index
        && precedes_own_addresses(local.ip, index, snapshot)
    {
        let address = to_host_address(local.ip, &local.interface);
        address.move_to_end(&netlink, index, AddOptions::default())?;
    }
    update_subnet_route(&netlink, local, snapshot)
}

fn update_subnet_route(
    netlink: &Netlink,
    local: &LocalAddress,
    snapshot: &Snapshot,
) -> Result<(), Errno> {
    // An interface that is down cannot have routes.
    let index = snapshot
        .interface_by_name(&local.interface)
        .filter(|interface| local.needs_subnet_route && interface.up)
        .map(|interface| interface.index);
    set_substitute_route(netlink, local.ip, local.prefix, index)
}

fn to_host_address(ip: IpAddr, interface: &str) -> Address {
    Address {
        ip,
        prefix: host_prefix_len(ip),
        interface: interface.to_owned(),
    }
}

/// Opens a packet socket on the interface of the address.
pub fn open_packet_socket(local: &LocalAddress, kind: Kind) -> io::Result<PacketSocket> {
    let snapshot = Snapshot::read()?;
    let interface = snapshot
        .interface_by_name(&local.interface)
        .ok_or(Errno::NODEV)?;
    PacketSocket::open(interface, kind)
}

/// Announces the address once, with gratuitous ARP or an unsolicited neighbour advertisement.
pub fn announce_address(local: &LocalAddress) -> Result<(), HostError> {
    let kind = if local.ip.is_ipv4() {
        Kind::Arp
    } else {
        Kind::Neighbor
    };
    let frames = build_announcement_frames(local.ip, local.mac.into());
    open_packet_socket(local, kind)
        .and_then(|socket| frames.iter().try_for_each(|frame| socket.send(frame)))
        .map_err(|err| HostError::Announce {
            ip: local.ip,
            interface: local.interface.clone(),
            err,
        })
}

/// The announcement schedule for the addresses of one farm.
#[derive(Debug, Default)]
pub struct FarmSchedule {
    since: Option<Duration>,
    steps_done: usize,
    last: Duration,
}

impl FarmSchedule {
    /// Restarts the schedule, because the addresses have moved to this server or another server may
    /// have announced them.
    pub fn start(&mut self, now: Duration) {
        *self = FarmSchedule {
            since: Some(now),
            steps_done: 0,
            last: now,
        };
    }

    /// Stops announcing, because the addresses have moved to another server.
    pub fn stop(&mut self) {
        self.since = None;
    }

    /// Returns true if an announcement is due, and advances the schedule.
    pub fn take_due_announcement(&mut self, now: Duration) -> bool {
        let Some(since) = self.since else {
            return false;
        };
        let next = ANNOUNCE_AT
            .get(self.steps_done)
            .map_or(self.last + ANNOUNCE_EVERY, |after| since + *after);
        if now < next {
            return false;
        }
        // Announcements that were missed because of a late call are skipped.
        self.steps_done = ANNOUNCE_AT
            .iter()
            .filter(|after| since + **after <= now)
            .count();
        self.last = now;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn simulate_announcement_times(until: u64, step: u64) -> Vec<u64> {
        let mut schedule = FarmSchedule::default();
        schedule.start(Duration::from_millis(1_000));
        (0..until / step)
            .map(|n| 1_000 + n * step)
            .filter(|now| schedule.take_due_announcement(Duration::from_millis(*now)))
            .map(|now| now - 1_000)
            .collect()
    }

    #[test]
    fn announces_in_burst_then_every_minute() {
        assert_eq!(
            simulate_announcement_times(130_000, 10),
            [0, 50, 200, 1_000, 2_000, 62_000, 122_000]
        );
    }

    #[test]
    fn missed_announcements_are_sent_once() {
        assert_eq!(simulate_announcement_times(4_500, 1_500), [0, 1_500, 3_000]);
    }

    #[test]
    fn stopped_schedule_is_never_due() {
        let mut schedule = FarmSchedule::default();
        assert!(!schedule.take_due_announcement(Duration::from_secs(99)));
        schedule.start(Duration::ZERO);
        schedule.stop();
        assert!(!schedule.take_due_announcement(Duration::from_secs(99)));
    }
}
