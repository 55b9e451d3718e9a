//! Aligns periodic wake-ups to the system's monotonic clock, like the kernel's `round_jiffies`.
//!
//! A node may run a hundred engines, each with its own timers. Waking a processor with cold caches
//! costs several times as much as the periodic work itself, so timers of the same interval should
//! expire together, in all processes.

use rustix::time::{ClockId, clock_gettime};
use std::time::Duration;

/// Returns the reading of the monotonic clock, which all processes share.
pub fn read_system_clock() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap_or_default()
}

/// Returns a delay between half of `interval` and `interval`. Counted from the clock reading
/// `start`, it ends on a multiple of `interval` if possible. Otherwise the following delay does.
pub fn align_delay(start: Duration, interval: Duration) -> Duration {
    let offset = start.as_nanos().checked_rem(interval.as_nanos());
    let offset = Duration::from_nanos(offset.unwrap_or(0) as u64);
    (interval - offset).max(interval / 2)
}

/// Returns [`align_delay`] for a delay that starts now.
pub fn next_aligned_delay(interval: Duration) -> Duration {
    align_delay(read_system_clock(), interval)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timers_converge_within_two_periods_and_are_never_late() {
        let interval = Duration::from_millis(300);
        for start in (0..900).map(Duration::from_millis) {
            let first = align_delay(start, interval);
            let second = align_delay(start + first, interval);
            for delay in [first, second] {
                assert!((interval / 2..=interval).contains(&delay));
            }
            assert_eq!((start + first + second).as_millis() % 300, 0);
        }
        assert_eq!(align_delay(interval, Duration::ZERO), Duration::ZERO);
    }
}
