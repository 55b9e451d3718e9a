//! The primary's side of a replicated directory. Each change is applied locally under the object's
//! lock, and its outcome is submitted for replication in the same order.

use super::peer_limits::PeerLimits;
use super::scope::{Cursors, ResyncState};
use super::{ChangeTracker, Exclude, META_DIR};
use crate::activity_log::{self, ActivityLog, RegionKey};
use crate::id::{IdSet, ObjectId, Seq};
use crate::io::direct::WriteCounter;
use crate::objects::{Kind, Objects, OpenObject, SavedAttributes, SavedContent, SavedEntry};
use crate::op::{Op, QueryRequest, QueryResult};
use crate::os::sys::{self, Sys};
use fsrepl_types::report::EngineReason;
use parking_lot::Mutex;
use rustix::fd::{AsFd, BorrowedFd};
use rustix::fs::{AtFlags, Mode, OFlags, Stat};
use rustix::io::Errno;
use std::cell::Cell;
use std::ffi::{CStr, OsStr};
use std::ops::Range;
use std::sync::Arc;

/// The credentials of the thread that issued a request.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    /// The file system UID.
    pub uid: u32,
    /// The file system GID.
    pub gid: u32,
    /// The thread ID, used to look up supplementary groups.
    pub pid: u32,
}

impl Caller {
    /// The placeholder that the kernel sends instead of the caller's UID and GID when idmapped
    /// mounts are allowed, whichever mount the request came through (`FUSE_INVALID_UIDGID`).
    pub const INVALID_ID: u32 = u32::MAX;
    /// The kernel's overflow UID and GID (user `nobody`).
    pub const UNPRIVILEGED: (u32, u32) = crate::objects::credentials::UNPRIVILEGED;

    /// Fills in the IDs from the calling process if the request carries none.
    ///
    /// The kernel has already checked permissions. The IDs only affect set-ID bits, reserved blocks
    /// and `trusted.*` attributes, so a process that cannot be found is treated as unprivileged.
    pub fn with_missing_ids_from_process(self) -> Caller {
        if self.uid != Caller::INVALID_ID {
            return self;
        }
        let (uid, gid) = crate::objects::credentials::read_thread_fs_ids(self.pid)
            .unwrap_or(Caller::UNPRIVILEGED);
        Caller { uid, gid, ..self }
    }
}

/// The completion callback of a request. It is called once, either when the `ack` mode is satisfied
/// or with the error to return to the application.
pub type Completion = Box<dyn FnOnce(Sys<()>) + Send>;

/// The destination of the operations to replicate.
pub trait ReplicationSink: Send + Sync {
    /// Assigns the operation its sequence number and sends it as the replication state requires.
    ///
    /// During a resync, `build_op` receives the session's epoch and may return `None` if the
    /// secondary does not need the operation. Returns the operation's sequence number or, if it got
    /// none, the highest one assigned so far.
    fn submit<'a>(&self, done: Completion, build_op: &dyn Fn(Option<u32>) -> Option<Op<'a>>)
    -> Seq;
    /// Returns true if an acknowledgement implies that the data is on stable storage.
    fn acks_are_durable(&self) -> bool;
    /// Returns true if an ordinary write is acknowledged before the secondary has it.
    fn is_write_behind_enabled(&self) -> bool;
    /// Returns true if a flush completes only after an in-sync secondary has completed it.
    fn are_flushes_awaited(&self) -> bool;
    /// Permits the early acknowledgement of changes to the directory `target` and to new objects
    /// below it, until one of them may have become reachable from elsewhere.
    fn begin_bulk_copy(&self, _target: ObjectId) {}
    /// Ends the session, if there is one, and leaves further changes to the next resync. `reason`
    /// is the human-readable text and `code` the stable reason code.
    fn disconnect(&self, reason: &str, code: EngineReason);
}

