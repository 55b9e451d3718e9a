//! One mirror module on one node, as decisions: what happens goes in, what is to be done comes out.
//!
//! ```text
//! Input ─→ engine.rs  what the engine's reports mean              ─┐
//!      ├─→ lease.rs   where the right to go on is while in sync    ├─→ failover::Machine ─→ Step ─→ Effect
//!      └─→ here        the peer's question, grants, the operator    ─┘
//! ```
//! Nothing here waits, reads a clock, draws a number or sees a disk. Whoever drives it does the effects in their order, and gives what
//! comes of them as further inputs before anything else. The daemon does so for real (`daemon/mirror/effects.rs`), and the tests'
//! simulator in virtual time: the histories that it plays run these lines.

mod engine;
mod fence;
mod lease;

pub use engine::Report;
pub use fsrepl::node::change::Change;
pub use fsrepl::report::Cause;
pub use lease::Agreeing;

use crate::failover::{Accept, Action, Command, Event, Machine, Phase, State, Step};
use crate::quorum::lease::{LeaseEvent, LeaseMessage};
use crate::quorum::witness::WitnessRequest;
use crate::quorum::{Answer, PeerQuestion, consent};
use crate::replica::{Candidate, Data, Generation, Replica, Right, Role};
use crate::{Moment, NodeId};
use std::collections::VecDeque;
use std::time::Duration;

/// After `stop` with force, an application is killed.
const FORCE: Duration = Duration::from_secs(10);

/// One session of a generation; of several directories, one of each.
pub type Session = (Generation, u64);

/// What the disk of this node holds of the module, as it was last read or recorded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stored {
    /// For the decisions: all directories as one.
    pub replica: Replica,
    /// There is a replica at all; else the directory is somebody's whom nothing here protects yet.
    pub exists: bool,
    /// None: not all directories have one.
    pub session: Option<Session>,
}

/// What happens.
#[derive(Clone, Debug, PartialEq)]
pub enum Input {
    /// Time passes.
    Tick,
    /// What the failover table knows by name.
    Event(Event),
    /// The disk was read, or something was recorded on it.
    Stored(Stored),
    /// A daemon that starts finds the engine at work; with true, the application too.
    Found(Report, bool),
    /// The engine says of itself.
    Engine(Report),
    /// The engine is gone: none, in order; else with its last word about why.
    EngineEnded(Option<(Cause, String)>),
    /// [`Effect::Ask`] was granted. With it: generations that the peer gave up.
    Granted(Vec<Generation>),
    /// The peer wants to go on without this node.
    Question(PeerQuestion),
    /// [`Effect::GiveWay`] is on the disk.
    GaveWay(Answer),
    /// About the right to go on, from the peer.
    Word(Session, LeaseMessage),
    /// What the quorum said, and how long before now it was asked.
    Quorum(LeaseEvent, Duration),
    /// [`Effect::MoveRight`] could not be recorded.
    RightStays(Session),
    /// [`Effect::AddAddresses`] failed.
    AddressesFailed(String),
}

/// What the application's scripts are told: where the module is, where it goes, and why.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Purpose {
    /// Now.
    pub state: State,
    /// Afterwards.
    pub next: State,
    /// `start`, `stop`, `restart`, `swap`, `failover`, …
    pub action: &'static str,
}

/// A primary's beginning.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Promotion {
    /// None: a new one.
    pub generation: Option<Generation>,
    /// Generations that are past by it.
    pub superseded: Vec<Generation>,
    /// By the operator's word, which overrules the quorum's record.
    pub accepted: bool,
    /// Only after the other node was switched off, where a command does that.
    pub fence: bool,
}

