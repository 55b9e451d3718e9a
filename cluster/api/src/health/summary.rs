//! Classifies the state of a module, and combines it with the module's other conditions into its
//! summary. The message templates are in `messages.rs`.

use super::messages::{self, Case, Classification};
use super::{Condition, ConditionCode, HealthSummary, dataless, farm_network, maintenance};
use crate::Timestamp;
use crate::codes::FailoverReason;
use crate::condition::table::SWITCH_OFF_PEER;
use crate::quote::quote_output;
use crate::status::{ModuleOnNode, ModuleStatus, QuorumStatus, WriteGuarantee};
use chrono::{DateTime, Utc};
use cluster_config::QuorumBackend;
use cluster_core::failover::{FailedComponent, LastFailure, ReasonCode, State};
use fsrepl::engine::control::api::ResyncFailure;
use fsrepl::preserve::snapshot::SnapshotState;
use fsrepl_types::report::{DataState, OpenEnum};
use std::time::{Duration, SystemTime};

/// The conditions with which a summary must not state that no data is lost.
pub(super) const DOUBTS_ABOUT_DATA: [ConditionCode; 9] = [
    ConditionCode::SplitBrainCopy,
    ConditionCode::DataLeftBehind,
    ConditionCode::FlushFailed,
    ConditionCode::DiskDamaged,
    ConditionCode::CopiesDiffer,
    ConditionCode::CopiesUnverified,
    ConditionCode::UnreplicatedData,
    ConditionCode::ReplicationBypassed,
    ConditionCode::UnsafeSetting,
];

/// Returns the condition that describes the state of `module`, and the module's summary. That
/// reports the worst of the state and the unacknowledged `conditions` of the module.
pub(super) fn summarize_module(
    module: &ModuleStatus,
    quorum: &QuorumStatus,
    conditions: &[Condition],
    now: SystemTime,
) -> (Condition, HealthSummary) {
    let (case, node, peer) = maintenance::reclassify(module, classify_state(module, quorum));
    let renderer = MessageRenderer {
        module,
        quorum,
        node,
        peer,
        now,
    };
    let mut summary = renderer.render(case);
    if matches!(case, Case::Moving | Case::StartingFirstTime)
        && let Some(obstacle) = renderer.describe_overdue_transition()
    {
        summary.next_step = obstacle;
    }
    let is_unmanaged = module
        .primary_node()
        .is_some_and(|primary| primary.maintenance);
    if is_unmanaged && !matches!(case, Case::Maintenance | Case::Restoring) {
        summary.situation += " The module is in maintenance, so its application may be stopped.";
    }
    let active = || {
        let is_active =
            |condition: &&Condition| condition.module == module.name && !condition.acknowledged;
        conditions.iter().filter(is_active)
    };
    let is_doubt = |condition: &Condition| {
        condition.module == module.name
            && DOUBTS_ABOUT_DATA.iter().any(|code| condition.code == *code)
    };
    let claims_no_loss = [WriteGuarantee::Acknowledged, WriteGuarantee::Flushed]
        .map(|guarantee| messages::describe_guarantee(Some(guarantee)))
        .contains(&summary.data_loss.as_str());
    if claims_no_loss && conditions.iter().any(is_doubt) {
        summary.data_loss.clear();
    }
    let state = Condition {
        item: Condition::STATE_ITEM.to_owned(),
        next_step: summary.next_step.clone(),
        cause_node: find_cause_node(module, case, node),
        ..Condition::new(
            messages::health_message_template_for(case).0,
            &module.name,
            "",
            summary.situation.clone(),
        )
    };
    let is_symptom = |condition: &Condition| {
        condition
            .code
            .known()
            .and_then(ConditionCode::probable_cause)
            .is_some_and(|cause| active().any(|other| other.code == cause))
    };
    // Of equally severe conditions, the first that is not a symptom is reported.
    let worst = active().min_by_key(|condition| {
        (
            std::cmp::Reverse(condition.severity()),
            is_symptom(condition),
        )
    });
    // The operator knows of the setting, and it must not hide a risk to the data.
    let doubt = active().find(|one| matches!(case, Case::FailoverOff) && is_doubt(one));
    if let Some(worst) = worst.filter(|worst| worst.level > summary.level).or(doubt) {
        let template = match module.nodes.iter().any(ModuleOnNode::is_serving) {
            true if module.is_mirror() => "{module} is running on {node}{since}, but",
            true => "{module} is running on {nodes}, but",
            false => "{module} is not running, and",
        };
        let state = renderer.expand_placeholders(template, case);
        summary = HealthSummary {
            level: worst.level,
            code: worst.code.clone(),
            situation: format!("{state} {}.", worst.title()),
            data_loss: summary.data_loss,
            next_step: format!("{} {}", worst.text, worst.next_step),
        };
    }
    (state, summary)
}

