//! Saves the blocks of an image before the secondary overwrites them.

use super::store::{BLOCK, BlockStore, Range, read_range, split_range};
use super::{BASE_STORE, CHANGED_STORE, PROTECTED_FILE, STAMP_FILE, Stamp, store_json};
use crate::free_space::measure_free_bytes;
use crate::limits::{
    CONFLICT_COPY_CHUNK, CONFLICT_COPY_RETRY_SPACE, IMAGE_COPY_BASE_PER_CHANGE,
    IMAGE_COPY_MIN_FREE, IMAGE_COPY_STATE_BYTES, IMAGE_COPY_TRACKED,
};
use crate::sys::{self, Sys};
use parking_lot::Mutex;
use rustix::fd::{BorrowedFd, OwnedFd};
use rustix::fs::{AtFlags, FlockOperation, OFlags, Stat, flock, fstat, fsync, unlinkat};
use rustix::io::Errno;
use std::io::ErrorKind;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;

/// A change that is about to be made to an image.
#[derive(Clone, Copy)]
pub enum ImageChange<'a> {
    /// `data` is written at `offset`.
    Write { offset: u64, data: &'a [u8] },
    /// The range is zeroed or cut off, which leaves its holes as they are.
    Erase(Range),
}

/// The writer of one conflict copy.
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
    /// The latest run of consecutive changes.
    run: Range,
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
            BlockStore::open(
                &copy_dir,
                name,
                OFlags::RDWR | OFlags::CREATE | OFlags::EXCL,
            )?;
        }
        store_json(&copy_dir, PROTECTED_FILE, &protected)?;
        let mut tracker = Tracker::open(id, copy_dir, stat.st_size as u64)?;
        tracker.lock_base()?;
        Ok(tracker)
    }

    fn open(id: String, copy_dir: OwnedFd, size: u64) -> Sys<Tracker> {
        let size = size.checked_next_multiple_of(BLOCK).ok_or(Errno::FBIG)?;
        let is_valid =
            |ranges: &[Range]| ranges.iter().flat_map(|(from, to)| [from, to]).is_sorted();
        let loaded = crate::durable::read_json_at::<Vec<Range>>(
            &copy_dir,
            PROTECTED_FILE,
            IMAGE_COPY_STATE_BYTES,
        );
        let protected = match loaded {
            Ok(ranges) if is_valid(&ranges) => ranges,
            Err(err) if err.kind() == ErrorKind::NotFound => Vec::new(),
            _ => vec![(0, size)],
        };
        let changed = BlockStore::open(&copy_dir, CHANGED_STORE, OFlags::RDWR)?;
        // The engine may have been killed between setting a bit and flushing it.
        changed.flush()?;
        Ok(Tracker {
            id,
            copy_dir,
            size,
            protected: protected
                .into_iter()
                .map(|range| align_range(range, size))
                .collect(),
            changed,
            base: None,
            run: (0, 0),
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
        if self.base.is_some() {
            tracing::warn!(
                id = self.id,
                reason,
                "the conflict copy can no longer reproduce the volume exactly; it retains the \
                 blocks that this node had changed"
            );
        }
        self.unlock_base();
        if let Err(err) = BlockStore::remove(&self.copy_dir, BASE_STORE) {
            tracing::warn!(id = self.id, %err, "failed to remove obsolete blocks of a conflict copy");
        }
    }

    fn is_needed(&self) -> bool {
        let is_removed = fstat(self.changed.lock_file()).is_ok_and(|stat| stat.st_nlink == 0);
        !is_removed && (self.base.is_some() || !self.protected.is_empty())
    }

    /// Fails with `ENOSPC` if `store` would occupy more space than it leaves free.
    fn check_space(&self, store: &BlockStore, (from, to): Range) -> Sys<()> {
        let free = measure_free_bytes(&self.copy_dir)
            .unwrap_or(0)
            .saturating_sub(to - from);
        let fits = (store.measure_bytes()? + (to - from)).max(IMAGE_COPY_MIN_FREE) <= free;
        fits.then_some(()).ok_or(Errno::NOSPC)
    }

    fn save(&mut self, image: BorrowedFd<'_>, change: ImageChange<'_>) -> Sys<()> {
        let size = self.size;
        let mut base_allowance = IMAGE_COPY_BASE_PER_CHANGE;
        let mut save_range = |range| {
            for chunk in split_range(align_range(range, size), CONFLICT_COPY_CHUNK) {
                self.save_protected(image, chunk, change)?;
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

    fn save_protected(
        &mut self,
        image: BorrowedFd<'_>,
        (from, to): Range,
        change: ImageChange<'_>,
    ) -> Sys<()> {
        self.run = (if from == self.run.1 { self.run.0 } else { from }, to);
        // Save ahead of sequential writes, which would otherwise need two flushes each.
        let ahead = match change {
            ImageChange::Write { .. } => (from - self.run.0).min(CONFLICT_COPY_CHUNK as u64),
            ImageChange::Erase(_) => 0,
        };
        let first = self.protected.partition_point(|range| range.1 <= from);
        for &(start, end) in self.protected[first..]
            .iter()
            .take_while(|range| range.0 < to)
        {
            let start = start.max(from);
            if !self.changed.find_unsaved((start, end.min(to)))?.is_empty() {
                let range = (start, end.min(to.saturating_add(ahead)));
                self.check_space(&self.changed, range)?;
                self.changed.save_durably(image, range)?;
            }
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
                self.check_space(base, unsaved)?;
                base.save(image, unsaved)?;
            }
        }
        Ok(())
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
    #[error("cannot save an overwritten block within half of the free space: {0}")]
    System(#[from] Errno),
}

/// Extends a range to whole blocks within `size`, which is a multiple of the block size.
fn align_range((from, to): Range, size: u64) -> Range {
    (
        (from - from % BLOCK).min(size),
        to.min(size).next_multiple_of(BLOCK),
    )
}

/// The trackers of one image, oldest first.
#[derive(Default)]
pub struct ImageTrackers {
    /// No other lock is taken while this one is held.
    trackers: Mutex<Vec<Tracker>>,
    is_active: AtomicBool,
    /// The error of the last protected block that could not be saved, and the free bytes then.
    failure: Mutex<Option<(Errno, u64)>>,
}

impl ImageTrackers {
    /// Returns true if changes of the image must be passed to [`ImageTrackers::save`].
    pub fn is_active(&self) -> bool {
        self.is_active.load(SeqCst)
    }

    fn update<T>(&self, change: impl FnOnce(&mut Vec<Tracker>) -> T) -> T {
        let mut trackers = self.trackers.lock();
        trackers.retain(Tracker::is_needed);
        let result = change(&mut trackers);
        let exact = trackers.iter_mut().filter(|tracker| tracker.base.is_some());
        for tracker in exact.rev().skip(IMAGE_COPY_TRACKED) {
            tracker.drop_base("there are too many newer conflict copies");
        }
        self.is_active.store(!trackers.is_empty(), SeqCst);
        result
    }

    /// Closes the files of removed conflict copies, which releases their space.
    pub fn close_removed(&self) {
        if self.is_active() {
            self.update(|_| ());
        }
    }

    /// Activates the tracker of a new conflict copy.
    pub fn add(&self, tracker: Tracker) {
        self.update(|trackers| trackers.push(tracker));
    }

    /// Activates the tracker of an existing copy of `size` bytes, unless it is active already.
    /// `image` holds the attributes of the live image, which must not change during the call.
    pub fn resume(&self, id: &str, copy_dir: OwnedFd, size: u64, image: Option<&Stat>) -> Sys<()> {
        self.update(|trackers| {
            if trackers.iter().all(|tracker| tracker.id != id) {
                let mut tracker = Tracker::open(id.to_owned(), copy_dir, size)?;
                tracker.resume_base(image)?;
                trackers.push(tracker);
            }
            Ok(())
        })
    }

    /// Deactivates all trackers, and records that their copies are exact while the image keeps the
    /// attributes `image`. No change may be in progress.
    pub fn suspend(&self, image: Option<&Stat>) {
        self.update(|trackers| {
            for mut tracker in trackers.drain(..) {
                let Some(base) = &tracker.base else { continue };
                let recorded = base.flush().and_then(|()| {
                    let stamp = Stamp::from_stat(image.ok_or(Errno::NOENT)?);
                    store_json(&tracker.copy_dir, STAMP_FILE, &stamp)
                });
                if let Err(err) = recorded {
                    tracker.drop_base(&format!("cannot flush the saved blocks: {err}"));
                }
            }
        });
    }

    /// Makes all active copies inexact, because the image changes in a way that is not intercepted.
    pub fn drop_bases(&self, reason: &str) {
        self.update(|trackers| {
            let exact = trackers.iter_mut().filter(|tracker| tracker.base.is_some());
            exact.for_each(|tracker| tracker.drop_base(reason));
        });
    }

    /// Ends the protection of all ranges, because no unique data remains in the image or the
    /// operator has waived it. No later change fails for the sake of these copies.
    pub fn end_protection(&self) {
        *self.failure.lock() = None;
        self.update(|trackers| trackers.iter_mut().for_each(end_protection));
    }

    /// Saves the protected ranges of the copy `id` now, and ends their protection. Changes may
    /// continue meanwhile. The holes of a range that covers the whole image are not recorded.
    pub fn save_protected_now(&self, id: &str, image: BorrowedFd<'_>) -> Sys<()> {
        let (size, protected) =
            self.with_tracker(id, |tracker| Ok((tracker.size, tracker.protected.clone())))?;
        let save_range = |range| {
            split_range(align_range(range, size), CONFLICT_COPY_CHUNK).try_for_each(|chunk| {
                self.with_tracker(id, |tracker| {
                    tracker.save_protected(image, chunk, ImageChange::Erase(chunk))
                })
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
        self.update(|trackers| {
            action(
                trackers
                    .iter_mut()
                    .find(|tracker| tracker.id == id)
                    .ok_or(Errno::CONNRESET)?,
            )
        })
    }

    /// Saves the blocks that `change` overwrites.
    ///
    /// # Errors
    /// A protected block cannot be saved. The change must not be made.
    pub fn save(&self, image: BorrowedFd<'_>, change: ImageChange<'_>) -> Sys<()> {
        let save_all = |trackers: &mut Vec<Tracker>| {
            trackers
                .iter_mut()
                .try_for_each(|tracker| tracker.save(image, change))
        };
        let result = self.update(|trackers| {
            // A resync sends some data without comparing it first.
            if let ImageChange::Write { offset, data } = change
                && trackers.iter().any(|tracker| !tracker.protected.is_empty())
                && read_range(image, (offset, offset.saturating_add(data.len() as u64)))
                    .is_ok_and(|old| old == data)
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
        result.inspect_err(|err| {
            *self.failure.lock() = Some((*err, measure_free_bytes(image).unwrap_or(0)))
        })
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
    if let Err(err) = tracker.remove_file(PROTECTED_FILE) {
        // The next session would protect the ranges again, and save newer blocks in their place.
        tracker.drop_base(&format!("cannot remove {PROTECTED_FILE}: {err}"));
    }
}