/// What is to be done. The daemon does it in this order, before the next input.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Say so to the operator. With true, clients may still be sent here.
    Tell(Step, bool),
    /// Start the engine as secondary; with true, what only this node has is kept apart and given up (→ [`Input::Engine`]).
    Follow(bool),
    /// Start the engine as primary (→ [`Input::Engine`], [`Input::EngineEnded`]).
    Promote(Promotion),
    /// Tell the engine to end (→ [`Input::EngineEnded`]).
    EndEngine,
    /// End the engine, and read the disk (→ [`Input::Stored`]).
    StopEngine,
    /// A primary drains and leaves (→ [`Input::EngineEnded`]); a secondary takes nothing any more, and is gone (→ [`Input::Stored`]).
    Seal,
    /// It has failed, whatever it still does.
    KillEngine,
    /// Acknowledge nothing any more, and answer with errors.
    FenceEngine,
    /// The secondary is there: connect now.
    Dial,
    /// Record an intent, and ask whether this node may lead (→ [`Input::Stored`], [`Input::Granted`], [`Event::Refused`]). With true, the
    /// peer may have gone on long ago.
    Ask(Candidate, bool),
    /// The answer does not matter any more.
    StopAsking,
    /// Record that the peer goes on as this generation (→ [`Input::Stored`], [`Input::GaveWay`]; nothing: it was not recorded).
    GiveWay(Generation, Answer),
    /// To the peer's question.
    Answer(Answer),
    /// On the disk when this is done (→ [`Input::Stored`]).
    Record(Change),
    /// The right to go on moves, in this session only; what follows happens only if that is on the disk (→ [`Input::Stored`],
    /// [`Input::RightStays`]).
    MoveRight(Right, Session, Vec<Effect>),
    /// Tell the witness that the operator has decided for this generation.
    Overrule(Generation),
    /// To the peer.
    Say(Session, LeaseMessage),
    /// What does it say now? (→ [`Input::Quorum`])
    AskQuorum,
    /// (→ [`Input::Quorum`])
    TellWitness(WitnessRequest),
    /// Take and announce them (→ [`Input::AddressesFailed`]).
    AddAddresses(Purpose),
    /// Give them up.
    RemoveAddresses(Purpose),
    /// (→ [`Event::AppStarted`], [`Event::AppFailed`])
    StartApplication(Purpose),
    /// (→ [`Event::AppStopped`])
    StopApplication(Purpose),
    /// The same with force.
    ForceApplication(Purpose),
    /// And whoever holds its directories.
    KillApplication(Purpose),
}

/// Why a command was not carried out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// In the operator's words.
    pub why: String,
    /// The word with which it would be.
    pub needs: Option<Accept>,
}

impl Refusal {
    /// None: it is no refusal.
    fn of(step: &Step, machine: &Machine) -> Option<Refusal> {
        let needs = machine
            .view()
            .needed()
            .filter(|_| step.reason_code == "word_needed");
        step.refused().then(|| Refusal {
            why: step.reason.clone(),
            needs,
        })
    }
}

impl From<&str> for Refusal {
    fn from(why: &str) -> Refusal {
        Refusal {
            why: why.to_owned(),
            needs: None,
        }
    }
}

/// How far the application's end has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stopping {
    /// Or there is nothing left but to kill it, once more if need be.
    No,
    Asked,
    /// Since when.
    Forced(Moment),
}

/// The module. All of it changes in [`Controller::handle`] only.
#[derive(Clone, Debug)]
pub struct Controller {
    machine: Machine,
    me: NodeId,
    peer: NodeId,
    now: Moment,
    stored: Stored,
    /// An engine was started and is not known to be gone.
    engine: bool,
    /// Its last; as if it had said nothing before the first one.
    report: Report,
    /// The generation that may begin, none for a new one, and what is past by it.
    granted: Option<(Option<Generation>, Vec<Generation>)>,
    accepted: bool,
    fence: bool,
    /// See [`Controller::since_contact`]; `None` before the first input.
    last_contact: Option<Moment>,
    /// The session whose failover lease this node has tried to take back after a clean stop.
    reclaimed: Option<Session>,
    /// Everything that was acknowledged was here when this node took the lead; none: an earlier daemon did that.
    whole: Option<bool>,
    agreeing: Agreeing,
    stopping: Stopping,
    addressed: bool,
    action: &'static str,
    refused: Option<Refusal>,
    queue: VecDeque<Event>,
    effects: Vec<Effect>,
}

impl Controller {
    /// Stopped, until it is told otherwise. `epoch`: of this daemon; later ones have higher numbers.
    pub fn new(machine: Machine, me: NodeId, peer: NodeId, epoch: u64) -> Controller {
        Controller {
            machine,
            me,
            peer,
            now: Moment::ZERO,
            stored: Stored::default(),
            engine: false,
            report: Report::default(),
            granted: None,
            accepted: false,
            fence: false,
            last_contact: None,
            reclaimed: None,
            whole: None,
            agreeing: Agreeing::new(epoch),
            stopping: Stopping::No,
            addressed: false,
            action: "start",
            refused: None,
            queue: VecDeque::new(),
            effects: Vec::new(),
        }
    }

