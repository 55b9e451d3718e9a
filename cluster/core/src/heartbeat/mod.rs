//! Failure detection by heartbeats. A heartbeat is sent on every network at every interval, and one
//! that arrives on any network is enough.
//!
//! Silence is measured only over time in which this process was running. A late tick adds at most
//! two intervals, so a local pause neither declares the peer lost nor hides its loss.
//!
//! An unknown or lost peer becomes reachable through a heartbeat that echoes one sent recently by
//! this run of the daemon, which takes one round trip. A replayed recording cannot do that. From
//! then on, its heartbeats must arrive in sequence, and it is *deaf* while they echo nothing new.
//! The caller performs authentication, so only heartbeats sealed with a cluster key reach this
//! module.

mod link_state;
mod loss;
mod peer;
mod profile;
#[cfg(test)]
mod tests;

pub use link_state::LinkState;
pub use loss::{NetworkRanking, PacketLoss};
pub use peer::{Damper, Link, PeerChange, PeerMonitor, Presence, Stall};
pub use profile::Profile;

use crate::NodeId;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The maximum number of networks between two nodes.
pub const MAX_NETWORKS: usize = 8;
/// The maximum size of an encoded heartbeat in bytes.
const MAX_HEARTBEAT_BYTES: usize = 1024;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// The sending node.
    pub from: NodeId,
    pub boot: Uuid,
    /// Identifies the run of the sender's daemon. It increases with every start, and is recorded on
    /// disk before the first heartbeat. A lower epoch is treated as a replay unless the heartbeat
    /// echoes one that the recipient sent recently.
    pub epoch: u64,
    /// The sequence number, which starts at 1 for each daemon run (epoch) and network.
    pub seq: u64,
    /// The network on which the heartbeat was sent.
    pub network: u8,
    /// The last heartbeat that the sender received from the recipient on each network. It proves
    /// that the reverse path works and that this heartbeat is fresh.
    pub echoes: Vec<HeartbeatId>,
    /// The version of the sender's advertised module state. The state itself is sent separately, so
    /// the heartbeat's size does not depend on the number of modules.
    pub state_version: u64,
    /// The loss of the recipient's heartbeats on this network, as measured by the sender. It is
    /// never omitted, because fields are encoded by position.
    #[serde(default)]
    pub loss: PacketLoss,
    /// The serial numbers of the sender and the recipient, which increase when a node's server is
    /// replaced. `None` means that neither has been replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub servers: Option<ServerSerials>,
}

/// Identifies the last heartbeat received on a network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeartbeatId {
    pub network: u8,
    /// The daemon run (epoch) that sent the identified heartbeat.
    pub epoch: u64,
    /// The sequence number of the identified heartbeat.
    pub seq: u64,
}

/// The serial numbers in a heartbeat, which distinguish a server from its replacement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerSerials {
    /// The sender's serial number (raised when a server is replaced).
    pub sender: u32,
    /// The recipient's serial number, as known to the sender.
    pub expected: u32,
}

/// The error for a datagram that is not a valid heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the heartbeat is malformed or uses another protocol version")]
pub struct Malformed;

impl Heartbeat {
    /// Encodes the heartbeat for the wire.
    pub fn encode(&self) -> Vec<u8> {
        rmp_serde::to_vec(self).expect("a heartbeat should encode as MessagePack")
    }

    /// Decodes a heartbeat. No input makes this allocate more than its own size.
    pub fn decode(bytes: &[u8]) -> Result<Heartbeat, Malformed> {
        if bytes.len() > MAX_HEARTBEAT_BYTES {
            return Err(Malformed);
        }
        let heartbeat: Heartbeat = rmp_serde::from_slice(bytes).map_err(|_| Malformed)?;
        if heartbeat.echoes.len() > MAX_NETWORKS || usize::from(heartbeat.network) >= MAX_NETWORKS {
            return Err(Malformed);
        }
        Ok(heartbeat)
    }
}
