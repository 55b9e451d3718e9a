//! The health summary of a module, shared by the command line, monitoring, notifications and the
//! JSON output.
//!
//! It is a pure function of the status that all nodes report. It is informational only and never
//! affects failover decisions. The message templates are in `messages.rs`.

pub mod backup;
pub mod data_loss;
mod dataless;
mod evidence;
mod farm_evidence;
mod farm_network;
pub mod incidents;
mod maintenance;
mod messages;
mod mounts;
pub mod notify;
mod pending_config;
pub mod preview;
pub mod snapshot;
#[cfg(test)]
mod tests;

use crate::api::codes::{FailoverReason, FindingCode};
use crate::api::status::{ClusterStatus, ModuleOnNode, ModuleStatus, QuorumStatus, WriteGuarantee};
pub use crate::api::status::{Finding, HealthSummary, Level};
use cluster_config::{ModuleKind, QuorumBackend};
use cluster_core::failover::{FailedComponent, LastFailure, ReasonCode, State};
use cluster_core::heartbeat::LinkState;
use fsrepl::engine::control::api::{ResyncFailure, group_conflict_copies};
use fsrepl::snapshot::SnapshotState;
use fsrepl_types::report::format_bytes;
use fsrepl_types::report::{DataState, OpenEnum};
use messages::Case;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

/// Returns the health summary of a module.
pub fn evaluate_module_health(
    module: &ModuleStatus,
    quorum: &QuorumStatus,
    now: SystemTime,
) -> HealthSummary {
    if let Some(summary) = backup::summarize_unfinished_restore(module) {
        return summary;
    }
    let (case, node, peer) = if module.is_mirror() {
        classify_mirror_health(module)
    } else {
        farm_network::classify_network_faults(module)
            .unwrap_or_else(|| classify_service_or_farm_health(module))
    };
    let (case, node, peer) = maintenance::reclassify(module, (case, node, peer));
    let renderer = MessageRenderer {
        module,
        quorum,
        node,
        peer,
        now,
    };
    let mut summary = renderer.render(case);
    if case != Case::Maintenance
        && module
            .primary_node()
            .is_some_and(|primary| primary.maintenance)
    {
        summary.situation += " The module is in maintenance, so its application may be stopped.";
    }
    if !module.is_mirror() && module.kind != ModuleKind::Farm {
        return summary;
    }
    let mut findings = Findings::default();
    add_module_health_findings(module, &mut findings);
    let Some((finding, problem)) =
        evidence::select_finding_for_summary(&findings.found, summary.level)
    else {
        return summary;
    };
    let template = if module.is_mirror() {
        "{module} is running on {node}{since}"
    } else {
        "{module} is running on {nodes}"
    };
    let running = renderer.expand_placeholders(template, case);
    // These findings cast doubt on the data, so the summary must not state that it is complete.
    let is_data_in_doubt = matches!(
        finding.code.known(),
        Some(
            FindingCode::FlushFailed
                | FindingCode::CopiesDiffer
                | FindingCode::CopiesUnverified
                | FindingCode::UnreplicatedMount
        )
    );
    HealthSummary {
        level: finding.level,
        code: OpenEnum::from_name(finding.code.as_str()),
        situation: format!("{running}, but {problem}."),
        lost: if is_data_in_doubt {
            String::new()
        } else {
            summary.lost
        },
        next_step: format!("{}.", finding.text.trim_end_matches('.')),
    }
}

/// Returns the health summary for a node whose daemon is not running while the module's engine
/// still is.
pub fn evaluate_health_without_daemon(module: &str, is_serving: bool) -> HealthSummary {
    let module = ModuleStatus {
        name: module.to_owned(),
        ..ModuleStatus::default()
    };
    let case = if is_serving {
        Case::Unsupervised
    } else {
        Case::SecondaryUnsupervised
    };
    MessageRenderer {
        module: &module,
        quorum: &QuorumStatus::default(),
        node: None,
        peer: None,
        now: SystemTime::UNIX_EPOCH,
    }
    .render(case)
}

type Classification<'a> = (Case, Option<&'a ModuleOnNode>, Option<&'a ModuleOnNode>);

fn classify_mirror_health(module: &ModuleStatus) -> Classification<'_> {
    let is_blocked = |node_status: &&ModuleOnNode| {
        node_status.reachable && node_status.reason_code == ReasonCode::FenceFailed
    };
    if let Some(node) = module.nodes.iter().find(is_blocked) {
        return (Case::FenceFailed, Some(node), module.other_node(&node.node));
    }
    // A node in state PRIM depends on its peer. If the peer continues alone, the node has been
    // superseded and has not learned of it yet, which is not a split brain.
    let has_degraded_primary = (module.nodes.iter())
        .any(|node_status| node_status.is_serving() && node_status.state == State::Alone);
    let serving: Vec<&ModuleOnNode> = module
        .nodes
        .iter()
        .filter(|node_status| node_status.is_serving())
        .filter(|node_status| !(has_degraded_primary && node_status.state == State::Prim))
        .collect();
    match serving.as_slice() {
        [node] => {
            let peer = module.other_node(&node.node);
            (
                peer.map_or(Case::PeerWaits, |peer| {
                    classify_health_of_running_mirror_module(module, node, peer)
                }),
                Some(node),
                peer,
            )
        }
        [node, peer, ..] => (Case::BothServe, Some(node), Some(peer)),
        [] => classify_why_mirror_module_is_down(module),
    }
}

