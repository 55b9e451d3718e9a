//! The farm's membership protocol, as a state machine without I/O. Its inputs are heartbeats and
//! the time, and its outputs are heartbeats and filter plans, from which the packet filter rules
//! are generated.
//!
//! The first live server in name order is the coordinator and creates the membership maps. Every
//! server adopts the newest map that it receives (see [`super::heartbeat::MembershipMap`]).
//!
//! Invariants:
//!
//! - A server never accepts new connections in a hash bucket that another live server might still
//!   accept. The old owner releases the bucket before the new owner takes it.
//! - A server that has just started accepts nothing until it is in a membership map.
//! - A server that cannot reach the clients' network is omitted from the map like a lost one (see
//!   [`super::reachability`]). It still exchanges heartbeats, and may be the coordinator, so no
//!   decision of the coordinator may depend on its own access to that network.
//! - The two halves of a partitioned farm continue independently, and merge when they reconnect.
//! - A server that receives heartbeats from an incompatible farm does not start a second one.
//! - A server does not respond to ARP while it receives heartbeats from another one that does,
//!   unless only its own map has a serving server. The other one then yields (see `standby`).

mod admission;
mod arp_claim;
mod conflict;
mod detached;
mod drain;
mod mtu;
mod reconfigure;
mod standby;

pub use detached::{ProbeTarget, SavedMembership};

use super::heartbeat::{
    DrainCommand, FarmHeartbeat, ForwardedRequests, HeartbeatError, Mac, MapEntry, MapVersion,
    MembershipMap, PastDistribution, VERSION,
};
use super::limits;
use super::parameters::{Parameters, PastRules};
use super::plan::{PeerKnowledge, Plan, record_past_client_assignments};
use super::reachability::{NetworkState, select_members};
use super::roster::Roster;
use super::settings::Settings;
use super::share::{Member, Members};
use arp_claim::ArpClaim;
use conflict::Conflict;
use drain::Drain;
use reconfigure::{record_past_rules, select_past_rules};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// An action for the I/O layer to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Load the packet filter rules for this assignment of clients to servers, then call
    /// [`Membership::record_loaded_filter_plan`].
    Load(Plan),
    /// Send this heartbeat to all other servers.
    Send(Box<FarmHeartbeat>),
}

/// The last known state of another server.
#[derive(Clone, Debug, Default)]
struct Peer {
    last_seen: Option<Duration>,
    run: u64,
    past_runs: VecDeque<u64>,
    heartbeat_number: u64,
    joining: bool,
    leaving: bool,
    up: bool,
    network: NetworkState,
    reachable: Members,
    lowest: Option<Member>,
    loaded: MapVersion,
    macs: Vec<Mac>,
    mtus: Vec<Option<u32>>,
    /// The digest of the parameters in its configuration.
    configured: u64,
    /// The servers in its configuration.
    listed: Members,
    /// The requests that it is forwarding.
    forwards_to: ForwardedRequests,
    /// The run for which the server's kernel last responded to a probe, and the time of the
    /// response.
    probe_response: Option<(u64, Duration)>,
    /// The number and run ID of each server whose kernel responds to this server's probes.
    responding_runs: Vec<(Member, u64)>,
    arp_claim: ArpClaim,
    /// True if some server is serving in its membership map.
    has_serving_server: bool,
}

/// A server that is presumed alive because it appears in another server's membership map.
#[derive(Clone, Copy, Debug)]
struct PresumedMember {
    stamp: MapVersion,
    run: u64,
    serving: bool,
    until: Duration,
}

/// The state of another server as seen from this one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum View {
    /// The server is a member of the farm.
    Member,
    /// The server is reachable, but is not in the membership map yet.
    Joining,
    /// The server has announced that it is stopping.
    Leaving,
    /// Its heartbeats arrive, but it does not receive those of this server.
    OneWay,
    /// Its heartbeats are rejected.
    Refused,
    /// The server is unreachable.
    #[default]
    #[serde(other)]
    Lost,
}

