//! The fixture that provides directories and servers for one benchmark, and starts the engines as
//! an operator would.

use crate::disks::{
    NodeDisk, count_cached_bytes, evict_page_cache, restore_boot_id, simulate_reboot,
};
use crate::echo::{self, EchoClient, EchoServer};
use crate::hosts::{Hosts, Relay, run_and_capture_stdout};
use crate::options::{BenchConfig, DiskKind, Options, PointHolders, Regime};
use crate::process::{self, Server, Signal};
use ::tests::cluster::control::send_control_request;
use ::tests::slow_disk::Counters;
use ::tests::tree::{Ignore, list_tree_differences};
use anyhow::{Context, Result, bail, ensure};
use rustix::mount::UnmountFlags;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// The settings that all benchmarks of a run share.
#[derive(Clone, Debug)]
pub struct RunSettings {
    /// The base directory, on the disk under test. Every user can access it.
    pub base: PathBuf,
    /// The command-line options.
    pub options: Options,
    /// The understudy binary.
    pub binary: PathBuf,
}

/// The facilities that a benchmark needs in addition to its working directories.
#[derive(Clone, Copy, Debug, Default)]
pub struct Needs {
    /// Route the traffic between the hosts through a relay that adds latency.
    pub relay: bool,
    /// Start an echo server for raw network measurements.
    pub echo_server: bool,
    /// Start no engines for any configuration, because the benchmark runs its own servers.
    pub no_engines: bool,
    /// Require the understudy binary even if `no_engines` is set, because the benchmark starts
    /// cluster daemons itself.
    pub daemons: bool,
    /// Put the data and state of each node on a simulated disk of its own.
    pub slow_disks: bool,
    /// The kind of those disks, unless the command line selects one.
    pub default_disk: DiskKind,
    /// The size of the volume in GiB, if it is not [`Needs::DEFAULT_VOLUME_GIB`].
    pub volume_gib: Option<u64>,
}

impl Needs {
    /// The needs of a benchmark that creates its own cluster of daemons.
    pub const CLUSTER: Needs = Needs {
        relay: false,
        echo_server: false,
        no_engines: true,
        daemons: true,
        slow_disks: false,
        default_disk: DiskKind::Cloud,
        volume_gib: None,
    };
    /// The size of a volume that holds the table and the WAL of the `recovery` benchmark.
    pub const DEFAULT_VOLUME_GIB: u64 = 6;

    /// Returns the round trip that the command line adds to a benchmark with these needs. One that
    /// needs the relay sets its own.
    pub fn round_trip(self, options: &Options) -> Option<Duration> {
        options
            .round_trip
            .filter(|_| self.slow_disks && !self.relay)
    }

    /// Returns the time of a cache flush that the command line sets for simulated disks.
    pub fn flush_time(self, options: &Options) -> Option<Duration> {
        options.disk_flush.filter(|_| self.slow_disks)
    }

    fn volume_size_gib(self) -> u64 {
        self.volume_gib.unwrap_or(Needs::DEFAULT_VOLUME_GIB)
    }
}

/// The directories and servers of one benchmark. All are removed or stopped on drop.
pub struct Rig {
    root: PathBuf,
    settings: RunSettings,
    // Field order matters: engines must stop before their relays, and relays before the hosts.
    /// The unreplicated FUSE mount of the `fuse` configuration.
    pub fuse: Option<MountedEngine>,
    /// The primary and secondary of the default replicated configuration (`ours`).
    pub pair: Option<Pair>,
    /// The pairs of the other replicated configurations.
    other_pairs: Vec<Pair>,
    echo: Option<EchoServer>,
    relays: Vec<Relay>,
    needs: Needs,
    hosts: Hosts,
    /// The simulated disks of each configuration, beginning with the primary's.
    disks: BTreeMap<BenchConfig, Vec<NodeDisk>>,
    /// The paths of the names that are on a simulated disk instead of in `root`.
    paths_on_disks: BTreeMap<String, PathBuf>,
}

/// The offset of a relay's port from the port that it forwards to.
const RELAY_PORT_OFFSET: u16 = 1000;
/// The space that a simulated disk has in addition to the size of the volume, in GiB.
const SPARE_DISK_GIB: u64 = 32;
/// The value of `wbt_lat_usec` that the manual recommends.
const TUNED_THROTTLING_THRESHOLD: u32 = 75_000;

impl Rig {
    /// Creates the directories and hosts, and starts the engines that the given configurations
    /// need.
    pub fn new(
        settings: &RunSettings,
        bench: &str,
        configurations: &[BenchConfig],
        mut needs: Needs,
    ) -> Result<Rig> {
        needs.relay |= needs.round_trip(&settings.options).is_some();
        let root = settings.base.join(bench);
        let replicas = PAIRS.iter().flat_map(PairConfig::directory_names);
        for name in [
            "plain",
            "fuse",
            "volume",
            "volume-before",
            "raw-a",
            "raw-b",
            "peer-a",
            "peer-b",
            "logs",
        ]
        .map(str::to_owned)
        .into_iter()
        .chain(replicas)
        {
            fs::create_dir_all(root.join(name))?;
        }
        let hosts = Hosts::new()?;
        let settings = settings.clone();
        let mut rig = Rig {
            root,
            settings,
            fuse: None,
            pair: None,
            other_pairs: Vec::new(),
            echo: None,
            relays: Vec::new(),
            needs,
            hosts,
            disks: BTreeMap::new(),
            paths_on_disks: BTreeMap::new(),
        };
        if needs.slow_disks {
            for &configuration in configurations {
                rig.create_disks(configuration)?;
            }
        }
        if needs.echo_server && configurations.contains(&BenchConfig::Raw) {
            rig.echo = Some(EchoServer::start(
                &rig.hosts.b,
                rig.log_path("echo"),
                &rig.root.join("raw-b").join("echoed"),
            )?);
            rig.add_latency_relay(echo::PORT, rig.hosts.b.socket_addr(echo::PORT))?;
        }
        if configurations.contains(&BenchConfig::Fuse) {
            rig.fuse = Some(MountedEngine::start_unreplicated_mount(&rig)?);
        }
        for config in PAIRS {
            if configurations.contains(&config.configuration) && !needs.no_engines {
                rig.add_latency_relay(config.port, rig.hosts.b.socket_addr(config.port))?;
                rig.start_pair(config.configuration)?;
            }
        }
        Ok(rig)
    }

