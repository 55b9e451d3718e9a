//! Serves and repairs unreadable data from the secondary, as md RAID 1 does.
//!
//! Data is fetched under the object's lock, and the secondary responds only after it has applied
//! everything sent so far. At that point of the stream, both copies of the file are equal.
//!
//! A rewrite marks only the attributes of its file as dirty. The content does not change, and a
//! resync would need an operator for a marked page that remains unreadable.

use super::replicated_dir::{ReplicatedDir, TrackedOp};
use crate::id::ObjectId;
use crate::limits::{FETCH_BYTES, PAGE_BYTES};
use crate::objects::{OpenObject, RewriteTarget, credentials};
use crate::op::{Op, QueryRequest, QueryResult, kind};
use crate::os::media::{is_transfer_error, read_page};
use crate::os::sys::{self, Sys};
use rustix::fd::AsFd;
use rustix::fs::fstat;
use rustix::io::Errno;
use std::ops::Range;

impl ReplicatedDir {
    /// Fills `buffer`, or reads to the end of the file, and returns the number of bytes. FUSE takes
    /// a short count for the size of the file, so an error after some data fails the whole read.
    pub fn read(&self, file: &OpenObject, offset: u64, buffer: &mut [u8]) -> Sys<usize> {
        match sys::read_fully(file.as_fd(), offset, buffer) {
            Ok(length) if self.was_read_reliable(file) => return Ok(length),
            Err(err) if !is_transfer_error(err) => return Err(err),
            _ => self.objects.poll_writeback_error(file),
        }
        credentials::switch_to_root();
        let _guard = self.objects.locks.lock_one(file.id);
        let size = fstat(file)?.st_size as u64;
        let length = size.saturating_sub(offset).min(buffer.len() as u64) as usize;
        let parts = buffer[..length].chunks_mut(FETCH_BYTES);
        for (offset, part) in (offset..).step_by(FETCH_BYTES).zip(parts) {
            self.read_from_either_node(file, offset, part)?;
        }
        Ok(length)
    }

    /// Returns true if the data that was just read from `file` without its lock may be used.
    pub fn was_read_reliable(&self, file: &OpenObject) -> bool {
        self.objects.poll_writeback_error(file);
        !self.objects.disk_errors.has_failed_flush() && !self.objects.was_padded(file.id)
    }

    /// Fills `buffer`, which ends within the file. The caller holds the object's lock.
    fn read_from_either_node(&self, file: &OpenObject, offset: u64, buffer: &mut [u8]) -> Sys<()> {
        // After a failed flush, any local page may be outdated.
        if self.objects.disk_errors.has_failed_flush()
            && let Some(data) = self.fetch(file, offset, buffer.len() as u64)?
        {
            if self.is_known_to_differ(file.id) {
                // Neither copy can be trusted, unless they agree.
                let local = sys::read_fully(file.as_fd(), offset, buffer);
                let is_equal = local == Ok(buffer.len()) && *buffer == *data;
                return is_equal.then_some(()).ok_or(Errno::IO);
            }
            buffer.copy_from_slice(data.get(..buffer.len()).ok_or(Errno::IO)?);
            return Ok(());
        }
        if sys::read_fully(file.as_fd(), offset, buffer) == Ok(buffer.len()) {
            return Ok(());
        }
        let skipped = offset % PAGE_BYTES;
        let mut data = Vec::new();
        for page in (offset - skipped..offset + buffer.len() as u64).step_by(PAGE_BYTES as usize) {
            data.extend(match read_page(file, page)? {
                Some(local) => local,
                None => {
                    self.record_unreadable_page(file, page);
                    self.repair_page(file, page, RewriteTarget::Disk)?
                }
            });
        }
        let range = skipped as usize..skipped as usize + buffer.len();
        buffer.copy_from_slice(data.get(range).ok_or(Errno::IO)?);
        Ok(())
    }

    /// Counts a read error, and also damage if it is the file's block map that is unreadable.
    pub(crate) fn record_unreadable_page(&self, file: &OpenObject, offset: u64) {
        self.objects.disk_errors.record_read_error(file.id, offset);
        if let Err(err) = sys::find_next_data(file, offset) {
            self.objects.record_if_damage("reading metadata", err);
        }
    }

