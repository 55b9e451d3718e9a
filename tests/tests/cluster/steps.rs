//! Lets a test take the place of an operation's coordinator.

use serde_json::{Value, json};
use tests::cluster::Node;

/// Sends a step to `node`. All steps belong to the same operation.
pub fn send_step(node: &Node, step: Value) -> Result<Value, String> {
    let request = json!({ "id": "00000000-0000-4000-8000-000000000001", "step": step });
    node.send_daemon_request("step", &request)
}
