//! The requests and responses of a key rotation (ADR 93).

use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::SocketAddr;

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
