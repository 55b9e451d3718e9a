//! The command line as the operator types it. Values are checked here, so that commands start from sound ones.

mod cluster;
mod directory;
mod setup;
#[cfg(test)]
mod surface_tests;

pub use cluster::*;
pub use directory::*;
pub use setup::*;

use clap::{Args, Parser, Subcommand};
use fsrepl::node::options::Places;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Keeps a directory identical on two servers, so that the other one can go on when one dies.
#[derive(Debug, Parser)]
#[command(
    name = "understudy",
    version,
    propagate_version = true,
    subcommand_required = true
)]
#[command(after_help = "Try it on this machine: understudy demo")]
pub struct Cli {
    #[command(flatten)]
    pub global: Global,
    #[command(subcommand)]
    pub command: Command,
}

/// Where everything is, unless it is said.
const CONFIG: &str = "/etc/understudy";
const STATE: &str = "/var/lib/understudy";
const RUN: &str = "/run/understudy";

/// Options that every command takes.
#[derive(Clone, Debug, Args)]
pub struct Global {
    /// Configuration of this node
    #[arg(long, global = true, help_heading = "Options of every command", value_name = "DIR", default_value = CONFIG)]
    pub config: PathBuf,
    /// What this node keeps across reboots
    #[arg(long, global = true, help_heading = "Options of every command", value_name = "DIR", default_value = STATE)]
    pub state: PathBuf,
    /// Control sockets of what runs on this node
    #[arg(long, global = true, help_heading = "Options of every command", value_name = "DIR", default_value = RUN)]
    pub run: PathBuf,
    /// Print JSON instead of text
    #[arg(long, global = true, help_heading = "Options of every command")]
    pub json: bool,
}

impl Global {
    /// Everything is in its usual place.
    pub fn usual(&self) -> bool {
        [&self.config, &self.state, &self.run]
            .into_iter()
            .eq([CONFIG, STATE, RUN].map(Path::new))
    }

    /// The directories an engine is given.
    pub fn places(&self) -> Places {
        Places {
            state: self.state.clone(),
            run: self.run.clone(),
        }
    }
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Make DIR a replicated directory: every change is on the other server before it is acknowledged
    Mount(MountArgs),
    /// Hold the replica of a directory that another server mounts
    Receive(ReceiveArgs),
    /// Show what modules and replicas do, and why
    Status(StatusArgs),
    /// Start a module, on all of its nodes
    Start(OrderArgs),
    /// Stop a module everywhere, or on one node: the other one takes over if it can
    Stop(OrderArgs),
    /// Start the application of a module anew, where it is
    Restart(OrderArgs),
    /// Exchange primary and secondary of a module
    Swap(ModuleArgs),
    /// Make a node primary that does not become it by itself
    Promote(PromoteArgs),
    /// Switch automatic failover of a module on or off
    Failover(SwitchArgs),
    /// Switch the checks of a module on or off
    Checks(SwitchArgs),
    /// Forget the failures that were counted of a module
    Reset(OrderArgs),
    /// Cover the directories of a stopped module again, so that nobody changes one copy
    Guard(OrderArgs),
    /// Open the directories of a stopped module to edit; the next start brings the changes to the other node
    Unguard(OrderArgs),
    /// Take a server of a farm out: it gets no new clients
    Drain(OrderArgs),
    /// Take a server of a farm in again
    Undrain(OrderArgs),
    /// Wait until a module has arrived in a state
    Wait(WaitArgs),
    /// Show what happened to a module, and why
    Log(LogArgs),
    /// Ask a farm
    Farm(FarmArgs),
    /// Replace a server that is gone for good
    Node(NodeArgs),
    /// Take in what has changed in the configuration's files
    Reload(ReloadArgs),
    /// Stop everything on this node in order, because the machine goes down
    Shutdown(ShutdownArgs),
    /// Collect what a helper needs to see, without anything secret
    Support(SupportArgs),
    /// Flush all writes, including memory-mapped ones, to the disks of both nodes, or of the primary if no secondary is in sync
    Sync(SyncArgs),
    /// Bring the other server up to date now, or say what that would take
    Resync(ResyncArgs),
    /// Compare both copies while the application runs: names, attributes, and every byte
    Verify(VerifyArgs),
    /// Show, or remove, what was kept of changes that lost against the other server's
    Kept(KeptArgs),
    /// Make this node's replicated directories plain directories again, for good
    Release(ReleaseArgs),
    /// Run this node of a cluster
    Daemon(DaemonArgs),
    /// The engine of a module, as the daemon starts it
    #[command(hide = true)]
    Engine(EngineArgs),
    /// Remember for clusters, on a third host, which of their isolated nodes goes on
    Witness(WitnessArgs),
    /// Make a first configuration of a cluster on this node
    Init(InitArgs),
    /// Let another machine join, without copying keys: prints a code for it
    Invite(InviteArgs),
    /// Join a cluster with the code of an invitation
    Join(JoinArgs),
    /// Look for mistakes in the configuration, compare it, carry it to other nodes
    Config(ConfigArgs),
    /// Open the console: prints a link that lets one browser in, once; a new server is set up there
    Console(ConsoleArgs),
    /// Confirm that a node is powered off when the fence agent cannot
    Fence(FenceArgs),
    /// See whether those are told who do not look
    Notify(NotifyArgs),
    /// Make modules from templates
    Module(ModuleCommandArgs),
    /// Make a module from the configuration of SafeKit or keepalived
    Import(ImportArgs),
    /// Make a key file for a pair of servers
    Keygen(KeygenArgs),
    /// Show all of it on this machine: a cluster of two hosts, 100,000 files, what can go wrong, and nothing lost
    Demo(DemoArgs),
    /// Print the completion script of a shell
    Completions(CompletionsArgs),
    /// Print a manual page
    Man(ManArgs),
    /// A process that the demo runs inside its hosts
    #[command(subcommand, hide = true)]
    DemoPart(DemoPart),
}

