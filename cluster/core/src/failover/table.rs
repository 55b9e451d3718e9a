//! The failover transition table, and its rendering as a document.
//!
//! Rows are tried from top to bottom, and the first one whose phase, event and guard match is
//! taken. A row on `Evaluate` is taken whenever its guard holds. A row without a target phase
//! changes only the reason and runs its actions.

use super::Phase::{
    self, Alone, Asking, Fencing, HandOffer, HandSeal, HandStop, Joining, Leaving, Pausing, Prim,
    Promoting, Restarting, Returning, Second, Starting, StopApp, StopSeal, Stopped, Waiting,
};
use super::event::Action::{
    self, AddAddresses, Backoff, CancelPromotionRequest, CloseSession, CreateSet, FailRequests,
    FencePeer, KillApplication, Offer, OverrideQuorum, PromoteEngine, Quiesce, RecordFailure,
    RecordOutdated, Refuse, RemoveAddresses, RequestPromotion, StartApplication, StartSecondary,
    StartSecondaryWithConflictCopy, StartTimer, StopAcknowledging, StopApplication, StopEngine,
    ThenStop,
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
    /// `{accepted}`, `{required}`, `{pause}`, `{check}`, `{trouble}`, `{unavailable}` and
    /// `{replaced}` are substituted.
    pub because: &'static str,
    /// The stable reason code.
    pub code: &'static str,
}

macro_rules! rows_of {
    ($($from:expr, $on:ident, $when:ident => $to:expr, [$($action:expr),* $(,)?], $because:literal, $code:literal;)*) => {
        &[$($crate::failover::table::Row {
            from: $from,
            on: $crate::failover::event::Trigger::$on,
            when: $crate::failover::view::$when,
            to: $to,
            actions: &[$($action),*],
            because: $because,
            code: $code,
        }),*]
    };
}
/// The phases in which the application is running or about to run.
const SERVING_PHASES: &[Phase] = &[Starting, Alone, Prim, Restarting, Pausing];
/// The phases in which the primary's engine accepts operations.
const PRIMARY_PHASES: &[Phase] = &[
    Starting, Alone, Prim, Restarting, Pausing, HandStop, HandSeal, Returning, StopApp,
];
const SECONDARY_PHASES: &[Phase] = &[Joining, Second];

/// Rows for a server that has been replaced by another one. It serves nothing, and its data is
/// never used.
const REPLACED_ROWS: &[Row] = rows_of![
    PRIMARY_PHASES, Evaluate, REPLACED => Some(Fencing), [StopAcknowledging, RemoveAddresses, FailRequests, RecordOutdated, StopApplication, StartTimer(Timer::Stop)],
        "{replaced}", "replaced";
    &[Promoting], Evaluate, REPLACED => Some(Fencing), [StopAcknowledging, RecordOutdated, StopApplication, StartTimer(Timer::Stop)], "{replaced}", "replaced";
    &[Joining, Second], Evaluate, REPLACED => Some(Waiting), [StopEngine, RecordOutdated], "{replaced}", "replaced";
    &[Asking], Evaluate, REPLACED => Some(Waiting), [CancelPromotionRequest, RecordOutdated], "{replaced}", "replaced";
    &[Waiting], Evaluate, REPLACED => None, [], "{replaced}", "replaced";
    &[Stopped, Waiting, Asking], Promote, REPLACED => None, [Refuse], "{replaced}", "replaced";
];

/// Rows for a node with a missing or failed disk. It records nothing about its data, and becomes
/// neither primary nor secondary until the disk is back.
const UNAVAILABLE_ROWS: &[Row] = rows_of![
    &[Waiting], Evaluate, UNAVAILABLE => None, [], "{unavailable}", "directory_unavailable";
    &[Asking], Evaluate, UNAVAILABLE => Some(Waiting), [CancelPromotionRequest], "{unavailable}", "directory_unavailable";
    &[Stopped, Waiting, Asking], Promote, UNAVAILABLE => None, [Refuse], "{unavailable}", "directory_unavailable";
];

