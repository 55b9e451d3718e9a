//! Copy-before-write snapshots of a secondary's tree.
//!
//! Before an operation from the primary changes the tree, it calls a hook of
//! [`crate::objects::SnapshotWriter`] (implemented in [`save`]). When the hook returns, the old
//! data is in the undo log ([`log`]). Objects that would be deleted are moved into the snapshot
//! instead. A snapshot has one of two purposes:
//!
//! - The *pre-resync snapshot* in `.understudy/consistent` preserves the last consistent state
//!   while a resync changes the tree. Its log is flushed before each change; the changes of a batch
//!   are staged first, and share that flush. [`rollback`] restores everything in the log. The
//!   records describe the target state rather than the steps to reach it, so an interrupted
//!   rollback can be restarted.
//! - A [`segment`] preserves the state at a [recovery point](super::points), in either role. Its
//!   log is never flushed. Another process combines it with the live tree ([`frozen`]).
//!
//! The size of a snapshot is limited. When the limit is reached or something cannot be saved, the
//! points are abandoned before the change is made. A pre-resync snapshot refuses it instead,
//! because it may be the last consistent copy. The engine then decides whether to call
//! [`abandon_snapshot`].

mod chain;
pub mod frozen;
mod index;
mod log;
pub(super) mod merge;
mod rollback;
mod save;
pub(super) mod segment;
#[cfg(test)]
pub(super) mod tests;
pub mod validity;

pub use crate::os::free_space::DISK_FULL;
pub use chain::{ClosedSegment, PinnedChain};
pub use log::{Consistency, Stage, UndoHeader};
pub use rollback::{RollbackReport, roll_back};
use validity::Validity;

use crate::faults::inject_disk_fault_at;
use crate::id::IdSet;
use crate::limits::{CONFLICT_COPY_SPACE_DIVISOR, SNAPSHOT_BLOCK, SNAPSHOT_RESERVE_BYTES};
use crate::objects::Kind;
use crate::objects::trees::{list_names, open_directory, open_file_or_dir, remove_tree};
use crate::os::free_space::measure_free_bytes;
use crate::os::sys::{self, Sys};
use crate::ranges::RangeSet;
use crate::resync::secondary::PARKED;
use crate::resync::space::Space;
use log::{UndoLog, UndoRecord};
use parking_lot::Mutex;
use rustc_hash::{FxHashMap, FxHashSet};
use rustix::fd::{AsFd, OwnedFd};
use rustix::fs::{AtFlags, Mode, OFlags, mkdirat, openat, unlinkat};
use rustix::io::Errno;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::ffi::{CStr, CString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use uuid::Uuid;

const SNAPSHOT_DIR: &CStr = c"consistent";
/// The name of a discarded snapshot until it is deleted.
const DISCARDED_DIR: &CStr = c"consistent.dropped";
/// The directory for objects that the resync has removed from the tree.
const REMOVED_DIR: &CStr = c"gone";
/// The directory for reflink clones, each named after the inode of its original.
const CLONES_DIR: &CStr = c"clones";
/// The directory for objects that a rollback has moved out of the tree.
const DISPLACED_DIR: &CStr = c"aside";
/// The file that holds [`SNAPSHOT_RESERVE_BYTES`] for a rollback.
const RESERVE_FILE: &CStr = c"reserve";

/// The original size and the saved ranges of a file in the snapshot.
#[derive(Default)]
struct OriginalFile {
    size: u64,
    saved: RangeSet,
    cloned: bool,
}

impl OriginalFile {
    /// Returns the blocks of the original file that a change of `from..to` affects,
    /// if there are any.
    fn find_affected_blocks(&self, from: u64, to: u64) -> Option<(u64, u64)> {
        let to = to.checked_next_multiple_of(SNAPSHOT_BLOCK);
        let blocks = (
            from - from % SNAPSHOT_BLOCK,
            to.unwrap_or(u64::MAX).min(self.size),
        );
        (blocks.0 < blocks.1).then_some(blocks)
    }
}

struct Inner {
    log: UndoLog,
    /// Hashes of the saved directory entries (directory inode and name).
    names: FxHashSet<u128>,
    /// The inode numbers of objects whose attributes have been saved.
    objects: IdSet,
    files: FxHashMap<u64, OriginalFile>,
    /// The inode numbers of objects created since the snapshot began.
    created: IdSet,
    /// The inode numbers of directories that are not part of the replicated tree.
    external_dirs: FxHashSet<u64>,
    records: usize,
    used_bytes: u64,
    last_removed_number: u64,
    /// Whether the file system supports reflinks. `None` until the first attempt.
    supports_reflink: Option<bool>,
    /// The reason why a save failed. The index may then list data that the log lacks, so the tree
    /// must not change until the snapshot has been reopened or durably abandoned.
    failure: Option<String>,
    /// True if a pre-resync snapshot is no longer the only consistent copy on this node.
    is_expendable: bool,
    /// When content was last saved for an operation that had not begun.
    saved_early_at: Option<std::time::Instant>,
}

/// The use of a snapshot, which determines what is saved and whether it is flushed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    Rollback,
    Segment,
}

