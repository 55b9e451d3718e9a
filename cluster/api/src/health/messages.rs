//! The health summary messages for every state of a module. Each tells an on-call operator what
//! happened, whether data is lost, and what to do next. `messages.snap` shows them with the
//! placeholders substituted.
//!
//! | placeholder | value |
//! |---|---|
//! | `{node}`, `{peer}` | the affected node and the other one |
//! | `{failed}` | the node on which the resync failed |
//! | `{since}` | ` (since 17:44:00 UTC)`, or nothing if the time is unknown |
//! | `{silent}` | `node2 has been unreachable since 17:43:50 UTC`, or `node2 is unreachable` |
//! | `{away}` | `; the service was unavailable for up to 10 s`, if there was an outage |
//! | `{before}` | `; before that it was unavailable for up to 10 s`, if there was an outage |
//! | `{down}` | `no node has served it since 17:43:50 UTC`, or `no node is serving it` |
//! | `{unknown}` | [`MAY_BE_DOWN`] |
//! | `{switch_off}` | [`SWITCH_OFF_PEER`](crate::condition::table::SWITCH_OFF_PEER) |
//! | `{retry}` | ` at 17:44:30 UTC`, the time of the next attempt, if it is known |
//! | `{swap}` | [`SWAP_TO_FIXED_PEER`], if the peer is an in-sync secondary |
//! | `{why}` | the cause of the failure, with the application's last output |
//! | `{followed}`, `{complete}` | [`STILL_REPLICATING`] and [`describe_guarantee`], if any |
//! | `{lost}` | the known data loss while a node is serving; see [`data_loss_text`] |

use super::ConditionCode;
use crate::status::{ModuleOnNode, WriteGuarantee};

/// A case, and the nodes that its message calls `{node}` and `{peer}`.
pub(super) type Classification<'a> = (Case, Option<&'a ModuleOnNode>, Option<&'a ModuleOnNode>);

/// The advice for a failing primary whose peer could take over. A `reset` of both nodes would give
/// the primary all its restarts again, and so delay the handover.
pub const SWAP_TO_FIXED_PEER: &str = " If it is fixed only on {peer}, run `understudy reset \
     {module} --node {peer}` and `understudy swap {module}` instead.";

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
    /// The overall state of a module, from the operator's point of view.
    // The module is being served.
    InSync
    InSyncWithoutQuorum
    NodeSuspect
    NodeFailed
    PeerUnhealthy
    PeerUnreachable
    ConnectionLost
    PeerStopped
    PeerGaveUp
    PeerCannotReplicate
    PeerDirectoryUnavailable
    ResyncBlocked
    ResyncFailed
    PeerSplit
    PeerWaits
    CatchingUp
    ResyncStalled
    Settling
    Asynchronous
    Congested
    FailoverOff
    FailedOnPeer
    OtherConfiguration
    QuorumUnreachable
    PeerCannotReachQuorum
    ArbiterChanging
    PeerDaemonGone
    DaemonGone
    BothServe
    // The module's engine is running, but the local daemon is not.
    Unsupervised
    SecondaryUnsupervised
    // The module is not being served.
    Stopped
    StoppedAndUnreachable
    Moving
    StartingFirstTime
    GaveUp
    Exhausted
    CannotStart
    CannotMountOrResync
    DirectoryUnavailable
    CheckWaits
    NoInitialData
    FirstStart
    Outdated
    MayBeOutdated
    Incomplete
    IncompleteWithoutSnapshot
    NoCurrentCopy
    Split
    FenceFailed
    PrimaryCutOff
    PromotionWaits
    NewestStopped
    Waits
    // Services and farms, which have no replicated data.
    Up
    ServerCutOff
    ServerExcluded
    AllServersCutOff
    Drained
    AllDrained
    PartlyUp
    Down
    // Maintenance.
    Maintenance
    PeerInMaintenance
    ServerInMaintenance
    StoppedForMaintenance
    DownForMaintenance
    NewestInMaintenance
    Restoring
}

/// The parts of a health summary: the code, the texts that describe the situation and the data
/// loss, and the next step if it is more specific than that of the code.
pub type MessageTemplate = (
    ConditionCode,
    &'static str,
    &'static str,
    Option<&'static str>,
);

