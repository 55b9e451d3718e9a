//! The steps that `config apply` performs on each node, and their responses (ADR 87).

use super::status::{CanFailOver, CheckOutcome};
use cluster_config::ModuleKind;
use cluster_config::changes::{Activation, ChangeKind, Coordination};
use cluster_config::push::FileImage;
use cluster_config::topology::TopologyEdit;
use cluster_core::failover::{LastFailure, ReasonCode, State};
use cluster_core::replica::Replica;
use fsrepl_types::report::OpenEnum;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

/// The pseudo-key for a module that is added to a node or removed from it.
pub const WHOLE_MODULE: &str = "module";

/// A step for one node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ApplyRequest {
    /// The node that performs the step. If absent, the local node.
    #[serde(default)]
    pub node: Option<String>,
    /// Identifies the run of `config apply`. Every request renews the lock of that run.
    pub id: Uuid,
    pub step: NodeStep,
    /// The files of the step's [`Target`]. The local daemon adds them, because they may exceed the
    /// limit of a request on the control socket.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<FileImage>,
}

impl ApplyRequest {
    /// Creates the request for a step that needs neither the lock nor files.
    pub fn without_lock(node: Option<String>, step: NodeStep) -> ApplyRequest {
        ApplyRequest {
            node,
            id: Uuid::nil(),
            step,
            files: Vec::new(),
        }
    }
}

/// A step of `config apply`. Each can be repeated. Those from `Install` on need the lock, and all
/// return a [`NodeReport`] unless stated otherwise.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "snake_case")]
pub enum NodeStep {
    /// Changes nothing.
    Inspect,
    /// Returns the [`NodeRevision`].
    ReadRevision,
    /// Compares the target with what runs, and returns a [`NodePreview`]. With `checks_node`, also
    /// checks that the node meets the requirements of the changed files.
    Preview { target: Target, checks_node: bool },
    /// Acquires or updates the lock. While `pins_lease` is true, no node uses the arbiter.
    Lock { pins_lease: bool },
    /// Replaces the files, without loading them.
    Install { target: Target },
    /// Stops a module until `Start`, or until the lock ends. With `is_everywhere`, the other node
    /// does not take over.
    Stop { module: String, is_everywhere: bool },
    /// Starts a module.
    Start { module: String },
    /// Moves a mirror from this node to its peer.
    Swap { module: String },
    /// Reloads the files.
    Reload,
    /// Restarts the daemon just after the response.
    RestartDaemon,
    /// Releases the lock, and replaces the node's history unless the new one is empty.
    Unlock { history: History },
}

impl NodeStep {
    /// Returns the configuration whose files the step needs.
    pub fn target(&self) -> Option<&Target> {
        match self {
            NodeStep::Preview { target, .. } | NodeStep::Install { target } => Some(target),
            _ => None,
        }
    }
}

/// The configuration that is being applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    pub source: Source,
    /// The revision that the source must have, which detects edits during a run.
    #[serde(default)]
    pub revision: Option<String>,
}

/// The origin of a configuration, as seen from the node that runs the command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Source {
    /// The configuration directory.
    LocalFiles,
    /// The configuration directory, with an edit.
    Edited(TopologyEdit),
    /// The last configuration that was completely in effect.
    LastApplied,
    /// The configuration directory of another node.
    Node(String),
}

/// The IDs of the latest runs of `config apply` in which a node took part, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct History(Vec<Uuid>);

impl History {
    /// The number of IDs that are kept. A node that has missed more runs does not catch up.
    const MAX_LEN: usize = 256;

    /// Returns the history that supersedes all of `earlier` and ends with `id`.
    pub fn merge<'a>(earlier: impl IntoIterator<Item = &'a History>, id: Uuid) -> History {
        let mut ids = Vec::new();
        for id in earlier.into_iter().flat_map(|one| &one.0).chain([&id]) {
            ids.retain(|other| other != id);
            ids.push(*id);
        }
        History(ids.split_off(ids.len().saturating_sub(History::MAX_LEN)))
    }

    /// Returns true if `other` contains every run of this history, and later ones.
    pub fn precedes(&self, other: &History) -> bool {
        self.0.last() != other.0.last() && other.includes(self)
    }

    /// Returns true if this history contains every run of `other`.
    pub fn includes(&self, other: &History) -> bool {
        other.0.last().is_none_or(|id| self.0.contains(id))
    }

    /// Returns true if there has been no run.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// The configuration files of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRevision {
    /// The revision of the files.
    pub revision: String,
    /// True if the files are completely in effect, and no change is in progress.
    pub is_settled: bool,
    pub history: History,
}

