//! Reports lossy networks to the engines, and all faults of networks in the status.

use crate::daemon::node::{LocalConfig, Node};
use crate::engine::LinkAdvice;
use cluster_api::health::{Condition, ConditionCode};
use cluster_core::NodeId;
use cluster_core::heartbeat::{LinkState, NetworkRanking, PacketLoss};
use std::net::IpAddr;

/// Publishes the ranking of the networks to `peer` for the engines.
pub fn publish_ranking(config: &LocalConfig, peer: NodeId, ranking: &NetworkRanking) {
    let addresses = config.control_addresses_of(peer, |_| true);
    let resolve = |networks: &[u8]| -> Vec<IpAddr> {
        networks
            .iter()
            .filter_map(|&network| Some(addresses.get(usize::from(network))?.ip()))
            .collect()
    };
    let advice = LinkAdvice {
        lossy: resolve(&ranking.lossy),
        clean: resolve(&ranking.clean),
    };
    let path = LinkAdvice::path(&config.paths.run, peer);
    if let Err(err) = advice.store(&path) {
        tracing::warn!(
            %err,
            "cannot update {}; replication may stay on a lossy network",
            path.display()
        );
    }
}

/// Withdraws the rankings that a previous run of the daemon has published.
pub fn withdraw_rankings(config: &LocalConfig) {
    for member in &config.cluster.nodes {
        publish_ranking(config, member.id, &NetworkRanking::default());
    }
}

/// Returns a condition for each faulty network to a node that is heard. Both ends use the same
/// subject, so that the fault is shown once.
pub fn list_conditions(node: &Node) -> Vec<Condition> {
    let Some(heartbeats) = node.peers.heartbeats.get() else {
        return Vec::new();
    };
    let (local, mut conditions) = (node.name(), Vec::new());
    for member in &node.config.cluster.nodes {
        if member.id == node.config.local_id || !heartbeats.node_reachability(member.id).is_heard()
        {
            continue;
        }
        let peer = member.name.as_str();
        for link in heartbeats.link_states_to(member.id) {
            let fault = match link.state {
                LinkState::Down => "is down".to_owned(),
                _ if link.loss == PacketLoss::High => "loses packets".to_owned(),
                LinkState::Up => continue,
                LinkState::New => "has not delivered any heartbeat yet".to_owned(),
                LinkState::OneWay => format!(
                    "works in one direction only: the heartbeats of {local} do not reach {peer}"
                ),
            };
            let name = format!(
                "{} between {} and {}",
                link.network + 1,
                local.min(peer),
                local.max(peer)
            );
            let text = format!("Network {name} {fault}.");
            conditions
                .push(Condition::new(ConditionCode::NetworkFailed, "", "", text).with_item(name));
        }
    }
    conditions
}
