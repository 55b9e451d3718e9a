//! Reports nodes and witnesses that respond, but do not have the same key as this node.

use super::node::Node;
use crate::api::codes::FindingCode;
use crate::api::status::Warning;

/// Returns a status warning for each node, and for a witness, with a different key.
pub fn collect_warnings(node: &Node) -> Vec<Warning> {
    let mut warnings = Vec::new();
    let mut warn = |code: FindingCode, text: String| {
        warnings.push(Warning {
            code: code.into(),
            text,
            path: None,
        })
    };
    for (&id, client) in &node.peers.clients {
        let problem = if client.is_key_rejected() {
            "is running, but does not accept the cluster key of this node"
        } else if (node.peers.heartbeats.get()).is_some_and(|beats| beats.uses_unknown_key(id)) {
            "is running, but uses a cluster key that this node does not accept"
        } else {
            continue;
        };
        let text = format!(
            "{} {problem}: install the same {} on all nodes, and run `understudy reload` on them",
            node.config.cluster.node_name(id),
            node.config.cluster.key_file.display()
        );
        warn(FindingCode::KeyMismatch, text);
    }
    if (node.quorum.handle.witness()).is_some_and(|witness| witness.is_key_rejected()) {
        let text = "the witness is running, but does not accept the witness key of this node: \
                    install the same key file on all nodes and in the witness's key directory, and \
                    run `understudy reload` on the nodes";
        warn(FindingCode::WitnessKeyMismatch, text.into());
    }
    warnings
}
