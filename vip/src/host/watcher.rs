//! Reports changes of the host's links, addresses and routes. A notification only says that a new
//! snapshot is due, so a lost one is handled by reporting that everything has changed.

use super::address::LIFETIME_SECS;
use super::netlink::{Message, Netlink};
use super::subnet::BASE_METRIC;
use rtnetlink::MulticastGroup;
use rtnetlink::packet_core::Parseable;
use rtnetlink::packet_route::address::{AddressAttribute, AddressMessage};
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use socket2::{SockFilter, SockRef};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

// Constants from `linux/rtnetlink.h`.
const RTM_NEWLINK: u16 = 16;
const RTM_DELLINK: u16 = 17;
const RTM_NEWADDR: u16 = 20;
const RTM_DELADDR: u16 = 21;
const RTM_NEWROUTE: u16 = 24;
const RTM_DELROUTE: u16 = 25;
const RTPROT_STATIC: u32 = 4;

const GROUPS: [MulticastGroup; 7] = [
    MulticastGroup::Link,
    MulticastGroup::Ipv4Ifaddr,
    MulticastGroup::Ipv6Ifaddr,
    MulticastGroup::Ipv4Route,
    MulticastGroup::Ipv6Route,
    MulticastGroup::Ipv4Rule,
    MulticastGroup::Ipv6Rule,
];
/// The pause after a failed `poll`, which keeps the caller's loop from spinning.
const POLL_RETRY_DELAY: Duration = Duration::from_millis(20);

/// The parts of the host's network that may have changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    pub links: bool,
    /// The renewal of a lease does not count.
    pub addresses: bool,
    /// Static routes, default routes and policy rules. Every address also has a local route.
    pub routes: bool,
    /// Only the removal of a route that was added for a virtual address counts.
    pub subnet_routes: bool,
}

impl Changes {
    const ALL: Changes = Changes {
        links: true,
        addresses: true,
        routes: true,
        subnet_routes: true,
    };

    /// Returns true if a virtual address or its route may have to be restored or adapted.
    pub fn affects_virtual_ips(self) -> bool {
        self.links || self.addresses || self.subnet_routes
    }

    fn record(&mut self, message: &Message<'_>) {
        match message.message_type() {
            RTM_NEWLINK | RTM_DELLINK => self.links = true,
            RTM_NEWADDR => self.addresses |= !is_renewal(message.payload()),
            RTM_DELADDR => self.addresses = true,
            kind => {
                self.routes = true;
                self.subnet_routes |= kind == RTM_DELROUTE && is_subnet_route(message.payload());
            }
        }
    }
}

/// A subscription to the kernel's notifications. Each consumer has its own, so that none can delay
/// another. It must also poll, because nothing is reported while the subscription fails.
pub struct Watcher {
    subscription: Option<Netlink>,
}

impl Watcher {
    /// Subscribes. A failure is logged, and [`Watcher::take_changes`] tries again.
    pub fn open() -> Watcher {
        let subscription = subscribe().inspect_err(|err| {
            tracing::warn!("failed to subscribe to changes of the network, polling instead: {err}");
        });
        Watcher {
            subscription: subscription.ok(),
        }
    }

    /// Returns the changes since the last call, without waiting.
    pub fn take_changes(&mut self) -> Changes {
        let mut changes = Changes::default();
        let has_missed_changes = match &self.subscription {
            Some(netlink) => netlink
                .read_queued(|message| changes.record(&message))
                .is_err(),
            None => {
                self.subscription = subscribe().ok();
                self.subscription.is_some()
            }
        };
        if has_missed_changes {
            Changes::ALL
        } else {
            changes
        }
    }

    /// Waits for at most `timeout` until a notification arrives or `other` is readable, and returns
    /// the changes. It may return early without any.
    pub(crate) fn wait(&mut self, other: Option<BorrowedFd<'_>>, timeout: Duration) -> Changes {
        let sources = self.subscription.iter().map(AsFd::as_fd).chain(other);
        let mut sources: Vec<PollFd<'_>> = sources
            .map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN))
            .collect();
        if poll(&mut sources, Timespec::try_from(timeout).ok().as_ref())
            .is_err_and(|err| err != Errno::INTR)
        {
            std::thread::sleep(POLL_RETRY_DELAY);
        }
        self.take_changes()
    }
}

fn subscribe() -> Result<Netlink, Errno> {
    let netlink = Netlink::open()?;
    if let Err(err) = ignore_dynamic_routes(&netlink) {
        tracing::debug!(%err, "failed to filter route notifications");
    }
    netlink.subscribe(&GROUPS.map(|group| group as u32))?;
    Ok(netlink)
}

fn is_renewal(payload: &[u8]) -> bool {
    AddressMessage::parse(payload).is_ok_and(|address| {
        address.attributes.iter().any(|attribute| {
            matches!(attribute, AddressAttribute::CacheInfo(info)
                if info.ifa_valid <= LIFETIME_SECS && info.tstamp != info.cstamp)
        })
    })
}

fn is_subnet_route(payload: &[u8]) -> bool {
    RouteMessage::parse(payload).is_ok_and(|route| {
        let mut attributes = route.attributes.iter();
        attributes.any(|attribute| matches!(attribute, RouteAttribute::Priority(BASE_METRIC..)))
    })
}

/// Makes the kernel discard the notifications of routes that a routing daemon maintains, except
/// default routes. A host with a full BGP table would otherwise receive thousands per second.
fn ignore_dynamic_routes(socket: &impl AsFd) -> io::Result<()> {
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
