//! Requests of the console, each declared once: how it is called, who may, what comes in and what goes out. The routes and their OpenAPI
//! description are both made from that.

use super::{Console, HttpFailure, HttpResult, must_be, nothing_there, parse, refuse, say};
use crate::api::console::Refused;
use crate::login::{Role, Who};
use axum::Router;
use axum::body::Bytes;
use axum::extract::rejection::PathRejection;
use axum::extract::{ConnectInfo, FromRequest, Path, Query, Request, State};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::routing::{MethodFilter, on};
use fsrepl::places::PortSlots;
use fsrepl::report::{Failure, FailureKind};
use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, SchemaGenerator};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Map, Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

/// A request that may be answered.
pub struct Call<P, T, S = Console> {
    pub console: Arc<S>,
    /// Without a name where it takes no login.
    pub who: Who,
    pub from: IpAddr,
    /// Out of the path.
    pub of: P,
    /// The query of a GET, the body of a POST.
    pub asked: T,
}

/// Who answers requests.
pub trait Admits: Send + Sync + 'static {
    /// Whose session that is.
    fn who(&self, session: &str) -> Option<Who>;
    fn places(&self) -> &Arc<PortSlots>;

    /// Who sends this, if he has that role. Nobody who has not logged in learns anything.
    fn admit(&self, headers: &HeaderMap, from: IpAddr, role: Role) -> Result<Who, HttpFailure> {
        let session = headers
            .get(header::AUTHORIZATION)
            .and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "));
        let who = session.and_then(|session| self.who(session));
        let cure = "log in; `understudy console` as root makes a link";
        let who = who.ok_or_else(|| {
            refuse(
                StatusCode::UNAUTHORIZED,
                "cannot answer",
                "nobody is logged in",
                cure,
            )
        })?;
        self.places().know([from]);
        must_be(&who, role)?;
        Ok(who)
    }
}

/// All of them.
pub struct Requests<S = Console> {
    pub routes: Router<Arc<S>>,
    paths: BTreeMap<&'static str, Map<String, Value>>,
    /// Types as they are read, and as they are written.
    read: SchemaGenerator,
    written: SchemaGenerator,
}

impl<S: Admits> Default for Requests<S> {
    fn default() -> Self {
        let settings = || {
            SchemaSettings::draft2020_12()
                .with(|settings| settings.definitions_path = "/components/schemas".into())
        };
        let (read, written) = (
            settings().for_deserialize().into_generator(),
            settings().for_serialize().into_generator(),
        );
        Requests {
            routes: Router::new(),
            paths: BTreeMap::new(),
            read,
            written,
        }
    }
}

impl<S: Admits> Requests<S> {
    /// Goes on with the same description, for requests that another one answers.
    pub fn of_another<O: Admits>(self) -> Requests<O> {
        Requests {
            routes: Router::new(),
            paths: self.paths,
            read: self.read,
            written: self.written,
        }
    }

    /// One more. `role` is the least that it takes; none: no login.
    pub fn with<P, T, A, F>(
        mut self,
        method: &Method,
        path: &'static str,
        role: Option<Role>,
        about: &str,
        answer: impl Fn(Call<P, T, S>) -> F + Clone + Send + Sync + 'static,
    ) -> Self
    where
        P: DeserializeOwned + JsonSchema + Send + 'static,
        T: DeserializeOwned + JsonSchema + Send + 'static,
        A: Serialize + JsonSchema,
        F: Future<Output = Result<A, HttpFailure>> + Send + 'static,
    {
        let known = Arc::new(self.describe::<P, T, A>(method, path, role, about));
        let handler = async move |State(console): State<Arc<S>>,
                                  ConnectInfo(from): ConnectInfo<SocketAddr>,
                                  of: Result<Path<P>, PathRejection>,
                                  request: Request|
                    -> HttpResult {
            let from = from.ip();
            // First of all: nobody who has not logged in learns anything, or has his words read.
            let who = match role {
                Some(role) => console.admit(request.headers(), from, role)?,
                None => Who {
                    name: String::new(),
                    role: Role::Viewer,
                },
            };
            let Path(of) = of.map_err(|_| nothing_there())?;
            let asked = asked(request, &known).await?;
            say(&answer(Call {
                console,
                who,
                from,
                of,
                asked,
            })
            .await?)
        };
        let filter = MethodFilter::try_from(method.clone()).expect("one of HTTP's own methods");
        self.routes = self.routes.route(path, on(filter, handler));
        self
    }

