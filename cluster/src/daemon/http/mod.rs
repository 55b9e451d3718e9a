//! The daemon's HTTP servers. Module health is public. Everything else is served only to this host,
//! or over TLS with a token.
//!
//! ```text
//! mod.rs      listeners, connection deadlines, and the daemon as the data source
//! routes.rs   routing and access control    metrics.rs  metrics and their encoding
//! tls.rs      certificate and token         limits.rs   all limits
//! proxy_protocol.rs   the header that load balancers may send
//! supervise.rs        retries after a port or a file was unusable
//! ```
//!
//! The web console runs on the same runtime, on a separate port. See [`super::console`].

pub mod limits;
pub mod metrics;
mod proxy_protocol;
mod routes;
pub mod supervise;
#[cfg(test)]
mod tests;
mod tls;

pub use routes::ResponseSource;
pub use tls::{TlsEndpoint, build_server_config, load_certified_key};

use super::auxiliary::{AuxiliaryFaults, Feature};
use super::console::{ConsoleService, DaemonHandle};
use super::node::{ModuleHandle, Node};
use super::operator;
use axum::extract::ConnectInfo;
use axum::{Extension, Router};
use axum_server::Server;
use axum_server::accept::Accept;
use axum_server::tls_rustls::{RustlsAcceptor, RustlsConfig};
use cluster_api::status::ClusterStatus;
use cluster_config::ModuleKind;
use cluster_core::heartbeat::Presence;
use fsrepl::engine::control::api::Status;
use fsrepl::panics::catch_panic;
use fsrepl_net::connection_limiter::{PortSlot, PortSlots};
use fsrepl_types::report::Failure;
use hyper_util::rt::TokioTimer;
use metrics::{AddressMetrics, ConnectionStats, Metrics, ModuleMetrics, PeerMetrics};
use routes::{Access, HttpShared, build_health_only_router, build_router};
use serde_json::Value;
use std::future::{Future, Ready, ready};
use std::io::{self, IoSlice};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant, SystemTime};
use supervise::{Serving, bind_listener, spawn_listener, spawn_refresher};
use tls::SharedToken;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Sleep, sleep, timeout};
use vip::manager::AddressStatus;

/// A running HTTP server. It stops when dropped.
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

/// The connection slots of the public and the protected port.
#[derive(Clone)]
pub struct ConnectionSlots {
    public: Arc<PortSlots>,
    protected: Arc<PortSlots>,
}

impl Default for ConnectionSlots {
    fn default() -> ConnectionSlots {
        ConnectionSlots {
            public: PortSlots::new(limits::PUBLIC_CONNECTIONS, limits::PUBLIC_PER_CLIENT),
            protected: PortSlots::new(limits::PROTECTED_CONNECTIONS, limits::PROTECTED_PER_CLIENT),
        }
    }
}

impl ConnectionSlots {
    fn connection_stats(&self) -> [ConnectionStats; 2] {
        let stats = |port, slots: &PortSlots| ConnectionStats {
            port,
            open: slots.open_count(),
            refused: slots.refused_count(),
        };
        [
            stats("public", &self.public),
            stats("protected", &self.protected),
        ]
    }
}

/// Starts serving on all of the node's addresses and on loopback. The health port, if there is one,
/// also accepts connections to any other address that the host treats as local.
///
/// An unusable port or certificate causes a status warning, and is retried.
///
/// # Errors
/// Fails if the runtime cannot be started.
pub(super) fn start_http_server(
    node: &Arc<Node>,
    console: &dyn ConsoleService,
) -> io::Result<HttpServer> {
    let (cluster, faults) = (&node.config.cluster, &node.faults);
    let node_addresses = node
        .config
        .local_node()
        .networks
        .iter()
        .map(|network| network.bind);
    let loopback = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    let mut ips: Vec<IpAddr> = node_addresses.chain(loopback).collect();
    ips.sort_unstable();
    ips.dedup();
    let addresses = |port| -> Vec<_> { ips.iter().map(|&ip| SocketAddr::new(ip, port)).collect() };
    let slots = ConnectionSlots::default();
    let source = Arc::new(NodeSource {
        node: node.clone(),
        port_slots: slots.clone(),
    });
    let endpoints = Endpoints::new(source.clone(), &slots);
    let runtime = build_runtime()?;
    let entered = runtime.enter();
    for address in addresses(cluster.ports.http) {
        let endpoints = endpoints.clone();
        let serve = move |listener| endpoints.serve_public(listener);
        spawn_listener(faults, Feature::Http, address, bind_listener, serve);
    }
    if cluster.ports.health != 0 {
        for ip in [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()] {
            let (address, endpoints) =
                (SocketAddr::new(ip, cluster.ports.health), endpoints.clone());
            let serve = move |listener| endpoints.serve_health_only(listener);
            spawn_listener(faults, Feature::HealthPort, address, bind_listener, serve);
        }
    }
    if let Some(settings) = &cluster.http.tls {
        start_remote_metrics(
            faults,
            settings.clone(),
            addresses(settings.port),
            endpoints,
        );
    }
    if cluster.ports.console != 0 {
        let render = move || metrics::render_metrics(source.collect_metrics());
        console.start(
            DaemonHandle::new(node.clone(), Arc::new(render)),
            &addresses(cluster.ports.console),
        );
    }
    drop(entered);
    Ok(HttpServer {
        runtime: Some(runtime),
    })
}

