//! Host networking for a farm: finding interfaces, adding the virtual addresses, announcing them
//! and monitoring changes.
//!
//! An address is added with a full-length prefix (/32 or /128), as deprecated, and after the host's
//! own addresses. The host therefore does not select it as the source of outgoing connections,
//! whose responses would go to the server that responds to ARP.

use super::limits::{self, ANNOUNCE_AT, ANNOUNCE_EVERY};
use super::rules::LocalAddress;
use super::settings::VirtualAddress;
use crate::address::{AddOptions, Address};
use crate::announce;
use crate::interface::{AddressError, Netlink};
use crate::subnet::{host_prefix_len, precedes_own_addresses};
use pnet_base::MacAddr;
use pnet_datalink::{Channel, Config, NetworkInterface};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::netlink::{NETFILTER, SocketAddrNetlink};
use rustix::net::{
    AddressFamily, Protocol, RecvFlags, SocketFlags, SocketType, bind, recv, socket_with, sockopt,
};
use std::collections::BTreeSet;
use std::future::Future;
use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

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
        err: AddressError,
    },
    /// The address could not be removed.
    #[error("failed to remove {ip} from {interface}: {err}")]
    Remove {
        /// The virtual address.
        ip: IpAddr,
        /// The name of the interface.
        interface: String,
        #[source]
        err: AddressError,
    },
    /// The async runtime for an rtnetlink request could not be started.
    #[error("cannot add or remove a virtual IP: failed to start the async runtime: {0}")]
    Runtime(#[source] io::Error),
    /// The thread that runs an rtnetlink request panicked.
    #[error("cannot add or remove a virtual IP: the netlink thread panicked; report this as a bug")]
    WorkerPanicked,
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

/// The reason why no interface of this host can carry a farm's virtual address.
#[derive(Debug, thiserror::Error)]
pub enum InterfaceError {
    #[error(
        "interface {name} does not exist; set `interface` in module.toml to a name that `ip link` \
         shows"
    )]
    NotFound { name: String },
    #[error("no interface has an address in the same subnet; set `interface` in module.toml")]
    NoMatch,
    #[error("{name} has no MAC address; set `interface` in module.toml to an Ethernet interface")]
    NoMac { name: String },
    #[error(
        "{name} has no permanent address of the same IP version, which the node needs to look up \
         the MAC addresses of clients; assign one to {name}"
    )]
    NoHostAddress { name: String },
}

/// Returns the host's interfaces with all their addresses.
///
/// The C library lists an IPv4 address with a label, such as `eth0:2`, as a separate interface. The
/// kernel assigns such labels itself when an interface is renamed.
pub fn list_interfaces() -> Vec<NetworkInterface> {
    let (labels, mut interfaces): (Vec<_>, Vec<_>) = pnet_datalink::interfaces()
        .into_iter()
        .partition(|interface| find_labelled_interface(interface).is_some());
    for label in labels {
        let name = find_labelled_interface(&label);
        if let Some(interface) = interfaces
            .iter_mut()
            .find(|interface| Some(interface.name.as_str()) == name)
        {
            interface.ips.extend(&label.ips);
        }
    }
    interfaces
}

/// Returns the name of the real interface if `entry` is an address label.
fn find_labelled_interface(entry: &NetworkInterface) -> Option<&str> {
    entry.name.split_once(':').map(|(name, _)| name)
}

/// Finds the interface for a virtual address, its MAC address, and one of the host's own addresses
/// on it. `virtual_ips` lists all virtual addresses, which never count as the host's own.
pub fn resolve_local_address(
    address: &VirtualAddress,
    virtual_ips: &[IpAddr],
) -> Result<LocalAddress, HostError> {
    let interfaces = list_interfaces();
    let no_interface = |err| HostError::NoInterface {
        ip: address.ip,
        err,
    };
    let interface = match &address.interface {
        Some(name) => interfaces
            .iter()
            .find(|interface| interface.name == *name)
            .ok_or_else(|| no_interface(InterfaceError::NotFound { name: name.clone() }))?,
        None => interfaces
            .iter()
            .find(|interface| {
                list_host_addresses(interface, address.ip, virtual_ips)
                    .iter()
                    .any(|host_ip| is_same_subnet(*host_ip, address.ip, address.prefix))
            })
            .ok_or_else(|| no_interface(InterfaceError::NoMatch))?,
    };
    let mac = interface.mac.filter(|mac| !mac.is_zero()).ok_or_else(|| {
        no_interface(InterfaceError::NoMac {
            name: interface.name.clone(),
        })
    })?;
    let host_ip = list_host_addresses(interface, address.ip, virtual_ips);
    let node_ip = host_ip
        .iter()
        .find(|host_ip| is_same_subnet(**host_ip, address.ip, address.prefix))
        .or(host_ip.first())
        .copied();
    let node_ip = node_ip.ok_or_else(|| {
        no_interface(InterfaceError::NoHostAddress {
            name: interface.name.clone(),
        })
    })?;
    Ok(LocalAddress {
        ip: address.ip,
        interface: interface.name.clone(),
        interface_index: Some(interface.index),
        mac: mac.octets(),
        node_ip,
    })
}

