//! The copy-before-write hooks of a snapshot.
//!
//! When a hook succeeds, either the previous state is in the log or the snapshot has been
//! abandoned. Only an expendable snapshot is abandoned; otherwise the hook fails.

use super::log::{Attributes, InodeStatus, ObjectRef, UndoRecord};
use super::segment::format_name;
use super::{Inner, OriginalFile, Purpose, Snapshot, hash_directory_entry};
use crate::apply::read_xattrs;
use crate::faults::inject_disk_fault_at;
use crate::id::ObjectId;
use crate::io::page_cache;
use crate::limits::{
    SNAPSHOT_CLONE_MIN_BYTES, SNAPSHOT_MAX_RECORDS, VIEW_MAX_RECORDS, VIEW_MAX_SAVE_TIME,
    VIEW_MIN_SPARSE_RANGE, VIEW_READ_AHEAD,
};
use crate::objects::trees::{list_names, open_directory, open_file_or_dir};
use crate::objects::{Change, Kind, Retention, SnapshotWriter};
use crate::op::Bytes;
use crate::os::inode_flags;
use crate::os::inode_flags::retry_with_immutable_and_append_cleared;
use crate::os::sys::{self, Sys};
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{AtFlags, Mode, OFlags, Stat, openat, statat};
use rustix::io::Errno;
use std::ffi::{CStr, CString};
use std::io;
use std::rc::Rc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Instant;

/// The reason why the previous state could not be saved.
#[derive(Debug, thiserror::Error)]
enum SaveError {
    #[error("the snapshot would exceed its size limit of {0} bytes")]
    Budget(u64),
    #[error("the snapshot would need more than {0} undo records")]
    Records(usize),
    #[error(
        "saving the data that one operation removes would have delayed the application for more \
         than {VIEW_MAX_SAVE_TIME:?}"
    )]
    TooSlow,
    #[error("{0}")]
    Cancelled(String),
    #[error("failed to save data that is about to be overwritten: {0}")]
    Io(#[from] io::Error),
}

impl From<Errno> for SaveError {
    fn from(err: Errno) -> SaveError {
        SaveError::Io(err.into())
    }
}

type SaveResult<T = ()> = Result<T, SaveError>;

impl Inner {
    fn consume_space_budget(&mut self, bytes: u64) -> SaveResult {
        self.used_bytes = self.used_bytes.saturating_add(bytes);
        let budget = self.log.header().budget;
        if self.used_bytes > budget {
            Err(SaveError::Budget(budget))
        } else {
            Ok(())
        }
    }

    fn append_undo_record(&mut self, record: &UndoRecord, payload: &[u8]) -> SaveResult {
        self.records += 1;
        let max_records = match self.log.purpose() {
            Purpose::Rollback => SNAPSHOT_MAX_RECORDS,
            Purpose::Segment => VIEW_MAX_RECORDS,
        };
        if self.records > max_records {
            return Err(SaveError::Records(max_records));
        }
        // Check the snapshot's size limit before writing, so that an oversized record does not use
        // up space that the resync needs.
        self.consume_space_budget(payload.len() as u64)?;
        let bytes = self.log.append_record(record, payload, self.used_bytes)?;
        self.consume_space_budget(bytes - payload.len() as u64)
    }

    fn is_newly_created(&self, inode: u64) -> bool {
        self.created.contains(ObjectId(inode))
    }
}

impl Snapshot {
    /// Runs `save` and flushes the log. If either fails, [`Snapshot::abandon`] decides whether the
    /// change may proceed.
    ///
    /// The flush is needed even if `save` appends nothing, because the state may only have
    /// been staged.
    fn save_or_abandon_snapshot(&self, save: impl FnOnce(&mut Inner) -> SaveResult) -> Sys<()> {
        self.update_or_abandon(|inner| save(inner).and_then(|()| Ok(inner.log.flush()?)))
    }

    fn update_or_abandon(&self, update: impl FnOnce(&mut Inner) -> SaveResult) -> Sys<()> {
        if !self.is_active() {
            return Ok(());
        }
        let mut inner = self.inner.lock();
        if !self.is_active() {
            return Ok(());
        }
        if let Some(reason) = inner.failure.clone() {
            return self.abandon(&mut inner, &reason);
        }
        match update(&mut inner) {
            Ok(()) => Ok(()),
            Err(err) => self.abandon(&mut inner, &err.to_string()),
        }
    }

