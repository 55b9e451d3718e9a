//! Authentication for the console: users and passwords, single-use login links, and sessions that
//! are valid on every node. The only I/O is on the users file and its distribution to other nodes.
//!
//! A session token is a text with a MAC derived from the cluster key, so every node can verify it
//! without storing it. The MAC also covers the user's password hash, so changing the password or
//! removing the user ends the user's sessions on all nodes.

use argon2::Argon2;
use argon2::password_hash::{PasswordHasher, PasswordVerifier, phc::PasswordHash};
use cluster::api::Request;
use cluster::daemon::console::DaemonHandle;
use cluster::net::SharedKeys;
use cluster_config::is_valid_name;
use cluster_core::Moment;
use fsrepl::durable;
use fsrepl_net::connection_limiter::source_prefix;
use parking_lot::{Mutex, RwLock};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// A user's permissions. Each role includes those listed before it.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Has read-only access.
    Viewer,
    /// May also run commands that cannot lose data.
    Operator,
    /// Has full access, including user management.
    Admin,
}

impl std::fmt::Display for Role {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Role::Viewer => "viewer",
            Role::Operator => "operator",
            Role::Admin => "admin",
        })
    }
}

/// An authenticated user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct AuthenticatedUser {
    pub name: String,
    pub role: Role,
}

/// A user, as stored in `users.toml`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct User {
    pub name: String,
    pub role: Role,
    /// The Argon2 hash of the password, in PHC format.
    pub password: String,
}

/// The content of `users.toml`, which is stored next to `cluster.toml` and readable only by root.
/// The nodes exchange it, and the version with the highest number wins.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Users {
    /// The version, incremented by each change.
    #[serde(default)]
    pub number: u64,
    #[serde(default)]
    pub user: Vec<User>,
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
/// The maximum number of users.
const MAX_USERS: usize = 200;
/// The minimum length of a password, in characters.
const MIN_PASSWORD_CHARS: usize = 8;
/// The name of the users file, next to `cluster.toml`.
const USERS_FILE: &str = "users.toml";
/// The user name for sessions opened with a login link, which root creates on a node.
const LINK_USER: &str = "root";
/// The key derivation context of session MACs.
const MAC_CONTEXT: &str = "understudy console session 1";

/// The reason why the users cannot be changed.
#[derive(Debug, thiserror::Error)]
pub enum UserError {
    #[error("`{0}` is not a valid user name: use letters, digits, `.`, `_` and `-`")]
    InvalidName(String),
    #[error("the password is too short: it needs at least {MIN_PASSWORD_CHARS} characters")]
    PasswordTooShort,
    #[error("a new user needs a password")]
    PasswordMissing,
    #[error("the limit of {MAX_USERS} users is reached")]
    TooManyUsers,
    /// The password cannot be hashed.
    #[error(transparent)]
    Hash(#[from] argon2::password_hash::Error),
    /// The users file cannot be written.
    #[error(transparent)]
    Store(#[from] io::Error),
}

impl Users {
    /// Loads the users from a configuration directory. A missing file means no users.
    ///
    /// # Errors
    /// Fails if the file cannot be read or parsed.
    pub fn load(config: &Path) -> io::Result<Users> {
        match std::fs::read_to_string(config.join(USERS_FILE)) {
            Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(Users::default()),
            text => toml::from_str(&text?).map_err(io::Error::other),
        }
    }

    /// Writes the users file durably.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn store(&self, config: &Path) -> io::Result<()> {
        let users = toml::to_string(self).map_err(io::Error::other)?;
        let text = format!(
            "# Console users, managed in the console. Passwords are Argon2 hashes.\n{users}"
        );
        durable::replace_file(&config.join(USERS_FILE), text.as_bytes())
    }

    fn find_user(&self, name: &str) -> Option<&User> {
        self.user.iter().find(|user| user.name == name)
    }

    /// Adds or updates a user. An existing user keeps the current `role` and `password` where they
    /// are `None`.
    ///
    /// # Errors
    /// Fails if the name or password is invalid or the user limit is reached.
    pub fn add_or_update(
        &mut self,
        name: &str,
        role: Option<Role>,
        password: Option<&str>,
    ) -> Result<(), UserError> {
        if !is_valid_name(name) || name == LINK_USER {
            return Err(UserError::InvalidName(name.to_owned()));
        }
        let password = match (password, self.find_user(name)) {
            (Some(text), _) if text.chars().count() < MIN_PASSWORD_CHARS => {
                return Err(UserError::PasswordTooShort);
            }
            (Some(text), _) => hash_password(text)?,
            (None, Some(user)) => user.password.clone(),
            (None, None) => return Err(UserError::PasswordMissing),
        };
        let role = role
            .or_else(|| Some(self.find_user(name)?.role))
            .unwrap_or(Role::Viewer);
        if self.user.len() >= MAX_USERS && self.find_user(name).is_none() {
            return Err(UserError::TooManyUsers);
        }
        self.user.retain(|user| user.name != name);
        self.user.push(User {
            name: name.to_owned(),
            role,
            password,
        });
        self.user.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(())
    }
}

fn hash_password(password: &str) -> Result<String, UserError> {
    Ok(Argon2::default()
        .hash_password(password.as_bytes())?
        .to_string())
}

fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
}

