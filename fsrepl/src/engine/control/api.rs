//! The requests and responses of an engine's control socket, shared by engines, daemons and the
//! command line.
//!
//! Each variant of [`Request`] names its response type. An engine can outlive the daemon and the
//! command line across an upgrade, so changes must only add fields, and omitted fields take their
//! default values. `docs/internals/formats.md` describes the encoding.

use crate::engine::options::{Ack, DirectoryOptions};
use crate::op::{PreserveFailure, Preserved};
use crate::preserve::conflict_copy::{MoveStage, NewestFile};
use crate::preserve::points::{PointCause, PointLoss};
use crate::preserve::snapshot::PinnedChain;
use crate::preserve::snapshot::{RollbackReport, SnapshotStatus};
use crate::resync::PeerVersion;
use crate::verify::{Difference, Side};
use fsrepl_net::transport::TransportStatus;
use fsrepl_types::identity::{Identity, IdentityChange, Role};
use fsrepl_types::latency::{CommitLatency, Histogram};
use fsrepl_types::report::{
    Cause, DataState, DiskErrors, EngineNotice, EngineReason, Failure, OpenEnum, State,
    VerifyOutcome,
};
use fsrepl_types::volume::{Filesystem, VolumeOptions};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::PathBuf;
use strum::Display;
use uuid::Uuid;

/// The schema version of all responses.
pub const SCHEMA: u32 = 1;

/// A request as it is sent on the control socket.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct AddressedRequest {
    #[serde(flatten)]
    pub request: Request,
    /// The name or path of the directory that the request concerns. `None` selects all. Requests
    /// that act on the whole replica ignore it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub directory: Option<String>,
}

/// A request to an engine.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "verb", content = "args", rename_all = "kebab-case")]
pub enum Request {
    /// Returns the full [`Status`], for display.
    Status {},
    /// Long poll for the state that a daemon acts on. Returns an [`EngineView`] once its version
    /// exceeds `seen`, or after `wait_ms`.
    Watch {
        #[serde(default)]
        seen: u64,
        #[serde(default)]
        wait_ms: u64,
    },
    /// Changes the replica's identity (its generation and sync state). The change is durable when
    /// the response is sent.
    Record {
        change: IdentityChange,
    },
    /// Makes the primary fail all further application requests.
    Fence {},
    /// Like `Fence`, but first sends the writes that were acknowledged early. Accesses no disk.
    /// Returns a [`RecordResponse`] with the last identity on which the primary may have acted.
    Retire {},
    /// Probes the disks after `delay_ms`. Returns a [`HealthResponse`], even if a disk hangs.
    Health {
        #[serde(default)]
        delay_ms: u64,
    },
    /// Makes the primary probe the disks of its secondary through the replication stream. Fails
    /// unless the secondary completes a probe within `wait_ms`.
    ProbeSecondary {
        #[serde(default)]
        wait_ms: u64,
    },
    /// Makes the secondary stop accepting replication.
    Quiesce {},
    /// Makes the primary connect immediately, because the peer's engine is now listening.
    ConnectNow {},
    /// Flushes all writes so far to stable storage. Returns [`SyncResponse`].
    Sync {},
    /// Returns an [`Estimate`](super::estimate::Estimate) of the work of a resync.
    Estimate {},
    /// Starts a new replication session. With `full`, its resync compares everything.
    Resync {
        #[serde(default)]
        full: bool,
    },
    /// Lists the conflict copies. Returns [`ConflictCopies`].
    ListConflictCopies {},
    /// Permanently deletes a conflict copy from all directories. Returns [`RemoveResponse`].
    RemoveConflictCopy {
        id: String,
    },
    /// Copies a conflict copy to the directory `to` or, if the replica has several directories, to
    /// one subdirectory of `to` for each. Returns [`ExportResponse`].
    ExportConflictCopy {
        id: String,
        to: PathBuf,
    },
    /// Restores the pre-resync snapshot after an interrupted resync. Returns [`RestoreResponse`].
    RestoreSnapshot {
        #[serde(default)]
        dry_run: bool,
    },
    /// Allows the resync to proceed without the conflict copy that it is waiting for. Returns
    /// [`WaiveResponse`].
    WaivePreservation {
        #[serde(default)]
        dry_run: bool,
    },
    /// Starts comparing both replicas. Returns [`VerifyStatus`], which `VerifyPoll` then updates.
    Verify(VerifyRequest),
    VerifyPoll {},
    VerifyStop {},
    /// Grows the selected volume. Returns [`GrowResponse`].
    Grow(GrowRequest),
    /// Returns the [`FreeSpace`] on the disk of the selected directory.
    FreeSpace {},
    /// Fails if the storage would keep a primary from continuing alone, or a secondary from being
    /// promoted. Changes nothing, and returns [`Confirmed`].
    CheckStorage {},
    /// Returns the [`PointList`](crate::preserve::points::PointList) of this node.
    ListPoints {},
    /// Makes a recovery point, and returns the [`Point`](crate::preserve::points::Point).
    MakePoint {
        cause: PointCause,
    },
    /// Like `Freeze`, for a recovery point and in either role.
    FreezePoint {
        id: Uuid,
    },
    /// Makes an in-sync secondary preserve its current state for a backup, and returns a
    /// [`FreezeResponse`]. The caller must hold the
    /// [`BackupLock`](crate::engine::backup_lock::BackupLock), and the view ends when that
    /// is released.
    Freeze {
        /// The space that the view may use on each file system. The default is half of the free
        /// space.
        #[serde(default)]
        max_bytes: Option<u64>,
    },
    /// Starts a resync that takes the secondary's version of the pages that the last one could not
    /// read. Returns [`PeerPagesResponse`].
    AcceptPeerPages {
        #[serde(default)]
        dry_run: bool,
    },
}