fn classify_health_of_running_mirror_module(
    module: &ModuleStatus,
    node: &ModuleOnNode,
    peer: &ModuleOnNode,
) -> Case {
    let failover = &module.can_fail_over;
    match peer.state.known() {
        _ if node.health.has_failed() => Case::NodeFailed,
        _ if !node.health.is_healthy() => Case::NodeSuspect,
        // A connected engine proves that the peer's host is alive.
        _ if !peer.reachable && node.session == Some(true) => Case::PeerDaemonGone,
        _ if !peer.reachable => Case::PeerUnreachable,
        _ if peer.is_stopped_after_failure() => Case::PeerGaveUp,
        // The peer's daemon has just started.
        Some(State::Stop) if peer.reason_code == ReasonCode::NotReported => Case::PeerWaits,
        Some(State::Stop) => Case::PeerStopped,
        _ if peer.reason_code == ReasonCode::DirectoryUnavailable => Case::PeerDirectoryUnavailable,
        _ if matches!(
            peer.reason_code.known(),
            Some(ReasonCode::Split | ReasonCode::Unrelated)
        ) =>
        {
            Case::PeerSplit
        }
        _ if !peer.health.is_healthy() => Case::PeerUnhealthy,
        _ if peer.reason_code == ReasonCode::ResyncBlocked => Case::ResyncBlocked,
        // The peer's state alternates with each retry, so it is not considered.
        _ if node.resync_failure.is_some() => Case::ResyncFailed,
        _ if peer.reason_code == ReasonCode::Exhausted => Case::FailedOnPeer,
        Some(State::Second) if failover.reason_code == FailoverReason::OtherConfiguration => {
            Case::OtherConfiguration
        }
        _ if !peer.is_ready() && peer.trouble.is_some() => Case::PeerCannotReplicate,
        // A resync cannot progress without a connection. With one, the primary's engine reports a
        // lack of progress as a resync failure.
        // Either node may notice the loss first: a frozen engine still reports its connection.
        Some(State::Second)
            if !peer.is_ready() && [node.session, peer.session].contains(&Some(false)) =>
        {
            Case::ConnectionLost
        }
        Some(State::Second) if !peer.is_ready() && node.resync_stalled => Case::ResyncStalled,
        Some(State::Second) if !peer.is_ready() => Case::CatchingUp,
        Some(State::Second)
            if node.congestion.is_some()
                && (failover.now || failover.reason_code == FailoverReason::MayLag) =>
        {
            Case::Congested
        }
        Some(State::Second) if failover.reason_code == FailoverReason::MayLag => Case::Asynchronous,
        Some(State::Second)
            if !module.failover || failover.reason_code == FailoverReason::FailoverOff =>
        {
            Case::FailoverOff
        }
        Some(State::Second) if failover.now => Case::InSync,
        Some(State::Second) if node.state == State::Alone => Case::ConnectionLost,
        Some(State::Second) if failover.reason_code == FailoverReason::QuorumUnreachable => {
            Case::QuorumAway
        }
        Some(State::Second) if failover.reason_code == FailoverReason::CannotQueryQuorum => {
            Case::PeerCannotReachQuorum
        }
        Some(State::Second) if failover.reason_code == FailoverReason::ArbiterChanging => {
            Case::ArbiterChanging
        }
        Some(State::Second) => Case::Settling,
        _ => Case::PeerWaits,
    }
}

/// Returns true if `node` is starting a mirror that, as far as is known, has had no clients and no
/// failure, and whose other node has never completed a copy.
fn is_starting_first_time(module: &ModuleStatus, node: &ModuleOnNode) -> bool {
    let has_no_copy = |peer: &ModuleOnNode| {
        peer.reachable && (!peer.has_data() || peer.data_state() == Some(DataState::Inconsistent))
    };
    module.served_until.is_none()
        && (module.nodes.iter()).all(|one| one.trouble.is_none())
        && module.other_node(&node.node).is_some_and(has_no_copy)
}

