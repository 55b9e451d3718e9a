//! What is answered over HTTP: the health of modules to everybody, everything else only to this machine, or with a token
//! behind TLS.
//!
//! ```text
//! mod.rs      ports to servers, the end of a connection, where the answers come from
//! routes.rs   requests to answers         metrics.rs  figures, and their text
//! tls.rs      certificate and token       limits.rs   every bound
//! console/    the console: a port of its own, with a login
//! ```

pub mod console;
mod limits;
pub mod metrics;
mod routes;
#[cfg(test)]
mod tests;
mod tls;

pub use routes::AnswerSource;
pub use tls::Protected;

use super::node::{Handle, Node};
use super::operator;
use crate::api::Request;
use crate::config::ModuleKind;
use crate::heartbeat::Presence;
use axum_server::Server;
use axum_server::accept::Accept;
use axum_server::tls_rustls::RustlsAcceptor;
use fsrepl::node::api::Status;
use fsrepl::panics::contain;
use fsrepl::places::{PortSlot, PortSlots};
use hyper_util::rt::TokioTimer;
use metrics::{AddressFigures, Connections, Figures, ModuleFigures, PeerFigures};
use routes::{Access, HttpShared, router};
use serde_json::Value;
use std::future::{Future, Ready, ready};
use std::io::{self, IoSlice};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Sleep, sleep};
use vip::manager::Held;

/// Serves until it is dropped.
pub struct HttpServer {
    runtime: Option<tokio::runtime::Runtime>,
}

impl Drop for HttpServer {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// The places of both ports.
#[derive(Clone)]
pub struct Doors {
    public: Arc<PortSlots>,
    protected: Arc<PortSlots>,
}

impl Default for Doors {
    fn default() -> Doors {
        Doors {
            public: PortSlots::new(limits::PUBLIC, limits::PUBLIC_EACH),
            protected: PortSlots::new(limits::PROTECTED, limits::PROTECTED_EACH),
        }
    }
}

impl Doors {
    fn connections(&self) -> [Connections; 2] {
        let of = |port, places: &PortSlots| Connections {
            port,
            open: places.open(),
            refused: places.refused(),
        };
        [of("public", &self.public), of("protected", &self.protected)]
    }
}

/// Begins to serve on all addresses of the node and on the loopback.
///
/// # Errors
/// An address that cannot be listened on, by its name.
pub fn start(node: &Arc<Node>, protected: Option<Protected>) -> io::Result<HttpServer> {
    let own = node.cluster.nodes[usize::from(node.me.0)]
        .networks
        .iter()
        .map(|network| network.bind);
    let loopback = [
        IpAddr::V4(Ipv4Addr::LOCALHOST),
        IpAddr::V6(Ipv6Addr::LOCALHOST),
    ];
    let mut addresses: Vec<IpAddr> = own.chain(loopback).collect();
    addresses.sort_unstable();
    addresses.dedup();
    let public = listen(&addresses, node.cluster.ports.http)?;
    let protected = protected
        .map(|protected| {
            listen(&addresses, protected.port()).map(|listeners| (listeners, protected))
        })
        .transpose()?;
    let doors = Doors::default();
    let source = NodeSource {
        node: node.clone(),
        doors: doors.clone(),
    };
    let http = serve(public, protected, Arc::new(source), &doors)?;
    // Without a console everything else goes on.
    if let Err(why) = open_console(node, &addresses, http.runtime.as_ref()) {
        tracing::error!(%why, port = node.cluster.ports.console, "the console is not served: change `console` in [ports] of cluster.toml");
    }
    Ok(http)
}

fn open_console(
    node: &Arc<Node>,
    addresses: &[IpAddr],
    runtime: Option<&tokio::runtime::Runtime>,
) -> io::Result<()> {
    let Some(runtime) = runtime.filter(|_| node.cluster.ports.console != 0) else {
        return Ok(());
    };
    let listeners = listen(addresses, node.cluster.ports.console)?;
    let console = console::Console::new(node).map_err(io::Error::other)?;
    let _entered = runtime.enter();
    let routes = console::router(console.clone());
    for listener in listeners {
        runtime.spawn(watched(
            listener.local_addr()?,
            console.serve(listener, &console.tls, &routes)?,
        ));
    }
    runtime.spawn(console.clone().at_virtual_addresses(routes));
    runtime.spawn(console.clone().renew());
    runtime.spawn(console.clone().tell_users());
    runtime.spawn(console.feed());
    Ok(())
}

fn listen(addresses: &[IpAddr], port: u16) -> io::Result<Vec<TcpListener>> {
    let mut listeners = Vec::new();
    for &ip in addresses {
        let address = SocketAddr::new(ip, port);
        match TcpListener::bind(address) {
            Ok(listener) => listeners.push(listener),
            // A machine without IPv6 is no fault.
            Err(_) if ip == IpAddr::V6(Ipv6Addr::LOCALHOST) => {}
            Err(why) => {
                return Err(io::Error::new(
                    why.kind(),
                    format!("cannot answer HTTP on {address}: {why}"),
                ));
            }
        }
    }
    Ok(listeners)
}

/// Serves what `source` says: on `public` in clear, on the listeners of `protected` behind TLS.
///
/// # Errors
/// No threads, or a listener that cannot be used.
pub fn serve(
    public: Vec<TcpListener>,
    protected: Option<(Vec<TcpListener>, Protected)>,
    source: Arc<dyn AnswerSource>,
    doors: &Doors,
) -> io::Result<HttpServer> {
    let runtime = runtime()?;
    let entered = runtime.enter();
    let shared = HttpShared::new(source);
    let service =
        |access| router(shared.clone(), access).into_make_service_with_connect_info::<SocketAddr>();
    for listener in public {
        let address = listener.local_addr()?;
        let server = server(
            listener,
            Gate {
                places: doors.public.clone(),
                by_answer: true,
            },
        )?;
        runtime.spawn(watched(address, server.serve(service(Access::Loopback))));
    }
    if let Some((listeners, protected)) = protected {
        for listener in listeners {
            let address = listener.local_addr()?;
            let tls =
                RustlsAcceptor::new(protected.config.clone()).handshake_timeout(limits::HANDSHAKE);
            let server = server(
                listener,
                tls.acceptor(Gate {
                    places: doors.protected.clone(),
                    by_answer: false,
                }),
            )?;
            runtime.spawn(watched(
                address,
                server.serve(service(Access::Token(
                    protected.token.clone(),
                    doors.protected.clone(),
                ))),
            ));
        }
        runtime.spawn(renew(protected));
    }
    drop(entered);
    Ok(HttpServer {
        runtime: Some(runtime),
    })
}

fn runtime() -> io::Result<tokio::runtime::Runtime> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    // A stranger's request that meets a fault ends alone.
    builder.on_thread_start(fsrepl::panics::contain_thread);
    builder
        .worker_threads(1)
        .max_blocking_threads(limits::THREADS)
        .thread_name("http")
        .enable_all()
        .build()
}

