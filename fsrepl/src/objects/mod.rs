//! Identifies and accesses the objects of a replica: IDs, file handles, cached descriptors, locks
//! and pending modification times.

pub mod attributes;
mod cached_zeros;
mod changes;
mod copy_before_write;
pub mod credentials;
mod ctime_check;
pub mod cursor;
mod direct;
mod disk_errors;
mod entry;
mod excluded_names;
mod fd_cache;
mod flush;
mod flush_state;
pub mod image;
mod locks;
mod point_hooks;
mod rewrite;
mod store;
mod table;
mod times;
pub mod trees;
mod unnamed;
mod writer_slot;

pub use cached_zeros::CachedZeros;
pub use changes::{SavedAttributes, SavedContent, SavedEntry, SavedRemoval};
pub use copy_before_write::{Change, Retention, SnapshotWriter};
pub use ctime_check::MODIFIED_OUT_OF_BAND;
pub use direct::DirectImage;
pub use disk_errors::DiskErrorLog;
pub use entry::{Entry, Kind};
pub use excluded_names::ExcludedNames;
pub use fd_cache::{DirEntry, OpenObject, ReaddirCursor};
pub use flush::FlushTarget;
pub use flush_state::{FlushKind, FlushTicket};
pub use locks::{LockGuard, Locks};
pub use point_hooks::ChangePause;
pub use rewrite::RewriteTarget;
pub use table::Table;
pub use times::{Housekeeper, Times, now as times_now};
pub use writer_slot::WriterSlot;

use crate::activity_log::{Aspect, DirtySet, RegionKey};
use crate::id::{ObjectId, Timestamp};
use crate::image_copy::ImageTrackers;
use crate::io::page_cache;
use crate::os::inode_flags;
use crate::os::sys::{self, Sys};
use crate::parallel::map_overlapped;
use parking_lot::RwLock;
use rustc_hash::FxHashSet;
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{AtFlags, Stat};
use rustix::io::Errno;
use std::ffi::CStr;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;

/// The name of the metadata directory, which holds the replica's identity file (generation and sync
/// state), the activity log and conflict copies.
///
/// It is in the root of the backing directory and is never visible through the mount.
pub const META_DIR: &str = ".understudy";

/// The name of the work area of restores, in the root of each directory. It is replicated, but the
/// mount and backups omit it from listings.
pub const RESTORE_DIR: &str = ".understudy-restore";

/// All objects of one replica on this node.
pub struct Objects {
    root: Arc<OwnedFd>,
    /// Maps IDs to file handles and inode numbers.
    pub table: Table,
    /// The per-object locks.
    pub locks: Locks,
    /// Modification times that have been assigned but not yet written.
    pub times: Times,
    /// The file names seen so far that are excluded from replication.
    pub excluded_names: ExcludedNames,
    /// True if some names are excluded from replication, so that a directory may still hold such
    /// entries on this node when the primary removes it.
    pub has_leftovers: AtomicBool,
    descriptors: fd_cache::DescriptorCache,
    unnamed: unnamed::Unnamed,
    /// The pre-resync snapshot, while this node has one.
    snapshot: WriterSlot,
    /// The open segment, while this node has recovery points or a backup is running.
    pub points: Arc<WriterSlot>,
    ctime_checks: ctime_check::CtimeChecks,
    /// Set if the replica is a block volume.
    volume: RwLock<Option<image::VolumeLayout>>,
    /// The conflict copies that need the blocks of the image before they are overwritten.
    pub image_trackers: ImageTrackers,
    pub disk_errors: Arc<DiskErrorLog>,
    padding: rewrite::Padding,
    /// The holes that may have pages in the cache of the FUSE mount.
    pub cached_zeros: CachedZeros,
}

impl Objects {
    /// Creates an in-memory object table that contains only the root.
    ///
    /// `root` is a readable descriptor of the backing directory on the private mount.
    pub fn new(root: OwnedFd) -> Sys<Objects> {
        let stat = rustix::fs::fstat(&root)?;
        let handle = sys::name_to_handle(root.as_fd(), c"")?;
        Ok(Objects::with_table(
            root,
            Table::new(stat.st_dev),
            Entry::new(handle, &stat, ObjectId::ROOT),
        ))
    }

