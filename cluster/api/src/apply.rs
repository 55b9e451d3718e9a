//! The configurations that `config apply` compares and installs.

use crate::protect::DirectoryAccess;
use cluster_config::changes::{Activation, ChangeKind, Coordination};
use cluster_config::topology::TopologyEdit;
use fsrepl_types::report::OpenEnum;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;
use uuid::Uuid;

/// The pseudo-key for a module that is added to a node or removed from it.
pub const WHOLE_MODULE: &str = "module";

/// The intent of `config apply`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApplyTask {
    pub source: Source,
    pub purpose: Purpose,
    /// If absent, the change may neither interrupt a service nor discard an edit.
    pub consent: Option<Consent>,
}

/// The effects of a plan that the operator has seen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Consent {
    /// The revision of the configuration.
    pub revision: String,
    /// The nodes that receive it.
    pub nodes: Vec<String>,
    pub interruptions: Vec<Interruption>,
    /// The nodes whose edits are discarded.
    pub overwritten: Vec<String>,
}

impl Consent {
    /// Returns true if `wanted` has no effect beyond these.
    pub fn covers(&self, wanted: &Consent) -> bool {
        let is_confirmed = |interruption: &Interruption| {
            self.interruptions.iter().any(|other| {
                other.module == interruption.module
                    && (other.stops_application() || !interruption.stops_application())
            })
        };
        (&self.revision, &self.nodes) == (&wanted.revision, &wanted.nodes)
            && wanted.interruptions.iter().all(is_confirmed)
            && wanted
                .overwritten
                .iter()
                .all(|node| self.overwritten.contains(node))
    }
}

/// The reason for a run, which determines the preconditions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Purpose {
    /// The operator has edited the files.
    Change,
    /// Like `Change`, but the named module may be removed or get another node while it runs.
    Relocate(String),
    /// This node adopts a change that the others have made already.
    CatchUp,
    /// A change has failed.
    Rollback,
}

/// An effect that the clients of a module notice.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Interruption {
    pub module: String,
    pub kind: InterruptionKind,
    /// The nodes on which the application stops, or loses an address.
    pub nodes: Vec<String>,
}

/// The way in which a service is interrupted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum InterruptionKind {
    /// The application moves to the secondary.
    Switchover,
    /// The application stops on all its nodes and starts again.
    Restart,
    /// The servers of a farm restart one after the other.
    RollingRestart,
    /// The application stops for as long as a module on which it depends does.
    Dependency,
    /// The application stops, because the module no longer runs on these nodes.
    Stop,
    /// The application keeps running, but the clients of a virtual IP lose it.
    AddressRemoved,
}

impl Interruption {
    /// Returns false if the application keeps running.
    pub fn stops_application(&self) -> bool {
        self.kind != InterruptionKind::AddressRemoved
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
        for id in earlier.into_iter().flat_map(|entry| &entry.0).chain([&id]) {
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
    /// The directories and volumes that the node has loaded, and that the configuration lacks.
    pub removed_storage: Vec<RemovedStorage>,
    /// The directories and volumes that the node's replicas lack so far.
    pub added_storage: Vec<AddedStorage>,
    /// The files of modules, other than `module.toml`, that were edited or removed since the last
    /// applied configuration.
    pub changed_scripts: Vec<String>,
    /// The directories above the mount points of the node's volumes. `None` for a missing one.
    pub mount_parents: BTreeMap<PathBuf, Option<DirectoryAccess>>,
    /// The directories of applications that become mount points on the node.
    pub new_mount_points: Vec<PathBuf>,
}

/// Returns the sentence, without its full stop, with which a plan warns that backups may skip
/// `paths`.
pub fn describe_new_mount_points<'a>(paths: impl IntoIterator<Item = &'a PathBuf>) -> String {
    let names = Vec::from_iter(paths.into_iter().map(|path| path.display().to_string()));
    let subject = match &names[..] {
        [name] => format!("{name} will be a mount point"),
        _ => format!("{} will be mount points", names.join(", ")),
    };
    format!("{subject}, which a backup of the host with `--one-file-system` silently skips")
}

/// A directory or volume that a configuration adds to a module that has data on the node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddedStorage {
    pub module: String,
    /// Its name for messages, such as "volume data" or a path.
    pub description: String,
    /// True if the node has loaded it already, but has not replicated it yet.
    pub is_loaded: bool,
    /// True if it contains files that have never been replicated.
    pub has_files: bool,
    /// The `copy_from` of a volume, if it contains such files.
    pub filled_from: Option<String>,
    /// `None` if it was not measured.
    pub space: Option<StorageSpace>,
}

/// The disk space of a new directory or volume on one node, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageSpace {
    /// A lower bound for what it will occupy on each node.
    pub size: u64,
    /// The space that is currently allocated to it on this node.
    pub allocated: u64,
    /// The free space and the device number of its file system.
    pub free: u64,
    pub device: u64,
}

/// A directory or volume that a configuration removes from a module.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedStorage {
    pub module: String,
    /// Its name for messages, such as "volume data" or a path.
    pub description: String,
    /// False if it is known not to have been started on the node, so that nothing can have been
    /// written there.
    pub is_used: bool,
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
