//! The specification of an engine: one file with everything that it needs at startup. The engine
//! does not read the configuration, so a half-edited configuration cannot prevent a failover.

use crate::net::client::Route;
use cluster_config::{Cluster, Fence, Module, Network, Quorum, VirtualIp};
use cluster_core::NodeId;
use cluster_core::heartbeat::Profile;
use fsrepl::engine::options::{Ack, DirectoryOptions};
use fsrepl::preserve::points::PointSchedule;
use fsrepl_types::report::{Failure, FailureKind};
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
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
    /// This node's address on the network of each of `replication_addresses`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub source_addresses: Vec<IpAddr>,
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
    /// If true, the writeback throttling is not relaxed for the application's flushes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_throttling: bool,
    #[serde(default, skip_serializing_if = "PointSchedule::is_off")]
    pub points: PointSchedule,
    /// The preferred transport for the replication stream.
    pub transport: fsrepl_net::transport::Transport,
    pub idmap: bool,
    /// The resync rate limit, in bytes per second.
    pub resync_max_rate: Option<u64>,
    /// The space, in bytes, that the pre-resync snapshot may use on each file system.
    pub snapshot_budget: Option<u64>,
    /// The role in which the engine starts.
    pub role: RoleSpec,
    /// The virtual IPs that a primary renews while it may serve.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub leased_ips: Vec<IpAddr>,
    /// Those of `leased_ips` whose TCP connections are reset when the address is removed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reset_ips: Vec<IpAddr>,
    /// The application's systemd units, which a fenced primary kills if the daemon does
    /// not respond.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub application_units: Vec<String>,
}

impl EngineSpec {
    /// Builds the specification for the mirror `module` on node `local`.
    pub fn from_config(
        cluster: &Cluster,
        module: &Module,
        local: NodeId,
        role: RoleSpec,
    ) -> EngineSpec {
        let peer = module.nodes.iter().copied().find(|&id| id != local);
        let peer = peer.unwrap_or(local);
        let peer_addresses = |filter: fn(&Network) -> bool| {
            let node = cluster.node_with_id(peer);
            node.into_iter()
                .flat_map(|node| &node.networks)
                .filter(|network| filter(network))
                .map(|network| SocketAddr::new(network.advertise, cluster.ports.control))
                .collect()
        };
        let local_node = cluster.node_with_id(local);
        let source_addresses = local_node
            .into_iter()
            .flat_map(|node| &node.networks)
            .filter(|network| network.replication)
            .map(|network| network.bind)
            .collect();
        let interface_ips = |filter: fn(&VirtualIp) -> bool| {
            module
                .virtual_ips
                .iter()
                .filter(|ip| ip.script.is_none() && filter(ip))
                .map(|ip| ip.address)
                .collect()
        };
        EngineSpec {
            schema: SCHEMA,
            module: module.name.clone(),
            cluster: cluster.name.clone(),
            me: local,
            me_serial: cluster.node_replacement_serial(local),
            me_name: cluster.node_name(local).to_owned(),
            peer,
            peer_name: cluster.node_name(peer).to_owned(),
            peer_addresses: peer_addresses(|_| true),
            replication_addresses: peer_addresses(|network| network.replication),
            source_addresses,
            key_file: cluster.key_file.clone(),
            quorum: cluster.quorum.clone().unwrap_or(Quorum::Disabled),
            fence: cluster.fence_config_if_used_instead_of_quorum().cloned(),
            profile: cluster.profile,
            directories: module.directory_options(),
            ack: module.ack,
            low_latency: module.low_latency,
            keeps_throttling: module.keep_throttling,
            points: module.recovery_points,
            transport: module.transport,
            idmap: module.idmap,
            resync_max_rate: module.resync_max_rate,
            snapshot_budget: module.snapshot_budget,
            role,
            leased_ips: interface_ips(|_| true),
            reset_ips: interface_ips(|ip| ip.reset_connections),
            application_units: module
                .application
                .as_ref()
                .map_or_else(Vec::new, |application| application.launch.units().to_vec()),
        }
    }

    /// Returns the networks that replication may use, in the configured order.
    pub(super) fn replication_routes(&self) -> Vec<Route> {
        self.replication_addresses
            .iter()
            .enumerate()
            .map(|(index, &peer)| Route {
                peer,
                local: self.source_addresses.get(index).copied(),
            })
            .collect()
    }

    /// Copies the quorum, the fence agent and the addresses of both nodes from `new`.
    pub fn adopt_arbiters(&mut self, new: &EngineSpec) {
        (self.quorum, self.fence) = (new.quorum.clone(), new.fence.clone());
        // An engine keeps its peer until it is restarted.
        if (&self.cluster, self.me, self.peer) == (&new.cluster, new.me, new.peer) {
            self.peer_addresses.clone_from(&new.peer_addresses);
            self.replication_addresses
                .clone_from(&new.replication_addresses);
            self.source_addresses.clone_from(&new.source_addresses);
        }
    }

    /// Copies the settings that a running engine can change from `new`.
    pub fn adopt_live_settings(&mut self, new: &EngineSpec) {
        self.adopt_arbiters(new);
        self.key_file.clone_from(&new.key_file);
        (self.profile, self.resync_max_rate) = (new.profile, new.resync_max_rate);
        (self.leased_ips, self.reset_ips) = (new.leased_ips.clone(), new.reset_ips.clone());
    }
}

/// The format version of [`EngineSpec`].
const SCHEMA: u64 = 3;

fn build_spec_error(path: &Path, err: impl std::fmt::Display) -> Failure {
    Failure::new(
        FailureKind::Usage,
        format!(
            "cannot use the replication engine's settings file {}",
            path.display()
        ),
        err.to_string(),
        "the daemon writes this file, so start the module with `understudy start MODULE` \
         instead of running the engine directly",
    )
}

/// Reads a specification file.
pub(super) fn read_spec(path: &Path) -> Result<EngineSpec, Failure> {
    let text = std::fs::read(path).map_err(|err| build_spec_error(path, err))?;
    let spec: EngineSpec =
        serde_json::from_slice(&text).map_err(|err| build_spec_error(path, err))?;
    if spec.schema != SCHEMA {
        return Err(build_spec_error(
            path,
            format!("its format version is {}, expected {SCHEMA}", spec.schema),
        ));
    }
    Ok(spec)
}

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
    /// True if the last verify has left differences, so that neither copy may repair the other.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub copies_differ: bool,
    /// True if the role can be given back until the storage is exposed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_revocable: bool,
}