/// The response to [`Request::AcceptPeerPages`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PeerPagesResponse {
    pub schema: u32,
    /// The affected data. If there is none, nothing was started.
    pub ranges: Vec<UnreadableRange>,
}

/// A part of a file that a resync has skipped, because the primary cannot read it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct UnreadableRange {
    /// The full path, or `None` if the file no longer has one.
    pub path: Option<String>,
    pub offset: u64,
    /// The length in bytes, in whole pages.
    pub length: u64,
    pub peer_version: PeerVersion,
}

/// The response to [`Request::Freeze`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FreezeResponse {
    pub schema: u32,
    /// The segments in each directory's `.understudy/views`.
    #[serde(flatten)]
    pub chain: PinnedChain,
    /// The time whose state the view shows (RFC 3339).
    pub time: String,
    /// The directories, with their canonical paths and the primary's exclude patterns.
    pub directories: Vec<DirectoryOptions>,
}

/// The part of a node's recovery points that the status shows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PointSummary {
    /// The time of the oldest point, in milliseconds since the epoch.
    pub oldest_ms: Option<u64>,
    pub loss: Option<PointLoss>,
}

/// The arguments of [`Request::Grow`].
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct GrowRequest {
    /// The new size in bytes.
    pub size: u64,
    #[serde(default)]
    pub dry_run: bool,
}

/// The response to [`Request::Grow`]. Sizes are in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct GrowResponse {
    pub schema: u32,
    pub previous_size: u64,
    pub size: u64,
    /// The additional space that each node needs, which is 0 for a thin volume.
    pub reserved_bytes: u64,
}

/// The response to [`Request::FreeSpace`].
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct FreeSpace {
    pub schema: u32,
    pub bytes: u64,
    /// The size of the file system, or 0 if it has no limit.
    #[serde(default)]
    pub total_bytes: u64,
    #[serde(default)]
    pub inodes: Inodes,
}

/// The inodes of a file system. Both numbers are 0 if it has no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inodes {
    pub free: u64,
    pub total: u64,
}

impl From<&rustix::fs::StatVfs> for Inodes {
    fn from(usage: &rustix::fs::StatVfs) -> Inodes {
        Inodes {
            free: usage.f_favail,
            total: usage.f_files,
        }
    }
}

/// The state of a block volume.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeStatus {
    pub name: String,
    /// The device node on the primary.
    pub device: PathBuf,
    /// The size in bytes.
    pub size: u64,
    pub thin: bool,
    pub filesystem: Option<Filesystem>,
    pub mount: Option<PathBuf>,
    /// The free space in the volume's file system, while it is mounted.
    pub free_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub inodes: Option<Inodes>,
    /// The space that the image occupies on its disk, or `None` if that is unknown.
    pub allocated_bytes: Option<u64>,
}

impl VolumeStatus {
    /// Describes a volume as it is configured.
    pub fn from_options(name: &str, device: PathBuf, options: &VolumeOptions) -> VolumeStatus {
        VolumeStatus {
            name: name.to_owned(),
            device,
            size: options.size,
            thin: options.thin,
            filesystem: options.filesystem,
            mount: options.mount.clone(),
            free_bytes: None,
            inodes: None,
            allocated_bytes: None,
        }
    }
}

/// The arguments of [`Request::Verify`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct VerifyRequest {
    /// Overwrites the differing objects on the secondary with the primary's version.
    pub repair: bool,
    /// Maximum bytes that each node reads per second; 0 for no limit.
    pub max_rate: u64,
    pub preserve: Preserve,
    /// With `repair`: waits until the pair is in sync, and ends with a resync of everything.
    pub full: bool,
    /// Marks a verify that the daemon has scheduled. An operator's verify cancels it, and it does
    /// not delay a failback.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub automatic: bool,
    /// Marks a repair, or its dry run, for which the operator has named no source.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub default_source: bool,
}

impl VerifyRequest {
    /// Returns the request that implements `resync --full`.
    pub fn full_resync() -> VerifyRequest {
        VerifyRequest {
            repair: true,
            full: true,
            default_source: true,
            ..VerifyRequest::default()
        }
    }

