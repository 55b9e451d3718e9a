//! The JSON model of `status`, shared by the daemon and all clients.
//!
//! Unknown keys are ignored and missing keys take their default values, because the daemon may be
//! of a different version.

use crate::Timestamp;
use crate::backup::{BackupStatus, RestoreState};
use crate::codes::FailoverReason;
use crate::condition::{Cause, Condition, ConditionCode, Level, group_by_cause};
use crate::history::Space;
use crate::operation::OperationStatus;
use cluster_config::changes::{Activation, ChangeKind};
use cluster_config::{Module, ModuleKind, QuorumBackend};
use cluster_core::failover::{LastFailure, Readiness, ReasonCode, State};
use cluster_core::heartbeat::LinkState;
use cluster_core::node_health::ComponentHealth;
use fsrepl::engine::control::api::{ConflictCopyInfo, Directory, Lag, Resync, ResyncFailure};
use fsrepl::engine::options::Ack;
use fsrepl::preserve::snapshot::SnapshotStatus;
use fsrepl_types::latency::CommitLatency;
use fsrepl_types::report::{DataState, OpenEnum};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::path::PathBuf;
use strum::{EnumString, IntoStaticStr, VariantNames};
use uuid::Uuid;
use vip::farm::FarmStatus;

/// The human-readable health summary of a module.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct HealthSummary {
    pub level: Level,
    /// The stable reason code.
    pub code: OpenEnum<ConditionCode>,
    /// The current situation.
    pub situation: String,
    /// Whether data was lost. It is empty if this does not apply or is unknown.
    pub data_loss: String,
    /// The next step, including the command. It is empty if no action is needed.
    pub next_step: String,
}

impl fmt::Display for HealthSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts: Vec<&str> = [&self.situation, &self.data_loss, &self.next_step]
            .into_iter()
            .map(String::as_str)
            .filter(|text| !text.is_empty())
            .collect();
        f.write_str(&parts.join(" "))
    }
}

/// The status of the whole cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "Cluster")]
pub struct ClusterStatus {
    pub schema: u32,
    /// The name of the cluster.
    pub cluster: String,
    /// The responding node.
    pub node: String,
    pub version: String,
    pub config_digest: String,
    pub modules: Vec<ModuleStatus>,
    pub nodes: Vec<NodeStatus>,
    pub quorum: QuorumStatus,
    /// All current problems and notes, the worst first.
    pub conditions: Vec<Condition>,
    /// The same conditions, grouped so that each cause occurs once.
    pub causes: Vec<Cause>,
    /// The operations that involve the responding node.
    pub operations: Vec<OperationStatus>,
}

/// The quorum, which arbitrates between isolated nodes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "Quorum")]
pub struct QuorumStatus {
    pub kind: OpenEnum<QuorumBackend>,
    pub description: String,
    /// Whether a quorum (including `kind = "none"`) or a fence agent is configured explicitly. The
    /// warning about a missing quorum is raised only if this field is present and false.
    pub is_explicit: Option<bool>,
    /// Whether the quorum responds to this node. It is omitted without a quorum, and for the first
    /// seconds after the daemon has started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reachable: Option<bool>,
}

/// A node of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "Node")]
pub struct NodeStatus {
    pub node: String,
    pub reachable: bool,
    /// When a previously reachable node became unreachable (RFC 3339).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unreachable_since: Option<Timestamp>,
    pub version: Option<String>,
    pub config_digest: Option<String>,
    pub networks: Vec<NetworkStatus>,
    /// The differences between the node's files and its running configuration. It is omitted if
    /// there are none.
    #[serde(skip_serializing_if = "ConfigStatus::is_applied")]
    pub config: ConfigStatus,
}

impl NodeStatus {
    /// Returns true if the node is running, even if it receives nothing.
    pub fn is_heard(&self) -> bool {
        let mut networks = self.networks.iter();
        self.reachable || networks.any(|network| network.state == LinkState::OneWay)
    }
}

/// The result of comparing a node's configuration files with what its processes use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ConfigStatus {
    /// True if the files or keys have errors, so that they could not be compared.
    pub is_invalid: bool,
    /// The changes that are not in effect.
    pub pending: Vec<PendingChange>,
    /// The number of further changes that are not listed.
    pub omitted: usize,
}

impl ConfigStatus {
    /// Returns true if no difference is known.
    pub fn is_applied(&self) -> bool {
        *self == ConfigStatus::default()
    }
}

