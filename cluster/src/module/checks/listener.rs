//! Inspects the queue of a local TCP listener, and detects that its processes are stopped.
//!
//! The kernel completes connections for a stopped process until the listen queue is full, so a
//! successful `connect` does not show that the application runs. A connection that stays in the
//! queue is no proof of a failure either, because the server may be busy or part of the kernel. It
//! only triggers the search for the listener's processes, which is too expensive for every probe.

use crate::module::process::{ProcessStat, all_processes};
use rustix::net::{AddressFamily, SocketFlags, SocketType, netlink, socket_with};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

/// The time for which a connection may be queued before the listener's processes are examined.
const ACCEPT_GRACE: Duration = Duration::from_millis(100);
/// The interval for polling whether a connection is still queued.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

// From `linux/sock_diag.h` and `linux/inet_diag.h`. Offsets include the netlink header.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const REQUEST_BYTES: u32 = 72;
const NLMSG_DONE: u16 = 3;
/// The kernel's maximum size for one part of a dump.
const DUMP_PART_BYTES: usize = 32 * 1024;
const FAMILY_OFFSET: usize = 16;
const STATE_OFFSET: usize = 17;
const COOKIE_OFFSET: usize = 60;
const QUEUE_OFFSET: usize = 72;
const INODE_OFFSET: usize = 84;
const TCP_ESTABLISHED: u8 = 1;
const TCP_SYN_RECV: u8 = 3;
const TCP_CLOSE_WAIT: u8 = 8;
const TCP_LISTEN: u8 = 10;

/// A TCP socket of this network namespace.
struct SocketInfo {
    state: u8,
    /// 0 if no process has accepted the socket, or if it has been closed.
    inode: u32,
    /// True for an IPv4 socket. An IPv6 listener creates IPv6 sockets even for IPv4 clients.
    is_ipv4: bool,
    /// Identifies the socket until the next boot.
    cookie: u64,
    /// For a listener, the number of connections that have not been accepted.
    queue_length: u32,
}

impl SocketInfo {
    /// Parses one netlink message. Returns `None` if it does not describe a socket.
    fn parse(message: &[u8]) -> Option<SocketInfo> {
        if read_message_type(message)? != SOCK_DIAG_BY_FAMILY {
            return None;
        }
        Some(SocketInfo {
            state: *message.get(STATE_OFFSET)?,
            inode: u32::from_ne_bytes(read_field(message, INODE_OFFSET)?),
            is_ipv4: i32::from(*message.get(FAMILY_OFFSET)?) == libc::AF_INET,
            cookie: u64::from_ne_bytes(read_field(message, COOKIE_OFFSET)?),
            queue_length: u32::from_ne_bytes(read_field(message, QUEUE_OFFSET)?),
        })
    }

    /// Returns true for a connection that has not been accepted yet.
    fn is_queued(&self) -> bool {
        self.inode == 0 && matches!(self.state, TCP_ESTABLISHED | TCP_SYN_RECV | TCP_CLOSE_WAIT)
    }
}

fn read_field<const N: usize>(message: &[u8], offset: usize) -> Option<[u8; N]> {
    message.get(offset..offset + N)?.try_into().ok()
}

fn read_message_type(message: &[u8]) -> Option<u16> {
    read_field(message, 4).map(u16::from_ne_bytes)
}

/// Returns a process of the listener at `server`, if all of them are stopped and the connection
/// from `client` is still queued at `deadline`. Returns `None` if that cannot be determined, as for
/// a server on another host or in another network namespace.
pub(super) fn find_stopped_listener(
    server: SocketAddr,
    client: SocketAddr,
    deadline: Instant,
) -> Option<ProcessStat> {
    if !stays_queued(server, client, deadline.min(Instant::now() + ACCEPT_GRACE)) {
        return None;
    }
    let listener = query_listener(server, client)?;
    let stopped = find_owner_if_all_are_stopped(listener.inode)?;
    // A process that is resumed in time accepts the connection.
    stays_queued(server, client, deadline).then_some(stopped)
}

/// Returns true if the connection is in a local listen queue until `deadline`.
pub(super) fn stays_queued(server: SocketAddr, client: SocketAddr, deadline: Instant) -> bool {
    while query_socket(server, client).is_some_and(|socket| socket.is_queued()) {
        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return true;
        }
        thread::sleep(remaining.min(POLL_INTERVAL));
    }
    false
}

/// Returns the cookies of all connections that are queued on the port of `server`, or `None` if the
/// one from `client` is not in a local queue. The set is empty if the queue cannot be read.
pub(super) fn list_queued_connections(
    server: SocketAddr,
    client: SocketAddr,
) -> Option<BTreeSet<u64>> {
    let connection = query_socket(server, client).filter(SocketInfo::is_queued)?;
    let queue = query_listener(server, client)
        .filter(|listener| listener.queue_length > 0)
        .and_then(|_| dump_queued_connections(server.port(), &connection));
    Some(queue.unwrap_or_default())
}