/// Returns the summary's statement about the data that was lost when `primary` began to serve.
pub(super) fn describe_loss_at_start(
    module: &ModuleStatus,
    quorum: &QuorumStatus,
    primary: &ModuleOnNode,
) -> Option<String> {
    let renderer = MessageRenderer {
        module,
        quorum,
        node: Some(primary),
        peer: module.other_node(&primary.node),
        now: SystemTime::UNIX_EPOCH,
    };
    Some(renderer.expand_placeholders("{lost}", Case::InSync)).filter(|text| !text.is_empty())
}

fn classify_state<'a>(module: &'a ModuleStatus, quorum: &QuorumStatus) -> Classification<'a> {
    if module.restore_state().is_in_progress() {
        (Case::Restoring, None, None)
    } else if module.is_mirror() {
        match classify_mirror_health(module) {
            (Case::PeerUnreachable | Case::NodeSuspect, Some(node), Some(peer))
                if node.reason_code == ReasonCode::Suspended
                    && !peer.reachable
                    && quorum.reachable == Some(false) =>
            {
                (Case::PrimaryCutOff, Some(node), Some(peer))
            }
            other => other,
        }
    } else {
        farm_network::classify_network_faults(module)
            .unwrap_or_else(|| classify_service_or_farm_health(module))
    }
}

/// Returns the node whose loss or maintenance explains the state, or an empty name. `subject`
/// is the node of the classification.
fn find_cause_node(module: &ModuleStatus, case: Case, subject: Option<&ModuleOnNode>) -> String {
    let is_cause = |node: &&ModuleOnNode| match case {
        Case::PeerInMaintenance
        | Case::ServerInMaintenance
        | Case::StoppedForMaintenance
        | Case::NewestInMaintenance => node.node_maintenance,
        Case::DownForMaintenance => subject.is_some_and(|subject| subject.node == node.node),
        Case::Stopped | Case::Restoring | Case::Maintenance => false,
        _ => !node.reachable,
    };
    module
        .nodes
        .iter()
        .find(is_cause)
        .map_or_else(String::new, |node| node.node.clone())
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

fn classify_mirror_health(module: &ModuleStatus) -> Classification<'_> {
    let is_blocked = |node_status: &&ModuleOnNode| {
        node_status.reachable && node_status.reason_code == ReasonCode::FenceFailed
    };
    if let Some(node) = module.nodes.iter().find(is_blocked) {
        return (Case::FenceFailed, Some(node), module.other_node(&node.node));
    }
    // A node in state PRIM depends on its peer. If the peer continues alone, the node has been
    // superseded and has not learned of it yet, which is not a split brain.
    let has_degraded_primary = module
        .nodes
        .iter()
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
        _ if !peer.is_ready() && peer.last_failure.is_some() => Case::PeerCannotReplicate,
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
                && (failover.allows_handover()
                    || failover.reason_code == FailoverReason::MayLag) =>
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
        Some(State::Second) if failover.reason_code == FailoverReason::NoQuorum => {
            Case::InSyncWithoutQuorum
        }
        Some(State::Second) if node.state == State::Alone => Case::ConnectionLost,
        Some(State::Second) if failover.reason_code == FailoverReason::QuorumUnreachable => {
            Case::QuorumUnreachable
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
        && module
            .nodes
            .iter()
            .all(|member| member.last_failure.is_none())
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
                // A primary resynchronises before its start only if it has failed to mount.
                Some(ReasonCode::Promoting) if node_status.resync_failure.is_some() => {
                    pair(Case::CannotMountOrResync, node_status)
                }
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
                    | ReasonCode::AwaitingPrimary
                    | ReasonCode::MayLag
                    | ReasonCode::ConsentNeeded,
                ) if unreachable => pair(Case::MayBeOutdated, node_status),
                Some(ReasonCode::Unusable) if !unreachable => {
                    pair(Case::NoCurrentCopy, node_status)
                }
                Some(ReasonCode::Inconsistent | ReasonCode::Unusable) => {
                    match module.snapshot.as_ref().map(|snapshot| snapshot.state) {
                        Some(SnapshotState::Abandoned) => {
                            pair(Case::IncompleteWithoutSnapshot, node_status)
                        }
                        Some(SnapshotState::Available) | None => {
                            pair(Case::Incomplete, node_status)
                        }
                    }
                }
                Some(ReasonCode::FailoverOff) => pair(Case::PromotionWaits, node_status),
                Some(ReasonCode::PeerIneligible) if stopped => {
                    pair(Case::NewestStopped, node_status)
                }
                _ if node_status.last_failure.is_some() => pair(Case::CannotStart, node_status),
                _ => pair(Case::Waits, node_status),
            }
        });
    // Report conditions that need an operator before those that resolve themselves, and causes
    // before their consequences.
    let rank = |case: Case| match case {
        Case::DaemonGone => 0,
        Case::Moving | Case::StartingFirstTime | Case::CannotMountOrResync => 1,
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
pub(super) struct MessageRenderer<'a> {
    pub module: &'a ModuleStatus,
    pub quorum: &'a QuorumStatus,
    pub node: Option<&'a ModuleOnNode>,
    pub peer: Option<&'a ModuleOnNode>,
    pub now: SystemTime,
}

