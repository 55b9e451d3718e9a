//! The netlink client for all protocols. The `netlink-packet` crates encode and decode
//! the messages.
//!
//! The kernel produces each response within the system call that sends or receives, so a request
//! needs neither a timeout nor an async runtime. Responses are passed on undecoded, so that a
//! caller pays only for the parts of a large dump that it needs.

use rtnetlink::packet_core::{
    DoneBuffer, Emitable, ErrorBuffer, NLM_F_ACK, NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_REQUEST,
    NetlinkBuffer, NetlinkHeader, NetlinkMessage, NetlinkMessagePayload, NetlinkPayload,
    NlasIterator,
};
use rustix::buffer::spare_capacity;
use rustix::io::Errno;
use rustix::net::netlink::{NETFILTER, SOCK_DIAG, SocketAddrNetlink};
use rustix::net::{
    AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType, bind, recv, sendto,
    socket_with,
};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

// Constants from `linux/netlink.h`.
const NLMSG_ALIGNTO: usize = 4;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;

/// The size of the receive buffer. The kernel divides a dump into datagrams of half this size.
const BUFFER_LEN: usize = 64 << 10;
/// The maximum number of datagrams that one call of [`Netlink::read_queued`] reads.
const MAX_QUEUED_DATAGRAMS: usize = 4096;
/// The number of attempts to read a table that keeps changing.
const DUMP_ATTEMPTS: usize = 100;

/// A received message whose length has been checked.
pub(super) type Message<'a> = NetlinkBuffer<&'a [u8]>;

/// A non-blocking netlink socket. It remains usable after an error.
#[derive(Debug)]
pub(crate) struct Netlink {
    socket: OwnedFd,
}

impl Netlink {
    /// Opens a socket for links, addresses, routes and neighbours.
    pub(crate) fn open() -> Result<Netlink, Errno> {
        Netlink::open_protocol(None)
    }

    pub(crate) fn open_netfilter() -> Result<Netlink, Errno> {
        Netlink::open_protocol(Some(NETFILTER))
    }

    pub(super) fn open_sock_diag() -> Result<Netlink, Errno> {
        Netlink::open_protocol(Some(SOCK_DIAG))
    }

    fn open_protocol(protocol: Option<Protocol>) -> Result<Netlink, Errno> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, protocol)?;
        Ok(Netlink { socket })
    }

    /// Joins the multicast groups with these numbers, from 1 to 32. The socket must not be used for
    /// requests afterwards.
    pub(super) fn subscribe(&self, groups: &[u32]) -> Result<(), Errno> {
        let mask = groups.iter().fold(0, |mask, group| mask | 1 << (group - 1));
        bind(&self.socket, &SocketAddrNetlink::new(0, mask))
    }

    /// Performs a request that changes something.
    pub(crate) fn execute(
        &self,
        request: impl NetlinkMessagePayload,
        flags: u16,
    ) -> Result<(), Errno> {
        self.exchange(&encode(request, flags | NLM_F_ACK)?, usize::MAX, |_| ())
    }

    /// Requests one object, and decodes its payload with `parse`.
    pub(super) fn get<T>(
        &self,
        request: impl NetlinkMessagePayload,
        parse: impl Fn(&[u8]) -> Option<T>,
    ) -> Result<T, Errno> {
        let mut found = None;
        self.exchange(&encode(request, 0)?, 1, |payload| found = parse(payload))?;
        found.ok_or(Errno::BADMSG)
    }

    /// Lists a table, and returns the entries whose payload `parse` accepts.
    pub(crate) fn dump<T>(
        &self,
        request: impl NetlinkMessagePayload,
        parse: impl Fn(&[u8]) -> Option<T>,
    ) -> Result<Vec<T>, Errno> {
        self.dump_first(usize::MAX, request, parse)
    }

    /// Like [`Netlink::dump`], but stops after `limit` entries. Drop the socket afterwards, because
    /// another request would first have to read the rest.
    pub(super) fn dump_first<T>(
        &self,
        limit: usize,
        request: impl NetlinkMessagePayload,
        parse: impl Fn(&[u8]) -> Option<T>,
    ) -> Result<Vec<T>, Errno> {
        let request = encode(request, NLM_F_DUMP)?;
        for _ in 0..DUMP_ATTEMPTS {
            let mut found = Vec::new();
            match self.exchange(&request, limit, |payload| found.extend(parse(payload))) {
                Err(Errno::INTR) => {}
                outcome => return outcome.map(|()| found),
            }
        }
        Err(Errno::INTR)
    }

    /// Sends encoded requests, and passes on at most `limit` responses. It ends at the first
    /// acknowledgement, error or end of a dump. `EINTR` means that a concurrent change may have
    /// made a dump skip entries.
    pub(super) fn exchange(
        &self,
        requests: &[u8],
        limit: usize,
        mut on_payload: impl FnMut(&[u8]),
    ) -> Result<(), Errno> {
        // A failed request may have left responses behind.
        self.read_queued(|_| ())?;
        let kernel = SocketAddrNetlink::new(0, 0);
        sendto(&self.socket, requests, SendFlags::empty(), &kernel)?;
        let (mut buffer, mut count) = (Vec::with_capacity(BUFFER_LEN), 0);
        loop {
            self.receive(&mut buffer)?;
            for message in split_datagram(&buffer) {
                let message = message?;
                if message.flags() & NLM_F_DUMP_INTR != 0 {
                    return Err(Errno::INTR);
                }
                if let Some(outcome) = parse_outcome(&message) {
                    return outcome;
                }
                on_payload(message.payload());
                count += 1;
                if count >= limit {
                    return Ok(());
                }
            }
        }
    }

    /// Passes the queued messages to `on_message`.
    ///
    /// # Errors
    /// Messages were lost, or are still queued because there are too many.
    pub(super) fn read_queued(&self, mut on_message: impl FnMut(Message<'_>)) -> Result<(), Errno> {
        let (mut buffer, mut outcome) = (Vec::with_capacity(BUFFER_LEN), Ok(()));
        for _ in 0..MAX_QUEUED_DATAGRAMS {
            match self.receive(&mut buffer) {
                Ok(()) => split_datagram(&buffer).try_for_each(|next| next.map(&mut on_message))?,
                Err(Errno::AGAIN) => return outcome,
                // After an overflow, the kernel drops all messages until the queue is empty.
                Err(Errno::NOBUFS) => outcome = Err(Errno::NOBUFS),
                Err(err) => return Err(err),
            }
        }
        Err(Errno::NOBUFS)
    }

    fn receive(&self, buffer: &mut Vec<u8>) -> Result<(), Errno> {
        buffer.clear();
        recv(&self.socket, spare_capacity(buffer), RecvFlags::empty()).map(drop)
    }
}

