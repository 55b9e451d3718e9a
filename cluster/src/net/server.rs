//! The control server. It responds to the daemons and engines of other nodes, and hands over
//! replication connections.
//!
//! One thread accepts connections on all addresses, within limits, and each connection gets its own
//! thread.

use super::message::{Preface, PrefaceError};
use super::secure::{MessageKind, SecureConnection, SecureError};
use super::{NodeIdentity, Serials, SharedKeys, limits};
use cluster_config::ports::{Protocol, explain_bind_error};
use cluster_core::NodeId;
use fsrepl_net::connection_limiter::{self, LogRateLimiter, PortSlots};
use fsrepl_net::wire::{Channel, HandshakeError};
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use std::collections::HashMap;
use std::io::{self, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The sender of a request. It has authenticated with a key of this cluster, but its node identity
/// is self-declared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// The calling node, or `None` for a tool.
    pub node: Option<NodeId>,
    /// The name that the caller declared.
    pub name: String,
    /// The caller's address.
    pub from: SocketAddr,
}

impl std::fmt::Display for Caller {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} ({})", self.name.escape_debug(), self.from)
    }
}

/// Handles one request. It is called from many threads and may block without delaying other
/// connections.
pub type Handler = Arc<dyn Fn(&Caller, Vec<u8>) -> Vec<u8> + Send + Sync>;

/// Takes over a replication connection for the named module, directly after the preface.
///
/// The connection is unauthenticated and no longer counts towards the server's connection limits,
/// so the callback must enforce its own deadline and limit.
pub type ReplicationHandler = Arc<dyn Fn(&str, TcpStream) + Send + Sync>;

/// Serves requests until it is dropped.
pub struct Server {
    acceptor: Acceptor,
}

struct Dispatcher {
    me: NodeIdentity,
    keys: SharedKeys,
    serials: Serials,
    handler: Handler,
    replication: ReplicationHandler,
    invalid_log: LogRateLimiter,
    refusal_log: LogRateLimiter,
}

impl Server {
    /// Listens on all networks of this node. `trusted` lists the addresses of the other nodes. A
    /// local address that is not configured yet is served once it appears.
    ///
    /// # Errors
    /// Fails if an address cannot be bound. The error names the address and the cause.
    pub fn start(
        binds: &[SocketAddr],
        trusted: &[IpAddr],
        me: NodeIdentity,
        (keys, serials): (SharedKeys, Serials),
        handler: Handler,
        replication: ReplicationHandler,
    ) -> io::Result<Server> {
        let dispatcher = Arc::new(Dispatcher {
            me,
            keys,
            serials,
            handler,
            replication,
            invalid_log: LogRateLimiter::default(),
            refusal_log: LogRateLimiter::default(),
        });
        let acceptor = Acceptor::start(
            "control",
            binds,
            limits::MAX_CONNECTIONS,
            trusted,
            Arc::new(move |connection| dispatcher.dispatch(connection)),
        )?;
        Ok(Server { acceptor })
    }

    /// Returns the listening addresses.
    pub fn addresses(&self) -> &[SocketAddr] {
        self.acceptor.addresses()
    }

    /// Returns the current number of control connections.
    pub fn connection_count(&self) -> usize {
        self.acceptor.connection_count()
    }
}

impl Dispatcher {
    fn dispatch(&self, connection: NewConnection) {
        let (stream, from, mut slot) = connection.into_parts();
        match Preface::read(&stream, limits::PREFACE_TIMEOUT) {
            Ok(Preface::Control) => match self.authenticate(stream, from) {
                Ok((secure, caller)) if slot.mark_authenticated(secure.stream()) => {
                    self.serve(secure, &caller, slot)
                }
                Ok((_, caller)) => {
                    if let Some(suppressed) = self.refusal_log.try_acquire_permit() {
                        tracing::warn!(
                            from = %caller,
                            similar_messages_suppressed = suppressed,
                            "closed a connection: too many concurrent connections"
                        );
                    }
                }
                Err(err) => {
                    if let Some(suppressed) = self.refusal_log.try_acquire_permit() {
                        tracing::warn!(
                            %from,
                            similar_messages_suppressed = suppressed,
                            "refused a connection: {err}"
                        );
                    }
                }
            },
            Ok(Preface::Replication { module }) => {
                drop(slot);
                (self.replication)(&module, stream);
            }
            // The client closed the connection without sending data. That is normal for a port
            // check, and for a client that tried several networks at once and used another one.
            Err(PrefaceError::Empty) => {}
            Err(err) => {
                if let Some(suppressed) = self.invalid_log.try_acquire_permit() {
                    tracing::warn!(
                        %from,
                        similar_messages_suppressed = suppressed,
                        "closed a connection: {err}"
                    );
                }
            }
        }
    }

