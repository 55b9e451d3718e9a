//! Lets the recovery points of both nodes save a large range before it is erased.
//!
//! PostgreSQL truncates the files of a dropped table. If that operation saved them itself, it would
//! hold up the whole stream, and the points would have to be given up. Here, only its caller waits.

use super::replicated_dir::ReplicatedDir;
use crate::id::ObjectId;
use crate::limits::{EARLY_SAVE_MIN_BYTES, EARLY_SAVE_TIMEOUT, VIEW_MAX_SAVE_TIME};
use crate::parallel::map_in_parallel;
use std::ops::Range;
use std::time::{Duration, Instant};

enum Side {
    Local,
    Peer,
}

/// Returns true if a node that has read `done` of about `total` bytes is likely to finish in time.
fn is_on_schedule(elapsed: Duration, done: u64, total: u64) -> bool {
    let share = elapsed.div_duration_f64(EARLY_SAVE_TIMEOUT);
    // The first moments say little about the rate.
    elapsed < VIEW_MAX_SAVE_TIME || share < 1.0 && done as f64 >= total as f64 * share
}

impl ReplicatedDir {
    /// Precedes an operation that erases `range`, which saves whatever is still missing then. The
    /// caller holds no lock.
    pub(super) fn save_before_erasure(&self, id: ObjectId, range: Range<u64>) {
        if range.end.saturating_sub(range.start) < EARLY_SAVE_MIN_BYTES {
            return;
        }
        let Ok(stat) = self.objects.stat(id) else {
            return;
        };
        let range = range.start..range.end.min(stat.st_size as u64);
        let length = range.end.saturating_sub(range.start);
        let total = length.min(stat.st_blocks as u64 * 512);
        if total < EARLY_SAVE_MIN_BYTES {
            return;
        }

        let peer = self.peer_copy.lock().clone();
        let peer = peer.filter(|_| !self.is_unreplicated(id));
        let save = |side: &Side| match side {
            Side::Local => self.objects.save_early(id, range.clone()),
            Side::Peer => peer.as_ref()?.save_early(id, range.clone()),
        };

        let began = Instant::now();
        let mut done = [0; 2];
        loop {
            let steps = map_in_parallel(&[Side::Local, Side::Peer], save);
            let mut is_worthwhile = false;
            for (done, step) in done.iter_mut().zip(steps) {
                *done += step.unwrap_or(0);
                is_worthwhile |= step.is_some() && is_on_schedule(began.elapsed(), *done, total);
            }
            if !is_worthwhile {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hopeless_save_ends_early_and_any_other_at_the_timeout() {
        let seconds = Duration::from_secs;
        assert!(is_on_schedule(seconds(1), 0, 1000));
        assert!(is_on_schedule(seconds(2), 101, 1000));
        assert!(!is_on_schedule(seconds(2), 99, 1000));
        assert!(!is_on_schedule(EARLY_SAVE_TIMEOUT, 2000, 1000));
    }
}
