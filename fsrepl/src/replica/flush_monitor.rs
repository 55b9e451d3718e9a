//! Detects a flush on the secondary that hangs in the block layer.
//!
//! Writes still reach the page cache then, so the primary sees progress and cannot distinguish the
//! hang from a slow flush ([`super::stall`]). The secondary can: a slow disk completes writes.

use super::keepalive::StallDetector;
use crate::limits::DEVICE_STALL_TIMEOUT;
use crate::os::block_device::WriteProgress;
use rustix::fd::BorrowedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

/// Counts the flushes of one directory.
#[derive(Default)]
pub(crate) struct FlushCounters {
    started: AtomicU64,
    finished: AtomicU64,
}

impl FlushCounters {
    /// Counts `flush` as pending while it runs.
    pub fn count_as_pending_during<T>(&self, flush: impl FnOnce() -> T) -> T {
        self.record_start();
        let result = flush();
        self.record_end();
        result
    }

    pub fn record_start(&self) {
        self.started.fetch_add(1, SeqCst);
    }

    pub fn record_end(&self) {
        self.finished.fetch_add(1, SeqCst);
    }
}

/// Monitors the flushes of one directory.
pub(crate) struct FlushMonitor {
    counters: Arc<FlushCounters>,
    device: Option<WriteProgress>,
    timer: StallDetector,
}

impl FlushMonitor {
    /// Creates a monitor whose timeout is at least `peer_timeout`. This may block on the disk.
    pub fn new(
        counters: Arc<FlushCounters>,
        directory: BorrowedFd<'_>,
        peer_timeout: Duration,
    ) -> FlushMonitor {
        FlushMonitor {
            counters,
            // Without a measurement, the primary's longer limits still apply.
            device: WriteProgress::for_directory(directory).ok(),
            timer: StallDetector::new(DEVICE_STALL_TIMEOUT.max(peer_timeout)),
        }
    }

    /// Returns the duration of the stall if a flush hangs. Time before `grace_start` does not
    /// count. Never blocks.
    pub fn check_for_stall(&mut self, now: Duration, grace_start: Duration) -> Option<Duration> {
        let device = &mut self.device;
        let read_device = || device.as_mut()?.read_counter();
        check_pending_flushes(
            &mut self.timer,
            &self.counters,
            now,
            grace_start,
            read_device,
        )
    }

    /// Shortens `delay`, counted from `now`, so that a stall is detected on time.
    pub fn cap_delay_to_stall_deadline(&self, now: Duration, delay: Duration) -> Duration {
        self.timer.cap_delay_to_stall_deadline(now, delay)
    }
}

/// Runs `timer` while a flush is pending and neither a flush nor a device write completes.
fn check_pending_flushes(
    timer: &mut StallDetector,
    counters: &FlushCounters,
    now: Duration,
    grace_start: Duration,
    read_device: impl FnOnce() -> Option<u64>,
) -> Option<Duration> {
    let finished = counters.finished.load(SeqCst);
    let is_pending = counters.started.load(SeqCst) != finished;
    // An idle secondary does not read sysfs.
    let device = is_pending.then(read_device).flatten();
    let progress = finished.wrapping_add(device.unwrap_or_default());
    timer.check_for_stall(now, grace_start, device.is_some(), progress)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks once per second for a minute, and returns the second of the first stall. `observe`
    /// returns the device's counter at a given second.
    fn find_first_stall(
        counters: &FlushCounters,
        observe: impl Fn(u64) -> Option<u64>,
    ) -> Option<u64> {
        let mut timer = StallDetector::new(DEVICE_STALL_TIMEOUT);
        (0..60).find(|&second| {
            let now = Duration::from_secs(second);
            check_pending_flushes(&mut timer, counters, now, Duration::ZERO, || {
                observe(second)
            })
            .is_some()
        })
    }

    #[test]
    fn pending_flush_stalls_only_if_the_device_completes_nothing() {
        let counters = FlushCounters::default();
        counters.count_as_pending_during(|| {
            assert_eq!(find_first_stall(&counters, |_| Some(7)), Some(5));
            let hangs_later = |second: u64| Some(second.min(10));
            assert_eq!(find_first_stall(&counters, hangs_later), Some(15));
            let slow = |second: u64| Some(second / 4);
            assert_eq!(find_first_stall(&counters, slow), None);
            assert_eq!(
                find_first_stall(&counters, |_| None),
                None,
                "not measurable"
            );
        });
        assert_eq!(find_first_stall(&counters, |_| Some(7)), None, "idle");
    }

    #[test]
    fn completed_flushes_are_progress() {
        let counters = FlushCounters::default();
        let flush_without_writes = |_: u64| counters.count_as_pending_during(|| Some(7));
        let stall =
            counters.count_as_pending_during(|| find_first_stall(&counters, flush_without_writes));
        assert_eq!(stall, None);
    }
}
