//! The intent and the status of an operation.

use crate::Timestamp;
use crate::apply::ApplyTask;
use crate::backup::{RestoreAction, RestoreTask};
use crate::protect::{ProtectTask, UnprotectTask};
use fsrepl::engine::control::api::VerifyRequest;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::time::Duration;
use uuid::Uuid;

/// A row of the table of operations that may overlap.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum OperationKind {
    /// `config apply`, `module move`, `module remove`, `node remove`, `unprotect`, or the takeover
    /// by `protect`.
    Apply,
    KeyRotation,
    NodeMaintenance,
    Restore,
    Rewind,
    VolumeCheck,
    /// A repair from the secondary, which includes a switchover.
    Repair,
    /// The first copy and the test of `protect`.
    Protect,
    /// A backup. It takes no lock.
    Backup,
    /// A single request to a module, such as a switchover. It takes no lock. An operation of a
    /// newer version is treated in the same way.
    #[serde(other)]
    Command,
}

/// The kind of an operation and the module that it affects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Scope {
    pub kind: OperationKind,
    /// The module, or null if the operation concerns all modules.
    pub module: Option<String>,
}

impl Scope {
    pub fn for_cluster(kind: OperationKind) -> Scope {
        Scope { kind, module: None }
    }

    pub fn for_module(kind: OperationKind, module: &str) -> Scope {
        let module = Some(module.to_owned());
        Scope { kind, module }
    }

    pub fn for_restore(module: &str, action: &RestoreAction) -> Scope {
        match action {
            RestoreAction::Check { .. } => Scope::for_module(OperationKind::VolumeCheck, module),
            RestoreAction::Rewind(_) => Scope::for_module(OperationKind::Rewind, module),
            _ => Scope::for_module(OperationKind::Restore, module),
        }
    }

    /// Returns true if the operation rewrites a module's data, and then starts the module even if
    /// it was stopped.
    pub fn rewrites_data(&self) -> bool {
        matches!(
            self.kind,
            OperationKind::Restore | OperationKind::Rewind | OperationKind::VolumeCheck
        )
    }

    /// Returns true if the operation concerns `module`.
    pub fn includes(&self, module: &str) -> bool {
        self.module.as_deref().is_none_or(|own| own == module)
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.kind {
            OperationKind::Apply => "a change of the configuration",
            OperationKind::KeyRotation => "a key rotation",
            OperationKind::NodeMaintenance => "a change of a node's maintenance",
            OperationKind::Restore => "a restore",
            OperationKind::Rewind => "a rewind",
            OperationKind::VolumeCheck => "a volume check",
            OperationKind::Repair => "a repair",
            OperationKind::Protect => "the protection",
            OperationKind::Backup => "a backup",
            OperationKind::Command => "an operation",
        })?;
        match &self.module {
            Some(module) => write!(f, " of {module}"),
            None => Ok(()),
        }
    }
}

/// A running operation, as known to a node that it has locked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "RunningOperation")]
pub struct OperationStatus {
    pub id: Uuid,
    #[serde(flatten)]
    pub scope: Scope,
    /// The node that coordinates it.
    pub node: String,
    /// When it began (RFC 3339).
    #[serde(with = "crate::timestamp::or_empty")]
    #[schemars(with = "String")]
    pub since: Option<Timestamp>,
    /// The current step. It may be empty.
    pub step: String,
    /// The reason why it is ending early, as a clause.
    pub interruption: Option<String>,
}

impl fmt::Display for OperationStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} is in progress on {}", self.scope, self.node)?;
        if !self.step.is_empty() {
            write!(f, " ({})", self.step)?;
        }
        match &self.interruption {
            Some(reason) => write!(f, ", and is ending because {reason}"),
            None => Ok(()),
        }
    }
}

/// An operation that runs in a worker process of the daemon.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Intent {
    pub task: Task,
    /// The limit of each wait for an application.
    pub timeout: Duration,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Task {
    Apply(ApplyTask),
    Restore(RestoreTask),
    Repair(RepairTask),
    Protect(ProtectTask),
    Unprotect(UnprotectTask),
}

impl Task {
    /// Returns the scope with which the operation begins.
    pub fn scope(&self) -> Scope {
        match self {
            Task::Apply(_) | Task::Protect(_) | Task::Unprotect(_) => {
                Scope::for_cluster(OperationKind::Apply)
            }
            Task::Restore(task) => Scope::for_restore(&task.module, &task.action),
            Task::Repair(task) => Scope::for_module(OperationKind::Repair, &task.module),
        }
    }
}

/// The intent of a repair from the secondary.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RepairTask {
    pub module: String,
    pub directory: Option<String>,
    /// The primary at the beginning, whose copy is overwritten.
    pub damaged: String,
    /// The secondary at the beginning.
    pub source: String,
    /// The request to `damaged`, before the switchover.
    pub comparison: VerifyRequest,
    /// The request to `source`, after the switchover.
    pub repair: VerifyRequest,
}

/// The arguments of [`crate::Request::CancelOperation`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CancelRequest {
    /// The ID of an operation in the status.
    pub id: Uuid,
}

/// The response to [`crate::Request::CancelOperation`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CancelResponse {
    pub schema: u32,
    /// The operation, which has not necessarily ended yet.
    pub operation: OperationStatus,
}
