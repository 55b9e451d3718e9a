//! Reads the state that a [view](super::view) preserves, from outside the engine.
//!
//! The reader takes no lock that the engine needs. Every query has three steps:
//!
//! 1. Read the live tree.
//! 2. Read the new records of the undo log. Saved state replaces the result of step 1. The engine
//!    writes a record before the change that it covers, so a result without a record is unchanged.
//! 3. Check that the engine still holds its lock on the log. It releases the lock before the first
//!    change that it does not save, and the kernel does so if the engine dies.
//!
//! Objects are identified by inode number. The engine keeps every object of the view alive, so none
//! of these numbers is reused.

use super::log::{Attributes, LogReader, ObjectRef, UndoRecord};
use super::view::open_view_dir;
use crate::apply::read_xattrs;
use crate::limits::VIEW_RECORD_TIMEOUT;
use crate::objects::META_DIR;
use crate::objects::RESTORE_DIR;
use crate::op::Bytes;
use crate::os::sys::{self, Handle};
use parking_lot::{Mutex, MutexGuard};
use rustc_hash::FxHashMap;
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{AtFlags, FileType, Mode, OFlags, Stat, fstat, openat, statat};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::ffi::{CStr, CString};
use std::io;
use std::time::{Duration, Instant};
use uuid::Uuid;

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

/// A saved range of a file.
#[derive(Clone, Copy)]
struct SavedRange {
    end: u64,
    /// The offset of the record with the data, or `None` for a hole.
    record: Option<u64>,
}

/// The records that have been read so far.
#[derive(Default)]
struct Index {
    /// The offset of the next record.
    next: u64,
    /// The offset of the record with each object's attributes.
    attributes: FxHashMap<u64, u64>,
    /// The changed entries of each directory. `None` stands for a name that did not exist.
    entries: FxHashMap<u64, BTreeMap<Vec<u8>, Option<ObjectRef>>>,
    /// The saved ranges by inode number and start. The engine saves each byte only once.
    ranges: BTreeMap<(u64, u64), SavedRange>,
}

impl Index {
    fn add_record(&mut self, record: UndoRecord, payload_length: u64) {
        let at = self.next;
        let mut add_range = |inode, start: u64, length, record| {
            let end = start.saturating_add(length);
            self.ranges
                .insert((inode, start), SavedRange { end, record });
        };
        match record {
            UndoRecord::Data { inode, offset } => {
                add_range(inode, offset, payload_length, Some(at))
            }
            UndoRecord::Hole {
                inode,
                offset,
                length,
            } => add_range(inode, offset, length, None),
            UndoRecord::Attributes(attributes) => {
                self.attributes.insert(attributes.object.inode, at);
            }
            UndoRecord::Name { dir, name, was } => {
                let entries = self.entries.entry(dir.inode).or_default();
                entries.insert(name.into_vec(), was.map(|(object, _)| object));
            }
            UndoRecord::Flushed(_) | UndoRecord::Clone { .. } => {}
        }
    }

    /// Returns the saved ranges of a file that end after `offset`, each with its start.
    fn ranges_from(&self, inode: u64, offset: u64) -> impl Iterator<Item = (u64, SavedRange)> {
        let before = self.ranges.range((inode, 0)..(inode, offset)).next_back();
        before
            .into_iter()
            .chain(self.ranges.range((inode, offset)..=(inode, u64::MAX)))
            .map(|(&(_, start), &range)| (start, range))
            .filter(move |(_, range)| range.end > offset)
    }
}

/// One replicated directory, as it was when a view began.
pub struct FrozenTree {
    root_dir: OwnedFd,
    root: FrozenObject,
    log: LogReader,
    index: Mutex<Index>,
}