/// Returns the non-virtual addresses of the interface that have the same family as `ip`.
fn list_host_addresses(
    interface: &NetworkInterface,
    ip: IpAddr,
    virtual_ips: &[IpAddr],
) -> Vec<IpAddr> {
    // An address with a full-length prefix may be the virtual address of another farm.
    let mut networks = interface.ips.clone();
    networks.sort_by_key(|network| network.prefix() == host_prefix_len(network.ip()));
    let all = networks.iter().map(|network| network.ip());
    all.filter(|host_ip| host_ip.is_ipv4() == ip.is_ipv4() && !virtual_ips.contains(host_ip))
        .collect()
}

pub(super) fn is_same_subnet(a: IpAddr, b: IpAddr, prefix: u8) -> bool {
    let bits = |ip: IpAddr| match ip {
        IpAddr::V4(ip) => u128::from(u32::from(ip)) << 96,
        IpAddr::V6(ip) => u128::from(ip),
    };
    let mask = if prefix == 0 {
        0
    } else {
        u128::MAX << (128 - u32::from(prefix))
    };
    a.is_ipv4() == b.is_ipv4() && bits(a) & mask == bits(b) & mask
}

/// Returns true if the address is assigned to its interface, or has no interface to be added to.
pub fn is_assigned(local: &LocalAddress) -> bool {
    if local.interface_index.is_none() {
        return true;
    }
    let interfaces = list_interfaces();
    interfaces.iter().any(|interface| {
        interface.name == local.interface
            && interface.ips.iter().any(|network| network.ip() == local.ip)
    })
}

/// Adds the address to its interface.
pub fn add_address(local: &LocalAddress) -> Result<(), HostError> {
    block_on_in_separate_thread(add_via_netlink(local))?.map_err(|err| HostError::Add {
        ip: local.ip,
        interface: local.interface.clone(),
        err,
    })
}

/// Removes the address from whichever interface has it, because its own may have been renamed.
/// Succeeds if it is not assigned.
pub fn remove_address(local: &LocalAddress) -> Result<(), HostError> {
    remove_from_interfaces_except(local.ip, None)
}

/// Removes the address from all interfaces except its own, since they have no filter.
pub fn remove_stray_address(local: &LocalAddress) -> Result<(), HostError> {
    remove_from_interfaces_except(local.ip, local.interface_index)
}

fn remove_from_interfaces_except(ip: IpAddr, kept_index: Option<u32>) -> Result<(), HostError> {
    let prefix = host_prefix_len(ip);
    for interface in list_interfaces() {
        let has_address =
            (interface.ips.iter()).any(|network| network.ip() == ip && network.prefix() == prefix);
        if !has_address || interface.is_loopback() || Some(interface.index) == kept_index {
            continue;
        }
        let address = Address {
            ip,
            prefix,
            interface: interface.name.clone(),
        };
        block_on_in_separate_thread(address.remove())?.map_err(|err| HostError::Remove {
            ip,
            interface: interface.name,
            err,
        })?;
    }
    Ok(())
}

