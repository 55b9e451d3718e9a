//! Records when the copies of a mirror were last compared, and decides when that is due again (ADR 125).
//!
//! Only a comparison finds a write that has bypassed replication. Both nodes store the record and merge it with
//! the peer's, so that neither a role change nor a restart loses a result. Times are milliseconds since the
//! Unix epoch. Those of different nodes affect only the schedule, and never decide which result is newer.

use fsrepl_types::report::VerifyOutcome;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;
use uuid::Uuid;

/// A comparison is never overdue before this time, however short its interval is.
const MIN_OVERDUE_AGE: Duration = Duration::from_secs(2 * 3600);

/// The comparisons of one mirror, and the events that invalidate them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VerifyRecord {
    /// The replica set that the record describes.
    set: Option<Uuid>,
    /// For each node, the number of times that it has found its replica writable without replication.
    exposures: BTreeMap<String, u64>,
    /// The last comparison of each directory. The first copy counts as one.
    directories: BTreeMap<String, Comparison>,
}

/// The greater of two comparisons is the newer one. After a split brain, differences win a tie.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
struct Comparison {
    number: u64,
    outcome: VerifyOutcome,
    /// The number of exposures that had ended when the comparison began.
    covered_exposures: u64,
}

impl VerifyRecord {
    pub fn is_empty(&self) -> bool {
        *self == VerifyRecord::default()
    }

    /// Discards the record if it describes other copies than those of `set`, and then returns true.
    pub fn select_replica_set(&mut self, set: Uuid) -> bool {
        let is_new = self.set != Some(set);
        if is_new {
            *self = VerifyRecord {
                set: Some(set),
                ..VerifyRecord::default()
            };
        }
        is_new
    }

    /// Merges the peer's entries for the module's `nodes` and `directories`, and removes all other entries.
    pub fn merge(&mut self, peer: &VerifyRecord, nodes: &[&str], directories: &[&str]) {
        if self.set == peer.set {
            merge_maxima(&mut self.exposures, &peer.exposures, nodes);
            merge_maxima(&mut self.directories, &peer.directories, directories);
        }
        (self.exposures).retain(|name, _| nodes.contains(&name.as_str()));
        (self.directories).retain(|name, _| directories.contains(&name.as_str()));
    }

    /// Records that `node` has found its replica writable without replication.
    pub fn record_exposure(&mut self, node: &str) {
        let count = self.exposures.entry(node.to_owned()).or_default();
        *count = count.saturating_add(1);
    }

    pub fn count_exposures(&self) -> u64 {
        (self.exposures.values().copied()).fold(0, u64::saturating_add)
    }

    /// Starts the schedule of a directory that is in sync, unless it has one.
    pub fn record_first_copy(&mut self, directory: &str, now_ms: u64) {
        let mut first_copy = Comparison::default();
        first_copy.outcome.started_at_ms = now_ms;
        // The exposures that the other directories have been verified for preceded this copy.
        let covered = self.directories.values().map(|last| last.covered_exposures);
        first_copy.covered_exposures = covered.min().unwrap_or(0);
        (self.directories.entry(directory.to_owned())).or_insert(first_copy);
    }

    /// Records a verify. `protected_since_ms` is the time since which no node has been exposed, if none is.
    pub fn record_outcome(
        &mut self,
        directory: &str,
        outcome: VerifyOutcome,
        protected_since_ms: Option<u64>,
    ) {
        let exposures = self.count_exposures();
        let last = self.directories.entry(directory.to_owned()).or_default();
        last.number = last.number.saturating_add(1);
        last.outcome = outcome;
        if protected_since_ms.is_some_and(|since| since <= outcome.started_at_ms) {
            last.covered_exposures = exposures;
        }
    }

    /// Returns the number of differences that were found and not repaired.
    pub fn count_differences(&self) -> u64 {
        (self
            .directories
            .values()
            .map(|last| last.outcome.differences))
        .fold(0, u64::saturating_add)
    }

    /// Returns the start of the oldest of the last verifies, or `None` if a directory has had none.
    pub fn verified_at_ms(&self) -> Option<u64> {
        let started_at =
            |last: &Comparison| (last.number > 0).then_some(last.outcome.started_at_ms);
        self.directories.values().map(started_at).min()?
    }

    /// Returns true if a directory has not been compared since an exposure.
    pub fn has_unverified_exposure(&self) -> bool {
        let exposures = self.count_exposures();
        (self.directories.values()).any(|last| last.covered_exposures != exposures)
    }

