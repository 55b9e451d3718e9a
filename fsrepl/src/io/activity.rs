//! Observes whether the application's requests complete, and whether they fail for lack of space.
//!
//! The engine cannot find that out with a request of its own: if it were killed while one of its
//! threads waited for the reply, it could never exit.

use parking_lot::Mutex;
use rustix::io::Errno;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::{Duration, Instant};

/// The requests of all mounts of this process, which serves one module.
pub(crate) static REQUESTS: RequestActivity = RequestActivity::new();

/// The flushes of the primary's own disks.
pub(crate) static LOCAL_FLUSHES: RequestActivity = RequestActivity::new();

/// Counts the pending requests in two periods, so that no request reads the clock or takes a lock.
/// A new period begins only when all requests of the previous one have completed.
pub(crate) struct RequestActivity {
    pending: [AtomicUsize; 2],
    /// The index in `pending` of the current period.
    current: AtomicUsize,
    period_start: Mutex<Option<Instant>>,
    last_no_space_error: Mutex<Option<Instant>>,
}

/// Counts a request as pending until it is dropped.
pub(crate) struct PendingRequest<'a>(&'a AtomicUsize);

impl Drop for PendingRequest<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}

impl RequestActivity {
    const fn new() -> RequestActivity {
        RequestActivity {
            pending: [AtomicUsize::new(0), AtomicUsize::new(0)],
            current: AtomicUsize::new(0),
            period_start: Mutex::new(None),
            last_no_space_error: Mutex::new(None),
        }
    }

    pub fn begin_request(&self) -> PendingRequest<'_> {
        let count = &self.pending[self.current.load(SeqCst)];
        count.fetch_add(1, SeqCst);
        PendingRequest(count)
    }

    pub fn has_pending_request(&self) -> bool {
        self.pending.iter().any(|count| count.load(SeqCst) > 0)
    }

    /// Returns a lower bound for the age of the oldest pending request. It falls short by at most
    /// the interval between two calls.
    pub fn measure_oldest_request(&self, now: Instant) -> Duration {
        let mut period_start = self.period_start.lock();
        let previous = 1 - self.current.load(SeqCst);
        if self.pending[previous].load(SeqCst) == 0 {
            self.current.store(previous, SeqCst);
            *period_start = Some(now);
        }
        now.duration_since(period_start.unwrap_or(now))
    }

    /// Records the error with which a request fails.
    pub fn record_error(&self, err: Errno) {
        if matches!(err, Errno::NOSPC | Errno::DQUOT) {
            *self.last_no_space_error.lock() = Some(Instant::now());
        }
    }

    /// Returns true if a request has failed for lack of space or quota within `period`.
    pub fn has_lacked_space_within(&self, period: Duration) -> bool {
        let failed_at = *self.last_no_space_error.lock();
        failed_at.is_some_and(|at| at.elapsed() < period)
    }

    /// Discards the last error, because space has become available since.
    pub fn clear_no_space_error(&self) {
        *self.last_no_space_error.lock() = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocked_request_is_measured_although_others_complete() {
        let (activity, start) = (RequestActivity::new(), Instant::now());
        let measure = |second| {
            let now = start + Duration::from_secs(second);
            activity.measure_oldest_request(now).as_secs()
        };
        let blocked = activity.begin_request();
        assert_eq!(measure(3), 0);
        drop(activity.begin_request());
        assert_eq!((measure(6), measure(9)), (3, 6));
        let recent = activity.begin_request();
        drop(blocked);
        assert_eq!(measure(12), 0);
        drop(recent);
        assert_eq!(measure(15), 0);
    }

    #[test]
    fn only_a_lack_of_space_or_quota_is_recorded() {
        let (activity, period) = (RequestActivity::new(), Duration::from_secs(3600));
        activity.record_error(Errno::NOENT);
        assert!(!activity.has_lacked_space_within(period));
        for err in [Errno::NOSPC, Errno::DQUOT] {
            activity.record_error(err);
            assert!(activity.has_lacked_space_within(period));
            assert!(!activity.has_lacked_space_within(Duration::ZERO));
            activity.clear_no_space_error();
            assert!(!activity.has_lacked_space_within(period));
        }
    }
}