/// Rows for operator commands.
const COMMAND_ROWS: &[Row] = rows_of![
    &[Stopped], Start, ALWAYS => Some(Waiting), [], "started; looking for {peer}", "starting";

    &[Stopped], Stop, ALWAYS => None, [], "stopped by the operator", "stopped";
    &[Stopped], StopAll, ALWAYS => None, [], "stopped by the operator", "stopped";
    &[Waiting], Stop, ALWAYS => Some(Stopped), [], "stopped by the operator", "stopped";
    &[Waiting], StopAll, ALWAYS => Some(Stopped), [], "stopped by the operator", "stopped";
    &[Asking], Stop, ALWAYS => Some(Stopped), [CancelPromotionRequest], "stopped by the operator", "stopped";
    &[Asking], StopAll, ALWAYS => Some(Stopped), [CancelPromotionRequest], "stopped by the operator", "stopped";
    &[Joining, Second], Stop, ALWAYS => Some(Leaving), [CloseSession, StartTimer(Timer::Offer)], "stopping; {peer} continues without a secondary", "leaving";
    &[Joining, Second], StopAll, ALWAYS => Some(Leaving), [StartTimer(Timer::Stop)], "waiting for {peer} to stop", "leaving";
    &[Promoting], Stop, ALWAYS => Some(Fencing), [ThenStop, StopAcknowledging, RemoveAddresses, StopApplication, StartTimer(Timer::Stop)],
        "stopped by the operator", "stopping";
    &[Promoting], StopAll, ALWAYS => Some(Fencing), [ThenStop, StopAcknowledging, RemoveAddresses, StopApplication, StartTimer(Timer::Stop)],
        "stopped by the operator", "stopping";
    &[Prim, Pausing], Stop, PEER_READY => Some(HandStop), [ThenStop, StopApplication, StartTimer(Timer::Stop)],
        "stopped by the operator; {peer} is taking over", "handing_over";
    SERVING_PHASES, Stop, ALWAYS => Some(StopApp), [StopApplication, StartTimer(Timer::Stop)], "stopped by the operator", "stopping";
    SERVING_PHASES, StopAll, ALWAYS => Some(StopApp), [StopApplication, StartTimer(Timer::Stop)], "stopped by the operator", "stopping";
    &[Returning], Stop, ALWAYS => Some(StopSeal), [Quiesce, StartTimer(Timer::Quiesce)], "stopped by the operator", "stopping";
    &[Returning], StopAll, ALWAYS => Some(StopSeal), [Quiesce, StartTimer(Timer::Quiesce)], "stopped by the operator", "stopping";
    &[HandStop, HandSeal, HandOffer, Fencing], Stop, ALWAYS => None, [ThenStop], "stopped by the operator", "stopping";
    &[HandStop, HandSeal, HandOffer, Fencing], StopAll, ALWAYS => None, [ThenStop], "stopped by the operator", "stopping";

    &[Prim, Pausing], Swap, PEER_CONFIG_DIFFERS => None, [Refuse],
        "{peer} would run the module with a different configuration; on {peer}, stop the module, \
         run `understudy reload`, and start the module again",
        "other_configuration";
    &[Prim, Pausing], Swap, PEER_READY => Some(HandStop), [StopApplication, StartTimer(Timer::Stop)], "switchover: stopping the application", "swap";
    &[Stopped, Waiting, Asking, Promoting, Starting, Alone, Prim, Restarting, Pausing, Joining, Second, HandStop, HandSeal, HandOffer, Returning, Fencing,
        StopApp, StopSeal, Leaving],
        Swap, ALWAYS => None, [Refuse], "a switchover needs a running primary and a secondary that is in sync and ready to take over", "swap_not_ready";

    &[Returning, Pausing], Restart, ALWAYS => Some(Starting), [StartApplication, StartTimer(Timer::Start)], "restart requested by the operator", "restart";
    &[Alone, Prim], Restart, ALWAYS => Some(Restarting), [StopApplication, StartTimer(Timer::Stop)], "restart requested by the operator", "restart";

    &[Stopped, Waiting], Promote, ACCEPT_FIRST => Some(Promoting), [CreateSet, FencePeer, PromoteEngine],
        "first start: the operator chose this node's data", "first_start";
    &[Alone, Prim], Promote, ACCEPT_SPLIT_SERVING => None, [OverrideQuorum], "split brain: the operator chose this node's data", "split_accepted";
    &[Stopped, Waiting, Asking], Promote, PEER_IS_PRIMARY => None, [Refuse], "{peer} is primary; stop the module there, or use `understudy swap`", "peer_serves";
    &[Joining, Second], Promote, ALWAYS => None, [Refuse], "this node is the secondary of {peer}; use `understudy swap`, or stop the module \
         there first", "follows";
    &[Returning], Promote, ALWAYS => None, [Refuse], "this node is already primary; restart the application here, or wait until {peer} is in sync and takes the primary role back", "serves";
    SERVING_PHASES, Promote, ALWAYS => None, [Refuse], "this node is already primary", "serves";
    &[Stopped], Promote, ALWAYS => None, [Refuse], "the module is stopped; start it first", "stopped";
    &[Waiting, Asking], Promote, ACCEPT_MATCHES => Some(Promoting), [CancelPromotionRequest, OverrideQuorum, FencePeer, PromoteEngine],
        "promoted by the operator with --accept {accepted}", "accepted";
    &[Waiting], Promote, NO_ACCEPT_NEEDED => Some(Asking), [Quiesce, crate::failover::Action::RequestPromotion],
        "promotion requested by the operator; {arbitrating} take over", "promoting";
    &[Asking], Promote, NO_ACCEPT_NEEDED => None, [Refuse], "a promotion is already in progress and is waiting for the other node, the quorum or fencing", "already_asking";
    &[Waiting, Asking], Promote, ALWAYS => None, [Refuse], "promoting this node may lose data", "word_needed";
];

