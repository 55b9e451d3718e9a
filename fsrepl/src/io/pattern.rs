//! Detects how a file is accessed, and decides what to prepare for it.
//!
//! This module performs no I/O, and nothing in it affects durability.

use super::backlog::ScatteredBacklog;
use crate::limits::{
    INITIALIZE_BYTES, INITIALIZE_MAX_WRITE, MARK_AHEAD_BYTES, MAX_FILE_SIZE, OBSERVED_LOG_RANGES,
    PAGE_BYTES, READ_AHEAD_AFTER, READ_AHEAD_BYTES, SEQUENTIAL_MAX_GAP, SEQUENTIAL_REORDERING,
    SEQUENTIAL_WRITES_AFTER, WRITE_THROUGH_WRITES, WRITEBACK_BYTES, WRITEBACK_MIN_WRITE,
};
use rustc_hash::FxHashMap;
use std::ops::Range;
use std::time::Instant;

/// The recent reads and writes of one file.
#[derive(Default)]
pub(crate) struct AccessPattern {
    reads: Stream,
    /// The part of the file that was prefetched for `reads`.
    prefetched: Range<u64>,
    writes: Stream,
    bytes_since_writeback: u64,
    /// The number of upcoming writes that are flushed before they complete.
    write_through_writes: u32,
    /// True if the application overwrites parts of pages, which must then be cached or read again.
    has_partial_overwrites: bool,
    logs: LogDetector,
    pub backlog: ScatteredBacklog,
}

/// Finds the logs in an image, such as the journal: they grow by small writes with
/// flushes in between.
#[derive(Default)]
struct LogDetector {
    flushes: u64,
    /// For recently written ranges of [`INITIALIZE_BYTES`], the end of the last write, and the
    /// value of `flushes` at that time. `None` if a log has already been found there.
    tails: FxHashMap<u64, Option<(u64, u64)>>,
}

impl LogDetector {
    /// Records a write, and returns true if it is the first to show that its range holds a log.
    fn record_write(&mut self, range: &Range<u64>) -> bool {
        if range.end - range.start > INITIALIZE_MAX_WRITE {
            return false;
        }
        if self.tails.len() >= OBSERVED_LOG_RANGES {
            self.tails.clear();
        }
        let current = Some((range.end, self.flushes));
        let tail = self
            .tails
            .entry(range.end / INITIALIZE_BYTES)
            .or_insert(current);
        let Some((end, flushes)) = *tail else {
            return false;
        };
        let is_log = range.contains(&end) && flushes != self.flushes;
        *tail = current.filter(|_| !is_log);
        is_log
    }
}

#[derive(Default)]
struct Stream {
    previous_end: u64,
    /// The bytes transferred since the last seek.
    bytes: u64,
}

impl Stream {
    /// Records a transfer, and returns false if it follows a seek.
    fn advance(&mut self, range: &Range<u64>) -> bool {
        let length = range.end - range.start;
        let max_gap = (length * SEQUENTIAL_REORDERING).min(SEQUENTIAL_MAX_GAP);
        let is_sequential = range.start.abs_diff(self.previous_end) <= max_gap;
        self.bytes = if is_sequential { self.bytes } else { 0 } + length;
        self.previous_end = range.end;
        is_sequential
    }
}

/// The changes to the page cache of the backing file that follow a read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReadPlan {
    /// Data that was cached only for this read. The mount has a page cache of its own.
    pub evict: Range<u64>,
    pub prefetch: Range<u64>,
}

impl ReadPlan {
    pub fn is_empty(&self) -> bool {
        self.evict.is_empty() && self.prefetch.is_empty()
    }
}

/// The additional work for one write. The default is none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WritePlan {
    /// The bytes after the write that are marked dirty together with it.
    pub mark_ahead: u64,
    /// Whether both nodes start writeback of the file after the write.
    pub starts_writeback: bool,
    /// Whether the write is flushed although the application has not requested that.
    pub writes_through: bool,
    /// Whether both nodes initialise the part of an image that follows the write.
    pub initializes_ahead: bool,
}

