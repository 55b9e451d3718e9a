//! Reads the state at a pinned [recovery point](crate::preserve::points), from outside the engine.
//!
//! The reader takes no lock that the engine needs. Every query has three steps:
//!
//! 1. Read the live tree.
//! 2. Read the new records of the undo logs. Saved state replaces the result of step 1. The engine
//!    writes a record before the change that it covers, so a result without a record is unchanged.
//! 3. Check that the engine still holds its lock on the log. It releases the lock before the first
//!    change that it does not save, and the kernel does so if the engine dies.
//!
//! Objects are identified by inode number. The engine keeps every file of the view alive, so none
//! of these numbers is reused. A deleted directory is read from the logs alone.

use super::PinnedChain;
use super::chain::ChainReader;
use super::index::{RecordLocation, SavedRange};
use super::log::{Attributes, ObjectRef, UndoRecord};
use super::segment::{open_segment_dir, open_segment_log};
use super::validity::REASON_FILE;
use crate::apply::read_xattrs;
use crate::objects::META_DIR;
use crate::objects::RESTORE_DIR;
use crate::op::Bytes;
use crate::os::sys::{self, Handle};
use crate::ranges::RangeSet;
use parking_lot::{Mutex, MutexGuard};
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{
    AtFlags, FileType, FlockOperation, Mode, OFlags, Stat, flock, fstat, openat, statat,
};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::ffi::{CStr, CString};
use std::fs::File;
use std::io;

/// The reason why a view cannot be read. No error is specific to one object: each of them makes
/// the backup incomplete.
#[derive(Debug, thiserror::Error)]
pub enum ViewError {
    /// The engine no longer preserves the state, for the given reason.
    #[error("{0}")]
    Lost(String),
    #[error("the replica cannot be read: {0} (`understudy verify MODULE` repairs bad sectors)")]
    Io(#[from] io::Error),
}

impl From<Errno> for ViewError {
    fn from(err: Errno) -> ViewError {
        ViewError::Io(err.into())
    }
}

/// An object of the view.
#[derive(Clone, Debug)]
pub struct FrozenObject {
    /// The inode number in the backing file system.
    pub inode: u64,
    handle: Handle,
}

/// A regular file of the view that is open for reading.
pub struct FrozenFile {
    inode: u64,
    size: u64,
    live: OwnedFd,
}

impl FrozenFile {
    /// Returns the size in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }
}

/// An entry of a directory.
pub struct FrozenEntry {
    pub name: CString,
    pub inode: u64,
    pub kind: FileType,
}

/// One replicated directory, as it was at a point.
pub struct FrozenTree {
    root_dir: OwnedFd,
    root: FrozenObject,
    /// The log of the segment that was open when the point was pinned. The engine locks it.
    pinned_log: File,
    /// An engine of 0.1.0 creates this file too late.
    reason_file: Option<File>,
    chain: Mutex<ChainReader>,
}

impl FrozenTree {
    /// Opens the directory with position `index` in its replica. `root_dir` is the backing
    /// directory, which must be open for reading.
    pub fn open(root_dir: OwnedFd, pinned: &PinnedChain, index: usize) -> io::Result<FrozenTree> {
        let meta_dir = crate::identity::open_meta_dir(&root_dir)?;
        let mut closed = Vec::new();
        for segment in &pinned.closed {
            closed.push((segment.id, *segment.lengths.get(index).ok_or(Errno::INVAL)?));
        }

        let segment_dir = open_segment_dir(&meta_dir, pinned.id)?;
        Ok(FrozenTree {
            root: identify(root_dir.as_fd())?,
            root_dir,
            reason_file: File::open(sys::fd_path(&segment_dir).join(REASON_FILE)).ok(),
            pinned_log: open_segment_log(&meta_dir, pinned.id)?,
            chain: Mutex::new(ChainReader::open(meta_dir, &closed, pinned.id)?),
        })
    }

    pub fn root(&self) -> &FrozenObject {
        &self.root
    }

    /// Returns a descriptor on the backing file system.
    pub fn backing_dir(&self) -> BorrowedFd<'_> {
        self.root_dir.as_fd()
    }

    /// Fails if the engine no longer preserves the view.
    pub fn ensure_valid(&self) -> Result<(), ViewError> {
        if self.is_pinned()? {
            return Ok(());
        }
        let read = |file| std::fs::read_to_string(sys::fd_path(file)).ok();
        let reason = self.reason_file.as_ref().and_then(read);
        let reason = reason.filter(|reason| !reason.is_empty());
        Err(ViewError::Lost(reason.unwrap_or_else(|| {
            "the replication engine has exited or lacks space".into()
        })))
    }

