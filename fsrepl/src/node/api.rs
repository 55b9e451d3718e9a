//! What an engine is asked on its control socket, and what it answers: declared once, for engines, daemons and the command line.
//!
//! A request is one variant of [`Request`]; its answer is the type that the variant names. Engines outlive the daemon and the command line
//! that ask them, so changes only add, and what an older side does not say has its default. The lines are in `docs/formats.md`.

use super::change::Change;
use super::identity::Identity;
use crate::kept::consistent::{Restored, Shown};
use crate::kept::{Moving, NewestFile};
use crate::op::{PreserveFailure, Preserved};
use crate::report::{Cause, Data, Failure, State, Told};
use crate::transport::TransportStatus;
use crate::verify::{Difference, Side};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::PathBuf;
use uuid::Uuid;

/// Version of every answer.
pub const SCHEMA: u32 = 1;

/// What is asked.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "verb", content = "args", rename_all = "kebab-case")]
pub enum Request {
    /// Everything, for people: [`Status`].
    Status {},
    /// What a daemon acts on, as soon as there is news after number `seen`, or after `wait_ms`: [`View`].
    Watch {
        #[serde(default)]
        seen: u64,
        #[serde(default)]
        wait_ms: u64,
    },
    /// On disk when it is answered.
    Record {
        change: Change,
    },
    /// The primary answers its application with errors from now on.
    Fence {},
    /// The secondary takes nothing any more.
    Seal {},
    /// The other node's engine listens: connect now.
    Dial {},
    /// Another replica of the module goes on from this generation without its secondary; this one lets its own go.
    Degrade {
        from: Uuid,
    },
    /// What has followed this generation: [`Renewed`].
    Renew {
        from: Uuid,
    },
    /// Everything written so far is on stable storage: [`Synced`].
    Sync {},
    /// What a resync would look at: [`Estimate`](super::estimate::Estimate).
    Estimate {},
    /// A new session; `full`: it compares everything.
    Resync {
        #[serde(default)]
        full: bool,
    },
    /// The trees that gave way: [`Kept`].
    Kept {},
    /// For good.
    KeptRemove {
        id: String,
    },
    /// Copies one out: [`Exported`].
    KeptExport {
        id: String,
        to: PathBuf,
    },
    /// The state from before a resync that was cut off: [`PutBack`].
    KeptRestore {
        #[serde(default)]
        dry_run: bool,
    },
    /// Allows the resync to proceed without an outstanding conflict copy: [`Waived`].
    KeptWaive {
        #[serde(default)]
        dry_run: bool,
    },
    /// Both copies are compared from now on: [`VerifyStatus`], as the next two.
    Verify(VerifyRequest),
    VerifyLook {},
    VerifyStop {},
    /// Lets a repair with [`VerifyRequest::wait_for_release`] overwrite the secondary.
    VerifyRelease {},
}

/// The arguments of [`Request::Verify`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct VerifyRequest {
    /// Overwrites the differing objects on the secondary with the primary's version.
    pub repair: bool,
    /// Reads from the disks instead of the page caches.
    pub direct: bool,
    /// Maximum bytes that each node reads per second; 0 for no limit.
    pub max_rate: u64,
    pub preserve: Preserve,
    /// With `repair`: waits until the pair is in sync, and ends with a resync of everything.
    pub full: bool,
    /// With `repair`: pauses in [`VerifyPhase::Preserved`] until [`Request::VerifyRelease`].
    pub wait_for_release: bool,
}

impl VerifyRequest {
    /// Returns the request that implements `resync --full`.
    pub fn full_resync() -> VerifyRequest {
        VerifyRequest {
            repair: true,
            full: true,
            ..VerifyRequest::default()
        }
    }

    /// Returns true if the version on `side` is saved as a conflict copy.
    pub fn preserves(&self, side: Side) -> bool {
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
    /// The primary's version as well.
    Primary,
    /// Both versions, even without a repair.
    Both,
    /// Neither version: the operator has waived the conflict copy.
    Nothing,
}

/// Nothing but that it was done.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Confirmed {
    pub schema: u32,
}

