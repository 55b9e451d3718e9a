//! Detects how a file is accessed, and decides what to prepare for it (ADRs 82, 120 and 121).
//!
//! This module performs no I/O, and nothing in it affects durability.

use super::backlog::ScatteredBacklog;
use crate::limits::{
    INITIALIZE_BYTES, INITIALIZE_MAX_WRITE, MARK_AHEAD_BYTES, MAX_FILE_SIZE, OBSERVED_LOG_RANGES,
    PAGE_BYTES, READ_AHEAD_AFTER, READ_AHEAD_BYTES, SEQUENTIAL_MAX_GAP, SEQUENTIAL_REORDERING,
    SEQUENTIAL_WRITES_AFTER, WRITEBACK_BYTES, WRITEBACK_MIN_WRITE,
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
    /// True if the application overwrites parts of pages, which must then be cached or read again.
    has_partial_overwrites: bool,
    logs: LogDetector,
    pub backlog: ScatteredBacklog,
}

/// Finds the logs in an image, such as the journal: they grow by small writes, each of which
/// follows the completion of the previous one.
#[derive(Default)]
struct LogDetector {
    /// For recently written ranges of [`INITIALIZE_BYTES`], the end of the last write, and whether
    /// it has completed. `None` if a log has already been found there.
    tails: FxHashMap<u64, Option<(u64, bool)>>,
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
        let current = Some((range.end, false));
        let tail = self
            .tails
            .entry(range.end / INITIALIZE_BYTES)
            .or_insert(current);
        let Some((end, has_completed)) = *tail else {
            return false;
        };
        let is_log = range.contains(&end) && has_completed;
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

    pub fn plan_write(&mut self, range: Range<u64>) -> WritePlan {
        let length = range.end - range.start;
        let is_seek = range.start != self.writes.previous_end && self.writes.bytes > 0;
        self.has_partial_overwrites |= is_seek && !range.start.is_multiple_of(PAGE_BYTES);
        if self.writes.advance(&range) || length >= WRITEBACK_MIN_WRITE {
            self.bytes_since_writeback += length;
        }
        let is_sequential = self.writes.bytes > SEQUENTIAL_WRITES_AFTER;
        let mut plan = WritePlan::default();
        if is_sequential && range.end < MAX_FILE_SIZE {
            plan.mark_ahead = range.end.next_multiple_of(MARK_AHEAD_BYTES) - range.end;
        }
        let has_backlog = self.bytes_since_writeback >= WRITEBACK_BYTES;
        if is_sequential && has_backlog {
            (plan.starts_writeback, self.bytes_since_writeback) = (true, 0);
        }
        plan
    }

    /// Like [`AccessPattern::plan_write`], for a write that its caller expects to proceed at the
    /// speed of the disk.
    pub fn plan_direct_write(&mut self, range: Range<u64>, now: Instant) -> WritePlan {
        let is_scattered = range.start != self.writes.previous_end;
        let mut plan = self.plan_write(range);
        plan.writes_through = is_scattered && self.backlog.record_write(now);
        plan
    }

    /// Like [`AccessPattern::plan_write`], for the image of a volume.
    pub fn plan_image_write(&mut self, range: Range<u64>) -> WritePlan {
        let initializes_ahead = self.logs.record_write(&range);
        WritePlan {
            writes_through: true,
            initializes_ahead,
            starts_writeback: initializes_ahead,
            ..self.plan_write(range)
        }
    }

    /// Records that a write which ends at `end` has reached the disk.
    pub fn record_durable_write(&mut self, end: u64) {
        if let Some(Some((tail, has_completed))) =
            self.logs.tails.get_mut(&(end / INITIALIZE_BYTES))
        {
            *has_completed |= *tail == end;
        }
    }

    pub fn record_flush(&mut self) {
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
        let mut mark_ahead = |offset| pattern.plan_write(offset..offset + MIB).mark_ahead;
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
        pattern.plan_write(0..SEQUENTIAL_WRITES_AFTER);
        pattern.record_flush();
        let write_half = |pattern: &mut AccessPattern, gap: u64| {
            let start = pattern.writes.previous_end + gap;
            pattern
                .plan_write(start..start + WRITEBACK_BYTES / 2)
                .starts_writeback
        };
        let started = [(); 3].map(|()| write_half(&mut pattern, 0));
        assert_eq!(started, [false, true, false]);
        pattern.record_flush();
        assert!(!write_half(&mut pattern, 0));
        assert!(!write_half(&mut pattern, 100 * MIB), "random writes");
    }

    #[test]
    fn small_random_writes_start_no_writeback() {
        let mut pattern = AccessPattern::default();
        for offset in (1..10_000).map(|index| index * 100 * MIB) {
            assert!(!pattern.plan_write(offset..offset + 16384).starts_writeback);
        }
    }

    #[test]
    fn image_is_initialized_once_ahead_of_each_flushed_log() {
        let count_initializations = |is_flushed: bool, step: u64, is_image: bool| {
            let mut pattern = AccessPattern::default();
            let offsets = (0..4 * MIB).step_by(step as usize);
            let interleaved = offsets.flat_map(|offset| [offset, 100 * MIB + offset]);
            let plans = interleaved.map(|offset| {
                let plan = match is_image {
                    true => pattern.plan_image_write(offset..offset + 4096),
                    false => pattern.plan_write(offset..offset + 4096),
                };
                if is_flushed {
                    pattern.record_durable_write(offset + 4096);
                }
                plan
            });
            plans.filter(|plan| plan.initializes_ahead).count()
        };
        assert_eq!(count_initializations(true, 4096, true), 8);
        assert_eq!(count_initializations(false, 4096, true), 0);
        assert_eq!(count_initializations(true, 8192, true), 0);
        assert_eq!(count_initializations(true, 4096, false), 0);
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
            pattern.plan_write(write);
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
