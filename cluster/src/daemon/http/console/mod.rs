//! The console: what the command line can do on this node, for browsers and for scripts, on a port of its own behind TLS and a login.
//!
//! ```text
//! certificate.rs  without anybody's help
//! requests.rs     to routes and their OpenAPI description
//! setup.rs        the same page on a server that has no cluster yet, and no daemon
//! web/            the page: read by the browser as it is; who may do what is in `crate::login`
//! ```
//!
//! Requests become those of [`crate::api`] and go the way of the command line's, to whatever node they concern.

mod certificate;
mod requests;
pub mod setup;

use super::{Gate, limits, server};
use crate::api::console::{
    After, ConsoleAt, Credentials, Fingerprint, GoodSide, Happened, KeptTrees, Lagging, LoggedIn,
    Me, NewUser, Newest, Nothing, Noticed, OfClient, OfModule, OfUser, Refused, Support, ToModule,
    Told, UserList, UsersChanged, Verb, Wanted,
};
use crate::api::setup::{Checked, NewModule, Templates};
use crate::api::status::ClusterStatus;
use crate::api::{self, Request, SCHEMA, status};
use crate::daemon::node::Node;
use crate::daemon::operator;
use crate::login::{self, Login, Role, Users, Who};
use crate::module::events::{Entry, Kind, LogEvent};
use axum::Router;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum_server::tls_rustls::{RustlsAcceptor, RustlsConfig};
use certificate::Certificate;
use fsrepl::node::{api as engine, control, options::Ack};
use fsrepl::places::PortSlots;
use fsrepl::report::{Failure, FailureKind};
use parking_lot::RwLock;
use requests::{Admits, Call, Requests};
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