    fn is_pinned(&self) -> io::Result<bool> {
        match flock(&self.pinned_log, FlockOperation::NonBlockingLockShared) {
            Ok(()) => Ok(false),
            Err(Errno::WOULDBLOCK) => Ok(true),
            Err(err) => Err(err.into()),
        }
    }

    /// Runs steps 1 and 2 of a query, and then step 3. The loss of the view takes precedence over
    /// the errors that it causes.
    fn query<T>(&self, read: impl FnOnce() -> Result<T, ViewError>) -> Result<T, ViewError> {
        let result = read();
        self.ensure_valid()?;
        result
    }

    /// Returns the chain with every record that the engine has begun to write so far.
    fn catch_up(&self) -> io::Result<MutexGuard<'_, ChainReader>> {
        let mut chain = self.chain.lock();
        chain.catch_up(|| self.is_pinned())?;
        Ok(chain)
    }

    fn read_record(&self, at: RecordLocation) -> io::Result<(UndoRecord, Vec<u8>)> {
        let log = self.chain.lock().open_log(at.segment)?;
        log.read_record_and_payload(at.offset)
    }

    /// Returns `None` instead of an error that means that `object` was deleted after the point.
    fn allow_removal<T>(
        &self,
        object: &FrozenObject,
        live: Result<T, Errno>,
    ) -> Result<Option<T>, ViewError> {
        match live {
            // An unreadable inode gives the same error, so the record is required.
            Err(Errno::STALE | Errno::NOENT)
                if self.catch_up()?.index.removed.contains(&object.inode) =>
            {
                Ok(None)
            }
            other => Ok(Some(other?)),
        }
    }

    /// Returns false if nothing of the object with this inode number has changed since the point.
    pub fn may_have_changed(&self, inode: u64) -> Result<bool, ViewError> {
        Ok(self.catch_up()?.index.attributes.contains_key(&inode))
    }

    /// Returns the ranges of `file` whose content may have changed since the point.
    pub fn list_changed_ranges(&self, file: &FrozenFile) -> Result<RangeSet, ViewError> {
        self.query(|| {
            let mut changed = RangeSet::default();
            for (start, range) in self.catch_up()?.index.ranges_from(file.inode, 0) {
                if start < file.size {
                    changed.add(start, range.end.min(file.size));
                }
            }
            Ok(changed)
        })
    }

    fn open_live(&self, object: &FrozenObject, flags: libc::c_int) -> Result<OwnedFd, Errno> {
        sys::open_by_handle(
            self.root_dir.as_fd(),
            &object.handle,
            flags | libc::O_NOFOLLOW,
        )
    }

    fn read_saved_attributes(&self, inode: u64) -> Result<Option<Attributes>, ViewError> {
        let Some(at) = self.catch_up()?.index.attributes.get(&inode).copied() else {
            return Ok(None);
        };
        match self.read_record(at)? {
            (UndoRecord::Attributes(attributes), _) => Ok(Some(attributes)),
            _ => Err(Errno::IO.into()),
        }
    }

    fn is_hidden(&self, dir: &FrozenObject, name: &[u8]) -> bool {
        dir.inode == self.root.inode
            && [META_DIR, RESTORE_DIR]
                .iter()
                .any(|hidden| name == hidden.as_bytes())
    }

    /// Returns the attributes of `object`. Only the access time is that of the live object.
    pub fn stat(&self, object: &FrozenObject) -> Result<Stat, ViewError> {
        self.query(|| {
            let live = self.open_live(object, libc::O_PATH).and_then(fstat);
            let saved = self.read_saved_attributes(object.inode)?;
            let mut stat = match (self.allow_removal(object, live)?, &saved) {
                (Some(stat), _) => stat,
                (None, Some(_)) => fstat(&self.root_dir)?,
                (None, None) => return Err(Errno::STALE.into()),
            };
            if let Some(saved) = saved {
                stat.st_ino = object.inode;
                apply_saved_attributes(&mut stat, &saved);
            }
            if object.inode == self.root.inode && stat.st_nlink > 2 {
                // The metadata directory is hidden.
                stat.st_nlink -= 1;
            }
            Ok(stat)
        })
    }

    /// Returns the names and values of the extended attributes of `object`.
    pub fn read_xattrs(&self, object: &FrozenObject) -> Result<Vec<(Bytes, Bytes)>, ViewError> {
        self.query(|| {
            let live = self.open_live(object, libc::O_PATH);
            let live = live.and_then(|object| read_xattrs(object.as_fd()));
            match self.read_saved_attributes(object.inode)? {
                Some(saved) => Ok(saved.xattrs),
                None => Ok(live?),
            }
        })
    }

    /// Returns the target of a symbolic link, which can never change.
    pub fn read_link(&self, object: &FrozenObject) -> Result<CString, ViewError> {
        self.query(|| {
            let link = self.open_live(object, libc::O_PATH)?;
            Ok(rustix::fs::readlinkat(link, c"", Vec::new())?)
        })
    }

    /// Returns the entry `name` of `dir`, or `None` if there is none.
    pub fn look_up(
        &self,
        dir: &FrozenObject,
        name: &CStr,
    ) -> Result<Option<FrozenObject>, ViewError> {
        if self.is_hidden(dir, name.to_bytes()) {
            return Ok(None);
        }
        self.query(|| {
            let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let open_entry = |dir| match openat(dir, name, flags, Mode::empty()) {
                Err(Errno::NOENT | Errno::NAMETOOLONG) => Ok(None),
                entry => identify(entry?.as_fd()).map(Some),
            };
            let live = self.open_live(dir, libc::O_PATH).and_then(open_entry);

            let chain = self.catch_up()?;
            let names = chain.index.entries.get(&dir.handle);
            let saved = names.and_then(|names| names.get(name.to_bytes())).cloned();
            drop(chain);
            match saved {
                Some(saved) => Ok(saved.map(|(it, _)| to_frozen_object(&it)).transpose()?),
                None => Ok(self.allow_removal(dir, live)?.flatten()),
            }
        })
    }

    /// Returns the entries of `dir` except `.` and `..`, sorted by name.
    pub fn list(&self, dir: &FrozenObject) -> Result<Vec<FrozenEntry>, ViewError> {
        self.query(|| {
            let live = self.open_live(dir, libc::O_RDONLY | libc::O_DIRECTORY);
            let live = live.and_then(|dir| list_live(&dir));
            let mut entries = self.allow_removal(dir, live)?.unwrap_or_default();

            let saved = self.catch_up()?.index.entries.get(&dir.handle).cloned();
            for (name, entry) in saved.unwrap_or_default() {
                let Some((object, is_directory)) = entry else {
                    entries.remove(&name);
                    continue;
                };
                let kind = if is_directory {
                    FileType::Directory
                } else {
                    let file = self.open_live(&to_frozen_object(&object)?, libc::O_PATH)?;
                    FileType::from_raw_mode(fstat(file)?.st_mode)
                };
                entries.insert(name, (object.inode, Ok(kind)));
            }

            entries
                .into_iter()
                .filter(|(name, _)| name != b"." && name != b".." && !self.is_hidden(dir, name))
                .map(|(name, (inode, kind))| {
                    let name = CString::new(name).map_err(io::Error::from)?;
                    Ok(FrozenEntry {
                        name,
                        inode,
                        kind: kind?,
                    })
                })
                .collect()
        })
    }

    /// Opens a regular file.
    pub fn open_file(&self, object: &FrozenObject) -> Result<FrozenFile, ViewError> {
        let size = self.stat(object)?.st_size as u64;
        let live = self.query(|| Ok(self.open_live(object, libc::O_RDONLY | libc::O_NONBLOCK)?))?;
        Ok(FrozenFile {
            inode: object.inode,
            size,
            live,
        })
    }

    /// Starts the disk reads that [`Self::read`] needs for `from..to`, and does not wait for them.
    pub fn prefetch(&self, file: &FrozenFile, (from, to): (u64, u64)) -> Result<(), ViewError> {
        crate::io::page_cache::prefetch_data(&file.live, from..to);

        let mut chain = self.catch_up()?;
        let saved = chain.index.ranges_from(file.inode, from);
        for (_, range) in Vec::from_iter(saved.take_while(|(start, _)| *start < to)) {
            if let Some((at, start)) = range.data {
                let log = chain.open_log(at.segment)?;
                log.prefetch_record(at.offset, range.end - start);
            }
        }
        Ok(())
    }

    /// Returns up to `length` bytes at `offset`. The result is shorter only at the end of the file.
    pub fn read(
        &self,
        file: &FrozenFile,
        offset: u64,
        length: usize,
    ) -> Result<Vec<u8>, ViewError> {
        let mut data = vec![0; file.size.saturating_sub(offset).min(length as u64) as usize];
        let end = offset + data.len() as u64;
        self.query(|| {
            // Everything up to this offset has been read from the live file or from the log.
            let mut complete =
                offset + sys::read_fully(file.live.as_fd(), offset, &mut data)? as u64;
            // After a failed writeback, the disk returns older data.
            sys::take_writeback_error(&file.live)?;
            let saved: Vec<_> = self
                .catch_up()?
                .index
                .ranges_from(file.inode, offset)
                .take_while(|(start, _)| *start < end)
                .collect();
            for (start, range) in saved {
                let (from, to) = (start.max(offset), range.end.min(end));
                let target = &mut data[(from - offset) as usize..(to - offset) as usize];
                match range.data {
                    None => target.fill(0),
                    Some((at, start)) => {
                        let (_, payload) = self.read_record(at)?;
                        let part = payload.get((from - start) as usize..(to - start) as usize);
                        target.copy_from_slice(part.ok_or(Errno::IO)?);
                    }
                }
                if from <= complete {
                    complete = complete.max(to);
                }
            }
            if complete < end {
                return Err(io::Error::other("a file was truncated outside of replication").into());
            }
            Ok(data)
        })
    }

    /// Returns the first offset at or after `offset` that may hold data, or `None` if only a hole
    /// follows. A range that was a hole and has been written since counts as data.
    pub fn find_next_data(&self, file: &FrozenFile, offset: u64) -> Result<Option<u64>, ViewError> {
        self.query(|| {
            let live = sys::find_next_data(&file.live, offset)?;
            let saved = self
                .catch_up()?
                .index
                .ranges_from(file.inode, offset)
                .find(|(_, range)| range.data.is_some())
                .map(|(start, _)| start.max(offset));
            Ok(live
                .into_iter()
                .chain(saved)
                .min()
                .filter(|data| *data < file.size))
        })
    }

    /// Returns the first offset at or after `offset` that is certainly a hole, or the file's size.
    pub fn find_next_hole(&self, file: &FrozenFile, mut offset: u64) -> Result<u64, ViewError> {
        self.query(|| {
            while offset < file.size {
                offset =
                    match sys::seek_data_or_hole(file.live.as_fd(), offset as i64, libc::SEEK_HOLE)
                    {
                        Ok(hole) => hole as u64,
                        // The live file has been truncated.
                        Err(Errno::NXIO) => offset,
                        Err(Errno::INVAL) => file.size,
                        Err(err) => return Err(err.into()),
                    };
                match self
                    .catch_up()?
                    .index
                    .ranges_from(file.inode, offset)
                    .next()
                {
                    Some((start, SavedRange { end, data: Some(_) })) if start <= offset => {
                        offset = end
                    }
                    _ => break,
                }
            }
            Ok(offset.min(file.size))
        })
    }
}

