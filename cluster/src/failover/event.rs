//! What happens to a module on a node, and what the shell is to do about it, in the order of the row.

use super::State;
use crate::heartbeat::Presence;
use crate::replica::{Candidate, Replica};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What a node tells the other about a module.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Facts {
    /// It as a candidate.
    pub party: Candidate,
    pub state: State,
    /// It has given up serving and waits for the other to take over.
    pub offers: bool,
    /// It stops together with this node.
    pub stops_all: bool,
}

/// One thing that happened, as the shell tells it.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// Time has passed.
    Tick,
    /// This node's data, as recorded.
    Replica(Replica),
    /// What the peer says of itself.
    Peer(Facts),
    /// Whether the peer is heard.
    Presence(Presence),
    /// The peer has been there long enough to be relied on.
    Steady(bool),
    /// The session of the engines exists, or is over.
    Replication(bool),
    /// Both have everything.
    InSync,
    /// The primary's engine has lost the secondary, holds all replies and asks.
    Holding(String),
    /// It was granted: the engine goes on alone.
    Degraded,
    /// Another history has won (the engine's question or this node's).
    Refused(String),
    /// The engine holds replies for longer than an application should hang.
    HeldTooLong,
    /// The fencing that this node waits for has failed with this error, and is retried.
    FenceFailed(String),
    /// The engine serves as primary.
    EngineUp,
    /// The engine ended by itself, or could not be started.
    EngineDied(String),
    /// The secondary's engine was refused by the primary, or refuses it.
    FollowRefused(String),
    /// Nothing is taken or acknowledged any more.
    Sealed,
    /// The question was answered with yes.
    Granted,
    /// This node has consented to the peer's going on: it is outdated.
    Consented,
    /// Both have recorded that they are equal and clean.
    PeerClean,
    /// The application runs.
    AppStarted,
    /// It ended by itself or did not start, or a check wants a restart.
    AppFailed(String),
    /// Nothing of it runs any more.
    AppStopped,
    /// A check failed that wants more than a restart.
    CheckFailed(String, OnFailure),
    /// All checks pass again.
    ChecksWell,
    /// Another server was put in this one's place, in the operator's words.
    Replaced(String),
    /// The other node has another server: what the former one said is over.
    PeerForgotten,
    /// Whether the other node would run the application with another configuration than is wanted here.
    PeerStale(bool),
    /// Whether a verify or repair is running on this node.
    Verifying(bool),
    /// The operator.
    Command(Command),
}

/// What a failing check asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnFailure {
    /// Let the other node serve.
    Failover,
    /// Stop here.
    Stop,
    /// Serve nothing until it passes.
    Wait,
}

/// What an operator orders.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    /// Take part.
    Start,
    /// Stop here; the other node takes over if it can.
    Stop,
    /// Stop on both nodes.
    StopAll,
    /// Planned switchover.
    Swap,
    /// Lead, with the word for what is lost.
    Promote(Option<Accept>),
    /// Automatic failover.
    Failover(bool),
    /// The application, in place.
    Restart,
    /// Forget failures.
    Reset,
}

/// The operator's word for what may be lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Accept {
    /// This node has the good data at the very first start.
    First,
    /// What the other node acknowledged since.
    Outdated,
    /// Half a copy.
    Inconsistent,
    /// The other one of two histories.
    Split,
}

impl Accept {
    /// As it is typed.
    pub fn word(self) -> &'static str {
        match self {
            Accept::First => "first",
            Accept::Outdated => "outdated",
            Accept::Inconsistent => "inconsistent",
            Accept::Split => "split",
        }
    }
}

/// The events as the table names them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Trigger {
    /// Whatever happened: what is known holds now.
    Look,
    /// The phase's clock ran out.
    Timeout,
    /// [`Event::InSync`]
    InSync,
    /// [`Event::Holding`]
    Holding,
    /// [`Event::Degraded`]
    Degraded,
    /// [`Event::Refused`]
    Refused,
    /// [`Event::HeldTooLong`]
    HeldTooLong,
    /// [`Event::FenceFailed`]
    FenceFailed,
    /// [`Event::EngineUp`]
    EngineUp,
    /// [`Event::EngineDied`]
    EngineDied,
    /// [`Event::FollowRefused`]
    FollowRefused,
    /// [`Event::Sealed`]
    Sealed,
    /// [`Event::Granted`]
    Granted,
    /// [`Event::Consented`]
    Consented,
    /// [`Event::PeerClean`]
    PeerClean,
    /// [`Event::AppStarted`]
    AppStarted,
    /// [`Event::AppFailed`]
    AppFailed,
    /// [`Event::AppStopped`]
    AppStopped,
    /// [`Event::Replication`] is over.
    ReplicationLost,
    /// [`OnFailure::Failover`]
    CheckFailover,
    /// [`OnFailure::Stop`]
    CheckStop,
    /// [`OnFailure::Wait`]
    CheckWait,
    /// [`Command::Start`]
    Start,
    /// [`Command::Stop`]
    Stop,
    /// [`Command::StopAll`]
    StopAll,
    /// [`Command::Swap`]
    Swap,
    /// [`Command::Promote`]
    Promote,
    /// [`Command::Restart`]
    Restart,
}

