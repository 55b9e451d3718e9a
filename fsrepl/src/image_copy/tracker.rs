//! Saves the blocks of an image before the secondary overwrites them.

use super::store::{BLOCK, BlockStore, read_range};
use super::{
    BASE_STORE, CHANGED_STORE, PROTECTED_FILE, RETAINED_FILE, STAMP_FILE, Stamp,
    stat_retained_file, store_json, write_json,
};
use crate::limits::{
    CONFLICT_COPY_CHUNK, CONFLICT_COPY_RETRY_SPACE, IMAGE_COPY_BASE_PER_CHANGE,
    IMAGE_COPY_MIN_FREE, IMAGE_COPY_STATE_BYTES, IMAGE_COPY_TRACKED, LARGE_FILE_BASE_BYTES,
    LARGE_FILE_BASE_STORES, LARGE_FILE_SPACE_DIVISOR,
};
use crate::os::free_space::measure_free_bytes;
use crate::os::inode_flags::retry_with_immutable_and_append_cleared;
use crate::os::sys::{self, Sys};
use crate::ranges::{Range, RangeSet, split_range};
use parking_lot::Mutex;
use rustc_hash::{FxHashMap, FxHashSet};
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{AtFlags, FlockOperation, OFlags, Stat, flock, fstat, fsync, linkat, unlinkat};
use rustix::io::Errno;
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};

/// A change that is about to be made to an image.
#[derive(Clone, Copy)]
pub enum ImageChange<'a> {
    /// `data` is written at `offset`.
    Write { offset: u64, data: &'a [u8] },
    /// The range is zeroed or cut off, which leaves its holes as they are.
    Erase(Range),
}

/// The file whose blocks a tracker saves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Subject {
    /// The file that currently has the name of the volume's image.
    Volume,
    /// A large file of a directory, under any name.
    File { inode: u64 },
}

/// The totals of the large files of one conflict copy, which share its limits. Dropping a base
/// store does not reduce them, so the cost of a copy to a busy secondary ends soon.
#[derive(Default)]
pub struct CopyUsage {
    changed_bytes: AtomicU64,
    base_bytes: AtomicU64,
    /// The number of base stores that are not empty.
    base_stores: AtomicU64,
}

/// A tracked large file.
pub struct LiveFile {
    /// Prevents the reuse of the inode number.
    fd: OwnedFd,
    inode: u64,
    usage: Arc<CopyUsage>,
}

impl LiveFile {
    /// Describes the open file `fd`, whose saved blocks count towards `usage`.
    pub fn new(fd: OwnedFd, usage: Arc<CopyUsage>) -> Sys<LiveFile> {
        let inode = fstat(&fd)?.st_ino;
        Ok(LiveFile { fd, inode, usage })
    }
}

impl Subject {
    fn from_file(file: Option<&LiveFile>) -> Subject {
        file.map_or(Subject::Volume, |file| Subject::File { inode: file.inode })
    }
}

/// The writer of one image's part of a conflict copy.
pub struct Tracker {
    id: String,
    copy_dir: OwnedFd,
    /// The size of the preserved image, rounded up to whole blocks.
    size: u64,
    /// The ranges that may hold unique data: sorted, disjoint and aligned to blocks.
    protected: Vec<Range>,
    changed: BlockStore,
    /// The locked base store, or `None` if the copy is no longer exact.
    base: Option<BlockStore>,
    /// `None` for a volume.
    file: Option<LiveFile>,
}

impl Tracker {
    /// Begins a copy of `image` in `copy_dir`. `protected` is sorted and disjoint.
    pub fn create(
        id: String,
        copy_dir: OwnedFd,
        image: BorrowedFd<'_>,
        protected: &[Range],
    ) -> Sys<Tracker> {
        // The blocks that are never saved are part of the copy too.
        rustix::fs::fdatasync(image)?;
        let stat = fstat(image)?;
        for name in [CHANGED_STORE, BASE_STORE] {
            BlockStore::create(&copy_dir, name, stat.st_size as u64)?;
        }
        store_json(&copy_dir, PROTECTED_FILE, &protected)?;
        let mut tracker = Tracker::open(id, copy_dir, stat.st_size as u64)?;
        tracker.lock_base()?;
        Ok(tracker)
    }

