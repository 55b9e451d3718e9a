//! Routing and access control for the health, metrics and status endpoints.

use super::metrics::Metrics;
use super::{limits, metrics};
use axum::Router;
use axum::extract::{ConnectInfo, Path, Request, State};
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get};
use fsrepl_types::report::Failure;
use serde_json::Value;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// The source of the data that is served.
pub trait ResponseSource: Send + Sync + 'static {
    /// Returns true if the module is serving and ready on this node. It is called for every health
    /// request and must not block.
    fn is_serving(&self, module: &str) -> bool;
    /// Returns the status as in `status --json`. May block.
    fn collect_status(&self) -> Result<Value, Failure>;
    /// Collects the metrics. May block.
    fn collect_metrics(&self) -> Metrics;
}

/// The state shared by all requests.
#[derive(Clone)]
pub struct HttpShared {
    /// The source of the responses.
    pub source: Arc<dyn ResponseSource>,
    /// Limits the number of concurrent blocking queries.
    pub query_permits: Arc<Semaphore>,
}

impl HttpShared {
    /// Creates the shared state for `source`.
    pub fn new(source: Arc<dyn ResponseSource>) -> HttpShared {
        HttpShared {
            source,
            query_permits: Arc::new(Semaphore::new(limits::CONCURRENT_QUERIES)),
        }
    }
}

/// Returns the routes of the public port.
pub fn build_router(shared: HttpShared) -> Router {
    let private = Router::new()
        .route("/metrics", get(handle_metrics))
        .route("/api/v1/status", get(handle_status))
        .layer(from_fn(require_loopback));
    add_public_routes(private, shared)
}

/// Returns the routes of the health URLs alone.
pub fn build_health_only_router(shared: HttpShared) -> Router {
    add_public_routes(Router::new(), shared)
}

fn add_public_routes(private: Router<HttpShared>, shared: HttpShared) -> Router {
    Router::new()
        .route("/health/{module}", build_health_routes())
        .route("/var/modules/{module}/ready.txt", build_health_routes())
        .merge(private)
        .fallback(|| async { build_text_response(StatusCode::NOT_FOUND, "NOT FOUND") })
        .with_state(shared)
}

/// Handles GET, HEAD and OPTIONS, which HAProxy sends by default.
fn build_health_routes() -> MethodRouter<HttpShared> {
    get(handle_health)
        .options(|shared, module| async { handle_health(shared, module).await.status() })
}

const TEXT: (HeaderName, HeaderValue) =
    (header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
const NO_STORE: (HeaderName, HeaderValue) =
    (header::CACHE_CONTROL, HeaderValue::from_static("no-store"));

fn build_text_response(status: StatusCode, body: &'static str) -> Response {
    (status, [TEXT, NO_STORE], body).into_response()
}

async fn handle_health(State(shared): State<HttpShared>, Path(module): Path<String>) -> Response {
    if shared.source.is_serving(&module) {
        build_text_response(StatusCode::OK, "OK")
    } else {
        build_text_response(StatusCode::NOT_FOUND, "NOT FOUND")
    }
}

async fn require_loopback(
    ConnectInfo(from): ConnectInfo<SocketAddr>,
    request: Request,
    next: Next,
) -> Response {
    if from.ip().to_canonical().is_loopback() {
        return next.run(request).await;
    }
    build_text_response(
        StatusCode::FORBIDDEN,
        "available only from this node; remote clients must use the console's port with a token\n",
    )
}

async fn handle_metrics(State(shared): State<HttpShared>) -> Response {
    match run_query_on_blocking_thread(&shared, |source| {
        metrics::render_metrics(source.collect_metrics())
    })
    .await
    {
        Ok(Ok(text)) => ([(header::CONTENT_TYPE, metrics::CONTENT_TYPE)], text).into_response(),
        Ok(Err(err)) => log_and_build_error_response(&err.to_string()),
        Err(refusal) => refusal,
    }
}

async fn handle_status(State(shared): State<HttpShared>) -> Response {
    match run_query_on_blocking_thread(&shared, ResponseSource::collect_status).await {
        Ok(Ok(value)) => (
            [(header::CONTENT_TYPE, "application/json")],
            value.to_string(),
        )
            .into_response(),
        Ok(Err(failure)) => log_and_build_error_response(&failure.to_string()),
        Err(refusal) => refusal,
    }
}

fn log_and_build_error_response(err: &str) -> Response {
    tracing::error!(err, "an HTTP request failed");
    build_text_response(
        StatusCode::INTERNAL_SERVER_ERROR,
        "the request failed; see the daemon's log for the cause\n",
    )
}

/// Runs a query on a blocking thread. A stuck query keeps its permit, which bounds the number of
/// stuck threads.
async fn run_query_on_blocking_thread<T: Send + 'static>(
    shared: &HttpShared,
    query: impl FnOnce(&dyn ResponseSource) -> T + Send + 'static,
) -> Result<T, Response> {
    let shared = shared.clone();
    let work = async move {
        let permit = shared.query_permits.clone().acquire_owned().await.ok()?;
        let source = shared.source.clone();
        let job = move || {
            let result = query(&*source);
            drop(permit);
            result
        };
        tokio::task::spawn_blocking(job).await.ok()
    };
    let refusal = || {
        build_text_response(
            StatusCode::SERVICE_UNAVAILABLE,
            "the server is busy; try again\n",
        )
    };
    tokio::time::timeout(limits::RESPONSE_TIMEOUT, work)
        .await
        .ok()
        .flatten()
        .ok_or_else(refusal)
}
