//! Keeps incompatible servers from becoming a second ARP owner.
//!
//! Servers with different addresses or protocol versions cannot share a membership map. They need
//! not be in the roster, so they are identified by name.
//!
//! - A starting server does not create a farm while an incompatible one is running.
//! - Among incompatible servers that start together, the first in name order creates the farm.
//! - If two running farms meet, as after a partition, the smaller one stops responding to ARP.
//!   Until it has, the larger one does not respond (see [`super::arp_claim`]).
//! - Between protocol versions, the newer farm yields whatever its size, as it does at its start.

use super::super::heartbeat::{FarmHeartbeat, HeartbeatError, StableFields, VERSION};
use super::super::plan::Plan;
use super::super::reachability::NetworkState;
use super::Membership;
use super::admission::TOO_MANY_SERVERS;
use super::arp_claim::ArpClaim;
use std::cmp::Reverse;
use std::time::Duration;

const OTHER_ADDRESSES: &str = "its module.toml lists different virtual IPs, or another order";
const OTHER_PROTOCOL: &str = "it runs a release with a different farm protocol";

/// The state of a node whose heartbeats are incompatible.
#[derive(Clone, Copy, Debug)]
pub(super) struct Conflict {
    pub(super) last_seen: Duration,
    pub(super) reason: &'static str,
    claim: Claim,
    pub(super) arp_claim: ArpClaim,
}

/// An incompatible node's claim to the virtual addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Claim {
    /// It is not in a farm yet.
    Starting,
    /// It is in a farm of this rank.
    Running(Rank),
    /// It may be in a farm, but a running one does not yield to it.
    Unknown,
}

/// The precedence of a running farm. The higher one keeps the addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    version: Reverse<u8>,
    servers: usize,
    /// The digest of the settings, which breaks a tie.
    digest: u64,
}

/// Returns the claims of a server with another protocol version.
fn derive_claims(fields: StableFields) -> (Claim, ArpClaim) {
    let rank = Rank {
        version: Reverse(fields.version),
        servers: 0,
        digest: 0,
    };
    if fields.leaving || fields.network == NetworkState::Down {
        (Claim::Unknown, ArpClaim::Absent)
    } else if fields.answers_arp {
        (Claim::Running(rank), ArpClaim::Responding)
    } else if fields.joining {
        (Claim::Starting, ArpClaim::Absent)
    } else {
        (Claim::Running(rank), ArpClaim::Absent)
    }
}

impl Membership {
    /// Decodes a heartbeat from the node `from`, which need not be a server of this farm.
    ///
    /// # Errors
    /// The sender is incompatible. The conflict is recorded until the sender is compatible, or
    /// silent for `lost_after`.
    pub fn decode_compatible_heartbeat(
        &mut self,
        from: &str,
        bytes: &[u8],
        now: Duration,
    ) -> Result<FarmHeartbeat, HeartbeatError> {
        let digest = self.settings.compute_digest();
        // An invalid heartbeat is no conflict, and is rejected by `on_heartbeat`.
        let exceeds_roster = |heartbeat: &FarmHeartbeat| {
            heartbeat.validate(self.macs.len()).is_ok()
                && self.extend_roster_for(heartbeat, now).is_none()
        };
        let (reason, claim, arp_claim, err) = match FarmHeartbeat::decode(bytes) {
            Ok(heartbeat) if heartbeat.digest == digest && !exceeds_roster(&heartbeat) => {
                self.conflicts.remove(from);
                return Ok(heartbeat);
            }
            Ok(heartbeat) => {
                let reason = if heartbeat.digest == digest {
                    TOO_MANY_SERVERS
                } else {
                    OTHER_ADDRESSES
                };
                let claim = if heartbeat.joining {
                    Claim::Starting
                } else {
                    Claim::Running(Rank {
                        version: Reverse(VERSION),
                        servers: heartbeat.map.as_ref().map_or(0, |map| map.seats.len()),
                        digest: heartbeat.digest,
                    })
                };
                (
                    reason,
                    claim,
                    ArpClaim::from_heartbeat(&heartbeat),
                    HeartbeatError::Rejected(heartbeat.from, reason),
                )
            }
            Err(err) => {
                let (claim, arp_claim) = StableFields::decode(bytes)
                    .filter(|fields| fields.version != VERSION)
                    .map_or((Claim::Unknown, ArpClaim::Absent), derive_claims);
                (OTHER_PROTOCOL, claim, arp_claim, err)
            }
        };
        let conflict = Conflict {
            last_seen: now,
            reason,
            claim,
            arp_claim,
        };
        self.conflicts.insert(from.to_owned(), conflict);
        Err(err)
    }

    /// Returns the name of each incompatible node, and the difference.
    pub fn list_conflicts(&self) -> Vec<(&str, &'static str)> {
        self.conflicts
            .iter()
            .map(|(name, conflict)| (name.as_str(), conflict.reason))
            .collect()
    }

    /// Returns true if an incompatible farm is running, and may have announced the addresses.
    pub fn has_rival_farm(&self) -> bool {
        self.conflicts
            .values()
            .any(|conflict| matches!(conflict.claim, Claim::Running(_)))
    }

    /// Returns true if this server must not respond to ARP, because another one does.
    pub fn is_yielding(&self, now: Duration) -> bool {
        now < self.yields_until
            || self.has_competing_arp_owner(now)
            || (self.is_other_responder_seen && self.is_on_standby(now))
    }

    /// Removes the conflicts with silent nodes, and yields if another farm has precedence.
    pub(super) fn update_conflicts(&mut self, now: Duration) {
        let lost_after = self.settings.lost_after;
        self.conflicts
            .retain(|_, conflict| now.saturating_sub(conflict.last_seen) < lost_after);
        if !self.has_rival_farm() {
            return;
        }
        let Some(map) = &self.map else { return };
        let local = Rank {
            version: Reverse(VERSION),
            servers: map.seats.len(),
            digest: self.settings.compute_digest(),
        };
        let is_outranked = self
            .conflicts
            .values()
            .any(|conflict| matches!(conflict.claim, Claim::Running(rank) if rank > local));
        if is_outranked {
            // If the ranks are reversed later, the other farm needs this time to yield.
            self.yields_until = now + lost_after;
        }
    }

    /// Returns true if this starting server must not create a farm.
    pub(super) fn must_wait_for_incompatible_peer(&self) -> bool {
        let local_name = self.roster.name(self.me);
        self.conflicts
            .iter()
            .any(|(name, conflict)| conflict.claim != Claim::Starting || name.as_str() < local_name)
    }

    pub(super) fn withhold_arp_while_yielding(&self, mut plan: Plan, now: Duration) -> Plan {
        plan.answers_arp &= !self.is_yielding(now);
        plan
    }
}
