//! Overwrites an unreadable page with its own content from the peer, on either node.
//!
//! The kernel reads a page before it modifies a part of it. The last page of a file is therefore
//! written whole, and the file is then truncated to its size again. A record on disk lets
//! the next engine undo that, and the other side effects of the write, after a crash.

use super::trees::open_directory;
use super::{META_DIR, Objects, OpenObject, credentials, mtime, set_mtime};
use crate::id::{IdSet, ObjectId, Timestamp};
use crate::io::page_cache::list_partial_pages;
use crate::limits::PAGE_BYTES;
use crate::os::durable::{read_json_at, replace_file_at};
use crate::os::inode_flags::{self, LOCKING, retry_with_immutable_and_append_cleared};
use crate::os::media::{Page, read_page, write_page};
use crate::os::sys::{self, Handle, Sys};
use parking_lot::Mutex;
use rustix::fd::{AsFd, BorrowedFd};
use rustix::fs::{AtFlags, Stat, fstat, fsync, ftruncate, unlinkat};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ffi::CStr;
use std::io;
use std::ops::Range;

/// The attribute that the kernel removes at every write, even by root.
const CAPABILITIES: &CStr = c"security.capability";

/// The file in the metadata directory that holds the [`Original`] of a running rewrite.
const RECORD_FILE: &str = "rewrite-1.json";

/// The properties of a file that a rewrite changes temporarily.
#[derive(Serialize, Deserialize)]
struct Original {
    handle: (i32, Vec<u8>),
    size: u64,
    mtime: Timestamp,
    flags: u32,
    capabilities: Option<Vec<u8>>,
}

impl Original {
    /// Runs `write` with a writable descriptor of `file`, and then restores these properties.
    /// Returns the result of `write` unless restoring fails.
    fn restore_after<T>(
        &self,
        file: BorrowedFd<'_>,
        write: impl Fn(BorrowedFd<'_>) -> T,
    ) -> Sys<T> {
        retry_with_immutable_and_append_cleared(&[file], || {
            let fd = sys::reopen(file, libc::O_RDWR | libc::O_NOATIME)?;
            let written = write(fd.as_fd());
            if fstat(&fd)?.st_size as u64 != self.size {
                ftruncate(&fd, self.size)?;
            }
            if let Some(value) = &self.capabilities {
                sys::set_xattr(fd.as_fd(), CAPABILITIES, value, 0)?;
            }
            set_mtime(fd.as_fd(), self.mtime).map(|()| written)
        })
    }
}

/// Undoes the side effects of a rewrite that a crash has interrupted, if there is one.
pub(super) fn recover(root: BorrowedFd<'_>, meta_dir: BorrowedFd<'_>) -> io::Result<()> {
    let original: Original = match read_json_at(meta_dir, RECORD_FILE, PAGE_BYTES) {
        Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(()),
        other => other?,
    };
    let restore = || {
        let (handle_type, bytes) = &original.handle;
        let handle = Handle::from_parts(*handle_type, bytes).ok_or(Errno::INVAL)?;
        let file = sys::open_by_handle(root, &handle, libc::O_RDONLY | libc::O_NONBLOCK)?;
        // Anything but padding shows that the file has been modified since.
        let (size, mut excess) = (fstat(&file)?.st_size as u64, Page([0; _]));
        if size != original.size {
            sys::read_fully(file.as_fd(), original.size, &mut excess.0)?;
            if Some(size) != original.size.checked_next_multiple_of(PAGE_BYTES)
                || excess.0.iter().any(|byte| *byte != 0)
            {
                return Ok(());
            }
        }
        original.restore_after(file.as_fd(), |_| ())?;
        if original.flags & LOCKING != 0 {
            inode_flags::try_set_flags(file.as_fd(), original.flags)?;
        }
        fsync(&file)
    };
    Ok(restore().and(remove_record(meta_dir))?)
}

fn remove_record(meta_dir: BorrowedFd<'_>) -> Sys<()> {
    unlinkat(meta_dir, RECORD_FILE, AtFlags::empty()).and_then(|()| fsync(meta_dir))
}

/// Writes `data` as a whole page, which may extend the file.
fn write_padded(
    fd: BorrowedFd<'_>,
    (offset, data): (u64, &[u8]),
    target: RewriteTarget,
) -> Sys<()> {
    let mut page = Page([0; _]);
    page.0[..data.len()].copy_from_slice(data);
    if target == RewriteTarget::Cache {
        return write_page(fd, offset, &page);
    }
    match sys::reopen(fd, libc::O_WRONLY | libc::O_DIRECT) {
        // The file system does not support direct I/O.
        Err(Errno::INVAL) => write_page(fd, offset, &page),
        direct => write_page(direct?, offset, &page),
    }?;
    if data.len() < page.0.len() {
        // The truncation needs the page in the cache, in case the disk still cannot read it.
        return write_page(fd, offset, &page);
    }
    sys::fdatasync_range(fd, offset..offset + PAGE_BYTES)
}

/// The destination of a rewritten page.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum RewriteTarget {
    /// The disk, with a flush. Unlike a failed writeback, a failure of this direct write does not
    /// fail the application's next flush.
    Disk,
    /// The page cache, for a change of the page that follows at once.
    Cache,
}

/// Hides the temporary size of a file from requests that take no object lock.
#[derive(Default)]
pub(super) struct Padding {
    /// The files whose last page has been rewritten. This is a leaf lock.
    files: Mutex<IdSet>,
    /// Held while [`RECORD_FILE`] exists, and thus while a file is too long.
    active: Mutex<()>,
}

