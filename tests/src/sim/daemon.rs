//! The daemon of one node: beats, facts and questions around the controller that ships, and what that wants, done in this world.

use super::engine::{Engine, Primary};
use super::host::{AppState, Data, DieAt};
use super::log::name;
use super::queue::{Body, Happening, Packet, Proc, THIRD};
use super::third::MODULE;
use super::world::World;
use cluster::controller::{Controller, Effect, Input, Promotion, Stored};
use cluster::failover::{Command, Event, Facts, Machine, Phase, Step};
use cluster::heartbeat::{Peer, PeerChange as Heard, Presence};
use cluster::quorum::witness::{Reply, WitnessRequest};
use cluster::quorum::{
    Answer, AskEvent, AskSend, LeadDecision, LeadRequest, PeerQuestion, QuorumKind, lease,
};
use cluster::replica::Identity;
use cluster::replica::{
    Candidate, Data as State, Generation, Relation, Replica, Right, Role, relation,
};
use cluster::{Moment, NodeId};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;
use uuid::Uuid;

#[derive(Clone, Debug)]
pub(super) struct Daemon {
    pub run: u32,
    epoch: u64,
    peer: Peer,
    pub controller: Controller,
    /// What it was told of the disk.
    stored: Stored,
    ask: Option<LeadRequest>,
    /// Whose question is being answered: over which network, of which process, about what.
    answering: Option<(usize, Proc, u32, Generation)>,
    quorum_asked: Moment,
    facts: Rc<Facts>,
    version: u64,
    /// The peer has this version.
    told: u64,
    /// Epoch and version of what the peer told.
    seen: (u64, u64),
    peer_epoch: u64,
    steady: bool,
    inputs: VecDeque<Input>,
    busy: bool,
}

impl Daemon {
    /// The peer is there, and what it says of itself is of now: what it said before it was started anew is old.
    fn hears(&self) -> bool {
        self.peer.presence() == Presence::Heard && self.seen.0 == self.peer_epoch
    }
}

impl World {
    pub(super) fn node_id(node: usize) -> NodeId {
        NodeId(node as u16 + 1)
    }

    pub(super) fn start_daemon(&mut self, node: usize) {
        let host = &mut self.hosts[node];
        if !host.up || host.daemon.is_some() {
            return;
        }
        let run = host.next_run();
        let now = host.clock.moment(self.now);
        // Of the machine, not of its disk, which may be put back: an epoch that was used would be taken for a replay.
        let epoch = u64::from(run);
        let boot = Uuid::from_u128(u128::from(host.boot) << 1 | node as u128);
        let mut policy = self.config.policy;
        policy.failover = host.disk.failover;
        let peer = Peer::new(
            Self::node_id(1 - node),
            self.net.networks as u8,
            policy.profile,
            epoch,
            boot,
            now,
        );
        let machine = Machine::with_rows(
            self.rows.clone(),
            Self::node_id(node),
            name(1 - node),
            policy,
            now,
        );
        let facts = Rc::new(machine.facts());
        let daemon = Daemon {
            run,
            epoch,
            peer,
            controller: Controller::new(
                machine,
                Self::node_id(node),
                Self::node_id(1 - node),
                epoch,
            ),
            stored: Stored::default(),
            ask: None,
            answering: None,
            quorum_asked: now,
            facts,
            version: 1,
            told: 0,
            seen: (0, 0),
            peer_epoch: 0,
            steady: false,
            inputs: VecDeque::new(),
            busy: false,
        };
        host.daemon = Some(daemon);
        self.queue
            .push(self.now + 1, Happening::DaemonTick { node, run });
        self.log
            .story(self.now, name(node), || "the daemon starts".into());
        self.take_in_disk(node);
        self.find_engine(node);
        let daemon = self.hosts[node].daemon.as_ref();
        let stopped =
            daemon.is_some_and(|daemon| daemon.controller.machine().phase() == Phase::Stopped);
        if stopped && self.hosts[node].disk.wanted {
            self.drive(node, Input::Event(Event::Command(Command::Start)));
        }
    }

