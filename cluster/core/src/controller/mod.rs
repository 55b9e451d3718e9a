//! The decision logic for one mirror module on one node. It maps each [`Input`] to a list of
//! [`Effect`]s.
//!
//! ```text
//! Input ─→ engine.rs  interprets the engine's reports        ─┐
//!       ├─→ lease.rs   manages the failover lease              ├─→ failover::Machine ─→ Effect
//!       └─→ mod.rs     peer requests, grants, operator commands ─┘
//! ```
//!
//! This module never blocks, reads a clock, generates random numbers or accesses a disk. The driver
//! executes the effects in order and feeds their results back as inputs before any other input. The
//! daemon does this in `daemon/modules/mirror/effects.rs`, and the simulator does it in virtual
//! time, so simulated histories run the shipped code.

mod checkpoint;
mod deaf_peer;
mod engine;
mod fence;
mod give_back;
mod isolation;
mod lease;
mod resignation;
mod tiebreaker;
mod withdrawal;

pub use engine::EngineReport;
pub use fsrepl_types::identity::IdentityChange;
pub use fsrepl_types::report::Cause;
pub use lease::LeaseState;
pub use tiebreaker::Connectivity;

use crate::failover::{
    Accept, Action, Command, Doubt, Event, Machine, OnFailure, Phase, ReasonCode, State, Step, View,
};
use crate::heartbeat::Presence;
use crate::node_health::{Component, ComponentHealth};
use crate::quorum::lease::{LeaseEvent, LeaseMessage};
use crate::quorum::witness::WitnessRequest;
use crate::quorum::{ConsentRequest, ConsentResponse, decide_consent_to_peer_request};
use crate::replica::{Candidate, DataState, Generation, LeaseHolder, Replica, Role};
use crate::{Moment, NodeId};
use checkpoint::CheckpointExchange;
use isolation::Isolation;
use std::collections::VecDeque;
use std::time::Duration;
use strum::{IntoStaticStr, VariantNames};
use tiebreaker::TiebreakerWatch;
use withdrawal::Withdrawal;

/// The time after a forced `stop` at which the application is killed.
const FORCE_STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Identifies a replication session (one connection between the two engines) by data generation and
/// session number. For a module with several directories, it covers the sessions of all of them.
pub type Session = (Generation, u64);

/// The module's durable state on this node, as last read or written.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stored {
    /// The state of the replica.
    pub replica: Replica,
    /// True if a replica exists. Otherwise the directory's data has never been replicated.
    pub exists: bool,
    /// The current replication session, or `None` without a replica.
    pub session: Option<Session>,
    /// The reason why a directory cannot be used, if one cannot.
    pub unavailable: Option<String>,
}

/// An input to the controller.
#[derive(Clone, Debug, PartialEq)]
pub enum Input {
    /// A periodic timer tick.
    Tick,
    /// An event that is passed directly to the failover state machine.
    Event(Event),
    /// The replica's metadata was read from disk or written to it.
    Stored(Stored),
    /// A starting daemon found the engine running. The flag is true if the application is running
    /// too.
    FoundRunning(EngineReport, bool),
    /// A status report from the engine.
    Engine(EngineReport),
    /// The engine has exited: `None` after a clean shutdown, otherwise with its last reported cause
    /// and reason.
    EngineExited(Option<(Cause, String)>),
    /// [`Effect::RequestPromotion`] was granted. Holds the data generations that the peer had
    /// requested for its own promotion and has now abandoned.
    Granted(Vec<Generation>),
    /// [`Effect::RequestPromotion`] was refused for this reason. Holds the generation that neither
    /// node has, if there is one ([`crate::quorum::LeadDecision::Refused`]).
    Refused(String, Option<Generation>),
    /// [`Effect::RequestPromotion`] has ended, because another host answers for a virtual IP.
    AddressAnswered,
    /// The latest measurements of a node with a tiebreaker.
    Connectivity(Connectivity),
    /// The peer requests consent to continue without this node.
    PeerRequest(ConsentRequest),
    /// This node's consent to the peer continuing alone ([`Effect::RecordConsent`]) is now on disk.
    ConsentRecorded(ConsentResponse),
    /// A failover lease message from the peer.
    LeaseMessage(Session, LeaseMessage),
    /// A response from the quorum, and the time since the request was sent.
    Quorum(LeaseEvent, Duration),
    /// Whether this node can write to the quorum. It must be repeated until it has taken effect.
    QuorumWritable(bool),
    /// The new holder of the failover lease ([`Effect::MoveLease`]) could not be written to disk.
    LeaseMoveFailed(Session),
    /// The peer's daemon has restarted.
    PeerRestarted,
    /// Adding the virtual addresses ([`Effect::AddAddresses`]) failed, for the given reason.
    AddressesFailed(String),
    /// The named virtual address was lost, and is not restored until it is added again.
    AddressLost(String),
    /// Another host has announced this virtual address ([`Controller::watches_claims_since`]).
    AddressClaimed(String),
    /// Both nodes have completed a flush at this time.
    FlushConfirmed(Moment),
}

/// The context passed to the application's scripts: the current state, the next state and the cause
/// of the transition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScriptContext {
    /// The current state.
    pub state: State,
    /// The state after the transition.
    pub next: State,
    /// The cause of the transition.
    pub action: ScriptAction,
}

/// The cause of a transition, as passed to scripts in `UNDERSTUDY_ACTION`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, IntoStaticStr, VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum ScriptAction {
    Start,
    Stop,
    Restart,
    Swap,
    Failback,
    Failover,
    Fence,
}

