//! The web console and its API. It offers this node's command-line functions to browsers and
//! scripts, on a separate port with TLS and a login.
//!
//! ```text
//! certificate.rs  self-managed TLS certificates
//! requests.rs     routes and their OpenAPI description
//! setup.rs        the same page on a server that has no cluster or daemon yet
//! web/            the static page; authentication is in `crate::login`
//! ```
//!
//! HTTP requests are translated to [`crate::api`] requests and are routed to the affected nodes
//! like those of the command line.

mod certificate;
mod requests;
pub mod setup;

use super::{LimitingAcceptor, build_server, limits};
use crate::api::console::{
    ChannelResult, ClientParam, ConflictCopyList, Credentials, CurrentUser, ErrorResponse,
    EventList, EventQuery, Fingerprint, LagResponse, LoginResponse, ModuleCommandParams,
    ModuleParam, NewUser, NoParams, NodeConsole, NotifyTestResponse, SourceParam, StatusPoll,
    StatusUpdate, SupportResponse, UserList, UserParam, UsersChanged, Verb,
};
use crate::api::setup::{ModuleCheckResult, NewModule, Templates};
use crate::api::status::ClusterStatus;
use crate::api::{self, Request, SCHEMA, status};
use crate::daemon::node::Node;
use crate::daemon::operator;
use crate::login::{self, AuthenticatedUser, Authenticator, Role, Users};
use crate::module::events::{Entry, EventKind, LogEvent};
use axum::Router;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum_server::tls_rustls::{RustlsAcceptor, RustlsConfig};
use certificate::Certificate;
use fsrepl::engine::control::{self, api as engine};
use fsrepl::engine::options::Ack;
use fsrepl_net::connection_limiter::PortSlots;
use fsrepl_types::report::{Failure, FailureKind};
use parking_lot::RwLock;
use requests::{ApiRouter, Call, SessionAuth};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::{Notify, Semaphore, watch};

/// The path, content type and content of each static file. The page loads nothing from other
/// origins.
const STATIC_FILES: [(&str, &str, &str); 4] = [
    (
        "/",
        "text/html; charset=utf-8",
        include_str!("web/index.html"),
    ),
    (
        "/app.js",
        "text/javascript; charset=utf-8",
        include_str!("web/app.js"),
    ),
    (
        "/texts.js",
        "text/javascript; charset=utf-8",
        include_str!("web/texts.js"),
    ),
    (
        "/style.css",
        "text/css; charset=utf-8",
        include_str!("web/style.css"),
    ),
];

/// The state shared by all requests.
pub struct Console {
    node: Arc<Node>,
    feed: StatusFeed,
    certificate: RwLock<Certificate>,
    pub(super) tls: RustlsConfig,
    slots: Arc<PortSlots>,
    request_permits: Arc<Semaphore>,
    /// Serialises password checks, so that guessing cannot starve authenticated users.
    login_permits: Arc<Semaphore>,
    /// Serialises queries for the replication lag. Browser pages send them automatically and an
    /// engine may hang, so they must not delay commands.
    lag_permits: Arc<Semaphore>,
}

/// A response or an error.
type HttpResult = Result<Response, HttpFailure>;

/// A failure with its HTTP status.
struct HttpFailure(StatusCode, Failure);

impl From<Failure> for HttpFailure {
    fn from(failure: Failure) -> HttpFailure {
        let status = match failure.kind {
            FailureKind::Usage => StatusCode::BAD_REQUEST,
            FailureKind::Refused | FailureKind::Differs => StatusCode::CONFLICT,
            FailureKind::Unreachable => StatusCode::BAD_GATEWAY,
            FailureKind::TimedOut => StatusCode::GATEWAY_TIMEOUT,
            FailureKind::Failed => StatusCode::INTERNAL_SERVER_ERROR,
        };
        HttpFailure(status, failure)
    }
}

impl IntoResponse for HttpFailure {
    fn into_response(self) -> Response {
        let HttpFailure(
            status,
            Failure {
                kind,
                operation,
                reason,
                hint,
                ..
            },
        ) = self;
        let body = ErrorResponse {
            schema: SCHEMA,
            operation,
            reason,
            hint,
            code: kind.exit_code(),
        };
        (
            status,
            [(header::CONTENT_TYPE, "application/json")],
            json!(body).to_string(),
        )
            .into_response()
    }
}

fn build_http_failure(
    status: StatusCode,
    operation: &str,
    reason: impl Into<String>,
    hint: &str,
) -> HttpFailure {
    HttpFailure(
        status,
        Failure::new(FailureKind::Refused, operation, reason, hint),
    )
}

fn json_response(response: &impl Serialize) -> HttpResult {
    let text = serde_json::to_string(response).map_err(|err| {
        Failure::new(
            FailureKind::Failed,
            "cannot encode the response",
            err.to_string(),
            "see `understudy status`",
        )
    })?;
    Ok(([(header::CONTENT_TYPE, "application/json")], text).into_response())
}

