//! The failover transition table, and its rendering as a document.
//!
//! Rows are tried from top to bottom, and the first one whose phase, event and guard match is
//! taken. A row on `Evaluate` is taken whenever its guard holds. A row without a target phase
//! changes only the reason and runs its actions.

use super::Phase::{
    self, Alone, AwaitingGrant, Fencing, Joining, Leaving, Prim, Promoting, RestartDelay,
    Restarting, Returning, Second, Starting, Stopped, StoppingApplication, StoppingEngine,
    SwitchoverDrain, SwitchoverOffer, SwitchoverStop, Waiting,
};
use super::ReasonCode;
use super::event::Action::{
    self, AbandonEngine, AddAddresses, Backoff, CancelPromotionRequest, CloseSession, CreateSet,
    DeferPromotion, FailRequests, FencePeer, KillApplication, Offer, OverrideQuorum,
    ProbeSecondary, PromoteEngine, Quiesce, RecordFailover, RecordFailure, RecordOutdated, Refuse,
    RemoveAddresses, RequestPromotion, Resign, StartApplication, StartSecondary,
    StartSecondaryWithConflictCopy, StartTimer, StopAcknowledging, StopApplication, StopEngine,
};
use super::event::{Timer, Trigger};
use super::view::Guard;
use std::collections::BTreeMap;
use std::fmt::Write;

#[derive(Clone, Copy, Debug)]
pub struct Row {
    /// The phases in which the row applies.
    pub from: &'static [Phase],
    /// The event that triggers the row.
    pub on: Trigger,
    /// The condition that must hold.
    pub when: Guard,
    /// The next phase, or `None` to stay in the current one.
    pub to: Option<Phase>,
    /// The actions to perform, in order.
    pub actions: &'static [Action],
    /// The reason shown to the operator. The placeholders `{peer}`, `{quorum}`, `{why}`,
    /// `{accepted}`, `{required}`, `{pause}`, `{check}`, `{trouble}`, `{unavailable}`,
    /// `{health}`, `{unmounted}`, `{conflict_copy}`, `{doubt}` and `{replaced}` are substituted.
    pub because: &'static str,
    /// The stable reason code.
    pub code: ReasonCode,
}

impl Row {
    /// Returns true if the row's reason describes a current condition, which can change while the
    /// row keeps matching. Such a change is reported like a transition.
    pub(super) fn has_changing_reason(&self) -> bool {
        self.on == Trigger::Evaluate && self.to.is_none()
    }
}

macro_rules! rows_of {
    ($(
        $from:expr, $on:ident, $when:ident => $to:expr,
        [$($action:expr),* $(,)?], $because:literal, $code:ident;
    )*) => {
        &[$($crate::failover::table::Row {
            from: $from,
            on: $crate::failover::event::Trigger::$on,
            when: $crate::failover::view::$when,
            to: $to,
            actions: &[$($action),*],
            because: $because,
            code: $crate::failover::ReasonCode::$code,
        }),*]
    };
}
/// The phases in which the application is running or about to run.
const SERVING_PHASES: &[Phase] = &[Starting, Alone, Prim, Restarting, RestartDelay];
/// The phases in which the primary's engine accepts operations.
const PRIMARY_PHASES: &[Phase] = &[
    Starting,
    Alone,
    Prim,
    Restarting,
    RestartDelay,
    SwitchoverStop,
    SwitchoverDrain,
    Returning,
    StoppingApplication,
];
const SECONDARY_PHASES: &[Phase] = &[Joining, Second];

/// Rows that make a stop final. A failure can divert a stopping module to `Waiting`, from which it
/// would take a role again.
const FINAL_STOP_ROWS: &[Row] = rows_of![
    &[Waiting], Evaluate, STOP_REQUESTED => Some(Stopped), [], "stopped by the operator", Stopped;
    &[SwitchoverStop, SwitchoverDrain, SwitchoverOffer, Fencing, StoppingApplication,
      StoppingEngine, Leaving],
        Promote, STOP_REQUESTED => None,
        [Refuse], "the module is stopping; start it when it has stopped", Stopping;
];

/// Rows for a node in maintenance, which stays stopped. It begins to stop as it does for `stop`.
const NODE_MAINTENANCE_ROWS: &[Row] = rows_of![
    &[Stopped], Evaluate, NODE_MAINTENANCE => None,
        [], "stopped for the maintenance of this node", NodeMaintenance;
    &[Stopped, SwitchoverStop, SwitchoverDrain, SwitchoverOffer, Fencing, StoppingApplication,
      StoppingEngine, Leaving],
        Start, NODE_MAINTENANCE => None,
        [Refuse],
        "the node is in maintenance; run `understudy maintenance off` on it", NodeMaintenance;
    &[Stopped], Promote, NODE_MAINTENANCE => None,
        [Refuse],
        "the node is in maintenance; run `understudy maintenance off` on it", NodeMaintenance;
];

/// Rows for a module in maintenance. Failures of its application and checks trigger no row, and
/// `StartApplication` starts nothing.
const MAINTENANCE_ROWS: &[Row] = rows_of![
    &[Starting], Evaluate, MAINTENANCE_IN_SYNC => Some(Prim),
        [StartTimer(Timer::Settle)], "in sync with {peer}", InSync;
    &[Starting], Evaluate, MAINTENANCE => Some(Alone), [], "primary without a secondary", Alone;
    &[RestartDelay, Returning], Evaluate, MAINTENANCE => Some(Starting),
        [StartApplication, StartTimer(Timer::Start)],
        "the application is not restarted during maintenance", Maintenance;
    &[Alone, Prim], AppMissing, NO_MAINTENANCE => Some(Restarting),
        [StopApplication, StartTimer(Timer::Stop)],
        "the application was stopped or upgraded externally; starting it", StartingApplication;
];

/// Rows that refuse the commands which would have to start the application of a module in
/// maintenance.
const MAINTENANCE_COMMAND_ROWS: &[Row] = rows_of![
    &[Alone, Prim], Swap, MAINTENANCE => None,
        [Refuse], "the module is in maintenance", Maintenance;
    &[Alone, Prim], Restart, MAINTENANCE => None,
        [Refuse], "the module is in maintenance", Maintenance;
];

