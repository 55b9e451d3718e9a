//! The ordered connection of a pair: [`primary`] numbers, sends and completes operations, [`secondary`]
//! applies and acknowledges them.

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
    fn push(&self, op: &Op<'_>, flush: bool) -> Option<Seq> {
        Primary::push(self, op, flush)
    }

    fn push_out(&self) -> bool {
        Primary::push_out(self)
    }

    fn given(&self) -> Seq {
        Primary::given(self)
    }

    fn wait_applied(&self, seq: Seq) -> bool {
        Primary::wait_applied(self, seq)
    }

    fn runs(&self, epoch: u32) -> bool {
        self.mode() == Mode::Syncing(epoch)
    }
}

// What two nodes tell each other before the first operation.

/// Connector to acceptor.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Hello {
    /// The ordered connection: a primary wants to replicate.
    Ordered {
        /// Of this attempt; the bulk connection names it too.
        session: Uuid,
        /// Who the primary is.
        #[serde(with = "crate::identity::flags::on_wire")]
        sender: Box<Identity>,
        /// Of this run of the primary: ids that it gave earlier and nobody noted durably may be given again.
        incarnation: Uuid,
        /// Objects with higher ids may differ in everything.
        floor: ObjectId,
        /// Its machine went down while the pair was in sync.
        lost_power: bool,
        /// What stays local.
        exclude: Vec<String>,
        /// Silence after which each side counts the other as lost, in milliseconds.
        timeout_ms: u64,
        /// A summary of the primary's activity log: the objects that the resync may overwrite.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        dirty: Vec<(u64, u64)>,
    },
    /// The bulk connection of that session.
    Bulk { session: Uuid },
}

/// Acceptor to connector, when it agrees.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Welcome {
    /// Why, in the operator's words.
    pub reason: String,
    /// The same, stable.
    pub code: String,
    /// What has to be compared.
    pub compare: Compare,
    /// Number of this session: noted there, to be noted by the primary before anything else.
    pub session: u64,
    /// Ids below are taken on this side.
    pub next: ObjectId,
    /// This side's replica, so that the primary knows it again.
    #[serde(default)]
    pub node: Uuid,
}

/// What a resync compares.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Compare {
    /// What either side's change tracking names.
    Changed,
    /// Names and attributes of everything; content where size or modification time differ.
    Attributes,
    /// Everything.
    Content,
}

/// Acceptor to connector, when it does not: travels as the text of the refusal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    /// In the operator's words.
    pub reason: String,
    /// Stable.
    pub code: String,
    /// What to do next.
    pub cure: String,
}

impl Refusal {
    pub fn to_text(&self) -> String {
        serde_json::to_string(self).unwrap_or_else(|_| self.reason.clone())
    }

    /// From text, whoever wrote it.
    pub fn from_text(text: &str) -> Refusal {
        serde_json::from_str(text).unwrap_or_else(|_| Refusal {
            reason: text.to_owned(),
            code: "refused".into(),
            cure: String::new(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Welcomes with such a number made the primary give one id to all new files.
    #[test]
    fn a_welcome_with_ids_that_nobody_reaches_is_none() {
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
                .contains("is the id of no object")
        );
    }

    #[test]
    fn a_refusal_survives_as_text() {
        let refusal = Refusal {
            reason: "a \"quoted\" reason".into(),
            code: "busy".into(),
            cure: "wait".into(),
        };
        assert_eq!(Refusal::from_text(&refusal.to_text()), refusal);
        assert_eq!(Refusal::from_text("older words").reason, "older words");
    }
}
