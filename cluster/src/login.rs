//! Who may do what: users and their passwords, links that are good once, sessions that every node believes. No I/O but the users' file.
//!
//! A session is a text with a seal made from the cluster's key, so that all nodes accept it and none has to remember it. The seal covers the
//! user's password as well: who gets another one, or is removed, is out everywhere.

use crate::config::is_name;
use crate::net::Keys;
use crate::{Moment, durable};
use argon2::Argon2;
use argon2::password_hash::{PasswordHasher, PasswordVerifier, phc::PasswordHash};
use fsrepl::places::network;
use parking_lot::{Mutex, RwLock};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// What a user may do; each may do what those before it may.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Sees everything that is shown.
    Viewer,
    /// Gives orders that lose nothing.
    Operator,
    /// Everything, users included.
    Admin,
}

/// Somebody who has logged in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Who {
    pub name: String,
    pub role: Role,
}

/// A user, as `users.toml` has him.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct User {
    pub name: String,
    pub role: Role,
    /// As argon2 writes it.
    pub password: String,
}

/// `users.toml`: beside `cluster.toml`, for root alone. The nodes tell each other; the one with the highest number is right.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Users {
    /// Grows with each change.
    #[serde(default)]
    pub number: u64,
    #[serde(default)]
    pub user: Vec<User>,
}

/// A link is good for so long.
const LINK_LIFE: Duration = Duration::from_secs(600);
/// Links that were not used yet.
const LINKS: usize = 8;
/// Wrong words before one has to wait, longer each time.
const TRIES: u32 = 5;
/// After so long without another one they are forgotten.
const FORGOTTEN: Duration = Duration::from_secs(900);
/// Addresses of which wrong words are remembered.
const STRANGERS: usize = 4096;
/// Users.
const USERS: usize = 200;
/// Characters of a password.
const PASSWORD_LEAST: usize = 8;
/// Beside `cluster.toml`.
const USERS_FILE: &str = "users.toml";
/// Whoever came by a link that root on a node has made.
const ROOT: &str = "root";
/// What seals are made for.
const SEAL: &str = "understudy console session 1";

impl Users {
    /// Those of a configuration directory; none without a file.
    ///
    /// # Errors
    /// A file that cannot be read or understood.
    pub fn load(config: &Path) -> io::Result<Users> {
        match std::fs::read_to_string(config.join(USERS_FILE)) {
            Err(why) if why.kind() == io::ErrorKind::NotFound => Ok(Users::default()),
            text => toml::from_str(&text?).map_err(io::Error::other),
        }
    }

    /// On disk when this returns.
    ///
    /// # Errors
    /// What the disk says.
    pub fn store(&self, config: &Path) -> io::Result<()> {
        let users = toml::to_string(self).map_err(io::Error::other)?;
        let text =
            format!("# Users of the console, made there. Passwords are argon2 hashes.\n{users}");
        durable::replace(&config.join(USERS_FILE), text.as_bytes())
    }

    fn find(&self, name: &str) -> Option<&User> {
        self.user.iter().find(|user| user.name == name)
    }