/// Returns the message templates for a module in the given overall state.
pub fn health_message_template_for(case: Case) -> MessageTemplate {
    match case {
        Case::InSync => (
            ConditionCode::InSync,
            "{module} is running on {node}{since}{before}. {peer} is in sync and takes over if \
             {node} fails.",
            "{lost}",
            None,
        ),
        Case::InSyncWithoutQuorum => (
            ConditionCode::InSync,
            "{module} is running on {node}{since}{before}. {peer} is in sync. If {node} is lost, \
             an operator must promote {peer}.",
            "{lost}",
            None,
        ),
        Case::Maintenance => (
            ConditionCode::Maintenance,
            "{module} is in maintenance. Its application is not managed and may be stopped. It is \
             not started after a failure or a failover.",
            "",
            None,
        ),
        Case::PeerInMaintenance => (
            ConditionCode::NodeMaintenance,
            "{module} is running on {node}{since}{before}. {peer} is in maintenance.",
            "{lost}",
            Some(
                "There is no second copy. When the work is done, run `understudy maintenance off \
             --node {peer}`.",
            ),
        ),
        Case::ServerInMaintenance => (
            ConditionCode::NodeMaintenance,
            "{module} is running on {nodes}. {node} is in maintenance.",
            "",
            None,
        ),
        Case::StoppedForMaintenance => (
            ConditionCode::NodeMaintenance,
            "{module} is stopped on all nodes. {node} is in maintenance.",
            "{complete}",
            None,
        ),
        Case::DownForMaintenance => (
            ConditionCode::DownForMaintenance,
            "{module} is down, because {node} is in maintenance and no other node runs it.",
            "{complete}",
            None,
        ),
        Case::NewestInMaintenance => (
            ConditionCode::NewestStopped,
            "{module} is down: {down}. {peer} has the newest data but is in maintenance, \
             and {node} does not start on its outdated copy.",
            "{complete}",
            Some("Run `understudy maintenance off --node {peer}`."),
        ),
        Case::Restoring => (
            ConditionCode::RestoreUnfinished,
            "{module} is down for a restore or a rewind.",
            "",
            None,
        ),
        Case::NodeSuspect => (
            ConditionCode::NodeSuspect,
            "{module} is running on {node}{since}, but clients may be blocked: {why}.",
            "",
            None,
        ),
        Case::NodeFailed => (
            ConditionCode::NodeFailed,
            "{module} cannot serve clients on {node}: {why}.",
            "",
            None,
        ),
        Case::PeerUnhealthy => (
            ConditionCode::PeerFailed,
            "{module} is running on {node}{since}{before}. {peer} may be unable to take over: \
             {why}.",
            "{lost}",
            Some("Repair the fault on {peer}. Until then, keep {node} running."),
        ),
        Case::PeerUnreachable => (
            ConditionCode::NodeUnreachable,
            "{module} is running on {node}{since}. {silent}{away}.",
            "{lost}",
            Some(
                "There is no second copy: check {peer}. It resynchronises automatically when it is \
             back.",
            ),
        ),
        Case::ConnectionLost => (
            ConditionCode::ConnectionLost,
            "{module} is running on {node}{since}{before}. It is degraded because the connection \
             to {peer} is lost.",
            "{lost}",
            None,
        ),
        Case::PeerStopped => (
            ConditionCode::PeerStopped,
            "{module} is running on {node}{since}{before}. It is stopped on {peer}.",
            "{lost}",
            None,
        ),
        Case::PeerGaveUp => (
            ConditionCode::PeerGaveUp,
            "{module} is running on {node}{since}{before}. It was stopped on {peer} after a \
             failure: {why}.",
            "{lost}",
            None,
        ),
        Case::PeerCannotReplicate => (
            ConditionCode::PeerFailed,
            "{module} is running on {node}{since}{before}. {peer} cannot replicate: {why}.",
            "{lost}",
            None,
        ),
        Case::PeerDirectoryUnavailable => (
            ConditionCode::PeerFailed,
            "{module} is running on {node}{since}{before}. A replicated directory is unavailable \
             on {peer}: {why}.",
            "{lost}",
            Some(
                "There is no second copy. Make that directory available on {peer}, which then \
             resynchronises automatically.",
            ),
        ),
        Case::ResyncBlocked => (
            ConditionCode::ResyncBlocked,
            "{module} is running on {node}{since}{before}. The resync of {peer} is blocked, so \
             there is no second copy.",
            "The data on {peer} is preserved, including any changes that {node} lacks.",
            Some("{peer} reports: {why}."),
        ),
        Case::ResyncFailed => (
            ConditionCode::ResyncFailed,
            "{module} is running on {node}{since}{before}. The resync of {peer} failed with an \
             error on {failed}: {why}.",
            "{lost}",
            None,
        ),
        Case::PeerSplit => (
            ConditionCode::PeerSplit,
            "{module} is running on {node}{since}{before}. The data has diverged: {peer} has \
             changes that {node} lacks, so it is not replicating.",
            "One node's changes must be replaced; they are saved as a conflict copy.",
            None,
        ),
        Case::PeerWaits => (
            ConditionCode::PeerNotReady,
            "{module} is running on {node}{since}{before}. {peer} is not replicating yet: {why}.",
            "{lost}",
            None,
        ),
        Case::CatchingUp => (
            ConditionCode::Resyncing,
            "{module} is running on {node}{since}{before}. {peer} is back and is resynchronising.",
            "{lost}",
            None,
        ),
        Case::ResyncStalled => (
            ConditionCode::ResyncFailed,
            "{module} is running on {node}{since}{before}. The resync of {peer} has made no \
             measurable progress for several seconds.",
            "{lost}",
            Some(
                "There is no second copy. If this lasts more than a minute, \
                 check the disk of {peer} and see `understudy log {module} --node {peer}`.",
            ),
        ),
        Case::Settling => (
            ConditionCode::PeerNotReady,
            "{module} is running on {node}{since}{before}. {peer} cannot take over yet: {why}.",
            "{lost}",
            Some("If this lasts more than a minute, see `understudy log {module}`."),
        ),
        Case::Asynchronous => (
            ConditionCode::Asynchronous,
            "{module} is running on {node}{since}{before}. {peer} replicates with a lag of at \
             most one second (`ack = \"async\"`). If {node} fails, an operator must decide on \
             the failover.",
            "{lost}",
            None,
        ),
        Case::Congested => (
            ConditionCode::Congested,
            "{module} is running on {node}{since}{before}. The application is throttled, because \
             the replication lag of {peer} has reached its limit.",
            "{lost}",
            None,
        ),
        Case::FailoverOff => (
            ConditionCode::FailoverOff,
            "{module} is running on {node}{since}{before}. Automatic failover is off: if {node} \
             fails, no node takes over.",
            "{lost}",
            None,
        ),
        Case::FailedOnPeer => (
            ConditionCode::FailedOnPeer,
            "{module} is running on {node}{since}{before}. {peer} is in sync but would not take \
             over, because the application failed too often there: {why}.",
            "{lost}",
            None,
        ),
        Case::OtherConfiguration => (
            ConditionCode::ConfigDiffers,
            "{module} is running on {node}{since}{before}. {peer} is in sync, but would run the \
             module with a different configuration than {node}.",
            "{lost}",
            None,
        ),
        Case::QuorumUnreachable => (
            ConditionCode::QuorumUnreachable,
            "{module} is running on {node}{since}{before}. {peer} is in sync but may not take \
             over: {why}.",
            "{lost}",
            None,
        ),
        Case::PeerCannotReachQuorum => (
            ConditionCode::QuorumUnreachable,
            "{module} is running on {node}{since}{before}. {peer} is in sync but would not take \
             over: {why}.",
            "{lost}",
            Some(
                "On {peer}, check the quorum's address, any firewall in between, and the files \
                 named in [quorum] of cluster.toml. Until this is fixed, keep {node} running.",
            ),
        ),
        Case::ArbiterChanging => (
            ConditionCode::ArbiterChanging,
            "{module} is running on {node}{since}{before}. {peer} is in sync but would not take \
             over, because the quorum, fencing or timings are being changed.",
            "{lost}",
            None,
        ),
        Case::PeerDaemonGone => (
            ConditionCode::DaemonUnreachable,
            "{module} is running on {node}{since}{before}. {peer} still receives every change, \
             but it would not take over because its daemon does not respond.",
            "{lost}",
            Some("Run `systemctl restart understudy` on {peer}."),
        ),
        Case::DaemonGone => (
            ConditionCode::DaemonUnreachable,
            "{module} is running on {node} without supervision, because the daemon there does \
             not respond. If the application fails, it is neither restarted nor failed over.",
            "{followed}",
            None,
        ),
        Case::Unsupervised => (
            ConditionCode::DaemonUnreachable,
            "{module} is running on this node without supervision, because the daemon is not \
             running. If the application fails, it is neither restarted nor failed over.",
            "",
            Some("Run `systemctl start understudy`. This does not interrupt {module}."),
        ),
        Case::SecondaryUnsupervised => (
            ConditionCode::DaemonUnreachable,
            "This node receives every change of {module}, but it would not take over because its \
             daemon is not running.",
            "",
            Some("Run `systemctl start understudy`."),
        ),
        Case::BothServe => (
            ConditionCode::SplitBrain,
            "Split brain: {module} is running on both nodes, and each has changes that the other \
             lacks.",
            "One node's changes must be replaced; they are saved as a conflict copy.",
            Some(
                "Compare the data on both nodes, then promote the node whose changes you want to \
             keep: `understudy promote {module} --node NODE --accept split`.",
            ),
        ),

        Case::Stopped => (
            ConditionCode::Stopped,
            "{module} is stopped on all nodes.",
            "{complete}",
            None,
        ),
        Case::StoppedAndUnreachable => (
            ConditionCode::StoppedAndUnreachable,
            "{unknown}. {silent}, and an operator has stopped the module on {node}.",
            "Whether data is lost is unknown until {peer} is back.",
            None,
        ),
        Case::Moving => (
            ConditionCode::Moving,
            "{module} is temporarily unavailable. {node} reports: {why}.",
            "{complete}",
            None,
        ),
        Case::StartingFirstTime => (
            ConditionCode::FirstStart,
            "{module} is starting on {node}. Its data is then copied to {peer}.",
            "",
            Some("Wait a moment. To follow the progress, run `understudy log {module} --follow`."),
        ),
        Case::GaveUp => (
            ConditionCode::GaveUp,
            "{module} is down: {down}. It was stopped on {node} after a failure: {why}.",
            "{complete}",
            None,
        ),
        Case::Exhausted => (
            ConditionCode::Exhausted,
            "{module} is down: {down}. The application failed too often on {node}: {why}.",
            "{complete}",
            None,
        ),
        Case::CannotStart => (
            ConditionCode::CannotStart,
            "{module} is down: {down}. {node} cannot start it: {why}.",
            "{complete}",
            None,
        ),
        Case::CannotMountOrResync => (
            ConditionCode::CannotStart,
            "{module} is down: {down}. {node} cannot mount the data, and {peer} can take over only \
             after a resync, which has failed: {why}.",
            "",
            Some("Do that on {node}; see \"Bad sectors\" in the manual."),
        ),
        Case::DirectoryUnavailable => (
            ConditionCode::DirectoryUnavailable,
            "{module} is down: {down}. A replicated directory is unavailable on {node}: {why}.",
            "Whether data is lost is unknown until the disk is back.",
            None,
        ),
        Case::CheckWaits => (
            ConditionCode::CheckWaits,
            "{module} is down: {down}. A failing check has suspended it: {why}.",
            "{complete}",
            None,
        ),
        Case::NoInitialData => (
            ConditionCode::FirstStart,
            "{module} has not started yet, because its initial data has not been chosen.",
            "",
            None,
        ),
        Case::FirstStart => (
            ConditionCode::Incomplete,
            "{module} cannot start, because no reachable node has an initialised copy of its data.",
            "",
            Some(
                "If {module} has run before, bring back the node that has its data. If it is new, \
             run `understudy promote {module} --accept first` on the node that has the correct \
             data; the other node's directory becomes a copy of it.",
            ),
        ),
        Case::Outdated => (
            ConditionCode::Outdated,
            "{unknown}. {silent}, and {peer} has the newest data. {node} does not \
             start on its outdated copy.",
            "Whether data is lost is unknown until {peer} is back.",
            Some(
                "Bring {peer} back, and {module} starts automatically. Only if that node will not \
             return in time, {switch_off}, then run `understudy promote {module} --node {node} \
             --accept outdated`, which gives up the changes that only {peer} has.",
            ),
        ),
        Case::MayBeOutdated => (
            ConditionCode::Outdated,
            "{unknown}. {silent} and may have newer data, so {node} does not start.",
            "Whether data is lost is unknown until {peer} is back.",
            None,
        ),
        Case::Incomplete => (
            ConditionCode::Incomplete,
            "{module} is down: {down}. The copy on {node} is unusable, because its resync did \
             not complete, or a disk was replaced or restored.",
            "Whether data is lost is unknown until {peer} is back.",
            Some(
                "Bring {peer} back, and {module} starts automatically. If that node is permanently \
                 lost, {switch_off}, restore the snapshot taken before the resync with \
                 `understudy conflicts {module} restore --node {node}`, then run \
                 `understudy promote {module} --node {node} --accept outdated`. \
                 If there is no snapshot, `promote` explains what remains.",
            ),
        ),
        Case::IncompleteWithoutSnapshot => (
            ConditionCode::Incomplete,
            "{module} is down: {down}. The copy on {node} is incomplete, and has no snapshot to \
             return to.",
            "Whether data is lost is unknown until {peer} is back.",
            Some(
                "Bring {peer} back, and {module} starts automatically. If that node is permanently \
             lost, {switch_off}, then run `understudy promote {module} --node {node} --accept \
             inconsistent`. The files are a mixture of old and new data, so check them or restore \
             a backup.",
            ),
        ),
        Case::NoCurrentCopy => (
            ConditionCode::Incomplete,
            "{module} is down: {down}. Neither node has a complete, up-to-date copy, because a \
             disk was replaced or restored from an image, or a resync did not complete.",
            "The most recent writes may be lost.",
            None,
        ),
        Case::Split => (
            ConditionCode::SplitBrain,
            "{module} is down: {down}. The data has diverged: each node has changes that the \
             other lacks.",
            "One node's changes must be replaced; they are saved as a conflict copy.",
            None,
        ),
        Case::FenceFailed => (
            ConditionCode::FenceFailed,
            "{module} accepts no writes. On {node}, {why}.",
            "{node} acknowledges nothing until {peer} is fenced or reachable again.",
            None,
        ),
        Case::PrimaryCutOff => (
            ConditionCode::Waiting,
            "{module} accepts no writes on {node}, which reaches neither {peer} nor the quorum. \
             {peer} may have taken over.",
            "{node} acknowledges nothing until it reaches one of them.",
            Some(
                "Check the network and firewall of {node}, and run `understudy status` on {peer}.",
            ),
        ),
        Case::PromotionWaits => (
            ConditionCode::PromotionRequired,
            "{unknown}. {silent}, and {node} does not take over because automatic \
             failover is off.",
            "Whether data is lost is unknown until {peer} is back.",
            None,
        ),
        Case::NewestStopped => (
            ConditionCode::NewestStopped,
            "{module} is down: {down}. {peer} has the newest data but is stopped, and {node} \
             does not start on its outdated copy.",
            "{complete}",
            None,
        ),
        Case::Waits => (
            ConditionCode::Waiting,
            "{module} is down: {down}. {node} reports: {why}.",
            "{complete}",
            None,
        ),

        Case::Up => (
            ConditionCode::Up,
            "{module} is running on {nodes}.",
            "",
            None,
        ),
        Case::ServerCutOff => (
            ConditionCode::NodeSuspect,
            "{module} is running, but not all of its servers can reach the clients' network: \
             {why}.",
            "",
            Some(
                "Check the network of {node}. If the fault lasts, \
                 the servers without one take over.",
            ),
        ),
        Case::ServerExcluded => (
            ConditionCode::NodeSuspect,
            "{module} is running, but not all of its servers can reach the clients' network: \
             {why}.",
            "",
            Some(
                "Repair the network of {node}. The other servers have taken over its clients, \
                 and it returns automatically.",
            ),
        ),
        Case::AllServersCutOff => (
            ConditionCode::NodeFailed,
            "No server that is ready for the clients of {module} can reach their network: {why}.",
            "",
            Some("Repair the network. The farm then recovers automatically."),
        ),
        Case::Drained => (
            ConditionCode::Drained,
            "{module} is running on {nodes}. {node} is drained and accepts no new clients.",
            "",
            None,
        ),
        Case::AllDrained => (
            ConditionCode::AllDrained,
            "No server of {module} is ready for new clients. {why}.",
            "",
            None,
        ),
        Case::PartlyUp => (
            ConditionCode::PartlyUp,
            "{module} is running on {nodes}, but not on all of its nodes: {why}.",
            "",
            None,
        ),
        Case::Down => (
            ConditionCode::Down,
            "{module} is down: {down}. {why}.",
            "",
            None,
        ),
    }
}