    /// Creates a simulated disk for each node of `configuration`, and places its directories there.
    fn create_disks(&mut self, configuration: BenchConfig) -> Result<()> {
        let directories_by_node = if configuration == BenchConfig::Plain {
            vec![vec![configuration.name().to_owned()]]
        } else if configuration == BenchConfig::Peer {
            vec![vec!["peer-a".to_owned()], vec!["peer-b".to_owned()]]
        } else {
            let config = PairConfig::find(configuration)?;
            let nodes = config
                .directory_names()
                .into_iter()
                .zip(config.state_names());
            nodes.map(|(data, state)| vec![data, state]).collect()
        };
        for names in directories_by_node {
            let dir = self.root.join("disks").join(&names[0]);
            let gib = self.needs.volume_size_gib() + SPARE_DISK_GIB;
            let disk = NodeDisk::create(&dir, gib, self.options().disk_flush)?;
            // A reused loop device keeps the setting of an interrupted run.
            let is_tuned = self.options().tuned;
            let set = disk.set_throttling_threshold(is_tuned.then_some(TUNED_THROTTLING_THRESHOLD));
            if is_tuned {
                set?;
            }
            fs::create_dir(disk.mount_point.join(&names[0]))?;
            for name in names {
                let path = disk.mount_point.join(&name);
                self.paths_on_disks.insert(name, path);
            }
            self.disks.entry(configuration).or_default().push(disk);
        }
        Ok(())
    }

    /// Starts the pair of `configuration` and waits until it is in sync.
    pub fn start_pair(&mut self, configuration: BenchConfig) -> Result<()> {
        let pair = Pair::start(self, PairConfig::find(configuration)?)?;
        self.add_pair(pair)
    }

    fn add_pair(&mut self, pair: Pair) -> Result<()> {
        let configuration = pair.config.configuration;
        if configuration.is_volume() && self.needs.slow_disks {
            // The background initialisation of inode tables would compete with the workload.
            let mut mount = Command::new("mount");
            mount.args(["-o", "remount,noinit_itable"]);
            run_and_capture_stdout(mount.arg(self.working_dir(configuration)))?;
        }
        self.store_pair(pair);
        Ok(())
    }

    fn store_pair(&mut self, pair: Pair) {
        if pair.config.configuration == BenchConfig::Ours {
            self.pair = Some(pair);
        } else {
            self.other_pairs.push(pair);
        }
    }

    /// Stops the pair of `configuration` cleanly, beginning with the primary.
    fn stop_pair(&mut self, configuration: BenchConfig) {
        drop(self.take_pair(configuration));
    }

    fn take_pair(&mut self, configuration: BenchConfig) -> Result<Pair> {
        let is_selected = |pair: &mut Pair| pair.config.configuration == configuration;
        self.pair
            .take_if(is_selected)
            .or_else(|| self.other_pairs.extract_if(.., is_selected).next())
            .context("the pair is not running")
    }

    /// Calls `action` with the pair of `configuration`.
    pub fn with_pair<T>(
        &mut self,
        configuration: BenchConfig,
        action: impl FnOnce(&mut Pair, &Rig) -> Result<T>,
    ) -> Result<T> {
        let mut pair = self.take_pair(configuration)?;
        let result = action(&mut pair, self);
        self.store_pair(pair);
        result
    }

    /// Stops the pair of `configuration`, fails unless its replicas are equal, and starts it again.
    pub fn compare_replicas_and_restart(&mut self, configuration: BenchConfig) -> Result<()> {
        self.stop_pair(configuration);
        let [primary, secondary] = PairConfig::find(configuration)?
            .directory_names()
            .map(|name| self.path_in_benchmark_dir(&name));
        // Whether an unwritten extent counts as a hole depends on the page cache.
        let ignore = Ignore {
            holes: true,
            ..Ignore::default()
        };
        let differences = list_tree_differences(&primary, &secondary, &ignore);
        ensure!(
            differences.is_empty(),
            "the replicas differ: {}",
            differences.join("; ")
        );
        self.start_pair(configuration)
    }

    /// Changes the boot ID for the programs that start from now on.
    pub fn simulate_reboot(&self) -> Result<()> {
        simulate_reboot(&self.root.join("boot-id"))
    }

    /// Cuts the power of the primary's simulated disk, calls `stop_application`, and makes the data
    /// of the secondary the primary's. The former primary returns with
    /// [`Pair::measure_return_of_secondary`].
    pub fn cut_power_and_fail_over(
        &mut self,
        configuration: BenchConfig,
        stop_application: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let mut pair = self.take_pair(configuration)?;
        let config = pair.config;
        let engine = rustix::process::Pid::from_raw(pair.primary.pid() as i32);
        rustix::process::kill_process(engine.context("invalid process ID")?, Signal::KILL)?;
        let disks = self
            .disks
            .get(&configuration)
            .context("no simulated disk")?;
        disks[0].cut_power()?;
        stop_application()?;
        pair.secondary = None;
        drop(pair);
        // The nodes share one mount table, in which the dead volume would stay.
        while configuration.is_volume()
            && rustix::mount::unmount(self.working_dir(configuration), UnmountFlags::DETACH).is_ok()
        {
        }
        disks[0].remount()?;
        self.simulate_reboot()?;
        for [first, second] in [config.directory_names(), config.state_names()] {
            let paths = [&second, &first].map(|name| self.path_in_benchmark_dir(name));
            self.paths_on_disks
                .extend([first, second].into_iter().zip(paths));
        }
        self.disks.entry(configuration).or_default().reverse();
        let primary = Pair::start_primary(self, config, &["--alone"])?;
        self.add_pair(Pair::new(self, config, primary, None))
    }

