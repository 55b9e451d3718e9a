//! The key of the console's certificate authority, which is the same on all nodes.
//!
//! It is random, so that it outlives a rotation of the cluster key. A node that has no key creates
//! one, and all nodes adopt the oldest. The first rotation after the removal of a node creates a
//! key that supersedes all earlier ones. See `docs/internals/design-interfaces.md`.

use cluster_config::load::CONSOLE_AUTHORITY_FILE;
use cluster_core::NodeId;
use fsrepl::os::durable;
use fsrepl_types::report::Failure;
use parking_lot::Mutex;
use rcgen::{KeyPair, PKCS_RSA_SHA256, RsaKeySize};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::SystemTime;

/// The beginning of the file's first line. The creation time follows.
const CREATED_PREFIX: &str = "# created ";
/// Follows the creation time if nodes have been removed, and precedes their IDs.
const REVOKED_INFIX: &str = " revoked ";

/// The authority's private key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthorityKey {
    /// The removed nodes that have neither this key nor the cluster key.
    #[serde(default)]
    revoked_nodes: BTreeSet<NodeId>,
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
            revoked_nodes: BTreeSet::new(),
            created: created.as_millis() as u64,
            pem: pair.map_err(io::Error::other)?.serialize_pem(),
        })
    }

    /// Returns the position in the order of preference. All nodes adopt the key that sorts first.
    fn rank(&self) -> impl Ord + '_ {
        let revoked = &self.revoked_nodes;
        (Reverse(revoked.len()), self.created, &self.pem, revoked)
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
            let (created, revoked) = header.split_once(REVOKED_INFIX).unwrap_or((header, ""));
            let ids = revoked.split_whitespace().map(|id| id.parse().map(NodeId));
            let key = AuthorityKey {
                revoked_nodes: ids.collect::<Result<_, _>>().ok()?,
                created: created.parse().ok()?,
                pem: pem.to_owned(),
            };
            key.to_key_pair().is_ok().then_some(key)
        };
        let damaged = || io::Error::new(io::ErrorKind::InvalidData, "the file is damaged");
        parse().map(Some).ok_or_else(damaged)
    }

    fn store(&self, config: &Path) -> io::Result<()> {
        let ids = Vec::from_iter(self.revoked_nodes.iter().map(|id| id.0.to_string()));
        let revoked = match ids.is_empty() {
            true => String::new(),
            false => format!("{REVOKED_INFIX}{}", ids.join(" ")),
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
    /// Derived from the state, so that the status never waits for the lock.
    is_renewal_due: AtomicBool,
}

#[derive(Default)]
struct State {
    /// `None` until the key has been loaded, created or received.
    key: Option<AuthorityKey>,
    is_file_outdated: bool,
    /// The nodes that this daemon's configuration shows as removed.
    removed_nodes: BTreeSet<NodeId>,
}

impl State {
    /// Returns `key` without the removals that this node does not know. They are forged, or the
    /// node's table has been deleted, and must not count when a node with that ID is removed later.
    fn restrict(&self, key: &AuthorityKey) -> AuthorityKey {
        AuthorityKey {
            revoked_nodes: &key.revoked_nodes & &self.removed_nodes,
            ..key.clone()
        }
    }
}

impl AuthorityStore {
    /// Returns the key, if this node has one.
    pub fn current(&self) -> Option<AuthorityKey> {
        self.state.lock().key.clone()
    }

    /// Returns true if a removed node may have the key. Never blocks.
    pub fn is_renewal_due(&self) -> bool {
        self.is_renewal_due.load(SeqCst)
    }

    fn set_key(&self, state: &mut State, key: &AuthorityKey) {
        let restricted = state.restrict(key);
        let is_due = restricted.revoked_nodes != state.removed_nodes;
        self.is_renewal_due.store(is_due, SeqCst);
        state.is_file_outdated |= restricted != *key;
        state.key = Some(restricted);
    }

    /// Sets the removed nodes, which cannot change while the daemon runs, and loads the stored key.
    /// [`AuthorityStore::flush`] then drops other removals from the file.
    pub fn open(&self, config: &Path, removed_nodes: BTreeSet<NodeId>) {
        let mut state = self.state.lock();
        if state.key.is_none() {
            self.is_renewal_due.store(!removed_nodes.is_empty(), SeqCst);
        }
        state.removed_nodes = removed_nodes;
        self.load(&mut state, config);
    }

    /// Loads the stored key, unless there is a key already or the file is unusable.
    fn load(&self, state: &mut State, config: &Path) {
        if state.key.is_none()
            && let Ok(Some(key)) = AuthorityKey::load(config)
        {
            self.set_key(state, &key);
        }
    }

    /// Durably replaces the key if a removed node may have it.
    pub fn renew(&self, config: &Path) -> Result<(), Failure> {
        if self.is_renewal_due() {
            let mut key = AuthorityKey::generate()
                .map_err(|err| build_key_failure(config, "create", &err))?;
            key.revoked_nodes = self.state.lock().removed_nodes.clone();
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
        let key = stored
            .map_or_else(AuthorityKey::generate, Ok)
            .map_err(|err| build_key_failure(config, "create", &err))?;
        state.is_file_outdated = is_new;
        self.set_key(&mut state, &key);
        Ok(state.restrict(&key))
    }

    /// Adopts another node's key if it sorts first, or if this node has no usable one. Returns true
    /// if the keys have differed. [`AuthorityStore::flush`] then stores the result.
    pub fn merge(&self, config: &Path, received: &AuthorityKey) -> bool {
        let mut state = self.state.lock();
        self.load(&mut state, config);
        let received = state.restrict(received);
        let own = state.key.clone();
        if own.as_ref().is_none_or(|own| received.rank() < own.rank())
            && received.to_key_pair().is_ok()
        {
            self.set_key(&mut state, &received);
            state.is_file_outdated = true;
        }
        own != Some(received)
    }

    /// Writes the key durably, unless the file already has it.
    pub fn flush(&self, config: &Path) -> Result<(), Failure> {
        let mut state = self.state.lock();
        if let Some(key) = state.key.as_ref().filter(|_| state.is_file_outdated) {
            key.store(config)
                .map_err(|err| build_key_failure(config, "write", &err))?;
        }
        state.is_file_outdated = false;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    /// Regression test: the key recorded only a count, which a compromised node could raise, and
    /// which remained after the table of a removed node was deleted.
    #[test]
    fn only_a_renewal_after_the_removal_revokes_a_node() {
        let dir = tempfile::tempdir().unwrap();
        let config = dir.path();
        let start_daemon = |removed: &[u16]| {
            let store = AuthorityStore::default();
            store.open(config, removed.iter().copied().map(NodeId).collect());
            store.flush(config).unwrap();
            store
        };
        let remove = |node| {
            let store = start_daemon(&[node]);
            let old = store.current().unwrap();
            assert!(store.is_renewal_due());
            store.renew(config).unwrap();
            store.merge(config, &old);
            assert!(store.current().unwrap().pem != old.pem);
            assert!(!store.is_renewal_due() && !start_daemon(&[node]).is_renewal_due());
        };
        let forged = AuthorityKey {
            revoked_nodes: (0..9).map(NodeId).collect(),
            ..AuthorityKey::generate().unwrap()
        };
        let store = start_daemon(&[]);
        store.merge(config, &forged);
        store.flush(config).unwrap();
        remove(3);
        remove(2);
        // A new node gets the ID of the deleted table.
        start_daemon(&[]);
        remove(2);
    }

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
        for (config, received) in [(first, &new), (second, &old)] {
            let store = AuthorityStore::default();
            assert!(store.merge(config, received) && !store.merge(config, &old));
            assert!(store.current() == Some(old.clone()));
        }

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