fn classify_why_mirror_module_is_down(module: &ModuleStatus) -> Classification<'_> {
    let pair = |case: Case, node: &'_ ModuleOnNode| -> Option<(Case, String)> {
        Some((case, node.node.clone()))
    };
    let found = module
        .nodes
        .iter()
        .filter(|node_status| node_status.reachable)
        .filter_map(|node_status| {
            let other = module.other_node(&node_status.node);
            let unreachable = other.is_none_or(|other| !other.reachable);
            let stopped = other.is_some_and(|other| other.reachable && other.state == State::Stop);
            match node_status.reason_code.known() {
                // This node still receives the peer's writes, so the peer is serving although its
                // daemon does not respond.
                _ if unreachable
                    && node_status.state == State::Second
                    && node_status.session == Some(true) =>
                {
                    pair(Case::DaemonGone, other?)
                }
                _ if node_status.is_stopped_after_failure() => pair(Case::GaveUp, node_status),
                _ if node_status.state == State::Stop => None,
                Some(ReasonCode::DirectoryUnavailable) => {
                    pair(Case::DirectoryUnavailable, node_status)
                }
                _ if node_status.is_awaiting_retry() => pair(Case::Exhausted, node_status),
                _ if node_status.is_in_transition() && node_status.state != State::Second => {
                    match is_starting_first_time(module, node_status) {
                        true => pair(Case::StartingFirstTime, node_status),
                        false => pair(Case::Moving, node_status),
                    }
                }
                Some(ReasonCode::Exhausted) => pair(Case::Exhausted, node_status),
                Some(ReasonCode::CheckWaits) => pair(Case::CheckWaits, node_status),
                // An unreachable node may have data, in which case the service is down.
                Some(ReasonCode::FirstStart)
                    if !unreachable && module.is_mirror_before_first_sync() =>
                {
                    pair(Case::NoInitialData, node_status)
                }
                Some(ReasonCode::FirstStart) => pair(Case::FirstStart, node_status),
                Some(ReasonCode::Split | ReasonCode::Unrelated) => pair(Case::Split, node_status),
                Some(ReasonCode::Outdated | ReasonCode::Refused) if unreachable => {
                    pair(Case::Outdated, node_status)
                }
                Some(
                    ReasonCode::LeaseAtPeer
                    | ReasonCode::PowerCut
                    | ReasonCode::SecondaryWaits
                    | ReasonCode::MayLag
                    | ReasonCode::ConsentNeeded,
                ) if unreachable => pair(Case::MayBeOutdated, node_status),
                Some(ReasonCode::Unusable) if !unreachable => {
                    pair(Case::NoCurrentCopy, node_status)
                }
                Some(ReasonCode::Inconsistent | ReasonCode::Unusable) => {
                    match module.consistent.as_ref().map(|snapshot| snapshot.state) {
                        Some(SnapshotState::GivenUp) => {
                            pair(Case::IncompleteWithoutSnapshot, node_status)
                        }
                        Some(SnapshotState::Kept) | None => pair(Case::Incomplete, node_status),
                    }
                }
                Some(ReasonCode::FailoverOff) => pair(Case::PromotionWaits, node_status),
                Some(ReasonCode::PeerUnwilling) if stopped => {
                    pair(Case::NewestStopped, node_status)
                }
                _ if node_status.trouble.is_some() => pair(Case::CannotStart, node_status),
                _ => pair(Case::Waits, node_status),
            }
        });
    // Report conditions that need an operator before those that resolve themselves, and causes
    // before their consequences.
    let rank = |case: Case| match case {
        Case::DaemonGone => 0,
        Case::Moving | Case::StartingFirstTime => 1,
        Case::GaveUp | Case::Exhausted => 2,
        Case::DirectoryUnavailable => 3,
        Case::CannotStart | Case::CheckWaits => 4,
        Case::Waits => 6,
        _ => 5,
    };
    let is_retried = |name: &str| {
        module
            .state_on_node(name)
            .is_some_and(ModuleOnNode::is_awaiting_retry)
    };
    match found.min_by_key(|(case, name)| (rank(*case), !is_retried(name))) {
        Some((case, name)) => (case, module.state_on_node(&name), module.other_node(&name)),
        None if module
            .nodes
            .iter()
            .all(|node_status| node_status.state == State::Stop) =>
        {
            (Case::Stopped, None, None)
        }
        None => {
            let unreachable = module
                .nodes
                .iter()
                .find(|node_status| !node_status.reachable);
            (
                Case::StoppedAndUnreachable,
                unreachable.and_then(|unreachable| module.other_node(&unreachable.node)),
                unreachable,
            )
        }
    }
}

fn classify_service_or_farm_health(module: &ModuleStatus) -> Classification<'_> {
    let is_drained = |node_status: &&ModuleOnNode| node_status.reason_code == ReasonCode::Drained;
    let drained = module.nodes.iter().find(is_drained);
    let idle = module
        .nodes
        .iter()
        .find(|node_status| !node_status.is_serving() && !is_drained(node_status));
    match (module.nodes.iter().any(ModuleOnNode::is_serving), idle) {
        (false, _) if drained.is_some() => (Case::AllDrained, drained, None),
        (true, None) if drained.is_some() => (Case::Drained, drained, None),
        (_, None) => (Case::Up, module.nodes.first(), None),
        (true, idle) => (Case::PartlyUp, idle, None),
        (false, _)
            if module.nodes.iter().all(|node_status| {
                node_status.state == State::Stop && !node_status.is_stopped_after_failure()
            }) =>
        {
            (Case::Stopped, None, None)
        }
        (false, Some(node)) if node.is_awaiting_retry() => (Case::Exhausted, idle, None),
        (false, idle) => (Case::Down, idle, None),
    }
}

/// Substitutes names, times and reasons into the message templates.
struct MessageRenderer<'a> {
    module: &'a ModuleStatus,
    quorum: &'a QuorumStatus,
    node: Option<&'a ModuleOnNode>,
    peer: Option<&'a ModuleOnNode>,
    now: SystemTime,
}