pub(super) const DONE: Confirmed = Confirmed { schema: SCHEMA };

/// An answer as it travels.
pub(super) fn say(answer: impl Serialize) -> Result<Value, Failure> {
    Ok(json!(answer))
}

/// Everything that a cluster's daemon acts on.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct View {
    /// Number of this news.
    pub version: u64,
    /// Its process.
    pub pid: u32,
    /// Of the program that it runs.
    #[serde(default)]
    pub program_version: String,
    /// `primary` or `secondary`.
    pub role: String,
    pub state: State,
    pub data: Data,
    pub reason: String,
    /// Stable.
    pub reason_code: String,
    /// What is to be decided by it.
    #[serde(default)]
    pub cause: Option<Cause>,
    /// Since when (RFC 3339).
    #[serde(default)]
    pub since: String,
    /// The directory is mounted (primary).
    pub serving: bool,
    /// Connected to the other engine.
    pub session: bool,
    /// The transport of the replication stream; `None` while disconnected.
    #[serde(default)]
    pub transport: Option<TransportStatus>,
    /// Both have everything.
    pub in_sync: bool,
    /// It was sealed or fenced: it serves nobody any more.
    #[serde(default)]
    pub over: bool,
    /// All replies are held.
    pub holding: Option<Holding>,
    /// While more is written than the link or the secondary take, so that whoever writes waits.
    #[serde(default)]
    pub congestion: Option<Lag>,
    /// Differences that the last verify found and did not repair.
    #[serde(default)]
    pub unrepaired_differences: u64,
    /// A verify or repair is running.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub verifying: bool,
    /// Why the secondary declines the resync. Unlike `reason`, it does not change between attempts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resync_blocked: Option<String>,
    /// What happened lately that is no state.
    #[serde(default)]
    pub told: Vec<Told>,
    #[serde(default)]
    pub resync: Option<Resync>,
    /// The newest trees that are kept in its replica.
    #[serde(default)]
    pub kept: Vec<KeptTree>,
    /// What the replica is; of several directories, the first.
    #[serde(default, with = "crate::identity::flags::on_control_socket")]
    pub identity: Option<Identity>,
    /// The same of all directories: made by who asks several engines.
    #[serde(skip)]
    pub identities: Vec<Option<Identity>>,
    /// How each directory is, where there are several; for people.
    #[serde(skip)]
    pub directories: Vec<Directory>,
}

/// The reason code of a secondary that cannot preserve its data, and therefore declines the resync.
pub const RESYNC_BLOCKED: &str = "resync_blocked";

/// The key in [`Status::counters`] that counts the sessions which the secondary ended with an error.
pub const SECONDARY_FAILURES: &str = "secondary_failures";

/// The codes by which a secondary of a former version, which says no cause, turns its primary away.
const FORMER_REFUSALS: [&str; 8] = [
    "replaced",
    "sender_replaced",
    "sender_incomplete",
    "sender_lost_power",
    "local_newer",
    "diverged",
    "other_set",
    "unrelated_data",
];

impl View {
    /// The application's side.
    pub fn is_primary(&self) -> bool {
        self.role == "primary"
    }

    /// Why the primary's engine does not go on: it ends as soon as nobody uses the directory. One that does not say why has
    /// failed: whether another history has won is asked again before anything starts.
    pub fn ending(&self) -> Option<Cause> {
        let ends = self.is_primary() && self.state == State::Wait && self.reason_code == "failed";
        ends.then(|| self.cause.unwrap_or_default())
    }

    /// The secondary turned its primary away.
    pub fn follow_refused(&self) -> bool {
        let refused = self.cause == Some(Cause::PrimaryRefused)
            || self.cause.is_none() && FORMER_REFUSALS.contains(&self.reason_code.as_str());
        !self.is_primary() && self.state == State::Wait && refused
    }
}

/// Replies are held.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Holding {
    /// Since so long.
    pub seconds: f64,
    pub reason: String,
}

