//! Implements `understudy key rotate` and `understudy key rotate --witness`.
//!
//! The new key is first accepted everywhere, then used, and finally the others are dropped. After
//! each step, every party accepts the key with which any node opens connections. An interrupted
//! rotation therefore needs neither a record nor a rollback, and the next rotation completes it.

use crate::operation::Operation;
use crate::wait::Progress;
use cluster_api::SCHEMA;
use cluster_api::keys::{
    KeyFingerprints, KeyKind, KeyRequest, KeyRotation, KeyUpdate, NodeKeys, SecretKey, WitnessKeys,
    compute_key_fingerprint,
};
use cluster_api::step::NodeStep;
use fsrepl_net::wire::Key;
use fsrepl_types::report::{Failure, FailureKind};
use std::collections::BTreeSet;
use std::time::Duration;

/// The time that the mirrors have to reconnect with the new key and to get in sync again.
pub const RESYNC_TIMEOUT: Duration = Duration::from_secs(240);

/// Replaces a key on all nodes, and waits until every mirror is in sync again.
///
/// # Errors
/// A node or the witness is unreachable or not ready, in which case nothing has changed, or a step
/// has failed.
pub fn rotate(
    operation: &Operation<'_>,
    kind: KeyKind,
    is_dry_run: bool,
) -> Result<KeyRotation, Failure> {
    let nodes = operation.inspect_local_node()?.members;
    // The inspection explains why an unreachable node prevents the rotation.
    operation.lock_reachable(&nodes)?;
    let rotation = Rotation {
        operation,
        kind,
        nodes: &nodes,
    };
    let before = rotation.inspect_nodes()?;
    if let Some(reason) = rotation.find_unsettled_mirror(&before) {
        let hint = "wait until `understudy status` is OK, or stop the module on both nodes";
        return Err(operation.fail(FailureKind::Refused, reason, hint));
    }
    let key = match kind {
        KeyKind::Cluster => rotation.replace_cluster_key(before, is_dry_run)?,
        KeyKind::Witness => rotation.replace_witness_key(before, is_dry_run)?,
    };
    Ok(KeyRotation {
        schema: SCHEMA,
        nodes,
        fingerprint: key.as_ref().map(compute_key_fingerprint),
    })
}

struct Rotation<'a> {
    operation: &'a Operation<'a>,
    kind: KeyKind,
    /// All nodes, in the order of `cluster.toml`.
    nodes: &'a [String],
}