/// Listens on `addresses` as soon as the files in `settings` are usable, and then keeps reloading
/// them.
fn start_remote_metrics(
    faults: &AuxiliaryFaults,
    settings: cluster_config::Tls,
    addresses: Vec<SocketAddr>,
    endpoints: Endpoints,
) {
    let listener_faults = faults.clone();
    let mut loaded: Option<TlsEndpoint> = None;
    let refresh = move || {
        if let Some(tls) = &mut loaded {
            return tls.reload_if_changed();
        }
        let tls = loaded.insert(TlsEndpoint::load(&settings)?);
        for &address in &addresses {
            let (endpoints, config, token) =
                (endpoints.clone(), tls.config.clone(), tls.token.clone());
            let serve = move |listener| endpoints.serve_protected(listener, &config, &token);
            spawn_listener(
                &listener_faults,
                Feature::RemoteMetrics,
                address,
                bind_listener,
                serve,
            );
        }
        Ok(())
    };
    spawn_refresher(faults, Feature::MetricsCredentials, Arc::default(), refresh);
}

/// Creates the servers of the daemon's ports. Its methods must be called within a Tokio runtime.
#[derive(Clone)]
struct Endpoints {
    shared: HttpShared,
    slots: ConnectionSlots,
}

impl Endpoints {
    fn new(source: Arc<dyn ResponseSource>, slots: &ConnectionSlots) -> Endpoints {
        Endpoints {
            shared: HttpShared::new(source),
            slots: slots.clone(),
        }
    }

    fn serve_public(&self, listener: TcpListener) -> io::Result<Serving> {
        self.serve_plain(
            listener,
            build_router(self.shared.clone(), Access::Loopback),
        )
    }

    /// Serves the health URLs, and nothing else. The connections occupy the slots of the public
    /// port.
    fn serve_health_only(&self, listener: TcpListener) -> io::Result<Serving> {
        self.serve_plain(listener, build_health_only_router(self.shared.clone()))
    }

    /// Serves `routes` in plain text, or only the health URLs on a connection that begins with a
    /// PROXY protocol header.
    fn serve_plain(&self, listener: TcpListener, routes: Router) -> io::Result<Serving> {
        let acceptor = ProxyAwareAcceptor {
            limiter: LimitingAcceptor {
                slots: self.slots.public.clone(),
                trust_on_response: true,
            },
            health_routes: build_health_only_router(self.shared.clone()),
        };
        let server = build_server(listener, acceptor)?;
        Ok(Box::pin(server.serve(routes.into_make_service())))
    }

    fn serve_protected(
        &self,
        listener: TcpListener,
        tls: &RustlsConfig,
        token: &SharedToken,
    ) -> io::Result<Serving> {
        let slots = &self.slots.protected;
        let access = Access::Token(token.clone(), slots.clone());
        serve_tls(
            listener,
            tls,
            slots,
            &build_router(self.shared.clone(), access),
        )
    }
}

