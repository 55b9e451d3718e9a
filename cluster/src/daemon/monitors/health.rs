//! Collects the conditions of all nodes for the status.

use super::{key_mismatch, packet_loss};
use crate::daemon::config::session_renewal;
use crate::daemon::node::Node;
use crate::daemon::peers::outbox;
use crate::redaction::mask;
use cluster_api::health::remote_modules::{self, Selection};
use cluster_api::health::store::Monitor;
use cluster_api::health::{Condition, ConditionCode};
use cluster_api::status::{ClusterStatus, ModuleStatus};
use std::time::Duration;

/// The age from which the report of a reachable node counts as unknown.
const REMOTE_REPORT_LIFETIME: Duration = outbox::RESEND_INTERVAL.saturating_mul(3);

/// Records or withdraws the acknowledgement of `conditions` on this node.
pub fn store_acknowledgements(node: &Node, conditions: &[Condition], is_acknowledged: bool) {
    node.health.update_acknowledgements(|assessor| {
        for condition in conditions {
            assessor.acknowledge(condition, is_acknowledged);
        }
        true
    });
    node.status_store.record_change();
    node.health.flush();
}

/// Publishes the conditions that the parts of the daemon keep in memory. They are read again for
/// each status, so they need no expiry.
pub fn poll_daemon(node: &Node) {
    let keys = match node.peers.replaced.message() {
        // A retired server must not get the new key.
        Some(text) => {
            let text = format!("On {}: {}.", node.name(), text.trim_end_matches('.'));
            vec![Condition::new(
                ConditionCode::NodeRetired,
                "",
                node.name(),
                text,
            )]
        }
        None => key_mismatch::list_conditions(node),
    };
    let conditions = [
        keys,
        packet_loss::list_conditions(node),
        session_renewal::list_conditions(node),
        node.faults.list_conditions(node.name()),
        node.notify.list_conditions(node.name()),
        node.status_store.describe_unreadable_records(),
    ];
    node.publish_conditions(Monitor::Daemon, "", conditions.concat(), None);
}

/// Adds the conditions of all reachable nodes, the summaries and the causes to `status`.
pub fn assess(node: &Node, status: &mut ClusterStatus) {
    let mut published = Vec::new();
    for member in &node.config.cluster.nodes {
        if member.id == node.config.local_id {
            published.extend(node.status_store.local_conditions());
        } else if node.is_reachable(member.id)
            && let Some(remote) = node.status_store.remote_status(member.id)
        {
            published.extend_from_slice(&remote.conditions);
            if remote.at.elapsed() >= REMOTE_REPORT_LIFETIME {
                published.push(Monitor::Daemon.describe_expiry("", &member.name));
            }
        }
    }
    status.modules.iter_mut().for_each(mask_names_of_settings);
    node.health.assess(status, published);
}

/// Adds the conditions of the modules that only other nodes run to an assessed `status`.
pub fn add_remote_modules(node: &Node, status: &mut ClusterStatus, selection: Selection) {
    let members = node.config.cluster.nodes.iter();
    let remotes = Vec::from_iter(members.filter_map(|member| {
        let remote = node.status_store.remote_status(member.id)?;
        Some((member.name.as_str(), remote))
    }));
    let advertised = remotes
        .iter()
        .map(|(name, remote)| (*name, &remote.assessments));
    remote_modules::add_remote_modules(status, &advertised.collect(), selection);
}

/// Advertises what the nodes that do not run a module must know of the assessed `status`.
pub fn share_assessments(node: &Node, status: &ClusterStatus) {
    let is_started = |module: &str| node.status_store.desired_state(module).started;
    let assessments = remote_modules::select_shared_assessments(status, is_started);
    if let Some(version) = node.status_store.set_local_assessments(assessments) {
        node.advertise_state(version);
    }
}

/// Masks the names of the audits' settings, which a warning quotes if they differ. The nodes send
/// them unmasked, because they may know different secrets.
fn mask_names_of_settings(module: &mut ModuleStatus) {
    let mut pairs = module.nodes.windows(2);
    if pairs.all(|pair| pair[0].drift_digests == pair[1].drift_digests) {
        return;
    }

    for node in &mut module.nodes {
        for (name, value) in std::mem::take(&mut node.drift_digests) {
            // Several names may have the same masked form.
            *node.drift_digests.entry(mask(&name)).or_default() += &value;
        }
    }
}
