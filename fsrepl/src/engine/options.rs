//! The options with which an engine is started.

use crate::arbiter::Arbiter;
pub use crate::preserve::points::PointSchedule;
pub use crate::replica::Ack;

pub use fsrepl_net::transport::Transport;
use fsrepl_types::report::{Failure, FailureKind};
use fsrepl_types::volume::VolumeOptions;
use serde::{Deserialize, Serialize};
use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use uuid::Uuid;

/// The directories for this node's state outside the replicated data.
#[derive(Clone, Debug)]
pub struct RuntimeDirs {
    /// The persistent state directory (`/var/lib/understudy`), which records this node's replicas.
    pub state: PathBuf,
    /// The volatile run directory (`/run/understudy`), which contains the control sockets.
    pub run: PathBuf,
}

impl RuntimeDirs {
    /// Returns the path to which another file system is moved if it gets mounted over directory
    /// `index` of engine `name`. The caller appends a number.
    pub(super) fn relocation_path(&self, name: &str, index: usize) -> PathBuf {
        match index {
            0 => self.run.join(format!("{name}.aside")),
            _ => self.run.join(format!("{name}:{index}.aside")),
        }
    }
}

/// One replicated directory of an engine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryOptions {
    /// The name in the module's configuration. If there are several directories, their names and
    /// their order must be the same on both nodes.
    pub name: String,
    pub path: PathBuf,
    /// Anchored patterns of the paths that are not replicated. A secondary uses the primary's.
    pub exclude: Vec<String>,
    /// Set if the directory holds the image of a block volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<VolumeOptions>,
}

impl DirectoryOptions {
    /// Returns the mount point of the volume, if the directory holds one that is mounted.
    pub fn volume_mount_point(&self) -> Option<&Path> {
        self.volume.as_ref()?.mount.as_deref()
    }

    /// Describes the only directory of a pair without a cluster.
    pub fn standalone(path: PathBuf, exclude: Vec<String>) -> DirectoryOptions {
        DirectoryOptions {
            name: "data".into(),
            path,
            exclude,
            volume: None,
        }
    }
}

/// Returns the indexes of the directories of replica `name` that a request addresses: the one whose
/// name or path is `only`, or all of them.
///
/// # Errors
/// No directory matches `only`.
pub fn select_directories(
    name: &str,
    directories: &[DirectoryOptions],
    only: Option<&str>,
) -> Result<Vec<usize>, Failure> {
    let Some(only) = only else {
        return Ok((0..directories.len()).collect());
    };
    let is_selected =
        |directory: &DirectoryOptions| directory.name == only || directory.path == Path::new(only);
    let index = directories.iter().position(is_selected).ok_or_else(|| {
        let names: Vec<&str> = directories
            .iter()
            .map(|directory| directory.name.as_str())
            .collect();
        Failure::new(
            FailureKind::Usage,
            "cannot select the directory",
            format!("{name} has no directory {only}"),
            format!("specify one of: {}", names.join(", ")),
        )
    })?;
    Ok(vec![index])
}

/// Connects a clustered primary to its secondary, over any of several networks and through the port
/// that all modules share.
pub trait Dial: Send + Sync + std::fmt::Debug {
    /// Begins an attempt to establish a session with the cluster's current settings. Returns the
    /// session's timeout, which replaces [`MountOptions::peer_timeout`].
    fn begin_session(&self) -> Duration;

    /// Returns the current value that replaces [`MountOptions::resync_max_rate`]. This must not
    /// block.
    fn resync_max_rate(&self) -> u64;

    /// Opens a new connection to the secondary's engine.
    fn dial(&self) -> io::Result<TcpStream>;

    /// Returns the address to which a session should move now, because one of its `current` peer
    /// addresses is on a lossy network. [`Dial::dial`] then prefers it. This must not wait
    /// for the network.
    fn select_switch_target(&self, current: &[SocketAddr]) -> Option<SocketAddr>;

    /// Returns the secondary's name for messages.
    fn peer_label(&self) -> String;
}

/// The settings of a clustered secondary that can change while it runs. No method may block.
pub trait ReceiveSettings: Send + Sync + std::fmt::Debug {
    /// Returns the current value that replaces [`ReceiveOptions::peer_timeout`].
    fn peer_timeout(&self) -> Duration;

    /// Returns the current addresses that replace those of [`Listen::FromDaemon`].
    fn primary_addresses(&self) -> Vec<IpAddr>;
}

/// The cluster's decision to make this node primary.
#[derive(Clone, Debug)]
pub struct Promotion {
    /// The data generation that the arbiter (the peer or the quorum) granted to this node.
    pub generation: Uuid,
    /// Generations that a node requested and then abandoned in favour of this one.
    pub superseded: Vec<Uuid>,
    /// True if an operator has accepted that the data may be outdated or inconsistent.
    pub accepted: bool,
    /// True if the last verify has left differences, so that neither copy may repair the other.
    pub copies_differ: bool,
    /// True if the role can be given back until the storage is exposed.
    pub is_revocable: bool,
}

/// Reports to the cluster's code in the engine's process that the primary may no longer serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FenceEvent {
    /// The daemon has requested a fence, so it is running and stops the application.
    RequestedByDaemon,
    /// The engine is fenced, on request or after a fatal error. This is final.
    Fenced,
}

