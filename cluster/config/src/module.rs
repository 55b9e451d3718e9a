//! The settings in `modules/NAME/module.toml`. The file is identical on all nodes of the module.

use super::accounts::Account;
use super::cluster::Cluster;
use cluster_core::NodeId;
use fsrepl::engine::options::{Ack, DirectoryOptions, PointSchedule};
use fsrepl::os::sys::is_media_error;
use fsrepl_types::volume::{IMAGE_FILE, VolumeOptions, device_path};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;
use strum::{Display, EnumString, IntoStaticStr, VariantNames};
use vip::farm;

/// The template whose application is a whole system, which needs nothing of its nodes' hosts.
pub const SYSTEM_TEMPLATE: &str = "system";

#[derive(Clone, Debug, PartialEq)]
pub struct Module {
    /// The module's name, which is the name of its directory.
    pub name: String,
    /// The module's configuration directory, which contains its scripts.
    pub dir: PathBuf,
    pub mistakes: Vec<crate::Mistake>,
    /// The template that provides the scripts which are missing in `dir`.
    pub template: Option<&'static str>,
    /// The kind of module.
    pub kind: ModuleKind,
    /// The nodes on which it may run: two for a mirror, one for a service, 2 to 32 for a farm.
    pub nodes: Vec<NodeId>,
    /// The preferred primary.
    pub preferred: Option<NodeId>,
    /// Whether the module returns to the preferred node automatically once that node is in sync.
    pub failback: bool,
    /// Whether the module starts when the node boots.
    pub boot: Boot,
    /// The modules that must be serving on a node before this one starts there.
    pub depends_on: Vec<String>,
    /// The point at which a write is acknowledged (mirrors only).
    pub ack: Ack,
    /// The replicated directories, followed by those that hold the images of volumes. They form one
    /// consistency group (mirrors only).
    pub replicate: Vec<ReplicateConfig>,
    /// True for a mirror that is declared to have no data. `replicate` then holds one internal
    /// directory, which stores only the generations.
    pub is_dataless: bool,
    /// The maximum resync rate in bytes per second. `None` means unlimited.
    pub resync_max_rate: Option<u64>,
    /// The time between automatic comparisons of the copies. `None` disables them.
    pub verify_interval: Option<Duration>,
    /// The free bytes below which the status warns. `None` selects the default.
    pub space_warning: Option<Threshold>,
    /// The free inodes below which the status warns. `None` selects the default.
    pub inode_warning: Option<Threshold>,
    /// The paths that are neither replicated nor compared, on purpose.
    pub local_paths: Vec<PathBuf>,
    /// The files of the cron jobs that run only on the primary (mirrors only).
    pub jobs: Vec<PathBuf>,
    /// The host name that the application and the scripts see on both nodes (mirrors only).
    pub hostname: Option<String>,
    /// The users and groups that own the data, and must have the same IDs on both nodes.
    pub owners: BTreeSet<Account>,
    /// The maximum size of the secondary's pre-resync snapshot in bytes. 0 disables the snapshot,
    /// and `None` selects the default.
    pub snapshot_budget: Option<u64>,
    /// Whether to keep CPUs out of sleep states, to reduce write latency.
    pub low_latency: bool,
    /// Whether the disks' writeback throttling stays as it is when it delays the application.
    pub keep_throttling: bool,
    /// The earlier states of the data that the nodes keep for `understudy rewind`.
    pub recovery_points: PointSchedule,
    /// The preferred transport for the replication stream.
    pub transport: fsrepl_net::transport::Transport,
    /// Whether idmapped mounts of the directories are allowed.
    pub idmap: bool,
    /// Whether a primary that lost power while in sync may start without its peer, which may hold
    /// acknowledged writes that the primary had not flushed.
    pub start_after_power_cut: bool,
    /// The virtual addresses that move with the module.
    pub virtual_ips: Vec<VirtualIp>,
    /// The application, or `None` if the module has only data and addresses.
    pub application: Option<Application>,
    /// The health checks that run while the module is running.
    pub checks: Vec<Check>,
    /// A script that prints state that is not replicated but must be identical on both nodes. The
    /// outputs are compared to detect configuration drift.
    pub audit: Option<PathBuf>,
    /// The scheduled backups (mirrors only).
    pub backup: Option<crate::Backup>,
    /// User-defined environment variables for the module's scripts.
    pub variables: BTreeMap<String, String>,
    /// The farm settings (farms only).
    pub farm: Option<Farm>,
    /// The digest of the module's directory, used to compare nodes.
    pub digest: String,
}

/// A part of the bytes or inodes of a file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Threshold {
    /// From 0 to 100.
    Percent(u8),
    Absolute(u64),
}

