//! The arguments of the commands that operate a cluster's modules.

use super::{InvalidValue, parse_duration};
use clap::{Args, Subcommand, ValueEnum};
use cluster_core::failover::State;
use std::path::PathBuf;
use std::time::Duration;

const STATUS_EXAMPLES: &str = "\
Examples:
  Show all modules and replicas:       understudy status
  Watch one module:                    understudy status db --watch
  Check from a monitoring system:      understudy status --check
  Read from a script:                  understudy status --json

With --check, the exit code follows the convention of monitoring plugins: 0 OK, 1 warning, 2 \
critical, 3 unknown.";

#[derive(Clone, Debug, Args)]
#[command(after_help = STATUS_EXAMPLES)]
pub struct StatusArgs {
    /// Show only this module or replica [default: all]
    #[arg(value_name = "NAME")]
    pub name: Option<String>,
    /// Keep watching: redraw on a terminal, otherwise print one line per change
    #[arg(long, conflicts_with = "check")]
    pub watch: bool,
    /// Print one line and set the exit code for a monitoring system
    #[arg(long)]
    pub check: bool,
}

/// The options shared by all commands that change state.
#[derive(Clone, Debug, Args)]
pub struct OperationOptions {
    /// Show what would happen, but change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Stop waiting after this time; the operation itself continues
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = parse_duration)]
    pub timeout: Duration,
    /// Do not wait for the operation to complete
    #[arg(long)]
    pub no_wait: bool,
}

/// The arguments of a module command that can be limited to one node.
#[derive(Clone, Debug, Args)]
pub struct ModuleNodeArgs {
    /// Name of the module, as shown by `understudy status`
    #[arg(value_name = "MODULE")]
    pub module: String,
    /// Apply the command only on this node
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    #[command(flatten)]
    pub pace: OperationOptions,
}

/// The arguments of `start`.
#[derive(Clone, Debug, Args)]
pub struct StartArgs {
    #[command(flatten)]
    pub target: ModuleNodeArgs,
    /// After `unguard`: use the files of this node, and give up the edits on the other one
    #[arg(long, value_name = "NODE")]
    pub source: Option<String>,
}

/// The arguments of `swap`.
#[derive(Clone, Debug, Args)]
pub struct SwapArgs {
    /// Name of the module, as shown by `understudy status`
    #[arg(value_name = "MODULE")]
    pub module: String,
    /// Make this node primary, and do nothing if it already is
    #[arg(long, value_name = "NODE")]
    pub to: Option<String>,
    /// Switch over despite unreplicated data or a known obstacle
    #[arg(long, short)]
    pub yes: bool,
    #[command(flatten)]
    pub pace: OperationOptions,
}

const ACKNOWLEDGE_EXAMPLES: &str = "\
Examples:
  understudy acknowledge space_low db --node node2
  understudy acknowledge network_failed --undo

An acknowledged warning stays listed, but no longer affects any level or notification. \
Conditions that concern the protection of data cannot be acknowledged.";

/// The arguments of `acknowledge`.
#[derive(Clone, Debug, Args)]
#[command(after_help = ACKNOWLEDGE_EXAMPLES)]
pub struct AcknowledgeArgs {
    /// Code of the warning, which `understudy status` shows in brackets
    #[arg(value_name = "CODE")]
    pub code: String,
    /// Select only the warnings about this module
    #[arg(value_name = "MODULE")]
    pub module: Option<String>,
    /// Select only the warnings about this node
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    /// Withdraw the acknowledgement
    #[arg(long)]
    pub undo: bool,
    /// Show the selected warnings, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Maximum time to wait for the nodes
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = super::parse_duration)]
    pub timeout: std::time::Duration,
}

/// The possible data loss that an operator accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Accept {
    /// First start of the module: use this node's directories as the source
    First,
    /// Lose the writes made elsewhere since this copy was last up to date
    Outdated,
    /// Use a partly resynchronised copy, whose files are from different points in time
    Inconsistent,
    /// Resolve a split brain: lose the writes made on the other node during it
    Split,
}

impl From<Accept> for cluster_core::failover::Accept {
    fn from(accept: Accept) -> Self {
        match accept {
            Accept::First => Self::First,
            Accept::Outdated => Self::Outdated,
            Accept::Inconsistent => Self::Inconsistent,
            Accept::Split => Self::Split,
        }
    }
}