/// The inode number and the type of each name. The type of a name that has just been removed may be
/// an error.
type LiveEntries = BTreeMap<Vec<u8>, (u64, Result<FileType, Errno>)>;

/// POSIX guarantees that a listing contains every entry that does not change during it.
fn list_live(dir: &OwnedFd) -> Result<LiveEntries, Errno> {
    crate::objects::trees::ensure_listable(dir)?;
    let mut entries = BTreeMap::new();
    for entry in rustix::fs::Dir::read_from(dir)? {
        let entry = entry?;
        let kind = match entry.file_type() {
            FileType::Unknown => statat(dir, entry.file_name(), AtFlags::SYMLINK_NOFOLLOW)
                .map(|stat| FileType::from_raw_mode(stat.st_mode)),
            kind => Ok(kind),
        };
        entries.insert(entry.file_name().to_bytes().to_vec(), (entry.ino(), kind));
    }
    Ok(entries)
}

fn identify(object: BorrowedFd<'_>) -> Result<FrozenObject, Errno> {
    Ok(FrozenObject {
        inode: fstat(object)?.st_ino,
        handle: sys::name_to_handle(object, c"")?,
    })
}

fn to_frozen_object(saved: &ObjectRef) -> Result<FrozenObject, Errno> {
    Ok(FrozenObject {
        inode: saved.inode,
        handle: saved.file_handle().ok_or(Errno::IO)?,
    })
}

fn apply_saved_attributes(stat: &mut Stat, saved: &Attributes) {
    (stat.st_mode, stat.st_uid, stat.st_gid) = (saved.mode, saved.uid, saved.gid);
    (stat.st_mtime, stat.st_mtime_nsec) = (saved.mtime.0, saved.mtime.1.into());
    if let Some(status) = &saved.status {
        (stat.st_size, stat.st_blocks) = (status.size, status.blocks);
        (stat.st_ctime, stat.st_ctime_nsec) = (status.ctime.0, status.ctime.1.into());
        stat.st_nlink = status.links as _;
    }
}