    /// Takes in what happened at `now`, and says what is to be done.
    pub fn handle(&mut self, now: Moment, input: Input) -> Vec<Effect> {
        self.now = now;
        self.track_contact(&input);
        match input {
            Input::Tick => self.tick(),
            Input::Event(event) => self.event(event),
            Input::Stored(stored) => {
                self.stored = stored;
                self.feed(Event::Replica(self.stored.replica.clone()));
            }
            Input::Found(report, application) => self.found(report, application),
            Input::Engine(report) => self.engine_says(report),
            Input::EngineEnded(why) => self.engine_ended(why),
            Input::Granted(superseded) => {
                // What was given up since is not begun.
                if let Some(next) = self.stored.replica.intent {
                    self.granted = Some((Some(next), superseded));
                    self.feed(Event::Granted);
                }
            }
            Input::Question(question) => self.question(&question),
            Input::GaveWay(answer) => {
                // The old session has ended before it is said.
                self.feed(Event::Consented);
                self.effects.push(Effect::Answer(answer));
            }
            Input::Word(session, word) => self.word(session, word),
            Input::Quorum(said, age) => self.agree(now.saturating_sub(age), &said),
            Input::RightStays(session) => self.agreeing.right_stays(session, now),
            Input::AddressesFailed(why) => {
                if std::mem::take(&mut self.addressed) {
                    self.feed(Event::AppFailed(why));
                }
            }
        }
        std::mem::take(&mut self.effects)
    }

    /// What a command would lead to, without doing it.
    ///
    /// # Errors
    /// It would be refused, for this reason.
    pub fn foresee(&self, now: Moment, command: Command) -> Result<Vec<Step>, Refusal> {
        let mut machine = self.machine.clone();
        let steps = machine.on(now, Event::Command(command));
        steps
            .iter()
            .find_map(|step| Refusal::of(step, &machine))
            .map_or(Ok(steps), Err)
    }

    /// Why the latest command was refused, said once.
    pub fn refusal(&mut self) -> Option<Refusal> {
        self.refused.take()
    }

    /// The failover machine, as it stands.
    pub fn machine(&self) -> &Machine {
        &self.machine
    }

    /// Whether either node can fail.
    pub fn agreeing(&self) -> &Agreeing {
        &self.agreeing
    }

    /// The virtual addresses are to be here.
    pub fn addressed(&self) -> bool {
        self.addressed
    }

    /// Everything that was acknowledged before was here when this node took the lead; none: nobody knows.
    pub fn whole(&self) -> Option<bool> {
        self.whole
    }

    /// Nothing waits for time.
    pub fn rests(&self) -> bool {
        matches!(
            self.machine.phase(),
            Phase::Stopped | Phase::Second | Phase::Prim
        ) && self.agreeing.rests()
    }

    /// For what is done to the application outside of a step.
    pub fn purpose(&self) -> Purpose {
        Purpose {
            state: self.machine.phase().state(false),
            next: State::Wait,
            action: self.action,
        }
    }

    fn tick(&mut self) {
        self.reclaim_lease();
        self.feed(Event::Tick);
        self.agree(self.now, &LeaseEvent::Tick);
        self.tell_witness();
        if let Stopping::Forced(since) = self.stopping
            && self.now.saturating_sub(since) > FORCE
        {
            self.kill_now();
        }
    }

    fn event(&mut self, event: Event) {
        match &event {
            Event::Peer(facts) => {
                let before = self.machine.view().peer.as_ref().map(|facts| facts.state);
                if self.report.primary
                    && !self.report.session
                    && facts.state == State::Second
                    && before != Some(State::Second)
                {
                    self.effects.push(Effect::Dial);
                }
            }
            Event::AppStopped => self.stopping = Stopping::No,
            Event::Command(_) => self.refused = None,
            _ => {}
        }
        let replaced = matches!(event, Event::Replaced(_));
        self.feed(event);
        // Where no engine runs, that another history has won is recorded here; else on the way out.
        let rests = matches!(self.machine.phase(), Phase::Waiting | Phase::Stopped) && !self.engine;
        if replaced && rests && self.stored.exists && self.stored.replica.data == Data::Uptodate {
            self.effects.push(Effect::Record(Change::Superseded));
        }
    }

