//! The cache of open file descriptors.
//!
//! Each object has one descriptor, however often applications open it, and the total number is
//! bounded. Orphans (objects without a name) are pinned and never evicted, because only an open
//! descriptor keeps them alive.

use super::Kind;
use super::flush_state::{FlushErrors, FlushHistory};
use crate::id::ObjectId;
use crate::io::direct::DirectDescriptor;
use crate::io::pattern::AccessPattern;
use crate::limits::{OPEN_OBJECTS, ORPHAN_FORGET_DELAY};
use crate::os::sys::{self, Sys};
use parking_lot::{Mutex, RwLock};
use rustc_hash::FxHashMap;
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{AtFlags, IFlags, StatxFlags, ioctl_getflags, statx};
use rustix::io::Errno;
use std::collections::VecDeque;
use std::ffi::OsString;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Instant;

const SHARDS: usize = 64;

/// A directory entry as returned by getdents(2).
#[derive(Clone, Debug)]
pub struct DirEntry {
    pub name: OsString,
    /// The inode number on the backing file system.
    pub inode: u64,
    /// The directory offset of the next entry.
    pub next_offset: u64,
}

/// An object with an open descriptor.
pub struct OpenObject {
    /// The object's ID.
    pub id: ObjectId,
    /// The file type.
    pub kind: Kind,
    fd: OwnedFd,
    writable: Result<(), Errno>,
    recently_used: AtomicBool,
    append_only: bool,
    known_no_set_id: AtomicBool,
    known_no_sync_flag: AtomicBool,
    direct_io_alignment: OnceLock<u32>,
    /// `None` if the file is an image that cannot use direct I/O.
    pub(super) direct: OnceLock<Option<DirectDescriptor>>,
    pub flush_errors: FlushErrors,
    /// A leaf lock.
    pub flush_history: Mutex<FlushHistory>,
    /// A leaf lock.
    pub(crate) pattern: Mutex<AccessPattern>,
    /// Held while a thread starts writeback, so that a congested disk blocks only one.
    writeback: Mutex<()>,
    /// Serialises directory reads, which share the position of the descriptor.
    pub position: Mutex<ReaddirCursor>,
}

/// The position of a directory's shared descriptor, and the entries that were read but did not fit
/// into the last reply.
#[derive(Default)]
pub struct ReaddirCursor {
    position: Option<u64>,
    buffered_from: u64,
    buffered: VecDeque<DirEntry>,
}

impl ReaddirCursor {
    /// Removes and returns the buffered entries if they follow `offset`.
    pub fn take_buffered(&mut self, offset: u64) -> Option<VecDeque<DirEntry>> {
        (!self.buffered.is_empty() && self.buffered_from == offset && offset != 0)
            .then(|| std::mem::take(&mut self.buffered))
    }

    /// Returns the descriptor's position, or `None` if it is unknown.
    pub fn position(&self) -> Option<u64> {
        self.position
    }

    /// Records that the descriptor is positioned at `offset`.
    pub fn set_position(&mut self, offset: u64) {
        self.position = Some(offset);
    }

    /// Buffers entries that did not fit into a reply. They follow `offset`.
    pub fn buffer_entries(&mut self, offset: u64, buffered: VecDeque<DirEntry>) {
        (self.buffered_from, self.buffered) = (offset, buffered);
    }

    /// Marks the read position of the directory descriptor as unknown.
    pub fn invalidate_position(&mut self) {
        self.position = None;
    }

    /// Discards the buffered directory entries and marks the read position as unknown.
    pub fn clear(&mut self) {
        self.position = None;
        self.buffered.clear();
    }
}

impl OpenObject {
    pub(super) fn new(
        id: ObjectId,
        kind: Kind,
        fd: OwnedFd,
        writable: Result<(), Errno>,
    ) -> OpenObject {
        OpenObject {
            id,
            kind,
            fd,
            writable,
            recently_used: AtomicBool::new(true),
            append_only: false,
            known_no_set_id: AtomicBool::new(false),
            known_no_sync_flag: AtomicBool::new(false),
            direct_io_alignment: OnceLock::new(),
            direct: OnceLock::new(),
            flush_errors: FlushErrors::default(),
            flush_history: Mutex::default(),
            pattern: Mutex::default(),
            writeback: Mutex::default(),
            position: Mutex::default(),
        }
    }

    /// Marks the inode as append-only.
    pub(super) fn into_append_only(mut self) -> OpenObject {
        self.append_only = true;
        self
    }