/// A key whose value in the files is not the one in use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PendingChange {
    /// The module whose processes use another value, or null for the daemon itself.
    pub module: Option<String>,
    /// The dotted key. Values are never reported, because they may be secret.
    pub key: String,
    pub change: OpenEnum<ChangeKind>,
    /// The action that puts the change into effect.
    pub activation: OpenEnum<Activation>,
}

/// The state of one network path to a node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "Network")]
pub struct NetworkStatus {
    pub network: u64,
    /// `up`, or the name of the failure state.
    pub state: OpenEnum<LinkState>,
    pub silence_seconds: f64,
}

/// The status of a module.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "Module")]
pub struct ModuleStatus {
    pub name: String,
    /// `mirror`, `farm` or `service`.
    pub kind: OpenEnum<ModuleKind>,
    /// The responding node.
    pub node: String,
    /// The module's state on the responding node.
    #[serde(flatten)]
    pub local: ModuleState,
    pub nodes: Vec<ModuleOnNode>,
    pub resync: Option<Resync>,
    pub can_fail_over: CanFailOver,
    /// The writes that survive a failover of a mirror.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub guarantee: Option<OpenEnum<WriteGuarantee>>,
    #[serde(deserialize_with = "deserialize_null_as_empty")]
    pub virtual_ips: Vec<Address>,
    #[serde(deserialize_with = "deserialize_null_as_empty")]
    pub conflict_copies: Vec<ConflictCopyInfo>,
    /// The pre-resync snapshot of the responding node.
    pub snapshot: Option<SnapshotStatus>,
    /// The pre-resync snapshot of the other node, while it is being resynchronised.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer_snapshot: Option<SnapshotStatus>,
    /// The data of the responding node is outdated and only guaranteed to hold flushed writes.
    pub crash_consistent: bool,
    /// The checks of the serving node, plus the failing checks of the responding node. If no node
    /// is serving, all checks of the responding node.
    #[serde(deserialize_with = "deserialize_null_as_empty")]
    pub checks: Vec<CheckStatus>,
    /// Whether automatic failover is enabled.
    pub failover: bool,
    pub checks_on: bool,
    pub directories: Vec<PathBuf>,
    /// The module is a mirror that is configured without data.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub dataless: bool,
    /// The state of each directory, if the module has several.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub directory_states: Vec<Directory>,
    /// The space of the directories and volumes on the responding node,
    /// while its engine is running.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub space: Vec<Space>,
    /// The replication lag with `ack = "fsync"` or `"async"`. Only an in-sync primary reports it,
    /// and only in its own response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lag: Option<Lag>,
    /// Only a primary that is not idle reports its commits, and only in its own response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub commit: Option<CommitLatency>,
    /// The time since a write was last flushed on both nodes. Only a primary reports it, and only
    /// in its own response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub flush_age_seconds: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub farm: Option<FarmOnNode>,
    /// While no node is serving, the last time at which the module was known to be served.
    pub served_until: Option<Timestamp>,
    /// The last failover, for 24 hours.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recent_failover: Option<crate::timeline::Record>,
    /// The worst of the state and the unacknowledged conditions of the module.
    pub summary: Option<HealthSummary>,
}