impl MessageRenderer<'_> {
    fn render(&self, case: Case) -> HealthSummary {
        let (level, code, situation, lost, next_step) = messages::health_message_template_for(case);
        let templates = match self.module.dataless {
            true => dataless::adapt_templates(case, [situation, lost, next_step]),
            false => [situation, lost, next_step].map(str::to_owned),
        };
        let [situation, lost, next_step] =
            templates.map(|text| self.expand_placeholders(&text, case));
        HealthSummary {
            level,
            code: code.into(),
            situation,
            lost,
            next_step,
        }
    }

    fn expand_placeholders(&self, text: &str, case: Case) -> String {
        let name = |node_status: Option<&ModuleOnNode>| {
            node_status
                .map_or("the other node", |node_status| node_status.node.as_str())
                .to_owned()
        };
        let service = self
            .node
            .and_then(|node_status| node_status.service.clone())
            .unwrap_or_default();
        // Split brain is ruled out if the peer is reachable, or if a witness allows only one node
        // to continue.
        let no_split_brain = matches!(
            self.quorum.kind.known(),
            Some(QuorumBackend::Witness | QuorumBackend::Etcd)
        ) || self.peer.is_none_or(|peer| peer.reachable);
        let all = &self.module.nodes;
        // Acknowledged but unflushed writes are lost if both nodes lose power.
        let is_intact = |node_status: &ModuleOnNode| {
            node_status.reachable
                && node_status.reason_code != ReasonCode::PowerCut
                && !node_status.may_lack_writes
                && !node_status.flush_failed
        };
        let is_uptodate = |node: &ModuleOnNode| node.data_state() == Some(DataState::Uptodate);
        let complete = match self.module.guarantee.as_ref().and_then(OpenEnum::known) {
            _ if !all.iter().all(is_intact) || !all.iter().any(is_uptodate) => None,
            guarantee if all.iter().all(is_uptodate) => guarantee,
            // A node that ran alone does not report the loss of its page cache.
            guarantee => guarantee.min(Some(WriteGuarantee::Flushed)),
        };
        let quorum = if self.quorum.description.is_empty() {
            "the quorum"
        } else {
            &self.quorum.description
        };
        // If the peer became unreachable only after the application was serving again, its loss did
        // not cause the last outage.
        let since = |text: &str| humantime::parse_rfc3339(text).ok();
        let silent = self
            .peer
            .and_then(|peer| since(peer.silent_since.as_deref()?));
        let caused = silent
            .zip(since(&service.since))
            .is_some_and(|(silent, began)| silent <= began);
        // The resync can create its conflict copy while the application is still starting.
        let outage = (service.downtime_seconds)
            .and_then(|seconds| Duration::try_from_secs_f64(seconds + 1.0).ok())
            .unwrap_or(ASSUMED_START_DURATION);
        let later = |(kept, began): (SystemTime, SystemTime)| {
            began.duration_since(kept).unwrap_or_default() <= outage
        };
        let new_copies: Vec<_> = self
            .module
            .kept
            .iter()
            .filter(|tree| {
                since(&tree.time)
                    .zip(since(&service.since))
                    .is_some_and(later)
            })
            .collect();
        let lost = if new_copies.iter().any(|copy| !copy.after_power_cut) {
            messages::CONFLICT_COPY_CREATED
        } else if !new_copies.is_empty() {
            messages::BOTH_LOST_POWER
        } else {
            // After a failed flush, the disk may lack writes that the node had when it started.
            let has_failed_flush = self.node.is_some_and(|node| node.flush_failed);
            let had_all_writes =
                (service.had_all_acked_writes).filter(|had_all| !(*had_all && has_failed_flush));
            let guarantee = service.guarantee.as_ref().and_then(OpenEnum::known);
            messages::data_loss_text(had_all_writes, no_split_brain, guarantee)
        };
        let mut text = text
            .replace("{unknown}", messages::MAY_BE_DOWN)
            .replace("{switch_off}", messages::SWITCH_OFF_PEER);
        if self.peer.is_some_and(|peer| !peer.reachable) {
            text = text.replace(messages::IS_DOWN, messages::MAY_BE_DOWN);
        }
        // A secondary with a frozen engine still reports its last state, although the primary has
        // continued without it.
        let is_replicating = self.node.is_none_or(|node| node.state != State::Alone)
            && self
                .peer
                .is_some_and(|peer| peer.data_state() == Some(DataState::Uptodate));
        // In a command, an unknown node is shown as an argument for the operator to fill in.
        for (option, node) in [("--node {node}", self.node), ("--node {peer}", self.peer)] {
            if node.is_none() {
                text = text.replace(option, "--node NODE");
            }
        }
        let failed_node = match self.resync_failure() {
            Some(failure) if failure.on_primary => "{node}",
            _ => "{peer}",
        };
        let mut text = text
            .replace("{lost}", lost)
            .replace("{failed}", failed_node)
            .replace("{swap}", self.describe_switchover_option())
            .replace(
                "{followed}",
                if is_replicating {
                    messages::STILL_REPLICATING
                } else {
                    ""
                },
            )
            .replace("{complete}", messages::describe_guarantee(complete))
            .replace(
                "{since}",
                &self
                    .format_time(&service.since)
                    .map_or_else(String::new, |time| format!(" (since {time})")),
            )
            .replace(
                "{away}",
                &format_outage_duration(
                    service.downtime_seconds.filter(|_| caused),
                    "; the service was unavailable for up to",
                ),
            )
            .replace(
                "{before}",
                &format_outage_duration(
                    service.downtime_seconds,
                    "; before that it was unavailable for up to",
                ),
            )
            .replace("{retry}", &self.describe_next_attempt())
            .replace("{silent}", &self.describe_unreachable_peer())
            .replace("{down}", &self.describe_outage())
            .replace("{quorum}", quorum)
            .replace("{nodes}", &self.list_serving_nodes())
            .replace("{module}", &self.module.name)
            .replace("{node}", &name(self.node))
            .replace("{peer}", &name(self.peer));
        // Substitute `{why}` last, because the failure reason may itself contain braces.
        if text.contains("{why}") {
            text = text.replace("{why}", &self.describe_failure_reason(case));
        }
        text
    }

    /// Returns the text for `{swap}`.
    fn describe_switchover_option(&self) -> &'static str {
        let is_in_sync_secondary = |peer: &ModuleOnNode| {
            peer.reachable
                && peer.state == State::Second
                && peer.data_state() == Some(DataState::Uptodate)
        };
        if self.peer.is_some_and(is_in_sync_secondary) {
            messages::SWAP_TO_FIXED_PEER
        } else {
            ""
        }
    }

    fn resync_failure(&self) -> Option<&ResyncFailure> {
        self.node?.resync_failure.as_ref()
    }

    /// Returns the text for `{why}`: the cause that the affected node reports.
    fn describe_failure_reason(&self, case: Case) -> String {
        // The path is omitted, because the summary also reaches viewers and notification channels.
        if let (Case::ResyncFailed, Some(failure)) = (case, self.resync_failure()) {
            return failure.error.clone();
        }
        let about_peer = matches!(
            case,
            Case::PeerGaveUp
                | Case::PeerUnhealthy
                | Case::ResyncBlocked
                | Case::PeerCannotReplicate
                | Case::PeerDirectoryUnavailable
                | Case::PeerWaits
                | Case::FailedOnPeer
        )
        .then_some(self.peer)
        .flatten();
        let Some(node_status) = about_peer.or(self.node) else {
            return "the other node has no copy".into();
        };
        let failure = match &node_status.trouble {
            _ if matches!(case, Case::Settling | Case::PeerCannotReachQuorum) => {
                return self.module.can_fail_over.reason.clone();
            }
            _ if matches!(
                case,
                Case::NodeSuspect | Case::NodeFailed | Case::PeerUnhealthy
            ) =>
            {
                return node_status.health.reason().to_owned();
            }
            _ if matches!(
                case,
                Case::ServerCutOff | Case::ServerExcluded | Case::AllServersCutOff
            ) =>
            {
                return farm_network::describe_network_faults(self.module);
            }
            _ if matches!(case, Case::PartlyUp | Case::AllDrained | Case::Down) => {
                return self.describe_nodes_not_serving();
            }
            // Use the reason for the node's current state, which names the directory. The node's
            // last recorded failure may be unrelated.
            _ if matches!(
                case,
                Case::DirectoryUnavailable | Case::PeerDirectoryUnavailable
            ) =>
            {
                return node_status.reason.clone();
            }
            Some(failure)
                if !matches!(case, Case::Moving | Case::FenceFailed | Case::ResyncBlocked) =>
            {
                failure
            }
            _ => return node_status.reason.clone(),
        };
        describe_failure(failure, node_status.application_output.as_deref())
    }

    fn describe_nodes_not_serving(&self) -> String {
        let idle = self
            .module
            .nodes
            .iter()
            .filter(|node_status| !node_status.is_serving());
        idle.map(|node_status| format!("{}: {}", node_status.node, node_status.reason))
            .collect::<Vec<_>>()
            .join("; ")
    }

    fn list_serving_nodes(&self) -> String {
        let serving = self
            .module
            .nodes
            .iter()
            .filter(|node_status| node_status.is_serving());
        serving
            .map(|node_status| node_status.node.as_str())
            .collect::<Vec<_>>()
            .join(", ")
    }

    fn describe_unreachable_peer(&self) -> String {
        let Some(peer) = self.peer else {
            return "The other node is unreachable".into();
        };
        match peer
            .silent_since
            .as_deref()
            .and_then(|since| self.format_time(since))
        {
            Some(time) => format!("{} has been unreachable since {time}", peer.node),
            None => format!("{} is unreachable", peer.node),
        }
    }

    fn describe_next_attempt(&self) -> String {
        self.node
            .and_then(|node_status| self.format_time(node_status.next_attempt.as_deref()?))
            .map_or_else(String::new, |time| format!(" at {time}"))
    }

    fn describe_outage(&self) -> String {
        let since = self
            .module
            .served_until
            .as_deref()
            .and_then(|since| self.format_time(since));
        since.map_or_else(
            || "no node is serving it".into(),
            |since| format!("no node has served it since {since}"),
        )
    }

    /// Formats a time as in the log, omitting the date if it is today.
    fn format_time(&self, text: &str) -> Option<String> {
        let time = humantime::parse_rfc3339(text).ok()?;
        let [text, today] =
            [time, self.now].map(|time| humantime::format_rfc3339_seconds(time).to_string());
        let (date, clock) = text.trim_end_matches('Z').split_once('T')?;
        Some(if today.starts_with(date) {
            format!("{clock} UTC")
        } else {
            format!("{date} {clock} UTC")
        })
    }
}

