//! The reachability of one peer, overall and on each network, with exponential damping for a
//! flapping peer.

use super::link_state::LinkState;
use super::loss::{LossEstimator, PacketLoss};
use super::profile::Profile;
use super::{Heartbeat, HeartbeatId, MAX_NETWORKS};
use crate::{Moment, NodeId};
use std::time::Duration;
use uuid::Uuid;

/// By how many sequence numbers a heartbeat may lag behind the newest one received on any network.
/// With a higher limit, heartbeats recorded on a disconnected network could be replayed to make a
/// dead peer appear alive.
const MAX_NETWORK_LAG: u64 = 2;

/// The reachability of the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// No heartbeat has been received since this daemon started, and the startup wait has not
    /// expired.
    Unknown,
    /// Heartbeats arrive on at least one network.
    Reachable,
    /// Heartbeats arrive, but for the `promote` timeout none has echoed a new one of this node. No
    /// network works in both directions, so the peer's advertised state may be out of date.
    Deaf,
    /// No heartbeat has arrived on any network for the profile's `promote` timeout.
    Lost,
}

impl Presence {
    /// Returns true if the peer's heartbeats arrive, so that it is known to be running.
    pub fn is_heard(self) -> bool {
        matches!(self, Presence::Reachable | Presence::Deaf)
    }
}

impl std::fmt::Display for Presence {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Presence::Unknown => "not known to be reachable yet",
            Presence::Reachable => "reachable",
            Presence::Deaf => "running, but does not receive this node's heartbeats",
            Presence::Lost => "unreachable",
        })
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerChange {
    /// The peer's overall reachability changed.
    Presence(Presence),
    /// The state of one network changed. The change is informational and triggers no failover as
    /// long as another network works.
    Link(u8, LinkState),
    /// The peer's daemon has restarted.
    Restarted,
    /// The peer's host has rebooted.
    Rebooted,
    /// The peer's advertised module state has this new version.
    StateVersion(u64),
}

/// A pause of this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stall {
    /// The delay of the tick.
    pub late: Duration,
    /// True if the pause was so long that the peer may have declared this node lost. The known
    /// state of the peer is then stale.
    pub suspect: bool,
}

/// The heartbeat state of one peer.
#[derive(Clone, Debug)]
pub struct PeerMonitor {
    node: NodeId,
    profile: Profile,
    /// The number that identifies this run of the local daemon.
    local_epoch: u64,
    boot: Uuid,
    links: Vec<Link>,
    states: Vec<LinkState>,
    presence: Presence,
    /// The time since the daemon started, excluding pauses of this process. An unknown peer counts
    /// as lost once it reaches `startup_wait`.
    running_time: Duration,
    /// The time since any network last worked in both directions, excluding pauses of this process.
    unechoed: Duration,
    last_tick: Moment,
    /// The epoch that identifies the current run of the peer's daemon, and the highest sequence
    /// number received from that run on any network.
    current: Option<(u64, u64)>,
    peer_boot: Option<Uuid>,
    state_version: u64,
    damper: Damper,
}

impl PeerMonitor {
    /// Creates the state of an unknown peer. `local_epoch` and `boot` identify this node's daemon
    /// run and boot.
    pub fn new(
        node: NodeId,
        networks: u8,
        profile: Profile,
        local_epoch: u64,
        boot: Uuid,
        now: Moment,
    ) -> PeerMonitor {
        let links: Vec<Link> = (0..networks.min(MAX_NETWORKS as u8))
            .map(Link::new)
            .collect();
        PeerMonitor {
            node,
            profile,
            local_epoch,
            boot,
            states: vec![LinkState::New; links.len()],
            links,
            presence: Presence::Unknown,
            running_time: Duration::ZERO,
            unechoed: Duration::ZERO,
            last_tick: now,
            current: None,
            peer_boot: None,
            state_version: 0,
            damper: Damper::new(profile.promote * 2),
        }
    }

    /// Returns the peer's reachability.
    pub fn reachability(&self) -> Presence {
        self.presence
    }

