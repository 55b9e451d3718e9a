//! Two nodes with their disks and a witness, and the operations that faults are made of.
//!
//! Nodes are identified by their index in [`Site::nodes`]. Methods that return an `Option` return
//! `None` if they do not apply in the current state. As an operator, the rig uses only documented
//! commands, and never `--accept` after the first start.

mod partial;

use super::check::{AckMode, Impact};
use super::fault::{DataDisk, Process, Role, StopScope};
use super::loop_disk::{Freeze, LoopDisk};
use super::record::list_entries_with_prefix;
use super::schedule::Transition;
use crate::cluster::{MODULE, PORT, Setup, Site};
use crate::engine::poll_until_some;
use crate::hosts::{Host, send_signal};
use crate::lab::Lab;
use crate::slow_disk::Profile;
use rustix::process::Signal;
use serde_json::{Value, json};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const DATA_DISK_MEGABYTES: u64 = 128;
const STATE_DISK_MEGABYTES: u64 = 32;
/// The size of the state disk if it also holds the volumes that commands add and remove.
const LARGE_STATE_DISK_MEGABYTES: u64 = 256;
/// The name and the initial size in MiB of the volume that holds records.
pub const VOLUME: (&str, u64) = ("records", 32);
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// Limit for a command that an active fault may block. The schedule continues afterwards.
const COMMAND_TIMEOUT: &str = "5s";
const WITNESS_PORT: u16 = 7409;

/// Packets that the hub can drop.
#[derive(Clone, Copy, Debug)]
pub enum Traffic {
    /// Everything from one node to the other.
    ToPeer { from: usize },
    /// One transport protocol between the nodes, in both directions.
    PeerProtocol(&'static str),
    /// Everything between a node and the witness or the tiebreaker.
    Witness { node: usize },
    /// The requests of a node to the witness.
    ToWitness { node: usize },
    /// The replies of the witness to a node.
    FromWitness { node: usize },
    /// The replies of a node's application, until that node reboots.
    ToClient { node: usize },
    /// The requests to a node's application, until that node reboots.
    FromClient { node: usize },
}

/// The module's status on both daemons; `Null` for a daemon that does not respond.
#[derive(Clone, Debug)]
pub struct Status(pub [Value; 2]);

impl Status {
    /// Returns the primary if both nodes report that they are in sync.
    pub fn synchronised_primary(&self) -> Option<usize> {
        (0..2)
            .find(|&node| self.0[node]["phase"] == "Prim" && self.0[1 - node]["phase"] == "Second")
    }

    /// Returns the transition that is in progress, if any.
    pub fn role_change_or_resync_in_progress(&self) -> Option<Transition> {
        let node_transition = |module: &Value| match module["phase"].as_str()? {
            "SwitchoverStop" | "SwitchoverDrain" | "SwitchoverOffer" => Some(Transition::Handover),
            "AwaitingGrant" | "Promoting" | "Starting" => Some(Transition::Takeover),
            "Joining" if module["session"] == true => Some(Transition::Resync),
            _ => None,
        };
        self.0.iter().filter_map(node_transition).max()
    }
}

impl std::fmt::Display for Status {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [a, b] = self.0.each_ref().map(|module| {
            let field = |key: &str| module[key].as_str().unwrap_or("-");
            ["phase", "data", "reason_code"].map(field).join("/")
        });
        write!(f, "a {a}, b {b}")
    }
}

/// The target of a pause (SIGSTOP) on a node. Only one pause per node is allowed at a time, because
/// ending a pause resumes every process of the host.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Paused {
    Process(Process),
    Host,
}

