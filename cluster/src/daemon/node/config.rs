//! The configuration and identity of the local node.

use crate::engine::EnginePaths;
use crate::net::NodeIdentity;
use crate::shared_value::SharedValue;
use cluster_config::{Cluster, Network, NodeConfig};
use cluster_core::NodeId;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;

/// The settings with which the daemon started. Only `digest` changes while it runs.
pub struct LocalConfig {
    /// The cluster configuration.
    pub cluster: Cluster,
    /// The digest of the `cluster.toml` that this daemon has fully applied.
    pub digest: SharedValue<String>,
    /// The configuration directory.
    pub dir: PathBuf,
    /// This node's ID.
    pub local_id: NodeId,
    /// The paths that engines use.
    pub paths: EnginePaths,
    /// The kernel's boot ID, which changes at every reboot.
    pub boot: String,
    /// The program's version.
    pub version: String,
}

impl LocalConfig {
    /// Returns this node's name.
    pub fn node_name(&self) -> &str {
        self.cluster.node_name(self.local_id)
    }

    /// Returns this node's entry in `cluster.toml`.
    pub fn local_node(&self) -> &NodeConfig {
        self.cluster
            .node_with_id(self.local_id)
            .expect("the local node should be in the cluster")
    }

    /// Returns the program and the arguments that run `subcommand` with this node's directories.
    pub fn build_command_line(&self, subcommand: &str) -> Vec<OsString> {
        let mut command = vec![self.paths.program.clone().into(), subcommand.into()];
        for (option, path) in [
            ("--config", &self.dir),
            ("--state", &self.paths.state),
            ("--run", &self.paths.run),
        ] {
            let path = std::path::absolute(path).unwrap_or_else(|_| path.clone());
            command.extend([option.into(), path.into()]);
        }
        command
    }

    /// Returns the identity that this node presents to others.
    pub fn identity(&self) -> NodeIdentity {
        NodeIdentity::for_cluster_node(&self.cluster.name, self.local_id, self.node_name())
            .with_server_serial(self.cluster.node_replacement_serial(self.local_id))
    }

    /// Returns the configured quorum.
    pub fn quorum(&self) -> cluster_config::Quorum {
        self.cluster
            .quorum
            .clone()
            .unwrap_or(cluster_config::Quorum::Disabled)
    }

    /// Returns the control addresses of `node` on the networks that `filter` accepts.
    pub fn control_addresses_of(
        &self,
        node: NodeId,
        filter: impl Fn(&Network) -> bool,
    ) -> Vec<SocketAddr> {
        let networks = self
            .cluster
            .node_with_id(node)
            .map(|node| node.networks.as_slice())
            .unwrap_or_default();
        let port = self.cluster.ports.control;
        networks
            .iter()
            .filter(|network| filter(network))
            .map(|network| SocketAddr::new(network.advertise, port))
            .collect()
    }
}