    /// Returns the epoch that identifies the current run of the peer's daemon, or `None` unless the
    /// peer is heard.
    pub fn peer_daemon_epoch(&self) -> Option<u64> {
        self.current
            .filter(|_| self.presence.is_heard())
            .map(|(epoch, _)| epoch)
    }

    /// Returns the index, the state and the time without a heartbeat of each network.
    pub fn link_statuses(&self) -> impl Iterator<Item = (u8, LinkState, Duration)> {
        self.links
            .iter()
            .zip(&self.states)
            .enumerate()
            .map(|(at, (link, &state))| (at as u8, state, link.time_since_last_heartbeat()))
    }

    /// Returns the packet loss of `network` in its worse direction.
    pub fn packet_loss(&self, network: u8) -> PacketLoss {
        let link = self.links.get(usize::from(network));
        link.map_or(PacketLoss::Low, |link| {
            link.inbound_loss.loss().max(link.outbound_loss)
        })
    }

    /// Returns true if the peer has been reachable long enough for non-urgent actions such as
    /// failback.
    pub fn is_peer_stably_reachable(&mut self, now: Moment) -> bool {
        self.presence == Presence::Reachable && self.damper.is_peer_stably_reachable(now)
    }

    /// Builds the next heartbeat from node `from` on `network`. Returns `None` if there is no such
    /// network.
    pub fn build_next_heartbeat(
        &mut self,
        from: NodeId,
        network: u8,
        state_version: u64,
    ) -> Option<Heartbeat> {
        let is_reachable = self.presence.is_heard();
        let echoes = self
            .links
            .iter()
            .filter_map(|link| link.select_heartbeat_to_echo(is_reachable))
            .collect();
        let seq = self.links.get_mut(usize::from(network))?.next_seq();
        Some(Heartbeat {
            from,
            boot: self.boot,
            epoch: self.local_epoch,
            seq,
            network,
            echoes,
            state_version,
            loss: self.links[usize::from(network)].inbound_loss.loss(),
            servers: None,
        })
    }

    /// Forgets the peer's epoch, sequence numbers and boot ID, because another server or daemon run
    /// has taken its place.
    pub fn forget_peer_daemon_run(&mut self) {
        self.links.iter_mut().for_each(Link::forget_peer_daemon_run);
        self.current = None;
        self.peer_boot = None;
    }

    /// Processes an authenticated heartbeat that arrived on the network that it names.
    pub fn handle_heartbeat(&mut self, heartbeat: &Heartbeat, now: Moment) -> Vec<PeerChange> {
        let mut changes = Vec::new();
        if heartbeat.from != self.node {
            return changes;
        }
        let network = usize::from(heartbeat.network);
        if network >= self.links.len() {
            return changes;
        }
        let last_accepted = self.current.filter(|_| self.presence.is_heard());
        let is_in_sequence = last_accepted.is_some_and(|(epoch, seq)| {
            heartbeat.epoch == epoch && heartbeat.seq.saturating_add(MAX_NETWORK_LAG) > seq
        });
        if !is_in_sequence && !self.echoes_recent_local_heartbeat(heartbeat) {
            self.links[network].record_possible_replay(heartbeat);
            return changes;
        }
        // A peer whose disk was restored or replaced may send a lower epoch (daemon run number),
        // because it has lost the recorded one. Accept that only once the daemon with the higher
        // epoch is no longer reachable.
        if last_accepted.is_some_and(|(epoch, _)| heartbeat.epoch < epoch) {
            return changes;
        }
        let before = self.current.filter(|&(epoch, _)| epoch != heartbeat.epoch);
        if let Some((epoch, _)) = before {
            let boot = self.peer_boot.filter(|_| epoch < heartbeat.epoch);
            self.forget_peer_daemon_run();
            self.peer_boot = boot;
        }
        let previous_echo = self.links[network].echoed;
        if !self.links[network].handle_heartbeat(heartbeat, self.local_epoch, now) {
            return changes;
        }
        let is_answered = self.links[network].echoed > previous_echo || !self.presence.is_heard();
        if is_answered {
            self.unechoed = Duration::ZERO;
        }
        self.current = Some((
            heartbeat.epoch,
            self.current
                .map_or(heartbeat.seq, |(_, seq)| seq.max(heartbeat.seq)),
        ));
        if before.is_some() {
            changes.push(PeerChange::Restarted);
        }
        if self
            .peer_boot
            .replace(heartbeat.boot)
            .is_some_and(|boot| boot != heartbeat.boot)
        {
            changes.push(PeerChange::Rebooted);
        }
        if self.state_version != heartbeat.state_version {
            self.state_version = heartbeat.state_version;
            changes.push(PeerChange::StateVersion(heartbeat.state_version));
        }
        if self.presence != Presence::Reachable && is_answered {
            self.presence = Presence::Reachable;
            self.damper.record_peer_reachable(now);
            changes.push(PeerChange::Presence(Presence::Reachable));
        }
        self.update_link_states(&mut changes);
        changes
    }

