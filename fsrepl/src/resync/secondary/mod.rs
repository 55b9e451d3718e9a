//! The secondary's side of a resync: park → place → purge. Objects at the wrong path are *parked*
//! in the metadata directory and later *placed* where the primary has them. Objects that are still
//! parked at the end are *purged*.
//!
//! Objects are identified by ID: an object in the table is moved, never recreated. An object that
//! had to be created, or that was matched only by name, is *pending*: it is reported to the
//! primary, which then sends its entries or content.

// See `objects/changes.rs`.
#![deny(clippy::disallowed_methods)]

mod attrs;
mod disk_full;
mod live;
mod pending;
mod trim;

pub(crate) use live::is_tree_mismatch;
pub use pending::PendingObjects;

use crate::activity_log::{ActivityLog, Aspect, RegionKey};
use crate::apply::remote::{
    ApplyError, Incoming, InvalidOperation, create_object, validate_name_in,
    validate_path_component, with_context,
};
use crate::apply::{Exclude, META_DIR, read_directory};
use crate::faults::inject_fault_at;
use crate::id::ObjectId;
use crate::objects::trees::{
    find_parent_and_name, list_names, open_directory, open_file_or_dir, remove_tree,
};
use crate::objects::{Entry, Kind, Objects, OpenObject, SavedEntry, mtime};
use crate::op::{self, Create, Name, SyncNames, kind};
use crate::os::inode_flags;
use crate::os::inode_flags::retry_with_immutable_and_append_cleared;
use crate::os::sys::{self, Sys};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use rustix::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use rustix::fs::{Access, AtFlags, Mode, Stat};
use rustix::io::Errno;
use std::ffi::{CStr, CString};
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::thread::JoinHandle;

pub(crate) const PARKED: &CStr = c"parked";
/// The temporary name of a new parking directory (which holds the entries that a resync has moved
/// aside), before it replaces the current one.
const PARKED_TEMP: &CStr = c"parking";

/// The state of one resync on the secondary.
pub struct ResyncTarget {
    meta_dir: OwnedFd,
    parked: OwnedFd,
    name_counter: u64,
    /// The entries of the directory being compared that the primary has not listed yet, with their
    /// inode numbers.
    unlisted: FxHashMap<Vec<u8>, u64>,
    exclude: Exclude,
    activity_log: Option<Arc<ActivityLog>>,
    /// The objects that the primary still has to send.
    pub pending: Arc<Mutex<PendingObjects>>,
    /// The number of operations that did not match the local state.
    pub mismatches: u64,
    purger: Purger,
    /// True once SYNC_PURGE has arrived, which follows the directory listings. No more entries that
    /// the primary lacks can be found after that.
    names_complete: bool,
    /// The operation that ran out of space before SYNC_PURGE. The session will fail, and until then
    /// it only sets aside entries that the primary does not have.
    out_of_space: Option<(&'static str, Errno)>,
    /// See [`ResyncTarget::current_object`].
    current_object: Option<ObjectId>,
    /// The original inode flags of objects whose immutable or append-only flag was cleared and has
    /// not been restored yet.
    cleared_flags: Mutex<FxHashMap<u64, u32>>,
}

/// Removes the objects that the primary does not have, in the background, so that the application's
/// operations do not wait for the removal.
#[derive(Default)]
pub struct Purger {
    stop: Arc<AtomicBool>,
    /// The most recent purge thread. Each thread first joins its predecessor.
    thread: Option<JoinHandle<Sys<()>>>,
    /// The entries of the parking directory that are being removed.
    in_progress: Vec<CString>,
}

impl Purger {
    /// Runs `work` in the background after all earlier work has completed.
    fn enqueue(
        &mut self,
        work: impl FnOnce(&AtomicBool) -> Sys<()> + Send + 'static,
    ) -> Result<(), ApplyError> {
        let (stop, previous) = (self.stop.clone(), self.thread.take());
        let task = move || {
            previous.map_or(Ok(()), |previous| previous.join().unwrap_or(Err(Errno::IO)))?;
            work(&stop)
        };
        let thread = std::thread::Builder::new().name("purge".into()).spawn(task);
        self.thread = Some(with_context(
            "deleting outdated files",
            thread.map_err(|_| Errno::AGAIN),
        )?);
        Ok(())
    }

    /// Returns true if removals have been started and not awaited.
    pub fn has_work(&self) -> bool {
        self.thread.is_some()
    }

