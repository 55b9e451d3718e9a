//! Releases space on the secondary before any content is sent.
//!
//! The content phase handles one file after another, and sets the size last. A file that has grown
//! can therefore fill the disk before the resync reaches the files that were truncated or had holes
//! punched, in every attempt. This pass opens every dirty file once more, so it runs only after an
//! attempt has failed on the secondary.

use super::progress::ResyncActivity;
use super::source::{ResyncError, ResyncSource};
use crate::id::ObjectId;
use crate::limits::RESYNC_ROUND;
use crate::objects::{Kind, credentials, mtime};
use crate::op::{Op, kind};
use crate::os::sys::{find_data_end, find_next_data};
use std::sync::atomic::Ordering::Relaxed;

impl ResyncSource<'_> {
    /// Sends the size and the holes of every queued file that may occupy space on the secondary.
    pub(super) fn trim_queued_files(&mut self) -> Result<(), ResyncError> {
        credentials::switch_to_root();
        let queued: Vec<ObjectId> = self.contents.queued.iter().map(|(id, _)| *id).collect();
        for id in queued {
            let object_kind = self.volume.objects.table.with_entry(id, |entry| entry.kind);
            if object_kind != Some(Kind::File) || self.empty_on_secondary.contains(id) {
                continue;
            }
            *self.progress.activity.lock() = ResyncActivity::Content(id);
            let mut ranges = self.list_dirty_ranges_in_reverse(id);
            loop {
                self.send_trim(id, &mut ranges)?;
                self.progress.steps.fetch_add(1, Relaxed);
                self.throttle()?;
                if ranges.is_empty() {
                    break;
                }
            }
        }
        Ok(())
    }

    fn list_dirty_ranges_in_reverse(&self, id: ObjectId) -> Vec<(u64, u64)> {
        if self.scope.is_fully_dirty(id) {
            return vec![(0, u64::MAX)];
        }
        self.scope.dirty_ranges(id).iter().copied().rev().collect()
    }

    /// Sends one SYNC_TRIM, and removes the ranges that it covers from the end of `ranges`.
    ///
    /// The file is examined and the operation is sent under the object's lock, so the operation
    /// cannot discard a later write that is replicated.
    fn send_trim(&mut self, id: ObjectId, ranges: &mut Vec<(u64, u64)>) -> Result<(), ResyncError> {
        let (volume, local_error) = (self.volume, |err| ResyncError::Local(id, err));
        let _guard = volume.objects.locks.lock_one(id);
        let Some((object, stat)) = self.open_if_dirty(id)? else {
            ranges.clear();
            return Ok(());
        };
        let size = stat.st_size as u64;
        let mut holes: Vec<(u64, u64)> = Vec::new();
        for _ in 0..RESYNC_ROUND {
            let Some((from, to)) = ranges.pop() else {
                break;
            };
            let to = to.min(size);
            if from >= to {
                continue;
            }
            let data = find_next_data(&*object, from).map_err(local_error)?;
            let data = data.unwrap_or(to).min(to);
            if data > from {
                holes.push((from, data));
            }
            if data < to {
                ranges.push((find_data_end(&*object, data, to).map_err(local_error)?, to));
            }
        }
        let op = Op {
            offset: size,
            ..Op::new(kind::SYNC_TRIM, id)
                .with_mtime(mtime(&stat))
                .with_body(&holes)
        };
        self.send_resync_op(&op, false).map(drop)
    }
}