    /// Stops and starts the pair of `configuration`, if it has one.
    pub fn restart_pair(&mut self, configuration: BenchConfig) -> Result<()> {
        if self.find_pair(configuration).is_none() {
            return Ok(());
        }
        self.stop_pair(configuration);
        self.start_pair(configuration)
    }

    /// Stops the pair of `configuration`, and deletes the data and state of both nodes.
    pub fn reset_pair(&mut self, configuration: BenchConfig) -> Result<()> {
        self.stop_pair(configuration);
        (0..2).try_for_each(|node| self.erase_node(configuration, node))
    }

    /// Deletes the data and state of the secondary of `configuration`, which must not be running.
    pub fn erase_secondary(&self, configuration: BenchConfig) -> Result<()> {
        self.erase_node(configuration, 1)
    }

    fn erase_node(&self, configuration: BenchConfig, node: usize) -> Result<()> {
        let config = PairConfig::find(configuration)?;
        for name in [&config.state_names()[node], &config.directory_names()[node]] {
            let path = self.path_in_benchmark_dir(name);
            fs::remove_dir_all(&path)?;
            fs::create_dir(&path)?;
        }
        Ok(())
    }

    /// Returns the running pair of `configuration`, if there is one.
    pub fn find_pair(&self, configuration: BenchConfig) -> Option<&Pair> {
        self.pair
            .iter()
            .chain(&self.other_pairs)
            .find(|pair| pair.config.configuration == configuration)
    }

    /// Returns the command-line options.
    pub fn options(&self) -> &Options {
        &self.settings.options
    }

    /// Returns the two hosts.
    pub fn hosts(&self) -> &Hosts {
        &self.hosts
    }

    /// Returns how long the `idle` benchmark simulates open pages of the web console.
    pub fn console_polling_duration(&self) -> std::time::Duration {
        std::time::Duration::from_secs(
            self.settings
                .options
                .pages_seconds
                .unwrap_or(self.choose_value_for_full_or_quick_run(40, 10)),
        )
    }

    /// Returns true if the command line selects this case of the `partial-failures` benchmark.
    pub fn includes_case(&self, case: crate::options::FailureCase) -> bool {
        let cases = &self.settings.options.cases;
        cases.is_empty() || cases.contains(&case)
    }

    /// Returns true if `--quick` was given.
    pub fn is_quick(&self) -> bool {
        self.settings.options.quick
    }

    /// Returns `quick` if `--quick` was given, and `full` otherwise.
    pub fn choose_value_for_full_or_quick_run<T>(&self, full: T, quick: T) -> T {
        if self.is_quick() { quick } else { full }
    }

    /// Returns the CPU setting of the run: unchanged, low latency, or pinned to one CPU.
    pub fn cpu_tuning_mode(&self) -> Regime {
        self.settings.options.regime
    }

    /// Returns the path of the understudy binary.
    pub fn binary(&self) -> &Path {
        &self.settings.binary
    }

    /// Returns the path of `name` in this benchmark's directory, or on its simulated disk.
    pub fn path_in_benchmark_dir(&self, name: &str) -> PathBuf {
        let on_disk = self.paths_on_disks.get(name).cloned();
        on_disk.unwrap_or_else(|| self.root.join(name))
    }

    /// Returns the path of a server's log file.
    pub fn log_path(&self, name: &str) -> PathBuf {
        self.root.join("logs").join(name)
    }

    /// Returns the working directory of a benchmark configuration.
    pub fn working_dir(&self, configuration: BenchConfig) -> PathBuf {
        self.path_in_benchmark_dir(&match configuration {
            BenchConfig::Plain
            | BenchConfig::Fuse
            | BenchConfig::Volume
            | BenchConfig::VolumeBefore => configuration.name().to_owned(),
            BenchConfig::Floor => "raw-a".to_owned(),
            _ => format!("{}-a", configuration.name()),
        })
    }

    /// Opens a connection to the echo server.
    pub fn connect_to_echo_server(&self) -> Result<EchoClient> {
        EchoClient::connect(
            &self.hosts.a,
            self.hosts
                .b
                .socket_addr(self.port_via_latency_relay_if_enabled(echo::PORT)),
        )
    }

    /// Returns the port to connect to on host B in order to reach `port`: the latency relay's port
    /// if this benchmark uses relays, and otherwise `port` itself.
    pub fn port_via_latency_relay_if_enabled(&self, port: u16) -> u16 {
        if self.needs.relay {
            port + RELAY_PORT_OFFSET
        } else {
            port
        }
    }

    /// Starts a relay to `to` on host B, at the relay port for `port`. Does nothing unless this
    /// benchmark uses relays.
    pub fn add_latency_relay(&mut self, port: u16, to: SocketAddr) -> Result<()> {
        if self.needs.relay {
            let b = &self.hosts.b;
            self.relays.push(Relay::start(
                b,
                b.socket_addr(port + RELAY_PORT_OFFSET),
                to,
            )?);
        }
        Ok(())
    }

    /// Returns the address at which host B reaches `port` of host A, after starting a relay if
    /// this benchmark uses relays.
    pub fn route_to_primary(&mut self, port: u16) -> Result<SocketAddr> {
        let primary = self.hosts.a.socket_addr(port);
        self.add_latency_relay(port, primary)?;
        let relay = self.hosts.b.socket_addr(port + RELAY_PORT_OFFSET);
        Ok(if self.needs.relay { relay } else { primary })
    }

