//! Runs blocking work outside the HTTP runtime, with bounded concurrency.

use crate::response::{HttpFailure, build_http_failure};
use axum::http::StatusCode;
use cluster::daemon::http;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// Runs blocking work once a permit is available. Fails with status 503 if none becomes available
/// in time.
pub async fn run_with_permit<T: Send + 'static>(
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
    let permit = tokio::time::timeout(
        http::limits::RESPONSE_TIMEOUT,
        permits.clone().acquire_owned(),
    )
    .await;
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