    /// Returns false for a full resync that no comparison precedes.
    pub fn compares_copies(&self) -> bool {
        !(self.full && self.repair && self.preserve == Preserve::Nothing)
    }

    /// Returns the source of the repair to which this request belongs, if it is known.
    pub fn source(&self) -> Option<Side> {
        match self.preserve {
            _ if self.repair => Some(Side::Primary),
            Preserve::Primary => Some(Side::Secondary),
            _ => None,
        }
    }

    /// Returns true if the version on `side` is saved as a conflict copy.
    pub fn needs_conflict_copy_on(&self, side: Side) -> bool {
        match (self.preserve, side) {
            (Preserve::Nothing, _) | (Preserve::Overwritten, Side::Primary) => false,
            (Preserve::Both, _) | (Preserve::Primary, Side::Primary) => true,
            (Preserve::Overwritten | Preserve::Primary, Side::Secondary) => self.repair,
        }
    }
}

/// Selects the versions of differing objects that are saved as conflict copies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Preserve {
    /// The version that a repair overwrites.
    #[default]
    Overwritten,
    /// The primary's version as well, before a repair from the secondary.
    Primary,
    /// Both versions, even without a repair.
    Both,
    /// Neither version: the operator has waived the conflict copy.
    Nothing,
}

/// An empty success response.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Confirmed {
    pub schema: u32,
}

pub(crate) const DONE: Confirmed = Confirmed { schema: SCHEMA };

/// Encodes a response.
pub(crate) fn encode_response(response: impl Serialize) -> Result<Value, Failure> {
    Ok(json!(response))
}

/// The engine state that the cluster daemon acts on.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct EngineView {
    /// The version of this view, which increases with each change.
    pub version: u64,
    /// The engine's process ID.
    pub pid: u32,
    /// The engine's program version.
    #[serde(default)]
    pub program_version: String,
    /// `primary` or `secondary`.
    pub role: OpenEnum<Role>,
    pub state: State,
    pub data: DataState,
    pub reason: String,
    /// The stable reason code.
    pub reason_code: OpenEnum<EngineReason>,
    /// The machine-readable cause of a failure or refusal, on which the daemon bases its decisions.
    #[serde(default)]
    pub cause: Option<Cause>,
    /// When this state was entered (RFC 3339).
    #[serde(default)]
    pub since: String,
    /// Whether the directory is mounted. This applies only to a primary.
    pub serving: bool,
    /// The path of a directory or volume that another program has unmounted. The primary keeps
    /// replicating until it is stopped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unmounted: Option<String>,
    /// True if that unmount was forced, so that even open files fail.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_mount_disconnected: bool,
    /// Whether the engine is connected to its peer.
    pub session: bool,
    /// The transport of the replication stream; `None` while disconnected.
    #[serde(default)]
    pub transport: Option<TransportStatus>,
    /// Whether both replicas are in sync.
    pub in_sync: bool,
    /// Whether the engine was quiesced or fenced, and so no longer serves requests.
    #[serde(default)]
    pub is_retired: bool,
    /// Set while I/O is suspended.
    pub suspension: Option<Suspension>,
    /// The replication lag, while writers are being throttled because the link or the secondary
    /// cannot keep up.
    #[serde(default)]
    pub congestion: Option<Lag>,
    /// Differences that the last verify has found so far and has not repaired. The findings of an
    /// earlier engine count as one.
    #[serde(default)]
    pub unrepaired_differences: u64,
    /// A flush of the primary's file system has failed, so its disk may lack acknowledged writes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub flush_failed: bool,
    /// The disk errors of each directory that has had any, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub disk_errors: BTreeMap<String, DiskErrors>,
    /// The outcome of the last verify of each directory, by name, if it is conclusive.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub verified: BTreeMap<String, VerifyOutcome>,
    /// The last verify has failed because the primary could not read its data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub verify_failed: bool,
    /// An automatic verify is running.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub verifying_automatically: bool,
    /// An operator's verify or repair is running.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub verifying: bool,
    /// The reason why the secondary declines the resync. Unlike `reason`, it does not change
    /// between attempts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resync_blocked: Option<String>,
    /// On a primary, the last failure of a resync. It remains during retries, until a resync
    /// completes or has clearly progressed beyond it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resync_failure: Option<ResyncFailure>,
    /// Recent messages for the operator about events other than state changes.
    #[serde(default)]
    pub notices: Vec<EngineNotice>,
    #[serde(default)]
    pub resync: Option<Resync>,
    /// The newest conflict copies of this replica.
    #[serde(default)]
    pub conflict_copies: Vec<ConflictCopyInfo>,
    #[serde(default)]
    pub identity: Option<Identity>,
    /// The state of each directory, for display, if there are several.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub directories: Vec<Directory>,
    /// The recovery points, if the module keeps any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub points: Option<PointSummary>,
}