/// The disks of one node, and the state that faults have left it in.
struct Machine {
    data_disks: Vec<LoopDisk>,
    state_disk: LoopDisk,
    is_up: bool,
    has_daemon: bool,
    paused: Option<Paused>,
    /// Indexes of the data disks that must be remounted.
    failed_disks: Vec<usize>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum WitnessState {
    Running,
    Paused,
    Down,
}

/// The kind of storage that the module uses.
#[derive(Clone, Copy, Debug, Default)]
pub struct Storage {
    /// The speed of the data disks. With `None`, they have no latency.
    pub profile: Option<Profile>,
    /// True if the application's last directory is a volume.
    pub has_volume: bool,
    /// True if the directories are going to be converted to volumes.
    pub has_conversions: bool,
}

pub struct Rig {
    /// The frozen disk of each node. This field precedes `site` so that it is dropped first: a
    /// power-off waits for the processes that are blocked on a frozen disk.
    freezes: [Option<Freeze>; 2],
    /// A host outside the cluster and the name of its interface, once a fault has needed it.
    unrelated_host: Option<(Host, String)>,
    pub site: Site,
    /// The node that [`Role::Primary`] refers to.
    pub primary: usize,
    machines: [Machine; 2],
    witness: WitnessState,
    /// The number of active partitions.
    partitions: usize,
    /// The mount point of the volume whose image is in the last directory, if there is one.
    volume_mount: Option<PathBuf>,
    /// With conversions, the number of directories that are not volumes yet.
    /// The last is converted first.
    pub unconverted: Option<usize>,
}

impl Rig {
    /// Creates the cluster and promotes node 0. It does not wait for the initial sync.
    pub fn start(lab: &Arc<Lab>, ack: AckMode, directories: usize, has_witness: bool) -> Rig {
        Rig::start_with_setup(lab, ack, directories, has_witness, Setup::default())
    }

    /// Like [`Rig::start`], but takes the remaining settings from `base`.
    pub fn start_with_setup(
        lab: &Arc<Lab>,
        ack: AckMode,
        directories: usize,
        has_witness: bool,
        base: Setup,
    ) -> Rig {
        Rig::start_on_disks(lab, ack, directories, has_witness, base, Storage::default())
    }

    /// Like [`Rig::start_with_setup`], with other `storage`.
    pub fn start_on_disks(
        lab: &Arc<Lab>,
        ack: AckMode,
        directories: usize,
        has_witness: bool,
        base: Setup,
        storage: Storage,
    ) -> Rig {
        let setup = Setup {
            witness: has_witness,
            ack: ack.as_str(),
            application: "records",
            directories,
            // Without a limit, a resync would end before a fault could be injected into it.
            resync_max_rate: Some("512KiB/s"),
            ..base
        };
        let mut site = Site::create_without_starting(lab, setup);
        let volume_mount = storage
            .has_volume
            .then(|| replace_last_directory_by_volume(&mut site, lab));
        let state_megabytes = if storage.has_volume {
            LARGE_STATE_DISK_MEGABYTES
        } else {
            STATE_DISK_MEGABYTES
        };
        let machines = site.nodes.each_ref().map(|node| {
            let create_data_disk = |index| {
                let mount_point = node.host.dir.join(format!("disk{index}"));
                match storage.profile {
                    Some(profile) => LoopDisk::create_slow(mount_point, profile),
                    None => LoopDisk::create(mount_point, DATA_DISK_MEGABYTES),
                }
            };
            Machine {
                data_disks: (0..directories).map(create_data_disk).collect(),
                state_disk: LoopDisk::create(node.host.dir.join("state"), state_megabytes),
                is_up: false,
                has_daemon: false,
                paused: None,
                failed_disks: Vec::new(),
            }
        });
        let mut rig = Rig {
            freezes: [None, None],
            unrelated_host: None,
            site,
            primary: 0,
            partitions: 0,
            volume_mount,
            unconverted: storage.has_conversions.then_some(directories),
            machines,
            witness: if has_witness {
                WitnessState::Running
            } else {
                WitnessState::Down
            },
        };
        (0..2).for_each(|node| rig.mount_disks_and_start_daemon(node));
        rig.site.nodes[0].run_cli(["promote", MODULE, "--accept", "first"]);
        // Enable automatic failover. It is on by default except with `ack = "async"`, where no
        // takeover would happen otherwise.
        rig.site.nodes[0].run_cli(["failover", "on", MODULE]);
        rig
    }