/// The state of a module on one node, as reported by that node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ModuleState {
    /// The state name: `STOP`, `WAIT`, `ALONE`, `PRIM`, `SECOND` or `UP`.
    pub state: OpenEnum<State>,
    pub readiness: Readiness,
    pub reason: String,
    /// The stable reason code.
    pub reason_code: OpenEnum<ReasonCode>,
    /// When this state was entered (RFC 3339).
    #[serde(deserialize_with = "crate::timestamp::or_empty::deserialize")]
    pub since: Option<Timestamp>,
    /// The data state. It is empty if the node has no data.
    pub data: Option<OpenEnum<DataState>>,
    /// The data generation.
    pub generation: Option<Uuid>,
    /// The phase of the state machine, for diagnosis.
    pub phase: String,
    /// The last failure that has not been resolved.
    pub last_failure: Option<LastFailure>,
    /// The application's own output about the last unresolved failure.
    pub application_output: Option<String>,
    /// When a failed module is retried, or the earliest time of a delayed failback (RFC 3339).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_attempt: Option<Timestamp>,
    /// Whether the engine is connected to the peer's engine.
    pub session: Option<bool>,
    /// The transport of the replication stream on this node, while its engine is connected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub transport: Option<fsrepl_net::transport::TransportStatus>,
    /// With `ack = "fsync"` or `"async"`, the lag while replication is congested.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub congestion: Option<Lag>,
    /// On a primary, the state of the comparisons of both copies.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub verify: Option<VerifyState>,
    /// On a primary, true if a flush has failed, so that its disk may lack acknowledged writes.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub flush_failed: bool,
    /// The worst problem of this node's disks, engine and client network. It is omitted if there is
    /// none.
    #[serde(skip_serializing_if = "ComponentHealth::is_healthy")]
    pub health: ComponentHealth,
    /// On a primary, the last failure of a resync that has not been overcome.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resync_failure: Option<ResyncFailure>,
    /// On a primary, true if the running resync has not advanced recently.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub resync_stalled: bool,
    /// True if the `ack` mode, a crash or a forced promotion may have cost acknowledged writes.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub may_lack_writes: bool,
    /// Present while the engine runs, if the module keeps recovery points.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recovery_points: Option<crate::backup::RecoveryPoints>,
    /// When and how the service started on this node.
    pub service: Option<Service>,
    /// The last time at which a mirror's application was known to run on this node (RFC 3339).
    /// While it is running, this is updated once an hour.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_ran_at: Option<Timestamp>,
    /// For each virtual IP, true if the default route uses its interface, and false if there is no
    /// default route. The address is omitted in any other case.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub default_routes: BTreeMap<String, bool>,
    /// True if the module is in maintenance on this node, so that its application is not managed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub maintenance: bool,
    /// True if the node is in maintenance.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub node_maintenance: bool,
    /// True if the node is in maintenance, and no operator has stopped the module on it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub starts_after_maintenance: bool,
    /// True if the stopped module's directories are writable, after `unguard`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unguarded: bool,
    /// The scheduled backups of both nodes, if the module has a `[backup]` table.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupStatus>,
    /// The progress of `understudy restore`.
    #[serde(skip_serializing_if = "RestoreState::is_none")]
    pub restore: RestoreState,
    /// The program version of the running engine. It is empty if there is none or the version is
    /// unknown.
    pub engine_version: String,
}

/// The state of the comparisons of a mirror's copies.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct VerifyState {
    /// True while a verify or repair is running.
    pub running: bool,
    /// The time since which every directory has been verified (RFC 3339), if each has been.
    pub verified_at: Option<Timestamp>,
}

impl ModuleState {
    /// Returns true if the node has a replica, even if its data state is unknown to this version.
    pub fn has_data(&self) -> bool {
        self.data.as_ref().is_some_and(|data| !data.is_empty())
    }

    /// Returns the data state, or `None` if the node has no replica or the state is unknown.
    pub fn data_state(&self) -> Option<DataState> {
        self.data.as_ref()?.known()
    }
}

/// The state of a module on one node, as known to the responding node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ModuleOnNode {
    pub node: String,
    /// The state that the node last reported. It is accessible through `Deref`.
    #[serde(flatten)]
    pub last_reported: ModuleState,
    pub reachable: bool,
    /// When a previously reachable node became unreachable.
    pub unreachable_since: Option<Timestamp>,
    pub version: Option<String>,
    pub config_digest: Option<String>,
    /// Values that are not replicated but must be equal on both nodes. They derive from files with
    /// restricted access, so they are compared but never shown.
    #[serde(skip_serializing)]
    pub drift_digests: BTreeMap<String, String>,
}

impl Deref for ModuleOnNode {
    type Target = ModuleState;

    fn deref(&self) -> &ModuleState {
        &self.last_reported
    }
}

impl DerefMut for ModuleOnNode {
    fn deref_mut(&mut self) -> &mut ModuleState {
        &mut self.last_reported
    }
}

/// The state of a farm, as seen by the responding node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "Farm")]
pub struct FarmOnNode {
    pub runs: bool,
    pub error: Option<String>,
    /// Whether the responding node is drained and accepts no new clients.
    pub drained: bool,
    pub map: Option<FarmStatus>,
}

/// Describes the start of the service on a node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Service {
    /// The start time (RFC 3339). It is empty if unknown.
    #[serde(with = "crate::timestamp::or_empty")]
    #[schemars(with = "String")]
    pub since: Option<Timestamp>,
    /// The downtime before this start of the service, in seconds.
    pub downtime_seconds: Option<f64>,
    /// Whether the node had every write that `guarantee` covers.
    pub had_all_acked_writes: Option<bool>,
    /// The guarantee that applied to this start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub guarantee: Option<OpenEnum<WriteGuarantee>>,
    /// True if the previous service was on the other node.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_moved: bool,
    /// The reason why the previous service ended, if its node has reported one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<StopCause>,
    /// True if the node has only mounted the data for a restore, so that the outage continues.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_for_restore: bool,
    /// True if an operator has forced the promotion. The other node may have served until then.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_forced: bool,
}

