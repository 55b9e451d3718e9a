//! Arbitration: deciding which node may continue without the other.
//!
//! Exactly one party holds the failover lease, which is the right to start the next generation
//! ([`crate::replica::LeaseHolder`]). It is either the primary, or the quorum, which grants it to
//! one node. The lease is always released before it is acquired elsewhere ([`lease`]). A node
//! requests permission with a [`LeadRequest`], and its peer gives it irrevocably with
//! [`decide_consent_to_peer_request`].

pub mod fence;
pub mod lease;
pub mod probe;
mod request;
#[cfg(test)]
mod tests;
pub mod tiebreaker;
pub mod witness;

pub use request::{
    ArbitrationEvent, ArbitrationMessage, ConsentRequest, ConsentResponse, Granter, LeadDecision,
    LeadRefusal, LeadRequest, build_witness_claim_for_current_generation,
    decide_consent_to_peer_request,
};

use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The time at which the requesting node lost contact with its peer, as far as it is known.
#[derive(Clone, Copy, Debug, Default)]
pub struct PeerLoss {
    /// True if contact may have been lost long before this node noticed, so that the peer may
    /// already have continued alone.
    pub is_late: bool,
    /// A lower bound of the time since the last contact with the peer.
    pub since_contact: Duration,
}

/// The mechanism that arbitrates between two nodes that have lost contact.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum QuorumKind {
    /// No quorum, by the administrator's choice. Unless fencing takes its place, both partitioned
    /// nodes continue, and the split brain is resolved by rule when they reconnect.
    None,
    /// The default for a module with data. The failover lease stays with the primary, so only an
    /// operator can promote the secondary without its consent.
    Operator,
    /// A witness that records which node it has allowed to continue: either `understudy witness`,
    /// or an etcd cluster that stores the same records.
    Witness,
    /// An address that responds to pings. It is weaker than a witness because it keeps no records.
    /// If both nodes can reach it but not each other, both continue.
    Tiebreaker,
}

impl QuorumKind {
    /// Returns true if the quorum records which node it has allowed to continue, and therefore
    /// allows only one of two competing nodes.
    pub fn remembers_which_node_may_be_primary(self) -> bool {
        self == QuorumKind::Witness
    }

    /// Returns true if there is a third party to query.
    pub fn has_third_party(self) -> bool {
        matches!(self, QuorumKind::Witness | QuorumKind::Tiebreaker)
    }

    /// Returns a noun phrase for use in messages.
    pub fn description(self) -> &'static str {
        match self {
            QuorumKind::None | QuorumKind::Operator => "no quorum",
            QuorumKind::Witness => "the witness",
            QuorumKind::Tiebreaker => "the tiebreaker address",
        }
    }
}