    /// The engine and the application went on without a daemon.
    fn find_engine(&mut self, node: usize) {
        let host = &mut self.hosts[node];
        // One that has come to its end, or was fenced by the daemon before, is ended.
        let goes_on = |engine: &&Engine| {
            engine.follows() || engine.leads() && engine.accepts && !engine.errors
        };
        let Some(engine) = host.engine.as_ref().filter(goes_on) else {
            self.drop_engine(node);
            let host = &mut self.hosts[node];
            host.app.state = AppState::Down;
            host.app.run += 1;
            return;
        };
        let (report, application) = (engine.report(), host.app.state == AppState::Running);
        self.drive(node, Input::Found(report, application));
    }

    pub(super) fn daemon_tick(&mut self, node: usize, run: u32) {
        let profile = self.config.policy.profile;
        let host = &mut self.hosts[node];
        let Some(daemon) = host.daemon.as_mut().filter(|daemon| daemon.run == run) else {
            return;
        };
        let now = host.clock.moment(self.now);
        let next = host.clock.world(profile.pulse);
        let (changes, _) = daemon.peer.tick(now);
        let steady = daemon.peer.steady(now);
        let turned = std::mem::replace(&mut daemon.steady, steady) != steady;
        let (unheard, version, epoch, facts) = (
            daemon.told < daemon.version,
            daemon.version,
            daemon.epoch,
            daemon.facts.clone(),
        );
        for network in 0..self.net.networks {
            let beat = self.hosts[node].daemon.as_mut().and_then(|daemon| {
                daemon
                    .peer
                    .beat(Self::node_id(node), network as u8, version)
            });
            if let Some(beat) = beat {
                self.send(node, 1 - node, network, Body::Beat(beat));
            }
            if unheard {
                self.send(
                    node,
                    1 - node,
                    network,
                    Body::Facts {
                        epoch,
                        version,
                        facts: facts.clone(),
                    },
                );
            }
        }
        self.queue
            .push(self.now + next, Happening::DaemonTick { node, run });
        self.peer_changes(node, changes);
        if turned {
            self.drive(node, Input::Event(Event::Steady(steady)));
        }
        let armed = |daemon: &Daemon| daemon.controller.agreeing().armed() == Some(true);
        let due = |daemon: &&Daemon| {
            armed(daemon) && now.saturating_sub(daemon.quorum_asked) >= profile.witness_pulse
        };
        if self.hosts[node].daemon.as_ref().filter(due).is_some() {
            self.ask_quorum(node);
        }
        let lives = self.hosts[node]
            .daemon
            .as_ref()
            .is_some_and(|daemon| daemon.peer.presence() == Presence::Heard);
        self.step_ask(
            node,
            if lives {
                AskEvent::Lives
            } else {
                AskEvent::Tick
            },
        );
        self.drive(node, Input::Tick);
    }

    fn peer_changes(&mut self, node: usize, changes: Vec<Heard>) {
        for change in changes {
            let Some(daemon) = &mut self.hosts[node].daemon else {
                return;
            };
            match change {
                Heard::Presence(presence) if presence != Presence::Heard || daemon.hears() => {
                    self.drive(node, Input::Event(Event::Presence(presence)))
                }
                _ => {}
            }
        }
    }

    fn hear_facts(&mut self, node: usize) {
        let Some(daemon) = &self.hosts[node].daemon else {
            return;
        };
        if daemon.hears() && daemon.controller.machine().presence() != Presence::Heard {
            self.drive(node, Input::Event(Event::Presence(Presence::Heard)));
        }
    }