/// The state of a node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeReport {
    pub node: String,
    /// The names of all nodes that the daemon knows.
    pub members: Vec<String>,
    /// Increases with each start of the daemon.
    pub epoch: u64,
    /// The fingerprint of the daemon's arbiter.
    pub arbiter: String,
    pub history: History,
    /// The faults of auxiliary features.
    pub faults: Vec<String>,
    /// The modules that `config apply` has stopped, and has to start again.
    pub held: BTreeSet<String>,
    /// True if the node is in maintenance, and therefore starts no module.
    pub is_in_maintenance: bool,
    pub modules: BTreeMap<String, ModuleReport>,
}

impl NodeReport {
    /// Returns true if `module` is started here, or is stopped only temporarily.
    pub fn should_run(&self, module: &str) -> bool {
        self.held.contains(module)
            || (self.modules.get(module)).is_some_and(|one| one.state != State::Stop)
    }
}

/// The state of a module on a node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ModuleReport {
    pub kind: OpenEnum<ModuleKind>,
    /// The names of the module's nodes.
    pub nodes: Vec<String>,
    pub state: OpenEnum<State>,
    /// The explanation of the state.
    pub reason: String,
    pub reason_code: OpenEnum<ReasonCode>,
    /// True if the application is ready, or if a secondary is in sync.
    pub is_ready: bool,
    /// True for a primary that has yet to reopen its replication session with new settings.
    pub has_outdated_session: bool,
    /// True while a resync is making progress.
    pub is_resyncing: bool,
    /// True if the module would return to this node after a switchover.
    pub fails_back_here: bool,
    pub depends_on: Vec<String>,
    pub is_arbiter_suspended: bool,
    /// True if the module is in maintenance on this node.
    pub is_in_maintenance: bool,
    pub can_fail_over: CanFailOver,
    pub replica: Option<Replica>,
    pub failure: Option<LastFailure>,
    /// The application's last output, which may explain `failure`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub application_output: Option<String>,
    /// The checks that are being run.
    pub checks: Vec<CheckReport>,
}

impl ModuleReport {
    /// Returns true if the application runs here, or is being started or stopped here.
    pub fn is_primary(&self) -> bool {
        self.state.known().is_some_and(State::is_primary)
    }

    /// Returns true if the application is available here.
    pub fn is_serving(&self) -> bool {
        self.is_primary() && self.is_ready
    }

    /// Returns true for a secondary that is in sync.
    pub fn is_standing_by(&self) -> bool {
        self.state == State::Second && self.is_ready
    }
}

/// The latest result of a check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckReport {
    pub name: String,
    pub outcome: CheckOutcome,
    pub output: String,
}

/// The differences between a configuration and what a node runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodePreview {
    /// The revision of the configuration.
    pub revision: String,
    /// True if the node already has these files.
    pub is_installed: bool,
    /// True if installing them would discard edits that no other node has.
    pub has_local_edits: bool,
    /// True if a module is valid only with the new `cluster.toml`, so that a reload would fail.
    pub needs_new_daemon: bool,
    /// The names of all nodes in the configuration.
    pub members: Vec<String>,
    /// The names of the nodes of each module in the configuration.
    pub modules: BTreeMap<String, Vec<String>>,
    /// The names of the nodes of each mirror in the node's last applied configuration.
    pub applied_mirrors: BTreeMap<String, Vec<String>>,
    pub changes: Vec<PreviewedChange>,
    /// The modules whose engine has not reported its settings, so that `changes` may be incomplete.
    pub unconfirmed_engines: Vec<String>,
    /// The results of the node's checks that do not prevent the change.
    pub warnings: Vec<String>,
    /// The volumes that the node has loaded, and that the configuration lacks.
    pub removed_volumes: Vec<RemovedVolume>,
}

/// A volume that a configuration removes from a module.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedVolume {
    pub module: String,
    pub name: String,
    /// False if the node is known to have no image, so that nothing can have been written there.
    pub has_image: bool,
}

/// A key whose value would change. Values are never reported, because they may be secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreviewedChange {
    /// The affected module, or `None` for `cluster.toml`.
    pub module: Option<String>,
    pub key: String,
    pub change: OpenEnum<ChangeKind>,
    pub activation: OpenEnum<Activation>,
    pub coordination: OpenEnum<Coordination>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_that_missed_runs_precedes_another() {
        let run = |earlier: &[&History], id| History::merge(earlier.to_vec(), Uuid::from_u128(id));
        let first = run(&[], 1);
        let (left, right) = (run(&[&first], 2), run(&[&first], 3));
        let merged = run(&[&left, &right], 4);
        assert!(History::default().precedes(&first) && first.precedes(&left));
        assert!(!first.precedes(&first) && !left.precedes(&first));
        assert!(!left.precedes(&right) && !right.precedes(&left));
        assert!(left.precedes(&merged) && right.precedes(&merged));
    }
}
