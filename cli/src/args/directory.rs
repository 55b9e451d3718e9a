//! The arguments of the commands that work on one replicated directory: replication without a
//! cluster, resync, verify, conflict copies and release.

use super::{
    parse_duration, parse_exclude_pattern, parse_name, parse_rate, parse_size_limit,
    parse_socket_address,
};
use clap::Args;
use fsrepl::engine::options::{Ack, Transport};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

const MOUNT_EXAMPLES: &str = "\
Examples:
  Replicate a directory to 10.0.0.2, where `understudy receive` is running:
    understudy mount /srv/data --to 10.0.0.2:7400 --key /etc/understudy/pair.key

  Start while the secondary is down, and resynchronise it when it returns:
    understudy mount /srv/data --to 10.0.0.2:7400 \\
      --key /etc/understudy/pair.key --alone

  Exclude temporary files, and give the replica a short name for `status`:
    understudy mount /srv/data --to 10.0.0.2:7400 \\
      --key /etc/understudy/pair.key --exclude '/tmp/**' --name data

The command prints `ready` on standard output once the application may use DIR, and then one \
line for each change of state. On SIGTERM, it flushes all writes, unmounts and exits with 0.";

const RECEIVE_EXAMPLES: &str = "\
Examples:
  Receive the replica of a directory on this node's address 10.0.0.2:
    understudy receive /srv/data --listen 10.0.0.2:7400 \\
      --key /etc/understudy/pair.key

  Replace the existing content of DIR with the primary's data:
    understudy receive /srv/data --listen 10.0.0.2:7400 \\
      --key /etc/understudy/pair.key --discard-local

The command prints `ready` on standard output once the port is open. On SIGTERM, it shuts down \
cleanly and exits with 0.";

/// How the connection between the two servers is protected.
#[derive(Clone, Debug, Args)]
#[group(multiple = false)]
pub struct Protection {
    /// Key file shared by both servers (mode 0600, see `understudy keygen`); encrypts all traffic
    #[arg(long, value_name = "FILE", required_unless_present_any = ["insecure", "passthrough"])]
    pub key: Option<PathBuf>,
    /// Use no key: any client that can reach the port can read and modify the data
    #[arg(long)]
    pub insecure: bool,
}

#[derive(Clone, Debug, Args)]
#[command(after_help = MOUNT_EXAMPLES)]
pub struct MountArgs {
    /// Directory to replicate; it may already contain data, and its path does not change
    #[arg(value_name = "DIR")]
    pub dir: PathBuf,
    /// Address on which `understudy receive` listens on the secondary
    #[arg(
        long,
        value_name = "IP:PORT",
        value_parser = parse_socket_address,
        required_unless_present = "passthrough"
    )]
    pub to: Option<SocketAddr>,
    #[command(flatten)]
    pub protection: Protection,
    /// Name for `status` and `sync` [default: DIR]
    #[arg(long, value_name = "NAME", value_parser = parse_name)]
    pub name: Option<String>,
    /// When a write is acknowledged: `memory`, once the secondary has applied it; `disk`, once it
    /// is on the disks of both servers; `fsync`, once it is queued for the secondary (for
    /// applications that flush important data); `async`, once it is applied locally (for distant
    /// servers; the last second of writes may be lost if the primary fails). In every mode except
    /// `async`, fsync waits for both disks, as do sync(2) and syncfs from Linux 6.18. Stores to
    /// shared mappings count as writes when they are written back, about once a second
    #[arg(long, value_name = "MODE", default_value = "memory")]
    pub ack: Ack,
    /// Start without waiting for the secondary, and track the changes for a later resync
    #[arg(long)]
    pub alone: bool,
    /// Exclude matching paths, anchored at the root of DIR, such as `/cache/**` (`**` matches
    /// across directories); may be repeated
    #[arg(long, value_name = "PATTERN", value_parser = parse_exclude_pattern)]
    pub exclude: Vec<String>,
    /// Keep the CPU awake while replicating, for lower latency at the cost of more power
    #[arg(long)]
    pub low_latency: bool,
    /// Socket interface for replication: `io_uring`, which falls back to plain sockets if the
    /// kernel refuses it, or `plain`
    #[arg(long, value_name = "NAME", default_value = "io_uring")]
    pub transport: Transport,
    /// Allow idmapped mounts of the directory, for containers with user namespaces (requires Linux
    /// 6.12)
    #[arg(long)]
    pub idmap: bool,
    /// Time without a response after which the secondary is considered lost
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = parse_duration)]
    pub peer_timeout: Duration,
    /// Maximum resync rate, such as 50MiB/s [default: unlimited]
    #[arg(long, value_name = "SIZE/s", value_parser = parse_rate)]
    pub resync_max_rate: Option<u64>,
    #[command(flatten)]
    pub block: super::MountVolumeArgs,
    /// Mount the file system layer without replication or activity log, for benchmarks
    #[arg(long, hide = true)]
    pub passthrough: bool,
    /// Keep recovery points, for benchmarks
    #[arg(long, hide = true)]
    pub recovery_points: bool,
}

