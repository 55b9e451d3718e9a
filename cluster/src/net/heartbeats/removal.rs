//! The heartbeats that tell a removed server about its removal after the key has been rotated.
//!
//! Such a server would otherwise run its former services and farms when it returns. The heartbeats
//! are sealed in advance, so that no node has to keep or accept the old key.

use super::KIND_HEARTBEAT;
use crate::net::REMOVED_SERIAL;
use crate::state_file;
use cluster_config::{Cluster, NodeConfig};
use cluster_core::NodeId;
use cluster_core::heartbeat::{Heartbeat, PacketLoss, ServerSerials};
use fsrepl_net::wire::datagram::DatagramSealer;
use std::collections::BTreeMap;
use std::path::Path;
use uuid::Uuid;

/// The name of the record in the state directory.
const FILE: &str = "removal-notices";
/// The version of its format.
const SCHEMA: u32 = 1;

/// The sealed datagrams for each removed node, in the order of its networks.
pub(super) struct RemovalNotices(BTreeMap<NodeId, Vec<Vec<u8>>>);

impl RemovalNotices {
    /// Reads the record, and adds the nodes that have been removed since it was written. An
    /// unusable record counts as empty.
    pub(super) fn load_or_create(
        state: &Path,
        cluster: &Cluster,
        local: NodeId,
        sealer: &DatagramSealer,
    ) -> RemovalNotices {
        let path = state.join(FILE);
        let content = state_file::read(&path).unwrap_or_default();
        let stored = match rmp_serde::from_slice(&content.unwrap_or_default()) {
            Ok((SCHEMA, notices)) => notices,
            _ => BTreeMap::new(),
        };
        let mut notices = BTreeMap::new();
        for node in &cluster.removed_nodes {
            let seal = || seal_notices(cluster, local, node, sealer);
            notices.insert(node.id, stored.get(&node.id).cloned().unwrap_or_else(seal));
        }
        if notices != stored {
            let bytes = rmp_serde::to_vec(&(SCHEMA, &notices))
                .expect("plain data should serialize to MessagePack");
            if let Err(err) = fsrepl::os::durable::replace_file(&path, &bytes) {
                tracing::warn!(
                    %err,
                    "failed to write {}; disable the daemons of removed servers, because they may \
                     not learn of their removal",
                    path.display()
                );
            }
        }
        RemovalNotices(notices)
    }

    pub(super) fn get(&self, node: NodeId) -> &[Vec<u8>] {
        self.0.get(&node).map_or(&[], Vec::as_slice)
    }
}

fn seal_notices(
    cluster: &Cluster,
    local: NodeId,
    removed: &NodeConfig,
    sealer: &DatagramSealer,
) -> Vec<Vec<u8>> {
    let seal = |network| {
        // Without an echo, it never makes this node appear reachable.
        let heartbeat = Heartbeat {
            from: local,
            boot: Uuid::nil(),
            epoch: 0,
            seq: 1,
            network,
            echoes: Vec::new(),
            state_version: 0,
            loss: PacketLoss::default(),
            servers: Some(ServerSerials {
                sender: cluster.node_replacement_serial(local),
                expected: REMOVED_SERIAL,
            }),
        };
        sealer
            .seal(KIND_HEARTBEAT, removed.id.0, &heartbeat.encode())
            .ok()
    };
    (0..).take(removed.networks.len()).map_while(seal).collect()
}
