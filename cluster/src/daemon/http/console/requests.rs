//! Declares each console request once, with its method, path, required role, input and output. Both
//! the routes and the OpenAPI description are generated from these declarations.

use super::{
    Console, HttpFailure, HttpResult, build_http_failure, json_response, not_found_failure,
    parse_body, require_role,
};
use crate::api::console::ErrorResponse;
use crate::login::{AuthenticatedUser, Role};
use axum::Router;
use axum::body::Bytes;
use axum::extract::rejection::PathRejection;
use axum::extract::{ConnectInfo, FromRequest, Path, Query, Request, State};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::routing::{MethodFilter, on};
use fsrepl_net::connection_limiter::PortSlots;
use fsrepl_types::report::{Failure, FailureKind};
use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, SchemaGenerator};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Map, Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

/// An authorised request.
pub struct Call<P, T, S = Console> {
    pub console: Arc<S>,
    /// The authenticated user. The name is empty on routes that need no login.
    pub principal: AuthenticatedUser,
    pub from: IpAddr,
    /// The path parameters.
    pub path_params: P,
    /// The query of a GET request, or the body of a POST request.
    pub input: T,
}

/// The server state that authenticates requests.
pub trait SessionAuth: Send + Sync + 'static {
    /// Returns the user of a session token, or `None` if the token is invalid.
    fn authenticate(&self, session: &str) -> Option<AuthenticatedUser>;
    fn connection_slots(&self) -> &Arc<PortSlots>;

    /// Returns the request's user if that user has at least `role`. An unauthenticated client
    /// learns nothing else.
    fn authorize(
        &self,
        headers: &HeaderMap,
        from: IpAddr,
        role: Role,
    ) -> Result<AuthenticatedUser, HttpFailure> {
        let session = headers
            .get(header::AUTHORIZATION)
            .and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "));
        let principal = session.and_then(|session| self.authenticate(session));
        let hint = "log in; running `understudy console` as root creates a login link";
        let principal = principal.ok_or_else(|| {
            build_http_failure(
                StatusCode::UNAUTHORIZED,
                "access denied",
                "authentication is required",
                hint,
            )
        })?;
        self.connection_slots().trust_addresses([from]);
        require_role(&principal, role)?;
        Ok(principal)
    }
}

/// A set of routes and their OpenAPI description.
pub struct ApiRouter<S = Console> {
    pub routes: Router<Arc<S>>,
    paths: BTreeMap<&'static str, Map<String, Value>>,
    /// The schema generators for request and response types.
    input_schemas: SchemaGenerator,
    output_schemas: SchemaGenerator,
}

impl<S: SessionAuth> Default for ApiRouter<S> {
    fn default() -> Self {
        let settings = || {
            SchemaSettings::draft2020_12()
                .with(|settings| settings.definitions_path = "/components/schemas".into())
        };
        let (input_schemas, output_schemas) = (
            settings().for_deserialize().into_generator(),
            settings().for_serialize().into_generator(),
        );
        ApiRouter {
            routes: Router::new(),
            paths: BTreeMap::new(),
            input_schemas,
            output_schemas,
        }
    }
}

impl<S: SessionAuth> ApiRouter<S> {
    /// Returns a router that has no routes but keeps the OpenAPI description built so far, so that
    /// one document can also cover the routes of another server.
    pub fn into_empty_router_with_same_openapi<O: SessionAuth>(self) -> ApiRouter<O> {
        ApiRouter {
            routes: Router::new(),
            paths: self.paths,
            input_schemas: self.input_schemas,
            output_schemas: self.output_schemas,
        }
    }

    /// Adds a route. `role` is the minimum role, or `None` if no login is needed.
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
        T: DeserializeOwned + JsonSchema + Send + 'static,
        A: Serialize + JsonSchema,
        F: Future<Output = Result<A, HttpFailure>> + Send + 'static,
    {
        let known_fields =
            Arc::new(self.add_openapi_operation::<P, T, A>(method, path, role, summary));
        let handler = async move |State(console): State<Arc<S>>,
                                  ConnectInfo(from): ConnectInfo<SocketAddr>,
                                  path_params: Result<Path<P>, PathRejection>,
                                  request: Request|
                    -> HttpResult {
            let from = from.ip();
            // Authenticate first, so that an unauthenticated client learns nothing and its input is
            // never parsed.
            let principal = match role {
                Some(role) => console.authorize(request.headers(), from, role)?,
                None => AuthenticatedUser {
                    name: String::new(),
                    role: Role::Viewer,
                },
            };
            let Path(path_params) = path_params.map_err(|_| not_found_failure())?;
            let input = parse_input(request, &known_fields).await?;
            json_response(
                &handle(Call {
                    console,
                    principal,
                    from,
                    path_params,
                    input,
                })
                .await?,
            )
        };
        let filter = MethodFilter::try_from(method.clone())
            .expect("the route should use a standard HTTP method");
        self.routes = self.routes.route(path, on(filter, handler));
        self
    }

