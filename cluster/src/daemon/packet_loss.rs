//! Reports lossy networks to the engines and in the status.

use super::node::{LocalConfig, Node};
use crate::api::codes::FindingCode;
use crate::api::status::Warning;
use crate::engine::LinkAdvice;
use cluster_core::NodeId;
use cluster_core::heartbeat::{LinkState, NetworkRanking, PacketLoss};
use std::net::IpAddr;

/// Publishes the ranking of the networks to `peer` for the engines.
pub fn publish_ranking(config: &LocalConfig, peer: NodeId, ranking: &NetworkRanking) {
    let addresses = config.control_addresses_of(peer, |_| true);
    let resolve = |networks: &[u8]| -> Vec<IpAddr> {
        (networks.iter())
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

/// Returns a status warning for each lossy network. A network that is down has its own warning.
pub fn collect_warnings(node: &Node) -> Vec<Warning> {
    let Some(heartbeats) = node.peers.heartbeats.get() else {
        return Vec::new();
    };
    let mut warnings = Vec::new();
    for member in &node.config.cluster.nodes {
        for link in heartbeats.link_states_to(member.id) {
            if link.loss == PacketLoss::High && link.state != LinkState::Down {
                warnings.push(Warning {
                    code: FindingCode::Network.into(),
                    text: format!(
                        "network {} to {} loses packets: check its cables, interfaces and switches",
                        link.network + 1,
                        member.name
                    ),
                    path: None,
                });
            }
        }
    }
    warnings
}