fn not_found_failure() -> HttpFailure {
    build_http_failure(
        StatusCode::NOT_FOUND,
        "cannot find the requested resource",
        "the console has no such URL or object",
        "see docs/console.md",
    )
}

fn parse_body<T: DeserializeOwned>(body: &[u8]) -> Result<T, HttpFailure> {
    let body = if body.is_empty() { b"{}" } else { body };
    serde_json::from_slice(body).map_err(|err| {
        Failure::new(
            FailureKind::Usage,
            "invalid request",
            err.to_string(),
            "see docs/console.md",
        )
        .into()
    })
}

/// Returns all addresses and names by which a browser can reach this node.
fn list_own_addresses_and_host_names(node: &Node) -> BTreeSet<String> {
    let local = &node.config.cluster.nodes[usize::from(node.config.local_id.0)];
    let mut all: BTreeSet<String> = local
        .networks
        .iter()
        .map(|network| network.advertise.to_string())
        .collect();
    for handle in node.modules.handles.read().values() {
        all.extend(
            handle
                .module
                .virtual_ips
                .iter()
                .map(|address| address.address.to_string()),
        );
    }
    all.extend(["localhost".into(), "127.0.0.1".into(), "::1".into()]);
    all
}

/// Returns the virtual addresses on which the console may listen: those in the same network as one
/// of this node's own addresses. Any other address, or one that a script moves in a cloud, may be
/// public and would expose the console.
fn select_console_virtual_addresses(node: &Node) -> BTreeSet<IpAddr> {
    let (local, modules) = (
        &node.config.cluster.nodes[usize::from(node.config.local_id.0)].networks,
        node.modules.handles.read(),
    );
    let all = modules
        .values()
        .flat_map(|handle| &handle.module.virtual_ips);
    all.filter(|one| {
        one.script.is_none()
            && local
                .iter()
                .any(|network| vip::interface::is_in_network(one.address, network.bind, one.prefix))
    })
    .map(|one| one.address)
    .collect()
}

impl Console {
    /// Creates this node's console with a new certificate.
    ///
    /// # Errors
    /// Fails if the certificate cannot be generated, which is not expected.
    pub fn new(node: &Arc<Node>) -> Result<Arc<Console>, String> {
        let certificate = issue_certificate(node).map_err(|err| err.to_string())?;
        let tls = certificate
            .build_reloadable_config()
            .map_err(|err| err.to_string())?;
        *node.console.fingerprint.lock() = certificate.fingerprint();
        Ok(Arc::new(Console {
            node: node.clone(),
            feed: StatusFeed::default(),
            certificate: RwLock::new(certificate),
            tls,
            slots: PortSlots::new(limits::CONSOLE_CONNECTIONS, limits::CONSOLE_PER_CLIENT),
            request_permits: Arc::new(Semaphore::new(limits::CONSOLE_CONCURRENT_QUERIES)),
            login_permits: Arc::new(Semaphore::new(1)),
            lag_permits: Arc::new(Semaphore::new(1)),
        }))
    }

    pub(super) fn serve_on_listener(
        &self,
        listener: TcpListener,
        tls: &RustlsConfig,
        routes: &Router,
    ) -> io::Result<impl Future<Output = io::Result<()>> + use<>> {
        let tls = RustlsAcceptor::new(tls.clone()).handshake_timeout(limits::HANDSHAKE_TIMEOUT);
        let server = build_server(
            listener,
            tls.acceptor(LimitingAcceptor {
                slots: self.slots.clone(),
                trust_on_response: false,
            }),
        )?;
        Ok(server.serve(
            routes
                .clone()
                .into_make_service_with_connect_info::<SocketAddr>(),
        ))
    }

    /// Listens on the virtual addresses whether or not this node holds them, so that a failover
    /// needs no action by the console.
    ///
    /// These addresses have a separate certificate, so a new address can be added without
    /// interrupting pages that use the node's own address.
    pub async fn listen_on_virtual_addresses(self: Arc<Console>, routes: Router) {
        let tls = RustlsConfig::from_config(self.tls.get_inner());
        let mut open: BTreeMap<IpAddr, tokio::task::JoinHandle<_>> = BTreeMap::new();
        let mut issued_for = None;
        loop {
            let mut new = select_console_virtual_addresses(&self.node);
            // Do not regenerate the certificate on every configuration reload, because that
            // disconnects open pages in browsers where the user accepted it manually.
            let wanted = Some((
                list_own_addresses_and_host_names(&self.node),
                self.certificate.read().fingerprint(),
            ));
            if issued_for != wanted {
                issued_for = wanted;
                match issue_certificate(&self.node)
                    .and_then(|certificate| certificate.build_server_config())
                {
                    Ok(config) => tls.reload_from_config(Arc::new(config)),
                    Err(err) => {
                        tracing::error!(%err, "failed to create a certificate for the console's virtual addresses: \
                             keeping the previous one")
                    }
                }
            }
            open.iter()
                .filter(|(ip, _)| !new.contains(ip))
                .for_each(|(_, serving)| serving.abort());
            open.retain(|ip, _| new.remove(ip));
            for ip in new {
                let address = SocketAddr::new(ip, self.node.config.cluster.ports.console);
                match crate::net::listen_on_virtual_address(address)
                    .and_then(|listener| self.serve_on_listener(listener, &tls, &routes))
                {
                    Ok(serving) => drop(open.insert(ip, tokio::spawn(serving))),
                    Err(err) => {
                        tracing::warn!(
                            %err,
                            %address,
                            "failed to serve the console on this virtual address"
                        )
                    }
                }
            }
            self.node.console.addresses_changed.notified().await;
        }
    }