impl AccessPattern {
    /// Records a read. `was_cached` is false if it had to wait for the disk.
    pub fn plan_after_read(&mut self, range: Range<u64>, was_cached: bool) -> ReadPlan {
        let is_prefetched = self.prefetched.contains(&range.start);
        if !self.reads.advance(&range) && !is_prefetched {
            self.prefetched = 0..0;
        }
        // Data that a write has left in the cache may be dirty, and may be written again.
        if was_cached && !is_prefetched {
            return ReadPlan::default();
        }
        // Large random reads must not waste much of the disk's bandwidth.
        let earlier_bytes = self.reads.bytes - (range.end - range.start);
        let ahead = (earlier_bytes / 2).min(READ_AHEAD_BYTES);
        let mut prefetch = self.prefetched.end.max(range.end)..range.end + ahead;
        if earlier_bytes < READ_AHEAD_AFTER || prefetch.start > range.end + ahead / 2 {
            prefetch = 0..0;
        } else if self.prefetched.is_empty() {
            self.prefetched = prefetch.clone();
        } else {
            self.prefetched.end = prefetch.end;
        }
        ReadPlan {
            evict: if self.has_partial_overwrites {
                0..0
            } else {
                range
            },
            prefetch,
        }
    }

    /// Records a write. All writes to the image of a volume are flushed soon, so large ones are
    /// worth writing back in any order.
    pub fn plan_write(&mut self, range: Range<u64>, is_image: bool) -> WritePlan {
        let length = range.end - range.start;
        let is_seek = range.start != self.writes.previous_end && self.writes.bytes > 0;
        self.has_partial_overwrites |= is_seek && !range.start.is_multiple_of(PAGE_BYTES);
        if self.writes.advance(&range) || length >= WRITEBACK_MIN_WRITE {
            self.bytes_since_writeback += length;
        }
        let is_sequential = self.writes.bytes > SEQUENTIAL_WRITES_AFTER;
        let mut plan = WritePlan {
            writes_through: self.write_through_writes > 0,
            initializes_ahead: is_image && self.logs.record_write(&range),
            ..WritePlan::default()
        };
        self.write_through_writes = self.write_through_writes.saturating_sub(1);
        if is_sequential && range.end < MAX_FILE_SIZE {
            plan.mark_ahead = range.end.next_multiple_of(MARK_AHEAD_BYTES) - range.end;
        }
        let has_backlog = self.bytes_since_writeback >= WRITEBACK_BYTES;
        if (is_sequential || is_image) && has_backlog || plan.initializes_ahead {
            (plan.starts_writeback, self.bytes_since_writeback) = (true, 0);
        }
        plan
    }

    /// Like [`AccessPattern::plan_write`], for a write that its caller expects to proceed at the
    /// speed of the disk.
    pub fn plan_direct_write(
        &mut self,
        range: Range<u64>,
        is_image: bool,
        now: Instant,
    ) -> WritePlan {
        let is_scattered = range.start != self.writes.previous_end;
        let mut plan = self.plan_write(range, is_image);
        plan.writes_through |= is_scattered && self.backlog.record_write(now);
        plan
    }

    /// Records that a flush of a volume has arrived while other requests were in progress. Until it
    /// completes, the loop device submits nothing, so the next writes should leave it
    /// nothing to do.
    pub fn record_contended_flush(&mut self) {
        self.write_through_writes = WRITE_THROUGH_WRITES;
    }

