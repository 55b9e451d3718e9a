//! The console's users, their revoked sessions, and the file that stores both.
//!
//! Any node may change its copy while the others are unreachable. [`Users::merge`] combines two
//! copies entry by entry, with the same result in any order, and never undoes a removal or a
//! logout. Requiring all nodes for an edit would prevent a removal during an outage.

use argon2::Argon2;
use argon2::password_hash::PasswordHasher;
use cluster_config::is_valid_name;
use cluster_config::load::CONSOLE_USERS_FILE;
use fsrepl::os::durable;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

/// The version of the users file.
const SCHEMA: u64 = 1;
/// The maximum number of users.
const MAX_USERS: usize = 200;
/// The maximum number of current and removed names. Removals are remembered forever.
const MAX_NAMES: usize = 5000;
/// The maximum number of logouts that are remembered for one user.
const MAX_LOGOUTS: usize = 100;
/// The minimum length of a password, in characters.
const MIN_PASSWORD_CHARS: usize = 8;
/// The user name for sessions opened with a login link, which root creates on a node.
pub(crate) const LINK_USER: &str = "root";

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

/// A user, as stored in `users.toml`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    pub name: String,
    pub role: Role,
    /// The Argon2 hash of the password, in PHC format.
    pub password: String,
    /// The number of earlier users of this name.
    #[serde(default, skip_serializing_if = "is_zero")]
    generation: u32,
    /// The number of changes of `role`.
    #[serde(default, skip_serializing_if = "is_zero")]
    role_revision: u32,
    /// The number of changes of `password`.
    #[serde(default, skip_serializing_if = "is_zero")]
    password_revision: u32,
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

impl User {
    /// Merges another copy of this user. The role and the password are merged separately, so that
    /// changing one cannot revert the other. Of two concurrent roles, the lesser one wins.
    fn merge(&mut self, other: &User) {
        if other.generation > self.generation {
            self.clone_from(other);
        } else if other.generation == self.generation {
            if (other.role_revision, Reverse(other.role)) > (self.role_revision, Reverse(self.role))
            {
                (self.role_revision, self.role) = (other.role_revision, other.role);
            }
            if (other.password_revision, &other.password) > (self.password_revision, &self.password)
            {
                self.password_revision = other.password_revision;
                self.password.clone_from(&other.password);
            }
        }
    }
}

/// Identifies one of a user's sessions. Older sessions sort first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SessionId {
    /// The expiry time, in seconds since the Unix epoch.
    pub until: u64,
    /// A random number that distinguishes logins within one second.
    pub nonce: u32,
}

/// The content of `users.toml`, which is stored next to `cluster.toml` and readable only by root.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Users {
    /// The number of changes to this node's copy. It plays no part in a merge.
    #[serde(default)]
    pub number: u64,
    /// The users, sorted by name.
    #[serde(default)]
    pub user: Vec<User>,
    /// The latest generation of each name that has been removed.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    removed: BTreeMap<String, u32>,
    /// The newest revoked sessions of each user.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    logged_out: BTreeMap<String, BTreeSet<SessionId>>,
}

/// The only key that the users files of all versions have.
#[derive(Deserialize)]
struct Version {
    /// `None` in the files of 0.1.0, which have version 1.
    schema: Option<u64>,
}

/// Fails if `text` is a users file of another version.
fn check_version(text: &str) -> io::Result<()> {
    match toml::from_str(text) {
        Ok(Version {
            schema: Some(schema),
        }) if schema != SCHEMA => Err(io::Error::other(format!(
            "{CONSOLE_USERS_FILE} has the unknown version {schema}; upgrade understudy"
        ))),
        _ => Ok(()),
    }
}

