//! Records when the copies of a mirror were last compared, and decides when that is due
//! again.
//!
//! Only a comparison finds a write that has bypassed replication. Both nodes store the record and
//! merge it with the peer's, so that neither a role change nor a restart loses a result. Times are
//! milliseconds since the Unix epoch. Those of different nodes affect only the schedule, and never
//! decide which result is newer.
//!
//! The record also holds the errors of the node's own disks. They are published but never merged.
//! A clean comparison names the damage that preceded it, and each node then clears its own.

use fsrepl_types::report::{DiskErrors, VerifyOutcome};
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
    /// For each node, the number of times that it has found its replica writable
    /// without replication.
    exposures: BTreeMap<String, u64>,
    /// The last comparison of each directory. The first copy counts as one.
    directories: BTreeMap<String, Comparison>,
    /// The errors of this node's disks, by directory.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    disks: BTreeMap<String, DiskRecord>,
}

/// Identifies the latest damage of a disk by an engine's series and its count in that series.
pub type DamageId = (Uuid, u64);

/// The errors that all engines of this node have had on the disk of one directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DiskRecord {
    pub device: String,
    pub read_errors: u64,
    /// The number of errors of any kind.
    pub errors: u64,
    /// Set until a clean comparison covers it.
    pub damage: Option<DamageId>,
    pub damage_cause: String,
    /// The latest series, with its read errors and its damage that have been counted.
    counted: (Uuid, u64, u64),
}