    /// Sets the round-trip time that every relay adds.
    pub fn set_round_trip(&self, round_trip: Duration) {
        for relay in &self.relays {
            relay.set_round_trip(round_trip);
        }
    }

    /// Switches the latency of the simulated disks of `configuration`, and the round trip that the
    /// command line adds, on or off.
    pub fn set_latency_enabled(
        &mut self,
        configuration: BenchConfig,
        is_enabled: bool,
    ) -> Result<()> {
        let options = &self.settings.options;
        let profile = is_enabled.then(|| options.disk_profile(self.needs.default_disk));
        self.set_round_trip(
            options
                .round_trip
                .filter(|_| is_enabled)
                .unwrap_or_default(),
        );
        for node in self.disks.get_mut(&configuration).into_iter().flatten() {
            node.disk.set_profile(profile)?;
        }
        Ok(())
    }

    /// Returns an ID and the counters of each simulated disk of `configuration`,
    /// beginning with the primary's.
    pub fn read_disk_counters(
        &mut self,
        configuration: BenchConfig,
    ) -> Result<Vec<(u32, Counters)>> {
        let nodes = self.disks.get_mut(&configuration).into_iter().flatten();
        nodes
            .map(|node| Ok((node.disk.server_pid(), node.disk.read_counters()?)))
            .collect()
    }

    /// Flushes the files of `configuration`, and removes their content from the page cache of the
    /// working directory and of each simulated disk.
    pub fn evict_page_caches(&self, configuration: BenchConfig) -> Result<()> {
        let nodes = self.disks.get(&configuration).into_iter().flatten();
        let working_dir = self.working_dir(configuration);
        for dir in std::iter::once(&working_dir).chain(nodes.map(|node| &node.backing_view)) {
            flush_file_system_at(dir)?;
            evict_page_cache(dir)?;
        }
        Ok(())
    }

    pub fn primary_disk(&self, configuration: BenchConfig) -> Result<&NodeDisk> {
        let primary = self
            .disks
            .get(&configuration)
            .and_then(|nodes| nodes.first());
        primary.context("the configuration has no simulated disk")
    }

    /// Returns the bytes in the page cache of the primary's simulated disk and of the mount on it.
    pub fn count_bytes_cached_on_primary(&self, configuration: BenchConfig) -> Result<u64> {
        let primary = self.primary_disk(configuration)?;
        let mut bytes = count_cached_bytes(&primary.backing_view)?;
        if configuration != BenchConfig::Plain {
            bytes += count_cached_bytes(&self.working_dir(configuration))?;
        }
        Ok(bytes)
    }

    /// Flushes dirty pages, so that the writeback of one configuration does not slow down the next.
    pub fn flush_file_system(&self) -> Result<()> {
        flush_file_system_at(&self.working_dir(BenchConfig::Volume))?;
        flush_file_system_at(&self.working_dir(BenchConfig::VolumeBefore))?;
        for node in self.disks.values().flatten() {
            flush_file_system_at(&node.backing_view)?;
        }
        flush_file_system_at(&self.root)
    }

    /// Fails if an engine has exited or the pair is no longer in sync, which would invalidate the
    /// measurement.
    pub fn check_engines_healthy(&mut self, configuration: BenchConfig) -> Result<()> {
        match configuration {
            BenchConfig::Fuse => self
                .fuse
                .as_mut()
                .map_or(Ok(()), MountedEngine::check_running),
            BenchConfig::Ours => self.pair.as_mut().map_or(Ok(()), Pair::check_in_sync),
            _ => self
                .other_pairs
                .iter_mut()
                .filter(|pair| pair.config.configuration == configuration)
                .try_for_each(Pair::check_in_sync),
        }
    }
}

fn flush_file_system_at(dir: &Path) -> Result<()> {
    rustix::fs::syncfs(fs::File::open(dir)?).context("cannot flush the file system")
}

impl Drop for Rig {
    fn drop(&mut self) {
        self.pair = None;
        self.other_pairs.clear();
        self.fuse = None;
        self.echo = None;
        self.disks.clear();
        restore_boot_id();
        if let Err(error) = fs::remove_dir_all(&self.root) {
            eprintln!("benches: failed to remove {}: {error}", self.root.display());
        }
    }
}