    /// Runs `change`, which modifies `range` and may be repeated. If it fails on a page that it has
    /// to read, repairs that page and runs it again. The caller holds the object's lock.
    pub(super) fn retry_after_repair<T>(
        &self,
        file: &OpenObject,
        range: Range<u64>,
        tracked: &TrackedOp<'_>,
        change: impl Fn() -> Sys<T>,
    ) -> Sys<T> {
        match change() {
            Err(err) if is_transfer_error(err) => {}
            other => return other,
        }
        let pages = self.objects.find_unreadable_edges(file, range)?;
        if pages.is_empty() {
            return Err(Errno::IO);
        }
        for page in pages {
            self.repair_page(file, page, RewriteTarget::Cache)
                .inspect_err(|_| tracked.is_error_counted.set(true))?;
        }
        change()
    }

    /// Fetches and returns an unreadable page, and attempts to rewrite it. Fails with `EIO` if the
    /// secondary has no trustworthy copy.
    fn repair_page(&self, file: &OpenObject, offset: u64, target: RewriteTarget) -> Sys<Vec<u8>> {
        if self.is_known_to_differ(file.id) {
            return Err(Errno::IO);
        }
        let data = self.fetch(file, offset, PAGE_BYTES)?.ok_or(Errno::IO)?;
        // After a failure, the secondary keeps supplying the page.
        let _ = self.rewrite_on_primary(file, (offset, &data), target);
        Ok(data)
    }

    /// Returns true if a verify has found a difference that may be in this object.
    pub(crate) fn is_known_to_differ(&self, id: ObjectId) -> bool {
        let differing = self.differing_objects.lock();
        differing.as_ref().is_none_or(|ids| ids.contains(id))
    }

    /// Returns the secondary's data up to the end of the file, or `None` if no in-sync secondary
    /// has the file. Fails with `EIO` if one has it, but does not supply the data.
    fn fetch(&self, file: &OpenObject, offset: u64, length: u64) -> Sys<Option<Vec<u8>>> {
        let peer = self.peer_copy.lock().clone();
        let Some(peer) = peer.filter(|_| !self.is_unreplicated(file.id)) else {
            return Ok(None);
        };
        let size = fstat(file)?.st_size as u64;
        let length = length.min(size.saturating_sub(offset));
        match peer.query(QueryRequest::Read(file.id, offset, length as u32)) {
            Some(QueryResult::Read(Some((peer_size, data))))
                if peer_size == size && data.len() as u64 == length =>
            {
                Ok(Some(data.into_vec()))
            }
            None | Some(QueryResult::Read(None)) => Ok(None),
            Some(_) => Err(Errno::IO),
        }
    }

    /// Overwrites an unreadable local page, and logs the result. The caller holds its file's lock.
    pub(crate) fn rewrite_on_primary(
        &self,
        file: &OpenObject,
        page: (u64, &[u8]),
        target: RewriteTarget,
    ) -> Sys<()> {
        let tracked = self.begin_op();
        let marked = tracked.mark_object_dirty(file);
        let result = marked.and_then(|_| self.objects.rewrite_page(file, page, target));
        self.objects.log_rewrite(file.id, page.0, result);
        result
    }

    /// Makes the secondary attempt to overwrite an unreadable page. Unlike a query, an operation
    /// cannot be overtaken by a later write. The caller holds the object's lock.
    pub(crate) fn rewrite_on_secondary(&self, id: ObjectId, page: (u64, &[u8])) -> Sys<()> {
        let (tracked, (offset, payload)) = (self.begin_op(), page);
        tracked.mark_attrs_dirty(id)?;
        let build_op = |resync_epoch: Option<u32>| {
            resync_epoch.is_none().then(|| Op {
                offset,
                payload,
                ..Op::new(kind::REWRITE, id)
            })
        };
        tracked.finish(self.submit_op_with_payload(false, Box::new(|_| ()), &build_op));
        Ok(())
    }
}
