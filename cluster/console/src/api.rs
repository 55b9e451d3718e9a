//! The request and response types of the console's HTTP API. The routes and their required roles
//! are declared in `routes/mod.rs`.

use crate::login::AuthenticatedUser;
use crate::users::Role;
use cluster::api::{SupportBundle, status};
use cluster::module::events::Entry;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// A request without parameters.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct NoParams {}

/// A path parameter that names a module.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct ModuleParam {
    pub module: String,
}

/// Path parameters that name a module and a command.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct ModuleCommandParams {
    pub module: String,
    pub verb: Verb,
}

/// A module command, named as on the command line.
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

/// A path parameter that names a user.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct UserParam {
    pub name: String,
}

/// A user name with its password, or the token of a login link.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct Credentials {
    /// The part after `#` of a link created by `understudy console`. It can be used once.
    pub link: Option<String>,
    #[serde(default)]
    pub name: String,
    #[serde(default)]
    pub password: String,
}

/// The result of a successful login.
#[derive(Debug, Serialize, JsonSchema)]
pub struct LoginResponse {
    pub schema: u32,
    #[serde(flatten)]
    pub who: AuthenticatedUser,
    /// The token to send as `Authorization: Bearer TOKEN`. It is valid on every node.
    pub token: String,
}

/// The current user, and the consoles of the other nodes for use when this one is unavailable.
#[derive(Debug, Serialize, JsonSchema)]
pub struct CurrentUser {
    pub schema: u32,
    #[serde(flatten)]
    pub who: AuthenticatedUser,
    /// The responding node.
    pub node: String,
    /// The consoles of the cluster. It is empty on a server that is being set up.
    pub consoles: Vec<NodeConsole>,
}

/// The fingerprint of the responding node's certificate.
#[derive(Debug, Serialize, JsonSchema)]
pub struct Fingerprint {
    pub schema: u32,
    /// The SHA-256 fingerprint, formatted as browsers show it.
    pub fingerprint: String,
    /// The SHA-256 fingerprint of the cluster's certificate authority.
    pub authority_fingerprint: String,
}

/// The URL of a node's console.
#[derive(Debug, Serialize, JsonSchema)]
pub struct NodeConsole {
    pub node: String,
    pub url: String,
}

/// The parameters of a long poll for status changes.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct StatusPoll {
    /// The `number` of the previous response. The request waits up to 5 s for a different status.
    #[serde(default)]
    pub after: u64,
}

/// A status with a number that changes whenever the status does.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct StatusUpdate {
    pub number: u64,
    /// The same object as `understudy status --json`. It is null if the status did not change in
    /// time; repeat the request.
    #[serde(serialize_with = "serialize_shared_status")]
    #[schemars(with = "Option<status::ClusterStatus>")]
    pub status: Option<Arc<status::ClusterStatus>>,
}

fn serialize_shared_status<S: serde::Serializer>(
    status: &Option<Arc<status::ClusterStatus>>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    status.as_deref().serialize(serializer)
}

/// Selects events.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct EventQuery {
    /// The module whose events are returned. If absent, all modules.
    pub module: Option<String>,
    /// The number of most recent events, at most 500. The default is one.
    #[serde(default)]
    pub count: u64,
}

/// The events of all nodes, oldest first.
#[derive(Debug, Serialize, JsonSchema)]
pub struct EventList {
    pub schema: u32,
    pub events: Vec<Entry>,
    /// The nodes whose events are missing, because they did not respond.
    pub unreachable: Vec<String>,
}

/// Selects the source node for the first start.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct SourceParam {
    /// The node that has the good data. If absent, the responding node.
    pub node: Option<String>,
}

/// The result of completing the setup of a server that had no daemon.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct SetupComplete {
    pub schema: u32,
    /// The link to the daemon's console, which uses a different certificate. It is null on a
    /// witness, which has no console.
    pub link: Option<cluster::api::ConsoleLink>,
    /// Whether the new daemon or witness was started by systemd. If false, it exits together with
    /// `understudy console`.
    pub at_boot: bool,
}

/// The conflict copies on all nodes.
#[derive(Debug, Serialize, JsonSchema)]
pub struct ConflictCopyList {
    pub schema: u32,
    pub kept: Vec<fsrepl::engine::control::api::ConflictCopyInfo>,
}

/// The current replication lag.
#[derive(Debug, Serialize, JsonSchema)]
pub struct LagResponse {
    pub schema: u32,
    /// Whether the module uses `ack = "fsync"` or `"async"`. The other modes have no lag.
    pub ahead: bool,
    /// The lag. It is null unless an in-sync primary responds.
    pub lag: Option<fsrepl::engine::control::api::Lag>,
}

/// A parameter that names a client of a farm.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct ClientParam {
    /// The client's address, as IP or IP:PORT.
    #[serde(default)]
    pub client: String,
}

/// The console's users.
#[derive(Debug, Serialize, JsonSchema)]
pub struct UserList {
    pub schema: u32,
    pub users: Vec<AuthenticatedUser>,
}

/// A user to add or update. Omitted fields of an existing user are unchanged.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct NewUser {
    pub name: String,
    /// The user's role. The default for a new user is `viewer`.
    pub role: Option<Role>,
    /// The password, of at least 8 characters.
    pub password: Option<String>,
}

/// The result of changing the users, or of a logout.
#[derive(Debug, Serialize, JsonSchema)]
pub struct UsersChanged {
    pub schema: u32,
    /// The nodes that will be updated when they are reachable again.
    pub unreachable: Vec<String>,
}

/// The result of sending a test notification.
#[derive(Debug, Serialize, JsonSchema)]
pub struct NotifyTestResponse {
    pub schema: u32,
    #[serde(rename = "told")]
    pub results: Vec<ChannelResult>,
}

/// The result for one notification channel.
#[derive(Debug, Serialize, JsonSchema)]
pub struct ChannelResult {
    #[serde(rename = "who")]
    pub channel: String,
    /// The error, or null if the notification was delivered.
    pub error: Option<String>,
}

/// The support bundles of all responding nodes. They contain no secrets.
#[derive(Debug, Serialize, JsonSchema)]
pub struct SupportResponse {
    pub schema: u32,
    pub nodes: Vec<SupportBundle>,
}

/// An error response.
#[derive(Debug, Serialize, JsonSchema)]
pub struct ErrorResponse {
    pub schema: u32,
    /// The operation that failed.
    #[serde(rename = "what")]
    pub operation: String,
    #[serde(rename = "why")]
    pub reason: String,
    /// The stable reason code.
    pub reason_code: String,
    /// The next step for the operator.
    #[serde(rename = "cure")]
    pub hint: String,
    /// The exit code that the equivalent command would return.
    pub code: u8,
}