    /// Returns true if a test has configured this copy-before-write save to be skipped, as a
    /// negative control.
    fn should_skip_save_for_fault_injection(&self) -> bool {
        let number = self.saves.fetch_add(1, SeqCst) + 1;
        #[cfg(test)]
        return number == self.skip_save.load(SeqCst);
        #[cfg(not(test))]
        {
            let _ = number;
            false
        }
    }

    /// Saves the attributes of `object` once and returns its inode number. Returns `None` if the
    /// object is not part of the snapshot.
    fn save_attributes(
        &self,
        inner: &mut Inner,
        object: BorrowedFd<'_>,
    ) -> SaveResult<Option<u64>> {
        let stat = statat(object, c"", AtFlags::EMPTY_PATH)?;
        if inner.is_newly_created(stat.st_ino) || inner.external_dirs.contains(&stat.st_ino) {
            return Ok(None);
        }
        if !inner.objects.insert(ObjectId(stat.st_ino)) {
            return Ok(Some(stat.st_ino));
        }
        let mut size = 0;
        if Kind::from_mode(stat.st_mode) == Kind::File {
            size = stat.st_size as u64;
            inner.files.entry(stat.st_ino).or_default().size = size;
        }
        if self.should_skip_save_for_fault_injection() {
            return Ok(Some(stat.st_ino));
        }
        let handle = sys::name_to_handle(object, c"")?;
        let attributes = Attributes {
            object: ObjectRef::new(stat.st_ino, &handle),
            mode: stat.st_mode,
            uid: stat.st_uid,
            gid: stat.st_gid,
            size,
            mtime: (stat.st_mtime, stat.st_mtime_nsec as u32),
            xattrs: read_xattrs(object)?,
            flags: (self.purpose == Purpose::Rollback)
                .then(|| read_inode_flags(object, &stat))
                .flatten(),
            status: (self.purpose == Purpose::Segment).then(|| InodeStatus::from_stat(&stat)),
        };
        inner.append_undo_record(&UndoRecord::Attributes(attributes), &[])?;
        Ok(Some(stat.st_ino))
    }