/// The reason why a node has stopped serving a mirror.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StopCause {
    pub reason: String,
    pub reason_code: OpenEnum<ReasonCode>,
}

/// The writes of an application that survive a failure. Stronger guarantees compare as greater.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, EnumString, IntoStaticStr, VariantNames,
)]
#[strum(serialize_all = "snake_case")]
pub enum WriteGuarantee {
    /// Only the writes that have reached the secondary, whether or not they were flushed.
    Replicated,
    /// All flushed writes.
    Flushed,
    /// All acknowledged writes.
    Acknowledged,
}

impl WriteGuarantee {
    /// Returns the guarantee of a mirror for a failover or, with `is_cache_lost`, for the loss of
    /// the only page cache that held its writes.
    pub fn for_module(module: &Module, is_cache_lost: bool) -> WriteGuarantee {
        // The kernel caches writes to a volume before the engine receives them.
        let has_volume = module.replicate.iter().any(|entry| entry.volume.is_some());
        match module.ack {
            Ack::Async => WriteGuarantee::Replicated,
            Ack::Disk if !has_volume => WriteGuarantee::Acknowledged,
            Ack::Memory if !has_volume && !is_cache_lost => WriteGuarantee::Acknowledged,
            Ack::Disk | Ack::Memory | Ack::Fsync => WriteGuarantee::Flushed,
        }
    }
}

/// Whether the other node could take over.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CanFailOver {
    pub now: bool,
    pub reason: String,
    pub reason_code: OpenEnum<FailoverReason>,
}

impl CanFailOver {
    /// Creates a result stating that failover is not possible now.
    pub fn not_possible(reason: &str, code: FailoverReason) -> CanFailOver {
        CanFailOver {
            now: false,
            reason: reason.to_owned(),
            reason_code: code.into(),
        }
    }

    /// Creates a result stating that failover is possible now.
    pub fn possible(reason: &str, code: FailoverReason) -> CanFailOver {
        CanFailOver {
            now: true,
            ..CanFailOver::not_possible(reason, code)
        }
    }

    /// Returns true if the other node would take over from a primary that gives up its role.
    pub fn allows_handover(&self) -> bool {
        self.now || self.reason_code == FailoverReason::NoQuorum
    }
}

/// A virtual IP address.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Address {
    pub name: String,
    /// The address with its prefix length.
    pub address: String,
    pub interface: Option<String>,
    /// Whether a script moves the address.
    pub script: bool,
    /// The node that currently holds the address.
    pub node: Option<String>,
}

/// The result of a check.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "Check")]
pub struct CheckStatus {
    pub name: String,
    /// Whether the check passed. It is null if the check has not run.
    pub ok: Option<bool>,
    /// True if the check does not count as failed, but has not passed yet, has failed its last run,
    /// or is hanging.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unconfirmed: bool,
    pub since: Option<Timestamp>,
    pub output: Option<String>,
    /// The node on which the check ran. If absent, the responding node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The latest result, if the check is being run. It is known only within the node's daemon.
    #[serde(skip)]
    pub outcome: Option<CheckOutcome>,
}

/// The latest result of a check, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CheckOutcome {
    /// The last run has passed.
    Passed,
    /// No run has finished, or only runs within the grace period have failed.
    Pending,
    /// The last run has failed, but the check has not reached its `fall` threshold.
    FailedOnce,
    /// The check counts as failed.
    Failed,
}

fn deserialize_null_as_empty<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    value: D,
) -> Result<Vec<T>, D::Error> {
    Ok(Option::deserialize(value)?.unwrap_or_default())
}

impl ClusterStatus {
    /// Returns true if `engine` belongs to one of the modules and is therefore managed by the
    /// daemon. An engine has the name of its module.
    pub fn manages_engine(&self, engine: &str) -> bool {
        self.module(engine).is_some()
    }

    /// Returns the worst level of the unacknowledged conditions.
    pub fn level(&self) -> Level {
        let active = self
            .conditions
            .iter()
            .filter(|condition| !condition.acknowledged);
        active
            .map(|condition| condition.level)
            .max()
            .unwrap_or(Level::Ok)
    }

