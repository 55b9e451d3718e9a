//! The specification of an engine: one file with everything that it needs at startup. The engine
//! does not read the configuration, so a half-edited configuration cannot prevent a failover.

use cluster_config::{Fence, Quorum};
use cluster_core::NodeId;
use cluster_core::heartbeat::Profile;
use fsrepl::engine::options::{Ack, DirectoryOptions};
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use uuid::Uuid;

/// The parameters for one start of an engine.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EngineSpec {
    /// The version of the file format.
    pub schema: u64,
    pub module: String,
    /// The name of the cluster.
    pub cluster: String,
    /// The ID of this node.
    pub me: NodeId,
    /// The serial number that distinguishes this server from earlier ones with the same node name.
    pub me_serial: u32,
    /// The name of this node.
    pub me_name: String,
    /// The ID of the peer.
    pub peer: NodeId,
    /// The name of the peer, for messages.
    pub peer_name: String,
    /// The peer's addresses, in the configured order of networks. Control and replication share one
    /// port.
    pub peer_addresses: Vec<SocketAddr>,
    /// The addresses that replication may use.
    pub replication_addresses: Vec<SocketAddr>,
    /// The path of the cluster key.
    pub key_file: PathBuf,
    /// The quorum that arbitrates between partitioned nodes.
    pub quorum: Quorum,
    /// The fence agent, if it takes the place of a quorum.
    pub fence: Option<Fence>,
    /// The timing profile.
    pub profile: Profile,
    /// The replicated directories.
    pub directories: Vec<DirectoryOptions>,
    /// The acknowledgement mode.
    pub ack: Ack,
    /// If true, prevents CPU sleep states from adding latency to the write path.
    pub low_latency: bool,
    /// The preferred transport for the replication stream.
    pub transport: fsrepl_net::transport::Transport,
    pub idmap: bool,
    /// The resync rate limit, in bytes per second.
    pub resync_max_rate: Option<u64>,
    /// The space, in bytes, that the pre-resync snapshot may use on each file system.
    pub keep_budget: Option<u64>,
    /// The role in which the engine starts.
    pub role: RoleSpec,
    /// The virtual IPs that a primary renews while it may serve.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub leased_ips: Vec<IpAddr>,
    /// Those of `leased_ips` whose TCP connections are reset when the address is removed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reset_ips: Vec<IpAddr>,
    /// The application's systemd unit, which a fenced primary stops if the daemon does not respond.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub application_unit: Option<String>,
}

/// The format version of [`EngineSpec`].
pub const SCHEMA: u64 = 2;

/// The role in which an engine starts.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RoleSpec {
    /// The engine is the primary, and the application runs on this node.
    Primary(GenerationSpec),
    /// The engine replicates from the primary.
    Secondary {
        /// If true, the resync may overwrite a directory that is not a replica of the primary, or
        /// changes that only this node has. Such changes are preserved as a conflict copy.
        discard: bool,
    },
}

/// The generation that a new primary starts.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct GenerationSpec {
    /// The ID of the generation.
    pub generation: Uuid,
    /// The generations that the peer had asked to start as primary, and then abandoned in favour of
    /// this one.
    pub superseded: Vec<Uuid>,
    /// True if an operator has accepted the possible data loss.
    pub accepted: bool,
}