/// The bounds of one listener.
fn server<A>(listener: TcpListener, acceptor: A) -> io::Result<Server<SocketAddr, A>> {
    listener.set_nonblocking(true)?;
    let mut server = axum_server::from_tcp(listener)?
        .acceptor(acceptor)
        .http1_only();
    let mut http = server.http_builder().http1();
    // One request a connection: nobody keeps a place between requests.
    http.keep_alive(false)
        .timer(TokioTimer::new())
        .header_read_timeout(limits::HEAD_TIME)
        .max_buf_size(limits::HEAD_BYTES);
    Ok(server)
}

async fn watched(
    address: SocketAddr,
    serving: impl Future<Output = io::Result<()>> + Send + 'static,
) {
    match tokio::spawn(serving).await {
        Ok(Ok(())) => {}
        Ok(Err(why)) => tracing::error!(%why, %address, "HTTP is not answered any more"),
        // Nobody would be let in any more, and load balancers know the service by nothing else.
        Err(fault) if fault.is_panic() => fsrepl::sys::exit_now(1),
        Err(_) => {}
    }
}

async fn renew(mut protected: Protected) {
    loop {
        tokio::time::sleep(limits::RENEW).await;
        // Three looks at files, and rarely their reading.
        let looked = tokio::task::spawn_blocking(move || {
            protected.renew();
            protected
        });
        match looked.await {
            Ok(back) => protected = back,
            Err(why) => {
                return tracing::error!(%why, "certificate, key and token are not looked at any more");
            }
        }
    }
}

// For how long a connection has its place: there is an end to each, however slowly a client reads or writes. Who gets one is
// `fsrepl::places`' business.

/// Lets connections in.
#[derive(Clone)]
struct Gate {
    pub places: Arc<PortSlots>,
    /// Who is answered is known the next time. Behind TLS everybody is answered: there it takes a login.
    pub by_answer: bool,
}

impl<S> Accept<TcpStream, S> for Gate {
    type Stream = Guarded;
    type Service = S;
    type Future = Ready<io::Result<(Guarded, S)>>;

    fn accept(&self, stream: TcpStream, service: S) -> Self::Future {
        // A client that has gone already has no address any more.
        let guarded = stream.peer_addr().and_then(|client| {
            let place = self
                .places
                .take(client.ip(), &stream)
                .ok_or(io::ErrorKind::ConnectionRefused)?;
            stream.set_nodelay(true)?;
            Ok(Guarded {
                stream,
                end: Box::pin(sleep(limits::LIFE)),
                answered: !self.by_answer,
                place,
            })
        });
        ready(guarded.map(|guarded| (guarded, service)))
    }
}

/// A connection that ends in time.
struct Guarded {
    stream: TcpStream,
    end: Pin<Box<Sleep>>,
    answered: bool,
    place: PortSlot,
}

impl Guarded {
    /// The stream, as long as there is time.
    fn alive(&mut self, context: &mut Context<'_>) -> io::Result<Pin<&mut TcpStream>> {
        match self.end.as_mut().poll(context) {
            Poll::Ready(()) => Err(io::ErrorKind::TimedOut.into()),
            Poll::Pending => Ok(Pin::new(&mut self.stream)),
        }
    }

