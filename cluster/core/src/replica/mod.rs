//! The summary of a replica that failover decisions use and that daemons exchange.
//!
//! A [`Replica`] is derived from the replica's durable metadata ([`Identity`]) and never modified
//! directly.

mod elect;
#[cfg(test)]
mod fixture;
mod give_back;

#[cfg(test)]
mod tests;

pub use elect::{
    Candidate, Election, NoWinnerReason, Relation, compare_generation_histories, elect_primary,
};
pub use fsrepl_types::identity::{Identity, LeaseHolder, Role, Side};
pub use fsrepl_types::report::DataState;
pub use give_back::RetainedWrites;

use fsrepl_types::identity::{Activity, Origin};
use fsrepl_types::limits::IDENTITY_PINNED;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The ID of one period in the history of the data. A new generation starts whenever a node
/// continues without its peer.
pub type Generation = Uuid;

/// The number of previous generations that are retained.
pub const MAX_HISTORY: usize = 64;

/// A previous generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastGeneration {
    /// The ID of the generation.
    pub generation: Generation,
    /// True if this node was its primary.
    pub was_primary: bool,
}

/// The state of a node's copy of the data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    /// The current generation, or `None` until the initial sync has completed.
    pub current: Option<Generation>,
    /// The previous generations, newest first. Generations that were requested and then abandoned
    /// are included, so that they are not mistaken for a diverged history.
    pub history: Vec<PastGeneration>,
    /// The state of the data.
    pub data: DataState,
    /// The node's last role in the current generation.
    pub role: Role,
    /// True if this node has continued degraded, so that no other node has the writes that it
    /// acknowledged since.
    pub alone: bool,
    /// True after a clean shutdown, when all data is on both disks.
    pub clean: bool,
    /// True if this copy cannot have lost an acknowledged write that was only in the page cache.
    pub has_all_acked_writes: bool,
    /// True if the host has rebooted since it entered the current generation, so the disk may have
    /// been rolled back.
    pub rebooted: bool,
    /// A generation that has been requested and not yet granted or refused.
    pub intent: Option<Generation>,
    /// Generations that were requested and then abandoned.
    pub abandoned_intents: Vec<Generation>,
    /// The generation that this node allowed the peer to start without it, which made this copy
    /// outdated.
    pub yielded_to: Option<Generation>,
    /// The holder of the failover lease, which may start the next generation.
    pub lease_holder: LeaseHolder,
    /// True if the module is configured without data on this node
    /// ([`crate::failover::Policy::adjust_for_arbitration`]).
    #[serde(
        rename = "dataless",
        default,
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub is_dataless: bool,
    /// True if the node has a replica but cannot read its metadata, for example because no disk is
    /// mounted. The other fields then have their defaults, and the replica may be the newest.
    #[serde(
        rename = "unreadable",
        default,
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub is_unreadable: bool,
    /// True if the metadata is known, but the replica cannot be used at present.
    #[serde(
        rename = "unavailable",
        default,
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub is_unavailable: bool,
    /// True if an operator has forced this node's promotion, and the pair has not been in sync
    /// since.
    #[serde(rename = "forced", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_forced: bool,
    /// The number of the last checkpoint, which orders the replicas of one generation. The
    /// secondary records it first. `None` if it is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoint: Option<u64>,
    /// See [`Identity::unexposed_since`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unexposed_since: Option<Generation>,
    /// The writes that this replica still has if it takes the role back. `None` for a version that
    /// never does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retained_writes: Option<RetainedWrites>,
}

impl Default for Replica {
    fn default() -> Replica {
        Replica {
            current: None,
            history: Vec::new(),
            data: DataState::Inconsistent,
            role: Role::None,
            alone: false,
            clean: false,
            has_all_acked_writes: true,
            rebooted: false,
            intent: None,
            abandoned_intents: Vec::new(),
            yielded_to: None,
            lease_holder: LeaseHolder::Peer,
            is_dataless: false,
            is_unreadable: false,
            is_unavailable: false,
            is_forced: false,
            checkpoint: None,
            unexposed_since: None,
            retained_writes: None,
        }
    }
}

impl Replica {
    /// Returns true if `generation` is the current generation or is in the history.
    pub fn has_generation(&self, generation: Generation) -> bool {
        self.current == Some(generation)
            || self
                .history
                .iter()
                .any(|past| past.generation == generation)
    }

    /// Returns the generations that `peer` supersedes if this node consents to its request. These
    /// include the ones in which this node has continued without the peer, but has stored nothing.
    pub fn generations_superseded_by(&self, peer: &Replica) -> Vec<Generation> {
        let mut superseded = self.generations_requested_but_not_granted();
        let shared = if self.is_dataless && peer.is_dataless {
            peer.current
        } else if self.has_added_nothing_to(peer) {
            self.unexposed_since
        } else {
            return superseded;
        };

        if !self.current.is_some_and(|own| peer.has_generation(own)) {
            let lineage = self.current_and_past_generations().into_iter();
            superseded.extend(
                lineage
                    .take_while(|&generation| Some(generation) != shared)
                    .filter(|&generation| !peer.has_generation(generation)),
            );
        }
        superseded
    }