impl Rotation<'_> {
    /// Returns the new key, or `None` in a dry run.
    fn replace_cluster_key(
        &self,
        before: Vec<NodeKeys>,
        is_dry_run: bool,
    ) -> Result<Option<Key>, Failure> {
        let key = Key::generate().map_err(|err| {
            self.operation
                .fail(FailureKind::Failed, err.to_string(), "")
        })?;
        let rings = before.into_iter().map(|node| node.keys).collect();
        let Some(steps) = plan_rotation(rings, &key) else {
            return Err(self.operation.fail(
                FailureKind::Refused,
                "a node does not accept the key that another node uses",
                "copy the key file of one node to the others, and run `understudy reload` on them",
            ));
        };
        if is_dry_run {
            return Ok(None);
        }
        self.update_nodes(steps)
            .map(|()| Some(key))
            .map_err(|failure| self.advise_to_repeat(failure))
    }

    /// Returns the new key, or `None` in a dry run.
    fn replace_witness_key(
        &self,
        before: Vec<NodeKeys>,
        is_dry_run: bool,
    ) -> Result<Option<Key>, Failure> {
        let refuse = |reason, hint| Err(self.operation.fail(FailureKind::Refused, reason, hint));
        if before
            .windows(2)
            .any(|pair| pair[0].witness != pair[1].witness)
        {
            return refuse(
                "the nodes use different witnesses",
                "make cluster.toml equal on all nodes, and restart the daemons",
            );
        }
        let first_keys = before.iter().filter_map(|node| node.keys.first());
        let in_use = Vec::from_iter(first_keys.map(str::to_owned));
        let accepted = self.call_witness(KeyRequest::ListKeys)?.accepted;
        if !in_use.iter().all(|used| accepted.contains(used)) {
            return refuse(
                "the witness does not accept the key that another node uses",
                "copy this node's witness key file to the others, and run `understudy reload` on \
                 them",
            );
        }
        let key = (!is_dry_run).then(|| self.distribute_witness_key(before, in_use));
        key.transpose()
            .map_err(|failure| self.advise_to_repeat(failure))
    }

    /// Lets the witness generate a key, gives it to the nodes, and retires the others.
    ///
    /// A concurrent rotation can change a node only after it has added its own key to the witness.
    /// The last step of this rotation then fails, so it never retires a key that a node uses.
    fn distribute_witness_key(
        &self,
        before: Vec<NodeKeys>,
        in_use: Vec<String>,
    ) -> Result<Key, Failure> {
        let WitnessKeys { accepted, added } = self.call_witness(KeyRequest::AddKey { in_use })?;
        let Some(key) = added.as_ref().and_then(|line| Key::from_line(&line.0)) else {
            let reason = "the witness did not return a valid key";
            return Err(self.operation.fail(
                FailureKind::Failed,
                reason,
                "check the witness's log",
            ));
        };
        let updates = before.into_iter().map(|node| KeyUpdate {
            expected: node.keys,
            order: vec![compute_key_fingerprint(&key)],
            added: added.clone(),
        });
        self.update_nodes(updates.enumerate().collect())?;
        self.call_witness(KeyRequest::RetireKeys { expected: accepted })?;
        Ok(key)
    }

    /// Sends each update to the node with its index, and waits until the mirrors are in sync.
    fn update_nodes(&self, updates: Vec<(usize, KeyUpdate)>) -> Result<(), Failure> {
        let (operation, kind) = (self.operation, self.kind);
        for (index, update) in updates {
            operation.check_interruption()?;
            let step = NodeStep::UpdateKeys { kind, update };
            operation.request::<NodeKeys>(Some(&self.nodes[index]), step)?;
        }
        // This also detects an engine that has started in the meantime with an earlier key file.
        let assess = || {
            let unsettled = self.find_unsettled_mirror(&self.inspect_nodes()?);
            Ok(unsettled.map_or(Progress::Done, Progress::Working))
        };
        operation.wait(operation.default_wait(), assess).map(drop)
    }

    /// Returns the keys of the nodes, up to the first one with an unsettled mirror.
    fn inspect_nodes(&self) -> Result<Vec<NodeKeys>, Failure> {
        let mut reports: Vec<NodeKeys> = Vec::new();
        for node in self.nodes {
            let step = NodeStep::InspectKeys { kind: self.kind };
            reports.push(self.operation.request(Some(node), step)?);
            if self.find_unsettled_mirror(&reports).is_some() {
                break;
            }
        }
        Ok(reports)
    }

    /// Describes a mirror that keeps the rotation from beginning or ending.
    fn find_unsettled_mirror(&self, reports: &[NodeKeys]) -> Option<String> {
        self.nodes.iter().zip(reports).find_map(|(node, report)| {
            let module = report.unsettled_module.as_ref()?;
            Some(format!(
                "module {module} is not in sync on {node}, or its replication connection still \
                 uses earlier settings"
            ))
        })
    }

    fn call_witness(&self, request: KeyRequest) -> Result<WitnessKeys, Failure> {
        self.operation
            .request(None, NodeStep::CallWitness { request })
    }

    /// Adds the next step to the failure of a rotation that has begun.
    fn advise_to_repeat(&self, failure: Failure) -> Failure {
        let command = match self.kind {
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
    if !rings
        .iter()
        .all(|ring| in_use.iter().all(|used| ring.contains(used)))
    {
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
    use super::*;
    use cluster_api::keys::compute_ring_fingerprints;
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
        let Some(ring) = update.apply(&rings[*index]) else {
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
                if rotation
                    .next()
                    .is_some_and(|step| !perform(&mut rings, &step))
                {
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
