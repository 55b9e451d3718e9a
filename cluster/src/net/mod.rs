//! Network communication between the daemons and engines of a cluster, and with the witness.
//!
//! It uses plain threads and sockets, so that failover decisions never wait for a busy async
//! runtime.
//!
//! - [`message`]: the connection preface on a node's TCP port, and the control messages.
//! - [`secure`]: whole messages over an authenticated connection.
//! - [`server`], [`client`]: requests and responses, and [`connect_replication`] for the engines'
//!   connections.
//! - [`heartbeats`]: heartbeats and farm datagrams.
//! - [`ping`]: ICMP echo requests.
//!
//! [`Serials`] tracks which server currently owns a node name. A permanently failed server is
//! replaced by one with the same name and a higher serial number, so that the old one is rejected
//! if it returns. The serial is the Unix time of `understudy node replace`, or 0 if the node was
//! never replaced. The highest serial wins, regardless of which node reports it.

pub mod client;
pub mod heartbeats;
pub mod limits;
pub mod message;
pub mod ping;
pub mod priority;
pub mod secure;
pub mod server;
#[cfg(test)]
mod tests;

pub use client::{CallError, Client, ConnectionPool, PoolPurpose, connect_replication};
pub use fsrepl_net::wire::SharedKeys;
pub use message::{DecodeError, ErrorCode, Message};
pub use server::{
    Acceptor, Caller, ConnectionSlot, Handler, NewConnection, ReplicationHandler, Server,
};

use cluster_config::{Cluster, ports};
use cluster_core::NodeId;
use parking_lot::RwLock;
use rustix::net::sockopt;
use serde::{Deserialize, Serialize};
use socket2::{Domain, Protocol, Socket, Type};
use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// The cluster name, node name and server serial number with which each side identifies itself in
/// the encrypted handshake.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeIdentity {
    /// The cluster's name. A node of another cluster is refused even if it has the key.
    pub cluster: String,
    /// The node's position in `cluster.toml`, or `None` for a tool that is not a node.
    pub node: Option<NodeId>,
    /// The node's name, for messages.
    pub name: String,
    /// Distinguishes a server from earlier ones with the same node name. The original server has 0,
    /// and each replacement has a higher number.
    #[serde(default)]
    pub serial: u32,
}

impl NodeIdentity {
    /// Creates the identity of a cluster node.
    pub fn for_cluster_node(
        cluster: impl Into<String>,
        node: NodeId,
        name: impl Into<String>,
    ) -> NodeIdentity {
        NodeIdentity {
            cluster: cluster.into(),
            node: Some(node),
            name: name.into(),
            serial: 0,
        }
    }

    /// Sets the serial number, which distinguishes this server from those it replaced.
    #[must_use]
    pub fn with_server_serial(self, serial: u32) -> NodeIdentity {
        NodeIdentity { serial, ..self }
    }

    /// Encodes the identity for the handshake.
    fn encode(&self) -> Vec<u8> {
        rmp_serde::to_vec_named(self).expect("plain data should serialize to MessagePack")
    }

    /// Decodes an identity from a handshake. Names that no configuration can contain are rejected.
    fn decode(bytes: &[u8]) -> Option<NodeIdentity> {
        let identity: NodeIdentity = rmp_serde::from_slice(bytes).ok()?;
        let is_valid =
            |name: &str| name.len() <= limits::MAX_NAME_LEN && !name.chars().any(char::is_control);
        (is_valid(&identity.cluster) && is_valid(&identity.name)).then_some(identity)
    }

    /// Returns the reason for refusing `other` as a member of this cluster, if any. Also records
    /// its serial number in `serials` if it is higher than the known one.
    fn find_refusal_reason(&self, other: &NodeIdentity, serials: &Serials) -> Option<String> {
        if self.cluster != other.cluster {
            return Some(format!(
                "node {} belongs to cluster {:?}, but node {} belongs to cluster {:?}; compare \
                 the cluster name and the node addresses in cluster.toml on both",
                self.name, self.cluster, other.name, other.cluster
            ));
        }
        let node = other.node?;
        serials.record_machine_replacement(node, other.serial);
        let current = serials.get(node);
        (other.serial < current).then(|| format_replaced_server_message(&other.name, current))
    }
}

/// The serial number of each node's current server, which increases when the server is replaced.
/// All clones share the numbers, so a replacement takes effect everywhere at once.
#[derive(Clone, Debug, Default)]
pub struct Serials(Arc<RwLock<BTreeMap<NodeId, u32>>>);

/// The serial number of a removed node. It is higher than that of any server, so all are refused.
pub const REMOVED_SERIAL: u32 = u32::MAX;

impl Serials {
    /// Returns each node's serial number (raised when a server is replaced) from the configuration.
    pub fn from_config(cluster: &Cluster) -> Serials {
        let current = cluster.nodes.iter().map(|node| (node.id, node.serial));
        let removed = cluster
            .removed_nodes
            .iter()
            .map(|node| (node.id, REMOVED_SERIAL));
        Serials(Arc::new(RwLock::new(current.chain(removed).collect())))
    }