    /// Returns the current generation and the previous ones, newest first.
    pub fn current_and_past_generations(&self) -> Vec<Generation> {
        self.current
            .into_iter()
            .chain(self.history.iter().map(|past| past.generation))
            .collect()
    }

    /// Returns every generation that this node has requested, and not obtained, since the current
    /// one started.
    pub fn generations_requested_but_not_granted(&self) -> Vec<Generation> {
        self.abandoned_intents
            .iter()
            .copied()
            .chain(self.intent)
            .collect()
    }

    /// Returns true if this node has been in `generation`, or has requested or superseded it.
    pub fn knows_generation(&self, generation: Generation) -> bool {
        self.has_generation(generation)
            || self.intent == Some(generation)
            || self.abandoned_intents.contains(&generation)
    }

    /// Returns how many more checkpoints `peer` has recorded, or 0 if either number is unknown. A
    /// running primary is at most one behind.
    pub fn checkpoints_behind(&self, peer: &Replica) -> u64 {
        let numbers = self.checkpoint.zip(peer.checkpoint);
        numbers.map_or(0, |(own, other)| other.saturating_sub(own))
    }

    /// Returns the generation that outdated this replica if `peer` has no record of it.
    ///
    /// A node records its request before it sends it. A peer without that record is therefore a
    /// clone or a restored image of the node that made the request.
    pub fn find_successor_unknown_to(&self, peer: &Replica) -> Option<Generation> {
        // A full history loses its oldest entries first, except for `base` and the pinned ones, so
        // this many of the newest generations have no gaps.
        const GAPLESS_GENERATIONS: usize = MAX_HISTORY - IDENTITY_PINNED;
        let (current, successor) = (self.current?, self.yielded_to?);
        let mut recent = peer.current_and_past_generations();
        recent.truncate(GAPLESS_GENERATIONS);
        (recent.contains(&current) && !peer.knows_generation(successor)).then_some(successor)
    }

    /// Derives the summary from the replica's durable metadata, `identity`. `boot` is the current
    /// boot ID, which reveals a reboot. `durable` is true if acknowledged writes are on disk (`ack
    /// = "disk"`).
    pub fn from_identity(identity: &Identity, boot: &str, durable: bool) -> Replica {
        let current = Some(identity.current).filter(|generation| !generation.is_nil());
        let past = |&generation: &Generation| PastGeneration {
            generation,
            was_primary: identity.primary_generations.contains(&generation),
        };
        // A primary records the `ack` mode (acknowledge from memory or from disk) in which it ran,
        // so that changing the configuration later cannot hide that writes were lost.
        let has_all_acked_writes = !identity.has_lost_page_cache(boot)
            || durable && identity.state.role() != Role::Primary;
        // A node that is alone has all of its own writes, but may lack earlier ones.
        let state = identity.state_accounting_for_reboot(boot);
        let lacks_earlier_writes =
            state.has_run_degraded() && state.origin().may_lack_writes() && !durable;
        let retained_writes = if has_all_acked_writes && !lacks_earlier_writes {
            RetainedWrites::Promised
        } else {
            RetainedWrites::Flushed
        };

        Replica {
            current,
            history: identity.history.iter().map(past).collect(),
            data: if current.is_none() {
                DataState::Inconsistent
            } else {
                identity.data_state()
            },
            role: identity.state.role(),
            alone: identity.state.has_run_degraded(),
            clean: matches!(identity.state.last_activity(), Some(Activity::Clean(_))),
            has_all_acked_writes,
            rebooted: identity.boot_id != boot,
            intent: identity.intent,
            abandoned_intents: identity.abandoned_intents.clone(),
            yielded_to: identity.yielded_to,
            lease_holder: identity.lease_holder,
            is_dataless: false,
            is_unreadable: false,
            is_unavailable: false,
            is_forced: identity.state.has_run_degraded()
                && identity.state.origin() == Origin::Forced,
            checkpoint: Some(identity.checkpoint),
            unexposed_since: identity.unexposed_since,
            retained_writes: Some(retained_writes),
        }
    }
}

/// Returns true if `local` may lack a checkpoint that `remote` completed in the same generation.
///
/// A crash during a checkpoint leaves the primary one behind, which cannot be distinguished from a
/// disk image. The secondary is then at least as good, unless the primary has kept its page cache
/// or has stopped cleanly.
fn has_missed_checkpoint(local: &Replica, remote: &Replica) -> bool {
    let has_crashed = (local.rebooted || !local.has_all_acked_writes) && !local.clean;
    match local.checkpoints_behind(remote) {
        0 => false,
        1 => has_crashed,
        // An asynchronous primary is compared as if it had not crashed. A secondary with its page
        // cache is never an image, but its engine may have stopped reporting.
        _ => has_crashed || local.role == Role::Primary,
    }
}