/// An open snapshot, which saves old data before the tree is changed.
pub struct Snapshot {
    purpose: Purpose,
    /// The validity of the points, if this is one of their segments.
    validity: Option<Arc<Validity>>,
    snapshot_dir: OwnedFd,
    removed_dir: OwnedFd,
    /// `None` for a segment, which uses no reflinks: cloning a file writes its dirty pages, and
    /// that can be neither bounded nor interrupted.
    clones_dir: Option<OwnedFd>,
    inner: Mutex<Inner>,
    active: AtomicBool,
    /// The ordinal number of a save operation to skip, so that tests can prove that they detect
    /// missing undo data.
    #[cfg(test)]
    pub skip_save: AtomicU64,
    saves: AtomicU64,
}

/// The state of a pre-resync snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum SnapshotState {
    /// The snapshot can be restored.
    Available,
    /// The snapshot was abandoned and cannot be restored.
    Abandoned,
}

/// The status of a pre-resync snapshot, as reported to the operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SnapshotStatus {
    /// Whether the snapshot can be restored.
    pub state: SnapshotState,
    /// The reason why the snapshot was abandoned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The generation of the data in the snapshot.
    pub generation: Uuid,
    /// The time at which the snapshot was taken (RFC 3339).
    pub since: String,
    /// The size limit in bytes.
    pub budget_bytes: u64,
    /// The snapshot's size in bytes. Present only if this engine process is running or has run a
    /// replication session.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    /// The snapshot was taken after a crash and is only guaranteed to hold flushed data.
    #[serde(default)]
    pub crash_consistent: bool,
}

impl SnapshotStatus {
    /// Combines the snapshot status of two replicated directories, whose snapshots can be restored
    /// only together.
    #[must_use]
    pub fn merge(self, other: SnapshotStatus) -> SnapshotStatus {
        match (self.state, other.state) {
            (SnapshotState::Abandoned, _) => self,
            (_, SnapshotState::Abandoned) => other,
            (SnapshotState::Available, SnapshotState::Available) => SnapshotStatus {
                budget_bytes: self.budget_bytes.saturating_add(other.budget_bytes),
                bytes: self
                    .bytes
                    .zip(other.bytes)
                    .map(|(first, second)| first + second),
                crash_consistent: self.crash_consistent || other.crash_consistent,
                ..self
            },
        }
    }
}

fn create_or_open_dir(parent: impl AsFd, name: &CStr) -> Sys<OwnedFd> {
    match mkdirat(&parent, name, Mode::RWXU) {
        Ok(()) | Err(Errno::EXIST) => open_directory(parent.as_fd(), name),
        Err(err) => Err(err),
    }
}