impl Threshold {
    /// Returns the amount for a file system that has `total`.
    pub fn resolve(self, total: u64) -> u64 {
        match self {
            Threshold::Percent(percent) => (u128::from(total) * u128::from(percent) / 100) as u64,
            Threshold::Absolute(amount) => amount,
        }
    }
}

impl Module {
    /// Makes the default directories of the volumes, or the internal directory of a mirror without
    /// data, absolute, given this node's state directory. Call this before accessing them.
    pub fn resolve_volume_directories(&mut self, state: &Path) {
        let state = std::path::absolute(state).unwrap_or_else(|_| state.to_owned());
        for replicate in &mut self.replicate {
            // Joining leaves an absolute path unchanged.
            replicate.directory = state.join(&replicate.directory);
        }
    }

    /// Returns true if the application is a whole system, in a container.
    pub fn is_system(&self) -> bool {
        self.template == Some(SYSTEM_TEMPLATE)
    }

    /// Returns the directories in which the application finds its data: the replicated directories
    /// and the mount points of the volumes.
    pub fn application_directories(&self) -> Vec<PathBuf> {
        let select = |replicate: &ReplicateConfig| match &replicate.volume {
            Some(volume) => volume.mount.clone(),
            None if self.is_dataless => None,
            None => Some(replicate.directory.clone()),
        };
        self.replicate.iter().filter_map(select).collect()
    }

    /// Returns the systemd units that the module lists, if any.
    pub fn units(&self) -> &[String] {
        let application = self.application.as_ref();
        application.map_or(&[], |application| application.launch.units())
    }

    /// Returns the words of the `run` command, if the module has one.
    pub fn run_command(&self) -> Option<&[String]> {
        match &self.application.as_ref()?.launch {
            Launch::Run(command) => Some(command),
            Launch::Scripts { .. } | Launch::Units(_) => None,
        }
    }

    /// Returns the items of a variable that is a space-separated list.
    pub fn list_variable_words(&self, name: &str) -> std::str::SplitWhitespace<'_> {
        let value = self.variables.get(name);
        value.map_or("", String::as_str).split_whitespace()
    }

    /// Returns the device nodes of the volumes.
    pub fn volume_devices(&self) -> Vec<PathBuf> {
        self.replicate
            .iter()
            .filter(|table| table.volume.is_some())
            .map(|table| device_path(&self.name, &table.name))
            .collect()
    }

    /// Converts the replicated directories to the replication engine's options.
    pub fn directory_options(&self) -> Vec<DirectoryOptions> {
        let options = |replicate: &ReplicateConfig| DirectoryOptions {
            name: replicate.name.clone(),
            path: replicate.directory.clone(),
            exclude: replicate.exclude.clone(),
            volume: replicate.volume.clone(),
        };
        self.replicate.iter().map(options).collect()
    }

    /// Returns the settings for the `vip` crate, or `None` if this is not a farm.
    pub fn build_farm_settings(&self, cluster: &Cluster) -> Option<farm::Settings> {
        let config = self.farm.as_ref()?;
        let server = |(index, &id): (usize, &NodeId)| farm::Server {
            name: cluster.node_name(id).to_owned(),
            weight: config.weights[index],
            priority: config.priorities.as_ref().map_or(0, |all| all[index]),
        };
        let rule = |balance: &BalanceRule| farm::Rule {
            name: balance.name.clone(),
            protocol: match balance.protocol {
                Protocol::Tcp => farm::Protocol::Tcp,
                Protocol::Udp => farm::Protocol::Udp,
            },
            ports: balance.ports,
            affinity: match balance.affinity {
                Affinity::ClientIp => farm::Affinity::ClientIp,
                Affinity::ClientPort => farm::Affinity::ClientPort,
            },
        };
        let address = |ip: &VirtualIp| farm::VirtualAddress {
            ip: ip.address,
            prefix: ip.prefix,
            interface: ip.interface.clone(),
        };
        Some(farm::Settings {
            servers: self.nodes.iter().enumerate().map(server).collect(),
            mode: if config.priorities.is_some() {
                farm::Mode::Chain
            } else {
                farm::Mode::Spread
            },
            addresses: self.virtual_ips.iter().map(address).collect(),
            rules: config.balance.iter().map(rule).collect(),
            lost_after: config.lost_after,
            drain_timeout: config.drain_timeout,
            ..farm::Settings::new(&self.name, &[])
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Display, EnumString, IntoStaticStr, VariantNames)]
#[strum(serialize_all = "lowercase")]
pub enum ModuleKind {
    /// Replicated directories on two nodes.
    Mirror,
    /// One application that runs on several nodes behind one address.
    Farm,
    /// An application on one node, which is only restarted in place.
    Service,
}

/// Whether a module starts when the node boots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Boot {
    /// Always start.
    On,
    /// Never start automatically.
    Off,
    /// Restore the state from before the reboot.
    Last,
}