/// Serves `source` without a daemon, on listeners that are already bound: in plain text on `public`,
/// and over TLS on those of `protected`.
///
/// # Errors
/// Fails if the runtime cannot be started or a listener cannot be used.
pub fn serve_plain_and_tls(
    public: Vec<TcpListener>,
    protected: Option<(Vec<TcpListener>, TlsEndpoint)>,
    source: Arc<dyn ResponseSource>,
    port_slots: &ConnectionSlots,
) -> io::Result<HttpServer> {
    let runtime = build_runtime()?;
    let entered = runtime.enter();
    let endpoints = Endpoints::new(source, port_slots);
    for listener in public {
        runtime.spawn(endpoints.serve_public(listener)?);
    }
    if let Some((listeners, tls)) = protected {
        for listener in listeners {
            runtime.spawn(endpoints.serve_protected(listener, &tls.config, &tls.token)?);
        }
    }
    drop(entered);
    Ok(HttpServer {
        runtime: Some(runtime),
    })
}

/// Returns a server for `routes` over TLS, with the limits of all HTTP servers. Its connections
/// occupy `slots`, and handlers can extract the client's `SocketAddr`. Must be called within a
/// Tokio runtime.
///
/// # Errors
/// Fails if the listener cannot be used.
pub fn serve_tls(
    listener: TcpListener,
    tls: &RustlsConfig,
    slots: &Arc<PortSlots>,
    routes: &Router,
) -> io::Result<Serving> {
    let tls = RustlsAcceptor::new(tls.clone()).handshake_timeout(limits::HANDSHAKE_TIMEOUT);
    let limiter = LimitingAcceptor {
        slots: slots.clone(),
        trust_on_response: false,
    };
    let service = routes
        .clone()
        .into_make_service_with_connect_info::<SocketAddr>();
    let server = build_server(listener, tls.acceptor(limiter))?;
    Ok(Box::pin(server.serve(service)))
}

/// Creates the runtime of the HTTP servers.
///
/// # Errors
/// Fails if its threads cannot be started.
pub fn build_runtime() -> io::Result<tokio::runtime::Runtime> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    // A panic caused by an untrusted request must fail only that request.
    builder.on_thread_start(fsrepl::panics::make_thread_panics_nonfatal);
    builder
        .worker_threads(1)
        .max_blocking_threads(limits::BLOCKING_THREADS)
        .thread_name("http")
        .enable_all()
        .build()
}

/// Creates the server of one listener, with its limits.
fn build_server<A>(listener: TcpListener, acceptor: A) -> io::Result<Server<SocketAddr, A>> {
    listener.set_nonblocking(true)?;
    let mut server = axum_server::from_tcp(listener)?
        .acceptor(acceptor)
        .http1_only();
    let mut http = server.http_builder().http1();
    // Allow one request per connection, so that no client holds a slot between requests.
    http.keep_alive(false)
        .timer(TokioTimer::new())
        .header_read_timeout(limits::HEAD_TIMEOUT)
        .max_buf_size(limits::HEAD_BYTES);
    Ok(server)
}

// Connection deadlines. Every connection is closed after a fixed time, however slowly the client
// reads or writes. `fsrepl_net::connection_limiter` allocates the slots.

/// Admits connections within the slot limits.
#[derive(Clone)]
struct LimitingAcceptor {
    pub slots: Arc<PortSlots>,
    /// If true, a client counts as trusted once it has been sent a response, and the connection
    /// limiter then does not evict its connections. False for TLS ports: the handshake sends data
    /// to every client, so a client must authenticate to be trusted.
    pub trust_on_response: bool,
}

impl<S> Accept<TcpStream, S> for LimitingAcceptor {
    type Stream = DeadlineStream;
    type Service = S;
    type Future = Ready<io::Result<(DeadlineStream, S)>>;

    fn accept(&self, stream: TcpStream, service: S) -> Self::Future {
        // A client that has already disconnected has no peer address.
        let guarded = stream.peer_addr().and_then(|client| {
            let slot = self
                .slots
                .acquire(client.ip(), &stream)
                .ok_or(io::ErrorKind::ConnectionRefused)?;
            stream.set_nodelay(true)?;
            Ok(DeadlineStream {
                stream,
                deadline: Box::pin(sleep(limits::CONNECTION_LIFETIME)),
                skip_trust: !self.trust_on_response,
                slot,
                unread: Vec::new(),
            })
        });
        ready(guarded.map(|guarded| (guarded, service)))
    }
}

