//! What a daemon is asked, by the command line of its node and by other nodes' daemons, and what it answers: declared once, matched on
//! once, in `daemon/operator/mod.rs`. What engines are asked is in `fsrepl::node::api`.
//!
//! Changes only add; what an older side does not say has its default.

pub mod console;
pub mod setup;
pub mod status;

use crate::config::check::ConfigFinding;
use crate::config::push::FileImage;
use crate::failover::Accept;
use crate::module::events::Entry;
use fsrepl::node::api as engine;
pub use fsrepl::node::api::SCHEMA;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
pub use vip::farm::Whose;

/// What is asked. Those with an [`Order`] are answered with [`Ordered`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "verb", content = "args", rename_all = "kebab-case")]
pub enum Request {
    Start(Order),
    Stop(Order),
    /// From a node to each node of a module: the other one stops as well, and nobody takes over.
    StopAll(Order),
    Restart(Order),
    Swap(Order),
    Promote(Order),
    /// Failures counted so far are forgotten.
    Reset(Order),
    /// Automatic failover, `on` or off.
    Failover(Order),
    /// The checks, `on` or off.
    Checks(Order),
    /// A farm's server takes no new clients while it is `on`.
    Drain(Order),
    /// The directories of a stopped module are covered while it is `on`.
    Guard(Order),
    /// [`status::ClusterStatus`], of one module or of all.
    Status {
        #[serde(default)]
        module: Option<String>,
    },
    /// [`Forwarded`]
    Engine(ToEngine),
    /// The state from before an unfinished resync: [`engine::PutBack`].
    PutBack {
        module: String,
        #[serde(default)]
        node: Option<String>,
        #[serde(default)]
        dry_run: bool,
    },
    /// [`Events`]
    Log(Log),
    /// [`Bundle`]
    Support {
        #[serde(default)]
        node: Option<String>,
    },
    /// What each node has before the very first start, `node` (else this one) being the good side: [`Sides`].
    FirstLook {
        module: String,
        #[serde(default)]
        node: Option<String>,
    },
    /// What one node has: [`Side`].
    FirstHere {
        module: String,
    },
    /// What one node finds of a module that is not made yet; without `dry_run` it is made, and the services in its way stop: [`setup::Checked`].
    ModulePrepare(setup::NewModule),
    /// [`Differences`]
    ConfigDiff {
        #[serde(default)]
        node: Option<String>,
    },
    /// [`Pushed`]
    ConfigPush {
        #[serde(default)]
        node: Option<String>,
        #[serde(default)]
        dry_run: bool,
    },
    /// What has to be the same on all nodes and is not: [`Compared`].
    ConfigFacts {},
    /// [`Files`]
    ConfigPack {},
    /// [`Changes`]
    ConfigUnpack {
        files: Vec<FileImage>,
    },
    /// [`crate::config::compare::NodeFacts`]
    ConfigFactsHere {},
    /// [`Changes`]
    Reload {},
    /// Another server has the name of one that died: [`Replaced`].
    NodeReplace {
        node: String,
        #[serde(default)]
        dry_run: bool,
    },
    /// The same on one node: [`ReplacedOn`].
    NodeReplaced {
        node: String,
        serial: u32,
    },
    /// Which server of a farm has this client, as IP or IP:PORT: [`Owners`].
    Whose {
        module: String,
        client: String,
    },
    /// Everything here stops in order: [`Stopped`].
    Shutdown {},
    /// A link that lets one browser into the console: [`ConsoleLink`].
    Console {},
    /// The console's users, from the node where they were changed.
    Users {
        /// As JSON.
        text: String,
    },
    /// [`Pong`]
    Ping {},
}

/// An order to a module.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Order {
    /// Over HTTP it is in the path.
    #[schemars(skip)]
    pub module: String,
    /// None: where it makes sense.
    pub node: Option<String>,
    /// Nothing is done: what would follow?
    pub dry_run: bool,
    /// None: yes.
    pub on: Option<bool>,
    /// Of a promotion: what may be lost.
    pub accept: Option<Accept>,
    /// Of the very first promotion: whose files give way, whatever they look like.
    pub replace: Option<String>,
}