/// The parameters for starting the engine as primary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Promotion {
    /// The generation to begin, or `None` to create a new one.
    pub generation: Option<Generation>,
    /// The generations that this promotion supersedes.
    pub superseded: Vec<Generation>,
    /// True if the operator forced the promotion with `--accept`, which overrides the quorum's
    /// record.
    pub accepted: bool,
    /// True if the peer must be fenced first, provided that a fence command is configured.
    pub fence: bool,
    /// True if the role can be given back until the storage is exposed
    /// ([`crate::replica::Identity::begin_takeover`]).
    pub is_revocable: bool,
}

/// An action for the daemon or the simulator to perform. Effects are executed in order, before the
/// next input.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Reports a state transition to the operator. The flag is true if clients may still be routed
    /// to this node.
    PublishTransition(Step, bool),
    /// Starts the engine as secondary (→ [`Input::Engine`]). If the flag is true, data that only
    /// this node has is preserved as a conflict copy and then overwritten.
    StartSecondary(bool),
    /// Starts the engine as primary (→ [`Input::Engine`], [`Input::EngineExited`]).
    Promote(Promotion),
    /// Requests that the engine exit (→ [`Input::EngineExited`]).
    RequestEngineExit,
    /// Stops the engine and reads the durable state (→ [`Input::Stored`]).
    StopEngine,
    /// Shuts the engine down cleanly. A primary drains its pending writes and exits (→
    /// [`Input::EngineExited`]). A secondary stops accepting operations and exits (→
    /// [`Input::Stored`]).
    Quiesce,
    /// Kills an engine that has failed, whatever it is still doing (→ [`Input::EngineExited`]).
    KillEngine,
    /// Stops an engine whose disk has failed for this reason, without accessing the disk, and marks
    /// the directories as unavailable (→ [`Input::Stored`]).
    AbandonEngine(String),
    /// Makes the engine stop acknowledging writes and fail requests with errors.
    FenceEngine,
    /// Makes the engine connect immediately, because the secondary is ready.
    ConnectNow,
    /// Probes the disks of the secondary before a failback (→ [`Event::SecondaryProbed`]).
    ProbeSecondary,
    /// Records the promotion intent and requests permission to become primary (→ [`Input::Stored`],
    /// [`Input::Granted`], [`Input::Refused`], [`Input::AddressAnswered`]).
    RequestPromotion(Candidate),
    /// Cancels the outstanding promotion request.
    CancelPromotionRequest,
    /// Records that the peer continues with this generation (→ [`Input::Stored`],
    /// [`Input::ConsentRecorded`]). No input follows if it could not be recorded.
    RecordConsent(Generation, ConsentResponse),
    /// Responds to the peer's request for consent to continue without this node.
    Respond(ConsentResponse),
    /// Durably records a change to the replica's metadata, such as its generation or data state (→
    /// [`Input::Stored`]).
    Record(IdentityChange),
    /// Records a new holder of the failover lease, valid for the given replication session only.
    /// The nested effects are executed only once that record is durable (→ [`Input::Stored`],
    /// [`Input::LeaseMoveFailed`]).
    MoveLease(LeaseHolder, Session, Vec<Effect>),
    /// Informs the witness that the operator has chosen this generation.
    OverrideWitness(Generation),
    /// Sends a failover lease message to the peer.
    SendLeaseMessage(Session, LeaseMessage),
    /// Informs the peer in a datagram that this node has durably given up the primary role of this
    /// generation (→ [`Event::PeerResigned`] there).
    AnnounceResignation(Generation),
    /// Queries the current state of the quorum (→ [`Input::Quorum`]).
    QueryQuorum,
    /// Sends a request to the witness (→ [`Input::Quorum`]).
    SendToWitness(WitnessRequest),
    /// Acquires and announces the virtual addresses (→ [`Input::AddressesFailed`]).
    AddAddresses(ScriptContext),
    /// Releases the virtual addresses.
    RemoveAddresses(ScriptContext),
    /// Removes the virtual addresses from the interfaces of a suspended primary. No script is run.
    WithdrawAddresses {
        /// The reason, as a clause.
        cause: String,
        /// True if nothing indicates a takeover, so that connections are not reset.
        keeps_connections: bool,
    },
    /// Like [`Effect::AddAddresses`], after a withdrawal.
    RestoreAddresses(ScriptContext),
    /// Starts the application (→ [`Event::AppStarted`], [`Event::AppFailed`]).
    StartApplication(ScriptContext),
    /// Takes the place of [`Effect::StartApplication`] during maintenance. Nothing is started, but
    /// the operator may start the application, so a later stop must be performed.
    LeaveApplicationToOperator,
    /// Stops the application (→ [`Event::AppStopped`]).
    StopApplication(ScriptContext),
    /// Stops the application with force.
    ForceStopApplication(ScriptContext),
    /// Kills the application and every process that uses its directories.
    KillApplication(ScriptContext),
}

/// The reason why a command was refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The explanation for the operator.
    pub reason: String,
    /// The stable form of `reason`, if the state machine refused the command.
    pub reason_code: Option<ReasonCode>,
    /// The `--accept` value with which the command would be carried out, if any.
    pub required_accept: Option<Accept>,
    /// True if `reason` already states the next step, so that a general hint is redundant.
    pub includes_hint: bool,
    /// True if the command was refused only because the state is already as requested.
    pub is_redundant: bool,
    /// The phase in which the state machine refused the command, if it did.
    pub phase: Option<Phase>,
}