/// Admits connections like [`LimitingAcceptor`], and skips a PROXY protocol header.
#[derive(Clone)]
struct ProxyAwareAcceptor {
    limiter: LimitingAcceptor,
    /// The routes of a connection that has a header. Its peer may be a proxy on this host, which
    /// must not pass the privileges of loopback on to its clients.
    health_routes: Router,
}

impl Accept<TcpStream, Router> for ProxyAwareAcceptor {
    type Stream = DeadlineStream;
    type Service = Router;
    type Future = Pin<Box<dyn Future<Output = io::Result<(DeadlineStream, Router)>> + Send>>;

    fn accept(&self, stream: TcpStream, routes: Router) -> Self::Future {
        let admitted = self.limiter.accept(stream, ()).into_inner();
        Box::pin(select_routes(admitted, routes, self.health_routes.clone()))
    }
}

async fn select_routes(
    admitted: io::Result<(DeadlineStream, ())>,
    routes: Router,
    health_routes: Router,
) -> io::Result<(DeadlineStream, Router)> {
    let (mut stream, ()) = admitted?;
    let peer = stream.stream.peer_addr()?;
    let reading = proxy_protocol::read_preamble(&mut stream);
    let preamble = timeout(limits::HEAD_TIMEOUT, reading).await??;
    stream.unread = preamble.request_start;
    if preamble.has_proxy_header {
        Ok((stream, health_routes))
    } else {
        Ok((stream, routes.layer(Extension(ConnectInfo(peer)))))
    }
}

/// A connection with a deadline.
struct DeadlineStream {
    stream: TcpStream,
    deadline: Pin<Box<Sleep>>,
    skip_trust: bool,
    slot: PortSlot,
    /// The bytes that were read in search of a PROXY protocol header, but belong to the request.
    unread: Vec<u8>,
}

impl DeadlineStream {
    /// Returns the stream, or a timeout error once the deadline has passed.
    fn stream_or_timeout_error(
        &mut self,
        context: &mut Context<'_>,
    ) -> io::Result<Pin<&mut TcpStream>> {
        match self.deadline.as_mut().poll(context) {
            Poll::Ready(()) => Err(io::ErrorKind::TimedOut.into()),
            Poll::Pending => Ok(Pin::new(&mut self.stream)),
        }
    }

    /// After the first successful write, marks the client as trusted, so that the connection
    /// limiter protects its connections from eviction.
    fn mark_client_trusted_after_response(
        &mut self,
        written: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        if matches!(written, Poll::Ready(Ok(_))) && !std::mem::replace(&mut self.skip_trust, true) {
            self.slot.mark_trusted();
        }
        written
    }
}

impl AsyncRead for DeadlineStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.unread.is_empty() {
            let count = self.unread.len().min(buffer.remaining());
            buffer.put_slice(&self.unread[..count]);
            self.unread.drain(..count);
            return Poll::Ready(Ok(()));
        }
        self.stream_or_timeout_error(context)?
            .poll_read(context, buffer)
    }
}

impl AsyncWrite for DeadlineStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = self
            .stream_or_timeout_error(context)?
            .poll_write(context, bytes);
        self.mark_client_trusted_after_response(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = self
            .stream_or_timeout_error(context)?
            .poll_write_vectored(context, slices);
        self.mark_client_trusted_after_response(written)
    }

    // Vectored writes send the head and body in one call, and so in one segment.
    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream_or_timeout_error(context)?.poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream_or_timeout_error(context)?
            .poll_shutdown(context)
    }
}

// The daemon as the source of HTTP responses.

/// Supplies HTTP responses from the daemon's state.
struct NodeSource {
    pub node: Arc<Node>,
    pub port_slots: ConnectionSlots,
}

impl ResponseSource for NodeSource {
    fn is_serving(&self, module: &str) -> bool {
        self.node.status_store.is_serving(module)
    }

    fn collect_status(&self) -> Result<Value, Failure> {
        // Any local user and any monitoring system with the token can read this status.
        operator::query_status_without_file_names(&self.node)
    }

    fn collect_metrics(&self) -> Metrics {
        let node = &self.node;
        let status = operator::status::cached_status(node);
        Metrics {
            version: node.config.version.clone(),
            cluster: node.config.cluster.name.clone(),
            node: node.name().to_owned(),
            quorum: node.config.quorum().backend().to_string(),
            modules: collect_all_module_metrics(node, &status),
            conditions: status.conditions,
            peers: collect_peer_metrics(node),
            connections: self.port_slots.connection_stats().to_vec(),
        }
    }
}

