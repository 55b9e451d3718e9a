//! The ordered replication connection. [`primary`] assigns sequence numbers, sends operations and
//! completes requests. [`secondary`] applies and acknowledges the operations.

pub(crate) mod flush_monitor;
pub mod in_flight;
pub mod keepalive;
pub mod mode;
pub(crate) mod prefetch;
pub mod primary;
pub mod secondary;
pub mod stall;
mod write_order;

pub use mode::Ack;

use crate::activity_log::LogPositions;
use crate::id::ObjectId;
use crate::objects::image::VolumeLayout;
use crate::os::fs_limits::FsLimits;
use crate::resync::space::Space;
use fsrepl_types::identity::Identity;
use fsrepl_types::report::{EngineReason, OpenEnum};
use serde::{Deserialize, Serialize};

use uuid::Uuid;

// The messages that two nodes exchange before the first operation.

/// The first message from the connecting node to the accepting node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Hello {
    /// Opens the ordered connection, with which a primary requests replication.
    Ordered {
        /// Identifies this connection attempt. The bulk connection carries the same value.
        session: Uuid,
        /// The metadata (identity) of the primary's replica, including its generation and sync
        /// state.
        sender: Box<Identity>,
        /// Identifies this run of the primary. Object IDs from an earlier run that were not
        /// recorded durably may be assigned again.
        incarnation: Uuid,
        /// True if the primary's host crashed while the pair was in sync.
        lost_power: bool,
        /// The time without traffic after which each side considers the other lost, in
        /// milliseconds.
        timeout_ms: u64,
        /// One element for each directory of `sender`, in the same order.
        directories: Vec<DirectoryHello>,
        /// The current size of each directory, or nothing if it was not measured.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        sizes: Vec<Space>,
    },
    /// Opens the session's second (bulk) connection, which carries resync and verify queries.
    Bulk { session: Uuid },
}

/// The part of a [`Hello`] that concerns one directory.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DirectoryHello {
    /// The ID high-water mark. Objects with higher IDs are entirely dirty.
    pub id_high_water: ObjectId,
    /// The patterns of names that are not replicated.
    pub exclude: Vec<String>,
    /// A summary of the primary's activity log: the objects that the resync may overwrite.
    pub dirty: Vec<(u64, u64)>,
    /// The limits of the sender's file system, or `None` if it could not determine them.
    #[serde(default)]
    pub limits: Option<FsLimits>,
    /// Set if the directory is a block volume.
    #[serde(default)]
    pub volume: Option<VolumeLayout>,
    /// The evidence by which a disk that was restored from an image is recognised.
    #[serde(default)]
    pub log_positions: LogPositions,
}

/// The accepting node's response when it admits the primary.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Welcome {
    /// The reason why the primary was accepted, for the operator.
    pub reason: String,
    /// The stable reason code.
    pub code: OpenEnum<EngineReason>,
    /// The session number. The secondary has recorded it, and the primary must record it before
    /// doing anything else.
    pub session: u64,
    /// The ID of the secondary's replica, by which the primary recognises it later.
    pub node: Uuid,
    /// One element for each directory of the [`Hello`].
    pub directories: Vec<DirectoryWelcome>,
    /// True if the secondary is short of space, and needs the sizes in the next [`Hello`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_sizes: bool,
}

/// The part of a [`Welcome`] that concerns one directory.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct DirectoryWelcome {
    /// The extent of the comparison that the resync must make.
    pub compare: Compare,
    /// The secondary's next free object ID. All lower IDs are in use there.
    pub next: ObjectId,
    /// The limits of the sender's file system, or `None` if it could not determine them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits: Option<FsLimits>,
}

/// The extent of the comparison in a resync, in increasing order of cost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Compare {
    /// Only the regions that are dirty in either node's activity log.
    Changed,
    /// All names and attributes, and the content of files whose size or modification time differs.
    Attributes,
    /// All names, attributes and content.
    Content,
}

/// The accepting node's response when it rejects the primary. It is sent as the text of the
/// refusal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    /// The reason, for the operator.
    pub reason: String,
    /// The stable reason code.
    pub code: OpenEnum<EngineReason>,
    /// The suggested next step.
    pub hint: String,
}

impl Refusal {
    pub fn to_text(&self) -> String {
        serde_json::to_string(self).unwrap_or_else(|_| self.reason.clone())
    }

    /// Parses a refusal. Text that is not JSON becomes the reason, with the code `refused`.
    pub fn from_text(text: &str) -> Refusal {
        serde_json::from_str(text).unwrap_or_else(|_| Refusal {
            reason: text.to_owned(),
            code: EngineReason::Refused.into(),
            hint: String::new(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: a `Welcome` whose next free object ID was out of range made the primary
    /// assign the same ID to all new files.
    #[test]
    fn welcome_with_out_of_range_id_is_rejected() {
        let welcome = |next| Welcome {
            directories: vec![DirectoryWelcome {
                compare: Compare::Changed,
                next: ObjectId(next),
                limits: None,
            }],
            ..Welcome::default()
        };
        let read = |next| crate::op::decode::<Welcome>(&crate::op::encode(&welcome(next)));
        assert_eq!(read(1000).unwrap().directories[0].next, ObjectId(1000));
        assert!(
            read(u64::MAX - 1)
                .unwrap_err()
                .to_string()
                .contains("is not a valid object ID")
        );
    }

    #[test]
    fn refusal_round_trips_through_text() {
        let refusal = Refusal {
            reason: "a \"quoted\" reason".into(),
            code: EngineReason::Busy.into(),
            hint: "wait".into(),
        };
        assert_eq!(Refusal::from_text(&refusal.to_text()), refusal);
        assert_eq!(Refusal::from_text("plain reason").reason, "plain reason");
    }
}
