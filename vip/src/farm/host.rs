//! This host's part: finding interfaces, putting the farm's addresses there, sending announcements when they are due.
//!
//! The address is put on with a prefix of its own length and, for IPv6, as one that is not preferred: the host
//! never chooses it as the source of its own connections, whose answers would go to whoever answers ARP.

use super::limits::{self, ANNOUNCE_AT, ANNOUNCE_EVERY};
use super::rules::Local;
use super::settings::VirtualAddress;
use crate::address::Address;
use crate::announce;
use futures_util::TryStreamExt;
use pnet_base::MacAddr;
use pnet_datalink::{Channel, Config, NetworkInterface};
use rtnetlink::packet_route::address::{AddressAttribute, AddressHeaderFlags, CacheInfo};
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

/// What failed.
#[derive(Debug, thiserror::Error)]
pub enum HostError {
    /// No interface to put it on.
    #[error("the address {ip} belongs to no interface of this host: {why}")]
    NoInterface {
        /// The address.
        ip: IpAddr,
        /// What to do.
        why: String,
    },
    /// The routing socket.
    #[error("{what}: {why}")]
    Kernel {
        /// What was asked.
        what: String,
        /// The kernel's word.
        why: String,
    },
    /// Sending frames.
    #[error("{ip} cannot be announced on {interface}: {why}")]
    Announce {
        /// The address.
        ip: IpAddr,
        /// Where.
        interface: String,
        why: io::Error,
    },
}

/// Finds the interface of an address, its MAC address, and an address of the host itself there. `ours` are all
/// virtual addresses: none of them is the host's own.
pub fn find(address: &VirtualAddress, ours: &[IpAddr]) -> Result<Local, HostError> {
    let interfaces = pnet_datalink::interfaces();
    let no = |why: String| HostError::NoInterface {
        ip: address.ip,
        why,
    };
    let interface = match &address.interface {
        Some(name) => interfaces
            .iter()
            .find(|interface| interface.name == *name)
            .ok_or_else(|| no(format!("there is no interface {name}")))?,
        None => interfaces
            .iter()
            .find(|interface| {
                own(interface, address.ip, ours)
                    .iter()
                    .any(|own| same_network(*own, address.ip, address.prefix))
            })
            .ok_or_else(|| {
                no(
                    "no interface has an address in its subnet; name one with `interface`"
                        .to_owned(),
                )
            })?,
    };
    let mac = interface
        .mac
        .filter(|mac| !mac.is_zero())
        .ok_or_else(|| no(format!("{} has no MAC address", interface.name)))?;
    let own = own(interface, address.ip, ours);
    let node = own
        .iter()
        .find(|own| same_network(**own, address.ip, address.prefix))
        .or(own.first())
        .copied();
    let node = node.ok_or_else(|| {
        no(format!("{} has no address of its own of the same family, which the node needs to ask for clients", interface.name))
    })?;
    Ok(Local {
        ip: address.ip,
        interface: interface.name.clone(),
        mac: mac.octets(),
        node,
    })
}

/// The host's own addresses there, of the family of `ip`.
fn own(interface: &NetworkInterface, ip: IpAddr, ours: &[IpAddr]) -> Vec<IpAddr> {
    let all = interface.ips.iter().map(|network| network.ip());
    all.filter(|own| own.is_ipv4() == ip.is_ipv4() && !ours.contains(own))
        .collect()
}

