//! Authentication for the console: passwords, single-use login links, and sessions that are valid
//! on every node. It performs no I/O.
//!
//! A session token is a text with a MAC derived from the cluster key, so every node can verify it
//! without storing it. The MAC also covers the user's password hash, so changing the password or
//! removing the user ends the user's sessions on all nodes. Logouts are recorded in [`Users`].

use crate::users::{LINK_USER, Role, SessionId, User, Users};
use argon2::Argon2;
use argon2::password_hash::{PasswordVerifier, phc::PasswordHash};
use cluster::net::SharedKeys;
use cluster_core::Moment;
use fsrepl_net::connection_limiter::source_prefix;
use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// An authenticated user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct AuthenticatedUser {
    pub name: String,
    pub role: Role,
}

/// A verified session token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Session {
    pub user: AuthenticatedUser,
    pub id: SessionId,
}

/// How long a login link is valid.
const LINK_LIFETIME: Duration = Duration::from_secs(600);
/// The maximum number of unused login links.
const MAX_LINKS: usize = 8;
/// The number of failed attempts after which an exponential backoff applies.
const ATTEMPTS_BEFORE_BACKOFF: u32 = 5;
/// The time after the last failed attempt at which an address's failures are forgotten.
const FAILURE_EXPIRY: Duration = Duration::from_secs(900);
/// The maximum number of addresses whose failed attempts are tracked.
const MAX_TRACKED_ADDRESSES: usize = 4096;
/// The key derivation context of session MACs.
const MAC_CONTEXT: &str = "understudy console session 1";
/// The key derivation context of metrics tokens.
const METRICS_CONTEXT: &str = "understudy console metrics token 1";

fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
}

/// Verifies credentials and limits the rate of failed attempts. There is one for each daemon.
#[derive(Default)]
pub struct Authenticator {
    /// The digest and expiry time of each unused link.
    links: Mutex<Vec<(blake3::Hash, Moment)>>,
    /// The number of failed attempts and the time of the last one, by source address.
    failures: Mutex<BTreeMap<IpAddr, (u32, Moment)>>,
}

impl Authenticator {
    /// Creates a token that logs one browser in as an administrator.
    pub fn create_login_link_token(&self, now: Moment) -> String {
        let token =
            uuid::Uuid::new_v4().simple().to_string() + &uuid::Uuid::new_v4().simple().to_string();
        let mut links = self.links.lock();
        links.retain(|(_, until)| *until > now);
        if links.len() >= MAX_LINKS {
            links.remove(0);
        }
        links.push((blake3::hash(token.as_bytes()), now + LINK_LIFETIME));
        token
    }

    /// Redeems a link token. Each token works only once.
    pub fn redeem_login_link_token(&self, token: &str, now: Moment) -> Option<AuthenticatedUser> {
        let (digest, mut links) = (blake3::hash(token.as_bytes()), self.links.lock());
        let index = links
            .iter()
            .position(|(known, until)| *known == digest && *until > now)?;
        links.remove(index);
        Some(AuthenticatedUser {
            name: LINK_USER.to_owned(),
            role: Role::Admin,
        })
    }

    /// Authenticates a user by name and password. This uses tens of milliseconds of CPU time, and
    /// takes equally long for an unknown name.
    pub fn verify_password(users: &Users, name: &str, password: &str) -> Option<AuthenticatedUser> {
        // A hash that matches no password.
        const DUMMY_HASH: &str = "$argon2id$v=19$m=19456,t=2,\
                                  p=1$c29tZXNhbHRzb21lc2FsdA$GIMCZ6JPnYUgIWyFJoMfRPTgGHQgW1\
                                  dDRvjpRLoXVZ4";
        let user = users.find_user(name);
        let hash = PasswordHash::new(user.map_or(DUMMY_HASH, |user| &user.password)).ok()?;
        let is_valid = Argon2::default()
            .verify_password(password.as_bytes(), &hash)
            .is_ok();
        user.filter(|_| is_valid).map(|user| AuthenticatedUser {
            name: user.name.clone(),
            role: user.role,
        })
    }

    /// Returns how long this address must wait before its next attempt is evaluated.
    pub fn remaining_backoff(&self, from: IpAddr, now: Moment) -> Duration {
        let failures = self.failures.lock();
        let Some((count, last)) = failures.get(&source_prefix(from)) else {
            return Duration::ZERO;
        };
        let backoff = match count.checked_sub(ATTEMPTS_BEFORE_BACKOFF) {
            Some(more) => Duration::from_secs(1 << more.min(5)),
            None => Duration::ZERO,
        };
        (*last + backoff).saturating_sub(now)
    }