impl Request {
    /// The order in it.
    pub fn order(&self) -> Option<&Order> {
        match self {
            Request::Start(order)
            | Request::Stop(order)
            | Request::StopAll(order)
            | Request::Restart(order)
            | Request::Swap(order)
            | Request::Promote(order)
            | Request::Reset(order)
            | Request::Failover(order)
            | Request::Checks(order)
            | Request::Drain(order)
            | Request::Guard(order) => Some(order),
            _ => None,
        }
    }

    /// The node that has to answer it, where one is named.
    pub fn node(&self) -> Option<&str> {
        match self {
            Request::Log(Log { node, .. })
            | Request::PutBack { node, .. }
            | Request::Support { node } => node.as_deref(),
            _ => None,
        }
    }

    /// As it is said: `start`.
    pub fn verb(&self) -> String {
        serde_json::json!(self)["verb"]
            .as_str()
            .unwrap_or_default()
            .trim_end_matches("-all")
            .to_owned()
    }
}

/// To an order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Ordered {
    pub schema: u32,
    /// Who took it.
    pub nodes: Vec<Follows>,
    /// Who did not: what could be done is done.
    pub failed: Option<Missed>,
    /// Of a mirror's dry run: what follows on both nodes if nothing fails, a sentence a step.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub chain: Vec<String>,
    /// Where the order takes the service away: for how long it was last time, if that is known, as a sentence.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_time: Option<String>,
}

/// A node that took an order, or would.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Follows {
    pub node: String,
    /// In words.
    pub follows: String,
    /// Of a mirror's dry run: what its status would say at once.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason_code: String,
}

/// A node that did not take an order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Missed {
    pub node: String,
    pub error: String,
    /// Which order.
    pub verb: String,
}

/// A question to the engine of a module; of several directories to that of one, if one is named.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ToEngine {
    pub module: String,
    /// None: where it leads.
    #[serde(default)]
    pub node: Option<String>,
    #[serde(default)]
    pub directory: Option<String>,
    #[serde(flatten)]
    pub request: engine::Request,
}

/// An engine's answer.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Forwarded<A> {
    pub schema: u32,
    pub node: String,
    pub answer: A,
}

/// Events of a module on a node: the last `count`, or those after number `after`, waited for at most `wait_ms`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Log {
    pub module: String,
    pub node: Option<String>,
    pub count: Option<u64>,
    pub after: Option<u64>,
    pub wait_ms: u64,
}

/// To [`Request::Log`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Events {
    pub schema: u32,
    /// Number of the last one there is.
    pub position: u64,
    pub events: Vec<Entry>,
}

/// To [`Request::Support`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Bundle {
    pub schema: u32,
    pub node: String,
    pub files: Vec<TextFile>,
}

/// A file, or its end.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TextFile {
    pub name: String,
    pub text: String,
}

/// What a node has in a module's directories.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Side {
    /// Files, links and devices, but what is excluded.
    pub files: u64,
    /// Bytes in them.
    pub bytes: u64,
    /// Bytes that they take.
    pub used_bytes: u64,
    /// Bytes that are free on the file system of the first directory.
    pub free_bytes: u64,
    /// When one of them was changed last (RFC 3339).
    pub newest: Option<String>,
    /// Of those that were counted, the newest first; at the console for admins only.
    #[serde(default)]
    pub newest_files: Vec<fsrepl::kept::NewestFile>,
    /// All of it was counted.
    pub complete: bool,
    /// Directories that do not exist.
    #[serde(default)]
    pub missing: Vec<PathBuf>,
}

/// To [`Request::FirstLook`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Sides {
    pub schema: u32,
    /// Named the good side.
    pub target: String,
    /// It would give way.
    pub other: String,
    pub sides: Vec<SideOf>,
    /// Why the target looks like the wrong one.
    pub doubt: Option<Doubt>,
}