const PROMOTE_EXAMPLES: &str = "\
Examples:
  First start, with the data on this node:
    understudy promote db --accept first
  First start, with the data on node2:
    understudy promote db --node node2 --accept first
  The primary is lost, and this copy is older:
    understudy promote db --accept outdated

Without --accept, a node is promoted only if it is up to date. Otherwise the command is refused \
and shows the --accept value that is required. The possible loss is printed before it is \
accepted.

At the first start, the content of both nodes is shown. A node whose directories are empty, \
smaller or older is refused as the source, unless --replace names the node whose files are to be \
replaced:
    understudy promote db --accept first --replace node2

Replaced files are always saved as a conflict copy on their node; see `understudy conflicts db`.";

#[derive(Clone, Debug, Args)]
#[command(after_help = PROMOTE_EXAMPLES)]
pub struct PromoteArgs {
    /// Name of the module, as shown by `understudy status`
    #[arg(value_name = "MODULE")]
    pub module: String,
    /// Node to promote [default: this node]
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    /// Confirm the possible data loss
    #[arg(long, value_name = "RISK")]
    pub accept: Option<Accept>,
    /// With `--accept first`: replace the files on NODE, the other node, although they appear newer
    /// or more complete
    #[arg(long, value_name = "NODE")]
    pub replace: Option<String>,
    #[command(flatten)]
    pub pace: OperationOptions,
}

/// The value of an on/off setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Switch {
    On,
    Off,
}

/// The arguments of a command that enables or disables a feature of a module.
#[derive(Clone, Debug, Args)]
pub struct SwitchArgs {
    /// Whether to enable or disable it
    #[arg(value_name = "on|off")]
    pub to: Switch,
    /// Name of the module
    #[arg(value_name = "MODULE")]
    pub module: String,
    #[command(flatten)]
    pub pace: OperationOptions,
}

const MAINTENANCE_EXAMPLES: &str = "\
Examples:
  Move all modules away from this node:
    understudy maintenance on
  Return node2 to service:
    understudy maintenance off --node node2
  Stop managing the application of db:
    understudy maintenance on db

A node in maintenance runs no modules and is never promoted. A module in maintenance keeps its \
replication and its virtual IPs, but its application is neither started nor checked.";

/// The arguments of `maintenance`.
#[derive(Clone, Debug, Args)]
#[command(after_help = MAINTENANCE_EXAMPLES)]
pub struct MaintenanceArgs {
    /// Whether to begin or end the maintenance
    #[arg(value_name = "on|off")]
    pub to: Switch,
    /// Module whose application is maintained [default: the maintenance applies to a node]
    #[arg(value_name = "MODULE")]
    pub module: Option<String>,
    /// Node that is maintained [default: this node]
    #[arg(long, value_name = "NODE", conflicts_with = "module")]
    pub node: Option<String>,
    /// Begin the maintenance of a node even if a service goes down
    #[arg(long, short, conflicts_with = "module")]
    pub yes: bool,
    #[command(flatten)]
    pub pace: OperationOptions,
}

const CANCEL_EXAMPLES: &str = "\
Examples:
  Cancel the operation that `understudy status` shows:   understudy cancel
  Cancel the restore or repair of one module:            understudy cancel db

The operation ends at its next safe point. A change of the configuration is rolled back. A \
restore leaves the files as they were, unless it is already replacing them.";

#[derive(Clone, Debug, Args)]
#[command(after_help = CANCEL_EXAMPLES)]
pub struct CancelArgs {
    /// Cancel the operation that concerns this module [default: the only operation]
    #[arg(value_name = "MODULE")]
    pub module: Option<String>,
    #[command(flatten)]
    pub pace: OperationOptions,
}

#[derive(Clone, Debug, Args)]
pub struct OperationWorkerArgs {
    /// ID of the operation
    #[arg(value_name = "ID")]
    pub id: uuid::Uuid,
}

/// The arguments of `package-hook`.
#[derive(Clone, Debug, Args)]
pub struct PackageHookArgs {
    /// Process ID of the package manager
    #[arg(value_name = "PID")]
    pub pid: u32,
    /// The package manager has finished
    #[arg(long)]
    pub finished: bool,
    /// The package manager runs inside the system of this module, and not on the node
    #[arg(long, value_name = "MODULE")]
    pub inside: Option<String>,
}

