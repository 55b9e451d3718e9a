//! The static files of the page, and the headers that apply to every route.

use crate::response::{json_response, method_not_allowed_failure, not_found_failure};
use crate::router::reject_input;
use crate::session::SessionAuth;
use axum::Router;
use axum::extract::Request;
use axum::http::header;
use axum::response::Response;
use axum::routing::get;
use serde_json::Value;
use std::sync::Arc;

macro_rules! embed {
    ($($path:literal,)*) => {
        &[$(($path, include_str!(concat!("../web/", $path)))),*]
    };
}

/// The path and content of each static file. The page loads nothing from other origins.
const STATIC_FILES: &[(&str, &str)] = embed![
    "api.js",
    "app.js",
    "commands.js",
    "dialog.js",
    "dom.js",
    "format.js",
    "i18n.js",
    "index.html",
    "locales/de.json",
    "locales/en.json",
    "logo.svg",
    "model.js",
    "router.js",
    "session.js",
    "state.js",
    "style.css",
    "timeline.js",
    "views/chart.js",
    "views/conditions.js",
    "views/config-fields.js",
    "views/config.js",
    "views/farm.js",
    "views/history.js",
    "views/login.js",
    "views/module.js",
    "views/new-module.js",
    "views/protect.js",
    "views/overview.js",
    "views/rewind.js",
    "views/settings.js",
    "views/setup.js",
    "views/storage.js",
    "views/summary.js",
    "views/topology.js",
    "views/widgets.js",
];

fn select_content_type(path: &str) -> &'static str {
    match path.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("json") => "application/json",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    }
}

/// Completes `routes` with the static files, the OpenAPI `description` and the fallbacks.
pub fn add_static_page_routes<S: SessionAuth>(
    routes: Router<Arc<S>>,
    description: Value,
    console: Arc<S>,
) -> Router {
    let mut routes = routes.route(
        "/api/v1/openapi.json",
        get(async move |request: Request| {
            reject_input(request)?;
            json_response(&description)
        }),
    );
    for &(path, text) in STATIC_FILES {
        let kind = select_content_type(path);
        routes = routes.route(
            &format!("/{}", path.trim_end_matches("index.html")),
            get(move || async move { ([(header::CONTENT_TYPE, kind)], text) }),
        );
    }
    routes
        .fallback(async || not_found_failure())
        .method_not_allowed_fallback(method_not_allowed_failure)
        .layer(axum::middleware::map_response(add_security_headers))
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

#[cfg(test)]
mod tests {
    use super::STATIC_FILES;
    use std::collections::{BTreeMap, BTreeSet};

    #[test]
    fn every_script_and_language_is_embedded() {
        for (dir, extension) in [("", ".js"), ("views/", ".js"), ("locales/", ".json")] {
            let location = format!("{}/web/{dir}", env!("CARGO_MANIFEST_DIR"));
            for entry in std::fs::read_dir(location).unwrap() {
                let path = format!("{dir}{}", entry.unwrap().file_name().display());
                let is_embedded = STATIC_FILES.iter().any(|(other, _)| *other == path);
                assert!(is_embedded || !path.ends_with(extension), "{path}");
            }
        }
    }

    #[test]
    fn all_languages_have_the_same_keys_and_placeholders() {
        let list_placeholders = |json: &str| -> BTreeSet<(String, BTreeSet<String>)> {
            let texts: BTreeMap<String, String> = serde_json::from_str(json).unwrap();
            let names = |text: &str| {
                let parts = text.split(['{', '}']).skip(1).step_by(2);
                parts.map(str::to_owned).collect()
            };
            texts
                .iter()
                .map(|(key, text)| (key.clone(), names(text)))
                .collect()
        };
        let english = list_placeholders(include_str!("../web/locales/en.json"));
        for (path, json) in STATIC_FILES {
            if path.starts_with("locales/") {
                let other = list_placeholders(json);
                let differences: Vec<_> = english.symmetric_difference(&other).collect();
                assert!(differences.is_empty(), "{path}: {differences:?}");
            }
        }
    }
}