fn collect_all_module_metrics(node: &Arc<Node>, status: &ClusterStatus) -> Vec<ModuleMetrics> {
    let handles: Vec<ModuleHandle> = node.modules.list();
    let held = node.addresses.held_addresses().ok();
    let held = held.as_deref();
    // Query the engines concurrently, so that a stuck one does not delay the others.
    std::thread::scope(|scope| {
        let queries: Vec<_> = handles
            .iter()
            .map(|handle| (handle, spawn_engine_query(scope, node, handle)))
            .collect();
        let gathered = queries.into_iter().filter_map(|(handle, query)| {
            let engine = query.and_then(|thread| thread.join().ok().flatten());
            collect_module_metrics(node, handle, status, held, engine)
        });
        gathered.collect()
    })
}

type EngineQuery<'scope> = std::thread::ScopedJoinHandle<'scope, Option<Status>>;

fn spawn_engine_query<'scope, 'env>(
    scope: &'scope std::thread::Scope<'scope, 'env>,
    node: &'env Arc<Node>,
    handle: &'env ModuleHandle,
) -> Option<EngineQuery<'scope>> {
    if handle.module.kind != ModuleKind::Mirror {
        return None;
    }
    let work = move || {
        catch_panic(|| {
            operator::engine_status(&node.config, &handle.module, limits::ENGINE_TIMEOUT)
        })
        .flatten()
    };
    std::thread::Builder::new()
        .name("figures".into())
        .spawn_scoped(scope, work)
        .ok()
}

fn collect_module_metrics(
    node: &Node,
    handle: &ModuleHandle,
    status: &ClusterStatus,
    held: Option<&[AddressStatus]>,
    engine: Option<Status>,
) -> Option<ModuleMetrics> {
    let name = &handle.module.name;
    let snapshot = node.status_store.local_module_status(name)?;
    Some(ModuleMetrics {
        name: name.clone(),
        health: status
            .module(name)
            .and_then(|module| module.summary.clone()),
        age: snapshot.since.as_deref().and_then(elapsed_since_rfc3339),
        flush_age: node.status_store.flush_age(name),
        restarts: node.status_store.restart_count(name),
        addresses: held.map_or_else(Vec::new, |held| collect_address_metrics(handle, held)),
        replicates: handle.module.kind == ModuleKind::Mirror,
        engine,
        space: handle.measurements.list_space(Instant::now()),
        farm: node.modules.farm_status(name),
        snapshot,
    })
}

fn elapsed_since_rfc3339(since: &str) -> Option<Duration> {
    let since = humantime::parse_rfc3339(since).ok()?;
    // If the clock was set back, report an age of zero.
    Some(SystemTime::now().duration_since(since).unwrap_or_default())
}

fn collect_address_metrics(handle: &ModuleHandle, held: &[AddressStatus]) -> Vec<AddressMetrics> {
    let module = &handle.module;
    let is_held = |address: &cluster_config::VirtualIp| {
        held.iter().any(|held| {
            held.module == module.name && held.ip == address.address && held.lost.is_none()
        })
    };
    let to_metrics = |address: &cluster_config::VirtualIp| AddressMetrics {
        address: address.address.to_string(),
        held: is_held(address),
    };
    // An address that is managed by a script is not visible on any interface.
    module
        .virtual_ips
        .iter()
        .filter(|address| address.script.is_none())
        .map(to_metrics)
        .collect()
}

fn collect_peer_metrics(node: &Node) -> Vec<PeerMetrics> {
    let Some(heartbeats) = node.peers.heartbeats.get() else {
        return Vec::new();
    };
    let others = node
        .config
        .cluster
        .nodes
        .iter()
        .filter(|member| member.id != node.config.local_id);
    let peer = |member: &cluster_config::NodeConfig| {
        let links = heartbeats.link_states_to(member.id);
        let networks = links
            .iter()
            .map(|link| (link.network, link.state, link.silence))
            .collect();
        PeerMetrics {
            name: member.name.clone(),
            presence: heartbeats.node_reachability(member.id),
            networks,
        }
    };
    others
        .map(peer)
        .filter(|peer| peer.presence != Presence::Unknown || !peer.networks.is_empty())
        .collect()
}
