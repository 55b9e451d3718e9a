//! Answers the other nodes' daemons and engines, and passes on the connections that engines open to each other.
//!
//! Accepting on several addresses, within bounds: one thread waits on all of them, each connection gets a thread.

use super::message::{Preface, PrefaceError};
use super::secure::{MessageKind, Secure, SecureError};
use super::{Identity, Keys, Serials, limits};
use crate::NodeId;
use fsrepl::places::{self, PortSlots, Quiet};
use fsrepl::wire::{Channel, HandshakeError};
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

/// Who asks: has proved that it holds a key of this cluster, and says that it is this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// The node; none for a tool.
    pub node: Option<NodeId>,
    /// What it calls itself.
    pub name: String,
    /// From where.
    pub from: SocketAddr,
}

/// Answers one request. Called from many threads; may take its time, since others do not wait for it.
pub type Handler = Arc<dyn Fn(&Caller, Vec<u8>) -> Vec<u8> + Send + Sync>;

/// Takes over the connection of an engine to the engine of this module, right behind the preface. Nothing is proved yet, and
/// how many there are is not bounded here: a deadline and a limit are the taker's.
pub type Replication = Arc<dyn Fn(&str, TcpStream) + Send + Sync>;

/// Serves until it is dropped.
pub struct Server {
    acceptor: Acceptor,
}

struct Dispatcher {
    me: Identity,
    keys: Keys,
    serials: Serials,
    handler: Handler,
    replication: Replication,
    nonsense: Quiet,
    refused: Quiet,
}

impl Server {
    /// Listens on all networks of this node. `friends`: the addresses of the other ones. An address that the host does not have yet is served when it has it.
    ///
    /// # Errors
    /// Names the address that cannot be listened on, and why.
    pub fn start(
        binds: &[SocketAddr],
        friends: &[IpAddr],
        me: Identity,
        (keys, serials): (Keys, Serials),
        handler: Handler,
        replication: Replication,
    ) -> io::Result<Server> {
        let desk = Arc::new(Dispatcher {
            me,
            keys,
            serials,
            handler,
            replication,
            nonsense: Quiet::default(),
            refused: Quiet::default(),
        });
        let acceptor = Acceptor::start(
            "control",
            binds,
            limits::CONNECTIONS,
            friends,
            Arc::new(move |arrival| desk.take(arrival)),
        )?;
        Ok(Server { acceptor })
    }

    /// Where it listens.
    pub fn addresses(&self) -> &[SocketAddr] {
        self.acceptor.addresses()
    }

    /// Control connections of now.
    pub fn connections(&self) -> usize {
        self.acceptor.connections()
    }
}

impl Dispatcher {
    fn take(&self, arrival: Arrival) {
        let (stream, from, mut place) = arrival.split();
        match Preface::read(&stream, limits::PREFACE_TIMEOUT) {
            Ok(Preface::Control) => match self.meet(stream, from) {
                Ok((secure, caller)) if place.promote(secure.stream()) => {
                    self.serve(secure, &caller, place)
                }
                Ok((_, caller)) => {
                    if let Some(unsaid) = self.refused.say() {
                        tracing::warn!(
                            ?caller,
                            unsaid,
                            "too many connections at once: one was closed"
                        );
                    }
                }
                Err(why) => {
                    if let Some(unsaid) = self.refused.say() {
                        tracing::warn!(%from, unsaid, "a connection was refused: {why}");
                    }
                }
            },
            Ok(Preface::Replication { module }) => {
                drop(place);
                (self.replication)(&module, stream);
            }
            // Who raced on several networks and won elsewhere closes without a word, as do checks of ports.
            Err(PrefaceError::Silent) => {}
            Err(why) => {
                if let Some(unsaid) = self.nonsense.say() {
                    tracing::warn!(%from, unsaid, "a connection was closed: {why}");
                }
            }
        }
    }

