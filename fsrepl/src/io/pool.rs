//! A bounded pool of threads that grows with the number of blocked jobs.

use crate::limits::POOL_IDLE_TIMEOUT;
use crate::os::sys;
use parking_lot::{Condvar, Mutex, MutexGuard};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

type Job = Box<dyn FnOnce() + Send>;

/// Runs jobs that may block, and starts them in the order of submission.
///
/// A job gets a thread of its own until the pool has reached its size. One thread always exists, so
/// a job runs even if no further thread can be started. The others exit when they are idle. Jobs
/// that are pending when the pool is dropped still run.
pub(crate) struct Pool(Arc<Shared>);

struct Shared {
    name: &'static str,
    max_threads: usize,
    idle_timeout: Duration,
    /// A leaf lock.
    state: Mutex<State>,
    job_queued: Condvar,
    job_finished: Condvar,
}

#[derive(Default)]
struct State {
    queue: VecDeque<Job>,
    /// The jobs that are queued or running.
    pending: usize,
    threads: usize,
    is_closed: bool,
}

impl Pool {
    /// Creates a pool of up to `max_threads` threads, which are called `name`.
    ///
    /// # Errors
    /// The first thread cannot be started.
    pub fn new(name: &'static str, max_threads: usize) -> std::io::Result<Pool> {
        Pool::with_idle_timeout(name, max_threads, POOL_IDLE_TIMEOUT)
    }

    fn with_idle_timeout(
        name: &'static str,
        max_threads: usize,
        idle_timeout: Duration,
    ) -> std::io::Result<Pool> {
        let pool = Pool(Arc::new(Shared {
            name,
            max_threads,
            idle_timeout,
            state: Mutex::default(),
            job_queued: Condvar::new(),
            job_finished: Condvar::new(),
        }));
        pool.start_thread(pool.0.state.lock()).map(|()| pool)
    }

    /// Submits `job` without blocking. The caller must bound the number of pending jobs.
    pub fn submit(&self, job: impl FnOnce() + Send + 'static) {
        self.enqueue(self.0.state.lock(), Box::new(job));
    }

    /// Submits `job`, or returns it if `limit` jobs are pending.
    pub fn try_submit<F: FnOnce() + Send + 'static>(&self, limit: usize, job: F) -> Result<(), F> {
        let state = self.0.state.lock();
        if state.pending >= limit {
            return Err(job);
        }
        self.enqueue(state, Box::new(job));
        Ok(())
    }

    /// Waits until fewer than `limit` jobs are pending, and submits `job`.
    pub fn wait_and_submit(&self, limit: usize, job: impl FnOnce() + Send + 'static) {
        self.enqueue(self.wait_until_below(limit), Box::new(job));
    }

    /// Waits until no job is pending.
    pub fn wait_until_idle(&self) {
        drop(self.wait_until_below(1));
    }

    fn wait_until_below(&self, limit: usize) -> MutexGuard<'_, State> {
        let mut state = self.0.state.lock();
        while state.pending >= limit {
            self.0.job_finished.wait(&mut state);
        }
        state
    }

    fn enqueue(&self, mut state: MutexGuard<'_, State>, job: Job) {
        state.queue.push_back(job);
        state.pending += 1;
        if state.threads >= state.pending.min(self.0.max_threads) {
            drop(state);
            self.0.job_queued.notify_one();
        } else if let Err(err) = self.start_thread(state) {
            tracing::debug!(%err, pool = self.0.name, "failed to start another thread");
            self.0.job_queued.notify_one();
        }
    }

    /// Starts a thread. The lock is held meanwhile, so that no thread exits because it counts on
    /// one that then fails to start.
    fn start_thread(&self, mut state: MutexGuard<'_, State>) -> std::io::Result<()> {
        let shared = self.0.clone();
        std::thread::Builder::new()
            .name(self.0.name.into())
            .spawn(move || shared.run_jobs())?;
        state.threads += 1;
        Ok(())
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        self.0.state.lock().is_closed = true;
        self.0.job_queued.notify_all();
    }
}

impl Shared {
    fn run_jobs(&self) {
        // The thread that started this one may have been acting for a user.
        sys::set_fs_ids(0, 0);
        let mut state = self.state.lock();
        let mut has_timed_out = false;
        loop {
            if let Some(job) = state.queue.pop_front() {
                MutexGuard::unlocked(&mut state, job);
                state.pending -= 1;
                self.job_finished.notify_all();
                has_timed_out = false;
            } else if state.is_closed || has_timed_out && state.threads > 1 {
                state.threads -= 1;
                return;
            } else if state.threads > 1 {
                has_timed_out = self
                    .job_queued
                    .wait_for(&mut state, self.idle_timeout)
                    .timed_out();
            } else {
                self.job_queued.wait(&mut state);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crossbeam::channel::{bounded, unbounded};
    use std::sync::Barrier;

    #[test]
    fn blocked_jobs_overlap_and_their_threads_exit_afterwards() {
        let pool = Pool::with_idle_timeout("test", 8, Duration::from_micros(50)).unwrap();
        for _ in 0..200 {
            let barrier = Arc::new(Barrier::new(8));
            for _ in 0..8 {
                let barrier = barrier.clone();
                pool.submit(move || {
                    barrier.wait();
                });
            }
            pool.wait_until_idle();
        }
        while pool.0.state.lock().threads > 1 {
            std::thread::yield_now();
        }
        pool.submit(|| ());
        pool.wait_until_idle();
    }

    #[test]
    fn full_pool_queues_jobs_in_order_up_to_the_limit() {
        let pool = Pool::new("test", 1).unwrap();
        let ((release, released), (record, order)) = (bounded::<()>(0), unbounded());
        pool.submit(move || assert!(released.recv().is_err()));
        let accepted = [1, 2, 3].map(|number| {
            let record = record.clone();
            pool.try_submit(3, move || record.send(number).unwrap())
                .is_ok()
        });
        assert_eq!(accepted, [true, true, false]);
        drop(release);
        pool.wait_and_submit(3, move || record.send(4).unwrap());
        drop(pool);
        assert_eq!(order.iter().collect::<Vec<_>>(), [1, 2, 4]);
    }

    #[test]
    fn threads_do_not_inherit_the_credentials_of_a_caller() {
        testbed::require_root();
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("file");
        let created = path.clone();
        let start_as_user = move || {
            sys::set_fs_ids(7, 7);
            let pool = Pool::new("test", 1).unwrap();
            pool.submit(move || drop(std::fs::write(created, "")));
            pool.wait_until_idle();
        };
        std::thread::spawn(start_as_user).join().unwrap();
        assert_eq!(rustix::fs::stat(path).unwrap().st_uid, 0);
    }
}