impl Refusal {
    /// Returns the refusal that `step` represents, or `None` if it is not a refusal.
    fn from_step(step: &Step, machine: &Machine) -> Option<Refusal> {
        let required_accept = machine
            .decision_inputs()
            .accept_flag_required_for_promotion()
            .filter(|_| step.reason_code == ReasonCode::AcceptRequired);
        step.is_refusal().then(|| Refusal {
            reason: step.reason.clone(),
            reason_code: Some(step.reason_code),
            required_accept,
            phase: Some(machine.phase()),
            // A primary that is giving its role back, or whose peer is primary too, still needs a
            // decision by the operator.
            is_redundant: step.reason_code == ReasonCode::AlreadyPrimary
                && machine.phase() != Phase::Returning
                && machine.decision_inputs().serving_peer().is_none(),
            includes_hint: matches!(
                step.reason_code,
                ReasonCode::OtherConfiguration
                    | ReasonCode::PeerIneligible
                    | ReasonCode::PeerServing
                    | ReasonCode::AlreadySecondary
                    | ReasonCode::Stopped
                    | ReasonCode::Replaced
                    | ReasonCode::NodeMaintenance
            ),
        })
    }
}

impl From<&str> for Refusal {
    fn from(reason: &str) -> Refusal {
        Refusal {
            reason: reason.to_owned(),
            reason_code: None,
            required_accept: None,
            includes_hint: false,
            is_redundant: false,
            phase: None,
        }
    }
}

/// The progress of stopping the application.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StopProgress {
    /// No stop is in progress, or the only remaining step is to kill the application, repeatedly if
    /// necessary.
    Idle,
    Requested,
    /// A forced stop began at this time.
    Forced(Moment),
}

/// The state of one mirror module. It changes only in [`Controller::apply_input`].
#[derive(Clone, Debug)]
pub struct Controller {
    machine: Machine,
    local_node: NodeId,
    peer: NodeId,
    now: Moment,
    stored: Stored,
    /// True if an engine was started and is not known to have exited.
    engine_running: bool,
    /// The engine's latest report, or the default before the first one.
    report: EngineReport,
    /// Set once a promotion has been permitted: the data generation to begin (`None` to create a
    /// new one) and the generations that it supersedes.
    granted: Option<(Option<Generation>, Vec<Generation>)>,
    /// A request that was on the disk after a reboot. The disk may be an image, and the peer may
    /// have superseded that generation since, so its grant begins an unused one. The request itself
    /// stays the same, because the witness recognises an image by it.
    inherited_intent: Option<Generation>,
    accepted: bool,
    fence_peer_first: bool,
    /// The last time at which the peer was known to be running; `None` until the controller has
    /// handled its first input. See [`Controller::time_since_peer_contact`].
    last_contact: Option<Moment>,
    /// The time at which the peer became [`Presence::Deaf`], while it is.
    peer_deaf_since: Option<Moment>,
    /// The replication session for which this node has already tried to take the failover lease
    /// back after a clean stop.
    reclaimed: Option<Session>,
    /// Whether this node had all acknowledged writes when it became primary. `None` if unknown, for
    /// example because an earlier daemon promoted it.
    has_all_acked_writes: Option<bool>,
    /// True if this node ran without its peer and was rebooted before it last became primary.
    has_rebooted_alone: bool,
    lease: LeaseState,
    checkpoints: CheckpointExchange,
    /// Set while this node is a primary that may have been superseded and cannot find out itself.
    isolation: Option<Isolation>,
    tiebreaker: TiebreakerWatch,
    /// The earliest time at which a resignation is recorded or announced again.
    next_resignation_at: Moment,
    stopping: StopProgress,
    wants_addresses: bool,
    withdrawal: Withdrawal,
    flush_confirmed_at: Option<Moment>,
    action: ScriptAction,
    last_refusal: Option<Refusal>,
    /// The description of the latest failure or stall of a disk. The state machine's copy cannot be
    /// used for [`Effect::AbandonEngine`]: a secondary discards its measurements on entering
    /// `Waiting`, before the actions of that step are applied.
    last_disk_failure: String,
    queue: VecDeque<Event>,
    effects: Vec<Effect>,
}

impl Controller {
    /// Creates a controller in the stopped state. `epoch` identifies this daemon process; later
    /// processes have higher numbers.
    pub fn new(machine: Machine, local_node: NodeId, peer: NodeId, epoch: u64) -> Controller {
        Controller {
            machine,
            local_node,
            peer,
            now: Moment::ZERO,
            stored: Stored::default(),
            engine_running: false,
            report: EngineReport::default(),
            granted: None,
            inherited_intent: None,
            accepted: false,
            fence_peer_first: false,
            last_contact: None,
            peer_deaf_since: None,
            reclaimed: None,
            has_all_acked_writes: None,
            has_rebooted_alone: false,
            lease: LeaseState::new(epoch),
            checkpoints: CheckpointExchange::default(),
            isolation: None,
            tiebreaker: TiebreakerWatch::default(),
            next_resignation_at: Moment::ZERO,
            stopping: StopProgress::Idle,
            wants_addresses: false,
            withdrawal: Withdrawal::Inactive,
            flush_confirmed_at: None,
            action: ScriptAction::Start,
            last_refusal: None,
            last_disk_failure: String::new(),
            queue: VecDeque::new(),
            effects: Vec::new(),
        }
    }

