//! Handlers for the metrics and the token that Prometheus needs for them.

use super::ConsoleCall;
use crate::api::NoParams;
use crate::blocking::Workload;
use crate::login::{create_metrics_token, is_valid_metrics_token};
use crate::response::{HttpFailure, HttpResult};
use crate::router::Call;
use crate::session::{SessionAuth, find_bearer_token};
use crate::state::Console;
use crate::users::Role;
use axum::extract::{ConnectInfo, State};
use axum::http::{HeaderMap, header};
use axum::response::IntoResponse;
use cluster::daemon::console::DaemonHandle;
use cluster::daemon::http::metrics::CONTENT_TYPE;
use cluster_api::SCHEMA;
use fsrepl_types::report::{Failure, FailureKind};
use schemars::JsonSchema;
use serde::Serialize;
use std::net::SocketAddr;
use std::sync::Arc;

/// A token that is valid only for `/metrics`, on every node.
#[derive(Debug, Serialize, JsonSchema)]
pub struct MetricsToken {
    pub schema: u32,
    /// The token to send as `Authorization: Bearer TOKEN`. It is valid until the user is removed or
    /// the password is changed.
    pub token: String,
}

pub async fn get_metrics_token(
    Call {
        console, principal, ..
    }: ConsoleCall<NoParams, NoParams>,
) -> Result<MetricsToken, HttpFailure> {
    let users = console.access.shared.users.current();
    let user = users.find_user(&principal.name).ok_or_else(|| {
        Failure::new(
            FailureKind::Refused,
            "cannot create a metrics token",
            "a session from a login link has no password whose change could revoke the token",
            "create a user with the role viewer, and log in as that user",
        )
    })?;
    tracing::info!(name = user.name, "issued a metrics token");
    Ok(MetricsToken {
        schema: SCHEMA,
        token: create_metrics_token(user),
    })
}

/// Returns this node's metrics to a client with a metrics token or a session.
pub async fn get_metrics(
    State(console): State<Arc<Console>>,
    ConnectInfo(from): ConnectInfo<SocketAddr>,
    headers: HeaderMap,
) -> HttpResult {
    let users = console.access.shared.users.current();
    if find_bearer_token(&headers).is_some_and(|token| is_valid_metrics_token(&users, token)) {
        console.slots.trust_addresses([from.ip()]);
    } else {
        console.authorize(&headers, from.ip(), Role::Viewer)?;
    }
    let rendered = console.run_blocking(Workload::Metrics, DaemonHandle::render_metrics);
    Ok(([(header::CONTENT_TYPE, CONTENT_TYPE)], rendered.await??).into_response())
}