/// Rows for a primary, from its promotion until it stops serving.
const PRIMARY_ROWS: &[Row] = rows_of![
    // Self-fencing follows a fixed order: stop acknowledging, remove the addresses, fail pending
    // I/O, stop the application.
    PRIMARY_PHASES, Refused, ALWAYS => Some(Fencing), [StopAcknowledging, RemoveAddresses, FailRequests, RecordOutdated, StopApplication, StartTimer(Timer::Stop)],
        "giving up the primary role: {why}", "fenced";
    PRIMARY_PHASES, SuspendTimeout, ALWAYS => Some(Fencing), [StopAcknowledging, RemoveAddresses, FailRequests, StopApplication, StartTimer(Timer::Stop)],
        "giving up the primary role: writes were suspended for too long without a response from \
         {arbiters}", "held_too_long";
    PRIMARY_PHASES, Evaluate, SUPERSEDED => Some(Fencing), [StopAcknowledging, RemoveAddresses, FailRequests, RecordOutdated, StopApplication, StartTimer(Timer::Stop)],
        "{peer} has continued with newer data", "superseded";
    &[Promoting], Evaluate, SUPERSEDED => Some(Fencing), [StopAcknowledging, RecordOutdated, StopApplication, StartTimer(Timer::Stop)],
        "{peer} has continued with newer data", "superseded";
    PRIMARY_PHASES, Evaluate, LOSES_SPLIT => Some(Fencing), [StopAcknowledging, RemoveAddresses, FailRequests, StopApplication, StartTimer(Timer::Stop)],
        "split brain: {peer} was the last primary and continues; local changes are preserved as \
         a conflict copy", "split_lost";
    &[Alone], Evaluate, BOTH_SERVE => None, [], "split brain: both nodes are primary; promote the node whose data you want to keep, with --accept split", "split_serving";
    SERVING_PHASES, CheckWait, ALWAYS => Some(Fencing), [RemoveAddresses, StopApplication, StartTimer(Timer::Stop)],
        "the check `{check}` is failing; the service is suspended", "check_waits";
    &[Fencing], AppStopped, EXHAUSTED_HERE => Some(Stopped), [StopEngine], "stopped after a failure: {trouble}", "gave_up";
    &[Fencing], AppStopped, STOP_DUE => Some(Stopped), [StopEngine], "stopped: {why}", "stopped";
    &[Fencing], AppStopped, ALWAYS => Some(Waiting), [StopEngine], "the application is stopped", "fenced";
    // A process that waits for a suspended FUSE request cannot be killed, so fail those requests
    // first.
    &[Fencing], Timeout, ALWAYS => None, [FailRequests, KillApplication, StartTimer(Timer::Stop)], "the application did not stop in time; killing it", "killing";

    &[Promoting], EngineUp, ALWAYS => Some(Starting), [AddAddresses, StartApplication, StartTimer(Timer::Start)], "starting the application", "starting_application";
    &[Promoting], EngineDied, ALWAYS => Some(Fencing), [RecordFailure, Backoff, StopAcknowledging, RemoveAddresses, KillApplication, StartTimer(Timer::Stop)],
        "the replication engine failed to start: {why}", "engine_failed";

    // Without an engine nothing can write, so the peer may take over immediately.
    SERVING_PHASES, EngineDied, FAILOVER_READY => Some(HandOffer), [RecordFailure, RemoveAddresses, KillApplication, Offer, StartTimer(Timer::Offer)],
        "the replication engine died ({why}); {peer} is taking over", "engine_died";
    PRIMARY_PHASES, EngineDied, ALWAYS => Some(Fencing), [RecordFailure, Backoff, StopAcknowledging, RemoveAddresses, KillApplication, StartTimer(Timer::Stop)],
        "the replication engine died: {why}", "engine_died";

    // The engine was asked to exit by a previous instance of the daemon.
    &[Starting, Alone, Prim, Restarting, Pausing, Returning], Quiesced, ALWAYS => Some(Fencing), [RemoveAddresses, KillApplication, StartTimer(Timer::Stop)], "the replication engine has exited", "engine_ended";

    &[Starting], AppStarted, IN_SYNC => Some(Prim), [StartTimer(Timer::Settle)], "the application is running, in sync with {peer}", "in_sync";
    &[Starting], AppStarted, ALWAYS => Some(Alone), [], "the application is running without a secondary", "alone";
    &[Starting], Timeout, RESTART_LEFT => Some(Restarting), [RecordFailure, StopApplication, StartTimer(Timer::Stop)],
        "the application did not start in time; restarting it", "restart";
    &[Starting], Timeout, MAY_RETURN => Some(HandStop), [RecordFailure, StopApplication, StartTimer(Timer::Stop)],
        "the application repeatedly did not start in time; moving it back to {peer} once that \
         node is in sync", "start_failed";
    &[Starting], Timeout, ALWAYS => Some(StopApp), [RecordFailure, StopApplication, StartTimer(Timer::Stop)],
        "the application repeatedly did not start in time; stopping", "exhausted";
    &[Starting, Alone, Prim], AppFailed, RESTART_LEFT => Some(Restarting), [RecordFailure, StopApplication, StartTimer(Timer::Stop)],
        "the application failed ({why}); restarting it in place", "restart";
    &[Starting, Prim], AppFailed, FAILOVER_READY => Some(HandStop), [RecordFailure, StopApplication, StartTimer(Timer::Stop)],
        "the application failed too often ({why}); {peer} is taking over", "application_failed";
    &[Starting, Alone], AppFailed, MAY_RETURN => Some(HandStop), [RecordFailure, StopApplication, StartTimer(Timer::Stop)],
        "the application failed too often ({why}); moving it back to {peer} once that node is in \
         sync", "start_failed";
    &[Starting, Alone, Prim], AppFailed, ALWAYS => Some(StopApp), [RecordFailure, StopApplication, StartTimer(Timer::Stop)],
        "the application failed too often ({why}); stopping", "exhausted";
    &[Prim, Starting], CheckFailover, FAILOVER_READY => Some(HandStop), [StopApplication, StartTimer(Timer::Stop)],
        "the check `{check}` failed; {peer} is taking over", "check_failover";
    &[Alone, Prim, Starting], CheckFailover, RESTART_LEFT => Some(Restarting), [RecordFailure, StopApplication, StartTimer(Timer::Stop)],
        "the check `{check}` failed and no secondary is ready; restarting the application in place", "restart";
    &[Alone, Starting], CheckFailover, MAY_RETURN => Some(HandStop), [RecordFailure, StopApplication, StartTimer(Timer::Stop)],
        "the check `{check}` failed too often; returning the application to {peer} once that node is \
         in sync", "start_failed";
    &[Alone, Prim, Starting], CheckFailover, ALWAYS => Some(StopApp), [RecordFailure, StopApplication, StartTimer(Timer::Stop)],
        "the check `{check}` failed too often; stopping", "exhausted";
    &[Alone, Prim, Starting], CheckStop, ALWAYS => Some(StopApp), [StopApplication, StartTimer(Timer::Stop)], "the check `{check}` failed; stopping", "check_stop";
    &[Restarting], AppStopped, PAUSE_DUE => Some(Pausing), [StartTimer(Timer::RestartDelay)],
        "the application failed again ({why}); restarting it in {pause} s", "restart_pause";
    &[Restarting], AppStopped, ALWAYS => Some(Starting), [StartApplication, StartTimer(Timer::Start)], "restarting the application", "starting_application";
    &[Pausing], Timeout, ALWAYS => Some(Starting), [StartApplication, StartTimer(Timer::Start)], "restarting the application", "starting_application";
    &[Restarting], Timeout, ALWAYS => None, [KillApplication, StartTimer(Timer::Stop)], "the application did not stop in time; killing it", "killing";

    &[Alone], InSync, ALWAYS => Some(Prim), [StartTimer(Timer::Settle)], "in sync with {peer}", "in_sync";
    &[Prim], Suspended, ALWAYS => None, [], "{peer} is lost ({why}); writes are suspended while {arbitrating} continue alone", "holding";
    &[Prim], FenceFailed, ALWAYS => None, [], "writes are suspended because fencing {peer} failed: {why}", "fence_failed";
    &[Prim], InSync, ALWAYS => None, [], "in sync with {peer}", "in_sync";
    &[Prim], Degraded, ALWAYS => Some(Alone), [], "continuing degraded without {peer}: {why}", "degraded";
    &[Prim], Timeout, PREFERRED_READY => Some(HandStop), [StopApplication, StartTimer(Timer::Stop)], "failing back to {peer}, the preferred node", "failback";
    &[Prim], Timeout, ALWAYS => None, [StartTimer(Timer::Settle)], "in sync with {peer}", "in_sync";
];