    /// Waits until all removals have completed.
    pub fn wait_for_removals(mut self) -> Sys<()> {
        self.thread
            .take()
            .map_or(Ok(()), |thread| thread.join().unwrap_or(Err(Errno::IO)))
    }
}

impl Drop for Purger {
    /// Cancels the background removal. The remaining objects are deleted at the end of the next
    /// resync.
    fn drop(&mut self) {
        self.stop.store(true, Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn decode_body<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<T, ApplyError> {
    op::decode(bytes).map_err(|err| InvalidOperation::Body(err).into())
}

fn temporary_name_for_outdated_object(id: ObjectId) -> CString {
    CString::new(format!("i{}", id.0)).expect("a generated name should contain no NUL byte")
}

fn stat_entry(dir: impl AsFd, path: &CStr) -> Result<Option<Stat>, ApplyError> {
    with_context("reading file attributes", sys::stat_if_present(dir, path))
}

/// Returns the ID of the object under this name, if the table has one. The file handle is compared
/// too, because inode numbers are reused and handles are not.
fn id_of_entry(
    objects: &Objects,
    dir: BorrowedFd<'_>,
    path: &CStr,
    inode: u64,
) -> Option<ObjectId> {
    let id = objects.table.find_by_inode(inode)?;
    let handle = sys::name_to_handle(dir, path).ok()?;
    objects
        .table
        .with_entry(id, |entry| entry.handle == handle)
        .unwrap_or(false)
        .then_some(id)
}

impl ResyncTarget {
    /// Begins a resync. Objects parked by an earlier resync are retained, because they may still be
    /// needed.
    #[expect(
        clippy::disallowed_methods,
        reason = "it changes only the metadata directory"
    )]
    pub fn new(
        objects: &Objects,
        meta_dir: &OwnedFd,
        exclude: Exclude,
        activity_log: Option<Arc<ActivityLog>>,
    ) -> Sys<ResyncTarget> {
        match rustix::fs::mkdirat(meta_dir, PARKED, Mode::RWXU) {
            // An earlier resync was interrupted between the two renames that replace the parking
            // directory.
            Ok(()) | Err(Errno::EXIST)
                if rustix::fs::accessat(
                    meta_dir,
                    PARKED_TEMP,
                    Access::EXISTS,
                    AtFlags::empty(),
                )
                .is_ok() =>
            {
                let old_parking_dir = open_directory(meta_dir, PARKED)?;
                rustix::fs::renameat(meta_dir, PARKED_TEMP, old_parking_dir, c"x0")?;
            }
            Ok(()) | Err(Errno::EXIST) => {}
            Err(err) => return Err(err),
        }
        objects.has_leftovers.store(false, SeqCst);
        let meta_dir = rustix::io::dup(meta_dir)?;
        let old_parking_dir = open_directory(&meta_dir, PARKED)?;
        objects.exclude_from_snapshot(&old_parking_dir)?;
        let (unlisted, pending, purger) = (FxHashMap::default(), Arc::default(), Purger::default());
        let mut target = ResyncTarget {
            meta_dir,
            parked: old_parking_dir,
            name_counter: 0,
            unlisted,
            exclude,
            activity_log,
            pending,
            mismatches: 0,
            purger,
            names_complete: false,
            out_of_space: None,
            current_object: None,
            cleared_flags: Mutex::default(),
        };
        let found = list_names(&target.parked)?;
        let numbered = found
            .iter()
            .filter_map(|name| name.to_str().ok()?.strip_prefix('x')?.parse::<u64>().ok());
        target.name_counter = numbered.max().unwrap_or(0);
        for name in found
            .iter()
            .filter(|name| name.to_bytes().first() == Some(&b'i'))
        {
            let inode =
                rustix::fs::statat(&target.parked, &**name, AtFlags::SYMLINK_NOFOLLOW)?.st_ino;
            // An entry that a resync has set aside (parked) is named after its object ID. This ID
            // now belongs to another object or to none.
            if id_of_entry(objects, target.parked.as_fd(), name, inode)
                .is_none_or(|id| temporary_name_for_outdated_object(id) != *name)
            {
                target.rename_outdated_entry_to_name_without_id(name)?;
            }
        }
        Ok(target)
    }

    /// Returns the object that was being changed most recently. After an error, including a
    /// deferred one, this is the object that caused it.
    pub fn current_object(&self) -> Option<ObjectId> {
        self.current_object
    }

    /// Applies an operation that occurs only during a resync.
    pub fn apply_resync_op(
        &mut self,
        objects: &Objects,
        op: &Incoming<'_>,
    ) -> Result<(), ApplyError> {
        crate::objects::credentials::switch_to_root();
        // This only releases space, so it also applies after another operation has run out of it.
        if op.kind == kind::SYNC_TRIM {
            return self.apply_trim(objects, op);
        }
        self.names_complete |= op.kind == kind::SYNC_PURGE;
        self.apply_deferring_no_space_error(objects, op, |target| {
            target.dispatch_resync_op(objects, op)
        })
    }

    fn dispatch_resync_op(
        &mut self,
        objects: &Objects,
        op: &Incoming<'_>,
    ) -> Result<(), ApplyError> {
        match op.kind {
            // If the directory is missing on this node, it is reported to the primary, which
            // resends it or replies that it has been removed.
            kind::SYNC_NAMES => {
                self.run_tolerating_tree_mismatch(objects, &[op.object], |target| {
                    target.apply_directory_listing(objects, op)
                })
            }
            kind::PARK => self.apply_move_into_unsynced_dir(objects, op),
            kind::PLACE => self.apply_move_into_synced_dir(objects, op),
            kind::SYNC_PURGE => {
                inject_fault_at("purge-before");
                self.ensure_table_is_intact(objects)?;
                self.delete_set_aside_objects(objects)?;
                inject_fault_at("purge-after");
                Ok(())
            }
            kind::SYNC_META => self.run_tolerating_tree_mismatch(objects, &[op.object], |target| {
                target.apply_attributes(objects, op)
            }),
            kind::SYNC_GONE => {
                self.pending.lock().mark_resolved(op.object);
                Ok(())
            }
            other => Err(InvalidOperation::UnknownResyncKind { kind: other }.into()),
        }
    }

    /// Handles SYNC_DONE. Fails if the primary has not sent an object that exists here and is still
    /// pending. Deletes all objects left in the parking directory, and returns a handle to that
    /// deletion, which may still be running.
    pub fn complete_resync(mut self, objects: &Objects) -> Result<Purger, ApplyError> {
        self.check_deferred_no_space_error()?;
        self.ensure_table_is_intact(objects)?;
        self.delete_set_aside_objects(objects)?;
        self.restore_immutable_and_append_flags(objects)?;
        let still_pending = self.pending.lock().pending_ids();
        if !still_pending.is_empty() {
            // A pending object may itself be one that the primary no longer has, so wait until the
            // background removal has deleted it.
            self.purger.thread.take().map_or(Ok(()), |thread| {
                with_context(
                    "deleting outdated files",
                    thread.join().unwrap_or(Err(Errno::IO)),
                )
            })?;
        }
        let exists = |id: &ObjectId| {
            let stat = objects
                .open_for_metadata(*id)
                .and_then(|fd| rustix::fs::statat(&*fd, c"", AtFlags::EMPTY_PATH));
            match stat {
                Ok(stat) => stat.st_nlink > 0,
                Err(err) => !matches!(err, Errno::STALE | Errno::NOENT),
            }
        };
        if let Some(id) = still_pending.iter().find(|id| exists(id)) {
            return Err(InvalidOperation::ObjectNotSent { id: *id }.into());
        }
        if self.mismatches > 0 {
            tracing::info!(
                operations = self.mismatches,
                "some replicated operations could not be applied during the resync; the affected \
                 files were resynced from the primary instead"
            );
        }
        objects
            .has_leftovers
            .store(!self.exclude.is_empty(), SeqCst);
        Ok(std::mem::take(&mut self.purger))
    }

    /// Applies one batch of a directory's entries (SYNC_NAMES).
    fn apply_directory_listing(
        &mut self,
        objects: &Objects,
        op: &Incoming<'_>,
    ) -> Result<(), ApplyError> {
        let part: SyncNames = decode_body(op.body)?;
        let dir = with_context("opening a directory", objects.get_or_open(op.object))?;
        if op.flags & op::FIRST != 0 {
            self.begin_directory_comparison(objects, op.object, &dir)?;
        }
        self.save_changing_entries_to_snapshot(objects, &dir, &part.entries)?;
        let unknown_objects = part
            .entries
            .iter()
            .filter(|(id, _)| objects.table.with_entry(*id, |_| ()).is_none());
        self.mark_dirty(unknown_objects.map(|(id, create)| (*id, Kind::from_mode(create.mode))))?;
        for (id, create) in &part.entries {
            self.unlisted.remove(&create.name[..]);
            self.current_object = Some(*id);
            self.create_or_link_object_in_dir(objects, &dir, *id, create, 0)?;
        }
        self.current_object = Some(op.object);
        if op.flags & op::MORE == 0 {
            self.move_aside_entries_not_listed_by_primary(objects, &dir)?;
            dir.discard_buffered_dir_entries();
            objects.times.set_pending_mtime(op.object, op.mtime);
            self.pending.lock().mark_resolved(op.object);
        }
        Ok(())
    }

    /// Moves the entries that the primary has not listed to the parking directory, after the last
    /// batch of the directory listing.
    fn move_aside_entries_not_listed_by_primary(
        &mut self,
        objects: &Objects,
        dir: &OpenObject,
    ) -> Result<(), ApplyError> {
        let surplus: Vec<CString> = self
            .unlisted
            .keys()
            .filter_map(|name| validate_path_component(name).ok())
            .collect();
        with_context(
            "updating the pre-resync snapshot",
            objects.snapshot_before_name_changes(dir, surplus.iter().map(CString::as_c_str)),
        )?;
        for (name, _) in std::mem::take(&mut self.unlisted) {
            let path = validate_path_component(&name)?;
            // The entry may have been moved in the meantime, when its object was placed under
            // another name.
            if let Some(stat) = stat_entry(dir, &path)? {
                self.move_entry_aside(objects, dir, &path, stat.st_ino)?;
            }
        }
        Ok(())
    }

    /// Saves the entries that are about to change in the pre-resync snapshot. Saving them together
    /// needs only one flush.
    fn save_changing_entries_to_snapshot(
        &self,
        objects: &Objects,
        dir: &OpenObject,
        entries: &[(ObjectId, Create)],
    ) -> Result<(), ApplyError> {
        if objects.snapshot_writer().is_none() {
            return Ok(());
        }
        let mut changing = Vec::new();
        for (id, create) in entries {
            let path = validate_name_in(dir.id, &create.name)?;
            let present = stat_entry(dir, &path)?.map(|stat| stat.st_ino);
            if present.is_none() || objects.table.with_entry(*id, |entry| entry.inode) != present {
                changing.push(path);
            }
        }
        with_context(
            "updating the pre-resync snapshot",
            objects.snapshot_before_name_changes(dir, changing.iter().map(CString::as_c_str)),
        )
    }

    fn begin_directory_comparison(
        &mut self,
        objects: &Objects,
        id: ObjectId,
        dir: &OpenObject,
    ) -> Result<(), ApplyError> {
        if inode_flags::get_flags(dir).unwrap_or(0) & inode_flags::LOCKING != 0 {
            self.clear_immutable_and_append_flags(objects, id)?;
        }
        let present = with_context("listing a directory", read_directory(dir))?;
        self.unlisted = present
            .into_iter()
            .filter(|entry| !(id == ObjectId::ROOT && entry.name == META_DIR))
            .filter(|entry| !self.exclude.is_entry_excluded(dir.as_fd(), &entry.name))
            .map(|entry| (entry.name.as_bytes().to_vec(), entry.inode))
            .collect();
        Ok(())
    }

    /// Durably marks these objects as dirty, so that they are not mistaken for complete if the
    /// session ends before they are sent. Objects above the ID high-water mark need no such record.
    pub(super) fn mark_dirty(
        &self,
        objects: impl Iterator<Item = (ObjectId, Kind)>,
    ) -> Result<(), ApplyError> {
        let Some(activity_log) = &self.activity_log else {
            return Ok(());
        };
        let aspect = |kind| match kind {
            Kind::File => Aspect::Content,
            Kind::Directory => Aspect::Entries,
            Kind::Symlink | Kind::Special => Aspect::Attrs,
        };
        with_context(
            "writing the activity log",
            crate::faults::inject_disk_fault_at("resync-mark"),
        )?;
        let op = activity_log.begin_op();
        op.mark_regions_dirty(objects.map(|(id, kind)| RegionKey::for_object(aspect(kind), id)))
            .map_err(|err| {
                tracing::error!(%err, "failed to write the activity log");
                ApplyError::System {
                    operation: "writing the activity log",
                    err: Errno::from_io_error(&err).unwrap_or(Errno::IO),
                }
            })
    }

    /// Places object `id` under its name in `dir`, displacing any existing entry. For
    /// `misplaced_ancestor`, see [`ResyncTarget::move_directory`].
    fn create_or_link_object_in_dir(
        &mut self,
        objects: &Objects,
        dir: &OpenObject,
        id: ObjectId,
        create: &Create,
        misplaced_ancestor: u64,
    ) -> Result<(), ApplyError> {
        let path = validate_name_in(dir.id, &create.name)?;
        let present = stat_entry(dir, &path)?;
        let expected_kind = Kind::from_mode(create.mode);
        if let Some(stat) = &present
            && id_of_entry(objects, dir.as_fd(), &path, stat.st_ino) == Some(id)
        {
            return Ok(());
        }
        if self.has_object(objects, id, create)? {
            if let Some(stat) = present {
                self.move_entry_aside(objects, dir, &path, stat.st_ino)?;
            }
            return self.move_or_link_existing_object(
                objects,
                dir,
                id,
                expected_kind,
                &path,
                misplaced_ancestor,
            );
        }
        self.mark_dirty(std::iter::once((id, expected_kind)))?;
        if let Some(stat) = present {
            if self.try_assign_id_to_existing_entry(objects, dir, id, create, &path, &stat)? {
                self.pending.lock().mark_content_unknown(id);
                return Ok(());
            }
            self.move_entry_aside(objects, dir, &path, stat.st_ino)?;
        }
        self.pending.lock().mark_created(id);
        create_object(objects, dir, id, create)
    }

    /// Returns true if the object exists anywhere on this node.
    ///
    /// The table entry is removed if its object is gone, or if it refers to a symlink or device
    /// node with a different target or device number. Those properties are immutable, so no content
    /// comparison would correct them.
    fn has_object(
        &self,
        objects: &Objects,
        id: ObjectId,
        expected: &Create,
    ) -> Result<bool, ApplyError> {
        let Some((kind, inode)) = objects
            .table
            .with_entry(id, |entry| (entry.kind, entry.inode))
        else {
            return Ok(false);
        };
        let found = objects.open_for_metadata(id).and_then(|fd| {
            let stat = rustix::fs::statat(&*fd, c"", AtFlags::EMPTY_PATH)?;
            let target = if kind == Kind::Symlink {
                Some(rustix::fs::readlinkat(&*fd, c"", Vec::new())?)
            } else {
                None
            };
            Ok((stat, target))
        });
        match found {
            Ok((stat, target))
                if stat.st_nlink > 0
                    && kind == Kind::from_mode(expected.mode)
                    && has_same_symlink_target_or_device(expected, &stat, target.as_deref()) =>
            {
                return Ok(true);
            }
            Ok(_) | Err(Errno::STALE | Errno::NOENT) => {}
            Err(err) => return with_context("reading file attributes", Err(err)),
        }
        objects.record_removal(id, inode);
        Ok(false)
    }

    fn move_or_link_existing_object(
        &mut self,
        objects: &Objects,
        dir: &OpenObject,
        id: ObjectId,
        kind: Kind,
        path: &CStr,
        misplaced_ancestor: u64,
    ) -> Result<(), ApplyError> {
        with_context(
            "moving or linking a file or directory",
            crate::faults::inject_disk_fault_at("resync-place"),
        )?;
        let parked_as = temporary_name_for_outdated_object(id);
        if kind == Kind::Directory {
            self.move_directory(objects, dir, id, path, misplaced_ancestor)?;
        } else if let Some(stat) = stat_entry(&self.parked, &parked_as)?
            && objects.table.with_entry(id, |entry| entry.inode) == Some(stat.st_ino)
        {
            let parked_fd = with_context(
                "moving or linking a file or directory",
                open_file_or_dir(self.parked.as_fd(), &parked_as),
            )?;
            let fds: Vec<_> = parked_fd
                .iter()
                .map(AsFd::as_fd)
                .chain([dir.as_fd()])
                .collect();
            let saved = with_context(
                "updating the pre-resync snapshot",
                objects.snapshot_before_name_change(dir, path),
            )?;
            with_context(
                "updating the pre-resync snapshot",
                objects.snapshot_before_clearing_inode_flags(fds.iter().copied()),
            )?;
            with_context(
                "moving or linking a file or directory",
                retry_with_immutable_and_append_cleared(&fds, || {
                    SavedEntry::outside_of_tree(self.parked.as_fd(), &parked_as).move_to(saved)
                }),
            )?;
        } else {
            // The object's other name is removed when the directory that contains it is compared.
            let object = with_context(
                "moving or linking a file or directory",
                objects.open_for_metadata(id),
            )?;
            let linked = with_context(
                "moving or linking a file or directory",
                objects.snapshot_before_link(&*object),
            )?;
            let saved = with_context(
                "updating the pre-resync snapshot",
                objects.snapshot_before_name_change(dir, path),
            )?;
            let link = || saved.link(linked);
            match link() {
                Err(Errno::PERM) => {
                    let opened = with_context(
                        "moving or linking a file or directory",
                        objects.get_or_open(id),
                    )?;
                    with_context(
                        "updating the pre-resync snapshot",
                        objects.snapshot_before_clearing_inode_flags([opened.as_fd(), dir.as_fd()]),
                    )?;
                    with_context(
                        "moving or linking a file or directory",
                        retry_with_immutable_and_append_cleared(
                            &[opened.as_fd(), dir.as_fd()],
                            link,
                        ),
                    )?;
                }
                other => with_context("moving or linking a file or directory", other)?,
            }
        }
        objects.table.update(id, |entry| entry.parent = dir.id);
        Ok(())
    }

    /// Moves a directory from its current location into `dir`.
    ///
    /// If `dir` is currently inside that directory, the rename fails. `misplaced_ancestor` (0 for
    /// none) then identifies `dir` or one of its ancestors that is at the wrong path; parking it
    /// breaks the cycle.
    fn move_directory(
        &mut self,
        objects: &Objects,
        dir: &OpenObject,
        id: ObjectId,
        path: &CStr,
        misplaced_ancestor: u64,
    ) -> Result<(), ApplyError> {
        match self.rename_directory(objects, id, dir.as_fd(), path) {
            Err(Errno::INVAL) if misplaced_ancestor != 0 => {
                self.move_directory_aside_by_id(objects, ObjectId(misplaced_ancestor))?;
                with_context(
                    "moving or linking a file or directory",
                    self.rename_directory(objects, id, dir.as_fd(), path),
                )
            }
            other => with_context("moving or linking a file or directory", other),
        }
    }

    fn rename_directory(
        &self,
        objects: &Objects,
        id: ObjectId,
        dir: BorrowedFd<'_>,
        path: &CStr,
    ) -> Sys<()> {
        let opened = objects.get_or_open(id)?;
        let (old_parent, name) = find_parent_and_name(&*opened)?;
        if dir.as_raw_fd() == self.parked.as_raw_fd() {
            objects.check_subtree_ctimes(old_parent.as_fd(), &name)?;
        }
        let from = objects.snapshot_before_name_change(&old_parent, &name)?;
        let to = objects.snapshot_before_name_change(&dir, path)?;
        objects.snapshot_before_clearing_inode_flags([opened.as_fd(), old_parent.as_fd(), dir])?;
        // Preserve the old parent's modification time: if the name is excluded, the parent may
        // already have its final time.
        let _times_guard = objects.times.pause_mtime_writeback();
        let time = mtime(&rustix::fs::fstat(&old_parent)?);
        retry_with_immutable_and_append_cleared(&[opened.as_fd(), old_parent.as_fd(), dir], || {
            from.move_to(to)?;
            from.dir_attributes().set_mtime(time)
        })
    }

    fn move_directory_aside_by_id(
        &mut self,
        objects: &Objects,
        id: ObjectId,
    ) -> Result<(), ApplyError> {
        with_context(
            "moving an outdated file or directory aside",
            self.rename_directory(
                objects,
                id,
                self.parked.as_fd(),
                &temporary_name_for_outdated_object(id),
            ),
        )
    }

    /// Assigns `id` to the object that already has this name, if it has the right type and no other
    /// ID. Returns true if the ID was assigned.
    fn try_assign_id_to_existing_entry(
        &mut self,
        objects: &Objects,
        dir: &OpenObject,
        id: ObjectId,
        create: &Create,
        path: &CString,
        stat: &Stat,
    ) -> Result<bool, ApplyError> {
        let same_kind = stat.st_mode & libc::S_IFMT == create.mode & libc::S_IFMT;
        if !same_kind
            || stat.st_dev != objects.table.device()
            || objects.image_trackers.is_retained(stat.st_ino)
            || id_of_entry(objects, dir.as_fd(), path, stat.st_ino).is_some()
        {
            return Ok(false);
        }
        self.ensure_table_is_intact(objects)?;
        let is_symlink = Kind::from_mode(stat.st_mode) == Kind::Symlink;
        let target = if is_symlink {
            Some(with_context(
                "reading a symbolic link",
                rustix::fs::readlinkat(dir, &**path, Vec::new()),
            )?)
        } else {
            None
        };
        // The primary omits a target that it cannot read.
        let matches = (!is_symlink || create.target.is_some())
            && has_same_symlink_target_or_device(create, stat, target.as_deref());
        if matches {
            let handle = with_context(
                "getting a file handle",
                sys::name_to_handle(dir.as_fd(), path),
            )?;
            objects
                .table
                .insert(id, Entry::new(handle, stat, create.parent));
        }
        Ok(matches)
    }

    /// Moves an entry of `dir` to the parking directory. If the object has an ID, that ID becomes
    /// its name there.
    fn move_entry_aside(
        &mut self,
        objects: &Objects,
        dir: &OpenObject,
        path: &CStr,
        inode: u64,
    ) -> Result<(), ApplyError> {
        let parked_as = match id_of_entry(objects, dir.as_fd(), path, inode) {
            Some(id) => temporary_name_for_outdated_object(id),
            None => self.next_name_for_entry_without_id(),
        };
        self.move_entry_aside_under_name(objects, dir, path, &parked_as)
    }

    fn next_name_for_entry_without_id(&mut self) -> CString {
        self.name_counter += 1;
        CString::new(format!("x{}", self.name_counter))
            .expect("a generated name should contain no NUL byte")
    }

    /// Gives an entry of the parking directory a name without an object ID, because the ID in its
    /// current name belongs to another object.
    #[expect(
        clippy::disallowed_methods,
        reason = "it changes only the metadata directory"
    )]
    fn rename_outdated_entry_to_name_without_id(&mut self, parked_as: &CStr) -> Sys<()> {
        let other = self.next_name_for_entry_without_id();
        let entry = open_file_or_dir(self.parked.as_fd(), parked_as)?;
        let fds: Vec<_> = entry.iter().map(AsFd::as_fd).collect();
        retry_with_immutable_and_append_cleared(&fds, || {
            rustix::fs::renameat(&self.parked, parked_as, &self.parked, &*other)
        })
    }