/// The key in [`Status::counters`] that counts the replication sessions which the secondary ended
/// with an error.
pub const SECONDARY_FAILURES: &str = "secondary_failures";
/// The key in [`Status::counters`] of the number of disks whose writeback throttling is relaxed for
/// the application.
pub const RELAXED_DISKS: &str = "relaxed_disks";
/// The key in [`Status::counters`] of the total time in which a change of a directory has waited
/// for the secondary without being a flush.
pub const CHANGE_WAIT: &str = "change_wait_milliseconds";
/// The key in [`Status::counters`] for the number of unreadable pages that hold back the resync. It
/// is absent if there are none.
pub const UNREADABLE_PAGES: &str = "unreadable_pages";

impl EngineView {
    /// Returns true if this engine is the primary.
    pub fn is_primary(&self) -> bool {
        self.role == Role::Primary
    }

    /// Returns the cause if this is a primary engine that has failed and will exit once its
    /// directory is no longer in use.
    ///
    /// A missing cause counts as a generic failure. Whether a newer generation has superseded this
    /// replica is checked again before anything restarts.
    pub fn exit_cause(&self) -> Option<Cause> {
        let is_exiting = self.is_primary()
            && self.state == State::Wait
            && self.reason_code == EngineReason::Failed;
        is_exiting.then(|| self.cause.unwrap_or_default())
    }

    /// Returns true if this is a secondary that has refused its primary.
    pub fn has_refused_primary(&self) -> bool {
        !self.is_primary() && self.state == State::Wait && self.cause == Some(Cause::PrimaryRefused)
    }
}

/// Describes a suspension of I/O, during which replies to the application are withheld.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Suspension {
    /// The duration so far, in seconds.
    pub seconds: f64,
    pub reason: String,
}

/// The state of one of a module's directories.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Directory {
    pub name: String,
    pub state: State,
    pub data: DataState,
    pub reason: String,
    pub reason_code: OpenEnum<EngineReason>,
    pub in_sync: bool,
    pub generation: Option<Uuid>,
    pub resync: Option<Resync>,
}

/// The phase of a resync.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum ResyncPhase {
    /// Directory entries are being compared.
    Names,
    /// File contents are being compared.
    #[default]
    #[serde(other)]
    Content,
}

/// The replication lag: writes that were acknowledged to the application but have not reached the
/// secondary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Lag {
    /// The bytes in flight when the engine was last queried.
    pub bytes: u64,
    /// The age of the oldest of these writes, in seconds.
    pub seconds: f64,
}

/// The progress of a resync.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Resync {
    pub phase: ResyncPhase,
    pub bytes_total: u64,
    pub bytes_done: u64,
    pub bytes_sent: u64,
    pub files_total: u64,
    pub files_done: u64,
    pub rate_bytes_per_second: u64,
    pub eta_seconds: Option<f64>,
}

/// The error that ended a resync.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ResyncFailure {
    /// The failed operation and its cause.
    pub error: String,
    /// True if the error occurred on the primary, and false if on the secondary.
    pub on_primary: bool,
    /// The full path of the affected file. It is never served over HTTP.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
}

/// The response to [`Request::Status`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    pub schema: u32,
    pub name: String,
    /// `primary` or `secondary`.
    pub role: OpenEnum<Role>,
    pub directory: PathBuf,
    pub peer: Option<String>,
    /// The transport of the replication stream; `None` while disconnected.
    pub transport: Option<TransportStatus>,
    pub state: State,
    pub data: DataState,
    pub reason: String,
    pub reason_code: OpenEnum<EngineReason>,
    /// When this state was entered (RFC 3339).
    pub since: String,
    pub generation: Option<Uuid>,
    /// The `ack` mode of a primary.
    pub ack: Option<OpenEnum<Ack>>,
    pub resync: Option<Resync>,
    /// The latest verify since the engine started.
    pub verify: Option<VerifyStatus>,
    pub snapshot: Option<SnapshotStatus>,
    /// The data is outdated and only guaranteed to hold flushed writes.
    pub crash_consistent: bool,
    pub conflict_copies: Vec<ConflictCopyInfo>,
    pub counters: BTreeMap<String, u64>,
    /// The recent commits of a primary in all its directories; `None` while it is idle.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub commit: Option<CommitLatency>,
    /// All commits of a primary, by the name of the duration in [`CommitLatency`].
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub commit_histograms: BTreeMap<String, Histogram>,
    /// The volumes that a primary has attached.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<VolumeStatus>,
    /// The directory's name, if the module has several directories.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub directory_name: Option<String>,
    /// The status of each directory, if the module has several.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub by_directory: Vec<Status>,
}

