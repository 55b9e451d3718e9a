//! The requests that a daemon accepts from its local command line and from other daemons, their
//! responses, and the rules by which the status judges the cluster's [`health`]. This crate
//! performs no I/O and reads no clock; it uses only the types of the crates on which it depends.
//!
//! All requests are dispatched in `cluster/src/daemon/requests/operator/mod.rs`.
//! Requests to engines
//! are in `fsrepl::engine::control::api`.
//!
//! Changes must only add fields. A field that an older version omits takes its default value.

pub mod align;
pub mod apply;
pub mod backup;
pub mod codes;
pub mod condition;
pub mod events;
pub mod health;
pub mod history;
pub mod hosts;
pub mod keys;
pub mod maintenance;
pub mod operation;
pub mod protect;
pub mod quote;
pub mod settings;
pub mod setup;
pub mod status;
pub mod step;
pub mod timeline;
mod timestamp;

use crate::codes::SourceProblem;
use crate::events::Entry;
use cluster_config::check::ConfigFinding;
use cluster_config::push::FileImage;
use cluster_core::failover::{Accept, ReasonCode};
use fsrepl::engine::control::api as engine;
pub use fsrepl::engine::control::api::SCHEMA;
use fsrepl_types::report::OpenEnum;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
pub use timestamp::Timestamp;
pub use vip::farm::ClientAssignment;