/// Returns the reason for `failure`, with the application's last `output` if that adds to it.
pub(crate) fn describe_failure(failure: &LastFailure, output: Option<&str>) -> String {
    let reason = failure.reason.trim_end_matches('.');
    // The application's output is irrelevant to a failure of the replica.
    let output = output.filter(|output| {
        failure.component != FailedComponent::Copy && !failure.reason.contains(output)
    });
    match output.map(|output| output.trim_end_matches('.')) {
        Some(output) => format!("{reason}. Last output: \"{output}\""),
        None => reason.to_owned(),
    }
}

/// The time for which an application is assumed to have been starting, if the outage is unknown.
const ASSUMED_START_DURATION: Duration = Duration::from_secs(60);

/// The shortest outage that is mentioned, in seconds.
const MIN_REPORTED_OUTAGE_SECS: f64 = 0.5;

fn format_outage_duration(seconds: Option<f64>, prefix: &str) -> String {
    let Some(seconds) = seconds.filter(|seconds| *seconds >= MIN_REPORTED_OUTAGE_SECS) else {
        return String::new();
    };
    match seconds.round().max(1.0) as u64 {
        seconds @ ..120 => format!("{prefix} {seconds} s"),
        seconds @ ..7200 => format!("{prefix} {} min", seconds / 60),
        seconds => format!("{prefix} {} h", seconds / 3600),
    }
}

// Findings are warnings and errors that the health summaries do not cover. They are shown by
// `status` and exported for monitoring.