/// Rows for a server that has been replaced by another one. It serves nothing, and its data is
/// never used.
const REPLACED_ROWS: &[Row] = rows_of![
    PRIMARY_PHASES, Evaluate, REPLACED => Some(Fencing),
        [StopAcknowledging, RemoveAddresses, FailRequests, RecordOutdated, StopApplication,
         StartTimer(Timer::Stop)],
        "{replaced}", Replaced;
    &[Promoting], Evaluate, REPLACED => Some(Fencing),
        [StopAcknowledging, RecordOutdated, StopApplication, StartTimer(Timer::Stop)],
        "{replaced}", Replaced;
    &[Joining, Second], Evaluate, REPLACED => Some(Waiting),
        [StopEngine, RecordOutdated], "{replaced}", Replaced;
    &[AwaitingGrant], Evaluate, REPLACED => Some(Waiting),
        [CancelPromotionRequest, RecordOutdated], "{replaced}", Replaced;
    &[Waiting], Evaluate, REPLACED => None, [], "{replaced}", Replaced;
    &[Stopped, Waiting, AwaitingGrant], Promote, REPLACED => None, [Refuse], "{replaced}", Replaced;
];

/// Rows for a node with a missing or failed disk. It records nothing about its data, and becomes
/// neither primary nor secondary until the disk is back.
const UNAVAILABLE_ROWS: &[Row] = rows_of![
    &[Waiting], Evaluate, UNAVAILABLE => None, [], "{unavailable}", DirectoryUnavailable;
    &[AwaitingGrant], Evaluate, UNAVAILABLE => Some(Waiting),
        [CancelPromotionRequest], "{unavailable}", DirectoryUnavailable;
    &[Stopped, Waiting, AwaitingGrant], Promote, UNAVAILABLE => None,
        [Refuse], "{unavailable}", DirectoryUnavailable;
];

/// Rows for a node with a failed component. A primary that cannot hand over keeps its role, because
/// the component may recover.
const HEALTH_ROWS: &[Row] = rows_of![
    // The application cannot stop cleanly without its disk, so it is killed. The resignation is
    // durable before the peer learns of the offer.
    &[Starting, Prim, Restarting, RestartDelay, SwitchoverStop, SwitchoverDrain],
        Evaluate, DISK_FAILED_PEER_HEALTHY => Some(SwitchoverOffer),
        [AbandonEngine, RemoveAddresses, KillApplication, Resign, Offer, StartTimer(Timer::Offer)],
        "{health}; {peer} is taking over", DiskFailed;
    // The application has not started, so there is no service to preserve. The role is not offered,
    // because a blocked write may still start the granted generation.
    &[Promoting], Evaluate, DISK_FAILED => Some(Fencing),
        [AbandonEngine, Backoff, RemoveAddresses, KillApplication, StartTimer(Timer::Stop)],
        "{health}", DiskFailed;
    SECONDARY_PHASES, Evaluate, DISK_FAILED => Some(Waiting),
        [AbandonEngine, Backoff], "{health}", DiskFailed;
    &[Prim, RestartDelay], Evaluate, NETWORK_FAILED_PEER_HEALTHY => Some(SwitchoverStop),
        [StopApplication, StartTimer(Timer::Stop)],
        "{health}; {peer} is taking over", ClientNetworkFailed;
    &[Starting, Prim, Restarting, RestartDelay],
        Evaluate, DAMAGED_PEER_HEALTHY => Some(SwitchoverStop),
        [StopApplication, StartTimer(Timer::Stop)],
        "a disk is damaged; {peer} is taking over", DiskDamaged;
];

/// Rows for a primary whose directory or volume another program has unmounted. That program may go
/// on to delete the mount point, so no automatic restart mounts it again.
const UNMOUNTED_ROWS: &[Row] = rows_of![
    &[Starting, Prim, Restarting, RestartDelay, Returning],
        Evaluate, UNMOUNTED_FAILOVER_READY => Some(SwitchoverStop),
        [RecordFailover, StopApplication, StartTimer(Timer::Stop)],
        "{unmounted}; {peer} is taking over", Unmounted;
    &[Starting, Alone, Prim, Restarting, RestartDelay, Returning],
        Evaluate, UNMOUNTED => Some(StoppingApplication),
        [StopApplication, StartTimer(Timer::Stop)], "{unmounted}; stopping", Unmounted;
    &[SwitchoverStop], AppStopped, UNMOUNTED_PEER_NOT_READY => Some(StoppingEngine),
        [RemoveAddresses, Quiesce, StartTimer(Timer::Quiesce)], "{unmounted}; stopping", Unmounted;
];