    /// Makes this the tracker of a large file instead of a volume.
    pub fn for_file(mut self, file: LiveFile) -> Sys<Tracker> {
        let base_bytes = match &self.base {
            Some(base) if !base.is_empty()? => base.measure_bytes()?,
            _ => 0,
        };
        let usage = &file.usage;
        usage
            .changed_bytes
            .fetch_add(self.changed.measure_bytes()?, SeqCst);
        usage.base_bytes.fetch_add(base_bytes, SeqCst);
        usage
            .base_stores
            .fetch_add(u64::from(base_bytes > 0), SeqCst);
        self.file = Some(file);
        Ok(self)
    }

    fn open(id: String, copy_dir: OwnedFd, size: u64) -> Sys<Tracker> {
        let size = size.checked_next_multiple_of(BLOCK).ok_or(Errno::FBIG)?;
        let protected = load_protected_ranges(&copy_dir, size);
        let changed = BlockStore::open(&copy_dir, CHANGED_STORE, OFlags::RDWR)?;
        // The engine may have been killed between setting a bit and flushing it.
        if !protected.is_empty() {
            changed.flush()?;
        }
        Ok(Tracker {
            id,
            copy_dir,
            size,
            protected,
            changed,
            base: None,
            file: None,
        })
    }

    fn lock_base(&mut self) -> Sys<()> {
        let base = BlockStore::open(&self.copy_dir, BASE_STORE, OFlags::RDWR)?;
        // A reader holds the lock only between two system calls.
        flock(base.lock_file(), FlockOperation::LockExclusive)?;
        self.base = Some(base);
        Ok(())
    }

    /// Continues to maintain the base store if `image` has not changed since the last session.
    fn resume_base(&mut self, image: Option<&Stat>) -> Sys<()> {
        match Stamp::load(&self.copy_dir) {
            None => BlockStore::remove(&self.copy_dir, BASE_STORE),
            // The store is intact, and still brings an export closer to the original.
            stamp if stamp != image.map(Stamp::from_stat) => Ok(()),
            Some(_) => {
                if let Err(err) = self.lock_base() {
                    self.drop_base(&err.to_string());
                }
                // After a power cut, the image could have new data and the old ctime.
                self.remove_file(STAMP_FILE)
            }
        }
    }

    fn remove_file(&self, name: &str) -> Sys<()> {
        match unlinkat(&self.copy_dir, name, AtFlags::empty()) {
            Err(Errno::NOENT) => Ok(()),
            other => other.and_then(|()| fsync(&self.copy_dir)),
        }
    }

    fn unlock_base(&mut self) {
        // Closing is not enough, because a child process shares the lock until it calls exec.
        if let Some(base) = self.base.take() {
            let _ = flock(base.lock_file(), FlockOperation::Unlock);
        }
    }

    fn drop_base(&mut self, reason: &str) {
        if self.base.is_some() && self.file.is_some() {
            tracing::debug!(
                id = self.id,
                reason,
                "a file of a conflict copy is now mixed"
            );
        } else if self.base.is_some() {
            tracing::warn!(
                id = self.id,
                reason,
                "the conflict copy can no longer reproduce the volume exactly; it retains the \
                 blocks that this node had changed"
            );
        }
        self.unlock_base();
        if let Err(err) = BlockStore::remove(&self.copy_dir, BASE_STORE) {
            tracing::warn!(
                id = self.id,
                %err,
                "failed to remove obsolete blocks of a conflict copy"
            );
        }
    }

    fn is_needed(&self) -> bool {
        let is_unlinked = |fd| fstat(fd).is_ok_and(|stat| stat.st_nlink == 0);
        let is_removed = is_unlinked(self.changed.lock_file())
            || self
                .file
                .as_ref()
                .is_some_and(|file| is_unlinked(file.fd.as_fd()));
        !is_removed && self.is_saving()
    }