    /// Adds a user or changes one; of one that there is, `role` and `password` stay where none is given.
    ///
    /// # Errors
    /// In words, with what would do.
    pub fn set(
        &mut self,
        name: &str,
        role: Option<Role>,
        password: Option<&str>,
    ) -> Result<(), String> {
        if !is_name(name) || name == ROOT {
            return Err(format!(
                "`{name}` cannot be a user's name: use letters, digits, `.`, `_` and `-`"
            ));
        }
        let password = match (password, self.find(name)) {
            (Some(text), _) if text.chars().count() < PASSWORD_LEAST => {
                return Err(format!(
                    "the password is too short: it takes {} characters",
                    PASSWORD_LEAST
                ));
            }
            (Some(text), _) => hash(text)?,
            (None, Some(user)) => user.password.clone(),
            (None, None) => return Err("a new user needs a password".into()),
        };
        let role = role
            .or_else(|| Some(self.find(name)?.role))
            .unwrap_or(Role::Viewer);
        if self.user.len() >= USERS && self.find(name).is_none() {
            return Err(format!("there are {} users already", USERS));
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

fn hash(password: &str) -> Result<String, String> {
    Argon2::default()
        .hash_password(password.as_bytes())
        .map(|hash| hash.to_string())
        .map_err(|why| why.to_string())
}

fn unix(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
}

/// What a daemon has of its console, for who wants to go in.
#[derive(Default)]
pub struct Door {
    pub login: Login,
    /// In memory: no request waits for a disk.
    users: RwLock<Users>,
    /// Some other node may have older ones.
    pub untold: AtomicBool,
    /// It is worth trying now: until it is told, a new node lets no user in, and one that was away those who were removed.
    pub tell: tokio::sync::Notify,
    /// There may be other virtual addresses to answer at, or another certificate is due there.
    pub readdress: tokio::sync::Notify,
    /// SHA-256 of the certificate that browsers are shown; empty: the console is not served here.
    pub fingerprint: Mutex<String>,
}

impl Door {
    /// The users of now.
    pub fn users(&self) -> Users {
        self.users.read().clone()
    }

    /// Reads them from the configuration directory; what cannot be read changes nothing.
    pub fn load(&self, config: &Path) {
        self.untold.store(true, SeqCst);
        match Users::load(config) {
            Ok(users) => *self.users.write() = users,
            Err(why) => {
                tracing::error!(%why, file = USERS_FILE, "the console's users stay as they were")
            }
        }
    }

    /// Changes them, on disk when this returns; one change at a time.
    ///
    /// # Errors
    /// In words.
    pub fn change(
        &self,
        config: &Path,
        change: impl FnOnce(&mut Users) -> Result<(), String>,
    ) -> Result<Users, String> {
        let mut users = self.users.write();
        let mut next = users.clone();
        change(&mut next)?;
        next.number += 1;
        next.store(config).map_err(|why| why.to_string())?;
        self.untold.store(true, SeqCst);
        users.clone_from(&next);
        Ok(next)
    }

    /// Another node has these: the higher number wins, and of equals one that both choose.
    ///
    /// # Errors
    /// What the disk says.
    pub fn told(&self, config: &Path, theirs: Users) -> io::Result<()> {
        let mut users = self.users.write();
        if theirs > *users {
            theirs.store(config)?;
            *users = theirs;
        } else if theirs < *users {
            self.untold.store(true, SeqCst);
            self.tell.notify_one();
        }
        Ok(())
    }
}

/// Lets people in. One for the daemon.
#[derive(Default)]
pub struct Login {
    /// Digests of links that were not used yet, and until when each is good.
    links: Mutex<Vec<(blake3::Hash, Moment)>>,
    /// Wrong words by address, and when the last one came.
    wrong: Mutex<BTreeMap<IpAddr, (u32, Moment)>>,
}

impl Login {
    /// A word that lets one browser in as admin.
    pub fn link(&self, now: Moment) -> String {
        let word =
            uuid::Uuid::new_v4().simple().to_string() + &uuid::Uuid::new_v4().simple().to_string();
        let mut links = self.links.lock();
        links.retain(|(_, until)| *until > now);
        if links.len() >= LINKS {
            links.remove(0);
        }
        links.push((blake3::hash(word.as_bytes()), now + LINK_LIFE));
        word
    }

    /// Takes a link's word, once.
    pub fn by_link(&self, word: &str, now: Moment) -> Option<Who> {
        let (digest, mut links) = (blake3::hash(word.as_bytes()), self.links.lock());
        let place = links
            .iter()
            .position(|(known, until)| *known == digest && *until > now)?;
        links.remove(place);
        Some(Who {
            name: ROOT.to_owned(),
            role: Role::Admin,
        })
    }

    /// By name and password. It takes as long for a name that nobody has. Computes for tens of milliseconds.
    pub fn by_password(users: &Users, name: &str, password: &str) -> Option<Who> {
        // Of no password.
        const NOBODY: &str = "$argon2id$v=19$m=19456,t=2,p=1$c29tZXNhbHRzb21lc2FsdA$GIMCZ6JPnYUgIWyFJoMfRPTgGHQgW1dDRvjpRLoXVZ4";
        let user = users.find(name);
        let hash = PasswordHash::new(user.map_or(NOBODY, |user| &user.password)).ok()?;
        let fits = Argon2::default()
            .verify_password(password.as_bytes(), &hash)
            .is_ok();
        user.filter(|_| fits).map(|user| Who {
            name: user.name.clone(),
            role: user.role,
        })
    }

    /// How long this address has to wait before its next word is looked at.
    pub fn wait(&self, from: IpAddr, now: Moment) -> Duration {
        let wrong = self.wrong.lock();
        let Some((count, last)) = wrong.get(&network(from)) else {
            return Duration::ZERO;
        };
        let pause = match count.checked_sub(TRIES) {
            Some(more) => Duration::from_secs(1 << more.min(5)),
            None => Duration::ZERO,
        };
        (*last + pause).saturating_sub(now)
    }

    /// A wrong word. Right ones in between change nothing: whoever has one password could guess another.
    pub fn wrong(&self, from: IpAddr, now: Moment) {
        let (from, mut wrong) = (network(from), self.wrong.lock());
        wrong.retain(|_, (_, last)| *last + FORGOTTEN > now);
        if wrong.len() >= STRANGERS && !wrong.contains_key(&from) {
            let oldest = wrong
                .iter()
                .min_by_key(|(_, (_, last))| *last)
                .map(|(address, _)| *address);
            oldest.and_then(|oldest| wrong.remove(&oldest));
        }
        let entry = wrong.entry(from).or_insert((0, now));
        *entry = (entry.0.saturating_add(1), now);
    }
}

/// One is logged in for so long; by a link shorter, because nothing but another key of the cluster ends that sooner.
const SESSION: Duration = Duration::from_secs(12 * 3600);
const LINK_SESSION: Duration = Duration::from_secs(3600);

/// The text of a session that begins now.
pub fn session(keys: &Keys, users: &Users, who: &Who, now: SystemTime) -> String {
    let until = now
        + if who.name == ROOT {
            LINK_SESSION
        } else {
            SESSION
        };
    let role = serde_json::json!(who.role);
    let text = format!(
        "{}:{}:{}",
        who.name,
        role.as_str().unwrap_or_default(),
        unix(until)
    );
    let seal = seal(
        &keys.ring().first().derive(SEAL),
        &text,
        users.find(&who.name),
    );
    format!("{text}:{}", seal.to_hex())
}

fn seal(key: &[u8; 32], text: &str, user: Option<&User>) -> blake3::Hash {
    let password = user.map_or("", |user| &user.password);
    blake3::keyed_hash(key, format!("{text}\n{password}").as_bytes())
}

/// Who has this session; nobody when it is over, or is none.
pub fn who(keys: &Keys, users: &Users, session: &str, now: SystemTime) -> Option<Who> {
    let (text, given) = session.rsplit_once(':')?;
    let given = blake3::Hash::from_hex(given).ok()?;
    let mut parts = text.split(':');
    let (name, role, until) = (
        parts.next()?,
        parts.next()?,
        parts.next()?.parse::<u64>().ok()?,
    );
    let user = users.find(name);
    let known = name == ROOT || user.is_some();
    // Keys are rotated while people are logged in.
    let fits = keys
        .ring()
        .iter()
        .any(|key| seal(&key.derive(SEAL), text, user) == given);
    if !known || !fits || until <= unix(now) {
        return None;
    }
    let role = serde_json::from_value(role.into()).ok()?;
    Some(Who {
        name: name.to_owned(),
        role: user.map_or(role, |user| user.role),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use fsrepl::wire::KeyRing;
    use fsrepl::wire::keys::Key;

    fn keys() -> Keys {
        KeyRing::new(vec![Key::generate().unwrap()]).unwrap().into()
    }

    fn users() -> Users {
        let mut users = Users::default();
        users
            .set("anna", Some(Role::Operator), Some("correct horse"))
            .unwrap();
        users
    }

    #[test]
    fn a_password_lets_in_and_no_other_does() {
        let users = users();
        assert_eq!(
            Login::by_password(&users, "anna", "correct horse"),
            Some(Who {
                name: "anna".into(),
                role: Role::Operator
            })
        );
        for (name, word) in [
            ("anna", "wrong horse"),
            ("bert", "correct horse"),
            ("anna", ""),
        ] {
            assert_eq!(Login::by_password(&users, name, word), None);
        }
    }

    #[test]
    fn a_session_ends_with_its_time_its_user_and_its_password() {
        let (keys, mut users, now) = (keys(), users(), SystemTime::now());
        let anna = Who {
            name: "anna".into(),
            role: Role::Operator,
        };
        let text = session(&keys, &users, &anna, now);
        assert_eq!(who(&keys, &users, &text, now), Some(anna));
        assert_eq!(who(&keys, &users, &text, now + SESSION), None, "over");
        assert_eq!(
            who(&keys, &users, &text.replace("operator", "admin"), now),
            None,
            "forged"
        );
        assert_eq!(
            who(&super::tests::keys(), &users, &text, now),
            None,
            "of another cluster"
        );
        users.set("anna", None, Some("another horse")).unwrap();
        assert_eq!(who(&keys, &users, &text, now), None, "another password");
        assert_eq!(who(&keys, &Users::default(), &text, now), None, "removed");
    }

    #[test]
    fn a_link_is_good_once_and_for_ten_minutes() {
        let login = Login::default();
        let word = login.link(Moment::ZERO);
        assert!(login.by_link("guessed", Moment::ZERO).is_none());
        assert!(
            login
                .by_link(&word, Moment::ZERO)
                .is_some_and(|who| who.role == Role::Admin)
        );
        assert!(login.by_link(&word, Moment::ZERO).is_none());
        let late = login.link(Moment::ZERO);
        assert!(login.by_link(&late, LINK_LIFE).is_none());
    }

    #[test]
    fn who_guesses_waits_longer_each_time_and_nobody_else_does() {
        let (login, one, other) = (
            Login::default(),
            IpAddr::from([10, 0, 0, 1]),
            IpAddr::from([10, 0, 0, 2]),
        );
        let at = Duration::from_secs;
        (0..TRIES).for_each(|_| login.wrong(one, at(0)));
        assert_eq!(
            (login.wait(one, at(0)), login.wait(other, at(0))),
            (at(1), at(0))
        );
        login.wrong(one, at(2));
        assert_eq!(login.wait(one, at(2)), at(2));
        assert_eq!(login.wait(one, at(9)), at(0));
    }

    #[test]
    fn users_survive_their_file_and_are_for_root_alone() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Users::load(dir.path()).unwrap(), Users::default());
        users().store(dir.path()).unwrap();
        assert_eq!(Users::load(dir.path()).unwrap().user[0].name, "anna");
        let mode = std::os::unix::fs::PermissionsExt::mode(
            &std::fs::metadata(dir.path().join(USERS_FILE))
                .unwrap()
                .permissions(),
        );
        assert_eq!(mode & 0o777, 0o600);
        assert!(
            Users::default()
                .set("root", Some(Role::Viewer), Some("long enough"))
                .is_err()
        );
        assert!(
            Users::default()
                .set("anna", Some(Role::Viewer), Some("short"))
                .is_err()
        );
    }

    /// A node was away when somebody was removed, and brought him back.
    #[test]
    fn the_newest_users_win_on_all_nodes() {
        let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let (one, other) = (Door::default(), Door::default());
        let made = one
            .change(dirs[0].path(), |users| {
                users.set("anna", Some(Role::Admin), Some("long enough"))
            })
            .unwrap();
        other.told(dirs[1].path(), made.clone()).unwrap();
        one.change(dirs[0].path(), |users| {
            users.user.clear();
            Ok(())
        })
        .unwrap();
        one.untold.store(false, SeqCst);
        one.told(dirs[0].path(), other.users()).unwrap();
        assert!(
            one.users().user.is_empty() && one.untold.load(SeqCst),
            "the older ones are answered with the newer ones"
        );
        other.told(dirs[1].path(), one.users()).unwrap();
        assert_eq!(other.users(), one.users());
        assert_eq!(Users::load(dirs[1].path()).unwrap(), one.users());
    }
}