    /// Returns the index of the node that had `role` when the round began.
    pub fn node_with_role(&self, role: Role) -> usize {
        match role {
            Role::Primary => self.primary,
            Role::Secondary => 1 - self.primary,
        }
    }

    pub fn is_up(&self, node: usize) -> bool {
        self.machines[node].is_up
    }

    /// Queries both daemons.
    pub fn query_status(&self) -> Status {
        Status([0, 1].map(|node| {
            if !self.is_daemon_responsive(node) {
                return Value::Null;
            }
            self.site.nodes[node]
                .send_daemon_request_with_timeout(
                    "status",
                    &json!({ "module": MODULE }),
                    STATUS_TIMEOUT,
                )
                // A node that the module has left lists none.
                .map_or(Value::Null, |status| status["modules"][0].clone())
        }))
    }

    /// Returns true if the daemon of `node` is running and not paused.
    pub fn is_daemon_responsive(&self, node: usize) -> bool {
        let machine = &self.machines[node];
        machine.has_daemon
            && !matches!(
                machine.paused,
                Some(Paused::Host | Paused::Process(Process::Daemon(_)))
            )
    }

    /// Returns the node's replicated directories as they are on disk, bypassing the product.
    pub fn replica_paths(&self, node: usize) -> Vec<PathBuf> {
        let host = &self.site.nodes[node].host;
        let locate = |(index, disk): (usize, &LoopDisk)| {
            let name = if self.is_converted(index) {
                "image"
            } else {
                "data"
            };
            host.path_from_test_process(&disk.mount_point().join(name))
        };
        self.machines[node]
            .data_disks
            .iter()
            .enumerate()
            .map(locate)
            .collect()
    }

    fn is_converted(&self, directory: usize) -> bool {
        self.unconverted.is_some_and(|count| directory >= count)
    }

    /// Returns the directory for the image of a converted directory, which is on the same disk.
    pub fn image_directory(&self, directory: usize) -> PathBuf {
        self.site.nodes[0].data[directory].with_extension("image")
    }

    /// Returns the application's directories as the nodes see them.
    pub fn list_application_directories(&self) -> Vec<PathBuf> {
        let mut paths = self.site.nodes[0].data.clone();
        if let Some((last, mount)) = paths.last_mut().zip(self.volume_mount.as_ref()) {
            last.clone_from(mount);
        }
        paths
    }

    /// Returns the directories in which the application on `node` stores its records.
    pub fn record_paths(&self, node: usize) -> Vec<PathBuf> {
        let mut paths = self.replica_paths(node);
        if let Some((last, mount)) = paths.last_mut().zip(self.volume_mount.as_ref()) {
            *last = self.site.nodes[node].host.path_from_test_process(mount);
        }
        let node = &self.site.nodes[node];
        for index in (0..paths.len()).filter(|&index| self.is_converted(index)) {
            paths[index] = node.host.path_from_test_process(&node.data[index]);
        }
        paths
    }

    /// Returns the directories of the node's complete conflict copies (see
    /// `docs/internals/formats.md`).
    pub fn list_conflict_copies(&self, node: usize) -> Vec<PathBuf> {
        self.replica_paths(node)
            .iter()
            .flat_map(|replica| {
                list_entries_with_prefix(&replica.join(".understudy/conflicts"), "")
            })
            .filter(|copy| copy.join("manifest.json").exists())
            .collect()
    }