    /// Who has been sent something is known the next time.
    fn written(&mut self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if matches!(written, Poll::Ready(Ok(_))) && !std::mem::replace(&mut self.answered, true) {
            self.place.known();
        }
        written
    }
}

impl AsyncRead for Guarded {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.alive(context)?.poll_read(context, buffer)
    }
}

impl AsyncWrite for Guarded {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = self.alive(context)?.poll_write(context, bytes);
        self.written(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = self.alive(context)?.poll_write_vectored(context, slices);
        self.written(written)
    }

    // Head and body leave in one call, and so in one segment.
    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.alive(context)?.poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.alive(context)?.poll_shutdown(context)
    }
}

// Answers of a whole daemon.

/// The daemon, asked over HTTP.
struct NodeSource {
    pub node: Arc<Node>,
    pub doors: Doors,
}

impl AnswerSource for NodeSource {
    fn serves(&self, module: &str) -> bool {
        self.node.status_store.serves(module)
    }

    fn status(&self) -> Result<Value, String> {
        operator::here(&self.node, Request::Status { module: None })
            .map_err(|failure| failure.to_string())
    }

    fn figures(&self) -> Figures {
        let node = &self.node;
        Figures {
            version: node.version.clone(),
            cluster: node.cluster.name.clone(),
            node: node.name().to_owned(),
            quorum: node.quorum().name().to_owned(),
            modules: modules(node),
            peers: peers(node),
            connections: self.doors.connections().to_vec(),
        }
    }
}

fn modules(node: &Arc<Node>) -> Vec<ModuleFigures> {
    let handles: Vec<Handle> = node.modules.read().values().cloned().collect();
    let held = node.addresses.held().ok();
    let held = held.as_deref();
    // At the same time: one that is stuck costs its own patience and nobody else's.
    std::thread::scope(|scope| {
        let asked: Vec<_> = handles
            .iter()
            .map(|handle| (handle, ask(scope, node, handle)))
            .collect();
        let gathered = asked.into_iter().filter_map(|(handle, answer)| {
            let engine = answer.and_then(|asking| asking.join().ok().flatten());
            module(node, handle, held, engine)
        });
        gathered.collect()
    })
}

type EngineQuery<'scope> = std::thread::ScopedJoinHandle<'scope, Option<Status>>;

fn ask<'scope, 'env>(
    scope: &'scope std::thread::Scope<'scope, 'env>,
    node: &'env Arc<Node>,
    handle: &'env Handle,
) -> Option<EngineQuery<'scope>> {
    if handle.module.kind != ModuleKind::Mirror {
        return None;
    }
    let question =
        move || contain(|| operator::engine_status(node, &handle.module, limits::ENGINE)).flatten();
    std::thread::Builder::new()
        .name("figures".into())
        .spawn_scoped(scope, question)
        .ok()
}

fn module(
    node: &Node,
    handle: &Handle,
    held: Option<&[Held]>,
    engine: Option<Status>,
) -> Option<ModuleFigures> {
    let name = &handle.module.name;
    let shown = node.status_store.own(name)?;
    Some(ModuleFigures {
        name: name.clone(),
        age: shown.since.as_deref().and_then(age),
        restarts: node.status_store.restarts(name),
        addresses: held.map_or_else(Vec::new, |held| addresses(handle, held)),
        replicates: handle.module.kind == ModuleKind::Mirror,
        engine,
        farm: node.farm_status(name),
        shown,
    })
}

fn age(since: &str) -> Option<Duration> {
    let since = humantime::parse_rfc3339(since).ok()?;
    // A clock that was put back is no age.
    Some(SystemTime::now().duration_since(since).unwrap_or_default())
}

fn addresses(handle: &Handle, held: &[Held]) -> Vec<AddressFigures> {
    let module = &handle.module;
    let there = |address: &crate::config::VirtualIp| {
        held.iter().any(|held| {
            held.module == module.name && held.ip == address.address && held.lost.is_none()
        })
    };
    let one = |address: &crate::config::VirtualIp| AddressFigures {
        address: address.address.to_string(),
        held: there(address),
    };
    // Where a script has moved an address to is not seen on any interface.
    module
        .virtual_ips
        .iter()
        .filter(|address| address.script.is_none())
        .map(one)
        .collect()
}

fn peers(node: &Node) -> Vec<PeerFigures> {
    let Some(beats) = node.beats.get() else {
        return Vec::new();
    };
    let others = node
        .cluster
        .nodes
        .iter()
        .filter(|member| member.id != node.me);
    let peer = |member: &crate::config::NodeConfig| {
        let links = beats.links(member.id);
        let networks = links
            .iter()
            .map(|link| (link.network, link.state, link.silence))
            .collect();
        PeerFigures {
            name: member.name.clone(),
            presence: beats.presence(member.id),
            networks,
        }
    };
    others
        .map(peer)
        .filter(|peer| peer.presence != Presence::Unknown || !peer.networks.is_empty())
        .collect()
}