    /// Returns true if `heartbeat` echoes one that this node sent within the last `promote`
    /// timeout, which proves that it is not a replay.
    fn echoes_recent_local_heartbeat(&self, heartbeat: &Heartbeat) -> bool {
        let window =
            self.profile.promote.as_nanos() / self.profile.heartbeat_interval.as_nanos().max(1);
        let window = u64::try_from(window).unwrap_or(u64::MAX);
        self.links
            .iter()
            .any(|link| link.echoes_recent_local_heartbeat(heartbeat, self.local_epoch, window))
    }

    /// Updates the peer's state. Call this at every heartbeat interval; a late call indicates a
    /// pause of this process.
    pub fn tick(&mut self, now: Moment) -> (Vec<PeerChange>, Option<Stall>) {
        let passed = now.saturating_sub(self.last_tick);
        self.last_tick = now;
        let heartbeat_interval = self.profile.heartbeat_interval;
        let listened = passed.min(heartbeat_interval * 2);
        let late = passed.saturating_sub(heartbeat_interval);
        // Heartbeats sent during a local pause have not been read yet. A lost peer stays lost, and
        // a reachable one gets the full timeout again, so a pause neither revives the peer nor
        // causes a promotion.
        let stall = (late >= heartbeat_interval * 3).then_some(Stall {
            late,
            suspect: passed >= self.profile.degrade,
        });
        if stall.is_some() && self.presence.is_heard() {
            self.links.iter_mut().for_each(Link::reset_silence_timers);
            self.unechoed = Duration::ZERO;
        } else {
            self.unechoed += listened;
            self.links
                .iter_mut()
                .for_each(|link| link.tick(now, listened));
        }
        self.running_time += listened;
        let mut changes = Vec::new();
        self.update_link_states(&mut changes);
        let presence = self.presence_after_timeouts();
        if presence != self.presence {
            if self.presence != Presence::Deaf {
                self.damper.record_peer_lost(now);
            }
            self.presence = presence;
            changes.push(PeerChange::Presence(presence));
        }
        (changes, stall)
    }

    fn presence_after_timeouts(&self) -> Presence {
        let profile = &self.profile;
        let is_silent_for = |limit| self.links.iter().all(|link| link.silence >= limit);
        // The echoes of a peer that has failed stop too, and may time out a tick earlier.
        let is_deaf = self.unechoed >= profile.promote && !is_silent_for(profile.degrade / 2);

        match self.presence {
            Presence::Unknown if self.running_time >= profile.startup_wait => Presence::Lost,
            Presence::Reachable | Presence::Deaf if is_silent_for(profile.promote) => {
                Presence::Lost
            }
            Presence::Reachable if is_deaf => Presence::Deaf,
            unchanged => unchanged,
        }
    }

    fn update_link_states(&mut self, changes: &mut Vec<PeerChange>) {
        for (at, link) in self.links.iter().enumerate() {
            let state = link.state(&self.profile);
            if self.states[at] != state {
                self.states[at] = state;
                changes.push(PeerChange::Link(at as u8, state));
            }
        }
    }
}

