//! The definition of the command line. Values are validated here, so that commands receive only
//! valid ones.

mod align;
mod backup;
mod cluster;
mod directory;
mod help;
mod setup;
#[cfg(test)]
mod surface_tests;
mod time;
mod volume;

pub use align::*;
pub use backup::*;
pub use cluster::*;
pub use directory::*;
pub use setup::*;
pub use volume::*;

use clap::{Args, Parser, Subcommand};
use fsrepl::engine::options::RuntimeDirs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Keeps an application available on two servers by replicating its files
#[derive(Debug, Parser)]
#[command(
    name = "understudy",
    version,
    propagate_version = true,
    subcommand_required = true,
    help_template = help::top_level_help_template(),
    before_help = help::list_everyday_commands(),
    before_long_help = help::list_all_commands()
)]
#[cfg_attr(
    feature = "demo",
    command(after_help = "Try it on this machine: understudy demo")
)]
pub struct Cli {
    #[command(flatten)]
    pub global: Global,
    #[command(subcommand)]
    pub command: Command,
}

/// The default directories.
const DEFAULT_CONFIG_DIR: &str = "/etc/understudy";
const DEFAULT_STATE_DIR: &str = "/var/lib/understudy";
const DEFAULT_RUN_DIR: &str = "/run/understudy";

/// Options that every command takes.
#[derive(Clone, Debug, Args)]
pub struct Global {
    /// Configuration directory of this node
    #[arg(
        long,
        global = true,
        help_heading = "Global options",
        value_name = "DIR",
        default_value = DEFAULT_CONFIG_DIR
    )]
    pub config: PathBuf,
    /// Directory for state that persists across reboots
    #[arg(
        long,
        global = true,
        help_heading = "Global options",
        value_name = "DIR",
        default_value = DEFAULT_STATE_DIR
    )]
    pub state: PathBuf,
    /// Directory for control sockets
    #[arg(
        long,
        global = true,
        help_heading = "Global options",
        value_name = "DIR",
        default_value = DEFAULT_RUN_DIR
    )]
    pub run: PathBuf,
    /// Print JSON instead of text
    #[arg(long, global = true, help_heading = "Global options")]
    pub json: bool,
}

impl Global {
    /// Changes the working directory to `/`. Processes inside a replicated directory are killed
    /// when it is unmounted, and this command must survive to report the result.
    pub fn leave_working_directory(&self) {
        if [&self.config, &self.state, &self.run]
            .iter()
            .all(|dir| dir.is_absolute())
        {
            // If this fails, the process may be killed along with the others.
            let _ = std::env::set_current_dir("/");
        }
    }

    /// Returns true if all directories have their default paths.
    pub fn uses_default_dirs(&self) -> bool {
        [&self.config, &self.state, &self.run].into_iter().eq([
            DEFAULT_CONFIG_DIR,
            DEFAULT_STATE_DIR,
            DEFAULT_RUN_DIR,
        ]
        .map(Path::new))
    }

    /// Returns the state and run directories, which a replication engine needs.
    pub fn runtime_dirs(&self) -> RuntimeDirs {
        RuntimeDirs {
            state: self.state.clone(),
            run: self.run.clone(),
        }
    }
}