/// Rows for operator commands.
const COMMAND_ROWS: &[Row] = rows_of![
    &[Stopped], Start, ALWAYS => Some(Waiting), [], "started; looking for {peer}", Starting;

    &[Stopped], Stop, ALWAYS => None, [], "stopped by the operator", Stopped;
    &[Stopped], StopAll, ALWAYS => None, [], "stopped by the operator", Stopped;
    &[Waiting], Stop, ALWAYS => Some(Stopped), [], "stopped by the operator", Stopped;
    &[Waiting], StopAll, ALWAYS => Some(Stopped), [], "stopped by the operator", Stopped;
    &[AwaitingGrant], Stop, ALWAYS => Some(Stopped),
        [CancelPromotionRequest], "stopped by the operator", Stopped;
    &[AwaitingGrant], StopAll, ALWAYS => Some(Stopped),
        [CancelPromotionRequest], "stopped by the operator", Stopped;
    &[Joining, Second], Stop, ALWAYS => Some(Leaving),
        [CloseSession, StartTimer(Timer::Offer)],
        "stopping; {peer} continues without a secondary", Leaving;
    &[Joining, Second], StopAll, ALWAYS => Some(Leaving),
        [StartTimer(Timer::Stop)], "waiting for {peer} to stop", Leaving;
    &[Promoting], Stop, ALWAYS => Some(Fencing),
        [StopAcknowledging, RemoveAddresses, StopApplication, StartTimer(Timer::Stop)],
        "stopped by the operator", Stopping;
    &[Promoting], StopAll, ALWAYS => Some(Fencing),
        [StopAcknowledging, RemoveAddresses, StopApplication, StartTimer(Timer::Stop)],
        "stopped by the operator", Stopping;
    &[Prim, RestartDelay], Stop, PEER_READY => Some(SwitchoverStop),
        [StopApplication, StartTimer(Timer::Stop)],
        "stopped by the operator; {peer} is taking over", HandingOver;
    SERVING_PHASES, Stop, ALWAYS => Some(StoppingApplication),
        [StopApplication, StartTimer(Timer::Stop)], "stopped by the operator", Stopping;
    SERVING_PHASES, StopAll, ALWAYS => Some(StoppingApplication),
        [StopApplication, StartTimer(Timer::Stop)], "stopped by the operator", Stopping;
    &[Returning], Stop, ALWAYS => Some(StoppingEngine),
        [Quiesce, StartTimer(Timer::Quiesce)], "stopped by the operator", Stopping;
    &[Returning], StopAll, ALWAYS => Some(StoppingEngine),
        [Quiesce, StartTimer(Timer::Quiesce)], "stopped by the operator", Stopping;
    &[SwitchoverStop, SwitchoverDrain, SwitchoverOffer, Fencing], Stop, ALWAYS => None,
        [], "stopped by the operator", Stopping;
    &[SwitchoverStop, SwitchoverDrain, SwitchoverOffer, Fencing], StopAll, ALWAYS => None,
        [], "stopped by the operator", Stopping;

    &[Prim, RestartDelay], Swap, PEER_CONFIG_DIFFERS => None,
        [Refuse],
        "{peer} would run the module with a different configuration; run `understudy config apply`",
        OtherConfiguration;
    &[Prim, RestartDelay], Swap, PEER_UNHEALTHY => None,
        [Refuse],
        "{peer} is not healthy: its disk, replication engine or client network is suspect or has \
         failed; see `understudy status`",
        SwapNotReady;
    &[Prim, RestartDelay], Swap, ONLY_PEER_DAMAGED => None,
        [Refuse],
        "a disk of {peer} is damaged, so the module would move back",
        DiskDamaged;
    &[Prim, RestartDelay], Swap, PEER_READY => Some(SwitchoverStop),
        [StopApplication, StartTimer(Timer::Stop)], "switchover: stopping the application", Swap;
    &[Stopped, Waiting, AwaitingGrant, Promoting, Starting, Alone, Prim, Restarting, RestartDelay,
      Joining, Second, SwitchoverStop, SwitchoverDrain, SwitchoverOffer, Returning, Fencing,
      StoppingApplication, StoppingEngine, Leaving],
        Swap, ALWAYS => None,
        [Refuse],
        "a switchover needs a running primary and a secondary that is in sync and \
         ready to take over",
        SwapNotReady;

    &[Returning, RestartDelay], Restart, ALWAYS => Some(Starting),
        [StartApplication, StartTimer(Timer::Start)], "restart requested by the operator", Restart;
    &[Returning, RestartDelay], Reset, ALWAYS => Some(Starting),
        [StartApplication, StartTimer(Timer::Start)],
        "the failure count was reset; restarting the application", Restart;
    &[Alone, Prim], Restart, ALWAYS => Some(Restarting),
        [StopApplication, StartTimer(Timer::Stop)], "restart requested by the operator", Restart;

    &[Stopped, Waiting], Promote, NO_DATA_PEER_UNREADABLE => None,
        [Refuse],
        "this node has no data, and {peer} cannot read its copy; mount the disks on {peer}, or, \
         to start without that copy, shut {peer} down and repeat the command",
        PeerIneligible;
    &[Stopped, Waiting], Promote, ACCEPT_FIRST => Some(Promoting),
        [CreateSet, FencePeer, PromoteEngine],
        "first start: the operator chose this node's data", FirstStart;
    &[Alone, Prim], Promote, ACCEPT_SPLIT_SERVING => None,
        [OverrideQuorum], "the operator ended the split brain with this node's data", SplitAccepted;
    &[Stopped, Waiting, AwaitingGrant], Promote, PEER_IS_PRIMARY => None,
        [Refuse], "{peer} is primary; stop the module there, or use `understudy swap`", PeerServing;
    &[Joining, Second], Promote, ALWAYS => None,
        [Refuse],
        "this node is the secondary of {peer}; use `understudy swap`, \
         or stop the module there first",
        AlreadySecondary;
    &[Returning], Promote, ALWAYS => None,
        [Refuse],
        "this node is already primary; restart the application here, \
         or wait until {peer} is in sync and takes the primary role back",
        AlreadyPrimary;
    SERVING_PHASES, Promote, ALWAYS => None,
        [Refuse], "this node is already primary", AlreadyPrimary;
    &[Stopped], Promote, ALWAYS => None, [Refuse], "the module is stopped; start it first", Stopped;
    &[Waiting, AwaitingGrant], Promote, ACCEPT_MATCHES => Some(Promoting),
        [CancelPromotionRequest, OverrideQuorum, FencePeer, PromoteEngine],
        "promoted by the operator with --accept {accepted}", Accepted;
    &[Waiting], Promote, NO_ACCEPT_NEEDED => Some(AwaitingGrant),
        [Quiesce, crate::failover::Action::RequestPromotion],
        "promotion requested by the operator; {arbitrating} take over", Promoting;
    &[AwaitingGrant], Promote, NO_ACCEPT_NEEDED => None,
        [Refuse],
        "a promotion is already in progress and is waiting for the other node, \
         the quorum or fencing",
        AlreadyAwaitingGrant;
    &[Waiting, AwaitingGrant], Promote, PEER_ABSENT => None,
        [Refuse],
        "promoting this node may lose data: any writes that only {peer} has would be missing, \
         and both nodes would serve unless that server is switched off",
        AcceptRequired;
    &[Waiting, AwaitingGrant], Promote, ALWAYS => None,
        [Refuse], "promoting this node may lose data", AcceptRequired;
];

