//! The summary of a replica that failover decisions use and that daemons exchange.
//!
//! A [`Replica`] is derived from the durable [`Identity`] and never modified directly.

mod elect;
#[cfg(test)]
mod fixture;
mod group;
#[cfg(test)]
mod tests;

pub use elect::{Candidate, Leader, NoLeader, Relation, elect, relation};
pub use fsrepl::node::identity::{Identity, Right, Role, Side};
pub use fsrepl::report::Data;
pub use group::together;

use fsrepl::node::identity::Activity;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// One history of the data. A new one begins whenever a node goes on without the other.
pub type Generation = Uuid;

/// Former generations that are remembered.
pub const HISTORY: usize = 64;
/// Intents that came to nothing and are remembered until the next generation. Each needs a lost peer, so there are few.
pub const TRIED: usize = 16;

/// A generation of the past.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Past {
    /// Which.
    pub generation: Generation,
    /// This node was the primary of it.
    pub led: bool,
}

/// What a node knows of its own data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    /// The generation; none before the first copy is complete.
    pub current: Option<Generation>,
    /// Newest first; also generations that were claimed and given up, so that nobody takes them for a rival's.
    pub history: Vec<Past>,
    /// What is known of the data.
    pub data: Data,
    /// Last role in the current generation.
    pub role: Role,
    /// This node went on without the peer: nobody else has what it acknowledged since.
    pub alone: bool,
    /// Left in order: everything is on both disks.
    pub clean: bool,
    /// Nothing that was acknowledged from memory can be missing.
    pub whole: bool,
    /// The host has restarted since the current generation was entered: the disk may have been put back in time.
    pub rebooted: bool,
    /// A generation that was asked for, before the answer.
    pub intent: Option<Generation>,
    /// Generations that were asked for and given up.
    pub tried: Vec<Generation>,
    /// The generation of the peer for which this node became outdated.
    pub yielded_to: Option<Generation>,
    /// Who may begin the next generation.
    pub right: Right,
}

impl Default for Replica {
    fn default() -> Replica {
        Replica {
            current: None,
            history: Vec::new(),
            data: Data::Inconsistent,
            role: Role::None,
            alone: false,
            clean: false,
            whole: true,
            rebooted: false,
            intent: None,
            tried: Vec::new(),
            yielded_to: None,
            right: Right::Peer,
        }
    }
}

impl Replica {
    /// Whether `generation` is this data's, now or in the past.
    pub fn knows(&self, generation: Generation) -> bool {
        self.current == Some(generation)
            || self
                .history
                .iter()
                .any(|past| past.generation == generation)
    }

    /// The current generation and those before it, newest first.
    pub fn lineage(&self) -> Vec<Generation> {
        self.current
            .into_iter()
            .chain(self.history.iter().map(|past| past.generation))
            .collect()
    }

    /// Every generation that this node ever asked for since the current one began and did not get.
    pub fn attempts(&self) -> Vec<Generation> {
        self.tried.iter().copied().chain(self.intent).collect()
    }

    /// The replica of `identity` in boot `boot`. `durable`: what is acknowledged is on the disk (`ack = "disk"`).
    pub fn of(identity: &Identity, boot: &str, durable: bool) -> Replica {
        let current = Some(identity.current).filter(|generation| !generation.is_nil());
        let past = |&generation: &Generation| Past {
            generation,
            led: identity.led.contains(&generation),
        };
        Replica {
            current,
            history: identity.history.iter().map(past).collect(),
            data: if current.is_none() {
                Data::Inconsistent
            } else {
                identity.data()
            },
            role: identity.state.role(),
            alone: identity.state.is_alone(),
            clean: matches!(identity.state.activity(), Some(Activity::Clean(_))),
            // A primary records the mode in which it ran, so a later change of `ack` hides nothing.
            whole: !identity.lost_power(boot) || durable && identity.state.role() != Role::Primary,
            rebooted: identity.boot_id != boot,
            intent: identity.intent,
            tried: identity.tried.clone(),
            yielded_to: identity.yielded_to,
            right: identity.right,
        }
    }
}