    pub(super) fn daemon_hears(&mut self, node: usize, packet: Packet) {
        let moment = self.hosts[node].clock.moment(self.now);
        let Some(daemon) = &mut self.hosts[node].daemon else {
            return;
        };
        match packet.body {
            Body::Beat(beat) => {
                let changes = daemon.peer.receive(&beat, moment);
                if beat.epoch > daemon.peer_epoch {
                    // A new daemon knows nothing of this one. `Change::Restarted` comes only if its forerunner was heard.
                    (daemon.peer_epoch, daemon.told) = (beat.epoch, 0);
                }
                self.peer_changes(node, changes);
                self.hear_facts(node);
            }
            Body::Facts {
                epoch,
                version,
                facts,
            } => {
                if (epoch, version) > daemon.seen {
                    daemon.seen = (epoch, version);
                    self.drive(node, Input::Event(Event::Peer((*facts).clone())));
                }
                let Some(daemon) = &mut self.hosts[node].daemon else {
                    return;
                };
                let by = daemon.epoch;
                self.hear_facts(node);
                self.send(
                    node,
                    1 - node,
                    packet.network,
                    Body::FactsHeard { epoch, version, by },
                );
            }
            Body::FactsHeard { epoch, version, by }
                if epoch == daemon.epoch && by == daemon.peer_epoch =>
            {
                daemon.told = daemon.told.max(version);
            }
            Body::Question {
                asker,
                run,
                question,
            } => {
                daemon.answering = Some((packet.network, asker, run, question.next));
                self.drive(node, Input::Question((*question).clone()));
                self.with_daemon(node, |daemon| daemon.answering = None);
            }
            Body::Word { session, word } => self.drive(node, Input::Word(session, word)),
            Body::Answer {
                run, next, answer, ..
            } if run == daemon.run => self.step_ask(node, AskEvent::Peer(next, answer)),
            Body::Witness { run, reply, .. } if run == daemon.run => {
                self.step_ask(node, AskEvent::Witness((*reply).clone()));
                self.quorum_says(node, lease::LeaseEvent::Witness((*reply).clone()));
            }
            Body::Pong { run, .. } if run == daemon.run => {
                self.step_ask(node, AskEvent::Pong);
                self.quorum_says(node, lease::LeaseEvent::Pong);
            }
            _ => {}
        }
    }

    /// Changes the identity, if there is one. Returns false if the node lost power meanwhile.
    pub(super) fn record(&mut self, node: usize, change: impl FnOnce(&mut Identity)) -> bool {
        self.record_or_create(node, |identity| identity.as_mut().map_or((), change))
    }

    /// Like [`World::record`], for changes that may create the identity.
    pub(super) fn record_or_create(
        &mut self,
        node: usize,
        change: impl FnOnce(&mut Option<Identity>),
    ) -> bool {
        let host = &mut self.hosts[node];
        let (mut identity, current) = (host.disk.identity.clone(), host.disk.replica.current);
        let boot = host.boot_id();
        if let Some(loaded) = &mut identity {
            loaded.state = loaded.state_in(&boot);
        }
        change(&mut identity);
        let die = host.die.take();
        if die != Some(DieAt::Before) {
            host.disk.identity = identity;
            host.summarize(self.config.durable);
        }
        let replica = &host.disk.replica;
        if replica.current != current && replica.role == Role::Primary {
            self.begins(node);
        }
        if let Some(die) = die {
            self.log.story(self.now, name(node), || {
                format!("loses its power {die:?} it could record")
            });
            self.power_off(node, true, false);
            return false;
        }
        self.log.detail(self.now, name(node), || {
            format!("records {}", describe(&self.hosts[node].disk.replica))
        });
        true
    }

    pub(super) fn step_ask(&mut self, node: usize, event: AskEvent) {
        let host = &mut self.hosts[node];
        let now = host.clock.moment(self.now);
        let Some(daemon) = &mut host.daemon else {
            return;
        };
        let Some(ask) = &mut daemon.ask else { return };
        let (send, verdict) = ask.step(now, event);
        let (next, run) = (ask.next(), daemon.run);
        match verdict {
            Some(LeadDecision::Granted { by, superseded }) => {
                daemon.ask = None;
                self.log.detail(self.now, name(node), || {
                    format!("is granted {} by {by:?}", short(next))
                });
                self.drive(node, Input::Granted(superseded));
            }
            Some(LeadDecision::Refused { reason }) => {
                daemon.ask = None;
                self.drive(node, Input::Event(Event::Refused(reason.into())));
            }
            None => self.send_ask(node, Proc::Daemon, run, send),
        }
    }