    /// Tells the machine, and what follows from that.
    fn feed(&mut self, event: Event) {
        self.queue.push_back(event);
        while let Some(event) = self.queue.pop_front() {
            for step in self.machine.on(self.now, event) {
                self.step(step);
            }
        }
    }

    fn step(&mut self, step: Step) {
        if let Some(refusal) = Refusal::of(&step, &self.machine) {
            self.refused = Some(refusal);
            return;
        }
        self.action = action_word(step.from, step.reason_code);
        let serves = matches!(self.machine.phase(), Phase::Alone | Phase::Prim);
        self.effects.push(Effect::Tell(step.clone(), serves));
        for &action in &step.actions {
            self.act(action, &step);
        }
    }

    fn act(&mut self, action: Action, step: &Step) {
        let effect = match action {
            Action::Follow | Action::FollowKeeping => {
                (self.engine, self.report) = (true, Report::default());
                Effect::Follow(action == Action::FollowKeeping)
            }
            Action::Leave if self.engine => Effect::EndEngine,
            Action::Leave => {
                return self
                    .queue
                    .push_back(Event::EngineDied("it does not run".into()));
            }
            Action::StopEngine => {
                self.engine_is_gone();
                Effect::StopEngine
            }
            Action::Seal => return self.seal(),
            Action::Ask => {
                Effect::Ask(self.machine.view().party(), self.machine.view().asks_late())
            }
            Action::StopAsking => Effect::StopAsking,
            Action::FencePeer => {
                // A peer that agreed, or that has nothing, is no danger; fencing is for one that is silent.
                self.fence = self.must_fence_before(step);
                return;
            }
            Action::PromoteEngine => return self.promote(),
            Action::CreateSet => return self.granted = Some((None, Vec::new())),
            Action::Overrule => return self.overrule(step),
            Action::RecordOutdated => Effect::Record(Change::Superseded),
            Action::AddAddresses => {
                self.addressed = true;
                Effect::AddAddresses(self.address_purpose())
            }
            Action::RemoveAddresses => {
                self.addressed = false;
                Effect::RemoveAddresses(self.address_purpose())
            }
            Action::StartApplication => return self.start_application(step),
            Action::StopApplication => {
                self.stopping = Stopping::Asked;
                let stays = self.machine.view().then_stop || step.to == Phase::StopApp;
                Effect::StopApplication(
                    self.on_the_way(step, if stays { State::Stop } else { State::Wait }),
                )
            }
            Action::KillApplication => return self.kill_application(step),
            Action::StopAcknowledging | Action::AnswerErrors => Effect::FenceEngine,
            // The facts say it, or the machine has done it.
            Action::Offer
            | Action::Refuse
            | Action::Count
            | Action::Rest
            | Action::ThenStop
            | Action::After(_) => return,
        };
        self.effects.push(effect);
    }

    fn engine_is_gone(&mut self) {
        (self.engine, self.report) = (false, Report::default());
    }

    fn seal(&mut self) {
        if self.engine {
            self.effects.push(Effect::Seal);
            if !self.report.primary {
                self.engine_is_gone();
            }
        } else if self.machine.phase() != Phase::Asking {
            self.queue.push_back(Event::Sealed);
        }
    }

    fn promote(&mut self) {
        let fence = std::mem::take(&mut self.fence);
        let Some((generation, superseded)) = self.granted.take() else {
            return self
                .queue
                .push_back(Event::EngineDied("nothing was granted".into()));
        };
        let accepted = std::mem::take(&mut self.accepted);
        let view = self.machine.view();
        // What it lacks it lacks only where the former primary has not given the lead away in order.
        let lacks = view.policy.lags && view.live && !view.handed;
        let own = &self.stored.replica;
        // After a power cut what was flushed is here, and nobody knows of the rest.
        let unknown = view.policy.lags && own.role == Role::Primary && !own.whole && !accepted;
        self.whole = (!unknown).then_some(!accepted && !lacks && own.whole);
        (self.engine, self.report) = (true, Report::default());
        self.effects.push(Effect::Promote(Promotion {
            generation,
            superseded,
            accepted,
            fence,
        }));
    }

