//! The daemon's connections to the other nodes.

use crate::daemon::peers::outbox::Outboxes;
use crate::daemon::peers::replaced::ReplacedNotice;
use crate::net::heartbeats::HeartbeatService;
use crate::net::{Client, Serials, SharedKeys};
use cluster_core::NodeId;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

/// The channels to the other nodes, and the credentials that authenticate them.
pub struct Peers {
    /// The cluster's keys.
    pub keys: SharedKeys,
    /// The serial number of the current server of each node. The number is raised when a server is
    /// replaced by a new one with the same node name.
    pub serials: Serials,
    /// Set if this server has been replaced by another one.
    pub replaced: ReplacedNotice,
    /// The RPC clients of the other nodes.
    pub clients: BTreeMap<NodeId, Arc<Client>>,
    /// The outgoing messages to other nodes.
    pub outboxes: Outboxes,
    /// The heartbeat service, once it has started.
    pub heartbeats: OnceLock<HeartbeatService>,
}

impl Peers {
    /// See [`HeartbeatService::has_paused_since`].
    pub fn have_heartbeats_paused_since(&self, since: Instant) -> bool {
        let heartbeats = self.heartbeats.get();
        heartbeats.is_some_and(|service| service.has_paused_since(since))
    }
}