    /// Appends the module's logs, which do not survive a boot, to files in the lab's directory.
    fn save_logs(&self, node: usize) {
        let node = &self.site.nodes[node];
        let saved = format!("{}-earlier-boots.log", node.name);
        for log in list_entries_with_prefix(&node.host.dir.join("run"), MODULE) {
            if log.extension().is_some_and(|extension| extension == "log") {
                let mut options = File::options();
                options.create(true).append(true);
                let copied = options
                    .open(node.host.dir.with_file_name(&saved))
                    .and_then(|mut to| io::copy(&mut File::open(&log)?, &mut to));
                copied.expect("save a log");
            }
        }
    }
}

/// Operations that kill, pause and restart processes.
impl Rig {
    /// Returns the node and the PID of a process that runs on a node.
    pub fn find_process(&self, process: Process) -> Option<(usize, i32)> {
        let (nodes, argument) = match process {
            Process::Daemon(role) => (vec![self.node_with_role(role)], " daemon "),
            Process::Engine(role) => (vec![self.node_with_role(role)], " engine "),
            Process::Application => (vec![self.primary, 1 - self.primary], " records "),
            Process::Witness => return None,
        };
        let mut running = nodes.into_iter().filter(|&node| self.is_up(node));
        running.find_map(|node| {
            let pid = self.site.nodes[node]
                .host
                .find_process(|line| line.contains(argument))?;
            Some((node, pid))
        })
    }

    pub fn kill_daemon(&mut self, node: usize) -> Option<()> {
        // The parent of a paused daemon is stopped too, and would not reap the killed daemon.
        self.is_daemon_responsive(node).then(|| {
            self.site.nodes[node].kill_daemon();
            self.machines[node].has_daemon = false;
        })
    }

    /// Starts the daemon unless it is running or the node is off.
    pub fn start_daemon(&mut self, node: usize) {
        if self.is_up(node) && !self.machines[node].has_daemon {
            self.site.nodes[node].start_daemon();
            self.machines[node].has_daemon = true;
        }
    }

    pub fn kill_witness(&mut self) -> Option<()> {
        (self.witness == WitnessState::Running).then(|| {
            self.site.kill_witness();
            self.witness = WitnessState::Down;
        })
    }

    pub fn start_witness(&mut self) {
        self.site.start_witness();
        self.witness = WitnessState::Running;
    }

    pub fn pause_process(&mut self, process: Process) -> Option<()> {
        if process == Process::Witness {
            return (self.witness == WitnessState::Running).then(|| {
                self.site.hub.inner.pause();
                self.witness = WitnessState::Paused;
            });
        }
        let (node, pid) = self.find_process(process)?;
        self.machines[node].paused.is_none().then(|| {
            self.site.nodes[node].host.inner.pause_process(pid);
            self.machines[node].paused = Some(Paused::Process(process));
        })
    }

    pub fn resume_process(&mut self, process: Process) {
        if process == Process::Witness {
            self.site.hub.inner.resume();
            self.witness = WitnessState::Running;
        }
        for node in 0..2 {
            if self.machines[node].paused == Some(Paused::Process(process)) {
                self.resume_host(node);
            }
        }
    }

    pub fn pause_host(&mut self, node: usize) -> Option<()> {
        self.machines[node].paused.is_none().then(|| {
            self.site.nodes[node].freeze();
            self.machines[node].paused = Some(Paused::Host);
        })
    }

    pub fn resume_host(&mut self, node: usize) {
        if self.machines[node].paused.take().is_some() {
            self.site.nodes[node].thaw();
        }
    }
}

/// Operations that cut the power, shut nodes down and boot them.
impl Rig {
    /// Cuts the power of `nodes`. They are stopped and unplugged before their disks fail, so that
    /// no process can react to the errors.
    pub fn cut_power(&mut self, nodes: &[usize]) {
        for &node in nodes {
            self.site.nodes[node].freeze();
        }
        for &node in nodes {
            self.site.set_links_up(node, false);
        }
        self.thaw_disks(nodes);
        for &node in nodes {
            let (machine, host) = (&self.machines[node], &self.site.nodes[node].host);
            for (index, disk) in machine.data_disks.iter().enumerate() {
                if !machine.failed_disks.contains(&index) {
                    disk.force_fs_shutdown(host);
                }
            }
            machine.state_disk.force_fs_shutdown(host);
            self.power_off(node);
        }
    }