const WAIT_EXAMPLES: &str = "\
Examples:
  Wait until this node is an in-sync primary:
    understudy wait db --state PRIM
  Wait until node2 is an in-sync secondary:
    understudy wait db --node node2 --state SECOND

For ALONE, PRIM, SECOND and UP, the command also waits until the node is ready in that state: \
the application is running, or the replica is in sync.";

#[derive(Clone, Debug, Args)]
#[command(after_help = WAIT_EXAMPLES)]
pub struct WaitArgs {
    /// Name of the module, as shown by `understudy status`
    #[arg(value_name = "MODULE")]
    pub module: String,
    /// State to wait for: STOP, WAIT, ALONE, PRIM, SECOND or UP
    // The value is a state name, but its type must be `PathBuf`: clap merges this option with the
    // global `--state DIR` option and requires both to have the same type.
    #[arg(long, value_name = "STATE", value_parser = parse_target_state, required = true)]
    pub state: PathBuf,
    /// Node whose state to wait for [default: this node]
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    /// Stop waiting after this time
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = parse_duration)]
    pub timeout: Duration,
}

impl WaitArgs {
    /// Returns the state to wait for.
    pub fn target_state(&self) -> Option<State> {
        self.state.to_str()?.parse().ok()
    }
}

fn parse_target_state(text: &str) -> Result<PathBuf, InvalidValue> {
    let state = text.to_ascii_uppercase().parse::<State>();
    state
        .map(|state| state.to_string().into())
        .map_err(|_| InvalidValue::TargetState)
}

#[derive(Clone, Debug, Args)]
pub struct LogArgs {
    /// Name of the module, as shown by `understudy status` [default: the cluster's history]
    #[arg(value_name = "MODULE")]
    pub module: Option<String>,
    /// Show only the history since this time, such as 12h, 14:02, 2027-01-05 or yesterday
    #[arg(long, value_name = "TIME", conflicts_with = "module")]
    #[arg(allow_hyphen_values = true, value_parser = super::time::parse_past_time)]
    pub since: Option<std::time::SystemTime>,
    /// Keep printing new events as they occur
    #[arg(long, short, requires = "module", conflicts_with = "since")]
    pub follow: bool,
    /// Node whose log to show [default: this node]
    #[arg(
        long,
        value_name = "NODE",
        requires = "module",
        conflicts_with = "since"
    )]
    pub node: Option<String>,
    /// Number of recent events to show
    #[arg(
        long,
        short = 'n',
        value_name = "COUNT",
        default_value_t = 50,
        default_value_if("since", clap::builder::ArgPredicate::IsPresent, "500"),
        value_parser = clap::value_parser!(u32).range(0..=1000)
    )]
    pub lines: u32,
}

const FARM_EXAMPLES: &str = "\
Examples:
  Show which server handles a client:
    understudy farm lookup 192.0.2.7 web
  For a rule with client-port affinity:
    understudy farm lookup 192.0.2.7:50123 web";

#[derive(Clone, Debug, Args)]
#[command(after_help = FARM_EXAMPLES)]
pub struct FarmArgs {
    #[command(subcommand)]
    pub command: FarmCommand,
}

#[derive(Clone, Debug, Subcommand)]
pub enum FarmCommand {
    /// Show which server of a farm receives a client's connections
    Lookup {
        /// Address of the client, with its port if a rule depends on it
        #[arg(value_name = "CLIENT_IP[:PORT]")]
        client: String,
        /// Name of the farm module
        #[arg(value_name = "MODULE")]
        module: String,
    },
}

#[derive(Clone, Debug, Args)]
pub struct NodeArgs {
    #[command(subcommand)]
    pub command: NodeCommand,
}

#[derive(Clone, Debug, Subcommand)]
pub enum NodeCommand {
    /// Let a new server take over a node's name; it gets a full copy, and the old server is refused
    /// if it returns
    Replace(NodeReplaceArgs),
    /// Remove a node that has no modules from the cluster, and replace the cluster key and the
    /// console's certificate authority
    Remove(NodeRemoveArgs),
}

