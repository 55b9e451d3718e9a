//! Byte ranges of files. This module is pure.

use std::collections::BTreeMap;

/// A byte range: start and exclusive end.
pub type Range = (u64, u64);

/// Splits a range into parts of at most `step` bytes.
pub fn split_range((from, to): Range, step: usize) -> impl Iterator<Item = Range> {
    (from..to)
        .step_by(step)
        .map(move |at| (at, to.min(at.saturating_add(step as u64))))
}

/// A set of disjoint, non-adjacent ranges, as a map from start to exclusive end.
#[derive(Debug, Default)]
pub struct RangeSet(BTreeMap<u64, u64>);

impl RangeSet {
    /// Returns the ranges in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = Range> {
        self.0.iter().map(|(from, to)| (*from, *to))
    }

    /// Returns the number of ranges.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the parts of `from..to` that are not in the set.
    pub fn find_missing_ranges(&self, from: u64, to: u64) -> Vec<Range> {
        let mut missing = Vec::new();
        let mut at = from;
        let before = self.0.range(..=from).next_back();
        for (&begin, &end) in before
            .into_iter()
            .chain(self.0.range(from + 1..to.max(from + 1)))
        {
            if begin > at {
                missing.push((at, begin.min(to)));
            }
            at = at.max(end);
        }
        if at < to {
            missing.push((at, to));
        }
        missing
    }

    /// Adds `from..to`, merging it with overlapping and adjacent ranges.
    pub fn add(&mut self, from: u64, to: u64) {
        let (mut from, mut to) = (from, to);
        while let Some((&begin, &end)) = self
            .0
            .range(..=to)
            .next_back()
            .filter(|(_, end)| **end >= from)
        {
            self.0.remove(&begin);
            (from, to) = (from.min(begin), to.max(end));
        }
        if from < to {
            self.0.insert(from, to);
        }
    }

    /// Merges all ranges into one.
    pub fn fill_gaps(&mut self) {
        if let (Some((&from, _)), Some((_, &to))) =
            (self.0.first_key_value(), self.0.last_key_value())
        {
            self.add(from, to);
        }
    }

    /// Removes `from..to`, and returns the parts of it that were in the set, in ascending order.
    pub fn remove(&mut self, from: u64, to: u64) -> Vec<Range> {
        let overlaps = |&(begin, end): &Range| begin.max(from) < end.min(to);
        let overlapping: Vec<Range> = self.iter().filter(overlaps).collect();
        let mut removed = Vec::new();
        for (begin, end) in overlapping {
            self.0.remove(&begin);
            if begin < from {
                self.0.insert(begin, from);
            }
            if to < end {
                self.0.insert(to, end);
            }
            removed.push((begin.max(from), end.min(to)));
        }
        removed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resync::tests::workload::Rng;

    #[test]
    fn range_set_matches_bitmap_model() {
        let mut rng = Rng(7);
        for _ in 0..200 {
            let (mut ranges, mut bytes) = (RangeSet::default(), [false; 64]);
            for _ in 0..20 {
                let from = rng.next_below(60);
                let to = from + rng.next_below(64 - from) + 1;
                let missing = ranges.find_missing_ranges(from, to);
                let listed: Vec<u64> = missing.iter().flat_map(|(from, to)| *from..*to).collect();
                let expected: Vec<u64> = (from..to).filter(|at| !bytes[*at as usize]).collect();
                assert_eq!(listed, expected, "{ranges:?} {from} {to}");
                if rng.one_in(2) {
                    ranges.add(from, to);
                    bytes[from as usize..to as usize].fill(true);
                } else if rng.one_in(2) {
                    let removed = ranges.remove(from, to).into_iter();
                    let expected = (from..to).filter(|at| bytes[*at as usize]);
                    assert!(removed.flat_map(|(from, to)| from..to).eq(expected));
                    bytes[from as usize..to as usize].fill(false);
                }
                let runs = (0..64)
                    .filter(|at| bytes[*at] && (*at == 0 || !bytes[at - 1]))
                    .count();
                assert_eq!(ranges.0.len(), runs);
            }
        }
    }
}