/// A conflict copy: local data that was saved separately before a resync overwrote it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ConflictCopyInfo {
    pub id: String,
    /// The creation time (RFC 3339).
    pub time: String,
    pub reason: String,
    pub generation: Uuid,
    pub files: u64,
    pub directories: u64,
    pub bytes: u64,
    /// The paths of the directories in which entries were added, moved or removed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub renamed_in: Vec<String>,
    /// The most recently modified files, newest first. They are omitted from the cluster status,
    /// and the console shows them only to administrators.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub newest_files: Vec<NewestFile>,
    /// Whether the copy holds the whole tree rather than only the changes.
    pub whole: bool,
    /// Set while data is still being moved into the copy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub moving: Option<MoveStage>,
    /// Set if the copy holds saved blocks of a volume instead of its image.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image: Option<ImageCopyInfo>,
    /// Set if the copy holds only the saved blocks of some files.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub large_files: Option<LargeFilesInfo>,
    /// Whether the only known cause of the copy is that both nodes lost unflushed writes.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub after_power_cut: bool,
    /// Whether the node had acknowledged writes alone, in a history that was then given up.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub after_split_brain: bool,
    pub path: PathBuf,
    /// The replicated directory that the conflict copy belongs to, if the module has several.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub directory: Option<String>,
    /// The node that holds the conflict copy. It is filled in by a client that queries several
    /// nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The module that the conflict copy belongs to. It is filled in by the client, not the engine.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub module: Option<String>,
}

impl ConflictCopyInfo {
    /// Returns false for the expected result of a power cut, unless it is large and still growing.
    pub fn needs_attention(&self) -> bool {
        let is_growing = self.image.is_some_and(|image| image.exact);
        !self.after_power_cut || is_growing && self.bytes > crate::limits::IMAGE_COPY_WARNING_BYTES
    }
}

/// The files that an export reassembles from a conflict copy and the live directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LargeFilesInfo {
    pub count: u64,
    /// The number that can still be reproduced exactly. The others are mixed with newer blocks.
    pub exact: u64,
}

/// The image that an export reassembles from a conflict copy and the live volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ImageCopyInfo {
    /// The size of the image in bytes.
    pub size: u64,
    /// Whether the image can still be reproduced exactly. Otherwise it is mixed with newer blocks.
    pub exact: bool,
}

/// Groups the entries that have the same module, node and ID. They are the parts of one conflict
/// copy, one for each replicated directory. No group is empty, and the order is preserved.
pub fn group_conflict_copies(entries: &[ConflictCopyInfo]) -> Vec<Vec<&ConflictCopyInfo>> {
    let mut indexes = BTreeMap::new();
    let mut groups: Vec<Vec<&ConflictCopyInfo>> = Vec::new();
    for entry in entries {
        let key = (&entry.module, &entry.node, &entry.id);
        let index = *indexes.entry(key).or_insert_with(|| {
            groups.push(Vec::new());
            groups.len() - 1
        });
        groups[index].push(entry);
    }
    groups
}

/// The response to [`Request::ListConflictCopies`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConflictCopies {
    pub schema: u32,
    pub conflict_copies: Vec<ConflictCopyInfo>,
    /// The pre-resync snapshot of a running or interrupted resync.
    pub snapshot: Option<SnapshotStatus>,
    /// The data is outdated and only guaranteed to hold flushed writes.
    pub crash_consistent: bool,
    /// A time at which this replica was in sync (RFC 3339); it may also have been in sync later.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_sync: Option<String>,
    /// Conflict copies that must be made or waived before the next resync, one per directory.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub pending: Vec<PendingCopy>,
    /// The names of the replicated directories, if there are several.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub directory_names: Vec<String>,
}

/// A conflict copy that is required and does not exist yet.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PendingCopy {
    /// The replicated directory.
    pub path: PathBuf,
    /// Why the last attempt failed; `None` if none has.
    pub error: Option<String>,
}

/// A summary of the content of a replicated directory. If the operator waives the conflict copy,
/// the resync discards the part that the primary lacks.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DataAtRisk {
    pub path: PathBuf,
    pub files: u64,
    pub bytes: u64,
    /// The most recently modified files, newest first.
    pub newest_files: Vec<NewestFile>,
}

/// The response to [`Request::ExportConflictCopy`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ExportResponse {
    pub schema: u32,
    pub exported: String,
    pub to: PathBuf,
    /// Whether the copy holds the whole tree of every replicated directory.
    pub whole: bool,
    pub files: u64,
    pub bytes: u64,
    /// The subdirectories of `to` that were created. This list and the following ones are empty
    /// unless the replica has several directories.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<PathBuf>,
    /// The names of the directories of which the copy holds only some files.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub partial_directories: Vec<String>,
    /// The names of the directories of which the copy holds nothing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_directories: Vec<String>,
    /// The exported images of volumes that may contain blocks that are newer than the copy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mixed_images: Vec<PathBuf>,
    /// The exported large files whose unsaved blocks may be newer than the copy, or zero. The paths
    /// are relative to `to`, and for display only.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mixed_files: Vec<String>,
}