// The manual page lists the commands in this order, which is that of `--help`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create a new cluster configuration on this node
    Init(InitArgs),
    /// Print a one-time code with which another machine can join
    Invite(InviteArgs),
    /// Join a cluster with an invitation code
    Join(JoinArgs),
    /// Make an application that runs under systemd highly available
    Protect(ProtectArgs),
    /// Give an application back to systemd on this node
    Unprotect(UnprotectArgs),
    /// Create modules from templates, and move or remove them
    Module(ModuleCommandArgs),
    /// Create, list, grow and check replicated block devices
    Volume(VolumeArgs),
    /// Import a SafeKit or keepalived configuration (experimental)
    Import(ImportArgs),
    /// Check the configuration, compare it between nodes, or apply it
    Config(ConfigArgs),
    /// Apply changes in the configuration files
    Reload(ReloadArgs),
    /// Print a one-time login link for the web console
    Console(ConsoleArgs),
    /// Send a test notification
    Notify(NotifyArgs),
    /// Demonstrate failover on this machine and check for lost data
    #[cfg(feature = "demo")]
    Demo(cli_demo::DemoArgs),
    /// Show the state of modules and replicas, and the reason for it
    Status(StatusArgs),
    /// Acknowledge a warning until it changes or ends
    Acknowledge(AcknowledgeArgs),
    /// Compare the hosts, and make another one like this one
    Align(AlignArgs),
    /// Show the history of the cluster, or the event log of a module
    Log(LogArgs),
    /// Wait until a module reaches a state
    Wait(WaitArgs),
    /// Start a module on all its nodes
    Start(StartArgs),
    /// Stop a module on all nodes or on one node
    Stop(ModuleNodeArgs),
    /// Restart the application of a module on its current node
    Restart(ModuleNodeArgs),
    /// Exchange the primary and secondary roles (alias: switchover)
    #[command(alias = "switchover")]
    Swap(SwapArgs),
    /// Cancel a running operation, such as a restore
    Cancel(CancelArgs),
    /// Enable or disable automatic failover for a module
    Failover(SwitchArgs),
    /// Enable or disable the health checks of a module
    Checks(SwitchArgs),
    /// Begin or end the maintenance of a node or a module
    Maintenance(MaintenanceArgs),
    /// Run a command in a system, or with the host name of a module
    Exec(ExecArgs),
    /// Run a backup command against a frozen view of the secondary
    Backup(BackupArgs),
    /// Flush all writes to the disks of both nodes
    ///
    /// This includes stores to memory-mapped files. If no secondary is in sync, only the primary is
    /// flushed.
    Sync(SyncArgs),
    /// Stop sending new connections to a server of a farm
    Drain(ModuleNodeArgs),
    /// Resume sending new connections to a server of a farm
    Undrain(ModuleNodeArgs),
    /// Query the load balancing of a farm
    Farm(FarmArgs),
    /// Replace the cluster key or the witness key
    Key(KeyArgs),
    /// Stop all modules on this node before the machine shuts down
    Shutdown(ShutdownArgs),
    /// Restore the files of a module from a backup, or undo that
    Restore(RestoreArgs),
    /// List the recovery points of a module, or return its data to one
    Rewind(RewindArgs),
    /// Make a node primary when it is not promoted automatically
    Promote(PromoteArgs),
    /// Reset the failure counters of a module
    Reset(ModuleNodeArgs),
    /// Resynchronise the secondary now, or estimate the work required
    Resync(ResyncArgs),
    /// Compare both copies while the application runs, or repair them
    Verify(VerifyArgs),
    /// List, export or restore data that was saved before a resync
    Conflicts(ConflictsArgs),
    /// Confirm that a node is powered off when the fence agent cannot
    Fence(FenceArgs),
    /// Replace a failed server, or remove a node
    Node(NodeArgs),
    /// Create a support bundle that contains no secrets
    Support(SupportArgs),
    /// Make the directories of a stopped module read-only again
    Guard(ModuleNodeArgs),
    /// Make a stopped module's directories writable for offline edits
    Unguard(ModuleNodeArgs),
    /// Turn this node's replicas into plain directories, permanently
    Release(ReleaseArgs),
    /// Run the cluster daemon on this node
    Daemon(DaemonArgs),
    /// Run a witness, which prevents split brain, on a third host
    Witness(WitnessArgs),
    /// Replicate a directory as the primary, without a cluster
    Mount(MountArgs),
    /// Receive a directory as the secondary, without a cluster
    Receive(ReceiveArgs),
    /// Generate a key file for a pair of servers
    Keygen(KeygenArgs),
    /// Print a shell completion script
    Completions(CompletionsArgs),
    /// Print a manual page
    Man(ManArgs),
    /// Run a module's replication engine (started by the daemon)
    #[command(hide = true)]
    Engine(EngineArgs),
    /// Test whether a module's replication engine would start (started by the daemon)
    #[command(hide = true)]
    Rehearse(EngineArgs),
    /// Perform an operation (started by the daemon)
    #[command(hide = true)]
    OperationWorker(OperationWorkerArgs),
    /// Report a run of the package manager to the daemon (called by dpkg)
    #[command(hide = true)]
    PackageHook(PackageHookArgs),
    /// Keep the ports of understudy.socket from other users (started by systemd)
    #[command(hide = true)]
    HoldPorts,
    /// Make the replicated directories read-only before other services start (started by systemd)
    #[command(hide = true)]
    GuardAtBoot,
    /// Run a helper process inside one of the demo's hosts
    #[command(subcommand, hide = true)]
    #[cfg(feature = "demo")]
    DemoPart(cli_demo::DemoPart),
}

/// Arguments of `daemon`.
#[derive(Clone, Debug, Args)]
pub struct DaemonArgs {
    /// Name of this node in cluster.toml [default: the node that has this machine's addresses]
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
}

/// Arguments of `engine`.
#[derive(Clone, Debug, Args)]
pub struct EngineArgs {
    /// Specification file written by the daemon
    #[arg(value_name = "SPECIFICATION")]
    pub spec: PathBuf,
}

const WITNESS_EXAMPLES: &str = "\
Examples:
  Serve all clusters whose witness keys are in /etc/understudy/witness:
    understudy witness --listen 10.0.0.9:7409 --keys /etc/understudy/witness

Create a cluster's witness key with `understudy keygen`, and copy the file to both nodes and the \
witness. To add or remove a cluster, add or remove its key file; no restart is needed. Grants \
are recorded in the subdirectory `witness` of the state directory.

The witness prints `ready` on standard output once the port is open. On SIGTERM, it exits with \
0.";