/// Rows for a switchover and for a clean shutdown. A switchover can be aborted until the peer has
/// recorded that it takes over and this node has recorded that it yields.
const HANDOVER_ROWS: &[Row] = rows_of![
    // The application keeps failing here after a switchover from the peer, which must be in sync
    // before it can take the primary role back. By then, the application has failed too often on
    // this node to move here again, so the application cannot move back and forth.
    &[HandStop], AppStopped, RETURN_DUE => Some(Returning), [RemoveAddresses], "waiting for {peer} to be in sync and take the application back", "returning";
    &[Returning], Evaluate, PEER_READY => Some(HandSeal), [Quiesce, StartTimer(Timer::Quiesce)], "{peer} is in sync and is taking the application back", "handing_back";
    &[HandStop], AppStopped, HANDOVER_ABORTED => Some(Starting), [StartApplication, StartTimer(Timer::Start)],
        "switchover aborted: {peer} is no longer ready; restarting the application on this node", "handover_given_up";
    &[HandStop], AppStopped, ALWAYS => Some(HandSeal), [RemoveAddresses, Quiesce, StartTimer(Timer::Quiesce)], "flushing the last writes to both disks", "sealing";
    &[HandStop], Timeout, ALWAYS => None, [KillApplication, StartTimer(Timer::Stop)], "the application did not stop in time; killing it", "killing";
    &[HandSeal], Quiesced, ALWAYS => Some(HandOffer), [Offer, StartTimer(Timer::Offer)], "primary role offered to {peer}", "offered";
    &[HandSeal], Timeout, ALWAYS => Some(Fencing), [RemoveAddresses, KillApplication, StartTimer(Timer::Stop)],
        "switchover aborted: the replication engine did not stop in time", "handover_given_up";
    &[HandOffer], Consented, STOP_REQUESTED => Some(Stopped), [StopEngine], "stopped; {peer} is taking over", "stopped";
    &[HandOffer], Consented, ALWAYS => Some(Waiting), [StopEngine, Backoff], "handed over to {peer}", "handed_over";
    &[HandOffer], Evaluate, SUPERSEDED => Some(Waiting), [StopEngine], "handed over to {peer}", "handed_over";
    &[HandOffer], Timeout, STOP_REQUESTED => Some(Stopped), [StopEngine], "stopped; {peer} did not take over", "stopped";
    &[HandOffer], Timeout, STOP_DUE => Some(Stopped), [StopEngine], "stopped after a failure ({trouble}), and {peer} did not take over", "gave_up";
    &[HandOffer], Timeout, ALWAYS => Some(Waiting), [StopEngine], "{peer} did not take over", "handover_given_up";

    &[StopApp], AppStopped, ALWAYS => Some(StopSeal), [RemoveAddresses, Quiesce, StartTimer(Timer::Quiesce)], "flushing the last writes to disk", "sealing";
    &[StopApp], Timeout, ALWAYS => None, [KillApplication, StartTimer(Timer::Stop)], "the application did not stop in time; killing it", "killing";
    &[StopSeal], Quiesced, GAVE_UP => Some(Stopped), [StopEngine], "stopped after a failure: {trouble}", "gave_up";
    &[StopSeal], EngineDied, GAVE_UP => Some(Stopped), [StopEngine], "stopped after a failure: {trouble}", "gave_up";
    &[StopSeal], Timeout, GAVE_UP => Some(Stopped), [StopEngine], "stopped after a failure: {trouble}", "gave_up";
    &[StopSeal], Quiesced, ALWAYS => Some(Stopped), [StopEngine], "stopped", "stopped";
    &[StopSeal], Refused, ALWAYS => Some(Stopped), [RecordOutdated, StopEngine], "stopped: {why}", "stopped";
    &[StopSeal], EngineDied, ALWAYS => Some(Stopped), [StopEngine], "stopped", "stopped";
    &[StopSeal], Timeout, ALWAYS => Some(Stopped), [StopEngine], "stopped; the replication engine did not exit in time", "stopped";
];

