//! Synchronous netlink queries. The kernel produces each response within the system call that sends
//! or receives, so a query never waits and needs no async runtime.

use rustix::io::Errno;
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::{
    AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType, recv, sendto,
    socket_with,
};
use std::os::fd::OwnedFd;

const NLM_F_REQUEST: u16 = 1;
pub(crate) const NLM_F_ACK: u16 = 4;
pub(crate) const NLM_F_DUMP: u16 = 0x300;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
/// The size of `struct nlmsghdr`.
const HEADER_LEN: usize = 16;
/// The largest datagram that the kernel produces for a dump.
const BUFFER_LEN: usize = 32 << 10;

/// Opens a non-blocking netlink socket. Without a `protocol`, it is an rtnetlink socket.
pub(crate) fn open_socket(protocol: Option<Protocol>) -> Result<OwnedFd, Errno> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, protocol)
}

/// Sends a request and passes the body of each response to `on_response`. `flags` must contain
/// [`NLM_F_ACK`] or [`NLM_F_DUMP`].
///
/// # Errors
/// The kernel has rejected the request, or the socket has failed. In the second case, it may hold
/// unread responses and must not be used again.
pub(crate) fn run_query(
    socket: &OwnedFd,
    kind: u16,
    flags: u16,
    body: &[u8],
    mut on_response: impl FnMut(&[u8]),
) -> Result<(), Errno> {
    let mut request = ((HEADER_LEN + body.len()) as u32).to_ne_bytes().to_vec();
    request.extend(kind.to_ne_bytes());
    request.extend((NLM_F_REQUEST | flags).to_ne_bytes());
    request.resize(HEADER_LEN, 0);
    request.extend_from_slice(body);
    let kernel = SocketAddrNetlink::new(0, 0);
    sendto(socket, &request, SendFlags::empty(), &kernel)?;
    let mut buffer = vec![0_u8; BUFFER_LEN];
    loop {
        let (_, length) = recv(socket, &mut buffer[..], RecvFlags::empty())?;
        let mut rest = &buffer[..length.min(BUFFER_LEN)];
        while let Some(header) = rest.first_chunk::<HEADER_LEN>() {
            let size = u32::from_ne_bytes([header[0], header[1], header[2], header[3]]) as usize;
            let response = rest.get(HEADER_LEN..size).ok_or(Errno::BADMSG)?;
            let response_kind = u16::from_ne_bytes([header[4], header[5]]);
            if response_kind == NLMSG_DONE || response_kind == NLMSG_ERROR {
                let code = response.first_chunk::<4>().copied();
                return match code.map_or(0, i32::from_ne_bytes) {
                    code @ -4095..=-1 => Err(Errno::from_raw_os_error(-code)),
                    _ => Ok(()),
                };
            }
            on_response(response);
            rest = rest.get(size.next_multiple_of(4)..).unwrap_or_default();
        }
    }
}

/// Appends an attribute to `body`, whose length must be a multiple of 4.
pub(crate) fn append_attribute(body: &mut Vec<u8>, kind: u16, value: &[u8]) {
    body.extend((4 + value.len() as u16).to_ne_bytes());
    body.extend(kind.to_ne_bytes());
    body.extend_from_slice(value);
    body.resize(body.len().next_multiple_of(4), 0);
}

/// Returns the value of the first attribute of type `kind`.
pub(crate) fn find_attribute(mut attributes: &[u8], kind: u16) -> Option<&[u8]> {
    loop {
        let header = attributes.first_chunk::<4>()?;
        let size = usize::from(u16::from_ne_bytes([header[0], header[1]]));
        let value = attributes.get(4..size)?;
        // The two highest bits are flags.
        if u16::from_ne_bytes([header[2], header[3]]) & 0x3fff == kind {
            return Some(value);
        }
        attributes = attributes.get(size.next_multiple_of(4)..)?;
    }
}