/// The membership state machine of one server.
#[derive(Debug)]
pub struct Membership {
    settings: Settings,
    /// The parameters in the local configuration. Those in force are in `map`.
    configured: Parameters,
    /// The names of the servers. `peers` has an entry for each of them except this one.
    roster: Roster,
    me: Member,
    run: u64,
    macs: Vec<Mac>,
    /// The MTU of this server's interface for each virtual address, if it is known.
    mtus: Vec<Option<u32>>,
    peers: BTreeMap<Member, Peer>,
    map: Option<MembershipMap>,
    /// The time at which `map` was adopted.
    adopted_at: Duration,
    past_distributions: Vec<PastDistribution>,
    /// The membership epoch in which each server joined the farm, by server and run ID (which
    /// changes with every restart). If membership maps disagree, the earliest epoch is kept.
    joined: BTreeMap<(Member, u64), u64>,
    drains: BTreeMap<Member, Drain>,
    /// The drain deadlines of the servers whose weight is 0.
    zero_weight_deadlines: BTreeMap<Member, Duration>,
    past_rules: Vec<PastRules>,
    /// The nodes whose heartbeats are incompatible, by name.
    conflicts: BTreeMap<String, Conflict>,
    /// This server does not respond to ARP before this time, because another one may.
    yields_until: Duration,
    /// True if another host responded to the latest probe for a virtual address.
    is_other_responder_seen: bool,
    up: bool,
    network: NetworkState,
    /// The requests that this server is forwarding.
    forwards_to: ForwardedRequests,
    joining: bool,
    leaving: bool,
    /// True while `map` is that of the previous daemon and may be outdated.
    is_resuming: bool,
    started: Duration,
    last_tick: Duration,
    next_heartbeat: Duration,
    heartbeat_number: u64,
    /// Servers that are temporarily presumed alive because a newly connected server lists them.
    /// Their own heartbeats may not have arrived yet.
    presumed: BTreeMap<Member, PresumedMember>,
    /// The time since which newer membership maps have omitted this server.
    omitted_since: Option<Duration>,
    /// The filter plan whose packet filter rules were last reported as loaded.
    loaded: Option<Plan>,
    /// The last filter plan (the input for the packet filter rules) and the data from which it was
    /// computed. It is cached because the computation visits every client hash bucket.
    cached_plan: Option<(MembershipMap, Vec<PastDistribution>, PeerKnowledge, Plan)>,
}

impl Membership {
    /// Creates the state machine for the server with the index `me` in `settings`, which starts at
    /// `now`.
    ///
    /// `run` is an ID that must differ for every start of the server. `macs` contains its MAC
    /// address for each virtual address, in the same order. `settings` must have been validated.
    pub fn new(
        settings: Settings,
        me: Member,
        run: u64,
        macs: Vec<Mac>,
        now: Duration,
    ) -> Membership {
        let peers = settings
            .all_members()
            .without(me)
            .iter()
            .map(|member| (member, Peer::default()))
            .collect();
        Membership {
            configured: Parameters::from_settings(&settings),
            roster: Roster::from_settings(&settings),
            settings,
            me,
            run,
            macs,
            mtus: Vec::new(),
            peers,
            map: None,
            adopted_at: now,
            past_distributions: Vec::new(),
            joined: BTreeMap::new(),
            drains: BTreeMap::new(),
            zero_weight_deadlines: BTreeMap::new(),
            past_rules: Vec::new(),
            conflicts: BTreeMap::new(),
            yields_until: Duration::ZERO,
            is_other_responder_seen: false,
            up: false,
            network: NetworkState::Up,
            forwards_to: ForwardedRequests::new(),
            joining: true,
            leaving: false,
            is_resuming: false,
            started: now,
            last_tick: now,
            next_heartbeat: now,
            heartbeat_number: 0,
            presumed: BTreeMap::new(),
            omitted_since: None,
            loaded: None,
            cached_plan: None,
        }
    }