const SECONDARY_ROWS: &[Row] = rows_of![
    &[Joining], InSync, ALWAYS => Some(Second), [], "in sync with {peer}", "in_sync";
    &[Second], ReplicationLost, ALWAYS => Some(Joining), [], "the replication connection to {peer} has closed", "replication_lost";
    // After consenting to the primary continuing alone, the secondary's engine has closed its
    // replication session permanently. A new engine is needed to replicate again.
    SECONDARY_PHASES, Consented, ALWAYS => Some(Waiting), [StopEngine], "yielded to {peer}, which continues as primary", "gave_way";
    SECONDARY_PHASES, EngineDied, ALWAYS => Some(Waiting), [StopEngine, Backoff], "the replication engine died: {why}", "engine_died";
    SECONDARY_PHASES, Quiesced, ALWAYS => Some(Waiting), [StopEngine], "the replication engine has exited", "engine_ended";
    &[Joining], SessionRefused, ALWAYS => Some(Waiting), [StopEngine, Backoff], "cannot replicate from {peer}: {why}", "follow_refused";
    SECONDARY_PHASES, Evaluate, ALL_LOST_MAY_PROMOTE => Some(Asking), [Quiesce, RequestPromotion], "{peer} is lost; {arbitrating} take over", "asking";
    SECONDARY_PHASES, Evaluate, ALL_LOST => Some(Waiting), [StopEngine], "{peer} is lost", "peer_lost";
    &[Joining], Evaluate, IDLE_LOCAL_ELECTED => Some(Asking), [Quiesce, RequestPromotion], "taking over from {peer}", "taking_over";
    // There is no primary to replicate from. Return to `Waiting`, in which the node reports why it
    // is not serving and can be promoted.
    &[Joining], Evaluate, IDLE => Some(Waiting), [StopEngine], "{peer} is no longer primary", "peer_idle";

    &[Leaving], Consented, ALWAYS => Some(Stopped), [StopEngine], "stopped; {peer} continues without a secondary", "stopped";
    &[Leaving], PeerClean, ALWAYS => Some(Stopped), [StopEngine], "stopped; both replicas are identical and clean", "stopped";
    &[Leaving], EngineDied, ALWAYS => Some(Stopped), [StopEngine], "stopped", "stopped";
    // A primary without an in-sync secondary sends no LEAVE (clean shutdown) message and needs no
    // consent from this node, so there is nothing to wait for.
    &[Leaving], Evaluate, PEER_DONE => Some(Stopped), [StopEngine], "stopped; the replication connection to {peer} is closed", "stopped";
    &[Leaving], Timeout, ALWAYS => Some(Stopped), [StopEngine], "stopped; {peer} did not respond", "stopped";
];

