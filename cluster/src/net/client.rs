//! The RPC client: a pool of connections to one remote side over several networks, shared by many
//! threads.
//!
//! Each call has exclusive use of a connection, so a slow response delays no other call. After a
//! timeout the connection is closed, so a late response cannot be mismatched. A request is sent at
//! most once. A connection that has been idle is therefore probed before it is used.
//!
//! With several addresses, each attempt starts shortly after the previous one, or as soon as that
//! one fails. The first success wins, as in Happy Eyeballs (RFC 8305).

use super::message::Preface;
use super::secure::{MessageKind, SecureConnection, SecureError};
use super::{Message, NodeIdentity, Serials, SharedKeys, limits};
use cluster_core::NodeId;
use crossbeam::channel::{RecvTimeoutError, bounded};
use fsrepl_net::wire::{Channel, HandshakeError};
use parking_lot::Mutex;
use socket2::{Domain, Socket, Type};
use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// A client for one node over all its networks. It may be shared between threads.
pub struct Client {
    pool: ConnectionPool,
}

impl Client {
    /// Creates a client. `addresses` has one entry per network, in the order of `cluster.toml`.
    /// `peer` is the node expected there, or `None` to accept any node of the cluster.
    pub fn new(
        me: NodeIdentity,
        peer: Option<NodeId>,
        addresses: Vec<SocketAddr>,
        keys: SharedKeys,
    ) -> Client {
        Client::new_rejecting_replaced_machines(me, peer, addresses, keys, Serials::default())
    }

    /// Like [`Client::new`], but rejects servers that have been replaced according to `serials`.
    pub fn new_rejecting_replaced_machines(
        me: NodeIdentity,
        peer: Option<NodeId>,
        addresses: Vec<SocketAddr>,
        keys: SharedKeys,
        serials: Serials,
    ) -> Client {
        Client {
            pool: ConnectionPool::new(PoolPurpose::Control { me, peer, serials }, addresses, keys),
        }
    }

    /// Sends a request and waits at most `timeout` for the response.
    ///
    /// The request is sent at most once. [`CallError`] indicates whether it may have been executed.
    pub fn send_raw_request(
        &self,
        request: &[u8],
        timeout: Duration,
    ) -> Result<Vec<u8>, CallError> {
        self.pool.send_raw_request(request, timeout)
    }

    /// Like [`Client::send_raw_request`], with typed messages. A failure on the remote node is
    /// returned as `Ok` with [`Message::Error`].
    pub fn send_request(&self, message: &Message, timeout: Duration) -> Result<Message, CallError> {
        let response = self.send_raw_request(&message.encode(), timeout)?;
        Message::decode(&response).map_err(|err| CallError::Malformed(err.to_string()))
    }

    /// Checks that the node's daemon responds on an authenticated connection within `timeout`.
    pub fn ping(&self, timeout: Duration) -> Result<(), CallError> {
        let kinds = (MessageKind::Ping, MessageKind::Pong);
        self.pool
            .send_and_await_response(kinds, &[], timeout)
            .map(drop)
    }

    /// Returns true if the node rejected this node's key at the last attempt to connect.
    pub fn is_key_rejected(&self) -> bool {
        self.pool.is_key_rejected()
    }

    /// Returns the node's addresses.
    pub fn addresses(&self) -> &[SocketAddr] {
        self.pool.addresses()
    }

    /// Closes all idle connections.
    pub fn close_idle_connections(&self) {
        self.pool.close_idle_connections();
    }
}

/// Connects to the engine of `module` on the node with these addresses, which are in the order in
/// which `cluster.toml` lists the networks.
///
/// The stream is ready for the engine handshake. Only that handshake shows whether an engine is
/// listening.
///
/// # Errors
/// Returns the last error if no address can be reached within [`limits::CONNECT_TIMEOUT`].
pub fn connect_replication(addresses: &[SocketAddr], module: &str) -> io::Result<TcpStream> {
    let routes = addresses.iter().map(|&peer| Route { peer, local: None });
    connect_replication_over(&routes.collect::<Vec<_>>(), module, limits::USER_TIMEOUT)
}