    /// Returns the serial number of the current server of `node`, or 0 for an unknown node.
    pub fn get(&self, node: NodeId) -> u32 {
        self.0.read().get(&node).copied().unwrap_or_default()
    }

    /// Records that the machine behind `node` has been replaced at least `serial` times, so that
    /// its earlier machines are rejected. The value must come from an authenticated peer.
    pub fn record_machine_replacement(&self, node: NodeId, serial: u32) {
        if let Some(known) = self.0.write().get_mut(&node) {
            *known = serial.max(*known);
        }
    }
}

/// Returns the serial number for a server that replaces another one now. It is greater than
/// `previous`, the serial number of the replaced server.
pub fn serial_for_replacement_server(previous: u32) -> u32 {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    let now = u32::try_from(since.as_secs()).unwrap_or(u32::MAX);
    now.max(previous.saturating_add(1))
}

/// Returns the time (RFC 3339) at which a server was replaced. The serial number of its replacement
/// is that time in Unix seconds.
pub fn format_server_replacement_date(serial: u32) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(serial.into())).to_string()
}

/// Returns the message for a server that has been replaced. It is shown on that server and on the
/// nodes that refuse it.
pub fn format_replaced_server_message(name: &str, serial: u32) -> String {
    if serial == REMOVED_SERIAL {
        return format!(
            "node {name} was removed from the cluster, which no longer accepts this server. Stop \
             its daemon with `systemctl disable --now understudy`, and run `understudy release` \
             to make its directories writable"
        );
    }
    format!(
        "this server was replaced as node {name} on {}, so the cluster no longer accepts it or \
         its data. To rejoin it with a full initial sync: (1) turn off the new server; (2) on \
         another node, run `understudy node replace {name}`; (3) copy the configuration from that \
         node to the old server; (4) on the old server, move .understudy (which holds the \
         conflict copies) out of each replicated directory, remove `replicas` from the state \
         directory (default: /var/lib/understudy), and start the daemon",
        format_server_replacement_date(serial)
    )
}

// Socket helpers.

/// The listen backlog.
const BACKLOG: i32 = 128;

/// Disables Nagle's algorithm and enables the kernel's detection of dead peers, which closes the
/// connection after `user_timeout` without a response.
pub fn configure_stream(stream: &TcpStream, user_timeout: Duration) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, limits::KEEPALIVE)?;
    sockopt::set_tcp_keepintvl(stream, limits::KEEPALIVE)?;
    sockopt::set_tcp_keepcnt(stream, limits::KEEPALIVE_COUNT)?;
    let millis = u32::try_from(user_timeout.as_millis()).unwrap_or(u32::MAX);
    sockopt::set_tcp_user_timeout(stream, millis)?;
    Ok(())
}

/// Creates a non-blocking listener. The address need not be configured yet, because its interface
/// may come up later.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = bind_socket(
        address,
        Type::STREAM,
        Protocol::TCP,
        warn_address_not_configured,
    )?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

/// Creates a non-blocking listener like [`listen`], but for a virtual IP address. It is normal for
/// that address not to be configured on this host, so no warning is logged.
pub fn listen_on_virtual_address(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = bind_socket(address, Type::STREAM, Protocol::TCP, |_| ())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

/// Creates a non-blocking UDP socket.
pub fn bind_udp(address: SocketAddr) -> io::Result<UdpSocket> {
    Ok(bind_socket(
        address,
        Type::DGRAM,
        Protocol::UDP,
        warn_address_not_configured,
    )?
    .into())
}

fn warn_address_not_configured(address: SocketAddr) {
    tracing::warn!(
        "address {} is not configured on this node; it will be used as soon as it appears",
        address.ip()
    );
}

fn bind_socket(
    address: SocketAddr,
    kind: Type,
    protocol: Protocol,
    on_absent: fn(SocketAddr),
) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), kind, Some(protocol))?;
    socket.set_nonblocking(true)?;
    if kind == Type::STREAM {
        socket.set_reuse_address(true)?;
    }
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    match ports::bind(&socket, address) {
        Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {
            match address {
                SocketAddr::V4(_) => sockopt::set_ip_freebind(&socket, true)?,
                SocketAddr::V6(_) => sockopt::set_ipv6_freebind(&socket, true)?,
            }
            ports::bind(&socket, address)?;
            on_absent(address);
        }
        other => other?,
    }
    Ok(socket)
}

/// A stream with an absolute deadline, which a slowly sending peer cannot extend.
pub struct DeadlineStream<'a> {
    pub stream: &'a TcpStream,
    pub deadline: Instant,
}

impl DeadlineStream<'_> {
    fn time_until_deadline(&self) -> io::Result<Option<std::time::Duration>> {
        let remaining = self.deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            Err(io::ErrorKind::TimedOut.into())
        } else {
            Ok(Some(remaining))
        }
    }
}

impl Read for DeadlineStream<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stream.set_read_timeout(self.time_until_deadline()?)?;
        (&*self.stream).read(buffer)
    }
}

impl Write for DeadlineStream<'_> {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        self.stream.set_write_timeout(self.time_until_deadline()?)?;
        (&*self.stream).write(buffer)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
