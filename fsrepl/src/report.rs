//! What an engine tells its operator: states, events, and failures that say what to do next.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;

/// State of a replica on this node, in the words of the contract.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "UPPERCASE")]
pub enum State {
    /// Primary, the secondary has everything that was acknowledged.
    Prim,
    /// Secondary of a primary that is connected.
    Second,
    /// Primary without an up-to-date secondary.
    Alone,
    /// Waiting for a peer.
    #[default]
    Wait,
}

/// What is known of this node's data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Data {
    /// Holds every acknowledged operation.
    Uptodate,
    /// Consistent, but the other node went on without it.
    Outdated,
    /// In the middle of a resync.
    #[default]
    Inconsistent,
}

/// Why an engine does not go on, or not with its peer, for whoever decides by it. The words beside it are for people. Codes are stable;
/// one that is not known here, and none, mean nothing but that it failed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// Another history has won: what is here is outdated.
    Superseded,
    /// Nobody answered for too long. No other history has won by that.
    Unanswered,
    /// It was told to end, or to stop serving, before anybody had answered.
    Told,
    /// A secondary does not take its primary.
    PrimaryRefused,
    /// Whoever was asked by a control socket was not reached: this is not an answer of its own, and never travels.
    #[serde(skip)]
    NotReached,
    /// It failed. What is here may be the newest data there is.
    #[default]
    #[serde(other)]
    Failed,
}

/// One state change as it is printed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateLine {
    /// State after the change.
    pub state: State,
    /// Data after the change.
    pub data: Data,
    /// Why, in the operator's words.
    pub reason: String,
    /// The same, stable, for machines.
    pub reason_code: String,
    /// Where a cluster has to decide by it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<Cause>,
}

/// Something that happened to an engine, for people.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Told {
    /// RFC 3339; tells two of the same words apart.
    pub time: String,
    /// What happened, whether anything is lost, what was done.
    pub text: String,
    /// Stable.
    pub code: String,
}

/// What an engine reports while it runs.
#[derive(Clone, Debug)]
pub enum EngineEvent {
    /// The application may use the directory (mount), or the secondary listens (receive).
    Ready,
    /// The state changed.
    State(StateLine),
    /// Something the operator should read that is no change of state.
    Notice(String),
}

/// Where events go. Called from any thread of the engine; must not block for long.
pub type Reporter = std::sync::Arc<dyn Fn(EngineEvent) + Send + Sync>;

/// Exit codes of the contract.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureKind {
    /// 1
    Failed,
    /// 2
    Usage,
    /// 3
    Refused,
    /// 4
    TimedOut,
    /// 5
    Differs,
    /// 6
    Unreachable,
}

impl FailureKind {
    /// The process exit code.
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

/// Why a command ended without success: one line that says what failed, why, and what to do next.
#[derive(Clone, Debug, thiserror::Error)]
pub struct Failure {
    /// Decides the exit code.
    pub kind: FailureKind,
    /// Decides what a cluster does about an engine that ended so.
    pub cause: Cause,
    /// What failed.
    pub what: String,
    /// Why it failed.
    pub why: String,
    /// What to do next.
    pub cure: String,
}

impl Failure {
    /// A failure of `kind`; see the fields for the meaning of the three texts.
    pub fn new(
        kind: FailureKind,
        what: impl Into<String>,
        why: impl Into<String>,
        cure: impl Into<String>,
    ) -> Self {
        Failure {
            kind,
            cause: Cause::Failed,
            what: what.into(),
            why: why.into(),
            cure: cure.into(),
        }
    }

    /// The same with a cause that others decide by.
    pub fn because(self, cause: Cause) -> Self {
        Failure { cause, ..self }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.what, self.why)?;
        if !self.cure.is_empty() {
            write!(f, "; {}", self.cure)?;
        }
        Ok(())
    }
}