/// One replicated directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicateConfig {
    /// The name used in messages.
    pub name: String,
    /// The absolute path. The default directory of a volume is relative until
    /// [`Module::resolve_volume_directories`] is called.
    pub directory: PathBuf,
    /// Patterns of the paths that are not replicated, anchored at the replicated directory.
    pub exclude: Vec<String>,
    /// Relative paths that must exist before the module starts as primary.
    pub require: Vec<PathBuf>,
    /// Set if the directory holds the image of a `[[volume]]`.
    pub volume: Option<VolumeOptions>,
}

impl ReplicateConfig {
    /// Returns the internal directory of a mirror without data, relative to the state directory.
    pub fn for_dataless_module(module: &str) -> ReplicateConfig {
        ReplicateConfig {
            name: "generations".into(),
            directory: Path::new("generations").join(module),
            exclude: Vec::new(),
            require: Vec::new(),
            volume: None,
        }
    }

    /// Returns the first path of `require` that does not exist.
    pub fn find_missing_required_path(&self) -> Option<&PathBuf> {
        self.require
            .iter()
            .find(|path| !self.directory.join(path).exists())
    }

    /// Returns the name of the table in `module.toml`.
    pub fn table_name(&self) -> &'static str {
        if self.volume.is_some() {
            "volume"
        } else {
            "replicate"
        }
    }

    /// Returns the paths on which something is mounted, each with its key in the table.
    pub fn mounted_paths(&self) -> impl Iterator<Item = (&'static str, &Path)> {
        let mount = self
            .volume
            .as_ref()
            .and_then(|volume| volume.mount.as_deref());
        std::iter::once(("directory", &*self.directory)).chain(mount.map(|path| ("mount", path)))
    }

    /// Returns the attributes of the volume's local image. Returns `None` if there is none, or if
    /// an engine has mounted the directory, because reading through its mount could block.
    pub fn read_image_metadata(&self) -> Option<std::fs::Metadata> {
        if fsrepl::engine::mount::has_engine_mount(&self.directory) {
            return None;
        }
        std::fs::metadata(self.directory.join(IMAGE_FILE)).ok()
    }

    /// Returns the size of the image that [`ReplicateConfig::read_image_metadata`] finds.
    pub fn read_image_size(&self) -> Option<u64> {
        self.read_image_metadata().map(|image| image.len())
    }

    /// Returns the directory whose files the first start would use.
    pub fn find_initial_data(&self) -> &Path {
        let source = self
            .volume
            .as_ref()
            .and_then(|volume| volume.copy_from.as_deref());
        source
            .filter(|_| self.is_image_missing())
            .unwrap_or(&self.directory)
    }

    /// Returns true if the volume's image is known not to exist on this node.
    pub fn is_image_missing(&self) -> bool {
        !fsrepl::engine::mount::has_engine_mount(&self.directory)
            && std::fs::metadata(self.directory.join(IMAGE_FILE))
                .is_err_and(|err| !is_media_error(&err))
    }
}

/// Returns the default directory of a volume's image, relative to the state directory.
/// `packaging/after-removal` preserves its first component.
pub fn default_volume_directory(module: &str, volume: &str) -> PathBuf {
    Path::new("volumes").join(module).join(volume)
}

/// One virtual address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VirtualIp {
    /// The name used in messages.
    pub name: String,
    pub address: IpAddr,
    /// The prefix length of the network.
    pub prefix: u8,
    /// The interface, or `None` to select it by subnet.
    pub interface: Option<String>,
    /// The label of an IPv4 address, such as `eth0:1`.
    pub label: Option<String>,
    /// The policy if the address is removed from the interface.
    pub on_loss: AddressLossPolicy,
    /// Whether TCP connections to the address are reset when it is released.
    pub reset_connections: bool,
    /// A script that moves the address (such as a cloud route or an elastic IP) instead of adding
    /// it to a local interface.
    pub script: Option<AddressScript>,
}

/// The script that moves an address that is not on a local interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressScript {
    /// The executable.
    pub file: PathBuf,
    /// The time after which the address script is killed.
    pub timeout: Duration,
}

/// The policy for a lost virtual address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressLossPolicy {
    /// Restore the address.
    Restore,
    /// Treat the loss of the address like a failed check with `on_failure = "failover"`.
    Failover,
}