fn open_snapshot_dir(meta_dir: impl AsFd) -> Sys<Option<OwnedFd>> {
    match open_directory(meta_dir.as_fd(), SNAPSHOT_DIR) {
        Ok(snapshot_dir) => Ok(Some(snapshot_dir)),
        Err(Errno::NOENT) => Ok(None),
        Err(err) => Err(err),
    }
}

/// Returns the size limit in bytes for a new snapshot. It never exceeds the free space, because a
/// rollback needs room for the original data and the undo log together.
pub fn choose_size_limit(root: impl AsFd, configured: Option<u64>) -> Sys<u64> {
    let free = measure_free_bytes(root)?;
    Ok(
        configured.map_or(free / CONFLICT_COPY_SPACE_DIVISOR, |limit| {
            limit.min(free.saturating_sub(2 * SNAPSHOT_RESERVE_BYTES))
        }),
    )
}

fn allocate_reserve(snapshot_dir: &OwnedFd) -> Sys<()> {
    let flags = OFlags::CREATE | OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = openat(snapshot_dir, RESERVE_FILE, flags, Mode::RUSR | Mode::WUSR)?;
    match sys::fallocate(file.as_fd(), 0, 0, SNAPSHOT_RESERVE_BYTES) {
        Err(Errno::OPNOTSUPP) => Ok(()),
        other => other,
    }
}

/// Frees the space that the snapshot has reserved for a rollback.
pub fn release_reserve(meta_dir: &OwnedFd) -> Sys<()> {
    let Some(snapshot_dir) = open_snapshot_dir(meta_dir)? else {
        return Ok(());
    };
    match unlinkat(&snapshot_dir, RESERVE_FILE, AtFlags::empty()) {
        Err(Errno::NOENT) => Ok(()),
        other => other,
    }
}

/// Returns true if `path` in the metadata directory holds data that a resync has replaced, and is
/// freed with the snapshot. Reflinks are left to [`measure_clones`].
pub fn holds_old_data(path: &Path) -> bool {
    let mut names = path.iter().map(OsStrExt::as_bytes);
    let (first, second) = (names.next(), names.next());
    let is = |name: Option<&[u8]>, expected: &CStr| name == Some(expected.to_bytes());
    is(first, PARKED)
        || is(first, SNAPSHOT_DIR) && !is(second, CLONES_DIR) && !is(second, RESERVE_FILE)
}

/// Returns the space that deleting the snapshot's reflinks would free.
pub fn measure_clones(meta_dir: &OwnedFd) -> Sys<Space> {
    let mut total = Space::default();
    let clones_dir = match open_snapshot_dir(meta_dir)?.map(|dir| open_directory(dir, CLONES_DIR)) {
        None | Some(Err(Errno::NOENT)) => return Ok(total),
        Some(other) => other?,
    };
    for name in list_names(&clones_dir)? {
        if let Some(clone) = open_file_or_dir(clones_dir.as_fd(), &name)? {
            let bytes = match sys::count_unshared_bytes(clone.as_fd(), 0) {
                Err(Errno::OPNOTSUPP) => 0,
                other => other?,
            };
            total = total.saturating_add(Space { bytes, inodes: 1 });
        }
    }
    Ok(total)
}

/// Durably abandons the snapshot, if there is one. No session may be using it. The next
/// [`Snapshot::open`] frees its space.
pub fn abandon_snapshot(meta_dir: &OwnedFd, reason: &str) -> io::Result<()> {
    let Some(snapshot_dir) = open_snapshot_dir(meta_dir)? else {
        return Ok(());
    };
    release_reserve(meta_dir)?;
    match UndoLog::open(&snapshot_dir, |_, _| ()) {
        Ok(Some(log)) if matches!(log.header().stage, Stage::Abandoned(_)) => Ok(()),
        Ok(Some(mut log)) => Ok(record_abandonment(&snapshot_dir, &mut log, reason)?),
        Ok(None) | Err(_) => Ok(remove_log(&snapshot_dir)?),
    }
}