    /// Shuts the node down as its service manager would. If `understudy shutdown` does not
    /// succeed in time, the processes are killed. The disks are still flushed, but the product
    /// cannot distinguish that from a power cut, so it is reported as a cache loss.
    pub fn shut_down_node(&mut self, node: usize) -> Option<Impact> {
        if !self.machines[node].has_daemon || self.machines[node].paused.is_some() {
            return None;
        }
        let is_clean = self.run_operator_command(node, &["shutdown", "--timeout", COMMAND_TIMEOUT]);
        self.power_off(node);
        Some(if is_clean {
            Impact::Orderly
        } else {
            Impact::CacheLoss
        })
    }

    /// Kills all processes. The kernel then unmounts the disks, flushing those that still work.
    fn power_off(&mut self, node: usize) {
        self.save_logs(node);
        self.site.power_off(node);
        let machine = &mut self.machines[node];
        (machine.is_up, machine.has_daemon, machine.paused) = (false, false, None);
        machine.failed_disks.clear();
    }

    /// Boots the node unless it is running.
    pub fn boot(&mut self, node: usize) {
        if !self.is_up(node) {
            self.site.boot(node);
            self.mount_disks_and_start_daemon(node);
        }
    }

    /// Boots a node that is off, without the disk of directory `missing` and without starting its
    /// daemon. [`Rig::mount_data_disk`] brings the disk back.
    pub fn boot_without_disk(&mut self, node: usize, missing: usize) {
        self.site.boot(node);
        self.mount_disks(node, Some(missing));
    }

    fn mount_disks_and_start_daemon(&mut self, node: usize) {
        self.mount_disks(node, None);
        self.start_daemon(node);
    }

    /// Gives a new host its boot ID and mounts its disks, except that of directory `missing`.
    fn mount_disks(&mut self, node: usize, missing: Option<usize>) {
        let host = &self.site.nodes[node].host;
        let boot_id = host.dir.join("boot_id");
        let random = fs::read("/proc/sys/kernel/random/uuid").expect("generate a boot ID");
        fs::write(&boot_id, random).expect("write the boot ID");
        let target = Path::new("/proc/sys/kernel/random/boot_id");
        host.run([Path::new("mount"), Path::new("--bind"), &boot_id, target]);
        self.machines[node].state_disk.mount(host);
        if self.volume_mount.is_some() || self.unconverted.is_some() {
            self.site.nodes[node].isolate_device_nodes();
        }
        for directory in 0..self.machines[node].data_disks.len() {
            if missing != Some(directory) {
                self.mount_data_disk(node, directory);
            }
        }
        self.machines[node].is_up = true;
    }
}

/// Operations that fill, fail and repair disks.
impl Rig {
    /// Returns the disk of one of the node's replicated directories.
    pub fn data_disk(&self, node: usize, directory: usize) -> &LoopDisk {
        &self.machines[node].data_disks[directory]
    }

    /// Mounts the disk of a replicated directory, which must not be mounted yet.
    pub fn mount_data_disk(&self, node: usize, directory: usize) {
        let disk = &self.machines[node].data_disks[directory];
        let node = &self.site.nodes[node];
        disk.mount(&node.host);
        let bind = |name: &str, target: &Path| {
            let source = disk.mount_point().join(name);
            if fs::create_dir(node.host.path_from_test_process(&source)).is_ok() {
                node.host.run([Path::new("sync"), Path::new("-f"), &source]);
            }
            node.host
                .run([Path::new("mount"), Path::new("--bind"), &source, target]);
        };
        bind("data", &node.data[directory]);
        if self.unconverted.is_some() {
            let target = self.image_directory(directory);
            fs::create_dir_all(&target).expect("create a mount point");
            bind("image", &target);
        }
    }

    /// Returns the node and the disk, if the disk is mounted and has not failed.
    fn find_working_disk(&self, disk: DataDisk) -> Option<(usize, &LoopDisk)> {
        let node = self.node_with_role(disk.node);
        let machine = &self.machines[node];
        (machine.is_up && !machine.failed_disks.contains(&disk.directory))
            .then(|| (node, &machine.data_disks[disk.directory]))
    }

