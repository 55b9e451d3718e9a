//! Inspects the queue of a local TCP listener, and detects that its processes are stopped.
//!
//! The kernel completes connections for a stopped process until the listen queue is full, so a
//! successful `connect` does not show that the application runs. A connection that stays in the
//! queue is no proof of a failure either, because the server may be busy or part of the kernel. It
//! only triggers the search for the listener's processes, which is too expensive for every probe.

use fsrepl::os::process::{ProcessStat, all_processes};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};
use vip::host::tcp::TcpSocket;

/// The time for which a connection may be queued before the listener's processes are examined.
const ACCEPT_GRACE: Duration = Duration::from_millis(100);
/// The interval for polling whether a connection is still queued.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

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
    let listener = TcpSocket::find_listener(server, client.ip())?;
    let stopped = find_owner_if_all_are_stopped(listener.inode())?;
    // A process that is resumed in time accepts the connection.
    stays_queued(server, client, deadline).then_some(stopped)
}

/// Returns true if the connection is in a local listen queue until `deadline`.
pub(super) fn stays_queued(server: SocketAddr, client: SocketAddr, deadline: Instant) -> bool {
    while TcpSocket::find(server, client).is_some_and(|socket| socket.is_queued()) {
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
    let connection = TcpSocket::find(server, client).filter(TcpSocket::is_queued)?;
    let queue = TcpSocket::find_listener(server, client.ip())
        .filter(|listener| listener.queue_length() > 0)
        .and_then(|_| connection.list_queued_on_same_port().ok());
    Some(queue.unwrap_or_default())
}

fn find_owner_if_all_are_stopped(inode: u32) -> Option<ProcessStat> {
    let is_owner = |process: &ProcessStat| process.has_socket(inode.into());
    // systemd keeps the listener of a socket-activated service open, but does not accept on it.
    let (stopped, running): (Vec<ProcessStat>, Vec<ProcessStat>) = all_processes()
        .filter(|process| process.pid != 1)
        .partition(ProcessStat::is_stopped);
    let owner = stopped.into_iter().find(|process| is_owner(process))?;
    (!running.iter().any(is_owner)).then_some(owner)
}
