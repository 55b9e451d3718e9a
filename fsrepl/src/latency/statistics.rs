//! Aggregates the durations of commits. This module is pure.

use crate::limits::COMMIT_WINDOW_SECONDS;
use fsrepl_types::latency::{CommitLatency, Histogram};
use std::collections::BTreeMap;
use std::time::Duration;

const PARTS: [&str; 5] = ["total", "local_disk", "network", "peer_disk", "other"];

#[derive(Default)]
pub(super) struct Statistics {
    histograms: [Histogram; PARTS.len()],
    /// The histograms at the beginning of each recent second that has a commit.
    snapshots: BTreeMap<u64, [Histogram; PARTS.len()]>,
    last_commit: Duration,
}

impl Statistics {
    /// Adds a commit that ended at `now`. `parts` has the order of [`PARTS`].
    pub fn add(&mut self, now: Duration, parts: [Option<Duration>; PARTS.len()]) {
        if self.snapshots.is_empty() || now.as_secs() > self.last_commit.as_secs() {
            self.snapshots = self.snapshots.split_off(&window_start(now));
            self.snapshots.insert(now.as_secs(), self.histograms);
        }
        self.last_commit = self.last_commit.max(now);
        for (histogram, part) in self.histograms.iter_mut().zip(parts) {
            if let Some(part) = part {
                histogram.add(part.as_secs_f64());
            }
        }
    }

    pub fn last_commit(&self) -> Duration {
        self.last_commit
    }

    pub fn report(&self, now: Duration) -> (Option<CommitLatency>, BTreeMap<String, Histogram>) {
        let histograms = PARTS.map(String::from).into_iter().zip(self.histograms);
        (self.compute_means(now), histograms.collect())
    }

    fn compute_means(&self, now: Duration) -> Option<CommitLatency> {
        let (_, before) = self.snapshots.range(window_start(now)..).next()?;
        let count = self.histograms[0].count - before[0].count;
        let [total, local_disk, network, peer_disk, other] = std::array::from_fn(|part| {
            let (new, old) = (&self.histograms[part], &before[part]);
            (new.count > old.count).then(|| (new.sum - old.sum) / count as f64)
        });
        Some(CommitLatency {
            count,
            total: total?,
            local_disk: local_disk?,
            network,
            peer_disk,
            other: other?,
        })
    }
}

fn window_start(now: Duration) -> u64 {
    now.as_secs().saturating_sub(COMMIT_WINDOW_SECONDS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn means_cover_recent_commits_and_histograms_cover_all() {
        let (mut statistics, seconds) = (Statistics::default(), Duration::from_secs);
        assert_eq!(statistics.compute_means(seconds(0)), None);
        statistics.add(seconds(0), [Some(seconds(11)); 5]);
        let one = Some(seconds(1));
        statistics.add(seconds(5), [one, one, None, None, one]);
        let read = |now| {
            let means = statistics.compute_means(seconds(now))?;
            Some((means.count, means.total, means.network))
        };
        assert_eq!(read(10), Some((2, 6.0, Some(5.5))));
        assert_eq!(read(11), Some((1, 1.0, None)));
        assert_eq!(read(16), None);
        let total = statistics.report(seconds(16)).1["total"];
        assert_eq!((total.count, total.sum, total.buckets[12]), (2, 12.0, 1));
        assert_eq!(total.buckets.iter().sum::<u64>(), 1);
    }
}
