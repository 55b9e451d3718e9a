//! Declares each console request once, with its method, path, required role, input and output. Both
//! the routes and the OpenAPI description are generated from these declarations.

use crate::api::{Credentials, Verb};
use crate::blocking::ReadLimiter;
use crate::limits;
use crate::login::AuthenticatedUser;
use crate::openapi::OpenApi;
use crate::response::{
    HttpFailure, HttpResult, build_http_failure, json_response, not_found_failure,
};
use crate::session::SessionAuth;
use crate::users::{Role, SessionId};
use axum::extract::{ConnectInfo, Path, Query, Request, State};
use axum::http::{Method, StatusCode, Uri};
use axum::routing::{MethodFilter, on};
use axum::{RequestExt, Router};
use cluster::daemon::console::DaemonHandle;
use cluster::daemon::http::web::protocol::{Decoded, RawBody};
use cluster::timeline::now;
use cluster_api::timeline::{Record, RecordKind};
use fsrepl_types::report::{Failure, FailureKind};
use schemars::JsonSchema;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Map, Value};
use std::collections::BTreeSet;
use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

/// An authorised request.
pub struct Call<P, T, S> {
    pub console: Arc<S>,
    /// The authenticated user. The name is empty on routes that need no login.
    pub principal: AuthenticatedUser,
    /// The session, or `None` on routes that need no login.
    pub session: Option<SessionId>,
    pub from: IpAddr,
    /// The path parameters.
    pub path_params: P,
    /// The query of a GET request, or the body of a POST request.
    pub input: T,
}

/// A set of routes and their OpenAPI description.
pub struct ApiRouter<S> {
    pub routes: Router<Arc<S>>,
    pub openapi: OpenApi,
    reads: Arc<ReadLimiter>,
}

impl<S: SessionAuth> Default for ApiRouter<S> {
    fn default() -> Self {
        ApiRouter::with_openapi(OpenApi::default())
    }
}

impl<S: SessionAuth> ApiRouter<S> {
    /// Returns a router that has no routes and adds to an existing description, so that one
    /// document can cover the routes of two servers.
    pub fn with_openapi(openapi: OpenApi) -> Self {
        ApiRouter {
            routes: Router::new(),
            openapi,
            reads: Arc::default(),
        }
    }

    /// Adds a route. `role` is the minimum role, or `None` if no login is needed. The input must
    /// then be [`Credentials`], because the web process decodes nothing else.
    pub fn add_route<P, T, A, F>(
        mut self,
        method: &Method,
        path: &'static str,
        role: Option<Role>,
        summary: &str,
        handle: impl Fn(Call<P, T, S>) -> F + Clone + Send + Sync + 'static,
    ) -> Self
    where
        P: DeserializeOwned + JsonSchema + Send + 'static,
        T: DeserializeOwned + JsonSchema + Send + Sync + 'static,
        A: Serialize + JsonSchema,
        F: Future<Output = Result<A, HttpFailure>> + Send + 'static,
    {
        let known_fields = Arc::new(
            self.openapi
                .add_operation::<P, T, A>(method, path, role, summary),
        );
        let reads = (*method == Method::GET).then(|| self.reads.clone());
        let handler = async move |State(console): State<Arc<S>>,
                                  ConnectInfo(from): ConnectInfo<SocketAddr>,
                                  mut request: Request|
                    -> HttpResult {
            let from = from.ip();
            // Authenticate first, so that an unauthenticated client learns nothing and its input is
            // never parsed.
            let (principal, session) = match role {
                Some(role) => {
                    let session = console.authorize(request.headers(), from, role)?;
                    (session.user, Some(session.id))
                }
                None => {
                    let (name, role) = (String::new(), Role::Viewer);
                    (AuthenticatedUser { name, role }, None)
                }
            };
            let _read = reads.as_ref().map(|reads| reads.admit(from)).transpose()?;
            let path_params = request.extract_parts::<Path<P>>().await;
            let Path(path_params) = path_params.map_err(|_| not_found_failure())?;
            let (mut audit, daemon) = (None, console.daemon().cloned());
            let input = match session {
                Some(_) => {
                    let input = parse_input(&request, &known_fields)?;
                    if let Some(daemon) = daemon.filter(|_| role > Some(Role::Viewer))
                        && let Some(mut record) = describe_command(&daemon, path, &request)?
                    {
                        let address = from.to_canonical();
                        record.user = Some(format!("{} (console, {address})", principal.name));
                        daemon.record_command(record.clone());
                        audit = Some((daemon, record));
                    }
                    input
                }
                None => take_decoded_input(request)?,
            };
            let call = Call {
                console,
                principal,
                session,
                from,
                path_params,
                input,
            };
            let result = handle(call).await;
            if let Some((daemon, mut record)) = audit {
                (record.ended, record.end_unknown) = (Some(now()), false);
                record.error = result.as_ref().err().map(|err| err.1.reason_code().into());
                daemon.record_command(record);
            }
            json_response(&result?)
        };
        let filter = MethodFilter::try_from(method.clone())
            .expect("the route should use a standard HTTP method");
        self.routes = self.routes.route(path, on(filter, handler));
        self
    }
}

