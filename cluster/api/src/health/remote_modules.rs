//! The conditions of the modules that a node does not run.
//!
//! Only the nodes of a module have the configuration and the measurements to assess it. They
//! advertise their result, and the other nodes adopt it, so that all report the same level.

use super::{Condition, ConditionCode, Level, group_by_cause};
use crate::status::{ClusterStatus, NodeStatus};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The conditions of each module, as one node has assessed them.
pub type Assessments = BTreeMap<String, Vec<Condition>>;

/// Returns the assessments of the modules in `status` that some node does not run.
pub fn select_shared_assessments(status: &ClusterStatus) -> Assessments {
    let mut assessments = Assessments::new();
    for module in &status.modules {
        if module.nodes.len() < status.nodes.len() {
            let conditions = status.conditions.iter();
            let own = conditions.filter(|condition| condition.module == module.name);
            assessments.insert(module.name.clone(), own.cloned().collect());
        }
    }
    assessments
}

/// Adds the conditions of the modules that are missing in `status`. `advertised` has the last
/// assessments of the other nodes, by their names.
pub fn add_remote_modules(status: &mut ClusterStatus, advertised: &BTreeMap<&str, &Assessments>) {
    let mut reports: BTreeMap<&str, Vec<Report<'_>>> = BTreeMap::new();
    for node in &status.nodes {
        let assessments = advertised.get(node.node.as_str()).copied();
        for (module, conditions) in assessments.into_iter().flatten() {
            if status.module(module).is_none() {
                let report = Report { node, conditions };
                reports.entry(module).or_default().push(report);
            }
        }
    }

    let adopted: Vec<Condition> = reports
        .iter()
        .flat_map(|(module, reports)| select_conditions(module, reports))
        .collect();
    if adopted.is_empty() {
        return;
    }

    status.conditions.extend(adopted);
    status
        .conditions
        .sort_by_key(|condition| Reverse(condition.severity()));
    status.causes = group_by_cause(&status.conditions);
}

/// The assessment of one module by one of its nodes.
struct Report<'a> {
    node: &'a NodeStatus,
    conditions: &'a [Condition],
}

impl Report<'_> {
    fn level(&self) -> Level {
        let active = self.conditions.iter().filter(|one| !one.acknowledged);
        active.map(|one| one.level).max().unwrap_or(Level::Ok)
    }

    /// Returns the conditions, with the node on which their next steps work.
    fn adopt(&self) -> Vec<Condition> {
        let mut conditions = self.conditions.to_vec();
        for condition in &mut conditions {
            if !condition.next_step.is_empty() {
                condition.next_step += &format!(" Do that on {}.", self.node.node);
            }
        }
        conditions
    }
}

/// Returns the worst report of a reachable node. The others are outdated.
fn select_conditions(module: &str, reports: &[Report<'_>]) -> Vec<Condition> {
    let current = reports.iter().filter(|report| report.node.reachable);
    if let Some(worst) = current.min_by_key(|report| Reverse(report.level())) {
        return worst.adopt();
    }

    // A module that an operator has stopped is not expected to run.
    let is_stopped = |condition: &Condition| condition.code == ConditionCode::Stopped;
    let stopped = reports
        .iter()
        .find(|report| report.conditions.iter().any(is_stopped));
    match (stopped, reports.first()) {
        (Some(stopped), _) => stopped.adopt(),
        (None, Some(first)) => vec![describe_unreachable_module(module, first.node)],
        (None, None) => Vec::new(),
    }
}

fn describe_unreachable_module(module: &str, node: &NodeStatus) -> Condition {
    let text = format!("{module} may be down, because none of its nodes is reachable.");
    Condition {
        since: node.unreachable_since.clone().unwrap_or_default(),
        cause_node: node.node.clone(),
        ..Condition::new(ConditionCode::ModuleUnreachable, module, &node.node, text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// Returns the status of `c`, if `a` and `b` have reported `codes` for a module that it lacks.
    fn adopt(reachable: [bool; 2], codes: [Option<ConditionCode>; 2]) -> ClusterStatus {
        let nodes = json!([
            { "node": "a", "reachable": reachable[0] },
            { "node": "b", "reachable": reachable[1] },
            { "node": "c", "reachable": true },
        ]);
        let mut status = serde_json::from_value(json!({ "nodes": nodes })).expect("it is valid");
        let [a, b] = codes.map(|code| {
            let condition = code.map(|code| Condition::new(code, "web", "", "Text."));
            Assessments::from([("web".to_owned(), Vec::from_iter(condition))])
        });
        add_remote_modules(&mut status, &BTreeMap::from([("a", &a), ("b", &b)]));
        status
    }

    #[test]
    fn level_is_the_worst_of_the_reachable_nodes() {
        let (down, stopped) = (Some(ConditionCode::Down), Some(ConditionCode::Stopped));
        for (reachable, codes, level) in [
            ([true, true], [None, None], Level::Ok),
            ([true, true], [stopped, down], Level::Critical),
            ([true, false], [None, down], Level::Ok),
            ([false, false], [None, None], Level::Critical),
            ([false, false], [stopped, stopped], Level::Warning),
        ] {
            let status = adopt(reachable, codes);
            assert_eq!(status.level(), level, "{reachable:?} {codes:?}");
            assert_eq!(status.causes.is_empty(), level == Level::Ok);
        }
    }
}