/// The heartbeat state of one network.
#[derive(Clone, Debug)]
pub struct Link {
    network: u8,
    /// The sequence number of the last heartbeat sent.
    sent: u64,
    /// The last accepted heartbeat from the peer.
    last_received: Option<HeartbeatId>,
    /// The newest heartbeat since the last tick that may be a replay, because it echoes no recent
    /// local heartbeat.
    unproven: Option<HeartbeatId>,
    /// A possibly replayed heartbeat (`unproven` as of the last tick), which this node's next
    /// heartbeat echoes as a challenge. A running peer echoes that one in turn; a replay cannot.
    challenge: Option<HeartbeatId>,
    /// The time at which the last accepted heartbeat arrived.
    received_at: Moment,
    /// The time without a heartbeat, excluding pauses of this process.
    silence: Duration,
    /// The time since the peer last echoed a new heartbeat of this node, excluding pauses of this
    /// process.
    unechoed: Duration,
    /// The highest local sequence number that the peer has echoed.
    echoed: u64,
    inbound_loss: LossEstimator,
    /// The loss of this node's heartbeats, as last reported by the peer.
    outbound_loss: PacketLoss,
}

impl Link {
    /// Creates the state of a network without any traffic.
    pub fn new(network: u8) -> Link {
        let (last_received, unproven, challenge) = (None, None, None);
        Link {
            network,
            sent: 0,
            last_received,
            unproven,
            challenge,
            received_at: Duration::ZERO,
            silence: Duration::ZERO,
            unechoed: Duration::ZERO,
            echoed: 0,
            inbound_loss: LossEstimator::default(),
            outbound_loss: PacketLoss::Low,
        }
    }

    /// Assigns the sequence number of the next heartbeat on this network.
    pub fn next_seq(&mut self) -> u64 {
        self.sent += 1;
        self.sent
    }

    /// Forgets the last heartbeat received, because the peer's server was replaced or its daemon
    /// has restarted.
    pub fn forget_peer_daemon_run(&mut self) {
        self.last_received = None;
    }

    /// Returns true if `heartbeat` echoes one of the last `window` heartbeats sent on this network,
    /// which proves that it is not a replay.
    pub fn echoes_recent_local_heartbeat(
        &self,
        heartbeat: &Heartbeat,
        local_epoch: u64,
        window: u64,
    ) -> bool {
        let echoed_id = heartbeat.echoes.iter().find(|last_received| {
            last_received.network == self.network && last_received.epoch == local_epoch
        });
        echoed_id.is_some_and(|echoed_id| {
            echoed_id.seq <= self.sent && echoed_id.seq.saturating_add(window) > self.sent
        })
    }

    /// Records a heartbeat that may be a replay.
    pub fn record_possible_replay(&mut self, heartbeat: &Heartbeat) {
        let unproven = HeartbeatId {
            network: self.network,
            epoch: heartbeat.epoch,
            seq: heartbeat.seq,
        };
        if self
            .unproven
            .is_none_or(|known| (unproven.epoch, unproven.seq) > (known.epoch, known.seq))
        {
            self.unproven = Some(unproven);
        }
    }

    /// Returns the heartbeat to echo for this network: a possibly replayed one, so that its sender
    /// can prove freshness, or else the last accepted one. While the peer `is_reachable`, a
    /// possible replay is echoed only if it has a later epoch.
    pub fn select_heartbeat_to_echo(&self, is_reachable: bool) -> Option<HeartbeatId> {
        let later = |unproven: &HeartbeatId| {
            !is_reachable
                || self
                    .last_received
                    .is_none_or(|last_received| unproven.epoch > last_received.epoch)
        };
        self.challenge.filter(later).or(self.last_received)
    }

    /// Returns the time without a heartbeat, excluding pauses of this process.
    pub fn time_since_last_heartbeat(&self) -> Duration {
        self.silence
    }