/// Returns the record of a valid request to `route`, or `None` if it changes nothing. It quotes
/// only known names: other text may be a secret, or a guess that masking would confirm.
fn describe_command(
    daemon: &DaemonHandle,
    route: &str,
    request: &Request,
) -> Result<Option<Record>, HttpFailure> {
    let fields: Map<String, Value> = parse_body(require_body(request)?)?;
    let is_preview = fields.get("dry_run") == Some(&Value::Bool(true))
        || route.ends_with("/plan")
        || route.ends_with("/config") && fields.get("confirm").is_none_or(Value::is_null);
    let is_module = |word: &&str| daemon.find_module(word).is_ok();
    let is_known = |word: &&str| {
        is_module(word)
            || daemon.cluster().node(word).is_some()
            || route.split('/').any(|part| part == *word)
            || serde_json::from_value::<Verb>((*word).into()).is_ok()
    };
    let parts = Vec::from_iter(request.uri().path().split('/').skip(3).filter(is_known));
    let mut command = format!("{} {}", request.method(), parts.join("/"));
    for (key, value) in fields.iter().filter(|(key, _)| *key != "password") {
        if value.is_boolean() || key == "accept" || value.as_str().filter(is_known).is_some() {
            command += &format!(" {key}={value}");
        }
    }
    let record = Record {
        modules: Vec::from_iter(parts.into_iter().find(is_module).map(str::to_owned)),
        end_unknown: true,
        ..Record::new(RecordKind::Command, "", now(), &command)
    };
    Ok((request.method() != Method::GET && !is_preview).then_some(record))
}

/// Parses the body of a POST request, or the query of any other. Input that the route would ignore
/// is rejected, so that a misspelt or misplaced `dry_run` does not execute a command.
fn parse_input<T: DeserializeOwned>(
    request: &Request,
    known_fields: &BTreeSet<String>,
) -> Result<T, HttpFailure> {
    let (has_body_input, uri) = (request.method() == Method::POST, request.uri().clone());
    let none = BTreeSet::new();
    let (in_query, in_body) = if has_body_input {
        (&none, known_fields)
    } else {
        (known_fields, &none)
    };
    let query: Vec<(String, String)> = parse_query(&uri)?;
    if let Some((name, _)) = query.iter().find(|(name, _)| !in_query.contains(name)) {
        let advice = if in_body.contains(name) {
            " (send it in the JSON body)"
        } else {
            ""
        };
        return Err(invalid_request(format!(
            "unknown query parameter `{name}`{advice}"
        )));
    }
    let body = require_body(request)?;
    let fields: Map<String, Value> = parse_body(body)?;
    if let Some(name) = fields.keys().find(|name| !in_body.contains(*name)) {
        return Err(invalid_request(format!("unknown field `{name}`")));
    }
    if has_body_input {
        parse_body(body)
    } else {
        parse_query(&uri)
    }
}

/// Returns the input of an unauthenticated request, which only the web process may parse.
fn take_decoded_input<T: Send + Sync + 'static>(mut request: Request) -> Result<T, HttpFailure> {
    require_body(&request)?;
    let decoded = request.extensions_mut().remove::<Decoded<T>>();
    decoded
        .ok_or_else(not_found_failure)?
        .map_err(invalid_request)
}

/// Rejects an unauthenticated request with any query parameter or body field.
pub fn reject_input(request: Request) -> Result<(), HttpFailure> {
    if take_decoded_input::<Credentials>(request)? == Credentials::default() {
        return Ok(());
    }
    Err(invalid_request("this URL accepts no credentials".into()))
}

fn require_body(request: &Request) -> Result<&[u8], HttpFailure> {
    match request.extensions().get() {
        Some(RawBody(Some(body))) => Ok(body),
        _ => Err(build_http_failure(
            StatusCode::PAYLOAD_TOO_LARGE,
            "cannot read the request",
            format!(
                "its body is incomplete or exceeds {} bytes",
                limits::MAX_BODY_BYTES
            ),
            "send a smaller request",
        )),
    }
}

fn parse_query<T: DeserializeOwned>(uri: &Uri) -> Result<T, HttpFailure> {
    let Query(input) = Query::try_from_uri(uri).map_err(|err| invalid_request(err.body_text()))?;
    Ok(input)
}

fn parse_body<T: DeserializeOwned>(body: &[u8]) -> Result<T, HttpFailure> {
    let body = if body.is_empty() { b"{}" } else { body };
    serde_json::from_slice(body).map_err(|err| invalid_request(err.to_string()))
}

fn invalid_request(reason: String) -> HttpFailure {
    let hint = "see docs/http.md; nothing was done";
    Failure::new(FailureKind::Usage, "invalid request", reason, hint).into()
}
