//! Resets the TCP connections of an address through the kernel's `sock_diag` interface, as `ss -K`
//! does. Both ends notice; the remote end receives a RST.

use rustix::io::Errno;
use rustix::net::netlink::{SOCK_DIAG, SocketAddrNetlink};
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, bind, recv, sendto, socket_with,
};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

/// The maximum time that the removal of an address spends resetting its connections.
pub(crate) const RESET_TIMEOUT: Duration = Duration::from_millis(200);
/// The size of the buffer for one netlink response, in bytes.
const BUFFER_SIZE: usize = 64 << 10;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const NLM_F_REQUEST: u16 = 1;
const NLM_F_ACK: u16 = 4;
const NLM_F_DUMP: u16 = 0x300;
const TCP: u8 = 6;
const INET: u8 = 2;
const INET6: u8 = 10;
/// The mask of all TCP states that have a peer: all except CLOSE, TIME-WAIT and LISTEN.
const CONNECTED_STATES: u32 = 0xfff & !(1 << 6 | 1 << 7 | 1 << 10);

const HEADER_LEN: usize = 16;
/// The offset of the socket ID in `struct inet_diag_msg`, after family, state, timer and
/// retransmissions.
const ID_OFFSET: usize = 4;
/// The size of `struct inet_diag_sockid`: ports, source, destination, interface and cookie.
const ID_LEN: usize = 48;
const SOURCE: std::ops::Range<usize> = 4..20;

type SocketId = [u8; ID_LEN];

/// The reason why the connections of an address were not all reset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ResetError {
    #[error("cannot open the kernel's socket diagnostics interface (sock_diag): {0}")]
    Open(#[source] Errno),
    #[error("failed to list connections: {0}")]
    List(#[source] Errno),
    #[error("timed out after resetting {reset_count} connections")]
    Timeout { reset_count: usize },
    #[error(
        "the kernel was built without CONFIG_INET_DIAG_DESTROY, which is needed to reset \
         connections"
    )]
    Unsupported,
    #[error("the kernel refused to close a socket: {0}")]
    Destroy(#[source] Errno),
}

/// Resets the connections whose local address is `ip` and returns their number. Listening sockets
/// are not affected.
pub(crate) fn reset_connections(ip: IpAddr, timeout: Duration) -> Result<usize, ResetError> {
    reset_connections_on_ports(ip, timeout, |_| true)
}

/// Like [`reset_connections`], but only for the local ports for which `is_selected` returns true.
pub(crate) fn reset_connections_on_ports(
    ip: IpAddr,
    timeout: Duration,
    is_selected: impl Fn(u16) -> bool,
) -> Result<usize, ResetError> {
    let deadline = Instant::now() + timeout;
    // An IPv6 socket that carries an IPv4 connection is listed under IPv6.
    let families: &[u8] = if ip.is_ipv4() {
        &[INET, INET6]
    } else {
        &[INET6]
    };
    let mut reset_count = 0;
    for family in families {
        let socket = DiagSocket::open().map_err(ResetError::Open)?;
        let found = socket
            .list_connections(*family, ip)
            .map_err(ResetError::List)?;
        for id in found {
            // A socket ID begins with the local port, in network byte order.
            if !is_selected(u16::from_be_bytes([id[0], id[1]])) {
                continue;
            }
            if Instant::now() > deadline {
                return Err(ResetError::Timeout { reset_count });
            }
            match socket.destroy_connection(*family, &id) {
                Ok(()) => reset_count += 1,
                Err(Errno::NOENT) => {}
                Err(Errno::OPNOTSUPP) => return Err(ResetError::Unsupported),
                Err(err) => return Err(ResetError::Destroy(err)),
            }
        }
    }
    Ok(reset_count)
}

struct DiagSocket {
    fd: OwnedFd,
}

impl DiagSocket {
    fn open() -> Result<DiagSocket, Errno> {
        let fd = socket_with(
            AddressFamily::NETLINK,
            SocketType::RAW,
            SocketFlags::CLOEXEC,
            Some(SOCK_DIAG),
        )?;
        bind(&fd, &SocketAddrNetlink::new(0, 0))?;
        // The kernel normally responds immediately. The timeout keeps the caller from hanging if it
        // does not.
        rustix::net::sockopt::set_socket_timeout(
            &fd,
            rustix::net::sockopt::Timeout::Recv,
            Some(RESET_TIMEOUT),
        )?;
        Ok(DiagSocket { fd })
    }

    fn send_request(&self, kind: u16, flags: u16, family: u8, id: &SocketId) -> Result<(), Errno> {
        sendto(
            &self.fd,
            &encode_request(kind, flags, family, id),
            SendFlags::empty(),
            &SocketAddrNetlink::new(0, 0),
        )?;
        Ok(())
    }