/// Moves the IPv4 addresses behind any of the host's own addresses that were added later. A failure
/// is only logged, because the caller restores a missing address.
pub fn yield_to_own_addresses(locals: &[LocalAddress]) {
    let interfaces = pnet_datalink::interfaces();
    let is_virtual = |ip: IpAddr| locals.iter().any(|local| local.ip == ip);
    for local in locals.iter().filter(|local| local.ip.is_ipv4()) {
        // This avoids a thread and a netlink query in the usual case.
        let is_followed = interfaces
            .iter()
            .filter(|interface| interface.name == local.interface)
            .flat_map(|interface| interface.ips.iter().map(|network| network.ip()))
            .skip_while(|ip| *ip != local.ip)
            .any(|ip| ip.is_ipv4() && !is_virtual(ip));
        // The list does not show the order of addresses with different labels.
        let has_labels = interfaces
            .iter()
            .any(|interface| find_labelled_interface(interface) == Some(local.interface.as_str()));
        if !is_followed && !has_labels {
            continue;
        }
        let err = match block_on_in_separate_thread(move_behind_own_addresses(local)) {
            Ok(Ok(())) => continue,
            Ok(Err(err)) => err.to_string(),
            Err(err) => err.to_string(),
        };
        tracing::warn!(
            "failed to adapt {} to this node's own addresses: {err}",
            local.ip
        );
    }
}

async fn move_behind_own_addresses(local: &LocalAddress) -> Result<(), AddressError> {
    let netlink = Netlink::open()?;
    let index = netlink.lookup_interface_index(&local.interface).await?;
    let snapshot = netlink.read_network_snapshot().await?;
    if !precedes_own_addresses(local.ip, index, &snapshot) {
        return Ok(());
    }
    let address = to_host_address(local);
    address
        .move_to_end(&netlink, index, AddOptions::default())
        .await
}

fn to_host_address(local: &LocalAddress) -> Address {
    Address {
        ip: local.ip,
        prefix: host_prefix_len(local.ip),
        interface: local.interface.clone(),
    }
}

async fn add_via_netlink(local: &LocalAddress) -> Result<(), AddressError> {
    let address = to_host_address(local);
    address.add().await
}

/// Runs a future to completion on a separate thread, so that it can also be called from within an
/// async runtime.
fn block_on_in_separate_thread<T: Send>(
    work: impl Future<Output = T> + Send,
) -> Result<T, HostError> {
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .map_err(HostError::Runtime)?;
            Ok(runtime.block_on(work))
        });
        thread.join().unwrap_or(Err(HostError::WorkerPanicked))
    })
}

/// Announces the address once, with gratuitous ARP or an unsolicited neighbour advertisement.
pub fn announce_address(local: &LocalAddress) -> Result<(), HostError> {
    let failed = |cause: io::Error| HostError::Announce {
        ip: local.ip,
        interface: local.interface.clone(),
        err: cause,
    };
    let interfaces = list_interfaces();
    let interface = interfaces
        .into_iter()
        .find(|interface| interface.name == local.interface);
    let interface = interface.ok_or_else(|| failed(io::ErrorKind::NotFound.into()))?;
    // Open a new socket each time, because an open packet socket receives a copy of every incoming
    // frame.
    let channel = pnet_datalink::channel(&interface, Config::default()).map_err(failed)?;
    let Channel::Ethernet(mut sender, _) = channel else {
        return Err(failed(io::ErrorKind::Unsupported.into()));
    };
    let mac = MacAddr::from(local.mac);
    for frame in announce::build_announcement_frames(local.ip, mac) {
        sender
            .send_to(&frame, None)
            .unwrap_or_else(|| Err(io::ErrorKind::OutOfMemory.into()))
            .map_err(failed)?;
    }
    Ok(())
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

// Netlink monitoring of changes to the farm's rules, addresses and interfaces. For example,
// restarting a firewall service runs `nft flush ruleset`.

/// The bit of the multicast group for nftables events (`NFNLGRP_NFTABLES`).
const NFTABLES_GROUP: u32 = 1 << 6;
/// The bits of the multicast groups for link, IPv4 address and IPv6 address events.
const LINK_ADDRESS_GROUPS: u32 = 1 | 1 << 4 | 1 << 8;
/// `RTM_NEWLINK`, `RTM_DELLINK` and `RTM_DELADDR`.
const LINK_ADDRESS_EVENTS: [u16; 3] = [16, 17, 21];
const RTM_NEWADDR: u16 = 20;
/// The nftables subsystem ID, which is the high byte of a netlink message type.
/// `SET_ELEMENT_EVENTS` are its message types for set elements, which change during normal
/// operation.
const NFTABLES_SUBSYSTEM: u16 = 10;
const SET_ELEMENT_EVENTS: [u16; 2] = [12, 14];
/// The size of `struct nlmsghdr`. It is followed by `struct nfgenmsg`.
const NLMSG_HEADER_LEN: usize = 16;
const NFGENMSG_LEN: usize = 4;
/// The attribute that holds the table name in every nftables message that concerns a table.
const TABLE_NAME_ATTR: u16 = 1;
const READ_BUFFER_LEN: usize = 64 << 10;
/// The socket receive buffer size in bytes. Loading the rules of a large farm generates thousands
/// of messages.
const SOCKET_BUFFER_LEN: usize = 8 << 20;

/// A change that the watcher detected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HostEvent {
    /// The farm's table was changed through these netlink sockets, which are identified by the PID
    /// of their owner. The farm's own changes are included.
    RulesChanged(BTreeSet<u32>),
    /// An address or an interface has changed.
    AddressesChanged,
    /// An address was added or its lifetime was renewed. This is frequent, and matters only while a
    /// host address is missing.
    AddressAdded,
    /// A periodic tick, every [`limits::CHECK_INTERVAL`], to detect changes that the kernel did not
    /// report.
    Tick,
}

