//! `SEEK_DATA` and `SEEK_HOLE` in files whose holes may have been filled through a shared mapping.
//!
//! Before a hole of the backing file is reported, its cached pages are dropped, which makes the
//! kernel write back the modified ones. A hole that nobody has read has no such pages, and costs
//! nothing.
//!
//! The caller of lseek(2) holds the inode lock. Searches in one file therefore do not overlap, and
//! the writeback helper cannot be used, because its `close` takes that lock in old kernels.

use super::Bridge;
use crate::id::ObjectId;
use crate::os::kernel::SYNCHRONOUS_WRITEBACK;
use crate::os::sys::Sys;
use crate::ranges::Range;
use rustix::io::Errno;

/// The first data at or after an offset.
enum NextData {
    /// Data of the backing file begins at this offset.
    Stored(i64),
    /// This range is a hole in the backing file, but a write to it may be queued.
    Possible(Range),
    /// The file has no further data.
    None,
}

impl Bridge {
    /// Performs lseek(2) with `SEEK_DATA` or `SEEK_HOLE`. This waits for READ and WRITE requests.
    pub(super) fn seek_with_cached_holes(
        &self,
        id: ObjectId,
        offset: i64,
        whence: i32,
    ) -> Sys<i64> {
        let size = self.replicated_dir.objects.stat(id)?.st_size;
        if !(0..size).contains(&offset) {
            return self.replicated_dir.seek(id, offset, whence);
        }
        if whence == libc::SEEK_HOLE {
            return self.find_hole(id, offset, size);
        }
        match self.find_data(id, offset, size)? {
            NextData::Stored(start) => Ok(start),
            NextData::Possible((start, _)) => Ok(start as i64),
            NextData::None => Err(Errno::NXIO),
        }
    }

    fn find_hole(&self, id: ObjectId, mut offset: i64, size: i64) -> Sys<i64> {
        while offset < size {
            let hole = self.replicated_dir.seek(id, offset, libc::SEEK_HOLE)?;
            if hole >= size {
                break;
            }
            offset = match self.find_data(id, hole, size)? {
                NextData::Stored(start) if start == hole => hole + 1,
                NextData::Possible((start, end)) if start as i64 == hole => end as i64,
                _ => return Ok(hole),
            };
        }
        Ok(size)
    }

    fn find_data(&self, id: ObjectId, offset: i64, size: i64) -> Sys<NextData> {
        let stored = self.find_stored_data(id, offset)?;
        let hole_end = match stored {
            NextData::Stored(start) => start,
            _ => size,
        };
        let zeros = &self.replicated_dir.objects.cached_zeros;
        let cached = zeros.take(id, (offset as u64, hole_end as u64));
        let Some(&first) = cached.first() else {
            return Ok(stored);
        };

        for &(from, to) in &cached {
            self.invalidate_kernel_cache(id, from as i64, (to - from) as i64);
        }
        // One request is the caller's own.
        if SYNCHRONOUS_WRITEBACK.is_reached() || self.control.wait_for_request_count(1) {
            return self.find_stored_data(id, offset);
        }

        // The next search must wait for these writes too.
        for range in cached {
            zeros.add(id, range);
        }
        Ok(NextData::Possible(first))
    }

    fn find_stored_data(&self, id: ObjectId, offset: i64) -> Sys<NextData> {
        match self.replicated_dir.seek(id, offset, libc::SEEK_DATA) {
            Err(Errno::NXIO) => Ok(NextData::None),
            found => found.map(NextData::Stored),
        }
    }
}