    pub(super) fn send_ask(&mut self, node: usize, asker: Proc, run: u32, send: Vec<AskSend>) {
        for send in send {
            match send {
                AskSend::Peer(question) => self.send_on_all(
                    node,
                    &Body::Question {
                        asker,
                        run,
                        question: Rc::new(question),
                    },
                ),
                AskSend::Witness(request) => self.send(
                    node,
                    THIRD,
                    0,
                    Body::AskWitness {
                        asker,
                        run,
                        request: Rc::new(request),
                    },
                ),
                AskSend::Ping => self.send(node, THIRD, 0, Body::Ping { asker, run }),
                AskSend::Fence(query) => self.poll_fence(node, asker, query),
            }
        }
    }

    /// Tells the controller, does what it says, and tells it what came of that, until nothing is left.
    pub(super) fn drive(&mut self, node: usize, input: Input) {
        let Some(daemon) = &mut self.hosts[node].daemon else {
            return;
        };
        daemon.inputs.push_back(input);
        if std::mem::replace(&mut daemon.busy, true) {
            return;
        }
        let mut turned = false;
        loop {
            let host = &mut self.hosts[node];
            let now = host.clock.moment(self.now);
            let Some(daemon) = &mut host.daemon else {
                return;
            };
            let Some(input) = daemon.inputs.pop_front() else {
                break;
            };
            let passes = matches!(input, Input::Tick);
            let effects = daemon.controller.handle(now, input);
            turned |= !passes || !effects.is_empty();
            effects
                .into_iter()
                .for_each(|effect| self.perform(node, effect));
        }
        let Some(daemon) = &mut self.hosts[node].daemon else {
            return;
        };
        daemon.busy = false;
        if turned {
            self.tell_facts(node);
        }
    }

    fn stored(&self, node: usize) -> Stored {
        let disk = &self.hosts[node].disk;
        let session = disk
            .replica
            .current
            .map(|generation| (generation, u64::from(disk.session)));
        Stored {
            exists: disk.identity.is_some(),
            replica: disk.replica.clone(),
            session,
        }
    }

    /// Where that is news.
    pub(super) fn take_in_disk(&mut self, node: usize) {
        let stored = self.stored(node);
        let Some(daemon) = self.hosts[node]
            .daemon
            .as_mut()
            .filter(|daemon| daemon.stored != stored)
        else {
            return;
        };
        daemon.stored = stored.clone();
        self.drive(node, Input::Stored(stored));
    }

    fn tell_step(&mut self, node: usize, step: &Step) {
        self.log.story(self.now, name(node), || {
            let phase = if step.from == step.to {
                format!("{:?}", step.to)
            } else {
                format!("{:?} → {:?}", step.from, step.to)
            };
            format!(
                "{:<6} {}  [{phase}, {}]",
                step.state.word(),
                step.reason,
                step.reason_code
            )
        });
    }

    fn tell_facts(&mut self, node: usize) {
        let Some(daemon) = &mut self.hosts[node].daemon else {
            return;
        };
        let facts = daemon.controller.machine().facts();
        if facts == *daemon.facts {
            return;
        }
        daemon.facts = Rc::new(facts);
        daemon.version += 1;
        let body = Body::Facts {
            epoch: daemon.epoch,
            version: daemon.version,
            facts: daemon.facts.clone(),
        };
        self.send_on_all(node, &body);
    }