/// The page. Nothing is loaded from anywhere else.
const PAGE: [(&str, &str, &str); 4] = [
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

/// What all requests share.
pub struct Console {
    node: Arc<Node>,
    feed: Feed,
    certificate: RwLock<Certificate>,
    pub(super) tls: RustlsConfig,
    places: Arc<PortSlots>,
    asking: Arc<Semaphore>,
    /// One password at a time: whoever guesses keeps nobody who is inside from anything.
    guessing: Arc<Semaphore>,
    /// Pages ask for the lag by themselves, of engines that may hang: no order waits behind that.
    lagging: Arc<Semaphore>,
}

/// An answer, or why there is none.
type HttpResult = Result<Response, HttpFailure>;

/// A failure on its way to a browser.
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
                what,
                why,
                cure,
                ..
            },
        ) = self;
        let body = Refused {
            schema: SCHEMA,
            what,
            why,
            cure,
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

fn refuse(status: StatusCode, what: &str, why: impl Into<String>, cure: &str) -> HttpFailure {
    HttpFailure(status, Failure::new(FailureKind::Refused, what, why, cure))
}

fn say(answer: &impl Serialize) -> HttpResult {
    let text = serde_json::to_string(answer).map_err(|why| {
        Failure::new(
            FailureKind::Failed,
            "cannot answer",
            why.to_string(),
            "see `understudy status`",
        )
    })?;
    Ok(([(header::CONTENT_TYPE, "application/json")], text).into_response())
}

fn nothing_there() -> HttpFailure {
    refuse(
        StatusCode::NOT_FOUND,
        "cannot answer",
        "there is nothing of that name",
        "see docs/console.md",
    )
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, HttpFailure> {
    let body = if body.is_empty() { b"{}" } else { body };
    serde_json::from_slice(body).map_err(|why| {
        Failure::new(
            FailureKind::Usage,
            "cannot understand the request",
            why.to_string(),
            "see docs/console.md",
        )
        .into()
    })
}

/// By whatever addresses a browser finds this node.
fn reached(node: &Node) -> BTreeSet<String> {
    let own = &node.cluster.nodes[usize::from(node.me.0)];
    let mut all: BTreeSet<String> = own
        .networks
        .iter()
        .map(|network| network.advertise.to_string())
        .collect();
    for handle in node.modules.read().values() {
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

/// Those in a network in which the console answers anyway. Another one, or a cloud's, may be public where the nodes' own are not.
fn virtual_addresses(node: &Node) -> BTreeSet<IpAddr> {
    let (own, modules) = (
        &node.cluster.nodes[usize::from(node.me.0)].networks,
        node.modules.read(),
    );
    let all = modules
        .values()
        .flat_map(|handle| &handle.module.virtual_ips);
    all.filter(|one| {
        one.script.is_none()
            && own
                .iter()
                .any(|network| vip::interface::in_network(one.address, network.bind, one.prefix))
    })
    .map(|one| one.address)
    .collect()
}

impl Console {
    /// Of this node, with a new certificate.
    ///
    /// # Errors
    /// In words; nothing that is to be expected.
    pub fn new(node: &Arc<Node>) -> Result<Arc<Console>, String> {
        let certificate = make(node).map_err(|why| why.to_string())?;
        let tls = certificate.shared().map_err(|why| why.to_string())?;
        *node.console.fingerprint.lock() = certificate.fingerprint();
        Ok(Arc::new(Console {
            node: node.clone(),
            feed: Feed::default(),
            certificate: RwLock::new(certificate),
            tls,
            places: PortSlots::new(limits::CONSOLE, limits::CONSOLE_EACH),
            asking: Arc::new(Semaphore::new(limits::CONSOLE_ASKING)),
            guessing: Arc::new(Semaphore::new(1)),
            lagging: Arc::new(Semaphore::new(1)),
        }))
    }

    pub(super) fn serve(
        &self,
        listener: TcpListener,
        tls: &RustlsConfig,
        routes: &Router,
    ) -> io::Result<impl Future<Output = io::Result<()>> + use<>> {
        let tls = RustlsAcceptor::new(tls.clone()).handshake_timeout(limits::HANDSHAKE);
        let server = server(
            listener,
            tls.acceptor(Gate {
                places: self.places.clone(),
                by_answer: false,
            }),
        )?;
        Ok(server.serve(
            routes
                .clone()
                .into_make_service_with_connect_info::<SocketAddr>(),
        ))
    }

    /// Listens there whether they are on this node or not, so that no takeover has to think of the console. They have a certificate
    /// of their own, which can take a new address in without costing anybody the page at the node's.
    pub async fn at_virtual_addresses(self: Arc<Console>, routes: Router) {
        let tls = RustlsConfig::from_config(self.tls.get_inner());
        let mut open: BTreeMap<IpAddr, tokio::task::JoinHandle<_>> = BTreeMap::new();
        let mut made_for = None;
        loop {
            let mut new = virtual_addresses(&self.node);
            // Not at each reload: a page whose certificate was accepted by hand ends with it.
            let wanted = Some((reached(&self.node), self.certificate.read().fingerprint()));
            if made_for != wanted {
                made_for = wanted;
                match make(&self.node).and_then(|certificate| certificate.server()) {
                    Ok(config) => tls.reload_from_config(Arc::new(config)),
                    Err(why) => {
                        tracing::error!(%why, "the console keeps its former certificate at virtual addresses")
                    }
                }
            }
            open.iter()
                .filter(|(ip, _)| !new.contains(ip))
                .for_each(|(_, serving)| serving.abort());
            open.retain(|ip, _| new.remove(ip));
            for ip in new {
                let address = SocketAddr::new(ip, self.node.cluster.ports.console);
                match crate::net::listen_virtual(address)
                    .and_then(|listener| self.serve(listener, &tls, &routes))
                {
                    Ok(serving) => drop(open.insert(ip, tokio::spawn(serving))),
                    Err(why) => {
                        tracing::warn!(%why, %address, "the console is not served at this virtual address")
                    }
                }
            }
            self.node.console.readdress.notified().await;
        }
    }

    /// A new certificate when it is time, or with another key; not for a new module's address, since a browser that has accepted one by hand
    /// would lose its page.
    pub async fn renew(self: Arc<Console>) {
        let key = || self.node.keys.ring().first().id;
        let (mut made, mut by) = (SystemTime::now(), key());
        loop {
            tokio::time::sleep(limits::RENEW).await;
            if by == key() && made.elapsed().is_ok_and(|age| age < limits::CERTIFICATE) {
                continue;
            }
            by = key();
            let renewed = make(&self.node).and_then(|certificate| {
                self.tls.reload_from_config(Arc::new(certificate.server()?));
                Ok(certificate)
            });
            match renewed {
                Ok(certificate) => {
                    *self.node.console.fingerprint.lock() = certificate.fingerprint();
                    *self.certificate.write() = certificate;
                    made = SystemTime::now();
                    self.node.console.readdress.notify_one();
                }
                Err(why) => tracing::error!(%why, "the console keeps its former certificate"),
            }
        }
    }

    /// To nodes that may have older ones.
    pub async fn tell_users(self: Arc<Console>) {
        loop {
            if self.node.console.untold.load(SeqCst) {
                let _ = self.ask(operator::tell_users).await;
            }
            let _ = tokio::time::timeout(limits::RENEW, self.node.console.tell.notified()).await;
        }
    }

    /// Keeps the newest status for open pages.
    pub async fn feed(self: Arc<Console>) {
        self.feed.keep(&self.node).await;
    }

    /// Does what may block in a thread of its own.
    async fn ask<T: Send + 'static>(
        self: &Arc<Console>,
        work: impl FnOnce(&Arc<Node>) -> T + Send + 'static,
    ) -> Result<T, HttpFailure> {
        let node = self.node.clone();
        in_turn(&self.asking, move || work(&node)).await
    }

    /// The same of a request that any command line could have made.
    async fn request<A: DeserializeOwned>(
        self: &Arc<Console>,
        request: Request,
    ) -> Result<A, HttpFailure> {
        typed(
            self.ask(move |node| operator::answer(node, request))
                .await??,
        )
    }
}

impl Admits for Console {
    fn who(&self, session: &str) -> Option<Who> {
        login::who(
            &self.node.keys,
            &self.node.console.users(),
            session,
            SystemTime::now(),
        )
    }

    fn places(&self) -> &Arc<PortSlots> {
        &self.places
    }
}

fn typed<A: DeserializeOwned>(answer: Value) -> Result<A, HttpFailure> {
    let strange = |why: serde_json::Error| {
        Failure::new(
            FailureKind::Failed,
            "cannot understand what a node answered",
            why.to_string(),
            "see `understudy status`",
        )
    };
    Ok(serde_json::from_value(answer).map_err(strange)?)
}

/// As many at once as there are `turns`.
async fn in_turn<T: Send + 'static>(
    turns: &Arc<Semaphore>,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, HttpFailure> {
    let busy = || {
        refuse(
            StatusCode::SERVICE_UNAVAILABLE,
            "cannot answer",
            "too much is asked at once",
            "ask again",
        )
    };
    let turn = tokio::time::timeout(limits::ANSWER, turns.clone().acquire_owned()).await;
    let turn = turn.ok().and_then(Result::ok).ok_or_else(busy)?;
    let working = move || {
        let answer = work();
        drop(turn);
        answer
    };
    tokio::task::spawn_blocking(working)
        .await
        .map_err(|_| busy())
}

fn make(node: &Node) -> Result<Certificate, Box<dyn std::error::Error + Send + Sync>> {
    let names: Vec<String> = reached(node).into_iter().collect();
    let nodes: Vec<&str> = node
        .cluster
        .nodes
        .iter()
        .map(|member| member.name.as_str())
        .collect();
    certificate::make(
        &node.keys,
        &node.cluster.name,
        &nodes,
        node.name(),
        &names,
        SystemTime::now(),
    )
}

/// What can be asked.
fn requests() -> Requests {
    let (viewer, operator, admin) = (Some(Role::Viewer), Some(Role::Operator), Some(Role::Admin));
    Requests::default()
        .with(
            &Method::POST,
            "/api/v1/login",
            None,
            "Gives a token for a name and a password, or for a link",
            log_in,
        )
        .with(
            &Method::GET,
            "/api/v1/me",
            viewer,
            "Who one is, and where the other nodes' consoles are",
            me,
        )
        .with(
            &Method::GET,
            "/api/v1/certificate",
            viewer,
            "The fingerprint of this node's certificate",
            fingerprint,
        )
        .with(
            &Method::GET,
            "/api/v1/status",
            viewer,
            "The cluster, as soon as it is another than `after`",
            newest,
        )
        .with(
            &Method::GET,
            "/api/v1/events",
            viewer,
            "What happened on all nodes, oldest first",
            events,
        )
        .with(
            &Method::GET,
            "/api/v1/modules/{module}/sides",
            viewer,
            "What each node has before the very first start",
            sides,
        )
        .with(
            &Method::POST,
            "/api/v1/modules/{module}/{verb}",
            operator,
            "An order to a module; `promote` takes the role admin",
            order,
        )
        .with(
            &Method::GET,
            "/api/v1/modules/{module}/kept",
            viewer,
            "Data that gave way, on all nodes",
            kept,
        )
        .with(
            &Method::GET,
            "/api/v1/modules/{module}/lag",
            viewer,
            "What is acknowledged and still on its way",
            lag,
        )
        .with(
            &Method::GET,
            "/api/v1/modules/{module}/whose",
            viewer,
            "Which server of a farm has a client",
            whose,
        )
        .with(
            &Method::GET,
            "/api/v1/templates",
            admin,
            "The ready modules, and what each wants to know",
            templates,
        )
        .with(
            &Method::POST,
            "/api/v1/modules",
            admin,
            "Checks a module from a template on all nodes, and makes it there",
            create,
        )
        // Files of the configuration hold secrets.
        .with(
            &Method::GET,
            "/api/v1/differences",
            admin,
            "What differs between the nodes' configuration",
            differences,
        )
        .with(
            &Method::GET,
            "/api/v1/users",
            admin,
            "The console's users",
            users,
        )
        .with(
            &Method::POST,
            "/api/v1/users",
            admin,
            "Adds a user or changes one",
            set_user,
        )
        .with(
            &Method::DELETE,
            "/api/v1/users/{name}",
            admin,
            "Removes a user",
            remove_user,
        )
        .with(
            &Method::POST,
            "/api/v1/notices",
            operator,
            "Sends a test to all who are told",
            test_notices,
        )
        .with(
            &Method::GET,
            "/api/v1/support",
            admin,
            "The support file of all nodes",
            support,
        )
}

/// The routes of the port.
pub fn router(console: Arc<Console>) -> Router {
    with_page(
        requests().routes.route("/authority.pem", get(authority)),
        console,
    )
}

fn description() -> Value {
    setup::requests(requests().of_another()).description()
}

fn with_page<S: Admits>(routes: Router<Arc<S>>, console: Arc<S>) -> Router {
    let description = description();
    let mut routes = routes.route("/api/v1/openapi.json", get(async move || say(&description)));
    for (path, kind, text) in PAGE {
        routes = routes.route(
            path,
            get(move || async move { ([(header::CONTENT_TYPE, kind)], text) }),
        );
    }
    routes
        .fallback(async || nothing_there())
        .method_not_allowed_fallback(requests::unknown_method)
        .layer(axum::middleware::map_response(guarded))
        .layer(DefaultBodyLimit::max(limits::BODY))
        .with_state(console)
}

/// Whatever is answered is for this page alone, and is not kept.
async fn guarded(mut response: Response) -> Response {
    let headers = response.headers_mut();
    let all = [
        (header::CACHE_CONTROL, "no-store"),
        (
            header::CONTENT_SECURITY_POLICY,
            "default-src 'self'; img-src 'self' data:; frame-ancestors 'none'; base-uri 'none'; form-action 'self'",
        ),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
    ];
    all.into_iter().for_each(|(name, value)| {
        drop(headers.insert(name, axum::http::HeaderValue::from_static(value)))
    });
    response
}

fn must_be(who: &Who, role: Role) -> Result<(), HttpFailure> {
    if who.role >= role {
        return Ok(());
    }
    let needed = json!(role);
    let why = format!(
        "{} may not do that: it takes the role {}",
        who.name,
        needed.as_str().unwrap_or_default()
    );
    Err(refuse(
        StatusCode::FORBIDDEN,
        "cannot do that",
        why,
        "ask an administrator",
    ))
}

async fn log_in(
    Call {
        console,
        from,
        asked: given,
        ..
    }: Call<Nothing, Credentials>,
) -> Result<LoggedIn, HttpFailure> {
    let (from, node) = (from.to_canonical(), console.node.clone());
    let users = node.console.users();
    let found = match given.link {
        // Nobody guesses those: they wait for nothing.
        Some(word) => node.console.login.by_link(&word, node.now()),
        None => by_password(&console, from, users.clone(), given.name, given.password).await?,
    };
    let_in(found, from, &node.keys, &users)
}

fn let_in(
    found: Option<Who>,
    from: IpAddr,
    keys: &crate::net::Keys,
    users: &Users,
) -> Result<LoggedIn, HttpFailure> {
    let who = found.ok_or_else(|| {
        tracing::warn!(%from, "somebody could not log in at the console");
        let cure = "look at the name and the password; links are good once, for ten minutes: `understudy console` makes another";
        refuse(StatusCode::UNAUTHORIZED, "cannot log in", "these are not the right words", cure)
    })?;
    tracing::info!(%from, name = who.name, "logged in at the console");
    let token = login::session(keys, users, &who, SystemTime::now());
    Ok(LoggedIn {
        schema: SCHEMA,
        who,
        token,
    })
}

/// One at a time: whoever guesses waits longer each time, and keeps nobody who is inside from anything.
async fn by_password(
    console: &Arc<Console>,
    from: IpAddr,
    users: Users,
    name: String,
    password: String,
) -> Result<Option<Who>, HttpFailure> {
    let node = console.node.clone();
    let judged = in_turn(&console.guessing, move || {
        let (login, now) = (&node.console.login, node.now());
        let wait = login.wait(from, now);
        if !wait.is_zero() {
            return Err(wait);
        }
        let found = Login::by_password(&users, &name, &password);
        if found.is_none() {
            login.wrong(from, now);
        }
        Ok(found)
    });
    judged.await?.map_err(|wait| {
        let why = format!("there were too many wrong words from {from}");
        refuse(
            StatusCode::TOO_MANY_REQUESTS,
            "cannot log in",
            why,
            &format!("try again in {} s", wait.as_secs() + 1),
        )
    })
}

async fn authority(State(console): State<Arc<Console>>) -> Response {
    (
        [(header::CONTENT_TYPE, "application/x-x509-ca-cert")],
        console.certificate.read().authority.clone(),
    )
        .into_response()
}

async fn fingerprint(
    Call { console, .. }: Call<Nothing, Nothing>,
) -> Result<Fingerprint, HttpFailure> {
    let fingerprint = console.certificate.read().fingerprint();
    Ok(Fingerprint {
        schema: SCHEMA,
        fingerprint,
    })
}

async fn me(Call { console, who, .. }: Call<Nothing, Nothing>) -> Result<Me, HttpFailure> {
    let node = &console.node;
    let at = |member: &crate::config::NodeConfig| {
        let address = SocketAddr::new(member.networks[0].advertise, node.cluster.ports.console);
        ConsoleAt {
            node: member.name.clone(),
            url: format!("https://{address}/"),
        }
    };
    Ok(Me {
        schema: SCHEMA,
        who,
        node: node.name().to_owned(),
        consoles: node.cluster.nodes.iter().map(at).collect(),
    })
}

/// The status, as soon as it is another one than number `after`, or after a while as it is.
async fn newest(Call { console, asked, .. }: Call<Nothing, After>) -> Result<Newest, HttpFailure> {
    Ok(console.feed.after(asked.after, limits::POLL).await)
}

async fn events(
    Call { console, asked, .. }: Call<Nothing, Wanted>,
) -> Result<Happened, HttpFailure> {
    let count = asked.count.clamp(1, limits::EVENTS);
    let events = console
        .ask(move |node| all_events(node, asked.module.as_deref(), count))
        .await?;
    Ok(Happened {
        schema: SCHEMA,
        events,
    })
}

fn all_events(node: &Arc<Node>, only: Option<&str>, count: u64) -> Vec<Entry> {
    let modules: Vec<_> = node
        .modules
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
            let name = node.cluster.name_of(*id).to_owned();
            let log = api::Log {
                module: module.name.clone(),
                node: Some(name),
                count: Some(count),
                ..api::Log::default()
            };
            // A node that is away tells nothing: the status says that it is.
            let told = operator::answer(node, Request::Log(log))
                .ok()
                .and_then(|value| serde_json::from_value::<api::Events>(value).ok());
            all.extend(told.unwrap_or_default().events);
        }
    }
    all.sort_by(|a, b| a.time.cmp(&b.time));
    all.split_off(all.len().saturating_sub(count as usize))
}

/// Names of files are the application's data: only admins, who are root anyway, read them.
async fn sides(
    Call {
        console,
        who,
        of,
        asked,
        ..
    }: Call<OfModule, GoodSide>,
) -> Result<api::Sides, HttpFailure> {
    let mut found: api::Sides = console
        .request(Request::FirstLook {
            module: of.module,
            node: asked.node,
        })
        .await?;
    if who.role < Role::Admin {
        found
            .sides
            .iter_mut()
            .filter_map(|side| side.has.as_mut())
            .for_each(|has| has.newest_files.clear());
    }
    Ok(found)
}

/// With names as in [`sides`].
async fn kept(
    Call {
        console, who, of, ..
    }: Call<OfModule, Nothing>,
) -> Result<KeptTrees, HttpFailure> {
    let status: ClusterStatus = console
        .request(Request::Status {
            module: Some(of.module.clone()),
        })
        .await?;
    let module = status
        .module(&of.module)
        .ok_or_else(|| operator::unknown(&console.node, &of.module))?;
    let mut kept = module.kept.clone();
    if who.role < Role::Admin {
        kept.iter_mut().for_each(|tree| tree.renamed_in.clear());
        return Ok(KeptTrees {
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
        let to = api::ToEngine {
            module: of.module.clone(),
            node: node.clone(),
            directory: None,
            request: engine::Request::Kept {},
        };
        // Of a node that does not answer, what it said last stays.
        if let Ok(there) = console
            .request::<api::Forwarded<engine::Kept>>(Request::Engine(to))
            .await
        {
            kept.retain(|tree| tree.node != node);
            kept.extend(there.answer.kept.into_iter().map(|tree| engine::KeptTree {
                node: node.clone(),
                ..tree
            }));
        }
    }
    Ok(KeptTrees {
        schema: SCHEMA,
        kept,
    })
}

/// Not in the status for pages, which would be another one at each look.
async fn lag(Call { console, of, .. }: Call<OfModule, Nothing>) -> Result<Lagging, HttpFailure> {
    let ahead = matches!(
        operator::handle(&console.node, &of.module)?.module.ack,
        Ack::Fsync | Ack::Async
    );
    let node = console.node.clone();
    let lag = if ahead {
        in_turn(&console.lagging, move || {
            operator::status::lag_of_leader(&node, &of.module)
        })
        .await?
    } else {
        None
    };
    Ok(Lagging {
        schema: SCHEMA,
        ahead,
        lag,
    })
}

async fn whose(
    Call {
        console, of, asked, ..
    }: Call<OfModule, OfClient>,
) -> Result<api::Owners, HttpFailure> {
    console
        .request(Request::Whose {
            module: of.module,
            client: asked.client,
        })
        .await
}

async fn templates(_: Call<Nothing, Nothing>) -> Result<Templates, HttpFailure> {
    Ok(Templates {
        schema: SCHEMA,
        templates: crate::templates::templates(),
    })
}

async fn create(
    Call {
        console,
        who,
        from,
        asked: new,
        ..
    }: Call<Nothing, NewModule>,
) -> Result<Checked, HttpFailure> {
    let made = console.ask(move |node| {
        if new.dry_run {
            return operator::create::everywhere(node, new);
        }
        // Also of what fails: the module has no log then. Values may be secrets.
        tracing::info!(by = who.name, %from, module = ?new.name, template = ?new.template, stop = ?new.stop, "a new module was ordered");
        let (module, order) = (new.name.clone(), format!("the module from the template {}", new.template));
        operator::create::everywhere(node, new).inspect(|_| log_order(node, &module, &who, &order, from))
    });
    Ok(made.await??)
}

fn log_order(node: &Node, module: &str, who: &Who, order: &str, from: IpAddr) {
    let reason = format!("{} ordered {order}, from {}", who.name, from.to_canonical());
    let (state, consequence) = (String::new(), String::new());
    node.status_store.event(
        module,
        LogEvent {
            kind: Kind::Command,
            state,
            reason,
            reason_code: "ordered".into(),
            consequence,
        },
    );
}

async fn differences(
    Call { console, .. }: Call<Nothing, Nothing>,
) -> Result<api::Differences, HttpFailure> {
    console.request(Request::ConfigDiff { node: None }).await
}

/// An order to a module, as the command line gives it; with `dry_run` only what would follow.
async fn order(
    Call {
        console,
        who,
        from,
        of,
        asked,
    }: Call<ToModule, api::Order>,
) -> Result<api::Ordered, HttpFailure> {
    let ToModule { module, verb } = of;
    // What may lose something is for administrators.
    if verb == Verb::Promote {
        must_be(&who, Role::Admin)?;
    }
    let order = api::Order {
        module: module.clone(),
        ..asked
    };
    let request: Request = control::parse(json!({ "verb": verb, "args": order }))?;
    let verb = request.verb();
    let switched = order.on.map_or("", |on| if on { " on" } else { " off" });
    let answer = console.ask(move |node| {
        if !order.dry_run {
            log_order(node, &module, &who, &format!("{verb}{switched}"), from);
        }
        operator::answer(node, request)
    });
    typed(answer.await??)
}

async fn users(Call { console, .. }: Call<Nothing, Nothing>) -> Result<UserList, HttpFailure> {
    let users = console
        .node
        .console
        .users()
        .user
        .into_iter()
        .map(|user| Who {
            name: user.name,
            role: user.role,
        })
        .collect();
    Ok(UserList {
        schema: SCHEMA,
        users,
    })
}

async fn set_user(
    Call {
        console,
        who,
        asked: new,
        ..
    }: Call<Nothing, NewUser>,
) -> Result<UsersChanged, HttpFailure> {
    change_users(&console, &who, move |users| {
        users.set(
            &new.name,
            new.role,
            new.password.as_deref().filter(|word| !word.is_empty()),
        )
    })
    .await
}

async fn remove_user(
    Call {
        console, who, of, ..
    }: Call<OfUser, Nothing>,
) -> Result<UsersChanged, HttpFailure> {
    change_users(&console, &who, move |users| {
        users.user.retain(|user| user.name != of.name);
        Ok(())
    })
    .await
}

/// On this node first, then on the others; who could not be told is told when it is back.
async fn change_users(
    console: &Arc<Console>,
    who: &Who,
    change: impl FnOnce(&mut Users) -> Result<(), String> + Send + 'static,
) -> Result<UsersChanged, HttpFailure> {
    let by = who.name.clone();
    let changed = console.ask(move |node| {
        let users = node.console.change(&node.config, change)?;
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
        Ok(operator::tell_users(node))
    });
    let unreachable = changed.await?.map_err(|why: String| {
        Failure::new(
            FailureKind::Usage,
            "cannot change the users",
            why,
            "correct that",
        )
    })?;
    Ok(UsersChanged {
        schema: SCHEMA,
        unreachable,
    })
}

async fn test_notices(
    Call { console, .. }: Call<Nothing, Nothing>,
) -> Result<Noticed, HttpFailure> {
    let told = console
        .ask(|node| crate::notify::test(&node.cluster.notify, &node.cluster.name, node.name()))
        .await?;
    let told = told
        .into_iter()
        .map(|(who, outcome)| Told {
            who: who.into(),
            error: outcome.err(),
        })
        .collect();
    Ok(Noticed {
        schema: SCHEMA,
        told,
    })
}

/// What a helper needs to see, without anything secret.
async fn support(Call { console, .. }: Call<Nothing, Nothing>) -> Result<Support, HttpFailure> {
    let nodes = console.ask(|node| {
        let one = |member: &crate::config::NodeConfig| {
            operator::answer(
                node,
                Request::Support {
                    node: Some(member.name.clone()),
                },
            )
        };
        let told = node
            .cluster
            .nodes
            .iter()
            .filter_map(|member| one(member).ok());
        told.filter_map(|bundle| serde_json::from_value(bundle).ok())
            .collect()
    });
    Ok(Support {
        schema: SCHEMA,
        nodes: nodes.await?,
    })
}

/// Used by the feed: a status without what moves while nothing changes, and what is never shown.
fn still(mut status: status::ClusterStatus) -> status::ClusterStatus {
    operator::status::steady(&mut status.nodes);
    status
        .modules
        .iter_mut()
        .flat_map(|module| &mut module.nodes)
        .for_each(|on| on.alike.clear());
    status
}

/// Between looks while somebody has a page open.
const LOOK: Duration = Duration::from_secs(1);

/// The newest status for all open pages: made when something has changed while somebody looks, however many do.
struct Feed {
    newest: watch::Sender<Newest>,
    wanted: Notify,
}

impl Default for Feed {
    fn default() -> Feed {
        // Greater than what a page had from the daemon before this one, and unlike what it had from another node at a virtual address.
        let began = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_micros() as u64;
        Feed {
            newest: watch::Sender::new(Newest {
                number: began,
                status: None,
            }),
            wanted: Notify::new(),
        }
    }
}

impl Feed {
    /// As soon as there is one beyond `number`, at the latest after `patience`.
    pub async fn after(&self, number: u64, patience: Duration) -> Newest {
        let mut seen = self.newest.subscribe();
        self.wanted.notify_one();
        let news = seen.wait_for(|newest| newest.number != number && newest.status.is_some());
        let news = tokio::time::timeout(patience, news)
            .await
            .ok()
            .and_then(|news| news.ok().map(|news| news.clone()));
        news.unwrap_or(Newest {
            number,
            status: None,
        })
    }

    /// For ever: looks while somebody waits.
    pub async fn keep(&self, node: &Arc<Node>) {
        // They outlast the moment between two questions of a page, which would get everything again after it.
        let (mut sources, mut last) = (None, self.newest.borrow().clone());
        loop {
            self.wanted.notified().await;
            while self.newest.receiver_count() > 0 {
                let (node, before) = (node.clone(), sources.take());
                let look = move || {
                    // Before the status: what changes meanwhile is found by the next look.
                    let now = Some(operator::status::sources(&node));
                    (
                        (now != before).then(|| still(operator::status::brief(&node))),
                        now,
                    )
                };
                let Ok((made, now)) = tokio::task::spawn_blocking(look).await else {
                    break;
                };
                sources = now;
                if let Some(made) = made.filter(|made| last.status.as_deref() != Some(made)) {
                    last = Newest {
                        number: last.number + 1,
                        status: Some(Arc::new(made)),
                    };
                }
                self.newest.send_if_modified(|newest| {
                    let before = std::mem::replace(newest, last.clone());
                    before.number != last.number || before.status.is_none()
                });
                tokio::time::sleep(LOOK).await;
            }
            // Nobody looks: what there is gets old, and whoever comes next waits for another look.
            self.newest.send_modify(|newest| newest.status = None);
        }
    }
}