/// The daemon of a node.
#[derive(Clone, Debug, Args)]
pub struct DaemonArgs {
    /// Which node of cluster.toml this is; found by the addresses of this machine if it is not named
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
}

/// One engine.
#[derive(Clone, Debug, Args)]
pub struct EngineArgs {
    /// What the daemon has written for it
    #[arg(value_name = "SPECIFICATION")]
    pub spec: PathBuf,
}

const WITNESS_EXAMPLES: &str = "\
Examples:
  Vote for all clusters whose witness keys are in /etc/understudy/witness:
    understudy witness --listen 10.0.0.9:7409 --keys /etc/understudy/witness

Make a cluster's witness key with `understudy keygen`; both nodes and the witness get the same file.
Clusters are added and removed by their files, without a restart. What was granted is kept in
`witness` in the state directory. The line `ready` on standard output says that the port is open.
SIGTERM ends it with code 0.";

#[derive(Clone, Debug, Args)]
#[command(after_help = WITNESS_EXAMPLES)]
pub struct WitnessArgs {
    /// Address and port of this host that the clusters' nodes connect to
    #[arg(long, value_name = "IP:PORT", value_parser = address)]
    pub listen: SocketAddr,
    /// Directory with one key file (mode 0600) for each cluster
    #[arg(long, value_name = "DIR")]
    pub keys: PathBuf,
}

#[derive(Clone, Debug, Args)]
pub struct KeygenArgs {
    /// The file to make; the other server has to have the same one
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
    /// The page of one command [default: the page of understudy itself]
    #[arg(value_name = "COMMAND")]
    pub command: Option<String>,
    /// Write the pages of all commands into this directory instead
    #[arg(long, value_name = "DIR", conflicts_with = "command")]
    pub all: Option<PathBuf>,
}

/// Applications of the demo.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum DemoApp {
    Ledger,
    Postgresql,
    Mariadb,
}

#[derive(Clone, Debug, Args)]
pub struct DemoArgs {
    /// What runs: a ledger application of the demo's own, or a real database server that is installed here
    #[arg(long, value_enum, value_name = "APP", default_value_t = DemoApp::Ledger)]
    pub app: DemoApp,
    /// How soon the nodes miss each other: `lan`, or `virtual` on a machine that is too busy for that
    #[arg(long, value_name = "PROFILE", default_value = "lan", value_parser = ["fast", "lan", "virtual", "wan"])]
    pub profile: String,
    /// Leave everything running, and say how to look around and how to remove it
    #[arg(long)]
    pub keep: bool,
    /// How many files the tree has
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1..=5_000_000))]
    pub files: u32,
    /// How many seconds the application runs before its host is killed
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=300))]
    pub seconds: u64,
}