    /// Returns true if the inode is append-only. Its descriptor then writes at the end, regardless
    /// of the offset.
    pub fn is_append_only(&self) -> bool {
        self.append_only
    }

    /// Returns true if the file has set-ID bits, which a write by most callers clears.
    ///
    /// A negative result is cached. The caller must hold the object's lock, and code that changes
    /// the mode must call [`OpenObject::invalidate_cached_mode`].
    pub fn has_set_id_bits(&self) -> bool {
        if self.known_no_set_id.load(Ordering::Relaxed) {
            return false;
        }
        let has = rustix::fs::fstat(&self.fd).map_or(true, |stat| stat.st_mode & 0o6000 != 0);
        self.known_no_set_id.store(!has, Ordering::Relaxed);
        has
    }

    /// Invalidates the cached result of `has_set_id_bits`. Call it before changing the mode.
    pub fn invalidate_cached_mode(&self) {
        self.known_no_set_id.store(false, Ordering::Relaxed);
    }

    /// Returns true if the inode has the flag for synchronous updates (`chattr +S`).
    ///
    /// A negative result is cached. The caller must hold the object's lock, and code that changes
    /// the flags must call [`OpenObject::invalidate_cached_flags`].
    pub fn has_sync_flag(&self) -> bool {
        if self.known_no_sync_flag.load(Ordering::Relaxed) {
            return false;
        }
        let has = ioctl_getflags(&self.fd).is_ok_and(|flags| flags.contains(IFlags::SYNC));
        self.known_no_sync_flag.store(!has, Ordering::Relaxed);
        has
    }

    /// Invalidates the cached result of `has_sync_flag`.
    pub fn invalidate_cached_flags(&self) {
        self.known_no_sync_flag.store(false, Ordering::Relaxed);
    }

    /// Returns true if the backing file system would reject direct I/O to `range` as misaligned.
    pub fn is_misaligned(&self, range: &Range<u64>) -> bool {
        // The alignment is 0 if the file system has no requirement or the kernel does
        // not report it.
        let alignment = u64::from(*self.direct_io_alignment.get_or_init(|| {
            statx(&self.fd, c"", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN)
                .map_or(0, |file| file.stx_dio_offset_align)
        }));
        alignment > 1 && (range.start | range.end) & (alignment - 1) != 0
    }

    /// Starts writeback of the file. This may block, so the caller must not hold an object lock.
    pub fn start_writeback(&self) {
        if let Some(_guard) = self.writeback.try_lock() {
            // The next flush reports any error.
            let _ = sys::start_writeback(self);
        }
    }

    /// Discards buffered directory entries after the directory has changed.
    pub fn discard_buffered_dir_entries(&self) {
        self.position.lock().clear();
    }

    /// Returns true if fsync(2) works on the descriptor. It does not on an `O_PATH` descriptor.
    pub fn is_flushable(&self) -> bool {
        self.writable != Err(Errno::BADF)
    }

    /// Returns the descriptor if it is writable, and otherwise the reason (such as `EPERM` or
    /// `EROFS`).
    pub fn writable_fd(&self) -> Sys<BorrowedFd<'_>> {
        self.writable.map(|()| self.fd.as_fd())
    }
}

impl AsFd for OpenObject {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

#[derive(Default)]
struct Orphans {
    pinned: FxHashMap<u64, Arc<OpenObject>>,
}

type DescriptorShard = RwLock<FxHashMap<u64, Arc<OpenObject>>>;

pub(super) struct DescriptorCache {
    shards: Box<[DescriptorShard]>,
    count: AtomicUsize,
    /// The maximum number of cached descriptors, at most half of `RLIMIT_NOFILE`. The rest is left
    /// for operations in progress and for orphans.
    pub(super) limit: usize,
    /// The eviction queue, oldest first. Entries whose descriptor is no longer cached are skipped.
    /// The references are weak, so only the map and current users keep a descriptor open.
    eviction_queue: Mutex<VecDeque<Weak<OpenObject>>>,
    orphans: RwLock<Orphans>,
    has_orphans: AtomicBool,
    pinned: AtomicUsize,
    /// The number of orphans (unlinked open files) whose descriptors are being closed.
    closing: AtomicUsize,
    /// The time at which the last orphan (unlinked open file) was added, in milliseconds since
    /// `start`.
    last_orphan_ms: AtomicU64,
    start: Instant,
}

impl Default for DescriptorCache {
    fn default() -> Self {
        DescriptorCache {
            shards: (0..SHARDS).map(|_| RwLock::default()).collect(),
            count: AtomicUsize::new(0),
            limit: open_file_limit()
                .map_or(OPEN_OBJECTS, |max_files| OPEN_OBJECTS.min(max_files / 2)),
            eviction_queue: Mutex::default(),
            orphans: RwLock::default(),
            has_orphans: AtomicBool::new(false),
            pinned: AtomicUsize::new(0),
            closing: AtomicUsize::new(0),
            last_orphan_ms: AtomicU64::new(0),
            start: Instant::now(),
        }
    }
}

/// Returns this process's limit on open files, or `None` if it is unlimited.
fn open_file_limit() -> Option<usize> {
    rustix::process::getrlimit(rustix::process::Resource::Nofile)
        .current
        .and_then(|max_files| usize::try_from(max_files).ok())
}

impl DescriptorCache {
    /// Lowers this cache's descriptor limit to an equal share for each of the `caches` caches in
    /// this process.
    pub(super) fn divide_open_file_limit(&mut self, caches: usize) {
        if let Some(max_files) = open_file_limit() {
            self.limit = self.limit.min(max_files / 2 / caches.max(1));
        }
    }

