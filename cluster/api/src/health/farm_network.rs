//! The health summary of a farm whose servers have problems with the clients' network.

use super::messages::{Case, Classification};
use crate::status::{ModuleOnNode, ModuleStatus};

pub(super) fn has_network_fault(node: &ModuleOnNode) -> bool {
    node.reachable && !node.health.is_healthy()
}

/// Returns `None` if no server has a fault, or if the application is not ready on any server, which
/// is the more important problem.
pub(super) fn classify_network_faults(module: &ModuleStatus) -> Option<Classification<'_>> {
    let faulty = module.nodes.iter().find(|node| has_network_fault(node))?;
    let serving = || module.nodes.iter().filter(|node| node.is_serving());
    serving().next()?;
    let case = if serving().all(|node| node.health.has_failed()) {
        Case::AllServersCutOff
    } else if faulty.health.has_failed() && serving().any(|node| node.health.is_healthy()) {
        // Under this condition, the farm omits a server from its membership map.
        Case::ServerExcluded
    } else {
        Case::ServerCutOff
    };
    Some((case, Some(faulty), None))
}

/// Lists each affected server with the cause.
pub(super) fn describe_network_faults(module: &ModuleStatus) -> String {
    let faulty = module.nodes.iter().filter(|node| has_network_fault(node));
    faulty
        .map(|node| format!("{}: {}", node.node, node.health.reason()))
        .collect::<Vec<_>>()
        .join("; ")
}
