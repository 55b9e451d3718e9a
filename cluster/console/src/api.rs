//! The request and response types of the console's HTTP API. The routes and their required roles
//! are declared in `routes/mod.rs`.

pub use cluster::daemon::http::web::protocol::Credentials;

use crate::login::AuthenticatedUser;
use crate::users::Role;
use cluster::protect::discovery::Application;
use cluster_api::events::Entry;
use cluster_api::protect::ProtectionPlan;
use cluster_api::{SupportBundle, Timestamp, status};
use cluster_config::settings::Setting;
use fsrepl::preserve::points::PointCause;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::sync::Arc;
use uuid::Uuid;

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
    Maintenance,
}

/// A path parameter that names a user.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct UserParam {
    pub name: String,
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
    /// Omits the output of programs, which then does not count.
    #[serde(default)]
    pub omit_output: bool,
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
    pub link: Option<cluster_api::ConsoleLink>,
    /// Whether the new daemon or witness was started by systemd. If false, it exits together with
    /// `understudy console`.
    pub at_boot: bool,
}

/// The conflict copies on all nodes.
#[derive(Debug, Serialize, JsonSchema)]
pub struct ConflictCopyList {
    pub schema: u32,
    pub conflict_copies: Vec<fsrepl::engine::control::api::ConflictCopyInfo>,
}

/// The current replication lag.
#[derive(Debug, Serialize, JsonSchema)]
pub struct LagResponse {
    pub schema: u32,
    /// Whether the module uses `ack = "fsync"` or `"async"`. The other modes have no lag.
    pub can_lag: bool,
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
    /// If true, the request is refused if the user exists.
    #[serde(default)]
    pub is_new: bool,
    /// If present, the request is refused unless the user exists and has this role.
    pub previous_role: Option<Role>,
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
    pub results: Vec<ChannelResult>,
}

/// The result for one notification channel.
#[derive(Debug, Serialize, JsonSchema)]
pub struct ChannelResult {
    pub channel: String,
    /// The error, or null if the notification was delivered.
    pub error: Option<String>,
}

/// The support bundles of all responding nodes. They contain no secrets.
#[derive(Debug, Serialize, JsonSchema)]
pub struct SupportResponse {
    pub schema: u32,
    pub nodes: Vec<SupportBundle>,
    /// The nodes whose bundle is missing, each with the cause.
    pub missing: Vec<MissingBundle>,
}

#[derive(Debug, Serialize, JsonSchema)]
pub struct MissingBundle {
    pub node: String,
    pub error: String,
}

/// A path parameter that names a node.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct NodeParam {
    pub node: String,
}

/// Begins or ends the maintenance of a node.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct MaintenanceCommand {
    pub on: bool,
    /// Reports the effect on each module without changing anything.
    #[serde(default)]
    pub dry_run: bool,
    /// Begins the maintenance even if a service goes down.
    #[serde(default)]
    pub accept_outage: bool,
}

/// Selects a conflict copy.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct ConflictCopyParam {
    /// The node that holds the copy.
    pub node: String,
    pub id: String,
}

/// The recovery points of a module on all reachable nodes.
#[derive(Debug, Serialize, JsonSchema)]
pub struct RecoveryPointList {
    pub schema: u32,
    /// Oldest first.
    pub points: Vec<RecoveryPoint>,
    /// The nodes whose points are unknown.
    pub unreachable: Vec<String>,
}

/// A state to which the data of a module can return.
#[derive(Debug, Serialize, JsonSchema)]
pub struct RecoveryPoint {
    pub id: Uuid,
    /// When it was made (RFC 3339).
    pub time: Timestamp,
    /// The node that has it, and that a rewind makes the primary.
    pub node: String,
    pub cause: PointCause,
}

/// Returns all data of a module to a recovery point.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct RewindCommand {
    /// The ID of the point.
    pub point: Uuid,
    /// Returns the steps without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// The plan of a rewind.
#[derive(Debug, Serialize, JsonSchema)]
pub struct RewindPlan {
    pub schema: u32,
    pub steps: Vec<String>,
    /// The ID of the operation, unless this was a dry run.
    pub operation: Option<Uuid>,
}

/// Selects a rewind.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct RewindParam {
    /// The node that has the point.
    pub node: String,
    pub operation: Uuid,
}

/// The progress of a rewind.
#[derive(Debug, Serialize, JsonSchema)]
pub struct RewindProgress {
    pub schema: u32,
    pub state: TaskState,
    /// The steps that have begun, and any warnings.
    pub steps: Vec<String>,
    /// The reason why it has failed, with the next step.
    pub error: Option<String>,
}

/// The data that a removed conflict copy contained.
#[derive(Debug, Serialize, JsonSchema)]
pub struct ConflictCopyRemoved {
    pub schema: u32,
    pub files: u64,
    pub bytes: u64,
}

/// The block volumes of a module.
#[derive(Debug, Serialize, JsonSchema)]
pub struct VolumeList {
    pub schema: u32,
    pub volumes: Vec<Volume>,
}