/// A request to a daemon. Variants that carry a [`ModuleCommand`] return a [`CommandResponse`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "verb", content = "args", rename_all = "kebab-case")]
pub enum Request {
    Start(ModuleCommand),
    Stop(ModuleCommand),
    /// Like `Stop`, but also tells the receiving node that the module's other node is stopping too,
    /// so that there is no failover. Sent between daemons to every node of a module.
    StopAll(ModuleCommand),
    Restart(ModuleCommand),
    Swap(ModuleCommand),
    Promote(ModuleCommand),
    /// Resets the failure counters.
    Reset(ModuleCommand),
    /// Enables or disables automatic failover, according to `on`.
    Failover(ModuleCommand),
    /// Enables or disables the checks, according to `on`.
    Checks(ModuleCommand),
    /// Starts or stops draining a farm server, according to `on`. A drained server accepts no new
    /// clients.
    Drain(ModuleCommand),
    /// Enables or disables, according to `on`, the read-only mounts that protect a stopped module's
    /// directories from writes.
    Guard(ModuleCommand),
    /// Begins or ends the maintenance of a module, according to `on`.
    Maintenance(ModuleCommand),
    /// Begins, ends or inspects the maintenance of a node. Returns
    /// [`maintenance::NodeMaintenance`].
    NodeMaintenance(maintenance::NodeMaintenanceRequest),
    /// Reports that the package manager with this PID is about to run package scripts on this node,
    /// or has finished. Returns [`maintenance::PackageRunResponse`].
    PackageRun {
        pid: u32,
        is_finished: bool,
    },
    /// Performs one step of a backup. The step determines the response.
    Backup(backup::BackupRequest),
    /// Plans, begins or follows a rewind. The step determines the response.
    Rewind(backup::RewindRequest),
    /// Looks for offline edits on the receiving node, or ends them. Sent between daemons.
    OfflineEdits(OfflineEditsRequest),
    /// Returns the [`status::ClusterStatus`] of one module or of all modules.
    Status {
        #[serde(default)]
        module: Option<String>,
    },
    /// Acknowledges warnings on all nodes. Returns
    /// [`health::acknowledgements::AcknowledgeResponse`].
    Acknowledge(health::acknowledgements::AcknowledgeRequest),
    /// Records or withdraws the acknowledgement of these warnings. Sent between daemons.
    StoreAcknowledgements {
        conditions: Vec<health::Condition>,
        is_acknowledged: bool,
    },
    /// Returns the measurements that the receiving node has taken of a mirror, as
    /// [`history::LocalHistory`]. Sent between daemons.
    LocalHistory {
        module: String,
    },
    /// Forwards a request to an engine. Returns [`EngineResponse`].
    Engine(EngineRequest),
    /// Restores the pre-resync snapshot after an unfinished resync.
    RestoreSnapshot {
        module: String,
        #[serde(default)]
        node: Option<String>,
        #[serde(default)]
        dry_run: bool,
    },
    /// Reads a module's event log. Returns [`LogResponse`].
    ReadLog(LogRequest),
    /// Returns the history of all reachable nodes as [`timeline::Timeline`].
    ReadTimeline(timeline::TimelineRequest),
    /// Returns [`timeline::LocalTimeline`]. Sent between daemons.
    LocalTimeline {},
    /// Adds a command of the local command line to the history, or updates it.
    RecordCommand(Box<timeline::Record>),
    /// Collects a node's support files. Returns [`SupportBundle`].
    Support {
        #[serde(default)]
        node: Option<String>,
    },
    /// Summarises the data on each node before the first start. `node`, by default the local node,
    /// is the proposed source. Returns [`FirstStartReport`].
    InspectFirstStart {
        module: String,
        #[serde(default)]
        node: Option<String>,
    },
    /// Summarises the data on the local node. Returns [`DataSummary`].
    SummarizeLocalData {
        module: String,
    },
    /// Checks a proposed module on one node. Returns [`setup::ModuleCheckResult`].
    ModulePrepare(setup::NewModule),
    /// Inspects an application, and changes nothing. Returns [`protect::ProtectionPlan`].
    PlanProtection(protect::ProtectRequest),
    /// Checks that a module can be given back to systemd on the local node. Returns
    /// [`protect::UnprotectTask`].
    PlanUnprotection {
        module: String,
    },
    /// Examines the receiving node for a proposed module. Returns [`protect::TrialReport`]. Sent
    /// between daemons.
    TryModule(protect::TrialRequest),
    /// Plans or performs `understudy align`. Returns [`align::AlignPlan`].
    Align(align::AlignRequest),
    /// Returns [`hosts::HostReport`]. Sent between daemons.
    DescribeHost(hosts::HostQuery),
    /// Performs one step of `understudy align`. Returns [`align::HostChangeResponse`]. Sent
    /// between daemons.
    ChangeHost(align::HostChangeRequest),
    /// Compares the configuration files with other nodes. Returns [`ConfigDiffResponse`].
    ConfigDiff {
        #[serde(default)]
        node: Option<String>,
    },
    /// Finds properties that must be equal on all nodes but differ. Returns [`ConfigComparison`].
    ConfigFacts {},
    /// Returns the local configuration files as [`ConfigFiles`].
    ConfigPack {},
    /// Returns the local [`cluster_config::compare::NodeFacts`].
    ConfigFactsHere {},
    /// Reloads the configuration. Returns [`ConfigChanges`].
    Reload {},
    /// Replaces a failed server with a new one of the same name. Returns [`NodeReplaceResponse`].
    NodeReplace {
        node: String,
        #[serde(default)]
        dry_run: bool,
    },
    /// Records on one node that another node's server has been replaced. Returns
    /// [`NodeReplaceResult`].
    NodeReplaced {
        node: String,
        serial: u32,
    },
    /// Looks up the farm server that handles `client`, given as IP or IP:PORT. Returns
    /// [`ClientOwners`].
    Lookup {
        module: String,
        client: String,
    },
    /// Cleanly stops all modules on this node. Returns [`ShutdownResponse`].
    Shutdown {},
    /// Creates a one-time login link for the console. Returns [`ConsoleLink`].
    Console {},
    /// Distributes the console's users, revoked sessions and authority key.
    Users {
        /// The sender's state as JSON.
        text: String,
    },
    /// Checks that the daemon responds. Returns [`Pong`].
    Ping {},
    /// Replaces the cluster key on all nodes. Returns [`keys::KeyRotation`].
    KeyRotate {
        #[serde(default)]
        dry_run: bool,
    },
    /// Starts an operation in a worker process. Returns its ID, which names its journal.
    BeginOperation(operation::Intent),
    /// Asks an operation to end at its next safe point. Returns [`operation::CancelResponse`].
    CancelOperation(operation::CancelRequest),
    /// Performs one step of an operation on one node. The step determines the response.
    Step(step::StepRequest),
    /// Replaces the witness key on the witness and on all nodes. Returns [`keys::KeyRotation`].
    WitnessKeyRotate {
        #[serde(default)]
        dry_run: bool,
    },
}

