//! The events that drive the failover state machine, and the actions that it returns. The I/O layer
//! performs the actions of each transition in order.

use super::{Doubt, State};
use crate::heartbeat::Presence;
use crate::node_health::{Component, ComponentHealth, HealthLevel};
use crate::quorum::witness::Record;
use crate::replica::{Candidate, Generation, Replica};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use strum::{Display, IntoStaticStr};

/// The state of a module that a node advertises to its peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdvertisedState {
    /// The information about the node that the election of a primary uses.
    pub candidate: Candidate,
    pub state: State,
    /// True if the node has stopped serving and is waiting for the peer to take over.
    pub offers: bool,
    /// True if the module is being stopped on both nodes.
    pub stops_all: bool,
    /// The condition of the node's least healthy component.
    #[serde(default, skip_serializing_if = "HealthLevel::is_healthy")]
    pub health: HealthLevel,
    /// The number of consecutive times that the node has given up the primary role because the
    /// module failed there.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub failovers: u32,
    /// True if a disk of the node has [`crate::node_health::Damage`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_damaged: bool,
}

fn is_zero<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// An input to the state machine, as reported by the I/O layer.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// Time has advanced.
    Tick,
    /// The recorded state of this node's replica.
    Replica(Replica),
    /// The reason why one of this node's directories cannot be used, or `None` once all can.
    DirectoryUnavailable(Option<String>),
    /// The condition of one of this node's components has changed.
    Health(Component, ComponentHealth),
    /// Whether a disk of this node has [`crate::node_health::Damage`].
    Damaged(bool),
    /// The state that the peer advertises.
    Peer(AdvertisedState),
    /// The reachability of the peer.
    Presence(Presence),
    /// Whether the peer has been reachable for long enough to allow non-urgent actions such as
    /// failback.
    Steady(bool),
    /// The replication session was established (true) or has ended (false).
    Replication(bool),
    /// The replicas are in sync.
    InSync,
    /// The primary's engine has lost the secondary, suspended I/O and requested permission to
    /// continue.
    Suspended(String),
    /// Permission was granted, and the engine continues degraded.
    Degraded,
    /// The engine's request to continue degraded, or this node's promotion request, was refused
    /// because the peer was allowed to be primary instead.
    Refused(String),
    /// I/O has been suspended for longer than the application should be blocked.
    SuspendTimeout,
    /// The fencing that this node waits for has failed with this error, and is retried.
    FenceFailed(String),
    /// The engine is serving as primary.
    EngineUp,
    /// The engine exited unexpectedly or could not be started.
    EngineDied(String),
    /// Another program has unmounted the primary's directory or volume at this path.
    Unmounted(String),
    /// The primary refused this node's secondary engine, or the engine refused the primary.
    SessionRefused(String),
    /// The engine no longer accepts or acknowledges operations.
    Quiesced,
    /// The promotion request was granted.
    Granted,
    /// This node has consented to the peer continuing without it, and is now outdated.
    Consented,
    /// Both nodes have recorded that their replicas are identical and clean.
    PeerClean,
    /// The application is running.
    AppStarted,
    /// The application exited unexpectedly or failed to start, or a check requires a restart.
    AppFailed(String),
    /// All processes of the application have exited.
    AppStopped,
    /// A check has failed whose action is not a restart.
    CheckFailed(String, OnFailure),
    /// All checks pass again.
    ChecksPassed,
    /// Another server has replaced this one. Contains the message for the operator.
    Replaced(String),
    /// The peer's server was replaced, so the state that the previous one advertised is obsolete.
    PeerReplaced,
    /// Whether the peer's module configuration is out of date: it matches neither the configuration
    /// that this node is running nor this node's current files.
    PeerStale(bool),
    /// Whether a verify or repair is running on this node.
    Verifying(bool),
    /// The witness has reported its record of the module, or that it has none.
    WitnessRecord(Option<Record>),
    /// Whether this node must not use its arbiter, because the peer may use another one.
    ArbiterSuspended(bool),
    /// The reason why the tiebreaker must not decide, or `None` once the pair is in sync again.
    Doubt(Option<Doubt>),
    /// The peer has durably given up the primary role of this generation, without having continued
    /// alone.
    PeerResigned(Generation),
    /// The wait for [`Action::ProbeSecondary`] has ended. If a disk of the secondary hangs, the
    /// peer has been reported as unhealthy or not ready by now.
    SecondaryProbed,
    /// The maintenance of the module has begun (true) or ended (false).
    Maintenance(bool),
    /// The maintenance of this node has begun (true) or ended (false).
    NodeMaintenance(bool),
    /// An operator or a package script has stopped the application. This is not a failure.
    AppMissing,
    /// A command from the operator.
    Command(Command),
}