/// The response to [`Request::RemoveConflictCopy`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RemoveResponse {
    pub schema: u32,
    pub files: u64,
    pub bytes: u64,
    /// The names of the directories that had a part of the copy, if the replica has several.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub directory_names: Vec<String>,
}

/// The response to [`Request::RestoreSnapshot`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RestoreResponse {
    pub schema: u32,
    pub dry_run: bool,
    /// The result of the rollback, or `None` for a dry run.
    pub restored: Option<RollbackReport>,
}

/// The response to [`Request::WaivePreservation`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct WaiveResponse {
    pub schema: u32,
    /// True if a conflict copy was outstanding, or the resync was waiting for space.
    pub waived: bool,
    /// True if the waiver concerns the pre-resync snapshot, and not a conflict copy.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub snapshot: bool,
    /// After a dry run, the affected directories that could be read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub at_risk: Vec<DataAtRisk>,
}

/// The response to [`Request::Sync`].
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct SyncResponse {
    pub schema: u32,
    /// The number of nodes on which the data was flushed.
    pub nodes: u8,
}

/// The response to [`Request::Record`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RecordResponse {
    pub schema: u32,
    #[serde(default)]
    pub identity: Option<Identity>,
}

/// The response to [`Request::Health`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct HealthResponse {
    pub schema: u32,
    /// The disks whose probe has failed or is still pending.
    pub problems: Vec<DiskProblem>,
    /// The measurements of the write path. Only a primary reports them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub writes: Option<WriteHealth>,
}

/// A primary's measurements of its write path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct WriteHealth {
    /// The time since the probes of all local disks last succeeded.
    pub local_flush_age_seconds: f64,
    /// The time since the secondary last flushed a write or probe from the replication stream. It
    /// is `None` while disconnected, during a resync, and before the first flush.
    pub remote_flush_age_seconds: Option<f64>,
    /// A lower bound for the age of the application's oldest pending request.
    pub blocked_seconds: f64,
    /// True if a file system has no space or inodes, or if requests fail for lack of space or
    /// quota.
    pub is_full: bool,
    /// The time since the resync last advanced, or `None` if none is running.
    pub resync_idle_seconds: Option<f64>,
}

/// A disk that has not passed its probe.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DiskProblem {
    /// The replicated directory on the disk.
    pub directory: PathBuf,
    /// The error of the probe, or `None` if it is pending.
    pub error: Option<String>,
    /// The time for which neither the probe nor any other write to the device has completed.
    pub stalled_seconds: f64,
}

/// The phase of a verify.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Display)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum VerifyPhase {
    Comparing,
    /// Conflict copies are being written.
    Preserving,
    Repairing,
    Done,
    Stopped,
    #[default]
    #[serde(other)]
    Failed,
}

impl VerifyPhase {
    pub fn is_running(self) -> bool {
        !matches!(
            self,
            VerifyPhase::Done | VerifyPhase::Stopped | VerifyPhase::Failed
        )
    }

    /// Returns the priority for combining several directories. A running or failed verify outranks
    /// a completed one.
    fn precedence_when_merging_statuses(self) -> u8 {
        match self {
            VerifyPhase::Comparing | VerifyPhase::Preserving | VerifyPhase::Repairing => 3,

            // A failure in one directory stops the others, so it is the cause to report.
            VerifyPhase::Failed => 2,
            VerifyPhase::Stopped => 1,
            VerifyPhase::Done => 0,
        }
    }
}

/// The progress and results of a verify.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct VerifyStatus {
    pub schema: u32,
    pub phase: VerifyPhase,
    pub running: bool,
    /// The reason for a failure.
    pub reason: Option<String>,
    /// Set if the verify failed because a conflict copy could not be created.
    pub reason_code: Option<PreserveFailure>,
    pub direct: bool,
    pub repair: bool,
    pub objects_total: u64,
    pub objects_done: u64,
    pub bytes_done: u64,
    pub rate_bytes_per_second: u64,
    pub eta_seconds: Option<f64>,
    /// The number of objects that appeared to differ and were compared again.
    pub rechecked: u64,
    pub difference_count: u64,
    /// The number of those differences that are objects which a node cannot read.
    pub unreadable_count: u64,
    /// The number of unreadable pages of 4 KiB that were restored from the other node.
    pub rewritten_pages: u64,
    /// The number of differences that remain after a repair.
    pub remaining_count: Option<u64>,
    pub conflict_copies: Vec<ConflictCopy>,
    pub seconds: f64,
    /// The differences found, up to a limit. They are omitted from [`Status`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub differences: Vec<DirectoryDifference>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub directory_name: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub by_directory: Vec<VerifyStatus>,
}

/// A conflict copy that a verify has created.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ConflictCopy {
    #[serde(flatten)]
    pub copy: Preserved,
    /// The role that the node had when it created the copy.
    pub side: Side,
    /// The node's name in a cluster. The command line fills it in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The replicated directory, if several were verified.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub directory: Option<String>,
}

