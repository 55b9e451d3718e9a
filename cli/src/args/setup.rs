//! Arguments of what makes, imports, checks and carries a configuration.

use super::Pace;
use clap::{Args, Subcommand};
use cluster::invite::Code;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

#[derive(Clone, Debug, Args)]
pub struct ConfigArgs {
    #[command(subcommand)]
    pub command: ConfigCommand,
}

#[derive(Clone, Debug, Subcommand)]
pub enum ConfigCommand {
    /// Find every mistake before anything starts; ends with code 2 if there is one
    Check(ConfigCheckArgs),
    /// Show what differs between this node's configuration and the other nodes'
    Diff(ConfigDiffArgs),
    /// Carry this node's configuration to the other nodes, which take it in at once
    Push(ConfigPushArgs),
}

const CONFIG_CHECK_EXAMPLES: &str = "\
Examples:
  Everything in /etc/understudy, and this machine:   understudy config check
  One module's file while it is being written:       understudy config check modules/db/module.toml

Every mistake is a line of its own: file, line and key, what is there, and what was expected. Where a daemon
runs, what has to be the same on all nodes is compared as well, unless files are named.";

#[derive(Clone, Debug, Args)]
#[command(after_help = CONFIG_CHECK_EXAMPLES)]
pub struct ConfigCheckArgs {
    /// Only these files [default: all of the configuration, and whether this machine has what it needs]
    #[arg(value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// Check this machine as the node of that name [default: the node whose address it has]
    #[arg(long, value_name = "NAME", conflicts_with = "files")]
    pub node: Option<String>,
}

#[derive(Clone, Debug, Args)]
pub struct ConfigDiffArgs {
    /// Only this node
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
}

#[derive(Clone, Debug, Args)]
pub struct ConfigPushArgs {
    /// Only to this node
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    #[command(flatten)]
    pub pace: Pace,
}

#[derive(Clone, Debug, Args)]
pub struct ModuleCommandArgs {
    #[command(subcommand)]
    pub command: ModuleCommand,
}

#[derive(Clone, Debug, Subcommand)]
pub enum ModuleCommand {
    /// List the applications that there are ready modules for, and what each wants to know
    Templates(TemplatesArgs),
    /// Make a module from a template, and check it
    Create(CreateArgs),
}

#[derive(Clone, Debug, Args)]
pub struct TemplatesArgs {
    /// Only this one, with all its keys
    #[arg(value_name = "TEMPLATE")]
    pub name: Option<String>,
}

const CREATE_EXAMPLES: &str = "\
Examples:
  See what a template wants to know:   understudy module templates postgresql
  Make a module of it:                 understudy module create db --from postgresql --set address=10.0.0.100/24
  Keep a service alive as it runs now: understudy module create shop --from-unit shop.service --set address=10.0.0.100/24
  Only look at what would be written:  understudy module create db --from mirror --set directory=/srv/db --dry-run

The files go to modules/NAME in the configuration directory; what is there is never overwritten. Then carry it to
the other nodes with `understudy config push`. What is not set and can be found out is: the nodes, where a database has its data.";

#[derive(Clone, Debug, Args)]
#[command(after_help = CREATE_EXAMPLES)]
pub struct CreateArgs {
    /// What the module is called
    #[arg(value_name = "NAME")]
    pub name: String,
    /// The template
    #[arg(long, value_name = "TEMPLATE", required_unless_present = "from_unit")]
    pub from: Option<String>,
    /// A service of systemd on this machine: what it writes and where it listens is found out while it runs. It is neither changed nor stopped
    #[arg(long, value_name = "UNIT", conflicts_with = "from")]
    pub from_unit: Option<String>,
    /// A value that the template wants; may be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = setting)]
    pub set: Vec<(String, String)>,
    /// Only print the files
    #[arg(long)]
    pub dry_run: bool,
}

fn setting(word: &str) -> Result<(String, String), String> {
    match word.split_once('=') {
        Some((key, value)) if !key.trim().is_empty() => {
            Ok((key.trim().to_owned(), value.to_owned()))
        }
        _ => Err("expected KEY=VALUE, such as directory=/srv/db".into()),
    }
}

const INIT_EXAMPLES: &str = "\
Examples:
  This machine is the first node, and is called as it is:   understudy init --name shop --address 10.0.0.1
  On two networks, with a name of its own:                  understudy init --name shop --node alpha=10.0.0.1,10.1.0.1

Say it on one machine only. Others get everything with `understudy invite` here and `understudy join` there.";

#[derive(Clone, Debug, Args)]
#[command(after_help = INIT_EXAMPLES)]
pub struct InitArgs {
    /// Name of the cluster
    #[arg(long, value_name = "NAME")]
    pub name: String,
    /// This machine's addresses, in order of networks [default: the one that it reaches others from]
    #[arg(
        long,
        value_name = "IP[,IP]...",
        value_delimiter = ',',
        conflicts_with = "node"
    )]
    pub address: Vec<IpAddr>,
    /// A node with its addresses, in order of networks; the others join by themselves, or are named here, too
    #[arg(long, value_name = "NAME=IP[,IP]...", value_parser = node)]
    pub node: Vec<NewNode>,
    /// Only print the file
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Clone, Debug, Args)]
pub struct ConsoleArgs {
    /// On a server without a cluster: where its set-up is served [default: the address that it reaches others from]
    #[arg(long, value_name = "IP")]
    pub address: Option<IpAddr>,
}