    /// The operator has decided: what is known of the peer's history is past.
    fn overrule(&mut self, step: &Step) {
        let own = &self.stored.replica;
        let theirs = self
            .machine
            .view()
            .peer
            .as_ref()
            .map(|facts| &facts.party.replica);
        let mut superseded: Vec<Generation> = theirs.map_or_else(Vec::new, |replica| {
            [replica.attempts(), replica.lineage()].concat()
        });
        superseded.retain(|generation| !own.knows(*generation));
        // The word of a node that serves already is about its history only; promoting one is granted by it.
        if !matches!(step.to, Phase::Alone | Phase::Prim) {
            self.accepted = true;
            self.granted = Some((own.intent, superseded));
            return;
        }
        self.effects.extend(own.current.map(Effect::Overrule));
        self.effects
            .push(Effect::Record(Change::Outlive(superseded)));
    }

    fn on_the_way(&self, step: &Step, next: State) -> Purpose {
        Purpose {
            state: step.state,
            next,
            action: self.action,
        }
    }

    fn address_purpose(&self) -> Purpose {
        let phase = self.machine.phase();
        let next = if phase.leads() {
            State::Alone
        } else {
            State::Wait
        };
        Purpose {
            state: phase.state(self.machine.view().in_sync),
            next,
            action: self.action,
        }
    }

    fn start_application(&mut self, step: &Step) {
        // Addresses that were taken away for a while are needed again.
        if !std::mem::replace(&mut self.addressed, true) {
            self.effects
                .push(Effect::AddAddresses(self.address_purpose()));
        }
        self.stopping = Stopping::No;
        let next = if self.machine.view().in_sync {
            State::Prim
        } else {
            State::Alone
        };
        self.effects
            .push(Effect::StartApplication(self.on_the_way(step, next)));
    }

    /// After a stop in vain: once with force. Where nothing was asked, or force did not help: at once.
    fn kill_application(&mut self, step: &Step) {
        // Nothing of this module has ever run here: who uses the directory is the very application that is to be protected, and
        // its administrator is told to stop it.
        if !self.stored.exists {
            return self.queue.push_back(Event::AppStopped);
        }
        if self.stopping == Stopping::Asked {
            self.stopping = Stopping::Forced(self.now);
            self.effects
                .push(Effect::ForceApplication(self.on_the_way(step, State::Wait)));
        } else {
            self.kill_now();
        }
    }

    fn kill_now(&mut self) {
        self.stopping = Stopping::No;
        self.effects.push(Effect::KillApplication(self.purpose()));
    }

    /// A yes is on this node's disk, and the old session has ended, before it is said.
    fn question(&mut self, question: &PeerQuestion) {
        let mut party = self.machine.view().party();
        party.replica = self
            .machine
            .view()
            .policy
            .weigh(self.stored.replica.clone());
        let answer = consent(&party, question, self.machine.view().policy.resolves());
        match answer {
            Answer::No(_) => self.effects.push(Effect::Answer(answer)),
            // Also when it was said before: what this node has begun to ask for since is given up.
            _ if self.stored.exists => self.effects.push(Effect::GiveWay(question.next, answer)),
            _ => {
                self.feed(Event::Consented);
                self.effects.push(Effect::Answer(answer));
            }
        }
    }
}