/// The greater of two comparisons is the newer one. After a split brain, differences win a tie.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
struct Comparison {
    number: u64,
    outcome: VerifyOutcome,
    /// The number of exposures that had ended when the comparison began.
    covered_exposures: u64,
    /// The damage of both nodes that was known when the last clean comparison began.
    #[serde(skip_serializing_if = "Option::is_none")]
    covered_damage: Option<[Option<DamageId>; 2]>,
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
                disks: std::mem::take(&mut self.disks),
                ..VerifyRecord::default()
            };
        }
        is_new
    }

    /// Merges the peer's entries for the module's `nodes` and `directories`,
    /// and removes all other entries.
    pub fn merge(&mut self, peer: &VerifyRecord, nodes: &[&str], directories: &[&str]) {
        if self.set == peer.set {
            merge_maxima(&mut self.exposures, &peer.exposures, nodes);
            merge_maxima(&mut self.directories, &peer.directories, directories);
        }
        self.exposures
            .retain(|name, _| nodes.contains(&name.as_str()));
        self.directories
            .retain(|name, _| directories.contains(&name.as_str()));
        self.disks
            .retain(|name, _| directories.contains(&name.as_str()));
        self.clear_covered_damage();
    }

    pub fn disks(&self) -> &BTreeMap<String, DiskRecord> {
        &self.disks
    }

    /// Forgets the errors of the directories whose disks have been replaced.
    pub fn forget_disks(&mut self, is_replaced: impl Fn(&str) -> bool) {
        self.disks.retain(|directory, _| !is_replaced(directory));
    }

    pub fn is_damaged(&self) -> bool {
        self.disks.values().any(|disk| disk.damage.is_some())
    }

    /// Adds the errors that are new in an engine's `report`.
    pub fn record_disk_errors(&mut self, directory: &str, report: &DiskErrors) {
        let disk = self.disks.entry(directory.to_owned()).or_default();
        let (reads, damage) = match disk.counted {
            (series, reads, damage) if series == report.series => (reads, damage),
            _ => (0, 0),
        };
        let new_reads = report.read_errors.saturating_sub(reads);
        let new_damage = report.damage.saturating_sub(damage);
        disk.counted = (report.series, reads + new_reads, damage + new_damage);
        disk.read_errors = disk.read_errors.saturating_add(new_reads);
        disk.errors = disk
            .errors
            .saturating_add(new_reads.saturating_add(new_damage));
        disk.device.clone_from(&report.device);
        if new_damage > 0 {
            disk.damage = Some((report.series, report.damage));
            disk.damage_cause.clone_from(&report.damage_cause);
        }
    }

    fn clear_covered_damage(&mut self) {
        for (directory, disk) in &mut self.disks {
            let covered = self
                .directories
                .get(directory)
                .and_then(|last| last.covered_damage);
            if covered.is_some_and(|covered| covered.contains(&disk.damage)) {
                disk.damage = None;
            }
        }
    }

    /// Records that `node` has found its replica writable without replication.
    pub fn record_exposure(&mut self, node: &str) {
        let count = self.exposures.entry(node.to_owned()).or_default();
        *count = count.saturating_add(1);
    }

    pub fn count_exposures(&self) -> u64 {
        self.exposures
            .values()
            .copied()
            .fold(0, u64::saturating_add)
    }

    /// Starts the schedule of a directory that is in sync, unless it has one.
    pub fn record_first_copy(&mut self, directory: &str, now_ms: u64) {
        let mut first_copy = Comparison::default();
        first_copy.outcome.started_at_ms = now_ms;
        // The exposures that the other directories have been verified for preceded this copy.
        let covered = self.directories.values().map(|last| last.covered_exposures);
        first_copy.covered_exposures = covered.min().unwrap_or(0);
        self.directories
            .entry(directory.to_owned())
            .or_insert(first_copy);
    }

    /// Records a verify. `protected_since_ms` is the time since which no node has been exposed, if
    /// none is.
    pub fn record_outcome(
        &mut self,
        directory: &str,
        outcome: VerifyOutcome,
        protected_since_ms: Option<u64>,
        known_damage: KnownDamage,
    ) {
        let exposures = self.count_exposures();
        let last = self.directories.entry(directory.to_owned()).or_default();
        // A restarted daemon records the engine's last outcome again.
        if (outcome.differences, outcome.unreadable) == (0, 0) && last.outcome != outcome {
            last.covered_damage = known_damage.select_before(outcome.started_at_ms);
        }
        last.number = last.number.saturating_add(1);
        last.outcome = outcome;
        if protected_since_ms.is_some_and(|since| since <= outcome.started_at_ms) {
            last.covered_exposures = exposures;
        }
        self.clear_covered_damage();
    }

    /// Returns the number of objects that a node could not read and that were not rewritten.
    pub fn count_unreadable(&self) -> u64 {
        let counts = self
            .directories
            .values()
            .map(|last| last.outcome.unreadable);
        counts.fold(0, u64::saturating_add)
    }

    /// Returns the number of differences that were found and not repaired.
    pub fn count_differences(&self) -> u64 {
        self.directories
            .values()
            .map(|last| last.outcome.differences)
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
        self.directories
            .values()
            .any(|last| last.covered_exposures != exposures)
    }

    /// Returns true if a directory has not been compared for `interval`.
    pub fn is_due(&self, interval: Duration, now_ms: u64) -> bool {
        // A time that lies far in the future must not suspend the schedule.
        let age = |last: &Comparison| now_ms.abs_diff(last.outcome.started_at_ms);
        self.directories
            .values()
            .any(|last| Duration::from_millis(age(last)) >= interval)
    }

    /// Returns true if a comparison has been due for another whole `interval`.
    pub fn is_overdue(&self, interval: Duration, now_ms: u64) -> bool {
        self.is_due(interval.saturating_mul(2).max(MIN_OVERDUE_AGE), now_ms)
    }
}

/// The damage of one directory on both nodes, each with the local time at which this daemon first
/// saw it.
#[derive(Clone, Copy, Debug, Default)]
pub struct KnownDamage([Option<(DamageId, u64)>; 2]);

impl KnownDamage {
    /// Notes the current damage in the `records` of this node and of its peer.
    pub fn update(&mut self, directory: &str, records: [&VerifyRecord; 2], now_ms: u64) {
        for (known, record) in self.0.iter_mut().zip(records) {
            let current = record.disks.get(directory).and_then(|disk| disk.damage);
            if current != known.map(|(id, _)| id) {
                *known = current.map(|id| (id, now_ms));
            }
        }
    }

