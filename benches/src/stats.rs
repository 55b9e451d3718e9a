//! Readings, the ratios between columns, and the performance targets ("aims") that they are checked
//! against.
//!
//! Absolute results are unstable on a machine with two noisy cores, but two columns measured
//! seconds apart in the same round share most of the noise. A ratio is therefore computed for every
//! round, and the median of these ratios is the result.

use crate::options::Column;
use crate::options::Regime;
use std::collections::BTreeMap;

/// The results of one column in one round, by metric name.
pub type Readings = BTreeMap<&'static str, f64>;

/// The results of all columns in one round.
pub type Round = BTreeMap<Column, Readings>;

/// A quantity that a benchmark reports.
#[derive(Clone, Copy, Debug)]
pub struct Metric {
    /// The name in the table and in JSON.
    pub name: &'static str,
    /// The unit of the reading.
    pub unit: &'static str,
}

/// The limit for a ratio or reading.
#[derive(Clone, Copy, Debug)]
pub enum Bound {
    /// An upper limit, for times and sizes.
    AtMost(f64),
    /// A lower limit, for rates.
    AtLeast(f64),
}

impl Bound {
    /// Returns true if `value` is within the bound.
    pub fn is_met_by(self, value: f64) -> bool {
        match self {
            Bound::AtMost(limit) => value <= limit,
            Bound::AtLeast(limit) => value >= limit,
        }
    }
}

/// The lowest acceptable rate over io_uring, relative to plain sockets.
pub const SOCKET_RATE: Bound = Bound::AtLeast(0.95);
/// The same target for a latency.
pub const SOCKET_LATENCY: Bound = Bound::AtMost(1.05);

/// The baseline that a column is compared with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reference {
    /// Another column of the same round.
    To(Column),
    /// No baseline: the bound applies to the reading itself.
    Itself,
}

/// A performance target.
#[derive(Clone, Copy, Debug)]
pub struct Aim {
    /// The name of the metric.
    pub metric: &'static str,
    pub column: Column,
    /// The baseline that the reading is divided by.
    pub reference: Reference,
    /// The limit for the result.
    pub bound: Bound,
    /// The regimes in which the target applies; empty means all.
    pub regimes: &'static [Regime],
    /// Check the 95th percentile of the rounds instead of their median.
    pub uses_p95: bool,
}

impl Aim {
    /// Returns a target for the `ours` column that applies in every regime.
    pub const fn ours(metric: &'static str, reference: Reference, bound: Bound) -> Aim {
        Aim {
            metric,
            column: Column::Ours,
            reference,
            bound,
            regimes: &[],
            uses_p95: false,
        }
    }

    /// Like [`Aim::ours`], for the `fsync` column.
    pub const fn fsync(metric: &'static str, reference: Reference, bound: Bound) -> Aim {
        Aim {
            column: Column::Fsync,
            ..Aim::ours(metric, reference, bound)
        }
    }

    /// Returns the target for io_uring: `column` (`ours` or `fsync`) reaches 0.95 of the speed of
    /// the same configuration over plain sockets. `bound` is [`SOCKET_RATE`] or [`SOCKET_LATENCY`].
    pub const fn io_uring(metric: &'static str, column: Column, bound: Bound) -> Aim {
        let sockets = match column {
            Column::Fsync => Column::FsyncSockets,
            _ => Column::Sockets,
        };
        Aim {
            column,
            ..Aim::ours(metric, Reference::To(sockets), bound)
        }
    }

    /// Returns a target for the 95th percentile of the `ours` column's own reading.
    pub const fn p95(metric: &'static str, bound: Bound) -> Aim {
        Aim {
            uses_p95: true,
            ..Aim::ours(metric, Reference::Itself, bound)
        }
    }

    /// Returns the statistic that is checked against the bound. The maximum stands in for the 95th
    /// percentile if there are too few rounds.
    pub fn statistic(&self, summary: Summary) -> f64 {
        if self.uses_p95 {
            summary.p95.unwrap_or(summary.max)
        } else {
            summary.median
        }
    }

    /// Returns true if the target applies in `regime`.
    pub fn applies_to(&self, regime: Regime) -> bool {
        self.regimes.is_empty() || self.regimes.contains(&regime)
    }
}

/// The minimum number of rounds for a 95th percentile. With fewer, it would equal the maximum.
const MIN_ROUNDS_FOR_P95: usize = 20;