    fn is_saving(&self) -> bool {
        self.base.is_some() || !self.protected.is_empty()
    }

    /// Fails with `ENOSPC` if `used` and `added` bytes would occupy more space than
    /// they leave free.
    fn check_space(&self, used: u64, added: u64) -> Sys<()> {
        let free = measure_free_bytes(&self.copy_dir)
            .unwrap_or(0)
            .saturating_sub(added);
        let fits = (used + added).max(IMAGE_COPY_MIN_FREE) <= free;
        fits.then_some(()).ok_or(Errno::NOSPC)
    }

    fn save(&mut self, image: BorrowedFd<'_>, change: ImageChange<'_>) -> Sys<()> {
        let size = self.size;
        let mut base_allowance = IMAGE_COPY_BASE_PER_CHANGE;
        let mut save_range = |range| {
            for chunk in split_range(align_range(range, size), CONFLICT_COPY_CHUNK) {
                self.save_protected(image, &[chunk])?;
                if let Err(err) = self.save_base(image, chunk, &mut base_allowance) {
                    self.drop_base(&err.to_string());
                }
            }
            Ok(())
        };
        match change {
            ImageChange::Write { offset, data } => {
                save_range((offset, offset.saturating_add(data.len() as u64)))
            }
            ImageChange::Erase((from, to)) => {
                sys::for_each_data_range(image, (from, to.min(size)), save_range)
            }
        }
    }

    /// Durably saves the protected blocks in `ranges`, which are aligned to blocks.
    fn save_protected(&self, image: BorrowedFd<'_>, ranges: &[Range]) -> Sys<()> {
        let mut unsaved = RangeSet::default();
        for &(from, to) in ranges {
            let first = self.protected.partition_point(|range| range.1 <= from);
            for &(start, end) in self.protected[first..]
                .iter()
                .take_while(|range| range.0 < to)
            {
                for (from, to) in self.changed.find_unsaved((start.max(from), end.min(to)))? {
                    unsaved.add(from, to);
                }
            }
        }
        let unsaved: Vec<Range> = unsaved.iter().collect();
        if unsaved.is_empty() {
            return Ok(());
        }
        let before = self.changed.measure_bytes()?;
        let total = self.file.as_ref().map(|file| &file.usage.changed_bytes);
        let added = unsaved.iter().map(|(from, to)| to - from).sum();
        self.check_space(total.map_or(before, |total| total.load(SeqCst)), added)?;
        self.changed.save_durably(image, &unsaved)?;
        if let Some(total) = total {
            total.fetch_add(self.changed.measure_bytes()?.saturating_sub(before), SeqCst);
        }
        Ok(())
    }

    fn save_base(
        &self,
        image: BorrowedFd<'_>,
        range: Range,
        allowance: &mut u64,
    ) -> Result<(), BaseError> {
        let Some(base) = &self.base else {
            return Ok(());
        };
        for unprotected in self.changed.find_unsaved(range)? {
            for unsaved in base.find_unsaved(unprotected)? {
                *allowance = allowance
                    .checked_sub(unsaved.1 - unsaved.0)
                    .ok_or(BaseError::LargeDiscard)?;
                self.check_space(base.measure_bytes()?, unsaved.1 - unsaved.0)?;
                self.count_base_blocks(base.is_empty()?, unsaved)?;
                base.save(image, unsaved)?;
            }
        }
        Ok(())
    }

    /// Counts a range against the limits that the base stores of large files share.
    fn count_base_blocks(&self, is_first: bool, (from, to): Range) -> Result<(), BaseError> {
        let Some(LiveFile { usage, .. }) = &self.file else {
            return Ok(());
        };
        let limit = LARGE_FILE_BASE_BYTES
            .min(measure_free_bytes(&self.copy_dir)? / LARGE_FILE_SPACE_DIVISOR);
        let has_store =
            !is_first || usage.base_stores.fetch_add(1, SeqCst) < LARGE_FILE_BASE_STORES;
        let fits =
            has_store && usage.base_bytes.fetch_add(to - from, SeqCst) + (to - from) <= limit;
        fits.then_some(()).ok_or(BaseError::Limit)
    }

