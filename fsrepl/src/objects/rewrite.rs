//! Overwrites an unreadable page with its own content from the peer, on either node (ADR 137).
//!
//! The kernel reads a page before it modifies a part of it. The last page of a file is therefore
//! written whole, and the file is then truncated to its size again.

use super::{Objects, OpenObject, credentials, mtime, set_mtime};
use crate::id::{IdSet, ObjectId};
use crate::io::page_cache::list_partial_pages;
use crate::limits::PAGE_BYTES;
use crate::os::inode_flags::retry_with_immutable_and_append_cleared;
use crate::os::media::{Page, read_page, write_page};
use crate::os::sys::{self, Sys};
use parking_lot::Mutex;
use rustix::fd::{AsFd, OwnedFd};
use rustix::fs::{Stat, fstat, ftruncate};
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::ffi::CStr;
use std::ops::Range;

/// The attribute that the kernel removes at every write, even by root.
const CAPABILITIES: &CStr = c"security.capability";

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
    /// Held while a file is too long.
    active: Mutex<()>,
}

impl Objects {
    /// Returns the offsets of the unreadable pages that a change of `range` has to read: those that
    /// it covers in part, and the last one if it extends the file. Counts each as a read error.
    pub fn find_unreadable_edges(&self, file: &OpenObject, range: Range<u64>) -> Sys<Vec<u64>> {
        credentials::switch_to_root();
        let size = fstat(file)?.st_size as u64;
        let edges = list_partial_pages(range.start.min(size)..range.end);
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
            length => Some(&capabilities[..length?]),
        };
        // The pending time hides the one that the write sets.
        self.times.apply_pending_mtime(file.id, &mut stat);
        self.times.set_pending_mtime(file.id, mtime(&stat));
        retry_with_immutable_and_append_cleared(&[file.as_fd()], || {
            let fd = sys::reopen(file.as_fd(), libc::O_RDWR | libc::O_NOATIME)?;
            let written = self.write_padded(file.id, &fd, (offset, data), target);
            if let Some(value) = capabilities {
                sys::set_xattr(fd.as_fd(), CAPABILITIES, value, 0)?;
            }
            set_mtime(fd.as_fd(), mtime(&stat))?;
            written.and_then(|()| match target {
                RewriteTarget::Disk => sys::fdatasync_range(fd.as_fd(), offset..offset + length),
                RewriteTarget::Cache => Ok(()),
            })
        })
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

    fn write_padded(
        &self,
        id: ObjectId,
        fd: &OwnedFd,
        (offset, data): (u64, &[u8]),
        target: RewriteTarget,
    ) -> Sys<()> {
        let mut page = Page([0; _]);
        page.0[..data.len()].copy_from_slice(data);
        let write = || match target {
            RewriteTarget::Cache => write_page(fd, offset, &page),
            RewriteTarget::Disk => match sys::reopen(fd.as_fd(), libc::O_WRONLY | libc::O_DIRECT) {
                // The file system does not support direct I/O.
                Err(Errno::INVAL) => write_page(fd, offset, &page),
                direct => write_page(direct?, offset, &page),
            },
        };
        if data.len() == page.0.len() {
            return write();
        }
        self.padding.files.lock().insert(id);
        let _active = self.padding.active.lock();
        // The truncation needs the page in the cache, in case the disk still cannot read it.
        let written = write().and_then(|()| write_page(fd, offset, &page));
        let size = offset + data.len() as u64;
        if fstat(fd)?.st_size as u64 != size {
            ftruncate(fd, size)
                .inspect_err(|err| self.disk_errors.record_damage("a write", *err))?;
        }
        written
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