    /// Removes the other modules and their conditions.
    pub fn retain_module(&mut self, name: &str) {
        self.modules.retain(|module| module.name == name);
        self.conditions
            .retain(|condition| condition.module.is_empty() || condition.module == name);
        self.causes = group_by_cause(&self.conditions);
        self.operations
            .retain(|operation| operation.scope.includes(name));
    }

    /// Removes the names of replicated files, which only administrators may see.
    pub fn remove_file_names(&mut self) {
        self.modules
            .iter_mut()
            .for_each(ModuleStatus::remove_file_names);
        self.conditions
            .iter_mut()
            .for_each(|condition| condition.paths.clear());
        self.causes.iter_mut().for_each(|cause| cause.paths.clear());
    }

    /// Returns the module with the given name.
    pub fn module(&self, name: &str) -> Option<&ModuleStatus> {
        self.modules.iter().find(|module| module.name == name)
    }
}

impl ModuleStatus {
    /// Returns the module's state on `node`.
    pub fn state_on_node(&self, node: &str) -> Option<&ModuleOnNode> {
        self.nodes.iter().find(|entry| entry.node == node)
    }

    /// Removes the names of replicated files, which only administrators may see.
    pub fn remove_file_names(&mut self) {
        let nodes = self.nodes.iter_mut().map(|entry| &mut entry.last_reported);
        for state in nodes.chain([&mut self.local]) {
            if let Some(failure) = &mut state.resync_failure {
                failure.path = None;
            }
        }
    }

    /// Returns the node that is serving or is about to serve.
    pub fn primary_node(&self) -> Option<&ModuleOnNode> {
        self.nodes.iter().find(|entry| entry.is_primary())
    }

    /// Returns the restore state of the primary or, without one, the most restrictive state.
    pub fn restore_state(&self) -> RestoreState {
        let states = self
            .nodes
            .iter()
            .filter(|member| member.reachable)
            .map(|member| member.restore);
        let rank = |state: &RestoreState| {
            (
                state.is_emptied(),
                state.is_unmounted(),
                state.may_be_incomplete(),
                state.is_in_progress(),
                !state.is_none(),
            )
        };
        self.primary_node()
            .map(|primary| primary.restore)
            .or_else(|| states.max_by_key(rank))
            .unwrap_or_default()
    }

    /// Returns the other node of a mirror.
    pub fn other_node(&self, node: &str) -> Option<&ModuleOnNode> {
        self.nodes.iter().find(|entry| entry.node != node)
    }

    /// Returns true for a mirror that has no replica yet, so that the source of the first sync must
    /// still be chosen.
    pub fn is_mirror_before_first_sync(&self) -> bool {
        self.is_mirror() && self.nodes.iter().all(|entry| !entry.has_data())
    }

    /// Returns true if the module is a mirror.
    pub fn is_mirror(&self) -> bool {
        self.kind == ModuleKind::Mirror
    }
}

impl ModuleOnNode {
    /// Returns true if the module is ready on this node.
    pub fn is_ready(&self) -> bool {
        self.readiness == Readiness::Ready
    }

    /// Returns true if the module is in a transition on this node.
    pub fn is_in_transition(&self) -> bool {
        self.readiness == Readiness::Transient
    }

    /// Returns true for a primary or a running server. An unreachable node never counts, because
    /// its state is unknown.
    pub fn is_primary(&self) -> bool {
        self.reachable && self.state.known().is_some_and(State::is_primary)
    }

    /// Returns true if the module stopped on its own rather than by an operator's command.
    pub fn is_stopped_after_failure(&self) -> bool {
        self.reachable
            && self.state == State::Stop
            && matches!(
                self.reason_code.known(),
                Some(ReasonCode::GaveUp | ReasonCode::Exhausted | ReasonCode::CheckStop)
            )
    }

    /// Returns true if the module has failed too often on this node and waits for its next attempt.
    pub fn is_awaiting_retry(&self) -> bool {
        self.reachable && self.reason_code == ReasonCode::Exhausted && self.next_attempt.is_some()
    }

    /// Returns true if the application is available on this node.
    pub fn is_serving(&self) -> bool {
        self.is_primary() && self.is_ready()
    }

    /// Returns true for a farm server whose application is running but gets no new clients.
    pub fn is_drained(&self) -> bool {
        self.is_primary() && self.reason_code == ReasonCode::Drained
    }
}
