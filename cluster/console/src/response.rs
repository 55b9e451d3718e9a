//! JSON responses, and failures with their HTTP status.

use crate::api::ErrorResponse;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use cluster_api::SCHEMA;
use cluster_api::codes::FailureCode;
use fsrepl_types::report::{Failure, FailureKind};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

/// A response or an error.
pub type HttpResult = Result<Response, HttpFailure>;

/// A failure with its HTTP status.
pub struct HttpFailure(StatusCode, pub(crate) Failure);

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
        let HttpFailure(status, failure) = self;
        let body = ErrorResponse {
            schema: SCHEMA,
            reason_code: failure.reason_code().to_owned(),
            code: failure.kind.exit_code(),
            operation: failure.operation,
            reason: failure.reason,
            hint: failure.hint,
        };
        (
            status,
            [(header::CONTENT_TYPE, "application/json")],
            json!(body).to_string(),
        )
            .into_response()
    }
}

pub fn build_http_failure(
    status: StatusCode,
    operation: &str,
    reason: impl Into<String>,
    hint: &str,
) -> HttpFailure {
    let failure = Failure::new(FailureKind::Refused, operation, reason, hint);
    let code = match status {
        StatusCode::UNAUTHORIZED => FailureCode::Unauthenticated,
        StatusCode::FORBIDDEN => FailureCode::Forbidden,
        StatusCode::NOT_FOUND => FailureCode::NotFound,
        StatusCode::TOO_MANY_REQUESTS => FailureCode::TooManyLogins,
        StatusCode::SERVICE_UNAVAILABLE => FailureCode::Busy,
        _ => return HttpFailure(status, failure),
    };
    HttpFailure(status, failure.with_code(code))
}

pub fn json_response(response: &impl Serialize) -> HttpResult {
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

pub fn not_found_failure() -> HttpFailure {
    build_http_failure(
        StatusCode::NOT_FOUND,
        "cannot find the requested resource",
        "the console has no such URL or object",
        "see docs/http.md",
    )
}

/// The response for an existing path that was requested with the wrong method.
pub async fn method_not_allowed_failure() -> HttpFailure {
    build_http_failure(
        StatusCode::METHOD_NOT_ALLOWED,
        "invalid request",
        "the HTTP method is not allowed for this URL",
        "see docs/http.md",
    )
}

/// Decodes the response of a daemon.
pub fn decode_response<A: DeserializeOwned>(response: Value) -> Result<A, HttpFailure> {
    let invalid = |err: serde_json::Error| {
        Failure::new(
            FailureKind::Failed,
            "invalid response from a node",
            err.to_string(),
            "check with `understudy status` that all nodes run the same version",
        )
    };
    Ok(serde_json::from_value(response).map_err(invalid)?)
}