/// The median and range of one series.
#[derive(Clone, Copy, Debug, PartialEq, serde::Serialize)]
pub struct Summary {
    /// The middle value, or the mean of the two middle values.
    pub median: f64,
    /// The smallest value.
    pub min: f64,
    /// The largest value.
    pub max: f64,
    /// The 95th percentile; `None` for fewer than 20 rounds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub p95: Option<f64>,
}

impl Summary {
    /// Summarises `values`. Returns `None` if there are none.
    pub fn of(values: &[f64]) -> Option<Summary> {
        let mut sorted = values.to_vec();
        sorted.sort_by(f64::total_cmp);
        let (min, max) = (*sorted.first()?, *sorted.last()?);
        let mid = sorted.len() / 2;
        let median = if sorted.len() % 2 == 1 {
            sorted[mid]
        } else {
            (sorted[mid - 1] + sorted[mid]) / 2.0
        };
        let rank = (sorted.len() * 95).div_ceil(100);
        let p95 = (sorted.len() >= MIN_ROUNDS_FOR_P95).then(|| sorted[rank - 1]);
        Some(Summary {
            median,
            min,
            max,
            p95,
        })
    }
}

/// All rounds of one benchmark.
#[derive(Clone, Debug, Default)]
pub struct Series {
    rounds: Vec<Round>,
}

impl Series {
    /// Returns the number of rounds so far.
    pub fn len(&self) -> usize {
        self.rounds.len()
    }

    /// Adds a finished round.
    pub fn push(&mut self, round: Round) {
        self.rounds.push(round);
    }

    /// Returns the readings of one metric in one column, by round. Rounds without a reading are
    /// omitted.
    pub fn values(&self, column: Column, metric: &str) -> Vec<f64> {
        self.rounds
            .iter()
            .filter_map(|round| reading(round, column, metric))
            .collect()
    }

    /// Returns the per-round ratios of `column` to `reference`.
    pub fn ratios(&self, metric: &str, column: Column, reference: Reference) -> Vec<f64> {
        let ratio = |round| {
            let value = reading(round, column, metric)?;
            match reference {
                Reference::Itself => Some(value),
                Reference::To(other) => {
                    let base = reading(round, other, metric)?;
                    (base > 0.0).then_some(value / base)
                }
            }
        };
        self.rounds.iter().filter_map(ratio).collect()
    }
}

fn reading(round: &Round, column: Column, metric: &str) -> Option<f64> {
    round.get(&column)?.get(metric).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round(plain: f64, ours: f64) -> Round {
        Round::from([
            (Column::Plain, Readings::from([("rate", plain)])),
            (Column::Ours, Readings::from([("rate", ours)])),
        ])
    }

    #[test]
    fn ratios_are_computed_per_round_before_median() {
        let mut series = Series::default();
        for (plain, ours) in [(100.0, 50.0), (10.0, 6.0), (1000.0, 400.0)] {
            series.push(round(plain, ours));
        }
        let ratios = series.ratios("rate", Column::Ours, Reference::To(Column::Plain));
        assert_eq!(
            Summary::of(&ratios),
            Some(Summary {
                median: 0.5,
                min: 0.4,
                max: 0.6,
                p95: None
            })
        );
    }

    #[test]
    fn round_without_reference_has_no_ratio() {
        let mut series = Series::default();
        series.push(round(0.0, 5.0));
        assert!(
            series
                .ratios("rate", Column::Ours, Reference::To(Column::Plain))
                .is_empty()
        );
        assert!(
            series
                .ratios("rate", Column::Ours, Reference::To(Column::Fuse))
                .is_empty()
        );
        assert_eq!(
            series.ratios("rate", Column::Ours, Reference::Itself),
            [5.0]
        );
    }

    #[test]
    fn even_count_median_is_mean_of_middle_values() {
        assert_eq!(
            Summary::of(&[4.0, 1.0, 2.0, 3.0]).map(|s| s.median),
            Some(2.5)
        );
        assert_eq!(Summary::of(&[]), None);
    }

    #[test]
    fn p95_uses_nearest_rank_from_twenty_rounds() {
        let rounds =
            |n: u32| Summary::of(&(1..=n).map(f64::from).collect::<Vec<_>>()).and_then(|s| s.p95);
        assert_eq!(
            (rounds(19), rounds(20), rounds(50), rounds(100)),
            (None, Some(19.0), Some(48.0), Some(95.0))
        );
    }

    #[test]
    fn bounds_include_their_limit() {
        assert!(Bound::AtMost(1.25).is_met_by(1.25) && !Bound::AtMost(1.25).is_met_by(1.26));
        assert!(Bound::AtLeast(0.45).is_met_by(0.45) && !Bound::AtLeast(0.45).is_met_by(0.44));
    }
}
