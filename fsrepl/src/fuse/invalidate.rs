//! Invalidation of the kernel's page cache, in the cases where the kernel leaves stale pages.
//!
//! - An `O_DIRECT` write through native AIO or io_uring: pages that other processes read in the
//!   meantime keep the old data (at least until Linux 6.18). They are dropped before the reply,
//!   unless the file has only been accessed with direct I/O.
//! - A failed `fallocate` that has zeroed part of its range: likewise dropped before the reply.
//! - A failed or short buffered write: the pages keep data that was never stored. They are dropped
//!   after the reply, because the writer may hold a page lock until then.
//!
//! Dropping a page waits for its lock, whose holder may be waiting for a READ or WRITE request.
//! That cannot deadlock, because other threads serve and complete those requests, and the threads
//! here hold no engine lock.

use super::Bridge;
use crate::id::ObjectId;
use crate::io::Pool;
use crate::limits::{INVALIDATION_QUEUE, INVALIDATION_THREADS};
use std::sync::Arc;

/// A byte range of one file.
#[derive(Clone, Copy)]
pub(super) struct Pages {
    pub id: ObjectId,
    pub offset: u64,
    pub length: u64,
}

impl Pages {
    fn invalidate(self, bridge: &Bridge) {
        bridge.invalidate_kernel_cache(self.id, self.offset as i64, self.length as i64);
    }
}

/// A pool of threads that drop cached pages.
pub(super) struct Invalidator {
    bridge: Arc<Bridge>,
    /// The kernel bounds the number of jobs that delay a FUSE reply, and [`INVALIDATION_QUEUE`]
    /// bounds the others.
    pool: Pool,
}

impl Invalidator {
    pub(super) fn new(bridge: &Arc<Bridge>) -> std::io::Result<Invalidator> {
        Ok(Invalidator {
            bridge: bridge.clone(),
            pool: Pool::new("invalidate", INVALIDATION_THREADS)?,
        })
    }

    /// Drops `pages` and then calls `reply`. The request must not hold a page lock.
    pub(super) fn invalidate_before_reply(
        &self,
        pages: Pages,
        reply: impl FnOnce() + Send + 'static,
    ) {
        let bridge = self.bridge.clone();
        self.pool.submit(move || {
            pages.invalidate(&bridge);
            reply();
        });
    }

    /// Runs a request that drops pages itself. It must not hold a page lock.
    pub(super) fn run_request(&self, job: impl FnOnce() + Send + 'static) {
        self.pool.submit(job);
    }

    /// Drops `pages` in the background. If the request may hold a page lock, the caller must reply
    /// to it first, because every thread of the pool may be waiting for that lock.
    pub(super) fn invalidate_after_reply(&self, pages: Pages) {
        let bridge = self.bridge.clone();
        let invalidate = move || pages.invalidate(&bridge);
        if self
            .pool
            .try_submit(INVALIDATION_QUEUE, invalidate)
            .is_err()
        {
            tracing::warn!(
                object_id = %pages.id,
                "failed to invalidate the page cache after a failed write; reads may return the \
                 unwritten data"
            );
        }
    }
}