/// Returns the text for the `{lost}` placeholder, which states whether data was lost.
/// `had_all_writes` is true if the node had all writes that `guarantee` covers when it became
/// primary. `no_split_brain` is true if the peer cannot also have continued.
pub fn data_loss_text(
    had_all_writes: Option<bool>,
    no_split_brain: bool,
    guarantee: Option<WriteGuarantee>,
) -> &'static str {
    match (had_all_writes, guarantee) {
        (Some(true), Some(WriteGuarantee::Acknowledged)) if !no_split_brain => {
            "{node} has all writes that were acknowledged while the nodes were connected. If \
             {peer} is partitioned and still serving clients, its changes are saved as a conflict \
             copy when it reconnects."
        }
        (Some(true), Some(WriteGuarantee::Flushed)) if !no_split_brain => {
            "{node} has all writes that were flushed while the nodes were connected. If {peer} is \
             partitioned and still serving clients, its changes are saved as a conflict copy when \
             it reconnects."
        }
        (Some(true), _) => describe_guarantee(guarantee),
        (Some(false), _) => {
            "Changes may be missing: {node} was promoted without proof that it had the newest data."
        }
        (None, _) => "",
    }
}

/// The text for the `{lost}` placeholder if a conflict copy was created since the module started on
/// the serving node. The acknowledged writes in that copy are not in the served data.
pub const CONFLICT_COPY_CREATED: &str = "Data that differed between the nodes was saved as a \
     conflict copy: `understudy conflicts {module}` shows where, and how to use it.";