/// One of several directories of a module.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Directory {
    pub name: String,
    pub state: State,
    pub data: Data,
    pub reason: String,
    pub reason_code: String,
    pub in_sync: bool,
    pub generation: Option<Uuid>,
    pub resync: Option<Resync>,
}

/// What a resync is at.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum ResyncPhase {
    /// Directories are compared.
    Names,
    /// Files are.
    #[default]
    #[serde(other)]
    Content,
}

/// What was answered and has not reached the secondary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Lag {
    /// On their way, when the engine was last asked.
    pub bytes: u64,
    /// For how long the first of them were.
    pub seconds: f64,
}

/// How far a resync is.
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

impl Resync {
    /// Several that run at the same time, as one: the last ends it. None: none runs.
    pub fn sum<'a>(all: impl IntoIterator<Item = &'a Option<Resync>>) -> Option<Resync> {
        all.into_iter()
            .flatten()
            .cloned()
            .reduce(|one, other| Resync {
                phase: one.phase.min(other.phase),
                bytes_total: one.bytes_total + other.bytes_total,
                bytes_done: one.bytes_done + other.bytes_done,
                bytes_sent: one.bytes_sent + other.bytes_sent,
                files_total: one.files_total + other.files_total,
                files_done: one.files_done + other.files_done,
                rate_bytes_per_second: one.rate_bytes_per_second + other.rate_bytes_per_second,
                eta_seconds: one
                    .eta_seconds
                    .zip(other.eta_seconds)
                    .map(|(one, other)| one.max(other)),
            })
    }
}

/// To [`Request::Status`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    pub schema: u32,
    pub name: String,
    /// `primary` or `secondary`.
    pub role: String,
    pub directory: PathBuf,
    pub peer: Option<String>,
    /// The transport of the replication stream; `None` while disconnected.
    pub transport: Option<TransportStatus>,
    pub state: State,
    pub data: Data,
    pub reason: String,
    pub reason_code: String,
    /// RFC 3339.
    pub since: String,
    pub generation: Option<Uuid>,
    /// Of the primary: when it acknowledges.
    pub ack: Option<String>,
    pub resync: Option<Resync>,
    /// Since the engine started.
    pub verify: Option<VerifyStatus>,
    pub consistent: Option<Shown>,
    /// The data is outdated and only guaranteed to hold flushed writes.
    pub crash_consistent: bool,
    pub kept: Vec<KeptTree>,
    pub counters: BTreeMap<String, u64>,
    /// Of a module with several directories: which of them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub directory_name: Option<String>,
    /// The same module's directories, each by itself.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub by_directory: Vec<Status>,
}

/// A tree of data that gave way, and where it is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct KeptTree {
    pub id: String,
    /// RFC 3339.
    pub time: String,
    pub reason: String,
    pub generation: Uuid,
    pub files: u64,
    pub directories: u64,
    pub bytes: u64,
    /// Directories, as paths, of which names were added, moved or removed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub renamed_in: Vec<String>,
    /// The newest first. Not in the status of a cluster; at the console for admins only.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub newest_files: Vec<NewestFile>,
    /// Everything that was there, not only what had changed.
    pub whole: bool,
    /// It is still being moved there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub moving: Option<Moving>,
    pub path: PathBuf,
    /// Of several directories: in which.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub directory: Option<String>,
    /// On which node: made by who asks several.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Of which module, likewise.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub module: Option<String>,
}

/// To [`Request::Kept`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Kept {
    pub schema: u32,
    pub kept: Vec<KeptTree>,
    /// The state from before a resync that runs or was cut off.
    pub consistent: Option<Shown>,
    /// The data is outdated and only guaranteed to hold flushed writes.
    pub crash_consistent: bool,
    /// A time at which this replica was in sync (RFC 3339); it may also have been in sync later.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_sync: Option<String>,
    /// Conflict copies that must be made or waived before the next resync, one per directory.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub pending: Vec<PendingCopy>,
}