/// Returns the cookies of the queued connections on `port` that have the address family of
/// `sample`. The kernel walks all TCP sockets for this, so it is too expensive for every probe.
fn dump_queued_connections(port: u16, sample: &SocketInfo) -> Option<BTreeSet<u64>> {
    let any = if sample.is_ipv4 {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED)
    } else {
        IpAddr::V6(Ipv6Addr::UNSPECIFIED)
    };
    let mut socket = send_request(
        SocketAddr::new(any, port),
        SocketAddr::new(any, 0),
        libc::NLM_F_REQUEST | libc::NLM_F_DUMP,
        (1u32 << TCP_ESTABLISHED) | (1u32 << TCP_CLOSE_WAIT),
    )?;
    let (mut cookies, mut part) = (BTreeSet::new(), vec![0u8; DUMP_PART_BYTES]);
    loop {
        // Each read makes the kernel queue the next part.
        let length = socket.read(&mut part).ok().filter(|length| *length > 0)?;
        let mut messages = &part[..length];
        while !messages.is_empty() {
            if read_message_type(messages)? == NLMSG_DONE {
                return Some(cookies);
            }
            let size = u32::from_ne_bytes(read_field(messages, 0)?) as usize;
            let found = SocketInfo::parse(messages.get(..size)?)?;
            if found.is_queued() {
                cookies.insert(found.cookie);
            }
            messages = messages.get(size.next_multiple_of(4)..)?;
        }
    }
}

fn query_listener(server: SocketAddr, client: SocketAddr) -> Option<SocketInfo> {
    // No connection has port 0, so this lookup finds the listener.
    query_socket(server, SocketAddr::new(client.ip(), 0))
        .filter(|socket| socket.state == TCP_LISTEN)
}

fn find_owner_if_all_are_stopped(inode: u32) -> Option<ProcessStat> {
    let target = PathBuf::from(format!("socket:[{inode}]"));
    let is_owner = |process: &ProcessStat| {
        let entries = fs::read_dir(format!("/proc/{}/fd", process.pid));
        let mut descriptors = entries.into_iter().flatten().flatten();
        descriptors.any(|fd| fs::read_link(fd.path()).is_ok_and(|link| link == target))
    };
    // systemd keeps the listener of a socket-activated service open, but does not accept on it.
    let (stopped, running): (Vec<ProcessStat>, Vec<ProcessStat>) = all_processes()
        .filter(|process| process.pid != 1)
        .partition(ProcessStat::is_stopped);
    let owner = stopped.into_iter().find(|process| is_owner(process))?;
    (!running.iter().any(is_owner)).then_some(owner)
}

/// Returns the socket that would receive a packet from `remote` to `local`. This is a hash table
/// lookup, so its cost does not depend on the number of connections.
fn query_socket(local: SocketAddr, remote: SocketAddr) -> Option<SocketInfo> {
    let mut socket = send_request(local, remote, libc::NLM_F_REQUEST, u32::MAX)?;
    let mut response = [0u8; 1024];
    let length = socket.read(&mut response).ok()?;
    SocketInfo::parse(&response[..length])
}

/// Sends a `sock_diag` request with the netlink `flags`, for the TCP states in the bit mask
/// `states`. Returns the socket from which the response can be read without blocking.
fn send_request(local: SocketAddr, remote: SocketAddr, flags: i32, states: u32) -> Option<File> {
    let family = if local.is_ipv4() {
        libc::AF_INET
    } else {
        libc::AF_INET6
    };
    let mut request: Vec<u8> = Vec::new();
    // `struct nlmsghdr`, without a sequence number or port ID.
    request.extend(REQUEST_BYTES.to_ne_bytes());
    request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request.extend((flags as u16).to_ne_bytes());
    request.extend([0u8; 8]);
    // `struct inet_diag_req_v2`, for any interface and cookie.
    request.extend([family as u8, libc::IPPROTO_TCP as u8, 0, 0]);
    request.extend(states.to_ne_bytes());
    request.extend(local.port().to_be_bytes());
    request.extend(remote.port().to_be_bytes());
    for ip in [local.ip(), remote.ip()] {
        match ip {
            IpAddr::V4(ip) => {
                request.extend(ip.octets());
                request.extend([0u8; 12]);
            }
            IpAddr::V6(ip) => request.extend(ip.octets()),
        }
    }
    request.extend([0u8; 4]);
    request.extend([u8::MAX; 8]);

    let socket = socket_with(
        AddressFamily::NETLINK,
        SocketType::DGRAM,
        SocketFlags::CLOEXEC | SocketFlags::NONBLOCK,
        Some(netlink::SOCK_DIAG),
    );
    let mut socket = File::from(socket.ok()?);
    // The kernel queues its response before the write returns.
    socket.write_all(&request).ok()?;
    Some(socket)
}
