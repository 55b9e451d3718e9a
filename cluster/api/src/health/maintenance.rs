//! Reports the maintenance of modules and nodes. The status is never OK during either.

use super::messages::{Case, Classification, health_message_template_for};
use super::{Condition, ConditionCode, Severity};
use crate::status::{ClusterStatus, ModuleOnNode, ModuleStatus};
use cluster_core::failover::ReasonCode;
use fsrepl_types::report::DataState;
use std::collections::BTreeSet;

/// Replaces a summary that is OK, or that describes an intended effect of maintenance.
pub(super) fn reclassify<'a>(
    module: &'a ModuleStatus,
    found: Classification<'a>,
) -> Classification<'a> {
    let (case, node, peer) = found;
    let is_absent =
        |other: Option<&ModuleOnNode>| other.is_some_and(|member| member.node_maintenance);
    // An unreachable or failed server is a more urgent problem.
    let is_intended = |member: &ModuleOnNode| {
        member.is_serving()
            || member.is_drained()
            || member.reachable
                && (member.node_maintenance || member.reason_code == ReasonCode::Maintenance)
    };
    let unmanaged = module.nodes.iter().find(|member| member.maintenance);
    // Of two nodes in maintenance, only the one with the newest data can serve alone.
    let absent = module
        .nodes
        .iter()
        .filter(|member| member.node_maintenance)
        .min_by_key(|member| member.data_state() != Some(DataState::Uptodate));
    let is_expected_to_run = module
        .nodes
        .iter()
        .any(|member| member.starts_after_maintenance);
    let is_ok = health_message_template_for(case).0.definition().severity == Severity::Info;
    let is_explained =
        matches!(case, Case::PartlyUp | Case::Down) && module.nodes.iter().all(is_intended);
    match case {
        Case::PeerStopped if is_absent(peer) => (Case::PeerInMaintenance, node, peer),
        Case::NewestStopped if is_absent(peer) => (Case::NewestInMaintenance, node, peer),
        Case::Stopped if is_expected_to_run => (Case::DownForMaintenance, absent, None),
        Case::Stopped if absent.is_some() => (Case::StoppedForMaintenance, absent, None),
        _ if unmanaged.is_some() && (is_ok || is_explained) => (Case::Maintenance, unmanaged, None),
        Case::PartlyUp if is_explained => (Case::ServerInMaintenance, absent, None),
        _ if absent.is_some() && is_ok => (Case::ServerInMaintenance, absent, None),
        _ => found,
    }
}

/// Lists the nodes in maintenance.
pub(super) fn list_nodes_in_maintenance(status: &ClusterStatus) -> Vec<Condition> {
    let members = status.modules.iter().flat_map(|module| &module.nodes);
    let nodes: BTreeSet<&str> = members
        .filter(|member| member.node_maintenance)
        .map(|member| member.node.as_str())
        .collect();
    let describe = |node| {
        let text = format!("{node} is in maintenance.");
        Condition::new(ConditionCode::NodeMaintenance, "", node, text)
    };
    nodes.into_iter().map(describe).collect()
}