#[derive(Clone, Debug, Args)]
#[command(after_help = RECEIVE_EXAMPLES)]
pub struct ReceiveArgs {
    /// Directory that holds the replica; it is read-only while this command runs
    #[arg(value_name = "DIR")]
    pub dir: PathBuf,
    /// Address and port on which to listen for the primary
    #[arg(long, value_name = "IP:PORT", value_parser = parse_socket_address)]
    pub listen: SocketAddr,
    /// Key file shared by both servers (mode 0600, see `understudy keygen`); encrypts all traffic
    #[arg(
        long,
        value_name = "FILE",
        required_unless_present = "insecure",
        conflicts_with = "insecure"
    )]
    pub key: Option<PathBuf>,
    /// Use no key: any client that can reach the port can read and modify the data
    #[arg(long)]
    pub insecure: bool,
    /// Name for `status` [default: DIR]
    #[arg(long, value_name = "NAME", value_parser = parse_name)]
    pub name: Option<String>,
    /// Replace data in DIR that is unrelated to the primary's or has diverged from it, after saving
    /// a conflict copy; otherwise the primary is refused
    #[arg(long)]
    pub discard_local: bool,
    /// Socket interface for replication: `io_uring`, which falls back to plain sockets if the
    /// kernel refuses it, or `plain`
    #[arg(long, value_name = "NAME", default_value = "io_uring")]
    pub transport: Transport,
    /// Size limit for the pre-resync snapshot, or 0 to take none [default: half of the free space]
    #[arg(long, value_name = "SIZE", value_parser = parse_size_limit)]
    pub snapshot_budget: Option<u64>,
    /// Time without a response after which the primary is considered lost
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = parse_duration)]
    pub peer_timeout: Duration,
    /// Keep recovery points, for benchmarks
    #[arg(long, hide = true)]
    pub recovery_points: bool,
}

#[derive(Clone, Debug, Args)]
pub struct SyncArgs {
    /// Name of the module or replica, as shown by `understudy status`
    #[arg(value_name = "NAME")]
    pub name: String,
    /// Only this directory of the module, by name or path [default: all]
    #[arg(long, value_name = "DIR")]
    pub directory: Option<String>,
    /// Stop waiting after this time
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = parse_duration)]
    pub timeout: Duration,
}

/// The losses that an operator can accept for a resync.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum ResyncLoss {
    /// Replace the pages that the last resync could not read with the secondary's versions, which
    /// may be outdated
    PeerPages,
}

#[derive(Clone, Debug, Args)]
pub struct ResyncArgs {
    /// Name of the module or replica, as shown by `understudy status`
    #[arg(value_name = "NAME")]
    pub name: String,
    /// Only this directory of the module, by name or path [default: all]
    #[arg(long, value_name = "DIR")]
    pub directory: Option<String>,
    /// Compare everything, not only the regions in the activity log. Unexplained differences on the
    /// secondary are saved as a conflict copy before they are overwritten
    #[arg(long)]
    pub full: bool,
    /// With --full: overwrite the secondary without saving a conflict copy
    #[arg(long, requires = "full")]
    pub no_preserve: bool,
    /// Confirm a loss; `understudy status` shows if one is required
    #[arg(long, value_name = "WORD", conflicts_with_all = ["full", "estimate"])]
    pub accept: Option<ResyncLoss>,
    /// Show how much a resync would have to compare, but do not start one
    #[arg(long, conflicts_with_all = ["full", "no_wait"])]
    pub estimate: bool,
    /// Do not wait for the resync to complete
    #[arg(long)]
    pub no_wait: bool,
    /// Same as --estimate. With --accept: list the affected data, but change nothing
    #[arg(long, conflicts_with_all = ["full", "no_wait"])]
    pub dry_run: bool,
    /// Stop waiting after this time; the resync continues
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = parse_duration)]
    pub timeout: Duration,
}

const VERIFY_EXAMPLES: &str = "\
Examples:
  Compare everything:
    understudy verify data
  Compare at a limited rate:
    understudy verify data --max-rate 50MiB/s
  Save both versions of whatever differs:
    understudy verify data --preserve
  Repair, if node2 has the correct data:
    understudy verify data --repair --source node2

verify reads both disks, and rewrites data that only one of them can read. If readable data \
differs, verify cannot determine which copy is correct. Inspect both versions before you repair: \
the directory is readable on both nodes. Without --source, --repair copies from the primary. A \
repair first saves everything that it overwrites as a conflict copy; see `understudy conflicts`.

The exit code is 5 if anything differed, even if it was repaired, or is still unreadable. \
Without a cluster, run the command where the directory is mounted. Ctrl-C stops the comparison.";