/// A block volume.
#[derive(Debug, Serialize, JsonSchema)]
pub struct Volume {
    pub name: String,
    /// The device node on the primary.
    pub device: PathBuf,
    /// The directory of the image.
    pub directory: PathBuf,
    /// The node that has attached the volume. If null, `size` is the configured initial size.
    pub node: Option<String>,
    /// The size in bytes.
    pub size: u64,
    pub thin: bool,
    pub filesystem: Option<String>,
    pub mount: Option<PathBuf>,
    /// The free space in the volume's file system, while it is mounted.
    pub free_bytes: Option<u64>,
}

/// The applications on the responding node that a module could protect.
#[derive(Debug, Serialize, JsonSchema)]
pub struct ApplicationList {
    pub schema: u32,
    pub applications: Vec<Application>,
}

/// The plan for protecting an application.
#[derive(Debug, Serialize, JsonSchema)]
pub struct ProtectionResponse {
    pub schema: u32,
    /// Identifies the plan. It can be confirmed for ten minutes, or until the next one is made.
    pub id: String,
    pub plan: ProtectionPlan,
}

/// Confirms a plan.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct PlanConfirmation {
    /// The `id` of the plan.
    pub confirm: String,
}

/// The module that is being created.
#[derive(Debug, Serialize, JsonSchema)]
pub struct ProtectionStarted {
    pub schema: u32,
    pub module: String,
}

/// Selects a configuration file.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct ConfigQuery {
    /// The module whose `module.toml` is meant. If absent, `cluster.toml`.
    pub module: Option<String>,
}

/// A configuration file of the responding node.
#[derive(Debug, Serialize, JsonSchema)]
pub struct ConfigFile {
    pub schema: u32,
    /// The path within the configuration directory.
    pub path: String,
    /// Identifies this version of the file.
    pub digest: String,
    /// The parsed file. Values that may be secret are replaced by `(removed)`, and URLs lack their
    /// credentials and query. It is empty if the file is not valid TOML.
    pub settings: serde_json::Value,
}

/// A change of one configuration file.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct ConfigEdit {
    /// The module whose `module.toml` is changed. If absent, `cluster.toml`.
    pub module: Option<String>,
    /// The `digest` of the file on which the change is based.
    pub digest: String,
    /// The keys to set or remove, in order. Comments and all other keys are preserved.
    pub settings: Vec<Setting>,
    /// The `id` of the plan that was confirmed. If absent, nothing is changed.
    pub confirm: Option<String>,
}

/// The plan of a configuration change.
#[derive(Debug, Serialize, JsonSchema)]
pub struct ConfigPlanResponse {
    pub schema: u32,
    /// Identifies the resulting configuration and the effects of applying it.
    pub id: String,
    pub plan: ConfigPlan,
}

/// A plan, as `config apply --json` prints it.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ConfigPlan {
    pub revision: String,
    /// False if the configuration is already in effect.
    pub changed: bool,
    pub changes: Vec<PlannedChange>,
    pub interruptions: Vec<PlannedInterruption>,
    pub steps: Vec<PlannedStep>,
    pub warnings: Vec<String>,
    /// The nodes that are unreachable. They catch up when they return.
    pub absent: Vec<String>,
    /// The nodes whose files have other changes, which are discarded.
    pub overwritten: Vec<String>,
}

/// A key that changes.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PlannedChange {
    /// The affected module, or null for `cluster.toml`.
    pub module: Option<String>,
    pub key: String,
    /// `added`, `removed` or `changed`.
    pub change: String,
}

/// An effect of a change that the clients of a module notice.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PlannedInterruption {
    pub module: String,
    /// `switchover`, `restart`, `rolling_restart`, `dependency`, `stop` or `address_removed`.
    pub kind: String,
    /// The nodes on which the application stops, or loses an address.
    pub nodes: Vec<String>,
}

/// A step of a plan. The action determines which other fields are set.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PlannedStep {
    pub action: String,
    pub module: Option<String>,
    pub nodes: Vec<String>,
    pub node: Option<String>,
    pub from: Option<String>,
    pub to: Option<String>,
}

/// The latest configuration change that was started in the responding node's console.
#[derive(Debug, Serialize, JsonSchema)]
pub struct ConfigTaskResponse {
    pub schema: u32,
    /// It is null if there has been none since the node booted.
    pub task: Option<ConfigTask>,
}

/// The progress of a configuration change.
#[derive(Debug, Serialize, JsonSchema)]
pub struct ConfigTask {
    /// The affected module, or null for `cluster.toml`.
    pub module: Option<String>,
    pub user: String,
    /// The start time (RFC 3339).
    pub started: String,
    pub state: TaskState,
    /// The number of steps in the plan.
    pub planned_steps: usize,
    /// The steps that have begun, including those of a rollback.
    pub steps: Vec<PlannedStep>,
    /// The descriptions of all those steps, and of the steps that have no structured form.
    pub descriptions: Vec<String>,
    /// Warnings, and the reason for a rollback.
    pub notes: Vec<String>,
    /// The error of a failed task.
    pub error: Option<String>,
}

/// The state of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum TaskState {
    Running,
    Done,
    Failed,
}

/// An error response.
#[derive(Debug, Serialize, JsonSchema)]
pub struct ErrorResponse {
    pub schema: u32,
    /// The operation that failed.
    pub operation: String,
    pub reason: String,
    /// The stable reason code.
    pub reason_code: String,
    /// The next step for the operator.
    pub hint: String,
    /// The exit code that the equivalent command would return.
    pub code: u8,
}
