//! Arguments of what is done with one directory: replicated by hand, brought up to date, compared, made plain again.

use super::{address, budget, duration, name, pattern, rate};
use clap::Args;
use fsrepl::node::options::{Ack, Transport};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

const MOUNT_EXAMPLES: &str = "\
Examples:
  Replicate a directory to the server at 10.0.0.2, where `understudy receive` runs:
    understudy mount /srv/data --to 10.0.0.2:7400 --key /etc/understudy/pair.key

  Start although the other server is down, and bring it up to date when it comes:
    understudy mount /srv/data --to 10.0.0.2:7400 --key /etc/understudy/pair.key --alone

  Leave temporary files out, and give the replica a short name for `status`:
    understudy mount /srv/data --to 10.0.0.2:7400 --key /etc/understudy/pair.key \\
      --exclude '/tmp/**' --name data

The line `ready` on standard output says that the application may use DIR. After it comes a
line for every change of state. SIGTERM writes everything out, unmounts and ends with code 0.";

const RECEIVE_EXAMPLES: &str = "\
Examples:
  Take the replica of a directory on this server's address 10.0.0.2:
    understudy receive /srv/data --listen 10.0.0.2:7400 --key /etc/understudy/pair.key

  Give up what lies in DIR because the other server has the good data:
    understudy receive /srv/data --listen 10.0.0.2:7400 --key /etc/understudy/pair.key --discard-local

The line `ready` on standard output says that the port is open. SIGTERM ends it cleanly with code 0.";

/// How the connection between the two servers is protected.
#[derive(Clone, Debug, Args)]
#[group(multiple = false)]
pub struct Protection {
    /// Key file shared by both servers (mode 0600, see `understudy keygen`); encrypts all traffic
    #[arg(long, value_name = "FILE", required_unless_present_any = ["insecure", "passthrough"])]
    pub key: Option<PathBuf>,
    /// No key: anybody who reaches the port can read and change the data
    #[arg(long)]
    pub insecure: bool,
}

#[derive(Clone, Debug, Args)]
#[command(after_help = MOUNT_EXAMPLES)]
pub struct MountArgs {
    /// The directory to replicate; it may hold data already and keeps its path
    #[arg(value_name = "DIR")]
    pub dir: PathBuf,
    /// The other server, where `understudy receive` listens
    #[arg(long, value_name = "IP:PORT", value_parser = address, required_unless_present = "passthrough")]
    pub to: Option<SocketAddr>,
    #[command(flatten)]
    pub protection: Protection,
    /// Name for `status` and `sync` [default: DIR]
    #[arg(long, value_name = "NAME", value_parser = name)]
    pub name: Option<String>,
    /// When a write is acknowledged: `memory`, when the other server has applied it; `disk`, when it is on the disks of
    /// both; `fsync`, when it is on its way there, for applications that flush what matters; `async`, when
    /// it is here, for servers far apart: the last second may be lost with this one. In all others fsync waits for both disks,
    /// but sync(2) and syncfs do not. Stores to shared mappings count as writes when they are written back, about once a second
    #[arg(long, value_name = "MODE", default_value = "memory")]
    pub ack: Ack,
    /// Start without the other server, and remember what it misses
    #[arg(long)]
    pub alone: bool,
    /// Leave out paths that match, from the top of DIR: `/cache/**` (`**` crosses folders); may be repeated
    #[arg(long, value_name = "PATTERN", value_parser = pattern)]
    pub exclude: Vec<String>,
    /// Keep the processor awake while replicating: faster answers, more power
    #[arg(long)]
    pub low_latency: bool,
    /// Socket interface for replication: `io_uring`, which falls back to plain sockets if the kernel refuses it, or `plain`
    #[arg(long, value_name = "NAME", default_value = "io_uring")]
    pub transport: Transport,
    /// Allow idmapped mounts of the directory, for containers with users of their own (Linux 6.12)
    #[arg(long)]
    pub idmap: bool,
    /// Silence after which the other server counts as lost
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = duration)]
    pub peer_timeout: Duration,
    /// Most that a resync sends in a second, such as 50MiB/s [default: what link and disks give]
    #[arg(long, value_name = "SIZE/s", value_parser = rate)]
    pub resync_max_rate: Option<u64>,
    /// The same file system layer with neither replication nor journal, for measurements
    #[arg(long, hide = true)]
    pub passthrough: bool,
}

