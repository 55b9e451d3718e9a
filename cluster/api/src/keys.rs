//! The requests and responses of a key rotation.

use fsrepl_net::limits::MAX_KEYS;
use fsrepl_net::wire::{Key, KeyRing};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::SocketAddr;

/// The key that a rotation replaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum KeyKind {
    /// The key with which the nodes authenticate each other.
    Cluster,
    /// The key with which the nodes and the witness authenticate each other.
    Witness,
}

impl KeyKind {
    /// Returns the operation in the errors of a rotation.
    pub fn operation(self) -> &'static str {
        match self {
            KeyKind::Cluster => "cannot rotate the cluster key",
            KeyKind::Witness => "cannot rotate the witness key",
        }
    }
}

/// A key with its secret, as a line of a key file. `Debug` does not print it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SecretKey(pub String);

impl fmt::Debug for SecretKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretKey(..)")
    }
}

/// A change of one node's cluster keys or witness keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyUpdate {
    /// The keys that the node must have now. Otherwise it refuses the change.
    pub expected: KeyFingerprints,
    /// The fingerprints of the keys that it has afterwards, in their new order.
    pub order: Vec<String>,
    /// The key in `order` that the node does not have yet, if any.
    #[serde(default)]
    pub added: Option<SecretKey>,
}

impl KeyUpdate {
    /// Returns the ring that this update makes of `ring`, or `None` if it does not apply
    /// to that ring.
    pub fn apply(&self, ring: &KeyRing) -> Option<KeyRing> {
        if compute_ring_fingerprints(ring) != self.expected {
            return None;
        }
        let added = self.added.as_ref().and_then(|key| Key::from_line(&key.0));
        let find = |fingerprint: &String| {
            let mut keys = ring.iter().chain(&added);
            keys.find(|key| compute_key_fingerprint(key) == *fingerprint)
        };
        let keys = self
            .order
            .iter()
            .map(|fingerprint| find(fingerprint).cloned());
        KeyRing::new(keys.collect::<Option<_>>()?)
    }
}

/// A request to the witness about the keys of the client's cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyRequest {
    /// Changes nothing.
    ListKeys,
    /// Generates a key, and accepts it in addition to the others.
    AddKey {
        /// The fingerprints of the keys that the nodes use. If there are too many keys, the oldest
        /// other one is dropped.
        in_use: Vec<String>,
    },
    /// Stops accepting all keys except that of this connection.
    RetireKeys {
        /// The keys that the witness must accept now. Otherwise another rotation has begun.
        expected: KeyFingerprints,
    },
}

impl KeyRequest {
    /// Returns the keys that are accepted after this request, or `None` if it does not apply to
    /// `accepted`. `client` is the key of the connection, and `generated` is an unused key.
    pub fn apply(&self, accepted: &KeyRing, client: &Key, generated: &Key) -> Option<KeyRing> {
        let fingerprints = compute_ring_fingerprints(accepted);
        match self {
            KeyRequest::ListKeys => Some(accepted.clone()),
            KeyRequest::AddKey { in_use } => {
                if !in_use.iter().all(|used| fingerprints.contains(used)) {
                    return None;
                }
                // A newer unused key may belong to a rotation that is still running.
                let mut keys: Vec<Key> = accepted.iter().cloned().collect();
                while keys.len() >= MAX_KEYS {
                    let is_unused = |key: &Key| {
                        key != client && !in_use.contains(&compute_key_fingerprint(key))
                    };
                    keys.remove(keys.iter().position(is_unused)?);
                }
                keys.push(generated.clone());
                KeyRing::new(keys)
            }
            KeyRequest::RetireKeys { expected } => {
                KeyRing::new(vec![client.clone()]).filter(|_| *expected == fingerprints)
            }
        }
    }
}

/// The keys of the witness after a [`KeyRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WitnessKeys {
    /// The keys that it accepts, oldest first.
    pub accepted: KeyFingerprints,
    /// The key that it has generated.
    pub added: Option<SecretKey>,
}

/// The cluster keys or witness keys that a node's key file, daemon and engines all have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeKeys {
    pub schema: u32,
    pub keys: KeyFingerprints,
    /// In an inspection, a mirror that is neither stopped nor in sync over a connection with the
    /// current settings.
    #[serde(default)]
    pub unsettled_module: Option<String>,
    /// The address of the witness that the node uses, if any.
    #[serde(default)]
    pub witness: Option<SocketAddr>,
}

/// The response to [`super::Request::KeyRotate`] and [`super::Request::WitnessKeyRotate`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRotation {
    pub schema: u32,
    /// The nodes whose key was replaced, or would be in a dry run.
    pub nodes: Vec<String>,
    /// The fingerprint of the new key, or `None` in a dry run.
    pub fingerprint: Option<String>,
}

/// Identifies the keys of a ring in their order. The keys cannot be derived from it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyFingerprints(Vec<String>);

impl KeyFingerprints {
    /// Returns the fingerprint of the key for new connections, or `None` if a peer sent no keys.
    pub fn first(&self) -> Option<&str> {
        self.0.first().map(String::as_str)
    }

    /// Returns true if the ring has the key with this fingerprint.
    pub fn contains(&self, fingerprint: &str) -> bool {
        self.0.iter().any(|other| other == fingerprint)
    }
}

impl From<Vec<String>> for KeyFingerprints {
    fn from(fingerprints: Vec<String>) -> KeyFingerprints {
        KeyFingerprints(fingerprints)
    }
}

/// Returns the fingerprints of the keys in `ring`.
pub fn compute_ring_fingerprints(ring: &KeyRing) -> KeyFingerprints {
    Vec::from_iter(ring.iter().map(compute_key_fingerprint)).into()
}

/// Returns 16 hexadecimal digits that identify the ID and the secret of `key`.
pub fn compute_key_fingerprint(key: &Key) -> String {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&key.id);
    hasher.update(&key.derive_secret("understudy key fingerprint 1"));
    hasher.finalize().to_hex()[..16].to_owned()
}