    /// Returns the number of recent failed attempts from this address.
    pub fn count_failures(&self, from: IpAddr, now: Moment) -> u32 {
        match self.failures.lock().get(&source_prefix(from)) {
            Some(&(count, last)) if last + FAILURE_EXPIRY > now => count,
            _ => 0,
        }
    }

    /// Records a failed attempt. Successful logins do not reset the count, because a user with one
    /// valid password could then guess others.
    pub fn record_failure(&self, from: IpAddr, now: Moment) {
        let (from, mut failures) = (source_prefix(from), self.failures.lock());
        failures.retain(|_, (_, last)| *last + FAILURE_EXPIRY > now);
        if failures.len() >= MAX_TRACKED_ADDRESSES && !failures.contains_key(&from) {
            let oldest = failures
                .iter()
                .min_by_key(|(_, (_, last))| *last)
                .map(|(address, _)| *address);
            oldest.and_then(|oldest| failures.remove(&oldest));
        }
        let entry = failures.entry(from).or_insert((0, now));
        *entry = (entry.0.saturating_add(1), now);
    }
}

/// The lifetime of a console session. Sessions opened with a single-use login link are shorter,
/// because they have no password whose change would end them.
const SESSION_LIFETIME: Duration = Duration::from_secs(12 * 3600);
const LINK_SESSION_LIFETIME: Duration = Duration::from_secs(3600);

/// Returns the token of a session that begins at `now`.
pub fn create_session(
    keys: &SharedKeys,
    users: &Users,
    principal: &AuthenticatedUser,
    now: SystemTime,
) -> String {
    let until = now
        + if principal.name == LINK_USER {
            LINK_SESSION_LIFETIME
        } else {
            SESSION_LIFETIME
        };
    let text = format!(
        "{}:{}:{}:{}",
        principal.name,
        principal.role,
        unix_seconds(until),
        // The first field of a version 4 UUID is entirely random.
        uuid::Uuid::new_v4().as_fields().0
    );
    let mac = compute_session_mac(
        &keys
            .key_ring()
            .key_for_new_connections()
            .derive_secret(MAC_CONTEXT),
        &text,
        users.find_user(&principal.name),
    );
    format!("{text}:{}", mac.to_hex())
}

fn compute_session_mac(key: &[u8; 32], text: &str, user: Option<&User>) -> blake3::Hash {
    let password = user.map_or("", |user| &user.password);
    blake3::keyed_hash(key, format!("{text}\n{password}").as_bytes())
}

/// Returns the session of a token, or `None` if the token is invalid, expired or revoked.
pub fn verify_session(
    keys: &SharedKeys,
    users: &Users,
    session: &str,
    now: SystemTime,
) -> Option<Session> {
    let (text, given) = session.rsplit_once(':')?;
    let given = blake3::Hash::from_hex(given).ok()?;
    let mut parts = text.split(':');
    let (name, role) = (parts.next()?, parts.next()?);
    let id = SessionId {
        until: parts.next()?.parse().ok()?,
        nonce: parts.next()?.parse().ok()?,
    };
    let user = users.find_user(name);
    let known = name == LINK_USER || user.is_some();
    // Accept a MAC made with any key of the key ring, because the cluster key may be rotated while
    // users are logged in.
    let is_valid = keys
        .key_ring()
        .iter()
        .any(|key| compute_session_mac(&key.derive_secret(MAC_CONTEXT), text, user) == given);
    if !known || !is_valid || id.until <= unix_seconds(now) || users.is_revoked(name, id) {
        return None;
    }
    let role = serde_json::from_value(role.into()).ok()?;
    let user = AuthenticatedUser {
        name: name.to_owned(),
        role: user.map_or(role, |user| user.role),
    };
    Some(Session { user, id })
}

/// Returns the token with which `user` can read the metrics, and nothing else. It does not depend
/// on the cluster key, whose rotation would otherwise stop all scrapes.
pub fn create_metrics_token(user: &User) -> String {
    format!("{}:{}", user.name, derive_metrics_secret(user).to_hex())
}

/// The random salt in the password hash makes the result unguessable, and useless for guessing the
/// password.
fn derive_metrics_secret(user: &User) -> blake3::Hash {
    let material = format!("{}\n{}", user.name, user.password);
    blake3::derive_key(METRICS_CONTEXT, material.as_bytes()).into()
}