/// The two ends of a connection over one network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route {
    /// The address of the other node.
    pub peer: SocketAddr,
    /// The source address. The kernel chooses one if this is `None` or not assigned to this node.
    pub local: Option<IpAddr>,
}

impl Route {
    fn connect(&self, timeout: Duration) -> io::Result<TcpStream> {
        let socket = Socket::new(Domain::for_address(self.peer), Type::STREAM, None)?;
        // While a node has both its old and its new address, the kernel would choose the old one,
        // and the connection would stall when that is removed.
        if let Some(local) = self.local
            && let Err(err) = socket.bind(&SocketAddr::new(local, 0).into())
        {
            tracing::debug!(%err, %local, "cannot use this node's address as the source address");
        }
        socket.connect_timeout(&self.peer.into(), timeout)?;
        Ok(socket.into())
    }
}

/// Like [`connect_replication`], with a source address for each network, and the time without a
/// response after which the kernel closes the connection.
pub fn connect_replication_over(
    routes: &[Route],
    module: &str,
    user_timeout: Duration,
) -> io::Result<TcpStream> {
    let preface = Preface::Replication {
        module: module.to_owned(),
    };
    preface.encode()?;
    let attempt = move |route: &Route, deadline: Instant| -> io::Result<TcpStream> {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let stream = route.connect(remaining.max(Duration::from_millis(1)))?;
        super::configure_stream(&stream, user_timeout)?;
        Ok(stream)
    };
    let deadline = Instant::now() + limits::CONNECT_TIMEOUT;
    match race_connection_attempts(routes, limits::HEAD_START, deadline, attempt) {
        Ok((_, stream)) => {
            preface.write(&stream, limits::PREFACE_TIMEOUT)?;
            Ok(stream)
        }
        Err(mut failed) => Err(match failed.pop() {
            Some((at, error)) => {
                io::Error::new(error.kind(), format!("{}: {error}", routes[at].peer))
            }
            None => io::Error::new(
                io::ErrorKind::TimedOut,
                "connecting timed out on all addresses",
            ),
        }),
    }
}

/// The reason why a call returned no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// No connection could be established, so the request was not sent. The text gives the reason
    /// for each address.
    #[error("not reachable: {0}")]
    Unreachable(String),
    /// The handshake was refused, so the request was not sent.
    #[error("refused: {0}")]
    Refused(String),
    /// The request was at least partly sent, but no response arrived in time. It may have been
    /// executed.
    #[error("timed out waiting for the response; the request may or may not have been executed")]
    Timeout,
    /// The request was at least partly sent, and then the connection closed. It may have been
    /// executed.
    #[error(
        "the connection closed before the response: {0}; the request may or may not have been \
         executed"
    )]
    Interrupted(String),
    /// The quorum cannot serve requests, for this reason. The request may have been executed.
    #[error("{0}")]
    QuorumFailed(String),
    /// The request exceeds the message size limit.
    #[error("the request is too long: {0} bytes, limit {most}", most = limits::MAX_MESSAGE_BYTES)]
    TooLong(usize),
    /// The response could not be decoded.
    #[error("invalid response: {0}")]
    Malformed(String),
}

impl CallError {
    pub(super) fn from_secure_error(error: SecureError) -> CallError {
        match error {
            SecureError::Timeout => CallError::Timeout,
            other => CallError::Interrupted(other.to_string()),
        }
    }

    pub(super) fn from_failed_attempts(
        addresses: &[SocketAddr],
        failed: Vec<(usize, HandshakeError)>,
    ) -> CallError {
        // A refusal is more informative than a connection failure, so report it first.
        let refusal = failed.iter().find_map(|(at, error)| match error {
            HandshakeError::Timeout
            | HandshakeError::Closed
            | HandshakeError::Io(_)
            | HandshakeError::Wire(_) => None,
            refusal => Some(format!("{}: {refusal}", addresses[*at])),
        });
        if let Some(refusal) = refusal {
            return CallError::Refused(refusal);
        }
        let reasons = addresses.iter().enumerate().map(|(at, address)| {
            match failed.iter().find(|(which, _)| *which == at) {
                Some((_, HandshakeError::Io(error))) => format!("{address}: {error}"),
                Some((_, error)) => format!("{address}: {error}"),
                None => format!("{address}: timed out"),
            }
        });
        CallError::Unreachable(reasons.collect::<Vec<_>>().join("; "))
    }
}