    /// Processes a heartbeat. An error changes nothing. Use
    /// [`Membership::decode_compatible_heartbeat`] first, which records conflicts.
    pub fn on_heartbeat(
        &mut self,
        heartbeat: FarmHeartbeat,
        now: Duration,
    ) -> Result<(), HeartbeatError> {
        heartbeat.validate(self.macs.len())?;
        if heartbeat.roster.name(heartbeat.from) == self.roster.name(self.me) {
            return Err(HeartbeatError::Rejected(
                heartbeat.from,
                "the sender has the same name as this server; give each server a unique name",
            ));
        }
        if heartbeat.digest != self.settings.compute_digest() {
            let reason = "its farm configuration differs from this server's; use the same \
                          module.toml on all servers";
            return Err(HeartbeatError::Rejected(heartbeat.from, reason));
        }
        let heartbeat = self.import_heartbeat(heartbeat, now)?;
        let peer = self.peers.get(&heartbeat.from);
        if !peer.is_some_and(|peer| peer.is_newer_heartbeat(&heartbeat, now)) {
            return Ok(());
        }
        let was_connected = self.is_connected(heartbeat.from, now);
        let Some(peer) = self.peers.get_mut(&heartbeat.from) else {
            return Ok(());
        };
        let is_new_run = peer.record_heartbeat(&heartbeat, now);
        let connected = self.is_connected(heartbeat.from, now);
        for drain in &heartbeat.drains {
            self.merge_drain_command(*drain, now);
        }
        let is_unconfirmed = detached::has_unconfirmed_map(&heartbeat);
        if let Some(map) = heartbeat.map.filter(|_| connected) {
            if !was_connected && !is_unconfirmed {
                self.presume_listed_servers_alive_after_reconnect(&map, now);
            }
            let stamp = map.stamp;
            self.adopt_membership_map(map, now);
            if !heartbeat.joining && self.map.as_ref().is_some_and(|map| map.stamp == stamp) {
                if self.is_resuming
                    && let Some(map) = self.map.clone()
                {
                    // The first heartbeats of the other servers may still be in flight.
                    self.presume_listed_servers_alive_after_reconnect(&map, now);
                }
                self.is_resuming = false;
            }
        }
        if is_new_run || connected != was_connected {
            self.next_heartbeat = now;
        }
        Ok(())
    }

    /// Returns the actions that are due at `now`. Call it after every received heartbeat, and at
    /// least once per heartbeat interval.
    pub fn tick(&mut self, now: Duration) -> Vec<Action> {
        self.extend_peer_timeouts_after_process_pause(now);
        self.update_conflicts(now);
        self.finish_joining_if_ready(now);
        if self.is_coordinator(now) {
            self.update_membership_map(now);
        }
        let mut actions = Vec::new();
        if let Some(plan) = self
            .compute_current_filter_plan(now)
            .cloned()
            .map(|plan| self.withhold_arp_while_yielding(plan, now))
            && self.loaded.as_ref() != Some(&plan)
        {
            actions.push(Action::Load(plan));
        }
        if now >= self.next_heartbeat {
            actions.push(Action::Send(Box::new(self.build_heartbeat(now))));
            self.next_heartbeat = now + limits::HEARTBEAT_INTERVAL;
        }
        actions
    }

    /// Records that the packet filter rules for `plan` are in effect.
    pub fn record_loaded_filter_plan(&mut self, plan: Plan, now: Duration) {
        if self
            .loaded
            .as_ref()
            .is_none_or(|old| old.stamp != plan.stamp || old.answers_arp != plan.answers_arp)
        {
            self.next_heartbeat = now;
        }
        self.loaded = Some(plan);
    }

    /// Sets whether the local application is ready and open to clients. If it is not, this server
    /// receives no new connections.
    pub fn set_application_up(&mut self, up: bool, now: Duration) {
        if self.up != up {
            self.up = up;
            self.next_heartbeat = now;
        }
    }

    /// Returns this server's access to the clients' network.
    pub fn network_state(&self) -> NetworkState {
        self.network
    }

    /// Sets this server's access to the clients' network. Without it, the server is omitted from
    /// the membership map, provided that another server has access.
    pub fn set_network_state(&mut self, network: NetworkState, now: Duration) {
        if self.network != network {
            self.network = network;
            self.next_heartbeat = now;
        }
    }

    /// Sets this server's MAC address for each virtual address.
    pub fn set_macs(&mut self, macs: Vec<Mac>, now: Duration) {
        self.macs = macs;
        self.next_heartbeat = now;
    }

    /// Drains or undrains `member` on behalf of the operator. Heartbeats propagate the command to
    /// all servers.
    pub fn set_drained(&mut self, member: Member, drained: bool, now: Duration) {
        let heartbeat_number = self.drains.get(&member).map_or(0, |drain| drain.number);
        self.merge_drain_command(
            DrainCommand {
                member,
                number: heartbeat_number.saturating_add(1),
                drained,
                seconds_left: self.compute_seconds_for_new_drain(member, now),
            },
            now,
        );
        self.next_heartbeat = now;
    }

    /// Marks this server as stopping, and returns the heartbeat that announces it.
    pub fn begin_leaving_farm(&mut self, now: Duration) -> FarmHeartbeat {
        self.leaving = true;
        self.build_heartbeat(now)
    }

    /// Returns the adopted membership map, if any.
    pub fn membership_map(&self) -> Option<&MembershipMap> {
        self.map.as_ref()
    }

