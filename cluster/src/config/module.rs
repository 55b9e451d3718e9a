//! `modules/NAME/module.toml`: the same file on every node of the module.

use super::cluster::Cluster;
use crate::NodeId;
use fsrepl::node::options::Ack;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;
use vip::farm;

#[derive(Clone, Debug, PartialEq)]
pub struct Module {
    /// The folder's name.
    pub name: String,
    /// The folder, with the scripts.
    pub folder: PathBuf,
    /// What it is.
    pub kind: ModuleKind,
    /// Where it may run: two for a mirror, one for a service, 2 to 32 for a farm.
    pub nodes: Vec<NodeId>,
    /// Where it should run.
    pub preferred: Option<NodeId>,
    /// It returns there by itself once in sync.
    pub failback: bool,
    /// Whether it starts with the node.
    pub boot: Boot,
    /// Modules that must serve on this node before this one starts here.
    pub depends_on: Vec<String>,
    /// When a write is acknowledged (mirror).
    pub ack: Ack,
    /// What is replicated (mirror): one consistency group.
    pub replicate: Vec<Replicate>,
    /// Most bytes per second of a resync; none: what link and disks leave.
    pub resync_max_rate: Option<u64>,
    /// Bytes that the last consistent state of a secondary may take while its resync runs; 0 for none, none for the usual.
    pub keep_budget: Option<u64>,
    /// Keep a CPU's sleep states out of the write path.
    pub low_latency: bool,
    /// The preferred transport for the replication stream.
    pub transport: fsrepl::transport::Transport,
    /// Idmapped mounts may be made of its directories.
    pub idmap: bool,
    /// A primary that lost its memory in sync starts without its peer (see the failover document).
    pub start_after_power_cut: bool,
    /// Addresses that go with the module.
    pub virtual_ips: Vec<VirtualIp>,
    /// What runs; none: only data and addresses.
    pub application: Option<Application>,
    /// What is looked at while it runs.
    pub checks: Vec<Check>,
    /// A script that prints what must be the same on both nodes and is not replicated.
    pub alike: Option<PathBuf>,
    /// The module's own, for its scripts.
    pub variables: BTreeMap<String, String>,
    /// Only for farms.
    pub farm: Option<Farm>,
    /// Digest of the folder, for comparing nodes.
    pub digest: String,
}

impl Module {
    /// The names of its engines, one for each directory. The first has the module's, which no other can: a name of a module has
    /// no colon.
    pub fn engines(&self) -> Vec<String> {
        let name = |(place, replicate): (usize, &Replicate)| match place {
            0 => self.name.clone(),
            _ => format!("{}:{}", self.name, replicate.name),
        };
        self.replicate.iter().enumerate().map(name).collect()
    }

    /// What the address code is told, if this is a farm.
    pub fn farm_settings(&self, cluster: &Cluster) -> Option<farm::Settings> {
        let own = self.farm.as_ref()?;
        let server = |(at, &id): (usize, &NodeId)| farm::Server {
            name: cluster.name_of(id).to_owned(),
            weight: own.weights[at],
            priority: own.priorities.as_ref().map_or(0, |all| all[at]),
        };
        let rule = |balance: &Balance| farm::Rule {
            name: balance.name.clone(),
            protocol: match balance.protocol {
                Protocol::Tcp => farm::Protocol::Tcp,
                Protocol::Udp => farm::Protocol::Udp,
            },
            port: balance.port,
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
            mode: if own.priorities.is_some() {
                farm::Mode::Chain
            } else {
                farm::Mode::Spread
            },
            addresses: self.virtual_ips.iter().map(address).collect(),
            rules: own.balance.iter().map(rule).collect(),
            lost_after: own.lost_after,
            ..farm::Settings::new(&self.name, &[])
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ModuleKind {
    /// Replicated directories on two nodes.
    Mirror,
    /// One service on several nodes behind one address.
    Farm,
    /// One node, restart only.
    Service,
}

/// Whether a module starts with the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Boot {
    /// Always.
    On,
    /// Never by itself.
    Off,
    /// As it was.
    Last,
}

/// One replicated directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replicate {
    /// For sentences.
    pub name: String,
    /// Absolute.
    pub directory: PathBuf,
    /// Anchored patterns of paths that stay local.
    pub exclude: Vec<String>,
    /// Relative paths that must be there before the module starts as primary.
    pub require: Vec<PathBuf>,
}

/// One virtual address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VirtualIp {
    /// For sentences.
    pub name: String,
    pub address: IpAddr,
    /// Length of the network's prefix.
    pub prefix: u8,
    /// None: found by subnet.
    pub interface: Option<String>,
    /// What happens when somebody takes it off the interface.
    pub on_loss: LostAddress,
    /// TCP connections to it are reset when it is given up.
    pub reset_connections: bool,
    /// Moves it (a cloud's route, an elastic address) in place of an interface of this node.
    pub script: Option<AddressScript>,
}

