//! One peer over all networks, and what is known of each. What comes and goes is believed later each time it comes.

use super::profile::Profile;
use super::{Beat, LastBeat, NETWORKS};
use crate::{Moment, NodeId};
use std::time::Duration;
use uuid::Uuid;

/// So far one network may be behind another one. More would let beats of a network that was cut, recorded there, speak for a dead peer.
const BEHIND: u64 = 2;

/// Whether the peer is there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// Not heard since we started, and we have not listened for long.
    Unknown,
    /// Heard on some network.
    Heard,
    /// Silent on every network for `promote`.
    Lost,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerChange {
    /// The peer as a whole.
    Presence(Presence),
    /// One network: reported, changes nothing as long as another one carries.
    Link(u8, LinkState),
    /// The peer's daemon has started anew.
    Restarted,
    /// The peer's host has.
    Rebooted,
    /// What the peer tells of its modules has this version now.
    Facts(u64),
}

/// Our own pause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stall {
    /// How late the tick came.
    pub late: Duration,
    /// So late that the peer may have given us up: what we think we know of it is old.
    pub suspect: bool,
}

/// Accounting of one peer.
#[derive(Clone, Debug)]
pub struct Peer {
    node: NodeId,
    profile: Profile,
    /// Epoch of our own daemon.
    own: u64,
    boot: Uuid,
    links: Vec<Link>,
    states: Vec<LinkState>,
    presence: Presence,
    /// Listened since the start without hearing the peer at all.
    looked: Duration,
    last_tick: Moment,
    /// The start of its daemon that counts, and the highest number of its beats on any network.
    current: Option<(u64, u64)>,
    peer_boot: Option<Uuid>,
    facts: u64,
    damper: Damper,
}

impl Peer {
    /// A peer of which nothing is known. `own` and `boot` are of this node's daemon and host.
    pub fn new(
        node: NodeId,
        networks: u8,
        profile: Profile,
        own: u64,
        boot: Uuid,
        now: Moment,
    ) -> Peer {
        let links: Vec<Link> = (0..networks.min(NETWORKS as u8)).map(Link::new).collect();
        Peer {
            node,
            profile,
            own,
            boot,
            states: vec![LinkState::New; links.len()],
            links,
            presence: Presence::Unknown,
            looked: Duration::ZERO,
            last_tick: now,
            current: None,
            peer_boot: None,
            facts: 0,
            damper: Damper::new(profile.promote * 2),
        }
    }

    /// Whether it is there.
    pub fn presence(&self) -> Presence {
        self.presence
    }

    /// The start of its daemon that is heard.
    pub fn epoch(&self) -> Option<u64> {
        self.current
            .filter(|_| self.presence == Presence::Heard)
            .map(|(epoch, _)| epoch)
    }

    /// Each network: its number, what is known of it, and the silence that was listened to.
    pub fn links(&self) -> impl Iterator<Item = (u8, LinkState, Duration)> {
        self.links
            .iter()
            .zip(&self.states)
            .enumerate()
            .map(|(at, (link, &state))| (at as u8, state, link.silence()))
    }

    /// Whether it has been there long enough for what can wait (a return to the preferred node).
    pub fn steady(&mut self, now: Moment) -> bool {
        self.presence == Presence::Heard && self.damper.steady(now)
    }

    /// The next beat on `network`, from `from`, telling of `facts`.
    pub fn beat(&mut self, from: NodeId, network: u8, facts: u64) -> Option<Beat> {
        let is_heard = self.presence == Presence::Heard;
        let heard = self
            .links
            .iter()
            .filter_map(|link| link.told(is_heard))
            .collect();
        let seq = self.links.get_mut(usize::from(network))?.number();
        Some(Beat {
            from,
            boot: self.boot,
            epoch: self.own,
            seq,
            network,
            heard,
            facts,
            servers: None,
        })
    }

    /// Another server has the node's place: what its predecessor counted means nothing.
    pub fn successor(&mut self) {
        self.links.iter_mut().for_each(Link::successor);
        self.current = None;
        self.peer_boot = None;
    }