/// The configured reaction to a failing check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnFailure {
    /// Fail over to the peer.
    Failover,
    /// Stop the module on this node.
    Stop,
    /// Stop serving until the check passes.
    Wait,
}

/// An operator command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    /// Start the module on this node.
    Start,
    /// Stop the module on this node. The peer takes over if it can.
    Stop,
    /// Stop the module on both nodes.
    StopAll,
    /// Perform a switchover.
    Swap,
    /// Promote this node, with an optional `--accept` override.
    Promote(Option<Accept>),
    /// Enable or disable automatic failover.
    Failover(bool),
    /// Restart the application on the same node.
    Restart,
    /// Clear the recorded failures, and retry at once.
    Reset,
}

/// The `--accept` override, with which the operator confirms a possible data loss.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Display, IntoStaticStr,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum Accept {
    /// At the first start, use this node's data as the initial copy.
    First,
    /// Accept the loss of the writes that the peer has acknowledged since this copy became
    /// outdated.
    Outdated,
    /// Accept a copy that is only partially synchronised.
    Inconsistent,
    /// After a split brain, accept the loss of the other node's changes.
    Split,
}

/// The kinds of events on which the rows of the transition table match.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Trigger {
    /// Fires after every event, so that the row is taken whenever its condition holds.
    Evaluate,
    /// The timer of the current phase has expired.
    Timeout,
    /// The replicas are in sync.
    InSync,
    /// The primary has lost the secondary and suspended I/O.
    Suspended,
    /// The primary was allowed to continue without the secondary.
    Degraded,
    /// The request to become primary or to continue degraded was refused.
    Refused,
    /// I/O has been suspended for too long.
    SuspendTimeout,
    /// Fencing the peer has failed.
    FenceFailed,
    /// The engine is serving as primary.
    EngineUp,
    /// The engine exited unexpectedly or could not be started.
    EngineDied,
    /// One of the two engines refused the replication session.
    SessionRefused,
    /// The engine no longer accepts or acknowledges operations.
    Quiesced,
    /// The promotion request was granted.
    Granted,
    /// This node has consented to the peer continuing without it.
    Consented,
    /// Both nodes have recorded that their replicas are identical and clean.
    PeerClean,
    /// The application is running.
    AppStarted,
    /// The application has failed.
    AppFailed,
    /// All processes of the application have exited.
    AppStopped,
    /// An operator or a package script has stopped the application.
    AppMissing,
    /// The replication session has ended.
    ReplicationLost,
    /// A health check with `on_failure = "failover"` has failed.
    CheckFailover,
    /// A health check with `on_failure = "stop"` has failed.
    CheckStop,
    /// A health check with `on_failure = "wait"` has failed.
    CheckWait,
    /// The probe of the secondary's disks has ended.
    SecondaryProbed,
    /// The operator starts the module on this node.
    Start,
    /// The operator stops the module on this node.
    Stop,
    /// The operator stops the module on both nodes.
    StopAll,
    /// The operator requests a switchover.
    Swap,
    /// The operator requests the promotion of this node.
    Promote,
    /// The operator requests a restart of the application.
    Restart,
    /// The operator clears the recorded failures.
    Reset,
}

