//! The `disk-*` benchmarks, in which each node has a simulated disk with latency.
//!
//! They share their configurations and the form of their targets, so each is only a [`Workload`].
//! The disks and the network are slow only within [`measure_cold`].

mod databases;
mod files;
mod fio;
mod resync;

use super::Load;
use super::peak_memory::{PEAK_BOUND, PRIMARY_PEAK, SECONDARY_PEAK};
use crate::options::BenchConfig;
use crate::rig::{Needs, Rig};
use crate::stats::{Bound, Metric, Readings, Reference, Target};
use anyhow::Result;
use std::collections::BTreeMap;
use tests::slow_disk::Counters;

const REPLICATED_CONFIGS: [BenchConfig; 2] = [BenchConfig::Fsync, BenchConfig::Volume];

/// Returns every `disk-*` benchmark with its name.
pub fn all_benchmarks() -> Vec<(&'static str, Box<dyn Load>)> {
    vec![
        ("disk-read", build_load(files::RandomReads)),
        ("disk-commit", build_load(files::CommitBesideReaders)),
        ("disk-commit16", build_load(files::ConcurrentCommits)),
        ("disk-dsync", build_load(files::SynchronousWriters)),
        (
            "disk-scatter",
            build_load(files::ScatteredWrites::default()),
        ),
        ("disk-sequential", build_load(files::Sequential)),
        ("disk-cache", build_load(files::CacheOccupancy)),
        ("disk-untar", build_load(files::SmallFiles::default())),
        ("disk-pgbench", build_load(databases::Pgbench::default())),
        ("disk-sysbench", build_load(databases::Sysbench::default())),
        ("disk-recovery", build_load(databases::Recovery::default())),
        ("disk-resync", build_load(resync::Changes::default())),
        ("disk-resync-size", build_load(resync::FileSize::default())),
        ("disk-copy", build_load(resync::FirstCopy)),
        (
            "disk-resync-pgbench",
            build_load(resync::BusyDatabase::default()),
        ),
    ]
}

/// A metric with its target, which applies to both the directory and the volume.
struct Goal {
    metric: Metric,
    /// `None` if the metric is only reported.
    target: Option<(Reference, Bound)>,
}

impl Goal {
    /// Returns the goal that a rate reaches `ratio` of the rate in a plain directory.
    const fn relative_to_plain(name: &'static str, unit: &'static str, ratio: f64) -> Goal {
        Goal {
            metric: Metric { name, unit },
            target: Some((Reference::To(BenchConfig::Plain), Bound::AtLeast(ratio))),
        }
    }

    const fn absolute(metric: Metric, bound: Bound) -> Goal {
        Goal {
            metric,
            target: Some((Reference::Itself, bound)),
        }
    }
}

/// The part of a [`Load`] that differs between the `disk-*` benchmarks.
trait Workload {
    const DESCRIPTION: &str;
    const CONFIGS: &[BenchConfig] = &[BenchConfig::Plain, BenchConfig::Fsync, BenchConfig::Volume];
    const GOALS: &[Goal];
    const VOLUME_GIB: u64 = Needs::DEFAULT_VOLUME_GIB;

    fn prepare_data(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<()>;
    /// Runs the workload once, and returns one reading for each of the goals, in their order.
    fn run(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<Vec<f64>>;
    fn tear_down(&mut self) {}
}

struct DiskLoad<W> {
    workload: W,
    metrics: &'static [Metric],
    targets: &'static [Target],
}

fn build_load<W: Workload + 'static>(workload: W) -> Box<dyn Load> {
    let memory = [PRIMARY_PEAK, SECONDARY_PEAK].map(|metric| Goal::absolute(metric, PEAK_BOUND));
    let goals = || W::GOALS.iter().chain(&memory);
    let bounded = goals().filter_map(|goal| Some((goal.metric.name, goal.target?)));
    let targets = bounded.flat_map(|(name, (reference, bound))| {
        REPLICATED_CONFIGS.map(|configuration| Target {
            configuration,
            ..Target::for_fsync_ack_mode(name, reference, bound)
        })
    });
    Box::new(DiskLoad {
        workload,
        metrics: Vec::leak(goals().map(|goal| goal.metric).collect()),
        targets: Vec::leak(targets.collect()),
    })
}

impl<W: Workload> Load for DiskLoad<W> {
    fn description(&self) -> &'static str {
        W::DESCRIPTION
    }

    fn metrics(&self) -> &'static [Metric] {
        self.metrics
    }

    fn performance_targets(&self) -> &'static [Target] {
        self.targets
    }

    fn supported_configs(&self) -> &'static [BenchConfig] {
        W::CONFIGS
    }

    fn required_resources(&self) -> Needs {
        Needs {
            slow_disks: true,
            volume_gib: Some(W::VOLUME_GIB),
            ..Needs::default()
        }
    }

    fn prepare_data(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<()> {
        self.workload.prepare_data(rig, config)
    }

    fn run_workload(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<Readings> {
        let mut values = self.workload.run(rig, config)?;
        if let Some(pair) = rig.find_pair(config) {
            values.extend(pair.read_peak_memory()?);
        }
        Ok(self
            .metrics
            .iter()
            .map(|metric| metric.name)
            .zip(values)
            .collect())
    }

    fn tear_down(&mut self) {
        self.workload.tear_down();
    }
}

/// Empties the page cache, and runs `work` with slow disks and the configured round trip. Returns
/// its result and the requests that each node's disk received, beginning with the primary's.
fn measure_cold<T>(
    rig: &mut Rig,
    config: BenchConfig,
    work: impl FnOnce(&Rig) -> Result<T>,
) -> Result<(T, Vec<Counters>)> {
    // This check ends with a flush, so the secondary has applied all earlier writes.
    rig.check_engines_healthy(config)?;
    measure_cold_without_checks(rig, config, |rig| work(rig))
}

/// Like [`measure_cold`], for a pair that need not be in sync.
fn measure_cold_without_checks<T>(
    rig: &mut Rig,
    config: BenchConfig,
    work: impl FnOnce(&mut Rig) -> Result<T>,
) -> Result<(T, Vec<Counters>)> {
    rig.evict_page_caches(config)?;
    // A failover changes the order of the disks.
    let before = BTreeMap::from_iter(rig.read_disk_counters(config)?);
    rig.set_latency_enabled(config, true)?;
    let result = work(rig);
    rig.set_latency_enabled(config, false)?;
    let after = rig.read_disk_counters(config)?;
    let requests: Vec<_> = after
        .into_iter()
        .map(|(disk, after)| after.since(before[&disk]))
        .collect();
    for (node, counters) in ["primary", "secondary"].into_iter().zip(&requests) {
        eprintln!(
            "  {node}'s disk: {} reads ({} MB), {} writes ({} MB), {} flushes",
            counters.reads,
            counters.bytes_read / 1_000_000,
            counters.writes,
            counters.bytes_written / 1_000_000,
            counters.flushes
        );
    }
    Ok((result?, requests))
}