/// Collects the problems that `status` reports in addition to the health summaries.
#[derive(Default)]
struct Findings {
    module: String,
    found: Vec<Finding>,
}

impl Findings {
    fn add_warning(&mut self, code: impl Into<OpenEnum<FindingCode>>, text: String) {
        self.found.push(Finding {
            level: Level::Warning,
            code: code.into(),
            module: self.module.clone(),
            text,
        });
    }

    fn add_critical(&mut self, code: FindingCode, text: String) {
        self.found.push(Finding {
            level: Level::Critical,
            code: code.into(),
            module: self.module.clone(),
            text,
        });
    }
}

/// Returns all problems of the cluster that the modules' states do not show. The health summary of
/// a mirror or a farm may repeat one of them, with the same code.
pub fn collect_cluster_issues(status: &ClusterStatus) -> Vec<Finding> {
    let mut found = Findings::default();
    for module in &status.modules {
        found.module.clone_from(&module.name);
        add_module_health_findings(module, &mut found);
    }
    found.module.clear();
    warn_if_quorum_missing(status, &mut found);
    for warning in &status.warnings {
        let text = format!("{}: {}", status.node, warning.text);
        match warning.code.known() {
            // Such a module has no health summary that could report its outage.
            Some(code @ FindingCode::ModuleNotLoaded) => found.add_critical(code, text),
            _ => found.add_warning(warning.code.clone(), text),
        }
    }
    add_node_health_findings(status, &mut found);
    maintenance::warn_about_maintenance(status, &mut found);
    pending_config::warn_about_pending_config(status, &mut found);
    found.found
}

fn add_module_health_findings(module: &ModuleStatus, found: &mut Findings) {
    let name = &module.name;
    warn_about_config_mismatch(module, found);
    warn_about_farm_settings(module, found);
    warn_about_engines_running_previous_version(module, found);
    warn_about_differing_unreplicated_settings(module, found);
    found.found.extend(mounts::list_mount_problems(module));
    found.found.extend(backup::list_findings(module));
    if !module.kept.is_empty() {
        let mut nodes: Vec<&str> = module
            .kept
            .iter()
            .filter_map(|tree| tree.node.as_deref())
            .collect();
        nodes.dedup();
        let location = if nodes.is_empty() {
            String::new()
        } else {
            format!(" on {}", nodes.join(" and "))
        };
        let size: u64 = module.kept.iter().map(|tree| tree.bytes).sum();
        let count = match group_conflict_copies(&module.kept).len() {
            1 => "one copy".to_owned(),
            count => format!("{count} copies"),
        };
        let size = format_bytes(size);
        let (level, cause) = if module.kept.iter().any(|copy| copy.needs_attention()) {
            (Level::Warning, "")
        } else {
            (Level::Ok, " from a power cut")
        };
        let text = format!(
            "{name} has conflict copies{cause}{location}: {count}, {size}; `understudy kept \
             {name}` shows how to use or remove them"
        );
        found.found.push(Finding {
            level,
            code: FindingCode::ConflictCopies.into(),
            module: name.clone(),
            text,
        });
    }
    // If no node is serving, the health summary reports that, and the problems checked below would
    // only be consequences of the outage.
    if !module.nodes.iter().any(ModuleOnNode::is_serving) {
        return;
    }
    report_address_conflicts(module, found);
    report_missing_default_routes(module, found);
    report_delayed_failback(module, found);
    if !module.checks_on {
        found.add_warning(
            FindingCode::ChecksOff,
            format!(
                "the checks of {name} are disabled: enable them with `understudy checks on {name}`"
            ),
        );
    }
    for check in module.checks.iter().filter(|check| check.ok == Some(false)) {
        let location = check
            .node
            .as_ref()
            .map(|node| format!(" on {node}"))
            .unwrap_or_default();
        found.add_warning(
            FindingCode::CheckFails,
            format!(
                "check {} of {name} is failing{location}: {}",
                check.name,
                check.output.as_deref().unwrap_or("no output")
            ),
        );
    }
    for node_status in module
        .nodes
        .iter()
        .filter(|node_status| node_status.reachable)
    {
        for cause in &node_status.unreached {
            let text = format!(
                "{name} is running, but {} cannot reach it as a client would: {cause}. Check the \
                 addresses on which the application listens, and the firewalls",
                node_status.node
            );
            // The secondary cannot reach the application. If a check on the primary fails too, or has
            // never passed, the application is probably unreachable for all clients.
            let fails_locally_too = (module.checks.iter())
                .any(|check| check.ok.map_or(check.unconfirmed, |has_passed| !has_passed));
            let level = if fails_locally_too {
                Level::Critical
            } else {
                Level::Warning
            };
            found.found.push(Finding {
                level,
                code: FindingCode::ApplicationUnreachable.into(),
                module: name.clone(),
                text,
            });
        }
    }
    for address in module
        .virtual_ips
        .iter()
        .filter(|address| address.node.is_none())
    {
        found.add_warning(
            FindingCode::AddressUnassigned,
            format!(
                "virtual address {} of {name} is not assigned to any node",
                address.address
            ),
        );
    }
    if let Some(primary) = module
        .nodes
        .iter()
        .find(|node_status| node_status.flush_failed)
    {
        found.add_warning(
            FindingCode::FlushFailed,
            format!(
                "flushing the data of {name} to disk failed on {}, so that disk may lack \
                 acknowledged writes; move the module to the other node with `understudy swap \
                 {name}`, then check the disk",
                primary.node
            ),
        );
    }
    if let Some(count) = module
        .nodes
        .iter()
        .find_map(|node_status| node_status.unrepaired_differences)
    {
        found.add_warning(
            FindingCode::CopiesDiffer,
            format!(
                "the copies of {name} differ (differences found by the last verify: {count}), \
                 and either may be the damaged one; list them with `understudy verify {name}`, and \
                 then choose the source with `understudy verify {name} --repair --source NODE`"
            ),
        );
    }
    if module.is_mirror() || module.kind == ModuleKind::Farm {
        found.found.extend(evidence::list_missing_evidence(module));
    }
    (found.found).extend(farm_evidence::list_unconfirmed_members(module));
    let snapshots = [&module.consistent, &module.peer_consistent];
    if let Some(reason) = snapshots
        .into_iter()
        .find_map(|snapshot| snapshot.as_ref()?.reason.as_ref())
    {
        found.add_warning(
            FindingCode::SnapshotDiscarded,
            format!(
                "the secondary of {name} has no pre-resync snapshot (a copy of its data from \
                 before the resync): {reason}. Until the resync completes, the primary holds the \
                 only usable copy"
            ),
        );
    }
    if let Some(failure) = module.farm.as_ref().and_then(|farm| farm.trouble.as_ref()) {
        found.add_warning(
            FindingCode::FarmFailure,
            format!("farm {name} reports a problem: {failure}"),
        );
    }
}