/// What moves an address that is on no interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressScript {
    /// The executable.
    pub file: PathBuf,
    /// Killed when it takes longer.
    pub timeout: Duration,
}

/// What the loss of an address means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LostAddress {
    /// It is put back.
    Restore,
    /// A failure, as of a check with `failover`.
    Failover,
}

/// What runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Application {
    /// How.
    pub launch: Launch,
    /// A script that reports the application's units and running instances (mirrors only).
    pub probe: Option<PathBuf>,
    /// Longest until it is started.
    pub start_timeout: Duration,
    /// Longest until it is stopped; then it is forced.
    pub stop_timeout: Duration,
    /// Failures within `restart_window` that are answered by a restart in place.
    pub max_restarts: usize,
    /// See there.
    pub restart_window: Duration,
}

/// How an application is started and stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Launch {
    /// Executables in the module's folder.
    Scripts {
        /// Returns when the application is started.
        start: PathBuf,
        /// Called again with `UNDERSTUDY_FORCE=1` when the application outlives `stop_timeout`.
        stop: PathBuf,
    },
    /// A program in the foreground, watched.
    Run(Vec<String>),
    /// A unit of systemd.
    Unit(String),
}

#[derive(Clone, Debug, PartialEq)]
pub struct Check {
    /// For sentences.
    pub name: String,
    /// What is looked at.
    pub kind: CheckKind,
    /// How often.
    pub timing: Timing,
    /// What follows.
    pub on_failure: FailurePolicy,
}

/// When a check runs and when it counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Between starts.
    pub interval: Duration,
    /// A check that hangs is a failed check.
    pub timeout: Duration,
    /// Successes in a row until it passes.
    pub rise: u32,
    /// Failures in a row until it fails.
    pub fall: u32,
    /// After the application started, failures do not count for so long.
    pub grace: Duration,
}

/// What is looked at.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckKind {
    /// A connection is accepted.
    Tcp {
        /// At each of them.
        addresses: Vec<SocketAddr>,
    },
    /// An address answers.
    Ping {
        /// Which.
        address: IpAddr,
    },
    /// An interface is up with a carrier.
    Interface {
        /// Which.
        interface: String,
    },
    /// A process of that name runs.
    Process {
        /// As in /proc/PID/comm, or the base name of its program.
        process: String,
        /// At least so many.
        count: usize,
    },
    /// A URL answers.
    Http {
        /// `http://…`.
        url: String,
        /// Of the answer; none: 200 to 399.
        status: Option<u16>,
        /// Must be in the body.
        contains: Option<String>,
    },
    /// A unit of systemd is active.
    Unit {
        /// Which.
        unit: String,
    },
    /// A script in the module's folder exits with 0.
    Script {
        /// Which.
        script: PathBuf,
    },
    /// Another module on this node serves.
    Module {
        /// Which.
        module: String,
    },
}

/// What a failing check asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailurePolicy {
    /// Restart in place, within the restart budget.
    Restart,
    /// Let the other node serve.
    Failover,
    /// Stop here.
    Stop,
    /// Serve nothing until it passes.
    Wait,
    /// Say so.
    Log,
}

/// What only farms have.
#[derive(Clone, Debug, PartialEq)]
pub struct Farm {
    /// Rules.
    pub balance: Vec<Balance>,
    /// Weight of each node of the module, in the order of `nodes`; 1 unless set, 0 = drained.
    pub weights: Vec<u32>,
    /// A chain instead of a spread: the highest living priority serves everything. In the order of `nodes`.
    pub priorities: Option<Vec<u32>>,
    /// Silence after which a member is lost.
    pub lost_after: Duration,
}

/// One rule of a farm.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Balance {
    /// For sentences.
    pub name: String,
    /// Which.
    pub protocol: Protocol,
    /// Which.
    pub port: u16,
    /// What goes to one server.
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

/// What goes to one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Affinity {
    /// All of a client.
    ClientIp,
    /// Each connection by itself.
    ClientPort,
}