    /// Processes an input that occurred at `now` and returns the effects to execute.
    pub fn apply_input(&mut self, now: Moment, input: Input) -> Vec<Effect> {
        self.now = now;
        self.track_peer_contact(&input);
        match input {
            Input::Tick => self.advance_timers(),
            Input::Event(event) => self.preprocess_and_dispatch_event(event),
            Input::Stored(stored) => {
                let previous = std::mem::replace(&mut self.stored, stored);
                if previous.replica.current.is_none() && self.stored.replica.rebooted {
                    self.inherited_intent = self.stored.replica.intent;
                }

                // The order of these events matters. While a directory is unavailable, the
                // replica's state is incomplete and must not lead to a promotion. So report an
                // unavailable directory before the new state, and its return only after the new
                // state.
                let (was_available, reason) = (
                    previous.unavailable.is_none(),
                    self.stored.unavailable.clone(),
                );
                if reason.is_some() && reason != previous.unavailable {
                    self.dispatch_to_state_machine(Event::DirectoryUnavailable(reason.clone()));
                }
                self.dispatch_to_state_machine(Event::Replica(self.stored.replica.clone()));
                if reason.is_none() && !was_available {
                    self.dispatch_to_state_machine(Event::DirectoryUnavailable(None));
                }
            }
            Input::FoundRunning(report, application) => {
                self.adopt_running_engine(report, application)
            }
            Input::Engine(report) => self.handle_engine_report(report),
            Input::EngineExited(reason) => self.handle_engine_exit(reason),
            Input::Granted(superseded) => {
                // Ignore the permission if this node has withdrawn its recorded intent to become
                // primary in the meantime.
                if let Some(next) = self.stored.replica.intent {
                    let is_inherited = self.inherited_intent == Some(next);
                    self.granted = Some(((!is_inherited).then_some(next), superseded));
                    self.dispatch_to_state_machine(Event::Granted);
                }
            }
            Input::Refused(reason, missing) => {
                if let (Some(next), Some(from)) = (missing, self.stored.replica.current) {
                    self.effects
                        .push(Effect::Record(IdentityChange::YieldTo { next, from }));
                }
                self.dispatch_to_state_machine(Event::Refused(reason));
            }
            Input::AddressAnswered => {
                self.raise_doubt(Doubt::AddressAnswered);
                // The request has ended. The table begins another if the doubt does not apply.
                self.dispatch_to_state_machine(Event::SuspendTimeout);
            }
            Input::Connectivity(connectivity) => self.tiebreaker.connectivity = connectivity,
            Input::PeerRequest(request) => self.handle_peer_request_to_run_alone(request),
            Input::ConsentRecorded(answer) => {
                // The old replication session must end before this node sends its consent for the
                // peer to continue alone.
                self.dispatch_to_state_machine(Event::Consented);
                self.effects.push(Effect::Respond(answer));
            }
            Input::LeaseMessage(session, message) => self.on_lease_message(session, message),
            Input::Quorum(response, age) => {
                self.confirm_role_if_quorum_agrees(&response);
                self.track_witness_record(&response);
                self.step_lease_state_machine(now.saturating_sub(age), &response)
            }
            Input::QuorumWritable(is_writable) => self.set_quorum_writable(is_writable),
            Input::LeaseMoveFailed(session) => {
                self.lease.on_persisting_lease_holder_failed(session, now)
            }
            Input::PeerRestarted => self.lease.on_peer_restarted(now),
            Input::AddressesFailed(reason) => {
                if std::mem::take(&mut self.wants_addresses) {
                    self.dispatch_to_state_machine(Event::AppFailed(reason));
                }
            }
            Input::AddressClaimed(address) => self.handle_address_claim(address),
            Input::FlushConfirmed(at) => self.flush_confirmed_at = Some(at),
            Input::AddressLost(name) => {
                // If the peer does not take over, the next start must add the address again.
                self.wants_addresses = false;
                self.dispatch_to_state_machine(Event::CheckFailed(name, OnFailure::Failover));
                if self.machine.decision_inputs().is_in_maintenance {
                    self.restore_lost_addresses();
                }
            }
        }
        std::mem::take(&mut self.effects)
    }

    /// Returns the state machine transitions that `command` would cause, without executing it.
    ///
    /// # Errors
    /// The reason why the command would be refused.
    pub fn dry_run(&self, now: Moment, command: Command) -> Result<Vec<Step>, Refusal> {
        let mut machine = self.machine.clone();
        let steps = machine.handle_event(now, Event::Command(command));
        steps
            .iter()
            .find_map(|step| Refusal::from_step(step, &machine))
            .map_or(Ok(steps), Err)
    }

    /// Returns and clears the reason why the latest command was refused.
    pub fn take_refusal(&mut self) -> Option<Refusal> {
        self.last_refusal.take()
    }

    /// Returns the failover state machine.
    pub fn failover_state_machine(&self) -> &Machine {
        &self.machine
    }

    /// Returns the inputs from which the failover state machine decides.
    pub fn inputs(&self) -> &View {
        self.machine.decision_inputs()
    }

    /// Returns the state of the failover lease, which determines whether the pair can survive the
    /// failure of either node.
    pub fn failover_lease_state(&self) -> &LeaseState {
        &self.lease
    }

    /// Returns true if the virtual addresses should be on this node.
    pub fn should_hold_virtual_ips(&self) -> bool {
        self.wants_addresses
    }

    /// Returns whether this node had all previously acknowledged writes when it became primary, or
    /// `None` if that is unknown.
    pub fn has_all_acked_writes(&self) -> Option<bool> {
        self.has_all_acked_writes
    }

    /// Returns true if a reboot before the last promotion may have lost unflushed writes that only
    /// this node had.
    pub fn has_rebooted_alone(&self) -> bool {
        self.has_rebooted_alone
    }

    /// Returns true if no timer is pending.
    pub fn has_no_pending_timer(&self) -> bool {
        matches!(
            self.machine.phase(),
            Phase::Stopped | Phase::Second | Phase::Prim
        ) && self.lease.has_no_pending_timer()
            && !(self.is_tiebreaker_protecting_data() && self.is_primary_suspended())
    }

    /// Returns the state information that is passed to the application's scripts when they run
    /// outside of a state transition.
    pub fn script_context(&self) -> ScriptContext {
        ScriptContext {
            state: self.machine.phase().state(false),
            next: State::Wait,
            action: self.action,
        }
    }