    fn save_directory_entry(
        &self,
        inner: &mut Inner,
        dir: BorrowedFd<'_>,
        name: &CStr,
    ) -> SaveResult {
        // Changing an entry also changes the directory's modification time.
        let Some(inode) = self.save_attributes(inner, dir)? else {
            return Ok(());
        };
        let key = hash_directory_entry(inode, name.to_bytes());
        if inner.names.contains(&key) {
            return Ok(());
        }
        let was = match statat(dir, name, AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT) => None,
            // The name is invalid, so the change will fail anyway.
            Err(Errno::NOTDIR | Errno::NAMETOOLONG | Errno::INVAL) => return Ok(()),
            other => {
                let stat = other?;
                let handle = sys::name_to_handle(dir, name)?;
                Some((
                    ObjectRef::new(stat.st_ino, &handle),
                    Kind::from_mode(stat.st_mode) == Kind::Directory,
                ))
            }
        };
        inner.names.insert(key);
        if self.purpose == Purpose::Segment && was.is_some() {
            // The object's link count and ctime change too.
            let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            self.save_attributes(inner, openat(dir, name, flags, Mode::empty())?.as_fd())?;
        }
        if self.should_skip_save_for_fault_injection() {
            return Ok(());
        }
        let dir = ObjectRef::new(inode, &sys::name_to_handle(dir, c"")?);
        inner.append_undo_record(
            &UndoRecord::Name {
                dir,
                name: Bytes::from(name.to_bytes().to_vec()),
                was,
            },
            &[],
        )
    }

    fn save_content(
        &self,
        inner: &mut Inner,
        file: BorrowedFd<'_>,
        (from, to): (u64, u64),
    ) -> SaveResult {
        let Some(inode) = self.save_attributes(inner, file)? else {
            return Ok(());
        };
        let original = inner.files.entry(inode).or_default();
        let Some((from, to)) = original.find_affected_blocks(from, to) else {
            return Ok(());
        };
        let missing = original.saved.find_missing_ranges(from, to);
        if missing.is_empty() {
            return Ok(());
        }
        let (cloned, is_large) = (original.cloned, original.size >= SNAPSHOT_CLONE_MIN_BYTES);
        let is_sequential = from > 0
            && original
                .saved
                .find_missing_ranges(from - 1, from)
                .is_empty();
        if is_sequential && self.purpose == Purpose::Segment {
            read_ahead(file, (missing[0].0, to));
        }
        original.saved.add(from, to);
        if self.should_skip_save_for_fault_injection() {
            return Ok(());
        }
        let may_clone = is_large && inner.supports_reflink != Some(false);
        if cloned || may_clone && self.save_as_reflink(inner, file, inode)? {
            // A reflink uses no space at first, so count only the blocks that the change will
            // unshare against the snapshot's size limit.
            let mut bytes = 0;
            for range in missing {
                sys::for_each_data_range(file, range, |(from, to)| {
                    bytes += to - from;
                    Ok(())
                })?;
            }
            return inner.consume_space_budget(bytes);
        }
        let began = Instant::now();
        for (from, to) in missing {
            let finds_holes =
                self.purpose == Purpose::Rollback || to - from >= VIEW_MIN_SPARSE_RANGE;
            let mut at = from;
            while at < to {
                self.ensure_save_may_continue(began)?;
                at = save_chunk(inner, (file, inode), (at, to), finds_holes)?;
            }
        }
        Ok(())
    }

    /// Fails if the snapshot was cancelled, or if a segment has delayed an operation for too long.
    fn ensure_save_may_continue(&self, began: Instant) -> SaveResult {
        if let Some(reason) = self.validity.as_ref().and_then(|it| it.reason()) {
            return Err(SaveError::Cancelled(reason.to_owned()));
        }
        if self.purpose == Purpose::Segment && began.elapsed() > VIEW_MAX_SAVE_TIME {
            return Err(SaveError::TooSlow);
        }
        Ok(())
    }

    /// Saves `file` as a reflink. Returns false if the file system does not support reflinks.
    fn save_as_reflink(
        &self,
        inner: &mut Inner,
        file: BorrowedFd<'_>,
        inode: u64,
    ) -> SaveResult<bool> {
        let Some(clones_dir) = &self.clones_dir else {
            return Ok(false);
        };
        let name = CString::new(inode.to_string()).map_err(|_| Errno::INVAL)?;
        let flags =
            OFlags::CREATE | OFlags::WRONLY | OFlags::TRUNC | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        inject_disk_fault_at("snapshot-clone")?;
        let clone = openat(clones_dir, &*name, flags, Mode::RUSR | Mode::WUSR)?;
        match rustix::fs::ioctl_ficlone(&clone, file) {
            Ok(()) => {}
            Err(Errno::OPNOTSUPP | Errno::INVAL | Errno::XDEV | Errno::NOTTY | Errno::NOSYS) => {
                rustix::fs::unlinkat(clones_dir, &*name, AtFlags::empty())?;
                inner.supports_reflink = Some(false);
                return Ok(false);
            }
            Err(err) => return Err(err.into()),
        }
        inner.supports_reflink = Some(true);
        rustix::fs::fsync(&clone)?;
        rustix::fs::fsync(clones_dir)?;
        inner.files.entry(inode).or_default().cloned = true;
        inner.append_undo_record(&UndoRecord::Clone { inode }, &[])?;
        Ok(true)
    }
}

impl SnapshotWriter for Snapshot {
    fn record_created(&self, inode: u64) {
        if self.purpose == Purpose::Segment {
            // A merge drops the later records about the object.
            let _ = self.update_or_abandon(|inner| {
                inner.created.insert(ObjectId(inode));
                inner.append_undo_record(&UndoRecord::Created { inode }, &[])
            });
        } else if self.is_active() {
            self.inner.lock().created.insert(ObjectId(inode));
        }
    }

    fn stage(&self, object: BorrowedFd<'_>, change: Change<'_>) {
        // A failure persists, so the change itself is refused.
        let _ = self.update_or_abandon(|inner| match change {
            Change::Attributes => self.save_attributes(inner, object).map(drop),
            Change::Content(from, to) => self.save_content(inner, object, (from, to)),
            Change::Entry(name) => self.save_directory_entry(inner, object, name),
        });
    }

