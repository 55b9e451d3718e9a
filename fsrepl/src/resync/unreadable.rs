//! Continues a resync past pages that the primary's disk cannot read.
//!
//! The secondary's version of such a page replaces it if the records of both nodes prove that the
//! versions are equal, or if an operator has accepted it. Any other page is skipped, and the resync
//! then fails after it has sent everything else. The secondary is left as after an interruption, so
//! the activity logs still cover the page.

use super::file::FileSync;
use super::peer_version::PeerVersion;
use super::source::{BulkChannel, ResyncError, ResyncSource};
use crate::id::ObjectId;
use crate::limits::{COMPARE_BLOCK, PAGE_BYTES, RESYNC_UNREADABLE_PAGES};
use crate::objects::{OpenObject, RewriteTarget};
use crate::op::{self, QueryRequest, QueryResult};
use crate::os::media::{is_transfer_error, read_page};
use crate::os::sys::{Sys, find_next_data, read_fully};
use crate::ranges::Range;
use rustix::fd::AsFd;
use rustix::io::Errno;
use std::sync::atomic::Ordering::Relaxed;

fn round_down_to_page(offset: u64) -> u64 {
    offset - offset % PAGE_BYTES
}

/// Like [`read_page`], but through the page cache.
pub fn read_buffered_page(file: &OpenObject, offset: u64) -> Sys<Option<Vec<u8>>> {
    let mut page = vec![0; PAGE_BYTES as usize];
    match read_fully(file.as_fd(), offset, &mut page) {
        Ok(length) => {
            page.truncate(length);
            Ok(Some(page))
        }
        Err(err) if is_transfer_error(err) => Ok(None),
        Err(err) => Err(err),
    }
}

