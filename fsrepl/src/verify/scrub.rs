//! Rewrites the pages that only one node can read.

use super::{DifferenceKind, Side, Verifier, VerifyError, invalid_response_error};
use crate::id::ObjectId;
use crate::limits::PAGE_BYTES;
use crate::objects::RewriteTarget;
use crate::op::{QueryRequest, QueryResult};
use crate::os::media::read_page;
use std::sync::atomic::Ordering::Relaxed;

impl Verifier<'_> {
    /// Processes the pages that a node could not read. This follows the comparison of their files,
    /// because a copy that differs elsewhere is no source for them.
    pub(super) fn scrub_unreadable_pages(&mut self) -> Result<(), VerifyError> {
        for (id, offset) in std::mem::take(&mut self.unreadable_pages) {
            self.fail_if_stop_requested()?;
            self.scrub_page(id, offset)?;
        }
        Ok(())
    }

    fn scrub_page(&mut self, id: ObjectId, offset: u64) -> Result<(), VerifyError> {
        let dir = self.replicated_dir;
        let _guard = dir.objects.locks.lock_one(id);
        if dir.is_unreplicated(id) || self.absent.contains(id) || self.is_excluded(id) {
            return Ok(());
        }
        let Some(file) = self.check_local(id, dir.objects.get_or_open(id))? else {
            return Ok(());
        };
        let Some(local) = self.check_local(id, read_page(&*file, offset))? else {
            return Ok(());
        };
        if local.is_none() {
            dir.record_unreadable_page(&file, offset);
        }
        dir.objects.poll_writeback_error(&file);
        let remote = self.fetch_page(id, offset)?;
        let is_page_equal = |page: &Vec<u8>, read: Option<Vec<u8>>| read.as_ref() == Some(page);
        let (target, is_repaired) = match (local, remote) {
            (None, Some(page)) if self.is_trusted(Side::Secondary, id) => {
                // The following read shows the outcome.
                let _ = dir.rewrite_on_primary(&file, (offset, &page), RewriteTarget::Disk);
                let read = self.check_local(id, read_page(&*file, offset))?;
                (Side::Primary, is_page_equal(&page, read.flatten()))
            }
            (Some(page), None) if self.is_trusted(Side::Primary, id) => {
                self.check_local(id, dir.rewrite_on_secondary(id, (offset, &page)))?;
                let read = self.fetch_page(id, offset)?;
                (Side::Secondary, is_page_equal(&page, read))
            }
            (local, remote) => {
                let differs = match (&local, &remote) {
                    (Some(local), Some(remote)) => local != remote,
                    // An earlier difference must not be forgotten because it cannot be read now.
                    _ => dir.is_known_to_differ(id),
                };
                let kinds = [
                    differs.then_some(DifferenceKind::Content),
                    local
                        .is_none()
                        .then_some(DifferenceKind::UnreadableOnPrimary),
                    remote
                        .is_none()
                        .then_some(DifferenceKind::UnreadableOnSecondary),
                ];
                for kind in kinds.into_iter().flatten() {
                    self.record_ranges(id, kind, vec![(offset, PAGE_BYTES)]);
                }
                return Ok(());
            }
        };
        if is_repaired {
            self.progress.rewritten_pages.fetch_add(1, Relaxed);
        } else {
            let kind = DifferenceKind::unreadable_on(target);
            self.record_ranges(id, kind, vec![(offset, PAGE_BYTES)]);
        }
        Ok(())
    }

    /// Returns true if the copy of `id` on `side` may replace unreadable data of the other node.
    fn is_trusted(&self, side: Side, id: ObjectId) -> bool {
        let dir = self.replicated_dir;
        let may_be_outdated = side == Side::Primary && dir.objects.disk_errors.has_failed_flush();
        self.options.source == Some(side) || !may_be_outdated && !dir.is_known_to_differ(id)
    }

    /// Returns the secondary's page at `offset`, or `None` if it is unreadable.
    fn fetch_page(&mut self, id: ObjectId, offset: u64) -> Result<Option<Vec<u8>>, VerifyError> {
        let number = self.send_query(QueryRequest::Read(id, offset, PAGE_BYTES as u32))?;
        match self.wait_for_response(number)? {
            QueryResult::Read(Some((_, page))) => Ok(Some(page.into_vec())),
            QueryResult::Read(None) | QueryResult::Unreadable => Ok(None),
            _ => Err(invalid_response_error()),
        }
    }
}