    /// Records that the copy is exact while the image is unchanged. `volume` holds the attributes
    /// of the volume's image.
    fn record_stamp(&self, volume: Option<&Stat>) -> Sys<()> {
        let Some(base) = &self.base else {
            return Ok(());
        };
        if !base.is_empty()? {
            base.flush()?;
        }
        match &self.file {
            // A failover must not wait for a flush per file. A lost stamp only makes it mixed.
            Some(file) => write_json(
                &self.copy_dir,
                STAMP_FILE,
                &Stamp::from_stat(&fstat(&file.fd)?),
            ),
            None => store_json(
                &self.copy_dir,
                STAMP_FILE,
                &Stamp::from_stat(volume.ok_or(Errno::NOENT)?),
            ),
        }
    }

    /// Preserves the protected ranges of a large file that is about to lose its last name.
    fn retain_file(&mut self) -> Sys<()> {
        let Some(file) = self.file.as_ref().filter(|_| !self.protected.is_empty()) else {
            self.drop_base("the file was removed");
            return Ok(());
        };
        let fd = rustix::io::dup(&file.fd)?;
        let link = || linkat(&fd, c"", &self.copy_dir, RETAINED_FILE, AtFlags::EMPTY_PATH);
        match retry_with_immutable_and_append_cleared(&[fd.as_fd()], link) {
            Ok(()) | Err(Errno::EXIST) => fsync(&self.copy_dir),
            // A project quota, for example, can forbid the link.
            Err(_) => {
                self.drop_base("the file was removed");
                self.save(fd.as_fd(), ImageChange::Erase((0, u64::MAX)))
            }
        }
    }
}

impl Drop for Tracker {
    fn drop(&mut self) {
        self.unlock_base();
    }
}

/// The reason why the base store cannot be maintained.
#[derive(Debug, thiserror::Error)]
enum BaseError {
    #[error("saving the data of a large discard would stall the application")]
    LargeDiscard,
    #[error("too many blocks have been overwritten")]
    Limit,
    #[error("cannot save an overwritten block within half of the free space: {0}")]
    System(#[from] Errno),
}

/// Returns the aligned protected ranges of an image of `size` bytes,
/// or all of it if they are unknown.
fn load_protected_ranges(copy_dir: &OwnedFd, size: u64) -> Vec<Range> {
    let is_valid = |ranges: &[Range]| ranges.iter().flat_map(|(from, to)| [from, to]).is_sorted();
    let loaded = crate::os::durable::read_json_at::<Vec<Range>>(
        copy_dir,
        PROTECTED_FILE,
        IMAGE_COPY_STATE_BYTES,
    );
    let protected = match loaded {
        Ok(ranges) if is_valid(&ranges) => ranges,
        Err(err) if err.kind() == ErrorKind::NotFound => Vec::new(),
        _ => vec![(0, size)],
    };
    protected
        .into_iter()
        .map(|range| align_range(range, size))
        .collect()
}

/// The space that conflict copies may withhold from a resync.
#[derive(Default)]
pub struct SpaceDemand {
    /// The inode numbers of the files whose removal frees nothing, because a copy retains them.
    pub pinned: FxHashSet<u64>,
    saved_bytes: u64,
    unsaved_bytes: u64,
}

impl SpaceDemand {
    /// Adds the copy in `copy_dir` of the live `image`.
    pub fn add(&mut self, copy_dir: &OwnedFd, image: &Stat) -> Sys<()> {
        let size = (image.st_size as u64).next_multiple_of(BLOCK);
        let protected = load_protected_ranges(copy_dir, size);
        if stat_retained_file(copy_dir).is_some() {
            self.pinned.insert(image.st_ino);
        } else if !protected.is_empty() {
            self.pinned.insert(image.st_ino);
            let saved =
                BlockStore::open(copy_dir, CHANGED_STORE, OFlags::RDONLY)?.measure_bytes()?;
            let bytes: u64 = protected.iter().map(|(from, to)| to - from).sum();
            self.saved_bytes += saved;
            self.unsaved_bytes += bytes
                .saturating_sub(saved)
                .min(image.st_blocks as u64 * 512);
        }
        Ok(())
    }

