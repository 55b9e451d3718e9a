//! Arguments of what an operator asks of a cluster's modules.

use super::duration;
use clap::{Args, Subcommand, ValueEnum};
use std::path::PathBuf;
use std::time::Duration;

const STATUS_EXAMPLES: &str = "\
Examples:
  Everything that this node knows:            understudy status
  One module, redrawn as it changes:          understudy status db --watch
  For a monitoring system (codes 0 to 3):     understudy status --check
  For a script:                               understudy status --json

With --check the codes are those of monitoring plugins: 0 fine, 1 warning, 2 critical, 3 unknown.";

#[derive(Clone, Debug, Args)]
#[command(after_help = STATUS_EXAMPLES)]
pub struct StatusArgs {
    /// Only this module or replica [default: all]
    #[arg(value_name = "NAME")]
    pub name: Option<String>,
    /// Go on showing it: redrawn on a terminal, one line for each change elsewhere
    #[arg(long, conflicts_with = "check")]
    pub watch: bool,
    /// One line and an exit code for a monitoring system
    #[arg(long)]
    pub check: bool,
}

/// What every command that changes something takes.
#[derive(Clone, Debug, Args)]
pub struct Pace {
    /// Only say what would follow
    #[arg(long)]
    pub dry_run: bool,
    /// Give up waiting after this time; what was ordered goes on
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = duration)]
    pub timeout: Duration,
    /// Do not wait for the end
    #[arg(long)]
    pub no_wait: bool,
}

/// An order to a module, on one node or where it concerns.
#[derive(Clone, Debug, Args)]
pub struct OrderArgs {
    /// The module, as `understudy status` names it
    #[arg(value_name = "MODULE")]
    pub module: String,
    /// Only on this node
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    #[command(flatten)]
    pub pace: Pace,
}

/// An order that finds its node by itself.
#[derive(Clone, Debug, Args)]
pub struct ModuleArgs {
    /// The module, as `understudy status` names it
    #[arg(value_name = "MODULE")]
    pub module: String,
    #[command(flatten)]
    pub pace: Pace,
}

/// What an operator may accept to lose.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Accept {
    /// The very first start: this node's directories are the good ones
    First,
    /// What was written elsewhere since this node's data was last up to date
    Outdated,
    /// A copy that was never finished: files of different moments
    Inconsistent,
    /// What the other node wrote while both went on alone
    Split,
}

impl From<Accept> for cluster::failover::Accept {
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
  The very first start, with the good data here:     understudy promote db --accept first
  With the good data on node2:                       understudy promote db --node node2 --accept first
  The other server will not come back, and this one's data is older:
                                                     understudy promote db --accept outdated

Without --accept a node is promoted only when nothing is lost by it; the refusal names the word that is
needed. What is lost by accepting is printed first.

At the very first start what both nodes have is shown. The side that is empty, has less, or is older, is
refused as the good one unless --replace names the node whose files give way:
                                                     understudy promote db --accept first --replace node2
What gives way is kept there in any case, until you remove it: `understudy kept db`.";

#[derive(Clone, Debug, Args)]
#[command(after_help = PROMOTE_EXAMPLES)]
pub struct PromoteArgs {
    /// The module, as `understudy status` names it
    #[arg(value_name = "MODULE")]
    pub module: String,
    /// The node that becomes primary [default: this one]
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    /// What may be lost
    #[arg(long, value_name = "WORD")]
    pub accept: Option<Accept>,
    /// With `--accept first`: the files of this node give way although they look like the good ones
    #[arg(long, value_name = "NODE")]
    pub replace: Option<String>,
    #[command(flatten)]
    pub pace: Pace,
}

/// A switch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Switch {
    /// On
    On,
    /// Off
    Off,
}

/// Something that is on or off for a module.
#[derive(Clone, Debug, Args)]
pub struct SwitchArgs {
    /// on or off
    #[arg(value_name = "on|off")]
    pub to: Switch,
    #[command(flatten)]
    pub order: OrderArgs,
}

const WAIT_EXAMPLES: &str = "\
Examples:
  Until this node serves, with a secondary that has everything:   understudy wait db --state PRIM
  Until the other one follows:                                    understudy wait db --node node2 --state SECOND

ALONE, PRIM, SECOND and UP are waited for until they are ready as well: the application runs, the replica is in sync.";

#[derive(Clone, Debug, Args)]
#[command(after_help = WAIT_EXAMPLES)]
pub struct WaitArgs {
    /// The module, as `understudy status` names it
    #[arg(value_name = "MODULE")]
    pub module: String,
    /// The state that is waited for: STOP, WAIT, ALONE, PRIM, SECOND or UP
    // Here this is no directory, but clap shares it with the option of every command and wants one type of both.
    #[arg(long, value_name = "STATE", value_parser = state_word, required = true)]
    pub state: PathBuf,
    /// On this node [default: the one where this is said]
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    /// Give up after this time
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = duration)]
    pub timeout: Duration,
}

