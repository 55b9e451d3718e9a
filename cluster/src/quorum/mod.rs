//! Who may go on without the other: the questions, the answers, and the witness that remembers.
//!
//! Exactly one holds the right to begin the generation after the current one ([`crate::replica::Right`]): the primary, or
//! whom the quorum grants it. It is passed on by giving up before taking ([`lease`]), asked for by [`LeadRequest`], given away
//! for good by [`consent`].

mod ask;
pub mod fence;
pub mod lease;
#[cfg(test)]
mod tests;
pub mod witness;

pub use ask::{
    Answer, AskEvent, AskSend, Granter, LeadDecision, LeadRefusal, LeadRequest, PeerQuestion,
    consent, notice,
};

use serde::{Deserialize, Serialize};

/// What decides between two nodes that have lost each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum QuorumKind {
    /// Nothing: isolated nodes both go on, and it is resolved by rule when they meet.
    None,
    /// Remembers who was granted what: our own small process, or an etcd that holds its records.
    Witness,
    /// An address that answers pings. Weaker: it remembers nothing, so where both reach it and not each other, both
    /// go on.
    Tiebreaker,
}

impl QuorumKind {
    /// It remembers what it granted, so that it grants once.
    pub fn remembers(self) -> bool {
        self == QuorumKind::Witness
    }

    /// For sentences.
    pub fn words(self) -> &'static str {
        match self {
            QuorumKind::None => "nobody",
            QuorumKind::Witness => "the witness",
            QuorumKind::Tiebreaker => "the tiebreaker address",
        }
    }
}