/// The secondary's copy of a directory in one session.
pub trait PeerCopy: Send + Sync {
    /// Evaluates `request` after all operations sent so far. Returns `None` if the session is not
    /// in sync, or ends before the response. A timeout counts as [`QueryResult::Unreadable`].
    fn query(&self, request: QueryRequest) -> Option<QueryResult>;
    /// Runs [`Objects::save_early`] there, without waiting for earlier operations. Returns `None`
    /// also if the secondary keeps no points, or does not respond in time.
    fn save_early(&self, id: ObjectId, range: Range<u64>) -> Option<u64>;
}

/// A replicated directory on the primary, where the application runs.
pub struct ReplicatedDir {
    pub objects: Objects,
    /// The patterns of names that are not replicated.
    pub exclude: Exclude,
    /// The limits of the secondary's file system.
    pub peer_limits: PeerLimits,
    /// True if this engine attaches the directory's image to a loop device. This does not follow
    /// from [`Objects::provisioning`], which also applies to a volume that is mounted as a plain
    /// directory. Applications then use its files directly, and need an `fsync` with metadata.
    pub has_loop_device: bool,
    /// This is a leaf lock.
    pub direct_writes: Mutex<WriteCounter>,
    /// The activity log, or `None` without replication.
    pub activity_log: Option<Arc<ActivityLog>>,
    /// The replication stream, or `None` without replication.
    pub sink: Option<Arc<dyn ReplicationSink>>,
    /// Objects that the running resync must visit, such as those moved from a dirty directory into
    /// one that is already in sync.
    pub resync_queue: Mutex<Vec<ObjectId>>,
    /// The resync's position in the files that it sends in chunks.
    pub cursors: Cursors,
    /// The scope of the running resync and related state.
    pub resync_state: ResyncState,
    /// The first failed writeback of a memory-mapped file that `understudy sync` has not reported
    /// yet.
    pub writeback_error: Mutex<Option<(ObjectId, Errno)>>,
    /// The objects that await a periodic flush.
    pub changes: ChangeTracker,
    /// The secondary of the last session that completed its resync. This is a leaf lock.
    pub peer_copy: Mutex<Option<Arc<dyn PeerCopy>>>,
    /// The objects that a verify has found to differ, or `None` if an earlier engine has found
    /// some, so that any may. This is a leaf lock.
    pub differing_objects: Mutex<Option<IdSet>>,
}

/// One operation's entry in the activity log. Regions are marked dirty before the system call and
/// cannot be cleared until the operation has its sequence number.
///
/// Marking an object also checks whether it was modified while replication was stopped, because the
/// new change would hide that. It then saves the old state for the recovery points.
pub(super) struct TrackedOp<'a> {
    logged: Option<activity_log::LoggedOp<'a>>,
    objects: &'a Objects,
    /// True if the cause of the failure has been counted, so that its `EIO` is no further damage.
    pub is_error_counted: Cell<bool>,
}

impl<'a> TrackedOp<'a> {
    fn mark_dirty_with(
        &self,
        mark_regions: impl FnOnce(&activity_log::LoggedOp<'_>) -> std::io::Result<()>,
    ) -> Sys<()> {
        let Some(op) = &self.logged else {
            return Ok(());
        };
        mark_regions(op).map_err(|err| {
            tracing::error!(
                %err,
                "failed to write the activity log, so the application's request fails with EIO"
            );
            self.is_error_counted.set(true);
            if let Some(err) = Errno::from_io_error(&err) {
                self.objects
                    .record_if_damage("writing the activity log", err);
            }
            Errno::IO
        })
    }

    /// `erased` is the part of the extent whose content changes.
    pub(super) fn mark_extent_dirty<'f>(
        &self,
        file: &'f OpenObject,
        offset: u64,
        length: u64,
        erased: Range<u64>,
    ) -> Sys<SavedContent<'f>>
    where
        'a: 'f,
    {
        self.objects.check_ctime_by_id(file.id)?;
        let saved = self.objects.save_content_for_points(file, erased);
        self.mark_dirty_with(|op| op.mark_extent_dirty(file.id, offset, length))?;
        Ok(saved)
    }