    /// Returns the free bytes that are needed if every protected block differs. The copies must
    /// leave as much free as they occupy.
    pub fn max_bytes(&self) -> u64 {
        match self.unsaved_bytes {
            0 => 0,
            unsaved => unsaved + (self.saved_bytes + unsaved).max(IMAGE_COPY_MIN_FREE),
        }
    }
}

/// Returns true if `image` already holds `data` at `offset`. A resync sends some data without
/// comparing it.
fn is_unchanged_by_write(image: BorrowedFd<'_>, offset: u64, data: &[u8]) -> bool {
    read_range(image, (offset, offset.saturating_add(data.len() as u64)))
        .is_ok_and(|old| old == data)
}

/// Extends a range to whole blocks within `size`, which is a multiple of the block size.
fn align_range((from, to): Range, size: u64) -> Range {
    (
        (from - from % BLOCK).min(size),
        to.min(size).next_multiple_of(BLOCK),
    )
}

/// The trackers of one replicated directory.
#[derive(Default)]
pub struct ImageTrackers {
    /// The trackers of each image, oldest first. Only the lock for changes of inode flags is taken
    /// while this one is held.
    trackers: Mutex<FxHashMap<Subject, Vec<Tracker>>>,
    is_active: AtomicBool,
    /// The error of the last protected block that could not be saved, and the free bytes then.
    failure: Mutex<Option<(Errno, u64)>>,
}

impl ImageTrackers {
    /// Returns true if changes of the image must be passed to [`ImageTrackers::save`].
    pub fn is_active(&self) -> bool {
        self.is_active.load(SeqCst)
    }

    fn update<T>(&self, subject: Subject, change: impl FnOnce(&mut Vec<Tracker>) -> T) -> T {
        let mut all = self.trackers.lock();
        let trackers = all.entry(subject).or_default();
        trackers.retain(Tracker::is_needed);
        let result = change(trackers);
        let exact = trackers.iter_mut().filter(|tracker| tracker.base.is_some());
        for tracker in exact.rev().skip(IMAGE_COPY_TRACKED) {
            tracker.drop_base("there are too many newer conflict copies");
        }
        // An open descriptor would keep the space of a deleted file allocated.
        trackers.retain(|tracker| tracker.file.is_none() || tracker.is_saving());
        if trackers.is_empty() {
            all.remove(&subject);
        }
        self.is_active.store(!all.is_empty(), SeqCst);
        result
    }

    /// Updates each image in turn, so that a concurrent change waits for at most one.
    fn update_all(&self, mut change: impl FnMut(&mut Vec<Tracker>)) {
        let subjects: Vec<Subject> = self.trackers.lock().keys().copied().collect();
        for subject in subjects {
            self.update(subject, &mut change);
        }
    }

    /// Closes the files of removed conflict copies, which releases their space.
    pub fn close_removed(&self) {
        if self.is_active() {
            self.update_all(|_| ());
        }
    }

    /// Activates the tracker of a new conflict copy.
    pub fn add(&self, tracker: Tracker) {
        self.update(Subject::from_file(tracker.file.as_ref()), |trackers| {
            trackers.push(tracker)
        });
    }

    /// Activates the tracker of an existing copy of `size` bytes, unless it is active already.
    /// `image` holds the attributes of the live image, which must not change during the call.
    /// `file` is `None` for a volume.
    pub fn resume(
        &self,
        id: &str,
        copy_dir: OwnedFd,
        size: u64,
        image: Option<&Stat>,
        file: Option<LiveFile>,
    ) -> Sys<()> {
        self.update(Subject::from_file(file.as_ref()), |trackers| {
            if trackers.iter().all(|tracker| tracker.id != id) {
                let mut tracker = Tracker::open(id.to_owned(), copy_dir, size)?;
                tracker.resume_base(image)?;
                trackers.push(match file {
                    Some(file) => tracker.for_file(file)?,
                    None => tracker,
                });
            }
            Ok(())
        })
    }