#[derive(Clone, Debug, Args)]
pub struct NodeRemoveArgs {
    /// Name of the node, as shown by `understudy status`; it may be unreachable
    #[arg(value_name = "NODE")]
    pub node: String,
    #[command(flatten)]
    pub options: super::ApplyOptions,
}

const NODE_REPLACE_EXAMPLES: &str = "\
Examples:
  After node2 is destroyed, on a surviving node:   understudy node replace node2
  Then invite the new server:                      understudy invite
  On the new server, with the printed code:        understudy join 10.0.0.1

Use this if a server's disk is lost or cannot be trusted. A server that was only powered off \
needs no replacement: it is resynchronised when it returns.";

#[derive(Clone, Debug, Args)]
#[command(after_help = NODE_REPLACE_EXAMPLES)]
pub struct NodeReplaceArgs {
    /// Name of the node, as shown by `understudy status`; its server must be powered off
    #[arg(value_name = "NODE")]
    pub node: String,
    #[command(flatten)]
    pub pace: OperationOptions,
}

#[derive(Clone, Debug, Args)]
pub struct ShutdownArgs {
    /// Stop waiting after this time; the modules continue to stop
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = parse_duration)]
    pub timeout: Duration,
    /// Do nothing unless systemd is shutting the system down, so that a daemon restart does not
    /// affect modules
    #[arg(long)]
    pub with_system: bool,
    /// Show what would be stopped, but change nothing
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Clone, Debug, Args)]
pub struct SupportArgs {
    /// File to create; it contains no secrets
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
}

#[derive(Clone, Debug, Args)]
pub struct ReloadArgs {
    /// Stop waiting after this time
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = parse_duration)]
    pub timeout: Duration,
}

const KEY_EXAMPLES: &str = "\
Examples:
  Check that the key can be replaced now:   understudy key rotate --dry-run
  Replace it on all nodes:                  understudy key rotate
  Replace the witness key:                  understudy key rotate --witness

All nodes must be reachable, and every mirror must be in sync or stopped. No service is \
interrupted, but a new cluster key aborts a running backup. If the command fails, run it again.";

#[derive(Clone, Debug, Args)]
#[command(after_help = KEY_EXAMPLES)]
pub struct KeyArgs {
    #[command(subcommand)]
    pub command: KeyCommand,
}

#[derive(Clone, Debug, Subcommand)]
pub enum KeyCommand {
    /// Generate a new cluster key, install it on all nodes, and stop accepting the old one
    Rotate {
        /// Replace the witness key instead, on the witness and on all nodes
        #[arg(long)]
        witness: bool,
        /// Only check that all nodes are ready
        #[arg(long)]
        dry_run: bool,
        /// Stop waiting after this time; the rotation itself continues
        #[arg(long, value_name = "TIME", default_value = "5m", value_parser = parse_duration)]
        timeout: Duration,
    },
}

const FENCE_EXAMPLES: &str = "\
Examples:
  On node1, after verifying that node2 has no power:
    understudy fence confirm node2";

#[derive(Clone, Debug, Args)]
#[command(after_help = FENCE_EXAMPLES)]
pub struct FenceArgs {
    #[command(subcommand)]
    pub command: FenceCommand,
}

#[derive(Clone, Debug, Subcommand)]
pub enum FenceCommand {
    /// Let this node continue without fencing NODE. If NODE is still running, writes can be lost
    Confirm {
        /// The node that is powered off
        node: String,
        /// Only check that the confirmation would be accepted
        #[arg(long)]
        dry_run: bool,
    },
}

const NOTIFY_EXAMPLES: &str = "\
Notifications are configured in [notify] in cluster.toml. They can be sent to a program, to a \
webhook (Slack, Teams, ntfy, Gotify, PagerDuty, ...) or by email. A notification is sent when a \
module moves to another node, is unprotected or is down, and when it recovers.";

#[derive(Clone, Debug, Args)]
#[command(after_help = NOTIFY_EXAMPLES)]
pub struct NotifyArgs {
    #[command(subcommand)]
    pub command: NotifyCommand,
}

#[derive(Clone, Debug, Subcommand)]
pub enum NotifyCommand {
    /// Send a test notification from this node to every channel, and report the results
    Test,
}