impl FrozenTree {
    /// Opens view `id` of the backing directory `root_dir`, which must be open for reading.
    pub fn open(root_dir: OwnedFd, id: Uuid) -> io::Result<FrozenTree> {
        let meta_dir = crate::identity::open_meta_dir(&root_dir)?;
        Ok(FrozenTree {
            log: LogReader::open(&open_view_dir(meta_dir, id)?)?,
            root: identify(root_dir.as_fd())?,
            root_dir,
            index: Mutex::new(Index {
                next: LogReader::START,
                ..Index::default()
            }),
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
        if self.log.is_recording()? {
            return Ok(());
        }
        let reason = self.log.read_abandon_reason();
        Err(ViewError::Lost(
            reason.unwrap_or_else(|| "the replication engine exited".into()),
        ))
    }

    /// Runs steps 1 and 2 of a query, and then step 3. The loss of the view takes precedence over
    /// the errors that it causes.
    fn query<T>(&self, read: impl FnOnce() -> Result<T, ViewError>) -> Result<T, ViewError> {
        let result = read();
        self.ensure_valid()?;
        result
    }

    /// Returns the index with every record that the engine has begun to write so far.
    fn update_index(&self) -> Result<MutexGuard<'_, Index>, ViewError> {
        let required = self.log.length()?;
        let mut index = self.index.lock();
        let (mut length, mut waiting_since) = (required, None);
        while index.next < required {
            if let Some((record, payload_length, next)) =
                self.log.read_record(index.next, length)?
            {
                index.add_record(record, payload_length);
                index.next = next;
                continue;
            }
            // Wait instead of skipping the record, because a damaged one would hide all later ones.
            self.ensure_valid()?;
            if waiting_since.get_or_insert_with(Instant::now).elapsed() > VIEW_RECORD_TIMEOUT {
                return Err(io::Error::other("a record of the undo log is incomplete").into());
            }
            std::thread::sleep(Duration::from_micros(200));
            length = self.log.length()?;
        }
        Ok(index)
    }

    fn open_live(&self, object: &FrozenObject, flags: libc::c_int) -> Result<OwnedFd, Errno> {
        sys::open_by_handle(
            self.root_dir.as_fd(),
            &object.handle,
            flags | libc::O_NOFOLLOW,
        )
    }

    fn read_saved_attributes(&self, inode: u64) -> Result<Option<Attributes>, ViewError> {
        let Some(at) = self.update_index()?.attributes.get(&inode).copied() else {
            return Ok(None);
        };
        match self.log.read_record_and_payload(at)? {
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
            let mut stat = fstat(self.open_live(object, libc::O_PATH)?)?;
            if let Some(saved) = self.read_saved_attributes(object.inode)? {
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
            let live = read_xattrs(self.open_live(object, libc::O_PATH)?.as_fd());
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
            let live = openat(
                self.open_live(dir, libc::O_PATH)?,
                name,
                flags,
                Mode::empty(),
            )
            .and_then(|entry| identify(entry.as_fd()));
            let index = self.update_index()?;
            let saved = index
                .entries
                .get(&dir.inode)
                .and_then(|names| names.get(name.to_bytes()));
            match (saved, live) {
                (Some(saved), _) => Ok(saved.as_ref().map(to_frozen_object).transpose()?),
                (None, Err(Errno::NOENT | Errno::NAMETOOLONG)) => Ok(None),
                (None, live) => Ok(Some(live?)),
            }
        })
    }

    /// Returns the entries of `dir` except `.` and `..`, sorted by name.
    pub fn list(&self, dir: &FrozenObject) -> Result<Vec<FrozenEntry>, ViewError> {
        self.query(|| {
            let live_dir = self.open_live(dir, libc::O_RDONLY | libc::O_DIRECTORY)?;
            crate::objects::trees::ensure_listable(&live_dir)?;
            // POSIX guarantees that a listing contains every entry that does not change during it.
            let mut entries = BTreeMap::new();
            for entry in rustix::fs::Dir::read_from(&live_dir)? {
                let entry = entry?;
                let kind = match entry.file_type() {
                    FileType::Unknown => {
                        statat(&live_dir, entry.file_name(), AtFlags::SYMLINK_NOFOLLOW)
                            .map(|stat| FileType::from_raw_mode(stat.st_mode))
                    }
                    kind => Ok(kind),
                };
                entries.insert(entry.file_name().to_bytes().to_vec(), (entry.ino(), kind));
            }
            let saved = self.update_index()?.entries.get(&dir.inode).cloned();
            for (name, object) in saved.unwrap_or_default() {
                let Some(object) = object else {
                    entries.remove(&name);
                    continue;
                };
                let stat = fstat(self.open_live(&to_frozen_object(&object)?, libc::O_PATH)?)?;
                entries.insert(
                    name,
                    (object.inode, Ok(FileType::from_raw_mode(stat.st_mode))),
                );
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
                .update_index()?
                .ranges_from(file.inode, offset)
                .take_while(|(start, _)| *start < end)
                .collect();
            for (start, range) in saved {
                let (from, to) = (start.max(offset), range.end.min(end));
                let target = &mut data[(from - offset) as usize..(to - offset) as usize];
                match range.record {
                    None => target.fill(0),
                    Some(at) => {
                        let (_, payload) = self.log.read_record_and_payload(at)?;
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
                .update_index()?
                .ranges_from(file.inode, offset)
                .find(|(_, range)| range.record.is_some())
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
                match self.update_index()?.ranges_from(file.inode, offset).next() {
                    Some((
                        start,
                        SavedRange {
                            end,
                            record: Some(_),
                        },
                    )) if start <= offset => offset = end,
                    _ => break,
                }
            }
            Ok(offset.min(file.size))
        })
    }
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