    fn select_before(self, time_ms: u64) -> Option<[Option<DamageId>; 2]> {
        let select = |(id, since): (DamageId, u64)| (since < time_ms).then_some(id);
        let selected = self.0.map(|known| known.and_then(select));
        selected.iter().any(Option::is_some).then_some(selected)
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
    const NO_DAMAGE: KnownDamage = KnownDamage([None; 2]);

    fn outcome(differences: u64, started_at_ms: u64) -> VerifyOutcome {
        VerifyOutcome {
            differences,
            started_at_ms,
            unreadable: 0,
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
        a.record_outcome("data", outcome(3, 900), None, NO_DAMAGE);
        exchange(&mut a, &mut b);
        b.record_first_copy("data", 1000);
        b.record_outcome("wal", outcome(0, 1000), None, NO_DAMAGE);
        assert_eq!(b.count_differences(), 3);
        b.record_outcome("data", outcome(0, 5), None, NO_DAMAGE);
        exchange(&mut a, &mut b);
        assert_eq!(a.count_differences(), 0);

        a.record_outcome("data", outcome(1, 10), None, NO_DAMAGE);
        b.record_outcome("data", outcome(0, 20), None, NO_DAMAGE);
        exchange(&mut a, &mut b);
        assert_eq!(b.count_differences(), 1);
        b.merge(&a, &[], &["wal"]);
        assert_eq!(b.count_differences(), 0);
    }

    fn report(series: u128, read_errors: u64, damage: u64) -> DiskErrors {
        DiskErrors {
            series: Uuid::from_u128(series),
            read_errors,
            damage,
            ..DiskErrors::default()
        }
    }

    #[test]
    fn disk_errors_are_counted_once_and_only_on_their_node() {
        let [mut a, mut b] = create_pair();
        for (series, reads, damage) in [(1, 2, 0), (1, 3, 1), (1, 2, 0), (1, 3, 1), (2, 1, 0)] {
            a.record_disk_errors("data", &report(series, reads, damage));
            a = rmp_serde::from_slice(&rmp_serde::to_vec_named(&a).unwrap()).unwrap();
        }
        assert_eq!(
            (a.disks["data"].read_errors, a.disks["data"].errors),
            (4, 5)
        );
        b.merge(&a, &[], &["data"]);
        assert!(a.is_damaged() && b.disks.is_empty());
    }

    #[test]
    fn damage_ends_only_with_a_later_clean_comparison_of_its_directory() {
        let ([mut a, mut b], mut known) = (create_pair(), NO_DAMAGE);
        a.record_outcome("data", outcome(0, 900), None, known);
        a.record_disk_errors("data", &report(1, 0, 1));
        b.record_disk_errors("data", &report(2, 0, 1));
        known.update("data", [&a, &b], 100);
        known.update("data", [&a, &b], 500);
        let unreadable = VerifyOutcome {
            unreadable: 1,
            ..outcome(0, 101)
        };
        for (directory, result, is_damaged) in [
            // An old outcome, after a restart of the daemon with a clock that was set back.
            ("data", outcome(0, 900), true),
            ("data", outcome(0, 99), true),
            ("data", outcome(1, 101), true),
            ("data", unreadable, true),
            ("wal", outcome(0, 101), true),
            ("data", outcome(0, 101), false),
        ] {
            a.record_outcome(directory, result, None, known);
            b.merge(&a, &[], &["data", "wal"]);
            assert_eq!(
                [a.is_damaged(), b.is_damaged()],
                [is_damaged; 2],
                "{result:?}"
            );
        }
        for (damage, is_damaged) in [(1, false), (2, true)] {
            b.record_disk_errors("data", &report(2, 0, damage));
            b.merge(&a, &[], &["data", "wal"]);
            assert_eq!(b.is_damaged(), is_damaged);
        }
    }

    #[test]
    fn new_replica_set_inherits_nothing_from_either_node() {
        let [mut a, mut b] = create_pair();
        a.record_outcome("data", outcome(3, 900), None, NO_DAMAGE);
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
            a.record_outcome("data", outcome(0, 100), protected_since, NO_DAMAGE);
            assert!(a.has_unverified_exposure());
            a.record_outcome("wal", outcome(0, 100), protected_since, NO_DAMAGE);
            assert_eq!(a.has_unverified_exposure(), is_unverified);
        }
        b.record_exposure("b");
        exchange(&mut a, &mut b);
        assert!(a.has_unverified_exposure());
    }

    #[test]
    fn schedule_follows_the_oldest_comparison_and_survives_a_wrong_clock() {
        let [mut record, _] = create_pair();
        record.record_outcome("wal", outcome(0, 16 * DAY_MS), None, NO_DAMAGE);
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
