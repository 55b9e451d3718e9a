//! The specification of an engine: one file with everything that it needs at startup. The engine
//! does not read the configuration, so a half-edited configuration cannot prevent a failover.

use crate::NodeId;
use crate::config::{Fence, Quorum};
use crate::heartbeat::Profile;
use fsrepl::node::options::Ack;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::path::PathBuf;
use uuid::Uuid;

/// The parameters for one start of an engine.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EngineSpec {
    /// The version of the file format.
    pub schema: u64,
    pub module: String,
    /// The names of all engines of the module. The first one decides for all whether the module
    /// continues without its secondary. Older versions leave this empty, and the module's name is
    /// used instead.
    #[serde(default)]
    pub engines: Vec<String>,
    /// The index of this engine in `engines`.
    #[serde(default)]
    #[serde(rename = "place")]
    pub index: usize,
    /// True if the engine's stdout is a shared memory file, through which the module's engines
    /// preserve the order of writes across directories. Older daemons do not pass that file.
    #[serde(default)]
    pub write_order: bool,
    /// The name of the cluster.
    pub cluster: String,
    /// The ID of this node.
    pub me: NodeId,
    /// The serial number that distinguishes this server from earlier ones with the same node name.
    #[serde(default)]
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
    #[serde(default)]
    pub fence: Option<Fence>,
    /// The timing profile.
    pub profile: Profile,
    /// The replicated directory.
    pub directory: PathBuf,
    /// Patterns for the paths that are not replicated.
    pub exclude: Vec<String>,
    /// True if acknowledged writes are on both disks.
    pub durable: bool,
    /// The acknowledgement mode. Older versions omit it, and `durable` then decides.
    #[serde(default)]
    pub ack: Option<Ack>,
    /// If true, prevents CPU sleep states from adding latency to the write path.
    pub low_latency: bool,
    /// The preferred transport for the replication stream.
    #[serde(default)]
    pub transport: fsrepl::transport::Transport,
    #[serde(default)]
    pub idmap: bool,
    /// The resync rate limit, in bytes per second.
    pub resync_max_rate: Option<u64>,
    /// The space, in bytes, that the pre-resync snapshot may use on this node.
    #[serde(default)]
    pub keep_budget: Option<u64>,
    /// The role in which the engine starts.
    pub role: RoleSpec,
}

impl EngineSpec {
    /// Returns the engine's name, which identifies its control socket, log and connections.
    pub fn name(&self) -> &str {
        self.engines.get(self.index).unwrap_or(&self.module)
    }
}

/// The format version of [`EngineSpec`].
pub const SCHEMA: u64 = 1;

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
    /// The generations that the peer had requested and then abandoned in favour of this one.
    pub superseded: Vec<Uuid>,
    /// True if an operator has accepted the possible data loss.
    pub accepted: bool,
}