/// A conflict copy that is required and does not exist yet.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PendingCopy {
    /// The replicated directory.
    pub path: PathBuf,
    /// Why the last attempt failed; `None` if none has.
    pub error: Option<String>,
}

/// The content of a replicated directory. A waiver discards the part that the primary lacks.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DataAtRisk {
    pub path: PathBuf,
    pub files: u64,
    pub bytes: u64,
    /// The most recently modified files, newest first.
    pub newest_files: Vec<NewestFile>,
}

/// To [`Request::KeptExport`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Exported {
    pub schema: u32,
    pub exported: String,
    pub to: PathBuf,
    /// Everything that was there, not only what had changed.
    pub whole: bool,
    pub files: u64,
    pub bytes: u64,
}

/// To [`Request::KeptRestore`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PutBack {
    pub schema: u32,
    pub dry_run: bool,
    /// None: it was only looked at.
    pub put_back: Option<Restored>,
}

/// The response to [`Request::KeptWaive`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Waived {
    pub schema: u32,
    /// True if a conflict copy was outstanding.
    pub waived: bool,
    /// After a dry run, the affected directories that could be read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub at_risk: Vec<DataAtRisk>,
}

/// To [`Request::Sync`].
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Synced {
    pub schema: u32,
    /// On how many nodes.
    pub nodes: u8,
}

/// To [`Request::Renew`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Renewed {
    pub schema: u32,
    /// None: it has begun none yet.
    pub generation: Option<Uuid>,
    /// What lies between.
    pub superseded: Vec<Uuid>,
    /// Why it never will.
    pub refused: Option<String>,
    pub cause: Option<Cause>,
}

/// To [`Request::Record`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Recorded {
    pub schema: u32,
    #[serde(default, with = "crate::identity::flags::on_control_socket")]
    pub identity: Option<Identity>,
}

/// What a verify is at.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VerifyPhase {
    Comparing,
    /// Conflict copies are being written.
    Preserving,
    /// The conflict copies are durable, and the repair waits for [`Request::VerifyRelease`].
    Preserved,
    Repairing,
    Done,
    Stopped,
    #[default]
    #[serde(other)]
    Failed,
}

impl VerifyPhase {
    pub fn runs(self) -> bool {
        !matches!(
            self,
            VerifyPhase::Done | VerifyPhase::Stopped | VerifyPhase::Failed
        )
    }

    /// The worst of several directories' counts: who runs or failed before who is done.
    fn weight(self) -> u8 {
        match self {
            VerifyPhase::Comparing | VerifyPhase::Preserving | VerifyPhase::Repairing => 4,
            VerifyPhase::Preserved => 3,
            // A failure in one directory stops the others, so it is the cause to report.
            VerifyPhase::Failed => 2,
            VerifyPhase::Stopped => 1,
            VerifyPhase::Done => 0,
        }
    }
}

/// How far a verify is, and what it has found.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct VerifyStatus {
    pub schema: u32,
    pub phase: VerifyPhase,
    pub running: bool,
    /// Why it failed.
    pub reason: Option<String>,
    /// Set if it failed because a conflict copy could not be created.
    pub reason_code: Option<PreserveFailure>,
    pub direct: bool,
    pub repair: bool,
    pub objects_total: u64,
    pub objects_done: u64,
    pub bytes_done: u64,
    pub rate_bytes_per_second: u64,
    pub eta_seconds: Option<f64>,
    /// Objects that seemed to differ and were looked at again.
    pub rechecked: u64,
    pub difference_count: u64,
    /// After a repair.
    pub left_count: Option<u64>,
    pub conflict_copies: Vec<ConflictCopy>,
    pub seconds: f64,
    /// The first ones; not in [`Status`].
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
}

/// A difference, and of several directories in which.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DirectoryDifference {
    #[serde(flatten)]
    pub difference: Difference,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub directory: Option<String>,
}

/// To [`Request::VerifyStop`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct VerifyStopped {
    pub schema: u32,
    /// One ran.
    pub stopped: bool,
}