fn same_network(a: IpAddr, b: IpAddr, prefix: u8) -> bool {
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

/// Is the address on its interface?
pub fn is_there(local: &Local) -> bool {
    let interfaces = pnet_datalink::interfaces();
    interfaces.iter().any(|interface| {
        interface.name == local.interface
            && interface.ips.iter().any(|network| network.ip() == local.ip)
    })
}

/// Puts it on its interface.
pub fn add(local: &Local) -> Result<(), HostError> {
    blocking(place(local))?.map_err(|why| HostError::Kernel {
        what: format!("{} cannot be put on {}", local.ip, local.interface),
        why,
    })
}

/// Takes it off. One that is not there is no error.
pub fn remove(local: &Local) -> Result<(), HostError> {
    let whole = Address {
        ip: local.ip,
        prefix: whole(local.ip),
        interface: local.interface.clone(),
    };
    let failed = |why: String| HostError::Kernel {
        what: format!("{} cannot be taken off {}", local.ip, local.interface),
        why,
    };
    blocking(async move { whole.remove().await.map_err(|why| why.to_string()) })?.map_err(failed)
}

fn whole(ip: IpAddr) -> u8 {
    if ip.is_ipv4() { 32 } else { 128 }
}

async fn place(local: &Local) -> Result<(), String> {
    let (connection, handle, _) = rtnetlink::new_connection().map_err(|why| why.to_string())?;
    let serving = tokio::spawn(connection);
    let done = async {
        let mut links = std::pin::pin!(
            handle
                .link()
                .get()
                .match_name(local.interface.clone())
                .execute()
        );
        let link = links
            .try_next()
            .await
            .map_err(|why| why.to_string())?
            .ok_or("there is no such interface")?;
        let mut request = handle
            .address()
            .add(link.header.index, local.ip, whole(local.ip))
            .replace();
        if local.ip.is_ipv6() {
            let message = request.message_mut();
            message.header.flags.insert(AddressHeaderFlags::Nodad);
            let mut times = CacheInfo::default();
            (times.ifa_preferred, times.ifa_valid) = (0, u32::MAX);
            message.attributes.push(AddressAttribute::CacheInfo(times));
        }
        request.execute().await.map_err(|why| why.to_string())
    };
    let done = done.await;
    serving.abort();
    done
}

/// Runs it on a thread of its own, so that it works wherever the caller stands, also inside a runtime.
fn blocking<T: Send>(work: impl Future<Output = T> + Send) -> Result<T, HostError> {
    let failed = |why: String| HostError::Kernel {
        what: "no runtime for the routing socket".to_owned(),
        why,
    };
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .map_err(|why| why.to_string())?;
            Ok(runtime.block_on(work))
        });
        thread
            .join()
            .unwrap_or_else(|_| Err("its thread panicked".to_owned()))
            .map_err(failed)
    })
}

/// Tells the network once that the address is here.
pub fn announce(local: &Local) -> Result<(), HostError> {
    let failed = |why: io::Error| HostError::Announce {
        ip: local.ip,
        interface: local.interface.clone(),
        why,
    };
    let interfaces = pnet_datalink::interfaces();
    let interface = interfaces
        .into_iter()
        .find(|interface| interface.name == local.interface);
    let interface = interface.ok_or_else(|| failed(io::ErrorKind::NotFound.into()))?;
    // Opened for each time: a packet socket that stays open is given every frame that arrives.
    let channel = pnet_datalink::channel(&interface, Config::default()).map_err(failed)?;
    let Channel::Ethernet(mut sender, _) = channel else {
        return Err(failed(io::ErrorKind::Unsupported.into()));
    };
    let mac = MacAddr::from(local.mac);
    for frame in announce::frames(local.ip, mac) {
        sender
            .send_to(&frame, None)
            .unwrap_or_else(|| Err(io::ErrorKind::OutOfMemory.into()))
            .map_err(failed)?;
    }
    Ok(())
}

/// Announcements of one farm's addresses.
#[derive(Debug, Default)]
pub struct FarmSchedule {
    since: Option<Duration>,
    done: usize,
    last: Duration,
}

impl FarmSchedule {
    /// From the beginning: the addresses came here, or somebody else may have announced them.
    pub fn start(&mut self, now: Duration) {
        *self = FarmSchedule {
            since: Some(now),
            done: 0,
            last: now,
        };
    }

    /// They are not here any more.
    pub fn stop(&mut self) {
        self.since = None;
    }

    /// Is one due? It is counted as done.
    pub fn due(&mut self, now: Duration) -> bool {
        let Some(since) = self.since else {
            return false;
        };
        let next = ANNOUNCE_AT
            .get(self.done)
            .map_or(self.last + ANNOUNCE_EVERY, |after| since + *after);
        if now < next {
            return false;
        }
        // What was missed by a late caller is not made up for.
        self.done = ANNOUNCE_AT
            .iter()
            .filter(|after| since + **after <= now)
            .count();
        self.last = now;
        true
    }
}

