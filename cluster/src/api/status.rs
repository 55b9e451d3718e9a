//! `status`: what the daemon says, judges and shows, and what every reader of its JSON gets. Unknown keys are passed over, missing
//! ones have their default: a daemon may be of another version.

use crate::failover::{Readiness, Trouble};
use fsrepl::kept::consistent::Shown;
use fsrepl::node::api::{Directory, KeptTree, Lag, Resync};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::path::PathBuf;
use uuid::Uuid;
use vip::farm::FarmStatus;

/// How bad. The order counts: the worst is the greatest.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum Level {
    /// As it should be.
    Ok,
    /// The service runs; something that protects it is missing, or an operator has switched it off.
    Warning,
    /// Nobody serves.
    Critical,
}

impl Level {
    /// As monitoring systems say it.
    pub fn word(self) -> &'static str {
        match self {
            Level::Ok => "OK",
            Level::Warning => "WARNING",
            Level::Critical => "CRITICAL",
        }
    }
}

/// What a module has come to, in words for people.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Verdict {
    pub level: Level,
    /// Stable.
    pub code: String,
    /// What happened.
    pub what: String,
    /// Whether anything is lost; empty where there is nothing to say, or nobody knows.
    pub lost: String,
    /// What to do now, with the command; empty: nothing.
    pub todo: String,
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let said: Vec<&str> = [&self.what, &self.lost, &self.todo]
            .into_iter()
            .map(String::as_str)
            .filter(|text| !text.is_empty())
            .collect();
        f.write_str(&said.join(" "))
    }
}

/// One thing to look at, beside what the verdicts say.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Finding {
    /// How bad; `ok` is for what somebody should know and monitoring systems need not.
    pub level: Level,
    /// Stable.
    pub code: String,
    /// Of which module; empty: of the nodes.
    pub module: String,
    /// What, and what to do.
    pub text: String,
}

/// All of it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "Cluster")]
pub struct ClusterStatus {
    pub schema: u32,
    /// Its name.
    pub cluster: String,
    /// Who answers.
    pub node: String,
    pub version: String,
    pub config_digest: String,
    pub modules: Vec<ModuleStatus>,
    pub nodes: Vec<NodeStatus>,
    pub quorum: QuorumStatus,
    /// What is not as it should be; none of a daemon that is older than this.
    pub to_look_at: Option<Vec<Finding>>,
    /// What the answering node finds wrong with itself.
    pub warnings: Vec<Warning>,
}

/// What the daemon wants looked at, in its words.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Warning {
    pub code: String,
    pub text: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<PathBuf>,
}

/// Who decides between isolated nodes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "Quorum")]
pub struct QuorumStatus {
    pub kind: String,
    pub words: String,
    /// Written in the configuration, also where it is none; what is not told is not doubted.
    pub meant: Option<bool>,
}

/// A node of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "Node")]
pub struct NodeStatus {
    pub node: String,
    pub reachable: bool,
    pub version: Option<String>,
    pub config_digest: Option<String>,
    pub networks: Vec<NetworkStatus>,
}

/// One network to it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "Network")]
pub struct NetworkStatus {
    pub network: u64,
    /// `up`, or what it is instead.
    pub state: String,
    pub silence_seconds: f64,
}

/// A module.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "Module")]
pub struct ModuleStatus {
    pub name: String,
    /// `mirror`, `farm`, `service`.
    pub kind: String,
    /// Who answers.
    pub node: String,
    /// What it is there.
    #[serde(flatten)]
    pub here: Standing,
    pub nodes: Vec<OnNode>,
    pub resync: Option<Resync>,
    pub can_fail_over: CanFailOver,
    #[serde(deserialize_with = "none_is_empty")]
    pub virtual_ips: Vec<Address>,
    #[serde(deserialize_with = "none_is_empty")]
    pub kept: Vec<KeptTree>,
    /// The state from before a resync, of the answering node.
    pub consistent: Option<Shown>,
    /// The pre-resync snapshot of the other node, while it is being resynchronised.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer_consistent: Option<Shown>,
    /// The data of the responding node is outdated and only guaranteed to hold flushed writes.
    pub crash_consistent: bool,
    /// Of the node that serves, and those that fail on the answering one; all of that one where nobody serves.
    #[serde(deserialize_with = "none_is_empty")]
    pub checks: Vec<CheckStatus>,
    /// Automatic failover is on.
    pub failover: bool,
    pub checks_on: bool,
    pub directories: Vec<PathBuf>,
    /// Of several.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub directory_states: Vec<Directory>,
    /// With `ack = "fsync"` and `"async"`, of the node that serves in sync, when it is asked itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lag: Option<Lag>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub farm: Option<FarmOnNode>,
    /// When it was last known to be served, while nobody does.
    pub served_until: Option<String>,
    /// In words for people; none of a daemon that is older than this.
    pub verdict: Option<Verdict>,
}

/// What a module is on a node, in that node's own words.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Standing {
    /// The contract's word.
    pub state: String,
    pub readiness: Readiness,
    pub reason: String,
    /// Stable.
    pub reason_code: String,
    /// RFC 3339.
    pub since: Option<String>,
    /// What is known of the data; empty where there is none.
    pub data: Option<String>,
    /// Of the data.
    pub generation: Option<Uuid>,
    /// Where the machine is: for those who look closer.
    pub phase: String,
    /// What went wrong last and is not cured.
    pub trouble: Option<Trouble>,
    /// The application's own words about it.
    pub said: Option<String>,
    /// Its engine is connected with the other one.
    pub session: Option<bool>,
    /// The transport of the replication stream on this node, while its engine is connected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub transport: Option<fsrepl::transport::TransportStatus>,
    /// With `ack = "fsync"` and `"async"`, while it lasts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub congestion: Option<Lag>,
    /// On a primary, the number of differences that the last verify found and did not repair.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unrepaired_differences: Option<u64>,
    /// Since when it serves there.
    pub service: Option<Service>,
    /// What its clients would not reach from there, while the other node serves.
    pub unreached: Vec<String>,
    /// Of the program that its engines run; empty: there are none, or nobody knows.
    pub engine_version: String,
    /// That is from before an upgrade.
    pub engine_outdated: bool,
}