    /// Opens the persistent object table in `meta_dir`, which only one engine at a time can have
    /// open. An unreadable table is recreated.
    pub fn open(root: OwnedFd, meta_dir: impl AsFd) -> io::Result<Objects> {
        let stat = rustix::fs::fstat(&root)?;
        let handle = sys::name_to_handle(root.as_fd(), c"")?;
        let (store, meta) = store::Store::open(&meta_dir, &handle)?;
        let objects = Objects::with_table(
            root,
            Table::with_store(stat.st_dev, store, meta)?,
            Entry::new(handle, &stat, ObjectId::ROOT),
        );
        if let Err(err) = rewrite::recover(objects.root(), meta_dir.as_fd()) {
            tracing::error!(%err, "failed to undo an interrupted repair of a bad sector");
            objects.record_if_damage("a write", sys::to_errno(&err));
        }
        *objects.volume.write() = image::load_provisioning(meta_dir).map(image::VolumeLayout::from);
        Ok(objects)
    }

    /// Limits the descriptor cache to an equal share of the process's open file limit.
    /// `directories` is the number of replicated directories in the process.
    #[must_use]
    pub fn with_share_of_open_file_limit(mut self, directories: usize) -> Objects {
        self.descriptors.divide_open_file_limit(directories);
        self
    }

    /// Returns the maximum number of cached descriptors. At least as many remain for other uses.
    pub fn descriptor_limit(&self) -> usize {
        self.descriptors.limit
    }

    fn with_table(root: OwnedFd, table: Table, entry: Entry) -> Objects {
        table.insert(ObjectId::ROOT, entry);
        Objects {
            disk_errors: Arc::new(DiskErrorLog::new(root.as_fd())),
            padding: Default::default(),
            cached_zeros: CachedZeros::new(&root),
            root: Arc::new(root),
            table,
            locks: Locks::default(),
            times: Times::default(),
            excluded_names: ExcludedNames::default(),
            has_leftovers: AtomicBool::new(false),
            descriptors: fd_cache::DescriptorCache::default(),
            unnamed: Default::default(),
            snapshot: WriterSlot::default(),
            points: Arc::default(),
            ctime_checks: Default::default(),
            volume: RwLock::default(),
            image_trackers: ImageTrackers::default(),
        }
    }

    /// Returns the objects whose IDs are above `floor`, and the regions of the directory entries
    /// that lead to them. A node that has no ID for such an object can find it only by its name.
    pub fn list_objects_above(
        &self,
        floor: ObjectId,
    ) -> (Vec<(ObjectId, Kind)>, FxHashSet<RegionKey>) {
        let objects = self
            .table
            .objects_in_range(ObjectId(floor.0 + 1), ObjectId(u64::MAX));
        let entries = objects
            .iter()
            .filter_map(|(id, _)| self.table.with_entry(*id, |entry| entry.parent))
            .map(|parent| RegionKey::for_object(Aspect::Entries, parent))
            .collect();
        (objects, entries)
    }

    /// Forgets all objects with IDs above `floor`, except the root, and closes their descriptors.
    /// They must not be in use.
    pub fn forget_ids_above(&self, floor: ObjectId) -> io::Result<()> {
        let floor = floor.max(ObjectId::ROOT);
        self.write_pending_mtimes(0);
        self.descriptors.clear();
        self.table.remove_ids_above(floor)
    }

    /// Like [`Objects::forget_ids_above`], but forgets all objects if that fails, as on a full
    /// disk. The resync, and any conflict copy, must then cover all files.
    pub fn forget_at_least_ids_above(&self, floor: ObjectId) -> io::Result<()> {
        self.forget_ids_above(floor).or_else(|err| {
            tracing::warn!(
                %err,
                "failed to update the object table, so it is emptied, and the resync compares all \
                 files"
            );
            self.clear()
        })
    }

    /// Forgets all objects except the root. They must not be in use.
    pub fn clear(&self) -> io::Result<()> {
        self.write_pending_mtimes(0);
        self.descriptors.clear();
        self.table.clear()
    }