/// The configuration of one pair.
#[derive(Clone, Copy, Debug)]
pub struct PairConfig {
    /// The port on which `receive` listens on host B.
    pub port: u16,
    configuration: BenchConfig,
    ack: &'static str,
    /// The socket interface (io_uring or plain) that both engines must report using; `None` for the
    /// earlier binary given by `--before`.
    transport: Option<&'static str>,
    /// The names of the primary and the secondary.
    nodes: [&'static str; 2],
    /// The secondary's directory.
    replica: &'static str,
}

/// The replicated pair that benchmarks measure by default, with `ack = memory`.
pub const DEFAULT_PAIR: PairConfig = PairConfig {
    port: 7400,
    configuration: BenchConfig::Ours,
    ack: "memory",
    transport: Some("io_uring"),
    nodes: ["primary", "secondary"],
    replica: "ours-b",
};
const SOCKETS: PairConfig = PairConfig {
    port: 7403,
    configuration: BenchConfig::Sockets,
    transport: Some("plain"),
    nodes: ["sockets-primary", "sockets-secondary"],
    replica: "sockets-b",
    ..DEFAULT_PAIR
};
const BEFORE: PairConfig = PairConfig {
    port: 7402,
    configuration: BenchConfig::Before,
    transport: None,
    nodes: ["before-primary", "before-secondary"],
    replica: "before-b",
    ..DEFAULT_PAIR
};
const FSYNC: PairConfig = PairConfig {
    port: 7401,
    configuration: BenchConfig::Fsync,
    ack: "fsync",
    nodes: ["fsync-primary", "fsync-secondary"],
    replica: "fsync-b",
    ..DEFAULT_PAIR
};
const FSYNC_SOCKETS: PairConfig = PairConfig {
    port: 7405,
    configuration: BenchConfig::FsyncSockets,
    transport: Some("plain"),
    nodes: ["fsync-sockets-primary", "fsync-sockets-secondary"],
    replica: "fsync-sockets-b",
    ..FSYNC
};
const FSYNC_BEFORE: PairConfig = PairConfig {
    port: 7406,
    configuration: BenchConfig::FsyncBefore,
    transport: None,
    nodes: ["fsync-before-primary", "fsync-before-secondary"],
    replica: "fsync-before-b",
    ..FSYNC
};
const ASYNC: PairConfig = PairConfig {
    port: 7404,
    configuration: BenchConfig::Async,
    ack: "async",
    nodes: ["async-primary", "async-secondary"],
    replica: "async-b",
    ..DEFAULT_PAIR
};
const VOLUME: PairConfig = PairConfig {
    port: 7407,
    configuration: BenchConfig::Volume,
    nodes: ["volume-primary", "volume-secondary"],
    replica: "volume-b",
    ..FSYNC
};
const VOLUME_BEFORE: PairConfig = PairConfig {
    port: 7408,
    configuration: BenchConfig::VolumeBefore,
    nodes: ["volume-before-primary", "volume-before-secondary"],
    replica: "volume-before-b",
    ..FSYNC_BEFORE
};
const PAIRS: [PairConfig; 9] = [
    DEFAULT_PAIR,
    SOCKETS,
    BEFORE,
    FSYNC,
    FSYNC_SOCKETS,
    FSYNC_BEFORE,
    ASYNC,
    VOLUME,
    VOLUME_BEFORE,
];

impl PairConfig {
    fn find(configuration: BenchConfig) -> Result<PairConfig> {
        PAIRS
            .into_iter()
            .find(|config| config.configuration == configuration)
            .with_context(|| format!("the column {} has no replicated pair", configuration.name()))
    }

    /// Returns the names of the replicated directory on the primary and on the secondary.
    fn directory_names(&self) -> [String; 2] {
        [
            format!("{}-a", self.configuration.name()),
            self.replica.to_owned(),
        ]
    }

    /// Returns the names of the state directories of the primary and the secondary.
    fn state_names(&self) -> [String; 2] {
        self.nodes.map(|node| format!("{node}-state"))
    }

    /// Returns the nodes that have recovery points. The `before` configurations have none.
    fn point_holders(&self, rig: &Rig) -> Option<PointHolders> {
        rig.options().points.filter(|_| self.transport.is_some())
    }

    fn point_args(&self, rig: &Rig) -> Option<&'static str> {
        self.point_holders(rig).map(|_| "--recovery-points")
    }

    /// Returns the arguments that select the transport.
    fn transport_args(&self) -> impl Iterator<Item = &'static str> {
        self.transport
            .into_iter()
            .flat_map(|transport| ["--transport", transport])
    }
}

const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// A busy primary flushes its disk before it connects.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(900);
/// The timeout for a resync of very many files or very much data.
const RESYNC_TIMEOUT: Duration = Duration::from_secs(1800);

/// A pair counts as idle when it has fewer dirty objects than this. The limit allows for objects
/// that are still being written.
const IDLE_DIRTY_LIMIT: u64 = 64;
/// The timeout for the activity log to clear its dirty regions. It clears those of a resync at its
/// next checkpoint, and those of ordinary writes after eight checkpoints, 30 s apart.
const IDLE_TIMEOUT: Duration = Duration::from_secs(360);
/// The `statfs` type of a FUSE file system.
const FUSE_SUPER_MAGIC: rustix::fs::FsWord = 0x6573_5546;
/// The file that is written on the primary and then looked up on the secondary, to check that
/// replication works.
const PROBE_FILE: &str = ".bench-probe";

/// A running `understudy mount`.
pub struct MountedEngine {
    server: Option<Server>,
    dir: PathBuf,
}

/// A primary and its secondary.
pub struct Pair {
    /// The primary, on host A.
    pub primary: MountedEngine,
    /// The secondary, on host B.
    secondary: Option<Server>,
    config: PairConfig,
    /// The directory in which applications work. For a volume, it is the mount point.
    working_dir: PathBuf,
    replica: PathBuf,
    probes: u64,
}

impl MountedEngine {
    /// Mounts the FUSE layer without replication over the directory of the `fuse` configuration.
    pub fn start_unreplicated_mount(rig: &Rig) -> Result<MountedEngine> {
        let dir = rig.working_dir(BenchConfig::Fuse);
        let mut command = understudy_command(rig, "fuse");
        command.arg("mount").arg(&dir).arg("--passthrough");
        MountedEngine::start(rig, "the FUSE mount", command, "fuse", dir)
    }

    fn start(
        rig: &Rig,
        name: &str,
        mut command: Command,
        log: &str,
        dir: PathBuf,
    ) -> Result<MountedEngine> {
        let log = rig.log_path(log);
        let server = rig
            .hosts()
            .a
            .run_in_namespace(|| Server::start(name, &mut command, log, Signal::TERM))?;
        let mounted = MountedEngine {
            server: Some(server),
            dir,
        };
        mounted
            .server()
            .wait_for_line("`ready`", READY_TIMEOUT, is_ready_line)?;
        let kind = rustix::fs::statfs(&mounted.dir)
            .with_context(|| format!("{name}: statfs of its directory failed"))?
            .f_type;
        ensure!(
            kind == FUSE_SUPER_MAGIC,
            "{name} reported `ready`, but its directory is not a FUSE mount (type {kind:#x})"
        );
        Ok(mounted)
    }