    fn advance_timers(&mut self) {
        self.reclaim_failover_lease();
        self.advance_tiebreaker_watch();
        self.give_up_on_deaf_peer_if_due();
        self.dispatch_to_state_machine(Event::Tick);
        self.step_lease_state_machine(self.now, &LeaseEvent::Tick);
        self.report_degraded_state_to_witness();
        self.exchange_checkpoint_with_witness();
        self.limit_isolation_of_blocked_primary();
        self.advance_withdrawal();
        self.resign_if_stranded();
        if let StopProgress::Forced(since) = self.stopping
            && self.now.saturating_sub(since) > FORCE_STOP_TIMEOUT
        {
            self.kill_application_now();
        }
    }

    fn preprocess_and_dispatch_event(&mut self, event: Event) {
        match &event {
            Event::Peer(facts) => {
                let previous_state = self
                    .machine
                    .decision_inputs()
                    .peer
                    .as_ref()
                    .map(|facts| facts.state);
                if self.report.primary
                    && !self.report.session
                    && facts.state == State::Second
                    && previous_state != Some(State::Second)
                {
                    self.effects.push(Effect::ConnectNow);
                }
            }
            // The state machine sees a deaf peer as either reachable or lost.
            Event::Presence(Presence::Deaf) => return self.handle_deaf_peer(),
            Event::Presence(_) => self.peer_deaf_since = None,
            // The disks are measured through the engine, so these are results for an earlier one.
            Event::Health(Component::Disk | Component::Engine, _) if !self.engine_running => return,
            Event::Health(Component::Engine, ComponentHealth::Failed(_)) => {
                self.effects.push(Effect::KillEngine)
            }
            Event::Health(
                Component::Disk,
                ComponentHealth::Suspect(reason) | ComponentHealth::Failed(reason),
            ) => self.last_disk_failure.clone_from(reason),
            Event::AppStopped => self.stopping = StopProgress::Idle,
            Event::Command(_) => self.last_refusal = None,
            _ => {}
        }
        let replaced = matches!(event, Event::Replaced(_));
        let ends_maintenance = event == Event::Maintenance(false);
        self.dispatch_to_state_machine(event);
        if ends_maintenance {
            self.restore_lost_addresses();
        }
        self.update_lease_pin();
        // A server that has been replaced must record that its data is superseded. If no engine is
        // running, record that here. Otherwise it is recorded while the engine shuts down.
        let is_idle =
            matches!(self.machine.phase(), Phase::Waiting | Phase::Stopped) && !self.engine_running;
        if replaced
            && is_idle
            && self.stored.exists
            && self.stored.replica.data == DataState::Uptodate
        {
            self.effects
                .push(Effect::Record(IdentityChange::Superseded));
        }
    }

    /// Passes `event` to the state machine, followed by all events that result from it.
    fn dispatch_to_state_machine(&mut self, event: Event) {
        self.queue.push_back(event);
        while let Some(event) = self.queue.pop_front() {
            for step in self.machine.handle_event(self.now, event) {
                self.apply_state_machine_step(step);
            }
        }
    }

    fn apply_state_machine_step(&mut self, step: Step) {
        if let Some(refusal) = Refusal::from_step(&step, &self.machine) {
            self.last_refusal = Some(refusal);
            return;
        }
        // A forced stop continues the action whose stop timed out.
        if step.reason_code != ReasonCode::Killing {
            self.action = script_action_for_transition_reason(step.from, step.reason_code);
        }
        let is_serving = matches!(self.machine.phase(), Phase::Alone | Phase::Prim);
        self.effects
            .push(Effect::PublishTransition(step.clone(), is_serving));
        for &action in &step.actions {
            self.apply_action(action, &step);
        }
    }

    fn apply_action(&mut self, action: Action, step: &Step) {
        let effect = match action {
            Action::StartSecondary | Action::StartSecondaryWithConflictCopy => {
                (self.engine_running, self.report) = (true, EngineReport::default());
                Effect::StartSecondary(action == Action::StartSecondaryWithConflictCopy)
            }
            Action::CloseSession if self.engine_running => Effect::RequestEngineExit,
            Action::CloseSession => {
                return self.queue.push_back(Event::EngineDied(
                    "the replication engine is not running".into(),
                ));
            }
            Action::StopEngine => {
                self.clear_engine_state();
                Effect::StopEngine
            }
            Action::AbandonEngine => {
                self.clear_engine_state();
                self.lease.stop_managing_lease();
                Effect::AbandonEngine(self.last_disk_failure.clone())
            }
            Action::Resign => Effect::Record(IdentityChange::Resign),
            Action::Quiesce => return self.quiesce_engine(),
            Action::RequestPromotion => {
                self.require_consent_to_take_role_back();

                // A peer that is alive must decide itself, even if it is lost afterwards.
                let view = self.machine.decision_inputs();
                if self.is_tiebreaker_protecting_data() && view.presence != Presence::Lost {
                    self.queue
                        .push_back(Event::Doubt(Some(Doubt::PeerOutlivedSession)));
                }
                Effect::RequestPromotion(view.to_primary_candidate())
            }
            Action::CancelPromotionRequest => Effect::CancelPromotionRequest,
            Action::ProbeSecondary => Effect::ProbeSecondary,
            Action::FencePeer => {
                // Only an unresponsive peer needs fencing. A peer that has consented or has no data
                // is not a danger.
                self.fence_peer_first = self.must_fence_before_promotion(step);
                return;
            }
            Action::PromoteEngine => return self.promote_engine(),
            Action::CreateSet => return self.granted = Some((None, Vec::new())),
            Action::OverrideQuorum => return self.apply_forced_promotion(step),
            Action::RecordOutdated => Effect::Record(IdentityChange::Superseded),
            Action::AddAddresses => {
                self.wants_addresses = true;
                Effect::AddAddresses(self.script_context_for_virtual_ip_change())
            }
            Action::RemoveAddresses => {
                self.wants_addresses = false;
                Effect::RemoveAddresses(self.script_context_for_virtual_ip_change())
            }
            Action::StartApplication => return self.start_application(step),
            Action::StopApplication => {
                self.stopping = StopProgress::Requested;
                let stays_stopped = self.machine.decision_inputs().stop_requested
                    || step.to == Phase::StoppingApplication;
                Effect::StopApplication(self.script_context_for_transition(
                    step,
                    if stays_stopped {
                        State::Stop
                    } else {
                        State::Wait
                    },
                ))
            }
            Action::KillApplication => return self.escalate_application_stop(step),
            Action::StopAcknowledging | Action::FailRequests => Effect::FenceEngine,
            // These actions need no `Effect`: the peer learns of them from the state that this node
            // advertises, or the state machine has already performed them.
            Action::Offer
            | Action::Refuse
            | Action::RecordFailure
            | Action::RecordFailover
            | Action::Backoff
            | Action::DeferPromotion
            | Action::StartTimer(_) => return,
        };
        self.effects.push(effect);
    }

