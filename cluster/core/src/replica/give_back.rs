//! The conditions under which a node whose takeover has failed gives the primary role back.
//!
//! A give-back loses no promised write, for these reasons:
//!
//! 1. The node has acknowledged nothing since the generation that both nodes have, because it
//!    records the exposure of its storage first. Its consent applies only without that record.
//! 2. The peer has every promised write of that generation ([`Replica::can_replace`]).
//! 3. The peer starts a new generation, which only that consent can grant, and which supersedes the
//!    failed ones. From then on, the node is an ordinary outdated secondary.

use super::{DataState, Generation, Replica, has_missed_checkpoint};
use serde::{Deserialize, Serialize};

/// The writes that a replica is known to have, of those that were acknowledged while it was in
/// sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RetainedWrites {
    /// All that the `ack` mode promises.
    Promised,
    /// Only the flushed ones, because the page cache was lost.
    Flushed,
    /// None for certain, because the page cache was lost and a disk is damaged.
    Uncertain,
    /// A value of a later version.
    #[serde(other)]
    Unknown,
}

impl Replica {
    /// Returns the last generation in which the data of this replica was exposed.
    fn exposed_generation(&self) -> Option<Generation> {
        self.unexposed_since.or(self.current)
    }

    /// Returns true if this replica has only takeovers without an exposure beyond the generation
    /// whose data `peer` has.
    pub fn has_added_nothing_to(&self, peer: &Replica) -> bool {
        self.unexposed_since.is_some() && self.unexposed_since == peer.exposed_generation()
    }

    /// Returns true if this replica has every promised write that `other` has, as long as `other`
    /// exposes nothing further.
    pub fn can_replace(&self, other: &Replica) -> bool {
        let has_promised_writes = match self.retained_writes {
            Some(RetainedWrites::Promised) => true,
            // Nothing but flushes survives the loss of both page caches.
            Some(RetainedWrites::Flushed) => matches!(
                other.retained_writes,
                Some(RetainedWrites::Flushed | RetainedWrites::Uncertain)
            ),
            Some(RetainedWrites::Uncertain | RetainedWrites::Unknown) | None => false,
        };
        // A node stops being alone before its peer receives its generation.
        let predates_resync = self.alone && self.unexposed_since.is_none();
        let may_be_image = predates_resync || has_missed_checkpoint(self, other);

        self.data != DataState::Inconsistent
            && self.exposed_generation() == other.exposed_generation()
            && has_promised_writes
            && !may_be_image
            && self.find_successor_unknown_to(other).is_none()
    }

    /// Returns true if no generation has followed this replica, which is ahead of `peer`. It may
    /// have given the role back, provided that the peer has only requested that generation.
    pub(super) fn is_newest_despite_consent(&self, peer: &Replica) -> bool {
        match self.data {
            DataState::Uptodate => true,
            DataState::Inconsistent => false,
            DataState::Outdated => {
                let requested = peer.generations_requested_but_not_granted();
                self.unexposed_since.is_some()
                    && self
                        .yielded_to
                        .is_some_and(|next| requested.contains(&next))
            }
        }
    }
}

#[cfg(test)]
mod tests;