    fn server(&self) -> &Server {
        self.server
            .as_ref()
            .expect("the server is taken only on drop")
    }

    /// Returns the engine's PID.
    pub fn pid(&self) -> u32 {
        self.server().pid()
    }

    /// Fails if the engine has exited.
    pub fn check_running(&mut self) -> Result<()> {
        self.server
            .as_mut()
            .expect("the server is taken only on drop")
            .ensure_running()
    }
}

impl Drop for MountedEngine {
    fn drop(&mut self) {
        self.server = None;
        // Remove the mount, which is left behind only if the engine had to be killed. Errors are
        // ignored.
        if is_mount_point(&self.dir) {
            let _ = rustix::mount::unmount(&self.dir, UnmountFlags::DETACH);
        }
    }
}

impl Pair {
    /// Starts both engines with an encrypted connection and waits until they are in sync.
    pub fn start(rig: &Rig, config: PairConfig) -> Result<Pair> {
        let key = rig.path_in_benchmark_dir("key");
        if !key.exists() {
            run_and_capture_stdout(
                understudy_command(rig, config.nodes[0])
                    .arg("keygen")
                    .arg(&key),
            )?;
        }
        let secondary = start_secondary(rig, &key, config)?;
        let primary = Pair::start_primary(rig, config, &[])?;
        let pair = Pair::new(rig, config, primary, Some(secondary));
        pair.wait_in_sync()?;
        pair.ensure_configured_transport_is_used(rig)?;
        Ok(pair)
    }

    fn new(
        rig: &Rig,
        config: PairConfig,
        primary: MountedEngine,
        secondary: Option<Server>,
    ) -> Pair {
        Pair {
            primary,
            secondary,
            config,
            working_dir: rig.working_dir(config.configuration),
            replica: rig.path_in_benchmark_dir(config.replica),
            probes: 0,
        }
    }

    /// Fails if an engine has fallen back to another transport than its configuration specifies.
    fn ensure_configured_transport_is_used(&self, rig: &Rig) -> Result<()> {
        let Some(expected) = self.config.transport else {
            return Ok(());
        };
        for node in self.config.nodes {
            let status = query_status(rig, node)?;
            let transport = status
                .pointer("/transport")
                .or_else(|| status.pointer("/modules/0/transport"));
            ensure!(
                transport.is_some_and(|transport| transport["name"] == expected),
                "{node} does not use the {expected} transport: {status}"
            );
        }
        Ok(())
    }

    /// Starts the primary and waits until its directory is mounted.
    fn start_primary(rig: &Rig, config: PairConfig, options: &[&str]) -> Result<MountedEngine> {
        let dir = rig.path_in_benchmark_dir(&config.directory_names()[0]);
        let mut command = understudy_command(rig, config.nodes[0]);
        command.arg("mount").arg(&dir).arg("--to").arg(
            rig.hosts()
                .b
                .socket_addr(rig.port_via_latency_relay_if_enabled(config.port))
                .to_string(),
        );
        command
            .arg("--key")
            .arg(rig.path_in_benchmark_dir("key"))
            .args(["--name", "bench", "--ack", config.ack, "--json"])
            .args(options)
            .args(config.point_args(rig))
            .args(config.transport_args());
        if config.configuration.is_volume() {
            command
                .args([
                    "--volume",
                    &format!("{}GiB", rig.needs.volume_size_gib()),
                    "--filesystem",
                    "ext4",
                    "--mount-point",
                ])
                .arg(rig.working_dir(config.configuration));
        }
        if rig.cpu_tuning_mode() == Regime::LowLatency {
            command.arg("--low-latency");
        }
        MountedEngine::start(rig, "the primary", command, config.nodes[0], dir)
    }

    /// Empties the secondary's directory and state, so that the next start copies everything. The
    /// pair must not be running.
    pub fn reset_replica(rig: &Rig) -> Result<()> {
        for name in [DEFAULT_PAIR.replica, "secondary-state"] {
            let path = rig.path_in_benchmark_dir(name);
            if path.exists() {
                fs::remove_dir_all(&path)?;
            }
        }
        Ok(fs::create_dir(
            rig.path_in_benchmark_dir(DEFAULT_PAIR.replica),
        )?)
    }

    /// Makes the points that `--points` requests, after which every old block must be saved again.
    pub fn make_points(&self, rig: &Rig) -> Result<()> {
        let holders = match self.config.point_holders(rig) {
            None => return Ok(()),
            Some(PointHolders::Secondary) => &self.config.nodes[1..],
            Some(PointHolders::Both) => &self.config.nodes[..],
        };
        let request = json!({ "cause": "request" });
        for node in holders {
            let run = rig.path_in_benchmark_dir(&format!("{node}-run"));
            send_control_request(&run, "bench", "make-point", &request, READY_TIMEOUT)
                .map_err(anyhow::Error::msg)?;
        }
        Ok(())
    }

    /// Fails if a node has given its points up, and has therefore stopped paying for them.
    pub fn check_points(&self, rig: &Rig) -> Result<()> {
        if self.config.point_holders(rig).is_none() {
            return Ok(());
        }
        for node in self.config.nodes {
            let run = rig.path_in_benchmark_dir(&format!("{node}-run"));
            let list =
                send_control_request(&run, "bench", "list-points", &json!({}), READY_TIMEOUT)
                    .map_err(anyhow::Error::msg)?;
            ensure!(list["loss"].is_null(), "{node} has lost points: {list}");
        }
        Ok(())
    }

    /// Returns the PID of the secondary's engine.
    pub fn secondary_pid(&self) -> Result<u32> {
        Ok(self
            .secondary
            .as_ref()
            .context("the secondary is not running")?
            .pid())
    }

    /// Returns the CPU time that the primary's and the secondary's engine have used, in seconds.
    pub fn read_cpu_seconds(&self) -> Result<[f64; 2]> {
        Ok([
            process::read_cpu_seconds(self.primary.pid())?,
            process::read_cpu_seconds(self.secondary_pid()?)?,
        ])
    }