    fn authenticate(
        &self,
        stream: TcpStream,
        from: SocketAddr,
    ) -> Result<(SecureConnection, Caller), HandshakeError> {
        let deadline = Instant::now() + limits::HANDSHAKE_TIMEOUT;
        let mut caller = None;
        let (secure, _) = SecureConnection::accept(
            stream,
            &self.keys.handshake_keys(),
            Channel::Control,
            deadline,
            |hello| {
                let Some(other) = NodeIdentity::decode(hello) else {
                    return Err(
                        "invalid handshake message; the nodes may run different versions".into(),
                    );
                };
                if let Some(reason) = self.me.find_refusal_reason(&other, &self.serials) {
                    return Err(reason);
                }
                caller = Some(Caller {
                    node: other.node,
                    name: other.name,
                    from,
                });
                Ok(self.me.encode())
            },
        )?;
        let caller = caller.ok_or(HandshakeError::Malformed(
            "the other node did not identify itself",
        ))?;
        Ok((secure, caller))
    }

    fn serve(&self, mut secure: SecureConnection, caller: &Caller, _slot: ConnectionSlot) {
        match self.handle_requests(&mut secure, caller) {
            SecureError::Timeout => {}
            SecureError::Wire(error) => {
                tracing::debug!(from = %caller, %error, "a control connection closed")
            }
            error => {
                if let Some(suppressed) = self.refusal_log.try_acquire_permit() {
                    tracing::warn!(
                        from = %caller,
                        similar_messages_suppressed = suppressed,
                        "closed a control connection: {error}"
                    );
                }
            }
        }
    }

    /// Handles requests until the connection fails or closes.
    fn handle_requests(&self, secure: &mut SecureConnection, caller: &Caller) -> SecureError {
        loop {
            if let Err(error) = self.handle_request(secure, caller) {
                return error;
            }
        }
    }

    fn handle_request(
        &self,
        secure: &mut SecureConnection,
        caller: &Caller,
    ) -> Result<(), SecureError> {
        secure.wait_for_message(Instant::now() + limits::SERVER_IDLE_TIMEOUT)?;
        let message = secure.recv(Instant::now() + limits::REQUEST_TIMEOUT)?;
        if self.keys.key_ring().find(&secure.key_id()).is_none() {
            return Err(SecureError::KeyRemoved);
        }
        let (kind, response) = match message.kind {
            MessageKind::Ping => (MessageKind::Pong, Vec::new()),
            MessageKind::Request => {
                // The tracing span identifies the request in every line that is logged while
                // handling it.
                let request =
                    tracing::info_span!("request", from = caller.name, number = message.number);
                (
                    MessageKind::Response,
                    request.in_scope(|| (self.handler)(caller, message.bytes)),
                )
            }
            MessageKind::Response | MessageKind::Pong => {
                return Err(SecureError::Malformed("unsolicited response"));
            }
        };
        secure.send(
            kind,
            message.number,
            &response,
            Instant::now() + limits::RESPONSE_TIMEOUT,
        )
    }
}

/// Delay after a failed accept, for example when descriptors are exhausted. Retrying immediately
/// would spin.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// Handles a new connection on its own thread.
pub type ConnectionHandler = dyn Fn(NewConnection) + Send + Sync;

/// Counts the connections and allows them to be shut down.
struct ConnectionTable {
    /// The maximum number of authenticated connections.
    max_connections: usize,
    unauthenticated: Arc<PortSlots>,
    streams: Mutex<HashMap<u64, Weak<TcpStream>>>,
    stopping: AtomicBool,
    overload_log: LogRateLimiter,
}

/// A newly accepted connection.
pub struct NewConnection {
    /// The socket, in blocking mode.
    pub stream: TcpStream,
    /// The client's address.
    pub from: SocketAddr,
    slot: ConnectionSlot,
}

impl NewConnection {
    /// Returns the stream, the client's address and the connection's slot in the connection table.
    /// The slot counts as unauthenticated until [`ConnectionSlot::mark_authenticated`] is called,
    /// and is released on drop.
    pub fn into_parts(self) -> (TcpStream, SocketAddr, ConnectionSlot) {
        (self.stream, self.from, self.slot)
    }
}

/// A connection's entry in the connection table.
pub struct ConnectionSlot {
    table: Arc<ConnectionTable>,
    unauthenticated_slot: Option<connection_limiter::PortSlot>,
    number: Option<u64>,
}

impl ConnectionSlot {
    /// Marks the connection as authenticated. While the slot exists, dropping the acceptor shuts
    /// `stream` down.
    ///
    /// Returns false if the limit is reached or the acceptor is stopping. The caller must then
    /// close the connection.
    pub fn mark_authenticated(&mut self, stream: &Arc<TcpStream>) -> bool {
        if let Some(slot) = self.unauthenticated_slot.take() {
            slot.mark_trusted();
        }
        let mut streams = self.table.streams.lock();
        if self.table.stopping.load(Ordering::SeqCst) || streams.len() >= self.table.max_connections
        {
            return false;
        }
        let mut number = streams.len() as u64;
        while streams.contains_key(&number) {
            number += 1;
        }
        streams.insert(number, Arc::downgrade(stream));
        self.number = Some(number);
        true
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        if let Some(number) = self.number {
            self.table.streams.lock().remove(&number);
        }
    }
}

