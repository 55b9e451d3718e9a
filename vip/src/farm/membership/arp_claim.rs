//! Keeps one ARP owner while heartbeats pass in one direction only.
//!
//! The server that receives no heartbeats cannot tell this from the loss of the other, and takes
//! the ARP role. Only the server that receives them knows of both owners, so it must yield,
//! whichever farm is larger. This applies to compatible and incompatible servers alike.
//! [`super::standby`] describes the exception.

use super::super::heartbeat::FarmHeartbeat;
use super::super::reachability::NetworkState;
use super::super::share::{Member, Members};
use super::Membership;
use std::time::Duration;

/// The part that another server has in responding to ARP, according to its last heartbeat.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum ArpClaim {
    /// It is not an ARP owner, or no client can reach it.
    #[default]
    Absent,
    /// Its membership map names it as the ARP owner, but it is yielding or still loading its rules.
    Designated,
    /// It responds to ARP.
    Responding,
}

impl ArpClaim {
    pub(super) fn from_heartbeat(heartbeat: &FarmHeartbeat) -> ArpClaim {
        let owner = heartbeat.map.as_ref().and_then(|map| map.arp);
        if heartbeat.leaving || heartbeat.network == NetworkState::Down {
            ArpClaim::Absent
        } else if heartbeat.answers_arp {
            ArpClaim::Responding
        } else if !heartbeat.joining && owner == Some(heartbeat.from) {
            ArpClaim::Designated
        } else {
            ArpClaim::Absent
        }
    }
}

impl Membership {
    /// Returns true if this server's rules respond to ARP, and it intends to keep that role.
    pub fn is_answering_arp(&self, now: Duration) -> bool {
        self.loaded.as_ref().is_some_and(|plan| plan.answers_arp) && !self.is_yielding(now)
    }

    /// Returns true if the map names this server as the ARP owner, but another one has precedence.
    pub(super) fn has_competing_arp_owner(&self, now: Duration) -> bool {
        let has_precedence = |member: Member, claim: ArpClaim| match claim {
            ArpClaim::Absent => false,
            _ if self.outranks_standby_peer(member, now) => false,
            // The two maps are about to merge. Resuming earlier would announce the addresses with
            // rules that reset the other side's connections.
            ArpClaim::Designated if self.is_connected(member, now) => true,
            // Without a fixed order, owners that receive each other's heartbeats in a cycle would
            // all yield and resume together.
            ArpClaim::Designated => {
                self.roster.name(member) < self.roster.name(self.me)
                    && self.is_reachable(member, now)
            }
            ArpClaim::Responding => self.is_reachable(member, now),
        };
        self.map.as_ref().and_then(|map| map.arp) == Some(self.me)
            && (self
                .peers
                .iter()
                .any(|(member, peer)| has_precedence(*member, peer.arp_claim))
                || self
                    .conflicts
                    .values()
                    .any(|other| other.arp_claim == ArpClaim::Responding))
    }

    /// Returns the servers in the map that do not receive this server's heartbeats, but whose own
    /// heartbeats show that they still have their connections.
    pub(super) fn find_one_way_members(&self, now: Duration) -> Members {
        let seats = self.map.iter().flat_map(|map| &map.seats);
        seats
            .filter_map(|seat| {
                let peer = self.peers.get(&seat.member)?;
                let has_connections = peer.run == seat.run && peer.network != NetworkState::Down;
                (has_connections && self.is_one_way(seat.member, now)).then_some(seat.member)
            })
            .collect()
    }

    /// Returns true if the heartbeats of `member` arrive, but it does not receive this server's.
    pub(super) fn is_one_way(&self, member: Member, now: Duration) -> bool {
        self.is_reachable(member, now)
            && self
                .peers
                .get(&member)
                .is_some_and(|peer| !peer.reachable.contains(self.me) && !peer.leaving)
    }
}