    /// Returns the filter plan whose nftables rules are loaded, if any.
    pub fn loaded_plan(&self) -> Option<&Plan> {
        self.loaded.as_ref()
    }

    /// Sets the requests that this server is forwarding, for its heartbeats.
    pub fn set_forwarded_requests(&mut self, requests: ForwardedRequests) {
        self.forwards_to = requests;
    }

    /// Returns the IDs of the request classes that other servers are forwarding to this one. A
    /// heartbeat describes only the last second, so it expires independently of `lost_after`.
    pub fn list_classes_forwarded_here(&self, now: Duration) -> BTreeSet<u16> {
        let is_recent = |seen: Duration| now.saturating_sub(seen) < Duration::from_secs(1);
        self.peers
            .values()
            .filter(|peer| peer.last_seen.is_some_and(is_recent))
            .flat_map(|peer| &peer.forwards_to)
            .filter_map(|(class, targets)| targets.contains(self.me).then_some(*class))
            .collect()
    }

    /// Returns true if an operator has drained `member`.
    pub fn is_drained(&self, member: Member) -> bool {
        self.drains.get(&member).is_some_and(|drain| drain.drained)
    }

    /// Returns the state of `member` as seen from this server, with the reason if its heartbeats
    /// are rejected or it cannot reach the clients.
    pub fn member_state(&self, member: Member, now: Duration) -> (View, Option<&str>) {
        if self.is_excluded_for_network(member, now) {
            return (View::Lost, Some("it cannot reach the clients' network"));
        }
        if member == self.me {
            let is_listed = self.map.as_ref().is_some_and(|map| self.is_in_map(map));
            return (
                if self.leaving {
                    View::Leaving
                } else if is_listed {
                    View::Member
                } else {
                    View::Joining
                },
                None,
            );
        }
        if let Some(conflict) = self.conflicts.get(self.roster.name(member)) {
            return (View::Refused, Some(conflict.reason));
        }
        let Some(peer) = self.peers.get(&member) else {
            return (View::Lost, None);
        };
        let in_map = self
            .map
            .as_ref()
            .and_then(|map| map.find_member_entry(member))
            .is_some_and(|entry| entry.run == peer.run);
        let view = match peer {
            _ if !self.is_reachable(member, now) => View::Lost,
            Peer { leaving: true, .. } => View::Leaving,
            Peer { reachable, .. } if !reachable.contains(self.me) => View::OneWay,
            _ if in_map => View::Member,
            _ => View::Joining,
        };
        (view, None)
    }

    /// Returns the access of `member` to the clients' network, as it last reported it.
    fn network_state_of(&self, member: Member) -> NetworkState {
        let peer = self.peers.get(&member);
        peer.map_or(self.network, |peer| peer.network)
    }

    /// Returns true if this server has lost its share to a fault of the clients' network. If the
    /// fault also interrupts its heartbeats, only its own map still lists it.
    pub fn is_cut_off(&self, now: Duration) -> bool {
        self.is_excluded_for_network(self.me, now)
            || (self.network == NetworkState::Down && self.connected_peers(now).is_empty())
    }

    fn is_excluded_for_network(&self, member: Member, now: Duration) -> bool {
        (member == self.me || self.is_connected(member, now))
            && self.network_state_of(member) != NetworkState::Up
            && self
                .map
                .as_ref()
                .is_some_and(|map| map.find_member_entry(member).is_none())
    }

    /// Returns the `connected` servers that may be members, given their access to the clients'
    /// network.
    fn select_by_network_state(&self, connected: Members) -> Members {
        let servers: Vec<(Member, NetworkState)> = connected
            .iter()
            .map(|member| (member, self.network_state_of(member)))
            .collect();
        let current = self.map.as_ref().map(MembershipMap::live_members);
        select_members(&servers, current.unwrap_or(Members::NONE))
    }

    fn is_reachable(&self, member: Member, now: Duration) -> bool {
        let last_seen = self.peers.get(&member).and_then(|peer| peer.last_seen);
        last_seen.is_some_and(|last_seen| now.saturating_sub(last_seen) < self.settings.lost_after)
    }

    /// Returns true if heartbeats pass in both directions and the peer is not leaving.
    fn is_connected(&self, member: Member, now: Duration) -> bool {
        self.is_reachable(member, now)
            && self
                .peers
                .get(&member)
                .is_some_and(|peer| peer.reachable.contains(self.me) && !peer.leaving)
    }

