//! Starts sessions and authorises requests. The tokens are created and verified in `login`.

use crate::api::LoginResponse;
use crate::login::{self, AuthenticatedUser, Authenticator, Session};
use crate::response::{HttpFailure, build_http_failure};
use crate::users::{Role, Users};
use axum::http::{HeaderMap, StatusCode, header};
use cluster_api::SCHEMA;
use cluster_core::Moment;
use fsrepl_net::connection_limiter::{LogRateLimiter, PortSlots};
use serde_json::json;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock};
use std::time::SystemTime;

/// The server state that authenticates requests.
pub trait SessionAuth: Send + Sync + 'static {
    /// Returns the session of a token, or `None` if the token is invalid.
    fn authenticate(&self, session: &str) -> Option<Session>;
    fn connection_slots(&self) -> &Arc<PortSlots>;

    /// Returns the daemon in whose history commands are recorded, if there is one.
    fn daemon(&self) -> Option<&cluster::daemon::console::DaemonHandle> {
        None
    }

    /// Returns the request's session if its user has at least `role`. An unauthenticated client
    /// learns nothing else.
    fn authorize(
        &self,
        headers: &HeaderMap,
        from: IpAddr,
        role: Role,
    ) -> Result<Session, HttpFailure> {
        let session = find_bearer_token(headers).and_then(|token| self.authenticate(token));
        let hint = "log in; running `understudy console` as root creates a login link";
        let session = session.ok_or_else(|| {
            build_http_failure(
                StatusCode::UNAUTHORIZED,
                "access denied",
                "authentication is required",
                hint,
            )
        })?;
        self.connection_slots().trust_addresses([from]);
        require_role(&session.user, role)?;
        Ok(session)
    }
}

/// Returns the token in the `Authorization` header.
pub fn find_bearer_token(headers: &HeaderMap) -> Option<&str> {
    let value = headers.get(header::AUTHORIZATION)?;
    value.to_str().ok()?.strip_prefix("Bearer ")
}

/// Fails with status 403 unless `principal` has at least `role`.
pub fn require_role(principal: &AuthenticatedUser, role: Role) -> Result<(), HttpFailure> {
    if principal.role >= role {
        return Ok(());
    }
    let needed = json!(role);
    let reason = format!(
        "user {} does not have the required role {}",
        principal.name,
        needed.as_str().unwrap_or_default()
    );
    Err(build_http_failure(
        StatusCode::FORBIDDEN,
        "permission denied",
        reason,
        "ask an administrator",
    ))
}

/// Redeems a login link. Wrong links are not delayed like wrong passwords, so their log lines are
/// rate-limited.
pub fn redeem_link(
    login: &Authenticator,
    token: &str,
    from: IpAddr,
    now: Moment,
) -> Option<AuthenticatedUser> {
    static LOG_LIMIT: LazyLock<LogRateLimiter> = LazyLock::new(LogRateLimiter::default);
    let found = login.redeem_login_link_token(token, now);
    if found.is_none()
        && let Some(suppressed) = LOG_LIMIT.try_acquire_permit()
    {
        tracing::warn!(%from, suppressed, "failed login at the console with a link");
    }
    found
}

/// Starts a session for the user that a login has `found`, or fails with status 401.
pub fn start_session(
    found: Option<AuthenticatedUser>,
    from: IpAddr,
    keys: &cluster::net::SharedKeys,
    users: &Users,
) -> Result<LoginResponse, HttpFailure> {
    let principal = found.ok_or_else(|| {
        let hint = "check the name and password, or run `understudy console` for a new login link \
             (each link works once, within ten minutes)";
        build_http_failure(
            StatusCode::UNAUTHORIZED,
            "cannot log in",
            "the name, password or login link is not valid",
            hint,
        )
    })?;
    tracing::info!(%from, name = principal.name, "logged in at the console");
    let token = login::create_session(keys, users, &principal, SystemTime::now());
    Ok(LoginResponse {
        schema: SCHEMA,
        who: principal,
        token,
    })
}