    fn move_entry_aside_under_name(
        &mut self,
        objects: &Objects,
        dir: &OpenObject,
        path: &CStr,
        parked_as: &CStr,
    ) -> Result<(), ApplyError> {
        let inode = with_context(
            "moving an outdated file or directory aside",
            rustix::fs::statat(dir, path, AtFlags::SYMLINK_NOFOLLOW),
        )?
        .st_ino;
        if stat_entry(&self.parked, parked_as)?.is_some_and(|stat| stat.st_ino != inode) {
            with_context(
                "moving an outdated file or directory aside",
                self.rename_outdated_entry_to_name_without_id(parked_as),
            )?;
        }
        with_context(
            "moving an outdated file or directory aside",
            objects.check_subtree_ctimes(dir.as_fd(), path),
        )?;
        if objects.is_image_entry(dir.id, path.to_bytes()) {
            with_context(
                "saving overwritten data",
                objects.save_image_before_removal(),
            )?;
        }
        let entry = with_context(
            "moving an outdated file or directory aside",
            open_file_or_dir(dir.as_fd(), path),
        )?;
        let fds: Vec<_> = entry.iter().map(AsFd::as_fd).chain([dir.as_fd()]).collect();
        let saved = with_context(
            "updating the pre-resync snapshot",
            objects.snapshot_before_name_change(dir, path),
        )?;
        with_context(
            "updating the pre-resync snapshot",
            objects.snapshot_before_clearing_inode_flags(fds.iter().copied()),
        )?;
        let mut moved = retry_with_immutable_and_append_cleared(&fds, || {
            crate::faults::inject_disk_fault_at("resync-park")?;
            saved.move_to(SavedEntry::outside_of_tree(self.parked.as_fd(), parked_as))
        });
        if matches!(moved, Err(Errno::NOSPC | Errno::DQUOT)) {
            self.delete_outdated_files(objects)?;
            moved = retry_with_immutable_and_append_cleared(&fds, || {
                saved.move_to(SavedEntry::outside_of_tree(self.parked.as_fd(), parked_as))
            });
        }
        with_context("moving an outdated file or directory aside", moved)?;
        // Renaming one hard link onto another link to the same inode does nothing, so the source
        // may still exist.
        match retry_with_immutable_and_append_cleared(&fds, || saved.unlink_duplicate()) {
            Err(Errno::NOENT) | Ok(()) => Ok(()),
            Err(err) => with_context("moving an outdated file or directory aside", Err(err)),
        }
    }

