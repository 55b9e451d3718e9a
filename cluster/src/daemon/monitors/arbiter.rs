//! Probes whether the witness, etcd and the fence agent would work if the peer failed now. A
//! tiebreaker needs no probe, because the quorum poller sends the same pings as a failover.

use crate::arbiter::{QuorumHandle, witness_request_timeout};
use crate::daemon::node::Node;
use crate::fencer::find_fence_problem;
use crate::module::limits::FIRST_PROBE_GRACE;
use crate::net::CallError;
use crate::witness::WitnessClient;
use cluster_api::health::store::Monitor;
use cluster_api::health::{Condition, ConditionCode};
use cluster_config::{Fence, ModuleKind};
use cluster_core::NodeId;
use cluster_core::quorum::probe::{PROBE_INTERVAL, WriteProbe};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// The documented detection time. An older result counts as unknown.
const REPORT_LIFETIME: Duration = Duration::from_secs(60);
/// The longest run of the `monitor` command that fits into the detection time.
const FENCE_TIMEOUT: Duration = Duration::from_secs(25);
/// The interval at which a thread checks whether a probe is due.
const TICK: Duration = Duration::from_secs(1);

/// Starts a thread for each configured arbiter, so that one that hangs does not delay the other.
pub fn spawn_monitors(node: &Arc<Node>) -> io::Result<()> {
    if node.quorum.handle.witness().is_some() {
        let mut probe = WriteProbe::default();
        spawn_loop(node, Monitor::Quorum, move |node| {
            probe_witness_if_due(node, &mut probe);
            TICK
        })?;
    }
    if let Some(fence) = node.config.cluster.fence.clone() {
        spawn_loop(node, Monitor::Fence, move |node| probe_fence(node, &fence))?;
    }
    Ok(())
}

/// Repeats `step`, which returns the delay until its next call, for as long as the daemon runs.
fn spawn_loop(
    node: &Arc<Node>,
    monitor: Monitor,
    mut step: impl FnMut(&Node) -> Duration + Send + 'static,
) -> io::Result<()> {
    node.publish_conditions(monitor, "", Vec::new(), Some(FIRST_PROBE_GRACE));
    let node = Arc::downgrade(node);
    let run = move || {
        while let Some(delay) = node.upgrade().map(|node| step(&node)) {
            std::thread::sleep(delay);
        }
    };
    let thread = std::thread::Builder::new().name("arbiter-probe".into());
    thread.spawn(run).map(drop)
}

/// Returns the peer for each mirror of this node.
fn list_mirrors(node: &Node) -> BTreeMap<String, NodeId> {
    let (handles, local) = (node.modules.list(), node.config.local_id);
    handles
        .iter()
        .filter(|handle| handle.module.kind == ModuleKind::Mirror)
        .filter_map(|handle| Some((handle.module.name.clone(), handle.peer_of(local)?)))
        .collect()
}

fn probe_witness_if_due(node: &Node, probe: &mut WriteProbe) {
    let (now, writes) = (node.time_since_daemon_start(), &node.quorum.writes);
    if !probe.is_due(now) && writes.lock().failed.is_empty() {
        return;
    }
    // Like an arbitration, use a new client. An open connection outlives its credentials.
    let QuorumHandle::Witness(witness) = QuorumHandle::new(&node.quorum.client) else {
        return;
    };
    let (config, mirrors) = (&node.config, list_mirrors(node));
    let timeout = witness_request_timeout(&config.cluster.profile);
    writes
        .lock()
        .sets
        .retain(|name, _| mirrors.contains_key(name));
    let error = write_to_witness(node, &witness, timeout).err();
    probe.record(now, error.is_none());
    let failure = error.as_ref().filter(|_| probe.is_failing());
    let previous = std::mem::replace(&mut writes.lock().failure, failure.map(ToString::to_string));
    if let (None, Some(err)) = (previous, failure) {
        tracing::warn!(%err, "cannot write to the quorum");
    }
    node.publish_conditions(Monitor::Quorum, "", Vec::new(), Some(REPORT_LIFETIME));
    if error.is_none()
        && let Err(err) = witness.advance_rollback_counter(timeout)
    {
        tracing::warn!(%err, "failed to advance the counter that reveals a restore of etcd");
    }
}

/// Writes a probe, and repeats the requests that have failed. The witness tolerates any delay.
fn write_to_witness(
    node: &Node,
    witness: &WitnessClient,
    timeout: Duration,
) -> Result<(), CallError> {
    let writes = &node.quorum.writes;
    let sets = Vec::from_iter(writes.lock().sets.values().copied());
    witness.probe(node.config.local_id, &sets, timeout)?;
    let failed = writes.lock().failed.clone();
    for (set, request) in failed {
        if sets.contains(&set) {
            witness.send_request(set, &request, timeout)?;
        }
        writes.lock().failed.remove(&set);
    }
    Ok(())
}

/// Probes the fencing of each peer once, and returns the delay until the next probe.
fn probe_fence(node: &Node, fence: &Fence) -> Duration {
    let (name, timeout) = (node.name(), fence.timeout.min(FENCE_TIMEOUT));
    let (mut problems, mut found) = (BTreeMap::new(), Vec::new());
    for (module, peer) in list_mirrors(node) {
        let peer = node.config.cluster.node_name(peer);
        let probe = || find_fence_problem(fence, &module, peer, timeout);
        if let Some(cause) = problems.entry(peer).or_insert_with(probe) {
            let text = format!("{name} would be unable to fence {peer}: {cause}.");
            found.push(Condition::new(
                ConditionCode::FenceUnavailable,
                &module,
                name,
                text,
            ));
        }
    }
    node.publish_conditions(Monitor::Fence, "", found, Some(REPORT_LIFETIME));
    if problems.is_empty() {
        TICK
    } else {
        PROBE_INTERVAL
    }
}