    pub fn fill_disk(&self, disk: DataDisk) -> Option<()> {
        let (node, device) = self.find_working_disk(disk)?;
        device.fill_free_space(&self.site.nodes[node].host);
        Some(())
    }

    pub fn free_disk_space(&self, disk: DataDisk) {
        if let Some((node, device)) = self.find_working_disk(disk) {
            device.remove_filler_file(&self.site.nodes[node].host);
        }
    }

    pub fn shut_down_disk(&mut self, disk: DataDisk) -> Option<()> {
        let (node, device) = self.find_working_disk(disk)?;
        let host = &self.site.nodes[node].host;
        with_engines_paused(host, || device.force_fs_shutdown(host));
        self.machines[node].failed_disks.push(disk.directory);
        Some(())
    }

    pub fn make_disk_read_only(&mut self, disk: DataDisk) -> Option<()> {
        let (node, device) = self.find_working_disk(disk)?;
        with_engines_paused(&self.site.nodes[node].host, || device.make_read_only());
        self.machines[node].failed_disks.push(disk.directory);
        Some(())
    }

    /// Unmounts, repairs and mounts the failed disks of a stopped node as the manual describes.
    /// Unlike [`Rig::remount_failed_disks`], this fails if a process still uses a disk.
    pub fn repair_failed_disks(&mut self, node: usize) {
        for directory in std::mem::take(&mut self.machines[node].failed_disks) {
            let disk = &self.machines[node].data_disks[directory];
            disk.unmount_and_repair(&self.site.nodes[node].host);
            self.mount_data_disk(node, directory);
        }
    }

    /// Stops the module, remounts the node's failed disks and starts the module again. If another
    /// fault prevents the stop, the disks remain failed until
    /// [`Rig::perform_operator_recovery_steps`] retries.
    pub fn remount_failed_disks(&mut self, node: usize, scope: StopScope) {
        if self.machines[node].failed_disks.is_empty() || !self.is_daemon_responsive(node) {
            return;
        }
        let name = self.site.nodes[node].name;
        // A command for the whole cluster waits 30 s for an unreachable peer.
        let is_peer_reachable = self.partitions == 0 && self.is_daemon_responsive(1 - node);
        let command = |verb| match scope {
            StopScope::Cluster if is_peer_reachable => vec![verb, MODULE, "--no-wait"],
            _ => vec![verb, MODULE, "--node", name, "--no-wait"],
        };
        self.run_operator_command(node, &command("stop"));
        let is_stopped = || {
            (self.query_status().0[node]["state"] == "STOP"
                && self.site.nodes[node].engine_pid().is_none())
            .then_some(())
        };
        if poll_slowly(Duration::from_secs(5), is_stopped).is_none() {
            return;
        }
        for directory in std::mem::take(&mut self.machines[node].failed_disks) {
            self.machines[node].data_disks[directory].unmount(&self.site.nodes[node].host);
            self.mount_data_disk(node, directory);
        }
        self.run_operator_command(node, &command("start"));
    }
}

/// Operations that partition the network. The nftables rules are on the hub host, so they outlast
/// the reboot of a node.
impl Rig {
    /// Drops `traffic` until [`Rig::unblock_traffic`] is called with the same `name`.
    pub fn block_traffic(&mut self, name: &str, traffic: &[Traffic]) {
        let address = |node: usize| self.site.application_address_on(node).ip();
        let [mut forward, mut input, mut output] = [const { String::new() }; 3];
        for &traffic in traffic {
            match traffic {
                Traffic::ToPeer { from } => {
                    for network in 0..self.site.setup.networks {
                        let source = self.site.node_address(from, network);
                        forward += &format!("ip saddr {source} drop; ");
                    }
                }
                Traffic::PeerProtocol(protocol) => {
                    forward += &format!("ip protocol {protocol} drop; ");
                }
                Traffic::Witness { node } if self.site.setup.tiebreaker => {
                    input += &format!("ip saddr {} ip protocol icmp drop; ", address(node));
                }
                Traffic::Witness { node } => {
                    let node = address(node);
                    input += &format!("ip saddr {node} th dport {WITNESS_PORT} drop; ");
                    output += &format!("ip daddr {node} th sport {WITNESS_PORT} drop; ");
                }
                Traffic::ToWitness { node } => {
                    input += &format!("ip saddr {} tcp dport {WITNESS_PORT} drop; ", address(node));
                }
                Traffic::FromWitness { node } => {
                    let node = address(node);
                    output += &format!("ip daddr {node} tcp sport {WITNESS_PORT} drop; ");
                }
                // Either node may have the virtual IP, so only the port identifies it.
                Traffic::ToClient { node } => {
                    let port = self.site.hub_port(node, 0);
                    input += &format!("iifname \"{port}\" tcp sport {PORT} drop; ");
                }
                Traffic::FromClient { node } => {
                    let port = self.site.hub_port(node, 0);
                    output += &format!("oifname \"{port}\" tcp dport {PORT} drop; ");
                }
            }
        }
        let chains =
            [("forward", forward), ("input", input), ("output", output)].map(|(hook, rules)| {
                format!("chain on_{hook} {{ type filter hook {hook} priority 0; {rules} }};")
            });
        let table = format!("table bridge {name} {{ {} }}", chains.join(" "));
        self.site.hub.run(["nft", &table]);
        self.partitions += 1;
    }

