//! The `disk-*` benchmarks, in which each node has a simulated disk with latency.
//!
//! They share their configurations and the form of their targets, so each is only a [`Workload`].
//! The disks and the network are slow only within [`measure_with_latency`].

mod databases;
mod files;
mod fio;
mod resync;
mod round_trips;

use super::Load;
use super::peak_memory::{PEAK_BOUND, PRIMARY_PEAK, SECONDARY_PEAK};
use crate::options::{BenchConfig, DiskKind};
use crate::rig::{Needs, Rig};
use crate::stats::{Bound, Metric, Readings, Reference, Target};
use anyhow::Result;
use std::collections::BTreeMap;
use tests::mysql::Flavor;
use tests::slow_disk::Counters;

const REPLICATED_CONFIGS: [BenchConfig; 2] = [BenchConfig::Fsync, BenchConfig::Volume];
const PLAIN: Reference = Reference::To(BenchConfig::Plain);
const EARLIER_VOLUME: Reference = Reference::To(BenchConfig::VolumeBefore);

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
        ("disk-ssd", build_load(files::RequestCost)),
        ("disk-append", build_load(files::Appender)),
        ("disk-flush", build_load(files::ReadDuringFlush)),
        ("disk-sequential", build_load(files::Sequential)),
        ("disk-cache", build_load(files::CacheOccupancy)),
        ("disk-untar", build_load(files::SmallFiles::default())),
        ("disk-pgbench", build_load(databases::Pgbench::default())),
        (
            "disk-sysbench",
            build_load(databases::Sysbench::new(Flavor::Mysql)),
        ),
        (
            "disk-mariadb",
            build_load(databases::Sysbench::new(Flavor::Mariadb)),
        ),
        (
            "disk-rtt-pgbench",
            build_load(round_trips::Pgbench::default()),
        ),
        (
            "disk-rtt-sysbench",
            build_load(round_trips::Sysbench::default()),
        ),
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

/// A metric with its targets for the directory and the volume. Without one, it is only reported.
#[derive(Clone, Copy)]
struct Goal {
    metric: Metric,
    directory: Option<(Reference, Bound)>,
    volume: Option<(Reference, Bound)>,
}

impl Goal {
    const fn reported(name: &'static str, unit: &'static str) -> Goal {
        Goal {
            metric: Metric { name, unit },
            directory: None,
            volume: None,
        }
    }

    /// Returns the goal that a rate is at most 15 % below that of the earlier binary.
    const fn no_regression(name: &'static str, unit: &'static str) -> Goal {
        let bound = Bound::AtLeast(0.85);
        Goal::reported(name, unit)
            .for_directory(Reference::To(BenchConfig::FsyncBefore), bound)
            .for_volume(EARLIER_VOLUME, bound)
    }

    const fn absolute(metric: Metric, bound: Bound) -> Goal {
        Goal::reported(metric.name, metric.unit)
            .for_directory(Reference::Itself, bound)
            .for_volume(Reference::Itself, bound)
    }

    const fn for_directory(mut self, reference: Reference, bound: Bound) -> Goal {
        self.directory = Some((reference, bound));
        self
    }

    const fn for_volume(mut self, reference: Reference, bound: Bound) -> Goal {
        self.volume = Some((reference, bound));
        self
    }
}

/// The part of a [`Load`] that differs between the `disk-*` benchmarks.
trait Workload {
    const DESCRIPTION: &str;
    const CONFIGS: &[BenchConfig] = &[BenchConfig::Plain, BenchConfig::Fsync, BenchConfig::Volume];
    const GOALS: &[Goal];
    const VOLUME_GIB: u64 = Needs::DEFAULT_VOLUME_GIB;
    const DEFAULT_DISK: DiskKind = DiskKind::Cloud;
    const SETS_ROUND_TRIP: bool = false;

    fn prepare_data(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<()>;
    /// Runs the workload once, and returns one reading for each of the goals, in their order.
    /// Readings that do not apply are omitted from the end.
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
    let targets = goals().flat_map(|goal| {
        let targets = REPLICATED_CONFIGS
            .into_iter()
            .zip([goal.directory, goal.volume]);
        targets.filter_map(move |(configuration, target)| {
            let (reference, bound) = target?;
            Some(Target {
                configuration,
                ..Target::for_fsync_ack_mode(goal.metric.name, reference, bound)
            })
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
            relay: W::SETS_ROUND_TRIP,
            slow_disks: true,
            default_disk: W::DEFAULT_DISK,
            volume_gib: Some(W::VOLUME_GIB),
            ..Needs::default()
        }
    }

    fn prepare_data(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<()> {
        self.workload.prepare_data(rig, config)
    }

    fn run_workload(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<Readings> {
        let names = W::GOALS.iter().map(|goal| goal.metric.name);
        let mut readings: Readings = names.zip(self.workload.run(rig, config)?).collect();
        if let Some(pair) = rig.find_pair(config) {
            let [primary, secondary] = pair.read_peak_memory()?;
            readings.extend([
                (PRIMARY_PEAK.name, primary),
                (SECONDARY_PEAK.name, secondary),
            ]);
        }
        Ok(readings)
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
    if let Some(pair) = rig.find_pair(config) {
        pair.make_points(rig)?;
    }

    let result = measure_cold_without_checks(rig, config, |rig| work(rig))?;
    if let Some(pair) = rig.find_pair(config) {
        pair.check_points(rig)?;
    }
    Ok(result)
}

/// Like [`measure_cold`], for a pair that need not be in sync.
fn measure_cold_without_checks<T>(
    rig: &mut Rig,
    config: BenchConfig,
    work: impl FnOnce(&mut Rig) -> Result<T>,
) -> Result<(T, Vec<Counters>)> {
    rig.evict_page_caches(config)?;
    measure_with_latency(rig, config, work)
}

/// Like [`measure_cold_without_checks`], but leaves the page cache as it is.
fn measure_with_latency<T>(
    rig: &mut Rig,
    config: BenchConfig,
    work: impl FnOnce(&mut Rig) -> Result<T>,
) -> Result<(T, Vec<Counters>)> {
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