/// Passes events to `on_event` until it returns false. If the netlink subscriptions fail, only
/// [`HostEvent::Tick`] is delivered.
pub fn watch_host_changes(table: &str, mut on_event: impl FnMut(HostEvent) -> bool) {
    let rules = subscribe_to_netlink_groups(NETFILTER, NFTABLES_GROUP);
    let addresses = subscribe_to_netlink_groups(None, LINK_ADDRESS_GROUPS);
    let mut buffer = vec![0; READ_BUFFER_LEN];
    let mut last_tick = Instant::now();
    loop {
        let mut fds: Vec<PollFd<'_>> = [&rules, &addresses]
            .into_iter()
            .flatten()
            .map(|fd| PollFd::new(fd, PollFlags::IN))
            .collect();
        let timeout = Timespec {
            tv_sec: limits::CHECK_INTERVAL.as_secs() as i64,
            tv_nsec: limits::CHECK_INTERVAL.subsec_nanos().into(),
        };
        if !matches!(poll(&mut fds, Some(&timeout)), Ok(_) | Err(Errno::INTR)) {
            std::thread::sleep(limits::CHECK_INTERVAL);
        }
        let due = last_tick.elapsed() >= limits::CHECK_INTERVAL;
        if due {
            last_tick = Instant::now();
        }
        let (mut changed_by, mut addresses_changed) = (BTreeSet::new(), false);
        drain_messages(rules.as_ref(), &mut buffer, |message| {
            changed_by.extend(parse_pid_that_changed_nft_table(message, table))
        });
        let mut address_added = false;
        drain_messages(addresses.as_ref(), &mut buffer, |message| {
            address_added |= message.kind == RTM_NEWADDR;
            addresses_changed |= LINK_ADDRESS_EVENTS.contains(&message.kind)
        });
        let events = [
            (!changed_by.is_empty()).then_some(HostEvent::RulesChanged(changed_by)),
            addresses_changed.then_some(HostEvent::AddressesChanged),
            address_added.then_some(HostEvent::AddressAdded),
            due.then_some(HostEvent::Tick),
        ];
        if !events.into_iter().flatten().all(&mut on_event) {
            return;
        }
    }
}

fn subscribe_to_netlink_groups(
    protocol: impl Into<Option<Protocol>>,
    groups: u32,
) -> Option<OwnedFd> {
    let open = || {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let fd = socket_with(
            AddressFamily::NETLINK,
            SocketType::RAW,
            flags,
            protocol.into(),
        )?;
        // Keep the default buffer size if the process may not increase it.
        let _ = sockopt::set_socket_recv_buffer_size_force(&fd, SOCKET_BUFFER_LEN);
        bind(&fd, &SocketAddrNetlink::new(0, groups))?;
        Ok::<_, Errno>(fd)
    };
    open()
        .inspect_err(|cause| tracing::warn!(%cause, "failed to subscribe to kernel notifications of packet filter and address changes; falling back to polling"))
        .ok()
}

/// A netlink message.
struct Message<'a> {
    kind: u16,
    from: u32,
    body: &'a [u8],
}

