//! The key of the console's certificate authority, which is the same on all nodes.
//!
//! It is random, so that it outlives a rotation of the cluster key. A node that has no key creates
//! one, and all nodes adopt the oldest. See docs/adr/0090. The first rotation after the removal of a
//! node creates a key that supersedes all earlier ones (ADR 132).

use cluster_config::load::CONSOLE_AUTHORITY_FILE;
use fsrepl::os::durable;
use fsrepl_types::report::Failure;
use parking_lot::Mutex;
use rcgen::{KeyPair, PKCS_RSA_SHA256, RsaKeySize};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::SystemTime;

/// The beginning of the file's first line. The creation time follows.
const CREATED_PREFIX: &str = "# created ";
/// Follows the creation time if nodes have been removed, and precedes their number.
const REVOKED_INFIX: &str = " revoked ";

/// The authority's private key. The key that all nodes adopt sorts first.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AuthorityKey {
    /// The number of removed nodes that have neither this key nor the cluster key.
    #[serde(default)]
    revoked_nodes: Reverse<usize>,
    /// The creation time, in milliseconds since the Unix epoch.
    created: u64,
    pem: String,
}

impl AuthorityKey {
    /// Generates a key. It is an RSA key, because only its signatures are deterministic, and all
    /// nodes must produce the same certificate.
    pub fn generate() -> io::Result<AuthorityKey> {
        let created = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let pair = KeyPair::generate_rsa_for(&PKCS_RSA_SHA256, RsaKeySize::_2048);
        Ok(AuthorityKey {
            revoked_nodes: Reverse(0),
            created: created.as_millis() as u64,
            pem: pair.map_err(io::Error::other)?.serialize_pem(),
        })
    }

    /// Returns the key for signing.
    pub fn to_key_pair(&self) -> Result<KeyPair, rcgen::Error> {
        KeyPair::from_pkcs8_pem_and_sign_algo(&self.pem, &PKCS_RSA_SHA256)
    }

    /// Returns `None` if there is no file, and `InvalidData` if it is damaged.
    fn load(config: &Path) -> io::Result<Option<AuthorityKey>> {
        let text = match std::fs::read_to_string(config.join(CONSOLE_AUTHORITY_FILE)) {
            Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(None),
            text => text?,
        };
        let parse = || {
            let (header, pem) = text.strip_prefix(CREATED_PREFIX)?.split_once('\n')?;
            let (created, revoked) = header.split_once(REVOKED_INFIX).unwrap_or((header, "0"));
            let key = AuthorityKey {
                revoked_nodes: Reverse(revoked.parse().ok()?),
                created: created.parse().ok()?,
                pem: pem.to_owned(),
            };
            key.to_key_pair().is_ok().then_some(key)
        };
        let damaged = || io::Error::new(io::ErrorKind::InvalidData, "the file is damaged");
        parse().map(Some).ok_or_else(damaged)
    }

    fn store(&self, config: &Path) -> io::Result<()> {
        let revoked = match self.revoked_nodes.0 {
            0 => String::new(),
            count => format!("{REVOKED_INFIX}{count}"),
        };
        let text = format!("{CREATED_PREFIX}{}{revoked}\n{}", self.created, self.pem);
        durable::replace_file(&config.join(CONSOLE_AUTHORITY_FILE), text.as_bytes())
    }
}

/// Creates the authority's key in the configuration directory of a new cluster, unless it exists.
/// Invitations transfer it, so that no node ever serves a certificate of another authority.
///
/// # Errors
/// Fails if the file is damaged or cannot be written.
pub fn create_authority_key(config: &Path) -> Result<(), Failure> {
    let store = AuthorityStore::default();
    store.get_or_create(config)?;
    store.flush(config)
}

fn build_key_failure(config: &Path, verb: &str, err: &io::Error) -> Failure {
    let file = config.join(CONSOLE_AUTHORITY_FILE);
    let operation = format!("cannot {verb} {}", file.display());
    let mut failure = Failure::from_io(operation, err, "make its directory writable");
    if err.kind() == io::ErrorKind::InvalidData {
        failure.hint = "remove it; it is then restored from another node, or replaced".into();
    }
    failure
}

