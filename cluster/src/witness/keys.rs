//! The witness's side of `understudy key rotate --witness`.
//!
//! The key directory is read-only, so the differences from its files are stored in the state
//! directory. The witness generates each new key. A client therefore cannot choose the ID of
//! another cluster's key.

use cluster_api::keys::{KeyFingerprints, KeyRequest};
use fsrepl_net::wire::{Key, KeyRing};
use serde::{Deserialize, Serialize};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use uuid::Uuid;

/// The name of the file in the state directory.
const ROTATIONS_FILE: &str = "rotated-keys";
/// The version of its format.
const SCHEMA: u32 = 1;

/// The response to a [`KeyRequest`]. It does not implement `Debug`, because it may hold a secret.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyResponse {
    /// The request was carried out, and its result is durable.
    Keys {
        /// The keys that the witness accepts, oldest first.
        accepted: KeyFingerprints,
        /// The generated key, as a line of a key file.
        added: Option<String>,
    },
    /// The witness does not have the keys that the request names.
    Conflict,
    /// The cluster has sent too many of these requests recently.
    Throttled,
}

/// Encodes a request for the wire.
pub fn encode_key_request(request: &KeyRequest) -> Vec<u8> {
    super::encode(request)
}

/// Decodes a request. Returns `None` if it is too large, malformed or of another version.
pub fn decode_key_request(bytes: &[u8]) -> Option<KeyRequest> {
    (bytes.len() <= super::MAX_QUERY_BYTES).then(|| super::decode(bytes))?
}

impl KeyResponse {
    /// Encodes the response for the wire.
    pub fn encode(&self) -> Vec<u8> {
        super::encode(self)
    }

    /// Decodes a response. Returns `None` if it is malformed or of another version.
    pub fn decode(bytes: &[u8]) -> Option<KeyResponse> {
        super::decode(bytes)
    }
}

/// The differences between one key file and the keys that the witness accepts for its cluster.
#[derive(Clone, Serialize, Deserialize)]
struct Rotation {
    /// The IDs of the keys in the file at the last rotation. This entry applies as long as the file
    /// has one of them, so replacing the file revokes the added keys too.
    file_keys: Vec<Uuid>,
    /// Those of `file_keys` that are no longer accepted.
    retired: Vec<Uuid>,
    /// The additional keys, as lines of a key file.
    added: Vec<String>,
}

impl Rotation {
    fn applies_to(&self, file: &KeyRing) -> bool {
        file.iter()
            .any(|key| self.file_keys.contains(&read_id(key)))
    }

    fn added_keys(&self) -> impl Iterator<Item = Key> {
        self.added.iter().filter_map(|line| Key::from_line(line))
    }
}

#[derive(Serialize, Deserialize)]
struct RotationsFile {
    schema: u32,
    rotations: Vec<Rotation>,
}

/// The key rotations of all clusters.
pub struct RotationStore {
    path: PathBuf,
    rotations: Vec<Rotation>,
}

impl RotationStore {
    /// Loads the rotations from the state directory.
    ///
    /// # Errors
    /// The file is unreadable or invalid. Ignoring it would make retired keys valid again.
    pub fn open(state: &Path) -> io::Result<RotationStore> {
        let path = state.join(ROTATIONS_FILE);
        let mut bytes = Vec::new();
        let read = std::fs::File::open(&path).and_then(|file| {
            file.take(crate::net::limits::MAX_RECORD_BYTES)
                .read_to_end(&mut bytes)
        });
        let rotations = match read {
            Ok(_) => decode_rotations(&bytes).ok_or_else(|| {
                io::Error::other(format!(
                    "the file {ROTATIONS_FILE} is damaged or from a newer version (copy the \
                     current witness key of each cluster into the key directory, and remove it)"
                ))
            })?,
            Err(err) if err.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(err) => return Err(err),
        };
        Ok(RotationStore { path, rotations })
    }

    /// Returns the keys that are accepted for the cluster with this key file, oldest first. Returns
    /// `None` if there are none or too many.
    pub fn find_accepted_keys(&self, file: &KeyRing) -> Option<KeyRing> {
        let Some(rotation) = self
            .rotations
            .iter()
            .find(|rotation| rotation.applies_to(file))
        else {
            return Some(file.clone());
        };
        let kept = file
            .iter()
            .filter(|key| !rotation.retired.contains(&read_id(key)));
        let added = rotation
            .added_keys()
            .filter(|key| file.find(&key.id).is_none());
        KeyRing::new(kept.cloned().chain(added).collect())
    }

    /// Durably records the keys that are accepted for the cluster with this key file.
    pub fn store(&mut self, file: &KeyRing, accepted: &KeyRing) -> io::Result<()> {
        let is_replaced = |rotation: &Rotation| {
            rotation.applies_to(file)
                || rotation
                    .added_keys()
                    .any(|key| file.find(&key.id).is_some())
        };
        let mut rotations = self.rotations.clone();
        rotations.retain(|rotation| !is_replaced(rotation));
        let retired = file.iter().filter(|key| accepted.find(&key.id).is_none());
        let added = accepted.iter().filter(|key| file.find(&key.id).is_none());
        rotations.push(Rotation {
            file_keys: file.iter().map(read_id).collect(),
            retired: retired.map(read_id).collect(),
            added: added.map(|key| key.to_line().to_string()).collect(),
        });
        let content = RotationsFile {
            schema: SCHEMA,
            rotations,
        };
        fsrepl::os::durable::replace_file(&self.path, &serde_json::to_vec(&content)?)?;
        self.rotations = content.rotations;
        Ok(())
    }
}

fn decode_rotations(bytes: &[u8]) -> Option<Vec<Rotation>> {
    let file: RotationsFile = serde_json::from_slice(bytes).ok()?;
    let is_valid = |rotation: &Rotation| rotation.added_keys().count() == rotation.added.len();
    (file.schema == SCHEMA && file.rotations.iter().all(is_valid)).then_some(file.rotations)
}

fn read_id(key: &Key) -> Uuid {
    Uuid::from_bytes(key.id)
}