/// The protocol and the remote side of a connection pool.
#[derive(Clone, Debug)]
pub enum PoolPurpose {
    /// Requests to a daemon.
    Control {
        /// How this node identifies itself in the handshake.
        me: NodeIdentity,
        /// The expected node, or `None` for any node of the cluster.
        peer: Option<NodeId>,
        /// The current serial number of each node's server, used to reject a server that has been
        /// replaced.
        serials: Serials,
    },
    /// Requests to the witness.
    Witness,
}

/// A pool of connections to one remote side.
pub struct ConnectionPool {
    purpose: PoolPurpose,
    keys: SharedKeys,
    addresses: Vec<SocketAddr>,
    /// The index of the address that succeeded last, which is tried first.
    preferred: AtomicUsize,
    idle: Mutex<Vec<IdleConnection>>,
    next_request_id: AtomicU64,
    is_key_rejected: AtomicBool,
}

struct IdleConnection {
    secure: SecureConnection,
    last_used: Instant,
}

impl ConnectionPool {
    /// Creates an empty pool. Connections are opened on demand.
    pub fn new(
        purpose: PoolPurpose,
        addresses: Vec<SocketAddr>,
        keys: SharedKeys,
    ) -> ConnectionPool {
        ConnectionPool {
            purpose,
            keys,
            addresses,
            preferred: AtomicUsize::new(0),
            idle: Mutex::default(),
            next_request_id: AtomicU64::new(1),
            is_key_rejected: AtomicBool::new(false),
        }
    }

    /// Returns true if the remote side rejected the key at the last attempt to connect.
    pub fn is_key_rejected(&self) -> bool {
        self.is_key_rejected.load(Ordering::Relaxed)
    }

    /// Returns the addresses to which this pool connects, in the order in which they are
    /// configured.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Sends a request and waits at most `timeout` for the response.
    pub fn send_raw_request(
        &self,
        request: &[u8],
        timeout: Duration,
    ) -> Result<Vec<u8>, CallError> {
        if request.len() > limits::MAX_MESSAGE_BYTES {
            return Err(CallError::TooLong(request.len()));
        }
        self.send_and_await_response(
            (MessageKind::Request, MessageKind::Response),
            request,
            timeout,
        )
    }

    fn send_and_await_response(
        &self,
        kinds: (MessageKind, MessageKind),
        request: &[u8],
        timeout: Duration,
    ) -> Result<Vec<u8>, CallError> {
        let deadline = Instant::now() + timeout;
        let mut secure = match self.take_idle_connection(deadline) {
            Some(secure) => secure,
            None => self.connect(deadline)?,
        };
        let next_request_id = self.next_request_id.fetch_add(1, Ordering::Relaxed);
        let response = exchange_messages(&mut secure, kinds, next_request_id, request, deadline)?;
        self.return_idle_connection(secure);
        Ok(response)
    }

    /// Closes all idle connections.
    pub fn close_idle_connections(&self) {
        self.idle.lock().clear();
    }