/// One node's side, or why it is not known.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SideOf {
    pub node: String,
    #[serde(flatten)]
    pub has: Option<Side>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// Why a side looks like the wrong one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Doubt {
    pub reason: String,
    /// Stable.
    pub reason_code: String,
}

/// A node that could not be asked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Away {
    pub node: String,
    pub error: String,
}

/// To [`Request::ConfigDiff`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Differences {
    pub schema: u32,
    pub nodes: Vec<DifferenceTo>,
}

/// What differs from this node's files on another one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DifferenceTo {
    pub node: String,
    pub diff: Diff,
}

/// As text, empty where nothing differs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum Diff {
    Text(String),
    Unknown { error: String },
}

/// To [`Request::ConfigPush`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pushed {
    pub schema: u32,
    /// None: nothing was done.
    pub here: Option<Changes>,
    pub nodes: Vec<PushedTo>,
}

/// To one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PushedTo {
    pub node: String,
    pub answer: Taken,
}

/// What came of a push.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Taken {
    /// Nothing was done: what differs.
    Differs(String),
    Changed(Changes),
}

/// What a node has taken in.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Changes {
    pub schema: u32,
    pub changes: Vec<Change>,
}

/// Of one file or folder.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    pub file: String,
    pub change: String,
}

/// To [`Request::ConfigPack`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Files {
    pub schema: u32,
    pub files: Vec<FileImage>,
}

/// To [`Request::ConfigFacts`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compared {
    pub schema: u32,
    pub findings: Vec<ConfigFinding>,
    pub unreachable: Vec<Away>,
}

/// To [`Request::NodeReplace`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Replaced {
    pub schema: u32,
    pub node: String,
    /// Number of its next server.
    pub serial: u32,
    pub dry_run: bool,
    pub nodes: Vec<ReplacedOn>,
    /// Nodes that were not told.
    pub unreachable: Vec<String>,
}

/// A node that refuses the former server from now on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplacedOn {
    pub node: String,
    /// Mirrors that it has with the replaced one.
    pub modules: Vec<String>,
}

/// To [`Request::Whose`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Owners {
    pub schema: u32,
    pub client: String,
    pub rules: Vec<Whose>,
}

/// To [`Request::Shutdown`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stopped {
    pub schema: u32,
    /// So many modules.
    pub stopped: usize,
}

/// To [`Request::Console`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ConsoleLink {
    pub schema: u32,
    /// Good once, for ten minutes.
    pub url: String,
    /// SHA-256 of the certificate that the browser will show.
    pub fingerprint: String,
    /// Where the authority's certificate is, to be imported once for all nodes; empty on a server that is being set up.
    pub authority: String,
}

/// To [`Request::Ping`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pong {
    pub schema: u32,
    pub node: String,
    pub version: String,
    pub pid: u32,
    /// Of the `cluster.toml` that it runs.
    pub config_digest: String,
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// Daemons of the version before write them like that.
    #[test]
    fn requests_are_the_lines_they_were() {
        let order = Order {
            module: "pg".into(),
            node: Some("a".into()),
            accept: Some(Accept::First),
            ..Order::default()
        };
        let said = json!(Request::Promote(order));
        assert_eq!(
            (
                &said["verb"],
                &said["args"]["module"],
                &said["args"]["accept"]
            ),
            (&json!("promote"), &json!("pg"), &json!("first"))
        );
        let asked = json!({ "schema": 1, "verb": "engine", "args": { "module": "pg", "node": null, "directory": null, "verb": "sync", "args": null } });
        let Request::Engine(to) = fsrepl::node::control::parse(asked).unwrap() else {
            panic!("a question to an engine")
        };
        assert_eq!(
            (to.module.as_str(), to.request),
            ("pg", engine::Request::Sync {})
        );
        assert_eq!(
            fsrepl::node::control::parse::<Request>(json!({ "verb": "ping" })).unwrap(),
            Request::Ping {}
        );
        let unknown = fsrepl::node::control::parse::<Request>(json!({ "verb": "fly", "args": {} }))
            .unwrap_err();
        assert!(unknown.to_string().contains("fly"), "{unknown}");
    }
}