/// The options that only a cluster supplies. A manually operated pair has none of them.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    /// Decides whether this node may continue without its peer.
    pub arbiter: Arc<dyn Arbiter>,
    /// Connects to the secondary.
    pub dial: Arc<dyn Dial>,
    /// The generation that begins with this start.
    pub promotion: Promotion,
    /// Receives an event whenever the engine is fenced.
    pub fence_events: crossbeam::channel::Sender<FenceEvent>,
}

/// The options of a primary.
#[derive(Clone, Debug)]
pub struct MountOptions {
    /// The directories to replicate, at least one. Each replica is mounted over its directory.
    pub directories: Vec<DirectoryOptions>,
    /// The secondary's address. `None` with `passthrough`, and in a cluster.
    pub to: Option<SocketAddr>,
    /// The shared keys that authenticate the peer, or the choice to run without authentication.
    pub auth: fsrepl_net::wire::keys::Auth,
    /// The replica's name for `status` and `sync`.
    pub name: String,
    /// The point at which a write is acknowledged.
    pub ack: Ack,
    /// Whether to start without a reachable secondary.
    pub alone: bool,

    /// Whether to hold `/dev/cpu_dma_latency` at 0 while replicating.
    pub low_latency: bool,
    /// Whether the writeback throttling stays even while it holds back the application's flushes.
    pub keeps_throttling: bool,
    pub points: PointSchedule,
    /// The preferred transport for the replication stream.
    pub transport: Transport,
    /// Whether idmapped mounts of the directory are allowed.
    pub idmap: bool,
    /// The time without traffic after which the secondary counts as lost.
    pub peer_timeout: Duration,
    /// The maximum resync rate in bytes per second. 0 means unlimited.
    pub resync_max_rate: u64,
    /// Whether to run only the FUSE layer, without replication or activity log, for measurements.
    pub passthrough: bool,
    /// The state and run directories.
    pub dirs: RuntimeDirs,
    /// The cluster's options, if a cluster started this engine.
    pub clustered: Option<ClusterOptions>,
}

impl MountOptions {
    /// Reports `event` to the cluster, if there is one. Does not block.
    pub(super) fn send_fence_event(&self, event: FenceEvent) {
        if let Some(clustered) = &self.clustered {
            // The receiver exits once it has handled the fence.
            let _ = clustered.fence_events.try_send(event);
        }
    }

    /// Begins an attempt to establish a session, and returns the session's timeout.
    pub(super) fn begin_session(&self) -> Duration {
        self.clustered
            .as_ref()
            .map_or(self.peer_timeout, |cluster| cluster.dial.begin_session())
    }

    /// Returns the current resync rate limit in bytes per second, or 0 for no limit.
    pub(super) fn current_resync_max_rate(&self) -> u64 {
        match &self.clustered {
            Some(clustered) => clustered.dial.resync_max_rate(),
            None => self.resync_max_rate,
        }
    }

    /// Returns the path of the first directory, which stands for the replica in messages.
    pub(super) fn first_path(&self) -> &Path {
        &self.directories[0].path
    }

    /// Returns the secondary's name or address for messages.
    pub fn peer_label(&self) -> Option<String> {
        self.clustered
            .as_ref()
            .map(|clustered| clustered.dial.peer_label())
            .or_else(|| self.to.map(|to| to.to_string()))
    }
}

/// The source of a secondary's connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Listen {
    /// The secondary listens on this address.
    Address(SocketAddr),
    /// The cluster's daemon hands connections over. Unauthenticated clients never displace a
    /// connection from one of these addresses.
    FromDaemon(Vec<IpAddr>),
}

/// The options of a secondary.
#[derive(Clone, Debug)]
pub struct ReceiveOptions {
    /// The directories that become the replica, at least one.
    pub directories: Vec<DirectoryOptions>,
    /// The source of the primary's connections.
    pub listen: Listen,
    /// The shared keys that authenticate the peer, or the choice to run without authentication.
    pub auth: fsrepl_net::wire::keys::Auth,
    /// The replica's name for `status`.
    pub name: String,
    /// Whether data that is unrelated to the primary's may be replaced.
    pub discard_local: bool,
    /// The preferred transport for the replication stream.
    pub transport: Transport,
    /// The time without traffic after which the primary counts as lost.
    pub peer_timeout: Duration,
    /// The maximum size of the pre-resync snapshot in bytes, on each file system. 0 disables the
    /// snapshot, and `None` selects the default share of the free space.
    pub snapshot_budget: Option<u64>,
    /// Whether the writeback throttling stays even while it holds back the application's flushes.
    pub keeps_throttling: bool,
    pub points: PointSchedule,
    /// The state and run directories.
    pub dirs: RuntimeDirs,
    /// The cluster's current settings, if a cluster started this engine.
    pub clustered: Option<Arc<dyn ReceiveSettings>>,
}

impl ReceiveOptions {
    /// Returns the current timeout of a session whose primary uses `primary_timeout`. It is the
    /// longer of the two, so that neither side times out sooner than it is configured to.
    pub(super) fn session_timeout(&self, primary_timeout: Duration) -> Duration {
        let current = self
            .clustered
            .as_ref()
            .map(|cluster| cluster.peer_timeout());
        current.unwrap_or(self.peer_timeout).max(primary_timeout)
    }
}

/// The result of running an engine.
pub type EngineResult = Result<(), Failure>;