    /// Handles PARK: the primary moved an object to a directory that is not in sync yet.
    fn apply_move_into_unsynced_dir(
        &mut self,
        objects: &Objects,
        op: &Incoming<'_>,
    ) -> Result<(), ApplyError> {
        let name: Name = decode_body(op.body)?;
        self.run_tolerating_tree_mismatch(objects, &[name.parent], |target| {
            let dir = with_context(
                "moving an outdated file or directory aside",
                objects.get_or_open(name.parent),
            )?;
            target.move_entry_aside_under_name(
                objects,
                &dir,
                &validate_name_in(dir.id, &name.name)?,
                &temporary_name_for_outdated_object(op.object),
            )?;
            dir.discard_buffered_dir_entries();
            objects
                .times
                .set_pending_mtime(name.parent, name.parent_mtime);
            Ok(())
        })
    }

    /// Handles PLACE: an object was moved into a directory that is in sync.
    fn apply_move_into_synced_dir(
        &mut self,
        objects: &Objects,
        op: &Incoming<'_>,
    ) -> Result<(), ApplyError> {
        let create: Create = decode_body(op.body)?;
        self.run_tolerating_tree_mismatch(objects, &[create.parent], |target| {
            let dir = with_context(
                "moving or linking a file or directory",
                objects.get_or_open(create.parent),
            )?;
            with_context(
                "moving or linking a file or directory",
                objects.check_ctime(&*dir),
            )?;
            target.create_or_link_object_in_dir(objects, &dir, op.object, &create, op.offset)?;
            dir.discard_buffered_dir_entries();
            objects
                .times
                .set_pending_mtime(create.parent, create.parent_mtime);
            Ok(())
        })
    }