    /// Renews the certificate when it is due or the cluster key changes. A new virtual address does
    /// not trigger a renewal, because that would disconnect open pages in browsers where the user
    /// accepted the certificate manually.
    pub async fn renew_certificate(self: Arc<Console>) {
        let key = || self.node.peers.keys.key_ring().key_for_new_connections().id;
        let (mut issued_at, mut key_id) = (SystemTime::now(), key());
        loop {
            tokio::time::sleep(limits::RELOAD_INTERVAL).await;
            if key_id == key()
                && issued_at
                    .elapsed()
                    .is_ok_and(|age| age < limits::CERTIFICATE_RENEWAL_AGE)
            {
                continue;
            }
            key_id = key();
            let renewed = issue_certificate(&self.node).and_then(|certificate| {
                self.tls
                    .reload_from_config(Arc::new(certificate.build_server_config()?));
                Ok(certificate)
            });
            match renewed {
                Ok(certificate) => {
                    *self.node.console.fingerprint.lock() = certificate.fingerprint();
                    *self.certificate.write() = certificate;
                    issued_at = SystemTime::now();
                    self.node.console.addresses_changed.notify_one();
                }
                Err(err) => {
                    tracing::error!(
                        %err,
                        "failed to renew the console's certificate: keeping the previous one"
                    )
                }
            }
        }
    }

    /// Sends the console's user accounts to nodes that may have an older version of them.
    pub async fn push_user_accounts_to_peers(self: Arc<Console>) {
        loop {
            if self.node.console.needs_push.load(SeqCst) {
                let _ = self
                    .run_blocking(operator::send_console_users_to_peers)
                    .await;
            }
            let _ = tokio::time::timeout(
                limits::RELOAD_INTERVAL,
                self.node.console.push_now.notified(),
            )
            .await;
        }
    }

    /// Keeps the cluster status up to date for browsers that have the console open.
    pub async fn run_status_feed(self: Arc<Console>) {
        self.feed.run(&self.node).await;
    }

    /// Runs blocking work on a separate thread.
    async fn run_blocking<T: Send + 'static>(
        self: &Arc<Console>,
        work: impl FnOnce(&Arc<Node>) -> T + Send + 'static,
    ) -> Result<T, HttpFailure> {
        let node = self.node.clone();
        run_with_permit(&self.request_permits, move || work(&node)).await
    }

    /// Executes an API request as the command line would, on a separate thread.
    async fn execute_request<A: DeserializeOwned>(
        self: &Arc<Console>,
        request: Request,
    ) -> Result<A, HttpFailure> {
        decode_response(
            self.run_blocking(move |node| operator::dispatch_request(node, request))
                .await??,
        )
    }
}

impl SessionAuth for Console {
    fn authenticate(&self, session: &str) -> Option<AuthenticatedUser> {
        login::verify_session(
            &self.node.peers.keys,
            &self.node.console.users(),
            session,
            SystemTime::now(),
        )
    }

    fn connection_slots(&self) -> &Arc<PortSlots> {
        &self.slots
    }
}

fn decode_response<A: DeserializeOwned>(response: Value) -> Result<A, HttpFailure> {
    let invalid = |err: serde_json::Error| {
        Failure::new(
            FailureKind::Failed,
            "invalid response from a node",
            err.to_string(),
            "see `understudy status`",
        )
    };
    Ok(serde_json::from_value(response).map_err(invalid)?)
}

/// Runs blocking work once a permit is available. Fails with status 503 if none becomes available
/// in time.
async fn run_with_permit<T: Send + 'static>(
    permits: &Arc<Semaphore>,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, HttpFailure> {
    let busy = || {
        build_http_failure(
            StatusCode::SERVICE_UNAVAILABLE,
            "the console is busy",
            "too many concurrent requests",
            "try again",
        )
    };
    let permit =
        tokio::time::timeout(limits::RESPONSE_TIMEOUT, permits.clone().acquire_owned()).await;
    let permit = permit.ok().and_then(Result::ok).ok_or_else(busy)?;
    let working = move || {
        let response = work();
        drop(permit);
        response
    };
    tokio::task::spawn_blocking(working)
        .await
        .map_err(|_| busy())
}