    fn meet(
        &self,
        stream: TcpStream,
        from: SocketAddr,
    ) -> Result<(Secure, Caller), HandshakeError> {
        let deadline = Instant::now() + limits::HANDSHAKE_TIMEOUT;
        let mut caller = None;
        let (secure, _) = Secure::accept(
            stream,
            &self.keys.auth(),
            Channel::Control,
            deadline,
            |hello| {
                let Some(other) = Identity::decode(hello) else {
                    return Err("the hello cannot be read: versions differ".into());
                };
                if let Some(objection) = self.me.objection(&other, &self.serials) {
                    return Err(objection);
                }
                caller = Some(Caller {
                    node: other.node,
                    name: other.name,
                    from,
                });
                Ok(self.me.encode())
            },
        )?;
        let caller = caller.ok_or(HandshakeError::Malformed("no hello"))?;
        Ok((secure, caller))
    }

    fn serve(&self, mut secure: Secure, caller: &Caller, _place: Place) {
        match self.answer_all(&mut secure, caller) {
            SecureError::Timeout => {}
            SecureError::Wire(error) => {
                tracing::debug!(?caller, %error, "a control connection has ended")
            }
            error => {
                if let Some(unsaid) = self.refused.say() {
                    tracing::warn!(?caller, unsaid, "a control connection was closed: {error}");
                }
            }
        }
    }

    /// One request after another, until the connection ends.
    fn answer_all(&self, secure: &mut Secure, caller: &Caller) -> SecureError {
        loop {
            if let Err(error) = self.answer_one(secure, caller) {
                return error;
            }
        }
    }

    fn answer_one(&self, secure: &mut Secure, caller: &Caller) -> Result<(), SecureError> {
        secure.wait(Instant::now() + limits::SERVER_IDLE)?;
        let message = secure.recv(Instant::now() + limits::REQUEST_TIMEOUT)?;
        let (kind, answer) = match message.kind {
            MessageKind::Ping => (MessageKind::Pong, Vec::new()),
            MessageKind::Request => {
                // Whatever is logged while it is answered names it.
                let request =
                    tracing::info_span!("request", from = caller.name, number = message.number);
                (
                    MessageKind::Answer,
                    request.in_scope(|| (self.handler)(caller, message.bytes)),
                )
            }
            MessageKind::Answer | MessageKind::Pong => {
                return Err(SecureError::Malformed("an answer to nothing"));
            }
        };
        secure.send(
            kind,
            message.number,
            &answer,
            Instant::now() + limits::ANSWER_TIMEOUT,
        )
    }
}

/// Pause when nothing can be accepted (no descriptors left): trying at once would burn a core.
const BREATH: Duration = Duration::from_millis(50);

/// Takes a connection over, in a thread of its own.
pub type Take = dyn Fn(Arrival) + Send + Sync;

/// Counts connections and can end them.
struct Book {
    /// Connections that have proved something, at most.
    most: usize,
    strangers: Arc<PortSlots>,
    streams: Mutex<HashMap<u64, Weak<TcpStream>>>,
    ended: AtomicBool,
    full: Quiet,
}

/// A connection that has just come.
pub struct Arrival {
    /// The socket, in blocking mode.
    pub stream: TcpStream,
    /// From where.
    pub from: SocketAddr,
    place: Place,
}

impl Arrival {
    /// The stream, and its place, which counts it as a stranger until it is promoted, and as a connection until it is dropped.
    pub fn split(self) -> (TcpStream, SocketAddr, Place) {
        (self.stream, self.from, self.place)
    }
}

/// A connection's place in the book.
pub struct Place {
    book: Arc<Book>,
    stranger: Option<places::PortSlot>,
    number: Option<u64>,
}