#[derive(Clone, Debug, Args)]
#[command(after_help = WITNESS_EXAMPLES)]
pub struct WitnessArgs {
    /// Address and port on which to listen for the clusters' nodes
    #[arg(long, value_name = "IP:PORT", value_parser = parse_socket_address)]
    pub listen: SocketAddr,
    /// Directory with one key file (mode 0600) for each cluster
    #[arg(long, value_name = "DIR")]
    pub keys: PathBuf,
}

#[derive(Clone, Debug, Args)]
pub struct KeygenArgs {
    /// Key file to create; copy it to the other server
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
}

#[derive(Clone, Debug, Args)]
pub struct CompletionsArgs {
    /// bash, zsh, fish, elvish or powershell
    #[arg(value_name = "SHELL")]
    pub shell: clap_complete::Shell,
}

#[derive(Clone, Debug, Args)]
pub struct ManArgs {
    /// Command whose page to print [default: the page of understudy itself]
    #[arg(value_name = "COMMAND")]
    pub command: Option<String>,
    /// Write the pages of all commands into this directory instead
    #[arg(long, value_name = "DIR", conflicts_with = "command")]
    pub all: Option<PathBuf>,
}

/// The kind of value that an argument requires. clap prints it after the argument's name and the
/// rejected value.
#[derive(Clone, Copy, Debug, thiserror::Error)]
enum InvalidValue {
    #[error(
        "expected an IP address and a port, such as 10.0.0.2:7400 or [fd00::2]:7400 (host names \
         are not resolved)"
    )]
    SocketAddress,
    #[error("expected a duration with a unit, such as 500ms, 1s or 2m, of at most one year")]
    Duration,
    #[error("the unit M is ambiguous; write `m` for minutes, or `month`")]
    AmbiguousDuration,
    #[error(
        "expected a period such as 12h, a time such as 14:02 or \"2027-01-05 14:02\", or yesterday"
    )]
    Time,
    #[error("this time is in the future")]
    FutureTime,
    #[error("expected a rate, such as 50MiB/s, 800kB/s or 1GB/s")]
    Rate,
    #[error("expected a size, such as 10GiB or 500MB, or 0; `Mb` and `Gb` would mean bits")]
    Size,
    #[error("expected a size with a unit, such as 100GiB, 500GB or 1.5T; `Gb` would mean bits")]
    VolumeSize,
    #[error("expected a pattern anchored at the root of DIR, such as /cache/** or /lock")]
    ExcludePattern,
    #[error("expected a name without control characters")]
    Name,
    #[error("expected letters, digits, `.`, `_` and `-`")]
    NodeName,
    #[error("expected an IP address, such as 10.0.0.1; nodes are not stored by host name")]
    NodeAddress,
    #[error("expected a name and addresses, such as alpha=10.0.0.1 or alpha=10.0.0.1,10.1.0.1")]
    NewNode,
    #[error("expected KEY=VALUE, such as directory=/srv/db")]
    KeyValuePair,
    #[error("expected STOP, WAIT, ALONE, PRIM, SECOND or UP")]
    TargetState,
}

fn parse_socket_address(text: &str) -> Result<SocketAddr, InvalidValue> {
    text.parse().map_err(|_| InvalidValue::SocketAddress)
}

fn parse_duration(text: &str) -> Result<Duration, InvalidValue> {
    match cluster_config::parse_duration(text) {
        Some(_) if cluster_config::has_ambiguous_time_unit(text) => {
            Err(InvalidValue::AmbiguousDuration)
        }
        Some(time) if !time.is_zero() => Ok(time),
        _ => Err(InvalidValue::Duration),
    }
}

/// Parses a rate in bytes per second. The unit and the `/s` are optional.
fn parse_rate(text: &str) -> Result<u64, InvalidValue> {
    let size = add_default_unit(text.strip_suffix("/s").unwrap_or(text));
    cluster_config::parse_rate(&format!("{size}/s")).ok_or(InvalidValue::Rate)
}

/// Parses a size in bytes. The unit is optional, and it may be 0.
fn parse_size_limit(text: &str) -> Result<u64, InvalidValue> {
    match add_default_unit(text).as_str() {
        "0B" => Ok(0),
        size => cluster_config::parse_size(size).ok_or(InvalidValue::Size),
    }
}

fn add_default_unit(size: &str) -> String {
    match size.trim() {
        number if number.bytes().all(|byte| byte.is_ascii_digit()) => format!("{number}B"),
        size => size.to_owned(),
    }
}

fn parse_exclude_pattern(text: &str) -> Result<String, InvalidValue> {
    if text.starts_with('/') && text.len() > 1 {
        Ok(text.into())
    } else {
        Err(InvalidValue::ExcludePattern)
    }
}

fn parse_name(text: &str) -> Result<String, InvalidValue> {
    if text.is_empty() || text.chars().any(char::is_control) {
        Err(InvalidValue::Name)
    } else {
        Ok(text.into())
    }
}

#[cfg(test)]
#[path = "args_tests.rs"]
mod tests;