// Hears from the kernel when somebody changes what a farm has put there: its rules (`nft flush ruleset` is what a restart of a
// firewall's service does), its addresses, an interface.

/// Bit of the group that tells of nftables (`NFNLGRP_NFTABLES`).
const RULES: u32 = 1 << 6;
/// Bits of the groups that tell of interfaces and of addresses of both families.
const PLACES: u32 = 1 | 1 << 4 | 1 << 8;
/// A link that is new or changed, one that is gone, an address that is gone. New addresses are our own.
const PLACES_KINDS: [u16; 3] = [16, 17, 21];
/// High byte of messages of nftables, and what they tell of elements of sets, which come and go by themselves.
const NFTABLES: u16 = 10;
const ELEMENTS: [u16; 2] = [12, 14];
/// `struct nlmsghdr`, and `struct nfgenmsg` behind it.
const HEADER: usize = 16;
const FAMILY: usize = 4;
/// In all messages about rules that concern a table: its name.
const TABLE: u16 = 1;
const BUFFER: usize = 64 << 10;
/// The rules of a large farm are thousands of messages.
const QUEUE: usize = 8 << 20;

/// What has happened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Seen {
    /// These sockets, named by the number of the process that opened them, have changed rules of ours; ours too when we did.
    Rules(BTreeSet<u32>),
    /// Addresses or interfaces.
    Places,
    /// Nothing in particular, every [`limits::LOOK`]: what the kernel could not tell is found by looking.
    Nothing,
}

/// Tells `tell` until that says `false`. Where the kernel cannot be listened to, only [`Seen::Nothing`] comes.
pub fn watch(table: &str, mut tell: impl FnMut(Seen) -> bool) {
    let rules = listen(NETFILTER, RULES);
    let places = listen(None, PLACES);
    let mut buffer = vec![0; BUFFER];
    let mut looked = Instant::now();
    loop {
        let mut fds: Vec<PollFd<'_>> = [&rules, &places]
            .into_iter()
            .flatten()
            .map(|fd| PollFd::new(fd, PollFlags::IN))
            .collect();
        let timeout = Timespec {
            tv_sec: limits::LOOK.as_secs() as i64,
            tv_nsec: limits::LOOK.subsec_nanos().into(),
        };
        if !matches!(poll(&mut fds, Some(&timeout)), Ok(_) | Err(Errno::INTR)) {
            std::thread::sleep(limits::LOOK);
        }
        let due = looked.elapsed() >= limits::LOOK;
        if due {
            looked = Instant::now();
        }
        let (mut by, mut moved) = (BTreeSet::new(), false);
        drain(rules.as_ref(), &mut buffer, |message| {
            by.extend(changer(message, table))
        });
        drain(places.as_ref(), &mut buffer, |message| {
            moved |= PLACES_KINDS.contains(&message.kind)
        });
        let seen = [
            (!by.is_empty()).then_some(Seen::Rules(by)),
            moved.then_some(Seen::Places),
            due.then_some(Seen::Nothing),
        ];
        if !seen.into_iter().flatten().all(&mut tell) {
            return;
        }
    }
}

fn listen(protocol: impl Into<Option<Protocol>>, groups: u32) -> Option<OwnedFd> {
    let open = || {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let fd = socket_with(
            AddressFamily::NETLINK,
            SocketType::RAW,
            flags,
            protocol.into(),
        )?;
        // Without the right to a longer queue, the usual one.
        let _ = sockopt::set_socket_recv_buffer_size_force(&fd, QUEUE);
        bind(&fd, &SocketAddrNetlink::new(0, groups))?;
        Ok::<_, Errno>(fd)
    };
    open()
        .inspect_err(|why| tracing::warn!(%why, "the kernel does not tell of changes of its rules and addresses: they are looked at"))
        .ok()
}

/// One message of the kernel.
struct Message<'a> {
    kind: u16,
    from: u32,
    body: &'a [u8],
}