    /// A beat arrived, authenticated, on the network it names.
    pub fn receive(&mut self, beat: &Beat, now: Moment) -> Vec<PeerChange> {
        let mut changes = Vec::new();
        if beat.from != self.node {
            return changes;
        }
        let network = usize::from(beat.network);
        if network >= self.links.len() {
            return changes;
        }
        let heard = self.current.filter(|_| self.presence == Presence::Heard);
        let follows = heard.is_some_and(|(epoch, seq)| {
            beat.epoch == epoch && beat.seq.saturating_add(BEHIND) > seq
        });
        if !follows && !self.is_of_now(beat) {
            self.links[network].claim(beat);
            return changes;
        }
        // A disk that was put back, or another one in its place, has counted fewer starts. While the one that counted
        // more is heard there is nobody else.
        if heard.is_some_and(|(epoch, _)| beat.epoch < epoch) {
            return changes;
        }
        let before = self.current.filter(|&(epoch, _)| epoch != beat.epoch);
        if let Some((epoch, _)) = before {
            let boot = self.peer_boot.filter(|_| epoch < beat.epoch);
            self.successor();
            self.peer_boot = boot;
        }
        if !self.links[network].receive(beat, self.own, now) {
            return changes;
        }
        self.current = Some((
            beat.epoch,
            self.current.map_or(beat.seq, |(_, seq)| seq.max(beat.seq)),
        ));
        if before.is_some() {
            changes.push(PeerChange::Restarted);
        }
        if self
            .peer_boot
            .replace(beat.boot)
            .is_some_and(|boot| boot != beat.boot)
        {
            changes.push(PeerChange::Rebooted);
        }
        if self.facts != beat.facts {
            self.facts = beat.facts;
            changes.push(PeerChange::Facts(beat.facts));
        }
        if self.presence != Presence::Heard {
            self.presence = Presence::Heard;
            self.damper.back(now);
            changes.push(PeerChange::Presence(Presence::Heard));
        }
        self.look_at_links(&mut changes);
        changes
    }

    /// It answers one of those that we sent within the time in which silence means a loss: who has gone since has answered none of them.
    fn is_of_now(&self, beat: &Beat) -> bool {
        let latest = self.profile.promote.as_nanos() / self.profile.pulse.as_nanos().max(1);
        let latest = u64::try_from(latest).unwrap_or(u64::MAX);
        self.links
            .iter()
            .any(|link| link.is_of_now(beat, self.own, latest))
    }

    /// Judges. Called at every pulse; that it was not called in time is a pause of our own.
    pub fn tick(&mut self, now: Moment) -> (Vec<PeerChange>, Option<Stall>) {
        let passed = now.saturating_sub(self.last_tick);
        self.last_tick = now;
        let pulse = self.profile.pulse;
        let listened = passed.min(pulse * 2);
        let late = passed.saturating_sub(pulse);
        // What was sent to us meanwhile has not been read yet. Who was lost stays lost, who was heard is listened for
        // as long as it takes again: a pause neither forgives nor promotes.
        let stall = (late >= pulse * 3).then_some(Stall {
            late,
            suspect: passed >= self.profile.degrade,
        });
        if stall.is_some() && self.presence == Presence::Heard {
            self.links.iter_mut().for_each(Link::forgive);
        } else {
            self.links
                .iter_mut()
                .for_each(|link| link.tick(now, listened));
        }
        self.looked += listened;
        let mut changes = Vec::new();
        self.look_at_links(&mut changes);
        let silent = self
            .links
            .iter()
            .all(|link| link.silence() >= self.profile.promote);
        let lost = match self.presence {
            Presence::Heard => silent,
            Presence::Unknown => self.looked >= self.profile.look,
            Presence::Lost => false,
        };
        if lost {
            self.presence = Presence::Lost;
            self.damper.lost(now);
            changes.push(PeerChange::Presence(Presence::Lost));
        }
        (changes, stall)
    }

    fn look_at_links(&mut self, changes: &mut Vec<PeerChange>) {
        for (at, link) in self.links.iter().enumerate() {
            let state = link.state(&self.profile);
            if self.states[at] != state {
                self.states[at] = state;
                changes.push(PeerChange::Link(at as u8, state));
            }
        }
    }
}

/// What is known of a network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkState {
    /// Nothing was heard yet.
    New,
    /// Both hear each other.
    Up,
    /// We hear the peer, it does not hear us.
    Deaf,
    /// The peer is silent here.
    Down,
}

/// Accounting of one network.
#[derive(Clone, Debug)]
pub struct Link {
    network: u8,
    /// Next own beat.
    sent: u64,
    /// The peer's last one that counted.
    heard: Option<LastBeat>,
    /// The newest one since the last tick that did not prove to be of now.
    claim: Option<LastBeat>,
    /// The one before that tick: told back, so that whoever sent it can prove it with the next one.
    asked: Option<LastBeat>,
    /// When that was.
    at: Moment,
    /// Time that we listened and heard nothing.
    silence: Duration,
    /// Time in which the peer's beats did not tell of newer ones of ours.
    unheard: Duration,
    /// Our last beat that the peer told of.
    echoed: u64,
}

impl Link {
    /// A network on which nothing was said yet.
    pub fn new(network: u8) -> Link {
        let (heard, claim, asked) = (None, None, None);
        Link {
            network,
            sent: 0,
            heard,
            claim,
            asked,
            at: Duration::ZERO,
            silence: Duration::ZERO,
            unheard: Duration::ZERO,
            echoed: 0,
        }
    }

