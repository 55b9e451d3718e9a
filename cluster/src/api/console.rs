//! What the console is asked over HTTP, and what it answers. Which request has which, and who may, is declared in `daemon/http/console/mod.rs`.

use super::{Bundle, status};
use crate::login::{Role, Who};
use crate::module::events::Entry;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Nothing is asked.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct Nothing {}

/// A module, in the path.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct OfModule {
    pub module: String,
}

/// An order to a module, in the path.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct ToModule {
    pub module: String,
    pub verb: Verb,
}

/// What can be ordered, as on the command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Verb {
    Start,
    Stop,
    Restart,
    Swap,
    Promote,
    Reset,
    Failover,
    Checks,
    Drain,
    Guard,
}

/// A user, in the path.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct OfUser {
    pub name: String,
}

/// A name with its password, or the word of a link.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct Credentials {
    /// What follows `#` in a link that `understudy console` made: good once.
    pub link: Option<String>,
    #[serde(default)]
    pub name: String,
    #[serde(default)]
    pub password: String,
}

/// Who has logged in.
#[derive(Debug, Serialize, JsonSchema)]
pub struct LoggedIn {
    pub schema: u32,
    #[serde(flatten)]
    pub who: Who,
    /// To be sent as `Authorization: Bearer TOKEN`, to any node.
    pub token: String,
}

/// Who one is, and where the other nodes' consoles are: for the day on which this one does not answer.
#[derive(Debug, Serialize, JsonSchema)]
pub struct Me {
    pub schema: u32,
    #[serde(flatten)]
    pub who: Who,
    /// Who answers.
    pub node: String,
    /// None on a server that is being set up.
    pub consoles: Vec<ConsoleAt>,
}

/// Of the answering node's certificate.
#[derive(Debug, Serialize, JsonSchema)]
pub struct Fingerprint {
    pub schema: u32,
    /// SHA-256, as browsers show it.
    pub fingerprint: String,
}

/// A node's console.
#[derive(Debug, Serialize, JsonSchema)]
pub struct ConsoleAt {
    pub node: String,
    pub url: String,
}

/// Which status is known already.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct After {
    /// The `number` of the last answer: this one waits up to 5 s for another status.
    #[serde(default)]
    pub after: u64,
}

/// A status, with a number that is another one with each change.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Newest {
    pub number: u64,
    /// As `understudy status --json`; none where there was no other one in time: ask again.
    #[serde(serialize_with = "shared")]
    #[schemars(with = "Option<status::ClusterStatus>")]
    pub status: Option<Arc<status::ClusterStatus>>,
}

fn shared<S: serde::Serializer>(
    status: &Option<Arc<status::ClusterStatus>>,
    to: S,
) -> Result<S::Ok, S::Error> {
    status.as_deref().serialize(to)
}

/// Which events.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct Wanted {
    /// None: of all.
    pub module: Option<String>,
    /// The last so many, at most 500; without it one.
    #[serde(default)]
    pub count: u64,
}

/// What happened on all nodes, oldest first.
#[derive(Debug, Serialize, JsonSchema)]
pub struct Happened {
    pub schema: u32,
    pub events: Vec<Entry>,
}

/// From which side.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct GoodSide {
    /// The good one; none: the node that is asked.
    pub node: Option<String>,
}

/// The set-up of a server without a daemon is over.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Started {
    pub schema: u32,
    /// Where to go on, behind another certificate. None: this is the witness, which has no console.
    pub link: Option<super::ConsoleLink>,
    /// False: it was not started by systemd, and ends with `understudy console`.
    pub at_boot: bool,
}

/// What gave way, on all nodes.
#[derive(Debug, Serialize, JsonSchema)]
pub struct KeptTrees {
    pub schema: u32,
    pub kept: Vec<fsrepl::node::api::KeptTree>,
}

/// What the secondary lacks at this moment.
#[derive(Debug, Serialize, JsonSchema)]
pub struct Lagging {
    pub schema: u32,
    /// The module has `ack = "fsync"` or `"async"`: no other one has a lag.
    pub ahead: bool,
    /// None unless a node serves in sync, and answers.
    pub lag: Option<fsrepl::node::api::Lag>,
}

/// A client of a farm.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct OfClient {
    /// IP or IP:PORT.
    #[serde(default)]
    pub client: String,
}

/// The console's users.
#[derive(Debug, Serialize, JsonSchema)]
pub struct UserList {
    pub schema: u32,
    pub users: Vec<Who>,
}

/// A user to be added or changed; of one that there is, what is not given stays.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct NewUser {
    pub name: String,
    /// Of a new one without it: `viewer`.
    pub role: Option<Role>,
    /// Of 8 characters or more.
    pub password: Option<String>,
}

/// Users were changed.
#[derive(Debug, Serialize, JsonSchema)]
pub struct UsersChanged {
    pub schema: u32,
    /// Nodes that are told when they are back.
    pub unreachable: Vec<String>,
}

/// A test went out.
#[derive(Debug, Serialize, JsonSchema)]
pub struct Noticed {
    pub schema: u32,
    pub told: Vec<Told>,
}

/// By one way.
#[derive(Debug, Serialize, JsonSchema)]
pub struct Told {
    pub who: String,
    /// None: it arrived.
    pub error: Option<String>,
}

/// The support file of all nodes that answered, without anything secret.
#[derive(Debug, Serialize, JsonSchema)]
pub struct Support {
    pub schema: u32,
    pub nodes: Vec<Bundle>,
}

/// Why there is no answer.
#[derive(Debug, Serialize, JsonSchema)]
pub struct Refused {
    pub schema: u32,
    /// What could not be done.
    pub what: String,
    pub why: String,
    /// What to do now.
    pub cure: String,
    /// The exit code that the command line would have.
    pub code: u8,
}