    fn stage_early(&self, file: BorrowedFd<'_>, from: u64, to: u64) {
        let mut inner = self.inner.lock();
        if !self.is_active() || inner.failure.is_some() {
            return;
        }

        inner.saved_early_at = Some(Instant::now());
        if from < to
            && let Err(err) = self.save_content(&mut inner, file, (from, to))
        {
            let _ = self.abandon(&mut inner, &err.to_string());
        }
    }

    fn find_unsaved(&self, file: BorrowedFd<'_>, from: u64, to: u64) -> Option<u64> {
        let stat = rustix::fs::fstat(file).ok()?;
        let inner = self.inner.lock();
        if !self.is_active() || inner.is_newly_created(stat.st_ino) {
            return None;
        }

        let untouched = OriginalFile {
            size: stat.st_size as u64,
            ..OriginalFile::default()
        };
        let original = inner.files.get(&stat.st_ino).unwrap_or(&untouched);
        let (from, to) = original.find_affected_blocks(from, to)?;
        let missing = original.saved.find_missing_ranges(from, to);
        missing.first().filter(|_| !original.cloned).map(|it| it.0)
    }

    fn save_attributes(&self, object: BorrowedFd<'_>) -> Sys<()> {
        self.save_or_abandon_snapshot(|inner| self.save_attributes(inner, object).map(drop))
    }

    fn save_before_last_unlink(&self, dir: BorrowedFd<'_>, name: &CStr, stat: &Stat) -> Sys<()> {
        self.save_or_abandon_snapshot(|inner| {
            self.save_directory_entry(inner, dir, name)?;
            if stat.st_nlink > 1
                || Kind::from_mode(stat.st_mode) == Kind::Directory
                || inner.is_newly_created(stat.st_ino)
                || self.should_skip_save_for_fault_injection()
            {
                return Ok(());
            }
            inner.consume_space_budget(stat.st_blocks as u64 * 512)?;
            let trash_name = next_backup_name_for_removed_file(inner);
            inject_disk_fault_at("snapshot-move")?;
            match rustix::fs::linkat(dir, name, &self.removed_dir, &*trash_name, AtFlags::empty()) {
                // The file is immutable, so it cannot be linked into the snapshot. The caller's
                // unlink fails too; it then clears the flag and calls this hook again.
                Err(Errno::PERM) => Ok(()),
                other => Ok(other?),
            }
        })
    }

    fn move_empty_dir_into_snapshot(&self, dir: BorrowedFd<'_>, name: &CStr) -> Sys<bool> {
        let mut moved = Ok(false);
        self.save_or_abandon_snapshot(|inner| {
            self.save_directory_entry(inner, dir, name)?;
            // If the entry is missing or not a directory, the caller's own operation reports that.
            let Ok(stat) = statat(dir, name, AtFlags::SYMLINK_NOFOLLOW) else {
                return Ok(());
            };
            if Kind::from_mode(stat.st_mode) != Kind::Directory
                || inner.is_newly_created(stat.st_ino)
            {
                return Ok(());
            }
            let inside = open_directory(dir, name)?;
            if !list_names(&inside)?.is_empty() {
                moved = Err(Errno::NOTEMPTY);
                return Ok(());
            }
            if self.should_skip_save_for_fault_injection() {
                return Ok(());
            }
            // Moving the directory into the snapshot also removes it from the tree, so its undo
            // record must be durable first.
            inner.log.flush()?;
            let trash_name = next_backup_name_for_removed_file(inner);
            inject_disk_fault_at("snapshot-move")?;
            match rustix::fs::renameat(dir, name, &self.removed_dir, &*trash_name) {
                Err(err @ (Errno::PERM | Errno::BUSY)) => moved = Err(err),
                other => {
                    other?;
                    moved = Ok(true);
                }
            }
            Ok(())
        })?;
        moved
    }

    fn save_directory_entries(
        &self,
        dir: BorrowedFd<'_>,
        names: &mut dyn Iterator<Item = &CStr>,
    ) -> Sys<()> {
        self.save_or_abandon_snapshot(|inner| {
            for name in names {
                self.save_directory_entry(inner, dir, name)?;
            }
            Ok(())
        })
    }