fn record_abandonment(snapshot_dir: &OwnedFd, log: &mut UndoLog, reason: &str) -> Sys<()> {
    let recorded = inject_disk_fault_at("snapshot-abandon")
        .map_err(io::Error::from)
        .and_then(|()| log.set_stage(Stage::Abandoned(reason.to_owned())));
    if let Err(err) = recorded {
        tracing::warn!(
            %err,
            "failed to mark the pre-resync snapshot as abandoned; removing its log"
        );
        remove_log(snapshot_dir)?;
    }
    tracing::warn!(
        reason,
        "abandoned the pre-resync snapshot; the resync continues"
    );
    Ok(())
}

fn remove_log(snapshot_dir: &OwnedFd) -> Sys<()> {
    match unlinkat(snapshot_dir, c"log", AtFlags::empty()) {
        Ok(()) | Err(Errno::NOENT) => rustix::fs::fsync(snapshot_dir),
        Err(err) => Err(err),
    }
}

/// Creates an empty undo log for the current, consistent state, replacing any previous snapshot.
/// The snapshot becomes active with [`Snapshot::open`].
pub fn prepare_snapshot(meta_dir: &OwnedFd, header: UndoHeader) -> io::Result<()> {
    discard_snapshot(meta_dir)?;
    let snapshot_dir = create_or_open_dir(meta_dir, SNAPSHOT_DIR)?;
    inject_disk_fault_at("snapshot-create")?;
    // Allocate everything now, so that a full disk is noticed while the copy is still usable.
    allocate_reserve(&snapshot_dir)?;
    for name in [REMOVED_DIR, CLONES_DIR] {
        create_or_open_dir(&snapshot_dir, name)?;
    }
    UndoLog::create(&snapshot_dir, header)?;
    rustix::fs::fsync(&snapshot_dir)?;
    Ok(rustix::fs::fsync(meta_dir)?)
}

/// Returns the header of the snapshot, which may have been abandoned, or `None` if there is none.
pub fn read_header(meta_dir: impl AsFd) -> io::Result<Option<UndoHeader>> {
    match open_snapshot_dir(meta_dir)? {
        Some(snapshot_dir) => log::peek_header(&snapshot_dir),
        None => Ok(None),
    }
}

/// Discards the snapshot. It disappears immediately and durably; [`delete_discarded_snapshot`]
/// frees its space.
pub fn discard_snapshot(meta_dir: &OwnedFd) -> io::Result<()> {
    if open_snapshot_dir(meta_dir)?.is_none() {
        return Ok(());
    }
    delete_discarded_snapshot(meta_dir)?;
    release_reserve(meta_dir)?;
    inject_disk_fault_at("snapshot-discard")?;
    rustix::fs::renameat(meta_dir, SNAPSHOT_DIR, meta_dir, DISCARDED_DIR)?;
    inject_disk_fault_at("snapshot-discarded")?;
    Ok(rustix::fs::fsync(meta_dir)?)
}

/// Deletes the files of a discarded snapshot.
pub fn delete_discarded_snapshot(meta_dir: &OwnedFd) -> Sys<()> {
    remove_tree(meta_dir, DISCARDED_DIR, &AtomicBool::new(false))
}

fn hash_directory_entry(dir: u64, name: &[u8]) -> u128 {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&dir.to_le_bytes()).update(name);
    let mut bytes = [0; 16];
    bytes.copy_from_slice(&hasher.finalize().as_bytes()[..16]);
    u128::from_le_bytes(bytes)
}

impl Inner {
    fn empty(log: UndoLog) -> Inner {
        Inner {
            log,
            names: FxHashSet::default(),
            objects: IdSet::default(),
            files: FxHashMap::default(),
            created: IdSet::default(),
            external_dirs: FxHashSet::default(),
            records: 0,
            used_bytes: 0,
            last_removed_number: 0,
            supports_reflink: None,
            failure: None,
            is_expendable: false,
            saved_early_at: None,
        }
    }