impl Objects {
    /// Returns the offsets of the unreadable pages that a change of `range` has to read: those that
    /// it covers in part, and the last one if it extends the file. Counts each as a read error.
    pub fn find_unreadable_edges(&self, file: &OpenObject, range: Range<u64>) -> Sys<Vec<u64>> {
        credentials::switch_to_root();
        let size = fstat(file)?.st_size as u64;
        let edges = list_partial_pages(range.clone()).chain((range.end > size).then_some(size));
        let mut unreadable = Vec::new();
        for offset in BTreeSet::from_iter(edges.map(|edge| edge - edge % PAGE_BYTES)) {
            if read_page(file, offset)?.is_none() {
                self.disk_errors.record_read_error(file.id, offset);
                unreadable.push(offset);
            }
        }
        Ok(unreadable)
    }

    /// Overwrites the page at `offset` with `data`, and preserves all attributes except the ctime.
    /// The caller holds the object's lock.
    ///
    /// # Errors
    /// `EINVAL` unless `data` is exactly the part of one page that lies within the file.
    pub fn rewrite_page(
        &self,
        file: &OpenObject,
        (offset, data): (u64, &[u8]),
        target: RewriteTarget,
    ) -> Sys<()> {
        credentials::switch_to_root();
        let mut stat = fstat(file)?;
        let length = (stat.st_size as u64).saturating_sub(offset).min(PAGE_BYTES);
        if !offset.is_multiple_of(PAGE_BYTES) || length == 0 || data.len() as u64 != length {
            return Err(Errno::INVAL);
        }
        self.snapshot_before_attribute_change(file)?;
        let mut capabilities = [0; 64];
        let capabilities = match sys::get_xattr(file.as_fd(), CAPABILITIES, &mut capabilities) {
            Err(Errno::NODATA | Errno::OPNOTSUPP) => None,
            length => Some(capabilities[..length?].to_vec()),
        };
        // The pending time hides the one that the write sets.
        self.times.apply_pending_mtime(file.id, &mut stat);
        self.times.set_pending_mtime(file.id, mtime(&stat));
        let handle = sys::name_to_handle(file.as_fd(), c"")?;
        let original = Original {
            handle: (handle.parts().0, handle.parts().1.to_vec()),
            size: stat.st_size as u64,
            mtime: mtime(&stat),
            flags: inode_flags::get_flags(file).unwrap_or(0),
            capabilities,
        };
        let rewrite = || {
            original
                .restore_after(file.as_fd(), |fd| write_padded(fd, (offset, data), target))
                .inspect_err(|err| self.record_if_damage("a write", *err))?
        };
        if length < PAGE_BYTES {
            self.padding.files.lock().insert(file.id);
        } else if original.flags & LOCKING == 0 && original.capabilities.is_none() {
            // A crash can change only the modification time.
            return rewrite();
        }
        let _active = self.padding.active.lock();
        let meta_dir = open_directory(self.root(), &sys::to_cstring(META_DIR.as_ref())?)?;
        let record = serde_json::to_vec(&original).map_err(|_| Errno::INVAL)?;
        let result = replace_file_at(&meta_dir, RECORD_FILE, &record, 0o600)
            .map_err(|err| sys::to_errno(&err))
            .and_then(|()| rewrite());
        // The shared descriptor must keep a writeback error for the application's next flush.
        let flushed = sys::reopen(file.as_fd(), libc::O_RDONLY).and_then(fsync);
        result.and(flushed).and(remove_record(meta_dir.as_fd()))
    }

    /// Logs the result of a rewrite. A failure has no other effect, because the peer has the data.
    pub fn log_rewrite(&self, id: ObjectId, offset: u64, result: Sys<()>) {
        match result {
            _ if !self.disk_errors.should_log() => {}
            Ok(()) => tracing::info!(%id, offset, "rewrote an unreadable page from the other node"),
            Err(err) => tracing::warn!(
                %id,
                offset,
                %err,
                "failed to rewrite an unreadable page, so only the other node has it; replace \
                 this disk"
            ),
        }
    }

    /// Returns true if an access to `id` without its lock may have seen a temporary size.
    pub fn was_padded(&self, id: ObjectId) -> bool {
        self.padding.files.lock().contains(id)
    }

    /// Corrects the size in `stat` if it may be a temporary one.
    pub(super) fn remove_padding(&self, id: ObjectId, stat: &mut Stat) {
        if self.was_padded(id) {
            let _active = self.padding.active.lock();
            // The same call has just succeeded, so it fails only if the file has been removed.
            if let Ok(current) = self.open_for_metadata(id).and_then(|file| fstat(&*file)) {
                stat.st_size = current.st_size;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::{self, File};

    /// Regression test: the padding of an interrupted rewrite was replicated.
    #[test]
    fn recovery_removes_padding_but_no_data() {
        testbed::require_root();
        for (byte, expected_size) in [(0, 100), (1, PAGE_BYTES)] {
            let temp = tempfile::tempdir().unwrap();
            let (dir, path) = (File::open(temp.path()).unwrap(), temp.path().join("file"));
            fs::write(&path, [byte; PAGE_BYTES as usize]).unwrap();
            let handle = sys::name_to_handle(dir.as_fd(), c"file").unwrap();
            let original = Original {
                handle: (handle.parts().0, handle.parts().1.to_vec()),
                size: 100,
                mtime: Timestamp::default(),
                flags: 0,
                capabilities: None,
            };
            let record = temp.path().join(RECORD_FILE);
            fs::write(&record, serde_json::to_vec(&original).unwrap()).unwrap();
            recover(dir.as_fd(), dir.as_fd()).unwrap();
            assert_eq!(fs::metadata(&path).unwrap().len(), expected_size);
            assert!(!record.exists());
        }
    }
}