    /// Takes an idle connection that still works, if there is one.
    fn take_idle_connection(&self, deadline: Instant) -> Option<SecureConnection> {
        loop {
            let IdleConnection {
                mut secure,
                last_used,
            } = self.idle.lock().pop()?;
            let idle_for = last_used.elapsed();
            if idle_for >= limits::CLIENT_IDLE_TIMEOUT || !secure.is_open_with_no_pending_data() {
                continue;
            }
            // During a key rotation, the other side may stop accepting any key but the first.
            if secure.key_id() != self.keys.key_ring().key_for_new_connections().id {
                continue;
            }
            if idle_for < limits::PROBE_AFTER_IDLE {
                return Some(secure);
            }
            let next_request_id = self.next_request_id.fetch_add(1, Ordering::Relaxed);
            // Use only part of the remaining time for the probe, so that there is time left to
            // reconnect.
            let probe_timeout =
                limits::PROBE_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()) / 3);
            if exchange_messages(
                &mut secure,
                (MessageKind::Ping, MessageKind::Pong),
                next_request_id,
                &[],
                Instant::now() + probe_timeout,
            )
            .is_ok()
            {
                return Some(secure);
            }
            // If this connection is dead, the other idle ones usually are too.
            self.close_idle_connections();
        }
    }

    fn return_idle_connection(&self, secure: SecureConnection) {
        let mut idle = self.idle.lock();
        if idle.len() >= limits::IDLE_CONNECTIONS {
            idle.remove(0);
        }
        idle.push(IdleConnection {
            secure,
            last_used: Instant::now(),
        });
    }

    fn connect(&self, deadline: Instant) -> Result<SecureConnection, CallError> {
        if self.addresses.is_empty() {
            return Err(CallError::Unreachable(
                "no address is configured for the remote node".into(),
            ));
        }
        let preferred = self
            .preferred
            .load(Ordering::Relaxed)
            .min(self.addresses.len() - 1);
        let mut order: Vec<usize> = (0..self.addresses.len()).collect();
        order[..=preferred].rotate_right(1);
        let candidates: Vec<SocketAddr> = order.iter().map(|&at| self.addresses[at]).collect();
        let (purpose, keys) = (self.purpose.clone(), self.keys.clone());
        let attempt = move |address: &SocketAddr, deadline| {
            open_connection(&purpose, &keys, *address, deadline)
        };
        let outcome = race_connection_attempts(&candidates, limits::HEAD_START, deadline, attempt);
        let mut failures = outcome.as_ref().err().into_iter().flatten();
        let is_rejected =
            failures.any(|(_, err)| matches!(err, HandshakeError::DifferentKeys { .. }));
        self.is_key_rejected.store(is_rejected, Ordering::Relaxed);
        match outcome {
            Ok((winner, secure)) => {
                self.preferred.store(order[winner], Ordering::Relaxed);
                Ok(secure)
            }
            Err(failed) => Err(CallError::from_failed_attempts(&candidates, failed)),
        }
    }
}

/// Performs one request and response. After any error, the connection is unusable.
fn exchange_messages(
    secure: &mut SecureConnection,
    (request_kind, expected): (MessageKind, MessageKind),
    number: u64,
    bytes: &[u8],
    deadline: Instant,
) -> Result<Vec<u8>, CallError> {
    secure
        .send(request_kind, number, bytes, deadline)
        .map_err(CallError::from_secure_error)?;
    let response = secure
        .recv(deadline)
        .map_err(CallError::from_secure_error)?;
    if (response.kind, response.number) == (expected, number) {
        Ok(response.bytes)
    } else {
        Err(CallError::from_secure_error(SecureError::Malformed(
            "the response does not match the request",
        )))
    }
}

fn open_connection(
    purpose: &PoolPurpose,
    keys: &SharedKeys,
    address: SocketAddr,
    deadline: Instant,
) -> Result<SecureConnection, HandshakeError> {
    let remaining = deadline.saturating_duration_since(Instant::now());
    if remaining.is_zero() {
        return Err(HandshakeError::Timeout);
    }
    // A request may allow much time for its execution. It must not spend that on a host that has
    // died too recently for the heartbeats to show it.
    let stream = TcpStream::connect_timeout(&address, remaining.min(limits::HANDSHAKE_TIMEOUT))?;
    let deadline = deadline.min(Instant::now() + limits::HANDSHAKE_TIMEOUT);
    match purpose {
        PoolPurpose::Witness => Ok(SecureConnection::connect(
            stream,
            &keys.handshake_keys(),
            Channel::Witness,
            &[],
            deadline,
        )?
        .0),
        PoolPurpose::Control { me, peer, serials } => {
            Preface::Control.write(&stream, limits::PREFACE_TIMEOUT)?;
            let (secure, hello) = SecureConnection::connect(
                stream,
                &keys.handshake_keys(),
                Channel::Control,
                &me.encode(),
                deadline,
            )?;
            let other = NodeIdentity::decode(&hello)
                .ok_or(HandshakeError::Malformed("invalid handshake message"))?;
            if let Some(reason) = me.find_refusal_reason(&other, serials) {
                return Err(HandshakeError::Refusing(reason));
            }
            match peer {
                Some(peer) if other.node != Some(*peer) => Err(HandshakeError::Refusing(format!(
                    "node {} responded at {address}, but cluster.toml assigns this address to \
                     another node",
                    other.name
                ))),
                _ => Ok(secure),
            }
        }
    }
}

