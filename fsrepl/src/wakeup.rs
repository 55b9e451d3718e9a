//! Reduces the cost of the periodic work of idle modules.
//!
//! Most of the cost of a wakeup is that of leaving the processor's idle state and refilling its
//! caches. Periodic timers therefore expire on a grid that all processes of a host share, so that
//! the engines run the same code in one burst. A delay is only ever shortened.

use crate::limits::WAKEUP_GRID;
use crossbeam::channel::{Receiver, RecvTimeoutError, Select};
use rustix::time::{ClockId, clock_gettime};
use std::time::{Duration, Instant};

/// Returns the time of the monotonic clock, which is the same in all processes.
pub fn read_host_clock() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap_or_default()
}

/// Shortens a periodic `delay` that starts now, so that it ends on the grid.
pub fn align_delay(delay: Duration) -> Duration {
    align_delay_from(read_host_clock(), delay)
}

/// Like [`align_delay`], for a delay that begins at `start` on the host's clock. At least half of
/// it remains, so a timer may need two periods to reach the grid. A delay that is shorter than the
/// grid's spacing is unchanged.
pub(crate) fn align_delay_from(start: Duration, delay: Duration) -> Duration {
    if delay < WAKEUP_GRID {
        return delay;
    }
    let excess = start.saturating_add(delay).as_nanos() % WAKEUP_GRID.as_nanos();
    delay - Duration::from_nanos(excess as u64).min(delay / 2)
}

/// Like [`Receiver::recv_deadline`], which spins and yields four times before it sleeps. The
/// threads of idle modules wake together, so each of those yields would be a context switch.
pub fn receive_without_spinning<T>(
    receiver: &Receiver<T>,
    deadline: Instant,
) -> Result<T, RecvTimeoutError> {
    let mut select = Select::new();
    select.recv(receiver);
    let ready = select
        .select_deadline(deadline)
        .map_err(|_| RecvTimeoutError::Timeout)?;
    Ok(ready.recv(receiver)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timers_reach_the_grid_without_expiring_late() {
        for delay in [WAKEUP_GRID, Duration::from_secs(1), Duration::from_secs(3)] {
            for mut now in (0..1000).map(Duration::from_millis) {
                for _ in 0..2 {
                    let aligned = align_delay_from(now, delay);
                    assert!((delay / 2..=delay).contains(&aligned));
                    now += aligned;
                }
                assert_eq!(now.as_nanos() % WAKEUP_GRID.as_nanos(), 0);
            }
        }
        let short = Duration::from_millis(50);
        assert_eq!(align_delay_from(short, short), short);
    }
}