/// Accepts connections until it is dropped, and then shuts down all authenticated connections.
/// Their threads exit on their own.
pub struct Acceptor {
    table: Arc<ConnectionTable>,
    addresses: Vec<SocketAddr>,
    wake: UnixStream,
    thread: Option<JoinHandle<()>>,
}

impl Acceptor {
    /// Listens on each distinct address of `binds`, and fails if any cannot be bound.
    ///
    /// At most `max_connections` connections may be authenticated at a time. Unauthenticated
    /// connections may be closed to admit new ones, but those from addresses in `trusted` are
    /// protected from that.
    pub fn start(
        name: &str,
        binds: &[SocketAddr],
        max_connections: usize,
        trusted: &[IpAddr],
        on_connection: Arc<ConnectionHandler>,
    ) -> io::Result<Acceptor> {
        let mut listeners = Vec::new();
        for (at, bind) in binds.iter().enumerate() {
            if !binds[..at].contains(bind) {
                let with_context = |error: io::Error| {
                    let cause = explain_bind_error(&error, *bind, Protocol::Tcp);
                    io::Error::new(error.kind(), format!("cannot listen on {bind}: {cause}"))
                };
                listeners.push(super::listen(*bind).map_err(with_context)?);
            }
        }
        let addresses = listeners
            .iter()
            .map(TcpListener::local_addr)
            .collect::<io::Result<_>>()?;
        let (wake, woken) = UnixStream::pair()?;
        let (unauthenticated, streams) = (
            PortSlots::new(
                limits::MAX_UNAUTHENTICATED,
                limits::MAX_UNAUTHENTICATED_PER_SOURCE,
            ),
            Mutex::default(),
        );
        unauthenticated.trust_addresses(trusted.iter().copied());
        let table = Arc::new(ConnectionTable {
            max_connections,
            unauthenticated,
            streams,
            stopping: AtomicBool::new(false),
            overload_log: LogRateLimiter::default(),
        });
        let accepting = table.clone();
        let thread = std::thread::Builder::new()
            .name(format!("{name}-accept"))
            .spawn(move || accept_loop(&accepting, &listeners, &woken, &on_connection))?;
        Ok(Acceptor {
            table,
            addresses,
            wake,
            thread: Some(thread),
        })
    }

    /// Returns the listening addresses. This is useful if a port was 0.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Returns the number of authenticated connections.
    pub fn connection_count(&self) -> usize {
        self.table.streams.lock().len()
    }
}

impl Drop for Acceptor {
    fn drop(&mut self) {
        self.table.stopping.store(true, Ordering::SeqCst);
        let _ = self.wake.write_all(&[0]);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
        for stream in self.table.streams.lock().values().filter_map(Weak::upgrade) {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
}

fn accept_loop(
    table: &Arc<ConnectionTable>,
    listeners: &[TcpListener],
    woken: &UnixStream,
    on_connection: &Arc<ConnectionHandler>,
) {
    while !table.stopping.load(Ordering::SeqCst) {
        let mut fds: Vec<PollFd<'_>> = listeners
            .iter()
            .map(|listener| PollFd::new(listener, PollFlags::IN))
            .collect();
        fds.push(PollFd::new(woken, PollFlags::IN));
        match poll(&mut fds, None) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => {
                tracing::error!(%error, "failed to wait for connections");
                std::thread::sleep(ACCEPT_BACKOFF);
            }
        }
        for listener in listeners {
            match listener.accept() {
                Ok((stream, from)) => spawn_connection_thread(table, stream, from, on_connection),
                Err(error)
                    if matches!(
                        error.kind(),
                        io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
                    ) => {}
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    if let Some(suppressed) = table.overload_log.try_acquire_permit() {
                        tracing::warn!(
                            %error,
                            similar_messages_suppressed = suppressed,
                            "failed to accept a connection"
                        );
                    }
                    std::thread::sleep(ACCEPT_BACKOFF);
                }
            }
        }
    }
}

fn spawn_connection_thread(
    table: &Arc<ConnectionTable>,
    stream: TcpStream,
    from: SocketAddr,
    on_connection: &Arc<ConnectionHandler>,
) {
    let Some(unauthenticated_slot) = table.unauthenticated.acquire(from.ip(), &stream) else {
        if let Some(suppressed) = table.overload_log.try_acquire_permit() {
            tracing::warn!(
                %from,
                similar_messages_suppressed = suppressed,
                "closed a connection: too many unauthenticated connections"
            );
        }
        return;
    };
    let slot = ConnectionSlot {
        table: table.clone(),
        unauthenticated_slot: Some(unauthenticated_slot),
        number: None,
    };
    if stream.set_nonblocking(false).is_err() {
        return;
    }
    let (on_connection, connection) = (on_connection.clone(), NewConnection { stream, from, slot });
    if let Err(error) = std::thread::Builder::new()
        .name("connection".into())
        .spawn(move || on_connection(connection))
        && let Some(suppressed) = table.overload_log.try_acquire_permit()
    {
        tracing::warn!(
            %error,
            %from,
            similar_messages_suppressed = suppressed,
            "closed a connection: failed to start its thread"
        );
    }
}