    /// Returns a readable descriptor of the root directory.
    pub fn root(&self) -> BorrowedFd<'_> {
        self.root.as_fd()
    }

    fn open_object(&self, id: ObjectId, entry: &Entry) -> Sys<OpenObject> {
        let object = |fd, writable| {
            OpenObject::new(
                id,
                entry.kind,
                self.configure_readahead(entry.kind, fd),
                writable,
            )
        };
        credentials::switch_to_root();
        let open = |flags| {
            sys::open_by_handle(
                self.root.as_fd(),
                &entry.handle,
                flags | libc::O_NOFOLLOW | libc::O_NONBLOCK,
            )
        };
        match entry.kind {
            Kind::File => match open(libc::O_RDWR) {
                Ok(fd) => Ok(object(fd, Ok(()))),
                // An append-only inode can be opened for writing only with `O_APPEND`, and an
                // immutable one not at all.
                Err(err @ (Errno::PERM | Errno::ROFS | Errno::ACCESS)) => {
                    match open(libc::O_RDWR | libc::O_APPEND) {
                        Ok(fd) => Ok(object(fd, Ok(())).into_append_only()),
                        Err(_) => Ok(object(open(libc::O_RDONLY)?, Err(err))),
                    }
                }
                Err(err) => Err(err),
            },
            Kind::Directory => Ok(object(open(libc::O_RDONLY | libc::O_DIRECTORY)?, Ok(()))),
            _ => Ok(object(open(libc::O_PATH)?, Err(Errno::PERM))),
        }
    }

    /// Returns the cached descriptor of `id`, opening the object by handle if necessary.
    ///
    /// Fails with `ESTALE` if the object no longer exists.
    pub fn get_or_open(&self, id: ObjectId) -> Sys<Arc<OpenObject>> {
        if let Some(object) = self.descriptors.get(id) {
            if object.is_flushable() {
                return Ok(object);
            }
            credentials::switch_to_root();
            match self.descriptors.open_unlinked_file(object) {
                // The unlinked object (orphan) has meanwhile been given a name again, or been
                // released.
                Err(Errno::STALE) => {}
                other => return other,
            }
        }
        loop {
            let entry = self.table.get(id).ok_or(Errno::STALE)?;
            let object = self.open_object(id, &entry)?;
            // Another thread may have closed the object meanwhile because its permitted access mode
            // changed. In that case, open it again.
            if let Some(object) = self.descriptors.insert(object, || {
                self.table.with_entry(id, |now| now.close_count) == Some(entry.close_count)
            }) {
                return Ok(object);
            }
        }
    }

    /// Like [`Objects::get_or_open`], but returns `None` instead of accessing the disk.
    pub fn get_if_open(&self, id: ObjectId) -> Option<Arc<OpenObject>> {
        self.descriptors
            .get(id)
            .filter(|object| object.is_flushable())
    }

    /// Caches the descriptor of a newly created object. A file must be open for reading and
    /// writing.
    pub fn cache_new_descriptor(&self, id: ObjectId, kind: Kind, fd: OwnedFd) -> Arc<OpenObject> {
        let fd = self.configure_readahead(kind, fd);
        self.descriptors
            .insert(OpenObject::new(id, kind, fd, Ok(())), || true)
            .expect("an unconditional insert into the descriptor cache should succeed")
    }

    /// Invalidates the cached permission bits of `id`. Call it before they change.
    pub fn invalidate_cached_mode(&self, id: ObjectId) {
        if let Some(object) = self.descriptors.get(id) {
            object.invalidate_cached_mode();
        }
    }

    /// Drops the cached descriptor of `id`, so that the next use reopens the object.
    pub fn close_cached_descriptor(&self, id: ObjectId) {
        self.table.record_descriptor_close(id);
        self.descriptors.remove(id);
    }

    /// Returns the objects in the table that lie in one of the regions of `dirty`. An object may
    /// occur more than once.
    pub fn list_dirty_objects(&self, dirty: &DirtySet) -> impl Iterator<Item = (ObjectId, Kind)> {
        self.list_dirty_objects_with_change_kind(dirty)
            .map(|(id, kind, _)| (id, kind))
    }

    /// Like [`Objects::list_dirty_objects`], with the aspect (content, directory entries or
    /// attributes) that is dirty. A dirty region can span a range of IDs, so an object may be
    /// listed with an aspect that it does not have, such as a file with directory entries.
    pub fn list_dirty_objects_with_change_kind(
        &self,
        dirty: &DirtySet,
    ) -> impl Iterator<Item = (ObjectId, Kind, Aspect)> {
        let above_floor = (ObjectId(dirty.id_high_water.0 + 1), ObjectId(u64::MAX));
        let mut ranges: Vec<_> = dirty
            .keys()
            .map(|key| (key.object_id_range(), key.aspect()))
            .chain(Aspect::ALL.map(|aspect| (above_floor, aspect)))
            .collect();
        ranges.sort_unstable_by_key(|(range, aspect)| (*range, *aspect as u8));
        ranges.dedup();
        ranges.into_iter().flat_map(|((first, last), aspect)| {
            let known = self.table.objects_in_range(first, last).into_iter();
            known.map(move |(id, kind)| (id, kind, aspect))
        })
    }

    /// Returns a descriptor of the object that is suitable for metadata operations only.
    pub fn open_for_metadata(&self, id: ObjectId) -> Sys<Arc<OpenObject>> {
        if let Some(object) = self.descriptors.get(id) {
            return Ok(object);
        }
        let entry = self.table.get(id).ok_or(Errno::STALE)?;
        credentials::switch_to_root();
        let fd = sys::open_by_handle(
            self.root.as_fd(),
            &entry.handle,
            libc::O_PATH | libc::O_NOFOLLOW,
        )?;
        // Not cached, so that a walk over millions of files does not evict the application's
        // descriptors.
        Ok(Arc::new(OpenObject::new(
            id,
            entry.kind,
            fd,
            Err(Errno::BADF),
        )))
    }

    /// Opens the object for reading without adding it to the descriptor cache. Intended for walks
    /// over many objects.
    pub fn open_for_reading(&self, id: ObjectId) -> Sys<Arc<OpenObject>> {
        if let Some(object) = self
            .descriptors
            .get(id)
            .filter(|object| object.is_flushable())
        {
            return Ok(object);
        }
        let entry = self.table.get(id).ok_or(Errno::STALE)?;
        let flags = match entry.kind {
            Kind::File => libc::O_RDONLY | libc::O_NONBLOCK,
            Kind::Directory => libc::O_RDONLY | libc::O_DIRECTORY,
            _ => libc::O_PATH,
        };
        credentials::switch_to_root();
        let fd = sys::open_by_handle(self.root.as_fd(), &entry.handle, flags | libc::O_NOFOLLOW)?;
        Ok(Arc::new(OpenObject::new(
            id,
            entry.kind,
            self.configure_readahead(entry.kind, fd),
            Err(Errno::PERM),
        )))
    }

    /// Starts reading the data in `ranges`, each of which is an object, a start and an exclusive
    /// end. The inodes are read concurrently. Errors are left to the reads that follow.
    pub fn prefetch(&self, ranges: &[(ObjectId, u64, u64)]) {
        self.visit_ranges(ranges, |file, range| page_cache::prefetch_data(file, range));
    }

    /// Like [`Objects::prefetch`], and waits for the data.
    pub fn load(&self, ranges: &[(ObjectId, u64, u64)]) {
        self.prefetch(ranges);
        self.visit_ranges(ranges, |file, range| page_cache::wait_for_data(file, range));
    }

    fn visit_ranges(
        &self,
        ranges: &[(ObjectId, u64, u64)],
        visit: impl Fn(&OpenObject, Range<u64>) + Sync,
    ) {
        let by_object: Vec<_> = ranges.chunk_by(|a, b| a.0 == b.0).collect();
        map_overlapped(&by_object, |ranges| {
            if let Ok(file) = self.open_for_reading(ranges[0].0)
                && file.kind == Kind::File
            {
                for (_, from, to) in *ranges {
                    visit(&file, *from..*to);
                }
            }
        });
    }

    /// Reads the inodes of `ids` concurrently, for a caller that will then open them one
    /// after another.
    pub fn load_inodes(&self, ids: &[ObjectId]) {
        map_overlapped(ids, |id| drop(self.open_for_metadata(*id)));
    }

    /// Returns the attributes that applications must see, including a pending modification time.
    pub fn stat(&self, id: ObjectId) -> Sys<Stat> {
        let object = self.open_for_metadata(id)?;
        let mut stat = rustix::fs::statat(&*object, c"", AtFlags::EMPTY_PATH)?;
        self.convert_backing_stat_to_fuse_stat(id, &mut stat);
        Ok(stat)
    }

    /// Converts on-disk attributes into those that applications see. It applies a pending
    /// modification time and excludes the metadata directory from the root's link count.
    pub fn convert_backing_stat_to_fuse_stat(&self, id: ObjectId, stat: &mut Stat) {
        self.times.apply_pending_mtime(id, stat);
        self.remove_padding(id, stat);
        self.cached_zeros.adjust_block_count(id, stat);
        // A deleted file may have a link in the metadata directory.
        if self.unnamed.contains(id) || stat.st_nlink > 0 && self.descriptors.is_orphan(id) {
            stat.st_nlink = 0;
        }
        if id == ObjectId::ROOT && stat.st_nlink > 2 {
            credentials::switch_to_root();
            let meta_dir = rustix::fs::statat(&*self.root, META_DIR, AtFlags::SYMLINK_NOFOLLOW);
            if meta_dir.is_ok_and(|stat| Kind::from_mode(stat.st_mode) == Kind::Directory) {
                stat.st_nlink -= 1;
            }
        }
    }

    /// Returns the ID of the entry `name` in `dir`, whose attributes are `stat`. Assigns an ID if
    /// the object has none yet.
    pub fn find_or_assign_id(
        &self,
        dir: BorrowedFd<'_>,
        parent: ObjectId,
        name: &CStr,
        stat: &Stat,
    ) -> Sys<ObjectId> {
        self.find_or_assign_id_with_hook(dir, parent, name, stat, || Ok(false))
    }

    /// Like [`Self::find_or_assign_id`], but calls `before` before a newly assigned ID becomes
    /// visible to other threads. `before` returns true if the object is excluded.
    pub fn find_or_assign_id_with_hook(
        &self,
        dir: BorrowedFd<'_>,
        parent: ObjectId,
        name: &CStr,
        stat: &Stat,
        before: impl Fn() -> Sys<bool>,
    ) -> Sys<ObjectId> {
        loop {
            let evictions = self.table.eviction_pass_count();
            if let Some(id) = self.find_id(dir, parent, name, stat)? {
                return Ok(id);
            }
            let handle = sys::name_to_handle(dir, name)?;
            let local = before()?;
            if let Some(id) = self.table.insert_discovered_object(
                Entry {
                    local,
                    ..Entry::new(handle, stat, parent)
                },
                evictions,
            )? {
                return Ok(id);
            }
        }
    }

    /// Returns the ID of the entry `name` in `dir`, whose attributes are `stat`, or `None` if it
    /// has no ID. An empty name refers to `dir` itself.
    ///
    /// An inode number found only in the on-disk table is verified by file handle, because a crash
    /// may have lost the object's removal and the number may have been reused.
    pub fn find_id(
        &self,
        dir: BorrowedFd<'_>,
        parent: ObjectId,
        name: &CStr,
        stat: &Stat,
    ) -> Sys<Option<ObjectId>> {
        if stat.st_dev != self.table.device() {
            return Err(Errno::XDEV);
        }
        let Some(id) = self.table.find_by_inode(stat.st_ino) else {
            return Ok(None);
        };
        if self.table.with_entry(id, |entry| entry.verified) == Some(true) {
            return Ok(Some(id));
        }
        if self
            .table
            .verify_and_update_file_handle(id, &sys::name_to_handle(dir, name)?, parent)
        {
            return Ok(Some(id));
        }
        // If the name now refers to another inode, the handle mismatch proves nothing about this
        // object.
        if rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW | AtFlags::EMPTY_PATH)?.st_ino
            != stat.st_ino
        {
            return Err(Errno::NOENT);
        }
        tracing::debug!(
            %id,
            inode = stat.st_ino,
            "removing a stale entry from the object table: its file was deleted before a crash"
        );
        self.record_removal(id, stat.st_ino);
        Ok(None)
    }

    /// Sets up the directory in `meta_dir` that holds unlinked files when descriptors are scarce.
    pub fn init_unlinked_files_dir(&self, meta_dir: impl AsFd) -> Sys<()> {
        self.unnamed.initialize(meta_dir)
    }

    /// Empties the secondary's staging directory, which holds files that receive their name later,
    /// and registers it as [`ObjectId::STAGING`]. Called before and after each session.
    pub fn reset_staging_dir(&self) -> Sys<()> {
        let Some(dir) = self
            .unnamed
            .clear_and_get_staging_dir(|id, inode| self.forget_removed_staging_file(id, inode))?
        else {
            return Ok(());
        };
        let stat = rustix::fs::fstat(dir)?;
        let handle = sys::name_to_handle(dir, c"")?;
        self.table.insert(
            ObjectId::STAGING,
            Entry {
                local: true,
                ..Entry::new(handle, &stat, ObjectId::ROOT)
            },
        );
        Ok(())
    }

    /// Forgets a file that is being removed from the secondary's staging directory. Otherwise its
    /// cached descriptor would keep its disk space allocated.
    fn forget_removed_staging_file(&self, id: ObjectId, inode: u64) {
        if self.table.with_entry(id, |entry| entry.inode) == Some(inode) {
            self.record_removal(id, inode);
        }
    }

    /// Removes a directory that the primary removed but that is not empty on this node.
    ///
    /// The remaining entries are local files that are excluded from replication, and are removed
    /// with it. Fails with `ENOTEMPTY` if no exclusions are configured, because the trees have then
    /// diverged.
    pub fn remove_dir_with_excluded_entries(&self, dir: impl AsFd, name: &CStr) -> Sys<()> {
        if !self.has_leftovers.load(SeqCst) {
            return Err(Errno::NOTEMPTY);
        }
        // A file may have been replicated at the time of a point.
        if self.points.is_set() {
            self.save_before_tree_removal(trees::open_directory(&dir, name)?.as_fd(), &[])?;
        }
        self.unnamed.remove_in_background(dir, name)
    }

    /// If descriptors are scarce, links a file into the metadata directory, which keeps it alive
    /// without an open descriptor. Call it before the file's last name is removed.
    ///
    /// # Errors
    /// `ENFILE` if there is neither space for a link nor a descriptor to spare.
    pub fn pin_inode_with_hard_link_if_low_on_fds(&self, id: ObjectId, pin: impl AsFd) -> Sys<()> {
        if self.descriptors.has_many_unlinked_open_files()
            && let Err(err) = self.unnamed.add_link(id, pin)
        {
            if self.descriptors.is_full_of_orphans() {
                return Err(Errno::NFILE);
            }
            // A full disk must not prevent an unlink. An open descriptor pins the file instead.
            tracing::debug!(
                %id,
                %err,
                "failed to hard-link a deleted but open file into .understudy; a file descriptor \
                 keeps it open instead"
            );
        }
        Ok(())
    }

    /// Undoes [`Self::pin_inode_with_hard_link_if_low_on_fds`] after the unlink has failed.
    pub fn unpin_inode_after_failed_unlink(&self, id: ObjectId) {
        self.unnamed.remove_link(id);
    }

    /// Records that the last name of `id` was removed. `pin` keeps the inode reachable until
    /// [`Objects::release_if_unlinked`].
    pub fn mark_orphan(&self, id: ObjectId, inode: u64, pin: OwnedFd) {
        self.table.record_last_unlink(inode, id);
        let kind = self.table.get(id).map_or(Kind::File, |entry| entry.kind);
        if kind == Kind::Directory && self.descriptors.has_many_unlinked_open_files() {
            // A directory cannot be linked. It is empty, so its users lose only its attributes.
            self.unnamed.register(id);
        } else if !self.unnamed.contains(id) {
            self.descriptors.keep_unlinked_file_open(id, pin, kind);
        }
        self.times.take_pending_mtime(id);
    }

    /// Registers a file created with `O_TMPFILE` in `parent` as an orphan. Returns its new ID and
    /// its attributes.
    pub fn register_tmpfile(&self, parent: ObjectId, file: OwnedFd) -> Sys<(ObjectId, Stat)> {
        let stat = rustix::fs::fstat(&file)?;
        let id = self.table.insert_with_new_id(Entry {
            unlinked: true,
            ..Entry::new(sys::name_to_handle(file.as_fd(), c"")?, &stat, parent)
        })?;
        credentials::switch_to_root();
        self.record_created(stat.st_ino);
        self.pin_inode_with_hard_link_if_low_on_fds(id, &file)
            .inspect_err(|_| self.record_removal(id, stat.st_ino))?;
        self.mark_orphan(id, stat.st_ino, file);
        Ok((id, stat))
    }

    /// Runs `link`, which gives an orphan a name in `parent`, and turns the orphan into an ordinary
    /// object if it succeeds. The caller holds the object's lock.
    pub fn link_orphan(
        &self,
        id: ObjectId,
        parent: ObjectId,
        is_excluded: bool,
        link: impl FnMut() -> Sys<()>,
    ) -> Sys<()> {
        let inode = self
            .table
            .with_entry(id, |entry| entry.inode)
            .ok_or(Errno::STALE)?;
        // Register the inode number before linking. Otherwise a thread that finds the new name
        // first would assign a second ID.
        self.table.restore_inode_mapping(inode, id);
        self.retry_on_no_space(link)
            .inspect_err(|_| self.table.record_last_unlink(inode, id))?;
        if is_excluded {
            self.table.mark_excluded(id);
        }
        self.table
            .update(id, |entry| (entry.unlinked, entry.parent) = (false, parent));
        self.descriptors.release_unlinked_open_file(id);
        self.unnamed.remove_link(id);
        Ok(())
    }

    /// Runs `operation`, retrying on `ENOSPC` or `EDQUOT` while a recently unlinked file or the
    /// recovery points may still free space.
    pub fn retry_on_no_space<T>(&self, mut operation: impl FnMut() -> Sys<T>) -> Sys<T> {
        let mut deadline = None;
        loop {
            // Check before running the operation: if space is freed while it runs, it must be
            // retried.
            let may_free_space = self.descriptors.is_unlinked_file_about_to_close();
            match operation() {
                Err(Errno::NOSPC | Errno::DQUOT) if may_free_space => {
                    std::thread::sleep(std::time::Duration::from_millis(1))
                }
                Err(err @ (Errno::NOSPC | Errno::DQUOT)) => {
                    if !self.free_space_of_points(&mut deadline) {
                        return Err(err);
                    }
                }
                other => return other,
            }
        }
    }

    /// Returns true if the object no longer has a name.
    pub fn is_orphan(&self, id: ObjectId) -> bool {
        self.descriptors.is_orphan(id) || self.unnamed.contains(id)
    }

    /// Increments the kernel's lookup count for the object.
    pub fn increment_lookup_count(&self, id: ObjectId) {
        self.table.update(id, |entry| entry.lookups += 1);
    }

    /// Decrements the kernel's lookup count by `lookups`.
    ///
    /// Counting is necessary because an earlier FORGET may be read after a later lookup and unlink.
    /// An orphan is released only when the count reaches zero.
    pub fn decrement_lookup_count(&self, id: ObjectId, lookups: u64) {
        let mut remaining = 0;
        self.table.update(id, |entry| {
            entry.lookups = entry.lookups.saturating_sub(lookups);
            entry.has_cached_pages &= entry.lookups > 0;
            remaining = entry.lookups;
        });
        if remaining == 0 {
            let has_cached_pages = || self.table.with_entry(id, |entry| entry.has_cached_pages);
            self.cached_zeros
                .forget(id, || has_cached_pages() != Some(true));
            self.release_if_unlinked(id);
        }
    }

    /// Releases `id` if it is an orphan (an object without a name). Call it once the object is no
    /// longer referenced.
    pub fn release_if_unlinked(&self, id: ObjectId) {
        if self.descriptors.release_unlinked_open_file(id) || self.close_and_unlink_pinned_inode(id)
        {
            self.table.remove(id);
            // Another thread may have opened the object by handle and cached the descriptor while
            // it was being unlinked. With the table entry removed, that cannot happen again.
            self.descriptors.remove(id);
        }
    }

    fn close_and_unlink_pinned_inode(&self, id: ObjectId) -> bool {
        if !self.unnamed.contains(id) {
            return false;
        }
        self.descriptors.remove(id);
        credentials::switch_to_root();
        self.unnamed.remove_link(id)
    }

    /// Drops all state of an object that no longer exists on this node. On the secondary, this
    /// happens when its last name is removed.
    pub fn record_removal(&self, id: ObjectId, inode: u64) {
        self.table.record_last_unlink(inode, id);
        self.table.remove(id);
        self.descriptors.remove(id);
        self.times.take_pending_mtime(id);
    }

    /// Takes the object's lock and writes its pending modification time, if any.
    pub fn write_mtime(&self, id: ObjectId) -> Sys<()> {
        let _guard = self.locks.lock_for_flush(id);
        self.write_mtime_locked(id)
    }

    /// Like [`Self::write_mtime`], for a caller that holds the object's lock.
    pub fn write_mtime_locked(&self, id: ObjectId) -> Sys<()> {
        let Some(stamp) = self.times.take_pending_mtime(id) else {
            return Ok(());
        };
        let object = self.open_for_metadata(id)?;
        // The kernel has usually set the same modification time already, within the same clock
        // tick. Writing it again would only change ctime.
        let stat = rustix::fs::statat(&*object, c"", AtFlags::EMPTY_PATH)?;
        if mtime(&stat) == stamp {
            return Ok(());
        }
        match set_mtime(object.as_fd(), stamp) {
            // Append-only objects can be modified but reject `utimensat`.
            Err(Errno::PERM) => {
                let object = self.get_or_open(id)?;
                // No check for out-of-band modifications is needed: it already ran for the change
                // that set this modification time.
                self.with_snapshot(|writer| writer.save_attributes(object.as_fd()))?;
                inode_flags::with_immutable_and_append_cleared(&object, || {
                    set_mtime(object.as_fd(), stamp)
                })
            }
            other => other,
        }
    }

    /// Writes the pending modification times that are older than `age_ms` and returns their number.
    /// A time that cannot be written is dropped.
    pub fn write_pending_mtimes(&self, age_ms: u64) -> usize {
        let _guard = self.times.pause_mtime_writeback();
        let old = self.times.objects_with_mtime_pending_for(age_ms);
        let written = old.len();
        for id in old {
            if let Err(err) = self.write_mtime(id)
                && err != Errno::STALE
            {
                tracing::debug!(%id, %err, "failed to set the modification time of a file");
            }
        }
        written
    }
}