/// The arguments of a command to a module.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ModuleCommand {
    /// The module's name. Over HTTP, it is part of the path.
    #[schemars(skip)]
    pub module: String,
    /// The target node. If absent, the daemon selects the applicable nodes.
    pub node: Option<String>,
    /// Reports the consequences without changing anything.
    pub dry_run: bool,
    /// The new on/off value for the `failover`, `checks`, `drain` and `guard` commands. If absent,
    /// it is true.
    pub on: Option<bool>,
    /// For a promotion, the kind of data loss that the operator accepts.
    pub accept: Option<Accept>,
    /// For the first promotion, the node whose files are replaced even if they look like the better
    /// copy.
    pub replace: Option<String>,
    /// For a switchover, the node that must be primary afterwards. If it already is, nothing is
    /// done.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// For a start after `unguard`, the node whose files are used.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
    /// For a switchover, true if the operator accepts that unreplicated data stays behind.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub confirmed: bool,
    /// For `failover` and `checks`, the [`settings::Setting::sequence`]. The daemon that receives
    /// the operator's command sets it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(skip)]
    pub sequence: Option<u64>,
}

/// The arguments of [`Request::OfflineEdits`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfflineEditsRequest {
    pub module: String,
    pub step: OfflineEditsStep,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OfflineEditsStep {
    /// Searches the directories for edits.
    Inspect,
    /// Prepares the replica for a start. The source wins the next election.
    Finish { is_source: bool },
}

impl Request {
    /// Returns the module command in this request, if any.
    pub fn module_command(&self) -> Option<&ModuleCommand> {
        match self {
            Request::Start(command)
            | Request::Stop(command)
            | Request::StopAll(command)
            | Request::Restart(command)
            | Request::Swap(command)
            | Request::Promote(command)
            | Request::Reset(command)
            | Request::Failover(command)
            | Request::Checks(command)
            | Request::Drain(command)
            | Request::Maintenance(command)
            | Request::Guard(command) => Some(command),
            _ => None,
        }
    }

    /// Returns the node that must handle this request, if it names one.
    pub fn target_node(&self) -> Option<&str> {
        match self {
            Request::ReadLog(LogRequest { node, .. })
            | Request::RestoreSnapshot { node, .. }
            | Request::NodeMaintenance(maintenance::NodeMaintenanceRequest { node, .. })
            | Request::Backup(backup::BackupRequest { node, .. })
            | Request::Support { node } => node.as_deref(),
            Request::Rewind(request) => Some(&request.node),
            _ => None,
        }
    }

    /// Returns the command name that the operator uses, such as `start`.
    pub fn command_name(&self) -> String {
        serde_json::json!(self)["verb"]
            .as_str()
            .unwrap_or_default()
            .trim_end_matches("-all")
            .to_owned()
    }
}

/// The response to a module command.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CommandResponse {
    pub schema: u32,
    /// The nodes that accepted the command.
    pub nodes: Vec<NodeOutcome>,
    /// A node on which the command failed. The other nodes have still executed it.
    pub failed: Option<NodeFailure>,
    /// For a dry run on a mirror, the expected steps on both nodes if nothing fails, one sentence
    /// per step.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<String>,
    /// If the command interrupts the service, a sentence that states how long the previous
    /// interruption lasted, if that is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_outage: Option<String>,
    /// For the dry run of a forced promotion or a switchover, the data that would be lost or stay
    /// behind.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub loss: Option<String>,
    /// For a promotion, or a switchover to a named node, false if nothing was done because that
    /// node was already primary or was taking the role.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub changed: Option<bool>,
    /// For a start after offline edits, the node whose files are used.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
}

impl CommandResponse {
    pub fn list_accepting_nodes(&self) -> Vec<String> {
        self.nodes.iter().map(|entry| entry.node.clone()).collect()
    }
}