    fn move_tree_into_snapshot(&self, dir: BorrowedFd<'_>, name: &CStr) -> Sys<Option<CString>> {
        let mut taken = None;
        self.save_or_abandon_snapshot(|inner| {
            if self.should_skip_save_for_fault_injection() {
                return Ok(());
            }
            let object = open_file_or_dir(dir, name)?;
            let trash_name = next_backup_name_for_removed_file(inner);
            let fds: Vec<_> = object.iter().map(AsFd::as_fd).collect();
            inject_disk_fault_at("snapshot-move")?;
            match rustix::fs::renameat(dir, name, &self.removed_dir, &*trash_name) {
                Err(Errno::PERM) => {
                    fds.iter()
                        .try_for_each(|fd| self.save_attributes(inner, *fd).map(drop))?;
                    inner.log.flush()?;
                    retry_with_immutable_and_append_cleared(&fds, || {
                        rustix::fs::renameat(dir, name, &self.removed_dir, &*trash_name)
                    })?;
                }
                other => other?,
            }
            taken = Some(trash_name);
            Ok(())
        })?;
        Ok(taken)
    }

    fn count_trees_against_space_limit(&self, taken: &[CString], stop: &AtomicBool) -> Sys<()> {
        for name in taken
            .iter()
            .take_while(|_| self.is_active() && !stop.load(SeqCst))
        {
            match measure_reclaimable_bytes(&self.removed_dir, name) {
                // The snapshot was abandoned in the meantime.
                Err(Errno::NOENT) => {}
                other => {
                    let bytes = other?;
                    self.save_or_abandon_snapshot(|inner| inner.consume_space_budget(bytes))?;
                }
            }
        }
        Ok(())
    }

    fn save_content(&self, file: BorrowedFd<'_>, from: u64, to: u64) -> Sys<()> {
        self.save_or_abandon_snapshot(|inner| self.save_content(inner, file, (from, to)))
    }

    fn exclude_from_snapshot(&self, dir: BorrowedFd<'_>) -> Sys<()> {
        let inode = rustix::fs::fstat(dir)?.st_ino;
        self.inner.lock().external_dirs.insert(inode);
        Ok(())
    }

    fn retain(&self, dir: BorrowedFd<'_>, name: &CStr, stat: &Stat) -> Retention {
        let mut retention = Retention::Unnecessary;
        let _ = self.update_or_abandon(|inner| {
            self.save_directory_entry(inner, dir, name)?;
            let is_directory = Kind::from_mode(stat.st_mode) == Kind::Directory;
            if !is_directory && stat.st_nlink > 1
                || inner.is_newly_created(stat.st_ino)
                || self.should_skip_save_for_fault_injection()
            {
                return Ok(());
            }

            let dir_inode = rustix::fs::fstat(dir)?.st_ino;
            let removal = UndoRecord::Removal {
                dir: ObjectRef::new(dir_inode, &sys::name_to_handle(dir, c"")?),
                name: Bytes::from(name.to_bytes().to_vec()),
                inode: stat.st_ino,
            };
            inner.append_undo_record(&removal, &[])?;
            if is_directory {
                return Ok(());
            }

            let link = format_name(stat.st_ino);
            match rustix::fs::linkat(dir, name, &self.removed_dir, &*link, AtFlags::empty()) {
                Err(Errno::PERM) => retention = Retention::Refused,
                other => {
                    other?;
                    retention = Retention::Linked;
                    inner.consume_space_budget(stat.st_blocks as u64 * 512)?;
                }
            }
            Ok(())
        });
        retention
    }

    fn release(&self, stat: &Stat) {
        // Even if the points have ended, the link must not falsify the file's link count.
        let link = format_name(stat.st_ino);
        let removed = rustix::fs::unlinkat(&self.removed_dir, &*link, AtFlags::empty());
        let _ = self.update_or_abandon(|inner| {
            inner.used_bytes = inner.used_bytes.saturating_sub(stat.st_blocks as u64 * 512);
            Ok(removed?)
        });
    }

    fn give_up(&self, reason: &str) {
        if let Some(validity) = &self.validity {
            validity.revoke(reason);
        }
    }

