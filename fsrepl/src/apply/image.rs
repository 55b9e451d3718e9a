//! Tuning for writes to the image of a block volume (ADR 82).
//!
//! The file system inside a volume has already cached and merged these writes, and will flush them
//! soon. Nothing here affects durability.

use crate::limits::{
    ACTIVITY_LOG_EXTENT, IMAGE_MARK_AHEAD, IMAGE_SEQUENTIAL_AFTER, IMAGE_WRITEBACK_BYTES,
};
use crate::objects::OpenObject;
use crate::sys;
use parking_lot::Mutex;

/// Tracks the recent writes to one image.
#[derive(Default)]
pub struct ImageWrites {
    /// A leaf lock.
    pattern: Mutex<WritePattern>,
    /// Held while a thread starts writeback, so that a congested disk blocks only one.
    writeback: Mutex<()>,
}

/// The additional work for one write. The default is none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct WritePlan {
    /// The bytes after the write that are marked dirty together with it.
    pub mark_ahead: u64,
    /// Whether both nodes start writeback of the file after the write.
    pub starts_writeback: bool,
}

impl ImageWrites {
    pub(super) fn plan_write(&self, offset: u64, length: u64) -> WritePlan {
        self.pattern.lock().plan_write(offset, length)
    }

    pub(super) fn record_flush(&self) {
        self.pattern.lock().bytes_since_writeback = 0;
    }

    /// Starts writeback on this node. This may block, so the caller must not hold an object lock.
    pub(super) fn start_writeback(&self, file: &OpenObject) {
        if let Some(_guard) = self.writeback.try_lock() {
            // The next flush reports any error.
            let _ = sys::start_writeback(file, 0);
        }
    }
}

#[derive(Default)]
struct WritePattern {
    previous_end: u64,
    /// The bytes written since the last seek.
    sequential_bytes: u64,
    bytes_since_writeback: u64,
}

impl WritePattern {
    fn plan_write(&mut self, offset: u64, length: u64) -> WritePlan {
        // Concurrent requests of one sequential stream arrive slightly out of order.
        if offset.abs_diff(self.previous_end) > ACTIVITY_LOG_EXTENT {
            self.sequential_bytes = 0;
        }
        let end = offset + length;
        self.previous_end = end;
        self.sequential_bytes += length;
        self.bytes_since_writeback += length;

        let mut plan = WritePlan::default();
        if self.sequential_bytes > IMAGE_SEQUENTIAL_AFTER {
            plan.mark_ahead = end.next_multiple_of(IMAGE_MARK_AHEAD) - end;
        }
        if self.bytes_since_writeback >= IMAGE_WRITEBACK_BYTES {
            (plan.starts_writeback, self.bytes_since_writeback) = (true, 0);
        }
        plan
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn only_sequential_writes_are_marked_ahead() {
        let image = ImageWrites::default();
        for offset in (0..IMAGE_SEQUENTIAL_AFTER).step_by(MIB as usize) {
            assert_eq!(image.plan_write(offset, MIB).mark_ahead, 0);
        }
        let ahead = image.plan_write(IMAGE_SEQUENTIAL_AFTER, MIB).mark_ahead;
        assert_eq!(IMAGE_SEQUENTIAL_AFTER + MIB + ahead, IMAGE_MARK_AHEAD);
        for step in 1..100 {
            assert_eq!(image.plan_write(step * 100 * MIB, MIB).mark_ahead, 0);
        }
    }

    #[test]
    fn writeback_starts_when_unflushed_writes_accumulate() {
        let image = ImageWrites::default();
        let write_half = || {
            image
                .plan_write(0, IMAGE_WRITEBACK_BYTES / 2)
                .starts_writeback
        };
        assert_eq!([(); 3].map(|()| write_half()), [false, true, false]);
        image.record_flush();
        assert!(!write_half());
    }
}