    /// Returns the peak memory use of the primary and the secondary, in MB.
    pub fn read_peak_memory(&self) -> Result<[f64; 2]> {
        Ok([
            process::read_memory_usage(self.primary.pid())?.peak,
            process::read_memory_usage(self.secondary_pid()?)?.peak,
        ])
    }

    /// Kills the secondary and waits until the primary is degraded.
    pub fn kill_secondary(&mut self) -> Result<()> {
        self.secondary
            .take()
            .context("the secondary has already been stopped")?
            .kill()?;
        self.primary
            .server()
            .wait_for_line("state ALONE", READY_TIMEOUT, |line| {
                line_reports_state(line, "ALONE")
            })
    }

    /// Stops the secondary cleanly and waits until the primary is degraded.
    pub fn stop_secondary(&mut self) -> Result<()> {
        drop(
            self.secondary
                .take()
                .context("the secondary has already been stopped")?,
        );
        self.primary
            .server()
            .wait_for_line("state ALONE", READY_TIMEOUT, |line| {
                line_reports_state(line, "ALONE")
            })
    }

    /// Restarts the secondary. Returns the time from the connection until the pair is in sync.
    pub fn restart_secondary(&mut self, rig: &Rig) -> Result<Duration> {
        self.start_resync(rig)?;
        let start = Instant::now();
        self.wait_in_sync()?;
        Ok(start.elapsed())
    }

    /// Like [`Pair::restart_secondary`], but measures from the start of the process.
    pub fn measure_return_of_secondary(&mut self, rig: &Rig) -> Result<Duration> {
        let start = Instant::now();
        self.restart_secondary(rig).map(|_| start.elapsed())
    }

    /// Restarts the secondary and waits until the resync has started.
    pub fn start_resync(&mut self, rig: &Rig) -> Result<()> {
        self.secondary = Some(start_secondary(
            rig,
            &rig.path_in_benchmark_dir("key"),
            self.config,
        )?);
        let server = self.primary.server();
        server.wait_for_line("resync", CONNECT_TIMEOUT, |line| {
            json_field(line, "reason_code").is_some_and(|code| code == "resync")
        })
    }

    /// Waits until the resync has finished.
    pub fn wait_in_sync(&self) -> Result<()> {
        self.primary
            .server()
            .wait_for_line("state PRIM (in sync)", RESYNC_TIMEOUT, |line| {
                line_reports_state(line, "PRIM")
            })
    }

    /// Returns true if the primary has printed the state `PRIM` (in sync) since its output was last
    /// read. Consumes that output.
    pub fn is_in_sync(&self) -> bool {
        self.primary
            .server()
            .take_new_lines()
            .iter()
            .any(|line| line_reports_state(line, "PRIM"))
    }

    /// Kills the degraded primary, calls `reboot`, and starts the secondary and then the primary.
    /// Returns the time from the primary's start until the pair is in sync, including the recovery
    /// of the activity log.
    pub fn crash_and_restart_primary(
        self,
        rig: &Rig,
        reboot: impl FnOnce() -> Result<()>,
    ) -> Result<(Pair, Duration)> {
        let Pair {
            mut primary,
            secondary,
            config,
            working_dir,
            replica,
            probes,
        } = self;
        drop(secondary);
        primary
            .server
            .take()
            .context("the primary has already exited")?
            .kill()?;
        drop(primary);
        reboot()?;
        let secondary = start_secondary(rig, &rig.path_in_benchmark_dir("key"), config)?;
        let start = Instant::now();
        let primary = Pair::start_primary(rig, config, &[])?;
        let pair = Pair {
            primary,
            secondary: Some(secondary),
            config,
            working_dir,
            replica,
            probes,
        };
        pair.wait_in_sync()?;
        Ok((pair, start.elapsed()))
    }