/// This node's copy of the key. Unless noted, its methods may block on the disk.
#[derive(Default)]
pub struct AuthorityStore {
    state: Mutex<State>,
    /// A copy from the key, so that the status never waits for the lock.
    revoked_nodes: AtomicUsize,
}

#[derive(Default)]
struct State {
    /// `None` until the key has been loaded, created or received.
    key: Option<AuthorityKey>,
    is_file_outdated: bool,
}

impl AuthorityStore {
    /// Returns the key, if this node has one.
    pub fn current(&self) -> Option<AuthorityKey> {
        self.state.lock().key.clone()
    }

    /// Returns the number of removed nodes whose keys have been replaced. Never blocks.
    pub fn count_revoked_nodes(&self) -> usize {
        self.revoked_nodes.load(SeqCst)
    }

    fn set_key(&self, state: &mut State, key: AuthorityKey) {
        self.revoked_nodes.store(key.revoked_nodes.0, SeqCst);
        state.key = Some(key);
    }

    /// Loads the stored key, unless there is a key already or the file is unusable.
    pub fn load(&self, config: &Path) {
        let mut state = self.state.lock();
        if state.key.is_none()
            && let Ok(Some(key)) = AuthorityKey::load(config)
        {
            self.set_key(&mut state, key);
        }
    }

    /// Durably replaces the key, unless that has been done since `removed_nodes` nodes were removed.
    pub fn renew(&self, config: &Path, removed_nodes: usize) -> Result<(), Failure> {
        if self.count_revoked_nodes() < removed_nodes {
            let mut key = AuthorityKey::generate()
                .map_err(|err| build_key_failure(config, "create", &err))?;
            key.revoked_nodes = Reverse(removed_nodes);
            self.merge(config, &key);
        }
        self.flush(config)
    }

    /// Returns the key, after loading or generating it if necessary. [`AuthorityStore::flush`]
    /// stores a new key.
    pub fn get_or_create(&self, config: &Path) -> Result<AuthorityKey, Failure> {
        let mut state = self.state.lock();
        if let Some(key) = &state.key {
            return Ok(key.clone());
        }
        let stored =
            AuthorityKey::load(config).map_err(|err| build_key_failure(config, "read", &err))?;
        let is_new = stored.is_none();
        let key = (stored.map_or_else(AuthorityKey::generate, Ok))
            .map_err(|err| build_key_failure(config, "create", &err))?;
        state.is_file_outdated = is_new;
        self.set_key(&mut state, key.clone());
        Ok(key)
    }

    /// Adopts another node's key if it sorts first, or if this node has no usable one. Returns true if
    /// the key has changed. [`AuthorityStore::flush`] then stores it.
    pub fn merge(&self, config: &Path, received: &AuthorityKey) -> bool {
        self.load(config);
        let mut state = self.state.lock();
        let is_adopted =
            state.key.as_ref().is_none_or(|key| received < key) && received.to_key_pair().is_ok();
        if is_adopted {
            self.set_key(&mut state, received.clone());
            state.is_file_outdated = true;
        }
        is_adopted
    }

    /// Writes the key durably, unless the file already has it.
    pub fn flush(&self, config: &Path) -> Result<(), Failure> {
        let mut state = self.state.lock();
        if let Some(key) = state.key.as_ref().filter(|_| state.is_file_outdated) {
            (key.store(config)).map_err(|err| build_key_failure(config, "write", &err))?;
        }
        state.is_file_outdated = false;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn oldest_key_wins_and_repairs_a_damaged_file() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [first, second] = [0, 1].map(|at| dirs[at].path());
        let load = |config| AuthorityStore::default().get_or_create(config);
        for config in [first, second] {
            create_authority_key(config).unwrap();
        }
        let (old, new) = (load(first).unwrap(), load(second).unwrap());
        // The stored key counts, even if it has not been loaded yet.
        assert!(!AuthorityStore::default().merge(first, &new));
        assert!(AuthorityStore::default().merge(second, &old));

        let file = second.join(CONSOLE_AUTHORITY_FILE);
        assert_eq!(file.metadata().unwrap().mode() & 0o777, 0o600);
        std::fs::write(file, "# created 1\n").unwrap();
        assert!(load(second).is_err());
        let store = AuthorityStore::default();
        assert!(store.merge(second, &old));
        store.flush(second).unwrap();
        assert!(load(second).unwrap() == old);
    }
}
