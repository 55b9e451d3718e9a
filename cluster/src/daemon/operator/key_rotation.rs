//! Implements `understudy key rotate` (ADR 93).
//!
//! All nodes first accept the new key, then use it, and finally drop the others. After each step on
//! each node, every node accepts the key with which any node opens connections. An interrupted
//! rotation therefore needs neither a record nor a rollback, and the next rotation completes it.

use super::keys::KeyKind;
use super::{build_refusal_failure, coordinator, execute_request_on_node};
use crate::daemon::node::Node;
use crate::net::compute_key_fingerprint;
use cluster_api::keys::KeyFingerprints;
use cluster_api::keys::{KeyRotation, KeyUpdate, NodeKeys, SecretKey};
use cluster_api::operation::OperationKind;
use cluster_api::{Request, SCHEMA};
use cluster_config::NodeConfig;
use cluster_ops::Operation;
use cluster_ops::wait::{Progress, Wait};
use fsrepl::engine::control::decode_response;
use fsrepl_net::wire::Key;
use fsrepl_types::report::{Failure, FailureKind};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The time that the mirrors have to reconnect with the new key and to get in sync again.
pub const RESYNC_TIMEOUT: Duration = Duration::from_secs(240);

/// Replaces the cluster key on all nodes, and waits until every mirror has reconnected with it.
///
/// # Errors
/// A node is unreachable or not ready, in which case nothing has changed, or a step has failed.
pub fn rotate_cluster_key(node: &Arc<Node>, dry_run: bool) -> Result<KeyRotation, Failure> {
    run_rotation(node, KeyKind::Cluster, |operation| {
        replace_key(node, operation, dry_run)
    })
}