/// Returns true if `token` is the current metrics token of a user.
pub fn is_valid_metrics_token(users: &Users, token: &str) -> bool {
    let verify = || {
        let (name, given) = token.split_once(':')?;
        let given = blake3::Hash::from_hex(given).ok()?;
        // A hand-edited file may have a user without a valid hash, and so without a secret.
        let user = users.find_user(name).filter(|user| {
            PasswordHash::new(&user.password).is_ok_and(|hash| hash.salt.is_some())
        })?;
        Some(derive_metrics_secret(user) == given)
    };
    verify() == Some(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use fsrepl_net::wire::KeyRing;
    use fsrepl_net::wire::keys::Key;

    fn generate_keys() -> SharedKeys {
        KeyRing::new(vec![Key::generate().unwrap()]).unwrap().into()
    }

    fn sample_users() -> Users {
        let mut users = Users::default();
        users
            .add_or_update("anna", Some(Role::Operator), Some("correct horse"))
            .unwrap();
        users
    }

    #[test]
    fn only_the_correct_password_authenticates() {
        let users = sample_users();
        assert_eq!(
            Authenticator::verify_password(&users, "anna", "correct horse"),
            Some(AuthenticatedUser {
                name: "anna".into(),
                role: Role::Operator
            })
        );
        for (name, token) in [
            ("anna", "wrong horse"),
            ("bert", "correct horse"),
            ("anna", ""),
        ] {
            assert_eq!(Authenticator::verify_password(&users, name, token), None);
        }
    }

    #[test]
    fn session_ends_on_expiry_removal_or_password_change() {
        let (keys, mut users, now) = (generate_keys(), sample_users(), SystemTime::now());
        let anna = AuthenticatedUser {
            name: "anna".into(),
            role: Role::Operator,
        };
        let text = create_session(&keys, &users, &anna, now);
        assert_eq!(
            verify_session(&keys, &users, &text, now).unwrap().user,
            anna
        );
        assert_eq!(
            verify_session(&keys, &users, &text, now + SESSION_LIFETIME),
            None,
            "expired"
        );
        assert_eq!(
            verify_session(&keys, &users, &text.replace("operator", "admin"), now),
            None,
            "forged"
        );
        assert_eq!(
            verify_session(&super::tests::generate_keys(), &users, &text, now),
            None,
            "another cluster's key"
        );
        users
            .add_or_update("anna", None, Some("another horse"))
            .unwrap();
        assert_eq!(
            verify_session(&keys, &users, &text, now),
            None,
            "changed password"
        );
        assert_eq!(
            verify_session(&keys, &Users::default(), &text, now),
            None,
            "removed"
        );
    }

    #[test]
    fn metrics_token_needs_the_current_password_hash() {
        let mut users = sample_users();
        let token = create_metrics_token(&users.user[0]);
        assert!(is_valid_metrics_token(&users, &token));
        assert!(!is_valid_metrics_token(&users, "anna:"));
        assert!(!is_valid_metrics_token(&Users::default(), &token));
        assert!(
            !is_valid_metrics_token(&sample_users(), &token),
            "the same password with another salt"
        );
        users.user[0].password = "!".into();
        let guessed = create_metrics_token(&users.user[0]);
        assert!(!is_valid_metrics_token(&users, &guessed));
    }

    #[test]
    fn login_link_is_single_use_and_expires() {
        let login = Authenticator::default();
        let token = login.create_login_link_token(Moment::ZERO);
        assert!(
            login
                .redeem_login_link_token("guessed", Moment::ZERO)
                .is_none()
        );
        assert!(
            login
                .redeem_login_link_token(&token, Moment::ZERO)
                .is_some_and(|principal| principal.role == Role::Admin)
        );
        assert!(
            login
                .redeem_login_link_token(&token, Moment::ZERO)
                .is_none()
        );
        let late = login.create_login_link_token(Moment::ZERO);
        assert!(
            login
                .redeem_login_link_token(&late, LINK_LIFETIME)
                .is_none()
        );
    }

    #[test]
    fn login_backoff_grows_only_for_the_failing_address() {
        let (login, one, other) = (
            Authenticator::default(),
            IpAddr::from([10, 0, 0, 1]),
            IpAddr::from([10, 0, 0, 2]),
        );
        let at = Duration::from_secs;
        (0..ATTEMPTS_BEFORE_BACKOFF).for_each(|_| login.record_failure(one, at(0)));
        assert_eq!(
            (
                login.remaining_backoff(one, at(0)),
                login.remaining_backoff(other, at(0))
            ),
            (at(1), at(0))
        );
        login.record_failure(one, at(2));
        assert_eq!(login.remaining_backoff(one, at(2)), at(2));
        assert_eq!(login.remaining_backoff(one, at(9)), at(0));
    }

    #[test]
    fn revocation_ends_only_that_session() {
        let (keys, mut users, now) = (generate_keys(), sample_users(), SystemTime::now());
        let anna = Authenticator::verify_password(&users, "anna", "correct horse").unwrap();
        let [one, other] = [(); 2].map(|()| create_session(&keys, &users, &anna, now));
        let session = verify_session(&keys, &users, &one, now).unwrap();
        users.revoke_session("anna", session.id);
        assert_eq!(verify_session(&keys, &users, &one, now), None);
        assert!(verify_session(&keys, &users, &other, now).is_some());
    }
}