/// Explains why a module stays away from its preferred node. It is served and protected meanwhile,
/// so this is not a warning.
fn report_delayed_failback(module: &ModuleStatus, found: &mut Findings) {
    let primary = module.nodes.iter().find(|node| node.is_serving());
    let Some(time) = primary.and_then(|node| node.next_attempt.as_deref()) else {
        return;
    };
    let name = &module.name;
    found.found.push(Finding {
        level: Level::Ok,
        code: FindingCode::FailbackDelayed.into(),
        module: name.clone(),
        text: format!(
            "{name} does not fail back before {time}, because it has failed on its preferred \
             node. Fix the cause there; `understudy reset {name}` ends the delay"
        ),
    });
}

/// Reports every holder of a virtual IP other than the primary. Call this only while the module is
/// served: at other times, such as before its first start, the address may be in legitimate use.
fn report_address_conflicts(module: &ModuleStatus, found: &mut Findings) {
    let name = &module.name;
    for node_status in module
        .nodes
        .iter()
        .filter(|node_status| node_status.reachable)
    {
        let node = &node_status.node;
        for (address, macs) in &node_status.other_address_holders {
            let text = format!(
                "virtual address {address} of {name} is on {node} and also on another host (MAC \
                 address {}), so clients may reach the wrong host. Find that host with `ip link` \
                 or in the switch's MAC address table, and remove the address there",
                macs.join(", ")
            );
            found.add_critical(FindingCode::AddressDuplicate, text);
        }
        for (address, interface) in &node_status.stray_addresses {
            let text = format!(
                "virtual address {address} of {name} is on {node}, which is not the primary, so \
                 clients may reach the wrong node. On {node}, stop any program that manages the \
                 address, such as keepalived, and run `ip address del {address} dev {interface}`"
            );
            found.add_critical(FindingCode::AddressStray, text);
        }
    }
}

/// Reports a serving node that has no default route, although another node has one on the clients'
/// network. A secondary is not reported, because its route may be added together with the address.
fn report_missing_default_routes(module: &ModuleStatus, found: &mut Findings) {
    // A route that was lost while the daemon was running is reported as a fault of the node.
    let is_affected = |node: &&ModuleOnNode| node.is_serving() && node.health.is_healthy();
    for node in module.nodes.iter().filter(is_affected) {
        for (ip, _) in node.default_routes.iter().filter(|(_, exists)| !**exists) {
            let has_route = |other: &&ModuleOnNode| other.default_routes.get(ip) == Some(&true);
            let Some(other) = module.nodes.iter().find(has_route) else {
                continue;
            };
            let text = format!(
                "{} has no default route, so it cannot reply to clients of {ip} in other \
                 networks; add the route that `ip route` shows on {}",
                node.node, other.node
            );
            found.add_warning(FindingCode::ApplicationUnreachable, text);
        }
    }
}

/// Reports unreplicated settings that differ between the nodes (drift), so that they are fixed
/// before a failover exposes them.
fn warn_about_differing_unreplicated_settings(module: &ModuleStatus, found: &mut Findings) {
    let reachable: Vec<&ModuleOnNode> = (module.nodes.iter())
        .filter(|node_status| node_status.reachable)
        .collect();
    let [one, other] = reachable.as_slice() else {
        return;
    };
    let [one, other] = [one, other].map(|side| (side.node.as_str(), &side.drift_digests));
    if let Some(text) = describe_drift(&module.name, one, other) {
        found.add_warning(FindingCode::Drift, text);
    }
}