/// The reason why the users cannot be changed.
#[derive(Debug, thiserror::Error)]
pub enum UserError {
    #[error("`{0}` is not a valid user name: use letters, digits, `.`, `_` and `-`")]
    InvalidName(String),
    #[error("the password is too short: it needs at least {MIN_PASSWORD_CHARS} characters")]
    PasswordTooShort,
    #[error("the user {0} exists already")]
    Exists(String),
    #[error("the user {0} has been removed or has been given another role in the meantime")]
    Changed(String),
    #[error("a new user needs a password")]
    PasswordMissing,
    #[error("the limit of {MAX_USERS} users is reached")]
    TooManyUsers,
    #[error("the limit of {MAX_NAMES} current and former user names is reached")]
    TooManyNames,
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
        let text = match std::fs::read_to_string(config.join(CONSOLE_USERS_FILE)) {
            Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(Users::default()),
            text => text?,
        };
        check_version(&text)?;
        toml::from_str(&text).map_err(io::Error::other)
    }

    /// Writes the users file durably.
    ///
    /// # Errors
    /// Fails if the file cannot be written, or has another version, whose content would be lost.
    pub fn store(&self, config: &Path) -> io::Result<()> {
        let path = config.join(CONSOLE_USERS_FILE);
        // An unreadable file is replaced, which repairs it.
        if let Ok(text) = std::fs::read_to_string(&path) {
            check_version(&text)?;
        }

        let users = toml::to_string(self).map_err(io::Error::other)?;
        let text = format!(
            "# Console users, managed in the console. Passwords are Argon2 hashes.\n\
             schema = {SCHEMA}\n{users}"
        );
        durable::replace_file(&path, text.as_bytes())
    }

    /// Returns the user with this name.
    pub fn find_user(&self, name: &str) -> Option<&User> {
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
        let password = password.map(hash_password).transpose()?;
        if let Some(user) = self.user.iter_mut().find(|user| user.name == name) {
            // Repeating the current role is not a change, and must not override another node's.
            if let Some(role) = role.filter(|role| *role != user.role) {
                user.role = role;
                user.role_revision = user.role_revision.saturating_add(1);
            }
            if let Some(password) = password {
                user.password = password;
                user.password_revision = user.password_revision.saturating_add(1);
            }
            return Ok(());
        }
        let password = password.ok_or(UserError::PasswordMissing)?;
        if self.user.len() >= MAX_USERS {
            return Err(UserError::TooManyUsers);
        }
        let removed = self.removed.get(name);
        if removed.is_none() && self.user.len() + self.removed.len() >= MAX_NAMES {
            return Err(UserError::TooManyNames);
        }
        self.user.push(User {
            name: name.to_owned(),
            role: role.unwrap_or(Role::Viewer),
            password,
            generation: removed.map_or(0, |generation| generation.saturating_add(1)),
            role_revision: 0,
            password_revision: 0,
        });
        self.normalize();
        Ok(())
    }

    /// Removes a user, and records the removal for nodes that still have that user.
    pub fn remove(&mut self, name: &str) {
        if let Some(generation) = self.find_user(name).map(|user| user.generation) {
            self.removed.insert(name.to_owned(), generation);
            self.normalize();
        }
    }

    /// Revokes a session of the user `name`.
    pub fn revoke_session(&mut self, name: &str, session: SessionId) {
        let revoked = self.logged_out.entry(name.to_owned()).or_default();
        revoked.insert(session);
        self.normalize();
    }

    /// Returns true if the session has been revoked. A full list may have dropped older entries, so
    /// it revokes all sessions that precede it.
    pub fn is_revoked(&self, name: &str, session: SessionId) -> bool {
        self.logged_out.get(name).is_some_and(|revoked| {
            revoked.contains(&session)
                || (revoked.len() >= MAX_LOGOUTS && revoked.first() > Some(&session))
        })
    }

    /// Adds the changes that only `other` has.
    pub fn merge(&mut self, other: &Users) {
        for theirs in &other.user {
            match self.user.iter_mut().find(|user| user.name == theirs.name) {
                Some(user) => user.merge(theirs),
                None => self.user.push(theirs.clone()),
            }
        }
        for (name, &generation) in &other.removed {
            let latest = self.removed.entry(name.clone()).or_default();
            *latest = generation.max(*latest);
        }
        for (name, sessions) in &other.logged_out {
            let revoked = self.logged_out.entry(name.clone()).or_default();
            revoked.extend(sessions);
        }
        self.normalize();
    }

    /// Returns true if this copy has changes that `other` lacks.
    pub fn has_changes_missing_from(&self, other: &Users) -> bool {
        let mut merged = other.clone();
        merged.merge(self);
        merged != *other
    }

    /// Drops removed users and surplus logouts, and sorts the users.
    fn normalize(&mut self) {
        self.user
            .retain(|user| self.removed.get(&user.name) < Some(&user.generation));
        self.user.sort_by(|a, b| a.name.cmp(&b.name));
        // The tokens of a removed user are invalid anyway.
        self.logged_out.retain(|name, revoked| {
            while revoked.len() > MAX_LOGOUTS {
                revoked.pop_first();
            }
            name == LINK_USER || self.user.iter().any(|user| user.name == *name)
        });
    }
}