    /// Adds a route to the OpenAPI description and returns the names of its input fields.
    fn add_openapi_operation<P, T, A>(
        &mut self,
        method: &Method,
        path: &'static str,
        role: Option<Role>,
        summary: &str,
    ) -> BTreeSet<String>
    where
        P: JsonSchema,
        T: JsonSchema,
        A: JsonSchema,
    {
        let mut parameters =
            to_openapi_parameters(&P::json_schema(&mut self.input_schemas), "path");
        let mut input = T::json_schema(&mut self.input_schemas);
        let known_fields = schema_fields(&input)
            .map(|(name, _)| name.clone())
            .collect();
        let (verb, name) = (
            method.as_str().to_lowercase(),
            path.trim_start_matches("/api/v1/")
                .replace(['{', '}'], "")
                .replace('/', "-"),
        );
        let mut operation = json!({
            "summary": summary,
            "operationId": format!("{verb}-{name}"),
            "responses": {
                "200": { "description": "Success.", "content": { "application/json": { "schema": self.output_schemas.subschema_for::<A>() } } },
                "default": { "$ref": "#/components/responses/Refused" },
            },
        });
        if *method == Method::POST {
            input.insert("additionalProperties".into(), false.into());
            operation["requestBody"] =
                json!({ "content": { "application/json": { "schema": input } } });
        } else {
            parameters.extend(self::to_openapi_parameters(&input, "query"));
        }
        operation["parameters"] = parameters.into();
        if let Some(role) = role {
            operation["description"] = format!(
                "Requires the role {}.",
                json!(role).as_str().unwrap_or_default()
            )
            .into();
            operation["security"] = json!([{ "login": [] }]);
        }
        self.paths.entry(path).or_default().insert(verb, operation);
        known_fields
    }

    /// Returns the OpenAPI 3.1 description of all routes.
    pub fn build_openapi_document(&mut self) -> Value {
        let refused = self.output_schemas.subschema_for::<ErrorResponse>();
        let mut schemas = self.input_schemas.take_definitions(true);
        schemas.extend(self.output_schemas.take_definitions(true));
        let summary = "Every node serves the API for the whole cluster. Later versions only add \
             fields, so ignore those that you do not know.";
        let description = json!({
            "openapi": "3.1.0",
            "info": { "title": "understudy", "version": "1", "description": summary },
            "servers": [{ "url": "https://{node}:7482", "variables": { "node": { "default": "localhost" } } }],
            "paths": self.paths,
            "components": {
                "schemas": schemas,
                "responses": { "Refused": {
                    "description": "400: invalid request or unknown object. 401: not logged in. \
                         403: insufficient role. 404: unknown resource. 405: method not allowed. \
                         409: refused in the current state. 413: request too large. 429: too \
                         many failed logins. 500: failed. 502: a node is unreachable. 503: busy. \
                         504: timed out.",
                    "content": { "application/json": { "schema": refused } },
                } },
                "securitySchemes": { "login": { "type": "http", "scheme": "bearer", "description": "The `token` returned by a login." } },
            },
        });
        // Remove rustdoc links, which do not work in this document.
        let text = description
            .to_string()
            .replace("[`", "`")
            .replace("`]", "`");
        serde_json::from_str(&text).expect("removing rustdoc links should leave the JSON valid")
    }
}

/// Parses the query or body of a request.
async fn parse_input<T: DeserializeOwned>(
    request: Request,
    known_fields: &BTreeSet<String>,
) -> Result<T, HttpFailure> {
    if request.method() != Method::POST {
        let Query(input) = Query::try_from_uri(request.uri()).map_err(|cause| {
            Failure::new(
                FailureKind::Usage,
                "invalid request",
                cause.body_text(),
                "see docs/console.md",
            )
        })?;
        return Ok(input);
    }
    let body = Bytes::from_request(request, &()).await;
    let body = body.map_err(|cause| {
        build_http_failure(
            cause.status(),
            "cannot read the request",
            cause.body_text(),
            "send a smaller request",
        )
    })?;
    // Reject unknown fields, so that a misspelt `dryrun` does not execute the command.
    if let Some(unknown) = parse_body::<Map<String, Value>>(&body)?
        .keys()
        .find(|name| !known_fields.contains(*name))
    {
        let cause = format!("unknown field `{unknown}`");
        return Err(Failure::new(
            FailureKind::Usage,
            "invalid request",
            cause,
            "see docs/console.md; nothing was done",
        )
        .into());
    }
    parse_body(&body)
}

fn schema_fields(schema: &schemars::Schema) -> impl Iterator<Item = (&String, &Value)> {
    schema
        .get("properties")
        .and_then(Value::as_object)
        .into_iter()
        .flatten()
}

/// Converts the fields of a schema to OpenAPI parameters.
fn to_openapi_parameters(schema: &schemars::Schema, location: &str) -> Vec<Value> {
    let one = |(name, schema): (&String, &Value)| json!({ "name": name, "in": location, "required": location == "path", "schema": schema });
    schema_fields(schema).map(one).collect()
}

/// The response for an existing path that was requested with the wrong method.
pub async fn method_not_allowed_failure() -> HttpFailure {
    build_http_failure(
        StatusCode::METHOD_NOT_ALLOWED,
        "invalid request",
        "the HTTP method is not allowed for this URL",
        "see docs/console.md",
    )
}

#[cfg(test)]
mod tests {
    #[test]
    fn openapi_document_is_current() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/openapi.json");
        let current = super::super::build_openapi_description();
        if std::env::var_os("UNDERSTUDY_BLESS").is_some() {
            std::fs::write(path, serde_json::to_string_pretty(&current).unwrap() + "\n").unwrap();
        }
        let written = std::fs::read_to_string(path).unwrap_or_default();
        let written = serde_json::from_str(&written).unwrap_or(serde_json::Value::Null);
        assert!(
            written == current,
            "docs/openapi.json is out of date: regenerate it with UNDERSTUDY_BLESS=1"
        );
    }
}
