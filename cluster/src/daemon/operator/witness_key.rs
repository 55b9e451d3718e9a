//! Implements `understudy key rotate --witness` (ADR 96).
//!
//! The witness first accepts a new key, then each node replaces its key, and finally the witness
//! drops the others. After each step, the witness accepts the key of every node. Like that of the
//! cluster key, an interrupted rotation therefore needs no record, and the next one completes it.

use super::build_refusal_failure;
use super::key_rotation::{
    RESYNC_TIMEOUT, advise_to_repeat, inspect_all_nodes, request_keys, run_rotation,
};
use super::keys::KeyKind;
use crate::daemon::node::Node;
use crate::net::compute_key_fingerprint;
use crate::witness::{KeyRequest, KeyResponse};
use cluster_api::keys::KeyFingerprints;
use cluster_api::keys::{KeyRotation, KeyUpdate, NodeKeys, SecretKey};
use cluster_api::{Request, SCHEMA};
use cluster_ops::Operation;
use fsrepl_net::wire::Key;
use fsrepl_types::report::{Failure, FailureKind};
use std::sync::Arc;
use std::time::Duration;

const KIND: KeyKind = KeyKind::Witness;
/// The timeout of a request to the witness, which flushes two files.
const WITNESS_TIMEOUT: Duration = Duration::from_secs(10);

/// Replaces the witness key on the witness and on all nodes.
///
/// # Errors
/// A node or the witness is unreachable or not ready, in which case nothing has changed, or a step
/// has failed.
pub fn rotate_witness_key(node: &Arc<Node>, dry_run: bool) -> Result<KeyRotation, Failure> {
    run_rotation(node, KIND, |operation| {
        check_and_replace_key(node, operation, dry_run)
    })
}

fn check_and_replace_key(
    node: &Arc<Node>,
    operation: &Operation<'_>,
    dry_run: bool,
) -> Result<KeyRotation, Failure> {
    let inspected = inspect_all_nodes(node, operation, KIND, Duration::ZERO)?;
    if (inspected.windows(2)).any(|pair| pair[0].witness != pair[1].witness) {
        return Err(build_refusal_failure(
            KIND.operation(),
            "the nodes use different witnesses",
            "make cluster.toml equal on all nodes, and restart the daemons",
        ));
    }
    let first_keys = inspected.iter().filter_map(|one| one.keys.first());
    let in_use: Vec<String> = first_keys.map(str::to_owned).collect();
    let (accepted, _) = call_witness(node, &KeyRequest::ListKeys)?;
    if !in_use.iter().all(|used| accepted.contains(used)) {
        return Err(build_refusal_failure(
            KIND.operation(),
            "the witness does not accept the key that another node uses",
            "copy this node's witness key file to the others, and run `understudy reload` on them",
        ));
    }
    let members = &node.config.cluster.nodes;
    let fingerprint = (!dry_run).then(|| replace_key(node, operation, inspected, in_use));
    Ok(KeyRotation {
        schema: SCHEMA,
        nodes: members.iter().map(|member| member.name.clone()).collect(),
        fingerprint: (fingerprint.transpose()).map_err(|err| advise_to_repeat(KIND, err))?,
    })
}

/// Performs the steps, and returns the fingerprint of the new key.
///
/// A concurrent rotation can change a node only after it has added its own key to the witness. The
/// last step of this rotation then fails, so it never retires a key that a node uses.
fn replace_key(
    node: &Arc<Node>,
    operation: &Operation<'_>,
    inspected: Vec<NodeKeys>,
    in_use: Vec<String>,
) -> Result<String, Failure> {
    let (expected, added) = call_witness(node, &KeyRequest::AddKey { in_use })?;
    let key = added.ok_or_else(|| {
        let reason = "the witness did not return a valid key";
        Failure::new(
            FailureKind::Failed,
            KIND.operation(),
            reason,
            "check the witness's log",
        )
    })?;
    let fingerprint = compute_key_fingerprint(&key);
    for (member, before) in node.config.cluster.nodes.iter().zip(inspected) {
        let update = KeyUpdate {
            expected: before.keys,
            order: vec![fingerprint.clone()],
            added: Some(SecretKey(key.to_line().to_string())),
        };
        request_keys(node, member, &Request::WitnessKeyUpdate(update))?;
    }
    // An engine that has started in the meantime may have read an earlier key file.
    inspect_all_nodes(node, operation, KIND, RESYNC_TIMEOUT)?;
    call_witness(node, &KeyRequest::RetireKeys { expected })?;
    tracing::info!(fingerprint, "rotated the witness key");
    Ok(fingerprint)
}

/// Sends a request to the witness. Returns the keys that it accepts, and the one that it has added.
fn call_witness(
    node: &Node,
    request: &KeyRequest,
) -> Result<(KeyFingerprints, Option<Key>), Failure> {
    let refuse = |reason: &str, hint: &str| build_refusal_failure(KIND.operation(), reason, hint);
    let witness = (node.quorum.witness_client())
        .ok_or_else(|| refuse("no witness is configured", "check [quorum] in cluster.toml"))?;
    match witness.send_key_request(request, WITNESS_TIMEOUT) {
        Ok(KeyResponse::Keys { accepted, added }) => {
            Ok((accepted, added.and_then(|line| Key::from_line(&line))))
        }
        Ok(KeyResponse::Conflict) => Err(refuse(
            "the keys of the witness were changed in the meantime",
            "make sure that no other rotation is running",
        )),
        Ok(KeyResponse::Throttled) => Err(refuse(
            "the witness has received too many requests about this cluster's keys",
            "wait ten minutes",
        )),
        Err(err) => Err(Failure::new(
            FailureKind::Unreachable,
            KIND.operation(),
            format!("the request to the witness failed: {err}"),
            "check `understudy status` and the witness's log",
        )),
    }
}
