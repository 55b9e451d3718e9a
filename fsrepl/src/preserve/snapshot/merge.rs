//! Joins consecutive segments, after the points between them have been given up.
//!
//! The first segment receives those records of the others that concern something which it has not
//! saved itself, and which existed when it began. It stays valid up to its previous length, so an
//! interrupted merge can be repeated.

use super::log::{LogReader, UndoLog, UndoRecord};
use super::segment::{SegmentSize, format_name, open_segment_dir};
use super::{REMOVED_DIR, ReplayedState, hash_directory_entry};
use crate::id::ObjectId;
use crate::objects::trees::open_directory;
use crate::os::inode_flags::retry_with_immutable_and_append_cleared;
use crate::os::sys;
use rustix::fd::{AsFd, OwnedFd};
use rustix::io::Errno;
use std::io;
use uuid::Uuid;

/// A segment that is being extended.
pub struct SegmentMerger<'a> {
    meta_dir: &'a OwnedFd,
    log: UndoLog,
    removed_dir: OwnedFd,
    saved: ReplayedState,
    /// The disk space of the deleted files.
    removed_bytes: u64,
    /// Fails if the merge must stop.
    check: &'a dyn Fn() -> io::Result<()>,
}

impl<'a> SegmentMerger<'a> {
    pub fn open(
        meta_dir: &'a OwnedFd,
        id: Uuid,
        size: SegmentSize,
        check: &'a dyn Fn() -> io::Result<()>,
    ) -> io::Result<SegmentMerger<'a>> {
        let segment_dir = open_segment_dir(meta_dir, id)?;
        let mut saved = ReplayedState::default();
        LogReader::open(&segment_dir)?.visit_records(size.log_length, |_, record, length| {
            saved.replay_record(&record, length);
            check()
        })?;

        Ok(SegmentMerger {
            meta_dir,
            log: UndoLog::reopen_segment(&segment_dir, size.log_length)?,
            removed_dir: open_directory(&segment_dir, REMOVED_DIR)?,
            saved,
            removed_bytes: size.bytes.saturating_sub(size.log_length),
            check,
        })
    }

    pub fn size(&self) -> SegmentSize {
        SegmentSize {
            log_length: self.log.length(),
            bytes: self.log.length() + self.removed_bytes,
        }
    }

    /// Adds what is needed of the next segment.
    pub fn absorb(&mut self, id: Uuid, size: SegmentSize) -> io::Result<()> {
        let segment_dir = open_segment_dir(self.meta_dir, id)?;
        let removed_dir = open_directory(&segment_dir, REMOVED_DIR)?;
        let reader = LogReader::open(&segment_dir)?;

        reader.visit_records(size.log_length, |at, record, length| {
            (self.check)()?;
            match record {
                UndoRecord::Data { inode, offset } => {
                    self.add_data(inode, offset..offset + length, || {
                        Ok(reader.read_record_and_payload(at)?.1)
                    })
                }
                UndoRecord::Hole {
                    inode,
                    offset,
                    length,
                } => self.add_hole(inode, offset..offset + length),
                _ if !self.is_needed(&record) => Ok(()),
                UndoRecord::Removal { inode, .. } => {
                    self.take_over_link(&removed_dir, inode)?;
                    self.append(&record, &[])
                }
                _ => self.append(&record, &[]),
            }
        })
    }

    fn is_new(&self, inode: u64) -> bool {
        self.saved.created.contains(ObjectId(inode))
    }

    /// Returns true if a record without content adds anything.
    fn is_needed(&self, record: &UndoRecord) -> bool {
        match record {
            UndoRecord::Created { inode } | UndoRecord::Removal { inode, .. } => {
                !self.is_new(*inode)
            }
            UndoRecord::Attributes(attributes) => {
                let inode = attributes.object.inode;
                !self.is_new(inode) && !self.saved.objects.contains(ObjectId(inode))
            }
            UndoRecord::Name { dir, name, .. } => {
                let key = hash_directory_entry(dir.inode, name);
                !self.is_new(dir.inode) && !self.saved.names.contains(&key)
            }
            _ => false,
        }
    }

    /// Returns the parts of `range` that the file had at the beginning, and that are not saved.
    fn list_unsaved(&self, inode: u64, range: std::ops::Range<u64>) -> Vec<(u64, u64)> {
        match self.saved.files.get(&inode) {
            Some(file) if range.start < file.size && !self.is_new(inode) => {
                let end = range.end.min(file.size);
                file.saved.find_missing_ranges(range.start, end)
            }
            _ => Vec::new(),
        }
    }

    fn add_data(
        &mut self,
        inode: u64,
        range: std::ops::Range<u64>,
        read_payload: impl FnOnce() -> io::Result<Vec<u8>>,
    ) -> io::Result<()> {
        let start = range.start;
        let unsaved = self.list_unsaved(inode, range);
        if unsaved.is_empty() {
            return Ok(());
        }

        let payload = read_payload()?;
        for (offset, end) in unsaved {
            let part = &payload[(offset - start) as usize..(end - start) as usize];
            self.append(&UndoRecord::Data { inode, offset }, part)?;
        }
        Ok(())
    }

    fn add_hole(&mut self, inode: u64, range: std::ops::Range<u64>) -> io::Result<()> {
        for (offset, end) in self.list_unsaved(inode, range) {
            let hole = UndoRecord::Hole {
                inode,
                offset,
                length: end - offset,
            };
            self.append(&hole, &[])?;
        }
        Ok(())
    }

    /// Moves the link to a deleted file here. A directory has none, and an interrupted merge may
    /// have moved it already.
    fn take_over_link(&mut self, from: &OwnedFd, inode: u64) -> io::Result<()> {
        let name = format_name(inode);
        match crate::objects::trees::open_file_or_dir(from.as_fd(), &name) {
            Err(Errno::NOENT) => {}
            file => {
                let file = file?;
                let fds = Vec::from_iter(file.iter().map(AsFd::as_fd));
                retry_with_immutable_and_append_cleared(&fds, || {
                    rustix::fs::renameat(from, &*name, &self.removed_dir, &*name)
                })?;
            }
        }

        if let Some(stat) = sys::stat_if_present(&self.removed_dir, &*name)? {
            self.removed_bytes += stat.st_blocks as u64 * 512;
        }
        Ok(())
    }

    fn append(&mut self, record: &UndoRecord, payload: &[u8]) -> io::Result<()> {
        self.saved.replay_record(record, payload.len() as u64);
        self.log.append_record(record, payload, 0).map(drop)
    }
}