    fn shard_for(&self, id: ObjectId) -> &DescriptorShard {
        &self.shards[id.0 as usize % SHARDS]
    }

    pub(super) fn get(&self, id: ObjectId) -> Option<Arc<OpenObject>> {
        if let Some(object) = self.shard_for(id).read().get(&id.0) {
            object.recently_used.store(true, Ordering::Relaxed);
            return Some(object.clone());
        }
        if !self.has_orphans.load(Ordering::Acquire) {
            return None;
        }
        self.orphans.read().pinned.get(&id.0).cloned()
    }

    /// Inserts `object` unless another thread has already done so, and returns the cached one.
    /// Returns `None` if `is_current` reports that the descriptor is stale. `is_current` runs under
    /// the shard lock, which excludes concurrent removal.
    pub(super) fn insert(
        &self,
        object: OpenObject,
        is_current: impl FnOnce() -> bool,
    ) -> Option<Arc<OpenObject>> {
        let object = Arc::new(object);
        {
            let mut shard = self.shard_for(object.id).write();
            if let Some(existing) = shard.get(&object.id.0) {
                return Some(existing.clone());
            }
            if !is_current() {
                return None;
            }
            shard.insert(object.id.0, object.clone());
        }
        let mut eviction_queue = self.eviction_queue.lock();
        eviction_queue.push_back(Arc::downgrade(&object));
        self.count.fetch_add(1, Ordering::Relaxed);
        self.enforce_limit(&mut eviction_queue);
        if eviction_queue.len() > 2 * self.limit {
            eviction_queue.retain(|object| object.strong_count() > 0);
        }
        Some(object)
    }

    /// Keeps the number of descriptors within the limit. It runs for each new descriptor, so two
    /// evictions per call are enough.
    fn enforce_limit(&self, eviction_queue: &mut VecDeque<Weak<OpenObject>>) {
        for _ in 0..2 {
            if self.count.load(Ordering::Relaxed) + self.pinned.load(Ordering::Relaxed) > self.limit
            {
                self.evict_one_descriptor(eviction_queue);
            }
        }
    }

    /// Evicts one descriptor with the second-chance algorithm: the oldest that has not been used
    /// since it was last skipped.
    fn evict_one_descriptor(&self, eviction_queue: &mut VecDeque<Weak<OpenObject>>) {
        for _ in 0..2 * eviction_queue.len() {
            let Some(oldest) = eviction_queue.pop_front() else {
                return;
            };
            let Some(object) = oldest.upgrade() else {
                continue;
            };
            if object.recently_used.swap(false, Ordering::Relaxed) && eviction_queue.len() > 1 {
                eviction_queue.push_back(oldest);
                continue;
            }
            let mut shard = self.shard_for(object.id).write();
            if shard
                .get(&object.id.0)
                .is_some_and(|cached| Arc::ptr_eq(cached, &object))
            {
                shard.remove(&object.id.0);
                self.count.fetch_sub(1, Ordering::Relaxed);
                return;
            }
        }
    }

    /// Removes an object from the map and returns it.
    fn take(&self, id: ObjectId) -> Option<Arc<OpenObject>> {
        let object = self.shard_for(id).write().remove(&id.0)?;
        self.count.fetch_sub(1, Ordering::Relaxed);
        Some(object)
    }

