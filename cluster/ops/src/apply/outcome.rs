//! Decides whether the modules work as well as they did before a change. It performs no I/O.

use crate::goal::Goal;
use crate::steps::{assess_goal, select};
use crate::wait::Progress;
use cluster_api::apply::History;
use cluster_api::health::describe_failure;
use cluster_api::status::CheckOutcome;
use cluster_api::step::{ModuleReport, NodeReport};
use cluster_config::ModuleKind;
use cluster_core::failover::{FailedComponent, State};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

/// The conditions that must hold after a change.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Expectation {
    /// The state of the nodes before the change.
    pub before: Vec<NodeReport>,
    /// The names of the nodes of each module afterwards.
    pub modules: BTreeMap<String, Vec<String>>,
    /// The modules that change while their application keeps running. A single failed run of a
    /// check counts there, so that the rollback comes before the check's own reaction.
    pub uninterrupted: BTreeSet<String>,
    /// True during a rollback, where the failures of the change may still be reported.
    pub ignores_failures: bool,
}

impl Expectation {
    /// Returns the history that `node` had before the change.
    pub fn find_history(&self, node: &str) -> Option<&History> {
        let report = self.before.iter().find(|report| report.node == node);
        report.map(|report| &report.history)
    }

    /// Returns the history of `nodes` after the run `id`.
    pub fn extend_history(&self, nodes: &[String], id: Uuid) -> History {
        History::merge(nodes.iter().filter_map(|node| self.find_history(node)), id)
    }

    /// Returns the worst difference between `now` and the state before the change. Nodes that are
    /// missing in `now` are ignored. While the run or an operator has stopped a module, only
    /// failures count, because others may depend on it.
    pub fn assess(&self, now: &[NodeReport]) -> Progress {
        let has_stopped_module = |report: &NodeReport| {
            !report.stopped.is_empty()
                || report.modules.keys().any(|name| report.held.contains(name))
        };
        let is_complete = !now.iter().any(has_stopped_module);
        let modules = self
            .modules
            .iter()
            .flat_map(|(name, nodes)| self.assess_module(name, nodes, now));
        let faults = now.iter().filter_map(|report| self.find_new_fault(report));
        let counts = |progress: &Progress| match progress {
            Progress::Failed(_) => !self.ignores_failures,
            _ => is_complete,
        };
        modules
            .chain(faults.map(Progress::Failed))
            .filter(counts)
            .max()
            .unwrap_or(Progress::Done)
    }

    /// Like [`Expectation::assess`], but a mirror that could fail over must be able to do so again.
    /// That is not the case while its nodes run different revisions.
    pub fn assess_at_end(&self, now: &[NodeReport]) -> Progress {
        let blocked = self.modules.keys().find_map(|name| {
            let (before, now) = (select(&self.before, name), select(now, name));
            let could_fail_over = |report: &&ModuleReport| {
                report.is_primary() && report.can_fail_over.allows_handover()
            };
            let report = now
                .values()
                .find(|report| is_failover_blocked(report))
                .filter(|_| {
                    before.values().any(could_fail_over)
                        && now.values().any(|report| report.is_standing_by())
                })?;
            Some(format!(
                "{name} cannot fail over: {}",
                report.can_fail_over.reason
            ))
        });
        self.assess(now)
            .max(blocked.map_or(Progress::Done, Progress::Settling))
    }

    fn find_new_fault(&self, report: &NodeReport) -> Option<String> {
        let before = self
            .before
            .iter()
            .find(|earlier| earlier.node == report.node)?;
        let fault = report
            .faults
            .iter()
            .find(|fault| !before.faults.contains(fault))?;
        Some(format!("on {}, {fault}", report.node))
    }