    /// The fields that are known of what is asked.
    fn describe<P, T, A>(
        &mut self,
        method: &Method,
        path: &'static str,
        role: Option<Role>,
        about: &str,
    ) -> BTreeSet<String>
    where
        P: JsonSchema,
        T: JsonSchema,
        A: JsonSchema,
    {
        let mut parameters = parameters(&P::json_schema(&mut self.read), "path");
        let mut asked = T::json_schema(&mut self.read);
        let known = fields(&asked).map(|(name, _)| name.clone()).collect();
        let (verb, name) = (
            method.as_str().to_lowercase(),
            path.trim_start_matches("/api/v1/")
                .replace(['{', '}'], "")
                .replace('/', "-"),
        );
        let mut operation = json!({
            "summary": about,
            "operationId": format!("{verb}-{name}"),
            "responses": {
                "200": { "description": "The answer.", "content": { "application/json": { "schema": self.written.subschema_for::<A>() } } },
                "default": { "$ref": "#/components/responses/Refused" },
            },
        });
        if *method == Method::POST {
            asked.insert("additionalProperties".into(), false.into());
            operation["requestBody"] =
                json!({ "content": { "application/json": { "schema": asked } } });
        } else {
            parameters.extend(self::parameters(&asked, "query"));
        }
        operation["parameters"] = parameters.into();
        if let Some(role) = role {
            operation["description"] = format!(
                "Takes the role {}.",
                json!(role).as_str().unwrap_or_default()
            )
            .into();
            operation["security"] = json!([{ "login": [] }]);
        }
        self.paths.entry(path).or_default().insert(verb, operation);
        known
    }

    /// All of them as OpenAPI 3.1.
    pub fn description(&mut self) -> Value {
        let refused = self.written.subschema_for::<Refused>();
        let mut schemas = self.read.take_definitions(true);
        schemas.extend(self.written.take_definitions(true));
        let about = "Every node answers for the whole cluster. Fields only come to what there is: pass over those that you do not know.";
        let description = json!({
            "openapi": "3.1.0",
            "info": { "title": "understudy", "version": "1", "description": about },
            "servers": [{ "url": "https://{node}:7482", "variables": { "node": { "default": "localhost" } } }],
            "paths": self.paths,
            "components": {
                "schemas": schemas,
                "responses": { "Refused": {
                    "description": "400: not understood, or of something that there is not. 401: no login. 403: it takes another role. \
                                    404: there is nothing of that name. 405: by another method. 409: refused as things are. 413: too long. \
                                    429: too many wrong words. 500: failed. 502: a node is not reached. 503: busy. 504: too late.",
                    "content": { "application/json": { "schema": refused } },
                } },
                "securitySchemes": { "login": { "type": "http", "scheme": "bearer", "description": "The `token` that a login answers." } },
            },
        });
        // Links between the types' own texts lead nowhere here.
        let text = description
            .to_string()
            .replace("[`", "`")
            .replace("`]", "`");
        serde_json::from_str(&text).expect("no backtick stands outside of a text")
    }
}

/// What is asked, apart from the path.
async fn asked<T: DeserializeOwned>(
    request: Request,
    known: &BTreeSet<String>,
) -> Result<T, HttpFailure> {
    if request.method() != Method::POST {
        let Query(asked) = Query::try_from_uri(request.uri()).map_err(|why| {
            Failure::new(
                FailureKind::Usage,
                "cannot understand the request",
                why.body_text(),
                "see docs/console.md",
            )
        })?;
        return Ok(asked);
    }
    let body = Bytes::from_request(request, &()).await;
    let body = body.map_err(|why| {
        refuse(
            why.status(),
            "cannot read the request",
            why.body_text(),
            "send less",
        )
    })?;
    // Whoever writes `dryrun` does not want it done.
    if let Some(strange) = parse::<Map<String, Value>>(&body)?
        .keys()
        .find(|name| !known.contains(*name))
    {
        let why = format!("there is no field `{strange}` here");
        return Err(Failure::new(
            FailureKind::Usage,
            "cannot understand the request",
            why,
            "see docs/console.md; nothing was done",
        )
        .into());
    }
    parse(&body)
}

fn fields(schema: &schemars::Schema) -> impl Iterator<Item = (&String, &Value)> {
    schema
        .get("properties")
        .and_then(Value::as_object)
        .into_iter()
        .flatten()
}

/// The fields of a type as parameters.
fn parameters(schema: &schemars::Schema, place: &str) -> Vec<Value> {
    let one = |(name, schema): (&String, &Value)| json!({ "name": name, "in": place, "required": place == "path", "schema": schema });
    fields(schema).map(one).collect()
}

/// There is something of that name, but not by this method.
pub async fn unknown_method() -> HttpFailure {
    refuse(
        StatusCode::METHOD_NOT_ALLOWED,
        "cannot answer",
        "this is not asked by that method",
        "see docs/console.md",
    )
}

#[cfg(test)]
mod tests {
    #[test]
    fn openapi_document_is_current() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/openapi.json");
        let current = super::super::description();
        if std::env::var_os("UNDERSTUDY_BLESS").is_some() {
            std::fs::write(path, serde_json::to_string_pretty(&current).unwrap() + "\n").unwrap();
        }
        let written = std::fs::read_to_string(path).unwrap_or_default();
        let written = serde_json::from_str(&written).unwrap_or(serde_json::Value::Null);
        assert!(
            written == current,
            "docs/openapi.json is not what the console answers: UNDERSTUDY_BLESS=1 writes it"
        );
    }
}