fn issue_certificate(node: &Node) -> Result<Certificate, Box<dyn std::error::Error + Send + Sync>> {
    let names: Vec<String> = list_own_addresses_and_host_names(node)
        .into_iter()
        .collect();
    let nodes: Vec<&str> = node
        .config
        .cluster
        .nodes
        .iter()
        .map(|member| member.name.as_str())
        .collect();
    certificate::issue_node_certificate(
        &node.peers.keys,
        &node.config.cluster.name,
        &nodes,
        node.name(),
        &names,
        SystemTime::now(),
    )
}

/// Declares the console's API.
fn build_api_routes() -> ApiRouter {
    let (viewer, operator, admin) = (Some(Role::Viewer), Some(Role::Operator), Some(Role::Admin));
    ApiRouter::default()
        .add_route(
            &Method::POST,
            "/api/v1/login",
            None,
            "Returns a session token for a name and password, or for a login link",
            log_in,
        )
        .add_route(
            &Method::GET,
            "/api/v1/me",
            viewer,
            "Returns the current user and the console URLs of all nodes",
            get_current_user,
        )
        .add_route(
            &Method::GET,
            "/api/v1/certificate",
            viewer,
            "Returns the fingerprint of this node's certificate",
            get_certificate_fingerprint,
        )
        .add_route(
            &Method::GET,
            "/api/v1/status",
            viewer,
            "Returns the cluster status as soon as its version number differs from `after`",
            poll_status,
        )
        .add_route(
            &Method::GET,
            "/api/v1/events",
            viewer,
            "Returns the events of all nodes, oldest first",
            list_events,
        )
        .add_route(
            &Method::GET,
            "/api/v1/modules/{module}/sides",
            viewer,
            "Describes each node's data before the first start",
            get_node_data_before_first_start,
        )
        .add_route(
            &Method::POST,
            "/api/v1/modules/{module}/{verb}",
            operator,
            "Runs a module command; `promote` requires the admin role",
            run_module_command,
        )
        .add_route(
            &Method::GET,
            "/api/v1/modules/{module}/kept",
            viewer,
            "Lists the conflict copies on all nodes",
            list_conflict_copies,
        )
        .add_route(
            &Method::GET,
            "/api/v1/modules/{module}/lag",
            viewer,
            "Returns the replication lag: acknowledged writes that are still in flight",
            get_replication_lag,
        )
        .add_route(
            &Method::GET,
            "/api/v1/modules/{module}/whose",
            viewer,
            "Returns the farm server to which a client is assigned",
            find_server_assigned_to_client,
        )
        .add_route(
            &Method::GET,
            "/api/v1/templates",
            admin,
            "Lists the module templates and their parameters",
            list_templates,
        )
        .add_route(
            &Method::POST,
            "/api/v1/modules",
            admin,
            "Validates a module from a template on all nodes, and creates it",
            create_module,
        )
        // Only administrators may see the differences, because configuration files contain secrets.
        .add_route(
            &Method::GET,
            "/api/v1/differences",
            admin,
            "Returns the differences between the nodes' configurations",
            get_config_differences,
        )
        .add_route(
            &Method::GET,
            "/api/v1/users",
            admin,
            "Lists the console's users",
            list_users,
        )
        .add_route(
            &Method::POST,
            "/api/v1/users",
            admin,
            "Adds or updates a user",
            add_or_update_user,
        )
        .add_route(
            &Method::DELETE,
            "/api/v1/users/{name}",
            admin,
            "Removes a user",
            remove_user,
        )
        .add_route(
            &Method::POST,
            "/api/v1/notices",
            operator,
            "Sends a test notification on all channels",
            send_test_notifications,
        )
        .add_route(
            &Method::GET,
            "/api/v1/support",
            admin,
            "Returns the support bundles of all nodes",
            collect_support_bundles,
        )
}

/// Returns the routes of the console port.
pub fn build_router(console: Arc<Console>) -> Router {
    add_static_page_routes(
        build_api_routes()
            .routes
            .route("/authority.pem", get(get_authority_certificate)),
        console,
    )
}

fn build_openapi_description() -> Value {
    setup::add_setup_routes(build_api_routes().into_empty_router_with_same_openapi())
        .build_openapi_document()
}

fn add_static_page_routes<S: SessionAuth>(routes: Router<Arc<S>>, console: Arc<S>) -> Router {
    let description = build_openapi_description();
    let mut routes = routes.route(
        "/api/v1/openapi.json",
        get(async move || json_response(&description)),
    );
    for (path, kind, text) in STATIC_FILES {
        routes = routes.route(
            path,
            get(move || async move { ([(header::CONTENT_TYPE, kind)], text) }),
        );
    }
    routes
        .fallback(async || not_found_failure())
        .method_not_allowed_fallback(requests::method_not_allowed_failure)
        .layer(axum::middleware::map_response(add_security_headers))
        .layer(DefaultBodyLimit::max(limits::MAX_BODY_BYTES))
        .with_state(console)
}