/// A node that accepted a command, or would accept it in a dry run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NodeOutcome {
    pub node: String,
    /// A description of the command's effect on this node.
    pub effect: String,
    /// For a dry run on a mirror, the reason code that the node would report immediately
    /// afterwards.
    #[serde(skip_serializing_if = "OpenEnum::is_empty")]
    pub reason_code: OpenEnum<ReasonCode>,
    /// True if the node was already in the requested state.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unchanged: bool,
    /// For the dry run of a switchover, the data that would stay behind on this node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub loss: Option<String>,
    /// For the dry run of a switchover, the other processes that use the replicated directories.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub directory_users: Vec<String>,
    /// For a switchover, the differences between the hosts that are not accepted.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub host_differences: Vec<String>,
}

/// A node on which a command failed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NodeFailure {
    pub node: String,
    pub error: String,
    /// The name of the command.
    pub verb: String,
    /// True if the node has responded.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub reachable: bool,
}

/// A request to a module's engine. For a module with several directories, `directory` selects one
/// engine.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EngineRequest {
    pub module: String,
    /// The target node. If absent, the primary.
    #[serde(default)]
    pub node: Option<String>,
    #[serde(default)]
    pub directory: Option<String>,
    #[serde(flatten)]
    pub request: engine::Request,
}

/// An engine's response, with the node that produced it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EngineResponse<A> {
    pub schema: u32,
    pub node: String,
    pub answer: A,
}

/// A request for a module's events on one node: either the last `count`, or those after number
/// `after`, waiting at most `wait_ms` for new ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LogRequest {
    pub module: String,
    pub node: Option<String>,
    pub count: Option<u64>,
    pub after: Option<u64>,
    pub wait_ms: u64,
    /// Without `after`: omits the output of programs, which then does not count.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub omits_output: bool,
}

/// The response to [`Request::ReadLog`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LogResponse {
    pub schema: u32,
    /// The number of the latest event.
    pub position: u64,
    pub events: Vec<Entry>,
}

/// The support files of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SupportBundle {
    pub schema: u32,
    pub node: String,
    pub files: Vec<TextFile>,
}

/// The content of a text file, or its tail.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TextFile {
    pub name: String,
    pub text: String,
}

/// A summary of the data in a module's directories on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DataSummary {
    /// The number of files, symlinks and devices, not counting excluded ones.
    pub files: u64,
    /// The total apparent size of the counted files, in bytes.
    pub bytes: u64,
    /// The disk space that the counted files use, in bytes.
    pub used_bytes: u64,
    /// The free space in bytes on the file system of the first directory.
    pub free_bytes: u64,
    /// The latest modification time (RFC 3339).
    pub newest: Option<Timestamp>,
    /// The most recently modified of the counted files, newest first. The console shows them only
    /// to administrators.
    #[serde(default)]
    pub newest_files: Vec<fsrepl::preserve::conflict_copy::NewestFile>,
    /// Whether all files were counted.
    pub complete: bool,
    /// Directories that do not exist.
    #[serde(default)]
    pub missing: Vec<PathBuf>,
    /// The disk usage of each directory that exists.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub usage: Vec<DirectoryUsage>,
}

/// The disk usage of one replicated directory on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DirectoryUsage {
    pub directory: PathBuf,
    /// The device number, which is equal for directories on the same file system.
    pub device: u64,
    /// The disk space that the counted files use, in bytes.
    pub used_bytes: u64,
    /// The free space in bytes on the file system.
    pub free_bytes: u64,
}

/// The data on each node before the first start of a module.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FirstStartReport {
    pub schema: u32,
    /// The node that was named as the source.
    pub target: String,
    /// The node whose data would be replaced.
    pub other: String,
    pub nodes: Vec<NodeDataSummary>,
    /// Set if the source appears to be the wrong choice.
    pub warning: Option<SourceWarning>,
}

/// The data summary of one node, or the error that prevented it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NodeDataSummary {
    pub node: String,
    #[serde(flatten)]
    pub has: Option<DataSummary>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// The reason why the chosen source appears to be wrong.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SourceWarning {
    pub reason: String,
    /// The stable reason code.
    pub reason_code: OpenEnum<SourceProblem>,
}

/// A node that could not be queried.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnreachableNode {
    pub node: String,
    pub error: String,
}