    pub(super) fn mark_write<'f>(
        &self,
        file: &'f OpenObject,
        range: Range<u64>,
        ahead: u64,
    ) -> Sys<SavedContent<'f>>
    where
        'a: 'f,
    {
        self.objects.check_ctime_by_id(file.id)?;
        let saved = self.objects.save_content_for_points(file, range.clone());
        self.mark_dirty_with(|op| op.mark_write(file.id, range, ahead))?;
        Ok(saved)
    }

    pub(super) fn mark_entry_dirty<'f>(
        &self,
        dir: &'f OpenObject,
        name: &'f CStr,
    ) -> Sys<SavedEntry<'f>> {
        self.objects.check_ctime_by_id(dir.id)?;
        let saved = self.objects.save_entry_for_points(dir.as_fd(), name);
        self.mark_dirty_with(|op| op.mark_entries_dirty(dir.id))?;
        Ok(saved)
    }

    /// Marks a directory, which does not change, before one of its entries gets an ID.
    pub(super) fn mark_discovery(&self, directory: ObjectId) -> Sys<()> {
        self.objects.check_ctime_by_id(directory)?;
        self.mark_dirty_with(|op| op.mark_entries_dirty(directory))
    }

    pub(super) fn mark_regions_dirty(&self, keys: &[RegionKey]) -> Sys<()> {
        if keys.is_empty() {
            Ok(())
        } else {
            self.mark_dirty_with(|op| op.mark_regions_dirty(keys.iter().copied()))
        }
    }

    pub(super) fn mark_object_dirty<'f>(&self, object: &'f OpenObject) -> Sys<SavedAttributes<'f>> {
        self.objects.check_ctime_by_id(object.id)?;
        let saved = self.objects.save_attributes_for_points(object.as_fd());
        self.mark_dirty_with(|op| op.mark_attrs_dirty(object.id))?;
        Ok(saved)
    }

    /// Like [`Self::mark_object_dirty`], for a side effect on an object that need not be open.
    pub(super) fn mark_attrs_dirty(&self, id: ObjectId) -> Sys<()> {
        let object = self.objects.open_for_metadata(id)?;
        self.mark_object_dirty(&object).map(drop)
    }

    /// Reports that the system call failed. Most errors mean that nothing changed. After `EIO` the
    /// state is unknown, so all dirty regions stay dirty until the engine restarts.
    pub(super) fn report_failure(&self, err: Errno) {
        if !self.is_error_counted.get() {
            self.objects.record_if_damage("a write", err);
        }
        if err == Errno::IO
            && let Some(op) = &self.logged
        {
            op.report_possibly_partial_write();
        }
    }

    /// Completes the operation in the activity log, recording its replication sequence number.
    pub(super) fn finish(self, seq: Seq) {
        if let Some(op) = self.logged {
            op.finish(seq);
        }
    }
}

impl ReplicatedDir {
    /// Creates a `ReplicatedDir` without a replication stream and without an activity log. Both can
    /// be set afterwards.
    pub fn new(objects: Objects, exclude: Exclude) -> ReplicatedDir {
        let (resync_queue, cursors, resync_state) = Default::default();
        ReplicatedDir {
            objects,
            exclude,
            peer_limits: PeerLimits::default(),
            has_loop_device: false,
            direct_writes: Mutex::default(),
            activity_log: None,
            sink: None,
            resync_queue,
            cursors,
            resync_state,
            writeback_error: Mutex::default(),
            changes: ChangeTracker::default(),
            peer_copy: Mutex::default(),
            differing_objects: Mutex::new(Some(IdSet::default())),
        }
    }

