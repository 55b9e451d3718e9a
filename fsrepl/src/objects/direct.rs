//! Decides when the image of a volume bypasses the page cache.
//!
//! Whatever is not eligible takes the buffered path of a directory, which gives the same result.

use super::image::compute_range_to_initialize;
use super::{Kind, Objects, OpenObject, SavedContent, credentials};
use crate::io::direct::{Callback, DirectDescriptor, DirectQueue};
use crate::limits::DIRECT_FREE_BYTES;
use crate::os::free_space::measure_free_bytes;
use crate::os::sys::aio::Transfer;
use rustix::fd::{AsFd, BorrowedFd};
use rustix::io::Errno;
use std::ops::Range;

/// An image that may use direct I/O for one transfer.
pub struct DirectImage<'a> {
    objects: &'a Objects,
    queue: &'a DirectQueue,
    fd: BorrowedFd<'a>,
}

impl DirectImage<'_> {
    pub fn read(&self, offset: u64, length: usize, callback: Callback) {
        self.queue.read(self.fd, offset, length, callback);
    }

    /// Starts a write. The caller holds [`super::Locks::lock_for_direct_write`].
    pub fn write(
        &self,
        _: SavedContent<'_>,
        offset: u64,
        data: &[u8],
        is_durable: bool,
        callback: Callback,
    ) {
        credentials::switch_to_root();
        let transfer = Transfer::write(offset, data, is_durable);
        self.queue.write(self.fd, transfer, Some(callback));
    }

    /// Like [`Objects::initialize_ahead`]. The caller holds the same lock as for a write.
    pub fn initialize_ahead(&self, offset: u64) {
        // A write in flight is not visible as data yet, and would be overwritten.
        if self
            .queue
            .has_write_to(&compute_range_to_initialize(offset))
        {
            return;
        }
        self.objects
            .rewrite_unwritten_blocks(self.fd, offset, |offset, length| {
                let mut content = Transfer::read(offset, length);
                let length = content.perform(self.fd)?;
                let transfer = Transfer::write(offset, &content.data()[..length], false);
                self.queue.write(self.fd, transfer, None);
                Ok(())
            });
    }
}

impl Objects {
    /// Returns `None` if a read of `range` must use the page cache.
    pub fn select_direct_read<'a>(
        &'a self,
        file: &'a OpenObject,
        range: &Range<u64>,
    ) -> Option<DirectImage<'a>> {
        // Snapshots, conflict copies and the recovery from a failed flush use the page cache. The
        // points only read through it, and the kernel drops those pages after each direct write.
        if file.kind != Kind::File
            || self.snapshot.is_set()
            || self.image_trackers.is_active()
            || self.disk_errors.has_failed_flush()
        {
            return None;
        }
        let direct = file.direct.get_or_init(|| {
            let log = |err: &Errno| tracing::info!(%err, "the volume cannot use direct I/O");
            credentials::switch_to_root();
            file.writable_fd()
                .and_then(DirectDescriptor::open)
                .inspect_err(log)
                .ok()
        });
        let direct = direct.as_ref().filter(|direct| {
            range.start.is_multiple_of(direct.alignment)
                && range.end.is_multiple_of(direct.alignment)
        })?;
        Some(DirectImage {
            objects: self,
            queue: self.locks.start_direct_queue()?,
            fd: direct.fd.as_fd(),
        })
    }

    /// Returns `None` if a write to `range` must use the page cache.
    ///
    /// Both nodes start a direct write before either knows its result. On a nearly full disk, only
    /// a buffered write can therefore fail without making the copies differ.
    pub fn select_direct_write<'a>(
        &'a self,
        file: &'a OpenObject,
        range: &Range<u64>,
    ) -> Option<DirectImage<'a>> {
        let image = self.select_direct_read(file, range)?;
        // XFS reports a project quota only for a directory.
        let has_space = measure_free_bytes(self.root()).is_ok_and(|free| free >= DIRECT_FREE_BYTES);
        has_space.then_some(image)
    }
}
