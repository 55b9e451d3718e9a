//! A segment: the snapshot of one directory from one recovery point until the next.
//!
//! Each segment has a directory of its own in `.understudy/views`, with its undo log and a link to
//! every file that was deleted. A deleted directory needs no link, because all its entries are in
//! the logs. Nothing is flushed, and no change is ever refused.

use super::log::{self, ObjectRef, UndoRecord};
use super::{Inner, REMOVED_DIR, Snapshot, create_or_open_dir};
use crate::limits::{VIEW_MAX_SAVE_TIME, VIEW_TRUNCATE_STEP};
use crate::objects::trees::{open_directory, remove_tree};
use crate::os::sys::{self, Sys};
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{AtFlags, unlinkat};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::ffi::{CStr, CString};
use std::io;
use std::sync::atomic::AtomicBool;
use uuid::Uuid;

/// Version 0.1.0 empties this directory when it starts. That discards the points, which its
/// changes would falsify.
const VIEWS_DIR: &CStr = c"views";

/// The extent of a segment in one directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentSize {
    /// The end of the last record in the log.
    pub log_length: u64,
    /// The disk space of the log and of the deleted files.
    pub bytes: u64,
}

impl SegmentSize {
    /// Returns true if anything has changed during the segment.
    pub fn has_records(self) -> bool {
        self.log_length > log::BLOCK as u64
    }
}

pub fn format_name(id: impl ToString) -> CString {
    CString::new(id.to_string()).expect("an ID should contain no NUL")
}

/// Opens the directory that holds all segments.
pub fn open_views_dir(meta_dir: impl AsFd) -> Sys<OwnedFd> {
    open_directory(meta_dir, VIEWS_DIR)
}

pub(super) fn create_segment_dir(meta_dir: impl AsFd, id: Uuid) -> Sys<OwnedFd> {
    create_or_open_dir(create_or_open_dir(meta_dir, VIEWS_DIR)?, &format_name(id))
}

pub fn open_segment_dir(meta_dir: impl AsFd, id: Uuid) -> Sys<OwnedFd> {
    open_directory(open_views_dir(meta_dir)?, &format_name(id))
}

/// Opens the log of segment `id`, for example to lock it.
pub fn open_segment_log(meta_dir: impl AsFd, id: Uuid) -> Sys<std::fs::File> {
    log::open_file(&open_segment_dir(meta_dir, id)?)
}

impl Snapshot {
    pub fn measure_segment(&self) -> SegmentSize {
        self.inner.lock().measure()
    }

    /// Returns true if an operation that this segment has saved in advance is probably still to
    /// come. A new segment would have to save it again, and in a shorter time.
    pub fn expects_erasure(&self) -> bool {
        let saved_at = self.inner.lock().saved_early_at;
        saved_at.is_some_and(|time| time.elapsed() < VIEW_MAX_SAVE_TIME)
    }

    /// Ends the segment, and directs its readers to `next`. A later change revokes the points.
    pub fn close_segment(&self, next: Option<Uuid>) -> io::Result<SegmentSize> {
        let mut inner = self.inner.lock();
        let size = inner.measure();
        inner.failure = Some("the data changed after its undo log was closed".into());
        inner.clear_index();

        if let Some(next) = next {
            inner.log.append_record(&UndoRecord::Next(next), &[], 0)?;
        }
        Ok(size)
    }
}

impl Inner {
    fn measure(&self) -> SegmentSize {
        SegmentSize {
            log_length: self.log.length(),
            bytes: self.used_bytes,
        }
    }
}

/// The last segment of an engine that was killed.
pub struct RecoveredSegment {
    pub size: SegmentSize,
    /// True if the engine was about to delete a file that still exists.
    pub had_unfinished_removal: bool,
}

/// Finds the end of segment `id`, and removes its links to the files that were not deleted after
/// all. Such a link would hide the later removal of the file's last name.
pub fn recover_segment(
    root: BorrowedFd<'_>,
    meta_dir: &OwnedFd,
    id: Uuid,
) -> io::Result<RecoveredSegment> {
    let segment_dir = open_segment_dir(meta_dir, id)?;
    let removed_dir = open_directory(&segment_dir, REMOVED_DIR)?;
    let mut removals = Vec::new();
    let log_length = log::recover_segment(&segment_dir, |record| {
        if let UndoRecord::Removal { dir, name, inode } = record {
            removals.push((dir, name, inode));
        }
    })?;

    let mut recovered = RecoveredSegment {
        size: SegmentSize {
            log_length,
            bytes: log_length,
        },
        had_unfinished_removal: false,
    };
    for (dir, name, inode) in removals {
        let link = format_name(inode);
        let Some(stat) = sys::stat_if_present(&removed_dir, &*link)? else {
            continue;
        };
        if stat.st_nlink > 1 && find_entry(root, &dir, &name)? == Some(inode) {
            unlinkat(&removed_dir, &*link, AtFlags::empty())?;
            recovered.had_unfinished_removal = true;
        } else {
            recovered.size.bytes += stat.st_blocks as u64 * 512;
        }
    }
    Ok(recovered)
}

/// Returns the inode number of `name` in `dir`, if both exist.
fn find_entry(root: BorrowedFd<'_>, dir: &ObjectRef, name: &[u8]) -> Sys<Option<u64>> {
    let handle = dir.file_handle().ok_or(Errno::INVAL)?;
    match sys::open_by_handle(root, &handle, libc::O_PATH) {
        Err(Errno::STALE | Errno::NOENT) => Ok(None),
        dir => Ok(sys::stat_if_present(dir?, name)?.map(|stat| stat.st_ino)),
    }
}

/// Deletes the entry `name` of the views directory, which no valid point may need.
pub fn delete_segment(views_dir: &OwnedFd, name: &CStr) -> Sys<()> {
    // Unlinking the log frees nothing while a reader has it open.
    if let Ok(segment_dir) = open_directory(views_dir, name) {
        let _ = log::truncate_in_steps(&segment_dir, VIEW_TRUNCATE_STEP);
    }
    remove_tree(views_dir, name, &AtomicBool::new(false))
}