/// A difference, with its directory if the module has several.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DirectoryDifference {
    #[serde(flatten)]
    pub difference: Difference,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub directory: Option<String>,
}

/// The response to [`Request::VerifyStop`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct VerifyStopped {
    pub schema: u32,
    /// Whether a verify was running.
    pub stopped: bool,
}

/// Merges the responses for several directories into one. The list is never empty and pairs each
/// response with its directory name.
pub trait MergeResponses: Sized {
    fn merge(responses: Vec<(String, Self)>) -> Self;

    /// Like [`MergeResponses::merge`], but returns a single response unchanged.
    fn merge_if_several(mut responses: Vec<(String, Self)>) -> Self {
        match responses.len() {
            1 => responses.swap_remove(0).1,
            _ => Self::merge(responses),
        }
    }
}

/// Returns the index of the response with the highest weight, preferring the first on a tie.
fn index_of_worst<T>(responses: &[(String, T)], weight: impl Fn(&T) -> u8) -> usize {
    (0..responses.len())
        .rev()
        .max_by_key(|&index| weight(&responses[index].1))
        .unwrap_or(0)
}

impl MergeResponses for ConflictCopies {
    fn merge(responses: Vec<(String, ConflictCopies)>) -> ConflictCopies {
        let mut merged = ConflictCopies {
            schema: SCHEMA,
            // `None` sorts first, so one unknown time makes the result unknown.
            last_sync: responses
                .iter()
                .map(|(_, item)| item.last_sync.clone())
                .min()
                .flatten(),
            ..ConflictCopies::default()
        };
        for (name, response) in responses {
            merged.snapshot = match (merged.snapshot, response.snapshot) {
                (Some(merged), Some(other)) => Some(merged.merge(other)),
                (merged, other) => merged.or(other),
            };
            merged.pending.extend(response.pending);
            merged.directory_names.push(name.clone());
            merged.crash_consistent |= response.crash_consistent;
            merged
                .conflict_copies
                .extend(
                    response
                        .conflict_copies
                        .into_iter()
                        .map(|tree| ConflictCopyInfo {
                            directory: Some(name.clone()),
                            ..tree
                        }),
                );
        }
        merged
    }
}

impl MergeResponses for super::estimate::Estimate {
    fn merge(responses: Vec<(String, Self)>) -> Self {
        let sum = |count: fn(&Self) -> u64| {
            responses
                .iter()
                .map(|(_, item)| count(item))
                .fold(0, u64::saturating_add)
        };
        Self {
            everything: responses.iter().any(|(_, item)| item.everything),
            marks: sum(|item| item.marks),
            directories: sum(|item| item.directories),
            files: sum(|item| item.files),
            attributes: sum(|item| item.attributes),
            bytes_at_most: sum(|item| item.bytes_at_most),
            more: responses.iter().any(|(_, item)| item.more),
            by_directory: responses
                .iter()
                .map(|(name, item)| Self {
                    directory_name: Some(name.clone()),
                    ..item.clone()
                })
                .collect(),
            directory_name: None,
        }
    }
}

