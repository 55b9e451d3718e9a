//! The entries of a module's event log.

use cluster_core::failover::{ReasonCode, State};
use fsrepl_types::report::OpenEnum;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The kind of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum EventKind {
    /// The state changed.
    State,
    /// An operator issued a command.
    Command,
    /// The application started, failed, stopped or was killed.
    Application,
    /// A check began to fail or to pass.
    Check,
    /// A line of output from the application or a script.
    Output,
    /// Any other message for the operator.
    Notice,
    /// A kind introduced by a later version.
    #[serde(other)]
    Other,
}

/// An event as stored in the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Entry {
    /// The format version of this line.
    pub schema: u32,
    /// The sequence number, which increases by one with each event.
    pub seq: u64,
    /// The time of the event (RFC 3339, UTC, with fractional seconds).
    pub time: String,
    pub node: String,
    pub module: String,
    /// The kind of the event.
    pub kind: EventKind,
    /// The module state after the event, or empty if it is not relevant.
    #[serde(default, skip_serializing_if = "OpenEnum::is_empty")]
    pub state: OpenEnum<State>,
    /// The cause as text for the operator. For output events, the line of output.
    pub reason: String,
    /// The cause as a stable code.
    pub reason_code: OpenEnum<ReasonCode>,
    /// The consequence as text for the operator. May be empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub consequence: String,
}