/// Everything that is there. An overflow is an error once, and the next look finds what was not told.
fn drain(fd: Option<&OwnedFd>, buffer: &mut [u8], mut take: impl FnMut(Message<'_>)) {
    let Some(fd) = fd else { return };
    loop {
        match recv(fd, &mut *buffer, RecvFlags::empty()) {
            Ok((_, length)) => messages(&buffer[..length.min(BUFFER)]).for_each(&mut take),
            Err(Errno::INTR | Errno::NOBUFS) => {}
            Err(_) => return,
        }
    }
}

fn messages(mut bytes: &[u8]) -> impl Iterator<Item = Message<'_>> {
    std::iter::from_fn(move || {
        let length = u32::from_ne_bytes(bytes.get(..4)?.try_into().ok()?) as usize;
        let kind = u16::from_ne_bytes(bytes.get(4..6)?.try_into().ok()?);
        let from = u32::from_ne_bytes(bytes.get(12..HEADER)?.try_into().ok()?);
        let body = bytes.get(HEADER..length)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(Message { kind, from, body })
    })
}

/// Who has changed `table`, if the message says so.
fn changer(message: Message<'_>, table: &str) -> Option<u32> {
    if message.kind >> 8 != NFTABLES || ELEMENTS.contains(&(message.kind & 0xff)) {
        return None;
    }
    let mut attributes = message.body.get(FAMILY..)?;
    while let Some(head) = attributes.get(..4) {
        let length = usize::from(u16::from_ne_bytes([head[0], head[1]]));
        let value = attributes.get(4..length)?;
        if u16::from_ne_bytes([head[2], head[3]]) & 0x3fff == TABLE {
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
    fn subnets_are_compared_by_their_prefix() {
        let same =
            |a: &str, b: &str, prefix| same_network(a.parse().unwrap(), b.parse().unwrap(), prefix);
        assert!(same("10.0.0.1", "10.0.0.100", 24));
        assert!(!same("10.0.1.1", "10.0.0.100", 24));
        assert!(same("fd00::1", "fd00::64", 64));
        assert!(!same("fd00:0:0:1::1", "fd00::64", 64));
        assert!(!same("0.0.0.0", "::", 0));
    }

    fn times(until: u64, step: u64) -> Vec<u64> {
        let mut schedule = FarmSchedule::default();
        schedule.start(Duration::from_millis(1_000));
        (0..until / step)
            .map(|n| 1_000 + n * step)
            .filter(|now| schedule.due(Duration::from_millis(*now)))
            .map(|now| now - 1_000)
            .collect()
    }

    #[test]
    fn at_once_soon_and_every_minute() {
        assert_eq!(
            times(130_000, 10),
            [0, 50, 200, 1_000, 2_000, 62_000, 122_000]
        );
    }

    #[test]
    fn a_late_caller_announces_once() {
        assert_eq!(times(4_500, 1_500), [0, 1_500, 3_000]);
    }

    #[test]
    fn nothing_when_it_is_not_here() {
        let mut schedule = FarmSchedule::default();
        assert!(!schedule.due(Duration::from_secs(99)));
        schedule.start(Duration::ZERO);
        schedule.stop();
        assert!(!schedule.due(Duration::from_secs(99)));
    }

    fn message(kind: u16, from: u32, name: &str) -> Vec<u8> {
        let mut value = name.as_bytes().to_vec();
        value.push(0);
        let attribute = [
            &(4 + value.len() as u16).to_ne_bytes()[..],
            &TABLE.to_ne_bytes(),
            &value,
        ]
        .concat();
        let length = HEADER + FAMILY + attribute.len();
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
    fn only_changes_of_the_own_table_are_told_with_who_made_them() {
        let told = |bytes: &[u8]| {
            messages(bytes)
                .filter_map(|message| changer(message, "ours"))
                .collect::<Vec<_>>()
        };
        let (delete, element) = (NFTABLES << 8 | 2, NFTABLES << 8 | 14);
        let all = [
            message(delete, 7, "ours"),
            message(delete, 8, "other"),
            message(element, 9, "ours"),
            message(delete, 10, "ours"),
        ];
        assert_eq!(told(&all.concat()), [7, 10]);
    }

    proptest! {
        #[test]
        fn nothing_panics(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            let _ = messages(&bytes).filter_map(|message| changer(message, "ours")).count();
        }
    }
}
