//! The version of a stored JSON object.

use serde::Deserialize;

/// The only key that all versions of a format have. It is read first, so that an object of a later
/// version is not taken for a damaged one.
#[derive(Debug, Deserialize)]
pub struct Version {
    pub schema: u64,
}