impl Trigger {
    /// Returns the label for the generated documentation.
    pub fn label(self) -> &'static str {
        match self {
            Trigger::Evaluate => "(no event)",
            Trigger::Timeout => "timer expired",
            Trigger::InSync => "in sync",
            Trigger::Suspended => "secondary lost, I/O suspended",
            Trigger::Degraded => "degraded mode granted",
            Trigger::Refused => "refused",
            Trigger::SuspendTimeout => "suspend timeout",
            Trigger::FenceFailed => "fencing failed",
            Trigger::EngineUp => "engine up",
            Trigger::EngineDied => "engine died",
            Trigger::SessionRefused => "session refused",
            Trigger::Quiesced => "quiesced",
            Trigger::Granted => "granted",
            Trigger::Consented => "consented",
            Trigger::PeerClean => "both clean",
            Trigger::AppStarted => "application started",
            Trigger::AppFailed => "application failed",
            Trigger::AppStopped => "application stopped",
            Trigger::AppMissing => "application stopped externally",
            Trigger::ReplicationLost => "replication lost",
            Trigger::CheckFailover => "check: failover",
            Trigger::CheckStop => "check: stop",
            Trigger::CheckWait => "check: wait",
            Trigger::SecondaryProbed => "secondary probed",
            Trigger::Start => "start",
            Trigger::Stop => "stop here",
            Trigger::StopAll => "stop everywhere",
            Trigger::Swap => "swap",
            Trigger::Promote => "promote",
            Trigger::Restart => "restart",
            Trigger::Reset => "reset",
        }
    }
}

/// An action for the I/O layer. An action that takes time reports its result as an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Start the engine as secondary and replicate from the primary. Results in `InSync`,
    /// `EngineDied` or `SessionRefused`.
    StartSecondary,
    /// Like `StartSecondary`, but changes that only this node has are saved as a conflict copy and
    /// then overwritten.
    StartSecondaryWithConflictCopy,
    /// Close the replication session cleanly, so that the primary immediately requests this node's
    /// consent to continue degraded instead of waiting for a timeout.
    CloseSession,
    /// Stop the engine. It has exited when the action returns.
    StopEngine,
    /// Stop the engine without accessing its disks, of which one has failed. The directories are
    /// unavailable afterwards.
    AbandonEngine,
    /// Record, on any working disk, that this node no longer claims the primary role.
    Resign,
    /// Stop accepting and acknowledging operations, complete those in flight, unmount (primary) or
    /// close the replication session (secondary), and flush. Results in `Quiesced`.
    Quiesce,
    /// Record on disk which generation this node intends to start, then request permission to
    /// become primary. Results in `Granted` or `Refused`.
    RequestPromotion,
    /// Cancel the promotion request. The record of the requested generation stays on disk.
    CancelPromotionRequest,
    /// Run the fence agent, if one is configured and the promotion request has not already run it.
    FencePeer,
    /// Record the new generation, then start the engine as primary. Results in `EngineUp` or
    /// `EngineDied`.
    PromoteEngine,
    /// At the first start, create the replica set and its first generation.
    CreateSet,
    /// Make the quorum accept this node's new generation in place of the one that it has recorded,
    /// because the operator has accepted the data loss. The new generation supersedes all known
    /// generations of the peer.
    OverrideQuorum,
    /// Record this node's data as outdated, because it has been superseded.
    RecordOutdated,
    /// Add and announce the virtual addresses.
    AddAddresses,
    /// Remove the virtual addresses.
    RemoveAddresses,
    /// Start the application. Results in `AppStarted` or `AppFailed`.
    StartApplication,
    /// Stop the application. Results in `AppStopped`.
    StopApplication,
    /// Kill the processes that did not stop and those that still use the directories. Results in
    /// `AppStopped`.
    KillApplication,
    /// Stop replying to the application's file system requests.
    StopAcknowledging,
    /// Fail all file system requests with `EIO`, so that blocked processes can be killed.
    FailRequests,
    /// Probe the disks of the secondary, whose advertised health can be several seconds old.
    /// Results in `SecondaryProbed`.
    ProbeSecondary,
    /// Notify the peer that it may take over. This node's advertised state also carries the offer.
    Offer,
    /// Refuse the operator's command, with the reason from the matching row of the transition
    /// table.
    Refuse,
    /// Record a failure of the application.
    RecordFailure,
    /// Record that this node gives up the primary role because the module has failed here.
    RecordFailover,
    /// Wait briefly, so that an operation that fails immediately is not retried in a tight loop.
    Backoff,
    /// Give the peer time to become primary. This node may become its secondary at once.
    DeferPromotion,
    /// Start the timer of the phase.
    StartTimer(Timer),
}