const INVITE_EXAMPLES: &str = "\
Examples:
  A second server:               understudy invite
  A witness on a third machine:  understudy invite --witness

It prints the command for the other machine, with a code that is good for one machine and ten minutes, and waits.
The code may be said aloud: who hears it later can do nothing with it, and five wrong ones end the invitation.";

#[derive(Clone, Debug, Args)]
#[command(after_help = INVITE_EXAMPLES)]
pub struct InviteArgs {
    /// Invite the witness: it votes when the nodes have lost each other, and gets no key but its own
    #[arg(long)]
    pub witness: bool,
    /// Take the invitation back after this time, at most ten minutes
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = super::duration)]
    pub timeout: Duration,
}

const JOIN_EXAMPLES: &str = "\
Examples:
  As `understudy invite` printed it:    understudy join 10.0.0.1 4821-7093
  This machine has several networks:    understudy join 10.0.0.1 4821-7093 --address 10.0.0.2,10.1.0.2";

#[derive(Clone, Debug, Args)]
#[command(after_help = JOIN_EXAMPLES)]
pub struct JoinArgs {
    /// The node on which `understudy invite` was said
    #[arg(value_name = "IP[:PORT]", value_parser = cluster::invite::host_at)]
    pub to: SocketAddr,
    /// The digits that it printed
    #[arg(value_name = "CODE")]
    pub code: Code,
    /// Name of this node [default: the machine's]
    #[arg(long, value_name = "NAME", value_parser = name)]
    pub name: Option<String>,
    /// This machine's addresses, in the order of networks [default: those from which the other node is reached]
    #[arg(long, value_name = "IP[,IP]...", value_delimiter = ',')]
    pub address: Vec<IpAddr>,
    /// The configuration that is here gives way; it is kept beside the new one
    #[arg(long)]
    pub replace: bool,
}

fn name(word: &str) -> Result<String, String> {
    if cluster::config::is_name(word) {
        Ok(word.to_owned())
    } else {
        Err("expected letters, digits, `.`, `_` and `-`".into())
    }
}

/// A node as `init` is told of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewNode {
    /// Its name.
    pub name: String,
    /// In order of networks.
    pub addresses: Vec<IpAddr>,
}

fn node(word: &str) -> Result<NewNode, String> {
    let expected = || {
        "expected a name and addresses, such as alpha=10.0.0.1 or alpha=10.0.0.1,10.1.0.1"
            .to_owned()
    };
    let (name, addresses) = word.split_once('=').ok_or_else(expected)?;
    let addresses: Result<Vec<IpAddr>, _> = addresses.split(',').map(str::parse).collect();
    match addresses {
        Ok(addresses) if !name.is_empty() => Ok(NewNode {
            name: name.to_owned(),
            addresses,
        }),
        _ => Err(expected()),
    }
}

// Arguments of the way over from other products.

const IMPORT_EXAMPLES: &str = "\
Examples:
  A module of SafeKit, with its scripts:   understudy import safekit /opt/safekit/modules/crm
  With its nodes and their addresses:      understudy import safekit crm --cluster cluster.xml
  Only look at what would be written:      understudy import safekit crm --dry-run
  An address that keepalived moves, and a directory that is to be on both servers:
                                           understudy import keepalived keepalived.conf --directory /srv/a

The other product is only read. What needs a human is a line that begins with `to do`, here and in the
module's README.md.";

#[derive(Clone, Debug, Args)]
#[command(after_help = IMPORT_EXAMPLES)]
pub struct ImportArgs {
    #[command(subcommand)]
    pub from: ImportFrom,
}

#[derive(Clone, Debug, Subcommand)]
pub enum ImportFrom {
    /// From a module of SafeKit: its userconfig.xml, and the scripts beside it
    Safekit(SafekitArgs),
    /// From an instance of keepalived.conf: its addresses, checks and scripts
    Keepalived(KeepalivedArgs),
}

/// What every import takes.
#[derive(Clone, Debug, Args)]
pub struct ImportOptions {
    /// What the new module is called [default: as it was]
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// Where it runs [default: the nodes of cluster.toml]
    #[arg(long, value_name = "NODE,NODE", value_delimiter = ',')]
    pub nodes: Vec<String>,
    /// A directory that is to be on both servers, beside those that are replicated already; may be repeated
    #[arg(long, value_name = "DIR")]
    pub directory: Vec<String>,
    /// Only print the files
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Clone, Debug, Args)]
pub struct SafekitArgs {
    /// userconfig.xml, or the module's directory: /opt/safekit/modules/NAME, or an unpacked NAME.safe
    #[arg(value_name = "PATH")]
    pub path: PathBuf,
    /// SafeKit's cluster.xml: says what the nodes are called, and their addresses
    #[arg(long, value_name = "FILE")]
    pub cluster: Option<PathBuf>,
    #[command(flatten)]
    pub options: ImportOptions,
}

#[derive(Clone, Debug, Args)]
pub struct KeepalivedArgs {
    /// The file, of the server where this is said
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// Which vrrp_instance, or vrrp_sync_group, where there are several: each becomes a module of its own
    #[arg(long, value_name = "NAME")]
    pub instance: Option<String>,
    #[command(flatten)]
    pub options: ImportOptions,
}