impl Place {
    /// The other end has proved its key. `false`: there is no room for more, or the end has come; the connection must be closed. While the place is
    /// kept, the end of the acceptor shuts `stream` down.
    pub fn promote(&mut self, stream: &Arc<TcpStream>) -> bool {
        if let Some(place) = self.stranger.take() {
            place.known();
        }
        let mut streams = self.book.streams.lock();
        if self.book.ended.load(Ordering::SeqCst) || streams.len() >= self.book.most {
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

impl Drop for Place {
    fn drop(&mut self) {
        if let Some(number) = self.number {
            self.book.streams.lock().remove(&number);
        }
    }
}

/// Accepts until it is dropped; then all connections that have a place are shut down. Threads of connections end by themselves.
pub struct Acceptor {
    book: Arc<Book>,
    addresses: Vec<SocketAddr>,
    wake: UnixStream,
    thread: Option<JoinHandle<()>>,
}

impl Acceptor {
    /// Listens on all of `binds` (each once), or on none. `most` connections may have proved something at a time; `friends` are known before
    /// they have.
    pub fn start(
        name: &str,
        binds: &[SocketAddr],
        most: usize,
        friends: &[IpAddr],
        take: Arc<Take>,
    ) -> io::Result<Acceptor> {
        let mut listeners = Vec::new();
        for (at, bind) in binds.iter().enumerate() {
            if !binds[..at].contains(bind) {
                let told = |error: io::Error| {
                    io::Error::new(error.kind(), format!("cannot listen on {bind}: {error}"))
                };
                listeners.push(super::listen(*bind).map_err(told)?);
            }
        }
        let addresses = listeners
            .iter()
            .map(TcpListener::local_addr)
            .collect::<io::Result<_>>()?;
        let (wake, woken) = UnixStream::pair()?;
        let (strangers, streams) = (
            PortSlots::new(limits::STRANGERS, limits::STRANGERS_EACH),
            Mutex::default(),
        );
        strangers.know(friends.iter().copied());
        let book = Arc::new(Book {
            most,
            strangers,
            streams,
            ended: AtomicBool::new(false),
            full: Quiet::default(),
        });
        let accepting = book.clone();
        let thread = std::thread::Builder::new()
            .name(format!("{name}-accept"))
            .spawn(move || accept(&accepting, &listeners, &woken, &take))?;
        Ok(Acceptor {
            book,
            addresses,
            wake,
            thread: Some(thread),
        })
    }

    /// Where it listens: of interest when a port was 0.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Connections that have a place.
    pub fn connections(&self) -> usize {
        self.book.streams.lock().len()
    }
}

impl Drop for Acceptor {
    fn drop(&mut self) {
        self.book.ended.store(true, Ordering::SeqCst);
        let _ = self.wake.write_all(&[0]);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
        for stream in self.book.streams.lock().values().filter_map(Weak::upgrade) {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
}

fn accept(book: &Arc<Book>, listeners: &[TcpListener], woken: &UnixStream, take: &Arc<Take>) {
    while !book.ended.load(Ordering::SeqCst) {
        let mut fds: Vec<PollFd<'_>> = listeners
            .iter()
            .map(|listener| PollFd::new(listener, PollFlags::IN))
            .collect();
        fds.push(PollFd::new(woken, PollFlags::IN));
        match poll(&mut fds, None) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => {
                tracing::error!(%error, "waiting for connections failed");
                std::thread::sleep(BREATH);
            }
        }
        for listener in listeners {
            match listener.accept() {
                Ok((stream, from)) => welcome(book, stream, from, take),
                Err(error)
                    if matches!(
                        error.kind(),
                        io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
                    ) => {}
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    if let Some(unsaid) = book.full.say() {
                        tracing::warn!(%error, unsaid, "a connection cannot be accepted");
                    }
                    std::thread::sleep(BREATH);
                }
            }
        }
    }
}

fn welcome(book: &Arc<Book>, stream: TcpStream, from: SocketAddr, take: &Arc<Take>) {
    let Some(stranger) = book.strangers.take(from.ip(), &stream) else {
        if let Some(unsaid) = book.full.say() {
            tracing::warn!(%from, unsaid, "too many connections that say nothing: one more was closed");
        }
        return;
    };
    let place = Place {
        book: book.clone(),
        stranger: Some(stranger),
        number: None,
    };
    if stream.set_nonblocking(false).is_err() {
        return;
    }
    let (take, arrival) = (
        take.clone(),
        Arrival {
            stream,
            from,
            place,
        },
    );
    if let Err(error) = std::thread::Builder::new()
        .name("connection".into())
        .spawn(move || take(arrival))
        && let Some(unsaid) = book.full.say()
    {
        tracing::warn!(%error, %from, unsaid, "no thread for a connection: it was closed");
    }
}