/// An answer that several engines of one module give as one. The slice is never empty; names are those of the directories.
pub trait Together: Sized {
    fn together(answers: Vec<(String, Self)>) -> Self;
}

/// The place of the worst; of equals the first.
fn worst<T>(answers: &[(String, T)], weight: impl Fn(&T) -> u8) -> usize {
    (0..answers.len())
        .rev()
        .max_by_key(|&place| weight(&answers[place].1))
        .unwrap_or(0)
}

impl Together for Confirmed {
    fn together(_: Vec<(String, Confirmed)>) -> Confirmed {
        Confirmed { schema: SCHEMA }
    }
}

impl Together for Waived {
    fn together(answers: Vec<(String, Waived)>) -> Waived {
        Waived {
            schema: SCHEMA,
            waived: answers.iter().any(|(_, one)| one.waived),
            at_risk: answers
                .into_iter()
                .flat_map(|(_, one)| one.at_risk)
                .collect(),
        }
    }
}

impl Together for Synced {
    /// Flushed on both nodes when it is in all directories.
    fn together(answers: Vec<(String, Synced)>) -> Synced {
        Synced {
            schema: SCHEMA,
            nodes: answers
                .iter()
                .map(|(_, synced)| synced.nodes)
                .min()
                .unwrap_or(1),
        }
    }
}

impl Together for VerifyStopped {
    fn together(answers: Vec<(String, VerifyStopped)>) -> VerifyStopped {
        VerifyStopped {
            schema: SCHEMA,
            stopped: answers.iter().any(|(_, one)| one.stopped),
        }
    }
}

impl Together for Kept {
    fn together(answers: Vec<(String, Kept)>) -> Kept {
        let mut whole = Kept {
            schema: SCHEMA,
            // `None` sorts first, so one unknown time makes the result unknown.
            last_sync: answers
                .iter()
                .map(|(_, one)| one.last_sync.clone())
                .min()
                .flatten(),
            ..Kept::default()
        };
        for (name, answer) in answers {
            whole.consistent = whole.consistent.or(answer.consistent);
            whole.pending.extend(answer.pending);
            whole.crash_consistent |= answer.crash_consistent;
            whole
                .kept
                .extend(answer.kept.into_iter().map(|tree| KeptTree {
                    directory: Some(name.clone()),
                    ..tree
                }));
        }
        whole
    }
}

impl Together for super::estimate::Estimate {
    fn together(answers: Vec<(String, Self)>) -> Self {
        let sum = |count: fn(&Self) -> u64| answers.iter().map(|(_, one)| count(one)).sum();
        Self {
            everything: answers.iter().any(|(_, one)| one.everything),
            marks: sum(|one| one.marks),
            directories: sum(|one| one.directories),
            files: sum(|one| one.files),
            attributes: sum(|one| one.attributes),
            bytes_at_most: sum(|one| one.bytes_at_most),
            more: answers.iter().any(|(_, one)| one.more),
            by_directory: answers
                .iter()
                .map(|(name, one)| Self {
                    directory_name: Some(name.clone()),
                    ..one.clone()
                })
                .collect(),
            directory_name: None,
        }
    }
}