/// Passes all queued messages to `handle`. Overflows are ignored, because the next periodic check
/// detects any missed change.
fn drain_messages(fd: Option<&OwnedFd>, buffer: &mut [u8], mut handle: impl FnMut(Message<'_>)) {
    let Some(fd) = fd else { return };
    loop {
        match recv(fd, &mut *buffer, RecvFlags::empty()) {
            Ok((_, length)) => {
                parse_messages(&buffer[..length.min(READ_BUFFER_LEN)]).for_each(&mut handle)
            }
            Err(Errno::INTR | Errno::NOBUFS) => {}
            Err(_) => return,
        }
    }
}

fn parse_messages(mut bytes: &[u8]) -> impl Iterator<Item = Message<'_>> {
    std::iter::from_fn(move || {
        let length = u32::from_ne_bytes(bytes.get(..4)?.try_into().ok()?) as usize;
        let kind = u16::from_ne_bytes(bytes.get(4..6)?.try_into().ok()?);
        let from = u32::from_ne_bytes(bytes.get(12..NLMSG_HEADER_LEN)?.try_into().ok()?);
        let body = bytes.get(NLMSG_HEADER_LEN..length)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(Message { kind, from, body })
    })
}

/// Returns the netlink port ID of the sender if the message reports a change to `table`.
fn parse_pid_that_changed_nft_table(message: Message<'_>, table: &str) -> Option<u32> {
    if message.kind >> 8 != NFTABLES_SUBSYSTEM
        || SET_ELEMENT_EVENTS.contains(&(message.kind & 0xff))
    {
        return None;
    }
    let mut attributes = message.body.get(NFGENMSG_LEN..)?;
    while let Some(head) = attributes.get(..4) {
        let length = usize::from(u16::from_ne_bytes([head[0], head[1]]));
        let value = attributes.get(4..length)?;
        if u16::from_ne_bytes([head[2], head[3]]) & 0x3fff == TABLE_NAME_ATTR {
            return (value.strip_suffix(&[0]).unwrap_or(value) == table.as_bytes())
                .then_some(message.from);
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn subnets_are_compared_by_prefix() {
        let same = |a: &str, b: &str, prefix| {
            is_same_subnet(a.parse().unwrap(), b.parse().unwrap(), prefix)
        };
        assert!(same("10.0.0.1", "10.0.0.100", 24));
        assert!(!same("10.0.1.1", "10.0.0.100", 24));
        assert!(same("fd00::1", "fd00::64", 64));
        assert!(!same("fd00:0:0:1::1", "fd00::64", 64));
        assert!(!same("0.0.0.0", "::", 0));
    }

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

    fn build_netlink_message(kind: u16, from: u32, name: &str) -> Vec<u8> {
        let mut value = name.as_bytes().to_vec();
        value.push(0);
        let attribute = [
            &(4 + value.len() as u16).to_ne_bytes()[..],
            &TABLE_NAME_ATTR.to_ne_bytes(),
            &value,
        ]
        .concat();
        let length = NLMSG_HEADER_LEN + NFGENMSG_LEN + attribute.len();
        let mut bytes = [
            &(length as u32).to_ne_bytes()[..],
            &kind.to_ne_bytes(),
            &[0; 6],
            &from.to_ne_bytes(),
            &[5, 0, 0, 0],
            &attribute,
        ]
        .concat();
        bytes.resize(length.next_multiple_of(4), 0);
        bytes
    }

    #[test]
    fn nft_event_sender_is_parsed_only_for_the_farm_table() {
        let modifiers = |bytes: &[u8]| {
            parse_messages(bytes)
                .filter_map(|message| parse_pid_that_changed_nft_table(message, "ours"))
                .collect::<Vec<_>>()
        };
        let (delete, element) = (NFTABLES_SUBSYSTEM << 8 | 2, NFTABLES_SUBSYSTEM << 8 | 14);
        let all = [
            build_netlink_message(delete, 7, "ours"),
            build_netlink_message(delete, 8, "other"),
            build_netlink_message(element, 9, "ours"),
            build_netlink_message(delete, 10, "ours"),
        ];
        assert_eq!(modifiers(&all.concat()), [7, 10]);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            let _ = parse_messages(&bytes).filter_map(|message| parse_pid_that_changed_nft_table(message, "ours")).count();
        }
    }
}
