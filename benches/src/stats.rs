//! Readings, the ratios between benchmark configurations, and the performance targets that they are
//! checked against.
//!
//! Absolute results are unstable on a machine with two noisy cores, but two configurations measured
//! seconds apart in the same round share most of the noise. A ratio is therefore computed for every
//! round, and the median of these ratios is the result.

use crate::options::BenchConfig;
use crate::options::Regime;
use std::collections::BTreeMap;

/// The results of one benchmark configuration in one round, by metric name.
pub type Readings = BTreeMap<&'static str, f64>;

/// The results of all benchmark configurations in one round.
pub type Round = BTreeMap<BenchConfig, Readings>;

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

/// The lowest acceptable ratio of the throughput with io_uring to that with plain sockets.
pub const SOCKET_RATE: Bound = Bound::AtLeast(0.95);
/// The highest acceptable ratio of the latency with io_uring to that with plain sockets.
pub const SOCKET_LATENCY: Bound = Bound::AtMost(1.05);

/// The baseline that a benchmark configuration is compared with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reference {
    /// Another configuration, measured in the same round.
    To(BenchConfig),
    /// No baseline: the bound applies to the reading itself.
    Itself,
}

/// A performance target.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// The name of the metric.
    pub metric: &'static str,
    pub configuration: BenchConfig,
    /// The baseline that the reading is divided by.
    pub reference: Reference,
    /// The limit for the result.
    pub bound: Bound,
    /// The CPU settings under which the target applies; empty means all.
    pub regimes: &'static [Regime],
    /// Check the 95th percentile of the rounds instead of their median.
    pub uses_p95: bool,
}

impl Target {
    /// Returns a target for the default replicated configuration that applies under every CPU
    /// setting.
    pub const fn for_default_ack_mode(
        metric: &'static str,
        reference: Reference,
        bound: Bound,
    ) -> Target {
        Target {
            metric,
            configuration: BenchConfig::Ours,
            reference,
            bound,
            regimes: &[],
            uses_p95: false,
        }
    }

    /// Returns a target for the configuration with `ack = "fsync"` that applies under every CPU
    /// setting.
    pub const fn for_fsync_ack_mode(
        metric: &'static str,
        reference: Reference,
        bound: Bound,
    ) -> Target {
        Target {
            configuration: BenchConfig::Fsync,
            ..Target::for_default_ack_mode(metric, reference, bound)
        }
    }

    /// Returns the target that the given configuration, which uses io_uring, is at most 5 % slower
    /// than the same configuration with plain sockets. `bound` is [`SOCKET_RATE`] or
    /// [`SOCKET_LATENCY`].
    pub const fn for_io_uring_relative_to_plain_sockets(
        metric: &'static str,
        configuration: BenchConfig,
        bound: Bound,
    ) -> Target {
        let sockets = match configuration {
            BenchConfig::Fsync => BenchConfig::FsyncSockets,
            _ => BenchConfig::Sockets,
        };
        Target {
            configuration,
            ..Target::for_default_ack_mode(metric, Reference::To(sockets), bound)
        }
    }

    /// Returns an absolute target (not a ratio) for the 95th percentile of `metric` in the default
    /// replicated configuration.
    pub const fn for_95th_percentile(metric: &'static str, bound: Bound) -> Target {
        Target {
            uses_p95: true,
            ..Target::for_default_ack_mode(metric, Reference::Itself, bound)
        }
    }

    /// Returns the statistic that is checked against the bound. The maximum stands in for the 95th
    /// percentile if there are too few rounds.
    pub fn select_median_or_p95(&self, summary: Summary) -> f64 {
        if self.uses_p95 {
            summary.p95.unwrap_or(summary.max)
        } else {
            summary.median
        }
    }

    /// Returns true if the target applies under the CPU setting `regime`.
    pub fn applies_in_cpu_tuning_mode(&self, regime: Regime) -> bool {
        self.regimes.is_empty() || self.regimes.contains(&regime)
    }
}