    fn clear_engine_state(&mut self) {
        (self.engine_running, self.report) = (false, EngineReport::default());
    }

    fn quiesce_engine(&mut self) {
        if self.engine_running {
            self.effects.push(Effect::Quiesce);
            if !self.report.primary {
                self.clear_engine_state();
            }
        } else if self.machine.phase() != Phase::AwaitingGrant {
            self.queue.push_back(Event::Quiesced);
        }
    }

    fn promote_engine(&mut self) {
        let fence_peer_first = std::mem::take(&mut self.fence_peer_first);
        let Some((generation, superseded)) = self.granted.take() else {
            return self.queue.push_back(Event::EngineDied(
                "neither the peer nor the quorum has permitted the promotion".into(),
            ));
        };
        let accepted = std::mem::take(&mut self.accepted);
        let view = self.machine.decision_inputs();
        // With `ack = "async"`, a promoted secondary may lack acknowledged writes, unless the old
        // primary handed over cleanly.
        let may_lack_writes = view.policy.is_async && view.was_in_sync && !view.was_handed_over;
        let local = &self.stored.replica;
        // With `ack = "async"`, a primary still has its flushed writes after a power cut, but
        // whether it lost unflushed ones is unknown.
        let unknown = view.policy.is_async
            && local.role == Role::Primary
            && !local.has_all_acked_writes
            && !accepted;
        let has_promised_writes = local.has_all_acked_writes || view.has_published_checkpoint();
        // The winner of an election after a power cut has the newest data, but no proof that it
        // has every flushed write. Neither a loss nor its absence is reported.
        let is_unproven = view.policy.promises_only_flushes
            && local.rebooted
            && !has_promised_writes
            && !accepted;
        self.has_all_acked_writes = (!unknown && !is_unproven)
            .then_some(!accepted && !may_lack_writes && has_promised_writes);
        self.has_rebooted_alone = local.alone && local.rebooted;
        (self.engine_running, self.report) = (true, EngineReport::default());
        self.effects.push(Effect::Promote(Promotion {
            generation,
            superseded,
            accepted,
            fence: fence_peer_first,
            is_revocable: !accepted && self.is_promotion_revocable(),
        }));
    }

    /// Applies a forced promotion (`--accept`): all data generations that only the peer has are
    /// superseded by this node's data.
    fn apply_forced_promotion(&mut self, step: &Step) {
        let local = &self.stored.replica;
        let peer_replica = self
            .machine
            .decision_inputs()
            .peer
            .as_ref()
            .map(|facts| &facts.candidate.replica);
        let mut superseded: Vec<Generation> = peer_replica.map_or_else(Vec::new, |replica| {
            [
                replica.generations_requested_but_not_granted(),
                replica.current_and_past_generations(),
                Vec::from_iter(replica.find_successor_unknown_to(local)),
            ]
            .concat()
        });
        superseded.retain(|generation| !local.has_generation(*generation));
        // On a node that is already primary, `--accept` only declares that its data wins over the
        // peer's. On any other node, it also permits the promotion.
        if !matches!(step.to, Phase::Alone | Phase::Prim) {
            self.accepted = true;
            // The recorded intent is not reused. On a restored disk, it may name a generation that
            // has already run, so that each node would appear to be the other's successor.
            self.granted = Some((None, superseded));
            return;
        }
        self.effects
            .extend(local.current.map(Effect::OverrideWitness));
        self.effects
            .push(Effect::Record(IdentityChange::SupersedeGenerations(
                superseded,
            )));
    }

    fn script_context_for_transition(&self, step: &Step, next: State) -> ScriptContext {
        ScriptContext {
            state: step.state,
            next,
            action: self.action,
        }
    }

    fn script_context_for_virtual_ip_change(&self) -> ScriptContext {
        let phase = self.machine.phase();
        let next = if phase.is_primary() {
            State::Alone
        } else {
            State::Wait
        };
        ScriptContext {
            state: phase.state(self.machine.decision_inputs().in_sync),
            next,
            action: self.action,
        }
    }

    fn start_application(&mut self, step: &Step) {
        // Add the virtual addresses again if they were removed temporarily.
        if !std::mem::replace(&mut self.wants_addresses, true) {
            self.effects.push(Effect::AddAddresses(
                self.script_context_for_virtual_ip_change(),
            ));
        }
        self.stopping = StopProgress::Idle;
        let next = if self.machine.decision_inputs().in_sync {
            State::Prim
        } else {
            State::Alone
        };
        self.request_application_start(self.script_context_for_transition(step, next));
    }