/// The module's application.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Application {
    /// The launch method.
    pub launch: Launch,
    /// A script that reports the application's units and running instances (mirrors only).
    pub probe: Option<PathBuf>,
    /// The maximum time that starting may take.
    pub start_timeout: Duration,
    /// The maximum time that stopping may take before it is forced.
    pub stop_timeout: Duration,
    /// The number of failures within `restart_window` that are handled by a restart in place.
    pub max_restarts: usize,
    /// The period over which `max_restarts` is counted.
    pub restart_window: Duration,
}

/// How an application is started and stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Launch {
    /// Executables in the module's directory.
    Scripts {
        /// Exits once the application has started.
        start: PathBuf,
        /// Stops the application. It is called again with `UNDERSTUDY_FORCE=1` if the application
        /// outlives `stop_timeout`.
        stop: PathBuf,
        /// The systemd units that start after `start`, and stop before `stop`.
        units: Vec<String>,
    },
    /// A supervised program that runs in the foreground.
    Run(Vec<String>),
    /// systemd units, in the order in which they start. There is at least one.
    Units(Vec<String>),
}

impl Launch {
    /// Returns the systemd units, if there are any.
    pub fn units(&self) -> &[String] {
        match self {
            Launch::Units(units) | Launch::Scripts { units, .. } => units,
            Launch::Run(_) => &[],
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct Check {
    /// The name used in messages.
    pub name: String,
    /// The kind and target of the check.
    pub kind: CheckKind,
    /// The schedule and thresholds.
    pub timing: CheckTiming,
    /// The action when the check fails.
    pub on_failure: FailurePolicy,
}

/// The schedule and thresholds of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckTiming {
    /// The time between the starts of two runs.
    pub interval: Duration,
    /// The time after which a run counts as failed.
    pub timeout: Duration,
    /// The number of consecutive successes after which the check passes.
    pub rise: u32,
    /// The number of consecutive failures after which the check fails.
    pub fall: u32,
    /// The time after the application's start during which failures are ignored.
    pub grace: Duration,
}

/// The kind and target of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckKind {
    /// Passes if a TCP connection is accepted.
    Tcp {
        /// The addresses, each of which must accept a connection.
        addresses: Vec<SocketAddr>,
    },
    /// Passes if an address responds to a ping.
    Ping {
        /// The address to ping.
        address: IpAddr,
    },
    /// Passes if an interface is up and has a carrier.
    Interface {
        /// The interface's name.
        interface: String,
    },
    /// Passes if processes with a given name are running.
    Process {
        /// The name in `/proc/PID/comm`, or the base name of the program.
        process: String,
        /// The minimum number of processes.
        count: usize,
    },
    /// Passes if a URL returns the expected response.
    Http {
        /// An `http://` URL.
        url: String,
        /// The expected status code. `None` accepts 200 to 399.
        status: Option<u16>,
        /// Text that the body must contain.
        contains: Option<String>,
    },
    /// Passes if a systemd unit is active.
    Unit {
        /// The unit's name.
        unit: String,
    },
    /// Passes if a script in the module's directory exits with 0.
    Script {
        /// The script's path.
        script: PathBuf,
    },
    /// Passes if another module is serving on this node.
    Module {
        /// The other module's name.
        module: String,
    },
}

/// The action to take when a check fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailurePolicy {
    /// Restart the application on the same node, up to `max_restarts` times within
    /// `restart_window`.
    Restart,
    /// Fail over to the other node.
    Failover,
    /// Stop the module on this node.
    Stop,
    /// Stop serving until the check passes.
    Wait,
    /// Only log the failure.
    Log,
}

/// The farm-only settings.
#[derive(Clone, Debug, PartialEq)]
pub struct Farm {
    /// The load-balancing rules.
    pub balance: Vec<BalanceRule>,
    /// The weight of each node, in the order of `nodes`. The default is 1, and 0 drains the node.
    pub weights: Vec<u32>,
    /// The priority of each node, in the order of `nodes`. If set, the live node with the highest
    /// priority serves all traffic.
    pub priorities: Option<Vec<u32>>,
    /// The time without a heartbeat after which a member is considered lost.
    pub lost_after: Duration,
    /// The time for which a drained member keeps its established flows.
    pub drain_timeout: Duration,
}

/// One load-balancing rule of a farm.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BalanceRule {
    /// The name used in messages.
    pub name: String,
    /// The transport protocol.
    pub protocol: Protocol,
    /// The destination ports.
    pub ports: farm::PortRange,
    /// Whether traffic is assigned to a server per client or per connection.
    pub affinity: Affinity,
}

/// A transport protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
}

/// Whether traffic is assigned to a server per client or per connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Affinity {
    /// All connections of a client go to the same server.
    ClientIp,
    /// Each connection is assigned independently.
    ClientPort,
}
