//! Starts the reads for which the secondary's applying thread would wait, so that those of a whole batch
//! of operations overlap (ADR 120). Nothing here changes the replica, and all errors are ignored.

use crate::id::ObjectId;
use crate::io::{Pool, page_cache};
use crate::limits::{PREFETCH_JOBS, PREFETCH_MIN_OBJECTS};
use crate::objects::{Objects, OpenObject};
use std::ops::Range;
use std::sync::Arc;

/// The object of an operation, and the range that it writes, which may be empty.
pub(super) type Access = (ObjectId, Range<u64>);

/// Prefetches for `accesses` to one directory. Opening an object may wait for its inode, so that is left
/// to `pool`, and done only if enough of them are waiting to outweigh the thread switches.
pub(super) fn prefetch_batch(
    objects: &Arc<Objects>,
    pool: &Pool,
    accesses: impl Iterator<Item = Access>,
) {
    let mut unopened: Vec<Access> = Vec::new();
    let first_new_id = objects.table.next_id();
    for (id, range) in accesses {
        match objects.get_if_open(id) {
            Some(file) => prefetch_old_data(objects, &file, range),
            None if id < first_new_id => unopened.push((id, range)),
            None => {}
        }
    }
    unopened.sort_by_key(|(id, _)| *id);
    let by_object: Vec<_> = unopened.chunk_by(|a, b| a.0 == b.0).collect();
    if by_object.len() < PREFETCH_MIN_OBJECTS {
        return;
    }
    for part in by_object.chunks(by_object.len().div_ceil(PREFETCH_JOBS)) {
        let (objects, part) = (objects.clone(), part.concat());
        let _ = pool.try_submit(PREFETCH_JOBS, move || {
            for (id, range) in part {
                if let Ok(file) = objects.open_for_reading(id) {
                    prefetch_old_data(&objects, &file, range);
                }
            }
        });
    }
}

fn prefetch_old_data(objects: &Objects, file: &OpenObject, written: Range<u64>) {
    // The view of a backup saves all data that is overwritten.
    if objects.snapshot_writer().is_some() {
        return page_cache::prefetch(file, written);
    }
    for offset in page_cache::list_partial_pages(written) {
        page_cache::prefetch(file, offset..offset + 1);
    }
}
