//! What travels between the daemons and engines of a cluster, and to the witness. Plain threads and sockets: what decides
//! who serves must not wait for a runtime that something else keeps busy.
//!
//! - [`message`]: the first bytes of a connection to the one TCP port of a node, and what requests say;
//! - [`secure`]: whole messages over a connection whose ends have proved their key;
//! - [`server`], [`client`]: requests and answers; [`connect_replication`] for the engines' own connections;
//! - [`beats`]: heartbeats and the datagrams of farms.
//!
//! Here: which server a node's name belongs to ([`Serials`]). A server that died for good is replaced by another one of the same name; the
//! number tells them apart, so that the former one is refused whenever it comes back. It is the second in which the replacement was ordered
//! (`understudy node replace`), so it says when that was; 0: never. A higher one counts, whoever says it first.

pub mod beats;
pub mod client;
pub mod limits;
pub mod message;
pub mod secure;
pub mod server;
#[cfg(test)]
mod tests;

pub use client::{CallError, Client, Line, LinePurpose, connect_replication};
pub use message::{Message, Undecodable};
pub use server::{Acceptor, Arrival, Caller, Handler, Place, Replication, Server};

use crate::NodeId;
use crate::config::Cluster;
use fsrepl::wire::{Auth, KeyRing};
use parking_lot::RwLock;
use rustix::net::sockopt;
use serde::{Deserialize, Serialize};
use socket2::{Domain, Protocol, SockAddr, Socket, Type};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// The keys of a cluster, shared by all that uses them, so that a rotation reaches everybody at once.
#[derive(Clone, Debug)]
pub struct Keys(Arc<RwLock<KeyRing>>);

impl Keys {
    /// Of this file's content.
    pub fn new(ring: KeyRing) -> Keys {
        Keys(Arc::new(RwLock::new(ring)))
    }

    /// From now on these are used. Connections that are open stay.
    pub fn replace(&self, ring: KeyRing) {
        *self.0.write() = ring;
    }

    /// The keys of now.
    pub fn ring(&self) -> KeyRing {
        self.0.read().clone()
    }

    /// The keys of now, for a handshake.
    pub fn auth(&self) -> Auth {
        Auth::Keys(self.ring())
    }
}

impl From<KeyRing> for Keys {
    fn from(ring: KeyRing) -> Keys {
        Keys::new(ring)
    }
}

/// Who one is, as the other end is told in the hello, sealed with the cluster's key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The cluster's name: a node of another one is refused, also when it has the key.
    pub cluster: String,
    /// Place in `cluster.toml`; none for a tool that is no node.
    pub node: Option<NodeId>,
    /// The node's name, for sentences.
    pub name: String,
    /// Which server of that name: 0 is the first one, each that replaces another has a higher number.
    #[serde(default)]
    pub serial: u32,
}

impl Identity {
    /// A node of a cluster.
    pub fn node(cluster: impl Into<String>, node: NodeId, name: impl Into<String>) -> Identity {
        Identity {
            cluster: cluster.into(),
            node: Some(node),
            name: name.into(),
            serial: 0,
        }
    }

    /// The server of that name with this number.
    #[must_use]
    pub fn serial(self, serial: u32) -> Identity {
        Identity { serial, ..self }
    }

    /// For the handshake.
    fn encode(&self) -> Vec<u8> {
        rmp_serde::to_vec_named(self).expect("plain data becomes MessagePack")
    }

    /// From a handshake; names that no configuration can have are refused.
    fn decode(bytes: &[u8]) -> Option<Identity> {
        let identity: Identity = rmp_serde::from_slice(bytes).ok()?;
        let sound = |name: &str| name.len() <= limits::NAME && !name.chars().any(char::is_control);
        (sound(&identity.cluster) && sound(&identity.name)).then_some(identity)
    }

    /// What is wrong with `other` as a member of the same cluster, in words for its operator.
    fn objection(&self, other: &Identity, serials: &Serials) -> Option<String> {
        if self.cluster != other.cluster {
            return Some(format!(
                "this is node {} of the cluster {:?}, and {} belongs to the cluster {:?}: compare name and addresses in cluster.toml",
                self.name, self.cluster, other.name, other.cluster
            ));
        }
        let node = other.node?;
        serials.learn(node, other.serial);
        let counts = serials.get(node);
        (other.serial < counts).then(|| replaced(&other.name, counts))
    }
}