    pub fn unblock_traffic(&mut self, name: &str) {
        self.partitions -= 1;
        self.site.hub.run(["nft", "delete table bridge", name]);
    }
}

/// Operations that an operator would perform with the command line.
impl Rig {
    /// Runs a command on a node and returns true if it succeeded. Failures are printed.
    pub fn run_operator_command(&self, node: usize, arguments: &[&str]) -> bool {
        let node = &self.site.nodes[node];
        let (code, output) = node.try_run_cli(arguments);
        if code != Some(0) {
            let command = arguments.join(" ");
            eprintln!("    {}: `{command}`: {}", node.name, output.trim());
        }
        code == Some(0)
    }

    /// Repairs the failed disks. If the module has stopped on a node or keeps failing, runs the
    /// commands that the status advises, except those that accept a loss of data.
    ///
    /// # Panics
    /// Panics if such a command is refused, although the status still advises it.
    pub fn perform_operator_recovery_steps(&mut self, status: &Status) {
        if self.has_failed_disks() {
            (0..2).for_each(|node| self.remount_failed_disks(node, StopScope::Node));
            return;
        }
        for (node, module) in status.0.iter().enumerate() {
            if module["state"] != "STOP" && module["reason_code"] != "exhausted" {
                continue;
            }
            for command in list_advised_commands(module) {
                let no_wait = command.starts_with("start ").then_some("--no-wait");
                let (code, output) =
                    self.site.nodes[node].try_run_cli(command.split(' ').chain(no_wait));
                eprintln!("    advised: `{command}`: {}", output.trim());
                let is_still_advised =
                    || list_advised_commands(&self.query_status().0[node]).contains(&command);
                assert!(
                    code == Some(0) || !is_still_advised(),
                    "the status advises `understudy {command}`, which exits with {code:?}: {output}"
                );
            }
        }
    }

    pub fn has_failed_disks(&self) -> bool {
        let mut machines = self.machines.iter();
        machines.any(|machine| !machine.failed_disks.is_empty())
    }

    /// Runs `understudy sync` and returns true if both nodes have flushed everything.
    pub fn flush_both_nodes(&self, primary: usize) -> bool {
        let (_, output) = self.site.nodes[primary].try_run_cli(["sync", MODULE, "--json"]);
        serde_json::from_str::<Value>(&output).is_ok_and(|result| result["nodes"] == 2)
    }