    fn clear_index(&mut self) {
        (self.names, self.files) = Default::default();
        (self.objects, self.created) = Default::default();
    }
}

/// The in-memory state that is rebuilt from an existing undo log.
#[derive(Default)]
struct ReplayedState {
    names: FxHashSet<u128>,
    objects: IdSet,
    files: FxHashMap<u64, OriginalFile>,
    created: IdSet,
    records: usize,
    used_bytes: u64,
}

impl ReplayedState {
    fn replay_record(&mut self, record: &UndoRecord, payload: u64) {
        self.records += 1;
        match record {
            UndoRecord::Flushed(used_bytes) => self.used_bytes = *used_bytes,
            UndoRecord::Attributes(attributes) => {
                self.objects
                    .insert(crate::id::ObjectId(attributes.object.inode));
                if Kind::from_mode(attributes.mode) == Kind::File {
                    self.files.entry(attributes.object.inode).or_default().size = attributes.size;
                }
            }
            UndoRecord::Name { dir, name, .. } => {
                self.names.insert(hash_directory_entry(dir.inode, name));
            }
            UndoRecord::Data { inode, offset } => self
                .files
                .entry(*inode)
                .or_default()
                .saved
                .add(*offset, offset.saturating_add(payload)),
            UndoRecord::Hole {
                inode,
                offset,
                length,
            } => self
                .files
                .entry(*inode)
                .or_default()
                .saved
                .add(*offset, offset.saturating_add(*length)),
            UndoRecord::Clone { inode } => self.files.entry(*inode).or_default().cloned = true,
            UndoRecord::Created { inode } => {
                self.created.insert(crate::id::ObjectId(*inode));
            }
            UndoRecord::Removal { .. } | UndoRecord::Next(_) => {}
        }
    }
}

impl Snapshot {
    /// Activates a prepared snapshot, or resumes that of an earlier session. Returns `None` if
    /// there is no snapshot or it was abandoned.
    ///
    /// For a new snapshot, `flush_base` is called to make the data that it starts from durable.
    /// `boot_id` is the current boot ID.
    pub fn open(
        meta_dir: &OwnedFd,
        boot_id: &str,
        flush_base: impl FnOnce() -> Sys<()>,
    ) -> io::Result<Option<Arc<Snapshot>>> {
        let Some(snapshot_dir) = open_snapshot_dir(meta_dir)? else {
            return Ok(None);
        };
        let mut replayed = ReplayedState::default();
        let Some(mut log) = UndoLog::open(&snapshot_dir, |record, (_, payload)| {
            replayed.replay_record(&record, payload)
        })?
        else {
            // An earlier attempt abandoned the snapshot by removing its undo log, but the removal
            // may not be durable yet.
            rustix::fs::fsync(&snapshot_dir)?;
            spawn_abandoned_snapshot_cleanup(&snapshot_dir);
            return Ok(None);
        };
        let is_new = match log.header().stage {
            Stage::Prepared => true,
            Stage::Recording => false,
            Stage::Abandoned(_) => {
                log.discard_records()?;
                spawn_abandoned_snapshot_cleanup(&snapshot_dir);
                return Ok(None);
            }
        };
        if is_new {
            // A rollback that was interrupted after its flush leaves obsolete records and
            // directories behind.
            replayed = ReplayedState::default();
            log.discard_records()?;
            for name in [REMOVED_DIR, CLONES_DIR, DISPLACED_DIR] {
                remove_tree(&snapshot_dir, name, &AtomicBool::new(false))?;
            }
        }
        // An interrupted rollback has released the reserve.
        allocate_reserve(&snapshot_dir)?;
        let (removed_dir, clones_dir) = (
            create_or_open_dir(&snapshot_dir, REMOVED_DIR)?,
            create_or_open_dir(&snapshot_dir, CLONES_DIR)?,
        );
        if is_new {
            flush_base()?;
            inject_disk_fault_at("snapshot-activate")?;
            log.set_stage_after_data_is_flushed(Stage::Recording, boot_id)?;
        }
        let parse_number = |name: &CString| name.to_str().ok()?.parse::<u64>().ok();
        let last_removed_number = list_names(removed_dir.as_fd())?
            .iter()
            .filter_map(parse_number)
            .max()
            .unwrap_or(0);
        let length = log.length();
        let mut inner = Inner {
            names: replayed.names,
            objects: replayed.objects,
            files: replayed.files,
            records: replayed.records,
            used_bytes: replayed.used_bytes.max(length),
            last_removed_number,
            ..Inner::empty(log)
        };
        for dir in [&snapshot_dir, &removed_dir, &clones_dir] {
            inner.external_dirs.insert(rustix::fs::fstat(dir)?.st_ino);
        }
        Ok(Some(Snapshot::new(
            None,
            (snapshot_dir, removed_dir, Some(clones_dir)),
            inner,
        )))
    }

