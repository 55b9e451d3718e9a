//! Reports nodes and witnesses that respond, but do not have the same key as this node, and removed
//! nodes that still have it.

use crate::daemon::node::Node;
use cluster_api::health::{Condition, ConditionCode};

/// Returns a condition for each node, and for a witness, with a different key, and one if the keys
/// have not been replaced since a node was removed.
pub fn list_conditions(node: &Node) -> Vec<Condition> {
    let (local, mut conditions) = (node.name(), Vec::new());
    let mut report = |other: &str, text: String, next_step: String| {
        let condition = Condition::new(ConditionCode::KeyMismatch, "", local, text);
        conditions.push(condition.with_item(other).with_next_step(next_step));
    };
    for (&id, client) in &node.peers.clients {
        let problem = if client.is_key_rejected() {
            format!("does not accept the cluster key of {local}")
        } else if node
            .peers
            .heartbeats
            .get()
            .is_some_and(|beats| beats.uses_unknown_key(id))
        {
            format!("uses a cluster key that {local} does not accept")
        } else {
            continue;
        };
        let peer = node.config.cluster.node_name(id);
        let next_step = format!(
            "Install the same {} on all nodes, and run `understudy reload` on them.",
            node.config.cluster.key_file.display()
        );
        report(
            peer,
            format!("{peer} is running, but {problem}."),
            next_step,
        );
    }
    if node
        .quorum
        .handle
        .witness()
        .is_some_and(|witness| witness.is_key_rejected())
    {
        let text =
            format!("The witness is running, but does not accept the witness key of {local}.");
        let next_step = "Install the same key file on all nodes and in the witness's key \
                         directory, and run `understudy reload` on the nodes.";
        report("the witness", text, next_step.into());
    }
    if node.console.is_authority_renewal_due() {
        let text = format!("A removed node may still have keys that {local} uses.");
        conditions.push(Condition::new(
            ConditionCode::KeyRotationDue,
            "",
            local,
            text,
        ));
    }
    conditions
}