    /// Fails if the object table is damaged, because an object that seems to have no ID may then
    /// have one. The next session replaces the table.
    fn ensure_table_is_intact(&mut self, objects: &Objects) -> Result<(), ApplyError> {
        if objects.table.is_damaged() {
            self.current_object = None;
            return with_context("reading the object table", Err(Errno::IO));
        }
        Ok(())
    }

    /// Deletes all objects in the parking directory. Once every entry is at its correct path, these
    /// are objects that the primary does not have.
    fn delete_set_aside_objects(&mut self, objects: &Objects) -> Result<(), ApplyError> {
        with_context(
            "saving overwritten data",
            objects.save_before_tree_removal(self.parked.as_fd(), &self.purger.in_progress),
        )?;
        let mut names = with_context("deleting outdated files", list_names(&self.parked))?;
        names.retain(|name| !self.purger.in_progress.contains(name));
        if names.is_empty() {
            return Ok(());
        }
        for name in &names {
            let id = name
                .to_str()
                .ok()
                .and_then(|name| name.strip_prefix('i')?.parse().ok())
                .map(ObjectId);
            let stat = stat_entry(&self.parked, name)?;
            if let (Some(id), Some(stat)) = (id, stat)
                && (stat.st_nlink <= 1 || Kind::from_mode(stat.st_mode) == Kind::Directory)
                && objects.table.with_entry(id, |entry| entry.inode) == Some(stat.st_ino)
            {
                objects.record_removal(id, stat.st_ino);
            }
        }
        self.move_set_aside_objects_to_snapshot(objects, &mut names)?;
        if names.is_empty() {
            return Ok(());
        }
        let old_name = self.next_name_for_entry_without_id();
        match self.rotate_directory_for_outdated_files(&old_name) {
            // The objects that were set aside (parked) may occupy the space that is needed, so
            // remove them synchronously.
            Err(Errno::NOSPC | Errno::DQUOT) => {
                let never_cancelled = AtomicBool::new(false);
                return names.iter().try_for_each(|name| {
                    with_context(
                        "deleting outdated files",
                        remove_tree(&self.parked, name, &never_cancelled),
                    )
                });
            }
            other => with_context("deleting outdated files", other)?,
        }
        let parked = with_context("deleting outdated files", rustix::io::dup(&self.parked))?;
        self.purger.in_progress = vec![old_name.clone()];
        self.purger
            .enqueue(move |stop| remove_tree(&parked, &old_name, stop))
    }