impl MessageRenderer<'_> {
    pub fn render(&self, case: Case) -> HealthSummary {
        let (code, situation, lost, next_step) = messages::health_message_template_for(case);
        let next_step = next_step.unwrap_or(code.definition().next_step);
        let templates = match self.module.dataless {
            true => dataless::adapt_templates(case, [situation, lost, next_step]),
            false => [situation, lost, next_step].map(str::to_owned),
        };
        let [situation, lost, next_step] =
            templates.map(|text| self.expand_placeholders(&text, case));
        HealthSummary {
            level: code.definition().severity.level(),
            code: code.into(),
            situation,
            data_loss: lost,
            next_step,
        }
    }

    /// Returns the text that replaces the advice to wait once [`TRANSITION_DEADLINE`] has passed.
    fn describe_overdue_transition(&self) -> Option<String> {
        let (module, node) = (self.module, self.node?);
        let is_overdue = |since: Timestamp| since.age(self.now) >= TRANSITION_DEADLINE;
        // Each attempt after a failure changes the state, but continues the same outage.
        let is_retrying =
            node.last_failure.is_some() || self.peer.is_some_and(|peer| !peer.reachable);
        let is_long_outage = module
            .served_until
            .map_or(node.last_failure.is_some(), is_overdue);
        if !(node.since.is_some_and(is_overdue) || is_retrying && is_long_outage) {
            return None;
        }
        let detail = match (&node.last_failure, node.application_output.as_deref()) {
            (Some(failure), output) => {
                format!(" Last failure: {}.", describe_failure(failure, output))
            }
            (None, Some(output)) => format!(" Last output: {}.", quote_output(output)),
            (None, None) => String::new(),
        };
        let (name, step, node) = (&module.name, &node.reason, &node.node);
        Some(format!(
            "This is taking longer than expected. {node} has not got past this step: \
             {step}.{detail} See `understudy log {name} --node {node}`."
        ))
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
        let has_arbiter = matches!(
            self.quorum.kind.known(),
            Some(QuorumBackend::Witness | QuorumBackend::Etcd)
        );
        let no_split_brain = has_arbiter || self.peer.is_none_or(|peer| peer.reachable);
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
        let silent = self.peer.and_then(|peer| peer.unreachable_since);
        let caused = silent
            .zip(service.since)
            .is_some_and(|(silent, began)| silent <= began);
        // The resync can create its conflict copy while the application is still starting.
        let outage = service
            .downtime_seconds
            .and_then(|seconds| Duration::try_from_secs_f64(seconds + 1.0).ok())
            .unwrap_or(ASSUMED_START_DURATION);
        let later = |(kept, began): (Timestamp, Timestamp)| kept.age(began.into()) <= outage;
        // The files that a new server has brought along belong to no generation. Neither do those
        // of a node that has lost its identity, so the start must have been proven to be lossless.
        let is_proven = has_arbiter && service.had_all_acked_writes == Some(true);
        let new_copies: Vec<_> = self
            .module
            .conflict_copies
            .iter()
            .filter(|tree| tree.time.parse().ok().zip(service.since).is_some_and(later))
            .filter(|copy| !(is_proven && copy.generation.is_nil()))
            .collect();
        let lost = if new_copies.iter().any(|copy| !copy.after_power_cut) {
            messages::CONFLICT_COPY_CREATED
        } else if !new_copies.is_empty() {
            messages::BOTH_LOST_POWER
        } else {
            // After a failed flush, the disk may lack writes that the node had when it started.
            let has_failed_flush = self.node.is_some_and(|node| node.flush_failed);
            let had_all_writes = service
                .had_all_acked_writes
                .filter(|had_all| !(*had_all && has_failed_flush));
            let guarantee = service.guarantee.as_ref().and_then(OpenEnum::known);
            messages::data_loss_text(had_all_writes, no_split_brain, guarantee)
        };
        let mut text = text
            .replace("{unknown}", messages::MAY_BE_DOWN)
            .replace("{switch_off}", SWITCH_OFF_PEER);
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
                &service.since.map_or_else(String::new, |time| {
                    format!(" (since {})", format_time(time, self.now))
                }),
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
        if let (Case::ResyncFailed | Case::CannotMountOrResync, Some(failure)) =
            (case, self.resync_failure())
        {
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
        let failure = match &node_status.last_failure {
            _ if matches!(
                case,
                Case::Settling | Case::QuorumUnreachable | Case::PeerCannotReachQuorum
            ) =>
            {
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
            .unreachable_since
            .map(|since| format_time(since, self.now))
        {
            Some(time) => format!("{} has been unreachable since {time}", peer.node),
            None => format!("{} is unreachable", peer.node),
        }
    }

    fn describe_next_attempt(&self) -> String {
        self.node
            .and_then(|node_status| node_status.next_attempt)
            .map_or_else(String::new, |time| {
                format!(" at {}", format_time(time, self.now))
            })
    }

    fn describe_outage(&self) -> String {
        let since = self
            .module
            .served_until
            .map(|since| format_time(since, self.now));
        since.map_or_else(
            || "no node is serving it".into(),
            |since| format!("no node has served it since {since}"),
        )
    }
}

/// Formats a time as in the log, omitting the date if it is that of `now`.
pub fn format_time(time: Timestamp, now: SystemTime) -> String {
    let time = DateTime::<Utc>::from(SystemTime::from(time));
    let is_today = time.date_naive() == DateTime::<Utc>::from(now).date_naive();
    let format = if is_today { "%T UTC" } else { "%F %T UTC" };
    time.format(format).to_string()
}

/// Returns the reason for `failure`, with the application's last `output` if that adds to it.
pub fn describe_failure(failure: &LastFailure, output: Option<&str>) -> String {
    let reason = failure.reason.trim_end_matches('.');
    // The application's output is irrelevant to a failure of the replica.
    let output = output.filter(|output| {
        failure.component != FailedComponent::Copy && !failure.reason.contains(output)
    });
    match output.map(|output| output.trim_end_matches('.')) {
        Some(output) => format!("{reason}. Last output: {}", quote_output(output)),
        None => reason.to_owned(),
    }
}

/// The time for which the status advises waiting for a start, stop, switchover or failover.
const TRANSITION_DEADLINE: Duration = Duration::from_secs(60);

/// The time for which an application is assumed to have been starting, if the outage is unknown.
const ASSUMED_START_DURATION: Duration = Duration::from_secs(60);

/// The shortest outage that is mentioned, in seconds.
const MIN_REPORTED_OUTAGE_SECS: f64 = 0.5;

pub(super) fn format_outage_duration(seconds: Option<f64>, prefix: &str) -> String {
    let Some(seconds) = seconds.filter(|seconds| *seconds >= MIN_REPORTED_OUTAGE_SECS) else {
        return String::new();
    };
    match seconds.round().max(1.0) as u64 {
        seconds @ ..120 => format!("{prefix} {seconds} s"),
        seconds @ ..7200 => format!("{prefix} {} min", seconds / 60),
        seconds => format!("{prefix} {} h", seconds / 3600),
    }
}