/// Describes the unreplicated settings of `module` that differ between two nodes, each given by its
/// name and its settings. Returns `None` if none differs, or if those of a node are unknown.
pub fn describe_drift(
    module: &str,
    (one, values): (&str, &BTreeMap<String, String>),
    (other, other_values): (&str, &BTreeMap<String, String>),
) -> Option<String> {
    let names: BTreeSet<&String> = values.keys().chain(other_values.keys()).collect();
    let differing: Vec<&str> = (names.into_iter())
        .filter(|name| values.get(*name) != other_values.get(*name))
        .map(String::as_str)
        .collect();
    if differing.is_empty() || values.is_empty() || other_values.is_empty() {
        return None;
    }
    let (listed, omitted) = differing.split_at(differing.len().min(MAX_LISTED_NAMES));
    let more = match omitted.len() {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    Some(format!(
        "{module} depends on files or settings that are not replicated and that differ between \
         {one} and {other}: {}{more}. Make them identical, or clients may be affected after a \
         failover",
        listed.join(", ")
    ))
}

/// The maximum number of names listed in one message.
const MAX_LISTED_NAMES: usize = 3;

/// Reports engines that still run the previous version, because they survive an upgrade of the
/// daemon.
fn warn_about_engines_running_previous_version(module: &ModuleStatus, found: &mut Findings) {
    let outdated = module
        .nodes
        .iter()
        .filter(|node_status| node_status.reachable && node_status.engine_outdated);
    let outdated: Vec<String> = outdated
        .map(|node_status| {
            let engine = if node_status.engine_version.is_empty() {
                "unknown"
            } else {
                &node_status.engine_version
            };
            format!(
                "on {} (engine: {engine}, daemon: {})",
                node_status.node,
                node_status.version.as_deref().unwrap_or("unknown")
            )
        })
        .collect();
    if !outdated.is_empty() {
        let (name, nodes) = (&module.name, outdated.join(" and "));
        let text = format!(
            "the replication engine of {name} is still running the version from before the \
             upgrade {nodes}: run `understudy swap {name}` to complete the upgrade"
        );
        found.add_warning(FindingCode::EngineOutdated, text);
    }
}

/// Warns that a cluster without a quorum risks split brain, unless `kind = "none"` is set
/// explicitly.
fn warn_if_quorum_missing(status: &ClusterStatus, found: &mut Findings) {
    let mirrors = status.modules.iter().any(ModuleStatus::is_mirror);
    if mirrors
        && status.quorum.kind == QuorumBackend::None
        && status.quorum.is_explicit == Some(false)
    {
        let text = "no quorum is configured, so a network partition causes split brain: both nodes \
             continue, and one node's changes are saved as a conflict copy when they reconnect. \
             To prevent that, add a witness on a third machine with `understudy invite \
             --witness`. To run without a quorum and hide this message, set `kind = \"none\"` in \
             [quorum] of cluster.toml";
        found.found.push(Finding {
            level: Level::Ok,
            code: FindingCode::NoQuorum.into(),
            module: String::new(),
            text: text.into(),
        });
    }
}

/// Reports the servers of a farm whose settings are incompatible or not in force.
fn warn_about_farm_settings(module: &ModuleStatus, found: &mut Findings) {
    let Some(farm) = module.farm.as_ref().and_then(|farm| farm.map.as_ref()) else {
        return;
    };
    let name = &module.name;
    for conflict in &farm.conflicts {
        found.add_warning(
            FindingCode::FarmConflict,
            format!(
                "in farm {name}, {conflict}. Only one of the two sides serves the virtual IPs; \
                 use the same release on all nodes, and run `understudy config apply`"
            ),
        );
    }
    if !farm.pending_settings.is_empty() {
        found.add_warning(
            FindingCode::FarmSettingsPending,
            format!(
                "the nodes, weights, priorities or rules of {name} that are loaded on {} are not \
                 in force, because other running servers have different ones; run `understudy \
                 config apply` on the node that has the intended files",
                farm.pending_settings.join(", ")
            ),
        );
    }
}

fn warn_about_config_mismatch(module: &ModuleStatus, found: &mut Findings) {
    let mut known = module.nodes.iter().filter_map(|node_status| {
        node_status
            .config_digest
            .as_deref()
            .filter(|digest| !digest.is_empty())
    });
    let Some(first) = known.next() else { return };
    if known.any(|digest| digest != first) {
        found.add_warning(
            FindingCode::FilesDiffer,
            format!(
                "the configuration of {} differs between the nodes: compare it with `understudy \
                 config diff`, and run `understudy config apply` on the node with the correct files",
                module.name
            ),
        );
    }
}

fn add_node_health_findings(status: &ClusterStatus, found: &mut Findings) {
    for node in status.nodes.iter().filter(|node| node.node != status.node) {
        let name = &node.node;
        if !node.reachable {
            found.add_warning(
                FindingCode::NodeUnreachable,
                format!("{name} is unreachable"),
            );
            continue;
        }
        for network in node
            .networks
            .iter()
            .filter(|network| network.state != LinkState::Up)
        {
            let situation = match network.state.known() {
                Some(LinkState::Deaf) => {
                    "works in one direction only: heartbeats arrive here, but this node's \
                     heartbeats do not reach the other node"
                        .to_owned()
                }
                Some(LinkState::New) => "has not delivered any heartbeat yet".to_owned(),
                _ => format!(
                    "is down (no heartbeat for {:.0} s)",
                    network.silence_seconds
                ),
            };
            found.add_warning(
                FindingCode::Network,
                format!("network {} to {name} {situation}", network.network + 1),
            );
        }
        if node
            .version
            .as_ref()
            .is_some_and(|version| *version != status.version)
        {
            found.add_warning(
                FindingCode::Version,
                format!(
                    "{name} runs understudy version {}, but {} runs {}",
                    node.version.as_deref().unwrap_or("?"),
                    status.node,
                    status.version
                ),
            );
        }
        if node
            .config_digest
            .as_ref()
            .is_some_and(|digest| *digest != status.config_digest)
        {
            found.add_warning(
                FindingCode::ClusterFileDiffers,
                format!(
                    "cluster.toml differs between {} and {name}: run `understudy config diff`, \
                     then `understudy config apply`",
                    status.node
                ),
            );
        }
    }
}
