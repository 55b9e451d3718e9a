//! The table, and the same as a document. Rows are tried from top to bottom, and the first one whose phase, event and guard fit is taken.
//! A row on `Look` is taken whenever it holds; one that changes nothing but the reason stays where it is.

use super::Phase::{
    self, Alone, Asking, Fencing, HandOffer, HandSeal, HandStop, Joining, Leaving, Pausing, Prim,
    Promoting, Restarting, Returning, Second, Starting, StopApp, StopSeal, Stopped, Waiting,
};
use super::event::Action::{
    self, AddAddresses, After, AnswerErrors, Ask, Count, CreateSet, FencePeer, Follow,
    FollowKeeping, KillApplication, Leave, Offer, Overrule, PromoteEngine, RecordOutdated, Refuse,
    RemoveAddresses, Rest, Seal, StartApplication, StopAcknowledging, StopApplication, StopAsking,
    StopEngine, ThenStop,
};
use super::event::{Timer, Trigger};
use super::view::Guard;
use std::collections::BTreeMap;
use std::fmt::Write;

#[derive(Clone, Copy, Debug)]
pub struct Row {
    /// In any of these.
    pub from: &'static [Phase],
    /// When this happens.
    pub on: Trigger,
    /// And this holds.
    pub when: Guard,
    /// Go there; none: stay.
    pub to: Option<Phase>,
    /// And do this, in this order.
    pub actions: &'static [Action],
    /// In the operator's words; `{peer}`, `{quorum}`, `{why}`, `{word}`, `{pause}` and `{check}` are filled in.
    pub because: &'static str,
    /// Stable.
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
/// The application is served, or about to be.
const SERVES: &[Phase] = &[Starting, Alone, Prim, Restarting, Pausing];
/// The engine takes operations.
const LEADS: &[Phase] = &[
    Starting, Alone, Prim, Restarting, Pausing, HandStop, HandSeal, Returning, StopApp,
];
const FOLLOWS: &[Phase] = &[Joining, Second];

/// Another server was put in this one's place: nothing is served here, and nothing of here is used.
const REPLACED_ROWS: &[Row] = rows_of![
    LEADS, Look, REPLACED => Some(Fencing), [StopAcknowledging, RemoveAddresses, AnswerErrors, RecordOutdated, StopApplication, After(Timer::Stop)],
        "{replaced}", "replaced";
    &[Promoting], Look, REPLACED => Some(Fencing), [StopAcknowledging, RecordOutdated, StopApplication, After(Timer::Stop)], "{replaced}", "replaced";
    &[Joining, Second], Look, REPLACED => Some(Waiting), [StopEngine, RecordOutdated], "{replaced}", "replaced";
    &[Asking], Look, REPLACED => Some(Waiting), [StopAsking, RecordOutdated], "{replaced}", "replaced";
    &[Waiting], Look, REPLACED => None, [], "{replaced}", "replaced";
    &[Stopped, Waiting, Asking], Promote, REPLACED => None, [Refuse], "no promotion: {replaced}", "replaced";
];

/// What operators order.
const COMMANDS_ROWS: &[Row] = rows_of![
    &[Stopped], Start, ALWAYS => Some(Waiting), [], "started: looks for {peer}", "starting";

    &[Stopped], Stop, ALWAYS => None, [], "stopped by the operator", "stopped";
    &[Stopped], StopAll, ALWAYS => None, [], "stopped by the operator", "stopped";
    &[Waiting], Stop, ALWAYS => Some(Stopped), [], "stopped by the operator", "stopped";
    &[Waiting], StopAll, ALWAYS => Some(Stopped), [], "stopped by the operator", "stopped";
    &[Asking], Stop, ALWAYS => Some(Stopped), [StopAsking], "stopped by the operator", "stopped";
    &[Asking], StopAll, ALWAYS => Some(Stopped), [StopAsking], "stopped by the operator", "stopped";
    &[Joining, Second], Stop, ALWAYS => Some(Leaving), [Leave, After(Timer::Offer)], "leaves: {peer} goes on alone", "leaving";
    &[Joining, Second], StopAll, ALWAYS => Some(Leaving), [After(Timer::Stop)], "waits for {peer} to stop", "leaving";
    &[Promoting], Stop, ALWAYS => Some(Fencing), [ThenStop, StopAcknowledging, RemoveAddresses, StopApplication, After(Timer::Stop)],
        "stopped by the operator", "stopping";
    &[Promoting], StopAll, ALWAYS => Some(Fencing), [ThenStop, StopAcknowledging, RemoveAddresses, StopApplication, After(Timer::Stop)],
        "stopped by the operator", "stopping";
    &[Prim, Pausing], Stop, PEER_READY => Some(HandStop), [ThenStop, StopApplication, After(Timer::Stop)],
        "stopped by the operator: {peer} takes over", "handing_over";
    SERVES, Stop, ALWAYS => Some(StopApp), [StopApplication, After(Timer::Stop)], "stopped by the operator", "stopping";
    SERVES, StopAll, ALWAYS => Some(StopApp), [StopApplication, After(Timer::Stop)], "stopped by the operator", "stopping";
    &[Returning], Stop, ALWAYS => Some(StopSeal), [Seal, After(Timer::Seal)], "stopped by the operator", "stopping";
    &[Returning], StopAll, ALWAYS => Some(StopSeal), [Seal, After(Timer::Seal)], "stopped by the operator", "stopping";
    &[HandStop, HandSeal, HandOffer, Fencing], Stop, ALWAYS => None, [ThenStop], "stopped by the operator", "stopping";
    &[HandStop, HandSeal, HandOffer, Fencing], StopAll, ALWAYS => None, [ThenStop], "stopped by the operator", "stopping";

    &[Prim, Pausing], Swap, PEER_STALE => None, [Refuse],
        "no swap: {peer} would run the module with another configuration than this node has; take it in there first: stop it there, `understudy reload`, start it",
        "other_configuration";
    &[Prim, Pausing], Swap, PEER_READY => Some(HandStop), [StopApplication, After(Timer::Stop)], "swap: the application stops", "swap";
    &[Stopped, Waiting, Asking, Promoting, Starting, Alone, Prim, Restarting, Pausing, Joining, Second, HandStop, HandSeal, HandOffer, Returning, Fencing,
        StopApp, StopSeal, Leaving],
        Swap, ALWAYS => None, [Refuse], "no swap: this node is not a primary with a ready secondary", "swap_not_ready";

    &[Returning, Pausing], Restart, ALWAYS => Some(Starting), [StartApplication, After(Timer::Start)], "restart by the operator", "restart";
    &[Alone, Prim], Restart, ALWAYS => Some(Restarting), [StopApplication, After(Timer::Stop)], "restart by the operator", "restart";

    &[Stopped, Waiting], Promote, ACCEPT_FIRST => Some(Promoting), [CreateSet, FencePeer, PromoteEngine],
        "first start: the operator named this side", "first_start";
    &[Alone, Prim], Promote, ACCEPT_SPLIT_SERVING => None, [Overrule], "the operator chose this history", "split_accepted";
    &[Stopped, Waiting, Asking], Promote, PEER_HAS_IT => None, [Refuse], "no promotion: {peer} serves; stop it there, or swap", "peer_serves";
    &[Joining, Second], Promote, ALWAYS => None, [Refuse], "no promotion: this node follows {peer}; swap, or stop it there first", "follows";
    &[Returning], Promote, ALWAYS => None, [Refuse], "no promotion: this node has the lead; restart the application here, or wait for {peer}", "serves";
    SERVES, Promote, ALWAYS => None, [Refuse], "no promotion: this node serves already", "serves";
    &[Stopped], Promote, ALWAYS => None, [Refuse], "no promotion: the module is stopped; start it first", "stopped";
    &[Waiting, Asking], Promote, WORD_FITS => Some(Promoting), [StopAsking, Overrule, FencePeer, PromoteEngine],
        "the operator accepts: {word}", "accepted";
    &[Waiting], Promote, NO_WORD_NEEDED => Some(Asking), [Seal, crate::failover::Action::Ask],
        "promoted by the operator: asks {quorum}", "promoting";
    &[Asking], Promote, NO_WORD_NEEDED => None, [Refuse], "a promotion is already waiting for consent, for the quorum or for fencing", "already_asking";
    &[Waiting, Asking], Promote, ALWAYS => None, [Refuse], "no promotion without a word: what is lost is {word}", "word_needed";
];

/// Serving: from the grant to the moment when it is over.
const LEAD_ROWS: &[Row] = rows_of![
    // May no longer serve, in the prescribed order: no acknowledgement, no address, no pending I/O, no application.
    LEADS, Refused, ALWAYS => Some(Fencing), [StopAcknowledging, RemoveAddresses, AnswerErrors, RecordOutdated, StopApplication, After(Timer::Stop)],
        "may no longer serve: {why}", "fenced";
    LEADS, HeldTooLong, ALWAYS => Some(Fencing), [StopAcknowledging, RemoveAddresses, AnswerErrors, StopApplication, After(Timer::Stop)],
        "{peer} and {quorum} are both away: nothing may be acknowledged", "held_too_long";
    LEADS, Look, SUPERSEDED => Some(Fencing), [StopAcknowledging, RemoveAddresses, AnswerErrors, RecordOutdated, StopApplication, After(Timer::Stop)],
        "{peer} has gone on with newer data", "superseded";
    &[Promoting], Look, SUPERSEDED => Some(Fencing), [StopAcknowledging, RecordOutdated, StopApplication, After(Timer::Stop)],
        "{peer} has gone on with newer data", "superseded";
    LEADS, Look, LOSES_SPLIT => Some(Fencing), [StopAcknowledging, RemoveAddresses, AnswerErrors, StopApplication, After(Timer::Stop)],
        "both went on alone: {peer} led before and goes on, own changes are kept apart", "split_lost";
    &[Alone], Look, BOTH_SERVE => None, [], "both nodes serve, each its own history: promote one with --accept split", "split_serving";
    SERVES, CheckWait, ALWAYS => Some(Fencing), [RemoveAddresses, StopApplication, After(Timer::Stop)],
        "check {check} fails: nothing is served", "check_waits";
    &[Fencing], AppStopped, EXHAUSTED_HERE => Some(Stopped), [StopEngine], "gave up: {trouble}", "gave_up";
    &[Fencing], AppStopped, STOP_DUE => Some(Stopped), [StopEngine], "stopped: {why}", "stopped";
    &[Fencing], AppStopped, ALWAYS => Some(Waiting), [StopEngine], "the application is stopped", "fenced";
    // What waits for a reply that is held cannot be killed.
    &[Fencing], Timeout, ALWAYS => None, [AnswerErrors, KillApplication, After(Timer::Stop)], "the application does not stop: it is killed", "killing";

    &[Promoting], EngineUp, ALWAYS => Some(Starting), [AddAddresses, StartApplication, After(Timer::Start)], "the application starts", "starting_application";
    &[Promoting], EngineDied, ALWAYS => Some(Fencing), [Count, Rest, StopAcknowledging, RemoveAddresses, KillApplication, After(Timer::Stop)],
        "the engine does not start: {why}", "engine_failed";

    // An engine that died leaves nothing that could write: the peer may have it at once.
    SERVES, EngineDied, FAILOVER_READY => Some(HandOffer), [Count, RemoveAddresses, KillApplication, Offer, After(Timer::Offer)],
        "the engine died ({why}): {peer} takes over", "engine_died";
    LEADS, EngineDied, ALWAYS => Some(Fencing), [Count, Rest, StopAcknowledging, RemoveAddresses, KillApplication, After(Timer::Stop)],
        "the engine died: {why}", "engine_died";

    // Told to end by a daemon that is no more.
    &[Starting, Alone, Prim, Restarting, Pausing, Returning], Sealed, ALWAYS => Some(Fencing), [RemoveAddresses, KillApplication, After(Timer::Stop)], "the engine has ended", "engine_ended";

    &[Starting], AppStarted, IN_SYNC => Some(Prim), [After(Timer::Settle)], "the application runs, in sync with {peer}", "in_sync";
    &[Starting], AppStarted, ALWAYS => Some(Alone), [], "the application runs, without a secondary", "alone";
    &[Starting], Timeout, RESTART_LEFT => Some(Restarting), [Count, StopApplication, After(Timer::Stop)],
        "the application did not start in time: once more", "restart";
    &[Starting], Timeout, MAY_RETURN => Some(HandStop), [Count, StopApplication, After(Timer::Stop)],
        "the application did not start in time, too often: returns to {peer} once that is in sync", "start_failed";
    &[Starting], Timeout, ALWAYS => Some(StopApp), [Count, StopApplication, After(Timer::Stop)],
        "the application did not start in time, too often: stops", "exhausted";
    &[Starting, Alone, Prim], AppFailed, RESTART_LEFT => Some(Restarting), [Count, StopApplication, After(Timer::Stop)],
        "the application failed ({why}): restart in place", "restart";
    &[Starting, Prim], AppFailed, FAILOVER_READY => Some(HandStop), [Count, StopApplication, After(Timer::Stop)],
        "the application failed too often ({why}): {peer} takes over", "application_failed";
    &[Starting, Alone], AppFailed, MAY_RETURN => Some(HandStop), [Count, StopApplication, After(Timer::Stop)],
        "the application failed too often ({why}): returns to {peer} once that is in sync", "start_failed";
    &[Starting, Alone, Prim], AppFailed, ALWAYS => Some(StopApp), [Count, StopApplication, After(Timer::Stop)],
        "the application failed too often ({why}): stops", "exhausted";
    &[Prim, Starting], CheckFailover, FAILOVER_READY => Some(HandStop), [StopApplication, After(Timer::Stop)],
        "check {check} fails: {peer} takes over", "check_failover";
    &[Alone, Prim, Starting], CheckFailover, RESTART_LEFT => Some(Restarting), [Count, StopApplication, After(Timer::Stop)],
        "check {check} fails, and no secondary is ready: restart in place", "restart";
    &[Alone, Starting], CheckFailover, MAY_RETURN => Some(HandStop), [Count, StopApplication, After(Timer::Stop)],
        "check {check} fails too often: returns to {peer} once that is in sync", "start_failed";
    &[Alone, Prim, Starting], CheckFailover, ALWAYS => Some(StopApp), [Count, StopApplication, After(Timer::Stop)],
        "check {check} fails too often: stops", "exhausted";
    &[Alone, Prim, Starting], CheckStop, ALWAYS => Some(StopApp), [StopApplication, After(Timer::Stop)], "check {check} fails: stops", "check_stop";
    &[Restarting], AppStopped, PAUSE_DUE => Some(Pausing), [After(Timer::Pause)],
        "the application failed again ({why}): starts in {pause} s", "restart_pause";
    &[Restarting], AppStopped, ALWAYS => Some(Starting), [StartApplication, After(Timer::Start)], "the application starts again", "starting_application";
    &[Pausing], Timeout, ALWAYS => Some(Starting), [StartApplication, After(Timer::Start)], "the application starts again", "starting_application";
    &[Restarting], Timeout, ALWAYS => None, [KillApplication, After(Timer::Stop)], "the application does not stop: it is killed", "killing";

    &[Alone], InSync, ALWAYS => Some(Prim), [After(Timer::Settle)], "in sync with {peer}", "in_sync";
    &[Prim], Holding, ALWAYS => None, [], "{peer} is lost ({why}): replies are held, asks {quorum}", "holding";
    &[Prim], FenceFailed, ALWAYS => None, [], "writes are suspended because fencing {peer} failed: {why}", "fence_failed";
    &[Prim], InSync, ALWAYS => None, [], "in sync with {peer}", "in_sync";
    &[Prim], Degraded, ALWAYS => Some(Alone), [], "goes on without {peer}: {why}", "degraded";
    &[Prim], Timeout, PREFERRED_READY => Some(HandStop), [StopApplication, After(Timer::Stop)], "returns to {peer}, the preferred node", "failback";
    &[Prim], Timeout, ALWAYS => None, [After(Timer::Settle)], "in sync with {peer}", "in_sync";
];

/// Giving the lead away in order, and stopping. Until the peer has recorded that it goes on, and this node that it does not,
/// everything can be taken back.
const HANDOVER_ROWS: &[Row] = rows_of![
    // The peer has not everything yet, so it cannot have it at once; it is the only one that can run it. Who gives it back has
    // failed too often, and is no one to give it to again: there is one return for a handover.
    &[HandStop], AppStopped, RETURN_DUE => Some(Returning), [RemoveAddresses], "waits for {peer} to be in sync and take the application back", "returning";
    &[Returning], Look, PEER_READY => Some(HandSeal), [Seal, After(Timer::Seal)], "{peer} is in sync and takes the application back", "handing_back";
    &[HandStop], AppStopped, GIVEN_UP => Some(Starting), [StartApplication, After(Timer::Start)],
        "given up: {peer} is not ready any more; the application starts again here", "handover_given_up";
    &[HandStop], AppStopped, ALWAYS => Some(HandSeal), [RemoveAddresses, Seal, After(Timer::Seal)], "the last writes reach both disks", "sealing";
    &[HandStop], Timeout, ALWAYS => None, [KillApplication, After(Timer::Stop)], "the application does not stop: it is killed", "killing";
    &[HandSeal], Sealed, ALWAYS => Some(HandOffer), [Offer, After(Timer::Offer)], "offered to {peer}", "offered";
    &[HandSeal], Timeout, ALWAYS => Some(Fencing), [RemoveAddresses, KillApplication, After(Timer::Stop)],
        "given up: the engine does not come to an end", "handover_given_up";
    &[HandOffer], Consented, THEN_STOP => Some(Stopped), [StopEngine], "stopped: {peer} goes on", "stopped";
    &[HandOffer], Consented, ALWAYS => Some(Waiting), [StopEngine, Rest], "{peer} goes on", "handed_over";
    &[HandOffer], Look, SUPERSEDED => Some(Waiting), [StopEngine], "{peer} goes on", "handed_over";
    &[HandOffer], Timeout, THEN_STOP => Some(Stopped), [StopEngine], "stopped: {peer} did not take over", "stopped";
    &[HandOffer], Timeout, STOP_DUE => Some(Stopped), [StopEngine], "gave up: {trouble}, and {peer} did not take over", "gave_up";
    &[HandOffer], Timeout, ALWAYS => Some(Waiting), [StopEngine], "{peer} did not take over", "handover_given_up";

    &[StopApp], AppStopped, ALWAYS => Some(StopSeal), [RemoveAddresses, Seal, After(Timer::Seal)], "the last writes reach the disks", "sealing";
    &[StopApp], Timeout, ALWAYS => None, [KillApplication, After(Timer::Stop)], "the application does not stop: it is killed", "killing";
    &[StopSeal], Sealed, GAVE_UP => Some(Stopped), [StopEngine], "gave up: {trouble}", "gave_up";
    &[StopSeal], EngineDied, GAVE_UP => Some(Stopped), [StopEngine], "gave up: {trouble}", "gave_up";
    &[StopSeal], Timeout, GAVE_UP => Some(Stopped), [StopEngine], "gave up: {trouble}", "gave_up";
    &[StopSeal], Sealed, ALWAYS => Some(Stopped), [StopEngine], "stopped", "stopped";
    &[StopSeal], Refused, ALWAYS => Some(Stopped), [RecordOutdated, StopEngine], "stopped: {why}", "stopped";
    &[StopSeal], EngineDied, ALWAYS => Some(Stopped), [StopEngine], "stopped", "stopped";
    &[StopSeal], Timeout, ALWAYS => Some(Stopped), [StopEngine], "stopped: the engine did not come to an end", "stopped";
];

const FOLLOW_ROWS: &[Row] = rows_of![
    &[Joining], InSync, ALWAYS => Some(Second), [], "in sync with {peer}", "in_sync";
    &[Second], ReplicationLost, ALWAYS => Some(Joining), [], "the session with {peer} is over", "replication_lost";
    // The engine has ended that session for good: another one follows what comes.
    FOLLOWS, Consented, ALWAYS => Some(Waiting), [StopEngine], "gave way: {peer} goes on", "gave_way";
    FOLLOWS, EngineDied, ALWAYS => Some(Waiting), [StopEngine, Rest], "the engine died: {why}", "engine_died";
    FOLLOWS, Sealed, ALWAYS => Some(Waiting), [StopEngine], "the engine has ended", "engine_ended";
    &[Joining], FollowRefused, ALWAYS => Some(Waiting), [StopEngine, Rest], "not taken as secondary: {why}", "follow_refused";
    FOLLOWS, Look, ALL_LOST_MAY_LEAD => Some(Asking), [Seal, Ask], "{peer} is lost: asks {quorum}", "asking";
    FOLLOWS, Look, ALL_LOST => Some(Waiting), [StopEngine], "{peer} is lost", "peer_lost";
    &[Joining], Look, IDLE_I_LEAD => Some(Asking), [Seal, Ask], "takes over from {peer}", "taking_over";
    // Nothing comes of following; who waits says why, and can be promoted.
    &[Joining], Look, IDLE => Some(Waiting), [StopEngine], "{peer} does not serve any more", "peer_idle";

    &[Leaving], Consented, ALWAYS => Some(Stopped), [StopEngine], "stopped: {peer} goes on alone", "stopped";
    &[Leaving], PeerClean, ALWAYS => Some(Stopped), [StopEngine], "stopped: both are equal and clean", "stopped";
    &[Leaving], EngineDied, ALWAYS => Some(Stopped), [StopEngine], "stopped", "stopped";
    // A primary that was not in sync says no last word, and needs none of ours.
    &[Leaving], Look, PEER_DONE => Some(Stopped), [StopEngine], "stopped: nothing more comes from {peer}", "stopped";
    &[Leaving], Timeout, ALWAYS => Some(Stopped), [StopEngine], "stopped: {peer} did not answer", "stopped";
];

/// Looking for a role, and asking for the lead.
const WAIT_ROWS: &[Row] = rows_of![
    &[Waiting], Look, RESTING => None, [], "tries again soon", "resting";
    &[Waiting], CheckWait, ALWAYS => None, [], "check {check} fails: nothing is served", "check_waits";
    &[Waiting], Look, PEER_SERVES => Some(Joining), [Follow], "follows {peer}", "joining";
    &[Waiting], Look, PEER_SERVES_SPLIT => Some(Joining), [FollowKeeping],
        "both went on alone: {peer} serves, own changes are kept apart", "split_lost";
    &[Waiting], Look, NOBODY_UNRELATED => None, [], "the data here and at {peer} never were one", "unrelated";
    &[Waiting], Look, PEER_SERVES_OTHER => None, [], "{peer} serves other data than this node has: an operator has to choose", "split";
    &[Waiting], Look, CHECK_FAILS => None, [], "check {check} fails: nothing is served", "check_waits";
    &[Waiting], Look, NOBODY_FIRST => None, [], "no data yet: promote the good side with --accept first", "first_start";
    &[Waiting], Look, NOBODY_SPLIT => None, [], "both went on alone: promote one side with --accept split", "split";
    &[Waiting], Look, EXHAUSTED => None, [], "the application failed too often here", "exhausted";
    &[Waiting], Look, I_LEAD => Some(Asking), [Seal, Ask], "leads: asks {peer}", "asking";
    &[Waiting], Look, PEER_LEADS => None, [], "waits for {peer} to lead", "peer_leads";
    &[Waiting], Look, NOBODY_UNWILLING => None, [], "the node that has everything is stopped or has given up", "peer_unwilling";
    &[Waiting], Look, NOBODY_UNUSABLE => None, [], "the newest data is incomplete: promote with --accept to use what there is", "unusable";
    &[Waiting], Look, PEER_UNKNOWN => None, [], "looks for {peer}", "looking";
    &[Waiting], Look, LOST_INCONSISTENT => None, [], "half a copy: waits for {peer}", "inconsistent";
    &[Waiting], Look, LOST_OUTDATED => None, [], "outdated: {peer} went on alone, waits for it", "outdated";
    &[Waiting], Look, LOST_RIGHT_AT_PEER => None, [], "{peer} may have gone on alone: waits for it", "right_at_peer";
    &[Waiting], Look, LOST_POWER_CUT => None, [], "unflushed writes may be missing after a crash; waiting for {peer}, which may have them", "power_cut";
    &[Waiting], Look, LOST_CONSENT_NEEDED => None, [], "waiting for {peer}, which may have continued alone while this node was off or stopped", "consent_needed";
    &[Waiting], Look, LOST_MAY_LAG => None, [], "{peer} is lost, and its last changes may not have arrived here: an operator decides", "may_lag";
    &[Waiting], Look, LOST_FAILOVER_OFF => None, [], "{peer} is lost, and automatic failover is off", "failover_off";
    &[Waiting], Look, LOST_SECONDARY => None, [], "was secondary last: {peer} may have gone on alone, waits for it", "secondary_waits";
    &[Waiting], Look, LOST_MAY_LEAD => Some(Asking), [Seal, Ask], "{peer} is lost: asks {quorum}", "asking";

    &[Asking], Granted, ALWAYS => Some(Promoting), [FencePeer, PromoteEngine], "granted: becomes primary", "promoting";
    &[Asking], Refused, ALWAYS => Some(Waiting), [StopAsking, RecordOutdated, Rest], "refused: {why}", "refused";
    // Nobody has won by that.
    &[Asking], HeldTooLong, ALWAYS => Some(Waiting), [StopAsking, Rest], "{quorum} cannot be asked: tries again soon", "not_asked";
    &[Asking], FenceFailed, ALWAYS => None, [], "the promotion is waiting because fencing {peer} failed: {why}", "fence_failed";
    // Recording the intent reads the identity again, which can reveal that the page cache was lost.
    &[Asking], Look, LOST_POWER_CUT => Some(Waiting), [StopAsking], "unflushed writes may be missing here, and {peer} may have them", "power_cut";
    &[Asking], Look, NOBODY_UNWILLING => Some(Waiting), [StopAsking], "the node with the most complete data is stopped or has given up", "peer_unwilling";
    &[Asking], Look, LOST_CONSENT_NEEDED => Some(Waiting), [StopAsking], "{peer} is lost", "peer_lost";
    // Who gave way rests: the peer is about to begin, and would hear of a rival.
    &[Asking], Consented, ALWAYS => Some(Waiting), [StopAsking, Rest], "gave way: {peer} goes on", "gave_way";
    &[Asking], Look, CHECK_FAILS => Some(Waiting), [StopAsking], "check {check} fails: nothing is served", "check_waits";
    &[Asking], Look, PEER_SERVES => Some(Waiting), [StopAsking], "{peer} serves", "peer_serves";
    &[Asking], Look, PEER_SERVES_SPLIT => Some(Waiting), [StopAsking], "{peer} serves", "peer_serves";
    &[Asking], Look, PEER_LEADS_STILL => Some(Waiting), [StopAsking], "{peer} is back and leads", "peer_leads";
];

/// All rows, in order.
pub fn rows() -> Vec<Row> {
    [
        REPLACED_ROWS,
        COMMANDS_ROWS,
        LEAD_ROWS,
        HANDOVER_ROWS,
        FOLLOW_ROWS,
        WAIT_ROWS,
    ]
    .concat()
}

/// What `docs/failover.md` says. A test keeps the file the same.
pub fn document(rows: &[Row]) -> String {
    let mut text = String::from(HEAD);
    text.push_str("## Diagram\n\n```mermaid\nstateDiagram-v2\n");
    for phase in Phase::ALL {
        let (alone, synced) = (phase.state(false).word(), phase.state(true).word());
        let shown = if alone == synced {
            alone.to_owned()
        } else {
            format!("{alone}/{synced}")
        };
        let _ = writeln!(text, "    {phase:?}: {phase:?} ({shown})");
    }
    text.push_str("    [*] --> Stopped\n");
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
        let _ = writeln!(text, "    {from:?} --> {to:?}: {}", labels.join(", "));
    }
    text.push_str(
        "```\n\n## Table\n\nFirst match wins. “(holds)” rows are taken whenever they hold.\n\n",
    );
    text.push_str(
        "| in | event | and | next | actions | reason | code |\n|---|---|---|---|---|---|---|\n",
    );
    for row in rows {
        let from = if row.from.len() == Phase::ALL.len() {
            "any".to_owned()
        } else {
            list(row.from.iter().map(|phase| format!("{phase:?}")))
        };
        let to = row.to.map_or("–".to_owned(), |phase| format!("{phase:?}"));
        let actions = list(row.actions.iter().map(|action| action.words().to_owned()));
        let (on, when, because, code) = (row.on.words(), row.when.words, row.because, row.code);
        let _ = writeln!(
            text,
            "| {from} | {on} | {when} | {to} | {actions} | {because} | `{code}` |"
        );
    }
    text
}

fn list(words: impl Iterator<Item = String>) -> String {
    words.collect::<Vec<_>>().join(", ")
}

const HEAD: &str = "# The failover machine

What one node does with one mirror module. Written by `document` from the table in
`cluster/src/failover/table.rs`; `UNDERSTUDY_BLESS=1 cargo test -p cluster document` writes it anew.

A state of the contract is in parentheses behind each phase. Asking means: the intent is on disk, and the other node and the
quorum are asked ([ADR 21](adr/0021-one-right-to-go-on.md)). The engine of a primary asks by itself when it loses its
secondary; the daemon decides only promotion.

";