    pub fn record_flush(&mut self) {
        self.logs.flushes += 1;
        self.bytes_since_writeback = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn only_sequential_writes_are_marked_ahead() {
        let mut pattern = AccessPattern::default();
        let mut mark_ahead = |offset| pattern.plan_write(offset..offset + MIB, true).mark_ahead;
        for offset in (0..SEQUENTIAL_WRITES_AFTER).step_by(MIB as usize) {
            assert_eq!(mark_ahead(offset), 0);
        }
        let ahead = mark_ahead(SEQUENTIAL_WRITES_AFTER);
        assert_eq!(SEQUENTIAL_WRITES_AFTER + MIB + ahead, MARK_AHEAD_BYTES);
        for step in 1..100 {
            assert_eq!(mark_ahead(step * 100 * MIB), 0);
        }
    }

    #[test]
    fn writeback_starts_when_unflushed_writes_accumulate() {
        let mut pattern = AccessPattern::default();
        let write_half = |pattern: &mut AccessPattern, is_image| {
            let range = 100 * MIB..100 * MIB + WRITEBACK_BYTES / 2;
            pattern.writes = Stream::default();
            pattern.plan_write(range, is_image).starts_writeback
        };
        let started = [(); 3].map(|()| write_half(&mut pattern, true));
        assert_eq!(started, [false, true, false]);
        pattern.record_flush();
        assert!(!write_half(&mut pattern, true));
        assert!(!write_half(&mut pattern, false), "random writes to a file");
    }

    #[test]
    fn small_random_writes_start_no_writeback() {
        let mut pattern = AccessPattern::default();
        for offset in (1..10_000).map(|index| index * 100 * MIB) {
            assert!(
                !pattern
                    .plan_write(offset..offset + 16384, true)
                    .starts_writeback
            );
        }
    }

    #[test]
    fn image_is_initialized_once_ahead_of_each_flushed_log() {
        let count_initializations = |is_flushed: bool, step: u64, is_image: bool| {
            let mut pattern = AccessPattern::default();
            let offsets = (0..4 * MIB).step_by(step as usize);
            let interleaved = offsets.flat_map(|offset| [offset, 100 * MIB + offset]);
            let plans = interleaved.map(|offset| {
                if is_flushed {
                    pattern.record_flush();
                }
                pattern.plan_write(offset..offset + 4096, is_image)
            });
            plans.filter(|plan| plan.initializes_ahead).count()
        };
        assert_eq!(count_initializations(true, 4096, true), 8);
        assert_eq!(count_initializations(false, 4096, true), 0);
        assert_eq!(count_initializations(true, 8192, true), 0);
        assert_eq!(count_initializations(true, 4096, false), 0);
    }

    #[test]
    fn write_through_ends_unless_flushes_stay_contended() {
        let mut pattern = AccessPattern::default();
        let count_written_through = |pattern: &mut AccessPattern| {
            let plans = (0..1000).map(|_| pattern.plan_write(0..4096, true));
            plans.filter(|plan| plan.writes_through).count()
        };
        pattern.record_flush();
        assert_eq!(count_written_through(&mut pattern), 0);
        pattern.record_contended_flush();
        assert_eq!(
            count_written_through(&mut pattern),
            WRITE_THROUGH_WRITES as usize
        );
    }

    #[test]
    fn sequential_reads_are_prefetched_once_and_evicted() {
        const STEP: u64 = 128 << 10;
        let (mut pattern, mut cached_until) = (AccessPattern::default(), 0);
        for offset in (0..64 * MIB).step_by(STEP as usize) {
            let range = offset..offset + STEP;
            let was_cached = range.end <= cached_until;
            assert!(was_cached || offset <= READ_AHEAD_AFTER);
            let plan = pattern.plan_after_read(range.clone(), was_cached);
            assert_eq!(plan.evict, range);
            if !plan.prefetch.is_empty() {
                assert_eq!(plan.prefetch.start, cached_until.max(range.end));
                cached_until = plan.prefetch.end;
            }
            assert!(cached_until <= range.end + READ_AHEAD_BYTES);
        }
    }

    #[test]
    fn pages_stay_cached_if_they_are_overwritten_in_part() {
        let mut pattern = AccessPattern::default();
        for (write, is_evicted) in [(700..800, true), (800..900, true), (512..1024, false)] {
            pattern.plan_write(write, false);
            let plan = pattern.plan_after_read(0..4096, false);
            assert_eq!(!plan.evict.is_empty(), is_evicted);
        }
    }

    #[test]
    fn random_or_cached_reads_prefetch_nothing() {
        let mut pattern = AccessPattern::default();
        for index in 0..1000 {
            let offset = index * 37 % 101 * MIB;
            let length = [8192, MIB][index as usize % 2];
            let plan = pattern.plan_after_read(offset..offset + length, false);
            assert!(plan.prefetch.is_empty() && !plan.evict.is_empty());
        }
        for offset in (0..64 * MIB).step_by(MIB as usize) {
            let plan = pattern.plan_after_read(offset..offset + MIB, true);
            assert!(plan.is_empty());
        }
    }
}