impl MergeResponses for VerifyStatus {
    /// The merged verify is running if any is, and reports the differences of all.
    fn merge(responses: Vec<(String, VerifyStatus)>) -> VerifyStatus {
        let representative = responses[index_of_worst(&responses, |item| {
            item.phase.precedence_when_merging_statuses()
        })]
        .1
        .clone();
        let sum =
            |count: fn(&VerifyStatus) -> u64| responses.iter().map(|(_, item)| count(item)).sum();
        let is_repaired = responses
            .iter()
            .any(|(_, item)| item.remaining_count.is_some());
        let remaining = sum(|item| item.remaining_count.unwrap_or(item.difference_count));
        let found = |(name, item): &(String, VerifyStatus)| {
            let named = |found: &DirectoryDifference| DirectoryDifference {
                directory: Some(name.clone()),
                ..found.clone()
            };
            item.differences.iter().map(named).collect::<Vec<_>>()
        };
        VerifyStatus {
            running: responses.iter().any(|(_, item)| item.running),
            objects_total: sum(|item| item.objects_total),
            objects_done: sum(|item| item.objects_done),
            bytes_done: sum(|item| item.bytes_done),
            rate_bytes_per_second: sum(|item| item.rate_bytes_per_second),
            rechecked: sum(|item| item.rechecked),
            difference_count: sum(|item| item.difference_count),
            unreadable_count: sum(|item| item.unreadable_count),
            rewritten_pages: sum(|item| item.rewritten_pages),
            remaining_count: is_repaired.then_some(remaining),
            eta_seconds: responses
                .iter()
                .filter_map(|(_, item)| item.eta_seconds)
                .max_by(f64::total_cmp),
            seconds: responses
                .iter()
                .map(|(_, item)| item.seconds)
                .fold(0.0, f64::max),
            differences: responses.iter().flat_map(found).collect(),
            conflict_copies: responses
                .iter()
                .flat_map(|(name, item)| {
                    item.conflict_copies.iter().map(move |copy| ConflictCopy {
                        directory: Some(name.clone()),
                        ..copy.clone()
                    })
                })
                .collect(),
            by_directory: responses
                .iter()
                .map(|(name, item)| VerifyStatus {
                    directory_name: Some(name.clone()),
                    ..item.clone()
                })
                .collect(),
            ..representative
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn merge_responses_of_two_directories<T: MergeResponses>(item: T, other: T) -> T {
        T::merge(vec![("data".into(), item), ("wal".into(), other)])
    }

    #[test]
    fn control_request_accepts_optional_directory_name() {
        let parse =
            |request| crate::engine::control::parse_request::<AddressedRequest>(request).unwrap();
        let addressed = AddressedRequest {
            request: Request::Resync { full: true },
            directory: Some("wal".into()),
        };
        assert_eq!(parse(json!(addressed)), addressed);
        let plain = parse(json!({"schema": SCHEMA, "verb": "status"}));
        assert_eq!((plain.request, plain.directory), (Request::Status {}, None));
    }

    #[test]
    fn merged_verify_combines_phases_and_differences() {
        let verify_status =
            |phase: VerifyPhase, count: u64, remaining_count: Option<u64>| VerifyStatus {
                phase,
                running: phase.is_running(),
                difference_count: count,
                remaining_count,
                differences: (0..count)
                    .map(|number| DirectoryDifference {
                        difference: Difference::new(
                            &number.to_string(),
                            crate::verify::DifferenceKind::Missing,
                        ),
                        directory: None,
                    })
                    .collect(),
                ..VerifyStatus::default()
            };
        let merged = merge_responses_of_two_directories(
            verify_status(VerifyPhase::Done, 2, None),
            verify_status(VerifyPhase::Comparing, 1, None),
        );
        assert_eq!(
            (
                merged.running,
                merged.phase,
                merged.difference_count,
                merged.remaining_count
            ),
            (true, VerifyPhase::Comparing, 3, None)
        );
        assert_eq!(merged.differences[2].directory.as_deref(), Some("wal"));
        let ended = merge_responses_of_two_directories(
            verify_status(VerifyPhase::Stopped, 0, None),
            verify_status(VerifyPhase::Done, 1, Some(0)),
        );
        assert_eq!(
            (ended.running, ended.phase, ended.remaining_count),
            (false, VerifyPhase::Stopped, Some(0))
        );
    }

    /// Engines of an earlier version keep running while the daemon is upgraded.
    #[test]
    fn engine_status_from_earlier_version_is_decoded() {
        let encoded = r#"{"version":3,"pid":9,"role":"primary","state":"WAIT","data":"uptodate",
            "reason_code":"x","reason":"y","serving":true,
            "session":false,"in_sync":false,"suspension":null,"identity":null,"resync":null}"#;
        let view: EngineView = serde_json::from_str(encoded).unwrap();
        assert_eq!(
            (
                view.state,
                view.cause,
                view.is_retired,
                view.conflict_copies.len()
            ),
            (State::Wait, None, false, 0)
        );
    }

    fn build_view(role: &str, code: &str, more: (&str, Value)) -> EngineView {
        let mut view = json!({
            "version": 3,
            "pid": 9,
            "role": role,
            "state": "WAIT",
            "data": "uptodate",
            "reason_code": code,
            "reason": "ending: cannot continue alone: refused the primary: no response",
            "serving": true,
            "session": false,
            "in_sync": false,
            "suspension": null,
            "identity": null,
        });
        view[more.0] = more.1;
        serde_json::from_value(view).unwrap()
    }

    #[test]
    fn engine_failure_is_classified_by_cause_not_message_text() {
        assert_eq!(
            build_view("primary", "failed", ("cause", json!("superseded"))).exit_cause(),
            Some(Cause::Superseded)
        );
        assert_eq!(
            build_view("primary", "failed", ("cause", json!("of tomorrow"))).exit_cause(),
            Some(Cause::Failed)
        );
        assert_eq!(
            build_view("primary", "connecting", ("cause", Value::Null)).exit_cause(),
            None
        );
        assert!(
            build_view(
                "secondary",
                "disk_error",
                ("cause", json!("primary_refused"))
            )
            .has_refused_primary()
        );
        assert!(!build_view("secondary", "waiting", ("cause", Value::Null)).has_refused_primary());
    }

    #[test]
    fn missing_cause_counts_as_generic_failure() {
        assert_eq!(
            build_view("primary", "failed", ("other", Value::Null)).exit_cause(),
            Some(Cause::Failed)
        );
        assert!(
            !build_view("secondary", "primary_lost", ("other", Value::Null)).has_refused_primary()
        );
    }
}
