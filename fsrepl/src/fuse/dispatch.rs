//! Chooses the thread for a request that may wait for the disk.
//!
//! Running it in the thread that received it saves a thread switch. Only half of the request
//! threads may do that at a time, so that the others remain free for cached data.

use crate::io::Pool;
use crate::limits::{IO_THREADS, LINK_THREADS, POOL_JOBS};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// The pools of one mount. Each class of requests has its own, so that none can starve another.
pub(super) struct Dispatcher {
    /// The number of request threads that are running a job.
    inline_jobs: AtomicUsize,
    max_inline_jobs: usize,
    requests: Pool,
    flushes: Pool,
    links: Pool,
}

impl Dispatcher {
    pub fn new(request_threads: usize) -> std::io::Result<Dispatcher> {
        Ok(Dispatcher {
            inline_jobs: AtomicUsize::new(0),
            max_inline_jobs: (request_threads / 2).max(1),
            requests: Pool::new("io", IO_THREADS)?,
            flushes: Pool::new("flush", IO_THREADS)?,
            links: Pool::new("link", LINK_THREADS)?,
        })
    }

    /// Runs a request that may have to read from the disk or to write the activity log.
    pub fn run_request(&self, job: impl FnOnce() + Send + 'static) {
        self.run(&self.requests, job);
    }

    /// Continues a request from a thread that must not block. The kernel bounds their number.
    pub fn queue_request(&self, job: impl FnOnce() + Send + 'static) {
        self.requests.submit(job);
    }

    pub fn run_flush(&self, job: impl FnOnce() + Send + 'static) {
        self.run(&self.flushes, job);
    }

    /// Runs a request that gives a large `O_TMPFILE` file its first name, and therefore sends the
    /// whole file to the secondary.
    pub fn run_link(&self, job: impl FnOnce() + Send + 'static) {
        submit_or_run(&self.links, job);
    }

    /// Waits for the jobs of [`Dispatcher::run_request`].
    pub fn wait_for_requests(&self) {
        self.requests.wait_until_idle();
    }

    fn run(&self, pool: &Pool, job: impl FnOnce() + Send + 'static) {
        let reserve = |count| (count < self.max_inline_jobs).then_some(count + 1);
        if self
            .inline_jobs
            .try_update(Relaxed, Relaxed, reserve)
            .is_err()
        {
            return submit_or_run(pool, job);
        }
        job();
        self.inline_jobs.fetch_sub(1, Relaxed);
    }
}

/// If `pool` is full, the request thread runs the job, so that further requests wait in the kernel.
fn submit_or_run(pool: &Pool, job: impl FnOnce() + Send + 'static) {
    if let Err(job) = pool.try_submit(POOL_JOBS, job) {
        job();
    }
}
