//! The arguments of `backup`, `restore` and `rewind`.

use super::time::parse_past_time;
use super::{parse_duration, parse_size_limit};
use clap::{ArgGroup, Args};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};
use uuid::Uuid;

const BACKUP_EXAMPLES: &str = "\
Examples:
  Back up with restic:
    understudy backup db -- restic backup /var/lib/postgresql
  Write an archive:
    understudy backup db -- tar -c /var/lib/postgresql > db.tar
  Run the command of [backup]:
    understudy backup db
  Fetch a file from a recovery point:
    understudy backup share --at 14:02 -- cp /srv/share/report.odt /root/

The command runs on the secondary, with your environment and working directory. It sees the \
module's directories and volumes at their usual paths, read-only and frozen at one instant. Its \
output and exit status are passed on. If the view is lost, the command is terminated and the \
backup fails.";

#[derive(Clone, Debug, Args)]
#[command(after_help = BACKUP_EXAMPLES)]
pub struct BackupArgs {
    /// Name of the module, as shown by `understudy status`
    #[arg(value_name = "MODULE")]
    pub module: String,
    /// Terminate the command after this time
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub timeout: Option<Duration>,
    /// Space for the data that is overwritten during the backup [default: half of the free space]
    #[arg(long, value_name = "SIZE", value_parser = parse_size_limit)]
    pub max_size: Option<u64>,
    /// Show the last recovery point up to this time; the command runs on the node that has it
    #[arg(long, value_name = "TIME", value_parser = parse_past_time, allow_hyphen_values = true)]
    #[arg(requires = "command", conflicts_with_all = ["max_size", "here"])]
    pub at: Option<SystemTime>,
    /// Show the recovery point with this ID (used by the daemon)
    #[arg(long, hide = true, requires = "here")]
    pub point: Option<Uuid>,
    /// Fail unless this node is the secondary; the command may be in the environment (used by the
    /// daemon)
    #[arg(long, hide = true)]
    pub here: bool,
    /// Record the result for `understudy status` (used by the daemon)
    #[arg(long, hide = true, requires = "here")]
    pub record: bool,
    /// Program and arguments [default: the scheduled backup in module.toml]
    #[arg(value_name = "COMMAND", last = true)]
    pub command: Vec<String>,
}

const RESTORE_EXAMPLES: &str = "\
Examples:
  Restore everything:
    restic restore latest --target /var/tmp/restore
    understudy restore db --from /var/tmp/restore
  Restore one directory:
    understudy restore share --from /var/tmp/restore --path /srv/share/sales
  Undo the last restore:
    understudy restore db --undo

The application is stopped during the restore, and this node becomes primary. The replaced files \
are preserved on both nodes until you run the command with --discard.";

#[derive(Clone, Debug, Args)]
#[command(after_help = RESTORE_EXAMPLES)]
#[command(
    group(
        ArgGroup::new("action")
            .required(true)
            .args(["from", "resume", "undo", "redo", "discard"])
    )
)]
pub struct RestoreArgs {
    /// Name of the module, as shown by `understudy status`
    #[arg(value_name = "MODULE")]
    pub module: String,
    /// Directory that contains the module's directories under their full paths
    #[arg(long, value_name = "DIR")]
    pub from: Option<PathBuf>,
    /// Restore only this file or directory, given by its full path (repeatable)
    #[arg(long, value_name = "PATH", conflicts_with_all = ["resume", "undo", "redo", "discard"])]
    pub path: Vec<PathBuf>,
    /// First give this volume a new file system; its current content is not preserved
    #[arg(long, value_name = "VOLUME", conflicts_with_all = ["resume", "undo", "redo", "discard"])]
    pub reformat: Option<String>,
    /// Delete the current data first, if there is no room for both, or to restore a raw volume
    #[arg(long, conflicts_with_all = ["path", "resume", "undo", "redo", "discard"])]
    pub no_preserve: bool,
    /// Complete an interrupted restore or undo
    #[arg(long)]
    pub resume: bool,
    /// Return to the files from before the last restore, even an interrupted one
    #[arg(long)]
    pub undo: bool,
    /// Return to the files from before the last undo
    #[arg(long)]
    pub redo: bool,
    /// Delete the preserved files, after which no restore can be undone
    #[arg(long)]
    pub discard: bool,
    #[command(flatten)]
    pub options: super::ApplyOptions,
}

const REWIND_EXAMPLES: &str = "\
Examples:
  List the recovery points:
    understudy rewind db
  Make one before a risky change:
    understudy rewind db --mark
  Return to the last point up to a time:
    understudy rewind db --to 14:02
  Return only one directory:
    understudy rewind share --to '2h ago' --path /srv/share/sales

The application is stopped during a rewind, and the node that has the point becomes primary.";

#[derive(Clone, Debug, Args)]
#[command(after_help = REWIND_EXAMPLES)]
pub struct RewindArgs {
    /// Name of the module, as shown by `understudy status`
    #[arg(value_name = "MODULE")]
    pub module: String,
    /// Return to the last recovery point up to this time, such as 14:02 or "2h ago"
    #[arg(long, value_name = "TIME", value_parser = parse_past_time, allow_hyphen_values = true)]
    pub to: Option<SystemTime>,
    /// Rewind only this file or directory, given by its full path (repeatable)
    #[arg(long, value_name = "PATH", requires = "to")]
    pub path: Vec<PathBuf>,
    /// Do not store the current content first, which needs less space but may lose it permanently
    #[arg(long, requires = "to")]
    pub no_preserve: bool,
    /// Make a recovery point now
    #[arg(long, conflicts_with = "to")]
    pub mark: bool,
    #[command(flatten)]
    pub options: super::ApplyOptions,
}
