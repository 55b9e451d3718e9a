//! The arguments of `align`.

use clap::Args;
use std::path::PathBuf;
use std::time::Duration;

const ALIGN_EXAMPLES: &str = "\
Run this on the node that is right. The files that it replaces on the other node are kept there.

Examples:
  List the differences, and what would be done:
    understudy align --dry-run
  Copy only one directory and one account:
    understudy align /etc/letsencrypt user:anna group:anna
  Accept that only one node has a package:
    understudy align --accept package:smartmontools";

#[derive(Clone, Debug, Args)]
#[command(after_help = ALIGN_EXAMPLES)]
pub struct AlignArgs {
    /// Differences as the plan names them, or directories [default: all that are not accepted]
    #[arg(value_name = "NAME")]
    pub names: Vec<String>,
    /// Node to change, if the cluster has more than two
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    /// Let this cron job, or this link that enables a unit, be active on both nodes; may be
    /// repeated
    #[arg(long, value_name = "PATH", conflicts_with = "accept")]
    pub both: Vec<PathBuf>,
    /// Accept the differences until they change, instead of removing them
    #[arg(long)]
    pub accept: bool,
    /// Show the plan and the accepted differences, but change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub yes: bool,
    /// With --yes, also change a node that is serving a module
    #[arg(long, requires = "yes")]
    pub while_serving: bool,
    /// Stop waiting after this time; the changes continue
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = super::parse_duration)]
    pub timeout: Duration,
}