    fn list_connections(&self, family: u8, ip: IpAddr) -> Result<Vec<SocketId>, Errno> {
        self.send_request(
            SOCK_DIAG_BY_FAMILY,
            NLM_F_REQUEST | NLM_F_DUMP,
            family,
            &[0; ID_LEN],
        )?;
        let mut found = Vec::new();
        let mut buffer = vec![0; BUFFER_SIZE];
        loop {
            let (_, length) = recv(&self.fd, &mut buffer[..], RecvFlags::empty())?;
            for (kind, body) in parse_netlink_messages(&buffer[..length.min(BUFFER_SIZE)]) {
                match kind {
                    NLMSG_DONE => return Ok(found),
                    NLMSG_ERROR => return Err(parse_errno(body).err().unwrap_or(Errno::IO)),
                    SOCK_DIAG_BY_FAMILY => found.extend(
                        parse_socket_id(body).filter(|id| source_address(family, id) == ip),
                    ),
                    _ => {}
                }
            }
        }
    }

    fn destroy_connection(&self, family: u8, id: &SocketId) -> Result<(), Errno> {
        self.send_request(SOCK_DESTROY, NLM_F_REQUEST | NLM_F_ACK, family, id)?;
        let mut buffer = [0; 1024];
        let (_, length) = recv(&self.fd, &mut buffer[..], RecvFlags::empty())?;
        match parse_netlink_messages(&buffer[..length.min(1024)]).next() {
            Some((NLMSG_ERROR, body)) => parse_errno(body),
            _ => Err(Errno::IO),
        }
    }
}

/// Encodes a netlink header followed by `struct inet_diag_req_v2`.
fn encode_request(kind: u16, flags: u16, family: u8, id: &SocketId) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(HEADER_LEN + 8 + ID_LEN);
    bytes.extend_from_slice(&((HEADER_LEN + 8 + ID_LEN) as u32).to_ne_bytes());
    bytes.extend_from_slice(&kind.to_ne_bytes());
    bytes.extend_from_slice(&flags.to_ne_bytes());
    bytes.extend_from_slice(&[0; 8]); // sequence, port
    bytes.extend_from_slice(&[family, TCP, 0, 0]);
    bytes.extend_from_slice(&CONNECTED_STATES.to_ne_bytes());
    bytes.extend_from_slice(id);
    bytes
}

/// Iterates over the type and body of each netlink message, and stops at a truncated one.
fn parse_netlink_messages(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let length = u32::from_ne_bytes(bytes.get(..4)?.try_into().ok()?) as usize;
        let kind = u16::from_ne_bytes(bytes.get(4..6)?.try_into().ok()?);
        let body = bytes.get(HEADER_LEN..length)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((kind, body))
    })
}

fn parse_errno(body: &[u8]) -> Result<(), Errno> {
    match body
        .get(..4)
        .and_then(|code| code.try_into().ok())
        .map(i32::from_ne_bytes)
    {
        Some(0) => Ok(()),
        Some(code @ -4095..0) => Err(Errno::from_raw_os_error(-code)),
        _ => Err(Errno::IO),
    }
}

fn parse_socket_id(body: &[u8]) -> Option<SocketId> {
    body.get(ID_OFFSET..ID_OFFSET + ID_LEN)?.try_into().ok()
}

fn source_address(family: u8, id: &SocketId) -> IpAddr {
    let bytes: [u8; 16] = id[SOURCE]
        .try_into()
        .expect("the source address should be 16 bytes long");
    match family {
        INET => Ipv4Addr::new(bytes[0], bytes[1], bytes[2], bytes[3]).into(),
        _ => Ipv6Addr::from(bytes).to_canonical(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn request_length_matches_header() {
        let bytes = encode_request(SOCK_DESTROY, NLM_F_REQUEST | NLM_F_ACK, INET, &[7; ID_LEN]);
        assert_eq!(bytes.len(), 72);
        assert_eq!(bytes[..4], 72_u32.to_ne_bytes());
        assert_eq!(
            parse_netlink_messages(&bytes).collect::<Vec<_>>(),
            [(SOCK_DESTROY, &bytes[HEADER_LEN..])]
        );
        assert_eq!(
            CONNECTED_STATES, 0b1011_0011_1111,
            "established, SYN and FIN states, CLOSE-WAIT, LAST-ACK, CLOSING"
        );
    }

    proptest! {
        #[test]
        fn parsers_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            for (_, body) in parse_netlink_messages(&bytes) {
                let _ = (parse_errno(body), parse_socket_id(body).map(|id| source_address(INET6, &id)));
            }
        }
    }
}