    fn failure(&self) -> Option<String> {
        self.inner
            .lock()
            .failure
            .clone()
            .filter(|_| self.is_active())
    }

    fn is_over_limit(&self) -> bool {
        let inner = self.inner.lock();
        let is_too_large = inner.used_bytes > inner.log.header().budget;
        self.is_active() && (is_too_large || inner.records > SNAPSHOT_MAX_RECORDS)
    }

    fn make_expendable(&self) -> bool {
        let mut inner = self.inner.lock();
        inner.is_expendable |= inner.failure.is_none();
        inner.is_expendable
    }

    fn used_bytes(&self) -> u64 {
        self.inner.lock().used_bytes
    }
}

fn next_backup_name_for_removed_file(inner: &mut Inner) -> CString {
    inner.last_removed_number += 1;
    CString::new(inner.last_removed_number.to_string()).expect("a number should contain no NUL")
}

/// Returns the inode flags, reopening `object` if it is an `O_PATH` descriptor.
fn read_inode_flags(object: BorrowedFd<'_>, stat: &Stat) -> Option<u32> {
    let open = match Kind::from_mode(stat.st_mode) {
        Kind::File => libc::O_RDONLY | libc::O_NONBLOCK,
        Kind::Directory => libc::O_RDONLY | libc::O_DIRECTORY,
        _ => return None,
    };
    inode_flags::get_flags(object)
        .or_else(|| inode_flags::get_flags(sys::reopen(object, open).ok()?.as_fd()))
}

/// Saves the hole or the chunk of data at the start of `from..to`. Returns its end. Without
/// `finds_holes`, a hole is saved as zeros.
fn save_chunk(
    inner: &mut Inner,
    (file, inode): (BorrowedFd<'_>, u64),
    (from, to): (u64, u64),
    finds_holes: bool,
) -> SaveResult<u64> {
    let mut end = to.min(from + COPY_CHUNK_BYTES as u64);
    if finds_holes {
        let data = sys::find_next_data(file, from)?.map_or(to, |data| data.min(to));
        if data > from {
            let hole = UndoRecord::Hole {
                inode,
                offset: from,
                length: data - from,
            };
            inner.append_undo_record(&hole, &[])?;
            return Ok(data);
        }
        end = sys::find_data_end(file, from, end)?;
    }
    let mut chunk = vec![0; (end - from) as usize];
    if sys::read_fully(file, from, &mut chunk)? < chunk.len() {
        return Err(Errno::IO.into());
    }
    inner.append_undo_record(
        &UndoRecord::Data {
            inode,
            offset: from,
        },
        &chunk,
    )?;
    Ok(end)
}

/// Starts reading what follows `saved`, so that the commits of a log wait for no read. The kernel
/// does not recognise a log among the other writes to a volume.
fn read_ahead(file: BorrowedFd<'_>, (from, to): (u64, u64)) {
    const STEP: u64 = VIEW_READ_AHEAD / 4;
    if from / STEP != to / STEP {
        page_cache::prefetch_data(file, to..to + VIEW_READ_AHEAD);
    }
}

/// Bytes read and saved at a time.
const COPY_CHUNK_BYTES: usize = 1 << 20;

/// Returns the number of bytes that removing `name` recursively would free.
fn measure_reclaimable_bytes(dir: &OwnedFd, name: &CStr) -> Sys<u64> {
    let stat = statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?;
    if Kind::from_mode(stat.st_mode) != Kind::Directory {
        return Ok(if stat.st_nlink <= 1 {
            stat.st_blocks as u64 * 512
        } else {
            0
        });
    }
    let mut bytes = stat.st_blocks as u64 * 512;
    let mut pending = vec![(Rc::new(rustix::io::dup(dir)?), name.to_owned())];
    while let Some((parent, name)) = pending.pop() {
        let dir = Rc::new(open_directory((*parent).as_fd(), &name)?);
        for name in list_names(&dir)? {
            let stat = match statat(&*dir, &*name, AtFlags::SYMLINK_NOFOLLOW) {
                Err(Errno::NOENT) => continue,
                other => other?,
            };
            bytes += stat.st_blocks as u64 * 512;
            if Kind::from_mode(stat.st_mode) == Kind::Directory {
                pending.push((dir.clone(), name));
            }
        }
    }
    Ok(bytes)
}