    fn connected_peers(&self, now: Duration) -> Members {
        self.peers
            .keys()
            .copied()
            .filter(|member| self.is_connected(*member, now))
            .collect()
    }

    /// Presumes the servers in `map` alive for `lost_after`. When a partition heals, heartbeats do
    /// not arrive from all servers at once, and none may be dropped from the membership map
    /// meanwhile.
    fn presume_listed_servers_alive_after_reconnect(&mut self, map: &MembershipMap, now: Duration) {
        let until = now + self.settings.lost_after;
        let rank = |version| self.roster.rank_version(version);
        for entry in map.seats.iter().filter(|entry| entry.member != self.me) {
            let serving = map.serving.contains(entry.member);
            // An older membership map may describe the server as it was before a restart, so it
            // must not replace an entry that came from a newer map.
            if self
                .presumed
                .get(&entry.member)
                .is_none_or(|known| rank(known.stamp) <= rank(map.stamp) || known.until <= now)
            {
                self.presumed.insert(
                    entry.member,
                    PresumedMember {
                        stamp: map.stamp,
                        run: entry.run,
                        serving,
                        until,
                    },
                );
            }
        }
    }

    /// Presumes alive the servers that another coordinator has just admitted, so that they are not
    /// declared lost before their first heartbeat arrives.
    fn presume_new_members_alive(&mut self, map: &MembershipMap, now: Duration) {
        if map.stamp.by.0 == self.me {
            return;
        }
        let known = |entry: &MapEntry| {
            self.map
                .as_ref()
                .and_then(|old| old.find_member_entry(entry.member))
                .is_some_and(|old| old.run == entry.run)
        };
        let mut new = map.clone();
        new.seats.retain(|entry| !known(entry));
        self.presume_listed_servers_alive_after_reconnect(&new, now);
    }

    /// Returns the record that `member` is presumed alive, unless it has expired or a heartbeat
    /// contradicts it.
    fn find_presumed_alive_member(&self, member: Member, now: Duration) -> Option<&PresumedMember> {
        let peer = self
            .peers
            .get(&member)
            .filter(|_| self.is_reachable(member, now));
        // A heartbeat with a different run ID shows that the server has restarted. It overrides the
        // presumed state only if it arrived after that state was recorded. An earlier heartbeat may
        // itself date from before the restart.
        let later = |peer: &Peer, presumed: &PresumedMember| {
            peer.last_seen
                .is_some_and(|last_seen| last_seen + self.settings.lost_after > presumed.until)
        };
        let is_contradicted = |presumed: &PresumedMember| {
            peer.is_some_and(|peer| {
                if peer.run == presumed.run {
                    peer.leaving
                } else {
                    later(peer, presumed)
                }
            })
        };
        self.presumed
            .get(&member)
            .filter(|presumed| now < presumed.until && !is_contradicted(presumed))
    }

    /// Compensates for a pause of this process. The peers were not silent, because their heartbeats
    /// are still queued in the socket.
    fn extend_peer_timeouts_after_process_pause(&mut self, now: Duration) {
        let pause = now.saturating_sub(self.last_tick);
        if pause > self.settings.lost_after / 2 {
            for last_seen in self
                .peers
                .values_mut()
                .filter_map(|peer| peer.last_seen.as_mut())
            {
                // A heartbeat may have been processed between the pause and this call.
                *last_seen = now.min(*last_seen + pause);
            }
            for conflict in self.conflicts.values_mut() {
                conflict.last_seen = now.min(conflict.last_seen + pause);
            }
            // A starting server has not listened for other servers during the pause.
            self.started += pause;
            self.extend_detachment_timeouts(pause);
        }
        if pause >= self.settings.lost_after
            && self.loaded.as_ref().is_some_and(|plan| plan.answers_arp)
        {
            // Another server has probably taken the role, but the oldest queued heartbeats do not
            // show it yet. The outdated rules would reset the connections opened meanwhile.
            self.yields_until = now + self.settings.lost_after;
        }
        self.last_tick = now;
    }

    /// Ends the joining phase when possible. A server that has just started listens first, because
    /// it may be the only one without the current membership map.
    fn finish_joining_if_ready(&mut self, now: Duration) {
        let has_no_joined_peer = || {
            !self
                .connected_peers(now)
                .iter()
                .any(|member| !self.peers[&member].joining)
        };
        let waited = now.saturating_sub(self.started) >= self.settings.lost_after;
        let is_admitted = || {
            self.map.as_ref().is_some_and(|map| self.is_in_map(map))
                && !self.has_unknown_member(now)
        };
        if self.joining
            && (!self.is_resuming && is_admitted()
                || waited
                    && has_no_joined_peer()
                    && !self.must_wait_for_restarting_member(now)
                    && !self.must_wait_for_incompatible_peer())
        {
            self.is_resuming = false;
            self.joining = false;
            self.next_heartbeat = now;
        }
    }

