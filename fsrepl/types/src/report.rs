//! The states, events and failures that an engine reports to its operator.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The state of a replica on this node. The names are a stable interface.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "UPPERCASE")]
pub enum State {
    /// Primary whose secondary has every acknowledged operation.
    Prim,
    /// Secondary that is connected to its primary.
    Second,
    /// Primary without an up-to-date secondary.
    Alone,
    /// Waiting for a peer.
    #[default]
    Wait,
}

/// The state of this node's data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum DataState {
    /// Holds every acknowledged operation.
    Uptodate,
    /// Consistent, but the other node has continued without it.
    Outdated,
    /// In the middle of a resync.
    #[default]
    Inconsistent,
}

/// The machine-readable cause for which an engine stopped or refused its peer.
///
/// The accompanying text is for people only. The codes are stable. An unknown or missing code means
/// only that the engine failed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// Another node has a newer generation of the data than this replica, so the local data is
    /// outdated.
    Superseded,
    /// Arbitration timed out. This does not mean that this replica has been superseded.
    #[serde(rename = "unanswered")]
    ArbitrationTimeout,
    /// The engine was asked to exit or to stop serving before arbitration finished.
    #[serde(rename = "told")]
    Cancelled,
    /// A secondary refused its primary.
    PrimaryRefused,
    /// The control socket could not be reached. The client generates this cause locally, and it is
    /// never sent.
    #[serde(skip)]
    Unreachable,
    /// Any other failure. The local data may be the newest copy.
    #[default]
    #[serde(other)]
    Failed,
}

/// A state change, as it is printed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateLine {
    /// The state after the change.
    pub state: State,
    /// The data state after the change.
    pub data: DataState,
    /// The explanation for the operator.
    pub reason: String,
    /// The stable, machine-readable form of `reason`.
    pub reason_code: String,
    /// The cause, if the cluster has to act on it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<Cause>,
}

/// A timestamped message about an engine, intended for the operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineNotice {
    /// The time in RFC 3339 format. It distinguishes messages with the same text.
    pub time: String,
    /// Describes the event, any data loss and the action taken.
    pub text: String,
    /// The stable reason code.
    pub code: String,
}

/// An event that a running engine reports.
#[derive(Clone, Debug)]
pub enum EngineEvent {
    /// The application may use the directory (`mount`), or the secondary is listening (`receive`).
    Ready,
    /// The state changed.
    State(StateLine),
    /// A message for the operator that is not a state change.
    Notice(String),
}

/// The callback that receives events. It is called from any engine thread and must not block for
/// long.
pub type Reporter = std::sync::Arc<dyn Fn(EngineEvent) + Send + Sync>;

/// The class of a failure, which determines the documented exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureKind {
    /// General failure (exit code 1).
    Failed,
    /// Invalid usage or configuration (exit code 2).
    Usage,
    /// Refused in the current state (exit code 3).
    Refused,
    /// Timeout (exit code 4).
    TimedOut,
    /// `verify` found differences (exit code 5).
    Differs,
    /// The daemon or engine is unreachable (exit code 6).
    Unreachable,
}

impl FailureKind {
    /// Returns the process exit code.
    pub fn exit_code(self) -> u8 {
        match self {
            FailureKind::Failed => 1,
            FailureKind::Usage => 2,
            FailureKind::Refused => 3,
            FailureKind::TimedOut => 4,
            FailureKind::Differs => 5,
            FailureKind::Unreachable => 6,
        }
    }
}

/// The error of a command. It is displayed as one line with the failed operation, the cause and the
/// next step.
#[derive(Clone, Debug, thiserror::Error)]
pub struct Failure {
    /// Determines the exit code.
    pub kind: FailureKind,
    /// Determines how the cluster reacts to an engine that exited with this failure.
    pub cause: Cause,
    /// The operation that failed.
    pub operation: String,
    /// The reason for the failure.
    pub reason: String,
    /// The next step for the operator. It may be empty.
    pub hint: String,
}

impl Failure {
    /// Creates a failure of `kind`. See the fields for the meaning of the three texts.
    pub fn new(
        kind: FailureKind,
        operation: impl Into<String>,
        reason: impl Into<String>,
        hint: impl Into<String>,
    ) -> Self {
        Failure {
            kind,
            cause: Cause::Failed,
            operation: operation.into(),
            reason: reason.into(),
            hint: hint.into(),
        }
    }

    /// Sets the machine-readable cause.
    pub fn with_cause(self, cause: Cause) -> Self {
        Failure { cause, ..self }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.operation, self.reason)?;
        if !self.hint.is_empty() {
            write!(f, "; {}", self.hint)?;
        }
        Ok(())
    }
}

/// Replaces control characters with spaces, so that a name or path cannot break a message into
/// several lines.
pub fn to_single_line(text: &str) -> String {
    text.chars()
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect()
}