    /// Deactivates all trackers, and records that their copies are exact while the images are
    /// unchanged. `volume` holds the attributes of the volume's image.
    /// No change may be in progress.
    pub fn suspend(&self, volume: Option<&Stat>) {
        self.update_all(|trackers| {
            for mut tracker in trackers.drain(..) {
                if let Err(err) = tracker.record_stamp(volume) {
                    tracker.drop_base(&format!("cannot flush the saved blocks: {err}"));
                }
            }
        });
    }

    /// Makes all active copies inexact, because an image changes in a way that is not intercepted.
    pub fn drop_bases(&self, reason: &str) {
        self.update_all(|trackers| {
            let exact = trackers.iter_mut().filter(|tracker| tracker.base.is_some());
            exact.for_each(|tracker| tracker.drop_base(reason));
        });
    }

    /// Ends the protection of all ranges, because no unique data remains in the images or the
    /// operator has waived it. No later change fails for the sake of these copies.
    pub fn end_protection(&self) {
        *self.failure.lock() = None;
        self.update_all(|trackers| trackers.iter_mut().for_each(end_protection));
    }

    /// Saves the protected ranges of the copy `id` now, and ends their protection. Changes may
    /// continue meanwhile. The holes of a range that covers the whole image are not recorded.
    pub fn save_protected_now(&self, id: &str, image: BorrowedFd<'_>) -> Sys<()> {
        let (size, protected) =
            self.with_tracker(id, |tracker| Ok((tracker.size, tracker.protected.clone())))?;
        let save_range = |range| {
            split_range(align_range(range, size), CONFLICT_COPY_CHUNK).try_for_each(|chunk| {
                self.with_tracker(id, |tracker| tracker.save_protected(image, &[chunk]))
            })
        };
        if protected == [(0, size)] {
            sys::for_each_data_range(image, (0, size), save_range)?;
        } else {
            protected.into_iter().try_for_each(save_range)?;
        }
        self.with_tracker(id, |tracker| {
            end_protection(tracker);
            Ok(())
        })
    }

    fn with_tracker<T>(&self, id: &str, action: impl FnOnce(&mut Tracker) -> Sys<T>) -> Sys<T> {
        // The tracker is gone if the session has ended.
        self.update(Subject::Volume, |trackers| {
            action(
                trackers
                    .iter_mut()
                    .find(|tracker| tracker.id == id)
                    .ok_or(Errno::CONNRESET)?,
            )
        })
    }

    /// Returns true if a conflict copy saves blocks of `subject`.
    pub fn is_tracked(&self, subject: Subject) -> bool {
        self.trackers.lock().contains_key(&subject)
    }

    /// Saves the protected blocks that `writes` will overwrite, so that they share their flushes.
    /// Each write is an offset and the new data, and must still be passed to
    /// [`ImageTrackers::save`].
    pub fn save_in_advance(
        &self,
        subject: Subject,
        image: BorrowedFd<'_>,
        writes: &[(u64, &[u8])],
    ) -> Sys<()> {
        self.update(subject, |trackers| {
            for tracker in trackers.iter().filter(|it| !it.protected.is_empty()) {
                let ranges: Vec<Range> = writes
                    .iter()
                    .filter(|(offset, data)| !is_unchanged_by_write(image, *offset, data))
                    .map(|(offset, data)| (*offset, offset.saturating_add(data.len() as u64)))
                    .map(|range| align_range(range, tracker.size))
                    .collect();
                tracker.save_protected(image, &ranges)?;
            }
            Ok(())
        })
    }