    /// Removes all conflict copies, which would otherwise fill the disks.
    pub fn remove_conflict_copies(&self) {
        for node in 0..2 {
            // One command removes the parts in all directories.
            for copy in self
                .list_conflict_copies(node)
                .iter()
                .filter(|copy| copy.exists())
            {
                let id = copy.file_name().unwrap_or_default().to_string_lossy();
                self.run_operator_command(node, &["conflicts", MODULE, "remove", &id]);
            }
        }
    }
}

/// Stores an image in the last replicated directory, and returns the mount point that the
/// application uses instead.
fn replace_last_directory_by_volume(site: &mut Site, lab: &Lab) -> PathBuf {
    let ((name, megabytes), mount) = (VOLUME, lab.dir.join("volume"));
    site.keep_config_at_boot();
    for node in &site.nodes {
        let (directory, mount) = (
            node.data[node.data.len() - 1].display().to_string(),
            mount.display().to_string(),
        );
        node.edit_module(|text| {
            let table = format!("[[replicate]]\ndirectory = \"{directory}\"\n");
            assert!(text.contains(&table), "{text}");
            let volume = format!(
                "[[volume]]\n\
                 name = '{name}'\n\
                 size = '{megabytes}MiB'\n\
                 mount = '{mount}'\n\
                 directory = '{directory}'\n"
            );
            text.replace(&table, "").replace(&directory, &mount) + &volume
        });
    }
    mount
}

/// Returns the arguments of the `start` and `reset` commands in the module's next step. Only the
/// first sentence that has any counts, because the others describe alternatives.
fn list_advised_commands(module: &Value) -> Vec<String> {
    let list_commands = |sentence: &str| {
        let commands = sentence
            .split('`')
            .filter_map(|part| part.strip_prefix("understudy "));
        let is_safe =
            |command: &&str| command.starts_with("start ") || command.starts_with("reset ");
        Vec::from_iter(commands.filter(is_safe).map(str::to_owned))
    };
    let sentences = module["summary"]["next_step"]
        .as_str()
        .unwrap_or_default()
        .split(". ");
    sentences
        .map(list_commands)
        .find(|commands| !commands.is_empty())
        .unwrap_or_default()
}

/// Runs `fail_disk` while the engines on `host` are stopped.
///
/// On plain ext4, an `fdatasync` that overlaps a shutdown can return 0 although its data is lost.
/// The product cannot detect that, and the checkers would blame it for the loss.
fn with_engines_paused(host: &Host, fail_disk: impl FnOnce()) {
    let is_stopped = |pid: i32| {
        let threads = fs::read_dir(format!("/proc/{pid}/task"))
            .into_iter()
            .flatten();
        threads.flatten().all(|thread| {
            fs::read_to_string(thread.path().join("stat")).map_or(true, |stat| {
                let state = stat.rsplit(") ").next().unwrap_or_default();
                state.starts_with(['T', 'Z'])
            })
        })
    };
    // An engine that another fault has paused stays paused.
    let engines: Vec<i32> = host
        .processes()
        .into_iter()
        .filter(|(pid, command)| command.contains(" engine ") && !is_stopped(*pid))
        .map(|(pid, _)| pid)
        .collect();
    engines
        .iter()
        .for_each(|&pid| send_signal(pid, Signal::STOP));
    poll_until_some(STATUS_TIMEOUT, || {
        engines.iter().all(|&pid| is_stopped(pid)).then_some(())
    });
    fail_disk();
    engines
        .iter()
        .for_each(|&pid| send_signal(pid, Signal::CONT));
}

/// Like [`poll_until_some`], but at a rate that suits conditions which are expensive to evaluate.
pub(super) fn poll_slowly<T>(
    timeout: Duration,
    mut condition: impl FnMut() -> Option<T>,
) -> Option<T> {
    poll_until_some(timeout, || {
        condition().or_else(|| {
            std::thread::sleep(Duration::from_millis(100));
            None
        })
    })
}