    fn perform(&mut self, node: usize, effect: Effect) {
        if !self.hosts[node].up {
            return;
        }
        match effect {
            Effect::Tell(step, _) => self.tell_step(node, &step),
            Effect::Follow(keeping) => self.start_secondary(node, keeping),
            Effect::Promote(promotion) => self.promote(node, promotion),
            Effect::EndEngine => self.say_leaving(node),
            Effect::StopEngine => self.drop_engine(node),
            Effect::Seal => self.seal(node),
            Effect::KillEngine => self.engine_dies(node),
            Effect::FenceEngine => self.with_engine(node, |engine| {
                (engine.accepts, engine.errors) = (false, true)
            }),
            Effect::Dial => self
                .primary(node)
                .into_iter()
                .for_each(|primary| primary.connected_at = None),
            Effect::Ask(party, late) => self.begin_ask(node, party, late),
            Effect::StopAsking => self.with_daemon(node, |daemon| daemon.ask = None),
            Effect::GiveWay(next, answer) => {
                if self.give_way(node, next) {
                    self.take_in_disk(node);
                    self.drive(node, Input::GaveWay(answer));
                }
            }
            Effect::Answer(answer) => self.answer(node, answer),
            Effect::Record(change) => drop(self.record(node, |identity| change.apply(identity))),
            Effect::MoveRight(right, session, then) => {
                let forgets = self.bad.follower_forgets && right == Right::Peer;
                if self.stored(node).session != Some(session) {
                    return self.drive(node, Input::RightStays(session));
                }
                if forgets || self.record(node, |identity| identity.right = right) {
                    self.take_in_disk(node);
                    then.into_iter()
                        .for_each(|effect| self.perform(node, effect));
                }
            }
            Effect::Overrule(generation) => self.overrule(node, generation),
            Effect::Say(session, word) => self.send_on_all(node, &Body::Word { session, word }),
            Effect::AskQuorum => self.ask_quorum(node),
            Effect::TellWitness(request) => self.ask_witness(node, request),
            Effect::AddAddresses(_) => self.hosts[node].addresses = true,
            Effect::RemoveAddresses(_) => self.hosts[node].addresses = false,
            Effect::StartApplication(_) => self.start_app(node),
            Effect::StopApplication(_) => self.stop_app(node, false),
            Effect::ForceApplication(_) | Effect::KillApplication(_) => self.stop_app(node, true),
        }
        self.take_in_disk(node);
    }

    fn ask_witness(&mut self, node: usize, request: WitnessRequest) {
        let Some(run) = self.hosts[node].daemon.as_ref().map(|daemon| daemon.run) else {
            return;
        };
        self.send(
            node,
            THIRD,
            0,
            Body::AskWitness {
                asker: Proc::Daemon,
                run,
                request: Rc::new(request),
            },
        );
    }

    fn ask_quorum(&mut self, node: usize) {
        let now = self.hosts[node].clock.moment(self.now);
        let Some(daemon) = &mut self.hosts[node].daemon else {
            return;
        };
        daemon.quorum_asked = now;
        let run = daemon.run;
        match self.config.policy.kind {
            QuorumKind::None => {}
            QuorumKind::Witness => self.ask_witness(node, WitnessRequest::Query),
            QuorumKind::Tiebreaker => self.send(
                node,
                THIRD,
                0,
                Body::Ping {
                    asker: Proc::Daemon,
                    run,
                },
            ),
        }
    }

    /// What the quorum says is as old as the question.
    fn quorum_says(&mut self, node: usize, said: lease::LeaseEvent) {
        let now = self.hosts[node].clock.moment(self.now);
        let Some(daemon) = &self.hosts[node].daemon else {
            return;
        };
        let known = !matches!(
            said,
            lease::LeaseEvent::Witness(Reply::Granted { .. } | Reply::Refused { .. })
        );
        let age = if known {
            now.saturating_sub(daemon.quorum_asked)
        } else {
            Duration::ZERO
        };
        self.drive(node, Input::Quorum(said, age));
    }

    fn with_daemon(&mut self, node: usize, change: impl FnOnce(&mut Daemon)) {
        if let Some(daemon) = &mut self.hosts[node].daemon {
            change(daemon);
        }
    }

    fn begin_ask(&mut self, node: usize, mut from: Candidate, late: bool) {
        let fresh = self.fresh();
        let mut next = fresh;
        if !self.record(node, |identity| next = identity.intend(fresh)) {
            return;
        }
        let host = &mut self.hosts[node];
        from.replica = host.disk.replica.clone();
        let (now, policy) = (host.clock.moment(self.now), &self.config.policy);
        let ask = LeadRequest::new(
            policy.kind,
            policy.profile,
            PeerQuestion { from, next },
            now,
            late,
        );
        let since_contact = host.daemon.as_ref().map_or(Duration::ZERO, |daemon| {
            daemon.controller.since_contact(now)
        });
        let ask = self.with_fencing(node, ask, since_contact);
        self.with_daemon(node, |daemon| daemon.ask = Some(ask));
        self.take_in_disk(node);
        self.step_ask(node, AskEvent::Tick);
    }