    /// Begins an operation in the activity log.
    pub(super) fn begin_op(&self) -> TrackedOp<'_> {
        TrackedOp {
            logged: self.activity_log.as_deref().map(ActivityLog::begin_op),
            objects: &self.objects,
            is_error_counted: Cell::new(false),
        }
    }

    /// Reports that the disk failed to persist data. All dirty regions stay dirty until the engine
    /// restarts.
    pub fn report_failed_flush(&self, err: Errno) {
        if let Some(log) = &self.activity_log {
            log.begin_op().report_possibly_partial_write();
        }
        self.objects.disk_errors.record_failed_flush(err);
    }

    /// Submits the outcome of a local change for replication, unless `is_excluded` is set. The
    /// caller holds the locks of the affected objects.
    pub(super) fn submit_op(
        &self,
        is_excluded: bool,
        done: Completion,
        build_op: impl Fn(Option<u32>) -> Option<Op<'static>>,
    ) -> Seq {
        self.submit_op_with_payload(is_excluded, done, &build_op)
    }

    /// Like [`ReplicatedDir::submit_op`], for operations that carry borrowed data.
    pub(super) fn submit_op_with_payload<'a>(
        &self,
        is_excluded: bool,
        done: Completion,
        build_op: &dyn Fn(Option<u32>) -> Option<Op<'a>>,
    ) -> Seq {
        match &self.sink {
            Some(sink) if !is_excluded => sink.submit(done, build_op),
            _ => {
                done(Ok(()));
                0
            }
        }
    }

    /// Returns true if changes to this object are not replicated: it is excluded, or it has no name
    /// and is not being copied to the secondary in preparation for its first link.
    pub(crate) fn is_unreplicated(&self, id: ObjectId) -> bool {
        self.objects.table.is_excluded(id)
            || self.objects.is_orphan(id) && !self.secondary_has_temp_copy(id)
    }

    /// Returns true if `name` in `parent` is excluded from replication, whether or not it exists.
    pub(super) fn is_name_excluded(
        &self,
        parent: ObjectId,
        dir: BorrowedFd<'_>,
        name: &OsStr,
    ) -> bool {
        self.objects.table.is_excluded(parent) || self.exclude.is_entry_excluded(dir, name)
    }

    /// Returns true if the entries of `dir` are in sync in the replication session with number
    /// `epoch`.
    pub(crate) fn are_entries_in_sync(&self, dir: ObjectId, epoch: u32) -> bool {
        match self
            .objects
            .table
            .with_entry(dir, |entry| entry.names_epoch == epoch)
        {
            Some(true) => true,
            Some(false) => self
                .resync_state
                .with_scope(epoch, |scope| !scope.has_dirty_entries(dir))
                .unwrap_or(false),
            None => false,
        }
    }

    /// Returns true if the content and attributes of `id` are in sync in the replication session
    /// with number `epoch`.
    pub(crate) fn is_content_in_sync(&self, id: ObjectId, epoch: u32) -> bool {
        match self
            .objects
            .table
            .with_entry(id, |entry| (entry.content_epoch == epoch, entry.kind))
        {
            Some((true, _)) => true,
            Some((false, kind)) => self
                .resync_state
                .with_scope(epoch, |scope| !scope.has_dirty_content(id, kind))
                .unwrap_or(false),
            None => false,
        }
    }

    /// Returns true if the secondary of session `epoch` has the file `id` and can apply data
    /// changes to it, even if some extents are still dirty.
    pub(crate) fn can_replicate_data(&self, id: ObjectId, epoch: u32) -> bool {
        self.is_content_in_sync(id, epoch)
            || self
                .resync_state
                .with_scope(epoch, |scope| !scope.is_fully_dirty(id))
                .unwrap_or(false)
    }

    /// Makes the resync of session `epoch` transfer an object from the beginning, regardless of its
    /// plan and of what it has sent or compared. The caller holds the object's lock.
    pub(super) fn restart_file_resync(&self, id: ObjectId, epoch: u32) {
        self.resync_state
            .with_scope(epoch, |scope| scope.mark_fully_dirty(id));
        self.objects
            .table
            .update(id, |entry| entry.content_epoch = 0);
        self.cursors.request_restart(id);
        self.resync_queue.lock().push(id);
    }

    /// Returns the current parent of `dir`. The parent recorded in the object table may be out of
    /// date.
    pub(crate) fn parent_of(&self, dir: ObjectId) -> Sys<ObjectId> {
        let object = self.objects.get_or_open(dir)?;
        crate::objects::credentials::switch_to_root();
        let handle = sys::name_to_handle(object.as_fd(), c"..")?;
        let hint = self
            .objects
            .table
            .with_entry(dir, |entry| entry.parent)
            .unwrap_or(ObjectId::ROOT);
        if self
            .objects
            .table
            .with_entry(hint, |entry| entry.handle == handle)
            == Some(true)
        {
            return Ok(hint);
        }
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let parent_fd = rustix::fs::openat(&*object, c"..", flags, Mode::empty())?;
        let stat = rustix::fs::statat(&parent_fd, c"", AtFlags::EMPTY_PATH)?;
        let parent =
            self.objects
                .find_or_assign_id(parent_fd.as_fd(), ObjectId::ROOT, c"", &stat)?;
        self.objects
            .table
            .update(dir, |entry| entry.parent = parent);
        Ok(parent)
    }

    /// Looks up an object by ID. File servers use this for objects that the kernel has forgotten or
    /// never seen. Returns `ESTALE` if the object no longer exists or is not part of the tree.
    pub fn lookup_by_id(&self, id: ObjectId) -> Sys<(ObjectId, Stat)> {
        if id != ObjectId::ROOT && id < ObjectId::FIRST || self.objects.is_orphan(id) {
            return Err(Errno::STALE);
        }
        let object = self.objects.open_for_metadata(id)?;
        crate::objects::credentials::switch_to_root();
        // An interrupted resync may have moved the object into the metadata directory, where it
        // keeps its ID. It must not be reachable there.
        if self
            .exclude
            .resolve_relative_path(object.as_fd())
            .starts_with(META_DIR)
        {
            return Err(Errno::STALE);
        }
        let mut stat = rustix::fs::statat(&*object, c"", AtFlags::EMPTY_PATH)?;
        self.objects
            .convert_backing_stat_to_fuse_stat(id, &mut stat);
        Ok((id, stat))
    }

    /// Looks up the parent of a directory that was reached by ID.
    pub fn lookup_parent(&self, dir: ObjectId) -> Sys<(ObjectId, Stat)> {
        self.lookup_by_id(dir)?;
        self.lookup_by_id(self.parent_of(dir)?)
    }

    /// Returns the directories from `dir` up to the root, starting with `dir`. The caller holds
    /// [`ResyncState::lock_directory_moves`].
    pub(crate) fn list_ancestors(&self, dir: ObjectId) -> Sys<Vec<ObjectId>> {
        let mut chain = vec![dir];
        let mut current = dir;
        while current != ObjectId::ROOT {
            current = self.parent_of(current)?;
            if chain.contains(&current) {
                return Err(Errno::LOOP);
            }
            chain.push(current);
        }
        Ok(chain)
    }

    /// Walks up from `dir` and returns the first directory whose parent has not been resynced yet.
    /// On the secondary, that directory may still be located anywhere, even below the directory
    /// that is about to be moved into `dir`.
    pub(super) fn find_ancestor_whose_parent_awaits_resync(
        &self,
        dir: ObjectId,
    ) -> Option<ObjectId> {
        let scope = self
            .resync_state
            .scope
            .read()
            .clone()
            .filter(|scope| !scope.everything)?;
        let chain = self.list_ancestors(dir).ok()?;
        chain
            .windows(2)
            .find(|pair| !self.are_entries_in_sync(pair[1], scope.epoch))
            .map(|pair| pair[0])
    }

    /// Returns true if the object is a directory.
    pub(super) fn is_directory(&self, id: ObjectId) -> bool {
        self.objects.table.with_entry(id, |entry| entry.kind) == Some(Kind::Directory)
    }
}