    fn is_in_map(&self, map: &MembershipMap) -> bool {
        map.find_member_entry(self.me)
            .is_some_and(|entry| entry.run == self.run)
    }

    /// Returns the first server in name order that has finished joining, among this one and its
    /// connected peers.
    fn find_first_joined_server(&self, now: Duration) -> Option<Member> {
        let local = (!self.joining && !self.leaving).then_some(self.me);
        let settled = self
            .connected_peers(now)
            .iter()
            .filter(|member| !self.peers[member].joining);
        self.roster.find_first(settled.chain(local))
    }

    /// Returns true if this server creates the membership maps. It does not if a connected peer
    /// reports a server with a lower name. Otherwise, two servers that reach a third but not each
    /// other would create competing maps forever.
    fn is_coordinator(&self, now: Duration) -> bool {
        let peer_lowest = self
            .connected_peers(now)
            .iter()
            .filter_map(|member| self.peers[&member].lowest);
        let candidates = peer_lowest.chain(self.find_first_joined_server(now));
        !self.joining && !self.leaving && self.roster.find_first(candidates) == Some(self.me)
    }

    fn update_membership_map(&mut self, now: Duration) {
        let connected = self.connected_peers(now).with(self.me);
        let presumed = self
            .presumed
            .keys()
            .copied()
            .filter(|member| self.find_presumed_alive_member(*member, now).is_some());
        let presumed = presumed.collect::<Members>().difference(connected);
        let select_live = |parameters: &Parameters| {
            let admitted = self.select_admitted_servers(connected, parameters.shares.members());
            self.select_by_network_state(admitted).union(presumed)
        };
        let find_liveness_presumption = |member: Member| {
            self.find_presumed_alive_member(member, now)
                .filter(|_| !connected.contains(member))
        };
        let live_before = select_live(self.parameters_in_force());
        let parameters = self.select_parameters(live_before, connected).clone();
        let live = select_live(&parameters);
        let serves = |member: &Member| {
            parameters.shares.can_serve(*member)
                && find_liveness_presumption(*member)
                    .map_or_else(|| self.is_serving(*member), |presumed| presumed.serving)
        };
        let serving: Members = live.iter().filter(serves).collect();
        let old = self.map.clone().unwrap_or_default();
        let arp = old
            .arp
            .filter(|member| live.contains(*member))
            .or(self.roster.find_first(serving.iter()))
            .or(self.roster.find_first(live.iter()));
        let run_of = |member: Member| match find_liveness_presumption(member) {
            Some(presumed) => presumed.run,
            None if member == self.me => self.run,
            None => self.peers[&member].run,
        };
        let epoch = old.stamp.epoch + 1;
        let entry = |member: Member| {
            let run = run_of(member);
            MapEntry {
                member,
                run,
                joined: self.joined.get(&(member, run)).copied().unwrap_or(epoch),
            }
        };
        // A server still has its connections if only its daemon or its heartbeats have failed.
        let responding = self.find_responding_hosts(now);
        let detached = responding
            .iter()
            .chain(self.find_one_way_members(now).iter())
            .filter(|member| !connected.contains(*member));
        let outdated = self.find_outdated_servers(connected).iter();
        let outdated = outdated.filter(|member| self.has_seat(*member));
        let seated: Members = live.iter().chain(detached).chain(outdated).collect();
        let seats: Vec<MapEntry> = seated.iter().map(entry).collect();
        let is_down = |member: &Member| {
            if connected.contains(*member) {
                !self.is_application_up(*member)
            } else {
                old.down.contains(*member)
            }
        };
        let down: Members = seated.iter().filter(is_down).collect();
        let evicted = self.find_evicted_servers(seated, serving, now);
        let has_same_flows =
            (old.down, old.evicted, &old.parameters) == (down, evicted, &parameters);
        if has_same_flows && (old.arp, old.serving, &old.seats) == (arp, serving, &seats)
            || epoch > limits::MAX_EPOCH
        {
            return;
        }
        let stamp = MapVersion {
            epoch,
            by: Reverse(self.me),
        };
        self.adopt_membership_map(
            MembershipMap {
                stamp,
                arp,
                serving,
                seats,
                former: self.past_distributions.clone(),
                past_rules: select_past_rules(&self.past_rules, &parameters.rules),
                parameters,
                down,
                evicted,
            },
            now,
        );
    }