    /// Returns true if a directory has not been compared for `interval`.
    pub fn is_due(&self, interval: Duration, now_ms: u64) -> bool {
        // A time that lies far in the future must not suspend the schedule.
        let age = |last: &Comparison| now_ms.abs_diff(last.outcome.started_at_ms);
        (self.directories.values()).any(|last| Duration::from_millis(age(last)) >= interval)
    }

    /// Returns true if a comparison has been due for another whole `interval`.
    pub fn is_overdue(&self, interval: Duration, now_ms: u64) -> bool {
        self.is_due(interval.saturating_mul(2).max(MIN_OVERDUE_AGE), now_ms)
    }
}

fn merge_maxima<T: Copy + Ord>(
    own: &mut BTreeMap<String, T>,
    peer: &BTreeMap<String, T>,
    keys: &[&str],
) {
    for &key in keys {
        if let Some(value) = peer.get(key).filter(|value| Some(*value) > own.get(key)) {
            own.insert(key.to_owned(), *value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);
    const DAY_MS: u64 = 86_400_000;

    fn outcome(differences: u64, started_at_ms: u64) -> VerifyOutcome {
        VerifyOutcome {
            differences,
            started_at_ms,
        }
    }

    fn create_pair() -> [VerifyRecord; 2] {
        let mut record = VerifyRecord::default();
        record.record_first_copy("data", 10 * DAY_MS);
        record.record_first_copy("wal", 10 * DAY_MS);
        [record.clone(), record]
    }

    fn exchange(a: &mut VerifyRecord, b: &mut VerifyRecord) {
        a.merge(b, &["a", "b"], &["data", "wal"]);
        b.merge(a, &["a", "b"], &["data", "wal"]);
        assert_eq!(a, b);
    }

    #[test]
    fn differences_last_until_their_directory_is_verified_whatever_the_clocks_say() {
        let [mut a, mut b] = create_pair();
        a.record_outcome("data", outcome(3, 900), None);
        exchange(&mut a, &mut b);
        b.record_first_copy("data", 1000);
        b.record_outcome("wal", outcome(0, 1000), None);
        assert_eq!(b.count_differences(), 3);
        b.record_outcome("data", outcome(0, 5), None);
        exchange(&mut a, &mut b);
        assert_eq!(a.count_differences(), 0);

        a.record_outcome("data", outcome(1, 10), None);
        b.record_outcome("data", outcome(0, 20), None);
        exchange(&mut a, &mut b);
        assert_eq!(b.count_differences(), 1);
        b.merge(&a, &[], &["wal"]);
        assert_eq!(b.count_differences(), 0);
    }

    #[test]
    fn new_replica_set_inherits_nothing_from_either_node() {
        let [mut a, mut b] = create_pair();
        a.record_outcome("data", outcome(3, 900), None);
        exchange(&mut a, &mut b);
        assert!(a.select_replica_set(Uuid::max()) && !a.select_replica_set(Uuid::max()));
        a.merge(&b, &["a", "b"], &["data", "wal"]);
        assert_eq!((a.count_differences(), a.verified_at_ms()), (0, None));
    }

    #[test]
    fn exposure_is_covered_only_by_comparisons_that_began_after_its_end() {
        let [mut a, mut b] = create_pair();
        a.record_exposure("a");
        for (protected_since, is_unverified) in [(None, true), (Some(101), true), (Some(99), false)]
        {
            a.record_outcome("data", outcome(0, 100), protected_since);
            assert!(a.has_unverified_exposure());
            a.record_outcome("wal", outcome(0, 100), protected_since);
            assert_eq!(a.has_unverified_exposure(), is_unverified);
        }
        b.record_exposure("b");
        exchange(&mut a, &mut b);
        assert!(a.has_unverified_exposure());
    }

    #[test]
    fn schedule_follows_the_oldest_comparison_and_survives_a_wrong_clock() {
        let [mut record, _] = create_pair();
        record.record_outcome("wal", outcome(0, 16 * DAY_MS), None);
        for (day, is_due, is_overdue) in [
            (16, false, false),
            (17, true, false),
            (24, true, true),
            (1, true, true),
        ] {
            assert_eq!(record.is_due(7 * DAY, day * DAY_MS), is_due);
            assert_eq!(record.is_overdue(7 * DAY, day * DAY_MS), is_overdue);
        }
    }
}
