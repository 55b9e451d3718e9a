//! Membership across a restart of the daemon.
//!
//! A run identifies the connections and rules in a server's kernel, so it outlasts the daemon. A
//! server is *detached* while its daemon is silent and its kernel still responds to probes for that
//! run. It loses its share and the ARP role like a lost server, but keeps its entry in the map, so
//! the packets of its connections still reach it.
//!
//! Probes use the clients' network, which the coordinator may have lost, even without knowing it
//! yet. All servers therefore probe, and report the responses in their heartbeats.

use super::super::heartbeat::{FarmHeartbeat, Mac, MapEntry, MembershipMap, PastDistribution};
use super::super::parameters::Parameters;
use super::super::reachability::NetworkState;
use super::super::roster::Roster;
use super::super::share::{Member, Members};
use super::{Membership, Peer};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The amount by which a resumed run advances its heartbeat number. It exceeds the number of
/// heartbeats that the previous daemon can have sent since it saved its state.
const HEARTBEAT_NUMBER_GAP: u64 = 1 << 36;

/// The state from which the next daemon resumes a run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SavedMembership {
    run: u64,
    heartbeat_number: u64,
    /// The names for the server numbers in this state and in the kernel's sets.
    #[serde(default)]
    roster: Roster,
    map: Option<MembershipMap>,
    past_distributions: Vec<PastDistribution>,
    /// The number, run ID and MAC addresses of the other servers in `map`.
    peers: Vec<(Member, u64, Vec<Mac>)>,
    /// True if the server's access to the clients' network was suspect or down.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_network_fault: bool,
}

/// A silent server whose kernel must be probed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProbeTarget {
    pub run: u64,
    /// The server's MAC address for the first virtual address.
    pub mac: Mac,
}

impl Membership {
    /// Returns the ID of this server's run.
    pub fn run_id(&self) -> u64 {
        self.run
    }

    /// Returns the state that [`Membership::resume`] needs.
    pub fn save(&self) -> SavedMembership {
        let seats = self.map.iter().flat_map(|map| &map.seats);
        let peers = seats.filter_map(|seat| {
            let peer = self.peers.get(&seat.member)?;
            (peer.run == seat.run).then(|| (seat.member, peer.run, peer.macs.clone()))
        });
        SavedMembership {
            run: self.run,
            heartbeat_number: self.heartbeat_number,
            roster: self.roster.clone(),
            map: self.map.clone(),
            past_distributions: self.past_distributions.clone(),
            peers: peers.collect(),
            has_network_fault: self.network != NetworkState::Up,
        }
    }

    /// Returns the saved roster with the configured servers added, this server's number in it, and
    /// the configured parameters. Returns `None` if the run cannot be continued.
    fn extend_saved_roster(&self, saved: &SavedMembership) -> Option<(Roster, Member, Parameters)> {
        let me = saved.roster.find(self.roster.name(self.me))?;
        let servers = saved.roster.count();
        if !saved.roster.is_valid() || saved.map.as_ref().is_some_and(|map| !map.is_valid(servers))
        {
            return None;
        }
        let in_use = saved
            .map
            .iter()
            .map(MembershipMap::list_referenced_servers)
            .chain(
                saved
                    .past_distributions
                    .iter()
                    .map(PastDistribution::list_referenced_servers),
            )
            .fold(Members::NONE, Members::union);
        let required = self.configured.shares.members();
        let roster = saved
            .roster
            .with_servers_of(&self.roster, required, in_use)?;
        let configured = Parameters::from_settings_with_roster(&self.settings, &roster)?;
        Some((roster, me, configured))
    }

    /// Returns true if `saved` is a valid state of this server, and its roster has capacity for the
    /// configured servers.
    pub fn can_resume(&self, saved: &SavedMembership) -> bool {
        self.extend_saved_roster(saved).is_some()
    }

    /// Continues the run of a previous daemon with the same virtual addresses. Call it directly
    /// after [`Membership::new`], and save the state again before sending a heartbeat. Does nothing
    /// unless [`Membership::can_resume`] is true.
    ///
    /// The saved map may be outdated. No rules are loaded from it until a running server has
    /// confirmed or replaced it, or none has responded for twice `lost_after`.
    pub fn resume(&mut self, saved: SavedMembership, now: Duration) {
        let Some(extended) = self.extend_saved_roster(&saved) else {
            return;
        };
        (self.roster, self.me, self.configured) = extended;
        let others = self.roster.all_members().without(self.me).iter();
        self.peers = others.map(|member| (member, Peer::default())).collect();
        self.run = saved.run;
        self.heartbeat_number = saved.heartbeat_number.saturating_add(HEARTBEAT_NUMBER_GAP);
        self.past_distributions = saved.past_distributions;
        if saved.has_network_fault {
            // The fault may have ended since. A suspect server neither regains nor loses its entry.
            self.network = NetworkState::Suspect;
        }
        for (member, run, macs) in saved.peers {
            if let Some(peer) = self.peers.get_mut(&member) {
                peer.run = run;
                peer.macs = macs;
                // Report the peer as reachable from the first heartbeat on. Otherwise it would see
                // a one-way link and exclude this server.
                peer.last_seen = Some(now);
            }
        }
        if let Some(map) = saved.map {
            self.adopt_membership_map(map, now);
            self.presumed.clear();
        }
        self.is_resuming = true;
        // A starting daemon needs some time before it receives heartbeats.
        self.started = now + self.settings.lost_after;
    }

