//! Inspects and resets TCP sockets through the kernel's `sock_diag` interface, as `ss` does.

use super::netlink::Netlink;
use netlink_packet_core::{NetlinkSerializable, Parseable};
use netlink_packet_sock_diag::inet::{
    ExtensionFlags, InetRequest, InetResponseHeader, SocketId, StateFlags,
};
use netlink_packet_sock_diag::{
    AF_INET, AF_INET6, IPPROTO_TCP, SockDiagDestroy, SockDiagMessage, TCP_CLOSE_WAIT,
    TCP_ESTABLISHED, TCP_LISTEN, TCP_SYN_RECV,
};
use rtnetlink::packet_core::DefaultMessage;
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

/// The maximum time that the removal of an address spends resetting its connections.
pub(crate) const RESET_TIMEOUT: Duration = Duration::from_millis(200);
/// The cookie that matches every socket.
const ANY_COOKIE: [u8; 8] = [u8::MAX; 8];

/// The state of a TCP socket of this network namespace.
pub struct TcpSocket(InetResponseHeader);

impl TcpSocket {
    /// Returns the socket that would receive a packet from `remote` to `local`, or `None` if there
    /// is none or the query fails. Its cost does not depend on the number of connections.
    pub fn find(local: SocketAddr, remote: SocketAddr) -> Option<TcpSocket> {
        let family = if local.is_ipv4() { AF_INET } else { AF_INET6 };
        let id = SocketId {
            source_port: local.port(),
            destination_port: remote.port(),
            source_address: local.ip(),
            destination_address: remote.ip(),
            interface_id: 0,
            cookie: ANY_COOKIE,
        };
        let request = build_request(family, StateFlags::all(), id);
        Netlink::open_sock_diag()
            .ok()?
            .get(to_payload(request), TcpSocket::parse)
            .ok()
    }

    /// Returns the listener that would accept a connection from `client` to `local`.
    pub fn find_listener(local: SocketAddr, client: IpAddr) -> Option<TcpSocket> {
        // No connection has port 0.
        TcpSocket::find(local, SocketAddr::new(client, 0))
            .filter(|socket| socket.0.state == TCP_LISTEN)
    }

    /// Returns 0 if no process has accepted the socket, or if it has been closed.
    pub fn inode(&self) -> u32 {
        self.0.inode
    }

    /// Returns the number of connections that a listener has not accepted.
    pub fn queue_length(&self) -> u32 {
        self.0.recv_queue
    }

    /// Returns true for a connection that has not been accepted yet.
    pub fn is_queued(&self) -> bool {
        self.inode() == 0
            && matches!(
                self.0.state,
                TCP_ESTABLISHED | TCP_SYN_RECV | TCP_CLOSE_WAIT
            )
    }

    /// Returns the cookies of the queued connections with this socket's family and local port. A
    /// cookie identifies a socket until the next boot. The kernel walks all TCP sockets for this.
    pub fn list_queued_on_same_port(&self) -> Result<BTreeSet<u64>, Errno> {
        let id = SocketId {
            source_port: self.0.socket_id.source_port,
            ..SocketId::new_v6()
        };
        let states = StateFlags::ESTABLISHED | StateFlags::CLOSE_WAIT;
        let request = build_request(self.0.family, states, id);
        let cookies = Netlink::open_sock_diag()?.dump(to_payload(request), |payload| {
            let socket = TcpSocket::parse(payload).filter(TcpSocket::is_queued)?;
            Some(u64::from_ne_bytes(socket.0.socket_id.cookie))
        })?;
        Ok(cookies.into_iter().collect())
    }

    fn parse(payload: &[u8]) -> Option<TcpSocket> {
        InetResponseHeader::parse(payload).ok().map(TcpSocket)
    }
}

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
/// are not affected. Both ends notice; the remote end receives a RST.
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
        &[AF_INET, AF_INET6]
    } else {
        &[AF_INET6]
    };
    let mut reset_count = 0;
    let netlink = Netlink::open_sock_diag().map_err(ResetError::Open)?;
    let connected = !(StateFlags::CLOSE | StateFlags::TIME_WAIT | StateFlags::LISTEN);
    let parse_selected = |payload: &[u8]| {
        let id = TcpSocket::parse(payload)?.0.socket_id;
        (id.source_address.to_canonical() == ip && is_selected(id.source_port)).then_some(id)
    };
    for &family in families {
        let request = |id| build_request(family, connected.clone(), id);
        let found = netlink.dump(to_payload(request(SocketId::new_v6())), parse_selected);
        for id in found.map_err(ResetError::List)? {
            if Instant::now() > deadline {
                return Err(ResetError::Timeout { reset_count });
            }
            match netlink.execute(to_payload(SockDiagDestroy::new(request(id))), 0) {
                Ok(()) => reset_count += 1,
                Err(Errno::NOENT) => {}
                Err(Errno::OPNOTSUPP) => return Err(ResetError::Unsupported),
                Err(err) => return Err(ResetError::Destroy(err)),
            }
        }
    }
    Ok(reset_count)
}

/// Encodes `request` for the netlink client, because `netlink-packet-sock-diag` implements the
/// traits of an older `netlink-packet-core` than `rtnetlink` does.
fn to_payload(request: impl NetlinkSerializable) -> DefaultMessage {
    let mut payload = vec![0; request.buffer_len()];
    request.serialize(&mut payload);
    DefaultMessage::new(request.message_type(), payload)
}

/// Builds a request. A dump ignores the addresses in `socket_id`, and ports that are 0.
fn build_request(family: u8, states: StateFlags, socket_id: SocketId) -> SockDiagMessage {
    SockDiagMessage::InetRequest(InetRequest {
        family,
        protocol: IPPROTO_TCP,
        extensions: ExtensionFlags::empty(),
        states,
        socket_id,
    })
}