/// Rows for a primary, from its promotion until it stops serving.
const PRIMARY_ROWS: &[Row] = rows_of![
    // Self-fencing follows a fixed order: stop acknowledging, remove the addresses, fail pending
    // I/O, stop the application.
    PRIMARY_PHASES, Refused, ALWAYS => Some(Fencing),
        [StopAcknowledging, RemoveAddresses, FailRequests, RecordOutdated, StopApplication,
         StartTimer(Timer::Stop)],
        "giving up the primary role: {why}", Fenced;
    // An engine with a hung disk can neither record anything nor fail the requests that it is
    // executing, so the application can exit only if the engine is killed.
    PRIMARY_PHASES, SuspendTimeout, DISK_FAILED => Some(Fencing),
        [AbandonEngine, RemoveAddresses, KillApplication, StartTimer(Timer::Stop)],
        "giving up the primary role: {health}, and {peer} may have taken over", SuspendTimeout;
    PRIMARY_PHASES, Evaluate, SUPERSEDED_DISK_UNHEALTHY => Some(Fencing),
        [AbandonEngine, RemoveAddresses, RecordOutdated, KillApplication, StartTimer(Timer::Stop)],
        "{peer} has continued with newer data", Superseded;
    PRIMARY_PHASES, SuspendTimeout, DOUBTED => Some(Fencing),
        [StopAcknowledging, RemoveAddresses, FailRequests, StopApplication,
         StartTimer(Timer::Stop)],
        "giving up the primary role: {peer} may have taken over {doubt}", SuspendTimeout;
    PRIMARY_PHASES, SuspendTimeout, ALWAYS => Some(Fencing),
        [StopAcknowledging, RemoveAddresses, FailRequests, StopApplication,
         StartTimer(Timer::Stop)],
        "giving up the primary role: writes were suspended for too long without a response \
         from {arbiters}",
        SuspendTimeout;
    PRIMARY_PHASES, Evaluate, SUPERSEDED => Some(Fencing),
        [StopAcknowledging, RemoveAddresses, FailRequests, RecordOutdated, StopApplication,
         StartTimer(Timer::Stop)],
        "{peer} has continued with newer data", Superseded;
    &[Promoting], Evaluate, SUPERSEDED_NOT_OVERRIDDEN => Some(Fencing),
        [StopAcknowledging, RecordOutdated, StopApplication, StartTimer(Timer::Stop)],
        "{peer} has continued with newer data", Superseded;
    PRIMARY_PHASES, Evaluate, LOSES_SPLIT => Some(Fencing),
        [StopAcknowledging, RemoveAddresses, FailRequests, StopApplication,
         StartTimer(Timer::Stop)],
        "split brain: {peer} was the last primary and continues{conflict_copy}", SplitLost;
    &[Alone], Evaluate, BOTH_SERVE => None,
        [],
        "split brain: both nodes are primary; promote the node whose data you want to keep, \
         with --accept split",
        SplitServing;
    // The check may have begun to fail in an earlier phase, such as during the promotion.
    SERVING_PHASES, Evaluate, CHECK_FAILS_NO_MAINTENANCE => Some(Fencing),
        [RemoveAddresses, StopApplication, StartTimer(Timer::Stop)],
        "the check `{check}` is failing; the service is suspended", CheckWaits;
    &[Fencing], SuspendTimeout, DOUBTED => None,
        [FailRequests], "failing all writes: {peer} may have taken over {doubt}", SuspendTimeout;
    &[Fencing], AppStopped, STOP_REQUESTED => Some(Stopped),
        [StopEngine], "stopped: {why}", Stopped;
    &[Fencing], AppStopped, ALWAYS => Some(Waiting),
        [StopEngine], "the application is stopped", Fenced;
    // A process that waits for a suspended FUSE request cannot be killed, so fail those requests
    // first.
    &[Fencing], Timeout, ALWAYS => None,
        [FailRequests, KillApplication, StartTimer(Timer::Stop)],
        "the application did not stop in time; killing it", Killing;

    &[Promoting], EngineUp, ALWAYS => Some(Starting),
        [AddAddresses, StartApplication, StartTimer(Timer::Start)],
        "starting the application", StartingApplication;
    &[Promoting], EngineDied, HANDED_OVER => Some(Fencing),
        [RecordFailure, RecordFailover, Backoff, StopAcknowledging, RemoveAddresses,
         KillApplication, StartTimer(Timer::Stop)],
        "the replication engine failed to start: {why}", EngineFailed;
    &[Promoting], EngineDied, ALWAYS => Some(Fencing),
        [RecordFailure, Backoff, StopAcknowledging, RemoveAddresses, KillApplication,
         StartTimer(Timer::Stop)],
        "the replication engine failed to start: {why}", EngineFailed;

    // Without an engine nothing can write, so the peer may take over immediately.
    SERVING_PHASES, EngineDied, FAILOVER_READY => Some(SwitchoverOffer),
        [RecordFailure, RecordFailover, RemoveAddresses, KillApplication, Offer,
         StartTimer(Timer::Offer)],
        "the replication engine died ({why}); {peer} is taking over", EngineDied;
    // The last flush may fail on a damaged disk, but the peer has every acknowledged write.
    &[SwitchoverStop, SwitchoverDrain], EngineDied, DAMAGED_PEER_READY => Some(SwitchoverOffer),
        [RemoveAddresses, KillApplication, Offer, StartTimer(Timer::Offer)],
        "the replication engine did not stop cleanly ({why}); {peer} is taking over", DiskDamaged;
    PRIMARY_PHASES, EngineDied, ALWAYS => Some(Fencing),
        [RecordFailure, Backoff, StopAcknowledging, RemoveAddresses, KillApplication,
         StartTimer(Timer::Stop)],
        "the replication engine died: {why}", EngineDied;

    // The engine was asked to exit by a previous instance of the daemon.
    &[Starting, Alone, Prim, Restarting, RestartDelay, Returning],
        Quiesced, ALWAYS => Some(Fencing),
        [RemoveAddresses, KillApplication, StartTimer(Timer::Stop)],
        "the replication engine has exited", EngineExited;

    &[Starting], AppStarted, IN_SYNC => Some(Prim),
        [StartTimer(Timer::Settle)], "the application is running, in sync with {peer}", InSync;
    &[Starting], AppStarted, ALWAYS => Some(Alone),
        [], "the application is running without a secondary", Alone;
    &[Starting], Timeout, RESTART_LEFT => Some(Restarting),
        [RecordFailure, StopApplication, StartTimer(Timer::Stop)],
        "the application did not start in time; restarting it", Restart;
    &[Starting], Timeout, FAILOVER_MAY_HELP => Some(SwitchoverStop),
        [RecordFailure, RecordFailover, StopApplication, StartTimer(Timer::Stop)],
        "the application repeatedly did not start in time; {peer} is taking over",
        ApplicationFailed;
    &[Starting], Timeout, MAY_RETURN => Some(SwitchoverStop),
        [RecordFailure, RecordFailover, StopApplication, StartTimer(Timer::Stop)],
        "the application repeatedly did not start in time; moving it back to {peer} once that \
         node is in sync",
        StartFailed;
    &[Starting], Timeout, ALWAYS => Some(Restarting),
        [RecordFailure, StopApplication, StartTimer(Timer::Stop)],
        "the application repeatedly did not start in time; retrying on this node", Exhausted;
    &[Starting, Alone, Prim], AppFailed, RESTART_LEFT => Some(Restarting),
        [RecordFailure, StopApplication, StartTimer(Timer::Stop)],
        "the application failed ({why}); restarting it in place", Restart;
    &[Starting, Prim], AppFailed, FAILOVER_MAY_HELP => Some(SwitchoverStop),
        [RecordFailure, RecordFailover, StopApplication, StartTimer(Timer::Stop)],
        "the application failed too often ({why}); {peer} is taking over", ApplicationFailed;
    &[Starting, Alone], AppFailed, MAY_RETURN => Some(SwitchoverStop),
        [RecordFailure, RecordFailover, StopApplication, StartTimer(Timer::Stop)],
        "the application failed too often ({why}); moving it back to {peer} once that \
         node is in sync",
        StartFailed;
    // The node stays primary, so that replication continues and a retry needs no promotion.
    &[Starting, Alone, Prim], AppFailed, ALWAYS => Some(Restarting),
        [RecordFailure, StopApplication, StartTimer(Timer::Stop)],
        "the application failed too often ({why}); retrying on this node", Exhausted;
    &[Prim, Starting], CheckFailover, FAILOVER_MAY_HELP => Some(SwitchoverStop),
        [RecordFailover, StopApplication, StartTimer(Timer::Stop)],
        "the check `{check}` failed; {peer} is taking over", CheckFailover;
    &[Alone, Prim, Starting], CheckFailover, RESTART_LEFT => Some(Restarting),
        [RecordFailure, StopApplication, StartTimer(Timer::Stop)],
        "the check `{check}` failed, and {peer} is not ready or has failed too; \
         restarting the application in place",
        Restart;
    &[Alone, Starting], CheckFailover, MAY_RETURN => Some(SwitchoverStop),
        [RecordFailure, RecordFailover, StopApplication, StartTimer(Timer::Stop)],
        "the check `{check}` failed too often; returning the application to {peer} once that \
         node is in sync",
        StartFailed;
    &[Alone, Prim, Starting], CheckFailover, ALWAYS => Some(Restarting),
        [RecordFailure, StopApplication, StartTimer(Timer::Stop)],
        "the check `{check}` failed too often; retrying on this node", Exhausted;
    &[Alone, Prim, Starting], CheckStop, ALWAYS => Some(StoppingApplication),
        [StopApplication, StartTimer(Timer::Stop)],
        "the check `{check}` failed; stopping", CheckStop;
    &[Restarting], AppStopped, EXHAUSTED_PAUSE_DUE => Some(RestartDelay),
        [StartTimer(Timer::RestartDelay)],
        "the application failed too often ({trouble}); retrying after {pause} s", Exhausted;
    &[Restarting], AppStopped, PAUSE_DUE => Some(RestartDelay),
        [StartTimer(Timer::RestartDelay)],
        "the application failed again ({why}); restarting it in {pause} s", RestartPause;
    &[Restarting], AppStopped, ALWAYS => Some(Starting),
        [StartApplication, StartTimer(Timer::Start)],
        "restarting the application", StartingApplication;
    // The service is down, so the peer need not wait for the next attempt on this node to fail.
    &[RestartDelay], Evaluate, EXHAUSTED_FAILOVER_MAY_HELP => Some(SwitchoverStop),
        [RecordFailover, StopApplication, StartTimer(Timer::Stop)],
        "the application failed too often ({trouble}); {peer} is taking over", ApplicationFailed;
    &[RestartDelay], Timeout, ALWAYS => Some(Starting),
        [StartApplication, StartTimer(Timer::Start)],
        "restarting the application", StartingApplication;
    &[Restarting], Timeout, ALWAYS => None,
        [KillApplication, StartTimer(Timer::Stop)],
        "the application did not stop in time; killing it", Killing;

    &[Alone], InSync, ALWAYS => Some(Prim),
        [StartTimer(Timer::Settle)], "in sync with {peer}", InSync;
    &[Prim], Suspended, ALWAYS => None,
        [],
        "{peer} is lost ({why}); writes are suspended while {arbitrating} continue alone",
        Suspended;
    &[Prim], FenceFailed, ALWAYS => None,
        [], "writes are suspended because fencing {peer} failed: {why}", FenceFailed;
    &[Prim], InSync, ALWAYS => None, [], "in sync with {peer}", InSync;
    &[Prim], Degraded, ALWAYS => Some(Alone),
        [], "continuing degraded without {peer}: {why}", Degraded;
    &[Prim], Timeout, PREFERRED_READY => None,
        [ProbeSecondary, StartTimer(Timer::Settle)], "in sync with {peer}", InSync;
    &[Prim], SecondaryProbed, PREFERRED_READY => Some(SwitchoverStop),
        [StopApplication, StartTimer(Timer::Stop)],
        "failing back to {peer}, the preferred node", Failback;
    &[Prim], Timeout, ALWAYS => None, [StartTimer(Timer::Settle)], "in sync with {peer}", InSync;
];