    /// Processes a heartbeat from the current run of the peer's daemon. Returns false if it is not
    /// newer than the last one.
    pub fn handle_heartbeat(
        &mut self,
        heartbeat: &Heartbeat,
        local_epoch: u64,
        now: Moment,
    ) -> bool {
        if self
            .last_received
            .is_some_and(|last| heartbeat.seq <= last.seq)
        {
            return false;
        }
        let follows_gap = self
            .last_received
            .is_some_and(|last| heartbeat.seq - last.seq > 1);
        self.inbound_loss.record_heartbeat(follows_gap);
        self.outbound_loss = heartbeat.loss;
        self.last_received = Some(HeartbeatId {
            network: self.network,
            epoch: heartbeat.epoch,
            seq: heartbeat.seq,
        });
        self.received_at = now;
        self.silence = Duration::ZERO;
        let echoed_id = heartbeat.echoes.iter().find(|last_received| {
            last_received.network == self.network && last_received.epoch == local_epoch
        });
        if let Some(echoed_id) = echoed_id
            && echoed_id.seq > self.echoed
            && echoed_id.seq <= self.sent
        {
            self.echoed = echoed_id.seq;
            self.unechoed = Duration::ZERO;
        }
        true
    }

    /// Advances the silence timers to `now`. `listened` is the time since the last tick, excluding
    /// pauses of this process.
    pub fn tick(&mut self, now: Moment, listened: Duration) {
        self.challenge = self.unproven.take();
        self.silence += listened.min(now.saturating_sub(self.received_at));
        self.unechoed += listened;
    }

    /// Restarts the timers that measure the time without heartbeats, after a pause of this process.
    pub fn reset_silence_timers(&mut self) {
        self.challenge = self.unproven.take();
        self.silence = Duration::ZERO;
        self.unechoed = Duration::ZERO;
    }

    /// Returns the current state of the network.
    pub fn state(&self, profile: &Profile) -> LinkState {
        match self.last_received {
            None => LinkState::New,
            _ if self.silence >= profile.degrade => LinkState::Down,
            // A one-way failure can be diagnosed only while the peer's heartbeats still arrive.
            _ if self.echoed == 0
                || self.unechoed >= profile.degrade && self.silence < profile.degrade / 2 =>
            {
                LinkState::OneWay
            }
            _ => LinkState::Up,
        }
    }
}

/// Flap damping. The hold time, for which a peer must stay reachable to count as stable, doubles
/// with each loss of the peer, up to 32 times its base. It is reset after a period without losses.
#[derive(Clone, Debug)]
pub struct Damper {
    base: Duration,
    losses: u32,
    last: Moment,
    returned_at: Option<Moment>,
}

/// The maximum number of doublings.
const MAX_DOUBLINGS: u32 = 5;

impl Damper {
    /// Creates a damper whose initial hold time is `base`.
    pub fn new(base: Duration) -> Damper {
        Damper {
            base,
            losses: 0,
            last: Moment::ZERO,
            returned_at: None,
        }
    }

    /// Records that the peer was lost.
    pub fn record_peer_lost(&mut self, now: Moment) {
        self.losses = (self.losses + 1).min(MAX_DOUBLINGS + 1);
        self.last = now;
        self.returned_at = None;
    }

    /// Records that the peer is reachable again.
    pub fn record_peer_reachable(&mut self, now: Moment) {
        self.returned_at = Some(now);
    }

    /// Returns how long the peer must stay reachable to count as stable.
    pub fn required_stable_duration(&self) -> Duration {
        self.base * (1 << self.losses.saturating_sub(1).min(MAX_DOUBLINGS))
    }

    /// Returns true if the peer has been reachable long enough for non-urgent actions.
    pub fn is_peer_stably_reachable(&mut self, now: Moment) -> bool {
        let Some(returned_at) = self.returned_at else {
            return false;
        };
        let stable = now.saturating_sub(returned_at) >= self.required_stable_duration();
        if stable && now.saturating_sub(self.last) > self.base * (2 << MAX_DOUBLINGS) {
            self.losses = 0;
        }
        stable
    }
}