impl Together for VerifyStatus {
    /// It runs while one runs, and finds what any finds.
    fn together(answers: Vec<(String, VerifyStatus)>) -> VerifyStatus {
        let speaks = answers[worst(&answers, |one| one.phase.weight())].1.clone();
        let sum = |count: fn(&VerifyStatus) -> u64| answers.iter().map(|(_, one)| count(one)).sum();
        let left = answers.iter().filter_map(|(_, one)| one.left_count);
        let found = |(name, one): &(String, VerifyStatus)| {
            let named = |found: &DirectoryDifference| DirectoryDifference {
                directory: Some(name.clone()),
                ..found.clone()
            };
            one.differences.iter().map(named).collect::<Vec<_>>()
        };
        VerifyStatus {
            running: answers.iter().any(|(_, one)| one.running),
            objects_total: sum(|one| one.objects_total),
            objects_done: sum(|one| one.objects_done),
            bytes_done: sum(|one| one.bytes_done),
            rate_bytes_per_second: sum(|one| one.rate_bytes_per_second),
            rechecked: sum(|one| one.rechecked),
            difference_count: sum(|one| one.difference_count),
            left_count: left.clone().next().map(|_| left.sum()),
            eta_seconds: answers
                .iter()
                .filter_map(|(_, one)| one.eta_seconds)
                .max_by(f64::total_cmp),
            seconds: answers
                .iter()
                .map(|(_, one)| one.seconds)
                .fold(0.0, f64::max),
            differences: answers.iter().flat_map(found).collect(),
            conflict_copies: answers
                .iter()
                .flat_map(|(_, one)| one.conflict_copies.clone())
                .collect(),
            by_directory: answers
                .iter()
                .map(|(name, one)| VerifyStatus {
                    directory_name: Some(name.clone()),
                    ..one.clone()
                })
                .collect(),
            ..speaks
        }
    }
}