    fn request_application_start(&mut self, context: ScriptContext) {
        let effect = match self.machine.decision_inputs().is_in_maintenance {
            true => Effect::LeaveApplicationToOperator,
            false => Effect::StartApplication(context),
        };
        self.effects.push(effect);
    }

    /// Adds the addresses of a primary again without restarting its application.
    fn restore_lost_addresses(&mut self) {
        if matches!(self.machine.phase(), Phase::Alone | Phase::Prim)
            && !std::mem::replace(&mut self.wants_addresses, true)
        {
            let context = self.script_context_for_virtual_ip_change();
            self.effects.push(Effect::AddAddresses(context));
        }
    }

    /// Escalates the stop. After a failed normal stop, a forced stop is tried once. If no stop was
    /// requested or the forced stop has failed, the application is killed immediately.
    fn escalate_application_stop(&mut self, step: &Step) {
        // This module has never run here, so a process that uses the directory is the
        // administrator's own instance of the application, which the module is meant to take over.
        // It is not killed; the administrator is asked to stop it.
        if !self.stored.exists {
            return self.queue.push_back(Event::AppStopped);
        }
        if self.stopping == StopProgress::Requested {
            self.stopping = StopProgress::Forced(self.now);
            self.effects.push(Effect::ForceStopApplication(
                self.script_context_for_transition(step, State::Wait),
            ));
        } else {
            self.kill_application_now();
        }
    }

    fn kill_application_now(&mut self) {
        self.stopping = StopProgress::Idle;
        self.effects
            .push(Effect::KillApplication(self.script_context()));
    }

    /// Handles the peer's request to continue without this node. Before consent is sent, it is
    /// durable on this node and the old session has ended.
    fn handle_peer_request_to_run_alone(&mut self, mut request: ConsentRequest) {
        // The primary may continue even if the consent cannot be recorded or delivered.
        if request.from.serving && request.from.replica.current == self.stored.replica.current {
            self.raise_doubt(Doubt::PeerOutlivedSession);
        }

        let view = self.machine.decision_inputs();
        let mut party = view.to_primary_candidate();
        let replica = view.account_for_disk_faults(self.stored.replica.clone());
        party.replica = view.policy.adjust_for_election(replica);
        // Without data, a newer generation does not keep the peer from starting while the
        // application is still being stopped here.
        party.serving |= party.replica.is_dataless
            && party.replica.lease_holder == LeaseHolder::Here
            && matches!(self.machine.phase(), Phase::Fencing | Phase::StoppingEngine);
        // The requester omits this adjustment, because its arbitration depends on its reboot.
        request.from.replica = view.policy.favour_async_primary(request.from.replica);
        let resolves_split_brain = view
            .policy
            .auto_resolves_split_brain(&party.replica, &request.from.replica);
        let response = decide_consent_to_peer_request(&party, &request, resolves_split_brain);
        match response {
            ConsentResponse::No(_) => self.effects.push(Effect::Respond(response)),
            // Record the consent even if it was given before, because recording it withdraws any
            // promotion request that this node has begun since. Also try if the directory is
            // unavailable, because its disk may hold a replica.
            _ if self.stored.exists || self.stored.unavailable.is_some() => self
                .effects
                .push(Effect::RecordConsent(request.next, response)),
            _ => {
                self.dispatch_to_state_machine(Event::Consented);
                self.effects.push(Effect::Respond(response));
            }
        }
    }
}

