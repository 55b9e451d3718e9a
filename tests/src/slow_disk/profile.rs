//! The speed of a simulated disk, and the completion times that follow from it.

use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::fmt;
use std::time::{Duration, Instant};

/// The speed of a disk. Reads and writes are equally fast and share the limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Profile {
    /// The time that each request takes in addition to its transfer.
    pub latency: Duration,
    /// The bandwidth in MB/s. It must not be zero.
    pub megabytes_per_second: u32,
    /// The number of requests whose latencies overlap.
    pub queue_depth: usize,
}

impl Profile {
    /// Network block storage in a cloud.
    pub const CLOUD: Profile = Profile {
        latency: Duration::from_millis(2),
        megabytes_per_second: 250,
        queue_depth: 32,
    };
    /// A local SATA SSD.
    pub const SSD: Profile = Profile {
        latency: Duration::from_micros(200),
        megabytes_per_second: 500,
        queue_depth: 32,
    };
    /// A hard disk. Sequential requests have the same latency as random ones.
    pub const HDD: Profile = Profile {
        latency: Duration::from_millis(8),
        megabytes_per_second: 150,
        queue_depth: 2,
    };
}

impl fmt::Display for Profile {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{:?}, {} MB/s, queue depth {}",
            self.latency, self.megabytes_per_second, self.queue_depth
        )
    }
}

/// The queue of a disk. Requests complete in the order of their arrival.
pub(super) struct Schedule {
    profile: Profile,
    /// The end of the last transfer. Transfers do not overlap.
    transfer_end: Instant,
    /// The completion times of the last `queue_depth` requests, oldest first.
    completions: VecDeque<Instant>,
}

impl Schedule {
    pub fn new(profile: Profile, now: Instant) -> Schedule {
        Schedule {
            profile,
            transfer_end: now,
            completions: VecDeque::new(),
        }
    }

    /// Adds a request of `bytes` that arrives at `now`, and returns the time of its completion.
    pub fn add_request(&mut self, now: Instant, bytes: u64) -> Instant {
        let transfer = Duration::from_micros(bytes) / self.profile.megabytes_per_second;
        self.transfer_end = self.transfer_end.max(now) + transfer;
        let mut start = self.transfer_end;
        if self.completions.len() >= self.profile.queue_depth
            && let Some(slot_free) = self.completions.pop_front()
        {
            start = start.max(slot_free);
        }
        let completion = start + self.profile.latency;
        self.completions.push_back(completion);
        completion
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_overlap_up_to_the_queue_depth_and_the_bandwidth() {
        let now = Instant::now();
        let completion_millis = |bytes| {
            let mut schedule = Schedule::new(Profile::HDD, now);
            [(); 4].map(|()| (schedule.add_request(now, bytes) - now).as_millis())
        };
        assert_eq!(completion_millis(512), [8, 8, 16, 16]);
        assert_eq!(completion_millis(1_500_000), [18, 28, 38, 48]);
    }
}
