//! Detects a local TCP listener whose processes are stopped.
//!
//! The kernel completes connections for a stopped process until the listen queue is full, so a
//! successful `connect` does not show that the application runs. A connection that stays in the
//! queue is no proof of a failure either, because the server may be busy or part of the kernel. It
//! only triggers the search for the listener's processes, which is too expensive for every probe.

use crate::module::process::{ProcessStat, all_processes};
use rustix::net::{AddressFamily, SocketFlags, SocketType, netlink, socket_with};
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr};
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
const STATE_OFFSET: usize = 17;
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
    // No connection has port 0, so this lookup finds the listener.
    let listener = query_socket(server, SocketAddr::new(client.ip(), 0))
        .filter(|socket| socket.state == TCP_LISTEN)?;
    let stopped = find_owner_if_all_are_stopped(listener.inode)?;
    // A process that is resumed in time accepts the connection.
    stays_queued(server, client, deadline).then_some(stopped)
}

/// Returns true if the connection is in a local listen queue until `deadline`.
fn stays_queued(server: SocketAddr, client: SocketAddr, deadline: Instant) -> bool {
    let is_queued = |socket: SocketInfo| {
        socket.inode == 0
            && matches!(
                socket.state,
                TCP_ESTABLISHED | TCP_SYN_RECV | TCP_CLOSE_WAIT
            )
    };
    while query_socket(server, client).is_some_and(is_queued) {
        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return true;
        }
        thread::sleep(remaining.min(POLL_INTERVAL));
    }
    false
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
    let family = if local.is_ipv4() {
        libc::AF_INET
    } else {
        libc::AF_INET6
    };
    let mut request: Vec<u8> = Vec::new();
    // `struct nlmsghdr`, without a sequence number or port ID.
    request.extend(REQUEST_BYTES.to_ne_bytes());
    request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request.extend((libc::NLM_F_REQUEST as u16).to_ne_bytes());
    request.extend([0u8; 8]);
    // `struct inet_diag_req_v2`, for any state, interface and cookie.
    request.extend([family as u8, libc::IPPROTO_TCP as u8, 0, 0]);
    request.extend(u32::MAX.to_ne_bytes());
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
    let mut response = [0u8; 1024];
    let length = socket.read(&mut response).ok()?;
    let message_type = u16::from_ne_bytes([response[4], response[5]]);
    if message_type != SOCK_DIAG_BY_FAMILY || length < INODE_OFFSET + 4 {
        return None;
    }
    let inode: [u8; 4] = response[INODE_OFFSET..INODE_OFFSET + 4].try_into().ok()?;
    Some(SocketInfo {
        state: response[STATE_OFFSET],
        inode: u32::from_ne_bytes(inode),
    })
}