impl ResyncSource<'_> {
    /// Sends the start of a chunk that could not be read at once, without comparing it. It ends
    /// with the first block that has an unreadable page, because each failed read can take seconds
    /// and the caller holds the object's lock.
    pub(super) fn send_chunk_by_page(
        &mut self,
        bulk: &mut dyn BulkChannel,
        file: &mut FileSync,
        object: &OpenObject,
        (from, to): Range,
    ) -> Result<(), ResyncError> {
        let id = object.id;
        let local_error = |err| ResyncError::Local(id, err);
        let data = find_next_data(object, from).map_err(local_error)?;
        let start = round_down_to_page(data.unwrap_or(to).min(to)).max(from);

        self.volume.objects.poll_writeback_error(object);
        let mut pages = Vec::new();
        let mut until = to;
        let mut offset = round_down_to_page(start);
        while offset < until {
            let content = self.read_local_page(object, offset).map_err(local_error)?;
            if content.is_none() {
                until = until.min((offset + 1).next_multiple_of(COMPARE_BLOCK as u64));
            }
            pages.push((offset, content));
            offset += PAGE_BYTES;
        }

        // The range is visited again if an earlier block has to be sent first.
        if !file.advance_compared_offset(until, Vec::new()) {
            return Ok(());
        }
        if start > from && file.remote_may_have_data(from) {
            self.send_hole(id, from, start - from)?;
        }
        for (offset, content) in pages {
            let content = match content {
                None => self.replace_or_skip_page(bulk, object, offset)?,
                readable => readable,
            };
            let Some(content) = content else {
                continue;
            };

            // The secondary's digests of the data outside the range must stay valid.
            let first = start.max(offset);
            let end = until.min(offset + PAGE_BYTES);
            let part = content
                .get((first - offset) as usize..(end - offset) as usize)
                .ok_or(local_error(Errno::IO))?;
            self.send_data(id, object, first, part, file.remote_may_have_data(first))?;
        }
        self.progress.bytes.1.fetch_add(until - from, Relaxed);
        Ok(())
    }

    /// Returns the page at `offset`, or `None` if neither the disk nor its cache has it.
    fn read_local_page(&self, object: &OpenObject, offset: u64) -> Sys<Option<Vec<u8>>> {
        // After a failed flush, the disk may hold an older version than the cache.
        if self.volume.objects.disk_errors.has_failed_flush()
            && let Some(page) = read_buffered_page(object, offset)?
        {
            return Ok(Some(page));
        }
        match read_page(object, offset)? {
            None => read_buffered_page(object, offset),
            page => Ok(page),
        }
    }

    /// Overwrites an unreadable page with the secondary's version, and returns that. Returns `None`
    /// if the page is skipped instead. The caller holds the object's lock.
    fn replace_or_skip_page(
        &mut self,
        bulk: &mut dyn BulkChannel,
        object: &OpenObject,
        offset: u64,
    ) -> Result<Option<Vec<u8>>, ResyncError> {
        let id = object.id;
        self.volume.record_unreadable_page(object, offset);
        let stat = rustix::fs::fstat(object).map_err(|err| ResyncError::Local(id, err))?;
        let length = (stat.st_size as u64).saturating_sub(offset).min(PAGE_BYTES) as usize;

        let request = QueryRequest::Read(id, offset, PAGE_BYTES as u32);
        let mut page = match self.query_current_state(bulk, request)? {
            QueryResult::Read(Some((_, page))) => page.into_vec(),
            QueryResult::Read(None) | QueryResult::Unreadable => {
                self.skip_page(id, offset, PeerVersion::Unreadable);
                return Ok(None);
            }
            _ => return Err(ResyncError::unexpected_response()),
        };
        let is_equal = page.len() >= length
            && self.is_unchanged_on_primary(id, offset)
            && self.is_unchanged_on_secondary(bulk, id, offset)?;
        page.resize(length, 0);

        if is_equal || self.accepted_pages.contains_key(&(id, offset)) {
            let target = RewriteTarget::Disk;
            let written = self
                .volume
                .rewrite_on_primary(object, (offset, &page), target);
            // If the disk keeps another version, it may return that later. Only a failure of the
            // disk itself is recorded as damage, which lasts until a verify.
            if is_equal || written.err().is_none_or(is_transfer_error) {
                return Ok(Some(page));
            }
        }

        let version = if page.iter().all(|byte| *byte == 0) {
            PeerVersion::Zeros
        } else {
            PeerVersion::Uncertain
        };
        self.skip_page(id, offset, version);
        Ok(None)
    }

    fn skip_page(&mut self, id: ObjectId, offset: u64, version: PeerVersion) {
        if self.skipped_pages.len() < RESYNC_UNREADABLE_PAGES {
            self.skipped_pages.insert((id, offset), version);
        }
    }

    /// Returns true if this node's records prove that the secondary has all of its changes to the
    /// page, and if no difference or failed flush is known.
    fn is_unchanged_on_primary(&self, id: ObjectId, offset: u64) -> bool {
        let dir = self.volume;
        let Some(activity_log) = &dir.activity_log else {
            return false;
        };
        !self.scope.is_fully_dirty(id)
            && activity_log.is_page_unchanged(id, offset)
            && !dir.is_known_to_differ(id)
            && !dir.objects.disk_errors.has_failed_flush()
    }

    /// Asks the secondary for the same proof. Version 0.1.0 cannot give it.
    fn is_unchanged_on_secondary(
        &mut self,
        bulk: &mut dyn BulkChannel,
        id: ObjectId,
        offset: u64,
    ) -> Result<bool, ResyncError> {
        if !bulk.has_feature(op::REPORTS_UNCHANGED_PAGES) {
            return Ok(false);
        }
        match self.query_current_state(bulk, QueryRequest::Unchanged(id, offset))? {
            QueryResult::Unchanged(is_unchanged) => Ok(is_unchanged),
            _ => Err(ResyncError::unexpected_response()),
        }
    }

    /// Evaluates `request` after all operations that have been sent.
    fn query_current_state(
        &mut self,
        bulk: &mut dyn BulkChannel,
        request: QueryRequest,
    ) -> Result<QueryResult, ResyncError> {
        let number = self.send_query(bulk, request, self.stream.last_seq())?;
        self.await_response(bulk, number)
    }

    /// Fails if a page has been skipped, once the secondary has applied everything else.
    pub(super) fn ensure_no_page_skipped(&mut self) -> Result<(), ResyncError> {
        if self.skipped_pages.is_empty() {
            return Ok(());
        }
        if !self.stream.flush_pending() || !self.stream.wait_applied(self.stream.last_seq()) {
            return Err(ResyncError::Connection);
        }
        let skipped = std::mem::take(&mut self.skipped_pages);
        Err(ResyncError::Unreadable(skipped))
    }
}