/// Runs `body` as an operation that excludes all others.
pub fn run_rotation<T>(
    node: &Arc<Node>,
    kind: KeyKind,
    body: impl FnOnce(&Operation<'_>) -> Result<T, Failure>,
) -> Result<T, Failure> {
    coordinator::run_in_thread(
        node,
        OperationKind::KeyRotation,
        kind.operation(),
        RESYNC_TIMEOUT,
        |operation| {
            coordinator::lock_cluster(node, operation)?;
            body(operation)
        },
    )
}

fn replace_key(
    node: &Arc<Node>,
    operation: &Operation<'_>,
    dry_run: bool,
) -> Result<KeyRotation, Failure> {
    let members = &node.config.cluster.nodes;
    let kind = KeyKind::Cluster;
    let inspected = inspect_all_nodes(node, operation, kind, Duration::ZERO)?;
    let rings = inspected.into_iter().map(|one| one.keys).collect();
    let key = Key::generate()
        .map_err(|err| Failure::new(FailureKind::Failed, kind.operation(), err.to_string(), ""))?;
    let Some(steps) = plan_rotation(rings, &key) else {
        return Err(build_refusal_failure(
            kind.operation(),
            "a node does not accept the key that another node uses",
            "copy the key file of one node to the others, and run `understudy reload` on them",
        ));
    };
    let mut rotation = KeyRotation {
        schema: SCHEMA,
        nodes: members.iter().map(|member| member.name.clone()).collect(),
        fingerprint: None,
    };
    if dry_run {
        return Ok(rotation);
    }
    let repeat = |failure| advise_to_repeat(kind, failure);
    for (index, update) in steps {
        operation.check_interruption().map_err(repeat)?;
        request_keys(node, &members[index], &Request::KeyUpdate(update)).map_err(repeat)?;
    }
    // This also detects an engine that has started in the meantime with an earlier key file.
    inspect_all_nodes(node, operation, kind, RESYNC_TIMEOUT).map_err(repeat)?;
    let fingerprint = compute_key_fingerprint(&key);
    tracing::info!(fingerprint, "rotated the cluster key");
    rotation.fingerprint = Some(fingerprint);
    Ok(rotation)
}

/// Sends a request about keys to one node.
pub fn request_keys(
    node: &Arc<Node>,
    member: &NodeConfig,
    request: &Request,
) -> Result<NodeKeys, Failure> {
    decode_response(
        &member.name,
        execute_request_on_node(node, member.id, request)?,
    )
}

/// Returns the keys of all nodes, in the order of `cluster.toml`. Waits up to `timeout` for the
/// mirrors to get in sync.
pub fn inspect_all_nodes(
    node: &Arc<Node>,
    operation: &Operation<'_>,
    kind: KeyKind,
    timeout: Duration,
) -> Result<Vec<NodeKeys>, Failure> {
    let request = match kind {
        KeyKind::Cluster => Request::KeyInspect {},
        KeyKind::Witness => Request::WitnessKeyInspect {},
    };
    let (members, mut inspected) = (&node.config.cluster.nodes, Vec::new());
    operation.wait(Wait::new(operation.title(), timeout), || {
        for member in &members[inspected.len()..] {
            let response = request_keys(node, member, &request)?;
            if let Some(module) = &response.unsettled_module {
                let reason = format!(
                    "module {module} is not in sync on {}, or its replication connection still \
                     uses earlier settings",
                    member.name
                );
                let hint = "wait until `understudy status` is OK, or stop the module on both nodes";
                return match timeout.is_zero() {
                    true => Err(operation.fail(FailureKind::Refused, reason, hint)),
                    false => Ok(Progress::Working(reason)),
                };
            }
            inspected.push(response);
        }
        Ok(Progress::Done)
    })?;
    Ok(inspected)
}

/// Adds the next step to the failure of a rotation that has begun.
pub fn advise_to_repeat(kind: KeyKind, failure: Failure) -> Failure {
    let command = match kind {
        KeyKind::Cluster => "understudy key rotate",
        KeyKind::Witness => "understudy key rotate --witness",
    };
    let first = match failure.hint.as_str() {
        "" => "see `understudy status`",
        hint => hint,
    };
    Failure {
        hint: format!(
            "{first}; then run `{command}` again, because the old key may still be accepted"
        ),
        ..failure
    }
}

/// Returns the steps that replace `rings` by `key`, each with the index of its node. Returns `None`
/// if a node does not accept the key that another one uses.
///
/// Every rotation visits the nodes in the same order, and each step names the keys that it expects.
/// Of two concurrent rotations, one therefore fails before it can separate the nodes.
fn plan_rotation(mut rings: Vec<KeyFingerprints>, key: &Key) -> Option<Vec<(usize, KeyUpdate)>> {
    let first_keys = rings.iter().map(|ring| ring.first().map(str::to_owned));
    let first_keys: Vec<String> = first_keys.collect::<Option<_>>()?;
    // Keys that no node uses are dropped at once, so that interruptions do not fill the rings.
    let in_use: BTreeSet<&String> = first_keys.iter().collect();
    if !(rings.iter()).all(|ring| in_use.iter().all(|used| ring.contains(used))) {
        return None;
    }
    let (new, mut steps) = (compute_key_fingerprint(key), Vec::new());
    for phase in [Phase::Accept, Phase::Use, Phase::Retire] {
        for (index, (ring, first)) in rings.iter_mut().zip(&first_keys).enumerate() {
            let others = in_use.iter().copied().filter(|used| *used != first);
            let old = std::iter::once(first).chain(others);
            let order: Vec<String> = match phase {
                Phase::Accept => old.chain([&new]).cloned().collect(),
                Phase::Use => std::iter::once(&new).chain(old).cloned().collect(),
                Phase::Retire => vec![new.clone()],
            };
            let update = KeyUpdate {
                expected: std::mem::replace(ring, order.clone().into()),
                order,
                added: (phase == Phase::Accept).then(|| SecretKey(key.to_line().to_string())),
            };
            steps.push((index, update));
        }
    }
    Some(steps)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Accept the new key.
    Accept,
    /// Open connections with the new key.
    Use,
    /// Stop accepting all other keys.
    Retire,
}

#[cfg(test)]
mod tests {
    use super::super::keys::apply_update;
    use super::*;
    use crate::net::compute_ring_fingerprints;
    use fsrepl_net::wire::KeyRing;

    fn create_key(number: u8) -> Key {
        Key::new([number; 16], [number; 32])
    }

    fn create_rings(nodes: usize, number: u8) -> Vec<KeyRing> {
        vec![KeyRing::new(vec![create_key(number)]).unwrap(); nodes]
    }

    fn plan(rings: &[KeyRing], number: u8) -> Option<Vec<(usize, KeyUpdate)>> {
        let fingerprints = rings.iter().map(compute_ring_fingerprints).collect();
        plan_rotation(fingerprints, &create_key(number))
    }

    fn can_communicate(rings: &[KeyRing]) -> bool {
        rings.iter().all(|dialer| {
            let id = dialer.key_for_new_connections().id;
            rings.iter().all(|listener| listener.find(&id).is_some())
        })
    }

    /// Performs a step and checks the invariant. Returns false if the node refuses it.
    fn perform(rings: &mut [KeyRing], (index, update): &(usize, KeyUpdate)) -> bool {
        let Some(ring) = apply_update(&rings[*index], update) else {
            return false;
        };
        rings[*index] = ring;
        assert!(can_communicate(rings), "{rings:?}");
        true
    }

    #[test]
    fn rotation_completes_after_two_interruptions_at_any_steps() {
        for (first, second) in (0..=9).flat_map(|first| (0..=9).map(move |other| (first, other))) {
            let mut rings = create_rings(3, 1);
            for (number, count) in [(2, first), (3, second), (4, 9)] {
                let steps = plan(&rings, number).unwrap();
                assert!(steps[..count].iter().all(|step| perform(&mut rings, step)));
            }
            assert_eq!(rings, create_rings(3, 4));
        }
    }

    #[test]
    fn concurrent_rotations_never_separate_the_nodes() {
        for (head_start, schedule) in (0..6).flat_map(|at| (0..1 << 12).map(move |bits| (at, bits)))
        {
            let mut rings = create_rings(2, 1);
            let mut earlier = plan(&rings, 2).unwrap().into_iter();
            for step in earlier.by_ref().take(head_start) {
                assert!(perform(&mut rings, &step));
            }
            let mut rotations = [earlier, plan(&rings, 3).unwrap().into_iter()];
            for turn in 0..12 {
                let rotation = &mut rotations[schedule >> turn & 1_usize];
                if (rotation.next()).is_some_and(|step| !perform(&mut rings, &step)) {
                    *rotation = Vec::new().into_iter();
                }
            }
        }
    }

    #[test]
    fn nodes_with_different_keys_are_refused() {
        let rings = [create_rings(1, 1), create_rings(1, 2)].concat();
        assert!(!can_communicate(&rings) && plan(&rings, 3).is_none());
    }
}