/// What scripts are told is going on.
fn action_word(from: Phase, code: &str) -> &'static str {
    match code {
        "swap" => "swap",
        "failback" => "failback",
        "starting_application" if from == Phase::Promoting => "start",
        "restart" | "starting_application" => "restart",
        "fenced" | "superseded" | "split_lost" | "held_too_long" => "fence",
        "application_failed" | "check_failover" | "start_failed" | "engine_died" => "failover",
        "stopping" | "stopped" | "exhausted" | "check_stop" | "check_waits" => "stop",
        _ => "start",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failover::Policy;
    use crate::heartbeat::{Presence, Profile};
    use crate::quorum::QuorumKind;
    use uuid::Uuid;

    /// The command line once looked for it in the sentence.
    #[test]
    fn a_promotion_that_needs_a_word_names_it() {
        let machine = Machine::new(
            NodeId(0),
            "b",
            Policy::new(QuorumKind::Witness, Profile::LAN),
            Moment::ZERO,
        );
        let mut controller = Controller::new(machine, NodeId(0), NodeId(1), 1);
        let mut replica = Replica::first(Uuid::from_u128(1));
        replica.superseded();
        controller.handle(
            Moment::ZERO,
            Input::Stored(Stored {
                replica,
                exists: true,
                session: None,
            }),
        );
        for event in [
            Event::Command(Command::Start),
            Event::Presence(Presence::Lost),
            Event::Command(Command::Promote(None)),
        ] {
            controller.handle(Moment::ZERO, Input::Event(event));
        }
        let refused = controller
            .refusal()
            .expect("outdated data is not promoted without a word");
        assert_eq!(refused.needs, Some(Accept::Outdated));
    }

    const GENERATION: Generation = Uuid::from_u128(1);

    fn stored(session: u64) -> Input {
        let replica = Replica {
            right: Right::Peer,
            ..Replica::first(GENERATION)
        };
        Input::Stored(Stored {
            replica,
            exists: true,
            session: Some((GENERATION, session)),
        })
    }

    fn in_sync(primary: bool) -> (Controller, Report) {
        let machine = Machine::new(
            NodeId(0),
            "b",
            Policy::new(QuorumKind::None, Profile::LAN),
            Moment::ZERO,
        );
        let mut controller = Controller::new(machine, NodeId(0), NodeId(1), 0);
        let report = Report {
            primary,
            serving: primary,
            session: true,
            in_sync: true,
            ..Report::default()
        };
        controller.handle(Moment::ZERO, stored(1));
        controller.handle(Moment::ZERO, Input::Found(report.clone(), primary));
        (controller, report)
    }

    /// The lease spoke of a session that was over, which the secondary ignored: the pair never could fail over.
    #[test]
    fn the_lease_follows_a_session_whose_beginning_nobody_saw() {
        let (mut controller, report) = in_sync(true);
        controller.handle(Moment::ZERO, stored(2));
        controller.handle(Moment::ZERO, Input::Engine(report));
        assert!(
            controller
                .handle(Moment::ZERO, Input::Tick)
                .contains(&Effect::Say((GENERATION, 2), LeaseMessage::Give(1)))
        );
    }

    /// One write of the identity failed: the lease was dropped, the secondary could never take over, and status said that it could.
    #[test]
    fn a_right_that_was_not_recorded_is_moved_again() {
        let (mut controller, _) = in_sync(true);
        let session = (GENERATION, 1);
        for input in [
            Input::Tick,
            Input::Word(session, LeaseMessage::Given(1)),
            Input::RightStays(session),
        ] {
            controller.handle(Moment::ZERO, input);
        }
        assert_eq!(controller.agreeing().armed(), Some(false));
        assert!(
            controller
                .handle(Profile::LAN.resend, Input::Tick)
                .contains(&Effect::Say(session, LeaseMessage::Give(2)))
        );
    }

    /// Each repetition cost a flush, during which more of them came.
    #[test]
    fn a_word_that_is_repeated_is_recorded_once() {
        let (mut controller, _) = in_sync(false);
        let session = (GENERATION, 1);
        let (give, given) = (
            Input::Word(session, LeaseMessage::Give(1)),
            vec![Effect::Say(session, LeaseMessage::Given(1))],
        );
        let records = [Effect::MoveRight(Right::Peer, session, given.clone())];
        assert_eq!(controller.handle(Moment::ZERO, give.clone()), records);
        assert_eq!(controller.handle(Moment::ZERO, give.clone()), given);
        controller.handle(Moment::ZERO, Input::RightStays(session));
        assert_eq!(controller.handle(Moment::ZERO, give), records);
    }

    /// Scripts were told `restart` at the first start and after a takeover.
    #[test]
    fn who_takes_the_lead_starts_the_application() {
        let machine = Machine::new(
            NodeId(0),
            "b",
            Policy::new(QuorumKind::None, Profile::LAN),
            Moment::ZERO,
        );
        let mut controller = Controller::new(machine, NodeId(0), NodeId(1), 0);
        let report = Report {
            primary: true,
            ..Report::default()
        };
        controller.handle(Moment::ZERO, Input::Found(report.clone(), false));
        let effects = controller.handle(
            Moment::ZERO,
            Input::Engine(Report {
                serving: true,
                ..report
            }),
        );
        assert!(
            effects.iter().any(|effect| matches!(
                effect,
                Effect::StartApplication(Purpose {
                    action: "start",
                    ..
                })
            )),
            "{effects:?}"
        );
    }
}