/// States of a module on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StateWord {
    /// Stopped
    Stop,
    /// Started, serves nothing
    Wait,
    /// Serves without a secondary that has everything
    Alone,
    /// Serves, and the secondary has everything
    Prim,
    /// Follows, and has everything
    Second,
    /// A server of a farm, or a service, that serves
    Up,
}

impl WaitArgs {
    /// The state that is waited for.
    pub fn wanted(&self) -> Option<StateWord> {
        StateWord::ALL
            .into_iter()
            .find(|state| self.state.to_str() == Some(state.word()))
    }
}

fn state_word(word: &str) -> Result<PathBuf, String> {
    let found = StateWord::ALL
        .into_iter()
        .find(|state| state.word().eq_ignore_ascii_case(word));
    found
        .map(|state| state.word().into())
        .ok_or_else(|| "expected STOP, WAIT, ALONE, PRIM, SECOND or UP".into())
}

impl StateWord {
    /// All of them.
    const ALL: [StateWord; 6] = [
        StateWord::Stop,
        StateWord::Wait,
        StateWord::Alone,
        StateWord::Prim,
        StateWord::Second,
        StateWord::Up,
    ];

    /// As it is in `status`.
    pub fn word(self) -> &'static str {
        match self {
            StateWord::Stop => "STOP",
            StateWord::Wait => "WAIT",
            StateWord::Alone => "ALONE",
            StateWord::Prim => "PRIM",
            StateWord::Second => "SECOND",
            StateWord::Up => "UP",
        }
    }
}

#[derive(Clone, Debug, Args)]
pub struct LogArgs {
    /// The module, as `understudy status` names it
    #[arg(value_name = "MODULE")]
    pub module: String,
    /// Go on with what comes
    #[arg(long, short)]
    pub follow: bool,
    /// The log of this node [default: the one where this is said]
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    /// How many of the last events
    #[arg(long, short = 'n', value_name = "COUNT", default_value_t = 50, value_parser = clap::value_parser!(u32).range(0..=1000))]
    pub lines: u32,
}

const FARM_EXAMPLES: &str = "\
Examples:
  Which server answers this client:             understudy farm whose 192.0.2.7 web
  With a rule that looks at the port as well:   understudy farm whose 192.0.2.7:50123 web";

#[derive(Clone, Debug, Args)]
#[command(after_help = FARM_EXAMPLES)]
pub struct FarmArgs {
    #[command(subcommand)]
    pub command: FarmCommand,
}

#[derive(Clone, Debug, Subcommand)]
pub enum FarmCommand {
    /// Say which server of a farm a client's connections go to
    Whose {
        /// Address of the client, with its port if that counts
        #[arg(value_name = "CLIENT_IP[:PORT]")]
        client: String,
        /// The farm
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
    /// The next server has this node's name: it gets a first copy, and the former one is refused whenever it comes back
    Replace(NodeReplaceArgs),
}

const NODE_REPLACE_EXAMPLES: &str = "\
Examples:
  node2 burnt down; on a node that is left:      understudy node replace node2
  then let the new server in:                    understudy invite
  and on it, with the code that was printed:     understudy join 10.0.0.1 CODE

It is for a server whose disk is gone or is not to be trusted. One that was only off for a while just comes back:
it gets what changed.";

#[derive(Clone, Debug, Args)]
#[command(after_help = NODE_REPLACE_EXAMPLES)]
pub struct NodeReplaceArgs {
    /// The node, as `understudy status` names it; its server must be off
    #[arg(value_name = "NODE")]
    pub node: String,
    #[command(flatten)]
    pub pace: Pace,
}

#[derive(Clone, Debug, Args)]
pub struct ShutdownArgs {
    /// Give up waiting after this time; modules go on stopping
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = duration)]
    pub timeout: Duration,
    /// Do nothing unless systemd says that the whole system is stopping: a restart of the daemon leaves modules alone
    #[arg(long)]
    pub with_system: bool,
    /// Only say what would stop
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Clone, Debug, Args)]
pub struct SupportArgs {
    /// The file to make; nothing secret is in it
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
}

#[derive(Clone, Debug, Args)]
pub struct ReloadArgs {
    /// Give up waiting after this time
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = duration)]
    pub timeout: Duration,
}

const FENCE_EXAMPLES: &str = "\
Examples:
  understudy fence confirm node2    on node1, after verifying that node2 has no power";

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
Who is told is in [notify] of cluster.toml: a program, a webhook (Slack, Teams, ntfy, Gotify, PagerDuty, ...), mail. He is told when a
module runs on another node, when nobody could take over, when it is down, and when all is well again.";

#[derive(Clone, Debug, Args)]
#[command(after_help = NOTIFY_EXAMPLES)]
pub struct NotifyArgs {
    #[command(subcommand)]
    pub command: NotifyCommand,
}

#[derive(Clone, Debug, Subcommand)]
pub enum NotifyCommand {
    /// Tell everybody now that this is a test, from this node, and say whether it arrived
    Test,
}