/// Adds headers that restrict the response to this page and prevent caching.
async fn add_security_headers(mut response: Response) -> Response {
    let headers = response.headers_mut();
    let all = [
        (header::CACHE_CONTROL, "no-store"),
        (
            header::CONTENT_SECURITY_POLICY,
            "default-src 'self'; img-src 'self' data:; frame-ancestors 'none'; base-uri 'none'; \
             form-action 'self'",
        ),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
    ];
    all.into_iter().for_each(|(name, value)| {
        drop(headers.insert(name, axum::http::HeaderValue::from_static(value)))
    });
    response
}

fn require_role(principal: &AuthenticatedUser, role: Role) -> Result<(), HttpFailure> {
    if principal.role >= role {
        return Ok(());
    }
    let needed = json!(role);
    let reason = format!(
        "user {} does not have the required role {}",
        principal.name,
        needed.as_str().unwrap_or_default()
    );
    Err(build_http_failure(
        StatusCode::FORBIDDEN,
        "permission denied",
        reason,
        "ask an administrator",
    ))
}

async fn log_in(
    Call {
        console,
        from,
        input: given,
        ..
    }: Call<NoParams, Credentials>,
) -> Result<LoginResponse, HttpFailure> {
    let (from, node) = (from.to_canonical(), console.node.clone());
    let users = node.console.users();
    let found = match given.link {
        // Link tokens cannot be guessed, so they are not rate-limited.
        Some(secret) => node
            .console
            .login
            .redeem_login_link_token(&secret, node.time_since_daemon_start()),
        None => check_password(&console, from, users.clone(), given.name, given.password).await?,
    };
    start_session(found, from, &node.peers.keys, &users)
}

fn start_session(
    found: Option<AuthenticatedUser>,
    from: IpAddr,
    keys: &crate::net::SharedKeys,
    users: &Users,
) -> Result<LoginResponse, HttpFailure> {
    let principal = found.ok_or_else(|| {
        tracing::warn!(%from, "failed login at the console");
        let hint = "check the name and password; a link works once and expires after ten \
             minutes, and `understudy console` creates a new one";
        build_http_failure(
            StatusCode::UNAUTHORIZED,
            "cannot log in",
            "the name, password or login link is not valid",
            hint,
        )
    })?;
    tracing::info!(%from, name = principal.name, "logged in at the console");
    let token = login::create_session(keys, users, &principal, SystemTime::now());
    Ok(LoginResponse {
        schema: SCHEMA,
        who: principal,
        token,
    })
}

/// Verifies a password. Checks are serialised and failures back off, so guessing cannot starve
/// authenticated users.
async fn check_password(
    console: &Arc<Console>,
    from: IpAddr,
    users: Users,
    name: String,
    password: String,
) -> Result<Option<AuthenticatedUser>, HttpFailure> {
    let node = console.node.clone();
    let verified = run_with_permit(&console.login_permits, move || {
        let (login, now) = (&node.console.login, node.time_since_daemon_start());
        let wait = login.remaining_backoff(from, now);
        if !wait.is_zero() {
            return Err(wait);
        }
        let found = Authenticator::verify_password(&users, &name, &password);
        if found.is_none() {
            login.record_failure(from, now);
        }
        Ok(found)
    });
    verified.await?.map_err(|wait| {
        let reason = format!("too many failed attempts from {from}");
        build_http_failure(
            StatusCode::TOO_MANY_REQUESTS,
            "cannot log in",
            reason,
            &format!("try again in {} s", wait.as_secs() + 1),
        )
    })
}

async fn get_authority_certificate(State(console): State<Arc<Console>>) -> Response {
    (
        [(header::CONTENT_TYPE, "application/x-x509-ca-cert")],
        console.certificate.read().authority.clone(),
    )
        .into_response()
}

async fn get_certificate_fingerprint(
    Call { console, .. }: Call<NoParams, NoParams>,
) -> Result<Fingerprint, HttpFailure> {
    let fingerprint = console.certificate.read().fingerprint();
    Ok(Fingerprint {
        schema: SCHEMA,
        fingerprint,
    })
}

async fn get_current_user(
    Call {
        console, principal, ..
    }: Call<NoParams, NoParams>,
) -> Result<CurrentUser, HttpFailure> {
    let node = &console.node;
    let at = |member: &cluster_config::NodeConfig| {
        let address = SocketAddr::new(
            member.networks[0].advertise,
            node.config.cluster.ports.console,
        );
        NodeConsole {
            node: member.name.clone(),
            url: format!("https://{address}/"),
        }
    };
    Ok(CurrentUser {
        schema: SCHEMA,
        who: principal,
        node: node.name().to_owned(),
        consoles: node.config.cluster.nodes.iter().map(at).collect(),
    })
}

/// Long poll: returns the cluster status as soon as its version number differs from `after`, or no
/// status when the poll times out.
async fn poll_status(
    Call { console, input, .. }: Call<NoParams, StatusPoll>,
) -> Result<StatusUpdate, HttpFailure> {
    Ok(console
        .feed
        .wait_for_update(input.after, limits::LONG_POLL_TIMEOUT)
        .await)
}