/// Rows for a switchover and for a clean shutdown. A switchover can be aborted until the peer has
/// recorded that it takes over and this node has recorded that it yields.
const HANDOVER_ROWS: &[Row] = rows_of![
    // After a switchover to this node, the application keeps failing. It returns to the peer as
    // soon as the peer is in sync. The peer may never be, so the application is also retried here.
    &[SwitchoverStop], AppStopped, RETURN_DUE => Some(Returning),
        [RemoveAddresses, StartTimer(Timer::Retry)],
        "waiting for {peer} to be in sync and take the application back", Returning;
    &[Returning], Evaluate, PEER_READY => Some(SwitchoverDrain),
        [Quiesce, StartTimer(Timer::Quiesce)],
        "{peer} is in sync and is taking the application back", HandingBack;
    &[Returning], Timeout, ALWAYS => Some(Starting),
        [StartApplication, StartTimer(Timer::Start)],
        "{peer} has not taken the application back; restarting it on this node", Restart;
    &[SwitchoverStop], AppStopped, HANDOVER_ABORTED => Some(Starting),
        [StartApplication, StartTimer(Timer::Start)],
        "switchover aborted: {peer} is no longer ready; restarting the application on this node",
        HandoverAborted;
    &[SwitchoverStop], AppStopped, ONLY_PEER_UNHEALTHY => Some(Starting),
        [StartApplication, StartTimer(Timer::Start)],
        "switchover aborted: {peer} is no longer healthy; restarting the application on this node",
        HandoverAborted;
    &[SwitchoverStop], AppStopped, ALWAYS => Some(SwitchoverDrain),
        [RemoveAddresses, Quiesce, StartTimer(Timer::Quiesce)],
        "flushing the last writes to both disks", Quiescing;
    &[SwitchoverStop], Timeout, ALWAYS => None,
        [KillApplication, StartTimer(Timer::Stop)],
        "the application did not stop in time; killing it", Killing;
    &[SwitchoverDrain], Quiesced, ALWAYS => Some(SwitchoverOffer),
        [Offer, StartTimer(Timer::Offer)], "primary role offered to {peer}", Offered;
    &[SwitchoverDrain], Timeout, ALWAYS => Some(Fencing),
        [RemoveAddresses, KillApplication, StartTimer(Timer::Stop)],
        "switchover aborted: the replication engine did not stop in time", HandoverAborted;
    &[SwitchoverOffer], Consented, STOP_REQUESTED => Some(Stopped),
        [StopEngine], "stopped; {peer} is taking over", Stopped;
    &[SwitchoverOffer], Consented, ALWAYS => Some(Waiting),
        [StopEngine, DeferPromotion], "handed over to {peer}", HandedOver;
    &[SwitchoverOffer], Evaluate, SUPERSEDED => Some(Waiting),
        [StopEngine], "handed over to {peer}", HandedOver;
    &[SwitchoverOffer], Timeout, STOP_REQUESTED => Some(Stopped),
        [StopEngine], "stopped; {peer} did not take over", Stopped;
    &[SwitchoverOffer], Timeout, ALWAYS => Some(Waiting),
        [StopEngine], "{peer} did not take over", HandoverAborted;

    &[StoppingApplication], AppStopped, ALWAYS => Some(StoppingEngine),
        [RemoveAddresses, Quiesce, StartTimer(Timer::Quiesce)],
        "flushing the last writes to disk", Quiescing;
    &[StoppingApplication], Timeout, ALWAYS => None,
        [KillApplication, StartTimer(Timer::Stop)],
        "the application did not stop in time; killing it", Killing;
    &[StoppingEngine], Quiesced, GAVE_UP => Some(Stopped),
        [StopEngine], "stopped after a failure: {trouble}", GaveUp;
    &[StoppingEngine], EngineDied, GAVE_UP => Some(Stopped),
        [StopEngine], "stopped after a failure: {trouble}", GaveUp;
    &[StoppingEngine], SuspendTimeout, GAVE_UP => Some(Stopped),
        [StopEngine], "stopped after a failure: {trouble}", GaveUp;
    &[StoppingEngine], Timeout, GAVE_UP => Some(Stopped),
        [StopEngine], "stopped after a failure: {trouble}", GaveUp;
    &[StoppingEngine], Quiesced, ALWAYS => Some(Stopped), [StopEngine], "stopped", Stopped;
    &[StoppingEngine], Refused, ALWAYS => Some(Stopped),
        [RecordOutdated, StopEngine], "stopped: {why}", Stopped;
    &[StoppingEngine], EngineDied, ALWAYS => Some(Stopped), [StopEngine], "stopped", Stopped;
    &[StoppingEngine], SuspendTimeout, ALWAYS => Some(Stopped),
        [StopEngine], "stopped without a response from {arbiters}", Stopped;
    &[StoppingEngine], Timeout, ALWAYS => Some(Stopped),
        [StopEngine], "stopped; the replication engine did not exit in time", Stopped;
];