/// Replaces [`CONFLICT_COPY_CREATED`] after a power cut. It claims nothing about flushed writes,
/// because a very recent disk image looks the same.
pub const BOTH_LOST_POWER: &str = "Both nodes lost power, so unflushed writes may be missing. Data \
     that differed was saved as a conflict copy (`understudy conflicts {module}`).";

/// The statement about data loss (placeholder `{followed}`) if the primary's daemon is down, but
/// the secondary is in sync and still connected.
pub const STILL_REPLICATING: &str = "{peer} is still in sync and receives every change.";

/// Returns the strongest statement about data loss that `guarantee` supports, for a replica that is
/// known to be up to date. It is empty if the guarantee is unknown.
pub fn describe_guarantee(guarantee: Option<WriteGuarantee>) -> &'static str {
    match guarantee {
        Some(WriteGuarantee::Acknowledged) => "No acknowledged writes were lost.",
        Some(WriteGuarantee::Flushed) => {
            "No flushed writes were lost. Unflushed writes may not survive a failure."
        }
        Some(WriteGuarantee::Replicated) => {
            "The most recent writes may not survive a failover, even if they were flushed."
        }
        None => "",
    }
}

/// The statement of an outage, with which the templates for a module that is not served begin.
pub const IS_DOWN: &str = "{module} is down: {down}";

/// Replaces [`IS_DOWN`] while the peer is unreachable. Its engine and application may still be
/// serving clients without their daemon.
pub const MAY_BE_DOWN: &str =
    "{module} may be down: no reachable node is serving it, and the state of {peer} is unknown";
