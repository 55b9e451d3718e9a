//! Every state in which a module can be found, in the words of whoever is woken by it: what happened, whether anything is
//! lost, what to do now. `words.snap` shows them filled in.
//!
//! | in the text | becomes |
//! |---|---|
//! | `{node}`, `{peer}` | the node that it is about, and the other one |
//! | `{since}` | ` since 17:44:00 UTC`, or nothing where that is not known |
//! | `{silent}` | `node2 went silent at 17:43:50 UTC`, or that it does not answer |
//! | `{away}`, `{before}` | `; the service was away for 10 s`, or `; before that it was away for 10 s`, if it was |
//! | `{down}` | `since 17:43:50 UTC nobody serves it`, or that nobody does |
//! | `{why}` | what went wrong, with the application's own words |
//! | `{followed}`, `{complete}` | that nothing is lost, where that is known: [`FOLLOWED`], [`COMPLETE`] |
//! | `{lost}` | what is known of that where somebody serves: [`lost`] |

use super::Level::{self, Critical, Ok, Warning};

macro_rules! cases {
    ($(#[$doc:meta])* $($case:ident)*) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Case { $($case),* }

        #[cfg(test)]
        pub const ALL: &[Case] = &[$(Case::$case),*];
    };
}

cases! {
    /// Where a module is, as one thing that somebody has to know.
    // It serves.
    InSync
    PeerSilent
    ConnectionLost
    PeerStopped
    PeerGaveUp
    PeerCannotFollow
    ResyncBlocked
    PeerSplit
    PeerWaits
    CatchingUp
    Settling
    Ahead
    Congested
    FailoverOff
    FailedThere
    OtherConfiguration
    QuorumAway
    CannotAsk
    PeerDaemonGone
    DaemonGone
    BothServe
    // Seen without a daemon.
    Unwatched
    CopyUnwatched
    // Nobody serves.
    Stopped
    StoppedAndSilent
    Moving
    GaveUp
    Exhausted
    CannotStart
    CheckWaits
    FirstStart
    Outdated
    MayBeOutdated
    Incomplete
    Split
    FenceFailed
    PromotionWaits
    NewestStopped
    Waits
    // Without a copy: a service, a farm.
    Up
    Drained
    AllDrained
    PartlyUp
    Down
}

/// Level, stable code, what happened, what is lost, what to do.
pub type Text = (
    Level,
    &'static str,
    &'static str,
    &'static str,
    &'static str,
);

/// The words.
pub fn text(case: Case) -> Text {
    match case {
        Case::InSync => (
            Ok,
            "in_sync",
            "{module} runs on {node}{since}{before}. {peer} has a full copy and takes over if {node} fails.",
            "{lost}",
            "",
        ),
        Case::PeerSilent => (
            Warning,
            "peer_silent",
            "{module} runs on {node}{since}. {silent}{away}.",
            "{lost}",
            "There is no second copy now: look at {peer}. When it is back it catches up by itself.",
        ),
        Case::ConnectionLost => (
            Warning,
            "connection_lost",
            "{module} runs on {node}{since}{before}. It goes on alone: the connection to {peer} is lost.",
            "{lost}",
            "There is no second copy now. If that stays so for more than a minute, look at {peer} and at the network between them.",
        ),
        Case::PeerStopped => (
            Warning,
            "peer_stopped",
            "{module} runs on {node}{since}{before}. On {peer} an operator has stopped it.",
            "{lost}",
            "There is no second copy now. When {peer} may take part again: `understudy start {module} --node {peer}`.",
        ),
        Case::PeerGaveUp => (
            Warning,
            "peer_gave_up",
            "{module} runs on {node}{since}{before}. {peer} gave it up: {why}.",
            "{lost}",
            "There is no second copy now. Mend the cause on {peer}, then `understudy reset {module}` and `understudy start {module} --node {peer}`.",
        ),
        Case::PeerCannotFollow => (
            Warning,
            "peer_cannot_follow",
            "{module} runs on {node}{since}{before}. {peer} cannot keep a copy: {why}.",
            "{lost}",
            "There is no second copy now. Mend that on {peer}; it tries again by itself.",
        ),
        Case::ResyncBlocked => (
            Warning,
            "resync_blocked",
            "{module} runs on {node}{since}{before}. The resync of {peer} is blocked, so there is no second copy.",
            "The data on {peer} is unchanged, and may include changes that {node} lacks.",
            "{peer} reports: {why}.",
        ),
        Case::PeerSplit => (
            Warning,
            "peer_split",
            "{module} runs on {node}{since}{before}. {peer} has changes of its own that {node} does not have, so it keeps no copy.",
            "Nothing is lost yet. One side's changes have to give way; they are kept apart.",
            "Look at both. If {node} has the right ones: `understudy promote {module} --node {node} --accept split`.",
        ),
        Case::PeerWaits => (
            Warning,
            "peer_waits",
            "{module} runs on {node}{since}{before}. {peer} keeps no copy yet: {why}.",
            "{lost}",
            "If that stays so for more than a minute: `understudy log {module} --node {peer}`.",
        ),
        Case::CatchingUp => (
            Warning,
            "catching_up",
            "{module} runs on {node}{since}{before}. {peer} is back and catches up.",
            "{lost}",
            "Nothing to do but to leave {node} running: until {peer} has everything it cannot take over.",
        ),
        Case::Settling => (
            Warning,
            "settling",
            "{module} runs on {node}{since}{before}. {peer} cannot take over yet: {why}.",
            "{lost}",
            "If that stays so for more than a minute: `understudy log {module}`.",
        ),
        Case::Ahead => (
            Ok,
            "ahead",
            "{module} runs on {node}{since}{before}. {peer} follows, at most a second behind (`ack = \"async\"`): if {node} fails, an operator decides.",
            "{lost}",
            "",
        ),
        Case::Congested => (
            Warning,
            "congested",
            "{module} runs on {node}{since}{before}. It writes more than reaches {peer}, which is as far behind as it may be: the application is slowed down.",
            "{lost}",
            "If this is no passing bulk job: look at the link between the nodes and at the disk of {peer}.",
        ),
        Case::FailoverOff => (
            Warning,
            "failover_off",
            "{module} runs on {node}{since}{before}. Automatic failover is switched off: if {node} fails, nobody takes over.",
            "{lost}",
            "To switch it on: `understudy failover on {module}`.",
        ),
        Case::FailedThere => (
            Warning,
            "failed_there",
            "{module} runs on {node}{since}{before}. {peer} has a full copy but would not take over, because the application failed too often there: {why}.",
            "{lost}",
            "Mend the cause on {peer}, then `understudy reset {module}`.",
        ),
        Case::OtherConfiguration => (
            Warning,
            "other_configuration",
            "{module} runs on {node}{since}{before}. {peer} has a full copy, but would run it with another configuration than {node} has.",
            "{lost}",
            "Let {peer} take in the files: `understudy stop {module} --node {peer}`, there `understudy reload`, then `understudy start {module} --node {peer}`. If they differ: `understudy config push` first.",
        ),
        Case::QuorumAway => (
            Warning,
            "quorum_away",
            "{module} runs on {node}{since}{before}. {peer} has a full copy but may not take over while {quorum} does not answer.",
            "{lost}",
            "Bring {quorum} back. Until then leave {node} running.",
        ),
        Case::CannotAsk => (
            Warning,
            "cannot_ask",
            "{module} runs on {node}{since}{before}. {peer} has a full copy but would not take over: {why}.",
            "{lost}",
            "Mend that on {peer}: the address, a firewall between them, or the files named in [quorum] of cluster.toml. Until then leave {node} running.",
        ),
        Case::PeerDaemonGone => (
            Warning,
            "peer_daemon_gone",
            "{module} runs on {node}{since}{before}. {peer} still gets every change, but its daemon does not answer: it would not take over.",
            "{lost}",
            "On {peer}: `systemctl start understudy`.",
        ),
        Case::DaemonGone => (
            Warning,
            "daemon_gone",
            "{module} serves on {node}, but nobody looks after it: the daemon there does not answer. If the application fails, it is neither restarted nor moved.",
            "{followed}",
            "On {node}: `systemctl start understudy`. {module} goes on meanwhile.",
        ),
        Case::Unwatched => (
            Warning,
            "daemon_gone",
            "{module} serves here, but nobody looks after it: the daemon of this node does not run. If the application fails, it is neither restarted nor moved.",
            "",
            "`systemctl start understudy`. {module} goes on meanwhile.",
        ),
        Case::CopyUnwatched => (
            Warning,
            "daemon_gone",
            "This node gets every change of {module}, but would not take over: its daemon does not run.",
            "",
            "`systemctl start understudy`.",
        ),
        Case::BothServe => (
            Critical,
            "both_serve",
            "{module} runs on both nodes, each with changes that the other does not have.",
            "Nothing is lost yet. One side's changes have to give way; they are kept apart.",
            "Look at both. Then name the one whose changes stay: `understudy promote {module} --node {node} --accept split`.",
        ),

        Case::Stopped => (
            Warning,
            "stopped",
            "{module} is stopped everywhere: an operator ordered it.",
            "{complete}",
            "To start it: `understudy start {module}`.",
        ),
        Case::StoppedAndSilent => (
            Critical,
            "stopped_and_silent",
            "{module} is down: {down}. {silent}, and on {node} an operator has stopped it.",
            "Nothing is lost as long as {peer} comes back.",
            "To let {node} serve, if its data is the newest: `understudy start {module} --node {node}`. Else bring {peer} back.",
        ),
        Case::Moving => (
            Critical,
            "moving",
            "{module} is not served at this moment. {node} says: {why}.",
            "{complete}",
            "Wait a moment. How far it is: `understudy log {module} --follow`.",
        ),
        Case::GaveUp => (
            Critical,
            "gave_up",
            "{module} is down: {node} gave it up, {down}. The reason: {why}.",
            "{complete}",
            "Mend the cause, then `understudy reset {module}` and `understudy start {module} --node {node}`.",
        ),
        Case::Exhausted => (
            Critical,
            "exhausted",
            "{module} is down: the application failed too often on {node}, {down}. The reason: {why}.",
            "{complete}",
            "Mend the cause, then `understudy reset {module}`: it starts by itself.",
        ),
        Case::CannotStart => (
            Critical,
            "cannot_start",
            "{module} is down: {node} cannot start it, {down}. The reason: {why}.",
            "{complete}",
            "Mend that on {node}; it tries again by itself.",
        ),
        Case::CheckWaits => (
            Critical,
            "check_waits",
            "{module} is down: {down}, as a check demands. The reason: {why}.",
            "{complete}",
            "Mend what the check looks at; {module} starts by itself. To start it all the same: `understudy checks off {module}`.",
        ),
        Case::FirstStart => (
            Critical,
            "first_start",
            "{module} has never run: nobody has said yet which node has the good data.",
            "",
            "On the node that has it: `understudy promote {module} --accept first`. The other node's directory becomes a copy of it.",
        ),
        Case::Outdated => (
            Critical,
            "outdated",
            "{module} is down: {down}. The newest data is on {peer}; {silent}. {node} has an older copy and does not start on it.",
            "Nothing is lost as long as {peer} comes back.",
            "Bring {peer} back: {module} starts by itself. Only if it is gone for good: `understudy promote {module} --node {node} --accept outdated`, which gives its newest changes up.",
        ),
        Case::MayBeOutdated => (
            Critical,
            "may_be_outdated",
            "{module} is down: {down}. {silent}, and may have newer data than {node}, which therefore does not start.",
            "Nothing is lost as long as {peer} comes back.",
            "Bring {peer} back: {module} starts by itself. Only if it is gone for good: `understudy promote {module} --node {node} --accept outdated`, which gives up what only {peer} has.",
        ),
        Case::Incomplete => (
            Critical,
            "incomplete",
            "{module} is down: {down}. The copy on {node} was never finished, and cannot be used.",
            "Nothing is lost as long as {peer} comes back.",
            "Bring {peer} back: {module} starts by itself. If it is gone for good, restore the pre-resync snapshot with `understudy kept {module} restore --node {node}`, then run `understudy promote {module} --node {node} --accept outdated`.",
        ),
        Case::Split => (
            Critical,
            "split",
            "{module} is down: {down}. Both nodes have changes that the other does not have.",
            "Nothing is lost yet. One side's changes have to give way; they are kept apart.",
            "Look at both. Then name the one whose changes stay: `understudy promote {module} --node NODE --accept split`.",
        ),
        Case::FenceFailed => (
            Critical,
            "fence_failed",
            "{module} accepts no writes. On {node}, {why}.",
            "{node} acknowledges nothing until {peer} is fenced or reachable again.",
            "Repair the network or the fence device; fencing is retried automatically. If you have verified that {peer} is powered off, run `understudy fence confirm {peer}` on {node}.",
        ),
        Case::PromotionWaits => (
            Critical,
            "promotion_waits",
            "{module} is down: {down}. {silent}, and {node} does not take over because automatic failover is switched off.",
            "Nothing is lost as long as {peer} comes back.",
            "Bring {peer} back, or let {node} take over: `understudy promote {module} --node {node}`.",
        ),
        Case::NewestStopped => (
            Critical,
            "newest_stopped",
            "{module} is down: {down}. {peer} has the newest data and is stopped; {node} has an older copy and does not start on it.",
            "Nothing is lost: the newest data is on {peer}.",
            "`understudy start {module} --node {peer}`.",
        ),
        Case::Waits => (
            Critical,
            "waits",
            "{module} is down: {down}. {node} says: {why}.",
            "{complete}",
            "If that stays so for more than a minute: `understudy log {module}`.",
        ),

        Case::Up => (Ok, "up", "{module} runs on {nodes}.", "", ""),
        Case::Drained => (
            Warning,
            "drained",
            "{module} runs on {nodes}. {node} is drained: it takes no new clients.",
            "",
            "When it is to take them again: `understudy undrain {module} --node {node}`.",
        ),
        Case::AllDrained => (
            Critical,
            "all_drained",
            "No server of {module} is ready for new clients. {why}.",
            "",
            "To let {node} take them again: `understudy undrain {module} --node {node}`.",
        ),
        Case::PartlyUp => (
            Warning,
            "partly_up",
            "{module} runs on {nodes}, and not everywhere: {why}.",
            "",
            "See `understudy log {module} --node {node}`.",
        ),
        Case::Down => (
            Critical,
            "down",
            "{module} is down: {down}. {why}.",
            "",
            "Mend the cause, then `understudy reset {module}` and `understudy start {module}`.",
        ),
    }
}

/// `{lost}`. `whole`: everything acknowledged was there when the node took the lead. `sure`: nobody else can have gone on.
pub fn lost(whole: Option<bool>, sure: bool) -> &'static str {
    match (whole, sure) {
        (Some(true), true) => "Nothing that was acknowledged is lost.",
        (Some(true), false) => {
            "Nothing that was acknowledged is lost. (Should {peer} still serve somebody, cut off from here, then its changes are kept apart when it is back.)"
        }
        (Some(false), _) => {
            "Changes may be missing: {node} took the lead without the newest data, as it was ordered to."
        }
        (None, _) => "",
    }
}

/// `{lost}`, where the data of a node gave way since the service began: what had been acknowledged there is not in what is served.
pub const GAVE_WAY: &str = "Data that differed between the nodes was saved as a conflict copy: `understudy kept {module}` shows where, and how to use it.";

/// `{followed}`, where the copy of a node whose daemon is gone is whole, and its engine still connected.
pub const FOLLOWED: &str = "Nothing is being lost: {peer} still gets every change.";

/// `{complete}`, where both nodes are there, and one has complete data.
pub const COMPLETE: &str = "Nothing that was acknowledged is lost.";
