//! Begins or ends the maintenance of a node, while no other node can do so.

use crate::operation::Operation;
use cluster_api::maintenance::{NodeMaintenance, NodeMaintenanceRequest};
use cluster_api::step::NodeStep;
use fsrepl_types::report::Failure;
use std::slice::from_ref;

/// Performs `request`. No attempt is made to lock the `lost` nodes, unless one is the target.
///
/// # Errors
/// The target is unreachable, another operation is running, or a service would go down and the
/// request does not accept that.
pub fn switch(
    operation: &Operation<'_>,
    mut request: NodeMaintenanceRequest,
    lost: &[String],
) -> Result<NodeMaintenance, Failure> {
    let local = operation.inspect_local_node()?;
    let target = request.node.clone().unwrap_or(local.node);
    // A failing peer must not keep a node in maintenance, or out of it if an outage is accepted.
    if request.on == Some(true) && !request.accepts_outage {
        let mut nodes = local.members.clone();
        nodes.retain(|node| !lost.contains(node));
        let reports = operation.lock_reachable(&nodes)?;
        // A node that could not be locked may be entering maintenance at this moment.
        request.unavailable = local.members;
        request.unavailable.retain(|node| {
            let report = reports.iter().find(|report| report.node == *node);
            report.is_none_or(|report| report.is_in_maintenance)
        });
    }
    if !operation.list_locked_nodes().contains(&target) {
        operation.lock(from_ref(&target), false)?;
    }
    operation.request(Some(&target), NodeStep::SwitchMaintenance { request })
}