fn hash_password(password: &str) -> Result<String, UserError> {
    if password.chars().count() < MIN_PASSWORD_CHARS {
        return Err(UserError::PasswordTooShort);
    }
    Ok(Argon2::default()
        .hash_password(password.as_bytes())?
        .to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWORD: Option<&str> = Some("long enough");

    fn sample_users() -> Users {
        let mut users = Users::default();
        users
            .add_or_update("anna", Some(Role::Admin), PASSWORD)
            .unwrap();
        users
    }

    /// Merges two copies in both orders, which must give the same result.
    fn merge_both_ways(one: &Users, other: &Users) -> Users {
        let (mut first, mut second) = (one.clone(), other.clone());
        first.merge(other);
        second.merge(one);
        assert_eq!(first, second);
        assert!(!one.has_changes_missing_from(&first) && !other.has_changes_missing_from(&first));
        first
    }

    /// Regression test: the copy with the most changes replaced the other.
    #[test]
    fn removal_survives_any_edit_on_a_stale_node() {
        let mut stale = sample_users();
        let mut current = stale.clone();
        current.remove("anna");
        assert!(current.has_changes_missing_from(&stale));
        stale.add_or_update("bert", None, PASSWORD).unwrap();
        stale
            .add_or_update("anna", Some(Role::Operator), PASSWORD)
            .unwrap();
        let mut merged = merge_both_ways(&current, &stale);
        assert_eq!(merged.user, [stale.find_user("bert").unwrap().clone()]);

        merged.add_or_update("anna", None, PASSWORD).unwrap();
        assert_eq!(merge_both_ways(&merged, &stale), merged, "created again");
    }

    #[test]
    fn concurrent_changes_revert_neither_role_nor_password() {
        let (mut one, mut other) = {
            let users = sample_users();
            (users.clone(), users)
        };
        one.add_or_update("anna", Some(Role::Viewer), None).unwrap();
        other
            .add_or_update("anna", Some(Role::Admin), PASSWORD)
            .unwrap();
        let merged = merge_both_ways(&one, &other);
        assert_eq!(merged.user[0].role, Role::Viewer);
        assert_eq!(merged.user[0].password, other.user[0].password);

        other
            .add_or_update("anna", Some(Role::Operator), None)
            .unwrap();
        assert_eq!(merge_both_ways(&one, &other).user[0].role, Role::Viewer);
    }

    #[test]
    fn logouts_are_bounded_and_never_forgotten() {
        let session = |until| SessionId { until, nonce: 7 };
        let mut copies = [Users::default(), Users::default()];
        let count = 3 * MAX_LOGOUTS as u64;
        for until in 0..count {
            copies[until as usize % 2].revoke_session(LINK_USER, session(until));
        }
        let merged = merge_both_ways(&copies[0], &copies[1]);
        assert_eq!(merged.logged_out[LINK_USER].len(), MAX_LOGOUTS);
        assert!((0..count).all(|until| merged.is_revoked(LINK_USER, session(until))));
        assert!(!merged.is_revoked(LINK_USER, session(count)));
    }

    #[test]
    fn file_of_a_later_version_is_neither_read_nor_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(CONSOLE_USERS_FILE);
        sample_users().store(dir.path()).unwrap();
        let text = std::fs::read_to_string(&path).unwrap();
        let later = text.replace("\nschema = 1\n", "\nschema = 2\n");
        std::fs::write(&path, &later).unwrap();

        let err = Users::load(dir.path()).unwrap_err();
        assert!(err.to_string().contains("version 2"), "{err}");
        assert!(Users::default().store(dir.path()).is_err());
        assert_eq!(std::fs::read_to_string(&path).unwrap(), later);
    }

    #[test]
    fn users_file_round_trips_with_mode_0600() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Users::load(dir.path()).unwrap(), Users::default());
        sample_users().store(dir.path()).unwrap();
        assert_eq!(Users::load(dir.path()).unwrap().user[0].name, "anna");
        let mode = std::os::unix::fs::PermissionsExt::mode(
            &std::fs::metadata(dir.path().join(CONSOLE_USERS_FILE))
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
}