    /// Waits until the activity log has almost no dirty regions, as in a pair that has been in sync
    /// for a while.
    pub fn wait_until_few_dirty_regions(&self, rig: &Rig) -> Result<()> {
        let deadline = Instant::now() + IDLE_TIMEOUT;
        loop {
            let output =
                run_and_capture_stdout(understudy_command(rig, self.config.nodes[0]).args([
                    "resync",
                    "bench",
                    "--estimate",
                    "--json",
                ]))?;
            let estimate: Value = serde_json::from_str(&output)
                .with_context(|| format!("cannot parse the resync estimate: {output}"))?;
            let count = |field: &str| estimate[field].as_u64().unwrap_or(u64::MAX);
            if estimate["everything"] == false
                && count("directories") + count("files") + count("attributes") < IDLE_DIRTY_LIMIT
            {
                return Ok(());
            }
            ensure!(
                Instant::now() < deadline,
                "timed out waiting for dirty regions to clear: {estimate}"
            );
            // The engine offers no event to wait for.
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Returns the counters from the primary's status.
    pub fn query_counters(&self, rig: &Rig) -> Result<Value> {
        let status = query_status(rig, self.config.nodes[0])?;
        let counters = status
            .pointer("/counters")
            .or_else(|| status.pointer("/modules/0/counters"));
        counters
            .cloned()
            .with_context(|| format!("status has no counters: {status}"))
    }

    /// Runs `understudy COMMAND` for this pair on the primary, and fails unless it succeeds.
    pub fn run_command(&self, rig: &Rig, command: &str) -> Result<()> {
        run_and_capture_stdout(
            understudy_command(rig, self.config.nodes[0]).args([command, "bench", "--json"]),
        )
        .map(drop)
    }

    /// Fails if an engine has exited or the primary has become degraded.
    pub fn check_in_sync(&mut self) -> Result<()> {
        self.primary.check_running()?;
        self.secondary
            .as_mut()
            .context("the secondary is not running")?
            .ensure_running()?;
        let degraded_line = self
            .primary
            .server()
            .take_new_lines()
            .into_iter()
            .find(|line| line_reports_state(line, "ALONE"));
        if let Some(line) = degraded_line {
            bail!("the pair lost sync during the measurement: {line}");
        }
        self.check_write_reaches_secondary()
    }

    /// Checks that a completed write is on the secondary. A pair that does not replicate would
    /// produce misleadingly good results.
    fn check_write_reaches_secondary(&mut self) -> Result<()> {
        self.probes += 1;
        let text = self.probes.to_string();
        if self.config.configuration.is_volume() {
            return self.check_volume_write_reaches_secondary(&text);
        }
        let mut file = fs::File::create(self.primary.dir.join(PROBE_FILE))?;
        file.write_all(text.as_bytes())?;
        if self.config.ack == FSYNC.ack {
            file.sync_data()?;
        }
        if self.config.ack == ASYNC.ack {
            // With `ack = async`, allow for the maximum replication lag.
            std::thread::sleep(Duration::from_secs(1));
        }
        let found = fs::read_to_string(self.replica.join(PROBE_FILE))
            .context("the secondary lacks a file that was written")?;
        ensure!(
            found == text,
            "the secondary has `{found}` where `{text}` was written"
        );
        Ok(())
    }

    /// Flushes `text` to a file in the volume, and reads its block from the secondary's image.
    fn check_volume_write_reaches_secondary(&self, text: &str) -> Result<()> {
        let path = self.working_dir.join(PROBE_FILE);
        fs::write(&path, text)?;
        fs::File::open(&path)?.sync_data()?;
        let extents =
            run_and_capture_stdout(Command::new("filefrag").args(["-e", "-b1024"]).arg(&path))?;
        // The first extent is listed as `0: LOGICAL..LOGICAL: PHYSICAL..PHYSICAL: ...`.
        let block: u64 = extents
            .lines()
            .find(|line| line.trim_start().starts_with("0:"))
            .and_then(|line| {
                line.split(':')
                    .nth(2)?
                    .split_once("..")?
                    .0
                    .trim()
                    .parse()
                    .ok()
            })
            .with_context(|| format!("cannot parse the output of filefrag: {extents}"))?;
        let mut found = vec![0; text.len()];
        fs::File::open(self.replica.join("image"))?.read_exact_at(&mut found, block * 1024)?;
        ensure!(
            found == text.as_bytes(),
            "the secondary's image lacks a flushed write"
        );
        Ok(())
    }
}

/// Returns the output of `understudy status --json` on `node`.
fn query_status(rig: &Rig, node: &str) -> Result<Value> {
    let output =
        run_and_capture_stdout(understudy_command(rig, node).args(["status", "bench", "--json"]))?;
    serde_json::from_str(&output).with_context(|| format!("cannot parse the status: {output}"))
}

fn start_secondary(rig: &Rig, key: &Path, config: PairConfig) -> Result<Server> {
    let mut command = understudy_command(rig, config.nodes[1]);
    command
        .arg("receive")
        .arg(rig.path_in_benchmark_dir(config.replica))
        .arg("--listen")
        .arg(rig.hosts().b.socket_addr(config.port).to_string());
    command
        .arg("--key")
        .arg(key)
        .args(["--name", "bench", "--json"])
        .args(config.point_args(rig))
        .args(config.transport_args());
    let log = rig.log_path(config.nodes[1]);
    let server = rig
        .hosts()
        .b
        .run_in_namespace(|| Server::start("the secondary", &mut command, log, Signal::TERM))?;
    server.wait_for_line("`ready`", READY_TIMEOUT, is_ready_line)?;
    Ok(server)
}

/// Returns a command for the binary with the configuration, state and run directories of `node`,
/// because both nodes run on this machine.
fn understudy_command(rig: &Rig, node: &str) -> Command {
    let before_binary = rig.settings.options.before.as_deref().filter(|_| {
        [BEFORE, FSYNC_BEFORE, VOLUME_BEFORE]
            .iter()
            .any(|pair| pair.nodes.contains(&node))
    });
    let mut command = Command::new(before_binary.unwrap_or(rig.binary()));
    for option in ["config", "state", "run"] {
        command
            .arg(format!("--{option}"))
            .arg(rig.path_in_benchmark_dir(&format!("{node}-{option}")));
    }
    command
}

fn is_ready_line(line: &str) -> bool {
    line == "ready" || json_field(line, "event").is_some_and(|event| event == "ready")
}

fn line_reports_state(line: &str, state: &str) -> bool {
    json_field(line, "state").is_some_and(|value| value == state)
}

fn json_field(line: &str, field: &str) -> Option<String> {
    let value: Value = serde_json::from_str(line).ok()?;
    Some(value.get(field)?.as_str()?.to_owned())
}

fn is_mount_point(dir: &Path) -> bool {
    use std::os::unix::fs::MetadataExt;
    // `stat` fails on a dead FUSE mount, which counts as a mount point.
    let Ok(metadata) = std::fs::metadata(dir) else {
        return true;
    };
    dir.parent()
        .and_then(|parent| std::fs::metadata(parent).ok())
        .is_some_and(|parent_metadata| parent_metadata.dev() != metadata.dev())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_ready_and_state_lines() {
        let state =
            r#"{"schema":1,"event":"state","state":"PRIM","data":"uptodate","reason":"in sync"}"#;
        assert!(
            is_ready_line("ready")
                && is_ready_line(r#"{"schema":1,"event":"ready","time":"x"}"#)
                && !is_ready_line(state)
        );
        assert!(
            line_reports_state(state, "PRIM")
                && !line_reports_state(state, "ALONE")
                && !line_reports_state("noise", "PRIM")
        );
    }
}