    /// The engine has to end its session first, so a paused one delays it.
    fn give_way(&mut self, node: usize, next: Generation) -> bool {
        let host = &self.hosts[node];
        let follows = host.engine.as_ref().is_some_and(Engine::follows);
        // An engine that serves would have to be fenced first, and what was decided before something has begun is void.
        let serves = host
            .engine
            .as_ref()
            .is_some_and(|engine| engine.leads() && !engine.errors);
        let known = host
            .daemon
            .as_ref()
            .and_then(|daemon| daemon.stored.replica.current);
        if follows && self.now < host.paused[1] || serves || host.disk.replica.current != known {
            return false;
        }
        if !self.bad.consent_unrecorded && !self.record(node, |identity| identity.yield_to(next)) {
            return false;
        }
        if follows {
            self.end_session(node);
        }
        self.primary(node).into_iter().for_each(Primary::gives_up);
        true
    }

    fn answer(&mut self, node: usize, answer: Answer) {
        let Some((network, asker, run, next)) = self.hosts[node]
            .daemon
            .as_mut()
            .and_then(|daemon| daemon.answering.take())
        else {
            return;
        };
        self.log.detail(self.now, name(node), || {
            format!("answers about {}: {answer:?}", short(next))
        });
        self.send(
            node,
            1 - node,
            network,
            Body::Answer {
                asker,
                run,
                next,
                answer,
            },
        );
    }

    /// Records the generation, then starts the engine.
    fn promote(&mut self, node: usize, promotion: Promotion) {
        let next = promotion.generation.unwrap_or_else(|| self.fresh());
        if promotion.accepted {
            self.overrule(node, next);
        }
        let boot = self.hosts[node].boot_id();
        let recorded = self.record_or_create(node, |identity| {
            let identity = identity.get_or_insert_with(|| Identity {
                current: next,
                ..Identity::create("simulated")
            });
            identity.begin(next, &promotion.superseded, boot);
            if promotion.accepted {
                identity.mark_forced();
            }
        });
        if recorded {
            self.start_primary(node);
        }
    }

    /// The operator's word: what is not here is given up, and the witness is told if it can be.
    fn overrule(&mut self, node: usize, next: Generation) {
        self.ledger.accepted(node, self.hosts[node].disk.data.has);
        self.accepted = true;
        let reached = self.third.up
            && self.now >= self.third.paused
            && self.net.carries(node, THIRD, 0)
            && self.net.carries(THIRD, node, 0);
        if self.config.policy.kind == QuorumKind::Witness && reached {
            let version = match self.third.witness.handle(MODULE, &WitnessRequest::Query).0 {
                Reply::Known { record, .. } => record.map_or(0, |record| record.version),
                _ => 0,
            };
            self.third.witness.handle(
                MODULE,
                &WitnessRequest::Force {
                    version,
                    by: Self::node_id(node),
                    next,
                },
            );
        }
    }

    /// Their data as sets of operations.
    pub(super) fn data(&self) -> [Data; 2] {
        [self.hosts[0].disk.data, self.hosts[1].disk.data]
    }

    pub(super) fn stands(&self, node: usize) -> (Relation, State) {
        let (mine, theirs) = (
            &self.hosts[node].disk.replica,
            &self.hosts[1 - node].disk.replica,
        );
        (relation(mine, theirs), mine.data)
    }
}

/// For lines: a generation is told by its first letters.
pub(super) fn short(generation: Generation) -> String {
    generation.simple().to_string()[..6].to_owned()
}

fn describe(replica: &Replica) -> String {
    let current = replica.current.map_or("none".into(), short);
    let intent = replica.intent.map_or(String::new(), |intent| {
        format!(", intent {}", short(intent))
    });
    let flags = [
        (replica.alone, "alone"),
        (replica.clean, "clean"),
        (!replica.whole, "not whole"),
        (replica.rebooted, "rebooted"),
    ];
    let flags: Vec<&str> = flags
        .iter()
        .filter(|(is, _)| *is)
        .map(|(_, word)| *word)
        .collect();
    format!(
        "{current} {:?} {:?}, right {:?}{intent} {}",
        replica.data,
        replica.role,
        replica.right,
        flags.join(" ")
    )
}
