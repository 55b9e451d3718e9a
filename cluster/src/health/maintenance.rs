//! Reports the maintenance of modules and nodes. The status is never OK during either.

use super::messages::{Case, health_message_template_for};
use super::{Classification, Findings, Level};
use crate::api::codes::FindingCode;
use crate::api::status::{ClusterStatus, ModuleOnNode, ModuleStatus};
use cluster_core::failover::ReasonCode;
use fsrepl_types::report::DataState;
use std::collections::BTreeSet;

/// Replaces a summary that is OK, or that describes an intended effect of maintenance.
pub(super) fn reclassify<'a>(
    module: &'a ModuleStatus,
    found: Classification<'a>,
) -> Classification<'a> {
    let (case, node, peer) = found;
    let is_absent = |one: Option<&ModuleOnNode>| one.is_some_and(|one| one.node_maintenance);
    // An unreachable or failed server is a more urgent problem.
    let is_intended = |one: &ModuleOnNode| {
        one.is_serving()
            || one.is_drained()
            || one.reachable && (one.node_maintenance || one.reason_code == ReasonCode::Maintenance)
    };
    let unmanaged = module.nodes.iter().find(|one| one.maintenance);
    // Of two nodes in maintenance, only the one with the newest data can serve alone.
    let absent = (module.nodes.iter().filter(|one| one.node_maintenance))
        .min_by_key(|one| one.data_state() != Some(DataState::Uptodate));
    let is_ok = health_message_template_for(case).0 == Level::Ok;
    let is_explained =
        matches!(case, Case::PartlyUp | Case::Down) && module.nodes.iter().all(is_intended);
    match case {
        Case::PeerStopped if is_absent(peer) => (Case::PeerInMaintenance, node, peer),
        Case::NewestStopped if is_absent(peer) => (Case::NewestInMaintenance, node, peer),
        Case::Stopped if absent.is_some() => (Case::StoppedForMaintenance, absent, None),
        _ if unmanaged.is_some() && (is_ok || is_explained) => (Case::Maintenance, unmanaged, None),
        Case::PartlyUp if is_explained => (Case::ServerInMaintenance, absent, None),
        _ if absent.is_some() && is_ok => (Case::ServerInMaintenance, absent, None),
        _ => found,
    }
}

/// Lists every module and node in maintenance, because a summary may report a worse problem.
pub(super) fn warn_about_maintenance(status: &ClusterStatus, found: &mut Findings) {
    let mut absent = BTreeSet::new();
    for module in &status.modules {
        let list_nodes = |is_selected: fn(&ModuleOnNode) -> bool| -> Vec<&str> {
            let selected = module.nodes.iter().filter(|one| is_selected(one));
            selected.map(|one| one.node.as_str()).collect()
        };
        absent.extend(list_nodes(|one| one.node_maintenance));
        let (name, nodes) = (
            &module.name,
            list_nodes(|one| one.maintenance && !one.restore.is_in_progress()).join(" and "),
        );
        if !nodes.is_empty() {
            found.module.clone_from(name);
            let text = format!(
                "{name} is in maintenance on {nodes}: end it with `understudy maintenance off {name}`"
            );
            found.add_warning(FindingCode::Maintenance, text);
        }
    }
    found.module.clear();
    for node in absent {
        let text = format!(
            "{node} is in maintenance: end it with `understudy maintenance off --node {node}`"
        );
        found.add_warning(FindingCode::NodeMaintenance, text);
    }
}