const SECONDARY_ROWS: &[Row] = rows_of![
    &[Joining], InSync, ALWAYS => Some(Second), [], "in sync with {peer}", InSync;
    &[Second], ReplicationLost, ALWAYS => Some(Joining),
        [], "the replication connection to {peer} has closed", ReplicationLost;
    // After consenting to the primary continuing alone, the secondary's engine has closed its
    // replication session permanently. A new engine is needed to replicate again.
    SECONDARY_PHASES, Consented, ALWAYS => Some(Waiting),
        [StopEngine], "yielded to {peer}, which continues as primary", Yielded;
    SECONDARY_PHASES, EngineDied, ALWAYS => Some(Waiting),
        [StopEngine, Backoff], "the replication engine died: {why}", EngineDied;
    SECONDARY_PHASES, Quiesced, ALWAYS => Some(Waiting),
        [StopEngine], "the replication engine has exited", EngineExited;
    &[Joining], SessionRefused, ALWAYS => Some(Waiting),
        [StopEngine, Backoff], "cannot replicate from {peer}: {why}", ReplicationRefused;
    SECONDARY_PHASES, Evaluate, ALL_LOST_MAY_PROMOTE => Some(AwaitingGrant),
        [Quiesce, RequestPromotion], "{peer} is lost; {arbitrating} take over", AwaitingGrant;
    SECONDARY_PHASES, Evaluate, ALL_LOST => Some(Waiting), [StopEngine], "{peer} is lost", PeerLost;
    &[Joining], Evaluate, IDLE_LOCAL_ELECTED => Some(AwaitingGrant),
        [Quiesce, RequestPromotion], "taking over from {peer}", TakingOver;
    // There is no primary to replicate from. Return to `Waiting`, in which the node reports why it
    // is not serving and can be promoted.
    &[Joining], Evaluate, IDLE => Some(Waiting),
        [StopEngine], "{peer} is no longer primary", PeerIdle;

    &[Leaving], Consented, ALWAYS => Some(Stopped),
        [StopEngine], "stopped; {peer} continues without a secondary", Stopped;
    &[Leaving], PeerClean, ALWAYS => Some(Stopped),
        [StopEngine], "stopped; both replicas are identical and clean", Stopped;
    &[Leaving], EngineDied, ALWAYS => Some(Stopped), [StopEngine], "stopped", Stopped;
    // This secondary is stopping, and its primary is already degraded, stopped or lost. The primary
    // will neither announce a clean shutdown nor ask for consent, so there is nothing to wait for.
    &[Leaving], Evaluate, PEER_DONE => Some(Stopped),
        [StopEngine], "stopped; the replication connection to {peer} is closed", Stopped;
    &[Leaving], Timeout, ALWAYS => Some(Stopped),
        [StopEngine], "stopped; {peer} did not respond", Stopped;
];

