//! Progress counters and stall detection for a resync. The counters are informational; the offset
//! at which a file resumes is tracked in `file.rs`.

use crate::id::{ObjectId, Seq};
use crate::limits::RESYNC_REQUEST_BYTES;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// The current activity of a resync.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ResyncActivity {
    /// Reading the secondary's dirty regions.
    #[default]
    ReadingDirtySet,
    /// Comparing the entries of this directory.
    Names(ObjectId),
    /// Querying the objects that the secondary had to create.
    QueryingCreated,
    /// Comparing the content and attributes of this object or of the following ones.
    Content(ObjectId),
}

impl ResyncActivity {
    /// Describes the activity for a status message. `path_of` returns the path of an object.
    pub fn describe(self, path_of: impl FnOnce(ObjectId) -> String) -> String {
        match self {
            ResyncActivity::ReadingDirtySet => "reading the secondary's dirty regions".into(),
            ResyncActivity::Names(id) => format!("comparing the entries of {}", path_of(id)),
            ResyncActivity::QueryingCreated => {
                "querying the secondary for the files that must be sent in full".into()
            }
            ResyncActivity::Content(id) => {
                format!(
                    "comparing the content of {} and the following files",
                    path_of(id)
                )
            }
        }
    }
}

/// The progress of a resync, as shown in the status.
pub struct Progress {
    /// The current activity.
    pub activity: Mutex<ResyncActivity>,
    /// The highest sequence number that the resync has sent.
    pub last_seq: AtomicU64,
    /// The number of objects found so far, and the number completed.
    pub files: (AtomicU64, AtomicU64),
    /// The content bytes found so far, completed (compared or sent), and sent.
    pub bytes: (AtomicU64, AtomicU64, AtomicU64),
    /// True while directory entries are being compared, so the totals are still growing.
    pub is_comparing_names: AtomicBool,
    /// Counts other progress, such as directories sent and query responses received.
    pub steps: AtomicU64,
    /// The status text, if the primary compares everything although the secondary has admitted it
    /// for a comparison of the changes.
    pub full_compare_status: Mutex<Option<String>>,
    started_at: Instant,
}

impl Progress {
    fn elapsed_seconds(&self) -> f64 {
        self.started_at.elapsed().as_secs_f64().max(0.001)
    }

    /// Returns the average rate at which content was compared or sent, in bytes per second.
    pub fn bytes_per_second(&self) -> u64 {
        (self.bytes.1.load(Relaxed) as f64 / self.elapsed_seconds()) as u64
    }

    /// Returns the remaining seconds at the average rate, or `None` while the totals are growing or
    /// nothing is complete.
    pub fn estimate_remaining_seconds(&self) -> Option<f64> {
        // Each object costs some work besides its content.
        let count_work = |bytes: &AtomicU64, files: &AtomicU64| {
            bytes.load(Relaxed) as f64 + files.load(Relaxed) as f64 * RESYNC_REQUEST_BYTES as f64
        };
        let total = count_work(&self.bytes.0, &self.files.0).max(1.0);
        let done = (count_work(&self.bytes.1, &self.files.1) / total).min(1.0);
        (!self.is_comparing_names.load(Relaxed) && done > 0.0)
            .then(|| self.elapsed_seconds() * (1.0 - done) / done)
    }

    /// Describes why the resync is stalled, as far as the primary can determine.
    pub fn describe_stall_cause(&self, acknowledged: Seq) -> String {
        let last_seq = self.last_seq.load(Relaxed);
        if acknowledged < last_seq {
            let next = acknowledged + 1;
            return format!(
                "the secondary has not applied operation {next} of {last_seq}; check its disk \
                 and its log"
            );
        }
        "the secondary has applied all operations but does not respond to a resync query; check \
         its disk and its log"
            .into()
    }

    /// Returns a value that changes whenever the resync itself advances. Acknowledgements of the
    /// application's later writes do not change it.
    pub fn progress_marker(&self, acknowledged: Seq) -> u64 {
        let applied = acknowledged.min(self.last_seq.load(Relaxed));
        self.sum_progress_counters().wrapping_add(applied)
    }