    fn is_serving(&self, member: Member) -> bool {
        self.is_application_up(member) && !self.is_drained(member)
    }

    fn is_application_up(&self, member: Member) -> bool {
        if member == self.me {
            self.up
        } else {
            self.peers[&member].up
        }
    }

    /// Merges what `map` records about past bucket assignments and about the epoch in which each
    /// server joined. Adopts the map if it is newer than the current one.
    fn adopt_membership_map(&mut self, map: MembershipMap, now: Duration) {
        record_past_client_assignments(
            &mut self.past_distributions,
            &map,
            limits::MAX_PAST_DISTRIBUTIONS,
        );
        record_past_rules(&mut self.past_rules, &map);
        for entry in &map.seats {
            let known = self
                .joined
                .entry((entry.member, entry.run))
                .or_insert(entry.joined);
            *known = entry.joined.min(*known);
        }
        // Forget the join epochs of obsolete runs (a server begins a new run at each restart). Keep
        // the runs that the membership map lists, because no heartbeat may have arrived from them
        // yet.
        let (peers, run) = (&self.peers, self.run);
        let current =
            |member: Member, run_id: u64| run_id == peers.get(&member).map_or(run, |peer| peer.run);
        self.joined.retain(|(member, run_id), _| {
            current(*member, *run_id)
                || map
                    .find_member_entry(*member)
                    .is_some_and(|entry| entry.run == *run_id)
        });
        let rank = |version| self.roster.rank_version(version);
        if self
            .map
            .as_ref()
            .is_none_or(|old| rank(map.stamp) > rank(old.stamp))
            && !self.should_defer_adopting_map(&map, now)
        {
            self.presume_new_members_alive(&map, now);
            self.update_zero_weight_deadlines(&map, now);
            self.map = Some(map);
            self.adopted_at = now;
            self.omitted_since = None;
            self.next_heartbeat = now;
        }
    }

    /// Returns true if adopting `map` should be deferred. After a partition heals, a membership map
    /// from the other half omits this server and assigns its connections to others. The server that
    /// creates the maps can now reach this one, so it is given the `lost_after` timeout to create a
    /// corrected map.
    fn should_defer_adopting_map(&mut self, map: &MembershipMap, now: Duration) -> bool {
        if self.is_in_map(map)
            || !self.map.as_ref().is_some_and(|map| self.is_in_map(map))
            || self.is_coordinator(now)
            || self.network == NetworkState::Down
            // No corrected map will come, because a suspect server is not readmitted.
            || self.network > self.network_state_of(map.stamp.by.0)
        {
            return false;
        }
        let since = *self.omitted_since.get_or_insert(now);
        now.saturating_sub(since) < self.settings.lost_after
    }

    fn compute_current_filter_plan(&mut self, now: Duration) -> Option<&Plan> {
        let map = self.map.as_ref().filter(|_| !self.is_resuming)?;
        let known = self.collect_filter_plan_inputs(map, now);
        let has_same_inputs =
            |cached_plan: &&(MembershipMap, Vec<PastDistribution>, PeerKnowledge, Plan)| {
                cached_plan.0 == *map
                    && cached_plan.1 == self.past_distributions
                    && cached_plan.2 == known
            };
        if self.cached_plan.as_ref().filter(has_same_inputs).is_none() {
            let plan = Plan::new(
                &map.parameters.shares,
                map,
                &self.past_distributions,
                self.me,
                known.clone(),
            );
            self.cached_plan = Some((map.clone(), self.past_distributions.clone(), known, plan));
        }
        self.cached_plan.as_ref().map(|(.., plan)| plan)
    }