/// Rows for a node that is determining its role or requesting promotion.
const WAIT_ROWS: &[Row] = rows_of![
    &[Waiting], Evaluate, BACKING_OFF => None,
        [], "pausing briefly before trying to become primary or secondary", Backoff;
    &[Waiting], CheckWait, ALWAYS => None,
        [], "the check `{check}` is failing; the service is suspended", CheckWaits;
    &[Waiting], Evaluate, PEER_SERVES => Some(Joining),
        [StartSecondary], "replicating from {peer}", Joining;
    &[Waiting], Evaluate, PEER_SERVES_SPLIT => Some(Joining),
        [StartSecondaryWithConflictCopy],
        "split brain: {peer} is primary{conflict_copy}", SplitLost;
    &[Waiting], Evaluate, NO_LEADER_UNRELATED => None,
        [], "the data on this node and the data on {peer} have no common history", Unrelated;
    // Either the peer's report is out of date, or the peer steps down when it sees this node's.
    &[Waiting], Evaluate, PEER_SERVES_OLDER => None,
        [], "{peer} was primary with older data; waiting for its next report", PeerServing;
    &[Waiting], Evaluate, PEER_SERVES_OTHER => None,
        [],
        "{peer} is primary with data that differs from this node's; an operator must choose \
         which data to keep",
        Split;
    &[Waiting], Evaluate, CHECK_FAILS => None,
        [], "the check `{check}` is failing; the service is suspended", CheckWaits;
    &[Waiting], Evaluate, NO_LEADER_FIRST => None,
        [], "no initial data has been chosen yet", FirstStart;
    &[Waiting], Evaluate, NO_LEADER_SPLIT => None,
        [], "split brain: promote the node whose data you want to keep, with --accept split", Split;
    &[Waiting], Evaluate, UNMOUNTED_MAY_PROMOTE => Some(Stopped),
        [], "stopped after a failure: {unmounted}", GaveUp;
    &[Waiting], Evaluate, GIVES_ROLE_BACK => None,
        [], "this node has not mounted the data; giving the primary role back to {peer}",
        HandingBack;
    &[Waiting], Evaluate, COOLING_DOWN => None,
        [], "the application failed too often on this node", Exhausted;
    &[Waiting], Evaluate, LOCAL_ELECTED => Some(AwaitingGrant),
        [Quiesce, RequestPromotion],
        "elected primary; waiting for {peer} to confirm", AwaitingGrant;
    &[Waiting], Evaluate, CANNOT_TAKE_ROLE_BACK => None,
        [],
        "{peer} has not mounted the data, but may have acknowledged writes that this node lacks; \
         repair or start {peer}, or stop the module there and promote this node with \
         --accept outdated",
        PeerIneligible;
    &[Waiting], Evaluate, PEER_ELECTED => None,
        [], "waiting for {peer} to become primary", PeerElected;
    &[Waiting], Evaluate, NO_LEADER_UNWILLING => None,
        [],
        "{peer} may have newer data, but it is stopped, has failed too often or is missing a disk",
        PeerIneligible;
    &[Waiting], Evaluate, NO_LEADER_UNUSABLE => None,
        [],
        "neither node has a complete, up-to-date copy; to use the available data anyway, \
         run `understudy promote` on one node and add the --accept value that it reports",
        Unusable;
    &[Waiting], Evaluate, PEER_UNKNOWN => None, [], "looking for {peer}", AwaitingPeer;
    &[Waiting], Evaluate, LOST_INCONSISTENT => None,
        [],
        "the data is inconsistent after an unfinished resync or a change of disks; \
         waiting for {peer}",
        Inconsistent;
    &[Waiting], Evaluate, LOST_RESIGNED => None,
        [],
        "this node has given up the primary role, so {peer} may have continued; waiting for it",
        Outdated;
    &[Waiting], Evaluate, LOST_OUTDATED => None,
        [],
        "the data is outdated because {peer} continued without this node; waiting for it to return",
        Outdated;
    &[Waiting], Evaluate, LOST_LEASE_AT_PEER => None,
        [], "{peer} may have continued without this node; waiting for it to return", LeaseAtPeer;
    &[Waiting], Evaluate, LOST_BEHIND_WITNESS => None,
        [],
        "flushed writes may be missing, because this disk is older than the witness's last \
         checkpoint; waiting for {peer}",
        PowerCut;
    &[Waiting], Evaluate, LOST_POWER_CUT => None,
        [],
        "unflushed writes may be missing after a crash; waiting for {peer}, which may have them",
        PowerCut;
    &[Waiting], Evaluate, LOST_ARBITER_SUSPENDED => None,
        [],
        "waiting for {peer}, which may use other quorum or fencing settings than this node",
        ConsentNeeded;
    &[Waiting], Evaluate, LOST_CONSENT_NEEDED => None,
        [], "waiting for {peer}, which may have continued alone {doubt}", ConsentNeeded;
    &[Waiting], Evaluate, LOST_MAY_LAG => None,
        [],
        "{peer} is lost, and its last changes may be missing on this node; an operator must decide",
        MayLag;
    &[Waiting], Evaluate, LOST_FAILOVER_OFF => None,
        [], "{peer} is lost, and automatic failover is off", FailoverOff;
    &[Waiting], Evaluate, LOST_SECONDARY => None,
        [],
        "this node was the secondary when it last ran, and {peer} may have continued without it; \
         waiting for that node",
        AwaitingPrimary;
    &[Waiting], Evaluate, LOST_MAY_PROMOTE => Some(AwaitingGrant),
        [Quiesce, RequestPromotion], "{peer} is lost; {arbitrating} take over", AwaitingGrant;

    &[AwaitingGrant], Granted, ALWAYS => Some(Promoting),
        [FencePeer, PromoteEngine], "promotion granted; becoming primary", Promoting;
    &[AwaitingGrant], Refused, ALWAYS => Some(Waiting),
        [CancelPromotionRequest, RecordOutdated, DeferPromotion],
        "promotion refused: {why}", Refused;
    // A timeout does not mean that the peer has won, so the data is not recorded as outdated.
    &[AwaitingGrant], SuspendTimeout, ALWAYS => Some(Waiting),
        [CancelPromotionRequest, DeferPromotion],
        "{quorum} is unreachable; retrying shortly", QuorumQueryFailed;
    &[AwaitingGrant], FenceFailed, ALWAYS => None,
        [], "the promotion is waiting because fencing {peer} failed: {why}", FenceFailed;
    // Recording the promotion intent rereads the replica's metadata file. That can reveal that the
    // page cache was lost, and with it any acknowledged writes that were not flushed.
    &[AwaitingGrant], Evaluate, LOST_POWER_CUT => Some(Waiting),
        [CancelPromotionRequest],
        "unflushed writes may be missing here, and {peer} may have them", PowerCut;
    &[AwaitingGrant], Evaluate, NO_LEADER_UNWILLING => Some(Waiting),
        [CancelPromotionRequest],
        "{peer} may have newer data, but it is stopped, has failed too often or is missing a disk",
        PeerIneligible;
    &[AwaitingGrant], Evaluate, LOST_ARBITER_SUSPENDED => Some(Waiting),
        [CancelPromotionRequest], "{peer} is lost", PeerLost;
    &[AwaitingGrant], Evaluate, LOST_OUTDATED => Some(Waiting),
        [CancelPromotionRequest], "{peer} is lost", Outdated;
    &[AwaitingGrant], Evaluate, LOST_LEASE_AT_PEER => Some(Waiting),
        [CancelPromotionRequest], "{peer} is lost", PeerLost;
    &[AwaitingGrant], Evaluate, LOST_CONSENT_NEEDED => Some(Waiting),
        [CancelPromotionRequest], "{peer} is lost", PeerLost;
    // Back off after yielding, because the peer is about to become primary and must not see a
    // competing request.
    &[AwaitingGrant], Consented, ALWAYS => Some(Waiting),
        [CancelPromotionRequest, DeferPromotion],
        "yielded to {peer}, which continues as primary", Yielded;
    &[AwaitingGrant], Evaluate, CHECK_FAILS => Some(Waiting),
        [CancelPromotionRequest],
        "the check `{check}` is failing; the service is suspended", CheckWaits;
    &[AwaitingGrant], Evaluate, PEER_SERVES => Some(Waiting),
        [CancelPromotionRequest], "{peer} is primary", PeerServing;
    // A witness without a record never decides, and the request would hide the split brain.
    &[AwaitingGrant], Evaluate, NO_LEADER_SPLIT => Some(Waiting),
        [CancelPromotionRequest], "{peer} is back, and its data has diverged", Split;
    &[AwaitingGrant], Evaluate, PEER_SERVES_OTHER => Some(Waiting),
        [CancelPromotionRequest], "{peer} is primary", PeerServing;
    &[AwaitingGrant], Evaluate, PEER_ELECTED_NOT_YIELDED => Some(Waiting),
        [CancelPromotionRequest], "{peer} is back and will become primary", PeerElected;
];