/// This node's copy of the users, and the state of their distribution to the other nodes.
#[derive(Default)]
pub(crate) struct UserStore {
    /// Cached in memory, so that no request waits for the disk.
    users: RwLock<Users>,
    /// True if another node may have an older version of the user accounts.
    pub needs_push: AtomicBool,
    /// Triggers an immediate attempt to send the user accounts to the other nodes. Until they
    /// arrive, nobody can log in with a password on a new node, and a node that was offline still
    /// accepts removed users.
    pub push_now: tokio::sync::Notify,
}

impl UserStore {
    /// Returns the current users.
    pub fn current(&self) -> Users {
        self.users.read().clone()
    }

    /// Loads the users from the configuration directory. If that fails, the current users are kept.
    pub fn reload(&self, config: &Path) {
        self.needs_push.store(true, SeqCst);
        match Users::load(config) {
            Ok(users) => *self.users.write() = users,
            Err(err) => {
                tracing::error!(
                    %err,
                    file = USERS_FILE,
                    "failed to load the console's users: keeping the current ones"
                )
            }
        }
    }

    /// Applies `change` and stores the result durably. Changes are serialised.
    ///
    /// # Errors
    /// Returns the error of `change`, or the cause if the file cannot be written.
    pub fn update(
        &self,
        config: &Path,
        change: impl FnOnce(&mut Users) -> Result<(), UserError>,
    ) -> Result<Users, UserError> {
        let mut users = self.users.write();
        let mut next = users.clone();
        change(&mut next)?;
        next.number += 1;
        next.store(config)?;
        self.needs_push.store(true, SeqCst);
        users.clone_from(&next);
        Ok(next)
    }