    fn collect_filter_plan_inputs(&self, map: &MembershipMap, now: Duration) -> PeerKnowledge {
        let mut known = PeerKnowledge {
            is_in_map: self.is_in_map(map),
            macs: BTreeMap::new(),
            released: Members::NONE,
        };
        // A server in the membership map may be unreachable from here, but it is reachable from the
        // coordinator that created the map. After `lost_after`, assume that it has loaded the map.
        let overdue = now.saturating_sub(self.adopted_at) >= self.settings.lost_after;
        let responding = self.find_responding_hosts(now);
        for entry in map.seats.iter().filter(|entry| entry.member != self.me) {
            let peer = self
                .peers
                .get(&entry.member)
                .filter(|peer| peer.run == entry.run);
            if let Some(peer) = peer.filter(|peer| peer.macs.len() == self.macs.len()) {
                known.macs.insert(entry.member, peer.macs.clone());
            }
            let rank = |version| self.roster.rank_version(version);
            let loaded = peer.is_some_and(|peer| rank(peer.loaded) >= rank(map.stamp));
            // A server without a daemon cannot load the map, so its share moves at once.
            // A server that has joined since then knows of it only from the others' reports.
            let is_detached = (responding.contains(entry.member)
                || peer.is_none() && self.is_reported_as_responding(entry, now))
                && !map.serving.contains(entry.member)
                && !self.is_connected(entry.member, now);
            // A server that does not receive heartbeats from here may follow other maps.
            let is_cut_off =
                !self.is_reachable(entry.member, now) || self.is_one_way(entry.member, now);
            if loaded || is_detached || overdue && is_cut_off {
                known.released = known.released.with(entry.member);
            }
        }
        known
    }

    fn build_heartbeat(&mut self, now: Duration) -> FarmHeartbeat {
        self.heartbeat_number += 1;
        FarmHeartbeat {
            version: VERSION,
            digest: self.settings.compute_digest(),
            from: self.me,
            run: self.run,
            number: self.heartbeat_number,
            joining: self.joining,
            leaving: self.leaving,
            up: self.up,
            network: self.network,
            hears: self
                .peers
                .keys()
                .copied()
                .filter(|member| self.is_reachable(*member, now))
                .collect(),
            lowest: self.find_first_joined_server(now),
            loaded: self
                .loaded
                .as_ref()
                .map_or(MapVersion::default(), |plan| plan.stamp),
            macs: self.macs.clone(),
            mtus: self.mtus.clone(),
            drains: self.list_drain_commands(now),
            map: self.map.clone(),
            configured: self.configured.compute_digest(&self.roster),
            answers_arp: self.is_answering_arp(now),
            responding_hosts: self.find_locally_probed_hosts(now),
            forwards_to: self.forwards_to.clone(),
            roster: self.roster.clone(),
            listed: self.configured.shares.members(),
        }
    }
}

impl Peer {
    /// Returns true if the heartbeat is newer than the last one. While heartbeats with the current
    /// run ID keep arriving, one with a different run ID is treated as a delayed heartbeat from
    /// before the peer's restart.
    fn is_newer_heartbeat(&self, heartbeat: &FarmHeartbeat, now: Duration) -> bool {
        if heartbeat.run == self.run {
            return heartbeat.number > self.heartbeat_number;
        }
        let silent = self
            .last_seen
            .is_none_or(|last_seen| now.saturating_sub(last_seen) >= limits::NEW_RUN_SILENCE);
        silent && !self.past_runs.contains(&heartbeat.run)
    }

    /// Records the heartbeat. Returns true if it is the first one received since the peer started,
    /// which requires an immediate heartbeat in response.
    fn record_heartbeat(&mut self, heartbeat: &FarmHeartbeat, now: Duration) -> bool {
        let is_new_run = self.last_seen.is_none() || heartbeat.run != self.run;
        if heartbeat.run != self.run && self.last_seen.is_some() {
            self.past_runs.push_front(self.run);
            self.past_runs.truncate(limits::PAST_RUNS);
        }
        self.last_seen = Some(now);
        self.run = heartbeat.run;
        self.heartbeat_number = heartbeat.number;
        self.joining = heartbeat.joining;
        self.leaving = heartbeat.leaving;
        self.up = heartbeat.up;
        self.network = heartbeat.network;
        self.reachable = heartbeat.hears;
        self.lowest = heartbeat.lowest;
        self.loaded = heartbeat.loaded;
        self.macs.clone_from(&heartbeat.macs);
        self.mtus.clone_from(&heartbeat.mtus);
        self.configured = heartbeat.configured;
        self.listed = heartbeat.listed;
        self.responding_runs = detached::list_responding_runs(heartbeat);
        self.arp_claim = ArpClaim::from_heartbeat(heartbeat);
        self.has_serving_server = heartbeat
            .map
            .as_ref()
            .is_some_and(|map| !map.serving.is_empty());
        self.forwards_to.clone_from(&heartbeat.forwards_to);
        is_new_run
    }
}

#[cfg(test)]
mod tests;
