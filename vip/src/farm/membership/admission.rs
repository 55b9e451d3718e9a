//! Membership while the servers' configurations list different servers.
//!
//! The list in force is part of the parameters, and changes like them (see `reconfigure`). A server
//! that it omits stays in the joining phase, so it has no share, no ARP role and no influence on
//! the parameters.

use super::super::heartbeat::{FarmHeartbeat, HeartbeatError};
use super::super::plan::Plan;
use super::super::roster::Roster;
use super::super::share::{Member, Members};
use super::{Membership, Peer};
use std::time::Duration;

pub(super) const TOO_MANY_SERVERS: &str = "its current and recent nodes and those of this server \
     are more than 64; stop the module on all nodes, and start it again";

impl Membership {
    /// Returns the names of the servers, by the numbers that all other methods use.
    pub fn roster(&self) -> &Roster {
        &self.roster
    }

    /// Returns the number of this server. [`Membership::resume`] may change it.
    pub fn local_member(&self) -> Member {
        self.me
    }

    /// Returns the servers that are configured locally, in force, or in the membership map.
    pub fn list_current_servers(&self) -> Members {
        let seated = self.map.as_ref().map(|map| map.live_members());
        self.configured
            .shares
            .members()
            .union(self.parameters_in_force().shares.members())
            .union(seated.unwrap_or_default())
    }

    /// Returns the roster that is needed to process a validated heartbeat, or `None` if it would
    /// exceed its limit.
    pub(super) fn extend_roster_for(
        &self,
        heartbeat: &FarmHeartbeat,
        now: Duration,
    ) -> Option<Roster> {
        self.roster.with_servers_of(
            &heartbeat.roster,
            heartbeat.list_required_servers(),
            self.list_numbers_in_use(now),
        )
    }

    /// Adds the servers of a validated heartbeat to the roster, and returns the heartbeat with
    /// local numbers.
    pub(super) fn import_heartbeat(
        &mut self,
        heartbeat: FarmHeartbeat,
        now: Duration,
    ) -> Result<FarmHeartbeat, HeartbeatError> {
        let err = HeartbeatError::Rejected(heartbeat.from, TOO_MANY_SERVERS);
        let imported = self
            .extend_roster_for(&heartbeat, now)
            .and_then(|roster| heartbeat.renumber(&roster))
            .ok_or(err)?;
        self.replace_roster(&imported.roster);
        Ok(imported)
    }

    /// Replaces the roster with an extension of it, in which the numbers in use are unchanged.
    pub(super) fn replace_roster(&mut self, roster: &Roster) {
        for member in roster.all_members().iter() {
            let is_new = !self.roster.all_members().contains(member)
                || self.roster.name(member) != roster.name(member);
            if is_new {
                self.reset_server_state(member);
            }
        }
        self.roster.clone_from(roster);
    }

    /// Initialises the state for a number that is new, or belonged to another server.
    fn reset_server_state(&mut self, member: Member) {
        self.peers.insert(member, Peer::default());
        self.drains.remove(&member);
        self.zero_weight_deadlines.remove(&member);
        self.presumed.remove(&member);
        self.joined.retain(|(known, _), _| *known != member);
    }

    /// Returns the numbers that must not be given to another server.
    pub(super) fn list_numbers_in_use(&self, now: Duration) -> Members {
        let reachable = self
            .peers
            .iter()
            .filter(|(member, _)| self.is_reachable(**member, now))
            .flat_map(|(member, peer)| [*member, peer.loaded.by.0].into_iter().chain(peer.lowest));
        let list_plan_servers = |plan: &Plan| -> Members {
            plan.joined
                .keys()
                .copied()
                .chain([plan.stamp.by.0])
                .collect()
        };
        self.map
            .iter()
            .map(|map| map.list_referenced_servers())
            .chain(
                self.past_distributions
                    .iter()
                    .map(|past| past.list_referenced_servers()),
            )
            .chain(self.loaded.iter().map(list_plan_servers))
            .chain([self.configured.shares.members()])
            .fold(reachable.collect(), Members::union)
    }

    /// Returns true if the map has an entry for the current run of the peer `member`.
    pub(super) fn has_seat(&self, member: Member) -> bool {
        let seat = self
            .map
            .as_ref()
            .and_then(|map| map.find_member_entry(member));
        seat.zip(self.peers.get(&member))
            .is_some_and(|(seat, peer)| seat.run == peer.run)
    }

    /// Returns the `connected` servers that may be live in a map whose list of servers is `listed`.
    ///
    /// An unlisted server is admitted only if it may already have connections, as after a
    /// partition. It receives no new ones.
    pub(super) fn select_admitted_servers(&self, connected: Members, listed: Members) -> Members {
        let is_admitted = |member: &Member| {
            listed.contains(*member)
                || self.has_seat(*member)
                || self.peers.get(member).is_none_or(|peer| !peer.joining)
        };
        let admitted: Members = connected.iter().filter(is_admitted).collect();
        admitted.difference(self.find_outdated_servers(connected))
    }

    /// Returns the `connected` servers that are joining, and neither list nor receive heartbeats
    /// from some member. Their daemons may not know that node, so they could not forward to it.
    pub(super) fn find_outdated_servers(&self, connected: Members) -> Members {
        let members = connected.intersection(self.list_seated_servers_in_force());
        let is_outdated = |peer: &Peer| {
            let known = peer.listed.union(peer.reachable);
            peer.joining && !members.difference(known).is_empty()
        };
        connected
            .iter()
            .filter(|member| self.peers.get(member).is_some_and(is_outdated))
            .collect()
    }

    /// Returns true if this server neither lists nor is connected to some member. It must not
    /// become the coordinator then, because it would remove that member from the map.
    pub(super) fn has_unknown_member(&self, now: Duration) -> bool {
        let known = self
            .configured
            .shares
            .members()
            .union(self.connected_peers(now));
        let unknown = self.list_seated_servers_in_force().difference(known);
        !unknown.is_empty()
    }

    /// Returns true if this server is not in the map, and a member does not receive its heartbeats.
    /// A restarted daemon initially knows only the other members, and its ARP lease may be valid.
    pub(super) fn must_wait_for_restarting_member(&self, now: Duration) -> bool {
        self.map.as_ref().is_some_and(|map| !self.is_in_map(map))
            && !self.find_one_way_members(now).is_empty()
    }

    fn list_seated_servers_in_force(&self) -> Members {
        self.map.as_ref().map_or(Members::NONE, |map| {
            map.live_members()
                .intersection(map.parameters.shares.members())
        })
    }
}