    /// Merges the users received from another node. The higher version wins, and ties are broken
    /// identically on both nodes.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn merge(&self, config: &Path, received: Users) -> io::Result<()> {
        let mut users = self.users.write();
        if received > *users {
            received.store(config)?;
            *users = received;
        } else if received < *users {
            self.needs_push.store(true, SeqCst);
            self.push_now.notify_one();
        }
        Ok(())
    }

    /// Sends the users to the other nodes. Returns the names of those that could not be updated,
    /// which are retried later.
    pub fn send_to_peers(&self, daemon: &DaemonHandle) -> Vec<String> {
        let request = Request::Users {
            text: serde_json::json!(self.current()).to_string(),
        };
        self.needs_push.store(false, SeqCst);
        let missing = daemon.send_to_peers(&request);
        self.needs_push.fetch_or(!missing.is_empty(), SeqCst);
        missing
    }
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
        const DUMMY_HASH: &str = "$argon2id$v=19$m=19456,t=2,p=1$c29tZXNhbHRzb21lc2FsdA$GIMCZ6JPnYUgIWyFJoMfRPTgGHQgW1dDRvjpRLoXVZ4";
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
/// because only a change of the cluster key can end them early.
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
    let role = serde_json::json!(principal.role);
    let text = format!(
        "{}:{}:{}",
        principal.name,
        role.as_str().unwrap_or_default(),
        unix_seconds(until)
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

/// Returns the user of a session token, or `None` if the token is expired or invalid.
pub fn verify_session(
    keys: &SharedKeys,
    users: &Users,
    session: &str,
    now: SystemTime,
) -> Option<AuthenticatedUser> {
    let (text, given) = session.rsplit_once(':')?;
    let given = blake3::Hash::from_hex(given).ok()?;
    let mut parts = text.split(':');
    let (name, role, until) = (
        parts.next()?,
        parts.next()?,
        parts.next()?.parse::<u64>().ok()?,
    );
    let user = users.find_user(name);
    let known = name == LINK_USER || user.is_some();
    // Accept a MAC made with any key of the key ring, because the cluster key may be rotated while
    // users are logged in.
    let is_valid = keys
        .key_ring()
        .iter()
        .any(|key| compute_session_mac(&key.derive_secret(MAC_CONTEXT), text, user) == given);
    if !known || !is_valid || until <= unix_seconds(now) {
        return None;
    }
    let role = serde_json::from_value(role.into()).ok()?;
    Some(AuthenticatedUser {
        name: name.to_owned(),
        role: user.map_or(role, |user| user.role),
    })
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
        assert_eq!(verify_session(&keys, &users, &text, now), Some(anna));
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
    fn users_file_round_trips_with_mode_0600() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Users::load(dir.path()).unwrap(), Users::default());
        sample_users().store(dir.path()).unwrap();
        assert_eq!(Users::load(dir.path()).unwrap().user[0].name, "anna");
        let mode = std::os::unix::fs::PermissionsExt::mode(
            &std::fs::metadata(dir.path().join(USERS_FILE))
                .unwrap()
                .permissions(),
        );
        assert_eq!(mode & 0o777, 0o600);
        assert!(
            Users::default()
                .add_or_update("root", Some(Role::Viewer), Some("long enough"))
                .is_err()
        );
        assert!(
            Users::default()
                .add_or_update("anna", Some(Role::Viewer), Some("short"))
                .is_err()
        );
    }

    #[test]
    fn rejected_change_reports_its_cause_and_keeps_the_users() {
        let (dir, store) = (tempfile::tempdir().unwrap(), UserStore::default());
        let add = |name: &str, password| {
            let change = |users: &mut Users| users.add_or_update(name, None, password);
            store.update(dir.path(), change).unwrap_err()
        };
        assert!(matches!(add("a b", None), UserError::InvalidName(name) if name == "a b"));
        assert!(matches!(add("anna", None), UserError::PasswordMissing));
        assert_eq!(
            add("anna", Some("short")).to_string(),
            "the password is too short: it needs at least 8 characters"
        );
        let unwritable = store.update(&dir.path().join("missing"), |_| Ok(()));
        assert!(matches!(unwritable, Err(UserError::Store(_))));
        assert_eq!(store.current(), Users::default());
    }

    /// Regression test: a node that was offline when a user was removed restored that user.
    #[test]
    fn newest_user_list_wins_on_all_nodes() {
        let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let (one, other) = (UserStore::default(), UserStore::default());
        let created = one
            .update(dirs[0].path(), |users| {
                users.add_or_update("anna", Some(Role::Admin), Some("long enough"))
            })
            .unwrap();
        other.merge(dirs[1].path(), created.clone()).unwrap();
        one.update(dirs[0].path(), |users| {
            users.user.clear();
            Ok(())
        })
        .unwrap();
        one.needs_push.store(false, SeqCst);
        one.merge(dirs[0].path(), other.current()).unwrap();
        assert!(
            one.current().user.is_empty() && one.needs_push.load(SeqCst),
            "receiving an older version must trigger sending the newer one"
        );
        other.merge(dirs[1].path(), one.current()).unwrap();
        assert_eq!(other.current(), one.current());
        assert_eq!(Users::load(dirs[1].path()).unwrap(), one.current());
    }
}