/// Processes of the demo: each is this binary, started inside one of the hosts.
#[derive(Clone, Debug, Subcommand)]
pub enum DemoPart {
    /// The first process of a host
    Host {
        /// Its name
        name: String,
        /// Outlives the demo
        #[arg(long)]
        keep: bool,
    },
    /// The ledger application as a service
    Serve {
        /// Where it keeps its files
        dir: PathBuf,
        /// Where clients reach it
        #[arg(long, value_parser = address)]
        listen: SocketAddr,
    },
    /// Clients of the ledger application; acknowledgements go to standard output
    Client {
        /// The application's address
        #[arg(value_parser = address)]
        to: SocketAddr,
        /// How many work at once
        #[arg(long)]
        workers: u32,
    },
    /// Clients of a database; acknowledgements go to standard output
    SqlClient {
        /// Which
        product: String,
        /// Its address
        #[arg(value_parser = address)]
        to: SocketAddr,
        /// How many work at once
        #[arg(long)]
        workers: u32,
    },
    /// Writes a line for everything in a tree
    List {
        /// The tree
        dir: PathBuf,
    },
    /// Compares a tree with the digests of what was written
    CheckTree {
        /// The tree
        dir: PathBuf,
        /// Path and digest of every file
        #[arg(long)]
        manifest: PathBuf,
    },
    /// The ledger application; acknowledgements go to standard output
    Ledger {
        /// Where it keeps its files
        dir: PathBuf,
        /// Ends by itself after this time
        #[arg(long)]
        seconds: u64,
        /// How many workers write at once
        #[arg(long)]
        workers: u32,
    },
    /// Builds the tree of many files
    Tree {
        /// Where
        dir: PathBuf,
        /// How many files
        #[arg(long)]
        files: u32,
        /// Gets path and digest of every file
        #[arg(long)]
        manifest: PathBuf,
    },
    /// Compares a ledger with what was acknowledged
    Check {
        /// The ledger's files
        dir: PathBuf,
        /// What its clients recorded
        #[arg(long)]
        acknowledged: PathBuf,
    },
}

fn address(word: &str) -> Result<SocketAddr, String> {
    word.parse().map_err(|_| "expected an IP address and a port, such as 10.0.0.2:7400 or [fd00::2]:7400 (names are not looked up)".into())
}

fn duration(word: &str) -> Result<Duration, String> {
    match humantime::parse_duration(word) {
        Ok(time) if !time.is_zero() => Ok(time),
        _ => Err("expected a time with its unit, such as 500ms, 1s or 2m".into()),
    }
}

/// Bytes a second: a whole number with a unit, `/s` behind it or not.
fn rate(word: &str) -> Result<u64, String> {
    const UNITS: [(&str, u64); 9] = [
        ("KiB", 1 << 10),
        ("MiB", 1 << 20),
        ("GiB", 1 << 30),
        ("kB", 1000),
        ("KB", 1000),
        ("MB", 1_000_000),
        ("GB", 1_000_000_000),
        ("B", 1),
        ("", 1),
    ];
    let size = word.strip_suffix("/s").unwrap_or(word).trim();
    let digits = size.len() - size.trim_start_matches(|c: char| c.is_ascii_digit()).len();
    let (number, unit) = size.split_at(digits);
    let factor = UNITS
        .iter()
        .find(|(known, _)| *known == unit.trim())
        .map(|(_, factor)| *factor);
    let bytes = number
        .parse::<u64>()
        .ok()
        .zip(factor)
        .and_then(|(number, factor)| number.checked_mul(factor));
    match bytes {
        Some(bytes) if bytes > 0 => Ok(bytes),
        _ => Err("expected a size a second, such as 50MiB/s, 800kB/s or 1GB/s".into()),
    }
}

/// As [`rate`], of something that is not by time, and may be nothing.
fn budget(word: &str) -> Result<u64, String> {
    match word.trim() {
        "0" | "0B" => Ok(0),
        word if word.ends_with("/s") => Err("expected a size, such as 10GiB or 500MB, or 0".into()),
        word => rate(word).map_err(|_| "expected a size, such as 10GiB or 500MB, or 0".into()),
    }
}

fn pattern(word: &str) -> Result<String, String> {
    if word.starts_with('/') && word.len() > 1 {
        Ok(word.into())
    } else {
        Err("expected a pattern that starts at the top of DIR, such as /cache/** or /lock".into())
    }
}

fn name(word: &str) -> Result<String, String> {
    if word.is_empty() || word.chars().any(char::is_control) {
        Err("expected a name without control characters".into())
    } else {
        Ok(word.into())
    }
}

#[cfg(test)]
#[path = "args_tests.rs"]
mod tests;
