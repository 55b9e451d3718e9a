//! Control of the page cache of the backing files.
//!
//! These calls are hints, and leave an error of the disk to the read that follows.

use crate::limits::{PAGE_BYTES, PREFETCH_STEP, PREFETCH_WINDOW};
use crate::os::sys;
use rustix::fd::AsFd;
use rustix::fs::{Advice, fadvise};
use rustix::io::{ReadWriteFlags, pread, preadv2};
use std::io::IoSliceMut;
use std::num::NonZeroU64;
use std::ops::Range;

/// Starts reading exactly the uncached pages of `range`, and does not wait for them.
pub(crate) fn prefetch(file: impl AsFd, range: Range<u64>) {
    // The first call of each window reads as much of it as the device accepts in one request. The
    // others cover what the kernel has ignored.
    for offset in range.clone().step_by(PREFETCH_STEP) {
        let rest_of_window = PREFETCH_WINDOW - (offset - range.start) % PREFETCH_WINDOW;
        let length = (range.end - offset).min(rest_of_window);
        let _ = fadvise(&file, offset, NonZeroU64::new(length), Advice::WillNeed);
    }
}

/// Like [`prefetch`], but skips holes. The cached pages of an unwritten extent would count as data.
pub(crate) fn prefetch_data(file: impl AsFd, range: Range<u64>) {
    let _ = sys::for_each_data_range(&file, (range.start, range.end), |(from, to)| {
        prefetch(&file, from..to);
        Ok(())
    });
}

/// Waits for the reads that [`prefetch_data`] has started.
pub(crate) fn wait_for_data(file: impl AsFd, range: Range<u64>) {
    let _ = sys::for_each_data_range(&file, (range.start, range.end), |(from, to)| {
        (from..to)
            .step_by(PREFETCH_STEP)
            .try_for_each(|offset| pread(&file, &mut [0], offset).map(drop))
    });
}

/// Drops the clean pages that lie entirely within `range`. Dirty ones are never discarded.
pub(crate) fn evict(file: impl AsFd, range: Range<u64>) {
    if let length @ Some(_) = NonZeroU64::new(range.end - range.start) {
        let _ = fadvise(file, range.start, length, Advice::DontNeed);
    }
}

/// Drops all clean pages of `file`.
pub(crate) fn evict_all(file: impl AsFd) {
    let _ = fadvise(file, 0, None, Advice::DontNeed);
}

/// Fills `buffer`, or reads to the end of the file, and returns the number of bytes. Returns `None`
/// if that would wait for the disk, or if the file system cannot tell.
pub(crate) fn read_cached(file: impl AsFd, offset: u64, buffer: &mut [u8]) -> Option<usize> {
    let mut total = 0;
    while total < buffer.len() {
        let rest = &mut [IoSliceMut::new(&mut buffer[total..])];
        match preadv2(&file, rest, offset + total as u64, ReadWriteFlags::NOWAIT).ok()? {
            0 => break,
            count => total += count,
        }
    }
    Some(total)
}

/// Returns a position in each page that a write to `range` covers only in part. The kernel must
/// read such a page before it can modify it.
pub(crate) fn list_partial_pages(range: Range<u64>) -> impl Iterator<Item = u64> {
    let is_partial = |edge: &u64| !edge.is_multiple_of(PAGE_BYTES);
    let first = Some(range.start).filter(is_partial);
    let last = Some(range.end)
        .filter(is_partial)
        .filter(|end| first.is_none_or(|start| start / PAGE_BYTES != end / PAGE_BYTES));
    first.into_iter().chain(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_partly_written_page_is_listed_once() {
        let list = |range| list_partial_pages(range).collect::<Vec<_>>();
        assert!(list(4096..12288).is_empty());
        assert_eq!(list(0..512), [512]);
        assert_eq!(list(512..1024), [512]);
        assert_eq!(list(512..4096), [512]);
        assert_eq!(list(512..4608), [512, 4608]);
    }
}