async fn list_events(
    Call { console, input, .. }: Call<NoParams, EventQuery>,
) -> Result<EventList, HttpFailure> {
    let count = input.count.clamp(1, limits::MAX_EVENTS);
    let events = console
        .run_blocking(move |node| collect_cluster_events(node, input.module.as_deref(), count))
        .await?;
    Ok(EventList {
        schema: SCHEMA,
        events,
    })
}

fn collect_cluster_events(node: &Arc<Node>, only: Option<&str>, count: u64) -> Vec<Entry> {
    let modules: Vec<_> = node
        .modules
        .handles
        .read()
        .values()
        .map(|handle| handle.module.clone())
        .collect();
    let mut all = Vec::new();
    for module in modules
        .iter()
        .filter(|module| only.is_none_or(|only| only == module.name))
    {
        for id in &module.nodes {
            let name = node.config.cluster.node_name(*id).to_owned();
            let log = api::LogRequest {
                module: module.name.clone(),
                node: Some(name),
                count: Some(count),
                ..api::LogRequest::default()
            };
            // Skip unreachable nodes; the status already reports them.
            let results = operator::dispatch_request(node, Request::ReadLog(log))
                .ok()
                .and_then(|value| serde_json::from_value::<api::LogResponse>(value).ok());
            all.extend(results.unwrap_or_default().events);
        }
    }
    all.sort_by(|a, b| a.time.cmp(&b.time));
    all.split_off(all.len().saturating_sub(count as usize))
}

/// Describes each node's data before the module's first start. File names are application data, so
/// they are shown only to administrators, who have root-equivalent access anyway.
async fn get_node_data_before_first_start(
    Call {
        console,
        principal,
        path_params,
        input,
        ..
    }: Call<ModuleParam, SourceParam>,
) -> Result<api::FirstStartReport, HttpFailure> {
    let mut found: api::FirstStartReport = console
        .execute_request(Request::InspectFirstStart {
            module: path_params.module,
            node: input.node,
        })
        .await?;
    if principal.role < Role::Admin {
        found
            .sides
            .iter_mut()
            .filter_map(|side| side.has.as_mut())
            .for_each(|has| has.newest_files.clear());
    }
    Ok(found)
}

/// Lists a module's conflict copies on all nodes. File names are shown only to administrators.
async fn list_conflict_copies(
    Call {
        console,
        principal,
        path_params,
        ..
    }: Call<ModuleParam, NoParams>,
) -> Result<ConflictCopyList, HttpFailure> {
    let status: ClusterStatus = console
        .execute_request(Request::Status {
            module: Some(path_params.module.clone()),
        })
        .await?;
    let module = status.module(&path_params.module).ok_or_else(|| {
        operator::build_unknown_module_failure(&console.node, &path_params.module)
    })?;
    let mut kept = module.kept.clone();
    if principal.role < Role::Admin {
        kept.iter_mut().for_each(|tree| tree.renamed_in.clear());
        return Ok(ConflictCopyList {
            schema: SCHEMA,
            kept,
        });
    }
    for node in module
        .nodes
        .iter()
        .filter(|on| on.reachable)
        .map(|on| Some(on.node.clone()))
    {
        let to = api::EngineRequest {
            module: path_params.module.clone(),
            node: node.clone(),
            directory: None,
            request: engine::Request::ListConflictCopies {},
        };
        // If a node does not respond, keep the list from its last status.
        if let Ok(remote) = console
            .execute_request::<api::EngineResponse<engine::ConflictCopies>>(Request::Engine(to))
            .await
        {
            kept.retain(|tree| tree.node != node);
            kept.extend(
                remote
                    .answer
                    .kept
                    .into_iter()
                    .map(|tree| engine::ConflictCopyInfo {
                        node: node.clone(),
                        ..tree
                    }),
            );
        }
    }
    Ok(ConflictCopyList {
        schema: SCHEMA,
        kept,
    })
}

/// Returns a module's replication lag. It is not part of the status feed, because it would change
/// the status at every poll.
async fn get_replication_lag(
    Call {
        console,
        path_params,
        ..
    }: Call<ModuleParam, NoParams>,
) -> Result<LagResponse, HttpFailure> {
    let ahead = matches!(
        operator::find_module(&console.node, &path_params.module)?
            .module
            .ack,
        Ack::Fsync | Ack::Async
    );
    let node = console.node.clone();
    let lag = if ahead {
        run_with_permit(&console.lag_permits, move || {
            operator::status::query_primary_lag(&node, &path_params.module)
        })
        .await?
    } else {
        None
    };
    Ok(LagResponse {
        schema: SCHEMA,
        ahead,
        lag,
    })
}

async fn find_server_assigned_to_client(
    Call {
        console,
        path_params,
        input,
        ..
    }: Call<ModuleParam, ClientParam>,
) -> Result<api::ClientOwners, HttpFailure> {
    console
        .execute_request(Request::Whose {
            module: path_params.module,
            client: input.client,
        })
        .await
}