    fn new(
        validity: Option<Arc<Validity>>,
        (snapshot_dir, removed_dir, clones_dir): (OwnedFd, OwnedFd, Option<OwnedFd>),
        inner: Inner,
    ) -> Arc<Snapshot> {
        Arc::new(Snapshot {
            purpose: inner.log.purpose(),
            validity,
            snapshot_dir,
            removed_dir,
            clones_dir,
            inner: Mutex::new(inner),
            active: AtomicBool::new(true),
            #[cfg(test)]
            skip_save: AtomicU64::new(0),
            saves: AtomicU64::new(0),
        })
    }

    /// Returns true while changes are being saved.
    pub fn is_active(&self) -> bool {
        self.active.load(SeqCst) && !self.validity.as_ref().is_some_and(|it| it.is_revoked())
    }

    /// Abandons the snapshot: nothing more is saved, and it can no longer be restored.
    ///
    /// # Errors
    /// The snapshot is not expendable, or its end cannot be recorded durably. The pending change
    /// must then not be made.
    fn abandon(&self, inner: &mut Inner, reason: &str) -> Sys<()> {
        if !self.is_active() {
            return Ok(());
        }
        if let Some(validity) = &self.validity {
            validity.revoke(reason);
            inner.clear_index();
            return Ok(());
        }
        inner.failure = Some(reason.to_owned());
        if !inner.is_expendable {
            // The original error could be mistaken for a difference between the trees.
            return Err(Errno::NOSPC);
        }
        record_abandonment(&self.snapshot_dir, &mut inner.log, reason)?;
        self.active.store(false, SeqCst);
        let _ = inner.log.discard_records();
        inner.clear_index();
        spawn_abandoned_snapshot_cleanup(&self.snapshot_dir);
        Ok(())
    }
}

/// Removes the saved objects of an abandoned snapshot in the background.
fn spawn_abandoned_snapshot_cleanup(snapshot_dir: &OwnedFd) {
    let Ok(snapshot_dir) = rustix::io::dup(snapshot_dir) else {
        return;
    };
    let exists = |name: &CStr| open_directory(snapshot_dir.as_fd(), name).is_ok();
    if ![REMOVED_DIR, CLONES_DIR].into_iter().any(exists) {
        return;
    }
    let work = move || {
        for name in [REMOVED_DIR, CLONES_DIR] {
            if let Err(err) = remove_tree(&snapshot_dir, name, &AtomicBool::new(false)) {
                tracing::warn!(
                    %err,
                    "failed to delete the files of the abandoned pre-resync snapshot"
                );
            }
        }
    };
    if let Err(err) = std::thread::Builder::new()
        .name("snapshot-delete".into())
        .spawn(work)
    {
        tracing::warn!(
            %err,
            "failed to start the cleanup thread; the abandoned pre-resync snapshot is deleted when \
             the resync completes"
        );
    }
}