/// The index of a connection attempt and its outcome.
type AttemptResult<T, E> = (usize, Result<T, E>);

/// Races staggered connection attempts. Returns the first success with its index in `candidates`,
/// or all failures known at the deadline.
///
/// `attempt` must honour the deadline that it is given, because each attempt runs on a detached
/// thread.
pub fn race_connection_attempts<A, T, E>(
    candidates: &[A],
    head_start: Duration,
    deadline: Instant,
    attempt: impl Fn(&A, Instant) -> Result<T, E> + Send + Sync + 'static,
) -> Result<(usize, T), Vec<(usize, E)>>
where
    A: Clone + Send + 'static,
    T: Send + 'static,
    E: Send + From<std::io::Error> + 'static,
{
    let attempt = Arc::new(attempt);
    let (sender, receiver) = bounded::<AttemptResult<T, E>>(candidates.len());
    let (mut started, mut failed) = (0, Vec::new());
    let mut next_start = Instant::now();
    while failed.len() < candidates.len() {
        let now = Instant::now();
        if now >= deadline {
            break;
        }
        if started < candidates.len() && (now >= next_start || failed.len() == started) {
            let (index, candidate, attempt, sender) = (
                started,
                candidates[started].clone(),
                attempt.clone(),
                sender.clone(),
            );
            started += 1;
            next_start = now + head_start;
            let run = move || {
                // The receiver is gone if another attempt has already won.
                let _ = sender.send((index, attempt(&candidate, deadline)));
            };
            if let Err(error) = std::thread::Builder::new()
                .name("connect".into())
                .spawn(run)
            {
                failed.push((index, E::from(error)));
            }
            continue;
        }
        let until = if started < candidates.len() {
            next_start.min(deadline)
        } else {
            deadline
        };
        match receiver.recv_timeout(until.saturating_duration_since(now)) {
            Ok((index, Ok(winner))) => return Ok((index, winner)),
            Ok((index, Err(error))) => failed.push((index, error)),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break,
        }
    }
    Err(failed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io;

    const LONG: Duration = Duration::from_secs(600);

    fn far_deadline() -> Instant {
        Instant::now() + LONG
    }

    #[test]
    fn failed_or_slow_connection_attempt_does_not_delay_the_next() {
        let winner = race_connection_attempts(&["bad", "good"], LONG, far_deadline(), |name, _| {
            if *name == "good" {
                Ok(7)
            } else {
                Err(io::Error::other("bad"))
            }
        });
        assert_eq!(winner.expect("the second candidate succeeds"), (1, 7));
        let (release, held) = bounded::<()>(0);
        let winner = race_connection_attempts(
            &["slow", "good"],
            Duration::from_millis(1),
            far_deadline(),
            move |name, _| {
                if *name == "slow" {
                    let _ = held.recv();
                }
                Ok::<_, io::Error>(*name)
            },
        );
        assert_eq!(winner.expect("the second candidate succeeds"), (1, "good"));
        drop(release);
    }

    #[test]
    fn connection_race_returns_all_failures_by_the_deadline() {
        let failures = race_connection_attempts(&[1, 2, 3], LONG, far_deadline(), |number, _| {
            Err::<(), _>(io::Error::other(number.to_string()))
        })
        .expect_err("none");
        assert_eq!(
            failures.iter().map(|(index, _)| *index).collect::<Vec<_>>(),
            [0, 1, 2]
        );
        let past =
            race_connection_attempts(&[1], LONG, Instant::now(), |_, _| Ok::<_, io::Error>(()))
                .expect_err("the deadline has passed");
        assert!(past.is_empty());
    }
}