impl Trigger {
    /// For the document.
    pub fn words(self) -> &'static str {
        match self {
            Trigger::Look => "(holds)",
            Trigger::Timeout => "clock ran out",
            Trigger::InSync => "in sync",
            Trigger::Holding => "secondary lost, replies held",
            Trigger::Degraded => "granted to go on alone",
            Trigger::Refused => "refused",
            Trigger::HeldTooLong => "held too long",
            Trigger::FenceFailed => "fencing failed",
            Trigger::EngineUp => "engine up",
            Trigger::EngineDied => "engine died",
            Trigger::FollowRefused => "session refused",
            Trigger::Sealed => "sealed",
            Trigger::Granted => "granted",
            Trigger::Consented => "consented",
            Trigger::PeerClean => "both clean",
            Trigger::AppStarted => "application started",
            Trigger::AppFailed => "application failed",
            Trigger::AppStopped => "application stopped",
            Trigger::ReplicationLost => "replication lost",
            Trigger::CheckFailover => "check: failover",
            Trigger::CheckStop => "check: stop",
            Trigger::CheckWait => "check: wait",
            Trigger::Start => "start",
            Trigger::Stop => "stop here",
            Trigger::StopAll => "stop everywhere",
            Trigger::Swap => "swap",
            Trigger::Promote => "promote",
            Trigger::Restart => "restart",
        }
    }
}

/// One thing to do. Those that take time are answered by an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Start the engine as secondary and take what the primary sends (→ in sync, engine died, follow refused).
    Follow,
    /// The same; what only this node has is kept as a tree and given up.
    FollowKeeping,
    /// Close the session as one who leaves: the primary asks for consent at once instead of waiting for silence.
    Leave,
    /// End the engine. Done when the action returns.
    StopEngine,
    /// Take and acknowledge nothing any more, drain, unmount or end the session, flush (→ sealed).
    Seal,
    /// Record the intent and ask (→ granted, refused).
    Ask,
    /// Ask no more. The intent stays on disk.
    StopAsking,
    /// Run the command that makes sure the other node is off, if one is configured and the request has not run it.
    FencePeer,
    /// Record the new generation, then start the engine as primary (→ engine up, engine died).
    PromoteEngine,
    /// The very first start: make the set and its first generation.
    CreateSet,
    /// The operator has accepted what is lost: overrule the quorum's record, and let the new generation supersede what is
    /// known of the peer's.
    Overrule,
    /// This node's data has lost: record it as outdated.
    RecordOutdated,
    /// Put the virtual addresses on and announce them.
    AddAddresses,
    /// Take the virtual addresses away.
    RemoveAddresses,
    /// Start the application (→ started, failed).
    StartApplication,
    /// Stop the application (→ stopped).
    StopApplication,
    /// Kill what did not stop, and what holds the directories (→ stopped).
    KillApplication,
    /// Answer nothing that the application asks for.
    StopAcknowledging,
    /// Answer everything with EIO, so that what waits can be killed.
    AnswerErrors,
    /// Tell the peer that it may take over. The facts say so as well.
    Offer,
    /// Tell the operator that the command is refused, with the row's reason.
    Refuse,
    /// Count a failure of the application.
    Count,
    /// Do nothing for a moment, so that what fails at once is not tried at once.
    Rest,
    /// When this is over, stay stopped.
    ThenStop,
    /// Start the phase's clock.
    After(Timer),
}

/// How long a phase may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timer {
    /// `start_timeout`.
    Start,
    /// `stop_timeout`.
    Stop,
    /// For draining: what flows at the end of a stop is the last seconds' writes.
    Seal,
    /// For the peer to take what it is offered.
    Offer,
    /// Until the preferred node is returned to.
    Settle,
    /// Before the next start of an application that fails again and again.
    Pause,
}

impl Action {
    /// Done by the machine itself.
    pub fn internal(self) -> bool {
        matches!(
            self,
            Action::Count | Action::Rest | Action::ThenStop | Action::After(_)
        )
    }

    /// For the document.
    pub fn words(self) -> &'static str {
        match self {
            Action::Follow => "follow",
            Action::FollowKeeping => "follow, keep own changes",
            Action::Leave => "leave",
            Action::StopEngine => "stop engine",
            Action::Seal => "seal",
            Action::Ask => "ask",
            Action::StopAsking => "stop asking",
            Action::FencePeer => "fence peer",
            Action::PromoteEngine => "promote engine",
            Action::CreateSet => "create set",
            Action::Overrule => "overrule",
            Action::RecordOutdated => "record outdated",
            Action::AddAddresses => "add addresses",
            Action::RemoveAddresses => "remove addresses",
            Action::StartApplication => "start application",
            Action::StopApplication => "stop application",
            Action::KillApplication => "kill application",
            Action::StopAcknowledging => "stop acknowledging",
            Action::AnswerErrors => "answer EIO",
            Action::Offer => "offer",
            Action::Refuse => "refuse command",
            Action::Count => "count",
            Action::Rest => "rest",
            Action::ThenStop => "then stop",
            Action::After(Timer::Start) => "clock: start",
            Action::After(Timer::Stop) => "clock: stop",
            Action::After(Timer::Seal) => "clock: seal",
            Action::After(Timer::Offer) => "clock: offer",
            Action::After(Timer::Settle) => "clock: settle",
            Action::After(Timer::Pause) => "clock: pause",
        }
    }
}