    /// The number of the next beat sent here.
    pub fn number(&mut self) -> u64 {
        self.sent += 1;
        self.sent
    }

    /// Another server speaks here from now on.
    pub fn successor(&mut self) {
        self.heard = None;
    }

    /// The beat tells of one of our `latest` beats here: it is of now itself, and no replay.
    pub fn is_of_now(&self, beat: &Beat, own: u64, latest: u64) -> bool {
        let told = beat
            .heard
            .iter()
            .find(|heard| heard.network == self.network && heard.epoch == own);
        told.is_some_and(|told| {
            told.seq <= self.sent && told.seq.saturating_add(latest) > self.sent
        })
    }

    /// A beat that may be a replay.
    pub fn claim(&mut self, beat: &Beat) {
        let claim = LastBeat {
            network: self.network,
            epoch: beat.epoch,
            seq: beat.seq,
        };
        if self
            .claim
            .is_none_or(|known| (claim.epoch, claim.seq) > (known.epoch, known.seq))
        {
            self.claim = Some(claim);
        }
    }

    /// What we tell the peer of this network. While one start of its daemon `is_heard`, only a later one is asked for its proof.
    pub fn told(&self, is_heard: bool) -> Option<LastBeat> {
        let later = |claim: &LastBeat| {
            !is_heard || self.heard.is_none_or(|heard| claim.epoch > heard.epoch)
        };
        self.asked.filter(later).or(self.heard)
    }

    /// Silence that was listened to.
    pub fn silence(&self) -> Duration {
        self.silence
    }

    /// A beat of the start that counts arrived here at `now`. `own`: epoch of our daemon. Whether it was news.
    pub fn receive(&mut self, beat: &Beat, own: u64, now: Moment) -> bool {
        if self.heard.is_some_and(|last| beat.seq <= last.seq) {
            return false;
        }
        self.heard = Some(LastBeat {
            network: self.network,
            epoch: beat.epoch,
            seq: beat.seq,
        });
        self.at = now;
        self.silence = Duration::ZERO;
        let told = beat
            .heard
            .iter()
            .find(|heard| heard.network == self.network && heard.epoch == own);
        if let Some(told) = told
            && told.seq > self.echoed
            && told.seq <= self.sent
        {
            self.echoed = told.seq;
            self.unheard = Duration::ZERO;
        }
        true
    }

    /// We listened for `listened` until `now`.
    pub fn tick(&mut self, now: Moment, listened: Duration) {
        self.asked = self.claim.take();
        self.silence += listened.min(now.saturating_sub(self.at));
        self.unheard += listened;
    }

    /// Silence starts anew: we were not there to listen.
    pub fn forgive(&mut self) {
        self.asked = self.claim.take();
        self.silence = Duration::ZERO;
        self.unheard = Duration::ZERO;
    }

    /// What is known now.
    pub fn state(&self, profile: &Profile) -> LinkState {
        match self.heard {
            None => LinkState::New,
            _ if self.silence >= profile.degrade => LinkState::Down,
            // Only who is heard can be said not to hear.
            _ if self.echoed == 0
                || self.unheard >= profile.degrade && self.silence < profile.degrade / 2 =>
            {
                LinkState::Deaf
            }
            _ => LinkState::Up,
        }
    }
}

/// Waits longer after each loss, up to 32 times, and forgets in quiet times.
#[derive(Clone, Debug)]
pub struct Damper {
    base: Duration,
    losses: u32,
    last: Moment,
    back: Option<Moment>,
}

/// Doublings at most.
const MOST: u32 = 5;

impl Damper {
    /// The first return is believed after `base`.
    pub fn new(base: Duration) -> Damper {
        Damper {
            base,
            losses: 0,
            last: Moment::ZERO,
            back: None,
        }
    }

    /// Gone.
    pub fn lost(&mut self, now: Moment) {
        self.losses = (self.losses + 1).min(MOST + 1);
        self.last = now;
        self.back = None;
    }

    /// There again.
    pub fn back(&mut self, now: Moment) {
        self.back = Some(now);
    }

    /// How long it must stay.
    pub fn hold(&self) -> Duration {
        self.base * (1 << self.losses.saturating_sub(1).min(MOST))
    }

    /// Whether it has been there long enough to be relied on for what can wait.
    pub fn steady(&mut self, now: Moment) -> bool {
        let Some(back) = self.back else { return false };
        let steady = now.saturating_sub(back) >= self.hold();
        if steady && now.saturating_sub(self.last) > self.base * (2 << MOST) {
            self.losses = 0;
        }
        steady
    }
}