async fn list_templates(_: Call<NoParams, NoParams>) -> Result<Templates, HttpFailure> {
    Ok(Templates {
        schema: SCHEMA,
        templates: cluster_config::templates::all_templates(),
    })
}

async fn create_module(
    Call {
        console,
        principal,
        from,
        input: new,
        ..
    }: Call<NoParams, NewModule>,
) -> Result<ModuleCheckResult, HttpFailure> {
    let created = console.run_blocking(move |node| {
        if new.dry_run {
            return operator::create::create_module(node, new);
        }
        // Log here, because a module whose creation fails has no log of its own. The values are
        // omitted, because they may be secrets.
        tracing::info!(
            by = principal.name,
            %from,
            module = ?new.name,
            template = ?new.template,
            stop = ?new.stop,
            "module creation requested"
        );
        let (module, command) = (
            new.name.clone(),
            format!("creation of the module from template {}", new.template),
        );
        operator::create::create_module(node, new)
            .inspect(|_| log_command(node, &module, &principal, &command, from))
    });
    Ok(created.await??)
}

fn log_command(
    node: &Node,
    module: &str,
    principal: &AuthenticatedUser,
    command: &str,
    from: IpAddr,
) {
    let reason = format!(
        "console user {} requested {command}, from {}",
        principal.name,
        from.to_canonical()
    );
    let (state, consequence) = (String::new(), String::new());
    node.status_store.append_event(
        module,
        LogEvent {
            kind: EventKind::Command,
            state,
            reason,
            reason_code: "ordered".into(),
            consequence,
        },
    );
}

async fn get_config_differences(
    Call { console, .. }: Call<NoParams, NoParams>,
) -> Result<api::ConfigDiffResponse, HttpFailure> {
    console
        .execute_request(Request::ConfigDiff { node: None })
        .await
}

/// Runs a module command as the command line would. With `dry_run`, only returns the predicted
/// effects.
async fn run_module_command(
    Call {
        console,
        principal,
        from,
        path_params,
        input,
    }: Call<ModuleCommandParams, api::ModuleCommand>,
) -> Result<api::CommandResponse, HttpFailure> {
    let ModuleCommandParams { module, verb } = path_params;
    // Commands that can lose data require the admin role.
    if verb == Verb::Promote {
        require_role(&principal, Role::Admin)?;
    }
    let command = api::ModuleCommand {
        module: module.clone(),
        ..input
    };
    let request: Request = control::parse_request(json!({ "verb": verb, "args": command }))?;
    let verb = request.command_name();
    let switched = command.on.map_or("", |on| if on { " on" } else { " off" });
    let response = console.run_blocking(move |node| {
        if !command.dry_run {
            log_command(
                node,
                &module,
                &principal,
                &format!("{verb}{switched}"),
                from,
            );
        }
        operator::dispatch_request(node, request)
    });
    decode_response(response.await??)
}

async fn list_users(
    Call { console, .. }: Call<NoParams, NoParams>,
) -> Result<UserList, HttpFailure> {
    let users = console
        .node
        .console
        .users()
        .user
        .into_iter()
        .map(|user| AuthenticatedUser {
            name: user.name,
            role: user.role,
        })
        .collect();
    Ok(UserList {
        schema: SCHEMA,
        users,
    })
}

async fn add_or_update_user(
    Call {
        console,
        principal,
        input: new,
        ..
    }: Call<NoParams, NewUser>,
) -> Result<UsersChanged, HttpFailure> {
    update_users_on_all_nodes(&console, &principal, move |users| {
        users.add_or_update(
            &new.name,
            new.role,
            new.password.as_deref().filter(|secret| !secret.is_empty()),
        )
    })
    .await
}

async fn remove_user(
    Call {
        console,
        principal,
        path_params,
        ..
    }: Call<UserParam, NoParams>,
) -> Result<UsersChanged, HttpFailure> {
    update_users_on_all_nodes(&console, &principal, move |users| {
        users.user.retain(|user| user.name != path_params.name);
        Ok(())
    })
    .await
}

/// Changes the users on this node and then on the others. An unreachable node is updated when it
/// returns.
async fn update_users_on_all_nodes(
    console: &Arc<Console>,
    principal: &AuthenticatedUser,
    change: impl FnOnce(&mut Users) -> Result<(), String> + Send + 'static,
) -> Result<UsersChanged, HttpFailure> {
    let by = principal.name.clone();
    let changed = console.run_blocking(move |node| {
        let users = node.console.update_users(&node.config.dir, change)?;
        let names: Vec<String> = users
            .user
            .iter()
            .map(|user| format!("{} {:?}", user.name, user.role))
            .collect();
        tracing::info!(
            by,
            number = users.number,
            ?names,
            "the console's users were changed"
        );
        Ok(operator::send_console_users_to_peers(node))
    });
    let unreachable = changed.await?.map_err(|reason: String| {
        Failure::new(
            FailureKind::Usage,
            "cannot change the users",
            reason,
            "correct the values and try again",
        )
    })?;
    Ok(UsersChanged {
        schema: SCHEMA,
        unreachable,
    })
}