    /// Returns a value that changes whenever the resync makes any progress.
    fn sum_progress_counters(&self) -> u64 {
        let counters = [
            &self.files.0,
            &self.files.1,
            &self.bytes.1,
            &self.bytes.2,
            &self.steps,
        ];
        counters.iter().fold(0, |sum: u64, counter| {
            sum.wrapping_add(counter.load(Relaxed))
        })
    }
}

impl Default for Progress {
    fn default() -> Self {
        let zero = AtomicU64::default;
        Progress {
            activity: Mutex::default(),
            last_seq: zero(),
            files: (zero(), zero()),
            bytes: (zero(), zero(), zero()),
            is_comparing_names: AtomicBool::new(true),
            steps: zero(),
            full_compare_status: Mutex::default(),
            started_at: Instant::now(),
        }
    }
}

/// Detects a stalled resync: no bytes, objects or acknowledgements for too long.
#[derive(Debug)]
pub struct ResyncWatchdog {
    timeout: Duration,
    last_counters: (u64, u64),
    last_progress_at: Duration,
}

impl ResyncWatchdog {
    /// Creates a detector for a resync that begins at `now`.
    pub fn new(timeout: Duration, now: Duration) -> ResyncWatchdog {
        ResyncWatchdog {
            timeout,
            last_counters: (0, 0),
            last_progress_at: now,
        }
    }

    /// Checks for progress, given the highest acknowledged sequence number. Returns the duration of
    /// the stall once it reaches the timeout.
    pub fn check_for_stall(
        &mut self,
        now: Duration,
        acknowledged: u64,
        progress: &Progress,
    ) -> Option<Duration> {
        let counters = (acknowledged, progress.sum_progress_counters());
        if counters != self.last_counters {
            (self.last_counters, self.last_progress_at) = (counters, now);
        }
        let stalled_for = now.saturating_sub(self.last_progress_at);
        (stalled_for >= self.timeout).then_some(stalled_for)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stall_report_names_activity_and_cause() {
        let progress = Progress::default();
        assert!(
            progress
                .describe_stall_cause(7)
                .contains("does not respond")
        );
        progress.last_seq.store(12, Relaxed);
        assert!(
            progress
                .describe_stall_cause(7)
                .contains("operation 8 of 12")
        );
        assert_eq!(
            ResyncActivity::Names(ObjectId(20)).describe(|id| format!("/d{}", id.0)),
            "comparing the entries of /d20"
        );
    }

    /// Regression test: there was no estimate until a whole file was done,
    /// and a volume is one file.
    #[test]
    fn single_large_file_has_an_estimate() {
        let progress = Progress {
            started_at: Instant::now() - Duration::from_secs(10),
            ..Progress::default()
        };
        progress.is_comparing_names.store(false, Relaxed);
        progress.files.0.store(1, Relaxed);
        progress.bytes.0.store(4 << 30, Relaxed);
        assert_eq!(progress.estimate_remaining_seconds(), None);
        progress.bytes.1.store(1 << 30, Relaxed);
        let ratio = progress.estimate_remaining_seconds().unwrap() / progress.elapsed_seconds();
        assert!((2.0..3.1).contains(&ratio), "{ratio}");
    }

    #[test]
    fn any_counter_change_resets_stall_timer() {
        let (progress, second) = (Progress::default(), Duration::from_secs);
        let mut watchdog = ResyncWatchdog::new(second(30), second(100));
        assert_eq!(watchdog.check_for_stall(second(129), 0, &progress), None);
        progress.bytes.2.fetch_add(1, Relaxed);
        assert_eq!(watchdog.check_for_stall(second(131), 0, &progress), None);
        assert_eq!(watchdog.check_for_stall(second(160), 7, &progress), None);
        progress.steps.fetch_add(1, Relaxed);
        assert_eq!(watchdog.check_for_stall(second(189), 7, &progress), None);
        assert_eq!(
            watchdog.check_for_stall(second(219), 7, &progress),
            Some(second(30))
        );
    }
}