/// The minimum number of rounds for a 95th percentile. With fewer, it would equal the maximum.
const MIN_ROUNDS_FOR_P95: usize = 20;

/// The median and range of one metric over all rounds.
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
    pub fn from_values(values: &[f64]) -> Option<Summary> {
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

    /// Returns the readings of one metric in one configuration, by round. Rounds without a reading
    /// are omitted.
    pub fn collect_measured_values(&self, configuration: BenchConfig, metric: &str) -> Vec<f64> {
        self.rounds
            .iter()
            .filter_map(|round| find_measured_value(round, configuration, metric))
            .collect()
    }

    /// Returns the per-round ratios of one configuration's readings to `reference`.
    pub fn compute_ratios(
        &self,
        metric: &str,
        configuration: BenchConfig,
        reference: Reference,
    ) -> Vec<f64> {
        let ratio = |round| {
            let value = find_measured_value(round, configuration, metric)?;
            match reference {
                Reference::Itself => Some(value),
                Reference::To(other) => {
                    let base = find_measured_value(round, other, metric)?;
                    (base > 0.0).then_some(value / base)
                }
            }
        };
        self.rounds.iter().filter_map(ratio).collect()
    }
}

fn find_measured_value(round: &Round, configuration: BenchConfig, metric: &str) -> Option<f64> {
    round.get(&configuration)?.get(metric).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_sample_benchmark_round(plain: f64, ours: f64) -> Round {
        Round::from([
            (BenchConfig::Plain, Readings::from([("rate", plain)])),
            (BenchConfig::Ours, Readings::from([("rate", ours)])),
        ])
    }

    #[test]
    fn ratios_are_computed_per_round_before_median() {
        let mut series = Series::default();
        for (plain, ours) in [(100.0, 50.0), (10.0, 6.0), (1000.0, 400.0)] {
            series.push(build_sample_benchmark_round(plain, ours));
        }
        let ratios =
            series.compute_ratios("rate", BenchConfig::Ours, Reference::To(BenchConfig::Plain));
        assert_eq!(
            Summary::from_values(&ratios),
            Some(Summary {
                median: 0.5,
                min: 0.4,
                max: 0.6,
                p95: None
            })
        );
    }

    #[test]
    fn no_ratio_is_computed_for_round_without_baseline() {
        let mut series = Series::default();
        series.push(build_sample_benchmark_round(0.0, 5.0));
        assert!(
            series
                .compute_ratios("rate", BenchConfig::Ours, Reference::To(BenchConfig::Plain))
                .is_empty()
        );
        assert!(
            series
                .compute_ratios("rate", BenchConfig::Ours, Reference::To(BenchConfig::Fuse))
                .is_empty()
        );
        assert_eq!(
            series.compute_ratios("rate", BenchConfig::Ours, Reference::Itself),
            [5.0]
        );
    }

    #[test]
    fn median_of_even_count_is_mean_of_middle_values() {
        assert_eq!(
            Summary::from_values(&[4.0, 1.0, 2.0, 3.0]).map(|s| s.median),
            Some(2.5)
        );
        assert_eq!(Summary::from_values(&[]), None);
    }

    #[test]
    fn p95_needs_twenty_rounds_and_uses_nearest_rank() {
        let rounds = |n: u32| {
            Summary::from_values(&(1..=n).map(f64::from).collect::<Vec<_>>()).and_then(|s| s.p95)
        };
        assert_eq!(
            (rounds(19), rounds(20), rounds(50), rounds(100)),
            (None, Some(19.0), Some(48.0), Some(95.0))
        );
    }

    #[test]
    fn value_equal_to_limit_meets_target() {
        assert!(Bound::AtMost(1.25).is_met_by(1.25) && !Bound::AtMost(1.25).is_met_by(1.26));
        assert!(Bound::AtLeast(0.45).is_met_by(0.45) && !Bound::AtLeast(0.45).is_met_by(0.44));
    }
}