/// Rows for a node that is determining its role or requesting promotion.
const WAIT_ROWS: &[Row] = rows_of![
    &[Waiting], Evaluate, BACKING_OFF => None, [], "pausing briefly before trying to become primary or secondary", "resting";
    &[Waiting], CheckWait, ALWAYS => None, [], "the check `{check}` is failing; the service is suspended", "check_waits";
    &[Waiting], Evaluate, PEER_SERVES => Some(Joining), [StartSecondary], "replicating from {peer}", "joining";
    &[Waiting], Evaluate, PEER_SERVES_SPLIT => Some(Joining), [StartSecondaryWithConflictCopy],
        "split brain: {peer} is primary; local changes are preserved as a conflict copy", "split_lost";
    &[Waiting], Evaluate, NO_LEADER_UNRELATED => None, [], "the data on this node and the data on {peer} have no common history", "unrelated";
    &[Waiting], Evaluate, PEER_SERVES_OTHER => None, [], "{peer} is primary with data that differs from this node's; an operator must choose which data to keep", "split";
    &[Waiting], Evaluate, CHECK_FAILS => None, [], "the check `{check}` is failing; the service is suspended", "check_waits";
    &[Waiting], Evaluate, NO_LEADER_FIRST => None, [], "no initial data has been chosen yet: promote the node that has the correct data with `--accept first`", "first_start";
    &[Waiting], Evaluate, NO_LEADER_SPLIT => None, [], "split brain: promote the node whose data you want to keep, with --accept split", "split";
    &[Waiting], Evaluate, EXHAUSTED => None, [], "the application failed too often on this node", "exhausted";
    &[Waiting], Evaluate, LOCAL_ELECTED => Some(Asking), [Quiesce, RequestPromotion], "elected primary; waiting for {peer} to confirm", "asking";
    &[Waiting], Evaluate, PEER_ELECTED => None, [], "waiting for {peer} to become primary", "peer_leads";
    &[Waiting], Evaluate, NO_LEADER_UNWILLING => None, [], "the node with the most complete data was stopped by the operator or after a failure", "peer_unwilling";
    &[Waiting], Evaluate, NO_LEADER_UNUSABLE => None, [], "neither node has a complete, up-to-date copy; to use the available data anyway, promote a node with --accept", "unusable";
    &[Waiting], Evaluate, PEER_UNKNOWN => None, [], "looking for {peer}", "looking";
    &[Waiting], Evaluate, LOST_INCONSISTENT => None, [], "the data is inconsistent after an unfinished resync; waiting for {peer}", "inconsistent";
    &[Waiting], Evaluate, LOST_OUTDATED => None, [], "the data is outdated because {peer} continued without this node; waiting for it to return", "outdated";
    &[Waiting], Evaluate, LOST_LEASE_AT_PEER => None, [], "{peer} may have continued without this node; waiting for it to return", "right_at_peer";
    &[Waiting], Evaluate, LOST_POWER_CUT => None, [], "unflushed writes may be missing after a crash; waiting for {peer}, which may have them", "power_cut";
    &[Waiting], Evaluate, LOST_CONSENT_NEEDED => None, [], "waiting for {peer}, which may have continued alone while this node was off or stopped", "consent_needed";
    &[Waiting], Evaluate, LOST_MAY_LAG => None, [], "{peer} is lost, and its last changes may be missing on this node; an operator must decide", "may_lag";
    &[Waiting], Evaluate, LOST_FAILOVER_OFF => None, [], "{peer} is lost, and automatic failover is off", "failover_off";
    &[Waiting], Evaluate, LOST_SECONDARY => None, [], "this node was the secondary when it last ran, and {peer} may have continued \
         without it; waiting for that node", "secondary_waits";
    &[Waiting], Evaluate, LOST_MAY_PROMOTE => Some(Asking), [Quiesce, RequestPromotion], "{peer} is lost; {arbitrating} take over", "asking";

    &[Asking], Granted, ALWAYS => Some(Promoting), [FencePeer, PromoteEngine], "promotion granted; becoming primary", "promoting";
    &[Asking], Refused, ALWAYS => Some(Waiting), [CancelPromotionRequest, RecordOutdated, Backoff], "promotion refused: {why}", "refused";
    // A timeout does not mean that the peer has won, so the data is not recorded as outdated.
    &[Asking], SuspendTimeout, ALWAYS => Some(Waiting), [CancelPromotionRequest, Backoff], "{quorum} is unreachable; retrying shortly", "not_asked";
    &[Asking], FenceFailed, ALWAYS => None, [], "the promotion is waiting because fencing {peer} failed: {why}", "fence_failed";
    // Recording the promotion intent rereads the replica's metadata file. That can reveal that the
    // page cache was lost, and with it any acknowledged writes that were not flushed.
    &[Asking], Evaluate, LOST_POWER_CUT => Some(Waiting), [CancelPromotionRequest], "unflushed writes may be missing here, and {peer} may have them", "power_cut";
    &[Asking], Evaluate, NO_LEADER_UNWILLING => Some(Waiting), [CancelPromotionRequest], "the node with the most complete data was stopped by the operator or after a failure", "peer_unwilling";
    &[Asking], Evaluate, LOST_CONSENT_NEEDED => Some(Waiting), [CancelPromotionRequest], "{peer} is lost", "peer_lost";
    // Back off after yielding, because the peer is about to become primary and must not see a
    // competing request.
    &[Asking], Consented, ALWAYS => Some(Waiting), [CancelPromotionRequest, Backoff], "yielded to {peer}, which continues as primary", "gave_way";
    &[Asking], Evaluate, CHECK_FAILS => Some(Waiting), [CancelPromotionRequest], "the check `{check}` is failing; the service is suspended", "check_waits";
    &[Asking], Evaluate, PEER_SERVES => Some(Waiting), [CancelPromotionRequest], "{peer} is primary", "peer_serves";
    &[Asking], Evaluate, PEER_SERVES_SPLIT => Some(Waiting), [CancelPromotionRequest], "{peer} is primary", "peer_serves";
    &[Asking], Evaluate, PEER_ELECTED_NOT_YIELDED => Some(Waiting), [CancelPromotionRequest], "{peer} is back and will become primary", "peer_leads";
];