impl Together for Status {
    /// The worst state is the state, and figures add up.
    fn together(answers: Vec<(String, Status)>) -> Status {
        let speaks = answers[worst(&answers, |one| match one.state {
            State::Wait => 2,
            State::Alone => 1,
            State::Prim | State::Second => 0,
        })]
        .1
        .clone();
        let mut counters = BTreeMap::new();
        for (key, count) in answers.iter().flat_map(|(_, one)| &one.counters) {
            let all: &mut u64 = counters.entry(key.clone()).or_default();
            *all = if key == "on_way_milliseconds" {
                *count.max(all)
            } else {
                *all + count
            };
        }
        let begun: Vec<(String, VerifyStatus)> = answers
            .iter()
            .filter_map(|(name, one)| Some((name.clone(), one.verify.clone()?)))
            .collect();
        let kept = answers
            .iter()
            .map(|(name, one)| {
                (
                    name.clone(),
                    Kept {
                        kept: one.kept.clone(),
                        ..Kept::default()
                    },
                )
            })
            .collect();
        Status {
            resync: Resync::sum(answers.iter().map(|(_, one)| &one.resync)),
            verify: (!begun.is_empty()).then(|| VerifyStatus::together(begun)),
            kept: Kept::together(kept).kept,
            counters,
            by_directory: answers
                .into_iter()
                .map(|(name, one)| Status {
                    directory_name: Some(name),
                    ..one
                })
                .collect(),
            ..speaks
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn both<T: Together>(one: T, other: T) -> T {
        T::together(vec![("data".into(), one), ("wal".into(), other)])
    }

    #[test]
    fn a_sync_is_on_both_nodes_when_it_is_in_all_directories() {
        let synced = |nodes| Synced {
            schema: SCHEMA,
            nodes,
        };
        assert_eq!(both(synced(2), synced(1)), synced(1));
    }

    #[test]
    fn the_worst_state_is_the_state_and_figures_add_up() {
        let status = |state: State, reason: &str, sent: u64, resync: Option<Resync>| Status {
            state,
            reason: reason.into(),
            resync,
            counters: [("sequence".into(), sent)].into(),
            ..Status::default()
        };
        let resync = Some(Resync {
            bytes_total: 5,
            ..Resync::default()
        });
        let whole = both(
            status(State::Prim, "p", 3, None),
            status(State::Alone, "a", 4, resync.clone()),
        );
        assert_eq!(
            (
                whole.state,
                whole.reason.as_str(),
                whole.counters["sequence"]
            ),
            (State::Alone, "a", 7)
        );
        assert_eq!((whole.resync, whole.verify), (resync, None));
        assert_eq!(
            (
                whole.by_directory[1].directory_name.as_deref(),
                whole.by_directory[0].state
            ),
            (Some("wal"), State::Prim)
        );
    }

    #[test]
    fn a_verify_runs_while_one_runs_and_finds_what_any_finds() {
        let look = |phase: VerifyPhase, count: u64, left_count: Option<u64>| VerifyStatus {
            phase,
            running: phase.runs(),
            difference_count: count,
            left_count,
            differences: (0..count)
                .map(|number| DirectoryDifference {
                    difference: Difference::new(&number.to_string(), crate::verify::How::Missing),
                    directory: None,
                })
                .collect(),
            ..VerifyStatus::default()
        };
        let whole = both(
            look(VerifyPhase::Done, 2, None),
            look(VerifyPhase::Comparing, 1, None),
        );
        assert_eq!(
            (
                whole.running,
                whole.phase,
                whole.difference_count,
                whole.left_count
            ),
            (true, VerifyPhase::Comparing, 3, None)
        );
        assert_eq!(whole.differences[2].directory.as_deref(), Some("wal"));
        let ended = both(
            look(VerifyPhase::Stopped, 0, None),
            look(VerifyPhase::Done, 1, Some(0)),
        );
        assert_eq!(
            (ended.running, ended.phase, ended.left_count),
            (false, VerifyPhase::Stopped, Some(0))
        );
    }

    #[test]
    fn resyncs_add_up() {
        let resync = |bytes: u64, eta: Option<f64>| {
            Some(Resync {
                bytes_total: bytes,
                bytes_done: 1,
                eta_seconds: eta,
                ..Resync::default()
            })
        };
        assert_eq!(
            Resync::sum(&[resync(5, Some(2.0)), None]),
            resync(5, Some(2.0))
        );
        let sum = Resync::sum(&[resync(5, Some(2.0)), resync(7, Some(9.5))]).unwrap();
        assert_eq!(
            (sum.bytes_total, sum.bytes_done, sum.eta_seconds),
            (12, 2, Some(9.5))
        );
        assert_eq!(
            Resync::sum(&[resync(5, Some(2.0)), resync(7, None)])
                .unwrap()
                .eta_seconds,
            None
        );
        assert_eq!(Resync::sum(&[None, None]), None);
    }

    /// Engines of an earlier version live while the daemon is upgraded.
    #[test]
    fn an_earlier_versions_words_are_understood() {
        let said = r#"{"version":3,"pid":9,"role":"primary","state":"WAIT","data":"uptodate","reason_code":"x","reason":"y","serving":true,
            "session":false,"in_sync":false,"holding":null,"identity":null,"resync":null}"#;
        let view: View = serde_json::from_str(said).unwrap();
        assert_eq!(
            (view.state, view.cause, view.over, view.kept.len()),
            (State::Wait, None, false, 0)
        );
    }

    fn view(role: &str, code: &str, more: (&str, Value)) -> View {
        let mut view = json!({
            "version": 3, "pid": 9, "role": role, "state": "WAIT", "data": "uptodate", "reason_code": code,
            "reason": "ending: cannot go on alone: refused the primary: nobody answered", "serving": true, "session": false,
            "in_sync": false, "holding": null, "identity": null,
        });
        view[more.0] = more.1;
        serde_json::from_value(view).unwrap()
    }

    #[test]
    fn the_cause_counts_and_no_words() {
        assert_eq!(
            view("primary", "failed", ("cause", json!("superseded"))).ending(),
            Some(Cause::Superseded)
        );
        assert_eq!(
            view("primary", "failed", ("cause", json!("of tomorrow"))).ending(),
            Some(Cause::Failed)
        );
        assert_eq!(
            view("primary", "connecting", ("cause", Value::Null)).ending(),
            None
        );
        assert!(view("secondary", "disk", ("cause", json!("primary_refused"))).follow_refused());
        assert!(!view("secondary", "waiting", ("cause", Value::Null)).follow_refused());
    }

    /// It lives while the daemon is upgraded.
    #[test]
    fn an_engine_of_a_former_version_has_failed_and_nothing_worse() {
        assert_eq!(
            view("primary", "failed", ("other", Value::Null)).ending(),
            Some(Cause::Failed)
        );
        assert!(view("secondary", "local_newer", ("other", Value::Null)).follow_refused());
        assert!(!view("secondary", "primary_lost", ("other", Value::Null)).follow_refused());
    }
}