#[derive(Clone, Debug, Args)]
#[command(after_help = RECEIVE_EXAMPLES)]
pub struct ReceiveArgs {
    /// The directory that becomes the replica; while this runs it can be read here, not written
    #[arg(value_name = "DIR")]
    pub dir: PathBuf,
    /// Address and port of this server that the other one connects to
    #[arg(long, value_name = "IP:PORT", value_parser = address)]
    pub listen: SocketAddr,
    /// Key file shared by both servers (mode 0600, see `understudy keygen`); encrypts all traffic
    #[arg(
        long,
        value_name = "FILE",
        required_unless_present = "insecure",
        conflicts_with = "insecure"
    )]
    pub key: Option<PathBuf>,
    /// No key: anybody who reaches the port can read and change the data
    #[arg(long)]
    pub insecure: bool,
    /// Name for `status` [default: DIR]
    #[arg(long, value_name = "NAME", value_parser = name)]
    pub name: Option<String>,
    /// Give up data in DIR that is no replica of the sender's; without it such a DIR is refused
    #[arg(long)]
    pub discard_local: bool,
    /// Socket interface for replication: `io_uring`, which falls back to plain sockets if the kernel refuses it, or `plain`
    #[arg(long, value_name = "NAME", default_value = "io_uring")]
    pub transport: Transport,
    /// Bytes that the state before a resync may take while the resync runs, 0 to keep none of it [default: half of
    /// what is free]
    #[arg(long, value_name = "SIZE", value_parser = budget)]
    pub keep_budget: Option<u64>,
    /// Silence after which the other server counts as lost
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = duration)]
    pub peer_timeout: Duration,
}

#[derive(Clone, Debug, Args)]
pub struct SyncArgs {
    /// The replica, as `understudy status` names it
    #[arg(value_name = "NAME")]
    pub name: String,
    /// Of a module with several directories only this one, by its name or path [default: all]
    #[arg(long, value_name = "DIR")]
    pub directory: Option<String>,
    /// Give up waiting after this time
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = duration)]
    pub timeout: Duration,
}

#[derive(Clone, Debug, Args)]
pub struct ResyncArgs {
    /// The replica, as `understudy status` names it
    #[arg(value_name = "NAME")]
    pub name: String,
    /// Of a module with several directories only this one, by its name or path [default: all]
    #[arg(long, value_name = "DIR")]
    pub directory: Option<String>,
    /// Compare everything, whatever change tracking says. Unexplained differences on the secondary
    /// are saved as a conflict copy before they are overwritten
    #[arg(long)]
    pub full: bool,
    /// With --full: overwrite the secondary without saving a conflict copy
    #[arg(long, requires = "full")]
    pub no_preserve: bool,
    /// Only say what a resync would have to look at
    #[arg(long, conflicts_with_all = ["full", "no_wait"])]
    pub estimate: bool,
    /// Do not wait for the end
    #[arg(long)]
    pub no_wait: bool,
    /// The same as --estimate
    #[arg(long, conflicts_with_all = ["full", "no_wait"])]
    pub dry_run: bool,
    /// Give up waiting after this time; the resync goes on
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = duration)]
    pub timeout: Duration,
}

const VERIFY_EXAMPLES: &str = "\
Examples:
  Compare everything:                          understudy verify data
  Read from the disks, at a limited rate:      understudy verify data --direct --max-rate 50MiB/s
  Save both versions of whatever differs:      understudy verify data --preserve
  Repair, if node2 has the correct data:       understudy verify data --repair --source node2

verify cannot determine which copy is correct. Inspect both versions before you repair: the
directory is readable on both nodes. Without --source, --repair copies from the primary. A repair
first saves everything that it overwrites as a conflict copy; see `understudy kept`.

The exit code is 5 if anything differed, even if it was repaired. Without a cluster, run the command
where the directory is mounted. Ctrl-C stops the comparison.";