/// A timer that limits the duration of a phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timer {
    /// The application's `start_timeout`.
    Start,
    /// The application's `stop_timeout`.
    Stop,
    /// The time allowed for [`Action::Quiesce`] to drain the writes of the last few seconds.
    Quiesce,
    /// The time allowed for the peer to accept an offered primary role.
    Offer,
    /// The delay before failing back to the preferred node.
    Settle,
    /// The delay before restarting an application that fails repeatedly.
    RestartDelay,
    /// The time after which a failed application is retried if the peer has not taken it back.
    Retry,
}

impl Action {
    /// Returns true if the state machine performs the action itself.
    pub fn is_internal(self) -> bool {
        matches!(
            self,
            Action::RecordFailure
                | Action::RecordFailover
                | Action::Backoff
                | Action::DeferPromotion
                | Action::StartTimer(_)
        )
    }

    /// Returns the label for the generated documentation and the module log.
    pub fn label(self) -> &'static str {
        match self {
            Action::StartSecondary => "start replicating as secondary",
            Action::StartSecondaryWithConflictCopy => "save a conflict copy and become secondary",
            Action::CloseSession => "close the replication session",
            Action::StopEngine => "stop the replication engine",
            Action::AbandonEngine => "kill the replication engine",
            Action::Resign => "record that this node gives up the primary role",
            Action::Quiesce => "stop and flush I/O",
            Action::RequestPromotion => "request promotion",
            Action::CancelPromotionRequest => "cancel promotion request",
            Action::FencePeer => "fence the peer",
            Action::PromoteEngine => "start the engine as primary",
            Action::CreateSet => "create replica set",
            Action::OverrideQuorum => "record the forced choice",
            Action::RecordOutdated => "mark the local data as outdated",
            Action::AddAddresses => "add the virtual addresses",
            Action::RemoveAddresses => "remove the virtual addresses",
            Action::StartApplication => "start the application",
            Action::StopApplication => "stop the application",
            Action::KillApplication => "kill the application",
            Action::StopAcknowledging => "stop acknowledging writes",
            Action::FailRequests => "fail pending file operations",
            Action::ProbeSecondary => "probe the disks of the secondary",
            Action::Offer => "offer the primary role to the peer",
            Action::Refuse => "refuse command",
            Action::RecordFailure => "count the failure",
            Action::RecordFailover => "count the failover",
            Action::Backoff => "pause before retrying",
            Action::DeferPromotion => "pause before requesting promotion",
            Action::StartTimer(Timer::Start) => "wait for the start",
            Action::StartTimer(Timer::Stop) => "wait for the stop",
            Action::StartTimer(Timer::Quiesce) => "wait for I/O to finish",
            Action::StartTimer(Timer::Offer) => "wait for the peer to take over",
            Action::StartTimer(Timer::Settle) => "start the failback delay",
            Action::StartTimer(Timer::RestartDelay) => "wait before restarting",
            Action::StartTimer(Timer::Retry) => "wait before retrying",
        }
    }
}