#[derive(Clone, Debug, Args)]
#[command(after_help = VERIFY_EXAMPLES)]
pub struct VerifyArgs {
    /// Name of the module or replica, as shown by `understudy status`
    #[arg(value_name = "NAME")]
    pub name: String,
    /// Only this directory of the module, by name or path [default: all]
    #[arg(long, value_name = "DIR")]
    pub directory: Option<String>,
    /// Overwrite the differences with the source's version, after saving them as a conflict copy
    #[arg(long)]
    pub repair: bool,
    /// The node that has the correct data [default: the primary]. Naming the secondary swaps the
    /// roles, which restarts the application. Without a cluster: `primary` or `secondary`
    #[arg(long, value_name = "NODE", requires = "repair")]
    pub source: Option<String>,
    /// Save both versions of the differences, as a conflict copy on each node
    #[arg(long)]
    pub preserve: bool,
    /// Repair without a conflict copy; the overwritten version is lost
    #[arg(long, requires = "repair", conflicts_with = "preserve")]
    pub no_preserve: bool,
    /// Compare and show what would be done, but repair no difference
    #[arg(long, conflicts_with = "no_wait")]
    pub dry_run: bool,
    /// Maximum read rate on each server, such as 50MiB/s [default: unlimited]
    #[arg(long, value_name = "SIZE/s", value_parser = parse_rate)]
    pub max_rate: Option<u64>,
    /// Do not wait for completion; `understudy status` shows when it has ended
    #[arg(long, conflicts_with = "stop")]
    pub no_wait: bool,
    /// Stop the running verify
    #[arg(long, conflicts_with_all = ["repair", "max_rate", "preserve", "dry_run"])]
    pub stop: bool,
    /// Stop the comparison after this time
    #[arg(long, value_name = "TIME", default_value = "7d", value_parser = parse_duration)]
    pub timeout: Duration,
}

impl VerifyArgs {
    /// Returns true if the command may swap the roles of a module.
    pub fn may_swap_roles(&self) -> bool {
        self.source
            .as_deref()
            .is_some_and(|source| !matches!(source, "primary" | "secondary"))
    }
}

const RELEASE_EXAMPLES: &str = "\
Examples:
  Release all directories before uninstalling:
    systemctl stop understudy; understudy release
  Release a module that is no longer configured:
    understudy release db

Your files are not changed. The command removes the read-only mount and understudy's metadata \
about the directory. The modules must be stopped on this node, and so must the daemon if they \
are still in its configuration. Removing the package runs this command automatically.";

/// The losses that an operator can accept when releasing a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum ReleaseLoss {
    /// Lose the record that this copy is only partly resynchronised
    Inconsistent,
    /// Delete the conflict copies stored in the directory
    Conflicts,
}

#[derive(Clone, Debug, Args)]
#[command(after_help = RELEASE_EXAMPLES)]
pub struct ReleaseArgs {
    /// Modules or replicas to release [default: all on this node]
    #[arg(value_name = "NAME")]
    pub names: Vec<String>,
    /// Confirm a loss; if one is required, the command is refused and shows the value to use
    #[arg(long, value_name = "WORD")]
    pub accept: Vec<ReleaseLoss>,
    /// Show which directories would be released, or what is still running, but change nothing
    #[arg(long)]
    pub dry_run: bool,
}

const CONFLICTS_EXAMPLES: &str = "\
Examples:
  List all conflict copies:
    understudy conflicts
  List those of one module:
    understudy conflicts data
  Export a conflict copy:
    understudy conflicts data export 20260102T030405Z-0a1b2c3d /srv/old
  Delete a conflict copy:
    understudy conflicts data remove 20260102T030405Z-0a1b2c3d

A conflict copy holds data that was replaced by the other node's: changes made during a split \
brain, or files that were in the directory before replication began. It is stored in the \
replicated directory's file system on that node, and uses space until it is removed. `export` \
copies it to a directory on the same node, preserving owners and times. If it is a complete \
copy, an application can be started on the exported directory. If the module has several \
directories, each is exported to DIR/NAME.

  Restore the pre-resync snapshot:
    understudy conflicts data restore

While a resync updates a consistent copy, the old data is saved in a snapshot. If the primary is \
lost before the resync completes, `restore` returns the copy to that outdated but consistent \
state.

  Skip a copy that does not fit:
    understudy conflicts data waive

A resync waits until the data that only the secondary has is saved as a conflict copy. `waive` \
discards that data permanently instead. First copy what you need from the secondary's directory. \
If the resync is instead waiting until the primary's data fits, `waive` starts it without a \
snapshot. --dry-run shows which of the two applies.";

#[derive(Clone, Debug, Args)]
#[command(
    after_help = CONFLICTS_EXAMPLES,
    override_usage = "understudy conflicts [OPTIONS] [NAME] [export ID DIR | remove ID | restore | \
                      waive]"
)]
pub struct ConflictsArgs {
    /// Module or replica [default: all], optionally followed by `export ID DIR`, `remove ID`,
    /// `restore` or `waive`
    #[arg(value_name = "ARGUMENT", num_args = 0..=4)]
    pub arguments: Vec<String>,
    /// The node to act on [default: this one for `restore`, the secondary for `waive`, otherwise
    /// the one that has the copy]
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    /// Show what `export`, `remove`, `restore` or `waive` would do, but change nothing
    #[arg(long)]
    pub dry_run: bool,
}