/// The configuration differences between this node and the others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ConfigDiffResponse {
    pub schema: u32,
    pub nodes: Vec<NodeConfigDiff>,
}

/// The differences between another node's configuration files and the local ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NodeConfigDiff {
    pub node: String,
    pub diff: Diff,
}

/// A textual diff, which is empty if nothing differs, or the error that prevented the comparison.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum Diff {
    Text(String),
    Unknown { error: String },
}

/// The configuration changes that a node has applied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConfigChanges {
    pub schema: u32,
    pub changes: Vec<ConfigChange>,
}

/// A change to one file or directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigChange {
    pub file: String,
    pub change: String,
}

/// The response to [`Request::ConfigPack`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigFiles {
    pub schema: u32,
    pub files: Vec<FileImage>,
}

/// The response to [`Request::ConfigFacts`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigComparison {
    pub schema: u32,
    pub findings: Vec<ConfigFinding>,
    pub unreachable: Vec<UnreachableNode>,
}

/// The response to [`Request::NodeReplace`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeReplaceResponse {
    pub schema: u32,
    pub node: String,
    /// The serial number that distinguishes the node's new server from the servers that it has
    /// replaced.
    pub serial: u32,
    pub dry_run: bool,
    pub nodes: Vec<NodeReplaceResult>,
    /// The nodes that could not be informed.
    pub unreachable: Vec<String>,
}

/// A node that has recorded a node replacement and rejects the replaced server from now on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeReplaceResult {
    pub node: String,
    /// The mirror modules that this node shares with the replaced one.
    pub modules: Vec<String>,
}

/// The farm servers that handle a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClientOwners {
    pub schema: u32,
    pub client: String,
    pub rules: Vec<ClientAssignment>,
}

/// The response to [`Request::Shutdown`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShutdownResponse {
    pub schema: u32,
    /// The number of modules that were stopped.
    pub stopped: usize,
}

/// A one-time login link for the console.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ConsoleLink {
    pub schema: u32,
    /// The URL, which can be used once within ten minutes.
    pub url: String,
    /// The SHA-256 fingerprint of the certificate that the browser will show.
    pub fingerprint: String,
    /// The location of the CA certificate, which can be imported once for all nodes. It is empty on
    /// a server that is being set up.
    pub authority: String,
    /// The SHA-256 fingerprint of the CA certificate. It is empty on a server that is being set up.
    #[serde(default)]
    pub authority_fingerprint: String,
    /// Whether the console presents the certificate in `[console]`, instead of one from the CA.
    #[serde(default)]
    pub custom_certificate: bool,
}

/// The response to [`Request::Ping`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pong {
    pub schema: u32,
    pub node: String,
    pub version: String,
    pub pid: u32,
    /// The digest of the `cluster.toml` that the daemon has loaded.
    pub config_digest: String,
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// Daemons of different versions must agree on this encoding during an upgrade.
    #[test]
    fn request_encoding_is_backward_compatible() {
        let command = ModuleCommand {
            module: "pg".into(),
            node: Some("a".into()),
            accept: Some(Accept::First),
            ..ModuleCommand::default()
        };
        let encoded = json!(Request::Promote(command));
        assert_eq!(
            (
                &encoded["verb"],
                &encoded["args"]["module"],
                &encoded["args"]["accept"]
            ),
            (&json!("promote"), &json!("pg"), &json!("first"))
        );
        let line = json!({
            "schema": 1,
            "verb": "engine",
            "args": {
                "module": "pg",
                "node": null,
                "directory": null,
                "verb": "sync",
                "args": null,
            },
        });
        let Request::Engine(to) = fsrepl::engine::control::parse_request(line).unwrap() else {
            panic!("expected an engine request")
        };
        assert_eq!(
            (to.module.as_str(), to.request),
            ("pg", engine::Request::Sync {})
        );
        assert_eq!(
            fsrepl::engine::control::parse_request::<Request>(json!({ "verb": "ping" })).unwrap(),
            Request::Ping {}
        );
        let unknown =
            fsrepl::engine::control::parse_request::<Request>(json!({ "verb": "fly", "args": {} }))
                .unwrap_err();
        assert!(unknown.to_string().contains("fly"), "{unknown}");
    }
}
