//! Describes the pages that a resync has skipped because the primary cannot read them.

use crate::id::ObjectId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The content of the secondary for a page that the primary cannot read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PeerVersion {
    /// Data that may differ from what the primary had.
    Uncertain,
    /// Only zeros, usually because it has never received the page.
    Zeros,
    /// Nothing that it can read.
    Unreadable,
}

impl PeerVersion {
    /// Returns a sentence for the operator.
    pub fn describe(self) -> &'static str {
        match self {
            PeerVersion::Uncertain => "the secondary's version may be outdated",
            PeerVersion::Zeros => "the secondary has only zeros there",
            PeerVersion::Unreadable => "the secondary cannot read it either",
        }
    }
}

/// Unreadable pages of one directory, by file and offset.
pub type UnreadablePages = BTreeMap<(ObjectId, u64), PeerVersion>;