/// Returns the action that is passed to scripts.
fn script_action_for_transition_reason(from: Phase, code: ReasonCode) -> ScriptAction {
    match code {
        ReasonCode::Swap => ScriptAction::Swap,
        ReasonCode::Failback => ScriptAction::Failback,
        ReasonCode::StartingApplication if from == Phase::Promoting => ScriptAction::Start,
        ReasonCode::Restart | ReasonCode::Exhausted | ReasonCode::StartingApplication => {
            ScriptAction::Restart
        }
        ReasonCode::Fenced
        | ReasonCode::Superseded
        | ReasonCode::SplitLost
        | ReasonCode::SuspendTimeout => ScriptAction::Fence,
        ReasonCode::ApplicationFailed
        | ReasonCode::CheckFailover
        | ReasonCode::StartFailed
        | ReasonCode::DiskFailed
        | ReasonCode::DiskDamaged
        | ReasonCode::ClientNetworkFailed
        | ReasonCode::Unmounted
        | ReasonCode::EngineDied => ScriptAction::Failover,
        ReasonCode::Stopping
        | ReasonCode::Stopped
        | ReasonCode::CheckStop
        | ReasonCode::CheckWaits => ScriptAction::Stop,
        _ => ScriptAction::Start,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failover::Policy;
    use crate::heartbeat::Profile;
    use crate::quorum::QuorumKind;
    use uuid::Uuid;

    /// Regression test: the command line used to parse the required `--accept` value out of the
    /// refusal's text.
    #[test]
    fn refused_promotion_reports_which_accept_option_forces_it() {
        let machine = Machine::new(
            NodeId(0),
            "b",
            Policy::new(QuorumKind::Witness, Profile::LAN),
            Moment::ZERO,
        );
        let mut controller = Controller::new(machine, NodeId(0), NodeId(1), 1);
        let mut replica = Replica::new_initial_primary(Uuid::from_u128(1));
        replica.mark_superseded();
        controller.apply_input(
            Moment::ZERO,
            Input::Stored(Stored {
                unavailable: None,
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
            controller.apply_input(Moment::ZERO, Input::Event(event));
        }
        let refused = controller
            .take_refusal()
            .expect("outdated data is not promoted without --accept");
        assert_eq!(refused.required_accept, Some(Accept::Outdated));
        assert!(!refused.includes_hint);
    }

    /// Regression test: the application was restarted in place, but its address never returned.
    #[test]
    fn restart_after_the_loss_of_an_address_adds_it_again() {
        let (mut controller, _) = create_in_sync_controller(true);
        controller.apply_input(Moment::ZERO, Input::AddressLost("address".into()));
        assert_eq!(controller.machine.phase(), Phase::Restarting);
        let mut effects = controller.apply_input(Moment::ZERO, Input::Event(Event::AppStopped));
        effects.extend(controller.apply_input(Duration::from_secs(30), Input::Tick));
        let adds_addresses = |effect: &Effect| matches!(effect, Effect::AddAddresses(_));
        assert!(effects.iter().any(adds_addresses));
        assert!(controller.should_hold_virtual_ips());
    }

    const GENERATION: Generation = Uuid::from_u128(1);

    fn make_stored_replica_input_with_session(session: u64) -> Input {
        let replica = Replica {
            lease_holder: LeaseHolder::Peer,
            ..Replica::new_initial_primary(GENERATION)
        };
        Input::Stored(Stored {
            unavailable: None,
            replica,
            exists: true,
            session: Some((GENERATION, session)),
        })
    }

    fn create_in_sync_controller(primary: bool) -> (Controller, EngineReport) {
        let machine = Machine::new(
            NodeId(0),
            "b",
            Policy::new(QuorumKind::None, Profile::LAN),
            Moment::ZERO,
        );
        let mut controller = Controller::new(machine, NodeId(0), NodeId(1), 0);
        let report = EngineReport {
            primary,
            serving: primary,
            session: true,
            in_sync: true,
            ..EngineReport::default()
        };
        controller.apply_input(Moment::ZERO, make_stored_replica_input_with_session(1));
        controller.apply_input(Moment::ZERO, Input::FoundRunning(report.clone(), primary));
        (controller, report)
    }

    /// Regression test: the primary's failover lease referred to a replication session that had
    /// ended, so the secondary ignored the lease messages and the pair could never fail over.
    #[test]
    fn failover_lease_restarts_when_replication_session_changes() {
        let (mut controller, report) = create_in_sync_controller(true);
        controller.apply_input(Moment::ZERO, make_stored_replica_input_with_session(2));
        controller.apply_input(Moment::ZERO, Input::Engine(report));
        assert!(controller.apply_input(Moment::ZERO, Input::Tick).contains(
            &Effect::SendLeaseMessage((GENERATION, 2), LeaseMessage::Give(1))
        ));
    }

    /// Regression test: after one failed write of the replica's metadata file, the transfer of the
    /// failover lease was abandoned. The secondary could never take over, although the status
    /// showed that it could.
    #[test]
    fn failed_lease_transfer_write_is_retried() {
        let (mut controller, _) = create_in_sync_controller(true);
        let session = (GENERATION, 1);
        for input in [
            Input::Tick,
            Input::LeaseMessage(session, LeaseMessage::Given(1)),
            Input::LeaseMoveFailed(session),
        ] {
            controller.apply_input(Moment::ZERO, input);
        }
        assert_eq!(
            controller
                .failover_lease_state()
                .can_survive_either_node_failure(),
            Some(false)
        );
        assert!(
            controller
                .apply_input(Profile::LAN.resend, Input::Tick)
                .contains(&Effect::SendLeaseMessage(session, LeaseMessage::Give(2)))
        );
    }

    /// Regression test: each repeated lease message caused a disk flush, during which more
    /// repetitions arrived.
    #[test]
    fn repeated_lease_message_is_recorded_once() {
        let (mut controller, _) = create_in_sync_controller(false);
        let session = (GENERATION, 1);
        let (give, given) = (
            Input::LeaseMessage(session, LeaseMessage::Give(1)),
            vec![Effect::SendLeaseMessage(session, LeaseMessage::Given(1))],
        );
        let records = [Effect::MoveLease(LeaseHolder::Peer, session, given.clone())];
        assert_eq!(controller.apply_input(Moment::ZERO, give.clone()), records);
        assert_eq!(controller.apply_input(Moment::ZERO, give.clone()), given);
        controller.apply_input(Moment::ZERO, Input::LeaseMoveFailed(session));
        assert_eq!(controller.apply_input(Moment::ZERO, give), records);
    }

    /// Regression test: the script of a forced stop received the action `start`.
    #[test]
    fn forced_stop_script_receives_action_stop() {
        let (mut controller, _) = create_in_sync_controller(true);
        controller.apply_input(Moment::ZERO, Input::Event(Event::Command(Command::StopAll)));
        let effects = controller.apply_input(Moment::from_secs(3600), Input::Tick);
        let action = effects.iter().find_map(|effect| match effect {
            Effect::ForceStopApplication(context) => Some(context.action),
            _ => None,
        });
        assert_eq!(action, Some(ScriptAction::Stop));
    }

    /// Regression test: scripts received the action `restart` at the first start and after a
    /// takeover.
    #[test]
    fn scripts_get_action_start_not_restart_on_promotion() {
        let machine = Machine::new(
            NodeId(0),
            "b",
            Policy::new(QuorumKind::None, Profile::LAN),
            Moment::ZERO,
        );
        let mut controller = Controller::new(machine, NodeId(0), NodeId(1), 0);
        let report = EngineReport {
            primary: true,
            ..EngineReport::default()
        };
        controller.apply_input(Moment::ZERO, Input::FoundRunning(report.clone(), false));
        let effects = controller.apply_input(
            Moment::ZERO,
            Input::Engine(EngineReport {
                serving: true,
                ..report
            }),
        );
        assert!(
            effects.iter().any(|effect| matches!(
                effect,
                Effect::StartApplication(ScriptContext {
                    action: ScriptAction::Start,
                    ..
                })
            )),
            "{effects:?}"
        );
    }
}