/// Returns all rows, in order.
pub fn build_transition_table() -> Vec<Row> {
    [
        REPLACED_ROWS,
        UNAVAILABLE_ROWS,
        COMMAND_ROWS,
        PRIMARY_ROWS,
        HANDOVER_ROWS,
        SECONDARY_ROWS,
        WAIT_ROWS,
    ]
    .concat()
}

/// Renders `docs/failover.md`. A test checks that the file is up to date.
pub fn render_transition_table_markdown(rows: &[Row]) -> String {
    let mut text = String::from(DOCUMENT_HEADER);
    text.push_str("## Phases\n\n| phase | state |\n|---|---|\n");
    for phase in Phase::ALL {
        let (degraded, synced) = (phase.state(false).as_str(), phase.state(true).as_str());
        let state = if degraded == synced {
            degraded.to_owned()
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
            if !labels.contains(&row.code) {
                labels.push(row.code);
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
         The first matching row is taken. A row with the event “(condition)” is taken whenever \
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

Each phase maps to a module state that `understudy status` shows. A node starts in `Stopped`. In phase
`Asking`, the node has recorded its intent on disk and is waiting for a grant from its peer or the
quorum ([ADR 21](adr/0021-failover-lease.md)). The daemon decides only on promotion. A primary's
engine requests its own grant when it loses the secondary.

";