/// Sets the modification time and leaves the access time unchanged.
pub fn set_mtime(fd: BorrowedFd<'_>, stamp: Timestamp) -> Sys<()> {
    use rustix::fs::{Timespec, Timestamps, UTIME_OMIT};
    let omit = Timespec {
        tv_sec: 0,
        tv_nsec: UTIME_OMIT as _,
    };
    let times = Timestamps {
        last_access: omit,
        last_modification: Timespec {
            tv_sec: stamp.sec,
            tv_nsec: stamp.nsec as _,
        },
    };
    credentials::switch_to_root();
    rustix::fs::utimensat(fd, c"", &times, AtFlags::EMPTY_PATH)
}

/// Returns the modification time in `stat`.
pub fn mtime(stat: &Stat) -> Timestamp {
    Timestamp {
        sec: stat.st_mtime,
        nsec: stat.st_mtime_nsec as u32,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: an orphan added while the last other orphan was being forgotten was
    /// overlooked and stayed open forever.
    #[test]
    fn unlinked_file_is_not_leaked_while_another_is_released() {
        let temp = tempfile::tempdir().unwrap();
        let flags = rustix::fs::OFlags::RDONLY | rustix::fs::OFlags::DIRECTORY;
        let root = || rustix::fs::open(temp.path(), flags, rustix::fs::Mode::empty()).unwrap();
        let objects = Objects::new(root()).unwrap();
        let pin = root();
        std::thread::scope(|threads| {
            for first in [1_000, 1_000_000] {
                let (objects, pin) = (&objects, &pin);
                threads.spawn(move || {
                    for id in (first..first + 20_000).map(ObjectId) {
                        objects.descriptors.keep_unlinked_file_open(
                            id,
                            pin.try_clone().unwrap(),
                            Kind::File,
                        );
                        assert!(
                            objects.descriptors.release_unlinked_open_file(id),
                            "{id} was not forgotten"
                        );
                    }
                });
            }
        });
    }

    /// Regression test from the power-cut tests: a directory reused the inode number of one whose
    /// removal was lost in a crash. When it was identified by descriptor instead of by name, it was
    /// reported as missing, and a resync skipped its entries.
    #[test]
    fn lookup_by_descriptor_finds_directory_with_reused_inode_number() {
        let temp = tempfile::tempdir().unwrap();
        std::fs::create_dir(temp.path().join("dir")).unwrap();
        let flags = rustix::fs::OFlags::RDONLY | rustix::fs::OFlags::DIRECTORY;
        let open = |path: std::path::PathBuf| {
            rustix::fs::open(path, flags, rustix::fs::Mode::empty()).unwrap()
        };
        let objects = Objects::new(open(temp.path().into())).unwrap();
        let dir = open(temp.path().join("dir"));
        let stat = rustix::fs::fstat(&dir).unwrap();
        let lost = ObjectId(100);
        let handle = objects.table.get(ObjectId::ROOT).unwrap().handle;
        objects.table.insert(
            lost,
            Entry::from_stored(handle, stat.st_ino, Kind::Directory, ObjectId::ROOT),
        );
        let id = objects
            .find_or_assign_id(dir.as_fd(), ObjectId::ROOT, c"", &stat)
            .unwrap();
        assert!(id != lost && objects.table.get(lost).is_none());
    }

    #[test]
    fn descriptor_invalidated_while_opening_is_not_cached() {
        testbed::require_root();
        let temp = tempfile::tempdir().unwrap();
        std::fs::write(temp.path().join("file"), "").unwrap();
        let flags = rustix::fs::OFlags::RDONLY | rustix::fs::OFlags::DIRECTORY;
        let objects =
            Objects::new(rustix::fs::open(temp.path(), flags, rustix::fs::Mode::empty()).unwrap())
                .unwrap();
        let stat = rustix::fs::statat(objects.root(), c"file", AtFlags::empty()).unwrap();
        let id = objects
            .find_or_assign_id(objects.root(), ObjectId::ROOT, c"file", &stat)
            .unwrap();
        // Repeat the steps of `get_or_open`, with a close by another thread between opening and
        // caching.
        let entry = objects.table.get(id).unwrap();
        let opened = objects.open_object(id, &entry).unwrap();
        objects.close_cached_descriptor(id);
        assert!(
            objects
                .descriptors
                .insert(opened, || objects
                    .table
                    .with_entry(id, |now| now.close_count)
                    == Some(entry.close_count))
                .is_none()
        );
        assert!(objects.get_or_open(id).is_ok());
    }
}
