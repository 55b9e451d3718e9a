//! Turns the same statuses into records of the history, on every node and without debouncing.

use super::{DEBOUNCE, IncidentTracker, is_measured};
use crate::Timestamp;
use crate::condition::{Cause, ConditionCode, Level, NotifyPolicy, group_by_cause};
use crate::health::summary::{DOUBTS_ABOUT_DATA, describe_loss_at_start};
use crate::status::{ClusterStatus, ModuleStatus, Service, StopCause};
use crate::timeline::{Record, RecordKind, Records};
use cluster_core::failover::{ReasonCode, State};

/// The seconds that a condition must last. Each change of roles passes through shorter ones.
const MIN_SECONDS: f64 = 1.5;

impl IncidentTracker {
    /// Updates `records` from the current status.
    pub fn record(&mut self, status: &ClusterStatus, now: Timestamp, records: &mut Records) {
        let (node, last) = (&status.node, self.recorded_at.replace(now).unwrap_or(now));
        if now.seconds_since(last).abs() > DEBOUNCE.as_secs_f64() {
            let text = format!("The daemon of {node} was paused, or its clock was changed");
            let mut gap = Record::new(RecordKind::Gap, node, last.min(now), &text);
            gap.ended = Some(last.max(now));
            records.put(gap);
        }
        // The record of a lost node does not tell whether, or for how long, a module was down.
        let mut outages = status.conditions.clone();
        outages.retain(|one| one.level == Level::Critical && !one.cause_node.is_empty());
        let causes = [status.causes.clone(), group_by_cause(&outages)].concat();
        let earlier = std::mem::take(&mut self.first_seen);
        for cause in causes.iter().filter(|one| one.level != Level::Ok) {
            let first_seen = earlier.get(&cause.id).copied().unwrap_or(now);
            self.first_seen.insert(cause.id.clone(), first_seen);
            // Any other start time may be that of another state, or from another node's clock.
            let began = match cause.since {
                Some(since) if cause.code == ConditionCode::NodeUnreachable => since,
                _ => first_seen,
            };
            let min_seconds = match cause.code.known().map(|code| code.definition().policy) {
                _ if cause.code == ConditionCode::StatusUnknown => DEBOUNCE.as_secs_f64(),
                Some(NotifyPolicy::Prompt) | None => MIN_SECONDS,
                Some(_) => DEBOUNCE.as_secs_f64(),
            };
            if now.seconds_since(began).abs() >= min_seconds {
                records.put(build_condition_record(cause, began, records));
            }
        }
        records.close(now, |record| {
            let is_hidden = |module: &str| !is_measured(status, module, &record.node);
            let mut modules = record.modules.iter().map(String::as_str).chain([""]);
            let is_return = record.code.as_deref() == Some(ConditionCode::NodeUnreachable.into());
            (!self.first_seen.contains_key(&record.id))
                .then(|| !is_return && modules.any(is_hidden))
        });
        for module in &status.modules {
            if let Some(record) = build_start_record(status, module, records) {
                records.put(record);
            }
        }
    }
}

/// Returns the record of the present episode of `cause`.
fn build_condition_record(cause: &Cause, began: Timestamp, records: &Records) -> Record {
    let is_open = |record: &&Record| record.id == cause.id && record.ended.is_none();
    let open = records.iter().rfind(is_open).cloned();
    let mut record = open.unwrap_or_else(|| Record {
        id: cause.id.clone(),
        code: Some(cause.code.to_string()),
        ended: None,
        ..Record::new(RecordKind::Condition, &cause.node, began, &cause.text)
    });
    record.widen(cause.level, &cause.modules);
    record
}

/// Returns the kind of the record of `service`. `code` is the reason why the previous one ended.
fn classify_start(service: &Service, code: Option<ReasonCode>) -> RecordKind {
    use ReasonCode::{Failback, HandingOver, NodeMaintenance, Starting, Stopping, Swap};
    match code {
        // A primary that is stopped while its secondary is ready hands over instead.
        Some(Starting | Stopping) => RecordKind::Start,
        _ if !service.has_moved => RecordKind::Restart,
        Some(Swap | Failback | HandingOver | NodeMaintenance) => RecordKind::Switchover,
        _ => RecordKind::Failover,
    }
}

fn is_stop(cause: &StopCause) -> bool {
    cause.reason_code == ReasonCode::Stopping
}

/// Returns the record of the current service of a mirror, if its start is known.
fn build_start_record(
    status: &ClusterStatus,
    module: &ModuleStatus,
    records: &Records,
) -> Option<Record> {
    use ReasonCode::Swap;
    let serving = module.nodes.iter().filter(|node| node.is_serving());
    let primary = serving.max_by_key(|node| node.node == status.node)?;
    let (service, peer) = (primary.service.as_ref()?, module.other_node(&primary.node)?);
    // The record of the application's start will cover the whole restore, but not a move within it.
    if service.is_for_restore && service.cause.as_ref().is_some_and(is_stop) {
        return None;
    }
    let ended = service.since?;
    let began = ended.add_seconds(-service.downtime_seconds.unwrap_or(0.0));
    let (code, cause) = match service.cause.clone() {
        Some(cause) if cause.reason_code == Swap && !service.has_moved => {
            (Swap.into(), "a swap was requested, and has failed".into())
        }
        Some(cause) if cause.reason_code == Swap => (Swap.into(), "a swap was requested".into()),
        Some(cause) => (cause.reason_code, cause.reason),
        None if service.has_moved && service.is_forced => (
            ReasonCode::Accepted.into(),
            format!("the promotion was forced while {} was silent", peer.node),
        ),
        None if service.has_moved => (ReasonCode::PeerLost.into(), peer.node.clone() + " was lost"),
        None => (ReasonCode::Starting.into(), String::new()),
    };
    let kind = classify_start(service, code.known());
    let level = match kind {
        RecordKind::Failover => Level::Warning,
        _ => Level::Ok,
    };
    let is_move = matches!(kind, RecordKind::Failover | RecordKind::Switchover);
    let id = format!("start/{}/{}/{ended}", module.name, primary.node);
    let known = records.iter().rfind(|record| record.id == id).cloned();
    // After its own restart, a daemon cannot know whether an absent peer has served meanwhile.
    let may_have_moved = known.is_none() && service.cause.is_none() && !peer.reachable;
    let mut record = known.unwrap_or_else(|| Record {
        id,
        ended: Some(ended),
        level,
        modules: vec![module.name.clone()],
        code: Some(code.to_string()),
        previous_node: is_move.then(|| peer.node.clone()),
        // The application stays down after a move within a restore.
        outage_seconds: service.downtime_seconds.filter(|_| !service.is_for_restore),
        ..Record::new(kind, &primary.node, began, &cause)
    });
    let may_lack_data = service.has_moved || may_have_moved || record.possible_loss.is_some();
    // The resync may still reveal a loss, and only the primary's clock can time it.
    if may_lack_data && !module.dataless && record.single_copy_seconds.is_none() {
        let doubt = status.conditions.iter().find(|one| {
            one.module == module.name && DOUBTS_ABOUT_DATA.iter().any(|code| one.code == *code)
        });
        record.possible_loss = match doubt {
            Some(doubt) => Some(format!("Data may be missing [{}].", doubt.code)),
            None => describe_loss_at_start(module, &status.quorum, primary),
        };
        let in_sync_at = primary.since.filter(|_| primary.state == State::Prim);
        record.single_copy_seconds = in_sync_at.map(|time| time.seconds_since(began));
    }
    Some(record)
}