async fn send_test_notifications(
    Call { console, .. }: Call<NoParams, NoParams>,
) -> Result<NotifyTestResponse, HttpFailure> {
    let results = console
        .run_blocking(|node| {
            crate::health::notify::send_test_notification(
                &node.config.cluster.notify,
                &node.config.cluster.name,
                node.name(),
            )
        })
        .await?;
    let results = results
        .into_iter()
        .map(|(principal, outcome)| ChannelResult {
            channel: principal.into(),
            error: outcome.err(),
        })
        .collect();
    Ok(NotifyTestResponse {
        schema: SCHEMA,
        results,
    })
}

/// Collects the support bundles, which contain no secrets.
async fn collect_support_bundles(
    Call { console, .. }: Call<NoParams, NoParams>,
) -> Result<SupportResponse, HttpFailure> {
    let nodes = console.run_blocking(|node| {
        let one = |member: &cluster_config::NodeConfig| {
            operator::dispatch_request(
                node,
                Request::Support {
                    node: Some(member.name.clone()),
                },
            )
        };
        let results = node
            .config
            .cluster
            .nodes
            .iter()
            .filter_map(|member| one(member).ok());
        results
            .filter_map(|bundle| serde_json::from_value(bundle).ok())
            .collect()
    });
    Ok(SupportResponse {
        schema: SCHEMA,
        nodes: nodes.await?,
    })
}

/// Removes the fields that the page never shows and those that change continuously, so that the
/// feed reports only real changes.
fn strip_volatile_fields(mut status: status::ClusterStatus) -> status::ClusterStatus {
    operator::status::reset_heartbeat_age_of_healthy_links(&mut status.nodes);
    status
        .modules
        .iter_mut()
        .flat_map(|module| &mut module.nodes)
        .for_each(|on| on.drift_digests.clear());
    status
}

/// The interval between status checks while a page is open.
const FEED_INTERVAL: Duration = Duration::from_secs(1);

/// The latest status, shared by all open pages. It is rebuilt only on a change and while at least
/// one page is open.
struct StatusFeed {
    newest: watch::Sender<StatusUpdate>,
    wanted: Notify,
}

impl Default for StatusFeed {
    fn default() -> StatusFeed {
        // Start the status version number at the current time. A browser then cannot mistake it for
        // a number that it got from the previous daemon, or from another node at the same virtual
        // address.
        let began = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_micros() as u64;
        StatusFeed {
            newest: watch::Sender::new(StatusUpdate {
                number: began,
                status: None,
            }),
            wanted: Notify::new(),
        }
    }
}

impl StatusFeed {
    /// Waits for a status whose version number differs from `number`. Returns an empty update after
    /// `timeout`.
    pub async fn wait_for_update(&self, number: u64, timeout: Duration) -> StatusUpdate {
        let mut seen = self.newest.subscribe();
        self.wanted.notify_one();
        let update = seen.wait_for(|newest| newest.number != number && newest.status.is_some());
        let update = tokio::time::timeout(timeout, update)
            .await
            .ok()
            .and_then(|update| update.ok().map(|update| update.clone()));
        update.unwrap_or(StatusUpdate {
            number,
            status: None,
        })
    }

    /// Runs forever, polling the status while any page is waiting.
    pub async fn run(&self, node: &Arc<Node>) {
        // Keep the last status and its fingerprint even while no page is waiting. Otherwise, each
        // new long poll would receive the full status again although it has not changed.
        let (mut sources, mut last) = (None, self.newest.borrow().clone());
        loop {
            self.wanted.notified().await;
            while self.newest.receiver_count() > 0 {
                let (node, before) = (node.clone(), sources.take());
                let check = move || {
                    // Compute the fingerprint before reading the status, so that a concurrent
                    // change is found by the next check.
                    let now = Some(operator::status::compute_status_fingerprint(&node));
                    (
                        (now != before)
                            .then(|| strip_volatile_fields(operator::status::cached_status(&node))),
                        now,
                    )
                };
                let Ok((fresh, now)) = tokio::task::spawn_blocking(check).await else {
                    break;
                };
                sources = now;
                if let Some(fresh) = fresh.filter(|fresh| last.status.as_deref() != Some(fresh)) {
                    last = StatusUpdate {
                        number: last.number + 1,
                        status: Some(Arc::new(fresh)),
                    };
                }
                self.newest.send_if_modified(|newest| {
                    let before = std::mem::replace(newest, last.clone());
                    before.number != last.number || before.status.is_none()
                });
                tokio::time::sleep(FEED_INTERVAL).await;
            }
            // No page is waiting, so the status will become stale. The next page must wait for a
            // fresh one.
            self.newest.send_modify(|newest| newest.status = None);
        }
    }
}