impl AsFd for Netlink {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// Encodes a request. Like the kernel, it answers `EINVAL` to one that the format cannot express.
pub(super) fn encode(request: impl NetlinkMessagePayload, flags: u16) -> Result<Vec<u8>, Errno> {
    let mut message = NetlinkMessage::new(
        NetlinkHeader::default(),
        NetlinkPayload::InnerMessage(request),
    );
    message.header.flags = NLM_F_REQUEST | flags;

    let mut bytes = Vec::new();
    message.emit(&mut bytes).map_err(|_| Errno::INVAL)?;
    Ok(bytes)
}

/// Iterates over the messages of a datagram. A truncated one is an error, and the last item.
pub(super) fn split_datagram(mut rest: &[u8]) -> impl Iterator<Item = Result<Message<'_>, Errno>> {
    std::iter::from_fn(move || {
        let bytes = std::mem::take(&mut rest);
        (!bytes.is_empty()).then(|| {
            let message = NetlinkBuffer::new(bytes).map_err(|_| Errno::BADMSG)?;
            let length = (message.length() as usize).next_multiple_of(NLMSG_ALIGNTO);
            rest = bytes.get(length..).unwrap_or_default();
            Ok(message)
        })
    })
}

/// Returns the outcome of a request if `message` is its last response.
fn parse_outcome(message: &Message<'_>) -> Option<Result<(), Errno>> {
    let payload = message.payload();
    let code = match message.message_type() {
        NLMSG_DONE => DoneBuffer::new(payload).map(|done| done.code().unwrap_or(0)),
        NLMSG_ERROR => ErrorBuffer::new(payload, message.flags()).map(|err| err.code()),
        _ => return None,
    };
    Some(match code {
        Ok(0..) => Ok(()),
        Ok(code @ -4095..0) => Err(Errno::from_raw_os_error(-code)),
        _ => Err(Errno::BADMSG),
    })
}

/// Returns the value of the first attribute of type `kind`, without decoding the others.
pub(crate) fn find_attribute(attributes: &[u8], kind: u16) -> Option<&[u8]> {
    NlasIterator::new(attributes)
        .ok()?
        .find(|attribute| attribute.kind_bare() == kind)
        .map(|attribute| attribute.value())
}

/// Treats the error `harmless` as success, which makes a request idempotent.
pub(crate) fn ignore_errno(harmless: Errno, outcome: Result<(), Errno>) -> Result<(), Errno> {
    outcome.or_else(|err| if err == harmless { Ok(()) } else { Err(err) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use rtnetlink::LinkUnspec;
    use rtnetlink::packet_route::RouteNetlinkMessage::{GetAddress, GetLink};

    #[test]
    fn unread_responses_do_not_answer_the_next_request() {
        let netlink = Netlink::open().unwrap();
        let request = |index| GetLink(LinkUnspec::new_with_ifindex(index).build());
        // This leaves the acknowledgement unread.
        netlink
            .exchange(&encode(request(1), NLM_F_ACK).unwrap(), 1, |_| ())
            .unwrap();
        assert_eq!(
            netlink.execute(request(i32::MAX as u32), 0),
            Err(Errno::NODEV)
        );
        assert_eq!(netlink.get(request(1), |_| Some(())), Ok(()));
    }

    /// Regression test: the removal of an address during a dump made it skip another one.
    #[test]
    fn interrupted_dump_is_repeated() {
        const COUNT: usize = 3000;
        testbed::require_root();
        let host = testbed::net::Namespace::new().unwrap();
        let add = |n: usize| format!("address add 10.1.{}.{}/32 dev lo\n", n / 250, n % 250);
        host.run_ip_commands(&String::from_iter((0..COUNT).map(add)))
            .unwrap();
        let netlink = host.run_in_namespace(Netlink::open).unwrap().unwrap();
        let dump = |on_entry: &dyn Fn()| {
            let parse = |payload: &[u8]| {
                on_entry();
                Some(payload.to_vec())
            };
            netlink.dump(GetAddress(Default::default()), parse).unwrap()
        };
        let once = std::sync::Once::new();
        let remove = || {
            drop(
                host.run_ip_commands("address del 10.1.0.0/32 dev lo")
                    .unwrap(),
            )
        };
        assert!(dump(&|| once.call_once(remove)) == dump(&|| ()));
    }

    proptest! {
        #[test]
        fn parsers_never_panic(length in 0..99_u32, kind in 0..5_u16, rest: Vec<u8>) {
            let bytes = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &rest].concat();
            for message in split_datagram(&bytes).flatten() {
                let _ = (parse_outcome(&message), find_attribute(message.payload(), 1));
            }
        }
    }
}