/// Of all nodes, shared by all that meet others, so that a replacement reaches everybody at once.
#[derive(Clone, Debug, Default)]
pub struct Serials(Arc<RwLock<Vec<u32>>>);

impl Serials {
    /// As configured.
    pub fn of(cluster: &Cluster) -> Serials {
        Serials(Arc::new(RwLock::new(
            cluster.nodes.iter().map(|node| node.serial).collect(),
        )))
    }

    /// The server that counts; of an unknown node the first one.
    pub fn get(&self, node: NodeId) -> u32 {
        self.0
            .read()
            .get(usize::from(node.0))
            .copied()
            .unwrap_or_default()
    }

    /// Somebody who is to be believed names this server.
    pub fn learn(&self, node: NodeId, serial: u32) {
        if let Some(known) = self.0.write().get_mut(usize::from(node.0)) {
            *known = serial.max(*known);
        }
    }
}

/// The number of a replacement ordered now, after `former`.
pub fn next_serial(former: u32) -> u32 {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    let now = u32::try_from(since.as_secs()).unwrap_or(u32::MAX);
    now.max(former.saturating_add(1))
}

/// When the server of this number took the node's place.
pub fn serial_date(serial: u32) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(serial.into())).to_string()
}

/// What the operator of a server that was replaced reads, and what others are told of it.
pub fn replaced(name: &str, serial: u32) -> String {
    format!(
        "this server was replaced as node {name} on {}: its data is not used. To join it again, with a first copy, when that one is off: say \
         `understudy node replace {name}` on another node, copy the configuration from there, move .understudy out of the \
         replicated directories (what was kept lies in it) and remove replicas in the state directory here, start the daemon",
        serial_date(serial)
    )
}

// Sockets as everything here wants them.

/// Connections that wait to be accepted.
const BACKLOG: i32 = 128;

/// Small messages leave at once; a dead peer is noticed by the kernel.
pub fn tune(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, limits::KEEPALIVE)?;
    sockopt::set_tcp_keepintvl(stream, limits::KEEPALIVE)?;
    sockopt::set_tcp_keepcnt(stream, limits::KEEPALIVE_COUNT)?;
    sockopt::set_tcp_user_timeout(stream, limits::USER_TIMEOUT.as_millis() as u32)?;
    Ok(())
}

/// Listens; accepting does not block. Also on an address that this host does not have yet: it may come with its interface.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = bound(address, Type::STREAM, Protocol::TCP, warn_absent)?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

/// The same at a virtual address, whose absence is no news.
pub fn listen_virtual(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = bound(address, Type::STREAM, Protocol::TCP, |_| ())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

/// For datagrams; neither sending nor receiving blocks.
pub fn datagrams(address: SocketAddr) -> io::Result<UdpSocket> {
    Ok(bound(address, Type::DGRAM, Protocol::UDP, warn_absent)?.into())
}

fn warn_absent(address: SocketAddr) {
    tracing::warn!(
        "{} is no address of this host now: it is used as soon as it is",
        address.ip()
    );
}

fn bound(
    address: SocketAddr,
    kind: Type,
    protocol: Protocol,
    absent: fn(SocketAddr),
) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), kind, Some(protocol))?;
    socket.set_nonblocking(true)?;
    if kind == Type::STREAM {
        socket.set_reuse_address(true)?;
    }
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    match socket.bind(&SockAddr::from(address)) {
        Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {
            match address {
                SocketAddr::V4(_) => sockopt::set_ip_freebind(&socket, true)?,
                SocketAddr::V6(_) => sockopt::set_ipv6_freebind(&socket, true)?,
            }
            socket.bind(&SockAddr::from(address))?;
            absent(address);
        }
        other => other?,
    }
    Ok(socket)
}

/// A stream that gives up at a moment, however slowly bytes drip in.
pub struct Timed<'a> {
    pub stream: &'a TcpStream,
    pub deadline: Instant,
}

impl Timed<'_> {
    fn remaining(&self) -> io::Result<Option<std::time::Duration>> {
        let left = self.deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            Err(io::ErrorKind::TimedOut.into())
        } else {
            Ok(Some(left))
        }
    }
}

impl Read for Timed<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stream.set_read_timeout(self.remaining()?)?;
        (&*self.stream).read(buffer)
    }
}

impl Write for Timed<'_> {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        self.stream.set_write_timeout(self.remaining()?)?;
        (&*self.stream).write(buffer)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
