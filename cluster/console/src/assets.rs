//! The static files of the page, and the headers and limits that apply to every route.

use crate::limits;
use crate::response::{json_response, method_not_allowed_failure, not_found_failure};
use crate::router::reject_input;
use crate::session::SessionAuth;
use axum::Router;
use axum::extract::{DefaultBodyLimit, Request};
use axum::http::header;
use axum::response::Response;
use axum::routing::get;
use serde_json::Value;
use std::sync::Arc;

/// The path, content type and content of each static file. The page loads nothing from other
/// origins.
const STATIC_FILES: [(&str, &str, &str); 4] = [
    (
        "/",
        "text/html; charset=utf-8",
        include_str!("../web/index.html"),
    ),
    (
        "/app.js",
        "text/javascript; charset=utf-8",
        include_str!("../web/app.js"),
    ),
    (
        "/texts.js",
        "text/javascript; charset=utf-8",
        include_str!("../web/texts.js"),
    ),
    (
        "/style.css",
        "text/css; charset=utf-8",
        include_str!("../web/style.css"),
    ),
];

/// Completes `routes` with the static files, the OpenAPI `description` and the fallbacks.
pub fn add_static_page_routes<S: SessionAuth>(
    routes: Router<Arc<S>>,
    description: Value,
    console: Arc<S>,
) -> Router {
    let mut routes = routes.route(
        "/api/v1/openapi.json",
        get(async move |request: Request| {
            reject_input(request).await?;
            json_response(&description)
        }),
    );
    for (path, kind, text) in STATIC_FILES {
        routes = routes.route(
            path,
            get(move || async move { ([(header::CONTENT_TYPE, kind)], text) }),
        );
    }
    routes
        .fallback(async || not_found_failure())
        .method_not_allowed_fallback(method_not_allowed_failure)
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