/// A module on a node, as the answering node knows it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct OnNode {
    pub node: String,
    /// What it said last; read through this struct.
    #[serde(flatten)]
    pub said_last: Standing,
    pub reachable: bool,
    /// It was heard, and is not any more.
    pub silent_since: Option<String>,
    pub version: Option<String>,
    pub config_digest: Option<String>,
    /// What both nodes must have alike and is not replicated. Made of files that not everybody may read: it is compared, never shown.
    #[serde(skip_serializing)]
    pub alike: BTreeMap<String, String>,
}

impl Deref for OnNode {
    type Target = Standing;

    fn deref(&self) -> &Standing {
        &self.said_last
    }
}

impl DerefMut for OnNode {
    fn deref_mut(&mut self) -> &mut Standing {
        &mut self.said_last
    }
}

/// A farm as the answering node sees it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "Farm")]
pub struct FarmOnNode {
    pub runs: bool,
    pub trouble: Option<String>,
    /// The answering node takes no new clients.
    pub drained: bool,
    pub map: Option<FarmStatus>,
}

/// How the service on a node began.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Service {
    /// RFC 3339; empty: nobody knows.
    pub since: String,
    /// Nobody had served for so long.
    pub away_seconds: Option<f64>,
    /// Everything acknowledged was there.
    pub whole: Option<bool>,
}

/// Whether the other node could take over.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CanFailOver {
    pub now: bool,
    pub reason: String,
    pub reason_code: String,
}

impl CanFailOver {
    /// The code of a secondary that would be granted nothing.
    pub const CANNOT_ASK: &str = "cannot_ask";

    /// Not now.
    pub fn no(reason: &str, code: &str) -> CanFailOver {
        CanFailOver {
            now: false,
            reason: reason.to_owned(),
            reason_code: code.to_owned(),
        }
    }

    /// At once.
    pub fn yes(reason: &str, code: &str) -> CanFailOver {
        CanFailOver {
            now: true,
            ..CanFailOver::no(reason, code)
        }
    }
}

/// A virtual address.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Address {
    pub name: String,
    /// With its prefix.
    pub address: String,
    pub interface: Option<String>,
    /// A script moves it.
    pub script: bool,
    /// Where it is.
    pub node: Option<String>,
}

/// A check's result.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "Check")]
pub struct CheckStatus {
    pub name: String,
    /// None: it has not run.
    pub ok: Option<bool>,
    pub since: Option<String>,
    pub output: Option<String>,
    /// Where it ran; none: on the node that answers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

fn none_is_empty<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    value: D,
) -> Result<Vec<T>, D::Error> {
    Ok(Option::deserialize(value)?.unwrap_or_default())
}

impl ClusterStatus {
    /// An engine of one of the modules: it is named after the module, of several directories with the directory's name behind
    /// a colon. The daemon speaks for them.
    pub fn owns(&self, engine: &str) -> bool {
        engine
            .split(':')
            .next()
            .is_some_and(|name| self.module(name).is_some())
    }

    /// A module by its name.
    pub fn module(&self, name: &str) -> Option<&ModuleStatus> {
        self.modules.iter().find(|module| module.name == name)
    }
}

impl ModuleStatus {
    /// What it is on a node.
    pub fn on(&self, node: &str) -> Option<&OnNode> {
        self.nodes.iter().find(|on| on.node == node)
    }

    /// Where it serves, ready or about to be.
    pub fn leader(&self) -> Option<&OnNode> {
        self.nodes.iter().find(|on| on.leads())
    }

    /// The node that is not the named one, of a mirror's two.
    pub fn other(&self, node: &str) -> Option<&OnNode> {
        self.nodes.iter().find(|on| on.node != node)
    }

    /// Nobody has a copy yet: the good side is still to be named.
    pub fn is_new(&self) -> bool {
        self.is_mirror()
            && self
                .nodes
                .iter()
                .all(|on| on.data.as_deref().is_none_or(str::is_empty))
    }

    /// The replicas of a mirror, or the servers of a farm.
    pub fn is_mirror(&self) -> bool {
        self.kind == "mirror"
    }
}

impl OnNode {
    /// As it should be.
    pub fn is_ready(&self) -> bool {
        self.readiness == Readiness::Ready
    }

    /// On the way somewhere.
    pub fn is_moving(&self) -> bool {
        self.readiness == Readiness::Transient
    }

    /// Primary, or a server that is up. A node that is not heard may be anything.
    pub fn leads(&self) -> bool {
        self.reachable && matches!(self.state.as_str(), "PRIM" | "ALONE" | "UP")
    }

    /// It stopped by itself: no operator wanted that.
    pub fn gave_up(&self) -> bool {
        self.reachable
            && self.state == "STOP"
            && matches!(
                self.reason_code.as_str(),
                "gave_up" | "exhausted" | "check_stop"
            )
    }

    /// The application can be used there.
    pub fn serves(&self) -> bool {
        self.leads() && self.is_ready()
    }
}
