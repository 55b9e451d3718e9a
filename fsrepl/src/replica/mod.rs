//! The ordered replication connection. [`primary`] assigns sequence numbers, sends operations and
//! completes requests. [`secondary`] applies and acknowledges the operations.

mod in_flight;
pub mod keepalive;
pub mod mode;
pub mod primary;
pub mod secondary;
pub mod write_order;

pub use mode::Ack;

use crate::id::{ObjectId, Seq};
use crate::identity::Identity;
use crate::op::Op;
use crate::resync::ResyncStream;
use primary::{Mode, Primary};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use uuid::Uuid;

impl ResyncStream for Arc<Primary> {
    fn send_op(&self, op: &Op<'_>, flush: bool) -> Option<Seq> {
        Primary::send_resync_op(self, op, flush)
    }

    fn flush_pending(&self) -> bool {
        Primary::flush_queue(self)
    }

    fn last_seq(&self) -> Seq {
        Primary::last_session_seq(self)
    }

    fn wait_applied(&self, seq: Seq) -> bool {
        Primary::wait_applied(self, seq)
    }

    fn is_session_active(&self, epoch: u32) -> bool {
        self.mode() == Mode::Syncing(epoch)
    }
}

// The messages that two nodes exchange before the first operation.

/// The first message from the connecting node to the accepting node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Hello {
    /// Opens the ordered connection, with which a primary requests replication.
    Ordered {
        /// Identifies this connection attempt. The bulk connection carries the same value.
        session: Uuid,
        /// The primary's identity.
        #[serde(with = "crate::identity::flags::on_wire")]
        sender: Box<Identity>,
        /// Identifies this run of the primary. Object IDs from an earlier run that were not
        /// recorded durably may be assigned again.
        incarnation: Uuid,
        /// The ID high-water mark. Objects with higher IDs are entirely dirty.
        #[serde(rename = "floor")]
        id_high_water: ObjectId,
        /// True if the primary's host crashed while the pair was in sync.
        lost_power: bool,
        /// The patterns of names that are not replicated.
        exclude: Vec<String>,
        /// The time without traffic after which each side considers the other lost, in
        /// milliseconds.
        timeout_ms: u64,
        /// A summary of the primary's activity log: the objects that the resync may overwrite.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        dirty: Vec<(u64, u64)>,
    },
    /// Opens the bulk connection of the given session.
    Bulk { session: Uuid },
}

/// The accepting node's response when it admits the primary.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Welcome {
    /// The reason for the decision, for the operator.
    pub reason: String,
    /// The stable reason code.
    pub code: String,
    /// The extent of the comparison that the resync must make.
    pub compare: Compare,
    /// The session number. The secondary has recorded it, and the primary must record it before
    /// doing anything else.
    pub session: u64,
    /// The secondary's next free object ID. All lower IDs are in use there.
    pub next: ObjectId,
    /// The ID of the secondary's replica, by which the primary recognises it later.
    #[serde(default)]
    pub node: Uuid,
}

/// The extent of the comparison in a resync.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
    pub code: String,
    /// The suggested next step.
    #[serde(rename = "cure")]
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
            code: "refused".into(),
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
            reason: String::new(),
            code: String::new(),
            compare: Compare::Changed,
            session: 1,
            next: ObjectId(next),
            node: Uuid::nil(),
        };
        let read = |next| crate::op::decode::<Welcome>(&crate::op::encode(&welcome(next)));
        assert_eq!(read(1000).unwrap().next, ObjectId(1000));
        assert!(
            read(u64::MAX - 1)
                .unwrap_err()
                .contains("is not a valid object ID")
        );
    }

    #[test]
    fn refusal_round_trips_through_text() {
        let refusal = Refusal {
            reason: "a \"quoted\" reason".into(),
            code: "busy".into(),
            hint: "wait".into(),
        };
        assert_eq!(Refusal::from_text(&refusal.to_text()), refusal);
        assert_eq!(Refusal::from_text("plain reason").reason, "plain reason");
    }
}