    /// Saves the blocks that `change` overwrites.
    ///
    /// # Errors
    /// A protected block cannot be saved. The change must not be made.
    pub fn save(
        &self,
        subject: Subject,
        image: BorrowedFd<'_>,
        change: ImageChange<'_>,
    ) -> Sys<()> {
        let save_all = |trackers: &mut Vec<Tracker>| {
            trackers
                .iter_mut()
                .try_for_each(|tracker| tracker.save(image, change))
        };
        let result = self.update(subject, |trackers| {
            if let ImageChange::Write { offset, data } = change
                && trackers.iter().any(|tracker| !tracker.protected.is_empty())
                && is_unchanged_by_write(image, offset, data)
            {
                return Ok(());
            }
            match save_all(trackers) {
                // Unique data takes precedence over an exact image.
                Err(Errno::NOSPC) => {
                    for tracker in trackers.iter_mut() {
                        let bytes = tracker.base.as_ref().map(BlockStore::measure_bytes);
                        if matches!(bytes, Some(Ok(bytes)) if bytes >= CONFLICT_COPY_CHUNK as u64) {
                            tracker.drop_base("the space is needed for changed blocks");
                        }
                    }
                    save_all(trackers)
                }
                other => other,
            }
        });
        result.inspect_err(|err| self.record_failure(*err, image))
    }

    /// Preserves the unique data of a large file before its last name, which is in `dir`,
    /// is removed.
    ///
    /// # Errors
    /// The data cannot be preserved. The name must not be removed.
    pub fn retain_file(&self, dir: BorrowedFd<'_>, inode: u64) -> Sys<()> {
        self.update(Subject::File { inode }, |trackers| {
            trackers.iter_mut().try_for_each(Tracker::retain_file)
        })
        .inspect_err(|err| self.record_failure(*err, dir))
    }

    /// Returns true if a conflict copy has taken over the file, which must then stay out
    /// of the tree.
    pub fn is_retained(&self, inode: u64) -> bool {
        self.is_active()
            && self.update(Subject::File { inode }, |trackers| {
                trackers
                    .iter()
                    .any(|tracker| stat_retained_file(&tracker.copy_dir).is_some())
            })
    }

    /// Returns the inode numbers of the large files that may still hold unique data.
    pub fn list_protected_files(&self) -> FxHashSet<u64> {
        let all = self.trackers.lock();
        let protected = all
            .values()
            .flatten()
            .filter(|tracker| !tracker.protected.is_empty());
        protected
            .filter_map(|tracker| Some(tracker.file.as_ref()?.inode))
            .collect()
    }

    fn record_failure(&self, err: Errno, file_system: BorrowedFd<'_>) {
        *self.failure.lock() = Some((err, measure_free_bytes(file_system).unwrap_or(0)));
    }

    /// Returns true if [`ImageTrackers::check_last_failure`] has an error to repeat or to clear.
    pub fn has_failed(&self) -> bool {
        self.failure.lock().is_some()
    }

    /// Repeats the last error of [`ImageTrackers::save`], so that the next resync is reported as
    /// blocked and can be waived. A lack of space is repeated until space is freed in `root`.
    pub fn check_last_failure(&self, root: BorrowedFd<'_>) -> Sys<()> {
        let free_bytes = measure_free_bytes(root).unwrap_or(0);
        let mut failure = self.failure.lock();
        match *failure {
            Some((Errno::NOSPC, previous)) if free_bytes < previous + CONFLICT_COPY_RETRY_SPACE => {
                Err(Errno::NOSPC)
            }
            _ => match failure.take() {
                None | Some((Errno::NOSPC, _)) => Ok(()),
                Some((err, _)) => Err(err),
            },
        }
    }
}

fn end_protection(tracker: &mut Tracker) {
    tracker.protected.clear();
    let removed = match tracker.file {
        // A flush for each file would stall the session. If a power cut undoes the removal, the
        // next resync merely saves more blocks, because the later stamp is lost too.
        Some(_) => unlinkat(&tracker.copy_dir, PROTECTED_FILE, AtFlags::empty()),
        None => tracker.remove_file(PROTECTED_FILE),
    };
    if let Err(err) = removed
        && err != Errno::NOENT
    {
        // The next session would protect the ranges again, and save newer blocks in their place.
        tracker.drop_base(&format!("cannot remove {PROTECTED_FILE}: {err}"));
    }
}