    /// Returns the servers in the map whose heartbeats are late. Probing starts well before
    /// `lost_after`, so that it does not delay the replacement of a dead server.
    pub fn list_probe_targets(&self, now: Duration) -> Vec<ProbeTarget> {
        let is_late = |seen: Duration| now.saturating_sub(seen) >= self.settings.lost_after / 3;
        let seats = self.map.iter().flat_map(|map| &map.seats);
        seats
            .filter_map(|seat| {
                let peer = self.peers.get(&seat.member)?;
                let mac = *peer.macs.first()?;
                (peer.run == seat.run && !peer.leaving && peer.last_seen.is_some_and(is_late))
                    .then_some(ProbeTarget { run: seat.run, mac })
            })
            .collect()
    }

    /// Records that a server's kernel has responded to a probe for `run`.
    pub fn record_probe_response(&mut self, run: u64, now: Duration) {
        let before = self.find_locally_probed_hosts(now);
        for peer in self.peers.values_mut().filter(|peer| peer.run == run) {
            peer.probe_response = Some((run, now));
        }
        if self.find_locally_probed_hosts(now) != before {
            // The coordinator must learn of the response before it declares the server lost.
            self.next_heartbeat = now;
        }
    }

    /// Returns the servers in the map whose kernel responds to this server or to a reachable one.
    pub(super) fn find_responding_hosts(&self, now: Duration) -> Members {
        self.select_seats(|seat, peer| {
            self.has_recent_probe_response(peer, now) || self.is_reported_as_responding(seat, now)
        })
    }

    /// Returns true if a reachable server reports that the kernel of `seat` responds to its probes.
    pub(super) fn is_reported_as_responding(&self, seat: &MapEntry, now: Duration) -> bool {
        self.peers.iter().any(|(member, reporter)| {
            reporter.responding_runs.contains(&(seat.member, seat.run))
                && self.is_reachable(*member, now)
        })
    }

    /// Returns the servers in the map whose kernel responds to this server. Only these are reported
    /// in heartbeats, because servers that repeated each other's reports would do so forever.
    pub(super) fn find_locally_probed_hosts(&self, now: Duration) -> Members {
        self.select_seats(|_, peer| self.has_recent_probe_response(peer, now))
    }

    fn has_recent_probe_response(&self, peer: &Peer, now: Duration) -> bool {
        peer.probe_response.is_some_and(|(run, received)| {
            run == peer.run && now.saturating_sub(received) < self.settings.lost_after
        })
    }

    /// Returns the other servers in the map that are still in the listed run, are not leaving, and
    /// satisfy `predicate`.
    fn select_seats(&self, predicate: impl Fn(&MapEntry, &Peer) -> bool) -> Members {
        let seats = self.map.iter().flat_map(|map| &map.seats);
        seats
            .filter_map(|seat| {
                let peer = self.peers.get(&seat.member)?;
                (peer.run == seat.run && !peer.leaving && predicate(seat, peer))
                    .then_some(seat.member)
            })
            .collect()
    }

    /// Excludes a pause of this process, during which it sent no probes and received no
    /// heartbeats, from the timeouts of this module.
    pub(super) fn extend_detachment_timeouts(&mut self, pause: Duration) {
        for peer in self.peers.values_mut() {
            if let Some((_, received)) = &mut peer.probe_response {
                *received += pause;
            }
        }
    }
}

/// Returns the number and run ID of each server whose kernel responds to the heartbeat's sender.
pub(super) fn list_responding_runs(heartbeat: &FarmHeartbeat) -> Vec<(Member, u64)> {
    let seats = heartbeat.map.iter().flat_map(|map| &map.seats);
    seats
        .filter(|seat| heartbeat.responding_hosts.contains(seat.member))
        .map(|seat| (seat.member, seat.run))
        .collect()
}

/// Returns true if the heartbeat's map is a saved one that has not been confirmed. In all other
/// cases, a server stops joining as soon as its map lists it.
pub(super) fn has_unconfirmed_map(heartbeat: &FarmHeartbeat) -> bool {
    let map = heartbeat.map.as_ref();
    let seat = map.and_then(|map| map.find_member_entry(heartbeat.from));
    heartbeat.joining && seat.is_some_and(|seat| seat.run == heartbeat.run)
}