    fn assess_module(&self, name: &str, nodes: &[String], now: &[NodeReport]) -> Vec<Progress> {
        let is_blocked = |node: &&str| {
            let progress = assess_goal(&mut Goal::for_resumption(node), now, name);
            matches!(progress, Progress::Blocked(_))
        };
        let (before, now) = (select(&self.before, name), select(now, name));
        let mut found = Vec::new();
        for (node, report) in &now {
            found.extend(self.assess_failures(name, node, before.get(node).copied(), report));
        }
        let describe = || {
            let states = now
                .iter()
                .map(|(node, report)| format!("{node}: {}", report.reason));
            states.collect::<Vec<_>>().join("; ")
        };
        let was = |is: fn(&ModuleReport) -> bool| before.values().any(|report| is(report));
        let is = |is: fn(&ModuleReport) -> bool| now.values().any(|report| is(report));
        let is_farm = is(|report| report.kind == ModuleKind::Farm);
        let has_stopped_serving = |(node, report): (&&str, &&ModuleReport)| {
            // An added server is stopped until a later step starts it.
            let must_serve = before
                .get(node)
                .map_or(report.state != State::Stop, |old| old.is_serving());
            must_serve && !report.is_serving()
        };
        let is_down = match is_farm {
            true => now.iter().any(has_stopped_serving),
            false => !now.is_empty() && !is(ModuleReport::is_serving),
        };
        if was(ModuleReport::is_serving) && is_down {
            let text = format!("{name} is not serving ({})", describe());
            let needs_operator = now.keys().any(is_blocked);
            found.push(match needs_operator && !is(ModuleReport::is_primary) {
                true => Progress::Blocked(text),
                false => Progress::Working(text),
            });
        }
        let has_all_nodes = nodes.iter().all(|node| now.contains_key(&**node));
        let is_in_sync = is(ModuleReport::is_standing_by)
            && is(|report| report.state == State::Prim && !report.has_outdated_session);
        let has_new_node = now.keys().any(|node| !before.contains_key(node));
        let needs_secondary = is(|report| report.kind == ModuleKind::Mirror)
            && has_all_nodes
            && (was(ModuleReport::is_standing_by) || has_new_node && was(ModuleReport::is_serving));
        if needs_secondary && !is_in_sync {
            found.push(
                match is(|report| report.is_primary() && report.is_resyncing) {
                    true => Progress::Resyncing(format!("{name} is being resynchronised")),
                    false => Progress::Settling(format!("{name} is not in sync ({})", describe())),
                },
            );
        }
        found
    }

    fn assess_failures(
        &self,
        name: &str,
        node: &str,
        before: Option<&ModuleReport>,
        report: &ModuleReport,
    ) -> Vec<Progress> {
        let mut found = Vec::new();
        if let Some(failure) = &report.failure
            && before.is_none_or(|old| old.failure != report.failure)
            // A module that waits for another reports this as a failed check.
            && (report.depends_on.is_empty() || failure.component != FailedComponent::Check)
        {
            found.push(Progress::Failed(format!(
                "{name} has failed on {node}: {}",
                describe_failure(failure, report.application_output.as_deref())
            )));
        }
        for check in &report.checks {
            let was_failing = before
                .into_iter()
                .flat_map(|old| &old.checks)
                .any(|old| old.name == check.name && old.outcome > CheckOutcome::Passed);
            let subject = format!("the check `{}` of {name}", check.name);
            let failed =
                || Progress::Failed(format!("{subject} fails on {node}: {}", check.output));
            found.push(match check.outcome {
                _ if was_failing => continue,
                CheckOutcome::Passed => continue,
                CheckOutcome::Failed => failed(),
                CheckOutcome::FailedOnce if self.uninterrupted.contains(name) => failed(),
                CheckOutcome::FailedOnce | CheckOutcome::Pending => {
                    Progress::Working(format!("{subject} has not passed on {node}"))
                }
            });
        }
        found
    }
}

/// Returns true if a failover is impossible for a reason that the configuration does not ask for.
fn is_failover_blocked(report: &ModuleReport) -> bool {
    use cluster_api::codes::FailoverReason::{FailoverOff, MayLag};
    let failover = &report.can_fail_over;
    !failover.allows_handover()
        && !matches!(failover.reason_code.known(), Some(FailoverOff | MayLag))
}