#[derive(Clone, Debug, Args)]
#[command(after_help = VERIFY_EXAMPLES)]
pub struct VerifyArgs {
    /// The replica, as `understudy status` names it
    #[arg(value_name = "NAME")]
    pub name: String,
    /// Of a module with several directories only this one, by its name or path [default: all]
    #[arg(long, value_name = "DIR")]
    pub directory: Option<String>,
    /// Overwrite what differs with the source's version, after saving it as a conflict copy
    #[arg(long)]
    pub repair: bool,
    /// The node that has the correct data [default: the primary]. Naming the secondary swaps the
    /// roles, which restarts the application. Without a cluster: `primary` or `secondary`
    #[arg(long, value_name = "NODE", requires = "repair")]
    pub source: Option<String>,
    /// Save both versions of what differs, as a conflict copy on each node
    #[arg(long)]
    pub preserve: bool,
    /// Repair without a conflict copy; the overwritten version is lost
    #[arg(long, requires = "repair", conflicts_with = "preserve")]
    pub no_preserve: bool,
    /// Compare and show what would be done, but change nothing
    #[arg(long, conflicts_with = "no_wait")]
    pub dry_run: bool,
    /// Read from the disks, past the page caches
    #[arg(long)]
    pub direct: bool,
    /// Most that each server reads in a second, such as 50MiB/s [default: what the disks give]
    #[arg(long, value_name = "SIZE/s", value_parser = rate)]
    pub max_rate: Option<u64>,
    /// Do not wait for the end; `understudy status` shows how far it is
    #[arg(long, conflicts_with = "stop")]
    pub no_wait: bool,
    /// Stop the one that runs
    #[arg(long, conflicts_with_all = ["repair", "direct", "max_rate", "preserve", "dry_run"])]
    pub stop: bool,
    /// Stop after this time
    #[arg(long, value_name = "TIME", default_value = "7d", value_parser = duration)]
    pub timeout: Duration,
}

impl VerifyArgs {
    /// Returns true if the command may swap the roles of a module.
    pub fn may_swap(&self) -> bool {
        self.source
            .as_deref()
            .is_some_and(|source| !matches!(source, "primary" | "secondary"))
    }
}

const RELEASE_EXAMPLES: &str = "\
Examples:
  Everything here, before understudy goes:    systemctl stop understudy; understudy release
  One module that is not configured any more: understudy release db

Your files stay as they are; what goes is the read-only cover and what understudy remembers in and of the directory.
Modules have to be stopped here, and the daemon too while it knows them. Removing the package does this by itself.";

/// What may go with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Gone {
    /// That this copy was never finished will not be known any more
    Inconsistent,
    /// Data that gave way and is kept in the directory is removed
    Kept,
}

#[derive(Clone, Debug, Args)]
#[command(after_help = RELEASE_EXAMPLES)]
pub struct ReleaseArgs {
    /// Replicas, by the names of their modules [default: all of this node]
    #[arg(value_name = "NAME")]
    pub names: Vec<String>,
    /// What may be lost; it is refused, with the word, where one is needed
    #[arg(long, value_name = "WORD")]
    pub accept: Vec<Gone>,
    /// Only say which directories that would be, or what still runs
    #[arg(long)]
    pub dry_run: bool,
}

const KEPT_EXAMPLES: &str = "\
Examples:
  List what is kept of all modules and replicas: understudy kept
  Of one:                                        understudy kept data
  Copy a kept tree to where it can be used:      understudy kept data export 20260102T030405Z-0a1b2c3d /srv/old
  Remove a kept tree for good:                   understudy kept data remove 20260102T030405Z-0a1b2c3d

Kept is whatever one server gave up for the other's data: changes of a server that went on alone, and files that
were no copy at all. It lies on that server, beside the data, and takes room there until it is removed. The
directory that `export` makes, on the same server, has the files with their owners and times; of a whole tree an
application can be started on it.

  Put back what a copy was before a resync that is cut off for good: understudy kept data restore

While a resync makes a copy that was whole into a newer one, what it changes is saved. When the other server
is lost before the end, the copy can be made again what it was: outdated, but whole.

  Let a resync proceed although its conflict copy does not fit: understudy kept data waive

A resync waits until the data that only the secondary has is preserved. `waive` discards that data
permanently. Copy what you need from the secondary's directory first.";

#[derive(Clone, Debug, Args)]
#[command(after_help = KEPT_EXAMPLES)]
pub struct KeptArgs {
    /// The replica [default: all], then `export ID DIR` to copy one, `remove ID` to remove it, `restore` or `waive`
    #[arg(value_name = "[NAME] [export ID DIR | remove ID | restore | waive", num_args = 0..=4)]
    pub words: Vec<String>,
    /// The node for `restore` [default: this one] or `waive` [default: the secondary]
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    /// For `restore` and `waive`: only report whether it can be done
    #[arg(long)]
    pub dry_run: bool,
}