    /// Closes all cached descriptors except those of orphans.
    pub(super) fn clear(&self) {
        let mut eviction_queue = self.eviction_queue.lock();
        for shard in &self.shards {
            let closed = std::mem::take(&mut *shard.write());
            self.count.fetch_sub(closed.len(), Ordering::Relaxed);
        }
        eviction_queue.clear();
    }

    pub(super) fn remove(&self, id: ObjectId) {
        self.take(id);
    }

    /// Pins an object that is losing its last name. A cached descriptor is reused. Otherwise `pin`
    /// is kept and the object is opened on demand ([`DescriptorCache::open_unlinked_file`]),
    /// because most orphans are released immediately.
    pub(super) fn keep_unlinked_file_open(&self, id: ObjectId, pin: OwnedFd, kind: Kind) {
        let object = self
            .take(id)
            .unwrap_or_else(|| Arc::new(OpenObject::new(id, kind, pin, Err(Errno::BADF))));
        self.last_orphan_ms
            .store(self.start.elapsed().as_millis() as u64, Ordering::Relaxed);
        {
            // Set the flag under the lock, because `release_unlinked_open_file` clears it under the
            // same lock.
            let mut orphans = self.orphans.write();
            self.has_orphans.store(true, Ordering::Release);
            if orphans.pinned.insert(id.0, object).is_none() {
                self.pinned.fetch_add(1, Ordering::Relaxed);
            }
        }
        self.enforce_limit(&mut self.eviction_queue.lock());
    }

    /// Returns true if orphans (unlinked files that are still open) hold at least half of the
    /// descriptor limit.
    pub(super) fn has_many_unlinked_open_files(&self) -> bool {
        self.pinned.load(Ordering::Relaxed) >= self.limit / 2
    }

    /// Returns true if orphans hold all descriptors of this cache.
    pub(super) fn is_full_of_orphans(&self) -> bool {
        self.pinned.load(Ordering::Relaxed) >= self.limit
    }

    /// Returns true if an orphan is being closed or is likely to be closed soon, which frees its
    /// space. The kernel sends FORGET shortly after an unlink if no process has the file open.
    pub(super) fn is_unlinked_file_about_to_close(&self) -> bool {
        let age = (self.start.elapsed().as_millis() as u64)
            .saturating_sub(self.last_orphan_ms.load(Ordering::Relaxed));
        self.closing.load(Ordering::Acquire) > 0
            || self.has_orphans.load(Ordering::Acquire)
                && u128::from(age) < ORPHAN_FORGET_DELAY.as_millis()
    }

    /// Opens an orphan (an unlinked object that a descriptor keeps alive) for I/O. This applies
    /// only to files and directories, because opening a FIFO would block and opening a device has
    /// side effects.
    pub(super) fn open_unlinked_file(&self, pinned: Arc<OpenObject>) -> Sys<Arc<OpenObject>> {
        let flags = match pinned.kind {
            Kind::File => libc::O_RDWR | libc::O_NONBLOCK,
            Kind::Directory => libc::O_RDONLY | libc::O_DIRECTORY,
            _ => return Ok(pinned),
        };
        let mut orphans = self.orphans.write();
        let Some(slot) = orphans.pinned.get_mut(&pinned.id.0) else {
            return Err(Errno::STALE);
        };
        if !slot.is_flushable() {
            *slot = Arc::new(OpenObject::new(
                pinned.id,
                pinned.kind,
                sys::reopen(pinned.as_fd(), flags)?,
                Ok(()),
            ));
        }
        Ok(slot.clone())
    }

    pub(super) fn is_orphan(&self, id: ObjectId) -> bool {
        self.has_orphans.load(Ordering::Acquire) && self.orphans.read().pinned.contains_key(&id.0)
    }

    pub(super) fn release_unlinked_open_file(&self, id: ObjectId) -> bool {
        if !self.has_orphans.load(Ordering::Acquire) {
            return false;
        }
        self.closing.fetch_add(1, Ordering::AcqRel);
        let mut orphans = self.orphans.write();
        let removed = orphans.pinned.remove(&id.0);
        self.pinned
            .fetch_sub(usize::from(removed.is_some()), Ordering::Relaxed);
        if orphans.pinned.is_empty() {
            self.has_orphans.store(false, Ordering::Release);
            orphans.pinned.shrink_to(64);
        }
        drop(orphans);
        let was_pinned = removed.is_some();
        drop(removed);
        self.closing.fetch_sub(1, Ordering::AcqRel);
        was_pinned
    }
}
