//! The requests and status of backups and restores.

mod history;

use crate::Timestamp;
pub use cluster_core::hold::RestoreState;
use fsrepl::preserve::points::Point;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::time::Duration;
use uuid::Uuid;

/// One step of `understudy backup`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BackupRequest {
    pub module: String,
    /// The node that performs the step, by default the local one.
    pub node: Option<String>,
    pub step: BackupStep,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupStep {
    /// Finds the in-sync secondary. Returns [`BackupLocation`].
    Locate,
    /// Starts a backup under the ID `id`, which the client chooses.
    Start { id: Uuid, job: BackupJob },
    /// Returns the next [`BackupOutput`].
    Poll(OutputRequest),
    /// Terminates the command.
    Cancel { id: Uuid },
}

/// A request for the next output of a backup. A backup that is not polled is cancelled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutputRequest {
    pub id: Uuid,
    /// The number of earlier polls, so that a lost response is noticed.
    pub sequence: u64,
    pub wants_output: bool,
}

/// The settings of a backup that a daemon runs for a client.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupJob {
    /// The program and its arguments. If empty, the command of `[backup]` runs in its usual
    /// environment and directory.
    pub command: Vec<String>,
    pub environment: Vec<(String, String)>,
    pub working_dir: PathBuf,
    pub max_bytes: Option<u64>,
    pub timeout: Option<Duration>,
    /// The recovery point that the command sees instead of the present state.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub point: Option<Uuid>,
}

/// The response to [`BackupStep::Locate`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BackupLocation {
    pub secondary: String,
    /// True if the secondary is the responding node.
    pub is_local: bool,
}

/// The response to [`BackupStep::Poll`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupOutput {
    /// The next bytes of the standard output, in Base64.
    pub stdout: String,
    /// The next bytes of the standard error, in Base64.
    pub stderr: String,
    /// The exit status, once all output has been returned.
    pub exit_code: Option<u8>,
}

/// One run of the command of `[backup]`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BackupAttempt {
    /// The node on which it ran.
    pub node: String,
    /// When it began (RFC 3339).
    pub started: Timestamp,
    /// When it ended (RFC 3339), or null while it is running.
    pub finished: Option<Timestamp>,
    /// The reason why it failed.
    pub error: Option<String>,
    /// Orders the runs of both nodes, even if a clock is set back. It is the start in milliseconds
    /// since the epoch, or more if that is needed to exceed the value of the previous run.
    #[serde(default)]
    pub sequence: u64,
    /// The directories and volumes that a successful run has left out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub omitted: Vec<String>,
}

/// The results of a module's scheduled backups on both nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct BackupHistory {
    /// When the schedule was first seen (RFC 3339).
    #[serde(with = "crate::timestamp::or_empty")]
    #[schemars(with = "String")]
    pub since: Option<Timestamp>,
    /// The start of the last successful backup (RFC 3339).
    pub last_success: Option<Timestamp>,
    /// The last backup that has ended.
    pub last_attempt: Option<BackupAttempt>,
    /// The number of backups that have failed since the last success.
    pub failures: u32,
}

/// The state of a module's scheduled backups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct BackupStatus {
    #[serde(flatten)]
    pub history: BackupHistory,
    /// The backup that is running.
    pub running: Option<BackupAttempt>,
    /// When the next backup is or was due (RFC 3339).
    pub next: Option<Timestamp>,
    /// True if the next backup should have started long ago.
    pub overdue: bool,
}

/// The intent of `understudy restore` or `understudy volume check`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreTask {
    pub module: String,
    pub action: RestoreAction,
    /// The changes to the files that the operator has confirmed.
    pub confirmed: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RestoreAction {
    From(BackupSelection),
    /// Repairs the file system of a volume instead of replacing files.
    Check {
        volume: String,
    },
    Resume,
    Undo,
    Redo,
    /// Deletes the preserved files.
    Discard,
    Rewind(RewindSelection),
}

/// The part of a module's data that returns to a recovery point.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RewindSelection {
    /// A point of the node that performs the operation.
    pub point: Point,
    /// The paths to rewind. If there are none, it is all directories and volumes.
    pub paths: Vec<PathBuf>,
    /// True if the rewind may overwrite the current content without storing it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_preserve: bool,
}

/// One step of a rewind, for the node that has the point.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RewindRequest {
    pub module: String,
    pub node: String,
    pub step: RewindStep,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RewindStep {
    /// Returns the steps, and changes nothing.
    Plan(RewindSelection),
    /// Starts the operation, and returns its ID.
    Begin {
        selection: RewindSelection,
        /// The changes in the plan.
        confirmed: Vec<String>,
        /// The limit of each wait for the application.
        timeout: Duration,
    },
    /// Returns the events of the operation `id` after the first `skip`.
    Poll { id: Uuid, skip: usize },
}

/// The recovery points of a module on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RecoveryPoints {
    /// The time of the oldest point (RFC 3339), or null if this node has none.
    pub oldest: Option<Timestamp>,
}

/// The part of a backup that replaces a module's data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSelection {
    /// The absolute path below which the backup has the directories under their full paths.
    pub source: PathBuf,
    /// The paths to replace. If there are none, it is all directories and volumes.
    pub paths: Vec<PathBuf>,
    /// The volume that first gets a new file system.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reformat: Option<String>,
    /// True if the current data is deleted before the copy, instead of being preserved after it.
    /// There must be no `paths`, because only a complete restore recovers from an interruption.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_preserve: bool,
}

impl BackupSelection {
    /// Returns true if the restore deletes data that no undo brings back.
    pub fn is_irreversible(&self) -> bool {
        self.no_preserve || self.reformat.is_some()
    }
}