    /// Moves parked objects into the pre-resync snapshot instead of removing them. The objects that
    /// the snapshot does not take remain in `names`.
    fn move_set_aside_objects_to_snapshot(
        &mut self,
        objects: &Objects,
        names: &mut Vec<CString>,
    ) -> Result<(), ApplyError> {
        let Some(snapshot) = objects.snapshot_writer() else {
            return Ok(());
        };
        let mut taken = Vec::new();
        while let Some(name) = names.pop() {
            match with_context(
                "deleting outdated files",
                objects.move_tree_to_snapshot(&self.parked, &name),
            )? {
                Some(parked_as) => taken.push(parked_as),
                None => {
                    names.push(name);
                    break;
                }
            }
        }
        self.purger
            .enqueue(move |stop| snapshot.count_trees_against_space_limit(&taken, stop))
    }

    /// Creates a new parking directory and moves the old one into it as `old_name`.
    #[expect(
        clippy::disallowed_methods,
        reason = "it changes only the metadata directory"
    )]
    fn rotate_directory_for_outdated_files(&mut self, old_name: &CStr) -> Sys<()> {
        crate::faults::inject_disk_fault_at("resync-purge")?;
        rustix::fs::mkdirat(&self.meta_dir, PARKED_TEMP, Mode::RWXU)?;
        let next = open_directory(&self.meta_dir, PARKED_TEMP)?;
        crate::faults::inject_disk_fault_at("resync-purge")?;
        rustix::fs::renameat(&self.meta_dir, PARKED, &next, old_name)?;
        crate::faults::inject_disk_fault_at("resync-purge")?;
        rustix::fs::renameat(&self.meta_dir, PARKED_TEMP, &self.meta_dir, PARKED)?;
        self.parked = next;
        Ok(())
    }
}

/// Returns true if a symlink has the expected target or a device node has the expected device
/// number. Files and directories always match.
fn has_same_symlink_target_or_device(
    expected: &Create,
    stat: &Stat,
    target: Option<&CStr>,
) -> bool {
    match Kind::from_mode(stat.st_mode) {
        Kind::Symlink => expected
            .target
            .as_ref()
            .is_none_or(|expected| target.is_some_and(|target| expected[..] == *target.to_bytes())),
        Kind::Special => stat.st_rdev == expected.rdev,
        Kind::File | Kind::Directory => true,
    }
}