/// Returns all rows, in order.
pub fn build_transition_table() -> Vec<Row> {
    [
        FINAL_STOP_ROWS,
        NODE_MAINTENANCE_ROWS,
        REPLACED_ROWS,
        UNAVAILABLE_ROWS,
        MAINTENANCE_COMMAND_ROWS,
        COMMAND_ROWS,
        PRIMARY_ROWS,
        UNMOUNTED_ROWS,
        MAINTENANCE_ROWS,
        HANDOVER_ROWS,
        HEALTH_ROWS,
        SECONDARY_ROWS,
        WAIT_ROWS,
    ]
    .concat()
}

/// Renders `docs/internals/failover.md`. A test checks that the file is up to date.
pub fn render_transition_table_markdown(rows: &[Row]) -> String {
    let mut text = String::from(DOCUMENT_HEADER);
    text.push_str("## Phases\n\n| phase | state |\n|---|---|\n");
    for phase in Phase::ALL {
        let (degraded, synced) = (phase.state(false), phase.state(true));
        let state = if degraded == synced {
            degraded.to_string()
        } else {
            format!("{degraded} or {synced}")
        };
        let _ = writeln!(text, "| {phase:?} | {state} |");
    }
    text.push_str("\n## Transitions\n\n| from | to | reason codes |\n|---|---|---|\n");
    let mut edges: BTreeMap<(Phase, Phase), Vec<&str>> = BTreeMap::new();
    for row in rows {
        for from in row.from {
            let Some(to) = row.to else { continue };
            let labels = edges.entry((*from, to)).or_default();
            let label = row.code.into();
            if !labels.contains(&label) {
                labels.push(label);
            }
        }
    }
    for ((from, to), labels) in edges {
        let _ = writeln!(text, "| {from:?} | {to:?} | `{}` |", labels.join("`, `"));
    }
    text.push_str(
        "\n\
         ## Rules\n\
         \n\
         The first matching row is taken. A row with the event “(no event)” is taken whenever \
         its condition holds.\n\
         \n",
    );
    text.push_str(
        "| phase | event | condition | next | actions | reason | code |\n\
         |---|---|---|---|---|---|---|\n",
    );
    for row in rows {
        let from = if row.from.len() == Phase::ALL.len() {
            "any".to_owned()
        } else {
            join_with_commas(row.from.iter().map(|phase| format!("{phase:?}")))
        };
        let to = row.to.map_or("–".to_owned(), |phase| format!("{phase:?}"));
        let actions = join_with_commas(row.actions.iter().map(|action| action.label().to_owned()));
        let (on, when, because, code) =
            (row.on.label(), row.when.description, row.because, row.code);
        let _ = writeln!(
            text,
            "| {from} | {on} | {when} | {to} | {actions} | {because} | `{code}` |"
        );
    }
    text
}

fn join_with_commas(items: impl Iterator<Item = String>) -> String {
    items.collect::<Vec<_>>().join(", ")
}

const DOCUMENT_HEADER: &str = "# The failover state machine

This page describes how one node manages one mirror module. It is generated from the table in
`cluster/core/src/failover/table.rs`. Run `UNDERSTUDY_BLESS=1 tests/run --quick document` to
regenerate it.

Each phase maps to a module state that `understudy status` shows. A node starts in \
`Stopped`. In phase
`AwaitingGrant`, the node has recorded its intent on disk and is waiting for a grant from \
its peer or the
quorum. The daemon decides only on promotion. A primary's
engine requests its own grant when it loses the secondary.

";
